"""Spare files with which atomic.put() succeeds on a full file system (docs/design/fitness.md, "Reserved space").

A spare file is renamed and overwritten, not deleted: the program that has filled the disk would take any freed space.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.util.fs import make_private_directory, open_fd

DIRECTORY: Final = "reserved-space"
SPARE_BYTES: Final = 16 << 10  # a record has a few KiB
FULL: Final = (errno.ENOSPC, errno.EDQUOT)  # no blocks, no inodes, or no quota


def spares(root: Path) -> list[Path]:
    """Return the spare files that reserve disk space for writes below `root`. Those of another user are ignored."""
    directory = root / DIRECTORY
    with suppress(OSError):
        if directory.lstat().st_uid == os.geteuid():
            return [each for each in directory.iterdir() if each.name.isdecimal()]
    return []


def refill(root: Path, count: int) -> None:
    """Reserve disk space below `root` by creating spare files until there are `count`, unless another process is doing
    so. Raises OSError.
    """
    directory = root / DIRECTORY
    directory.mkdir(mode=0o700, exist_ok=True)
    with open_fd(directory, os.O_RDONLY | os.O_DIRECTORY) as lock, suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for name in set(map(str, range(count))).difference(os.listdir(lock)):
            with open(directory / "new", "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                file.write(os.urandom(SPARE_BYTES))  # a compressing file system would allocate nothing for zeros
            (directory / "new").rename(directory / name)


def make_directory(directory: Path) -> None:
    """Create a private directory and its parents. On a full file system, delete the reserved spare files one by one
    until that succeeds. Raises OSError.
    """
    for spare in _spares_for(directory):
        try:
            return make_private_directory(directory)
        except OSError as error:
            if error.errno not in FULL:
                raise
            spare.unlink(missing_ok=True)
    return make_private_directory(directory)


def _spares_for(path: Path) -> list[Path]:
    return next(filter(None, map(spares, path.absolute().parents)), [])


def supply(path: Path) -> Iterator[Path]:
    """At each iteration, move a spare file, which reserves disk space, to `path` and yield its old name, so that the
    caller can retry a write to `path` on a full file system.

    Each move frees the blocks of the previous one, so that content larger than one spare file eventually fits.
    """
    for spare in _spares_for(path):
        try:
            if spare.stat().st_nlink > 1:  # overwriting it would change a backup
                continue
            spare.rename(path)
        except OSError as error:
            if error.errno not in FULL:  # another process has taken it, or it is on another file system
                continue
            spare.unlink(missing_ok=True)  # the directory needs a block for the new name
        yield spare
