"""Edits a guest's xl configuration file so that the guest can be protected (pure).

Only xl interprets the file. Here it is split into its assignments (tools/libs/util/libxlu_cfg_l.l), so that comments
and all other settings stay as they are. Each `config` is libxl's parsed JSON.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeAlias

from checkpointd.hypervisor.xen.devices.disk_config import SCRIPT, is_replicated
from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL, reaches_qemu
from checkpointd.hypervisor.xen.toolstack.eligibility import pvh_boot_loader
from checkpointd.hypervisor.xen.toolstack.xl import vif_script

Settings: TypeAlias = dict[str, str | None]  # values in the syntax of xl.cfg(5); None: the setting is removed

PREPARE: Final = "checkpointd-prepare-virtio"  # the script in deploy/guest
_STRING: Final = r"""'(?:[^'\\\n]|\\.)*'|"(?:[^"\\\n]|\\.)*\""""
_TOKEN: Final = re.compile(rf"#.*|({_STRING})")
_ASSIGNMENT: Final = re.compile(
    rf"""#.*|{_STRING}|([a-z][.\w]*)[ \t]*(\+?)=[ \t]*({_STRING}|\w+|\[(?:{_STRING}|#.*\n|[^][#'"])*])"""
)
_BOOT: Final = ("kernel", "ramdisk", "extra", "cmdline", "root", "bootloader", "bootloader_args")
_NOT_VIRTIO: Final = (
    *("builder", "pvshim", "bios", "firmware", "hdtype", "device_model_args", "device_model_args_hvm"),
    *("vfb", "stdvga", "videoram", "sdl", "spice", "soundhw", "usb", "usbdevice", "usbversion"),  # cause full epochs
    "acpi",  # on by default; only the power button can shut a virtio guest down
)
# Settings without an effect until the type changes, such as a boot order from the guest's installation. xl reads these
# only for an HVM guest (parse_config_data() in tools/xl/xl_parse.c) ...
_ONLY_HVM: Final = (
    *("boot", "firmware_override", "bios_path_override", "smbios", "smbios_firmware", "acpi_firmware", "ms_vm_genid"),
    *("pae", "nx", "apic", "hpet", "vpt_align", "hvm_pirq", "acpi_s3", "acpi_s4", "acpi_laptop_slate", "viridian"),
    *("mmio_hole", "mca_caps", "altp2mhvm", "rdm_mem_boundary", "vendor_device", "vkb_device", "keymap", "nographic"),
    *("gfx_passthru", "spiceusbredirection"),
)
# ... and libxl ignores these for a PV guest.
_NOT_PV: Final = ("acpi", "hap", "oos", "shadow_memory", "nestedhvm", "altp2m")
# The options in xl-disk-configuration(5) that a rewritten disk keeps, by their field and value in libxl's JSON.
_DISK_OPTIONS: Final = {
    ("backend", "phy"): "backendtype=phy",
    ("specification", "xen"): "specification=xen",
    ("direct_io_safe", True): "direct-io-safe",
    ("discard_enable", "True"): "discard",
    ("discard_enable", "False"): "no-discard",
    ("trusted", "True"): "trusted",
    ("trusted", "False"): "untrusted",
}
_DISK_FIELDS: Final = {"pdev_path", "vdev", "format", "script", "readwrite", *(field for field, _ in _DISK_OPTIONS)}
_TAP_SUFFIX: Final = "-emu"  # vif-common.sh appends it to the `vifname` of an emulated NIC
_INTERFACE_MAX: Final = 15  # characters of an interface name in Linux
_VIRTIO: Final = {
    "type": '"hvm"',
    "device_model_override": f'"{VIRTIO_DEVICE_MODEL}"',
    "xen_platform_pci": "0",
    "vga": '"none"',
    "vnc": "0",
    "serial": '"pty"',
}
_BOOT_SIGNATURE: Final = b"\x55\xaa"  # the last bytes of a master boot record
_MARK: Final = b"prepare-virtio"  # the last step of PREPARE writes it there


def values_in(text: str) -> dict[str, str]:
    """Return the unparsed value of each setting in an xl file. As in xl, the last `=` counts, and `+=` extends it."""
    values: dict[str, str] = {}
    for name, extends, value in _ASSIGNMENT.findall(text):
        if name:
            values[name] = values[name][:-1] + value[1:] if extends and name in values else value
    return values


