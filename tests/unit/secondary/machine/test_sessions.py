"""The secondary's state machine while the primary is reachable: sessions, epochs and the replica."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.fitness import FIT, NO_EVIDENCE, OK, UNKNOWN, Evidence
from checkpointd.util.problem import Problem
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCED,
    NOT_FENCED,
    RESTART,
    SECOND,
    UUID,
    committed,
    fail_write,
    feed,
    fencing,
    final,
    hello,
    in_standby,
    lost_because,
    machine,
    of_kind,
    reason_code,
    refused,
    state,
    store,
    timeout,
    win_claim,
)


def test_hello_stores_term_then_starts_sync() -> None:
    secondary = machine()
    assert secondary.handle(hello()) == [ev.AdoptTerm(1, 1)]
    assert state(secondary) is SecondaryState.WAITING  # nothing before the term is stored
    assert store(secondary) == [ev.BeginSession(1), ev.SendHelloAck(1, 0, None)]
    assert state(secondary) is SecondaryState.SYNCING


def test_hello_term_store_fails_is_refused() -> None:
    secondary = machine()
    secondary.handle(hello())
    out = fail_write(secondary)
    assert [type(step) for step in out] == [ev.SendRefused, ev.Alarm]
    assert state(secondary) is SecondaryState.WAITING
    assert of_kind(ev.SendHelloAck, feed(secondary, hello()))


def test_parts_are_acked_and_final_part_is_committed() -> None:
    secondary = machine()
    feed(secondary, hello())
    assert feed(secondary, ev.PartComplete(1, 1, 0, final=False)) == [ev.SendAck(1, 0, False)]
    assert feed(secondary, final(1, part=1)) == [ev.SendAck(1, 1, True), ev.Commit(1)]
    assert state(secondary) is SecondaryState.SYNCING
    assert feed(secondary, committed(1)) == []
    assert state(secondary) is SecondaryState.STANDBY
    assert secondary.committed == 1


def test_part_of_other_session_is_ignored() -> None:
    secondary = in_standby()
    assert feed(secondary, final(2, session=9)) == []
    assert secondary.pending == []


def test_resumed_session_receives_last_acked_epoch() -> None:
    secondary = in_standby(pending=True)
    assert feed(secondary, hello(resume=True)) == [ev.SendHelloAck(1, 2, 2)]


def test_hello_ack_uncommitted_acked_epoch_counts_as_replica() -> None:
    """Otherwise the next engine would release output that a failover rolls back."""
    secondary = machine()
    feed(secondary, hello(), final(1))
    assert secondary.committed is None
    assert ev.SendHelloAck(2, 0, 1) in feed(secondary, hello(session=2))


def test_exit_with_replica_needs_invalidation() -> None:
    secondary = machine()
    assert not secondary.needs_invalidation
    feed(secondary, hello())
    assert secondary.needs_invalidation, "the guest's output may wait for this copy"
    feed(secondary, timeout())
    assert not secondary.needs_invalidation, "the primary is unreachable, and nothing would be lost"
    secondary = in_standby()
    assert secondary.needs_invalidation
    feed(secondary, timeout())
    assert state(secondary) is SecondaryState.PEER_LOST
    assert secondary.needs_invalidation, "the replica may be the only copy"
    feed(secondary, ev.MessageReceived(1), ev.InvalidateReceived(1, "the secondary is ending"))
    assert not secondary.needs_invalidation


def test_exit_with_stale_replica_needs_no_invalidation() -> None:
    secondary = in_standby()
    feed(secondary, ev.EngineLostReceived(1, running=True, detail="killed", now_ns=0))
    assert secondary.needs_invalidation, "a new engine may come, or the host be lost"
    feed(secondary, ev.EngineLostReceived(1, running=True, detail="killed", now_ns=2 * RESTART))
    assert not secondary.needs_invalidation


def test_resumed_unknown_session_requires_resync() -> None:
    secondary = machine(Ownership(UUID, 1, next_epoch=50))
    out = feed(secondary, hello(resume=True))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(1, 0, None)]
    assert not of_kind(ev.SendResyncRequest, out)  # HELLO_ACK already implies it
    assert not secondary.accepts_epochs
    assert not of_kind(ev.SendAck, feed(secondary, final(50)))
    assert of_kind(ev.SendResyncRequest, feed(secondary, ev.QueryReceived(1)))
    assert of_kind(ev.SendAck, feed(secondary, hello(session=2), final(51, session=2)))


def test_resume_of_replaced_session_is_refused() -> None:
    secondary = in_standby()
    feed(secondary, hello(session=2))
    (refusal,) = feed(secondary, hello(session=1, resume=True))
    assert isinstance(refusal, ev.SendRefused)
    assert refusal.code == "busy"


def test_clone_with_live_session_is_refused() -> None:
    """Regardless of its term, and of other clones that connect concurrently."""
    secondary = in_standby()
    for term in (1, 3):
        copy = hello(session=5 + term, term=term, has_newer_data=True, same_guest=False, protected_from="192.0.2.1")
        other = replace(copy, session=9)
        assert feed(secondary, copy, other, ev.Tick(0, 0), ev.MessageReceived(1)) == []
        (refusal,) = feed(secondary, replace(copy, repeated=True))
        assert isinstance(refusal, ev.SendRefused)
        assert (refusal.session, refusal.code) == (copy.session, "busy")
        assert "192.0.2.1" in refusal.text
        assert of_kind(ev.SendAck, feed(secondary, final(term + 1)))
        assert state(secondary) is SecondaryState.STANDBY


def test_clone_never_replicated_is_refused_as_busy_not_term() -> None:
    secondary = machine(Ownership(UUID, 3))
    feed(secondary, hello(term=3), final(1), committed(1))
    copy = hello(session=5, protected_from="A", repeated=True)
    assert refused(feed(secondary, ev.Tick(0, 0), ev.MessageReceived(1), copy)) == ["busy"]


def test_old_guest_with_live_session_is_refused_by_term() -> None:
    """That code makes its host pause the old guest."""
    secondary = machine(Ownership(UUID, 3))
    feed(secondary, hello(term=3), final(1), committed(1))
    assert refused(feed(secondary, hello(session=5, protected_from="A", first_epoch=20))) == ["term"]


def test_rebooted_guest_is_accepted_immediately() -> None:
    """A host has one guest per UUID, so the new domain is the same guest. If it had to wait, a fence might stop it."""
    assert of_kind(ev.SendHelloAck, feed(in_standby(), hello(session=5, has_newer_data=True, same_guest=False)))


def test_restarted_guest_is_accepted_once_old_engine_is_gone() -> None:
    """The old engine has sent END, or has timed out since the new one's HELLO."""
    restarted = hello(session=5, has_newer_data=True, same_guest=False, protected_from="A")
    ended = in_standby()
    assert of_kind(ev.SendHelloAck, feed(ended, ev.EndReceived(1, EndReason.POWEROFF), restarted))
    killed = in_standby()
    late = ev.MessageReceived(1)  # sent before the new engine's HELLO, on another connection
    assert feed(killed, restarted, late, replace(restarted, repeated=True)) == []
    assert feed(killed, ev.Tick(SECOND, 0), replace(restarted, repeated=True)) == []
    assert of_kind(ev.SendHelloAck, feed(killed, timeout(), replace(restarted, repeated=True)))


