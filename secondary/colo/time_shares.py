"""Divides the server thread's time among the guests' comparisons (docs/design/secondary.md, "Time"). Pure; times are
nanoseconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

# All comparisons together get half of the time. They hold the interpreter lock, which commits and failovers need too.
SHARE_DIVISOR: Final = 2
# The size of a bucket. It leaks for at least two ticks, and so does not empty while its guest waits for one.
BURST_NS: Final = 50_000_000
# The time that a guest may use without its bucket ever being empty.
# The most records that a rollback queues take about a second.
OVERUSE_NS: Final = 3_000_000_000
OVERUSE_TURNS: Final = 10  # the fewest turns that make an overuse; a host does not stall in so many in a row


@dataclass(slots=True)
class _Bucket:
    level_ns: int = 0
    used_ns: int = 0  # since it was last empty


class TimeShares:
    """Limits the server thread's time that each guest may spend on comparing output. Each guest's time fills a leaky
    bucket, and all non-empty buckets leak at the same rate.
    """

    def __init__(self) -> None:
        self._buckets: dict[str, _Bucket] = {}  # by UUID; none is empty
        self._leaked_ns = 0  # the time up to which the buckets have leaked

    def may_run(self, uuid: str, now_ns: int) -> bool:
        """Return whether a guest is within its share of the server thread's time, and may compare more output now."""
        left_ns, self._leaked_ns = (now_ns - self._leaked_ns) // SHARE_DIVISOR, now_ns
        buckets = sorted(self._buckets.items(), key=lambda item: item[1].level_ns)
        for position, (each, bucket) in enumerate(buckets):  # the fuller ones get what this one does not need
            part_ns = min(bucket.level_ns, left_ns // (len(buckets) - position))
            bucket.level_ns -= part_ns
            left_ns -= part_ns
            if not bucket.level_ns:
                del self._buckets[each]
        return uuid not in self._buckets or self._buckets[uuid].level_ns <= BURST_NS

    def charge(self, uuid: str, turn_ns: int, threads_ns: int = 0) -> bool:
        """Charge a guest for `turn_ns` of comparing on the server thread, and for `threads_ns` of CPU time on its other
        threads since the last call. Return whether the guest persistently exceeds its share of time.
        """
        bucket = self._buckets.setdefault(uuid, _Bucket())
        # One long turn may be a stall of this process, so only a series of them fills the bucket, or is an overuse.
        bucket.level_ns += threads_ns + min(turn_ns, (turn_ns + BURST_NS) // SHARE_DIVISOR)
        bucket.used_ns += threads_ns + min(turn_ns, OVERUSE_NS // OVERUSE_TURNS)
        return bucket.used_ns > OVERUSE_NS
