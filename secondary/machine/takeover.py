"""The timers with which a pair's secondary decides to relinquish a guest that it cannot start. Pure.

A takeover lasts from a claim or a handover until the guest runs. An *attempt* is one job that syncs the volumes for the
claim, or that starts the guest. See docs/design/switchover.md.
"""

from __future__ import annotations

from dataclasses import dataclass

# ns from the former owner's request to boot the guest until a failure counts. A boot loses the guest's memory, so the
# start is retried here first.
BOOT_GRACE_NS = 3_000_000_000
# ns for which such a request counts. A host that has stopped asking may have failed again.
BOOT_EXPIRY_NS = 30_000_000_000
# ns after which an attempt counts as hung, although the storage is not known to have failed.
ATTEMPT_LIMIT_NS = 60_000_000_000
# The same, if a relinquish would lose the guest's memory. It exceeds the time that xl may take to restore a domain.
BOOT_ATTEMPT_LIMIT_NS = 300_000_000_000
# ns of a gap between two ticks that count towards that limit. The job may have been stopped with the whole process.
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
        limit_ns = BOOT_ATTEMPT_LIMIT_NS if loses_memory else ATTEMPT_LIMIT_NS
        return self.attempt_ns is not None and self.attempt_ns >= limit_ns

    @property
    def is_boot_due(self) -> bool:
        """Whether the former owner has asked to boot the guest at least BOOT_GRACE_NS ago, and still asks."""
        if self.now_ns - self.last_request_ns > BOOT_EXPIRY_NS:
            return False
        return self.boot_request_ns is not None and self.now_ns - self.boot_request_ns >= BOOT_GRACE_NS
