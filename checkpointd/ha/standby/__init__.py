"""The standby's side of the two arbiters. Pure: no I/O and no clock. Start with arbiter.py."""
