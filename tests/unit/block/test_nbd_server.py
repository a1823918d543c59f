"""The leg of a mirrored disk. A test plays the kernel at the other end of its sockets (tests/support/fakes/nbd.py)."""

from __future__ import annotations

import errno
import os
import signal
import sys
from typing import TYPE_CHECKING

import pytest

from checkpointd.block import nbd_server
from checkpointd.block.nbd_device import MARGIN
from checkpointd.block.nbd_server import RING_BYTES, start_leg
from checkpointd.hypervisor.xen.disks.nbd_client import Leg
from checkpointd.native.library import lib
from checkpointd.native.write_log import REGION_BYTES
from tests.support.fakes import nbd
from tests.support.fakes.disks import records
from tests.support.fakes.nbd import FLUSH, READ, TRIM, WRITE, WRITE_ZEROES, Kernel
from tests.support.processes import until
from tests.support.rigs.disk_load import BLOCK, MOST, Load, Replica, leg_of

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from checkpointd._native import CData

DISKS = {"xvda": 8 << 20, "xvdb": 3 << 20}  # bytes
UUID = "6d1b8a4e-0000-4000-8000-000000000001"
AHEAD = RING_BYTES // (MOST * BLOCK) // 2  # writes that fill half of the record at most


@pytest.fixture
def kernel(tmp_path: Path) -> Iterator[Kernel]:
    made = Kernel(tmp_path / "kernel")
    yield made
    made.close()


@pytest.fixture
def attach(kernel: Kernel, tmp_path: Path) -> Iterator[Callable[..., Leg]]:
    """Makes what an engine has of the leg. A second engine finds the same leg."""
    made: list[Leg] = []

    def leg(**disks: int) -> Leg:
        command = (sys.executable, "-P", nbd.__file__, str(tmp_path / "kernel"))
        made.append(Leg(tmp_path / "run", UUID, disks or DISKS, command=command))
        return made[-1]

    yield leg
    for each in made[-1:]:
        each.end()
    for each in made:
        each.close()


def running(tmp_path: Path) -> tuple[int, int] | None:
    return leg_of(str(tmp_path / "kernel"))


def wait_for_leg(tmp_path: Path) -> tuple[int, int]:
    """Return the pids of keeper and leg, as soon as there is a leg."""
    until(lambda: running(tmp_path), "a leg")
    found = running(tmp_path)
    assert found is not None
    return found


def test_a_write_is_recorded_before_it_is_answered(attach: Callable[..., Leg], kernel: Kernel) -> None:
    leg = attach()
    assert leg.devices == {"xvda": (43, 0), "xvdb": (43, 1)}
    leg.recorder.start()
    for disk, offset, size in ((0, 0, 512), (1, 512, 4096), (0, 1 << 20, 3 << 19), (0, 4096, 0), (1, 2 << 20, 1 << 20)):
        data = os.urandom(size)
        assert kernel.devices[disk].ask(WRITE, offset, data) == (0, b"")
        pieces, mark = leg.recorder.take(leg.recorder.close_epoch())
        found = records(pieces)
        assert b"".join(piece for _, _, piece in found if isinstance(piece, bytes)) == data
        assert {(number, at - offset) for number, at, _ in found} == {(disk, at) for at in range(0, size, 512 << 10)}
        leg.recorder.reclaim(mark)


def test_requests_that_are_no_writes(attach: Callable[..., Leg], kernel: Kernel) -> None:
    leg = attach()
    leg.recorder.start()
    device = kernel.devices[1]
    assert device.ask(FLUSH) == (0, b"")
    assert device.ask(READ, 0, 4096) == (errno.EIO, b"")
    for offset in (-MARGIN, -4096, DISKS["xvdb"], DISKS["xvdb"] + MARGIN - 4096):
        assert device.ask(READ, offset, 4096) == (0, bytes(4096))
    for offset in (-512, DISKS["xvdb"] - 512):  # a read that overlaps the disk must not return zeros for it
        assert device.ask(READ, offset, 4096) == (errno.EIO, b"")
    assert device.ask(WRITE_ZEROES, -512, 512) == (errno.EINVAL, b"")
    assert device.ask(TRIM, 0, 1 << 20) == (0, b"")
    assert device.ask(WRITE_ZEROES, 1 << 20, 2 << 20) == (0, b"")
    assert device.ask(WRITE_ZEROES, 1 << 20, (2 << 20) + 1) == (errno.EINVAL, b"")
    assert device.ask(99) == (errno.EINVAL, b"")
    assert records(leg.recorder.take(leg.recorder.close_epoch())[0]) == [(1, 0, 1 << 20), (1, 1 << 20, 2 << 20)]


