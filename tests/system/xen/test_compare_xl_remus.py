"""Compares checkpointd with `xl remus` on the same guest, load, boot and kind of sink, in interleaved trials.

In each trial one method, or none, checkpoints the guest. Once per second the guest reports its stalls above 2 ms, the
longest of them, and its page writes, by a clock that includes suspends. It catches up on at most half a second of
missed writes.

There are two baselines. The first is a bare suspend and resume, which every checkpoint contains. The second also cleans
the dirty log each time, after which the first write to each page traps into Xen, mostly in the guest kernel's own
resume and suspend paths. Under emulation each trap takes 0.1 ms. The sink is a file in dom0's memory, whose start is
discarded as it grows.

With `--xen-cpus 2` the guest has a processor that dom0 does not use, as on a real host. Host b is paused meanwhile.
"""

from __future__ import annotations

import shlex
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from typing import Self

import pytest

from tests.support.docs.report import commit, machine, write_section
from tests.support.lab import bare_suspend, suspend_times
from tests.support.lab.daemons import python_program
from tests.support.lab.guests import Guest
from tests.support.lab.machine import Machine
from tests.support.lab.rig import Rig, RunningGuest
from tests.support.rigs import recorder

pytestmark = [pytest.mark.slow, pytest.mark.campaign]

SINK = "/dev/shm/sink"  # tmpfs: neither side waits for a disk
WINDOW = 12.0  # minimum measured s per trial
REPORT_LIMIT = 120.0  # s without the guest's report, which is due every second
FULL_ROUNDS = 3  # trials per method in a campaign
LATE = 1.2  # share of the interval; with longer epochs the guest had less load than intended
EPOCHS_LEAST = 3  # per window, for a valid measurement
BEGIN_LIMIT = 240.0  # s until a method has completed its initial sync and takes checkpoints
# Spinning page writes over 32 MiB. The first write to a page after an epoch traps into Xen's dirty log, which takes
# most of a guest's time under emulation.
LOAD = Guest("beside", pages=8192, rate=2000, spin=True)
METHODS = ("nothing", "baseline", "baseline with dirty log", "xl remus", "checkpointd")

BANNER = r"xl migration receiver ready, send binary domain data.\n"  # `xl remus` waits for this
# Discards the sink's data every second, because the dirty pages of one trial would not fit dom0's memory.
DISCARD_SINK = f"""
import ctypes, os, time
fallocate = ctypes.CDLL(None, use_errno=True).fallocate
fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_long, ctypes.c_long]
while True:
    time.sleep(1)
    try:
        fd = os.open({SINK!r}, os.O_WRONLY)
    except OSError:
        continue
    if size := os.fstat(fd).st_size:
        assert fallocate(fd, 3, 0, size) == 0, ctypes.get_errno()  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE
    os.close(fd)
"""
# See evaluate_stall and evaluate_rate.
STALL_GOAL, RATE_GOAL = 0.10, 0.95


@dataclass(frozen=True, slots=True)
class Trial:
    """The results of one trial."""

    stalled: float  # share of the time in stalls above 2 ms
    longest: float  # ms
    rate: float  # page writes per second
    epochs: int
    stopped: float  # s suspended, as measured in dom0
    cpu: float  # s of dom0
    seconds: float  # the trial's length

    @property
    def cpu_ms_per_epoch(self) -> float:
        return 1000 * self.cpu / self.epochs if self.epochs else 0.0

    @property
    def stopped_ms_per_epoch(self) -> float:
        return 1000 * self.stopped / self.epochs if self.epochs else 0.0

    @property
    def stall_ms_per_epoch(self) -> float:
        return 1000 * self.seconds * self.stalled / self.epochs if self.epochs else 0.0


def dom0_seconds(host: Machine) -> float:
    return float(host.ssh("xl list 0 | awk 'NR == 2 {print $NF}'").out)


class SuspendMeter:
    """Measures a domain's suspends by polling Xen from dom0, which takes a tenth of a processor."""

    def __init__(self, host: Machine, domid: int) -> None:
        self._host = host
        host.ssh(
            f"rm -f /root/stops; setsid {python_program(suspend_times)} {domid} >/root/stops"
            " 2>/root/stops.log </dev/null & echo $! >/root/stops.pid; until [ -s /root/stops ]; do sleep 0.1; done"
        )

    def seen(self) -> list[float]:
        """Return the duration of each suspend in s."""
        return [float(word) for word in self._host.ssh("cat /root/stops").out.split()[1:]]

    def wait(self, count: int, what: str) -> None:
        """Wait until `count` more suspends have completed."""
        most, deadline = len(self.seen()) + count, time.monotonic() + BEGIN_LIMIT
        while len(self.seen()) < most:
            assert time.monotonic() < deadline, what
            time.sleep(1)  # each poll starts a process in dom0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._host.ssh("kill $(cat /root/stops.pid) || cat /root/stops.log")


