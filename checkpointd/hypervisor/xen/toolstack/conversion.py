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
)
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


def edit(text: str, settings: Settings) -> str:
    """Return the xl file `text` with `settings` applied. Each replaces its first assignment or is appended, and None
    removes the setting.
    """
    pending = dict(settings)

    def replace(found: re.Match[str]) -> str:
        if found[1] not in settings:
            return found[0]
        return f"{found[1]} = {value}" if (value := pending.pop(found[1], None)) else ""

    kept = _ASSIGNMENT.sub(replace, text).rstrip("\n")
    return "".join([f"{kept}\n", *(f"{name} = {value}\n" for name, value in pending.items() if value)])


def needed(text: str, config: Mapping[str, Any], *, virtio: bool) -> Settings:
    """Return the settings to change in the xl file `text` so that its guest can be protected; None removes a setting.
    `config`: the parsed file, with the running guest's MAC addresses. `virtio`: also convert it to a virtio guest.
    """
    given, build = values_in(text), config["b_info"]
    settings: Settings = {"maxmem": None}  # memory beyond the initial size would be populated on demand
    if virtio:
        settings |= dict.fromkeys((*_BOOT, *_NOT_VIRTIO)) | _VIRTIO
    elif config["c_info"]["type"] == "pv":
        settings |= {"type": '"pvh"', "builder": None}
    has_shim = given.get("pvshim", "0").strip("'\"") != "0"  # not in `config` while the type is PV
    if not (virtio or has_shim) and (loader := pvh_boot_loader(config)):
        with_pygrub: Settings = {**dict.fromkeys(_BOOT), "bootloader": '"pygrub"'}
        settings |= with_pygrub if loader == "pygrub" else {"kernel": f'"{loader}"', "firmware": None}
    if build.get("target_memkb", build["max_memkb"]) == build["max_memkb"]:
        del settings["maxmem"]
    for name, key, convert in (("disk", "disks", _disk), ("vif", "nics", _vif)):
        old = [*filter(None, _TOKEN.findall(given.get(name, "")))]
        new = [convert(each, device, virtio=virtio) for each, device in zip(old, config.get(key, ()), strict=False)]
        if new != old:
            settings[name] = f"[ {', '.join(new)} ]"
    return {name: value for name, value in settings.items() if value != given.get(name)}


def _disk(string: str, disk: Mapping[str, Any], *, virtio: bool) -> str:
    """Return an element of the xl file's `disk` list, rewritten so that a writable disk is replicated. A disk that
    cannot be replicated is returned unchanged, and config_file.redefine() refuses it.
    """
    is_plain = disk.get("format") == "raw" and disk.get("script", "block") == "block" and "backend_domname" not in disk
    renames = virtio and not reaches_qemu(disk) and not is_replicated(disk.get("script"))
    if disk.get("is_cdrom") or not is_plain or not (disk.get("readwrite") or renames):
        return string
    vdev = re.sub("^(xv|h)d", "sd", disk["vdev"]) if renames else disk["vdev"]
    access = f"rw,script={SCRIPT}" if disk.get("readwrite") else "ro"
    access += ",untrusted" * (disk.get("trusted") == "False")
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
    if disk is None or hvm.get("boot", "").startswith("n") or "nfsroot=" in build.get("cmdline", ""):
        yield "it boots from the network, or has no disk"
    elif names := [each["vdev"] for each in config["disks"] if each["vdev"][-1].isdigit()]:
        yield f"it has partitions as disks ({', '.join(sorted(names))}), so there is no place for a boot loader"
    elif not sector.endswith(_BOOT_SIGNATURE):
        yield f"{disk['vdev']} has no partition table, so there is no place for a boot loader"
    elif hvm.get("bios") == "ovmf":
        yield "it boots with UEFI, for which Xen has no virtio driver"


def is_prepared(sector: bytes) -> bool:
    """Return whether the script checkpointd-prepare-virtio has completed in the guest, by its mark in `sector`, the
    start of the boot disk. GRUB alone is no evidence: a cloud image has it without xen_nopv and stable device names.
    """
    return _MARK in sector
