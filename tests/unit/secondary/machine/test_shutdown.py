"""The secondary's state machine when a guest, its protection or the secondary's process ends."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.ha.fencing.base import FenceResult
from checkpointd.ha.standby.pair import MAX_STAGED_EPOCHS
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.machine import SHUTDOWN_REQUEST_NS
from checkpointd.util.problem import Problem
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCE_TIMEOUT,
    FENCED,
    NOT_FENCED,
    SECOND,
    committed,
    feed,
    fencing,
    final,
    hello,
    in_standby,
    of_kind,
    refused,
    state,
    timeout,
)

INVALIDATE = ev.InvalidateReceived(1, "stopped by its operator")
REBOOT = ev.EndReceived(1, EndReason.REBOOT)
LATER = ev.Tick(FENCE_TIMEOUT, 0)  # a fence that failed at 0 can no longer take effect


def test_invalidate_after_failed_fence_clears_failover_record() -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    out = feed(secondary, LATER, INVALIDATE)
    assert ev.ClearFailoverRecord() in out


def test_destroyed_guest_is_attributed_to_fence_only_soon_after_it() -> None:
    """A fence that reports a failure may have stopped the guest nevertheless. Weeks later the owner destroys it."""
    for epochs, ours in ((MAX_STAGED_EPOCHS, True), (MAX_STAGED_EPOCHS + 1, False)):
        secondary = in_standby()
        feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, NOT_FENCED, 0), ev.MessageReceived(1))
        for epoch in range(2, 2 + epochs):
            feed(secondary, final(epoch), committed(epoch))
        out = feed(secondary, ev.EndReceived(1, EndReason.DESTROYED))
        assert secondary.peer.host_reported_lost is ours
        assert bool(of_kind(ev.SendInvalidated, out)) is not ours


@pytest.mark.parametrize("event", [INVALIDATE, REBOOT])
def test_invalidate_while_fence_may_stop_guest_keeps_replica(event: ev.SecondaryEvent) -> None:
    """The engine invalidates because its guest reboots, or its host shuts down, possibly because of the fence. Once the
    host is off, the replica is the only copy.
    """
    secondary = fencing()
    assert feed(secondary, event) == []
    out = feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert not of_kind(ev.DropReplica, out)
    assert of_kind(ev.StoreClaim, out)

    secondary = fencing()
    out = feed(secondary, event, ev.FenceDone(2, NOT_FENCED, 0))
    assert [type(step) for step in out] == [ev.Alarm, ev.ClearFailoverRecord]
    assert feed(secondary, ev.Tick(FENCE_TIMEOUT - 1, 0), event) == [], "a fence that timed out may take effect late"
    assert state(secondary) is SecondaryState.STANDBY
    assert of_kind(ev.SendInvalidated, feed(secondary, LATER, event))
    assert feed(secondary, event) == [ev.SendInvalidated()]


@pytest.mark.parametrize("event", [INVALIDATE, REBOOT])
def test_invalidate_after_cancelled_fence_is_confirmed_immediately(event: ev.SecondaryEvent) -> None:
    secondary = fencing()
    out = feed(secondary, event, replace(ev.FenceDone(2, NOT_FENCED, 0), cancelled=True))
    assert of_kind(ev.SendInvalidated, out)
    assert state(secondary) is SecondaryState.INVALIDATED


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.CRASH, EndReason.MOVED])
@pytest.mark.parametrize("make", [in_standby, fencing])
def test_ended_guest_is_never_promoted(make: Callable[[], SecondaryMachine], reason: EndReason) -> None:
    """A migrated guest may run on a third host, even if the fence stopped its old host during the migration."""
    secondary = make()
    assert of_kind(ev.SendInvalidated, feed(secondary, ev.EndReceived(1, reason)))
    out = feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert [type(step) for step in out] == [ev.ClearFailoverRecord, ev.Alarm] * (make is fencing)
    assert feed(secondary, timeout(), timeout(100 * SECOND)) == []
    assert state(secondary) is SecondaryState.INVALIDATED


@pytest.mark.parametrize("result", [FENCED, NOT_FENCED])
def test_hello_during_fence_of_ended_guest_is_answered_after_it(result: FenceResult) -> None:
    """The guest has powered off and was restarted. Nothing is promoted, but its host may be fenced at any moment."""
    secondary = fencing()
    feed(secondary, ev.EndReceived(1, EndReason.POWEROFF))
    assert feed(secondary, ev.EngineLostReceived(1, False, "killed", 0)) == [ev.CancelFence()]
    assert feed(secondary, hello(session=2)) == [ev.CancelFence()]
    out = feed(secondary, ev.FenceDone(2, result, 0))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(2, 0, None)]
    assert state(secondary) is SecondaryState.SYNCING


def test_reboot_during_fence_runs_guest_on_one_host() -> None:
    rebooted = hello(session=2, same_guest=False, has_newer_data=True)
    secondary = fencing()
    assert feed(secondary, REBOOT, rebooted) == [ev.CancelFence()]
    assert refused(feed(secondary, ev.FenceDone(2, FENCED, 0))) == ["active"]
    assert state(secondary) is SecondaryState.CLAIMING

    secondary = fencing()
    feed(secondary, REBOOT, rebooted)
    out = feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(2, 0, None)]
    assert of_kind(ev.DropReplica, out), "it is from before the reboot"


def test_host_reported_lost_ignores_later_messages() -> None:
    secondary = in_standby()
    assert feed(secondary, ev.EndReceived(1, EndReason.HOST_LOST)) == []
    assert secondary.peer.host_reported_lost
    assert feed(secondary, timeout()) == [ev.ProbePeer(1)]
    assert feed(secondary, ev.MessageReceived(1)) == []
    assert feed(secondary, ev.ProbeDone(1, DEAD, 0)) == [ev.FencePeer(2)]


@pytest.mark.parametrize("more", [[], [ev.EndReceived(1, EndReason.HOST_LOST)]], ids=["heartbeat", "host lost"])
def test_message_during_failed_fence_does_not_allow_exit(more: list[ev.SecondaryEvent]) -> None:
    """It may be the primary's last message, and the replica is then the only copy."""
    secondary = fencing()
    for event in (ev.MessageReceived(1), *more, ev.FenceDone(2, NOT_FENCED, 0), ev.Tick(0, 0), timeout()):
        feed(secondary, event)
        assert not secondary.may_exit(timed_out=False), event


