"""Memory capture: audit digests, late suspends, and the ownership of dirty bits."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.primary.memory.audit import WAIT_NS
from checkpointd.primary.memory.capture import MemoryCapture
from checkpointd.primary.memory.dirty import DirtySet
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.wire.frames import AUDIT_ENTRY, Kind
from tests.support.fakes.hypervisor import EXTENT, KEY, PAGE, SECOND, Guest, text

PFNS = 200


def memory_capture(guest: Guest, audit_pages: int, clock: Clock = MONOTONIC, cache_pages: int = 0) -> MemoryCapture:
    return MemoryCapture(
        guest.table,
        guest.nr_pfns,
        KEY,
        arenas=1,
        arena_pages=64,
        mapping_budget=EXTENT * PAGE,
        audit_pages=audit_pages,
        suspend_timeout_ns=SECOND,
        cache_pages=cache_pages,
        clock=clock,
    )


def test_clean_pages_are_audited_unless_dirtied_later(make_guest: Callable[..., Guest]) -> None:
    now = 0
    guest = make_guest()
    memory = memory_capture(guest, audit_pages=4, clock=Clock(lambda: now))

    def take(*written: int) -> set[int]:
        """Dirty these pages, take an epoch, and return the pfns that are audited with it."""
        for pfn in written:
            guest.write(pfn, text(pfn, now))
        assert memory.take(0).status == 0
        audits = [frame.payload for frame in memory.part(0) if frame.kind is Kind.AUDIT]
        memory.dirty.complete_epoch(0)
        return {pfn for part in audits for pfn, _ in AUDIT_ENTRY.iter_unpack(part)}

    assert take(1, 2, 3) == set()
    now = SECOND
    assert take() == set(), "here their digests are taken"
    assert take(2) == set()
    now = 2 * WAIT_NS
    assert take() == {1, 3}
    memory.close()


@pytest.mark.parametrize("per_second", [0.2, 1, 100])
@pytest.mark.parametrize(("waiting", "seconds"), [(False, 10), (True, 8)])
def test_audit_rate_does_not_depend_on_the_epoch_rate(
    guest: Guest, per_second: float, waiting: bool, seconds: int
) -> None:
    """Output that always waits postpones each sample by 2 s."""
    now = audited = 0
    memory = memory_capture(guest, audit_pages=4, clock=Clock(lambda: now))
    for pfn in range(40):
        guest.write(pfn, text(pfn, 0))
    while now <= 10 * SECOND:
        audited += memory.take(0, output_waiting=waiting and now > 0).audited
        memory.dirty.complete_epoch(0)
        now += round(SECOND / per_second)
    assert audited == 4 * seconds
    memory.close()


@pytest.mark.parametrize("failure", ["overflow", "suspend", "context"])
def test_audit_continues_if_each_first_attempt_fails(guest: Guest, failure: str) -> None:
    now = sent = 0
    memory = memory_capture(guest, audit_pages=2, clock=Clock(lambda: now))
    for pfn in range(60):
        guest.write(pfn, text(pfn, 0))
    assert memory.take(0).status == 0
    while now < 4 * WAIT_NS:
        memory.dirty.complete_epoch(0)
        now += WAIT_NS
        if failure == "overflow":
            for pfn in range(100, 170):
                guest.write(pfn, text(pfn, now))
        else:
            guest.fail(failure)
        assert memory.take(0).status != 0
        assert memory.precopy(0).status == 0
        memory.dirty.retain(0)
        assert memory.take(0).status == 0
        sent += sum(len(frame.payload) for frame in memory.part(0) if frame.kind is Kind.AUDIT)
    assert sent // AUDIT_ENTRY.size == 2 * (now - WAIT_NS) // SECOND
    memory.close()


@pytest.mark.parametrize("per_second", [0.1, 1, 20])
def test_each_hot_page_is_audited_within_12_seconds_and_a_checkpoint(guest: Guest, per_second: float) -> None:
    now, period, audited_at = 0, round(SECOND / per_second), dict.fromkeys(range(60), 0)
    memory = memory_capture(guest, audit_pages=0, clock=Clock(lambda: now), cache_pages=128)
    while now < 40 * SECOND:
        for pfn in range(30 if now else 60):
            guest.write(pfn, b"%d" % now)
        assert memory.take(0, keep_log=True, output_waiting=True).status == 0
        assert now - min(audited_at.values()) <= 12 * SECOND + period
        for pfn, digest in AUDIT_ENTRY.iter_unpack(b"".join(f.payload for f in memory.part(0) if f.kind is Kind.AUDIT)):
            assert digest == KEY.digest(guest.read(pfn) or b"")
            audited_at[pfn] = now
        memory.dirty.complete_epoch(0)
        now += period
    memory.close()


@pytest.mark.parametrize("undo", [lambda memory: memory.requeue(0), MemoryCapture.requeue_all], ids=["one", "all"])
def test_pages_of_an_aborted_part_are_sent_whole(guest: Guest, undo: Callable[[MemoryCapture], None]) -> None:
    memory = memory_capture(guest, audit_pages=0, cache_pages=128)
    guest.write(1, text(1))
    assert memory.take(0).pages == 1
    undo(memory)
    assert memory.take(0).pages == 1
    memory.close()


def test_maintain_resumes_guest_after_late_suspend(guest: Guest) -> None:
    """While the secondary is disconnected, there is no next checkpoint that would resume the guest."""
    memory = memory_capture(guest, audit_pages=0)
    memory.maintain()
    assert guest.journal() == "Rp", "a crashed engine may have requested a suspend"
    guest.fail("suspend", error=errno.ETIMEDOUT, late=True)
    assert memory.take(0).step == "suspend"
    guest.journal()
    memory.maintain()
    memory.maintain()
    assert guest.journal() == "RpRp"
    assert memory.take(0).status == 0
    guest.journal()
    memory.maintain()
    assert guest.journal() == "p"
    guest.fail("suspend", error=errno.EBUSY)
    assert memory.take(0).step == "suspend"
    guest.fail("resume", error=errno.ESHUTDOWN)  # another process has suspended it
    guest.journal()
    memory.maintain()
    memory.maintain()
    assert guest.journal() == "Rpp"
    memory.close()


@given(
    st.lists(st.tuples(st.sampled_from(["stage", "keep", "settle", "requeue_all"]), st.sets(st.integers(0, PFNS - 1))))
)
def test_dirty_bit_is_kept_until_epoch_completes(steps: list[tuple[str, set[int]]]) -> None:
    dirty = DirtySet(PFNS, 1)
    expected: set[int] = set()
    for step, pages in steps:
        carried = dirty.carried[0]
        match step:
            case "stage" if not set(carried):
                for page in pages:
                    dirty.pending.add(page)
                expected |= pages
                carried.update(dirty.pending)
                dirty.pending.clear()
            case "keep":
                dirty.retain(0)
            case "settle":
                expected -= set(carried) | set(dirty.unsettled)
                dirty.complete_epoch(0)
            case "requeue_all":
                dirty.requeue_all()
                assert set(dirty.pending) == expected
        assert set(dirty.pending) | set(carried) | set(dirty.unsettled) == expected


def test_mark_all_makes_every_page_pending() -> None:
    dirty = DirtySet(PFNS, 2)
    dirty.mark_all()
    assert dirty.pending.count() == PFNS


def test_device_state_is_a_delta_only_against_an_epoch_that_is_sent(guest: Guest) -> None:
    memory = memory_capture(guest, audit_pages=0, cache_pages=256)

    def take(length: int) -> list[Kind]:
        guest.lib.fake_devices_length(guest.handle, length)
        memory.take(0)
        memory.dirty.complete_epoch(0)
        return [frame.kind for frame in memory.part(0) if frame.kind in (Kind.DEVICES, Kind.DEVICES_DELTA)]

    whole_then_delta = [Kind.DEVICES, Kind.DEVICES_DELTA]
    assert take(0) == []
    assert take(64) + take(2 << 20) + take(64) == whole_then_delta, "the capture between them fails"
    memory.requeue(0)
    assert take(64) + take(64) == whole_then_delta
    memory.requeue_all()
    assert take(64) + take(64) == whole_then_delta
    assert take(72) + take(72) == whole_then_delta
    memory.close()
