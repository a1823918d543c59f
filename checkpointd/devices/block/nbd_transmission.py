"""Serves a disk over the transmission phase of the NBD protocol (doc/proto.md of the NBD project).

The client has one end of a socket pair, so there is no handshake. Requests are served in order, with simple replies.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Callable
from typing import Final, Protocol

from checkpointd.devices.block.geometry import Geometry

REQUEST: Final = struct.Struct(">IHHQQI")  # magic, flags, command, cookie, offset, length
REPLY: Final = struct.Struct(">IIQ")  # magic, errno, cookie
REQUEST_MAGIC, REPLY_MAGIC = 0x25609513, 0x67446698
READ, WRITE, DISCONNECT, FLUSH, TRIM, WRITE_ZEROES = 0, 1, 2, 3, 4, 6
PAYLOAD_MAX: Final = 32 << 20  # bytes; the protocol's default limit


class VolatileDisk(Protocol):
    """A disk without stable storage, so that a flush has nothing to do. Offsets and lengths are in bytes, aligned to
    sectors, and within the disk. The methods may block, and raise OSError.
    """

    @property
    def geometry(self) -> Geometry: ...

    def read(self, offset: int, length: int) -> bytes | bytearray: ...

    def write(self, offset: int, length: int, data: bytes | None) -> None:
        """Write `data`; None: zeros."""
        ...


def serve(
    connection: socket.socket, disk: VolatileDisk, margin: int, on_reply: Callable[[], None] = lambda: None
) -> None:
    """Serve requests until the client disconnects. The export has `margin` bytes before and after the disk, which read
    as zeros and cannot be written. `on_reply` is called before each reply.

    Raises OSError if the connection fails; EPROTO if the client violates the protocol.
    """
    with connection.makefile("rb") as stream:
        while len(header := stream.read(REQUEST.size)) == REQUEST.size:
            magic, _, command, cookie, offset, length = REQUEST.unpack(header)
            if magic != REQUEST_MAGIC or (command == WRITE and length > PAYLOAD_MAX):
                raise OSError(errno.EPROTO, "the NBD client sent an invalid request")
            data = stream.read(length) if command == WRITE else None
            if command == DISCONNECT or (data is not None and len(data) < length):
                return
            try:
                status, payload = 0, _execute(disk, margin, command, offset - margin, length, data)
            except OSError as error:
                status, payload = error.errno or errno.EIO, b""
            on_reply()
            connection.sendall(REPLY.pack(REPLY_MAGIC, status, cookie) + payload)


def _execute(disk: VolatileDisk, margin: int, command: int, offset: int, length: int, data: bytes | None) -> bytes:
    """Execute one request, and return the payload of its reply. `offset` counts from the disk's start. Raises
    OSError.
    """
    size, sector = disk.geometry
    end = offset + length
    aligned = not (offset % sector or length % sector)
    if command == FLUSH:
        return b""
    if command == READ and aligned and end <= size + margin and length <= PAYLOAD_MAX:
        first, last = max(offset, 0), min(end, size)
        if first >= last:
            return bytes(length)
        return b"".join((bytes(first - offset), disk.read(first, last - first), bytes(end - last)))
    if command in (WRITE, WRITE_ZEROES, TRIM) and aligned and offset >= 0 and end <= size:
        if length and command != TRIM:  # a trimmed range may keep its content
            disk.write(offset, length, data)
        return b""
    raise OSError(errno.EINVAL, "the request is unknown, misaligned or out of range")
