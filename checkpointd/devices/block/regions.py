"""Sets of a disk's regions, for the regions that a resync has to transfer. Pure.

A disk has millions of regions, and scattered writes leave as many ranges. So sets are bitmaps (tracking/baseline.py),
and no operation here takes a Python step for each region or range.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

# Regions that are processed in one step or sent in one frame: 64 GiB, whose bitmap takes under a millisecond.
WINDOW: Final = 1 << 16

_TO_DIGITS: Final = bytes.maketrans(b"\0\1", b"01")
_FROM_DIGITS: Final = bytes.maketrans(b"01", b"\0\1")
_HEAD: Final = struct.Struct("<II")  # disk, first region
PACKED_MIN: Final = _HEAD.size  # bytes
PACKED_MAX: Final = _HEAD.size + WINDOW // 8  # bytes


class RegionSet(NamedTuple):
    """A set of regions of one disk, as a bitmap that spans at most WINDOW consecutive regions."""

    disk: int  # index in DomainInfo.disks
    first: int
    bitmap: bytes  # from `first` on; 1: the region is in the set

    @classmethod
    def only(cls, disk: int, region: int) -> RegionSet:
        """Return the set of one region."""
        return cls(disk, region, b"\1")

    @property
    def end(self) -> int:
        """The number of the first region after the range that this set's bitmap spans."""
        return self.first + len(self.bitmap)

    def has(self, disk: int, region: int) -> bool:
        return disk == self.disk and self.first <= region < self.end and self.bitmap[region - self.first] == 1

    def pack(self) -> bytes:
        """Encode this set as the payload of a RESYNC or HOLES frame."""
        return _HEAD.pack(self.disk, self.first) + pack_bits(self.bitmap)

    @classmethod
    def unpack(cls, packed: bytes | bytearray | memoryview) -> RegionSet:
        """Decode a RESYNC or HOLES payload of PACKED_MIN to PACKED_MAX bytes. The bitmap is cut after its last 1."""
        disk, first = _HEAD.unpack_from(packed)
        bitmap = unpack_bits(bytes(packed[_HEAD.size :]))
        return cls(disk, first, bitmap[: bitmap.rfind(1) + 1])


def split(disk: int, bitmap: bytes | bytearray, first: int = 0) -> Iterator[RegionSet]:
    """Split a disk's bitmap, from the region `first` on, into non-empty RegionSets. Yield them in ascending order."""
    while (first := bitmap.find(1, first)) >= 0:
        end = bitmap.rfind(1, first, first + WINDOW) + 1
        yield RegionSet(disk, first, bytes(bitmap[first:end]))
        first = end


def intersection(a: bytes, b: bytes) -> bytes:
    """Return the regions of the bitmap `a` that are also in `b`, which may have another length."""
    return (_number(a) & _number(b)).to_bytes(len(a), "little")


def without(a: bytes, b: bytes) -> bytes:
    """Return the regions of the bitmap `a` that are not in `b`, which may have another length."""
    return (_number(a) & ~_number(b)).to_bytes(len(a), "little")


def pack_bits(bitmap: bytes) -> bytes:
    """Pack a bitmap with one byte for each region into one bit for each region, the lowest bit first."""
    pieces = []
    for at in range(0, len(bitmap), WINDOW):
        some = bitmap[at : at + WINDOW]
        bits = int(some.translate(_TO_DIGITS)[::-1], 2) if 1 in some else 0
        pieces.append(bits.to_bytes(-(-len(some) // 8), "little"))
    return b"".join(pieces)


def unpack_bits(packed: bytes) -> bytes:
    """Expand a bitmap from one bit per region, the lowest first, to one byte. Its new length is a
    multiple of 8.
    """
    pieces = []
    for at in range(0, len(packed), WINDOW // 8):
        some = packed[at : at + WINDOW // 8]
        digits = f"{int.from_bytes(some, 'little'):b}".encode()
        pieces.append(digits[::-1].translate(_FROM_DIGITS).ljust(8 * len(some), b"\0"))
    return b"".join(pieces)


def _number(bitmap: bytes | bytearray) -> int:
    return int.from_bytes(bitmap, "little")


class RegionBitmap:
    """A mutable set of one disk's regions, at first empty. Popping all regions scans the bitmap only once."""

    def __init__(self, disk: int) -> None:
        self.count = 0  # of the regions in the set
        self._disk = disk
        self._bitmap = bytearray()  # ends with the highest region that was ever added
        self._lowest = 0  # no region before this one is in the set

    def __contains__(self, region: int) -> bool:
        return self._bitmap.startswith(b"\1", region)

    @property
    def first(self) -> int:
        """The lowest region in the set; 0 if it is empty."""
        self._lowest = self._bitmap.index(1, self._lowest) if self.count else 0
        return self._lowest

    def window(self, first: int, count: int) -> bytes:
        """Return the bitmap of `count` regions from `first` on."""
        return bytes(self._bitmap[first : first + count]).ljust(count, b"\0")

    def sets(self) -> list[RegionSet]:
        """Return all regions in the set, as non-empty RegionSets in ascending order."""
        return [*split(self._disk, self._bitmap, self.first)] if self.count else []

    def add(self, regions: RegionSet) -> None:
        self._lowest = min(self._lowest, regions.first) if self.count else regions.first
        self._bitmap += bytes(max(0, regions.end - len(self._bitmap)))
        old = _number(self._bitmap[regions.first : regions.end])
        new = old | _number(regions.bitmap)
        self._bitmap[regions.first : regions.end] = new.to_bytes(len(regions.bitmap), "little")
        self.count += (new ^ old).bit_count()

    def remove(self, regions: RegionSet) -> None:
        """Remove those of `regions` that are in the set."""
        some = self._bitmap[regions.first : regions.end]
        old = _number(some)
        common = old & _number(regions.bitmap)
        self._bitmap[regions.first : regions.end] = (old ^ common).to_bytes(len(some), "little")
        self.count -= common.bit_count()

    def pop(self) -> int:
        """Remove and return the lowest region. The set must not be empty."""
        region = self.first
        self._bitmap[region] = 0
        self.count -= 1
        return region
