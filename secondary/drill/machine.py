"""The state machine of one drill. Pure.

    phase       ends with                                   next phase
    checking    Checked: the secondary could fail over      copying
    copying     Copied                                      resuming
    resuming    Resumed                                     probing; without a probe, confirming
    probing     ProbeExited with status 0                   confirming
    confirming  Confirmed: the copy still runs              removing
    removing    Removed                                     recording; after an abort, done
    recording   Recorded                                    done

Before `removing`, a problem leads to that phase, and the first one decides the outcome. Events of other phases are
ignored, because an interrupted step still reports its end. The driver starts the work of each new phase.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from checkpointd.daemon.drill import DrillOutcome, DrillPhase, DrillResult, DrillSettings
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import SecondaryState
from checkpointd.daemon.units import format_duration
from checkpointd.util.problem import Problem, ProblemCode, sentence

# The reasons for which the secondary drops a replica that it has found to be incorrect.
DAMAGE: Final[tuple[ProblemCode, ...]] = (
    *("audit-failed", "delta-base-mismatch", "commit-failed", "disk-write-failed", "volume-check-failed"),
    *("volume-modified", "volume-overwritten", "volume-removed", "volume-replaced", "volume-shrunk"),
    "replica-memory-changed",
)
TAKING_OVER: Final = (SecondaryState.CLAIMING, SecondaryState.PROMOTING)
_AFTER_THE_TEST: Final = (DrillPhase.REMOVING, DrillPhase.RECORDING, DrillPhase.DONE)


def failure(cause: object) -> Problem:
    """Return the problem for a failed drill: `cause` shows that a failover may not work."""
    return Problem("drill-failed", sentence(cause), "See `checkpointd runbook drill-failed`.")


def abort(cause: str) -> Problem:
    """Return the problem for an aborted drill, which shows nothing about a failover. `cause`: complete sentences."""
    return Problem("drill-aborted", cause, "See `checkpointd runbook drill-aborted`.")


_STORAGE_BUSY: Final = abort("The guest's checkpoints were waiting for the standby's storage, and take precedence.")


@dataclass(frozen=True, slots=True)
class Checked:
    not_ready: Problem | None  # why the guest could not fail over now


@dataclass(frozen=True, slots=True)
class Copied:
    epoch: int


@dataclass(frozen=True, slots=True)
class Resumed:
    evidence: str  # see DrillCopy.verify()


@dataclass(frozen=True, slots=True)
class ProbeExited:
    status: int  # as a shell reports it


@dataclass(frozen=True, slots=True)
class Confirmed:
    pass


@dataclass(frozen=True, slots=True)
class Removed:
    error: str = ""  # why a part of the copy remains


@dataclass(frozen=True, slots=True)
class Recorded:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class Tick:
    client_alive: bool
    delays_epoch: bool = False  # an ack waits for a sync of the volumes, which the snapshot slows down


# A Problem is the failure of a step, or an abort. A StateChange is that of any guest of this secondary.
Event = Checked | Copied | Resumed | ProbeExited | Confirmed | Removed | Recorded | Tick | Problem | StateChange


class DrillMachine:
    """Decides the steps and the result of a drill of the guest `uuid`. `time`: the Unix time at `now_ns`."""

    def __init__(self, uuid: str, settings: DrillSettings, now_ns: int, time: float) -> None:
        self.phase = DrillPhase.CHECKING
        self.result: DrillResult | None = None  # set when the copy has been removed
        self._uuid, self._settings, self._time = uuid, settings, time
        self._started_ns = self._entered_ns = now_ns
        self._epoch: int | None = None
        self._evidence = ""
        self._probed = False
        self._problem: Problem | None = None

    def handle(self, event: Event, now_ns: int) -> DrillPhase | None:
        """Handle an event, and return the phase that it starts, or None if the phase is unchanged."""
        if self.phase not in _AFTER_THE_TEST and (problem := self._problem_of(event, now_ns)):
            self._problem, phase = problem, DrillPhase.REMOVING
        elif (phase := self._advance(event, now_ns)) is self.phase:
            return None
        self.phase, self._entered_ns = phase, now_ns
        return phase

    def _problem_of(self, event: Event, now_ns: int) -> Problem | None:
        match self.phase, event:
            case _, Problem() as problem:
                return problem
            case _, StateChange() as change:
                return self._precedence(change)
            case _, Tick(client_alive=client_alive, delays_epoch=delays_epoch) if delays_epoch or not client_alive:
                return _STORAGE_BUSY if client_alive else abort("Its command has exited.")
            case DrillPhase.CHECKING, Checked(Problem() as problem) if problem.code != "readiness-check-pending":
                return failure(f"The guest could not fail over now. {problem}")
            case DrillPhase.PROBING, ProbeExited(status) if status:
                return failure(f"The copy has started, but the probe has exited with status {status}")
            case DrillPhase.PROBING, Tick() if now_ns - self._entered_ns > self._settings.timeout_ns:
                return failure(f"The probe has not exited within {format_duration(self._settings.timeout_ns)}")
        return None

    def _precedence(self, change: StateChange) -> Problem | None:
        """Return the problem with which the drill ends because a guest has changed its state, or None if it continues.
        Any change of the drill's own guest ends it, and so does the takeover of another guest.
        """
        if change.uuid != self._uuid:
            taking_over = change.state in TAKING_OVER
            return abort(f"This host is taking {change.guest or change.uuid} over.") if taking_over else None
        if change.code in DAMAGE:
            return failure(f"The replica is damaged. {change.reason}")
        return abort(f"The replica's state has changed to {change.state}, which takes precedence.")

    def _advance(self, event: Event, now_ns: int) -> DrillPhase:
        phase = self.phase
        match phase, event:
            case DrillPhase.CHECKING, Checked(None):
                phase = DrillPhase.COPYING
            case DrillPhase.COPYING, Copied(epoch):
                self._epoch, phase = epoch, DrillPhase.RESUMING
            case DrillPhase.RESUMING, Resumed(evidence):
                self._evidence = evidence
                phase = DrillPhase.PROBING if self._settings.probe else DrillPhase.CONFIRMING
            case DrillPhase.PROBING, ProbeExited():
                self._probed, phase = True, DrillPhase.CONFIRMING
            case DrillPhase.CONFIRMING, Confirmed():
                phase = DrillPhase.REMOVING
            case DrillPhase.REMOVING, Removed(error):
                self.result = self._result(error, now_ns)
                # An abort must not hide an earlier failure.
                phase = DrillPhase.DONE if self.result.outcome is DrillOutcome.ABORTED else DrillPhase.RECORDING
            case DrillPhase.RECORDING, Recorded():
                phase = DrillPhase.DONE
        return phase

    def _result(self, removal_error: str, now_ns: int) -> DrillResult:
        problem, outcome = self._problem, DrillOutcome.PASSED
        if removal_error:
            earlier = f"{problem.message} " if problem else ""
            problem = failure(f"{earlier}The copy could not be removed, and stays isolated. {removal_error}")
        if problem:
            outcome = DrillOutcome.ABORTED if problem.code == "drill-aborted" else DrillOutcome.FAILED
        return DrillResult(
            outcome=outcome,
            time=self._time,
            duration_ns=now_ns - self._started_ns,
            epoch=self._epoch,
            evidence=self._evidence,
            probed=self._probed,
            problem=problem,
        )
