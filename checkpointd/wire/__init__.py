"""Our protocol between primary and secondary, on ZeroMQ and TCP, specified in docs/reference/wire-protocol.md."""
