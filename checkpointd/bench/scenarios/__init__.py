"""One module for each scenario: TEXT says what run() measures, and run() yields each figure as soon as it is measured.

The scenarios here measure the user's machine or guest. Those that only developers need are in a checkout's tests/bench.
"""

from __future__ import annotations

from enum import Enum, auto
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.bench.interleave import Figure
    from checkpointd.bench.machine import Machine
    from checkpointd.bench.running import Which

_OF_DEVELOPERS = Path(__file__).parents[3] / "tests" / "bench"
__path__.append(str(_OF_DEVELOPERS))
# In the order in which they are run and reported.
NAMES: tuple[str, ...] = ("pause", "whole", "copy", "shipping", "wire", "latency", "loss", "guests", "failover")
if _OF_DEVELOPERS.is_dir():
    NAMES += ("commit", "emulator", "fixed", "nbd_server", "network")
# Those that measure a guest of the user's, which runs on this host.
OF_A_GUEST = ("domain", "remus")


class Size(Enum):
    SMALL = auto()  # takes seconds, and shows that the scenario runs; its figures mean little
    FULL = auto()


def scenario(name: str) -> Any:
    return import_module(f"{__name__}.{name}")


def run(name: str, size: Size, machine: Machine, which: Which | None = None) -> Iterator[Figure]:
    """Run a scenario, and return an iterator of its figures. `which`: the guest to measure, for scenarios of
    OF_A_GUEST. Raises BenchError if the machine cannot do it.
    """
    whose = (which,) if name in OF_A_GUEST else ()
    figures: Iterator[Figure] = scenario(name).run(size, machine, *whose)
    return figures
