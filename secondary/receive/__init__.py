"""Receives epochs: assembles frames into parts, and has them acked and committed. Start with receiver.py."""
