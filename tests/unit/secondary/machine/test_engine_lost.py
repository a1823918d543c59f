"""The standby's state machine when the watcher of the primary's host says that the engine is gone."""

from __future__ import annotations

import pytest

from checkpointd.ha.fencing.base import HostStatus
from checkpointd.ha.ownership import Side
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.problems import FENCE_WITHHELD
from tests.support.rigs.secondary_machine import (
    FENCED,
    NOT_FENCED,
    RESTART,
    SECOND,
    committed,
    final,
    hello,
    machine,
    silence,
    standing_by,
    state,
    tell,
)

UNSEEN = HostStatus(None, None, "it cannot be looked at")
HEARD = ev.SendEngineLostAck()


def word(now: int = 0, session: int = 1, *, released: bool = False) -> ev.EngineLostReceived:
    return ev.EngineLostReceived(session, released, "killed", now)


def quiet(now: int) -> ev.Tick:
    """Somebody is heard."""
    return ev.Tick(now, 0)


def syncing() -> SecondaryMachine:
    standby = machine()
    tell(standby, hello())
    assert state(standby) is SecondaryState.SYNCING
    return standby


def lost(now: int = 0) -> SecondaryMachine:
    standby = standing_by()
    out = tell(standby, word(now))
    assert [type(step) for step in out] == [ev.SendEngineLostAck, ev.Alarm]
    assert state(standby) is SecondaryState.ENGINE_LOST
    return standby


def fencing_after_the_limit() -> SecondaryMachine:
    standby = lost()
    out = tell(standby, quiet(RESTART))
    assert out == [ev.FencePeer(1)]
    return standby


def test_the_word_needs_no_silence_and_is_alarmed_once() -> None:
    standby = lost()
    assert "killed" in str(standby.reason)
    assert tell(standby, word(SECOND)) == [HEARD]
    assert state(standby) is SecondaryState.ENGINE_LOST


def test_while_it_is_repeated_a_new_engine_is_waited_for_within_the_limit() -> None:
    standby = lost()
    for now in range(0, RESTART, SECOND):
        assert tell(standby, word(now)) == [HEARD]
        assert tell(standby, quiet(now)) == []
    assert tell(standby, quiet(RESTART)) == [ev.FencePeer(1)]
    tell(standby, ev.FenceDone(1, FENCED, RESTART), ev.TermStored(2, Side.LOCAL))
    (refused, *_) = tell(standby, word(RESTART))
    assert isinstance(refused, ev.SendRefused)
    assert refused.code == "active"
    assert "fenced the old guest and has not started the new one yet" in refused.text
    tell(standby, ev.GuestStarted(7))
    assert isinstance(tell(standby, word(RESTART))[0], ev.SendRefused)


def test_a_guest_that_is_served_without_its_engine_keeps_its_host() -> None:
    standby = standing_by()
    for now in range(0, 5 * RESTART, SECOND):
        tell(standby, word(now, released=True))
        assert tell(standby, quiet(now)) == []
    assert state(standby) is SecondaryState.ENGINE_LOST


def test_the_limit_begins_once_it_is_served_no_more() -> None:
    standby = standing_by()
    tell(standby, word(0, released=True), word(RESTART, released=True), word(RESTART + SECOND))
    assert tell(standby, quiet(RESTART + SECOND)) == []
    assert tell(standby, quiet(2 * RESTART)) == [ev.FencePeer(1)]


def test_the_host_of_a_served_guest_that_falls_silent_is_lost() -> None:
    standby = standing_by()
    tell(standby, word(0, released=True))
    assert tell(standby, silence(SECOND)) == [ev.ProbePeer(1)]
    assert tell(standby, ev.ProbeDone(1, UNSEEN, SECOND)) == [ev.FencePeer(2)]


