"""The disks of Xen guests as a part of their epochs (docs/guide/disks.md)."""
