"""Measures how long each checkpoint stops a Xen guest of this host: those of checkpointd and those of `xl remus`."""

from __future__ import annotations

import subprocess
import time
from functools import partial
from typing import TYPE_CHECKING

from checkpointd.bench.background import repeating
from checkpointd.bench.engine import BenchError
from checkpointd.bench.interleave import Goal, compare, in_turns
from checkpointd.bench.running import Calls, measured
from checkpointd.bench.scenarios import Size
from checkpointd.snapshot.writer import CaptureLimits, SnapshotWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from checkpointd.bench.downtime import Stops
    from checkpointd.bench.interleave import Figure
    from checkpointd.bench.machine import Machine
    from checkpointd.bench.running import Guest, Which

TEXT = "with --domid, a Xen guest of this host: how long a checkpoint stops it, ours and that of `xl remus`"

EPOCHS = {Size.SMALL: (3, 1), Size.FULL: (10, 5)}  # (of a turn, turns)
SETTLING = 3  # first epochs of a turn, which do not count: they have what the first copy left over
INTERVAL = 0.2  # s from the end of an epoch to the next one: so long the guest runs, whoever stops it
LIMIT = 600.0  # s for a turn; in software emulation an epoch takes seconds
LESS = Goal(0.1)  # ours to that of xl remus, counting only the time beyond a suspend and resume
LIMITS = CaptureLimits(
    arena=64 << 20, mapping_budget=1 << 30, suspend_timeout_ns=60_000_000_000, max_precopy_iterations=10
)


def run(size: Size, machine: Machine, which: Which) -> Iterator[Figure]:
    epochs, turns = EPOCHS[size]
    with measured(which) as guest:
        if guest.info.hypervisor != "xen":
            raise BenchError("`xl remus` protects Xen guests: run this in the dom0 of a Xen host")
        from checkpointd.bench.downtime import Stops  # loads Xen's libraries

        stops = Stops(which.domid)
        with repeating(stops.look, stops.every):
            ways = {
                name: partial(_turn, way, guest, stops, epochs)
                for name, way in (("floor", _floor), ("theirs", _xl_remus), ("ours", _checkpointd))
            }
            taken = in_turns(ways, turns)
    ours, theirs, floor = (taken[name] for name in ("ours", "theirs", "floor"))
    look = round(stops.every * 1000, 2)
    yield compare("stopped, an epoch", "ms", ours, "xl remus", theirs, scale=1e3, a_look_every_ms=look)
    yield compare("stopped, an epoch", "ms", ours, "suspend and resume", floor, scale=1e3)
    beyond = [[max(stops.every, one - bare) for one, bare in zip(way, floor, strict=True)] for way in (ours, theirs)]
    yield compare("beyond suspend and resume", "ms", beyond[0], "xl remus", beyond[1], LESS, scale=1e3)


def _turn(take: Callable[[Guest, Stops, int], None], guest: Guest, stops: Stops, epochs: int) -> float:
    """Take the checkpoints of one turn by `take`, and return how long one stopped the guest on average, in s."""
    first = stops.so_far() + SETTLING
    take(guest, stops, SETTLING + epochs)
    return stops.mean(first, epochs)


def _every_interval(epochs: int, take: Callable[[], object]) -> None:
    for _ in range(epochs):
        take()
        time.sleep(INTERVAL)


def _floor(guest: Guest, stops: Stops, epochs: int) -> None:
    with guest.attached() as domain:
        _every_interval(epochs, Calls(domain.table).stop_and_go)


def _xl_remus(guest: Guest, stops: Stops, epochs: int) -> None:
    from checkpointd.bench.xl_remus import replicating  # loads Xen's libraries

    most = stops.so_far() + epochs
    with replicating(guest, INTERVAL, LIMIT) as check:
        while stops.so_far() < most:
            check()
            time.sleep(INTERVAL)


def _checkpointd(guest: Guest, stops: Stops, epochs: int) -> None:
    """Take checkpoints, and write them to a process that discards them."""
    with (
        guest.attached() as domain,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as sink,
    ):
        assert sink.stdin is not None, "it is a pipe"
        capture = SnapshotWriter(domain, sink.stdin.write, LIMITS)

        def epoch() -> None:
            capture.take()
            capture.write_tail()
            capture.seal()
            capture.maintain()

        try:
            capture.begin()
            _every_interval(epochs, epoch)
        finally:
            capture.close()
