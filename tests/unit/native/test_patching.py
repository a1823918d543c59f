"""The secondary's handling of DELTAS payloads, against the reference in plain Python."""

from __future__ import annotations

import ctypes
import mmap
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from checkpointd import native
from checkpointd.native import address_of
from checkpointd.secondary.receive.content import PAGES
from checkpointd.wire.stream.bodies import iter_words
from tests.support.fakes.page_parts import KEY, load, page
from tests.support.oracles.deltas import HEAD, decode, encode, with_words

PAGE = 4096
OLD = {pfn: page(pfn) for pfn in range(4)}


@contextmanager
def guarded(raw: bytes) -> Iterator[memoryview]:
    """Place the bytes directly before a guard page."""
    pages = -(-len(raw) // PAGE)
    mprotect = ctypes.CDLL(None, use_errno=True).mprotect
    mprotect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    with mmap.mmap(-1, (pages + 1) * PAGE) as memory:
        guard = address_of(memory) + pages * PAGE
        memory[pages * PAGE - len(raw) : pages * PAGE] = raw
        assert mprotect(guard, PAGE, 0) == 0
        with memoryview(memory) as view, view[pages * PAGE - len(raw) : pages * PAGE] as end:
            yield end
        assert mprotect(guard, PAGE, mmap.PROT_READ) == 0


@contextmanager
def old_image() -> Iterator[tuple[memoryview, native.BasePages, native.PageChecksums]]:
    populated, checksums = native.Bitmap(len(OLD)), native.PageChecksums(len(OLD))
    with guarded(bytes(len(OLD) * PAGE)) as image:
        native.scatter(address_of(image), len(OLD), populated, load(1, data=OLD)[PAGES][0], checksums)
        yield image, native.BasePages((address_of(image), populated, checksums)), checksums


@pytest.mark.parametrize("nr_words", [1, 9, 200, 512])
def test_patch_yields_the_new_pages_and_their_checksums(nr_words: int) -> None:
    dice = random.Random(nr_words)
    new = {pfn: with_words(OLD[pfn], {i: dice.randbytes(8) for i in dice.sample(range(512), nr_words)}) for pfn in OLD}
    payload = encode(OLD, new, KEY)
    assert native.check_deltas(payload, len(OLD)) is None
    with old_image() as (image, bases, checksums):
        bases.verify(payload, KEY)
        copies = bases.patched(*next(native.split_deltas(payload)))
        native.patch(address_of(image), payload, checksums)
        assert bytes(image) == bytes(copies) == b"".join(new.values())
        assert not checksums.mismatches([*OLD], bytes(image))


def test_verify_finds_each_flipped_bit_of_a_replaced_word() -> None:
    payload = encode(OLD, {3: with_words(OLD[3], {0: bytes(8), 511: bytes(8)})}, KEY)
    with old_image() as (image, bases, _):
        for bit in range(64):
            image[bit // 8 - 8] ^= 1 << bit % 8
            with pytest.raises(native.DeltaBaseError, match="Page 0x3"):
                bases.verify(payload, KEY)
            image[bit // 8 - 8] ^= 1 << bit % 8


def corrupted() -> Iterator[bytes]:
    valid = encode(OLD, {pfn: with_words(OLD[pfn], dict.fromkeys((0, 1, 511), bytes(8))) for pfn in (0, 3)}, KEY)
    yield from (HEAD.pack(0, 0, 0), HEAD.pack(0, 0, 1) + b"\0")
    for at in range(len(valid)):
        yield valid[: at + 1]
        for byte in (0, 3, 4, 0x80, 0xFF):
            yield valid[:at] + bytes([byte]) + valid[at + 1 :]


def test_corrupted_payload_is_rejected_or_applied_within_bounds() -> None:
    for raw in corrupted():
        entries = []
        with suppress(ValueError):
            entries = decode(raw)
        pfns = [pfn for pfn, _, _ in entries]
        with guarded(raw) as payload, old_image() as (image, bases, checksums):
            is_valid = bool(pfns) and max(pfns) < len(OLD)
            assert (native.check_deltas(payload, len(OLD)) is None) == is_valid
            if not is_valid:
                continue
            assert [pfn for words, _ in native.split_deltas(payload) for pfn in iter_words(words)] == pfns
            with suppress(native.DeltaBaseError):
                bases.verify(payload, KEY)
            native.patch(address_of(image), payload, checksums)
            expected = dict(OLD)
            for pfn, _, words in entries:
                expected[pfn] = with_words(expected[pfn], words)
            assert bytes(image) == b"".join(expected.values())
            assert not checksums.mismatches([*OLD], bytes(image))
