"""When a watcher kills an engine, undoes its work and whom it tells, with a clock of the test's own."""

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
TAKEN = Refused(1, 2, "active", "it runs here")
DIED = f"engine {PID} died"


def watching(*, met: bool = True) -> m.SupervisorMachine:
    machine = m.SupervisorMachine(PID, UUID, ticks=LIMIT, tick=TICK, worked=0.0)
    if met:
        assert machine.handle(m.Met(), 0) == []
    return machine


def releasing(*, met: bool = True) -> m.SupervisorMachine:
    """The engine has just died."""
    machine = watching(met=met)
    steps = machine.handle(m.EngineOver(), 0)
    assert m.Say(EngineLost(UUID, GuestCondition.STRANDED, DIED)) in steps, "told before anything is undone"
    assert machine.state is SupervisorState.RELEASING
    return machine


def kinds(steps: Iterable[m.Instruction]) -> list[type]:
    return [type(step) for step in steps if not isinstance(step, m.Log)]


def said(steps: Iterable[m.Instruction]) -> list[Any]:
    return [step.message for step in steps if isinstance(step, m.Say)]


def released(machine: m.SupervisorMachine, now: float, *, late: float = 0.0, stands: bool = False) -> list[Any]:
    """A round in which all is undone; what the secondary hears."""
    assert kinds(machine.handle(m.Round(), now)) == [m.Release, m.Look]
    assert machine.handle(m.Released(["resumed the guest"], late), now) == [m.SettleOutput()]
    assert machine.handle(m.OutputSettled(), now) == []
    return said(machine.handle(m.Looked(None, stands=stands), now))


# -------------------------------------------------------------------- while the engine lives


def test_an_engine_that_is_idle_for_its_limit_is_killed() -> None:
    machine = watching()
    for now in range(LIMIT - 1):
        assert machine.handle(m.Silent(0.0), now) == []
    assert kinds(machine.handle(m.Silent(0.0), LIMIT)) == [m.Say, m.Kill]
    assert machine.state is SupervisorState.ENDING


def test_an_engine_that_beats_is_left_alone() -> None:
    machine = watching()
    for now in range(0, 10 * LIMIT, 2):
        assert machine.handle(m.Silent(0.0), now) == machine.handle(m.Beat(), now + 1) == []
    assert machine.state is SupervisorState.WATCHING


def test_an_engine_that_works_without_a_beat_is_left_alone_for_longer() -> None:
    """On a slow host one of the engine's threads keeps all others waiting. If it were killed, the next would, too."""
    machine = watching()
    for now in range(1, LIMIT * m.PATIENCE):
        assert machine.handle(m.Silent(now * 0.5 * TICK), now) == []
    assert m.Kill in kinds(machine.handle(m.Silent(1e9), LIMIT * m.PATIENCE))


def test_an_engine_that_is_dying_is_told_of_and_killed_if_that_takes_long() -> None:
    machine = watching()
    machine.handle(m.PipeClosed(), 0)
    assert said(machine.handle(m.Round(), 1)) == [EngineLost(UUID, GuestCondition.STRANDED, DIED)]
    for last in (1, 2):
        assert kinds(machine.handle(m.Round(), last * m.GONE - 0.1)) == [m.Say]
        assert kinds(machine.handle(m.Round(), last * m.GONE)) == [m.Say, m.Kill]
    machine.handle(m.EngineOver(), 3 * m.GONE)
    assert machine.state is SupervisorState.RELEASING


# -------------------------------------------------------------------- its last word


@pytest.mark.parametrize("word", [End(EndReason.MOVED), Invalidate("stopped")])
def test_a_last_word_is_said_until_it_is_answered(word: End | Invalidate) -> None:
    machine = watching()
    assert machine.handle(m.Bye(word), 0) == []
    for now in (0, 1, 2):
        assert said(machine.handle(m.Round(), now)) == [word]
    machine.handle(m.Answer(Invalidated(1)), 2)
    machine.handle(m.OutputSettled(), 2)
    assert machine.state is SupervisorState.OVER


@pytest.mark.parametrize(("end", "now"), [(m.Round(), m.LAST_WORD_FOR), (m.Round(replaced=True), 1), (m.Stopped(), 1)])
def test_a_last_word_that_nobody_answers_ends_all_the_same(end: m.Event, now: float) -> None:
    machine = watching()
    machine.handle(m.Bye(Invalidate("stopped")), 0)
    assert machine.handle(end, now)[1:] == [m.SettleOutput()], "what lets the output go on is said, and it stays shut"
    assert machine.state is SupervisorState.OVER


