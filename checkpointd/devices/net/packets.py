"""Parses a guest's frames into what the comparator compares (docs/design/comparator.md).

Frames are untrusted. The parser never raises, takes time linear in the frame's length, and returns None for whatever
it cannot fully account for. It omits what may differ between two correct copies of a guest: checksums, IP id, TTL,
traffic class, flow label, Ethernet padding, and TCP's window, timestamps, PSH and ECN flags.
"""

from __future__ import annotations

import struct
from collections.abc import Hashable
from enum import Enum, auto
from typing import Final, NamedTuple, TypeAlias

FIN: Final = 0x01  # TCP flags, RFC 9293
SYN: Final = 0x02
RST: Final = 0x04
ACK: Final = 0x10
_URG: Final = 0x20

VIRTIO_HEADER: Final = 12  # bytes before each frame of a tap: struct virtio_net_hdr_v1
_VIRTIO: Final = struct.Struct("<BBxxHHH")  # flags, GSO type, GSO size, checksum start, checksum offset
_NEEDS_CHECKSUM: Final = 1  # <linux/virtio_net.h>
_GSO_TCP4, _GSO_TCP6, _GSO_UDP, _GSO_ECN = 1, 4, 5, 0x80
_UDP_SEGMENTS_MAX: Final = 128  # datagrams in one GSO frame; Linux's UDP_MAX_SEGMENTS

ETHERTYPE_IPV4: Final = b"\x08\x00"
ETHERTYPE_IPV6: Final = b"\x86\xdd"
ETHERTYPE_ARP: Final = b"\x08\x06"
_ETHERTYPE_RARP, _ETHERTYPE_LLDP = b"\x80\x35", b"\x88\xcc"
# The destination MAC addresses of spanning tree, LACP and CDP, which only the next switch receives.
_SWITCH_PROTOCOLS: Final = tuple(map(bytes.fromhex, ("0180c2000000", "0180c2000002", "01000ccccccc")))
_VLAN_TYPES: Final = (b"\x81\x00", b"\x88\xa8")  # IEEE 802.1Q and 802.1ad
_TAGS_END: Final = VIRTIO_HEADER + 12 + 2 * 4  # offset; at most two tags
ARP_PREFIX: Final = b"\x00\x01\x08\x00\x06\x04"  # Ethernet, IPv4, and the lengths of their addresses (RFC 826)

_ICMP, _IGMP, _TCP, _UDP, _FRAGMENT, ICMPV6 = 1, 2, 6, 17, 44, 58  # IP protocol numbers
_IPV6_EXTENSIONS: Final = (0, 43, 60)  # hop-by-hop options, routing, destination options (RFC 8200)
_EXTENSIONS_MAX: Final = 256  # bytes; they are stored for each flow, and 8 is usual
# ICMPv6 types, RFC 4861
_ROUTER_SOLICITATION, _ROUTER_ADVERTISEMENT, _NEIGHBOUR_SOLICITATION, NEIGHBOUR_ADVERTISEMENT = 133, 134, 135, 136
_DISCOVERY_LENGTHS: Final = {  # bytes before the options
    _ROUTER_SOLICITATION: 8,
    _ROUTER_ADVERTISEMENT: 16,
    _NEIGHBOUR_SOLICITATION: 24,
    NEIGHBOUR_ADVERTISEMENT: 24,
}
_DISCOVERY_MAX: Final = 1500  # bytes whose options are read; a turn of the comparator cannot end within a frame
_SOLICITED: Final = 0x40  # flag of a neighbour advertisement
_SOURCE_MAC_OPTION, TARGET_MAC_OPTION = b"\x01\x01", b"\x02\x01"  # type, and length in units of 8 bytes
_MLD_TYPES: Final = (130, 131, 132, 143)  # query, reports and done (RFC 3810)
_IGMP_TYPES: Final = (0x11, 0x12, 0x16, 0x17, 0x22)  # query, reports and leave (RFC 3376)

