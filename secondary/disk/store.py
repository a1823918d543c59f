"""Writes a guest's epochs to its volumes on the secondary, so that they can always be recovered to a complete epoch.

Each sync() writes the data committed since the last one, a *batch*, in these steps:

    1  write the batch to the journal      a power failure leaves the previous epoch: the batch has no valid digest
    2  fdatasync the journal
    3  write the batch to the volumes      a power failure leaves a mixture; the next process replays the batch
    4  fdatasync the volumes               before the next batch but one overwrites this one in the journal

Writes that exceed the journal are synced to the spill file before their ack, and the batch names them (spill.py).
Step 3 applies them first. After step 4, a superblock ends the replay of that batch, and their space is freed.

A resync bypasses the journal (resync.py).
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.journal_superblock import (
    AREAS,
    BLOCK,
    DiskState,
    EpochId,
    Superblock,
    UndoEnd,
    UndoState,
)
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.block.write_set import WriteSet, apply_extents
from checkpointd.secondary.disk.errors import DiskError, DiskFailedError, JournalFullError, TooLargeError, errors_of
from checkpointd.secondary.disk.fingerprint import VolumeFingerprint
from checkpointd.secondary.disk.journal import Batch, batch_bytes, batch_capacity
from checkpointd.secondary.disk.overlay_log import OverlayLog
from checkpointd.secondary.disk.resync import RESYNC_BUFFER, Resync
from checkpointd.secondary.disk.snapshot import DiskSnapshot
from checkpointd.secondary.disk.spill import Spill, SpillLog
from checkpointd.secondary.disk.stored_state import (
    JOURNAL_DAMAGED,
    StoredDiskState,
    area_of,
    check_sizes,
    find_mismatch,
    invalidated,
    last_batch,
    overwritten,
    read_slots,
    samples_of,
)
from checkpointd.secondary.disk.undo import UndoLog
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, StateError
from checkpointd.util.high_water import HighWaterMark
from checkpointd.util.problem import Problem
from checkpointd.wire.resync_state import ResumePoint

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File, LogFile, SparseLogFile


# s; while the guest writes nothing, the journal records this often that the volumes are still current. After a crash
# the reported age of the data is too high by this much at most.
REFRESH: Final = 10.0
# Bytes. A batch of this size shows that the volumes are slower than the guest: see DiskStore.is_behind. Smaller ones
# would cost throughput, because each needs two syncs.
LARGE_BATCH: Final = 16 << 20
# Each commit with writes copies the table of the extents that wait for a batch. This many take about 0.1 ms.
SHORT_TABLE: Final = 16384


class DiskStore:
    """The disks of one guest: one complete epoch on stable storage, and later ones in memory.

    One thread adds data, with admit(), spill(), commit(), discard_admitted() and the resync methods. Another may call
    sync() concurrently, which blocks on I/O. Memory: at most three times the size of a journal area.

    An error in sync() loses nothing: call it again once the disk is fixed. After an I/O error in a resync or a
    rollback, close the store and open another. The journal and its superblock always describe the volumes correctly.
    """

    def __init__(
        self,
        journal: File,
        volumes: Mapping[str, File],
        undo_file: LogFile,
        overlay_file: LogFile | None = None,
        spill_file: SparseLogFile | None = None,
        *,
        untouched: bool,
        booted: bool = False,
        mark: HighWaterMark | None = None,
        clock: Callable[[], float] = time.time,
        progressed: Callable[[], object] = lambda: None,
    ) -> None:
        """Open the volumes as the last process or a power failure left them, and replay the journal. If they were
        replaced since, `mismatch` is set and they need a resync. Raises StateError, and then closes no file.

        `volumes`: by the guest's name for each disk. `untouched`: no guest can have written to them since, even if they
        were handed over; otherwise they need a resync. `booted`: the guest last ran from these volumes, so they are
        crash-consistent and the resync keeps an undo log; ignored if `untouched`. `clock` returns s since 1970, for the
        time of each commit.
        `mark` detects a journal that was rolled back, whose replay would overwrite later writes. `progressed` is called
        on the writing thread, after each MiB or less of data.
        """
        self._clock, self._mark, self._progressed = clock, mark, progressed
        self._journal = journal
        self._volumes = ReplicaVolumes(volumes, lambda _, nbytes: self._wrote(nbytes))
        self._area = area_of(journal)
        self._files = threading.Lock()  # held while files are read or written, and taken before `_memory`
        self._memory = threading.RLock()  # guards the next three
        self._admitted = WriteSet()  # of the uncommitted epoch
        self._committed = WriteSet()  # since the last batch
        self.committed = EpochId(0, 0)  # the last epoch that was committed
        self._advanced = False  # there was a commit or a merge since the last batch; guarded by `_memory`
        # The overlay of the secondary VM whose output was acknowledged since the last commit, which sync() logs. Any
        # thread sets it.
        self.retained_overlay: DiskOverlay | None = None
        self._batch: Batch | None = None  # being written to the volumes; kept after an error
        self._batch_written = 0  # its bytes that are in the journal or on the volumes
        self._spill_log = SpillLog(spill_file, volumes)
        # The spilled writes that precede `_batch`, `_committed` and `_admitted`. Guarded by `_memory`.
        self._batch_spill, self._committed_spill, self._admitted_spill = Spill(), Spill(), Spill()
        self._journalled = False  # `_batch` is durable in the journal, and must not be rewritten there
        # `_batch` is durable on the volumes, and must not be rewritten there: its older writes would return, while a
        # superblock may have ended its replay.
        self._applied = False
        self._undo_log = UndoLog(undo_file, volumes)
        self._resync: Resync | None = None  # from its start until it completes, or is rolled back
        self._slot = 0  # of the last superblock
        self._closed = False  # set by close()
        # Set if the volumes do not belong to the journal. Nothing is written to them or to the journal until
        # begin_resync() clears this, because the right volumes may come back.
        self.mismatch: Problem | None = None
        self._error: DiskError | None = None  # why nothing is written to the volumes until they are opened again
        with self._files:
            superblock = self._read_superblock(untouched=untouched)
            self.state = superblock.state
            if superblock.disks.keys() == volumes.keys():
                self._volumes.sizes = superblock.disks
            self.name = superblock.store  # random; identifies this journal
            self._number = superblock.number  # of the last superblock or batch
            self.synced = superblock.epoch  # the last epoch that changed a disk and is complete on the volumes
            self.time = superblock.time  # s since 1970; when the guest's disks were last known to equal `synced`
            self.overlay_log = OverlayLog(overlay_file, self.name, superblock.version)
            if superblock.state is not DiskState.UNKNOWN or not untouched:
                self._recover(superblock, untouched=untouched, booted=booted)
            else:
                self.mismatch = invalidated(superblock)
            if not self.mismatch:
                self._spill_log.clear()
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
        """The only lock that admit() and commit() take. While it is held, no batch starts or ends."""
        return self._memory

    @property
    def is_synced(self) -> bool:
        """Whether sync() has nothing to write. Never blocks. Only valid while no sync() is in progress."""
        pending = self.unsynced or self._committed_spill or self.retained_overlay or self.overlay_log.in_use
        return self.state is DiskState.CONSISTENT and not pending and abs(self._committed_time - self.time) <= REFRESH

    def is_quick_for(self, count: int, size: int) -> bool:
        """Return whether admit() accepts `count` more writes with `size` bytes, and commit() then has little to merge.
        The caller holds `lock`.
        """
        if self.state is not DiskState.CONSISTENT or self._admitted_spill:
            return False
        if not (count or self._admitted.count):
            return True
        # Each of three merges can split an extent for each one that it adds: see admit().
        extents = self._committed.count + 2 * self._admitted.count + 8 * count
        size += self._committed.size + self._admitted.size
        return extents <= SHORT_TABLE and batch_bytes(extents, size) <= min(self._area, LARGE_BATCH)

    @property
    def waiting(self) -> int:
        """The bytes of data in memory that are not on the volumes yet."""
        with self._memory:
            return sum(writes.size for writes in self._in_memory()) + self._resync_writing

    @property
    def _resync_writing(self) -> int:
        return resync.writing_bytes if (resync := self._resync) else 0

    @property
    def unsynced(self) -> bool:
        """Whether a sync() would free memory."""
        if resync := self._resync:
            return resync.queued.count > 0 or resync.writing_bytes > 0
        return self._committed.count > 0 or self._batch is not None

    @property
    def has_pending_writes(self) -> bool:
        """Whether committed writes, in memory or spilled, may be missing from the volumes."""
        with self._memory:
            return self.unsynced or bool(self._committed_spill)

    @property
    def admitted(self) -> list[tuple[str, int, int]]:
        """The WriteSet.spans() that include all writes that were admitted and are not committed."""
        with self._memory:
            return [*self._admitted_spill.covered.spans(), *self._admitted.spans()]

    @property
    def admitted_bytes(self) -> int:
        """The size of those writes."""
        return self._admitted_spill.records.size + self._admitted.size

    @property
    def has_large_batch(self) -> bool:
        """Whether a sync() is in progress that may take long."""
        batch = self._batch
        return batch is not None and batch.spilled.size + batch.writes.size >= LARGE_BATCH

    @property
    def is_behind(self) -> bool:
        """Whether further writes should wait for the batch in progress.

        If they arrived at full speed until the journal is full, the acks would then stop for an entire batch. So they
        get half of the storage's speed, and the batches shrink to a few times LARGE_BATCH.
        """
        with self._memory:
            if (batch := self._batch) is None or not self.has_large_batch:
                return self._committed_spill.records.size >= LARGE_BATCH  # a large batch has yet to start
            size = batch.spilled.size + batch.writes.size
            done = min(1.0, self._batch_written / (size + batch.writes.size))  # unless spilled, it is written twice
            later = self._committed_spill.records.size + self._committed.size + self.admitted_bytes
            return later > LARGE_BATCH + done * size / 2

    @property
    def stored(self) -> StoredDiskState:
        """What stored_state() would return without the pending writes."""
        return StoredDiskState(
            self.state, self.synced, self.time, self.undo, self.mismatch, self._volumes.samples, name=self.name
        )

    @property
    def fill(self) -> float:
        """The fraction of a journal area that the writes in memory would occupy."""
        with self._memory:
            waiting = self._in_memory()
            count, size = sum(writes.count for writes in waiting), sum(writes.size for writes in waiting)
        return batch_bytes(count, size) / self._area if count else 0.0

    def admit(self, new: WriteSet) -> None:
        """Accept writes of an epoch before it is acknowledged, so that its commit cannot fail. An epoch may arrive in
        parts. If it is aborted, its admitted writes become part of the next one.

        Raises JournalFullError, TooLargeError, or DiskError for a write outside its disk. Nothing is admitted then.
        """
        self._require_state(DiskState.CONSISTENT)
        self._volumes.require_valid(new)
        with self._memory:
            # An extent in the middle of another one splits it, which adds two extents.
            count, size = self._admitted.count + 2 * new.count, self._admitted.size + new.size
            if batch_bytes(count, size) > self._area:
                raise TooLargeError("The disks have changed more in one epoch than the journal holds (disk-journal).")
            if (
                self._committed.count
                and batch_bytes(self._committed.count + 2 * count, self._committed.size + size) > self._area
            ):
                raise JournalFullError("The journal is full until the next sync. The epoch is retried automatically.")
            self._admitted.update(new)

    def spill(self, new: WriteSet) -> None:
        """Like admit(), but move these writes and the admitted ones to the spill file. Blocks on I/O. Raises
        TooLargeError if that file cannot be written, or DiskError. Nothing is admitted then.
        """
        self._require_state(DiskState.CONSISTENT)
        self._volumes.require_valid(new)
        # A batch applies its spilled writes first, so these must include all earlier ones that may share the batch.
        earlier = WriteSet()
        with self._memory:
            if not self._admitted_spill:
                earlier.update(self._committed)
        try:
            spill = self._spill_log.append([earlier, self._admitted, new], self._progressed)
        except OSError as error:
            raise TooLargeError(
                f"Cannot store the disk writes of a large epoch beside {self._journal.name}: {error.strerror}. Check "
                "that file system and its free space."
            ) from error
        with self._memory:
            self._admitted_spill.extend(spill)
            self._admitted = WriteSet()

    @property
    def is_spilling(self) -> bool:
        """Whether the uncommitted epoch has writes in the spill file."""
        return bool(self._admitted_spill)

    def commit(self, epoch: EpochId) -> None:
        """Add the admitted writes to the replica. sync() flushes them to stable storage."""
        self._require_state(DiskState.CONSISTENT)
        with self._memory:
            if self._admitted_spill:  # which includes `_committed`
                self._committed_spill.extend(self._admitted_spill)
                self._committed, self._admitted_spill = WriteSet(), Spill()
            if self._admitted.count:
                self._committed.update(self._admitted)
                self._admitted = WriteSet()
            self.committed, self._committed_time = epoch, self._clock()
            self._advanced, self.retained_overlay = True, None

    def discard_admitted(self) -> None:
        """Drop the uncommitted writes, because the primary will send them again."""
        with self._memory:
            spill, self._admitted_spill, self._admitted = self._admitted_spill, Spill(), WriteSet()
        self._spill_log.free(spill)

    def sync(self, *, final: bool = False) -> EpochId:
        """Flush the committed writes, or the queued writes of a resync, to the volumes and to stable storage.

        Also appends the retained overlay's new writes to `overlay_log`, which keeps its errors instead of raising them.
        Without writes, the time of the last commit is stored only every REFRESH, or if this sync is `final`.
        Returns the last epoch that is recorded on the storage. Raises DiskFailedError.
        """
        with self._files:
            if self.state is DiskState.INCONSISTENT:
                with self._resync_step() as resync:
                    resync.flush()
            if self.state is not DiskState.CONSISTENT:
                return self.synced
            self._finish_batch()  # if an error has left one
            with self._memory:
                outdated = abs(self._committed_time - self.time) > (0 if final else REFRESH)
                changed = self._committed.count or self._committed_spill
                # Any batch discards the overlay log. Only a later epoch may do so, and it must, even without writes.
                if changed or (self._advanced if self.overlay_log.in_use else outdated):
                    epoch, spill = self.committed if changed else self.synced, self._committed_spill
                    self._batch = Batch(
                        self._next_number(),
                        epoch,
                        self._committed,
                        self._volumes.samples,
                        self._committed_time,
                        spill.records,
                    )
                    self._batch_spill, self._committed_spill = spill, Spill()
                    self._journalled, self._applied, self._batch_written = False, False, 0
                    self._committed = WriteSet()
                self._advanced = False
            self._finish_batch()
            with self._memory:  # which defers the next commit, and so the VM's rollback
                writes = (
                    self.retained_overlay.take_unlogged()
                    if self.retained_overlay and not self._advanced
                    else WriteSet()
                )
            self.overlay_log.append(writes, self._volumes.files, self._clock())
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
        spills = self._batch_spill, self._committed_spill, self._admitted_spill
        return [*self._in_memory(), *(spill.covered for spill in spills)]

    def _in_memory(self) -> list[WriteSet]:
        """Return all writes that are neither on the volumes nor spilled. The caller holds `_memory`."""
        if resync := self._resync:
            return [self._admitted, resync.queued]
        return [self._admitted, self._committed, *([self._batch.writes] if self._batch else [])]

    def hand_over(self) -> EpochId:
        """Sync, and mark the volumes as in use by a guest. The caller then closes them and starts the guest.

        Returns `synced`. Raises DiskFailedError; then retry, or call begin_resync().
        """
        if self.state is not DiskState.IN_USE:
            self._require_state(DiskState.CONSISTENT)
            self.sync()
        failpoints.point("disk.before-open")
        with self._files:
            self.time, self.retained_overlay = self._committed_time, None
            self.overlay_log.begin(self._number + 1)  # the next superblock's
            self._write_superblock(DiskState.IN_USE, self.synced)
        failpoints.point("disk.after-open")
        self.discard_admitted()
        return self.synced

    def close(self) -> None:
        """Close all files, after waiting for a running sync(). A later sync() does nothing."""
        with self._files:
            self.state = DiskState.UNKNOWN
            self._closed = True
            self.overlay_log.close()
            self.discard_admitted()
            self._spill_log.free(self._committed_spill)
            self._committed_spill = Spill()
            logs = self._undo_log.file, self._spill_log.file
            for file in filter(None, (self._journal, *logs, *self._volumes.files.values())):
                file.close()

    # ------------------------------------------------------------ the secondary VM

    def overlay(self) -> DiskOverlay:
        """Return an empty disk overlay over the committed epoch. Each of its layers fits the journal."""
        return DiskOverlay(self, batch_capacity(self._area))

    @property
    def overlay_log_full(self) -> bool:
        """Whether a checkpoint is due. Unlike the overlay, its log also grows if the VM rewrites the same sectors."""
        return (
            self.retained_overlay is not None
            and not (self._advanced or self._batch)
            and self.overlay_log.length > self._area
        )

    def geometry(self, disk: str) -> Geometry:
        """Return the size of a disk and the sector size of its volume. Raises KeyError."""
        return Geometry(self.sizes[disk], self._volumes.files[disk].sector)

    def read_committed(self, disk: str, offset: int, length: int) -> bytearray:
        """Read whole sectors of the committed epoch. Waits for a sync() only if that epoch has spilled writes. Any
        thread may call this. A commit during the call may be visible in part. Raises DiskError.
        """
        if self._committed_spill or self._batch_spill:  # in this order, because sync() moves one to the other
            self.sync()
        self._require_state(DiskState.CONSISTENT)
        with self._memory:  # first: a concurrent sync() then changes the volume only where these writes cover it
            batch = self._batch
            pending = [*([batch.writes] if batch else []), self._committed]
            written = [extent for writes in pending for extent in writes.within(disk, offset, offset + length)]
        with errors_of(self._volumes.files[disk]):
            return apply_extents(bytearray(self._volumes.files[disk].read(offset, length)), offset, written)

    def new_snapshot(self, limit: int) -> DiskSnapshot:
        """Return a snapshot of at most `limit` bytes, for take_snapshot()."""
        return DiskSnapshot(self._volumes.files, self.sizes, limit)

    def take_snapshot(self, snapshot: DiskSnapshot) -> None:
        """Keep the committed epoch in `snapshot` until that is closed, or the next one is taken. Thread-safe."""
        with self._memory:  # as in read_committed()
            if self._committed_spill or self._batch_spill:
                snapshot.overflow()
            snapshot.take([*([batch.writes] if (batch := self._batch) else []), self._committed])
            self._volumes.snapshot = snapshot

    def merge(self, overlay: DiskOverlay, will_merge: Callable[[list[WriteSet]], None]) -> None:
        """Move the writes of an overlay() to the volumes, in one batch for each layer, and discard the admitted ones.

        `synced` does not advance, although the volumes then differ from that epoch. So the caller must record the
        difference durably in `will_merge`, which is called with the layers once `synced` is final.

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
        """Like merge(), for the overlay log that an earlier store has left. Returns whether it had any writes."""
        self._require_state(DiskState.CONSISTENT)
        with self._files, errors_of(self.overlay_log.file or self._journal):
            writes, when = self.overlay_log.read(self.sizes)
        if found := writes.count > 0:
            will_merge([writes])
            self._commit_layer(writes, when)
            self.sync()
        return found

    def _commit_layer(self, layer: WriteSet, when: float) -> None:
        with self._memory:
            self._committed.update(layer)
            self.committed, self._committed_time = self.synced, when
            self._advanced, self.retained_overlay = True, None

    # ------------------------------------------------------------ administration

    def resize(self, sizes: Mapping[str, int]) -> None:
        """Set the size of each disk, in bytes, before a session. The volumes must be at least as large. They keep their
        epoch; the primary compares the added regions. Raises DiskFailedError.
        """
        with self._files:
            if sizes == self.sizes:
                return
            self._finish_batch()
            self._volumes.sizes = dict(sizes)
            self._volumes.samples = self._volumes.samples.within(sizes)
            if self.state is DiskState.CONSISTENT:
                self._volumes.complete_samples()
                self._write_superblock(DiskState.CONSISTENT, self.synced)
            elif self.state is DiskState.INCONSISTENT:
                with self._resync_step() as resync:
                    resync.begin(None)  # the resume point does not cover the added regions

    def verify(self, inspect: Callable[[], Problem | None]) -> Problem | None:
        """Check between two batches that no other program has shrunk or overwritten a volume. A problem invalidates the
        replica. `inspect` is called first, while no I/O is in progress. It updates the sizes of the volumes, and
        returns any problem that it finds. Raises DiskFailedError.
        """
        with self._files:
            if self._closed or self._error:
                return None if self._closed else self.mismatch
            problem = inspect() or check_sizes(self.sizes, self._volumes.files)
            if not problem and self.state is DiskState.CONSISTENT and self._batch is None:
                problem = overwritten(self._volumes.samples.find_mismatch(self._volumes.files, WriteSet()))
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
        self.mismatch, self._error, self._resync = reason, DiskError(str(reason)), None
        self._write_superblock(DiskState.UNKNOWN, self.synced)

    # ------------------------------------------------------------ resync

    @property
    def undo(self) -> UndoState:
        """Whether the resync in progress can be rolled back."""
        return resync.undo if (resync := self._resync) else UndoState.NONE

    @property
    def undo_lost(self) -> str:
        """Why this store has abandoned the undo log of that resync, if it has."""
        return resync.undo_lost if (resync := self._resync) else ""

    @property
    def undo_bytes(self) -> int:
        """The size of the undo log."""
        return self._undo_log.end.length

    @property
    def resume(self) -> ResumePoint | None:
        """The resume point that holds once all queued writes are on the volumes. None: compare all regions."""
        return resync.resume if (resync := self._resync) else None

    def begin_resync(self, point: ResumePoint | None = None) -> None:
        """Start a resync. If the volumes are consistent, the last committed epoch is synced first and becomes the state
        that roll_back() restores. Admitted writes become part of the resync; `point` holds without them. Raises
        DiskError.
        """
        if self.state is DiskState.CONSISTENT:
            self.sync(final=True)
        with self._files:
            if self._error:
                raise self._error
            if self.state is DiskState.CONSISTENT:
                self._create_resync(UndoState.ACTIVE)
            elif self.state is not DiskState.INCONSISTENT:
                self._reset_content()
                self._create_resync(UndoState.NONE)
            with self._resync_step() as resync:
                self.retained_overlay = None
                resync.begin(point)
                self.mismatch = None
                for writes in self._read_spilled(self._admitted_spill):
                    resync.write(writes, point)
                self._spill_log.clear()
                with self._memory:
                    resync.queued.update(self._admitted)
                    self._admitted, self._admitted_spill, self._committed_spill = WriteSet(), Spill(), Spill()

    def queue_resync(self, new: WriteSet, point: ResumePoint | None = None) -> None:
        """Queue writes for sync() and finish_resync(). See Resync.queue()."""
        resync = self._resync
        self._require_state(DiskState.INCONSISTENT)
        self._volumes.require_valid(new)
        assert resync is not None, "the volumes are inconsistent"
        resync.queue(new, point, min(self._area, RESYNC_BUFFER))

    def finish_resync(self, epoch: EpochId) -> None:
        """Write the queued data, and mark the volumes as consistent at `epoch`. Raises DiskFailedError."""
        with self._files:
            self._require_state(DiskState.INCONSISTENT)
            with self._resync_step() as resync:
                resync.flush()
                failpoints.point("disk.copy-complete")
                self.overlay_log.begin(self._number + 1)  # the next superblock's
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

        self._resync = Resync(self._volumes, self._undo_log, undo, self._memory, write_superblock)
        return self._resync

    @contextmanager
    def _resync_step(self) -> Iterator[Resync]:
        """Refuse all further steps of a resync once one has failed, because data may be missing from the volumes."""
        assert self._resync is not None, "the volumes are inconsistent"
        try:
            yield self._resync
        except BaseException:
            self.state = DiskState.UNKNOWN
            self._error = DiskFailedError(
                "Part of the resync could not be written to the secondary's volumes. See its log for the I/O error, "
                "and `checkpointd runbook disk-write-failed`."
            )
            raise

    def _end_resync(self, epoch: EpochId, when: float) -> None:
        """Mark the synced volumes as consistent at `epoch`. `when`: see Superblock.time."""
        self._volumes.complete_samples()
        self._resync = None
        self._write_superblock(DiskState.CONSISTENT, epoch, when)
        self.synced = self.committed = epoch
        self.time = self._committed_time = when

    def _reset_content(self) -> None:
        """Reset the description of the volumes' content, before the first superblock of a resync."""
        self._undo_log.end = UndoEnd()
        self.overlay_log.begin(self._number + 1)  # the next superblock's
        self.synced = self.committed = EpochId(0, 0)
        self.time = self._committed_time = 0.0
        self._volumes.samples = VolumeFingerprint(dict.fromkeys(self._volumes.files, ()))

    # ------------------------------------------------------------ superblocks

    def _read_superblock(self, *, untouched: bool) -> Superblock:
        """Return the newest valid superblock. Raises StateError if `untouched` and it lists other disks."""
        with errors_of(self._journal):
            # The last process may have been killed before a sync, and what is read here must survive a power failure.
            self._journal.sync()
        slots = read_slots(self._journal)
        valid = [superblock for superblock in slots if superblock is not None]
        if not valid:
            return Superblock(0, DiskState.UNKNOWN, EpochId(0, 0), self.sizes, os.urandom(16).hex())
        last = max(valid, key=lambda superblock: superblock.number)
        self._slot = slots.index(last)
        if last.disks.keys() != self._volumes.files.keys() and untouched:
            raise StateError(
                f"{self._journal.name} belongs to the disks {', '.join(last.disks)}, but the guest has "
                f"{', '.join(self._volumes.files)}. Correct the guest's configuration."
            )
        return last

    def _write_superblock(self, state: DiskState, epoch: EpochId, when: float | None = None) -> None:
        """Durably write a superblock to the slot that does not hold the previous one. `when`: see Superblock.time;
        None: `epoch` is `synced`.
        """
        # After an error either superblock may be the valid one. A guest may be given the volumes in both cases.
        if state is not self.state:
            self.state = state if state is DiskState.IN_USE else DiskState.UNKNOWN
        slot = 1 - self._slot
        when = self.time if when is None else when
        samples, version = self._volumes.samples.pack(), self.overlay_log.version
        superblock = Superblock(
            self._next_number(), state, epoch, self.sizes, self.name, samples, time=when, version=version
        )
        if self._resync:
            superblock = self._resync.describe(superblock)
        with errors_of(self._journal):
            self._journal.write(slot * BLOCK, superblock.render())
            self._sync_journal(superblock.number)
        self._slot = slot
        self.state = state
        self._free_undo_log(superblock)

    def _free_undo_log(self, superblock: Superblock) -> None:
        """Free the space of the undo log unless this superblock, which is on stable storage, depends on it."""
        if not superblock.undo_end.length:
            with suppress(OSError):  # only space is at stake
                self._undo_log.clear()

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    # ------------------------------------------------------------ batches

    def _recover(self, superblock: Superblock, *, untouched: bool, booted: bool) -> None:
        """Decide whether the volumes can be trusted, and replay the journal or reopen the interrupted resync."""
        last = last_batch(self._journal, superblock) if superblock.state is DiskState.CONSISTENT else None
        if last is not None:
            self._number = last.number
            self.overlay_log.begin(last.number)
        if not untouched:
            self._reset_content()
            self._create_resync(UndoState.ACTIVE if booted else UndoState.NONE).begin(None)
            return
        self._free_undo_log(superblock)
        self._volumes.samples = samples_of(superblock, last)
        with errors_of(self._spill_log.file or self._journal):
            spill = self._spill_log.recover(last.spilled) if last else Spill()
        if spill is None:
            self.mismatch, self.state = JOURNAL_DAMAGED, DiskState.UNKNOWN
            return
        self.mismatch = find_mismatch(superblock, last, self._volumes.files, self._mark, spill)
        if self.mismatch:
            self.state = DiskState.UNKNOWN
        elif superblock.state is DiskState.INCONSISTENT or superblock.undo is UndoState.OVERFLOWED:
            self._create_resync(superblock.undo).recover(superblock)
        elif superblock.state is DiskState.IN_USE:
            self._write_superblock(DiskState.CONSISTENT, superblock.epoch)
        elif last is not None:  # all earlier batches are on the volumes
            self._batch, self._batch_spill, self._journalled = last, spill, True
            self._finish_batch()

    def _finish_batch(self) -> None:
        """Write the pending batch, if any, to the volumes. After an error this resumes at the failed step."""
        if self._batch is None:
            return
        if not self._journalled:
            # Not earlier: this may read a volume, and admit() would have to wait for that.
            samples = self._volumes.samples.outside(
                self._batch_spill.covered_with(self._batch.writes), self._volumes.files
            )
            self._batch = replace(self._batch, samples=samples)
            self._write_ahead(self._batch)
            self._journalled = True
            failpoints.point("disk.journalled")
        if not self._applied:
            self._volumes.samples = self._batch.samples
            for writes in chain(self._read_spilled(self._batch_spill), [self._batch.writes]):
                self._volumes.write(writes)
            self._applied = True
        self.synced, self.time = self._batch.epoch, self._batch.time
        self.overlay_log.begin(self._batch.number)
        if spill := self._batch_spill:
            self._volumes.complete_samples()
            self._write_superblock(DiskState.CONSISTENT, self.synced)
        with self._memory:
            self._batch, self._batch_spill = None, Spill()
        self._spill_log.free(spill)

    def _read_spilled(self, spill: Spill) -> Iterator[WriteSet]:
        with errors_of(self._spill_log.file or self._journal):
            yield from self._spill_log.read(spill.records)

    def _wrote(self, nbytes: int) -> None:
        self._batch_written += nbytes
        self._progressed()

    def _write_ahead(self, batch: Batch) -> None:
        """Durably write a batch to the journal area that does not hold the previous one."""
        with errors_of(self._journal):
            at = AREAS + batch.number % 2 * self._area
            for piece in batch.render(self._volumes.files):
                self._journal.write(at, piece)
                at += len(piece)
                self._wrote(len(piece))
            self._sync_journal(batch.number)

    def _sync_journal(self, number: int) -> None:
        self._journal.sync()
        if self._mark:
            self._mark.write(self.name, number)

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
