"""The Xen backend's suspend, dirty log and stream records on fake libraries, including races with xl save."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.fakes.hypervisor import SECOND
from tests.support.fakes.libxen import ANSWERS_ONLY, FREEZES, IGNORES, REFUSES, STOPS, STOPS_UNANSWERED
from tests.support.fakes.pause import CLEAN, FINAL, PEEK, SuspendRig, compile_fake_pause

POWEROFF, REBOOT, SUSPEND, CRASH = 0, 1, 2, 3  # shutdown reasons
SHORT = 1  # ns; expires before the first poll
HOUR = 3600 * SECOND
FREEZE = 2 * 20 * SECOND  # Linux may take this long to freeze its processes and kernel threads


@pytest.fixture(scope="session")
def fake_pause(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return compile_fake_pause(tmp_path_factory.mktemp("fake-pause"))


@pytest.fixture
def guest(fake_pause: Any) -> Iterator[SuspendRig]:
    made = SuspendRig(fake_pause)
    yield made
    made.lib.fake_detach()


# -------------------------------------------------------------------- suspend and resume


def test_suspend_and_resume_are_repeatable_and_idempotent(guest: SuspendRig) -> None:
    for epoch in range(1, 6):
        assert guest.suspend() == 0
        assert guest.suspend() == 0  # already suspended by this engine
        assert guest.resume() == guest.resume() == 0
        assert guest.facts.resumes == guest.facts.store_resumes == epoch
    assert not guest.foreign


def test_resume_preserves_extended_registers(guest: SuspendRig) -> None:
    """Xen clears them when the hypercall's result is set, which the guest kernel would not notice."""
    guest.facts.vectors = 0xA5A5
    guest.facts.fail_vectors = 2
    assert guest.suspend() == 0
    assert guest.resume() == 0
    assert guest.facts.resumes == 1
    assert guest.facts.vectors == 0xA5A5


