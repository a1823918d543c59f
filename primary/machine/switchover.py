"""The progress of a switchover on the primary, from the operator's request until the handover. Pure; times are ns."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from checkpointd.primary.machine.events import SendHandover, SendSwitchoverRequest

# ns; time limit for the secondary to confirm that it is ready. It replies only after its first readiness check, which
# runs the toolstack. The guest runs meanwhile.
READY_TIMEOUT_NS: Final = 30_000_000_000


class SwitchoverStep(Enum):
    PREPARING = auto()  # the secondary has not confirmed yet that it can start the guest
    CAPTURING = auto()  # the next checkpoint is the last one. It starts when no part is in flight
    SENDING = auto()  # the guest stays suspended, and the last epoch is not acked yet
    STORING = auto()  # the last epoch is acked, and StoreHandover has been issued


@dataclass(slots=True)
class PendingSwitchover:
    """A switchover that can still be cancelled without the secondary's consent. Only in the state `protected`."""

    request: SendSwitchoverRequest
    deadline: int  # of the current step
    step: SwitchoverStep = SwitchoverStep.PREPARING
    sent_ns: int = 0  # when the request was last sent
    stopped_ns: int = 0  # from SENDING on: when the guest was suspended

    @property
    def guest_stopped(self) -> bool:
        return self.step in (SwitchoverStep.SENDING, SwitchoverStep.STORING)


@dataclass(slots=True)
class PendingHandover:
    """A stored handover. Only the secondary's reply or an operator's override ends it, and never a timeout."""

    request: SendHandover
    stopped_ns: int | None = None  # when the guest was suspended; None: by an earlier engine
    sent_ns: int = 0  # when the request was last sent
