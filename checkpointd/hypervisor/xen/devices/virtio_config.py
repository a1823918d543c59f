"""Checks that a virtio guest's configuration gives QEMU all of its devices, and that QEMU still has them (pure).

libxl omits some devices from QEMU's arguments, and changes none later, because it expects PV drivers to serve them
(libxl__build_device_model_args_new() in tools/libs/light/libxl_dm.c). Each `config` is libxl's parsed JSON.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from checkpointd.hypervisor.xen.devices.disk_config import is_replicated

VIRTIO_DEVICE_MODEL: Final = "/etc/xen/scripts/qemu-checkpointd"  # the installed deploy/xen/qemu-checkpointd

_IDE_NAME: Final = re.compile(r"(xvd|hd)[a-d]")
_SCSI_NAME: Final = re.compile(r"sd[a-p]")
_NIC_MODELS: Final = ("virtio-net", "virtio-net-pci")
# Arguments of QEMU, from libxl and deploy/xen/qemu-checkpointd.
_NIC: Final = re.compile(r"[\w-]+,id=nic(\d+),netdev=")
_DRIVE: Final = re.compile(r"file=([^,]+),(?:if=none,id=disk|id=(scsi)0-hd)(\d+),")


@dataclass(frozen=True, slots=True, kw_only=True)
class _Disk:
    name: str  # its vdev, with xvd for hd
    replicated: bool
    writable: bool


def is_virtio(config: Mapping[str, Any]) -> bool:
    return bool(config.get("b_info", {}).get("device_model") == VIRTIO_DEVICE_MODEL)


def corrections(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield an instruction for each setting with which a virtio guest would not start, or would have missing or unsafe
    devices. Yields nothing for another type of guest.
    """
    build = config.get("b_info", {})
    if os.path.basename(VIRTIO_DEVICE_MODEL) not in (build.get("device_model") or ""):
        return
    hvm = build.get("type.hvm", {})
    if not is_virtio(config):
        yield f'Set device_model_override="{VIRTIO_DEVICE_MODEL}".'
    if config["c_info"]["type"] != "hvm":
        yield 'Set type="hvm".'
    elif hvm.get("xen_platform_pci") != "False":
        yield "Set xen_platform_pci=0."
    if hvm.get("hdtype") == "ahci":
        yield "Remove hdtype."
    if hvm.get("bios", "seabios") != "seabios":  # Xen's build of OVMF has no virtio driver, and neither has rombios
        yield "Remove bios and firmware, and install GRUB for a BIOS: only SeaBIOS can boot from a virtio disk."
    # They could add an AHCI controller, whose DMA bypasses the dirty log, or change the virtio devices by -global.
    if build.get("extra") or build.get("extra_hvm"):
        yield "Remove device_model_args."
    for number, nic in enumerate(config.get("nics", ())):
        if nic.get("nictype") == "vif":
            yield f"Remove type=vif from vif {number}, or detach it if it was hot-plugged."
        if nic.get("model") not in _NIC_MODELS:
            yield f"Set model=virtio-net for vif {number}."
    yield from _disk_corrections(config.get("disks", ()))


def reaches_qemu(disk: Mapping[str, Any]) -> bool:
    """Return whether libxl passes `disk` to QEMU, which depends on its vdev and write access. It must not be a CD."""
    return bool(_SCSI_NAME.fullmatch(disk["vdev"]) or (_IDE_NAME.fullmatch(disk["vdev"]) and disk.get("readwrite")))


def _disk_corrections(disks: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    by_letter: dict[str, str] = {}  # the last letter determines a disk's SCSI ID
    for disk in disks:
        vdev = disk["vdev"]
        if disk.get("is_cdrom"):
            if not _IDE_NAME.fullmatch(vdev):
                yield f"Rename the CD drive {vdev} to one of xvda to xvdd."
        elif not reaches_qemu(disk):
            yield f"Rename the disk {vdev} to one of sda to sdp."
        elif (other := by_letter.setdefault(vdev[-1], vdev)) != vdev:
            yield f"Give the disks {other} and {vdev} different last letters."


def changed_devices(config: Mapping[str, Any], arguments: Sequence[str], replicated: Container[str]) -> list[str]:
    """Return the names of the disks and NICs that differ between QEMU's `arguments` and `config`. `config` must be one
    for which corrections() yields nothing. `replicated`: the device paths of the guest's replicated disks.
    """
    configured = {
        _Disk(
            name=disk["vdev"].replace("hd", "xvd"),
            replicated=is_replicated(disk.get("script")),
            writable=bool(disk.get("readwrite")),
        )
        for disk in config.get("disks", ())
        if not disk.get("is_cdrom")
    }
    opened = set()
    for found in filter(None, map(_DRIVE.match, arguments)):
        path, is_scsi, number = found.groups()
        name = ("sd" if is_scsi else "xvd") + chr(ord("a") + int(number))
        opened.add(_Disk(name=name, replicated=path in replicated, writable=",readonly=on" not in found.string))
    nics = {nic.get("devid", 0) for nic in config.get("nics", ())}
    nics ^= {int(found[1]) for found in filter(None, map(_NIC.match, arguments))}
    return sorted({disk.name for disk in configured ^ opened} | {f"vif{devid}" for devid in nics})
