"""Lists the devices of a Xen domain, and checks whether they allow protection.

Devices are read from libxl's list in xenstore, /libxl/DOMID/device/CLASS/ID, which the guest cannot write. Each entry
names its backend node, which holds the details.

Device I/O can bypass the checkpoint: disk writes and sent packets are not rolled back when the guest resumes from an
earlier epoch. Disks must therefore be replicated (devices/block/), and packets buffered until their epoch is
acknowledged (devices/net/buffer.py). Persistent grants are refused as well: a backend's writes through a mapped grant
enter the dirty log only when it is unmapped (xen/common/grant_table.c), so the replica would miss them.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING, Final, Protocol

from checkpointd.hypervisor.xen.devices.disk_config import SCRIPT, is_replicated
from checkpointd.util.errors import DOCS, UnsupportedGuestError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.devices.net.checks import InterfaceProblems
    from checkpointd.hypervisor.base import DomainInfo, UnsafeOptions

DISK: Final = "vbd"
NETWORK: Final = "vif"
PASSTHROUGH: Final = ("pci", "dtdev", "vusb")
# Interactive devices, which the toolstack recreates with the domain.
HARMLESS: Final = ("console", "vkbd", "vfb")
# libxl's suffix for the tap interface of an HVM guest's emulated NIC, which may exist beside each vif.
EMULATED: Final = "-emu"
# QEMU's name for each image format that libxl names differently in a backend's `params` (libxl_device.c).
_QEMU_FORMATS: Final = {"aio": "raw", "vhd": "vpc"}
# Block devices whose names show that their data is on the network.
_NETWORK_DEVICE: Final = re.compile(r"/dev/(drbd|rbd|nbd|disk/by-path/.*(iscsi|fc)-)")
# The field of UnsafeOptions that allows each problem. All other problems are always refused.
_UNSAFE_OPTIONS: Final = {
    "disk-not-replicated": "disk",
    "output-not-bufferable": "output",
    "persistent-grants": "grants",
}


class StoreReader(Protocol):
    """The part of lib.Xenstore that this module needs, so that tests can run without Xen."""

    def read(self, path: str) -> str | None:
        """Return the value of a node. None: there is no such node."""
        ...

    def list(self, path: str) -> list[str]:
        """Return the names of a node's children. Empty if there is no such node."""
        ...


@dataclass(frozen=True, slots=True)
class Device:
    """One device of a guest, as the toolstack, the backend and the frontend describe it."""

    kind: str  # its class in xenstore: "vbd", "vif", "pci", ...
    ident: str  # its number in xenstore
    name: str  # for messages: "xvda", or kind and number
    target: str = ""  # such as "phy:/dev/vg/web" or "bridge xenbr0"
    _: KW_ONLY
    writable: bool = False  # disks: the mode is not read-only, or is unknown
    ours: bool = False  # disks: uses checkpointd's hotplug script, so it can be replicated
    script: str = field(default="", compare=False)  # disks: file name of the hotplug script
    backend: str = field(default="", compare=False)  # disks: the backend's xenstore node
    persistent_grants: bool = False  # disks: backend and frontend have negotiated persistent grants
    dropped: bool = False  # disks: QEMU failed to create the backend, and removed its node
    interface: str = ""  # vifs: the interface name in dom0; "": the backend is in a driver domain
    mac: str = ""  # vifs: the guest's MAC address
    remus: bool = False  # vifs: `xl remus` has installed its network buffer

    def __str__(self) -> str:
        return f"{self.name} ({self.target})" if self.target else self.name


@dataclass(frozen=True, slots=True)
class DeviceCheck:
    """A guest's device problems: those that prevent protection, and those that an unsafe option allows."""

    refused: tuple[Problem, ...]  # these prevent protection
    unprotected: tuple[Problem, ...]  # these are allowed by an unsafe option, and shown in `status`


def devices_of(store: StoreReader, domid: int) -> tuple[Device, ...]:
    """List every device of a domain, in the order of class and number.

    The toolstack may remove a device during the scan, so scan until two consecutive results agree. Values that the
    guest writes are not compared, because a guest could otherwise keep this loop running.
    """
    now = _read_all(store, domid)
    while True:
        before, now = now, _read_all(store, domid)
        if not device_changes(before, now):
            return now


def described_devices(
    store: StoreReader, domid: int, describe: Callable[[], DomainInfo]
) -> tuple[DomainInfo, tuple[Device, ...]]:
    """Call `describe` to read a domain's description, and return that with the matching list of its devices.

    The call is repeated if the devices change meanwhile. A disk that was attached between the description and the list
    of devices would neither be replicated, nor be detected as a change.
    """
    now = devices_of(store, domid)
    while True:
        before, info = now, describe()
        now = devices_of(store, domid)
        if not device_changes(before, now):
            return info, now


