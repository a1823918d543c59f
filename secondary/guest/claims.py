"""Stores the claim of a cluster's standby, and an operator's override of it (ha/term.py)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.ha import permits
from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore


def store_claim(
    records: OwnershipStore, uuid: str, step: ev.StoreClaim, check: Callable[[], Problem | None]
) -> Problem | None:
    """Store the claim, unless `check` finds that the guest could not start. The disks must be synced. Blocks."""

    def claimed(record: Ownership) -> Ownership:
        record = replace(record, next_epoch=max(record.next_epoch, step.next_epoch))
        return record.claimed(step.term, step.epoch, boot_id(), complete=step.complete)

    try:
        failpoints.point("secondary.before-claim")
        if problem := check():
            return problem
        records.update(uuid, claimed)
        failpoints.point("secondary.after-claim")
    except CheckpointdError as error:
        return Problem("claim-failed", str(error))
    return None


def store_override(records: OwnershipStore, run_dir: Path, uuid: str, term: int) -> Problem | None:
    """Make this host the owner without etcd, unless its claim in `term` has been resolved meanwhile. Blocks."""

    def forced(record: Ownership) -> Ownership:
        return record.adopted(record.override_record()) if record.has_claim and record.term == term else record

    try:
        permits.update(records, run_dir, uuid, forced)
    except CheckpointdError as error:
        return Problem("override-failed", str(error), "Then repeat `checkpointd failover GUEST --force`.")
    return None
