"""Tests whether an IP address replies, without ever waiting for it."""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import suppress
from typing import Final

from checkpointd.util.closing import Closing
from checkpointd.util.socket_filter import ACCEPT, DROP, IF_EQUAL, LOAD, attach, by_source

_ETH_P_ARP: Final = 0x0806
_ARP_REQUEST: Final = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)  # Ethernet, IPv4, both lengths, a request
_ARP_SENDER: Final = 14  # the offset of its IP address
# By family: the protocol, an echo request, and the type of its reply. The kernel adds the checksum for IPv6.
_ECHO: Final = {
    socket.AF_INET: (socket.IPPROTO_ICMP, bytes.fromhex("0800f7ff00000000"), b"\x00"),
    socket.AF_INET6: (socket.IPPROTO_ICMPV6, bytes.fromhex("8000000000000000"), b"\x81"),
}
_READ_LIMIT: Final = 4096  # packets per call, so that a flood cannot hold the caller
# These are results of the probe. Any other error, such as a missing privilege, is no evidence about the network.
_UNREACHABLE: Final = (
    *(errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN, errno.EADDRNOTAVAIL),
    *(errno.ENODEV, errno.ENXIO, errno.ENOBUFS, errno.EAGAIN),
)


class AddressProbe(Closing):
    """Probes an IPv4 address on a bridge by ARP (RFC 5227), because dom0 need not have an address in the guest's
    network, and a routed packet might leave by another link. Probes any other address by ICMP echo.
    """

    def __init__(self, address: str, bridge: str = "") -> None:
        """`bridge`: the interface to send on; "": follow the host's routes. Raises OSError."""
        self._address = address
        self._bridge = bridge
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        if bridge and family == socket.AF_INET:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
            sender = int.from_bytes(socket.inet_aton(address))
            from_address = [(LOAD, 0, 0, _ARP_SENDER), (IF_EQUAL, 0, 1, sender), ACCEPT, DROP]
        else:
            from_address = by_source([address.partition("%")[0]], allow=True)
            try:
                self._socket = socket.socket(family, socket.SOCK_DGRAM, _ECHO[family][0])
            except PermissionError:  # net.ipv4.ping_group_range excludes even root by default
                self._socket = socket.socket(family, socket.SOCK_RAW, _ECHO[family][0])
        attach(self._socket, from_address)  # other packets could fill the socket's buffer, and displace the reply
        self._socket.setblocking(False)

    def send(self) -> None:
        """Send one ARP or ICMP echo request. Raises OSError, but not if the address is merely unreachable."""
        try:  # bind each time, because the bridge may have been recreated
            if self._socket.family == socket.AF_PACKET:
                self._socket.bind((self._bridge, _ETH_P_ARP))
                request = _ARP_REQUEST + self._socket.getsockname()[4] + bytes(10) + socket.inet_aton(self._address)
                self._socket.sendto(request, (self._bridge, _ETH_P_ARP, 0, 0, b"\xff" * 6))
                return
            if self._bridge:
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self._bridge.encode())
            self._socket.sendto(_ECHO[self._socket.family][1], (self._address, 0))
        except OSError as error:
            if error.errno not in _UNREACHABLE:
                raise

    def has_reply(self) -> bool:
        """Return whether the address has replied since the last call."""
        replied = False
        with suppress(OSError):  # nothing more is queued, or the interface is down
            for _ in range(_READ_LIMIT):
                packet, sender = self._socket.recvfrom(128)
                replied |= self._is_reply(packet, sender[0])
        return replied

    def _is_reply(self, packet: bytes, sender: str) -> bool:
        family = self._socket.family
        if family == socket.AF_PACKET:
            return packet.startswith(socket.inet_aton(self._address), _ARP_SENDER)
        if (family, self._socket.type) == (socket.AF_INET, socket.SOCK_RAW):
            packet = packet[4 * (packet[0] & 0xF) :]  # the IP header
        return sender == self._address and packet.startswith(_ECHO[family][2])

    def close(self) -> None:
        self._socket.close()
