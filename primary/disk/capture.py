"""Turns a guest's disk writes into frames, and coordinates the resync, the scrub and the change logs."""

from __future__ import annotations

import secrets
import time
from typing import TYPE_CHECKING

from checkpointd.native.write_log import FRAME_BYTES, SyncedEpoch
from checkpointd.primary.disk import scrub
from checkpointd.primary.disk.rate_limit import ResyncRateLimit
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.primary.disk.tracking import ChangeTracking
from checkpointd.primary.memory.capture import Frame
from checkpointd.wire.frames import UNCHANGED_ENTRY, Kind
from checkpointd.wire.resync_state import ResumePoint, Span

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.status import ScrubStatus
    from checkpointd.hypervisor.base import Disks
    from checkpointd.native import DigestKey
    from checkpointd.primary.disk.checksums import RegionComparer
    from checkpointd.wire.messages import SyncedDisks

# Epochs that are remembered until they are durable on the secondary. At this limit every second one is dropped, so that
# the next engine resyncs slightly more than necessary.
MAX_UNSYNCED = 1024


class DiskCapture:
    """Reads one guest's write log, part by part. Epoch loop thread only.

    No write is lost: each is in the write log, in a part, or in a region that a later resync copies, because `_since`
    advances only with parts that the secondary receives. The write log numbers its epochs separately, and continues
    that numbering across engines. Its numbers are called `closed` here.
    """

    def __init__(
        self,
        disks: Disks,
        arenas: int,
        comparer: RegionComparer,
        run: Callable[[Callable[[], None]], None],
        resync_rate: int | None = None,
    ) -> None:
        """`run`: see ChangeTracking. `resync_rate`: see ResyncRateLimit."""
        self._tracking = ChangeTracking(disks.trackers, run)
        self._resync = DiskResync(disks, comparer, self._tracking.dirty)
        self._write_log = disks.write_log
        self._rate = ResyncRateLimit(resync_rate)
        self._session = b""  # the secondary's identifier for this session; b"": none
        self._consistent = False  # the secondary's volumes were consistent when the session began
        # The secondary has, or will receive, all writes up to this write log epoch, except for a resync in progress.
        self._since = 0
        self._point: ResumePoint | None = None  # the secondary's resume point after all parts captured so far
        # Per arena: the part's frames, and the write log mark that frees their records.
        self._parts: list[tuple[list[Frame], int]] = [([], 0)] * arenas
        self._changed = False  # a disk has changed since the last epoch in `_unsynced`
        self._durable: scrub.DurableEpoch | None = None  # the secondary's last durable epoch; None: unknown
        self._scrub = scrub.Scrub(self._write_log, comparer)
        # (epoch, write log epoch) of each epoch that has changed a disk and is not yet durable on the secondary.
        self._unsynced: list[tuple[int, int]] = []

    @property
    def table(self) -> int:
        """The address of the `struct ck_output` through which a checkpoint closes the write log's epoch."""
        return self._write_log.table

    @property
    def to_copy(self) -> int:
        """Bytes that the resync has left."""
        return self._resync.left

    def start_session(self, peer: SyncedDisks | None) -> None:
        """Start a session with a secondary whose disks are in the state `peer`; None: it has no usable disks."""
        stored = self._write_log.synced
        self._session = bytes.fromhex(peer.session) if peer else b""
        self._consistent = bool(peer and peer.epoch)
        self._since = 0
        self._durable = None
        self._scrub.cancel()
        self._tracking.begin(self._session.hex(), peer.baselines if peer else {})
        if stored and peer and _descends(peer, stored, self._write_log.disks):
            self._since = stored.closed
            self._durable = scrub.DurableEpoch(stored.epoch, stored.closed)
        self._resume(peer.resume if peer else None)

    def _resume(self, point: ResumePoint | None) -> None:
        """Continue at the secondary's resume point, if this write log has issued it. Otherwise start at `_since`.

        Each session gets a new number, so a write log that was restored or cloned does not recognize later points.
        """
        regions = sum(map(self._write_log.regions, range(self._write_log.disks)))
        sessions, spans = self._write_log.sessions, [Span(regions, self._since)]
        if point and point.session in sessions and point.spans[-1].end == regions:
            spans = [*point.spans]
            sessions.sort(key=lambda each: each != point.session)  # keep it until the secondary has stored a newer one
        self._point = ResumePoint(secrets.randbits(64) | 1, tuple(spans))
        self._write_log.sessions = [self._point.session, *sessions]
        self._resync.reset(self._point.spans, b"" if self._consistent else self._session)

    def start_resync(self) -> None:
        """Restart the write log, and resync all regions that may differ. No part may be in flight, because its records
        are discarded. Raises NativeError or HypervisorError; the call can be retried.
        """
        self._write_log.start()
        self._scrub.cancel()
        self._resync.start(self._since)
        self._changed = True  # remember the epoch after the resync even if nothing differs
        self._rate.start(self.to_copy, time.monotonic_ns())

    def throttle(self, *, unthrottled: bool) -> None:
        """Let the resync advance as far as --resync-rate allows, or without limit."""
        self._resync.pause_at(self._rate.pause_at(self.to_copy, time.monotonic_ns(), unthrottled=unthrottled))

    def take(self, arena: int, key: DigestKey, closed: int | None = None, epoch: int | None = None) -> int:
        """Turn all writes so far into frames for the part in `arena`, and return their size in bytes.

        For an epoch's final part, pass its `epoch` and the write log epoch that its checkpoint has `closed`. Raises
        WriteLogOverflowError, or NativeError if the NBD server has stalled; the next call then takes all writes.
        """
        complete = self._resync.first_left  # read first, so that the epoch has all records of the earlier regions
        if closed is None:
            closed = self._write_log.close_epoch()
        self._resync.advance()
        pieces, mark = self._write_log.take(closed)
        self._since = closed
        frames = [Frame(Kind.WRITES, piece, key.digest(piece)) for piece in pieces]
        frames += [Frame(Kind.UNCHANGED, piece, key.digest(piece)) for piece in self._unchanged_payloads()]
        if frames and self._point:
            point = memoryview(self._point.pack())
            frames.append(Frame(Kind.PROGRESS, point, key.digest(point)))
            self._point = self._point.advanced(complete, closed)
        # Without new writes, the mark covers records of an earlier part, which may still be in flight.
        self._parts[arena] = (frames, mark if pieces else 0)
        self._changed |= bool(pieces)
        self._tracking.wrote(pieces)
        if epoch is not None:
            self._tracking.closed(epoch, time.monotonic(), changed=self._changed)
            if self._consistent and self._durable is None:  # if nothing differs, the secondary reports no synced epoch
                self._durable = scrub.DurableEpoch(0, closed)
        if epoch is not None and self._changed:
            if len(self._unsynced) == MAX_UNSYNCED:
                del self._unsynced[1::2]
            self._unsynced.append((epoch, closed))
            self._changed = False
        return sum(frame.payload.nbytes for frame in frames)

    def _unchanged_payloads(self) -> list[memoryview]:
        """Return the UNCHANGED payloads for the regions that the resync has found identical since the last call."""
        entries = memoryview(b"".join(UNCHANGED_ENTRY.pack(*region) for region in self._resync.unchanged))
        self._resync.unchanged.clear()
        size = FRAME_BYTES // UNCHANGED_ENTRY.size * UNCHANGED_ENTRY.size
        return [entries[at : at + size] for at in range(0, len(entries), size)]

    def frames(self, arena: int) -> list[Frame]:
        """Return the frames of the part in `arena`, in write order."""
        return self._parts[arena][0]

    def release(self, arena: int) -> None:
        """Free the records of the acked part in `arena`."""
        _, mark = self._parts[arena]
        self._parts[arena] = ([], 0)
        self._write_log.reclaim(mark)

    def discard(self) -> None:
        """Stop the write log, and discard all parts in flight. Call start_resync() before the next part."""
        self._write_log.stop()
        self._parts = [([], 0)] * len(self._parts)
        self._unsynced.clear()
        self._changed = False

    def synced(self, epoch: int) -> None:
        """Store for the next engine that all epochs up to `epoch` are durable on the secondary."""
        done = [pair for pair in self._unsynced if pair[0] <= epoch]
        self._tracking.synced(epoch)
        if done and self._session:
            self._unsynced = self._unsynced[len(done) :]
            self._write_log.synced = SyncedEpoch(self._session, *done[-1])
            self._durable = scrub.DurableEpoch(*done[-1])

    def scrub(self, now: float) -> tuple[list[scrub.Region], int]:
        """Advance the scrub. Return the mismatching regions, and how many of them were resynced before. They are marked
        for the next resync, and no epoch is valid before that. `now` is in seconds.
        """
        differing = self._scrub.poll(self._durable, now) if self._durable else []
        for disk, region in differing:
            self._write_log.mark(disk, [region])
        return differing, sum(region in self._scrub.damaged for region in differing)

    @property
    def scrubbed(self) -> ScrubStatus:
        """See Scrub.status()."""
        return self._scrub.status()


def _descends(peer: SyncedDisks, stored: SyncedEpoch, disks: int) -> bool:
    """Return whether all `disks` volumes of the secondary are at epoch `stored`, or a later one of the same session."""
    return len(peer.baselines) == disks and all(
        1 not in baseline.dirty
        and any(points.session == stored.session.hex() and points.first >= stored.epoch for points in baseline.points)
        for baseline in peer.baselines.values()
    )
