"""For how long output is held, as the engine knows it."""

from __future__ import annotations

from unittest.mock import Mock

from checkpointd.cli.status import of_output
from checkpointd.net.base import OutputStats
from checkpointd.primary.stats import OutputDelay, PrimaryStats


def test_each_epoch_is_held_from_its_close_to_its_release() -> None:
    hold = OutputDelay(0)
    for number, now in ((7, 100), (8, 200), (9, 300)):
        hold.closed(number, now)
    assert hold.released(8) == [100, 200]
    assert hold.released(8) == []
    assert hold.released(9) == [300]


def test_what_is_held_waits_since_the_last_epoch_that_left() -> None:
    hold = OutputDelay(0)
    hold.closed(1, 100)
    assert hold.waiting(150) == 0  # nobody has sent anything
    hold.seen(3, 160)
    assert hold.waiting(170) == 170
    hold.released(1)
    assert hold.waiting(170) == 70
    assert hold.waiting(5000) == 4900  # the standby is silent: people wait


def test_a_guest_that_was_silent_for_long_lets_nobody_wait() -> None:
    hold = OutputDelay(0)
    hold.seen(0, 4000)
    hold.seen(1, 4500)
    assert hold.waiting(4600) == 600


def test_nothing_waits_once_output_is_open() -> None:
    hold = OutputDelay(0)
    hold.closed(1, 100)
    hold.seen(5, 200)
    hold.opened(300)
    assert hold.waiting(900) == 0
    assert hold.released(1) == []


def test_output_repair_raises_one_alarm_and_shows_in_status() -> None:
    metrics = Mock()
    figures = PrimaryStats(metrics, 1)
    for repairs in (0, 1, 1):
        figures.output(OutputStats(0, 0, 1, 0, 0, buffering=True, repairs=repairs), {})
    metrics.alarm.assert_called_once_with()
    assert "repairs: 1" in " ".join(of_output(figures.status()))
