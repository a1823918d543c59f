"""Decides whether a domain configuration from etcd or from another host may be passed to xl on this host.

xl runs as root. A configuration names programs that it executes, files that it or QEMU opens, and strings that
libxl pastes into QEMU's options unescaped. So every string is validated: a known field by its rule, and any other
field, such as one of a later Xen release, by _PLAIN. A value that fails is a *privileged setting*, written as
NAME=VALUE, and needs a matching pattern in this host's allow-guest-settings. A boot file, or a disk that is
read-only or replicated, may instead be among its storage-paths.

Field names are those of libxl's JSON (tools/libs/light/libxl_types.idl). Setting names are those of xl.cfg(5).
"""

from __future__ import annotations

import fnmatch
import glob
import json
import re
import shlex
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from checkpointd.hypervisor.base import AllowLists
from checkpointd.hypervisor.xen.devices.disk_config import is_replicated
from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.hypervisor.xen.toolstack import storage_paths
from checkpointd.util.errors import HypervisorError

_PLAIN: Final = r"[^/,\x00-\x1f]*"  # neither a path nor a list of QEMU options
_TEXT: Final = r"[^\x00]*"  # passed to the guest, or as a separate argument
_PATH: Final = r"/[^,\x00-\x1f]*"  # a comma or a protocol prefix would be a QEMU option
_INTERFACE: Final = r"\w[\w.:@+-]*"  # the hotplug scripts expand it without quotes
_ADDRESS: Final = r"(?!unix:)[\w.:%\[\]-]*"  # QEMU creates a socket file for unix:PATH
_XEN_BIN: Final = r"/usr/(local/)?lib(64|exec)?/xen[\w.-]*/bin"
_QEMU: Final = rf"(/usr/libexec/xen-|/usr/bin/|{_XEN_BIN}/)qemu-system-(i386|x86_64)"
# Kernels and firmware from packages. Not dom0's initramfs, which may contain its keys.
_BOOT_DIRECTORY: Final = r"/usr/(local/)?(lib(64|exec)?/(xen[\w.-]*/boot|grub-xen)|share/(ovmf|OVMF|seabios|qemu))"
_PACKAGED: Final = rf"(/boot/vmlinuz|{_BOOT_DIRECTORY}/\w)[\w.+-]*"
_BOOT_FILES: Final = (
    *("kernel", "ramdisk", "device_tree", "pvshim_path", "stubdomain_kernel", "stubdomain_ramdisk"),
    *("firmware", "system_firmware", "smbios_firmware", "acpi_firmware"),
)
_SERIAL: Final = r"pty|null|none|vc|stdio"
_USB: Final = r"tablet|mouse|keyboard|wacom-tablet"


