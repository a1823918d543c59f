"""The daemons as systemd units, with a fake systemctl. tests/integration/cluster runs them as children."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from checkpointd.cluster.local.services import SECONDARY, ChildServices, Service, SystemdServices, choose_services
from checkpointd.daemon.systemd import is_powering_off
from checkpointd.util.errors import DaemonError
from tests.support import ROOT
from tests.support.fakes.scripts import script

PRIMARY = Service("6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11")
UNITS = ROOT / "deploy" / "systemd"


@pytest.fixture
def services(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SystemdServices:
    (tmp_path / "run/systemd/units").mkdir(parents=True)
    script(
        tmp_path / "systemctl",
        f"""echo "$@" >>{tmp_path}/calls
for unit; do :; done
link={tmp_path}/run/systemd/units/invocation:$unit
case $1 in
start) ln -s 6a1bd0f3a0c44d6c9d1f0e2b7c5a9e11 "$link" ;;
stop) rm -f "$link" ;;
kill) [ -L "$link" ] || {{ echo "Failed to kill unit $unit: No main process to kill" >&2; exit 1; }} ;;
esac""",
    )
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return SystemdServices(tmp_path / "run", ChildServices(tmp_path / "children", tmp_path, list))


@pytest.mark.parametrize(
    ("cgroup", "kind"),
    [
        ("0::/system.slice/checkpointd.service", SystemdServices),
        ("1:name=systemd:/system.slice/checkpointd.service", SystemdServices),
        ("0::/system.slice/my-checkpointd.service", ChildServices),
        ("0::/user.slice/user-0.slice/session-3.scope", ChildServices),
    ],
)
def test_units_are_used_only_under_the_agents_unit(tmp_path: Path, cgroup: str, kind: type) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text(f"{cgroup}\n")
    assert isinstance(choose_services(tmp_path, tmp_path, list, tmp_path), kind)


@pytest.mark.parametrize("service", [SECONDARY, PRIMARY])
def test_start_passes_options_in_the_file_that_the_unit_reads(
    services: SystemdServices, tmp_path: Path, service: Service
) -> None:
    value = 'a "b" $c `d` \\e'
    assert not services.exists(service)
    services.start(service, {"peer-timeout": value})
    assert services.exists(service)
    unit = (UNITS / service.unit.replace(str(service.uuid), "")).read_text().replace("%i", str(service.uuid))
    (file,) = re.findall(r"^EnvironmentFile=-/(.*)$", unit, re.MULTILINE)
    # systemd.exec(5): the escapes between double quotes are those of the shell.
    assert subprocess.getoutput(f'. {tmp_path / file}; printf %s "$CHECKPOINTD_PEER_TIMEOUT"') == value


def test_kill_spares_supervisor_and_cancels_restart(services: SystemdServices, tmp_path: Path) -> None:
    services.start(PRIMARY, {})
    services.kill(PRIMARY)
    assert (tmp_path / "calls").read_text().splitlines()[1:] == [
        f"kill --kill-who=main --signal=SIGKILL {PRIMARY.unit}",
        f"stop --no-block {PRIMARY.unit}",  # at shutdown, the job waits for the agent
    ]
    assert not services.exists(PRIMARY)
    assert not list((tmp_path / "run/checkpointd/services").iterdir()), "a later pair must not get these options"
    services.kill(PRIMARY)


def test_failure_of_systemctl_is_reported(services: SystemdServices, tmp_path: Path) -> None:
    script(tmp_path / "systemctl", 'echo "Failed to start $3: Unit $3 is masked." >&2; exit 1')
    with pytest.raises(DaemonError, match="is masked"):
        services.start(SECONDARY, {})


def test_start_while_host_shuts_down_runs_a_child(
    services: SystemdServices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = "Failed to start $3: Transaction for $3/start is destructive (tmp.mount has 'stop' job queued)."
    script(tmp_path / "systemctl", f'[ $1 = start ] && echo "{refusal}" >&2 || echo stopping; exit 1')
    monkeypatch.setattr("checkpointd.cluster.local.services.module_command", lambda *_: ["sleep", "600"])
    services.start(PRIMARY, {})
    assert services.exists(PRIMARY)
    services.kill(PRIMARY)
    assert not services.exists(PRIMARY)
    assert f"{PRIMARY.name}.log" in services.last_error(PRIMARY)


def test_last_error_is_the_daemons_message(services: SystemdServices, tmp_path: Path) -> None:
    script(
        tmp_path / "journalctl", r"printf 'checkpointd: Invalid arguments:\n  --interval: 1h\nNothing to recover.\n'"
    )
    assert services.last_error(PRIMARY).startswith("checkpointd: Invalid arguments: --interval: 1h See `journalctl")


def test_agent_stops_before_what_a_drain_needs() -> None:
    agent, target = (UNITS / "checkpointd.service").read_text(), "before-checkpointd.target"
    assert re.findall(r"^After=.*$", agent, re.MULTILINE) == [f"After={target}"]
    after = " ".join(re.findall(r"^After=(.*)$", (UNITS / target).read_text(), re.MULTILINE))
    assert {SECONDARY.unit, "xendomains.service", "etcd.service", "basic.target"} <= set(after.split())
    assert f"\nBefore={target}\n" in (UNITS / "checkpointd-primary@.service").read_text()
    for unit in UNITS.glob("*.service"):  # these would stop a daemon with the agent
        assert not re.search(r"^(PartOf|BindsTo|Requires)=", unit.read_text(), re.MULTILINE)


def test_systemd_does_not_end_a_drain_that_advances() -> None:
    agent = (UNITS / "checkpointd.service").read_text()
    assert "\nNotifyAccess=exec\n" in agent  # otherwise ExecStop cannot extend its timeout
    assert "\nJobTimeoutSec=1d\n" in (UNITS / "reboot.target.d/checkpointd.conf").read_text()


@pytest.mark.usefixtures("services")
@pytest.mark.parametrize(("target", "stays_off"), [("poweroff", True), ("halt", True), ("reboot", False)])
def test_poweroff_is_distinguished_from_reboot(tmp_path: Path, target: str, *, stays_off: bool) -> None:
    jobs = f"412 {target}.target start waiting", "431 checkpointd.service stop running"
    script(tmp_path / "systemctl", "\n".join(f"echo {job}" for job in jobs))
    assert is_powering_off() is stays_off
