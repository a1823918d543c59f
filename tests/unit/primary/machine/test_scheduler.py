"""The rules of the scheduler. See also test_scheduler_model.py."""

from __future__ import annotations

import itertools
import random

import pytest

from checkpointd.primary.machine.scheduler import (
    BURST_EPOCHS,
    IDLE_NS,
    Fixed,
    IntervalPolicy,
    OutputDriven,
    Scheduler,
    Trigger,
)

MS = 1_000_000
S = 1_000_000_000
# An epoch's fixed cost, and its cost per dirty page. The order of magnitude is that of `deploy/bench`.
PAUSE, PAUSE_A_PAGE = 200_000, 600  # ns
ACK, ACK_A_PAGE = 1_500_000, 8_000  # ns; 4 KiB at 0.5 GB/s
DEFAULT = OutputDriven()


def test_late_start_causes_no_burst() -> None:
    scheduler = Scheduler(Fixed(100), 0)
    scheduler.start(0)
    assert scheduler.next_start == 100
    scheduler.start(250)
    assert scheduler.next_start == 350


def test_wakeup_jitter_does_not_lengthen_interval() -> None:
    scheduler = Scheduler(Fixed(1000), 0)
    for beat in range(100):
        assert scheduler.next_start == 1000 * beat
        scheduler.start(1000 * beat + beat)
    scheduler.start(100_000 + 101)
    assert scheduler.next_start == 101_101


def test_long_pause_does_not_catch_up() -> None:
    scheduler = Scheduler(Fixed(100), 0)
    scheduler.start(0)
    scheduler.start(109)
    scheduler.taken(169, 30)
    assert scheduler.next_start == 209


@pytest.mark.parametrize(("end", "pause", "expected"), [(90, 90, 180), (130, 130, 260), (130, 10, 230)])
def test_long_checkpoint_leaves_the_guest_time_to_run(end: int, pause: int, expected: int) -> None:
    scheduler = Scheduler(Fixed(100), 0)
    scheduler.start(0)
    scheduler.taken(end, pause)
    assert scheduler.next_start == expected


def test_request_waits_until_guest_has_run_as_long_as_it_paused() -> None:
    scheduler = Scheduler(Fixed(1000), 0)
    scheduler.start(0)
    scheduler.taken(30, 30)
    scheduler.request(Trigger.OUTPUT_FULL, 40)
    assert scheduler.next_start == 60
    scheduler.request(Trigger.OUTPUT_FULL, 50)
    assert scheduler.early[Trigger.OUTPUT_FULL] == 1, "the checkpoint was already scheduled for that time"
    scheduler.start(60)
    scheduler.taken(65, 5)
    scheduler.request(Trigger.OUTPUT_FULL, 80)
    assert scheduler.next_start == 80, "now"


def checkpointed(policy: IntervalPolicy = DEFAULT, *, acked: bool = True) -> Scheduler:
    """Return a scheduler after an idle minute, a pause from 0 to 9 ms, and its ack at 20 ms."""
    scheduler = Scheduler(policy, -60 * S)
    scheduler.start(0)
    scheduler.taken(9 * MS, 9 * MS)
    if acked:
        scheduler.acked(11 * MS, 20 * MS)
    return scheduler


@pytest.mark.parametrize("busy", [False, True], ids=["sends", "works"])
def test_output_waits_for_an_idle_guest_but_at_most_one_pause_and_ack(busy: bool) -> None:
    scheduler = checkpointed()
    for at in range(30 * MS, 50 * MS, IDLE_NS):
        scheduler.output_waits(30 * MS if busy else at, at, busy=busy)
        assert scheduler.next_start == min(at + IDLE_NS, 50 * MS)


def test_output_waits_for_the_ack_but_at_most_100_ms() -> None:
    scheduler = checkpointed(acked=False)
    scheduler.output_waits(10 * MS, 10 * MS)
    assert scheduler.next_start == 100 * MS
    scheduler.acked(35 * MS, 30 * MS)
    assert scheduler.next_start == 100 * MS, "that was the ack of an earlier checkpoint"
    scheduler.acked(31 * MS, 40 * MS)
    assert scheduler.next_start == 41 * MS


def test_burst_covers_a_login_and_then_the_base_interval_applies() -> None:
    scheduler, starts = checkpointed(OutputDriven(0.01)), [0]
    for _ in range(30):
        scheduler.output_waits(starts[-1] + 20 * MS, starts[-1] + 20 * MS)
        starts.append(now := scheduler.next_start)
        scheduler.start(now)
        scheduler.charge(9 * MS, [])
        scheduler.taken(now + 3 * MS, 3 * MS)
        scheduler.acked(9 * MS, now + 12 * MS)
    gaps = [after - before for before, after in itertools.pairwise(starts)]
    assert max(gaps[:20]) < 25 * MS
    assert set(gaps[23:]) == {100 * MS}


@pytest.mark.parametrize(("pause_ms", "expected_ms"), [(1, 301), (500, 1200)])
def test_failed_checkpoint_is_retried_after_base_interval_or_its_pause(pause_ms: int, expected_ms: int) -> None:
    scheduler, end = checkpointed(), (200 + pause_ms) * MS
    scheduler.start(200 * MS)
    scheduler.failed(end, pause_ms * MS)
    assert scheduler.next_start == expected_ms * MS
    scheduler.output_waits(end, end)
    scheduler.reconfigure(OutputDriven(0.5), end)
    assert scheduler.next_start == expected_ms * MS


