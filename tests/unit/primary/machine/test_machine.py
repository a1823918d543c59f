"""The primary's state machine, one scenario per test."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.owner.arbiter import LaterTerm
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.machine import FULL_SYNC_TIMEOUT_FACTOR
from checkpointd.primary.machine.scheduler import Fixed, OutputDriven, Trigger
from checkpointd.primary.machine.states import FACTS
from checkpointd.util.errors import ProtectionLostError, RefusedError
from checkpointd.util.problem import Problem
from tests.support.rigs.primary_machine import (
    ARENA_PAGES,
    BASE,
    MS,
    PAGES,
    MachineWithGuest,
    kinds,
    protected,
    reason_code,
    send_next,
    welcomed,
)

NEW_VIF = Problem("devices-changed", "The output of vif0 is not buffered.")


def fill_arenas(machine: p.PrimaryMachine) -> None:
    """Stage an epoch in each arena, at 100 and 200 ms. Neither is delivered."""
    for at in (100, 200):
        (pause,) = [s for s in machine.handle(e.Tick(at * MS), at * MS) if isinstance(s, e.Checkpoint)]
        machine.handle(e.Staged(pause.arena, 1, 0, closed=at), at * MS)


def test_invariant_violation_starts_new_session_and_keeps_output_buffered(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an internal error, the machine's view of the output may be wrong too."""
    assert protected()._facts().keys() == FACTS.keys()
    machine = protected()
    machine.output.replicated = False
    with pytest.raises(AssertionError, match="'replica may exist' is False in state protected"):
        machine.handle(e.Tick(MS), MS)
    monkeypatch.delenv("CHECKPOINTD_STRICT")
    steps = machine.handle(e.Tick(MS), MS)
    assert kinds(steps) == [e.Alarm, e.DiscardInFlight, e.NewSession]
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True), MS)
    assert kinds(steps) == [e.DiscardInFlight, e.StartFullSync, e.FetchDigests]
    assert machine.output.buffering


def test_first_session_starts_full_sync() -> None:
    steps = p.PrimaryMachine(BASE, PairOwnerArbiter(), 7, 0).handle(
        e.HelloAcked(same_process=False, has_image=True, last_epoch=40), 0
    )
    assert kinds(steps) == [e.DiscardInFlight, e.StartFullSync, e.FetchDigests]


def test_discarding_in_flight_parts_frees_every_arena() -> None:
    machine = protected()
    fill_arenas(machine)
    assert kinds(machine.handle(e.HelloAcked(same_process=False, has_image=False), 300 * MS)) == [
        e.DiscardInFlight,
        e.NewSession,
    ]
    arenas = {
        step.arena
        for step in machine.handle(e.HelloAcked(same_process=True, has_image=False), 300 * MS)
        if isinstance(step, e.Precopy)
    }
    machine.handle(e.Staged(0, 1, ARENA_PAGES), 300 * MS)
    arenas |= {step.arena for step in machine.handle(e.Tick(), 300 * MS) if isinstance(step, e.Precopy)}
    assert arenas == {0, 1}


def test_unprotectable_guest_invalidates_replica_then_exits() -> None:
    """For example after a device was attached. The replica is invalidated once, before output is unplugged."""
    machine = protected()
    steps = machine.handle(e.Unprotectable(NEW_VIF), 0)
    assert kinds(steps) == [e.Alarm, e.DiscardInFlight, e.SendInvalidate]
    assert "vif0" in str(steps[0])
    assert not any(
        isinstance(step, e.Alarm | e.SendInvalidate | e.UnplugOutput)
        for step in machine.handle(e.Unprotectable(NEW_VIF), 1)
    )
    steps = machine.handle(e.InvalidatedReceived(), 2)
    assert kinds(steps) == [e.UnplugOutput, e.Exit]
    assert isinstance(steps[1], e.Exit)
    assert steps[1].status.exit_code == ProtectionLostError.exit_code


def test_output_closed_by_failed_checkpoint_is_unplugged_at_exit() -> None:
    machine = welcomed()
    machine.handle(e.StageFailed("output", output_closed=True), 0)
    assert machine.output.buffering
    machine.handle(e.Unprotectable(NEW_VIF), 1)
    assert kinds(machine.handle(e.InvalidatedReceived(), 2)) == [e.UnplugOutput, e.Exit]


