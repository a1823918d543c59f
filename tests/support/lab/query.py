"""A PostgreSQL client for dom0, which has no psql. It runs each statement, and prints the first column of its rows.

Usage: query.py ADDRESS SQL... Source: the PostgreSQL manual, "Frontend/Backend Protocol", version 3.
"""

from __future__ import annotations

import socket
import struct
import sys


def _sized(body: bytes) -> bytes:
    return struct.pack("!I", 4 + len(body)) + body


def main(address: str, *statements: str) -> None:
    startup = _sized(struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")
    with socket.create_connection((address, 5432)) as server, server.makefile("rb") as replies:
        for request in (startup, *(b"Q" + _sized(sql.encode() + b"\0") for sql in statements)):
            server.sendall(request)
            kind = b""
            while kind != b"Z":  # ReadyForQuery
                kind, length = struct.unpack("!cI", replies.read(5))
                body = replies.read(length - 4)
                if kind == b"E":
                    sys.exit(body.replace(b"\0", b" ").decode())
                if kind == b"D":
                    sys.stdout.write(f"{body[6 : 6 + int.from_bytes(body[2:6], 'big')].decode()}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
