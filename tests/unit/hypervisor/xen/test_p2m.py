"""The Xen backend's p2m tracking (csrc/p2m.c, csrc/invalidation.c) on fake libraries: no page is ever copied from a
frame that the guest has released (invariant 8), and no vCPU stays blocked.
"""

from __future__ import annotations

import errno
import random
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest
from cffi import FFI

from checkpointd.native import TOO_MANY
from checkpointd.native.mappings import DirtyLogLostError
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.hypervisor import PAGE, XTAB
from tests.support.fakes.library import TABLE
from tests.support.fakes.libxen import MAP, TYPES
from tests.support.fakes.p2m import IN, LEAVE, OUT, OUT_IN, XenGuest, compile_fake_p2m


@pytest.fixture(scope="session")
def fake_p2m(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return compile_fake_p2m(tmp_path_factory.mktemp("fake-p2m"))


@pytest.fixture
def make(fake_p2m: Any) -> Iterator[Callable[..., XenGuest]]:
    """Create guests on the fake Xen, and check for leaks at the end."""
    with ExitStack() as made:
        yield lambda **options: made.enter_context(closing(XenGuest(fake_p2m, **options)))


@pytest.fixture
def guest(make: Callable[..., XenGuest]) -> XenGuest:
    """A guest after its first checkpoint."""
    guest = make()
    guest.epoch()
    return guest


@pytest.mark.representative
@pytest.mark.parametrize("marks", [False, True], ids=["4.17", "4.20.3"])
def test_page_replaced_within_epoch_is_copied_from_new_frame(make: Callable[..., XenGuest], *, marks: bool) -> None:
    guest = make(marks=marks)
    guest.epoch()
    assert not guest.wrong()
    guest.out(5)
    assert guest.put(5, 77)
    guest.epoch()
    assert not guest.wrong()
    assert guest.replica[5] == 77


@pytest.mark.parametrize("marks", [False, True], ids=["4.17", "4.20.3"])
def test_ignored_p2m_change_copies_stale_content(make: Callable[..., XenGuest], *, marks: bool) -> None:
    guest = make(marks=marks, ignore_changes=True)
    guest.epoch()
    guest.out(5)
    assert guest.put(5, 77)
    guest.epoch()
    assert guest.wrong() == {5: (77, 5)}


ADD_TO_PHYSMAP, DECREASE = 7, 1  # XENMEM_*
SHARED_INFO, GRANTS, MOVE = 0, 1, 2  # XENMAPSPACE_*
HOLE, STACK = 900, 3  # pfns
# struct put: what Linux does when it resumes.
PUT = {
    "pfn": HOLE,
    "command": ADD_TO_PHYSMAP,
    "space": GRANTS,
    "is_64bit": True,
    "stack": STACK,
    "offset": 0x100,
    "levels": 4,
    "last": 1,
}


def put_grant(guest: XenGuest, **other: int) -> bool:
    return bool(guest.lib.fake_put_grant(PUT | other))


def test_grant_table_readded_on_resume_is_no_change(guest: XenGuest) -> None:
    """Every epoch ends with a resume, which must not turn the next epoch into a full sync."""
    guest.epoch()
    assert put_grant(guest), "it is answered"
    assert guest.mappings.refresh() == 0
    assert guest.lib.fake_requests() == 0
    guest.out(5)
    assert put_grant(guest), "it does not hide a real change"
    assert guest.mappings.refresh() > 0


@pytest.mark.parametrize(
    "where",
    [{"last": 2, "stack": 600}, {"last": 3}, {"levels": 5}, {"offset": PAGE - 16}],
    ids=["2 MiB", "1 GiB", "five levels", "over a page's end"],
)
def test_hypercall_argument_is_found_in_any_page_table_layout(guest: XenGuest, where: dict[str, int]) -> None:
    assert put_grant(guest, **where)
    assert guest.lib.fake_requests() == 0


@pytest.mark.parametrize(
    "other",
    [{"pfn": 7}, {"command": DECREASE}, {"space": MOVE}, {"space": SHARED_INFO}, {"is_64bit": False}, {"last": 0}],
    ids=["over a page", "gives pages back", "moves a page", "shared info", "32 bits", "not to be read"],
)
def test_other_invalidation_request_is_change(guest: XenGuest, other: dict[str, int]) -> None:
    guest.epoch()
    assert put_grant(guest, **other)
    assert guest.mappings.refresh() > 0


def test_repeated_resume_reuses_cached_mappings(guest: XenGuest) -> None:
    """The entire guest is blocked until the reply, once for each grant table frame."""
    assert put_grant(guest)
    maps = guest.facts.calls[MAP]
    for _ in range(3):
        assert put_grant(guest)
    assert guest.facts.calls[MAP] == maps
    for stack in range(100, 150):
        assert put_grant(guest, stack=stack)
    assert guest.facts.calls[MAP] == maps + 50, "the page tables stay mapped"
    assert guest.lib.fake_requests() == 0


def test_cached_page_is_uncharged_when_ballooned_out(guest: XenGuest) -> None:
    assert put_grant(guest)
    guest.mappings.invalidate_all()
    before = guest.facts.tot_pages
    guest.out(STACK)
    assert guest.facts.tot_pages == before - 1


def test_grant_frame_at_unknown_pfn_is_change(make: Callable[..., XenGuest]) -> None:
    guest = make()
    assert put_grant(guest)
    assert guest.lib.fake_requests() == 1


@pytest.mark.parametrize("fails", [{"fail_size": errno.ENOMEM}, {"unseen_at": 1}], ids=["size", "state"])
def test_change_is_reported_by_next_call_after_failure(guest: XenGuest, fails: dict[str, int]) -> None:
    """Otherwise the added page would still be treated as a hole."""
    guest.epoch()
    assert guest.put(HOLE, 77)
    for name, value in fails.items():
        setattr(guest.facts, name, value)
    with pytest.raises(HypervisorError):
        guest.mappings.refresh()
    guest.epoch()
    assert not guest.wrong()


def test_added_page_is_found_without_dirty_bit(guest: XenGuest) -> None:
    assert guest.put(900, 78)  # a pure addition: no request, and no dirty bit
    guest.epoch()
    assert guest.replica[900] == 78
    assert guest.lib.fake_requests() == 0


@pytest.mark.parametrize("refresh", [False, True], ids=["found by the pause", "found before it"])
def test_write_to_added_page_is_found_although_the_log_is_kept(make: Callable[..., XenGuest], *, refresh: bool) -> None:
    """Xen 4.17 logs it only after a CLEAN. All pages fit the arena, so no pre-copy iteration cleans the log."""
    guest = make(keep_log=True, capacity=XenGuest.nr_pfns)
    guest.epoch()
    assert guest.put(HOLE, 78)
    if refresh:
        guest.mappings.refresh()
    guest.epoch()
    guest.write(HOLE, 79)
    guest.epoch()
    assert not guest.wrong()
    assert guest.pause().dirty == 1, "the log is kept again"


@pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])
def test_foreign_clean_of_a_kept_log_fails_the_checkpoint(guest: XenGuest, *, planted: bool) -> None:
    guest.keep_log = True
    guest.write(5, 55)
    guest.epoch()
    guest.write(5, 56)
    if planted:
        guest.lib.fake_clean()
    outcome = guest.pause()
    assert (outcome.status, guest.replica[5]) == ((-errno.ESTALE, 55) if planted else (0, 56))
    assert (5 in guest.pending) == planted


