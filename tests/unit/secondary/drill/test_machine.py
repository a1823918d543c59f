"""The steps and the outcome of a drill."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.daemon.drill import DrillOutcome, DrillPhase, DrillResult, DrillSettings
from checkpointd.daemon.history import StateChange
from checkpointd.secondary.drill import machine as m
from checkpointd.secondary.guest.monitor import CHECK_PENDING
from checkpointd.util.problem import Problem

SETTINGS = DrillSettings(timeout_ns=10**9, buffer=1 << 20, probe=True)
STEPS: tuple[m.Event, ...] = (m.Checked(None), m.Copied(7), m.Resumed("it runs"), m.ProbeExited(0), m.Confirmed())


def change(uuid: str, state: str, code: str | None = None) -> StateChange:
    return StateChange("secondary", uuid, uuid, "standby", state, "Why.", code=code)


def after(*events: m.Event, settings: DrillSettings = SETTINGS) -> m.DrillMachine:
    machine = m.DrillMachine("web", settings, 0, 1000.0)
    for event in events:
        machine.handle(event, 5)
    return machine


def result_of(machine: m.DrillMachine, error: str = "") -> DrillResult:
    """Complete the removal. Only a drill that has passed or failed is stored."""
    phase = machine.handle(m.Removed(error), 9)
    assert machine.result is not None
    assert (phase is DrillPhase.RECORDING) == (machine.result.outcome is not DrillOutcome.ABORTED)
    machine.handle(m.Recorded(), 9)
    assert machine.phase is DrillPhase.DONE
    return machine.result


@pytest.mark.parametrize("probe", [False, True])
def test_drill_passes_after_all_steps(probe: bool) -> None:
    assert result_of(after(*STEPS, settings=replace(SETTINGS, probe=probe))) == DrillResult(
        outcome=DrillOutcome.PASSED, time=1000.0, duration_ns=9, epoch=7, evidence="it runs", probed=probe
    )


def test_no_step_can_be_skipped() -> None:
    for skipped in STEPS:
        assert after(*(step for step in STEPS if step != skipped), m.Removed(), m.Recorded()).result is None


@pytest.mark.parametrize(
    ("event", "outcome"),
    [
        (m.failure("It has crashed"), "failed"),
        (change("web", "syncing", "audit-failed"), "failed"),
        (change("web", "invalidated", "volume-overwritten"), "failed"),
        (change("web", "peer-lost"), "aborted"),
        (change("web", "claiming"), "aborted"),
        (change("web", "quarantined"), "aborted"),
        (change("other", "claiming"), "aborted"),
        (m.Tick(client_alive=False), "aborted"),
        (m.Tick(client_alive=True, delays_epoch=True), "aborted"),
    ],
)
def test_first_problem_in_any_step_removes_the_copy_and_decides(event: m.Event, outcome: str) -> None:
    for done in range(len(STEPS)):
        machine = after(*STEPS[:done])
        assert machine.handle(event, 6) is DrillPhase.REMOVING
        assert not any(machine.handle(late, 7) for late in (*STEPS, m.failure("Interrupted"), m.abort("Ended.")))
        assert result_of(machine).outcome == outcome
    assert result_of(after(*STEPS, event)).outcome == "passed"


def test_damage_of_another_replica_does_not_end_the_drill() -> None:
    assert after(*STEPS[:2], change("other", "syncing", "audit-failed")).phase is DrillPhase.RESUMING


def test_drill_waits_for_the_readiness_check_and_fails_with_it() -> None:
    assert after(m.Checked(CHECK_PENDING)).phase is DrillPhase.CHECKING
    result = result_of(after(m.Checked(Problem("fence-failed", "No fence."))))
    assert (result.outcome, "No fence." in str(result)) == ("failed", True)


def test_probe_fails_by_its_status_or_its_own_timeout() -> None:
    assert result_of(after(*STEPS[:3], m.ProbeExited(137))).outcome == "failed"
    machine = after(*STEPS[:3])
    assert machine.handle(m.Tick(client_alive=True), SETTINGS.timeout_ns + 5) is None
    machine.handle(m.Tick(client_alive=True), SETTINGS.timeout_ns + 6)
    assert result_of(machine).outcome == "failed"


def test_copy_that_remains_fails_any_drill() -> None:
    for machine in (after(*STEPS), after(m.abort("Ended."))):
        assert result_of(machine, "It is busy.").outcome == "failed"
