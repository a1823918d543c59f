"""The replica of one guest's disks on the secondary.

Disks and memory are always at the same epoch, because the replica thread admits and commits the writes of a part
together with its pages. It then writes them ahead to the journal, and the epoch is acknowledged. The disks thread
applies them to the volumes with sync(), which delays no ack while the volumes keep up (apply_lag.py). An epoch that
exceeds the journal or the memory for it goes to the spool file.

A resync that fits the journal leaves the volumes at their old epoch until it is complete. A larger one is written to
the volumes as it arrives. The memory replica is invalidated first, and an undo log keeps the old epoch bootable.
"""

from __future__ import annotations

import errno
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import chain, islice
from pathlib import Path

from checkpointd.daemon.status import ReplicaDiskStatus
from checkpointd.devices.block.io_stall import PendingCalls, Stall
from checkpointd.devices.block.journal_superblock import (
    AREAS,
    BLOCK,
    DiskState,
    EpochId,
    journal_of,
    mark_of,
    read_superblock,
)
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.block.proof import LossProof
from checkpointd.devices.block.regions import WINDOW, RegionSet, pack_bits
from checkpointd.devices.block.shared_storage import physical_devices
from checkpointd.devices.block.tracking.baseline import region_count
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.native import write_log
from checkpointd.secondary.disk.apply_lag import ApplyLag
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.errors import DiskError, DiskFailedError, JournalFullError, TooLargeError
from checkpointd.secondary.disk.files import (
    DirectFile,
    OverlayFile,
    SpoolFile,
    UndoFile,
    has_log_space,
    make_journal,
    open_exclusively,
    write_journal,
)
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.regions import ResyncTracker
from checkpointd.secondary.disk.resync import RESYNC_BUFFER
from checkpointd.secondary.disk.store import DiskStore
from checkpointd.secondary.disk.stored_state import StoredDiskState, scan_journal
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.disk_records import UnchangedRegion
from checkpointd.util import failpoints
from checkpointd.util.domain_info import DomainInfo, EndReason
from checkpointd.util.errors import BUG_HINT, StateError, VolumeSizeError
from checkpointd.util.parallel import DEPTH_MAX
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import BytesLike, Digester
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE, SyncedDisks
from checkpointd.wire.resync_state import ResumePoint

log = logging.getLogger(__name__)

INLINE_WRITES = 512  # in a part that the server thread admits; the time to sort them can grow with their square
_TOO_SLOW = "The volumes are slower than the guest. The epoch is retried automatically."
_NO_MEMORY = "The memory for disk writes is in use until the next sync. The epoch is retried automatically."

_Confirm = Callable[[Mapping[str, OpenVolume]], object]  # see GuestDisks.begin()


