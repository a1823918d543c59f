"""Decompresses frames of pages before their part is acked (docs/reference/wire-protocol.md, section 6).

A delta is applied to the replica's page. A guest's jobs run in order, so that page is from the previous epoch. If the
primary assumed another base, the digest of the result is wrong. The pages that the primary has omitted as unchanged may
then be wrong too, so the replica is invalidated.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from checkpointd import native
from checkpointd.native import DeltaBaseError
from checkpointd.secondary.receive.content import CompressedPages
from checkpointd.wire.compression import CompressedPayload, ZstdCodec
from checkpointd.wire.frames import BytesLike, Digester, FrameError

Pages = tuple[int, native.Bitmap]  # address of pfn 0, and the populated pages
DeltaBases = Callable[[BytesLike], AbstractContextManager[Pages]]  # PrecopyBuffer.delta_bases()


class Decompressor:
    """Turns one replica's compressed frames into PAGE_DATA records. Used by the replica thread."""

    def __init__(self) -> None:
        self._codec = ZstdCodec()

    def decompress(
        self, pages: CompressedPages, key: Digester, nr_pfns: int, image: Pages, precopy: DeltaBases | None
    ) -> BytesLike:
        """Return the frame's PAGE_DATA record. Raises DeltaBaseError, and what `precopy` raises."""
        if pages.record is None:
            assert pages.payload is not None
            pages.record = self._record(pages.payload, key, nr_pfns, image, precopy)
            pages.payload = None  # the part's reservation covers only one of the two
        return pages.record

    def _record(
        self, payload: CompressedPayload, key: Digester, nr_pfns: int, image: Pages, precopy: DeltaBases | None
    ) -> BytesLike:
        try:
            body = self._codec.body(payload)
        except FrameError as error:
            raise DeltaBaseError(str(error)) from error
        record: BytesLike
        if payload.is_delta:
            record = bytearray(payload.length)
            with precopy(body) if precopy else nullcontext() as precopied:
                fault = native.decode_delta(body, record, nr_pfns, image, precopied)
        else:
            record = body
            fault = native.check_record(record, nr_pfns)
        if fault is not None:
            raise DeltaBaseError(f"a compressed frame is invalid: {fault}")
        if key.digest(record) != payload.digest:
            raise DeltaBaseError("the decompressed pages differ from the primary's")
        return record