def _script(kind: str) -> str:
    """Return a regular expression for the `kind` ("block" or "vif") of hotplug scripts in Xen's script directory. It
    excludes the other files there: shell libraries, and programs such as launch-xenstore.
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
    "pdev_path": ("disk", ""),  # an empty CD drive
    "disks.format": ("format", "raw|empty"),  # the header of another format can name any file as its backing file
    "bridge": ("bridge", _INTERFACE),
    "ifname": ("vifname", _INTERFACE),
    "gatewaydev": ("gatewaydev", _INTERFACE),
    "nics.ip": ("ip", r"[0-9A-Fa-f.:/ ]*"),
    "nics.vlan": ("vlan", r"[0-9pu/-]*"),
    **{field: (field, _TEXT) for field in ("cmdline", "pvshim_cmdline", "pvshim_extra")},
    **{field: (field, f"|{_PACKAGED}") for field in _BOOT_FILES},
    "firmware": ("firmware", rf"[\w.+-]*|{_PACKAGED}"),  # libxl finds a plain name in Xen's own directory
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


class Setting(NamedTuple):
    """A value in a guest's configuration that gives access to dom0, and so needs this host's permission."""

    name: str
    value: str
    is_storage: bool = False  # storage-paths can allow it

    def __str__(self) -> str:
        return f"{self.name}={self.value}"


def require_allowed(
    config: str, allowed: AllowLists, replicated: Collection[str] | None = None, *, resolve: bool = True
) -> None:
    """Raise HypervisorError unless each setting of `config` (libxl's JSON) that gives access to dom0 is `allowed`.

    `replicated`: the vdevs of the disks whose volumes this secondary has accepted. None: all that are configured for
    replication. `resolve`: also follow the links in paths and check their targets, which may block on file systems.
    """
    try:
        settings = dict.fromkeys(privileged_settings(config, replicated))
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise HypervisorError(
            f"The guest's configuration is not valid libxl JSON ({error}), so it is not passed to xl. "
            "Check the output of `xl list -l` on the primary."
        ) from error
    _require(settings, allowed, resolve=resolve)


def require_volumes(paths: Iterable[Path], allowed: AllowLists) -> None:
    """Raise HypervisorError unless `allowed` permits each of `paths` as the volume of a replicated disk."""
    _require(_settings_in([*map(str, paths)], "disks", "pdev_path"), allowed, resolve=True)


def denied_settings(config: str, allowed: AllowLists) -> list[Setting]:
    """Return the privileged settings of `config` (valid libxl JSON) that this host's lists do not allow."""
    return [each for each in privileged_settings(config) if _objection(each, allowed, resolve=True)]


def _require(settings: Iterable[Setting], allowed: AllowLists, *, resolve: bool) -> None:
    denied = {each: why for each in settings if (why := _objection(each, allowed, resolve=resolve))}
    if not denied:
        return
    # A boot file gets a pattern, because a guest could write to an entry of storage-paths.
    disks = [each for each in denied if each.is_storage and each.name == "disk"]
    additions = (
        ("storage-paths", allowed.storage, [each.value for each in disks]),
        ("allow-guest-settings", allowed.settings, [glob.escape(str(each)) for each in denied if each not in disks]),
    )
    lines = (
        f"`{key} = {json.dumps(shlex.join((*old, *new)), ensure_ascii=False)}`" for key, old, new in additions if new
    )
    causes = "; ".join(f"{str(each)!r} {why}" for each, why in denied.items())
    raise HypervisorError(
        f"The host refuses the guest's configuration: {causes}. If the guest should have this access to dom0, set "
        f"{' and '.join(lines)} under [secondary] in that host's /etc/checkpointd.toml, and run `checkpointd reload` "
        "there."
    )


def _objection(setting: Setting, allowed: AllowLists, *, resolve: bool) -> str | None:
    if any(_matches(str(setting), pattern) for pattern in allowed.settings):
        return None
    if not (setting.is_storage and storage_paths.is_listed(Path(setting.value), allowed.storage)):
        return "is not allowed"
    try:
        return storage_paths.check_target(Path(setting.value), allowed.storage) if resolve else None
    except OSError as error:
        return f"cannot be checked ({error})"


def privileged_settings(config: str, replicated: Collection[str] | None = None) -> Iterator[Setting]:
    """Yield the settings of `config` (libxl's JSON) that give access to dom0, and so need this host's permission.
    `replicated`: the vdevs of the disks whose volumes this secondary has accepted; None: all replicated disks. Raises
    ValueError, TypeError, AttributeError or RecursionError if `config` is malformed.
    """
    document = json.loads(config, object_pairs_hook=_unambiguous)
    build = document.get("b_info", {})
    # A boot loader reads these two from the guest's disk. libxl ignores it for an HVM guest, or if it is no string.
    may_have_loader = document.get("c_info", {}).get("type") in ("pv", "pvh") and "type.hvm" not in build
    if may_have_loader and isinstance(build.get("bootloader"), str):
        build |= {"kernel": "", "ramdisk": ""}
    disks = document.get("disks", ())
    vdevs = [disk.get("vdev") for disk in disks]
    for disk, vdev in zip(disks, vdevs, strict=True):
        accepted = (
            is_replicated(disk.get("script")) and vdevs.count(vdev) == 1 and (replicated is None or vdev in replicated)
        )
        if disk.get("readwrite") and not accepted:  # after a failover the guest writes to this path
            yield Setting("disk", str(disk.pop("pdev_path", "")))
    yield from _settings_in(document, "", "")


def _unambiguous(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object from `pairs`. Raises ValueError if libxl would read it differently: libxl uses the first of
    two equal keys where Python uses the last, and ends a key at a NUL.
    """
    fields = dict(pairs)
    if len(fields) != len(pairs) or any("\0" in key for key in fields):
        raise ValueError("a key is repeated or contains NUL")
    return fields


def _settings_in(value: object, parent: str, field: str) -> Iterator[Setting]:
    if field in _PRIVILEGED:
        if value not in _UNSET:
            parts = value if isinstance(value, list) else [value]
            text = " ".join(part if isinstance(part, str) else json.dumps(part) for part in parts)
            yield Setting(_PRIVILEGED[field], text)
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield from _settings_in(inner, field, key)
    elif isinstance(value, list):
        for inner in value:
            yield from _settings_in(inner, parent, field)
    elif isinstance(value, str):
        name, harmless = _RULES.get(f"{parent}.{field}") or _RULES.get(field) or (field, _PLAIN)
        if not re.fullmatch(harmless, value):
            yield Setting(name, value, field in ("pdev_path", *_BOOT_FILES) and bool(re.fullmatch(_PATH, value)))


def _matches(setting: str, pattern: str) -> bool:
    """Return whether `setting` (NAME=VALUE) matches the shell `pattern`. A value with `..` or a comma matches only
    literally, or a pattern that allows every value: the * in `serial=file:/var/log/*` must not cover a path outside
    that directory, or a further QEMU option.
    """
    if ".." in setting or "," in setting:
        return pattern in (glob.escape(setting), "*", f"{setting.partition('=')[0]}=*")
    return fnmatch.fnmatchcase(setting, pattern)
