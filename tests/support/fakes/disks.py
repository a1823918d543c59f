"""In-memory guest disks whose writes go into a real write log (csrc/write_log.h)."""

from __future__ import annotations

import errno
import os
import re
import struct
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from checkpointd.devices.block.io_stall import Stall
from checkpointd.devices.block.regions import RegionSet, pack_bits
from checkpointd.devices.block.tracking.storage_probe import volume_problem
from checkpointd.hypervisor.base import Disks
from checkpointd.native import DigestKey
from checkpointd.native.library import ffi, lib
from checkpointd.native.write_log import REGION_BYTES, WriteLog, format_memory
from checkpointd.primary.disk.checksums import LocalChecksums, RegionComparer
from checkpointd.util import syscalls
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE, HolesReply, HolesRequest, RegionsReply, RegionsRequest

if TYPE_CHECKING:
    from checkpointd.devices.block.tracking.tracker import Tracker

HEAD = struct.Struct("<IIQQQ")


class Writer:
    """The NBD server's side of the write log."""

    def __init__(self, fd: int, wanted: int = -1) -> None:
        out = ffi.new("struct ck_write_log **")
        assert lib.ck_write_log_map(fd, wanted, out) == 0
        self._write_log = ffi.gc(out[0], lib.ck_write_log_free)
        self.state = lib.ck_write_log_state(self._write_log)

    def write(self, disk: int, offset: int, data: bytes | int, patience_ns: int = 0) -> None:
        """Write `data`; an integer means that many zeros."""
        zeros = isinstance(data, int)
        size = data if isinstance(data, int) else len(data)
        lib.ck_write_log_put(self._write_log, disk, offset, size, ffi.NULL if zeros else data, patience_ns)