class GuestDisks:
    """The volumes and the journal of one guest. They are open from the start of a session until the guest is started
    here or its replica is dropped.

    Only a job of the replica thread may call the methods, except those in the section for any thread.
    """

    def __init__(
        self,
        uuid: str,
        state_dir: Path,
        area: int,
        budget: Budget,
        find: Callable[[DomainInfo], Mapping[str, Path]],
        *,
        undo_limit: int,
        progressed: Callable[[], object] = lambda: None,
        apply_lag: ApplyLag | None = None,
    ) -> None:
        """Create the guest's disks, without opening them. `area`: the minimum bytes of writes that the journal holds.
        `budget` limits the memory of waiting writes. `find` returns the volumes of the guest's disks on this host, or
        raises HypervisorError. `undo_limit`: the maximum size of the undo log, in bytes. `progressed` is called on the
        writing thread after each write, unless a sync fails.
        """
        self.sync_problem: Problem | None = None  # the error of the last sync()
        # Read errors by disk and offset, until the region is readable again. The guest would get the same error.
        self.unreadable: dict[tuple[str, int], Problem] = {}
        self.volume_problem: Problem | None = None  # the result of the last verify(); cleared by close()
        self.calls = PendingCalls()  # times all I/O to the volumes and the journal
        self.write_aheads = PendingCalls()  # times write_ahead(), which may wait for several of those calls
        self._on_progress = progressed
        self.apply_lag = apply_lag or ApplyLag()
        self._volumes: Mapping[str, DirectFile] = {}  # the open volume of each disk
        self._uuid = uuid
        self._journal = journal_of(state_dir, uuid)
        self.baselines = Baselines(state_dir, uuid)
        self._area = area
        self._undo_limit = undo_limit
        self._undo_lost = ""  # the last value of DiskStore.undo_lost that was logged
        self._name = ""  # the guest's, as of the last session
        self._find = find
        self._memory = Reservation(budget)
        self._sizing = threading.RLock()  # held while `_memory` is resized
        self._store: DiskStore | None = None  # None: nothing is open
        self._stored: StoredDiskState | None = None  # None: the volumes are open, or never were a replica
        self._disks: Mapping[str, int] = {}  # the size of each disk, as of the last session
        self._paths: Mapping[str, Path] = {}  # the volume of each disk
        self._mismatch: Problem | None = None  # the last DiskStore.mismatch that was logged
        self._accepting = True  # False after a failed begin() or a close(): no epoch may be admitted
        self._term = self._epoch = 0  # the session's term, and the epoch in progress
        self._closed = self._seen = 0  # the highest write log epoch among the committed writes, and among all
        self._regions = ResyncTracker({})  # the session's
        self._large_resync = False  # the uncommitted epoch includes a resync of more than the journal holds
        # The session's last resume point, and the last one that holds without the uncommitted writes.
        self._point: ResumePoint | None = None
        self._committed_point: ResumePoint | None = None
        self._error: DiskError | None = None  # what has ended the session; the next one is refused with it
        self._replica: int | None = None  # the committed epoch of the guest's memory that the volumes belong to
        self._merged = False  # they also have writes of the secondary VM, until the next commit
        self.retained_overlay: DiskOverlay | None = None  # see retain()
        self._final_pending: EndReason | None = None  # how the guest has ended, until its last writes are synced
        self._handed_over_epoch: EpochId | None = None  # the result of DiskStore.hand_over(), until the next session

    # ------------------------------------------------------------ for any thread

    def sync(self) -> bool:
        """Flush committed writes to the volumes and to stable storage. On an error, set `sync_problem` and return
        False; the next call resumes at the failed step.
        """
        store = self._store
        if store is None:
            return True
        try:
            store.sync()
        except DiskFailedError as error:
            self.sync_problem = Problem("disk-sync-failed", str(error))
            if store.state is not DiskState.CONSISTENT:
                self._error = error  # resync data is lost, so only a new session helps
            return False
        self.sync_problem = None
        self._resize_reservation(store)
        self._log_overflow(store)
        return True

    @property
    def needs_sync(self) -> bool:
        """Whether sync() may have anything to do: write data, retry after an error, or release memory."""
        store = self._store
        return store is not None and bool(self._memory.size or self.sync_problem or not store.is_synced)

    def _progressed(self) -> None:
        if not self.sync_problem:  # each retry repeats the writes before the one that fails
            self._on_progress()

    @property
    def ack_needs_journal(self) -> bool:
        """Whether the admitted epoch may be acknowledged only after its commit and write_ahead(). Never blocks."""
        store, overlay = self._store, self.retained_overlay
        # The writes of that overlay may be on their way to the overlay log, which the commit must then discard.
        return store is not None and (
            store.commit_needs_journal or not store.is_durable or (overlay is not None and overlay.has_writes)
        )

    def retain(self, overlay: DiskOverlay) -> bool:
        """Keep a secondary VM's overlay until the next commit, even if that VM ends, because an output ack is about to
        depend on it. The VM's base must be the committed epoch. Return whether log_overlay() has to be called before
        that ack. Never blocks.
        """
        self.retained_overlay, store = overlay, self._store
        return overlay.has_unlogged or store is None or not store.is_durable or bool(store.overlay_log.error)

    @property
    def overlay_log_full(self) -> bool:
        store = self._store
        return store is not None and self.retained_overlay is not None and store.overlay_log_full

    @property
    def overlay_log_error(self) -> str:
        """Why the writes of the retained overlay cannot be logged on stable storage; empty if there is no error."""
        store = self._store
        return store.overlay_log.error if store and self.retained_overlay else ""

    @property
    def resync_interrupted(self) -> bool:
        """Whether the volumes were closed during a resync. If so, call poll_superblock() periodically."""
        stored = self._stored
        return self._store is None and stored is not None and stored.state is DiskState.INCONSISTENT

    def poll_superblock(self) -> None:
        """Reread the superblock of the closed journal, to check whether another process, such as a forced failover, has
        ended an interrupted resync of the volumes. If so, update status().
        """
        stored = self._stored
        with suppress(OSError, StateError):  # the next session reports it
            superblock = read_superblock(self._journal)
            if superblock is not None and superblock.state is not DiskState.INCONSISTENT and self._stored is stored:
                self._stored = StoredDiskState(superblock.state, superblock.epoch, superblock.time, superblock.undo)

    def _log_overflow(self, store: DiskStore) -> None:
        reason, logged = store.undo_lost, self._undo_lost
        self._undo_lost = reason
        if reason and reason != logged:
            log.error(
                "%s (%s): the resync of its disks can no longer be rolled back: %s. The disks on this host are "
                "inconsistent until the resync completes. Keep the primary running until then.",
                self._name,
                self._uuid,
                reason,
            )

    def verify(self, depth: int = DEPTH_MAX) -> Problem | None:
        """Check that the open volumes are still the replica: not removed, replaced, shrunk or overwritten by another
        program. Reads `depth` samples at a time, and blocks while the storage does. Sets `volume_problem`.
        """
        store, volumes = self._store, self._volumes
        if store is None:
            return None

        def inspect() -> Problem | None:
            modified = [volume.name for volume in volumes.values() if volume.refresh()]
            return (
                Problem(
                    "volume-modified",
                    f"{modified[0]} was modified by another program.",
                    "Stop that program. To resync the volume, run `checkpointd discard` on the secondary.",
                )
                if modified
                else None
            )

        moved = {volume.name: found for volume in volumes.values() if not (found := volume.is_at_path())}
        try:
            problem = store.verify(inspect, depth)
        except (DiskError, OSError) as error:
            problem = store.mismatch or Problem(
                "volume-check-failed",
                f"Cannot check the guest's volumes: {error}",
                "See `checkpointd runbook volume-check-failed`.",
            )
        for name, found in moved.items():
            how = "removed" if found is None else "replaced"
            problem = Problem(
                "volume-removed" if found is None else "volume-replaced",
                f"{name} was {how} while the secondary used it.",
                "Put the original volume back, or run `checkpointd discard` on the secondary to resync it.",
            )
        if store is not self._store:  # closed meanwhile, so the result is obsolete
            return None
        self.volume_problem = problem
        return problem

    def probe(self) -> Problem | None:
        """Test the storage of each volume without changing data, and return the first problem. Raises OSError."""
        return next(filter(None, (volume.probe() for volume in self._volumes.values())), None)

    @property
    def problem(self) -> Problem | None:
        """The error that the last verify(), sync() or read of a region has found."""
        return self.volume_problem or self.sync_problem or next(iter([*self.unreadable.values()]), None)

    @property
    def stall(self) -> Stall | None:
        """The call to a volume or the journal that hangs, if any."""
        return self.calls.stall()

    @property
    def capacities(self) -> tuple[int, ...]:
        """The size in bytes of each disk's volume at the last verify(), in the order of DomainInfo.disks."""
        return tuple(volume.size for volume in self._volumes.values())

    @property
    def version(self) -> object:
        """A value that changes whenever the volumes are written to, opened or closed."""
        return [(volume, volume.writes) for volume in self._volumes.values()]

    def digests(self, key: Digester, disk: int, first: int, count: int) -> tuple[int, bytes]:
        """Read `count` regions of a disk from `first`, for a RegionsReply. Return the epoch that the volumes had before
        the reads (0: none), and the concatenated digests. Blocks on I/O.
        """
        regions = self._regions
        epoch = synced.number if (synced := self.synced) else 0  # first, because later reads may see later epochs
        found = []
        for region in range(first, first + count):
            span = regions.span(disk, region)
            digest = self._digest(key, *span) if span else IN_MEMORY
            if span:
                regions.reported(disk, region, digest)
            found.append(digest)
        return epoch, b"".join(found)

    def holes(self, disk: int, first: int) -> bytes:
        """Return the packed bitmap of a disk's holes, for up to WINDOW regions from `first`, for a HolesReply. It is
        empty if the holes cannot be determined. Blocks on I/O.
        """
        regions, store, volumes = self._regions, self._store, self._volumes
        span = regions.span(disk, first, WINDOW)
        if store is None or span is None or span[0] not in volumes:
            return b""
        name, offset, length = span
        pending = store.pending(name, offset, offset + length)  # first: all other writes are then on the volume
        try:
            data = volumes[name].data_regions(first, region_count(length))
        except OSError:  # the regions are then read, which reports the error
            return b""
        return pack_bits(regions.report_holes(RegionSet(disk, first, data), pending))

    def _digest(self, key: Digester, disk: str, offset: int, length: int) -> bytes:
        store = self._store
        try:
            content = store.read(disk, offset, length) if store else None
        except DiskError as error:
            self.unreadable[disk, offset] = Problem(
                "volume-unreadable", f"Cannot read MiB {offset >> 20} of the guest's disk {disk}. {error}"
            )
            return UNREADABLE
        self.unreadable.pop((disk, offset), None)
        return IN_MEMORY if content is None else key.digest(content)

    @property
    def journal(self) -> StoredDiskState | None:
        """The state of the volumes according to the open journal. None if the journal is closed, or if an I/O error has
        made its state in memory unreliable. The caller then has to read the file.
        """
        store = self._store
        return store.stored if store and (store.mismatch or store.state is not DiskState.UNKNOWN) else None

    @property
    def store(self) -> DiskStore | None:
        """The open DiskStore, for a drill's snapshot or a learner. None: the volumes are closed."""
        return self._store

    @property
    def are_open(self) -> bool:
        return self._store is not None

    @property
    def paths(self) -> Mapping[str, Path]:
        """The volumes that are open, by disk."""
        return self._paths if self._store else {}

    @property
    def opened(self) -> dict[str, OpenVolume]:
        """The open volume of each disk, whatever its path names now. Raises DiskError."""
        try:
            return {disk: volume.identify() for disk, volume in self._volumes.items()}
        except OSError as error:
            raise DiskError(f"Cannot identify the guest's volumes: {error}. Check the kernel log.") from error

    @property
    def synced(self) -> EpochId | None:
        """The epoch that is synced to the volumes; None: they are inconsistent or closed."""
        store = self._store
        return store.synced if store and store.state is DiskState.CONSISTENT else None

    @property
    def synced_disks(self) -> SyncedDisks | None:
        """The volumes' synced epoch, baselines and resume point, which HELLO_ACK reports so that the primary copies
        only what can differ. None: the guest has no disks.
        """
        store, synced = self._store, self.synced
        if store is None or not self.baselines.session:
            return None
        baselines = self.baselines.current(store)
        return SyncedDisks(self.baselines.session, synced.number if synced else 0, baselines, store.resume)

    @property
    def synced_epoch(self) -> int:
        """The last epoch of the current term that has changed a disk and is synced to the volumes; 0: there is none.

        It can stem from an earlier session, so that a restarted primary receives it even if its guest writes nothing.
        """
        left = self._stored  # the primary waits for the flush at the end of the session
        synced = left.epoch if self._epoch and left and left.state is DiskState.CONSISTENT else self.synced
        return synced.number if synced and synced.term == self._term else 0

    def status(self) -> ReplicaDiskStatus | None:
        """Return what `checkpointd status` shows of the guest's disks here; None: there are none."""
        store, left = self._store, self._stored
        if store is not None:
            copying = store.state is not DiskState.CONSISTENT
            return ReplicaDiskStatus(
                state=str(store.state),
                epoch=store.synced.number or None,
                time=store.time or None,
                bytes=sum(self._disks.values()),
                resynced_bytes=self._resync_progress if copying else None,
                journal_used=store.fill,
                undo_log=str(store.undo),
            )
        if left is None:
            return None
        epoch, when = left.epoch.number or None, left.time or None
        return ReplicaDiskStatus(state=str(left.state), epoch=epoch, time=when, undo_log=str(left.undo))

    @property
    def _resync_progress(self) -> int:
        """The bytes of the disks that are known to be in sync."""
        return sum(self._disks.values()) - self._regions.missing_bytes

    # ------------------------------------------------------------ a session

    def load_stored_state(self, name: str, volumes: Mapping[str, str]) -> None:
        """Read the state in which an earlier process has left the volumes of the guest `name`, so status() shows it."""
        with suppress(OSError):  # the next session reports it
            if found := scan_journal(self._journal, volumes):
                self._stored = found
                self._log_mismatch(name, found.mismatch)

    def _log_mismatch(self, name: str, mismatch: Problem | None) -> None:
        if mismatch and mismatch != self._mismatch:
            log.warning(
                "%s (%s): %s The guest cannot be started from its disks here. See `checkpointd runbook "
                "volume-overwritten`.",
                name,
                self._uuid,
                mismatch,
            )
        self._mismatch = mismatch

    def begin(
        self,
        info: DomainInfo,
        term: int,
        first_epoch: int,
        proof: LossProof,
        *,
        untouched: bool = True,
        booted: bool = False,
        confirm: _Confirm = lambda volumes: None,
        approve: Callable[[bool], object] = lambda mismatch: None,
    ) -> None:
        """Open the volumes for a session, unless they are open. `proof` shows that their present data may be
        overwritten. Raises VolumeError unless it covers them, and StateError or HypervisorError for other failures.

        `untouched`: only the secondary has written to the volumes since the last session; otherwise the journal is
        reset, and they need a resync. `booted`: the guest last ran from them, so that resync keeps an undo log.
        `confirm` and `approve` may raise to refuse the session. `confirm` gets the open volumes before the journal is
        replayed or reset. `approve` is called after that and before any data is overwritten. Its argument is true if a
        volume does not match the journal.
        """
        self._accepting = False
        if self._error:
            error, self._error = self._error, None
            self.close()
            raise DiskFailedError(str(error))
        with self.calls.timing("the guest's volumes"):
            paths = self._find(info) if info.disks else {}  # a rebooted guest may have other volumes
        reopen = self._store is None or not untouched or (info.disks, paths) != (self._disks, self._paths)
        if reopen:
            self.close()
            self._disks, self._paths = info.disks, paths
        if reopen and info.disks:
            self._resize_journal()
            store = self._store = self._open(info, paths, proof, confirm, untouched=untouched, booted=booted)
            try:
                self._log_mismatch(info.name, store.mismatch)
                approve(store.mismatch is not None)
                self._resize(store, info.disks)
            except BaseException:
                self.close()
                raise
        else:
            for opened in self.opened.values():
                proof.require(opened.path, opened.source)
            confirm(self.opened)
            approve(False)
        self._term, self._epoch = term, 0
        self._closed = self._seen = 0
        self._large_resync = False
        self._handed_over_epoch = self._final_pending = None
        self.unreadable.clear()
        self._name, self._point, self._committed_point = info.name, None, None
        resume = self._store.resume if self._store else None
        self._regions = ResyncTracker(info.disks, resume.known if resume and not self.synced else 0)
        if self._store is not None:
            self._stored = None
            self._store.discard_admitted()
            self._resize_reservation(self._store)
            self.baselines.begin(self._store, info.disks, paths, EpochId(term, first_epoch))
        self._accepting = True

    def refuse(self) -> None:
        """Admit no epoch until the next begin(), because the session may not write to the volumes."""
        self._accepting = False

    @property
    def locks(self) -> tuple[threading.RLock, ...]:
        """The locks that admit() and commit() take after reserve_in_memory()."""
        return (self._sizing, self._store.lock) if self._store else ()

    def reserve_in_memory(self, frames: Sequence[BytesLike]) -> bool:
        """Reserve memory for the disk writes in `frames`, an epoch's last part, so that the server thread itself can
        admit and commit it. Return True only if admit() and commit() will then be short, and access no file. The caller
        holds `locks` until admit() has returned.
        """
        if (store := self._store) is None:
            return True
        if self._regions.missing_bytes:
            return False
        if not frames:
            return store.is_quick_for(0, 0)
        records = chain.from_iterable(write_log.extents(memoryview(frame)) for frame in frames)
        count, size = len([*islice(records, INLINE_WRITES + 1)]), sum(map(len, frames))
        is_quick = count <= INLINE_WRITES and store.is_quick_for(count, size) and not self.apply_lag.is_behind
        return is_quick and self._resize_reservation(store, size)

    def admit(
        self,
        epoch: int,
        frames: Sequence[BytesLike],
        unchanged: Sequence[UnchangedRegion] = (),
        point: ResumePoint | None = None,
        resync: Sequence[RegionSet] = (),
        holes: Sequence[RegionSet] = (),
        *,
        final: bool,
        no_replica: bool,
    ) -> None:
        """Accept the writes of a part before it is acknowledged, so that its commit cannot fail. `unchanged`,
        `holes`: the regions that the primary omits. `point`: the part's resume point; None: the previous one holds.
        `resync`: the regions of a resync that starts with this part. `no_replica`: there is no memory replica whose
        epoch the volumes must keep.

        Raises JournalFullError: retry while sync() makes progress.
        TooLargeError: retry once the memory replica is invalidated.
        DiskError: the volumes have failed, the received data is invalid, or a final part leaves a resync incomplete.
        """
        if not self._accepting:
            raise DiskFailedError(
                "Cannot accept the epoch: the secondary has not opened the guest's disks. See the earlier error in "
                "the secondary's log."
            )
        store = self._store
        if store is None:
            return
        self._epoch = epoch
        if failure := self._error or self.volume_problem:
            raise DiskFailedError(str(failure))
        self._point, self._committed_point = point or self._point, self._committed_point or point
        copying = bool(resync or self._regions.missing_bytes)
        try:
            if point:
                self._regions.check(point)
            if resync:
                self.baselines.inheritance.will_resync()
                self._regions.announced(resync, self.baselines.current(store))
            for region in unchanged:
                self._regions.unchanged(*region)
            for regions in holes:
                self._regions.skipped_holes(regions)
            if store.state is not DiskState.CONSISTENT:
                raise TooLargeError(
                    "The volumes are inconsistent. The resync is written directly to them; no action is needed."
                )
            if no_replica and not final and store.waiting > RESYNC_BUFFER and self._undo_limit >= self._area:
                raise TooLargeError(
                    "The resync is written directly to the volumes, so that it can be resumed. No action is needed."
                )
            if frames or self._regions.missing_bytes:
                self._large_resync |= self._regions.missing_bytes > self._area
                self._admit_writes(store, frames, final=final, no_replica=no_replica)
        except TooLargeError:
            if store.error:  # verify() is invalidating the volumes on another thread, so no space would help
                raise DiskFailedError(str(store.error)) from None
            if not no_replica:
                raise
            self._write_resync(store, frames, final=final, copying=copying)
        except DiskError as error:
            self._error = error
            raise
        failpoints.point("disk.admitted")

    def commit(self, epoch: int) -> None:
        """Add the admitted writes to the replica. They are durable after write_ahead()."""
        if self._store is not None:
            self._store.commit(EpochId(self._term, epoch))
            self.baselines.inheritance.commit()
            self._replica, self._closed, self._merged = epoch, self._seen, False
            self._committed_point, self.retained_overlay = self._point, None
            self._large_resync = False

    def write_ahead(self) -> bool:
        """Write the committed epochs to the journal, and sync it. Return False if the journal is full until the next
        sync(), or the volumes are closed or no longer a replica. Raises DiskFailedError.
        """
        with self.write_aheads.timing(str(self._journal)):
            return self._store is not None and self._store.write_ahead()

    def log_overlay(self) -> bool:
        """Make the secondary VM's disk writes up to the last retain() durable, and return whether that has succeeded.
        If a later epoch was committed since, make that durable instead. `overlay_log_error` or the next sync() reports
        an error.
        """
        store, overlay = self._store, self.retained_overlay
        try:
            return store.log_overlay(overlay) if store and overlay and overlay.base is store else self.write_ahead()
        except DiskFailedError:
            return False

    def _admit_writes(self, store: DiskStore, frames: Sequence[BytesLike], *, final: bool, no_replica: bool) -> None:
        """Keep the writes of a part in memory, or else in the spool file. Raises JournalFullError if the part must be
        retried later, TooLargeError if it needs a direct resync, and DiskError.
        """
        if self.apply_lag.must_wait(final=final):
            raise JournalFullError(_TOO_SLOW)
        size = sum(map(len, frames))
        # A resync may be as large as the disks, so it is written to the volumes directly.
        may_spool = not no_replica and not (self._large_resync and store.admitted_bytes + size > self._area)
        if not (may_spool and store.is_spooling):
            try:
                self._reserve(store, size)
                self._account(store.admit, self._writes(frames), final=final)
            except JournalFullError:
                if not (may_spool and store.has_committed_spool):  # the memory is not freed before that is applied
                    raise
            except TooLargeError:
                if not may_spool:
                    raise
            else:
                return
        if store.has_committed_spool and self.sync_problem:  # the file must not grow behind a volume that has failed
            raise JournalFullError(_TOO_SLOW)
        self._account(store.spool, self._writes(frames), final=final)
        self._resize_reservation(store)

    def _write_resync(self, store: DiskStore, frames: Sequence[BytesLike], *, final: bool, copying: bool) -> None:
        """Queue a part's writes for a direct resync, which bypasses the journal, and start that resync if necessary.
        The final part completes it, and so makes the volumes consistent. `copying`: regions were missing before this
        part. The part with the last of them empties the queue, so that no client waits for that at the final part.
        """
        reserved = self._resize_reservation(store, sum(map(len, frames)))
        if store.unsynced and not reserved:
            raise JournalFullError(_NO_MEMORY)
        try:
            writes = self._writes(frames)
            if store.state is DiskState.CONSISTENT:
                store.sync()
                self.baselines.will_resync(store, self._paths)
            if store.state is not DiskState.INCONSISTENT:
                store.begin_resync(self._committed_point)
            self.baselines.will_write(writes.spans())
            self._account(lambda new: store.queue_resync(new, self._point), writes, final=final)
            if not reserved or (copying and not self._regions.missing_bytes):
                store.sync()  # without a reservation, these writes may not wait in memory
            if final:
                store.finish_resync(EpochId(self._term, self._epoch))
                self.baselines.resynced()
        except DiskError as error:
            self._error = error
            raise
        finally:
            self._resize_reservation(store)

    def _account(self, accept: Callable[[WriteSet], None], writes: WriteSet, *, final: bool) -> None:
        """Call `accept(writes)` to store a part's disk writes, and then count them toward the resync's progress. Raises
        DiskError if a `final` part leaves a region of the resync missing.
        """
        spans = [*writes.spans()] if self._regions.missing_bytes else []
        self.baselines.inheritance.will_write(writes)
        accept(writes)
        self._regions.written(spans)
        if final and self._regions.missing_bytes:
            raise DiskError(
                f"The resync of the guest's disks ended after {self._resync_progress} of {sum(self._disks.values())} "
                f"bytes. {BUG_HINT}"
            )

    def _writes(self, frames: Sequence[BytesLike]) -> WriteSet:
        """Return a copy of the writes in a part's verified frames, so that the frames can be freed. Raises DiskError if
        a write belongs to an epoch that is already committed.
        """
        writes, numbers = WriteSet(), {disk: number for number, disk in enumerate(self._disks)}
        for frame in frames:
            for disk, number in numbers.items():
                if (epochs := writes.add_records(disk, number, frame)) is None:
                    continue
                if epochs[0] <= self._closed:
                    raise DiskError(
                        f"A write to {disk} arrived after the epoch that it belongs to. The secondary's disks may be "
                        f"corrupt. {BUG_HINT}"
                    )
                self._seen = max(self._seen, epochs[1])
        return writes

    # ------------------------------------------------------------ memory

    def _reserve(self, store: DiskStore, more: int) -> None:
        """Reserve memory for `more` bytes of received writes. If there is not enough, raise JournalFullError if a
        sync() will free some, and otherwise TooLargeError. Writes never wait for the memory of other guests, whose
        volumes may have failed.
        """
        if self._resize_reservation(store, more):
            return
        if store.unsynced:
            raise JournalFullError(_NO_MEMORY)
        raise TooLargeError(
            "The resync of the guest's disks does not fit in memory. The guest is unprotected while it is written "
            "directly to the volumes. No action is needed."
        )

    def _resize_reservation(self, store: DiskStore, more: int = 0) -> bool:
        """Resize this guest's memory reservation to the bytes of writes that wait in `store`, plus `more`. Return False
        if the budget that all guests share is exhausted.
        """
        with self._sizing:
            return self._memory.resize(store.waiting + more if store is self._store else 0)

    # ------------------------------------------------------------ the secondary VM

    def overlay(self) -> DiskOverlay | None:
        """Return an empty disk overlay for a secondary VM, which the caller closes. None: the guest has no disks.
        Raises OSError, and StateError if the volumes are not at a checkpoint or the VM's writes could not be logged.
        """
        if not self._disks:
            return None
        if self._store is None or self._replica is None or self._merged:
            raise DiskError("The disks are not at a checkpoint, so the secondary VM cannot start. It is retried.")
        if not has_log_space(self._journal.parent):
            raise DiskError(f"{self._journal.parent} has no space for the overlay log. Free some space there.")
        return self._store.overlay()

    def merge(self, overlay: DiskOverlay) -> None:
        """Write the overlay of a drained or ended secondary VM to the volumes and to stable storage. The VM's base
        must be the committed epoch. Discards the primary's uncommitted writes, and admits none until the next begin().

        Raises StateError. May be called again, after an error or after hand_over().
        """
        store, checkpoint = self._store, self._replica
        if self._handed_over_epoch is not None or (store is not None and store.state is DiskState.IN_USE):
            return
        if store is None or checkpoint is None or overlay.base is not store:
            raise DiskError(
                "The volumes were closed while the secondary VM used them. The guest is not started. See "
                "`checkpointd runbook promotion-failed`."
            )

        def will_merge(layers: list[WriteSet]) -> None:
            self.baselines.will_merge(store, checkpoint, layers)
            self._merged = True

        self._accepting = False
        store.merge(overlay, will_merge)
        self._resize_reservation(store)

    # ------------------------------------------------------------ failover and end of session

    def sync_for_failover(self, epoch: int | None, *, merged: bool = False) -> EpochId | None:
        """Flush all committed writes before the guest is started from `epoch`. Return the last epoch that has changed
        the volumes; None: the guest has no disks. Raises StateError.

        `merged`: the failover continues the secondary VM. Otherwise volumes with its merged overlay are refused.
        """
        if not self._disks:
            return None
        if self._merged and not merged:
            raise StateError(
                f"The disks have writes of the secondary VM, so the guest cannot resume from epoch {epoch}. It can be "
                "booted from them. See `checkpointd runbook promotion-failed`."
            )
        if self._replica != epoch:
            raise StateError(
                f"The disks are not at epoch {epoch} of the guest's memory. The guest is not started. See "
                "`checkpointd runbook promotion-failed`."
            )
        return self._store.sync() if self._store else self._handed_over_epoch

    def start_change_logs(self) -> None:
        """Start the change logs of the synced volumes, without which the start gate refuses a boot. A failover calls
        this before its claim, so that the guest can still boot if this host becomes the owner and then crashes before
        hand_over().
        """
        if self._store is not None:
            self.baselines.start_change_logs(self._store, self._paths)

    def hand_over(self) -> None:
        """Mark the volumes as in use by the guest, and close them. Call this immediately before each attempt to start
        the guest. It may be repeated after an error, and does nothing once it has succeeded. Raises StateError.
        """
        if problem := self.verify():
            raise DiskError(str(problem))
        if self._store is not None:
            epoch, self._handed_over_epoch = self._replica, self._store.hand_over()
            self.start_change_logs()
            self.close()
            self._replica = epoch

    def end(self, ended: EndReason | None = None) -> bool:
        """Sync and close the volumes, because the replica will not be promoted. Raises StateError.

        `ended`: the guest has shut down, and all of its writes after the last epoch were received. They are then
        committed too, unless a resync is incomplete. After an error the volumes stay open, and the next call retries.

        Returns whether the volumes have the guest's final state. They do not if the guest was saved or migrated,
        because it may continue to write elsewhere.
        """
        store = self._store
        if store is None:
            return False
        # A missing volume may come back intact. A copy that has replaced it cannot be trusted.
        if (problem := self.verify()) and any(volume.is_at_path() is False for volume in self._volumes.values()):
            with suppress(DiskError):  # the next session detects the replacement by its samples
                store.invalidate(problem)
        last = EpochId(self._term, max(self._epoch, store.committed.number))
        if ended and self._regions.missing_bytes:
            log.error(
                "%s (%s): the guest has ended with %d bytes of its disks out of sync. Its last writes are missing on "
                "this host. Start the guest on its primary's host, and protect it again.",
                self._name,
                self._uuid,
                self._regions.missing_bytes,
            )
            ended = None
        copied = store.state is DiskState.INCONSISTENT
        if ended and (store.state is DiskState.CONSISTENT or copied):
            self._final_pending = ended
        try:
            if ended and copied:
                store.finish_resync(last)
                self.baselines.resynced()
            elif ended and self._final_pending:
                store.commit(last)
            store.sync(final=True)
            if store.state is DiskState.CONSISTENT:
                for disk, volume in self.opened.items():
                    with self.calls.timing(str(volume.path)):
                        extents = (each[:2] for each in store.stored.samples.of(disk))
                        self.baselines.close_replica(disk, volume.source, extents)
                self.baselines.store_inheritance(store)
            final, self._final_pending = self._final_pending not in (None, EndReason.MOVED), None
        finally:
            if self._final_pending is None:
                self.close()
        return final

    def close(self) -> None:
        """Close all files. Committed writes that are neither synced nor in the journal are lost."""
        store, self._store = self._store, None
        self._volumes, self.volume_problem = {}, None
        if store is not None:
            self._stored = store.stored
            store.close()
        self.apply_lag.close()
        with self._sizing:
            self._memory.release()
        self._replica = self.retained_overlay = None
        self.baselines.inheritance.clear()
        self._accepting = False
        self.sync_problem = None
        self.unreadable.clear()  # no read could, so the storage would count as failed even after its repair

    # ------------------------------------------------------------ files

    def _resize(self, store: DiskStore, sizes: Mapping[str, int]) -> None:
        """Set the disks' sizes for a new session, and grow raw files that are too small. Call this after the store has
        checked the volumes, because growing would hide that a file was truncated. Raises StateError.
        """
        for disk, volume in self._volumes.items():
            if volume.size < sizes[disk]:
                if store.mismatch:
                    store.begin_resync()  # otherwise the next process could mistake the regrown file for the old epoch
                try:
                    volume.grow(sizes[disk])
                except OSError as error:
                    raise StateError(
                        f"Cannot grow {volume.name} to {sizes[disk]} bytes: {error.strerror}. Grow the volume, or free "
                        "space on its storage."
                    ) from error
        store.resize(sizes)

    def _resize_journal(self) -> None:
        """Apply a changed --disk-journal. An error is only logged, because the old size still protects the guest."""
        try:
            _resize_journal(self._journal, self._area, self.calls)
        except OSError as error:
            log.warning(
                "Cannot apply --disk-journal to %s: %s. It keeps its size. To retry, restart the secondary.",
                self._journal,
                error.strerror,
            )

    def _open(
        self,
        info: DomainInfo,
        paths: Mapping[str, Path],
        proof: LossProof,
        confirm: _Confirm,
        *,
        untouched: bool,
        booted: bool = False,
    ) -> DiskStore:
        """Open the journal and the volumes exclusively, replay or reset the journal, and return their DiskStore. The
        arguments are those of begin(). Raises StateError, VolumeError.
        """
        with ExitStack() as undo:
            volumes = {}
            for disk, size in info.disks.items():
                volume = undo.enter_context(
                    closing(open_exclusively(paths[disk], f"the guest's disk {disk}", self.calls))
                )
                proof.require(paths[disk], volume.identify().source)
                if volume.size < size and not volume.is_raw_file:
                    raise VolumeSizeError.of(volume.name, volume.size, disk, size)
                volumes[disk] = volume
            try:
                make_journal(self._journal, self._area)
            except OSError as error:
                raise StateError(
                    f"Cannot create the journal {self._journal} of {2 * self._area >> 20} MiB: {error.strerror}. Free "
                    "space there, or set a smaller --disk-journal."
                ) from error
            journal = undo.enter_context(
                closing(open_exclusively(self._journal, "the journal of the guest's disks", self.calls))
            )
            undo_file = undo.enter_context(closing(UndoFile(self._journal, self._undo_limit, self.calls)))
            overlay_file = undo.enter_context(closing(OverlayFile(self._journal, self.calls)))
            spool_file = undo.enter_context(closing(SpoolFile(self._journal, self.calls)))
            confirm({disk: volume.identify() for disk, volume in volumes.items()})
            store = DiskStore(
                journal,
                volumes,
                undo_file,
                overlay_file,
                spool_file,
                untouched=untouched,
                booted=booted,
                mark=mark_of(self._journal),
                progressed=self._progressed,
                apply_lag=self.apply_lag,
                will_replay=self.baselines.will_replay,
            )
            undo.pop_all()
        self._volumes = volumes
        with self.calls.timing("the guest's volumes"), suppress(OSError):  # verify() reports a volume that is gone
            self.apply_lag.open(chain.from_iterable(map(physical_devices, paths.values())))
        return store


def _resize_journal(path: Path, area: int, calls: PendingCalls) -> None:
    """Atomically replace a closed journal, if there is one, by a copy whose two areas for batches have at least `area`
    bytes each. Raises StateError and OSError, also if stored writes do not fit. A crash leaves a valid journal of
    either size.
    """
    area = -(-area // BLOCK) * BLOCK
    if not path.exists() or path.stat().st_size == AREAS + 2 * area:
        return
    with closing(DirectFile(path, calls)) as old:
        journal = Journal(old)
        batches = journal.read_batches()
        # The overlay log may become one batch, in which each of its extents can split another.
        overlay_log = path.with_suffix(f".{OverlayFile.kind}")
        logged = 2 * overlay_log.stat().st_size if overlay_log.exists() else 0
        if area < min(journal.area, max(logged, *(at.offset + batch.length for at, batch in batches), 0)):
            raise OSError(errno.EFBIG, "the stored writes do not fit the new size")
        moved = (
            (AREAS + at.area * area + at.offset, old.read(journal.offset_of(at), batch.length)) for at, batch in batches
        )
        with calls.timing(str(path)):
            write_journal(path, area, chain([(0, old.read(0, AREAS))], moved))
