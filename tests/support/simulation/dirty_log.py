"""The loads that a guest can run, and the number of pages that they dirty."""

from __future__ import annotations

from typing import NamedTuple

from checkpointd.hypervisor.base import PAGE_SIZE
from tests.support.simulation.event_loop import SECOND

MIB = (1 << 20) // PAGE_SIZE  # pages
RAM_PAGES, ARENA_PAGES = 256 * MIB, 64 * MIB
LINK_RATE = 100 * MIB  # pages/s, so the window is 27 MiB at the initial interval
SAMPLE_PAGES = 32 * MIB  # the most that admission control sees of a burst, so that only a slow link is too slow


class Load(NamedTuple):
    """Sweeps over its working set, so that each write dirties a clean page until all are dirty."""

    working_set: int  # pages
    rate: int  # pages/s


IDLE = Load(0, 0)
LOADS = {
    "idle": IDLE,
    "busy": Load(48 * MIB, 10 * LINK_RATE),  # exceeds the window, and fits an arena
    "oversized": Load(80 * MIB, 1000 * LINK_RATE),  # exceeds an arena within the shortest run
}


class DirtyLog:
    """Counts the pages that are not yet captured. Times are nanoseconds."""

    def __init__(self) -> None:
        self._load = IDLE
        self._pages = self._counted_ns = 0

    def count(self, now: int) -> int:
        written, self._counted_ns = self._load.rate * (now - self._counted_ns) // SECOND, now
        self._pages = max(self._pages, min(self._pages + written, self._load.working_set))
        return self._pages

    def set_load(self, load: Load, now: int) -> None:
        self.count(now)
        self._load = load

    def mark(self, pages: int, now: int) -> None:
        """Add the pages that a sync has to send, unless as many are dirty."""
        self._pages = max(self.count(now), pages)

    def take(self, limit: int, now: int) -> int:
        """Clean up to `limit` pages, and return their number."""
        pages = min(self.count(now), limit)
        self._pages -= pages
        return pages
