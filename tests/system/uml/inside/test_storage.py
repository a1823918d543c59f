"""Storage administration with real LVM, device-mapper and NBD: growth, sector sizes, boot loaders, hangs and scans."""

from __future__ import annotations

import json
import mmap
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from checkpointd.cli.main import main
from checkpointd.devices.block import dm, geometry, io_stall
from checkpointd.devices.block.capture.mirror import MirroredDisks
from checkpointd.devices.block.volume import loop_of
from checkpointd.ha import start_gate
from checkpointd.ha.store import DaemonLock, OwnershipStore
from checkpointd.hypervisor.xen.devices import disk_config, hotplug
from checkpointd.native import DigestKey
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.secondary.disk import DirectFile
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import HypervisorError
from tests.support.chaos.volume_changes import CHANGES
from tests.support.fakes.disks import FakeComparison
from tests.support.fakes.xenstore import BACKEND, FakeXenstore
from tests.support.harness.processes import until
from tests.support.oracles.shadow_disk import ShadowDisk
from tests.support.rigs.lvm import LVM_CONF, sh
from tests.support.rigs.xen_primary import PrimaryHost

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = dm.device_name(UUID, "xvda")
BOOT_LOADER = "backend/vbd/0/51712"
MIB = 1 << 20


@contextmanager
def loop_device(file: Path, size: int, sector: int = 512) -> Iterator[Path]:
    device = sh(f"truncate -s {size} {file}; losetup --find --show --sector-size {sector} {file}")
    try:
        yield Path(device)
    finally:
        sh(f"losetup --detach {device}")


def config(volume: Path) -> str:
    return json.dumps({"disks": [{"vdev": "xvda", "pdev_path": str(volume), "script": "block-checkpointd"}]})


def write(device: Path, offset: int, data: bytes) -> None:
    fd = os.open(device, os.O_RDWR | os.O_DIRECT)
    with mmap.mmap(-1, len(data)) as aligned:
        aligned.write(data)
        os.pwrite(fd, aligned, offset)
    os.close(fd)


