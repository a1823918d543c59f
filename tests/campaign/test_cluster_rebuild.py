"""`cluster rebuild` and the overrides, with real agents, embedded guests and `etcdctl snapshot restore`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from deploy.demos.kv import KvClient, UdpTransport
from tests.support.harness.processes import TIMEOUT, until

pytestmark = pytest.mark.campaign


@dataclass
class Site:
    """Two hosts and one etcd member. The guest `web` runs on alpha, and has written the key `k` to its disk."""

    rig: ClusterRig
    alpha: ClusterHost
    beta: ClusterHost
    client: KvClient
    backup: Path  # from before the guest was protected

    def wait_protected_on(self, host: ClusterHost) -> None:
        host.wait_for(
            lambda status: status["protected"] and status["guests"][0]["host"] == host.name, "the guest protected"
        )


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("c")
    with ClusterRig(directory, ("alpha", "beta"), members=1) as rig:
        alpha, beta = rig.hosts.values()
        rig.etcd.save_snapshot(directory / "backup")
        info = alpha.create_guest("web", "--memory", "4MiB", "--disk", "4MiB")
        until(lambda: not alpha.call("protect", "web").returncode, "a ready standby")
        with closing(UdpTransport(str(info.config["address"]))) as transport:
            client = KvClient(transport, "client", timeout=TIMEOUT)
            client.set("k", "kept")
            client.save("k")
            yield Site(rig, alpha, beta, client, directory / "backup")


def test_recover_after_restore_keeps_guest_frozen_until_its_standby_replies(site: Site) -> None:
    alpha, beta = site.alpha, site.beta
    assert "Nothing was changed" in alpha.run("cluster", "rebuild")
    assert "switchover web" in beta.call("failover", "web", "--force").stdout
    assert "needs no override" in alpha.call("standalone", "web", "--force").stdout
    site.rig.etcd.rebuild(site.backup)
    alpha.wait_for(lambda status: "is frozen" in str(status["problems"]), "the frozen cluster")
    assert site.client.get("k").value == "kept"

    beta.power_off()
    result = alpha.call("cluster", "rebuild")
    assert (result.returncode, "web: FROZEN" in result.stdout) == (1, True), result.stdout
    beta.power_on()  # it still has the old cluster ID
    assert "web: owner alpha" in alpha.run("cluster", "rebuild")
    site.wait_protected_on(alpha)
    beta.run("switchover", "web")
    assert site.client.get("k").value == "kept"


@pytest.mark.parametrize("etcd", ["empty", "same ID"])
def test_recover_after_rebuild_keeps_latest_owner(site: Site, etcd: str) -> None:
    site.rig.etcd.save_snapshot(site.backup)
    site.alpha.run("switchover", "web")
    site.wait_protected_on(site.beta)
    site.rig.etcd.rebuild(None if etcd == "empty" else site.backup, same_id=etcd == "same ID")
    site.alpha.wait_for(lambda status: "is frozen" in str(status["problems"]), "the frozen cluster")
    assert "web: owner beta, standby alpha" in site.alpha.run("cluster", "rebuild")
    site.wait_protected_on(site.beta)
    site.beta.power_off()
    assert site.client.get("k").value == "kept"


@pytest.mark.parametrize("command", ["failover", "standalone"])
def test_override_without_quorum_serves_clients_and_reaches_etcd_without_a_command(site: Site, command: str) -> None:
    lost, survivor = (site.alpha, site.beta) if command == "failover" else (site.beta, site.alpha)
    site.rig.etcd.kill(0)
    lost.power_off()
    survivor.wait_for(lambda status: not survivor.call(command, "web", "--force").returncode, "an override")
    assert site.client.get("k").value == "kept"
    site.rig.etcd.start()
    until(lambda: "An operator has made" in survivor.run("history", "web"), "the override in etcd")
    assert "Nothing was changed" in survivor.run("cluster", "rebuild")
    lost.power_on()
    site.wait_protected_on(survivor)
    assert site.client.get("k").value == "kept"


def test_forced_failover_boots_the_outdated_disks_of_a_former_standby(site: Site) -> None:
    alpha, beta = site.alpha, site.beta
    beta.power_off()
    site.client.set("later", "1")  # its reply shows that alpha has removed the standby
    alpha.power_off()
    beta.power_on()
    output = beta.run("failover", "web", "--force")
    assert "s old" in output
    assert "those writes are missing" in output
    assert "cluster rebuild" not in output
    assert site.client.get("k").value == "kept"
    alpha.power_on()
    beta.wait_for(lambda status: not alpha.call("discard", "web").returncode, "the discarded copy")
    site.wait_protected_on(beta)


def test_override_of_former_owner_after_a_failover_stays_frozen_until_discard(site: Site) -> None:
    alpha, beta = site.alpha, site.beta
    alpha.power_off()
    site.client.set("later", "1")  # on beta
    site.rig.etcd.kill(0)
    beta.power_off()
    alpha.run("standalone", "web", "--force")
    alpha.power_off()
    site.rig.etcd.start()
    beta.power_on()
    assert site.client.get("k").value == "kept"
    alpha.power_on()
    until(lambda: "split brain" in beta.call("cluster", "rebuild").stdout, "the conflict")
    alpha.run("discard", "web")
    until(lambda: "web: owner beta" in beta.call("cluster", "rebuild").stdout, "a report without the discarded copy")
    site.wait_protected_on(beta)


def test_overrides_on_both_hosts_run_one_copy_and_keep_the_other_until_discard(site: Site) -> None:
    alpha, beta = site.alpha, site.beta
    site.rig.etcd.kill(0)
    alpha.power_off()
    beta.wait_for(lambda status: not beta.call("failover", "web", "--force").returncode, "an override")
    beta.power_off()
    alpha.run("standalone", "web", "--force")
    alpha.power_off()
    site.rig.etcd.start()
    alpha.power_on()
    assert site.client.get("k").value == "kept"  # the first host that returns writes its override to etcd, and boots
    beta.power_on()
    until(lambda: "split brain" in beta.call("cluster", "rebuild").stdout, "the conflict")
    assert not beta.hypervisor.domains()
    alpha.run("guest", "destroy", "web", "--namespace", alpha.name)
    alpha.run("discard", "web")
    until(lambda: "web: owner beta" in beta.call("cluster", "rebuild").stdout, "a report without the discarded copy")
    beta.run("start", "web")
    site.wait_protected_on(beta)
    assert site.client.get("k").value == "kept"
