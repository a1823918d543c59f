"""Inspects volumes, and intercepts and tracks the writes to them. Independent of the hypervisor."""