def test_failed_audit_starts_new_session_and_full_sync() -> None:
    machine = protected()
    assert kinds(machine.handle(e.ReplicaRejected("differs"), 0)) == [
        e.Alarm,
        e.UnplugOutput,
        e.DiscardInFlight,
        e.NewSession,
    ]
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=False), 0)
    assert kinds(steps)[:3] == [e.DiscardInFlight, e.StartFullSync, e.Precopy]


def test_restarted_secondary_without_replica_unplugs_output() -> None:
    """The restarted secondary has no epoch to fail over to, so nothing can be rolled back."""
    machine = protected()
    machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=False), 0)
    assert machine.state is p.PrimaryState.CONNECTING
    assert machine.handle(e.ReplicaRejected("its earlier epochs are not here"), 0) == []
    assert machine.output.buffering, "only the reply in the new session counts"
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True, has_replica=False), 0)
    assert e.UnplugOutput in kinds(steps)
    assert not machine.output.buffering
    assert not machine.output.replicated


@pytest.mark.parametrize("new_engine", [False, True])
def test_output_does_not_wait_for_the_setup_of_a_new_session(new_engine: bool) -> None:
    if new_engine:
        machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 7, 0, buffering=True)
    else:
        machine = protected()
        assert machine.handle(e.NoReplicaReceived(), 0) == [], "an epoch may be in flight"
        machine.handle(e.HelloAcked(same_process=False, has_image=False, has_replica=False), 0)
    assert kinds(machine.handle(e.NoReplicaReceived(), 0)) == [e.UnplugOutput]
    assert machine.handle(e.NoReplicaReceived(), 0) == []
    assert machine.handle(e.Tick(600_000 * MS), 600_000 * MS) == []
    assert not machine.peer_lost, "the agent would replace a standby that answers heartbeats"


def test_new_engine_keeps_buffering_while_replica_exists() -> None:
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 7, 0, buffering=True)
    steps = machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=True), 0)
    assert e.UnplugOutput not in kinds(steps)
    assert machine.output.buffering


def test_secondary_shutdown_invalidates_replica_and_unplugs_output() -> None:
    machine = protected()
    assert kinds(machine.handle(e.PeerShutdownRequested(), 10 * MS)) == [e.SendInvalidate]
    assert machine.handle(e.Tick(100 * MS), 100 * MS) == [], "no epoch during an invalidation"
    assert machine.output.buffering, "until the replica is invalidated"
    assert machine.handle(e.HelloAcked(same_process=True, has_image=True), 110 * MS) == []
    assert kinds(machine.handle(e.PeerShutdownRequested(), 120 * MS)) == [e.SendInvalidate], "the first may be lost"
    assert kinds(machine.handle(e.InvalidatedReceived(), 130 * MS)) == [e.UnplugOutput, e.DiscardInFlight, e.NewSession]
    assert machine.state is p.PrimaryState.CONNECTING
    (finish,) = machine.handle(e.StopRequested(), 140 * MS)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == 0, "no replica is left to invalidate"


def test_timeout_during_invalidation_disconnects() -> None:
    machine = protected()
    machine.handle(e.PeerShutdownRequested(), 10 * MS)
    machine.handle(e.Tick(10 * MS), 5000 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    assert machine.output.buffering


def test_override_applies_only_while_secondary_is_unreachable() -> None:
    machine = protected()
    assert machine.handle(e.StandaloneForced(last_contact_ns=10 * MS), 20 * MS) == []
    machine.handle(e.Tick(10 * MS), 1200 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    assert machine.handle(e.StandaloneForced(last_contact_ns=1100 * MS), 1200 * MS) == [], "it has responded since"
    (finish,) = machine.handle(e.StandaloneForced(last_contact_ns=10 * MS), 1300 * MS)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.decision) == (0, LaterTerm(3))
    assert not machine.output.replicated


def test_override_applies_before_first_contact() -> None:
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 10_001, 0, buffering=True)
    assert kinds(machine.handle(e.StandaloneForced(), 2000 * MS)) == [e.Exit]


