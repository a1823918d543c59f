"""Keeps the change logs of a protected guest's disks short, by advancing their sync points (baseline.py).

One round has these steps. The guest writes throughout.

    1  A new era starts, and the volume is flushed. All earlier writes are recorded, and survive a power failure.
       Some of them are sampled, which shows after a crash that the volume still has them (samples.py).
    2  An epoch is closed after that, so it contains all of them.
    3  The secondary reports that epoch, or the last one before it that changed a disk, on stable storage.
    4  The change log stores it as its sync point. Only regions of the new era stay dirty.

Between rounds, up to two eras of replicated writes count as dirty. A sample in a dirty region is no evidence of a
restore (ha/containment.py), so narrow() clears those when a session has ended.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeAlias

from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, SyncPoints, difference, region_count
from checkpointd.devices.block.tracking.samples import DatedSamples, RecentWrites
from checkpointd.native.write_log import extents
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from checkpointd.devices.block.tracking.tracker import Tracker

log = logging.getLogger(__name__)

# Epochs by which a change log's sync points run ahead of the guest. The log is rewritten after half as many. Without a
# bound, a host that was rolled back to a snapshot would claim epochs whose writes it never tracked.
HORIZON: Final = 2000
# s between a session's first two rounds. It doubles up to Tracker.period, so that an early crash finds samples too.
FIRST_PERIOD: Final = 1.0
WRITES_PER_PIECE: Final = 16  # that can be sampled; each takes the epoch loop a microsecond

_Eras: TypeAlias = "dict[int, tuple[int, DatedSamples]]"  # by disk: the new era, and samples read during it


class ChangeTracking:
    """Advances the sync points in a guest's change logs as its epochs become durable on the secondary.

    Only the epoch loop's thread may call the methods.
    """

    def __init__(self, trackers: Mapping[int, Tracker], run: Callable[[Callable[[], None]], None]) -> None:
        """Prepare to advance the change logs of `trackers` (by disk number). `run` runs blocking calls on a thread."""
        self._trackers = trackers
        self._run = run
        self._period = max((tracker.period for tracker in trackers.values()), default=0.0)
        self._recent = {disk: RecentWrites() for disk in trackers}
        self._error = ""  # the last error that was logged, so that it is not repeated every round
        self.begin("", {})

    def begin(self, session: str, remote: Mapping[int, Baseline]) -> None:
        """Record in the change logs that replication `session` begins. `remote`: the secondary's baselines, by disk."""
        self._session = session
        self._remote = remote  # cleared by the first epoch, after which the write log is more precise
        self._horizon = 0  # the last epoch of this session in the change logs
        self._due = 0.0  # the earliest start of the next round, in s
        self._delay = min(FIRST_PERIOD, self._period)  # s from then to the one after it
        self._written = True  # set by a write or a new session, cleared when a round starts
        self._changed = self._synced = 0  # the last epoch that changed a disk, and the last one on stable storage
        self._eras: Future[_Eras] | None = None  # step 1 of the current round; None: there is no round
        self._started = False  # step 1 was seen complete, so the next epoch is closed after it
        self._awaited = 0  # the epoch of step 3; 0: not known yet
        if session and self._trackers:
            self._submit(lambda disk, tracker: tracker.log.follow(tracker.era_file, session, remote.get(disk)))

    def dirty(self, disk: int) -> bytes | None:
        """Return the bitmap of the regions of `disk` that may differ on the secondary, according to the change logs.
        None: that is unknown. Call Disks.watch() first, so that later writes are recorded.
        """
        tracker, remote = self._trackers.get(disk), self._remote.get(disk)
        if tracker is None or remote is None:
            return None
        try:
            ours = tracker.log.changes(tracker.era_file, tracker.read).baseline_for(remote)
            return difference(ours, remote, region_count(tracker.size))
        except (OSError, ValueError, CheckpointdError) as error:
            log.warning(
                "Cannot read the change log of disk %d: %s. The entire disk is compared. The resync takes longer; no "
                "action is needed.",
                disk,
                error,
            )
            return None

    def wrote(self, pieces: Iterable[memoryview], *, resyncing: bool = False) -> None:
        """Note that a part has disk writes, and keep some of their offsets, at which samples are taken later.

        Each piece is a run of write log records. `resyncing`: keep no offsets, because the records may be a resync's
        copies of old data, and a sample must come from a recent write.
        """
        for piece in pieces:
            self._written = True
            for disk, offset, _ in islice(extents(piece), 0 if resyncing else WRITES_PER_PIECE):
                if disk in self._recent:
                    self._recent[disk].add(offset)

    def closed(self, epoch: int, now: float, *, changed: bool) -> None:
        """Record that a checkpoint has ended `epoch`, and take the next step in advancing the change logs' sync points.

        Call wrote() for the epoch's final part first. `changed`: the epoch has disk writes. `now` is in seconds.
        """
        self._remote = {}
        if not self._trackers or not self._session:
            return
        if changed:
            self._changed = epoch
        if not self._horizon or epoch + HORIZON // 2 > self._horizon:
            self._horizon = epoch + HORIZON
            self._submit(partial(self._extend, SyncPoints(self._session, epoch, self._horizon)))
        if self._eras is None:
            if self._written and now >= self._due:
                self._written, self._due, self._eras = False, now + self._delay, Future()
                self._delay = min(2 * self._delay, self._period)
                blocks = {disk: recent.take() for disk, recent in self._recent.items()}
                self._run(partial(self._next_eras, blocks, self._eras))
        elif not self._started:
            self._started = self._eras.done()
        elif not self._awaited:
            self._awaited = self._changed
            for disk, (era, _) in self._eras.result().items():  # this epoch has all writes that may have preceded it
                self._recent[disk].era = era
            self.synced(self._synced)

    def synced(self, epoch: int) -> None:
        """Record that `epoch` is durable on the secondary, and advance the change logs' sync points if that is due."""
        self._synced = epoch
        if self._eras is not None and 0 < self._awaited <= epoch:
            points, eras = SyncPoints(self._session, self._awaited, self._horizon), self._eras.result()
            self._written |= len(eras) < len(self._trackers)  # retry after an error
            self._eras, self._started, self._awaited = None, False, 0
            self._submit(partial(self._advance, points, eras))

    def narrow(self, session: str, epoch: int, written: Callable[[int], bytes | None]) -> None:
        """Clear all regions in the change logs except those written after `epoch`, which is durable on the secondary.

        `written` returns the bitmap of those regions for a disk, or None if they are not known. It is called on the
        disk thread.
        """
        blocks = {disk: recent.take() for disk, recent in self._recent.items()}

        def step(disk: int, tracker: Tracker) -> None:
            try:
                era = tracker.next_era()  # first, so that each write is in this era or in the result of `written`
            except (OSError, CheckpointdError):
                return  # the guest has ended, or its disk is not mirrored
            samples = tracker.log.take_samples(tracker.volume, blocks[disk])
            if (dirty := written(disk)) is not None:
                whole = dirty[: tracker.size // REGION_BYTES]  # a short last region is always dirty
                tracker.log.narrow(tracker.era_file, session, epoch, era, whole, samples)

        self._submit(step)

    # ------------------------------------------------------------ on the other thread

    def _submit(self, step: Callable[[int, Tracker], None]) -> None:
        self._run(partial(self._for_each_disk, step))

    def _for_each_disk(self, step: Callable[[int, Tracker], None]) -> None:
        for disk, tracker in self._trackers.items():
            try:
                step(disk, tracker)
            except (OSError, CheckpointdError) as error:
                if str(error) != self._error:
                    log.warning(
                        "Cannot update the change log of disk %d: %s. A resync will take longer. Protection "
                        "continues. If this recurs, check the free space of --state-dir and the kernel log.",
                        disk,
                        error,
                    )
                self._error = str(error)

    def _next_eras(self, blocks: Mapping[int, Mapping[int, int]], result: Future[_Eras]) -> None:
        eras: _Eras = {}

        def step(disk: int, tracker: Tracker) -> None:
            era = tracker.next_era()
            eras[disk] = era, tracker.log.take_samples(tracker.volume, blocks[disk])

        self._for_each_disk(step)
        result.set_result(eras)

    @staticmethod
    def _extend(points: SyncPoints, _: int, tracker: Tracker) -> None:
        tracker.log.extend(tracker.era_file, points)

    @staticmethod
    def _advance(points: SyncPoints, eras: _Eras, disk: int, tracker: Tracker) -> None:
        if disk in eras:
            era, samples = eras[disk]
            tracker.log.advance(tracker.era_file, points, era, tracker.size, samples)