def test_page_swap_with_constant_frame_count_is_found(guest: XenGuest) -> None:
    guest.mappings.invalidate_all()  # an unmapped frame leaves the count immediately
    tot = guest.facts.tot_pages
    guest.out(5)
    assert guest.put(900, 79)
    assert guest.facts.tot_pages == tot
    guest.epoch()
    assert not guest.wrong()


def test_added_page_masked_by_released_frame_is_found_when_written(guest: XenGuest) -> None:
    """The frame count is unchanged, and there is no request."""
    guest.epoch()
    assert guest.put(900, 80)
    guest.facts.tot_pages -= 1  # a frame that a dom0 program had pinned since an earlier balloon
    guest.epoch()  # the log has it from now on
    assert guest.mappings.refresh() == 0
    guest.write(900, 81)
    guest.epoch()
    assert guest.mappings.refresh() > 0
    guest.epoch()
    assert guest.replica[900] == 81
    guest.facts.tot_pages += 1


def test_refresh_unpins_released_frames_so_that_guest_can_grow(make: Callable[..., XenGuest]) -> None:
    guest = make(nr_frames=800)  # 400 in use, the rest is for growing
    guest.epoch()
    before = guest.facts.tot_pages
    for pfn in range(100):
        guest.out(pfn)
    assert guest.facts.tot_pages == before, "still mapped, still charged"
    assert guest.mappings.refresh() > 0
    assert guest.facts.tot_pages == before - 100
    for pfn in range(100):
        assert guest.put(pfn, 1000 + pfn)
    guest.epoch()
    assert not guest.wrong()


