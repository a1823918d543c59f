"""The supervisor's decisions about its engine, with a simulated clock."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

import pytest

from checkpointd.hypervisor.base import EndReason
from checkpointd.hypervisor.xen.recovery import machine as m
from checkpointd.hypervisor.xen.recovery.machine import SupervisorState
from checkpointd.wire.messages import End, EngineLost, EngineLostAck, GuestCondition, Invalidate, Invalidated, Refused

PID, UUID = 4711, "12345678-1234-4234-8234-123456789abc"
TICK = 1.0
LIMIT = 10  # ticks
FAILED_OVER = Refused(1, 2, "active", "it runs here")
DIED = f"engine {PID} died"


def monitoring(*, has_peer: bool = True) -> m.SupervisorMachine:
    machine = m.SupervisorMachine(PID, UUID, ticks=LIMIT, tick=TICK, cpu_time=0.0)
    if has_peer:
        assert machine.handle(m.SessionStarted(), 0) == []
    return machine


def recovering(*, has_peer: bool = True) -> m.SupervisorMachine:
    """The engine has just died."""
    machine = monitoring(has_peer=has_peer)
    steps = machine.handle(m.EngineDied(), 0)
    assert m.SendToPeer(EngineLost(UUID, GuestCondition.STRANDED, DIED)) in steps, "sent before any cleanup"
    assert machine.state is SupervisorState.RECOVERING
    return machine


def kinds(steps: Iterable[m.SupervisorInstruction]) -> list[type]:
    return [type(step) for step in steps if not isinstance(step, m.LogLine)]


def sent(steps: Iterable[m.SupervisorInstruction]) -> list[Any]:
    return [step.message for step in steps if isinstance(step, m.SendToPeer)]


def complete_cleanup(
    machine: m.SupervisorMachine, now: float, *, late: float = 0.0, suspended: bool = False
) -> list[Any]:
    """Complete the cleanup in one tick, and return the messages for the secondary."""
    assert kinds(machine.handle(m.RetryTick(), now)) == [m.CleanUp, m.PollDomain]
    assert machine.handle(m.CleanupDone(["resumed the guest"], late), now) == [m.Unplug()]
    assert machine.handle(m.UnplugDone(), now) == []
    return sent(machine.handle(m.DomainPolled(None, suspended=suspended), now))


# -------------------------------------------------------------------- while the engine runs


def test_idle_engine_is_killed_after_timeout() -> None:
    machine = monitoring()
    for now in range(LIMIT - 1):
        assert machine.handle(m.HeartbeatMissed(0.0), now) == []
    assert kinds(machine.handle(m.HeartbeatMissed(0.0), LIMIT)) == [m.SendToPeer, m.KillEngine]
    assert machine.state is SupervisorState.AWAITING_EXIT


def test_engine_with_heartbeats_is_not_killed() -> None:
    machine = monitoring()
    for now in range(0, 10 * LIMIT, 2):
        assert machine.handle(m.HeartbeatMissed(0.0), now) == machine.handle(m.EngineHeartbeat(), now + 1) == []
    assert machine.state is SupervisorState.MONITORING


def test_busy_engine_without_heartbeats_gets_longer_timeout() -> None:
    """On a slow host, one thread of the engine can starve the others. A restarted engine would behave the same."""
    machine = monitoring()
    for now in range(1, LIMIT * m.BUSY_FACTOR):
        assert machine.handle(m.HeartbeatMissed(now * 0.5 * TICK), now) == []
    assert m.KillEngine in kinds(machine.handle(m.HeartbeatMissed(1e9), LIMIT * m.BUSY_FACTOR))


def test_exiting_engine_is_reported_and_killed_after_timeout() -> None:
    machine = monitoring()
    machine.handle(m.PipeClosed(), 0)
    assert sent(machine.handle(m.RetryTick(), 1)) == [EngineLost(UUID, GuestCondition.STRANDED, DIED)]
    for last in (1, 2):
        assert kinds(machine.handle(m.RetryTick(), last * m.EXIT_TIMEOUT - 0.1)) == [m.SendToPeer]
        assert kinds(machine.handle(m.RetryTick(), last * m.EXIT_TIMEOUT)) == [m.SendToPeer, m.KillEngine]
    machine.handle(m.EngineDied(), 3 * m.EXIT_TIMEOUT)
    assert machine.state is SupervisorState.RECOVERING


# -------------------------------------------------------------------- the final message


@pytest.mark.parametrize("final", [End(EndReason.MOVED), Invalidate("stopped")])
def test_final_message_is_repeated_until_answered(final: End | Invalidate) -> None:
    machine = monitoring()
    assert machine.handle(m.CleanExit(final), 0) == []
    for now in (0, 1, 2):
        assert sent(machine.handle(m.RetryTick(), now)) == [final]
    machine.handle(m.PeerReply(Invalidated(1)), 2)
    machine.handle(m.UnplugDone(), 2)
    assert machine.state is SupervisorState.DONE


@pytest.mark.parametrize(
    ("end", "now"), [(m.RetryTick(), m.FINAL_MESSAGE_TIMEOUT), (m.RetryTick(replaced=True), 1), (m.Terminated(), 1)]
)
def test_unanswered_final_message_ends_on_timeout_successor_or_sigterm(end: m.SupervisorEvent, now: float) -> None:
    machine = monitoring()
    machine.handle(m.CleanExit(Invalidate("stopped")), 0)
    assert machine.handle(end, now)[1:] == [m.Unplug()], "the output stays blocked, and the remedy is logged"
    assert machine.state is SupervisorState.DONE


def test_clean_exit_without_final_message_is_done() -> None:
    machine = monitoring()
    assert machine.handle(m.CleanExit(), 0) == []
    assert machine.state is SupervisorState.DONE


def test_term_ended_stops_final_message_and_reports_but_not_cleanup() -> None:
    detached, dead = monitoring(), recovering()
    detached.handle(m.CleanExit(Invalidate("stopped")), 0)
    assert detached.handle(m.TermEnded(), 1) == dead.handle(m.TermEnded(), 1) == []
    complete_cleanup(dead, 1)
    dead.handle(m.RetryTick(), 2)
    assert detached.state is dead.state is SupervisorState.DONE


def test_invalidate_refused_pauses_guest() -> None:
    machine = monitoring()
    machine.handle(m.CleanExit(Invalidate("stopped")), 0)
    for now in (1, 2):  # the first try fails
        assert machine.handle(m.PeerReply(FAILED_OVER), now) == [m.PauseDomain(FAILED_OVER.text)]
    machine.handle(m.DomainPaused(), 2)
    assert machine.state is SupervisorState.DONE


def test_end_refused_does_not_pause_guest() -> None:
    machine = monitoring()
    machine.handle(m.CleanExit(End(EndReason.MOVED)), 0)
    assert kinds(machine.handle(m.PeerReply(FAILED_OVER), 1)) == []
    assert machine.state is SupervisorState.DONE


# -------------------------------------------------------------------- the guest's output


@pytest.mark.parametrize("final", [End(EndReason.MOVED), Invalidate("stopped")])
def test_output_is_unplugged_only_after_replica_is_invalidated(final: End | Invalidate) -> None:
    machine = monitoring()
    machine.handle(m.CleanExit(final), 0)
    assert m.Unplug not in kinds(machine.handle(m.RetryTick(), 1))
    assert kinds(machine.handle(m.PeerReply(EngineLostAck(1)), 1)) == []
    assert kinds(machine.handle(m.PeerReply(Invalidated(1)), 1)) == [m.Unplug]
    for now in (2, 3):  # it fails, or the domain is locked
        assert machine.handle(m.RetryTick(), now) == [m.Unplug(invalidated=True)]
    machine.handle(m.UnplugDone(), 3)
    assert machine.state is SupervisorState.DONE


@pytest.mark.parametrize("final", [None, Invalidate("stopped")])
def test_output_is_left_to_the_next_engine(final: Invalidate | None) -> None:
    machine = monitoring()
    if final:
        machine.handle(m.CleanExit(final), 0)
        machine.handle(m.PeerReply(Invalidated(1)), 0)
    else:
        machine.handle(m.EngineDied(), 0)
        machine.handle(m.RetryTick(), 0)
        machine.handle(m.CleanupDone([]), 0)
    assert m.Unplug in kinds(machine.handle(m.RetryTick(), 1))
    assert m.Unplug not in kinds(machine.handle(m.RetryTick(replaced=True), 2))


# -------------------------------------------------------------------- after the engine has died


def test_recovery_is_reported_until_new_engine_runs_and_replies_stop() -> None:
    machine = recovering()
    assert complete_cleanup(machine, 0) == [EngineLost(UUID, GuestCondition.RUNNING, f"{DIED}, resumed the guest")]
    for now in range(1, 1000, 10):
        assert kinds(machine.handle(m.RetryTick(), now)) == [m.PollDomain]
        machine.handle(m.PeerReply(EngineLostAck(1)), now)
    assert kinds(machine.handle(m.RetryTick(replaced=True), now + 1)) == [m.PollDomain]
    machine.handle(m.RetryTick(replaced=True), now + m.REPLY_TIMEOUT)
    assert machine.state is SupervisorState.DONE


def test_recovery_without_secondary_ends_after_cleanup() -> None:
    machine = recovering(has_peer=False)
    assert kinds(machine.handle(m.RetryTick(), 0)) == [m.CleanUp, m.PollDomain]
    assert kinds(machine.handle(m.RetryTick(), 1)) == [m.CleanUp, m.PollDomain], "the domain was locked"
    machine.handle(m.CleanupDone([]), 1)
    assert kinds(machine.handle(m.RetryTick(), 2)) == [m.Unplug, m.PollDomain], "it could not be unplugged"
    machine.handle(m.UnplugDone(), 2)
    assert machine.handle(m.RetryTick(), 3) == []
    assert machine.state is SupervisorState.DONE


@pytest.mark.parametrize(
    ("frozen", "suspended", "guest"),
    [
        (True, False, GuestCondition.STRANDED),
        (False, True, GuestCondition.STRANDED),
        (False, False, GuestCondition.RUNNING),
    ],
)
def test_failed_cleanup_is_retried_and_reported(frozen: bool, suspended: bool, guest: GuestCondition) -> None:
    machine = recovering()
    for now in (0, 1):
        assert kinds(machine.handle(m.RetryTick(), now)) == [m.CleanUp, m.PollDomain]
        machine.handle(m.CleanupFailed(frozen), now)
        assert sent(machine.handle(m.DomainPolled(None, suspended=suspended), now)) == [EngineLost(UUID, guest, DIED)]
    assert complete_cleanup(machine, 2)[0].guest is GuestCondition.RUNNING


@pytest.mark.parametrize("late", [0.0, 5.0])
def test_self_suspended_guest_is_not_reported_stranded(late: float) -> None:
    """STRANDED would get the host fenced, with every unprotected guest on it."""
    machine = recovering()
    machine.handle(m.RetryTick(), 0)
    machine.handle(m.CleanupDone([], late), 0)
    for now in range(1, 60):
        machine.handle(m.RetryTick(), now)
        (message,) = sent(machine.handle(m.DomainPolled(None, suspended=True), now))
        assert message.guest is (GuestCondition.STRANDED if now < late else GuestCondition.RUNNING)
    assert m.SELF_SUSPENDED in message.detail


@pytest.mark.parametrize("fences", [True, False])
@pytest.mark.parametrize(
    "result", [m.CleanupFailed(False), m.CleanupFailed(True), m.CleanupDone([], 45), m.RetryTick()]
)
def test_hung_device_model_causes_a_failover_only_without_fencing(result: m.SupervisorEvent, fences: bool) -> None:
    """RetryTick: the cleanup has no result, because a new engine holds the lock while it waits for the device model."""
    machine = monitoring(has_peer=False)
    for event in (m.SessionStarted(fences), m.EngineDied(), m.RetryTick(), result):
        machine.handle(event, 0)
    (message,) = sent(machine.handle(m.DomainPolled(None, suspended=True, has_device_model=True), 1))
    assert message.guest is (GuestCondition.RUNNING if fences else GuestCondition.STRANDED)


@pytest.mark.parametrize("fences", [True, False])
def test_lost_device_model_causes_a_failover_only_without_fencing(fences: bool) -> None:
    machine = monitoring(has_peer=False)
    for event in (m.SessionStarted(fences), m.EngineDied(), m.RetryTick(), m.CleanupDone([], 0)):
        machine.handle(event, 0)
    polled = m.DomainPolled(None, suspended=False, has_device_model=True, device_model_lost=True)
    (message,) = sent(machine.handle(polled, 1))
    assert message.guest is (GuestCondition.RUNNING if fences else GuestCondition.STRANDED)


def test_late_suspend_is_polled_until_its_window_ends() -> None:
    machine = recovering()
    complete_cleanup(machine, 0, late=5)
    assert kinds(machine.handle(m.RetryTick(), 4)) == [m.PollLateSuspend, m.PollDomain]
    assert kinds(machine.handle(m.RetryTick(), 5)) == [m.RemoveState, m.PollDomain]
    assert kinds(machine.handle(m.RetryTick(), 6)) == [m.PollDomain]


def test_forced_suspend_is_polled_for_as_long_as_it_waits_for_the_device_model() -> None:
    machine = recovering()
    complete_cleanup(machine, 0, late=5)
    for now in range(1, 600):
        assert m.PollLateSuspend in kinds(machine.handle(m.RetryTick(), now))
        machine.handle(m.DomainPolled(None, suspended=False, suspending=True, has_device_model=True), now)
    assert m.PollLateSuspend in kinds(machine.handle(m.RetryTick(), 603))
    assert m.RemoveState in kinds(machine.handle(m.RetryTick(), 604))


def test_resolved_late_suspend_is_no_longer_polled() -> None:
    machine = recovering()
    complete_cleanup(machine, 0, late=5)
    machine.handle(m.RetryTick(), 1)
    assert machine.handle(m.LateSuspendResolved(["resumed it late"]), 1) == [m.RemoveState()]
    (final,) = sent(machine.handle(m.DomainPolled(None, suspended=False), 1))
    assert final.detail.endswith("resumed it late")
    assert kinds(machine.handle(m.RetryTick(), 2)) == [m.PollDomain]


@pytest.mark.parametrize("answered", [True, False])
def test_ended_guest_is_reported_with_first_end_reason(answered: bool) -> None:
    machine = recovering()
    complete_cleanup(machine, 0)
    steps = machine.handle(m.DomainPolled(EndReason.POWEROFF, suspended=False), 1)
    assert sent(steps) == [End(EndReason.POWEROFF)]
    assert m.Unplug() in steps, "its output state file is removed"
    assert sent(machine.handle(m.DomainPolled(EndReason.DESTROYED, suspended=False), 2)) == [End(EndReason.POWEROFF)], (
        "the first"
    )
    machine.handle(m.PeerReply(Invalidated(1)) if answered else m.RetryTick(), 2 if answered else 1 + m.END_TIMEOUT)
    assert machine.state is SupervisorState.DONE


def test_failover_pauses_guest_unless_new_engine_does() -> None:
    machine = recovering()
    for now in (0, 1):  # the first try fails
        assert machine.handle(m.PeerReply(FAILED_OVER), now) == [m.PauseDomain(FAILED_OVER.text)]
    machine.handle(m.RetryTick(replaced=True), 1)
    assert machine.handle(m.PeerReply(FAILED_OVER), 1) == []
    assert machine.state is SupervisorState.DONE


@pytest.mark.parametrize("seed", range(50))
def test_random_events_touch_guest_only_for_dead_engine_without_successor(seed: int) -> None:
    dice = random.Random(seed)
    machine, now, dead, cpu_time = monitoring(has_peer=dice.random() < 0.8), 0.0, False, 0.0
    for _ in range(400):
        now += dice.random()
        cpu_time += dice.choice([0.0, 1.0])
        before, replaced = machine.state, dice.random() < 0.1
        events: list[m.SupervisorEvent] = [
            m.EngineHeartbeat(),
            m.HeartbeatMissed(cpu_time),
            m.PipeClosed(),
            m.Terminated(),
        ]
        events += [m.PeerReply(FAILED_OVER), m.PeerReply(Invalidated(1)), *[m.RetryTick(replaced)] * 6]
        events += [m.EngineDied()] * (before is not SupervisorState.RECOVERING)
        event = dice.choice(events)
        if dice.random() < 0.01:
            event = m.CleanExit(Invalidate("stopped"))
        dead |= isinstance(event, m.EngineDied)
        instructions = machine.handle(event, now)
        steps = kinds(instructions)
        if m.Unplug in steps:
            assert before not in (SupervisorState.MONITORING, SupervisorState.AWAITING_EXIT), (
                "an engine that may live has the output"
            )
        if m.Unplug(invalidated=True) in instructions:
            assert before is SupervisorState.UNPLUGGING or (before, event) == (
                SupervisorState.FINAL_MESSAGE,
                m.PeerReply(Invalidated(1)),
            )
        if {m.CleanUp, m.PollLateSuspend, m.RemoveState} & set(steps):
            assert dead
            assert before is SupervisorState.RECOVERING
            assert isinstance(event, m.RetryTick)
            assert not event.replaced or m.RemoveState in steps
        if m.KillEngine in steps:
            assert not dead
        if before is SupervisorState.DONE:
            assert not steps
            assert machine.state is SupervisorState.DONE


@pytest.mark.parametrize("end", [EndReason.CRASH, EndReason.REBOOT])
def test_guest_that_ends_on_an_io_error_stays_stranded_after_its_domain_is_destroyed(end: EndReason) -> None:
    machine, later = recovering(), 2 * m.END_TIMEOUT
    steps = machine.handle(m.DomainPolled(end, suspended=False, io_error=True), 0)
    machine.handle(m.RetryTick(), later)
    steps += machine.handle(m.DomainPolled(EndReason.DESTROYED, suspended=False), later)
    assert [message.guest for message in sent(steps)] == [GuestCondition.STRANDED] * 2


@pytest.mark.parametrize(("end", "io_error"), [(EndReason.POWEROFF, True), (EndReason.CRASH, False)])
def test_end_that_no_io_error_explains_is_reported(end: EndReason, io_error: bool) -> None:
    assert sent(recovering().handle(m.DomainPolled(end, suspended=False, io_error=io_error), 0)) == [End(end)]
