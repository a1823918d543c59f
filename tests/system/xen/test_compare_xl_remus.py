"""Side by side with `xl remus`: the same guest, load, boot and kind of sink, in turns.

In each turn something takes the guest's checkpoints, or nothing does, and the guest says each second what it felt:
stalls above 2 ms, the longest of them, and what it got done, by a clock that goes on while it is suspended. What it
could not write then it writes afterwards, up to half a second's worth. The floor is suspend and resume with nothing in
between, which every checkpoint contains. So it does the log of what the guest changes, cleaned each time: afterwards
every page is one way into Xen again, as soon as it is touched, most of all by the guest's own kernel on its way out of
the stop and into the next one. In software emulation, where each of those takes a tenth of a millisecond, that is a
second, higher floor. The sink of both is a file in dom0's memory, whose beginning is let go as it grows.

As on a real host the guest has a processor that dom0 does not use, if there are two (`--xen-cpus 2`), and host b stands
still meanwhile.
"""

from __future__ import annotations

import shlex
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Self

import pytest

from tests.support import recorder
from tests.support.docs.report import commit, machine, write_section
from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import LabError
from tests.support.lab.rig import Living, Rig

pytestmark = [pytest.mark.slow, pytest.mark.campaign]

SINK = "/dev/shm/sink"  # tmpfs: neither side waits for a disk
BANNER = r"xl migration receiver ready, send binary domain data.\n"
WINDOW = 12.0  # s of a turn that count, at least
SILENT = 120.0  # s without a word of the guest, which has one for each second: it hardly runs
JUDGED = 3  # turns of each way in a campaign
LATE = 1.2  # of the interval: beyond it the guest had less to bear than was meant
BROKEN = 10  # turns at most that are taken again because QEMU broke the guest
EPOCHS_LEAST = 3  # of a window, or what is judged did not happen
BEGIN_LIMIT = 240.0  # s until a way has made its first copy and takes checkpoints
# Page writes over 32 MiB, never asleep. The first write to a page after an epoch goes through Xen's dirty log, which
# takes most of a guest's time in software emulation.
LOAD = Guest("beside", pages=8192, rate=2000, spin=True)
WAYS = ("nothing", "floor", "floor with the log", "xl remus", "checkpointd")

