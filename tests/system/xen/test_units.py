"""The systemd units as they are shipped, with the sandbox that they ask for."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator

import pytest

from tests.support.lab import daemons
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import goes_on
from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import MANUAL, ROOT
from tests.support.lab.rig import FAILOVER_LIMIT, PATIENT, SILENCE, Rig

UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))
KEPT = Guest("kept", pages=256, rate=50)
WHOLE = Guest("whole", pages=256, rate=50, network=True, store=True)
START_LIMIT = "600"  # s; systemd's own 90 are for machines that are not emulated
PRIMARY, SECONDARY = "checkpointd-primary@{uuid}", "checkpointd-secondary"
# Of the secondary: nobody tells it of an engine that was killed with its watcher, and it would fence host a.
NEVER_SILENT = "10m"
STANDBY = {"peer-timeout": SILENCE, "fence-command": "lab-fence", "fence-timeout": "60s", "receive-buffer": "256MiB"}
TICKS_AFTER = 3
# Replaces systemd's limit, and nothing else of a unit.
SLOW = f"[Service]\\nTimeoutStartSec={START_LIMIT}\\n"


@pytest.fixture
def install(hosts: dict[str, Machine]) -> Iterator[Callable[[Machine, str, dict[str, str]], None]]:
    """Units and configuration as docs/guide/operations.md says; gone at the end."""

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
    """Start a unit; its daemon, once systemd calls the unit active."""
    host.ssh(f"systemctl start {unit}", timeout=float(START_LIMIT) + 60)
    return current(host, unit)


def wait_on(host: Machine, condition: str) -> None:
    loop = f"until {condition}; do sleep 2; done"
    host.ssh(f"timeout {START_LIMIT} sh -c {shlex.quote(loop)}", timeout=float(START_LIMIT) + 60)


def current(host: Machine, unit: str) -> Daemon:
    return Daemon(host, unit, int(host.ssh(f"systemctl show -P MainPID {unit}").out))


def test_units_protect_a_guest_and_let_it_run_on(
    rig: Rig, install: Callable[[Machine, str, dict[str, str]], None]
) -> None:
    """Units protect a guest with a network and a disk. SIGKILL of the primary's whole unit, with the watcher and all
    that record the guest's writes: its ExecStopPost lets the guest run on, and systemd starts an engine that protects
    it again. That one has xl create the guest anew when it reboots. Stopped in order, the secondary has nothing left of
    it.
    """
    rig.make_volumes()
    living = rig.create(WHOLE)
    install(
        rig.b,
        "secondary",
        {
            "listen": rig.b.address,
            "peer-timeout": NEVER_SILENT,
            # on a busy machine systemd may take longer than a real host would be given
            "engine-restart-timeout": NEVER_SILENT,
            "fence-command": "lab-fence",
        },
    )
    install(rig.a, "primary", {"secondary": rig.b.address, "interval": "500ms", **PATIENT})
    unit = PRIMARY.format(uuid=living.uuid)
    started(rig.b, SECONDARY)
    first = started(rig.a, unit)
    rig.protected(living, first)

    rig.a.ssh(f"systemctl kill -s KILL --kill-whom=all {unit}")
    rig.runs_on_a(living)
    goes_on(living.console, time.monotonic(), FAILOVER_LIMIT)  # its disk, too
    deadline = time.monotonic() + float(START_LIMIT)
    while (second := current(rig.a, unit)).pid in (0, first.pid):
        assert time.monotonic() < deadline, "systemd starts no engine"
        time.sleep(1)
    journal = rig.a.ssh(f"journalctl -u {unit} --no-pager").out
    assert "code=killed, status=9/KILL" in journal
    rig.protected(living, second)

    rig.a.ssh(f"xl reboot {living.domid}")
    wait_on(rig.a, f"id=$(xl domid {WHOLE.name} 2>/dev/null) && [ $id != {living.domid} ]")
    again = rig.living(rig.a, WHOLE, living.console)
    rig.protected(again, second)

    rig.a.ssh(f"systemctl stop {unit}", timeout=300)
    rig.runs_on_a(again)
    assert rig.a.ssh(f"systemctl show -P Result {unit}").out.strip() == "success"
    assert rig.domain(rig.b, "secondary")["state"] == "invalidated"


def test_a_guest_is_given_up_as_the_document_says(
    rig: Rig, install: Callable[[Machine, str, dict[str, str]], None]
) -> None:
    """The primary's host has fallen silent and could not be fenced: for all that the secondary knows it has the only
    copy, and does not end.
    """
    living = rig.create(KEPT)
    install(rig.b, "secondary", {"listen": rig.b.address, **STANDBY, "fence-command": "false"})
    started(rig.b, SECONDARY)
    rig.protected(living, rig.primary(living))
    rig.a.ssh("pkill -KILL -f checkpointd")  # the watcher, too
    wait_on(rig.b, f"journalctl -u {SECONDARY} --no-pager | grep -q 'not fenced'")

    section = MANUAL.read_text(encoding="utf-8").partition("### Discarding the standby's copy")[2]
    rig.b.ssh(section.split("```")[1].replace("web", KEPT.name).strip())
    wait_on(rig.b, f"! xl list | grep -q {KEPT.name}")
    rig.b.ssh(f"systemctl restart {SECONDARY}", timeout=float(START_LIMIT) + 60)  # it no longer refuses to exit
    (daemon,) = daemons.status(rig.b)["daemons"]
    assert daemon["domains"] == []
    rig.a.ssh(f"checkpointd recover --domid {living.domid}")
    rig.runs_on_a(living)


@pytest.mark.loses_host
def test_a_guest_with_devices_goes_on_under_the_unit(
    rig: Rig, install: Callable[[Machine, str, dict[str, str]], None]
) -> None:
    """xl attaches disk and network, by scripts that write where they like, only once host a is off: what keeps them
    from it shows then. Both work on host b.
    """
    living = rig.create(Guest("devices", pages=256, rate=50, network=True, disk=True))
    install(rig.b, "secondary", {"listen": rig.b.address, **STANDBY})
    started(rig.b, SECONDARY)
    rig.protected(living, rig.primary(living))
    there = rig.console(rig.b, living.guest.name)
    rig.a.pull_plug()
    ticks = [tick for _, tick in there.wait_ticks(TICKS_AFTER, FAILOVER_LIMIT)]
    assert all(tick.ok for tick in ticks), there.text
    assert ticks[-1].disk > ticks[0].disk
    assert rig.answers(rig.b)
