"""Capture with a delta cache: hot pages, deltas, and the cache's agreement with a model of the replica."""

from __future__ import annotations

import ctypes
import random
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

import pytest

from checkpointd.native import TOO_MANY, Arena, CaptureResult, CopyThreads, PageCache, library
from checkpointd.primary.machine.hot_set import HotSet
from checkpointd.wire.frames import AUDIT_ENTRY
from checkpointd.wire.stream.records import PFN_MASK
from tests.support.fakes.hypervisor import CALLS, EXTENT, KEY, NR_PFNS, PAGE, ZERO, Guest, staged, text, words_of
from tests.support.oracles.deltas import apply

MAX_WORDS = library.lib.CK_CHANGED_WORDS_MAX


class Replicated:
    """A guest, its cache, and the replica that results from the staged parts."""

    def __init__(self, guest: Guest, pages: int = 2048) -> None:
        self.guest = guest
        self.cache = PageCache(pages, guest.nr_pfns)
        self.replica: dict[int, bytes] = {}
        self._hot = 0

    def fill(self, pfns: Iterable[int]) -> None:
        for pfn in pfns:
            self.guest.write(pfn, text(pfn))

    def change(self, pfn: int, words: Iterable[int]) -> None:
        page = bytearray(self.guest.read(pfn) or b"")
        for word in words:
            page[8 * word + pfn % 8] ^= 0x80
        self.guest.write(pfn, bytes(page))

    def pause(self, *, keep_log: bool = True, **options: Any) -> CaptureResult:
        result = self._apply(self.guest.pause(cache=self.cache, keep_log=keep_log, hot=self._hot, **options))
        self._hot = result.dirty if keep_log and not result.status else 0
        assert result.status or all(self.guest.read(pfn) == page for pfn, page in self.replica.items())
        return result

    def precopy(self) -> CaptureResult:
        self._hot = 0
        return self._apply(self.guest.precopy(cache=self.cache, key=KEY))

    def audit(self, share: float = 1, max_pages: int = NR_PFNS) -> list[int]:
        entries = list(AUDIT_ENTRY.iter_unpack(self.cache.audit(KEY, share, max_pages)))
        assert all(digest == KEY.digest(self.replica[pfn]) for pfn, digest in entries)
        return [pfn for pfn, _ in entries]

    def _apply(self, result: CaptureResult) -> CaptureResult:
        arena = self.guest.arena
        for frame in arena.deltas:
            apply(self.replica, bytes(frame), KEY)
        self.replica |= staged(arena) | dict.fromkeys(words_of(arena.zero_pfns), ZERO)
        for word in words_of(arena.gone_pfns):
            self.replica.pop(word & PFN_MASK, None)
        self.guest.carried.clear()
        return result


def forms(result: CaptureResult) -> tuple[int, int, int, int]:
    return result.pages, result.zeros, result.deltas, result.unchanged


def test_hot_pages_are_compared_until_the_log_is_cleaned(guest: Guest) -> None:
    pair = Replicated(guest)
    pair.fill(range(5))
    assert pair.pause().uncached == 5
    pair.change(0, [511])
    pair.change(1, range(MAX_WORDS))
    pair.change(2, range(MAX_WORDS + 1))
    guest.write(3, ZERO)
    result = pair.pause()
    assert (forms(result), result.written, result.uncached) == ((1, 1, 2, 1), 4, 0)
    assert forms(pair.pause(keep_log=False)) == (0, 0, 0, 5)
    pair.fill([4])
    result = pair.pause()
    assert (forms(result), result.written) == ((0, 0, 0, 1), 1)


@pytest.mark.parametrize(
    ("changed", "words", "status"), [(9, 512, 0), (11, 512, TOO_MANY), (40, 1, 0), (40, MAX_WORDS, TOO_MANY)]
)
def test_only_the_changes_of_hot_pages_count_toward_the_arena(
    make_guest: Callable[..., Guest], changed: int, words: int, status: int
) -> None:
    """An overflow clears the cache, and so would turn many small deltas into whole pages."""
    pair = Replicated(make_guest(capacity=10))
    for first in range(0, 40, 8):
        pair.fill(range(first, first + 8))
        assert pair.pause().status == 0
    for pfn in range(changed):
        pair.change(pfn, range(words))
    assert pair.pause().status == status
    while pair.precopy().remaining:
        pass
    assert pair.pause().status == 0


