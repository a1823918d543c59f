"""Limits the rate of work that guests can trigger (pure)."""

from __future__ import annotations


class Throttle:
    """A token bucket: admits `burst` actions at once, and then one each `interval` seconds."""

    def __init__(self, interval: float, burst: int) -> None:
        self._interval = interval
        self._credit = interval * (burst - 1)  # s
        self._refilled = float("-inf")  # when the bucket is full again

    def acquire(self, now: float) -> float:
        """Take a token and return 0, or return the seconds until one is available. `now`: s of a monotonic clock."""
        wait = self._refilled - self._credit - now
        if wait > 0:
            return wait
        self._refilled = max(self._refilled, now) + self._interval
        return 0.0
