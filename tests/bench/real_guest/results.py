"""The results of the trials, their tables and their plot."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench.real_guest.plan import (
    BUSY,
    CASES,
    COLO,
    COST_LOADS,
    DEFAULT,
    IDLE,
    INSIDE,
    LOADS,
    METHODS,
    PVH,
    TYPE_LOADS,
    UNPROTECTED,
    VIRTIO,
    WORKLOADS,
    Case,
)

MIN_EPOCHS = 5  # in a trial, for results per epoch; with fewer they depend on where the window begins
MIN_SHARE = 0.005  # of the processor, for a comparison of two runs; the table shows less as 0%
OUTSIDE = [(load, clients) for load, clients in LOADS if load not in (IDLE, INSIDE)]


@dataclass(frozen=True, slots=True)
class Trial:
    """One measurement of a case. Times are seconds of virtual time, including suspends."""

    case: Case
    commit: str
    seconds: float
    rate: float  # operations per second, of all clients
    suspends: int
    stalled: float  # total delay of the probe's wakeups across suspends
    pause: float  # mean time from the suspend request to the resume, as measured in dom0; 0: unknown
    dom0_share: float  # of the primary's processor
    guest_share: float

    def per_epoch(self, total: float) -> float | None:
        return total / self.suspends if self.suspends >= MIN_EPOCHS else None

    @property
    def latency(self) -> float | None:
        """The mean time of an operation, by Little's law."""
        return self.case.clients / self.rate if self.rate else None

    @property
    def stall(self) -> float | None:
        return self.per_epoch(self.stalled)

    @property
    def reported_pause(self) -> float | None:
        return self.pause if self.pause and self.stall else None

    @property
    def dom0_per_epoch(self) -> float | None:
        """None in COLO mode, where dom0 works mostly between the checkpoints, and their number is random."""
        return None if self.case.method == COLO else self.per_epoch(self.dom0_share * self.seconds)


@dataclass(frozen=True, slots=True)
class WorkloadTrial:
    """One measurement of a case of the guest BUSY."""

    case: Case
    commit: str
    replies: list[list[float]]  # see waiting_client.py
    throttle: float  # `throttle.share` of the primary's status, at the end
    protected: bool  # throughout

    @property
    def work(self) -> float:
        return self.replies[-1][2]

    def rate(self, work: float) -> float:
        """Return the work per second until `work` was done, or else until the end."""
        seconds, _, done = next((reply for reply in self.replies if reply[2] >= work), self.replies[-1])
        return done / seconds


def _rows(path: Path) -> dict[Case, dict[str, Any]]:
    return {Case(*row["case"]): row for row in json.loads(path.read_bytes())} if path.exists() else {}


def read(path: Path) -> dict[Case, Trial]:
    """Return the database's trials in a file of add(); none if it does not exist."""
    return {case: Trial(**{**row, "case": case}) for case, row in _rows(path).items() if case.guest != BUSY}


def read_workloads(path: Path) -> dict[Case, WorkloadTrial]:
    """Return the other trials of that file."""
    return {case: WorkloadTrial(**{**row, "case": case}) for case, row in _rows(path).items() if case.guest == BUSY}


def add(path: Path, trial: Trial | WorkloadTrial) -> None:
    """Store a trial in a JSON file, in place of any earlier one of its case."""
    rows = {**_rows(path), trial.case: asdict(trial)}
    path.write_text(json.dumps([rows[case] for case in CASES if case in rows], indent=1))


def _number(value: float) -> str:
    return f"{value:,.{1 if value < 9.95 else 0}f}"


def _ms(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds * 1000:.1f}"


