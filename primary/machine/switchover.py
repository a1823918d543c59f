"""The progress of a switchover on the primary, from its request until the handover. Pure; times are ns."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from checkpointd.daemon.states import PrimaryState
from checkpointd.ha.owner.arbiter import SwitchedOver
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.exit_status import ExitStatus
from checkpointd.primary.machine.flow_control import LATE_REPLY_NS
from checkpointd.primary.machine.policy import PrimaryPolicy
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.primary.machine.yield_policy import YieldPolicy
from checkpointd.util.fitness import Fault
from checkpointd.util.problem import Problem

# ns; time limit for the secondary to confirm that it is ready. It replies only after its first readiness check, which
# runs the toolstack. The guest runs meanwhile.
READY_TIMEOUT_NS: Final = 30_000_000_000


class SwitchoverStep(Enum):
    SYNCING = auto()  # the guest is mirrored, and its memory is synced first
    PREPARING = auto()  # the secondary has not confirmed yet that it can start the guest
    CAPTURING = auto()  # once no part is in flight, the last checkpoint starts, if there is one
    SENDING = auto()  # the guest stays suspended, and the last epoch is not acked yet
    STORING = auto()  # the last epoch is acked, and StoreHandover has been issued


@dataclass(slots=True)
class PendingHandover:
    """A stored handover. Only the secondary's reply or an operator's override ends it, and never a timeout."""

    request: e.SendHandover
    stopped_ns: int | None = None  # when the guest was suspended; None: by an earlier engine
    sent_ns: int = 0  # when the request was last sent
    ended_by: e.HandoverDeclined | e.StandaloneForced | None = None
    cause: Fault | None = field(init=False)  # of a yield. `request` follows later changes of this host's storage

    def __post_init__(self) -> None:
        self.cause = self.request.fault

    def end(self, event: e.HandoverDeclined | e.StandaloneForced) -> e.ProbeGuest:
        """Record that the handover was declined or overridden. Return the instruction to check that the guest is still
        alive, which must precede its continuation on this host.
        """
        self.ended_by = event
        return e.ProbeGuest()

    def completed(self, decision: SwitchedOver, now: int) -> ExitStatus:
        """Return the engine's exit status, with the length of the guest's pause, once the guest runs on the standby."""
        pause_ns, fault = None if self.stopped_ns is None else now - self.stopped_ns, self.cause
        reason = problems.switched_over(pause_ns, fault)
        return ExitStatus(0, reason, decision=decision, pause_ns=pause_ns, yielded=fault is not None)


class Switchover:
    """Runs one switchover or yield at a time, from its start until the handover is stored and cannot be cancelled."""

    def __init__(self, yields: YieldPolicy, emit: Callable[[e.Instruction], None]) -> None:
        """Start with no switchover pending. `emit` adds an instruction to those that the state machine returns."""
        self.problem: Problem | None = None  # why the last switchover has failed
        self._yields = yields
        self._emit = emit
        self._colo_in_use = False
        self._step: SwitchoverStep | None = None  # None: none is pending, and the fields below have no meaning
        self._deadline = 0  # of the step
        self._fault: Fault | None = None  # the cause of a yield; None: an operator or the agent has requested it
        self._is_urgent = False  # as in SwitchoverRequested
        self._last_checkpoint = True  # False: the secondary continues from what it has acked, as in a failover
        self._sent_ns = 0  # when the request was last sent
        self._stopped_ns = 0  # from SENDING on: when the guest was stopped
        self._cancelled = (NEVER, NEVER)  # when the last cancelled switchover has stopped and resumed the guest

    @property
    def is_pending(self) -> bool:
        return self._step is not None

    @property
    def needs_last_checkpoint(self) -> bool:
        return self._last_checkpoint and self.is_pending

    @property
    def awaits_checkpoint(self) -> bool:
        """Whether the next checkpoint is the last one before the handover."""
        return self._last_checkpoint and self._step is SwitchoverStep.CAPTURING

    @property
    def guest_stopped(self) -> bool:
        return self._last_checkpoint and self._step in (SwitchoverStep.SENDING, SwitchoverStep.STORING)

    @property
    def ends_capture(self) -> bool:
        """Whether the switchover has advanced so far that no further part may be captured."""
        return self._step not in (None, SwitchoverStep.SYNCING, SwitchoverStep.PREPARING) and not self.awaits_checkpoint

    @property
    def awaits_memory(self) -> bool:
        return self._step is SwitchoverStep.SYNCING

    def colo_changed(self, *, in_use: bool) -> None:
        """Record whether COLO is in use. A switchover with a last checkpoint waits until it no longer is."""
        self._colo_in_use = in_use

    def request(self, state: PrimaryState, policy: PrimaryPolicy, now: int, *, urgent: bool) -> None:
        """Start a switchover for an operator or the agent, unless one is pending. Report a failure unless `state` is
        PROTECTED or MIRRORED. `urgent`: this host is shutting down, so a slow secondary does not cancel the switchover.
        """
        if self.is_pending:
            return
        if state is PrimaryState.PROTECTED:
            self._start(None, now, urgent=urgent)
        elif state is not PrimaryState.MIRRORED:
            self.report_failure(problems.not_protected(state), now)
        elif policy.memory_problem:
            self.report_failure(policy.memory_problem, now)
        else:
            self._step, self._deadline, self._is_urgent = SwitchoverStep.SYNCING, NEVER, urgent
            self.problem, self._fault, self._last_checkpoint = None, None, True

    def memory_synced(self, now: int) -> None:
        """Continue a switchover that has waited for the guest to be protected."""
        if self.awaits_memory:
            self._start(None, now, urgent=self._is_urgent)

    def advance(self, epoch: int | None, in_flight: int, now: int, *, keeps_replica: bool) -> None:
        """Start or cancel a yield as this host's faults require. Issue StoreHandover for a switchover that needs no
        last checkpoint, once no part is `in_flight`. Call this after each event during a switchover or a fault.

        `epoch`: the epoch from which the secondary could continue the guest, if any. `keeps_replica`: this host's
        storage or device model has failed, so the last checkpoint is omitted.
        """
        due = self._yields.fault if epoch and not self._yields.obstacle(now, has_replica=True) else None
        if not self.is_pending or self.awaits_memory:
            if due:
                self._emit(e.Warn(problems.yielding(due)))
                self._start(due, now)
        elif self._fault and not due:
            self._step = None
            self._emit(e.Warn(problems.YIELD_CANCELLED))
        elif not self.guest_stopped:
            self._last_checkpoint &= not keeps_replica  # the guest may be unable to suspend
            if self.ends_capture and epoch and not in_flight:
                self._step, self._stopped_ns = SwitchoverStep.STORING, now
                self._emit(e.StoreHandover(epoch, self._fault))

    def waited(self, reply_ns: int, now: int) -> int:
        """Return the ns that a client may have waited: `reply_ns` in the output buffer, plus a switchover's pause."""
        if self.guest_stopped:
            return max(reply_ns, now - self._stopped_ns)
        start, end = self._cancelled
        return now - start if reply_ns and start < now - reply_ns <= end + LATE_REPLY_NS else reply_ns

    def tick(self, policy: PrimaryPolicy, waited_ns: int, now: int) -> None:
        """Cancel a switchover that has timed out, or repeat its unanswered request to the secondary.

        Unless it is urgent, also cancel it before `waited_ns`, a client's longest wait, reaches --max-output-delay.
        """
        preparing = self._step is SwitchoverStep.PREPARING
        is_late = self._step is SwitchoverStep.SENDING and waited_ns >= policy.suspension_limit_ns
        if (self.is_pending and now >= self._deadline) or (is_late and not self._is_urgent):
            self.cancel(problems.READINESS_TIMEOUT if preparing else problems.LAST_EPOCH_TIMEOUT, now)
        elif preparing and now - self._sent_ns > policy.retry_interval_ns:
            self._send_request(now)

    def answered(self, problem: Problem | None, timeout_ns: int, now: int) -> None:
        """Process the reply to SWITCHOVER_REQUEST: continue the switchover, or cancel it because of `problem`.

        `timeout_ns` is the time limit of the next step, which is to capture the last checkpoint, if there is one.
        """
        if self._step is not SwitchoverStep.PREPARING:
            return
        must_move = self._is_urgent or self._yields.cannot_serve
        if problem is not None and not (must_move and problem.code == "standby-behind"):
            self.cancel(problems.peer_not_ready(problem), now)
        else:
            self._step, self._deadline = SwitchoverStep.CAPTURING, now + timeout_ns

    def staged(self, pause_ns: int, policy: PrimaryPolicy, now: int) -> None:
        """Record that the last checkpoint is staged. The guest stays suspended while the switchover awaits its ack."""
        self._step, self._stopped_ns = SwitchoverStep.SENDING, now - pause_ns
        self.progressed(policy.ack_timeout_ns, now)

    def progressed(self, timeout_ns: int, now: int) -> None:
        """Restart the timeout of the switchover's last epoch, because its transfer has advanced. It may be large."""
        if self._step in (SwitchoverStep.CAPTURING, SwitchoverStep.SENDING):
            self._deadline = now + timeout_ns

    def acked(self, epoch: int) -> None:
        """Record the ack of an epoch. If the switchover was waiting for its last epoch, issue StoreHandover."""
        if self._step is SwitchoverStep.SENDING:
            self._step = SwitchoverStep.STORING
            self._emit(e.StoreHandover(epoch))

    def stored(self, epoch: int) -> PendingHandover:
        """Record that the handover of `epoch` is stored, so that it can no longer be cancelled, and return it."""
        assert self.is_pending, "the result of StoreHandover is the next event"
        self._step = None
        return PendingHandover(e.SendHandover(epoch, self._fault), self._stopped_ns)

    def cancel(self, cause: Problem, now: int) -> None:
        """Cancel the switchover in progress, if any: resume the guest if it was stopped for it, and report `cause`."""
        if self.guest_stopped:
            self._cancelled = self._stopped_ns, now
            self._emit(e.ResumeGuest())
        if self.is_pending:
            self._step = None
            self.report_failure(cause, now)

    def report_failure(self, cause: Problem, now: int) -> None:
        """Report that the guest stays on this host, and delay the next yield."""
        self._yields.failed(cause, now)
        self.problem = problems.switchover_failed(cause)
        self._emit(e.SwitchoverFailed(self.problem))

    def _start(self, fault: Fault | None, now: int, *, urgent: bool = False) -> None:
        self._step, self._deadline, self._is_urgent = SwitchoverStep.PREPARING, now + READY_TIMEOUT_NS, urgent
        self.problem, self._fault, self._last_checkpoint = None, fault, fault is None
        self._send_request(now)

    def _send_request(self, now: int) -> None:
        """Ask the secondary whether it could start the guest. If a last checkpoint follows, wait until COLO has ended.

        Under COLO, that checkpoint would keep the guest suspended while a long epoch is sent, and while the secondary
        replaces its VM by a new domain.
        """
        self._sent_ns = now
        if not (self._last_checkpoint and self._colo_in_use):
            self._emit(e.SendSwitchoverRequest())
