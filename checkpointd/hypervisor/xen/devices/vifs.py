"""Buffers the output of one Xen guest on all of its vifs, including hotplugged ones.

netback creates the interface of a new vif first. The hotplug script then adds it to a bridge, and only after that can
the guest send (Linux, xen-netback/xenbus.c). The monitor thread in domain.py reacts to the kernel's link event, so a
new vif is buffered before its first packet.

An HVM guest has a second interface beside each vif, for its emulated NIC. The device model creates it before the guest
runs, and removes it when the PV drivers unplug the NIC. It is buffered like a vif.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.devices.net import state
from checkpointd.devices.net.buffer import NetworkOutput
from checkpointd.devices.net.checks import InterfaceProblems, check_interfaces, policer_bursts
from checkpointd.devices.net.topology import LinkEvents
from checkpointd.hypervisor.xen.devices.attached import EMULATED, NETWORK, Device, interfaces
from checkpointd.util.errors import HypervisorError, NativeError

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import DomainInfo


def vifs_among(domid: int, devices: Iterable[Device], present: Iterable[str]) -> list[str]:
    """Return the guest's vifs and emulated NICs among the interfaces `present`. Each has its default name, such as
    vif4.0, until the hotplug script renames it to the configured `vifname`.
    """
    named = {device.interface for device in devices if device.interface}
    first = re.compile(rf"{NETWORK}{domid}\.\d+")
    return [name for name in present if (vif := name.removesuffix(EMULATED)) in named or first.fullmatch(vif)]


def obstacles_for(domid: int, devices: Sequence[Device]) -> InterfaceProblems:
    """Map the name of each of the guest's interfaces whose output cannot be buffered to the reason."""
    return check_interfaces(_interfaces(domid, devices))


def policers_for(domid: int, devices: Sequence[Device]) -> dict[str, int]:
    """Map each of the guest's interfaces that has tc policers (rate limits) to their smallest burst. A burst is given
    as the ns that it takes to send at the policer's rate.
    """
    return policer_bursts(_interfaces(domid, devices))


def _interfaces(domid: int, devices: Sequence[Device]) -> list[str]:
    return list(dict.fromkeys([*interfaces(devices), *vifs_among(domid, devices, _present())]))


def _present() -> list[str]:
    return [name for _, name in socket.if_nameindex()]


def is_connected(vif: str) -> bool:
    """Return whether the guest's driver has connected to this vif, so that it can receive frames."""
    link = Path("/sys/class/net", vif)
    try:
        # The kernel updates the operational state, and starts the queue, some time after the carrier has changed.
        return (link / "carrier").read_bytes() == b"1\n" and (link / "operstate").read_bytes() == b"up\n"
    except OSError:  # it is down or gone
        return False


class GuestNetwork:
    """The output buffer of one guest, and the netlink socket that detects new vifs.

    One thread at a time calls follow(). `output` is for the engine.
    """

    def __init__(
        self, info: DomainInfo, run_dir: Path, limit: int, devices: Iterable[Device], unbuffered: Iterable[Device]
    ) -> None:
        """Prepare to buffer the output of the vifs in `devices`, except those in `unbuffered`. Output that an earlier
        engine has left blocked stays blocked. `limit`: buffer size in bytes. Raises HypervisorError.
        """
        self._domid = info.domid
        self._unbuffered = {device.interface for device in unbuffered}
        self._state_path = state.path_of(run_dir, info.domid)
        self._events = LinkEvents()
        try:
            self.output = NetworkOutput(
                self._names(devices), self._state_path, limit, uuid=info.uuid, domid=info.domid, name=info.name
            )
        except BaseException:
            self._events.close()
            raise

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a link or tc filter changes. follow() resets it."""
        return self._events.fileno()

    def follow(self, devices: Iterable[Device]) -> None:
        """Start to buffer the output of new vifs in `devices`, and restore the buffer's tc filters if another program
        has removed them. Raises HypervisorError.
        """
        try:
            self._events.clear()
            self.output.sync_interfaces(self._names(devices))
        except (OSError, NativeError) as error:
            raise HypervisorError(
                f"Cannot buffer the output of a new vif: {str(error).removesuffix('.')}. Check the guest's vifs with "
                "`xl network-list`, then restart `checkpointd primary` for the guest."
            ) from error

    def close(self, *, ended: bool) -> None:
        """Detach from the guest's vifs. If buffering was turned off, remove the tc filters; otherwise the output stays
        blocked. `ended`: the guest has terminated, so remove its output state file in either case. Raises
        HypervisorError.
        """
        self._events.close()
        self.output.close()
        if ended:
            self._state_path.unlink(missing_ok=True)

    def _names(self, devices: Iterable[Device]) -> dict[str, int]:
        """Map the name of each interface to buffer to the devid of its vif."""
        devices = list(devices)
        devids = {device.interface: device.ident for device in devices if device.interface}
        return {
            name: int(devids.get(vif) or vif.rpartition(".")[2])
            for name in vifs_among(self._domid, devices, _present())
            if (vif := name.removesuffix(EMULATED)) not in self._unbuffered
        }
