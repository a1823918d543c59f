"""Compares the prediction of `checkpointd check --estimate` with what protection then costs."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

from checkpointd.daemon.status import PrimaryStatus
from checkpointd.primary.preflight.cost_model import Cost
from checkpointd.primary.preflight.estimate import measured_cost
from checkpointd.util import codec
from tests.bench.embedded_guest import DOMID, SYNC_TIMEOUT, BenchGuest
from tests.bench.engine import BenchError
from tests.bench.latency import request_rate
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "the estimate of `checkpointd check`, beside real protection of a quiet, a moderate and a heavy guest"

# (memory, seconds of warm-up and again of measurement, programs)
SIZES = {
    Size.SMALL: ("16MiB", 0.5, {"quiet": "kv:200@10"}),
    Size.FULL: ("256MiB", 8.0, {"quiet": "kv:200@10", "moderate": "kv:2000@10", "heavy": "kv:30000@50"}),
}
FACTOR = Goal(2.0)


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    memory, seconds, programs = SIZES[size]
    for name, program in programs.items():
        with BenchGuest(program, memory) as guest:
            guest.rig.secondary().ready()
            client = guest.client()
            unprotected_ms = 1000 / request_rate(client, seconds / 10)
            estimate = _estimate(guest)
            guest.rig.primary(DOMID).ready().state("protected", timeout=SYNC_TIMEOUT)
            request_rate(client, seconds)
            before, started = _status(guest), time.monotonic_ns()
            added_ms = 1000 / request_rate(client, seconds) - unprotected_ms
            real = measured_cost(before, _status(guest), time.monotonic_ns() - started)
        factors = []
        for what, unit, estimated, measured in (
            ("added latency", "ms", (estimate.latency_ns or 0) / 1e6, added_ms),
            ("bandwidth", "MiB/s", estimate.bytes_per_s / 2**20, real.bytes_per_s / 2**20),
            ("suspended", "% of the time", 100 * estimate.slowdown, 100 * real.slowdown),
        ):
            yield compare(f"{name}: {what}", unit, [estimated], "protected", [measured])
            factors.append(max(estimated / measured, measured / estimated))
        yield Measurement(f"{name}: largest error", "times", Spread.of([max(factors)]), goal=FACTOR)


def _estimate(guest: BenchGuest) -> Cost:
    secondary = "127.0.0.1:{control}:{bulk}".format_map(guest.rig.ports)
    check = guest.rig.start("check", "check", str(DOMID), "--secondary", secondary, "--estimate", "--json")
    if check.wait():
        raise BenchError(check.tail())
    return Cost(**json.loads(check.log.read_text().splitlines()[-1])["cost"])  # after the progress


def _status(guest: BenchGuest) -> PrimaryStatus:
    return codec.decode(PrimaryStatus, guest.rig.status("primary"), lenient=True)