def test_unreachable_secondary_is_fenced_before_output_is_released() -> None:
    machine = protected(PairOwnerArbiter(8000 * MS))
    steps = {at: machine.handle(e.Tick(1, waiting_ns=1, lost_ns=1), at * MS) for at in range(100, 9000, 100)}
    due = [at for at, given in steps.items() if e.FenceSecondary() in given]
    assert due[0] == 8100
    assert not any(isinstance(step, e.UnplugOutput | e.Exit) for given in steps.values() for step in given)
    alarms = machine.handle(e.FenceFailed("the switch does not answer"), 9000 * MS)
    assert kinds(alarms) == [e.Alarm]
    assert "the switch does not answer" in str(machine.reason)
    assert machine.output.buffering
    assert machine.handle(e.FenceFailed("the switch does not answer"), 9000 * MS) == [], "one alarm is enough"
    (finish,) = machine.handle(e.PeerFenced(1, "fence-b reports off"), 9100 * MS)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.decision) == (0, LaterTerm(3))
    assert "fence-b reports off" in str(finish.status.reason)


def test_fence_result_is_ignored_if_secondary_responded_meanwhile() -> None:
    """The response may come from another secondary, which has a replica."""
    machine = protected(PairOwnerArbiter(0))
    for at in range(100, 8200, 100):
        machine.handle(e.Tick(1, waiting_ns=1, lost_ns=1), at * MS)
    assert machine.handle(e.PeerFenced(8100 * MS, "fence-b reports off"), 8200 * MS) == []
    assert machine.output.buffering


@pytest.mark.parametrize("ungated", [False, True])
def test_engine_without_a_session_fences_unless_its_domain_has_bypassed_the_start_gate(*, ungated: bool) -> None:
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(0), 7, 0, buffering=True, replicated=True, ungated=ungated)
    steps = [step for at in range(100, 30_000, 100) for step in machine.handle(e.Tick(0, waiting_ns=1), at * MS)]
    assert (e.FenceSecondary() in steps) != ungated


def test_no_fencing_without_buffered_packets() -> None:
    """For example, a guest without a network interface."""
    machine = protected(PairOwnerArbiter(0))
    assert machine.output.buffering
    for at in range(100, 30_000, 100):
        assert e.FenceSecondary() not in machine.handle(e.Tick(1, lost_ns=1), at * MS)


def test_engine_after_fencing_starts_unprotected_and_accepts_new_secondary() -> None:
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 7, 0, unprotected=problems.peer_fenced("fence-b"), term=3)
    assert (machine.state, machine.reason) == (p.PrimaryState.UNPROTECTED, problems.peer_fenced("fence-b"))
    assert kinds(machine.handle(e.HelloAcked(same_process=False, has_image=False), 0)) == [
        e.DiscardInFlight,
        e.NewSession,
    ]
    assert machine.reason == problems.WAITING_FOR_PEER, "the first session is not a restart of the secondary"
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), 0)
    assert kinds(steps)[:2] == [e.DiscardInFlight, e.StartFullSync]


def test_epoch_numbers_continue_above_secondarys_last() -> None:
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 7, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=False, last_epoch=40), 0)
    assert machine.epoch > 40


def test_precopy_of_known_pages_frees_arena_and_retains_dirty_bits() -> None:
    machine = welcomed()
    steps = machine.handle(e.Staged(0, 0, ARENA_PAGES), 0)
    assert steps == [e.RetainDirty(0)], "the driver serves its queue between iterations"
    assert machine.deadline() == 0
    assert kinds(machine.handle(e.Tick(0), 0)) == [e.Precopy]


@pytest.mark.parametrize("event", [e.StopRequested(), e.GuestEnded(EndReason.POWEROFF)])
def test_exit_before_session_invalidates_previous_engines_replica(event: e.PrimaryEvent) -> None:
    """The previous engine may have left a replica, which the secondary would promote after this engine exits."""
    machine = MachineWithGuest(BASE, PairOwnerArbiter(), 10_001, 0, replicated=True)
    request = e.SendInvalidate if isinstance(event, e.StopRequested) else e.SendEnd
    assert request in kinds(machine.handle(event, 0))
    assert machine.output.replicated
    assert e.Exit in kinds(machine.handle(e.InvalidatedReceived(), 0))
    assert not machine.output.replicated
    assert kinds(p.PrimaryMachine(BASE, PairOwnerArbiter(), 10_001, 0).handle(event, 0)) == [e.Exit]