_IPV4: Final = struct.Struct("!BxHxxHxB")  # version and header length, total length, fragment field, protocol
_IPV6: Final = struct.Struct("!BxxxHB")  # version, payload length, next header
_TCP_HEADER: Final = struct.Struct("!IIBB")  # after the ports: sequence number, ack number, data offset, flags
_SACK_BLOCK: Final = struct.Struct("!II")
_TIMESTAMPS_ONLY: Final = b"\x01\x01\x08\x0a"  # how nearly every segment's options start
_SACK: Final = 5
# Timestamps, MD5 and AO signatures, accurate ECN. Others, such as Multipath TCP's, may acknowledge or place data.
_IGNORED_OPTIONS: Final = frozenset((8, 19, 29, 172, 174))


class Station(NamedTuple):
    """An IP address, and the MAC address through which it is reached."""

    vlan: bytes  # the frame's VLAN tags without their priority bits; empty if untagged
    address: bytes  # IPv4 or IPv6
    mac: bytes


class Segment(NamedTuple):
    """A TCP segment. A GSO frame is one large segment."""

    vlan: bytes  # as in Station
    source: bytes  # IP address and port
    destination: bytes
    path: bytes  # destination MAC, source MAC, and any IP options or extension headers
    seq: int
    ack: int  # 0 without the ACK flag
    flags: int  # only FIN, SYN, RST and ACK
    sacks: tuple[tuple[int, int], ...]  # left and right edges
    payload: bytes

    @property
    def receiver(self) -> Station:
        return Station(self.vlan, self.destination[:-2], self.path[:6])


class Purpose(Enum):
    """What a datagram is for, which determines whether the secondary VM must send it too before it is released."""

    DATA = auto()  # both VMs must send it
    ANNOUNCEMENT = auto()  # an unsolicited claim of an address; the secondary VM sends more of them after a rollback
    MAINTENANCE = auto()  # no client depends on it, and each VM sends it on its own timers


class Datagram(NamedTuple):
    """A parsed packet other than TCP. The comparator matches the k-th payload of a flow with the other VM's k-th."""

    flow: Hashable
    payloads: tuple[bytes, ...]  # one, except in a UDP GSO frame
    purpose: Purpose = Purpose.DATA
    receiver: Station | None = None  # the destination IP and MAC addresses, except in link control messages
    binding: Station | None = None  # the sender, as the body of an ARP or neighbour discovery message states it
    solicited: Station | None = None  # the IP address that `binding` resolves, and the frame's destination MAC


Packet: TypeAlias = Segment | Datagram | None  # None: unparsed, so only a checkpoint can release it


