"""Reads *era maps*: files that hold, for each region of a volume, the last era in which the guest wrote to it.

An *era* is a period of time, counted from 1; 0 stands for no write. The writer puts a region's era on stable storage
before the write reaches the volume, so a map is complete after a power failure. There are two formats:

    FLAT    a little-endian u32 for each region. An embedded guest's host writes it (embedded/csrc/disk.c), and keeps
            its modification time at or after that of the guest's last write
    DM_ERA  the metadata of the kernel's dm-era target. The layout is that of drivers/md/dm-era-target.c and
            drivers/md/persistent-data, and has not changed since Linux 3.15
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import BinaryIO, Final


class EraMapFormat(StrEnum):
    FLAT = "flat"
    DM_ERA = "dm-era"


_BLOCK: Final = 4096  # bytes in a block of dm-era's metadata
# Checksum, block number, magic, version, number of regions, current era, its write set (bits, root), root of the
# B-tree of archived write sets, root of the era array.
_SUPERBLOCK: Final = struct.Struct("<I 4x Q 16x Q I 128x 8x I I I Q Q Q")
_NODE: Final = struct.Struct("<4x I 8x I I I 4x")  # B-tree node: flags, entries, capacity, size of a value
_ARRAY_BLOCK: Final = struct.Struct("<4x I I I 8x")  # capacity, entries, size of a value
_WRITE_SET: Final = struct.Struct("<I Q")  # bits, root
_MAGIC, _VERSION, _INTERNAL_NODE, _NO_ROOT = 2126579579, 1, 1, 0
_SUPERBLOCK_XOR, _NODE_XOR, _ARRAY_XOR = 146538381, 121107, 595846735  # each kind of block has its own checksum


def size_of(kind: EraMapFormat, regions: int) -> int:
    """Return how many bytes to allocate for a new map."""
    # dm-era fails the guest's writes if its metadata is full. It needs up to three copies of 4 bytes for each region;
    # the rest is a margin, which also lets the disk grow.
    return 4 * regions if kind is EraMapFormat.FLAT else -(-((8 << 20) + 64 * regions) // _BLOCK) * _BLOCK


def capacity(path: Path) -> int:
    """Return to how many regions a disk with this DM_ERA map may grow. Raises OSError."""
    return (path.stat().st_size - (1 << 20)) // 16


def read(path: Path, kind: EraMapFormat, superblock: int = 0) -> array[int]:
    """Return the era of each region. Raises OSError, and ValueError if the map is damaged.

    A DM_ERA map that the kernel is using can only be read through a metadata snapshot: pass its block as `superblock`.
    """
    with path.open("rb") as file:
        return array("I", file.read()) if kind is EraMapFormat.FLAT else _read_dm_era(file, superblock)


def _read_dm_era(file: BinaryIO, superblock: int) -> array[int]:
    block = _block(file, superblock, _SUPERBLOCK_XOR)
    _, _, magic, version, regions, current, _, current_root, archive, era_root = _SUPERBLOCK.unpack_from(block)
    if (magic, version) != (_MAGIC, _VERSION):
        raise ValueError("unknown version of dm-era's metadata")
    eras = array("I", _array(file, era_root))
    if len(eras) != regions:
        raise ValueError("the era array is incomplete")
    # The kernel merges the write sets of past eras into the array in the background.
    write_sets = [(era, _WRITE_SET.unpack(value)[1]) for era, value in _entries(file, archive)]
    if not superblock and current_root != _NO_ROOT:  # a snapshot does not own the current write set
        write_sets.append((current, current_root))
    for era, root in write_sets:
        bits = f"{int.from_bytes(_array(file, root), 'little'):b}"[::-1][:regions]
        region = bits.find("1")
        while region >= 0:
            eras[region] = max(eras[region], era)
            region = bits.find("1", region + 1)
    return eras


def _array(file: BinaryIO, root: int) -> bytes:
    """Return the values of an on-disk array, which is a B-tree of blocks."""
    pieces = []
    for _, value in _entries(file, root):
        block = _block(file, int.from_bytes(value, "little"), _ARRAY_XOR)
        _, entries, size = _ARRAY_BLOCK.unpack_from(block)
        pieces.append(block[_ARRAY_BLOCK.size :][: entries * size])
    return b"".join(pieces)


def _entries(file: BinaryIO, root: int) -> Iterator[tuple[int, bytes]]:
    """Yield the keys and values of a B-tree in the order of the keys."""
    block = _block(file, root, _NODE_XOR)
    flags, entries, room, size = _NODE.unpack_from(block)
    values = block[_NODE.size + 8 * room :]
    for index, key in enumerate(struct.unpack_from(f"<{entries}Q", block, _NODE.size)):
        value = values[index * size : (index + 1) * size]
        if flags & _INTERNAL_NODE:
            yield from _entries(file, int.from_bytes(value, "little"))
        else:
            yield key, value


def _block(file: BinaryIO, number: int, xor: int) -> bytes:
    """Return a block whose checksum is correct. Raises ValueError."""
    file.seek(number * _BLOCK)
    block = file.read(_BLOCK)
    table, crc = _crc32c_table(), 0xFFFFFFFF
    for byte in block[4:]:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    if len(block) != _BLOCK or crc ^ xor != int.from_bytes(block[:4], "little"):
        raise ValueError(f"block {number} has a wrong checksum")
    return block


@cache
def _crc32c_table() -> list[int]:
    table = [*range(256)]
    for _ in range(8):
        table = [crc >> 1 ^ (0x82F63B78 if crc & 1 else 0) for crc in table]
    return table
