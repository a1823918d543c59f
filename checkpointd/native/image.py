"""Checks the pages that a standby receives, and writes them into the image of the guest's memory.

An image has pfn p at byte p * 4096. Its `populated` bitmap says which pages have memory behind them; all other bytes
are zero. Pages are checked when they arrive. After that, to write them into the image cannot fail, so that the standby
can ack an epoch before it commits it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.native.bitmap import handle_of
from checkpointd.native.library import PAGE_SIZE, ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd.native.bitmap import Bitmap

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
    lib.CK_FAULT_BASE: "pfn word {at} has changes of a page that is not held",
}


def fault_text(code: int, at: int) -> str | None:
    """Say what a check in C has found wrong, by its code and the index of the pfn word; None: nothing."""
    return _FAULTS[code].format(at=at) if code else None


def check_record(record: ReadableBuffer, nr_pfns: int) -> str | None:
    """Check a PAGE_DATA record for a guest with `nr_pfns`: its structure, every bound, every type. Returns what is
    wrong, or None. After None scatter() cannot fail.
    """
    view, at = ffi.from_buffer("uint8_t[]", record), ffi.new("uint64_t *")
    code = lib.ck_record_check(view, len(view), nr_pfns, at)
    return fault_text(code, at[0])


def check_words(words: ReadableBuffer, nr_pfns: int, *, with_data: bool) -> str | None:
    """Check a list of pfn words. `with_data`: it is for zero_pages(), and all its page types must be of pages with
    data. Otherwise it is for drop_pages(), and none may be. Returns what is wrong, or None.
    """
    view, at = ffi.from_buffer("uint8_t[]", words), ffi.new("uint64_t *")
    if len(view) % 8:
        return f"{len(view)} bytes are no list of u64 words"
    return fault_text(lib.ck_words_check(view, len(view) // 8, with_data, nr_pfns, at), at[0])


def _check_aligned(address: int) -> None:
    """Raise ValueError if an image is not page aligned, because streaming stores would crash the process then."""
    if address % PAGE_SIZE:
        raise ValueError(f"an image at {address:#x}, which is no multiple of {PAGE_SIZE}")


def mark(pfns: Bitmap, words: ReadableBuffer) -> None:
    """Add the pfns of a list of pfn words to `pfns`. The list must have been checked for a guest of that size."""
    view = ffi.from_buffer("uint8_t[]", words)
    lib.ck_mark(pfns.handle, view, len(view) // 8)


def mark_extents(missing: Bitmap, reserved: Bitmap, words: ReadableBuffer) -> None:
    """Add to `missing` each extent (512 pages) that has a page with data in `words` and is not in `reserved`. Both
    bitmaps have a bit for each extent of the guest. The list of pfn words must have been checked.
    """
    view = ffi.from_buffer("uint8_t[]", words)
    lib.ck_mark_extents(missing.handle, reserved.handle, view, len(view) // 8)


def scatter(image_address: int, nr_pfns: int, populated: Bitmap, record: ReadableBuffer) -> None:
    """Copy the pages of a record to their places in the image, and mark them populated. Pages that the record says are
    gone are dropped, as by drop_pages(). Raises ValueError, before anything is changed, if the record is malformed or
    the image not page aligned.
    """
    if fault := check_record(record, nr_pfns):
        raise ValueError(f"PAGE_DATA record: {fault}")
    _check_aligned(image_address)
    bits, view = handle_of(populated, nr_pfns), ffi.from_buffer("uint8_t[]", record)
    lib.ck_scatter(ffi.cast("uint8_t *", image_address), bits, view)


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


def prefault(image_address: int, length: int) -> bool:
    """Enter `length` bytes of an image, which have memory, into this process's page tables, so that scatter() takes no
    page faults there. Returns False if the kernel cannot do it (before 5.14). Raises ValueError if the image is not
    page aligned.
    """
    _check_aligned(image_address)
    return lib.ck_prefault(ffi.cast("uint8_t *", image_address), length) == 0


def unmap_in_steps(image_address: int, length: int) -> None:
    """Unmap an image in steps, before it is closed. To unmap a large one at once takes seconds, in which no other
    thread gets memory. Raises ValueError if the image is not page aligned.
    """
    _check_aligned(image_address)
    lib.ck_unmap_in_steps(ffi.cast("uint8_t *", image_address), length)


def merge(image_address: int, overlay_address: int, nr_pfns: int, overlay: Bitmap, populated: Bitmap) -> None:
    """Copy the pages in the bitmap `overlay` from the image at `overlay_address` to the one at `image_address`, and
    mark them populated there. Raises ValueError if the latter is not page aligned.
    """
    _check_aligned(image_address)
    lib.ck_merge(
        ffi.cast("uint8_t *", image_address),
        ffi.cast("uint8_t *", overlay_address),
        handle_of(overlay, nr_pfns),
        handle_of(populated, nr_pfns),
    )
