"""Decides whether a domain configuration from a primary may be passed to xl on the secondary. (Pure.)

xl runs as root. A configuration names programs that it executes, files that QEMU opens for writing, and strings that
libxl pastes into QEMU's options unescaped. So every string is validated: a known field by its rule, and any other
field, such as one of a later Xen release, by _PLAIN. A value that fails is a *privileged setting*, written as
NAME=VALUE, and needs a matching pattern in the secondary's allow-guest-settings.

Field names are those of libxl's JSON (tools/libs/light/libxl_types.idl). Setting names are those of xl.cfg(5).
"""

from __future__ import annotations

import fnmatch
import glob
import json
import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from checkpointd.hypervisor.xen.devices.disk_config import is_replicated
from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.util.errors import HypervisorError

_PLAIN: Final = r"[^/,\x00-\x1f]*"  # neither a path nor a list of QEMU options
_TEXT: Final = r"[^\x00]*"  # passed to the guest, or as a separate argument
_READ_PATH: Final = r"/[^,\x00-\x1f]*|[\w.+-]*"  # opened read-only; a comma or a protocol prefix would be a QEMU option
_INTERFACE: Final = r"\w[\w.:@+-]*"  # the hotplug scripts expand it without quotes
_ADDRESS: Final = r"(?!unix:)[\w.:%\[\]-]*"  # QEMU creates a socket file for unix:PATH
_XEN_BIN: Final = r"/usr/(local/)?lib(64|exec)?/xen[\w.-]*/bin"
_QEMU: Final = rf"(/usr/libexec/xen-|/usr/bin/|{_XEN_BIN}/)qemu-system-(i386|x86_64)"
_SERIAL: Final = r"pty|null|none|vc|stdio"
_USB: Final = r"tablet|mouse|keyboard|wacom-tablet"


def _script(kind: str) -> str:
    """Return the pattern of a hotplug script in Xen's script directory. Its other files are shell libraries, and
    programs such as launch-xenstore.
    """
    return rf"(/etc/xen/scripts/)?([\w-]+-)?{kind}([-_][\w.-]+)?(?<!-common\.sh)"


# By field, or by PARENT.FIELD where that is more specific: the setting's name, and the values that need no permission.
_RULES: Final = {
    "disks.script": ("script", _script("block")),
    "nics.script": ("script", _script("vif")),
    "device_model": ("device_model_override", f"{_QEMU}|{VIRTIO_DEVICE_MODEL}"),
    "bootloader": ("bootloader", rf"(/usr/(local/)?bin/|{_XEN_BIN}/)?pygrub"),
    # Not --output or --output-directory, where pygrub writes, nor --runas.
    "bootloader_args": ("bootloader_args", rf"--(entry|kernel|ramdisk|args|offset)={_TEXT}|-q|--quiet"),
    "serial": ("serial", _SERIAL),
    "serial_list": ("serial", _SERIAL),
    "usbdevice": ("usbdevice", _USB),
    "usbdevice_list": ("usbdevice", _USB),
    "connection.socket.path": ("channel", r"(?!)"),  # QEMU removes whatever is at that path
    "p9s.path": ("p9", r"(?!)"),
    "vnc.listen": ("vnclisten", _ADDRESS),
    "spice.host": ("spicehost", _ADDRESS),
    "vnc.passwd": ("vncpasswd", _TEXT),  # sent by QMP
    "pdev_path": ("disk", _READ_PATH),
    "bridge": ("bridge", _INTERFACE),
    "ifname": ("vifname", _INTERFACE),
    "gatewaydev": ("gatewaydev", _INTERFACE),
    "nics.ip": ("ip", r"[0-9A-Fa-f.:/ ]*"),
    "nics.vlan": ("vlan", r"[0-9pu/-]*"),
    **{field: (field, _TEXT) for field in ("cmdline", "pvshim_cmdline", "pvshim_extra")},
    **{
        field: (field, _READ_PATH)
        for field in (
            *("kernel", "ramdisk", "device_tree", "pvshim_path", "xauthority"),
            *("firmware", "system_firmware", "smbios_firmware", "acpi_firmware"),
        )
    },
}
# Fields that need permission whenever they are set: arbitrary QEMU options, or access to this host's hardware.
_PRIVILEGED: Final = {
    **dict.fromkeys(("extra", "extra_pv", "extra_hvm"), "device_model_args"),
    **{field: field for field in ("ioports", "irqs", "iomem", "rdms", "dtdevs", "usbdevs", "pvcallsifs", "virtios")},
    **{field: field for field in ("gfx_passthru", "driver_domain", "xsdata", "active_disk", "hidden_disk")},
    **{field: field for field in ("colo_enable", "colo_restore_enable")},
    "pcidevs": "pci",
}
_UNSET: Final[tuple[object, ...]] = (None, "False", "<default>", [], {})


