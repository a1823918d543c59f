"""Tracks on stable storage which regions of a volume were written since it last equalled the peer's."""
