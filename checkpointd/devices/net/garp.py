"""Announces a guest's new location to the network after a failover, without the guest's help.

Switches and bridges learn the new port from a RARP request with the guest's MAC address as its source. QEMU sends the
same after a migration. The guest's IP address is not needed.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from checkpointd.devices.net import tc
from checkpointd.devices.net.rtnetlink import Netlink
from checkpointd.util.problem import Problem

_RARP: Final = 0x8035  # ethertype, RFC 903
_VLAN_TAG: Final = 0x8100  # ethertype, IEEE 802.1Q
VLANS_MAX: Final = 64  # tagged VLANs per interface; a trunk of all 4094 would flood the network in every repetition
_BROADCAST: Final = b"\xff" * 6
_SHORTEST: Final = 60  # bytes of the shortest frame on Ethernet, without its checksum


def request(mac: str, vlan: int | None = None) -> bytes:
    """Return a RARP request from this MAC address, tagged with `vlan`."""
    address = bytes.fromhex(mac.replace(":", ""))
    tag = b"" if vlan is None else struct.pack("!HH", _VLAN_TAG, vlan)
    head = struct.pack("!HHHBBH", _RARP, 1, 0x0800, len(address), 4, 3)  # Ethernet, IPv4, both lengths, a request
    unknown = bytes(4)  # IPv4 address
    frame = _BROADCAST + address + tag + head + address + unknown + address + unknown
    return frame.ljust(_SHORTEST + len(tag), b"\0")


def announce(guests: Mapping[str, str]) -> dict[str, Problem]:
    """Announce a guest's location with a RARP request for each interface, in each of its VLANs. `guests` maps interface
    names to the guest's MAC addresses. Interfaces that do not exist or are not bridged are skipped.

    Returns the interfaces that need another call, each with the reason: its bridge port does not forward yet, or the
    kernel returned an error. An error affects no other interface, and is not raised.
    """
    pending = {}
    for name, mac in guests.items():
        try:
            if not _announce(name, mac):
                pending[name] = Problem(
                    "port-not-forwarding",
                    "The bridge port is not forwarding.",
                    "Check its state with `bridge link`. STP blocks a new port for up to 60 s.",
                )
        except OSError as error:
            if tc.index_of(name) is not None:  # else the interface has gone meanwhile
                pending[name] = Problem(
                    "announce-failed", f"The kernel returned an error: {error}.", "Check the interface with `ip link`."
                )
    return pending


def _announce(name: str, mac: str) -> bool:
    """Send RARP requests from `mac`, so that the bridge and the switches learn that it is at the interface `name`.

    Returns False if that bridge port does not forward yet, so that the call must be repeated. Raises OSError.
    """
    index = tc.index_of(name)
    with Netlink() as netlink:
        bridge = netlink.master(index) if index else 0
        if index is None or not bridge:
            return True
        ports = netlink.ports(bridge)
        own = ports.pop(index, None)  # None: not a Linux bridge. The kernel does not describe those of Open vSwitch
        aware = own is not None and netlink.filters_vlans(bridge)
    # The VLANs of the announcements, each with the tag that the guest would use.
    tags: dict[int, int | None] = {0: None}
    if own is not None and aware:
        tags = {vlan: vlan for vlan in sorted(own.vlans)[:VLANS_MAX] if own.vlans[vlan]}
        tags |= {own.pvid: None} if own.pvid else {}
    # Send directly on the other ports, for the switches. This works before the guest has connected, but the bridge does
    # not learn from it. A frame sent on the bridge's own interface would use that interface's VLAN.
    for other, port in ports.items():
        for vlan in tags if port.forwarding else ():
            if not aware or vlan in port.vlans:
                _send(other, request(mac, vlan if aware and port.vlans[vlan] else None))
    # Inject the request as if the guest had sent it, so that the bridge learns the port too.
    tap = tc.create_tap(index)
    try:
        for tag in tags.values():
            os.write(tap.fd, bytes(tc.HEADER) + request(mac, tag))
    finally:
        os.close(tap.fd)
    return own is None or own.forwarding


def _send(port: int, frame: bytes) -> None:
    """Send a frame on one port. Ignores errors: a port that is gone or congested must not affect the others."""
    with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK) as packets:
        packets.sendto(frame, (socket.if_indextoname(port), 0))
