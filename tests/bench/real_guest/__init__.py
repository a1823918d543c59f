"""What protection costs a real Xen guest, measured in the lab's virtual time: `deploy/lab bench`."""
