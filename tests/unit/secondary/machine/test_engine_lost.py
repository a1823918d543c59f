"""The secondary's state machine when the engine is lost while its host may be up."""

from __future__ import annotations

from fractions import Fraction

import pytest

from checkpointd.ha.fencing.base import HostProbe
from checkpointd.ha.standby.problems import FENCE_WITHHELD, replica_stale
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import RETRY_NS, SecondaryMachine, SecondaryState, translation
from checkpointd.secondary.machine import events as ev
from checkpointd.wire.messages import EngineLost, GuestCondition
from tests.support.rigs.secondary_machine import (
    CLAIM,
    FENCED,
    NOT_FENCED,
    OVERRIDE,
    RESTART,
    SECOND,
    ahead_ns,
    committed,
    feed,
    final,
    hello,
    in_standby,
    lost_because,
    machine,
    pair,
    state,
    timeout,
    win_claim,
)

UNSEEN = HostProbe(alive=None, engine_attached=None, detail="it cannot be probed")
LOST_ACK = ev.SendEngineLostAck()


def report(now: int = 0, session: int = 1, *, running: bool = False) -> ev.EngineLostReceived:
    return ev.EngineLostReceived(session, running, "killed", now)


def tick(now: int) -> ev.Tick:
    """A tick within the peer timeout."""
    return ev.Tick(now, 0)


def syncing() -> SecondaryMachine:
    secondary = machine()
    feed(secondary, hello())
    assert state(secondary) is SecondaryState.SYNCING
    return secondary


def lost(now: int = 0) -> SecondaryMachine:
    secondary = in_standby()
    out = feed(secondary, report(now))
    assert [type(step) for step in out] == [ev.SendEngineLostAck, ev.Alarm]
    assert state(secondary) is SecondaryState.ENGINE_LOST
    return secondary


def fencing_after_the_limit() -> SecondaryMachine:
    secondary = lost()
    out = feed(secondary, tick(RESTART))
    assert out == [ev.FencePeer(1)]
    return secondary


def test_engine_lost_report_needs_no_timeout_and_alarms_once() -> None:
    secondary = lost()
    assert "killed" in str(secondary.reason)
    assert feed(secondary, report(SECOND)) == [LOST_ACK]
    assert state(secondary) is SecondaryState.ENGINE_LOST


def test_engine_lost_report_that_overtakes_last_heartbeat_takes_effect_when_repeated() -> None:
    secondary = lost()
    feed(secondary, ev.MessageReceived(1), report(SECOND))
    assert state(secondary) is SecondaryState.ENGINE_LOST
    assert feed(secondary, tick(SECOND + RESTART)) == [ev.FencePeer(1)]


def test_engine_lost_stalled_guest_is_fenced_after_restart_timeout() -> None:
    secondary = lost()
    for now in range(0, RESTART, SECOND):
        assert feed(secondary, report(now)) == [LOST_ACK]
        assert feed(secondary, tick(now)) == []
    assert feed(secondary, tick(RESTART)) == [ev.FencePeer(1)]
    feed(secondary, ev.FenceDone(1, FENCED, RESTART), win_claim)
    (refused, *_) = feed(secondary, report(RESTART))
    assert isinstance(refused, ev.SendRefused)
    assert refused.code == "active"
    assert "fenced the old guest and has not started the new one yet" in refused.text
    feed(secondary, ev.GuestStarted(7))
    assert isinstance(feed(secondary, report(RESTART))[0], ev.SendRefused)


def test_engine_lost_running_guest_is_never_fenced() -> None:
    secondary = in_standby()
    for now in range(0, 5 * RESTART, SECOND):
        feed(secondary, report(now, running=True))
        assert feed(secondary, tick(now)) == []
    assert state(secondary) is SecondaryState.ENGINE_LOST


def test_restart_timeout_starts_when_guest_stalls() -> None:
    secondary = in_standby()
    feed(secondary, report(0, running=True), report(RESTART, running=True), report(RESTART + SECOND))
    assert feed(secondary, tick(RESTART + SECOND)) == []
    assert feed(secondary, tick(2 * RESTART)) == [ev.FencePeer(1)]


