"""Validates the pages that the secondary receives, and writes them to the replica's memory image.

An image has pfn p at byte p * 4096. Pages outside its `populated` bitmap are zero. Pages are validated on arrival.
After that, writing them cannot fail, so the secondary can acknowledge an epoch before committing it.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd.native.bitmap import handle_of
from checkpointd.native.checkpoint import default_copy_threads
from checkpointd.native.library import PAGE_SIZE, ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd.native.bitmap import Bitmap
    from checkpointd.native.checksums import PageChecksums
    from checkpointd.native.digest import DigestKey

_FAULTS = {
    lib.CK_FAULT_SHORT: "it is too short to be a record",
    lib.CK_FAULT_TYPE: "it is not of type PAGE_DATA",
    lib.CK_FAULT_LENGTH: "its length field is not its length",
    lib.CK_FAULT_RESERVED: "its reserved field is not zero",
    lib.CK_FAULT_COUNT: "its count is zero, or more than it can hold",
    lib.CK_FAULT_WORD: "pfn word {at} has reserved bits set",
    lib.CK_FAULT_KIND: "pfn word {at} has a page type that is not allowed here",
    lib.CK_FAULT_PFN: "pfn word {at} names a pfn beyond the guest",
    lib.CK_FAULT_DATA: "it does not hold as many pages as its page types call for",
    lib.CK_FAULT_MASK: "entry {at} has an empty mask",
    lib.CK_FAULT_TRUNCATED: "entry {at} is truncated",
}


def fault_text(code: int, at: int) -> str | None:
    """Describe the defect `code` (a `ck_fault`) that C has found at entry `at` of a list of pages; None for code 0."""
    return _FAULTS[code].format(at=at) if code else None


def check_record(record: ReadableBuffer, nr_pfns: int) -> str | None:
    """Validate the structure, bounds and page types of a PAGE_DATA record. Returns a description of the defect, or None
    if the record is valid; scatter() then cannot fail.
    """
    view, at = ffi.from_buffer("uint8_t[]", record), ffi.new("uint64_t *")
    code = lib.ck_record_check(view, len(view), nr_pfns, at)
    return fault_text(code, at[0])


def check_words(words: ReadableBuffer, nr_pfns: int, *, with_data: bool) -> str | None:
    """Validate a list of pfn words, and return a description of the defect, or None. With `with_data`, each word must
    have a page type that has data, as zero_pages() requires. Otherwise none may, as drop_pages() requires.
    """
    view, at = ffi.from_buffer("uint8_t[]", words), ffi.new("uint64_t *")
    if len(view) % 8:
        return f"{len(view)} bytes are not a list of u64 words"
    return fault_text(lib.ck_words_check(view, len(view) // 8, with_data, nr_pfns, at), at[0])


def _check_aligned(address: int) -> None:
    """Raise ValueError if an image is not page aligned, because streaming stores would crash the process then."""
    if address % PAGE_SIZE:
        raise ValueError(f"an image at {address:#x}, which is not a multiple of {PAGE_SIZE}")


def mark(pfns: Bitmap, words: ReadableBuffer) -> None:
    """Add the pfns of a list of pfn words to the bitmap `pfns`. The list must have been validated for a guest of the
    bitmap's size.
    """
    view = ffi.from_buffer("uint8_t[]", words)
    lib.ck_mark(pfns.handle, view, len(view) // 8)


def mark_extents(missing: Bitmap, reserved: Bitmap, words: ReadableBuffer) -> bool:
    """Find the extents (512 pages) that must be allocated before the pages in `words` can be written: add to `missing`
    each extent that has a page with data and is not in `reserved`. Returns whether there is any. Both bitmaps have a
    bit for each extent of the guest. The list of pfn words must have been validated.
    """
    view = ffi.from_buffer("uint8_t[]", words)
    return lib.ck_mark_extents(missing.handle, reserved.handle, view, len(view) // 8)


def scatter(
    image_address: int, nr_pfns: int, populated: Bitmap, record: ReadableBuffer, checksums: PageChecksums | None = None
) -> None:
    """Copy the pages of a record into the image, mark them populated, and store their checksums. Pages that it lists
    as unpopulated are dropped. Raises ValueError, before any change, if the record is malformed or the image is not
    page aligned.
    """
    if fault := check_record(record, nr_pfns):
        raise ValueError(f"PAGE_DATA record: {fault}")
    _check_aligned(image_address)
    bits, view = handle_of(populated, nr_pfns), ffi.from_buffer("uint8_t[]", record)
    lib.ck_scatter(ffi.cast("uint8_t *", image_address), bits, checksums.handle if checksums else ffi.NULL, view)


def zero_pages(image_address: int, nr_pfns: int, populated: Bitmap, words: ReadableBuffer) -> None:
    """Make the pages of a list of pfn words all zero, and mark them populated. The memory of a page that was not
    populated is zero already. It is not touched, so that a sparse image stays sparse. Raises ValueError if the list is
    malformed.
    """
    if fault := check_words(words, nr_pfns, with_data=True):
        raise ValueError(f"zero pages: {fault}")
    bits, view = handle_of(populated, nr_pfns), ffi.from_buffer("uint8_t[]", words)
    lib.ck_zero_pages(ffi.cast("uint8_t *", image_address), bits, view, len(view) // 8)


def drop_pages(image_address: int, nr_pfns: int, populated: Bitmap, words: ReadableBuffer) -> None:
    """Make the pages of a list of pfn words all zero and not populated. Raises ValueError if the list is malformed."""
    if fault := check_words(words, nr_pfns, with_data=False):
        raise ValueError(f"dropped pages: {fault}")
    bits, view = handle_of(populated, nr_pfns), ffi.from_buffer("uint8_t[]", words)
    lib.ck_drop_pages(ffi.cast("uint8_t *", image_address), bits, view, len(view) // 8)


def audit(entries: bytes, image_address: int, populated: Bitmap, key: DigestKey) -> tuple[int, tuple[int, ...]]:
    """Compare an image with the primary's digests in the `entries` of AUDIT frames (invariant 10). Return the number of
    pages compared, and the pfns that differ. An unpopulated page always differs.
    """
    count = len(entries) // (8 + lib.CK_DIGEST_SIZE)
    differing = ffi.new("uint64_t[]", count)
    found = lib.ck_audit(ffi.cast("uint8_t *", image_address), populated.handle, key.key, entries, count, differing)
    return count, tuple(differing[0:found])


def digest_image(
    image_address: int, populated: Bitmap, key: DigestKey, pfns: range, checksums: PageChecksums | None
) -> bytes:
    """Return the digests of an image's pages `pfns`, 16 bytes each; zeros for an unpopulated page. Unpopulated pages at
    the end are omitted. Also stores the checksum of each populated page in `checksums`. Uses several CPUs.
    """
    image, digests = ffi.cast("uint8_t *", image_address), ffi.new("uint8_t[]", len(pfns) * lib.CK_DIGEST_SIZE)
    sums = checksums.handle if checksums else ffi.NULL
    used = lib.ck_digest_image(
        image, populated.handle, sums, key.key, pfns.start, len(pfns), digests, default_copy_threads()
    )
    return bytes(ffi.buffer(digests, used * lib.CK_DIGEST_SIZE))


def map_file(image_address: int, length: int, fd: int) -> None:
    """Replace `length` bytes of an image with a shared, writable mapping of a file. Raises OSError."""
    if status := lib.ck_map_file(ffi.cast("uint8_t *", image_address), length, fd):
        raise OSError(-status, os.strerror(-status))


def prefault(image_address: int, length: int) -> bool:
    """Populate the page tables for `length` allocated bytes of an image, so that scatter() takes no page faults.
    Returns False before Linux 5.14. Raises ValueError if the image is not page aligned.
    """
    _check_aligned(image_address)
    return lib.ck_prefault(ffi.cast("uint8_t *", image_address), length) == 0


def unmap_in_steps(image_address: int, length: int) -> None:
    """Unmap an image in steps before closing it. A single call for a large image would block the other threads' memory
    allocation for seconds. Raises ValueError if the image is not page aligned.
    """
    _check_aligned(image_address)
    lib.ck_unmap_in_steps(ffi.cast("uint8_t *", image_address), length)


def merge(image_address: int, precopy_address: int, nr_pfns: int, precopy: Bitmap, populated: Bitmap) -> None:
    """Copy the pages in the bitmap `precopy` from the image at `precopy_address` to the one at `image_address`, and
    mark them populated there. Raises ValueError if the latter is not page aligned.
    """
    _check_aligned(image_address)
    lib.ck_merge(
        ffi.cast("uint8_t *", image_address),
        ffi.cast("uint8_t *", precopy_address),
        handle_of(precopy, nr_pfns),
        handle_of(populated, nr_pfns),
    )
