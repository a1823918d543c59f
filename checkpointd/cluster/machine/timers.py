"""The reconciler's back-offs and hold-down timers. Pure; times are nanoseconds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from checkpointd.daemon.units import MINUTE, SECOND
from checkpointd.util.problem import Problem

BACKOFF_FIRST: Final = 2 * SECOND  # before a standby or a switchover is tried again; one poll, for new reports
BACKOFF_MAX: Final = 30 * SECOND
FAILURE_MEMORY: Final = MINUTE  # a failure is reported, and lengthens the next back-off, for this long


@dataclass(slots=True)
class Backoff:
    """An exponential back-off, which starts again after a time without failures."""

    until: int = 0
    delay: int = 0
    repeated: bool = False  # the last failure has followed a recent one
    since: int = 0  # the first failure of that series
    problem: Problem | None = None

    def fail(self, now: int, problem: Problem | None, first: int = BACKOFF_FIRST, limit: int = BACKOFF_MAX) -> None:
        self.repeated = self.is_recent(now)
        self.since = self.since if self.repeated else now
        self.delay = min(2 * self.delay, limit) if self.repeated else first
        self.until, self.problem = now + self.delay, problem

    @property
    def expiry(self) -> int:
        """From when the last failure no longer counts."""
        return self.until + FAILURE_MEMORY

    def is_recent(self, now: int) -> bool:
        return self.delay > 0 and now < self.expiry


@dataclass(slots=True)
class HoldDown:
    """Doubles with each start, and is `first` again after `longest` without one."""

    first: int
    longest: int
    until: int = 0
    length: int = 0

    def start(self, now: int) -> None:
        is_repeated = self.length and now < self.until + self.longest
        self.length = min(2 * self.length, self.longest) if is_repeated else self.first
        self.until = now + self.length
