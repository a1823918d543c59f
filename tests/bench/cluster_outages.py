"""Measures how long a client waits at a switchover and at the loss of a host, in a cluster with default settings."""

from __future__ import annotations

import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from checkpointd.daemon import history
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support.harness.processes import until
from tests.support.measurement.host_info import HostInfo
from tests.support.oracles.durability import DurabilityClient

TEXT = "a client's longest wait at a switchover and at the loss of a host; three hosts, real etcd, default settings"

RUNS = {Size.SMALL: 1, Size.FULL: 5}
RETRY = 0.005  # s until a request is repeated, and so how exactly a wait is timed
GOALS = {  # ms
    "switchover, including the usual wait for an epoch": Goal(250),
    "loss of the owner": Goal(4000),
    "loss of the standby": Goal(4000),
    "from the loss of the owner until protected again": Goal(5000),
    "from the loss of the standby until protected again": Goal(5000),
}


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    taken: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="b", dir="/tmp") as directory, ClusterRig(Path(directory)) as rig:
        first = next(iter(rig.hosts.values()))
        info = first.create_guest("web", "--memory", "16MiB", "--disk", "8MiB")
        first.run("protect", "web")
        address, _, port = str(info.config["address"]).rpartition(":")
        with DurabilityClient({"any": (address, int(port))}, retry=RETRY) as client:
            for _ in range(RUNS[size]):
                for what, seconds in once(rig, client):
                    taken[what].append(1000 * seconds)
        assert (client.checker.violations, client.checker.rollbacks) == ([], [])
    for what, goal in GOALS.items():
        yield Measurement(what, "ms", Spread.of(sorted(taken[what])), goal=goal)


def once(rig: ClusterRig, client: DurabilityClient) -> Iterator[tuple[str, float]]:
    def healthy() -> dict[str, Any]:
        (guest,) = rig.hosts["alpha"].wait_for(lambda status: status["health"] == "healthy", "health")["guests"]
        client.longest_wait = 0.0
        return dict(guest)

    def protected_after(began: float) -> float:
        """Wait for protection without starting a process, which would compete for the processors."""
        until(lambda: any(protected_since(each, began) for each in rig.hosts.values()), "protection")
        now = time.monotonic()
        until(lambda: client.last_reply > now, "a reply")
        return min(at for each in rig.hosts.values() for at in protected_since(each, began)) - began

    healthy()
    began = time.time()
    rig.hosts["alpha"].run("switchover", "web")
    protected_after(began)
    yield "switchover, including the usual wait for an epoch", client.longest_wait
    for role, field in (("owner", "host"), ("standby", "standby")):
        lost, began = rig.hosts[healthy()[field]], time.time()
        lost.power_off()
        yield f"from the loss of the {role} until protected again", protected_after(began)
        yield f"loss of the {role}", client.longest_wait
        lost.power_on()


def protected_since(host: ClusterHost, began: float) -> list[float]:
    """Return the Unix times after `began` at which an engine on this host has reached protection."""
    changes = history.read(host.state_dir)
    return [each.time for each in changes if (each.role, each.state) == ("primary", "protected") and each.time > began]