class Host:
    """A dom0 with the hotplug script, and a guest with one disk."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.store = folder, FakeXenstore(folder / "xenstore")
        self.state_dir, self.run_dir = folder / "state", folder / "run"
        self.primary = PrimaryHost(folder, UUID)
        self.store.write("/local/domain/4/vm", f"/vm/{UUID}")
        self.store.write("/local/domain/4/name", "web")

    def add(self, volume: Path, backend: str = BACKEND) -> Path:
        """Attach a disk as libxl does, and return the device that the backend would open."""
        for key, value in {"params": str(volume), "mode": "w", "dev": "xvda"}.items():
            self.store.write(f"{backend}/{key}", value)
        hotplug.add(backend, self.state_dir, self.run_dir)
        (path,) = hotplug._run("xenstore-read", f"{backend}/physical-device-path")
        return Path(path)

    def remove(self, backend: str = BACKEND) -> None:
        hotplug.remove(backend, self.state_dir, self.run_dir)

    @contextmanager
    def protected(self, volume: Path) -> Iterator[MirroredDisks]:
        """Attach as an engine does, and check that an initial sync reproduces the guest's disk."""
        size = disk_config.measure_all(UUID, config(volume))["xvda"].size
        info = DomainInfo(UUID, 4, "web", 1, 1, "xen", HostIdentity("boot", 1, 1), disks={"xvda": size})
        with closing(MirroredDisks(info, self.run_dir, print, self.primary.attach().restart)) as disks:
            shadow, comparison = (
                ShadowDisk(self.folder / "secondary", size),
                FakeComparison(disks, DigestKey(bytes(32))),
            )
            copy = DiskResync(disks, comparison, lambda _: None)
            disks.write_log.start()
            copy.start(0)

            def copied() -> bool:
                comparison.answer([shadow.path.read_bytes()])
                comparison.read_some()
                copy.advance()
                copy.take_skipped()
                left = copy.left
                shadow.take(disks.write_log, disks.write_log.close_epoch())
                return not left

            until(copied, "the initial sync")
            assert shadow.path.read_bytes() == b"".join(disks.read(0, region) for region in range(size // MIB))
            yield disks

    def engine_lock(self) -> DaemonLock:
        """Hold what an engine holds during a reboot of its guest."""
        return DaemonLock(self.state_dir, UUID)

    def close(self) -> None:
        self.primary.nbd.remove()
        self.primary.close()
        self.remove()


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host(tmp_path)
    (tmp_path / "lvm.conf").write_text(LVM_CONF)
    monkeypatch.setenv("PATH", f"{made.store.programs}:{os.environ['PATH']}")
    monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
    monkeypatch.setenv("DM_DISABLE_UDEV", "1")
    return made


@pytest.fixture(params=["lv", "file"])
def volume(host: Host, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A volume of 4 MiB."""
    if request.param == "file":
        sh(f"truncate -s 4M {host.folder}/web.img")
        with closing(host):
            yield host.folder / "web.img"
        return
    with loop_device(host.folder / "pv", 32 * MIB) as pv:
        sh(f"vgcreate vg {pv} && lvcreate --size 4m --name web vg")
        with closing(host):
            yield Path("/dev/vg/web")
        sh("vgremove --force vg")


def extend(volume: Path, size: int) -> None:
    sh(f"lvextend --size {size}b {volume}" if volume.is_block_device() else f"truncate -s {size} {volume}")


def test_resize_online_grows_the_open_disk_and_is_protected_again(host: Host, volume: Path) -> None:
    device = host.add(volume)
    write(device, 0, b"o" * 4096)
    with device.open("rb") as guest:
        with host.protected(volume):
            extend(volume, 8 * MIB)
        with host.protected(volume) as disks:
            assert disks.write_log.regions(0) == 4, "a larger volume alone changes nothing"
        assert main(["disk", "resize", UUID, "--run-dir", str(host.run_dir)]) == 0
        assert guest.seek(0, os.SEEK_END) == 8 * MIB
        write(device, 7 * MIB, b"n" * 4096)
        with host.protected(volume) as disks:
            assert (disks.read(0, 0)[:1], disks.read(0, 7)[:1]) == (b"o", b"n")


def test_reboot_under_protection_with_pygrub_gets_the_grown_disk(host: Host, volume: Path) -> None:
    host.add(volume, BOOT_LOADER)
    host.remove(BOOT_LOADER)
    until(lambda: dm.device_over(volume) is None and not loop_of(volume), "a free volume")
    device = host.add(volume)
    with host.engine_lock():
        with host.protected(volume) as old:
            write(device, 0, b"k" * 4096)
            extend(volume, 8 * MIB)
            host.remove()
            assert host.add(volume, BOOT_LOADER).read_bytes()[:1] == b"k"
            host.remove(BOOT_LOADER)
            assert dm.kind(DEVICE) == "mirror"
            device = host.add(volume)
            with suppress(HypervisorError):
                old.watch()
            assert geometry.measure(device).size == 8 * MIB, "the previous engine must not shrink it"
        with host.protected(volume) as disks:
            assert disks.write_log.regions(0) == 8


def test_sectors_4096_are_replicated_and_match_only_4096(host: Host) -> None:
    with (
        loop_device(host.folder / "a", 4 * MIB, 4096) as large,
        loop_device(host.folder / "b", 4 * MIB) as small,
        closing(host),
    ):
        device = host.add(large)
        write(device, MIB, b"s" * 4096)
        with host.protected(large):
            assert geometry.measure(device).sector == 4096
        for ours, theirs in ((large, small), (small, large)):
            with pytest.raises(HypervisorError, match="has sectors of"):
                disk_config.find_replica_volumes(config(ours), disk_config.measure_all("other", config(theirs)))
        assert disk_config.find_replica_volumes(config(large), disk_config.measure_all(UUID, config(large))) == {
            "xvda": large
        }


def test_raw_file_on_4096_byte_sectors_takes_512_byte_writes(host: Host) -> None:
    mounted = host.folder / "mnt"
    with loop_device(host.folder / "fs", 16 * MIB, 4096) as disk:
        sh(f"mkfs.ext4 -q {disk}; mkdir {mounted}; mount {disk} {mounted}; fallocate -l 4M {mounted}/web.img")
        with closing(DirectFile(mounted / "web.img")) as file:
            file.write(512, b"b" * 512)
            file.sync()
            assert file.read(512, 512) == b"b" * 512
        with closing(host):
            device = host.add(mounted / "web.img")
            assert (geometry.measure(device).sector, device.read_bytes()[512:513]) == (512, b"b")
        sh(f"umount --lazy {mounted}")


@pytest.mark.parametrize("volume", ["lv"], indirect=True)
def test_primary_volume_suspended_is_reported(host: Host, volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_stall, "LIMIT", 0.05)
    device = host.add(volume)
    with host.protected(volume) as disks:
        sh("dmsetup suspend vg-web")
        guest = threading.Thread(target=write, args=(device, 0, bytes(4096)))
        guest.start()
        try:
            until(lambda: (stall := disks.stall()) and stall.hung, "a reported stall")
        finally:
            sh("dmsetup resume vg-web")
            guest.join()
        until(lambda: disks.stall() is None, "the end of the stall")


@pytest.mark.parametrize("volume", ["lv"], indirect=True)
def test_nbd_device_probed_by_lvm_and_blkid_logs_no_error(host: Host, volume: Path) -> None:
    host.add(volume)
    with host.protected(volume):
        sh("dmesg --clear; pvs --all; wipefs /dev/nbd0; blkid --probe /dev/nbd0 || true")
        assert "error" not in sh("dmesg")


def hidden_by_mount(path: Path) -> None:
    sh(f"exec 3<{path}; mount -t tmpfs none {path.parent}; cat <&3 >{path}")


def assert_original_is_used(host: Host, path: Path, change: Callable[[Path], object]) -> None:
    device = host.add(path)
    record = OwnershipStore(host.state_dir).load(UUID)
    with disk_config.open_volumes(UUID, {"xvda": path}) as before:
        assert before["xvda"].is_at_path()
        change(path)
        assert not before["xvda"].is_at_path()
    write(device, 0, b"n" * 4096)
    with host.protected(path) as disks, disk_config.open_volumes(UUID, {"xvda": path}) as opened:
        assert not opened["xvda"].is_at_path()
        assert start_gate.probe_open(record, opened)[0].identity == record.volumes[0].identity
        for source in (opened["xvda"].source, disks.trackers[0].volume):
            assert source.read_bytes()[:4096] == b"n" * 4096
    host.close()


@pytest.mark.parametrize("change", [*CHANGES, hidden_by_mount])
def test_raw_file_path_changed_under_guest_original_is_used(host: Host, change: Callable[[Path], None]) -> None:
    path = host.folder / "images/web.img"
    path.parent.mkdir()
    path.write_bytes(b"o" * 2 * MIB)
    assert_original_is_used(host, path, change)


def test_block_device_link_changed_under_guest_original_is_used(host: Host) -> None:
    with loop_device(host.folder / "a", 2 * MIB) as first, loop_device(host.folder / "b", 4 * MIB) as second:
        (path := host.folder / "link").symlink_to(dm.path_of(dm.create_linear("original", str(first))))
        assert_original_is_used(host, path, lambda _: sh(f"ln -sf {second} {path}"))
        dm.remove("original", deferred=True)
