"""The edits of `protect --restart` to a guest's file."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from checkpointd.hypervisor.xen.toolstack import conversion, eligibility, xl
from tests.support.fakes.xl_configs import xl_config

MAC = "00:16:3e:00:00:02"
XEN_TOOLS = """\
#  Kernel + memory size
bootloader = 'pygrub'  # was: kernel = '/boot/vmlinuz'
memory      = '256'; maxmem = '512'
root        = '/dev/xvda2 ro'
disk        = [
                  'phy:/dev/vg/web-disk,xvda2,w',  # 'root' ]
                  'phy:/dev/vg/web-swap,xvda1,w',
                  '/srv/xen/tools.iso,,xvdc,cdrom',
              ]
name        = 'web # type = "pv"'
vif         = [ '' ]
"""
GRUB = b"GRUB".rjust(400).ljust(510) + b"\x55\xaa"


def disk(vdev: str, path: str = "/dev/vg/web", **changes: object) -> dict[str, object]:
    return {"vdev": vdev, "pdev_path": path, "format": "raw", "readwrite": 1, **changes}


def config(kind: str, *disks: dict[str, object], **build: object) -> dict[str, Any]:
    return {
        "c_info": {"type": kind},
        "b_info": {"max_memkb": 1 << 18, **build},
        "disks": [*disks],
        "nics": [{"devid": 0, "mac": MAC}],
    }


def converted(text: str, parsed: dict[str, Any], *, virtio: bool = False) -> str:
    return conversion.edit(text, conversion.needed(text, parsed, virtio=virtio))


def test_file_of_xen_tools_keeps_its_comments_and_other_settings() -> None:
    disks = disk("xvda2", "/dev/vg/web-disk"), disk("xvda1", "/dev/vg/web-swap"), disk("xvdc", is_cdrom=1, readwrite=0)
    replicated = '"format=raw,vdev=xvda{},access=rw,script=block-checkpointd,target=/dev/vg/web-{}"'.format
    assert converted(XEN_TOOLS, config("pv", *disks, target_memkb=1 << 17)).splitlines() == [
        *XEN_TOOLS.splitlines()[:2],
        "memory      = '256'; ",
        "root        = '/dev/xvda2 ro'",
        "disk        = [",
        f"                  {replicated(2, 'disk')},  # 'root' ]",
        f"                  {replicated(1, 'swap')},",
        "                  '/srv/xen/tools.iso,,xvdc,cdrom',",
        "              ]",
        "name        = 'web # type = \"pv\"'",
        f"vif         = [ 'mac={MAC}' ]",
        'type = "pvh"',
    ]


def test_mirrored_pv_guest_needs_only_the_hotplug_script_and_a_fixed_mac_address() -> None:
    parsed = config("pv", disk("xvda2"), disk("xvda1"), disk("xvdc", readwrite=0), target_memkb=1 << 17)
    parsed["b_info"]["kernel"] = "/usr/lib/grub-xen/grub-x86_64-xen.bin"
    assert conversion.needed(XEN_TOOLS, parsed, virtio=False, memory=False).keys() == {"disk", "vif"}


def test_edit_replaces_every_assignment_of_a_setting() -> None:
    text = "extra = 'a'\nextra += ' b'\ntype='pv'\ntype='pv'"
    assert conversion.values_in(conversion.edit(text, {"extra": None, "type": '"hvm"'})) == {"type": '"hvm"'}


@pytest.mark.parametrize(
    "changes", [{"format": "qcow2"}, {"script": "block-drbd"}, {"backend_domname": "storage"}, {"colo_enable": "True"}]
)
def test_disk_that_cannot_be_replicated_is_not_declared_raw(changes: dict[str, Any]) -> None:
    assert not conversion.needed("disk = ['any']", config("pvh", disk("xvda", **changes)), virtio=False)


def test_virtio_guest_gets_names_and_models_that_reach_qemu() -> None:
    text = f"builder='hvm'\nusbdevice='tablet'\nvif=['mac={MAC}, model=e1000,type=ioemu']\ndisk=['a', 'b', 'c']"
    text += "\nusbversion=2"
    parsed = config("hvm", disk("hda"), disk("xvde"), disk("xvdb", readwrite=0))
    values = conversion.values_in(converted(text, parsed, virtio=True))
    assert not {"builder", "usbdevice", "usbversion"} & values.keys()
    assert values["vif"] == f"['mac={MAC},model=virtio-net']"
    assert [each.split(",")[1] for each in json.loads(values["disk"])] == ["vdev=hda", "vdev=sde", "vdev=sdb"]


@pytest.mark.parametrize(
    ("kernel", "setting"),
    [
        ("/usr/lib/grub-xen/grub-x86_64-xen.bin", 'kernel="/usr/lib/grub-xen/grub-i386-xen_pvh.bin"'),
        ("/usr/local/lib/grub-xen/grub-i386-xen.bin", 'kernel="/usr/local/lib/grub-xen/grub-i386-xen_pvh.bin"'),
        ("/usr/lib/xen-4.17/boot/pvgrub64.bin", 'kernel="/usr/lib/grub-xen/grub-i386-xen_pvh.bin"'),
        ("/usr/lib/xen/boot/pv-grub-x86_64.gz", 'bootloader="pygrub"'),
    ],
)
@pytest.mark.parametrize("kind", ["pv", "pvh"])
def test_grub_for_pv_is_replaced_in_the_advice_and_in_the_file(kind: str, kernel: str, setting: str) -> None:
    changes = {"c_info/type": kind, "b_info/kernel": kernel}
    (problem,) = eligibility.problems(xl.XlConfig.of(xl_config("pvh", changes)))
    assert setting in problem.hint
    values = conversion.values_in(converted(f"type='{kind}'; kernel='{kernel}'", config(kind, kernel=kernel)))
    assert [f"{name}={value}" for name, value in values.items() if name != "type"] == [setting]


def test_shim_keeps_the_grub_for_pv() -> None:
    changes = {"b_info/kernel": "/usr/lib/grub-xen/grub-x86_64-xen.bin", "b_info/type.pvh": {"pvshim": "True"}}
    assert not eligibility.problems(xl.XlConfig.of(xl_config("pvh", changes)))


@pytest.mark.parametrize(("value", "keeps"), [("1", True), ("'1'", True), ("0", False), ('"0"', False)])
def test_shim_in_the_file_of_a_pv_guest_keeps_the_grub_for_pv(value: str, *, keeps: bool) -> None:
    """xl ignores the setting until the type is PVH."""
    parsed = config("pv", kernel="/usr/lib/grub-xen/grub-x86_64-xen.bin")
    assert ("kernel" not in conversion.needed(f"pvshim = {value}", parsed, virtio=False)) == keeps


@pytest.mark.parametrize(
    ("parsed", "sector", "obstacle"),
    [
        (config("pv", disk("xvda2"), disk("xvda1")), GRUB, "partitions as disks (xvda1, xvda2)"),
        (config("pvh", disk("xvdb"), disk("xvda")), bytes(512), "xvda has no partition table"),
        (config("pvh"), b"", "network"),
        (config("pvh", disk("xvda"), cmdline="root=/dev/nfs nfsroot=192.0.2.9:/web"), GRUB, "network"),
        (config("hvm", disk("xvda"), **{"type.hvm": {"boot": "nc"}}), GRUB, "network"),
        (config("hvm", disk("xvda"), **{"type.hvm": {"bios": "ovmf"}}), GRUB, "UEFI"),
    ],
)
def test_guest_that_cannot_boot_with_virtio_is_detected(parsed: dict[str, Any], sector: bytes, obstacle: str) -> None:
    (found,) = conversion.virtio_obstacles(parsed, sector)
    assert obstacle in found


def test_devices_that_are_added_to_a_list_are_all_kept() -> None:
    text = "disk = ['x']\ndisk = ['a' # first\n]\ndisk += ['b']\nvif = ['bridge=a']\nvif += ['bridge=b']"
    parsed = config("pvh", disk("xvda", "/a"), disk("xvdb", "/b", trusted="False"))
    parsed["nics"].append({"devid": 1, "mac": "00:16:3e:00:00:03"})
    assert converted(text, parsed).splitlines() == [
        "disk = ['x']",
        'disk = ["format=raw,vdev=xvda,access=rw,script=block-checkpointd,target=/a" # first',
        "]",
        'disk += ["format=raw,vdev=xvdb,access=rw,script=block-checkpointd,untrusted,target=/b"]',
        f"vif = ['bridge=a,mac={MAC}']",
        "vif += ['bridge=b,mac=00:16:3e:00:00:03']",
    ]


@pytest.mark.parametrize("value", [None, '"x"', "[ 'x' ]", "[ 'x', 'y' ]"])
def test_comments_in_a_list_outlast_any_edit_of_it(value: str | None) -> None:
    text = conversion.edit("a = 1; cpuid = [ # one\n 'b#', # 'two'\n 'c' ]; d = 2 # three", {"cpuid": value})
    assert re.findall(r"# .*", text) == ["# one", "# 'two'", "# three"]
    values = conversion.values_in(text)
    assert re.findall("[xybc]", values.pop("cpuid", "")) == re.findall("[xy]", value or "")
    assert values == {"a": "1", "d": "2"}


@pytest.mark.parametrize(
    ("fields", "option"),
    [
        ({"discard_enable": "False"}, "no-discard"),
        ({"discard_enable": "True"}, "discard"),
        ({"direct_io_safe": True}, "direct-io-safe"),
        ({"backend": "phy"}, "backendtype=phy"),
        ({"trusted": "True"}, "trusted"),
    ],
)
def test_replicated_disk_keeps_its_options(fields: dict[str, Any], option: str) -> None:
    assert f",{option},target=" in converted("disk = ['any']", config("pvh", disk("xvda", **fields)))


@pytest.mark.parametrize(
    ("kind", "virtio", "kept"),
    [("pv", True, ""), ("pvh", True, "hap"), ("hvm", True, "boot hap viridian"), ("pv", False, "boot viridian")],
)
def test_setting_without_an_effect_does_not_get_one_from_the_new_type(kind: str, kept: str, *, virtio: bool) -> None:
    text = "acpi = 0\nboot = 'cd'\nhap = 0\nviridian = 1"
    values = conversion.values_in(converted(text, config(kind), virtio=virtio))
    assert [name for name in conversion.values_in(text) if name in values] == kept.split()


@pytest.mark.parametrize(
    ("vif", "obstacle"),
    [
        ({"rate_bytes_per_interval": 50000}, "has a rate"),
        ({"script": "/etc/xen/scripts/vif-nat"}, "uses vif-nat"),
        ({"ifname": "web-frontend"}, "too long for the interface web-frontend-emu"),
        ({"ifname": "web-backend", "script": "vif-route"}, ""),
    ],
)
def test_vif_that_would_not_work_as_a_tap_is_an_obstacle(vif: dict[str, Any], obstacle: str) -> None:
    found = [*conversion.virtio_obstacles(config("pvh", disk("xvda")) | {"nics": [vif]}, GRUB)]
    assert [obstacle in each for each in found] == [True] * bool(obstacle)


@pytest.mark.parametrize(
    ("order", "image", "boots"), [("dc", "/a.iso", False), ("d", "", False), ("dc", "", True), ("cd", "/a.iso", True)]
)
def test_boot_order_of_a_converted_guest_must_reach_its_disk_first(order: str, image: str, *, boots: bool) -> None:
    parsed = config("hvm", disk("xvda"), disk("xvdc", image, is_cdrom=1), **{"type.hvm": {"boot": order}})
    assert (not [*conversion.virtio_obstacles(parsed, GRUB)]) == boots


def test_grub_for_pvh_replaces_firmware_because_xl_rejects_both() -> None:
    text = converted("firmware = 'pvgrub64'", config("pv", kernel="/usr/lib/xen-4.17/boot/pvgrub64.bin"))
    assert conversion.values_in(text).keys() == {"type", "kernel"}
