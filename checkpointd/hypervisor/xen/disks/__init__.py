"""Configuration and hotplug of a Xen guest's replicated disks. The replication is in devices/block."""
