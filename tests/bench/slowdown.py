"""Measures how much protection slows a CPU-bound guest."""

from __future__ import annotations

import time
from collections.abc import Iterator

from checkpointd.util.proc import cpu_time
from tests.bench.embedded_guest import BenchGuest
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "the speed of a CPU-bound guest that is protected at 50 ms, or runs beside a protected one"

# (memory, dirty pages, turns, seconds of each)
SIZES = {Size.SMALL: ("16MiB", 500, 1, 0.5), Size.FULL: ("1GiB", 2_000, 8, 10.0)}
INTERVAL = "50ms"
ENDLESS = 100_000  # rewrites a second of each page: more than there is time for, and a step takes a nanosecond at least
ONCE = 20  # rewrites a second of each page: one in each epoch, which takes next to no processor time
KEPT = Goal(0.95, least=True)


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    memory, pages, rounds, seconds = SIZES[size]
    yield from _loses(f"compute:{pages}", "computes", memory, pages, rounds, seconds, KEPT)
    if size is Size.SMALL:
        return  # the other guest is measured by the same code
    yield from _loses(f"dirty:{pages}@{ENDLESS}", "writes noise", memory, pages, rounds, seconds)


def _loses(
    program: str, does: str, memory: str, pages: int, rounds: int, seconds: float, goal: Goal | None = None
) -> Iterator[Measurement]:
    alone, protected, stopped, processors, beside = [], [], [], [], []
    with BenchGuest(program, memory) as guest, BenchGuest(f"dirty:{pages}@{ONCE}", memory) as other:
        for _ in range(rounds):
            alone.append(guest.rate(seconds))
            guest.protect(INTERVAL)
            first = guest.epochs(10)
            daemons = (guest.engine.pid, guest.standby.pid)
            used, started = sum(map(cpu_time, daemons)), time.monotonic()
            protected.append(guest.rate(seconds))
            used, taken = sum(map(cpu_time, daemons)) - used, time.monotonic() - started
            last = guest.epochs(0)
            epochs = last["acked_epoch"] - first["acked_epoch"]
            stopped.append(epochs * last["pause_p50_ns"] / 1e9 / taken)
            processors.append(used / taken)
            guest.unprotect()
            other.protect(INTERVAL)
            beside.append(guest.rate(seconds))
            other.unprotect()
    what = f"{does}, {pages:,} pages every {INTERVAL}"
    yield compare(what, "steps/s", protected, "unprotected", alone, goal, pages=pages)
    yield compare(f"{what}, beside another protected guest", "steps/s", beside, "unprotected", alone)
    yield Measurement(f"{what}: in pauses", "of the time", Spread.of(stopped))
    yield Measurement(f"{what}: both daemons", "processors", Spread.of(processors))
