"""The systemd units as shipped, including their sandboxing."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator

import pytest

from tests.support.lab import daemons
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.guests import STORAGE_PATHS, Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ROOT
from tests.support.lab.rig import FAILOVER_LIMIT, PEER_TIMEOUT, RELAXED_TIMEOUTS, Rig

UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))
GUIDE = ROOT / "docs/guide/pair.md"
SMALL_GUEST = Guest("kept", pages=256, rate=50)
WITH_DEVICES = Guest("whole", pages=256, rate=50, network=True, store=True)
START_LIMIT = "600"  # s; systemd's default of 90 is too short under emulation
PRIMARY, SECONDARY = "checkpointd-primary@{uuid}", "checkpointd-secondary"
# The secondary's timeout. It is not notified if an engine is killed with its supervisor, and would fence host a.
LONG_TIMEOUT = "10m"
SECONDARY_OPTIONS = {
    "peer-timeout": PEER_TIMEOUT,
    "fence-command": "lab-fence",
    "fence-timeout": "60s",
    "receive-buffer": "256MiB",
    "storage-paths": STORAGE_PATHS,
}
TICKS_AFTER = 3
# A drop-in that changes only the start timeout.
SLOW = f"[Service]\\nTimeoutStartSec={START_LIMIT}\\n"


@pytest.fixture
def install(hosts: dict[str, Machine]) -> Iterator[Callable[[Machine, str, dict[str, str]], None]]:
    """A function that installs the units and a configuration as documented. Both are removed afterwards."""

    def install(host: Machine, role: str, options: dict[str, str]) -> None:
        host.put("/etc/systemd/system", *UNITS)
        lines = [f"[{role}]", *(f'{name} = "{value}"' for name, value in options.items())]
        drop_ins = "".join(
            f" mkdir -p /etc/systemd/system/{unit.name}.d;"
            f" printf '{SLOW}' >/etc/systemd/system/{unit.name}.d/slow.conf;"
            for unit in UNITS
        )
        host.ssh(
            f"printf '%s\\n' {shlex.join(lines)} >/etc/checkpointd.toml;{drop_ins}"
            f" ln -sf {VENV}/bin/checkpointd /usr/bin/checkpointd; systemctl daemon-reload"
        )

    yield install
    names = " ".join(unit.name for unit in UNITS)
    for host in hosts.values():
        if host.record:
            host.ssh(
                "systemctl kill -s KILL --kill-whom=all 'checkpointd-*'; systemctl stop 'checkpointd-*';"
                f" cd /etc/systemd/system && rm -rf {names} checkpointd-*.service.d;"
                " rm -f /etc/checkpointd.toml /usr/bin/checkpointd; systemctl daemon-reload",
                check=False,
            )


def started(host: Machine, unit: str) -> Daemon:
    """Start a unit, and return its daemon once the unit is active."""
    host.ssh(f"systemctl start {unit}", timeout=float(START_LIMIT) + 60)
    return current(host, unit)


def wait_on(host: Machine, condition: str) -> None:
    loop = f"until {condition}; do sleep 2; done"
    host.ssh(f"timeout {START_LIMIT} sh -c {shlex.quote(loop)}", timeout=float(START_LIMIT) + 60)


def current(host: Machine, unit: str) -> Daemon:
    return Daemon(host, unit, int(host.ssh(f"systemctl show -P MainPID {unit}").out))


def test_primary_unit_recovers_from_a_kill_and_follows_a_reboot(
    rig: Rig, install: Callable[[Machine, str, dict[str, str]], None]
) -> None:
    """The guest has a network and a disk. After SIGKILL of all processes of the primary's unit, ExecStopPost resumes
    the guest, and systemd starts a new engine. That engine recreates the guest with xl when it reboots. After a clean
    stop, the secondary has dropped its replica.
    """
    rig.make_volumes()
    running = rig.create(WITH_DEVICES)
    install(
        rig.b,
        "secondary",
        {
            "listen": rig.b.address,
            "peer-timeout": LONG_TIMEOUT,
            # on a busy machine systemd may exceed the timeout of a real host
            "engine-restart-timeout": LONG_TIMEOUT,
            "fence-command": "lab-fence",
            "storage-paths": STORAGE_PATHS,
        },
    )
    install(rig.a, "primary", {"secondary": rig.b.address, "interval": "500ms", **RELAXED_TIMEOUTS})
    unit = PRIMARY.format(uuid=running.uuid)
    started(rig.b, SECONDARY)
    first = started(rig.a, unit)
    rig.protected(running, first)

    rig.a.ssh(f"systemctl kill -s KILL --kill-whom=all {unit}")
    rig.check_runs_on_a(running)
    wait_disk_io(running.console, time.monotonic(), FAILOVER_LIMIT)  # its disk, too
    deadline = time.monotonic() + float(START_LIMIT)
    while (second := current(rig.a, unit)).pid in (0, first.pid):
        assert time.monotonic() < deadline, "systemd starts no engine"
        time.sleep(1)
    journal = rig.a.ssh(f"journalctl -u {unit} --no-pager").out
    assert "code=killed, status=9/KILL" in journal
    rig.protected(running, second)

    rig.a.ssh(f"xl reboot {running.domid}")
    wait_on(rig.a, f"id=$(xl domid {WITH_DEVICES.name} 2>/dev/null) && [ $id != {running.domid} ]")
    again = rig.running(rig.a, WITH_DEVICES, running.console)
    rig.protected(again, second)

    rig.a.ssh(f"systemctl stop {unit}", timeout=300)
    rig.check_runs_on_a(again)
    assert rig.a.ssh(f"systemctl show -P Result {unit}").out.strip() == "success"
    assert rig.domain(rig.b, "secondary")["state"] == "invalidated"


def test_documented_discard_lets_a_secondary_with_the_only_copy_restart(
    rig: Rig, install: Callable[[Machine, str, dict[str, str]], None]
) -> None:
    """The primary is unresponsive and cannot be fenced. The secondary may hold the only copy, so it refuses to exit."""
    running = rig.create(SMALL_GUEST)
    install(rig.b, "secondary", {"listen": rig.b.address, **SECONDARY_OPTIONS, "fence-command": "false"})
    started(rig.b, SECONDARY)
    rig.protected(running, rig.primary(running))
    rig.a.ssh("pkill -KILL -f checkpointd")  # the supervisor too
    wait_on(rig.b, f"journalctl -u {SECONDARY} --no-pager | grep -q 'not fenced'")

    section = GUIDE.read_text(encoding="utf-8").partition("### Discard a replica")[2]
    rig.b.ssh(section.split("```")[1].replace("web", SMALL_GUEST.name).strip())
    wait_on(rig.b, f"! xl list | grep -q {SMALL_GUEST.name}")
    rig.b.ssh(f"systemctl restart {SECONDARY}", timeout=float(START_LIMIT) + 60)  # it no longer refuses to exit
    (daemon,) = daemons.status(rig.b)["daemons"]
    assert daemon["domains"] == []
    rig.a.ssh(f"checkpointd recover --domid {running.domid}")
    rig.check_runs_on_a(running)


@pytest.mark.loses_host
def test_failover_under_the_secondary_unit_attaches_disk_and_network(
    rig: Rig, install: Callable[[Machine, str, dict[str, str]], None]
) -> None:
    """xl runs the hotplug scripts only during the failover, so a sandbox that blocks their writes shows only then."""
    running = rig.create(Guest("devices", pages=256, rate=50, network=True, disk=True))
    install(rig.b, "secondary", {"listen": rig.b.address, **SECONDARY_OPTIONS})
    started(rig.b, SECONDARY)
    rig.protected(running, rig.primary(running))
    there = rig.console(rig.b, running.guest.name)
    rig.a.pull_plug()
    ticks = [tick for _, tick in there.wait_ticks(TICKS_AFTER, FAILOVER_LIMIT)]
    assert all(tick.ok for tick in ticks), there.text
    assert ticks[-1].disk > ticks[0].disk
    assert rig.echoes(rig.b)