def parse_ethernet(data: bytes) -> Packet:
    """Parse a frame as a tap delivers it, with the virtio header. Returns None for a fragment, a malformed frame, TCP
    urgent data, an unknown TCP option, or an offload request that does not fit the headers.
    """
    at = VIRTIO_HEADER + 12
    vlan = b""
    ethertype = data[at : at + 2]
    while ethertype in _VLAN_TYPES:
        if at == _TAGS_END or len(data) < at + 4:
            return None
        vlan += ethertype + bytes((data[at + 2] & 0x0F, data[at + 3]))
        at += 4
        ethertype = data[at : at + 2]
    at += 2
    path = data[VIRTIO_HEADER : VIRTIO_HEADER + 12]

    if ethertype == ETHERTYPE_IPV4:
        if len(data) < at + 20:
            return None
        first, length, fragment, protocol = _IPV4.unpack_from(data, at)
        start, end = at + (first & 0x0F) * 4, at + length
        if not 0x45 <= first <= 0x4F or fragment & 0x3FFF or not start <= end <= len(data):
            return None
        source, destination = data[at + 12 : at + 16], data[at + 16 : at + 20]
        if first != 0x45:
            path += data[at + 20 : start]
        tcp_gso = _GSO_TCP4
    elif ethertype == ETHERTYPE_IPV6:
        if len(data) < at + 40:
            return None
        first, length, protocol = _IPV6.unpack_from(data, at)
        start = at + 40
        end = start + length
        if first >> 4 != 6 or end > len(data):
            return None
        source, destination = data[at + 8 : at + 24], data[at + 24 : start]
        limit = min(end, start + _EXTENSIONS_MAX)
        while protocol in _IPV6_EXTENSIONS and start + 8 <= limit:
            protocol, start = data[start], start + 8 + data[start + 1] * 8
        if start > limit or protocol == _FRAGMENT or protocol in _IPV6_EXTENSIONS:
            return None
        if start > at + 40:
            path += data[at + 6 : at + 7] + data[at + 40 : start]
        tcp_gso = _GSO_TCP6
    elif len(data) < at or data[0] & _NEEDS_CHECKSUM or data[1]:
        return None
    else:
        return _parse_link_layer(vlan, path, ethertype, data[at:])

    # The kernel applies the offloads after the comparison. They must change no byte but the transport's checksum, and
    # segmentation must not turn padding into payload.
    offload, gso, gso_size, checksum_start, checksum_offset = _VIRTIO.unpack_from(data)
    if offload & _NEEDS_CHECKSUM and (
        checksum_start != start - VIRTIO_HEADER
        or checksum_offset != (16 if protocol == _TCP else 6 if protocol == _UDP else None)
    ):
        return None
    if gso and (
        not gso_size
        or end != len(data)
        or gso & ~_GSO_ECN != (tcp_gso if protocol == _TCP else _GSO_UDP if protocol == _UDP else None)
    ):
        return None

    if protocol != _TCP:
        sender = Station(vlan, source, path[6:12])
        return _parse_datagram(sender, destination, path, protocol, data[start:end], gso_size if gso else 0)
    if end < start + 20:
        return None
    seq, ack, offset, flags = _TCP_HEADER.unpack_from(data, start + 4)
    options, body = start + 20, start + (offset >> 4) * 4
    if not options <= body <= end or flags & _URG or not flags & (SYN | RST | ACK):
        return None
    sacks: tuple[tuple[int, int], ...] | None = ()
    if not (body == options + 12 and data.startswith(_TIMESTAMPS_ONLY, options)) and not flags & SYN:
        sacks = _parse_sacks(data[options:body])
    if sacks is None:
        return None
    source += data[start : start + 2]
    destination += data[start + 2 : start + 4]
    flags &= FIN | SYN | RST | ACK
    return Segment(
        vlan,
        source=source,
        destination=destination,
        path=path,
        seq=seq,
        ack=ack if flags & ACK else 0,
        flags=flags,
        sacks=sacks,
        payload=data[body:end],
    )


def _parse_sacks(options: bytes) -> tuple[tuple[int, int], ...] | None:
    """Return the SACK blocks among TCP options, or None if an option is malformed or unknown."""
    sacks: tuple[tuple[int, int], ...] = ()
    at = 0
    while at < len(options) and (kind := options[at]):  # 0 ends the list
        if kind == 1:  # padding
            at += 1
            continue
        length = options[at + 1] if at + 1 < len(options) else 0
        if length < 2 or at + length > len(options):
            return None
        if kind == _SACK and length % 8 == 2:
            sacks += tuple(_SACK_BLOCK.iter_unpack(options[at + 2 : at + length]))
        elif kind not in _IGNORED_OPTIONS:
            return None
        at += length
    return sacks


