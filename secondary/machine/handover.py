"""The reply to a HANDOVER in a pair. Pure.

The primary destroys its copy on RUNNING, and resumes it on DECLINED. So each needs proof, and all else is PENDING. The
reply depends only on stored or current state, so a restarted secondary returns no wrong one.
"""

from __future__ import annotations

from checkpointd.daemon.states import SecondaryState
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.secondary.machine import problems
from checkpointd.secondary.machine.states import PROMOTED, FailoverStep, MachineState
from checkpointd.wire.messages import HandoverOutcome, HandoverReply


def from_machine(machine: MachineState, term: int, epoch: int) -> HandoverReply | None:
    """Return the reply to the handover of `epoch` in `term`. None: this process neither has started the guest from that
    epoch nor can, so from_record() decides.
    """
    if machine.state in PROMOTED and machine.term > term:
        return HandoverReply(HandoverOutcome.RUNNING)
    in_progress = machine.failover.is_fenced or machine.failover.step is FailoverStep.FENCING
    if in_progress or machine.session.replica_epoch == epoch:
        return HandoverReply(
            HandoverOutcome.PENDING, machine.reason if machine.state is SecondaryState.FAILED else None
        )
    return None


def from_record(record: Ownership, term: int, *, guest_here: bool | None) -> HandoverReply:
    """Return the reply of a secondary without a replica of the epoch. `guest_here`: this host runs the guest, other
    than in a prepared domain; None: not known.
    """
    if record.copy is Copy.STALE and not record.has_claim and guest_here is False:
        return HandoverReply(HandoverOutcome.DECLINED, problems.HANDOVER_WITHOUT_REPLICA)
    if record.copy is Copy.CURRENT and record.term > term and guest_here:  # an operator has booted it from the disks
        return HandoverReply(HandoverOutcome.RUNNING)
    return HandoverReply(HandoverOutcome.PENDING, problems.HANDOVER_UNDECIDED)
