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
    """Return the reply to a HANDOVER of `term` according to the ownership record, if any.

    The records are synced before a reply of DECLINED. An earlier process may have relinquished the guest without a
    sync, and a power failure would then make this host the owner again. If the sync fails, the reply is PENDING.
    """
    reply = handover.from_record(record, term, guest_here=guest_here)
    if reply and reply.outcome is messages.HandoverOutcome.DECLINED:
        try:
            records.sync()
        except StateError as error:
            return messages.HandoverReply(messages.HandoverOutcome.PENDING, Problem("record-unwritable", str(error)))
    return reply


class SwitchoverResponder:
    """Sends the outcome of a HANDOVER on the connection on which it arrived: a restarted secondary has no session."""

    def __init__(self, machine: SecondaryMachine, server: ReplicationServer) -> None:
        self._machine = machine
        self._server = server
        self._waiting: tuple[Peer, Header] | None = None  # the last HANDOVER, while its outcome is pending

    def on_handover(self, peer: Peer, header: Header) -> bool:
        """Reply to a HANDOVER, now and at each report(). Return False if the ownership record has to decide."""
        self._waiting = peer, header
        return self.report()

    def report(self) -> bool:
        """Send the current outcome to a primary that waits for it, and return whether there was one to send."""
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
