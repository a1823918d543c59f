"""Network output buffering (output commit), and the announcement of a guest's location after a failover."""
