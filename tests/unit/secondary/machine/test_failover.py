"""The secondary's state machine from the peer timeout to a running guest."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import HostProbe
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership
from checkpointd.ha.standby import problems
from checkpointd.ha.standby.old_guest import MAX_UNREACHABLE_NS
from checkpointd.ha.standby.pair import proves_reboot
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.wire.messages import Hello, StartRequest
from checkpointd.wire.server import Peer
from tests.support.rigs.secondary_machine import (
    CLAIM,
    DEAD,
    ENGINE_GONE,
    FENCED,
    NOT_FENCED,
    OVERRIDE,
    POLICY,
    RESTART,
    SECOND,
    STUCK,
    UUID,
    active,
    claimed,
    claiming,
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
    promoting,
    reason_code,
    refused,
    state,
    store,
    timeout,
    win_claim,
)


def test_failover_after_timeout_runs_each_step_in_order() -> None:
    secondary = in_standby()
    assert feed(secondary, ev.Tick(0, 0)) == []
    assert feed(secondary, timeout()) == [ev.ProbePeer(1)]
    assert feed(secondary, timeout()) == []
    assert feed(secondary, ev.ProbeDone(1, DEAD, 0)) == [ev.FencePeer(2)]
    assert feed(secondary, ev.FenceDone(2, FENCED, 0)) == [CLAIM]
    assert feed(secondary, win_claim) == [ev.StartGuest(1)]
    assert state(secondary) is SecondaryState.PROMOTING
    feed(secondary, ev.GuestStarted(7))
    assert state(secondary) is SecondaryState.ACTIVE


@pytest.mark.parametrize(
    "view",
    [
        DEAD,
        STUCK,
        HostProbe(alive=None, engine_attached=None, detail=""),
        HostProbe(alive=True, engine_attached=None, detail=""),
    ],
)
def test_probe_any_other_result_fences(view: HostProbe) -> None:
    secondary = in_standby()
    feed(secondary, timeout())
    assert feed(secondary, ev.ProbeDone(1, view, 0)) == [ev.FencePeer(2)]


def test_timeout_while_syncing_never_fails_over() -> None:
    secondary = machine()
    feed(secondary, hello(), ev.PartComplete(1, 1, 0, final=False))
    (alarm,) = feed(secondary, timeout())
    assert isinstance(alarm, ev.Alarm)
    assert feed(secondary, timeout(100 * SECOND)) == []  # one alarm only
    assert state(secondary) is SecondaryState.SYNCING


def test_planted_failover_waits_for_acked_epochs() -> None:
    """Epoch 2 is acked, so nothing is fenced or started before it is committed."""
    secondary = in_standby(pending=True)
    feed(secondary, timeout())
    assert feed(secondary, ev.ProbeDone(1, DEAD, 0)) == []
    assert of_kind(ev.FencePeer, feed(secondary, committed(2))) == [ev.FencePeer(2)]
    feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert feed(secondary, win_claim) == [ev.StartGuest(2)]


def test_planted_complete_unacked_epoch_is_not_promoted() -> None:
    secondary = fencing()
    assert feed(secondary, final(2)) == []  # deferred: no ack during a fence
    out = feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert not of_kind(ev.SendAck, out)
    assert not of_kind(ev.Commit, out)
    assert feed(secondary, win_claim) == [ev.StartGuest(1)]


def test_failover_last_audit_fails_is_not_promoted() -> None:
    secondary = in_standby(pending=True)
    feed(secondary, timeout(), ev.ProbeDone(1, DEAD, 0))
    out = feed(secondary, committed(2, 77))
    assert not of_kind(ev.FencePeer, out)
    assert state(secondary) is SecondaryState.INVALIDATED
    assert feed(secondary, timeout(), timeout(100 * SECOND)) == []


def test_probe_finds_engine_lost_waits_for_restart_timeout() -> None:
    secondary = in_standby()
    feed(secondary, timeout(), ev.ProbeDone(1, ENGINE_GONE, 5 * SECOND))
    assert state(secondary) is SecondaryState.ENGINE_LOST
    assert feed(secondary, timeout(6 * SECOND)) == [ev.ProbePeer(2)]
    assert feed(secondary, ev.ProbeDone(2, ENGINE_GONE, 6 * SECOND)) == []
    assert feed(secondary, timeout(15 * SECOND)) == [ev.FencePeer(3)]


def test_engine_lost_host_dies_fences_immediately() -> None:
    secondary = in_standby()
    feed(secondary, timeout(), ev.ProbeDone(1, ENGINE_GONE, 0), timeout(SECOND))
    assert feed(secondary, ev.ProbeDone(2, DEAD, SECOND)) == [ev.FencePeer(3)]


def test_engine_lost_restarted_engine_keeps_replica() -> None:
    secondary = in_standby()
    feed(secondary, timeout(), ev.ProbeDone(1, ENGINE_GONE, 0))
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(session=2)))
    assert state(secondary) is SecondaryState.STANDBY
    assert secondary.committed == 1


@pytest.mark.parametrize("event", [ev.MessageReceived(1), hello(resume=True)])
def test_primary_returns_before_fence_cancels_failover(event: ev.SecondaryEvent) -> None:
    secondary = in_standby()
    feed(secondary, timeout(), event)
    assert state(secondary) is SecondaryState.STANDBY
    assert feed(secondary, ev.ProbeDone(1, DEAD, 0)) == []  # of the cancelled failover
    assert state(secondary) is SecondaryState.STANDBY


def test_primary_returns_during_fence_is_answered_after_it() -> None:
    secondary = fencing()
    assert feed(secondary, hello(resume=True)) == [ev.CancelFence()]
    out = feed(secondary, ev.FenceDone(2, FENCED, 0))
    assert [step.code for step in out if isinstance(step, ev.SendRefused)] == ["active"]

    secondary = fencing()
    assert feed(secondary, final(2), hello(resume=True)) == [ev.CancelFence()]
    out = feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert of_kind(ev.SendAck, out) == [ev.SendAck(2, 0, True)]
    assert of_kind(ev.SendHelloAck, out)
    assert state(secondary) is SecondaryState.STANDBY


def test_epoch_aborted_during_fence_is_not_acked() -> None:
    secondary = fencing()
    feed(secondary, final(2), ev.EpochAborted(), final(3))
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert of_kind(ev.SendAck, feed(secondary, ev.MessageReceived(1))) == [ev.SendAck(3, 0, True)]


def test_failed_fence_alarms_once_and_is_retried_while_unreachable() -> None:
    secondary = fencing()
    (alarm,) = feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert alarm == ev.Alarm(problems.not_fenced("it does not answer"))
    assert lost_because(secondary) == "fence-failed"
    assert feed(secondary, timeout(RETRY_NS - 1)) == []
    assert feed(secondary, ev.Tick(RETRY_NS, 0)) == []
    assert feed(secondary, timeout(RETRY_NS)) == [ev.FencePeer(3)]
    assert feed(secondary, ev.FenceDone(3, NOT_FENCED, RETRY_NS)) == []  # the same: no second alarm
    assert feed(secondary, ev.MessageReceived(1)) == [ev.ClearFailoverRecord()], "it was not stopped"
    assert state(secondary) is SecondaryState.STANDBY


def test_failed_fence_same_cause_after_commit_alarms_again() -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0), ev.MessageReceived(1), final(2), committed(2))
    feed(secondary, timeout(), ev.ProbeDone(3, DEAD, 0))
    assert of_kind(ev.Alarm, feed(secondary, ev.FenceDone(4, NOT_FENCED, 0)))


def test_start_request_proves_a_reboot_only_from_the_sessions_host_for_a_guest_with_disks() -> None:
    info = DomainInfo(UUID, 4, "web", 8, 8, "xen", HostIdentity("boot/container", 0, 0), disks={"xvda": 1 << 20})
    primary, first = Peer(b"key", b"engine", "192.0.2.1"), Hello(1, 1, info, 1, bytes(32), b"", 1, resume=False)
    session = primary, replace(first, generations=("a", "b"))
    sender, request = replace(primary, route=b"gate"), StartRequest(UUID, ("a", "b"), machine="next boot")
    cases = {
        "reboot": (request, sender, session),
        "no session": (request, sender, None),
        "another machine at the same address": (request, replace(sender, key=b"other"), session),
        "a clone at another address": (request, replace(sender, address="192.0.2.9"), session),
        "the same boot, outside the container": (replace(request, machine="boot"), sender, session),
        "no domain is being started": (replace(request, machine=""), sender, session),
        "delayed since an earlier boot": (replace(request, generations=("a",)), sender, session),
        "standalone since": (replace(request, generations=("a", "b", "forced-c")), sender, session),
        "no generations": (replace(request, generations=()), sender, (primary, first)),
        "may have migrated": (request, sender, (primary, replace(session[1], info=replace(info, disks={})))),
    }
    assert [name for name, case in cases.items() if proves_reboot(*case)] == ["reboot"]


def test_reboot_of_the_peer_replaces_the_next_fence() -> None:
    secondary = fencing()
    assert feed(secondary, ev.PeerRebooted()) == []
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert not of_kind(ev.FencePeer, feed(secondary, timeout(RETRY_NS)))
    assert state(secondary) is SecondaryState.CLAIMING


def test_reboot_of_the_peer_promotes_no_stale_replica() -> None:
    secondary, later = fencing(), MAX_UNREACHABLE_NS + 2 * SECOND
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0), ev.PeerRebooted(), ev.Tick(later, later))
    assert lost_because(secondary) == "replica-stale"


@pytest.mark.parametrize("message", [hello(2), ev.MessageReceived(1)])
def test_reboot_of_the_peer_that_a_message_contradicts_replaces_no_fence(message: ev.SecondaryEvent) -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0), ev.PeerRebooted(), message, timeout(), ev.ProbeDone(3, DEAD, 0))
    feed(secondary, ev.FenceDone(4, NOT_FENCED, 0))
    assert feed(secondary, timeout(RETRY_NS)) == [ev.FencePeer(5)]


def test_reboot_of_the_peer_that_a_neighbour_contradicts_replaces_no_fence() -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0), ev.PeerRebooted(), ev.Tick(0, 2 * SECOND, neighbours_ns=0))
    assert state(secondary) is SecondaryState.ENGINE_LOST
    feed(secondary, ev.ProbeDone(3, DEAD, 0), ev.FenceDone(4, NOT_FENCED, 0))
    assert feed(secondary, timeout(RETRY_NS)) == [ev.FencePeer(5)]


def test_reboot_of_the_peer_during_a_working_session_replaces_no_fence() -> None:
    secondary = in_standby()
    feed(secondary, ev.PeerRebooted(), timeout(), ev.ProbeDone(1, DEAD, 0), ev.FenceDone(2, NOT_FENCED, 0))
    assert feed(secondary, timeout(RETRY_NS)) == [ev.FencePeer(3)]


def test_reboot_of_the_peer_does_not_replace_the_first_fence() -> None:
    secondary = in_standby()
    assert of_kind(ev.FencePeer, feed(secondary, timeout(), ev.PeerRebooted(), ev.ProbeDone(1, DEAD, 0)))


def test_fence_after_long_partition_requires_override() -> None:
    """A partition also cut the path to the fence device. The primary may have run throughout."""
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert feed(secondary, ev.Tick(MAX_UNREACHABLE_NS, MAX_UNREACHABLE_NS)) == [ev.FencePeer(3)]
    feed(secondary, ev.FenceDone(3, NOT_FENCED, MAX_UNREACHABLE_NS))
    later = MAX_UNREACHABLE_NS + 2 * SECOND
    assert feed(secondary, ev.Tick(later, later)) == [ev.Alarm(problems.replica_stale(1, MAX_UNREACHABLE_NS))]
    feed(secondary, ev.MessageReceived(1))
    assert state(secondary) is SecondaryState.STANDBY


def test_fence_result_of_earlier_attempt_is_ignored() -> None:
    secondary = fencing()
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0), timeout(RETRY_NS))
    assert feed(secondary, ev.FenceDone(2, FENCED, 0)) == []
    assert secondary.held


@pytest.mark.parametrize(
    "message", [ev.MessageReceived(1), ev.EngineLostReceived(1, False, "", 0), hello(resume=True), hello(2)], ids=repr
)
def test_message_during_fence_cancels_it_and_voids_override(message: ev.SecondaryEvent) -> None:
    secondary = fencing()
    assert feed(secondary, OVERRIDE, message) == [ev.CancelFence()]
    assert not secondary.overridden


def test_hello_of_third_host_during_fence_does_not_cancel_it() -> None:
    assert feed(fencing(), hello(2, other_machine=True, protected_from="elsewhere")) == []


def test_override_replaces_fence_only_after_its_failure_and_a_further_timeout() -> None:
    """A punctual tick proves that no heartbeat is unread."""
    secondary = in_standby()
    assert feed(secondary, OVERRIDE, timeout(), OVERRIDE, ev.ProbeDone(1, DEAD, 0)) == [ev.FencePeer(2)]
    assert feed(secondary, OVERRIDE, timeout()) == []
    assert not of_kind(ev.StoreClaim, feed(secondary, ev.FenceDone(2, NOT_FENCED, 0)))
    (claim,) = feed(secondary, timeout())
    assert isinstance(claim, ev.StoreClaim)
    assert "an operator confirmed" in claim.proof


def test_record_lost_after_claim_is_claimed_again() -> None:
    secondary = claimed()
    assert secondary.writing is not None
    assert feed(secondary, ev.RecordStored(secondary.writing, Ownership(UUID))) == [CLAIM]


def test_failed_claim_term_or_start_is_retried_without_fencing() -> None:
    secondary = claiming()
    for code in ("claim-failed", "term-not-stored"):
        write = secondary.writing
        assert of_kind(ev.Alarm, fail_write(secondary))
        assert reason_code(secondary) == code
        assert feed(secondary, ev.Tick(RETRY_NS - 1, 0)) == []
        assert feed(secondary, ev.Tick(RETRY_NS, 0)) == [write]
        out = store(secondary)
    assert out == [ev.StartGuest(1)]
    feed(secondary, ev.StartFailed("address in use", 0))
    assert state(secondary) is SecondaryState.FAILED
    assert feed(secondary, ev.Tick(RETRY_NS, 0)) == [ev.StartGuest(1)]
    assert feed(secondary, ev.GuestStarted(7)) == [ev.ClearFailoverRecord()]
    assert state(secondary) is SecondaryState.ACTIVE


def test_only_copy_from_fence_until_guest_runs() -> None:
    """The start may fail for a long time. If the daemon exited meanwhile, the only copy would be lost."""
    secondary = in_standby()
    assert not secondary.has_only_copy
    feed(secondary, timeout())
    assert not secondary.has_only_copy, "its host may be up"
    feed(secondary, ev.ProbeDone(1, DEAD, 0))
    assert secondary.has_only_copy, "it is being stopped"
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert secondary.has_only_copy, "it is unreachable, though not fenced"
    assert "`checkpointd failover" in str(secondary.exit_delay)
    feed(secondary, ev.MessageReceived(1))
    assert not secondary.has_only_copy, "it is reachable"
    feed(secondary, timeout(), ev.ProbeDone(3, DEAD, 0), ev.FenceDone(4, FENCED, 0))
    assert secondary.has_only_copy
    feed(secondary, fail_write)
    assert (state(secondary), secondary.has_only_copy) == (SecondaryState.CLAIMING, True)
    feed(secondary, ev.Tick(RETRY_NS, 0), win_claim)
    feed(secondary, ev.StartFailed("no memory", RETRY_NS))
    assert (state(secondary), secondary.has_only_copy) == (SecondaryState.FAILED, True)
    feed(secondary, ev.Tick(2 * RETRY_NS, 0), ev.GuestStarted(7))
    assert not secondary.has_only_copy


@pytest.mark.parametrize("make", [claiming, claimed, promoting, active])
def test_old_primary_after_fence_is_refused(make: Callable[[], SecondaryMachine]) -> None:
    secondary = make()
    assert refused(feed(secondary, hello(resume=True)))
    assert refused(feed(secondary, hello(session=5)))
    assert refused(feed(secondary, ev.MessageReceived(1))) == ["active"]
    assert refused(feed(secondary, ev.InvalidateReceived(1, "stop"))) == ["active"]
    assert refused(feed(secondary, ev.EndReceived(1, EndReason.DESTROYED))) == ["active"]
    assert feed(secondary, final(2)) == []


def test_active_accepts_only_higher_term_and_only_without_local_guest() -> None:
    secondary = active()
    assert refused(feed(secondary, hello(session=5, term=2))) == ["active"]
    assert refused(feed(secondary, hello(session=5, term=3, guest_here=True))) == ["active"]
    out = feed(secondary, hello(session=5, term=3))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(5, 0, None)]
    assert state(secondary) is SecondaryState.SYNCING
    assert secondary.committed is None


def test_active_guest_migrated_back_is_accepted_in_later_term() -> None:
    secondary = active()
    for term in (1, 2):
        assert refused(feed(secondary, hello(session=5, term=term, has_newer_data=True))) == ["returned"]
    here = hello(session=5, has_newer_data=True, guest_here=True)
    assert refused(feed(secondary, here)) == ["term"]
    assert refused(feed(secondary, hello(session=5))) == ["term"], "the domain that was fenced"
    assert state(secondary) is SecondaryState.ACTIVE
    out = feed(secondary, hello(session=6, term=3, has_newer_data=True))
    assert of_kind(ev.SendHelloAck, out) == [ev.SendHelloAck(6, 0, None)]


def test_higher_term_invalidates_replica_without_fencing() -> None:
    """The guest's output was released in that term, so the replica here is obsolete."""
    secondary = in_standby()
    feed(secondary, timeout())
    assert secondary.handle(hello(session=2, term=2)) == [ev.AdoptTerm(2, 2)]
    assert secondary.handle(ev.ProbeDone(1, DEAD, 0)) == [], "no fence for the old one meanwhile"
    feed(secondary, hello(first_epoch=2))  # from the old engine; only the last HELLO is kept
    (dropped, refusal) = store(secondary)
    assert isinstance(dropped, ev.DropReplica)
    assert refused([refusal]) == ["term"]
    assert feed(secondary, timeout(100 * SECOND)) == []
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(session=2, term=2))) == [ev.SendHelloAck(2, 0, None)]
    assert state(secondary) is SecondaryState.SYNCING


