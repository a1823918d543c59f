"""A secondary VM's disk on the overlay, and its move to the volume, with the kernel's NBD and device-mapper."""

from __future__ import annotations

import mmap
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.devices.block import dm, nbd_transmission, overlay_devices
from checkpointd.devices.block.geometry import Geometry
from checkpointd.devices.block.nbd_device import MARGIN, KernelNbd
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.devices.block.tracking import dm_era
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.util.errors import OwnershipError, VolumeError
from checkpointd.util.proc import boot_id
from tests.support.fakes.xenstore import BACKEND, FakeXenstore
from tests.support.harness.processes import TIMEOUT, until

UUID = "6d1b8a4e-0000-4000-8000-000000000002"
DEVICE = dm.device_name(UUID, "xvda")
SIZE = 4 << 20
BLOCK = 4096


class Volume:
    """A raw file as the committed disks."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_bytes(b"v" * SIZE)

    def geometry(self, _disk: str) -> Geometry:
        return Geometry(SIZE, 512)

    def read_committed(self, _disk: str, offset: int, length: int) -> bytearray:
        with self.path.open("rb") as file:
            return bytearray(os.pread(file.fileno(), length, offset))


class FatalDisk:
    """Its server ends at the first write, without a reply."""

    geometry = Geometry(SIZE, 512)

    def read(self, _offset: int, length: int, /) -> bytes:
        return bytes(length)

    def write(self, *_: object) -> None:
        raise SystemExit


@pytest.fixture
def volume(tmp_path: Path) -> Volume:
    return Volume(tmp_path / "web.img")


@pytest.fixture
def devices() -> Iterator[OverlayDevices]:
    made = OverlayDevices(UUID)
    yield made
    made.remove()
    dm_era.remove(DEVICE)
    until(lambda: not overlay_devices.guests(), "free NBD devices")


@pytest.fixture
def disk(volume: Volume, devices: OverlayDevices) -> Iterator[int]:
    """The guest's device on an overlay, open as xen-blkback has it."""
    with closing(DiskOverlay(volume, 1 << 20)) as overlay:
        with overlay.connect("xvda", MARGIN) as server:
            devices.attach("xvda", server, *overlay.geometry("xvda"))
        fd = open_device()
        yield fd
        os.close(fd)


def open_device() -> int:
    return os.open(dm.path_of(dm.number(DEVICE)), os.O_RDWR | os.O_DIRECT)


def write(fd: int, block: int, byte: bytes) -> None:
    with mmap.mmap(-1, BLOCK) as buffer:
        buffer.write(byte * BLOCK)
        os.pwritev(fd, [buffer], block * BLOCK)


def read(fd: int, block: int) -> bytes:
    with mmap.mmap(-1, BLOCK) as buffer:
        os.preadv(fd, [buffer], block * BLOCK)
        return buffer[:1]


def test_vm_writes_only_to_the_overlay_and_host_sees_no_disk(disk: int, volume: Volume) -> None:
    write(disk, 1, b"o")
    os.fsync(disk)
    assert [read(disk, block) for block in range(3)] == [b"v", b"o", b"v"]
    assert volume.path.read_bytes() == b"v" * SIZE
    assert os.lseek(disk, 0, os.SEEK_END) == SIZE
    assert Path("/sys/dev/block/{}:{}/queue/write_cache".format(*dm.number(DEVICE))).read_text() == "write back\n"
    (index,) = KernelNbd().find(f"ckpt-overlay-{UUID}").values()
    with open(f"/dev/nbd{index}", "rb") as nbd:
        assert nbd.read(BLOCK) == bytes(BLOCK), "LVM would find the guest's volume groups"
    assert overlay_devices.guests() == {UUID}


def test_request_after_the_drain_goes_to_the_volume(
    disk: int, volume: Volume, devices: OverlayDevices, tmp_path: Path
) -> None:
    records = OwnershipStore(tmp_path / "state")
    devices.suspend()
    with ThreadPoolExecutor(1) as pool:
        late = pool.submit(write, disk, 2, b"l")
        try:
            with pytest.raises(OwnershipError):  # there is no failover
                hotplug.move_to_volume(records, 4, UUID, "web", "xvda", str(volume.path))
            assert devices.disks() == ["xvda"]
            assert not late.done()
            failover = FailoverRecord(UUID, "web", "192.0.2.1", 2, 7, FailoverPhase.SEALED, boot_id())
            records.update(UUID, lambda _: Ownership(UUID, 2, promoted=True, failover=failover))
            hotplug.move_to_volume(records, 4, UUID, "web", "xvda", str(volume.path))
        finally:
            devices.remove()  # as the next secondary would
        late.result(TIMEOUT)
    os.fsync(disk)
    assert volume.read_committed("xvda", 2 * BLOCK, 1) == b"l"
    assert dm.kind(dm_era.name_of(DEVICE)) == "era"
    assert read(disk, 2) == b"l"
    until(lambda: not overlay_devices.guests(), "a free NBD device")


@pytest.mark.parametrize("suspended", [False, True])
def test_request_to_a_dead_secondary_fails_at_the_removal(devices: OverlayDevices, *, suspended: bool) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, ThreadPoolExecutor(2) as pool:
        server = pool.submit(nbd_transmission.serve, ours, FatalDisk(), MARGIN)
        devices.attach("xvda", theirs, SIZE, 512)
        fd = open_device()
        if suspended:
            devices.suspend()
        request = pool.submit(write, fd, 0, b"x")
        if not suspended:
            assert isinstance(server.exception(TIMEOUT), SystemExit)
        ours.shutdown(socket.SHUT_RDWR)
        OverlayDevices(UUID).remove()
        assert isinstance(request.exception(TIMEOUT), OSError)
    os.close(fd)
    until(lambda: dm.kind(DEVICE) is None, "the removal of the device")


def test_device_of_an_interrupted_attach_is_removed(
    volume: Volume, devices: OverlayDevices, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(*_: object) -> None:
        raise SystemExit

    def exists() -> bool:
        """dm.names() omits a device without a table, which is not in sysfs."""
        try:
            return bool(dm.number(DEVICE))
        except OSError:
            return False

    monkeypatch.setattr(dm, "exchange", die)
    with closing(DiskOverlay(volume, 1 << 20)) as overlay, overlay.connect("xvda", MARGIN) as server:
        with pytest.raises(SystemExit):
            devices.attach("xvda", server, SIZE, 512)
        assert exists()
        OverlayDevices(UUID).remove()
    until(lambda: not exists(), "the removal of the device")


@pytest.mark.usefixtures("disk")
def test_hotplug_script_gives_a_secondary_vm_only_the_overlay(
    volume: Volume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = FakeXenstore(tmp_path / "xenstore")
    monkeypatch.setenv("PATH", f"{store.programs}:{os.environ['PATH']}")
    store.write("/local/domain/4/vm", f"/vm/{UUID}")
    store.write("/local/domain/4/name", "web--secondary-vm")
    store.put(params=str(volume.path), mode="w", dev="xvdb")
    with pytest.raises(VolumeError, match="reserved"):
        hotplug.add(BACKEND, tmp_path / "state", tmp_path / "run")
    store.put(dev="xvda")
    hotplug.add(BACKEND, tmp_path / "state", tmp_path / "run")
    assert store.read("physical-device") == "{:x}:{:x}".format(*dm.number(DEVICE))
    assert OverlayDevices(UUID).disks() == ["xvda"]
    assert not OwnershipStore(tmp_path / "state").records()
