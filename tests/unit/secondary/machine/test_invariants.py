"""The standby notices a mistake of its own: a state in which facts do not go together."""

from __future__ import annotations

import pytest

from checkpointd.ha.ownership import Side
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.states import EpochAcceptance, FailoverStep
from tests.support.rigs.secondary_machine import (
    DEAD,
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


@pytest.fixture
def in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")


def break_it(standby: SecondaryMachine) -> list[ev.Instruction]:
    """Bring facts together that exclude each other, and return what the next event makes of them."""
    standby.failover.step = (
        FailoverStep.FENCE_PENDING if state(standby) is not SecondaryState.FENCING else FailoverStep.NONE
    )
    return tell(standby, ev.GuestPolled(False, 0))


def test_in_tests_it_is_an_error() -> None:
    with pytest.raises(AssertionError, match="FENCE_PENDING while the state is standby"):
        break_it(standing_by())


@pytest.mark.usefixtures("in_production")
def test_a_primary_that_is_heard_sends_a_new_copy() -> None:
    standby = standing_by()
    out = break_it(standby)
    assert [type(step) for step in out] == [ev.Alarm, ev.DropReplica, ev.Alarm, ev.SendResyncRequest]
    assert isinstance(out[0], ev.Alarm)
    assert out[0].with_trace
    assert tell(standby, ev.GuestPolled(False, 0)) == [], "told once"
    tell(standby, hello(session=2), final(2, session=2), committed(2))
    assert state(standby) is SecondaryState.STANDBY
    assert standby.suspect is None


def silent_and_wrong() -> SecondaryMachine:
    standby = standing_by()
    tell(standby, silence())
    standby.session.epochs = EpochAcceptance.SUSPENDED
    standby.failover.step = FailoverStep.NONE
    (alarm,) = tell(standby, ev.GuestPolled(False, 0))
    assert isinstance(alarm, ev.Alarm)
    assert standby.committed == 1, "it may be all there is of the guest"
    return standby


@pytest.mark.usefixtures("in_production")
def test_after_a_silent_one_only_an_operator_has_the_guest_started_and_hears_why() -> None:
    standby = silent_and_wrong()
    assert standby.awaits_fence, "his word would do"
    for attempt in (2, 3):
        (fence,) = tell(standby, silence(attempt * RETRY_NS))
        assert fence == ev.RequireOverride(attempt, suspect=standby.suspect)
        assert "Internal error" in str(standby.suspect)
        tell(standby, ev.FenceDone(attempt, NOT_FENCED, attempt * RETRY_NS))
    tell(standby, silence(9 * SECOND))
    (store,) = tell(standby, ev.FenceDone(4, FENCED, 9 * SECOND))
    assert store == ev.StoreTerm(2, Side.LOCAL, 2)
    assert tell(standby, ev.TermStored(2, Side.LOCAL)) == [ev.StartGuest(1)]
    tell(standby, ev.GuestStarted(7))
    assert (state(standby), standby.suspect) == (SecondaryState.ACTIVE, None)


@pytest.mark.usefixtures("in_production")
def test_one_that_is_back_sends_a_new_copy_then() -> None:
    standby = silent_and_wrong()
    out = tell(standby, ev.MessageReceived(1))
    assert of_kind(ev.DropReplica, out)
    assert of_kind(ev.SendResyncRequest, out)


@pytest.mark.usefixtures("in_production")
def test_a_mistake_that_is_seen_under_a_fence_starts_nothing_unasked_and_keeps_the_only_copy() -> None:
    standby = fencing()
    standby.pending.append(1)
    tell(standby, ev.GuestPolled(False, 0))
    standby.pending.clear()
    out = tell(standby, ev.FenceDone(2, FENCED, 0))
    assert out == [ev.RequireOverride(3, suspect=standby.suspect)]
    assert standby.awaits_fence
    assert refused(tell(standby, ev.MessageReceived(1))) == ["active"], "what it said before it was stopped"
    tell(standby, ev.FenceDone(3, NOT_FENCED, 0))
    assert tell(standby, silence(RETRY_NS)) == [ev.RequireOverride(4, suspect=standby.suspect)]
    assert of_kind(ev.StoreTerm, tell(standby, ev.FenceDone(4, FENCED, RETRY_NS)))


@pytest.mark.usefixtures("in_production")
def test_a_guest_that_runs_here_runs_on() -> None:
    standby = fencing()
    tell(standby, ev.FenceDone(2, FENCED, 0), ev.TermStored(2, Side.LOCAL), ev.GuestStarted(7))
    assert [type(step) for step in break_it(standby)] == [ev.Alarm]
    assert state(standby) is SecondaryState.ACTIVE
    assert tell(standby, ev.GuestPolled(True, 0)) == []


@pytest.mark.usefixtures("in_production")
@pytest.mark.parametrize("good", [True, False])
def test_an_operator_waits_for_no_commit_that_may_never_come_and_a_bad_audit_counts(good: bool) -> None:
    standby = standing_by(pending=True)
    tell(standby, silence(), ev.ProbeDone(1, DEAD, 0))
    standby.failover.step = FailoverStep.NONE
    tell(standby, ev.GuestPolled(False, 0))
    assert tell(standby, silence(RETRY_NS)) == [ev.RequireOverride(2, suspect=standby.suspect)]
    tell(standby, ev.FenceDone(2, NOT_FENCED, RETRY_NS), committed(2) if good else committed(2, 77))
    assert state(standby) is (SecondaryState.FAILED if good else SecondaryState.INVALIDATED)
    assert standby.committed == (2 if good else None)
