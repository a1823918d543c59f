"""The disks and network interfaces of a Xen guest: their configuration, their state in xenstore, and hotplug."""
