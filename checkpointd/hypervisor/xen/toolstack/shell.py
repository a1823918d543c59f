"""Checks whether a guest can have a *shell*, and derives the shell's libxl configuration (pure).

A shell is a domain with the guest's UUID, vCPUs and devices, but with a stub kernel that never runs. A checkpoint
replaces its memory and registers. It holds the replica, or runs as COLO's secondary VM.
"""

from __future__ import annotations

import json
import os
import re
from typing import Final

from checkpointd.hypervisor.xen.devices.disk_config import is_replicated
from checkpointd.util.problem import Problem

# These settings of b_info select what a domain boots. A boot loader would also read the guest's volume.
_BOOT_SETTINGS: Final = ("cmdline", "ramdisk", "bootloader", "bootloader_args")
_ROUTING_SCRIPT: Final = re.compile(r"vif-(route|nat)[^/]*$")  # Xen's, and copies of them
# Scripts that only add a port to a bridge. Any other could attract the guest's traffic before a failover.
_BRIDGING_SCRIPTS: Final = ("vif-bridge", "vif-openvswitch", "vif-openvswitch-checkpointd")
STUB_MEMORY: Final = 16 << 10  # KiB with which a shell is created; enough for libxl's builder


def can_have_shell(config: str) -> bool:
    """Return whether a shell can hold the replica of the guest with `config` (libxl's JSON): its devices must be known
    to have no effect while the guest runs on another host.
    """
    try:
        fields = json.loads(config)
        kinds = {kind for kind, devices in fields.items() if isinstance(devices, list) and devices}
        return (
            colo_problem(config) is None
            and kinds <= {"disks", "nics"}
            and fields["b_info"].get("type.pvh", {}).get("pvshim") != "True"
            and all(not disk.get("script") or is_replicated(disk["script"]) for disk in fields.get("disks", ()))
            and all(
                # The readiness checks require that a `vifname` is unused.
                os.path.basename(nic.get("script", "vif-bridge")) in _BRIDGING_SCRIPTS and not nic.get("ifname")
                for nic in fields.get("nics", ())
            )
        )
    except (ValueError, TypeError, KeyError, AttributeError):  # xl reports what is malformed
        return False


def colo_problem(config: str) -> Problem | None:
    """Return why the guest with `config` (libxl's JSON) cannot have a secondary VM; None: it can."""
    fields = json.loads(config)
    disks, nics = fields.get("disks", ()), fields.get("nics", ())
    remus = "or use --mode remus."
    if fields["c_info"]["type"] != "pvh":
        return Problem(
            "colo-needs-pvh",
            "COLO mode supports only PVH guests. The device model of an HVM guest cannot be rolled back while it runs.",
            f'Set type="pvh" in the guest\'s configuration and restart the guest, {remus}',
        )
    for disk in disks:
        if disk.get("readwrite") and not is_replicated(disk.get("script")):
            return Problem(
                "colo-disk-not-replicated",
                f"Disk {disk['vdev']} is writable but not replicated. In COLO mode both VMs would write to it.",
                f"Replicate the disk or make it read-only, {remus}",
            )
    in_qemu = [disk["vdev"] for disk in disks if disk.get("backend") == "qdisk" or disk.get("format", "raw") != "raw"]
    in_qemu += ["vfb"] * bool(fields.get("vfbs") or fields.get("vkbs"))
    elsewhere = [each for each in (*disks, *nics) if each.get("backend_domid") or each.get("backend_domname")]
    if devices := in_qemu + [each.get("vdev", "a vif") for each in elsewhere]:
        return Problem(
            "colo-backend-not-supported",
            f"The backend of {', '.join(devices)} is in QEMU or in a driver domain. A rollback in COLO mode can reset "
            "only the backends in dom0's kernel.",
            f"Remove or change these devices and restart the guest, {remus}",
        )
    for nic in nics:
        if _ROUTING_SCRIPT.search(nic.get("script", "")):
            return Problem(
                "colo-vif-routed",
                f"A vif is routed by {nic['script']}. In COLO mode the secondary's host would have a route to the "
                "secondary VM before a failover, and could attract and drop the guest's traffic.",
                f"Put the vif on a bridge and restart the guest, {remus}",
            )
    return None


def shell_config(config: str, kernel: str) -> str:
    """Return libxl's JSON for the shell of the guest with `config`. `kernel`: the path of the stub kernel."""
    fields = json.loads(config)
    build = fields["b_info"]
    for key in _BOOT_SETTINGS:
        build.pop(key, None)
    build["kernel"] = kernel
    build["type.pvh"] = {}  # the PV shim would take the place of the kernel
    # libxl would size the paging pool for the stub. This is its formula for the guest: 1 MiB per vCPU, 8 KiB per MiB.
    build.setdefault("shadow_memkb", 1024 * build.get("max_vcpus", 1) + 8 * (build["max_memkb"] // 1024))
    build.pop("vnuma_nodes", None)  # their sizes must add up to the maximum, and only a boot reads them
    build["target_memkb"] = build["max_memkb"] = STUB_MEMORY
    return json.dumps(fields, separators=(",", ":"))
