"""The hypervisor interface (base.py) and its two backends, xen and embedded."""
