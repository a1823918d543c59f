"""A minimal netlink(7) client. Subclasses implement the protocol families."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

from checkpointd.util.closing import Closing

_NLM_F_REQUEST, _NLM_F_ACK, NLM_F_DUMP = 0x1, 0x4, 0x300
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_NLA_TYPE_MASK = 0x3FFF  # the two higher bits are encoding flags

_HEADER = struct.Struct("=IHHII")  # struct nlmsghdr: length, type, flags, sequence, port
_ATTRIBUTE = struct.Struct("=HH")  # struct nlattr: length, type
_RECEIVE_SIZE = 1 << 16  # bytes; the kernel sends 32 KiB at a time at most

Attributes = dict[int, bytes]


class NetlinkSocket(Closing):
    """A socket of one netlink protocol family."""

    def __init__(self, protocol: int) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self._socket.close()

    def execute(self, kind: int, flags: int, body: bytes) -> None:
        """Send a request, and wait for its acknowledgement. Raises OSError with the kernel's error."""
        self._send(kind, flags | _NLM_F_ACK, body)
        for _ in self._replies():
            pass

    def query(self, kind: int, flags: int, body: bytes, size: int) -> list[tuple[bytes, Attributes]]:
        """Send a request, and return each reply as its leading struct of `size` bytes and its attributes. Raises
        OSError with the kernel's error.
        """
        self._send(kind, flags | (0 if flags & NLM_F_DUMP else _NLM_F_ACK), body)
        return [(reply[:size], read_attributes(reply[size:])) for reply in self._replies()]

    def _send(self, kind: int, flags: int, body: bytes) -> None:
        self._socket.send(_HEADER.pack(_HEADER.size + len(body), kind, flags | _NLM_F_REQUEST, 0, 0) + body)

    def _replies(self) -> Iterator[bytes]:
        """Yield the body of each reply, up to NLMSG_DONE or NLMSG_ERROR. Raises OSError if that carries an error."""
        while True:
            data = self._socket.recv(_RECEIVE_SIZE)
            while data:
                length, kind, _, _, _ = _HEADER.unpack_from(data)
                body, data = data[_HEADER.size : length], data[_aligned(length) :]
                if kind in (_NLMSG_ERROR, _NLMSG_DONE):
                    (error,) = struct.unpack_from("=i", body)  # negative errno; 0: done
                    if error:
                        raise OSError(-error, os.strerror(-error))
                    return
                yield body


def attribute(kind: int, value: bytes) -> bytes:
    """Encode an attribute, including its trailing padding."""
    length = _ATTRIBUTE.size + len(value)
    return (_ATTRIBUTE.pack(length, kind) + value).ljust(_aligned(length), b"\0")


def read_attributes(data: bytes) -> Attributes:
    """Return the attributes in `data` by their kinds."""
    return dict(each_attribute(data))


def each_attribute(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the kind and the value of each attribute in `data`. A kind may occur several times."""
    while len(data) >= _ATTRIBUTE.size:
        length, kind = _ATTRIBUTE.unpack_from(data)
        yield kind & _NLA_TYPE_MASK, data[_ATTRIBUTE.size : length]
        data = data[_aligned(length) :]


def _aligned(length: int) -> int:
    """Round `length` up to a multiple of four."""
    return length + 3 & ~3
