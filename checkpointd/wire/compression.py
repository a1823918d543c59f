"""Encodes and decodes the payload of a COMPRESSED frame, which carries the pages of a PAGES frame in fewer bytes.

See docs/reference/wire-protocol.md, section 6. Pure. The only exception is FrameError, whatever the peer sent.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

import zstandard

from checkpointd.wire.frames import BULK_PAYLOAD_MAX, NO_DIGEST, BytesLike, FrameError, Kind

_HEAD: Final = struct.Struct("<16sIIII")
DELTA: Final = 1  # flag: some pages are encoded as differences from the secondary's copy
ZSTD: Final = 2  # flag: the body is a Zstandard frame
_NAME: Final = "COMPRESSED"

# Measured on pages of shared libraries and of a key-value store, 1 MiB at a time: level 1 compresses nearly as well as
# 3 in half the time. Negative levels are not much faster, and save a quarter less.
LEVEL: Final = 1


@dataclass(frozen=True, slots=True)
class CompressedPayload:
    """The payload of a COMPRESSED frame: a body from which the secondary reconstructs the payload of a PAGES frame."""

    digest: bytes  # of the PAGES payload, 16 bytes
    length: int  # bytes of the PAGES payload
    body_length: int  # bytes of the body, before compression
    flags: int  # DELTA, ZSTD, or both
    body: BytesLike

    @property
    def nbytes(self) -> int:
        """The length of the COMPRESSED frame's own payload, in bytes."""
        return _HEAD.size + len(self.body)

    @property
    def is_delta(self) -> bool:
        return bool(self.flags & DELTA)

    def pack(self) -> bytes:
        head = _HEAD.pack(self.digest, self.length, self.body_length, self.flags, 0)
        return b"".join((head, self.body))


def unpack(payload: BytesLike) -> CompressedPayload:
    """Decode the payload of a COMPRESSED frame, except its body, which ZstdCodec.body() decompresses.

    Raises FrameError unless the flags are valid and every length is within its bounds.
    """
    view = memoryview(payload)
    if view.nbytes <= _HEAD.size:
        raise FrameError(_NAME, f"has only {view.nbytes} bytes")
    digest, length, body_length, flags, reserved = _HEAD.unpack_from(view)
    body = view[_HEAD.size :]
    if digest == NO_DIGEST:
        raise FrameError(_NAME, "has no digest of the uncompressed payload")
    if reserved or flags & ~(DELTA | ZSTD) or not flags:
        raise FrameError(_NAME, f"has the flags {flags:#x} and {reserved:#x}")
    if length % 8 or not 0 < length <= BULK_PAYLOAD_MAX:
        raise FrameError(_NAME, f"has an uncompressed length of {length} bytes")
    if not flags & DELTA and body_length != length:
        raise FrameError(_NAME, f"has a body of {body_length} bytes instead of {length}")
    if not 0 < body_length <= BULK_PAYLOAD_MAX:
        raise FrameError(_NAME, f"has a body of {body_length} bytes")
    if not flags & ZSTD and body.nbytes != body_length:
        raise FrameError(_NAME, f"declares a body of {body_length} bytes, but has {body.nbytes}")
    return CompressedPayload(digest, length, body_length, flags, body)


class ZstdCodec:
    """Zstandard compression for pages, disk writes and DEVICES. Not thread-safe."""

    def __init__(self, level: int = LEVEL) -> None:
        self._pack = zstandard.ZstdCompressor(level=level, write_checksum=False)
        self._unpack = zstandard.ZstdDecompressor()

    def compress(self, body: BytesLike) -> bytes:
        return self._pack.compress(body)

    def body(self, payload: CompressedPayload) -> BytesLike:
        """Return the body, decompressed if it was compressed. Raises FrameError if it cannot be decompressed.

        This takes no more memory than `body_length`, which unpack() has checked.
        """
        if not payload.flags & ZSTD:
            return payload.body
        body = self.decompress(payload.body, _NAME, payload.body_length)
        if len(body) != payload.body_length:
            raise FrameError(_NAME, f"decompresses to {len(body)} bytes, not {payload.body_length}")
        return body

    def decompress(self, data: BytesLike, name: str, limit: int = BULK_PAYLOAD_MAX) -> bytes:
        """Decompress to at most `limit` bytes. Raises FrameError, with the frame's `name`, if that is not possible."""
        try:
            # decompress() would allocate whatever length the sender has written into the Zstandard frame.
            declared = zstandard.get_frame_parameters(data).content_size
            if declared > limit:
                raise FrameError(name, f"decompresses to {declared} bytes, and the limit is {limit}")
            return self._unpack.decompress(data)
        except zstandard.ZstdError as error:
            raise FrameError(name, f"cannot be decompressed: {error}") from None


# The kinds that may be compressed, and their levels. That of WRITES finds only long matches, such as the unused part of
# a block. Higher ones cost more than the encryption that they save (docs/reports/performance.md, "Disk writes").
LEVELS: Final = {Kind.PAGES: LEVEL, Kind.DELTAS: LEVEL, Kind.WRITES: -20}


class FrameCodec:
    """Converts a frame's payload to that of a COMPRESSED frame, and back. Not thread-safe."""

    def __init__(self) -> None:
        self._codecs: dict[int, ZstdCodec] = {kind: ZstdCodec(level) for kind, level in LEVELS.items()}

    def pack(self, kind: Kind, payload: BytesLike) -> bytes:
        """Return the compressed form of a payload whose kind is in LEVELS. It may be longer than the original."""
        return bytes([kind]) + self._codecs[kind].compress(payload)

    def unpack(self, payload: BytesLike) -> tuple[Kind, bytes]:
        """Return the original kind and payload. The payload has 1 to BULK_PAYLOAD_MAX bytes. Raises FrameError."""
        if not payload or payload[0] not in self._codecs:
            raise FrameError(_NAME, "does not contain a kind that may be compressed")
        kind = Kind(payload[0])
        original = self._codecs[kind].decompress(memoryview(payload)[1:], _NAME)
        if not original:
            raise FrameError(_NAME, "is empty")
        return kind, original
