"""Sends the bitmaps of a guest's other peers to its secondary, so that they survive a change of the owner.

1  The change logs are polled, because a learner's sender adds sync points to them too.
2  If the sync points have changed, a part gets a marker. The secondary tracks the writes of all later parts.
3  The bitmaps for those points are read. They have all writes of the earlier parts.
4  A later part gets them. They hold from its commit, because that epoch was closed after each of the points.

A learner that has caught up replaces its sync point more often than these steps can run. But a bitmap also holds for
the later sync points of its session. So each of those is sent too, without a bitmap.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar

from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.devices.block.tracking.baseline import SyncPoints
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from checkpointd.devices.block.tracking.tracker import Tracker

log = logging.getLogger(__name__)

POLL_INTERVAL_NS: Final = 5_000_000_000  # each poll reads one file for each disk
# Reads of the era maps take at most a tenth of the time. Each starts an era, and costs more while the kernel is behind
# with merging those (dm_era.py), so this also bounds the unmerged eras.
READ_SHARE: Final = 10
BYTES_MAX: Final = 4 << 20  # of all bitmaps in a part; they delay its ack by at most 35 ms at 1 Gb/s

_Points: TypeAlias = frozenset[tuple[int, tuple[SyncPoints, ...]]]  # disk number and sync points of each bitmap
_Result = TypeVar("_Result")


class InheritanceSender:
    """Passes on to the secondary which disk regions the guest's other hosts lack, according to the change logs.

    After a change of the owner, those hosts then still need only these regions. Epoch loop thread only.
    """

    def __init__(self, trackers: Mapping[int, Tracker], run: Callable[[Callable[[], None]], None]) -> None:
        """Prepare to send the bitmaps of `trackers` (by disk number). `run` runs their reads in order on a thread."""
        self._trackers = trackers
        self._run = run
        self._read_ns = 0  # CPU time of the last read
        self.restart("")

    def restart(self, session: str) -> None:
        """Start over with sending the change logs' bitmaps to the secondary of `session`, because that session begins
        or parts were discarded. If `session` is empty, nothing is sent.
        """
        self._peer = peer_bitmaps.peer_of(session) if self._trackers else ""
        self._due_ns = 0  # of the next poll
        self._marked: _Points = frozenset()  # as of the last marker
        self._polling: Future[_Points | None] | None = None
        self._reading: Future[list[bytes] | None] | None = None
        self._seen: list[tuple[int, SyncPoints]] = []  # each disk's last sync point for a learner, at the last part
        self._sent = self._seen

    def take(self, now_ns: int) -> list[bytes]:
        """Return the BITMAPS payloads to add to the current part: the disk regions missing on the guest's other hosts,
        if there is an update. Call this after the part's writes were taken, and not during a resync.
        """
        payloads = self._take_bitmaps(now_ns)
        # Only a point that the previous part has seen is known to precede this part's checkpoint. New bitmaps may have
        # an older one.
        if self._peer and (payloads or self._seen != self._sent):
            payloads += [peer_bitmaps.pack_point(*each) for each in self._seen]
            self._sent = self._seen
        self._seen = [(disk, point) for disk, tracker in self._trackers.items() if (point := tracker.log.last_point)]
        return payloads

    def _take_bitmaps(self, now_ns: int) -> list[bytes]:
        if self._reading is not None:
            if self._reading.done():
                payloads, self._reading = self._reading.result(), None
                self._due_ns += max(0, READ_SHARE * self._read_ns - POLL_INTERVAL_NS)
                if payloads is not None:
                    return payloads
                self._marked = frozenset()  # the next poll retries
        elif self._polling is not None:
            if self._polling.done():
                points, self._polling = self._polling.result(), None
                if points and points != self._marked:
                    self._marked, self._reading = points, self._submit(partial(self._read, self._peer, points))
                    return [peer_bitmaps.MARKER]
        elif self._peer and now_ns >= self._due_ns:
            self._due_ns, self._polling = now_ns + POLL_INTERVAL_NS, self._submit(partial(self._poll, self._peer))
        return []

    def _submit(self, step: Callable[[], _Result]) -> Future[_Result | None]:
        result: Future[_Result | None] = Future()

        def call() -> None:
            try:
                result.set_result(step())
            except (OSError, ValueError, CheckpointdError) as error:  # ChangeTracking warns of the same errors
                log.debug("Cannot read the bitmaps of the guest's other peers: %s", error)
                result.set_result(None)

        self._run(call)
        return result

    # ------------------------------------------------------------ on the other thread

    def _poll(self, peer: str) -> _Points:
        records = ((disk, tracker.log.load()) for disk, tracker in self._trackers.items())
        return frozenset(
            (disk, each.points) for disk, record in records if record for each in record.bitmaps_except(peer)
        )

    def _read(self, peer: str, points: _Points) -> list[bytes]:
        payloads, available, began = [], BYTES_MAX, time.thread_time_ns()
        for disk, tracker in self._trackers.items():
            tracker.next_era()  # a write in flight can be in a part before it is in the era map
            changes = tracker.log.changes(tracker.era_file, tracker.read)
            polled = (each for each in changes.record.bitmaps_except(peer) if (disk, each.points) in points)
            for bitmap in changes.detached(polled):
                if (payload := peer_bitmaps.pack(disk, bitmap)) and len(payload) <= available:
                    payloads.append(payload)
                    available -= len(payload)
        self._read_ns = time.thread_time_ns() - began
        return payloads
