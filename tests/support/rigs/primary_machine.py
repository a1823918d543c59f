"""Primary state machines for tests: a guest of six pages, with arenas of three."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from checkpointd.ha.owner.arbiter import OwnerArbiter
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.policy import PrimaryPolicy
from checkpointd.primary.machine.scheduler import Fixed

MS = 1_000_000
PAGES = 6
ARENA_PAGES = 3


BASE = PrimaryPolicy(
    interval=Fixed(100 * MS),
    arenas=2,
    arena_pages=ARENA_PAGES,
    ram_pages=PAGES,
    peer_timeout_ns=1000 * MS,
    ack_timeout_ns=5000 * MS,
    stall_timeout_ns=60_000 * MS,
    max_output_delay_ns=5000 * MS,
)


class MachineWithGuest(p.PrimaryMachine):
    """Executes ProbeGuest itself, and returns the instructions that follow from its result."""

    guest = e.GuestProbed(alive=True, ended=False)

    def handle(self, event: e.PrimaryEvent, now: int) -> list[e.Instruction]:
        steps = super().handle(event, now)
        return steps[:-1] + super().handle(self.guest, now) if steps[-1:] == [e.ProbeGuest()] else steps


def welcomed(arbiter: OwnerArbiter | None = None, **changes: Any) -> MachineWithGuest:
    machine = MachineWithGuest(replace(BASE, **changes), arbiter or PairOwnerArbiter(), 1, 0)
    machine.handle(e.HelloAcked(same_process=False, has_image=False), 0)
    return machine


def protected(arbiter: OwnerArbiter | None = None, **changes: Any) -> MachineWithGuest:
    """A machine that has just had its first epoch acked."""
    machine = welcomed(arbiter, **changes)
    if machine.policy.disks:  # the disks are already in sync
        machine.handle(e.Staged(0, 0), 0)
    steps = machine.handle(e.Staged(0, 0, 0), 0)
    (pause,) = [step for step in steps if isinstance(step, e.Checkpoint)]
    machine.handle(e.Staged(pause.arena, 1, 0, closed=1), 0)
    machine.handle(e.Sent(pause.epoch, pause.part), 0)
    machine.handle(e.Acked(pause.epoch, pause.part), 0)
    assert machine.state is p.PrimaryState.PROTECTED
    return machine


def send_next(machine: p.PrimaryMachine) -> e.Checkpoint:
    """Stage and deliver the next epoch after protected(), at 100 ms. It is not acked yet."""
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    machine.handle(e.Sent(pause.epoch, pause.part), 100 * MS)
    return pause


def reason_code(machine: p.PrimaryMachine) -> str | None:
    return machine.reason.code if machine.reason else None


def kinds(steps: list[e.Instruction]) -> list[type]:
    return [type(step) for step in steps]
