"""Measures how long an idle guest is unprotected after its switchover, in a cluster with default settings."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from checkpointd.daemon import history
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.util.domain_info import DomainInfo
from deploy.demos.cluster_rig import ClusterRig
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import PATIENCE
from tests.bench.cluster_outages import protected_since
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support.harness.processes import until
from tests.support.measurement.host_info import HostInfo

TEXT = "the unprotected time after a switchover, by the guest's memory; three hosts, real etcd, default settings"

RUNS = {Size.SMALL: 1, Size.FULL: 5}
MEMORY_MIB = {Size.SMALL: (16,), Size.FULL: (16, 4096)}
PROGRAM_PAGES = 2048  # more than the program has for itself, which a load cannot write
GOAL = Goal(3)  # s


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    for mib in MEMORY_MIB[size]:
        with tempfile.TemporaryDirectory(prefix="b", dir="/tmp") as directory, ClusterRig(Path(directory)) as rig:
            first = rig.hosts["alpha"]
            populate(first.create_guest("web", "--memory", f"{mib}MiB", "--disk", "8MiB"), (mib << 20) // PAGE_SIZE)
            first.run("protect", "web")
            seconds, sent = zip(*(once(rig) for _ in range(RUNS[size])), strict=True)
        yield Measurement(f"{mib} MiB: until protected again", "s", Spread.of(sorted(seconds)), goal=GOAL)
        yield Measurement(f"{mib} MiB: sent by the new owner", "KiB", Spread.of(sorted(each / 1024 for each in sent)))


def populate(info: DomainInfo, pages: int) -> None:
    """Let the guest write to its pages, so that they are not zero. Each takes one step."""
    with closing(UdpTransport(str(info.config["address"]))) as transport:
        client = KvClient(transport, "load", timeout=PATIENCE)
        end = client.request("load", f"{pages - PROGRAM_PAGES}@1").step + pages
        until(lambda: toolstack.query(info).step > end, "the load")
        client.request("load", "0")


def once(rig: ClusterRig) -> tuple[float, int]:
    """Return the seconds from the guest's start on its new owner until it is protected, and the bytes sent."""
    (guest,) = rig.hosts["alpha"].wait_for(lambda status: status["health"] == "healthy", "health")["guests"]
    target, began = rig.hosts[guest["standby"]], time.time()
    target.run("switchover", "web")
    until(lambda: protected_since(target, began), "protection")
    started = max(each.time for each in history.read(target.state_dir) if each.state == "active")
    return min(protected_since(target, began)) - started, target.status("primary")["sent_bytes"]
