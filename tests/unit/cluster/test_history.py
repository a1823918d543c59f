"""The events that an agent records, and those that `checkpointd history` shows in a cluster."""

from __future__ import annotations

import itertools

import pytest

from checkpointd.cli import history
from checkpointd.cluster.agent.events import UNPROTECTED_MIN, EventLog, describe_term
from checkpointd.cluster.reports import EngineReport, EngineState, LearnerReport, LearnerState
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import GuestState
from checkpointd.ha.schema import ClusterState
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.problem import Problem

STATE = ClusterState()


def shown(events: list[StateChange]) -> list[str]:
    essential = history.essential([("alpha", each) for each in events])
    return [history._summarize(event).removeprefix("web: ") for _, event in essential]


@pytest.mark.parametrize(
    ("states", "between"),
    [
        (["disconnected"], "No longer protected. disconnected"),
        (["syncing"], "No longer protected. syncing"),
        (["invalidating", "connecting", "syncing"], "No longer protected. invalidating"),
        (["handed-over", "disconnected", "syncing"], "No longer protected. disconnected"),
        (["term 3", "stopping", "stopped", "syncing"], "term 3"),
        (["handed-over", "stopped", "term 3", "syncing"], "term 3"),
    ],
)
def test_history_shows_one_cause_between_two_periods_of_protection(states: list[str], between: str) -> None:
    events = [
        StateChange("agent" if "term" in state else "primary", "web", "web", before, state, state)
        for before, state in itertools.pairwise(["syncing", "protected", *states, "protected"])
    ]
    assert shown(events) == ["Protected.", between, "Protected."]


def test_history_shows_each_level_and_its_loss() -> None:
    states = ["syncing", "mirrored", "protected", "mirrored", "invalidating", "connecting", "syncing"]
    events = [StateChange("primary", "web", "web", *pair, "Why.") for pair in itertools.pairwise(states)]
    assert shown(events) == ["Mirrored. Why.", "Protected.", "Mirrored. Why.", "No longer mirrored. Why."]


@pytest.mark.parametrize("lasts", [False, True])
def test_loss_of_protection_during_replication_is_recorded_if_it_lasts(lasts: bool) -> None:
    events: list[StateChange] = []
    log, problem = EventLog(events.append), Problem("out-of-space", "beta is full.")
    unfit = EngineReport(state=EngineState.PROTECTED, guest_state=GuestState.UNPROTECTED, problem=problem)
    for step, engine in enumerate([unfit] * 3 + [EngineReport(state=EngineState.PROTECTED)] * 2):
        log.protection(STATE, "web", engine, step * (UNPROTECTED_MIN if lasts else 1))
    assert shown(events) == ["No longer protected. beta is full.", "Protected."] * lasts


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ("- syncing syncing caught-up syncing caught-up -", "learner-syncing learner-caught-up"),
        ("syncing - syncing", "learner-syncing no-learner learner-syncing"),
        ("syncing failed - syncing failed - syncing caught-up", "learner-syncing learner-failed learner-caught-up"),
    ],
)
def test_copy_to_a_learner_is_recorded_without_repetitions(reports: str, expected: str) -> None:
    events: list[StateChange] = []
    log = EventLog(events.append)
    for each in reports.split():
        log.learner(STATE, "web", None if each == "-" else LearnerReport(host="c", term=2, state=LearnerState(each)))
    assert [each.state for each in events] == expected.split()


def test_wait_for_a_reboot_is_recorded_once() -> None:
    events: list[StateChange] = []
    log = EventLog(events.append)
    for _ in range(2):
        log.problem(STATE, "web", Problem("awaiting-host", "Waiting for beta."))
        log.problem(STATE, "web", None)  # during another action
    assert shown(events) == ["Waiting for beta."]


@pytest.mark.parametrize(
    ("cause", "text"), [(Cause.STANDBY, "is stopped on"), (Cause.STOP, "no longer has the second")]
)
def test_loss_of_the_second_copy_is_not_shown_as_a_stop(cause: Cause, text: str) -> None:
    before = TermRecord(4, "a", "b", cause)
    assert text in describe_term(STATE, before, before.next("a", None, Cause.STOP))


def test_split_brain_is_recorded_once_until_it_is_resolved() -> None:
    events: list[StateChange] = []
    log, problem = EventLog(events.append), Problem("split-brain", "The copies differ.")
    for found in (None, problem, problem, None, problem):
        log.split_brain(ClusterState(), "uuid", found)
    assert [(each.code, each.reason) for each in events] == [("split-brain", "The copies differ.")] * 2