def test_a_replica_that_its_guest_has_outrun_is_left_to_an_operator() -> None:
    """The authority refuses the activation until an operator has confirmed that the guest's host is off."""
    standby = standing_by()
    for now in (0, RESTART + SECOND):
        tell(standby, word(now, released=True))
    went_on = RESTART + SECOND
    tell(standby, silence(went_on + SECOND))
    assert tell(standby, ev.ProbeDone(1, UNSEEN, went_on + SECOND)) == [ev.RequireOverride(2, went_on)]
    tell(standby, ev.FenceDone(2, NOT_FENCED, went_on + SECOND))
    assert standby.awaits_fence
    assert tell(standby, silence(went_on + SECOND + RETRY_NS)) == [ev.RequireOverride(3, went_on)]
    tell(standby, ev.FenceDone(3, NOT_FENCED, went_on + SECOND), word(2 * went_on, released=True))
    assert state(standby) is SecondaryState.ENGINE_LOST
    tell(standby, ev.EndReceived(1, EndReason.DESTROYED))
    assert state(standby) is SecondaryState.INVALIDATED, "nothing of ours has destroyed it"


def begun_anew() -> SecondaryMachine:
    """The guest went on without its engine for twice the limit; now it has another, of which nothing is here yet."""
    standby = standing_by()
    for now in (0, 2 * RESTART):
        tell(standby, word(now, released=True))
    tell(standby, hello(session=2, first_epoch=10_001))
    return standby


def test_the_first_epoch_of_its_new_engine_makes_the_replica_as_good_as_ever() -> None:
    standby = begun_anew()
    tell(standby, final(10_001, session=2), committed(10_001))
    tell(standby, silence(2 * RESTART + SECOND))
    assert tell(standby, ev.ProbeDone(1, UNSEEN, 2 * RESTART + SECOND)) == [ev.FencePeer(2)]


@pytest.mark.parametrize("lost_again", [False, True])
def test_until_then_it_is_still_outrun(lost_again: bool) -> None:
    standby = begun_anew()
    now = 3 * RESTART
    tell(standby, quiet(now))
    if lost_again:
        tell(standby, word(now, session=2))
    tell(standby, silence(now + SECOND))
    assert tell(standby, ev.ProbeDone(1, UNSEEN, now + SECOND)) == [ev.RequireOverride(2, now)]


def test_a_new_engine_that_begins_under_a_fence_does_not_make_it_forget() -> None:
    standby = fencing_after_the_limit()
    tell(standby, hello(session=2, first_epoch=10_001), ev.FenceDone(1, NOT_FENCED, RESTART))
    assert state(standby) is SecondaryState.STANDBY
    now = 2 * RESTART
    tell(standby, quiet(now), silence(now + SECOND))
    assert tell(standby, ev.ProbeDone(2, UNSEEN, now + SECOND)) == [ev.RequireOverride(3, now)]


def test_a_replica_is_outrun_while_an_engine_that_was_replaced_at_once_copies_for_long() -> None:
    standby = standing_by()
    tell(standby, quiet(SECOND), hello(session=2, first_epoch=10_001), quiet(2 * RESTART))
    tell(standby, silence(2 * RESTART + SECOND))
    assert tell(standby, ev.ProbeDone(1, UNSEEN, 2 * RESTART + SECOND)) == [ev.RequireOverride(2, 2 * RESTART - SECOND)]


def test_an_epoch_of_the_old_engine_that_is_committed_late_changes_nothing() -> None:
    standby = standing_by()
    tell(standby, final(2))
    for now in (0, 2 * RESTART):
        tell(standby, word(now, released=True))
    tell(standby, hello(session=2, first_epoch=10_001), committed(2))
    tell(standby, quiet(2 * RESTART), silence(2 * RESTART + SECOND))
    assert tell(standby, ev.ProbeDone(1, UNSEEN, 2 * RESTART + SECOND)) == [ev.RequireOverride(2, 2 * RESTART)]


def test_a_fence_that_failed_is_not_tried_again_once_the_guest_is_known_to_be_served() -> None:
    standby = fencing_after_the_limit()
    tell(standby, ev.FenceDone(1, NOT_FENCED, RESTART), word(RESTART, released=True))
    assert state(standby) is SecondaryState.ENGINE_LOST
    assert tell(standby, quiet(RESTART + RETRY_NS)) == []


