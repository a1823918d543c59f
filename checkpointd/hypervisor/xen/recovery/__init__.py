"""Undoes what a dead engine has left of its work on a Xen guest, and tells the secondary that the engine is lost."""
