"""Measures several ways in turns, and judges their ratios by goals."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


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
    """A bound for the median of a ratio or a figure."""

    bound: float
    least: bool = False  # True: the median has to be at least `bound`; False: at most

    def met(self, value: float) -> bool:
        return value >= self.bound if self.least else value <= self.bound

    def __str__(self) -> str:
        return f"{'>=' if self.least else '<='} {self.bound:g}"


@dataclass(frozen=True, slots=True)
class Figure:
    """One row of a report: checkpointd's value, that of what it is compared with, and the ratio of the two, taken turn
    by turn.
    """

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
        """The value that is held against the goal: the median ratio or, without one, our median."""
        return (self.ratio or self.ours).median

    @property
    def met(self) -> bool | None:
        """Whether the goal is met; None: there is no goal."""
        return self.goal.met(self.judged) if self.goal else None

    def as_dict(self) -> dict[str, Any]:
        return {**asdict(self), "goal": str(self.goal) if self.goal else None, "met": self.met}


def in_turns(
    ways: Mapping[str, Callable[[], float]], rounds: int, *, between: Callable[[], None] = lambda: None
) -> dict[str, list[float]]:
    """Measure each way `rounds` times, in turns, so that other work on this machine disturbs all of them alike.
    `between` is called before each. The first way changes from round to round.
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
) -> Figure:
    """Make the figure that compares our values with the other's, turn by turn. `scale` converts both to `unit`."""
    return Figure(
        what,
        unit,
        Spread.of([one * scale for one in ours]),
        against,
        Spread.of([one * scale for one in other]),
        Spread.of([one / two for one, two in zip(ours, other, strict=True)]),
        goal,
        notes,
    )