def test_interval_is_measured_between_starts() -> None:
    machine = protected()
    assert machine.deadline() == 100 * MS
    assert not machine.handle(e.Tick(99 * MS), 99 * MS)
    assert kinds(machine.handle(e.Tick(100 * MS), 100 * MS)) == [e.Checkpoint]


def test_trigger_starts_checkpoint_early() -> None:
    machine = protected()
    assert kinds(machine.handle(e.CheckpointRequested(Trigger.OUTPUT_FULL), 40 * MS)) == [e.Checkpoint]
    assert machine.scheduler.early[Trigger.OUTPUT_FULL] == 1
    machine.handle(e.Tick(40 * MS), 1200 * MS)
    machine.handle(e.CheckpointRequested(Trigger.OUTPUT_FULL), 1300 * MS)
    assert machine.scheduler.early[Trigger.OUTPUT_FULL] == 1, "the secondary is disconnected"


def test_checkpoint_follows_precopy_immediately_after_overflow() -> None:
    """An interval later the dirty set would have grown again."""
    machine = protected()
    machine.handle(e.Tick(100 * MS), 100 * MS)
    assert kinds(machine.handle(e.ArenaOverflow(PAGES), 101 * MS)) == [e.SuspendGuest]
    assert kinds(machine.handle(e.GuestSuspended(PAGES), 101 * MS)) == [e.Precopy]
    steps = machine.handle(e.Staged(0, ARENA_PAGES, 0), 102 * MS)
    assert e.Checkpoint in kinds(steps)


def test_repeated_failure_raises_one_alarm_until_recovery() -> None:
    machine = protected()
    count = 0
    for now in range(100, 1100, 100):
        machine.handle(e.Tick(now * MS), now * MS)
        count += kinds(machine.handle(e.StageFailed("harvest"), now * MS)).count(e.Alarm)
    assert count == 1
    ack_next(machine, 1200 * MS)
    machine.handle(e.Tick(1400 * MS), 1400 * MS)
    assert e.Alarm in kinds(machine.handle(e.StageFailed("harvest"), 1400 * MS))


def ack_next(machine: p.PrimaryMachine, now: int) -> None:
    """Capture, send and ack one epoch."""
    steps = machine.handle(e.Tick(now), now)
    while not (pauses := [step for step in steps if isinstance(step, e.Checkpoint)]):
        (live,) = [step for step in steps if isinstance(step, e.Precopy)]
        steps = machine.handle(e.Staged(live.arena, 0, 0), now)
    machine.handle(e.Staged(pauses[0].arena, 1, 0, closed=9), now)
    machine.handle(e.Sent(pauses[0].epoch, pauses[0].part), now)
    machine.handle(e.Acked(pauses[0].epoch, pauses[0].part), now)


def test_dropped_replica_leaves_protected_until_next_ack() -> None:
    machine = protected()
    acked = machine.acked_epoch or 0
    assert machine.handle(e.ReplicaDropped(acked - 1), MS) == [], "the ack has overtaken this report"
    (alarm,) = machine.handle(e.ReplicaDropped(acked), MS)
    assert "state directory" in str(alarm)
    assert (str(machine.state), machine.acked_epoch) == ("syncing", None)
    machine.handle(e.Tick(1), 2000 * MS)
    assert str(machine.state) == "disconnected"
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 2100 * MS)
    assert str(machine.state) == "syncing", "reconnecting does not restore the replica"
    ack_next(machine, 2200 * MS)
    assert str(machine.state) == "protected"


def test_overdue_checkpoint_enters_syncing() -> None:
    """The replica exists, but is getting old."""
    machine = protected()
    machine.handle(e.Tick(100 * MS), 100 * MS)
    machine.handle(e.ArenaOverflow(PAGES), 100 * MS)
    for now in range(200, 5200, 100):
        machine.handle(e.Tick(now * MS), now * MS)
    assert str(machine.state) == "protected"
    machine.handle(e.Tick(5200 * MS), 5200 * MS)
    assert str(machine.state) == "syncing"
    assert f"since epoch {machine.acked_epoch}" in str(machine.reason)
    machine.handle(e.Staged(0, 0, 0), 5300 * MS)
    ack_next(machine, 5400 * MS)
    machine.handle(e.Tick(5500 * MS), 5500 * MS)
    assert str(machine.state) == "protected"


