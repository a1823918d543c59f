"""A copy-on-write snapshot of a guest's disks at one epoch, in memory (docs/design/drill.md)."""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.overlay import EXTENT_BYTES
from checkpointd.devices.block.write_set import RUN, Extent, WriteSet, apply_extents

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File


class DiskSnapshot:
    """A read-only view of a guest's disks at one epoch, which can be the base of a DiskOverlay. It reads the volumes,
    and keeps in memory the sectors in which they differ from that epoch.

    The store calls preserve() before each write to the volumes. An error closes the snapshot, and never reaches the
    store. Before take(), reads return the volumes as they are. Thread-safe.
    """

    def __init__(self, volumes: Mapping[str, File], sizes: Mapping[str, int], limit: int) -> None:
        """Create an empty snapshot of disks of these `sizes`, which may use `limit` of memory. Both are in bytes."""
        self.is_taken = False
        self.overflowed = False  # the limit has closed it
        self.error = ""  # the read error that has closed it
        self._volumes, self._sizes, self._limit = volumes, sizes, limit
        self._lock = threading.Lock()  # guards the content of `_saved`; never held during I/O
        self._saved: WriteSet | None = WriteSet()  # None: closed

    def geometry(self, disk: str) -> Geometry:
        return Geometry(self._sizes[disk], self._volumes[disk].sector)

    def take(self, pending: Iterable[WriteSet]) -> None:
        """Take the snapshot at the committed epoch. `pending` has the committed writes that may be missing from the
        volumes, oldest first.
        """
        for writes in pending:
            self._save(writes)
        self.is_taken = True

    def preserve(self, writes: WriteSet) -> None:
        """Read and save the sectors that `writes` will overwrite, unless they are saved already. If the snapshot is
        closed meanwhile, this returns after the current read.
        """
        for disk, start, end in self._unsaved(writes):
            old = WriteSet()
            try:
                data = self._read(disk, start, end - start)
                old.add(disk, Extent(start, end, None if data == bytes(len(data)) else data))
            except OSError:
                return
            self._save(old)

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        """Read whole sectors of the snapshot. Raises OSError once it is closed."""
        content = self._read(disk, offset, length)  # first: whatever has been overwritten meanwhile is then saved
        with self._lock:
            return apply_extents(bytearray(content), offset, self._open().within(disk, offset, offset + length))

    def overflow(self) -> None:
        """Close the snapshot and set `overflowed`, because the old data to preserve does not fit in memory."""
        self.overflowed = True
        self.close()

    def close(self) -> None:
        """End the snapshot, and free the old data that it has preserved. Idempotent. Never blocks."""
        self._saved = None

    def _open(self) -> WriteSet:
        if (saved := self._saved) is None:
            raise OSError(errno.ESHUTDOWN, "the snapshot is closed")
        return saved

    def _read(self, disk: str, offset: int, length: int) -> bytes:
        self._open()
        try:
            return self._volumes[disk].read(offset, length)
        except OSError as error:
            if self._saved is not None:  # otherwise the store may have closed the volume
                self.error = f"Cannot read {self._volumes[disk].name} at byte {offset}: {error.strerror}."
            self.close()
            raise

    def _unsaved(self, writes: WriteSet) -> Iterator[tuple[str, int, int]]:
        """Yield the ranges of `writes` whose old data is not saved yet, as (disk, start, end) of up to RUN bytes."""
        for disk, start, end in _adjacent_joined(writes):
            for first in range(start, end, RUN):
                at, last = first, min(first + RUN, end)
                with self._lock:
                    if (saved := self._saved) is None:
                        return
                    covered = saved.within(disk, first, last)
                for extent in (*covered, Extent(last, last, None)):
                    if at < extent.start:
                        yield disk, at, extent.start
                    at = extent.end

    def _save(self, sectors: WriteSet) -> None:
        with self._lock:
            if (saved := self._saved) is None:
                return
            if saved.size + sectors.size + (saved.count + sectors.count) * EXTENT_BYTES <= self._limit:
                saved.update(sectors)
            else:
                self.overflow()


def _adjacent_joined(writes: WriteSet) -> list[tuple[str, int, int]]:
    """Return the disk, start and end of the `writes`, with adjacent ones joined, so that they need only one read."""
    spans: list[tuple[str, int, int]] = []
    for disk, start, end in writes.spans():
        follows = spans and spans[-1][0] == disk and spans[-1][2] == start
        spans.append((disk, spans.pop()[1] if follows else start, end))
    return spans
