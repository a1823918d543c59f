"""Brings a guest's epochs to its volumes on the standby's host, so that they are always one whole epoch.

Each call of sync() takes what was committed since the last one, a *batch*, through these steps:

    1  write the batch to the journal      a power cut here leaves the epoch before: the batch has no valid digest
    2  fdatasync the journal
    3  write the batch to the volumes      a power cut here leaves a mixture; the next process writes the batch again
    4  fdatasync the volumes               before the next batch but one takes the place of this one in the journal

A copy goes to the volumes without the journal, because it may be larger than any. It begins with a mark on stable
storage, `copying`, which is replaced once the copy is complete. Each call of sync() takes what has arrived of the copy
through these steps:

    1  append the sectors that will change to the undo log, and fdatasync it
    2  write a mark with the new end of the log       from here on, roll_back() restores these sectors
    3  write to the volumes, and fdatasync them
    4  write a mark with the new resume point         from here on, the primary does not send this data again

Step 1 is skipped if the volumes held no consistent data before the copy, or once the log has overflowed.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.block.superblock import AREAS, BLOCK, SLOTS, DiskState, EpochId, Superblock, UndoEnd, UndoState
from checkpointd.secondary.disk.files import DirectFile
from checkpointd.secondary.disk.fingerprint import Sentinels, VolumeFingerprint
from checkpointd.secondary.disk.journal import Batch, batch_bytes, length_of
from checkpointd.secondary.disk.undo import UndoLog, UndoLostError
from checkpointd.secondary.disk.writes import Extent, Write, WriteSet
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from checkpointd.wire.resync_state import ResumePoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from checkpointd.secondary.disk.files import File, LogFile


# Bytes of a copy that wait for the volumes at most, except in one part that has more. The last part of a copy is acked
# once all are written, and a slow disk takes some seconds for so many.
RESYNC_BUFFER: Final = 32 << 20
# s; while the guest writes nothing, the journal records this often that the volumes are still current. After a crash
# the reported age of the data is too high by this much at most.
REFRESH: Final = 10.0


class JournalFullError(StateError):
    """The writes do not fit the journal beside those that wait there. After a sync() the same call succeeds."""


class TooLargeError(StateError):
    """The writes of this epoch alone do not fit the journal, so only a copy can take them in."""


class DiskError(StateError):
    """The volumes are not what they would have to be, or cannot take what has come."""


class DiskFailedError(DiskError):
    """A volume or the journal could not be read or written."""


class DiskFullError(DiskFailedError):
    """A volume or the journal has no space left. An operator can make room."""


class DiskStore:
    """The disks of one guest: one whole epoch on stable storage, and later ones in memory.

    One thread takes epochs in: admit(), commit(), forget(), and the calls for a copy. Another one may call sync()
    meanwhile, which takes as long as the disks do. Memory: at most three times the data that an area of the journal
    takes.

    An error of sync() loses nothing: call it again once the disk is fixed. After an I/O error in a copy or a rollback,
    close the store and open another. The journal or the mark always describes the volumes correctly.
    """

    def __init__(
        self,
        journal: File,
        volumes: Mapping[str, File],
        undo_file: LogFile,
        *,
        untouched: bool,
        booted: bool = False,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Take the volumes up as the last process or a power cut left them, and write unfinished batches to them. If
        they were exchanged since, `exchanged` has the reason, and they have to be copied. `volumes` has the guest's
        name for each disk. `untouched`: no guest can have written to them since, also if they were handed over;
        otherwise they have to be copied, too. `booted`: the guest last ran from these volumes, so they are
        crash-consistent and the copy keeps an undo log; ignored if `untouched`. `clock` returns s since 1970, and dates
        each committed epoch. close() closes all files. Raises StateError, and closes none.
        """
        self._clock = clock
        self._journal = journal
        self._volumes = volumes
        self._area = _area_of(journal)
        self._files = threading.Lock()  # held while files are read or written, and taken before `_memory`
        self._memory = threading.Lock()  # guards the next three
        self._admitted = WriteSet()  # of the epoch that is not committed
        self._committed = WriteSet()  # since the last batch was made
        self.committed = EpochId(0, 0)  # the last epoch that was committed
        self._batch: Batch | None = None  # on its way to the volumes; stays after an error
        self._journalled = False  # `_batch` is in the journal for certain, and must not be written there again
        self._laid = 0  # bytes of a copy that wait to be written to the volumes, zeros included
        self._copying = 0  # bytes of data of a copy that are being written to the volumes
        self._log = UndoLog(undo_file, volumes)
        self.undo = UndoState.NONE  # whether the copy in progress can be rolled back
        self.undo_lost = ""  # why this store has abandoned the undo log; cleared when a copy completes
        # Resume points of a copy, guarded by `_memory`: the one that holds once all laid writes are on the volumes, and
        # the one that holds without those in `_committed`. None: the primary has to compare all regions.
        self.resume: ResumePoint | None = None
        self._resume_before: ResumePoint | None = None
        self._resume_stored: ResumePoint | None = None  # the one in the last mark
        self._copy_failed = False  # an error may have lost a part of a copy, so this store accepts no other copy
        self._slot = 0  # where the last mark is
        self._closed = False  # the files are. Set by close()
        self._samples = VolumeFingerprint(dict.fromkeys(volumes, ()))  # of what the volumes are without `_batch`
        # Why the volumes are not those that the journal belongs to, so that nothing was written to them. Cleared by
        # copy(). The journal stays as it is until then, because the right ones may come back.
        self.exchanged = ""
        self._sentinels = Sentinels()
        self._invalidated = False  # set by invalidate(): nothing is written to the volumes until they are opened again
        with self._files:
            mark = self._read_mark(untouched=untouched)
            self.state = mark.state
            # Bytes of each disk. Its volume may be larger.
            self.sizes = mark.disks if mark.disks.keys() == volumes.keys() else _sizes_of(volumes)
            self.name = mark.store  # the primary notes by this name which epoch the volumes have
            self._number = mark.number  # the last one given to a mark or batch
            self.synced = mark.epoch  # the last epoch that changed a disk and is whole on the volumes
            self.time = mark.time  # s since 1970; when the guest's disks were last known to equal `synced`
            if mark.state is not DiskState.UNKNOWN or (booted and not untouched):
                self._take_up(mark, untouched=untouched, booted=booted)
            elif untouched:
                self.exchanged = _invalidated(mark)
            self.committed = self.synced
            self._committed_time = self.time  # when `committed` was current

    # ------------------------------------------------------------ epochs

    @property
    def waiting(self) -> int:
        """How many bytes of data are in memory, because they are not on the volumes."""
        with self._memory:
            batch = self._batch
            return self._admitted.size + self._committed.size + self._copying + (batch.writes.size if batch else 0)

    @property
    def unsynced(self) -> bool:
        """Whether a sync() would free memory."""
        return self._committed.count > 0 or self._copying > 0 or self._batch is not None

    @property
    def admitted(self) -> list[Write]:
        """The writes that were admitted and are not committed."""
        with self._memory:
            return [Write(disk, start, end - start, data) for disk, (start, end, data) in self._admitted]

    @property
    def undo_bytes(self) -> int:
        """The size of the undo log."""
        return self._log.end.length

    @property
    def fill(self) -> float:
        """How much the writes that are not on the volumes would take of an area of the journal; 1: all of it."""
        with self._memory:
            waiting = self._in_memory()
            count, size = sum(writes.count for writes in waiting), sum(writes.size for writes in waiting)
        return batch_bytes(count, size) / self._area if count else 0.0

    def admit(self, writes: Iterable[Write]) -> None:
        """Take in writes of an epoch before it is acked: afterwards its commit cannot fail. An epoch may come in parts.
        If it is given up, what is here belongs to the next one.

        Raises JournalFullError, TooLargeError, or DiskError if a disk has no such place; and has taken nothing.
        """
        self._demand(DiskState.CONSISTENT)
        new = self._merged(writes)
        with self._memory:
            # An extent that falls into the middle of another one makes three of two.
            count, size = self._admitted.count + 2 * new.count, self._admitted.size + new.size
            if batch_bytes(count, size) > self._area:
                raise TooLargeError("the guest has written more to its disks than the journal here takes")
            if (
                self._committed.count
                and batch_bytes(self._committed.count + 2 * count, self._committed.size + size) > self._area
            ):
                raise JournalFullError("the journal is full: sync first")
            self._admitted.update(new)

    def commit(self, epoch: EpochId) -> None:
        """Make all that was admitted a part of the replica. sync() brings it to stable storage."""
        self._demand(DiskState.CONSISTENT)
        with self._memory:
            self._committed.update(self._admitted)
            self._admitted = WriteSet()
            self.committed, self._committed_time = epoch, self._clock()

    def forget(self) -> None:
        """Drop what was admitted and not committed, because the primary will send it again."""
        with self._memory:
            self._admitted = WriteSet()

    def sync(self, *, final: bool = False) -> EpochId:
        """Bring all that was committed to the volumes and to stable storage. In a copy, write what was laid since the
        last call. `final`: record the time of the last commit even if REFRESH has not passed. Raises DiskFailedError.

        Returns `synced`, which stays as it is if no disk has changed.
        """
        with self._files:
            if self.state is DiskState.INCONSISTENT:
                with self._copy_step():
                    self._write_copied()
            if self.state is not DiskState.CONSISTENT:
                return self.synced
            self._finish_batch()  # if an error has left one
            with self._memory:
                if self._committed.count or abs(self._committed_time - self.time) > (0 if final else REFRESH):
                    epoch = self.committed if self._committed.count else self.synced
                    self._batch = Batch(
                        self._next_number(), epoch, self._committed, self._samples, self._committed_time
                    )
                    self._journalled = False
                    self._committed = WriteSet()
            self._finish_batch()
            return self.synced

    def read(self, disk: str, offset: int, length: int) -> bytes | None:
        """Return what a disk has there, with all that was taken in before this call. None: some of that is still to be
        written there, or the files are closed. Raises DiskFailedError.
        """
        with self._files:  # so that nothing is on its way from memory to the volumes
            with self._memory:
                late = any(writes.touches(disk, offset, offset + length) for writes in self._in_memory())
            volume = self._volumes.get(disk)
            if late or self._closed or volume is None:
                return None
            with _errors_of(volume):
                return volume.read(offset, length)

    def _in_memory(self) -> list[WriteSet]:
        """Return all writes that are not on the volumes. `_memory` is held."""
        return [self._admitted, self._committed, *([self._batch.writes] if self._batch else [])]

    def hand_over(self) -> EpochId:
        """Sync, and note that a guest may write to the volumes from now on. Then close them, and start the guest.

        Returns `synced`, the epoch that the volumes are. Raises DiskFailedError; then call it again, or copy().
        """
        if self.state is not DiskState.IN_USE:
            self._demand(DiskState.CONSISTENT)
            self.sync()
        failpoints.point("disk.before-open")
        with self._files:
            self.time = self._committed_time
            self._put_mark(DiskState.IN_USE, self.synced)
        failpoints.point("disk.after-open")
        self.forget()
        return self.synced

    def close(self) -> None:
        """Close all files, once a sync() that is under way has ended. A later one does nothing."""
        with self._files:
            self.state = DiskState.UNKNOWN
            self._closed = True
            for file in (self._journal, self._log.file, *self._volumes.values()):
                file.close()

    # ------------------------------------------------------------ administration

    def resize(self, sizes: Mapping[str, int]) -> None:
        """Set the size of each disk, in bytes, before a session. The volumes must be at least as large. They keep their
        epoch; the primary compares the added regions. Raises DiskFailedError.
        """
        with self._files:
            if sizes == self.sizes:
                return
            self._finish_batch()
            self.sizes = dict(sizes)
            self._samples = self._samples.within(sizes)
            if self.state is DiskState.CONSISTENT:
                self._samples = self._samples.completed(self._volumes)
                self._put_mark(DiskState.CONSISTENT, self.synced)
            elif self.state is DiskState.INCONSISTENT:  # the resume point does not cover the added regions
                self.resume = self._resume_before = None
                self._mark_copy(None, WriteSet())

    def verify(self, inspect: Callable[[], str]) -> str:
        """Check between two batches that no other program has shrunk or overwritten a volume, and return what was
        found; "": nothing. A finding invalidates the replica. `inspect` is called first, while no I/O is in progress.
        It updates the sizes of the volumes, and returns its own finding. Raises DiskFailedError.
        """
        with self._files:
            if self._closed or self._invalidated:
                return "" if self._closed else self.exchanged
            problem = inspect() or _shrunk(self.sizes, self._volumes)
            if not problem and self.state is DiskState.CONSISTENT and self._batch is None:
                name = self._samples.stranger(self._volumes, WriteSet())
                problem = _overwritten(name or self._sentinels.check(self._volumes, self._samples))
            if problem:
                self._invalidate(problem)
            return problem

    def invalidate(self, reason: str) -> None:
        """Record on stable storage that the volumes are not the replica any more. Every later DiskStore reports them as
        `exchanged`, until a copy replaces them. Raises DiskFailedError.
        """
        with self._files:
            self._invalidate(reason)

    def _invalidate(self, reason: str) -> None:
        self.exchanged, self._invalidated, self.undo = reason, True, UndoState.NONE
        self._put_mark(DiskState.UNKNOWN, self.synced)

    # ------------------------------------------------------------ copies

    def copy(self, point: ResumePoint | None = None) -> None:
        """Begin a copy. If the volumes are consistent, the last committed epoch is synced first and becomes the state
        that roll_back() restores. Whatever was admitted is a part of the copy. `point` holds without those writes.
        Raises DiskFailedError.
        """
        if self.state is DiskState.CONSISTENT:
            self.sync(final=True)
        with self._files, self._copy_step():
            if self._invalidated:
                raise DiskError(self.exchanged)
            if self.state is DiskState.CONSISTENT:
                self.undo = UndoState.ACTIVE
            elif self.state is not DiskState.INCONSISTENT:
                self._forget_content(UndoState.NONE)
            with self._memory:
                self._committed.update(self._admitted)
                self._admitted = WriteSet()
                self.resume = self._resume_before = point
            self._sync_volumes()  # samples must not be taken from data that a power cut can still lose
            self._mark_copy(point, WriteSet())
            self.exchanged = ""

    def lay(self, writes: Iterable[Write], point: ResumePoint | None = None) -> None:
        """Take in a piece of the copy. sync() and finish() write it to the volumes, where many scattered writes take
        less time than each of them alone. `point` holds once all earlier pieces are on the volumes. Raises
        JournalFullError: sync first.
        """
        self._demand(DiskState.INCONSISTENT)
        new = self._merged(writes)
        if not new.count and point is None:
            return  # the previous point still holds
        length = sum(extent.end - extent.start for _, extent in new)
        with self._memory:
            if self._laid and self._laid + length > min(self._area, RESYNC_BUFFER):
                raise JournalFullError("the copy is faster than the volumes: sync first")
            if not self._committed.count:
                self._resume_before = point
            elif self._resume_before and (point is None or point.session != self._resume_before.session):
                # A resume point tolerates later writes only from its own source, and this may be another one.
                raise JournalFullError("writes of the previous session are still waiting: sync first")
            self._laid += length
            self._committed.update(new)
            self.resume = point

    def finish(self, epoch: EpochId) -> None:
        """End the copy: with all that was laid the volumes are this whole epoch. Raises DiskFailedError."""
        with self._files:
            self._demand(DiskState.INCONSISTENT)
            with self._copy_step():
                self._write_copied()
                failpoints.point("disk.copy-complete")
                self._end_copy(epoch, self._clock())

    def roll_back(self) -> bool:
        """End an interrupted copy, so that hand_over() can follow: restore the state before it from the undo log.

        Returns False if the log has overflowed or is damaged. The volumes then stay a mixture, and are handed over as
        such. Raises DiskFailedError, or DiskError if the volumes never held consistent data. A crash leaves a copy that
        can be rolled back again.
        """
        with self._files:
            if self.undo is UndoState.NONE and not self.exchanged:
                raise DiskError(
                    "the first copy of the guest's disks to this host did not complete, so the guest cannot start from "
                    "them. Start it on the host that has its disks"
                )
            self._demand(DiskState.INCONSISTENT)
            with self._memory:
                self._committed, self._laid, self.resume = WriteSet(), 0, None
            with self._copy_step():
                if self.undo is UndoState.ACTIVE:
                    self._apply_undo_log()
                if self.undo is UndoState.ACTIVE:
                    self._end_copy(self.synced, self.time)
                    return True
                self._samples = self._samples.completed(self._volumes)
                self._put_mark(DiskState.IN_USE, self.synced)
                return False

    @contextmanager
    def _copy_step(self) -> Iterator[None]:
        """Refuse all further steps of a copy once one has failed: a part of it may be missing from the volumes."""
        if self._copy_failed:
            raise DiskFailedError("a part of the copy could not be written to the disks here: see the log")
        try:
            yield
        except BaseException:
            self._copy_failed, self.state = True, DiskState.UNKNOWN
            raise

    def _write_copied(self) -> None:
        """Bring what was laid since the last call to the volumes and to stable storage, with its resume point."""
        with self._memory:
            writes, self._committed = self._committed, WriteSet()
            self._copying, self._laid = writes.size, 0
            before, after = self._resume_before, self.resume
        try:
            if writes.count:
                self._save_previous(writes)
                self._overwrite(writes, before)
            if writes.count or after != self._resume_stored:
                self._mark_copy(after, WriteSet())
        finally:
            self._copying = 0

    def _save_previous(self, writes: WriteSet) -> None:
        """Put what `writes` will overwrite into the undo log, or abandon the log if that is impossible."""
        if self.undo is UndoState.ACTIVE:
            with self._using_undo_log():
                self._log.save(writes)
            failpoints.point("disk.undo-logged")

    def _apply_undo_log(self) -> None:
        with self._using_undo_log():
            for writes in self._log.rollback(RESYNC_BUFFER):
                self._overwrite(writes, None)
                failpoints.point("disk.mid-rollback")

    @contextmanager
    def _using_undo_log(self) -> Iterator[None]:
        """Abandon the undo log if it turns out to be unusable. The next mark records that."""
        try:
            with _errors_of(self._log.file):
                yield
        except UndoLostError as error:
            self.undo_lost, self.undo = str(error), UndoState.OVERFLOWED

    def _overwrite(self, writes: WriteSet, point: ResumePoint | None) -> None:
        """Write to the volumes without the journal, and sync them. `point` holds whichever of the writes complete."""
        self._mark_copy(point, writes)
        self._write_volumes(writes)
        self._sync_volumes()
        failpoints.point("disk.copy-written")
        self._samples = self._samples.after(writes)

    def _mark_copy(self, point: ResumePoint | None, writes: WriteSet) -> None:
        """Store the state of the copy, in a form that stays true while `writes` go to the volumes."""
        self._samples = self._samples.during(writes, self._volumes)
        self._resume_stored = point
        self._put_mark(DiskState.INCONSISTENT, self.synced)

    def _end_copy(self, epoch: EpochId, when: float) -> None:
        """Mark the volumes, which are synced, as this epoch. `when`: see Mark.time."""
        self._samples = self._samples.completed(self._volumes)
        self.undo, self.undo_lost = UndoState.NONE, ""
        self.resume = self._resume_before = self._resume_stored = None
        self._put_mark(DiskState.CONSISTENT, epoch, when)
        self.synced = self.committed = epoch
        self.time = self._committed_time = when

    def _forget_content(self, undo: UndoState) -> None:
        """Forget all that is known about the content of the volumes, before the first mark of a copy."""
        self.undo, self._log.end = undo, UndoEnd()
        self.synced = self.committed = EpochId(0, 0)
        self.time = self._committed_time = 0.0
        self._samples = VolumeFingerprint(dict.fromkeys(self._volumes, ()))

    # ------------------------------------------------------------ marks

    def _read_mark(self, *, untouched: bool) -> Superblock:
        """Return the last mark that is whole. Raises StateError if it is of other disks, though these are said to be
        `untouched`.
        """
        with _errors_of(self._journal):
            # The last process may have been killed before a sync. What is read here must outlive a power cut, too.
            self._journal.sync()
        slots = _marks(self._journal)
        there = [mark for mark in slots if mark is not None]
        if not there:
            return Superblock(0, DiskState.UNKNOWN, EpochId(0, 0), _sizes_of(self._volumes), os.urandom(16).hex())
        last = max(there, key=lambda mark: mark.number)
        self._slot = slots.index(last)
        if last.disks.keys() != self._volumes.keys() and untouched:
            raise StateError(
                f"{self._journal.name} belongs to the disks {', '.join(last.disks)}, but the guest has "
                f"{', '.join(self._volumes)}. Correct the guest's configuration"
            )
        return last

    def _put_mark(self, state: DiskState, epoch: EpochId, when: float | None = None) -> None:
        """Say on stable storage what the volumes are. The mark before stays, in the other slot. `when`: see Mark.time;
        None: `epoch` is `synced`.
        """
        # After an error either of the two marks may count. A guest may be given the volumes in either case.
        if state is not self.state:
            self.state = state if state is DiskState.IN_USE else DiskState.UNKNOWN
        slot = 1 - self._slot
        when = self.time if when is None else when
        mark = Superblock(
            self._next_number(), state, epoch, self.sizes, self.name, self._samples.pack(), when, self.undo
        )
        if self.undo is UndoState.ACTIVE:
            mark = replace(mark, undo_end=self._log.end)
        if state is DiskState.INCONSISTENT and self._resume_stored:
            mark = replace(mark, resume=self._resume_stored.pack())
        with _errors_of(self._journal):
            self._journal.write(slot * BLOCK, mark.render())
            self._journal.sync()
        self._slot = slot
        self.state = state
        self._free_undo_log(mark)

    def _free_undo_log(self, mark: Superblock) -> None:
        """Free the space of the undo log unless this mark, which is on stable storage, depends on it."""
        if not mark.undo_end.length:
            with suppress(OSError):  # only space is at stake
                self._log.clear()

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    # ------------------------------------------------------------ batches

    def _take_up(self, mark: Superblock, *, untouched: bool, booted: bool) -> None:
        """Make volumes that were whole so again, or note that they are not. This decides whether they are trusted."""
        last = _last_batch(self._journal, mark) if mark.state is DiskState.CONSISTENT else None
        if last is not None:
            self._number = last.number
        if not untouched:
            self._forget_content(UndoState.ACTIVE if booted else UndoState.NONE)
            self._sync_volumes()  # the guest's last writes are part of the state that a rollback restores
            self._mark_copy(None, WriteSet())
            return
        self._free_undo_log(mark)
        self._samples = _samples_of(mark, last)
        self.exchanged = _exchanged(mark, last, self._volumes)
        if self.exchanged:
            self.state = DiskState.UNKNOWN
        elif mark.state is DiskState.INCONSISTENT or mark.undo is UndoState.OVERFLOWED:
            self._take_up_copy(mark)
        elif mark.state is DiskState.IN_USE:
            self._put_mark(DiskState.CONSISTENT, mark.epoch)
        elif last is not None:  # the batch before it is on the volumes for certain
            self._batch, self._journalled = last, True
            self._finish_batch()

    def _take_up_copy(self, mark: Superblock) -> None:
        """Continue an interrupted copy, with its undo log and its resume point."""
        self.undo, self._log.end = mark.undo, mark.undo_end
        self.resume = self._resume_before = ResumePoint.unpack(mark.resume)
        with self._using_undo_log():
            self._log.check_length()
        self._sync_volumes()  # the last process may have died before a sync, and digests must be of durable data
        self._mark_copy(self.resume, WriteSet())

    def _finish_batch(self) -> None:
        """Bring the batch, if any, to the volumes, from the step on that failed the last time."""
        if self._batch is None:
            return
        if not self._journalled:
            # Not earlier: this may read a volume, and admit() would have to wait for that.
            samples = self._samples.outside(self._batch.writes, self._volumes)
            self._batch = replace(self._batch, samples=samples)
            self._write_ahead(self._batch)
            self._journalled = True
            failpoints.point("disk.journalled")
        self._write_volumes(self._batch.writes)
        self._sync_volumes()
        self._samples = self._batch.samples.after(self._batch.writes)
        self.synced, self.time = self._batch.epoch, self._batch.time
        self._batch = None

    def _write_ahead(self, batch: Batch) -> None:
        """Put a batch on stable storage, in the area that does not have the last one."""
        with _errors_of(self._journal):
            at = AREAS + batch.number % 2 * self._area
            for piece in batch.render(self._volumes):
                self._journal.write(at, piece)
                at += len(piece)
            self._journal.sync()

    def _write_volumes(self, writes: WriteSet) -> None:
        self._sentinels.drop(writes)
        for disk, offset, data in writes.runs():
            with _errors_of(self._volumes[disk]):
                self._volumes[disk].write(offset, data)
            failpoints.point("disk.mid-apply")

    def _sync_volumes(self) -> None:
        for volume in self._volumes.values():
            with _errors_of(volume):
                volume.sync()

    # ------------------------------------------------------------ checks

    def _demand(self, state: DiskState) -> None:
        if self.state is not state:
            if self.exchanged:
                raise DiskError(
                    f"{self.exchanged}. Bring the right volume back, or have the guest's host copy its disks"
                )
            raise DiskError(f"the disks are {self.state}, and would have to be {state}")

    def _merged(self, writes: Iterable[Write]) -> WriteSet:
        """Check writes, and copy them, so that nothing else of their frames stays in memory. Raises StateError."""
        merged = WriteSet()
        for write in writes:
            volume = self._volumes.get(write.disk)
            if volume is None or not 0 <= write.offset < write.offset + write.length <= self.sizes[write.disk]:
                raise DiskError(f"{write.disk} has no bytes {write.offset} to {write.offset + write.length}")
            if write.offset % volume.sector or write.length % volume.sector:
                raise DiskError(
                    f"{volume.name} has sectors of {volume.sector} bytes, and the guest's disk smaller ones"
                )
            data = None if write.data is None else bytes(write.data)
            merged.add(write.disk, Extent(write.offset, write.offset + write.length, data))
        return merged


