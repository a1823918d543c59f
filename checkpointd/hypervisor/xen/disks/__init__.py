"""Configuration and hotplug of a Xen guest's replicated disks. The replication itself is in checkpointd.devices.block."""
