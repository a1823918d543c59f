"""What becomes of a guest's replica after an internal error in its driver. Pure.

The failed state machine may have stopped in the middle of a transition. So each decision needs the stored record, and
that machine can only object.
"""

from __future__ import annotations

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.secondary.machine.states import PROMOTED, MachineState
from checkpointd.wire.messages import Hello


def is_replica_current(failed: MachineState, record: Ownership, hello: Hello, intact_epoch: int | None) -> bool:
    """Return whether the replica is the last acked epoch, and no later term has superseded it. `hello`: of its last
    session. `intact_epoch`: what the image contains after all jobs have ended; None: no complete epoch.
    """
    if intact_epoch is None or intact_epoch != failed.session.replica_epoch or failed.state in PROMOTED:
        return False
    if record.failover and record.failover.is_of(record):
        return record.failover.epoch == intact_epoch and not record.is_promotion_cancelled
    return not record.is_past(hello.arbiter, hello.term)


def may_be_failing_over(failed: MachineState) -> bool:
    """Return whether a job of this machine may still fence, claim or start the guest."""
    return failed.held or failed.muted or failed.has_claimed or failed.writing is not None


def may_report_no_replica(record: Ownership, key: str, hello: Hello) -> bool:
    """Return whether the primary with this public key may release its output, provided that the replica is dropped. No
    fence, claim or promotion may have begun in its term. In a cluster, the disks may count as up to date, so the owner
    has to time out and begin another term.
    """
    if arbiter_of(record).boots_from_disks:
        return False
    admitted = arbiter_of(record).admits(record, Sender(hello.arbiter, key, hello.term))
    first_free_term = record.term + 1 if record.promoted else record.term
    return admitted and record.failover is None and hello.term >= first_free_term
