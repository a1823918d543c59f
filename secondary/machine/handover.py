"""Selects the secondary's reply to the HANDOVER message of a switchover. Pure.

The primary destroys its copy of the guest on RUNNING, and resumes it on DECLINED. So each of these replies needs proof,
and without proof the reply is PENDING. The reply depends only on stored or current state, so it is correct after a
restart of the secondary too.
"""

from __future__ import annotations

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.secondary.machine.states import PROMOTED, MachineState
from checkpointd.wire.messages import HandoverOutcome, HandoverReply


def from_machine(machine: MachineState, term: int, epoch: int) -> HandoverReply | None:
    """Return the reply to a HANDOVER of `epoch` in `term`: RUNNING once the guest was started here, or PENDING while it
    may still be. Otherwise return None, also if the arbiter forbids all replies, as after a cluster's claim.
    """
    if machine.muted:
        return None
    if machine.state in PROMOTED and machine.term > term:
        return HandoverReply(HandoverOutcome.RUNNING)
    if machine.has_claimed or machine.held or machine.session.replica_epoch == epoch:
        return HandoverReply(HandoverOutcome.PENDING, machine.failure)
    return None


def from_record(record: Ownership, term: int, *, guest_here: bool | None) -> HandoverReply | None:
    """Return the reply to a HANDOVER of `term` according to the ownership record, when this host has no replica of its
    epoch. In a cluster there is no reply. `guest_here`: the guest runs on this host; None: unknown.
    """
    return arbiter_of(record).handover_reply(record, term, guest_here=guest_here)
