"""A checksum of each page as the primary has sent it, with which a drill finds pages that have changed since."""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from typing import Final

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.secondary.receive.content import PAGES, ZERO, Part
from checkpointd.wire.frames import BytesLike
from checkpointd.wire.stream.bodies import words_of
from checkpointd.wire.stream.records import PFN_MASK, TYPE_SHIFT, TYPES_WITH_DATA

SIZE: Final = 4  # bytes of a page's digest; they miss one damaged page in four billion
_KEY: Final = native.DigestKey(bytes(32))  # pages outlast a session's key, and accidental damage needs no secret


class PageChecksums:
    """The checksums of one image, by pfn. Only those of populated pages are valid. Not thread-safe."""

    def __init__(self, nr_pfns: int) -> None:
        """Memory is allocated on first use. Raises OSError."""
        self._table = memoryview(mmap.mmap(-1, nr_pfns * SIZE, flags=mmap.MAP_PRIVATE)).cast("I")
        (self._zero,) = _checksums(bytes(PAGE_SIZE))

    def add(self, part: Part) -> None:
        """Record the pages of a decompressed part, in the order of image.apply_part()."""
        table = self._table
        for words in part[ZERO]:
            for pfn in _pfns_with_data(words):
                table[pfn] = self._zero
        for record in part[PAGES]:
            if pfns := _pfns_with_data(words_of(record)):
                pages = memoryview(record).cast("B")[-len(pfns) * PAGE_SIZE :]
                for pfn, checksum in zip(pfns, _checksums(pages), strict=True):
                    table[pfn] = checksum

    def update(self, other: PageChecksums, pfns: native.Bitmap) -> None:
        """Copy the checksums of these pages from `other`."""
        for pfn in pfns:
            self._table[pfn] = other._table[pfn]

    def mismatches(self, pfns: Sequence[int], pages: bytes) -> list[int]:
        """Return those of the populated `pfns` whose 4096 bytes in `pages` are not the recorded ones."""
        return [pfn for pfn, checksum in zip(pfns, _checksums(pages), strict=True) if self._table[pfn] != checksum]

    def close(self) -> None:
        """Free the memory. Idempotent."""
        self._table.release()


def _checksums(pages: BytesLike) -> list[int]:
    digests = _KEY.digest_pages(native.address_of(pages), len(pages) // PAGE_SIZE)
    return memoryview(digests).cast("I")[:: native.DIGEST_SIZE // SIZE].tolist()


def _pfns_with_data(words: BytesLike) -> list[int]:
    return [word & PFN_MASK for word in memoryview(words).cast("B").cast("Q") if word >> TYPE_SHIFT in TYPES_WITH_DATA]
