"""The delta cache, with which pause() and precopy() omit unchanged pages and encode deltas (csrc/page_cache.h)."""

from __future__ import annotations

import errno
import math
import mmap
from typing import TYPE_CHECKING

from checkpointd.native.library import ffi, lib, reserve

if TYPE_CHECKING:
    from checkpointd._native import CData
    from checkpointd.native.digest import DigestKey


class PageCache:
    """Recently staged pages, as the replica will have them. It uses up to `nbytes`, allocated as it fills."""

    def __init__(self, nbytes: int) -> None:
        """Reserve the memory. Raises ValueError if `nbytes` is not enough for 8 pages, CheckpointdError (no memory)."""
        sets = nbytes // lib.ck_page_cache_size(1)
        if sets < 1:
            raise ValueError(f"a page cache of {nbytes} bytes: must be {lib.ck_page_cache_size(1)} at least")
        self.capacity = sets * lib.CK_PAGE_CACHE_WAYS  # pages
        self._memory = reserve(lib.ck_page_cache_size(sets), "--delta-cache")
        try:
            # The sets are 32 KiB apart, so with huge pages a few entries would populate all of the memory.
            self._memory.madvise(mmap.MADV_NOHUGEPAGE)
        except OSError as error:
            if error.errno != errno.EINVAL:  # a kernel without huge pages
                raise
        self._base: CData | None = ffi.from_buffer("uint8_t[]", self._memory, require_writable=True)
        self._cache = ffi.new("struct ck_page_cache *")
        lib.ck_page_cache_init(self._cache, self._base, sets)

    @property
    def handle(self) -> CData:
        if self._base is None:
            raise ValueError("this PageCache is closed")
        return self._cache

    def audit(self, key: DigestKey, share: float, max_pages: int) -> bytes:
        """Scan the next `share` of the cache for up to `max_pages` pages that were omitted or sent as deltas since
        their last audit. Return their entries, in the format of Arena.audit.
        """
        slots = math.ceil(share * self.capacity)
        entries = ffi.new("struct ck_audit[]", min(slots, max_pages))
        count = lib.ck_page_cache_audit(self.handle, key.key, slots, entries, len(entries))
        return bytes(ffi.buffer(entries, count * ffi.sizeof("struct ck_audit")))

    def clear(self) -> None:
        """Invalidate all pages."""
        lib.ck_page_cache_clear(self.handle)

    def close(self) -> None:
        """Free the memory. Idempotent."""
        if self._base is not None:
            ffi.release(self._base)
            self._base = None
            self._memory.close()
