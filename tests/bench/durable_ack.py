"""Measures what the sync of the secondary's journal adds to the time until an epoch's ack, and so to a client's wait.

The files are in memory, and each flush is delayed, so the result does not depend on this machine's storage.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.bench.disk_secondary import Part, Session
from tests.bench.disk_writes import BLOCK, IN_MEMORY
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.measurement.host_info import HostInfo

TEXT = "the time until an ack, with and without a disk write, for flushes of 0.1, 1 and 10 ms"

ROUNDS = {Size.SMALL: 3, Size.FULL: 200}
FLUSHES = (0.1, 1.0, 10.0)  # ms: flash with power-loss protection, other flash, and a hard disk
DISK = 4 << 20  # bytes
PAUSE = 0.005  # s between two epochs, in which the secondary becomes idle
ADDED = Goal(1.2)  # flushes


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    for flush in FLUSHES:
        idle, writing = _acks(flush / 1e3, ROUNDS[size])
        yield Measurement(f"flush of {flush:g} ms: ack without a write", "ms", Spread.of(idle))
        added = [one - other for one, other in zip(writing, idle, strict=True)]
        yield compare(f"flush of {flush:g} ms: added by a write", "ms", added, "flush", [flush] * len(added), ADDED)


def _acks(flush: float, rounds: int) -> tuple[list[float], list[float]]:
    """Return the ms until the acks of alternating epochs without and with one write. `flush`: in s."""
    times = []
    with (
        tempfile.TemporaryDirectory(dir=IN_MEMORY) as directory,
        Session(Path(directory), DISK, DISK, flush) as session,
    ):
        session.replicate([Part.of(1, 0, [zeroed(0, 0, DISK)], final=True)])
        for epoch in range(2, 2 + 2 * rounds):
            records = [written(0, epoch * BLOCK, b"x" * BLOCK, epoch)] * (epoch % 2)
            part = Part.of(epoch, 0, records, final=True)
            started = time.monotonic()
            session.send(part)
            times.append((time.monotonic() - started) * 1e3)
            time.sleep(PAUSE)
    return times[::2], times[1::2]
