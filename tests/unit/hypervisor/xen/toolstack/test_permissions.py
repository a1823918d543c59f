"""A primary cannot make the secondary execute or write anything as root without its administrator's permission."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

from checkpointd.hypervisor.xen.toolstack.permissions import privileged_settings, require_allowed
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.xl_configs import xl_config

HVM = "b_info/type.hvm"


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("hvm", {}),
        ("pvh", {}),
        ("pvh", {"nics/0/script": "/etc/xen/scripts/vif-openvswitch", "nics/0/bridge": "ovs0.10:20"}),
        ("pvh", {"nics/0/script": "fast-vif-bridge", "b_info/bootloader": "/usr/lib/xen-4.17/bin/pygrub"}),
        ("hvm", {"b_info/device_model": "/usr/libexec/xen-qemu-system-i386", "b_info/extra": []}),
        ("hvm", {f"{HVM}/gfx_passthru": "False", "disks/0/colo_enable": "False", "b_info/kernel": "/boot/vmlinuz"}),
    ],
)
def test_usual_configuration_needs_no_permission(name: str, changes: dict[str, Any]) -> None:
    assert list(privileged_settings(xl_config(name, changes))) == []


def test_privileged_configuration_names_each_setting() -> None:
    assert set(privileged_settings(xl_config("privileged"))) == {
        "device_model_override=/opt/qemu/bin/qemu",
        "device_model_args=-object x",
        "device_model_args=-foo",
        'ioports={"first": 760, "number": 1}',
        "vnclisten=unix:/etc/x",
        "usbdevice=disk:/dev/sda",
        "serial=file:/etc/shadow",
        "disk=/dev/sda",
        "script=/tmp/x",
        "script=../../../tmp/x",
        "p9=/",
        "channel=/run/agent.sock",
    }


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("nics/0/script", "/etc/xen/scripts/../../../tmp/vif-x"),
        ("nics/0/script", "launch-xenstore"),
        ("nics/0/script", "vif-common.sh"),
        ("nics/0/script", "vif-bridge\n"),
        ("nics/0/model", "e1000,romfile=x"),
        ("nics/0/ifname", "a,script=x"),
        ("nics/0/bridge", "br0 down"),
        ("disks/0/script", "/tmp/block-checkpointd"),
        ("disks/1/pdev_path", "/srv/a,readonly=off"),
        ("disks/1/pdev_path", "nbd:host:10809"),
        ("disks/1/readwrite", 1),
        ("disks/1/active_disk", "x"),
        ("b_info/bootloader", "sh"),
        ("b_info/bootloader_args", ["--output=/etc/passwd"]),
        ("b_info/device_model", "/usr/lib/xen/../../../tmp/bin/qemu-system-i386"),
        ("b_info/type.pv", {"bootloader": "/bin/sh"}),
        ("b_info/field_of_a_later_release", "/tmp/x"),
        (f"{HVM}/serial", "file:relative"),
        (f"{HVM}/vnc/listen", "unix:relative"),
        (f"{HVM}/spice/passwd", "x,unix=on"),
        ("c_info/name", "../x"),
        ("c_info/xsdata", {"console": "x"}),
        ("pcidevs", [{"bus": 1}]),
    ],
)
def test_privileged_setting_is_refused_until_the_printed_patterns_are_allowed(path: str, value: object) -> None:
    config = xl_config("hvm", {path: value})
    with pytest.raises(HypervisorError, match="allow-guest-settings") as refusal:
        require_allowed(config, ())
    require_allowed(config, shlex.split(str(refusal.value).partition("restart it: ")[2]))
    require_allowed(config, ["*"])


@pytest.mark.parametrize("file", ["/var/log/xen/../../../etc/shadow", "/var/log/xen/a,path=/etc/shadow", "/etc/shadow"])
def test_wildcard_does_not_reach_outside_its_directory(file: str) -> None:
    allowed = ["serial=file:/var/log/xen/*"]
    require_allowed(xl_config("hvm", {f"{HVM}/serial": "file:/var/log/xen/web.log"}), allowed)
    with pytest.raises(HypervisorError):
        require_allowed(xl_config("hvm", {f"{HVM}/serial": f"file:{file}"}), allowed)


def test_writable_disk_that_the_session_does_not_replicate_needs_permission() -> None:
    require_allowed(xl_config("pvh"), (), {"xvda"})
    with pytest.raises(HypervisorError, match="disk=/dev/vg/db"):
        require_allowed(xl_config("pvh"), (), {})
    twin = {"disks/1/vdev": "hda", "disks/1/script": "block-checkpointd"}
    with pytest.raises(HypervisorError, match="disk=/dev/vg/web"):
        require_allowed(xl_config("hvm", twin), (), {"hda"})


@pytest.mark.parametrize(
    "text",
    [
        '{"b_info": {"device_model": "/tmp/x", "device_model": null}}',
        '{"b_info": {"bootloader\\u0000": "sh"}}',
        '{/* yajl accepts comments */ "b_info": {}}',
        "[]",
        "[" * 100_000,
    ],
    ids=["repeated key", "NUL in a key", "comment", "no object", "deep"],
)
def test_json_that_libxl_may_read_differently_is_refused(text: str) -> None:
    with pytest.raises(HypervisorError, match="not valid libxl JSON"):
        require_allowed(text, ["*"])
