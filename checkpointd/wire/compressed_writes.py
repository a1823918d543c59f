"""Encodes and decodes the payload of a COMPRESSED_WRITES frame (docs/reference/wire-protocol.md, section 7). Pure."""

from __future__ import annotations

from typing import Final

from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.frames import NO_DIGEST, BytesLike, Digester, FrameError, Kind

# This level finds only long matches, such as the unused part of a block, and skips over incompressible data. Higher
# ones cost more instructions than the encryption that they save (docs/reports/performance.md, "Disk writes").
LEVEL: Final = -20
_NAME: Final = Kind.COMPRESSED_WRITES.name


class WritesCodec:
    """Compresses each WRITES payload independently. Not thread-safe."""

    def __init__(self) -> None:
        self._codec = ZstdCodec(LEVEL)

    def pack(self, records: BytesLike, digest: bytes) -> bytes:
        """Return the compressed form of a WRITES payload with this digest. It may be longer than the original."""
        return digest + self._codec.compress(records)

    def unpack(self, payload: BytesLike, key: Digester) -> bytes:
        """Return the WRITES payload, of at most BULK_PAYLOAD_MAX bytes. Its records are not validated. Raises only
        FrameError, whatever the peer has sent.
        """
        view = memoryview(payload)
        records = self._codec.decompress(view[len(NO_DIGEST) :], _NAME)
        if not records:
            raise FrameError(_NAME, "has no writes")
        if key.digest(records) != view[: len(NO_DIGEST)]:
            raise FrameError(_NAME, "does not match the digest of the uncompressed writes")
        return records
