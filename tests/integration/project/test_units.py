"""The order in which a real systemd starts and stops the units of deploy/systemd."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from checkpointd.cluster.local.services import AGENT_UNIT, SECONDARY, Service, is_shutting_down
from checkpointd.daemon.systemd import is_powering_off
from tests.support import ROOT, release
from tests.support.docs.examples import code_block
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.service_manager import SERVICES, ServiceManager, no_service_manager

pytestmark = pytest.mark.slow

UNITS = ROOT / "deploy/systemd"
PRIMARY = Service("2f1e8a34").unit
DAEMONS = (SECONDARY.unit, PRIMARY)
NEEDED_BY_A_DRAIN = (*DAEMONS, *SERVICES)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ServiceManager]:
    skip_if(no_service_manager())
    with ServiceManager(tmp_path, UNITS) as manager:
        monkeypatch.setenv("PATH", f"{manager.bin}:{os.environ['PATH']}")
        yield manager


def boot(host: ServiceManager) -> None:
    host.systemctl("start", "multi-user.target")
    assert host.show(AGENT_UNIT) == "active"
    host.systemctl("start", *DAEMONS)  # as the agent does


def boot_previous_release(host: ServiceManager, directory: Path) -> None:
    skip_if(release.unavailable())
    release.extract(directory)
    host.install(directory / "deploy/systemd")
    host.systemctl("daemon-reload")
    boot(host)


def upgrade_package(host: ServiceManager) -> None:
    host.install(UNITS)
    script = (ROOT / "deploy/debian/checkpointd.postinst").read_text().replace("/run/systemd/system", "/")
    subprocess.run(["sh", "-c", script, "postinst", "configure", "0.3.0"], check=True, timeout=TIMEOUT)


def upgrade_by_hand(host: ServiceManager) -> None:
    host.install(UNITS)
    host.systemctl("daemon-reload")


def assert_agent_can_restart(host: ServiceManager) -> None:
    """Restart the agent in each possible way."""
    host.systemctl("restart", AGENT_UNIT)
    host.systemctl("stop", AGENT_UNIT)
    host.systemctl("start", AGENT_UNIT)
    crashed = host.show(AGENT_UNIT, "MainPID")
    host.systemctl("kill", "--signal=KILL", AGENT_UNIT)
    until(lambda: host.show(AGENT_UNIT, "MainPID") not in (crashed, "0"), "the restart after a crash")
    assert not is_shutting_down(), "the agent's ExecStop would move the guests"


def assert_shutdown_drains_first(host: ServiceManager, target: str) -> None:
    with host.delaying("stop", AGENT_UNIT):
        host.systemctl("start", "--no-block", "--job-mode=replace-irreversibly", target)
        host.await_state(AGENT_UNIT, "deactivating")
        assert host.show(AGENT_UNIT, "MainPID") != "0"
        assert [unit for unit in NEEDED_BY_A_DRAIN if host.show(unit) != "active"] == []
        assert (is_shutting_down(), is_powering_off()) == (True, target == "poweroff.target")
    host.await_state(target, "active")
    assert [unit for unit in (AGENT_UNIT, *NEEDED_BY_A_DRAIN) if host.show(unit) != "inactive"] == []


@pytest.mark.parametrize(
    "command",
    [
        ("stop", SECONDARY.unit),
        ("restart", SECONDARY.unit),
        ("restart", "checkpointd*"),
        ("stop", "checkpointd*"),
        ("restart", SECONDARY.unit, *SERVICES, "network-online.target"),  # most of these wait for the secondary
    ],
    ids=" ".join,
)
def test_agent_restarts_while_the_secondary_waits_for_it(host: ServiceManager, command: tuple[str, ...]) -> None:
    boot(host)
    with host.delaying("stop", SECONDARY.unit):
        host.systemctl("--no-block", *command)
        host.await_state(SECONDARY.unit, "deactivating")
        assert_agent_can_restart(host)


def test_agent_returns_from_rescue_mode_while_the_secondary_waits_for_it(host: ServiceManager) -> None:
    boot(host)
    with host.delaying("stop", SECONDARY.unit):
        host.systemctl("isolate", "rescue.target")
        host.await_state(AGENT_UNIT, "inactive")
        host.await_state(SECONDARY.unit, "deactivating")
        host.systemctl("isolate", "--no-block", "multi-user.target")
        host.await_state(AGENT_UNIT, "active")


def test_agent_first_starts_while_the_secondary_of_a_pair_stops(host: ServiceManager) -> None:
    host.systemctl("start", SECONDARY.unit)
    until(lambda: not host.systemctl("list-jobs", "--no-legend"), "the end of all jobs")
    with host.delaying("stop", SECONDARY.unit):
        host.systemctl("stop", "--no-block", SECONDARY.unit)
        assert_agent_can_restart(host)


@pytest.mark.parametrize(("job", "state"), [("start", "activating"), ("stop", "deactivating")])
def test_agent_restarts_while_a_primary_has_a_job(host: ServiceManager, job: str, state: str) -> None:
    boot(host)
    with host.delaying(job, PRIMARY):
        host.systemctl("restart", "--no-block", PRIMARY)
        host.await_state(PRIMARY, state)
        assert_agent_can_restart(host)


def test_restart_of_a_unit_restarts_no_other_daemon(host: ServiceManager) -> None:
    boot(host)
    for unit in (AGENT_UNIT, *NEEDED_BY_A_DRAIN):
        others = [each for each in (AGENT_UNIT, *DAEMONS) if each != unit]
        before = [host.show(each, "MainPID") for each in others]
        host.systemctl("restart", unit)
        assert [host.show(each, "MainPID") for each in others] == before


def test_upgrade_in_the_guide_keeps_the_secondary_until_the_agent_has_stopped(host: ServiceManager) -> None:
    """The agent would start it again."""
    first, *_ = re.findall(r"systemctl stop (.*)", code_block("guide/cluster.md", "systemctl stop checkpointd"))
    boot(host)
    with host.delaying("stop", AGENT_UNIT):
        host.systemctl("stop", "--no-block", *first.split())
        host.await_state(AGENT_UNIT, "deactivating")
        assert host.show(SECONDARY.unit) == "active"


@pytest.mark.parametrize("service", SERVICES)
def test_agent_waits_at_boot(host: ServiceManager, service: str) -> None:
    with host.delaying("start", service):
        host.systemctl("start", "--no-block", "multi-user.target")
        host.await_state(service, "activating")
        until(lambda: host.systemctl("list-jobs").count(" running") == 1, "the start of all that need not wait")
        upgrade_package(host)  # as unattended-upgrades may
        assert host.show(AGENT_UNIT) == "inactive"
    host.await_state(AGENT_UNIT, "active")


@pytest.mark.parametrize("target", ["reboot.target", "poweroff.target"])
def test_shutdown_stops_the_agent_before_what_a_drain_needs(host: ServiceManager, target: str) -> None:
    boot(host)
    host.systemctl("restart", AGENT_UNIT, *DAEMONS)
    assert_shutdown_drains_first(host, target)


@pytest.mark.parametrize("upgrade", [upgrade_package, upgrade_by_hand])
def test_reboot_right_after_an_upgrade_drains_first(
    host: ServiceManager, tmp_path: Path, upgrade: Callable[[ServiceManager], None]
) -> None:
    boot_previous_release(host, tmp_path / "previous")
    before = [host.show(unit, "MainPID") for unit in (AGENT_UNIT, *DAEMONS)]
    upgrade(host)
    assert [host.show(unit, "MainPID") for unit in (AGENT_UNIT, *DAEMONS)] == before
    assert_shutdown_drains_first(host, "reboot.target")


def test_agent_restarts_after_an_upgrade_during_which_the_secondary_waits(host: ServiceManager, tmp_path: Path) -> None:
    boot_previous_release(host, tmp_path / "previous")
    with host.delaying("stop", SECONDARY.unit):
        host.systemctl("stop", "--no-block", SECONDARY.unit)
        upgrade_package(host)
        assert_agent_can_restart(host)
