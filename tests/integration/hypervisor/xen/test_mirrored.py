"""Guests in --mode disks on fake Xen hosts: which are accepted, and their boot, drill and switchover."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.util.errors import UnsupportedGuestError
from deploy.demos.rig import Daemon
from tests.integration.hypervisor.xen.test_commands import Hosts, assert_resumed, xen_pair  # noqa: F401 (fixture)
from tests.support.fakes.xen_host.cpus import NEWER, OLDER
from tests.support.harness.files import find_files
from tests.support.harness.processes import until
from tests.support.rigs.daemon_clocks import expire, wait_for_last_messages
from tests.support.rigs.xen_hosts import CONFIGS, XenHost

# ruff: noqa: F811 (the imported fixture)

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(request: pytest.FixtureRequest, short_tmp_path: Path) -> Iterator[Hosts]:
    """The parameter is the kind of guest. A PV guest has a standby with an older CPU."""
    kind, cpu = ("pvh", OLDER) if request.param == "pv" else (request.param, NEWER)
    with XenHost(short_tmp_path / "a", kind, 1) as a, XenHost(short_tmp_path / "b", kind, 50, cpu) as b:
        if request.param == "pv":
            a.config.write_text(CONFIGS[kind].replace('"pvh"', '"pv"'))
        a.boot()
        yield a, b
        for log in find_files(short_tmp_path, "*.log"):
            print(f"--- {log}\n{log.read_text()}")  # noqa: T201 (pytest shows this after a failure)


def mirror(a: XenHost, b: XenHost) -> Daemon:
    primary = a.start("primary", "primary", "web", "--no-metrics", "--mode", "disks")
    primary.state("mirrored")
    until(lambda: not b.status("secondary")["domains"][0]["not_ready"], "the standby's readiness check")
    return primary


def is_tracked(host: XenHost) -> tuple[bool, bool]:
    """Return whether the guest has a dirty log, and whether it has the engine's ioreq server."""
    state = engine_state.load(host.run_dir, host.domid)
    assert state
    return bool(host.xen.host_logs(host.domid)), state.ioreq_server is not None


@pytest.mark.parametrize("hosts", ["pv"], indirect=True)
def test_pv_guest_is_mirrored_to_an_older_cpu_and_boots_there(xen_pair: Hosts) -> None:
    a, b = xen_pair
    code, refusal = a.call("primary", "web", "--no-metrics")
    assert (code, "--mode disks" in " ".join(refusal.split())) == (UnsupportedGuestError.exit_code, True)
    mirror(a, b)
    assert a.status("primary")["memory_problem"]["code"] == "pv-guest"
    assert "needs --mode disks" in " ".join(a.call("reload", "web", "--mode", "remus").stdout.split())
    value = a.write()
    assert (is_tracked(a), b.toolstack.domains()) == ((False, False), {})

    a.power_off()
    wait_for_last_messages(b)
    expire(b.daemons[0], "peer-lost")
    b.run("failover", "web", "--force")
    until(lambda: b.status("secondary")["domains"][0]["state"] == "active", "the boot")
    config = b.toolstack.listing(b.domid)[0]["config"]
    assert (config["c_info"]["type"], config["nics"][0]["mac"]) == ("pv", "00:16:3e:00:00:01")
    assert (b.in_memory, b.on_disk, b.xen.host_runs(b.domid)) == (0, value, 1)
    assert b.write() == b.on_disk


@pytest.mark.parametrize("hosts", ["pv"], indirect=True)
def test_drill_boots_an_isolated_copy_and_fails_unless_that_writes(xen_pair: Hosts) -> None:
    """A fake guest runs no code, so the copy never writes to its disk."""
    a, b = xen_pair
    mirror(a, b)
    a.write()
    drill = b.start("drill", "drill", "web", "--buffer", "16MiB", "--timeout", "10m")
    until(lambda: b.xen.host_runs(b.toolstack.domains().get("web--drill", 99)) == 1, "the copy's boot")
    domid = b.toolstack.domains()["web--drill"]
    config = b.toolstack.listing(domid)[0]["config"]
    assert (config["nics"][0]["bridge"], "web.img" in config["disks"][0]["pdev_path"]) == ("none", False)
    b.xen.xc_domain_shutdown(None, domid, 3)  # SHUTDOWN_crash
    assert drill.wait() != 0
    assert "has not booted: it has crashed" in b.status("secondary")["domains"][0]["last_drill"]["problem"]["message"]
    assert (b.toolstack.domains(), b.kernel.tables) == ({}, {})
    assert a.status("primary")["state"] == "mirrored"


@pytest.mark.parametrize("hosts", ["virtio"], indirect=True)
def test_memory_is_tracked_only_while_it_is_replicated(xen_pair: Hosts) -> None:
    a, b = xen_pair
    primary = mirror(a, b)
    assert is_tracked(a) == (False, False)
    a.run("reload", "web", "--mode", "remus")
    primary.state("protected")
    assert is_tracked(a) == (True, True)
    a.run("reload", "web", "--mode", "disks")
    until(lambda: is_tracked(a) == (False, False), "the end of the dirty log")
    value = a.write()
    a.run("switchover", "web")
    assert_resumed(b, value)
