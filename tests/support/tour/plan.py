"""The steps of the tour, and the choice and order of those in one run."""

from __future__ import annotations

import fnmatch
import inspect
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass
from importlib import import_module

from tests.support.lab.paths import LabError
from tests.support.tour.site import Site

# In tests/system/tour.
MODULES = ("installation", "first_guest", "pvh", "virtio", "mirrored", "upgrade", "pair", "hardware")
Body = Callable[[Site], None]


@dataclass(frozen=True, slots=True)
class Step:
    """A procedure that starts from the snapshot at the end of the step `after`, or with new hosts."""

    body: Body
    after: Step | None
    defect: str = ""  # a known defect of checkpointd, because of which it fails
    cpus: int = 1  # that each host needs

    @property
    def name(self) -> str:
        return self.body.__name__.replace("_", "-")

    @property
    def claim(self) -> str:
        """What a pass shows: the first paragraph of the docstring."""
        return _first_paragraph(self.body)

    @property
    def group(self) -> str:
        """The name of its file, such as "pair.py"."""
        return f"{self.body.__module__.rpartition('.')[2]}.py"

    @property
    def group_claim(self) -> str:
        """What the steps of its file show: the first paragraph of the module's docstring."""
        return _first_paragraph(inspect.getmodule(self.body))


def _first_paragraph(documented: object) -> str:
    return " ".join((inspect.getdoc(documented) or "").partition("\n\n")[0].split())


def step(*, after: Step | None, defect: str = "", cpus: int = 1) -> Callable[[Body], Step]:
    return lambda body: Step(body, after, defect, max(cpus, after.cpus if after else 1))


def all_steps(cpus: int) -> list[Step]:
    """Return the steps for hosts with so many processors, in the order of their definition."""
    values = [value for name in MODULES for value in vars(import_module(f"tests.system.tour.{name}")).values()]
    return list(dict.fromkeys(value for value in values if isinstance(value, Step) and value.cpus <= cpus))


def select(steps: Sequence[Step], patterns: Sequence[str]) -> list[Step]:
    """Return the steps whose names match the shell patterns, or whose files they name. Raises LabError for a pattern
    that selects none.
    """
    chosen = []
    for pattern in patterns:
        if not (matches := [each for each in steps if fnmatch.fnmatch(each.name, pattern) or each.group == pattern]):
            raise LabError(f"no step matches {pattern!r}. The steps are: {' '.join(each.name for each in steps)}")
        chosen += matches
    return chosen


def with_prerequisites(chosen: Sequence[Step], snapshots: Container[str]) -> list[Step]:
    """Add the steps that create missing snapshots."""
    needed = []
    for each in chosen:
        if each.after and each.after.name not in snapshots:
            needed += with_prerequisites([each.after], snapshots)
        needed.append(each)
    return list(dict.fromkeys(needed))


def next_step(waiting: Sequence[Step], running: Collection[Step], snapshots: Container[str]) -> Step | None:
    """Return a step that can start. Those for which others wait go first."""
    unfinished = {*waiting, *running}
    ready = [
        each for each in waiting if not each.after or (each.after not in unfinished and each.after.name in snapshots)
    ]
    return min(ready, key=lambda each: all(other.after != each for other in waiting), default=None)
