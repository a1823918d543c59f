"""The native pause: its calls, the staged content, and its result."""

from __future__ import annotations

import errno
import os
import random
import re
import threading
from collections.abc import Callable

import pytest

from checkpointd import native
from checkpointd.util.errors import NativeError
from tests.support.fakes.hypervisor import (
    BROKEN,
    NR_PFNS,
    PAGE,
    SECOND,
    XTAB,
    ZERO,
    Guest,
    is_empty,
    page_data,
    staged,
    text,
    words_of,
)


def test_pause_calls_backend_in_required_order(guest: Guest) -> None:
    guest.write(5, text(5))
    assert guest.pause().status == 0
    # suspend, p2m_changes, harvest FINAL, types, map, context, (nothing clean to audit), devices, close, resume
    assert guest.journal() == "SpFtmxdoR"
    guest.carried.clear()
    guest.write(6, text(6))
    assert guest.pause().status == 0
    assert guest.journal() == "SpFtxtdoR"  # page 5 is audited now, and nothing is mapped again


@pytest.mark.parametrize("count", [1, 255, 256, 257, 512, 600])
def test_records_match_reference_writer(guest: Guest, count: int) -> None:
    pfns = sorted(random.Random(count).sample(range(NR_PFNS), count))
    for pfn in pfns:
        guest.write(pfn, text(pfn))
    outcome = guest.pause()
    assert (outcome.status, outcome.pages, outcome.dirty) == (0, count, count)
    expected = [page_data({pfn: text(pfn) for pfn in pfns[i : i + 256]}) for i in range(0, count, 256)]
    assert [bytes(record) for record in guest.arena.records] == expected
    for record in guest.arena.records:
        data = native.address_of(record) + 16 + 8 * ((len(record) - 16) // (PAGE + 8))
        assert data % PAGE == 0, "page data must be aligned"
        assert len(record) % 8 == 0
        assert record.readonly
    assert set(guest.carried) == set(pfns)
    assert not guest.pending


def test_no_page_is_copied_after_resume(guest: Guest) -> None:
    guest.lib.fake_overwrite(guest.handle)
    guest.write(5, text(5))
    assert guest.pause().status == 0
    assert staged(guest.arena) == {5: text(5)}


def test_pause_stages_more_than_one_batch_of_types(make_guest: Callable[..., Guest]) -> None:
    guest = make_guest(capacity=NR_PFNS)
    for pfn in range(NR_PFNS):
        guest.write(pfn, text(pfn))
    assert guest.pause().pages == NR_PFNS
    assert guest.journal().count("t") == 2  # 1024 and the rest
    assert staged(guest.arena) == {pfn: text(pfn) for pfn in range(NR_PFNS)}


def test_zero_pages_are_listed_and_not_copied(guest: Guest) -> None:
    guest.write(7, ZERO)
    guest.write(8, ZERO[:-1] + b"\1")
    outcome = guest.pause()
    assert (outcome.zeros, outcome.pages) == (1, 1)
    assert words_of(guest.arena.zero_pfns) == [7]
    assert staged(guest.arena) == {8: ZERO[:-1] + b"\1"}
    guest.carried.clear()
    guest.write(7, ZERO)
    assert guest.pause(detect_zero=False).pages == 1
    assert staged(guest.arena) == {7: ZERO}


def test_unpopulated_pages_are_listed_and_not_read(guest: Guest) -> None:
    guest.lib.fake_hole(guest.handle, 9)  # reading it would fault
    guest.lib.fake_set_type(guest.handle, 10, BROKEN)
    guest.lib.fake_dirty(guest.handle, 10)
    guest.write(11, text(11))
    outcome = guest.pause()
    assert (outcome.gone, outcome.pages, outcome.dirty) == (2, 1, 3)
    assert words_of(guest.arena.gone_pfns) == [XTAB << 60 | 9, BROKEN << 60 | 10]
    assert staged(guest.arena) == {11: text(11)}


def test_extent_with_only_unpopulated_pages_is_not_mapped(guest: Guest) -> None:
    guest.lib.fake_hole(guest.handle, 600)
    assert guest.pause().gone == 1
    assert "m" not in guest.journal()


def test_pv_page_tables_keep_their_types(guest: Guest) -> None:
    types = {1: 0x1, 2: 0x4, 3: 0x9, 4: 0xC}
    for pfn, kind in types.items():
        guest.lib.fake_set_type(guest.handle, pfn, kind)
        guest.write(pfn, text(pfn))
    guest.pause()
    assert bytes(guest.arena.records[0]) == page_data({p: text(p) for p in types}, types)


@pytest.mark.parametrize("kind", [5, 8, 0xE])
def test_invalid_page_type_fails_epoch(guest: Guest, kind: int) -> None:
    guest.write(3, text(3))
    guest.lib.fake_set_type(guest.handle, 3, kind)
    outcome = guest.pause()
    assert (outcome.status, outcome.step) == (-errno.EPROTO, "stage")
    assert set(guest.pending) == {3}


def test_types_reply_for_other_pfns_fails_epoch(guest: Guest) -> None:
    guest.write(3, text(3))
    guest.lib.fake_lie(guest.handle)
    outcome = guest.pause()
    assert (outcome.status, outcome.step) == (-errno.EPROTO, "stage")
    assert set(guest.pending) == {3}


def test_dirty_bits_beyond_guest_are_ignored(guest: Guest) -> None:
    guest.lib.fake_swap(guest.handle, NR_PFNS - 1)
    guest.lib.fake_dirty(guest.handle, NR_PFNS)  # the log's padding bits are undefined
    outcome = guest.pause()
    assert (outcome.dirty, list(guest.carried)) == (1, [NR_PFNS - 1])


def test_final_harvest_includes_pages_mapped_by_hypervisor(guest: Guest) -> None:
    guest.lib.fake_hold(guest.handle, 12)
    assert guest.precopy().dirty == 0  # CLEAN must not be FINAL
    assert guest.pause().dirty == 1


def test_oversized_dirty_set_stages_and_closes_nothing(make_guest: Callable[..., Guest]) -> None:
    guest = make_guest(capacity=10)
    for pfn in range(11):
        guest.write(pfn, text(pfn))
    outcome = guest.pause()
    assert outcome.status == native.TOO_MANY
    assert outcome.problem is None
    assert set(guest.pending) == set(range(11))
    assert not guest.carried
    assert is_empty(guest.arena)
    assert guest.journal() == "SpFR"


def test_result_reports_duration_of_each_step(guest: Guest) -> None:
    guest.write(1, text(1))
    outcome = guest.pause()
    stopped = (
        outcome.harvest_ns,
        outcome.stage_ns,
        outcome.context_ns,
        outcome.audit_ns,
        outcome.devices_ns,
        outcome.output_ns,
        outcome.resume_ns,
    )
    assert min(outcome.suspend_ns, *stopped) >= 0
    assert outcome.stage_ns > 0
    assert sum(stopped) <= outcome.stopped_ns
    assert outcome.pause_ns == outcome.suspend_ns + outcome.stopped_ns > outcome.stopped_ns
    assert outcome.closed == (1,)
    assert (outcome.problem, outcome.step) == (None, "")


def test_pause_releases_gil(guest: Guest) -> None:
    entered, notify = os.pipe()
    wait, answer = os.pipe()
    guest.lib.fake_meet(guest.handle, notify, wait)
    thread = threading.Thread(target=lambda: os.write(answer, os.read(entered, 1)))
    thread.start()
    outcome = guest.pause(suspend_timeout_ns=20 * SECOND)  # would time out if the GIL were held
    if outcome.status:
        os.write(notify, b"S")
    thread.join()
    for fd in (entered, notify, wait, answer):
        os.close(fd)
    assert outcome.status == 0


@pytest.mark.parametrize(("outputs", "calls"), [(0, ""), (1, "o"), (2, "oO")])
def test_outputs_are_closed_last_and_in_order(guest: Guest, outputs: int, calls: str) -> None:
    for epoch in (1, 2):
        outcome = guest.pause(outputs=guest.outputs[:outputs])
        assert (outcome.status, outcome.closed) == (0, (epoch,) * outputs)
        assert guest.journal() == f"SpFxd{calls}R"


def test_output_close_failure_fails_pause_without_rollback(guest: Guest) -> None:
    guest.write(1, text(1))
    guest.fail("output", at=2)
    outcome = guest.pause(outputs=guest.outputs)
    assert (outcome.status, outcome.step, outcome.closed) == (-errno.EIO, "output", (1,))
    assert guest.journal() == "SpFtmxdoOR"
    assert set(guest.pending) == {1}
    assert is_empty(guest.arena)
    guest.heal()
    assert guest.pause(outputs=guest.outputs).closed == (2, 1)  # 2 covers epoch 1, which is never acknowledged
    assert staged(guest.arena) == {1: text(1)}


def test_too_many_outputs_are_refused(guest: Guest) -> None:
    with pytest.raises(ValueError, match="outputs"):
        guest.pause(outputs=guest.outputs * 5)
    assert guest.journal() == ""


def test_context_is_staged_or_fails_if_too_large(guest: Guest) -> None:
    assert guest.pause().status == 0
    assert bytes(guest.arena.context) == b"\xc7" * 48
    guest.lib.fake_context_length(guest.handle, 5000)  # the arena has 4096
    guest.write(1, text(1))
    outcome = guest.pause()
    assert (outcome.status, outcome.step) == (-errno.ENOSPC, "context")
    assert set(guest.pending) == {1}


def test_device_state_is_staged_or_fails_if_too_large(guest: Guest) -> None:
    assert guest.pause().status == 0
    assert not guest.arena.devices, "this guest has no device model"
    room = (1 << 20) - PAGE
    guest.lib.fake_devices_length(guest.handle, room)
    assert guest.pause().status == 0
    assert bytes(guest.arena.devices) == b"\xde" * room
    assert bytes(guest.arena.context) == b"\xc7" * 48
    guest.lib.fake_devices_length(guest.handle, room + 8)
    guest.write(1, text(1))
    outcome = guest.pause()
    assert (outcome.status, outcome.step, outcome.closed) == (-errno.ENOSPC, "devices", ())
    assert "more than 1020 KiB of state" in str(outcome.problem)
    assert set(guest.pending) == {1}
    assert is_empty(guest.arena)


def test_suspend_timeout_still_resumes_guest(guest: Guest) -> None:
    guest.write(1, text(1))
    outcome = guest.pause(suspend_timeout_ns=0)
    assert (outcome.status, outcome.step) == (-errno.ETIMEDOUT, "suspend")
    assert "did not acknowledge the suspend request" in str(outcome.problem)
    assert outcome.pause_ns == outcome.stopped_ns, "the guest was running during the wait"
    assert guest.journal() == "SR"
    assert guest.lib.fake_is_dirty(guest.handle, 1), "the log must not have been harvested"


def test_unacknowledged_arena_is_not_overwritten(guest: Guest) -> None:
    guest.write(1, text(1))
    guest.pause()
    guest.write(2, text(2))
    guest.journal()
    for stage in (guest.pause, guest.precopy):
        with pytest.raises(NativeError, match="acknowledged"):
            stage()
    assert guest.journal() == ""
    assert staged(guest.arena) == {1: text(1)}


def test_keep_suspended_leaves_guest_suspended(guest: Guest) -> None:
    guest.write(5, text(5))
    assert guest.pause(keep_suspended=True).status == 0
    assert guest.lib.fake_suspended(guest.handle)
    assert guest.journal() == "SpFtmxdo"
    guest.carried.clear()
    assert guest.pause().status == 0
    assert not guest.lib.fake_suspended(guest.handle)


def test_keep_suspended_resumes_guest_after_failure(guest: Guest) -> None:
    guest.write(5, text(5))
    guest.fail("context")
    assert guest.pause(keep_suspended=True).status == -errno.EIO
    assert not guest.lib.fake_suspended(guest.handle)
    assert set(guest.pending) == {5}


def test_pause_suspends_briefly_unless_the_guest_stays_suspended(guest: Guest) -> None:
    guest.lib.fake_allow_brief(guest.handle, -1)
    assert guest.pause(keep_suspended=True).status == 0
    assert "b" not in guest.journal()
    assert guest.pause().status == 0
    assert re.sub("[^bSdoR]", "", guest.journal()) == "bSdoR"


@pytest.mark.parametrize("late", [1, 700], ids=["a copied page", "a clean page"])
def test_checkpoint_is_repeated_in_the_same_pause_if_the_device_model_has_run(guest: Guest, late: int) -> None:
    for pfn in (1, 2):
        guest.write(pfn, text(pfn))
    guest.lib.fake_allow_brief(guest.handle, late)
    result = guest.pause()
    assert (result.status, result.step, result.closed) == (0, "", (1,))
    assert re.sub("[^bSFdoR]", "", guest.journal()) == "bSFdSFdoR"
    assert staged(guest.arena) == {pfn: guest.read(pfn) for pfn in (1, 2, late)}
    assert (result.pages, set(guest.carried), set(guest.pending)) == (len({1, 2, late}), {1, 2, late}, set())


@pytest.mark.parametrize("call", ["suspend", "harvest", "types", "context", "devices"])
@pytest.mark.parametrize("error", [errno.EIO, errno.EAGAIN], ids=errno.errorcode.get)
def test_failed_repetition_keeps_every_dirty_bit_and_resumes_the_guest(guest: Guest, call: str, error: int) -> None:
    guest.write(1, text(1))
    guest.lib.fake_allow_brief(guest.handle, 700)
    guest.arena.limit_audit(0)
    guest.fail(call, 2, error)
    result = guest.pause()
    assert (result.status, result.step, result.closed) == (-error, call, ())
    assert re.sub("[^SR]", "", guest.journal()) == "SSR"
    assert is_empty(guest.arena)
    assert not guest.carried
    assert 1 in guest.pending
    assert 700 in guest.pending or guest.lib.fake_is_dirty(guest.handle, 700)


def test_eagain_of_another_step_is_not_repeated(guest: Guest) -> None:
    guest.lib.fake_allow_brief(guest.handle, -1)
    guest.fail("harvest", error=errno.EAGAIN)
    assert guest.pause().status == -errno.EAGAIN
    assert guest.journal().count("S") == 1
