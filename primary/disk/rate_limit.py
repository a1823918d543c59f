"""Limits a disk resync to --resync-rate. Pure; times are nanoseconds."""

from __future__ import annotations

from typing import Final

# A resync advances in steps. On Xen, each step reloads the disk's device-mapper table, which takes milliseconds.
STEP_NS: Final = 200_000_000
# A delayed resync may catch up on at most this much time. Otherwise it would saturate the link for as long as the
# delay.
CATCH_UP_NS: Final = 2_000_000_000


class ResyncRateLimit:
    """Computes how far a resync may advance."""

    def __init__(self, per_s: int | None) -> None:
        """`per_s`: bytes per second; None: unlimited."""
        self._per_s = per_s
        self._pause_at = 0  # the resync pauses when this many bytes are left
        self._since: int | None = None  # when that was computed; None: the last call was unthrottled

    def set_rate(self, per_s: int | None) -> None:
        """Change the limit, also during a resync. What the old one has allowed and is still unused expires."""
        if per_s != self._per_s:
            self._per_s, self._since = per_s, None

    def start(self, left: int, now: int) -> None:
        """Start a resync of `left` bytes."""
        self._pause_at, self._since = left, now

    def pause_at(self, left: int, now: int, *, unthrottled: bool) -> int:
        """Return the number of remaining bytes at which the resync must pause for now. `left` bytes remain."""
        if self._per_s is None or unthrottled:
            self._since = None
            return 0
        if self._since is None:
            self.start(left, now)
            return left
        if (steps := (now - self._since) // STEP_NS) > 0:
            self._since += steps * STEP_NS
            behind = left - self._per_s * CATCH_UP_NS // 10**9
            self._pause_at = max(self._pause_at - self._per_s * steps * STEP_NS // 10**9, behind, 0)
        return self._pause_at