@pytest.mark.representative
@pytest.mark.parametrize("whole", [0, 257, 767])
def test_pages_and_largest_deltas_share_a_full_arena(make_guest: Callable[..., Guest], whole: int) -> None:
    pair = Replicated(make_guest(capacity=768))
    pair.fill(range(whole, 768))
    pair.pause()
    pair.fill(range(whole))
    for pfn in range(whole, 768):
        pair.change(pfn, range(0, 2 * MAX_WORDS, 2))
    with closing(CopyThreads(2)) as threads:
        assert forms(pair.pause(copy_threads=threads)) == (whole, 0, 768 - whole, 0)


@pytest.mark.representative
@pytest.mark.parametrize(("whole", "status"), [(255, 0), (257, 0), (300, TOO_MANY)])
def test_more_deltas_than_the_arena_has_pages_leave_its_records_intact(
    make_guest: Callable[..., Guest], whole: int, status: int
) -> None:
    pair = Replicated(make_guest(capacity=768))
    for first in (0, 520):
        pair.fill(range(first, first + 520))
        pair.pause()
    for pfn in range(1040):  # almost two slots
        pair.change(pfn, range(0, 2 * MAX_WORDS, 2))
    pair.fill(range(1040, 1040 + whole))
    assert pair.pause().status == status


@pytest.mark.parametrize(("budget", "min_kept"), [(16, 20), (64, 36)], ids=["limited", "all-memory"])
def test_scattered_hot_pages_do_not_outgrow_the_mapping_budget(
    make_guest: Callable[..., Guest], budget: int, min_kept: int
) -> None:
    guest = make_guest(nr_pfns=64 * EXTENT, budget=budget, audit_pages=0)
    pair, hot, kept = Replicated(guest), HotSet(2048, guest.capacity), 0
    pair.fill(range(0, guest.nr_pfns, EXTENT))
    pair.precopy()  # maps each extent, as a full sync does
    for epoch in range(40):
        pair.fill(EXTENT * (1 + (2 * epoch + i) % 63) for i in range(2))
        for pfn in range(100):
            guest.write(pfn, text(pfn, epoch))
        before, kept = guest.passages()["map"], kept + hot.keep_log
        result = pair.pause(keep_log=hot.keep_log)
        hot.checkpointed(result.dirty, result.written, result.uncached, result.mapping_fill)
        assert guest.passages()["map"] - before <= 3  # the extents that this epoch has written
    assert kept >= min_kept


@pytest.mark.parametrize("call", ["suspend", "p2m", "harvest", "types", "context", "devices", "output"])
def test_failed_pause_leaves_no_change_only_in_the_cache(guest: Guest, call: str) -> None:
    pair = Replicated(guest)
    pair.fill([1, 2])
    pair.pause()
    pair.change(1, [7])
    pair.change(2, range(512))
    guest.fail(call)
    assert pair.pause().status
    while pair.precopy().remaining:
        pass
    assert pair.pause().status == 0


@pytest.mark.representative
@pytest.mark.parametrize("pages", [8, 24, 256], ids=["tiny-cache", "small-cache", "large-cache"])
@pytest.mark.parametrize("seed", range(3))
def test_replica_is_exact_with_moving_working_set_and_sizes(
    make_guest: Callable[..., Guest], pages: int, seed: int
) -> None:
    rng, guest = random.Random(seed), make_guest(nr_pfns=128, capacity=24)
    pair, deltas = Replicated(guest, pages), 0
    for epoch in range(100):
        for pfn in rng.sample(range(epoch, epoch + 20), 8):
            if guest.read(pfn) is None:
                guest.lib.fake_swap(guest.handle, pfn)
                pair.fill([pfn])  # as it may have been before
            elif rng.random() < 0.05:
                guest.lib.fake_hole(guest.handle, pfn)
            elif rng.random() < 0.3:
                guest.write(pfn, rng.choice([ZERO, text(pfn), rng.randbytes(PAGE)]))
            else:
                pair.change(pfn, rng.sample(range(512), rng.choice([0, 1, 20, MAX_WORDS])))
        if rng.random() < 0.1:
            guest.fail(rng.choice([call for call in CALLS if call != "resume"]))
        if rng.random() < 0.2:
            pair.cache.resize(rng.randint(1, pages))
            guest.arena.resize(rng.randint(12, 24))
        while (result := pair.pause(keep_log=rng.random() < 0.9)).status:
            pair.precopy()
        deltas += result.deltas
        pair.audit(0.5)
    assert deltas


