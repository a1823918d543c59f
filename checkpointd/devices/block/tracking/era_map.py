"""Reads *era maps*: files that hold, for each region of a volume, the last era in which the guest wrote to it.

An *era* is a period of time, counted from 1; 0 stands for no write. The writer puts a region's era on stable storage
before the write reaches the volume, so a map is complete after a power failure. There are two formats:

    FLAT    a little-endian u32 for each region. An embedded guest's host writes it (embedded/csrc/disk.c), and keeps
            its modification time at or after that of the guest's last write
    DM_ERA  the metadata of the kernel's dm-era target. The layout is that of drivers/md/dm-era-target.c and
            drivers/md/persistent-data, and has not changed since Linux 3.15
"""

from __future__ import annotations

import heapq
import struct
from array import array
from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import cache
from itertools import chain
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from checkpointd.devices.block.regions import unpack_bits, without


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
_POLYNOMIAL: Final = 0x82F63B78  # of CRC-32C, with the lowest bit first
_GROUP: Final = 8192  # regions whose eras are processed at once, or skipped if all are 0
_UNWRITTEN: Final = bytes(4 * _GROUP)


class Usage(NamedTuple):
    """How many blocks of a dm-era metadata file are in use, while it has no metadata snapshot."""

    regions: int
    used: int  # blocks
    total: int  # blocks

    @property
    def has_unmerged_eras(self) -> bool:
        """Whether more blocks than normal are in use, because dm-era has yet to merge the bitmaps of past eras."""
        return self.used > self._normal

    @property
    def fits_snapshot(self) -> bool:
        """Whether there is space for a metadata snapshot: twice the blocks in normal use must be free."""
        return self.total - self.used >= 2 * self._normal

    @property
    def _normal(self) -> int:
        """The metadata blocks that dm-era normally uses: for each region's era, two write bitmaps, and a margin."""
        return (4 * self.regions + 2 * self.regions // 8) * 102 // 100 // _BLOCK + 32


def size_of(kind: EraMapFormat, regions: int) -> int:
    """Return how many bytes to allocate for a new era map in the format `kind`, for a disk of `regions` regions."""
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


def written_since(eras: Sequence[int], era: int) -> bytes:
    """Return the bitmap of the regions whose era is at least `era`, which is 1 to 2^31. `eras`: from read()."""
    # A group is one integer with 32 bits per region. The subtraction leaves the top bit of those with a high era set.
    ones = int.from_bytes(b"\1\0\0\0" * min(len(eras), _GROUP), "little")
    tops, limits, bitmap = ones << 31, ones * era, bytearray(len(eras))
    for first, group in _written_groups(eras):
        values = int.from_bytes(group, "little")
        found = (((values | tops) - limits) | values) & tops
        bitmap[first : first + len(group)] = (found >> 31).to_bytes(4 * len(group), "little")[::4]
    return bytes(bitmap)


def latest(eras: Sequence[int], count: int) -> list[int]:
    """Return up to `count` written regions with the highest eras, highest first. `eras`: from read()."""
    groups = sorted(heapq.nlargest(count, _written_groups(eras), lambda each: max(each[1])))
    regions = chain.from_iterable(range(first, first + len(group)) for first, group in groups)
    return sorted(filter(eras.__getitem__, regions), key=eras.__getitem__, reverse=True)[:count]


def _written_groups(eras: Sequence[int]) -> Iterator[tuple[int, array[int]]]:
    """Split `eras` into groups of _GROUP regions. Yield the first region and the eras of each group with a write."""
    for first in range(0, len(eras), _GROUP):
        group = array("I", eras[first : first + _GROUP])
        if not _UNWRITTEN.startswith(group.tobytes()):
            yield first, group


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
        written = unpack_bits(_array(file, root))
        for first in range(0, regions, _GROUP):
            if 1 in (some := written[first : min(first + _GROUP, regions)]):
                eras[first : first + len(some)] = _raised(eras[first : first + len(some)], some, era)
    return eras


def _raised(eras: array[int], bitmap: bytes, era: int) -> array[int]:
    """Return a copy of `eras` in which each region that is set in `bitmap` has at least the era `era`."""
    words = bytearray(4 * len(eras))
    words[::4] = without(bitmap, written_since(eras, era))
    ones = int.from_bytes(words, "little")
    values = int.from_bytes(eras, "little") & ~(ones * 0xFFFFFFFF) | ones * era
    return array("I", values.to_bytes(len(words), "little"))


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
    """Read a block of dm-era's metadata. `xor`: the checksum's constant for its type. Raises ValueError if damaged."""
    file.seek(number * _BLOCK)
    block = file.read(_BLOCK)
    if len(block) != _BLOCK or _crc32c(block[4:]) ^ xor != int.from_bytes(block[:4], "little"):
        raise ValueError(f"block {number} has a wrong checksum")
    return block


def _crc32c(data: bytes) -> int:
    """Return the CRC-32C of a block's content, without the final inversion.

    Python has no such function, and the hotplug script must not load compiled code. A CRC is linear, so each step
    replaces the first half of the remaining bits by their effect on the rest ("Fast CRC Computation for Generic
    Polynomials Using PCLMULQDQ Instruction", Intel, 2009).
    """
    return _shifted_out(int.from_bytes(data, "little") ^ 0xFFFFFFFF, 8 * len(data))


def _shifted_out(value: int, bits: int) -> int:
    """Return the CRC register after the lowest `bits` of `value` have passed through it."""
    while bits:
        half = (bits + 1) // 2
        passed, value, bits = value, value >> half, bits - half
        passed ^= value << half
        for shift in _effect(half):
            value ^= passed << shift
    return value


@cache
def _effect(bits: int) -> list[int]:
    """Return the set bits of the CRC register after a single 1 bit and `bits` - 1 zeros have passed through it."""
    register = _shifted_out(_POLYNOMIAL, bits - 1)
    return [position for position in range(32) if register >> position & 1]
