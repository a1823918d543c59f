"""Merges overlapping disk writes, so that each byte is written once and the last write wins. No I/O."""

from __future__ import annotations

import operator
import struct
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from checkpointd.native.async_write import WRITES_MAX
from checkpointd.native.extents import ExtentList, Runs

RUN: Final = 1 << 20  # the most bytes that are written at once; larger writes are no faster
# An entry of table(), which is a struct ck_extent_entry: the disk's index, whether it has data, start, end.
ENTRY: Final = struct.Struct("<HH4xQQ")
_NONE: Final = ExtentList()  # of a disk without writes; never changed


class Write(NamedTuple):
    """One write of the guest."""

    disk: str  # the guest's name for it, such as xvda
    offset: int  # bytes, as are all lengths here
    length: int
    data: bytes | bytearray | memoryview | None  # None: zeros


class Extent(NamedTuple):
    """A byte range of a disk with its new content."""

    start: int
    end: int
    data: bytes | None  # None: zeros

    def cut(self, start: int, end: int) -> Extent:
        """Return a copy of the part of this extent from `start` to `end`."""
        data = None if self.data is None else self.data[start - self.start : end - self.start]
        return Extent(start, end, data)


class WriteSet:
    """The combined result of a sequence of writes to a guest's disks. Where they overlap, the last one wins.

    The extents are kept in C, and only the methods that yield or return single ones create an object for each. No
    thread may use a set while another changes it, except to read `count` and `size`.
    """

    def __init__(self, writes: Iterable[Write] = ()) -> None:
        """Start with a copy of these writes. Raises ValueError if one is empty or has data of another length."""
        self.count = 0  # extents
        self.size = 0  # bytes of data; zeros take none
        self._disks: dict[str, ExtentList] = {}
        for disk, offset, length, data in writes:
            self._to_change(disk).add(offset, offset + length, data)
            self._recount()

    @classmethod
    def merged(cls, sets: Sequence[WriteSet]) -> WriteSet:
        """Return a new set that combines `sets`, given oldest first, so the last write wins. It shares their data."""
        result, half = cls(), len(sets) // 2
        # In halves, because each update copies the table of extents.
        for each in sets if len(sets) <= 2 else (cls.merged(sets[:half]), cls.merged(sets[half:])):
            result.update(each)
        return result

    def __iter__(self) -> Iterator[tuple[str, Extent]]:
        """Yield a copy of each disk's extents, in order."""
        for disk, extents in self._disks.items():
            for index in range(len(extents)):
                yield disk, Extent(*extents.get(index))

    # ------------------------------------------------------------ changes

    def add(self, disk: str, extent: Extent) -> None:
        """Add an extent, which replaces any data that it overlaps."""
        self._to_change(disk).add(*extent)
        self._recount()

    def add_records(self, disk: str, number: int, records: bytes | bytearray | memoryview) -> tuple[int, int] | None:
        """Add to `disk` the writes in `records`, the payload of a WRITES frame, that have the disk number `number`.

        Returns their lowest and highest epoch; None: there are none. Raises ValueError if a record is malformed.
        """
        epochs = self._to_change(disk).add_records(number, records)
        self._recount()
        return epochs

    def update(self, later: WriteSet) -> None:
        """Add later writes, which replace any data that they overlap."""
        for disk, extents in later._disks.items():
            self._to_change(disk).update(extents)
        self._recount()

    def _to_change(self, disk: str) -> ExtentList:
        if disk not in self._disks:
            self._disks[disk] = ExtentList()
        return self._disks[disk]

    def _recount(self) -> None:
        count = size = 0
        for extents in self._disks.values():
            count, size = count + len(extents), size + extents.size
        self.count, self.size = count, size

    # ------------------------------------------------------------ single extents

    def spans(self) -> Iterator[tuple[str, int, int]]:
        """Yield disk, start and end of each extent, without copying any data."""
        for disk, extents in self._disks.items():
            for _, _, start, end in ENTRY.iter_unpack(extents.table(0)):
                yield disk, start, end

    def backwards(self, disk: str) -> Iterator[Extent]:
        """Yield a copy of one disk's extents, the last one first."""
        extents = self._disks.get(disk, _NONE)
        return (Extent(*extents.get(index)) for index in reversed(range(len(extents))))

    def nth(self, disk: str, index: int) -> Extent:
        """Return a copy of a disk's extent at `index`, modulo the number of its extents. The disk must have writes."""
        extents = self._disks[disk]
        return Extent(*extents.get(index % len(extents)))

    def touches(self, disk: str, start: int, end: int) -> bool:
        """Return whether any write overlaps this range of a disk."""
        return bool(self._disks.get(disk, _NONE).overlapping(start, end))

    def within(self, disk: str, start: int, end: int) -> list[Extent]:
        """Return the parts of the writes that are in this range of a disk."""
        extents = self._disks.get(disk, _NONE)
        return [Extent(*extents.get(index, start, end)) for index in extents.overlapping(start, end)]

    def overlaid(self, disk: str, content: bytes) -> bytearray:
        """Return `content`, which is the first bytes of a disk, with this set's writes applied to it."""
        return apply_extents(bytearray(content), 0, self.within(disk, 0, len(content)))

    # ------------------------------------------------------------ all extents

    def bounds(self) -> dict[str, array[int]]:
        """Return for each disk that has writes the start and the end of its extents, alternating and ascending."""
        found = {disk: array("Q", extents.table(0)) for disk, extents in self._disks.items() if len(extents)}
        for words in found.values():
            del words[::3]  # the first word of each ENTRY
        return found

    def footprint(self) -> tuple[int, int]:
        """Return the number of separate ranges that the writes cover, and their bytes, including zeros."""
        ranges = nbytes = 0
        for bounds in self.bounds().values():
            starts, ends = bounds[::2], bounds[1::2]
            ranges += 1 + sum(map(operator.ne, starts[1:], ends))
            nbytes += sum(ends) - sum(starts)
        return ranges, nbytes

    def last_extents(self) -> dict[str, Extent]:
        """Return the extent with the highest offset, for each disk that has writes."""
        return {disk: next(self.backwards(disk)) for disk, extents in self._disks.items() if len(extents)}

    def is_aligned(self, disk: str, sector: int) -> bool:
        """Return whether the writes to a disk consist of whole sectors of this size."""
        return self._disks.get(disk, _NONE).is_aligned(sector)

    def serialize(self, disks: Sequence[str]) -> Iterator[bytes | memoryview]:
        """Yield the set's binary form in pieces: first an ENTRY for each extent, and then the data of all extents.

        An entry names its disk by the index in `disks`. Raises ValueError if a disk is missing there.
        """
        for disk, extents in self._disks.items():
            yield extents.table(disks.index(disk))
        for extents in self._disks.values():
            for runs in extents.gather(RUN, WRITES_MAX, zeros=False):
                yield runs.data

    def grouped(self, disk: str) -> Iterator[Runs]:
        """Yield one disk's writes in ascending order, at most RUN bytes in WRITES_MAX ranges at a time. Adjacent
        extents are joined, because up to some size a write takes the same time regardless of its length.
        """
        return self._disks.get(disk, _NONE).gather(RUN, WRITES_MAX, zeros=True)

    def runs(self) -> Iterator[tuple[str, int, memoryview]]:
        """Yield disk, offset and data of each write, for all disks. Adjacent extents are joined, as in grouped()."""
        for disk in self._disks:
            for runs in self.grouped(disk):
                for offset, data in runs.each():
                    yield disk, offset, data


def apply_extents(content: bytearray, offset: int, extents: Iterable[Extent]) -> bytearray:
    """Write `extents` in order into `content`, a disk's data from `offset` on that covers them all, and return it."""
    for start, end, data in extents:
        content[start - offset : end - offset] = bytes(end - start) if data is None else data
    return content
