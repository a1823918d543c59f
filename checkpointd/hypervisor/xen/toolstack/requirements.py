"""Checks that this host has what libxl needs to finish the restore of a guest, and that dom0's memory is fixed.

A paused domain proves only the steps up to the end of the stream. libxl performs the remaining ones after the primary
has been fenced (libxl_create.c, from domcreate_rebuild_done()), in this order:

    1. attach the disks, each by its hotplug script or by QEMU
    2. start the device model, which opens its displays, serial ports and channels
    3. attach the NICs, each by its hotplug script, and all other devices
    4. store the configuration in /var/lib/xen

requirements_of() follows these steps. A requirement that cannot be tested without performing the step has no probe, and
is reported as unknown. So is every device type and every hotplug script that this module does not recognize.
"""

from __future__ import annotations

import glob
import json
import os
import pwd
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from checkpointd.devices.net.uplink import Attachment, Bridged, Routed
from checkpointd.hypervisor.xen.devices.virtio_config import VIRTIO_DEVICE_MODEL
from checkpointd.hypervisor.xen.toolstack.installation import XenPaths, installed
from checkpointd.hypervisor.xen.toolstack.xl import TIMEOUT, run, vif_script
from checkpointd.util.errors import HypervisorError, UsageError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    Fields = dict[str, Any]


RUN_TIMEOUT: Final = 20.0  # s; QEMU can be slow to load on a busy host
OVS_TIMEOUT: Final = 5  # s; ovs-vsctl blocks if its database is not running
STATE_SPACE: Final = 4 << 20  # bytes in /var/lib/xen; the configuration and a device model's state take 1 MiB at most
# See Hypervisor.start_directories. With 0 bytes, only the creation of a file must succeed.
START_DIRECTORIES: Final = {
    Path("/var/lib/xen"): 1 << 20,  # libxl: the configuration, its lock, and a device model's state
    Path("/var/run/xen"): 16 << 10,  # libxl: QEMU's sockets, and the list of recent domids
    Path("/var/run/xen-hotplug"): 0,  # the locks of the hotplug scripts
    Path("/var/lock"): 0,  # the lock of xl
    Path("/var/log/xen"): 0,  # libxl, xl and the hotplug scripts fail if they cannot open their logs
    Path("/var/lib/openvswitch"): 16 << 10,  # its database stores each new port
}
VNC_PORT: Final = 5900  # of display 0
_IFF_UP: Final = 0x1  # <linux/if.h>
_SCRIPT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # what scripts add to PATH
_SOURCED: Final = re.compile(r'^\. "\$\{?dir\}?/([\w./-]+)"', re.MULTILINE)  # how Xen's scripts include their libraries
# The programs that each script or library runs unconditionally.
_PROGRAMS: Final = {
    "xen-hotplug-common.sh": ("xenstore-read", "xenstore-write"),
    "xen-network-common.sh": ("ip",),
    "locking.sh": ("flock",),
    "vif-openvswitch": ("ovs-vsctl",),
    "block-checkpointd": ("checkpointd", "xenstore-list"),
    "block-iscsi": ("iscsiadm",),
    "block-drbd": ("drbdadm",),
}
_KEYMAPS: Final = ("usr/share/qemu/keymaps", "usr/share/qemu-xen/qemu/keymaps", "usr/local/share/qemu-xen/qemu/keymaps")
_RESTRICTED_USERS: Final = ("xen-qemuuser-range-base", "xen-qemuuser-shared")  # dm_restrict needs one (libxl_dm.c)
_KNOWN_DEVICES: Final = ("disks", "nics", "vfbs", "vkbs", "channels")


@dataclass(frozen=True, slots=True)
class Requirement:
    """One thing that libxl needs from this host to restore a guest, such as a bridge, with a test for it."""

    name: str  # for the operator, such as "bridge xenbr0"
    # Takes the host's root directory, and returns whether the requirement is met. May block on file systems, and may
    # raise OSError or ValueError, which mean that it is not met. None: it cannot be tested.
    probe: Callable[[Path], object] | None = None
    exclusive: bool = False  # it is not met while the guest itself runs on this host