def test_a_new_engine_ends_the_wait() -> None:
    standby = lost()
    tell(standby, hello(session=2))
    assert state(standby) is SecondaryState.STANDBY
    assert tell(standby, word(SECOND)) == []  # of the old session
    assert tell(standby, quiet(2 * RESTART)) == []
    assert state(standby) is SecondaryState.STANDBY


def test_a_watcher_that_falls_silent_has_lost_its_host() -> None:
    standby = lost()
    assert tell(standby, silence(SECOND)) == [ev.ProbePeer(1)]
    assert tell(standby, ev.ProbeDone(1, UNSEEN, SECOND)) == [ev.FencePeer(2)]


def test_a_watcher_heard_while_the_silent_host_is_probed_calls_the_fence_off() -> None:
    standby = standing_by()
    assert tell(standby, silence(SECOND)) == [ev.ProbePeer(1)]
    assert tell(standby, word(SECOND))[0] == HEARD
    assert tell(standby, ev.ProbeDone(1, UNSEEN, SECOND)) == []
    assert state(standby) is SecondaryState.ENGINE_LOST


def test_a_watcher_heard_while_it_was_probed_for_its_own_silence_is_waited_for() -> None:
    standby = lost()
    tell(standby, silence(SECOND))
    tell(standby, word(SECOND))
    assert tell(standby, ev.ProbeDone(1, UNSEEN, SECOND)) == []
    assert state(standby) is SecondaryState.ENGINE_LOST


def test_nothing_is_answered_while_a_fence_is_under_way() -> None:
    standby = fencing_after_the_limit()
    assert tell(standby, word(RESTART)) == []
    assert state(standby) is SecondaryState.FENCING


def test_an_engine_heard_while_its_fence_fails_is_not_silent() -> None:
    """The engine is heard, so no operator's word is asked for, and the process may end."""
    standby = lost()
    assert tell(standby, silence(RESTART)) == [ev.FencePeer(1)]
    tell(standby, ev.MessageReceived(1), ev.FenceDone(1, NOT_FENCED, RESTART))
    assert not standby.has_only_copy


def test_a_fence_that_fails_after_the_limit_is_tried_again_though_the_watcher_is_heard() -> None:
    standby = fencing_after_the_limit()
    tell(standby, ev.FenceDone(1, NOT_FENCED, RESTART))
    assert tell(standby, word(RESTART)) == [HEARD]
    assert state(standby) is SecondaryState.FAILED
    assert tell(standby, quiet(RESTART + RETRY_NS)) == [ev.FencePeer(2)]


def test_a_fence_for_silence_that_fails_is_not_tried_again_once_the_watcher_is_heard() -> None:
    standby = standing_by()
    tell(standby, silence(SECOND), ev.ProbeDone(1, UNSEEN, SECOND))
    tell(standby, ev.FenceDone(2, NOT_FENCED, SECOND), word(SECOND))
    assert state(standby) is SecondaryState.ENGINE_LOST
    assert tell(standby, quiet(SECOND + RETRY_NS)) == []
    assert tell(standby, quiet(SECOND + RESTART)) == [ev.FencePeer(3)]


def test_after_the_limit_a_fence_still_waits_for_the_audit_of_what_was_acked() -> None:
    standby = standing_by()
    tell(standby, final(2), word())
    assert tell(standby, quiet(RESTART)) == []
    assert tell(standby, word(RESTART)) == [HEARD]
    assert state(standby) is SecondaryState.PROBING
    out = tell(standby, committed(2))
    assert out == [ev.SendCommitted(2, 1000, 16), ev.FencePeer(1)]


def test_a_look_that_ends_after_the_limit_does_not_make_the_guest_go_on() -> None:
    """The fence waits for a commit. The guest stood still all the time, so no operator has to judge its replica."""
    standby = standing_by()
    tell(standby, final(2), word())
    assert tell(standby, silence(RESTART - 1)) == [ev.ProbePeer(1)]
    assert tell(standby, silence(RESTART)) == []
    gone = HostStatus(True, False, "no engine is attached")
    assert tell(standby, ev.ProbeDone(1, gone, 3 * RESTART)) == []
    assert tell(standby, committed(2)) == [ev.SendCommitted(2, 1000, 16), ev.FencePeer(2)]


