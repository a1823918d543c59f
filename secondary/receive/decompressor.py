"""Makes pages of reduced frames again, before their part is acked (docs/reference/wire-protocol.md, section 6).

A page's changes are laid over the page as the replica has it. Because a domain's jobs run in order, that is the epoch
before, whole. If the primary assumed another page, the digest of the result is wrong, and the primary sends the part
once more, not reduced.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.compression import ZstdCodec
from checkpointd.wire.frames import FrameError

if TYPE_CHECKING:
    from checkpointd.secondary.receive.content import CompressedPages
    from checkpointd.wire.compression import CompressedPayload
    from checkpointd.wire.frames import BytesLike, Digester

Pages = tuple[int, native.Bitmap]  # address of pfn 0, and which pages are there


class DeltaBaseError(CheckpointdError):
    """A reduced frame does not fit the pages that the replica has: the primary has to send the part without reducing
    it.
    """


class Decompressor:
    """Makes PAGE_DATA records of the reduced frames for one replica. Used by the replica's thread."""

    def __init__(self) -> None:
        self._codec = ZstdCodec()

    def expand(
        self, pages: CompressedPages, key: Digester, nr_pfns: int, image: Pages, overlay: Pages | None
    ) -> BytesLike:
        """Return the PAGE_DATA record that a reduced frame stands for. Raises DeltaBaseError."""
        if pages.record is None:
            assert pages.reduced is not None, "there is one of the two"
            pages.record = self._record(pages.reduced, key, nr_pfns, image, overlay)
            pages.reduced = None  # the part's reservation is for one of the two
        return pages.record

    def _record(
        self, reduced: CompressedPayload, key: Digester, nr_pfns: int, image: Pages, overlay: Pages | None
    ) -> BytesLike:
        try:
            body = self._codec.body(reduced)
        except FrameError as error:
            raise DeltaBaseError(str(error)) from error
        record: BytesLike
        if reduced.changes:
            record = bytearray(reduced.length)
            fault = native.decode_delta(body, record, nr_pfns, image, overlay)
        else:
            record = body
            fault = native.check_record(record, nr_pfns)
        if fault is not None:
            raise DeltaBaseError(f"a reduced frame: {fault}")
        if key.digest(record) != reduced.digest:
            raise DeltaBaseError("pages of a reduced frame differ from what the primary staged")
        return record
