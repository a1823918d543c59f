"""The mapping cache: a page is read through a mapping that shows that page (invariant 8)."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from checkpointd import native
from checkpointd.native import Bitmap, Mappings
from checkpointd.util.errors import HostLostError, HypervisorError
from tests.support.fakes.hypervisor import EXTENT, KEY, NR_PFNS, PAGE, SECOND, XTAB, Guest, staged, text, words_of


def ballooned(guest: Guest) -> None:
    """Read page 20 through the cache, then give it another frame with other contents."""
    guest.write(20, text(20, 1))
    assert guest.pause().status == 0
    assert staged(guest.arena) == {20: text(20, 1)}
    guest.carried.clear()
    guest.lib.fake_swap(guest.handle, 20)
    guest.write(20, text(20, 2))


def test_remapped_page_is_read_from_new_frame(guest: Guest) -> None:
    ballooned(guest)
    assert guest.pause().status == 0
    assert staged(guest.arena) == {20: text(20, 2)}
    assert guest.mappings.stats().invalidated == 1
    guest.carried.clear()
    guest.lib.fake_swap(guest.handle, 700)
    assert guest.pause().dirty == 1, "each change is reported once"


def test_hole_is_sent_only_if_replica_may_have_page(guest: Guest) -> None:
    digests = bytearray(16 * NR_PFNS)
    digests[16 * 8] = 1
    guest.mappings.set_replica_pages(digests)
    guest.write(10, text(10))
    for pfn in (7, 8):
        guest.lib.fake_hole(guest.handle, pfn)
    outcome = guest.pause()
    assert (outcome.pages, outcome.gone) == (1, 1)
    assert words_of(guest.arena.gone_pfns) == [XTAB << 60 | 8]
    guest.carried.clear()
    guest.lib.fake_hole(guest.handle, 10)
    guest.fail("context")
    assert guest.pause().status < 0, "the hole was staged, but never sent"
    guest.heal()
    guest.lib.fake_hole(guest.handle, 10)
    assert guest.pause().gone == 1
    guest.carried.clear()
    guest.mappings.set_replica_pages(None)
    guest.lib.fake_hole(guest.handle, 10)
    assert guest.pause().gone == 0
    with pytest.raises(ValueError, match="16 bytes of digests"):
        guest.mappings.set_replica_pages(bytes(16))


def test_planted_missing_invalidation_reads_old_frame(guest: Guest) -> None:
    """Shows that the first test can fail: without the change report, the old contents are read."""
    ballooned(guest)
    thief = Mappings(guest.table, NR_PFNS, EXTENT * PAGE)  # another cache consumes the report
    assert thief.refresh() == 1
    thief.close()
    assert guest.pause().status == 0
    assert staged(guest.arena) == {20: text(20, 1)}


def test_refresh_unmaps_immediately_and_dirties_next_pause(guest: Guest) -> None:
    guest.write(20, text(20))
    guest.pause()
    guest.carried.clear()
    guest.lib.fake_hole(guest.handle, 20)
    assert guest.mappings.refresh() == 1
    assert guest.lib.fake_mapped(guest.handle) == 0
    assert guest.mappings.stats().mapped_bytes == 0
    assert guest.mappings.refresh() == 0
    assert guest.pause().gone == 1
    assert words_of(guest.arena.gone_pfns) == [XTAB << 60 | 20]


def test_extents_stay_mapped_across_epochs(guest: Guest) -> None:
    for epoch in range(5):
        for pfn in (3, 600, NR_PFNS - 1):
            guest.write(pfn, text(pfn, epoch))
        assert guest.pause().status == 0
        assert staged(guest.arena) == {p: text(p, epoch) for p in (3, 600, NR_PFNS - 1)}
        guest.carried.clear()
    stats = guest.mappings.stats()
    assert (stats.misses, stats.evicted, stats.invalidated) == (3, 0, 0)
    assert stats.hits >= 12
    assert stats.mapped_extents == 3
    assert stats.mapped_bytes == (2 * EXTENT + 100) * PAGE
    guest.mappings.invalidate_all()
    assert guest.mappings.stats().mapped_extents == 0


@pytest.mark.parametrize("limit", ["budget", "backend"])
def test_least_recently_used_extent_is_evicted(make_guest: Callable[..., Guest], limit: str) -> None:
    guest = make_guest(budget=2 if limit == "budget" else 64, audit_pages=0)
    if limit == "backend":
        guest.lib.fake_map_limit(guest.handle, 2)  # map() returns -ENOSPC beyond this, also during the pause
    misses = []
    for extent in (0, 1, 0, 2, 0, 1):
        guest.write(extent * EXTENT, text(extent))
        assert guest.pause().status == 0
        assert staged(guest.arena) == {extent * EXTENT: text(extent)}
        guest.carried.clear()
        misses.append(guest.mappings.stats().misses)
        assert guest.lib.fake_mapped(guest.handle) <= 2
    assert misses == [1, 2, 2, 3, 3, 4]
    assert guest.mappings.stats().evicted == 2


def test_pause_succeeds_with_budget_of_one_extent(make_guest: Callable[..., Guest]) -> None:
    guest = make_guest(budget=1, capacity=NR_PFNS)
    for pfn in range(0, NR_PFNS, 3):
        guest.write(pfn, text(pfn))
    assert guest.pause().status == 0
    assert staged(guest.arena) == {pfn: text(pfn) for pfn in range(0, NR_PFNS, 3)}
    assert guest.lib.fake_mapped(guest.handle) == 1


def test_pause_fails_if_no_extent_can_be_mapped(guest: Guest) -> None:
    guest.lib.fake_map_limit(guest.handle, 0)
    guest.write(1, text(1))
    outcome = guest.pause()
    assert (outcome.status, outcome.step) == (-errno.ENOSPC, "map")
    assert set(guest.pending) == {1}


def test_stale_extent_is_never_read_if_unmap_fails(guest: Guest) -> None:
    ballooned(guest)
    guest.fail("unmap", times=5)  # before the page would be read, and after the resume
    assert guest.pause().step == "map"
    assert guest.pause().step == "map"
    with pytest.raises(HypervisorError, match="Input/output error"):
        guest.mappings.invalidate_all()
    assert guest.pause().status == 0
    assert staged(guest.arena) == {20: text(20, 2)}


def test_stale_extents_are_unmapped_after_resume(guest: Guest) -> None:
    """Unmapping a large guest takes seconds."""
    for pfn in (1, EXTENT, 2 * EXTENT):
        guest.write(pfn, text(pfn))
    assert guest.pause().status == 0
    guest.carried.clear()
    mapped = guest.mappings.stats().mapped_extents
    assert mapped > 1
    guest.fail("p2m")  # invalidates all extents
    guest.journal()
    guest.pause()
    assert guest.journal() == "SpR" + mapped * "u"


def test_refresh_raises_backend_errors(guest: Guest) -> None:
    guest.fail("p2m")
    with pytest.raises(HypervisorError, match="Input/output error"):
        guest.mappings.refresh()
    guest.fail("p2m", error=errno.EHOSTDOWN)
    with pytest.raises(HostLostError):
        guest.mappings.refresh()
    assert guest.precopy().dirty == NR_PFNS  # the changes are unknown


def test_table_with_other_abi_is_refused(guest: Guest) -> None:
    guest.lib.fake_abi(guest.handle, 1)
    with pytest.raises(HypervisorError, match="Reinstall checkpointd"):
        Mappings(guest.table, NR_PFNS, EXTENT * PAGE)


def test_closed_or_mismatched_arguments_are_refused(guest: Guest) -> None:
    with pytest.raises(ValueError, match="budget"):
        Mappings(guest.table, NR_PFNS, EXTENT * PAGE - 1)
    with pytest.raises(ValueError, match="one domain"):
        native.pause(
            guest.table + 8,
            guest.mappings,
            guest.pending,
            guest.carried,
            guest.arena,
            key=KEY,
            suspend_timeout_ns=SECOND,
        )
    own, guest.pending = guest.pending, Bitmap(NR_PFNS - 1)
    with pytest.raises(ValueError, match=f"one of {NR_PFNS} is needed"):
        guest.pause()
    guest.pending = own
    with pytest.raises(ValueError, match=f"one of {NR_PFNS} is needed"):
        guest.pause(audit=Bitmap(64))
    guest.mappings.close()
    guest.mappings.close()
    for use in (guest.pause, guest.mappings.refresh, guest.mappings.stats):
        with pytest.raises(ValueError, match="closed"):
            use()