def test_guest_destroyed_by_fence_is_still_promoted() -> None:
    """The fence destroyed the guest but reported a failure, and the engine reports the destruction."""
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert feed(secondary, ev.EndReceived(1, EndReason.DESTROYED)) == []
    assert feed(secondary, timeout(RETRY_NS)) == [ev.FencePeer(3)]
    out = feed(secondary, ev.FenceDone(3, FENCED, RETRY_NS))
    assert of_kind(ev.StoreClaim, out)


def test_end_with_disk_writes_is_confirmed_only_after_flush() -> None:
    secondary, end = in_standby(), ev.EndReceived(1, EndReason.POWEROFF, disks=True)
    assert feed(secondary, end) == [ev.DropReplica(ended=EndReason.POWEROFF), ev.FlushDisks(1)]
    failure = Problem("disk-flush-failed", "I/O error")
    assert feed(secondary, ev.DisksFlushed(1, failure)) == [ev.Alarm(failure)]
    assert feed(secondary, end) == [ev.FlushDisks(1)]
    assert feed(secondary, ev.DisksFlushed(1, None)) == [ev.SendInvalidated()]
    assert feed(secondary, end) == [ev.SendInvalidated()]


def test_exit_requests_invalidation_and_waits_until_its_reply_has_arrived() -> None:
    secondary = in_standby()
    assert [type(step) for step in feed(secondary, ev.ExitRequested(0, may_request=False))] == [ev.LogExitDelay]
    assert feed(secondary, ev.ExitRequested(0, may_request=True)) == [ev.SendShutdownRequest(1)]
    assert feed(secondary, ev.ExitRequested(SHUTDOWN_REQUEST_NS - 1, may_request=True)) == []
    assert feed(secondary, ev.ExitRequested(SHUTDOWN_REQUEST_NS, may_request=True)) == [ev.SendShutdownRequest(1)]
    assert not secondary.may_exit(timed_out=False)
    feed(secondary, INVALIDATE)
    assert (secondary.may_exit(timed_out=False), secondary.may_exit(timed_out=True)) == (False, True)
    feed(secondary, ev.HelloDuringExit())
    assert secondary.may_exit(timed_out=False)