def test_engine_lost_running_guest_unreachable_host_is_fenced() -> None:
    secondary = in_standby()
    feed(secondary, report(0, running=True))
    assert feed(secondary, timeout(SECOND)) == [ev.ProbePeer(1)]
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, SECOND)) == [ev.FencePeer(2)]


def test_stale_replica_requires_override() -> None:
    """The failover waits until an operator confirms that the primary's host is powered off."""
    secondary = in_standby()
    for now in (0, RESTART + SECOND):
        feed(secondary, report(now, running=True))
    ran_until = RESTART + SECOND
    feed(secondary, timeout(ran_until + SECOND))
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, ran_until + SECOND)) == [ev.Alarm(replica_stale(1, ran_until))]
    assert secondary.can_force
    assert feed(secondary, timeout(ran_until + SECOND + RETRY_NS)) == []
    feed(secondary, report(2 * ran_until, running=True))
    assert state(secondary) is SecondaryState.ENGINE_LOST
    feed(secondary, ev.EndReceived(1, EndReason.DESTROYED))
    assert state(secondary) is SecondaryState.INVALIDATED, "no fence has destroyed it"


def lossless_standby() -> SecondaryMachine:
    secondary = machine()
    feed(secondary, hello(lossless=True), final(1), committed(1))
    return secondary


def lose_host(secondary: SecondaryMachine, now: int) -> list[ev.Instruction]:
    feed(secondary, timeout(now))
    return feed(secondary, ev.ProbeDone(pair(secondary).attempt, UNSEEN, now))


@pytest.mark.parametrize("contact", ["supervisor", "new engine"])
def test_replica_does_not_become_stale_while_the_output_is_blocked(contact: str) -> None:
    secondary = lossless_standby()
    feed(secondary, report(0, running=True))
    if contact == "new engine":
        feed(secondary, hello(session=2, first_epoch=10_001, lossless=True))
    for now in range(SECOND, 5 * RESTART, SECOND):
        feed(secondary, *[report(now, running=True)] * (contact == "supervisor"), tick(now))
    assert lose_host(secondary, 5 * RESTART) == [ev.FencePeer(2)]
    assert CLAIM in feed(secondary, ev.FenceDone(2, FENCED, 5 * RESTART))


@pytest.mark.parametrize(
    ("first", "gap", "second"), [(True, 2 * RESTART, True), (False, SECOND, True), (True, SECOND, False)]
)
def test_replica_becomes_stale_after_a_gap_or_with_an_unsafe_engine(first: bool, gap: int, second: bool) -> None:
    secondary = machine()
    feed(secondary, hello(lossless=first), final(1), committed(1), report(0, running=True))
    feed(secondary, hello(session=2, first_epoch=10_001, lossless=second))
    feed(secondary, *map(tick, range(gap, 5 * RESTART, SECOND)))
    lose_host(secondary, 5 * RESTART)
    assert lost_because(secondary) == "replica-stale"


@pytest.mark.parametrize("contact", ["supervisor", "new engine"])
def test_replica_becomes_stale_once_the_supervisor_has_reported_open_output(contact: str) -> None:
    secondary = lossless_standby()
    lost = EngineLost("", GuestCondition.RUNNING, "killed", output_open=True)
    feed(secondary, report(0, running=True), translation.contact_event(lost, 1, SECOND))
    if contact == "new engine":
        feed(secondary, hello(session=2, first_epoch=10_001, lossless=True))
    for now in range(SECOND, 5 * RESTART, SECOND):
        feed(secondary, *[report(now, running=True)] * (contact == "supervisor"), tick(now))
    assert ev.FencePeer(2) not in lose_host(secondary, 5 * RESTART)
    assert lost_because(secondary) == "replica-stale"


def test_supervisor_that_returns_after_a_gap_proves_that_the_output_has_stayed_blocked() -> None:
    secondary = lossless_standby()
    feed(secondary, report(0, running=True), report(3 * RESTART, running=True))
    assert lose_host(secondary, 3 * RESTART + SECOND) == [ev.FencePeer(2)]


