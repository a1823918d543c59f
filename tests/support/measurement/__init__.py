"""Counts of calls and of I/O, and the description of the measured machine."""