def test_hello_with_lost_records_is_not_refused_as_old_guest() -> None:
    """The code `term` would pause the guest, which may be the only copy."""
    secondary = machine(Ownership(UUID, 3, next_epoch=20_001))
    assert refused(feed(secondary, hello(has_newer_data=True))) == ["returned"]
    assert refused(feed(secondary, hello(has_newer_data=False))) == ["term"], "its data is superseded"
    assert refused(feed(secondary, hello(has_newer_data=True, resume=True))) == ["term"]


def test_higher_term_store_fails_fence_proceeds() -> None:
    secondary = in_standby()
    feed(secondary, timeout())
    secondary.handle(hello(session=2, term=2))
    secondary.handle(ev.ProbeDone(1, DEAD, 0))
    out = fail_write(secondary)
    assert refused(out) == ["state"]
    assert of_kind(ev.FencePeer, out) == [ev.FencePeer(2)]


def test_restart_after_failover_refuses_old_terms() -> None:
    secondary = machine(Ownership(UUID, 2, next_epoch=9, promoted=True))
    assert state(secondary) is SecondaryState.ACTIVE
    assert refused(feed(secondary, hello(term=1))) == ["term"]
    assert refused(feed(secondary, hello(term=2))) == ["active"]
    assert feed(secondary, timeout(100 * SECOND)) == []


