"""The progress of a switchover on the primary, from its request until the handover. Pure; times are ns."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from checkpointd.primary.machine.events import SendHandover, SendSwitchoverRequest
    from checkpointd.util.fitness import Fault

# ns; time limit for the secondary to confirm that it is ready. It replies only after its first readiness check, which
# runs the toolstack. The guest runs meanwhile.
READY_TIMEOUT_NS: Final = 30_000_000_000


class SwitchoverStep(Enum):
    PREPARING = auto()  # the secondary has not confirmed yet that it can start the guest
    CAPTURING = auto()  # once no part is in flight, the last checkpoint starts, if there is one
    SENDING = auto()  # the guest stays suspended, and the last epoch is not acked yet
    STORING = auto()  # the last epoch is acked, and StoreHandover has been issued


@dataclass(slots=True)
class PendingSwitchover:
    """A switchover that can still be cancelled without the secondary's consent."""

    request: SendSwitchoverRequest
    deadline: int  # of the current step
    fault: Fault | None = None  # the cause of a yield; None: an operator or the agent has requested it
    last_checkpoint: bool = True  # False: the secondary continues from what it has acknowledged, as in a failover
    step: SwitchoverStep = SwitchoverStep.PREPARING
    sent_ns: int = 0  # when the request was last sent
    stopped_ns: int = 0  # from SENDING on: when the guest was stopped

    @property
    def guest_stopped(self) -> bool:
        return self.last_checkpoint and self.step in (SwitchoverStep.SENDING, SwitchoverStep.STORING)

    @property
    def ends_capture(self) -> bool:
        """Whether no further part may be captured."""
        return self.guest_stopped if self.last_checkpoint else self.step is not SwitchoverStep.PREPARING


@dataclass(slots=True)
class PendingHandover:
    """A stored handover. Only the secondary's reply or an operator's override ends it, and never a timeout."""

    request: SendHandover
    stopped_ns: int | None = None  # when the guest was suspended; None: by an earlier engine
    sent_ns: int = 0  # when the request was last sent
