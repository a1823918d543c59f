"""Tests of this host's Xen on scratch domains: the self-test, and the check of a guest's HVM context."""
