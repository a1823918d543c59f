"""Saves guests to files and starts guests from files, for `checkpointd save` and `checkpointd restore`."""
