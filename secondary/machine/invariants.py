"""A table of what a standby may have in each state, at each step of its takeover. Checked after every event."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.secondary.machine.states import FailoverStep, SecondaryState

if TYPE_CHECKING:
    from checkpointd.secondary.machine.machine import SecondaryMachine


@dataclass(frozen=True, slots=True)
class Holds:
    """What a standby may have in one state, at one step."""

    committed: bool | None = False  # an epoch is committed; None: or it was in an earlier process
    pending: bool = False  # acked epochs may wait for their commit
    taking: bool = False  # epochs of the session may be accepted


NOTHING = Holds()
FIRST_COPY = Holds(pending=True, taking=True)
REPLICA = Holds(committed=True, pending=True, taking=True)
AUDITED = Holds(committed=True, taking=True)  # every acked epoch is committed; later ones wait for the fence
ALONE = Holds(committed=True)  # the old guest is stopped
GUEST = Holds(committed=None)  # the replica became the guest

HOLDS = {
    (SecondaryState.WAITING, FailoverStep.NONE): NOTHING,
    (SecondaryState.SYNCING, FailoverStep.NONE): FIRST_COPY,
    (SecondaryState.STANDBY, FailoverStep.NONE): REPLICA,
    (SecondaryState.PROBING, FailoverStep.PROBING): REPLICA,
    (SecondaryState.PROBING, FailoverStep.FENCE_WANTED): REPLICA,
    (SecondaryState.ENGINE_LOST, FailoverStep.NONE): REPLICA,
    (SecondaryState.ENGINE_LOST, FailoverStep.PROBING): REPLICA,  # nobody on its host is heard any more
    (SecondaryState.FENCING, FailoverStep.FENCING): AUDITED,
    (SecondaryState.PROMOTING, FailoverStep.FENCED): ALONE,
    (SecondaryState.PROMOTING, FailoverStep.TERM_TAKEN): ALONE,
    (SecondaryState.PROMOTING, FailoverStep.RESUMED): NOTHING,  # what there is of the guest is not in this process
    (SecondaryState.ACTIVE, FailoverStep.NONE): GUEST,
    (SecondaryState.ENDED, FailoverStep.NONE): GUEST,
    (SecondaryState.INVALIDATED, FailoverStep.NONE): NOTHING,
    (SecondaryState.INVALIDATED, FailoverStep.FENCING): NOTHING,  # the guest has ended under a fence that is under way
    (SecondaryState.FAILED, FailoverStep.NONE): AUDITED,  # the fence has failed
    (SecondaryState.FAILED, FailoverStep.FENCE_WANTED): AUDITED,  # and the next one waits for a later term to be stored
    (SecondaryState.FAILED, FailoverStep.FENCED): ALONE,  # the term could not be stored
    (SecondaryState.FAILED, FailoverStep.TERM_TAKEN): ALONE,  # the guest could not be started
    (SecondaryState.FAILED, FailoverStep.RESUMED): NOTHING,
    (SecondaryState.FAILOVER_INTERRUPTED, FailoverStep.NONE): NOTHING,
}


def broken(standby: SecondaryMachine) -> str:
    """Say which invariant does not hold; "": all do."""
    step, committed, pending = standby.takeover.step, standby.committed, standby.pending
    holds = HOLDS.get((standby.state, step))
    if holds is None:
        return f"a takeover is at {step.name} while the state is {standby.state}"
    if holds.committed is not None and holds.committed != (committed is not None):
        return f"the committed epoch is {committed} in {standby.state} ({step.name})"
    if pending and not holds.pending:
        return f"epochs {pending} wait for their commit in {standby.state} ({step.name})"
    if standby.taking and not holds.taking:
        return f"epochs of the session are taken in {standby.state} ({step.name})"
    if standby.state is SecondaryState.ENGINE_LOST and not standby.old.engine_gone:
        return "nobody said that the engine is lost"
    return ""
