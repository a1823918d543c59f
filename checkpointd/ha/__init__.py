"""Ensures that only one host runs a guest, by ownership records on stable storage and by fencing."""
