"""`checkpointd check`: gather.py collects facts, and local_checks.py and peer_checks.py evaluate them."""