def test_refresh_reports_change_only_after_invalidation(guest: XenGuest) -> None:
    for _ in range(5):
        guest.write(3, 4)
        assert guest.mappings.refresh() == 0
        assert guest.pause().pages == 1
    guest.out(9)
    assert guest.mappings.refresh() > 0
    assert guest.mappings.refresh() > 0, "pinned frames may have masked an addition"
    assert guest.mappings.refresh() == 0


def test_types_queried_before_first_refresh_are_discarded(make: Callable[..., XenGuest]) -> None:
    guest = make()
    words = guest.ffi.new("uint64_t[]", [900])
    assert _function(guest, "types")(words, 1) == 0
    assert words[0] >> 60 == XTAB
    assert guest.put(900, 5)
    guest.epoch()
    assert guest.replica[900] == 5


def test_hole_is_queried_once(guest: XenGuest) -> None:
    assert guest.facts.pfns_asked <= 2 * guest.nr_pfns, "the first listing, and audits"
    guest.pending.fill()
    asked = guest.facts.pfns_asked
    guest.epoch()
    present = len(guest.memory())
    assert guest.facts.pfns_asked - asked <= present + 20  # audits: 4 pages an epoch
    calls = guest.facts.calls[TYPES]
    assert guest.pause().dirty == 0
    assert guest.facts.calls[TYPES] - calls == 1  # of the audit


def test_types_assumed_in_checkpoint_are_verified_after_resume(guest: XenGuest) -> None:
    """No query is needed while the guest is suspended, because its earlier changes are known."""
    guest.mappings.refresh()
    asked = guest.facts.pfns_asked
    for pfn in (3, 5, 700):
        guest.write(pfn, 70 + pfn)
    assert guest.pause().pages == 3
    assert guest.facts.pfns_asked - asked == 4  # of the audit
    assert not guest.wrong()
    for _ in range(2):
        assert guest.mappings.refresh() == 0
        assert guest.facts.pfns_asked - asked == 4 + 3


def test_clean_page_removed_without_request_is_not_read(guest: XenGuest) -> None:
    """The guest may have survived a memory error in such a page. Reading it again would make Xen crash the guest."""
    guest.mappings.refresh()
    guest.lib.fake_take(2)
    assert guest.pause().status == 0
    audited = [pfn for pfn, _ in struct.iter_unpack("<Q16s", bytes(guest.arena.audit))]
    assert audited
    assert 2 not in audited


def test_page_removed_by_toolstack_is_found_after_resume(guest: XenGuest) -> None:
    """No vCPU sends a request, and the engine's mapping keeps the frame in the count."""
    guest.mappings.refresh()
    guest.write(5, 55)
    guest.lib.fake_take(5)
    assert guest.pause().status == 0
    assert guest.mappings.refresh() == guest.nr_pfns, "all pfns are invalidated"
    outcome = guest.pause()
    while outcome.status == TOO_MANY:
        guest.precopy()
        outcome = guest.pause()
    assert guest.value(5) == -1
    assert outcome.status == 0


def test_assumed_types_are_verified_during_a_long_suspend(guest: XenGuest) -> None:
    """A throttled guest may be suspended at every refresh."""
    guest.mappings.refresh()
    guest.write(5, 55)
    guest.lib.fake_take(5)
    assert guest.pause().status == _function(guest, "suspend")(0) == 0
    assert [guest.mappings.refresh() for _ in range(2)] == [0, guest.nr_pfns]


