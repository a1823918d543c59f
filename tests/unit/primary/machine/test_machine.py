"""The protection machine, one story at a time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.fencing.windows import FenceWindows
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.machine import FULL_SYNC_TIMEOUT_FACTOR
from checkpointd.primary.machine.peer_fencing import FenceSchedule
from checkpointd.primary.machine.scheduler import AddedLatency, OnDemand, Trigger
from checkpointd.primary.machine.states import FACTS
from checkpointd.util.errors import HostLostError, ProtectionLostError, RefusedError
from checkpointd.util.problem import Problem
from checkpointd.wire.contact import LastContact
from tests.support.rigs.primary_machine import (
    ARENA_PAGES,
    BASE,
    MS,
    PAGES,
    kinds,
    protected,
    reason_code,
    ship_next,
    welcomed,
)

NEW_VIF = Problem("device-changed", "The output of vif0 is not buffered.")


def fill_arenas(machine: p.PrimaryMachine) -> None:
    """An epoch in each, at 100 and 200 ms; nothing is shipped."""
    for at in (100, 200):
        (pause,) = [s for s in machine.handle(e.Tick(at * MS), at * MS) if isinstance(s, e.Checkpoint)]
        machine.handle(e.Staged(pause.arena, 1, 0, closed=at), at * MS)


def test_a_state_that_contradicts_its_table_begins_a_new_session_and_opens_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An error of our own: what the machine believes, also of the output, may be wrong."""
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


def test_a_new_engine_sends_everything() -> None:
    steps = p.PrimaryMachine(BASE, 7, 0).handle(e.HelloAcked(same_process=False, has_image=True, last_epoch=40), 0)
    assert kinds(steps) == [e.DiscardInFlight, e.StartFullSync, e.FetchDigests]


def test_abandoning_frees_every_arena() -> None:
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


def test_a_guest_that_cannot_be_protected_any_longer_is_let_go_in_order() -> None:
    """A device was attached, for one. The replica is retired before the output opens, and only once."""
    machine = protected()
    steps = machine.handle(e.Unprotectable(NEW_VIF), 0)
    assert kinds(steps) == [e.Alarm, e.DiscardInFlight, e.SendInvalidate]
    assert "vif0" in str(steps[0])
    assert not any(
        isinstance(step, e.Alarm | e.SendInvalidate | e.UnplugOutput)
        for step in machine.handle(e.Unprotectable(NEW_VIF), 1)
    )
    steps = machine.handle(e.Invalidated(), 2)
    assert kinds(steps) == [e.UnplugOutput, e.Exit]
    assert isinstance(steps[1], e.Exit)
    assert steps[1].status.exit_code == ProtectionLostError.exit_code


def test_output_that_a_failed_pause_has_closed_is_opened_at_the_end() -> None:
    machine = welcomed()
    machine.handle(e.StageFailed("output", output_closed=True), 0)
    assert machine.output.buffering
    machine.handle(e.Unprotectable(NEW_VIF), 1)
    assert kinds(machine.handle(e.Invalidated(), 2)) == [e.UnplugOutput, e.Exit]


def test_a_failed_audit_opens_a_new_session_and_copies_everything() -> None:
    machine = protected()
    assert kinds(machine.handle(e.ReplicaRejected("differs"), 0)) == [
        e.Alarm,
        e.UnplugOutput,
        e.DiscardInFlight,
        e.NewSession,
    ]
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=False), 0)
    assert kinds(steps)[:3] == [e.DiscardInFlight, e.StartFullSync, e.Precopy]


def test_the_guest_is_heard_while_a_standby_that_began_anew_gets_its_first_copy() -> None:
    """The next life of a secondary has no epoch from which it could run the guest, so nothing can be taken back."""
    machine = protected()
    machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=False), 0)
    assert machine.state is p.PrimaryState.CONNECTING
    assert machine.handle(e.ReplicaRejected("its earlier epochs are not here"), 0) == []
    assert machine.output.buffering, "only the answer to the new session tells"
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True, has_replica=False), 0)
    assert e.UnplugOutput in kinds(steps)
    assert not machine.output.buffering
    assert not machine.output.replicated


def test_a_standby_with_a_replica_keeps_the_output_of_a_new_engine_shut() -> None:
    machine = p.PrimaryMachine(BASE, 7, 0, buffering=True)
    steps = machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=True), 0)
    assert e.UnplugOutput not in kinds(steps)
    assert machine.output.buffering


