"""Classic BPF programs, with which the kernel drops a socket's packets (Documentation/networking/filter.rst)."""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Collection, Sequence
from typing import Final, TypeAlias

Instruction: TypeAlias = tuple[int, int, int, int]  # code, instructions to skip if true and if false, operand

LOAD, IF_EQUAL, _IF_BIT, _SKIP, _STORE, _RECALL = 0x20, 0x15, 0x45, 0x05, 0x02, 0x60
ACCEPT, DROP = (0x06, 0, 0, 0xFFFFFFFF), (0x06, 0, 0, 0)
_IP_HEADER: Final = 0xFFF00000  # SKF_NET_OFF
_IS_IPV6: Final = 2 << 28  # in the header's first word, the bit in which the versions 4 and 6 differ
_SO_ATTACH_FILTER: Final = 26


def attach(target: socket.socket, program: Sequence[Instruction]) -> None:
    """Replace the socket's filter. Connections that a listener has accepted keep theirs. Raises OSError."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    target.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))


def by_source(addresses: Collection[str], *, allow: bool) -> list[Instruction]:
    """Return a program that accepts only these IPv4 and IPv6 sources if `allow`, and otherwise all but these."""
    listed, others = (ACCEPT, DROP) if allow else (DROP, ACCEPT)
    ipv4, ipv6 = [(LOAD, 0, 0, _IP_HEADER + 12)], list[Instruction]()
    for n in range(4):  # once, because the kernel expands each LOAD, and limits the size of the result
        ipv6 += (LOAD, 0, 0, _IP_HEADER + 8 + 4 * n), (_STORE, 0, 0, n)
    for address in addresses:
        if ":" in address:
            for n, word in enumerate(struct.unpack("!4I", socket.inet_pton(socket.AF_INET6, address))):
                ipv6 += (_RECALL, 0, 0, n), (IF_EQUAL, 0, 7 - 2 * n, word)  # if not, to the next address
            ipv6.append(listed)
        else:
            ipv4 += (IF_EQUAL, 0, 1, int.from_bytes(socket.inet_aton(address))), listed
    select_version = (LOAD, 0, 0, _IP_HEADER), (_IF_BIT, 0, 1, _IS_IPV6), (_SKIP, 0, 0, len(ipv4) + 1)
    return [*select_version, *ipv4, others, *ipv6, others]
