"""`checkpointd agent` as a process, with real daemons, embedded guests and etcd."""

from __future__ import annotations

import socket
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.cluster import rpc
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import EngineState, GuestReport
from checkpointd.cluster.store import read_copy
from checkpointd.daemon import registry
from checkpointd.wire.keys import KeyStore
from deploy.demos.cluster_rig import ClusterHost, wait_ready
from deploy.demos.kv import KvLoad, UdpTransport
from deploy.demos.ports import free_port
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.cluster_clocks import time_out_owner, use_skipping_clocks
from tests.support.rigs.etcd import etcd_cluster


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as short:  # for the paths of Unix sockets
        yield Path(short)


def report_of(host: ClusterHost, uuid: str) -> GuestReport | None:
    membership = Membership.require(host.state_dir)
    state = read_copy(membership)
    assert state is not None
    with rpc.RpcClient(KeyStore(membership.state_dir / "keys").own()) as client:
        reports = rpc.fetch_reports(client, [state.hosts[membership.host]], TIMEOUT)
    return reports[membership.host].guests.get(uuid) if reports else None


def is_protected(host: ClusterHost, uuid: str) -> bool:
    report = report_of(host, uuid)
    return report is not None and report.engine is not None and report.engine.state is EngineState.PROTECTED


def scrape(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT) as reply:
        return str(reply.read().decode())


def test_agent_restarts_switchover_and_power_failure_lose_no_write(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_skipping_clocks(directory, monkeypatch)
    with (
        etcd_cluster(directory / "etcd") as etcd,
        ClusterHost(directory / "a", "alpha") as alpha,
        ClusterHost(directory / "b", "beta") as beta,
    ):
        port = free_port()
        agent = alpha.start("agent", "agent", f"--metrics=127.0.0.1:{port}").ready()
        assert "checkpointd_cluster_frozen{" not in scrape(port)
        second = alpha.start("second", "agent", "--no-metrics")
        assert (second.wait(), "is in use by another checkpointd" in second.tail()) == (1, True)
        for host in (alpha, beta):
            host.join(",".join(etcd.urls))
        beta.power_on()
        wait_ready(alpha, beta)
        until(lambda: 'checkpointd_cluster_host_reachable{host="beta",role="agent"} 1.0' in scrape(port), "both agents")

        info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "1MiB")
        alpha.run("protect", "web")
        until(lambda: 'role="primary"' in scrape(port), "the metrics of the primary")
        transport = UdpTransport(str(info.config["address"]))
        load = KvLoad(transport, seed=1, pause=0.01, timeout=TIMEOUT, disk=True)
        load.start()

        daemons = registry.running(alpha.run_dir)
        assert agent.stop() == 0
        etcd.kill(0)
        agent = alpha.start("agent", "agent", "--no-metrics").ready()
        until(lambda: is_protected(alpha, info.uuid), "a report without etcd")
        agent.kill()
        assert registry.running(alpha.run_dir) == daemons
        etcd.restart(0)
        alpha.power_on()

        alpha.wait_for(lambda status: status["protected"], "protection")  # both agents must have etcd again
        alpha.run("switchover", "web")
        until(lambda: is_protected(beta, info.uuid), "protection on beta")
        until(lambda: alpha.status("secondary")["domains"][0]["state"] == "standby", "a replica on alpha")
        beta.power_off()
        time_out_owner(alpha)
        result = load.stop()  # reads all its keys once more
        transport.close()
        assert (result.violations, result.unanswered) == ((), 0)
        until(lambda: "Failover from beta to alpha" in alpha.run("history", "web"), "the agent's event")


@pytest.mark.slow
def test_daemons_follow_changed_addresses_and_ports(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_skipping_clocks(directory, monkeypatch)
    with (
        etcd_cluster(directory / "etcd") as etcd,
        ClusterHost(directory / "a", "alpha") as alpha,
        ClusterHost(directory / "b", "beta") as beta,
    ):

        def rejoin(option: str) -> None:
            beta.run("cluster", "join", "--etcd", ",".join(etcd.urls), "--no-start", option)

        def wait_for_replication(text: str) -> None:
            until(lambda: text in alpha.status("primary").get("secondary", ""), f"a primary for {text}")
            alpha.wait_for(lambda status: status["protected"], "protection")

        for host in (alpha, beta):
            host.join(",".join(etcd.urls))
        rejoin(f"--agent-port={(taken := free_port())}")
        with socket.create_server(("127.0.0.1", taken)):
            for host in (alpha, beta):
                host.power_on()
            rejoin("--address=127.0.0.2")
            alpha.wait_for(lambda status: all(host["version"] for host in status["hosts"]), "both agents")
        alpha.create_guest("web", "--memory", "4MiB")
        alpha.run("protect", "web")
        rejoin("--address=127.0.0.3,127.0.0.2")
        wait_for_replication("127.0.0.3,127.0.0.2:")
        rejoin(f"--bulk-port={(port := free_port())}")
        wait_for_replication(f":{port}")
