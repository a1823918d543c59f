"""The leg of a mirrored disk as the server of the kernel's own NBD devices."""

from __future__ import annotations

import mmap
import os
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from checkpointd.block.nbd_device import MARGIN, Nbd
from checkpointd.hypervisor.xen.disks.nbd_client import Leg
from tests.support.processes import until
from tests.support.rigs.disk_load import Load, Replica, leg_of

if TYPE_CHECKING:
    from collections.abc import Iterator

DISKS = {"xvda": 8 << 20, "xvdb": 3 << 20}  # bytes
PAUSE = 0.05  # s between two writes of a thread: on a busy machine this test takes records only now and then
UUID = "6d1b8a4e-0000-4000-8000-000000000001"


@pytest.fixture
def leg(tmp_path: Path) -> Iterator[Leg]:
    with Leg(tmp_path, UUID, DISKS) as made:
        yield made
        made.end()


def test_a_device_is_its_disk_until_it_is_freed(leg: Leg) -> None:
    with Nbd() as nbd:
        index = nbd.find(f"checkpointd {UUID} xvdb")
        assert index is not None
        assert nbd.is_connected(index)
        assert nbd.number(index) == leg.devices["xvdb"]
        assert int(Path(f"/sys/block/nbd{index}/size").read_text()) * 512 == DISKS["xvdb"] + 2 * MARGIN
        with open(f"/dev/nbd{index}", "rb") as device, pytest.raises(OSError, match="Input/output"):
            os.pread(device.fileno(), 512, MARGIN)
        leg.end()
        until(lambda: not nbd.is_connected(index), "a free device")


def test_a_leg_that_dies_or_stands_still_is_replaced_without_an_error(leg: Leg) -> None:
    sizes = list(DISKS.values())
    with Nbd() as nbd:
        paths = [f"/dev/nbd{nbd.find(f'checkpointd {UUID} {disk}')}" for disk in DISKS]
    devices = [os.open(path, os.O_RDWR | os.O_DIRECT) for path in paths]

    def write(disk: int, offset: int, data: bytes) -> None:
        with mmap.mmap(-1, len(data)) as aligned:
            aligned.write(data)
            assert os.pwrite(devices[disk], aligned, MARGIN + offset) == len(data)
        time.sleep(PAUSE)

    replica, load = Replica(sizes, leg.recorder), Load(sizes, write)
    try:
        for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL):
            before = load.writes
            until(lambda: replica.take() and load.writes > before + 50, "writes")  # noqa: B023
            until(lambda: replica.take() and leg_of(UUID), "a leg")
            found = leg_of(UUID)
            assert found is not None
            os.kill(found[1], number)
            until(lambda: replica.take() and leg_of(UUID) not in (found, None), "another leg")  # noqa: B023
            before = load.writes
            until(lambda: replica.take() and load.writes > before + 8, "writes to another leg")  # noqa: B023
    finally:
        load.end()
        for device in devices:
            os.close(device)
    assert replica.take()
    assert replica.content == load.content
