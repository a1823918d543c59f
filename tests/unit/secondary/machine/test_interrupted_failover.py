"""The standby's state machine in a life that finds an activation which an earlier one began."""

from __future__ import annotations

import pytest

from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership, Side
from checkpointd.secondary.machine import RESUME_RETRY_NS, SecondaryMachine, SecondaryState, problems
from checkpointd.secondary.machine import events as ev
from tests.support.rigs.secondary_machine import POLICY, SECOND, UUID, state

OURS = Ownership(UUID, 2, next_epoch=9, promoted=True)
BEFORE = Ownership(UUID, 1, next_epoch=9)


def note(phase: FailoverPhase = FailoverPhase.SEALED) -> FailoverRecord:
    return FailoverRecord(UUID, "web", "192.0.2.1", 2, 8, phase, "boot")


def life(record: Ownership, left: FailoverRecord) -> SecondaryMachine:
    return SecondaryMachine(POLICY, record, left)


def hello(term: int, *, guest_here: bool = False) -> ev.HelloReceived:
    return ev.HelloReceived(5, term, False, guest_here)


def resuming(phase: FailoverPhase = FailoverPhase.SEALED) -> SecondaryMachine:
    standby = life(OURS, note(phase))
    assert state(standby) is SecondaryState.PROMOTING
    alarm, resume = standby.handle(ev.Tick(0, 0))
    assert isinstance(alarm, ev.Alarm)
    assert f"promoting epoch 8 in term 2 ({phase})" in alarm.problem.message
    assert resume == ev.ResumeFailover()
    return standby


@pytest.mark.parametrize("phase", list(FailoverPhase))
def test_an_activation_whose_term_is_ours_is_resumed_at_once(phase: FailoverPhase) -> None:
    """FENCING, too: its note was late, and the term tells more."""
    standby = resuming(phase)
    assert standby.handle(ev.Tick(SECOND, 0)) == []
    assert standby.handle(ev.GuestStarted(4)) == [ev.ClearFailoverRecord()]
    assert state(standby) is SecondaryState.ACTIVE
    assert standby.handle(ev.Tick(100 * SECOND, 0)) == []


def test_an_end_does_not_wait_for_what_the_next_life_finds_too_and_says_so() -> None:
    standby = resuming()
    assert not standby.has_only_copy
    assert "Restart the secondary to complete the failover" in str(standby.exit_delay)
    standby.handle(ev.GuestStarted(4))
    assert standby.exit_delay is None


def test_what_cannot_be_resumed_is_told_once_and_looked_at_again() -> None:
    standby = resuming()
    (alarm,) = standby.handle(ev.StartFailed("nothing is left", 0))
    assert alarm == ev.Alarm(problems.promotion_failed("starting the guest", "nothing is left"))
    assert state(standby) is SecondaryState.FAILED
    assert standby.handle(ev.Tick(RESUME_RETRY_NS - 1, 0)) == []
    assert standby.handle(ev.Tick(RESUME_RETRY_NS, 0)) == [ev.ResumeFailover()]
    assert standby.handle(ev.StartFailed("nothing is left", RESUME_RETRY_NS)) == []
    standby.handle(ev.Tick(2 * RESUME_RETRY_NS, 0))
    assert standby.handle(ev.GuestStarted(4)) == [ev.ClearFailoverRecord()]


@pytest.mark.parametrize("failed", [False, True])
def test_the_old_primary_is_refused(failed: bool) -> None:
    standby = resuming()
    if failed:
        standby.handle(ev.StartFailed("nothing is left", 0))
    for term, code in ((1, "term"), (2, "active")):
        (refused,) = standby.handle(hello(term))
        assert isinstance(refused, ev.SendRefused)
        assert refused.code == code


def test_a_primary_of_a_later_term_makes_it_history_but_not_while_it_is_resumed() -> None:
    standby = resuming()
    (refused,) = standby.handle(hello(3))
    assert isinstance(refused, ev.SendRefused)
    standby.handle(ev.StartFailed("nothing is left", 0))
    (refused,) = standby.handle(hello(3, guest_here=True))
    assert isinstance(refused, ev.SendRefused)
    assert standby.handle(hello(3)) == [ev.StoreTerm(3, Side.PEER, 9)]
    assert standby.handle(ev.Tick(RESUME_RETRY_NS, 0)) == [], "nothing is started meanwhile"
    out = standby.handle(ev.TermStored(3, Side.PEER))
    assert out == [ev.BeginSession(5), ev.SendHelloAck(5, 0, None)]
    assert state(standby) is SecondaryState.SYNCING
    assert standby.handle(ev.Tick(100 * SECOND, 0)) == []


@pytest.mark.parametrize(
    ("phase", "says"),
    [
        (FailoverPhase.FENCING, "which may or may not be stopped. Epoch 8"),
        (FailoverPhase.FEEDING, "The old guest at 192.0.2.1 counts as stopped (). Epoch 8"),
    ],
)
def test_a_fence_without_a_term_is_told_and_nothing_is_ever_started(phase: FailoverPhase, says: str) -> None:
    standby = life(BEFORE, note(phase))
    assert state(standby) is SecondaryState.FAILOVER_INTERRUPTED
    assert says in str(standby.reason)
    assert "Start the guest on 192.0.2.1" in str(standby.reason)
    (alarm,) = standby.handle(ev.Tick(0, 0))
    assert isinstance(alarm, ev.Alarm)
    assert alarm.problem == standby.reason
    for now in range(0, 100 * SECOND, SECOND):
        assert standby.handle(ev.Tick(now, 5 * SECOND)) == []
    assert state(standby) is SecondaryState.FAILOVER_INTERRUPTED


def test_a_primary_that_is_back_begins_anew() -> None:
    standby = life(BEFORE, note(FailoverPhase.FEEDING))
    out = standby.handle(hello(1))
    assert out == [ev.BeginSession(5), ev.SendHelloAck(5, 0, None)]
    assert state(standby) is SecondaryState.SYNCING
    assert standby.handle(ev.Tick(0, 0)) == [], "no alarm of what is over"


def test_a_note_of_another_term_is_void() -> None:
    assert life(Ownership(UUID, 3, next_epoch=9, promoted=True), note()).state is SecondaryState.ACTIVE
    assert life(Ownership(UUID, 2, next_epoch=9), note()).state is SecondaryState.WAITING
