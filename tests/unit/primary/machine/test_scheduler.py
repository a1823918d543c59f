"""The checkpoint interval: fixed, adaptive or on demand, tested on recorded traces of dirty pages (traces.py)."""

from __future__ import annotations

import itertools
import math
import random
from dataclasses import dataclass

import pytest

from checkpointd.primary.machine.scheduler import (
    BURST_EPOCHS,
    LONGEST_NS,
    SHORTEST_NS,
    AddedLatency,
    Colo,
    Fixed,
    IntervalPolicy,
    MaxOverhead,
    OnDemand,
    Scheduler,
    Trigger,
)
from tests.support.traces import FIRST, Trace

MS = 1_000_000
S = 1_000_000_000
# An epoch's fixed cost, and its cost per dirty page. The order of magnitude is that of `checkpointd bench`.
PAUSE, PAUSE_A_PAGE = 200_000, 600  # ns
ACK, ACK_A_PAGE = 1_500_000, 8_000  # ns; 4 KiB at 0.5 GB/s
SETTLED = 6.0  # s after the beginning or a change of load
WINDOW = 2.0  # s over which a target is evaluated
STEADY = 1.6  # upper bound of spread() in a window


@dataclass(frozen=True)
class Epoch:
    at: float  # s
    interval: float  # s, since the one before
    pause: float  # s
    ack: float  # s, from the end of the pause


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
    scheduler.taken(199, 90, 0)
    assert scheduler.next_start == 209


def test_pause_longer_than_interval_leaves_full_interval() -> None:
    scheduler = Scheduler(Fixed(100), 0)
    scheduler.start(0)
    scheduler.taken(130, 130, 0)
    assert scheduler.next_start == 230


def test_request_waits_until_guest_has_run_as_long_as_it_paused() -> None:
    scheduler = Scheduler(Fixed(1000), 0)
    scheduler.start(0)
    scheduler.taken(30, 30, 0)
    scheduler.request(Trigger.OUTPUT_FULL, 40)
    assert scheduler.next_start == 60
    scheduler.request(Trigger.OUTPUT_FULL, 50)
    assert scheduler.early[Trigger.OUTPUT_FULL] == 1, "the checkpoint was already scheduled for that time"
    scheduler.start(60)
    scheduler.taken(65, 5, 0)
    scheduler.request(Trigger.OUTPUT_FULL, 80)
    assert scheduler.next_start == 80, "now"


def play(policy: IntervalPolicy, trace: Trace, *, slower: float = 1.0, arena: int = 1 << 20) -> tuple[list[Epoch], int]:
    """Simulate a trace, one epoch at a time. Return the epochs and the number of overflows. `slower`: a factor on all
    costs. `arena`: in pages.
    """
    scheduler = Scheduler(policy, 0)
    now = last = acked = overflows = 0
    epochs = []
    while now < trace.seconds * S:
        dirty = trace.dirty(last / S, now / S)
        if dirty > arena:
            overflows += 1
            scheduler.overflowed(now, dirty / arena)
            last, now = now, now + ACK_A_PAGE * dirty  # copied while the guest runs
            continue
        pause = round(slower * (PAUSE + PAUSE_A_PAGE * dirty))
        ack = round(slower * (ACK + ACK_A_PAGE * dirty))
        scheduler.start(now)
        scheduler.taken(now + pause, pause, dirty / arena)
        epochs.append(Epoch(now / S, (now - last) / S, pause / S, ack / S))
        last, acked = now, now + pause + ack
        scheduler.interval.acked(ack)
        now = max(scheduler.next_start, acked)
    return epochs[1:], overflows


def windows(epochs: list[Epoch], changes: list[float], length: float = WINDOW) -> list[list[Epoch]]:
    """Spans of `length` s before which the load was the same for SETTLED s."""
    end = epochs[-1].at
    starts = [change + SETTLED for change in [0.0, *changes]]
    ends = [*changes, end]
    found = []
    for start, stop in zip(starts, ends, strict=True):
        for i in range(math.floor((stop - start) / length)):
            begin = start + i * length
            found.append([epoch for epoch in epochs if begin <= epoch.at < begin + length])
    return found


def share(epochs: list[Epoch]) -> float:
    return sum(epoch.pause for epoch in epochs) / sum(epoch.interval for epoch in epochs)


def latency(epochs: list[Epoch]) -> float:
    """Return the mean output delay, weighted by the interval, because a longer one has more packets."""
    whole = sum(epoch.interval for epoch in epochs)
    return sum((one.interval / 2 + one.pause + one.ack) * one.interval for one in epochs) / whole