def test_engine_awaiting_resync_keeps_session_against_clone() -> None:
    secondary = in_standby(pending=True)
    feed(secondary, committed(2, 77))
    copy = hello(session=5, protected_from="A", repeated=True)
    assert refused(feed(secondary, ev.Tick(0, 0), ev.MessageReceived(1), copy)) == ["busy"]
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(session=2)))


def test_new_engine_keeps_replica_until_first_commit() -> None:
    secondary = in_standby()
    feed(secondary, hello(session=2), ev.PartComplete(2, 2, 0, final=False))
    assert state(secondary) is SecondaryState.STANDBY
    feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, FENCED, 0))
    assert feed(secondary, win_claim) == [ev.StartGuest(1)]


def test_hello_of_resized_guest_drops_replica() -> None:
    secondary = in_standby()
    out = feed(secondary, hello(session=2, same_guest=False))
    assert of_kind(ev.DropReplica, out)
    assert state(secondary) is SecondaryState.SYNCING
    assert of_kind(ev.SendAck, feed(secondary, final(2, session=2)))


def test_hello_of_resized_guest_drops_uncommitted_first_epoch() -> None:
    secondary = machine()
    feed(secondary, hello(), final(1))
    assert of_kind(ev.DropReplica, feed(secondary, hello(session=2, same_guest=False)))
    assert feed(secondary, committed(1)) == []
    assert state(secondary) is SecondaryState.SYNCING


