"""Determines the baselines of a guest's volumes on the secondary (checkpointd/devices/block/tracking/baseline.py), and
maintains their change logs.

A consistent replica equals one sync point, and needs no bitmap. Its journal names the epoch by term and number;
the file UUID.sessions beside it translates that into the session's identifier. Any other volume has a baseline only if
it has a valid change log, as the old primary's has after a failover, and as a replica has during a resync.

After a disk overlay was merged, the journal still names the same epoch. The merged regions are recorded in the same
file as the sessions, so no process can read the sync point and miss these regions. The file also has the inherited
bitmaps (inheritance.py) of closed volumes.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, NamedTuple, TypeAlias

from checkpointd.devices.block import geometry
from checkpointd.devices.block.journal_superblock import DiskState, EpochId, UndoState, journal_of
from checkpointd.devices.block.tracking.baseline import (
    REGION_BYTES,
    Baseline,
    SyncPoints,
    compress,
    decompress,
    mark,
    region_count,
    resized,
)
from checkpointd.devices.block.tracking.change_log import ChangeLog, clean_samples
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap, peer_of
from checkpointd.devices.block.tracking.write_evidence import (
    INTACT,
    MODIFIED,
    NO_EVIDENCE,
    Integrity,
    VolumeEvidence,
    after_error,
)
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk import earlier_layouts
from checkpointd.secondary.disk.errors import DiskFailedError
from checkpointd.secondary.disk.inheritance import Inheritance
from checkpointd.secondary.disk.store import DiskStore
from checkpointd.secondary.disk.stored_state import StoredDiskState, recent_writes
from checkpointd.util import atomic, codec, state_file

log = logging.getLogger(__name__)


class SessionRange(NamedTuple):
    """The epochs that one session has sent: those of `term`, from `first` until the next session starts."""

    identifier: str
    term: int
    first: int


_Bitmap: TypeAlias = Annotated[bytes, codec.EncodedAs(bytes, compress, decompress)]


@codec.serializable
@dataclass(frozen=True, slots=True)
class _Merge:
    """The regions in which a merged disk overlay may have changed the volumes."""

    synced: EpochId  # valid while the journal names this epoch. A later one comes with a resync of these regions
    checkpoint: int  # the epoch of the guest's memory that the volumes no longer belong to
    dirty: dict[str, _Bitmap]  # by disk


@codec.serializable
@dataclass(frozen=True, slots=True)
class _Inherited:
    synced: EpochId  # valid while the journal names this epoch
    bitmaps: dict[str, tuple[PeerBitmap, ...]]  # by disk; without the regions of a later merge


@codec.serializable
@dataclass(frozen=True, slots=True)
class _SessionsFile:
    store: str  # DiskStore.name
    sessions: list[SessionRange]  # newest first
    merge: _Merge | None = None
    inherited: _Inherited | None = None

    def merged(self, synced: EpochId, disk: str, size: int) -> bytes:
        """Return the regions of a disk of `size` bytes that a merged overlay has changed since the epoch `synced`, as
        one byte for each region.
        """
        dirty = self.merge.dirty.get(disk, b"") if self.merge and self.merge.synced == synced else b""
        return dirty[: region_count(size)].ljust(region_count(size), b"\0")


def sync_point(sessions: Iterable[SessionRange], epoch: EpochId) -> SyncPoints | None:
    """Return the sync point of an epoch; None: its session is unknown. `sessions`: newest first. Pure."""
    session = _session_of(sessions, epoch)
    return SyncPoints(session.identifier, epoch.number, epoch.number) if session else None


def with_session(sessions: list[SessionRange], new: SessionRange, stored: Iterable[EpochId]) -> list[SessionRange]:
    """Return the session list to store when the session `new` starts: `new`, followed by each of `sessions` that has
    sent one of the `stored` epochs. Pure.

    A primary whose state directory was restored can repeat epoch numbers. If the range of `new` would include a stored
    epoch, the result is only `new`, starting after that epoch. The repeated numbers then belong to no session.
    """
    epochs = [*stored]
    repeated = [epoch.number for epoch in epochs if _session_of([new], epoch)]
    if repeated:
        return [new._replace(first=max(repeated) + 1)]
    return [new, *(old for old in sessions if any(_session_of(sessions, epoch) == old for epoch in epochs))]


def _session_of(sessions: Iterable[SessionRange], epoch: EpochId) -> SessionRange | None:
    return next((each for each in sessions if each.term == epoch.term and each.first <= epoch.number), None)


def _new_session(store: DiskStore) -> str:
    """Return a new random session identifier. Its prefix identifies the journal, so that a later process can recognize
    the sessions of this replica.
    """
    return peer_of(store.name) + os.urandom(8).hex()


class Baselines:
    """Tracks for one guest's volumes which sync point each equals, and in which regions it may differ, so that a resync
    can skip the rest. Only the replica thread may call the methods, except current() and evidence().
    """

    def __init__(self, state_dir: Path, uuid: str) -> None:
        self.session = ""  # the identifier of the current session, set by begin()
        self.inheritance = Inheritance()
        self._uuid = uuid
        self._journal = journal_of(state_dir, uuid)
        self._path = self._journal.with_suffix(".sessions")
        self._state_dir = state_dir
        self._stored = _SessionsFile("", [])  # as of the last begin() or will_merge()
        self._sizes: Mapping[str, int] = {}
        self._reported: dict[int, Baseline] = {}  # from the change logs as of begin(), by disk number
        self._dirty: dict[str, bytearray] = {}  # the bitmap in each change log that a resync has to maintain

    def begin(self, store: DiskStore, sizes: Mapping[str, int], paths: Mapping[str, Path], first: EpochId) -> None:
        """Store a new session whose first epoch is `first`, and load the baselines of volumes that are not a consistent
        replica from their change logs. Call this before the session writes anything. Raises DiskFailedError.
        """
        self.session, self._sizes, self._reported, self._dirty = _new_session(store), sizes, {}, {}
        with self._errors():
            old = self._load(store)
            sessions = with_session(old.sessions, SessionRange(self.session, *first), (store.synced, store.committed))
            self._store(replace(old, sessions=sessions, inherited=None))
            self.inheritance.begin(sizes)
            for number, (disk, size) in enumerate(sizes.items()):
                if store.state is DiskState.CONSISTENT or store.mismatch:
                    self._log(disk).remove()
                elif baseline := self._log(disk).reopen(paths[disk]):
                    self._reported[number] = baseline._replace(dirty=resized(baseline.dirty, region_count(size)))
                    self._dirty[disk] = bytearray(self._reported[number].dirty)

    def current(self, store: DiskStore) -> dict[int, Baseline]:
        """Return the volumes' baselines for HELLO_ACK, by disk number. A disk without a known baseline is omitted."""
        if store.state is not DiskState.CONSISTENT:
            return self._reported
        stored, synced = self._stored, store.synced
        sessions = stored.sessions
        point = sync_point(sessions, synced)
        # Pending writes of another session may be another primary's.
        if point is None or (
            store.unsynced and _session_of(sessions, store.committed) != _session_of(sessions, synced)
        ):
            return {}
        return {n: Baseline((point,), stored.merged(synced, *disk)) for n, disk in enumerate(self._sizes.items())}

    def will_resync(self, store: DiskStore, paths: Mapping[str, Path]) -> None:
        """Start change logs for a consistent, synced replica that a resync is about to overwrite. They limit what the
        next resync has to copy, even if this one is interrupted and the guest restarts. Raises DiskFailedError.
        """
        self.start_change_logs(store, paths)
        with self._errors():
            for disk, size in self._sizes.items():
                if baseline := self._log(disk).reopen(paths[disk]):
                    self._dirty[disk] = bytearray(resized(baseline.dirty, region_count(size)))
        self.will_write(store.admitted)

    def will_write(self, spans: Iterable[tuple[str, int, int]]) -> None:
        """Mark the regions that a resync is about to write as dirty in the change logs. `spans` has the disk, start and
        end of each write, in bytes. Raises DiskFailedError.
        """
        changed = {disk for disk, start, end in spans if disk in self._dirty and mark(self._dirty[disk], start, end)}
        with self._errors():
            for disk in changed:
                self._log(disk).mark(bytes(self._dirty[disk]))

    def store_baseline(self, disk: str, volume: Path, baseline: Baseline) -> None:
        """Store a new baseline in the change log of an inconsistent volume, as a learner does at each sync point. The
        clean regions must be on stable storage. Drops the inherited bitmaps. Raises DiskFailedError.
        """
        self.inheritance.clear()
        with self._errors():
            self._log(disk).rebase(volume, baseline)
        dirty = resized(baseline.dirty, region_count(self._sizes[disk]))
        self._reported = {**self._reported, [*self._sizes].index(disk): baseline._replace(dirty=dirty)}
        self._dirty[disk] = bytearray(dirty)

    def will_roll_back(self, disks: Iterable[str]) -> None:
        """Remove the sync points from the change logs of these disks, before the undo log is applied. The rollback also
        restores regions that store_baseline() has marked clean. Raises DiskFailedError.
        """
        with self._errors():
            for disk in disks:
                self._log(disk).drop_points()

    def close_change_logs(self, paths: Mapping[str, Path]) -> None:
        """Close the change logs of these inconsistent volumes, so that any later write invalidates their baselines."""
        for disk, path in paths.items():
            with suppress(OSError, ValueError):  # the evidence is then the same as after a crash
                self._log(disk).close(path)

    def close_replica(self, disk: str, volume: Path, extents: Iterable[tuple[int, int]]) -> None:
        """Store the stamp of a replica's volume that is being closed, and samples of its `extents` (offset and length),
        so that a later write by another program is detected. An error is only logged.
        """
        try:
            self._log(disk).close_replica(volume, extents)
        except OSError as error:
            log.warning(
                "%s: Cannot start a change log for the disk %s: %s. Its volume is verified only by samples, or not at "
                "all if the disk was removed. Check the free space of --state-dir.",
                self._uuid,
                disk,
                error.strerror,
            )

    def will_replay(self, disks: Iterable[str]) -> None:
        """Remove the change logs of these disks before the journal is replayed. Their stamps would otherwise show the
        replay as a modification by another program. Raises DiskFailedError.
        """
        with self._errors():
            for disk in disks:
                self._log(disk).remove()

    def store_inheritance(self, store: DiskStore) -> None:
        """Save the inherited bitmaps in the file UUID.sessions, before synced, consistent volumes are closed. An error
        is only logged.
        """
        bitmaps = {disk: self.inheritance.bitmaps(disk) for disk in self._sizes}
        try:
            if any(bitmaps.values()):
                self._store(replace(self._stored, inherited=_Inherited(store.synced, bitmaps)))
        except OSError as error:
            log.warning(
                "Cannot update %s: %s. If the guest starts on this host, a resync to a third host compares the entire "
                "disk. Check the free space of --state-dir.",
                self._path,
                error.strerror,
            )

    def will_merge(self, store: DiskStore, checkpoint: int, layers: Iterable[WriteSet]) -> None:
        """Store the regions of a disk overlay's `layers` as dirty in the file UUID.sessions, before they are merged
        into the synced volumes. `checkpoint` is the memory epoch to which the volumes belong. If that file cannot be
        written, it is removed with its sync points, so this needs no free space. Raises DiskFailedError.
        """
        self.will_replay(store.sizes)
        with self._errors():
            old = self._stored if self.session else self._load(store)
        dirty = {disk: bytearray(old.merged(store.synced, disk, size)) for disk, size in store.sizes.items()}
        for layer in layers:
            self.inheritance.will_write(layer)
            for disk, start, end in layer.spans():
                mark(dirty[disk], start, end)
        merge = _Merge(store.synced, checkpoint, {disk: bytes(bitmap) for disk, bitmap in dirty.items()})
        try:
            self._store(replace(old, merge=merge))
        except OSError as error:
            with self._errors():
                atomic.remove(self._path.parent, self._path.name)
            self._stored = _SessionsFile(store.name, [])
            log.warning(
                "Cannot record the secondary VM's writes in %s: %s. The failover continues, and the next resync "
                "compares the entire disk. Check the free space of --state-dir.",
                self._path,
                error.strerror,
            )

    def resynced(self) -> None:
        """Remove the change logs after a complete resync, because the journal now describes the volumes. Raises
        DiskFailedError.
        """
        with self._errors():
            for disk in self._dirty:
                self._log(disk).remove()
        self._reported, self._dirty = {}, {}

    def start_change_logs(self, store: DiskStore, paths: Mapping[str, Path]) -> None:
        """Start the change logs of synced volumes that are about to stop being a replica. Call this again after
        DiskStore.hand_over(). An error is only logged, so that it cannot prevent a failover.
        """
        stored = _SessionsFile(store.name, [])
        with suppress(OSError):  # without that file, the next resync compares the entire disk
            stored = self._load(store)
        try:
            point = sync_point(stored.sessions, store.synced) if store.undo is UndoState.NONE else None
            points = (point or SyncPoints(_new_session(store), 0, 0),)  # no other volume shares the latter
            for disk, path in paths.items():
                size = store.sizes[disk]
                merged = stored.merged(store.synced, disk, size)
                # A short last region is left out, and so is dirty: it changes if the disk grows.
                baseline = Baseline(points, merged[: size // REGION_BYTES])
                peers = self._inherited(store, stored, disk, merged) if point else ()
                samples = store.stored.samples.of(disk)
                self._log(disk).reset(path, baseline, samples, peers, closed=store.state is DiskState.IN_USE)
        except OSError as error:
            log.warning(
                "Cannot start a change log: %s. The next resync compares the entire disk, and a boot from it may be "
                "refused. Check the free space of --state-dir.",
                error,
            )

    def _inherited(self, store: DiskStore, stored: _SessionsFile, disk: str, merged: bytes) -> tuple[PeerBitmap, ...]:
        if store.unsynced:
            return ()
        if stored.inherited is None or stored.inherited.synced != store.synced:
            return self.inheritance.bitmaps(disk)
        try:  # also without a merge, because the file has no checksum
            return tuple(each.including(merged) for each in stored.inherited.bitmaps.get(disk, ()))
        except ValueError:
            return ()

    def dirty_regions(self, journal: StoredDiskState, disk: str, size: int, *, in_session: bool) -> dict[str, int]:
        """Return {session ID: count}: the session of a consistent replica's sync point, and the number of regions of
        `disk` that a merged disk overlay has changed since. With `in_session`, replication may have advanced since
        `journal` was read, so every stored session is returned with that count. Raises NewerStateError and OSError.
        """
        stored = self._load(journal)
        sessions = stored.sessions if in_session else filter(None, [_session_of(stored.sessions, journal.epoch)])
        return dict.fromkeys((each.identifier for each in sessions), stored.merged(journal.epoch, disk, size).count(1))

    def evidence(self, journal: StoredDiskState | None, disk: str, volume: Path) -> VolumeEvidence:
        """Return whether a replica's volume is intact, with its samples and its sync point, for the check of whether a
        primary may overwrite it. `journal` is the state of the replica's journal, or None if that is unreadable.
        """
        if journal is not None and journal.mismatch:
            return MODIFIED
        if journal is not None and journal.state is DiskState.INCONSISTENT and journal.undo is UndoState.NONE:
            return INTACT  # an incomplete first sync has acknowledged nothing, and never boots
        if self._log(disk).is_modified(volume) or earlier_layouts.is_modified(self._journal, volume):
            return MODIFIED
        if journal is None or journal.state is DiskState.UNKNOWN:
            return NO_EVIDENCE
        ours = (peer_of(journal.name),)
        try:
            stored = self._load(journal)
            point = sync_point(stored.sessions, journal.epoch)
            if journal.undo is not UndoState.NONE:  # the journal samples old and new data, the change log only old
                before = self._log(disk).inspect(volume)
                return VolumeEvidence(Integrity.INTACT, before.samples, ours + before.sessions, point=point)
            merged = stored.merged(journal.epoch, disk, geometry.measure(volume).size)
            writes = recent_writes(journal, disk, volume)
        except OSError as error:
            return after_error(error)
        # The secondary VM's writes may differ from the primary VM's, even if their output was the same.
        samples = clean_samples(journal.samples.of(disk), merged)
        return VolumeEvidence(Integrity.INTACT, samples, ours, clean_samples(writes, merged), point)

    def _log(self, disk: str) -> ChangeLog:
        return ChangeLog(self._state_dir, self._uuid, disk)

    def _load(self, store: DiskStore | StoredDiskState) -> _SessionsFile:
        """Read the file UUID.sessions, which maps the journal's epochs to sessions. Return empty content if it is
        missing, is damaged, or belongs to another journal. Raises NewerStateError and OSError.
        """
        with suppress(FileNotFoundError, codec.CodecError):
            stored = state_file.loads(
                _SessionsFile, self._path.read_bytes(), self._path, convert=earlier_layouts.sessions
            )
            if stored.store == store.name:
                return stored
        return _SessionsFile(store.name, [])

    def _store(self, content: _SessionsFile) -> None:
        """Durably replace the file UUID.sessions, which maps epochs to sessions, with `content`. Raises OSError."""
        atomic.put(self._path.parent, self._path.name, state_file.dumps(content))
        self._stored = content

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise DiskFailedError(
                f"Cannot update {error.filename or self._path}: {error.strerror}. The guest's disks cannot be "
                "replicated. Free space on that file system, or make it writable."
            ) from error