def test_types_handles_holes_and_pages_in_any_order(make: Callable[..., XenGuest]) -> None:
    guest = make(nr_frames=200)
    words = guest.ffi.new("uint64_t[]", [150, 3, 151, 3, 150, 99, 100])
    types = _function(guest, "types")
    for _ in range(2):  # first queried, then cached
        words[0:7] = [150, 3, 151, 3, 150, 99, 100]
        assert types(words, 7) == 0
        hole = XTAB << 60
        assert list(words) == [hole | 150, 3, hole | 151, 3, hole | 150, 99, hole | 100]
    assert types(words, 1025) == -errno.E2BIG
    words[0] = guest.nr_pfns
    assert types(words, 1) == -errno.EINVAL


def _function(guest: XenGuest, name: str) -> Callable[..., int]:
    """Return a function of the backend's table."""
    ffi = FFI()
    ffi.cdef(TABLE)
    table: Any = ffi.cast("struct ck_hypervisor *", guest.table)

    def call(*arguments: Any) -> int:
        return int(
            getattr(table, name)(
                table.domain,
                *(
                    ffi.cast("void *", int(guest.ffi.cast("uintptr_t", a))) if isinstance(a, guest.ffi.CData) else a
                    for a in arguments
                ),
            )
        )

    return call


@pytest.mark.parametrize("error", [errno.ENOMEM, errno.EPERM])
def test_map_failure_returns_errno(make: Callable[..., XenGuest], error: int) -> None:
    guest = make()
    base = guest.ffi.new("void **")
    guest.facts.fail_map = error
    expected = -errno.ENOSPC if error == errno.ENOMEM else -error
    assert _function(guest, "map")(0, 512, base) == expected


def test_page_missing_in_checkpoint_without_reported_change_is_error(make: Callable[..., XenGuest]) -> None:
    guest = make(ignore_changes=True)
    guest.epoch()
    guest.out(3)  # ignored
    guest.mappings.invalidate_all()
    guest.pending.add(4)  # in the same extent; page 3 is still recorded as populated
    outcome = guest.pause()
    assert (outcome.status, outcome.step) == (-errno.EIO, "map")


def test_page_removed_during_mapping_is_not_touched(guest: XenGuest) -> None:
    guest.mappings.invalidate_all()
    guest.write(3, 33)
    guest.write(4, 44)
    # Neither the frame count nor a request shows the removal yet. Touching the page would cause a SIGSEGV.
    guest.lib.fake_hook(TYPES, 1, LEAVE, 3)
    guest.precopy()
    assert guest.value(3) == -1
    assert guest.lib.fake_left()
    assert guest.put(3, 333)
    guest.epoch()
    assert not guest.wrong()


def test_p2m_growth_is_error(guest: XenGuest) -> None:
    guest.facts.nr_pfns += 1
    assert guest.put(900, 1)
    for _ in range(2):  # the error must persist
        with pytest.raises(HypervisorError, match="out of range"):
            guest.mappings.refresh()


def test_destroyed_domain_fails_refresh_and_needs_no_cleanup(guest: XenGuest) -> None:
    guest.facts.gone = True
    guest.gone = True
    with pytest.raises(HypervisorError, match="shutdown"):
        guest.mappings.refresh()
    assert guest.lib.fake_ioreq_destroy(guest.server) == -errno.ENOENT
    guest.mappings.close()
    assert guest.lib.fake_end() == 0, "what is gone needs no undoing"


@pytest.mark.representative
@pytest.mark.parametrize("seed", range(8))
def test_replica_is_exact_under_random_ballooning(make: Callable[..., XenGuest], seed: int) -> None:
    """Compares the replica with the guest's memory. Pages are removed, added, replaced and written, also between any
    two calls of a pre-copy iteration.
    """
    rng = random.Random(seed)
    guest = make(marks=bool(seed % 2), budget=rng.choice([1, 2, 64]), capacity=600 if seed < 4 else XenGuest.nr_pfns)
    values = iter(range(10_000, 1 << 40))

    def act() -> None:
        pfn = rng.randrange(guest.nr_pfns)
        match rng.randrange(6):
            case 0:
                guest.out(pfn)
            case 1:
                guest.put(pfn, next(values))
            case 2:
                guest.out(pfn)
                guest.put(pfn, next(values))
                guest.write(pfn, next(values))
            case 3:
                guest.mappings.refresh()
            case _:
                for _ in range(rng.randrange(40)):
                    guest.write(rng.randrange(guest.nr_pfns), next(values))

    for _ in range(25):
        guest.keep_log = rng.randrange(4) > 0
        for _ in range(rng.randrange(4)):
            act()
        for _ in range(rng.randrange(4)):
            guest.lib.fake_hook(
                rng.choice([TYPES, MAP]),
                rng.randrange(1, 6),
                rng.choice([OUT, IN, OUT_IN]),
                rng.randrange(guest.nr_pfns),
            )
        if rng.randrange(3) == 0:
            guest.precopy()
        guest.epoch()
        assert not guest.wrong()