def test_a_standby_that_ends_in_order_costs_the_guest_no_answer() -> None:
    machine = protected()
    assert kinds(machine.handle(e.PeerShutdownRequested(), 10 * MS)) == [e.SendInvalidate]
    assert machine.handle(e.Tick(100 * MS), 100 * MS) == [], "no epoch for a replica that goes"
    assert machine.output.buffering, "until it has gone"
    assert machine.handle(e.HelloAcked(same_process=True, has_image=True), 110 * MS) == []
    assert kinds(machine.handle(e.PeerShutdownRequested(), 120 * MS)) == [e.SendInvalidate], "the first may be lost"
    assert kinds(machine.handle(e.Invalidated(), 130 * MS)) == [e.UnplugOutput, e.DiscardInFlight, e.NewSession]
    assert machine.state is p.PrimaryState.CONNECTING
    (finish,) = machine.handle(e.StopRequested(), 140 * MS)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == 0, "nobody has a replica that would have to be retired"


def test_a_standby_that_dies_while_it_ends_is_silent_like_any_other() -> None:
    machine = protected()
    machine.handle(e.PeerShutdownRequested(), 10 * MS)
    machine.handle(e.Tick(10 * MS), 5000 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    assert machine.output.buffering


def test_an_operator_s_word_counts_only_while_the_standby_is_silent() -> None:
    machine = protected()
    assert machine.handle(e.PeerFenced(3, last_contact_ns=10 * MS), 20 * MS) == []
    machine.handle(e.Tick(10 * MS), 1200 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    assert machine.handle(e.PeerFenced(3, last_contact_ns=1100 * MS), 1200 * MS) == [], "heard since"
    (finish,) = machine.handle(e.PeerFenced(3, last_contact_ns=10 * MS), 1300 * MS)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.later_term) == (0, 3)
    assert not machine.output.replicated


def test_it_counts_for_an_engine_that_has_never_met_the_standby() -> None:
    machine = p.PrimaryMachine(BASE, 10_001, 0, buffering=True)
    assert kinds(machine.handle(e.PeerFenced(3), 2000 * MS)) == [e.Exit]


def schedule(now_ms: int) -> FenceSchedule:
    """The last contact was at 0. The standby listens for 1 s, and a command may take 5 s."""
    return FenceSchedule(LastContact(0, 0), FenceWindows(1000 * MS, 5000 * MS), now_ms * MS)


def test_a_silent_standbys_host_is_switched_off_before_output_opens() -> None:
    machine = protected(continue_on_peer_loss=True)
    steps = {
        at: machine.handle(e.Tick(1, waiting_ns=1, fence_schedule=schedule(at)), at * MS)
        for at in range(100, 9000, 100)
    }
    due = [at for at, given in steps.items() if e.FenceSecondary() in given]
    assert due[0] == 8100
    assert not any(isinstance(step, e.UnplugOutput | e.Exit) for given in steps.values() for step in given)
    alarms = machine.handle(e.FenceFailed("the switch does not answer"), 9000 * MS)
    assert kinds(alarms) == [e.Alarm]
    assert "the switch does not answer" in str(machine.reason)
    assert machine.output.buffering
    assert machine.handle(e.FenceFailed("the switch does not answer"), 9000 * MS) == [], "one alarm is enough"
    (finish,) = machine.handle(e.PeerFenced(3, 1, "as fence-b says"), 9100 * MS)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.later_term) == (0, 3)
    assert "as fence-b says" in str(finish.status.reason)


def test_a_standby_that_was_heard_while_its_host_was_switched_off_still_counts() -> None:
    """The standby that was heard may be another one, which has a replica."""
    machine = protected(continue_on_peer_loss=True)
    for at in range(100, 8200, 100):
        machine.handle(e.Tick(1, waiting_ns=1, fence_schedule=schedule(at)), at * MS)
    assert machine.handle(e.PeerFenced(3, 8100 * MS, "as fence-b says"), 8200 * MS) == []
    assert machine.output.buffering


def test_nobody_is_switched_off_for_a_guest_for_which_nobody_waits() -> None:
    """Such as one without a network."""
    machine = protected(continue_on_peer_loss=True)
    assert machine.output.buffering
    for at in range(100, 30_000, 100):
        assert e.FenceSecondary() not in machine.handle(e.Tick(1, fence_schedule=schedule(at)), at * MS)


