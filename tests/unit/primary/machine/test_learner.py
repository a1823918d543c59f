"""When a learner has caught up or failed, and its share of the sync rate."""

from __future__ import annotations

import pytest

from checkpointd.daemon.sync_queue import grant
from checkpointd.primary.machine import learner
from checkpointd.primary.machine.learner import LearnerProgress, RateLimit
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import SyncGrant, SyncRequest

SECOND, MIB = 10**9, 1 << 20
PROBLEM = Problem("learner-failed", "The connection was lost.")


def after_rounds(*rounds: tuple[int, int, int], running: bool = True) -> LearnerProgress:
    """Each round is its time in s, and its numbers of missing and of written regions."""
    progress = LearnerProgress("c", 3, 1 << 40, 0)
    for seconds, missing, written in rounds:
        progress.round_began(seconds * SECOND, missing * MIB, written << 14, written, running=running)
    return progress


@pytest.mark.parametrize(
    ("rounds", "caught_up", "behind"),
    [
        ([(0, 0, 0)], False, False),
        ([(0, 9, 0), (1, 1, 0)], False, False),
        ([(0, 9, 0), (5, 0, 5000)], True, False),
        ([(0, 9, 0), (60, 0, 3)], True, False),
        ([(0, 9, 0), (12, 8, 5000), (24, 7, 5001)], False, False),
        ([(0, 9, 0), (30, 8, 5000), (90, 7, 9000)], False, True),
        ([(0, 9, 0), (12, 0, 5000), (20, 0, 3000)], False, False),
        ([(0, 9, 0), (4, 0, 5000), (12, 0, 9000)], False, True),
    ],
)
def test_status_follows_the_last_rounds(rounds: list[tuple[int, int, int]], caught_up: bool, behind: bool) -> None:
    status = after_rounds(*rounds).status(rounds[-1][0] * SECOND)
    assert (status.caught_up, status.problem is not None, status.failed) == (caught_up, behind, False)


def test_caught_up_ends_with_time_or_with_the_session() -> None:
    progress = after_rounds((0, 0, 0), (1, 0, 0))
    assert [progress.status(at * SECOND).caught_up for at in (2, 11)] == [True, False]
    progress.session_failed(2 * SECOND, PROBLEM, temporary=True)
    assert not progress.status(2 * SECOND).caught_up


def test_stopped_guest_has_caught_up_only_when_final() -> None:
    progress = after_rounds((0, 0, 0), (1, 0, 0), running=False)
    assert not progress.status(SECOND).caught_up
    progress.finished()
    assert progress.status(10**6 * SECOND).caught_up


def test_sessions_that_complete_no_round_fail_after_the_retry_time() -> None:
    progress = after_rounds()
    for now in (SECOND, learner.RETRY_NS - 1, learner.RETRY_NS):
        assert not progress.has_failed
        progress.round_began(now, MIB, 0, 0, running=True)
        progress.session_failed(now, PROBLEM, temporary=True)
    assert progress.status(now).failed


@pytest.mark.parametrize("rate", [0, 1, 100])
def test_rate_limit_is_reached_with_coarse_waits(rate: int) -> None:
    limit, copied = RateLimit(), 0
    limit.rate = rate * MIB
    for now in range(1000 * SECOND, 1100 * SECOND, SECOND // 20):
        while limit.allows(now):
            limit.used(MIB, now)
            copied += 1
    assert 100 * rate <= copied <= 101 * rate


@pytest.mark.parametrize("short", [False, True])
def test_learner_waits_for_a_larger_sync_and_takes_none_of_its_rate(short: bool) -> None:
    requests = {"a": SyncRequest(1, learner=True), "b": SyncRequest(1 << 40, short=short)}
    assert grant("a", requests, MIB).ahead == 1
    assert grant("b", requests, MIB) == SyncGrant(0, MIB)
