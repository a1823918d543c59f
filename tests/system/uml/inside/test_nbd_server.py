"""The NBD server and its supervisor with the kernel's real NBD devices."""

from __future__ import annotations

import mmap
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.block.capture.nbd_server import WriteLogClient
from checkpointd.devices.block.nbd_device import MARGIN, KernelNbd
from checkpointd.util.fs import open_fd
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.disk_load import Load, Replica
from tests.support.rigs.xen_primary import PrimaryHost

DISKS = {"xvda": 8 << 20, "xvdb": 3 << 20}  # bytes
PAUSE = 0.05  # s between two writes of a thread; on a busy machine this test reads the write log only occasionally
UUID = "6d1b8a4e-0000-4000-8000-000000000001"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[PrimaryHost]:
    host = PrimaryHost(tmp_path, UUID)
    host.attach()
    yield host
    host.nbd.remove()
    host.close()


@pytest.fixture
def client(host: PrimaryHost) -> Iterator[WriteLogClient]:
    with WriteLogClient(host.nbd, DISKS) as client:
        assert client.wait_for_server(TIMEOUT)
        yield client


def test_device_is_connected_until_removal(host: PrimaryHost, client: WriteLogClient) -> None:
    nbd, record = KernelNbd(), client.wait_for_server(TIMEOUT)
    index = nbd.find(f"checkpointd {UUID} ")["xvdb"]
    assert record
    assert Path(f"/sys/block/nbd{index}/pid").exists()
    assert nbd.number(index) == record.devices["xvdb"]
    assert int(Path(f"/sys/block/nbd{index}/size").read_text()) * 512 == DISKS["xvdb"] + 2 * MARGIN
    with open(f"/dev/nbd{index}", "rb") as device, pytest.raises(OSError, match="Input/output"):
        os.pread(device.fileno(), 512, MARGIN)
    host.nbd.remove()
    until(lambda: not Path(f"/sys/block/nbd{index}/pid").exists(), "a free device")


def test_requests_are_limited_whatever_the_kernels_default(host: PrimaryHost) -> None:
    limits = list(Path("/sys/block").glob("nbd*/queue/max_sectors_kb"))
    for limit in limits:
        limit.write_text("1280")  # as in Linux 6.12
    with WriteLogClient(host.nbd, DISKS) as client:
        assert client.wait_for_server(TIMEOUT)
        until(lambda: [int(limit.read_text()) for limit in limits].count(128) == len(DISKS), "the limits")
        index = KernelNbd().find(f"checkpointd {UUID} ")["xvda"]
        statistics = Path(f"/sys/block/nbd{index}/stat")
        before = int(statistics.read_text().split()[4])  # completed writes
        with open_fd(f"/dev/nbd{index}", os.O_RDWR | os.O_DIRECT) as device, mmap.mmap(-1, 4 << 20) as data:
            assert os.pwrite(device, data, MARGIN) == 4 << 20
        assert int(statistics.read_text().split()[4]) - before >= (4 << 20) // (128 << 10)


def test_server_killed_or_stopped_is_replaced_without_io_error(host: PrimaryHost, client: WriteLogClient) -> None:
    sizes, indices = list(DISKS.values()), KernelNbd().find(f"checkpointd {UUID} ")
    paths = [f"/dev/nbd{indices[disk]}" for disk in DISKS]
    devices = [os.open(path, os.O_RDWR | os.O_DIRECT) for path in paths]

    def write(disk: int, offset: int, data: bytes) -> None:
        with mmap.mmap(-1, len(data)) as aligned:
            aligned.write(data)
            assert os.pwrite(devices[disk], aligned, MARGIN + offset) == len(data)
        time.sleep(PAUSE)

    replica, load = Replica(sizes, client.write_log), Load(sizes, write)
    try:
        for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL):
            before = load.writes
            until(lambda: replica.take() and load.writes > before + 50, "writes")  # noqa: B023
            until(lambda: replica.take() and host.nbd_pid(), "a server")
            os.kill(server := host.wait_nbd_pid(), number)
            until(lambda: replica.take() and host.nbd_pid() not in (server, None), "a new server")
            before = load.writes
            until(lambda: replica.take() and load.writes > before + 8, "writes to the new server")  # noqa: B023
    finally:
        load.end()
        for device in devices:
            os.close(device)
    assert replica.take()
    assert replica.content == load.content
