"""The secondary's state machine in a split brain, with a term that was raised elsewhere, and in an eviction."""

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
    active,
    claimed,
    claiming,
    feed,
    fencing,
    final,
    hello,
    in_standby,
    machine,
    of_kind,
    promoting,
    refused,
    state,
    timeout,
)

EVICT = ev.EvictionRequested("an operator has discarded it")


@pytest.mark.parametrize("term", [1, 2, 9])
@pytest.mark.parametrize("start", [in_standby, fencing, active])
def test_hello_split_brain_is_refused_in_any_term_and_changes_nothing(
    start: Callable[[], SecondaryMachine], term: int
) -> None:
    secondary = start()
    before = (state(secondary), secondary.term, secondary.session.replica_epoch)
    out = feed(
        secondary, hello(2, term, split_brain=Problem("split-brain", "both have changed"), guest_here=start is active)
    )
    assert out == [ev.SendRefused(2, "split-brain", "both have changed")]
    assert (state(secondary), secondary.term, secondary.session.replica_epoch) == before


def test_hello_split_brain_without_replica_or_guest_is_left_to_the_check_of_volumes() -> None:
    secondary = machine()
    assert of_kind(ev.BeginSession, feed(secondary, hello(split_brain=Problem("split-brain", "unrelated"))))
    out = feed(secondary, ev.DisksUnusable(1, "unrelated disks", code="split-brain"))
    assert of_kind(ev.SendRefused, out) == [ev.SendRefused(1, "split-brain", "unrelated disks")]
    assert not of_kind(ev.SendAck, feed(secondary, final(1)))


def test_hello_below_the_stored_term_continues_in_a_later_one() -> None:
    secondary = machine()
    assert refused(feed(secondary, hello(1, 2, stored_term=3, has_newer_data=True))) == ["returned"]
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(2, 5, stored_term=3, has_newer_data=True)))


@pytest.mark.parametrize("start", [in_standby, claiming, claimed, promoting])
def test_evict_replica_in_use_is_ignored(start: Callable[[], SecondaryMachine]) -> None:
    secondary = start()
    assert not secondary.evictable
    assert feed(secondary, EVICT) == []
    assert secondary.has_replica


@pytest.mark.parametrize("result", [ev.SessionOpened(1), ev.DisksUnusable(1, "unrelated", code="split-brain")])
def test_evict_during_the_check_of_the_volumes_makes_the_primary_retry(result: ev.SecondaryEvent) -> None:
    secondary = machine()
    feed(secondary, hello(needs_setup=True))
    assert refused(feed(secondary, EVICT)) == ["replica-unavailable"]
    late = feed(secondary, result, final(1))
    assert not [step for step in late if isinstance(step, ev.SendHelloAck | ev.SendAck | ev.SendRefused)]
    assert of_kind(ev.SendHelloAck, feed(secondary, hello(2, needs_setup=True), ev.SessionOpened(2)))
    assert not secondary.evictable


def test_evict_while_a_new_engine_takes_over_the_replica_is_ignored() -> None:
    secondary = in_standby()
    feed(secondary, hello(2, needs_setup=True))
    assert feed(secondary, EVICT) == []


@pytest.mark.parametrize("fence", ["failed before", "fails after", "succeeds after"])
def test_evict_after_the_primary_is_lost_never_starts_the_replica(fence: str) -> None:
    secondary = fencing()
    if fence == "failed before":
        feed(secondary, ev.FenceDone(2, NOT_FENCED, 0))
    assert secondary.evictable
    assert of_kind(ev.DropReplica, feed(secondary, EVICT))
    later: list[ev.SecondaryEvent] = [timeout(100 * SECOND), ev.ProbeDone(3, DEAD, 0), timeout(200 * SECOND)]
    if fence != "failed before":
        later.insert(0, ev.FenceDone(2, FENCED if fence == "succeeds after" else NOT_FENCED, 0))
    steps = [step for event in later for step in feed(secondary, event)]
    assert not [step for step in steps if isinstance(step, ev.FencePeer | ev.StoreClaim | ev.StartGuest)]
    assert (state(secondary), secondary.has_replica, secondary.has_only_copy) == (
        SecondaryState.INVALIDATED,
        False,
        False,
    )
    assert not of_kind(ev.SendAck, feed(secondary, hello(resume=True), final(2)))


def test_evict_after_a_failed_start_leaves_the_failover_record_to_discard() -> None:
    """If `discard` is interrupted, the next process must not report to the old primary that the guest has started."""
    secondary = promoting()
    feed(secondary, ev.StartFailed("xl has failed", 0))
    steps = feed(secondary, EVICT)
    assert of_kind(ev.DropReplica, steps)
    assert not of_kind(ev.ClearFailoverRecord, steps + feed(secondary, EVICT))
    assert secondary.record.left_cluster().discarded().failover is None