def test_blocked_arenas_enter_syncing() -> None:
    """The bulk connection is stalled, while the control connection works."""
    machine = protected()
    fill_arenas(machine)
    for now in range(300, 5500, 100):
        machine.handle(e.Tick(now * MS), now * MS)
    assert str(machine.state) == "syncing"


def test_reconnect_with_overdue_checkpoint_enters_syncing() -> None:
    """The control connection works, but no part is acked."""
    machine = protected()
    first = machine.epoch
    fill_arenas(machine)
    machine.handle(e.SendFailed(first, 0, "cut"), 5200 * MS)
    machine.handle(e.Tick(10_300 * MS), 10_300 * MS)
    assert str(machine.state) == "disconnected"
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 10_400 * MS)
    assert str(machine.state) == "syncing", "the last epoch is old"


def test_first_checkpoint_waits_for_the_acks_of_precopy() -> None:
    machine = welcomed()
    steps = machine.handle(e.Staged(0, ARENA_PAGES, 0), 0)
    assert kinds(steps) == [e.SendPart], "the guest's output would wait for this part, too"
    assert machine.deadline() is None
    machine.handle(e.Sent(machine.epoch, 0), 0)
    assert e.Checkpoint in kinds(machine.handle(e.Acked(machine.epoch, 0), 0))


def test_ack_of_previous_epoch_does_not_hide_overdue_checkpoint() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    machine.handle(e.Tick(200 * MS), 200 * MS)
    machine.handle(e.ArenaOverflow(PAGES), 200 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 300 * MS)
    machine.handle(e.Acked(pause.epoch, pause.part), 300 * MS)
    machine.handle(e.Tick(5301 * MS), 5301 * MS)
    assert str(machine.state) == "syncing"


def test_slow_first_transmission_counts_as_progress() -> None:
    machine = welcomed()
    machine.handle(e.Staged(0, ARENA_PAGES, PAGES), 0)
    late = 2 * BASE.stall_timeout_ns
    for now in range(0, late, 1000 * MS):
        machine.handle(e.Tick(now, sent=now), now)
    machine.handle(e.Sent(machine.epoch, 0), late)
    machine.handle(e.Tick(late, sent=late), late + 1)
    assert str(machine.state) == "syncing", "nor is its ack late"
    machine.handle(e.FramesMissing(machine.epoch, 0, None), late)
    for now in range(late, 3 * late, 1000 * MS):  # retransmissions are not progress
        machine.handle(e.Tick(now, sent=now), now)
    assert str(machine.state) == "stopped", "aborted"


def test_checkpoint_that_ends_a_resync_waits_for_no_idle_interval() -> None:
    machine = protected(interval=OutputDriven())
    machine.scheduler.start(100 * MS)
    machine.scheduler.taken(100 * MS, 0)
    machine.scheduler.acked(0, 100 * MS)
    assert machine.deadline() == 1100 * MS
    *_, precopy = machine.handle(e.WriteLogOverflow(), 110 * MS)
    assert isinstance(precopy, e.Precopy)
    machine.handle(e.Staged(precopy.arena, 0), 120 * MS)
    assert machine.deadline() == 200 * MS


def test_outage_does_not_count_as_ack_latency() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 0, 0, closed=2, pause_ns=MS), 100 * MS)
    machine.handle(e.Tick(100 * MS), 1200 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 60_000 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 60_010 * MS)
    machine.handle(e.Acked(pause.epoch, pause.part), 60_010 * MS)
    assert not machine.scheduler._slow_acks


def test_no_checkpoint_without_free_arena() -> None:
    machine = protected()
    fill_arenas(machine)
    assert machine.deadline() is None
    assert not [s for s in machine.handle(e.Tick(300 * MS), 300 * MS) if isinstance(s, e.Checkpoint)]


def test_requested_checkpoint_starts_when_arena_becomes_free() -> None:
    machine = protected(interval=Fixed(1000 * MS))
    waits = e.CheckpointRequested(Trigger.OUTPUT_FULL)
    taken = []
    for at in (150, 250):
        (pause,) = machine.handle(waits, at * MS)
        assert isinstance(pause, e.Checkpoint)
        machine.handle(e.Staged(pause.arena, 1, 0, closed=at), at * MS)
        taken.append(pause)
    assert machine.handle(waits, 400 * MS) == []
    machine.handle(e.Sent(taken[0].epoch, 0), 410 * MS)
    assert e.Checkpoint in kinds(machine.handle(e.Acked(taken[0].epoch, 0), 411 * MS))


