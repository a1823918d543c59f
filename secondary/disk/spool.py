"""The spool file: disk writes that fit neither the journal nor memory (docs/design/disks.md).

The file is a series of records, in the format of the journal's batches. A record's number is its offset, plus a random
value that changes whenever the file is empty. So no record of another file or an earlier use is valid in its place.

Records take effect only through a batch of the journal that names their range, and are synced before it is written.
That batch therefore commits any amount of writes atomically.
"""

from __future__ import annotations

import errno
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.journal_superblock import BLOCK
from checkpointd.devices.block.write_set import RUN, Extent, WriteSet
from checkpointd.secondary.disk.apply_lag import cost_of
from checkpointd.secondary.disk.batch import NO_EPOCH, NO_SPOOL, Batch, SpoolRange, batch_bytes, length_of
from checkpointd.secondary.disk.samples import HEAD_BYTES

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import SparseLogFile

RECORD_BYTES: Final = 8 << 20  # a record ends at this size. One at a time is in memory, and each costs a volume sync


class Spool:
    """Describes consecutive records of the spool file: their location, and the disk ranges that they write. It is false
    if there are none.
    """

    def __init__(self, records: SpoolRange = NO_SPOOL) -> None:
        self.records = records
        # Extents without data that include all writes. Whole MiB bound their number. They are exact in the head of a
        # disk, where the samples need the sectors that do not change.
        self.covered = WriteSet()
        self.cost = 0  # see apply_lag.py

    def __bool__(self) -> bool:
        return self.records.size > 0

    def cover(self, writes: WriteSet) -> None:
        """Record that the spooled records include `writes`: add their disk ranges to `covered`, and the estimated work
        of applying them to the volumes to `cost`.
        """
        self.cost += cost_of(writes)
        spans = {
            (disk, start, end) if start < HEAD_BYTES else (disk, start - start % RUN, end + -end % RUN)
            for disk, start, end in writes.spans()
        }
        added = WriteSet()  # separate, because each insertion into a long list would shift half of it
        for disk, start, end in sorted(spans):
            added.add(disk, Extent(start, end, None))
        self.covered.update(added)

    def extend(self, following: Spool) -> None:
        """Extend this range of the spool file by `following`, the records that come directly after it."""
        if following:
            self.records = self.records._replace(end=following.records.end) if self else following.records
            self.covered.update(following.covered)
            self.cost += following.cost


class SpoolLog:
    """Appends, reads and frees the records of one guest's spool file. Thread-safe."""

    def __init__(self, file: SparseLogFile | None, disks: Iterable[str]) -> None:
        """Start with no records in `file`; with None, every append() fails. `disks` names all disks of the guest."""
        self.file = file
        self._disks = sorted(disks)
        self._lock = threading.Lock()  # held while the file or `_used` changes
        self._used = NO_SPOOL

    def append(self, sets: Iterable[WriteSet], progressed: Callable[[], object]) -> Spool:
        """Append the writes of `sets`, oldest first, sync them, and return their records. Calls `progressed` after each
        write to the file. Raises OSError, and then adds nothing.
        """
        with self._lock:
            file, spool = self._open(), Spool()
            used = self._used if self._used.size else SpoolRange(secrets.randbits(63), 0, 0)
            at = used.end
            try:
                for writes in _in_records(sets):
                    spool.cover(writes)
                    for piece in Batch(used.salt + at, NO_EPOCH, writes).render(self._disks):
                        file.write(at, piece)
                        at += len(piece)
                        progressed()
                    file.sync()
            except OSError:
                self._deallocate(used.end, at)
                raise
            spool.records, self._used = SpoolRange(used.salt, used.end, at), used._replace(end=at)
            return spool

    def read(self, records: SpoolRange) -> Iterator[WriteSet]:
        """Yield the writes of each record, oldest first. Raises OSError; EBADMSG if a record is missing or damaged."""
        at = records.start
        while at < records.end:
            file = self._open()
            length = length_of(file.read(at, BLOCK), records.end - at) if records.end <= file.size else 0
            record = Batch.parse(file.read(at, length), self._disks) if length else None
            if record is None or record.number != records.salt + at:
                raise OSError(errno.EBADMSG, f"the record at byte {at} is damaged")
            yield record.writes
            at += length

    def recover(self, records: SpoolRange) -> Spool | None:
        """Verify `records` that an earlier process has written, keep them until free(), and return their Spool. Call
        this in the order of the file. Returns None if they are damaged. Raises OSError.
        """
        spool = Spool(records)
        if spool:
            self._used = self._used._replace(end=records.end) if self._used.size else records
        try:
            for writes in self.read(records):
                spool.cover(writes)
        except OSError as error:
            if error.errno != errno.EBADMSG:
                raise
            return None
        return spool

    def free(self, spool: Spool) -> None:
        """Free the space of these records, which must be the oldest or the newest in the file. No batch that could
        still be replayed may refer to them.
        """
        if not spool:
            return
        _, start, end = spool.records
        with self._lock:
            used = self._used
            self._used = used._replace(start=end) if start == used.start else used._replace(end=start)
            self._deallocate(start, end)

    def clear(self) -> None:
        """Free all records of the spool file. No batch that could still be replayed may refer to them."""
        with self._lock:
            self._used = NO_SPOOL
            self._deallocate(0, 0)

    def _deallocate(self, start: int, end: int) -> None:
        with suppress(OSError):  # only space is at stake
            if self._used.size:
                self._open().punch_hole(start, end - start)
            else:
                self._open().clear()

    def _open(self) -> SparseLogFile:
        if self.file is None:
            raise OSError(errno.ENOENT, "there is no spool file")
        return self.file


def _in_records(sets: Iterable[WriteSet]) -> Iterator[WriteSet]:
    """Regroup writes into sets of about RECORD_BYTES."""
    record = WriteSet()
    for disk, extent in chain.from_iterable(sets):
        record.add(disk, extent)
        if batch_bytes(record.count, record.size) >= RECORD_BYTES:
            yield record
            record = WriteSet()
    if record.count:
        yield record
