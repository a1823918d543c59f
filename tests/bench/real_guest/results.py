"""The results of the trials, and their tables."""

from __future__ import annotations

import json
from collections.abc import Callable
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
    DISKS,
    DRBD,
    GUESTS,
    IDLE,
    INSIDE,
    LOADS,
    METHODS,
    MIRROR_LOADS,
    MIRRORED,
    ON_DRBD,
    PVH,
    TYPE_LOADS,
    UNPROTECTED,
    VIRTIO,
    WORKLOADS,
    Case,
)
from tests.support.docs.tables import number, quantity, table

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
    """One measurement of a case with one of plan.WORKLOADS."""

    case: Case
    commit: str
    replies: list[list[float]]  # see waiting_client.py
    throttle: float  # `throttle.share` of the primary's status, at the end
    protected: bool  # throughout

    @property
    def work(self) -> float:
        return self.replies[-1][2]

    @property
    def speed(self) -> float:
        """The work per second in the whole trial."""
        return self.work / self.replies[-1][0]

    def rate(self, work: float) -> float:
        """Return the work per second until `work` was done, or else until the end."""
        seconds, _, done = next((reply for reply in self.replies if reply[2] >= work), self.replies[-1])
        return done / seconds


def _rows(path: Path) -> dict[Case, dict[str, Any]]:
    return {Case(*row["case"]): row for row in json.loads(path.read_bytes())} if path.exists() else {}


def read(path: Path) -> dict[Case, Trial]:
    """Return the database's trials in a file of add(); none if it does not exist."""
    return {case: Trial(**{**row, "case": case}) for case, row in _rows(path).items() if case.load not in WORKLOADS}


def read_workloads(path: Path) -> dict[Case, WorkloadTrial]:
    """Return the other trials of that file."""
    return {case: WorkloadTrial(**{**row, "case": case}) for case, row in _rows(path).items() if case.load in WORKLOADS}


def add(path: Path, trial: Trial | WorkloadTrial) -> None:
    """Store a trial in a JSON file, in place of any earlier one of its case."""
    rows = {**_rows(path), trial.case: asdict(trial)}
    path.write_text(json.dumps([rows[case] for case in CASES if case in rows], indent=1))


def _ms(seconds: float | None) -> str:
    return "" if seconds is None else quantity(seconds * 1000, "ms")


def summary(trial: Trial | None) -> str:
    """Return a trial's latency and rate; "" if it has none."""
    return f"{_ms(trial.latency)}, {number(trial.rate)}/s" if trial and trial.latency else ""


def _kept(trial: Trial | None, free: Trial | None) -> str:
    return f"{trial.rate / free.rate:.0%}" if trial and free and free.rate and trial is not free else ""


def type_table(trials: dict[Case, Trial]) -> str:
    """Return the results of the virtio guest beside those of the PVH guest, in Markdown."""
    rows = []
    for load, clients in TYPE_LOADS:
        cells = []
        for guest in (VIRTIO, PVH):
            free, trial = (trials.get(Case(guest, method, load, clients)) for method in (UNPROTECTED, DEFAULT))
            cells += [summary(free), summary(trial), _kept(trial, free)]
        if any(cells):
            rows.append([load, clients, *cells])
    heads = [head for guest in (VIRTIO, PVH) for head in (f"{guest}, unprotected", f"{guest}, protected", "kept")]
    return table(["load", "clients", *heads], rows)


def client_table(trials: dict[Case, Trial]) -> str:
    """Return what the PVH guest's outside clients get under each method, in Markdown."""
    rows = [
        [load, str(clients), *(summary(trials.get(Case(PVH, method, load, clients))) for method in METHODS)]
        for load, clients in OUTSIDE
    ]
    return table(["load", "clients", *METHODS], [row for row in rows if any(row[2:])])


