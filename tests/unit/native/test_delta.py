"""Delta encoding, against a model that stores full pages, and with malformed input."""

from __future__ import annotations

import ctypes
import mmap
import random
import struct
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.native import (
    Bitmap,
    DeltaResult,
    PageCache,
    address_of,
    body_size,
    check_record,
    decode_delta,
    library,
)
from checkpointd.native.library import reserve
from checkpointd.util.errors import CheckpointdError
from tests.support.fakes.arenas import arena_of, pages_of
from tests.support.fakes.hypervisor import PAGE, page_data

WAYS = library.lib.CK_PAGE_CACHE_WAYS
NR_PFNS = 100
HEAD = 16


def cache_size(sets: int) -> int:
    """Return the size in bytes of a page cache with this many sets."""
    return sets * library.lib.ck_page_cache_size(1)


@pytest.fixture
def cache() -> Iterator[PageCache]:
    cache = PageCache(cache_size(16))
    yield cache
    cache.close()


def encode(cache: PageCache, sent: bytes) -> tuple[bytes, DeltaResult]:
    out = bytearray(body_size(len(sent)))
    result = cache.encode(sent, out)
    return bytes(out[: result.body]), result


class Base:
    """The secondary's pages: an image and an optional pre-copy buffer."""

    def __init__(self, pages: dict[int, bytes], over: dict[int, bytes] | None = None) -> None:
        self.image, self.populated = self._lay(pages)
        self.precopy = None if over is None else self._lay(over)

    @staticmethod
    def _lay(pages: dict[int, bytes]) -> tuple[bytearray, Bitmap]:
        memory, bits = bytearray(NR_PFNS * PAGE), Bitmap(NR_PFNS)
        for pfn, page in pages.items():
            memory[pfn * PAGE : (pfn + 1) * PAGE] = page
            bits.add(pfn)
        return memory, bits

    def decode_delta(self, body: bytes, length: int) -> bytes | str:
        out = bytearray(length)
        over = None if self.precopy is None else (address_of(self.precopy[0]), self.precopy[1])
        fault = decode_delta(body, out, NR_PFNS, (address_of(self.image), self.populated), over)
        return bytes(out) if fault is None else fault


def noise(seed: int) -> bytes:
    return random.Random(seed).randbytes(PAGE)


def with_words(page: bytes, words: dict[int, int]) -> bytes:
    changed = bytearray(page)
    for at, value in words.items():
        struct.pack_into("<Q", changed, 8 * at, value)
    return bytes(changed)


def test_resent_page_is_encoded_as_delta(cache: PageCache) -> None:
    before = {pfn: noise(pfn) for pfn in (3, 4, 90)}
    first, result = encode(cache, page_data(before))
    assert (result.seen, result.changes, result.nbytes) == (3, 0, 3 * PAGE)
    assert Base({}).decode_delta(first, len(page_data(before))) == page_data(before)

    words = {60 * n: n for n in range(8)}  # on eight lines
    after = {3: before[3], 4: with_words(before[4], words), 90: noise(1000)}
    body, result = encode(cache, page_data(after))
    assert (result.seen, result.changes) == (3, 2)
    assert result.nbytes == 8 + (8 + 8 * (1 + 8)) + PAGE
    assert len(body) == HEAD + 3 * 8 + 1 + result.nbytes
    assert Base(before).decode_delta(body, len(page_data(after))) == page_data(after)


def test_decode_prefers_precopy_buffer_to_image(cache: PageCache) -> None:
    old, new = noise(1), with_words(noise(1), {5: 5})
    newest = {7: with_words(new, {6: 6})}
    encode(cache, page_data({7: new}))
    body, _ = encode(cache, page_data(newest))
    assert Base({7: old}, {7: new}).decode_delta(body, len(page_data(newest))) == page_data(newest)
    wrong = Base({7: new}, {7: old}).decode_delta(body, len(page_data(newest)))
    assert wrong != page_data(newest)  # the digest would detect this


@given(data=st.data())
@settings(deadline=None)
def test_encode_decode_round_trips(data: st.DataObject) -> None:
    """Several rounds, with invalidations between them, through a cache that may be too small."""
    cache = PageCache(cache_size(data.draw(st.sampled_from([1, 2, 16]))))
    held: dict[int, bytes] = {}
    shared = data.draw(st.integers(0, 3))
    for step in range(data.draw(st.integers(1, 6))):
        pages = {}
        for pfn in data.draw(st.sets(st.integers(0, NR_PFNS - 1), min_size=1, max_size=20)):
            changes = data.draw(
                st.one_of(st.dictionaries(st.integers(0, 511), st.integers(0, 2**64 - 1), max_size=12), st.just(None))
            )
            new = noise(pfn * shared + step) if changes is None else None
            pages[pfn] = new or with_words(held.get(pfn, noise(pfn)), changes or {})
        sent = page_data(pages)
        body, result = encode(cache, sent)
        assert result.seen == len(pages)
        assert len(body) == HEAD + 8 * len(pages) + (len(pages) + 7) // 8 + result.nbytes
        assert Base(held).decode_delta(body, len(sent)) == sent
        held |= pages
        gone = data.draw(st.sets(st.integers(0, NR_PFNS - 1), max_size=5))
        cache.invalidate(struct.pack(f"<{len(gone)}Q", *gone))
        for pfn in gone:
            held.pop(pfn, None)
    cache.close()


