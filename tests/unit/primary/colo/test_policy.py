"""The COLO policy's transitions. test_model.py has its effect on latency."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.primary.colo import problems
from checkpointd.primary.colo.policy import BACKOFF_RESET_NS, ColoPolicy
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import ColoReport
from checkpointd.wire.messages import SecondaryVmState as State

MS, S = 1_000_000, 1_000_000_000
COMPARING = ColoReport(1, State.COMPARING, base=5, rollback_ns=7 * MS)
DIVERGED = replace(COMPARING, state=State.DIVERGED, divergence="payload")
LOST = replace(COMPARING, state=State.FAILED, problem=Problem("secondary-vm-failed", "It has crashed."), lost=True)


def active() -> ColoPolicy:
    """Return a policy whose secondary VM runs from epoch 5, at time 0."""
    policy = ColoPolicy(100 * MS)
    policy.tick(None, 0)
    policy.staged(5, 0)
    policy.acked(5, MS, 0)
    policy.reported(ColoReport(1, State.CREATING), 0)
    assert policy.status(0).reason == problems.CREATING
    policy.reported(COMPARING, 0)
    assert policy.active
    return policy


@pytest.mark.parametrize(("checkpoints", "trigger"), [(0, Trigger.VM_CREATED), (1, Trigger.VM_CREATED), (2, None)])
def test_new_vm_of_an_idle_guest_gets_one_checkpoint(checkpoints: int, trigger: Trigger | None) -> None:
    policy = ColoPolicy(100 * MS)
    policy.staged(5, 0)
    policy.tick(None, 0)
    for epoch in range(6, 6 + checkpoints):
        policy.staged(epoch, 0)
    assert [policy.reported(COMPARING, now) for now in (1, 2)] == [trigger, None]


def test_repeated_divergence_counts_once_and_triggers_until_a_checkpoint_is_taken() -> None:
    policy = active()
    assert [policy.reported(DIVERGED, now) for now in (1, 2)] == [Trigger.DIVERGED] * 2
    policy.staged(6, 3)
    assert policy.reported(DIVERGED, 4) is None
    assert policy.status(4).divergences == {"payload": 1}


@pytest.mark.parametrize(
    "first",
    [
        ColoReport(1, State.CREATING),
        ColoReport(1, State.ROLLING_BACK),  # built, but its devices are still connecting
        ColoReport(1, State.ROLLING_BACK, base=2, rollback_ns=MS),  # the same, after an earlier VM
    ],
)
def test_rollback_time_excludes_creation_and_repeated_reports(first: ColoReport) -> None:
    policy = ColoPolicy(100 * MS)
    policy.tick(None, 0)
    policy.reported(first, 0)
    for base, rollback_ns in ((5, S), (5, S), (6, 10), (6, 10), (7, 30)):
        policy.reported(replace(COMPARING, base=base, rollback_ns=rollback_ns), 0)
    assert policy.status(0).rollback_ns == 20


def test_grace_period_lasts_twice_as_long_as_the_vm_took_to_become_ready() -> None:
    policy = active()
    policy.staged(6, 5 * S)
    policy.reported(replace(COMPARING, state=State.ROLLING_BACK), 5 * S + MS)
    assert policy.late_at(5 * S) == 6 * S
    for now in (5 * S + 150 * MS, 5 * S + 200 * MS):
        policy.reported(replace(COMPARING, base=6), now)
    assert (policy.late_at(5 * S), policy.late_at(7 * S)) == (5 * S + 300 * MS, 7 * S + 100 * MS)


@pytest.mark.parametrize(
    ("interval_ns", "limit_ns", "grace_ns"), [(S, 0, 10 * S), (S, 6 * S, 3 * S), (4 * S, S, 6 * S)]
)
def test_grace_period_ends_well_before_max_output_delay(interval_ns: int, limit_ns: int, grace_ns: int) -> None:
    policy = ColoPolicy(interval_ns, limit_ns)
    policy.staged(1, 0)
    assert policy.late_at(0) == grace_ns


def test_lost_vm_triggers_checkpoint_and_shows_window_until_later_ack() -> None:
    policy = active()
    assert policy.reported(LOST, 10) is Trigger.VM_LOST
    status = policy.status(25)
    assert (status.mode, status.vm_lost_ns) == ("remus", 15)
    assert "It has crashed." in str(status.reason)
    policy.staged(6, 30)
    assert policy.reported(LOST, 35) is None
    policy.acked(6, MS, 40)
    policy.reported(LOST, 45)
    assert (policy.status(50).vm_lost_ns, policy.status(50).last_vm_lost_ns) == (None, 30)


def test_lost_vm_of_ended_attempt_still_triggers_checkpoint() -> None:
    policy = active()
    policy.tick(problems.SWITCHOVER, 1)
    assert policy.reported(LOST, 2) is Trigger.VM_LOST


def test_backoff_doubles_to_ten_minutes_and_ignores_reports_of_earlier_attempts() -> None:
    policy, now, delays = ColoPolicy(100 * MS), 0, []
    for attempt in range(1, 9):
        policy.tick(None, now)
        policy.reported(ColoReport(attempt - 1, State.FAILED), now)
        assert policy.attempt == attempt
        policy.reported(ColoReport(attempt, State.FAILED), now)
        delays.append(policy.status(now).retry_in_ns or 0)
        now += delays[-1]
        policy.tick(None, now - 1)
        assert policy.attempt == 0
    assert [delay // S for delay in delays] == [10, 20, 40, 80, 160, 320, 600, 600]
    policy.tick(None, now)
    policy.reported(replace(COMPARING, attempt=9), now)
    policy.reported(ColoReport(9, State.FAILED), now + BACKOFF_RESET_NS)
    assert policy.status(now + BACKOFF_RESET_NS).retry_in_ns == 10 * S


def test_obstacle_stops_colo_without_backoff() -> None:
    policy = active()
    policy.tick(problems.NOT_PROTECTED, 1)
    assert (policy.attempt, policy.active, policy.reason) == (0, False, problems.NOT_PROTECTED)
    policy.tick(None, 2)
    assert (policy.attempt, policy.status(2).fallbacks) == (2, 0)


def test_has_left_requires_no_vm_and_ack_of_the_long_epoch() -> None:
    for vm_first in (False, True):
        policy = active()
        policy.staged(6, 1)
        policy.acked(6, MS, 2)
        policy.tick(problems.SWITCHOVER, 3)
        for step in range(2):
            assert not policy.has_left
            if vm_first == (step == 0):
                policy.reported(ColoReport(0, State.NONE), 4)
            else:
                policy.acked(7, MS, 4)
        assert policy.has_left
