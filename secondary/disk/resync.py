"""Writes a *direct resync* to the volumes. It bypasses the journal, because it may be of any size.

The superblock has the state `inconsistent` from its start until it is complete. The data that has arrived is written in
these steps:

    1  append the sectors that will change to the undo log, and fdatasync it
    2  write a superblock with the new end of the log    from here on, roll_back() restores these sectors
    3  write to the volumes, and fdatasync them
    4  write a superblock with the new resume point      from here on, the primary does not send this data again

Step 1 is skipped if the volumes held no consistent data before the resync, or once the log has overflowed.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from checkpointd.devices.block.journal_superblock import Superblock, UndoState
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk.errors import JournalFullError, errors_of
from checkpointd.secondary.disk.undo import UndoLog, UndoLostError
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.util import failpoints
from checkpointd.wire.resync_state import ResumePoint

# The most bytes of a resync that wait for the volumes, unless a single part is larger. The part with the last region
# is acknowledged once all are written, and a slow disk takes a few seconds for this much.
RESYNC_BUFFER: Final = 32 << 20


class Resync:
    """Writes the data of one direct resync to the volumes, under the undo log. One thread may call queue() while
    another writes. The methods that write raise DiskFailedError, after which data may be missing from the volumes.
    """

    def __init__(
        self,
        volumes: ReplicaVolumes,
        log: UndoLog,
        undo: UndoState,
        lock: threading.RLock,
        write_superblock: Callable[[], object],
    ) -> None:
        """Create a resync with an empty queue. `undo` is the state of its undo `log`. `write_superblock` has to build a
        superblock, pass it through describe(), and store it durably.
        """
        self.undo = undo  # whether the resync can be rolled back
        self.undo_lost = ""  # why this object has abandoned the undo log
        self._volumes, self._log, self._write_superblock = volumes, log, write_superblock
        self._lock = lock  # guards the next five
        self.queued = WriteSet()
        self._queued_bytes = 0  # including zeros
        self.writing_bytes = 0  # of data that has left `queued`, and is not on the volumes yet
        # A resume point of None means that the primary must compare all regions.
        self.resume: ResumePoint | None = None  # holds once all queued writes are on the volumes
        self._resume_before: ResumePoint | None = None  # holds without them
        self._resume_stored: ResumePoint | None = None  # in the last superblock

    def describe(self, superblock: Superblock) -> Superblock:
        """Return `superblock` with the state of this resync added: that of its undo log, and its resume point."""
        if self.undo is UndoState.ACTIVE:
            superblock = replace(superblock, undo_end=self._log.end)
        return replace(superblock, undo=self.undo, resume=self._resume_stored.pack() if self._resume_stored else b"")

    def begin(self, point: ResumePoint | None) -> None:
        """Begin a direct resync: sync the volumes, and store a journal superblock with its first resume `point`."""
        with self._lock:
            self.resume = self._resume_before = point
        self._volumes.sync()  # samples and digests must not be of data that a power failure can still lose
        self._store_state(point, WriteSet())

    def recover(self, superblock: Superblock) -> None:
        """Continue an earlier process's resync, from the undo log's end and the resume point in `superblock`."""
        self._log.end = superblock.undo_end
        with self._using_undo_log():
            self._log.check_length()
        self.begin(ResumePoint.unpack(superblock.resume))

    def queue(self, new: WriteSet, point: ResumePoint | None, limit: int) -> None:
        """Queue the writes `new` for flush(), because scattered writes are faster in large groups. `point` is the
        resume point that is valid once all earlier writes are on the volumes. Raises JournalFullError if more than
        `limit` bytes would wait, or another session's writes are queued: flush first.
        """
        if not new.count and point is None:
            return  # the previous point still holds
        length = sum(end - start for _, start, end in new.spans())
        with self._lock:
            if self._queued_bytes and self._queued_bytes + length > limit:
                raise JournalFullError(
                    "The resync buffer is full until the next sync. The epoch is retried automatically."
                )
            if not self.queued.count:
                self._resume_before = point
            elif self._resume_before and (point is None or point.session != self._resume_before.session):
                # A resume point tolerates later writes only from its own source, and this may be another one.
                raise JournalFullError(
                    "Writes of the previous session are pending until the next sync. The epoch is retried "
                    "automatically."
                )
            self._queued_bytes += length
            self.queued.update(new)
            self.resume = point

    def flush(self) -> None:
        """Write the queued data to the volumes and to stable storage, with its resume point."""
        with self._lock:
            writes, self.queued = self.queued, WriteSet()
            self.writing_bytes, self._queued_bytes = writes.size, 0
            before, after = self._resume_before, self.resume
        try:
            if writes.count:
                self.write(writes, before)
            if writes.count or after != self._resume_stored:
                self._store_state(after, WriteSet())
        finally:
            self.writing_bytes = 0

    def write(self, writes: WriteSet, point: ResumePoint | None) -> None:
        """Apply `writes` to the volumes durably, after saving the old content in the undo log and storing a superblock.
        That superblock has the resume `point`, which must be valid whichever of the writes complete.
        """
        if self.undo is UndoState.ACTIVE:
            with self._using_undo_log():
                self._log.save(writes)
            failpoints.point("disk.undo-logged")
        self._overwrite(writes, point)

    def roll_back(self) -> bool:
        """Drop the queued data, and restore the volumes from the undo log. Return False if the log has overflowed or is
        damaged.
        """
        with self._lock:
            self.queued, self._queued_bytes, self.resume, self._resume_stored = WriteSet(), 0, None, None
        if self.undo is UndoState.ACTIVE:
            with self._using_undo_log():
                for writes in self._log.rollback(RESYNC_BUFFER):
                    self._overwrite(writes, None)
                    failpoints.point("disk.mid-rollback")
        return self.undo is UndoState.ACTIVE

    @contextmanager
    def _using_undo_log(self) -> Iterator[None]:
        """Return a context that catches UndoLostError, and then continues the resync without its undo log."""
        try:
            with errors_of(self._log.file):
                yield
        except UndoLostError as error:
            self.undo_lost, self.undo = str(error), UndoState.OVERFLOWED

    def _overwrite(self, writes: WriteSet, point: ResumePoint | None) -> None:
        self._store_state(point, writes)
        self._volumes.write(writes)
        failpoints.point("disk.copy-written")

    def _store_state(self, point: ResumePoint | None, writes: WriteSet) -> None:
        """Store a superblock with the resume `point`, and with samples that stay valid while `writes` are applied."""
        self._volumes.samples = self._volumes.samples.during(writes, self._volumes.files)
        self._resume_stored = point
        self._write_superblock()
