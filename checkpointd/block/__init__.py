"""Inspects volumes: block devices and raw files. This package does not depend on guests."""