def test_an_engine_that_follows_one_whose_standby_is_off_says_so_and_waits_for_the_next_standby() -> None:
    machine = p.PrimaryMachine(BASE, 7, 0, unprotected=problems.peer_fenced("fence-b"), term=3)
    assert (machine.state, machine.reason) == (p.PrimaryState.UNPROTECTED, problems.peer_fenced("fence-b"))
    assert kinds(machine.handle(e.HelloAcked(same_process=False, has_image=False), 0)) == [
        e.DiscardInFlight,
        e.NewSession,
    ]
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), 0)
    assert kinds(steps)[:2] == [e.DiscardInFlight, e.StartFullSync]


def test_epoch_numbers_go_on_above_what_the_standby_has_seen() -> None:
    machine = p.PrimaryMachine(BASE, 7, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=False, last_epoch=40), 0)
    assert machine.epoch > 40


def test_a_round_of_known_pages_leaves_its_arena_free_and_its_dirt_ours() -> None:
    machine = welcomed()
    steps = machine.handle(e.Staged(0, 0, ARENA_PAGES), 0)
    assert steps == [e.RetainDirty(0)], "the driver looks at its queue between them"
    assert machine.deadline() == 0
    assert kinds(machine.handle(e.Tick(0), 0)) == [e.Precopy]


@pytest.mark.parametrize("event", [e.StopRequested(), e.GuestEnded(EndReason.POWEROFF)])
def test_an_engine_that_does_not_come_to_begin_speaks_for_the_one_before(event: e.PrimaryEvent) -> None:
    """The earlier engine may have left a replica with a standby, which would activate it once this engine is silent."""
    machine = p.PrimaryMachine(BASE, 10_001, 0, replicated=True)
    word = e.SendInvalidate if isinstance(event, e.StopRequested) else e.SendEnd
    assert word in kinds(machine.handle(event, 0))
    assert machine.output.replicated
    assert e.Exit in kinds(machine.handle(e.Invalidated(), 0))
    assert not machine.output.replicated
    assert kinds(p.PrimaryMachine(BASE, 10_001, 0).handle(event, 0)) == [e.Exit]


def test_the_interval_is_between_starts() -> None:
    machine = protected()
    assert machine.deadline() == 100 * MS
    assert not machine.handle(e.Tick(99 * MS), 99 * MS)
    assert kinds(machine.handle(e.Tick(100 * MS), 100 * MS)) == [e.Checkpoint]


def test_an_epoch_is_taken_early_for_a_reason() -> None:
    machine = protected()
    assert kinds(machine.handle(e.CheckpointRequested(Trigger.OUTPUT_FULL), 40 * MS)) == [e.Checkpoint]
    assert machine.scheduler.early[Trigger.OUTPUT_FULL] == 1
    machine.handle(e.Tick(40 * MS), 1200 * MS)
    machine.handle(e.CheckpointRequested(Trigger.OUTPUT_FULL), 1300 * MS)
    assert machine.scheduler.early[Trigger.OUTPUT_FULL] == 1, "nobody is there who could take it"


def test_what_did_not_fit_is_taken_as_soon_as_rounds_have_made_it_fit() -> None:
    """An interval later the dirty set would have grown again."""
    machine = protected()
    machine.handle(e.Tick(100 * MS), 100 * MS)
    assert kinds(machine.handle(e.ArenaOverflow(PAGES), 101 * MS)) == [e.Alarm, e.Precopy]
    steps = machine.handle(e.Staged(0, ARENA_PAGES, 0), 102 * MS)
    assert e.Checkpoint in kinds(steps)


def test_a_guest_that_cannot_come_to_rest_gets_time_to_run() -> None:
    """Linux freezes all tasks but the one that cannot be frozen, for 20 s. Asked again at once, it would never run."""
    machine = protected()
    machine.handle(e.Tick(100 * MS), 100 * MS)
    asked, now = 100 * MS, 5100 * MS
    machine.handle(e.StageFailed("suspend", trying_ns=now - asked), now)
    assert machine.deadline() == asked + 40_000 * MS
    assert not machine.handle(e.Tick(now), now)
    for _ in range(4):  # a disk that hangs for minutes: tried for 5 s each time, which is no minute yet
        asked, now = asked + 40_000 * MS, now + 40_000 * MS
        machine.handle(e.Tick(asked), asked)
        machine.handle(e.StageFailed("suspend", trying_ns=now - asked), now)
    assert str(machine.state) == "syncing", "not given up, and the last epoch is old by now"
    machine.handle(e.StageFailed("suspend"), now + 40_000 * MS)
    assert machine.deadline() == now + 40_100 * MS, "one that has not even taken the request is asked soon"


