"""Builds frames as a tap delivers them, independently of the parser. Checksums are 0."""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace

FIN, SYN, RST, PSH, ACK, URG = 1, 2, 4, 8, 16, 32
GUEST_MAC, PEER_MAC = bytes.fromhex("00163e000001"), bytes.fromhex("00163e000002")
GUEST, PEER = bytes((10, 0, 0, 1)), bytes((10, 0, 0, 2))
GUEST6, PEER6 = b"\xfd" + bytes(14) + b"\1", b"\xfd" + bytes(14) + b"\2"
TIMESTAMPS = b"\1\1\x08\x0a" + bytes(8)


def virtio(flags: int = 0, gso: int = 0, size: int = 0, start: int = 0, offset: int = 0) -> bytes:
    return struct.pack("<BBHHHHH", flags, gso, 0, size, start, offset, 0)


def sack(*blocks: tuple[int, int]) -> bytes:
    edges = [edge % 2**32 for block in blocks for edge in block]
    return struct.pack(f"!BBBB{len(edges)}I", 1, 1, 5, 2 + 4 * len(edges), *edges)


@dataclass(frozen=True)
class Flow:
    """One direction between two sockets; by default from the guest."""

    source: bytes = GUEST
    destination: bytes = PEER
    source_mac: bytes = GUEST_MAC
    destination_mac: bytes = PEER_MAC
    ports: tuple[int, int] = (80, 40000)
    tags: bytes = b""
    extension: bytes = b""  # IPv4 options, or the body of an IPv6 destination options header
    header: bytes = virtio()

    def reverse(self) -> Flow:
        addresses = (self.destination, self.source, self.destination_mac, self.source_mac)
        return Flow(*addresses, (self.ports[1], self.ports[0]), self.tags)

    def on_port(self, port: int) -> Flow:
        return replace(self, ports=(self.ports[0], port))

    def ethernet(self, ethertype: int, body: bytes) -> bytes:
        return self.header + self.destination_mac + self.source_mac + self.tags + ethertype.to_bytes(2) + body

    def ip(self, protocol: int, body: bytes, fragment: int = 0x4000) -> bytes:
        addresses = self.source + self.destination
        if len(self.source) == 4:
            length = 20 + len(self.extension)
            head = struct.pack("!BBHHHBBH", 0x40 + length // 4, 0, length + len(body), 0, fragment, 64, protocol, 0)
            return self.ethernet(0x0800, head + addresses + self.extension + body)
        if self.extension:
            protocol, body = 60, bytes((protocol, len(self.extension) // 8)) + self.extension + body
        return self.ethernet(0x86DD, struct.pack("!IHBB", 6 << 28, len(body), protocol, 64) + addresses + body)

    def tcp(self, seq: int, ack: int, payload: bytes = b"", flags: int = ACK, options: bytes = TIMESTAMPS) -> bytes:
        offset = (5 + len(options) // 4) << 4
        head = struct.pack("!HHIIBBHHH", *self.ports, seq % 2**32, ack % 2**32, offset, flags, 1000, 0, 0)
        return self.ip(6, head + options + payload)

    def udp(self, payload: bytes) -> bytes:
        return self.ip(17, struct.pack("!HHHH", *self.ports, 8 + len(payload), 0) + payload)

    def arp(self, operation: int = 1) -> bytes:
        head = struct.pack("!HHBBH", 1, 0x0800, 6, 4, operation)
        return self.ethernet(0x0806, head + self.source_mac + self.source + bytes(6) + self.destination)

    def solicitation(self) -> bytes:
        return self.ip(58, b"\x87" + bytes(7) + self.destination + b"\1\1" + self.source_mac)

    def advertisement(self, flags: int) -> bytes:
        return self.ip(58, bytes((0x88, 0, 0, 0, flags, 0, 0, 0)) + self.source + b"\2\1" + self.source_mac)

    def address_request(self) -> bytes:
        return self.arp() if len(self.source) == 4 else self.solicitation()

    def address_reply(self) -> bytes:
        return self.arp(2) if len(self.source) == 4 else self.advertisement(0x60)

    def announcement(self) -> bytes:
        to_all = replace(self, destination=self.source, destination_mac=b"\xff" * 6)
        return to_all.arp() if len(self.source) == 4 else to_all.advertisement(0x20)


V4, V6 = Flow(), Flow(GUEST6, PEER6)
