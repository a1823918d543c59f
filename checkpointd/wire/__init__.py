"""The replication protocol between primary and secondary, on ZeroMQ and TCP (docs/reference/wire-protocol.md)."""
