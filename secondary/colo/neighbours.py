"""Answers the secondary VM's ARP requests and neighbour solicitations (docs/design/comparator.md).

After a rollback the VM may resolve an address that the primary VM still has in its cache. Its request never reaches
the network, so without an answer its output would stall until the next checkpoint. A wrong answer costs a
checkpoint too, but releases nothing, because MAC addresses are compared.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from checkpointd.devices.net import packets
from checkpointd.devices.net.packets import Station

# Router, solicited and override (RFC 4861, 4.4). Without the router flag the VM would delete its routes through that
# neighbour. For a host, the flag has no effect.
_ADVERTISEMENT_FLAGS: Final = 0xE0
_BROADCAST: Final = b"\xff" * 6
_REQUESTS_MAX: Final = 64  # unanswered requests, which each waiting frame searches; the VM repeats a dropped one

_Link = tuple[int, bytes, int]  # interface, VLAN, and the length of an IP address
_Key = tuple[_Link, bytes]  # with an IP address, unless stated otherwise
_Value = TypeVar("_Value")


class _Table(OrderedDict[_Key, _Value]):
    """A dictionary that keeps only the `limit` entries that were most recently stored with put()."""

    def __init__(self, limit: int) -> None:
        super().__init__()
        self._limit = limit

    def put(self, key: _Key, value: _Value) -> None:
        self[key] = value
        self.move_to_end(key)
        if len(self) > self._limit:
            self.popitem(last=False)


class NeighbourProxy:
    """Reconstructs the primary VM's neighbour cache from the packet feed, and answers the secondary VM's address
    requests from it. Pure.

    The source MAC address of an IP packet is not used: a VRRP router does not send from the address that it advertises.
    """

    def __init__(self, limit: int, send: Callable[[int, bytes], None]) -> None:
        """Create empty tables of up to `limit` entries. `send(interface, frame)` queues input for the secondary VM."""
        self._send = send
        self._bindings = _Table[bytes](limit)  # the MAC addresses of neighbours
        self._next_hops = _Table[bytes](limit)  # the destination MAC of the primary VM's last packet; takes precedence
        # The current run of the secondary VM.
        self._unresolved = _Table[None](limit)  # the primary VM has asked the network, whose reply is forwarded
        self._requests: _Table[Station] = _Table(_REQUESTS_MAX)  # with the requester
        self._answers = _Table[tuple[bytes, bool]](limit)  # the MAC address, and whether it was inferred
        self._vm_next_hops = _Table[bytes](limit)
        self._vm_macs = _Table[None](limit)  # by MAC address: those that the VM has resolved

    def learn(self, interface: int, binding: Station) -> None:
        """Record a neighbour's MAC address, from an ARP or neighbour discovery message."""
        if binding.mac != _BROADCAST:  # a cluster of firewalls may have a multicast address
            key = _key(interface, binding)
            self._next_hops.pop(key, None)
            self._bindings.put(key, binding.mac)
            self._answer(key, binding.mac)

    def primary_request(self, interface: int, solicited: Station) -> None:
        """Record an ARP request or neighbour solicitation of the primary VM. A unicast request reveals the MAC address
        in that VM's cache, and any other shows that it has none.
        """
        if _is_unicast(solicited.mac):
            self.learn(interface, solicited)
            return
        key = _key(interface, solicited)
        self._forget(key)
        self._requests.pop(key, None)
        self._unresolved.put(key, None)

    def primary_output(self, interface: int, receiver: Station, *, waits: bool) -> None:
        """Record the MAC address to which the primary VM has sent an IP packet, and use it to answer a matching address
        request of the secondary VM. `waits`: the packet is being compared, and has not matched yet.
        """
        if not _is_unicast(receiver.mac):
            return
        key = _key(interface, receiver)
        self._next_hops.put(key, receiver.mac)
        if key in self._requests:
            self._answer(key, receiver.mac)
        elif self._requests and waits and self._may_be_routed(key) and (key[0], receiver.mac) not in self._vm_macs:
            gateway = next((each for each in self._requests if each[0] == key[0]), None)
            if gateway:
                self._answer(gateway, receiver.mac, inferred=True)

    def vm_output(self, interface: int, receiver: Station) -> None:
        """Record the MAC address to which the secondary VM has sent an IP packet, and which it thus has resolved."""
        key = _key(interface, receiver)
        if self._vm_next_hops.get(key) != receiver.mac:
            self._vm_next_hops.put(key, receiver.mac)
            self._vm_macs.put((key[0], receiver.mac), None)

    def vm_request(
        self, interface: int, requester: Station, solicited: Station, waiting: Iterable[tuple[int, Station]]
    ) -> None:
        """Answer the secondary VM's ARP or neighbour request for `solicited`, now or once the primary VM's output shows
        the MAC address.

        `waiting`: the interface and receiver of the primary VM's unmatched packets, oldest first.
        """
        link, _ = key = _key(interface, solicited)
        known = self._next_hops.get(key) or self._bindings.get(key)
        if known is None and key in self._unresolved:
            return
        self._requests.put(key, requester)
        if known:
            self._answer(key, known)
        elif _is_unicast(solicited.mac) and self._is_next_hop(link, solicited.mac):
            self._answer(key, solicited.mac)  # a probe of an entry that both VMs use
        else:  # a gateway, whose IP address is in none of the packets that it forwards
            hops = ((_key(number, receiver), receiver.mac) for number, receiver in waiting)
            macs = [mac for each, mac in hops if each[0] == link and _is_unicast(mac) and self._may_be_routed(each)]
            if macs:
                self._answer(key, min(macs, key=lambda mac: (link, mac) in self._vm_macs), inferred=True)

    def end_run(self, waiting: Iterable[tuple[int, Station]]) -> None:
        """Drop the secondary VM's address requests and their answers, which are obsolete after its next rollback.

        First correct the cached MAC addresses, where a wrong or missing answer has made the two VMs' output differ.
        `waiting` has the interface and receiver of each unmatched packet of the primary VM.
        """
        corrections = {}
        for interface, receiver in waiting:
            key = _key(interface, receiver)
            used = self._vm_next_hops.get(key)
            if used != receiver.mac and _is_unicast(receiver.mac) and (used or self._may_be_routed(key)):
                corrections[key[0], used] = receiver.mac
        for key in self._requests:  # such as for a second address of a router
            if correct := corrections.get((key[0], None)):
                self._bindings.put(key, correct)
        for key, (mac, inferred) in self._answers.items():
            if correct := corrections.get((key[0], mac)):
                if inferred:
                    self._bindings.put(key, self._bindings.get(key, correct))
                else:  # the waiting packet may be older than the entry, so neither is trusted
                    self._forget(key)
        for table in (self._unresolved, self._requests, self._answers, self._vm_next_hops, self._vm_macs):
            table.clear()

    def _forget(self, key: _Key) -> None:
        self._bindings.pop(key, None)
        self._next_hops.pop(key, None)

    def _is_next_hop(self, link: _Link, mac: bytes) -> bool:
        return any(each == mac and key[0] == link for key, each in reversed(self._next_hops.items()))

    def _may_be_routed(self, key: _Key) -> bool:
        """Return whether packets to this IP address may go through a gateway: it is not known to be a neighbour."""
        return key not in self._answers and self._bindings.get(key) != self._next_hops.get(key)

    def _answer(self, key: _Key, mac: bytes, *, inferred: bool = False) -> None:
        """Send `mac` in reply to the secondary VM's pending ARP or neighbour request for the address `key`, if any."""
        requester = self._requests.pop(key, None)
        if requester and requester.mac != mac:
            link, address = key
            self._answers.put(key, (mac, inferred))
            self._vm_macs.put((link, mac), None)
            self._send(link[0], _reply(requester, address, mac))


