"""Measures the time from the loss of a guest's host to the first response of its replica."""

from __future__ import annotations

import time
from collections.abc import Iterator

from tests.bench.embedded_guest import BenchGuest
from tests.bench.results import Goal, Measurement, Spread, percentile
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "from SIGKILL of a guest's host and primary to the replica's first response; heartbeats every 20 ms"

RUNS = {Size.SMALL: 1, Size.FULL: 200}
HEARTBEAT = "20ms"
# Five heartbeats: on a busy machine two may be late, and that must not cause a failover.
PEER_TIMEOUT = {Size.SMALL: "5s", Size.FULL: "100ms"}  # SMALL only shows that the scenario runs
MEDIAN, MOST = Goal(250), Goal(500)  # ms
RETRY = 0.005  # s until a request is repeated, and so how exactly the first response is timed


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    taken = sorted(once(PEER_TIMEOUT[size]) for _ in range(RUNS[size]))
    what = f"until the first response, {len(taken)} times"
    yield Measurement(what, "ms", Spread.of(taken), goal=MEDIAN)
    yield Measurement(f"{what}, 99th percentile", "ms", Spread.of([percentile(taken, 99)]), goal=MOST)


def once(peer_timeout: str) -> float:
    with BenchGuest("kv", "64MiB") as guest:
        guest.rig.environment["CHECKPOINTD_HEARTBEAT"] = HEARTBEAT
        guest.protect("25ms", secondary=("--peer-timeout", peer_timeout))
        guest.epochs(4)
        client = guest.client(retry=RETRY)
        started = time.monotonic()
        guest.process.kill()
        guest.engine.kill()
        client.request("ping")
        return (time.monotonic() - started) * 1000
