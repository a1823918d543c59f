"""Creating, renaming and removing real logical volumes, and the holes of thin ones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.devices.block import allocation, geometry, sparse, volume
from checkpointd.secondary.disk import DirectFile
from checkpointd.util.errors import VolumeError
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.lvm import LVM_CONF, sh

NEW = Path("/dev/my-vg/checkpointd-6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11-xvda")
LV = Path("/dev/mapper/my--vg-web")
MIB = 1 << 20
POOL = "lvcreate --thinpool pool --size 8M --poolmetadataspare n --errorwhenfull y my-vg"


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


@pytest.mark.parametrize(("chunk", "discards"), [(64, "passdown"), (256, "nopassdown"), (64, "ignore")])
def test_thin_volume_stores_zeros_as_holes(chunk: int, discards: str) -> None:
    sh(f"{POOL} --zero y --chunksize {chunk}k --discards {discards}")
    allocation.create(LV, 2 << 40, thin=True)
    assert sparse.data_regions(LV) == bytes(2 << 20)
    allocation.require_space({LV: 8 * MIB})
    with pytest.raises(VolumeError, match="8 MiB are free"):
        allocation.require_space({LV: 8 * MIB + 1})
    content = b"x".ljust(MIB, b"\0")
    with closing(DirectFile(LV)) as file:
        file.write(MIB, content)
        assert sparse.allocated_bytes(LV) == chunk << 10
        assert sparse.data_regions(LV)[1]
        file.write(MIB, b"y" * MIB)
        file.write(MIB, content)
        assert file.read(MIB, MIB) == content
        file.write(MIB, bytes(MIB))
        assert file.read(MIB, MIB) == bytes(MIB)
        assert sparse.allocated_bytes(LV) == (MIB if discards == "ignore" else 0)


def test_full_thin_pool_is_reported_and_accepts_the_write_once_extended() -> None:
    sh(f"{POOL} --zero y")
    allocation.create(LV, 1 << 30, thin=True)
    with closing(DirectFile(LV)) as file:
        file.write(0, b"x" * 8 * MIB)
        with pytest.raises(OSError, match="No space"):
            file.write(8 * MIB, b"x" * MIB)
        assert "is full" in str(file.probe())
        sh("lvextend --size +4M my-vg/pool")
        file.write(8 * MIB, b"x" * MIB)
        assert (file.probe(), file.read(0, 9 * MIB).count(b"x")) == (None, 9 * MIB)


def test_pool_without_zeroing_is_not_used_and_has_no_holes() -> None:
    sh(f"{POOL} --zero n; lvcreate --thinpool pool --virtualsize 4M --name web my-vg")
    allocation.create(NEW, 4 * MIB, thin=True)
    assert sh(f"lvs --noheadings --options segtype {NEW}") == "linear"
    for path in (LV, NEW):
        assert (sparse.is_sparse(path), sparse.data_regions(path)) == (False, b"\1" * 4)


def test_thin_snapshot_of_an_external_origin_has_no_holes() -> None:
    sh(f"{POOL} --zero y; lvcreate --size 4M --name base --permission r --activate n --zero n my-vg")
    sh("lvcreate --snapshot --thinpool pool --name web my-vg/base")
    assert (sparse.is_sparse(LV), sparse.data_regions(LV)) == (False, b"\1" * 4)