# ---------------------------------------------------------------- interrupted everywhere


def test_crash_at_each_failover_step_leaves_at_most_one_guest(tmp_path: Path) -> None:
    """Run from HELLO to a running guest, crash after each instruction, and restart both daemons. The old primary
    continues only if it was neither fenced nor superseded. The new process starts only what it has committed itself.
    """
    crashes = 0
    for crash_at in range(1, 100):
        records = OwnershipStore(tmp_path / str(crash_at))
        failover_log = FailoverLog(records)
        done = run_scenario(records, failover_log, crash_at)
        record, note = records.load(UUID), failover_log.load(UUID)
        if len(done) < crash_at:
            break
        crashes += 1
        started = any(isinstance(step, ev.StartGuest) for step in done)
        assert record.promoted or not started
        again = SecondaryMachine(POLICY, record)
        fenced = any(isinstance(step, ev.FencePeer) for step in done)
        finished = isinstance(done[-1], ev.ClearFailoverRecord)
        assert (note is None) == (finished or not fenced)
        assert again.state is not SecondaryState.WAITING or not fenced, "an interrupted failover must be visible"
        after_timeout = feed(again, timeout(), timeout(100 * SECOND))
        assert not of_kind(ev.StartGuest, after_timeout)
        assert not of_kind(ev.FencePeer, after_timeout)
        out = feed(again, hello(resume=True, guest_here=started))
        if record.promoted:
            assert refused(out) == ["term"]
        elif record.has_claim:
            assert refused(out) == ["active"]
        else:
            assert of_kind(ev.SendHelloAck, out)
            assert not of_kind(ev.SendAck, feed(again, final(3)))
            assert not of_kind(ev.ProbePeer, feed(again, timeout(200 * SECOND)))
    assert crashes == 13  # one for each instruction of the scenario


