"""Keeps a copy of a guest's disks to the rate that the user has set. (Pure; times are ns.)"""

from __future__ import annotations

from typing import Final

# A copy goes on in steps. Each costs the kernel of a Xen host an exchange of the disk's table, which takes
# milliseconds.
STEP_NS: Final = 200_000_000
# A copy that was held up, such as by a slow link, may catch up on so much time, and no more: it would take the whole
# link for as long as it was held up.
CATCH_UP_NS: Final = 2_000_000_000


class ResyncRateLimit:
    """Says how far a copy may have come at any moment."""

    def __init__(self, per_s: int | None) -> None:
        """`per_s`: bytes; None: as fast as it goes."""
        self._per_s = per_s
        self._rest_at = 0  # how many bytes have to be left for now
        self._since: int | None = None  # when that was so; None: the rate did not count at the last look

    def begin(self, left: int, now: int) -> None:
        """Begin a copy of `left` bytes."""
        self._rest_at, self._since = left, now

    def pause_copy_at(self, left: int, now: int, *, hurry: bool) -> int:
        """Return how many bytes of the copy have to be left for now; 0: none. `left`: how many are. `hurry`: the rate
        does not count now.
        """
        if self._per_s is None or hurry:
            self._since = None
            return 0
        if self._since is None:
            self.begin(left, now)
            return left
        if (steps := (now - self._since) // STEP_NS) > 0:
            self._since += steps * STEP_NS
            behind = left - self._per_s * CATCH_UP_NS // 10**9
            self._rest_at = max(self._rest_at - self._per_s * steps * STEP_NS // 10**9, behind, 0)
        return self._rest_at
