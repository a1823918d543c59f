"""Answers the secondary VM's ARP requests and neighbour solicitations (docs/design/comparator.md).

After a rollback the VM may resolve an address that the primary VM still has in its cache. Its request never reaches
the network, so without an answer its output would stall until the next checkpoint.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from checkpointd.net import packets

if TYPE_CHECKING:
    from checkpointd.net.packets import Station

# Router and solicited, but not override (RFC 4861, 4.4). Without the router flag the VM would delete its routes through
# that neighbour. For a host, the flag has no effect.
_ADVERTISEMENT_FLAGS: Final = 0xC0


class NeighbourTable:
    """The MAC addresses of the last `limit` senders of mirrored input."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._macs: OrderedDict[tuple[int, bytes, bytes], bytes] = OrderedDict()

    def learn(self, interface: int, sender: Station) -> None:
        key = (interface, sender.vlan, sender.address)
        self._macs[key] = sender.mac
        self._macs.move_to_end(key)
        if len(self._macs) > self._limit:
            self._macs.popitem(last=False)

    def answer(self, interface: int, requester: Station, address: bytes) -> bytes | None:
        """Return the reply to a request for `address`, with a virtio header. Returns None if the address is unknown,
        and for announcements and duplicate address detection, where a reply would signal an address conflict.
        """
        mac = self._macs.get((interface, requester.vlan, address))
        if mac is None or mac == requester.mac or address == requester.address or not any(requester.address):
            return None
        head = bytes(packets.VIRTIO_HEADER) + requester.mac + mac + requester.vlan
        if len(address) == 4:
            reply = packets.ARP_PREFIX + b"\x00\x02" + mac + address + requester.mac + requester.address
            return head + packets.ETHERTYPE_ARP + reply
        kind = bytes((packets.NEIGHBOUR_ADVERTISEMENT, 0))
        body = bytes((_ADVERTISEMENT_FLAGS, 0, 0, 0)) + address + b"\x02\x01" + mac  # option: link-layer address
        length = 4 + len(body)
        addresses = address + requester.address
        checksum = _checksum(addresses + struct.pack("!II", length, packets.ICMPV6) + kind + body)
        ipv6 = struct.pack("!IHBB", 6 << 28, length, packets.ICMPV6, 255) + addresses
        return head + packets.ETHERTYPE_IPV6 + ipv6 + kind + checksum + body


def _checksum(data: bytes) -> bytes:
    """Return the Internet checksum (RFC 1071) of an even number of bytes, not all zero."""
    return (-int.from_bytes(data) % 0xFFFF).to_bytes(2)
