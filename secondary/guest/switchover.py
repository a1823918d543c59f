"""Answers a primary's HANDOVER for one guest. Runs on the server thread."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.machine import SecondaryMachine, handover
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import Header
from checkpointd.wire.server import Peer, ReplicationServer

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore


def reply_from_record(
    records: OwnershipStore, record: Ownership, term: int, *, guest_here: bool | None
) -> messages.HandoverReply | None:
    """Return the reply to a HANDOVER of `term` according to the ownership record. Return None in a cluster, where etcd
    shows the result. `guest_here`: the guest runs on this host; None: unknown.

    Before a reply of DECLINED, the records are synced, so that a power failure cannot make this host the owner again
    after it has relinquished the guest. If the sync fails, the reply is PENDING.
    """
    reply = handover.from_record(record, term, guest_here=guest_here)
    if reply and reply.outcome is messages.HandoverOutcome.DECLINED:
        try:
            records.sync()
        except StateError as error:
            return messages.HandoverReply(messages.HandoverOutcome.PENDING, Problem("record-unwritable", str(error)))
    return reply


class SwitchoverResponder:
    """Replies to a primary's HANDOVER with the outcome of the switchover. It uses the connection on which the HANDOVER
    arrived, because a restarted secondary has no session.
    """

    def __init__(self, machine: SecondaryMachine, server: ReplicationServer) -> None:
        self._machine = machine
        self._server = server
        self._waiting: tuple[Peer, Header] | None = None  # the last HANDOVER, while its outcome is pending

    def on_handover(self, peer: Peer, header: Header) -> bool:
        """Reply to a HANDOVER with the switchover's outcome, now and at each later report(). Return False if the state
        machine has no outcome, so that the caller has to reply from the ownership record.
        """
        self._waiting = peer, header
        return self.report()

    def report(self) -> bool:
        """Send a switchover's outcome so far to the primary that has sent HANDOVER. Return whether one was sent."""
        if self._waiting is None:
            return False
        peer, header = self._waiting
        reply = handover.from_machine(self._machine, header.term, header.epoch)
        if reply is None or reply.outcome is messages.HandoverOutcome.RUNNING:
            self._waiting = None
        if reply is None:
            return False
        if reply.outcome is messages.HandoverOutcome.RUNNING:
            failpoints.point("secondary.before-handover-reply")
        self._server.send(peer, reply, session=header.session, term=header.term)
        return True