def test_an_epoch_that_was_on_its_way_is_taken() -> None:
    standby = lost()
    assert tell(standby, final(2)) == [ev.SendAck(2, 0, final=True), ev.Commit(2)]


def test_without_a_committed_epoch_there_is_nothing_to_activate() -> None:
    standby = syncing()
    out = tell(standby, word())
    assert [type(step) for step in out] == [ev.SendEngineLostAck, ev.Alarm]
    assert state(standby) is SecondaryState.SYNCING
    assert "Failover is not possible" in str(standby.reason)
    assert tell(standby, word(2 * RESTART), quiet(2 * RESTART)) == []
    assert state(standby) is SecondaryState.SYNCING


def test_the_first_commit_may_come_after_the_word() -> None:
    standby = syncing()
    tell(standby, final(1), word(0), committed(1))
    assert tell(standby, word(SECOND)) == [HEARD]
    assert state(standby) is SecondaryState.ENGINE_LOST
    assert tell(standby, quiet(RESTART)) == [ev.FencePeer(1)]


def test_an_engine_heard_before_the_first_commit_is_waited_for_anew() -> None:
    standby = syncing()
    tell(standby, word(0), final(1), committed(1))
    tell(standby, ev.MessageReceived(1), word(RESTART))
    assert tell(standby, quiet(RESTART)) == []


def test_a_retired_replica_stays_retired() -> None:
    standby = standing_by()
    tell(standby, ev.InvalidateReceived(1, "stopped"))
    assert tell(standby, word())[0] == HEARD
    assert tell(standby, quiet(2 * RESTART)) == []
    assert state(standby) is SecondaryState.INVALIDATED


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT, EndReason.CRASH])
def test_a_guest_that_ends_without_its_engine_is_not_activated(reason: EndReason) -> None:
    standby = lost()
    out = tell(standby, ev.EndReceived(1, reason))
    assert [type(step) for step in out] == [ev.DropReplica, ev.SendInvalidated]
    assert state(standby) is SecondaryState.INVALIDATED


def test_an_engine_heard_after_all_is_back() -> None:
    standby = lost()
    tell(standby, ev.MessageReceived(1))
    assert state(standby) is SecondaryState.STANDBY
    assert tell(standby, quiet(2 * RESTART)) == []


def test_the_words_of_another_session_change_nothing() -> None:
    standby = standing_by()
    assert tell(standby, word(session=2)) == []
    assert state(standby) is SecondaryState.STANDBY


def others(now: int) -> ev.Tick:
    """A tick at which this guest's engine is silent since 0, and engines of other guests on its host are heard."""
    return ev.Tick(now, now, now)


def host_dies(standby: SecondaryMachine, now: int) -> ev.FencePeer | ev.RequireOverride:
    """Let all engines of the host fall silent; the fence that follows."""
    (probe,) = tell(standby, silence(now))
    assert isinstance(probe, ev.ProbePeer)
    (fence,) = tell(standby, ev.ProbeDone(probe.attempt, UNSEEN, now))
    assert isinstance(fence, ev.FencePeer | ev.RequireOverride)
    return fence


def ahead_ns(fence: ev.FencePeer | ev.RequireOverride) -> int:
    return fence.ahead_ns if isinstance(fence, ev.RequireOverride) else 0


def test_a_host_on_which_others_are_heard_is_not_fenced_for_one_guest() -> None:
    """The guest's engine and its watcher were killed, and nobody starts an engine again."""
    standby = standing_by()
    tell(standby, silence(SECOND), ev.ProbeDone(1, HostStatus(True, False, "others are heard"), SECOND))
    late = 5 * RESTART
    for now in range(SECOND, late, SECOND):
        tell(standby, others(now))
        tell(standby, ev.ProbeDone(standby.failover.attempt, HostStatus(True, False, "so"), now))
        assert state(standby) is SecondaryState.ENGINE_LOST
    assert ahead_ns(host_dies(standby, late)) > RESTART, "it may have gone on: only an operator has it set back"


