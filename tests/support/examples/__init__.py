"""Inputs for tests: frames, messages, records, statuses, outages and dirty-page traces."""
