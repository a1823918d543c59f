"""Captures the disk writes of a running guest: a device-mapper mirror sends each one to an NBD server."""
