"""Lists the devices of a Xen domain, and tells which of them stand in the way of its protection.

Devices are read from the toolstack's own list in xenstore, /libxl/DOMID/device/CLASS/ID, which the guest cannot write;
each entry names its backend's node, which has the rest. Everything here reads through a Reader, so that tests need no
Xen.

A device is a way around the checkpoint. What a guest writes to a disk, or sends by a vif, is not undone when the guest
goes on elsewhere from an earlier epoch. So what it writes has to be a part of its epochs (disks/), and what it sends is
held until its epoch is acknowledged (net/buffer.py). A disk or vif is refused if that cannot be done. What a
backend writes into the guest's memory through a grant that it keeps mapped is in the dirty log only once it is unmapped
(xen/common/grant_table.c), so the replica would lack it.
"""

from __future__ import annotations

import os
import re
import shlex
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, Protocol

from checkpointd.hypervisor.xen.disks.config import SCRIPT, is_replicated
from checkpointd.util.errors import UnsupportedGuestError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from checkpointd.hypervisor.base import UnsafeOptions
    from checkpointd.net.checks import InterfaceProblems

DISK: Final = "vbd"
NETWORK: Final = "vif"
PASSTHROUGH: Final = ("pci", "dtdev", "vusb")
# Console, keyboard, mouse and screen are for a person, and whoever builds the domain sets them up anew.
HARMLESS: Final = ("console", "vkbd", "vfb")
# Beside each vif of an HVM guest its device model may have an interface for the emulated card. Libxl names it so.
EMULATED: Final = "-emu"
# QEMU's name for each image format that libxl names differently in a backend's `params` (libxl_device.c).
_QEMU_FORMATS: Final = {"aio": "raw", "vhd": "vpc"}
# Block devices whose names show that their data is on the network.
_NETWORK_DEVICE: Final = re.compile(r"/dev/(drbd|rbd|nbd|disk/by-path/.*(iscsi|fc)-)")

NO_PERSISTENT_GRANTS: Final = (
    "start the guest with xen_blkfront.feature_persistent=0 on its kernel's command line, or load dom0's xen_blkback "
    "with feature_persistent=0 and create the guest anew"
)


class StoreReader(Protocol):
    """The part of lib.Store that this module needs."""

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
    name: str  # for people: "xvda", or kind and number
    target: str = ""  # what is behind it: "phy:/dev/vg/web", "bridge xenbr0"
    writable: bool = False  # for disks: the guest may write to it, or the backend does not say
    ours: bool = False  # for disks: it is served by our script, so that it can be a part of the guest's epochs
    script: str = field(default="", compare=False)  # for disks: the file name of its hotplug script
    backend: str = field(default="", compare=False)  # for disks: the backend's node in xenstore
    persistent_grants: bool = False  # for disks: backend and guest agreed to keep pages mapped
    dropped: bool = False  # for disks: QEMU could not serve it, and has removed its backend
    interface: str = ""  # for networks: the name that the vif has in dom0; "": a driver domain has it
    mac: str = ""  # for networks: the guest's address
    remus: bool = False  # for networks: `xl remus` has put a buffer of its own on the vif

    def __str__(self) -> str:
        return f"{self.name} ({self.target})" if self.target else self.name


@dataclass(frozen=True, slots=True)
class DeviceCheck:
    """What a guest's devices mean for its protection, with one sentence for each problem."""

    refused: tuple[str, ...]  # why protection must not begin, and what to do
    unprotected: tuple[str, ...]  # the risks that an unsafe option allows; `status` shows them


def devices_of(store: StoreReader, domid: int) -> tuple[Device, ...]:
    """List every device of a domain, in the order of class and number.

    Xenstore is read node by node, and the toolstack may remove a device meanwhile. So it is read until two readings in
    a row agree, except in what the guest writes: a guest could otherwise keep this loop running.
    """
    now = _read_all(store, domid)
    while True:
        before, now = now, _read_all(store, domid)
        if not device_changes(before, now):
            return now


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
            # Pages stay mapped only if both ends say so (Linux, xen-blkback). They agree on it when they connect.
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
            # libxl notes the buffer here, and takes the note away with the buffer (remus-netbuf-setup).
            remus=store.read(f"/libxl/{domid}/remus/netbuf/{ident}/ifb") is not None,
        )
    return Device(kind, ident, f"{kind} {ident}")


def check_devices(devices: Iterable[Device], allow: UnsafeOptions, obstacles: InterfaceProblems | None) -> DeviceCheck:
    """Judge what the devices mean for protection under these allowances. `obstacles`: None if nobody is to hold the
    guest's output, as when it is only saved. Then its networks are no problem, and no disk is taken along.
    """
    refused: list[str] = []
    unprotected: list[str] = []
    for device in devices:
        for problem in _problems(device, obstacles):
            if problem.option and getattr(allow, problem.option):
                unprotected.append(f"{device}: {problem.risk} (--unsafe-{problem.option})")
            else:
                refused.append(f"{device}: {problem.risk}; {problem.remedy}")
    return DeviceCheck(tuple(refused), tuple(unprotected))


@dataclass(frozen=True, slots=True)
class _Problem:
    """One reason why a device does not fit protection."""

    risk: str
    remedy: str
    option: str = ""  # the unsafe option (see Allowances) that allows this device; empty: none does


