"""Tests the SIMD implementations at startup. A faulty test for zero pages would lose guest pages, and a faulty digest
would hide that loss.
"""

from __future__ import annotations

import hashlib
import mmap

from checkpointd.native.digest import DIGEST_SIZE, DigestKey
from checkpointd.native.library import PAGE_SIZE, ffi, lib, simd_implementations
from checkpointd.util.errors import NativeError

# Test data lengths in bytes: empty, around a vector and a cache line, around a block, several blocks.
LENGTHS = (0, 1, 31, 32, 33, 63, 64, 65, 4095, 4096, 4097, 8192, 12345)
OFFSETS = (0, 1, 7)  # bytes from an aligned address: no implementation may require alignment

# The correct digest_of_digests(). A unit test recomputes it from the definition in csrc/digest.h.
GOLDEN = "ca037047ab41359a18e65aae64d8e0b90e878bf5b7cba12d0554b25a93d3375e"


def self_test() -> None:
    """Check each supported SIMD implementation against known answers, in a few milliseconds. Raises NativeError."""
    for name, index in simd_implementations().items():
        if not lib.ck_simd_supported(index):
            continue
        answers = {
            "the digest": digest_of_digests(index) == GOLDEN,
            "the zero test": _zero_test_is_right(index),
            "the bit count": _count_is_right(index),
            "the copy of a page": _copy_is_right(index),
            "the comparison of pages": _comparison_is_right(index),
        }
        if wrong := [what for what, right in answers.items() if not right]:
            raise NativeError(
                f"Self-test failed: SIMD implementation {name} computes {', '.join(wrong)} incorrectly. Rebuild the "
                "compiled modules. If the error persists, check the compiler and the hardware."
            )


def digest_of_digests(index: int) -> str:
    """Return a SHA-256 over the digests that SIMD implementation number `index` computes for fixed test data."""
    simd, key = lib.ck_simd_at(index), DigestKey(bytes(range(32)))
    digest, total = ffi.new("uint8_t[]", DIGEST_SIZE), hashlib.sha256()
    data = ffi.new("uint8_t[]", hashlib.shake_128(b"self-test").digest(max(LENGTHS) + max(OFFSETS)))
    for offset in OFFSETS:
        for length in LENGTHS:
            lib.ck_digest_with(simd, key.key, data + offset, length, digest)
            total.update(ffi.buffer(digest))
    return total.hexdigest()


def _zero_test_is_right(index: int) -> bool:
    simd, memory = lib.ck_simd_at(index), ffi.new("uint8_t[]", PAGE_SIZE + max(OFFSETS) + 1)
    for offset in OFFSETS:
        page = memory + offset
        page[PAGE_SIZE] = 1  # the first byte after the page
        if not simd.page_is_zero(page):
            return False
        page[PAGE_SIZE] = 0
        for at in (*range(0, PAGE_SIZE, 31), PAGE_SIZE - 1):
            page[at] = 0x80
            if simd.page_is_zero(page):
                return False
            page[at] = 0
    return True


def _count_is_right(index: int) -> bool:
    simd, raw = lib.ck_simd_at(index), hashlib.shake_128(b"bits").digest(8 * 33)
    words = ffi.new("uint64_t[]", 33)
    ffi.memmove(words, raw, len(raw))
    return all(simd.count(words, nr) == int.from_bytes(raw[: 8 * nr], "little").bit_count() for nr in range(34))


def _copy_is_right(index: int) -> bool:
    """Return whether an implementation copies pages from any address, without writing outside the target."""
    simd = lib.ck_simd_at(index)
    raw = hashlib.shake_128(b"page").digest(PAGE_SIZE + max(OFFSETS))
    source = ffi.new("uint8_t[]", raw)
    with mmap.mmap(-1, 3 * PAGE_SIZE) as memory, ffi.from_buffer("uint8_t[]", memory) as pages:
        for offset in OFFSETS:
            simd.copy_page(pages + PAGE_SIZE, source + offset)
            simd.copied()
            page = raw[offset : offset + PAGE_SIZE]
            if memory[:] != bytes(PAGE_SIZE) + page + bytes(PAGE_SIZE):
                return False
    return True


def _comparison_is_right(index: int) -> bool:
    """Return whether SIMD implementation number `index` finds exactly the 8-byte words in which two pages differ. Tests
    no change, a change in each cache line, many changes, and a completely changed page.
    """
    simd, was = lib.ck_simd_at(index), hashlib.shake_128(b"was").digest(PAGE_SIZE)
    changes = ffi.new("struct ck_changes *")
    for offsets in ([], *([65 * line] for line in range(64)), range(0, PAGE_SIZE, 25)):
        now = bytearray(was)
        for at in offsets:
            now[at] ^= 1
        count = simd.compare(was, bytes(now), changes)
        lines = [line for line in range(64) if changes.lines >> line & 1]
        found = [8 * line + word for line in lines for word in range(8) if changes.words[line] >> word & 1]
        if count != len(offsets) or found != [at // 8 for at in offsets]:
            return False
    return bool(simd.compare(was, was[::-1], changes) > lib.CK_CHANGED_WORDS_MAX)
