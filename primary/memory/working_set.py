"""Measures a guest's working set: the pages that were recently captured, except in the first pass of a sync."""

from __future__ import annotations

from typing import Final

from checkpointd.native import Bitmap

# The working set covers one to two of these. A throttled guest needs that long for one pass over 1.5 GiB at 1 Gb/s.
PERIOD_NS: Final = 15_000_000_000
REUSE: Final = 2  # a working set is rewritten if its pages were captured this often on average; a copy has 1


class WorkingSet:
    """Counts the distinct pages that were captured in the last 15 to 30 s. Times are ns. Epoch loop thread only."""

    def __init__(self, nr_pfns: int, now: int) -> None:
        self.pages = 0  # as of the last measure()
        self._recent, self._current = Bitmap(nr_pfns), Bitmap(nr_pfns)  # of both periods, and of the later one
        self._captured_before = self._captured = 0  # pages, in each period
        self._period_began = now

    @property
    def is_rewritten(self) -> bool:
        """Whether the guest writes the same pages repeatedly, so that a delta cache that holds them would have hits."""
        return self._captured_before + self._captured >= REUSE * self.pages

    def add(self, dirty: Bitmap, count: int) -> None:
        """Add the pages of a captured part to the working set. `count` is the number of bits set in `dirty`."""
        self._current.update(dirty)
        self._captured += count

    def measure(self, now: int) -> int:
        """Return the size of the working set in pages. Call this several times in each PERIOD_NS."""
        if now - self._period_began >= PERIOD_NS:
            self._recent, self._current, self._period_began = self._current, self._recent, now
            self._current.clear()
            self._captured_before, self._captured = self._captured, 0
        self._recent.update(self._current)
        self.pages = self._recent.count()
        return self.pages
