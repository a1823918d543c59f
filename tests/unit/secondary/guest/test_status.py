"""GuestReporter logs each state change once, with the guest's name, also across a restart."""

from __future__ import annotations

import logging

import pytest

from checkpointd.daemon.history import StateChange, utc
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby import problems
from checkpointd.secondary.guest.status import GuestReporter
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.clock import Clock
from checkpointd.util.problem import Problem
from tests.support.rigs.secondary_machine import SECOND, UUID, active, feed, in_standby, machine, promoting, state


def test_failover_logs_one_warning_with_details(caplog: pytest.LogCaptureFixture) -> None:
    secondary = promoting()
    reporter = GuestReporter(UUID, secondary)
    reporter.name, reporter.address = "shop", "192.0.2.1"
    with caplog.at_level(logging.INFO):
        feed(secondary, ev.GuestStarted(7))
        change = reporter.on_change(SecondaryState.PROMOTING, 1_700_000_000.0)
        reporter.log_change(change)
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    for part in (f"shop ({UUID})", "domain 7", "epoch 1 of 192.0.2.1", "22:13:20Z", utc(change.time), "not protected"):
        assert part in record.getMessage(), part
    assert str(reporter.reason) == change.reason
    assert (change.guest, change.before, change.state, change.recorded) == ("shop", "promoting", "active", True)


def test_retry_with_same_failure_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    secondary = in_standby()
    reporter = GuestReporter(UUID, secondary, "shop")
    recorded = []
    with caplog.at_level(logging.INFO):
        for after in (SecondaryState.PROMOTING, SecondaryState.FAILED) * 3:
            secondary._enter(after, Problem("promotion-failed", "no memory"))
            change = reporter.on_change(SecondaryState.STANDBY, None)
            reporter.log_change(change)
            recorded.append(change.recorded)
    assert recorded == [True, True, False, False, False, False]
    assert len(caplog.records) == 2


def test_retry_with_changing_failure_is_logged_each_minute() -> None:
    secondary, second = in_standby(), 0
    reporter = GuestReporter(UUID, secondary, "shop", clock=Clock(lambda: second * 10**9))
    logged = []
    for second in range(180):
        for after in (SecondaryState.PROMOTING, SecondaryState.FAILED):
            secondary._enter(
                after,
                secondary.reason if after is SecondaryState.PROMOTING else Problem("promotion-failed", f"at {second}"),
            )
            if reporter.on_change(SecondaryState.STANDBY, None).recorded:
                logged.append((second, after))
    assert logged == [
        (0, SecondaryState.PROMOTING),
        (0, SecondaryState.FAILED),
        (60, SecondaryState.FAILED),
        (120, SecondaryState.FAILED),
    ]


@pytest.mark.parametrize(("name", "word"), [("shop", "shop"), ("", UUID), ("my\\1 shop", "'my\\1 shop'")])
def test_hint_names_the_guest_in_its_command(name: str, word: str) -> None:
    secondary = in_standby()
    reporter = GuestReporter(UUID, secondary, name)
    secondary._enter(SecondaryState.ENGINE_LOST, problems.NEIGHBOURS_REACHABLE)
    for text in reporter.on_change(SecondaryState.STANDBY, None).reason, reporter.status(None, None, 0).reason:
        assert f"`checkpointd failover {word} --force`" in str(text)


def test_restart_keeps_time_and_reason_of_failover() -> None:
    last = StateChange("secondary", "shop", UUID, "promoting", "active", "from epoch 7 of A", 1_700_000_000.0)
    reporter = GuestReporter(UUID, machine(Ownership(UUID, 2, next_epoch=20, promoted=True)), last=last)
    assert (reporter.name, reporter.since, str(reporter.reason)) == ("shop", last.time, last.reason)


def test_restart_does_not_report_end_again() -> None:
    secondary = machine(Ownership(UUID, 2, next_epoch=20, promoted=True))
    last = StateChange("secondary", "shop", UUID, "active", "ended", "powered off", 1_700_000_000.0)
    reporter = GuestReporter(UUID, secondary, last=last)
    feed(secondary, ev.GuestPolled(False, 100 * SECOND))
    assert state(secondary) is SecondaryState.ENDED
    assert not reporter.on_change(SecondaryState.ACTIVE, None).recorded
    assert reporter.since == last.time


def test_ended_guest_reason_replaces_promotion() -> None:
    secondary = active()
    reporter = GuestReporter(UUID, secondary, "shop")
    feed(secondary, ev.GuestPolled(False, 1 * SECOND), ev.GuestPolled(False, 9 * SECOND))
    reporter.on_change(SecondaryState.ACTIVE, None)
    assert getattr(reporter.status(None, None, 0).reason, "code", None) == "promoted-guest-gone"
