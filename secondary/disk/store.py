"""Writes a guest's epochs to its volumes on the secondary, so that they can always be recovered to a complete epoch.

An epoch with writes is acknowledged after write_ahead(). sync() applies such epochs in the background:

    write_ahead()  1  append a *batch* to the journal    a power failure leaves the previous epoch, or this one
                   2  fdatasync the journal              from here on, the next process replays the batch
    sync()         3  write a superblock                 it ends the replay of the batches of the previous sync(), and
                                                         has samples of the volumes that step 4 does not change
                   4  write the batches to the volumes   a power failure leaves a mixture, which the replay repairs
                   5  fdatasync the volumes

Writes that exceed the journal are synced to the spool file before their ack, and the batch names them (spool.py).
Step 4 applies them first. After step 5, a superblock ends the replay of that batch, and their space is freed.

A resync bypasses the journal (resync.py).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.journal_superblock import DiskState, EpochId, Position, Superblock, UndoEnd, UndoState
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.block.write_set import WriteSet, apply_extents
from checkpointd.secondary.disk.apply_lag import ApplyLag, cost_of
from checkpointd.secondary.disk.batch import NO_EPOCH, Batch, batch_bytes, batch_capacity
from checkpointd.secondary.disk.errors import DiskError, DiskFailedError, TooLargeError, errors_of
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.overlay_log import OverlayLog
from checkpointd.secondary.disk.resync import RESYNC_BUFFER, Resync
from checkpointd.secondary.disk.samples import BEFORE_IMAGES_MAX, VolumeSamples
from checkpointd.secondary.disk.snapshot import DiskSnapshot
from checkpointd.secondary.disk.spool import Spool, SpoolLog
from checkpointd.secondary.disk.stored_state import (
    JOURNAL_DAMAGED,
    StoredDiskState,
    before_images_of,
    check_sizes,
    find_mismatch,
    invalidated,
    overwritten,
    samples_of,
)
from checkpointd.secondary.disk.undo import UndoLog
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, StateError
from checkpointd.util.high_water import HighWaterMark
from checkpointd.util.parallel import DEPTH_MAX
from checkpointd.util.problem import Problem
from checkpointd.wire.resync_state import ResumePoint

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File, LogFile, SparseLogFile


# s; while the guest writes nothing, the journal records this often that the volumes are still current. After a crash
# the reported age of the data is too high by this much at most.
REFRESH: Final = 10.0
# Each admission copies the table of the extents that are already admitted. This many take about 0.1 ms.
SHORT_TABLE: Final = 16384


@dataclass(slots=True)
class _Commit:
    """The disk writes of a committed epoch that are not on the volumes yet."""

    batch: Batch
    spool: Spool
    cost: int  # see apply_lag.py
    position: Position | None = None  # in the journal; None: it is not durable yet
    may_be_durable: bool = False  # a write to the journal has begun


class DiskStore:
    """The disks of one guest: a complete epoch on the volumes, and later ones in the journal and in memory.

    One thread adds data, with admit(), spool(), commit(), write_ahead(), discard_admitted() and the resync methods.
    Another may call sync() concurrently. Memory: at most 1.5 times the size of the journal, if no epoch is admitted
    before the previous one is durable.

    An error in write_ahead() or sync() loses nothing: call it again once the disk is fixed. After an I/O error in a
    resync or a rollback, close the store and open another. The journal always describes the volumes correctly.
    """

    def __init__(
        self,
        journal: File,
        volumes: Mapping[str, File],
        undo_file: LogFile,
        overlay_file: LogFile | None = None,
        spool_file: SparseLogFile | None = None,
        *,
        untouched: bool,
        booted: bool = False,
        mark: HighWaterMark | None = None,
        clock: Callable[[], float] = time.time,
        progressed: Callable[[], object] = lambda: None,
        apply_lag: ApplyLag | None = None,
        will_replay: Callable[[Iterable[str]], object] = lambda disks: None,
    ) -> None:
        """Open the volumes as the last process or a power failure left them, and replay the journal. If they were
        replaced since, `mismatch` is set and they need a resync. Raises StateError, and then closes no file.

        `volumes`: by the guest's name for each disk. `untouched`: no guest can have written to the volumes since the
        journal was last written, even if they were handed over; otherwise they need a resync. `booted`: the guest last
        ran from these volumes, so they are crash-consistent and the resync keeps an undo log; ignored if `untouched`.
        `clock` returns s since 1970, for the time of each commit.

        `mark` detects a journal that was rolled back, whose replay would overwrite later writes. `progressed` is called
        on the writing thread, after each MiB or less of data. `apply_lag` is kept up to date. `will_replay` is called
        before a replay writes to the volumes.
        """
        self._clock, self._progressed, self._apply_lag = clock, progressed, apply_lag or ApplyLag()
        self._will_replay = will_replay
        with errors_of(journal):
            # The last process may have been killed before a sync, and what is read here must survive a power failure.
            journal.sync()
        self._journal = Journal(journal, mark, self._apply_lag.time_flush)
        self._volumes = ReplicaVolumes(volumes, self._wrote)
        self._spool_log = SpoolLog(spool_file, volumes)
        self._undo_log = UndoLog(undo_file, volumes, progressed)
        # The locks are taken in this order. An ack waits for the second, so the volumes are never used under it.
        self._files = threading.Lock()  # held while the volumes or the undo log are used
        self._log = threading.RLock()  # held while the journal or the overlay log is used
        self._memory = threading.RLock()  # guards the next five
        self._admitted, self._admitted_spool = WriteSet(), Spool()  # of the uncommitted epoch; the spool is older
        self._commits: list[_Commit] = []  # oldest first. The durable ones precede the others
        self._commits_size = 0  # bytes of their data in memory
        self.committed = NO_EPOCH  # the last epoch that was committed
        self._is_applying = False  # the volumes may have a part of `_commits`; also after an error
        self._applied_spool = Spool()  # is on the volumes, but the superblock may still have it replayed
        self._resync: Resync | None = None  # from its start until it completes, or is rolled back
        self._closed = False  # set by close()
        # Set if the volumes do not belong to the journal. Nothing is written to them or to the journal until
        # begin_resync() clears this, because the right volumes may come back.
        self.mismatch: Problem | None = None
        self.error: DiskError | None = None  # why nothing is written to the volumes until they are opened again
        self.name = self._journal.name  # random; identifies this journal
        superblock = self._journal.superblock or Superblock(0, DiskState.UNKNOWN, NO_EPOCH, self.sizes, self.name)
        if superblock.disks.keys() == volumes.keys():
            self._volumes.sizes = superblock.disks
        elif untouched:
            raise StateError(
                f"{journal.name} belongs to the disks {', '.join(superblock.disks)}, but the guest has "
                f"{', '.join(volumes)}. Correct the guest's configuration."
            )
        self.state = superblock.state
        self.synced = superblock.epoch  # the last epoch that changed a disk and is complete on the volumes
        self.time = superblock.time  # s since 1970; when the guest's disks were last known to equal `synced`
        self.overlay_log = OverlayLog(overlay_file, self.name, superblock.version)
        if superblock.state is not DiskState.UNKNOWN or not untouched:
            self._recover(superblock, untouched=untouched, booted=booted)
        else:
            self.mismatch = invalidated(superblock)
        if not self.mismatch:
            self._spool_log.clear()
        self.overlay_log.detect_records()
        self.committed = self.synced
        self._committed_time = self.time  # when `committed` was current

    @property
    def sizes(self) -> Mapping[str, int]:
        """The bytes of each disk. Its volume may be larger."""
        return self._volumes.sizes

    # ------------------------------------------------------------ epochs

    @property
    def lock(self) -> threading.RLock:
        """The lock of the writes in memory, and the only one that admit() and commit() take. Never held during I/O."""
        return self._memory

    @property
    def is_synced(self) -> bool:
        """Whether sync() has nothing to write. Never blocks. Only valid while no sync() is in progress."""
        pending = self._commits or self._applied_spool or abs(self._committed_time - self.time) > REFRESH
        return self.state is DiskState.CONSISTENT and not pending

    @property
    def is_durable(self) -> bool:
        """Whether every committed epoch is on stable storage. Never blocks."""
        return all(commit.position for commit in self._commits[-1:])

    @property
    def commit_needs_journal(self) -> bool:
        """Whether the next commit() needs a batch in the journal: it has writes, or has to discard the overlay log."""
        return self._admitted.count > 0 or bool(self._admitted_spool) or self.overlay_log.in_use

    def is_quick_for(self, count: int, size: int) -> bool:
        """Return whether admit() would accept `count` more writes of `size` bytes in total, and would be fast, because
        few extents have to be merged. The caller holds `lock`.
        """
        if self.state is not DiskState.CONSISTENT or self._admitted_spool:
            return False
        extents = self._admitted.count + 2 * count  # see admit()
        return extents <= SHORT_TABLE and batch_bytes(extents, self._admitted.size + size) <= self._journal.area

    @property
    def waiting(self) -> int:
        """The bytes of data in memory that are not on the volumes yet."""
        with self._memory:
            resyncing = resync.queued.size + resync.writing_bytes if (resync := self._resync) else 0
            return self._admitted.size + self._commits_size + resyncing

    @property
    def unsynced(self) -> bool:
        """Whether committed writes, or those of a resync, may be missing from the volumes."""
        if resync := self._resync:
            return resync.queued.count > 0 or resync.writing_bytes > 0
        return bool(self._commits)

    @property
    def has_committed_spool(self) -> bool:
        """Whether any committed writes that are not on the volumes yet are in the spool file."""
        return any(commit.spool for commit in [*self._commits])

    @property
    def admitted(self) -> list[tuple[str, int, int]]:
        """The disk, start and end in bytes of ranges that cover all admitted, uncommitted writes."""
        with self._memory:
            return [*self._admitted_spool.covered.spans(), *self._admitted.spans()]

    @property
    def admitted_bytes(self) -> int:
        """The bytes of the admitted, uncommitted writes, in memory and in the spool file."""
        return self._admitted_spool.records.size + self._admitted.size

    @property
    def stored(self) -> StoredDiskState:
        """The present state of the volumes, with their epoch and samples. Unapplied writes do not count."""
        stored = StoredDiskState(self.state, self.synced, self.time, self.undo, self.mismatch, self._volumes.samples)
        return stored._replace(name=self.name, before_images=self._volumes.before_images)

    @property
    def fill(self) -> float:
        """The size of the unapplied writes in memory as a fraction of half the journal, the limit for one batch."""
        return min(self.waiting / self._journal.area, 1.0)

    def admit(self, new: WriteSet) -> None:
        """Accept writes of an epoch before it is acknowledged, so that its commit cannot fail. An epoch may arrive in
        parts. If it is aborted, its admitted writes become part of the next one.

        Raises TooLargeError, or DiskError for a write outside its disk. Nothing is admitted then.
        """
        self._require_state(DiskState.CONSISTENT)
        self._volumes.require_valid(new)
        with self._memory:
            # An extent in the middle of another one splits it, which adds two extents.
            count, size = self._admitted.count + 2 * new.count, self._admitted.size + new.size
            if batch_bytes(count, size) > self._journal.area:
                raise TooLargeError("The disks have changed more in one epoch than the journal holds (disk-journal).")
            self._admitted.update(new)

    def spool(self, new: WriteSet) -> None:
        """Accept an epoch's writes into the spool file, and move those that admit() has kept in memory there too.
        Blocks on I/O. Raises TooLargeError if that file cannot be written, or DiskError. Nothing is admitted then.
        """
        self._require_state(DiskState.CONSISTENT)
        self._volumes.require_valid(new)
        try:
            spool = self._spool_log.append([self._admitted, new], self._progressed)
        except OSError as error:
            raise TooLargeError(
                f"Cannot store the disk writes of a large epoch beside {self._journal.file.name}: {error.strerror}. "
                "Check that file system and its free space."
            ) from error
        with self._memory:
            self._admitted_spool.extend(spool)
            self._admitted = WriteSet()

    @property
    def is_spooling(self) -> bool:
        """Whether the uncommitted epoch has writes in the spool file."""
        return bool(self._admitted_spool)

    def commit(self, epoch: EpochId) -> None:
        """Add the admitted writes to the replica as `epoch`, in memory. They are durable after write_ahead()."""
        self._require_state(DiskState.CONSISTENT)
        with self._memory:
            self.committed, self._committed_time = epoch, self._clock()
            if self.commit_needs_journal:
                if not (self._admitted.count or self._admitted_spool):  # no disk has changed
                    epoch = self._commits[-1].batch.epoch if self._commits else self.synced
                batch = Batch(0, epoch, self._admitted, self._committed_time, self._admitted_spool.records)
                self._add_commit(batch, self._admitted_spool)
                self._admitted, self._admitted_spool = WriteSet(), Spool()

    def _add_commit(self, batch: Batch, spool: Spool) -> None:
        """Queue a committed batch for writing, and add it to the apply lag. The caller holds the lock `_memory`."""
        self._commits.append(commit := _Commit(batch, spool, spool.cost + cost_of(batch.writes)))
        self._commits_size += batch.writes.size
        self._apply_lag.cost += commit.cost

    def discard_admitted(self) -> None:
        """Drop the uncommitted writes, because the primary will send them again."""
        with self._memory:
            spool, self._admitted_spool, self._admitted = self._admitted_spool, Spool(), WriteSet()
        self._spool_log.free(spool)

    def write_ahead(self) -> bool:
        """Make the committed epochs durable by appending them to the journal. Returns False if the journal is full
        until the next sync(), or if the volumes are no longer a replica. Raises DiskFailedError.
        """
        with self._log:
            if self.state is not DiskState.CONSISTENT:
                return False
            with self._memory:
                waiting = [*takewhile(lambda commit: commit.position is None, reversed(self._commits))]
            for commit in reversed(waiting):
                commit.may_be_durable = True
                if (position := self._journal.append(commit.batch, self._volumes.files, self._progressed)) is None:
                    return False
                self.overlay_log.begin(self._journal.number)
                commit.position = position
                failpoints.point("disk.journalled")
            return True

    def log_overlay(self, overlay: DiskOverlay) -> bool:
        """Make the committed epoch durable, and then append a secondary VM's new writes to the overlay log. The VM's
        base must be that epoch. Returns False if write_ahead() does, or if `overlay_log` has an error. Raises
        DiskFailedError.
        """
        with self._log:
            if not self.write_ahead():
                return False
            self.overlay_log.append(overlay.take_unlogged(), self._volumes.files, self._clock())
            return not self.overlay_log.error

    def sync(self, *, final: bool = False) -> EpochId:
        """Flush the committed writes, or the queued writes of a resync, to the volumes and to stable storage.

        While the guest writes nothing, the time of the last commit is stored only every REFRESH seconds. A `final` sync
        always stores it, and leaves nothing to replay. Returns the last epoch that is on the volumes. Raises
        DiskFailedError.
        """
        with self._files:
            if self.state is DiskState.INCONSISTENT:
                with self._resync_step() as resync:
                    resync.flush()
            if self.state is not DiskState.CONSISTENT:
                return self.synced
            while not self.write_ahead():
                self._apply()
                self._write_superblock(DiskState.CONSISTENT, self.synced)
            self._apply()
            with self._memory:
                when = self.time if self._commits else self._committed_time
            if final or abs(when - self.time) > REFRESH:
                self._volumes.sample_outside(WriteSet())
                self._write_superblock(DiskState.CONSISTENT, self.synced, when)
                self.time = when
            return self.synced

    def read(self, disk: str, offset: int, length: int) -> bytes | None:
        """Read from a volume. Returns None if a pending write overlaps the range, or if the files are closed. Raises
        DiskFailedError.
        """
        with self._files:  # so that no write is in progress
            with self._memory:
                late = any(writes.touches(disk, offset, offset + length) for writes in self._pending())
            volume = self._volumes.files.get(disk)
            if late or self._closed or volume is None:
                return None
            with errors_of(volume):
                return volume.read(offset, length)

    def pending(self, disk: str, start: int, end: int) -> list[tuple[int, int]]:
        """Return start and end of the writes within a range of a disk that may not be on its volume yet, in bytes."""
        with self._files, self._memory:
            spans = [span for writes in self._pending() for span in writes.spans()]
        return [(max(a, start), min(b, end)) for name, a, b in spans if name == disk and a < end and start < b]

    def _pending(self) -> list[WriteSet]:
        """Return WriteSets covering all writes that may not be on the volumes. Needs the lock `_memory`."""
        queued = [self._resync.queued] if self._resync else []
        return [*_covering(self._commits), *queued, self._admitted_spool.covered, self._admitted]

    def hand_over(self) -> EpochId:
        """Apply all committed writes, and mark the volumes as in use by a guest. The caller then closes them and starts
        the guest.

        Returns the epoch that is on the volumes. Raises DiskFailedError; then retry, or call begin_resync().
        """
        if self.state is not DiskState.IN_USE:
            self._require_state(DiskState.CONSISTENT)
            self.sync()
        failpoints.point("disk.before-open")
        with self._files, self._log:
            self.time = self._committed_time
            self._discard_overlay_log()
            self._write_superblock(DiskState.IN_USE, self.synced)
        failpoints.point("disk.after-open")
        self.discard_admitted()
        return self.synced

    def close(self) -> None:
        """Close all files, after waiting for a running sync(). A later sync() does nothing."""
        with self._files, self._log:
            self.state = DiskState.UNKNOWN
            self._closed = True
            self.overlay_log.close()
            self.discard_admitted()
            while self._commits and not (self._commits[-1].position or self._commits[-1].may_be_durable):
                self._spool_log.free(self._commits.pop().spool)
            logs = self._undo_log.file, self._spool_log.file
            for file in filter(None, (self._journal.file, *logs, *self._volumes.files.values())):
                file.close()

    # ------------------------------------------------------------ the secondary VM

    def overlay(self) -> DiskOverlay:
        """Return an empty disk overlay over the committed epoch. Its size limit is what one journal batch holds."""
        return DiskOverlay(self, batch_capacity(self._journal.area))

    @property
    def overlay_log_full(self) -> bool:
        """Whether the overlay log exceeds half the journal's size, so that a checkpoint is due. Unlike the overlay, the
        log also grows if the secondary VM rewrites the same sectors.
        """
        return self.is_durable and self.overlay_log.length > self._journal.area

    def geometry(self, disk: str) -> Geometry:
        """Return the size of a disk and the sector size of its volume. Raises KeyError."""
        return Geometry(self.sizes[disk], self._volumes.files[disk].sector)

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        """Read whole sectors of the committed epoch. Waits for a sync() only if that epoch has writes in the spool
        file. Any thread may call this. A commit during the call may be visible in part. Raises DiskError.
        """
        if self.has_committed_spool:
            self.sync()
        self._require_state(DiskState.CONSISTENT)
        pending = [commit.batch.writes for commit in [*self._commits]]  # first: a sync() changes nothing else
        written = [extent for writes in pending for extent in writes.within(disk, offset, offset + length)]
        with errors_of(self._volumes.files[disk]):
            return apply_extents(bytearray(self._volumes.files[disk].read(offset, length)), offset, written)

    def new_snapshot(self, limit: int) -> DiskSnapshot:
        """Return an empty snapshot of the disks for take_snapshot(), which may use `limit` bytes of memory."""
        return DiskSnapshot(self._volumes.files, self.sizes, limit)

    def take_snapshot(self, snapshot: DiskSnapshot) -> None:
        """Make `snapshot` preserve the committed epoch, until it is closed or another one is taken. It overflows at
        once if committed writes are in the spool file. Thread-safe.
        """
        with self._memory:  # as in read_committed()
            if self.has_committed_spool:
                snapshot.overflow()
            snapshot.take([WriteSet.merged([commit.batch.writes for commit in self._commits])])
            self._volumes.snapshot = snapshot

    def merge(self, overlay: DiskOverlay, will_merge: Callable[[list[WriteSet]], None]) -> None:
        """Write a secondary VM's `overlay` to the volumes, one batch for each layer, and discard uncommitted writes.

        The volumes then differ from the epoch `synced`, which does not advance. So `will_merge` has to record the
        difference durably. It is called with the layers before they are written, once `synced` is final.

        Raises DiskError, or what `will_merge` raises. The next call resumes at the failed step.
        """
        self._require_state(DiskState.CONSISTENT)
        self.discard_admitted()
        self.sync()
        if layers := overlay.seal():
            will_merge(layers)
            failpoints.point("disk.merge-recorded")
        for layer in layers:
            self._commit_layer(layer, self._clock())
            overlay.remove(layer)
            failpoints.point("disk.merge-committed")
            self.sync()
        failpoints.point("disk.merged")

    def merge_log(self, will_merge: Callable[[list[WriteSet]], None]) -> bool:
        """Write the overlay log that an earlier DiskStore has left to the volumes, as merge() does for an overlay.
        `will_merge` is called first, with its writes. Returns whether the log had any.
        """
        self._require_state(DiskState.CONSISTENT)
        with self._log, errors_of(self.overlay_log.file or self._journal.file):
            writes, when = self.overlay_log.read(self.sizes)
        if found := writes.count > 0:
            will_merge([writes])
            self._commit_layer(writes, when)
            self.sync()
        return found

    def _commit_layer(self, layer: WriteSet, when: float) -> None:
        with self._memory:
            self.committed, self._committed_time = self.synced, when
            self._add_commit(Batch(0, self.synced, layer, when), Spool())

    # ------------------------------------------------------------ administration

    def resize(self, sizes: Mapping[str, int]) -> None:
        """Set the size of each disk, in bytes, before the first commit. The volumes must be at least as large. Their
        data stays valid; the primary's resync compares the added regions. Raises DiskFailedError.
        """
        with self._files:
            if sizes == self.sizes:
                return
            self._volumes.sizes = dict(sizes)
            self._volumes.samples = self._volumes.samples.within(sizes)
            self._volumes.reset_history()
            if self.state is DiskState.CONSISTENT:
                self._volumes.complete_samples()
                self._write_superblock(DiskState.CONSISTENT, self.synced)
            elif self.state is DiskState.INCONSISTENT:
                with self._resync_step() as resync:
                    resync.begin(None)  # the resume point does not cover the added regions

    def verify(self, inspect: Callable[[], Problem | None], depth: int = DEPTH_MAX) -> Problem | None:
        """Check that no other program has shrunk or overwritten a volume. Return the problem, if any, and invalidate
        the replica then. `inspect` is called first, while no I/O is in progress. It updates the sizes of the volumes,
        and returns any problem that it finds. `depth` samples are read at a time. Raises DiskFailedError.
        """
        with self._files:
            if self._closed or self.error:
                return None if self._closed else self.mismatch
            problem = inspect() or check_sizes(self.sizes, self._volumes.files)
            if not problem and self.state is DiskState.CONSISTENT and not self._is_applying:
                problem = overwritten(self._volumes.samples.find_mismatch(self._volumes.files, WriteSet(), depth))
            if problem:
                self._invalidate(problem)
            return problem

    def invalidate(self, reason: Problem) -> None:
        """Record on stable storage that the volumes are no longer the replica. Every later DiskStore reports a
        `mismatch`, until a resync. Raises DiskFailedError.
        """
        with self._files:
            self._invalidate(reason)

    def _invalidate(self, reason: Problem) -> None:
        self.mismatch, self.error, self._resync = reason, DiskError(str(reason)), None
        self._write_superblock(DiskState.UNKNOWN, self.synced)

    # ------------------------------------------------------------ resync

    @property
    def undo(self) -> UndoState:
        """Whether the resync in progress can be rolled back."""
        return resync.undo if (resync := self._resync) else UndoState.NONE

    @property
    def undo_lost(self) -> str:
        """Why this store has abandoned the undo log of the resync in progress; empty if it has not."""
        return resync.undo_lost if (resync := self._resync) else ""

    @property
    def resume(self) -> ResumePoint | None:
        """The resume point that the direct resync reaches once its queued writes are on the volumes. None: there is no
        such point, so a later session has to compare all regions.
        """
        return resync.resume if (resync := self._resync) else None

    def begin_resync(self, point: ResumePoint | None = None) -> None:
        """Start a direct resync. If the volumes are consistent, the last committed epoch is synced first and becomes
        the state that roll_back() restores. Admitted writes become part of the resync; `point` is the resume point that
        is valid without them. Raises DiskError.
        """
        if self.state is DiskState.CONSISTENT:
            self.sync(final=True)
        with self._files:
            if self.error:
                raise self.error
            if self.state is DiskState.CONSISTENT:
                self._create_resync(UndoState.ACTIVE)
            elif self.state is not DiskState.INCONSISTENT:
                self._reset_content()
                self._create_resync(UndoState.NONE)
            with self._resync_step() as resync:
                resync.begin(point)
                self.mismatch = None
                for writes in self._read_spooled(self._admitted_spool):
                    resync.write(writes, point)
                self._spool_log.clear()
                with self._memory:
                    resync.queued.update(self._admitted)
                    self._admitted, self._admitted_spool = WriteSet(), Spool()

    def queue_resync(self, new: WriteSet, point: ResumePoint | None = None) -> None:
        """Queue writes of a direct resync for sync() or finish_resync(). `point` is the resume point that is valid once
        all earlier writes are on the volumes. Raises JournalFullError if the queue is full, and DiskError.
        """
        resync = self._resync
        self._require_state(DiskState.INCONSISTENT)
        self._volumes.require_valid(new)
        assert resync is not None, "the volumes are inconsistent"
        resync.queue(new, point, min(self._journal.area, RESYNC_BUFFER))

    def finish_resync(self, epoch: EpochId) -> None:
        """Write the queued data, and mark the volumes as consistent at `epoch`. Raises DiskFailedError."""
        with self._files:
            self._require_state(DiskState.INCONSISTENT)
            with self._resync_step() as resync:
                resync.flush()
                failpoints.point("disk.copy-complete")
                self._discard_overlay_log()
                self._end_resync(epoch, self._clock())

    def roll_back(self) -> bool:
        """Restore the state before an interrupted resync from the undo log, so that hand_over() can follow.

        Returns False if the log has overflowed or is damaged. The volumes then stay inconsistent, and are marked as in
        use. Raises DiskFailedError, or DiskError if the volumes never held consistent data. After a crash the rollback
        can be repeated.
        """
        with self._files:
            if self.undo is UndoState.NONE and not self.mismatch:
                raise DiskError(
                    "The first sync of the guest's disks to this host did not complete, so the guest cannot start from "
                    "them. Start it on the host that has its disks."
                )
            self._require_state(DiskState.INCONSISTENT)
            with self._resync_step() as resync:
                if resync.roll_back():
                    self._end_resync(self.synced, self.time)
                    return True
                self._volumes.complete_samples()
                self._write_superblock(DiskState.IN_USE, self.synced)
                return False

    def _create_resync(self, undo: UndoState) -> Resync:
        def write_superblock() -> None:
            self._write_superblock(DiskState.INCONSISTENT, self.synced)

        self._volumes.reset_history()
        self._resync = Resync(self._volumes, self._undo_log, undo, self._memory, write_superblock)
        return self._resync

    @contextmanager
    def _resync_step(self) -> Iterator[Resync]:
        """Return a context for one step of the resync. If the step fails, all further steps are refused, because data
        may be missing from the volumes.
        """
        assert self._resync is not None, "the volumes are inconsistent"
        try:
            yield self._resync
        except BaseException:
            self.state = DiskState.UNKNOWN
            self.error = DiskFailedError(
                "Part of the resync could not be written to the secondary's volumes. See its log for the I/O error, "
                "and `checkpointd runbook disk-write-failed`."
            )
            raise

    def _end_resync(self, epoch: EpochId, when: float) -> None:
        """Mark the synced volumes as consistent at `epoch`, whose data was current at `when` (s since 1970)."""
        self._volumes.complete_samples()
        self._resync = None
        self._write_superblock(DiskState.CONSISTENT, epoch, when)
        self.synced = self.committed = epoch
        self.time = self._committed_time = when

    def _reset_content(self) -> None:
        """Clear the volumes' epoch, samples, undo log and overlay log in memory, before a resync stores its state."""
        self._undo_log.end = UndoEnd()
        self._discard_overlay_log()
        self.synced = self.committed = NO_EPOCH
        self.time = self._committed_time = 0.0
        self._volumes.samples = VolumeSamples(dict.fromkeys(self._volumes.files, ()))

    # ------------------------------------------------------------ superblocks

    def _write_superblock(self, state: DiskState, epoch: EpochId, when: float | None = None) -> None:
        """Durably write a superblock with this `state` and `epoch`. `when` is the time at which that epoch's data was
        current, in s since 1970. It may be None if `epoch` is `synced`.
        """
        with self._log:
            # After an error either superblock may be the valid one. A guest may be given the volumes in both cases.
            if state is not self.state:
                self.state = state if state is DiskState.IN_USE else DiskState.UNKNOWN
            replay = self._commits[0].position if self._commits else None
            superblock = Superblock(
                0,
                state,
                epoch,
                self.sizes,
                self.name,
                self._volumes.samples.pack(),
                time=self.time if when is None else when,
                version=self.overlay_log.version,
                replay=replay or self._journal.head,
                last_batch=self.overlay_log.version if replay else 0,
                before_images=self._volumes.before_images.pack(BEFORE_IMAGES_MAX),
            )
            if self._resync:
                superblock = self._resync.describe(superblock)
            self._journal.write_superblock(superblock)
            self.state = state
        self._free_undo_log(superblock)

    def _discard_overlay_log(self) -> None:
        """Discard the overlay log by advancing the number that its records must match. The next superblock stores that
        number, which makes the discard durable.
        """
        with self._log:
            self.overlay_log.begin(self._journal.number + 1)

    def _free_undo_log(self, superblock: Superblock) -> None:
        """Free the space of the undo log unless this superblock, which is on stable storage, depends on it."""
        if not superblock.undo_end.length:
            with suppress(OSError):  # only space is at stake
                self._undo_log.clear()

    # ------------------------------------------------------------ batches

    def _recover(self, superblock: Superblock, *, untouched: bool, booted: bool) -> None:
        """Check the volumes against the journal, and replay it or reopen an interrupted resync. Unless `untouched` (no
        guest has written to them), start a new resync instead, with an undo log if the guest was `booted` from them.
        """
        batches = self._journal.read_batches()
        if not untouched:
            self._reset_content()
            self._create_resync(UndoState.ACTIVE if booted else UndoState.NONE).begin(None)
            return
        self._free_undo_log(superblock)
        self._volumes.samples, self._volumes.before_images = samples_of(superblock), before_images_of(superblock)
        with errors_of(self._spool_log.file or self._journal.file):
            commits = [
                _Commit(batch, spool, 0, position)
                for position, batch in batches
                if (spool := self._spool_log.recover(batch.spooled)) is not None
            ]
        if len(commits) < len(batches):
            self.mismatch = JOURNAL_DAMAGED
        else:
            self.mismatch = find_mismatch(self._journal, self._volumes.files, WriteSet.merged(_covering(commits)))
        if self.mismatch:
            self.state = DiskState.UNKNOWN
        elif superblock.state is DiskState.INCONSISTENT or superblock.undo is UndoState.OVERFLOWED:
            self._create_resync(superblock.undo).recover(superblock)
        elif superblock.state is DiskState.IN_USE:
            self._write_superblock(DiskState.CONSISTENT, superblock.epoch)
        elif commits:
            self._commits, self._commits_size = commits, sum(commit.batch.writes.size for commit in commits)
            self.overlay_log.begin(commits[-1].batch.number)
            self._will_replay(self.sizes)
            self._apply()

    def _apply(self) -> None:
        """Store a superblock, write the journal's durable batches to the volumes, and sync those. Then free the
        batches' space in the spool file. After an error, the next call repeats these steps.
        """
        with self._memory:
            commits = [*takewhile(lambda commit: commit.position, self._commits)]
        if commits:
            volumes = self._volumes
            volumes.sample_outside(replayed := WriteSet.merged(_covering(commits)))
            batches = [commit.batch.writes for commit in commits]
            volumes.before_images = volumes.before_images.replaced_by(replayed, batches, volumes.files)
            self._write_superblock(DiskState.CONSISTENT, self.synced)
            self._is_applying = True
            self._apply_lag.start()
            try:
                for writes in self._writes_of(commits):
                    volumes.write(writes)
                self._is_applying = False
            finally:
                self._apply_lag.stop(synced=not self._is_applying)
            volumes.applied.add(replayed)
            with self._memory:
                self.synced, self.time = commits[-1].batch.epoch, commits[-1].batch.time
                del self._commits[: len(commits)]
                for commit in commits:
                    self._commits_size -= commit.batch.writes.size
                    self._apply_lag.cost -= commit.cost
                    self._applied_spool.extend(commit.spool)
        if self._applied_spool:
            self._volumes.complete_samples()
            self._write_superblock(DiskState.CONSISTENT, self.synced)
            self._spool_log.free(self._applied_spool)
            self._applied_spool = Spool()

    def _writes_of(self, commits: Sequence[_Commit]) -> Iterator[WriteSet]:
        """Yield the writes of `commits` in order. Consecutive batches in memory are merged into one set, and spooled
        writes are read one record at a time.
        """
        merging: list[WriteSet] = []
        for commit in commits:
            if commit.spool:
                if merging:
                    yield WriteSet.merged(merging)
                yield from self._read_spooled(commit.spool)
                merging = []
            merging.append(commit.batch.writes)
        yield WriteSet.merged(merging)

    def _read_spooled(self, spool: Spool) -> Iterator[WriteSet]:
        with errors_of(self._spool_log.file or self._journal.file):
            yield from self._spool_log.read(spool.records)

    def _wrote(self, ranges: int, nbytes: int) -> None:
        self._apply_lag.wrote(ranges, nbytes)
        self._progressed()

    # ------------------------------------------------------------ checks

    def _require_state(self, state: DiskState) -> None:
        if self.state is not state:
            if self.mismatch:
                raise DiskError(
                    f"{self.mismatch} Put the right volume back, or run `checkpointd discard` here to resync it."
                )
            raise DiskError(
                f"The disks are {self.state}, but this operation requires them to be {state}. Check `checkpointd "
                f"status`. {BUG_HINT}"
            )


def _covering(commits: Sequence[_Commit]) -> list[WriteSet]:
    """Return write sets that show which ranges `commits` write. Use only their ranges, not their data, because the set
    for spooled writes does not have the real data.
    """
    return [writes for commit in commits for writes in (commit.spool.covered, commit.batch.writes) if writes.count]
