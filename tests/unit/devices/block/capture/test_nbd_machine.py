"""The supervisor's decisions about the NBD server, with a simulated clock."""

from __future__ import annotations

from dataclasses import fields, replace
from itertools import product

import pytest

from checkpointd.devices.block.capture.nbd_machine import (
    DETACH_DELAY,
    RESTART_INTERVAL,
    STOPPED_TIMEOUT,
    NbdAction,
    NbdMachine,
    NbdObservation,
    ServerState,
)

RUNNING, STOPPED, ABSENT = (NbdObservation(ServerState[name]) for name in ("RUNNING", "STOPPED", "ABSENT"))


@pytest.mark.parametrize("engine_done", [False, True])
def test_absent_server_is_started_once_per_interval(engine_done: bool) -> None:
    machine, absent = NbdMachine(), replace(ABSENT, engine_done=engine_done)
    assert machine.observe(absent, 0) == [NbdAction.START]
    assert machine.observe(absent, RESTART_INTERVAL / 2) == []
    assert machine.observe(absent, RESTART_INTERVAL) == [NbdAction.START]


def test_server_without_write_log_is_not_started() -> None:
    assert NbdMachine().observe(replace(ABSENT, configured=False), 0) == []


@pytest.mark.parametrize(
    ("fault", "delay", "actions"),
    [
        (STOPPED, STOPPED_TIMEOUT, [NbdAction.KILL]),
        (replace(RUNNING, mirror_failed=True), DETACH_DELAY, [NbdAction.DETACH, NbdAction.KILL]),
        (replace(ABSENT, configured=False, mirror_failed=True), DETACH_DELAY, [NbdAction.DETACH, NbdAction.KILL]),
    ],
)
def test_fault_is_handled_only_if_it_persists(fault: NbdObservation, delay: float, actions: list[NbdAction]) -> None:
    machine = NbdMachine()
    assert machine.observe(fault, 0) == machine.observe(RUNNING, delay) == []
    assert machine.observe(fault, 2 * delay) == machine.observe(fault, 2.5 * delay) == []
    assert machine.observe(fault, 3 * delay) == actions


def test_failed_start_detaches_the_mirror() -> None:
    machine = NbdMachine()
    machine.observe(ABSENT, 0)
    assert machine.start_failed() == [NbdAction.DETACH]
    machine.observe(replace(ABSENT, engine_done=True), RESTART_INTERVAL)
    assert machine.start_failed() == [NbdAction.DETACH, NbdAction.REMOVE, NbdAction.EXIT]


def test_supervisor_exits_only_with_a_successor_or_after_removal() -> None:
    for state, flags in product(ServerState, product([False, True], repeat=5)):
        machine, seen = (
            NbdMachine(),
            NbdObservation(
                state, **{each.name: flag for each, flag in zip(fields(NbdObservation)[1:], flags, strict=True)}
            ),
        )
        for now in (0, 100):
            actions = machine.observe(seen, now)
            exits = seen.engine_done and (seen.superseded or seen.terminating or not seen.configured)
            assert (NbdAction.EXIT in actions) == exits
            assert (NbdAction.REMOVE in actions) == (exits and not seen.superseded)
            assert not seen.superseded or set(actions) <= {NbdAction.EXIT}