# ------------------------------------------------------------ the ioreq server


def test_vcpu_is_unblocked_without_engine_calls(make: Callable[..., XenGuest]) -> None:
    guest = make()
    for pfn in range(50):
        guest.out(pfn)  # each waits for the answer, on both vcpus
    assert guest.lib.fake_requests() == 50


def test_failed_ioreq_thread_loses_tracking_and_unblocks_guest(guest: XenGuest) -> None:
    """The engine then exits, so that a new one can track the requests. The guest does not wait for that."""
    guest.facts.fail_event = errno.EIO
    guest.out(5)
    for _ in range(2):
        with pytest.raises(DirtyLogLostError, match="p2m tracking is lost"):
            guest.mappings.refresh()
    guest.facts.fail_event = 0


def test_ioreq_destroy_wakes_vcpus_of_dead_owner(make: Callable[..., XenGuest]) -> None:
    guest = make()
    lib, facts = guest.lib, guest.facts
    facts.mute = True
    lib.fake_ask(1)
    assert lib.fake_waits(1), "no reply"
    assert lib.fake_ioreq_destroy(guest.server) == -errno.EBUSY, "its ports are bound"
    assert facts.server
    assert lib.fake_waits(1)

    lib.fake_unbind()
    facts.mute = False
    assert lib.fake_ioreq_destroy(guest.server) == 0
    assert not lib.fake_waits(1)
    assert not facts.server
    assert lib.fake_ioreq_destroy(guest.server) == -errno.ENOENT, "a second time"


def test_close_unblocks_waiting_vcpus(make: Callable[..., XenGuest]) -> None:
    guest = make()
    lib, facts = guest.lib, guest.facts
    facts.mute = True  # the event is lost
    lib.fake_ask(0)
    facts.mute = False
    guest.mappings.close()
    assert lib.fake_end() == 0
    assert not lib.fake_waits(0)
    assert not facts.server


@pytest.fixture
def fresh(fake_p2m: Any) -> Iterator[tuple[Any, Any, int]]:
    """A guest whose ioreq server is not enabled yet. Both vCPUs send a request as soon as it is."""
    _, lib = fake_p2m
    assert lib.fake_new(1000, 800, False)
    server = lib.fake_begin(False)
    assert server >= 0
    lib.guest.ask_at_enable = True
    yield lib, lib.guest, server
    lib.fake_end()


def test_failed_enable_leaves_no_vcpu_blocked_after_close(fresh: tuple[Any, Any, int]) -> None:
    """dom0 has one event channel left, so the second vCPU's port cannot be bound."""
    lib, facts, _ = fresh
    facts.free_ports = 1
    assert lib.fake_watch() == -errno.ENOSPC
    assert lib.fake_waits(1)
    assert lib.fake_end() == 0
    assert not lib.fake_waits(0)
    assert not lib.fake_waits(1)
    assert not facts.server


def test_server_with_blocked_vcpu_is_left_for_supervisor(fresh: tuple[Any, Any, int]) -> None:
    """After its destruction, the vCPUs could never be unblocked."""
    lib, facts, server = fresh
    facts.free_ports = 0
    assert lib.fake_watch() == -errno.ENOSPC
    assert lib.fake_end() == -errno.ENOSPC
    assert facts.server
    facts.free_ports = 1
    assert lib.fake_ioreq_destroy(server) == 0
    assert not lib.fake_waits(0)
    assert not lib.fake_waits(1)
    assert not facts.server
