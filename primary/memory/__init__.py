"""Captures a guest's memory: checkpoints and pre-copy, the ownership of dirty bits, and audit digests."""
