"""The secondary writes only to assigned volumes that are blank and unused. Real LVM volumes and mounts."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cli.main import main
from checkpointd.devices.block import volume
from checkpointd.ha.ownership import Lineage
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import AllowLists, UnsafeOptions
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.hypervisor.xen.toolstack import storage_paths
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import SplitBrainError, VolumeError
from tests.support.rigs.lvm import LVM_CONF, sh

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
OTHER = "0b0e5f0c-7a55-4a0e-8d3c-2d1f3a9b7c22"
LV = Path("/dev/vg/web")


class SecondaryHost:
    """The secondary's host, without Xen."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def run(self, *arguments: str) -> int:
        return main([*arguments, f"--state-dir={self.folder}/state", f"--run-dir={self.folder}/run"])

    def check(self, path: Path) -> None:
        """Decide as the secondary does when a primary names `path`."""
        config = json.dumps({"disks": [{"vdev": "xvda", "pdev_path": str(path), "script": "block-checkpointd"}]})
        info = DomainInfo(UUID, 4, "web", 1, 1, "xen", HostIdentity("boot", 0, 0), {"xl": config}, disks={"xvda": 1024})
        hypervisor = XenHypervisor.__new__(XenHypervisor)  # its constructor opens Xen's libraries
        hypervisor._allow = UnsafeOptions(
            disk=False, output=False, untested=False, lists=AllowLists(storage=(str(path),))
        )
        OverwriteCheck(OwnershipStore(self.folder / "state"), cast("Any", hypervisor), UUID).check(
            info, Lineage(("a",)), None
        )


@pytest.fixture
def secondary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SecondaryHost]:
    """Has the blank volume LV."""
    (tmp_path / "lvm.conf").write_text(LVM_CONF)
    monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
    monkeypatch.setenv("DM_DISABLE_UDEV", "1")
    pv = sh(f"truncate -s 32M {tmp_path}/pv; losetup --find --show {tmp_path}/pv")
    sh(f"vgcreate vg {pv} && lvcreate --size 4m --name web vg")
    yield SecondaryHost(tmp_path)
    sh(f"vgremove --force vg; losetup --detach {pv}")


def test_unassigned_volume_is_refused(secondary: SecondaryHost) -> None:
    shadow = secondary.folder / "shadow"
    shadow.write_text("root:*:19000:0:99999:7:::\n" * 40)
    for path in (LV, shadow):
        with pytest.raises(VolumeError, match=f"checkpointd disk assign {UUID} {path}") as refusal:
            secondary.check(path)
        assert "1040" not in str(refusal.value), "the primary must not learn the size"
    assert secondary.run("disk", "assign", UUID, str(LV)) == 0
    secondary.check(LV)


def test_volume_of_another_guest_is_refused(secondary: SecondaryHost, capsys: pytest.CaptureFixture[str]) -> None:
    assert secondary.run("disk", "assign", OTHER, str(LV)) == 0
    for name in (LV, Path("/dev/mapper/vg-web")):
        assert secondary.run("disk", "assign", UUID, str(name)) == 1
        assert "belongs to the guest" in capsys.readouterr().err
        with pytest.raises(VolumeError, match="not assigned"):
            secondary.check(name)


def test_assigned_volume_with_a_file_system_is_a_split_brain(secondary: SecondaryHost) -> None:
    sh(f"mkfs.ext2 -q {LV}")
    assert secondary.run("disk", "assign", UUID, str(LV)) == 0
    with pytest.raises(SplitBrainError, match="checkpointd discard"):
        secondary.check(LV)


@contextmanager
def mapped(table: str) -> Iterator[Path]:
    """Yield a device-mapper device with this table, whose lines are separated by `;`."""
    sh(f"echo '{table}' | tr ';' '\\n' | dmsetup create large && dmsetup mknodes large")
    try:
        yield Path("/dev/mapper/large")
    finally:
        sh("dmsetup remove large")


def with_volume_inside(before: int, after: int) -> AbstractContextManager[Path]:
    """Return a device of zeros, with LV between so many MiB."""
    start, end = before << 11, (before + 4) << 11  # sectors
    return mapped(f"0 {start} zero;{start} 8192 linear {LV} 0;{end} {after << 11} zero")


def write_byte(path: Path, offset: int) -> None:
    sh(f"printf x | dd of={path} bs=1 seek={offset} conv=notrunc,fsync status=none")


