"""The clock that a daemon passes to its drivers (docs/design/testing.md, "Time")."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final


class Clock:
    """The time for all timers and measurements of one daemon. Thread-safe."""

    def __init__(self, source: Callable[[], int] = time.monotonic_ns) -> None:
        """`source` returns ns, and never decreases."""
        self._source = source

    def __call__(self) -> int:
        """Return the current time in ns."""
        return self._source()

    def seconds_until(self, deadline_ns: int) -> float:
        """Return how long the daemon's main loop may block before its next tick, which is due at `deadline_ns`."""
        return max(0, deadline_ns - self()) / 1e9

    def to_monotonic(self, time_ns: int) -> int:
        """Convert a time (ns) of this clock to CLOCK_MONOTONIC, which other processes can compare with their own."""
        return time.monotonic_ns() - (self() - time_ns)


MONOTONIC: Final = Clock()
