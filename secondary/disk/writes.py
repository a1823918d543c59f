"""Merges writes to disks, so that each byte is there once: the last write counts. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from checkpointd.wire.frames import BytesLike

RUN: Final = 1 << 20  # bytes that runs() joins at most; more in one call makes no disk faster
_ZEROS: Final = bytes(RUN)


@dataclass(frozen=True, slots=True)
class Write:
    """One write of the guest."""

    disk: str  # the guest's name of it, such as xvda
    offset: int  # bytes, as are all lengths here
    length: int
    data: BytesLike | None  # None: zeros


class Extent(NamedTuple):
    """A stretch of a disk with its new content."""

    start: int
    end: int
    data: bytes | None  # None: zeros

    def cut(self, start: int, end: int) -> Extent:
        """Return the part of this extent from `start` to `end`, with memory of its own."""
        data = None if self.data is None else self.data[start - self.start : end - self.start]
        return Extent(start, end, data)


class WriteSet:
    """The new content that a number of writes give a guest's disks. Where they overlap, the last one counts."""

    def __init__(self) -> None:
        self.count = 0  # extents
        self.size = 0  # bytes of data; zeros take none
        self._disks: dict[str, list[Extent]] = {}  # of each disk, in order; no two overlap

    def __iter__(self) -> Iterator[tuple[str, Extent]]:
        """Yield each disk's extents, in order."""
        for disk, extents in self._disks.items():
            for extent in extents:
                yield disk, extent

    def add(self, disk: str, extent: Extent) -> None:
        """Lay an extent over what is there."""
        there = self._disks.setdefault(disk, [])
        first = bisect_right(there, extent.start, key=_end)
        last = bisect_left(there, extent.end, lo=first, key=_start)
        new = [extent]
        if first < last:
            left, right = there[first], there[last - 1]
            if left.start < extent.start:
                new.insert(0, left.cut(left.start, extent.start))
            if right.end > extent.end:
                new.append(right.cut(extent.end, right.end))
        self.count += len(new) - (last - first)
        self.size += _size(new) - _size(there[first:last])
        there[first:last] = new

    def backwards(self, disk: str) -> Iterator[Extent]:
        """Yield one disk's extents, the last one first."""
        return reversed(self._disks.get(disk, []))

    def touches(self, disk: str, start: int, end: int) -> bool:
        """Return whether any of the writes goes to this stretch of a disk."""
        there = self._disks.get(disk, [])
        return bisect_right(there, start, key=_end) < bisect_left(there, end, key=_start)

    def overlaid(self, disk: str, content: bytes) -> bytearray:
        """Return the beginning of a disk after these writes. `content`: the same bytes before them."""
        result = bytearray(content)
        for start, end, data in self._disks.get(disk, []):
            length = min(end, len(content)) - start
            if length <= 0:
                break
            result[start : start + length] = bytes(length) if data is None else data[:length]
        return result

    def update(self, later: WriteSet) -> None:
        """Lay later writes over these."""
        if not self.count:  # most epochs find nothing to lie over
            self.count, self.size = later.count, later.size
            self._disks = {disk: [*extents] for disk, extents in later._disks.items()}
            return
        for disk, extent in later:
            self.add(disk, extent)

    def runs(self) -> Iterator[tuple[str, int, BytesLike]]:
        """Yield what has to be written, as disk, offset and data. Neighbours are joined, because each write of a disk
        costs the same time up to some size.
        """
        for disk, extents in self._disks.items():
            joined: list[BytesLike] = []
            start = end = 0
            for at, data in _pieces(extents):
                if at != end or end - start + len(data) > RUN:
                    if joined:
                        yield disk, start, b"".join(joined)
                    joined, start = [], at
                joined.append(data)
                end = at + len(data)
            if joined:
                yield disk, start, b"".join(joined)


def _start(extent: Extent) -> int:
    return extent.start


def _end(extent: Extent) -> int:
    return extent.end


def _size(extents: Iterable[Extent]) -> int:
    return sum(len(extent.data) for extent in extents if extent.data is not None)


def _pieces(extents: list[Extent]) -> Iterator[tuple[int, BytesLike]]:
    """Yield extents as offset and data. Long zeros are many pieces, so that they take no memory."""
    for start, end, data in extents:
        if data is not None:
            yield start, data
            continue
        for at in range(start, end, RUN):
            yield at, memoryview(_ZEROS)[: min(RUN, end - at)]