def test_secondary_must_not_exit_between_the_fences_for_a_guest_whose_engine_was_long_lost() -> None:
    secondary = lossless_standby()
    feed(secondary, report(0, running=True), report(3 * RESTART, running=True))
    assert not secondary.needs_invalidation
    lose_host(secondary, 3 * RESTART + SECOND)
    feed(secondary, ev.FenceDone(2, NOT_FENCED, 3 * RESTART + SECOND))
    assert pair(secondary).awaits_primary(secondary.report)


def stale_with_new_engine() -> SecondaryMachine:
    """The guest ran without an engine for twice the timeout. Its new engine has not sent an epoch yet."""
    secondary = in_standby()
    for now in (0, 2 * RESTART):
        feed(secondary, report(now, running=True))
    feed(secondary, hello(session=2, first_epoch=10_001))
    return secondary


def test_stale_replica_new_engine_first_commit_makes_it_current() -> None:
    secondary = stale_with_new_engine()
    feed(secondary, final(10_001, session=2), committed(10_001))
    feed(secondary, timeout(2 * RESTART + SECOND))
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, 2 * RESTART + SECOND)) == [ev.FencePeer(2)]


@pytest.mark.parametrize("lost_again", [False, True])
def test_stale_replica_new_engine_without_commit_stays_stale(lost_again: bool) -> None:
    secondary = stale_with_new_engine()
    now = 3 * RESTART
    feed(secondary, tick(now))
    if lost_again:
        feed(secondary, report(now, session=2))
    feed(secondary, timeout(now + SECOND))
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, now + SECOND)) == [ev.Alarm(replica_stale(1, now))]


def test_stale_replica_new_engine_during_fence_stays_stale() -> None:
    secondary = fencing_after_the_limit()
    feed(secondary, hello(session=2, first_epoch=10_001), ev.FenceDone(1, NOT_FENCED, RESTART))
    assert state(secondary) is SecondaryState.STANDBY
    now = 2 * RESTART
    feed(secondary, tick(now), timeout(now + SECOND))
    assert feed(secondary, ev.ProbeDone(2, UNSEEN, now + SECOND)) == [ev.Alarm(replica_stale(1, now))]


def test_replica_long_sync_of_replacement_engine_makes_it_stale() -> None:
    secondary = in_standby()
    feed(secondary, tick(SECOND), hello(session=2, first_epoch=10_001), tick(2 * RESTART))
    feed(secondary, timeout(2 * RESTART + SECOND))
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, 2 * RESTART + SECOND)) == [
        ev.Alarm(replica_stale(1, 2 * RESTART - SECOND))
    ]


def test_stale_replica_late_commit_of_old_engine_stays_stale() -> None:
    secondary = in_standby()
    feed(secondary, final(2))
    for now in (0, 2 * RESTART):
        feed(secondary, report(now, running=True))
    feed(secondary, hello(session=2, first_epoch=10_001), committed(2))
    feed(secondary, tick(2 * RESTART), timeout(2 * RESTART + SECOND))
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, 2 * RESTART + SECOND)) == [ev.Alarm(replica_stale(2, 2 * RESTART))]


def test_failed_fence_guest_reported_running_is_not_retried() -> None:
    secondary = fencing_after_the_limit()
    feed(secondary, ev.FenceDone(1, NOT_FENCED, RESTART), report(RESTART, running=True))
    assert state(secondary) is SecondaryState.ENGINE_LOST
    assert feed(secondary, tick(RESTART + RETRY_NS)) == []


def test_engine_lost_new_engine_returns_to_standby() -> None:
    secondary = lost()
    feed(secondary, hello(session=2))
    assert state(secondary) is SecondaryState.STANDBY
    assert feed(secondary, report(SECOND)) == []  # of the old session
    assert feed(secondary, tick(2 * RESTART)) == []
    assert state(secondary) is SecondaryState.STANDBY


def test_engine_lost_supervisor_timeout_fences() -> None:
    secondary = lost()
    assert feed(secondary, timeout(SECOND)) == [ev.ProbePeer(1)]
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, SECOND)) == [ev.FencePeer(2)]


