"""The timers with which a pair's secondary decides to relinquish a guest that it cannot start. Pure.

A takeover lasts from a claim or a handover until the guest runs. ha/takeover.py has the decision.
"""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.ha.takeover import FormerOwner, attempt_limit

# ns for which the former owner's request to boot counts. A host that has stopped asking may have failed again.
BOOT_EXPIRY_NS = 30_000_000_000
# ns of a gap between two ticks that count towards an attempt. The job may have been stopped with the whole process.
TICK_COUNTED_NS = 1_000_000_000
# ns between two cancellations. One that fails or is too late must not keep the start from being retried.
CANCEL_RETRY_NS = 5_000_000_000


@dataclass(slots=True)
class TakeoverTimers:
    """The times of one takeover's events, in nanoseconds."""

    now_ns: int = 0  # of the last tick
    attempt_ns: int | None = None  # the duration of the current attempt since its first tick; None: there is none
    boot_request_ns: int | None = None  # the former owner's first request since the last cancellation
    last_request_ns: int = 0  # its latest request
    next_cancel_ns: int = 0

    def tick(self, now_ns: int, *, in_attempt: bool) -> None:
        gap_ns, self.now_ns = min(now_ns - self.now_ns, TICK_COUNTED_NS), now_ns
        if not in_attempt:
            self.attempt_ns = None
        else:
            self.attempt_ns = 0 if self.attempt_ns is None else self.attempt_ns + gap_ns

    def reset_attempt(self) -> None:
        """Discard the duration of the last attempt, because the next one may begin before another tick."""
        self.attempt_ns = None

    def on_boot_request(self) -> None:
        self.last_request_ns = self.now_ns
        if self.boot_request_ns is None:
            self.boot_request_ns = self.now_ns

    def on_cancellation(self) -> None:
        self.boot_request_ns, self.next_cancel_ns = None, self.now_ns + CANCEL_RETRY_NS

    def is_attempt_overdue(self, *, loses_memory: bool) -> bool:
        return self.attempt_ns is not None and self.attempt_ns >= attempt_limit(loses_memory=loses_memory)

    def boot_request(self) -> tuple[FormerOwner, int]:
        """Return what the former owner's requests to boot the guest show, and the ns since the first of them."""
        if self.boot_request_ns is None or self.now_ns - self.last_request_ns > BOOT_EXPIRY_NS:
            return FormerOwner.NOTHING, 0
        return FormerOwner.DISKS, self.now_ns - self.boot_request_ns