def missing(config: str, root: str = "/") -> list[str]:
    """List the requirements of `config` (JSON, as `xl list -l` has it) that this host does not meet.

    Executes the device model that `config` names: call permissions.require_allowed() first.
    """
    found = []
    for requirement in requirements_of(config, Path(root)):
        try:
            met = requirement.probe is None or requirement.probe(Path(root))
        except (OSError, ValueError):
            met = False
        if not met:
            found.append(requirement.name)
    return found


def unverified(config: str) -> list[str]:
    """List the requirements of `config` that cannot be tested before a failover. Performs no I/O."""
    return [requirement.name for requirement in requirements_of(config) if requirement.probe is None]


def slow_bridges(config: str, root: str = "/") -> list[str]:
    """List the guest's bridges that run STP on this host, which delays forwarding on a new port."""
    try:
        bridges = {_bridge_name(nic) for nic in json.loads(config).get("nics", ()) if vif_script(nic) == "vif-bridge"}
        return sorted(name for name in bridges if _number(_bridge(name, Path(root)) / "bridge/stp_state"))
    except (ValueError, TypeError, AttributeError, RecursionError):
        return []


def attachments(config: str, domid: int | None) -> tuple[Attachment, ...]:
    """Return the bridge or routing device of each vif in `config` (libxl's JSON). `domid`: None unless the guest runs
    on this host. Omits a vif in a driver domain, or with a custom script.
    """
    found: list[Attachment] = []
    # permissions.require_allowed() is the check that rejects invalid JSON.
    with suppress(ValueError, TypeError, AttributeError, RecursionError):
        for number, nic in enumerate(json.loads(config).get("nics", ())):
            vif = "" if domid is None else str(nic.get("ifname") or f"vif{domid}.{nic.get('devid', number)}")
            match None if _driver_domain(nic) else vif_script(nic):
                case "vif-bridge":
                    found.append(Bridged(_bridge_name(nic), vif))
                case "vif-openvswitch" | "vif-openvswitch-checkpointd":
                    found.append(Bridged(_ovs_bridge_name(nic), vif))
                case "vif-route" | "vif-nat":
                    found.append(Routed(str(nic.get("gatewaydev") or "")))
    return tuple(found)


def requirements_of(config: str, root: Path | None = None) -> list[Requirement]:
    """List what this host needs to restore the guest of `config` (libxl's JSON), such as files and bridges. With
    `root`, also read the hotplug scripts below it and add what they need. Empty if `config` is malformed.
    """
    try:
        fields = json.loads(config)
        found = [*_boot(fields), *_disks(fields, root), *_device_model(fields), *_nics(fields, root), *_rest(fields)]
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        return []
    return list({requirement.name: requirement for requirement in found}.values())


def first(root: Path, patterns: Iterable[str]) -> Path | None:
    """Return the first file below `root` that matches one of the glob `patterns`."""
    return next((path for pattern in patterns for path in root.glob(pattern)), None)


# -------------------------------------------------------------------- libxl's steps


def _boot(fields: Fields) -> Iterator[Requirement]:
    """Yield the guest's kernel, ramdisk, boot loader and firmware as requirements. QEMU opens an HVM guest's kernel
    at every start. The other files are needed when the guest boots, as in the failover of a mirrored guest.
    """
    build, hvm = fields.get("b_info", {}), _hvm(fields)
    # A boot loader finds the kernel in the guest's own disk.
    paths = [] if build.get("bootloader") else [build.get("kernel"), build.get("ramdisk")]
    paths += [hvm.get(name) for name in ("system_firmware", "acpi_firmware", "smbios_firmware")]
    yield from (_file(str(path)) for path in paths if path)
    if (loader := str(build.get("bootloader") or "")) and not _is_hvm(fields):
        yield Requirement(f"the boot loader {loader}", partial(_has_boot_loader, loader))
    if _is_hvm(fields) and not hvm.get("system_firmware"):
        bios = str(hvm.get("bios", "seabios"))
        yield Requirement(f"the firmware {bios}", lambda root: first(root, installed(root).firmware(bios)))


