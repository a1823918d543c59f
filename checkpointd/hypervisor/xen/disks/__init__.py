"""Configuration and hotplug of a Xen guest's replicated guide/disks. The replication itself is in checkpointd.block."""
