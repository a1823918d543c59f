"""The procedures of docs/guide/changes.md, with real agents and an embedded guest."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.support.harness.files import find_files
from tests.support.rigs.cluster_clocks import use_skipping_clocks
from tests.support.rigs.disk_counter import count_on

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[ClusterHost]]:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("alpha", "beta"), members=1) as rig:
        rig.hosts["alpha"].create_guest("web", "--memory", "8MiB", "--disk", "4MiB")
        rig.hosts["alpha"].run("protect", "web")
        yield list(rig.hosts.values())


def changes(host: ClusterHost, command: str) -> bool:
    return bool(json.loads(host.run(*command.split(), "--json").splitlines()[-1])["changed"])


def test_configure_keeps_data_and_only_a_stale_readded_disk_needs_overwrite(hosts: list[ClusterHost]) -> None:
    alpha, beta = hosts
    assert count_on(alpha) == 1
    grow = "configure web --memory 12MiB --disk 6MiB"
    assert "Add --restart" in beta.call(*grow.split()).stdout
    assert [changes(beta, f"{grow} --restart") for _ in range(2)] == [True, False]
    (info,) = alpha.hypervisor.domains()
    assert (info.ram_pages, info.disks, count_on(alpha)) == (3072, {"disk": 6 << 20}, 2)

    beta.run("configure", "web", "--disk", "none", "--restart")
    add = ("configure", "web", "--disk", "6MiB", "--restart")
    beta.run(*add)
    beta.run("drain", "beta")
    assert count_on(alpha) == 3
    beta.run("stop", "web")
    volume = alpha.hypervisor.volume_paths(info)["disk"]
    away = volume.rename(volume.with_name("away"))  # or the disk of the stopped guest would be copied to beta
    for command in ("undrain beta", "configure web --disk none", "start web", "switchover web --to beta"):
        beta.run(*command.split())
    away.rename(volume)
    assert "not known to have its last writes" in beta.call(*add).stdout
    beta.run(*add, "--overwrite")
    assert count_on(beta) == 3
    beta.run("stop", "web")
    copies = {host.hypervisor.volume_paths(info)["disk"].read_bytes() for host in hosts}
    assert len(copies) == 1


def test_purge_removes_contained_replica_and_overwrite_takes_foreign_volume(hosts: list[ClusterHost]) -> None:
    alpha, beta = hosts
    assert count_on(alpha) == 1
    beta.run("unprotect", "web")
    assert count_on(alpha) == 2
    assert "Removed on beta" in beta.run("unprotect", "web", "--purge")
    volume = beta.hypervisor.volume_paths(*alpha.hypervisor.domains())["disk"]
    volume.write_bytes(b"foreign!" * (1 << 19))
    assert "--overwrite" in beta.call("protect", "web").stdout
    assert str(volume) in alpha.run("protect", "web", "--standby", "beta", "--overwrite", "--no-wait")
    alpha.run("protect", "web")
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
