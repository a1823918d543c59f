"""Encodes and decodes the payload of a COMPRESSED frame, which carries another frame's payload in fewer bytes.

See docs/reference/wire-protocol.md, section 6. Pure. The only exception is FrameError, whatever the peer sent.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import zstandard

from checkpointd.wire.frames import BULK_PAYLOAD_MAX, BulkFrames, BytesLike, FrameError, Kind

_NAME: Final = "COMPRESSED"

# Measured on pages of shared libraries and of a key-value store, 1 MiB at a time: level 1 compresses nearly as well as
# 3 in half the time. Negative levels are not much faster, and save a quarter less.
LEVEL: Final = 1
# The kinds that may be compressed, and their levels. The level for WRITES finds only long matches, such as the unused
# part of a block. Higher ones cost more than the encryption that they save: with encryption, a byte of PostgreSQL's
# write-ahead log takes 39 instructions at this level, 49 at level 1, and 40 uncompressed.
LEVELS: Final = {Kind.PAGES: LEVEL, Kind.DELTAS: LEVEL, Kind.WRITES: -20}


def check_expansion(frames: BulkFrames) -> None:
    """Raise FrameError if the frames of a message would decompress to more than BULK_PAYLOAD_MAX bytes in total.

    The limit bounds the time that the receiver spends on one message.
    """
    size = 0
    for header, payload in frames:
        if header.kind is Kind.COMPRESSED:
            with suppress(zstandard.ZstdError):  # FrameCodec reports it
                size += zstandard.get_frame_parameters(memoryview(payload)[1:]).content_size
    if size > BULK_PAYLOAD_MAX:
        raise FrameError(_NAME, f"decompresses to {size} bytes in one message, and the limit is {BULK_PAYLOAD_MAX}")


class ZstdCodec:
    """Zstandard compression for pages, disk writes and DEVICES. Not thread-safe."""

    def __init__(self, level: int = LEVEL) -> None:
        self._pack = zstandard.ZstdCompressor(level=level, write_checksum=False)
        self._unpack = zstandard.ZstdDecompressor()

    def compress(self, body: BytesLike) -> bytes:
        return self._pack.compress(body)

    def decompress(self, data: BytesLike, name: str) -> bytes:
        """Decompress to at most BULK_PAYLOAD_MAX bytes. Raises FrameError with the frame's `name`."""
        try:
            # decompress() would allocate whatever length the sender has written into the Zstandard frame.
            declared = zstandard.get_frame_parameters(data).content_size
            if declared > BULK_PAYLOAD_MAX:
                raise FrameError(name, f"decompresses to {declared} bytes, and the limit is {BULK_PAYLOAD_MAX}")
            return self._unpack.decompress(data)
        except zstandard.ZstdError as error:
            raise FrameError(name, f"cannot be decompressed: {error}") from None


class FrameCodec:
    """Converts a frame's payload to that of a COMPRESSED frame, and back. Not thread-safe."""

    def __init__(self) -> None:
        self._codecs: dict[int, ZstdCodec] = {kind: ZstdCodec(level) for kind, level in LEVELS.items()}

    def pack(self, kind: Kind, payload: BytesLike) -> bytes:
        """Return the payload of a COMPRESSED frame that carries `payload`, whose `kind` must be PAGES, DELTAS or
        WRITES. The result may be longer than the original.
        """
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
