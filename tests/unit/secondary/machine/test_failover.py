"""The standby's state machine from silence to a guest that runs, and what comes in between."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import FenceResult, HostStatus
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership, Side
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState, problems
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.peer import MAX_UNREACHABLE_NS
from tests.support.rigs.secondary_machine import (
    DEAD,
    ENGINE_GONE,
    FENCED,
    NOT_FENCED,
    POLICY,
    RESTART,
    SECOND,
    STUCK,
    UUID,
    activating,
    active,
    committed,
    fencing,
    final,
    hello,
    machine,
    of_kind,
    reason_code,
    refused,
    silence,
    standing_by,
    state,
    tell,
)


def test_silence_alone_leads_to_activation_step_by_step() -> None:
    standby = standing_by()
    assert tell(standby, ev.Tick(0, 0)) == []
    assert tell(standby, silence()) == [ev.ProbePeer(1)]
    assert tell(standby, silence()) == []
    assert tell(standby, ev.ProbeDone(1, DEAD, 0)) == [ev.FencePeer(2)]
    assert tell(standby, ev.FenceDone(2, FENCED, 0)) == [ev.StoreTerm(2, Side.LOCAL, 2)]
    assert tell(standby, ev.TermStored(2, Side.LOCAL)) == [ev.StartGuest(1)]
    assert state(standby) is SecondaryState.PROMOTING
    tell(standby, ev.GuestStarted(7))
    assert state(standby) is SecondaryState.ACTIVE


@pytest.mark.parametrize("view", [DEAD, STUCK, HostStatus(None, None, ""), HostStatus(True, None, "")])
def test_whatever_else_the_probe_sees_it_fences(view: HostStatus) -> None:
    standby = standing_by()
    tell(standby, silence())
    assert tell(standby, ev.ProbeDone(1, view, 0)) == [ev.FencePeer(2)]


def test_a_standby_that_is_syncing_is_never_activated() -> None:
    standby = machine()
    tell(standby, hello(), ev.PartComplete(1, 1, 0, final=False))
    (alarm,) = tell(standby, silence())
    assert isinstance(alarm, ev.Alarm)
    assert tell(standby, silence(100 * SECOND)) == []  # told once
    assert state(standby) is SecondaryState.SYNCING


def test_planted_activation_waits_for_acked_epochs() -> None:
    """Epoch 2 is acked, so it was promised: nothing is fenced, let alone started, before it is committed."""
    standby = standing_by(pending=True)
    tell(standby, silence())
    assert tell(standby, ev.ProbeDone(1, DEAD, 0)) == []
    assert of_kind(ev.FencePeer, tell(standby, committed(2))) == [ev.FencePeer(2)]
    tell(standby, ev.FenceDone(2, FENCED, 0))
    assert tell(standby, ev.TermStored(2, Side.LOCAL)) == [ev.StartGuest(2)]


def test_planted_an_epoch_that_is_whole_and_not_acked_is_not_activated() -> None:
    standby = fencing()
    assert tell(standby, final(2)) == []  # held: no ack while the fence is under way
    out = tell(standby, ev.FenceDone(2, FENCED, 0))
    assert not of_kind(ev.SendAck, out)
    assert not of_kind(ev.Commit, out)
    assert tell(standby, ev.TermStored(2, Side.LOCAL)) == [ev.StartGuest(1)]


def test_a_replica_that_fails_its_last_audit_is_not_activated() -> None:
    standby = standing_by(pending=True)
    tell(standby, silence(), ev.ProbeDone(1, DEAD, 0))
    out = tell(standby, committed(2, 77))
    assert not of_kind(ev.FencePeer, out)
    assert state(standby) is SecondaryState.INVALIDATED
    assert tell(standby, silence(), silence(100 * SECOND)) == []


def test_a_lost_engine_is_waited_for_within_its_limit() -> None:
    standby = standing_by()
    tell(standby, silence(), ev.ProbeDone(1, ENGINE_GONE, 5 * SECOND))
    assert state(standby) is SecondaryState.ENGINE_LOST
    assert tell(standby, silence(6 * SECOND)) == [ev.ProbePeer(2)]
    assert tell(standby, ev.ProbeDone(2, ENGINE_GONE, 6 * SECOND)) == []
    assert tell(standby, silence(15 * SECOND)) == [ev.FencePeer(3)]


def test_a_lost_engine_whose_host_dies_is_not_waited_for() -> None:
    standby = standing_by()
    tell(standby, silence(), ev.ProbeDone(1, ENGINE_GONE, 0), silence(SECOND))
    assert tell(standby, ev.ProbeDone(2, DEAD, SECOND)) == [ev.FencePeer(3)]


def test_an_engine_that_is_started_again_goes_on() -> None:
    standby = standing_by()
    tell(standby, silence(), ev.ProbeDone(1, ENGINE_GONE, 0))
    assert of_kind(ev.SendHelloAck, tell(standby, hello(session=2)))
    assert state(standby) is SecondaryState.STANDBY
    assert standby.committed == 1


@pytest.mark.parametrize("word", [ev.MessageReceived(1), hello(resume=True)])
def test_a_primary_that_returns_before_the_fence_goes_on(word: ev.SecondaryEvent) -> None:
    standby = standing_by()
    tell(standby, silence(), word)
    assert state(standby) is SecondaryState.STANDBY
    assert tell(standby, ev.ProbeDone(1, DEAD, 0)) == []  # of the silence that is over
    assert state(standby) is SecondaryState.STANDBY


def test_a_primary_that_returns_during_the_fence_is_answered_when_it_is_decided() -> None:
    standby = fencing()
    assert tell(standby, hello(resume=True)) == []
    out = tell(standby, ev.FenceDone(2, FENCED, 0))
    assert [step.code for step in out if isinstance(step, ev.SendRefused)] == ["active"]

    standby = fencing()
    assert tell(standby, final(2), hello(resume=True)) == []
    out = tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert of_kind(ev.SendAck, out) == [ev.SendAck(2, 0, True)]
    assert of_kind(ev.SendHelloAck, out)
    assert state(standby) is SecondaryState.STANDBY


def test_an_epoch_given_up_while_a_fence_is_under_way_is_not_acked_after_it() -> None:
    standby = fencing()
    tell(standby, final(2), ev.EpochAborted(), final(3))
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert of_kind(ev.SendAck, tell(standby, ev.MessageReceived(1))) == [ev.SendAck(3, 0, True)]


def test_a_failed_fence_says_why_and_is_tried_again_while_silence_lasts() -> None:
    standby = fencing()
    (alarm,) = tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert alarm == ev.Alarm(problems.not_fenced("it does not answer", deferred=False))
    assert state(standby) is SecondaryState.FAILED
    assert tell(standby, silence(RETRY_NS - 1)) == []
    assert tell(standby, ev.Tick(RETRY_NS, 0)) == []
    assert tell(standby, silence(RETRY_NS)) == [ev.FencePeer(3)]
    assert tell(standby, ev.FenceDone(3, NOT_FENCED, RETRY_NS)) == []  # the same: no second alarm
    assert tell(standby, ev.MessageReceived(1)) == [ev.ClearFailoverRecord()], "it was not stopped: its note goes"
    assert state(standby) is SecondaryState.STANDBY


def test_a_fence_that_fails_for_the_same_reason_after_weeks_of_protection_is_an_alarm_again() -> None:
    standby = fencing()
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0), ev.MessageReceived(1), final(2), committed(2))
    tell(standby, silence(), ev.ProbeDone(3, DEAD, 0))
    assert of_kind(ev.Alarm, tell(standby, ev.FenceDone(4, NOT_FENCED, 0)))


def test_after_a_long_silence_only_an_operator_has_the_old_host_fenced() -> None:
    """A network was cut that leads to the fence, too, and is mended: the host may have been well all the while."""
    standby = fencing()
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert tell(standby, ev.Tick(MAX_UNREACHABLE_NS, MAX_UNREACHABLE_NS)) == [ev.FencePeer(3)]
    tell(standby, ev.FenceDone(3, NOT_FENCED, MAX_UNREACHABLE_NS))
    later = MAX_UNREACHABLE_NS + 2 * SECOND
    assert tell(standby, ev.Tick(later, later)) == [ev.RequireOverride(4, MAX_UNREACHABLE_NS)]
    tell(standby, ev.FenceDone(4, NOT_FENCED, later), ev.MessageReceived(1))
    assert state(standby) is SecondaryState.STANDBY


def test_a_result_of_an_earlier_fence_is_not_taken_for_a_later_one() -> None:
    standby = fencing()
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0), silence(RETRY_NS))
    assert tell(standby, ev.FenceDone(2, FENCED, 0)) == []
    assert state(standby) is SecondaryState.FENCING


def test_a_failed_term_or_start_is_resumed_where_it_stood_and_never_fenced_again() -> None:
    standby = activating()
    tell(standby, ev.TermFailed("disk full", 0))
    assert state(standby) is SecondaryState.FAILED
    assert tell(standby, ev.Tick(RETRY_NS, 0)) == [ev.StoreTerm(2, Side.LOCAL, 2)]
    assert tell(standby, ev.TermStored(2, Side.LOCAL)) == [ev.StartGuest(1)]
    tell(standby, ev.StartFailed("address in use", 0))
    assert state(standby) is SecondaryState.FAILED
    assert tell(standby, ev.Tick(RETRY_NS, 0)) == [ev.StartGuest(1)]
    assert tell(standby, ev.GuestStarted(7)) == [ev.ClearFailoverRecord()]
    assert state(standby) is SecondaryState.ACTIVE


def test_a_guest_that_is_fenced_and_runs_nowhere_is_owed_until_it_runs_here() -> None:
    """The old domain is gone, and the start may fail for long. If the daemon ended meanwhile, the only copy would be
    lost.
    """
    standby = standing_by()
    assert not standby.has_only_copy
    tell(standby, silence())
    assert not standby.has_only_copy, "its host may live"
    tell(standby, ev.ProbeDone(1, DEAD, 0))
    assert standby.has_only_copy, "it is being stopped"
    tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert standby.has_only_copy, "nothing is heard of it, though nothing was proved"
    assert "`checkpointd failover" in str(standby.exit_delay)
    tell(standby, ev.MessageReceived(1))
    assert not standby.has_only_copy, "it lives"
    tell(standby, silence(), ev.ProbeDone(3, DEAD, 0), ev.FenceDone(4, FENCED, 0))
    assert standby.has_only_copy
    tell(standby, ev.TermFailed("disk full", 0))
    assert (state(standby), standby.has_only_copy) == (SecondaryState.FAILED, True)
    tell(standby, ev.Tick(RETRY_NS, 0), ev.TermStored(2, Side.LOCAL))
    tell(standby, ev.StartFailed("no memory", RETRY_NS))
    assert (state(standby), standby.has_only_copy) == (SecondaryState.FAILED, True)
    tell(standby, ev.Tick(2 * RETRY_NS, 0), ev.GuestStarted(7))
    assert not standby.has_only_copy


@pytest.mark.parametrize("make", [activating, active])
def test_once_fenced_the_old_primary_is_refused(make: Callable[[], SecondaryMachine]) -> None:
    standby = make()
    assert refused(tell(standby, hello(resume=True)))
    assert refused(tell(standby, hello(session=5)))
    assert refused(tell(standby, ev.MessageReceived(1))) == ["active"]
    assert refused(tell(standby, ev.InvalidateReceived(1, "stop"))) == ["active"]
    assert refused(tell(standby, ev.EndReceived(1, EndReason.DESTROYED))) == ["active"]
    assert tell(standby, final(2)) == []


def test_an_active_guest_is_given_up_to_a_higher_term_only_and_only_if_it_is_not_here() -> None:
    standby = active()
    assert refused(tell(standby, hello(session=5, term=2))) == ["active"]
    assert refused(tell(standby, hello(session=5, term=3, guest_here=True))) == ["active"]
    out = tell(standby, hello(session=5, term=3))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(5, 0, None)]
    assert state(standby) is SecondaryState.SYNCING
    assert standby.committed is None


def test_an_active_guest_that_has_left_is_given_to_another_domain_of_its_in_a_later_term() -> None:
    standby = active()
    for term in (1, 2):
        assert refused(tell(standby, hello(session=5, term=term, has_newer_data=True))) == ["returned"]
    here = hello(session=5, has_newer_data=True, guest_here=True)
    assert refused(tell(standby, here)) == ["term"]
    assert refused(tell(standby, hello(session=5))) == ["term"], "the domain that was taken over"
    assert state(standby) is SecondaryState.ACTIVE
    out = tell(standby, hello(session=6, term=3, has_newer_data=True))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(6, 0, None)]


def test_a_guest_that_has_lived_on_in_a_higher_term_is_not_taken_back() -> None:
    """The guest's output was open there, so the replica here is older. It is neither kept nor worth a fence."""
    standby = standing_by()
    tell(standby, silence())
    assert standby.handle(hello(session=2, term=2)) == [ev.StoreTerm(2, Side.PEER, 2)]
    assert standby.handle(ev.ProbeDone(1, DEAD, 0)) == [], "no fence for the old one meanwhile"
    tell(standby, hello(first_epoch=2))  # the old engine comes between: the word that is kept is the last one
    (dropped, refusal) = standby.handle(ev.TermStored(2, Side.PEER))
    assert isinstance(dropped, ev.DropReplica)
    assert refused([refusal]) == ["term"]
    assert tell(standby, silence(100 * SECOND)) == []
    assert of_kind(ev.SendHelloAck, tell(standby, hello(session=2, term=2))) == [ev.SendHelloAck(2, 0, None)]
    assert state(standby) is SecondaryState.SYNCING


