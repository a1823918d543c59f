"""A live process is never reported as gone, from any namespace and with any /proc."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import asdict
from typing import Any

import pytest

from checkpointd.daemon.control import ControlServer
from checkpointd.daemon.registry import Registration
from tests.support.harness.prerequisites import failure_of, skip_if
from tests.support.rigs.embedded_guests import Side
from tests.support.rigs.host_processes import wait_exit

LIMIT = 60.0  # s, for an interpreter
# Probes, from another namespace, a guest and a daemon that run in this one.
PROBE = """
import json, os, sys
from pathlib import Path
from checkpointd.util.proc import HostIdentity, ProcessWatch, identify
from checkpointd.daemon import registry
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
run_dir, host = Path(sys.argv[1]), HostIdentity(**json.loads(sys.argv[2]))
print(json.dumps({
    "gone": ProcessWatch(host).gone(0),
    "alive": EmbeddedFence(host).probe(1.0).alive,
    "guests": [info.domid for info in EmbeddedHypervisor("primary", run_dir).domains()],
    "daemons": [entry.id for entry in registry.running(run_dir)],
    "itself": ProcessWatch(identify()).gone(0),
}))
"""
FROM = {
    "the same place": [],
    "another mount namespace": ["--mount"],
    "another time": ["--time", "--boottime", "1000000", "--fork"],
    "a container": ["--pid", "--fork", "--mount-proc"],
    "a container whose /proc is from outside": ["--pid", "--fork"],
}


def probe_from(where: str, side: Side, host: Any) -> dict[str, Any]:
    as_user = ["--user", "--map-root-user"] * (os.geteuid() != 0 and bool(FROM[where]))
    box = ["unshare", *as_user, *FROM[where]] if FROM[where] else []
    if box:
        skip_if(failure_of(*box, "true"))
    run_dir = side.hypervisor.namespace.parent.parent
    done = subprocess.run(
        [*box, sys.executable, "-P", "-c", PROBE, str(run_dir), json.dumps(asdict(host))],
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("where", FROM)
def test_live_process_is_not_gone_from_any_namespace(primary: Side, where: str) -> None:
    info = primary.guest(domid=4)
    run_dir = primary.hypervisor.namespace.parent.parent
    with (
        ControlServer(run_dir, "primary-4", {}) as orders,
        Registration(run_dir, "primary", "4", domid=4, http=None, control_socket=str(orders.path)),
    ):
        found = probe_from(where, primary, info.host)
    assert found["gone"] is not True
    assert found["alive"] is not False
    assert found["guests"] == [4]
    assert found["daemons"] == ["4"]
    assert found["itself"] is False
    wait_exit(info.host.pid, 9)
    found = probe_from(where, primary, info.host)
    assert (found["guests"], found["daemons"]) == ([], [])