def _markdown(labels: Sequence[str], numbers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    rule = ["---"] * len(labels) + ["---:"] * len(numbers)
    return "".join(f"| {' | '.join(row)} |\n" for row in [[*labels, *numbers], rule, *rows])


def summary(trial: Trial | None) -> str:
    """Return a trial's latency and rate; "" if it has none."""
    return f"{_number(trial.latency * 1000)} ms, {_number(trial.rate)}/s" if trial and trial.latency else ""


def client_table(trials: dict[Case, Trial]) -> str:
    """Return what the PVH guest's outside clients get under each method, in Markdown."""
    rows = [
        [load, str(clients), *(summary(trials.get(Case(PVH, method, load, clients))) for method in METHODS)]
        for load, clients in OUTSIDE
    ]
    return _markdown(["load"], ["clients", *METHODS], [row for row in rows if any(row[2:])])


def type_table(trials: dict[Case, Trial]) -> str:
    """Return the results of the virtio guest beside those of the PVH guest, in Markdown."""
    columns = [(guest, method) for method in (UNPROTECTED, DEFAULT) for guest in (PVH, VIRTIO)]
    rows = [
        [load, str(clients), *(summary(trials.get(Case(*column, load, clients))) for column in columns)]
        for load, clients in TYPE_LOADS
    ]
    return _markdown(["load"], ["clients", *map(", ".join, columns)], [row for row in rows if any(row[2:])])


def cost_table(trials: dict[Case, Trial]) -> str:
    """Return the cost of the checkpoints in Markdown. `kept` relates to the unprotected PVH guest."""
    rows = []
    for load in COST_LOADS:
        free = trials.get(Case(PVH, UNPROTECTED, *load))
        rows += [
            [
                *(case.load, case.guest, case.method),
                f"{trial.suspends / trial.seconds:.1f}",
                _number(trial.rate) if trial.rate else "",
                f"{trial.rate / free.rate:.0%}" if free and free.rate else "",
                *map(_ms, (trial.stall, trial.reported_pause, trial.dom0_per_epoch)),
                f"{trial.dom0_share:.0%}",
                f"{trial.guest_share:.0%}",
            ]
            for case, trial in trials.items()
            if (case.load, case.clients) == load and case.guest != VIRTIO  # whose probe cannot detect checkpoints
        ]
    numbers = (
        *("epochs/s", "transactions/s", "kept", "stall in the guest, ms", "reported pause, ms"),
        *("dom0 CPU per epoch, ms", "dom0 CPU", "guest CPU"),
    )
    return _markdown(("load", "guest", "method"), numbers, rows)


def workload_table(trials: dict[Case, WorkloadTrial]) -> str:
    """Return what protection costs each workload and its client, in Markdown.

    A program's speed changes as it runs, so the unprotected rate is that for the same work.
    """
    rows = []
    for (load, (unit, scale)), clients in product(WORKLOADS.items(), (1, 0)):
        free, trial = trials.get(Case(BUSY, UNPROTECTED, load, 1)), trials.get(Case(BUSY, DEFAULT, load, clients))
        if not (free and trial):
            continue
        free_waits, waits = ([wait for _, wait, _ in one.replies] for one in (free, trial))
        free_rate, rate = free.rate(max(trial.work, 1)), trial.work / trial.replies[-1][0]
        rows.append(
            [
                *(load, "throughout" if trial.protected else "**interrupted**", str(clients), str(len(waits))),
                *(_number(wait * 1000) for wait in (median(free_waits), median(waits), max(waits))),
                f"{_number(rate / scale)} of {_number(free_rate / scale)} {unit}",
                *(f"{share:.0%}" for share in (rate / free_rate, trial.throttle)),
            ]
        )
    times = ("median wait unprotected, ms", "median wait, ms", "longest, ms")
    return _markdown(("workload", "protected"), ("clients", "replies", *times, "work", "kept", "throttle"), rows)


def differences(earlier: dict[Case, Trial], later: dict[Case, Trial]) -> str:
    """Return one line for each kind of result, with its largest relative difference between two runs."""
    lines = []
    for name in ("rate", "stall", "reported_pause", "dom0_per_epoch", "dom0_share", "guest_share"):
        values = [(getattr(earlier[case], name), getattr(later[case], name), case) for case in later if case in earlier]
        found = [
            (abs(new - old) / max(old, new), case)
            for old, new, case in values
            if old and new and not (name.endswith("_share") and max(old, new) < MIN_SHARE)
        ]
        if found:
            share, case = max(found)
            lines.append(f"{name}: differs by at most {share:.1%} ({', '.join(map(str, case))})\n")
    return "".join(lines)


def draw(trials: dict[Case, Trial], path: Path) -> None:
    """Plot the latency of the PVH guest's outside clients by load and method, as a PNG file."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 5), dpi=100, layout="constrained")
    axes = figure.subplots()
    for method, marker in zip(METHODS, "osDx", strict=True):
        found = [trials.get(Case(PVH, method, *load)) for load in OUTSIDE]
        points = {row: trial.latency * 1000 for row, trial in enumerate(found) if trial and trial.latency}
        axes.plot(list(points.values()), list(points), marker, label=method, markersize=8, markeredgewidth=2)
    axes.set_yticks(range(len(OUTSIDE)), [f"{load}, {count} client{'s' * (count > 1)}" for load, count in OUTSIDE])
    axes.set(xlim=(1, None), xscale="log", xlabel="mean latency of an operation, ms")
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.invert_yaxis()
    axes.grid(alpha=0.3)
    axes.legend(loc="lower left")
    figure.savefig(path)
