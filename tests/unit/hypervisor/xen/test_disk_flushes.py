"""A power failure loses no completed write of a virtio guest: the real QEMU, with a model of the storage.

No engine is attached, because this must also hold for an unprotected guest.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.fakes.dom0 import Dom0
from tests.support.harness.processes import until
from tests.support.rigs import device_model
from tests.support.rigs.virtio_guest import BLOCK, CHECK_CONDITION, GOOD, SECTORS, VirtioGuest
from tests.support.rigs.virtio_qemu import INTERPOSER, QemuBuild, VirtioQemu, planted_interposer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())]

OLD = b"o"  # the disk's initial content, so that a write of zeros changes it
# Each write in flight needs a thread. QEMU starts none while one is idle, even if that one has just been signalled for
# an earlier write. The later write then waits for the flush that the test holds. So QEMU starts with enough threads.
THREADS = "-object", "main-loop,id=loop,thread-pool-min=16"


class Disk:
    """A guest's disk with a volatile cache. A flush makes stable what was written before it began."""

    def __init__(self, guest: VirtioGuest) -> None:
        self.guest, self._qemu = guest, guest.qemu
        self._stable = OLD * self._qemu.disk.stat().st_size
        self._qemu.disk.write_bytes(self._stable)
        self._flushing: bytes | None = None  # what the present flush covers
        self._writes: dict[int, tuple[int, bytes]] = {}  # the block and the data of each write in flight, by its slot
        self.lost: list[int] = []  # the blocks of the writes that were completed before they were stable
        self.failed: list[int] = []
        self._qemu.shared.holds_flushes = True

    def _execute(self, command: Callable[[], None]) -> None:
        self._qemu.shared.holds_flushes = False
        command()
        self._qemu.shared.holds_flushes = True

    def enable_write_cache(self) -> None:
        self._execute(self.guest.enable_write_cache)

    def synchronize_cache(self) -> None:
        self._execute(self.guest.synchronize_cache)

    def write(self, block: int) -> None:
        data = bytes([block + 1]) * BLOCK
        self._writes[self.guest.write(block, data)] = block, data

    def write_scattered(self, block: int) -> None:
        """QEMU uses pwritev() for a buffer with several parts."""
        data = bytes([block + 1]) * BLOCK
        self._writes[self.guest.write(block, data, parts=2)] = block, data

    def write_same(self, block: int) -> None:
        sector = bytes([block + 1]) * (BLOCK // SECTORS)
        self._writes[self.guest.write_same(block, sector)] = block, sector * SECTORS

    def write_zeros(self, block: int) -> None:
        """QEMU uses neither pwrite() nor pwritev() for WRITE SAME with zeros."""
        self._writes[self.guest.write_same(block, bytes(BLOCK // SECTORS))] = block, bytes(BLOCK)

    def _take_completed(self) -> None:
        while used := self.guest.requests.take():
            block, data = self._writes.pop(used[0])
            if (status := self.guest.status(used[0])) != GOOD:
                assert status == CHECK_CONDITION
                self.failed.append(block)
            elif self._stable[block * BLOCK : (block + 1) * BLOCK] != data:
                self.lost.append(block)

    def begin_flush(self) -> bool:
        """Wait until QEMU flushes, and return True, or until it has completed all writes."""

        def has_ended() -> bool:
            is_flushing = self._qemu.is_flushing
            self._take_completed()
            if is_flushing and self._flushing is None:
                self._flushing = self._qemu.disk.read_bytes()
            return is_flushing or not self._writes

        until(has_ended, "a flush, or the end of the writes")
        return self._flushing is not None

    def end_flush(self, error: int = 0) -> None:
        assert self._flushing is not None
        self._stable, self._flushing = self._stable if error else self._flushing, None
        self._qemu.end_flush(error)

    def wait_cached(self) -> None:
        """Wait until the writes in flight have reached the cache."""

        def is_cached() -> bool:
            content = self._qemu.disk.read_bytes()
            return all(content.startswith(data, block * BLOCK) for block, data in self._writes.values())

        until(is_cached, "the writes")

    def finish(self) -> None:
        while self.begin_flush():
            self.end_flush()


@pytest.fixture
def start(
    dom0: Dom0, qemu_build: QemuBuild, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[Path | None], Disk]]:
    with ExitStack() as made:

        def boot(interposer: Path | None) -> Disk:
            directory, memory = tmp_path_factory.mktemp("q"), dom0.lib.fake_frames()
            qemu = VirtioQemu(qemu_build, directory, memory, interposer=interposer, devices=THREADS)
            guest = VirtioGuest(made.enter_context(closing(qemu)))
            guest.boot()
            return Disk(guest)

        yield boot


@pytest.fixture
def disk(start: Callable[[Path | None], Disk]) -> Disk:
    return start(INTERPOSER)


def write_in_turn(disk: Disk, write: Callable[[Disk, int], None], blocks: range) -> None:
    for block in blocks:
        write(disk, block)
        disk.finish()


def write_during_flushes(disk: Disk) -> None:
    """Each flush covers only some of the writes in flight."""
    disk.write(0)
    for first in (1, 4, 7):
        disk.begin_flush()
        for block in range(first, first + 3):
            disk.write(block)
        disk.wait_cached()
        disk.end_flush()
    disk.finish()


def test_qemu_10_0_loses_the_first_write_after_a_flush_without_the_interposer(
    start: Callable[[Path | None], Disk],
) -> None:
    """The first write after QEMU's start is lost too. QEMU 7.2 loses none."""
    disk = start(None)
    write_in_turn(disk, Disk.write, range(4))
    disk.synchronize_cache()
    write_in_turn(disk, Disk.write, range(4, 8))
    assert disk.lost == ([0, 4] if disk.guest.qemu.release == (10, 0) else [])


def test_write_cache_loses_each_write_without_the_interposer(start: Callable[[Path | None], Disk]) -> None:
    disk = start(None)
    disk.enable_write_cache()
    write_in_turn(disk, Disk.write, range(3))
    assert disk.lost == [0, 1, 2]


@pytest.mark.parametrize("has_write_cache", [False, True])
def test_completed_write_is_stable(disk: Disk, *, has_write_cache: bool) -> None:
    """With its write cache the guest must flush zeros itself. They do not pass through dom0's page cache."""
    if has_write_cache:
        disk.enable_write_cache()
    write_during_flushes(disk)
    kinds = Disk.write, Disk.write_scattered, Disk.write_same, *([] if has_write_cache else [Disk.write_zeros])
    for number, write in enumerate(kinds):
        write_in_turn(disk, write, range(10 + 4 * number, 14 + 4 * number))
    assert (disk.lost, disk.failed) == ([], [])


def test_planted_flush_that_counts_for_later_writes_is_caught(
    start: Callable[[Path | None], Disk], tmp_path: Path
) -> None:
    flush = "file->error = fdatasync(fd) < 0 ? errno : 0;"
    disk = start(planted_interposer(tmp_path, flush, f"{flush} file->flushed = UINT64_MAX;"))
    disk.enable_write_cache()
    disk.write(0)
    disk.begin_flush()
    disk.write(1)
    disk.wait_cached()
    disk.finish()
    assert disk.lost == [1]


@pytest.mark.parametrize("has_write_cache", [False, True])
def test_failed_flush_fails_its_write_and_all_later_ones(disk: Disk, *, has_write_cache: bool) -> None:
    """Linux reports the error only once, and drops the pages. A later flush would succeed."""
    if has_write_cache:
        disk.enable_write_cache()
    disk.write(0)
    assert disk.begin_flush()
    disk.write(1)
    disk.wait_cached()
    disk.end_flush(errno.EIO)
    disk.finish()
    write_in_turn(disk, Disk.write, range(2, 3))
    assert (disk.lost, sorted(disk.failed)) == ([], [0, 1, 2])
    assert disk.guest.qemu.runs
