"""A power failure loses no write that a virtio guest may rely on: the real QEMU, with a model of the storage.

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
from tests.support.rigs.virtio_qemu import FLUSH, INTERPOSER, QemuBuild, VirtioQemu, planted_interposer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())]

OLD = b"o"  # the disk's initial content, so that a write of zeros changes it
# Each write in flight needs a thread. QEMU starts none while one is idle, even if that one has just been signalled for
# an earlier write. The later write then waits for the flush that the test holds. So QEMU starts with enough threads.
THREADS = "-object", "main-loop,id=loop,thread-pool-min=16"


class Disk:
    """A guest's disk, behind dom0's page cache, on a volume with a volatile cache. QEMU's file is the page cache. A
    write-back or a flush covers what was written before it began.
    """

    def __init__(self, guest: VirtioGuest) -> None:
        self.guest, self._qemu = guest, guest.qemu
        self._stable = OLD * self._qemu.disk.stat().st_size
        self._volume = bytearray(self._stable)  # with its cache
        self._qemu.disk.write_bytes(self._stable)
        self._covered: bytes | None = None  # the page cache when the waiting call began
        self._writes: dict[int, tuple[int, bytes]] = {}  # the block and the data of each write in flight, by its slot
        self._completed: dict[int, bytes] = {}  # the data of each block
        self._flushes: dict[int, dict[int, bytes]] = {}  # what the guest relies on after each flush, by its slot
        self._has_cache = guest.has_write_cache()  # as the guest believes
        self.lost: list[int] = []  # the blocks that a power failure could have lost although the guest relied on them
        self.late: list[int] = []  # those whose writes were completed before they had left the page cache
        self.failed: list[int | str] = []  # the block of each failed write, or "flush"
        self._qemu.hold_storage()

    def disable_write_cache(self, *, is_long: bool = False) -> None:
        self._qemu.hold_storage(held=False)
        self.guest.set_write_cache(enabled=False, is_long=is_long)
        self._has_cache = False
        self._qemu.hold_storage()

    def flush(self) -> None:
        self._flushes[self.guest.synchronize_cache()] = dict(self._completed)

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

    def _rely_on(self, blocks: dict[int, bytes]) -> None:
        lost = (block for block, data in blocks.items() if not self._stable.startswith(data, block * BLOCK))
        self.lost += [block for block in lost if block not in self.lost]

    def _take_completed(self) -> None:
        while used := self.guest.requests.take():
            slot = used[0]
            block, data = self._writes.pop(slot, (None, b""))
            flushed = self._flushes.pop(slot, {})
            if (status := self.guest.status(slot)) != GOOD:
                assert status == CHECK_CONDITION
                self.failed.append("flush" if block is None else block)
            elif block is None:
                self._rely_on(flushed)
            else:
                self._completed[block] = data
                self._rely_on({} if self._has_cache else {block: data})
                if any(data) and not self._volume.startswith(data, block * BLOCK):  # zeros bypass the page cache
                    self.late.append(block)

    def begin_call(self) -> bool:
        """Wait until QEMU writes back or flushes, and return True, or until it has completed all requests."""

        def has_ended() -> bool:
            call = self._qemu.storage_call
            self._take_completed()
            if call and self._covered is None:
                self._covered = self._qemu.disk.read_bytes()
            return bool(call) or not (self._writes or self._flushes)

        until(has_ended, "a call of the storage, or the end of the requests")
        return self._covered is not None

    def end_call(self, error: int = 0) -> None:
        call, covered, self._covered = self._qemu.storage_call, self._covered, None
        assert call
        assert covered
        if not error:
            self._volume[call] = covered[call]
            self._stable = covered if call is FLUSH else self._stable
        self._qemu.end_storage_call(error)

    def wait_cached(self) -> None:
        """Wait until the writes in flight have reached the cache."""

        def is_cached() -> bool:
            content = self._qemu.disk.read_bytes()
            return all(content.startswith(data, block * BLOCK) for block, data in self._writes.values())

        until(is_cached, "the writes")

    def finish(self) -> None:
        while self.begin_call():
            self.end_call()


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


def write_during_calls(disk: Disk) -> None:
    """Each call of the storage covers only some of the writes in flight."""
    disk.write(0)
    for first in (1, 4, 7):
        disk.begin_call()
        for block in range(first, first + 3):
            disk.write(block)
        disk.wait_cached()
        disk.end_call()
    disk.finish()


def write_in_every_way(disk: Disk) -> None:
    """The guest flushes between the kinds of write."""
    write_during_calls(disk)
    for number, write in enumerate((Disk.write, Disk.write_scattered, Disk.write_same, Disk.write_zeros)):
        disk.flush()
        disk.finish()
        write_in_turn(disk, write, range(10 + 4 * number, 14 + 4 * number))
    disk.flush()
    disk.finish()


def test_qemu_10_0_loses_the_first_write_after_a_flush_without_the_interposer(
    start: Callable[[Path | None], Disk],
) -> None:
    """The first write after QEMU's start is lost too. QEMU 7.2 loses none."""
    disk = start(None)
    assert not disk.guest.has_write_cache()
    write_in_turn(disk, Disk.write, range(4))
    disk.flush()
    disk.finish()
    write_in_turn(disk, Disk.write, range(4, 8))
    assert disk.lost == ([0, 4] if disk.guest.qemu.release == (10, 0) else [])


