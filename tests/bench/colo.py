"""Measures COLO mode beside Remus: without divergences, at several rates of them, and the rollback."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from queue import Queue
from statistics import fmean
from typing import Any

from deploy.demos.kv import KvClient
from tests.bench.embedded_guest import BenchGuest
from tests.bench.latency import answers, request_rate
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.harness.processes import until
from tests.support.measurement.host_info import HostInfo

TEXT = "COLO mode beside Remus: latency, request rate and checkpoints, divergences, and the rollback"

SPACING = 100  # ms; the most between two occasional requests, and longer than a rollback
REMUS = "Remus"
REQUEST_RATE = 100  # per second, besides the diverging requests
CLIENTS = 48  # as many requests may wait at once
DIRTY_PAGES = 2000
REWRITES = 10  # of each of those pages per second
ROLLBACK_EVERY = 0.3  # s; all pages are dirty again by then, and the checkpoints cause no fallback
SETTLE_LIMIT = 120.0  # s for COLO to come into effect; covers several fallbacks on a busy machine


@dataclass(frozen=True, slots=True)
class Lengths:
    memory: str
    settle: float  # s until the first measurement in COLO mode; the interval is stretched by then
    requests: int  # for each mean latency without divergence
    turns: int  # of the waiting client
    turn: float  # s; all turns in COLO mode together are a multiple of --max-interval
    divergence_rates: tuple[float, ...]  # per second
    diverging: float  # s at each rate; includes a fallback and the retry after 10 s
    baseline: float  # s of the same load under Remus, and of all its turns
    rollbacks: int


SIZES = {
    Size.SMALL: Lengths("32MiB", 0.0, 3, 1, 0.2, (10,), 0.3, 0.3, 1),
    Size.FULL: Lengths("256MiB", 1.0, 80, 5, 4.0, (0.1, 1, 10, 100), 20.0, 6.0, 20),
}


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    lengths = SIZES[size]
    with BenchGuest("kv", lengths.memory) as guest:
        clients = [guest.client() for _ in range(CLIENTS)]
        unprotected = fmean(answers(clients[0], lengths.requests, 10))

        guest.protect(None)
        remus_added = fmean(answers(clients[0], lengths.requests, SPACING)) - unprotected
        remus_rates = [request_rate(clients[0], lengths.baseline / lengths.turns) for _ in range(lengths.turns)]
        remus_means = {rate: fmean(load(clients, rate, lengths.baseline)) for rate in lengths.divergence_rates}
        guest.unprotect()

        protect_with_colo(guest, lengths)
        added = fmean(answers(clients[0], lengths.requests, SPACING)) - unprotected
        yield Measurement("added latency, mean", "ms", Spread.of([added]), goal=Goal(1.5))
        yield compare("added latency, mean, to Remus", "ms", [added], REMUS, [remus_added])
        clients[0].random()  # its checkpoint starts the count
        first = guest.rig.status("primary")["epoch"]
        rates = [request_rate(clients[0], lengths.turn) for _ in range(lengths.turns)]
        time.sleep(lengths.settle / 2)  # includes a checkpoint that is due at the very end
        checkpoints = (guest.rig.status("primary")["epoch"] - first) * 10 / (lengths.turns * lengths.turn)
        yield compare("rate of a waiting client", "/s", rates, REMUS, remus_rates, Goal(1, least=True))
        yield Measurement("checkpoints meanwhile", "in 10 s", Spread.of([checkpoints]), goal=Goal(1))
        guest.unprotect()

        for rate, remus_mean in remus_means.items():
            protect_with_colo(guest, lengths)  # a new primary has no backoff
            mean, colo = fmean(load(clients, rate, lengths.diverging)), colo_status(guest)
            guest.unprotect()
            what = f"mean latency, divergences at {rate:g}/s; fallbacks: {colo['fallbacks']}"
            yield compare(what, "ms", [mean], REMUS, [remus_mean], Goal(1.2))

        protect_with_colo(guest, lengths)
        mean = 1000 / request_rate(clients[0], lengths.diverging, ("random",))
        what = f"mean latency, a divergence per request; fallbacks: {colo_status(guest)['fallbacks']}"
        guest.unprotect()
        yield compare(what, "ms", [mean], REMUS, [1000 / fmean(remus_rates)], Goal(1.2))
    yield Measurement(f"rollback of {DIRTY_PAGES:,} dirty pages", "ms", Spread.of(rollbacks(lengths)), goal=Goal(25))


def colo_status(guest: BenchGuest) -> dict[str, Any]:
    status: dict[str, Any] = guest.rig.status("primary")["colo"]
    return status


def protect_with_colo(guest: BenchGuest, lengths: Lengths) -> None:
    guest.protect(None, primary=("--mode", "colo"))
    until(lambda: colo_status(guest)["mode"] == "colo", "COLO mode", SETTLE_LIMIT)
    time.sleep(lengths.settle)


def load(clients: list[KvClient], divergences: float, seconds: float) -> list[float]:
    """Send REQUEST_RATE requests and `divergences` diverging ones per second, at random times. No request waits for
    another's response. Return the latency of each in ms.
    """
    chance = random.Random(divergences)
    kinds = [False] * round(REQUEST_RATE * seconds) + [True] * round(divergences * seconds)
    schedule = sorted((chance.uniform(0, seconds), diverging) for diverging in kinds)
    free: Queue[KvClient] = Queue()
    for client in clients:
        free.put(client)

    def request(diverging: bool, submitted: float) -> float:
        client = free.get()
        client.request(*(["random"] if diverging else ["incr", "bench"]))
        latency = time.monotonic() - submitted
        free.put(client)
        return latency * 1000

    with ThreadPoolExecutor(len(clients)) as pool:
        started, pending = time.monotonic(), []
        for at, diverging in schedule:
            time.sleep(max(0.0, started + at - time.monotonic()))
            pending.append(pool.submit(request, diverging, time.monotonic()))
        return [each.result() for each in pending]


def rollbacks(lengths: Lengths) -> list[float]:
    """Return the duration of each rollback in ms, while both VMs rewrite DIRTY_PAGES pages."""
    with BenchGuest(f"kv:{DIRTY_PAGES}@{REWRITES}", lengths.memory) as guest:
        client = guest.client()
        protect_with_colo(guest, lengths)

        def measure() -> float:
            time.sleep(ROLLBACK_EVERY)
            before, vm = guest.rig.status("primary")["acked_epoch"], dict[str, Any]()
            client.random()
            time.sleep(SPACING / 1000)  # no polling meanwhile: it would disturb the measurement

            def rolled_back() -> bool:
                vm.update(guest.rig.status("secondary")["domains"][0]["secondary_vm"] or {})
                return vm.get("state") == "comparing" and vm["base"] > before

            until(rolled_back, "the rollback", SETTLE_LIMIT)
            return float(vm["rollback_ns"] / 1e6)

        return [measure() for _ in range(lengths.rollbacks)]