def _read_all(store: StoreReader, domid: int) -> tuple[Device, ...]:
    top = f"/libxl/{domid}/device"
    return tuple(
        _read(store, domid, kind, ident)
        for kind in sorted(store.list(top))
        for ident in sorted(store.list(f"{top}/{kind}"), key=lambda text: (len(text), text))
    )


def _read(store: StoreReader, domid: int, kind: str, ident: str) -> Device:
    entry = f"/libxl/{domid}/device/{kind}/{ident}"
    backend = store.read(f"{entry}/backend") or ""
    frontend = store.read(f"{entry}/frontend") or ""

    def at(node: str, key: str) -> str:
        return (store.read(f"{node}/{key}") or "") if node else ""

    if kind == DISK:
        driver, image = at(backend, "type"), at(backend, "params")
        if not driver and at(entry, "type") == "qdisk":  # libxl's entry has a copy of what it wrote for the backend
            return Device(kind, ident, at(entry, "dev"), f"qdisk:{at(entry, 'params')}", dropped=True)
        return Device(
            kind,
            ident,
            at(backend, "dev") or f"disk {ident}",
            f"{driver}:{image}" if image else "empty",
            writable=at(backend, "mode") != "r",
            ours=is_replicated(script := at(backend, "script")),
            script=os.path.basename(script),
            backend=backend,
            # Both ends must offer the feature (Linux, xen-blkback). They negotiate it when they connect.
            persistent_grants=at(backend, "feature-persistent") == "1" and at(frontend, "feature-persistent") == "1",
        )
    if kind == NETWORK:
        bridge = at(backend, "bridge")
        here = backend.startswith("/local/domain/0/")
        return Device(
            kind,
            ident,
            f"vif{ident}",
            f"bridge {bridge}" if bridge else "",
            interface=(at(backend, "vifname") or f"{NETWORK}{domid}.{ident}") if here else "",
            mac=at(backend, "mac"),
            # This node exists as long as the buffer does (remus-netbuf-setup).
            remus=store.read(f"/libxl/{domid}/remus/netbuf/{ident}/ifb") is not None,
        )
    return Device(kind, ident, f"{kind} {ident}")


def check_devices(devices: Iterable[Device], allow: UnsafeOptions, obstacles: InterfaceProblems | None) -> DeviceCheck:
    """Return the problems of a guest's `devices`, divided into those that prevent protection and those that `allow`
    accepts. `obstacles`: by interface name, why a vif's output cannot be buffered; None: no output will be buffered.
    """
    refused: list[Problem] = []
    unprotected: list[Problem] = []
    for device in devices:
        for problem in _problems(device, obstacles):
            option = _UNSAFE_OPTIONS.get(problem.code)
            if option and getattr(allow, option):
                unprotected.append(
                    Problem(problem.code, f"{problem.message} Allowed by --unsafe-{option}. No action is needed.")
                )
            else:
                refused.append(problem)
    return DeviceCheck(tuple(refused), tuple(unprotected))


def _problems(device: Device, obstacles: InterfaceProblems | None) -> Iterator[Problem]:
    """Yield each problem of this device, including those that an unsafe option allows."""
    if device.kind == DISK:
        if device.writable and not device.ours:
            yield Problem(
                "disk-not-replicated",
                f"Disk {device} is writable but not replicated. After a failover, its file systems and databases may "
                "be lost at the next boot.",
                f"{_replication_hint(device)} Alternatively, make the disk read-only.",
            )
        if device.dropped:
            yield Problem(
                "disk-backend-missing",
                f"QEMU could not create a backend for disk {device}. The guest would not start on another host.",
                "See /var/log/xen/qemu-dm-NAME.log for the cause. Use a raw file without `backendtype=qdisk`, and "
                "restart the guest.",
            )
        yield from grant_problems((device,))
    elif device.kind == NETWORK:
        if obstacles is not None and (cause := _obstacle(device, obstacles)):
            yield Problem(
                "output-not-bufferable",
                f"The output of {device} cannot be buffered. {cause.message} A failover could roll back state that "
                "clients have already seen.",
                cause.hint,
            )
    elif device.kind in PASSTHROUGH:
        yield Problem(
            "passthrough-device",
            f"Device {device} is passed through from the host. Its DMA bypasses the dirty log, and no other host has "
            "the device.",
            f"Detach the device with `xl {device.kind}-detach`, or remove it from the guest's configuration.",
        )
    elif device.kind not in HARMLESS:
        yield Problem(
            "unknown-device",
            f"Device {device} is of an unknown type. Its behaviour in a failover cannot be predicted.",
            "Remove the device from the guest's configuration.",
        )


