"""Which replica survives an internal error, and what its next state machine does with it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership
from checkpointd.ha.term import Cause, TermRecord, host_id
from checkpointd.secondary.machine import SecondaryMachine, recovery
from checkpointd.secondary.machine import events as ev
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import Hello
from tests.support.examples.records import failed_over, promoting
from tests.support.rigs.secondary import INFO, SEED
from tests.support.rigs.secondary_machine import POLICY, UUID, committed, feed, final, hello, of_kind, timeout

CAUSE = Problem("internal-error", "A bug.")
PAIR = Ownership(UUID).in_term(1)
FENCING = replace(PAIR, failover=FailoverRecord(UUID, "g", "a", 2, 1, FailoverPhase.FENCING, "boot"))
FENCED = replace(PAIR, failover=FailoverRecord(UUID, "g", "a", 2, 1, FailoverPhase.RESTORING, "boot", "it is off"))
PAIRED = TermRecord(1, host_id("key"), "b", Cause.STANDBY)
STANDBY = Ownership(UUID).adopted_in_cluster("b", PAIRED, None)
CLAIMED = STANDBY.claimed(1, 1)
WON = CLAIMED.adopted_in_cluster("b", PAIRED.next("b", None, Cause.FAILOVER), None)
REPLACED = STANDBY.adopted_in_cluster("b", PAIRED.next(PAIRED.owner, None, Cause.STANDBY), None)


def standby(*events: ev.SecondaryEvent) -> SecondaryMachine:
    machine = SecondaryMachine(POLICY, PAIR)
    feed(machine, hello(), final(1), committed(1), *events)
    return machine


def successor(failed: SecondaryMachine, record: Ownership) -> SecondaryMachine:
    machine = SecondaryMachine(POLICY, record)
    machine.inherit(failed, record, CAUSE)
    return machine


@pytest.mark.parametrize(
    ("record", "managed", "kept", "releases_output"),
    [
        (PAIR, False, True, True),
        (FENCING, False, True, False),
        (FENCED, False, True, False),
        (promoting(FENCED, 2), False, True, False),
        (failed_over(PAIR, 2), False, False, False),
        (PAIR.in_term(2), False, False, False),
        (STANDBY, False, False, False),
        (PAIR, True, False, False),
        (STANDBY, True, True, False),
        (CLAIMED, True, True, False),
        (WON, True, True, False),
        (WON.promotion_cancelled(), True, False, False),
        (REPLACED, True, False, False),
    ],
)
def test_record_decides_about_replica_and_output(
    record: Ownership, managed: bool, kept: bool, releases_output: bool
) -> None:
    message = Hello(
        1, 1, INFO, 1, SEED, b"", 1, resume=False, arbiter=ArbiterKind.CLUSTER if managed else ArbiterKind.PAIR
    )
    assert recovery.is_replica_current(standby(), record, message, 1) == kept
    assert not recovery.is_replica_current(standby(), record, message, None)
    assert not recovery.is_replica_current(standby(final(2)), record, message, 1)
    assert recovery.may_report_no_replica(record, "key", message) == releases_output


@pytest.mark.parametrize("record", [PAIR, FENCING, STANDBY])
def test_successor_of_undecided_failover_neither_acks_nor_fences_nor_claims(record: Ownership) -> None:
    machine = successor(standby(), record)
    events = (final(2), timeout(), timeout(), ev.ClaimRequested(1))
    assert {type(step) for event in events for step in machine.handle(event)} <= {ev.Alarm}
    assert machine.can_force


@pytest.mark.parametrize(
    ("events", "merges", "complete"),
    [
        ([], False, True),
        ([ev.OutputMatched(1, 1, 2, 1)], True, True),
        ([ev.OutputMatched(1, 1, 2, 1), ev.SecondaryVmEnded("it has crashed", has_disks=True)], True, True),
        ([ev.EngineLostReceived(1, True, "", 0)], False, True),  # the supervisor keeps the output blocked
    ],
)
def test_successor_after_fence_keeps_what_clients_may_have_seen(
    events: list[ev.SecondaryEvent], merges: bool, complete: bool
) -> None:
    (step,) = of_kind(ev.StoreClaim, successor(standby(*events), FENCED).handle(timeout()))
    assert isinstance(step, ev.StoreClaim)
    assert (step.secondary_vm, step.complete) == (merges, complete)


def test_successor_reports_the_defect_that_blocks_its_stored_claim() -> None:
    failed = standby(ev.OutputMatched(1, 1, 2, 1), ev.SecondaryVmEnded("it has crashed", has_disks=False))
    machine = successor(failed, PAIR.claimed(1, 1, proof="an operator has confirmed it", complete=False))
    assert machine.handle(timeout()) == []
    assert machine.reason == machine.defect
    assert of_kind(ev.AdoptRecord, machine.handle(ev.OverrideRequested()))