def _disks(fields: Fields, root: Path | None) -> Iterator[Requirement]:
    for disk in fields.get("disks", ()):
        script, path = str(disk.get("script") or "block"), disk.get("pdev_path")
        if domain := _driver_domain(disk):
            yield Requirement(f"driver domain {domain} serves disk {disk.get('vdev')}")
            continue
        if not path:  # an empty CD drive
            continue
        if os.path.basename(script) in ("block", "block-checkpointd"):
            yield _file(str(path))
        else:  # only the script can interpret its target
            yield Requirement(f"hotplug script {script} attaches disk {disk.get('vdev')}")
        if not _is_qdisk(disk):
            yield from _script(script, root)
            yield _module("xen-blkback")
        if os.path.basename(script) == "block-checkpointd":  # see devices/hotplug.py
            yield _module("dm-mod")
            if root is not None and os.path.isfile(_below(root, str(path))):
                yield from (_program("losetup"), _module("loop"))


def _device_model(fields: Fields) -> Iterator[Requirement]:
    build, hvm = fields.get("b_info", {}), _hvm(fields)
    # libxl__need_xenpv_qemu()
    devices = any(fields.get(kind) for kind in ("vfbs", "p9s", "channels"))
    if not (_is_hvm(fields) or devices or any(map(_is_qdisk, fields.get("disks", ())))):
        return
    if override := build.get("device_model"):
        yield Requirement(f"a working device model {override}", lambda root: _runs(_below(root, str(override))))
    if override and override != VIRTIO_DEVICE_MODEL:
        yield Requirement(f"device model {override} loads the saved device state")
    else:
        yield Requirement("a working QEMU (Debian: qemu-system-xen)", lambda root: _runs(_qemu(root)))
    if override == VIRTIO_DEVICE_MODEL:
        yield Requirement(f"a QEMU with the machine type that {override} selects", _has_virtio_machine)
    if any(build.get(name) for name in ("extra", "extra_pv", "extra_hvm")):
        yield Requirement("QEMU accepts device_model_args")
    if user := build.get("device_model_user"):
        yield Requirement(f"user {user}", lambda _: _is_user(str(user)))
    elif _is_on(build.get("dm_restrict")):
        yield Requirement(f"user {' or '.join(_RESTRICTED_USERS)}", lambda _: any(map(_is_user, _RESTRICTED_USERS)))
    yield from map(_directory, ("/var/log/xen", "/var/run/xen"))
    for display in [hvm] if _is_hvm(fields) else fields.get("vfbs", ()):
        yield from _display(display)
    for serial in map(str, filter(None, [hvm.get("serial"), *hvm.get("serial_list", ())])):
        if serial.startswith("file:"):
            yield _directory(os.path.dirname(serial.removeprefix("file:")))
        elif serial.startswith("/"):
            yield _file(serial)
        elif serial not in ("pty", "null", "none", "vc", "stdio"):
            yield Requirement(f"QEMU opens serial port {serial}")
    for channel in fields.get("channels", ()):
        if path := channel.get("connection.socket", {}).get("path"):
            yield _directory(os.path.dirname(path))


def _display(display: Fields) -> Iterator[Requirement]:
    """Yield the requirements of a display: its VNC and SPICE addresses, SDL window and keymap. By default VNC is on,
    listens on the loopback address, and uses any free port.
    """
    vnc, spice = display.get("vnc", {}), display.get("spice", {})
    listen = str(vnc.get("listen") or "127.0.0.1")
    if _is_on(vnc.get("enable"), default=True) and listen.startswith("unix:"):
        yield _directory(os.path.dirname(listen.removeprefix("unix:")))
    elif _is_on(vnc.get("enable"), default=True):
        host, number = re.fullmatch(r"(.*?)(?::(\d+))?", listen, re.DOTALL).groups()  # type: ignore[union-attr] # total
        fixed = not _is_on(vnc.get("findunused"), default=True)
        yield _listener("VNC", host, VNC_PORT + int(number or vnc.get("display", 0)) if fixed else 0)
    if _is_on(spice.get("enable")):
        for port in filter(None, (spice.get("port"), spice.get("tls_port"))):
            yield _listener("SPICE", str(spice.get("host", "")), int(port))
        yield Requirement("QEMU supports SPICE")
    if _is_on(display.get("sdl", {}).get("enable")):
        yield Requirement("QEMU opens an SDL window")
    if keymap := display.get("keymap"):
        yield Requirement(f"keymap {keymap}", lambda root: any((root / each / keymap).exists() for each in _KEYMAPS))