def run_scenario(records: OwnershipStore, failover_log: FailoverLog, crash_at: int) -> list[ev.Instruction]:
    """Run the scenario with a real store. Return the instructions executed before the crash."""
    secondary = SecondaryMachine(POLICY, records.load(UUID))
    done: list[ev.Instruction] = []
    events: list[ev.SecondaryEvent] = [hello(), final(1), final(2), timeout()]
    while events:
        for step in secondary.handle(events.pop(0)):
            answer = perform(step, failover_log)
            done.append(step)
            if len(done) == crash_at:
                return done
            if answer is not None:
                events.insert(0, answer)
    assert state(secondary) is SecondaryState.ACTIVE
    return done


def perform(step: ev.Instruction, failover_log: FailoverLog) -> ev.SecondaryEvent | None:
    match step:
        case ev.AdoptTerm() | ev.StoreClaim() | ev.AdoptRecord():
            return ev.RecordStored(step, failover_log.records.update(UUID, lambda old: step.apply(old, "boot")))
        case ev.Commit(epoch):
            return committed(epoch)
        case ev.ProbePeer(attempt):
            return ev.ProbeDone(attempt, DEAD, 0)
        case ev.FencePeer(attempt):
            failover_log.begin(FailoverRecord(UUID, "g", "192.0.2.1", 2, 2, FailoverPhase.RESTORING, "boot"))
            return ev.FenceDone(attempt, FENCED, 0)
        case ev.StartGuest():
            return ev.GuestStarted(7)
        case ev.ClearFailoverRecord():
            failover_log.clear(UUID)
    return None