def require_allowed(config: str, allowed: Sequence[str], replicated: Collection[str] | None = None) -> None:
    """Raise HypervisorError unless each privileged setting of `config` (libxl's JSON) matches a pattern in `allowed`.

    `replicated`: the vdevs of the disks whose volumes this secondary has accepted. None: all that are configured for
    replication.
    """
    try:
        settings = dict.fromkeys(privileged_settings(config, replicated))
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise HypervisorError(
            f"The guest's configuration is not valid libxl JSON ({error}), so the secondary does not pass it to xl. "
            "Check the output of `xl list -l` on the primary."
        ) from error
    denied = [setting for setting in settings if not any(_matches(setting, pattern) for pattern in allowed)]
    if denied:
        raise HypervisorError(
            "The guest's configuration would make the secondary execute or write something as root that is not "
            "allowed there. Change the guest, or add these patterns to allow-guest-settings under [secondary] in its "
            f"/etc/checkpointd.toml and restart it: {shlex.join(glob.escape(setting) for setting in denied)}"
        )


def privileged_settings(config: str, replicated: Collection[str] | None = None) -> Iterator[str]:
    """Yield the privileged settings of `config` as NAME=VALUE. Raises ValueError, TypeError, AttributeError or
    RecursionError if it is malformed.
    """
    document = json.loads(config, object_pairs_hook=_unambiguous)
    yield from _settings_in(document, "", "")
    disks = document.get("disks", ())
    vdevs = [disk.get("vdev") for disk in disks]
    for disk, vdev in zip(disks, vdevs, strict=True):
        accepted = (
            is_replicated(disk.get("script")) and vdevs.count(vdev) == 1 and (replicated is None or vdev in replicated)
        )
        if disk.get("readwrite") and not accepted:  # after a failover the guest writes to this path
            yield f"disk={disk.get('pdev_path', '')}"


def _unambiguous(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object, unless libxl would read it differently: it uses the first of two equal keys where Python
    uses the last, and ends a key at a NUL.
    """
    fields = dict(pairs)
    if len(fields) != len(pairs) or any("\0" in key for key in fields):
        raise ValueError("a key is repeated or contains NUL")
    return fields


def _settings_in(value: object, parent: str, field: str) -> Iterator[str]:
    if field in _PRIVILEGED:
        if value not in _UNSET:
            parts = value if isinstance(value, list) else [value]
            text = " ".join(part if isinstance(part, str) else json.dumps(part) for part in parts)
            yield f"{_PRIVILEGED[field]}={text}"
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _settings_in(inner, field, key)
    elif isinstance(value, list):
        for inner in value:
            yield from _settings_in(inner, parent, field)
    elif isinstance(value, str):
        name, harmless = _RULES.get(f"{parent}.{field}") or _RULES.get(field) or (field, _PLAIN)
        if not re.fullmatch(harmless, value):
            yield f"{name}={value}"


def _matches(setting: str, pattern: str) -> bool:
    """Match as a shell does. The * in `serial=file:/var/log/*` must not cover a way out of that directory or a further
    QEMU option, so a value with `..` or a comma matches only literally, or by a pattern that allows every value.
    """
    if ".." in setting or "," in setting:
        return pattern in (glob.escape(setting), "*", f"{setting.partition('=')[0]}=*")
    return fnmatch.fnmatchcase(setting, pattern)
