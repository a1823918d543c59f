"""Test doubles for Xen, xl, disks and the kernel."""
