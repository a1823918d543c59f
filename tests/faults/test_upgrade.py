"""Upgrades from the previous release's own program, with real daemons and etcd (docs/reference/compatibility.md)."""

from __future__ import annotations

import filecmp
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd import __version__
from checkpointd.util.domain_info import DomainInfo
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from deploy.demos.embedded import input_logs
from deploy.demos.rig import Rig
from tests.support import release
from tests.support.harness.prerequisites import skip_if
from tests.support.harness.processes import TIMEOUT, becomes_true, until
from tests.support.oracles.kv_history import read_input_logs, surviving_history, unexplained_replies
from tests.support.rigs.cluster_clocks import clock_of, use_skipping_clocks
from tests.support.rigs.daemon_clocks import expire
from tests.support.rigs.embedded_hosts import NAME, UUID, Hosts, protected, two_hosts
from tests.support.rigs.fork_server import forking_from
from tests.support.rigs.kv_clients import Clients
from tests.support.rigs.upgrade import crash, follow, install_this_release, reboot, stop_unit, wait_protected

pytestmark = pytest.mark.slow

GUEST = ("--memory", "8MiB", "--disk", "2MiB")
PAUSE = 0.02  # s between a client's requests; the load lasts for a whole test, and must leave the CPUs to the daemons


@pytest.fixture(scope="module")
def previous() -> Iterator[Path]:
    skip_if(release.unavailable())
    with forking_from(tree := release.build()):
        yield tree