def _key(interface: int, station: Station) -> _Key:
    return (interface, station.vlan, len(station.address)), station.address


def _is_unicast(mac: bytes) -> bool:
    return not mac[0] & 1


def _reply(requester: Station, address: bytes, mac: bytes) -> bytes:
    """Return an ARP reply or neighbour advertisement, with a virtio header, that maps the IP `address` to `mac`."""
    head = bytes(packets.VIRTIO_HEADER) + requester.mac + mac + requester.vlan
    if len(address) == 4:
        reply = packets.ARP_PREFIX + b"\x00\x02" + mac + address + requester.mac + requester.address
        return head + packets.ETHERTYPE_ARP + reply
    kind = bytes((packets.NEIGHBOUR_ADVERTISEMENT, 0))
    body = bytes((_ADVERTISEMENT_FLAGS, 0, 0, 0)) + address + packets.TARGET_MAC_OPTION + mac
    length = 4 + len(body)
    addresses = address + requester.address
    checksum = _checksum(addresses + struct.pack("!II", length, packets.ICMPV6) + kind + body)
    ipv6 = struct.pack("!IHBB", 6 << 28, length, packets.ICMPV6, 255) + addresses
    return head + packets.ETHERTYPE_IPV6 + ipv6 + kind + checksum + body


def _checksum(data: bytes) -> bytes:
    """Return the Internet checksum (RFC 1071) of an even number of bytes, not all zero."""
    return (-int.from_bytes(data) % 0xFFFF).to_bytes(2)