def test_one_that_comes_to_rest_late_is_asked_again_soon() -> None:
    machine = protected()
    machine.handle(e.Tick(100 * MS), 100 * MS)
    machine.handle(e.StageFailed("suspend", trying_ns=5000 * MS), 5100 * MS)
    machine.handle(e.LateSuspend(), 5300 * MS)
    assert machine.deadline() == 10_500 * MS, "it runs for as long as it stood still"
    (pause,) = machine.handle(e.Tick(10_500 * MS), 10_500 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.StageFailed("harvest"), 10_500 * MS)
    machine.handle(e.LateSuspend(), 10_500 * MS)
    assert machine.deadline() == 10_600 * MS, "of an older pause"


def test_one_that_always_comes_to_rest_late_is_not_protected() -> None:
    machine = protected()
    now = 0
    while str(machine.state) != "stopped":
        now = max(machine.deadline() or 0, now)
        assert now < 10 * BASE.stall_timeout_ns, "tried for ever"
        machine.handle(e.Tick(now), now)
        now += 5000 * MS
        machine.handle(e.StageFailed("suspend", trying_ns=5000 * MS), now)
        now += 1000 * MS
        machine.handle(e.LateSuspend(), now)
        machine.handle(e.Tick(now), now)


def test_what_goes_wrong_ten_times_a_second_is_told_once_until_all_is_well() -> None:
    machine = protected()
    told = 0
    for now in range(100, 1100, 100):
        machine.handle(e.Tick(now * MS), now * MS)
        told += kinds(machine.handle(e.StageFailed("harvest"), now * MS)).count(e.Alarm)
    assert told == 1
    ack_next(machine, 1200 * MS)
    machine.handle(e.Tick(1400 * MS), 1400 * MS)
    assert e.Alarm in kinds(machine.handle(e.StageFailed("harvest"), 1400 * MS))


def ack_next(machine: p.PrimaryMachine, now: int) -> None:
    """An epoch is taken, shipped and acked."""
    steps = machine.handle(e.Tick(now), now)
    while not (pauses := [step for step in steps if isinstance(step, e.Checkpoint)]):
        (live,) = [step for step in steps if isinstance(step, e.Precopy)]
        steps = machine.handle(e.Staged(live.arena, 0, 0), now)
    machine.handle(e.Staged(pauses[0].arena, 1, 0, closed=9), now)
    machine.handle(e.Sent(pauses[0].epoch, pauses[0].part), now)
    machine.handle(e.Acked(pauses[0].epoch, pauses[0].part), now)


def test_a_standby_without_an_epoch_protects_nobody_until_it_has_one() -> None:
    machine = protected()
    (alarm,) = machine.handle(e.ReplicaDropped(), MS)
    assert "--receive-buffer" in str(alarm)
    assert (str(machine.state), machine.acked_epoch) == ("syncing", None)
    machine.handle(e.Tick(1), 2000 * MS)
    assert str(machine.state) == "disconnected"
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 2100 * MS)
    assert str(machine.state) == "syncing", "its return gives it none"
    ack_next(machine, 2200 * MS)
    assert str(machine.state) == "protected"


def test_an_epoch_that_does_not_come_to_be_is_told() -> None:
    """The last one is there, and older by the minute."""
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


def test_epochs_that_are_due_and_do_not_come_through_are_told() -> None:
    """Both arenas wait for a connection that takes nothing, while the other one lives."""
    machine = protected()
    fill_arenas(machine)
    for now in range(300, 5500, 100):
        machine.handle(e.Tick(now * MS), now * MS)
    assert str(machine.state) == "syncing"


def test_a_standby_that_takes_no_parts_does_not_come_and_go() -> None:
    """The standby is heard on its control connection."""
    machine = protected()
    first = machine.epoch
    fill_arenas(machine)
    machine.handle(e.SendFailed(first, 0, "cut"), 5200 * MS)
    machine.handle(e.Tick(10_300 * MS), 10_300 * MS)
    assert str(machine.state) == "disconnected"
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 10_400 * MS)
    assert str(machine.state) == "syncing", "the last epoch is old"


def test_an_acked_epoch_is_released_although_its_connection_broke_before_that_was_confirmed() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    assert machine.handle(e.Acked(pause.epoch, pause.part), 110 * MS) == [], "the arena may still be read"
    steps = machine.handle(e.SendFailed(pause.epoch, pause.part, "cut"), 120 * MS)
    assert kinds(steps) == [e.ReleaseOutput, e.ClearDirty]


