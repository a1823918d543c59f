"""A failover makes the old host's copy an ancestor only if the survivor has every confirmed write."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from checkpointd.ha.cluster_record import Cause, ClusterRecord, HostId, StoredRecord
from checkpointd.ha.ownership import Ownership, Side
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.peer_state import MAX_UNREACHABLE_NS
from tests.support.rigs.secondary_machine import DEAD, FENCED, RESTART, UUID, feed, hello, in_standby

if TYPE_CHECKING:
    from collections.abc import Sequence

VOUCH = ev.OutputMatched(1, 1, 2, 1)
RELEASED = ev.EngineLostReceived(1, True, "killed", 0)
RESTARTED = hello(2, first_epoch=5)
HISTORIES: dict[str, tuple[Sequence[ev.SecondaryEvent], bool]] = {
    "checkpoint": ([], True),
    "secondary VM": ([VOUCH], True),
    "disks of a lost VM": ([VOUCH, ev.SecondaryVmEnded("crash", has_disks=True)], True),
    "checkpoint behind a lost VM": ([VOUCH, ev.SecondaryVmEnded("crash")], False),
    # The supervisor releases the guest, but not its output.
    "stranded guest": ([ev.EngineLostReceived(1, False, "killed", 0)], True),
    "released guest": ([RELEASED], True),
    "released guest, new engine": ([RELEASED, RESTARTED], True),
    "stale": ([ev.Tick(0, MAX_UNREACHABLE_NS + 1)], False),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_failover_is_complete_only_with_all_confirmed_writes(history: str) -> None:
    secondary, (events, complete) = in_standby(), HISTORIES[history]
    feed(secondary, *events)
    feed(secondary, ev.Tick(RESTART // 2, secondary.peer.unreachable_ns or RESTART // 4))
    feed(secondary, ev.ProbeDone(secondary.failover.attempt, DEAD, 0))
    (step,) = feed(secondary, ev.FenceDone(secondary.failover.attempt, FENCED, 0))
    assert isinstance(step, ev.StoreTerm)
    assert step.complete == complete


@pytest.mark.parametrize("cause", [Cause.FAILOVER, Cause.FORCED])
@pytest.mark.parametrize("complete", [True, False])
def test_claim_inherits_generations_only_if_complete(complete: bool, cause: Cause) -> None:
    alpha, beta = HostId("alpha"), HostId("beta")
    stored = StoredRecord(beta, ClusterRecord(1, alpha, beta, Cause.STANDBY))
    standby = Ownership(UUID, 1, Side.PEER, Side.LOCAL, generations=("old",), cluster=stored)
    owner = standby.claimed(1, 7, complete=complete).adopted(beta, ClusterRecord(2, beta, None, cause), None)
    assert ("old" in owner.generations) == complete
    assert owner.relinquished().generations == ("old",)
