"""The configuration of a drill's copy."""

from __future__ import annotations

import json
from typing import Any

import pytest

from checkpointd.hypervisor.xen.drill.config import copy_config, require_isolable
from checkpointd.util.errors import UnsupportedGuestError
from tests.support.fakes.xl_configs import xl_config

COPY = "d2111c09-7e35-8b6a-0000-000100020003"
GUEST = xl_config(
    "hvm",
    {
        "c_info/domid": 4711,
        "nics/0/ifname": "web0",
        "nics/0/script": "vif-route",
        "nics/0/backend_domname": "netdom",
        "b_info/type.hvm/serial": "file:/var/log/one",
        "b_info/type.hvm/serial_list": ["none", "file:/var/log/two"],
        "b_info/type.hvm/spice": {"enable": "True", "host": "192.0.2.1", "port": 6000, "tls_port": 6001},
        "vfbs": [{"vnc": {"listen": "unix:/run/vnc"}}],
        "on_crash": "coredump_restart",
    },
)


def test_copy_names_no_resource_of_the_guest() -> None:
    require_isolable(GUEST)
    text = copy_config(GUEST, "copy", COPY, 40000)
    identity, network = ("web", "6f1c1bd4", "4711"), ("br0", "vif-route", "netdom", "10.0.0.1")
    for own in (*identity, *network, "/dev/vg", "/var/log", "192.0.2.1", "6000", "6001", "/run/vnc", "restart"):
        assert own in GUEST
        assert own not in text


def test_copy_keeps_the_hardware_and_overrides_the_defaults_of_libxl() -> None:
    copy = json.loads(copy_config(GUEST, "copy", COPY, 40000))
    hvm, (nic,) = copy["b_info"]["type.hvm"], copy["nics"]
    assert (nic["model"], nic["mac"], nic["script"]) == ("e1000", "00:16:3e:00:00:01", "/bin/true")
    assert [disk["pdev_path"] for disk in copy["disks"]] == [f"/dev/mapper/ckpt-{COPY}-hda", "/srv/xen/debian.iso", ""]
    assert (hvm["serial_list"], hvm["spice"]["enable"], hvm["vnc"]["enable"]) == (["none", "pty"], "True", "False")
    assert copy["on_poweroff"] == copy["on_watchdog"] == copy["on_soft_reset"] == "preserve"


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"disks/0/script": "block"}, "hda is writable but not replicated"),
        ({"disks/1/script": "block-iscsi"}, "would run block-iscsi for disk hdc"),
        ({"b_info/extra": ["-netdev", "bridge,br=br0"]}, "device_model_args"),
    ],
)
def test_guest_that_cannot_be_isolated_is_refused(changes: dict[str, Any], cause: str) -> None:
    with pytest.raises(UnsupportedGuestError, match=cause):
        require_isolable(xl_config("hvm", changes))
