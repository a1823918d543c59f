"""The primary's states, the invariants of each state, and the output commit rule."""

from __future__ import annotations

from collections.abc import Mapping

from checkpointd.daemon.states import PrimaryState
from checkpointd.primary.machine.events import UnplugOutput
from checkpointd.util.problem import Problem

REPLICATING = (PrimaryState.SYNCING, PrimaryState.MIRRORED, PrimaryState.PROTECTED)  # parts are captured and sent
BELOW_PROTECTED = (PrimaryState.SYNCING, PrimaryState.MIRRORED)  # the replicating states that may have a sync
UP_TO_DATE = (PrimaryState.MIRRORED, PrimaryState.PROTECTED)  # the secondary has acked a recent epoch
INTERRUPTED = (PrimaryState.DISCONNECTED, PrimaryState.INVALIDATING)  # the session persists, but nothing is sent

# The required value of each fact in each state; "." allows either. The state machine checks this after every event.
_TABLE = {
    # The columns are the states, in the order of their definition.
    #                          conn sync mirr prot disc inval unprot handed stopping stopped
    "peer up":                ".    yes  yes  yes  no   yes   .      .      .        .",
    "invalidation pending":   "no   no   no   no   .    yes   no     no     no       no",
    "capture enabled":        "no   .    yes  yes  .    .     no     no     no       .",
    "parts in flight":        "no   .    .    .    .    .     no     no     no       .",
    "epoch acknowledged":     ".    .    yes  yes  .    .     .      .      .        .",
    "disk epochs":            ".    .    .    no   .    .     .      .      .        .",
    "replica may exist":      ".    .    yes  yes  .    .     no     .      .        .",
    "buffering, no replica":  "no   no   no   no   no   no    no     no     no       .",
    "shutdown pending":       "no   no   no   no   no   no    no     no     yes      no",
    "switchover pending":     "no   .    .    .    no   no    no     no     no       no",
}  # fmt: skip
FACTS = {
    fact: {state: cell == "yes" for state, cell in zip(PrimaryState, row.split(), strict=True) if cell != "."}
    for fact, row in _TABLE.items()
}
_REQUIRED = {state: {fact: row[state] for fact, row in FACTS.items() if state in row} for state in PrimaryState}


def violated_fact(state: PrimaryState, facts: Mapping[str, bool]) -> str | None:
    """Return the name of the first condition in `facts` that has the wrong value for `state`, or None."""
    for fact, required in _REQUIRED[state].items():
        if facts[fact] != required:
            return fact
    return None


class OutputCommit:
    """Tracks whether the guest's output is buffered, and whether buffering may end.

    Buffering may end only while no replica exists. Otherwise a failover could roll back state that clients have seen.
    """

    def __init__(self, *, buffering: bool, replicated: bool) -> None:
        """`buffering`: an earlier engine has left the output buffered. `replicated`: it may have left a replica."""
        self.buffering = buffering  # set by the first checkpoint that closes an output epoch, cleared by unplug()
        # A secondary may have a replica to fail over to. Set when an epoch is staged, because its ack may be lost.
        self.replicated = replicated or buffering

    def staged(self, *, closed: bool) -> None:
        """Record a staged checkpoint, after which a replica may exist. `closed`: it has closed an output epoch, so
        output is buffered from now on.
        """
        self.replicated = True
        self.buffering |= closed

    def assume_replicated(self) -> None:
        """Make the safe assumption: output is buffered, and a replica exists."""
        self.buffering = self.replicated = True

    def no_replica(self) -> None:
        """Record that the secondary has invalidated its replica, is powered off, or has restarted without one."""
        self.replicated = False

    def unplug(self, reason: Problem) -> UnplugOutput:
        """Return the instruction that ends buffering. Call no_replica() first."""
        assert not self.replicated, "output must stay buffered while a replica may exist"
        self.buffering = False
        return UnplugOutput(reason)
