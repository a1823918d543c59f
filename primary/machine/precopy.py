"""Decides how long to copy a guest while it runs, before it is stopped for the rest. (Pure.)"""

from __future__ import annotations

MOMENT = 65_536  # pages; copied in less than a tenth of a second


class LiveRounds:
    """Counts what the live rounds of one epoch have copied, and tells when to stop the guest.

    Each round leaves the pages that did not fit its arena, and those that the guest wrote meanwhile.
    """

    def __init__(self, arena_pages: int, most_pages: int) -> None:
        """`most_pages`: how many pages all rounds together may stage."""
        self.staged = 0  # pages, by all rounds
        self._most = most_pages
        # Stop the guest once so little is left. What it writes until it stands still has to fit as well.
        self._wanted = min(arena_pages // 2, MOMENT)
        # Stop it with so much left if another round leaves no less, because the guest writes as fast as it is copied.
        self._bearable = arena_pages - arena_pages // 8
        self._left: int | None = None  # pages left by the last round; None: there was none

    @property
    def used_up(self) -> bool:
        """Whether the rounds have staged all that they may: the guest dirties memory faster than it can be copied."""
        return self.staged >= self._most

    def enough(self, staged: int, left: int) -> bool:
        """Note a round, and return whether to stop the guest now. `staged`, `left`: pages copied, pages still
        dirty.
        """
        self.staged += staged
        gains = self._left is None or left < self._left
        self._left = left
        return left <= (self._wanted if gains else self._bearable)
