"""Delta encoding (csrc/delta.h). The primary encodes each PAGE_DATA record as a shorter *body*, and the secondary
decodes it against the pages of its replica.
"""

from __future__ import annotations

import errno
import mmap
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.native.bitmap import handle_of
from checkpointd.native.image import check_record, fault_text
from checkpointd.native.library import MAX_PFNS, ffi, lib, reserve

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from checkpointd._native import CData
    from checkpointd.native.arena import Arena
    from checkpointd.native.bitmap import Bitmap

_PFN_MASK = (1 << 52) - 1  # CK_PFN_MASK; the upper bits of a pfn word have its type


@dataclass(frozen=True, slots=True)
class DeltaResult:
    """The sizes that PageCache.encode() has achieved or estimated."""

    seen: int  # pages with data that were examined
    changes: int  # those of them encoded as deltas
    nbytes: int  # encoded size of the examined pages
    body: int  # size of the body in bytes; 0: none was written


def body_size(length: int) -> int:
    """Return the maximum body size for a record of `length` bytes."""
    return lib.ck_body_size(length)


class PageCache:
    """The most recently sent pages, as the secondary holds them (csrc/page_cache.h). It uses up to `nbytes` of memory,
    allocated as it fills.
    """

    def __init__(self, nbytes: int) -> None:
        """Reserve the memory. Raises ValueError if `nbytes` is not enough for 8 pages, CheckpointdError (no memory)."""
        sets = nbytes // lib.ck_page_cache_size(1)
        if sets < 1:
            raise ValueError(f"a page cache of {nbytes} bytes: must be {lib.ck_page_cache_size(1)} at least")
        self.capacity = sets * lib.CK_PAGE_CACHE_WAYS  # pages
        self._memory = reserve(lib.ck_page_cache_size(sets), "delta-cache")
        try:
            # The sets are 32 KiB apart, so with huge pages a few entries would populate all of the memory.
            self._memory.madvise(mmap.MADV_NOHUGEPAGE)
        except OSError as error:
            if error.errno != errno.EINVAL:  # a kernel without huge pages
                raise
        self._base: CData | None = ffi.from_buffer("uint8_t[]", self._memory, require_writable=True)
        self._cache = ffi.new("struct ck_page_cache *")
        lib.ck_page_cache_init(self._cache, self._base, sets)
        self._result = ffi.new("struct ck_delta_result *")

    @property
    def _handle(self) -> CData:
        if self._base is None:
            raise ValueError("this PageCache is closed")
        return self._cache

    def drop_unchanged(self, arena: Arena) -> int:
        """Remove the pages from `arena` that encode() has cached with the same content since the last expire(), and
        return their number. This reorders the other pages, and invalidates earlier views of Arena.records.
        """
        return lib.ck_delta_drop_unchanged(self._handle, arena.handle)

    def expire(self) -> None:
        """Make drop_unchanged() keep each page until it has been encoded again."""
        lib.ck_page_cache_expire(self._handle)

    def encode(self, record: ReadableBuffer, out: WriteableBuffer | None = None, *, every: int = 1) -> DeltaResult:
        """Encode a record from Arena.records into `out` (body_size() bytes), and cache its pages.

        Without `out` the result only estimates the saving. `every`, a power of two, makes the estimate cheaper: one pfn
        in `every` is sampled, and the others are invalidated.

        Raises ValueError, without changing anything, if `out` is too small or the record is malformed.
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
        """Invalidate the pages of these pfn words, because their content on the secondary will change."""
        view = ffi.from_buffer("uint8_t[]", words)
        lib.ck_page_cache_invalidate_words(self._handle, view, len(view) // 8)

    def clear(self) -> None:
        """Invalidate all pages."""
        lib.ck_page_cache_clear(self._handle)

    def close(self) -> None:
        """Free the memory. Idempotent."""
        if self._base is not None:
            ffi.release(self._base)
            self._base = None
            self._memory.close()


def base_pfns(body: ReadableBuffer) -> list[int]:
    """Return the pfns of the pages that decode_delta() reads for `body`. They are not verified, and a truncated body
    has none.
    """
    try:
        (count,) = struct.unpack_from("<8xI", body)
        *words, bits = struct.unpack_from(f"<16x{count}Q{(count + 7) // 8}s", body)
    except struct.error:
        return []
    return [word & _PFN_MASK for at, word in enumerate(words) if bits[at // 8] >> at % 8 & 1]


def decode_delta(
    body: ReadableBuffer,
    out: WriteableBuffer,
    nr_pfns: int,
    image: tuple[int, Bitmap],
    precopy: tuple[int, Bitmap] | None = None,
) -> str | None:
    """Decode `body` into `out`, which must have the record's length. Returns a description of the defect, or None if
    the body is valid; the record then passes check_record().

    `image` and `precopy` hold the secondary's pages. Each is the address of pfn 0 and the bitmap of the pages present.
    The pre-copy buffer takes precedence.
    """
    base = ffi.new("struct ck_delta_base *")
    base.image, base.populated = ffi.cast("uint8_t *", image[0]), handle_of(image[1], nr_pfns)
    if precopy is not None:
        base.precopy, base.precopied = (ffi.cast("uint8_t *", precopy[0]), handle_of(precopy[1], nr_pfns))
    source, at = ffi.from_buffer("uint8_t[]", body), ffi.new("uint64_t *")
    target = ffi.from_buffer("uint8_t[]", out, require_writable=True)
    code = lib.ck_delta_decode(base, nr_pfns, source, len(source), target, len(target), at)
    return fault_text(code, at[0])