def records(pieces: Iterable[memoryview]) -> list[tuple[int, int, bytes | int]]:
    """Return disk, offset, and data or number of zeros of each record."""
    found: list[tuple[int, int, bytes | int]] = []
    for piece in pieces:
        at = 0
        while at < len(piece):
            disk, flags, offset, size, _ = HEAD.unpack_from(piece, at)
            at += HEAD.size
            found.append((disk, offset, size if flags else bytes(piece[at : at + size])))
            at += 0 if flags else -(-size // HEAD.size) * HEAD.size
    return found


def listed(bitmap: bytes, first: int = 0) -> list[int]:
    """Return the numbers of the regions in a bitmap that starts at `first`."""
    return [first + found.start() for found in re.finditer(b"\1", bitmap)]


def _data_regions(content: bytes | bytearray) -> bytes:
    """Count each region that has only zeros as a hole."""
    zeros = bytes(REGION_BYTES)
    return bytes(not zeros.startswith(content[at : at + REGION_BYTES]) for at in range(0, len(content), REGION_BYTES))


class FakeDisks:
    """The disks of one guest. A resync advances only with copy_some()."""

    stable_writes = True
    retries_errors = False

    def __init__(self, sizes: Iterable[int], ring_bytes: int = 2 << 20) -> None:
        self.content = [bytearray(size) for size in sizes]
        self._memory, self._wanted = syscalls.memfd_create("recorder"), os.eventfd(0, os.EFD_NONBLOCK)
        format_memory(self._memory, [len(disk) for disk in self.content], ring_bytes)
        self._writer = Writer(self._memory, self._wanted)
        self.write_log = WriteLog(self._memory)
        self.trackers: dict[int, Tracker] = {}
        self.pending: Stall | None = None
        self.late: list[tuple[int, int, bytes]] = []  # logged, but not yet on the disk
        self.regions: list[tuple[int, int]] = []  # disk and region that are still to be copied

    def write(self, disk: int, offset: int, data: bytes, *, late: bool = False) -> None:
        """Write as the guest does. `late`: the write reaches the disk only with the next one, or with watch()."""
        self._writer.write(disk, offset, data)
        self.late.append((disk, offset, data))
        if not late:
            self.settle()

    def settle(self) -> None:
        """Complete all late writes."""
        for disk, offset, data in self.late:
            self.content[disk][offset : offset + len(data)] = data
        self.late.clear()

    def detach(self) -> None:
        """Simulate the engine's exit, which cancels its resync."""
        self.regions = []
        self._publish()

    def watch(self) -> None:
        self.settle()

    def copy(self, regions: RegionSet) -> None:
        disk, first, bitmap = regions
        self.regions = sorted({(disk, region) for region in listed(bitmap, first)}.union(self.regions))
        self._publish()

    def read(self, disk: int, region: int) -> bytes:
        return bytes(self.content[disk][region * REGION_BYTES : (region + 1) * REGION_BYTES])

    def data_regions(self, disk: int, first: int, count: int) -> bytes:
        return _data_regions(self.content[disk])[first : first + count]

    def copy_some(self, regions: int = 1) -> None:
        self.settle()
        for disk, region in self.regions[:regions]:
            self._writer.write(disk, region * REGION_BYTES, self.read(disk, region))
        del self.regions[:regions]
        self._publish()

    def stall(self) -> Stall | None:
        return self.pending

    def io_error(self) -> Problem | None:
        return volume_problem("the volume", errno.EIO) if self.write_log.failed else None

    def fileno(self) -> int:
        return self._wanted

    def close(self) -> None:
        self.write_log.close()
        os.close(self._memory)
        os.close(self._wanted)

    def _publish(self) -> None:
        self._writer.state.copy_left = len(self.regions) * REGION_BYTES


class FakeReader:
    """A JobQueue whose calls are run by FakeComparison.read_some()."""

    def __init__(self) -> None:
        self.calls: list[Callable[[], LocalChecksums | None]] = []

    def submit(self, call: Callable[[], LocalChecksums | None]) -> None:
        self.calls.append(call)


class FakeComparison(RegionComparer):
    """A RegionComparer whose secondary replies when the test calls answer()."""

    def __init__(self, disks: Disks, key: DigestKey, *, sparse: bool = False) -> None:
        """Unless the secondary's volumes are `sparse`, a search for holes completes at once."""
        self.sparse = sparse
        self.asked: list[RegionsRequest | HolesRequest] = []
        self.unreadable: set[tuple[int, int]] = set()  # disk and region, on the secondary
        self.reader = FakeReader()
        self._key = key
        super().__init__(disks, self.asked.append, self.reader)  # type: ignore[arg-type]

    def find_holes(self, disk: int, first: int, callback: Callable[[RegionSet], None]) -> None:
        if self.sparse:
            super().find_holes(disk, first, callback)
        else:
            callback(RegionSet(disk, first, b""))

    def answer(
        self, volumes: Sequence[bytes | bytearray], epoch: int = 0, waiting: Iterable[tuple[int, int]] = ()
    ) -> None:
        """Reply to one request from these `volumes`. `waiting`: the (disk, region) pairs with unapplied writes."""
        if not self.asked:
            return
        wanted = self.asked.pop(0)
        if isinstance(wanted, HolesRequest):
            data = _data_regions(volumes[wanted.disk])
            holes = bytes(not has_data and (wanted.disk, n) not in waiting for n, has_data in enumerate(data))
            self.on_remote(HolesReply(wanted.number, pack_bits(holes[wanted.first :])), self._key)
            return
        digests = []
        for region in range(wanted.first, wanted.first + wanted.count):
            there = volumes[wanted.disk][region * REGION_BYTES : (region + 1) * REGION_BYTES]
            late = (wanted.disk, region) in waiting
            digest = UNREADABLE if (wanted.disk, region) in self.unreadable else self._key.digest(there)
            digests.append(IN_MEMORY if late else digest)
        self.on_remote(RegionsReply(wanted.number, epoch, b"".join(digests)), self._key)

    def read_some(self) -> None:
        """Read the local regions for one reply."""
        if self.reader.calls and (read := self.reader.calls.pop(0)()):
            self.on_local(read)
