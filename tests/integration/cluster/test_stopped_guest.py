"""The disks of a stopped guest, with real agents. tests/simulation/test_stopped.py has the faults."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest

from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.support.harness import timeouts
from tests.support.harness.files import find_files
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import use_skipping_clocks
from tests.support.rigs.disk_counter import count_on

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[ClusterHost]]:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), members=1) as rig:
        yield list(rig.hosts.values())


def stop_after_a_write(hosts: list[ClusterHost]) -> list[Path]:
    """Return the path of the guest's volume on each host."""
    alpha = hosts[0]
    info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "4MiB")
    alpha.run("protect", "web", "--standby", "beta")
    assert count_on(alpha) == 1
    assert "beta has all its disk writes" in alpha.run("stop", "web")
    return [host.hypervisor.volume_paths(info)["disk"] for host in hosts]


def wait_for_copies(host: ClusterHost, *names: str) -> None:
    host.wait_for(lambda status: status["guests"][0]["copies"] == list(names), f"copies on {names}")


def wait_for_boot(host: ClusterHost) -> None:
    host.wait_for(lambda status: status["guests"][0]["state"] in ("unprotected", "syncing"), "the running guest")


def modify(volume: Path) -> None:
    with volume.open("r+b") as file:
        file.seek(-8, 2)
        file.write(b"foreign!")


def test_drained_guest_starts_without_its_owner_which_then_resyncs_incrementally(hosts: list[ClusterHost]) -> None:
    alpha, beta, gamma = hosts
    stop_after_a_write(hosts)
    assert "Its disks are on beta and gamma" in beta.run("drain", "alpha")
    alpha.power_off()
    beta.power_off()
    assert gamma.cluster_status()["guests"][0]["detail"]["code"] == "single-copy"
    with ThreadPoolExecutor() as pool:
        start = pool.submit(gamma.run, "start", "web")  # also waits for a standby
        wait_for_boot(gamma)
        assert count_on(gamma) == 2
        beta.power_on()
        assert "web runs on gamma" in start.result()
    gamma.run("status", "--wait", "protected")
    logs = find_files(gamma.directory, "primary*.log")
    until(lambda: any("the change logs show" in log.read_text() for log in logs), "the size of the resync")


def test_modified_copy_is_neither_booted_nor_overwritten(hosts: list[ClusterHost]) -> None:
    alpha, _, gamma = hosts
    on_alpha, on_beta, _ = stop_after_a_write(hosts)
    modify(on_beta)
    wait_for_copies(alpha, "alpha", "gamma")
    modify(on_alpha)
    with patch.dict(alpha.environment, timeouts.environment("admin.cluster.procedure.PATIENCE")):
        assert "was replaced or modified" in alpha.call("start", "web").stdout
    assert "web is stopped on gamma" in alpha.run("switchover", "web")
    alpha.call("start", "web", "--timeout", "1ms")  # no host can protect it
    wait_for_boot(alpha)
    assert count_on(gamma) == 2
    assert all(volume.read_bytes().endswith(b"foreign!") for volume in (on_alpha, on_beta))


def test_accepted_volume_makes_the_second_copy_obsolete(hosts: list[ClusterHost]) -> None:
    alpha = hosts[0]
    volume = stop_after_a_write(hosts)[0]
    volume.write_bytes(volume.read_bytes())
    alpha.run("disk", "accept", "web", "--yes")
    wait_for_copies(alpha, "alpha")
    assert "web is protected by gamma" in alpha.run("start", "web")


def test_new_definition_applies_after_a_drain(hosts: list[ClusterHost]) -> None:
    beta = hosts[1]
    stop_after_a_write(hosts)
    for command in ("configure web --memory 16MiB", "drain alpha", "start web"):
        beta.run(*command.split())
    assert "already has this definition" in beta.run("configure", "web", "--memory", "16MiB")
    assert count_on(beta) == 2
    beta.run("stop", "web")
    assert "web is stopped on alpha" in beta.run("undrain", "alpha", "--return-guests")


@pytest.mark.parametrize("disk", [(), ("--disk", "4MiB")], ids=["added", "grown"])
def test_start_on_the_standby_reports_a_disk_that_was_changed_on_the_owner(
    hosts: list[ClusterHost], disk: tuple[str, ...]
) -> None:
    alpha, beta, _ = hosts
    alpha.create_guest("web", "--memory", "8MiB", *disk)
    for command in ("protect web --standby beta", "stop web", "configure web --disk 8MiB"):
        beta.run(*command.split())
    assert "stay on alpha" in beta.call("drain", "alpha", "--dry-run").stdout
    alpha.power_off()
    assert "web runs with its previous definition" in beta.call("start", "web").stdout


def test_guest_without_disks_moves_with_drain(hosts: list[ClusterHost]) -> None:
    alpha, beta, _ = hosts
    alpha.create_guest("web", "--memory", "8MiB")
    for command in ("protect web --standby beta", "stop web", "drain alpha", "switchover web"):
        beta.run(*command.split())
    assert "web runs on gamma" in beta.run("start", "web")
