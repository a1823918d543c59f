"""Measures volumes: the one place that determines a size or a sector size."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.devices.block.statx import direct_io_alignment
from checkpointd.util.fs import open_fd

SECTOR: Final = 512  # bytes; the unit of sysfs and device-mapper, and the sector size of every raw file
REGION_BYTES: Final = 1 << 20  # CK_REGION_BYTES of csrc/write_log.h; the hotplug script must not load compiled code
ROOT: Final = Path("/")


class Geometry(NamedTuple):
    """The size and the logical sector size of a volume."""

    size: int  # bytes
    sector: int  # bytes; the logical sector size


def measure(path: Path, root: Path = ROOT) -> Geometry:
    """Return the geometry of a block device or raw file, without any I/O to it. `root` contains sys. Raises OSError.

    A raw file has 512-byte sectors on every file system, so raw files on two hosts always match.
    """
    status = path.stat()
    if stat.S_ISBLK(status.st_mode):
        return of_device(os.major(status.st_rdev), os.minor(status.st_rdev), root)
    return Geometry(status.st_size // SECTOR * SECTOR, SECTOR)


def of_device(major: int, minor: int, root: Path = ROOT) -> Geometry:
    """Return the geometry of the block device with this number. Raises OSError."""
    device = root / f"sys/dev/block/{major}:{minor}"
    queue = device / "queue"
    if not queue.exists():  # a partition uses the queue of its disk
        queue = device.resolve().parent / "queue"
    sectors = int((device / "size").read_text(encoding="ascii"))
    return Geometry(sectors * SECTOR, int((queue / "logical_block_size").read_text(encoding="ascii")))


def allows_direct_io(path: Path) -> bool:
    """Return whether every sector of a volume can be accessed with O_DIRECT. False for a raw file on a disk with larger
    sectors, and if the alignment is unknown. Raises OSError.

    A trial read proves nothing: file systems accept a misaligned read of a hole.
    """
    with open_fd(path, os.O_PATH) as fd:
        status = os.fstat(fd)
        if stat.S_ISBLK(status.st_mode):
            return True
        alignment = direct_io_alignment(fd)
    if alignment is None and os.major(status.st_dev):  # before Linux 6.1: use the disk below the file system
        try:
            alignment = of_device(os.major(status.st_dev), os.minor(status.st_dev)).sector
        except OSError:
            return False
    return alignment is not None and 0 < alignment <= SECTOR
