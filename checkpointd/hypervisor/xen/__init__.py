"""The Xen backend of the hypervisor interface."""
