"""A reload never makes a time limit expire, and the new limit applies once it has elapsed since the reload."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.primary.machine import PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Fixed
from tests.support.rigs.primary_machine import BASE, MS, protected

S = 1000 * MS
LONG: dict[str, Any] = dict.fromkeys(
    ("peer_timeout_ns", "ack_timeout_ns", "stall_timeout_ns", "max_output_delay_ns"), 1000 * S
)


@pytest.mark.parametrize(
    ("old", "field", "state"),
    [
        ({}, "peer_timeout_ns", PrimaryState.DISCONNECTED),
        ({}, "ack_timeout_ns", PrimaryState.DISCONNECTED),
        ({}, "stall_timeout_ns", PrimaryState.STOPPING),
        ({}, "max_output_delay_ns", PrimaryState.INVALIDATING),
        ({"max_output_delay_ns": 0}, "max_output_delay_ns", PrimaryState.INVALIDATING),
        ({"max_output_delay_ns": S, "interval": Fixed(10 * S)}, "max_output_delay_ns", PrimaryState.INVALIDATING),
    ],
)
def test_shortened_limit_counts_from_the_reload(old: dict[str, Any], field: str, state: PrimaryState) -> None:
    limits: dict[str, Any] = {**LONG, field: S}
    machine, new = protected(**LONG | old), replace(BASE, **limits)
    for now in (10 * S, 20 * S):  # two epochs that are never acked
        (step,) = (each for each in machine.handle(e.Tick(now), now) if isinstance(each, e.Checkpoint))
        machine.handle(e.Staged(step.arena, 1, 0, closed=step.epoch), now)
        machine.handle(e.Sent(step.epoch, step.part), now)
    machine.handle(e.PolicyChanged(new), 25 * S)
    for now, expected in ((26 * S - 1, PrimaryState.PROTECTED), (26 * S, state)):
        machine.handle(e.Tick(20 * S, 0, now - 10 * S), now)
        assert machine.state is expected
    assert machine.policy == new


def test_longer_limit_applies_at_once_and_cancels_a_deferred_one() -> None:
    long = replace(replace(BASE, **LONG), max_output_delay_ns=0)
    assert BASE.changed_to(long, 0) == long.changed_to(BASE, 0).changed_to(long, 1) == long


def test_second_reload_does_not_make_a_deferred_limit_apply_early() -> None:
    twice = replace(BASE, **LONG).changed_to(BASE, 0).changed_to(BASE, 1)
    assert (twice.at(2).peer_timeout_ns, twice.at(2 * S).peer_timeout_ns, twice.at(1000 * S)) == (1000 * S, S, BASE)