def test_a_guest_whose_records_are_lost_is_not_taken_for_an_old_one() -> None:
    """The answer `term` would pause it, and it may be the only one there is."""
    standby = machine(Ownership(UUID, 3, next_epoch=20_001))
    assert refused(tell(standby, hello(has_newer_data=True))) == ["returned"]
    assert refused(tell(standby, hello(has_newer_data=False))) == ["term"], "its data is superseded"
    assert refused(tell(standby, hello(has_newer_data=True, resume=True))) == ["term"]


def test_a_higher_term_that_cannot_be_stored_puts_no_fence_off() -> None:
    standby = standing_by()
    tell(standby, silence())
    standby.handle(hello(session=2, term=2))
    standby.handle(ev.ProbeDone(1, DEAD, 0))
    out = standby.handle(ev.TermFailed("disk full", 0))
    assert refused(out) == ["state"]
    assert of_kind(ev.FencePeer, out) == [ev.FencePeer(2)]


def test_a_restarted_secondary_knows_what_it_took_over() -> None:
    standby = machine(Ownership(UUID, 2, next_epoch=9, promoted=True))
    assert state(standby) is SecondaryState.ACTIVE
    assert refused(tell(standby, hello(term=1))) == ["term"]
    assert refused(tell(standby, hello(term=2))) == ["active"]
    assert tell(standby, silence(100 * SECOND)) == []