def test_flushed_write_is_stable_and_only_the_guest_flushes(disk: Disk) -> None:
    assert disk.guest.has_write_cache()
    write_in_every_way(disk)
    assert (disk.lost, disk.late, disk.failed, disk.guest.qemu.shared.flushes) == ([], [], [], 5)


def test_flush_covers_the_writes_that_were_completed_during_an_earlier_one(disk: Disk) -> None:
    write_in_turn(disk, Disk.write, range(1))
    disk.flush()
    assert disk.begin_call()
    disk.write(1)
    disk.wait_cached()
    disk.finish()
    disk.flush()
    disk.finish()
    assert (disk.lost, disk.failed) == ([], [])


@pytest.mark.parametrize("is_long", [False, True], ids=["mode-select-6", "mode-select-10"])
def test_completed_write_is_stable_once_the_guest_has_disabled_the_cache(disk: Disk, *, is_long: bool) -> None:
    disk.disable_write_cache(is_long=is_long)
    write_in_every_way(disk)
    assert (disk.lost, disk.late, disk.failed) == ([], [], [])


def test_each_write_is_flushed_if_qemu_has_no_trace_event(start: Callable[[Path | None], Disk], tmp_path: Path) -> None:
    disk = start(planted_interposer(tmp_path, '"scsi_req_parsed target', '"another_event target'))
    disk.disable_write_cache()
    write_in_every_way(disk)
    assert (disk.lost, disk.late, disk.failed) == ([], [], [])


def test_planted_write_back_that_does_not_wait_is_caught(start: Callable[[Path | None], Disk], tmp_path: Path) -> None:
    disk = start(planted_interposer(tmp_path, " | SYNC_FILE_RANGE_WAIT_AFTER", ""))
    write_in_turn(disk, Disk.write, range(2))
    assert disk.late == [0, 1]


def test_planted_flush_that_counts_for_later_ones_is_caught(
    start: Callable[[Path | None], Disk], tmp_path: Path
) -> None:
    disk = start(planted_interposer(tmp_path, "file->flushed = file->requested;", "file->flushed = UINT64_MAX;"))
    for block in range(2):
        write_in_turn(disk, Disk.write, range(block, block + 1))
        disk.flush()
        disk.finish()
    assert disk.lost == [1]


@pytest.mark.parametrize("has_write_cache", [False, True])
def test_storage_error_fails_its_write_and_all_later_requests(disk: Disk, *, has_write_cache: bool) -> None:
    """Linux reports the error only once, and drops the pages. A later flush would succeed."""
    if not has_write_cache:
        disk.disable_write_cache()
    disk.write(0)
    assert disk.begin_call()
    disk.end_call(errno.EIO)
    disk.finish()
    write_in_turn(disk, Disk.write, range(1, 2))
    disk.flush()
    disk.finish()
    assert (disk.lost, disk.failed) == ([], [0, 1, "flush"])
    assert disk.guest.qemu.runs


def test_flush_fails_if_a_concurrent_write_back_receives_the_error(disk: Disk) -> None:
    """That error may belong to a write that was completed before the flush."""
    shared = disk.guest.qemu.shared
    write_in_turn(disk, Disk.write, range(1))
    disk.write(1)
    assert disk.begin_call()
    shared.holds_flushes = False
    disk.flush()
    until(lambda: shared.flushes, "the flush")
    disk.end_call(errno.EIO)
    disk.finish()
    assert set(disk.failed) == {1, "flush"}
