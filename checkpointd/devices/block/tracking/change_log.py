"""Stores the persistent dirty bitmaps of one volume, with the sync points that they refer to (baseline.py).

    UUID.DISK.changes   the record: sync points, dirty regions, and evidence by which the volume is recognized
    UUID.DISK.ID.eras   the era map (era_map.py) of the guest's last run on this host. ID is random for each run

The dirty regions are those in the record, and those that the map shows as written in the record's era or later. Each
run starts with an empty map, and the previous one is merged into the record, so the kernel never loads old metadata.

The record's own bitmap follows the standby. When that changes, a copy is kept for the previous one (peer_bitmaps.py).
All bitmaps share the map, and each has its own first era, so a further peer adds no cost to a write.

The log is also the evidence that a volume still has what its guest wrote. If it is missing, damaged or outdated, the
volume's integrity is unknown: the guest does not boot from it, and no resync overwrites it (ha/containment.py).

While a crashed host is down, its volume can be rolled back without a trace in the kernel. So a crash keeps only those
regions clean that a dated sample proves (samples.py).
"""

from __future__ import annotations

import fcntl
import logging
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import dropwhile, repeat
from pathlib import Path
from typing import Annotated, Final, NamedTuple, TypeVar

from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.statx import file_id
from checkpointd.devices.block.tracking import baseline as bitmaps
from checkpointd.devices.block.tracking import earlier_layouts, era_map, peer_bitmaps, write_evidence
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, SyncPoints
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.peer_bitmaps import FORMER_OWNER, SESSIONS_MAX, PeerBitmap, peer_of
from checkpointd.devices.block.tracking.samples import DatedSamples, first_unverified_era, matching, renewed
from checkpointd.devices.block.tracking.write_evidence import (
    ContentReport,
    ExtentSample,
    Integrity,
    Reading,
    RecentWrite,
    Stamp,
    VolumeEvidence,
)
from checkpointd.devices.block.volume import identity, loop_of
from checkpointd.util import atomic, codec, state_file
from checkpointd.util.errors import StateError
from checkpointd.util.fs import open_fd

log = logging.getLogger(__name__)

STOP_SAMPLES: Final = 8  # the most recently written regions, which are read at each stop and start
# s before each read of an era map that is in use. Between two calls of its writer, a flat one counts as overwritten.
READ_DELAYS: Final = (0, 0.002, 0.02, 0.1)

_Extent = TypeVar("_Extent", ExtentSample, RecentWrite)
_COMPRESSED: Final = codec.EncodedAs(bytes, bitmaps.compress, bitmaps.decompress)


@codec.serializable
@dataclass(frozen=True, slots=True)
class ChangeRecord:
    """The stored part of a change log: a volume's sync points, its dirty regions, and evidence of its content."""

    volume: str  # path
    identity: str  # of the volume: block.volume.identity()
    stamp: Stamp
    closed: bool = False  # set by a clean stop: no tracked write has followed `stamp`
    points: tuple[SyncPoints, ...] = ()
    dirty: Annotated[bytes, _COMPRESSED] = (
        b""  # bitmap; regions beyond its end are dirty, as after the volume has grown
    )
    # Bitmap of further regions that a resync copies after a crash. For containment they count as clean.
    unverified: Annotated[bytes, _COMPRESSED] = b""
    since: str = ""  # the session in which `dirty` was last cleared; "": it has all writes of the guest's history
    since_epoch: int = 0  # the sync point of that session, if its standby has reported it; otherwise 0
    map_name: str = ""  # file name of the era map; "": no guest has run since `dirty` was stored
    map_id: str = ""  # its file_id(), which a copy does not have
    map_format: EraMapFormat = EraMapFormat.FLAT
    era: int = 1  # the first era of the map that counts as dirty
    samples: tuple[ExtentSample, ...] = ()  # newest first; each is valid while its region is clean
    sample_eras: tuple[int, ...] = ()  # of each of `samples` in the map (samples.py); (): all are of earlier runs
    stop_samples: tuple[ExtentSample, ...] = ()  # of the last stop or crash, newest first; valid while `closed`
    peer: str = FORMER_OWNER  # the standby that `points` and `dirty` follow
    peers: tuple[PeerBitmap, ...] = ()  # newest first
    crash_peer: str = ""  # the standby at this host's last crash, until it has accepted a session

    @property
    def dated_samples(self) -> DatedSamples:
        return dict(zip(self.samples, self.sample_eras or repeat(0), strict=False))

    def accepted_by(self, peer: str) -> ChangeRecord:
        """Return the record to store once `peer` has accepted a session: `crash_peer` is cleared if it is `peer`.

        `crash_peer` names the host that was the standby when this host last crashed. That standby's containment check
        also tests whether this volume was rolled back.
        """
        return replace(self, crash_peer="") if self.crash_peer == peer else self

    def all_bitmaps(self) -> tuple[PeerBitmap, ...]:
        """Return the dirty bitmaps for all peers: first the current standby's, as a PeerBitmap, and then `peers`."""
        points = tuple(each for each in self.points if self.peer in (peer_of(each.session), FORMER_OWNER))
        own = PeerBitmap(self.peer, points, bitmaps.compress(_with(self.dirty, self.unverified)), self.since, self.era)
        return peer_bitmaps.newest((own, *self.peers))

    def bitmaps_except(self, peer: str) -> tuple[PeerBitmap, ...]:
        """Return the dirty bitmaps that are kept for all peers other than `peer`."""
        return tuple(each for each in (self.peers if peer == self.peer else self.all_bitmaps()) if each.peer != peer)


