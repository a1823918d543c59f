"""Wakes the cluster's agent after a state change of a daemon, so that it need not wait for its next poll.

A wake-up is an empty datagram on a Unix socket in the run directory. It carries no information, and may be lost.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.daemon import paths
from checkpointd.util.closing import Closing
from checkpointd.util.errors import StateError
from checkpointd.util.fs import short_socket_path

_NAME: Final = "agent.wake"


def wake_agent(run_dir: Path) -> None:
    """Wake this host's agent, if one is running. Never blocks or fails."""
    with (
        suppress(OSError),  # there is no agent, or its queue is full of earlier wake-ups
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender,
        short_socket_path(run_dir / _NAME) as short,
    ):
        sender.sendto(b"", short)


class WakeListener(Closing):
    """The socket on which the agent receives wake-ups from this host's daemons. It replaces any earlier one."""

    def __init__(self, run_dir: Path) -> None:
        """Create the socket in `run_dir`. Raises StateError."""
        self._path = paths.private(run_dir) / _NAME
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._path.unlink(missing_ok=True)
            with short_socket_path(self._path) as short:
                self._socket.bind(short)
            self._path.chmod(0o600)
        except OSError as error:
            self._socket.close()
            raise StateError(
                f"Cannot create the socket {self._path}: {error.strerror}. Make its directory writable, or choose "
                "another --run-dir."
            ) from error

    def fileno(self) -> int:
        """Return a descriptor that is readable from a wake-up until drain()."""
        return self._socket.fileno()

    def drain(self) -> None:
        """Discard all pending wake-ups. Call this before observing the host, so that no change is missed."""
        with suppress(BlockingIOError):
            while True:
                self._socket.recv(1)

    def close(self) -> None:
        """Close and remove the socket. Idempotent."""
        if self._socket.fileno() >= 0:
            self._socket.close()
            with suppress(OSError):
                self._path.unlink()