def test_probe_supervisor_report_cancels_failover() -> None:
    secondary = in_standby()
    assert feed(secondary, timeout(SECOND)) == [ev.ProbePeer(1)]
    assert feed(secondary, report(SECOND))[0] == LOST_ACK
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, SECOND)) == []
    assert state(secondary) is SecondaryState.ENGINE_LOST


def test_probe_of_supervisor_new_report_cancels_failover() -> None:
    secondary = lost()
    feed(secondary, timeout(SECOND))
    feed(secondary, report(SECOND))
    assert feed(secondary, ev.ProbeDone(1, UNSEEN, SECOND)) == []
    assert state(secondary) is SecondaryState.ENGINE_LOST


def test_engine_lost_report_during_fence_is_not_answered() -> None:
    secondary = fencing_after_the_limit()
    assert feed(secondary, report(RESTART)) == []
    assert secondary.held


def test_failed_fence_with_reachable_engine_does_not_delay_exit() -> None:
    """The engine is reachable, so no override is needed."""
    secondary = lost()
    assert feed(secondary, timeout(RESTART)) == [ev.FencePeer(1)]
    feed(secondary, ev.MessageReceived(1), ev.FenceDone(1, NOT_FENCED, RESTART))
    assert not secondary.has_only_copy


def test_failed_fence_after_restart_timeout_is_retried_despite_supervisor() -> None:
    secondary = fencing_after_the_limit()
    feed(secondary, ev.FenceDone(1, NOT_FENCED, RESTART))
    assert feed(secondary, report(RESTART)) == [LOST_ACK]
    assert lost_because(secondary) == "fence-failed"
    assert feed(secondary, tick(RESTART + RETRY_NS)) == [ev.FencePeer(2)]


def test_failed_fence_after_peer_timeout_is_not_retried_once_supervisor_reports() -> None:
    secondary = in_standby()
    feed(secondary, timeout(SECOND), ev.ProbeDone(1, UNSEEN, SECOND))
    feed(secondary, ev.FenceDone(2, NOT_FENCED, SECOND), report(SECOND))
    assert state(secondary) is SecondaryState.ENGINE_LOST
    assert feed(secondary, tick(SECOND + RETRY_NS)) == []
    assert feed(secondary, tick(SECOND + RESTART)) == [ev.FencePeer(3)]


def test_fence_after_restart_timeout_waits_for_pending_commit() -> None:
    secondary = in_standby()
    feed(secondary, final(2), report())
    assert feed(secondary, tick(RESTART)) == []
    assert feed(secondary, report(RESTART)) == [LOST_ACK]
    assert state(secondary) is SecondaryState.PEER_LOST
    out = feed(secondary, committed(2))
    assert out == [ev.FencePeer(1)]


def test_probe_result_after_restart_timeout_does_not_make_replica_stale() -> None:
    """The fence waits for a commit. The guest was stalled throughout, so no override is needed."""
    secondary = in_standby()
    feed(secondary, final(2), report())
    assert feed(secondary, timeout(RESTART - 1)) == [ev.ProbePeer(1)]
    assert feed(secondary, timeout(RESTART)) == []
    gone = HostProbe(alive=True, engine_attached=False, detail="no engine is attached")
    assert feed(secondary, ev.ProbeDone(1, gone, 3 * RESTART)) == []
    assert feed(secondary, committed(2)) == [ev.FencePeer(2)]


def test_engine_lost_epoch_in_flight_is_acked() -> None:
    secondary = lost()
    assert feed(secondary, final(2)) == [ev.SendAck(2, 0, final=True), ev.Commit(2)]


def test_engine_lost_without_commit_stays_syncing() -> None:
    secondary = syncing()
    out = feed(secondary, report())
    assert [type(step) for step in out] == [ev.SendEngineLostAck, ev.Alarm]
    assert state(secondary) is SecondaryState.SYNCING
    assert "Failover is not possible" in str(secondary.reason)
    assert feed(secondary, report(2 * RESTART), tick(2 * RESTART)) == []
    assert state(secondary) is SecondaryState.SYNCING