def test_ack_implies_delivery() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    assert kinds(machine.handle(e.Acked(pause.epoch, pause.part), 101 * MS)) == [e.ReleaseOutput, e.ClearDirty]
    assert machine.handle(e.Sent(pause.epoch, pause.part), 102 * MS) == []


def test_reconnect_of_same_process_resumes_session() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    assert kinds(machine.handle(e.Tick(100 * MS), 1200 * MS)) == [e.Alarm]
    assert machine.state is p.PrimaryState.DISCONNECTED
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True), 1300 * MS)
    assert e.QueryMissing(pause.epoch, pause.part) in steps
    assert machine.state.value == "protected"


def test_abort_waits_for_invalidation() -> None:
    machine = protected()
    steps = machine.handle(e.Unprotectable(problems.STALLED), 0)
    assert e.SendInvalidate in kinds(steps)
    assert e.UnplugOutput not in kinds(steps)
    steps = machine.handle(e.InvalidatedReceived(), 1)
    assert kinds(steps) == [e.UnplugOutput, e.Exit]
    assert isinstance(steps[1], e.Exit)
    assert steps[1].status.exit_code == ProtectionLostError.exit_code


def test_restarted_secondary_confirms_pending_invalidation() -> None:
    machine = protected()
    machine.handle(e.StopRequested(), 10 * MS)
    steps = machine.handle(e.HelloAcked(same_process=False, has_image=False, has_replica=False), 20 * MS)
    assert kinds(steps) == [e.SendInvalidate]
    assert kinds(machine.handle(e.InvalidatedReceived(), 30 * MS)) == [e.UnplugOutput, e.Exit]


@pytest.mark.parametrize(
    "cause",
    [e.StopRequested(), e.PeerShutdownRequested(), e.Unprotectable(problems.STALLED), e.Tick(MS, waiting_ns=9000 * MS)],
)
def test_invalidate_for_unresponsive_guest_waits_until_it_is_alive(cause: e.PrimaryEvent) -> None:
    machine = protected()
    machine.guest = e.GuestProbed(alive=False, ended=False)
    assert e.SendInvalidate not in kinds(machine.handle(cause, MS) + machine.handle(e.Tick(1500 * MS), 1500 * MS))
    machine.guest = e.GuestProbed(alive=True, ended=False)
    assert e.SendInvalidate in kinds(machine.handle(e.Tick(3000 * MS), 3000 * MS))


def test_unconfirmed_invalidation_leaves_output_blocked() -> None:
    machine = protected()
    machine.handle(e.StopRequested(), 10 * MS)
    steps = machine.handle(e.Tick(10 * MS), 6000 * MS)
    assert kinds(steps) == [e.Exit]
    assert isinstance(steps[0], e.Exit)
    assert steps[0].status.exit_code == 1
    assert "stays blocked" in str(steps[0].status.reason)
    assert steps[0].unanswered == e.SendInvalidate(problems.STOP_REQUESTED), "the supervisor repeats it"


@pytest.mark.parametrize("reason", [reason for reason in EndReason if reason is not EndReason.HOST_LOST])
def test_guest_end_is_sent_to_secondary(reason: EndReason) -> None:
    """Its last packets are then released. After `xl save -c`, the guest continues on this host."""
    machine = protected()
    assert e.SendEnd(reason) in machine.handle(e.GuestEnded(reason), 0)
    steps = machine.handle(e.InvalidatedReceived(), 0)
    assert kinds(steps) == [e.UnplugOutput, e.Exit]


def test_host_loss_exits_without_message() -> None:
    (finish,) = protected().handle(e.GuestEnded(EndReason.HOST_LOST), 0)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.reason.code) == (1, "host-lost")


def test_refusal_from_later_term_pauses_guest() -> None:
    steps = protected().handle(e.RefusedReceived("active", "term 2 runs it", 2), 0)
    assert kinds(steps) == [e.PauseGuest, e.Exit]
    assert isinstance(steps[1], e.Exit)
    assert steps[1].status.exit_code == RefusedError.exit_code


