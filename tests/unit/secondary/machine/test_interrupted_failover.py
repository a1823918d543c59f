"""The secondary's state machine in a process that finds an interrupted failover."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership
from checkpointd.secondary.machine import RESUME_RETRY_NS, SecondaryMachine, SecondaryState, problems
from checkpointd.secondary.machine import events as ev
from tests.support.rigs.secondary_machine import POLICY, SECOND, UUID, state, store

OURS = Ownership(UUID, 2, next_epoch=9, promoted=True)
BEFORE = Ownership(UUID, 1, next_epoch=9)


def failover_record(phase: FailoverPhase = FailoverPhase.SEALED) -> FailoverRecord:
    return FailoverRecord(UUID, "web", "192.0.2.1", 2, 8, phase, "boot")


def process(record: Ownership, left: FailoverRecord) -> SecondaryMachine:
    return SecondaryMachine(POLICY, replace(record, failover=left))


def hello(term: int, *, guest_here: bool = False) -> ev.HelloReceived:
    return ev.HelloReceived(5, term, resume=False, guest_here=guest_here)


def resuming(phase: FailoverPhase = FailoverPhase.SEALED) -> SecondaryMachine:
    secondary = process(OURS, failover_record(phase))
    assert state(secondary) is SecondaryState.PROMOTING
    alarm, resume = secondary.handle(ev.Tick(0, 0))
    assert isinstance(alarm, ev.Alarm)
    assert f"promoting epoch 8 in term 2 ({phase})" in alarm.problem.message
    assert resume == ev.ResumeFailover()
    return secondary


@pytest.mark.parametrize("phase", [each for each in FailoverPhase if each is not FailoverPhase.CANCELLED])
def test_failover_with_stored_term_is_resumed_at_first_tick(phase: FailoverPhase) -> None:
    """Also in phase FENCING: the record may lag behind the term."""
    secondary = resuming(phase)
    assert secondary.handle(ev.Tick(SECOND, 0)) == []
    assert secondary.handle(ev.GuestStarted(4)) == [ev.ClearFailoverRecord()]
    assert state(secondary) is SecondaryState.ACTIVE
    assert secondary.handle(ev.Tick(100 * SECOND, 0)) == []


def test_exit_during_resumed_failover_is_not_delayed_but_logged() -> None:
    secondary = resuming()
    assert not secondary.has_only_copy
    assert "Restart the secondary to complete the failover" in str(secondary.exit_delay)
    secondary.handle(ev.GuestStarted(4))
    assert secondary.exit_delay is None


def test_resume_failure_alarms_once_and_is_retried() -> None:
    secondary = resuming()
    (alarm,) = secondary.handle(ev.StartFailed("nothing is left", 0))
    assert alarm == ev.Alarm(problems.promotion_failed("nothing is left"))
    assert state(secondary) is SecondaryState.FAILED
    assert secondary.handle(ev.Tick(RESUME_RETRY_NS - 1, 0)) == []
    assert secondary.handle(ev.Tick(RESUME_RETRY_NS, 0)) == [ev.ResumeFailover()]
    assert secondary.handle(ev.StartFailed("nothing is left", RESUME_RETRY_NS)) == []
    secondary.handle(ev.Tick(2 * RESUME_RETRY_NS, 0))
    assert secondary.handle(ev.GuestStarted(4)) == [ev.ClearFailoverRecord()]


@pytest.mark.parametrize("failed", [False, True])
def test_resumed_failover_refuses_old_primary(failed: bool) -> None:
    secondary = resuming()
    if failed:
        secondary.handle(ev.StartFailed("nothing is left", 0))
    for term, code in ((1, "term"), (2, "active")):
        (refused,) = secondary.handle(hello(term))
        assert isinstance(refused, ev.SendRefused)
        assert refused.code == code


def test_later_term_supersedes_failed_resume_but_not_running_one() -> None:
    secondary = resuming()
    (refused,) = secondary.handle(hello(3))
    assert isinstance(refused, ev.SendRefused)
    secondary.handle(ev.StartFailed("nothing is left", 0))
    (refused,) = secondary.handle(hello(3, guest_here=True))
    assert isinstance(refused, ev.SendRefused)
    assert secondary.handle(hello(3)) == [ev.AdoptTerm(3, 9)]
    assert secondary.handle(ev.Tick(RESUME_RETRY_NS, 0)) == [], "nothing is started meanwhile"
    out = store(secondary)
    assert out == [ev.BeginSession(5), ev.SendHelloAck(5, 0, None)]
    assert state(secondary) is SecondaryState.SYNCING
    assert secondary.handle(ev.Tick(100 * SECOND, 0)) == []


@pytest.mark.parametrize(
    ("phase", "expected"),
    [
        (FailoverPhase.FENCING, "which may or may not be stopped. Epoch 8"),
        (FailoverPhase.RESTORING, "The old guest at 192.0.2.1 counts as stopped (). Epoch 8"),
    ],
)
def test_failover_without_stored_term_alarms_and_never_starts(phase: FailoverPhase, expected: str) -> None:
    secondary = process(BEFORE, failover_record(phase))
    assert state(secondary) is SecondaryState.FAILOVER_INTERRUPTED
    assert expected in str(secondary.reason)
    assert "Start the guest on 192.0.2.1" in str(secondary.reason)
    (alarm,) = secondary.handle(ev.Tick(0, 0))
    assert isinstance(alarm, ev.Alarm)
    assert alarm.problem == secondary.reason
    for now in range(0, 100 * SECOND, SECOND):
        assert secondary.handle(ev.Tick(now, 5 * SECOND)) == []
    assert state(secondary) is SecondaryState.FAILOVER_INTERRUPTED


def test_failover_interrupted_returning_primary_resyncs() -> None:
    secondary = process(BEFORE, failover_record(FailoverPhase.RESTORING))
    out = secondary.handle(hello(1))
    assert out == [ev.BeginSession(5), ev.SendHelloAck(5, 0, None)]
    assert state(secondary) is SecondaryState.SYNCING
    assert secondary.handle(ev.Tick(0, 0)) == [], "no obsolete alarm"


def test_failover_record_of_other_term_is_ignored() -> None:
    assert process(Ownership(UUID, 3, next_epoch=9, promoted=True), failover_record()).state is SecondaryState.ACTIVE
    assert process(Ownership(UUID, 2, next_epoch=9), failover_record()).state is SecondaryState.WAITING


def test_stored_claim_is_completed_and_refuses_old_primary() -> None:
    claim = BEFORE.claimed(1, 8, proof="fenced")
    secondary = SecondaryMachine(POLICY, claim)
    refused, adopt = secondary.handle(hello(1))
    assert isinstance(refused, ev.SendRefused)
    assert (refused.code, adopt) == ("active", ev.AdoptRecord(1, claim.claim_record()))
    assert ev.ResumeFailover() in store(secondary)
