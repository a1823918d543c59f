"""Protection machines for tests: of a guest of six pages, with arenas of three."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.policy import Policy
from checkpointd.primary.machine.scheduler import Fixed

MS = 1_000_000
PAGES = 6
ARENA_PAGES = 3


BASE = Policy(
    pace=Fixed(100 * MS),
    arenas=2,
    arena_pages=ARENA_PAGES,
    ram_pages=PAGES,
    output_depth=8,
    run_without_standby=False,
    standby_timeout_ns=1000 * MS,
    ack_timeout_ns=5000 * MS,
    give_up_after_ns=60_000 * MS,
    hold_limit_ns=5000 * MS,
    max_live_rounds=30,
)


def welcomed(**changes: Any) -> p.Protection:
    machine = p.Protection(replace(BASE, **changes), 1, 0)
    machine.handle(e.Welcomed(same_standby=False, has_image=False), 0)
    return machine


def protected(**changes: Any) -> p.Protection:
    """A machine that has just had its first epoch acked."""
    machine = welcomed(**changes)
    if machine.policy.disks:  # the standby has all of them
        machine.handle(e.Staged(0, 0), 0)
    steps = machine.handle(e.Staged(0, 0, 0), 0)
    (pause,) = [step for step in steps if isinstance(step, e.Pause)]
    machine.handle(e.Staged(pause.arena, 1, 0, closed=1), 0)
    machine.handle(e.Shipped(pause.epoch, pause.part), 0)
    machine.handle(e.Acked(pause.epoch, pause.part), 0)
    assert machine.state is p.State.PROTECTED
    return machine


def ship_next(machine: p.Protection) -> e.Pause:
    """The epoch after that of protected(), at 100 ms; its ack has not come."""
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Pause)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    machine.handle(e.Shipped(pause.epoch, pause.part), 100 * MS)
    return pause


def kinds(steps: list[e.Instruction]) -> list[type]:
    return [type(step) for step in steps]
