"""A guest's replicated disks are found in its configuration, and incompatible volumes are refused."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from checkpointd.devices.block import shared_storage
from checkpointd.hypervisor.xen.devices import disk_config
from checkpointd.hypervisor.xen.preflight import missing_modules
from checkpointd.util.errors import HypervisorError

MIB = 1 << 20


def config(*disks: dict[str, Any]) -> str:
    """Return the `xl list -l` output of a guest with these disks."""
    return json.dumps({"c_info": {"type": "pvh"}, "disks": disks})


def disk(vdev: str, path: Path | str, script: str | None = "block-checkpointd") -> dict[str, Any]:
    return {"pdev_path": str(path), "vdev": vdev, "format": "raw", "readwrite": 1} | (
        {} if script is None else {"script": script}
    )


@pytest.fixture
def image(tmp_path: Path) -> Path:
    made = tmp_path / "web.img"
    made.touch()
    os.truncate(made, 8 * MIB + 100)
    return made


def test_paths_of_lists_only_disks_with_the_checkpointd_script() -> None:
    text = config(
        disk("xvdb", "/dev/vg/b"),
        disk("xvda", "/dev/vg/a", "/etc/xen/scripts/block-checkpointd"),
        disk("xvdc", "/dev/vg/c", None),
        disk("xvdd", "/dev/vg/d", "block-iscsi"),
    )
    assert disk_config.paths_of(text) == {"xvdb": Path("/dev/vg/b"), "xvda": Path("/dev/vg/a")}
    assert disk_config.paths_of('{"c_info": {}}') == {}


def test_measure_raw_file_rounds_down_to_sectors(image: Path) -> None:
    assert disk_config.measure(image) == disk_config.VolumeInfo(8 * MIB, 512, "")


def test_render_and_parse_keep_the_order_of_disks(image: Path) -> None:
    text = config(disk("xvdb", image), disk("xvda", image))
    there = disk_config.parse(disk_config.render(disk_config.measure_all("uuid", text)))
    assert [*there] == ["xvdb", "xvda"]
    assert disk_config.find_replica_volumes(text, there) == {"xvdb": image, "xvda": image}


@pytest.mark.parametrize(
    ("theirs", "fault"),
    [
        (disk_config.VolumeInfo(8 * MIB, 512, ""), ""),
        (disk_config.VolumeInfo(8 * MIB, 4096, ""), "sectors of 512 bytes"),
        (disk_config.VolumeInfo(7 * MIB, 512, ""), ""),
        (disk_config.VolumeInfo(9 * MIB, 512, ""), "needs 9437184. Grow it"),
        (disk_config.VolumeInfo(8 * MIB, 256, ""), "sectors of 512 bytes"),
    ],
)
def test_incompatible_volume_is_refused_with_a_hint(image: Path, theirs: disk_config.VolumeInfo, fault: str) -> None:
    text = config(disk("xvda", image))
    if not fault:
        assert disk_config.find_replica_volumes(text, {"xvda": theirs}) == {"xvda": image}
        return
    with pytest.raises(HypervisorError, match=fault):
        disk_config.find_replica_volumes(text, {"xvda": theirs})


def test_all_volume_problems_are_reported_together(image: Path) -> None:
    text = config(disk("xvda", "/nonexistent/a"), disk("xvdb", image))
    wanted = {name: disk_config.VolumeInfo(9 * MIB, 512, "") for name in ("xvda", "xvdb", "xvdc")}
    with pytest.raises(HypervisorError) as refusal:
        disk_config.find_replica_volumes(text, wanted)
    assert all(part in str(refusal.value) for part in ("9437184 bytes", "Grow it", "no disk xvdc"))
    with pytest.raises(HypervisorError, match="Cannot access /nonexistent/a, the guest's disk xvda"):
        disk_config.measure_all("uuid", text)


def test_parse_unknown_format_is_refused() -> None:
    with pytest.raises(HypervisorError, match="Cannot parse the primary's description"):
        disk_config.parse('{"xvda": 5}')


# -------------------------------------------------------------------- networked storage


def mounted(root: Path, *lines: str) -> None:
    (root / "proc/self").mkdir(parents=True, exist_ok=True)
    (root / "proc/self/mountinfo").write_text("".join(f"{line}\n" for line in lines))


def test_image_on_shared_file_system_is_refused(image: Path, tmp_path: Path) -> None:
    device = os.stat(image).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    mounted(tmp_path, f"25 1 {number} / {tmp_path} rw,relatime shared:1 - nfs4 nas:/srv/xen rw")
    found = shared_storage.network_name(image, tmp_path)
    assert found == "nfs4 nas:/srv/xen/web.img"
    text = config(disk("xvda", image))
    with pytest.raises(HypervisorError, match="same storage on both hosts"):
        disk_config.find_replica_volumes(text, {"xvda": disk_config.VolumeInfo(8 * MIB, 512, found)}, tmp_path)
    other = disk_config.VolumeInfo(8 * MIB, 512, "nfs4 nas:/srv/another/web.img")
    assert disk_config.find_replica_volumes(text, {"xvda": other}, tmp_path) == {"xvda": image}
    mounted(tmp_path, f"25 1 {number} / / rw - ext4 /dev/sda1 rw")
    assert shared_storage.network_name(image, tmp_path) == ""


class Sysfs:
    """A fake of the block devices in /sys."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "sys/dev/block").mkdir(parents=True)

    def device(self, number: str, place: str, **files: str) -> Path:
        made = self.root / "sys/devices" / place
        made.mkdir(parents=True)
        for name, content in {"dev": number, **files}.items():
            (made / name.replace("__", "/")).parent.mkdir(exist_ok=True)
            (made / name.replace("__", "/")).write_text(f"{content}\n")
        (self.root / "sys/dev/block" / number).symlink_to(made)
        return made

    def name(self, number: str) -> str:
        return shared_storage._of_device(number, self.root)


