"""The standby's state machine in a split brain, with a term that was raised elsewhere, and in a release."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from checkpointd.secondary.machine import SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.problem import Problem
from tests.support.rigs.secondary_machine import (
    DEAD,
    FENCED,
    NOT_FENCED,
    SECOND,
    activating,
    active,
    fencing,
    final,
    hello,
    machine,
    of_kind,
    refused,
    silence,
    standing_by,
    state,
    tell,
)

RELEASE = ev.ReleaseRequested("an operator has discarded it")


@pytest.mark.parametrize("term", [1, 2, 9])
@pytest.mark.parametrize("story", [standing_by, fencing, active])
def test_hello_split_brain_is_refused_in_any_term_and_changes_nothing(
    story: Callable[[], SecondaryMachine], term: int
) -> None:
    standby = story()
    before = (state(standby), standby.term, standby.session.replica_epoch)
    out = tell(
        standby, hello(2, term, split_brain=Problem("split-brain", "both have changed"), guest_here=story is active)
    )
    assert out == [ev.SendRefused(2, "split-brain", "both have changed")]
    assert (state(standby), standby.term, standby.session.replica_epoch) == before


def test_hello_split_brain_without_replica_or_guest_is_left_to_the_check_of_volumes() -> None:
    standby = machine()
    assert of_kind(ev.BeginSession, tell(standby, hello(split_brain=Problem("split-brain", "unrelated"))))
    out = tell(standby, ev.DisksUnusable(1, "unrelated disks", code="split-brain"))
    assert of_kind(ev.SendRefused, out) == [ev.SendRefused(1, "split-brain", "unrelated disks")]
    assert not of_kind(ev.SendAck, tell(standby, final(1)))


def test_hello_below_the_stored_term_continues_in_a_later_one() -> None:
    standby = machine()
    assert refused(tell(standby, hello(1, 2, stored_term=3, has_newer_data=True))) == ["returned"]
    assert of_kind(ev.SendHelloAck, tell(standby, hello(2, 5, stored_term=3, has_newer_data=True)))


@pytest.mark.parametrize("story", [standing_by, activating])
def test_release_replica_in_use_is_ignored(story: Callable[[], SecondaryMachine]) -> None:
    standby = story()
    assert not standby.releasable
    assert tell(standby, RELEASE) == []
    assert standby.has_replica or state(standby) is SecondaryState.PROMOTING


@pytest.mark.parametrize("fence", ["failed before", "fails after", "succeeds after"])
def test_release_after_the_primary_is_lost_never_starts_the_replica(fence: str) -> None:
    standby = fencing()
    if fence == "failed before":
        tell(standby, ev.FenceDone(2, NOT_FENCED, 0))
    assert standby.releasable
    assert of_kind(ev.DropReplica, tell(standby, RELEASE))
    later: list[ev.SecondaryEvent] = [silence(100 * SECOND), ev.ProbeDone(3, DEAD, 0), silence(200 * SECOND)]
    if fence != "failed before":
        later.insert(0, ev.FenceDone(2, FENCED if fence == "succeeds after" else NOT_FENCED, 0))
    steps = [step for event in later for step in tell(standby, event)]
    assert not [step for step in steps if isinstance(step, ev.FencePeer | ev.StoreTerm | ev.StartGuest)]
    assert (state(standby), standby.has_replica, standby.has_only_copy) == (SecondaryState.INVALIDATED, False, False)
    assert not of_kind(ev.SendAck, tell(standby, hello(resume=True), final(2)))
