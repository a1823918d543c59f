"""A failover makes the old host's copy an ancestor only if the survivor has every confirmed write."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.standby.old_guest import MAX_UNREACHABLE_NS
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.secondary.machine import events as ev
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCED,
    OVERRIDE,
    RESTART,
    UUID,
    Step,
    feed,
    hello,
    in_standby,
    pair,
)

STANDBY = Ownership(UUID, 1, copy=Copy.STALE, has_replica=True, generations=("old",))
OUTPUT_ACK = ev.OutputMatched(1, 1, 2, 1)
RUNNING = ev.EngineLostReceived(1, True, "killed", 0)
RESTARTED = hello(2, first_epoch=5)
HISTORIES: dict[str, tuple[Sequence[ev.SecondaryEvent], bool]] = {
    "checkpoint": ([], True),
    "secondary VM": ([OUTPUT_ACK], True),
    "disks of a lost VM": ([OUTPUT_ACK, ev.SecondaryVmEnded("crash", has_disks=True)], True),
    "checkpoint behind a lost VM": ([OUTPUT_ACK, ev.SecondaryVmEnded("crash")], False),
    # The supervisor resumes the guest, but releases no output.
    "stranded guest": ([ev.EngineLostReceived(1, False, "killed", 0)], True),
    "running guest": ([RUNNING], True),
    "running guest, new engine": ([RUNNING, RESTARTED], True),
    "stale": ([ev.Tick(0, MAX_UNREACHABLE_NS + 1)], False),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_failover_is_complete_only_with_all_confirmed_writes(history: str) -> None:
    secondary, (events, complete) = in_standby(), HISTORIES[history]
    feed(secondary, *events)
    timed_out = ev.Tick(RESTART // 2, secondary.peer.unreachable_ns or RESTART // 4)
    feed(secondary, timed_out)
    feed(secondary, ev.ProbeDone(pair(secondary).attempt, DEAD, 0))
    proof: list[Step] = [ev.FenceDone(2, FENCED, 0)] if complete else [OVERRIDE, timed_out]
    (claim,) = feed(secondary, *proof)
    assert isinstance(claim, ev.StoreClaim)
    record = claim.apply(STANDBY, "boot")
    assert ("old" in record.adopted(record.claim_record()).generations) == complete


@pytest.mark.parametrize("cause", [Cause.FAILOVER, Cause.FORCED])
@pytest.mark.parametrize("complete", [True, False])
def test_claim_inherits_generations_only_if_complete(complete: bool, cause: Cause) -> None:
    alpha, beta = HostId("alpha"), HostId("beta")
    standby = STANDBY.adopted_in_cluster(beta, TermRecord(1, alpha, beta, Cause.STANDBY), None)
    owner = ev.StoreClaim(1, 7, 8, complete=complete).apply(standby, "boot").adopted(TermRecord(2, beta, None, cause))
    assert ("old" in owner.generations) == complete
    assert owner.adopted(owner.relinquish_record()).generations == ("old",)
