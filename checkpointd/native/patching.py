"""Validates the payloads of DELTAS frames, verifies their base pages, and applies them (csrc/patch.h).

Every payload must first pass check_deltas() for a guest of the same size, because C checks no bounds afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from checkpointd.native.image import fault_text
from checkpointd.native.library import PAGE_SIZE, ffi, lib
from checkpointd.util.errors import CheckpointdError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd.native.bitmap import Bitmap
    from checkpointd.native.checksums import PageChecksums
    from checkpointd.native.digest import DigestKey

BATCH_PAGES = 256  # 1 MiB of pages; a payload of that size can patch 140 MiB


class DeltaBaseError(CheckpointdError):
    """The secondary does not have the page or device state from which the primary has computed a delta."""


def check_deltas(deltas: ReadableBuffer, nr_pfns: int) -> str | None:
    """Validate a DELTAS payload for a guest of `nr_pfns` pages. Returns a description of its defect, or None."""
    view, at = ffi.from_buffer("uint8_t[]", deltas), ffi.new("uint64_t *")
    return fault_text(lib.ck_deltas_check(view, len(view), nr_pfns, at), at[0])


def split_deltas(deltas: ReadableBuffer) -> Iterator[tuple[bytes, memoryview]]:
    """Split a DELTAS payload into batches of up to BATCH_PAGES pages. Yields the pfn words and the payload of each."""
    rest, pfns = memoryview(deltas), ffi.new("uint64_t[]", BATCH_PAGES)
    while rest:
        count = ffi.new("uint64_t *", BATCH_PAGES)
        length = lib.ck_deltas_list(ffi.from_buffer("uint8_t[]", rest), len(rest), pfns, count)
        yield bytes(ffi.buffer(pfns[0 : count[0]])), rest[:length]
        rest = rest[length:]


def patch(image_address: int, deltas: ReadableBuffer, checksums: PageChecksums | None = None) -> None:
    """Apply a DELTAS payload to an image, and update the image's checksums. The pages must be populated."""
    view = ffi.from_buffer("uint8_t[]", deltas)
    lib.ck_patch(ffi.cast("uint8_t *", image_address), checksums.handle if checksums else ffi.NULL, view, len(view))


class BasePages:
    """The secondary's current pages, to which received deltas apply. They may be spread over several memory images."""

    def __init__(self, *layers: tuple[int, Bitmap, PageChecksums]) -> None:
        """Combine several images (`layers`) without copying them. Each layer is the address of an image (0: all its
        pages are zero), the pages that it has, and their checksums. The first layer that has a page supplies it.
        """
        self._referenced = layers  # C has pointers into them
        self._layers = ffi.new(
            "struct ck_layer[]", [(ffi.cast("uint8_t *", at), pfns.handle, sums.handle) for at, pfns, sums in layers]
        )

    def verify(self, deltas: ReadableBuffer, key: DigestKey) -> None:
        """Check that these pages are those from which the primary has computed `deltas`. Each delta has a keyed
        checksum of the old words that it replaces. Raises DeltaBaseError if one differs, or if a page is missing.
        """
        view = ffi.from_buffer("uint8_t[]", deltas)
        if (pfn := lib.ck_deltas_verify(self._layers, len(self._layers), key.key, view, len(view))) >= 0:
            raise DeltaBaseError(f"Page {pfn:#x} differs from the base of its delta.")

    def patched(self, words: bytes, deltas: ReadableBuffer) -> bytearray:
        """Return copies of the base pages with `deltas` applied. `words` and `deltas` are one batch of split_deltas().
        Raises DeltaBaseError if a base page does not match its checksum.
        """
        pages = bytearray(len(words) // 8 * PAGE_SIZE)
        view, out = ffi.from_buffer("uint8_t[]", deltas), ffi.from_buffer("uint8_t[]", pages)
        if (pfn := lib.ck_patch_copies(self._layers, len(self._layers), view, len(view), out)) >= 0:
            raise DeltaBaseError(f"Page {pfn:#x} has changed since it was received.")
        return pages
