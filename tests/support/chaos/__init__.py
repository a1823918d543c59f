"""Fault injection: kills, power cuts, partitions and random operators."""
