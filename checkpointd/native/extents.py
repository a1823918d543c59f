"""Merges a sequence of writes to one disk into sorted extents, in which the last write wins (csrc/extents.h)."""

from __future__ import annotations

import errno
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.native.library import PAGE_SIZE, ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_U64_MAX: Final = (1 << 64) - 1
_uninitialized: Final = ffi.new_allocator(should_clear_after_alloc=False)


class Runs(NamedTuple):
    """Ranges of a disk that do not overlap, with their content."""

    data: memoryview  # of all ranges, one after the other
    offsets: list[int]  # bytes
    lengths: list[int]  # bytes

    def each(self) -> Iterator[tuple[int, memoryview]]:
        """Yield the offset and the content of each range."""
        at = 0
        for offset, length in zip(self.offsets, self.lengths, strict=True):
            yield offset, self.data[at : at + length]
            at += length

    def without_first(self) -> Runs:
        """Return all ranges except the first, as a view that shares their data."""
        return Runs(self.data[self.lengths[0] :], self.offsets[1:], self.lengths[1:])

    def zero_blocks(self, block: int) -> list[tuple[int, int]]:
        """Return (disk offset, length) in bytes of each run of aligned, all-zero blocks of `block` bytes in these
        ranges, in their order. Raises ValueError if `offsets`, `lengths` and `data` are inconsistent.
        """
        count, view = len(self.offsets), ffi.from_buffer("uint8_t[]", self.data)
        if block <= 0 or count != len(self.lengths) or sum(self.lengths) > len(view):
            raise ValueError(f"{count} offsets and {len(self.lengths)} lengths for {len(view)} bytes")
        found = ffi.new("uint64_t[]", 2 * (len(view) // block))
        words = ffi.unpack(found, 2 * lib.ck_runs_find_zeros(view, self.offsets, self.lengths, count, block, found))
        return [*zip(words[::2], words[1::2], strict=True)]

    def without(self, holes: Iterable[tuple[int, int]]) -> Runs:
        """Return a copy of the ranges with `holes` cut out. `holes`: offset and length in bytes, from zero_blocks() and
        in the same order.
        """
        left, rest = deque(holes), []
        for offset, data in self.each():
            done = 0
            while left and 0 <= (start := left[0][0] - offset) < len(data):
                rest.append((offset + done, data[done:start]))
                done = start + left.popleft()[1]
            rest.append((offset + done, data[done:]))
        rest = [(offset, data) for offset, data in rest if data]
        content = memoryview(b"".join(data for _, data in rest))
        return Runs(content, [offset for offset, _ in rest], [len(data) for _, data in rest])


class ExtentList:
    """The merged result of writes to one disk, as sorted extents that do not overlap. Offsets and lengths are in bytes.

    Any number of threads may read a list, or one may change it. len() and `size` are always safe. A change may raise
    MemoryError, and is incomplete then.
    """

    def __init__(self) -> None:
        self._list = ffi.gc(ffi.new("struct ck_extents *"), lib.ck_extents_clear)

    def __len__(self) -> int:
        return int(self._list.count)

    @property
    def size(self) -> int:
        """The total bytes of data in the extents. Extents of zeros do not count."""
        return int(self._list.size)

    def add(self, start: int, end: int, data: ReadableBuffer | None) -> None:
        """Add a write, with a copy of its data; None: zeros. Raises ValueError if the range is empty or invalid, or if
        the data has another length.
        """
        view = ffi.NULL if data is None else ffi.from_buffer("uint8_t[]", data)
        if not 0 <= start < end <= _U64_MAX or (data is not None and len(view) != end - start):
            raise ValueError(f"an invalid write to bytes {start} to {end}")
        _check(lib.ck_extents_add(self._list, start, end, view))

    def update(self, later: ExtentList) -> None:
        """Add the extents of another list as later writes. The lists share their data."""
        _check(lib.ck_extents_update(self._list, later._list))

    def add_records(self, disk: int, records: ReadableBuffer) -> tuple[int, int] | None:
        """Add the writes to disk number `disk` in a WRITES payload, with a copy of their data. Returns their lowest and
        highest epoch; None: there are none. Raises ValueError, and adds nothing, if a record is malformed.
        """
        view, epochs = ffi.from_buffer("uint8_t[]", records), ffi.new("uint64_t[2]", [_U64_MAX, 0])
        _check(lib.ck_extents_add_records(self._list, disk, view, len(view), epochs))
        return (epochs[0], epochs[1]) if epochs[0] <= epochs[1] else None

    def overlapping(self, start: int, end: int) -> range:
        """Return the indexes of the extents that overlap a range."""
        items, indexes = self._list.items, range(len(self))
        first = bisect_right(indexes, start, key=lambda index: items[index].end)
        return range(first, bisect_left(indexes, end, lo=first, key=lambda index: items[index].start))

    def get(self, index: int, start: int = 0, end: int = _U64_MAX) -> tuple[int, int, bytes | None]:
        """Return start, end and a copy of the data (None: zeros) of extent number `index`, clipped to the bytes from
        `start` to `end`. Raises IndexError if there is no such extent, or if it lies outside that range.
        """
        if index not in range(len(self)):
            raise IndexError(index)
        extent = self._list.items[index]
        start, end = max(start, extent.start), min(end, extent.end)
        if start > end:
            raise IndexError(index)
        return start, end, ffi.buffer(extent.data + (start - extent.start), end - start)[:] if extent.data else None

    def is_aligned(self, sector: int) -> bool:
        """Return whether all extents consist of whole sectors of this size."""
        return sector > 0 and lib.ck_extents_aligned(self._list, sector)

    def table(self, disk: int) -> bytes:
        """Return the table for the journal or undo log: a packed `struct ck_extent_entry` per extent of `disk`."""
        table = ffi.new("struct ck_extent_entry[]", len(self))
        lib.ck_extents_table(self._list, disk, table)
        return bytes(ffi.buffer(table))

    def gather(self, size: int, count: int, *, zeros: bool) -> Iterator[Runs]:
        """Yield a copy of the content in ascending order, at most `size` bytes in `count` ranges at a time. Adjacent
        extents are joined. `zeros`: whether extents of zeros are included. The list must not change meanwhile. Each
        copy is page-aligned, so it can be written with direct I/O as it is.
        """
        cursor = ffi.new("struct ck_extents_cursor *")
        offsets, lengths = ffi.new("uint64_t[]", count), ffi.new("uint64_t[]", count)
        while cursor.index < len(self):
            out = _uninitialized("uint8_t[]", size + PAGE_SIZE)
            start = -int(ffi.cast("uintptr_t", out)) % PAGE_SIZE
            found = lib.ck_extents_gather(self._list, cursor, zeros, out + start, size, offsets, lengths, count)
            if not found:
                return
            taken = ffi.unpack(lengths, found)
            yield Runs(memoryview(ffi.buffer(out, start + sum(taken)))[start:], ffi.unpack(offsets, found), taken)


def _check(status: int) -> None:
    if status == -errno.ENOMEM:
        raise MemoryError
    if status:
        raise ValueError("a malformed record of a write")
