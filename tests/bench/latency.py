"""Measures the latency that output commit adds to a request."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from statistics import fmean

from deploy.demos.kv import KvClient
from tests.bench.embedded_guest import BenchGuest
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "the latency that protection adds to a request, by default and at fixed intervals"

# (memory, intervals in ms, turns, requests of each)
SIZES = {Size.SMALL: ("16MiB", (25,), 1, 20), Size.FULL: ("256MiB", (5, 25, 100), 3, 50)}
BESIDE = 3.0  # ms over half the interval: pause, wire, ack
FIRST = 20  # requests that do not count: they meet the end of the first copy

# Without --interval: requests a second by all clients, and the most that protection may add to an answer, in ms.
BUSY = {1: 12.0, 10: 32.0}
LEAST = 100  # ms; the fixed interval for comparison
SECONDS = {Size.SMALL: 1, Size.FULL: 20}  # s; how long requests are sent for each rate
CLIENTS = 8  # as many requests may wait at once
WAITING = 4  # clients that each wait for a response
SETTLES = 2.0  # s; after that the interval of an idle guest is as long as it gets
ONCE_A_SECOND = 1.1  # pauses a second of an idle guest; one at the edge of the window may count twice


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    yield from waiting_clients(size)
    yield from occasional_clients(size)
    yield from at_fixed_intervals(size)


def at_fixed_intervals(size: Size) -> Iterator[Measurement]:
    memory, intervals, rounds, requests = SIZES[size]
    for interval in intervals:
        means, added = [], []
        with BenchGuest("kv", memory) as guest:
            client = guest.client()
            for _ in range(rounds):
                before = fmean(answers(client, requests, interval))
                guest.protect(f"{interval}ms")
                answers(client, FIRST, interval)
                held = [one - before for one in answers(client, requests, interval)]
                guest.unprotect()
                means.append(fmean(held))
                added += held
        yield Measurement(
            f"added at {interval} ms, mean",
            "ms",
            Spread.of(means),
            goal=Goal(interval / 2 + BESIDE),
            notes={"interval_ms": interval},
        )
        yield Measurement(f"added at {interval} ms, each", "ms", Spread.of(added))


def answers(client: KvClient, requests: int, interval: int) -> list[float]:
    """Send one request after the other, and return how many ms each answer took. The time between two requests always
    changes, so that they come at all moments of an epoch.
    """
    found = []
    for i in range(requests):
        time.sleep(interval / 1000 * (i * 0.618 % 1))
        started = time.monotonic()
        client.incr("bench")
        found.append((time.monotonic() - started) * 1000)
    return found


def request_rate(client: KvClient, seconds: float, request: tuple[str, ...] = ("incr", "bench")) -> float:
    """Return the requests per second of a client that waits for each response."""
    count, started = 0, time.monotonic()
    while (elapsed := time.monotonic() - started) < seconds or not count:
        client.request(*request)
        count += 1
    return count / elapsed


def waiting_clients(size: Size) -> Iterator[Measurement]:
    """Measure the default beside a fixed interval, while the guest also rewrites 200 pages ten times a second."""
    (memory, _, turns, _), seconds = SIZES[size], SECONDS[size] / 5
    with BenchGuest("kv:200@10", memory) as guest, ThreadPoolExecutor(WAITING) as pool:
        clients = [guest.client() for _ in range(WAITING)]

        def rate() -> float:
            return sum(pool.map(lambda client: request_rate(client, seconds), clients))

        guest.protect(f"{LEAST}ms")
        fixed = [rate() for _ in range(turns)]
        guest.unprotect()
        guest.protect(None)
        rate()  # spends the burst
        first = guest.rig.status("primary")["epoch"]
        rates = [rate() for _ in range(turns)]
        status = guest.rig.status("primary")
        guest.unprotect()
    name, per_trip = f"rate of {WAITING} waiting clients", (status["epoch"] - first) * WAITING / sum(rates) / seconds
    yield Measurement(name, "/s", Spread.of(rates), goal=Goal(300, least=True))
    yield compare(f"{name}, beside", "/s", rates, f"every {LEAST} ms", fixed)
    yield Measurement("checkpoints meanwhile", "per round trip", Spread.of([per_trip]), goal=Goal(1.2))
    yield Measurement("overhead meanwhile", "% of a CPU", Spread.of([100 * status["overhead"]]))


def occasional_clients(size: Size) -> Iterator[Measurement]:
    """Measure the default beside a fixed interval, with clients that come at random moments."""
    memory, seconds = SIZES[size][0], SECONDS[size]
    with BenchGuest("kv", memory) as guest:
        clients = [guest.client() for _ in range(CLIENTS)]
        before = fmean(answers(clients[0], FIRST, 1))

        def added() -> dict[int, float]:
            answers(clients[0], FIRST, LEAST)
            return {rate: fmean(at_random(clients, rate, seconds)) - before for rate in BUSY}

        guest.protect(f"{LEAST}ms")
        fixed = added()
        guest.unprotect()
        guest.protect(None)
        found = added()
        idle = pauses(guest, seconds)
        guest.unprotect()
    for rate, most in BUSY.items():
        name = f"added by default, {rate} a second"
        yield Measurement(f"{name}, mean", "ms", Spread.of([found[rate]]), goal=Goal(most))
        yield compare(f"{name}, beside", "ms", [found[rate]], f"every {LEAST} ms", [fixed[rate]], Goal(1.0))
    yield Measurement("pauses of an idle guest", "/s", Spread.of([idle]), goal=Goal(ONCE_A_SECOND))


def at_random(clients: list[KvClient], rate: float, seconds: float) -> list[float]:
    """Have `clients` send `rate` requests a second on average, all together, and return how many ms each answer took.
    No request waits for the answer to another one.
    """
    chance = random.Random(rate)
    free: Queue[KvClient] = Queue()
    for client in clients:
        free.put(client)

    def ask() -> float:
        client = free.get()
        started = time.monotonic()
        client.incr("bench")
        took = time.monotonic() - started
        free.put(client)
        return took * 1000

    with ThreadPoolExecutor(len(clients)) as pool:
        asked = []
        for _ in range(round(rate * seconds)):
            time.sleep(chance.expovariate(rate))
            asked.append(pool.submit(ask))
        return [one.result() for one in asked]


def pauses(guest: BenchGuest, seconds: float) -> float:
    """Return the pauses per second of an idle guest."""
    time.sleep(SETTLES)
    first, started = guest.rig.status("primary")["epoch"], time.monotonic()
    time.sleep(seconds)
    return float((guest.rig.status("primary")["epoch"] - first) / (time.monotonic() - started))