@pytest.mark.parametrize("code", ["active", "term", "busy", "memory", "state", "a later release's"])
@pytest.mark.parametrize("known", [0, 1, 2])
def test_refusal_from_same_or_earlier_term_leaves_guest_running(code: str, known: int) -> None:
    """The guest may have been promoted here in that term, and so be the only running copy."""
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 1, 0, term=2)
    (finish,) = machine.handle(e.RefusedReceived(code, "it was taken over", known), 0)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == RefusedError.exit_code
    assert "keeps running here" in str(finish.status.reason)


def test_returned_guest_is_protected_in_later_term() -> None:
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 1, 0)
    (finish,) = machine.handle(e.RefusedReceived("returned", "it is yours", 2), 0)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.decision) == (0, LaterTerm(3))
    assert machine.state is p.PrimaryState.STOPPED


def test_digests_received_while_disconnected_are_kept() -> None:
    """Digests arrive only once. If they were ignored, no part would be staged after the reconnection."""
    machine = p.PrimaryMachine(BASE, PairOwnerArbiter(), 1, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=True), 0)
    outage_ns = FULL_SYNC_TIMEOUT_FACTOR * BASE.peer_timeout_ns
    machine.handle(e.Tick(1), 1 + outage_ns)
    assert str(machine.state) == "syncing", "a full sync has a longer timeout"
    machine.handle(e.Tick(1), 2 + outage_ns)
    assert machine.state is p.PrimaryState.DISCONNECTED
    machine.handle(e.DigestsReceived(), outage_ns + 100 * MS)
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True), outage_ns + 200 * MS)
    assert kinds(steps) == [e.Precopy]


def test_full_sync_survives_outage_and_detects_ack_timeout() -> None:
    policy = replace(BASE, peer_timeout_ns=BASE.stall_timeout_ns // 5)
    machine = p.PrimaryMachine(policy, PairOwnerArbiter(), 1, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=False), 0)
    long = 2 * policy.stall_timeout_ns
    for now in range(1, long, 100 * MS):
        machine.handle(e.Tick(1), now)
    assert str(machine.state) == "syncing"
    (live,) = machine.handle(e.Tick(long), long)
    assert isinstance(live, e.Precopy), "the secondary is reachable again"
    machine.handle(e.Staged(live.arena, 9, 0, closed=None), long)
    machine.handle(e.Sent(live.epoch, live.part), long)
    late = long + policy.ack_timeout_ns + MS
    machine.handle(e.Tick(late), late)
    assert reason_code(machine) == "ack-timeout"
    assert str(machine.state) == "disconnected"


def test_secondary_that_never_acks_aborts_protection() -> None:
    """Repeated HELLO_ACKs are not progress (invariant 9)."""
    machine = protected()
    send_next(machine)
    now = 100 * MS
    while machine.state is not p.PrimaryState.STOPPING:
        now += 100 * MS
        assert now < 2 * BASE.stall_timeout_ns, "never aborted"
        steps = machine.handle(e.Tick(now), now)
        if e.SendHello(resume=True) in steps:
            machine.handle(e.HelloAcked(same_process=True, has_image=True), now)
    assert now > BASE.stall_timeout_ns


def test_deferred_full_sync_does_not_stall() -> None:
    machine = welcomed(arenas=1)
    machine.handle(e.Staged(0, ARENA_PAGES, PAGES), 0)
    epoch = machine.epoch
    assert kinds(machine.handle(e.Deferred(epoch, 0), 0)) == [e.AbortSend]
    assert "is waiting" in str(machine.reason)
    machine.handle(e.Sent(epoch, 0), MS)
    for now in range(MS, 2 * BASE.stall_timeout_ns, 600 * MS):
        if e.QueryMissing(epoch, 0) in machine.handle(e.Tick(now), now):
            assert kinds(machine.handle(e.Deferred(epoch, 0), now)) == [e.AbortSend]
    assert str(machine.state) == "syncing"
    assert kinds(machine.handle(e.FramesMissing(epoch, 0, None), now)) == [e.SendPart]


