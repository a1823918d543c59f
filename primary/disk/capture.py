"""Makes frames of what a guest has written to its disks. resync.py has the disks copied."""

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

    from checkpointd.hypervisor.base import Disks
    from checkpointd.native import DigestKey
    from checkpointd.primary.disk.checksums import RegionComparer
    from checkpointd.wire.messages import SyncedDisks

# Epochs that are remembered until the standby has them on stable storage. With more of them every second one is
# forgotten: the next engine then copies a little more than it would have to.
UNSYNCED = 1024


class DiskCapture:
    """Takes the writes of one guest from their recorder, part by part, for one engine. Only the epoch loop's thread may
    use it.

    No write is lost: each one is in the recorder, in a part, or in a region that copy() has copied later, because
    `_since` grows only with parts that the standby gets. The recorder counts epochs of its own, which go on from engine
    to engine. Its numbers are called `closed` here.
    """

    def __init__(
        self,
        disks: Disks,
        arenas: int,
        comparison: RegionComparer,
        run: Callable[[Callable[[], None]], None],
        copy_rate: int | None = None,
    ) -> None:
        """`run`: see ChangeTracking. `copy_rate`: see ResyncRateLimit."""
        self._tracking = ChangeTracking(disks.trackers, run)
        self._copy = DiskResync(disks, comparison, self._tracking.dirty)
        self._recorder = disks.recorder
        self._rate = ResyncRateLimit(copy_rate)
        self._session = b""  # the identifier that the standby has given to this session; b"": there is none
        self._consistent = False  # the standby's volumes were a complete epoch when the session began
        # The standby has, or will have, all that was written up to this epoch, except what a copy under way has not
        # recorded. Later writes come by copy() or take().
        self._since = 0
        # What the standby has once it has all parts taken so far. Set by meet().
        self._point: ResumePoint | None = None
        # The frames of the part in each arena, and the mark that frees their records.
        self._parts: list[tuple[list[Frame], int]] = [([], 0)] * arenas
        self._changed = False  # a disk has changed since the last epoch in `_unsynced`
        self._has: scrub.DurableEpoch | None = None  # what this standby has on stable storage; None: not known
        self._scrub = scrub.Scrub(self._recorder, comparison)
        # Whole epochs that have changed a disk, with the recorder's number of each, until the standby has synced them.
        self._unsynced: list[tuple[int, int]] = []

    @property
    def table(self) -> int:
        """Address of the `struct ck_output` by which a pause ends the recorder's epoch."""
        return self._recorder.table

    @property
    def to_copy(self) -> int:
        """How many bytes of the disks a copy has still to look at."""
        return self._copy.left

    def meet(self, there: SyncedDisks | None) -> None:
        """Begin a session with a standby whose disks are of the epoch `there`; None: the standby has no such disks."""
        noted = self._recorder.synced
        self._session = bytes.fromhex(there.session) if there else b""
        self._consistent = bool(there and there.epoch)
        self._since = 0
        self._has = None
        self._scrub.forget()
        self._tracking.begin(self._session.hex(), there.baselines if there else {})
        if noted and there and _descends(there, noted, self._recorder.disks):
            self._since = noted.closed
            self._has = scrub.DurableEpoch(noted.epoch, noted.closed)
        self._resume(there.resume if there else None)

    def _resume(self, point: ResumePoint | None) -> None:
        """Continue the copy at the standby's resume point, if this recorder has issued it. Otherwise begin at `_since`.

        Each session gets a new number, so a recorder that was restored or cloned does not recognize later points.
        """
        regions = sum(map(self._recorder.regions, range(self._recorder.disks)))
        sessions, spans = self._recorder.sessions, [Span(regions, self._since)]
        if point and point.session in sessions and point.spans[-1].end == regions:
            spans = [*point.spans]
            sessions.sort(key=lambda each: each != point.session)  # keep it until the standby has stored a newer one
        self._point = ResumePoint(secrets.randbits(64) | 1, tuple(spans))
        self._recorder.sessions = [self._point.session, *sessions]
        self._copy.forget(self._point.spans, b"" if self._consistent else self._session)

    def copy(self) -> None:
        """Record anew, and have all copied that the standby lacks. Call this while no part is in flight: its records
        are lost. Raises NativeError or HypervisorError; the next call tries again.
        """
        self._recorder.start()
        self._scrub.forget()
        self._copy.begin(self._since)
        self._changed = True  # so that the epoch after the copy is remembered, also if nothing differs
        self._rate.begin(self.to_copy, time.monotonic_ns())

    def pace(self, *, hurry: bool) -> None:
        """Let the copy go on as far as it may by now. `hurry`: see ResyncRateLimit.pause_copy_at()."""
        self._copy.pause_copy_at(self._rate.pause_copy_at(self.to_copy, time.monotonic_ns(), hurry=hurry))

    def take(self, arena: int, key: DigestKey, closed: int | None = None, epoch: int | None = None) -> int:
        """Make frames of all writes up to now for the part in `arena`, and return their bytes.

        A part that ends an epoch has that epoch's number, `epoch`, and the one under which its pause has closed the
        recorder, `closed`. Raises WriteLogOverflowError, and NativeError if whoever serves the disks stands still: the
        next call then takes all.
        """
        complete = self._copy.first_left  # before the epoch ends, so that it has all records of the earlier regions
        if closed is None:
            closed = self._recorder.close_epoch()
        self._copy.go_on()
        pieces, mark = self._recorder.take(closed)
        self._since = closed
        frames = [Frame(Kind.WRITES, piece, key.digest(piece)) for piece in pieces]
        frames += [Frame(Kind.UNCHANGED, piece, key.digest(piece)) for piece in self._left_out()]
        if frames and self._point:
            point = memoryview(self._point.pack())
            frames.append(Frame(Kind.PROGRESS, point, key.digest(point)))
            self._point = self._point.advanced(complete, closed)
        # Without writes the mark is behind records of an earlier part, which may still be in flight.
        self._parts[arena] = (frames, mark if pieces else 0)
        self._changed |= bool(pieces)
        self._tracking.wrote(pieces)
        if epoch is not None:
            self._tracking.closed(epoch, time.monotonic(), changed=self._changed)
            if self._consistent and self._has is None:  # if nothing differs, the standby reports no synced epoch
                self._has = scrub.DurableEpoch(0, closed)
        if epoch is not None and self._changed:
            if len(self._unsynced) == UNSYNCED:
                del self._unsynced[1::2]
            self._unsynced.append((epoch, closed))
            self._changed = False
        return sum(frame.payload.nbytes for frame in frames)

    def _left_out(self) -> list[memoryview]:
        """Return the payloads that tell the standby which regions it gets nothing of, because they are alike."""
        alike = memoryview(b"".join(UNCHANGED_ENTRY.pack(*region) for region in self._copy.alike))
        self._copy.alike.clear()
        most = FRAME_BYTES // UNCHANGED_ENTRY.size * UNCHANGED_ENTRY.size
        return [alike[at : at + most] for at in range(0, len(alike), most)]

    def frames(self, arena: int) -> list[Frame]:
        """Return the frames of the part in `arena`, in the order in which their writes count."""
        return self._parts[arena][0]

    def settle(self, arena: int) -> None:
        """Free the records of the part in `arena`, because the standby has it."""
        _, mark = self._parts[arena]
        self._parts[arena] = ([], 0)
        self._recorder.reclaim(mark)

    def drop(self) -> None:
        """Record nothing any more, because all parts in flight are given up. Call copy() before the next part."""
        self._recorder.stop()
        self._parts = [([], 0)] * len(self._parts)
        self._unsynced.clear()
        self._changed = False

    def synced(self, epoch: int) -> None:
        """Note for the next engine that the standby has all epochs up to this one on stable storage."""
        done = [pair for pair in self._unsynced if pair[0] <= epoch]
        self._tracking.synced(epoch)
        if done and self._session:
            self._unsynced = self._unsynced[len(done) :]
            self._recorder.synced = SyncedEpoch(self._session, *done[-1])
            self._has = scrub.DurableEpoch(*done[-1])

    def scrub(self, now: float) -> tuple[list[scrub.Region], int]:
        """Go on comparing the disks with the standby's, while whole epochs are taken. Return the regions that differ,
        and how many of them were sent again before. The next copy() has them, and no epoch counts before that.
        `now`: s.
        """
        differing = self._scrub.look(self._has, now) if self._has else []
        for disk, region in differing:
            self._recorder.mark(disk, [region])
        return differing, sum(region in self._scrub.damaged for region in differing)

    @property
    def scrubbed(self) -> dict[str, int]:
        """The figures of this comparison (Scrub.status)."""
        return self._scrub.status()


def _descends(there: SyncedDisks, noted: SyncedEpoch, disks: int) -> bool:
    """Return whether all `disks` volumes of the standby are the epoch `noted`, or a later one of the same session."""
    return len(there.baselines) == disks and all(
        1 not in baseline.dirty
        and any(points.session == noted.session.hex() and points.first >= noted.epoch for points in baseline.points)
        for baseline in there.baselines.values()
    )