def _nics(fields: Fields, root: Path | None) -> Iterator[Requirement]:
    for number, nic in enumerate(fields.get("nics", ())):
        if domain := _driver_domain(nic):
            yield Requirement(f"driver domain {domain} serves vif {number}")
            continue
        script, bridge = str(nic.get("script") or "vif-bridge"), _bridge_name(nic)
        match vif_script(nic):
            case "vif-bridge":
                yield Requirement(f"bridge {bridge}", partial(_has_bridge, bridge))
                yield Requirement(f"link state up on bridge {bridge}", partial(_is_not_down, bridge))
            case "vif-openvswitch" | "vif-openvswitch-checkpointd":
                name = _ovs_bridge_name(nic)
                yield Requirement(f"Open vSwitch bridge {name}", partial(_has_ovs_bridge, name))
            case _:
                yield Requirement(f"hotplug script {script} connects vif {number}")
        if gateway := nic.get("gatewaydev"):
            yield Requirement(f"interface {gateway}", partial(_has_interface, str(gateway)))
        emulated = _is_hvm(fields) and nic.get("nictype") != "vif"
        if wanted := nic.get("ifname"):  # the script fails if it cannot rename the vif
            for name in (wanted, f"{wanted}-emu")[: 1 + emulated]:
                yield Requirement(f"an unused interface name {name}", partial(_has_no_interface, name), exclusive=True)
        yield from _script(script, root)
        if vif_script(nic) == "vif-openvswitch-checkpointd":
            yield from _script("vif-openvswitch", root)
        yield from map(_module, ("xen-netback", "tun")[: 1 + emulated])


def _rest(fields: Fields) -> Iterator[Requirement]:
    for kind, devices in fields.items():
        if isinstance(devices, list) and devices and kind not in _KNOWN_DEVICES:
            yield Requirement(f"libxl attaches the devices in {kind}")
    yield Requirement(f"{STATE_SPACE >> 20} MiB of writable space in /var/lib/xen", _has_state_space)


def _script(script: str, root: Path | None) -> Iterator[Requirement]:
    """Yield the requirements of a hotplug script: the script itself and, with `root`, its interpreter, the libraries
    that it sources, and the programs that they run.
    """
    path = os.path.join((XenPaths() if root is None else installed(root)).scripts, script)
    yield Requirement(f"executable hotplug script {path}", lambda root: _is_executable(_below(root, path)))
    yield _directory("/var/log/xen")  # the probe of START_DIRECTORIES skips it if it was deleted
    files = [path]
    for file in files if root is not None else ():  # `files` grows while it is read
        text = _read(_below(root or Path("/"), file))
        if not text:
            continue
        if file == path and (interpreter := re.match(r"#!\s*(/\S+)", text)):
            yield _program(interpreter[1])
        yield from map(_program, _PROGRAMS.get(os.path.basename(file), ()))
        for library in (os.path.join(os.path.dirname(path), name) for name in _SOURCED.findall(text)):
            if library not in files:
                files.append(library)
                yield _file(library)


# -------------------------------------------------------------------- the configuration


def _is_hvm(fields: Fields) -> bool:
    return bool(fields.get("c_info", {}).get("type") == "hvm")


def _hvm(fields: Fields) -> Fields:
    return dict(fields.get("b_info", {}).get("type.hvm", {}))


def _is_on(value: object, *, default: bool = False) -> bool:
    """Read a libxl_defbool: "True", "False", or absent."""
    return value == "True" or (default and value != "False")


def _driver_domain(device: Fields) -> object:
    return device.get("backend_domname") or device.get("backend_domid")


def _is_qdisk(disk: Fields) -> bool:
    """Return whether QEMU in dom0 serves `disk`: its backend is qdisk, or is unset and its format is not raw."""
    by_format = disk.get("format", "raw") != "raw" and not disk.get("backend")
    return (disk.get("backend") == "qdisk" or by_format) and not _driver_domain(disk)


def _ovs_bridge_name(nic: Fields) -> str:
    return re.split(r"[.:]", _bridge_name(nic))[0]  # BRIDGE[.TAG][:TRUNK...]


def _bridge_name(nic: Fields) -> str:
    return str(nic.get("bridge") or "xenbr0")  # libxl's default, which the configuration does not record


# -------------------------------------------------------------------- probes


def _file(path: str) -> Requirement:
    return Requirement(path, lambda root: _below(root, path).exists())


