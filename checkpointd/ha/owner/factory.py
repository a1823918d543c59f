"""Chooses the arbiter of a primary, and of its supervisor."""

from __future__ import annotations

from checkpointd.ha.owner.arbiter import OwnerArbiter
from checkpointd.ha.owner.cluster import ClusterOwnerArbiter
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.util.domain_info import ArbiterKind


def owner_arbiter(kind: ArbiterKind, term: int, fence_delay_ns: int | None = None) -> OwnerArbiter:
    """Return the arbiter for a primary, by the `kind` of arbiter and the `term` in the guest's record at its start.

    `fence_delay_ns`: in a pair, how long after its last message the secondary is fenced; None: never.
    """
    return PairOwnerArbiter(fence_delay_ns) if kind is ArbiterKind.PAIR else ClusterOwnerArbiter(term)
