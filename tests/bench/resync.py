"""Measures the CPU time that both hosts spend on a resync of a large disk, without a network."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

from checkpointd.devices.block.regions import unpack_bits
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support.fakes.sparse_pair import SparsePair
from tests.support.measurement.host_info import HostInfo

TEXT = "the CPU time of a resync of a sparse disk of 2 TiB"
REGIONS = 2 << 20


def run(size: Size, _: HostInfo) -> Iterator[Measurement]:
    for what, case, goal in (
        ("resync of 1 MiB, by the change logs", _after_switchover, Goal(0.5)),
        ("first sync with 1 MiB of data", _first_sync, None),
        ("start of a resync of a random half of the regions", _scattered, None),
        ("a part with a newly dirty region, if 6% are dirty on both hosts", _part, None),
    ):
        taken = []
        for _round in range(1 if size is Size.SMALL else 5):
            with tempfile.TemporaryDirectory() as directory, closing(SparsePair(Path(directory), REGIONS)) as pair:
                taken.append(case(pair))
        yield Measurement(what, "CPU s", Spread.of(taken), goal=goal)


def _after_switchover(pair: SparsePair) -> float:
    pair.write(0, b"x" * 4096)
    pair.share_sync_point(b"\1", b"")
    return _cpu_seconds(pair.connect, pair.finish)


def _first_sync(pair: SparsePair) -> float:
    pair.write(0, b"x" * 4096)
    return _cpu_seconds(pair.connect, pair.finish)


def _scattered(pair: SparsePair) -> float:
    pair.share_sync_point(unpack_bits(Random(0).randbytes(REGIONS // 8)), b"")
    return _cpu_seconds(pair.connect, pair.send)


def _part(pair: SparsePair) -> float:
    dirty = Random(0).randbytes(REGIONS).translate(b"\1" * 16 + bytes(240))
    pair.share_sync_point(dirty, dirty)
    pair.connect()
    pair.send()
    pair.write(dirty.index(0), b"x" * 4096)
    return _cpu_seconds(pair.send)


def _cpu_seconds(*calls: Callable[[], object]) -> float:
    started = time.process_time()
    for call in calls:
        call()
    return time.process_time() - started
