"""With real daemons: `checkpointd drill`, and the death of its command, its probe and the secondary."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.daemon import history
from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.util.errors import DrillAbortedError, DrillFailedError
from checkpointd.util.proc import with_environment
from deploy.demos.rig import Daemon
from tests.support.harness.processes import TIMEOUT, command_line, until, wait_stopped
from tests.support.rigs.installation import Installation, resume, wait_failover

pytestmark = pytest.mark.slow

STEPS = ("created", "pages-written", "copied", "started", "verified", "probed", "removing")
ENDLESS = "sleep 86400 & sleep 86400"  # a probe with a child in the background


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Installation]:
    with Installation(tmp_path, seed=1, interval="100ms") as site:
        site.start_guest("--name", "web")
        yield site


def protect(site: Installation, *options: str, faults: str = "") -> Daemon:
    secondary = site.start_secondary(faults=faults)
    site.start_primary(*options)
    await_standby(site)
    return secondary


def await_standby(site: Installation) -> None:
    until(lambda: site.secondary_status().get("state") == "standby", "the replica")


def drill(site: Installation, *options: str) -> Daemon:
    return site.rig.start("drill", "drill", "web", "--buffer", "8MiB", "--timeout", "24h", *options)


def output_of(command: Daemon, code: int | None = None) -> str:
    assert code in (command.wait(), None), command.tail()
    return command.log.read_text()


def processes(site: Installation) -> list[str]:
    """Return the command lines of the copy, the probe and the leader of its process group."""
    lines = map(command_line, with_environment(f"CHECKPOINTD_RUN_DIR={site.rig.run_dir}"))
    return [line for line in lines if "embedded.drill" in line or line.startswith(("sleep", "/bin/sh"))]


def probing(site: Installation) -> Daemon:
    command = drill(site, "--probe", ENDLESS)
    until(lambda: sum(line.startswith("sleep") for line in processes(site)) == 2, "the probe")
    return command


def outcomes(site: Installation, count: int) -> list[str]:
    """Wait until the history has `count` drills, and nothing remains of them."""

    def recorded() -> list[str]:
        return [each.state for each in history.read(site.rig.directory / "state") if each.role == history.DRILL_ROLE]

    until(lambda: len(recorded()) == count and not processes(site), "the end of the drill")
    return recorded()


def test_probe_decides_the_exit_code_and_dies_with_its_command(site: Installation) -> None:
    protect(site)
    reply = json.loads(output_of(drill(site, "--json", "--probe", "echo $CHECKPOINTD_DRILL_GUEST"), 0).splitlines()[-1])
    assert (reply["changed"], reply["messages"][0], reply["drill"]["probed"]) == (False, "probe: web", True)
    assert reply["drill"] == site.secondary_status()["last_drill"]
    killed = drill(site, "--probe", "sleep 86400 & kill -9 $$")
    assert "status 137" in output_of(killed, DrillFailedError.exit_code)
    probing(site).kill()
    assert outcomes(site, 3) == ["passed", "failed", "aborted"]
    assert site.secondary_status()["last_drill"]["outcome"] == "failed"


def test_failure_stays_in_status_and_metrics_after_a_restart_until_a_drill_passes(site: Installation) -> None:
    def reports_failure() -> tuple[bool, bool]:
        metrics = send_command(site.rig.entries("secondary")[0], requests.Metrics()).splitlines()
        (series,) = [line for line in metrics if line.startswith("checkpointd_drill_failed")]
        return "runbook drill-failed" in output_of(site.rig.start("status", "status", "--json")), series.endswith("1.0")

    secondary = protect(site)
    output_of(drill(site, "--probe", "false"), DrillFailedError.exit_code)
    command = probing(site)
    secondary.kill()
    output_of(command, DrillAbortedError.exit_code)
    until(lambda: not processes(site), "the end of the copy and the probe")
    site.process_of("primary").kill()
    protect(site)
    assert reports_failure() == (True, True)
    output_of(drill(site), 0)
    assert reports_failure() == (False, False)


@pytest.mark.parametrize("step", STEPS)
def test_killed_command_or_secondary_leaves_nothing_behind(site: Installation, step: str) -> None:
    secondary = protect(site, faults=f"drill.{step}=stop,drill.removing>drill.{step}=kill")
    command = drill(site)
    assert wait_stopped(secondary.pid)
    assert processes(site) or step == "removing"  # the interrupt before that step has killed the copy
    command.kill()
    resume(secondary.pid)
    assert outcomes(site, 1) != ["failed"]
    await_standby(site)
    output_of(drill(site), DrillAbortedError.exit_code)
    assert secondary.ended(TIMEOUT)
    until(lambda: not processes(site), "the end of the copy")
    assert site.prove_secondary_disk() == []


@pytest.mark.parametrize(("mode", "event"), [("remus", "failover"), ("colo", "failover"), ("remus", "switchover")])
def test_takeover_under_load_aborts_the_drill_and_loses_nothing(site: Installation, mode: str, event: str) -> None:
    protect(site, "--mode", mode)
    site.clients.start()
    until(lambda: mode == "remus" or site.secondary_status()["copy_to_promote"] == "secondary-vm", "the mode")
    output_of(drill(site), 0)
    command = probing(site)
    assert site.clients.all_served(TIMEOUT)
    if event == "failover":
        site.process_of("primary").kill()
        site.process_of("host").kill()
        assert wait_failover(site)
    else:
        output_of(site.rig.start("switchover", "switchover", "web"), 0)
    assert "takes precedence" in output_of(command, DrillAbortedError.exit_code)
    assert outcomes(site, 2) == ["passed", "aborted"]
    assert site.clients.all_served(TIMEOUT)
    assert site.clients.finish() + site.prove_guest("secondary") == []