def cost_table(trials: dict[Case, Trial]) -> str:
    """Return the cost of the checkpoints in Markdown. `kept` relates to the unprotected PVH guest."""
    rows = [
        [
            f"{load}, {clients} clients" if clients else load,
            case.method if case.guest == PVH else f"{case.method}, {case.guest}",
            number(trial.suspends / trial.seconds),
            _kept(trial, trials.get(Case(PVH, UNPROTECTED, load, clients))),
            *map(_ms, (trial.stall, trial.reported_pause, trial.dom0_per_epoch)),
            f"{trial.dom0_share:.0%}",
        ]
        for load, clients in COST_LOADS
        for case, trial in trials.items()
        # The probe cannot detect the checkpoints of a virtio guest.
        if (case.load, case.clients) == (load, clients) and not GUESTS[case.guest].virtio and case.method != UNPROTECTED
    ]
    heads = ["load", "method", "epochs/s", "kept", "stall", "reported pause", "dom0's time per epoch", "dom0's share"]
    return table(heads, rows)


def workload_table(trials: dict[Case, WorkloadTrial]) -> str:
    """Return what protection costs each workload and its client, in Markdown."""
    rows = []
    for (load, (unit, scale)), clients in product(WORKLOADS.items(), (1, 0)):
        free, trial = trials.get(Case(BUSY, UNPROTECTED, load, 1)), trials.get(Case(BUSY, DEFAULT, load, clients))
        if not (free and trial):
            continue
        free_waits, waits = ([wait for _, wait, _ in one.replies] for one in (free, trial))
        free_rate, rate = free.rate(max(trial.work, 1)), trial.speed
        rows.append(
            [
                *(load, clients, _work_kept(trial, free)),
                f"{number(rate / scale)} of {number(free_rate / scale)} {unit}",
                *map(_ms, (median(free_waits), median(waits), max(waits))),
                f"{trial.throttle:.0%}",
                "throughout" if trial.protected else "**interrupted**",
            ]
        )
    times = ("median wait, unprotected", "median wait", "longest wait")
    return table(("workload", "clients", "kept", "work", *times, "throttle", "protected"), rows)


def mirroring_table(trials: dict[Case, Any]) -> str:
    """Return the results of --mode disks beside those of DRBD, in Markdown."""
    rows = []
    for load, clients in MIRROR_LOADS:
        free = trials.get(Case(MIRRORED, UNPROTECTED, load, clients or 1))
        replicated = [trials.get(Case(*how, load, clients)) for how in ((MIRRORED, DISKS), (ON_DRBD, DRBD))]
        if not (free and any(replicated)):
            continue
        if load in WORKLOADS:
            cells = [_speed(free), *(cell for each in replicated for cell in (_speed(each), _work_kept(each, free)))]
        else:
            cells = [summary(free), *(cell for each in replicated for cell in (summary(each), _kept(each, free)))]
        rows.append([load, clients, *cells])
    return table(["load", "clients", UNPROTECTED, "`--mode disks`", "kept", DRBD, "kept"], rows)


def _speed(trial: WorkloadTrial | None) -> str:
    if trial is None:
        return ""
    unit, scale = WORKLOADS[trial.case.load]
    is_interrupted = trial.case.method == DISKS and not trial.protected
    return f"{number(trial.speed / scale)} {unit}" + ", **interrupted**" * is_interrupted


def _work_kept(trial: WorkloadTrial | None, free: WorkloadTrial) -> str:
    """A program's speed changes as it runs, so the unprotected rate is that for the same work."""
    return f"{trial.speed / free.rate(max(trial.work, 1)):.0%}" if trial else ""


def tables(path: Path) -> dict[str, tuple[str, list[tuple[str, str]]]]:
    """Return the tables for which a file of add() has rows, by their section of the report.

    Each comes with the distinct pairs of a guest and a commit among the trials that it shows.
    """
    database, busy = read(path), read_workloads(path)
    found = {}
    for name, make in (("guest_types", type_table), ("real_guest", client_table), ("real_guest_cost", cost_table)):
        found[name] = make(database), _origins(make, database)
    found["workloads"] = workload_table(busy), _origins(workload_table, busy)
    found["mirroring"] = mirroring_table(database | busy), _origins(mirroring_table, database | busy)
    return {name: (text, origins) for name, (text, origins) in found.items() if text}


def _origins(make: Callable[[dict[Case, Any]], str], trials: dict[Case, Any]) -> list[tuple[str, str]]:
    """A table shows a trial if it would differ without it."""
    shown = (
        case for case in trials if make({key: each for key, each in trials.items() if key != case}) != make(trials)
    )
    return list(dict.fromkeys((case.guest, trials[case].commit) for case in shown))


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
