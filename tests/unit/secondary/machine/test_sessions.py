"""The standby's state machine while its primary is heard: sessions, epochs, the replica that they make."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from checkpointd.ha.ownership import Ownership, Side
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.problem import Problem
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCED,
    NOT_FENCED,
    RESTART,
    SECOND,
    UUID,
    committed,
    fencing,
    final,
    hello,
    machine,
    of_kind,
    reason_code,
    refused,
    silence,
    standing_by,
    state,
    tell,
)


def test_a_session_begins_with_a_stored_term_and_syncs() -> None:
    standby = machine()
    assert standby.handle(hello()) == [ev.StoreTerm(1, Side.PEER, 1)]
    assert state(standby) is SecondaryState.WAITING  # nothing before the term is stored
    assert standby.handle(ev.TermStored(1, Side.PEER)) == [ev.BeginSession(1), ev.SendHelloAck(1, 0, None)]
    assert state(standby) is SecondaryState.SYNCING


def test_a_term_that_cannot_be_stored_is_not_welcomed() -> None:
    standby = machine()
    standby.handle(hello())
    out = standby.handle(ev.TermFailed("disk full", 0))
    assert [type(step) for step in out] == [ev.SendRefused, ev.Alarm]
    assert state(standby) is SecondaryState.WAITING
    assert of_kind(ev.SendHelloAck, tell(standby, hello()))


def test_parts_are_acked_and_the_final_one_is_committed() -> None:
    standby = machine()
    tell(standby, hello())
    assert tell(standby, ev.PartComplete(1, 1, 0, final=False)) == [ev.SendAck(1, 0, False)]
    assert tell(standby, final(1, part=1)) == [ev.SendAck(1, 1, True), ev.Commit(1)]
    assert state(standby) is SecondaryState.SYNCING
    assert tell(standby, committed(1)) == [ev.SendCommitted(1, 1000, 16)]
    assert state(standby) is SecondaryState.STANDBY
    assert standby.committed == 1


def test_a_part_of_another_session_changes_nothing() -> None:
    standby = standing_by()
    assert tell(standby, final(2, session=9)) == []
    assert standby.pending == []


def test_a_resumed_session_is_told_what_was_acked() -> None:
    standby = standing_by(pending=True)
    assert tell(standby, hello(resume=True)) == [ev.SendHelloAck(1, 2, 2)]


def test_an_epoch_that_is_acked_counts_as_a_replica_before_its_commit() -> None:
    """Told that there is none, the next engine would let output out that a failover takes back."""
    standby = machine()
    tell(standby, hello(), final(1))
    assert standby.committed is None
    assert ev.SendHelloAck(2, 0, 1) in tell(standby, hello(session=2))


def test_a_standby_ends_only_once_its_primary_has_let_the_replica_go() -> None:
    standby = machine()
    assert not standby.needs_invalidation
    tell(standby, hello())
    assert standby.needs_invalidation, "the guest's output may wait for this copy"
    tell(standby, silence())
    assert not standby.needs_invalidation, "nobody is there, and nothing would be lost"
    standby = standing_by()
    assert standby.needs_invalidation
    tell(standby, silence())
    assert state(standby) is SecondaryState.PROBING
    assert standby.needs_invalidation, "a silent host may be lost: then this replica is all there is"
    tell(standby, ev.MessageReceived(1), ev.InvalidateReceived(1, "the secondary is ending"))
    assert not standby.needs_invalidation


def test_a_replica_that_its_guest_has_outrun_keeps_no_standby_from_ending() -> None:
    standby = standing_by()
    tell(standby, ev.EngineLostReceived(1, released=True, detail="killed", now_ns=0))
    assert standby.needs_invalidation, "a new engine may come, or the host be lost"
    tell(standby, ev.EngineLostReceived(1, released=True, detail="killed", now_ns=2 * RESTART))
    assert not standby.needs_invalidation


def test_a_session_that_this_life_does_not_know_has_to_begin_anew() -> None:
    standby = machine(Ownership(UUID, 1, next_epoch=50))
    out = tell(standby, hello(resume=True))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(1, 0, None)]
    assert not of_kind(ev.SendResyncRequest, out)  # the welcome says it; nothing was retired
    assert not standby.accepts_epochs
    assert not of_kind(ev.SendAck, tell(standby, final(50)))
    assert of_kind(ev.SendResyncRequest, tell(standby, ev.QueryReceived(1)))
    assert of_kind(ev.SendAck, tell(standby, hello(session=2), final(51, session=2)))


def test_an_engine_that_was_replaced_is_refused() -> None:
    standby = standing_by()
    tell(standby, hello(session=2))
    (refusal,) = tell(standby, hello(session=1, resume=True))
    assert isinstance(refusal, ev.SendRefused)
    assert refusal.code == "busy"


def test_a_copy_of_a_guest_takes_nothing_from_an_engine_that_is_heard() -> None:
    """Whatever its term, and though other copies ask at the same time."""
    standby = standing_by()
    for term in (1, 3):
        copy = hello(session=5 + term, term=term, has_newer_data=True, same_guest=False, protected_from="192.0.2.1")
        other = replace(copy, session=9)
        assert tell(standby, copy, other, ev.Tick(0, 0), ev.MessageReceived(1)) == []
        (refusal,) = tell(standby, replace(copy, repeated=True))
        assert isinstance(refusal, ev.SendRefused)
        assert (refusal.session, refusal.code) == (copy.session, "busy")
        assert "192.0.2.1" in refusal.text
        assert of_kind(ev.SendAck, tell(standby, final(term + 1)))
        assert state(standby) is SecondaryState.STANDBY


def test_a_copy_that_was_never_replicated_is_not_told_to_forget_the_others_term() -> None:
    standby = machine(Ownership(UUID, 3))
    tell(standby, hello(term=3), final(1), committed(1))
    copy = hello(session=5, protected_from="A", repeated=True)
    assert refused(tell(standby, ev.Tick(0, 0), ev.MessageReceived(1), copy)) == ["busy"]


def test_the_guest_that_was_taken_over_is_told_so_though_another_is_protected() -> None:
    """The answer makes its host pause the old guest, which must stand still."""
    standby = machine(Ownership(UUID, 3))
    tell(standby, hello(term=3), final(1), committed(1))
    assert refused(tell(standby, hello(session=5, protected_from="A", first_epoch=20))) == ["term"]


def test_a_guest_that_rebooted_gets_in_at_once() -> None:
    """A host has only one guest of a UUID, so the new domain is the same guest. A fence might strike it if it had to
    wait.
    """
    assert of_kind(ev.SendHelloAck, tell(standing_by(), hello(session=5, has_newer_data=True, same_guest=False)))


def test_a_guest_that_was_started_anew_gets_in_once_its_old_engine_is_known_to_be_over() -> None:
    """Be it that the old one said END, or that nothing was heard of it since the new one asked."""
    anew = hello(session=5, has_newer_data=True, same_guest=False, protected_from="A")
    ended = standing_by()
    assert of_kind(ev.SendHelloAck, tell(ended, ev.EndReceived(1, EndReason.POWEROFF), anew))
    killed = standing_by()
    late = ev.MessageReceived(1)  # it had come before the first word of the new one, by another connection
    assert tell(killed, anew, late, replace(anew, repeated=True)) == []
    assert tell(killed, ev.Tick(SECOND, 0), replace(anew, repeated=True)) == []
    assert of_kind(ev.SendHelloAck, tell(killed, silence(), replace(anew, repeated=True)))


def test_an_engine_whose_replica_was_retired_has_its_place_until_it_begins_anew() -> None:
    standby = standing_by(pending=True)
    tell(standby, committed(2, 77))
    copy = hello(session=5, protected_from="A", repeated=True)
    assert refused(tell(standby, ev.Tick(0, 0), ev.MessageReceived(1), copy)) == ["busy"]
    assert of_kind(ev.SendHelloAck, tell(standby, hello(session=2)))


def test_a_new_engine_keeps_the_replica_until_its_first_epoch_is_whole() -> None:
    standby = standing_by()
    tell(standby, hello(session=2), ev.PartComplete(2, 2, 0, final=False))
    assert state(standby) is SecondaryState.STANDBY
    tell(standby, silence(), ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, FENCED, 0))
    assert tell(standby, ev.TermStored(2, Side.LOCAL)) == [ev.StartGuest(1)]


def test_a_guest_of_another_size_is_another_replica() -> None:
    standby = standing_by()
    out = tell(standby, hello(session=2, same_guest=False))
    assert of_kind(ev.DropReplica, out)
    assert state(standby) is SecondaryState.SYNCING
    assert of_kind(ev.SendAck, tell(standby, final(2, session=2)))


def test_nor_is_the_first_epoch_of_another_guest_whose_commit_is_under_way() -> None:
    standby = machine()
    tell(standby, hello(), final(1))
    assert of_kind(ev.DropReplica, tell(standby, hello(session=2, same_guest=False)))
    assert tell(standby, committed(1)) == []
    assert state(standby) is SecondaryState.SYNCING


def test_a_failed_audit_retires_the_replica_and_wants_a_full_copy() -> None:
    standby = standing_by(pending=True)
    out = tell(standby, committed(2, 77, 78))
    assert [type(step) for step in out] == [ev.DropReplica, ev.Alarm, ev.SendResyncRequest]
    assert tell(standby, final(3)) == [out[2]]  # nothing of this session is acked any more
    assert tell(standby, ev.QueryReceived(1)) == [out[2]]  # its loss on the way does not matter
    tell(standby, hello(session=2), final(4, session=2), committed(4))
    assert state(standby) is SecondaryState.STANDBY


def test_a_disk_that_loses_the_image_does_too_unless_that_is_all_there_is() -> None:
    damage = Problem("image-write-failed", "I/O error")
    out = tell(standing_by(), ev.ReplicaDamaged(damage))
    assert [type(step) for step in out] == [ev.DropReplica, ev.Alarm, ev.SendResyncRequest]
    assert tell(fencing(), ev.ReplicaDamaged(damage)) == [ev.Alarm(damage)]


def test_the_pages_of_a_retired_replica_stay_for_an_engine_that_begins_anew() -> None:
    standby = standing_by()
    out = tell(standby, ev.InvalidateReceived(1, "its users waited", keep_pages=True))
    assert out == [ev.DropReplica(keep_pages=True), ev.SendInvalidated()]
    assert standby.committed is None


def test_a_retired_replica_is_never_activated() -> None:
    standby = standing_by(pending=True)
    out = tell(standby, ev.InvalidateReceived(1, "stopped by its operator"))
    assert [type(step) for step in out] == [ev.DropReplica, ev.SendInvalidated]
    assert tell(standby, committed(2), silence(), silence(100 * SECOND)) == []
    assert tell(standby, ev.InvalidateReceived(1, "again")) == [ev.SendInvalidated()]
    assert of_kind(ev.SendHelloAck, tell(standby, hello(resume=True)))  # to say Retire once more
    assert tell(standby, final(3)) == []
    assert state(standby) is SecondaryState.INVALIDATED


def test_a_reboot_begins_protection_anew() -> None:
    standby = standing_by()
    tell(standby, ev.EndReceived(1, EndReason.REBOOT), hello(session=2), final(9, session=2))
    assert standby.pending == [9]


def test_memory_that_is_short_costs_the_old_replica_and_says_so_first() -> None:
    standby = standing_by(pending=True)
    out = tell(standby, ev.OutOfSpace(1, "full"))
    assert [type(step) for step in out] == [ev.Alarm, ev.DropReplica]
    assert state(standby) is SecondaryState.SYNCING
    assert tell(standby, committed(2)) == []  # of the replica that is given up
    assert not of_kind(ev.ProbePeer, tell(standby, silence()))
    tell(standby, final(3), committed(3))
    assert state(standby) is SecondaryState.STANDBY


def test_a_malformed_frame_suspends_the_session_until_its_next_hello() -> None:
    standby = standing_by()
    out = tell(standby, ev.ProtocolFault(1, "length is 5"))
    assert [type(step) for step in out] == [ev.SuspendSession, ev.Alarm]
    assert tell(standby, ev.ProtocolFault(1, "length is 5")) == []
    assert tell(standby, final(2)) == []
    assert standby.committed == 1
    tell(standby, hello(resume=True))
    assert of_kind(ev.SendAck, tell(standby, final(2)))


def test_a_hello_of_an_engine_that_another_has_followed_is_left_alone() -> None:
    """The HELLO was on its way when its engine died. If it counted, the living engine's session would end, and its
    guest would be fenced.
    """
    standby = standing_by()
    assert of_kind(ev.SendHelloAck, tell(standby, hello(3, first_epoch=20_001)))
    late = hello(2, first_epoch=10_001)
    assert tell(standby, late) == []
    assert standby.session.number == 3
    tell(standby, silence())
    assert of_kind(ev.SendHelloAck, tell(standby, late)), "but if nobody else is heard, it is the one that there is"


def test_a_silence_in_the_first_copy_is_over_with_the_next_word() -> None:
    standby = machine()
    tell(standby, hello(), silence())
    assert reason_code(standby) == "sync-interrupted"
    tell(standby, ev.MessageReceived(1))
    assert reason_code(standby) == "full-sync"
    assert of_kind(ev.Alarm, tell(standby, silence())), "another silence is news"


def test_a_copy_on_another_machine_does_not_cost_the_replica_of_a_guest_whose_host_is_silent() -> None:
    """The guest's host has just been lost, and the guest does not run here yet."""
    copy: dict[str, Any] = {"same_guest": False, "protected_from": "192.0.2.1", "other_machine": True}
    standby = standing_by()
    tell(standby, silence())
    assert refused(tell(standby, hello(session=2, **copy))) == ["busy"]
    tell(standby, ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, NOT_FENCED, 0))
    assert state(standby) is SecondaryState.FAILED
    assert refused(tell(standby, hello(session=2, **copy))) == ["busy"]
    assert standby.committed == 1
    home = {**copy, "other_machine": False}
    assert of_kind(ev.SendHelloAck, tell(standby, hello(session=3, **home))), "its own host is back, and has begun anew"