# Without a mapping, and with an ioreq server only beside the log: what those cost the guest is ours, not the floor's.
FLOOR = """
import signal, sys, time
from checkpointd.hypervisor.xen.lib import check, ffi, lib, open_libs
from checkpointd.native import Bitmap
domid, interval, log = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3] == "log"
stop = []
signal.signal(signal.SIGTERM, lambda *_: stop.append(True))
made = ffi.new("struct xen_domain **")
libs = open_libs(untested=False)
check(lib.xen_domain_new(libs, domid, 1 << 36, b"", made), "cannot attach")
table = ffi.cast("struct ck_hypervisor *", lib.xen_domain_table(made[0]))
nr_pfns = lib.xen_domain_nr_pfns(made[0])
bitmap = Bitmap(nr_pfns)
pointer = ffi.cast("struct ck_bitmap *", bitmap.address)
if log:
    check(lib.xen_p2m_begin(made[0], False, ffi.new("uint16_t *")), "no map")
    check(lib.xen_log_begin(made[0]), "no log")
due = time.monotonic()
while not stop:
    assert table.suspend(table.domain, 10**10) == 0
    assert not log or table.harvest(table.domain, pointer, lib.CK_HARVEST_FINAL) == 0
    assert table.resume(table.domain) == 0
    due = max(due + interval, time.monotonic())
    time.sleep(max(0.0, due - time.monotonic()))
if log:
    check(lib.xen_log_off(libs, domid), "the log stays on")
    check(lib.xen_p2m_end(made[0]), "an ioreq server is left")
"""
STOPS = """
import sys, time
from checkpointd.bench.xl_remus import Stops
stops, told = Stops(int(sys.argv[1])), 0
print("looking", flush=True)
while True:
    stops.poll()
    if stops.count() > told:
        print(stops.mean(told, 1), flush=True)
        told += 1
    time.sleep(stops.every)
"""
# What the sink has taken is let go each second: the dirt of a turn would not fit dom0's memory.
LET_GO = f"""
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
# The goals (see judge_stall, judge_rate).
STALL_GOAL, RATE_GOAL = 0.10, 0.95


@dataclass(frozen=True, slots=True)
class Turn:
    """Figures of one turn."""

    stalled: float  # share of the time in stalls above 2 ms
    longest: float  # ms
    rate: float  # page writes a second
    epochs: int
    stopped: float  # s, from outside
    cpu: float  # s of dom0
    seconds: float  # the turn's length

    @property
    def cpu_ms_an_epoch(self) -> float:
        return 1000 * self.cpu / self.epochs if self.epochs else 0.0

    @property
    def stopped_ms_an_epoch(self) -> float:
        return 1000 * self.stopped / self.epochs if self.epochs else 0.0

    @property
    def stall_ms_an_epoch(self) -> float:
        return 1000 * self.seconds * self.stalled / self.epochs if self.epochs else 0.0


def dom0_seconds(host: Machine) -> float:
    return float(host.ssh("xl list 0 | awk 'NR == 2 {print $NF}'").out)


class Stops:
    """Sees a domain stop and go on, from outside, as Xen tells it; that takes a tenth of one processor."""

    def __init__(self, host: Machine, domid: int) -> None:
        self._host = host
        host.ssh(
            f"rm -f /root/stops; setsid {VENV}/bin/python3 -c {shlex.quote(STOPS)} {domid} >/root/stops"
            " 2>/root/stops.log </dev/null & echo $! >/root/stops.pid; until [ -s /root/stops ]; do sleep 0.1; done"
        )

    def seen(self) -> list[float]:
        """How long each lasted, s."""
        return [float(word) for word in self._host.ssh("cat /root/stops").out.split()[1:]]

    def wait(self, count: int, what: str) -> None:
        """Wait until so many more stops are over."""
        most, deadline = len(self.seen()) + count, time.monotonic() + BEGIN_LIMIT
        while len(self.seen()) < most:
            assert time.monotonic() < deadline, what
            time.sleep(1)  # each look costs dom0 a process

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._host.ssh("kill $(cat /root/stops.pid) || cat /root/stops.log")


@contextmanager
def checkpoints(rig: Rig, living: Living, way: str, interval: int, stops: Stops) -> Iterator[None]:
    """`way` takes checkpoints of the guest meanwhile; afterwards it runs undisturbed again."""
    host = rig.a
    if way == "nothing":
        yield
        return
    host.ssh(
        f"rm -f {SINK}; setsid python3 -c {shlex.quote(LET_GO)} </dev/null >/root/let-go.log 2>&1 &"
        " echo $! >/root/let-go.pid"
    )
    try:
        with taken(rig, living, way, interval):
            stops.wait(4, f"{way} takes no checkpoints")
            yield
    finally:
        host.ssh(f"kill $(cat /root/let-go.pid) || cat /root/let-go.log; rm -f {SINK}")


@contextmanager
def taken(rig: Rig, living: Living, way: str, interval: int) -> Iterator[None]:
    host = rig.a
    if way == "checkpointd":
        source = Path(recorder.__file__).read_text(encoding="utf-8")
        command = f"exec {VENV}/bin/python3 -c {shlex.quote(source)} {living.domid} {SINK} {interval / 1000}"
    elif way.startswith("floor"):
        log = "log" if way.endswith("log") else "none"
        command = f"exec {VENV}/bin/python3 -c {shlex.quote(FLOOR)} {living.domid} {interval / 1000} {log}"
    else:
        sink = f"printf '{BANNER}'; exec cat > {SINK}"
        command = f"xl remus -F -n -d -i {interval} -s '' {living.guest.name} {shlex.quote(sink)}"
    host.ssh(f"setsid sh -c {shlex.quote(command)} </dev/null >/root/beside.log 2>&1 & echo $! >/root/beside.pid")
    try:
        yield
    finally:
        # The floor and the recorder shut down cleanly. `xl remus` is killed, and may leave the guest suspended.
        signal = "KILL" if way == "xl remus" else "TERM"
        host.ssh(
            f"pkill -{signal} -s $(cat /root/beside.pid); while pgrep -s $(cat /root/beside.pid); do sleep 0.2; done;"
            f" checkpointd recover --domid {living.domid} --force"
        )
        living.console.wait_ticks(3, after=time.monotonic())


def turn(rig: Rig, living: Living, way: str, interval: int) -> Turn:
    """The turn between two lines of the guest, each of which tells what it felt since the line before."""
    console = living.console
    with Stops(rig.a, living.domid) as stops, checkpoints(rig, living, way, interval, stops):
        began, _ = console.wait_felt(1, SILENT, after=time.monotonic())[0]
        cpu, before = dom0_seconds(rig.a), len(stops.seen())
        seen = console.wait_felt(1, SILENT, after=began)
        while sum(felt.seconds for _, felt in seen) < WINDOW:
            seen = console.wait_felt(len(seen) + 1, SILENT, after=began)
        cpu, stopped = dom0_seconds(rig.a) - cpu, stops.seen()[before:]
    assert way == "nothing" or len(stopped) >= EPOCHS_LEAST, f"{way}: {len(stopped)} checkpoints"
    each = [felt for _, felt in seen]
    seconds = sum(felt.seconds for felt in each)
    return Turn(
        min(1.0, sum(felt.stall_ms for felt in each) / 1000 / seconds),
        max(felt.longest_ms for felt in each),
        sum(felt.ops for felt in each) / seconds,
        len(stopped),
        sum(stopped),
        cpu,
        seconds,
    )


FenceWindows = dict[str, list[Turn]]  # by who took checkpoints


@dataclass(frozen=True, slots=True)
class Verdict:
    holds: bool | None  # what the engine alone decides is as it should be; None: nothing is left to it
    text: str  # for the report: that, and the goal, which the guest's processor decides as well


def said(met: bool) -> str:
    return "met" if met else "missed"


def judge_stall(felt: FenceWindows) -> Verdict:
    """The goal: above the floor, at most a tenth of xl remus's stall. The engine's own part of that is how long the
    guest is stopped, which dom0 sees.
    """

    def above(floor: str, what: Callable[[Turn], float]) -> float:
        """checkpointd's to xl remus's."""
        median = {way: statistics.median(map(what, felt[way])) for way in WAYS}
        return (median["checkpointd"] - median[floor]) / (median["xl remus"] - median[floor])

    stall = above("floor", lambda turn: turn.stall_ms_an_epoch)
    logged = above("floor with the log", lambda turn: turn.stall_ms_an_epoch)
    stopped = above("floor", lambda turn: turn.stopped_ms_an_epoch)
    return Verdict(
        stopped <= STALL_GOAL,
        f"Of what xl remus adds to the floor, checkpointd adds to the guest's stall in an epoch {stall:.1%} (goal:"
        f" at most {STALL_GOAL:.0%}, {said(stall <= STALL_GOAL)}), above the floor with the log {logged:.1%}; to the "
        f"time that it is stopped {stopped:.1%}.",
    )


def judge_rate(felt: FenceWindows) -> Verdict:
    """The goal: the load keeps 95 % of its rate. Cleaning the log takes some of it, whoever does it; of what that
    leaves the engine is not to take more than xl remus.
    """

    def share(way: str) -> float:
        rate, free = (statistics.median(turn.rate for turn in felt[which]) for which in (way, "nothing"))
        return rate / free

    kept, remus = share("checkpointd"), share("xl remus")
    every = statistics.median(turn.seconds / turn.epochs for turn in felt["checkpointd"])
    late = every > LATE * 0.1
    goal = f"not shown, for an epoch came every {every * 1000:.0f} ms only" if late else said(kept >= RATE_GOAL)
    return Verdict(
        kept >= remus if share("floor with the log") else None,
        f"The load keeps {kept:.1%} of its rate (goal: at least {RATE_GOAL:.0%} at 100 ms, {goal}), with "
        f"xl remus {remus:.1%}; on the floor {share('floor'):.1%}, on that with the log "
        f"{share('floor with the log'):.1%}.",
    )


@pytest.mark.parametrize(
    ("interval", "judge"), [pytest.param(500, judge_stall, id="500ms"), pytest.param(100, judge_rate, id="100ms")]
)
def test_beside_xl_remus(
    rig: Rig,
    guest_was_broken: Callable[[], bool],
    rounds: Callable[[int], int],
    interval: int,
    judge: Callable[[FenceWindows], Verdict],
    request: pytest.FixtureRequest,
) -> None:
    """All ways take turns, JUDGED times. The medians decide whether the goal is met."""
    rig.b.monitor("stop")
    try:
        felt, broken = compare(rig, guest_was_broken, interval, rounds(JUDGED))
    finally:
        rig.b.monitor("cont")
    verdict = judge(felt)
    section = f"beside xl remus: {request.node.callspec.id}"
    write_section(section, f"{table(felt, broken, rig.a)}\n{verdict.text}\n")
    if verdict.holds is None:
        pytest.skip(verdict.text)
    assert verdict.holds, verdict.text


def create(rig: Rig) -> Living:
    living = rig.create(LOAD, ticks=5)
    if int(rig.a.ssh("xl info nr_cpus").out) > 1:
        # dom0 has one then: two vcpus on one processor would wait for each other, in the pause as well.
        rig.a.ssh(f"xl vcpu-set 0 1 && xl vcpu-pin 0 all 0 && xl vcpu-pin {living.domid} all 1")
    return living


def compare(rig: Rig, guest_was_broken: Callable[[], bool], interval: int, rounds: int) -> tuple[FenceWindows, int]:
    """Run all ways in turns. Also returns how many turns were repeated because QEMU had broken the guest."""
    living, broken = create(rig), 0
    felt: FenceWindows = {way: [] for way in WAYS}
    for _, way in product(range(rounds), WAYS):
        while True:
            try:
                felt[way].append(turn(rig, living, way, interval))
                break
            except (LabError, AssertionError):
                broken += 1
                if not guest_was_broken() or broken > BROKEN:
                    raise
                # An engine takes the fault for a reboot, and follows it.
                rig.a.ssh(f"xl destroy {LOAD.name}", check=False)
                living = create(rig)
    return felt, broken


def table(felt: FenceWindows, broken: int, host: Machine) -> str:
    lines = [
        f"Commit {commit()}. {machine()}; Xen {host.ssh('xl info xen_version').out.strip()} in software emulation.",
        f"PVH guest, {LOAD.memory} MiB, {LOAD.rate} page writes a second over {LOAD.pages * 4 // 1024} MiB; "
        f"{len(felt['floor'])} turns of {WINDOW:.0f} s or more each, medians (least to most). "
        f"{broken} turns were taken again, for QEMU had broken the guest. dom0's CPU has that of looking at it.",
        "",
        "| what takes checkpoints | time in stalls | stall, ms an epoch | longest stall, ms"
        " | stopped, ms an epoch | load's rate | epochs in a turn | dom0 CPU, ms an epoch |",
        "|---|---|---|---|---|---|---|---|",
    ]
    free = statistics.median(turn.rate for turn in felt["nothing"])

    def spread(values: Iterable[float], form: str) -> str:
        sorted_ = sorted(values)
        middle, least, most = (format(value, form) for value in (statistics.median(sorted_), sorted_[0], sorted_[-1]))
        return f"{middle} ({least} to {most})"

    for way, turns in felt.items():
        cells = (
            spread((t.stalled for t in turns), ".1%"),
            spread((t.stall_ms_an_epoch for t in turns), ".0f"),
            spread((t.longest for t in turns), ".0f"),
            spread((t.stopped_ms_an_epoch for t in turns), ".0f"),
            spread((t.rate / free for t in turns), ".0%"),
            spread((t.epochs for t in turns), ".0f"),
            spread((t.cpu_ms_an_epoch for t in turns), ".0f"),
        )
        lines.append(f"| {way} | {' | '.join(cells)} |")
    return "\n".join([*lines, ""])
