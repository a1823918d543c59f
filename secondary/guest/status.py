"""Reports one guest's state on the secondary: to the log, the history and `checkpointd status`."""

from __future__ import annotations

import logging
import time
from dataclasses import replace

from checkpointd.daemon import runbook
from checkpointd.daemon.history import StateChange, utc
from checkpointd.daemon.status import ReplicaStatus, SecondaryVmStatus
from checkpointd.daemon.status_snapshot import aged
from checkpointd.secondary.machine import PROMOTED, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine.failure_detector import FailureDetector
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import Hello

log = logging.getLogger(__name__)

# s; the minimum interval between logged failures of one failover. A failed start is retried every second, possibly for
# days, and its message may differ each time.
FAILURE_LOG_INTERVAL = 60.0
# A failing failover cycles through these states.
_RETRY_STATES = (SecondaryState.PROMOTING, SecondaryState.FAILED)


def primary_stuck(idle_ns: int) -> Problem:
    text = f"The primary is reachable, but has made no progress for {idle_ns // 1_000_000_000} s."
    return Problem("primary-stuck", text, "Run `checkpointd status` on the primary.")


class GuestReporter:
    """Describes the guest's state and its changes, for its driver to publish."""

    def __init__(
        self,
        uuid: str,
        machine: SecondaryMachine,
        name: str = "",
        last: StateChange | None = None,
        clock: Clock = MONOTONIC,
    ) -> None:
        """Create the reporter for the guest `uuid`. `last` is the last state change of an earlier process."""
        unfinished = machine.record.failover
        self.uuid = uuid
        self.name = name or (last.guest if last else "")
        self.address = unfinished.address if unfinished else ""  # of the last primary
        self.since = time.time()  # s; of the current state
        self.acked_ns: int | None = None  # of the last epoch, by the driver's clock
        self.in_colo_mode = False  # the last session's primary has requested a secondary VM
        self._clock = clock
        self.alarm: Problem | None = None  # the last one
        self._machine = machine
        self._epochs: tuple[int | None, int | None] = None, None  # see record_epochs()
        self._epoch = unfinished.epoch if unfinished else None
        self._promotion: Problem | None = None  # describes the failover while the guest runs here
        self._promoted_copy: str | None = None  # as in ReplicaStatus
        self._failure: Problem | None = None  # of the failover step that is being retried
        self._failure_logged_at: float | None = None  # s, monotonic
        self._last = last  # until the first state change
        if last is not None and last.state == machine.state is SecondaryState.ACTIVE:
            self._promotion, self.since = Problem("promoted", last.reason), last.time

    @property
    def label(self) -> str:
        """The guest's name and UUID, for the log."""
        return f"{self.name} ({self.uuid})" if self.name else self.uuid

    @property
    def retrying(self) -> bool:
        """Whether a failed failover is being retried."""
        return self._failure_logged_at is not None

    @property
    def reason(self) -> Problem | None:
        """Why the guest is in its state."""
        reason = self._promotion or self._machine.reason
        return reason and self.named(reason)

    def named(self, problem: Problem) -> Problem:
        """Return `problem` with the guest's name filled into the commands that it suggests to the operator."""
        return problem.for_guest(self.name or self.uuid)

    def status(
        self,
        hello: Hello | None,
        detector: FailureDetector | None,
        now: int,
        *,
        not_ready: Problem | None = None,
        fence_problem: Problem | None = None,
        secondary_vm: SecondaryVmStatus | None = None,
    ) -> ReplicaStatus:
        """Build the guest's status from its state machine and the arguments, without the statistics that are added when
        it is read. `not_ready`: why the guest could not fail over now. `now`: ns on the driver's clock.
        """
        machine, info = self._machine, hello.info if hello else None
        state = machine.state
        over = state in (*PROMOTED, SecondaryState.INVALIDATED)
        idle_ns = detector.idle_for(now) if detector else 0
        reason = self.reason or (primary_stuck(idle_ns) if idle_ns else None)
        return ReplicaStatus(
            uuid=self.uuid,
            domain=self.name or None,
            domid=info.domid if info else None,
            state=state,
            since=self.since,
            reason=reason,
            not_ready=not_ready,
            alarm=self.alarm,
            fence_problem=fence_problem,
            suspect=machine.suspect,
            can_force=machine.can_force,
            handover=machine.handover,
            secondary_vm=secondary_vm,
            peer=self.address or None,
            epoch_age_ns=now - self.acked_ns if self.acked_ns and machine.committed and not over else None,
            term=machine.term,
            session=f"{machine.session.number:#x}" if machine.session.number else None,
            acked_epoch=machine.session.acked or None,
            committed_epoch=machine.committed,
            ram_pages=info.ram_pages if info else None,
            last_heartbeat_age_ns=detector.message_age(now) if detector else None,
            stalls=detector.stalls if detector else 0,
            copy_to_promote=None if over or machine.session.replica_epoch is None else machine.session.copy,
            disks_only=bool(hello and hello.disks_only) and not over,
            never_acked=self.acked_ns is None,
            promoted_copy=self._promoted_copy if state is SecondaryState.ACTIVE else None,
        )

    def record_epochs(self) -> None:
        """Save the current epoch numbers for with_progress(). Call this at the end of each event, because in `standby`
        epochs advance without the publication of a new status.
        """
        if self._machine.state is SecondaryState.STANDBY:
            session = self._machine.session
            self._epochs = session.acked or None, session.committed

    def with_progress(self, status: ReplicaStatus, age_ns: int, detector: FailureDetector | None) -> ReplicaStatus:
        """Return `status`, published `age_ns` ago, with the current acked and committed epochs, and the current ages of
        the last epoch and heartbeat. Thread-safe.
        """
        acked, committed = status.acked_epoch, status.committed_epoch
        epoch_age_ns = aged(status.epoch_age_ns, age_ns)
        if status.state is SecondaryState.STANDBY and (acked_ns := self.acked_ns):
            (acked, committed), epoch_age_ns = self._epochs, self._clock() - acked_ns
        return replace(
            status,
            acked_epoch=acked,
            committed_epoch=committed,
            epoch_age_ns=epoch_age_ns,
            last_heartbeat_age_ns=detector.message_age(self._clock()) if detector else None,
        )

    def reduced_status(self, error: Problem) -> ReplicaStatus:
        """Return a minimal status, enough for the agent and `failover --force`, after status() failed with `error`."""
        machine = self._machine
        return ReplicaStatus(
            uuid=self.uuid,
            domain=self.name or None,
            state=machine.state,
            since=self.since,
            not_ready=error,
            term=machine.term,
            committed_epoch=machine.committed,
            can_force=machine.committed is not None and machine.peer.unreachable_ns > 0,
            handover=machine.session.handover is not None and machine.session.handover == machine.committed,
            suspect=machine.suspect or machine.session.outdated,
        )

    def on_change(self, before: SecondaryState, last_contact: float | None) -> StateChange:
        """Return the change from `before` to the current state. `last_contact`: the Unix time of the primary's last
        message, if any.
        """
        state, reason = self._machine.state, self._machine.reason
        reason = reason and self.named(reason)
        repeated = self._is_retry(state, reason)
        last, self._last = self._last, None
        if last is not None and last.state == state:  # an earlier process has reported it
            self.since, repeated = last.time, True
        elif not repeated and state is not before:
            self.since = time.time()
        self._promotion = None
        if before is SecondaryState.PROMOTING and state is SecondaryState.ACTIVE:
            self._promotion = reason = self._describe_promotion(last_contact)
            self._promoted_copy = self._machine.session.copy
        text, code = str(reason or ""), reason.code if reason else None
        when = time.time() if state is before else self.since
        return StateChange(
            "secondary",
            guest=self.name,
            uuid=self.uuid,
            before=before,
            state=state,
            reason=text,
            time=when,
            recorded=not repeated,
            code=code,
        )

    def log_change(self, change: StateChange) -> None:
        """Log a state change that on_change() has returned. Retries of a failover are logged at DEBUG."""
        advice = runbook.advice(change.state)
        if (change.before, change.state) == (SecondaryState.PROMOTING, SecondaryState.ACTIVE):
            log.warning("%s: %s The guest is not protected now.%s", self.label, change.reason, advice)
        else:
            level = logging.INFO if change.recorded else logging.DEBUG
            why = f": {change.reason}" if change.reason else ""
            states = change.state if change.state == change.before else f"{change.before} -> {change.state}"
            log.log(level, "%s: %s%s%s", self.label, states, why, advice)

    def _is_retry(self, state: SecondaryState, reason: Problem | None) -> bool:
        logged_at = self._failure_logged_at
        repeated = state in _RETRY_STATES and logged_at is not None and reason == self._failure
        if state is SecondaryState.FAILED:
            now = self._clock() / 1e9
            repeated = repeated or (logged_at is not None and now - logged_at < FAILURE_LOG_INTERVAL)
            self._failure = reason
            self._failure_logged_at = logged_at if repeated else now
        elif state not in _RETRY_STATES:
            self._failure = self._failure_logged_at = None
        return repeated

    def _describe_promotion(self, last_contact: float | None) -> Problem:
        session = self._machine.session
        epoch = self._machine.committed or session.handover or self._epoch
        if self._machine.handover:
            text = f"Switched over at {utc(self.since)} from epoch {epoch} of {self.address or 'the primary'}."
            if not session.has_memory:
                text += " The guest was mirrored, so it was booted from its disks."
            elif session.boots:
                text += " The guest's memory was lost here, so it was booted from its disks."
            if fault := self._machine.yielded_for:
                text += f" That host was unfit: {fault.problem.message}"
            return Problem("yielded" if fault else "switched-over", f"{text} {self._machine.reason}")
        text = f"Failed over at {utc(self.since)} from epoch {epoch} of {self.address or 'the primary'}."
        if not session.has_memory:
            text += " The guest was mirrored, so it was booted from its disks, which have every confirmed write."
        elif self._machine.session.boots:
            text += " The secondary VM had ended, so the guest was booted with that VM's disk writes."
        elif self._machine.session.output_acked:
            text += " The running secondary VM was promoted, so the output since that epoch remains valid."
        elif self._machine.session.vm_lost:
            text += (
                " That checkpoint was promoted by force, because the secondary VM had ended. Later changes are lost."
            )
        elif self.in_colo_mode:
            text += " That checkpoint was promoted, because no later output of a secondary VM was acknowledged."
        contact = "" if last_contact is None else f" The primary's last message arrived at {utc(last_contact)}."
        return Problem("promoted", f"{text} {self._machine.reason}{contact}")
