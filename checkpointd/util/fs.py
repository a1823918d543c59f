"""File system helpers: private directories, descriptors, locks, holes and Unix socket paths."""

from __future__ import annotations

import ctypes
import fcntl
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from checkpointd.util.errors import StateError

_PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_TMPFS_MAGIC = 0x01021994  # linux/magic.h
_STATFS_WORDS = 32  # more than a struct statfs, whose first word is the type
_LIBC = ctypes.CDLL(None, use_errno=True)


def make_private_directory(directory: Path) -> None:
    """Create a directory and its missing parents with mode 0700. Raises OSError.

    mkdir(parents=True) would apply the umask to the parents, which may also need to be private.
    """
    for each in (*reversed(directory.parents), directory):
        each.mkdir(mode=0o700, exist_ok=True)


def text_or_empty(path: Path) -> str:
    """Return the stripped text of an optional file, such as a sysfs attribute; "": it is missing or unreadable."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def read_attribute(path: str) -> bytes:
    """Return up to 4 KiB of a file of /proc or sysfs, several times faster than pathlib. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(fd, 4096)
    finally:
        os.close(fd)


@contextmanager
def open_fd(path: Path | str, flags: int) -> Iterator[int]:
    """Provide a descriptor from os.open(), and close it afterwards. A new file is private. Raises OSError."""
    fd = os.open(path, flags | os.O_CLOEXEC, 0o600)
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """Yield a short alias of `path`, because the path of a Unix socket is limited to 107 bytes. Raises OSError."""
    with open_fd(path.parent, os.O_PATH) as directory:
        yield f"/proc/self/fd/{directory}/{path.name}"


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


def try_lock(fd: int, mode: int = fcntl.LOCK_EX) -> bool:
    """Take a flock(2) without waiting. Return False if it is held. Raises OSError."""
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def lock_failed(path: Path, error: OSError) -> StateError:
    """Return the error for a lock that could not be taken although no other process holds it."""
    return StateError(f"Cannot lock {path}: {error.strerror}. Use a directory on a file system that supports locks.")


def is_tmpfs(path: Path) -> bool:
    """Return whether a path is known to be on a file system in memory."""
    found = (ctypes.c_long * _STATFS_WORDS)()
    return _LIBC.statfs(os.fsencode(path), found) == 0 and found[0] == _TMPFS_MAGIC


def punch_hole(fd: int, offset: int, length: int) -> None:
    """Free `length` bytes of a file, which then read as zeros. Raises OSError."""
    if _LIBC.fallocate(fd, _PUNCH_HOLE, ctypes.c_int64(offset), ctypes.c_int64(length)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
