"""The secondary's state machine detects and survives its own inconsistent states."""

from __future__ import annotations

import pytest

from checkpointd.ha.ownership import Copy
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.states import EpochAcceptance, FailoverStep
from tests.support.rigs.secondary_machine import (
    DEAD,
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


@pytest.fixture
def in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")


def break_it(secondary: SecondaryMachine) -> list[ev.Instruction]:
    """Violate an invariant, and return the instructions of the next event."""
    secondary.failover.step = (
        FailoverStep.FENCE_PENDING if state(secondary) is not SecondaryState.FENCING else FailoverStep.NONE
    )
    return feed(secondary, ev.GuestPolled(False, 0))


def test_violation_in_strict_mode_raises() -> None:
    with pytest.raises(AssertionError, match="FENCE_PENDING while the state is standby"):
        break_it(in_standby())


@pytest.mark.usefixtures("in_production")
def test_violation_with_reachable_primary_resyncs() -> None:
    secondary = in_standby()
    out = break_it(secondary)
    assert [type(step) for step in out] == [ev.Alarm, ev.DropReplica, ev.Alarm, ev.SendResyncRequest]
    assert isinstance(out[0], ev.Alarm)
    assert out[0].with_trace
    assert feed(secondary, ev.GuestPolled(False, 0)) == [], "reported once"
    feed(secondary, hello(session=2), final(2, session=2), committed(2))
    assert state(secondary) is SecondaryState.STANDBY
    assert secondary.suspect is None


def unreachable_and_suspect() -> SecondaryMachine:
    secondary = in_standby()
    feed(secondary, timeout())
    secondary.session.epochs = EpochAcceptance.SUSPENDED
    secondary.failover.step = FailoverStep.NONE
    (alarm,) = feed(secondary, ev.GuestPolled(False, 0))
    assert isinstance(alarm, ev.Alarm)
    assert secondary.committed == 1, "it may be the only copy"
    return secondary


@pytest.mark.usefixtures("in_production")
def test_violation_with_unreachable_primary_requires_override() -> None:
    secondary = unreachable_and_suspect()
    assert secondary.awaits_fence, "an override is accepted"
    for attempt in (2, 3):
        (fence,) = feed(secondary, timeout(attempt * RETRY_NS))
        assert fence == ev.RequireOverride(attempt, defects=secondary.defects)
        assert "Internal error" in str(secondary.suspect)
        feed(secondary, ev.FenceDone(attempt, NOT_FENCED, attempt * RETRY_NS))
    feed(secondary, timeout(9 * SECOND))
    (store,) = feed(secondary, ev.FenceDone(4, FENCED, 9 * SECOND))
    assert store == ev.StoreTerm(2, Copy.CURRENT, 2, complete=False)
    assert feed(secondary, ev.TermStored(2, Copy.CURRENT)) == [ev.StartGuest(1)]
    feed(secondary, ev.GuestStarted(7))
    assert (state(secondary), secondary.suspect) == (SecondaryState.ACTIVE, None)


@pytest.mark.usefixtures("in_production")
def test_suspect_replica_returning_primary_resyncs() -> None:
    secondary = unreachable_and_suspect()
    out = feed(secondary, ev.MessageReceived(1))
    assert of_kind(ev.DropReplica, out)
    assert of_kind(ev.SendResyncRequest, out)


@pytest.mark.usefixtures("in_production")
def test_violation_during_fence_keeps_replica_and_requires_override() -> None:
    secondary = fencing()
    secondary.pending.append(1)
    feed(secondary, ev.GuestPolled(False, 0))
    secondary.pending.clear()
    out = feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert out == [ev.RequireOverride(3, defects=secondary.defects)]
    assert secondary.awaits_fence
    assert refused(feed(secondary, ev.MessageReceived(1))) == ["active"], "sent before the fence"
    feed(secondary, ev.FenceDone(3, NOT_FENCED, 0))
    assert feed(secondary, timeout(RETRY_NS)) == [ev.RequireOverride(4, defects=secondary.defects)]
    assert of_kind(ev.StoreTerm, feed(secondary, ev.FenceDone(4, FENCED, RETRY_NS)))


@pytest.mark.usefixtures("in_production")
def test_violation_while_active_only_alarms() -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, FENCED, 0), ev.TermStored(2, Copy.CURRENT), ev.GuestStarted(7))
    assert [type(step) for step in break_it(secondary)] == [ev.Alarm]
    assert state(secondary) is SecondaryState.ACTIVE
    assert feed(secondary, ev.GuestPolled(True, 0)) == []


@pytest.mark.usefixtures("in_production")
@pytest.mark.parametrize("good", [True, False])
def test_violation_abandons_pending_commits_but_failed_audit_counts(good: bool) -> None:
    secondary = in_standby(pending=True)
    feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0))
    secondary.failover.step = FailoverStep.NONE
    feed(secondary, ev.GuestPolled(False, 0))
    assert feed(secondary, timeout(RETRY_NS)) == [ev.RequireOverride(2, defects=secondary.defects)]
    feed(secondary, ev.FenceDone(2, NOT_FENCED, RETRY_NS), committed(2) if good else committed(2, 77))
    assert state(secondary) is (SecondaryState.FAILED if good else SecondaryState.INVALIDATED)
    assert secondary.committed == (2 if good else None)
