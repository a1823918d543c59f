"""The results of the trials, their table and their plot."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

UNPROTECTED, SUSPEND_ONLY, COLO, XL_REMUS = "unprotected", "suspend only", "COLO", "xl remus"
LOADS = IDLE, INSIDE, OUTSIDE = "idle", "pgbench inside", "clients outside"
CLIENTS = 4  # of pgbench; each sends its next transaction as soon as it has a reply
MIN_EPOCHS = 5  # in a trial, for results per epoch; with fewer they depend on where the window begins
MIN_SHARE = 0.005  # of the processor, for a comparison of two runs; the table shows less as 0%


@dataclass(frozen=True, slots=True)
class Trial:
    """One load under one method of protection. Times are seconds of virtual time, including suspends."""

    method: str
    load: str
    seconds: float
    transactions: int
    suspends: int
    stalled: float  # total delay of the probe's wakeups across suspends
    pause: float  # mean time from the suspend request to the resume, as measured in dom0; 0: unknown
    dom0_share: float  # of the primary's processor
    guest_share: float

    @property
    def rate(self) -> float:
        """Transactions per second."""
        return self.transactions / self.seconds

    def per_epoch(self, total: float) -> float | None:
        return total / self.suspends if self.suspends >= MIN_EPOCHS else None

    @property
    def latency(self) -> float | None:
        """The mean time of a transaction, by Little's law."""
        return CLIENTS / self.rate if self.transactions else None

    @property
    def stall(self) -> float | None:
        return self.per_epoch(self.stalled)

    @property
    def reported_pause(self) -> float | None:
        return self.pause if self.pause and self.stall else None

    @property
    def dom0_per_epoch(self) -> float | None:
        """None in COLO mode, where dom0 works mostly between the checkpoints, and their number is random."""
        return None if self.method == COLO else self.per_epoch(self.dom0_share * self.seconds)


def _ms(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds * 1000:,.{1 if seconds < 0.1 else 0}f}"


def table(trials: Sequence[Trial]) -> str:
    """Return the results in Markdown, grouped by load."""
    free = {trial.load: trial.rate for trial in trials if trial.method == UNPROTECTED}
    head = (
        *("load", "method", "epochs/s", "transactions/s", "kept", "latency, ms", "stall in the guest, ms"),
        *("reported pause, ms", "dom0 CPU per epoch, ms", "dom0 CPU", "guest CPU"),
    )
    rows = [head, ("---", "---", *["---:"] * (len(head) - 2))]
    for trial in sorted(trials, key=lambda trial: LOADS.index(trial.load)):
        loaded = trial.load != IDLE
        rows.append(
            (
                trial.load,
                trial.method,
                f"{trial.suspends / trial.seconds:.1f}",
                f"{trial.rate:.0f}" if loaded else "",
                f"{trial.rate / free[trial.load]:.0%}" if loaded and trial.load in free else "",
                *map(_ms, (trial.latency, trial.stall, trial.reported_pause, trial.dom0_per_epoch)),
                f"{trial.dom0_share:.0%}",
                f"{trial.guest_share:.0%}",
            )
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def differences(earlier: Sequence[Trial], later: Sequence[Trial]) -> str:
    """Return one line for each kind of result, with its largest relative difference between two runs."""
    before = {(trial.method, trial.load): trial for trial in earlier}
    pairs = [(before[key], trial) for trial in later if (key := (trial.method, trial.load)) in before]
    lines = []
    for name in ("rate", "stall", "reported_pause", "dom0_per_epoch", "dom0_share", "guest_share"):
        values = [(getattr(old, name), getattr(new, name), new) for old, new in pairs]
        found = [
            (abs(new - old) / max(old, new), trial.method, trial.load)
            for old, new, trial in values
            if old and new and not (name.endswith("_share") and max(old, new) < MIN_SHARE)
        ]
        if found:
            share, method, load = max(found)
            lines.append(f"{name}: differs by at most {share:.1%} ({method}, {load})\n")
    return "".join(lines)


def draw(trials: Sequence[Trial], path: Path) -> None:
    """Plot throughput, stall and CPU time by method, as a PNG file."""
    from matplotlib.figure import Figure

    methods = list(dict.fromkeys(trial.method for trial in trials))
    figure = Figure(figsize=(11, 6.5), dpi=100, layout="constrained")
    (inside, outside), (stall, cpu) = figure.subplots(2, 2)

    def values(load: str, name: str, scale: float = 1.0) -> list[float]:
        found = {trial.method: getattr(trial, name) for trial in trials if trial.load == load}
        return [(found.get(method) or 0) * scale for method in methods]

    for axes, load in ((inside, INSIDE), (outside, OUTSIDE)):
        rates = values(load, "rate")
        axes.bar_label(axes.bar(methods, rates), [f"{rate:.0f}" if rate else "" for rate in rates])
        axes.set(title=load, ylabel="transactions/s")
    for shift, name, label in ((-0.4, "stall", "probe in the guest"), (0.4, "reported_pause", "reported pause")):
        stall.bar(methods, values(INSIDE, name, 1000), shift, align="edge", label=label)
    stall.set(title=f"stall per checkpoint, {INSIDE}", ylabel="ms")
    guest = values(INSIDE, "guest_share", 100)
    cpu.bar(methods, guest, label="guest")
    cpu.bar(methods, values(INSIDE, "dom0_share", 100), bottom=guest, label="dom0")
    cpu.set(title=f"CPU time, {INSIDE}", ylabel="% of the shared processor")
    for axes in (inside, outside, stall, cpu):
        axes.tick_params("x", labelrotation=25)
        axes.margins(y=0.1)
    stall.legend()
    cpu.legend(loc="lower left")
    figure.savefig(path)
