"""Measures how fast parts are replicated, and derives the size of an epoch from that. Pure; times are nanoseconds.

Sizes are those of whole pages, before deltas and compression. So the rate includes all that limits it: this host's
CPU, the content of the pages, the guest's share of the link, and the secondary.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.config import BASE_INTERVAL
from checkpointd.daemon.status import Bottleneck

if TYPE_CHECKING:
    from checkpointd.primary.machine.policy import PrimaryPolicy

# Twice what the suspend of an idle Linux guest dirties. A throttle could not make such epochs any smaller.
MIN_WINDOW_BYTES: Final = 8 << 20
MAX_WINDOW_FILL: Final = 0.75  # of an arena; the rest is for what the guest dirties until it has suspended
MIN_SAMPLE_BYTES: Final = 2 << 20  # the time of a smaller part is mostly fixed cost
INITIAL_NS_PER_BYTE: Final = 8.0  # 1 Gb/s


def _target_ns(interval_ns: int) -> int:
    """Return how long the transfer of an epoch should take at most."""
    return max(interval_ns, BASE_INTERVAL)


def window_bytes(ns_per_byte: float, interval_ns: int, arena_bytes: float) -> int:
    """Return the size of an epoch that is replicated within the interval, or within BASE_INTERVAL if that is longer."""
    in_time = _target_ns(interval_ns) / ns_per_byte
    return round(min(max(in_time, MIN_WINDOW_BYTES), MAX_WINDOW_FILL * arena_bytes))


class Window:
    """Follows the parts in flight. Call queued(), and later completed(), for each of them in order."""

    def __init__(self, policy: PrimaryPolicy) -> None:
        self.ns_per_byte = INITIAL_NS_PER_BYTE
        self.round_trip_ns = 0  # every part waits for one, whatever its size
        self.disk_limit: int | None = None  # see HeartbeatAck.write_window
        self.bottleneck = Bottleneck.LINK
        self.parts: deque[int] = deque()  # the size of each part in flight
        self._is_measured = False
        self._started = 0  # when the transmission of the first began
        self.blocked_ns = 0  # time since then that the epoch loop has spent on captures, and could not send or receive
        self.reconfigure(policy)

    def reconfigure(self, policy: PrimaryPolicy) -> None:
        self._policy, self.target_ns = policy, _target_ns(policy.interval.ns)
        self.nbytes = window_bytes(self.ns_per_byte, policy.interval.ns, policy.checkpoint_bytes)

    def queued(self, nbytes: int, now: int) -> None:
        if not self.parts:
            self._started, self.blocked_ns = now, 0
        self.parts.append(nbytes)

    def reconnected(self, now: int) -> None:
        """Keep an outage out of the measured rate."""
        self._started, self.blocked_ns = now, 0

    def completed(self, delivered: int, now: int) -> None:
        """Record the ack of the oldest part, whose last frame has arrived at the time `delivered`."""
        nbytes, elapsed_ns, self._started = self.parts.popleft(), now - self._started, now
        blocked_ns, self.blocked_ns = self.blocked_ns, 0
        if nbytes >= MIN_SAMPLE_BYTES:
            # During a capture, the link may have been busy or idle. Any rate between these two cases is possible.
            longest_ns = max(elapsed_ns - self.round_trip_ns, 1)
            sample = min(max(self.ns_per_byte, (longest_ns - blocked_ns) / nbytes), longest_ns / nbytes)
            # A mean of times, not of rates: a slow part shrinks the window at once, and a fast one at most doubles it.
            self.ns_per_byte = (self.ns_per_byte + sample) / 2 if self._is_measured else sample
            self._is_measured = True
            self.bottleneck = (
                Bottleneck.SECONDARY
                if 2 * (now - delivered - blocked_ns) > elapsed_ns - blocked_ns
                else Bottleneck.LINK
            )
            self.reconfigure(self._policy)

    def weighted(self, writes: int) -> int:
        """Return how much of the window these bytes of disk writes fill. An ack waits only for the secondary's journal,
        so its time does not show how slow the volumes are.
        """
        return writes * self.nbytes // min(self.disk_limit or self.nbytes, self.nbytes)

    def transfer_ns(self, nbytes: int) -> int:
        """Return the expected time from sending a part of this size until its ack."""
        return round(nbytes * self.ns_per_byte) + self.round_trip_ns

    @property
    def drained_at(self) -> int:
        """When all parts in flight are expected to be acked. In the past if there are none."""
        return self._started + sum(map(self.transfer_ns, self.parts))
