"""A volume that changes under a protected guest never replaces the other copy without an operator's command."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.hypervisor.embedded import volume
from checkpointd.util.errors import SplitBrainError
from deploy.demos.cluster_rig import ClusterRig
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import COMMAND_LIMIT, PATIENCE
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import clock_of, use_skipping_clocks
from tests.support.rigs.embedded_hosts import NAME, Hosts, two_hosts

pytestmark = pytest.mark.slow

FAST_SCRUB = "from checkpointd.primary.disk import scrub\nscrub.INTERVAL, scrub.RECHECK_DELAY = 0.05, 1.0"
VALUE = "acknowledged"


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


@pytest.fixture
def restored(short_tmp_path: Path) -> Iterator[Hosts]:
    """Two hosts, after the scrub has found that a backup was written over the volume of the running guest."""
    with two_hosts(short_tmp_path) as (alpha, beta):
        beta.start_secondary()
        alpha.boot()
        alpha.write("old")
        alpha.patch(FAST_SCRUB)
        primary, backup = alpha.protect(beta), alpha.volume.read_bytes()
        alpha.write(VALUE)
        until(lambda: beta.has(VALUE), "the replicated write")
        overwrite(alpha.volume, 0, backup)
        until(lambda: primary.process.poll() is not None or not beta.has(VALUE), "the scrub", PATIENCE)
        assert beta.has(VALUE), "the only copy was overwritten"
        assert primary.process.poll() == SplitBrainError.exit_code, primary.tail()
        yield alpha, beta


def test_restored_volume_replaces_the_replica_only_after_discard(restored: Hosts) -> None:
    alpha, beta = restored
    assert alpha.read() == VALUE, "the guest runs, and its output is not blocked"
    until(
        lambda: all("differ in MiB" in " ".join(host.call("status").stdout.split()) for host in restored),
        "the report on both hosts",
    )
    assert alpha.try_protect(beta).process.poll() == SplitBrainError.exit_code
    assert beta.has(VALUE)
    beta.run("discard", NAME)
    alpha.shut_down(alpha.protect(beta))
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


def test_restored_volume_is_discarded_and_the_guest_boots_from_the_replica(restored: Hosts) -> None:
    alpha, beta = restored
    alpha.shut_down()
    alpha.run("discard", NAME)
    beta.run("failover", NAME, "--force")
    beta.boot()
    assert beta.read() == VALUE
    alpha.start_secondary()
    beta.shut_down(beta.protect(alpha))
    assert beta.volume.read_bytes() == alpha.volume.read_bytes()


def test_corrupt_volume_in_a_cluster_replaces_the_replica_only_after_discard(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (short_tmp_path / "sitecustomize.py").write_text(FAST_SCRUB)
    monkeypatch.setenv("PYTHONPATH", str(short_tmp_path))
    use_skipping_clocks(short_tmp_path, monkeypatch)
    with ClusterRig(short_tmp_path, members=1) as rig:
        alpha, beta, gamma = rig.hosts.values()
        info = alpha.create_guest(NAME, "--memory", "2MiB", "--disk", "2MiB")
        with closing(UdpTransport(str(info.config["address"]))) as transport:  # a blank replica has nothing to lose
            client = KvClient(transport, "client", timeout=COMMAND_LIMIT)
            client.set("key", VALUE)
            client.save("key")
        alpha.run("protect", NAME, "--standby", "beta")
        source, replica, third = (volume.path_of(host.hypervisor.namespace, info.uuid) for host in rig.hosts.values())
        overwrite(source, 1_500_000, b"corrupt")
        until(lambda: third.exists() and b"corrupt" in third.read_bytes(), "the next standby", COMMAND_LIMIT)
        assert b"corrupt" not in replica.read_bytes()
        status = beta.call("status")
        assert status.returncode
        assert "Split brain" in status.stdout
        beta.run("discard", NAME, "--yes")
        (primary,) = alpha.entries("primary")
        gamma.power_off()
        clock_of(alpha, "primary").expire(lambda: primary not in alpha.entries("primary"), "the end of the term")
        until(lambda: replica.read_bytes() == source.read_bytes(), "the resync", COMMAND_LIMIT)
