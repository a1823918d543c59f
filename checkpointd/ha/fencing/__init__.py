"""Fencing: proof that the peer no longer runs a guest."""
