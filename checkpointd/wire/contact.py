"""The time of the last exchange between two hosts, from which ha/fencing/fence_windows.py counts."""

from __future__ import annotations

import time
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LastContact:
    """Bounds the time at which the secondary sent the last HELLO_ACK or HEARTBEAT_ACK that the primary has received.

    Each side derives the bounds (ns) on its own clock: the primary from its request and the reply, the secondary from
    the timestamps that heartbeats repeat.
    """

    earliest_ns: int
    latest_ns: int


def uptime_ns() -> int:
    """Return the time since this host booted, including time in suspend, which the monotonic clock omits."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)