class Found(NamedTuple):
    """The state that the volumes of a journal have once a DiskStore has taken them up."""

    state: DiskState
    epoch: EpochId
    exchanged: str  # see DiskStore
    time: float  # see Mark.time
    undo: UndoState


def what_is_left(journal: File, volumes: Mapping[str, File]) -> Found | None:
    """Look at a journal, and at those of its volumes that can be opened, and change nothing. None: they never were a
    replica. Raises StateError.
    """
    marks = [mark for mark in _marks(journal) if mark is not None]
    if not marks:
        return None
    mark = max(marks, key=lambda mark: mark.number)
    last = _last_batch(journal, mark) if mark.state is DiskState.CONSISTENT else None
    exchanged = _invalidated(mark) or _exchanged(mark, last, volumes)
    newest = last or mark
    state, undo = (DiskState.UNKNOWN, UndoState.NONE) if exchanged else (mark.state, mark.undo)
    return Found(state, newest.epoch, exchanged, newest.time, undo)


def _samples_of(mark: Superblock, last: Batch | None) -> VolumeFingerprint:
    """Return the samples that the volumes have, whether or not the last batch is on them."""
    return last.samples if last else VolumeFingerprint.unpack(mark.samples, mark.disks)


def _exchanged(mark: Superblock, last: Batch | None, volumes: Mapping[str, File]) -> str:
    """Say which volume is not the one that the journal with this mark and batch belongs to; "": all are."""
    writes = None if mark.state is DiskState.INCONSISTENT else last.writes if last else WriteSet()
    return _shrunk(mark.disks, volumes) or _overwritten(_samples_of(mark, last).stranger(volumes, writes))