def spread(epochs: list[Epoch]) -> float:
    """Return the ratio of the 90th to the 10th percentile of the intervals."""
    intervals = sorted(epoch.interval for epoch in epochs)
    return intervals[len(intervals) * 9 // 10] / intervals[len(intervals) // 10]


OLTP, IDLE, WRITER = (Trace.load(name) for name in ("oltp", "idle", "writer"))
LOADS: dict[str, tuple[Trace, list[float]]] = {"oltp": (OLTP, []), "idle": (IDLE, []), "writer": (WRITER, [])} | {
    "changing": (IDLE + WRITER + OLTP + WRITER + IDLE, [10.0, 20.0, 30.0, 40.0])
}


@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("target", [0.005, 0.02, 0.1])
def test_max_overhead_is_met(load: str, target: float) -> None:
    trace, changes = LOADS[load]
    for window in windows(play(MaxOverhead(target), trace)[0], changes):
        assert share(window) <= target
        shortest = min(epoch.interval for epoch in window)
        if shortest * S > 1.1 * SHORTEST_NS:  # otherwise the lower bound applies
            assert share(window) > target / 2, "output is delayed needlessly"
        assert spread(window) <= STEADY


@pytest.mark.parametrize("target", [0.005, 0.02, 0.1])
def test_max_overhead_follows_load_change_within_seconds(target: float) -> None:
    """Each epoch moves the interval by a quarter at most, so that no single one makes it jump."""
    trace, changes = LOADS["changing"]
    epochs, _ = play(MaxOverhead(target), trace)
    for change in changes:
        for second, most in enumerate([5.0, 1.5, 1.05, 1.05]):  # times the target
            begin = change + second
            assert share([one for one in epochs if begin <= one.at < begin + 1]) <= most * target


@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("target_ms", [30, 60, 200])
def test_added_latency_is_met(load: str, target_ms: int) -> None:
    trace, changes = LOADS[load]
    target = target_ms / 1000
    for window in windows(play(AddedLatency(target_ms * MS), trace)[0], changes):
        could = min(epoch.pause + epoch.ack for epoch in window) * 1.5  # of the shortest interval that makes sense
        assert latency(window) <= max(target, 1.2 * could)
        if could < target / 2:
            assert latency(window) > target / 2, "checkpoints are needlessly frequent"
        assert spread(window) <= STEADY


@pytest.mark.parametrize("policy", [MaxOverhead(0.001), AddedLatency(5 * MS)])
def test_unreachable_target_settles_at_bound(policy: IntervalPolicy) -> None:
    epochs, _ = play(policy, WRITER * 12, slower=20)
    for window in windows(epochs, [], 30.0)[-1:]:
        intervals = [epoch.interval for epoch in window]
        assert spread(window) <= STEADY
        assert min(intervals) >= SHORTEST_NS / S
        assert max(intervals) <= 1.01 * LONGEST_NS / S


@pytest.mark.parametrize("policy", [MaxOverhead(0.005), MaxOverhead(0.02), AddedLatency(1000 * MS)])
def test_interval_keeps_dirty_set_within_arena(policy: IntervalPolicy) -> None:
    """The guest dirties 40,000 new pages per second. The arena has 8192, and the targets alone would allow over 1 s."""
    writer = Trace([{FIRST: 200}] * (30 * 200))
    epochs, overflows = play(policy, writer, arena=8192)
    assert overflows == 0
    assert len(epochs) > 100


@pytest.mark.parametrize("policy", [MaxOverhead(0.001), AddedLatency(2000 * MS)])
def test_overflow_shortens_interval(policy: IntervalPolicy) -> None:
    quiet, burst = Trace([{FIRST: 1}] * 4000), Trace([{FIRST: 200}] * 2000)
    epochs, overflows = play(policy, quiet + burst, arena=8192)
    assert 0 < overflows <= 3
    assert all(epoch.interval < 8192 / 40_000 for epoch in epochs if epoch.at > 23)


def test_overflow_shrinks_interval_at_most_to_quarter() -> None:
    """A change of the memory map dirties every page once."""
    interval = MaxOverhead(0.02).create()
    before = interval.ns
    interval.overflowed(500)
    assert interval.ns == before // 4


def test_failed_pause_lengthens_interval() -> None:
    interval = MaxOverhead(0.01).create()
    before = interval.ns
    interval.paused(50 * MS, 0, interval.ns)
    assert interval.ns > before


def test_interval_recovers_within_seconds_after_slow_acks() -> None:
    interval = AddedLatency(30 * MS).create()
    for _ in range(100):
        interval.paused(MS, 0.1, interval.ns)
        interval.acked(20_000 * MS)
    assert interval.ns == LONGEST_NS
    for _ in range(15):  # lets the moving average decay
        interval.acked(MS)
    waited = 0
    while interval.ns > 60 * MS:
        interval.paused(MS, 0.1, interval.ns)
        interval.acked(MS)
        waited += interval.ns
    assert waited < 30 * S


def test_single_long_pause_changes_interval_little() -> None:
    interval = MaxOverhead(0.02).create()
    for _ in range(100):
        interval.paused(MS, 0, interval.ns)
    before = interval.ns
    interval.paused(100 * MS, 0, interval.ns)
    assert interval.ns <= 1.25 * before
    for _ in range(30):
        interval.paused(MS, 0, interval.ns)
    assert abs(interval.ns - before) <= 0.1 * before


def test_interval_is_at_least_pause_plus_ack() -> None:
    """Pause and ack alone exceed the latency target."""
    interval = AddedLatency(5 * MS).create()
    for _ in range(100):
        interval.paused(10 * MS, 0, interval.ns)
        interval.acked(40 * MS)
    assert abs(interval.ns - 50 * MS) <= 5 * MS


# ------------------------------------------------------------ on demand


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
            scheduler.request(Trigger.OUTPUT_WAITS, packet)
            packet = next(packets)
            continue
        dirty = pages * (start - last) / S
        pause = round(slower * (PAUSE + PAUSE_A_PAGE * dirty))
        ack = round(slower * (ACK + ACK_A_PAGE * dirty))
        scheduler.start(start)
        scheduler.taken(start + pause, pause, dirty / 8192)
        scheduler.interval.acked(ack)
        last, acked = start, start + pause + ack
        waits += [acked - one for one in waiting]
        waiting = []
        starts.append(start)
    return waits, starts


def at_random(rate: float, seconds: int = 300) -> list[int]:
    """Return moments that are independent of each other, `rate` a second on average."""
    chance = random.Random(24)
    return sorted(chance.randrange(seconds * S) for _ in range(round(rate * seconds)))


ON_DEMAND = OnDemand(100 * MS, S)


@pytest.mark.parametrize(("rate", "most_ms"), [(1, 12), (10, 32)])
def test_on_demand_checkpoint_starts_when_output_waits(rate: int, most_ms: int) -> None:
    waits, starts = output_delays(ON_DEMAND, at_random(rate))
    assert sum(waits) / len(waits) < most_ms * MS
    assert all(b - a >= 100 * MS for a, b in zip(starts, starts[1 + BURST_EPOCHS :], strict=False)), (
        "the burst limit holds"
    )


@pytest.mark.parametrize("slower", [1, 10])
@pytest.mark.parametrize("pages", [0, 1000, 10_000, 40_000])
@pytest.mark.parametrize("rate", [0.2, 1, 10, 100])
def test_on_demand_delay_is_at_most_that_of_fixed_interval(rate: float, pages: int, slower: float) -> None:
    """Also if one second of writes takes longer than an interval to send. The 5% margin covers a saturated link."""
    sent = at_random(rate)
    on_demand, _ = output_delays(ON_DEMAND, sent, pages=pages, slower=slower)
    fixed, _ = output_delays(Fixed(100 * MS), sent, pages=pages, slower=slower)
    assert sum(on_demand) <= 1.05 * sum(fixed)


def test_on_demand_idle_guest_uses_longest_interval() -> None:
    _, starts = output_delays(ON_DEMAND, [60 * S])
    assert {b - a for a, b in zip(starts[-50:-1], starts[-49:-1], strict=False)} == {S}


def test_on_demand_packet_after_each_pause_adds_no_checkpoints() -> None:
    """For example, a guest that sends log lines about the pause to another host."""
    scheduler = Scheduler(ON_DEMAND, 0)
    for epoch in range(100):
        assert scheduler.next_start >= (epoch - 1) * 100 * MS
        start = scheduler.next_start + MS // 10  # threads wake a little late
        scheduler.start(start)
        scheduler.taken(start + 2 * MS, MS, 0.1)
        scheduler.request(Trigger.OUTPUT_WAITS, start + 3 * MS)
    assert scheduler.next_start <= 100 * 100 * MS, "and output waits no longer either"


def test_on_demand_burst_covers_connection_setup() -> None:
    """Four round trips: one for TCP, two for TLS, and the request."""
    scheduler, now = Scheduler(ON_DEMAND, 0), 10 * S
    for _ in range(4):
        scheduler.start(now)
        scheduler.taken(now + MS, MS, 0)
        scheduler.request(Trigger.OUTPUT_WAITS, now + 3 * MS)
        now = scheduler.next_start
    assert now == 10 * S + 100 * MS, "the fifth waits"


def test_on_demand_failed_checkpoint_is_retried_after_min_interval() -> None:
    scheduler = Scheduler(ON_DEMAND, 0)
    scheduler.start(0)
    scheduler.taken(MS, MS, 0)
    scheduler.request(Trigger.OUTPUT_WAITS, 200 * MS)
    scheduler.start(200 * MS)
    scheduler.failed(201 * MS, MS)
    assert scheduler.next_start == 301 * MS


@pytest.mark.parametrize("pause_ms", [1, 10, 100])
def test_on_demand_respects_max_overhead(pause_ms: int) -> None:
    scheduler = Scheduler(OnDemand(20 * MS, 100 * MS, share=0.05), 0)
    for _ in range(200):
        start = scheduler.next_start
        scheduler.start(start)
        scheduler.taken(start + pause_ms * MS, pause_ms * MS, 0)
        scheduler.request(Trigger.OUTPUT_WAITS, start + pause_ms * MS)
    assert 200 * pause_ms * MS <= 0.05 * scheduler.next_start


def colo_intervals(fill_per_s: float, ack_ns_per_s: int) -> list[int]:
    """Return the times between 20 checkpoints in COLO mode, for a guest that dirties memory at a constant rate."""
    scheduler, starts = Scheduler(Colo(100 * MS, 10 * S), 0), [0]
    scheduler.acked(MS, 0)
    scheduler.stretch(50 * MS, 0)
    for _ in range(20):
        now = scheduler.next_start
        seconds = (now - starts[-1]) / S
        starts.append(now)
        scheduler.start(now)
        scheduler.taken(now, 0, seconds * fill_per_s)
        scheduler.acked(MS + round(seconds * ack_ns_per_s), now)
    return [after - before for before, after in itertools.pairwise(starts)]


@pytest.mark.parametrize(
    ("fill_per_s", "ack_ns_per_s", "expected_ns"), [(0.01, MS, 10 * S), (0.3, MS, 2 * S), (0.01, 100 * MS, S // 2)]
)
def test_colo_interval_keeps_epochs_within_arena_and_transfer_time(
    fill_per_s: float, ack_ns_per_s: int, expected_ns: int
) -> None:
    assert colo_intervals(fill_per_s, ack_ns_per_s)[3:] == pytest.approx([expected_ns] * 17, rel=0.01)


def test_colo_expensive_epoch_or_end_of_colo_advances_planned_checkpoint() -> None:
    scheduler = Scheduler(Colo(100 * MS, 10 * S), 0)
    scheduler.acked(MS, 0)
    scheduler.stretch(50 * MS, 0)
    scheduler.start(10 * S)
    scheduler.taken(10 * S, 0, 0.1)
    assert scheduler.next_start == 20 * S
    scheduler.acked(501 * MS, 10 * S)  # ten times too long
    assert scheduler.next_start == 11 * S
    scheduler.stretch(None, 10 * S)
    assert scheduler.next_start == 10 * S + 100 * MS


@pytest.mark.parametrize(("requested", "expected_ns"), [(False, 10 * S), (True, MS)])
def test_colo_start_postpones_only_a_periodic_checkpoint(requested: bool, expected_ns: int) -> None:
    scheduler = Scheduler(Colo(100 * MS, 10 * S), 0)
    scheduler.start(0)
    scheduler.taken(0, 0, 0.0)
    scheduler.acked(MS, MS)
    if requested:
        scheduler.request(Trigger.DISKS_FULL, MS)
    scheduler.stretch(50 * MS, MS)
    assert scheduler.next_start == expected_ns


@pytest.mark.parametrize("trigger", [Trigger.OUTPUT_LATE, Trigger.DIVERGED])
def test_colo_repeated_trigger_does_not_hasten_the_retry_of_a_failed_checkpoint(trigger: Trigger) -> None:
    scheduler = Scheduler(Colo(100 * MS, 10 * S), 0)
    scheduler.start(S)
    scheduler.failed(S)
    scheduler.request(trigger, S)
    assert scheduler.next_start == S + 100 * MS