def test_nor_is_it_once_a_fence_has_failed_and_others_are_heard_again() -> None:
    """The fence may have ended this guest, which nobody has seen yet. Then its end is our doing, and no reason to let
    it go.
    """
    standby = standing_by()
    tell(standby, silence(SECOND), ev.ProbeDone(1, UNSEEN, SECOND), ev.FenceDone(2, NOT_FENCED, SECOND))
    assert state(standby) is SecondaryState.FAILED
    late = SECOND + 2 * RESTART
    out = tell(standby, others(late))
    assert [type(step) for step in out] == [ev.Alarm, ev.ProbePeer]
    assert state(standby) is SecondaryState.ENGINE_LOST
    tell(standby, ev.EndReceived(1, EndReason.DESTROYED))
    assert standby.committed == 1
    tell(standby, ev.ProbeDone(standby.failover.attempt, HostStatus(True, False, "so"), late))
    assert ahead_ns(host_dies(standby, late + SECOND)) == late, "since it was heard last"


def test_stalled_guest_with_live_neighbours_raises_one_alarm_and_no_fence() -> None:
    standby, steps = lost(), []
    for now in range(0, 5 * RESTART, SECOND):
        steps += tell(standby, word(now), ev.Tick(now, 0, now))
    assert [step for step in steps if step != HEARD] == [ev.Alarm(FENCE_WITHHELD)]
    assert tell(standby, quiet(5 * RESTART)) == [ev.FencePeer(1)], "the neighbours are gone, and the replica is current"


def test_stalled_guest_with_dead_watcher_and_live_neighbours_is_left_to_the_operator() -> None:
    standby = lost()
    assert tell(standby, others(RESTART)) == [ev.Alarm(FENCE_WITHHELD), ev.ProbePeer(1)]
    assert standby.can_force


def test_failed_fence_for_stalled_guest_is_not_retried_with_live_neighbours() -> None:
    standby = fencing_after_the_limit()
    tell(standby, ev.FenceDone(1, NOT_FENCED, RESTART), word(RESTART))
    now = RESTART + RETRY_NS
    assert {type(step) for step in tell(standby, ev.Tick(now, 0, now))} == {ev.Alarm}
    assert state(standby) is SecondaryState.ENGINE_LOST


def test_an_engine_that_was_unheard_for_long_is_back_with_its_next_epoch() -> None:
    standby = standing_by()
    tell(standby, silence(SECOND), ev.ProbeDone(1, HostStatus(True, False, "others are heard"), SECOND))
    late = 5 * RESTART
    tell(standby, others(late), ev.MessageReceived(1))
    assert state(standby) is SecondaryState.STANDBY
    fence = host_dies(standby, late + SECOND)
    assert ahead_ns(fence)
    tell(standby, ev.FenceDone(fence.attempt, NOT_FENCED, late + SECOND), ev.MessageReceived(1))
    tell(standby, final(2), committed(2))
    tell(standby, quiet(late + SECOND))
    assert isinstance(host_dies(standby, late + 2 * SECOND), ev.FencePeer)


def test_a_guest_that_has_another_engine_is_left_to_it() -> None:
    """A new one attached after the session's had died, and its Hello has not come: it may be on its way, or the engine
    may speak to another standby.
    """
    another = HostStatus(True, True, "another engine is attached", another_engine=True)
    standby = standing_by()
    tell(standby, silence(SECOND), ev.ProbeDone(1, another, SECOND))
    late = 5 * RESTART
    for now in range(2 * SECOND, late, SECOND):
        assert tell(standby, silence(now)) == [ev.ProbePeer(standby.failover.attempt)]
        tell(standby, ev.ProbeDone(standby.failover.attempt, another, now))
        assert state(standby) is SecondaryState.ENGINE_LOST
    assert ahead_ns(host_dies(standby, late)) > RESTART, "it has gone on: only an operator has it set back"
