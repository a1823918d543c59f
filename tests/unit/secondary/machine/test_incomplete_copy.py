"""A failover makes the old host's copy an ancestor only if the survivor has every confirmed write."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.secondary.guest.fencer import Fencer, store_claim
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.peer_state import MAX_UNREACHABLE_NS
from checkpointd.util.clock import Clock
from tests.support.rigs.secondary_machine import DEAD, FENCED, RESTART, UUID, feed, hello, in_standby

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
def test_failover_is_complete_only_with_all_confirmed_writes(history: str, tmp_path: Path) -> None:
    secondary, (events, complete) = in_standby(), HISTORIES[history]
    feed(secondary, *events)
    feed(secondary, ev.Tick(RESTART // 2, secondary.peer.unreachable_ns or RESTART // 4))
    feed(secondary, ev.ProbeDone(secondary.failover.attempt, DEAD, 0))
    (step,) = feed(secondary, ev.FenceDone(secondary.failover.attempt, FENCED, 0))
    assert isinstance(step, ev.StoreTerm)
    records = OwnershipStore(tmp_path)
    records.update(UUID, lambda _: STANDBY)
    Fencer(UUID, FailoverLog(records), Mock(), 1, Clock()).store_term(step)
    assert ("old" in records.load(UUID).generations) == complete


@pytest.mark.parametrize("cause", [Cause.FAILOVER, Cause.FORCED])
@pytest.mark.parametrize("complete", [True, False])
def test_claim_inherits_generations_only_if_complete(complete: bool, cause: Cause, tmp_path: Path) -> None:
    alpha, beta = HostId("alpha"), HostId("beta")
    records = OwnershipStore(tmp_path)
    records.update(UUID, lambda _: STANDBY.adopted_in_cluster(beta, TermRecord(1, alpha, beta, Cause.STANDBY), None))
    store_claim(records, UUID, ev.StoreClaim(1, 7, 8, complete=complete))
    owner = records.load(UUID).adopted_in_cluster(beta, TermRecord(2, beta, None, cause), None)
    assert ("old" in owner.generations) == complete
    assert owner.adopted(owner.relinquish_record()).generations == ("old",)
