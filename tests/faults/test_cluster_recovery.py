"""A crashed guest, and cloned, reinstalled and moved hosts, with real agents, daemons and etcd."""

from __future__ import annotations

import itertools
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cluster import etcd, store
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.domain_info import ArbiterKind, DomainInfo
from deploy.demos.cluster_rig import ClusterHost, ClusterRig, wait_ready
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.cluster_clocks import use_skipping_clocks
from tests.support.rigs.etcd import client_of

pytestmark = pytest.mark.slow

SEQUENCE = itertools.count(1)


@pytest.fixture
def rig(short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterRig]:
    use_skipping_clocks(short_tmp_path, monkeypatch)
    with ClusterRig(short_tmp_path, ("alpha", "beta"), members=1) as cluster:
        yield cluster


@pytest.fixture
def web(rig: ClusterRig) -> DomainInfo:
    """A protected guest on alpha, with k=old on its disk."""
    alpha = rig.hosts["alpha"]
    info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "1MiB")
    alpha.run("protect", "web")
    save(info, "old")
    return info


def send(guest: DomainInfo, request: str) -> socket.socket:
    host, _, port = str(guest.config["address"]).rpartition(":")
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(TIMEOUT)
    client.sendto(f"test {next(SEQUENCE)} {request}".encode(), (host, int(port)))
    return client


def ask(guest: DomainInfo, request: str) -> str:
    with send(guest, request) as client:
        return client.recv(2048).decode().split()[-1]


def save(guest: DomainInfo, value: str) -> None:
    ask(guest, f"set k {value}")
    ask(guest, "save k")


def wait_guest(host: ClusterHost, advice: str = "", **fields: object) -> dict[str, Any]:
    """Return the first status in which the guest has these fields, and `advice` in its detail."""

    def matches(status: dict[str, Any]) -> bool:
        return any(fields.items() <= guest.items() and advice in str(guest["detail"]) for guest in status["guests"])

    return host.wait_for(matches, f"{fields} {advice}")


def state_dir(host: ClusterHost) -> Path:
    return host.state_dir


def power_off(rig: ClusterRig, host: ClusterHost) -> None:
    """Also expire the host's heartbeat."""
    host.power_off()
    with client_of(rig.etcd) as client:
        key = store.HEARTBEATS + Membership.require(state_dir(host)).host
        client.transaction((), [etcd.delete(key)], cluster_id=None)


def test_crashed_guest_is_booted_protected_and_reported(rig: ClusterRig, web: DomainInfo) -> None:
    beta = rig.hosts["beta"]
    for crashes in (1, 2):
        send(web, "crash").close()
        assert wait_guest(beta, state="protected", recent_crashes=crashes)["health"] == "degraded"
    assert ask(web, "get k") == "old"
    until(lambda: beta.run("history", "web").count("The guest has crashed") == 2, "both crashes in the history")


def test_site_failure_standby_boots_the_guest_with_its_last_write(rig: ClusterRig, web: DomainInfo) -> None:
    save(web, "newest")
    for host in rig.hosts.values():
        power_off(rig, host)
    for host in rig.hosts.values():
        host.power_on()
    beta = rig.hosts["beta"]
    wait_guest(beta, state="protected")
    assert (len(beta.hypervisor.domains()), ask(web, "get k")) == (1, "newest")


def test_agent_of_a_clone_starts_nothing_while_the_original_is_off(rig: ClusterRig, short_tmp_path: Path) -> None:
    power_off(rig, rig.hosts["alpha"])
    with ClusterHost(short_tmp_path / "clone", "alpha") as clone:
        shutil.copytree(state_dir(rig.hosts["alpha"]), state_dir(clone), dirs_exist_ok=True)
        clone.power_on()
        assert "If it is a clone" in clone.call("drain", "alpha").stdout
        agent = registry.agent(clone.run_dir)
        assert agent is not None
        assert send_command(agent, requests.Status()) is None  # as on a host that is not a member
        assert clone.entries("secondary") == []


@pytest.mark.parametrize("reinstalled", [True, False], ids=["reinstalled", "same disks"])
def test_replaced_owner_boots_its_own_volume_and_is_protected_again(
    rig: ClusterRig, web: DomainInfo, *, reinstalled: bool
) -> None:
    alpha, beta = rig.hosts.values()
    beta.run("drain", "beta")
    save(web, "new")
    power_off(rig, alpha)
    beta.run("undrain", "beta")
    if reinstalled:
        shutil.rmtree(state_dir(alpha))
    alpha.run("cluster", "join", "--etcd", rig.etcd.endpoints, "--name", "alpha", "--replace")
    alpha.power_on()
    wait_guest(beta, "`checkpointd failover web --force` on alpha", state="blocked")
    alpha.run("failover", "web", "--force")
    if reinstalled:
        wait_guest(alpha, "checkpointd discard", state="unprotected")
        beta.run("discard", "web")
    wait_guest(beta, state="protected")
    assert ask(web, "get k") == "new"


def test_running_guest_and_a_foreign_record_move_to_a_new_cluster(rig: ClusterRig, web: DomainInfo) -> None:
    alpha, beta = rig.hosts.values()
    rig.etcd.kill(0)
    assert "the protection of web" in alpha.run("cluster", "leave", "--force")
    save(web, "new")
    beta.power_off()
    shutil.rmtree(state_dir(beta) / "cluster")
    rig.etcd.rebuild(same_id=True)
    for host in (alpha, beta):
        host.join(rig.etcd.endpoints)
        host.power_on()
    wait_ready(alpha, beta)
    assert OwnershipStore(state_dir(beta), "beta").load(web.uuid).arbiter is ArbiterKind.PAIR
    alpha.run("protect", "web")
    assert ask(web, "get k") == "new"
