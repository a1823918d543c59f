"""Which guest configurations are refused, tested against the output of the real xl.

Each line of xl_configurations.jsonl has an xl.cfg(5) under "cfg", and under "json" what Debian's xl 4.17.5 printed for
it: `xl -N create FILE`. "refused" is a part of the expected reason; "" means that the guest is accepted.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.hypervisor.xen.toolstack.eligibility import memory_problems, outdated_driver, problems, unsupported
from checkpointd.hypervisor.xen.toolstack.xl import XlConfig
from tests.support import DATA
from tests.support.fakes.xl_configs import xl_config

SAMPLES = [json.loads(line) for line in (DATA / "xl_configurations.jsonl").read_bytes().splitlines()]


@pytest.mark.parametrize(
    "changes",
    [
        {"c_info/type": "pv", "b_info/kernel": "/usr/lib/grub-xen/grub-x86_64-xen.bin"},
        {"b_info/nested_hvm": "True"},
        {"b_info/altp2m": "mixed"},
        {"b_info/vnuma_nodes": [{}]},
        {"b_info/vpmu": "True"},
        {"c_info/type": "hvm", "b_info/dm_restrict": "True"},
        {"c_info/type": "hvm", "b_info/max_vcpus": 2, "b_info/avail_vcpus": [0]},
        {"c_info/type": "hvm", "b_info/extra": ["-device", "i6300esb"]},
    ],
)
def test_guest_can_be_mirrored_if_only_its_memory_is_the_obstacle(changes: dict[str, Any]) -> None:
    build = XlConfig.of(xl_config("pvh", changes))
    assert problems(build, memory=False) == []
    assert memory_problems(build) == problems(build) != []


@pytest.mark.parametrize(
    "changes",
    [
        *({kind: [{"devid": 1}]} for kind in ("pcidevs", "p9s", "vtpms", "channels", "usbdevs", "pvcallsifs")),
        {"b_info/device_model_stubdomain": "True"},
        {"b_info/device_model_version": "qemu_xen_traditional"},
        {"b_info/extra": ["-drive", "if=pflash,format=raw,file=/srv/xen/VARS.fd"]},
        {"b_info/extra": ["-device", "i6300esb", "-netdev", "user,id=0"]},
        {"b_info/extra": ["-device", "vfio-pci,host=01:00.0"]},
        {"b_info/kernel": "/usr/lib/grub-xen/grub-x86_64-xen.bin"},
    ],
)
def test_guest_whose_writes_or_output_could_bypass_replication_cannot_be_mirrored(changes: dict[str, Any]) -> None:
    assert problems(XlConfig.of(xl_config("pvh", changes)), memory=False)


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: sample["refused"] or "accepted")
def test_configuration_from_real_xl_is_refused_only_if_unsupported(sample: dict[str, Any]) -> None:
    found = [problem.message for problem in problems(XlConfig.of(json.dumps(sample["json"])))]
    if sample["refused"]:
        assert any(sample["refused"] in why for why in found), (sample["cfg"], found)
    else:
        assert found == [], sample["cfg"]


@pytest.mark.parametrize(("setting", "value"), [("dm_restrict", "True"), ("device_model_user", "qemu")])
def test_unprivileged_qemu_is_refused_if_it_would_have_to_open_a_disk_again(setting: str, value: str) -> None:
    def refused(kind: str, *, readwrite: int = 1, **build: str) -> tuple[str, ...]:
        disks = [{"vdev": "xvda", "readwrite": readwrite}]
        return unsupported({"c_info": {"type": kind}, "b_info": {setting: value, **build}, "disks": disks})

    assert refused("hvm") == (f"{setting} (supported only for a virtio guest)",)
    assert refused("pvh") == refused("hvm", readwrite=0) == refused("hvm", device_model=VIRTIO_DEVICE_MODEL) == ()


def test_spare_vcpus_are_refused_if_their_hotplug_would_change_the_device_model() -> None:
    def refused(kind: str, *online: int) -> tuple[str, ...]:
        return unsupported({"c_info": {"type": kind}, "b_info": {"max_vcpus": 2, "avail_vcpus": [*online]}})

    assert refused("hvm", 0) == ("maxvcpus above vcpus (supported only for a PVH guest)",)
    assert refused("hvm", 0, 1) == refused("pvh", 0) == ()


def test_setting_of_later_release_is_refused_unless_off() -> None:
    def config(value: object) -> dict[str, Any]:
        build = {"b": value, "type.hvm": {"c": value}, "type.pvh": {"d": value}}
        return {"c_info": {"a": value}, "b_info": build, "disks": [{"e": value}], "nics": [{"f": value}], "g": value}

    for enabled in ("True", 1, [{"devid": 0}], "/dev/new"):
        assert unsupported(config(enabled)) == tuple("abcdefg")
    for disabled in ("False", 0, list[str]()):
        assert unsupported(config(disabled)) == ()


def test_driver_name_from_guest_has_no_control_characters() -> None:
    assert outdated_driver(["XENBUS 8.1.0\x1b[2J\n\udcff"]) == "XENBUS 8.1.0[2J"
