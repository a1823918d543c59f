"""A switchover in the primary's state machine: each step, and each way in which it is interrupted."""

from __future__ import annotations

from typing import Any

import pytest

from checkpointd.ha.owner.arbiter import SwitchedOver
from checkpointd.ha.owner.cluster import ClusterOwnerArbiter
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.switchover import READY_TIMEOUT_NS
from checkpointd.util.problem import Problem
from tests.support.rigs.primary_machine import BASE, MS, kinds, protected, send_next, welcomed

CAUSE = Problem("requirements-missing", "The cause.")


def capturing(**changes: Any) -> tuple[PrimaryMachine, e.Checkpoint]:
    machine = protected(**changes)
    assert machine.handle(e.SwitchoverRequested(), MS) == [e.SendSwitchoverRequest()]
    (last,) = machine.handle(e.SwitchoverAnswered(None), MS)  # long before the interval ends
    assert isinstance(last, e.Checkpoint)
    assert last.keep_suspended
    return machine, last


def sending(**changes: Any) -> tuple[PrimaryMachine, e.Checkpoint]:
    machine, last = capturing(**changes)
    assert kinds(machine.handle(e.Staged(last.arena, 1, closed=2), MS)) == [e.SendPart]
    assert machine.handle(e.Sent(last.epoch, 0), MS) == []
    return machine, last


def handed_over(**changes: Any) -> PrimaryMachine:
    machine, last = sending(**changes)
    steps = machine.handle(e.Acked(last.epoch, 0), MS)
    assert kinds(steps) == [e.ReleaseOutput, e.ClearDirty, e.StoreHandover]
    assert machine.handle(e.HandoverStored(last.epoch), MS)[-1] == e.SendHandover(last.epoch)
    assert machine.state is PrimaryState.HANDED_OVER
    return machine


def has_failed(machine: PrimaryMachine, steps: list[e.Instruction]) -> bool:
    return e.SwitchoverFailed in kinds(steps) and machine.switchover_problem is not None and not machine.switching


def test_switchover_completed_exits_without_a_final_message_and_reports_the_pause() -> None:
    (step,) = handed_over().handle(e.HandoverCompleted(), 41 * MS)
    assert isinstance(step, e.Exit)
    assert (step.status.exit_code, step.status.decision, step.status.pause_ns) == (0, SwitchedOver(), 40 * MS)
    assert step.unanswered is None


def test_switchover_of_an_unprotected_guest_only_reports_the_failure() -> None:
    machine = welcomed()
    machine.handle(e.Staged(0, 1, 5), 0)
    steps = machine.handle(e.SwitchoverRequested(), 0)
    assert has_failed(machine, steps)
    assert e.SendSwitchoverRequest not in kinds(steps)


@pytest.mark.parametrize("answered", [True, False], ids=["not ready", "no reply"])
def test_switchover_without_a_ready_secondary_never_stops_the_guest(answered: bool) -> None:
    machine = protected(stall_timeout_ns=2 * READY_TIMEOUT_NS)
    machine.handle(e.SwitchoverRequested(), 0)
    now = MS if answered else READY_TIMEOUT_NS
    steps = machine.handle(e.SwitchoverAnswered(CAUSE) if answered else e.Tick(now), now)
    assert has_failed(machine, steps)
    assert not any(isinstance(step, e.Checkpoint) and step.keep_suspended for step in steps)


def test_last_checkpoint_waits_for_the_epoch_in_flight() -> None:
    machine = protected()
    earlier = send_next(machine)
    machine.handle(e.SwitchoverRequested(), 100 * MS)
    assert machine.handle(e.SwitchoverAnswered(None), 300 * MS) == []
    steps = machine.handle(e.Acked(earlier.epoch, 0), 300 * MS)
    assert kinds(steps) == [e.ReleaseOutput, e.ClearDirty, e.Checkpoint]


