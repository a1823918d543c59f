"""The packet feed: a copy of the primary VM's input and output, for the secondary (docs/design/colo.md).

The output buffer writes one record for each frame to a socket (csrc/packet_ring.h). The engine adds its checkpoints,
and sends the records to the secondary. Any record may be lost. That causes a checkpoint, never a wrong release.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

_HEADER: Final = struct.Struct("<HHIQQ")  # struct ck_feed_record: kind, interface, length, output epoch, number

MAX_RECORD: Final = 1 << 17  # bytes; enough for a GSO frame of 64 KiB with all headers
_SOCKET_BUFFER: Final = 8 << 20  # bytes; 60 ms at 1 Gb/s, for a reader that waits for a CPU
_SO_SNDBUFFORCE: Final = 32  # <asm-generic/socket.h>


class RecordKind(IntEnum):
    INPUT = 1  # a frame for the primary VM
    OUTPUT = 2  # a frame of the primary VM that waits in the output buffer
    CHECKPOINT = 3  # the checkpoint of epoch `number` has closed `output_epoch`; no data


class FeedRecord(NamedTuple):
    kind: RecordKind
    interface: int  # the guest's number of the NIC, which is the same on both hosts
    output_epoch: int  # the output buffer's epoch that was open (csrc/output.h)
    number: int  # OUTPUT: position among the frames of its output epoch, from 1. INPUT: 0
    data: bytes = b""  # in the backend's format, which SecondaryVm.parse() reads

    def encode(self) -> bytes:
        return _HEADER.pack(self.kind, self.interface, len(self.data), self.output_epoch, self.number) + self.data


def feed_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return the reading and the writing end of a new packet feed, both non-blocking. Raises OSError."""
    reading, writing = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        writing.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _SOCKET_BUFFER)
    except PermissionError:  # without CAP_NET_ADMIN, net.core.wmem_max is the limit
        writing.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER)
    return reading, writing


def decode_records(payload: bytes) -> Iterator[FeedRecord]:
    """Yield the packet feed's records that are joined in `payload`. Raises ValueError if one is cut off or unknown."""
    offset = 0
    while offset < len(payload):
        start = offset + _HEADER.size
        if start > len(payload):
            raise ValueError("a record header is truncated")
        kind, interface, length, output_epoch, number = _HEADER.unpack_from(payload, offset)
        offset = start + length
        if offset > len(payload):
            raise ValueError("a record is truncated")
        yield FeedRecord(RecordKind(kind), interface, output_epoch, number, payload[start:offset])
