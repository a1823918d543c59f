"""Holds the output of one Xen guest: finds the vifs through which it sends, also those that are attached later.

netback makes the interface of a new vif first. Only then does the toolstack's script connect it to a bridge, and only
after that may the guest send (Linux, xen-netback/xenbus.c). So a new vif is held before its first packet, if somebody
looks as soon as the kernel tells of the interface. The thread that watches the guest does so (domain.py).

An HVM guest has a second interface beside each vif, for the card that its device model emulates. The device model makes
it before the guest runs, and removes it once the guest's own drivers have unplugged the card. It is held like a vif.
"""

from __future__ import annotations

import errno
import re
import socket
from typing import TYPE_CHECKING, Final

from checkpointd.hypervisor.xen.devices import EMULATED, NETWORK, interfaces
from checkpointd.net import state
from checkpointd.net.buffer import NetworkOutput
from checkpointd.net.checks import check_interfaces, policer_bursts
from checkpointd.util.errors import HypervisorError, NativeError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.hypervisor.xen.devices import Device
    from checkpointd.net.checks import InterfaceProblems

RTMGRP_LINK, RTMGRP_TC = 1, 8  # linux/rtnetlink.h: news of interfaces, and of the filters on them
NETLINK_READ_SIZE: Final = 1 << 16  # bytes for one read of such news, whose text does not matter


def vifs_among(domid: int, devices: Iterable[Device], present: Iterable[str]) -> list[str]:
    """Return those of the interfaces `present` by which the guest sends: its vifs, and those of emulated cards. Each
    has its first name, such as vif4.0, until the toolstack's script gives it one after the configured `vifname`.
    """
    named = {device.interface for device in devices if device.interface}
    first = re.compile(rf"{NETWORK}{domid}\.\d+")
    return [name for name in present if (vif := name.removesuffix(EMULATED)) in named or first.fullmatch(vif)]


def obstacles_for(domid: int, devices: Sequence[Device]) -> InterfaceProblems:
    """Say why the output of the guest's interfaces cannot be held (see check_interfaces())."""
    return check_interfaces(_interfaces(domid, devices))


def policers_for(domid: int, devices: Sequence[Device]) -> dict[str, int]:
    """Return the burst of the policers on the guest's interfaces (see policer_bursts())."""
    return policer_bursts(_interfaces(domid, devices))


def _interfaces(domid: int, devices: Sequence[Device]) -> list[str]:
    return list(dict.fromkeys([*interfaces(devices), *vifs_among(domid, devices, _present())]))


def _present() -> list[str]:
    return [name for _, name in socket.if_nameindex()]


class GuestNetwork:
    """The held output of one guest, and the news by which later vifs are found.

    One thread at a time calls follow(). `output` is for the engine.
    """

    def __init__(
        self, info: DomainInfo, run_dir: Path, limit: int, devices: Iterable[Device], left_alone: Iterable[Device]
    ) -> None:
        """Take over the guest's vifs. Their output is open or shut afterwards, as it was before. `limit`: how many
        bytes can be held. `left_alone`: the vifs that are not to be held. Raises HypervisorError.
        """
        self._domid = info.domid
        self._left_alone = {device.interface for device in left_alone}
        self._note = state.path_of(run_dir, info.domid)
        self._news = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        try:
            self._news.setblocking(False)
            self._news.bind((0, RTMGRP_LINK | RTMGRP_TC))
            self.output = NetworkOutput(
                self._names(devices), self._note, limit, uuid=info.uuid, domid=info.domid, name=info.name
            )
        except BaseException:
            self._news.close()
            raise

    def fileno(self) -> int:
        """Return a descriptor that is readable once interfaces of this machine, or filters, have changed, until
        follow().
        """
        return self._news.fileno()

    def follow(self, devices: Iterable[Device]) -> None:
        """Hold the output of vifs that have come since the last call, and of those that somebody else has let loose.
        Raises HypervisorError.
        """
        try:
            self._read_news()
            self.output.sync_interfaces(self._names(devices))
        except (OSError, NativeError) as error:
            raise HypervisorError(f"the guest may send by a new vif, which cannot be held: {error}") from error

    def close(self, *, ended: bool) -> None:
        """Remove everything of ours from the vifs if the output is open, and leave it shut otherwise. `ended`: the
        guest is no more, so nothing is left for others to open. Raises HypervisorError.
        """
        self._news.close()
        self.output.close()
        if ended:
            self._note.unlink(missing_ok=True)

    def _names(self, devices: Iterable[Device]) -> list[str]:
        found = vifs_among(self._domid, devices, _present())
        return [name for name in found if name.removesuffix(EMULATED) not in self._left_alone]

    def _read_news(self) -> None:
        while True:
            try:
                self._news.recv(NETLINK_READ_SIZE)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # some news are lost, which is news enough
                    raise
