"""What the primary's process does after an engine has stopped."""

from __future__ import annotations

from typing import Any

import pytest

from checkpointd.ha.owner.arbiter import FailedOver, LaterTerm
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.exit_status import ExitStatus, NextAction
from checkpointd.primary.machine.problems import HOST_LOST, LATER_TERM, STALLED, STOPPED
from checkpointd.util.problem import Problem, ProblemCode
from tests.support.rigs.primary_machine import protected


@pytest.mark.parametrize(
    ("fields", "stop_requested", "action"),
    [
        ({}, False, NextAction.EXIT),
        ({"guest": EndReason.POWEROFF}, False, NextAction.EXIT),
        ({"guest": EndReason.REBOOT}, False, NextAction.AWAIT_REBOOT),
        ({"guest": EndReason.REBOOT, "decision": FailedOver()}, False, NextAction.LEAVE),
        ({"decision": LaterTerm(3), "resize": True}, False, NextAction.NEW_TERM),
        ({"resize": True}, False, NextAction.RESIZE),
        ({"resize": True, "exit_code": 1}, False, NextAction.RESIZE),
        ({"resize": True, "exit_code": 1, "reason": HOST_LOST}, False, NextAction.EXIT),
        ({"resize": True, "exit_code": 2}, False, NextAction.EXIT),
        ({"resize": True}, True, NextAction.EXIT),
        ({"resize": True, "guest": EndReason.REBOOT}, False, NextAction.AWAIT_REBOOT),
    ],
)
def test_next_action_follows_status(fields: dict[str, Any], stop_requested: bool, action: NextAction) -> None:
    status = ExitStatus(**{"exit_code": 0, "reason": STOPPED, **fields})
    assert status.next_action(stop_requested=stop_requested) is action


def test_next_engine_starts_unprotected_only_in_later_term_without_replica() -> None:
    assert ExitStatus(0, LATER_TERM, decision=LaterTerm(3)).unprotected is LATER_TERM
    assert ExitStatus(0, LATER_TERM, decision=LaterTerm(3), replicated=True).unprotected is None
    assert ExitStatus(0, STOPPED).unprotected is None


@pytest.mark.parametrize(
    ("event", "is_kept"),
    [
        (e.DetachRequested(), True),
        (e.StopRequested(resize=True), True),
        (e.Unprotectable(Problem("devices-changed", "A device was attached.")), True),
        (e.Unprotectable(STALLED), True),
        (e.StopRequested(), False),
    ],
)
def test_backoff_outlasts_an_engine_unless_that_was_stopped(event: e.PrimaryEvent, is_kept: bool) -> None:
    machine = protected()
    steps = machine.handle(event, 0) + machine.handle(e.InvalidatedReceived(), 1)
    assert [step.status.keeps_backoff for step in steps if isinstance(step, e.Exit)] == [is_kept]


def test_stop_for_resize_reaches_exit_status() -> None:
    machine = protected()
    machine.handle(e.StopRequested(resize=True), 0)
    assert machine.handle(e.InvalidatedReceived(), 1)[-1] == e.Exit(ExitStatus(0, STOPPED, resize=True))


def test_exit_is_deliberate_only_after_an_operator_has_ended_protection_or_the_guest() -> None:
    reason = Problem("stop-requested", "Text.")
    ends = {end for end in (None, *EndReason) if ExitStatus(0, reason, end).is_deliberate(stop_requested=False)}
    assert ends == {EndReason.POWEROFF, EndReason.DESTROYED, EndReason.MOVED}
    assert ExitStatus(0, reason).is_deliberate(stop_requested=True)
    assert not ExitStatus(0, reason, detached=True).is_deliberate(stop_requested=True)


@pytest.mark.parametrize("confirmed", [True, False])
@pytest.mark.parametrize("code", ["devices-changed", "devices-unsupported"])
def test_abort_for_changed_devices_starts_another_engine(code: ProblemCode, *, confirmed: bool) -> None:
    machine = protected()
    machine.handle(e.Unprotectable(Problem(code, "A device was added.")), 0)
    last = machine.handle(e.InvalidatedReceived() if confirmed else e.Tick(), machine.deadline() or 0)[-1]
    assert isinstance(last, e.Exit)
    expected = NextAction.REATTACH if code == "devices-changed" else NextAction.EXIT
    assert [last.status.next_action(stop_requested=stops) for stops in (False, True)] == [expected, NextAction.EXIT]
