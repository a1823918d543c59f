"""The hotplug script gives a guest a device-mapper device over a raw file or a block device."""

from __future__ import annotations

import os
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.devices.block import dm
from checkpointd.ha.store import DaemonLock
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.secondary.disk import DirectFile
from checkpointd.util.errors import VolumeError
from tests.support.fakes.xenstore import BACKEND, FakeXenstore
from tests.support.harness.processes import until

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = f"ckpt-{WEB}-xvda"
SIZE = 8 << 20


def loops() -> list[str]:
    """The files that have loop devices."""
    listed = subprocess.run(
        ["losetup", "--noheadings", "--list", "--output", "BACK-FILE"], capture_output=True, text=True
    )
    return listed.stdout.split()


class Dom0:
    def __init__(self, folder: Path) -> None:
        self.store = FakeXenstore(folder / "xenstore")
        self.state_dir, self.run_dir = folder / "state", folder / "run"
        self.image = folder / "web.img"
        self.image.write_bytes(b"w" * SIZE)
        self.store.write("/local/domain/4/vm", f"/vm/{WEB}")
        self.store.write("/local/domain/4/name", "web")

    def add(self, volume: Path) -> Path:
        """Have the script attach a disk, and return the device that its backend would open."""
        self.store.put(params=str(volume), mode="w", dev="xvda")
        hotplug.add(BACKEND, self.state_dir, self.run_dir)
        major, minor = (int(part, 16) for part in (self.store.read("physical-device") or "").split(":"))
        path = self.store.read("physical-device-path") or ""
        assert os.stat(path).st_rdev == os.makedev(major, minor), "QEMU and pygrub open this path, and no udev runs"
        return Path(path)

    def remove(self) -> None:
        hotplug.remove(BACKEND, self.state_dir, self.run_dir)


@pytest.fixture
def dom0(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Dom0:
    made = Dom0(tmp_path)
    monkeypatch.setenv("PATH", f"{made.store.programs}:{os.environ['PATH']}")
    return made


def test_raw_file_stays_attached_until_the_guest_closes_it(dom0: Dom0) -> None:
    device = dom0.add(dom0.image)
    with device.open("r+b", buffering=0) as disk:
        assert disk.read(3) == b"www"
        disk.seek(4096)
        disk.write(b"new!" * 1024)
        os.fsync(disk.fileno())
        with pytest.raises(OSError, match="busy"):
            dom0.remove()
    assert sorted(loops()) == [*map(str, dom0.state_dir.glob("disks/*.eras")), str(dom0.image)]
    dom0.remove()
    until(lambda: loops() == [], "the loop device to be detached")
    assert dom0.image.read_bytes()[4096:4100] == b"new!"


def test_reboot_under_protection_keeps_the_device(dom0: Dom0, tmp_path: Path) -> None:
    device = dom0.add(dom0.image)
    table = dm.read(DEVICE)
    assert table is not None
    other = tmp_path / "second"
    other.write_bytes(bytes(SIZE))
    second = subprocess.run(
        ["losetup", "--find", "--show", other], check=True, capture_output=True, text=True
    ).stdout.strip()
    volume = dm.volume_of(table)
    dm.exchange(DEVICE, dm.mirrored(SIZE, volume, dm.number_of(second), REGION_BYTES, None))
    with closing(DaemonLock(dom0.state_dir, WEB)):  # as an engine holds it
        dom0.remove()
        assert dom0.add(dom0.image) == device
    assert dm.kind(DEVICE) == "mirror"
    dom0.remove()  # no engine is left, and the guest is off
    assert dm.kind(DEVICE) is None
    subprocess.run(["losetup", "--detach", second], check=True)


def test_volume_in_use_is_refused(dom0: Dom0) -> None:
    """The script refuses it even without an ownership record, as with another state directory."""
    found = subprocess.run(["losetup", "--find", "--show", dom0.image], check=True, capture_output=True, text=True)
    volume = Path(found.stdout.strip())
    with closing(DirectFile(volume)), pytest.raises(VolumeError, match="is in use"):
        dom0.add(volume)
    assert dm.kind(DEVICE) is None
    dom0.add(volume)
    with pytest.raises(OSError, match="busy"):
        DirectFile(volume)
    dom0.remove()
    subprocess.run(["losetup", "--detach", volume], check=True)
