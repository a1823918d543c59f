"""Identifies a volume that is in use by the open file or device.

A path is resolved once, when the volume is opened. After a rename, a new symbolic link or a mount it names another
volume, from which all later writes are missing.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from checkpointd.devices.block import loop
from checkpointd.devices.block.statx import inode_id
from checkpointd.devices.block.volume import identity
from checkpointd.util.fs import open_fd


class OpenVolume(NamedTuple):
    """The volume that a guest or the secondary has open for a disk."""

    path: Path  # as configured; it may name another volume by now, or nothing
    identity: str  # see volume.identity()
    source: Path  # opens this volume in this process, while the descriptor or `with` block of its origin lasts
    number: tuple[int, int]  # a file's device and inode number; a block device's number and 0

    def is_at_path(self) -> bool:
        """Return whether `path` is known to name this volume. Blocks while the storage does."""
        try:
            return _number(self.path) == self.number
        except OSError:
            return False

    def has_identity(self, recorded: str) -> bool:
        """Return whether this volume had the identity `recorded` when it was opened.

        For a deleted file behind a loop device, only the inode number is compared. It is not reused while it is open.
        """
        return recorded == self.identity or recorded.startswith(f"{self.identity} born ")


def _number(path: Path) -> tuple[int, int]:
    status = path.stat()
    return (status.st_rdev, 0) if stat.S_ISBLK(status.st_mode) else (status.st_dev, status.st_ino)


def of_descriptor(fd: int, path: Path) -> OpenVolume:
    """Return the volume that was opened at `path` as `fd`. Raises OSError."""
    source = Path(f"/proc/self/fd/{fd}")
    return OpenVolume(path, identity(source), source, _number(source))


@contextmanager
def at_path(path: Path) -> Iterator[OpenVolume]:
    """Yield the OpenVolume that `path` names now. Other programs can still open it exclusively. Raises OSError."""
    with open_fd(path, os.O_PATH) as fd:
        yield of_descriptor(fd, path)


@contextmanager
def of_device(device: Path, path: Path) -> Iterator[OpenVolume]:
    """Yield the OpenVolume behind the block device `device`, which was set up for the volume at `path`.

    That is the device itself, or its raw file if it is a loop device over the volume. Raises OSError.
    """
    with at_path(device) as found:
        volume = found._replace(path=path)
        number = os.major(volume.number[0]), os.minor(volume.number[0])
        inode = loop.backing_inode(number)
        if inode is None or volume.is_at_path():  # the operator's volume may itself be a loop device
            yield volume
            return
        volume = volume._replace(identity=inode_id(inode[1]), number=inode)
        name = path if volume.is_at_path() else loop.backing_file(number)
        with at_path(name or device) as file:
            yield file._replace(path=path) if file.number == inode else volume
