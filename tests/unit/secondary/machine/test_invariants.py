"""The secondary's state machine detects and survives its own inconsistent states."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.standby.arbiter import Claim
from checkpointd.ha.standby.problems import CLAIMING
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.states import EpochAcceptance
from tests.support.rigs.secondary_machine import (
    CLAIM,
    DEAD,
    FENCED,
    OVERRIDE,
    SECOND,
    claiming,
    committed,
    feed,
    fencing,
    final,
    hello,
    in_standby,
    lost_because,
    of_kind,
    reason_code,
    refused,
    state,
    store,
    timeout,
    win_claim,
)


@pytest.fixture
def in_production(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CHECKPOINTD_STRICT")


def break_it(secondary: SecondaryMachine) -> list[ev.Instruction]:
    """Violate an invariant, and return the instructions of the next event."""
    secondary.claim = Claim(CLAIMING)
    return feed(secondary, ev.GuestPolled(False, 0))


def test_violation_in_strict_mode_raises() -> None:
    with pytest.raises(AssertionError, match="the claim is set in standby"):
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
    (alarm,) = break_it(secondary)
    assert isinstance(alarm, ev.Alarm)
    assert secondary.committed == 1, "it may be the only copy"
    return secondary


@pytest.mark.usefixtures("in_production")
def test_violation_with_unreachable_primary_requires_override() -> None:
    secondary = unreachable_and_suspect()
    assert secondary.can_force, "an override is accepted"
    assert [type(step) for step in feed(secondary, timeout(RETRY_NS))] == [ev.Alarm]
    assert feed(secondary, timeout(2 * RETRY_NS)) == []
    assert lost_because(secondary) == "replica-suspect"
    assert "Internal error" in str(secondary.suspect)
    (claim,) = feed(secondary, OVERRIDE, timeout(9 * SECOND))
    assert isinstance(claim, ev.StoreClaim)
    assert not claim.complete
    assert feed(secondary, win_claim) == [ev.StartGuest(1)]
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
    feed(secondary, OVERRIDE)  # which does not cover a later violation
    secondary.pending.append(1)
    feed(secondary, ev.GuestPolled(False, 0))
    secondary.pending.clear()
    out = feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert ([type(step) for step in out], reason_code(secondary)) == ([ev.Alarm], "replica-suspect")
    assert secondary.can_force
    assert refused(feed(secondary, ev.MessageReceived(1))) == ["active"], "sent before the fence"
    assert feed(secondary, timeout(RETRY_NS)) == []
    assert feed(secondary, OVERRIDE) == [replace(CLAIM, complete=False)]


@pytest.mark.usefixtures("in_production")
def test_violation_while_claim_is_stored_requires_override() -> None:
    secondary = claiming()
    secondary.pending.append(1)
    assert feed(secondary, timeout(), store) == []
    assert reason_code(secondary) == "replica-suspect"
    assert feed(secondary, OVERRIDE, store) == [ev.StartGuest(1)]


@pytest.mark.usefixtures("in_production")
def test_violation_while_active_only_alarms() -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, FENCED, 0), win_claim, ev.GuestStarted(7))
    assert [type(step) for step in break_it(secondary)] == [ev.Alarm]
    assert state(secondary) is SecondaryState.ACTIVE
    assert feed(secondary, ev.GuestPolled(True, 0)) == []


@pytest.mark.usefixtures("in_production")
@pytest.mark.parametrize("good", [True, False])
def test_violation_abandons_pending_commits_but_failed_audit_counts(good: bool) -> None:
    secondary = in_standby(pending=True)
    feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0))
    assert not of_kind(ev.FencePeer, break_it(secondary) + feed(secondary, timeout(RETRY_NS)))
    feed(secondary, committed(2) if good else committed(2, 77))
    assert state(secondary) is (SecondaryState.PEER_LOST if good else SecondaryState.INVALIDATED)
    assert secondary.committed == (2 if good else None)
