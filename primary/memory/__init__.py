"""Capturing epochs of a running guest.

epoch: the native call that stops the guest, and the frames made of what it staged; dirty: who owns each dirty bit;
audit: which digests of clean pages go out with an epoch; disks: what the guest has written to its disks.
"""
