"""Status and metrics show a transition completely or not at all, and do not hide a driver that hangs.

The observer runs on the driver's own thread, around each instruction, so no result depends on scheduling.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from typing import Any

import pytest

from checkpointd.daemon import status_snapshot
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.metrics import Metrics
from checkpointd.daemon.status import GuestStatus
from checkpointd.primary.machine import events as e
from checkpointd.secondary.machine import events as ev
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from tests.support.harness.processes import until
from tests.support.rigs.pair import MS, Pair
from tests.support.rigs.small_epochs import checkpoints_only_for_output, stopped

pytestmark = pytest.mark.slow

FAULT = Problem("internal-error", "A planted fault.")


@dataclass(frozen=True)
class Observation:
    """What an operator sees of one guest."""

    state: str
    since: float
    reason: Problem | None
    not_ready: Problem | None
    alarm: Problem | None
    gauge_states: list[str]
    gauge_protected_since: float | None
    gauge_ready: float | None
    alarms_total: float


def observe(status: GuestStatus, metrics: Metrics) -> Observation:
    samples = [sample for family in metrics.registry.collect() for sample in family.samples]
    values = {sample.name.removeprefix("checkpointd_"): sample.value for sample in samples}
    return Observation(
        status.state,
        status.since,
        status.reason,
        status.not_ready,
        getattr(status, "alarm", None),
        [sample.labels[sample.name] for sample in samples if sample.name == "checkpointd_state" and sample.value],
        values.get("protected_timestamp_seconds"),
        values.get("ready"),
        values["alarms_total"],
    )


class Transition:
    """Observes the next state change of a driver."""

    def __init__(self, observer: Any, driver: Any, machine: Any, read: Callable[[], Observation]) -> None:
        self.before = read()
        self.during: list[Observation] = []  # before and after each instruction
        self.reported: list[tuple[StateChange, Observation]] = []  # within `on_state`
        execute = driver._execute

        def record() -> None:
            if machine.state != self.before.state and not self.reported:
                self.during.append(read())

        def observed(step: object) -> object:
            record()
            result = execute(step)
            record()
            return result

        driver._execute = observed
        observer.on_state = lambda change: self.reported.append((change, read()))


def primary_ends_protection(pair: Pair) -> Transition:
    _, _, engine = pair.protected(interval=100 * MS)
    service = engine.service
    until(lambda: not service.not_ready(), "readiness")
    # Heartbeats are evidence outside the snapshot. One may report the invalidated replica before the transition ends.
    service._reporter._peer = copy(service._reporter._peer)
    transition = Transition(engine, service, engine.machine, lambda: observe(service.status(), engine.metrics))
    service._events.put(e.Unprotectable(FAULT))
    engine.thread.join()
    return transition


def on_secondary(pair: Pair, cause: Callable[[Any], None]) -> Transition:
    guest, secondary, engine = pair.protected(interval=100 * MS)
    service, driver = secondary.service, secondary.driver(guest)
    until(lambda: not service.not_ready(), "readiness")
    with engine.at_rest():
        secondary.settle()
        transition = Transition(
            service, driver, driver.machine, lambda: observe(service.status().domains[0], secondary.metrics)
        )
        service._server.post(lambda: cause(driver))
        secondary.settle()
    return transition


def secondary_drops_replica(pair: Pair) -> Transition:
    return on_secondary(pair, lambda driver: driver.handle(ev.ReplicaDamaged(FAULT)))


def secondary_receives_split_brain(pair: Pair) -> Transition:
    """The driver raises this alarm after the state machine's instructions."""
    message = messages.Invalidate("diverged", split_brain=FAULT)
    return on_secondary(pair, lambda driver: driver.on_control(driver.session[0], message))


@pytest.mark.representative
@pytest.mark.parametrize("run", [primary_ends_protection, secondary_drops_replica, secondary_receives_split_brain])
def test_transition_is_published_at_once_with_its_alarm(pair: Pair, run: Callable[[Pair], Transition]) -> None:
    transition = run(pair)
    before, (change, after) = transition.before, transition.reported[0]
    assert (before.gauge_states, before.gauge_protected_since, before.not_ready) == ([before.state], before.since, None)
    assert transition.during
    assert transition.during == [before] * len(transition.during)
    assert after.reason is not None
    assert (change.before, change.state) == (before.state, after.state)
    assert (change.time, change.code) == (after.since, after.reason.code)
    assert (after.gauge_states, after.gauge_protected_since) == ([after.state], None)
    assert after.alarms_total == before.alarms_total + 1
    if change.role == "secondary":
        assert FAULT.message in str(after.alarm)
        assert after.gauge_ready == (after.not_ready is None)


@pytest.mark.parametrize("run", [primary_ends_protection, secondary_drops_replica])
def test_driver_that_hangs_in_a_transition_is_not_ready(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, run: Callable[[Pair], Transition]
) -> None:
    monkeypatch.setattr(status_snapshot, "OVERDUE_NS", 0)
    transition = run(pair)
    assert transition.before.not_ready is None
    assert all(FAULT.message in str(each.not_ready) and not each.gauge_ready for each in transition.during)
    assert transition.during[-1].alarms_total == transition.before.alarms_total + 1


def test_daemon_that_publishes_nothing_is_not_protected(pair: Pair) -> None:
    guest, secondary, _ = pair.protected()
    secondary.wait(guest, "standby")
    until(lambda: not secondary.service.not_ready(), "readiness")
    snapshot = secondary.service._guests._snapshots[guest.info.uuid]
    assert snapshot.read(snapshot.expires_ns + 1, 0).status.verdict == ("unknown", status_snapshot.HUNG)


def test_epochs_and_alarms_of_the_primary_do_not_wait_for_its_clock(pair: Pair) -> None:
    guest, _, engine = pair.protected(interval=None)
    service, client = engine.service, guest.client("client")
    with stopped(engine.clock), checkpoints_only_for_output(engine):
        client.incr("key")  # periodic work may have been due
        client.incr("key")
        epoch = engine.acked
        until(lambda: (service.status().acked_epoch or 0) >= epoch, "the ack in the status")
        service._events.put(e.StageFailed("a planted fault"))
        until(lambda: observe(service.status(), engine.metrics).alarms_total == 1, "the alarm")