def grant_problems(devices: Iterable[Device]) -> list[Problem]:
    """Return a problem for each disk with persistent grants, which only exclude the replication of the memory."""
    return [
        Problem(
            "persistent-grants",
            f"Disk {device} uses persistent grants. Data read from the disk bypasses the dirty log.",
            "Boot the guest with xen_blkfront.feature_persistent=0 on its kernel command line, or load xen_blkback "
            "in dom0 with feature_persistent=0 and restart the guest.",
        )
        for device in devices
        if device.persistent_grants
    ]


def _replication_hint(disk: Device) -> str:
    """Return instructions for converting a disk to a replicated one."""
    driver, _, source = disk.target.partition(":")
    format_ = "raw"
    if driver == "qdisk":
        prefix, _, source = source.partition(":")
        format_ = _QEMU_FORMATS.get(prefix, prefix)
    volume, prepare = source, ""
    if not source.startswith("/") or _NETWORK_DEVICE.match(source) or disk.script not in ("", "block"):
        # Only its script or QEMU can interpret the target (DRBD, iSCSI, RBD), and both hosts would share it.
        volume = "VOLUME"
        prepare = "Shut down the guest, and copy the disk's contents to a local volume or raw file VOLUME. "
    elif format_ != "raw":
        on_device = source.startswith("/dev/")
        volume = "VOLUME" if on_device else f"{source}.raw"
        command = shlex.join(("qemu-img", "convert", "-f", format_, "-O", "raw", source, volume))
        into = "a new volume VOLUME of the disk's virtual size" if on_device else "a raw file"
        prepare = f"Shut down the guest, and convert the image to {into}: `{command}`. "
    return (
        f"{prepare}Configure the disk as 'format=raw, vdev={disk.name}, access=rw, "
        f"script={SCRIPT}, target={volume}', and restart the guest ({DOCS}/guide/disks.md)."
    )


def _obstacle(vif: Device, obstacles: InterfaceProblems) -> Problem | None:
    """Return why the output of `vif` cannot be buffered, or None. `obstacles`: the known causes, by interface name."""
    if not vif.interface:
        return Problem(
            "driver-domain",
            "The vif's backend is in a driver domain.",
            "Remove `backend=` from the guest's `vif` line.",
        )
    if vif.remus:
        return Problem(
            "xl-remus-buffer",
            "`xl remus` has installed its network buffer on the vif.",
            "Stop `xl remus`. If it is not running, detach and reattach the vif.",
        )
    return obstacles.get(vif.interface) or obstacles.get(vif.interface + EMULATED)


def interfaces_of(store: StoreReader, domid: int) -> dict[str, str]:
    """Map each dom0 interface of a domain to the guest's MAC address. Empty if the domain has no network or is gone.

    The interfaces of emulated NICs come last, and need not exist. The order matters because a bridge learns the port
    that sent last: a vif is idle while the guest uses the emulated NIC, and a guest that uses the vif has unplugged it.
    """
    vifs = interfaces(devices_of(store, domid))
    return vifs | {name + EMULATED: mac for name, mac in vifs.items()}


def interfaces(devices: Iterable[Device]) -> dict[str, str]:
    """Map the dom0 name of each vif to the guest's MAC address. Skips vifs without an address, which the toolstack is
    still adding or removing.
    """
    return {device.interface: device.mac for device in devices if device.interface and device.mac}


def unbufferable(devices: Iterable[Device], obstacles: InterfaceProblems) -> list[Device]:
    """Return the vifs whose output cannot be buffered."""
    return [device for device in devices if device.kind == NETWORK and _obstacle(device, obstacles)]


def require_supported(
    devices: Iterable[Device], allow: UnsafeOptions, obstacles: InterfaceProblems | None
) -> list[Problem]:
    """Check the devices with check_devices(), and return the risks that an unsafe option has accepted. Raises
    UnsupportedGuestError with all refusals, if there are any.
    """
    result = check_devices(devices, allow, obstacles)
    if result.refused:
        raise UnsupportedGuestError(" ".join(["The guest's devices cannot be protected.", *map(str, result.refused)]))
    return list(result.unprotected)


def device_changes(before: Iterable[Device], now: Iterable[Device]) -> list[str]:
    """Return one phrase for each device that was removed or added between `before` and `now`. A device does not count
    as changed if only its use of persistent grants or of the network buffer of `xl remus` differs.
    """
    old, new = ({replace(d, persistent_grants=False, remus=False): d for d in each} for each in (before, now))
    return [
        *(f"{old[d]} was removed" for d in old if d not in new),
        *(f"{new[d]} was added" for d in new if d not in old),
    ]
