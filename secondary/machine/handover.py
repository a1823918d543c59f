"""The reply to a HANDOVER. Pure.

The primary destroys its copy on RUNNING, and resumes it on DECLINED. So each needs proof, and all else is PENDING. The
reply depends only on stored or current state, so a restarted secondary returns no wrong one.
"""

from __future__ import annotations

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.secondary.machine.states import PROMOTED, MachineState
from checkpointd.wire.messages import HandoverOutcome, HandoverReply


def from_machine(machine: MachineState, term: int, epoch: int) -> HandoverReply | None:
    """Return the reply to the handover of `epoch` in `term`. None: this process neither has started the guest from that
    epoch nor can, so from_record() decides.
    """
    if machine.muted:
        return None
    if machine.state in PROMOTED and machine.term > term:
        return HandoverReply(HandoverOutcome.RUNNING)
    if machine.has_claimed or machine.held or machine.session.replica_epoch == epoch:
        return HandoverReply(HandoverOutcome.PENDING, machine.failure)
    return None


def from_record(record: Ownership, term: int, *, guest_here: bool | None) -> HandoverReply | None:
    """Return the reply of a secondary without a replica of the epoch. See StandbyArbiter.handover_reply()."""
    return arbiter_of(record).handover_reply(record, term, guest_here=guest_here)
