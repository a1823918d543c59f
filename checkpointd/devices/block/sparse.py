"""Finds the holes of sparse volumes, which are raw files and thin logical volumes. A hole reads as zeros, and takes no
space.

The formats of a thin volume's table and status are in Documentation/admin-guide/device-mapper/thin-provisioning.rst.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.devices.block import dm, geometry
from checkpointd.devices.block.geometry import REGION_BYTES

_DEVICES: Final = Path("/sys/dev/block")


class Pool(NamedTuple):
    """The file system or thin pool from which a sparse volume takes its space."""

    device: str  # identifies it on this host
    free: int  # bytes


class _ThinVolume(NamedTuple):
    name: str  # in device-mapper
    pool: str  # the same for its pool
    chunk: int  # bytes that the pool allocates at a time


def data_regions(volume: Path, first: int = 0, count: int | None = None) -> bytes:
    """Return one byte for each region of a volume: 0 if it is known to read as zeros, and 1 if it may have data or is
    outside the volume. The result has `count` regions from `first` on; None: up to the volume's end. Takes one system
    call per region with data, and blocks while the storage does. Raises OSError if the volume is gone.

    The result reflects only the writes that have completed before the call, so start tracking writes first.

    A thin volume has known holes only while it is empty. Its mappings can be read only from a snapshot of the pool's
    metadata. A pool has one such snapshot, which backup programs need too, and which outlives a killed process.
    """
    inside = max(0, -(-geometry.measure(volume).size // REGION_BYTES) - first)
    count = inside if count is None else count
    regions = bytearray(min(count, inside))
    try:
        if not volume.is_block_device():
            with volume.open("rb", buffering=0) as file:
                at = first
                while (data := _next_data(file.fileno(), at * REGION_BYTES)) < (first + len(regions)) * REGION_BYTES:
                    regions[data // REGION_BYTES - first] = 1
                    at = data // REGION_BYTES + 1
        elif allocated_bytes(volume):
            regions.clear()
    except OSError:
        regions.clear()
    return bytes(regions).ljust(count, b"\1")


def is_hole(fd: int, offset: int, length: int) -> bool:
    """Return whether a range of bytes of an open volume is known to be a hole. Moves the file's position."""
    try:
        return _next_data(fd, offset) >= offset + length and os.fstat(fd).st_size >= offset + length
    except OSError:
        return False


def _next_data(fd: int, offset: int) -> int:
    """Return the first offset from this one on that is not in a hole; sys.maxsize: there is none. Raises OSError."""
    try:
        return os.lseek(fd, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return sys.maxsize
        raise


def allocated_bytes(volume: Path) -> int:
    """Return the space that a volume takes, and at most its size. Reads no data. Raises OSError."""
    status, size = volume.stat(), geometry.measure(volume).size
    if not stat.S_ISBLK(status.st_mode):
        return min(size, status.st_blocks * geometry.SECTOR)
    with suppress(OSError, ValueError):  # the status of a failed pool's volume is `Fail`
        if thin := _thin_volume(volume):
            return min(size, int(dm.status(thin.name)[0]) * geometry.SECTOR)
    return size


def is_sparse(volume: Path) -> bool:
    """Return whether a volume is thin, or a file with holes. Any other is thick: its space is reserved, and must stay
    so. Raises OSError.
    """
    if volume.is_block_device():
        return _thin_volume(volume) is not None
    return allocated_bytes(volume) < geometry.measure(volume).size


def pool_of(volume: Path) -> Pool:
    """Return the file system or thin pool that a sparse volume allocates from, with its free space. Raises OSError."""
    if thin := _thin_volume(volume):
        status = dm.status(thin.pool)
        used, total = (0, 0) if status == ["Fail"] else map(int, status[2].split("/"))
        return Pool(thin.pool, (total - used) * thin.chunk)
    space = os.statvfs(volume)
    return Pool(str(volume.stat().st_dev), space.f_bavail * space.f_frsize)


def _thin_volume(volume: Path) -> _ThinVolume | None:
    """Return the name and pool of `volume` if it is known to be a thin volume whose unmapped blocks read as zeros.

    With an external origin, unmapped blocks have the origin's data. In a pool that does not zero new blocks, the first
    write to a block exposes old data in the rest of it.
    """
    with suppress(OSError):  # it is no device-mapper device, or this process may not query it
        name = _dm_name("{}:{}".format(*dm.number_of(str(volume))))
        table = dm.read(name)
        if table and table.kind == "thin" and table.sectors * dm.SECTOR == geometry.measure(volume).size:
            pool_number, _, *origin = table.params.split()
            pool = dm.read(pool_name := _dm_name(pool_number))
            if pool and not origin and "skip_block_zeroing" not in pool.params.split():
                return _ThinVolume(name, pool_name, int(pool.params.split()[2]) * dm.SECTOR)
    return None


def _dm_name(number: str) -> str:
    return (_DEVICES / number / "dm/name").read_text(encoding="utf-8").rstrip("\n")
