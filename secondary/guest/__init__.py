"""Drives the state machine of one guest on the secondary."""