@pytest.mark.parametrize("written", ["before the assignment", "during its read", "after it"])
def test_device_with_one_byte_far_from_its_ends_is_not_blank(
    secondary: SecondaryHost, written: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_then_write(path: Path) -> bool:
        blank = volume.is_blank(path)
        write_byte(path, offset)
        return blank

    offset = (42 << 20) + 5000  # in no sample
    with with_volume_inside(40, 40) as device:
        if written == "before the assignment":
            write_byte(device, offset)
        with monkeypatch.context() as patch:
            if written == "during its read":
                patch.setattr(ownership_overrides, "is_blank", read_then_write)
            assert secondary.run("disk", "assign", UUID, str(device)) == 0
        if written == "after it":
            secondary.check(device)
            write_byte(device, offset)
        for _ in range(2):
            with pytest.raises(SplitBrainError, match="checkpointd discard"):
                secondary.check(device)
            assert secondary.run("disk", "assign", UUID, str(device)) == 0
        sh(f"dd if=/dev/zero of={device} bs=1M seek=42 count=1 conv=fsync status=none")
        assert secondary.run("disk", "assign", UUID, str(device)) == 0
        secondary.check(device)


def test_device_with_an_unreadable_sector_is_not_blank(secondary: SecondaryHost) -> None:
    with mapped("0 81920 zero;81920 8 error;81928 81920 zero") as device:
        assert secondary.run("disk", "assign", UUID, str(device)) == 1
        with pytest.raises(SplitBrainError):
            secondary.check(device)


def test_device_of_2_tib_is_not_read_and_needs_discard(
    secondary: SecondaryHost, capsys: pytest.CaptureFixture[str]
) -> None:
    with with_volume_inside(1 << 20, 1 << 20) as device:
        assert secondary.run("disk", "assign", UUID, str(device)) == 0
        assert f"checkpointd discard {UUID}" in capsys.readouterr().out
        with pytest.raises(SplitBrainError):
            secondary.check(device)
        ownership_overrides.discard(ownership_overrides.find(secondary.folder / "state", UUID, None, bool))
        secondary.check(device)


def test_thin_volume_of_2_tib_is_blank_until_its_first_write(secondary: SecondaryHost) -> None:
    sh("lvcreate --size 4m --name data vg")
    sh(f"dmsetup create pool --table '0 8192 thin-pool {LV} /dev/vg/data 128 0' && dmsetup mknodes pool")
    try:
        sh("dmsetup message pool 0 create_thin 0")
        with mapped(f"0 {1 << 32} thin /dev/mapper/pool 0") as device:
            assert secondary.run("disk", "assign", UUID, str(device)) == 0
            secondary.check(device)
            write_byte(device, (1 << 40) + 5000)
            with pytest.raises(SplitBrainError):
                secondary.check(device)
    finally:
        sh("dmsetup remove pool")


def test_assigned_volume_in_use_is_refused(secondary: SecondaryHost) -> None:
    assert secondary.run("disk", "assign", UUID, str(LV)) == 0
    with closing(os.fdopen(os.open(LV, os.O_RDWR), "rb")), pytest.raises(VolumeError, match="in use by process"):
        secondary.check(LV)  # opened without a claim, as QEMU does
    sh(f"dmsetup create above --table '0 8 linear {LV} 0'")
    with pytest.raises(VolumeError, match="in use"):
        secondary.check(LV)
    sh("dmsetup remove above")
    secondary.check(LV)


def test_storage_paths_exclude_the_logical_volumes_of_the_host(secondary: SecondaryHost) -> None:
    for begin, end, cause in (
        (f"dmsetup create ckpt-era-x --table '0 8 linear {LV} 0'", "dmsetup remove ckpt-era-x", None),
        (f"dmsetup create above --table '0 8 linear {LV} 0'", "dmsetup remove above", "is in use by the host"),
        (f"mkfs.ext2 -q {LV} && mount {LV} /mnt", "umount /mnt", "is in use by the host"),
    ):
        assert storage_paths.check_target(LV, ["/dev/vg"]) is None
        sh(begin)
        found = storage_paths.check_target(LV, ["lvm"])
        sh(end)
        assert found == cause


def test_mounted_volume_is_not_assigned(secondary: SecondaryHost, capsys: pytest.CaptureFixture[str]) -> None:
    sh(f"mkfs.ext2 -q {LV} && mount {LV} /mnt")
    code = secondary.run("disk", "assign", UUID, str(LV))
    sh("umount /mnt")
    assert (code, "is in use by" in capsys.readouterr().err) == (1, True)


def test_identity_survives_resize_and_rename_but_not_recreation(secondary: SecondaryHost) -> None:
    assert secondary.run("disk", "assign", UUID, str(LV)) == 0
    identity = volume.identity(LV)
    sh(f"lvextend --size 8m {LV} && lvrename vg web renamed")
    assert volume.identity(Path("/dev/vg/renamed")) == identity
    sh("lvremove --force vg/renamed && lvcreate --size 4m --name web vg")
    with pytest.raises(VolumeError, match="was replaced"):
        secondary.check(LV)
