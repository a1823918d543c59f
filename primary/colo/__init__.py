"""COLO on the primary: the packet mirror, early release of vouched output, and the checkpoint policy."""
