"""Decides whether a guest's replica is kept after an internal error in its driver. Pure.

The failed state machine may have stopped in the middle of a transition. So each decision rests on the stored record.
The failed machine's state can forbid an action, but is never enough to permit one.
"""

from __future__ import annotations

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.secondary.machine.states import PROMOTED, MachineState
from checkpointd.wire.messages import Hello


def is_replica_current(failed: MachineState, record: Ownership, hello: Hello, intact_epoch: int | None) -> bool:
    """Return whether the replica is the last acked epoch, and no later term has superseded it. `hello` is that of the
    failed machine's last session. `intact_epoch` is the epoch in the replica's memory after all jobs have ended, or
    None if it has no complete epoch.
    """
    if intact_epoch is None or intact_epoch != failed.session.replica_epoch or failed.state in PROMOTED:
        return False
    if record.failover and record.failover.is_of(record):
        return record.failover.epoch == intact_epoch and not record.is_promotion_cancelled
    return not record.is_past(hello.arbiter, hello.term)


def may_be_failing_over(failed: MachineState) -> bool:
    """Return whether a job that the `failed` state machine has started may still fence, claim or start the guest."""
    return failed.held or failed.muted or failed.has_claimed or failed.writing is not None


def may_report_no_replica(record: Ownership, key: str, hello: Hello) -> bool:
    """Return whether the primary with the public `key` may be informed that the replica is dropped, which lets it
    release its output. In a pair, it may unless a fence, claim or promotion has begun in its term. In a cluster, it
    never may, because the guest could still be booted from this host's disks, which would then be outdated.
    """
    if arbiter_of(record).boots_from_disks:
        return False
    admitted = arbiter_of(record).admits(record, Sender(hello.arbiter, key, hello.term))
    first_free_term = record.term + 1 if record.promoted else record.term
    return admitted and record.failover is None and hello.term >= first_free_term
