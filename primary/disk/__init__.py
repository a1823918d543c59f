"""Captures a guest's disk writes, and resyncs and scrubs its disks."""