def _problems(device: Device, obstacles: InterfaceProblems | None) -> Iterator[_Problem]:
    """Yield each reason why this device does not fit protection, allowed or not."""
    if device.kind == DISK:
        if device.writable and not (device.ours and obstacles is not None):
            yield _Problem(
                "a writable disk is not replicated: after a failover the guest goes on, and its file systems and "
                "databases may be lost at the next boot",
                f"{_way_for(device)}make it read-only, or accept that loss with --unsafe-disk",
                "disk",
            )
        if device.dropped:
            yield _Problem(
                "QEMU could not make a backend for it, and would not start the guest on another host",
                "see why in /var/log/xen/qemu-dm-NAME.log, give the disk a raw file without `backendtype=qdisk`, and "
                "start the guest anew",
            )
        if device.persistent_grants:
            yield _Problem(
                "its backend keeps the guest's pages mapped (persistent grants), and what it reads into them is not in "
                "the dirty log",
                NO_PERSISTENT_GRANTS,
            )
    elif device.kind == NETWORK:
        if obstacles is not None and (found := _obstacle(device, obstacles)):
            yield _Problem(
                f"what the guest sends cannot be held until its epoch is acknowledged, because: {found.message}",
                f"{found.hint} Or accept with --unsafe-output that a failover takes back what others have seen",
                "output",
            )
    elif device.kind in PASSTHROUGH:
        yield _Problem(
            "a device of the machine writes past the dirty log and exists on no other host",
            f"detach it (`xl {device.kind}-detach`, or its line in the guest's configuration)",
        )
    elif device.kind not in HARMLESS:
        yield _Problem(
            "nothing is known of how this kind of device behaves in a failover",
            "remove it from the guest's configuration",
        )


def _way_for(disk: Device) -> str:
    """Say how a disk becomes a part of the guest's epochs; "": it is served by our script already, and what takes no
    disk along is asked about.
    """
    if disk.ours:
        return ""
    driver, _, source = disk.target.partition(":")
    format_ = "raw"
    if driver == "qdisk":
        prefix, _, source = source.partition(":")
        format_ = _QEMU_FORMATS.get(prefix, prefix)
    volume, prepare = source, ""
    if not source.startswith("/") or _NETWORK_DEVICE.match(source) or disk.script not in ("", "block"):
        # The target means something only to its script or to QEMU (DRBD, iSCSI, RBD), and both hosts would share it.
        volume = "VOLUME"
        prepare = "shut the guest down, copy the disk's contents to a local volume or raw file VOLUME, "
    elif format_ != "raw":
        on_device = source.startswith("/dev/")
        volume = "VOLUME" if on_device else f"{source}.raw"
        command = shlex.join(("qemu-img", "convert", "-f", format_, "-O", "raw", source, volume))
        into = "a new volume VOLUME of the disk's virtual size" if on_device else "a raw file"
        prepare = f"shut the guest down, convert the image to {into} (`{command}`), "
    return (
        f"{prepare}write it in the guest's configuration, on both hosts, as 'format=raw, vdev={disk.name}, access=rw, "
        f"script={SCRIPT}, target={volume}', and restart the guest (docs/disks.md); or "
    )


def _obstacle(vif: Device, obstacles: InterfaceProblems) -> Problem | None:
    """Return why the output of this vif cannot be held, and what to do about it; None: it can be."""
    if not vif.interface:
        return Problem(
            "vif-in-driver-domain",
            "The vif's backend is in a driver domain.",
            "Give the vif a backend in dom0 (no `backend=` in its `vif` line).",
        )
    if vif.remus:
        return Problem(
            "vif-has-remus-buffer",
            "`xl remus` has left its network buffer on the vif.",
            "Stop `xl remus`. If it is not running, detach and reattach the vif.",
        )
    return obstacles.get(vif.interface) or obstacles.get(vif.interface + EMULATED)


def interfaces_of(store: StoreReader, domid: int) -> dict[str, str]:
    """Return the names by which a domain may send in dom0, each with the guest's MAC address. Empty: the domain has
    no network, or is gone.

    Those of emulated cards come last, and need not exist. A bridge learns a guest's place from who speaks last: a vif
    is silent while its guest uses the emulated card, and a guest that uses the vif has removed the card.
    """
    vifs = interfaces(devices_of(store, domid))
    return vifs | {name + EMULATED: mac for name, mac in vifs.items()}


def interfaces(devices: Iterable[Device]) -> dict[str, str]:
    """Return the names that the vifs among these devices have in dom0, each with the guest's MAC address. A vif without
    an address is left out, because the toolstack is just adding or removing it.
    """
    return {device.interface: device.mac for device in devices if device.interface and device.mac}


def unbufferable(devices: Iterable[Device], obstacles: InterfaceProblems) -> list[Device]:
    """Return the networks whose output cannot be held."""
    return [device for device in devices if device.kind == NETWORK and _obstacle(device, obstacles)]


def require_supported(
    devices: Iterable[Device], allow: UnsafeOptions, obstacles: InterfaceProblems | None
) -> list[str]:
    """Return a sentence for each risk that the user has allowed, which `status` shows as unprotected. Raises
    UnsupportedGuestError, with every reason, if a device is not allowed. `obstacles`: see check_devices().
    """
    judgement = check_devices(devices, allow, obstacles)
    if judgement.refused:
        raise UnsupportedGuestError("the guest's devices cannot be protected: " + "; and ".join(judgement.refused))
    return list(judgement.unprotected)


def device_changes(before: Iterable[Device], now: Iterable[Device]) -> list[str]:
    """Say in words which devices have come and gone. Persistent grants do not count, because both ends agree on them
    only when they connect; nor does a buffer of `xl remus`.
    """
    then, today = ({replace(d, persistent_grants=False, remus=False): d for d in each} for each in (before, now))
    return [
        *(f"{then[d]} is gone" for d in then if d not in today),
        *(f"{today[d]} is new" for d in today if d not in then),
    ]
