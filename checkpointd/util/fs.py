"""File system helpers: private directories and Unix socket paths."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from checkpointd.util.errors import StateError


def make_private_directory(directory: Path) -> None:
    """Create a directory and its missing parents with mode 0700. Raises OSError.

    mkdir(parents=True) would apply the umask to the parents, which may also need to be private.
    """
    for each in (*reversed(directory.parents), directory):
        each.mkdir(mode=0o700, exist_ok=True)


@contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """Yield a short alias of `path`, because the path of a Unix socket is limited to 107 bytes. Raises OSError."""
    directory = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def is_listening(path: Path) -> bool:
    """Return whether a process has the Unix socket at `path` open.

    The kernel finds the socket by its file, so this works across containers, unlike a pid or a start time. The probe is
    a datagram socket, which the kernel rejects without waking the listener.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        try:
            with short_socket_path(path) as short:
                probe.connect(short)
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        except OSError:
            pass  # EPROTOTYPE: a stream socket is bound to it. Or access is denied.
    return True


def lock_failed(path: Path, error: OSError) -> StateError:
    """Return the error for a flock(2) that has failed although no other process holds the lock."""
    return StateError(f"Cannot lock {path}: {error.strerror}. Use a directory on a file system that supports locks.")
