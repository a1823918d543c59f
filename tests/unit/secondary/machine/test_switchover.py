"""HANDOVER in the state machine of a pair's secondary, and the replies to it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha import takeover
from checkpointd.ha.handovers import StoredHandover, superseded_domain
from checkpointd.ha.ownership import (
    Copy,
    FailoverPhase,
    FailoverRecord,
    Lineage,
    Ownership,
    VolumeContent,
    VolumeRecord,
)
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.secondary.machine import SecondaryMachine, SecondaryState, handover
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.takeover import TICK_COUNTED_NS
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.fitness import NO_EVIDENCE, Evidence, Fitness
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import HandoverOutcome
from tests.support.rigs.secondary_machine import (
    NOT_FENCED,
    POLICY,
    RESTART,
    UUID,
    ahead_ns,
    committed,
    fail_write,
    feed,
    fencing,
    final,
    hello,
    in_standby,
    of_kind,
    reason_code,
    state,
    store,
    win_claim,
)

HANDOVER = ev.HandoverReceived(term=1, epoch=1, in_session=True)
STORAGE_FAILS = ev.FitnessChanged(Fitness(Evidence.of(Problem("storage-stalled", "It hangs."))), NO_EVIDENCE)


def outcome(secondary: SecondaryMachine, epoch: int = 1) -> HandoverOutcome | None:
    reply = handover.from_machine(secondary, 1, epoch)
    return reply.outcome if reply else None


def recorded_outcome(record: Ownership, *, guest_here: bool | None = False) -> HandoverOutcome | None:
    reply = handover.from_record(record, 1, guest_here=guest_here)
    return reply.outcome if reply else None


def start_failed() -> SecondaryMachine:
    secondary = in_standby()
    feed(secondary, HANDOVER, win_claim, ev.StartFailed("no memory", 0))
    assert state(secondary) is SecondaryState.FAILED
    return secondary


def test_handover_promotes_without_a_fence_and_is_running_only_after_the_start() -> None:
    secondary = in_standby()
    assert feed(secondary, HANDOVER) == [ev.StoreClaim(1, 1, 2, handover=True, proof="its primary has handed it over")]
    assert feed(secondary, HANDOVER) == []
    assert feed(secondary, win_claim) == [ev.StartGuest(1)]
    assert outcome(secondary) is HandoverOutcome.PENDING
    feed(secondary, ev.GuestStarted(7))
    assert outcome(secondary) is HandoverOutcome.RUNNING


@pytest.mark.parametrize("audit_fails", [False, True])
def test_handover_waits_for_the_commit_and_audit_of_its_epoch(audit_fails: bool) -> None:
    secondary = in_standby(pending=True)
    assert feed(secondary, replace(HANDOVER, epoch=2), ev.MessageReceived(1)) == []
    steps = feed(secondary, committed(2, *[7] * audit_fails))
    assert bool(of_kind(ev.StoreClaim, steps)) != audit_fails
    assert outcome(secondary, 2) is (None if audit_fails else HandoverOutcome.PENDING)


@pytest.mark.parametrize("event", [replace(HANDOVER, epoch=2), replace(HANDOVER, in_session=False)], ids=repr)
def test_handover_of_another_epoch_or_session_changes_nothing(event: ev.HandoverReceived) -> None:
    secondary = in_standby()
    assert feed(secondary, event) == []
    assert state(secondary) is SecondaryState.STANDBY


def test_handover_does_not_apply_to_a_later_replica_with_the_same_epoch() -> None:
    """A reinstalled host numbers its epochs from 1 again. A claim would start a second copy of its running guest."""
    secondary = in_standby()
    feed(secondary, HANDOVER, win_claim, ev.GuestStarted(7))
    feed(secondary, hello(2, term=3), final(1, session=2), committed(1))
    assert state(secondary) is SecondaryState.STANDBY


def test_handover_promotes_a_replica_whose_engine_was_lost_for_long() -> None:
    secondary = in_standby()
    feed(secondary, *(ev.EngineLostReceived(1, True, "killed", now) for now in (0, 5 * RESTART)))
    assert ahead_ns(secondary)
    assert of_kind(ev.StoreClaim, feed(secondary, HANDOVER))


def test_handover_during_a_fence_takes_effect_after_the_fence_has_failed() -> None:
    secondary = fencing()
    assert feed(secondary, HANDOVER) == []
    assert outcome(secondary) is HandoverOutcome.PENDING
    assert of_kind(ev.StoreClaim, feed(secondary, ev.FenceDone(2, NOT_FENCED, 0), HANDOVER))


def test_failed_start_is_relinquished_and_not_retried_meanwhile() -> None:
    secondary = start_failed()
    assert feed(secondary, HANDOVER) == [ev.CancelPromotion(1, 1)]
    assert feed(secondary, ev.Tick(RESTART, 0)) == []
    assert outcome(secondary) is HandoverOutcome.PENDING
    assert of_kind(ev.DropReplica, store(secondary))
    assert outcome(secondary) is None
    assert recorded_outcome(secondary.record) is HandoverOutcome.PENDING
    assert feed(secondary, hello(2, term=3)) == []
    store(secondary)
    assert recorded_outcome(secondary.record) is HandoverOutcome.DECLINED
    assert (secondary.term, reason_code(secondary)) == (3, "relinquished")


def test_unsynced_cancellation_is_completed_without_the_primary() -> None:
    secondary = start_failed()
    feed(secondary, HANDOVER)
    failed = ev.RecordFailed(ev.CancelPromotion(1, 1), "I/O error", 0, secondary.record.promotion_cancelled())
    assert of_kind(ev.DropReplica, feed(secondary, failed))
    feed(secondary, fail_write, ev.Tick(RESTART, 0), store)
    assert recorded_outcome(secondary.record) is HandoverOutcome.DECLINED


def test_restart_after_cancellation_completes_the_relinquish() -> None:
    secondary = SecondaryMachine(POLICY, start_failed().record.promotion_cancelled())
    feed(secondary, ev.Tick(0, 0), store)
    assert recorded_outcome(secondary.record) is HandoverOutcome.DECLINED


@pytest.mark.parametrize("replaced", [False, True])
def test_failed_claim_is_declined_unless_it_has_replaced_the_record(replaced: bool) -> None:
    secondary = in_standby()
    (claim,) = feed(secondary, HANDOVER)
    assert isinstance(claim, ev.StoreClaim)
    record = claim.apply(secondary.record, "boot") if replaced else secondary.record.outdated()
    (cancel,) = feed(secondary, fail_write, HANDOVER)
    assert isinstance(cancel, ev.CancelPromotion)
    retry = feed(secondary, ev.RecordStored(cancel, cancel.apply(record, "boot")), ev.Tick(RESTART, 0))
    assert retry == [ev.AdoptRecord(1, record.claim_record())] * replaced
    expected = HandoverOutcome.PENDING if replaced else HandoverOutcome.DECLINED
    assert (outcome(secondary) or recorded_outcome(record)) is expected


def test_handover_is_declined_if_the_commit_of_its_epoch_waits_for_failed_storage() -> None:
    secondary, last = in_standby(pending=True), replace(HANDOVER, epoch=2)
    feed(secondary, last, STORAGE_FAILS)
    assert outcome(secondary, 2) is HandoverOutcome.PENDING
    assert of_kind(ev.DropReplica, feed(secondary, last))
    assert outcome(secondary, 2) is None


def test_claim_that_is_stored_before_its_cancellation_is_relinquished_in_the_next_term() -> None:
    secondary = in_standby()
    (claim,) = of_kind(ev.StoreClaim, feed(secondary, HANDOVER))
    assert isinstance(claim, ev.StoreClaim)
    cancel = ev.CancelPromotion(1, 1, interrupts=True)
    assert cancel in feed(secondary, STORAGE_FAILS, HANDOVER)
    claimed = claim.apply(secondary.record, "boot")
    assert feed(secondary, ev.RecordStored(claim, claimed)) == []
    assert ev.StartGuest(1) in feed(secondary, ev.RecordStored(cancel, cancel.apply(claimed, "boot")), store)
    assert outcome(secondary) is HandoverOutcome.PENDING
    assert cancel in feed(secondary, HANDOVER)


def test_slow_start_is_cancelled_only_at_its_limit_and_may_still_succeed() -> None:
    secondary, limit = in_standby(), takeover.ATTEMPT_LIMIT
    feed(secondary, HANDOVER, win_claim)
    ticks = [ev.Tick(now, 0) for now in (0, *range(limit, 2 * limit, TICK_COUNTED_NS))]  # after a stall
    assert feed(secondary, *ticks[:-1], HANDOVER) == []
    cancel = ev.CancelPromotion(1, 1, interrupts=True)
    assert cancel in feed(secondary, ticks[-1], HANDOVER)
    feed(secondary, ev.GuestStarted(7), ev.RecordStored(cancel, replace(secondary.record, failover=None)))
    assert outcome(secondary) is HandoverOutcome.RUNNING


def test_guest_that_may_have_run_is_started_again_and_never_declined() -> None:
    secondary = start_failed()
    record, cancel = secondary.record, ev.CancelPromotion(1, 1)
    assert record.failover is not None
    ran = replace(record, failover=replace(record.failover, phase=FailoverPhase.FINISHED))
    assert feed(secondary, HANDOVER, ev.RecordStored(cancel, cancel.apply(ran, "boot")), HANDOVER) == []
    assert outcome(secondary) is HandoverOutcome.PENDING
    assert feed(secondary, ev.Tick(RESTART, 0)) == [ev.StartGuest(1)]


def test_restarted_secondary_with_a_stored_term_is_pending_until_it_has_relinquished() -> None:
    failover = FailoverRecord(UUID, "web", "192.0.2.1", 2, 1, FailoverPhase.RESTORING, "", handover=True)
    secondary = SecondaryMachine(POLICY, Ownership(UUID, 2, promoted=True, failover=failover))
    repeated = replace(HANDOVER, in_session=False)
    assert feed(secondary, ev.Tick(0, 0), repeated) == []
    assert outcome(secondary) is HandoverOutcome.PENDING
    assert feed(secondary, ev.StartFailed("the epoch is lost", 0), repeated) == [ev.CancelPromotion(1, 1)]


@pytest.mark.parametrize(
    ("term", "copy", "guest_here", "expected"),
    [
        (1, Copy.STALE, False, HandoverOutcome.DECLINED),  # restarted before the term was stored
        (2, Copy.STALE, False, HandoverOutcome.DECLINED),  # discarded by an operator
        (1, Copy.STALE, None, HandoverOutcome.PENDING),  # the hypervisor does not respond
        (3, Copy.CURRENT, False, HandoverOutcome.PENDING),  # `failover --force` has promoted the disks
        (3, Copy.CURRENT, True, HandoverOutcome.RUNNING),  # and the guest was booted
        (0, Copy.CURRENT, False, HandoverOutcome.PENDING),  # the record was lost
        (0, Copy.CURRENT, True, HandoverOutcome.PENDING),
        (1, Copy.UNKNOWN, False, HandoverOutcome.PENDING),  # the record was restored from a backup
    ],
)
def test_reply_from_the_record_needs_proof(
    term: int, copy: Copy, guest_here: bool | None, expected: HandoverOutcome
) -> None:
    assert recorded_outcome(Ownership(UUID, term, copy=copy), guest_here=guest_here) is expected


def test_stale_copy_that_may_have_run_is_not_declined_until_discarded() -> None:
    replica = VolumeRecord("/dev/vg/web", "LVM-1", VolumeContent.REPLICA, "xvda")
    assigned = VolumeRecord("/dev/vg/web", "LVM-2", VolumeContent.UNKNOWN)

    def won(record: Ownership) -> Ownership:
        claimed = record.claimed(record.term, 1, proof="it was handed over", handover=True)
        return claimed.adopted(claimed.claim_record())

    def relinquished(record: Ownership) -> Ownership:
        return record.promotion_cancelled().adopted(record.relinquish_record())

    standby = Ownership(UUID, 1).standing_by("alpha", Lineage(("a",)), [replica])
    assert recorded_outcome(standby) is recorded_outcome(relinquished(won(standby))) is HandoverOutcome.DECLINED
    ran = replace(won(standby), failover=None)
    moved_on = ran.superseded()
    standby_of_third = moved_on.in_term(3).standing_by("gamma", Lineage((*ran.generations, "c")), [replica])
    for record in (
        moved_on,
        standby_of_third,
        relinquished(won(standby_of_third)),
        ran.outdated().with_volumes([assigned]),  # `disk assign` of a replacement
        Ownership(UUID).outdated().with_volumes([assigned]),  # the same after a loss of the record
    ):
        assert recorded_outcome(record) is HandoverOutcome.PENDING, record
        assert recorded_outcome(record.discarded()) is HandoverOutcome.DECLINED


def test_handover_is_superseded_only_by_a_copy_that_has_taken_over() -> None:
    stored = StoredHandover("domain", ("a", "b"), 1)
    standby = Ownership(UUID, 1).standing_by("alpha", Lineage(stored.generations), [])
    claimed = standby.claimed(1, 1, proof="it was handed over", handover=True)
    won = claimed.adopted(claimed.claim_record())
    owner = Ownership(UUID, 1, generations=stored.generations, domain=stored.domain)
    assert superseded_domain(stored, owner, won.generations) == "domain"
    assert superseded_domain(None, owner, won.generations) == ""
    assert superseded_domain(stored, owner.standalone(3, inherit=True), won.generations) == ""
    relinquished = won.promotion_cancelled().adopted(won.relinquish_record())
    for record in (standby, claimed, relinquished, won.with_unrelated_history(), won.restored()):
        assert superseded_domain(stored, owner, record.generations) == "", record


def test_handover_after_the_loss_of_the_copy_to_promote_ends_the_replica() -> None:
    secondary = in_standby()
    secondary.handle(ev.OutputMatched(secondary.session.number or 0, 1, 1, 1))
    secondary.handle(ev.SecondaryVmEnded("It has crashed."))
    secondary.handle(HANDOVER)
    assert (secondary.state, outcome(secondary)) == (SecondaryState.INVALIDATED, None)


def test_handover_replaces_the_fence_only_if_the_next_engine_repeats_it() -> None:
    secondary, last = in_standby(pending=True), replace(HANDOVER, epoch=2)
    assert not of_kind(ev.StoreClaim, feed(secondary, last, replace(hello(), session=2, first_epoch=9), committed(2)))
    assert of_kind(ev.StoreClaim, feed(secondary, last))


REFUSED_HELLO = hello(7, awaits_storage=True, has_disks=True)
DISKS_HANDOVER = ev.HandoverReceived(1, 5, in_session=False, session=7, position=4)


@pytest.mark.parametrize(
    ("before", "claims"),
    [
        ([REFUSED_HELLO], True),
        ([], False),
        ([REFUSED_HELLO, replace(REFUSED_HELLO, session=8)], False),
        ([REFUSED_HELLO, replace(DISKS_HANDOVER, position=None)], False),
        ([DISKS_HANDOVER, REFUSED_HELLO], False),
        ([REFUSED_HELLO, ev.BootPermitted(Sender(ArbiterKind.PAIR, "", 1)), REFUSED_HELLO], False),
    ],
    ids=["refused", "not-refused", "later-session", "declined", "declined-before-its-hello", "boot-permitted"],
)
def test_disks_are_claimed_only_for_the_refused_session_of_an_owner_that_cannot_have_continued(
    before: list[ev.SecondaryEvent], claims: bool
) -> None:
    secondary = SecondaryMachine(POLICY, Ownership(UUID, 1))
    assert bool(of_kind(ev.StoreClaim, feed(secondary, *before, DISKS_HANDOVER))) == claims
