"""Checks whether guests can send on the network interface that carries the heartbeats.

A guest that saturates that interface delays the heartbeats, and the secondary then fences the host. The control
connection has priority (wire/sockets.py), but only some queueing disciplines and switches honour it.

Numbers have the names of <linux/rtnetlink.h> and <linux/if_link.h>.
"""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from checkpointd.util.netlink import NLM_F_DUMP, Attributes, NetlinkSocket, attribute, read_attributes
from checkpointd.util.problem import Problem, ProblemCode

_RTM_GETLINK, _RTM_GETROUTE = 18, 26
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_LINK, _IFLA_QDISC, _IFLA_MASTER = 1, 3, 5, 6, 10
_IFLA_LINKINFO, _IFLA_LINK_NETNSID, _IFLA_INFO_KIND = 18, 37, 1
_RTA_DST, _RTA_OIF = 1, 4
_IFF_UP, _IFF_LOOPBACK = 0x1, 0x8
_LINK = struct.Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, change mask
_ROUTE = struct.Struct("=BB10x")  # struct rtmsg: family, prefix length of the destination

# The address that netback and Xen's hotplug scripts give the dom0 end of every guest interface, whatever its name.
_VIF_ADDRESS: Final = bytes.fromhex("feffffffffff")
_VIF_NAME: Final = re.compile(r"vif\d+\.\d+(-emu)?")
_OVS: Final = "openvswitch"


@dataclass(frozen=True, slots=True)
class Interface:
    """One network interface of this host. Other interfaces are referenced by index; 0 means none."""

    name: str
    kind: str  # "bridge", "bond", "vlan", ...; "" for a physical interface
    qdisc: str  # its root queueing discipline
    master: int  # the bridge or bond that it is a port of
    parent: int  # the interface that it is stacked on, as a VLAN is
    is_vif: bool  # it is up, and a guest sends on it


def check(peer: str) -> Problem | None:
    """Check whether guests can send on the link from this host to `peer`, an address or host name. A link that cannot
    be determined is a problem too.
    """
    try:
        return sharing(*_query(peer))
    except OSError as error:
        return _problem(
            "link-unknown", f"The link to {peer} could not be determined ({error.strerror}), so guests may share it."
        )


def _problem(code: ProblemCode, cause: str) -> Problem:
    return Problem(
        code,
        f"{cause} A guest that floods this link can get the primary's host fenced.",
        "Replicate over a dedicated link, or use a qdisc and switches that honour the heartbeats' priority.",
    )


def _query(peer: str) -> tuple[dict[int, Interface], int]:
    """Return this host's interfaces by index, and the index of the one that leads to `peer`. Raises OSError."""
    family = socket.AF_INET6 if ":" in peer else socket.AF_INET
    address = socket.inet_pton(family, str(socket.getaddrinfo(peer, None, family)[0][4][0]).partition("%")[0])
    with NetlinkSocket(socket.NETLINK_ROUTE) as kernel:
        request = _ROUTE.pack(family, 8 * len(address)) + attribute(_RTA_DST, address)
        ((_, route),) = kernel.query(_RTM_GETROUTE, 0, request, _ROUTE.size)
        links = kernel.query(_RTM_GETLINK, NLM_F_DUMP, _LINK.pack(0, 0, 0, 0, 0), _LINK.size)
    interfaces = {}
    for head, attributes in links:
        _, _, index, flags, _ = _LINK.unpack(head)
        if not flags & _IFF_LOOPBACK:
            interfaces[index] = _parse(flags, attributes)
    return interfaces, _number(route, _RTA_OIF)


def sharing(interfaces: Mapping[int, Interface], outgoing: int) -> Problem | None:
    """Report the physical interfaces below the interface `outgoing` that guests send on too, and those guests' vifs.
    Pure.
    """
    used = _uplinks(interfaces, outgoing)
    shared: set[int] = set()
    vifs = []
    for vif in interfaces.values():
        # A routed vif has no bridge, and its packets can leave by any interface.
        if vif.is_vif and (common := used & _uplinks(interfaces, vif.master) if vif.master else used):
            shared |= common
            vifs.append(vif.name)
    if not shared:
        return None
    names = ", ".join(f"{interfaces[index].name} (qdisc {interfaces[index].qdisc})" for index in sorted(shared))
    return _problem("shared-link", f"Heartbeats share {names} with guest traffic from {', '.join(vifs)}.")


def _uplinks(interfaces: Mapping[int, Interface], top: int) -> set[int]:
    """Return the lowest interfaces, vifs excepted, by which packets that are sent on `top` can leave the host."""
    found, seen, pending = set(), set(), [top]
    while pending:
        index = pending.pop()
        interface = interfaces.get(index)
        if interface is None or interface.is_vif or index in seen:
            continue
        seen.add(index)
        # The kernel shows all ports of Open vSwitch under one datapath, not under their bridges.
        masters = {at for at, each in interfaces.items() if each.kind == _OVS} if interface.kind == _OVS else {index}
        lower = [at for at, each in interfaces.items() if each.master in masters]
        pending += [*lower, interface.parent]
        if not lower and not interface.parent and interface.kind not in ("bridge", _OVS):
            found.add(index)
    return found


def _parse(flags: int, attributes: Attributes) -> Interface:
    kind = _text(read_attributes(attributes.get(_IFLA_LINKINFO, b"")), _IFLA_INFO_KIND)
    stacked = kind != "veth" and _IFLA_LINK_NETNSID not in attributes  # otherwise IFLA_LINK is no lower interface here
    name = _text(attributes, _IFLA_IFNAME)
    # A bridge takes the lowest address of its ports, which can be that of a vif.
    renamed_vif = attributes.get(_IFLA_ADDRESS) == _VIF_ADDRESS and kind in ("", "tun", "veth")
    return Interface(
        name=name,
        kind=kind,
        qdisc=_text(attributes, _IFLA_QDISC),
        master=_number(attributes, _IFLA_MASTER),
        parent=_number(attributes, _IFLA_LINK) if stacked else 0,
        is_vif=bool(flags & _IFF_UP) and (renamed_vif or _VIF_NAME.fullmatch(name) is not None),
    )


def _text(attributes: Attributes, kind: int) -> str:
    return attributes.get(kind, b"").rstrip(b"\0").decode(errors="replace")


def _number(attributes: Attributes, kind: int) -> int:
    return int(struct.unpack("=I", attributes.get(kind, bytes(4)))[0])