def _sizes_of(volumes: Mapping[str, File]) -> dict[str, int]:
    return {disk: volume.size for disk, volume in volumes.items()}


def _shrunk(sizes: Mapping[str, int], volumes: Mapping[str, File]) -> str:
    """Return a message about a volume that is smaller than its disk; "": there is none."""
    for disk, volume in volumes.items():
        if volume.size < sizes.get(disk, 0):
            return f"{volume.name} was shrunk to {volume.size} bytes, but the replica of {disk} has {sizes[disk]}"
    return ""


def _invalidated(mark: Superblock) -> str:
    """Return a message if DiskStore.invalidate() wrote this mark; otherwise ""."""
    invalid = mark.state is DiskState.UNKNOWN and mark.number > 0
    return "a volume was replaced, shrunk or modified by another program while the secondary used it" if invalid else ""


def _overwritten(name: str) -> str:
    """Return a message about the volume `name`, whose samples differ; "" if `name` is."""
    return name and (
        f"{name} does not contain what was written to it here: it was exchanged, restored or changed by somebody else"
    )


def _area_of(journal: File) -> int:
    """Return how many bytes each area of a journal has."""
    return (journal.size - AREAS) // 2 // BLOCK * BLOCK


def _marks(journal: File) -> list[Superblock | None]:
    """Return the mark in each slot; None: it has none that is whole."""
    with _errors_of(journal):
        return [Superblock.parse(journal.read(slot * BLOCK, BLOCK)) for slot in range(SLOTS)]


