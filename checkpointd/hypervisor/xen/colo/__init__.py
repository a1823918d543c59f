"""COLO on Xen: the secondary VM, and its rollback to a checkpoint."""