@pytest.mark.parametrize("result", [e.StageFailed("suspend"), e.WriteLogOverflow()], ids=repr)
def test_failed_last_checkpoint_ends_the_switchover(result: e.PrimaryEvent) -> None:
    machine, _ = capturing()
    assert has_failed(machine, machine.handle(result, MS))
    assert not machine.guest_stopped


@pytest.mark.parametrize(
    "event",
    [
        e.Tick(6000 * MS),  # the ack is overdue
        e.Tick(0),  # so are the heartbeats
        e.StopRequested(),
        e.PeerShutdownRequested(),
        e.ReplicaRejected("audit"),
        e.ReplicaDropped(epoch=99),
        e.HelloAcked(same_process=False, has_image=False, has_replica=False),
        e.RefusedReceived("disks", "gone"),
    ],
    ids=repr,
)
def test_interruption_before_the_ack_resumes_the_guest(event: e.PrimaryEvent) -> None:
    machine, last = sending()
    steps = machine.handle(event, 6000 * MS)
    assert has_failed(machine, steps)
    assert e.ResumeGuest() in steps
    assert e.StoreHandover not in kinds(machine.handle(e.Acked(last.epoch, 0), 6000 * MS))


def test_handover_that_cannot_be_stored_is_not_sent() -> None:
    machine, last = sending()
    machine.handle(e.Acked(last.epoch, 0), MS)
    assert kinds(machine.handle(e.HandoverNotStored(CAUSE), MS)) == [e.ResumeGuest, e.SwitchoverFailed]
    assert machine.state is PrimaryState.PROTECTED


@pytest.mark.parametrize("restarted", [False, True], ids=["same engine", "new engine"])
@pytest.mark.parametrize(
    "event",
    [
        e.Tick(0, waiting_ns=10**12, lost_ns=1),
        e.PeerFenced(0, "off"),
        e.HelloAcked(same_process=False, has_image=False, has_replica=False),
        e.RefusedReceived("returned", "later term", 2),
        e.ReplicaRejected("audit"),
        e.InvalidatedReceived(),
        e.PeerShutdownRequested(),
        e.GuestEnded(EndReason.DESTROYED),
        e.Unprotectable(CAUSE),
        e.HandoverPending(CAUSE),
    ],
    ids=repr,
)
def test_handed_over_guest_is_not_taken_back_without_the_reply(event: e.PrimaryEvent, restarted: bool) -> None:
    machine = handed_over(arbiter=PairOwnerArbiter(0))
    if restarted:
        machine = PrimaryMachine(BASE, PairOwnerArbiter(0), 100, 0, buffering=True, handed_over=e.SendHandover(7))
    assert set(kinds(machine.handle(event, 10**12))) <= {e.SendHandover}
    assert machine.state is PrimaryState.HANDED_OVER
    assert kinds(machine.handle(e.Tick(), 2 * 10**12)) == [e.SendHandover]


def test_declined_handover_resumes_the_guest_with_its_output_buffered() -> None:
    machine = handed_over()
    steps = machine.handle(e.HandoverDeclined(CAUSE), MS)
    assert kinds(steps) == [e.UnpauseGuest, e.ClearHandover, e.SwitchoverFailed, e.DiscardInFlight, e.NewSession]
    assert machine.output.buffering


def test_stop_during_a_handover_leaves_the_guest_paused_and_sends_nothing() -> None:
    (step,) = handed_over().handle(e.StopRequested(), MS)
    assert isinstance(step, e.Exit)
    assert (step.status.exit_code, step.status.replicated, step.unanswered) == (1, True, None)


@pytest.mark.parametrize("reply", [e.HandoverCompleted(), e.HandoverDeclined(CAUSE)], ids=repr)
def test_engine_of_a_cluster_stays_handed_over_until_it_is_detached(reply: e.PrimaryEvent) -> None:
    machine = PrimaryMachine(BASE, ClusterOwnerArbiter(1), 100, 0, buffering=True, handed_over=e.SendHandover(7))
    assert machine.handle(reply, MS) == []
    assert kinds(machine.handle(e.DetachRequested(), MS)) == [e.Exit]
