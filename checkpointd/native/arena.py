"""Arenas: the buffers into which the primary stages an epoch, and from which it is sent without another copy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.native.library import MAX_PFNS, ffi, lib, reserve
from checkpointd.util.errors import BUG_HINT, NativeError

if TYPE_CHECKING:
    from checkpointd._native import CData

MAX_AUDIT_PAGES = 1024  # the limit of one types() call; at about 0.5 us per page, more would dominate the pause
MAX_CONTEXT_BYTES = 128 << 20  # the maximum length of a stream record


class Arena:
    """A reusable buffer for the pages and registers of one epoch or pre-copy iteration (csrc/arena.h).

    pause() and precopy() fill the arena. The properties return read-only views of it, valid until it is filled again.
    Before a refill, the caller must clear `carried`, the argument in which those calls mark the arena's pages.
    """

    def __init__(
        self, pages: int, nr_pfns: int, context_bytes: int = 1 << 20, audit_pages: int = 64, *, max_pages: int = 0
    ) -> None:
        """Allocate space for `pages` pages or deltas, and for as many zero and unpopulated pfns.

        `nr_pfns`: the guest's size. `context_bytes`: space for its CPU state. `audit_pages`: clean pages to audit in
        each pause. `max_pages`: the limit of resize(). Raises ValueError, CheckpointdError (out of memory).
        """
        self._max_pages = max_pages = max(pages, max_pages)
        if not 0 < pages <= max_pages <= nr_pfns <= MAX_PFNS:
            raise ValueError(f"an arena of {pages} pages: must be 1 to {nr_pfns}, the guest's size")
        if not 0 < context_bytes <= MAX_CONTEXT_BYTES:
            raise ValueError(f"context_bytes {context_bytes}: must be 1 to {MAX_CONTEXT_BYTES}")
        if not 0 <= audit_pages <= MAX_AUDIT_PAGES:
            raise ValueError(f"audit_pages {audit_pages}: must be 0 to {MAX_AUDIT_PAGES}")
        self._audit_pages = audit_pages
        self.nr_pfns = nr_pfns
        size = lib.ck_arena_size(max_pages, context_bytes, audit_pages)
        self._memory = reserve(size, huge_pages=True)
        self._arena = ffi.new("struct ck_arena *")
        self._open()
        lib.ck_arena_init(self._arena, self._base, pages, max_pages, context_bytes, audit_pages)
        self.capacity = pages

    def _open(self) -> None:
        self._base: CData | None = ffi.from_buffer("uint8_t[]", self._memory, require_writable=True)
        self._address = int(ffi.cast("uintptr_t", self._base))
        self._view = memoryview(self._memory).toreadonly()

    @property
    def handle(self) -> CData:
        if self._base is None:
            raise ValueError("this Arena is closed")
        return self._arena

    def resize(self, pages: int) -> None:
        """Set the capacity, and empty the arena. If it grows, earlier views stay valid. Raises ValueError."""
        if not 0 < pages <= self._max_pages:
            raise ValueError(f"an arena of {pages} pages: must be 1 to {self._max_pages}")
        lib.ck_arena_resize(self.handle, pages)
        self.capacity = pages

    def limit_audit(self, pages: int) -> None:
        """Set how many clean pages each later pause audits, up to the constructor's `audit_pages`."""
        self.handle.audit_capacity = min(pages, self._audit_pages)

    def _part(self, start: CData, length: int) -> memoryview:
        offset = int(ffi.cast("uintptr_t", start)) - self._address if length else 0
        return self._view[offset : offset + length]

    @property
    def records(self) -> list[memoryview]:
        """The pages staged whole, as complete PAGE_DATA records (head, pfn words, pages) of 1 to 256 pages each."""
        arena = self.handle
        length = ffi.new("uint64_t *")
        count = -(-arena.pages // lib.CK_SLOT_PAGES)
        return [self._part(lib.ck_arena_record(arena, i, length), length[0]) for i in range(count)]

    @property
    def deltas(self) -> list[memoryview]:
        """The pages staged as deltas, as payloads of DELTAS frames."""
        arena, length = self.handle, ffi.new("uint64_t *")
        return [self._part(lib.ck_arena_deltas(arena, i, length), length[0]) for i in range(arena.delta_slots)]

    @property
    def zero_pfns(self) -> memoryview:
        """The pfn words (u64, little endian) of pages that are all zero and therefore not copied."""
        return self._part(self.handle.zero, 8 * self.handle.zeros)

    @property
    def gone_pfns(self) -> memoryview:
        """The captured pfns that have no page, as u64 little endian words with the page type XTAB or BROKEN."""
        return self._part(self.handle.gone, 8 * self.handle.nr_gone)

    @property
    def context(self) -> memoryview:
        """The epoch's tail records (the guest's registers and devices); empty after a pre-copy iteration."""
        return self._part(self.handle.context, self.handle.context_length)

    @property
    def devices(self) -> memoryview:
        """The state of the device model, as the record EMULATOR_CONTEXT; empty for a guest without one."""
        return self._part(self.handle.devices, self.handle.devices_length)

    @property
    def audit(self) -> memoryview:
        """The audit entries of the last pause. Each has the pfn (u64) and the digest (16 bytes) of a sampled clean
        page.
        """
        return self._part(self.handle.audit, ffi.sizeof("struct ck_audit") * self.handle.audited)

    def close(self) -> None:
        """Free the memory. Idempotent. Raises NativeError and leaves the arena open if a view is still in use."""
        if self._base is None:
            return
        self._view.release()
        ffi.release(self._base)
        self._base = None
        try:
            self._memory.close()
        except BufferError as error:
            self._open()
            raise NativeError(
                f"Internal error: an arena was closed while views of it are in use. {BUG_HINT}"
            ) from error