def test_engine_lost_before_first_commit_still_fails_over() -> None:
    secondary = syncing()
    feed(secondary, final(1), report(0), committed(1))
    assert feed(secondary, report(SECOND)) == [LOST_ACK]
    assert state(secondary) is SecondaryState.ENGINE_LOST
    assert feed(secondary, tick(RESTART)) == [ev.FencePeer(1)]


def test_engine_returned_before_first_commit_restarts_timeout() -> None:
    secondary = syncing()
    feed(secondary, report(0), final(1), committed(1))
    feed(secondary, ev.MessageReceived(1), report(RESTART))
    assert feed(secondary, tick(RESTART)) == []


def test_engine_lost_invalidated_replica_stays_invalidated() -> None:
    secondary = in_standby()
    feed(secondary, ev.InvalidateReceived(1, "stopped"))
    assert feed(secondary, report())[0] == LOST_ACK
    assert feed(secondary, tick(2 * RESTART)) == []
    assert state(secondary) is SecondaryState.INVALIDATED


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT, EndReason.CRASH])
def test_engine_lost_guest_ended_is_invalidated(reason: EndReason) -> None:
    secondary = lost()
    out = feed(secondary, ev.EndReceived(1, reason))
    assert [type(step) for step in out] == [ev.DropReplica, ev.SendInvalidated]
    assert state(secondary) is SecondaryState.INVALIDATED


def test_engine_lost_message_of_engine_returns_to_standby() -> None:
    secondary = lost()
    feed(secondary, ev.MessageReceived(1))
    assert state(secondary) is SecondaryState.STANDBY
    assert feed(secondary, tick(2 * RESTART)) == []


def test_engine_lost_report_of_other_session_is_ignored() -> None:
    secondary = in_standby()
    assert feed(secondary, report(session=2)) == []
    assert state(secondary) is SecondaryState.STANDBY


def others(now: int) -> ev.Tick:
    """A tick at which this guest's engine has been unreachable since 0, and its neighbours are reachable."""
    return ev.Tick(now, now, now)


def host_dies(secondary: SecondaryMachine, now: int) -> int:
    """Let all engines of the host time out. Return 0 if it is fenced, otherwise how stale the replica is, in ns."""
    (probe,) = feed(secondary, timeout(now))
    assert isinstance(probe, ev.ProbePeer)
    (step,) = feed(secondary, ev.ProbeDone(probe.attempt, UNSEEN, now))
    stale_ns = ahead_ns(secondary)
    assert step == (ev.Alarm(replica_stale(1, stale_ns)) if stale_ns else ev.FencePeer(probe.attempt + 1))
    return stale_ns


def test_unreachable_engine_with_live_neighbours_is_not_fenced() -> None:
    """The guest's engine and its supervisor were killed, and no new engine starts."""
    secondary = in_standby()
    feed(
        secondary,
        timeout(SECOND),
        ev.ProbeDone(1, HostProbe(alive=True, engine_attached=False, detail="neighbours are reachable"), SECOND),
    )
    late = 5 * RESTART
    for now in range(SECOND, late, SECOND):
        feed(secondary, others(now))
        feed(
            secondary,
            ev.ProbeDone(pair(secondary).attempt, HostProbe(alive=True, engine_attached=False, detail="so"), now),
        )
        assert state(secondary) is SecondaryState.ENGINE_LOST
    assert host_dies(secondary, late) > RESTART, "it may have kept running"


def test_failed_fence_with_live_neighbours_is_not_retried() -> None:
    """The fence may have destroyed this guest. That end must not invalidate the replica."""
    secondary = in_standby()
    feed(secondary, timeout(SECOND), ev.ProbeDone(1, UNSEEN, SECOND), ev.FenceDone(2, NOT_FENCED, SECOND))
    assert lost_because(secondary) == "fence-failed"
    late = SECOND + 2 * RESTART
    out = feed(secondary, others(late))
    assert [type(step) for step in out] == [ev.Alarm, ev.ProbePeer]
    assert state(secondary) is SecondaryState.ENGINE_LOST
    feed(secondary, ev.EndReceived(1, EndReason.DESTROYED))
    assert secondary.committed == 1
    feed(
        secondary,
        ev.ProbeDone(pair(secondary).attempt, HostProbe(alive=True, engine_attached=False, detail="so"), late),
    )
    assert host_dies(secondary, late + SECOND) == late, "since the last contact"