class Changes(NamedTuple):
    """A volume's change record and the content of its era map. The methods raise ValueError for a damaged bitmap."""

    record: ChangeRecord
    eras: Sequence[int] | None  # None: it has no map

    def baseline(self, bitmap: PeerBitmap | None = None) -> Baseline:
        """Return the baseline for the current standby, or for the other peer whose `bitmap` is given.

        Its dirty regions include those that the era map shows as written since its sync points.
        """
        record, eras = self
        if bitmap:
            return bitmap.baseline(None if eras is None else era_map.written_since(eras, bitmap.era))
        return Baseline(record.points, _with(self.written(), record.unverified))

    def written(self) -> bytes:
        """Return the bitmap of the regions that the guest may have written since the current standby's sync points."""
        return self.record.dirty if self.eras is None else _merged(self.record, self.eras)

    def baseline_for(self, theirs: Baseline) -> Baseline | None:
        """Return the best baseline for a resync with a peer whose baseline is `theirs`.

        That is the baseline with the most clean regions among those that share a sync point with `theirs`. Returns None
        if no baseline shares one.
        """
        shared = [self.baseline(each) for each in self.record.peers if bitmaps.overlap(each.points, theirs.points)]
        if bitmaps.overlap(self.record.points, theirs.points):
            shared.append(self.baseline())
        return max(shared, key=lambda each: each.dirty.count(0), default=None)

    def detached(self, peers: Iterable[PeerBitmap]) -> tuple[PeerBitmap, ...]:
        """Return the bitmaps `peers` with the era map's writes merged into each, so that they no longer need it."""
        if (eras := self.eras) is None:
            return tuple(replace(each, era=1) for each in peers)
        return tuple(replace(each.including(era_map.written_since(eras, each.era)), era=1) for each in peers)

    def without_map(self) -> ChangeRecord:
        """Return the record with the writes in the era map merged into all of its bitmaps, and without an era map."""
        record = replace(self.record, dirty=self.written(), peers=self.detached(self.record.peers))
        return replace(record, sample_eras=(), era=1, map_name="", map_id="")


@codec.serializable
@dataclass(frozen=True, slots=True)
class _RecordFile:
    record: ChangeRecord
    file: str  # the file_id() of the file that the record was written to


