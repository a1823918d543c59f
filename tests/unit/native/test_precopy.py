"""Pre-copy iterations stage pages while the guest runs."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.support.fakes.hypervisor import KEY, NR_PFNS, XTAB, ZERO, Guest, staged, text, words_of


def test_iterations_continue_from_cursor_until_clean(make_guest: Callable[..., Guest]) -> None:
    guest = make_guest(capacity=300)
    guest.pending.fill()
    for pfn in range(NR_PFNS):
        guest.write(pfn, text(pfn) if pfn % 10 else ZERO)
    replica: dict[int, bytes] = {}
    cursor, rounds, left = 1000, 0, NR_PFNS
    while left:
        outcome = guest.precopy(cursor)
        assert outcome.status == 0
        assert (outcome.closed, outcome.pause_ns) == ((), 0)
        assert outcome.dirty == left
        left = outcome.remaining
        assert set(guest.carried).isdisjoint(guest.pending)
        assert len(guest.owned()) == outcome.dirty
        replica |= staged(guest.arena)
        replica |= dict.fromkeys(words_of(guest.arena.zero_pfns), ZERO)
        guest.carried.clear()
        cursor, rounds = outcome.cursor, rounds + 1
    assert replica == {pfn: guest.read(pfn) for pfn in range(NR_PFNS)}
    assert rounds == -(-NR_PFNS * 9 // 10 // 300)
    assert "S" not in guest.journal()


def test_iteration_starts_at_cursor_and_wraps(make_guest: Callable[..., Guest]) -> None:
    guest = make_guest(capacity=3)
    for pfn in (1, 2, 700, 701):
        guest.write(pfn, text(pfn))
    outcome = guest.precopy(700)
    assert list(staged(guest.arena)) == [700, 701, 1]
    assert (outcome.cursor, outcome.remaining) == (2, 1)
    guest.carried.clear()
    assert guest.precopy(outcome.cursor).pages == 1
    assert list(staged(guest.arena)) == [2]


def test_iteration_stops_when_unpopulated_list_is_full(make_guest: Callable[..., Guest]) -> None:
    guest = make_guest(capacity=3)
    for pfn in range(100, 108):
        guest.lib.fake_hole(guest.handle, pfn)
    gone: list[int] = []
    for left in (5, 2, 0):
        assert guest.precopy().remaining == left
        gone += words_of(guest.arena.gone_pfns)
        guest.carried.clear()
    assert gone == [XTAB << 60 | pfn for pfn in range(100, 108)]


def test_pages_known_to_secondary_are_skipped(guest: Guest) -> None:
    for pfn in (10, 11, 12):
        guest.write(pfn, text(pfn))
    known = bytearray(16 * NR_PFNS)
    known[160:176] = KEY.digest(text(10))
    known[176:192] = KEY.digest(text(11, 1))  # the secondary has another version
    outcome = guest.precopy(key=KEY, known=known)
    assert (outcome.known, outcome.pages, outcome.remaining) == (1, 2, 0)
    assert staged(guest.arena) == {11: text(11), 12: text(12)}
    guest.carried.clear()
    guest.write(10, text(10, 2))  # the dirty log records a later change
    guest.pause()
    assert staged(guest.arena) == {10: text(10, 2)}
    with pytest.raises((TypeError, BufferError)):
        guest.precopy(key=KEY, known=bytes(known))  # read-only, so entries could not be invalidated
    with pytest.raises(ValueError, match="bytes of digests"):
        guest.precopy(key=KEY, known=known[:-1])
    with pytest.raises(ValueError, match="key"):
        guest.precopy(known=known)


@pytest.mark.parametrize("limit", [1, 7])
def test_page_limit_ends_the_iteration(make_guest: Callable[..., Guest], limit: int) -> None:
    guest = make_guest()
    for pfn in range(0, 60, 2):
        guest.write(pfn, b"data")
    guest.pending.fill()
    assert limit <= guest.precopy(page_limit=limit).pages < 2 * limit


def test_iteration_over_known_pages_stops_at_scan_limit(make_guest: Callable[..., Guest]) -> None:
    """Such an iteration never fills the arena, and the primary serves no requests while it runs."""
    guest = make_guest(capacity=10)
    for pfn in range(NR_PFNS):
        guest.write(pfn, text(pfn))
    known = bytearray(b"".join(KEY.digest(text(pfn)) for pfn in range(NR_PFNS)))
    first = guest.precopy(key=KEY, known=known, scan_limit=100)
    assert first.known + first.remaining == NR_PFNS
    assert first.cursor == first.known < 2 * 1024  # one call of types() more, at most
    assert first.remaining > 0
    guest.carried.clear()
    rest = guest.precopy(first.cursor, key=KEY, known=known)
    assert (rest.known, rest.remaining) == (first.remaining, 0)


@pytest.mark.parametrize("between", ["data", "zero", "gone"])
def test_known_page_that_changes_and_reverts_is_sent_twice(guest: Guest, between: str) -> None:
    known = bytearray(16 * NR_PFNS)
    known[160:176] = KEY.digest(text(10))
    if between == "gone":
        guest.lib.fake_hole(guest.handle, 10)
    else:
        guest.write(10, text(10, 1) if between == "data" else ZERO)
    assert guest.precopy(key=KEY, known=known).known == 0
    guest.carried.clear()
    guest.lib.fake_swap(guest.handle, 10)
    guest.write(10, text(10))
    assert guest.precopy(key=KEY, known=known).known == 0
    assert staged(guest.arena) == {10: text(10)}


@pytest.mark.parametrize("change", ["swap", "hole"])
def test_frame_change_during_iteration_defers_remaining_pages(guest: Guest, change: str) -> None:
    """The guest balloons between types() and the copy: a hole would fault, and an old frame would give stale data. The
    following pages are deferred too, because Xen does not report which frames have changed.
    """
    for pfn in (5, 6, 700):
        guest.write(pfn, text(pfn))
    guest.lib.fake_after_types(guest.handle, 6 if change == "swap" else -1, 6 if change == "hole" else -1)
    outcome = guest.precopy()
    assert outcome.status == 0
    assert staged(guest.arena) == {}
    assert (set(guest.pending), set(guest.carried)) == ({5, 6, 700}, set())
    assert (outcome.cursor, outcome.remaining) == (5, 3)
    if change == "swap":
        guest.write(6, text(6, 1))
    assert guest.precopy(outcome.cursor).status == 0
    there = {5: text(5), 700: text(700)}
    assert staged(guest.arena) == there | ({6: text(6, 1)} if change == "swap" else {})


@pytest.mark.parametrize("change", ["swap", "hole"])
def test_frame_change_reported_before_its_extent_is_mapped_defers_it(guest: Guest, change: str) -> None:
    """One types() call covers several extents. The change is reported while the first is processed, so the second is
    mapped with the hole and without a new report.
    """
    for pfn in (5, 700, 701):
        guest.write(pfn, text(pfn))
    guest.lib.fake_after_types(guest.handle, 701 if change == "swap" else -1, 701 if change == "hole" else -1)
    assert guest.precopy().status == 0
    assert staged(guest.arena) == {5: text(5)}
    assert (set(guest.pending), set(guest.carried)) == ({700, 701}, {5})
