"""Estimates the *apply lag*: the time to write a guest's committed writes to its volumes. A takeover waits that long.

The unit of work is the *cost* of writes: their bytes, and SEEK_COST for each separate range. The time per cost is
measured while the volumes are written, so it includes the load of other guests on the same storage.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from checkpointd.devices.block.write_set import WriteSet
from checkpointd.util.problem import Problem

# Bytes that take as long as a seek. That is 700 KiB on a hard disk, and 20 KiB on flash.
SEEK_COST: Final = 128 << 10
# A shorter or smaller measurement is mostly the final flush, so it can only show that the volumes are faster.
MIN_SAMPLE_TIME: Final = 0.1  # s
MIN_SAMPLE_COST: Final = 16 * SEEK_COST
WINDOW: Final = 0.25  # s of writes in one epoch; two or three epochs are ahead of a client's reply
MIN_WINDOW: Final = 64 << 10  # bytes; a database's commit fits
TARGET: Final = 0.5  # s of lag above which further writes wait. The writes of one epoch come on top
MAX_DELAY: Final = 1.0  # s; the longest wait of an epoch's last part, which delays the guest's clients
LIMIT: Final = 3.0  # s of lag above which the guest is not protected. A failover's peer timeout hides most of this
TAKEOVER_FLUSHES: Final = 15  # for the journal, the change logs and the ownership record; estimated from timings
FLUSH_SAMPLES: Final = 3  # the shortest of so many flushes counts, because single ones are slow on any busy disk
SLOW_FLUSH: Final = Problem(
    "standby-behind",
    f"Each flush of the state directory takes over {1000 * LIMIT / TAKEOVER_FLUSHES:.0f} ms, which would delay a "
    "takeover.",
    "Find the load on that storage (`iostat -x 1`), or move --state-dir to a faster disk.",
)
BEHIND: Final = Problem(
    "standby-behind",
    f"The volumes need more than {LIMIT:g} s for the writes in the journal, which would delay a takeover.",
    "The guest is slowed down until they have caught up. If this recurs, give the standby faster storage.",
)


def cost_of(writes: WriteSet) -> int:
    """Return the cost of these writes: their bytes, plus SEEK_COST for each separate range. Zeros count like data,
    because not every volume can skip them.
    """
    ranges, nbytes = writes.footprint()
    return ranges * SEEK_COST + nbytes


class ApplyLag:
    """Estimates how long one guest's volumes need to catch up with its committed writes. The thread that writes to the
    volumes takes the measurements, and any thread may read the results.
    """

    def __init__(self, host: list[ApplyLag] | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        """Create an estimator without a measurement. `host` is a list that all guests' estimators share, in which
        open() registers this one. `clock` returns seconds.
        """
        self.cost = 0  # cost_of() the committed writes that are not synced to the volumes; set by the store
        self._host = [] if host is None else host  # the lags of all guests with open volumes
        self.devices: frozenset[str] = frozenset()
        self._clock = clock
        self._time_per_cost = 0.0  # s; 0: no measurement has been long enough
        self._bytes_per_cost = 1.0  # of the last measurement
        self._started: float | None = None  # of the measurement in progress
        self._written_cost = self._written_bytes = 0  # during that measurement
        self._progressed = 0.0  # the time of its start, or of its last write
        self._delayed_since: float | None = None  # of the part that must_wait() delays
        self._flushes = deque([0.0], maxlen=FLUSH_SAMPLES)  # s; of the journal

    def open(self, devices: Iterable[str]) -> None:
        """Register the physical `devices` below the volumes, so that the lags of all guests on a device are added."""
        self.devices = frozenset(devices)
        self._host.append(self)

    def close(self) -> None:
        """Reset the lag and stop sharing it with other guests, because the volumes are closed. Idempotent."""
        self.cost, self._delayed_since = 0, None
        self._flushes.append(0.0)
        if self in self._host:
            self._host.remove(self)

    @property
    def seconds(self) -> float:
        """The estimated apply lag in s, including that of all other guests whose volumes share a physical device."""
        sharing = {self, *(each for each in [*self._host] if each.devices & self.devices)}
        return sum(each.own_seconds for each in sharing)

    @property
    def own_seconds(self) -> float:
        """The estimated time in s to apply only this guest's committed writes."""
        return max(self.cost - self._written_cost, 0) * self._time_per_cost

    @property
    def write_window(self) -> int | None:
        """The bytes that the volumes can write in WINDOW seconds, if the writes are as scattered as the recent ones.
        None: their speed is not known.
        """
        time_per_cost = self._time_per_cost
        return max(round(WINDOW / time_per_cost * self._bytes_per_cost), MIN_WINDOW) if time_per_cost else None

    @property
    def is_behind(self) -> bool:
        """Whether the lag exceeds TARGET seconds, so that further writes should wait. A guest without unapplied writes
        is never behind, whatever the lag of other guests is.
        """
        return self.cost > 0 and self.seconds > TARGET

    @property
    def problem(self) -> Problem | None:
        """Why a takeover would take too long, or else None. The causes are that the lag exceeds LIMIT seconds, a write
        or flush of the volumes has been pending for that long, or the journal's flushes are slow.
        """
        waited = 0.0 if self._started is None else self._clock() - self._progressed
        if self.cost > 0 and max(self.seconds, waited) > LIMIT:
            return BEHIND
        return SLOW_FLUSH if TAKEOVER_FLUSHES * min(self._flushes.copy()) > LIMIT else None

    def time_flush(self, sync: Callable[[], object]) -> None:
        """Call `sync`, which flushes the journal, and record its duration."""
        started = self._clock()
        sync()
        self._flushes.append(self._clock() - started)

    def must_wait(self, *, final: bool) -> bool:
        """Return whether a part with disk writes has to wait and be retried, because the volumes are behind. A `final`
        part, the last of its epoch, waits for at most MAX_DELAY seconds.
        """
        now = self._clock()
        since = now if self._delayed_since is None else self._delayed_since
        waits = self.is_behind and not (final and now - since >= MAX_DELAY)
        self._delayed_since = since if waits else None
        return waits

    def start(self) -> None:
        """Begin to measure the speed of the volumes, before batches are written to them."""
        self._written_cost = self._written_bytes = 0
        self._progressed = self._started = self._clock()

    def wrote(self, ranges: int, nbytes: int) -> None:
        """Add `nbytes`, written in `ranges` separate ranges, to any running measurement of the volumes' speed."""
        if self._started is not None:
            self._written_cost += ranges * SEEK_COST + nbytes
            self._written_bytes += nbytes
            self._progressed = self._clock()
            self._measure(self._progressed - self._started, synced=False)

    def stop(self, *, synced: bool) -> None:
        """End the measurement of the volumes' speed. It counts only if its writes are `synced` to stable storage."""
        if synced and self._started is not None and self._written_cost:
            self._measure(self._clock() - self._started, synced=True)
        self._started, self._written_cost = None, 0

    def _measure(self, elapsed: float, *, synced: bool) -> None:
        sample = elapsed / self._written_cost
        is_significant = elapsed >= MIN_SAMPLE_TIME and self._written_cost >= MIN_SAMPLE_COST
        # Until the flush, a write cache makes the volumes appear faster than they are.
        if (is_significant and sample > self._time_per_cost) or (synced and sample < self._time_per_cost):
            self._time_per_cost = sample
        self._bytes_per_cost = self._written_bytes / self._written_cost
