"""Ownership records that take several transitions to reach."""

from __future__ import annotations

from dataclasses import replace

from checkpointd.ha.ownership import Ownership


def promoting(record: Ownership, term: int, epoch: int = 1) -> Ownership:
    """Return the record of a pair's secondary that has fenced its primary and adopted `term`."""
    claim = record.claimed(term - 1, epoch, proof="fenced")
    return claim.adopted(claim.claim_record())


def failed_over(record: Ownership, term: int) -> Ownership:
    """Return that record once the guest runs."""
    return replace(promoting(record, term), failover=None)
