"""COLO on the primary: the packet mirror, early release of acknowledged output, and the checkpoint policy."""
