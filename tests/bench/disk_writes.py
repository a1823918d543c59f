"""Measures the secondary's disk path, from received frames to the volume: verify, admit, commit, journal and apply.

All steps run on one thread, so the rates are those of one core. The files are in $TMPDIR, or in memory, where only CPU
time limits the rate.
"""

from __future__ import annotations

import mmap
import os
import random
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.bench.results import Goal, Measurement, Spread, compare
from checkpointd.bench.runner import Size
from checkpointd.block.geometry import allows_direct_io
from checkpointd.daemon import malloc
from checkpointd.native import DigestKey
from checkpointd.native.write_log import FRAME_BYTES
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import WRITES
from checkpointd.util.closing import Closing
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from tests.support.fakes.disk_writes import written, zeroed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from checkpointd.bench.host_info import HostInfo

TEXT = "the secondary's path from frames of disk writes to the volume, compared with plain writes"

# (MiB of the disk, writes in an epoch, rounds). 4,000 writes are an epoch of 100 ms at the rate of RATE.
SIZES = {Size.SMALL: (4, 200, 2), Size.FULL: (512, 4_000, 20)}
BLOCK = 4096  # bytes of one write
AREA = 256 << 20  # bytes; the default of --disk-journal
RATE = Goal(40.0, least=True)  # thousand writes a second
IN_MEMORY = Path("/dev/shm")
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"


class Cost(NamedTuple):
    """What one call has taken, in s."""

    elapsed: float
    cpu: float  # of this process, including the kernel's share


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    mib, count, rounds = SIZES[size]
    malloc.retain_freed_memory()  # as the secondary does
    choose = random.Random(1)
    for where, parent in (("in memory", IN_MEMORY), ("on disk", None)):
        ours, plain = [], []
        with tempfile.TemporaryDirectory(dir=parent) as directory, _Disk(Path(directory), mib << 20) as disk:
            for _ in range(rounds):
                offsets = [block * BLOCK for block in choose.sample(range((mib << 20) // BLOCK), count)]
                ours.append(disk.replicate(offsets, choose.randbytes(BLOCK)))
                plain.append(disk.write_plainly(offsets))
        what = f"scattered 4 KiB writes, {where}"
        rates, baseline = ([count / cost.elapsed / 1e3 for cost in costs] for costs in (ours, plain))
        yield compare(what, "k/s", rates, "pwrite", baseline)
        yield Measurement(f"{what}, by itself", "k/s", Spread.of(rates), goal=RATE)
        spent, baseline = ([cost.cpu / count for cost in costs] for costs in (ours, plain))
        yield compare(f"CPU time per write, {where}", "µs", spent, "pwrite", baseline, scale=1e6)


class _Disk(Closing):
    """A guest's only disk on the secondary, after a full sync. Its volume is allocated, like a block device."""

    def __init__(self, directory: Path, size: int) -> None:
        self._volume, self._log = directory / "volume", directory / "log"
        self._info = DomainInfo(UUID, 4, "bench", 1, 1, "bench", HostIdentity("boot", 1, 1), disks={"xvda": size})
        self._key = DigestKey(bytes(32))
        self._epoch = 1
        self._volume.touch()
        os.truncate(self._volume, size)
        self._log.touch()
        with ExitStack() as undo:
            self._disks = GuestDisks(UUID, directory, AREA, Budget(4 * AREA), lambda _: self._paths, undo_limit=0)
            undo.callback(self._disks.close)
            self._disks.begin(self._info, 1, self._epoch)
            self._disks.admit(self._epoch, [zeroed(0, 0, size)], final=True, no_replica=True)
            self._disks.commit(self._epoch)
            undo.pop_all()

    @property
    def _paths(self) -> dict[str, Path]:
        return {"xvda": self._volume}

    def replicate(self, offsets: Sequence[int], block: bytes) -> Cost:
        """Take one epoch, which writes `block` to each offset, from its frames to stable storage."""
        self._epoch += 1
        records = [written(0, offset, block, self._epoch) for offset in offsets]
        step = FRAME_BYTES // len(records[0])
        frames = [memoryview(b"".join(records[at : at + step])) for at in range(0, len(records), step)]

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
