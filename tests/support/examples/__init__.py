"""Inputs for tests: frames, messages, records, statuses and outages."""