def test_an_engine_whose_last_word_is_answered_leaves_nothing_to_do() -> None:
    machine = watching()
    assert machine.handle(m.Bye(), 0) == []
    assert machine.state is SupervisorState.OVER


def test_a_guest_that_was_given_up_here_and_runs_there_is_paused() -> None:
    machine = watching()
    machine.handle(m.Bye(Invalidate("stopped")), 0)
    for now in (1, 2):  # the first try fails
        assert machine.handle(m.Answer(TAKEN), now) == [m.PauseGuest(TAKEN.text)]
    machine.handle(m.Yielded(), 2)
    assert machine.state is SupervisorState.OVER


def test_a_guest_that_has_ended_here_and_runs_there_is_not_looked_for() -> None:
    machine = watching()
    machine.handle(m.Bye(End(EndReason.MOVED)), 0)
    assert kinds(machine.handle(m.Answer(TAKEN), 1)) == []
    assert machine.state is SupervisorState.OVER


# -------------------------------------------------------------------- the guest's output


@pytest.mark.parametrize("word", [End(EndReason.MOVED), Invalidate("stopped")])
def test_output_opens_once_the_secondary_has_retired_its_replica_and_not_before(word: End | Invalidate) -> None:
    machine = watching()
    machine.handle(m.Bye(word), 0)
    assert m.SettleOutput not in kinds(machine.handle(m.Round(), 1))
    assert kinds(machine.handle(m.Answer(EngineLostAck(1)), 1)) == []
    assert kinds(machine.handle(m.Answer(Invalidated(1)), 1)) == [m.SettleOutput]
    for now in (2, 3):  # it fails, or somebody has the lock
        assert machine.handle(m.Round(), now) == [m.SettleOutput(retired=True)]
    machine.handle(m.OutputSettled(), 3)
    assert machine.state is SupervisorState.OVER


@pytest.mark.parametrize("word", [None, Invalidate("stopped")])
def test_output_is_left_to_the_next_engine(word: Invalidate | None) -> None:
    machine = watching()
    if word:
        machine.handle(m.Bye(word), 0)
        machine.handle(m.Answer(Invalidated(1)), 0)
    else:
        machine.handle(m.EngineOver(), 0)
        machine.handle(m.Round(), 0)
        machine.handle(m.Released([]), 0)
    assert m.SettleOutput in kinds(machine.handle(m.Round(), 1))
    assert m.SettleOutput not in kinds(machine.handle(m.Round(replaced=True), 2))


# -------------------------------------------------------------------- after its death


def test_what_was_undone_is_told_until_nobody_answers_and_a_new_engine_has_begun() -> None:
    machine = releasing()
    assert released(machine, 0) == [EngineLost(UUID, GuestCondition.RELEASED, f"{DIED}, resumed the guest")]
    for now in range(1, 1000, 10):
        assert kinds(machine.handle(m.Round(), now)) == [m.Look]
        machine.handle(m.Answer(EngineLostAck(1)), now)
    assert kinds(machine.handle(m.Round(replaced=True), now + 1)) == [m.Look]
    machine.handle(m.Round(replaced=True), now + m.UNANSWERED)
    assert machine.state is SupervisorState.OVER


def test_with_nobody_to_tell_it_ends_once_all_is_undone() -> None:
    machine = releasing(met=False)
    assert kinds(machine.handle(m.Round(), 0)) == [m.Release, m.Look]
    assert kinds(machine.handle(m.Round(), 1)) == [m.Release, m.Look], "somebody had the lock"
    machine.handle(m.Released([]), 1)
    assert kinds(machine.handle(m.Round(), 2)) == [m.SettleOutput, m.Look], "it could not be opened"
    machine.handle(m.OutputSettled(), 2)
    assert machine.handle(m.Round(), 3) == []
    assert machine.state is SupervisorState.OVER


@pytest.mark.parametrize(
    ("frozen", "stands", "guest"),
    [
        (True, False, GuestCondition.STRANDED),
        (False, True, GuestCondition.STRANDED),
        (False, False, GuestCondition.RELEASED),
    ],
)
def test_what_cannot_be_undone_is_tried_again_and_told(frozen: bool, stands: bool, guest: GuestCondition) -> None:
    machine = releasing()
    for now in (0, 1):
        assert kinds(machine.handle(m.Round(), now)) == [m.Release, m.Look]
        machine.handle(m.NotReleased(frozen), now)
        assert said(machine.handle(m.Looked(None, stands=stands), now)) == [EngineLost(UUID, guest, DIED)]
    assert released(machine, 2)[0].guest is GuestCondition.RELEASED


