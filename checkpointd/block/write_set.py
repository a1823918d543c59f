"""Merges overlapping disk writes, so that each byte is written once and the last write wins. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

RUN: Final = 1 << 20  # the most bytes that runs() joins; larger writes are no faster
_ZEROS: Final = bytes(RUN)
_start: Final = itemgetter(0)  # of an Extent; a search with these keys runs no Python code
_end: Final = itemgetter(1)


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
    """The combined result of a sequence of writes to a guest's disks. Where they overlap, the last one wins."""

    def __init__(self) -> None:
        self.count = 0  # extents
        self.size = 0  # bytes of data; zeros take none
        self._disks: dict[str, list[Extent]] = {}  # sorted and non-overlapping

    def __iter__(self) -> Iterator[tuple[str, Extent]]:
        """Yield each disk's extents, in order."""
        for disk, extents in self._disks.items():
            for extent in extents:
                yield disk, extent

    def add(self, disk: str, extent: Extent) -> None:
        """Add an extent, which replaces any data that it overlaps."""
        extents = self._disks.setdefault(disk, [])
        first = bisect_right(extents, extent.start, key=_end)
        if first == len(extents) or extents[first].start >= extent.end:  # the common case: it overlaps nothing
            extents.insert(first, extent)
            self.count += 1
            self.size += len(extent.data or b"")
            return
        last = bisect_left(extents, extent.end, lo=first, key=_start)
        new, left, right = [extent], extents[first], extents[last - 1]
        if left.start < extent.start:
            new.insert(0, left.cut(left.start, extent.start))
        if right.end > extent.end:
            new.append(right.cut(extent.end, right.end))
        self.count += len(new) - (last - first)
        self.size += _size(new) - _size(extents[first:last])
        extents[first:last] = new

    def backwards(self, disk: str) -> Iterator[Extent]:
        """Yield one disk's extents, the last one first."""
        return reversed(self._disks.get(disk, []))

    def touches(self, disk: str, start: int, end: int) -> bool:
        """Return whether any write overlaps this range of a disk."""
        extents = self._disks.get(disk, [])
        return bisect_right(extents, start, key=_end) < bisect_left(extents, end, key=_start)

    def within(self, disk: str, start: int, end: int) -> list[Extent]:
        """Return the parts of the writes that are in this range of a disk."""
        extents = self._disks.get(disk, [])
        found = extents[bisect_right(extents, start, key=_end) : bisect_left(extents, end, key=_start)]
        return [extent.cut(max(extent.start, start), min(extent.end, end)) for extent in found]

    def overlaid(self, disk: str, content: bytes) -> bytearray:
        """Return the head of a disk after these writes. `content`: the same bytes before them."""
        return apply_extents(bytearray(content), 0, self.within(disk, 0, len(content)))

    def update(self, later: WriteSet) -> None:
        """Add later writes, which replace any data that they overlap."""
        if not self.count:  # the common case
            self.count, self.size = later.count, later.size
            self._disks = {disk: [*extents] for disk, extents in later._disks.items()}
            return
        for disk, extent in later:
            self.add(disk, extent)

    def runs(self) -> Iterator[tuple[str, int, bytes | bytearray | memoryview]]:
        """Yield the runs_of() all disks, as disk, offset and data."""
        for disk in self._disks:
            for offset, data in self.runs_of(disk):
                yield disk, offset, data

    def runs_of(self, disk: str) -> Iterator[tuple[int, bytes]]:
        """Yield one disk's writes as offset and data, in ascending order. Adjacent extents are joined, because up to
        some size a write takes the same time regardless of its length.
        """
        joined: list[bytes | bytearray | memoryview] = []
        start = end = 0
        for at, data in _pieces(self._disks.get(disk, [])):
            if at != end or end - start + len(data) > RUN:
                if joined:
                    yield start, b"".join(joined)
                joined, start = [], at
            joined.append(data)
            end = at + len(data)
        if joined:
            yield start, b"".join(joined)


def apply_extents(content: bytearray, offset: int, extents: Iterable[Extent]) -> bytearray:
    """Apply extents, in order, to the part of a disk that starts at `offset` and contains them. Returns `content`."""
    for start, end, data in extents:
        content[start - offset : end - offset] = bytes(end - start) if data is None else data
    return content


def _size(extents: Iterable[Extent]) -> int:
    return sum(len(extent.data) for extent in extents if extent.data is not None)


def _pieces(extents: list[Extent]) -> Iterator[tuple[int, bytes | bytearray | memoryview]]:
    """Yield extents as offset and data. A long run of zeros is split into pieces that share one buffer."""
    for start, end, data in extents:
        if data is not None:
            yield start, data
            continue
        for at in range(start, end, RUN):
            yield at, memoryview(_ZEROS)[: min(RUN, end - at)]