@pytest.mark.parametrize(("has_client", "state"), [(False, "protected"), (True, "invalidating")])
def test_deferred_epoch_is_progress_but_no_client_waits_for_it(has_client: bool, state: str) -> None:
    """The secondary defers it only while the work ahead of it advances, such as the commit of a large epoch."""
    machine = protected()
    pause = send_next(machine)
    for now in range(500 * MS, 2 * BASE.stall_timeout_ns, 500 * MS):
        machine.handle(e.Deferred(pause.epoch, pause.part), now)
        machine.handle(e.Tick(now, waiting_ns=now * has_client), now)
    assert str(machine.state) == state


def test_stale_deferral_is_ignored() -> None:
    machine = protected()
    assert machine.handle(e.Deferred(machine.epoch - 1, 0), 0) == []


def test_outage_does_not_count_towards_stall_timeout() -> None:
    machine = protected()
    outage_ns = 2 * BASE.stall_timeout_ns
    machine.handle(e.Tick(1), 1200 * MS)
    assert machine.state.value == "disconnected"
    machine.handle(e.HelloAcked(same_process=True, has_image=True), outage_ns)
    machine.handle(e.Tick(outage_ns), outage_ns)
    assert machine.state is p.PrimaryState.PROTECTED


def test_outage_after_ack_timeout_does_not_count_towards_stall_timeout() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 100 * MS)
    machine.handle(e.Tick(5200 * MS), 5200 * MS)
    assert reason_code(machine) == "ack-timeout"
    outage_ns = 2 * BASE.stall_timeout_ns
    machine.handle(e.Tick(5200 * MS), 7000 * MS)
    machine.handle(e.HelloAcked(same_process=True, has_image=True), outage_ns)
    machine.handle(e.Tick(outage_ns), outage_ns)
    assert machine.state is p.PrimaryState.PROTECTED


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT])
def test_guest_end_is_sent_while_disconnected(reason: EndReason) -> None:
    """The secondary may reconnect with its replica, and would then start a guest that was shut down."""
    machine = protected()
    machine.handle(e.Tick(1), 1200 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    assert e.SendEnd(reason) in machine.handle(e.GuestEnded(reason), 1300 * MS)
    assert e.SendEnd(reason) in machine.handle(e.Tick(1), 2000 * MS)
    (finish,) = machine.handle(e.Tick(1), 9000 * MS)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == 1


def test_guest_end_without_replica_exits_immediately() -> None:
    (finish,) = p.PrimaryMachine(BASE, PairOwnerArbiter(), 1, 0).handle(e.GuestEnded(EndReason.POWEROFF), 0)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == 0
    earlier = p.PrimaryMachine(
        BASE, PairOwnerArbiter(), 1, 0, buffering=True
    )  # the previous engine may have left a replica
    assert e.SendEnd(EndReason.POWEROFF) in earlier.handle(e.GuestEnded(EndReason.POWEROFF), 0)


def test_tick_with_long_round_trip_raises_peer_timeout_and_warns_once() -> None:
    machine = protected()
    assert kinds(machine.handle(e.Tick(MS, round_trip_ns=700 * MS), MS)) == [e.Warn]
    assert machine.policy.peer_timeout_ns == 2100 * MS
    assert machine.handle(e.Tick(2 * MS, round_trip_ns=700 * MS), 2 * MS) == []


def test_checkpoint_limits_suspend_time_only_if_output_is_buffered() -> None:
    assert send_next(protected()).timeout_ns == 2000 * MS
    assert send_next(protected(max_output_delay_ns=0)).timeout_ns is None
    first = welcomed(buffers_output=False).handle(e.Staged(0, 0, 0), 0)[-1]
    assert isinstance(first, e.Checkpoint)
    assert first.timeout_ns is None


def test_allowing_for_raises_timeout_to_three_round_trips() -> None:
    assert BASE.allowing_for(300 * MS) is BASE
    assert BASE.allowing_for(700 * MS).peer_timeout_ns == 2100 * MS


def test_timeout_that_an_overloaded_secondary_has_raised_falls_with_the_round_trip() -> None:
    raised = BASE.allowing_for(7000 * MS)
    assert raised.allowing_for(0) is raised, "not known after a reconnection"
    assert raised.allowing_for(700 * MS).peer_timeout_ns == 2100 * MS
    assert raised.allowing_for(MS) == BASE
    reloaded = raised.changed_to(BASE, 0).allowing_for(8000 * MS).at(BASE.peer_timeout_ns)
    assert reloaded.allowing_for(MS) == BASE