# ---------------------------------------------------------------- interrupted everywhere


def test_every_crash_during_activation_leaves_at_most_one_runner(tmp_path: Path) -> None:
    """The whole story from Hello to a running guest, cut off after each instruction in turn; then both
    daemons come back. Whatever was done before the crash, the old primary runs on only if it was
    neither fenced nor superseded, and the new life starts nothing that it did not commit itself.
    """
    crashes = 0
    for crash_at in range(1, 100):
        store = OwnershipStore(tmp_path / str(crash_at))
        notes = FailoverLog(store)
        done = perform_story(store, notes, crash_at)
        record, note = store.load(UUID), notes.load(UUID)
        if len(done) < crash_at:
            break
        crashes += 1
        started = any(isinstance(step, ev.StartGuest) for step in done)
        assert record.promoted or not started
        again = SecondaryMachine(POLICY, record, note)
        fenced = any(isinstance(step, ev.FencePeer) for step in done)
        finished = isinstance(done[-1], ev.ClearFailoverRecord)
        assert (note is None) == (finished or not fenced)
        assert again.state is not SecondaryState.WAITING or not fenced, "a fenced guest waits for nobody"
        again_silent = tell(again, silence(), silence(100 * SECOND))
        assert not of_kind(ev.StartGuest, again_silent)
        assert not of_kind(ev.FencePeer, again_silent)
        out = tell(again, hello(resume=True, guest_here=started))
        if record.promoted:
            assert refused(out) == ["term"]
        else:
            assert of_kind(ev.SendHelloAck, out)
            assert not of_kind(ev.SendAck, tell(again, final(3)))
            assert not of_kind(ev.ProbePeer, tell(again, silence(200 * SECOND)))
    assert crashes == 14  # each instruction of the story below


