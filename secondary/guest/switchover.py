"""Answers a primary's SWITCHOVER_REQUEST and HANDOVER for one guest. Runs on the server thread."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from checkpointd.daemon.background import BackgroundCall
from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.guest.context import ServerLink
from checkpointd.secondary.machine import SecondaryMachine, SecondaryState, handover, problems
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import Header
from checkpointd.wire.server import Peer

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore

log = logging.getLogger(__name__)


def reply_from_record(
    records: OwnershipStore, record: Ownership, term: int, *, guest_here: bool | None
) -> messages.HandoverReply:
    """Return handover.from_record(), but DECLINED only after a sync. An earlier process may have relinquished the guest
    without one, and a power failure would then make this host the owner again.
    """
    reply = handover.from_record(record, term, guest_here=guest_here)
    if reply.outcome is messages.HandoverOutcome.DECLINED:
        try:
            records.sync()
        except StateError as error:
            return messages.HandoverReply(messages.HandoverOutcome.PENDING, Problem("record-unwritable", str(error)))
    return reply


class SwitchoverResponder:
    """Replies on the connection of the request, because a restarted secondary has no session."""

    def __init__(self, name: str, machine: SecondaryMachine, link: ServerLink) -> None:
        """`name`: of the thread for the readiness check."""
        self._machine = machine
        self._link = link
        self._check = BackgroundCall(name)
        self._waiting: tuple[Peer, Header] | None = None  # the last HANDOVER, while its outcome is pending

    def check_ready(
        self, check: Callable[[], Problem | None], send: Callable[[messages.SwitchoverReply], None]
    ) -> None:
        """Run `check`, which may hang, and then `send` the reply. A request that is repeated meanwhile is ignored."""

        def run() -> None:
            try:
                problem = check()
            except Exception as error:  # the check changes nothing, so only the switchover fails
                problem = problems.internal_error(error)
                log.exception("The switchover is declined. %s", problem)
            self._link.post(lambda: send(messages.SwitchoverReply(problem or self._state_problem())))

        self._check.start(run)

    def _state_problem(self) -> Problem | None:
        machine = self._machine
        if machine.state is SecondaryState.STANDBY and machine.accepts_epochs:
            return None
        return machine.reason or problems.HANDOVER_WITHOUT_REPLICA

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
        self._link.send(peer, reply, session=header.session, term=header.term)
        return True
