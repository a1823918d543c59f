"""Half an hour of protection at 100 ms: memory, mappings, descriptors and threads stay flat on both hosts.

The test samples the daemons, the supervisor, and the services that they use:
xenstored, an HVM guest's device model, dom0's kernel, and Xen.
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
from tests.support.lab.rig import Rig, RunningGuest

pytestmark = pytest.mark.campaign

STEADY = Guest("steady", pages=1024, rate=200)
# The HVM guest has PV drivers, because without them it gets too little CPU to tick at this interval. The engine still
# stops and saves its device model in each epoch.
GUESTS = {"pvh": STEADY, "hvm": replace(STEADY, pages=256, rate=50, hvm=True, store=True, requests=4)}
INTERVAL = "100ms"
SECONDS = 1800.0
SAMPLE_EVERY = 30.0  # s; each sample starts processes in dom0, which is slow under emulation
WARM_UP = 0.3  # share of the run in which arenas and allocators are still growing
# From the middle to the end. This run has only some hundred epochs, so per-epoch leaks are left to the 10,000 of
# tests/campaign/test_soak.py. It targets memory that Xen's libraries and the kernel retain.
GROWTH_MAX_KIB = 1024
# The same for a host, whose kernel also serves the test's sampling.
HOST_GROWTH_MAX_KIB = 4096
TENTHS = 10


@dataclass(frozen=True, slots=True)
class ProcessUsage:
    rss_kib: int
    anonymous_kib: int  # the anonymous part
    descriptors: int
    threads: int
    mappings: int


# Prints the fields of ProcessUsage on one line.
_PROCESS_COMMAND = (
    "cd /proc/{pid} && awk '/^VmRSS|^RssAnon/ {{print $2}}' status | tr '\\n' ' '"
    " && echo $(ls fd | wc -l) $(ls task | wc -l) $(wc -l < maps)"
)


@dataclass(frozen=True, slots=True)
class HostUsage:
    """The memory of a host."""

    kernel_kib: int  # unreclaimable memory of dom0's kernel
    xen_taken_kib: int  # allocated by Xen to domains or to itself


_HOST_COMMAND = (
    "awk '/^(SUnreclaim|PageTables|KernelStack|Percpu):/ {sum += $2} END {print sum}' /proc/meminfo"
    " && xl info | awk '/^total_memory/ {total = $3} /^free_memory/ {free = $3} END {print (total - free) * 1024}'"
)


def sample_host(host: Machine) -> HostUsage:
    return HostUsage(*map(int, host.ssh(_HOST_COMMAND).out.split()))


@dataclass(frozen=True, slots=True)
class Process:
    host: Machine
    pid: int

    def sample(self) -> ProcessUsage:
        return ProcessUsage(*map(int, self.host.ssh(_PROCESS_COMMAND.format(pid=self.pid)).out.split()))


def processes(rig: Rig, running: RunningGuest, primary: Daemon, secondary: Daemon) -> dict[str, Process]:
    """Return the sampled processes by their names in the report, once the replica has a domain."""
    rig.warm()
    state = json.loads(rig.a.ssh(f"cat /run/checkpointd/xen/{running.domid}.json").out)
    stores = {
        f"xenstored on {host.name}": Process(host, int(host.ssh("pgrep -o xenstored").out)) for host in (rig.a, rig.b)
    }
    found = {
        "primary": Process(rig.a, primary.pid),
        "its supervisor": Process(rig.a, state["supervisor_pid"]),
        "secondary": Process(rig.b, secondary.pid),
        **stores,
    }
    if running.guest.hvm:
        pid = rig.a.ssh(f"xenstore-read /local/domain/{running.domid}/image/device-model-pid").out
        found["device model"] = Process(rig.a, int(pid))
    return found


Sample = TypeVar("Sample", ProcessUsage, HostUsage)


def warm(samples: Sequence[Sample]) -> Sequence[Sample]:
    return samples[int(len(samples) * WARM_UP) :]


def growth(samples: Sequence[Sample]) -> Sample:
    """Return the growth after the warm-up: the median of the second half minus that of the first."""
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
def test_soak_resource_usage_stays_flat(rig: Rig, kind: str) -> None:
    if GUESTS[kind].store:
        rig.make_volumes(GUESTS[kind])
    running = rig.create(GUESTS[kind])
    secondary = rig.secondary()
    primary = rig.primary(running, interval=INTERVAL)
    first = rig.protected(running, primary)["acked_epoch"]
    watched = processes(rig, running, primary, secondary)
    samples: dict[str, list[ProcessUsage]] = {name: [] for name in watched}
    host_samples: dict[str, list[HostUsage]] = {"a": [], "b": []}
    ticks = len(running.console.ticks)
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        time.sleep(SAMPLE_EVERY)
        for name, process in watched.items():
            samples[name].append(process.sample())
        for host in (rig.a, rig.b):
            host_samples[host.name].append(sample_host(host))
    last = rig.protected(running, primary)["acked_epoch"]
    seen = [tick for _, tick in running.console.ticks[ticks:]]
    write_section(f"xen soak: {kind}", report(samples, host_samples, last - first, len(seen)))  # also if the test fails
    assert seen
    assert all(tick.ok for tick in seen)
    for name, taken in samples.items():
        grown = growth(taken)
        assert grown.anonymous_kib <= GROWTH_MAX_KIB, f"{name}: {grown}"
        assert grown.rss_kib <= GROWTH_MAX_KIB, f"{name}: {grown}"
        assert grown.descriptors <= 0, f"{name}: {grown}"
        assert grown.threads <= 0, f"{name}: {grown}"
        assert grown.mappings <= 0, f"{name}: {grown}"
    for name, had in host_samples.items():
        taken_more = growth(had)
        assert taken_more.kernel_kib <= HOST_GROWTH_MAX_KIB, f"host {name}: {taken_more}"
        assert taken_more.xen_taken_kib <= HOST_GROWTH_MAX_KIB, f"host {name}: {taken_more}"


def report(
    samples: dict[str, list[ProcessUsage]], host_samples: dict[str, list[HostUsage]], epochs: int, ticks: int
) -> str:
    lines = [
        f"Commit {commit()}; {machine()}, in software emulation. {SECONDS / 60:.0f} minutes at {INTERVAL}: "
        f"{epochs} epochs, one every {SECONDS / epochs:.1f} s (the fastest possible here); {ticks} ticks of the guest, "
        "each with all of its memory checked.",
        f"Medians after a warm-up of {WARM_UP:.0%}, and their growth from the first half of the rest to the second.",
        "",
        *table("process", ProcessUsage, samples),
        "",
        *table("host", HostUsage, host_samples),
        "",
        "Anonymous memory in each tenth of the run, KiB:",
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
