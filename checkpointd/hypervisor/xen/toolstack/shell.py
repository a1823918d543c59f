"""Checks whether a guest can have a secondary VM, and derives the libxl configuration of its *shell* (pure).

The shell is a domain with the guest's UUID, vCPUs and devices, but with a stub kernel that never runs. The first
rollback replaces its memory and registers.
"""

from __future__ import annotations

import json
import re
from typing import Final

from checkpointd.hypervisor.xen.devices.disk_config import is_replicated
from checkpointd.util.problem import Problem

# These settings of b_info select what a domain boots. A boot loader would also read the guest's volume.
_BOOT_SETTINGS: Final = ("cmdline", "ramdisk", "bootloader", "bootloader_args")
_ROUTING_SCRIPT: Final = re.compile(r"vif-(route|nat)[^/]*$")  # Xen's, and copies of them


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
    # With a lower target, libxl would use populate-on-demand, and Xen would refuse pages above the target.
    build["target_memkb"] = build["max_memkb"]
    return json.dumps(fields, separators=(",", ":"))