def perform_story(store: OwnershipStore, notes: FailoverLog, crash_at: int) -> list[ev.Instruction]:
    """Play it with a real term store; gives the instructions performed until the crash."""
    standby = SecondaryMachine(POLICY, store.load(UUID))
    done: list[ev.Instruction] = []
    events: list[ev.SecondaryEvent] = [hello(), final(1), final(2), silence()]
    while events:
        for step in standby.handle(events.pop(0)):
            answer = perform(step, notes)
            done.append(step)
            if len(done) == crash_at:
                return done
            if answer is not None:
                events.insert(0, answer)
    assert state(standby) is SecondaryState.ACTIVE
    return done


def perform(step: ev.Instruction, notes: FailoverLog) -> ev.SecondaryEvent | None:
    match step:
        case ev.StoreTerm():
            return Fencer(UUID, notes, Mock(), 1.0, int).store_term(step)
        case ev.Commit(epoch):
            return committed(epoch)
        case ev.ProbePeer(attempt):
            return ev.ProbeDone(attempt, DEAD, 0)
        case ev.FencePeer(attempt):
            notes.begin(FailoverRecord(UUID, "g", "192.0.2.1", 2, 2, FailoverPhase.FEEDING, "boot"))
            return ev.FenceDone(attempt, FENCED, 0)
        case ev.StartGuest():
            return ev.GuestStarted(7)
        case ev.ClearFailoverRecord():
            notes.clear(UUID)
    return None