def test_stalled_guest_with_live_neighbours_raises_one_alarm_and_no_fence() -> None:
    secondary, steps = lost(), []
    for now in range(0, 5 * RESTART, SECOND):
        steps += feed(secondary, report(now), ev.Tick(now, 0, now))
    assert [step for step in steps if step != LOST_ACK] == [ev.Alarm(FENCE_WITHHELD)]
    assert feed(secondary, tick(5 * RESTART)) == [ev.FencePeer(1)], (
        "the neighbours are gone, and the replica is current"
    )


def test_stalled_guest_with_dead_supervisor_and_live_neighbours_is_left_to_the_operator() -> None:
    secondary = lost()
    assert feed(secondary, others(RESTART)) == [ev.Alarm(FENCE_WITHHELD), ev.ProbePeer(1)]
    assert secondary.can_force
    out = feed(secondary, OVERRIDE, ev.ProbeDone(1, UNSEEN, RESTART, neighbour_age=Fraction(0)))
    assert [type(step) for step in out] == [ev.StoreClaim]


def test_failed_fence_for_stalled_guest_is_not_retried_with_live_neighbours() -> None:
    secondary = fencing_after_the_limit()
    feed(secondary, ev.FenceDone(1, NOT_FENCED, RESTART), report(RESTART))
    now = RESTART + RETRY_NS
    assert {type(step) for step in feed(secondary, ev.Tick(now, 0, now))} == {ev.Alarm}
    assert state(secondary) is SecondaryState.ENGINE_LOST


def test_stale_replica_returned_engine_next_commit_makes_it_current() -> None:
    secondary = in_standby()
    feed(
        secondary,
        timeout(SECOND),
        ev.ProbeDone(1, HostProbe(alive=True, engine_attached=False, detail="neighbours are reachable"), SECOND),
    )
    late = 5 * RESTART
    feed(secondary, others(late), ev.MessageReceived(1))
    assert state(secondary) is SecondaryState.STANDBY
    assert host_dies(secondary, late + SECOND)
    feed(secondary, ev.MessageReceived(1))
    feed(secondary, final(2), committed(2))
    feed(secondary, tick(late + SECOND))
    assert host_dies(secondary, late + 2 * SECOND) == 0


def test_probe_finds_other_engine_is_not_fenced() -> None:
    """A new engine has attached. Its HELLO may be in flight, or it may replicate to another secondary."""
    another = HostProbe(alive=True, engine_attached=True, detail="another engine is attached", another_engine=True)
    secondary = in_standby()
    feed(secondary, timeout(SECOND), ev.ProbeDone(1, another, SECOND))
    late = 5 * RESTART
    for now in range(2 * SECOND, late, SECOND):
        assert feed(secondary, timeout(now)) == [ev.ProbePeer(pair(secondary).attempt)]
        feed(secondary, ev.ProbeDone(pair(secondary).attempt, another, now))
        assert state(secondary) is SecondaryState.ENGINE_LOST
    assert host_dies(secondary, late) > RESTART, "it has kept running"


@pytest.mark.parametrize(("age", "spared"), [(None, False), (Fraction(3, 4), False), (Fraction(1, 2), True)])
def test_inconclusive_probe_spares_host_only_for_recent_neighbour(age: Fraction | None, spared: bool) -> None:
    secondary = in_standby()
    feed(secondary, timeout(SECOND), ev.ProbeDone(1, UNSEEN, SECOND, neighbour_age=age))
    assert (state(secondary), secondary.held) == (
        SecondaryState.ENGINE_LOST if spared else SecondaryState.PEER_LOST,
        not spared,
    )


def test_stale_replica_without_override_waits_with_its_reason() -> None:
    secondary = stale_with_new_engine()
    assert host_dies(secondary, 3 * RESTART)
    assert lost_because(secondary) == "replica-stale"
