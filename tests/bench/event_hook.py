"""Measures a failover in a cluster while the event hook of each host misbehaves."""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

from deploy.demos.cluster_rig import ClusterRig
from tests.bench.floods import RETRY, outage
from tests.bench.results import Goal, Measurement, Spread
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo
from tests.support.oracles.durability import DurabilityClient

TEXT = "a failover in a cluster whose event hook hangs, fails or floods, relative to one without a hook"

RUNS = {Size.SMALL: 1, Size.FULL: 3}
HOOKS = {  # the events of `protect` start them, so each runs during the failover
    "hangs": "sleep 600",
    "fails": "false",
    "floods its output": "yes",
    "runs eight busy processes": "sh -c 'for n in $(seq 8); do yes >/dev/null & done; wait'",
}


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    hooks = HOOKS if size is Size.FULL else {"hangs": HOOKS["hangs"]}
    taken = [(what, failover(hooks.get(what, ""))) for what in ["", *hooks] * RUNS[size]]
    usual = sorted(seconds for what, seconds in taken if not what)
    for hook in hooks:
        ours = sorted(seconds for what, seconds in taken if what == hook)
        ratio = Spread.of([each / statistics.median(usual) for each in ours])
        yield Measurement(f"the hook {hook}", "s", Spread.of(ours), "no hook", Spread.of(usual), ratio, Goal(1.1))


def failover(hook: str) -> float:
    """Return the seconds for which a client waits after the loss of the owner. `hook`: a command; "": none."""
    with (
        patch.dict(os.environ, CHECKPOINTD_EVENT_HOOK=hook),
        tempfile.TemporaryDirectory(dir="/tmp") as path,
        ClusterRig(Path(path), ("a", "b"), members=1) as rig,
    ):
        owner = rig.hosts["a"]
        guest = owner.create_guest("web", "--memory", "16MiB", "--disk", "8MiB")
        address, _, port = str(guest.config["address"]).rpartition(":")
        owner.run("protect", "web")
        with DurabilityClient({"any": (address, int(port))}, retry=RETRY) as client:
            owner.wait_for(lambda status: status["health"] == "healthy", "health")
            return outage(owner, client)
