"""A guest's configuration makes a host execute, read or write only what its administrator has allowed."""

from __future__ import annotations

import re
import shlex
import tomllib
from typing import Any

import pytest

from checkpointd.hypervisor.base import AllowLists
from checkpointd.hypervisor.xen.toolstack.permissions import privileged_settings, require_allowed
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.xl_configs import xl_config

HVM = "b_info/type.hvm"


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("hvm", {}),
        ("pvh", {}),
        ("pvh", {"b_info/bootloader": "pygrub", "b_info/kernel": "/in/the/guest"}),
        ("pvh", {"c_info/type": "pv", "b_info/bootloader": "pygrub", "b_info/kernel": "/in/the/guest"}),
        ("pvh", {"b_info/bootloader": None, "b_info/kernel": "/usr/lib/grub-xen/grub-i386-xen_pvh.bin"}),
        ("pvh", {"b_info/type.pvh": {"pvshim_path": "/usr/lib/xen-4.20/boot/xen-shim"}}),
        ("hvm", {f"{HVM}/system_firmware": "/usr/share/ovmf/OVMF.fd", "b_info/ramdisk": "/srv/xen/web/initrd.img"}),
        ("pvh", {"nics/0/script": "/etc/xen/scripts/vif-openvswitch", "nics/0/bridge": "ovs0.10:20"}),
        ("pvh", {"nics/0/script": "fast-vif-bridge", "b_info/bootloader": "/usr/lib/xen-4.17/bin/pygrub"}),
        ("hvm", {"b_info/device_model": "/usr/libexec/xen-qemu-system-i386", "b_info/extra": []}),
        ("hvm", {f"{HVM}/gfx_passthru": "False", "disks/0/colo_enable": "False", "b_info/kernel": "/boot/vmlinuz"}),
    ],
)
def test_usual_configuration_needs_no_permission(name: str, changes: dict[str, Any]) -> None:
    require_allowed(xl_config(name, changes), AllowLists())


def test_privileged_configuration_names_each_setting() -> None:
    assert set(map(str, privileged_settings(xl_config("privileged")))) == {
        "device_model_override=/opt/qemu/bin/qemu",
        "device_model_args=-object x",
        "device_model_args=-foo",
        'ioports={"first": 760, "number": 1}',
        "vnclisten=unix:/etc/x",
        "usbdevice=disk:/dev/sda",
        "serial=file:/etc/shadow",
        "disk=/dev/sda",
        "disk=/dev/sdb",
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
        ("disks/0/pdev_path", "/dev/nvme0n1"),
        ("disks/0/pdev_path", '/etc/profile.d/a "b".sh'),
        ("disks/1/pdev_path", "/var/lib/checkpointd/keys/host.key_secret"),
        ("disks/1/pdev_path", "/boot/vmlinuz"),
        ("disks/1/pdev_path", "swapfile"),
        ("disks/1/pdev_path", "lvm"),
        ("disks/1/format", "qcow2"),
        ("b_info/kernel", "/usr/lib/grub-xen/../../../etc/shadow"),
        ("b_info/ramdisk", "/boot/initrd.img"),
        ("b_info/stubdomain_ramdisk", "swapfile"),
        ("b_info", {"bootloader": "pygrub", "ramdisk": "/etc/shadow"}),
        *((f"{HVM}/{kind}firmware", "/etc/shadow") for kind in ("", "system_", "acpi_", "smbios_")),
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
def test_privileged_setting_is_refused_until_the_printed_lines_are_added(path: str, value: object) -> None:
    config = xl_config("hvm", {path: value})
    with pytest.raises(HypervisorError) as refusal:
        require_allowed(config, AllowLists())
    lines = tomllib.loads("\n".join(re.findall("`([a-z-]+ = .*?)`", str(refusal.value))))
    assert "storage-paths" not in lines or path.endswith("pdev_path"), "a guest could write to that file"
    fields = {"allow-guest-settings": "settings", "storage-paths": "storage"}
    require_allowed(config, AllowLists(**{fields[key]: tuple(shlex.split(text)) for key, text in lines.items()}))
    require_allowed(config, AllowLists(("*",)))


@pytest.mark.parametrize("bootloader", [None, 1, ["pygrub"]])
def test_bootloader_that_libxl_ignores_does_not_exempt_the_ramdisk(bootloader: object) -> None:
    with pytest.raises(HypervisorError, match="ramdisk=/etc/shadow"):
        require_allowed(
            xl_config("pvh", {"b_info": {"bootloader": bootloader, "ramdisk": "/etc/shadow"}}), AllowLists()
        )


@pytest.mark.parametrize("file", ["/var/log/xen/../../../etc/shadow", "/var/log/xen/a,path=/etc/shadow", "/etc/shadow"])
def test_wildcard_does_not_reach_outside_its_directory(file: str) -> None:
    allowed = AllowLists(("serial=file:/var/log/xen/*",))
    require_allowed(xl_config("hvm", {f"{HVM}/serial": "file:/var/log/xen/web.log"}), allowed)
    with pytest.raises(HypervisorError):
        require_allowed(xl_config("hvm", {f"{HVM}/serial": f"file:{file}"}), allowed)


def test_writable_disk_that_the_session_does_not_replicate_needs_permission() -> None:
    require_allowed(xl_config("pvh"), AllowLists(), {"xvda"})
    with pytest.raises(HypervisorError, match="disk=/dev/vg/db"):
        require_allowed(xl_config("pvh"), AllowLists(), {})
    twin = {"disks/1/vdev": "hda", "disks/1/script": "block-checkpointd"}
    with pytest.raises(HypervisorError, match="disk=/dev/vg/web"):
        require_allowed(xl_config("hvm", twin), AllowLists(), {"hda"})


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
        require_allowed(text, AllowLists(("*",)))
