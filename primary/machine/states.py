"""The states of protection, and which facts have to hold in each of them."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from checkpointd.primary.machine.events import UnplugOutput

if TYPE_CHECKING:
    from collections.abc import Mapping


class PrimaryState(StrEnum):
    CONNECTING = "connecting"  # a new session was asked for, and no standby has taken it
    SYNCING = "syncing"  # the standby has no epoch of this session, or its last one is old
    PROTECTED = "protected"  # the standby can run the guest from a recent epoch
    HOLDING = "holding"  # the standby is silent, acks nothing, or drops its replica: nothing is sent; output stays held
    UNPROTECTED = (
        "unprotected"  # the standby is proved gone, and the guest runs on without one (--on-peer-loss continue)
    )
    RETIRING = "retiring"  # the engine ends, and has told the standby to drop its replica
    OVER = "over"


REPLICATING = (
    PrimaryState.SYNCING,
    PrimaryState.PROTECTED,
)  # the states in which parts are staged and shipped; the standby is heard

# What is so in each state; "." stands for either. The state machine checks this after every event.
#                                         connecting syncing protected holding unprotected retiring over
_TABLE = {
    "the standby is heard":              ".          yes     yes       .       .           .        .",
    "the standby drops its replica":     "no         no      no        .       no          no       no",
    "parts may be staged":               "no         .       yes       .       no          no       .",
    "parts are in flight":               "no         .       .         .       no          no       .",
    "an epoch of the session is acked":  ".          .       yes       .       .           .        .",
    "a standby may have a replica":      ".          .       yes       .       no          .        .",
    "output is held without a replica":  "no         no      no        no      no          no       .",
    "the last word is said":             "no         no      no        no      no          yes      no",
}  # fmt: skip
FACTS = {
    fact: {state: word == "yes" for state, word in zip(PrimaryState, row.split(), strict=True) if word != "."}
    for fact, row in _TABLE.items()
}


def contradiction(state: PrimaryState, facts: Mapping[str, bool]) -> str:
    """Return the first of `facts` that cannot be so in this state, as text; "" if there is none."""
    for fact, so in facts.items():
        if FACTS[fact].get(state, so) != so:
            return f"{fact}: {'yes' if so else 'no'}, in state {state}"
    return ""


# -------------------------------------------------------------------- held_output
# Knows whether the guest's output is held, and whether all of it may open. (Pure.)


class OutputCommit:
    """The guest's output, which is held until its epoch is acked.

    All of it may open only while no standby has a replica. Otherwise a failover would take back what the guest's users
    have seen.
    """

    def __init__(self, *, shut: bool, replicated: bool) -> None:
        """`shut`: an earlier engine left the output held. `replicated`: that engine may have left a replica."""
        # Packets are held until their epoch is acked. Set by the first pause that closes the output, cleared by open().
        self.shut = shut
        # A standby may have a replica, and would start it if this engine fell silent. Set by the first whole epoch,
        # whose ack may be lost; cleared by no_replica().
        self.replicated = replicated or shut

    def staged(self, *, closed: bool) -> None:
        """Note that a whole epoch is on its way to the standby. `closed`: its pause has closed the output."""
        self.replicated = True
        self.shut |= closed

    def distrust(self) -> None:
        """Assume that output is held and that a standby has a replica. This is the safe assumption."""
        self.shut = self.replicated = True

    def no_replica(self) -> None:
        """Note that no standby has a replica: each one that had it has dropped it, is proved gone, or has begun a new
        life without any.
        """
        self.replicated = False

    def open(self, why: str) -> UnplugOutput:
        """Return the instruction to let all output out. Call no_replica() first."""
        assert not self.replicated, "a standby may have a replica, and would take back what now leaves"
        self.shut = False
        return UnplugOutput(why)
