"""Reads this host's network interfaces and routes through rtnetlink(7), and reports their changes.

Numbers have the names of <linux/rtnetlink.h>, <linux/if_link.h> and <linux/if_addr.h>.
"""

from __future__ import annotations

import errno
import re
import socket
import struct
from collections.abc import Container, Iterator
from dataclasses import KW_ONLY, dataclass
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from typing import Final

from checkpointd.util.netlink import NLM_F_DUMP, Attributes, NetlinkSocket, attribute, read_attributes

_RTM_GETLINK, _RTM_GETADDR, _RTM_GETROUTE = 18, 22, 26
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_LINK, _IFLA_QDISC, _IFLA_MASTER, _IFLA_OPERSTATE = 1, 3, 5, 6, 10, 16
_IFLA_TXQLEN, _IFLA_LINKINFO, _IFLA_IFALIAS, _IFLA_AF_SPEC, _IFLA_LINK_NETNSID = 13, 18, 20, 26, 37
_IFLA_INFO_KIND, _IFLA_INFO_SLAVE_KIND, _IFLA_INFO_SLAVE_DATA = 1, 4, 5
_IFLA_INET_CONF = 1  # an array of u32 that starts with IPV4_DEVCONF_FORWARDING
_EVENT_INDEX = struct.Struct("20xi")  # the interface in a message with a struct ifinfomsg or tcmsg
_PORT_STATE = 1  # IFLA_BRPORT_STATE and IFLA_BOND_SLAVE_STATE
_ACTIVE = {"bridge": b"\3", "bond": b"\0"}  # BR_STATE_FORWARDING and BOND_STATE_ACTIVE
_IF_OPER_DORMANT = b"\5"  # as while 802.1X has not authenticated the port
_IFA_ADDRESS, _IFA_LOCAL, _RT_SCOPE_LINK = 1, 2, 253
_RTA_DST, _RTA_OIF, _RTA_GATEWAY = 1, 4, 5
_IFF_UP, _IFF_LOOPBACK, _IFF_LOWER_UP = 0x1, 0x8, 0x10000
_LINK = struct.Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, change mask
_ADDRESS = struct.Struct("=BBxBI")  # struct ifaddrmsg: family, prefix length, scope, index
_ROUTE = struct.Struct("=BB10x")  # struct rtmsg: family, prefix length of the destination

RTMGRP_LINK, RTMGRP_TC = 0x1, 0x8
RTMGRP_IFADDR, RTMGRP_ROUTE = 0x110, 0x440  # each for IPv4 and IPv6
NETLINK_READ_SIZE: Final = 1 << 16  # bytes; the content of the events is ignored

# The address that netback and Xen's hotplug scripts give the dom0 end of every guest interface, whatever its name.
_VIF_ADDRESS: Final = bytes.fromhex("feffffffffff")
_VIF_NAME: Final = re.compile(r"vif\d+\.\d+(-emu)?")
OVS: Final = "openvswitch"


@dataclass(frozen=True, slots=True)
class Interface:
    """One network interface of this host. Other interfaces are referenced by index; 0 means none."""

    name: str
    kind: str = ""  # "bridge", "bond", "vlan", ...; "" for a physical interface
    qdisc: str = ""  # its root queueing discipline
    master: int = 0  # the bridge or bond that it is a port of
    parent: int = 0  # the interface that it is stacked on, as a VLAN is
    is_vif: bool = False  # it leads to a guest
    peer: int = 0  # the other end of a veth pair, if that is in this namespace
    _: KW_ONLY
    up: bool = True  # administratively
    carrier: bool = True
    active: bool = True  # its master uses it: STP does not block it, and it is no backup port of a bond
    routes: bool = False  # the host forwards the IPv4 packets that it receives here
    addresses: tuple[IPv4Interface | IPv6Interface, ...] = ()  # without link-local ones
    alias: str = ""  # free text from `ip link set NAME alias`
    queue_length: int = 0  # frames (txqueuelen); the limit of pfifo_fast, but not of fq_codel


def read_interfaces() -> dict[int, Interface]:
    """Return this host's interfaces by index, without the loopback interface. Raises OSError."""
    with NetlinkSocket(socket.NETLINK_ROUTE) as kernel:
        links = kernel.query(_RTM_GETLINK, NLM_F_DUMP, bytes(_LINK.size), _LINK.size)
    addresses: dict[int, list[IPv4Interface | IPv6Interface]] = {}
    for index, scope, address in _assigned():
        if scope < _RT_SCOPE_LINK:
            addresses.setdefault(index, []).append(address)
    interfaces = {}
    for head, attributes in links:
        _, _, index, flags, _ = _LINK.unpack(head)
        if not flags & _IFF_LOOPBACK:
            interfaces[index] = _parse(flags, attributes, addresses.get(index, []))
    return interfaces


