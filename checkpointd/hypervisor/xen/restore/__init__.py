"""Starts a Xen guest on the secondary, from a warm domain or from the replica image."""
