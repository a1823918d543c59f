"""The reconciler's back-offs and hold-down timers. Pure; times are nanoseconds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from checkpointd.daemon.units import MINUTE, SECOND
from checkpointd.util.problem import Problem

BACKOFF_FIRST: Final = 2 * SECOND  # before a standby or a switchover is tried again; one poll, for new reports
BACKOFF_MAX: Final = 30 * SECOND
FAILURE_MEMORY: Final = MINUTE  # a failure is reported, and lengthens the next back-off, for this long
ETCD_DELAY: Final = SECOND  # etcd replies this much later if one member is down; a longer delay may be an outage
RECONNECT_MAX: Final = 3 * SECOND  # for a daemon to reconnect: a connect timeout, and the pause before the next attempt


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
        """The time at which the last failure is no longer reported, and no longer lengthens the next back-off."""
        return self.until + FAILURE_MEMORY

    def is_recent(self, now: int) -> bool:
        return self.delay > 0 and now < self.expiry


@dataclass(slots=True)
class HoldDown:
    """A minimum interval between two repetitions of a costly step. It doubles with each start(), from `first` up to
    `longest`, and is reset once it has been expired for `longest`.
    """

    first: int
    longest: int
    until: int = 0
    length: int = 0

    def start(self, now: int) -> None:
        is_repeated = self.length and now < self.until + self.longest
        self.length = min(2 * self.length, self.longest) if is_repeated else self.first
        self.until = now + self.length


@dataclass(slots=True)
class OutageGrace:
    """The period after an outage of etcd in which the agent does not act on a lost peer, which may still reconnect.

    The network may have been the cause, and each connection recovers at its own next retransmission. The interval
    between retransmissions grows with the outage, so the period does too. That keeps it short after an election.
    """

    until: int = 0
    _failing_since: int | None = None
    _was_slow: bool = False  # the last read took longer than ETCD_DELAY

    def observe(self, began: int, now: int, *, succeeded: bool) -> None:
        """Record a read of etcd that has just ended. If it ends an outage, begin the grace period."""
        since = began if self._failing_since is None else self._failing_since
        # Only the first of several slow reads counts, or a slow etcd would prevent every failover.
        if succeeded and (self._failing_since is not None or not self._was_slow):
            # An interrupted period is only completed, or an etcd that flaps would prevent every failover too.
            length = self.until - since if self.until > since else min(now - since - ETCD_DELAY, RECONNECT_MAX)
            self.until = now + length
        self._failing_since, self._was_slow = None if succeeded else since, now - began > ETCD_DELAY
