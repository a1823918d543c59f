"""Configurations of a virtio guest that differ from the devices of its QEMU."""

from __future__ import annotations

import json
from typing import Any

import pytest

from checkpointd.hypervisor.xen.devices.virtio_config import changed_devices
from checkpointd.hypervisor.xen.toolstack import eligibility
from checkpointd.hypervisor.xen.toolstack.xl import XlConfig
from tests.support.fakes.xl_configs import disk, virtio_config

CD = disk("hdc", script=None, readwrite=0, is_cdrom=1)
ROOT, SCRATCH, IMAGE = disk("hda"), disk("xvdb", script=None), disk("sdp", script=None, readwrite=0)
ARGUMENTS = (
    *("-device", "virtio-net,id=nic0,netdev=net0,mac=00:16:3e:00:00:01"),
    *("-drive", "file=/dev/dm-1,if=none,id=disk0,format=raw,cache=writeback"),
    *("-drive", "file=/dev/vg/xvdb,if=none,id=disk1,format=raw,cache=writeback"),
    *("-drive", "if=none,readonly=on,id=ide-5632,file=/dev/vg/hdc,format=raw"),
    *("-drive", "file=/dev/vg/sdp,id=scsi0-hd15,format=raw,if=none,readonly=on,cache=writeback"),
)


def test_each_kind_of_disk_is_accepted() -> None:
    assert not eligibility.problems(XlConfig.of(virtio_config({"disks": [ROOT, SCRATCH, IMAGE, CD, disk("sdc")]})))


def test_default_firmware_is_accepted_by_its_name() -> None:
    assert not eligibility.problems(XlConfig.of(virtio_config({"b_info/type.hvm/bios": "seabios"})))


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        *(({"disks/0/vdev": name}, f"disk {name}") for name in ("xvde", "xvdaa", "xvda1", "sdq", "51712")),
        ({"disks/0/readwrite": 0}, "disk xvda"),
        ({"disks": [disk("xvda"), disk("sda")]}, "xvda and sda"),
        ({"disks": [disk("xvda"), disk("hda")]}, "xvda and hda"),
        ({"disks": [CD | {"vdev": "sde"}]}, "CD drive sde"),
        ({"nics/0/nictype": "vif"}, "type=vif"),
        *(({"nics/0/model": model}, "model=") for model in (None, "virtio", "virtio-net,mq=on")),
        ({"c_info/type": "pvh"}, 'type="hvm"'),
        ({"b_info/type.hvm": {}}, "xen_platform_pci"),
        ({"b_info/type.hvm/hdtype": "ahci"}, "hdtype"),
        *(({"b_info/type.hvm/bios": name}, "only SeaBIOS") for name in ("ovmf", "rombios")),
        ({"b_info/extra": ["-device", "ich9-ahci"]}, "device_model_args"),
        ({"b_info/extra_hvm": ["-global", "virtio-scsi-device.packed=on"]}, "device_model_args"),
        ({"b_info/device_model": "/usr/local/bin/qemu-checkpointd"}, "device_model_override"),
    ],
)
def test_setting_is_refused_only_for_a_virtio_guest(changes: dict[str, Any], remedy: str) -> None:
    (problem,) = eligibility.problems(XlConfig.of(virtio_config(changes)))
    assert remedy in problem.hint
    assert not eligibility.problems(XlConfig.of(virtio_config(changes | {"b_info/device_model": None})))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"disks": [SCRATCH, IMAGE]}, ["xvda"]),
        ({"disks": [ROOT, IMAGE]}, ["xvdb"]),  # the guest still writes to it
        ({"disks": [ROOT, disk("xvdb"), IMAGE]}, ["xvdb"]),  # and bypasses the replicated device
        ({"disks": [ROOT, disk("sdb", script=None, readwrite=0), IMAGE]}, ["sdb", "xvdb"]),
        ({"disks": [ROOT, SCRATCH]}, ["sdp"]),
        ({"disks": [ROOT, SCRATCH, IMAGE | {"readwrite": 1}]}, ["sdp"]),
        ({"disks": [ROOT, SCRATCH, IMAGE, disk("sde")]}, ["sde"]),
        ({"nics/0/devid": 1}, ["vif0", "vif1"]),
    ],
)
def test_attached_and_detached_devices_are_found(changes: dict[str, Any], expected: list[str]) -> None:
    config = json.loads(virtio_config({"disks": [ROOT, SCRATCH, IMAGE, CD]} | changes))
    assert changed_devices(config, ARGUMENTS, {"/dev/dm-1", "/dev/dm-2"}) == expected
