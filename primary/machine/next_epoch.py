"""The epoch that is being captured: its number, and how and when its next part is captured. Pure; times are ns."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.primary.machine.scheduler import Scheduler
from checkpointd.primary.machine.suspend_retry import SuspendRetry

if TYPE_CHECKING:
    from checkpointd.primary.machine.events import ArenaOverflow, Staged, StageFailed, SuspendDelayed
    from checkpointd.primary.machine.policy import PrimaryPolicy

MAX_FINAL_PAGES = 65_536  # pages; copied in less than a tenth of a second
DISK_POLL_NS = 10_000_000  # delay before polling a disk resync again that has produced no data
THROTTLED_POLL_NS = 50_000_000  # the same for a sync that waits; the default heartbeat wakes the loop that often anyway
# If the write log is half full and no checkpoint can start within this time, the log is drained without one. The guest
# may be unable to suspend because its writes wait for space in the log.
WRITE_LOG_GRACE_NS = 100_000_000


class PrecopyBudget:
    """Decides when the pre-copy iterations of one epoch end.

    Each iteration leaves the pages that did not fit its arena, and those that the guest has dirtied meanwhile.
    """

    def __init__(self, arena_pages: int, max_pages: int) -> None:
        """`max_pages`: how many pages all iterations together may stage."""
        self.staged = 0  # pages, by all iterations
        self._max_pages = max_pages
        # Suspend the guest once this few pages are left. The pages that it dirties until then must also fit.
        self._target = min(arena_pages // 2, MAX_FINAL_PAGES)
        # The threshold once iterations stop converging, because the guest dirties pages as fast as they are copied.
        self._limit = arena_pages - arena_pages // 8
        self._left: int | None = None  # dirty pages after the previous iteration

    @property
    def exhausted(self) -> bool:
        return self.staged >= self._max_pages

    def converged(self, staged: int, left: int) -> bool:
        """Record an iteration that has copied `staged` pages and left `left`. Return True to suspend the guest now."""
        self.staged += staged
        shrinking = self._left is None or left < self._left
        self._left = left
        return left <= (self._target if shrinking else self._limit)


class StallTimer:
    """Implements --stall-timeout. Periods in which no progress is possible do not count."""

    def __init__(self, now: int, limit_ns: int) -> None:
        self.limit_ns = limit_ns
        self._progress_ns = now  # time of the last progress; in the future during a backoff
        self._sent = 0  # bytes confirmed at the last tick
        self._suspended_ns: int | None = None  # set while the secondary is unreachable

    def progressed(self, now: int) -> None:
        self._progress_ns = max(self._progress_ns, now)

    def extend(self, time_ns: int) -> None:
        """Move the deadline by `time_ns`, which may be negative."""
        self._progress_ns += time_ns

    def sending(self, now: int, sent: int, *, first_time: bool) -> None:
        """Record the count of confirmed bytes. A part can take minutes on a slow link, so each byte of its first
        transmission is progress. Retransmitted bytes are not.
        """
        if first_time and sent != self._sent:
            self.progressed(now)
        self._sent = sent

    def suspend(self, now: int) -> None:
        if self._suspended_ns is None:
            self._suspended_ns = now

    def resume(self, now: int) -> None:
        if self._suspended_ns is not None:
            self.extend(now - self._suspended_ns)
            self._suspended_ns = None

    def expired(self, now: int) -> bool:
        until = now if self._suspended_ns is None else self._suspended_ns
        return until - self._progress_ns > self.limit_ns


class CapturePhase(Enum):
    """How the next part is captured."""

    WAITING = auto()  # no capture: there is no session, or the secondary's digests are outstanding
    DISKS = auto()  # only disk writes, while the guest runs. A resync can take hours, and memory follows it
    PRECOPY = auto()  # while the guest runs
    CHECKPOINT = auto()  # with the guest suspended; this part ends the epoch
    DRAIN = auto()  # the last disk writes of a guest that has ended


class NextEpoch:
    """The epoch that is being captured. Each capture ends in staged(), overflowed(), suspend_delayed() or failed()."""

    def __init__(self, policy: PrimaryPolicy, number: int, now: int) -> None:
        self.number = number
        self.part = 0  # the number of the next part
        self.phase = CapturePhase.WAITING
        self.scheduler = Scheduler(policy.interval, now)
        self.suspend = SuspendRetry()
        self.stall = StallTimer(now, policy.stall_timeout_ns)
        self.starts_resync = False  # the next capture starts a disk resync
        self.has_resync = False  # the epoch includes one
        self.drained = False  # in the phase DRAIN: all disk writes are staged
        self._policy = policy
        self._precopy = self._new_budget()
        self._not_before = now  # earliest start of a capture that is not a checkpoint
        self._to_copy = 0  # bytes that the disk resync had left at the last capture
        self._throttled = False  # `_not_before` is only the next poll of a sync that waits
        self._after_disks = CapturePhase.PRECOPY  # the phase that follows DISKS

    @property
    def start(self) -> int:
        """The earliest time for capturing the next part."""
        if self.phase is not CapturePhase.CHECKPOINT:
            return self._not_before
        return self.scheduler.next_start if self.suspend.retry_at is None else self.suspend.retry_at

    @property
    def precopy_exhausted(self) -> bool:
        """Whether the guest dirties memory faster than pre-copy can send it."""
        return self._precopy.exhausted

    def is_overdue(self, now: int) -> bool:
        """Return whether a checkpoint has been due for longer than --ack-timeout."""
        since = self.scheduler.overdue_since
        return since is not None and now - since > self._policy.ack_timeout_ns

    def reconfigure(self, policy: PrimaryPolicy, now: int) -> None:
        """Replace the policy. An epoch keeps its pre-copy budget, because it may have used more than the new one.
        A backoff ends, because the new options may have removed its cause.
        """
        self._not_before = min(self._not_before, now)
        self._policy, self.stall.limit_ns = policy, policy.stall_timeout_ns
        self.scheduler.reconfigure(policy.interval, now)

    def advance(self) -> None:
        """Start a new epoch. Numbers are never reused, so that a late message matches no later epoch."""
        self.number += 1
        self.part = 0
        self.has_resync = self._throttled = False
        self._precopy = self._new_budget()

    def discard(self) -> None:
        """Abandon the epoch. Nothing is captured until start_sync()."""
        self.advance()
        self.phase = CapturePhase.WAITING

    def skip_to(self, number: int) -> None:
        """Have the next discard() continue above `number`, which the secondary has already received."""
        self.number = max(self.number, number)

    def start_sync(self) -> None:
        """Resync the disks, if there are any, and then pre-copy memory."""
        self.phase = CapturePhase.DISKS if self._policy.disks else CapturePhase.PRECOPY
        self.starts_resync = self.has_resync = self._policy.disks
        self._after_disks = CapturePhase.PRECOPY

    def disks_full(self, now: int, *, awaits_acks: bool) -> None:
        """Drain the write log without a checkpoint if the next one is not due soon, or `awaits_acks`."""
        delayed = awaits_acks or self.start - now > WRITE_LOG_GRACE_NS
        if self.phase is CapturePhase.CHECKPOINT and delayed:
            self.phase, self._after_disks = CapturePhase.DISKS, CapturePhase.CHECKPOINT
            self._not_before = now
        elif self._throttled:
            self._not_before = now

    def guest_ended(self, now: int) -> None:
        """Capture the guest's last disk writes, unless the disk resync is incomplete."""
        draining = self.phase is CapturePhase.DISKS and self._after_disks is CapturePhase.CHECKPOINT  # disks_full()
        if draining or self.phase in (CapturePhase.PRECOPY, CapturePhase.CHECKPOINT):
            self.phase = CapturePhase.DRAIN
            self._not_before = now

    def staged(self, event: Staged, now: int) -> None:
        """Record a staged part, and choose the phase of the next one."""
        self._throttled = event.throttled
        if event.throttled or self.phase in (CapturePhase.DISKS, CapturePhase.DRAIN):
            self._disks_staged(event, now)
            return
        self.stall.progressed(now)
        if self.phase is CapturePhase.CHECKPOINT:
            self.advance()
            pause_ns = event.pause_ns + self.suspend.finished()
            self.scheduler.taken(now, pause_ns, event.pages / self._policy.arena_pages)
            self.stall.progressed(now + pause_ns)  # nothing is attempted until then
            return
        self.part += event.pages > 0 or event.writes > 0
        # With the budget exhausted, try a checkpoint anyway: if it overflows, protection is aborted.
        if self._precopy.converged(event.pages - event.gone, event.left) or self._precopy.exhausted:
            self.phase = CapturePhase.CHECKPOINT
            self.scheduler.precopied(now)

    def _disks_staged(self, event: Staged, now: int) -> None:
        if event.throttled or event.writes or event.to_copy < self._to_copy:
            self.stall.progressed(now)
        if not event.writes:
            self._not_before = now + (THROTTLED_POLL_NS if event.throttled else DISK_POLL_NS)
        self.part += event.writes > 0
        self.starts_resync = False
        self._to_copy = event.to_copy
        if self.phase is CapturePhase.DRAIN:
            self.drained = not event.writes
        elif self.phase is CapturePhase.DISKS and not event.to_copy:
            self.phase = self._after_disks
            self._not_before = now

    def overflowed(self, event: ArenaOverflow, now: int) -> None:
        """Fall back to pre-copy, because the checkpoint's dirty pages did not fit the arena."""
        self.stall.progressed(now)
        self.suspend.finished()
        self.scheduler.overflowed(now, event.dirty / self._policy.arena_pages)
        self.phase = CapturePhase.PRECOPY

    def failed(self, event: StageFailed, now: int) -> None:
        """Retry a failed capture after at least one interval."""
        self.scheduler.failed(now, event.pause_ns)
        self._not_before = now + self.scheduler.policy.ns
        if self.phase is CapturePhase.CHECKPOINT:
            self.suspend.finished()

    def suspend_delayed(self, event: SuspendDelayed, now: int, *, buffering: bool) -> None:
        """Schedule the retry. --stall-timeout does not apply until then: work in the guest must not end the engine."""
        self.scheduler.failed(now)
        self.stall.progressed(self.suspend.delayed(event, now, buffering=buffering))

    def back_off(self, now: int, backoff_ns: int) -> None:
        """Delay the next full sync by `backoff_ns`."""
        self._not_before = now + backoff_ns
        self.stall.extend(backoff_ns)
        self.suspend.problem = None  # unknown until the checkpoint that ends the sync

    def _new_budget(self) -> PrecopyBudget:
        policy = self._policy
        return PrecopyBudget(policy.arena_pages, policy.max_precopy_iterations * max(policy.ram_pages, 1))
