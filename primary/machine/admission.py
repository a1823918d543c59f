"""Admission control: whether replication is fast enough to protect a guest within --max-output-delay.

Pure; times are nanoseconds. A throttle cannot make an epoch smaller than the guest's *burst*: what it writes while it
serves one request. A client waits for two or three such epochs. If they take too long, the guest is not throttled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.daemon.units import SECOND
from checkpointd.primary.machine.output_delay import BACKOFF_NS, MAX_BACKOFF_NS

if TYPE_CHECKING:
    from checkpointd.primary.machine.window import Window

REQUEST_NS: Final = 3_000_000  # the run time that a request is assumed to need, such as a database's transaction
BURST_NS: Final = 4_000_000  # REQUEST_NS plus the time to resume the guest
BURST_SHARE: Final = 0.2  # of --max-output-delay, per burst; as a sync ends, a client waits for 3 bursts and 2 parts
PEAK_NS: Final = 15 * SECOND  # how long a sample counts, because the next may fall between two bursts of the guest
RETRY_SPEEDUP: Final = 2  # a backoff ends early if replication becomes this much faster


class Admission:
    """Decides whether to throttle a guest at all: only if its writes for one request can be replicated in time."""

    def __init__(self, window: Window) -> None:
        self._window = window
        self._sampled = (0, 0)  # the largest recent sample in bytes, and when it expires
        self._failed = (0.0, 0)  # the burst that is assumed after a failure, and the end of that backoff
        self._backoff_ns = 0

    def sampled(self, nbytes: int, now: int) -> None:
        """Record a sample of the guest's write burst: it has dirtied `nbytes` in BURST_NS, about one request's time."""
        if nbytes >= self._sampled[0] or now >= self._sampled[1]:
            self._sampled = nbytes, now + PEAK_NS

    def failed(self, nbytes: int, now: int) -> None:
        """Record that a backlog of `nbytes` has stalled the guest for too long, or would have, and start a backoff.

        The guest is not throttled during the backoff, so that its clients do not wait again and again.
        """
        if now >= self._failed[1]:
            is_repeated = now < self._failed[1] + self._backoff_ns
            self._backoff_ns = min(2 * self._backoff_ns, MAX_BACKOFF_NS) if is_repeated else BACKOFF_NS
            self._failed = max(nbytes, RETRY_SPEEDUP * self._most_bytes), now + self._backoff_ns

    def is_overloaded(self, now: int) -> bool:
        """Return whether a recent sample shows that the guest writes too much per client request to be protected."""
        return now < self._sampled[1] and self._sampled[0] > self._most_bytes

    def is_backing_off(self, now: int) -> bool:
        """Return whether the throttle is disabled because it has recently stalled the guest for too long."""
        return now < self._failed[1] and self._failed[0] > self._most_bytes

    def backoff_left(self, now: int) -> int:
        """Return the ns until the backoff after the last failure ends; 0: it has ended."""
        return max(self._failed[1] - now, 0)

    def admits(self, now: int) -> bool:
        """Return whether the guest may be throttled: its writes for one client request can be replicated in time."""
        return self.shortfall(now) <= 1

    def shortfall(self, now: int) -> float:
        """Return how many times faster replication would have to be to send the guest's writes for one client request
        within --max-output-delay. At most 1: fast enough.
        """
        bursts = (nbytes for nbytes, until in (self._sampled, self._failed) if now < until)
        return max(bursts, default=0) / self._most_bytes

    @property
    def _most_bytes(self) -> float:
        return BURST_SHARE * self._window.limit_ns / self._window.ns_per_byte
