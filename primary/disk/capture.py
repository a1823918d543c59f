"""Turns a guest's disk writes into frames, and coordinates the resync, the scrub and the change logs."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from checkpointd.daemon.status import ScrubStatus
from checkpointd.devices.block.capture.out_of_sync import OutOfSync
from checkpointd.devices.block.regions import RegionSet
from checkpointd.hypervisor.base import Disks
from checkpointd.native import DigestKey
from checkpointd.native.write_log import SyncedEpoch, extents
from checkpointd.primary.disk import scrub
from checkpointd.primary.disk.checksums import RegionComparer
from checkpointd.primary.disk.inheritance import InheritanceSender
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.primary.disk.tracking import ChangeTracking
from checkpointd.primary.memory.capture import Frame
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.errors import HypervisorError
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import UNCHANGED_ENTRY, Kind
from checkpointd.wire.messages import SyncedDisks
from checkpointd.wire.resync_state import ResumePoint, Span

# Epochs that are remembered until they are durable on the secondary. At this limit every second one is dropped, so that
# the next engine resyncs slightly more than necessary.
MAX_UNSYNCED = 1024
# Between two resume points in final parts. Each costs a frame, and an older one only lengthens an interrupted resync.
PROGRESS_INTERVAL_NS = 1_000_000_000


class _Part(NamedTuple):
    frames: list[Frame]
    mark: int  # of the write log; frees the records of the frames
    epoch: int | None  # if it is a final part


_NO_PART = _Part([], 0, None)


class DiskCapture:
    """Turns the disk writes in one guest's write log into parts for the secondary. Epoch loop thread only.

    No write is lost: each is in the write log, in a part, or in a region that a later resync copies. The write log has
    its own epoch numbers, which continue across engines. Parameters with such a number are called `closed`.
    """

    def __init__(
        self,
        disks: Disks,
        arenas: int,
        comparer: RegionComparer,
        run: Callable[[Callable[[], None]], None],
        clock: Clock = MONOTONIC,
    ) -> None:
        """Set up the capture of `disks` for up to `arenas` parts in flight. `run` runs blocking calls on a thread."""
        self._inheritance = InheritanceSender(disks.trackers, run)
        self._tracking = ChangeTracking(disks.trackers, run)
        self._resync = DiskResync(disks, comparer, self._tracking.dirty)
        self._write_log = disks.write_log
        self._disks = disks
        self._unsent = OutOfSync(self._write_log.sizes)  # announced to the secondary, and in no part yet
        self._announcement: list[RegionSet] = []  # of a resync that starts with the next part
        self._clock = clock
        self._session = b""  # the secondary's identifier for this session; b"": none
        self._consistent = False  # the secondary's volumes were consistent when the session began
        self._first_epoch = 0  # of the session's first final part; 0: there is none yet
        # The secondary has, or will receive, all writes up to this write log epoch, except for a resync in progress.
        self._since = 0
        self._point: ResumePoint | None = None  # the secondary's resume point after all parts captured so far
        self._point_due_ns = 0  # a final part has no resume point before this time
        self._parts = [_NO_PART] * arenas
        self._changed = False  # a disk has changed since the last epoch in `_unsynced`
        # The last acked epoch that is known to have disk writes. A secondary whose disks are older was rolled back.
        self.position = 0
        self._has_acked_writes = False  # in the parts of the epoch that is not acked yet
        self._durable: scrub.DurableEpoch | None = None  # the secondary's last durable epoch; None: unknown
        self._scrub = scrub.Scrub(disks, comparer)
        # (epoch, write log epoch) of each epoch that has changed a disk and is not yet durable on the secondary.
        self._unsynced: list[tuple[int, int]] = []
        self._closing = threading.Lock()  # held while the disk thread reads the write log
        self._is_closed = False

    @property
    def table(self) -> int:
        """The address of the write log's native `struct ck_output`, with which a pause ends that log's epoch."""
        return self._write_log.table

    @property
    def to_copy(self) -> int:
        """The bytes that the disk resync still has to compare or copy. 0 only once all its regions are captured."""
        return self._resync.left or self._unsent.nbytes

    @property
    def finds_holes(self) -> bool:
        """Whether the resync is still searching for holes (zero regions that it can skip), so its size is unknown."""
        return self._resync.finds_holes

    @property
    def backlog(self) -> int:
        """Bytes of writes that are not yet captured."""
        return self._write_log.untaken

    @property
    def written(self) -> int:
        """A counter that grows with the guest's disk writes, and so shows whether they make progress."""
        return self._write_log.head

    @property
    def is_half_full(self) -> bool:
        return self._write_log.used > self._write_log.ring_bytes // 2

    def set_backpressure(self, *, enabled: bool, suspending: bool, limit: int | None = None) -> None:
        """Set whether the guest's writes wait for space in a full write log. Repeat the call, or the setting expires.

        `suspending`: allow some further writes, because the guest cannot suspend until they complete.
        `limit`: the bytes of unacknowledged writes at which the log counts as full; None: most of its size.
        """
        if enabled:
            self._write_log.renew_backpressure(suspending=suspending, mirror_limit=limit)
        else:
            self._write_log.end_backpressure()

    def guest_error(self) -> Problem | None:
        """Return a disk I/O error that the guest may have received so far, or None. Raises HypervisorError."""
        return None if self._disks.retries_errors else self._disks.io_error()

    def is_busy(self) -> bool:
        """Return whether a volume has requests in flight."""
        return self._disks.stall() is not None

    def start_session(self, peer: SyncedDisks | None) -> None:
        """Reset the state of disk replication for a new session, and determine where its resync starts from `peer`, the
        state of the secondary's disks. None: it has no usable disks.
        """
        stored = self._write_log.synced
        self._session = bytes.fromhex(peer.session) if peer else b""
        self._consistent = bool(peer and peer.epoch)
        self._since = self._first_epoch = 0
        self._unsent = OutOfSync(self._write_log.sizes)
        self._durable = None
        self._unsynced.clear()
        self._scrub.cancel()
        self._tracking.begin(self._session.hex(), peer.baselines if peer else {})
        if stored and peer and _descends(peer, stored, self._write_log.disks):
            self._since = stored.closed
            self._durable = scrub.DurableEpoch(stored.epoch, stored.closed)
        self._resume(peer.resume if peer else None)

    def _resume(self, point: ResumePoint | None) -> None:
        """Choose where the disk resync starts. It continues from `point`, the progress that the secondary has stored,
        if that was made with this write log. Otherwise it covers every region that may differ.

        Each session gets a random number, so that a restored or cloned write log rejects a point of a later session.
        """
        regions = sum(map(self._write_log.regions, range(self._write_log.disks)))
        sessions, spans = self._write_log.sessions, [Span(regions, self._since)]
        if point and point.session in sessions and point.spans[-1].end == regions:
            spans = [*point.spans]
            sessions.sort(key=lambda each: each != point.session)  # keep it until the secondary has stored a newer one
        self._point = ResumePoint(secrets.randbits(64) | 1, tuple(spans))
        self._write_log.sessions = [self._point.session, *sessions]
        self._resync.reset(self._point.spans)

    def start_resync(self) -> None:
        """Restart the write log, and resync all regions that may differ. No part may be in flight, because its records
        are discarded. Raises NativeError or HypervisorError; the call can be retried.
        """
        self._write_log.start()
        self._inheritance.restart(self._session.hex())
        self._unsynced.clear()
        self._scrub.cancel()
        self._announcement = self._resync.start(self._since) or [RegionSet(0, 0, b"")]  # also if nothing differs
        self._changed = True  # remember the epoch after the resync even if nothing differs

    def pause_at(self, left: int, max_copy: int = 0) -> None:
        """Limit the speed of the disk resync: make it pause once only `left` bytes remain, and stop copying after about
        `max_copy` further bytes. The next call replaces both limits. 0 disables either.
        """
        self._resync.pause_at(left, max_copy)

    def take(self, arena: int, key: DigestKey, closed: int | None = None, epoch: int | None = None) -> int:
        """Turn all writes so far into frames for the part in `arena`, and return their size in bytes.

        For an epoch's final part, pass its `epoch` and the write log epoch that any checkpoint has `closed`. Raises
        WriteLogOverflowError, or NativeError if the NBD server has stalled; the next call then takes all writes.
        """
        idle = not self._resync.left  # read first, so that the epoch has all records of a completed copy
        if closed is None:
            closed = self._write_log.close_epoch()
        self._resync.advance()
        pieces, mark = self._write_log.take(closed)
        self._since = closed
        frames = [Frame(Kind.WRITES, piece, key.digest(piece)) for piece in pieces]
        now = self._clock()
        holes, unchanged = self._resync.take_skipped()
        resyncing = bool(self._announcement or self._unsent.nbytes or holes or unchanged)
        if resyncing:
            frames += _resync_frames(self._announcement, holes, unchanged, key)
            self._account(pieces, [*holes, *(RegionSet.only(disk, region) for disk, region, _ in unchanged)])
        if idle and self._unsent.nbytes:
            self._repeat_copy()
        if frames and self._point:
            if resyncing or epoch is None or now >= self._point_due_ns:
                point = memoryview(self._point.pack())
                frames.append(Frame(Kind.PROGRESS, point, key.digest(point)))
                self._point_due_ns = 0 if resyncing else now + PROGRESS_INTERVAL_NS
            self._point = self._point.advanced(self._unsent.first, closed)
        if idle and not resyncing:
            for payload in self._inheritance.take(now):
                frames.append(Frame(Kind.BITMAPS, memoryview(payload), key.digest(payload)))
        # Without new writes, the mark covers records of an earlier part, which may still be in flight.
        self._parts[arena] = _Part(frames, mark if pieces else 0, epoch)
        self._changed |= bool(pieces)
        self._tracking.wrote(pieces, resyncing=resyncing or not idle)
        if epoch is not None:
            self._first_epoch = self._first_epoch or epoch
            self._tracking.closed(epoch, now / 1e9, changed=self._changed)
            if self._consistent and self._durable is None:  # if nothing differs, the secondary reports no synced epoch
                self._durable = scrub.DurableEpoch(0, closed)
        if epoch is not None and self._changed:
            if len(self._unsynced) == MAX_UNSYNCED:
                del self._unsynced[1::2]
            self._unsynced.append((epoch, closed))
            self._changed = False
        return sum(frame.payload.nbytes for frame in frames)

    def _account(self, pieces: Sequence[memoryview], skipped: Iterable[RegionSet]) -> None:
        """Remove the regions that a part completes from `_unsent`, the regions that the resync still has to send.

        `pieces` are the part's writes, and `skipped` the regions that it lists as holes or unchanged.
        """
        self._unsent.add(self._announcement)
        self._announcement = []
        for regions in skipped:
            self._unsent.discard(regions)
        if self._unsent.nbytes:
            # Sorted, because a merged copy has holes that later records fill, and few regions can be tracked by sector.
            for extent in sorted(extent for piece in pieces for extent in extents(piece)):
                self._unsent.written(*extent)

    def _repeat_copy(self) -> None:
        """Restart the cancelled copy of the regions that the resync has announced to the secondary, but not sent."""
        with suppress(HypervisorError):  # the guest has ended, or the next part repeats the request
            for regions in self._unsent.sets():
                self._disks.copy(regions)

    def frames(self, arena: int) -> list[Frame]:
        """Return the frames of the part in `arena`, in write order."""
        return self._parts[arena].frames

    def release(self, arena: int) -> None:
        """Free the write log's records of the acked part in `arena`."""
        part, self._parts[arena] = self._parts[arena], _NO_PART
        self._write_log.reclaim(part.mark)
        self._has_acked_writes |= part.mark != 0
        if part.epoch and self._has_acked_writes:
            self.position, self._has_acked_writes = part.epoch, False
        # Inconsistent volumes are synced before this ack. If the secondary stopped before its next HEARTBEAT_ACK, the
        # next session would otherwise repeat the entire sync.
        if part.epoch == self._first_epoch and not self._consistent and self._durable is None:
            self.synced(self._first_epoch)

    def discard(self) -> None:
        """Stop the write log, and discard all parts in flight. Call start_resync() before the next part."""
        self._write_log.stop()
        self._parts = [_NO_PART] * len(self._parts)
        self._changed = self._has_acked_writes = False

    def synced(self, epoch: int) -> None:
        """Record that all epochs up to `epoch` are durable on the secondary, in the write log and the change logs."""
        done = [pair for pair in self._unsynced if pair[0] <= epoch]
        self._tracking.synced(epoch)
        if done and self._session:
            self._unsynced = self._unsynced[len(done) :]
            self._write_log.synced = SyncedEpoch(self._session, *done[-1])
            self._durable = scrub.DurableEpoch(*done[-1])

    @property
    def all_synced(self) -> bool:
        """Whether each captured epoch that has changed a disk is durable on the secondary."""
        return not self._unsynced

    def narrow_change_logs(self) -> None:
        """Clear the regions in the change logs that the write log shows as durable on the secondary."""
        synced = self._write_log.synced
        if synced is None:
            return

        def written(disk: int) -> bytes | None:
            with self._closing:
                if self._is_closed:
                    return None
                regions = self._write_log.written_after(disk, synced.closed)
                return regions if 0 in regions else None  # all: writes were lost

        self._tracking.narrow(synced.session.hex(), synced.epoch, written)

    def close(self) -> None:
        """Stop background jobs from reading the write log. Call this before the write log is unmapped."""
        with self._closing:
            self._is_closed = True

    def scrub(self, now: float, *, output_waiting: bool) -> scrub.Findings:
        """Advance the scrub, and return the mismatches that it has confirmed. `now` is in seconds.

        Unless a region has diverged, the regions that the secondary cannot read are marked for the next resync. That
        resync must precede the next epoch.
        """
        if self._durable is None:
            return scrub.Findings([], [])
        found = self._scrub.poll(self._durable, now, output_waiting=output_waiting)
        if not found.diverged:
            for disk, region in found.unreadable:
                self._write_log.mark(disk, [region])
        return found

    @property
    def scrubbed(self) -> ScrubStatus:
        """The scrub's counters for `checkpointd status`, in regions."""
        return self._scrub.status()


def _resync_frames(
    announced: Iterable[RegionSet],
    holes: Iterable[RegionSet],
    unchanged: Sequence[tuple[int, int, bytes]],
    key: DigestKey,
) -> list[Frame]:
    """Return the protocol frames that notify the secondary of a resync's regions: those that it is going to cover
    (`announced`), those that are `holes` on both hosts, and those with equal checksums (disk, region, digest).
    """
    payloads = [(Kind.RESYNC, each.pack()) for each in announced] + [(Kind.HOLES, each.pack()) for each in holes]
    if unchanged:
        payloads.append((Kind.UNCHANGED, b"".join(UNCHANGED_ENTRY.pack(*each) for each in unchanged)))
    return [Frame(kind, memoryview(payload), key.digest(payload)) for kind, payload in payloads]


def _descends(peer: SyncedDisks, stored: SyncedEpoch, disks: int) -> bool:
    """Return whether all `disks` volumes of the secondary are at epoch `stored`, or a later one of the same session."""
    return len(peer.baselines) == disks and all(
        1 not in baseline.dirty
        and any(points.session == stored.session.hex() and points.first >= stored.epoch for points in baseline.points)
        for baseline in peer.baselines.values()
    )
