"""The scheduler's properties in simulated time, with seeded loads and costs.

The costs range from those of "A real guest" in docs/reports/performance.md to those of a fast server.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from dataclasses import dataclass, replace
from random import Random
from statistics import fmean
from typing import Any

import pytest

from checkpointd.daemon.config import CHECKPOINT_BUFFERS
from checkpointd.daemon.status import LatencyLimit
from checkpointd.primary.machine.scheduler import BURST_NS, NEVER, Fixed, IntervalPolicy, OutputDriven, Scheduler
from checkpointd.primary.overhead_table import PERIOD

MS, S = 1_000_000, 1_000_000_000
DEFAULT, FIXED = OutputDriven(), Fixed(100 * MS)
WARM_UP, DURATION = 4 * S, 6 * S  # the burst is spent in the first, and the second is measured
SEEDS = [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 100))]


@dataclass(frozen=True)
class Load:
    """One guest with one busy vCPU. Times are ns, and each use varies by 15 %. The defaults are those of the lab."""

    clients: int = 0  # each waits for its reply
    think: float = 0.3 * MS  # from a reply to that client's next request
    rate: float = 0  # of further requests per second, at random times
    service: float = 1.5 * MS  # the guest's CPU time per request
    batch: bool = False  # a job in the guest uses all remaining CPU time
    pause: float = 9 * MS  # the guest needs a quarter more to resume
    engine: float = 13 * MS  # CPU time per checkpoint, plus a third of the guest's for the requests
    round_trip: float = 0.3 * MS  # to the secondary and its journal; it also needs a third of the engine's time
    idle_vcpus: int = 0
    shared_cpu: bool = False  # the guest waits while the engine runs


SERVER = Load(service=0.5 * MS, pause=3 * MS, engine=4 * MS)
# With the light epochs of a virtio guest. A durable ack takes about 2.4 ms on the server, and 6 ms in the lab.
LIGHT_SERVER = Load(service=0.4 * MS, pause=0.4 * MS, engine=1.2 * MS, round_trip=0.6 * MS)
LIGHT_LAB = Load(pause=2.2 * MS, engine=3.5 * MS, shared_cpu=True)


def random_load(random: Random) -> Load:
    service, pause = 0.3 * MS * 60 ** random.random(), 0.5 * MS * 30 ** random.random()
    clients = random.choice([0, 1, 2, 4, 8, 32, 128])
    return Load(
        clients=clients,
        think=random.choice([0.3, 0.3, 5, 40]) * MS,
        rate=0 if clients else random.uniform(0.1, 0.3) * S / service,
        service=service,
        batch=random.random() < 0.2,
        pause=pause,
        engine=pause * random.uniform(0.5, 2),
        round_trip=random.choice([0.1, 0.3, 2, 30, 120]) * MS,
        shared_cpu=random.random() < 0.5,
        idle_vcpus=random.choice([0, 1, 7]),
    )


class Guest:
    """A guest, its clients and its engine, which uses the scheduler like primary/scheduler_driver.py."""

    def __init__(self, load: Load, policy: IntervalPolicy) -> None:
        self.load, self.scheduler, self.random, self.now = load, Scheduler(policy, 0), Random(1), 0
        self.requests = [(0, True)] * load.clients  # a heap: the arrival, and whether the client sends another
        self.requests += sorted(
            (self.random.randrange(1, WARM_UP + DURATION), False)
            for _ in range(round(load.rate * (WARM_UP + DURATION) / S))
        )
        self.busy_until = self.resumed = self.sent = self.served_ns = 0
        self.serving: tuple[int, bool] | None = None
        self.buffered: list[tuple[int, bool]] = []
        self.in_flight: deque[tuple[int, int, list[tuple[int, bool]]]] = deque()  # the ack, the capture, the replies
        self.engine_ns = 0  # for the last checkpoint; like the driver, the model reports it with the next
        self.reset()

    def reset(self) -> None:
        self.latencies: list[int] = []
        self.pauses: list[tuple[int, int]] = []  # start and end
        self.cost_ns = self.stalled_ns = 0

    def vary(self, ns: float) -> int:
        return round(ns * self.random.uniform(0.85, 1.15))

    def run(self, end: int) -> None:
        while True:
            ack = self.in_flight[0][0] if self.in_flight else NEVER
            due = self.scheduler.next_start if len(self.in_flight) < CHECKPOINT_BUFFERS else NEVER
            arrival = self.requests[0][0] if self.requests else NEVER
            work = self.busy_until if self.serving else max(self.busy_until, arrival)
            if (at := min(ack, due, work)) >= end:
                return
            self.now = max(self.now, at)
            (self.ack if at == ack else self.serve if at == work else self.checkpoint)()

    def serve(self) -> None:
        if self.serving is None:
            self.serving, self.busy_until = heapq.heappop(self.requests), self.now + self.vary(self.load.service)
            self.served_ns += self.busy_until - self.now
            return
        if not self.buffered:
            self.scheduler.output_waits(self.now, self.now)
        self.buffered.append(self.serving)
        self.serving, self.sent = None, self.now

    def checkpoint(self) -> None:
        load, scheduler, start = self.load, self.scheduler, self.now
        if self.buffered:
            scheduler.output_waits(self.sent, start, busy=load.batch or start < self.busy_until)
        if start < scheduler.next_start:
            return
        pause = self.vary(load.pause)
        self.now += pause
        scheduler.start(start)
        busy_ns = pause // 4 + (max(0, start - self.resumed) if load.batch else self.served_ns)
        scheduler.charge(self.engine_ns, [0] * load.idle_vcpus + [busy_ns])
        scheduler.taken(self.now, pause)
        self.engine_ns, self.served_ns = self.vary(load.engine + self.served_ns / 3), 0
        stall = pause + pause // 4 + load.shared_cpu * self.engine_ns
        self.busy_until, self.resumed = max(self.busy_until, start) + stall, start + stall
        sending = max(self.now, self.in_flight[-1][0]) if self.in_flight else self.now
        self.in_flight.append((sending + round(self.engine_ns * 4 / 3 + load.round_trip), self.now, self.buffered))
        self.buffered = []
        self.pauses.append((start, self.now))
        self.cost_ns += pause + self.engine_ns
        self.stalled_ns += stall

    def ack(self) -> None:
        _, taken, replies = self.in_flight.popleft()
        self.scheduler.acked(self.now - taken, self.now)
        for arrival, repeats in replies:
            self.latencies.append(self.now - arrival)
            if repeats:
                heapq.heappush(self.requests, (self.now + self.vary(self.load.think), True))

    @property
    def overhead(self) -> float:
        return self.cost_ns / DURATION

    @property
    def speed(self) -> float:
        """Requests per second of one client."""
        return S / (fmean(self.latencies) + (self.load.think if self.load.clients else 0))


def host(policy: IntervalPolicy, *loads: Load) -> list[Guest]:
    """Run the guests of one host, which exchange their overhead like primary/overhead_table.py."""
    guests, period = [Guest(load, policy) for load in loads], round(PERIOD * S)
    for start in range(0, WARM_UP + DURATION, period):
        used = []
        for guest in guests:
            if start == WARM_UP:
                guest.reset()
            before = guest.scheduler.spent_ns
            guest.run(start + period)
            used.append((guest.scheduler.spent_ns - before) / period)
        for index, guest in enumerate(guests):
            guest.scheduler.share_with(used[:index] + used[index + 1 :])
    return guests


@pytest.mark.parametrize("seed", SEEDS)
def test_default_with_any_load_is_not_slower_than_fixed_interval(seed: int) -> None:
    assert_not_slower(random_load(Random(seed)))


@pytest.mark.parametrize("load", [replace(SERVER, clients=1, batch=True), replace(SERVER, clients=128, service=3 * MS)])
def test_default_is_not_slower_if_one_of_several_vcpus_is_saturated(load: Load) -> None:
    assert_not_slower(replace(load, idle_vcpus=3))


def assert_not_slower(load: Load) -> None:
    """A saturated guest may also lose the time of the further checkpoints with which its pauses take 5 %."""
    (default,), (fixed,) = host(DEFAULT, load), host(FIXED, load)
    further = 0.05 * DURATION / load.pause - len(fixed.pauses)
    lost = further * (1.25 * load.pause + load.shared_cpu * load.engine) / (DURATION - fixed.stalled_ns)
    is_saturated = load.batch or load.clients * fixed.speed * load.service / S + fixed.stalled_ns / DURATION >= 0.9
    least = min(0.95, 0.98 - lost) if is_saturated else 0.95
    assert default.speed >= least * fixed.speed, load
    if load.batch:
        assert DURATION - default.stalled_ns >= least * (DURATION - fixed.stalled_ns), load


@pytest.mark.parametrize("clients", [4, 32])
@pytest.mark.parametrize("round_trip_ms", [45, 60, 80])
def test_default_is_not_slower_once_acks_have_become_slow(round_trip_ms: int, clients: int) -> None:
    """As on a fallback link, or with a busy secondary."""
    load = replace(SERVER, clients=clients, think=5 * MS)
    default, fixed = Guest(load, DEFAULT), Guest(load, FIXED)
    for guest in (default, fixed):
        guest.run(S)
        guest.load = replace(load, round_trip=round_trip_ms * MS)
        guest.run(WARM_UP)
        guest.reset()
        guest.run(WARM_UP + DURATION)
    assert default.speed >= 0.95 * fixed.speed


@pytest.mark.parametrize("slow", [{"pause": 45 * MS, "engine": 20 * MS}, {"round_trip": 60 * MS}, {"engine": 50 * MS}])
def test_latency_recovers_as_soon_as_checkpoints_are_fast_again(slow: dict[str, Any]) -> None:
    """As after a suspend that has waited for the disk, or the large epochs of new processes."""
    load = replace(SERVER, rate=200)
    guest = Guest(load, DEFAULT)
    for end, current in ((S, load), (2 * S, replace(load, **slow)), (2500 * MS, load), (3 * S, load)):
        guest.load = current
        guest.reset()
        guest.run(end)
    assert fmean(guest.latencies) <= 20 * MS


@pytest.mark.parametrize("seed", SEEDS)
def test_budget_of_any_guests_is_exceeded_only_at_the_base_interval(seed: int) -> None:
    random = Random(seed)
    budget = random.uniform(0.05, 0.75)
    guests = host(OutputDriven(budget), *(random_load(random) for _ in range(random.choice([1, 2, 3, 5]))))
    equal = budget / len(guests)
    at_base = [guest for guest in guests if len(guest.pauses) <= 1.05 * DURATION / FIXED.ns]
    used = sum(min(guest.overhead, equal) if guest in at_base else guest.overhead for guest in guests)
    assert used <= budget + len(guests) * BURST_NS / DURATION


@pytest.mark.parametrize("policy", [DEFAULT, OutputDriven(64.0), FIXED, Fixed(5 * MS)])
@pytest.mark.parametrize("pause_ms", [4, 60, 95, 130, 700])
def test_guest_under_a_flood_runs_for_as_long_as_each_pause(policy: IntervalPolicy, pause_ms: int) -> None:
    (guest,) = host(policy, Load(rate=300, service=0.01 * MS, pause=pause_ms * MS, engine=MS))
    assert len(guest.pauses) > 2
    assert all(again - end >= end - start for (start, end), (again, _) in itertools.pairwise(guest.pauses))
    assert (guest.scheduler.limit is LatencyLimit.PAUSE) == (2 * pause_ms * MS > policy.ns)


@pytest.mark.parametrize("floods", [1, 3])
def test_flooded_guests_share_the_budget_equally_and_spare_a_light_neighbour(floods: int) -> None:
    light, flood = replace(SERVER, rate=3), replace(SERVER, rate=400, service=0.05 * MS)
    neighbour, *flooded = host(OutputDriven(0.4), light, *[flood] * floods)
    assert neighbour.speed >= 0.99 * host(OutputDriven(0.4), light)[0].speed
    for guest in flooded:
        assert guest.overhead == pytest.approx((0.4 - neighbour.overhead) / floods, rel=0.1)


@pytest.mark.parametrize(
    ("load", "latency_ms"),
    [
        (Load(clients=1, shared_cpu=True), 45),
        (Load(clients=4, shared_cpu=True), 45),
        (replace(SERVER, clients=4), 14),
        (replace(LIGHT_LAB, clients=1), 10),
        (replace(LIGHT_LAB, clients=4), 17),  # each request takes longer than a third of the pause
        (replace(LIGHT_SERVER, clients=4), 5.5),
    ],
)
def test_waiting_clients_need_one_checkpoint_per_round_trip(load: Load, latency_ms: float) -> None:
    (guest,) = host(DEFAULT, load)
    assert fmean(guest.latencies) <= latency_ms * MS
    assert len(guest.pauses) <= 1.2 * len(guest.latencies) / load.clients


@pytest.mark.parametrize("idle_vcpus", [0, 3])
def test_client_beside_a_cpu_bound_job_waits_10_ms_if_pauses_are_short(idle_vcpus: int) -> None:
    (guest,) = host(DEFAULT, replace(LIGHT_SERVER, clients=1, batch=True, idle_vcpus=idle_vcpus))
    assert fmean(guest.latencies) <= 10 * MS
    assert guest.stalled_ns <= 0.07 * DURATION


@pytest.mark.parametrize("think_ms", [0.3, 20])
@pytest.mark.parametrize(("pause_ms", "engine_ms"), [(30, 45), (40, 60), (60, 80)])
def test_client_beside_a_cpu_bound_job_waits_for_only_one_slow_checkpoint(
    pause_ms: int, engine_ms: int, think_ms: float
) -> None:
    """As with a job that changes much memory. Its guest never becomes idle."""
    load = Load(clients=1, think=think_ms * MS, batch=True, pause=pause_ms * MS, engine=engine_ms * MS)
    (guest,) = host(DEFAULT, load)
    assert fmean(guest.latencies) <= 1.1 * max(FIXED.ns, load.pause + load.engine * 4 / 3)
    assert_not_slower(load)


def test_idle_guest_gets_one_checkpoint_a_second_and_uses_no_budget() -> None:
    (guest,) = host(DEFAULT, Load())
    assert (len(guest.pauses), guest.scheduler.spent_ns) == (DURATION // S, 0)


@pytest.mark.parametrize(
    ("policy", "batch", "limit"),
    [
        (DEFAULT, False, LatencyLimit.CHECKPOINT),
        (OutputDriven(0.2), False, LatencyLimit.MAX_OVERHEAD),
        (DEFAULT, True, LatencyLimit.GUEST_CPU),
        (FIXED, False, LatencyLimit.INTERVAL),
    ],
)
def test_limit_names_the_cause_of_the_latency(policy: IntervalPolicy, batch: bool, limit: LatencyLimit) -> None:
    assert host(policy, replace(SERVER, clients=4, batch=batch))[0].scheduler.limit is limit
