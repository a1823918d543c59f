"""The engine's measurement of the output delay."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.cli.status_page import output_notes
from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.status import LatencyLimit, PrimaryStatus
from checkpointd.daemon.units import MILLISECOND, SECOND
from checkpointd.devices.net.base import OutputStats
from checkpointd.primary.service import stats_interval
from checkpointd.primary.stats import OutputDelay, PrimaryStats, RecentLatency, RecentOverhead


def test_released_returns_closing_time_of_each_epoch() -> None:
    delay = OutputDelay(0)
    for number, now in ((7, 100), (8, 200), (9, 300)):
        delay.closed(number, now)
    assert delay.released(8) == [100, 200]
    assert delay.released(8) == []
    assert delay.released(9) == [300]


def test_waiting_counts_from_last_released_epoch() -> None:
    delay = OutputDelay(0)
    delay.closed(1, 100)
    assert delay.waiting(150) == 0  # no packet is buffered
    delay.seen(3, 160)
    assert delay.waiting(170) == 170
    delay.released(1)
    assert delay.waiting(170) == 70
    assert delay.waiting(5000) == 4900  # the secondary is unreachable


def test_waiting_excludes_idle_time() -> None:
    delay = OutputDelay(0)
    delay.seen(0, 4000)
    delay.seen(1, 4500)
    assert delay.waiting(4600) == 600


def test_waiting_is_zero_after_unplug() -> None:
    delay = OutputDelay(0)
    delay.closed(1, 100)
    delay.seen(5, 200)
    delay.unplugged(300)
    assert delay.waiting(900) == 0
    assert delay.released(1) == []


def test_output_repair_raises_one_alarm_and_shows_in_status() -> None:
    metrics = Mock()
    stats = PrimaryStats(metrics, 1)
    for repairs in (0, 1, 1):
        stats.output(OutputStats(0, 0, 1, 0, 0, buffering=True, repairs=repairs), {})
    metrics.alarm.assert_called_once_with()
    assert "repairs: 1" in " ".join(
        output_notes(stats.add_to(PrimaryStatus(uuid="u", state=PrimaryState.PROTECTED, since=0)))
    )


def test_waiting_follows_packets_that_leave_without_a_checkpoint() -> None:
    delay = OutputDelay(0)
    for reading in range(1, 100):
        delay.seen(2, reading * 50, released=reading * 10)
    assert (delay.waited(4950), delay.waiting(4950)) == (0, 50)
    delay.seen(7, 6000, released=991)  # one packet of the last reading is still there
    assert (delay.waited(6000), delay.waiting(6000)) == (1050, 1100)


def test_latency_covers_only_recent_packets_and_names_the_most_frequent_limit() -> None:
    latency = RecentLatency()

    def see(second: int, packets: int, waited_ns: int, limit: LatencyLimit = LatencyLimit.CHECKPOINT) -> object:
        latency.seen(OutputStats(0, 0, 1, 0, packets, buffering=True, waited_ns=waited_ns), limit, second * 10**9)
        return latency.read()

    assert see(0, 5, 9000) == (None, "checkpoint"), "those packets belong to an earlier engine"
    assert see(1, 15, 9700) == (70, "checkpoint")
    assert see(2, 25, 9800, LatencyLimit.PAUSE) == (40, "checkpoint")
    assert see(6, 25, 9800, LatencyLimit.PAUSE) == (10, "pause")
    assert see(20, 25, 9800, LatencyLimit.PAUSE) == (None, "pause")


@pytest.mark.parametrize("limit_ms", [300, 450, 5000])
def test_single_packet_of_an_idle_guest_stays_far_from_the_output_delay_limit(limit_ms: int) -> None:
    """No periodic release bounds its age. It is sent just before a reading, and released just after it."""
    limit_ns = limit_ms * 1_000_000
    delay, period_ns = OutputDelay(0), round(stats_interval(PrimaryOptions(max_output_delay=limit_ns)) * 1e9)
    delay.seen(1, period_ns)
    assert delay.waiting(period_ns) < limit_ns / 4
    delay.closed(1, period_ns)
    delay.released(1)
    assert delay.waiting(2 * period_ns) < limit_ns / 4


@pytest.mark.parametrize("interval_ns", [100 * MILLISECOND, SECOND, 60 * SECOND])
def test_overhead_includes_pauses_without_output_at_any_interval(interval_ns: int) -> None:
    clock = Mock(return_value=0)
    stats = PrimaryStats(Mock(), 1, clock=clock)
    for pause_ns in [MILLISECOND] * 100 + [57 * MILLISECOND] * 100:
        clock.return_value += interval_ns
        stats.paused(Mock(pause_ns=pause_ns))
    status = stats.add_to(PrimaryStatus(uuid="", state=PrimaryState.PROTECTED, since=0))
    assert status.pause_share == pytest.approx(57 * MILLISECOND / interval_ns)
    assert (status.overhead or 0) >= 57 * MILLISECOND / interval_ns


def test_overhead_includes_cpu_time_without_any_checkpoint() -> None:
    overhead = RecentOverhead(0, iter([SECOND, 2 * SECOND]).__next__)
    assert overhead.read(4 * SECOND) == (0, 0.25)


def after_pauses(stats: PrimaryStats, count: int, suspend_ms: int, pause_ms: int, *, itself: bool = True) -> bool:
    """Record equal pauses, and return whether the status has the advice on the suspend."""
    outcome = Mock(suspend_ns=suspend_ms * MILLISECOND, pause_ns=pause_ms * MILLISECOND)
    for _ in range(count):
        stats.paused(outcome)
    status = PrimaryStatus(uuid="", state=PrimaryState.PROTECTED, since=0)
    return stats.add_to(status, suspends_itself=itself).suspend_advice is not None


def test_suspend_advice_needs_many_long_and_dominant_suspends_by_the_guest() -> None:
    assert after_pauses(PrimaryStats(Mock(), 1), 20, 30, 50)
    assert not after_pauses(PrimaryStats(Mock(), 1), 19, 30, 50)
    assert not after_pauses(PrimaryStats(Mock(), 1), 20, 30, 50, itself=False)
    assert not after_pauses(PrimaryStats(Mock(), 1), 20, 30, 100)
    assert not after_pauses(PrimaryStats(Mock(), 1), 20, 2, 3)


def test_suspend_advice_does_not_flap_at_its_limit_or_after_a_stall() -> None:
    stats = PrimaryStats(Mock(), 1)
    phases = (20, 4, 8), (3, 900, 901), (30, 6, 8), (60, 4, 8), (120, 2, 8)
    assert [after_pauses(stats, *each) for each in phases] == [False, False, True, True, False]


@pytest.mark.parametrize(("to_copy", "shown"), [(99, 99), (101, 100)])
def test_disk_resync_has_at_most_the_size_of_the_disks_left(to_copy: int, shown: int) -> None:
    stats = PrimaryStats(Mock(), 1, disk_bytes=100)
    stats.disks(to_copy)
    disks = stats.add_to(PrimaryStatus(uuid="u", state=PrimaryState.SYNCING, since=0)).disks
    assert disks
    assert disks.out_of_sync_bytes == shown