def test_failed_audit_invalidates_and_requests_resync() -> None:
    secondary = in_standby(pending=True)
    out = feed(secondary, committed(2, 77, 78))
    assert [type(step) for step in out] == [ev.DropReplica, ev.Alarm, ev.SendResyncRequest]
    assert feed(secondary, final(3)) == [out[2]]  # nothing of this session is acked any more
    assert feed(secondary, ev.QueryReceived(1)) == [out[2]]  # repeated, in case it was lost
    feed(secondary, hello(session=2), final(4, session=2), committed(4))
    assert state(secondary) is SecondaryState.STANDBY


def test_damaged_replica_is_invalidated_unless_only_copy() -> None:
    damage = Problem("disk-write-failed", "I/O error")
    out = feed(in_standby(), ev.ReplicaDamaged(damage))
    assert [type(step) for step in out] == [ev.DropReplica, ev.Alarm, ev.SendResyncRequest]
    secondary = fencing()
    assert feed(secondary, ev.ReplicaDamaged(damage)) == [ev.Alarm(damage)]
    assert feed(secondary, ev.ReplicaDamaged(Problem(damage.code, "The next check has another text."))) == []


@pytest.mark.parametrize("resource", ["storage", "state_directory", "client_network"])
def test_switchover_to_an_unfit_host_is_refused(resource: str) -> None:
    secondary, fault = in_standby(), Problem("local-io-error", "It has failed.")
    assert feed(secondary, ev.SwitchoverRequested(None)) == [ev.SendSwitchoverReply(None)]
    feed(secondary, ev.FitnessChanged(replace(NO_EVIDENCE, **{resource: Evidence.of(fault)}), NO_EVIDENCE))
    assert feed(secondary, ev.SwitchoverRequested(None)) == [ev.SendSwitchoverReply(fault)]


@pytest.mark.parametrize("acked", [False, True])
def test_abandoned_full_sync_is_dropped_unless_its_epoch_is_acked(acked: bool) -> None:
    secondary, week_ns = machine(), 7 * 24 * 3600 * SECOND
    feed(secondary, hello(), *[final(1)] * acked)
    assert not of_kind(ev.DropReplica, feed(secondary, timeout()))
    assert bool(of_kind(ev.DropReplica, feed(secondary, ev.Tick(week_ns, week_ns)))) is not acked


@pytest.mark.parametrize(
    ("event", "retain"),
    [
        (ev.InvalidateReceived(1, "its users waited"), True),
        (ev.DisksUnusable(1, "they hang", temporary=True), True),
        (ev.EndReceived(1, EndReason.POWEROFF), False),
        (ev.MemoryUnavailable(1, "no memory"), False),
        (ev.ReplicaDamaged(Problem("replica-memory-changed", "It has changed.")), False),
    ],
)
def test_dropped_replica_is_retained_if_it_is_sound_and_its_guest_continues(
    event: ev.SecondaryEvent, retain: bool
) -> None:
    secondary = in_standby()
    assert of_kind(ev.DropReplica, feed(secondary, event)) == [ev.DropReplica(retain)]
    assert secondary.committed is None


