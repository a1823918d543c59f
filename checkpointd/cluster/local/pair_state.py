"""One host's record of a guest that `checkpointd protect` is about to add to the cluster."""

from __future__ import annotations

import shlex

from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.requests import PairState
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem


def pair_state(record: Ownership) -> PairState:
    """Describe the guest of `record`."""
    return PairState(term=record.term, managed=record.arbiter is ArbiterKind.CLUSTER, obstacle=_obstacle(record))


def _obstacle(record: Ownership) -> Problem | None:
    name = record.display_name
    hint = (
        "Make sure that no other host runs it or can start it. Then run "
        f"`checkpointd standalone {shlex.quote(name)} --force` on its host."
    )
    if record.conflict:
        return record.conflict
    if record.copy is not Copy.CURRENT:
        return Problem("not-owner", f"By its ownership record, this host may not be the owner of {name}.", hint)
    if record.replicated:
        return Problem("possible-replica", f"A former secondary may still have a replica of {name}.", hint)
    return None