def test_holes_are_no_memory_that_outruns_its_copy() -> None:
    """The smallest guest has a million, and its standby may have to be told of each."""
    machine = welcomed(max_precopy_iterations=1)
    for part in range(10):
        machine.handle(e.Staged(part % 2, ARENA_PAGES, PAGES, gone=ARENA_PAGES), 0)
        machine.handle(e.Sent(machine.epoch, part), 0)
        machine.handle(e.Acked(machine.epoch, part), 0)
    steps = machine.handle(e.Staged(0, ARENA_PAGES, 0, gone=ARENA_PAGES), 0)
    assert kinds(steps) == [e.SendPart], "the guest's output would wait for this part, too"
    assert machine.deadline() is None
    machine.handle(e.Sent(machine.epoch, 10), 0)
    assert e.Checkpoint in kinds(machine.handle(e.Acked(machine.epoch, 10), 0))
    machine.handle(e.ArenaOverflow(PAGES), 0)
    assert str(machine.state) == "syncing", "not given up"


def test_nor_does_the_ack_of_the_one_before_hide_it() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    machine.handle(e.Tick(200 * MS), 200 * MS)
    machine.handle(e.ArenaOverflow(PAGES), 200 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 300 * MS)
    machine.handle(e.Acked(pause.epoch, pause.part), 300 * MS)
    machine.handle(e.Tick(5300 * MS), 5300 * MS)
    assert str(machine.state) == "syncing"


def test_a_part_that_takes_its_time_on_a_slow_link_is_progress() -> None:
    machine = welcomed()
    machine.handle(e.Staged(0, ARENA_PAGES, PAGES), 0)
    late = 2 * BASE.stall_timeout_ns
    for now in range(0, late, 1000 * MS):
        machine.handle(e.Tick(now, sent=now), now)
    machine.handle(e.Sent(machine.epoch, 0), late)
    machine.handle(e.Tick(late, sent=late), late + 1)
    assert str(machine.state) == "syncing", "nor is its ack late"
    machine.handle(e.FramesMissing(machine.epoch, 0, None), late)
    for now in range(late, 3 * late, 1000 * MS):  # what is sent again and again is none
        machine.handle(e.Tick(now, sent=now), now)
    assert str(machine.state) == "stopped", "given up"


def test_an_interval_is_chosen_by_what_epochs_take() -> None:
    machine = protected(interval=AddedLatency(1000 * MS))
    before = machine.scheduler.interval.ns
    (pause,) = machine.handle(e.Tick(before), before)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 0, 0, 2, pause_ns=MS), before)
    assert machine.scheduler.interval.ns > before


def test_a_time_without_a_standby_is_no_ack_that_took_so_long() -> None:
    machine = protected(interval=AddedLatency(200 * MS))
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 0, 0, closed=2, pause_ns=MS), 100 * MS)
    machine.handle(e.Tick(100 * MS), 1200 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    machine.handle(e.HelloAcked(same_process=True, has_image=True), 60_000 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 60_010 * MS)
    machine.handle(e.Acked(pause.epoch, pause.part), 60_010 * MS)
    (again,) = machine.handle(e.Tick(60_200 * MS), 60_200 * MS)
    assert isinstance(again, e.Checkpoint)
    machine.handle(e.Staged(again.arena, 0, 0, closed=3, pause_ns=MS), 60_200 * MS)
    assert machine.scheduler.interval.ns < 400 * MS


def test_no_arena_no_epoch() -> None:
    machine = protected()
    fill_arenas(machine)
    assert machine.deadline() is None
    assert not [s for s in machine.handle(e.Tick(300 * MS), 300 * MS) if isinstance(s, e.Checkpoint)]


def test_output_that_waits_while_no_arena_is_free_has_its_epoch_as_soon_as_one_is() -> None:
    machine = protected(interval=OnDemand(100 * MS, 1000 * MS))
    waits = e.CheckpointRequested(Trigger.OUTPUT_WAITS)
    taken = []
    for at in (150, 250):
        (pause,) = machine.handle(waits, at * MS)
        assert isinstance(pause, e.Checkpoint)
        machine.handle(e.Staged(pause.arena, 1, 0, closed=at), at * MS)
        taken.append(pause)
    assert machine.handle(waits, 400 * MS) == []
    machine.handle(e.Sent(taken[0].epoch, 0), 410 * MS)
    assert e.Checkpoint in kinds(machine.handle(e.Acked(taken[0].epoch, 0), 411 * MS))


def test_an_ack_before_zeromq_let_go_does_not_free_the_arena() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    assert machine.handle(e.Acked(pause.epoch, pause.part), 101 * MS) == []
    assert kinds(machine.handle(e.Sent(pause.epoch, pause.part), 102 * MS)) == [e.ReleaseOutput, e.ClearDirty]


def test_silence_holds_and_the_standby_returns_with_its_memory() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    assert kinds(machine.handle(e.Tick(100 * MS), 1200 * MS)) == [e.Alarm]
    assert machine.state is p.PrimaryState.DISCONNECTED
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True), 1300 * MS)
    assert e.QueryMissing(pause.epoch, pause.part) in steps
    assert machine.state.value == "protected"