def test_new_policy_applies_at_once_and_makes_no_checkpoint_overdue() -> None:
    scheduler = checkpointed(Fixed(10 * S))
    scheduler.output_waits(S, S)
    assert scheduler.next_start == 10 * S
    scheduler.reconfigure(DEFAULT, 5 * S)
    assert scheduler.next_start == 5 * S
    scheduler.output_waits(5 * S, 5 * S)
    scheduler.reconfigure(Fixed(8 * S), 5 * S)
    assert (scheduler.next_start, scheduler.share, scheduler.output_waiting) == (8 * S, None, False)


@pytest.mark.parametrize(
    ("gap_ms", "packets", "expected"),
    [(20, 110, True), (600, 5, True), (20, 50, False), (400, 4, False), (1000, 100, False)],
    ids=["client", "slow-client", "burst", "tls-probe", "ping"],
)
def test_only_sustained_output_counts_as_clients(gap_ms: int, packets: int, expected: bool) -> None:
    scheduler, now = checkpointed(), 10 * S
    for _ in range(packets):
        now += gap_ms * MS
        scheduler.output_waits(now, now)
        scheduler.start(now)
        scheduler.taken(now, 0)
        scheduler.acked(MS, now + MS)
    assert scheduler.has_clients(now + MS) is expected
    assert not scheduler.has_clients(now + S)
    assert checkpointed(Fixed(100 * MS)).has_clients(now)


def output_delays(
    policy: IntervalPolicy, sent: list[int], *, pages: int = 0, slower: float = 1.0
) -> tuple[list[int], list[int]]:
    """Return how many ns each packet waits that a guest sends at the times `sent`, and when the epochs start. The guest
    writes `pages` new pages a second, and one epoch is taken once the one before is acked.
    """
    scheduler = Scheduler(policy, 0)
    last = acked = 0
    waits, starts = [], []
    waiting: list[int] = []
    packets = iter([*sent, None])
    packet = next(packets)
    while packet is not None or waiting:
        start = max(scheduler.next_start, acked)
        if packet is not None and packet < start:
            waiting.append(packet)
            scheduler.output_waits(packet, packet)
            packet = next(packets)
            continue
        dirty = pages * (start - last) / S
        pause = round(slower * (PAUSE + PAUSE_A_PAGE * dirty))
        ack = round(slower * (ACK + ACK_A_PAGE * dirty))
        scheduler.start(start)
        scheduler.taken(start + pause, pause)
        scheduler.acked(ack, start + pause + ack)
        last, acked = start, start + pause + ack
        waits += [acked - one for one in waiting]
        waiting = []
        starts.append(start)
    return waits, starts


def at_random(rate: float, seconds: int) -> list[int]:
    """Return moments that are independent of each other, `rate` a second on average."""
    chance = random.Random(24)
    return sorted(chance.randrange(seconds * S) for _ in range(round(rate * seconds)))


@pytest.mark.parametrize(("pages", "slower"), [(0, 1), (0, 10), (1000, 1), (1000, 10), (10_000, 1)])
@pytest.mark.parametrize("rate", [0.2, 1, 10, 100])
def test_default_delay_is_at_most_that_of_fixed_interval(rate: float, pages: int, slower: float) -> None:
    """For a guest whose writes of one second are sent within an interval. test_flow_control.py has busier ones."""
    sent = at_random(rate, min(300, round(1000 / rate)))
    default, _ = output_delays(DEFAULT, sent, pages=pages, slower=slower)
    fixed, _ = output_delays(Fixed(100 * MS), sent, pages=pages, slower=slower)
    assert sum(default) <= 1.05 * sum(fixed)


def test_colo_divergences_at_a_fixed_interval_get_one_burst() -> None:
    scheduler, now = Scheduler(Fixed(100 * MS), 0), 10 * S
    for _ in range(1 + BURST_EPOCHS):
        scheduler.start(now)
        scheduler.taken(now + MS, MS)
        scheduler.request(Trigger.DIVERGED, now + 3 * MS)
        now = scheduler.next_start
    assert now == 10 * S + 100 * MS


def test_end_of_colo_advances_planned_checkpoint() -> None:
    scheduler = Scheduler(Fixed(100 * MS, 10 * S), -S)
    scheduler.colo_changed(0, active=True)
    scheduler.start(10 * S)
    scheduler.taken(10 * S, 0)
    assert scheduler.next_start == 20 * S
    scheduler.colo_changed(10 * S, active=False)
    assert scheduler.next_start == 10 * S + 100 * MS


@pytest.mark.parametrize(("requested", "expected_ns"), [(False, 10 * S), (True, MS)])
def test_colo_start_postpones_only_a_periodic_checkpoint(requested: bool, expected_ns: int) -> None:
    scheduler = Scheduler(Fixed(100 * MS, 10 * S), 0)
    scheduler.start(S)
    scheduler.taken(S, 0)
    scheduler.acked(MS, S + MS)
    if requested:
        scheduler.request(Trigger.DISKS_FULL, S + MS)
    scheduler.colo_changed(S + MS, active=True)
    assert scheduler.next_start == S + expected_ns


@pytest.mark.parametrize("trigger", [Trigger.OUTPUT_LATE, Trigger.DIVERGED])
def test_colo_repeated_trigger_does_not_hasten_the_retry_of_a_failed_checkpoint(trigger: Trigger) -> None:
    scheduler = Scheduler(Fixed(100 * MS, 10 * S), 0)
    scheduler.start(S)
    scheduler.failed(S)
    scheduler.request(trigger, S)
    assert scheduler.next_start == S + 100 * MS