@pytest.mark.parametrize("late", [0.0, 5.0])
def test_watcher_with_self_suspended_guest_does_not_report_it_stranded(late: float) -> None:
    """STRANDED would get the host fenced, with every unprotected guest on it."""
    machine = releasing()
    machine.handle(m.Round(), 0)
    machine.handle(m.Released([], late), 0)
    for now in range(1, 60):
        machine.handle(m.Round(), now)
        (message,) = said(machine.handle(m.Looked(None, stands=True), now))
        assert message.guest is (GuestCondition.STRANDED if now < late else GuestCondition.RELEASED)
    assert m.SELF_SUSPENDED in message.detail


def test_a_guest_that_may_suspend_late_is_looked_for_as_long_as_it_may() -> None:
    machine = releasing()
    released(machine, 0, late=5)
    assert kinds(machine.handle(m.Round(), 4)) == [m.LookForLate, m.Look]
    assert kinds(machine.handle(m.Round(), 5)) == [m.Forget, m.Look]
    assert kinds(machine.handle(m.Round(), 6)) == [m.Look]


def test_a_guest_that_has_suspended_late_is_not_looked_for_any_more() -> None:
    machine = releasing()
    released(machine, 0, late=5)
    machine.handle(m.Round(), 1)
    assert machine.handle(m.LateOver(["resumed it late"]), 1) == [m.Forget()]
    (word,) = said(machine.handle(m.Looked(None, stands=False), 1))
    assert word.detail.endswith("resumed it late")
    assert kinds(machine.handle(m.Round(), 2)) == [m.Look]


@pytest.mark.parametrize("answered", [True, False])
def test_a_guest_that_has_ended_is_told_as_its_end(answered: bool) -> None:
    machine = releasing()
    released(machine, 0)
    steps = machine.handle(m.Looked(EndReason.POWEROFF, stands=False), 1)
    assert said(steps) == [End(EndReason.POWEROFF)]
    assert m.SettleOutput() in steps, "the note about its output goes"
    assert said(machine.handle(m.Looked(EndReason.DESTROYED, stands=False), 2)) == [End(EndReason.POWEROFF)], (
        "the first"
    )
    machine.handle(m.Answer(Invalidated(1)) if answered else m.Round(), 2 if answered else 1 + m.END_FOR)
    assert machine.state is SupervisorState.OVER


def test_a_guest_that_was_taken_over_is_paused_unless_a_new_engine_does_that() -> None:
    machine = releasing()
    for now in (0, 1):  # the first try fails
        assert machine.handle(m.Answer(TAKEN), now) == [m.PauseGuest(TAKEN.text)]
    machine.handle(m.Round(replaced=True), 1)
    assert machine.handle(m.Answer(TAKEN), 1) == []
    assert machine.state is SupervisorState.OVER


@pytest.mark.parametrize("seed", range(50))
def test_whatever_happens_a_guest_is_touched_only_for_a_dead_engine_that_has_no_successor(seed: int) -> None:
    dice = random.Random(seed)
    machine, now, dead, worked = watching(met=dice.random() < 0.8), 0.0, False, 0.0
    for _ in range(400):
        now += dice.random()
        worked += dice.choice([0.0, 1.0])
        before, replaced = machine.state, dice.random() < 0.1
        events: list[m.Event] = [m.Beat(), m.Silent(worked), m.PipeClosed(), m.Stopped()]
        events += [m.Answer(TAKEN), m.Answer(Invalidated(1)), *[m.Round(replaced)] * 6]
        events += [m.EngineOver()] * (before is not SupervisorState.RELEASING)
        event = dice.choice(events)
        if dice.random() < 0.01:
            event = m.Bye(Invalidate("stopped"))
        dead |= isinstance(event, m.EngineOver)
        ordered = machine.handle(event, now)
        steps = kinds(ordered)
        if m.SettleOutput in steps:
            assert before not in (SupervisorState.WATCHING, SupervisorState.ENDING), (
                "an engine that may live has the output"
            )
        if m.SettleOutput(retired=True) in ordered:
            assert before is SupervisorState.OPENING or (before, event) == (
                SupervisorState.LAST_WORD,
                m.Answer(Invalidated(1)),
            )
        if {m.Release, m.LookForLate, m.Forget} & set(steps):
            assert dead
            assert before is SupervisorState.RELEASING
            assert isinstance(event, m.Round)
            assert not event.replaced or m.Forget in steps
        if m.Kill in steps:
            assert not dead
        if before is SupervisorState.OVER:
            assert not steps
            assert machine.state is SupervisorState.OVER
