"""Virtio devices in QEMU: a disk that grows, and devices that xl has detached."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.devices import virtio
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.libxen import DOMID
from tests.support.rigs import device_model

ARGUMENTS = (
    *("-device", "virtio-net,id=nic0,netdev=net0,mac=00:16:3e:00:00:01"),
    *("-device", "virtio-net-pci,id=nic1,netdev=net1,mac=00:16:3e:00:00:02"),
    *("-drive", "file=/dev/dm-1,if=none,id=disk0,format=raw"),
    *("-drive", "file=/dev/dm-12,id=scsi0-hd1,format=raw,if=none"),
    *("-drive", "file=/srv/data.img,if=none,id=disk2,format=raw"),
)


@pytest.mark.parametrize(
    ("disks", "nics", "expected"),
    [("ab", [0, 1], []), ("abd", [0, 1, 2], []), ("ad", [0, 1], ["xvdb"]), ("ab", [1, 2], ["vif0"])],
)
def test_detached_lists_devices_that_only_qemu_has(disks: str, nics: list[int], expected: list[str]) -> None:
    config = {"disks": [{"vdev": f"xvd{each}"} for each in disks], "nics": [{"devid": each} for each in nics]}
    devices = {"/dev/dm-1": "xvda", "/dev/dm-12": "xvdb", "/dev/dm-3": "xvdd"}
    assert virtio.detached(ARGUMENTS, json.dumps(config), devices) == expected


@pytest.mark.slow  # only that tier installs the device model
@pytest.mark.skipif(bool(device_model.missing()), reason=device_model.missing())
def test_set_disk_sizes_changes_only_the_given_disks(tmp_path: Path) -> None:
    volumes, arguments = [tmp_path / "a", tmp_path / "b"], ["-device", "ide-cd"]
    for volume in volumes:
        volume.write_bytes(bytes(4096))
        arguments += ["-drive", f"file={volume},if=none,id={volume.name},format=raw"]
        arguments += ["-device", f"virtio-blk-pci,drive={volume.name}"]
    qemu, monitor = device_model.DeviceModel(tmp_path, arguments), tmp_path / f"qmp-libxl-{DOMID}"
    try:
        for volume in volumes:
            os.truncate(volume, 8192)
        virtio.set_disk_sizes(monitor, {str(volumes[1]): 8192})
        drives = (each for each in qemu.ask("query-block") if "inserted" in each)
        assert {each["device"]: each["inserted"]["image"]["virtual-size"] for each in drives} == {"a": 4096, "b": 8192}
        with pytest.raises(HypervisorError, match="Parameter 'size'"):
            virtio.set_disk_sizes(monitor, {str(volumes[1]): -1})
    finally:
        qemu.kill()
    with pytest.raises(HypervisorError, match="may still see the old sizes"):
        virtio.set_disk_sizes(monitor, {})
