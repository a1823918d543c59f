"""Volumes as the kernel has them: block devices and raw files. This package knows nothing of guests."""
