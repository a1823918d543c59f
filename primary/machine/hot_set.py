"""Decides which checkpoints clean the dirty log (docs/design/primary.md, "Hot pages"). Pure.

Cleaning write-protects all pages, so the guest takes a fault on each page that it uses next. A page that stays in the
log is *hot*: it is writable, but every checkpoint has to compare it with the delta cache. Costs are in comparisons.
"""

from __future__ import annotations

from typing import Final

# The faults for one page after the log was cleaned. Measured on Xen: 9 us, and 1 us for a comparison.
FAULT_COST: Final = 10
# The log cannot show that a hot page is no longer written. So it is cleaned after this many comparisons for each page
# that an epoch changes. An idle Linux guest reaches that in about 100 epochs, and any guest in about 400.
MAX_COMPARISONS: Final = 400
MAX_CACHE_FILL: Final = 0.75  # the rest is for the new pages of an epoch, which would otherwise evict hot ones
# The next epoch may need as many mappings again. Beyond the budget, each pause would have to map all hot pages again.
MAX_MAPPING_FILL: Final = 0.5


class HotSet:
    """Counts the hot pages, which checkpoints have left in the dirty log, and decides when the log is cleaned."""

    def __init__(self, cache_pages: int, arena_pages: int) -> None:
        self.resize(cache_pages, arena_pages)
        self._written = 0  # pages per epoch: the recent peak, so that one short epoch does not clean the log
        self.reset()

    def resize(self, cache_pages: int, arena_pages: int) -> None:
        """Limit the hot pages to what fits the delta cache and an arena, whose capacities are the arguments.

        An arena has to hold the hot pages even if all of them change.
        """
        self._max_pages = min(MAX_CACHE_FILL * cache_pages, arena_pages)

    def reset(self) -> None:
        """Reset the count of hot pages to 0, and have the next checkpoint clean the dirty log."""
        self.keep_log = False  # at the next checkpoint
        self.pages = 0
        # Since the log was cleaned:
        self._epochs = self._compared = 0
        self._first = 0  # pages that the first epoch has dirtied

    def checkpointed(self, dirty: int, written: int, uncached: int, mapping_fill: float = 0.0) -> None:
        """Record a checkpoint, and set `keep_log`: whether the next checkpoint leaves the dirty log uncleaned.

        `dirty`: its pages, including hot ones. `written`: those that have changed. `uncached`: those of `written` that
        the delta cache lacked. `mapping_fill`: the share of --mapping-budget that the dirty pages need.
        """
        self._written = max(written, self._written // 2, 1)
        fits = dirty < self._max_pages and mapping_fill <= MAX_MAPPING_FILL
        if not self.keep_log:
            self.reset()
            self.keep_log = fits
            return
        if dirty < self.pages:  # the backend has had to clean the log
            self.reset()
        new = dirty - self.pages
        evicted = max(uncached - new, 0)  # hot pages that were sent whole, even if unchanged
        self._first = self._first if self._epochs else dirty
        self._epochs += 1
        self._compared += dirty
        self.pages = dirty
        is_stale = self._compared >= MAX_COMPARISONS * self._written
        self.keep_log = fits and not is_stale and not self._is_above_mean(new, evicted)

    def _is_above_mean(self, new: int, evicted: int) -> bool:
        """Return whether another epoch without cleaning the dirty log would cost more than the mean epoch since the
        last cleaning. Costs are page comparisons and page faults. `new`: the pages that the last epoch has added to the
        log. `evicted`: the hot pages that the delta cache has lost; sending one costs about a fault.
        """
        if self._epochs == 1:
            return False
        growth = min(new, (self.pages - self._first) / (self._epochs - 1))  # a burst predicts no further faults
        mean = (self._compared + FAULT_COST * self.pages) / self._epochs
        return self.pages + FAULT_COST * (growth + evicted) > mean
