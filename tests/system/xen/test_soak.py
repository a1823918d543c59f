"""Half an hour of protection at 100 ms: memory, mappings, descriptors and threads stay flat on both hosts.

The test watches the daemons, what they keep beside them (the watcher, and xl with its helper), and what serves them:
xenstored, an HVM guest's device model, dom0's kernel, and Xen itself.
"""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, fields, replace
from typing import TypeVar

import pytest

from tests.support.docs.report import commit, machine, write_section
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import Guest
from tests.support.lab.machine import Machine
from tests.support.lab.rig import Living, Rig

pytestmark = pytest.mark.campaign

STEADY = Guest("steady", pages=1024, rate=200)
# The HVM guest has PV drivers, because a guest without them gets too little of an emulated host to tick at this
# interval. The engine still stops and saves its device model in each epoch.
GUESTS = {"pvh": STEADY, "hvm": replace(STEADY, pages=256, rate=50, hvm=True, store=True, requests=4)}
INTERVAL = "100ms"
SECONDS = 1800.0
SAMPLE_EVERY = 30.0  # s; each look costs a dom0 processes, which are slow in software emulation
WARM_UP = 0.3  # share of the run before which arenas, allocators and xl have not reached their size
# From the middle to the end. What an epoch leaves behind shows in the 10,000 of tests/campaign/test_soak.py: here, in
# software emulation, there are some hundreds. What shows here is what only Xen's libraries, xl and the kernel keep.
GROWTH_MAX_KIB = 1024
# The same of a whole host, whose kernel also serves the test's own looks.
HOST_GROWTH_MAX_KIB = 4096
TENTHS = 10


@dataclass(frozen=True, slots=True)
class Vitals:
    rss_kib: int
    anonymous_kib: int  # of it anonymous
    descriptors: int
    threads: int
    mappings: int


# One line: the fields of Vitals, as /proc tells them.
_LOOK = (
    "cd /proc/{pid} && awk '/^VmRSS|^RssAnon/ {{print $2}}' status | tr '\\n' ' '"
    " && echo $(ls fd | wc -l) $(ls task | wc -l) $(wc -l < maps)"
)


@dataclass(frozen=True, slots=True)
class Room:
    """The memory of a host."""

    kernel_kib: int  # that dom0's kernel has for itself and cannot give back
    xen_taken_kib: int  # that Xen has given to somebody, or keeps


_LOOK_AT_HOST = (
    "awk '/^(SUnreclaim|PageTables|KernelStack|Percpu):/ {sum += $2} END {print sum}' /proc/meminfo"
    " && xl info | awk '/^total_memory/ {total = $3} /^free_memory/ {free = $3} END {print (total - free) * 1024}'"
)


def look_at_host(host: Machine) -> Room:
    return Room(*map(int, host.ssh(_LOOK_AT_HOST).out.split()))


@dataclass(frozen=True, slots=True)
class Process:
    host: Machine
    pid: int

    def look(self) -> Vitals:
        return Vitals(*map(int, self.host.ssh(_LOOK.format(pid=self.pid)).out.split()))


def processes(rig: Rig, living: Living, primary: Daemon, secondary: Daemon) -> dict[str, Process]:
    """All processes by their names in the report, once xl has taken in an epoch."""
    rig.warm()
    note = json.loads(rig.a.ssh(f"cat /run/checkpointd/xen/{living.domid}.json").out)
    xl = int(rig.b.ssh("pgrep -o -f '[x]l migrate-receive'").out)  # Debian's runs by its path
    helper = int(rig.b.ssh("pgrep -f '[l]ibxl-save-helper'").out)
    stores = {
        f"xenstored on {host.name}": Process(host, int(host.ssh("pgrep -o xenstored").out)) for host in (rig.a, rig.b)
    }
    found = {
        "primary": Process(rig.a, primary.pid),
        "its watcher": Process(rig.a, note["supervisor_pid"]),
        "secondary": Process(rig.b, secondary.pid),
        "its xl": Process(rig.b, xl),
        "xl's helper": Process(rig.b, helper),
        **stores,
    }
    if living.guest.hvm:
        pid = rig.a.ssh(f"xenstore-read /local/domain/{living.domid}/image/device-model-pid").out
        found["device model"] = Process(rig.a, int(pid))
    return found