def test_a_full_record_asks_for_an_epoch_and_then_does_not_stop_the_guest(
    attach: Callable[..., Leg], kernel: Kernel
) -> None:
    leg = attach()
    leg.recorder.start()
    written, device = 0, kernel.devices[0]
    while not leg.recorder.lost:
        leg.recorder.close_epoch()  # else the same records would be written over
        assert device.ask(WRITE, 0, bytes(DISKS["xvda"])) == (0, b"")
        written += DISKS["xvda"]
        assert written <= 2 * RING_BYTES
    assert written > RING_BYTES - DISKS["xvda"]
    assert os.eventfd_read(leg.wanted) > 0
    assert device.reconnects == 0


def load_on(kernel: Kernel, disks: dict[str, int], limit: int = sys.maxsize) -> Load:
    def write(disk: int, offset: int, data: bytes) -> None:
        error, _ = kernel.devices[disk].ask(WRITE, offset, data)
        if error:
            raise OSError(error, os.strerror(error))

    return Load(list(disks.values()), write, limit)


@pytest.mark.parametrize("disks", [DISKS, {"xvda": 8 << 20}], ids=["two disks", "one disk"])
def test_a_leg_that_dies_or_stands_still_is_replaced_and_no_write_is_lost(
    attach: Callable[..., Leg], kernel: Kernel, tmp_path: Path, disks: dict[str, int]
) -> None:
    replica, load = Replica(list(disks.values()), attach(**disks).recorder), load_on(kernel, disks, AHEAD)

    def take() -> bool:
        """Take an epoch, and let the guest write on. On a busy machine it would outrun this thread otherwise."""
        written = load.writes
        if taken := replica.take():
            load.limit = written + AHEAD
        return taken

    try:
        for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL):
            before, reconnects = load.writes, kernel.devices[0].reconnects
            until(lambda: take() and load.writes > before + 100, "writes")  # noqa: B023
            os.kill(wait_for_leg(tmp_path)[1], number)
            until(lambda: take() and kernel.devices[0].reconnects > reconnects, "another leg")  # noqa: B023
    finally:
        load.end()
    assert replica.take()
    assert replica.content == load.content


def test_keeper_and_leg_are_killed_and_no_engine_has_to_start_others(
    attach: Callable[..., Leg], kernel: Kernel, tmp_path: Path
) -> None:
    first = attach()
    closed = first.recorder.close_epoch()
    load = load_on(kernel, DISKS)
    try:
        until(lambda: load.writes > 50, "writes")
        assert not first.is_over()
        for _ in range(2):
            before = load.writes
            os.kill(wait_for_leg(tmp_path)[0], signal.SIGKILL)
            until(first.is_over, "the end of both processes")
            until(lambda: load.writes > before + 50, "writes")  # noqa: B023
        recorder = attach().recorder
    finally:
        load.end()
    copied = [bytearray(size) for size in DISKS.values()]
    for disk, content in enumerate(load.content):
        for region in recorder.written_after(disk, closed):
            at = slice(region * REGION_BYTES, (region + 1) * REGION_BYTES)
            copied[disk][at] = content[at]
    assert copied == load.content


def test_the_kernel_gets_no_leg_that_is_not_ready(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The kernel's second for an answer is not spent on the start of a process. A leg is ready once it has taken over
    the recorder, which here seems to have been left in the midst of a write.
    """
    recorders: list[CData] = []

    def start(recorder: CData, parent: socket.socket) -> int:
        recorders.append(lib.ck_write_log_state(recorder))
        recorders[-1].busy = 1
        return start_leg(recorder, parent)

    class Devices:
        def find(self, _: str) -> int | None:
            return None

        def connect(self, _server: socket.socket, _size: int, _name: str) -> int:
            assert recorders[-1].busy == 2
            return 0

        def disconnect(self, _: int) -> None:
            pass

    monkeypatch.setattr(nbd_server, "start_leg", start)
    made = nbd_server.Keeper(tmp_path, UUID, DISKS, Devices())  # type: ignore[arg-type]
    made._end()
    made._listener.close()
    assert recorders


def test_the_next_engine_finds_the_leg_and_what_it_knows(
    attach: Callable[..., Leg], kernel: Kernel, tmp_path: Path
) -> None:
    first = attach()
    closed = first.recorder.close_epoch()
    first.close()
    kernel.devices[0].ask(WRITE, 5 * REGION_BYTES, bytes(BLOCK))
    leg = wait_for_leg(tmp_path)
    assert attach().recorder.written_after(0, closed) == [5]
    assert wait_for_leg(tmp_path) == leg
    assert attach(xvda=8 << 20).devices == {"xvda": (43, 0)}
    assert kernel.devices[0].ask(READ, 0, 4096) == (errno.EIO, b"")
    assert wait_for_leg(tmp_path) != leg


def test_an_end_leaves_nothing(attach: Callable[..., Leg], kernel: Kernel, tmp_path: Path) -> None:
    attach().end()
    assert kernel.devices == {}
    until(lambda: running(tmp_path) is None, "the end of both processes")
    assert [path.name for path in (tmp_path / "run" / "xen" / "legs" / UUID).iterdir()] == ["lock"]
