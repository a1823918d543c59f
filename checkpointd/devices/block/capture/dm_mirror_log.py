"""Creates the sync log that lists the regions a dm mirror has to copy, in the format of the kernel's disk log.

The log is in memory, behind a loop device. Both are freed when the mirror stops using them.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from checkpointd.devices.block import dm, loop
from checkpointd.util import syscalls

# The log's format (drivers/md/dm-log.c): magic, version, number of regions; from byte 1024 on a bit for each region,
# which is 1 if the region is in sync.
_HEAD: Final = struct.Struct("<I I Q")
_MAGIC, _VERSION, _BITS = 0x4D695272, 2, 1024
_BLOCK: Final = 4096  # bytes; the log's size is a multiple of this, whatever the loop device's sector size


def render(regions: int, differing: Iterable[int]) -> bytes:
    """Return a dm mirror's sync log for a disk of `regions` regions, in which those in `differing` are out of sync."""
    bits = bytearray(b"\xff" * -(-regions // 8))
    for region in differing:
        bits[region // 8] &= ~(1 << region % 8)
    log = _HEAD.pack(_MAGIC, _VERSION, regions).ljust(_BITS, b"\0") + bits
    return log.ljust(-(-len(log) // _BLOCK) * _BLOCK, b"\0")


@contextmanager
def device(log: bytes) -> Iterator[tuple[int, int]]:
    """Put a mirror's sync log on a loop device, and yield its major and minor number. Raises OSError.

    Load the mirror's table within the `with` block, because the device is freed at its last close.
    """
    file = syscalls.memfd_create("checkpointd-mirror-log")
    try:
        os.write(file, log)
        fd = loop.attach(file)
    finally:
        os.close(file)  # the loop device keeps its own reference
    try:
        yield dm.number_of_open(fd)
    finally:
        os.close(fd)
