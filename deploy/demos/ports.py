"""Allocates TCP and UDP ports for daemons that the demo or a test is about to start.

Another process may take a free port before the daemon binds it. So each process reserves a block of ports for its
lifetime, and hands them out in order. The blocks are below the kernel's ephemeral range (32768 to 60999 by default).
"""

from __future__ import annotations

import atexit
import itertools
import os
import socket
from collections.abc import Iterator
from functools import cache

from checkpointd.util.errors import CheckpointdError

FIRST, BLOCKS, SIZE = 12_000, 100, 200
HOST = "127.0.0.1"


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    """Return the next port of this process's block that no other process has bound."""
    for port in itertools.islice(_block(), SIZE):
        if (probe := _bound(port, kind)) is not None:
            probe.close()
            return port
    raise CheckpointdError("All ports reserved for this process are in use. Stop other demos, then retry.")


@cache
def _block() -> Iterator[int]:
    """Reserve a block of ports for this process. Returns an endless iterator of the block's ports. The first port
    stays bound until the process exits, so that other processes know that the block is taken.
    """
    # Start at the pid, so that a block is rarely reused while its last daemons are still exiting.
    for number in range(os.getpid(), os.getpid() + BLOCKS):
        first = FIRST + number % BLOCKS * SIZE
        if (holder := _bound(first, socket.SOCK_STREAM)) is not None:
            atexit.register(holder.close)
            return itertools.cycle(range(first + 1, first + SIZE))
    raise CheckpointdError(
        f"No port range between {FIRST} and {FIRST + BLOCKS * SIZE} is free. Stop other demos, then retry."
    )


def _bound(port: int, kind: socket.SocketKind) -> socket.socket | None:
    probe = socket.socket(socket.AF_INET, kind)
    try:
        probe.bind((HOST, port))
    except OSError:
        probe.close()
        return None
    return probe