@contextmanager
def checkpoints(rig: Rig, running: RunningGuest, method: str, interval: int, stops: SuspendMeter) -> Iterator[None]:
    """Checkpoint the guest with `method` during the block. Afterwards the guest runs undisturbed."""
    host = rig.a
    if method == "nothing":
        yield
        return
    host.ssh(
        f"rm -f {SINK}; setsid python3 -c {shlex.quote(DISCARD_SINK)} </dev/null >/root/let-go.log 2>&1 &"
        " echo $! >/root/let-go.pid"
    )
    try:
        with method_running(rig, running, method, interval):
            stops.wait(4, f"{method} takes no checkpoints")
            yield
    finally:
        host.ssh(f"kill $(cat /root/let-go.pid) || cat /root/let-go.log; rm -f {SINK}")


@contextmanager
def method_running(rig: Rig, running: RunningGuest, method: str, interval: int) -> Iterator[None]:
    host = rig.a
    if method == "checkpointd":
        command = f"exec {python_program(recorder)} {running.domid} {SINK} {interval / 1000}"
    elif method.startswith("baseline"):
        log = "log" if method.endswith("log") else "none"
        command = f"exec {python_program(bare_suspend)} {running.domid} {interval / 1000} {log}"
    else:
        sink = f"printf '{BANNER}'; exec cat > {SINK}"
        command = f"xl remus -F -n -d -i {interval} -s '' {running.guest.name} {shlex.quote(sink)}"
    host.ssh(f"setsid sh -c {shlex.quote(command)} </dev/null >/root/beside.log 2>&1 & echo $! >/root/beside.pid")
    try:
        yield
    finally:
        # The baseline and the recorder shut down cleanly. `xl remus` is killed, and may leave the guest suspended.
        signal = "KILL" if method == "xl remus" else "TERM"
        host.ssh(
            f"pkill -{signal} -s $(cat /root/beside.pid); while pgrep -s $(cat /root/beside.pid); do sleep 0.2; done;"
            f" checkpointd recover --domid {running.domid} --force"
        )
        running.console.wait_ticks(3, after=time.monotonic())


def trial(rig: Rig, running: RunningGuest, method: str, interval: int) -> Trial:
    """Run one trial, measured between two stall reports of the guest."""
    console = running.console
    with SuspendMeter(rig.a, running.domid) as stops, checkpoints(rig, running, method, interval, stops):
        began, _ = console.wait_stall_reports(1, REPORT_LIMIT, after=time.monotonic())[0]
        cpu, before = dom0_seconds(rig.a), len(stops.seen())
        seen = console.wait_stall_reports(1, REPORT_LIMIT, after=began)
        while sum(report.seconds for _, report in seen) < WINDOW:
            seen = console.wait_stall_reports(len(seen) + 1, REPORT_LIMIT, after=began)
        cpu, stopped = dom0_seconds(rig.a) - cpu, stops.seen()[before:]
    assert method == "nothing" or len(stopped) >= EPOCHS_LEAST, f"{method}: {len(stopped)} checkpoints"
    each = [report for _, report in seen]
    seconds = sum(report.seconds for report in each)
    return Trial(
        min(1.0, sum(report.stall_ms for report in each) / 1000 / seconds),
        max(report.longest_ms for report in each),
        sum(report.ops for report in each) / seconds,
        len(stopped),
        sum(stopped),
        cpu,
        seconds,
    )


Trials = dict[str, list[Trial]]  # by method


@dataclass(frozen=True, slots=True)
class Verdict:
    holds: bool | None  # whether the engine's own share meets the goal; None: it cannot be measured
    text: str  # for the report; also covers the overall goal, which depends on the guest's processor too


def met_or_missed(met: bool) -> str:
    return "met" if met else "missed"


def evaluate_stall(trials: Trials) -> Verdict:
    """The goal: at most a tenth of xl remus's stall above the baseline. The engine's share is the time for which the
    guest is suspended, as measured in dom0.
    """

    def above(baseline: str, what: Callable[[Trial], float]) -> float:
        """Return the ratio of checkpointd's excess over the baseline to that of xl remus."""
        median = {method: statistics.median(map(what, trials[method])) for method in METHODS}
        return (median["checkpointd"] - median[baseline]) / (median["xl remus"] - median[baseline])

    stall = above("baseline", lambda trial: trial.stall_ms_per_epoch)
    logged = above("baseline with dirty log", lambda trial: trial.stall_ms_per_epoch)
    stopped = above("baseline", lambda trial: trial.stopped_ms_per_epoch)
    return Verdict(
        stopped <= STALL_GOAL,
        f"Relative to what xl remus adds to the baseline, checkpointd adds {stall:.1%} to the guest's stall per epoch "
        f"(goal: at most {STALL_GOAL:.0%}, {met_or_missed(stall <= STALL_GOAL)}), {logged:.1%} above the baseline "
        f"with dirty log, and {stopped:.1%} to the time suspended.",
    )