def test_giving_up_waits_for_the_replica_to_be_retired() -> None:
    machine = welcomed(max_precopy_iterations=1)
    for _ in range(4):
        steps = machine.handle(e.Staged(0, ARENA_PAGES, 0), 0)
        machine.handle(e.Sent(machine.epoch, machine._next.part - 1), 0)
        machine.handle(e.Acked(machine.epoch, machine._next.part - 1), 0)
        steps = machine.handle(e.ArenaOverflow(PAGES), 0)
        if machine.state is p.PrimaryState.STOPPING:
            break
    assert e.SendInvalidate in kinds(steps)
    assert e.UnplugOutput not in kinds(steps)
    steps = machine.handle(e.Invalidated(), 1)
    assert kinds(steps) == [e.UnplugOutput, e.Exit]
    assert isinstance(steps[1], e.Exit)
    assert steps[1].status.exit_code == ProtectionLostError.exit_code


def test_the_next_life_of_a_standby_answers_for_the_one_before() -> None:
    machine = protected()
    machine.handle(e.StopRequested(), 10 * MS)
    steps = machine.handle(e.HelloAcked(same_process=False, has_image=False, has_replica=False), 20 * MS)
    assert kinds(steps) == [e.SendInvalidate]
    assert kinds(machine.handle(e.Invalidated(), 30 * MS)) == [e.UnplugOutput, e.Exit]


def test_unconfirmed_retirement_leaves_the_output_shut() -> None:
    machine = protected()
    machine.handle(e.StopRequested(), 10 * MS)
    steps = machine.handle(e.Tick(10 * MS), 6000 * MS)
    assert kinds(steps) == [e.Exit]
    assert isinstance(steps[0], e.Exit)
    assert steps[0].status.exit_code == 1
    assert "stays blocked" in str(steps[0].status.reason)
    assert steps[0].unanswered == e.SendInvalidate(problems.STOP_REQUESTED), "others say it on"


@pytest.mark.parametrize("reason", [reason for reason in EndReason if reason is not EndReason.HOST_LOST])
def test_a_guest_that_ends_on_purpose_is_announced(reason: EndReason) -> None:
    """Then its last words leave. `xl save -c` ends it for the standby, and it goes on here."""
    machine = protected()
    assert e.SendEnd(reason) in machine.handle(e.GuestEnded(reason), 0)
    steps = machine.handle(e.Invalidated(), 0)
    assert kinds(steps) == [e.UnplugOutput, e.Exit]


def test_a_lost_host_is_met_with_silence() -> None:
    (finish,) = protected().handle(e.GuestEnded(EndReason.HOST_LOST), 0)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == HostLostError.exit_code


def test_where_the_other_side_runs_the_guest_it_stays_paused_here() -> None:
    steps = protected().handle(e.Refused("active", "term 2 runs it", 2), 0)
    assert kinds(steps) == [e.PauseGuest, e.Exit]
    assert isinstance(steps[1], e.Exit)
    assert steps[1].status.exit_code == RefusedError.exit_code


@pytest.mark.parametrize("code", ["active", "term", "busy", "memory", "state", "a later release's"])
@pytest.mark.parametrize("known", [0, 1, 2])
def test_no_refusal_stops_a_guest_that_was_started_here_in_as_late_a_term(code: str, known: int) -> None:
    """The guest here may be the only copy that runs, because it took over from the old one in that very term."""
    machine = p.PrimaryMachine(BASE, 1, 0, term=2)
    (finish,) = machine.handle(e.Refused(code, "it was taken over", known), 0)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == RefusedError.exit_code
    assert "keeps running here" in str(finish.status.reason)


def test_a_guest_that_has_come_back_is_protected_in_a_later_term() -> None:
    machine = p.PrimaryMachine(BASE, 1, 0)
    (finish,) = machine.handle(e.Refused("returned", "it is yours", 2), 0)
    assert isinstance(finish, e.Exit)
    assert (finish.status.exit_code, finish.status.later_term) == (0, 3)
    assert machine.state is p.PrimaryState.STOPPED