@pytest.mark.parametrize("words", [0, 200, 224, 225, 226, 230, 512])
def test_delta_above_limit_is_sent_as_full_page(cache: PageCache, words: int) -> None:
    """A delta may take 2048 bytes: 8 for the line mask, 1 per changed line, and 8 per changed word."""
    before = noise(1)
    after = with_words(before, dict.fromkeys(range(words), 1))
    encode(cache, page_data({1: before}))
    body, result = encode(cache, page_data({1: after}))
    nbytes = 8 + -(-words // 8) + 8 * words
    assert result.changes == (nbytes <= 2048)
    assert result.nbytes == (nbytes if nbytes <= 2048 else PAGE)
    assert Base({1: before}).decode_delta(body, len(page_data({1: after}))) == page_data({1: after})
    # The cache was updated in either case.
    again = {1: with_words(after, {7: 7})}
    body, result = encode(cache, page_data(again))
    assert result.changes == 1
    assert Base({1: after}).decode_delta(body, len(page_data(again))) == page_data(again)


@pytest.mark.parametrize("count", [1, 255, 256, 257, 600])
@pytest.mark.parametrize("share", [0, 0.1, 0.5, 0.99, 1])
def test_drop_unchanged_keeps_exactly_the_changed_pages(count: int, share: float) -> None:
    rng, cache = random.Random(count), PageCache(cache_size(128))
    before = {pfn: noise(pfn) for pfn in range(count)}
    cache.encode(page_data(before))
    changed = {pfn: with_words(page, {511 - pfn % 512: 1}) for pfn, page in before.items() if rng.random() < share}
    arena = arena_of(before | changed)
    assert cache.drop_unchanged(arena) == count - len(changed)
    assert [check_record(record, count) for record in arena.records] == [None] * -(-len(changed) // 256)
    assert pages_of(arena.records) == changed
    cache.close()


def test_invalidated_page_is_sent_in_full(cache: PageCache) -> None:
    pages = {pfn: noise(pfn) for pfn in range(10)}
    encode(cache, page_data(pages))
    cache.invalidate(struct.pack("<2Q", 3, 0xF << 60 | 4))  # the second word has type bits
    assert encode(cache, page_data(pages))[1].changes == 8
    cache.clear()
    assert encode(cache, page_data(pages))[1].changes == 0


def test_cache_keeps_hot_pages_during_scan() -> None:
    cache = PageCache(cache_size(8))  # 64 pages
    hot, page = range(32), noise(0)
    for _ in range(2):
        encode(cache, page_data(dict.fromkeys(hot, page)))
    for start in range(1000, 3000, 32):
        assert encode(cache, page_data(dict.fromkeys(range(start, start + 32), page)))[1].changes == 0
        assert encode(cache, page_data(dict.fromkeys(hot, page)))[1].changes == 32
    cache.close()


def test_sampling_estimates_hit_rate() -> None:
    cache = PageCache(cache_size(256))
    pages = {pfn: noise(pfn) for pfn in range(1024)}
    parts = [page_data({pfn: pages[pfn] for pfn in range(at, at + 256)}) for at in range(0, 1024, 256)]
    for part in parts:
        cache.encode(part, every=16)
    results = [cache.encode(part, every=16) for part in parts]
    seen = sum(result.seen for result in results)
    assert 48 <= seen <= 80
    assert sum(result.changes for result in results) == seen
    # The pages outside the sample were invalidated.
    assert sum(encode(cache, part)[1].changes for part in parts) == seen
    cache.close()


def test_sampling_with_working_set_larger_than_cache_reports_no_hits() -> None:
    """A cyclic scan of four times the capacity has no hits, with or without sampling."""
    pages = {pfn: noise(pfn % 7) for pfn in range(1024)}
    parts = [page_data({pfn: pages[pfn] for pfn in range(at, at + 256)}) for at in range(0, 1024, 256)]
    for every in (1, 8):
        cache = PageCache(cache_size(32))
        results = [cache.encode(part, every=every) for _ in range(4) for part in parts]
        assert sum(result.seen for result in results) > 0
        assert sum(result.changes for result in results) == 0
        cache.close()


def test_sampling_invalidates_unsampled_pages(cache: PageCache) -> None:
    """Otherwise a page that was sent without encoding would later be compared with a stale cached version."""
    before = {pfn: noise(pfn) for pfn in range(64)}
    encode(cache, page_data(before))
    between = {pfn: noise(500 + pfn) for pfn in range(64)}
    cache.encode(page_data(between), every=16)
    body, _ = encode(cache, page_data(before))
    assert Base(between).decode_delta(body, len(page_data(before))) == page_data(before)


def test_page_cache_rejects_invalid_sizes_and_use_after_close() -> None:
    with pytest.raises(ValueError, match="must be 32848 at least"):
        PageCache(32847)
    cache = PageCache(cache_size(3))
    assert cache.capacity == 3 * WAYS
    with pytest.raises(ValueError, match="for the body of a record"):
        cache.encode(page_data({1: noise(1)}), bytearray(100))
    with pytest.raises(ValueError, match="for the body of a record"):
        cache.encode(page_data({1: noise(1)}), bytearray(9000), every=2)
    cache.close()
    cache.close()
    with pytest.raises(ValueError, match="closed"):
        cache.clear()


# ---------------------------------------------------------------- malformed input


def test_decode_malformed_body_describes_defect(cache: PageCache) -> None:
    before = {pfn: noise(pfn) for pfn in (3, 4)}
    encode(cache, page_data(before))
    after = {3: with_words(before[3], {1: 1}), 4: noise(5)}
    body, _ = encode(cache, page_data(after))
    length, held = len(page_data(after)), Base(before)
    assert held.decode_delta(body, length) == page_data(after)
    bits = HEAD + 16

    def with_bytes(at: int, raw: bytes) -> bytes:
        return body[:at] + raw + body[at + len(raw) :]

    cases = {
        "it is too short": body[:15],
        "its count is zero, or more": with_bytes(8, b"\xff\xff\xff\xff"),
        "its count": with_bytes(8, b"\0\0\0\0"),
        "not of type PAGE_DATA": with_bytes(0, b"\2"),
        "its reserved field": with_bytes(12, b"\1"),
        "its length field": with_bytes(4, b"\1"),
        "pfn word 0 names a pfn beyond": with_bytes(16, struct.pack("<Q", NR_PFNS)),
        "pfn word 1 has a page type": with_bytes(24, struct.pack("<Q", 0x5 << 60 | 4)),
        "as many pages as its page types": with_bytes(24, struct.pack("<Q", 0xF << 60 | 4)),
        "a delta for a page that the replica does not have": with_bytes(16, struct.pack("<Q", 9)),
        "it does not hold as many": body[:-1],
        "its length": body + b"\0",
    }
    for expected, bad in cases.items():
        found = held.decode_delta(bad, length)
        assert isinstance(found, str), expected
        assert expected in found
    assert held.decode_delta(with_bytes(bits, b"\3"), length) != page_data(after)
    assert isinstance(held.decode_delta(body, length - PAGE), str)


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


@given(data=st.data())
@settings(deadline=None)
def test_decode_corrupt_body_stays_within_bounds(data: st.DataObject) -> None:
    """Any corruption yields an error or a valid record, and nothing outside the output is written."""
    rng = random.Random(data.draw(st.integers(0, 1 << 30)))
    cache = PageCache(cache_size(16))
    before = {pfn: rng.randbytes(PAGE) for pfn in range(0, 12, 3)}
    encode(cache, page_data(before))
    after = {pfn: with_words(page, {rng.randrange(512): 1}) for pfn, page in before.items()}
    body = bytearray(encode(cache, page_data(after))[0])
    cache.close()
    for _ in range(data.draw(st.integers(1, 4))):
        body[rng.randrange(len(body))] = rng.randrange(256)
    cut = bytes(body[: len(body) - data.draw(st.integers(0, 3))])
    length = len(page_data(after))
    out = bytearray(length + 64)
    held = Base(before)
    with memoryview(out) as view, view[:length] as room, guarded(cut) as end:
        fault = decode_delta(end, room, NR_PFNS, (address_of(held.image), held.populated))
    assert out[length:] == bytes(64)
    assert fault is not None or check_record(out[:length], NR_PFNS) is None


def test_allocation_failure_names_option() -> None:
    """The error must not point to the output file of a save, or to a bug."""
    with pytest.raises(CheckpointdError, match="Reduce delta-cache"):
        PageCache(1 << 48)  # larger than the address space
    with pytest.raises(CheckpointdError, match="Reduce --checkpoint-buffer"):
        reserve(1 << 48, "--checkpoint-buffer")
