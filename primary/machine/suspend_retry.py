"""Decides when a checkpoint is retried if the guest has not suspended for it. Pure; times are nanoseconds.

Linux freezes its tasks before it suspends. A task in uninterruptible sleep cannot be frozen, and the others stay frozen
meanwhile, including any that it waits for. The attempt ends in one of two ways: that task wakes up and the guest
suspends late, or /sys/power/pm_freeze_timeout expires and the guest refuses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import SuspendState
from checkpointd.primary.machine import problems
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.primary.machine.events import SuspendDelayed

# A pending request is repeated after this time, in case a refusal was not detected. Linux's default timeout is 20 s,
# and the guest has then run for as long. An earlier request would freeze it again at the moment of its refusal.
PENDING_LIMIT_NS = 40_000_000_000
MIN_RUN_NS = 100_000_000  # after a refusal; enough to start a command such as `fsfreeze -u`
# The longest delay after a first refusal. What has become due during a long attempt needs no more, and output that is
# sent meanwhile stays within the default --max-output-delay.
FIRST_RUN_NS = 2_000_000_000
# While no output is buffered, attempts become rarer: each one stalls the guest, and logs a stack trace there. The delay
# adds at most a quarter to the time without protection, and at most MAX_BACKOFF_NS.
BACKOFF_DIVISOR = 4
MAX_BACKOFF_NS = 30_000_000_000


class SuspendRetry:
    """Schedules the retry of a checkpoint for which the guest has refused to suspend, or is late.

    Call delayed() with each SuspendDelayed, and finished() after any other result of a checkpoint.
    """

    def __init__(self) -> None:
        self.retry_at: int | None = None  # overrides the scheduler, so that no trigger shortens the guest's run time
        self.problem: Problem | None = None  # why there is no checkpoint
        self._requested_ns: int | None = None  # time of the pending request
        self._first_refusal_ns: int | None = None  # since the guest last suspended
        self._late_ns = 0  # how long the guest has taken to suspend late for the current checkpoint

    def delayed(self, event: SuspendDelayed, now: int, *, buffering: bool, flushing: bool = False) -> int:
        """Record that the guest has refused to suspend or is late. Set and return `retry_at`, the time of the retry.

        `buffering`: the guest's output waits for the checkpoint. `flushing`: the guest is in a long fsync. Either makes
        the retry earlier, in the second case so that the guest suspends before it begins another fsync.
        """
        requested_ns = now - event.waited_ns if event.waited_ns or self._requested_ns is None else self._requested_ns
        stalled_ns, self._requested_ns = now - requested_ns, None
        match event.state:
            case SuspendState.PENDING:
                self._requested_ns = requested_ns
                self.problem, delay_ns = problems.SUSPEND_PENDING, max(PENDING_LIMIT_NS - stalled_ns, MIN_RUN_NS)
            case SuspendState.RUNNING if flushing:
                self.problem, delay_ns = problems.SUSPEND_REFUSED, MIN_RUN_NS
            case SuspendState.RUNNING:
                self.problem, delay_ns = problems.SUSPEND_REFUSED, self._refused(stalled_ns, now, buffering=buffering)
            case SuspendState.SUSPENDED:  # use this suspend, because the next one may take as long
                self._late_ns = stalled_ns
                self.problem, delay_ns = None, 0
        self.retry_at = now + delay_ns
        return self.retry_at

    def finished(self) -> int:
        """Stop retrying the checkpoint. Return the ns by which the guest has suspended late, to add to the pause."""
        added_ns, self._late_ns = self._late_ns, 0
        self.retry_at = self.problem = self._requested_ns = self._first_refusal_ns = None
        return added_ns

    def _refused(self, stalled_ns: int, now: int, *, buffering: bool) -> int:
        """Record that the guest has refused to suspend after stalling for `stalled_ns`. Return the ns until the retry:
        normally `stalled_ns`, and more after repeated refusals unless the guest's output is waiting (`buffering`).
        """
        run_ns = max(stalled_ns, MIN_RUN_NS)
        if self._first_refusal_ns is None:
            self._first_refusal_ns = now
            return min(run_ns, FIRST_RUN_NS)
        backoff_ns = min((now - self._first_refusal_ns) // BACKOFF_DIVISOR, MAX_BACKOFF_NS)
        return run_ns if buffering else max(run_ns, backoff_ns)
