"""Enforces --max-output-delay, the limit on a client's wait for buffered output. Pure; times are nanoseconds."""

from __future__ import annotations

from dataclasses import replace

from checkpointd.primary.machine import problems
from checkpointd.primary.machine.events import Backoff
from checkpointd.primary.machine.policy import MIN_INTERVALS, PrimaryPolicy
from checkpointd.util.problem import Problem

RECONNECT_GRACE_NS = 1_000_000_000  # time for a reconnected secondary to send its outstanding acks
INVALIDATE_FRACTION = 0.9  # of the limit, at which INVALIDATE is sent; the output also waits for the reply
# Of the limit: the least and the most time for a disk epoch, by which the memory is dropped before that. The least
# covers a new connection. An ordinary client of a guest that fills its window waits for the 60% that the most leaves.
MIN_DISK_EPOCH_FRACTION = 0.1
MAX_DISK_EPOCH_FRACTION = 0.3
MEMORY_FRACTION = INVALIDATE_FRACTION - MAX_DISK_EPOCH_FRACTION  # no shorter wait costs the memory
BACKOFF_RESET_NS = 60_000_000_000  # the backoff is reset once the guest has been protected for this long
BACKOFF_NS = 60_000_000_000  # after the limit is exceeded twice in a row; doubles with each further time
MAX_BACKOFF_NS = 960_000_000_000
REPLY_DELAYS = 4  # heartbeat delays allowed for the reply to INVALIDATE; a starved secondary has taken that long
NEW_TERM_TIMEOUTS = 1.5  # peer timeouts, after which a cluster's agent has released the output without that reply
MAX_REPLY_FRACTION = 0.6  # of the limit: the most that is reserved for that reply; the rest must suffice for an epoch


def reply_ns(policy: PrimaryPolicy, delay_ns: int, stall_ns: int | None = None) -> int:
    """Return the ns that the secondary is expected to need to confirm INVALIDATE. The primary sends INVALIDATE that
    much before --max-output-delay expires.

    `delay_ns`: how late heartbeat replies are. `stall_ns`: how long an ack takes; None in a pair. A cluster caps the
    result at a few peer timeouts, because its owner can begin a new term instead of waiting.
    """
    needed_ns: float = REPLY_DELAYS * delay_ns
    if stall_ns is not None:
        needed_ns = min(needed_ns + stall_ns, NEW_TERM_TIMEOUTS * policy.peer_timeout_ns)
    return round(min(needed_ns, MAX_REPLY_FRACTION * policy.max_output_delay_ns))


class OutputDelayLimit:
    """Decides when output has been buffered for too long, and how long to back off afterwards.

    At the limit the replica is invalidated, output is released, and a full sync follows. If every full sync ends this
    way, clients are delayed although the guest is never protected. The backoff makes such attempts rare.
    """

    def __init__(self) -> None:
        self._postponed_ns: int | None = None  # the last call of postpone()
        self._protected_ns: int | None = None  # time of the first ack since the limit was last exceeded
        self._backoff: Backoff | None = None
        self._spared_until_ns = 0  # see drop_memory()

    @property
    def resync_reason(self) -> Problem | None:
        """The reason of a full sync that the limit has caused, until an epoch is acked."""
        return self._backoff.reason if self._backoff and self._protected_ns is None else None

    def backoff(self, now: int) -> Backoff | None:
        """Return the backoff, also after its wait. None: there is none, or the guest has long been protected since."""
        return self._backoff if self._protected_ns is None or now - self._protected_ns < BACKOFF_RESET_NS else None

    def sync_at(self, now: int) -> int:
        """Return the earliest time for the next full sync."""
        return max(self._backoff.until_ns, now) if self._backoff else now

    def peer_changed(self, backoff: Backoff | None) -> None:
        """Record that another process of the secondary has replied, for which an earlier engine has left `backoff`."""
        self._backoff, self._protected_ns = backoff, None

    def end_wait(self) -> None:
        """Let the next full sync start at once: the guest is protected, or a reload may have removed the cause."""
        self._backoff = self._backoff and replace(self._backoff, until_ns=0)

    def postpone(self, now: int) -> None:
        """Do not enforce --max-output-delay for now, because the secondary is unreachable or this host may yield."""
        self._postponed_ns = now

    def acked(self, now: int) -> None:
        if self._protected_ns is None:
            self._protected_ns = now
            self.end_wait()

    def backs_off(self, now: int) -> bool:
        """Return whether the next full sync is being delayed, because late acks have repeatedly exceeded the limit."""
        is_late = self.resync_reason is not None and self.resync_reason.code == problems.OUTPUT_DELAY_EXCEEDED.code
        return is_late and now < self.sync_at(now)

    def is_postponed(self, now: int) -> bool:
        return self._postponed_ns is not None and now - self._postponed_ns <= RECONNECT_GRACE_NS

    def is_exceeded(self, waiting_ns: int, limit_ns: int, interval_ns: int, now: int) -> bool:
        """Return whether a client has waited for so long that the replica must be invalidated to release the output.

        `waiting_ns`: the longest wait of a client so far. `limit_ns`: --max-output-delay; 0: unlimited.
        """
        return self._is_late(waiting_ns, limit_ns, interval_ns, now) and now >= self._spared_until_ns

    def drop_memory(self, waiting_ns: int, limit_ns: int, interval_ns: int, now: int, *, epoch_ns: int) -> bool:
        """Return whether only a disk epoch, which is expected to take `epoch_ns`, could still release the output in
        time. If so, is_exceeded() leaves it that time, even if a blocked suspend has made this decision late.
        """
        reserved_ns = round(min(max(epoch_ns, MIN_DISK_EPOCH_FRACTION * limit_ns), MAX_DISK_EPOCH_FRACTION * limit_ns))
        is_due = self._is_late(waiting_ns, limit_ns, interval_ns, now, reserved_ns)
        if is_due:
            self._spared_until_ns = now + reserved_ns
        return is_due

    def _is_late(self, waiting_ns: int, limit_ns: int, interval_ns: int, now: int, reserved_ns: int = 0) -> bool:
        at_ns = max(INVALIDATE_FRACTION * limit_ns - reserved_ns, MIN_INTERVALS * interval_ns)
        return bool(limit_ns) and waiting_ns > at_ns and not self.is_postponed(now)

    def needs_evidence(self, now: int) -> bool:
        """Return whether the limit was exceeded so recently that output is buffered again only after a timely ack."""
        return (
            self.resync_reason is not None and self._backoff is not None and now < self._backoff.until_ns + BACKOFF_NS
        )

    def exceeded(self, cause: Problem, now: int, *, mirrors: bool) -> Problem:
        """Record that protection was aborted to release delayed output, because of `cause`.

        Returns the reason to report for the full sync that follows. `mirrors`: the session has disk epochs.
        """
        consecutive = last.consecutive + 1 if (last := self.backoff(now)) else 1
        backoff_ns = 0 if consecutive == 1 else min(BACKOFF_NS << (consecutive - 2), MAX_BACKOFF_NS)
        reason = problems.resync_after(cause, consecutive, backoff_ns, mirrors=mirrors)
        self._backoff, self._protected_ns = Backoff(consecutive, now + backoff_ns, reason), None
        return reason
