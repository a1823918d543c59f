"""What the secondary may hold in each state and failover step. Checked after every event."""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.daemon.states import SecondaryState
from checkpointd.secondary.machine.problems import invariant_violated
from checkpointd.secondary.machine.states import FailoverStep, MachineState
from checkpointd.util.problem import Problem


@dataclass(frozen=True, slots=True)
class StateConstraints:
    committed: bool | None = False  # whether an epoch must be committed; None: either
    pending: bool = False  # acked epochs may await their commit
    accepting: bool = False  # the session's epochs may be accepted


EMPTY = StateConstraints()
FULL_SYNC = StateConstraints(pending=True, accepting=True)
REPLICA = StateConstraints(committed=True, pending=True, accepting=True)
AUDITED = StateConstraints(committed=True, accepting=True)  # all acked epochs are committed; later ones are deferred
ONLY_COPY = StateConstraints(committed=True)  # the old guest is stopped
CLAIM_PENDING = StateConstraints(committed=None, pending=True)
GUEST = StateConstraints(committed=None)  # the replica became the guest, possibly in an earlier process

CONSTRAINTS = {
    (SecondaryState.WAITING, FailoverStep.NONE): EMPTY,
    (SecondaryState.SYNCING, FailoverStep.NONE): FULL_SYNC,
    (SecondaryState.STANDBY, FailoverStep.NONE): REPLICA,
    (SecondaryState.PROBING, FailoverStep.PROBING): REPLICA,
    (SecondaryState.PROBING, FailoverStep.FENCE_PENDING): REPLICA,
    (SecondaryState.ENGINE_LOST, FailoverStep.NONE): REPLICA,
    (SecondaryState.ENGINE_LOST, FailoverStep.PROBING): REPLICA,  # the supervisor is unreachable too
    (SecondaryState.FENCING, FailoverStep.FENCING): AUDITED,
    (SecondaryState.FENCING, FailoverStep.AWAITING_OVERRIDE): ONLY_COPY,  # the secondary VM has ended during the fence
    (SecondaryState.PEER_LOST, FailoverStep.NONE): REPLICA,
    (SecondaryState.CLAIMING, FailoverStep.FENCE_PENDING): CLAIM_PENDING,
    (SecondaryState.CLAIMING, FailoverStep.FENCING): ONLY_COPY,
    (SecondaryState.CLAIMING, FailoverStep.NONE): ONLY_COPY,  # the claim could not be stored
    (SecondaryState.CLAIMED, FailoverStep.NONE): StateConstraints(committed=None),  # an earlier process had the replica
    (SecondaryState.PROMOTING, FailoverStep.FENCED): ONLY_COPY,
    (SecondaryState.PROMOTING, FailoverStep.TERM_STORED): ONLY_COPY,
    (SecondaryState.PROMOTING, FailoverStep.RESUMED): EMPTY,  # the guest's data is outside this process
    (SecondaryState.ACTIVE, FailoverStep.NONE): GUEST,
    (SecondaryState.ENDED, FailoverStep.NONE): GUEST,
    (SecondaryState.INVALIDATED, FailoverStep.NONE): EMPTY,
    (SecondaryState.INVALIDATED, FailoverStep.FENCING): EMPTY,  # the guest has ended during the fence
    (SecondaryState.FAILED, FailoverStep.NONE): AUDITED,  # the fence has failed
    (SecondaryState.FAILED, FailoverStep.FENCE_PENDING): AUDITED,  # the retry waits for a later term to be stored
    (SecondaryState.FAILED, FailoverStep.AWAITING_OVERRIDE): ONLY_COPY,
    (SecondaryState.FAILED, FailoverStep.FENCED): ONLY_COPY,  # the term could not be stored
    (SecondaryState.FAILED, FailoverStep.TERM_STORED): ONLY_COPY,  # the guest could not be started
    (SecondaryState.FAILED, FailoverStep.RESUMED): EMPTY,
    (SecondaryState.FAILOVER_INTERRUPTED, FailoverStep.NONE): EMPTY,
}


def violation(machine: MachineState) -> Problem | None:
    """Return the first invariant that does not hold."""
    state, step, committed = machine.state, machine.failover.step, machine.committed
    allowed = CONSTRAINTS.get((state, step))
    if allowed is None:
        return invariant_violated(f"the failover is at {step.name} while the state is {state}")
    if allowed.committed is not None and allowed.committed != (committed is not None):
        return invariant_violated(f"the committed epoch is {committed} in {state} ({step.name})")
    if machine.pending and not allowed.pending:
        return invariant_violated(f"epochs {machine.pending} wait for their commit in {state} ({step.name})")
    if machine.accepts_epochs and not allowed.accepting:
        return invariant_violated(f"epochs are accepted in {state} ({step.name})")
    if (machine.session.output_acked or machine.session.vm_lost) and (committed is None or machine.pending):
        return invariant_violated(f"output depends on a secondary VM whose base is not the replica's epoch in {state}")
    if state is SecondaryState.ENGINE_LOST and not machine.peer.engine_lost:
        return invariant_violated(f"the engine is present in {state}")
    return None
