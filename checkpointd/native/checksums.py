"""Keeps a checksum of each replica page as it was received, so that later damage to the page can be detected."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from checkpointd.native.bitmap import Bitmap, handle_of
from checkpointd.native.digest import SEED_SIZE, DigestKey
from checkpointd.native.library import PAGE_SIZE, ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

SIZE: Final = 8  # bytes; a sum (csrc/scatter.h) misses at most one damaged page in four billion


class PageChecksums:
    """The checksums of one image, by pfn. Only those of populated pages are valid. Not thread-safe."""

    def __init__(self, nr_pfns: int) -> None:
        """Reserve a table for `nr_pfns` checksums. Its memory is allocated on first use. Raises OSError."""
        self._nr_pfns = nr_pfns
        self._key = DigestKey(bytes(SEED_SIZE))  # pages outlast a session's key, and accidental damage needs no secret
        self._memory = mmap.mmap(-1, nr_pfns * SIZE, flags=mmap.MAP_PRIVATE)
        self._sums = ffi.from_buffer("uint64_t[]", self._memory)
        self.handle = ffi.new("struct ck_checksums *", (self._key.key, self._sums))

    def add_record(self, record: ReadableBuffer) -> None:
        """Store the checksums of a PAGE_DATA record that has passed check_record()."""
        lib.ck_checksum_record(self.handle, ffi.from_buffer("uint8_t[]", record))

    def add_zeros(self, words: ReadableBuffer) -> None:
        """Store the checksum of a zero page for each pfn in `words`, a list of u64 that check_words() has validated."""
        view = ffi.from_buffer("uint8_t[]", words)
        lib.ck_checksum_zeros(self.handle, view, len(view) // 8)

    def update(self, other: PageChecksums, pfns: Bitmap) -> None:
        """Copy the checksums of these pages from `other`, which has the same size."""
        lib.ck_checksum_merge(self.handle, other.handle, handle_of(pfns, self._nr_pfns))

    def mismatches(self, pfns: Sequence[int], pages: bytes) -> list[int]:
        """Return those of the populated `pfns` whose 4096 bytes in `pages` do not have the stored checksum."""
        view = ffi.from_buffer("uint8_t[]", pages)
        return [
            pfn
            for pfn, at in zip(pfns, range(0, len(pages), PAGE_SIZE), strict=True)
            if not lib.ck_checksum_matches(self.handle, pfn, view[at : at + PAGE_SIZE])
        ]

    def close(self) -> None:
        """Free the memory. Idempotent."""
        # The range stays mapped, because C has its address.
        lib.ck_unmap_in_steps(ffi.from_buffer("uint8_t[]", self._memory), len(self._memory))
