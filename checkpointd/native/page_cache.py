"""The delta cache, with which pause() and precopy() omit unchanged pages and encode deltas (csrc/page_cache.h)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from checkpointd.native.library import MAX_PFNS, ffi, lib, reserve

if TYPE_CHECKING:
    from checkpointd._native import CData
    from checkpointd.native.digest import DigestKey

MAX_PAGES = (1 << 32) - 2  # a slot is numbered in 32 bits


class PageCache:
    """A cache of recently staged pages, with the content that the replica will have, against which deltas are computed.
    Its memory is allocated as it fills.
    """

    def __init__(self, pages: int, nr_pfns: int, *, max_pages: int = 0) -> None:
        """Reserve the address space for a cache of `pages` pages, which resize() may grow to `max_pages`. Raises
        ValueError, CheckpointdError.
        """
        self._max_pages = max(pages, max_pages)
        if not (pages > 0 and self._max_pages <= MAX_PAGES and 0 < nr_pfns <= MAX_PFNS):
            raise ValueError(f"a page cache of {pages} pages for {nr_pfns} pfns: must be 1 to {MAX_PAGES}")
        self.nr_pfns = nr_pfns
        self._memory = reserve(lib.ck_page_cache_size(self._max_pages, nr_pfns), huge_pages=True)
        self._base: CData | None = ffi.from_buffer("uint8_t[]", self._memory, require_writable=True)
        self._cache = ffi.new("struct ck_page_cache *")
        lib.ck_page_cache_init(self._cache, self._base, self._max_pages)
        self.resize(pages)

    @property
    def handle(self) -> CData:
        if self._base is None:
            raise ValueError("this PageCache is closed")
        return self._cache

    def resize(self, pages: int) -> None:
        """Set the capacity. Any pages beyond it are evicted, and their memory is freed. Raises ValueError."""
        if not 0 < pages <= self._max_pages:
            raise ValueError(f"a page cache of {pages} pages: must be 1 to {self._max_pages}")
        lib.ck_page_cache_resize(self.handle, pages)
        self.capacity = pages

    def audit(self, key: DigestKey, share: float, max_pages: int) -> bytes:
        """Return audit entries (pfn and digest, as in Arena.audit) for up to `max_pages` cached pages that were omitted
        or sent as deltas since their last audit. Each call scans the next `share` (0 to 1) of the cache.
        """
        slots = math.ceil(share * self.handle.used)
        entries = ffi.new("struct ck_audit[]", min(slots, max_pages))
        count = lib.ck_page_cache_audit(self.handle, key.key, slots, entries, len(entries))
        return bytes(ffi.buffer(entries, count * ffi.sizeof("struct ck_audit")))

    def clear(self) -> None:
        """Drop all cached pages, so that no delta is computed against them."""
        lib.ck_page_cache_clear(self.handle)

    def close(self) -> None:
        """Free the memory. Idempotent."""
        if self._base is not None:
            ffi.release(self._base)
            self._base = None
            self._memory.close()