def test_audit_covers_each_page_that_was_not_sent_whole_once(guest: Guest) -> None:
    pair = Replicated(guest, pages=64)
    pair.fill(range(40))
    pair.pause()
    assert pair.audit() == []
    pair.change(0, range(512))
    pair.change(1, [0])
    pair.pause()
    first, second = pair.audit(max_pages=5), pair.audit(0.25)
    assert (len(first), len(second)) == (5, 10)
    assert sorted(first + second + pair.audit()) == list(range(1, 40))


def test_cache_keeps_hot_pages_during_scan(guest: Guest) -> None:
    pair = Replicated(guest, pages=64)
    pair.fill(range(32))
    pair.pause()
    for first in range(100, 1000, 32):
        pair.fill([*range(32), *range(first, first + 32)])
        assert forms(pair.pause(keep_log=False)) == (32, 0, 0, 32)


def resident(buffer: Arena | PageCache) -> int:
    """Return the pages of a buffer's address space that have memory."""
    size = len(buffer._memory)
    found = ctypes.create_string_buffer(-(-size // PAGE))
    assert (
        ctypes.CDLL(None).mincore(ctypes.c_void_p(library.address_of(buffer._memory)), ctypes.c_size_t(size), found)
        == 0
    )
    return sum(each & 1 for each in found.raw)


def test_buffers_take_only_the_memory_of_their_capacity(guest: Guest) -> None:
    with closing(Arena(256, 1 << 16, max_pages=1 << 16)) as arena:
        small = resident(arena)
        arena.resize(1 << 13)
        assert resident(arena) == small < 1 << 12
        arena._memory[: PAGE << 13] = bytes(PAGE << 13)
        arena.resize(256)
        assert resident(arena) <= small + 1024  # two huge pages
    pair = Replicated(guest, pages=256)
    pair.fill(range(200))
    pair.pause()
    full = resident(pair.cache)
    pair.cache.resize(50)
    assert resident(pair.cache) <= full - 150  # a cache this small has no huge page
    pair.cache.resize(256)
    assert forms(pair.pause()) == (150, 0, 0, 50)


def test_page_cache_rejects_invalid_sizes_and_use_after_close(guest: Guest) -> None:
    with pytest.raises(ValueError, match="must be 1 to"):
        PageCache(0, 8)
    cache = PageCache(8, 8, max_pages=24)
    with pytest.raises(ValueError, match="must be 1 to 24"):
        cache.resize(25)
    with pytest.raises(ValueError, match="for 8 pfns"):
        guest.pause(cache=cache)
    cache.close()
    cache.close()
    with pytest.raises(ValueError, match="closed"):
        cache.clear()


@pytest.mark.parametrize("keep_log", [False, True])
@pytest.mark.parametrize("late", range(4))
def test_repeated_checkpoint_sends_no_delta_against_its_first_attempt(guest: Guest, late: int, keep_log: bool) -> None:
    """The first attempt has applied its deltas to the cache, but the replica never gets them."""
    pair = Replicated(guest)
    pair.fill(range(4))
    assert pair.pause(keep_log=keep_log).status == 0
    pair.change(0, [5])
    pair.change(1, range(MAX_WORDS + 1))
    pair.fill([2])
    guest.lib.fake_allow_brief(guest.handle, late)
    assert pair.pause(keep_log=keep_log).status == 0
    guest.lib.fake_allow_brief(guest.handle, -1)
    pair.change(0, [6])
    assert pair.pause(keep_log=keep_log).deltas == 1
