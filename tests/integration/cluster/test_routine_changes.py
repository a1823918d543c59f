"""The procedures of docs/guide/changes.md, with real agents and an embedded guest."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterHost, ClusterRig, wait_ready
from tests.support.harness import advice
from tests.support.harness.files import find_files
from tests.support.rigs.cluster_clocks import use_skipping_clocks
from tests.support.rigs.disk_counter import count_on

pytestmark = pytest.mark.slow

FOREIGN = b"foreign!" * (1 << 19)


@pytest.fixture
def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterRig]:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("alpha", "beta"), members=1) as rig:
        rig.hosts["alpha"].create_guest("web", "--memory", "8MiB", "--disk", "4MiB")
        rig.hosts["alpha"].run("protect", "web")
        yield rig


@pytest.fixture
def hosts(rig: ClusterRig) -> list[ClusterHost]:
    return list(rig.hosts.values())


def changes(host: ClusterHost, command: str) -> bool:
    return bool(json.loads(host.run(*command.split(), "--json").splitlines()[-1])["changed"])


def run_remedies(hosts: list[ClusterHost], *command: str) -> dict[str, str]:
    """Run a command that is refused, and then the lines that it prints. Return those, by host."""
    code, refusal = hosts[0].call(*command)
    assert code
    remedies = dict(advice.advised(refusal))
    for name, line in remedies.items():
        advice.execute(line, next(host for host in hosts if host.name == name).run)
    return remedies


def test_configure_keeps_data_also_of_a_disk_that_is_added_again(hosts: list[ClusterHost]) -> None:
    alpha, beta = hosts
    assert count_on(alpha) == 1
    grow = "configure web --memory 12MiB --disk 6MiB"
    assert "Add --restart" in beta.call(*grow.split()).stdout
    assert [changes(beta, f"{grow} --restart") for _ in range(2)] == [True, False]
    (info,) = alpha.hypervisor.domains()
    assert (info.ram_pages, info.disks, count_on(alpha)) == (3072, {"disk": 6 << 20}, 2)

    beta.run("configure", "web", "--disk", "none", "--restart")
    beta.run("configure", "web", "--disk", "6MiB", "--restart")
    assert count_on(alpha) == 3


@pytest.mark.parametrize("case", ["running", "stopped", "running, not removable"])
def test_stale_disk_is_added_after_the_printed_commands(hosts: list[ClusterHost], case: str) -> None:
    alpha, beta = hosts
    (info,) = alpha.hypervisor.domains()
    assert count_on(alpha) == 1
    beta.run("drain", "beta")
    alpha.wait_for(lambda status: not status["guests"][0]["primary"], "the end of replication")
    assert count_on(alpha) == 2
    beta.run("stop", "web")
    volume = alpha.hypervisor.volume_paths(info)["disk"]
    away = volume.rename(volume.with_name("away"))  # or the disk of the stopped guest would be copied to beta
    for command in ("undrain beta", "configure web --disk none", "start web", "switchover web --to beta"):
        beta.run(*command.split())
    if case.endswith("not removable"):  # like a partition
        volume.symlink_to(away)
    else:
        away.rename(volume)
    if case == "stopped":
        beta.run("stop", "web")
    add = ("configure", "web", "--disk", "4MiB", "--restart")
    remedies = run_remedies(hosts, *add)
    assert "disk accept web --disk disk" in remedies["beta"]
    assert (f"rm {volume}" if case == "running" else "checkpointd discard") in remedies["alpha"]
    beta.run(*add)
    assert "protected by alpha" in beta.run("start", "web")
    assert count_on(beta) == 2
    beta.run("stop", "web")
    copies = {host.hypervisor.volume_paths(info)["disk"].read_bytes() for host in hosts}
    assert len(copies) == 1


def test_purge_removes_contained_replica_and_printed_commands_take_foreign_volume(hosts: list[ClusterHost]) -> None:
    alpha, beta = hosts
    assert count_on(alpha) == 1
    beta.run("unprotect", "web")
    assert count_on(alpha) == 2
    assert "Removed on beta" in beta.run("unprotect", "web", "--purge")
    volume = beta.hypervisor.volume_paths(*alpha.hypervisor.domains())["disk"]
    volume.write_bytes(FOREIGN)
    assert list(run_remedies(hosts, "protect", "web")) == ["beta"]
    alpha.run("protect", "web")
    assert b"foreign!" not in volume.read_bytes()


@pytest.mark.parametrize("is_stopped", [False, True], ids=["running", "stopped"])
def test_host_without_a_record_becomes_the_standby_after_the_printed_commands(
    rig: ClusterRig, *, is_stopped: bool
) -> None:
    hosts = alpha, beta = list(rig.hosts.values())
    (info,) = alpha.hypervisor.domains()
    with ClusterHost(alpha.directory.with_name("gamma"), "gamma") as gamma:
        volume = gamma.hypervisor.volume_paths(info)["disk"]
        volume.parent.mkdir(0o700, parents=True)
        volume.write_bytes(FOREIGN)
        gamma.join(rig.etcd.endpoints)
        gamma.power_on()
        wait_ready(*hosts, gamma)
        assert count_on(alpha) == 1
        if is_stopped:
            alpha.run("stop", "web")
        protect = ("protect", "web", "--standby", "gamma")
        assert not gamma.hypervisor.records(gamma.state_dir).uuids()
        assert list(run_remedies([*hosts, gamma], *protect)) == ["gamma"]
        alpha.run(*protect)
        beta.run("drain", "beta")
        assert "protected by gamma" in alpha.run("start", "web")
        alpha.run("switchover", "web")
        assert count_on(gamma) == 2
        assert b"foreign!" not in volume.read_bytes()


def test_cluster_start_keeps_the_owner_and_resyncs_incrementally(hosts: list[ClusterHost]) -> None:
    alpha, beta = hosts
    assert count_on(alpha) == 1
    assert "beta has all its disk writes" in beta.run("cluster", "shutdown")
    assert not changes(beta, "cluster shutdown")
    for host in hosts:
        host.power_off()
    beta.power_on()
    assert "Still waiting for alpha" in beta.call("cluster", "start", "--timeout", "1ms").stdout
    alpha.power_on()
    assert [changes(beta, "cluster start") for _ in range(2)] == [True, False]
    assert count_on(alpha) == 2
    assert any("the change logs show" in log.read_text() for log in find_files(alpha.directory, "primary*.log"))
