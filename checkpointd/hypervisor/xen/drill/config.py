"""Derives the libxl configuration of a drill's copy from the guest's.

The virtual hardware stays the same, because the checkpoint has its state. Only the hardware's connections to the host
change. The result names neither a volume nor a bridge, so no failure of a later step can connect the copy to one.
"""

from __future__ import annotations

import json
import os
from typing import Any, Final

from checkpointd.devices.block import dm
from checkpointd.hypervisor.xen.devices.disk_config import is_replicated
from checkpointd.hypervisor.xen.toolstack.eligibility import unsupported
from checkpointd.util.errors import UnsupportedGuestError

SUFFIX: Final = "--drill"  # of the copy's name
_NO_SCRIPT: Final = "/bin/true"  # as a hotplug script, it leaves the vif and the emulated NIC down and unconnected
_NO_BRIDGE: Final = "none"  # without a name, libxl would enter the default bridge
_NIC_HARDWARE: Final = ("devid", "mac", "model", "mtu", "nictype", "trusted")
_EVENTS: Final = ("on_poweroff", "on_reboot", "on_watchdog", "on_crash", "on_soft_reset")


def require_isolable(config: str) -> None:
    """Raise UnsupportedGuestError if a copy of the guest with `config` (libxl's JSON) could affect the guest."""
    fields = json.loads(config)
    if settings := unsupported(fields, memory=False):
        raise _refusal(f"it has {', '.join(settings)}, which cannot be isolated", "Remove these settings")
    for disk in fields.get("disks", ()):
        if is_replicated(script := disk.get("script")):
            continue
        if disk.get("readwrite"):
            raise _refusal(
                f"disk {disk['vdev']} is writable but not replicated, so the copy would write to it",
                "Replicate the disk or make it read-only",
            )
        if os.path.basename(script or "block") != "block":
            raise _refusal(
                f"the copy would run {script} for disk {disk['vdev']}, which could take that disk from a failover",
                "Attach the disk by its path",
            )


def _refusal(cause: str, remedy: str) -> UnsupportedGuestError:
    return UnsupportedGuestError(f"A drill of this guest is not possible: {cause}. {remedy}, and restart the guest.")


def copy_config(config: str, name: str, uuid: str, spice_port: int) -> str:
    """Return libxl's JSON for the copy with this `name` and `uuid`. `config` has passed require_isolable().
    `spice_port`: an unused TCP port of the loopback address.
    """
    fields = json.loads(config)
    fields["c_info"] |= {"name": name, "uuid": uuid}
    fields["c_info"].pop("domid", None)
    fields |= dict.fromkeys(_EVENTS, "preserve")  # no restart and no core dump, and Xen keeps the reason
    for disk in fields.get("disks", ()):
        if is_replicated(disk.get("script")):  # the script ignores this path, but it must not be the volume's
            disk["pdev_path"] = f"/dev/mapper/{dm.device_name(uuid, disk['vdev'])}"
    fields["nics"] = [
        {key: nic[key] for key in _NIC_HARDWARE if key in nic} | {"script": _NO_SCRIPT, "bridge": _NO_BRIDGE}
        for nic in fields.get("nics", ())
    ]
    for display in fields.get("vfbs", ()):
        _disconnect_consoles(display, spice_port)
    if (hvm := fields["b_info"].get("type.hvm")) is not None:
        _disconnect_consoles(hvm, spice_port)
    return json.dumps(fields, separators=(",", ":"))


def with_overlay_paths(config: str, uuid: str) -> str:
    """Return the result of copy_config() with the device nodes of the attached overlays. A boot loader in dom0 opens
    these paths, and udev creates the links in /dev/mapper only later. Raises OSError.
    """
    fields = json.loads(config)
    for disk in fields["disks"]:
        if is_replicated(disk.get("script")):
            disk["pdev_path"] = dm.path_of(dm.number(dm.device_name(uuid, disk["vdev"])))
    return json.dumps(fields)


def _disconnect_consoles(settings: dict[str, Any], spice_port: int) -> None:
    """Change the VNC, SDL, SPICE and serial `settings` in place, so that the copy's QEMU does not open the guest's
    ports, windows and log files.
    """
    settings["vnc"] = settings["sdl"] = {"enable": "False"}
    if spice := settings.get("spice"):  # without it, QEMU would omit the devices of SPICE's agent
        spice |= {"host": "127.0.0.1", "port": spice_port, "tls_port": 0}
    if settings.get("serial"):
        settings["serial"] = _serial(settings["serial"])
    if settings.get("serial_list"):
        settings["serial_list"] = [*map(_serial, settings["serial_list"])]


def _serial(port: str) -> str:
    return port if port == "none" else "pty"  # "none" omits the device
