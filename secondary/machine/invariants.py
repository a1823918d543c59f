"""The invariants of the secondary's state machine: which data each state may have. Checked after every event."""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.daemon.states import CLAIMS, SecondaryState
from checkpointd.ha.standby.record_writes import StoreClaim
from checkpointd.secondary.machine.problems import invariant_violated
from checkpointd.secondary.machine.states import MachineState
from checkpointd.util.problem import Problem


@dataclass(frozen=True, slots=True, kw_only=True)
class StateConstraints:
    committed: bool | None = False  # whether an epoch must be committed; None: either
    pending: bool = False  # acked epochs may await their commit
    accepting: bool = False  # the session's epochs may be accepted
    held: bool = False  # the arbiter may hold the machine


EMPTY = StateConstraints()
REPLICA = StateConstraints(committed=True, pending=True, accepting=True)
FINAL = StateConstraints(committed=None)  # the last acked epoch, unless an earlier process had the replica

CONSTRAINTS = {
    SecondaryState.WAITING: EMPTY,
    SecondaryState.SYNCING: StateConstraints(pending=True, accepting=True),
    SecondaryState.STANDBY: REPLICA,
    SecondaryState.ENGINE_LOST: REPLICA,
    SecondaryState.PEER_LOST: StateConstraints(committed=True, pending=True, accepting=True, held=True),
    SecondaryState.CLAIMING: StateConstraints(committed=None, pending=True),
    SecondaryState.CLAIMED: FINAL,
    SecondaryState.PROMOTING: FINAL,
    SecondaryState.FAILED: FINAL,
    SecondaryState.ACTIVE: FINAL,
    SecondaryState.ENDED: FINAL,
    SecondaryState.INVALIDATED: StateConstraints(held=True),  # the guest has ended during the hold
    SecondaryState.FAILOVER_INTERRUPTED: EMPTY,
}


def violation(machine: MachineState) -> Problem | None:
    """Return a problem that describes the first violated invariant, or None if all of them hold."""
    state, committed = machine.state, machine.committed
    allowed = CONSTRAINTS[state]
    if machine.held and not allowed.held:
        return invariant_violated(f"replies are held in {state}")
    if (machine.claim is not None) != (state in CLAIMS):
        return invariant_violated(f"the claim is {'set' if machine.claim else 'missing'} in {state}")
    if allowed.committed is not None and allowed.committed != (committed is not None):
        return invariant_violated(f"the committed epoch is {committed} in {state}")
    if machine.pending and (not allowed.pending or machine.held or isinstance(machine.writing, StoreClaim)):
        return invariant_violated(f"epochs {machine.pending} wait for their commit in {state}")
    if machine.accepts_epochs and not allowed.accepting:
        return invariant_violated(f"epochs are accepted in {state}")
    if (machine.session.output_acked or machine.session.vm_lost) and (committed is None or machine.pending):
        return invariant_violated(f"output depends on a secondary VM whose base is not the replica's epoch in {state}")
    return None