def test_network_name_of_block_device_follows_the_devices_below_it(tmp_path: Path) -> None:
    sysfs = Sysfs(tmp_path)
    local = sysfs.device("8:0", "pci0/ata1/host0/target0/0/block/sda", device__wwid="naa.1")
    remote = sysfs.device("8:16", "platform/host3/session1/target3/0/block/sdb", device__wwid="naa.2")
    sysfs.device("8:17", "platform/host3/session1/target3/0/block/sdb/sdb1", partition="1")
    sysfs.device("251:0", "rbd/0/block/rbd0")
    image = tmp_path / "sys/bus/rbd/devices/0"
    image.mkdir(parents=True)
    for name, content in {"cluster_fsid": "f5", "pool": "xen", "name": "web"}.items():
        (image / name).write_text(content)
    for number, below in (("253:0", local), ("253:1", remote)):
        volume = sysfs.device(number, f"virtual/block/dm-{number[-1]}", dm__uuid=f"LVM-{number[-1]}")
        (volume / "slaves").mkdir()
        (volume / "slaves" / below.name).symlink_to(below)
    assert sysfs.name("8:0") == sysfs.name("253:0") == "", "cloned hosts have the same serial numbers"
    assert sysfs.name("8:16") == "SCSI disk naa.2"
    assert sysfs.name("8:17") == "SCSI disk naa.2 partition 1"
    assert sysfs.name("253:1") == "SCSI disk naa.2 LVM-1"
    assert sysfs.name("251:0") == "RBD f5/xen/web"


def test_physical_devices_are_the_disks_below_all_layers(image: Path, tmp_path: Path) -> None:
    sysfs, number = Sysfs(tmp_path), f"{os.major(image.stat().st_dev)}:{os.minor(image.stat().st_dev)}"
    assert shared_storage.physical_devices(image, tmp_path) == {number}, "a file system without a block device"
    sysfs.device("900:0", "pci0/block/sda")
    members = sysfs.device("900:1", "pci0/block/sda/sda1", partition="1"), sysfs.device("900:16", "pci0/block/sdb")
    raid = sysfs.device("901:0", "virtual/block/md0")
    for device, below in ((raid, members), (sysfs.device(number, "virtual/block/dm-0"), [raid])):
        (device / "slaves").mkdir()
        for each in below:
            (device / "slaves" / each.name).symlink_to(each)
    assert shared_storage.physical_devices(image, tmp_path) == {"sda", "sdb"}


def test_missing_modules_accepts_loaded_and_installed_modules(tmp_path: Path) -> None:
    assert missing_modules(tmp_path) == ("dm-mirror", "nbd")
    (tmp_path / "sys/module/dm_mirror").mkdir(parents=True)
    assert missing_modules(tmp_path) == ("nbd",)
    installed = tmp_path / "lib/modules" / os.uname().release
    installed.mkdir(parents=True)
    (installed / "modules.dep").write_text("kernel/drivers/block/nbd.ko.xz:\n")
    assert missing_modules(tmp_path) == ()
