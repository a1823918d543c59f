"""Finds the holes of sparse volumes, which are raw files and thin logical volumes. A hole reads as zeros, and takes no
space.

The formats of a thin volume's table and status are in Documentation/admin-guide/device-mapper/thin-provisioning.rst.
"""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.devices.block import dm, geometry
from checkpointd.devices.block.tracking.baseline import REGION_BYTES
from checkpointd.devices.block.volume import data_extents

_DEVICES: Final = Path("/sys/dev/block")


def data_regions(volume: Path) -> bytes:
    """Return one byte for each region of a volume, which may be larger than its disk. 0: the region is known to read as
    zeros; 1: it may have data. Reads no data, but blocks while the storage does. Raises OSError if the volume is gone.

    The result includes each write that has completed before the call. Start to track the others first.

    A thin volume has known holes only while it is empty. Its mappings can be read only from a snapshot of the pool's
    metadata. A pool has one such snapshot, which backup programs need too, and which outlives a killed process.
    """
    size = geometry.measure(volume).size
    count = -(-size // REGION_BYTES)
    if volume.is_block_device():
        return (b"\0" if allocated_bytes(volume) == 0 else b"\1") * count
    regions = bytearray(count)
    try:
        with volume.open("rb", buffering=0) as file:
            for start, end in data_extents(file.fileno(), 0, count * REGION_BYTES, REGION_BYTES):
                regions[start // REGION_BYTES : end // REGION_BYTES] = b"\1" * ((end - start) // REGION_BYTES)
    except OSError:
        return b"\1" * count
    return bytes(regions)


def allocated_bytes(volume: Path) -> int:
    """Return the space that a volume takes, and at most its size. Reads no data. Raises OSError."""
    status, size = volume.stat(), geometry.measure(volume).size
    if not stat.S_ISBLK(status.st_mode):
        return min(size, status.st_blocks * geometry.SECTOR)
    with suppress(OSError, ValueError):  # the status of a failed pool's volume is `Fail`
        if name := _thin_name(volume):
            return min(size, int(dm.status(name)[0]) * geometry.SECTOR)
    return size


def is_sparse(volume: Path) -> bool:
    """Return whether a volume is thin, or a file with holes. Any other is thick: its space is reserved, and must stay
    so. Raises OSError.
    """
    if volume.is_block_device():
        return _thin_name(volume) is not None
    return allocated_bytes(volume) < geometry.measure(volume).size


def _thin_name(volume: Path) -> str | None:
    """Return the device-mapper name of a thin volume whose unmapped blocks are holes; None: it is not known to be one.

    With an external origin, they have the origin's data. In a pool that does not zero new blocks, the first write to
    one exposes old data in the rest of it.
    """
    with suppress(OSError):  # it is no device-mapper device, or this process may not query it
        name = _dm_name("{}:{}".format(*dm.number_of(str(volume))))
        table = dm.read(name)
        if table and table.kind == "thin" and table.sectors * dm.SECTOR == geometry.measure(volume).size:
            pool_number, _, *origin = table.params.split()
            pool = dm.read(_dm_name(pool_number))
            if pool and not origin and "skip_block_zeroing" not in pool.params.split():
                return name
    return None


def _dm_name(number: str) -> str:
    return (_DEVICES / number / "dm/name").read_text(encoding="utf-8").rstrip("\n")
