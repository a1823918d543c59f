"""Packet sockets that capture the primary VM's input and inject it into the secondary VM (docs/design/network.md).

A packet socket changes nothing on the interface, so the death of its process leaves nothing to clean up.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final

from checkpointd.util.socket_filter import ACCEPT, DROP, IF_EQUAL, LOAD, attach

HEADER: Final = 10  # bytes before each frame: struct virtio_net_hdr, which is the start of a tap's header
_RECEIVE_BUFFER: Final = 8 << 20  # bytes; 60 ms at 1 Gb/s, for a reader that waits for a CPU

# <asm-generic/socket.h>, <linux/if_packet.h> and <linux/if_ether.h>
_SO_RCVBUFFORCE, _SO_TIMESTAMPNS = 33, 35
_SOL_PACKET, _PACKET_AUXDATA, _PACKET_VNET_HDR = 263, 8, 15
_ETH_P_ALL: Final = 3

_SKF_AD_PKTTYPE: Final = 0xFFFFF004  # <linux/filter.h>
_OUTGOING_ONLY: Final = ((LOAD, 0, 0, _SKF_AD_PKTTYPE), (IF_EQUAL, 0, 1, socket.PACKET_OUTGOING), ACCEPT, DROP)


def open_capture(name: str) -> int:
    """Return a socket for NetBuffer.set_capture() that receives each frame that the interface transmits. It follows the
    interface when that is renamed or goes down. Raises OSError.
    """
    # Protocol 0 receives nothing until bind().
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0) as capture:
        attach(capture, _OUTGOING_ONLY)
        capture.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        with suppress(PermissionError):  # in a user namespace, net.core.rmem_max is the limit
            capture.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER)
        capture.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
        capture.setsockopt(_SOL_PACKET, _PACKET_AUXDATA, 1)
        capture.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        capture.bind((name, _ETH_P_ALL))
        return capture.detach()


def open_injector(name: str, mark: int) -> socket.socket:
    """Return a non-blocking socket that transmits frames on the interface `name`, with the packet mark `mark`. Each
    frame must begin with a virtio header. The socket receives nothing. Raises OSError.
    """
    injector = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    try:
        injector.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        injector.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
        injector.bind((name, 0))
    except BaseException:
        injector.close()
        raise
    return injector