def own_addresses() -> set[str]:
    """Return the IP addresses of all interfaces, including the loopback interface. Raises OSError."""
    return {str(address.ip) for _, _, address in _assigned()}


def _assigned() -> Iterator[tuple[int, int, IPv4Interface | IPv6Interface]]:
    """Yield the interface index, the scope and the address for each IP address of this host."""
    with NetlinkSocket(socket.NETLINK_ROUTE) as kernel:
        assigned = kernel.query(_RTM_GETADDR, NLM_F_DUMP, bytes(_ADDRESS.size), _ADDRESS.size)
    for head, attributes in assigned:
        family, prefix, scope, index = _ADDRESS.unpack(head)
        if family in (socket.AF_INET, socket.AF_INET6):
            address = socket.inet_ntop(family, attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS])
            yield index, scope, ip_interface(f"{address}/{prefix}")


def route_to(address: str) -> int:
    """Return the index of the interface that leads to an IP address. Raises OSError, also if there is no route."""
    return _number(_route(address), _RTA_OIF)


def next_hop(address: str) -> str:
    """Return the first router on the way to an IP address, or else that address. Raises OSError, also if there is no
    route.
    """
    return str(ip_address(_route(address).get(_RTA_GATEWAY, address)))


def _route(address: str) -> Attributes:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    packed = socket.inet_pton(family, address)
    with NetlinkSocket(socket.NETLINK_ROUTE) as kernel:
        request = _ROUTE.pack(family, 8 * len(packed)) + attribute(_RTA_DST, packed)
        ((_, route),) = kernel.query(_RTM_GETROUTE, 0, request, _ROUTE.size)
    return route


class LinkEvents:
    """A descriptor that becomes readable at each event of these `groups`: by default, of any link or tc filter."""

    def __init__(self, groups: int = RTMGRP_LINK | RTMGRP_TC) -> None:
        """Open a netlink socket that receives the events of the rtnetlink multicast `groups`. Raises OSError."""
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE)
        try:
            self._socket.bind((0, groups))
        except OSError:
            self._socket.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def clear(self, indexes: Container[int] | None = None) -> bool:
        """Read all pending events, and return whether an interface in `indexes` may have changed. Raises OSError.

        With `indexes` None, any event counts. The descriptor is then unreadable until the next event.
        """
        changed = False
        while True:
            try:
                event = self._socket.recv(NETLINK_READ_SIZE)
                changed |= indexes is None or _EVENT_INDEX.unpack_from(event)[0] in indexes
            except BlockingIOError:
                return changed
            except OSError as error:
                if error.errno != errno.ENOBUFS:  # lost events are harmless, because the caller rescans
                    raise
                changed = True

    def close(self) -> None:
        self._socket.close()


def _parse(flags: int, attributes: Attributes, addresses: list[IPv4Interface | IPv6Interface]) -> Interface:
    info = read_attributes(attributes.get(_IFLA_LINKINFO, b""))
    name, kind = _text(attributes, _IFLA_IFNAME), _text(info, _IFLA_INFO_KIND)
    link = 0 if _IFLA_LINK_NETNSID in attributes else _number(attributes, _IFLA_LINK)
    # A bridge takes the lowest address of its ports, which can be that of a vif.
    renamed_vif = attributes.get(_IFLA_ADDRESS) == _VIF_ADDRESS and kind in ("", "tun", "veth")
    port_state = read_attributes(info.get(_IFLA_INFO_SLAVE_DATA, b"")).get(_PORT_STATE)
    ipv4 = read_attributes(read_attributes(attributes.get(_IFLA_AF_SPEC, b"")).get(socket.AF_INET, b""))
    return Interface(
        name=name,
        kind=kind,
        qdisc=_text(attributes, _IFLA_QDISC),
        master=_number(attributes, _IFLA_MASTER),
        parent=0 if kind == "veth" else link,
        peer=link if kind == "veth" else 0,
        is_vif=renamed_vif or _VIF_NAME.fullmatch(name) is not None,
        up=bool(flags & _IFF_UP),
        carrier=bool(flags & _IFF_LOWER_UP) and attributes.get(_IFLA_OPERSTATE) != _IF_OPER_DORMANT,
        active=port_state == _ACTIVE.get(_text(info, _IFLA_INFO_SLAVE_KIND), port_state),
        routes=bool(_number(ipv4, _IFLA_INET_CONF)),
        addresses=tuple(addresses),
        alias=_text(attributes, _IFLA_IFALIAS),
        queue_length=_number(attributes, _IFLA_TXQLEN),
    )


def _text(attributes: Attributes, kind: int) -> str:
    return attributes.get(kind, b"").rstrip(b"\0").decode(errors="replace")


def _number(attributes: Attributes, kind: int) -> int:
    return int(struct.unpack_from("=I", attributes.get(kind, bytes(4)))[0])