def test_digests_that_come_while_the_standby_is_silent_are_not_lost() -> None:
    """Digests come once. If they were passed over, no part would ever be staged after the standby's return."""
    machine = p.PrimaryMachine(BASE, 1, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=True), 0)
    silent = FULL_SYNC_TIMEOUT_FACTOR * BASE.peer_timeout_ns
    machine.handle(e.Tick(1), 1 + silent)
    assert str(machine.state) == "syncing", "a standby that is slow to answer still takes a first copy"
    machine.handle(e.Tick(1), 2 + silent)
    assert machine.state is p.PrimaryState.DISCONNECTED
    machine.handle(e.DigestsReceived(), silent + 100 * MS)
    steps = machine.handle(e.HelloAcked(same_process=True, has_image=True), silent + 200 * MS)
    assert kinds(steps) == [e.Precopy]


def test_a_first_copy_is_not_given_up_for_a_silence_and_goes_on_after_a_lost_ack() -> None:
    policy = replace(BASE, peer_timeout_ns=BASE.stall_timeout_ns // 5)
    machine = p.PrimaryMachine(policy, 1, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=False), 0)
    long = 2 * policy.stall_timeout_ns
    for now in range(1, long, 100 * MS):
        machine.handle(e.Tick(1), now)
    assert str(machine.state) == "syncing"
    (live,) = machine.handle(e.Tick(long), long)
    assert isinstance(live, e.Precopy), "it is heard again"
    machine.handle(e.Staged(live.arena, 9, 0, closed=None), long)
    machine.handle(e.Sent(live.epoch, live.part), long)
    late = long + policy.ack_timeout_ns + MS
    machine.handle(e.Tick(late), late)
    assert reason_code(machine) == "ack-timeout"
    assert str(machine.state) == "disconnected"


def test_a_standby_that_lives_and_never_acks_does_not_hold_the_output_for_ever() -> None:
    """Such a standby says hello again and again, which is no progress (invariant 9)."""
    machine = protected()
    ship_next(machine)
    now = 100 * MS
    while machine.state is not p.PrimaryState.STOPPING:
        now += 100 * MS
        assert now < 2 * BASE.stall_timeout_ns, "never given up"
        steps = machine.handle(e.Tick(now), now)
        if e.SendHello(resume=True) in steps:
            machine.handle(e.HelloAcked(same_process=True, has_image=True), now)
    assert now > BASE.stall_timeout_ns


def test_a_first_copy_waits_for_those_of_other_guests() -> None:
    machine = welcomed(arenas=1)
    machine.handle(e.Staged(0, ARENA_PAGES, PAGES), 0)
    epoch = machine.epoch
    assert kinds(machine.handle(e.Deferred(epoch, 0), 0)) == [e.AbortSend, e.Alarm]
    assert "--receive-buffer" in str(machine.reason)
    machine.handle(e.Sent(epoch, 0), MS)
    for now in range(MS, 2 * BASE.stall_timeout_ns, 600 * MS):
        if e.QueryMissing(epoch, 0) in machine.handle(e.Tick(now), now):
            assert kinds(machine.handle(e.Deferred(epoch, 0), now)) == [e.AbortSend], "told once"
    assert str(machine.state) == "syncing"
    assert kinds(machine.handle(e.FramesMissing(epoch, 0, None), now)) == [e.SendPart]


def test_an_epoch_of_a_protected_guest_is_not_put_off_for_ever() -> None:
    machine = protected()
    pause = ship_next(machine)
    for now in range(100 * MS, 2 * BASE.stall_timeout_ns, 600 * MS):
        if e.QueryMissing(pause.epoch, pause.part) in machine.handle(e.Tick(now), now):
            machine.handle(e.Deferred(pause.epoch, pause.part), now)
    assert str(machine.state) == "stopped"


def test_what_is_put_off_late_changes_nothing() -> None:
    machine = protected()
    assert machine.handle(e.Deferred(machine.epoch - 1, 0), 0) == []


def test_the_time_of_a_silence_does_not_count_as_lack_of_progress() -> None:
    machine = protected()
    silent = 2 * BASE.stall_timeout_ns
    machine.handle(e.Tick(1), 1200 * MS)
    assert machine.state.value == "disconnected"
    machine.handle(e.HelloAcked(same_process=True, has_image=True), silent)
    machine.handle(e.Tick(silent), silent)
    assert machine.state is p.PrimaryState.PROTECTED


