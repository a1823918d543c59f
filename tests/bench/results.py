"""Interleaved measurements, their statistics, and goals for them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Spread:
    """Median, quartiles and extremes of a series."""

    median: float
    low: float  # lower quartile
    high: float  # upper quartile
    least: float
    most: float
    n: int

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        ordered = sorted(values)
        low, median, high = (percentile(ordered, share) for share in (25, 50, 75))
        return cls(median, low, high, ordered[0], ordered[-1], len(ordered))


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the value that `share` per cent of an ascending series do not exceed, interpolated between two values."""
    at = (len(ordered) - 1) * share / 100
    below = int(at)
    above = min(below + 1, len(ordered) - 1)
    return ordered[below] + (ordered[above] - ordered[below]) * (at - below)


@dataclass(frozen=True, slots=True)
class Goal:
    """A bound for the median of a ratio or a measurement."""

    bound: float
    least: bool = False  # True: the median has to be at least `bound`; False: at most

    def met(self, value: float) -> bool:
        return value >= self.bound if self.least else value <= self.bound

    def __str__(self) -> str:
        return f"{'>=' if self.least else '<='} {self.bound:g}"


@dataclass(frozen=True, slots=True)
class Measurement:
    """One row of a report: checkpointd's value, the baseline's, and their ratio in each round."""

    what: str
    unit: str  # of ours and the other
    ours: Spread
    against: str = ""  # what the other is; "": none, and the goal is of ours
    other: Spread | None = None
    ratio: Spread | None = None  # of ours to the other
    goal: Goal | None = None
    notes: Mapping[str, Any] = field(default_factory=dict)  # what else was seen; as JSON allows

    @property
    def judged(self) -> float:
        """The value that is compared with the goal: the median ratio or, without one, our median."""
        return (self.ratio or self.ours).median

    @property
    def met(self) -> bool | None:
        """Whether the goal is met; None: there is no goal."""
        return self.goal.met(self.judged) if self.goal else None

    def as_dict(self) -> dict[str, Any]:
        return {**asdict(self), "goal": str(self.goal) if self.goal else None, "met": self.met}


def interleave(
    ways: Mapping[str, Callable[[], float]], rounds: int, *, between: Callable[[], None] = lambda: None
) -> dict[str, list[float]]:
    """Measure each variant `rounds` times, alternately, so that other load on this machine affects all equally.
    `between` is called before each. The first variant changes from round to round.
    """
    found: dict[str, list[float]] = {name: [] for name in ways}
    order = list(ways)
    for _ in range(rounds):
        for name in order:
            between()
            found[name].append(ways[name]())
        order = [*order[1:], order[0]]
    return found


def compare(
    what: str,
    unit: str,
    ours: Sequence[float],
    against: str,
    other: Sequence[float],
    goal: Goal | None = None,
    *,
    scale: float = 1.0,
    **notes: Any,
) -> Measurement:
    """Compare checkpointd's values with the baseline's, round by round. `scale` converts both to `unit`."""
    return Measurement(
        what,
        unit,
        Spread.of([one * scale for one in ours]),
        against,
        Spread.of([one * scale for one in other]),
        Spread.of([one / two for one, two in zip(ours, other, strict=True)]),
        goal,
        notes,
    )


# -------------------------------------------------------------------- background


@contextmanager
def repeating(do: Callable[[], object], every: float) -> Iterator[None]:
    """Call `do` every `every` s on a separate thread until the block ends. Raises the error that ended it early."""
    over = threading.Event()

    def repeat() -> None:
        while not over.wait(every):
            do()

    with ThreadPoolExecutor(1, "background") as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            over.set()
        repeated.result()
