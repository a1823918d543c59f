"""The hypervisor port (base.py), which says what checkpointd needs of a hypervisor, and its two adapters."""
