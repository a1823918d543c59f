"""The primary's machine with a Linux guest that has a task which cannot be frozen, in simulated time."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from checkpointd.hypervisor.base import SuspendState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven, Trigger
from checkpointd.primary.machine.suspend_retry import FIRST_RUN_NS, MAX_BACKOFF_NS, PENDING_LIMIT_NS
from tests.support.rigs.primary_machine import BASE, MS, kinds, protected, reason_code
from tests.support.simulation.event_loop import SECOND
from tests.support.simulation.freezer import Freezer

POLL = 50 * MS
STOCK, SETTINGS = 20 * SECOND, 500 * MS  # pm_freeze_timeout
FOREVER = 10**6 * SECOND
PENDING = e.SuspendDelayed(SuspendState.PENDING, 2 * SECOND)
REFUSED = e.SuspendDelayed(SuspendState.RUNNING, SETTINGS)
LATE = e.SuspendDelayed(SuspendState.SUSPENDED)


class Engine:
    """A driver with an ideal secondary. `clients`: the guest always has output."""

    def __init__(self, freeze_timeout_ns: int, *, clients: bool = True, **policy: Any) -> None:
        self.machine, self.guest, self.now = protected(**policy), Freezer(), 0
        self.guest.timeout_ns = freeze_timeout_ns
        self.checkpoints = [0]  # times
        self.invalidations: list[int] = []
        self.logged: list[str] = []  # codes
        self._clients, self._state = clients, SuspendState.RUNNING

    def run(self, ns: int) -> None:
        for self.now in range(self.now + POLL, self.now + ns + 1, POLL):  # noqa: B020 - the range is evaluated once
            if (state := self.guest.state(self.now)) is not self._state:
                self._state = state
                self._handle(e.SuspendDelayed(state))
            if self._clients:
                self.machine.handle(e.OutputWaiting(self.now - POLL), self.now)
            self._handle(e.Tick(self.now, waiting_ns=(self.now - self.checkpoints[-1]) * self._clients))

    def _handle(self, event: e.PrimaryEvent) -> None:
        for step in self.machine.handle(event, self.now):
            for result in self._execute(step):
                self._handle(result)

    def _execute(self, step: e.Instruction) -> list[e.PrimaryEvent]:
        match step:
            case e.Checkpoint(arena) if self.guest.request(self.now):
                self.guest.resume()
                self._state = SuspendState.RUNNING
                self.checkpoints.append(self.now)
                return [e.Staged(arena, 1, closed=len(self.checkpoints))]
            case e.Checkpoint():
                assert self.guest.attempts[-1] == self.now, "a request while the previous one is pending"
                self._state = SuspendState.PENDING
                return [e.SuspendDelayed(self._state, 1)]
            case e.Precopy(arena):
                return [e.Staged(arena, 0)]
            case e.SendPart(_, epoch, part):
                return [e.Sent(epoch, part), e.Acked(epoch, part)]
            case e.SendInvalidate():
                self.invalidations.append(self.now)
                return [e.InvalidatedReceived()]
            case e.NewSession():
                return [e.HelloAcked(same_process=True, has_image=False, has_replica=False)]
            case e.Warn(problem) | e.Alarm(problem):
                self.logged.append(problem.code)
        return []

    @property
    def is_protected(self) -> bool:
        return str(self.machine.state) == "protected" and self.machine.suspend_problem is None


@pytest.mark.representative
@pytest.mark.parametrize(("timeout_ns", "needs_thaw"), [(SETTINGS, True), (SETTINGS, False), (STOCK, False)])
@pytest.mark.parametrize("interval", [BASE.interval, OutputDriven()], ids=["fixed", "default"])
def test_repeated_short_blocks_keep_the_replica(interval: IntervalPolicy, timeout_ns: int, needs_thaw: bool) -> None:
    engine = Engine(timeout_ns, interval=interval)
    for duration_ns in range(300 * MS, 3600 * MS, 70 * MS):  # it ends in each phase of the retries
        engine.run(0 if needs_thaw else 2 * duration_ns)  # closer late suspends are compensated
        engine.logged.clear()
        engine.guest.block(engine.now + duration_ns, needs_thaw=needs_thaw)
        engine.run(duration_ns + 2 * SETTINGS + 4 * POLL)
        assert engine.is_protected
        assert len(engine.logged) == 1
    assert not engine.invalidations


@pytest.mark.parametrize("clients", [False, True])
def test_fsfreeze_without_the_settings_stalls_once_and_costs_the_replica_only_with_clients(clients: bool) -> None:
    engine = Engine(STOCK, clients=clients)
    engine.guest.block(3 * SECOND, needs_thaw=True)
    engine.run(30 * SECOND)
    (attempt,) = engine.guest.attempts
    assert engine.checkpoints[1] == attempt + STOCK + FIRST_RUN_NS
    assert engine.invalidations == [0.9 * BASE.max_output_delay_ns + POLL] * clients
    assert engine.is_protected


@pytest.mark.parametrize("timeout_ns", [SETTINGS, STOCK])
def test_thaw_over_the_network_gets_its_output(timeout_ns: int) -> None:
    engine = Engine(timeout_ns)
    for backups in (1, 2, 3):
        engine.guest.block(FOREVER, needs_thaw=True)
        engine.run(BASE.max_output_delay_ns + POLL)
        assert len(engine.invalidations) == backups
        assert reason_code(engine.machine) == "suspend-timeout"
        engine.guest.block(engine.now, needs_thaw=True)
        engine.run(90 * SECOND)
        assert engine.is_protected


@pytest.mark.representative
@pytest.mark.parametrize("clients", [False, True])
@pytest.mark.parametrize("timeout_ns", [POLL, SETTINGS, 5 * SECOND, STOCK])
def test_hung_task_leaves_the_guest_half_of_its_time_and_never_ends_the_engine(timeout_ns: int, clients: bool) -> None:
    engine, hang_ns = Engine(timeout_ns, clients=clients), 3 * BASE.stall_timeout_ns
    engine.guest.block(hang_ns, needs_thaw=True)
    engine.run(hang_ns)
    assert not engine.is_protected
    periods = [second - first for first, second in pairwise(engine.guest.attempts)]
    assert min(periods[1:]) >= 2 * timeout_ns
    assert periods[-1] >= MAX_BACKOFF_NS or not clients, "without a replica, attempts become rare"
    engine.run(timeout_ns + MAX_BACKOFF_NS + SECOND)
    assert engine.is_protected
    assert len(engine.invalidations) == clients
    assert len(engine.logged) <= 3


@pytest.mark.parametrize("interval_ns", [5 * MS, 10 * SECOND])
@pytest.mark.parametrize("trigger", Trigger)
def test_retry_time_depends_on_neither_interval_nor_trigger(interval_ns: int, trigger: Trigger) -> None:
    machine, now = protected(interval=Fixed(interval_ns)), interval_ns + SETTINGS
    machine.handle(e.Tick(interval_ns), interval_ns)
    machine.handle(REFUSED, now)
    if e.CaptureDisks in kinds(machine.handle(e.CheckpointRequested(trigger), now)):
        machine.handle(e.Staged(0, 0), now)
    assert machine.deadline() == now + SETTINGS


def test_undetected_refusal_is_retried_after_the_guest_has_run() -> None:
    machine = protected()
    machine.handle(e.Tick(100 * MS), 100 * MS)
    machine.handle(PENDING, 2100 * MS)
    now = 100 * MS + PENDING_LIMIT_NS
    assert machine.deadline() == now
    assert e.Checkpoint in kinds(machine.handle(e.Tick(now), now))
    assert (str(machine.state), reason_code(machine)) == ("syncing", "suspend-incomplete")
    machine.handle(e.StageFailed("suspend"), now)
    assert machine.deadline() == now + 100 * MS, "a guest that has not started to suspend is retried soon"


def run_times(stalls_ms: list[int], interval: IntervalPolicy) -> list[int]:
    """Return how long a guest with constant output runs after each suspend. It has run for 9 s before the first."""
    machine, now, run_ns = protected(interval=interval), 9 * SECOND, []
    for closed, stall_ms in enumerate(stalls_ms, 2):
        (step,) = machine.handle(e.Tick(now), now)
        requested, pause_ns = now, stall_ms * MS
        now += pause_ns
        if pause_ns > PENDING.waited_ns:
            machine.handle(PENDING, requested + PENDING.waited_ns)
            (step,), pause_ns = machine.handle(LATE, now), 0
        assert isinstance(step, e.Checkpoint)
        staged = e.Staged(step.arena, 1, closed=closed, pause_ns=pause_ns)
        for event in (staged, e.Sent(step.epoch, 0), e.Acked(step.epoch, 0)):
            machine.handle(event, now)
        machine.handle(e.OutputWaiting(now), now)
        run_ns.append((machine.deadline() or 0) - now)
        now += run_ns[-1]
    return run_ns


@pytest.mark.parametrize("pattern_ms", [[3000], [1900], [3000, 5], [1900, 5, 5]], ids=str)
@pytest.mark.parametrize("interval", [BASE.interval, OutputDriven()], ids=["fixed", "default"])
def test_only_repeated_slow_suspends_are_compensated(interval: IntervalPolicy, pattern_ms: list[int]) -> None:
    stalls_ms = 4 * pattern_ms
    run_ns = run_times(stalls_ms, interval)
    assert run_ns[0] <= 100 * MS, "clients wait only once for a single stall"
    assert sum(run_ns[1:]) >= sum(stalls_ms[1:]) * MS, "the guest keeps half of its time"


@pytest.mark.parametrize("event", [PENDING, REFUSED])
def test_switchover_of_guest_that_does_not_suspend_is_cancelled(event: e.SuspendDelayed) -> None:
    machine = protected()
    machine.handle(e.SwitchoverRequested(), MS)
    assert kinds(machine.handle(e.SwitchoverAnswered(None), MS)) == [e.Checkpoint]
    assert kinds(machine.handle(event, 3 * SECOND)) == [e.Warn, e.SwitchoverFailed]
    assert not machine.switching


@pytest.mark.parametrize("event", [PENDING, REFUSED])
def test_switchover_does_not_freeze_the_guest_again_before_its_retry(event: e.SuspendDelayed) -> None:
    machine, now = protected(), 3 * SECOND
    machine.handle(e.Tick(100 * MS), 100 * MS)
    machine.handle(event, now)
    retry_at = machine.deadline()
    machine.handle(e.SwitchoverRequested(), now)
    assert kinds(machine.handle(e.SwitchoverAnswered(None), now)) == [e.SwitchoverFailed]
    assert (machine.switching, machine.deadline()) == (False, retry_at)


def backing_off() -> Engine:
    """Return an engine after two late suspends that have each exceeded --max-output-delay."""
    engine = Engine(STOCK)
    engine.run(30 * SECOND)
    for _ in range(2):
        engine.guest.block(engine.now + 9 * SECOND, needs_thaw=False)
        engine.run(9 * SECOND)
    engine.guest.resume()  # as the driver does if no checkpoint is possible
    engine._state = SuspendState.RUNNING
    assert len(engine.invalidations) == 2
    return engine


def test_late_suspend_before_a_backoff_delays_no_output_after_it() -> None:
    engine = backing_off()
    before = len(engine.checkpoints)
    engine.run(80 * SECOND)
    assert max(second - first for first, second in pairwise(engine.checkpoints[before:])) <= 100 * MS


def test_reload_ends_the_backoff() -> None:
    engine = backing_off()
    engine.run(SECOND)
    assert not engine.is_protected
    engine._handle(e.PolicyChanged(replace(BASE, max_output_delay_ns=15 * SECOND)))
    engine.run(SECOND)
    assert engine.is_protected
