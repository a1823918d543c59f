"""Compares the downtime of a Xen guest per checkpoint under checkpointd and under `xl remus`."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from checkpointd.admin.bench.engine import BenchError
from checkpointd.admin.bench.guest import HypervisorCalls, MeasuredGuest, Target, measured
from checkpointd.admin.bench.host_info import HostInfo
from checkpointd.admin.bench.results import Goal, Measurement, compare, interleave, repeating
from checkpointd.admin.bench.runner import Size
from checkpointd.admin.snapshot.writer import CaptureLimits, SnapshotWriter

if TYPE_CHECKING:
    from checkpointd.admin.bench.xl_remus import DowntimeProbe

TEXT = "the downtime of a Xen guest per checkpoint, compared with `xl remus`"

EPOCHS = {Size.SMALL: (3, 1), Size.FULL: (10, 5)}  # (epochs per round, rounds)
SETTLING = 3  # first epochs of a round, which do not count: they contain the rest of the full sync
INTERVAL = 0.2  # s that the guest runs between two checkpoints
LIMIT = 600.0  # s per round; in software emulation an epoch takes seconds
LESS = Goal(0.1)  # ours to that of xl remus, counting only the time beyond a suspend and resume
LIMITS = CaptureLimits(
    arena=64 << 20, mapping_budget=1 << 30, suspend_timeout_ns=60_000_000_000, max_precopy_iterations=10
)


def run(target: Target, size: Size, host: HostInfo) -> Iterator[Measurement]:
    epochs, rounds = EPOCHS[size]
    with measured(target) as guest:
        if guest.info.hypervisor != "xen":
            raise BenchError("`xl remus` needs a Xen guest. Run this in the dom0 of a Xen host.")
        from checkpointd.admin.bench.xl_remus import DowntimeProbe  # loads Xen's libraries

        stops = DowntimeProbe(guest.info.domid)
        with repeating(stops.poll, stops.every):
            ways = {
                name: partial(_turn, way, guest, stops, epochs)
                for name, way in (("floor", _baseline), ("theirs", _xl_remus), ("ours", _checkpointd))
            }
            taken = interleave(ways, rounds)
    ours, theirs, baseline = (taken[name] for name in ("ours", "theirs", "floor"))
    poll_ms = round(stops.every * 1000, 2)
    yield compare("downtime per epoch", "ms", ours, "xl remus", theirs, scale=1e3, poll_interval_ms=poll_ms)
    yield compare("downtime per epoch", "ms", ours, "suspend and resume", baseline, scale=1e3)
    beyond = [[max(stops.every, one - bare) for one, bare in zip(way, baseline, strict=True)] for way in (ours, theirs)]
    yield compare("beyond suspend and resume", "ms", beyond[0], "xl remus", beyond[1], LESS, scale=1e3)


def _turn(
    take: Callable[[MeasuredGuest, DowntimeProbe, int], None], guest: MeasuredGuest, stops: DowntimeProbe, epochs: int
) -> float:
    """Take the checkpoints of one round with `take`, and return their mean downtime in s."""
    first = stops.count() + SETTLING
    take(guest, stops, SETTLING + epochs)
    return stops.mean(first, epochs)


def _every_interval(epochs: int, take: Callable[[], object]) -> None:
    for _ in range(epochs):
        take()
        time.sleep(INTERVAL)


def _baseline(guest: MeasuredGuest, stops: DowntimeProbe, epochs: int) -> None:
    with guest.attached() as domain:
        _every_interval(epochs, HypervisorCalls(domain.table).suspend_and_resume)


def _xl_remus(guest: MeasuredGuest, stops: DowntimeProbe, epochs: int) -> None:
    from checkpointd.admin.bench.xl_remus import replicating  # loads Xen's libraries

    most = stops.count() + epochs
    with replicating(guest, INTERVAL, LIMIT) as check:
        while stops.count() < most:
            check()
            time.sleep(INTERVAL)


def _checkpointd(guest: MeasuredGuest, stops: DowntimeProbe, epochs: int) -> None:
    """Take checkpoints, and write them to a process that discards them."""
    with (
        guest.attached() as domain,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as sink,
    ):
        assert sink.stdin is not None, "it is a pipe"
        capture = SnapshotWriter(domain, sink.stdin.write, LIMITS)

        def epoch() -> None:
            capture.take()
            capture.seal()
            capture.maintain()

        try:
            capture.begin()
            _every_interval(epochs, epoch)
        finally:
            capture.close()