def seen(standby: SecondaryMachine, at: int, *, here: bool) -> SecondaryState:
    tell(standby, ev.GuestPolled(here, at * SECOND))
    return state(standby)


def test_a_guest_that_does_not_run_here_any_more_is_not_active() -> None:
    standby = active()
    assert seen(standby, 100, here=False) is SecondaryState.ACTIVE  # it may reboot
    assert seen(standby, 103, here=True) is SecondaryState.ACTIVE
    assert seen(standby, 104, here=False) is SecondaryState.ACTIVE
    assert seen(standby, 108, here=False) is SecondaryState.ACTIVE
    assert seen(standby, 109, here=False) is SecondaryState.ENDED
    assert reason_code(standby) == "promoted-guest-gone"
    assert seen(standby, 500, here=True) is SecondaryState.ACTIVE


@pytest.mark.parametrize("here", [True, False])
def test_a_later_life_says_at_once_whether_an_activated_guest_still_runs(here: bool) -> None:
    standby = machine(Ownership(UUID, 2, next_epoch=20, promoted=True))
    assert seen(standby, 1000, here=here) is (SecondaryState.ACTIVE if here else SecondaryState.ENDED)


def test_an_end_here_changes_no_answer_to_the_old_side() -> None:
    """The old guest is as outdated as before; and a new one of a later term may begin."""
    standby = active()
    seen(standby, 1, here=False)
    assert seen(standby, 9, here=False) is SecondaryState.ENDED
    assert refused(tell(standby, ev.MessageReceived(1))) == ["active"]
    assert refused(tell(standby, ev.EngineLostReceived(1, True, "", 0))) == ["active"]
    assert refused(tell(standby, hello(session=5, term=1))) == ["term"]
    assert refused(tell(standby, hello(session=5, term=2, has_newer_data=True))) == ["returned"]
    assert tell(standby, silence(100 * SECOND)) == []
    assert of_kind(ev.SendHelloAck, tell(standby, hello(session=6, term=3)))
    assert state(standby) is SecondaryState.SYNCING


def test_a_look_says_nothing_of_a_guest_that_was_not_activated() -> None:
    standby = standing_by()
    assert seen(standby, 1000, here=False) is SecondaryState.STANDBY


def test_an_epoch_that_is_committed_late_does_not_hide_how_long_its_guest_went_on() -> None:
    """The epoch was acked after its engine was lost, and the fence waits for the commit."""
    standby = standing_by()
    tell(standby, ev.Tick(SECOND, SECOND), ev.ProbeDone(1, ENGINE_GONE, SECOND), final(2))
    now = 2 * SECOND + 2 * RESTART
    tell(standby, ev.Tick(now, now, neighbours_ns=now))  # engines of other guests there are heard: it may go on
    tell(standby, ev.Tick(now + RESTART, now + RESTART))
    (fence,) = of_kind(ev.RequireOverride, tell(standby, committed(2)))
    assert isinstance(fence, ev.RequireOverride)
    assert fence.ahead_ns > RESTART, "only an operator may want that replica"


def test_a_fence_that_waits_for_its_turn_does_not_hide_what_the_last_one_failed_by() -> None:
    """Turns change every few seconds: an alarm for each would be all that an operator sees."""
    standby = fencing()
    deferred = ev.FenceDone(2, FenceResult(False, "it is the turn of 192.0.2.1"), 0, deferred=True)
    (alarm,) = of_kind(ev.Alarm, tell(standby, deferred))
    assert "it is the turn of" in str(alarm)
    tell(standby, silence(RETRY_NS))
    (alarm,) = of_kind(ev.Alarm, tell(standby, ev.FenceDone(3, FenceResult(False, "no answer"), RETRY_NS)))
    assert "no answer" in str(alarm)
    tell(standby, silence(2 * RETRY_NS))
    assert of_kind(ev.Alarm, tell(standby, replace(deferred, attempt=4, now_ns=2 * RETRY_NS))) == []
    assert standby.state is SecondaryState.FAILED
    assert "no answer" in str(standby.reason)