def string_in(values: Mapping[str, str], name: str) -> str:
    """Return the string setting `name` among the result of values_in(), without quotes; "": it is not set."""
    return values.get(name, "")[1:-1]


def _strings(value: str) -> list[str]:
    return [*filter(None, _TOKEN.findall(value))]


def edit(text: str, settings: Settings) -> str:
    """Return the xl file `text` with `settings` applied, and with all of its comments. A list that keeps its length is
    changed element by element. Any other value replaces the setting's first assignment or is appended, and None removes
    the setting.
    """
    given = values_in(text)
    elements = {
        name: iter(_strings(value))
        for name, value in settings.items()
        if value and value[0] == given.get(name, "")[:1] == "[" and len(_strings(value)) == len(_strings(given[name]))
    }
    pending = {name: value for name, value in settings.items() if name not in elements}
    in_effect = {found[1]: found.start() for found in _ASSIGNMENT.finditer(text) if not found[2]}  # from this offset

    def replace(found: re.Match[str]) -> str:
        name = found[1]
        if name in elements and found.start() >= in_effect.get(name, 0):
            return _TOKEN.sub(lambda token: next(elements[name]) if token[1] else token[0], found[0])
        if name in elements or name not in settings:
            return found[0]
        comments = "".join(f"{token[0]}\n" for token in _TOKEN.finditer(found[0]) if not token[1])
        return comments + (f"{name} = {value}" if (value := pending.pop(name, None)) else "")

    kept = _ASSIGNMENT.sub(replace, text).rstrip("\n")
    return "".join([f"{kept}\n", *(f"{name} = {value}\n" for name, value in pending.items() if value)])


def needed(text: str, config: Mapping[str, Any], *, virtio: bool, memory: bool = True) -> Settings:
    """Return the settings to change in the xl file `text` so that its guest can be protected; None removes a setting.
    `config`: the parsed file, with the running guest's MAC addresses. `virtio`: also convert it to a virtio guest.
    `memory`: as for Hypervisor.attach().
    """
    given, build, kind = values_in(text), config["b_info"], config["c_info"]["type"]
    settings: Settings = {"maxmem": None}  # memory beyond the initial size would be populated on demand
    stays_pv = kind == "pv" and not (memory or virtio)
    if kind == "pv" and not stays_pv:
        settings |= dict.fromkeys(_NOT_PV)
    if virtio:
        settings |= dict.fromkeys((*_BOOT, *_NOT_VIRTIO, *_ONLY_HVM * (kind != "hvm"))) | _VIRTIO
    elif kind == "pv" and not stays_pv:
        settings |= {"type": '"pvh"', "builder": None}
    has_shim = given.get("pvshim", "0").strip("'\"") != "0"  # not in `config` while the type is PV
    if not (virtio or has_shim or stays_pv) and (loader := pvh_boot_loader(config)):
        with_pygrub: Settings = {**dict.fromkeys(_BOOT), "bootloader": '"pygrub"'}
        settings |= with_pygrub if loader == "pygrub" else {"kernel": f'"{loader}"', "firmware": None}
    if stays_pv or build.get("target_memkb", build["max_memkb"]) == build["max_memkb"]:
        del settings["maxmem"]
    for name, key, convert in (("disk", "disks", _disk), ("vif", "nics", _vif)):
        old = _strings(given.get(name, ""))
        new = [convert(each, device, virtio=virtio) for each, device in zip(old, config.get(key, ()), strict=False)]
        if new != old:
            settings[name] = f"[ {', '.join(new)} ]"
    return {name: value for name, value in settings.items() if value != given.get(name)}


def _disk(string: str, disk: Mapping[str, Any], *, virtio: bool) -> str:
    """Return an element of the xl file's `disk` list, rewritten so that a writable disk is replicated. A disk that
    cannot be replicated, or has an unknown option, is returned unchanged, and config_file.redefine() refuses it.
    """
    is_plain = disk.get("format") == "raw" and disk.get("script", "block") == "block" and disk.keys() <= _DISK_FIELDS
    renames = virtio and not reaches_qemu(disk) and not is_replicated(disk.get("script"))
    if not is_plain or not (disk.get("readwrite") or renames):
        return string
    vdev = re.sub("^(xv|h)d", "sd", disk["vdev"]) if renames else disk["vdev"]
    access = f"rw,script={SCRIPT}" if disk.get("readwrite") else "ro"
    access += "".join(f",{option}" for (field, value), option in _DISK_OPTIONS.items() if disk.get(field) == value)
    return json.dumps(f"format=raw,vdev={vdev},access={access},target={disk['pdev_path']}", ensure_ascii=False)


