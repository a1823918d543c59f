"""Ends the standby of a guest when the secondary ends, and drops no replica that may be the only copy."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine.states import FailoverStep

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.guest.status import GuestReporter
    from checkpointd.secondary.machine import SecondaryMachine

log = logging.getLogger(__name__)

# ns; a primary is asked again after this time, because a question may be lost with its connection.
ASK_NS = 500_000_000


def at_end(machine: SecondaryMachine) -> str:
    """Return the text that tells people why this guest keeps the process from ending, or what it leaves to the next
    process; "": neither.
    """
    if machine.takeover.step is FailoverStep.RESUMED:
        return (
            "not waited for, though nobody runs this guest yet; the next start of this secondary goes on with it, "
            f"but not if this host is started anew first: {machine.reason}"
        )
    if machine.owes_answer:
        return "ending once its primary has let the replica go, or runs the guest no more and it runs here"
    if not machine.owes_guest:
        return ""
    epoch = machine.session.replica_epoch
    if machine.state is SecondaryState.FENCING:
        why = "its old guest is being stopped"
    elif machine.unproved:
        why = (
            f"its old host is silent, so that epoch {epoch} may be all there is. Mend the fence, or see "
            "that the host is off and run `checkpointd failover GUEST --force`, which starts the guest within a "
            f"second: {machine.reason}"
        )
    elif machine.state is SecondaryState.PROMOTING:
        why = f"it is being started from epoch {epoch}"
    else:
        why = (
            f"its old guest is stopped, and epoch {epoch} is here alone; mend this, and it is started within a second: "
            f"{machine.reason}"
        )
    return f"not ending yet: {why}. To drop this copy, run `checkpointd discard GUEST`"


class Parting:
    """Decides for one guest when the secondary may end, once an operator or systemd wants that.

    The secondary first asks the guest's primary to let the replica go. A primary that is heard answers with INVALIDATE
    and lets its guest's output out. Its guest is unprotected until the next secondary is there. This process stays
    until its answer to the INVALIDATE has arrived.
    """

    def __init__(self, machine: SecondaryMachine, story: GuestReporter, ask: Callable[[int], object]) -> None:
        """`ask` sends that question to the primary, and gets the number of the session."""
        self._machine = machine
        self._story = story
        self._ask = ask
        self._ask_at = 0  # ns; when the primary is asked again. 0: it was never asked
        self.told: set[SecondaryState] = set()  # states for which the log already says what the end waits for
        # The primary has said HELLO again after its INVALIDATE, so it has heard the answer. The service sets it.
        self.followed = False

    def may_end(self, now_ns: int, *, is_over: bool, ask: bool) -> bool:
        """Return whether the process may end now, as far as this guest is concerned. If the primary still counts on the
        replica, ask it to let the replica go.

        `is_over`: the replica was given up, and the guest's primary is silent. `ask`: the primary may be asked now.
        """
        machine = self._machine
        waits_for = at_end(machine)
        if waits_for and machine.state not in self.told:
            self.told.add(machine.state)
            log.log(logging.ERROR if machine.owes_guest else logging.INFO, "%s: %s", self._story.called, waits_for)
        if ask and machine.owes_answer and now_ns >= self._ask_at:
            assert machine.session.number is not None, "somebody's replica is here"
            self._ask_at = now_ns + ASK_NS
            self._ask(machine.session.number)
        parted = machine.state is not SecondaryState.INVALIDATED or not self._ask_at or self.followed or is_over
        return parted and not (machine.owes_guest or machine.owes_answer)
