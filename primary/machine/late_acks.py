"""Detects a secondary that keeps stalling clients without ever timing out. Pure; times are nanoseconds."""

from __future__ import annotations

from collections import deque
from typing import Final

# An epoch may take this long per byte, so that the guest's own load is not attributed to the secondary. It is 5 MB/s,
# the share of a gigabit link beside twenty busy neighbours.
NS_PER_BYTE: Final = 200
# In multiples of --peer-timeout (1 s), which is longer on slow hosts and links:
LATE: Final = 0.4  # an ack normally takes milliseconds
STALL_MAX: Final = 4  # the most that one late ack counts for, so that one or two outages are no pattern
WINDOW: Final = 120  # the period over which stalls are added up
STALLS_TOLERATED: Final = 10  # their total length in WINDOW


class LateAcks:
    """Adds up the time for which buffered output has waited for late acks."""

    def __init__(self, peer_timeout_ns: int, now: int) -> None:
        self._unit = peer_timeout_ns
        self._stalls: deque[tuple[int, int]] = deque()  # the end and the length of each, within WINDOW
        self._total = 0  # of their lengths
        self._observed = now
        self._awaited = False
        self._acked: int | None = None
        self._waited = 0  # since the last ack
        self._confirmed_bytes = 0  # when that wait began

    @property
    def is_slow(self) -> bool:
        return self._total > STALLS_TOLERATED * self._unit

    def observe(self, now: int, acked_epoch: int | None, confirmed_bytes: int, *, is_awaited: bool) -> None:
        """Update the total wait for late acks. Call this in each iteration of the epoch loop.

        `confirmed_bytes`: the total that the secondary has received. `is_awaited`: buffered output waits for an ack.
        """
        elapsed, self._observed = now - self._observed, now
        if self._awaited and elapsed < LATE * self._unit:  # otherwise this host has stalled
            self._waited += elapsed
        if acked_epoch != self._acked or not is_awaited:
            unexplained = self._waited - (confirmed_bytes - self._confirmed_bytes) * NS_PER_BYTE
            if unexplained > LATE * self._unit:
                self._stalls.append((now, min(unexplained, STALL_MAX * self._unit)))
                self._total += self._stalls[-1][1]
            self._waited, self._confirmed_bytes = 0, confirmed_bytes
        self._awaited, self._acked = is_awaited, acked_epoch
        while self._stalls and now - self._stalls[0][0] > WINDOW * self._unit:
            self._total -= self._stalls.popleft()[1]
