"""A bounded exhaustive search: each second fault at each step of the reaction to each first one
(docs/design/testing.md, "Two faults"). Both faults are permanent, and the oracles are those of liveness.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from tests.support.simulation.event_loop import SECOND
from tests.support.simulation.liveness import LivenessOracle
from tests.support.simulation.schedules import MODES, apply_all
from tests.support.simulation.world import World

HORIZON = 40  # s for which a reaction is followed; hung storage moves a guest after 15
STEPS_MAX = 16  # of one reaction; only the retries of a failing action take longer
SAME_STEP = 0.02  # s; events that are closer are one step
LONG_WAIT = 3  # s; the middle of a longer wait is a step too
LEVELS = ("remus", "disks")

_OF_A_HOST = (
    *("power-off {}", "power-off {0}; power-on {0}", "cut {} - all", "cut {} - all replication", "uplink {} down"),
    *("storage {} fails", "storage {} hangs", "state-dir {} dead", "toolstack {} fails", "kill {} secondary"),
)
_OF_AN_OWNER = ("kill {} engine", "freeze {} engine", "guest {} reboot")
_OF_A_MODE = {
    "pair": (("fence-of {} fails",), ("switchover {}",), ()),
    "cluster": (
        ("kill {0} agent; start-agent {0}", "cut {} - all etcd"),
        ("guest {} crash",),
        ("switchover-to b", "quorum lost"),
    ),
}


class Case(NamedTuple):
    mode: str
    level: str
    commands: str

    def __str__(self) -> str:
        return f"{self.mode} {self.level} '{self.commands}'"


def faults(mode: str, owners: str) -> list[str]:
    """Return the commands of all faults. `owners`: the names of the hosts that may be running the guest."""
    of_a_host, of_an_owner, others = _OF_A_MODE[mode]
    return [
        *(fault.format(host) for host in "ab" for fault in (*_OF_A_HOST, *of_a_host)),
        *(fault.format(host) for host in owners for fault in (*_OF_AN_OWNER, *of_an_owner)),
        *others,
    ]


def cases(mode: str, level: str, first: str) -> Iterator[Case]:
    """Yield each second fault at each step of the reaction to `first`."""
    for seconds in _steps(mode, level, first):
        for second in faults(mode, "ab"):
            yield Case(mode, level, f"{first}; wait {seconds:.6f}; {second}")


def check(case: Case) -> tuple[World, str]:
    """Return the world after the case, and the outcome of LivenessOracle.check(). Raises ViolationError."""
    world = _create(case.mode, case.level)
    with world.reporting(f"Replay it with: python -m tests.support.simulation faults {case}"):
        oracle = LivenessOracle(world)
        apply_all(world, case.commands)
        return world, oracle.check()


def _create(mode: str, level: str) -> World:
    world = MODES[mode].create(0, f"mode {level}")
    apply_all(world, "on-peer-loss fence" if mode == "pair" else "")
    return world


def _steps(mode: str, level: str, first: str) -> list[float]:
    """Return the seconds from `first` to the end of each step: an action, a new term, or a daemon's new state."""
    world, steps = _create(mode, level), [0.0]
    start, seen = world.now, len(world.trace)
    apply_all(world, first)
    world.run(HORIZON)
    for now, entry in world.trace[seen:]:
        seconds = (now - start) / SECOND + 1e-6  # the command has six decimals, and must follow the event
        if "client:" not in entry and seconds - steps[-1] >= SAME_STEP:
            steps += [(seconds + steps[-1]) / 2] * (seconds - steps[-1] > LONG_WAIT) + [seconds]
    return steps[:STEPS_MAX]
