"""A simulated hypervisor for tests and for hosts without Xen. Each guest is a process with a dirty log, a p2m and a
NIC.
"""
