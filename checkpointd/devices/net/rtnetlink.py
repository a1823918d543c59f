"""Configures network interfaces, qdiscs and filters through rtnetlink(7).

Numbers have the names of <linux/rtnetlink.h>, <linux/if_link.h>, <linux/pkt_sched.h> and <linux/pkt_cls.h>.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass
from typing import Final

from checkpointd.util.netlink import NLM_F_DUMP, Attributes, NetlinkSocket, attribute, each_attribute, read_attributes

_NLM_F_REPLACE, _NLM_F_EXCL, _NLM_F_CREATE = 0x100, 0x200, 0x400

_RTM_NEWLINK, _RTM_GETLINK = 16, 18
_RTM_NEWQDISC, _RTM_DELQDISC, _RTM_GETQDISC = 36, 37, 38
_RTM_NEWTFILTER, _RTM_DELTFILTER, _RTM_GETTFILTER = 44, 45, 46

_IFLA_MASTER, _IFLA_TXQLEN, _IFLA_IFALIAS, _IFLA_STATS64 = 10, 13, 20, 23
_IFLA_PROTINFO, _IFLA_LINKINFO, _IFLA_AF_SPEC, _IFLA_EXT_MASK, _IFLA_XDP = 12, 18, 26, 29, 43
_IFLA_ADDRESS, _IFLA_PERM_ADDRESS = 1, 54
_ETH_ALEN = 6
_IFLA_INFO_DATA, _IFLA_XDP_ATTACHED = 2, 2
_IFLA_BR_VLAN_FILTERING, _IFLA_BRPORT_STATE, _IFLA_BRIDGE_VLAN_INFO = 7, 1, 2
_RTEXT_FILTER_BRVLAN = 0x2
_BR_STATE_FORWARDING = 3  # <linux/if_bridge.h>, as are the next two
_BRIDGE_VLAN_INFO_PVID, _BRIDGE_VLAN_INFO_UNTAGGED = 0x2, 0x4
_IFF_UP, _IFF_RUNNING, _IFF_LOWER_UP = 0x1, 0x40, 0x10000
_TCA_KIND, _TCA_OPTIONS = 1, 2
_TCA_BPF_FD, _TCA_BPF_NAME, _TCA_BPF_FLAGS = 6, 7, 8
_TCA_BPF_FLAG_ACT_DIRECT = 0x1
# By classifier: the attribute of its list of actions, and that of a policer in the older syntax (`police` without
# `action`), or 0.
_TCA_ACTIONS = {"u32": (7, 6), "basic": (3, 4), "fw": (4, 2), "bpf": (1, 2), "flower": (3, 0), "matchall": (2, 0)}
_TCA_ACT_KIND, _TCA_ACT_OPTIONS, _TCA_POLICE_TBF = 1, 2, 1
_PSCHED_TICK_NS = 64  # ns; the unit of a policer's burst, which the kernel keeps as a time at the policer's rate
_TC_H_CLSACT = 0xFFFFFFF1
_CLSACT_HANDLE = 0xFFFF0000

INGRESS: Final = 0xFFFFFFF2  # parent of ingress filters: TC_H_MIN_INGRESS of TC_H_CLSACT
EGRESS: Final = 0xFFFFFFF3  # parent of egress filters: TC_H_MIN_EGRESS

_LINK = struct.Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, which of them change
_TC = struct.Struct("=B3xiIII")  # struct tcmsg: family, index of the interface, handle, parent, info
_ALL = socket.htons(3)  # ETH_P_ALL: checkpointd's filters match every protocol
_HANDLE = 1  # of checkpointd's filter among those with its pref


@dataclass(frozen=True, slots=True)
class BridgePort:
    """One port of a Linux bridge."""

    forwarding: bool  # False while it has no carrier, and while STP blocks it
    vlans: dict[int, bool]  # the VLANs that it belongs to, each with whether its frames are tagged on this port
    pvid: int | None  # the VLAN of the untagged frames that it receives; None: it drops them


class Netlink(NetlinkSocket):
    """An rtnetlink connection in this thread's network namespace. Close it, or use it as a context manager.

    Each call names an interface by its index, and raises OSError with the kernel's reason: ENODEV if there is no such
    interface.
    """

    def __init__(self) -> None:
        super().__init__(socket.NETLINK_ROUTE)

    # ------------------------------------------------------------ interfaces

    def master(self, index: int) -> int:
        """Return the index of the bridge or other interface that this one belongs to; 0: it belongs to none."""
        ((_, attributes),) = self.query(_RTM_GETLINK, 0, _LINK.pack(0, 0, index, 0, 0), _LINK.size)
        return int(struct.unpack("=I", attributes.get(_IFLA_MASTER, bytes(4)))[0])

    def macs(self, *, permanent: bool) -> set[str]:
        """Return the MAC addresses of all interfaces: their hardware's if `permanent`, else the configured ones."""
        links = self.query(_RTM_GETLINK, NLM_F_DUMP, bytes(_LINK.size), _LINK.size)
        addresses = (attributes.get(_IFLA_PERM_ADDRESS if permanent else _IFLA_ADDRESS, b"") for _, attributes in links)
        return {address.hex(":") for address in addresses if len(address) == _ETH_ALEN}

    def tx_dropped(self, index: int) -> int:
        """Return an interface's tx_dropped counter."""
        ((_, attributes),) = self.query(_RTM_GETLINK, 0, _LINK.pack(0, 0, index, 0, 0), _LINK.size)
        return int(struct.unpack_from("=8Q", attributes[_IFLA_STATS64])[7])  # struct rtnl_link_stats64: tx_dropped

    def is_up(self, index: int) -> bool:
        """Return whether an interface is administratively up."""
        ((head, _),) = self.query(_RTM_GETLINK, 0, _LINK.pack(0, 0, index, 0, 0), _LINK.size)
        return bool(_LINK.unpack(head)[3] & _IFF_UP)

    def has_carrier(self, index: int) -> bool:
        """Return whether an interface has a carrier, and the kernel has started to transmit on it."""
        ((head, _),) = self.query(_RTM_GETLINK, 0, _LINK.pack(0, 0, index, 0, 0), _LINK.size)
        flags = _LINK.unpack(head)[3]
        return bool(flags & _IFF_LOWER_UP and flags & _IFF_RUNNING)

    def has_xdp(self, index: int) -> bool:
        """Return whether an XDP program is attached to an interface, in any mode."""
        ((_, attributes),) = self.query(_RTM_GETLINK, 0, _LINK.pack(0, 0, index, 0, 0), _LINK.size)
        return any(_nested(attributes, _IFLA_XDP).get(_IFLA_XDP_ATTACHED, b""))

    def filters_vlans(self, bridge: int) -> bool:
        """Return whether a Linux bridge is VLAN-aware."""
        ((_, attributes),) = self.query(_RTM_GETLINK, 0, _LINK.pack(0, 0, bridge, 0, 0), _LINK.size)
        return any(_nested(attributes, _IFLA_LINKINFO, _IFLA_INFO_DATA).get(_IFLA_BR_VLAN_FILTERING, b""))

    def ports(self, bridge: int) -> dict[int, BridgePort]:
        """Return the ports of a Linux bridge by index. Empty for any other interface."""
        request = _LINK.pack(socket.AF_BRIDGE, 0, 0, 0, 0)
        request += attribute(_IFLA_EXT_MASK, struct.pack("=I", _RTEXT_FILTER_BRVLAN))
        found = {}
        for head, attributes in self.query(_RTM_GETLINK, NLM_F_DUMP, request, _LINK.size):
            state = _nested(attributes, _IFLA_PROTINFO).get(_IFLA_BRPORT_STATE)
            if state and attributes.get(_IFLA_MASTER) == struct.pack("=I", bridge):
                entries = each_attribute(attributes.get(_IFLA_AF_SPEC, b""))
                vlans = [struct.unpack("=HH", value) for kind, value in entries if kind == _IFLA_BRIDGE_VLAN_INFO]
                found[_LINK.unpack(head)[2]] = BridgePort(
                    state[0] == _BR_STATE_FORWARDING,
                    {vlan: not flags & _BRIDGE_VLAN_INFO_UNTAGGED for flags, vlan in vlans},
                    next((vlan for flags, vlan in vlans if flags & _BRIDGE_VLAN_INFO_PVID), None),
                )
        return found

    def set_up(self, index: int, *, queue: int, alias: str) -> None:
        """Bring an interface up, and set its queue length and its alias."""
        body = _LINK.pack(0, 0, index, _IFF_UP, _IFF_UP)
        body += attribute(_IFLA_TXQLEN, struct.pack("=I", queue)) + attribute(_IFLA_IFALIAS, alias.encode() + b"\0")
        self.execute(_RTM_NEWLINK, 0, body)

    # ------------------------------------------------------------ qdiscs and filters

    def qdisc(self, index: int) -> str | None:
        """Return the kind of the qdisc that holds an interface's filters, "clsact" or the older "ingress". None: it has
        none.
        """
        for head, attributes in self.query(_RTM_GETQDISC, NLM_F_DUMP, _TC.pack(0, index, 0, 0, 0), _TC.size):
            _, where, handle, _, _ = _TC.unpack(head)
            if (where, handle) == (index, _CLSACT_HANDLE):
                return _text(attributes[_TCA_KIND])
        return None

    def add_clsact(self, index: int) -> None:
        """Add a `clsact` qdisc. Raises FileExistsError if the interface has one."""
        self.execute(_RTM_NEWQDISC, _NLM_F_CREATE | _NLM_F_EXCL, _clsact(index))

    def remove_clsact(self, index: int) -> None:
        """Remove the `clsact` qdisc with all its filters."""
        self.execute(_RTM_DELQDISC, 0, _clsact(index))

    def filters(self, index: int, parent: int) -> list[tuple[int, str, str]]:
        """Return priority, kind and name of each tc filter at `parent` (INGRESS or EGRESS), sorted by priority."""
        found = []
        for head, attributes in self.query(_RTM_GETTFILTER, NLM_F_DUMP, _TC.pack(0, index, 0, parent, 0), _TC.size):
            if _TCA_OPTIONS in attributes:  # else it is the head of a list of filters
                kind = _text(attributes[_TCA_KIND])
                name = read_attributes(attributes[_TCA_OPTIONS]).get(_TCA_BPF_NAME, b"") if kind == "bpf" else b""
                found.append((_TC.unpack(head)[4] >> 16, kind, _text(name)))
        return sorted(found)

    def policer_bursts(self, index: int) -> list[int]:
        """Return the burst of each policer at INGRESS, as the time (ns) that it lasts at the policer's rate."""
        policers = []
        for _, attributes in self.query(_RTM_GETTFILTER, NLM_F_DUMP, _TC.pack(0, index, 0, INGRESS, 0), _TC.size):
            actions, older = _TCA_ACTIONS.get(_text(attributes[_TCA_KIND]), (0, 0))
            options = _nested(attributes, _TCA_OPTIONS)
            policers.append(_nested(options, older))
            policers += [
                _nested(action, _TCA_ACT_OPTIONS)
                for action in map(read_attributes, _nested(options, actions).values())
                if _text(action.get(_TCA_ACT_KIND, b"")) == "police"
            ]
        # struct tc_police: index, action, limit, burst. A policer of packets per second has no such burst.
        bursts = (struct.unpack_from("=4I", each[_TCA_POLICE_TBF])[3] for each in policers if _TCA_POLICE_TBF in each)
        return [ticks * _PSCHED_TICK_NS for ticks in bursts if ticks]

    def put_program(self, index: int, parent: int, pref: int, program: int, name: str) -> None:
        """Attach the eBPF program with the descriptor `program` as a filter. Replaces an earlier one atomically."""
        options = (
            attribute(_TCA_BPF_FD, struct.pack("=I", program))
            + attribute(_TCA_BPF_NAME, name.encode() + b"\0")
            + attribute(_TCA_BPF_FLAGS, struct.pack("=I", _TCA_BPF_FLAG_ACT_DIRECT))
        )
        body = _program(index, parent, pref) + attribute(_TCA_OPTIONS, options)
        self.execute(_RTM_NEWTFILTER, _NLM_F_CREATE | _NLM_F_REPLACE, body)

    def remove_program(self, index: int, parent: int, pref: int) -> None:
        """Remove the filter that put_program() attached."""
        self.execute(_RTM_DELTFILTER, 0, _program(index, parent, pref))


def _nested(attributes: Attributes, *kinds: int) -> Attributes:
    """Return the attributes inside the attribute that `kinds` lead to; empty if there is none."""
    for kind in kinds:
        attributes = read_attributes(attributes.get(kind, b""))
    return attributes


def _clsact(index: int) -> bytes:
    return _TC.pack(0, index, _CLSACT_HANDLE, _TC_H_CLSACT, 0) + attribute(_TCA_KIND, b"clsact\0")


def _program(index: int, parent: int, pref: int) -> bytes:
    return _TC.pack(0, index, _HANDLE, parent, pref << 16 | _ALL) + attribute(_TCA_KIND, b"bpf\0")


def _text(value: bytes) -> str:
    return value.rstrip(b"\0").decode(errors="replace")