def test_invalidated_replica_is_never_promoted() -> None:
    secondary = in_standby(pending=True)
    out = feed(secondary, ev.InvalidateReceived(1, "stopped by its operator"))
    assert [type(step) for step in out] == [ev.DropReplica, ev.SendInvalidated]
    assert feed(secondary, committed(2), timeout(), timeout(100 * SECOND)) == []
    assert feed(secondary, ev.InvalidateReceived(1, "again")) == [ev.SendInvalidated()]
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(resume=True)))  # to repeat INVALIDATE
    assert feed(secondary, final(3)) == []
    assert state(secondary) is SecondaryState.INVALIDATED


def test_reboot_starts_new_session() -> None:
    secondary = in_standby()
    feed(secondary, ev.EndReceived(1, EndReason.REBOOT), hello(session=2), final(9, session=2))
    assert secondary.pending == [9]


def test_out_of_space_alarms_then_drops_replica() -> None:
    secondary = in_standby(pending=True)
    out = feed(secondary, ev.OutOfSpace(1, "full"))
    assert [type(step) for step in out] == [ev.Alarm, ev.InvalidateEpoch]
    assert state(secondary) is SecondaryState.SYNCING
    assert feed(secondary, committed(2)) == []  # of the dropped replica
    assert not of_kind(ev.ProbePeer, feed(secondary, timeout()))
    feed(secondary, final(3), committed(3))
    assert state(secondary) is SecondaryState.STANDBY


def test_malformed_frame_suspends_session_until_hello() -> None:
    secondary = in_standby()
    out = feed(secondary, ev.ProtocolFault(1, "length is 5"))
    assert [type(step) for step in out] == [ev.SuspendSession, ev.Alarm]
    assert feed(secondary, ev.ProtocolFault(1, "length is 5")) == []
    assert feed(secondary, final(2)) == []
    assert secondary.committed == 1
    feed(secondary, hello(resume=True))
    assert of_kind(ev.SendAck, feed(secondary, final(2)))


def test_hello_of_superseded_engine_is_ignored() -> None:
    """The HELLO was in flight when its engine died. Accepting it would end the live session and cause a fence."""
    secondary = in_standby()
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(3, first_epoch=20_001)))
    late = hello(2, first_epoch=10_001)
    assert feed(secondary, late) == []
    assert secondary.session.number == 3
    feed(secondary, timeout())
    assert of_kind(ev.SendHelloAck, feed(secondary, late)), "accepted once the later engine has timed out"


def test_sync_interrupted_is_cleared_by_next_message() -> None:
    secondary = machine()
    feed(secondary, hello(), timeout())
    assert reason_code(secondary) == "sync-interrupted"
    feed(secondary, ev.MessageReceived(1))
    assert reason_code(secondary) == "full-sync"
    assert of_kind(ev.Alarm, feed(secondary, timeout())), "another timeout alarms again"


def test_clone_on_other_machine_does_not_replace_only_copy() -> None:
    """The guest's host has just been lost, and the guest does not run here yet."""
    copy: dict[str, Any] = {"same_guest": False, "protected_from": "192.0.2.1", "other_machine": True}
    secondary = in_standby()
    feed(secondary, timeout())
    assert refused(feed(secondary, hello(session=2, **copy))) == ["busy"]
    feed(secondary, ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, NOT_FENCED, 0))
    assert lost_because(secondary) == "fence-failed"
    assert refused(feed(secondary, hello(session=2, **copy))) == ["busy"]
    assert secondary.committed == 1
    home = {**copy, "other_machine": False}
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(session=3, **home))), (
        "its own host is back, and has restarted the guest"
    )