@pytest.fixture(autouse=True)
def _hosts_have_previous_release(previous: Path, short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_skipping_clocks(short_tmp_path, monkeypatch)
    monkeypatch.setenv("PYTHONPATH", str(previous))


def clients_of(address: object) -> closing[Clients]:
    clients = Clients(str(address), 2, seed=1, disk=True, pause=PAUSE)
    clients.start()
    return closing(clients)


def assert_nothing_lost(clients: Clients, uuid: str, *hosts: Rig) -> None:
    """Stop the clients, and check every reply that they have received against the guest's surviving history."""
    assert clients.all_served(TIMEOUT)
    assert clients.finish() == []
    history = surviving_history(read_input_logs(input_logs((each.run_dir for each in hosts), uuid)))
    assert unexplained_replies(clients.seen, history) == []


# -------------------------------------------------------------------- a cluster


def upgraded_hosts(observer: ClusterHost) -> set[str]:
    return {each["name"] for each in observer.cluster_status()["hosts"] if each["version"] == __version__}


def fail_over(guest: DomainInfo, owner: ClusterHost, standby: ClusterHost) -> None:
    wait_protected(standby, host=owner.name, standby=standby.name)
    crash(owner)

    def has_timed_out() -> bool:
        replica = next(each for each in standby.status("secondary")["domains"] if each["uuid"] == guest.uuid)
        return replica["state"] not in ("standby", "engine-lost")

    clock_of(standby, "secondary").expire(has_timed_out, f"the heartbeat timeout on {standby.name}")
    owner.power_on()
    wait_protected(owner, host=standby.name)


def test_cluster_is_upgraded_one_host_at_a_time_under_load_and_loses_no_reply(short_tmp_path: Path) -> None:
    with ClusterRig(short_tmp_path, members=1) as rig:
        alpha, beta, gamma = rig.hosts.values()
        web = alpha.create_guest("web", *GUEST)
        alpha.create_guest("stopped", *GUEST)
        for name in ("web", "stopped"):
            alpha.run("protect", name)
        alpha.run("stop", "stopped")
        assert upgraded_hosts(alpha) == set()
        with clients_of(web.config["address"]) as clients:
            follow("guide/cluster.md", "systemctl stop checkpointd", {"alpha": alpha})
            assert upgraded_hosts(alpha) == upgraded_hosts(beta) == {"alpha"}

            # Each move is between the releases, and each command is given on a host of the other release.
            beta.run("switchover", "web", "--to", "alpha")
            old = rig.hosts[wait_protected(alpha, host="alpha")["standby"]]
            fail_over(web, alpha, old)
            old.run("switchover", "web", "--to", "alpha")
            old = rig.hosts[wait_protected(alpha, host="alpha")["standby"]]
            alpha.run("switchover", "web")
            fail_over(web, old, alpha)
            assert clients.all_served(TIMEOUT)

            for host in (beta, gamma):
                follow("guide/cluster.md", "systemctl stop checkpointd", {"alpha": host})
            assert upgraded_hosts(alpha) == set(rig.hosts)
            roles = wait_protected(alpha)
            fail_over(web, rig.hosts[roles["host"]], rig.hosts[roles["standby"]])
            assert_nothing_lost(clients, web.uuid, *rig.hosts.values())
        gamma.run("start", "stopped")


def volume(host: ClusterHost, guest: DomainInfo) -> bytes:
    return host.hypervisor.volume_paths(guest)["disk"].read_bytes()


@pytest.mark.parametrize("first", ["owner", "standby"])
def test_site_that_crashed_with_the_previous_release_boots_with_every_confirmed_write(
    short_tmp_path: Path, first: str
) -> None:
    with ClusterRig(short_tmp_path, ("owner", "standby"), members=1) as rig:
        owner, standby = rig.hosts.values()
        web = owner.create_guest("web", *GUEST)
        owner.run("protect", "web")
        with clients_of(web.config["address"]) as clients:
            until(lambda: len(clients.seen) > 100, "the load")  # a sixth of these requests write to the disk
            for host in (standby, owner):
                crash(host)
                install_this_release(host)
            rig.etcd.kill(0)
            assert clients.abort() == []

            rig.etcd.restart(0)
            rig.etcd.wait_ready(0)
            alone, late = (owner, standby) if first == "owner" else (standby, owner)
            alone.power_on()
            clock = clock_of(alone, "agent")

            def has_booted() -> bool:
                clock.jump()  # ends the wait for the other host
                return becomes_true(alone.hypervisor.domains, 1.0)

            until(has_booted, f"the boot on the {first}")
            assert clients.booted() == []
        late.power_on()
        wait_protected(late, host=first)
        until(lambda: volume(owner, web) == volume(standby, web), "equal volumes")


# -------------------------------------------------------------------- a pair


@pytest.fixture
def pair(short_tmp_path: Path) -> Iterator[Hosts]:
    """A protected guest on the first host."""
    with two_hosts(short_tmp_path) as hosts:
        protected(*hosts)
        assert __version__ not in hosts[0].run("--version")
        yield hosts


def test_pair_is_upgraded_one_host_at_a_time_under_load_and_loses_no_reply(pair: Hosts) -> None:
    alpha, beta = pair
    hosts = {"alpha": alpha, "beta": beta}
    with clients_of(alpha.address) as clients:
        follow("guide/pair.md", "beta#  apt install", hosts, lambda: alpha.start_primary(beta).ready())
        follow("guide/pair.md", "alpha# apt install", hosts)
        beta.protect(alpha)
        assert clients.all_served(TIMEOUT)
        beta.power_off()
        secondary = alpha.running("secondary")
        assert secondary
        expire(secondary, "active")
        assert_nothing_lost(clients, UUID, alpha, beta)
    assert all(__version__ in each.run("--version") for each in pair)


def test_pair_moves_its_guest_back_to_the_previous_release(pair: Hosts) -> None:
    alpha, beta = pair
    with clients_of(alpha.address) as clients:
        follow("guide/pair.md", "beta#  apt install", {"alpha": alpha, "beta": beta}, lambda: alpha.protect(beta))
        alpha.run("switchover", NAME)
        alpha.start_secondary()
        beta.protect(alpha)
        beta.run("switchover", NAME)
        assert alpha.runs_guest
        assert_nothing_lost(clients, UUID, alpha, beta)


def test_pair_that_crashed_with_the_previous_release_boots_on_its_standby(pair: Hosts) -> None:
    alpha, beta = pair
    alpha.write("newest")
    for host in (beta, alpha):
        crash(host)
        install_this_release(host)
    beta.run("failover", NAME, "--force", "--namespace", beta.namespace)
    beta.boot()
    assert beta.read() == "newest"
    alpha.run("discard", NAME, "--yes", "--namespace", alpha.namespace)  # as after any forced start
    reboot(alpha)
    beta.protect(alpha)
    stop_unit(beta, "checkpointd-primary@UUID")
    until(lambda: filecmp.cmp(alpha.volume, beta.volume, shallow=False), "equal volumes")
