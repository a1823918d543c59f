"""Measures the secondary's disk path, from received frames to the volume: verify, admit, commit, journal and apply.

The path is measured by itself on one thread, and in a complete secondary on one core (disk_secondary.py). The files are
in $TMPDIR, or in memory, where only CPU time limits the rate.
"""

from __future__ import annotations

import mmap
import os
import random
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from checkpointd.daemon import malloc
from checkpointd.devices.block.geometry import allows_direct_io
from checkpointd.native import DigestKey
from checkpointd.primary.disk.resync import BATCH
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import WRITES
from checkpointd.util.closing import Closing
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from tests.bench import sink
from tests.bench.disk_secondary import Cost, Part, Session, payloads
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.runner import Size
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.measurement.host_info import HostInfo

TEXT = "the secondary's disk path: scattered writes and a first copy, compared with plain writes and CURVE alone"

# (MiB of the disk, bytes of --disk-journal, writes in an epoch, epochs, rounds of the complete secondary). The full
# size has the default journal, and epochs of 100 ms at the rate of RATE.
SIZES = {Size.SMALL: (BATCH, 4 << 20, 200, 2, 1), Size.FULL: (512, 256 << 20, 4_000, 20, 3)}
BLOCK = 4096  # bytes of one write
PIECE = 256 << 10  # bytes of one record of a first copy
RATE = Goal(40.0, least=True)  # thousand writes a second
SHARE = Goal(0.8, least=True)  # of the rate of CURVE alone
IN_MEMORY = Path("/dev/shm")
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    mib, area, count, epochs, rounds = SIZES[size]
    malloc.retain_freed_memory()  # as the secondary does
    choose = random.Random(1)
    offsets = [[block * BLOCK for block in choose.sample(range((mib << 20) // BLOCK), count)] for _ in range(epochs)]
    data = choose.randbytes(PIECE)
    for where, parent in (("in memory", IN_MEMORY), ("on disk", None)):
        ours, plain = [], []
        with tempfile.TemporaryDirectory(dir=parent) as directory, _Disk(Path(directory), mib << 20, area) as disk:
            for each in offsets:
                ours.append(disk.replicate(each, data[:BLOCK]))
                plain.append(disk.write_plainly(each))
        rates, baseline = ([count / cost.elapsed for cost in costs] for costs in (ours, plain))
        yield compare(f"scattered 4 KiB writes, {where}", "k/s", rates, "pwrite", baseline, scale=1e-3)
        spent, baseline = ([cost.cpu / count for cost in costs] for costs in (ours, plain))
        yield compare(f"CPU time per write, {where}", "µs", spent, "pwrite", baseline, scale=1e6)
    yield from _complete(mib, area, offsets, data, rounds)


def _complete(mib: int, area: int, offsets: list[list[int]], data: bytes, rounds: int) -> Iterator[Measurement]:
    """Measure a complete secondary: the first copy of a disk, and then one epoch for each list of `offsets`."""
    size, step, count = mib << 20, BATCH << 20, sum(map(len, offsets))
    parts = [
        Part.of(1, number, [written(0, at + more, data) for more in range(0, step, PIECE)], final=at + step == size)
        for number, at in enumerate(range(0, size, step))
    ]
    epochs = [
        Part.of(epoch, 0, [written(0, at, data[:BLOCK], epoch) for at in each], final=True)
        for epoch, each in enumerate(offsets, 2)
    ]
    copies, writes, curve = [], [], []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as directory, Session(Path(directory), size, area) as session:
            copies.append(session.copy(parts))
            writes.append(session.replicate(epochs))
        curve.append(sink.rate("curve", size))
    what = "complete secondary on one core"
    yield Measurement(
        f"{what}: scattered 4 KiB writes", "k/s", Spread.of([count / cost.elapsed / 1e3 for cost in writes]), goal=RATE
    )
    yield Measurement(f"{what}: CPU time per write", "µs", Spread.of([cost.cpu / count * 1e6 for cost in writes]))
    rates = [size / cost.elapsed for cost in copies]
    yield compare(f"{what}: first copy of {mib} MiB", "GB/s", rates, "CURVE alone", curve, SHARE, scale=1e-9)
    yield Measurement(f"{what}: CPU time per copied byte", "ns", Spread.of([cost.cpu / size * 1e9 for cost in copies]))


class _Disk(Closing):
    """A guest's only disk on the secondary, after a full sync. Its volume is allocated, like a block device."""

    def __init__(self, directory: Path, size: int, area: int) -> None:
        self._volume, self._log = directory / "volume", directory / "log"
        self._info = DomainInfo(UUID, 4, "bench", 1, 1, "bench", HostIdentity("boot", 1, 1), disks={"xvda": size})
        self._key = DigestKey(bytes(32))
        self._epoch = 1
        with self._volume.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, size)  # a sparse file would stay sparse when the zeros are written
        self._log.touch()
        with ExitStack() as undo:
            self._disks = GuestDisks(UUID, directory, area, Budget(2 * area), lambda _: self._paths, undo_limit=0)
            undo.callback(self._disks.close)
            self._disks.begin(self._info, 1, self._epoch, ANY_VOLUME)
            self._disks.admit(self._epoch, [zeroed(0, 0, size)], final=True, no_replica=True)
            self._disks.commit(self._epoch)
            undo.pop_all()

    @property
    def _paths(self) -> dict[str, Path]:
        return {"xvda": self._volume}

    def replicate(self, offsets: Sequence[int], block: bytes) -> Cost:
        """Take one epoch, which writes `block` to each offset, from its frames to stable storage."""
        self._epoch += 1
        frames = payloads([written(0, offset, block, self._epoch) for offset in offsets])

        def receive() -> None:
            for frame in frames:
                self._key.digest(frame)
                assert WRITES.check(frame, self._info) is None
            self._disks.admit(self._epoch, frames, final=True, no_replica=False)
            self._disks.commit(self._epoch)
            assert self._disks.sync(), self._disks.sync_problem

        return _cost(receive)

    def write_plainly(self, offsets: Sequence[int]) -> Cost:
        """Do the same I/O with one call at a time: write all blocks to a log, sync, write each in place, and sync."""
        with ExitStack() as stack:
            log, volume = (_open(stack, path) for path in (self._log, self._volume))
            data = stack.enter_context(closing(mmap.mmap(-1, len(offsets) * BLOCK)))
            data.write(b"?" * len(data))
            block = stack.enter_context(memoryview(data)[:BLOCK])

            def write() -> None:
                os.pwrite(log, data, 0)
                os.fdatasync(log)
                for offset in offsets:
                    os.pwrite(volume, block, offset)
                os.fdatasync(volume)

            return _cost(write)

    def close(self) -> None:
        self._disks.close()


def _open(stack: ExitStack, path: Path) -> int:
    fd = os.open(path, os.O_WRONLY | (os.O_DIRECT if allows_direct_io(path) else 0))
    stack.callback(os.close, fd)
    return fd


def _cost(call: Callable[[], None]) -> Cost:
    started, spent = time.monotonic(), time.process_time()
    call()
    return Cost(time.monotonic() - started, time.process_time() - spent)