class ChangeLog:
    """The change log of one disk of one guest. Any process may call the methods; a file lock serializes them. Each
    change is on stable storage when its method returns. All methods raise NewerStateError and OSError.
    """

    def __init__(self, host_dir: Path, uuid: str, disk: str) -> None:
        """`host_dir`: the directory with this host's state. The log's files are beside the guest's disk journal."""
        self._directory = directory = journal_of(host_dir, uuid).parent
        self._stem = f"{uuid}.{disk}"
        self._path = directory / f"{self._stem}.changes"
        self.last_point: SyncPoints | None = None  # of this object's last add_point(), for a thread that may not block

    @classmethod
    def of(cls, era_file: Path) -> ChangeLog:
        """Return the change log that an era map belongs to."""
        uuid, _, disk = era_file.name.rsplit(".", 2)[0].partition(".")
        return cls(era_file.parents[1], uuid, disk)

    # ------------------------------------------------------------ evidence

    def inspect(self, volume: Path) -> VolumeEvidence:
        """Return whether an idle volume still has what its guest last wrote to it, together with the samples of its
        last sync. Reads up to STOP_SAMPLES MiB, changes nothing, and never raises.
        """
        try:
            for _ in range(2):  # close() may remove the map after the record was read
                with suppress(FileNotFoundError):
                    if record := self.load():
                        # A guest that reboots under protection keeps its device, so the volume has not been released.
                        return write_evidence.INTACT if self._is_open(record) else self._inspect(record, volume)
        except OSError as error:
            return write_evidence.after_error(error)
        except (ValueError, state_file.NewerStateError):
            pass
        return write_evidence.NO_EVIDENCE

    def is_modified(self, volume: Path) -> bool:
        """Return whether the volume has changed since its change log was closed; False if that is open or unreadable.

        Unlike other methods, this also accepts a log that was restored from a backup. Raises no OSError.
        """
        with suppress(OSError, ValueError):
            if (record := self.load(allow_copy=True)) and record.closed:
                return self._inspect(record, volume).integrity is Integrity.MODIFIED
        return False

    def report(
        self, volume: Path, extents: Sequence[tuple[int, int]], read: Callable[[], Sequence[int]] | None = None
    ) -> ContentReport:
        """Return the checksum of each extent, and whether its region is dirty, for another host's containment check.

        `extents`: offset and length, in bytes. `read` returns the era map's content while the guest runs. Without a
        valid change log, no region counts as dirty. Raises StateError if the log cannot be read at present: the other
        host would take each later write for a restore, and report a split brain.
        """
        found = {}
        with suppress(OSError):  # first: a write is in the era map before it reaches the volume
            found = {each[:2]: each.crc for each in write_evidence.sample(volume, extents)}
        since, dirty, peers, epochs, crash_peer = "", None, [], {}, ""
        try:
            if record := self.load():
                if read is None and self._is_open(record):
                    dirty = b""
                else:
                    changes = Changes(record, read()) if read else self._recovered(record, volume)
                    record, dirty = changes.record, changes.written()
                    peers = [(each.since, changes.baseline(each).dirty) for each in record.peers if each.since]
                points = [*(point for each in record.peers for point in each.points), *record.points]
                epochs = {each.session: each.first for each in points}
                since, crash_peer, epochs[record.since] = record.since, record.crash_peer, record.since_epoch
        except (FileNotFoundError, ValueError, state_file.NewerStateError):
            pass
        except OSError as error:
            raise StateError(
                f"Cannot read the change log {self._path}: {error.strerror}. If this persists, check `dmesg`."
            ) from error
        readings = (
            Reading(offset, length, found.get((offset, length)), dirty is not None and not _is_clean(dirty, offset))
            for offset, length in extents
        )
        clean = ((name, tuple(at for at, _ in extents if _is_clean(bitmap, at))) for name, bitmap in peers)
        return ContentReport(tuple(readings), since, tuple(clean), tuple(epochs.items()), crash_peer)

    def stored_changes(self, volume: Path) -> Changes | None:
        """Return the sync points and dirty regions of a volume whose guest is not running.

        None: the log is missing or in use, or the volume has changed, so that start() and reopen() would drop the sync
        points. Changes nothing, and takes no lock. Raises ValueError.
        """
        record = self.load()
        if record and not self._is_open(record) and self._is_unchanged(record, volume, self._inspect(record, volume)):
            return self._recovered(record, volume)
        return None

    def _inspect(self, record: ChangeRecord, volume: Path) -> VolumeEvidence:
        samples = clean_samples(record.samples, self.dirty_regions(record))
        if record.closed:
            written = self.written_since(record, volume) and not write_evidence.only_metadata_changed(
                volume, record.stamp
            )
        else:  # without a map, the kernel's accounting includes the writes of the secondary or of an untracked guest
            written = record.map_name != "" and self.written_since(record, volume)
        if written or not write_evidence.matches(volume, (*samples, *(record.stop_samples if record.closed else ()))):
            return write_evidence.MODIFIED
        return VolumeEvidence(Integrity.INTACT, samples, tuple(each.session for each in record.points))

    def _is_open(self, record: ChangeRecord) -> bool:
        """Return whether the kernel's dm-era target is using the era map of `record`, as it does while a guest runs."""
        running = not record.closed and record.map_format is EraMapFormat.DM_ERA
        return running and loop_of(self._directory / record.map_name) is not None

    # ------------------------------------------------------------ while the guest runs on this host

    def start(self, volume: Path, size: int, kind: EraMapFormat, attach: Callable[[Path], None] | None = None) -> Path:
        """Create and return an empty era map for a guest that is about to run on a volume of `size` bytes. Every write
        must be entered in the map before it reaches the volume. If that cannot be arranged, call stop_tracking().

        `attach` formats the map before the log refers to it, so that a crash never leaves a log with an unreadable map.
        """
        with self._locked():
            record = self._verified(volume) or replace(_new(volume), dirty=_clean(size))
            write_evidence.flush(volume)  # a write that a power failure undoes would be in no map
            path = self._directory / f"{self._stem}.{os.urandom(8).hex()}.eras"
            regions = bitmaps.region_count(size)
            with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
                try:
                    os.posix_fallocate(file.fileno(), 0, era_map.size_of(kind, regions))
                    os.fsync(file.fileno())
                except OSError:
                    path.unlink()  # it may have taken all free space, of which stop_tracking() needs a block
                    raise
            os.utime(path, ns=(0, time.time_ns()))  # see _map_overwritten()
            if attach:
                attach(path)
            self._store(replace(record, map_name=path.name, map_id=identity(path), map_format=kind))
            return path.absolute()

    def stop(self, era_file: Path, volume: Path) -> None:
        """Record that the guest's run with the era map `era_file` has ended cleanly, and store the volume's stamp and
        samples of its last writes. `volume`: a path to the file or device that the guest had open.
        """

        def closed(record: ChangeRecord) -> ChangeRecord:
            eras = era_map.read(era_file, record.map_format)
            recent = era_map.latest(eras, STOP_SAMPLES)
            offsets = [region * REGION_BYTES for region in recent] + [each.offset for each in record.stop_samples]
            write_evidence.flush(volume)
            extents = [(offset, REGION_BYTES) for offset in dict.fromkeys(offsets)][:STOP_SAMPLES]
            stop_samples = tuple(write_evidence.sample(volume, extents))
            if self._map_overwritten(record):
                record = replace(record, points=(), peers=())
            peers = tuple(each.including(era_map.written_since(eras, each.era)) for each in record.peers)
            record = replace(record, dirty=_merged(record, eras), peers=peers)  # the map has no checksum
            return replace(record, closed=True, stamp=write_evidence.stamp(volume), stop_samples=stop_samples)

        self._update(era_file, closed)

    def stop_tracking(self, volume: Path | None = None) -> None:
        """Mark all regions as dirty, because the guest is about to write without an era map.

        If that cannot be stored, remove the log. With `volume`, the log is created if a failed start() has left none.
        """
        try:
            with self._locked():
                if record := _new(volume) if volume else self.load():
                    self._store(ChangeRecord(record.volume, record.identity, record.stamp))
        except (OSError, ValueError):
            self.remove()

    def changes(self, era_file: Path | None, read: Callable[[], Sequence[int]] | None) -> Changes:
        """Return the sync points of a guest's volume, and which regions it has written since. Takes no lock.

        `era_file`: the era map that start() has returned. `read` returns its content. Both are None after close().
        Raises ValueError if the log is damaged, or the volume has another era map by now.
        """
        for delay in READ_DELAYS:
            time.sleep(delay)
            record = self._load_run(era_file)  # first: the map only grows, so it is complete for any earlier record
            changes = Changes(record, read() if read else None)
            if not self._map_overwritten(record):
                return changes
        raise ValueError("another program has written to the era map")

    def follow(self, era_file: Path, session: str, theirs: Baseline | None) -> None:
        """Record that the secondary of `session` is now the standby, and keep a dirty bitmap for the previous standby.

        `theirs`: the baseline that the new standby has reported.
        """
        peer = peer_of(session)

        def following(record: ChangeRecord) -> ChangeRecord:
            peers = record.peers if peer == record.peer else record.all_bitmaps()
            return replace(record.accepted_by(peer), peer=peer, peers=peer_bitmaps.confirmed(peers, peer, theirs))

        self._update(era_file, following)

    def extend(self, era_file: Path, points: SyncPoints) -> None:
        """Add `points`, epochs that the guest reaches while it uses the era map `era_file`, to the volume's sync
        points.

        If the log already has a range of epochs of their session, only the end of that range changes.
        """
        self._update(era_file, lambda record: _extended(record, points))

    def advance(self, era_file: Path, points: SyncPoints, era: int, size: int, samples: DatedSamples) -> None:
        """Make `points` the standby's sync points, and mark all regions clean that were not written in `era` or later.

        Each write before `era` must be on the volume's stable storage, and be included in the first epoch of `points`.
        `size`: of the disk, in bytes. `samples`: from take_samples() during `era`.
        """

        def advanced(record: ChangeRecord) -> ChangeRecord:
            cleared = _cleared(record, _clean(size), points, era, samples)
            peer = peer_of(points.session)
            others = record.bitmaps_except(peer)
            return replace(cleared, points=(points,), peer=peer, peers=others)

        self._update(era_file, advanced)

    def narrow(self, era_file: Path, session: str, epoch: int, era: int, dirty: bytes, samples: DatedSamples) -> None:
        """Drop the sync points before `epoch` of `session`, and mark the regions clean that were not written since.

        Does nothing unless that epoch is already a sync point. `dirty`: the bitmap of the regions that were written
        after that epoch and before `era`. `samples`: from take_samples() during `era`.
        """

        def narrowed(record: ChangeRecord) -> ChangeRecord:
            points = [*dropwhile(lambda each: each.session != session, record.points)]
            if not points or not points[0].first <= epoch <= points[0].last:
                return record
            points[0] = points[0]._replace(first=epoch)
            return replace(_cleared(record, dirty, points[0], era, samples), points=tuple(points))

        self._update(era_file, narrowed)

    def take_samples(self, volume: Path, written: Mapping[int, int]) -> DatedSamples:
        """Flush the volume, and return dated samples of the `written` blocks, plus the stored samples that still match.

        `written`: the era of each recently written block, by its offset. Without a valid log, the result is empty.
        """
        with self._ignoring_damage():
            if record := self.load():
                write_evidence.flush(volume)
                return renewed(volume, record.dated_samples, written)
        return {}

    # ------------------------------------------------------------ outside the epoch stream

    def close(self, volume: Path) -> None:
        """Mark the log of a volume that no guest is using as closed: merge the era map into the record, and store the
        volume's stamp, so that any later write counts as a modification. Raises ValueError unless the volume is intact.
        """
        with self._locked():
            self._close(self.load(), volume)

    def close_if_host_crashed(self) -> None:
        """Close the log if a crash of this host has left it open, so that any later write to the volume is detected as
        a modification. Raises ValueError.
        """

        def interrupted() -> ChangeRecord | None:
            record = self.load()
            if record is None or record.closed or identity(Path(record.volume)) != record.identity:
                return None
            return record if write_evidence.stamp(Path(record.volume)).boot != record.stamp.boot else None

        if interrupted():  # first without the lock, which a failover may need
            with self._locked():
                if record := interrupted():
                    self._close(record, Path(record.volume))

    def _close(self, record: ChangeRecord | None, volume: Path) -> None:
        if record is None or self._is_open(record):
            raise ValueError("the volume is in use, or has no change log")
        write_evidence.flush(volume)  # the stamp would count cached writes later
        verified = self._verified(volume)  # takes the stamp, so a concurrent write is found below or later
        if verified is None or self._inspect(record, volume).integrity is not Integrity.INTACT:
            raise ValueError("the volume was modified by another program, or cannot be verified")
        # After a crash, the baselines hold for as long as the volume has the samples that have proved them.
        proof = verified.stop_samples if _has_crashed(record, volume) else ()
        self._store(replace(verified, closed=True, stop_samples=record.stop_samples if record.closed else proof))

    def add_point(self, era_file: Path | None, point: SyncPoints, era: int, size: int, theirs: Baseline | None) -> None:
        """Record the volume's content at the start of `era` as the sync point `point`, with a new bitmap for its peer.

        That content must be on stable storage. `era_file`: the current era map; None: the guest is stopped. `size`: of
        the disk, in bytes. `theirs`: the peer's stored baseline, whose bitmap is kept too. Raises ValueError if the log
        is damaged, or has another era map.
        """
        peer = peer_of(point.session)

        def added(record: ChangeRecord) -> ChangeRecord:
            new = PeerBitmap(peer, (point,), bitmaps.compress(_clean(size)), era=era)
            peers = peer_bitmaps.newest((new, *peer_bitmaps.confirmed(record.peers, peer, theirs)))
            if era_file is None:  # the guest may boot from the copy, and this host then reports its own baseline
                if not record.points:  # `since` is no host's session, because the peer does not have this content yet
                    record = replace(record, dirty=_clean(size), unverified=b"", since=os.urandom(16).hex(), peer=peer)
                record = _extended(record, point)
            return replace(record.accepted_by(peer), peers=peers)

        with self._locked():
            self._store(added(self._load_run(era_file)))
            self.last_point = point

    # ------------------------------------------------------------ while this host is the secondary

    def reopen(self, volume: Path) -> Baseline | None:
        """Prepare the log of a volume that the secondary is about to overwrite, and return the volume's baseline.

        Call mark() before each write. If there is no valid baseline, remove the log and return None.
        """
        with self._locked():
            record = self._verified(volume)
            if record is None or not record.points:
                self._remove()
                return None
            baseline = Changes(record, None).baseline()
            self._store(replace(record, dirty=baseline.dirty, unverified=b"", stop_samples=(), peers=(), crash_peer=""))
            return baseline

    def mark(self, dirty: bytes) -> None:
        """Store `dirty` as the volume's dirty bitmap. It must include all dirty regions that reopen() has returned."""
        self._update(None, lambda record: replace(record, dirty=dirty))

    def drop_points(self) -> None:
        """Drop the log's sync points and invalidate its stamp, so that the next resync compares the entire volume.

        Call this before writes whose regions are not marked as dirty. If the change cannot be stored, remove the log.
        """
        try:
            self._update(None, lambda record: replace(record, points=(), closed=False))
        except OSError:
            self.remove()

    def rebase(self, volume: Path, baseline: Baseline) -> None:
        """Replace the log by one with the sync points and dirty regions of `baseline`, to store a resync's progress.

        The regions that are clean in `baseline` must be on the volume's stable storage. Since the last baseline was
        stored, the resync must have written only to regions that were dirty in it.
        """
        with self._locked():
            samples: tuple[ExtentSample, ...] = ()
            with suppress(ValueError):
                if old := self.load():
                    samples = clean_samples(old.samples, old.dirty)
            points, dirty = baseline
            self._store(replace(_new(volume), points=points, dirty=dirty, since=points[0].session, samples=samples))

    def reset(
        self,
        volume: Path,
        baseline: Baseline,
        samples: Sequence[ExtentSample],
        peers: Iterable[PeerBitmap] = (),
        *,
        closed: bool,
    ) -> None:
        """Replace the log of a replica's volume by a new one, with the `baseline` and `samples` from its journal.

        `baseline` has one sync point. `peers`: the bitmaps for other hosts that the replica has inherited from the
        primary. `closed`: the secondary will not write to the volume again.
        """
        points, dirty = baseline
        with self._locked():
            record = replace(_new(volume), points=points, dirty=dirty, since=points[0].session)
            self._store(replace(record, closed=closed, samples=tuple(samples), peers=tuple(peers)))

    def close_replica(self, volume: Path, extents: Iterable[tuple[int, int]]) -> None:
        """Create a closed change log for a replica's volume that the secondary no longer writes to. It has no sync
        point, and only shows whether the volume changes later. `extents`: the offsets and lengths to sample, in bytes.
        """
        with self._locked():
            write_evidence.flush(volume)
            self._store(replace(_new(volume), closed=True, stop_samples=tuple(write_evidence.sample(volume, extents))))

    def remove(self) -> None:
        """Remove the log, because it no longer describes the volume."""
        if self._path.exists():
            with self._locked():
                self._remove()

    # ------------------------------------------------------------ files

    def load(self, *, allow_copy: bool = False) -> ChangeRecord | None:
        """Return the log's stored ChangeRecord; None: there is none. Raises ValueError if it is damaged, and unless
        `allow_copy`, if its file was copied or restored from a backup.
        """
        try:
            with self._path.open("rb") as file:
                data, this_file = file.read(), file_id(file.fileno())
        except FileNotFoundError:
            return None
        state_file.check(data, self._path)
        body, _, crc = data.rpartition(b"\n")
        if crc != b"%08x" % zlib.crc32(body):
            raise ValueError("the record has a wrong checksum")
        stored = state_file.loads(_RecordFile, body, self._path, convert=earlier_layouts.change_log)
        record = stored.record
        if stored.file != this_file and not allow_copy:
            raise ValueError("the record was copied, or restored from a backup")
        with suppress(FileNotFoundError):  # reported when the map is read
            if record.map_name and identity(self._directory / record.map_name) != record.map_id:
                raise ValueError("its era map was copied, or restored from a backup")
        return record

    def _load_run(self, era_file: Path | None) -> ChangeRecord:
        record = self.load()
        if record is None or record.map_name != (era_file.name if era_file else "") or not (era_file or record.closed):
            raise ValueError("the change log is missing, or belongs to another run of the guest")
        return record

    def dirty_regions(self, record: ChangeRecord) -> bytes:
        """Return the bitmap of the regions that are dirty in a record or in its era map, which must not be in use.

        Raises ValueError.
        """
        return self._with_map(record).written()

    def era_file(self, record: ChangeRecord) -> Path | None:
        """Return the era map of a record, if it has one."""
        return self._directory / record.map_name if record.map_name else None

    def _with_map(self, record: ChangeRecord) -> Changes:
        path = self.era_file(record)
        return Changes(record, era_map.read(path, record.map_format) if path else None)

    def _recovered(self, record: ChangeRecord, volume: Path) -> Changes:
        """Return `record` with the writes in its era map, for an idle volume that a crash may have rolled back.

        After a crash, a region stays clean only if matching samples prove that the volume has its last write. If no
        sample of the run matches, all sync points are dropped. Raises ValueError.
        """
        changes = self._with_map(record)
        if changes.eras is None or not _has_crashed(record, volume):
            return changes
        found = matching(volume, record.dated_samples)
        whole = replace(changes.without_map(), stop_samples=tuple(found), crash_peer=record.peer)
        era = first_unverified_era(found.values())
        if not era:
            return Changes(replace(whole, points=(), peers=()), None)
        later = era_map.written_since(changes.eras, era)
        peers = tuple(each.including(later) for each in whole.peers)
        return Changes(replace(whole, unverified=_with(later, record.unverified), peers=peers), None)

    def written_since(self, record: ChangeRecord, volume: Path) -> bool:
        """Return whether a volume's stamp shows that it was modified after the last write that `record` has tracked."""
        if record.closed or not record.map_name or record.map_format is not EraMapFormat.FLAT:
            return write_evidence.written_since(volume, record.stamp, closed=record.closed)
        # The map's modification time is evidence only in its own boot, and only against times that were set during the
        # run. A power failure may have lost the latest one.
        now = write_evidence.stamp(volume)
        if now.boot != record.stamp.boot or now == record.stamp:
            return False
        return now.counter > (self._directory / record.map_name).stat().st_mtime_ns

    def _map_overwritten(self, record: ChangeRecord) -> bool:
        """Return whether another program may have written to an embedded guest's (FLAT) era map, so that dirty regions
        are missing from it. The blocks of dm-era's map have checksums instead.
        """
        if record.closed or not record.map_name or record.map_format is EraMapFormat.DM_ERA:
            return False
        path = self._directory / record.map_name
        written_ns = 0
        with suppress(FileNotFoundError):
            written_ns = os.stat(record.volume).st_mtime_ns
        # The writer of a flat map sets its modification time explicitly, and never to before the last write.
        status = path.stat()
        return status.st_mtime_ns == status.st_ctime_ns or status.st_mtime_ns < written_ns < status.st_ctime_ns

    def _verified(self, volume: Path) -> ChangeRecord | None:
        """Return the stored ChangeRecord of an idle volume, with the era map's writes merged in. The result keeps its
        sync points only if nothing at all has changed the volume. None: there is no valid record.
        """
        with self._ignoring_damage():
            record = self.load()
            if record is None:
                return None
            whole = self._recovered(record, volume).without_map()
            merged = replace(
                _new(volume),
                dirty=whole.dirty,
                since=whole.since,
                since_epoch=whole.since_epoch,
                peer=whole.peer,
                crash_peer=whole.crash_peer,
            )
            found = self._inspect(record, volume)
            if self._is_unchanged(record, volume, found):
                if record.points and not whole.points:
                    log.info("No sample verifies %s after the crash. The next resync compares the entire disk.", volume)
                return replace(whole, volume=merged.volume, stamp=merged.stamp, closed=False, samples=found.samples)
            log.info("%s has changed outside checkpointd. The next resync compares the entire disk.", volume)
            return merged
        return None

    def _is_unchanged(self, record: ChangeRecord, volume: Path, found: VolumeEvidence) -> bool:
        same = identity(volume) == record.identity and found.integrity is Integrity.INTACT
        return same and not (self.written_since(record, volume) or self._map_overwritten(record))

    def _update(self, era_file: Path | None, change: Callable[[ChangeRecord], ChangeRecord]) -> None:
        """Apply `change` to the stored ChangeRecord, unless it is invalid or names an era map other than `era_file`."""
        with self._locked(), self._ignoring_damage():
            record = self.load()
            if record is not None and record.map_name == (era_file.name if era_file else ""):
                changed = change(record)
                if changed != record:
                    self._store(changed)

    def _store(self, record: ChangeRecord) -> None:
        """Replace the stored ChangeRecord atomically, and delete the era maps of earlier runs. The file contains its
        own file ID, so that a copy from a backup is recognized.
        """

        def content(fd: int) -> bytes:
            body = state_file.dumps(_RecordFile(record, file_id(fd)))
            return b"%s\n%08x" % (body, zlib.crc32(body))

        atomic.put(self._directory, self._path.name, content)
        self._remove_maps(record.map_name)

    def _remove(self) -> None:
        atomic.remove(self._directory, self._path.name)
        self._remove_maps("")

    def _remove_maps(self, keep: str) -> None:
        for name in os.listdir(self._directory):
            if name.startswith(f"{self._stem}.") and name.endswith(".eras") and name != keep:
                (self._directory / name).unlink(missing_ok=True)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        atomic.make_directory(self._directory)
        with open_fd(self._path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            state_file.check_files([self._path])
            yield

    @contextmanager
    def _ignoring_damage(self) -> Iterator[None]:
        """Suppress the error of a damaged or missing change log file in the `with` block, and log it as a warning."""
        try:
            yield
        except (ValueError, FileNotFoundError) as error:
            log.warning(
                "%s is invalid: %s. The volume cannot be verified. See `checkpointd runbook volume-unverified`.",
                self._path,
                error,
            )


def close_after_host_crash(host_dir: Path) -> None:
    """Close the change logs that an earlier boot has left open. Call this early in each boot: until then, only samples
    can detect a write to a raw file. Blocks while the storage does. Raises nothing.
    """
    with suppress(OSError):
        for path in sorted(journal_of(host_dir, "").parent.glob("*.changes")):
            uuid, _, disk = path.stem.partition(".")
            with suppress(OSError, ValueError, state_file.NewerStateError):  # the start gate reports it
                ChangeLog(host_dir, uuid, disk).close_if_host_crashed()


def _new(volume: Path) -> ChangeRecord:
    return ChangeRecord(str(volume), identity(volume), write_evidence.stamp(volume))


def _has_crashed(record: ChangeRecord, volume: Path) -> bool:
    """Return whether the guest's last run has ended without a clean stop, so that the volume may have been rolled back.

    False for an embedded guest's run (a FLAT era map) in this boot, because its volume's stamp would show a rollback.
    """
    is_accounted = record.map_format is EraMapFormat.FLAT and record.stamp.boot == write_evidence.stamp(volume).boot
    return record.map_name != "" and not record.closed and not is_accounted


def _cleared(record: ChangeRecord, dirty: bytes, since: SyncPoints, era: int, samples: DatedSamples) -> ChangeRecord:
    sampled = replace(record, samples=tuple(samples), sample_eras=tuple(samples.values()))
    return replace(sampled, dirty=dirty, unverified=b"", since=since.session, since_epoch=since.first, era=era)


def _with(bitmap: bytes, more: bytes) -> bytes:
    """Return the union of `bitmap` and `more`, with the length of `bitmap`."""
    return bitmaps.union(bitmap, more[: len(bitmap)]) if more else bitmap


def _extended(record: ChangeRecord, points: SyncPoints) -> ChangeRecord:
    first = next((known.first for known in record.points if known.session == points.session), points.first)
    others = [known for known in record.points if known.session != points.session]
    return replace(record, points=(*others[1 - SESSIONS_MAX :], points._replace(first=first)))


def _clean(size: int) -> bytes:
    """Return a bitmap in which all regions of a disk of `size` bytes are clean.

    A short last region is omitted, and so counts as dirty, because it changes if the disk grows.
    """
    return bytes(size // REGION_BYTES)


def _merged(record: ChangeRecord, eras: Sequence[int]) -> bytes:
    """Return the bitmap of the regions that are dirty in a record, or were written in the record's era or later."""
    written = era_map.written_since(eras, record.era)
    return bitmaps.union(bitmaps.resized(record.dirty, len(written)), written)


def _is_clean(dirty: bytes, offset: int) -> bool:
    return dirty.startswith(b"\0", offset // REGION_BYTES)


def clean_samples(samples: Iterable[_Extent], dirty: bytes) -> tuple[_Extent, ...]:
    """Return the samples whose regions are clean in a bitmap."""
    return tuple(each for each in samples if _is_clean(dirty, each.offset))