def test_nor_does_a_silence_that_came_while_an_ack_was_awaited_in_vain() -> None:
    machine = protected()
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 100 * MS)
    machine.handle(e.Tick(5200 * MS), 5200 * MS)
    assert reason_code(machine) == "ack-timeout"
    silent = 2 * BASE.stall_timeout_ns
    machine.handle(e.Tick(5200 * MS), 7000 * MS)
    machine.handle(e.HelloAcked(same_process=True, has_image=True), silent)
    machine.handle(e.Tick(silent), silent)
    assert machine.state is p.PrimaryState.PROTECTED


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT])
def test_the_end_of_a_guest_is_said_to_a_silent_standby_too(reason: EndReason) -> None:
    """The standby may be back in a moment with its replica, and would run a guest that was switched off."""
    machine = protected()
    machine.handle(e.Tick(1), 1200 * MS)
    assert machine.state is p.PrimaryState.DISCONNECTED
    assert e.SendEnd(reason) in machine.handle(e.GuestEnded(reason), 1300 * MS)
    assert e.SendEnd(reason) in machine.handle(e.Tick(1), 2000 * MS)
    (finish,) = machine.handle(e.Tick(1), 9000 * MS)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == 1


def test_where_nobody_has_a_replica_the_end_of_the_guest_is_the_end() -> None:
    (finish,) = p.PrimaryMachine(BASE, 1, 0).handle(e.GuestEnded(EndReason.POWEROFF), 0)
    assert isinstance(finish, e.Exit)
    assert finish.status.exit_code == 0
    earlier = p.PrimaryMachine(BASE, 1, 0, buffering=True)  # by an engine whose standby may have one
    assert e.SendEnd(EndReason.POWEROFF) in earlier.handle(e.GuestEnded(EndReason.POWEROFF), 0)


def test_a_silent_standby_is_looked_for_until_it_is_gone_or_back() -> None:
    """The standby may be stopped first and killed later."""
    machine = protected(continue_on_peer_loss=True)
    assert e.CheckPeerExit() in machine.handle(e.Tick(1), 1200 * MS)
    alarms = kinds(machine.handle(e.PeerExitChecked(exited=False, detail="stopped"), 1300 * MS))
    assert alarms == [e.Alarm]
    asked = [at for at in range(1300, 20_000, 100) if machine.handle(e.Tick(1), at * MS) == [e.CheckPeerExit()]]
    assert len(asked) in (3, 4)
    assert machine.handle(e.PeerExitChecked(exited=False, detail="stopped"), 20_000 * MS) == []
    assert e.UnplugOutput in kinds(machine.handle(e.PeerExitChecked(exited=True, detail="gone"), 21_000 * MS))


def test_a_new_standby_that_dies_before_it_takes_the_session_is_looked_for_too() -> None:
    """The new standby's first word has ended the old session. The guest's output is held, and no other standby may
    come.
    """
    machine = protected(continue_on_peer_loss=True)
    machine.handle(e.HelloAcked(same_process=False, has_image=False, has_replica=False), 10 * MS)
    assert machine.state is p.PrimaryState.CONNECTING
    asked = [at for at in range(100, 20_000, 100) if machine.handle(e.Tick(10 * MS), at * MS) == [e.CheckPeerExit()]]
    assert len(asked) in (3, 4)
    assert e.UnplugOutput in kinds(machine.handle(e.PeerExitChecked(exited=True, detail="gone"), 20_000 * MS))
    assert str(machine.state) == "unprotected"


def test_tick_with_long_round_trip_raises_peer_timeout_and_warns_once() -> None:
    machine = protected()
    assert kinds(machine.handle(e.Tick(MS, round_trip_ns=700 * MS), MS)) == [e.Warn]
    assert machine.policy.peer_timeout_ns == 2100 * MS
    assert machine.handle(e.Tick(2 * MS, round_trip_ns=700 * MS), 2 * MS) == []


def test_checkpoint_limits_suspend_time_only_if_output_is_buffered() -> None:
    assert ship_next(protected()).timeout_ns == 2000 * MS
    assert ship_next(protected(max_output_delay_ns=0)).timeout_ns is None
    first = welcomed(buffers_output=False).handle(e.Staged(0, 0, 0), 0)[-1]
    assert isinstance(first, e.Checkpoint)
    assert first.timeout_ns is None


def test_a_secondary_that_is_far_away_is_not_silent_for_a_packet_that_was_lost() -> None:
    assert BASE.allowing_for(300 * MS) is BASE
    assert BASE.allowing_for(700 * MS).peer_timeout_ns == 2100 * MS