def _parse_datagram(
    sender: Station, destination: bytes, path: bytes, protocol: int, body: bytes, gso_size: int
) -> Datagram | None:
    """Parse the payload of an IP packet that is not TCP. `gso_size` is 0 without segmentation offload."""
    flow = (sender, destination, path, protocol)
    receiver = Station(sender.vlan, destination, path[:6])
    if protocol == _UDP:
        if len(body) < 8 or int.from_bytes(body[4:6]) != len(body):
            return None
        if not gso_size or len(body) == 8:
            return Datagram((flow, body[:4]), (body[8:],), Purpose.DATA, receiver)
        starts = range(8, len(body), gso_size)
        if len(starts) > _UDP_SEGMENTS_MAX:
            return None
        return Datagram((flow, body[:4]), tuple(body[at : at + gso_size] for at in starts), Purpose.DATA, receiver)
    if protocol not in (_ICMP, _IGMP, ICMPV6):
        return Datagram(flow, (body,), Purpose.DATA, receiver)
    if len(body) < 8:
        return None
    message = body[:2] + body[4:]  # without the checksum
    is_icmpv6 = protocol == ICMPV6 and len(destination) == 16
    if (protocol == _IGMP and body[0] in _IGMP_TYPES) or (is_icmpv6 and body[0] in _MLD_TYPES):
        return Datagram(flow, (message,), Purpose.MAINTENANCE)
    if is_icmpv6 and body[0] in _DISCOVERY_LENGTHS:
        # Each distinct message is its own flow, so that the announcements of a resumed VM displace no other message.
        return _parse_discovery((flow, message), sender, receiver, body)
    # A flow for each type, code and echo identifier.
    return Datagram((flow, message[:4]), (message,), Purpose.DATA, receiver)


def _parse_discovery(flow: Hashable, sender: Station, receiver: Station, body: bytes) -> Datagram | None:
    """Parse a neighbour discovery message (RFC 4861)."""
    kind, target = body[0], body[8:24]
    at, mac = _DISCOVERY_LENGTHS[kind], None
    while at + 8 <= min(len(body), _DISCOVERY_MAX) and body[at + 1]:
        if body.startswith(TARGET_MAC_OPTION if kind == NEIGHBOUR_ADVERTISEMENT else _SOURCE_MAC_OPTION, at):
            mac = body[at + 2 : at + 8]
        at += 8 * body[at + 1]
    if at != len(body):
        return None
    if kind == _NEIGHBOUR_SOLICITATION:  # a unicast one may omit the option
        return _address_request(flow, sender._replace(mac=mac or sender.mac), receiver._replace(address=target))
    if kind == NEIGHBOUR_ADVERTISEMENT:
        address, purpose = target, Purpose.DATA if body[4] & _SOLICITED else Purpose.ANNOUNCEMENT
    else:
        address, purpose = sender.address, Purpose.MAINTENANCE if kind == _ROUTER_SOLICITATION else Purpose.ANNOUNCEMENT
    return Datagram(flow, (b"",), purpose, binding=Station(sender.vlan, address, mac) if mac else None)


def _parse_link_layer(vlan: bytes, path: bytes, ethertype: bytes, body: bytes) -> Datagram | None:
    """Parse the payload of a frame that is not IP."""
    if ethertype != ETHERTYPE_ARP:
        purposes = {_ETHERTYPE_RARP: Purpose.ANNOUNCEMENT, _ETHERTYPE_LLDP: Purpose.MAINTENANCE}
        default = Purpose.MAINTENANCE if path.startswith(_SWITCH_PROTOCOLS) else Purpose.DATA
        return Datagram((vlan, path, ethertype), (body,), purposes.get(ethertype, default))
    if len(body) < 28 or not body.startswith(ARP_PREFIX):
        return None
    flow = (vlan, path, ethertype, body[:28])  # each distinct message, as in neighbour discovery
    sender, target = Station(vlan, body[14:18], body[8:14]), body[24:28]
    if body[6:8] == b"\x00\x01":
        return _address_request(flow, sender, Station(vlan, target, path[:6]))
    return Datagram(flow, (b"",), Purpose.ANNOUNCEMENT if target == sender.address else Purpose.DATA, binding=sender)


def _address_request(flow: Hashable, sender: Station, target: Station) -> Datagram:
    """Return the Datagram for an ARP request or a neighbour solicitation. A request for the sender's own address is an
    ANNOUNCEMENT, which the secondary VM must send too. Any other is MAINTENANCE, which is released without a match.
    """
    if target.address == sender.address:
        return Datagram(flow, (b"",), Purpose.ANNOUNCEMENT, binding=sender)
    if not any(sender.address):  # duplicate address detection, where a reply signals a conflict
        return Datagram(flow, (b"",), Purpose.MAINTENANCE)
    return Datagram(flow, (b"",), Purpose.MAINTENANCE, binding=sender, solicited=target)