def _directory(path: str) -> Requirement:
    return Requirement(f"writable directory {path}", lambda root: os.access(f"{_below(root, path)}/", os.W_OK))


def _program(name: str) -> Requirement:
    # xl and its scripts inherit this process's PATH.
    return Requirement(f"program {name}", lambda _: _which(name))


def _module(name: str) -> Requirement:
    def probe(root: Path) -> bool:
        if (root / "sys/module" / name.replace("-", "_")).exists():
            return True
        installed = root / "lib/modules" / os.uname().release
        # Without lib/modules the kernel is monolithic, and does not list its drivers.
        lists = (_read(installed / each) for each in ("modules.dep", "modules.builtin"))
        return not installed.parent.exists() or any(f"/{name}.ko" in text for text in lists)

    return Requirement(f"kernel module {name}", probe)


def _listener(service: str, host: str, port: int) -> Requirement:
    """Return the requirement that QEMU can listen on `host` (empty: all addresses) and `port` (0: any)."""

    def probe(_: Path) -> bool:
        # Any other name fails, because QEMU would need a name server during the failover.
        address = "127.0.0.1" if host == "localhost" else host.strip("[]") or None
        found = socket.getaddrinfo(address, port, flags=socket.AI_PASSIVE | socket.AI_NUMERICHOST)
        with socket.socket(found[0][0]) as trial:
            # With this option and without listen(), the trial does not block a QEMU that starts at the same moment.
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind(found[0][4])
        return True

    return Requirement(
        f"{service} address {host}" + (f" with free port {port}" if port else ""), probe, exclusive=bool(port)
    )


def _below(root: Path, path: str) -> Path:
    return root / path.lstrip("/")


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""
    except (OSError, ValueError):
        return ""


def _number(path: Path) -> int:
    return int(_read(path) or "0", 0)


def _which(name: str) -> str | None:
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:{_SCRIPT_PATH}")


def _has_boot_loader(name: str, root: Path) -> bool:
    """Return whether libxl would find this program: a name in its own directory, or else in the PATH."""
    if name.startswith("/"):
        return _is_executable(_below(root, name))
    return bool(first(root, (f"{each}/{glob.escape(name)}" for each in installed(root).programs)) or _which(name))


def _is_executable(path: Path) -> bool:
    return path.is_file() and os.access(path, os.X_OK)


def _is_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return False
    return True


def _qemu(root: Path) -> Path | None:
    return first(root, installed(root).qemu)


def _runs(qemu: Path | None) -> bool:
    """Return whether this QEMU starts, which also proves that its libraries are installed."""
    try:
        return qemu is not None and _succeeds(str(qemu), "--version")
    except subprocess.TimeoutExpired:
        return True  # it has started, on a busy host; libxl waits three times as long


def _has_virtio_machine(root: Path) -> bool:
    """Return whether the installed QEMU still has the machine type of virtio guests; it removes a type after six years.
    Given an unknown type, QEMU prints the supported machines instead of that type's options.
    """
    command = [str(_below(root, VIRTIO_DEVICE_MODEL)), "-machine", "pc,help"]
    with suppress(OSError, subprocess.TimeoutExpired):  # see _runs()
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=RUN_TIMEOUT)
        return b"Supported machines" not in result.stdout
    return True


def _succeeds(*command: str) -> bool:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=RUN_TIMEOUT)
    return done.returncode == 0


def _has_interface(name: str, root: Path) -> bool:
    return (root / "sys/class/net" / name).exists()


def _has_no_interface(name: str, root: Path) -> bool:
    return not _has_interface(name, root)


def _bridge(name: str, root: Path) -> Path:
    """Return the sysfs directory of the bridge that vif-bridge uses for `name`. It uses ethN if xenbrN is missing."""
    if name.startswith("xenbr") and not _has_interface(name, root):
        name = name.replace("xenbr", "eth", 1)
    return root / "sys/class/net" / name


def _has_bridge(name: str, root: Path) -> bool:
    return (_bridge(name, root) / "bridge").is_dir()


def _is_not_down(name: str, root: Path) -> bool:
    """Return whether the bridge is up. vif-bridge succeeds on a bridge that is down, but the guest is unreachable. A
    missing bridge passes, because another requirement reports it.
    """
    return not _has_bridge(name, root) or bool(_number(_bridge(name, root) / "flags") & _IFF_UP)


