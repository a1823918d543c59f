"""--max-output-delay: how long the guest's output may wait, and what the engine does then."""

from __future__ import annotations

from typing import Any

import pytest

from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.output_delay import (
    BACKOFF_NS,
    BACKOFF_RESET_NS,
    PROMPT_SUSPEND_NS,
    RECONNECT_GRACE_NS,
    RECURRENCE_NS,
)
from checkpointd.primary.machine.scheduler import Fixed
from checkpointd.util.errors import UnsupportedGuestError
from tests.support.rigs.primary_machine import BASE, MS, kinds, protected, ship_next

LIMIT = BASE.max_output_delay_ns


def waits(machine: p.PrimaryMachine, now: int, waiting_ns: int = LIMIT + MS) -> list[e.Instruction]:
    """Tell the machine that the standby is heard, and that a packet has waited for so long."""
    return machine.handle(e.Tick(now, waiting_ns=waiting_ns), now)


def mark_all(machine: p.PrimaryMachine, now: int) -> list[e.Instruction]:
    """Let the standby drop its replica, and take the next session."""
    assert kinds(machine.handle(e.Invalidated(), now)) == [e.UnplugOutput, e.DiscardInFlight, e.NewSession]
    return machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), now)


def copy(machine: p.PrimaryMachine, now: int) -> e.Checkpoint:
    """Let all memory be copied, and the epoch be taken that ends the copy. Its ack has not come."""
    steps = machine.handle(e.Staged(0, 0, 0), now)
    if not steps[1:]:  # no interval is over since the last epoch
        now = machine.scheduler.next_start
        steps = machine.handle(e.Tick(now), now)
    (pause,) = [step for step in steps if isinstance(step, e.Checkpoint)]
    machine.handle(e.Staged(pause.arena, 1, 0, closed=7), now)
    return pause


def ack(machine: p.PrimaryMachine, pause: e.Checkpoint, now: int) -> None:
    machine.handle(e.Sent(pause.epoch, pause.part), now)
    machine.handle(e.Acked(pause.epoch, pause.part), now)
    assert machine.state is p.PrimaryState.PROTECTED


def test_answers_that_have_waited_for_too_long_leave_once_the_replica_is_retired() -> None:
    machine = protected(ack_timeout_ns=10_000 * MS)
    ship_next(machine)
    now = 5200 * MS
    assert e.SendInvalidate not in kinds(waits(machine, now, LIMIT))
    assert e.SendInvalidate in kinds(waits(machine, now))
    assert machine.state is p.PrimaryState.INVALIDATING
    assert "--max-output-delay" in str(machine.reason)
    assert machine.output.buffering, "until the standby has answered"
    assert e.Precopy in kinds(mark_all(machine, now)), "the copy begins at once"
    assert not machine.output.buffering
    assert "--max-output-delay" in str(machine.reason)


def test_a_new_engine_lets_the_users_wait_no_longer_than_any_other() -> None:
    """A standby has the replica of the dead engine, and it may take minutes to bring that up to date."""
    machine = p.PrimaryMachine(BASE, 7, 0, buffering=True)
    machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=True), 0)
    assert kinds(waits(machine, LIMIT + MS)) == [e.Alarm, e.SendInvalidate]


def test_the_standby_is_told_until_it_answers() -> None:
    machine = protected()
    waits(machine, MS)
    told = [at for at in range(2, 2000, 50) if e.SendInvalidate in kinds(waits(machine, at * MS))]
    assert len(told) == 3
    machine.handle(e.Tick(2000 * MS), 4000 * MS)
    assert (machine.state, machine.peer_up) == (p.PrimaryState.DISCONNECTED, False)
    assert waits(machine, 4100 * MS) == [e.SendHello(resume=True)]
    machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), 4200 * MS)
    assert str(machine.state) == "invalidating"
    assert kinds(waits(machine, 4300 * MS)) == [e.SendInvalidate], "its answer may be lost"


@pytest.mark.parametrize(
    ("changes", "waiting_ns"),
    [({"max_output_delay_ns": 0}, 3600_000 * MS), ({"interval": Fixed(10_000 * MS)}, 30_000 * MS)],
)
def test_output_is_held_as_long_as_the_user_wants(changes: dict[str, Any], waiting_ns: int) -> None:
    machine = protected(**changes)
    assert e.SendInvalidate not in kinds(waits(machine, MS, waiting_ns))