def _last_batch(journal: File, mark: Superblock) -> Batch | None:
    """Return the last batch that counts beside this mark; None: there is none."""
    area = _area_of(journal)
    found: list[Batch | None] = []
    with _errors_of(journal):
        for at in (AREAS, AREAS + area):
            length = length_of(journal.read(at, BLOCK), area)
            found.append(Batch.parse(journal.read(at, length), mark.disks) if length else None)
    after = [batch for batch in found if batch and batch.number > mark.number]
    return max(after, key=lambda batch: batch.number, default=None)


@contextmanager
def _errors_of(file: File) -> Iterator[None]:
    """Raise what happens to a file as an error that says what to do."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFullError(f"{file.name}: no space is left: make room on its disk") from error
        raise DiskFailedError(f"{file.name} fails ({error.strerror}): see the kernel's log, and replace it") from error


# -------------------------------------------------------------------- scan
# Finds what earlier processes of the secondary have left of guests' disks. Changes nothing.


class StoredDiskState(NamedTuple):
    """The state in which a guest's volumes were closed last."""

    state: DiskState
    epoch: EpochId
    time: float  # s since 1970; when the guest's disks were last known to equal that epoch
    undo: UndoState
    exchanged: str = ""  # why the volumes are not those that were closed (DiskStore.exchanged); "": they are


def scan_journal(path: Path, paths: Mapping[str, str]) -> StoredDiskState | None:
    """Return what is left of one guest's disks, by their journal at `path`. `paths`: the volumes that hold a
    replica, by disk. None: there is no journal, or it is in use.
    """
    try:
        with ExitStack() as files:
            journal = files.enter_context(closing(DirectFile(path)))
            volumes = {}
            for disk, volume in paths.items():
                with suppress(OSError):  # the next session reports it
                    volumes[disk] = files.enter_context(closing(DirectFile(Path(volume))))
            found = what_is_left(journal, volumes)
            if found is None:
                return None
            return StoredDiskState(found.state, found.epoch, found.time, found.undo, found.exchanged)
    except (OSError, StateError):
        return None
