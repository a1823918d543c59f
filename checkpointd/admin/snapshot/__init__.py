"""Saves a running guest to a file (`checkpointd save`)."""
