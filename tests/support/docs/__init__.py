"""Generators of the documents that are derived from the code."""
