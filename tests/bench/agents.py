"""Measures agent processes with a real etcd: their cost while idle, and their reaction to the loss of a host.

In the simulated cluster, each agent has a FakeLocalHost, which reads the lost hosts from a file.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from checkpointd.cluster.store import ClusterStore
from checkpointd.daemon import registry
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.ha.schema import Guest, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.errors import DaemonError
from checkpointd.wire.keys import KeyStore
from deploy.demos.cluster_rig import ClusterRig
from deploy.demos.ports import free_port
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support import ROOT
from tests.support.harness.processes import until
from tests.support.measurement.host_info import HostInfo
from tests.support.rigs import etcd

TEXT = "idle agents, with real guests and in a simulated cluster of 16 hosts and 200 guests; needs etcd"

SIMULATED = {Size.SMALL: (3, 3, 1), Size.FULL: (16, 200, 3)}  # hosts, guests, and hosts that are lost one by one
REAL_GUESTS = 12  # per host, as owner and as standby: its share of the simulated cluster
IDLE = {Size.SMALL: 0.1, Size.FULL: 20.0}  # s; two polls of each peer
SETTLE = 300.0  # s for all guests to become protected
CPU, MEMORY, DECIDED = Goal(0.5), Goal(60), Goal(2)  # per cent of a core, MiB, s
CHECK = 0.05  # s between two reads of etcd, and so how exactly the last compare-and-swap is timed

_AGENT = """
import sys
from pathlib import Path
from checkpointd.cli.main import main
from checkpointd.cluster.local import local_host
from tests.support.fakes.local_host import FakeLocalHost

local_host.LocalHost = lambda host, **_: FakeLocalHost(host.id, lambda: Path(sys.argv[1]).read_text().split())
sys.exit(main(["agent", "--no-metrics", "--log-level=error", "--timeout-factor=10", *sys.argv[2:]]))
"""


def run(size: Size, _host: HostInfo) -> Iterator[Measurement]:
    with tempfile.TemporaryDirectory() as directory:
        yield from _simulated(Path(directory), size)
    if size is Size.FULL:
        with tempfile.TemporaryDirectory() as directory:
            yield from _real(Path(directory))


def _simulated(directory: Path, size: Size) -> Iterator[Measurement]:
    count, guests, losses = SIMULATED[size]
    what = f"{count} hosts, {guests} simulated guests"
    lost = directory / "lost"
    lost.touch()
    with ExitStack() as stack:
        server = stack.enter_context(etcd.etcd_cluster(directory / "etcd", 3 if size is Size.FULL else 1))
        hosts = [_new_host(directory / f"host{number}") for number in range(count)]
        memberships = [etcd.join(server, directory / host.name / "state", host) for host in hosts]
        store = stack.enter_context(etcd.store_of(memberships[-1]))
        for number in range(guests):
            spec = etcd.example_guest(number, hosts[0]).spec
            store.add_guest(spec.info.uuid, Guest(spec, TermRecord(1, hosts[number % count].id, None, Cause.PROTECT)))
        agents = []
        for host in hosts:
            places = [f"--{kind}-dir={directory / host.name / kind}" for kind in ("state", "run")]
            command = [sys.executable, "-c", _AGENT, str(lost), f"--config={os.devnull}", *places]
            agents.append(stack.enter_context(subprocess.Popen(command, cwd=ROOT)))
            stack.callback(agents[-1].kill)
        run_dirs = [directory / host.name / "run" for host in hosts]
        until(lambda: _protected(run_dirs) == guests, "protection of all guests", SETTLE)
        yield from _idle(what, [agent.pid for agent in agents], IDLE[size])

        taken = []
        for number in range(losses):
            agents[number].kill()
            lost.write_text(" ".join(host.id for host in hosts[: number + 1]))
            taken.append(_time_record_changes(store, hosts[number], run_dirs))
            until(lambda: _protected(run_dirs) == guests, "protection of all guests", SETTLE)
        yield Measurement(
            f"{what}: from a host's timeout to its last compare-and-swap", "s", Spread.of(taken), goal=DECIDED
        )


def _new_host(directory: Path) -> Host:
    key = KeyStore(directory / "state" / "keys").own().public.decode()
    return Host(name=directory.name, key=key, address="127.0.0.1", agent_port=free_port(), control_port=1, bulk_port=1)


def _time_record_changes(store: ClusterStore, lost: Host, run_dirs: Sequence[Path]) -> float:
    """Wake the agents as their daemons would. Return the seconds until no record names the lost host."""
    started = time.monotonic()
    for run_dir in run_dirs:
        wake_agent(run_dir)
    while any(lost.id in (guest.record.owner, guest.record.standby) for guest in store.read().guests.values()):
        assert time.monotonic() - started < SETTLE
        time.sleep(CHECK)
    return time.monotonic() - started


def _protected(run_dirs: Sequence[Path]) -> int:
    """Return the number of guests that the running agents report as protected."""
    time.sleep(CHECK * len(run_dirs))  # the queries must not load the agents
    count = 0
    for entry in filter(None, map(registry.agent, run_dirs)):
        with suppress(DaemonError):  # it was killed, or the machine is overloaded
            status: dict[str, Any] = send_command(entry, requests.Status()) or {}
            guests = (status.get("report") or {}).get("guests", {}).values()
            count += sum(bool(guest["engine"]) and guest["engine"]["state"] == "protected" for guest in guests)
    return count


def _real(directory: Path) -> Iterator[Measurement]:
    with ClusterRig(directory, ("alpha", "beta"), members=1) as rig:
        for host in rig.hosts.values():
            for number in range(REAL_GUESTS):
                name = host.create_guest(f"{host.name}{number}", "--memory", "4MiB").name
                host.run("protect", name, "--interval", "2s", "--no-wait")
        run_dirs = [host.run_dir for host in rig.hosts.values()]
        until(lambda: _protected(run_dirs) == 2 * REAL_GUESTS, "protection of all guests", SETTLE)
        pids = [entry.pid for entry in map(registry.agent, run_dirs) if entry]
        yield from _idle(f"2 hosts, {2 * REAL_GUESTS} embedded guests", pids, IDLE[Size.FULL])


def _idle(what: str, pids: Sequence[int], duration: float) -> Iterator[Measurement]:
    time.sleep(duration)  # for the last reports to spread
    before, started = [_cpu_seconds(pid) for pid in pids], time.monotonic()
    time.sleep(duration)
    used = [_cpu_seconds(pid) - then for pid, then in zip(pids, before, strict=True)]
    shares = [100 * seconds / (time.monotonic() - started) for seconds in used]
    yield Measurement(f"{what}: CPU of an idle agent", "% of a core", Spread.of(shares), goal=CPU)
    yield Measurement(
        f"{what}: its resident memory", "MiB", Spread.of([_resident_mib(pid) for pid in pids]), goal=MEMORY
    )


def _cpu_seconds(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # the process's CPU clock, as clock_getcpuclockid(3) returns it


def _resident_mib(pid: int) -> float:
    (kib,) = re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(encoding="ascii"))
    return int(kib) / 1024
