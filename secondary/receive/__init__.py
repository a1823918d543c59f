"""Assembles received frames into the parts of an epoch, within a memory budget. Start with assembler.py."""
