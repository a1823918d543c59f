"""A site is upgraded from each earlier layout of state version 1, as that commit's own program has left it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterHost
from deploy.demos.etcd import EtcdCluster
from deploy.demos.rig import Rig
from tests.support import release
from tests.support.examples.earlier_layouts import COMMITS
from tests.support.harness.clock import IN_REAL_TIME
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import until
from tests.support.rigs.embedded_hosts import NAME, two_hosts
from tests.support.rigs.fork_server import executing
from tests.support.rigs.kv_clients import Clients
from tests.support.rigs.upgrade import crash, install_this_release, wait_protected

pytestmark = pytest.mark.campaign

Upgrade = Callable[[Sequence[Rig]], None]


@pytest.fixture(params=COMMITS)
def upgrade(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Upgrade]:
    """New hosts run an earlier commit. The function crashes them, and installs this release."""
    skip_if(release.unavailable(request.param))
    monkeypatch.setenv("PYTHONPATH", str(release.build(request.param)))
    monkeypatch.setenv("CHECKPOINTD_PEER_TIMEOUT", IN_REAL_TIME)
    with ExitStack() as stack:
        stack.enter_context(executing())  # the fork server has this release

        def crash_and_install(hosts: Sequence[Rig]) -> None:
            for host in hosts:
                crash(host)
                install_this_release(host)
            stack.close()

        yield crash_and_install


@pytest.mark.parametrize("end", ["crash", "shutdown"])
def test_cluster_boots_and_protects_its_guest_without_an_override(
    short_tmp_path: Path, upgrade: Upgrade, end: str
) -> None:
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(short_tmp_path / "etcd", 1)).start()
        alpha, beta = hosts = [stack.enter_context(ClusterHost(short_tmp_path / name, name)) for name in "ab"]
        for host in hosts:
            host.join(etcd.endpoints)
            host.power_on()
        web = beta.create_guest("web", "--memory", "8MiB", "--disk", "4MiB")
        until(lambda: beta.call("protect", "web").returncode == 0, "a standby")
        clients = stack.enter_context(closing(Clients(str(web.config["address"]), 2, seed=1, disk=True, pause=0.02)))
        clients.start()
        beta.run("switchover", "web")  # so that both hosts have had both roles
        wait_protected(alpha, host="a")
        count = len(clients.seen)
        until(lambda: len(clients.seen) > count + 100, "the load")
        if end == "shutdown":
            assert clients.finish() == []
            alpha.run("cluster", "shutdown")
        upgrade((beta, alpha))
        assert clients.abort() == []

        for host in hosts:
            host.power_on()
        if end == "shutdown":
            alpha.run("cluster", "start")
        wait_protected(alpha)
        assert clients.booted() == []
        alpha.run("switchover", "web")
        wait_protected(alpha)
        alpha.run("stop", "web")
        assert len({each.hypervisor.volume_paths(web)["disk"].read_bytes() for each in hosts}) == 1


@pytest.mark.parametrize("survivor", ["owner", "standby"])
def test_pair_boots_its_guest_after_a_crash(short_tmp_path: Path, upgrade: Upgrade, survivor: str) -> None:
    with two_hosts(short_tmp_path) as (alpha, beta):
        beta.start_secondary()
        alpha.boot()
        alpha.protect(beta)
        for value in ("old", "newest"):
            alpha.write(value)
        until(lambda: beta.has("newest"), "the flush")  # the first two commits acknowledge a write before it
        upgrade((beta, alpha))

        if survivor == "owner":
            beta.start_secondary()
            alpha.boot()
            alpha.protect(beta)
        else:
            beta.run("failover", NAME, "--force", "--namespace", beta.namespace)
            beta.boot()
        assert alpha.read() == "newest"