def evaluate_rate(trials: Trials) -> Verdict:
    """The goal: the load keeps 95% of its rate. Cleaning the dirty log costs some of it with any method. Of the rest,
    the engine must not cost more than xl remus.
    """

    def share(method: str) -> float:
        rate, free = (statistics.median(trial.rate for trial in trials[which]) for which in (method, "nothing"))
        return rate / free

    kept, remus = share("checkpointd"), share("xl remus")
    every = statistics.median(trial.seconds / trial.epochs for trial in trials["checkpointd"])
    late = every > LATE * 0.1
    goal = f"not shown: an epoch took {every * 1000:.0f} ms" if late else met_or_missed(kept >= RATE_GOAL)
    return Verdict(
        kept >= remus if share("baseline with dirty log") else None,
        f"The load keeps {kept:.1%} of its rate (goal: at least {RATE_GOAL:.0%} at 100 ms, {goal}), with "
        f"xl remus {remus:.1%}, with the baseline {share('baseline'):.1%}, and with the baseline with dirty log "
        f"{share('baseline with dirty log'):.1%}.",
    )


@pytest.mark.parametrize(
    ("interval", "evaluate"),
    [pytest.param(500, evaluate_stall, id="500ms"), pytest.param(100, evaluate_rate, id="100ms")],
)
def test_overhead_relative_to_xl_remus_meets_the_goal(
    rig: Rig,
    rounds: Callable[[int], int],
    interval: int,
    evaluate: Callable[[Trials], Verdict],
    request: pytest.FixtureRequest,
) -> None:
    """All methods are interleaved FULL_ROUNDS times. The medians decide whether the goal is met."""
    rig.b.monitor("stop")
    try:
        trials = compare(rig, interval, rounds(FULL_ROUNDS))
    finally:
        rig.b.monitor("cont")
    verdict = evaluate(trials)
    section = f"beside xl remus: {request.node.callspec.id}"
    write_section(section, f"{table(trials, rig.a)}\n{verdict.text}\n")
    if verdict.holds is None:
        pytest.skip(verdict.text)
    assert verdict.holds, verdict.text


def create(rig: Rig) -> RunningGuest:
    running = rig.create(LOAD, ticks=5)
    if int(rig.a.ssh("xl info nr_cpus").out) > 1:
        # Reduce dom0 to one vcpu, because two on one processor would wait for each other, also during the pause.
        rig.a.ssh(f"xl vcpu-set 0 1 && xl vcpu-pin 0 all 0 && xl vcpu-pin {running.domid} all 1")
    return running


def compare(rig: Rig, interval: int, rounds: int) -> Trials:
    """Run all methods interleaved."""
    running = create(rig)
    trials: Trials = {method: [] for method in METHODS}
    for _, method in product(range(rounds), METHODS):
        trials[method].append(trial(rig, running, method, interval))
    return trials


def table(trials: Trials, host: Machine) -> str:
    lines = [
        f"Commit {commit()}. {machine()}; Xen {host.ssh('xl info xen_version').out.strip()} in software emulation.",
        f"PVH guest, {LOAD.memory} MiB, {LOAD.rate} page writes per second over {LOAD.pages * 4 // 1024} MiB; "
        f"{len(trials['baseline'])} trials of {WINDOW:.0f} s or more each, medians (min to max). "
        "dom0's CPU time includes the measurement.",
        "",
        "| method | time in stalls | stall, ms per epoch | longest stall, ms"
        " | suspended, ms per epoch | load's rate | epochs per trial | dom0 CPU, ms per epoch |",
        "|---|---|---|---|---|---|---|---|",
    ]
    free = statistics.median(trial.rate for trial in trials["nothing"])

    def spread(values: Iterable[float], form: str) -> str:
        sorted_ = sorted(values)
        middle, least, most = (format(value, form) for value in (statistics.median(sorted_), sorted_[0], sorted_[-1]))
        return f"{middle} ({least} to {most})"

    for method, series in trials.items():
        cells = (
            spread((t.stalled for t in series), ".1%"),
            spread((t.stall_ms_per_epoch for t in series), ".0f"),
            spread((t.longest for t in series), ".0f"),
            spread((t.stopped_ms_per_epoch for t in series), ".0f"),
            spread((t.rate / free for t in series), ".0%"),
            spread((t.epochs for t in series), ".0f"),
            spread((t.cpu_ms_per_epoch for t in series), ".0f"),
        )
        lines.append(f"| {method} | {' | '.join(cells)} |")
    return "\n".join([*lines, ""])
