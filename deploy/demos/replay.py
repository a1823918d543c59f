"""Recomputes a guest's RAM, context, device and disk from its input logs, independently of the replication code. Tests
require a replica of the same step to be identical to the result.

Only a block whose write was in flight at that step may be either old or new on the disk. The host that starts the guest
reissues that write.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.devices.block.volume import data_extents
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded.lib import check, ffi, lib
from checkpointd.util import syscalls
from checkpointd.util.closing import Closing
from checkpointd.util.errors import StateError
from deploy.demos import inputlog

BLOCK: int = lib.DISK_BLOCK  # bytes
_STAMPS = struct.Struct("<240xQQ")  # struct disk_stamp in csrc/guest.h, at the end of each 256 bytes
_BLOCK_NUMBER = struct.Struct("<Q")  # before the data of a block that was read at boot


@dataclass(frozen=True, slots=True)
class MemoryDiff:
    """The pfns, ascending, of the pages in which an image differs from a ReplayedGuest."""

    missing: list[int]  # populated in the replay, but not in the image
    extra: list[int]  # populated in the image, but ballooned out in the replay
    changed: list[int]  # both have the page, with different content

    def __bool__(self) -> bool:
        return bool(self.missing or self.extra or self.changed)

    def __str__(self) -> str:
        kinds = (("missing", self.missing), ("too many", self.extra), ("different", self.changed))
        parts = [f"{len(pfns)} pages {what} (first: pfn {pfns[0]})" for what, pfns in kinds if pfns]
        return ", ".join(parts) or "equal"


class ReplayedGuest(Closing):
    """A guest's complete state at one step, as computed by replay(). A context manager; close() frees the memory."""

    def __init__(self, machine: Any, disk_blocks: int = 0) -> None:
        self._machine = machine
        self.nr_pfns: int = machine.nr_pfns
        self.disk_blocks = disk_blocks
        self.disk: dict[int, bytes] = {}  # the completed writes; other blocks are zero

    @property
    def step(self) -> int:
        return int(lib.guest_step_number(self._machine))

    @property
    def populated(self) -> bytes:
        """Bitmap of the pfns with memory behind them: little endian u64 words, bit p for pfn p."""
        return bytes(ffi.buffer(self._machine.populated, (self.nr_pfns + 63) // 64 * 8))

    @property
    def context(self) -> bytes:
        """The tail records of an epoch that ends at this step."""
        buffer = ffi.new("uint8_t[]", lib.CONTEXT_MAX)
        size = check(lib.guest_context(self._machine, buffer, lib.CONTEXT_MAX), "context")
        return bytes(ffi.buffer(buffer, size))

    @property
    def devices(self) -> bytes:
        """The state of the guest's device at this step, as an EMULATOR_CONTEXT record."""
        buffer = ffi.new("uint8_t[]", lib.DEVICES_MAX)
        size = check(lib.guest_devices(self._machine, buffer, lib.DEVICES_MAX), "devices")
        return bytes(ffi.buffer(buffer, size))

    def page(self, pfn: int) -> bytes | None:
        """Return the 4096 bytes of a page. None: the pfn has no memory behind it."""
        address = lib.machine_page(self._machine, pfn)
        return None if address == ffi.NULL else bytes(ffi.buffer(address, PAGE_SIZE))

    def diff(self, image: object, populated: bytes | None = None) -> MemoryDiff:
        """Compare this memory with an image: a buffer with pfn p at byte p * PAGE_SIZE, at least nr_pfns pages long.

        `populated` is the image's bitmap of pages with memory. Without it only contents are compared, and a page that
        the guest has given back must be all zero in the image.
        """
        view = memoryview(image).cast("B")  # type: ignore[arg-type]  # any buffer; typing.Buffer is 3.12
        if len(view) < self.nr_pfns * PAGE_SIZE:
            raise StateError(
                f"An image of {len(view)} bytes is too short for {self.nr_pfns} pages. Use an image of this guest."
            )
        bits = ffi.new("uint64_t[]", (self.nr_pfns + 63) // 64)
        lib.machine_compare(self._machine, ffi.from_buffer("uint8_t[]", view), bits)
        changed, mine = _bits(bytes(ffi.buffer(bits))), set(_bits(self.populated))
        if populated is not None:
            theirs = set(_bits(populated))
            changed = [pfn for pfn in changed if pfn in theirs]
            return MemoryDiff(sorted(mine - theirs), sorted(theirs - mine), changed)
        zero = bytes(PAGE_SIZE)
        holes = (pfn for pfn in range(self.nr_pfns) if pfn not in mine)
        extra = [p for p in holes if view[p * PAGE_SIZE : (p + 1) * PAGE_SIZE] != zero]
        return MemoryDiff([], extra, changed)

    def in_flight(self) -> list[tuple[int, bytes]]:
        """List the block and data of each write that has not completed."""
        found = (self._request(slot) for slot in range(lib.DISK_SLOTS))
        return [request for request in found if request is not None]

    def diff_disk(self, volume: Path) -> list[int]:
        """Return the blocks in which a disk file differs from the expected content at this step. A block with writes in
        flight may have its old content or that of any of those writes.
        """
        if (size := volume.stat().st_size) != self.disk_blocks * BLOCK:
            raise StateError(
                f"{volume} has {size} bytes, but the guest's disk has {self.disk_blocks * BLOCK}. Use a volume of this "
                "guest."
            )
        in_flight, zero = self.in_flight(), bytes(BLOCK)
        different, in_holes = [], set(self.disk)
        for block, there in _allocated_blocks(volume):
            in_holes.discard(block)
            if there != self.disk.get(block, zero) and (block, there) not in in_flight:
                different.append(block)
        different += (block for block in in_holes if self.disk[block] != zero and (block, zero) not in in_flight)
        return sorted(different)

    def _request(self, slot: int) -> tuple[int, bytes] | None:
        data = ffi.new("void **")
        request = lib.guest_disk_request(self._machine, slot, data)
        return None if request == ffi.NULL else (int(request.block), bytes(ffi.buffer(data[0], BLOCK)))

    def _track_disk(self, kind: int, data: bytes) -> None:
        """Update `disk` for an input that the guest is about to receive."""
        if kind == lib.STEP_DISK_READ and len(data) > _BLOCK_NUMBER.size:
            (block,) = _BLOCK_NUMBER.unpack_from(data)
            self.disk[block] = data[_BLOCK_NUMBER.size :]
        if kind == lib.STEP_DISK_DONE and (written := self._request(int.from_bytes(data, "little"))) is not None:
            self.disk[written[0]] = written[1]

    def close(self) -> None:
        if self._machine is not None:
            lib.machine_free(self._machine)
        self._machine = None


def _bits(bitmap: bytes) -> list[int]:
    return [index * 8 + bit for index, byte in enumerate(bitmap) if byte for bit in range(8) if byte >> bit & 1]


def replay(paths: Sequence[Path], until: int | None = None) -> ReplayedGuest:
    """Compute a guest's state at step `until` (default: the last entry) from the input logs of its hosts, oldest first.

    Raises StateError if the logs do not belong together, are damaged, or end before `until`. Only a program that runs
    without input, such as `dirty`, continues beyond its log.
    """
    logs = [inputlog.read(path) for path in paths]
    if not logs or logs[0].base_step != 0:
        raise StateError("The first log must be that of the boot (base step 0). Pass the logs in chronological order.")
    for log in logs[1:]:
        if log.guest != logs[0].guest:
            raise StateError(
                f"{log.path} is the log of another guest than {logs[0].path}. Pass the logs of one guest only."
            )
    memory = _boot(logs[0])
    try:
        for log, following in zip(logs, [*logs[1:], None], strict=True):
            end = until
            if following is not None and (until is None or following.base_step < until):
                end = following.base_step
            _run(memory, log, end)
    except BaseException:
        memory.close()
        raise
    return memory


def disk_step(paths: Sequence[Path], volume: Path) -> int:
    """Return the last step that wrote to the disk file `volume`. `paths`: the guest's input logs since its last boot.
    Even after power failures, diff_disk(volume) of replay(paths, that step) must find no difference.
    """
    first = [entry for entry in inputlog.read(paths[0]).entries() if entry.kind == lib.STEP_DISK_READ]
    before = max((_newest(entry.data[_BLOCK_NUMBER.size :]) for entry in first), default=(0, 0))
    newest = max((_newest(data) for _, data in _allocated_blocks(volume)), default=(0, 0))
    return newest[1] if newest > before else first[-1].step


def _allocated_blocks(volume: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the content of each block of a disk file that is not in a hole."""
    with volume.open("rb", buffering=0) as file:
        for start, end in data_extents(file.fileno()):
            for at in range(start - start % BLOCK, end, BLOCK):
                yield at // BLOCK, os.pread(file.fileno(), BLOCK, at)


def _newest(data: bytes) -> tuple[int, int]:
    """Return the number and the step of the last request that has written to a block."""
    return max(_STAMPS.iter_unpack(data), default=(0, 0))


def _boot(log: inputlog.InputLog) -> ReplayedGuest:
    fd = syscalls.memfd_create("checkpointd-replay")
    try:
        os.truncate(fd, log.nr_pfns * PAGE_SIZE)
        machine = lib.machine_new(fd, log.nr_pfns, ffi.NULL, 1)
    finally:
        os.close(fd)
    if machine == ffi.NULL:
        raise StateError(
            f"Cannot replay {log.path}: no memory for a guest of {log.nr_pfns} pages. Free memory on this host."
        )
    memory = ReplayedGuest(machine, log.disk_blocks)
    uuid = bytes.fromhex(log.uuid.replace("-", ""))
    if lib.guest_boot(machine, log.program.encode(), uuid, log.disk_blocks) != 0:
        memory.close()
        raise StateError(
            f"Cannot replay {log.path}: the program {log.program!r} is unknown. Use the release that wrote the log."
        )
    return memory


def _run(memory: ReplayedGuest, log: inputlog.InputLog, until: int | None) -> None:
    """Give the guest in `memory` the inputs of a log, up to step `until`; None: up to the log's last entry."""
    machine = memory._machine  # noqa: SLF001 - same module
    result = ffi.new("struct step_result *")
    for entry in log.entries():
        if until is not None and entry.step > until:
            break
        if entry.step <= memory.step:
            raise StateError(
                f"Cannot replay {log.path}: step {entry.step} comes after step {memory.step}. The log is damaged. Use "
                "an intact copy."
            )
        _tick(memory, entry.step - 1, log)
        memory._track_disk(entry.kind, entry.data)  # noqa: SLF001 - as above
        check(
            lib.guest_step(machine, entry.kind, entry.data, len(entry.data), result), f"{log.path}: step {entry.step}"
        )
    if until is not None:
        _tick(memory, until, log)


def _tick(memory: ReplayedGuest, until: int, log: inputlog.InputLog) -> None:
    """Run the guest up to step `until` without input. Raises StateError if its program takes no step without input."""
    if memory.step < until and lib.guest_ticks(memory._machine, until - memory.step) != 0:  # noqa: SLF001
        raise StateError(
            f"Cannot replay {log.path} to step {until}: there is no input for step {memory.step + 1}. Choose an "
            "earlier step."
        )