def seen(secondary: SecondaryMachine, at: int, *, here: bool) -> SecondaryState:
    feed(secondary, ev.GuestPolled(here, at * SECOND))
    return state(secondary)


def test_promoted_guest_missing_becomes_ended() -> None:
    secondary = active()
    assert seen(secondary, 100, here=False) is SecondaryState.ACTIVE  # it may reboot
    assert seen(secondary, 103, here=True) is SecondaryState.ACTIVE
    assert seen(secondary, 104, here=False) is SecondaryState.ACTIVE
    assert seen(secondary, 108, here=False) is SecondaryState.ACTIVE
    assert seen(secondary, 109, here=False) is SecondaryState.ENDED
    assert reason_code(secondary) == "promoted-guest-gone"
    assert seen(secondary, 500, here=True) is SecondaryState.ACTIVE


@pytest.mark.parametrize("here", [True, False])
def test_restart_first_poll_decides_between_active_and_ended(here: bool) -> None:
    secondary = machine(Ownership(UUID, 2, next_epoch=20, promoted=True))
    assert seen(secondary, 1000, here=here) is (SecondaryState.ACTIVE if here else SecondaryState.ENDED)


def test_ended_still_refuses_old_primary() -> None:
    """The old guest is still obsolete. A new one in a later term is accepted."""
    secondary = active()
    seen(secondary, 1, here=False)
    assert seen(secondary, 9, here=False) is SecondaryState.ENDED
    assert refused(feed(secondary, ev.MessageReceived(1))) == ["active"]
    assert refused(feed(secondary, ev.EngineLostReceived(1, True, "", 0))) == ["active"]
    assert refused(feed(secondary, hello(session=5, term=1))) == ["term"]
    assert refused(feed(secondary, hello(session=5, term=2, has_newer_data=True))) == ["returned"]
    assert feed(secondary, timeout(100 * SECOND)) == []
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(session=6, term=3)))
    assert state(secondary) is SecondaryState.SYNCING


def test_poll_before_promotion_is_ignored() -> None:
    secondary = in_standby()
    assert seen(secondary, 1000, here=False) is SecondaryState.STANDBY


def test_late_commit_does_not_hide_stale_replica() -> None:
    """The epoch was acked after its engine was lost, and the fence waits for the commit."""
    secondary = in_standby()
    feed(secondary, ev.Tick(SECOND, SECOND), ev.ProbeDone(1, ENGINE_GONE, SECOND), final(2))
    now = 2 * SECOND + 2 * RESTART
    feed(secondary, ev.Tick(now, now, neighbours_ns=now))  # neighbours are reachable, so the guest may be running
    feed(secondary, ev.Tick(now + RESTART, now + RESTART))
    assert not of_kind(ev.FencePeer, feed(secondary, committed(2)))
    assert lost_because(secondary) == "replica-stale"
