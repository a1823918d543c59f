"""The failover drill: runs an isolated copy of a replica, and removes it (docs/design/drill.md)."""