Sample = TypeVar("Sample", Vitals, Room)


def warm(samples: Sequence[Sample]) -> Sequence[Sample]:
    return samples[int(len(samples) * WARM_UP) :]


def growth(samples: Sequence[Sample]) -> Sample:
    """The growth after the warm-up: the median of the second half less that of the first."""
    half = len(warm(samples)) // 2
    first, second = warm(samples)[:half], warm(samples)[half:]
    return type(samples[0])(
        *(
            round(statistics.median(late) - statistics.median(early))
            for early, late in zip(
                zip(*map(astuple, first), strict=True), zip(*map(astuple, second), strict=True), strict=True
            )
        )
    )


@pytest.mark.parametrize("kind", GUESTS)
def test_half_an_hour(rig: Rig, kind: str) -> None:
    if GUESTS[kind].store:
        rig.make_volumes(GUESTS[kind])
    living = rig.create(GUESTS[kind])
    secondary = rig.secondary()
    primary = rig.primary(living, interval=INTERVAL)
    first = rig.protected(living, primary)["acked_epoch"]
    watched = processes(rig, living, primary, secondary)
    samples: dict[str, list[Vitals]] = {name: [] for name in watched}
    rooms: dict[str, list[Room]] = {"a": [], "b": []}
    ticks = len(living.console.ticks)
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        time.sleep(SAMPLE_EVERY)  # seen from outside, so nothing tells when to look
        for name, process in watched.items():
            samples[name].append(process.look())
        for host in (rig.a, rig.b):
            rooms[host.name].append(look_at_host(host))
    last = rig.protected(living, primary)["acked_epoch"]
    seen = [tick for _, tick in living.console.ticks[ticks:]]
    write_section(f"xen soak: {kind}", report(samples, rooms, last - first, len(seen)))  # also if the test fails
    assert seen
    assert all(tick.ok for tick in seen)
    for name, taken in samples.items():
        grown = growth(taken)
        assert grown.anonymous_kib <= GROWTH_MAX_KIB, f"{name}: {grown}"
        assert grown.rss_kib <= GROWTH_MAX_KIB, f"{name}: {grown}"
        assert grown.descriptors <= 0, f"{name}: {grown}"
        assert grown.threads <= 0, f"{name}: {grown}"
        assert grown.mappings <= 0, f"{name}: {grown}"
    for name, had in rooms.items():
        taken_more = growth(had)
        assert taken_more.kernel_kib <= HOST_GROWTH_MAX_KIB, f"host {name}: {taken_more}"
        assert taken_more.xen_taken_kib <= HOST_GROWTH_MAX_KIB, f"host {name}: {taken_more}"


def report(samples: dict[str, list[Vitals]], rooms: dict[str, list[Room]], epochs: int, ticks: int) -> str:
    lines = [
        f"Commit {commit()}; {machine()}, in software emulation. {SECONDS / 60:.0f} minutes at {INTERVAL}: "
        f"{epochs} epochs, one in {SECONDS / epochs:.1f} s, which is what one takes here; {ticks} ticks of the guest, "
        "each with all of its memory checked.",
        f"Medians after a warm-up of {WARM_UP:.0%}, and their growth from the first half of the rest to the second.",
        "",
        *table("process", Vitals, samples),
        "",
        *table("host", Room, rooms),
        "",
        "Own memory by tenths of that time, from the first on, KiB:",
        "",
    ]
    for name, taken in samples.items():
        tenth = len(taken) // TENTHS
        course = [
            round(statistics.median(one.anonymous_kib for one in taken[begin : begin + tenth]))
            for begin in range(0, tenth * TENTHS, tenth)
        ]
        lines.append(f"- {name}: {', '.join(map(str, course))}")
    return "\n".join([*lines, ""])


def table(what: str, kind: type[Sample], samples: Mapping[str, Sequence[Sample]]) -> list[str]:
    names = [field.name.replace("_", " ") for field in fields(kind)]
    lines = [f"| {what} | {' | '.join(names)} |", "|---|" + "---:|" * len(names)]
    for name, taken in samples.items():
        middle = [round(statistics.median(column)) for column in zip(*map(astuple, warm(taken)), strict=True)]
        cells = (f"{value} ({grown:+d})" for value, grown in zip(middle, astuple(growth(taken)), strict=True))
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return lines
