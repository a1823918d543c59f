"""The secondary's machine in a session with disk epochs."""

from __future__ import annotations

import pytest

from checkpointd.ha.standby.arbiter import ProbePeer
from checkpointd.secondary.machine import SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import MemoryReport
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCED,
    committed,
    feed,
    final,
    hello,
    machine,
    of_kind,
    timeout,
    win_claim,
)

NO_SPACE = Problem("replica-unavailable", "There is no space.")


def disk_epoch(epoch: int, **more) -> ev.PartComplete:
    return ev.PartComplete(1, epoch, 0, final=True, has_memory=False, **more)


def mirrored() -> SecondaryMachine:
    secondary = machine()
    feed(secondary, hello(mirrors=True), disk_epoch(1), committed(1))
    return secondary


def protected() -> SecondaryMachine:
    secondary = mirrored()
    feed(secondary, ev.MemoryRequested(1, 1, True), ev.MemoryOpened(1, MemoryReport(1)), final(2), committed(2))
    return secondary


def starts_with_memory(secondary: SecondaryMachine) -> bool:
    """Fail the guest over, and return whether it is resumed instead of booted."""
    feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, FENCED, 0))
    (start,) = of_kind(ev.StartGuest, win_claim(secondary))
    return start.has_memory


def test_failover_uses_the_last_epoch() -> None:
    assert not starts_with_memory(mirrored())
    assert starts_with_memory(protected())
    fallen_back = protected()
    feed(fallen_back, disk_epoch(3), committed(3))
    assert not starts_with_memory(fallen_back)


def test_trial_epoch_is_acknowledged_but_is_no_replica() -> None:
    secondary = machine()
    assert ev.SendAck(1, 0, True, disks_only=True) in feed(secondary, hello(mirrors=True), disk_epoch(1, trial=True))
    feed(secondary, committed(1))
    assert secondary.session.replica_epoch is None
    assert not of_kind(ProbePeer, feed(secondary, timeout()))


def test_trial_epoch_after_a_replica_invalidates_it() -> None:
    out = feed(secondary := mirrored(), disk_epoch(2, trial=True))
    assert not of_kind(ev.SendAck, out)
    assert secondary.session.replica_epoch is None


@pytest.mark.parametrize(
    "fault",
    [
        [final(3), committed(3, 5)],
        [ev.MemoryDamaged(NO_SPACE)],
        [disk_epoch(3, memory=MemoryReport(1, problem=NO_SPACE)), committed(3)],
    ],
    ids=["audit", "damage", "admission"],
)
def test_fault_of_the_memory_keeps_the_disks(fault: list[ev.SecondaryEvent]) -> None:
    secondary = protected()
    out = [step for event in fault for step in feed(secondary, event)]
    (sent,) = of_kind(ev.SendMemoryReport, out)
    assert sent.report.problem
    assert not of_kind(ev.SendResyncRequest, out)
    assert secondary.state is SecondaryState.STANDBY
    assert feed(secondary, ev.MemoryRequested(1, 1, True)) == [sent]
    assert not starts_with_memory(secondary)


def test_each_attempt_opens_the_memory_once() -> None:
    secondary = mirrored()
    assert feed(secondary, ev.MemoryRequested(1, 2, True)) == [ev.OpenMemory(2)]
    assert feed(secondary, ev.MemoryRequested(1, 2, True)) == []
    assert feed(secondary, ev.MemoryRequested(1, 1, True)) == []
    assert feed(secondary, ev.MemoryOpened(1, MemoryReport(1))) == []
    refusal = ev.SendMemoryReport(MemoryReport(3, problem=NO_SPACE, untried=True))
    assert feed(secondary, ev.MemoryRequested(1, 3, True, NO_SPACE)) == [refusal]


def test_checkpoint_is_freed_only_after_a_disk_epoch_has_replaced_it() -> None:
    secondary, request = protected(), ev.MemoryRequested(1, 1, False)
    assert feed(secondary, request) == []
    assert feed(secondary, disk_epoch(3), committed(3), request) == [ev.FreeMemory()]
    assert feed(secondary, request) == []