def test_checkpoint_allocates_nothing(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    before = guest.facts.buffers
    assert guest.suspend() == 0
    assert guest.harvest(FINAL)[0] >= 0
    assert guest.resume() == 0
    assert guest.facts.buffers == before > 0


def test_context_and_final_harvest_require_suspended_guest(guest: SuspendRig) -> None:
    assert guest.context() == -errno.EINVAL
    assert guest.harvest(FINAL)[0] == -errno.EINVAL


def test_unacknowledged_request_is_withdrawn(guest: SuspendRig) -> None:
    guest.facts.manner = IGNORES
    assert guest.suspend(SHORT) == -errno.ETIMEDOUT
    assert guest.node == b""
    assert guest.resume() == 0
    assert guest.facts.resumes == 0
    guest.facts.manner = STOPS
    assert guest.suspend() == guest.resume() == 0  # and no foreign suspend is suspected
    assert not guest.foreign


def test_withdrawal_survives_transaction_conflict(guest: SuspendRig) -> None:
    guest.facts.manner = IGNORES
    guest.facts.broken_in = True
    assert guest.suspend(SHORT) == -errno.ETIMEDOUT
    assert guest.node == b""


@pytest.mark.parametrize("when", ["before-resume", "before-suspend", "never"])
def test_late_suspend_is_resumed(guest: SuspendRig, when: str) -> None:
    guest.facts.manner = ANSWERS_ONLY
    assert guest.suspend(SHORT) == -errno.EINPROGRESS
    assert guest.late
    if when == "before-resume":
        guest.lib.fake_stop(SUSPEND)
    assert guest.resume() == (when == "before-resume"), "a late suspend is reported"
    assert guest.facts.resumes == (when == "before-resume")
    if when == "before-suspend":
        guest.lib.fake_stop(SUSPEND)
    guest.facts.manner = STOPS
    assert guest.suspend() == guest.resume() == 0
    assert not guest.late
    assert not guest.foreign


def test_suspend_after_query_failure_is_resumed(guest: SuspendRig) -> None:
    """The request is pending, and it is unknown whether the guest has acknowledged it."""
    guest.facts.manner = ANSWERS_ONLY
    guest.facts.unseen_at = 2
    assert guest.suspend() == -errno.ENOMEM
    assert guest.resume() == 0
    guest.lib.fake_stop(SUSPEND)
    assert guest.resume() == 1
    assert guest.facts.resumes == 1
    assert not guest.foreign


def test_only_final_harvest_uses_final_mode(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    assert guest.harvest(CLEAN)[0] == 0
    assert guest.facts.log_mode == 0
    assert guest.suspend() == 0
    assert guest.harvest(FINAL)[0] == 0
    assert guest.facts.log_mode == 1


@pytest.mark.parametrize("reason", [POWEROFF, REBOOT, CRASH])
def test_suspend_of_terminated_guest_fails(guest: SuspendRig, reason: int) -> None:
    guest.lib.fake_stop(reason)
    assert guest.suspend() == -errno.ESHUTDOWN


def test_domain_destroyed_while_suspended_is_not_resumed(guest: SuspendRig) -> None:
    assert guest.suspend() == 0
    guest.facts.gone = True
    guest.facts.flags = 0  # Xen refuses to resume it
    assert guest.resume() == guest.suspend() == -errno.ESHUTDOWN


def test_foreign_suspend_is_not_resumed(guest: SuspendRig) -> None:
    guest.ask(b"suspend")
    guest.lib.fake_stop(SUSPEND)
    assert guest.suspend() == -errno.EBUSY
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.foreign
    assert guest.facts.resumes == 0


def test_harvest_during_foreign_suspend_keeps_log(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    guest.lib.fake_dirty(3)
    guest.ask(b"suspend")
    guest.lib.fake_stop(SUSPEND)
    assert guest.harvest(CLEAN) == (-errno.EAGAIN, set())
    assert guest.foreign
    assert guest.resume() == -errno.ESHUTDOWN


@pytest.mark.parametrize("word", [b"poweroff", b"suspend"])
def test_pending_foreign_request_is_not_overwritten(guest: SuspendRig, word: bytes) -> None:
    guest.facts.manner = IGNORES
    guest.ask(word)
    assert guest.suspend() == -errno.EBUSY
    assert guest.node == word
    assert guest.resume() == 0


def test_foreign_request_during_own_request_takes_guest(guest: SuspendRig) -> None:
    """xl save writes between the request and its acknowledgement. The guest acknowledges both, and xl reads memory."""
    assert guest.suspend() == guest.resume() == 0
    guest.facts.interposed = b"suspend"
    assert guest.suspend() == 0
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.foreign
    assert guest.facts.resumes == 1


def test_resume_waits_for_watch_events_in_transit(guest: SuspendRig) -> None:
    """The events of both requests have arrived, but not that of the acknowledgement. xl's must not pass for it."""
    guest.facts.interposed = b"suspend"
    guest.facts.prompt = 2
    assert guest.suspend() == 0
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.foreign
    assert guest.facts.resumes == 0


def test_checkpoint_does_not_block_on_xenstored(guest: SuspendRig) -> None:
    """A separate thread reads control/shutdown."""
    for _ in range(5):
        assert guest.suspend() == guest.resume() == 0
    assert guest.facts.waited == 0


def test_suspend_for_earlier_foreign_request_is_not_resumed(guest: SuspendRig) -> None:
    """The guest has acknowledged xl's request. The engine's request follows, and must not be served later."""
    guest.ask(b"suspend")
    guest.ask(b"")  # the guest's answer
    guest.facts.manner = STOPS_UNANSWERED
    assert guest.suspend() == 0
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.foreign
    assert guest.node == b""


def test_foreign_request_during_checkpoint_takes_guest(guest: SuspendRig) -> None:
    assert guest.suspend() == 0
    guest.ask(b"suspend")
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.foreign
    assert guest.facts.resumes == 0
    assert guest.node == b""  # otherwise xl would wait for the acknowledgement


def test_guest_is_resumed_when_xenstored_dies_during_checkpoint(guest: SuspendRig) -> None:
    assert guest.suspend() == 0
    guest.facts.no_store = True
    assert guest.resume() < 0, "the engine has to know"
    assert guest.facts.resumes == 1


def test_poweroff_request_during_checkpoint_is_kept(guest: SuspendRig) -> None:
    assert guest.suspend() == 0
    guest.ask(b"poweroff")
    assert guest.resume() == 0
    assert not guest.foreign
    assert guest.node == b"poweroff"


@pytest.mark.parametrize("word", [b"poweroff", b"reboot"])
def test_guest_that_is_shutting_down_is_still_resumed(guest: SuspendRig, word: bytes) -> None:
    """The guest has acknowledged xl's request and is shutting down slowly. It finishes only if it is resumed."""
    assert guest.suspend() == guest.resume() == 0
    guest.ask(word)
    guest.ask(b"")  # the guest's answer
    assert guest.suspend() == guest.resume() == 0
    assert guest.suspend() == guest.resume() == 0
    assert not guest.foreign
    assert guest.facts.resumes == 3


def test_foreign_request_that_overwrote_own_is_not_withdrawn(guest: SuspendRig) -> None:
    """xl would take the empty node for an acknowledgement, and the engine's next suspend for its own."""
    guest.facts.manner = IGNORES
    guest.facts.interposed = b"suspend"
    assert guest.suspend(SHORT) == -errno.EBUSY
    assert guest.node == b"suspend"
    assert guest.foreign
    guest.facts.manner = STOPS
    assert guest.suspend() == -errno.EBUSY
    guest.resume()
    assert guest.facts.resumes == 0


def test_late_suspend_for_earlier_own_request_is_resumed(guest: SuspendRig) -> None:
    guest.facts.manner = ANSWERS_ONLY
    assert guest.suspend(SHORT) == -errno.EINPROGRESS
    guest.facts.manner = STOPS_UNANSWERED  # asked once more, it stops for the first request
    assert guest.suspend() == guest.resume() == 0
    assert not guest.foreign
    assert not guest.late
    assert guest.node == b""  # nor does it stop again
    assert guest.facts.resumes == 1


def test_foreign_request_to_late_guest_takes_guest(guest: SuspendRig) -> None:
    guest.facts.manner = ANSWERS_ONLY
    assert guest.suspend(SHORT) == -errno.EINPROGRESS
    guest.facts.manner = STOPS_UNANSWERED
    assert guest.suspend() == 0
    guest.ask(b"suspend")
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.foreign


@pytest.mark.parametrize("when", ["before-suspend", "in-suspend"])
def test_late_suspend_for_dead_engine_is_resumed(guest: SuspendRig, when: str) -> None:
    guest.inherit()
    if when == "before-suspend":
        guest.lib.fake_stop(SUSPEND)
    else:
        guest.facts.manner = STOPS_UNANSWERED
    assert guest.suspend() == guest.resume() == 0
    assert not guest.foreign
    assert not guest.late
    assert guest.facts.resumes == 1
    guest.lib.fake_stop(SUSPEND)  # a foreign suspend: the dead engine's request is no longer pending
    assert guest.suspend() == -errno.EBUSY


# -------------------------------------------------------------------- long suspends


def test_long_suspend_with_harvests_and_a_checkpoint_is_resumed_once(guest: SuspendRig) -> None:
    assert guest.begin_log() == guest.suspend() == 0
    for pfn, mode in enumerate((PEEK, CLEAN, CLEAN, FINAL, FINAL | CLEAN, PEEK, CLEAN), 1):
        guest.lib.fake_dirty(pfn)  # by a backend
        assert guest.suspend() == 0
        status, dirty = guest.harvest(mode)
        assert (status, pfn in dirty) == (0, True)
        assert guest.asked, "the supervisor would resume it"
    assert guest.resume() == 0
    assert (guest.facts.resumes, guest.facts.waited, guest.asked, guest.thefts) == (1, 0, 0, 0)


@pytest.mark.parametrize("mode", [PEEK, CLEAN])
def test_foreign_request_during_long_suspend_is_acknowledged_by_the_next_harvest(guest: SuspendRig, mode: int) -> None:
    """After 60 s xl would withdraw its request and exit. That resembles an acknowledgement, so nothing would resume."""
    assert guest.begin_log() == guest.suspend() == 0
    guest.ask(b"suspend")
    assert guest.harvest(mode) == (-errno.EAGAIN, set())
    assert (guest.foreign, guest.node, guest.asked) == (True, b"", 0)
    assert guest.resume() == -errno.ESHUTDOWN


@pytest.mark.parametrize("word", [b"poweroff", b"reboot"])
def test_shutdown_request_during_long_suspend_is_kept_for_the_guest(guest: SuspendRig, word: bytes) -> None:
    assert guest.begin_log() == guest.suspend() == 0
    guest.ask(word)
    assert guest.harvest(CLEAN)[0] == guest.suspend() == guest.harvest(FINAL)[0] == guest.resume() == 0
    assert (guest.foreign, guest.node, guest.facts.resumes) == (False, word, 1)


def test_late_suspend_that_the_engine_keeps_is_no_longer_reported(guest: SuspendRig) -> None:
    guest.inherit()
    guest.lib.fake_stop(SUSPEND)
    assert guest.lib.xen_suspend_state(guest.domain)
    assert guest.suspend() == 0
    assert not guest.lib.xen_suspend_state(guest.domain)


# -------------------------------------------------------------------- refusals


def test_refusal_ends_the_wait_and_can_be_retried(guest: SuspendRig) -> None:
    guest.facts.manner = REFUSES
    for _ in range(3):
        assert guest.suspend(HOUR) == -errno.ECANCELED
        assert guest.resume() == 0
    guest.facts.manner = STOPS
    assert guest.suspend() == guest.resume() == 0
    assert (guest.facts.resumes, guest.facts.mapped, guest.asked, guest.foreign) == (1, 0, 0, False)


def test_backpressure_ends_the_wait_and_leaves_the_suspend_pending(guest: SuspendRig) -> None:
    guest.facts.manner, writes_wait = FREEZES, guest.ffi.new("uint64_t *", 1)
    guest.lib.xen_domain_watch_writes(guest.domain, writes_wait)
    assert guest.suspend(HOUR) == -errno.EINPROGRESS
    guest.lib.fake_stop(SUSPEND)
    assert guest.resume() == 1


def test_refusal_is_detected_at_each_position_of_the_ring(guest: SuspendRig) -> None:
    guest.facts.manner = FREEZES
    for position in range(2**32 - 1024, 2**32):
        guest.facts.ring.produced = position
        assert guest.suspend(SHORT) == -errno.EINPROGRESS
        guest.lib.fake_guest_reads(b"memory/target")
        assert not guest.lib.xen_has_refused(guest.domain)
        guest.lib.fake_refuse()
        assert guest.lib.xen_has_refused(guest.domain)


def test_ring_that_is_unused_or_unreadable_shows_no_refusal_but_an_overwritten_one_does(guest: SuspendRig) -> None:
    assert not guest.lib.xen_has_refused(guest.domain), "the guest of the self-test does not use xenstore"
    for _ in range(100):
        guest.lib.fake_guest_reads(b"memory/target")
    assert guest.lib.xen_has_refused(guest.domain)
    guest.facts.fail_map = errno.ENOMEM
    assert not guest.lib.xen_has_refused(guest.domain)


def test_suspend_after_apparent_refusal_is_resumed(guest: SuspendRig) -> None:
    guest.facts.manner = REFUSES
    assert guest.suspend() == -errno.ECANCELED
    assert guest.asked > FREEZE, "also if the engine dies"
    guest.lib.fake_stop(SUSPEND)
    assert guest.resume() == 1


def test_request_repeated_during_a_freeze_is_withdrawn_and_the_first_is_resumed(guest: SuspendRig) -> None:
    guest.facts.manner = FREEZES
    assert guest.suspend(SHORT) == -errno.EINPROGRESS
    assert guest.suspend(SHORT) == guest.suspend(SHORT) == -errno.ETIMEDOUT
    guest.lib.fake_stop(SUSPEND)
    assert guest.resume() == 1
    assert not guest.facts.freezing


def test_foreign_request_between_refusal_and_retry_takes_guest(guest: SuspendRig) -> None:
    guest.facts.manner = REFUSES
    assert guest.suspend() == -errno.ECANCELED
    guest.ask(b"suspend")
    guest.ask(b"")  # the acknowledgement
    guest.facts.manner = STOPS_UNANSWERED
    assert guest.suspend() == 0
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.facts.resumes == 0


# -------------------------------------------------------------------- the suspend marker, for cleanup after a crash


def test_marker_is_set_until_resume(guest: SuspendRig) -> None:
    assert guest.asked == 0
    assert guest.suspend(HOUR) == 0
    assert guest.asked == HOUR
    assert guest.resume() == 0
    assert guest.asked == 0


def test_marker_is_cleared_by_withdrawal_but_kept_after_acknowledgement(guest: SuspendRig) -> None:
    guest.facts.manner = IGNORES
    assert guest.suspend(SHORT) == -errno.ETIMEDOUT
    assert guest.asked == 0
    guest.facts.manner = ANSWERS_ONLY
    assert guest.suspend(SHORT) == -errno.EINPROGRESS
    assert guest.asked > FREEZE, "the supervisor must poll for longer than the engine has waited"
    guest.facts.manner = IGNORES
    assert guest.suspend(SHORT) == -errno.ETIMEDOUT
    assert guest.asked > FREEZE, "the earlier request is still pending"


def test_marker_is_cleared_by_foreign_suspend(guest: SuspendRig) -> None:
    guest.facts.interposed = b"suspend"
    assert guest.suspend() == 0
    assert guest.resume() == -errno.ESHUTDOWN
    assert guest.asked == 0


@pytest.mark.parametrize("word", [b"poweroff", b"suspend"])
def test_marker_is_not_set_by_refused_suspend(guest: SuspendRig, word: bytes) -> None:
    guest.facts.manner = IGNORES
    guest.ask(word)
    assert guest.suspend() == -errno.EBUSY
    assert guest.asked == 0
    guest.lib.fake_stop(SUSPEND)
    assert guest.suspend() == -errno.EBUSY
    assert guest.asked == 0


# -------------------------------------------------------------------- the dirty log

CANARIES = {0, 256, 512, 768}


def test_idle_guest_has_only_canaries_dirty(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    seen = [guest.harvest() for _ in range(6)]
    assert {status for status, _ in seen} == {0}
    assert all(pages for _, pages in seen)
    assert set.union(*(pages for _, pages in seen)) == CANARIES


def test_canaries_avoid_pages_that_guest_writes(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    guest.harvest()
    for _ in range(5):
        for pfn in (0, 512, 768):
            guest.lib.fake_dirty(pfn)
        guest.harvest()
    assert guest.harvest() == (0, {256})


@pytest.mark.parametrize("theft", ["clean", "restart", "off"])
def test_foreign_use_of_log_is_detected(guest: SuspendRig, theft: str) -> None:
    assert guest.begin_log() == 0
    assert guest.harvest()[0] == 0
    if theft == "off":
        guest.facts.log_on = False
    else:
        guest.lib.fake_clean()  # a restarted log is clean, too
    assert guest.harvest()[0] < 0
    assert guest.thefts == 1


def test_pages_harvested_from_foreign_log_are_marked_again(guest: SuspendRig) -> None:
    """xl migrate restarts the log and reads it only after its first pass, so it would never send those pages."""
    assert guest.begin_log() == 0
    guest.lib.fake_clean()
    pages = {3, 130, 131, 700, guest.NR_PFNS - 2}
    for pfn in pages:
        guest.lib.fake_dirty(pfn)
    status, taken = guest.harvest()
    assert (status, taken) == (-errno.ESTALE, pages)
    left = {pfn for pfn in range(guest.NR_PFNS) if guest.facts.log[pfn // 64] >> pfn % 64 & 1}
    assert left >= pages
    assert guest.NR_PFNS - 1 not in left, "Xen refuses to mark the last one"


def test_write_to_one_canary_does_not_hide_theft(guest: SuspendRig) -> None:
    """Otherwise the other process would miss every page that becomes dirty from then on."""
    assert guest.begin_log() == 0
    guest.lib.fake_clean()
    guest.lib.fake_dirty(256)
    assert guest.harvest() == (-errno.ESTALE, {256})
    assert guest.thefts == 1


def test_ballooned_out_canary_is_no_theft(guest: SuspendRig) -> None:
    """The page is clean, and so is its replacement."""

    def forget(pfn: int) -> None:
        guest.facts.log[pfn // 64] &= ~(1 << pfn % 64)

    assert guest.begin_log() == 0
    guest.lib.fake_take(0)
    forget(0)
    assert guest.harvest() == (0, CANARIES - {0})
    assert guest.harvest()[0] == 0
    guest.lib.fake_request()  # the others are removed and added again before the harvest
    for pfn in CANARIES:
        forget(pfn)
    assert guest.harvest()[0] == 0
    assert guest.thefts == 0
    guest.lib.fake_clean()
    assert guest.harvest()[0] == -errno.ESTALE


def test_pages_from_suspect_log_are_marked_again_until_resolved(guest: SuspendRig) -> None:
    """xl migrate may start while the guest balloons, and the next canaries would hide that."""
    assert guest.begin_log() == 0
    guest.lib.fake_request()
    guest.lib.fake_clean()
    pages = {3, 4, 62, 63, 64, 700}
    for pfn in (*pages, guest.NR_PFNS - 1):
        guest.lib.fake_dirty(pfn)
    assert guest.harvest() == (0, pages | {guest.NR_PFNS - 1})
    assert guest.suspicions == 1
    for _ in range(2):
        assert guest.harvest()[1] - CANARIES == pages, "they went back, and no others"
    guest.lib.xen_log_resolve(guest.domain, guest.suspicions)
    assert guest.suspicions == 0
    guest.harvest()
    assert guest.harvest()[1] <= CANARIES
    assert guest.thefts == 0


def test_theft_of_a_kept_log_is_detected_although_all_canaries_have_become_hot(guest: SuspendRig) -> None:
    assert guest.begin_log() == guest.suspend() == 0
    guest.lib.fake_dirty(999)
    assert guest.harvest(FINAL)[0] == 0
    guest.lib.fake_clean()
    for pfn in CANARIES:
        guest.lib.fake_dirty(pfn)
    assert guest.harvest(FINAL)[0] == -errno.ESTALE


def test_earlier_ballooning_does_not_hide_theft_of_a_kept_log(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    guest.lib.fake_request()
    assert guest.harvest(PEEK)[0] == 0
    guest.lib.fake_clean()
    assert guest.harvest(PEEK)[0] == -errno.ESTALE


def test_log_is_left_unchanged_after_a_theft(guest: SuspendRig) -> None:
    """The failed checkpoint is followed by one that would clean the log of xl migrate."""
    assert guest.begin_log() == guest.suspend() == 0
    guest.lib.fake_clean()
    guest.lib.fake_dirty(3)
    foreign = list(guest.facts.log)
    for flags in (FINAL, FINAL | CLEAN, PEEK, CLEAN):
        assert guest.harvest(flags)[0] == -errno.ESTALE
        assert (list(guest.facts.log), guest.thefts) == (foreign, 1)


def test_suspicion_of_a_kept_log_is_counted_once(guest: SuspendRig) -> None:
    """Each one costs a scan of /proc."""
    assert guest.begin_log() == 0
    guest.lib.fake_request()
    guest.lib.fake_clean()
    assert [guest.harvest(PEEK)[0] for _ in range(3)] == [0] * 3
    assert (guest.suspicions, guest.thefts) == (1, 0)


@pytest.mark.parametrize("fault", [("fail_mark", errno.ENOMEM), ("short_log", 64)], ids=["mark", "read"])
def test_log_without_canaries_is_not_kept(guest: SuspendRig, fault: tuple[str, int]) -> None:
    assert guest.begin_log() == guest.suspend() == 0
    setattr(guest.facts, *fault)
    assert guest.harvest(CLEAN)[0] < 0
    guest.facts.fail_mark = 0
    assert guest.harvest(FINAL)[0] == 0
    guest.lib.fake_clean()
    assert guest.harvest(FINAL)[0] == -errno.ESTALE


def test_unpopulated_pfn_is_no_canary(guest: SuspendRig) -> None:
    """Xen marks nothing there; and up to 4.19.4 and 4.20.2 not even the page that comes in later."""
    assert guest.begin_log() == 0
    assert guest.harvest() == (0, CANARIES)
    guest.lib.fake_take(256)
    guest.harvest()
    assert guest.lib.fake_give(256, 1)
    assert guest.harvest() == (0, {0, 512})
    assert guest.thefts == 0


def test_peek_keeps_log_and_clean_clears_it(guest: SuspendRig) -> None:
    assert guest.harvest()[0] == -errno.EINVAL  # it is off
    assert guest.thefts == 0
    assert guest.begin_log() == 0
    assert guest.begin_log() == -errno.EINVAL
    guest.lib.fake_dirty(999)
    assert guest.harvest(PEEK) == guest.harvest(PEEK) == (0, {999} | CANARIES)
    assert guest.harvest(CLEAN) == (0, {999} | CANARIES)
    assert 999 not in guest.harvest(CLEAN)[1]


def test_final_harvest_keeps_log_unless_it_cleans(guest: SuspendRig) -> None:
    assert guest.begin_log() == guest.suspend() == 0
    guest.lib.fake_dirty(998)
    assert guest.harvest(FINAL) == (0, {998} | CANARIES)
    guest.lib.fake_dirty(999)
    assert guest.harvest(FINAL) == guest.harvest(FINAL | CLEAN) == (0, {998, 999} | CANARIES)
    assert guest.harvest(FINAL)[1] <= CANARIES


@pytest.mark.parametrize("error", [errno.EINTR, errno.EAGAIN, errno.EBUSY])
def test_interrupted_harvest_loses_nothing(guest: SuspendRig, error: int) -> None:
    assert guest.begin_log() == 0
    guest.lib.fake_dirty(5)
    guest.facts.fail_log = error
    assert guest.harvest() == (-errno.EAGAIN, set())
    assert guest.harvest() == (0, {5} | CANARIES)


def test_log_after_allocation_failure_is_unrecoverable(guest: SuspendRig) -> None:
    """Xen refuses to read it until it is restarted, and only a new attach can determine its owner then."""
    assert guest.begin_log() == 0
    guest.facts.fail_log = errno.ENOMEM
    assert guest.harvest()[0] == -errno.ENOTRECOVERABLE
    assert guest.facts.logs_ended == 0


def test_failed_log_start_leaves_log_disabled(guest: SuspendRig) -> None:
    """Every later engine would take an enabled log for that of another process."""
    guest.facts.fail_mark = errno.ENOMEM
    assert guest.begin_log() == -errno.ENOMEM
    guest.facts.fail_mark = 0
    assert guest.begin_log() == 0


def test_harvest_that_may_have_lost_pages_fails(guest: SuspendRig) -> None:
    assert guest.begin_log() == 0
    guest.facts.short_log = 64
    assert guest.harvest()[0] == -errno.EPROTO
    guest.facts.fail_mark = errno.EPERM
    assert guest.harvest()[0] == -errno.EPERM
    assert guest.harvest(nr_pfns=64)[0] == -errno.EINVAL
    assert guest.thefts == 0


# -------------------------------------------------------------------- records


def records(data: bytes) -> list[tuple[int, bytes]]:
    """The records of a libxc stream: type and body, padding checked."""
    found = []
    while data:
        kind, length = struct.unpack_from("<II", data)
        body, rest = data[8 : 8 + length], data[8 + length :]
        assert len(body) == length
        assert rest[: -length % 8] == bytes(-length % 8)
        found.append((kind, body))
        data = rest[-length % 8 :]
    return found


def test_context_has_tsc_registers_and_params(guest: SuspendRig) -> None:
    assert guest.suspend() == 0
    tail = guest.context()
    assert isinstance(tail, bytes)
    (tsc, context, params) = records(tail)
    assert tsc == (0x08, struct.pack("<IIQII", 1, 2400000, 0x1122334455667788, 3, 0))
    assert context == (0x09, b"\xc7" * 1003)  # the actual size
    assert params == (0x0A, struct.pack("<IIQQQQ", 2, 0, 1, 0xFEFFC, 17, 0xFEFFF))
    # The buffer must hold the maximum size that Xen reports (1008).
    assert [guest.context(capacity) for capacity in (8, 40, 1047, len(tail) - 1)] == [-errno.ENOSPC] * 4
    assert guest.context(len(tail)) == tail


def test_static_records_have_headers_and_cpu_policies(guest: SuspendRig) -> None:
    start = guest.static_records()
    assert isinstance(start, bytes)
    assert start[:24] == struct.pack(">QIIHHI", (1 << 64) - 1, 0x58454E46, 3, 0, 0, 0)
    assert start[24:40] == struct.pack("<IHHII", 2, 12, 0, 4, 17)
    assert records(start[40:]) == [
        (0x11, struct.pack("<6I", 1, 0xFFFFFFFF, 2, 3, 4, 5)),
        (0x12, struct.pack("<IIQ", 0xCE, 0, 1 << 31)),
        (0x10, b""),
    ]
    assert guest.static_records(len(start) - 1) == -errno.ENOSPC