def _has_ovs_bridge(name: str, _: Path) -> bool:
    program = _which("ovs-vsctl")
    try:
        return program is not None and _succeeds(program, f"--timeout={OVS_TIMEOUT}", "br-exists", name)
    except subprocess.TimeoutExpired:
        return False


def _has_state_space(root: Path) -> bool:
    found = os.statvfs(root / "var/lib/xen")
    return not found.f_flag & os.ST_RDONLY and found.f_bfree * found.f_frsize >= STATE_SPACE  # root may use the reserve


# -------------------------------------------------------------------- host checks


_SETTINGS: Final = "etc/xen/xl.conf"
_VERSION: Final = re.compile(rb"\bversion (\d+(?:\.\d+)*)")
# With this option on Xen's command line, xl does not balloon dom0 (xl.conf(5), autoballoon). Its value is a
# comma-separated list of sizes or percentages. xl ignores a value that it cannot parse.
_SIZE: Final = r"-?\d+[bBkKmMgGtT]?"
_DOM0_MEM: Final = re.compile(rf"(^| )dom0_mem=((min:|max:)?({_SIZE}|({_SIZE}\+)?\d{{1,2}}%),?)+($| )")


def check_can_restore(config: str, *, xl: str = "xl", timeout: float = TIMEOUT, root: str = "/") -> Problem | None:
    """Return why xl could not build the guest of `config` on this host, or None. Checks the guest's requirements, such
    as bridges, and runs `xl list 0` for at most `timeout` s to test xl, xenstored and Xen. An empty `config` tests only
    xl. Any other must have passed permissions.require_allowed().
    """
    if absent := missing(config, root):
        return Problem(
            "requirements-missing",
            f"The guest's configuration requires what this host does not have: {', '.join(absent)}.",
            "A failover would fail. Create or install the missing items on this host, or remove them from the "
            "guest's configuration.",
        )
    try:
        run(xl, "list", "0", timeout=timeout)
    except HypervisorError as error:
        return Problem("xl-failed", str(error))
    return None


def device_model_version(config: str, root: str = "/") -> str:
    """Return the version of the device model for `config` (libxl's JSON), such as "7.2.22", or "" if it is missing or
    unknown. That program is executed, so another host's `config` must have passed permissions.require_allowed().
    """
    qemu = _qemu(Path(root))
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        if (override := json.loads(config)["b_info"]["device_model"]) not in (None, VIRTIO_DEVICE_MODEL):
            qemu = _below(Path(root), str(override))
    if not qemu:
        return ""
    try:
        result = subprocess.run([qemu, "--version"], stdin=subprocess.DEVNULL, capture_output=True, timeout=RUN_TIMEOUT)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    found = _VERSION.search(result.stdout)
    return found[1].decode() if found else ""


def has_network(config: str) -> bool:
    """Return whether the guest of `config` (libxl's JSON) has a network. False if `config` is malformed."""
    try:
        return bool(json.loads(config).get("nics"))
    except (ValueError, AttributeError, RecursionError):
        return False


def require_fixed_dom0(*, xl: str = "xl", timeout: float = TIMEOUT, root: str = "/") -> None:
    """Raise UsageError if xl autoballoons dom0. xl would then hold its global lock while it builds a domain
    (xl_vmcontrol.c, create_domain()), which for a paused domain is as long as the guest is protected. Raises
    HypervisorError if xl fails.
    """
    try:
        with open(os.path.join(root, _SETTINGS), encoding="utf-8", errors="replace") as file:
            found = re.findall(r"""^\s*autoballoon\s*=\s*["']?(\w+)""", file.read(), re.MULTILINE)
    except OSError:
        found = []
    word = found[-1] if found else "auto"
    if word in ("off", "0"):
        return
    if word not in ("on", "1") and _DOM0_MEM.search(run(xl, "info", "xen_commandline", timeout=timeout).strip()):
        return
    raise UsageError(
        "xl autoballooning is enabled on this host. No other domain could be created while a guest is replicated here. "
        "Boot Xen with dom0_mem=SIZE,max:SIZE (Debian: GRUB_CMDLINE_XEN_DEFAULT in /etc/default/grub.d/xen.cfg), and "
        'do not set autoballoon="on" in /etc/xen/xl.conf.'
    )
