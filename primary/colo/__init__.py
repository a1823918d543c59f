"""COLO on the primary: the packet feed, early release of acknowledged output, and the checkpoint policy."""
