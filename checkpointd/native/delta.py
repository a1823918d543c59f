"""Lets a page travel as its changes only. The primary makes of each PAGE_DATA record a shorter *body*, and the standby
makes the record again from the body and the pages that it holds (csrc/delta.h).
"""

from __future__ import annotations

import errno
import mmap
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.native.bitmap import handle_of
from checkpointd.native.image import check_record, fault_text
from checkpointd.native.library import MAX_PFNS, ffi, lib, reserve

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from checkpointd._native import CData
    from checkpointd.native.bitmap import Bitmap


@dataclass(frozen=True, slots=True)
class DeltaResult:
    """How much shorter History.encode() has made a record, or could have made it."""

    seen: int  # pages with data that were looked at
    changes: int  # how many of these pages travel as their changes
    nbytes: int  # bytes of the pages looked at
    body: int  # bytes of the body; 0: none was made


def body_size(length: int) -> int:
    """Return the size, in bytes, of the longest body that a record of `length` bytes can get."""
    return lib.ck_body_size(length)


class PageCache:
    """Remembers the pages that were sent last, as the standby holds them, so that their changes can be found
    (csrc/page_cache.h). It takes `nbytes` bytes of memory at most, and only as it fills.
    """

    def __init__(self, nbytes: int) -> None:
        """Reserve the memory. Raises ValueError if `nbytes` is not enough for 8 pages, CheckpointdError (no memory)."""
        sets = nbytes // lib.ck_page_cache_size(1)
        if sets < 1:
            raise ValueError(f"a history of {nbytes} bytes: must be {lib.ck_page_cache_size(1)} at least")
        self.capacity = sets * lib.CK_PAGE_CACHE_WAYS  # pages
        self._memory = reserve(lib.ck_page_cache_size(sets), "delta-cache")
        try:
            # A page of one set is 32 KiB from the next one's first: huge pages would take all of it for a few.
            self._memory.madvise(mmap.MADV_NOHUGEPAGE)
        except OSError as error:
            if error.errno != errno.EINVAL:  # a kernel without huge pages
                raise
        self._base: CData | None = ffi.from_buffer("uint8_t[]", self._memory, require_writable=True)
        self._history = ffi.new("struct ck_page_cache *")
        lib.ck_page_cache_init(self._history, self._base, sets)
        self._result = ffi.new("struct ck_delta_result *")

    @property
    def _handle(self) -> CData:
        if self._base is None:
            raise ValueError("this History is closed")
        return self._history

    def encode(self, record: ReadableBuffer, out: WriteableBuffer | None = None, *, every: int = 1) -> DeltaResult:
        """Write the body of a record to `out`, and remember the record's pages. `record` is one of Arena.records; `out`
        must have room for body_size() bytes.

        Without `out` nothing is written, but the result tells how much shorter the record could be. `every`, a power of
        two, makes this measurement cheaper: only one pfn in so many is looked at, and the history forgets the others.

        Raises ValueError if `out` is too small, or the record malformed. Nothing is changed then.
        """
        if fault := check_record(record, MAX_PFNS):
            raise ValueError(f"PAGE_DATA record: {fault}")
        source = ffi.from_buffer("uint8_t[]", record)
        target = ffi.NULL
        if out is not None:
            target = ffi.from_buffer("uint8_t[]", out, require_writable=True)
            if every != 1 or len(target) < lib.ck_body_size(len(source)):
                raise ValueError(f"{len(target)} bytes for the body of a record of {len(source)}")
        body = lib.ck_delta_encode(self._handle, source, every, target, self._result)
        result = self._result
        return DeltaResult(result.seen, result.changes, result.nbytes, body)

    def invalidate(self, words: ReadableBuffer) -> None:
        """Forget the pages of these pfn words, because the standby will hold another content of them."""
        view = ffi.from_buffer("uint8_t[]", words)
        lib.ck_page_cache_invalidate_words(self._handle, view, len(view) // 8)

    def clear(self) -> None:
        """Forget all pages."""
        lib.ck_page_cache_clear(self._handle)

    def close(self) -> None:
        """Free the memory. Idempotent."""
        if self._base is not None:
            ffi.release(self._base)
            self._base = None
            self._memory.close()


def decode_delta(
    body: ReadableBuffer,
    out: WriteableBuffer,
    nr_pfns: int,
    image: tuple[int, Bitmap],
    overlay: tuple[int, Bitmap] | None = None,
) -> str | None:
    """Make the record that `body` was made of, and write it to `out`, which must have the record's length. Returns what
    is wrong with the body, or None. After None the record passes check_record().

    `image` and `overlay` are the pages that the standby holds: each is the address of the memory of pfn 0, and the
    bitmap of the pages that are in that memory. A page that is in both is taken from the overlay.
    """
    held = ffi.new("struct ck_delta_base *")
    held.image, held.populated = ffi.cast("uint8_t *", image[0]), handle_of(image[1], nr_pfns)
    if overlay is not None:
        held.overlay, held.overlaid = (ffi.cast("uint8_t *", overlay[0]), handle_of(overlay[1], nr_pfns))
    source, at = ffi.from_buffer("uint8_t[]", body), ffi.new("uint64_t *")
    target = ffi.from_buffer("uint8_t[]", out, require_writable=True)
    code = lib.ck_delta_decode(held, nr_pfns, source, len(source), target, len(target), at)
    return fault_text(code, at[0])
