"""The life cycle of one guest's secondary VM. Pure: no I/O and no clock.

    none ─► opening ─► rolling-back ─► idle ─► comparing ─► paused
     ▲                       ▲          │ ▲        │          │
     │                       └──────────┘ └────────┴──────────┘
     └───── closing ◄── any

| from | to | when |
|---|---|---|
| none | opening | the primary requests a VM, and an epoch of its session is committed |
| idle | rolling-back | a later epoch than the VM's base is committed, and none is pending. So rollbacks coalesce |
| idle | comparing | the VM's base is the last acked epoch, and that is committed and audited |
| comparing, paused | idle | a later epoch is acked |
| comparing | paused | output acks have to stop, and the VM is the copy to promote |
| any | closing | the VM has failed or is not wanted, and it is not the copy to promote |

Safety is decided by the guest's SecondaryMachine, which permits each output ack and selects the copy to promote. This
machine only reads that state. It never rolls back or destroys the copy to promote, and no commit or ack waits for it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, assert_never

from checkpointd.secondary.machine.states import MachineState
from checkpointd.util.problem import Problem, sentence
from checkpointd.wire.messages import ColoReport, Divergence, SecondaryVmState

# ns after the end of COLO for which a switchover waits for the paused domain. The primary cancels it after 30 s.
SWITCHOVER_DELAY_NS: Final = 20_000_000_000


class VmPhase(Enum):
    NONE = auto()
    OPENING = auto()  # an OpenVm is in progress
    ROLLING_BACK = auto()  # a RollBack is in progress
    IDLE = auto()  # the VM is not compared: it is obsolete, or its base is not audited yet
    COMPARING = auto()
    PAUSED = auto()  # kept only as the copy to promote
    CLOSING = auto()  # a CloseVm is in progress


# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class VmRequested:
    """The primary has requested a secondary VM (COLO_REQUEST), or, if `attempt` is None, has changed to Remus mode."""

    attempt: int | None  # 0: no VM
    now_ns: int = 0


@dataclass(frozen=True, slots=True)
class ReplicaChanged:
    """The guest's SecondaryMachine has handled an event, so the state of the replica may have changed."""


@dataclass(frozen=True, slots=True)
class VmOpened:
    pass


@dataclass(frozen=True, slots=True)
class RolledBack:
    base: int


@dataclass(frozen=True, slots=True)
class VmReady:
    """The secondary VM has resumed after its rollback, and now accepts input."""

    rollback_ns: int  # since the start of its rollback


@dataclass(frozen=True, slots=True)
class Diverged:
    cause: Divergence


@dataclass(frozen=True, slots=True)
class VmFailed:
    """The secondary VM has ended, or its creation, its rollback or the comparison of its output has failed."""

    text: str
    ended: bool = False  # the VM can no longer be promoted


@dataclass(frozen=True, slots=True)
class VmClosed:
    pass


VmEvent = VmRequested | ReplicaChanged | VmOpened | RolledBack | VmReady | Diverged | VmFailed | VmClosed

# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class OpenVm:
    """Create a secondary VM, which replaces the paused domain that holds the replica. Result: VmOpened or VmFailed."""


@dataclass(frozen=True, slots=True)
class RollBack:
    """Reset the VM to the last committed epoch. Result: RolledBack or VmFailed."""


@dataclass(frozen=True, slots=True)
class StartComparison:
    base: int


@dataclass(frozen=True, slots=True)
class StopComparison:
    pass


@dataclass(frozen=True, slots=True)
class PauseVm:
    """Pause the secondary VM. It gets no more input, so its connections would time out and its overlay could fill."""


@dataclass(frozen=True, slots=True)
class ReportEnd:
    """Report the end of the secondary VM to the guest's SecondaryMachine, as SecondaryVmEnded."""

    text: str


@dataclass(frozen=True, slots=True)
class CloseVm:
    """Interrupt a rollback, and destroy the VM if there is one. Result: VmClosed."""


VmInstruction = OpenVm | RollBack | StartComparison | StopComparison | PauseVm | ReportEnd | CloseVm


