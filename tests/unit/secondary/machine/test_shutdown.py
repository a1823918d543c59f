"""The standby's state machine when a guest or its protection ends: whether the replica may go, which is for ever."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.ha.fencing.base import FenceResult
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.machine import MAX_STAGED_EPOCHS
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCE_TIMEOUT,
    FENCED,
    NOT_FENCED,
    SECOND,
    committed,
    fencing,
    final,
    hello,
    of_kind,
    refused,
    silence,
    standing_by,
    state,
    tell,
)

INVALIDATE = ev.InvalidateReceived(1, "stopped by its operator")
REBOOT = ev.EndReceived(1, EndReason.REBOOT)
HEARD = ev.Tick(FENCE_TIMEOUT, 0)  # once no fence that failed at 0 strikes any more


def test_the_note_of_a_failed_fence_goes_when_the_replica_does() -> None:
    standby = fencing()
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    out = tell(standby, HEARD, INVALIDATE)
    assert ev.ClearFailoverRecord() in out


def test_a_destroyed_guest_is_our_doing_only_soon_after_a_fence_that_failed() -> None:
    """A fence that reports a failure may have stopped the guest nevertheless. Weeks later the owner destroys it."""
    for epochs, ours in ((MAX_STAGED_EPOCHS, True), (MAX_STAGED_EPOCHS + 1, False)):
        standby = standing_by()
        tell(standby, silence(), ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, NOT_FENCED, 0), ev.MessageReceived(1))
        for epoch in range(2, 2 + epochs):
            tell(standby, final(epoch), committed(epoch))
        out = tell(standby, ev.EndReceived(1, EndReason.DESTROYED))
        assert standby.peer.host_reported_lost is ours
        assert bool(of_kind(ev.SendInvalidated, out)) is not ours


@pytest.mark.parametrize("word", [INVALIDATE, REBOOT])
def test_a_guest_that_is_to_go_on_over_there_is_not_let_go_while_a_fence_may_end_it(word: ev.SecondaryEvent) -> None:
    """An engine retires its replica because its machine shuts down, which may be our own doing, or its guest reboots.
    Then the host is off, and the replica is all there is.
    """
    standby = fencing()
    assert tell(standby, word) == []
    out = tell(standby, ev.FenceDone(2, FENCED, 0))
    assert not of_kind(ev.DropReplica, out)
    assert of_kind(ev.StoreTerm, out)

    standby = fencing()
    out = tell(standby, word, ev.FenceDone(2, NOT_FENCED, 0))
    assert [type(step) for step in out] == [ev.Alarm, ev.ClearFailoverRecord]
    assert tell(standby, ev.Tick(FENCE_TIMEOUT - 1, 0), word) == [], "a command that was broken off may be obeyed late"
    assert state(standby) is SecondaryState.STANDBY
    assert of_kind(ev.SendInvalidated, tell(standby, HEARD, word))
    assert tell(standby, word) == [ev.SendInvalidated()]


@pytest.mark.parametrize("word", [INVALIDATE, REBOOT])
def test_a_fence_that_was_called_off_keeps_nobody_waiting(word: ev.SecondaryEvent) -> None:
    standby = fencing()
    out = tell(standby, word, replace(ev.FenceDone(2, NOT_FENCED, 0), cancelled=True))
    assert of_kind(ev.SendInvalidated, out)
    assert state(standby) is SecondaryState.INVALIDATED


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.CRASH, EndReason.MOVED])
@pytest.mark.parametrize("make", [standing_by, fencing])
def test_a_guest_that_ended_is_not_brought_back(make: Callable[[], SecondaryMachine], reason: EndReason) -> None:
    """A guest that was moved may run on a third host, even if the fence struck its old one during the move."""
    standby = make()
    assert of_kind(ev.SendInvalidated, tell(standby, ev.EndReceived(1, reason)))
    out = tell(standby, ev.FenceDone(2, FENCED, 0))
    assert [type(step) for step in out] == [ev.ClearFailoverRecord, ev.Alarm] * (make is fencing)
    assert tell(standby, silence(), silence(100 * SECOND)) == []
    assert state(standby) is SecondaryState.INVALIDATED


@pytest.mark.parametrize("result", [FENCED, NOT_FENCED])
def test_one_who_begins_anew_under_a_fence_that_is_under_way_is_answered_after_it(result: FenceResult) -> None:
    """The guest has powered off and was started again: nothing is activated, but its host may be switched off this
    moment.
    """
    standby = fencing()
    tell(standby, ev.EndReceived(1, EndReason.POWEROFF))
    assert tell(standby, ev.EngineLostReceived(1, False, "killed", 0)) == []
    assert tell(standby, hello(session=2)) == []
    out = tell(standby, ev.FenceDone(2, result, 0))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(2, 0, None)]
    assert state(standby) is SecondaryState.SYNCING


def test_a_guest_that_has_rebooted_under_a_fence_runs_on_one_side() -> None:
    rebooted = hello(session=2, same_guest=False, has_newer_data=True)
    standby = fencing()
    assert tell(standby, REBOOT, rebooted) == []
    assert refused(tell(standby, ev.FenceDone(2, FENCED, 0))) == ["active"]
    assert state(standby) is SecondaryState.PROMOTING

    standby = fencing()
    tell(standby, REBOOT, rebooted)
    out = tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(2, 0, None)]
    assert of_kind(ev.DropReplica, out), "it is of before the reboot"


def test_an_engine_whose_host_is_lost_is_silent_from_there_on() -> None:
    standby = standing_by()
    assert tell(standby, ev.EndReceived(1, EndReason.HOST_LOST)) == []
    assert standby.peer.host_reported_lost
    assert tell(standby, silence()) == [ev.ProbePeer(1)]
    assert tell(standby, ev.MessageReceived(1)) == []
    assert tell(standby, ev.ProbeDone(1, DEAD, 0)) == [ev.FencePeer(2)]


def test_a_guest_destroyed_by_our_own_fence_has_not_ended() -> None:
    """The fence destroyed it, its answer was lost, and the engine tells what it sees."""
    standby = fencing()
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert tell(standby, ev.EndReceived(1, EndReason.DESTROYED)) == []
    assert tell(standby, silence(RETRY_NS)) == [ev.FencePeer(3)]
    out = tell(standby, ev.FenceDone(3, FENCED, RETRY_NS))
    assert of_kind(ev.StoreTerm, out)
