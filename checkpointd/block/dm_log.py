"""Tells the kernel's mirror which regions of its two devices differ: by a log as the mirror itself would keep it.

The log is in memory, behind a loop device. Both go as soon as the mirror does not use them any more.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from checkpointd.block import dm

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

# The log's format (drivers/md/dm-log.c): magic, version, number of regions; from byte 1024 on a bit for each region,
# which is 1 if both devices have it alike.
_HEAD: Final = struct.Struct("<I I Q")
_MAGIC, _VERSION, _BITS = 0x4D695272, 2, 1024
_BLOCK: Final = 4096  # bytes; the log is made of whole ones, whatever sectors the loop device has

_LOOP_CTL_GET_FREE, _LOOP_CONFIGURE = 0x4C82, 0x4C0A
# struct loop_config: fd, block_size, then struct loop_info64, whose flags are its 52nd byte, and 8 reserved words
_CONFIG: Final = struct.Struct("=I I 52x I 176x 64x")
_AUTOCLEAR: Final = 4  # LO_FLAGS_AUTOCLEAR: the device lets go of its file once nobody has it open


def render(regions: int, differing: Iterable[int]) -> bytes:
    """Write a log of so many regions, of which some differ."""
    bits = bytearray(b"\xff" * -(-regions // 8))
    for region in differing:
        bits[region // 8] &= ~(1 << region % 8)
    log = _HEAD.pack(_MAGIC, _VERSION, regions).ljust(_BITS, b"\0") + bits
    return log.ljust(-(-len(log) // _BLOCK) * _BLOCK, b"\0")


@contextmanager
def device(log: bytes) -> Iterator[tuple[int, int]]:
    """Give a log as a block device, by its major and minor number. A mirror has to take it within the `with` block.
    Raises OSError.
    """
    file = os.memfd_create("checkpointd-mirror-log")
    try:
        os.write(file, log)
        loop = attach(file)
    finally:
        os.close(file)  # the loop device has it now
    try:
        yield dm.number_of_open(loop)
    finally:
        os.close(loop)


def attach(file: int) -> int:
    """Put a file behind a free loop device, and return a descriptor of that. The last close detaches the device."""
    control = os.open("/dev/loop-control", os.O_RDWR | os.O_CLOEXEC)
    try:
        while True:
            loop = os.open(f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}", os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.ioctl(loop, _LOOP_CONFIGURE, _CONFIG.pack(file, 0, _AUTOCLEAR))
            except OSError as error:
                os.close(loop)
                if error.errno != errno.EBUSY:  # else somebody else was faster
                    raise
            else:
                return loop
    finally:
        os.close(control)
