"""Creating, renaming and removing real logical volumes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.block import allocation, geometry, volume
from checkpointd.util.errors import VolumeError
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.lvm import LVM_CONF, sh

NEW = Path("/dev/my-vg/checkpointd-6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11-xvda")
LV = Path("/dev/mapper/my--vg-web")


@pytest.fixture(autouse=True)
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "lvm.conf").write_text(LVM_CONF)
    monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
    monkeypatch.setenv("DM_DISABLE_UDEV", "1")
    pv = sh(f"truncate -s 32M {tmp_path}/pv; losetup --find --show {tmp_path}/pv")
    sh(f"vgcreate my-vg {pv}")
    yield
    sh(f"vgremove --force my-vg; losetup --detach {pv}")


def test_logical_volume_keeps_its_identity_when_renamed_and_replaces_none() -> None:
    allocation.create(NEW, 5 << 20)
    identity = volume.identity(NEW)
    allocation.rename(NEW, LV, ANY_VOLUME)
    assert (volume.identity(LV), geometry.measure(LV).size) == (identity, 8 << 20)
    allocation.create(NEW, 1 << 20)
    with pytest.raises(VolumeError, match="already exists"):
        allocation.rename(NEW, LV, ANY_VOLUME)
    with pytest.raises(VolumeError, match="insufficient free space"):
        allocation.create(NEW.with_name("large"), 1 << 30)
    for path in (NEW, LV, LV):
        allocation.remove(path, ANY_VOLUME)
    assert sh("lvs --noheadings my-vg") == ""


def test_logical_volume_with_snapshot_is_not_removed() -> None:
    allocation.create(LV, 4 << 20)
    sh("lvcreate --snapshot --size 4M --name backup my-vg/web")
    with pytest.raises(VolumeError, match="has snapshots"):
        allocation.remove(LV, ANY_VOLUME)
    assert sh("lvs --noheadings --options lv_name my-vg").split() == ["backup", "web"]
    sh("lvremove --yes my-vg/backup")
    allocation.remove(LV, ANY_VOLUME)
