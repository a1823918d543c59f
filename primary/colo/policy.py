"""Decides whether COLO or Remus is in effect, and when COLO needs a checkpoint. Pure; times are nanoseconds.

    from              to        when
    stopped           starting  nothing prevents COLO
    starting          active    the secondary VM has been created
    starting, active  backoff   the secondary VM or the packet feed fails
    active            backoff   Remus would do better, by the checkpoint rate or by the mean wait of output
    backoff           stopped   the delay has passed
    starting, active  stopped   the guest is not protected, or a switchover starts
    any               stopped   a reload changes the mode to Remus

Only `active` suspends the periodic checkpoints of Remus. No decision here affects safety: output leaves only for an ack
or an output ack.

Each checkpoint causes a rollback, which may take longer than an interval. A checkpoint for a frame that waits meanwhile
would only cause the next rollback. So a *grace period* follows each checkpoint, in which no frame counts as late. Its
waits are measured like all others, and lead to a fallback if they outweigh the gain.

An *interval* is --interval, or else 100 ms: the longest time for which Remus postpones the checkpoint of a frame.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from checkpointd.daemon.status import ColoStatus
from checkpointd.primary.colo import problems
from checkpointd.primary.colo.pending_output import Releases
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine.policy import MIN_INTERVALS
from checkpointd.primary.machine.scheduler import TURNAROUND_NS, Trigger
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import ColoReport, SecondaryVmState

# The delay before the next attempt doubles with each fallback, because an attempt creates a VM on the secondary.
FIRST_BACKOFF_NS: Final = 10_000_000_000
MAX_BACKOFF_NS: Final = 600_000_000_000
# It is reset by an attempt that lasts for this long, and for several measurements: the workload has changed since.
BACKOFF_RESET_NS: Final = 60_000_000_000
BACKOFF_RESET_WINDOWS: Final = 3
# A measurement covers at least this many intervals, so that a short burst of divergences causes no fallback.
WINDOW_INTERVALS: Final = 20
WINDOW_FRAMES: Final = 20  # a mean wait needs at least this many frames
# The gain of this many earlier measurements can offset a loss, so that one slow rollback causes no fallback.
CREDIT_WINDOWS: Final = 5
# A backoff lasts for at least this multiple of the loss, so that attempts add at most 5% to the mean wait of Remus.
BACKOFF_PER_LOSS: Final = 20
# The longest grace period, in intervals. A pause of output of this length every 100 intervals costs as much as Remus.
GRACE_INTERVALS: Final = 10
# The scheduler allows no more checkpoints than Remus takes. From this share on, rollbacks cost more than COLO saves.
MAX_CHECKPOINT_SHARE: Final = 0.8
SAMPLES: Final = 10  # in the means of recent values


def colo_obstacle(machine: PrimaryMachine) -> Problem | None:
    """Return what prevents COLO at present, or None."""
    if machine.needs_last_checkpoint or machine.guest_stopped:
        return problems.SWITCHOVER
    if not machine.policy.buffers_output:
        return problems.NO_OUTPUT
    if machine.state is not PrimaryState.PROTECTED:
        return problems.NOT_PROTECTED
    return None


class ColoPhase(Enum):
    STOPPED = auto()
    STARTING = auto()
    ACTIVE = auto()
    BACKOFF = auto()


@dataclass(slots=True)
class _Window:
    """The counts of checkpoints, divergences and released frames since `start`, by which COLO is compared to Remus."""

    start: int
    checkpoints: int = 0
    divergences: int = 0
    frames: int = 0
    wait_ns: int = 0

    @property
    def diverged(self) -> bool:
        """Whether divergences, rather than late output, have caused most checkpoints."""
        return 2 * self.divergences > self.checkpoints


class ColoPolicy:
    """Decides when COLO is attempted, and when the guest falls back to Remus. Call tick() a few times a second.

    After each call, the driver reads `attempt` (nonzero: a secondary VM should run) and `active` (COLO is in effect).
    """

    def __init__(self, interval_ns: int, max_output_delay_ns: int = 0) -> None:
        """Start with COLO stopped. The arguments are --interval (or else 100 ms), and --max-output-delay (0: none)."""
        self.reconfigure(interval_ns, max_output_delay_ns, 0)
        self._phase = ColoPhase.STOPPED
        self.reason: Problem | None = problems.NOT_PROTECTED  # why Remus is in effect
        self._entered_ns = 0  # when the phase began
        self._attempts = 0
        self._first_epoch = 0  # of this attempt
        self._retry_ns = 0  # the end of the backoff
        self._backoff_ns = FIRST_BACKOFF_NS
        # This attempt's gain over Remus: for how long the mean wait could be twice that of Remus. Negative: a loss.
        self._gain_ns = 0
        self._staged = self._acked = 0  # epochs
        self._staged_ns = 0  # time of the last checkpoint
        self._grace_ns = 0  # length of the grace period that began then
        self._long_epoch = 0  # the last epoch that may have lasted longer than one interval
        self._vm_exists = False  # as far as the reports show
        self._vm_was_ready = False  # in this attempt
        self._rolled_back = self._diverged = 0  # the last bases that were counted, because reports are repeated
        self._lost: tuple[int, int] | None = None  # base of a VM that was the copy to promote, and when it was lost
        self._last_lost_ns: int | None = None
        self._remus_acks: deque[int] = deque(maxlen=SAMPLES)  # from the start of a pause to its ack, under Remus
        self._epoch_lengths: deque[int] = deque(maxlen=SAMPLES)
        self._rollbacks: deque[int] = deque(maxlen=SAMPLES)
        self.rollback_count = 0
        self._divergences: Counter[str] = Counter()
        self._by_comparison = self._by_checkpoint = 0
        self.fallbacks = 0

    def reconfigure(self, interval_ns: int, max_output_delay_ns: int, now: int) -> None:
        """Set the interval and --max-output-delay, for example after a reload, and restart the measurements."""
        self._interval_ns = interval_ns
        self._max_grace_ns = GRACE_INTERVALS * interval_ns
        if max_output_delay_ns:  # at that limit protection ends, so half of it is left for the checkpoint
            self._max_grace_ns = min(self._max_grace_ns, max(max_output_delay_ns, MIN_INTERVALS * interval_ns) // 2)
        self._rate = _Window(now)  # for the checkpoint rate
        self._wait = _Window(now)  # for the mean wait, which may need longer

    # ------------------------------------------------------------ decisions

    @property
    def attempt(self) -> int:
        """The number of the current attempt at COLO, for ColoRequest. 0: no secondary VM or packet feed should run."""
        return self._attempts if self._phase in (ColoPhase.STARTING, ColoPhase.ACTIVE) else 0

    @property
    def active(self) -> bool:
        """Whether COLO is in effect, so that checkpoints are taken only on a trigger, or at --max-interval."""
        return self._phase is ColoPhase.ACTIVE

    def late_at(self, since: int) -> int:
        """Return when a packet buffered at `since` has waited too long for an output ack, and needs a checkpoint."""
        return max(since + self._interval_ns, self._staged_ns + min(self._grace_ns, self._max_grace_ns))

    @property
    def has_left(self) -> bool:
        """Whether COLO has ended on both hosts: the secondary VM is gone, and all epochs begun under COLO are acked."""
        return not self.attempt and not self._vm_exists and self._acked >= self._long_epoch

    @property
    def vm_lost(self) -> bool:
        """Whether the secondary VM has ended while it was the copy to promote, and no later epoch is acked yet."""
        return self._lost is not None

    def status(self, now: int) -> ColoStatus:
        """Return the mode in effect, its reason, and COLO's counters for the status. Any thread may call this."""
        lost = self._lost
        return ColoStatus(
            mode="colo" if self.active else "remus",
            reason=self.reason,
            retry_in_ns=max(0, self._retry_ns - now) if self._phase is ColoPhase.BACKOFF else None,
            fallbacks=self.fallbacks,
            released_by_comparison=self._by_comparison,
            released_by_checkpoint=self._by_checkpoint,
            divergences=dict(self._divergences),
            checkpoint_interval_ns=_mean(self._epoch_lengths),
            rollback_ns=_mean(self._rollbacks),
            vm_lost_ns=max(0, now - lost[1]) if lost else None,
            last_vm_lost_ns=self._last_lost_ns,
        )

    # ------------------------------------------------------------ events

    def tick(self, obstacle: Problem | None, now: int, share: float | None = None) -> None:
        """Start an attempt at COLO if one is due, or end the attempt if COLO is prevented or does worse than Remus.

        `obstacle`: what prevents COLO at present; COLO is retried as soon as it is gone. `share`: the guest's part of
        --max-overhead, from which the interval of Remus is estimated; None with a fixed --interval.
        """
        if self._phase is ColoPhase.BACKOFF and now < self._retry_ns:
            return
        if obstacle is not None:
            self._enter(ColoPhase.STOPPED, obstacle, now)
        elif not self.attempt:
            self._attempts += 1
            self._first_epoch = self._staged + 1
            self._vm_exists, self._gain_ns = True, 0
            self._enter(ColoPhase.STARTING, problems.CREATING, now)
        elif self.active and (problem := self._check_wait(now, share) or self._check_rate(now, share)):
            self.fail(problem, now)

    def reported(self, report: ColoReport, now: int) -> Trigger | None:
        """Update the state of COLO from the secondary's report on its VM. A repeated report is harmless.

        Returns the reason for an early checkpoint, such as a divergence, or None if none is needed.
        """
        uncovered = report.base >= self._staged  # otherwise the checkpoint that replaces this VM has been taken
        trigger = None
        if report.lost and report.base >= self._acked:
            self._lost = self._lost or (report.base, now)
            trigger = Trigger.VM_LOST if uncovered else None
        if report.attempt != self.attempt:
            return trigger
        if not self.attempt:
            self._vm_exists = report.state not in (SecondaryVmState.NONE, SecondaryVmState.FAILED)
        elif report.state is SecondaryVmState.FAILED:
            self.fail(problems.vm_failed(report.problem), now)
        elif report.state not in (SecondaryVmState.NONE, SecondaryVmState.CREATING):
            # The first checkpoint of an attempt may precede the secondary's comparator, and an idle guest has no other.
            if not self.active and self._staged <= self._first_epoch:
                trigger = trigger or Trigger.VM_CREATED
            self._on_running(report, now)
            if report.state is SecondaryVmState.DIVERGED and uncovered:
                trigger = trigger or Trigger.DIVERGED
        return trigger

    def staged(self, epoch: int, now: int) -> int | None:
        """Record the checkpoint of `epoch`. Return the ns since the previous one; None unless COLO ran all that
        time.
        """
        previous = self._staged_ns
        self._staged, self._staged_ns, self._grace_ns = epoch, now, self._max_grace_ns
        if not self.active:
            return None
        self._long_epoch = epoch + 1
        self._rate.checkpoints += 1
        self._wait.checkpoints += 1
        if previous <= self._entered_ns:
            return None
        self._epoch_lengths.append(now - previous)
        return now - previous

    def acked(self, epoch: int, ack_ns: int, now: int) -> None:
        """Record the ack of `epoch`. `ack_ns`, the time since its pause began, serves to estimate the cost of Remus."""
        self._acked = epoch
        if epoch > self._long_epoch:
            self._remus_acks.append(ack_ns)
        if self._lost is not None and epoch > self._lost[0]:
            self._last_lost_ns = now - self._lost[1]
            self._lost = None

    def released(self, releases: Releases) -> None:
        """Record the output frames that were released since the last call, and how long they have waited."""
        self._by_comparison += releases.by_comparison
        self._by_checkpoint += releases.by_checkpoint
        self._rate.frames += releases.by_comparison + releases.by_checkpoint
        self._wait.frames += releases.by_comparison + releases.by_checkpoint
        self._wait.wait_ns += releases.wait_ns

    def fail(self, problem: Problem, now: int) -> None:
        """End the current attempt, if there is one, and fall back to Remus."""
        if not self.attempt:
            return
        long_enough = max(BACKOFF_RESET_NS, BACKOFF_RESET_WINDOWS * WINDOW_INTERVALS * self._interval_ns)
        if self.active and now - self._entered_ns >= long_enough:
            self._backoff_ns = FIRST_BACKOFF_NS
        self.fallbacks += 1
        self._retry_ns = now + min(max(self._backoff_ns, -self._gain_ns * BACKOFF_PER_LOSS), MAX_BACKOFF_NS)
        self._backoff_ns = min(2 * self._backoff_ns, MAX_BACKOFF_NS)
        self._enter(ColoPhase.BACKOFF, problem, now)

    def disable(self, now: int) -> None:
        """Stop COLO, and reset the delay between its retries. With --mode remus, call this instead of tick()."""
        self._backoff_ns = FIRST_BACKOFF_NS
        self._enter(ColoPhase.STOPPED, problems.DISABLED, now)

    def _on_running(self, report: ColoReport, now: int) -> None:
        if not self.active:
            self._enter(ColoPhase.ACTIVE, None, now)
            self._rate, self._wait, self._long_epoch = _Window(now), _Window(now), self._staged + 1
            self._vm_was_ready = False
        if self._vm_was_ready and report.base > self._rolled_back:  # the first one builds the VM, and is not counted
            self._rollbacks.append(report.rollback_ns)
            self.rollback_count += 1
        self._vm_was_ready |= report.state is not SecondaryVmState.ROLLING_BACK
        self._rolled_back = report.base
        if report.base == self._staged:  # the VM is ready, and gets as long again for the input that it has missed
            ready_ns = now - self._staged_ns
            # At least an interval: however short the rollback was, the VM takes a fault on each page that it uses.
            self._grace_ns = min(self._grace_ns, ready_ns + max(ready_ns, self._interval_ns))
        if report.state is SecondaryVmState.DIVERGED and report.base > self._diverged:
            self._diverged = report.base
            self._divergences[report.divergence or "unknown"] += 1
            self._rate.divergences += 1
            self._wait.divergences += 1

    def _remus_interval(self, share: float | None) -> int:
        """Estimate the ns between two checkpoints if the guest were busy under Remus, from the duration of recent Remus
        checkpoints and from `share`, its part of --max-overhead. If `share` is None, return the fixed interval.
        """
        if share is None or (checkpoint_ns := _mean(self._remus_acks)) is None:
            return self._interval_ns
        return min(self._interval_ns, max(checkpoint_ns + TURNAROUND_NS, round(checkpoint_ns / share)))

    def _check_rate(self, now: int, share: float | None) -> Problem | None:
        window, elapsed = self._rate, now - self._rate.start
        if elapsed < WINDOW_INTERVALS * self._interval_ns:
            return None
        self._rate = _Window(now)
        # Remus needs at most one checkpoint per frame. Fewer than one per interval cost too little for a fallback.
        remus_ns = min(self._interval_ns, max(self._remus_interval(share), elapsed // max(window.frames, 1)))
        if window.checkpoints * remus_ns < MAX_CHECKPOINT_SHARE * elapsed:
            return None
        return problems.too_many_checkpoints(elapsed // window.checkpoints, remus_ns, diverged=window.diverged)

    def _check_wait(self, now: int, share: float | None) -> Problem | None:
        window, elapsed, shortest = self._wait, now - self._wait.start, WINDOW_INTERVALS * self._interval_ns
        if elapsed < shortest:
            return None
        remus_ns = self._remus_interval(share) // 2 + (_mean(self._remus_acks) or 0)
        if window.frames < WINDOW_FRAMES and window.wait_ns <= WINDOW_FRAMES * remus_ns:
            return None  # the missing frames could change the result
        self._wait = _Window(now)
        mean_ns = window.wait_ns // window.frames
        self._gain_ns = min(self._gain_ns + elapsed * (remus_ns - mean_ns) // remus_ns, CREDIT_WINDOWS * shortest)
        return problems.waits_too_long(mean_ns, remus_ns, diverged=window.diverged) if self._gain_ns < 0 else None

    def _enter(self, phase: ColoPhase, reason: Problem | None, now: int) -> None:
        self._phase, self.reason, self._entered_ns = phase, reason, now


def _mean(values: deque[int]) -> int | None:
    return sum(values) // len(values) if values else None
