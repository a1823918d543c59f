"""Conformance: a backend logs a guest's disk writes, for the current engine and the next."""

from __future__ import annotations

import os
import select
import time
from contextlib import suppress
from pathlib import Path

import pytest

from checkpointd.devices.block.regions import RegionSet
from checkpointd.hypervisor.base import Disks, Domain, DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.records import GuestContext
from checkpointd.native.write_log import REGION_BYTES, WriteLogOverflowError
from deploy.demos.replay import replay
from tests.support.oracles.shadow_disk import ShadowDisk
from tests.support.rigs.backends import EmbeddedRig, Table, dying_engine
from tests.support.rigs.host_processes import PATIENCE, wait_step

SIZE = 8 << 20  # bytes
LOAD = "disk:500@2"  # 1000 writes a second, all over the disk

pytestmark = pytest.mark.embedded_only("compares the disk with a replay of the guest's input")


def disks_of(domain: Domain) -> Disks:
    assert domain.disks is not None
    return domain.disks


def epoch(table: Table, disks: Disks) -> tuple[int, int]:
    """End an epoch as a checkpoint does. Returns its number in the write log, and the guest's step."""
    assert table.suspend() == 0
    closed = disks.write_log.close_epoch()
    step = GuestContext.parse(table.context()).step
    assert table.resume() == 0
    return closed, step


def copy(table: Table, disks: Disks, shadow: ShadowDisk, since: int = 0) -> tuple[int, int]:
    """Copy the disk while the guest writes. Returns the bytes logged meanwhile, and the last epoch.

    If this thread is delayed, the log overflows. The copy then starts again, as an engine's does.
    """
    deadline = time.monotonic() + PATIENCE
    while True:
        assert time.monotonic() < deadline, "the write log always overflows"
        disks.write_log.start()
        disks.watch()
        disks.copy(RegionSet(0, 0, disks.write_log.written_after(0, since)))
        recorded = 0
        with suppress(WriteLogOverflowError):
            while disks.write_log.copy_left:
                assert time.monotonic() < deadline, f"{disks.write_log.copy_left} bytes are still not copied"
                recorded += shadow.take(disks.write_log, disks.write_log.close_epoch())
            closed, _ = epoch(table, disks)
            return recorded + shadow.take(disks.write_log, closed), closed


def assert_equal(backend: EmbeddedRig, info: DomainInfo, step: int, volume: Path) -> None:
    with replay([backend.hypervisor.namespace / str(info.domid) / "input.log"], step) as memory:
        assert memory.diff_disk(volume) == []
        assert len(memory.disk) > 10


def test_epoch_contains_exactly_the_completed_writes(backend: EmbeddedRig, tmp_path: Path) -> None:
    info = backend.guest(LOAD, disk=SIZE)
    assert info.disks == {"disk": SIZE}
    domain, table = backend.attach(info)
    disks, shadow = disks_of(domain), ShadowDisk(tmp_path / "shadow", SIZE)
    wait_step(info, 300)
    recorded, _ = copy(table, disks, shadow)
    assert recorded >= SIZE
    compared = 0
    for _ in range(30):
        wait_step(info, toolstack.query(info).step + 50)
        closed, step = epoch(table, disks)
        wait_step(info, step + 50)  # these writes belong to the next epoch
        try:
            assert shadow.take(disks.write_log, closed) < SIZE // 4
        except WriteLogOverflowError:  # this thread was delayed
            copy(table, disks, shadow)
            continue
        assert_equal(backend, info, step, shadow.path)
        if (compared := compared + 1) == 10:
            break
    assert compared == 10


def test_new_engine_copies_only_changed_regions(backend: EmbeddedRig, tmp_path: Path) -> None:
    info = backend.guest(disk=SIZE)
    domain, table = backend.attach(info)
    shadow = ShadowDisk(tmp_path / "shadow", SIZE)
    _, closed = copy(table, disks_of(domain), shadow)
    domain.close()
    backend.ask(info, "a 1 set k v")
    backend.ask(info, "a 2 save k")
    domain, table = backend.attach(info)
    recorded, _ = copy(table, disks_of(domain), shadow, since=closed)
    assert recorded == REGION_BYTES
    volume = backend.hypervisor.volumes(info)["disk"]
    assert volume.read_bytes() == shadow.path.read_bytes()


def test_copy_pauses_at_requested_position(backend: EmbeddedRig, tmp_path: Path) -> None:
    info = backend.guest(disk=SIZE)
    domain, table = backend.attach(info)
    disks, shadow = disks_of(domain), ShadowDisk(tmp_path / "shadow", SIZE)
    disks.write_log.start()
    disks.write_log.pause_copy_at(SIZE // 2)
    disks.watch()
    disks.copy(RegionSet(0, 0, b"\1" * disks.write_log.regions(0)))
    deadline = time.monotonic() + PATIENCE
    while disks.write_log.copy_left > SIZE // 2:
        assert time.monotonic() < deadline
        shadow.take(disks.write_log, disks.write_log.close_epoch())
    time.sleep(0.05)  # an unpaused copy would advance within 1 ms
    assert disks.write_log.copy_left == SIZE // 2
    disks.write_log.pause_copy_at(0)
    copy(table, disks, shadow)
    assert shadow.path.read_bytes() == backend.hypervisor.volumes(info)["disk"].read_bytes()


ENGINE = """
import sys
from pathlib import Path
from checkpointd.devices.block.regions import RegionSet
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
disks = EmbeddedHypervisor("primary", Path(sys.argv[1])).attach(int(sys.argv[2])).disks
disks.write_log.start()
disks.watch()
disks.copy(RegionSet(0, 0, disks.write_log.written_after(0, 0)))
print("ready", flush=True)
sys.stdin.read()
"""


def test_engine_death_stops_logging_but_not_guest_writes(backend: EmbeddedRig, tmp_path: Path) -> None:
    info = backend.guest(LOAD, disk=SIZE)
    with dying_engine(ENGINE, tmp_path, info):
        pass
    wait_step(info, toolstack.query(info).step + 1000)
    domain, table = backend.attach(info)
    disks, shadow = disks_of(domain), ShadowDisk(tmp_path / "shadow", SIZE)
    assert (disks.write_log.lost, disks.write_log.copy_left) == (False, 0)
    copy(table, disks, shadow)
    closed, step = epoch(table, disks)
    shadow.take(disks.write_log, closed)
    assert_equal(backend, info, step, shadow.path)


def test_half_full_log_signals_and_overflow_does_not_block_guest(backend: EmbeddedRig, tmp_path: Path) -> None:
    info = backend.guest("disk:2000@1", disk=SIZE)
    domain, table = backend.attach(info)
    disks, shadow = disks_of(domain), ShadowDisk(tmp_path / "shadow", SIZE)
    copy(table, disks, shadow)
    if select.select([disks], [], [], 0)[0]:
        os.eventfd_read(disks.fileno())  # the copy has filled it, too
    shadow.take(disks.write_log, epoch(table, disks)[0])  # the signal fires once per epoch
    assert select.select([disks], [], [], PATIENCE)[0]
    assert not disks.write_log.lost
    os.eventfd_read(disks.fileno())
    deadline = time.monotonic() + PATIENCE
    while not disks.write_log.lost:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    with pytest.raises(WriteLogOverflowError):
        disks.write_log.take(disks.write_log.close_epoch())
    wait_step(info, toolstack.query(info).step + 1000)
    copy(table, disks, shadow)
    closed, step = epoch(table, disks)
    shadow.take(disks.write_log, closed)
    assert_equal(backend, info, step, shadow.path)