def test_a_standby_that_never_acks_holds_no_answer_for_longer_either() -> None:
    """Such a standby counts as lost at each --ack-timeout, and is greeted again."""
    machine = protected(ack_timeout_ns=1000 * MS)
    ship_next(machine)
    for now in range(200 * MS, 2 * LIMIT, 100 * MS):
        steps = waits(machine, now, now - 100 * MS)
        if e.SendInvalidate in kinds(steps):
            break
        if e.SendHello(resume=True) in steps:
            machine.handle(e.HelloAcked(same_process=True, has_image=True), now)
    assert now <= LIMIT + 500 * MS


def test_a_silent_standby_cannot_retire_its_replica() -> None:
    machine = protected()
    steps = machine.handle(e.Tick(MS, waiting_ns=60_000 * MS), 60_000 * MS)
    assert e.SendInvalidate not in kinds(steps)
    assert machine.output.buffering


def test_a_standby_that_is_back_has_a_moment_to_send_its_acks() -> None:
    machine = protected()
    ship_next(machine)
    silent = 6000 * MS
    machine.handle(e.Tick(100 * MS), silent)
    machine.handle(e.HelloAcked(same_process=True, has_image=True), silent + MS)
    assert e.SendInvalidate not in kinds(waits(machine, silent + RECONNECT_GRACE_NS))
    assert e.SendInvalidate in kinds(waits(machine, silent + RECONNECT_GRACE_NS + MS))


def test_copies_that_come_to_nothing_become_rare() -> None:
    """Before each copy the guest's users have waited for --max-output-delay."""
    machine = protected()
    now = MS
    for rests in (0, 1, 2, 4):
        assert e.SendInvalidate in kinds(waits(machine, now))
        assert (e.Precopy in kinds(mark_all(machine, now))) == (not rests)
        if rests:
            assert "--checkpoint-buffer" in str(machine.reason)
            now += rests * BACKOFF_NS
            assert machine.deadline() == now
            assert kinds(machine.handle(e.Tick(now), now)) == [e.Precopy]
        copy(machine, now)
        now += LIMIT


def test_a_guest_that_was_protected_meanwhile_is_copied_at_once() -> None:
    machine = protected()
    waits(machine, MS)
    mark_all(machine, MS)
    ack(machine, copy(machine, 200 * MS), 200 * MS)
    now = 200 * MS + BACKOFF_RESET_NS
    waits(machine, now)
    assert e.Precopy in kinds(mark_all(machine, now))


# -------------------------------------------------------------------- a disk on the network


def stuck(machine: p.PrimaryMachine, now: int) -> list[e.Instruction]:
    """Let a pause be given up: the guest has not stopped, and a packet of it was held."""
    return machine.handle(e.StageFailed("suspend", trying_ns=2000 * MS, output_waiting=True), now)


@pytest.mark.parametrize(("between", "is_proved"), [(60_000 * MS, True), (RECURRENCE_NS, False)])
def test_a_guest_whose_disk_is_on_the_network_shows_it_twice(between: int, is_proved: bool) -> None:
    """Once, it may have been a guest that was slow to stop, and did so just then."""
    machine = protected()
    first = 2100 * MS
    assert kinds(stuck(machine, first))[-1] is e.SendInvalidate, "it is let go at once"
    mark_all(machine, first)
    machine.handle(e.LateSuspend(), first + PROMPT_SUSPEND_NS)
    assert str(machine.state) == "syncing"
    ack(machine, copy(machine, first + between // 2), first + between // 2)
    second = first + between
    stuck(machine, second)
    mark_all(machine, second)
    steps = machine.handle(e.LateSuspend(), second + PROMPT_SUSPEND_NS)
    assert (e.SendInvalidate in kinds(steps)) == is_proved
    if is_proved:
        (finish,) = [
            step for step in machine.handle(e.Invalidated(), second + 2 * PROMPT_SUSPEND_NS) if isinstance(step, e.Exit)
        ]
        assert finish.status.exit_code == UnsupportedGuestError.exit_code, "systemd does not start another engine"
        assert "dom0" in str(finish.status.reason)


def test_a_guest_that_was_only_slow_to_stop_is_copied_again() -> None:
    machine = protected()
    stuck(machine, 2100 * MS)
    mark_all(machine, 2100 * MS)
    machine.handle(e.LateSuspend(), 2100 * MS + PROMPT_SUSPEND_NS + MS)
    assert str(machine.state) == "syncing"


def test_a_guest_that_does_not_stop_and_has_sent_nothing_is_asked_again() -> None:
    machine = protected()
    steps = machine.handle(e.StageFailed("suspend", trying_ns=2000 * MS), 2100 * MS)
    assert e.SendInvalidate not in kinds(steps)