def _vif(string: str, nic: Mapping[str, Any], *, virtio: bool) -> str:
    """Return an element of the xl file's `vif` list with its MAC address added, and for `virtio` its model. Without a
    fixed address, the guest would get another one at each start.
    """
    old = [*filter(str.strip, string[1:-1].split(","))]
    new = [each for each in old if not (virtio and re.match(r"\s*(model|type)\s*=", each))]
    if "mac" in nic and not any(re.match(r"\s*mac\s*=", each) for each in old):
        new.append(f"mac={nic['mac']}")
    new += ["model=virtio-net"] * virtio
    return string if new == old else string[0] + ",".join(new) + string[0]


def boot_disk(config: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the disk from which a BIOS would boot: the first by vdev that is not a CD. None if `config` has none."""
    disks = [each for each in config.get("disks", ()) if not each.get("is_cdrom")]
    return min(disks, key=lambda disk: re.sub("^(xv|h|s)d", "", disk["vdev"]), default=None)


def virtio_obstacles(config: Mapping[str, Any], sector: bytes) -> Iterator[str]:
    """Yield why the guest cannot boot as a virtio guest, as a clause for a message. `sector`: the first 512 bytes of
    its boot disk.
    """
    build, disk = config["b_info"], boot_disk(config)
    hvm = build.get("type.hvm", {})
    has_cd = any(each.get("is_cdrom") and each.get("pdev_path") for each in config.get("disks", ()))
    order = [each for each in hvm.get("boot", "c") if each in "cn" + "d" * has_cd]  # the BIOS skips an empty drive
    if disk is None or order[:1] == ["n"] or "nfsroot=" in build.get("cmdline", ""):
        yield "it boots from the network, or has no disk"
    elif order[:1] != ["c"]:
        yield f'its boot order "{hvm["boot"]}" does not begin with its disk'
    elif names := [each["vdev"] for each in config["disks"] if each["vdev"][-1].isdigit()]:
        yield f"it has partitions as disks ({', '.join(sorted(names))}), so there is no place for a boot loader"
    elif not sector.endswith(_BOOT_SIGNATURE):
        yield f"{disk['vdev']} has no partition table, so there is no place for a boot loader"
    elif hvm.get("bios") == "ovmf":
        yield "it boots with UEFI, for which Xen has no virtio driver"
    yield from vif_obstacles(config)


def vif_obstacles(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield each setting of a vif that would fail for a virtio guest, as a clause for a message. Its traffic passes
    through QEMU's tap, and not through the vif.
    """
    for number, nic in enumerate(config.get("nics", ())):
        if nic.get("rate_bytes_per_interval"):
            yield f"vif {number} has a rate, which does not limit a virtio NIC"
        if vif_script(nic) == "vif-nat":
            yield f"vif {number} uses vif-nat, which does not configure the interface of a virtio NIC"
        if len(tap := nic.get("ifname", "") + _TAP_SUFFIX) > _INTERFACE_MAX:
            yield f"the vifname of vif {number} is too long for the interface {tap} of a virtio NIC"


def renamed_interfaces(config: Mapping[str, Any]) -> Iterator[str]:
    """Describe each `vifname` that no longer carries the guest's traffic once it is a virtio guest. The host's firewall
    may refer to it.
    """
    for number, nic in enumerate(config.get("nics", ())):
        if name := nic.get("ifname"):
            yield f"vif {number} interface in dom0: {name} -> {name}{_TAP_SUFFIX}"


def is_prepared(sector: bytes) -> bool:
    """Return whether the script checkpointd-prepare-virtio has completed in the guest, by its mark in `sector`, the
    start of the boot disk. GRUB alone is no evidence: a cloud image has it without xen_nopv and stable device names.
    """
    return _MARK in sector
