"""People hear of a guest on its standby once, by its name, and truly after a restart, too."""

from __future__ import annotations

import logging
import time

import pytest

from checkpointd.daemon.history import StateChange, utc
from checkpointd.ha.ownership import Ownership, Side
from checkpointd.secondary.guest.status import GuestReporter
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.problem import Problem
from tests.support.rigs.secondary_machine import SECOND, UUID, activating, active, machine, standing_by, state, tell


def test_a_failover_is_one_warning_with_all_that_matters(caplog: pytest.LogCaptureFixture) -> None:
    standby = activating()
    story = GuestReporter(UUID, standby)
    story.name, story.address = "shop", "192.0.2.1"
    with caplog.at_level(logging.INFO):
        tell(standby, ev.TermStored(2, Side.LOCAL), ev.GuestStarted(7))
        change = story.report_change(SecondaryState.PROMOTING, 1_700_000_000.0)
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    for part in (f"shop ({UUID})", "domain 7", "epoch 1 of 192.0.2.1", "22:13:20Z", utc(change.time), "not protected"):
        assert part in record.getMessage(), part
    assert str(story.reason) == change.reason
    assert (change.guest, change.before, change.state, change.news) == ("shop", "promoting", "active", True)


@pytest.mark.parametrize("trying", [SecondaryState.FENCING, SecondaryState.PROMOTING])
def test_what_fails_again_for_the_same_reason_is_no_news(
    caplog: pytest.LogCaptureFixture, trying: SecondaryState
) -> None:
    standby = standing_by()
    story = GuestReporter(UUID, standby, "shop")
    news = []
    with caplog.at_level(logging.INFO):
        for after in (trying, SecondaryState.FAILED) * 3:
            standby._enter(after, Problem("fence-failed", "no power switch"))
            news.append(story.report_change(SecondaryState.STANDBY, None).news)
    assert news == [True, True, False, False, False, False]
    assert len(caplog.records) == 2


def test_a_fence_that_fails_with_other_words_each_second_is_told_each_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    standby = standing_by()
    story = GuestReporter(UUID, standby, "shop")
    told = []
    for second in range(180):
        monkeypatch.setattr(time, "monotonic", lambda second=second: float(second))
        for after in (SecondaryState.FENCING, SecondaryState.FAILED):
            standby._enter(
                after, standby.reason if after is SecondaryState.FENCING else Problem("fence-failed", f"at {second}")
            )
            if story.report_change(SecondaryState.STANDBY, None).news:
                told.append((second, after))
    assert told == [
        (0, SecondaryState.FENCING),
        (0, SecondaryState.FAILED),
        (60, SecondaryState.FAILED),
        (120, SecondaryState.FAILED),
    ]


def test_the_next_life_knows_since_when_a_guest_runs_here() -> None:
    last = StateChange("secondary", "shop", UUID, "promoting", "active", "from epoch 7 of A", 1_700_000_000.0)
    story = GuestReporter(UUID, machine(Ownership(UUID, 2, next_epoch=20, promoted=True)), last=last)
    assert (story.name, story.since, str(story.reason)) == ("shop", last.time, last.reason)


def test_the_next_life_does_not_tell_of_an_end_again() -> None:
    standby = machine(Ownership(UUID, 2, next_epoch=20, promoted=True))
    last = StateChange("secondary", "shop", UUID, "active", "ended", "powered off", 1_700_000_000.0)
    story = GuestReporter(UUID, standby, last=last)
    tell(standby, ev.GuestPolled(False, 100 * SECOND))
    assert state(standby) is SecondaryState.ENDED
    assert not story.report_change(SecondaryState.ACTIVE, None).news
    assert story.since == last.time


def test_a_guest_that_has_ended_here_has_its_end_for_a_reason() -> None:
    standby = active()
    story = GuestReporter(UUID, standby, "shop")
    tell(standby, ev.GuestPolled(False, 1 * SECOND), ev.GuestPolled(False, 9 * SECOND))
    story.report_change(SecondaryState.ACTIVE, None)
    assert story.status(None, None, 0)["reason_code"] == "promoted-guest-gone"


def test_status_state_not_yet_announced_has_no_stale_duration() -> None:
    standby = standing_by()
    story = GuestReporter(UUID, standby, "shop")
    story.since = 1.0
    assert story.status(None, None, 0)["since"] == 1.0
    standby._enter(SecondaryState.FENCING, Problem("peer-timeout", "no heartbeat"))
    assert story.status(None, None, 0)["since"] > 1.0
