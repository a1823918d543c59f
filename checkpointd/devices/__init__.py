"""The disks and network interfaces of a guest, on the side of its host. Independent of the hypervisor."""