class SecondaryVmMachine:
    """Decides when one guest's secondary VM is created, rolled back, compared, paused and destroyed. handle() takes an
    event and returns instructions. Pass ReplicaChanged after each event of `replica`, the guest's own machine.
    """

    def __init__(self, replica: MachineState) -> None:
        self.phase = VmPhase.NONE
        self.attempt: int | None = None  # of the session's last request; None: its primary does not use COLO
        self.failure: Problem | None = None  # of this attempt
        self.base: int | None = None  # of the VM; None: its first rollback has not ended
        self.ready = False  # the VM is being compared, and accepts input
        self._replica = replica
        self._session = replica.session.number  # to which `attempt` belongs
        self._vm_session: int | None = None  # whose description of the guest the VM has
        self._divergence: Divergence | None = None
        self._last_rollback = (0, 0)  # its base, and its duration in ns
        self._switchover_by_ns = 0  # see delays_switchover()

    @property
    def is_active(self) -> bool:
        """Whether the primary uses COLO, or a secondary VM still exists. Otherwise ReplicaChanged has no effect."""
        return self.attempt is not None or self.phase is not VmPhase.NONE

    @property
    def has_vm(self) -> bool:
        """Whether a VM exists or is being created, and is not being destroyed."""
        return self.phase not in (VmPhase.NONE, VmPhase.CLOSING)

    @property
    def is_watched(self) -> bool:
        """Whether the driver has to report the end of the secondary VM: true while the VM is compared or paused, unless
        it is being promoted. If the VM ends before it is compared, its next rollback restarts it.
        """
        return self.phase in (VmPhase.COMPARING, VmPhase.PAUSED) and not self._replica.is_promoting_vm

    def delays_switchover(self, now_ns: int, *, preparing: bool) -> bool:
        """Return whether a switchover should wait, because COLO has just ended and the replica has no paused domain
        yet. The guest would otherwise be down while that domain is built. `preparing`: it is being built now.
        """
        if self._replica.peer_fitness.fault:  # an unfit primary may never send the checkpoint that ends COLO
            return False
        return now_ns < self._switchover_by_ns and (preparing or self.phase is not VmPhase.NONE)

    def report(self) -> ColoReport:
        """Return the secondary VM's state as a message for the primary."""
        state = self._reported_state()
        return ColoReport(
            self.attempt or 0,
            state,
            *self._last_rollback,
            divergence=str(self._divergence or Divergence.VM_PAUSED) if state is SecondaryVmState.DIVERGED else None,
            problem=self.failure,
            lost=self._replica.session.vm_lost is not None,
        )

    def _reported_state(self) -> SecondaryVmState:
        if self.failure:
            return SecondaryVmState.FAILED
        if self.phase is VmPhase.PAUSED or self._divergence:
            return SecondaryVmState.DIVERGED
        if not self.attempt:
            return SecondaryVmState.NONE
        if self.base is None:
            return SecondaryVmState.CREATING
        return SecondaryVmState.COMPARING if self.ready else SecondaryVmState.ROLLING_BACK

    def handle(self, event: VmEvent) -> list[VmInstruction]:
        out: list[VmInstruction] = []
        if self._session != self._replica.session.number:
            self._session, self.attempt, self.failure = self._replica.session.number, None, None
        match event:
            case VmRequested(attempt, now_ns) if attempt != self.attempt:
                if self.attempt and not attempt:
                    self._switchover_by_ns = now_ns + SWITCHOVER_DELAY_NS
                self.attempt, self.failure = attempt, None
            case VmOpened():
                self.phase = VmPhase.IDLE
            case RolledBack(base) if self.phase is VmPhase.ROLLING_BACK:
                self.phase, self.base = VmPhase.IDLE, base
            case VmReady(rollback_ns) if self.phase is VmPhase.COMPARING and self.base is not None:
                self.ready, self._last_rollback = True, (self.base, rollback_ns)
            case Diverged(cause) if self.phase is VmPhase.COMPARING:
                self._divergence = self._divergence or cause
            case VmFailed(text, ended) if self.has_vm:
                out = self._on_failed(text, ended=ended)
            case VmClosed():
                self.phase = VmPhase.NONE
            case ReplicaChanged():
                pass  # _advance() reads the replica
            case VmRequested() | RolledBack() | VmReady() | Diverged() | VmFailed():
                pass  # repeated or obsolete: see their conditions above
            case _:
                assert_never(event)
        return out + self._advance()

    def _on_failed(self, text: str, *, ended: bool) -> list[VmInstruction]:
        self.failure = Problem(
            "secondary-vm-failed",
            f"The secondary VM has failed: {sentence(text)}",
            "If this recurs, see the secondary's log.",
        )
        if not self._replica.promotes_vm:
            return self._close()
        return [*self._close(), ReportEnd(text)] if ended and self.is_watched else []

    @property
    def _is_wanted(self) -> bool:
        return bool(self.attempt) and not self.failure and self._replica.may_ack_output

    def _advance(self) -> list[VmInstruction]:
        replica, phase = self._replica, self.phase
        if phase in (VmPhase.OPENING, VmPhase.CLOSING):
            return []
        if phase is VmPhase.NONE:
            if not (self._is_wanted and replica.session.acked and replica.committed == replica.session.acked):
                return []
            self.phase, self._vm_session = VmPhase.OPENING, self._session
            return [OpenVm()]
        usable = self._is_wanted and self._vm_session == self._session
        if replica.promotes_vm:
            return [*self._leave(VmPhase.PAUSED), PauseVm()] if phase is VmPhase.COMPARING and not usable else []
        obsolete = self.base != replica.session.replica_epoch
        if not usable or (phase is VmPhase.PAUSED and not obsolete):
            return self._close()
        if phase is VmPhase.ROLLING_BACK or (phase is VmPhase.COMPARING and not obsolete):
            return []
        out = self._leave(VmPhase.IDLE)
        if replica.pending:
            return out
        if obsolete or self.base is None:
            self.phase = VmPhase.ROLLING_BACK
            return [*out, RollBack()]
        self.phase = VmPhase.COMPARING
        return [StartComparison(self.base)]

    def _leave(self, phase: VmPhase) -> list[VmInstruction]:
        """Enter `phase`, in which the VM is not compared. Return StopComparison if it was being compared."""
        out: list[VmInstruction] = [StopComparison()] if self.phase is VmPhase.COMPARING else []
        self.phase, self.ready, self._divergence = phase, False, None
        return out

    def _close(self) -> list[VmInstruction]:
        self.base = None
        return [*self._leave(VmPhase.CLOSING), CloseVm()]
