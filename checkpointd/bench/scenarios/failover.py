"""Measures the time from the death of a guest's host to the first answer of its replica."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from checkpointd.bench.guests import Guest
from checkpointd.bench.interleave import Figure, Goal, Spread, percentile
from checkpointd.bench.scenarios import Size

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.bench.machine import Machine

TEXT = "SIGKILL of a guest's host and its engine, until the replica answers; heartbeats every 20 ms"

RUNS = {Size.SMALL: 1, Size.FULL: 200}
HEARTBEAT = "20ms"
# Five heartbeats: on a busy machine two may be late, and that must not cause a failover.
SILENCE = {Size.SMALL: "1s", Size.FULL: "100ms"}  # SMALL only shows that the scenario runs
MEDIAN, MOST = Goal(250), Goal(500)  # ms
RETRY = 0.005  # s until a request is repeated, and so how exactly the first answer is timed


def run(size: Size, machine: Machine) -> Iterator[Figure]:
    taken = sorted(once(SILENCE[size]) for _ in range(RUNS[size]))
    what = f"until the first answer, {len(taken)} times"
    yield Figure(what, "ms", Spread.of(taken), goal=MEDIAN)
    yield Figure(f"{what}, 99th percentile", "ms", Spread.of([percentile(taken, 99)]), goal=MOST)


def once(silence: str) -> float:
    with Guest("kv", "64MiB") as guest:
        guest.rig.environment["CHECKPOINTD_HEARTBEAT"] = HEARTBEAT
        guest.protect("25ms", secondary=("--peer-timeout", silence))
        guest.epochs(4)
        client = guest.client(retry=RETRY)
        began = time.monotonic()
        guest.process.kill()
        guest.engine.kill()
        client.request("ping")
        return (time.monotonic() - began) * 1000