def test_hello_ack_with_disks_waits_until_they_are_open() -> None:
    secondary = machine()
    assert not of_kind(ev.SendHelloAck, feed(secondary, hello(needs_setup=True)))
    assert feed(secondary, hello(needs_setup=True, repeated=True)) == [ev.SendNoReplica()]
    assert feed(secondary, ev.SessionOpened(9)) == []
    assert feed(secondary, ev.SessionOpened(1)) == [ev.SendHelloAck(1, 0, None)]
    assert feed(secondary, hello(resume=True, needs_setup=True)) == [ev.SendHelloAck(1, 0, None)]


@pytest.mark.parametrize("acked", [False, True])
def test_no_replica_is_reported_before_the_setup_unless_an_epoch_is_acked(acked: bool) -> None:
    secondary = machine()
    feed(secondary, hello(), *[final(1)] * acked)
    assert secondary.committed is None
    assert (ev.SendNoReplica() in feed(secondary, hello(session=2, needs_setup=True))) is not acked


def test_storage_stall_ends_session_only_if_it_blocks_and_refuses_next_hello() -> None:
    secondary = in_standby()
    assert feed(secondary, ev.StorageStalled(1, "hung", delays_ack=False)) == []
    assert refused(feed(secondary, ev.StorageStalled(1, "hung", delays_ack=True))) == ["storage"]
    assert refused(feed(secondary, hello(session=2, storage_stall="hung"))) == ["storage"]
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(session=2)))


@pytest.mark.parametrize("opened", [False, True])
@pytest.mark.parametrize("owner_storage", [OK, UNKNOWN])
def test_storage_stall_ends_a_session_whose_setup_it_blocks(owner_storage: Evidence, opened: bool) -> None:
    secondary = in_standby()
    feed(secondary, hello(session=2, needs_setup=True), *[ev.SessionOpened(2)] * opened)
    feed(secondary, ev.FitnessChanged(NO_EVIDENCE, replace(NO_EVIDENCE, storage=owner_storage)))
    codes = refused(feed(secondary, ev.StorageStalled(2, "hung", delays_ack=False)))
    ends = owner_storage.ok and not opened
    assert (codes, secondary.has_replica) == ((["storage"], False) if ends else ([], True))


def test_first_epoch_that_arrives_after_a_permitted_boot_is_not_acked() -> None:
    """A failover to that epoch would fence the booted guest, and revoke its replies."""
    secondary = machine()
    feed(secondary, hello(), timeout())
    assert state(secondary) is SecondaryState.SYNCING
    assert not of_kind(ev.SendAck, feed(secondary, ev.BootPermitted(Sender(ArbiterKind.PAIR, "key", 1)), final(1)))


NO_STATE_DIRECTORY = replace(FIT, state_directory=Evidence.of(Problem("state-directory-failed", "It is read-only.")))
NEW_ENGINE = hello(2, first_epoch=100, needs_setup=True, lossless=True)


def test_postponed_session_is_not_opened_for_the_fitness_of_the_previous_engine() -> None:
    secondary = in_standby()
    out = feed(secondary, ev.FitnessChanged(NO_STATE_DIRECTORY, FIT), NEW_ENGINE)
    assert out == [ev.BeginSession(2, postponed=True)]
    assert feed(secondary, NEW_ENGINE) == []
    assert feed(secondary, ev.FitnessChanged(NO_STATE_DIRECTORY, FIT), NEW_ENGINE) == [ev.BeginSession(2)]


@pytest.mark.parametrize("end", [ev.InvalidateReceived(2, "stopped"), ev.EndReceived(2, EndReason.POWEROFF)])
def test_postponed_session_that_has_ended_opens_no_disks(end: ev.SecondaryEvent) -> None:
    secondary = in_standby()
    feed(secondary, ev.FitnessChanged(NO_STATE_DIRECTORY, NO_EVIDENCE), NEW_ENGINE, end)
    assert feed(secondary, NEW_ENGINE) == [ev.SendHelloAck(2, 0, None)]
    assert not secondary.accepts_epochs
