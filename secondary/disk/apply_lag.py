"""Estimates the *apply lag*: how long the volumes need for a guest's committed writes. A takeover waits for them.

The unit of work is the *cost* of writes: their bytes, and SEEK_COST for each separate range. The time per cost is
measured while the volumes are written, so it includes the neighbours' load.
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
TARGET: Final = 0.5  # s; further writes wait while a device has more. The writes of one epoch come on top
MAX_DELAY: Final = 1.0  # s for which that delays the last part of an epoch, and with it the guest's clients
LIMIT: Final = 3.0  # s; with more, the guest is not protected. A failover's peer timeout hides most of this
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
    """Return the cost of these writes. Zeros count like data, because not every volume can skip them."""
    ranges, nbytes = writes.footprint()
    return ranges * SEEK_COST + nbytes


class ApplyLag:
    """The apply lag of one guest. The thread that writes to the volumes measures, and any thread may read."""

    def __init__(self, host: list[ApplyLag] | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        """`host`: the list that all guests share. `clock` returns s."""
        self.cost = 0  # of the committed writes that are not synced to the volumes; set by the store
        self._host = [] if host is None else host  # those with open volumes
        self.devices: frozenset[str] = frozenset()
        self._clock = clock
        self._time_per_cost = 0.0  # s; 0: no measurement has been long enough
        self._bytes_per_cost = 1.0  # of the last measurement
        self._started: float | None = None  # of the measurement in progress
        self._written_cost = self._written_bytes = 0  # in it
        self._progressed = 0.0  # the time of its start, or of its last write
        self._delayed_since: float | None = None  # of the part that must_wait() delays
        self._flushes = deque([0.0], maxlen=FLUSH_SAMPLES)  # s; of the journal

    def open(self, devices: Iterable[str]) -> None:
        """Share the lag with all guests whose volumes are on one of these physical devices."""
        self.devices = frozenset(devices)
        self._host.append(self)

    def close(self) -> None:
        """Undo open(), because the volumes are closed. Idempotent."""
        self.cost, self._delayed_since = 0, None
        self._flushes.append(0.0)
        if self in self._host:
            self._host.remove(self)

    @property
    def seconds(self) -> float:
        """The estimated time until the devices below the volumes have the committed writes of all their guests."""
        sharing = {self, *(each for each in [*self._host] if each.devices & self.devices)}
        return sum(each.own_seconds for each in sharing)

    @property
    def own_seconds(self) -> float:
        """The share of this guest in `seconds`."""
        return max(self.cost - self._written_cost, 0) * self._time_per_cost

    @property
    def write_window(self) -> int | None:
        """The bytes of writes like the recent ones that the volumes take in WINDOW. None: no limit is known."""
        time_per_cost = self._time_per_cost
        return max(round(WINDOW / time_per_cost * self._bytes_per_cost), MIN_WINDOW) if time_per_cost else None

    @property
    def is_behind(self) -> bool:
        """Whether further writes should wait. A guest without unapplied writes never waits for its neighbours."""
        return self.cost > 0 and self.seconds > TARGET

    @property
    def problem(self) -> Problem | None:
        """Why a takeover would take too long. No estimate covers a write or a flush that does not return."""
        waited = 0.0 if self._started is None else self._clock() - self._progressed
        if self.cost > 0 and max(self.seconds, waited) > LIMIT:
            return BEHIND
        return SLOW_FLUSH if TAKEOVER_FLUSHES * min(self._flushes.copy()) > LIMIT else None

    def time_flush(self, sync: Callable[[], object]) -> None:
        """Call the journal's sync(), and measure it."""
        started = self._clock()
        sync()
        self._flushes.append(self._clock() - started)

    def must_wait(self, *, final: bool) -> bool:
        """Return whether a part with writes has to be offered again later. `final`: it is the last of its epoch."""
        now = self._clock()
        since = now if self._delayed_since is None else self._delayed_since
        waits = self.is_behind and not (final and now - since >= MAX_DELAY)
        self._delayed_since = since if waits else None
        return waits

    def start(self) -> None:
        """Begin a measurement."""
        self._written_cost = self._written_bytes = 0
        self._progressed = self._started = self._clock()

    def wrote(self, ranges: int, nbytes: int) -> None:
        """Count writes to a volume, if a measurement is in progress."""
        if self._started is not None:
            self._written_cost += ranges * SEEK_COST + nbytes
            self._written_bytes += nbytes
            self._progressed = self._clock()
            self._measure(self._progressed - self._started, synced=False)

    def stop(self, *, synced: bool) -> None:
        """End the measurement. `synced`: its writes are on stable storage; otherwise they have failed."""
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
