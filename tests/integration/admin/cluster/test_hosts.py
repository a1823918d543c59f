"""`cluster join`, `leave` and `remove` against a real etcd with TLS."""

from __future__ import annotations

import json
import os
import shutil
import socket
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin.cluster import certificates, hosts
from checkpointd.cli import cluster as command
from checkpointd.cli.main import main
from checkpointd.cluster import etcd, store
from checkpointd.cluster.agent import heartbeat
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import host_config, paths
from checkpointd.daemon.registry import Registration
from checkpointd.ha import permits
from checkpointd.ha.ownership import Copy
from checkpointd.ha.schema import Desired, Drain, Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import ClusterError
from checkpointd.util.problem import Problem
from deploy.demos.etcd import EtcdCluster
from deploy.demos.ports import free_port
from tests.support.rigs.etcd import clear, client_of, etcd_cluster, example_guest, store_of, write_bundle

pytestmark = pytest.mark.slow

UUID = "00000000-0000-0000-0000-000000000001"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd"), tls=True) as cluster:
        yield cluster


@dataclass
class Site:
    server: EtcdCluster
    directory: Path
    capsys: pytest.CaptureFixture[str]

    def run(self, host: str, *arguments: str) -> tuple[int, str]:
        code = main(["cluster", *arguments, "--state-dir", str(self.directory / host)])
        return code, "".join(self.capsys.readouterr())

    def join(self, host: str, *options: str) -> tuple[int, str]:
        ports = [word for name in ("agent", "control", "bulk") for word in (f"--{name}-port", str(free_port()))]
        bundle = str(self.server.members[0].certificates)
        return self.run(
            host, "join", "--etcd", self.server.endpoints, "--certificates", bundle, "--name", host, *ports, *options
        )

    def store(self, host: str) -> store.ClusterStore:
        return store_of(Membership.require(self.directory / host))

    def values(self) -> dict[str, bytes]:
        with client_of(self.server) as client:
            return dict(store.read_snapshot(client, None).values)

    def hosts(self) -> dict[str, Host]:
        return {host.name: host for host in store.decode_state(self.values()).hosts.values()}

    def add_guest(self, owner: str, standby: str | None) -> None:
        with self.store("alpha") as alpha:
            alpha.add_guest(UUID, example_guest(1, self.hosts()[owner], self.hosts()[standby] if standby else None))


@pytest.fixture
def site(server: EtcdCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Site:
    clear(server)
    made = Site(server, tmp_path, capsys)
    assert made.join("alpha")[1].startswith("alpha joined (1 host), with the address 127.0.0.1.")
    assert made.join("beta")[1].startswith("beta joined (2 hosts)")
    return made


@pytest.mark.representative
def test_join_again_keeps_entry_and_needs_no_options(site: Site) -> None:
    with site.store("beta") as beta:
        beta.update_host(site.hosts()["beta"], replace(site.hosts()["beta"], drain=Drain.OPERATOR))
    before = site.values()
    code, output = site.run("beta", "join", "--etcd", site.server.endpoints)
    assert (code, site.values()) == (0, before)
    assert "already a member" in output
    assert (site.directory / "beta/cluster/client.key").stat().st_mode & 0o077 == 0


def test_join_again_keeps_the_zones_unless_they_are_given(site: Site) -> None:
    for options, zones in (
        ("--zone East --etcd-zone w=North --etcd-zone x=west", ("east", {"w": "north", "x": "west"})),
        ("", ("east", {"w": "north", "x": "west"})),
        ("--etcd-zone w=south", ("east", {"w": "south", "x": "west"})),
        ("--zone= --etcd-zone w=", ("", {"x": "west"})),
    ):
        assert site.run("beta", "join", "--etcd", site.server.endpoints, *options.split())[0] == 0
        assert (site.hosts()["beta"].zone, site.hosts()["beta"].etcd_zones) == zones


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (["--name", "beta"], "--name beta --replace"),
        (["--name", "../x"], "not a valid host name"),
        (["--zone", "room 1"], "not a valid zone name"),
        (["--etcd-zone", "east"], "MEMBER=ZONE"),
        (["--address", "0.0.0.0"], "--address"),
        (["--address", "192.0.2.1"], "loopback"),
        (["--agent-port", "7", "--bulk-port", "7"], "must differ"),
        (["--agent-port", "{port}"], "beta already has the address"),
        (["--certificates", "/nonexistent"], "Cannot read /nonexistent/ca.crt"),
        (["--certificates", "{foreign}"], "not trusted"),
        (["--etcd", "http://192.0.2.1:2379"], "not encrypted"),
        (["--etcd", "alpha:2379"], "https://IP:2379"),
        (["--etcd", "https://127.0.0.1:1"], "unreachable"),
    ],
)
def test_join_with_bad_input_changes_nothing(site: Site, options: list[str], advice: str) -> None:
    foreign = write_bundle(site.directory / "foreign", certificates.create_authority())
    before = site.values()
    code, output = site.join(
        "gamma", *(o.format(port=site.hosts()["beta"].bulk_port, foreign=foreign) for o in options)
    )
    assert code in (2, 22)
    assert advice in output
    assert site.values() == before
    assert not (site.directory / "gamma/cluster").exists()


@pytest.mark.parametrize("content", [b"", b"{}", b"[1]", b"\xff\0"])
def test_join_repairs_a_corrupt_membership(site: Site, content: bytes) -> None:
    before = site.values(), Membership.require(site.directory / "beta")
    (site.directory / "beta/cluster/membership.json").write_bytes(content)
    assert "checkpointd cluster join" in site.run("beta", "leave")[1]
    assert site.run("beta", "join", "--etcd", site.server.endpoints)[0] == 0
    assert (site.values(), Membership.require(site.directory / "beta")) == before


def test_join_that_cannot_store_membership_withdraws_entry(site: Site) -> None:
    (site.directory / "gamma").mkdir(mode=0o700)
    (site.directory / "gamma/cluster").touch()
    code, text = site.join("gamma")
    assert (code, "gamma/cluster" in text) == (1, True)
    assert site.hosts().keys() == {"alpha", "beta"}


def test_join_to_restored_etcd_is_refused_and_member_keeps_its_pin(site: Site) -> None:
    site.server.save_snapshot(site.directory / "backup")
    site.server.rebuild(site.directory / "backup")
    code, output = site.join("gamma")
    assert (code, "cluster rebuild" in output) == (22, True)
    before = Membership.load(site.directory / "beta")
    assert "cluster rebuild" in site.join("beta")[1]
    assert Membership.load(site.directory / "beta") == before


def test_join_to_another_cluster_is_refused(site: Site) -> None:
    site.server.rebuild()
    assert site.join("gamma")[0] == 0
    assert "another cluster" in site.join("beta")[1]


def test_join_and_leave_control_unit_under_systemd(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    (site.directory / "systemctl").write_text(f'#!/bin/sh\necho "$@" >>{site.directory}/calls\n')
    (site.directory / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(site.directory))
    monkeypatch.delenv(paths.STATE_VARIABLE, raising=False)
    monkeypatch.setenv(paths.RUN_VARIABLE, str(site.directory / "run"))
    monkeypatch.setattr(command, "_SYSTEMD", site.directory)
    monkeypatch.setattr(host_config, "state_dir", lambda: site.directory / "beta")
    with monkeypatch.context() as root:
        root.setattr(command, "geteuid", lambda: 0)
        site.join("alpha")
        site.join("beta", "--no-start")
        assert "checkpointd.service is running" in site.join("beta")[1]
        socket_path = site.directory / "agent.sock"
        socket_path.touch()
        with Registration(
            host_config.run_dir(), "agent", "host", domid=None, http=None, control_socket=str(socket_path)
        ):
            membership = Membership.require(site.directory / "beta")
            membership.mark_loaded(host_config.run_dir())
            os.utime(membership.path, (0, 0))  # changed after a step of the clock
            site.run("beta", "join", "--etcd", site.server.endpoints)
            os.utime(membership.path, (2**32, 2**32))  # stored in a boot whose clock was ahead
            membership.mark_loaded(host_config.run_dir())
            site.run("beta", "join", "--etcd", site.server.endpoints)
        site.run("beta", "leave")
    calls = (site.directory / "calls").read_text().replace(" checkpointd.service", "").splitlines()
    assert calls == ["enable", "restart"] * 2 + ["enable", "start", "disable --now"]


@pytest.mark.representative
def test_leave_removes_entry_membership_and_cluster_records(site: Site) -> None:
    site.add_guest("alpha", None)
    records, run_dir = OwnershipStore(site.directory / "beta"), site.directory / "run"
    with site.store("beta") as beta:
        permits.adopt(records, run_dir, UUID, beta.membership.host, beta.read().guests[UUID].record, None)
    assert site.run("beta", "leave", "--run-dir", str(run_dir))[0] == 0
    assert site.hosts().keys() == {"alpha"}
    assert not (site.directory / "beta/cluster").exists()
    assert records.load(UUID).arbiter is ArbiterKind.PAIR


@pytest.mark.representative
@pytest.mark.parametrize(
    ("host", "arguments", "advice"),
    [
        ("alpha", ["leave"], "alpha owns web1"),
        ("beta", ["leave"], "beta is the standby of web1"),
        ("beta", ["remove", "alpha"], "failover GUEST --force"),
        ("beta", ["remove", "beta"], "cluster leave"),
    ],
)
def test_host_with_role_is_not_removed(site: Site, host: str, arguments: list[str], advice: str) -> None:
    site.add_guest("alpha", "beta")
    before = site.values()
    code, output = site.run(host, *arguments)
    assert (code != 0, advice in output, site.values()) == (True, True, before), output


def test_repeated_membership_commands_change_nothing(site: Site) -> None:
    join = ("join", "--etcd", site.server.endpoints, "--agent-port", "7")
    for host, words in (("beta", join), ("alpha", ("remove", "beta")), ("beta", ("leave",))):
        assert json.loads(site.run(host, *words, "--json")[1])["changed"]
        before = site.values()
        code, output = site.run(host, *words, "--json")
        assert (code, json.loads(output)["changed"], site.values()) == (0, False, before)


def test_removed_dead_standby_cannot_fail_over_and_can_leave(site: Site) -> None:
    site.add_guest("alpha", "beta")
    assert site.run("alpha", "remove", "beta")[0] == 0
    with site.store("beta") as beta:
        record = beta.read().guests[UUID].record
        with pytest.raises(ClusterError, match="not a member"):
            beta.compare_and_swap(UUID, record, record.next(beta.membership.host, None, Cause.FAILOVER))
    with site.store("alpha") as alpha:
        alpha.compare_and_swap(UUID, record, record.next(record.owner, None, Cause.STANDBY))
    assert site.run("beta", "leave")[0] == 0


@pytest.mark.representative
def test_removal_is_final(site: Site) -> None:
    site.add_guest("beta", "alpha")
    beta, before = site.hosts()["beta"].id, site.values()
    assert "--revoke beta" in site.run("alpha", "remove", "beta", "--force")[1]
    assert "key was removed" in site.join("beta")[1]
    with site.store("alpha") as alpha:
        key = store.host_key(beta)
        undo = [etcd.put(key, before[key]), etcd.delete(store.REMOVED + beta), etcd.put(store.REMOVED + "../x", b"")]
        store.write(alpha.client, alpha.membership.cluster_id, (), undo)
        assert (beta in alpha.read().hosts, alpha.read().removed) == (False, (beta,))
    assert "key was removed" in site.join("beta")[1]
    assert site.run("beta", "leave", "--run-dir", str(site.directory / "run"))[0] == 0
    assert site.join("beta")[0] == 0
    assert site.hosts()["beta"].id != beta


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_intruder_with_the_name_of_a_member_is_removed_by_its_id(site: Site, name: str) -> None:
    members = site.hosts()
    site.join("gamma")
    intruder = site.hosts()["gamma"]
    with site.store("gamma") as gamma:
        gamma.update_host(intruder, replace(intruder, name=name))
    code, output = site.run("alpha", "remove", name, "--force")
    assert (code, intruder.id in output) == (2, True)
    assert site.run("alpha", "remove", members["alpha"].id, "--force")[0] == 2
    assert site.run("alpha", "remove", intruder.id, "--force")[0] == 0
    assert site.hosts() == members


def test_remove_fails_if_host_wins_cas_after_check(site: Site) -> None:
    site.add_guest("alpha", "beta")
    with site.store("alpha") as alpha:

        def fails_over(host: Host) -> bool:
            record = alpha.read().guests[UUID].record
            alpha.compare_and_swap(UUID, record, record.next(host.id, None, Cause.FAILOVER))
            return False

        with pytest.raises(ClusterError, match="beta owns web1"):
            hosts.remove(alpha, "beta", fails_over)


def test_owner_of_unmanaged_guest_can_leave(site: Site) -> None:
    site.add_guest("beta", None)
    with site.store("beta") as beta:
        spec = beta.read().guests[UUID].spec
        beta.update_spec(UUID, spec, replace(spec, desired=Desired.UNMANAGED))
    assert site.run("beta", "leave")[0] == 0


# -------------------------------------------------------------------- identity


@pytest.mark.parametrize("name", ["alpha", "gamma"])
def test_copied_key_is_refused_until_it_is_renewed(site: Site, name: str) -> None:
    before = site.values()
    shutil.copytree(site.directory / "alpha", site.directory / "gamma", ignore=shutil.ignore_patterns("cluster"))
    assert "keys renew --force" in site.join("gamma", "--name", name)[1]
    assert site.values() == before
    assert main(["keys", "renew", "--force", "--state-dir", str(site.directory / "gamma")]) == 0
    assert site.join("gamma")[0] == 0


def test_clone_changes_nothing_in_etcd_and_joins_after_leaving(site: Site) -> None:
    before = site.values()
    shutil.copytree(site.directory / "alpha", site.directory / "gamma")
    for arguments in (["join", "--etcd", site.server.endpoints], ["remove", "beta"], ["rebuild"]):
        assert "If it is a clone" in site.run("gamma", *arguments)[1]
    assert site.run("gamma", "leave", "--run-dir", str(site.directory / "run"))[0] == 0
    assert site.values() == before
    assert site.join("gamma")[1].startswith("gamma joined (3 hosts)")


def test_join_of_an_exact_clone_keeps_the_entry_of_the_original(site: Site) -> None:
    before = site.hosts()
    with site.store("alpha") as alpha:
        alpha.swap_heartbeat(None, b"another boot", alpha.client.renew_lease(None, 3600))
    assert "heartbeat-held" in site.join("alpha")[1]
    shutil.rmtree(site.directory / "alpha" / "cluster")
    assert "has the key of alpha" in site.join("alpha", "--name", "gamma")[1]
    assert site.hosts() == before


def test_replace_is_refused_while_the_host_is_alive_by_any_path(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    before = site.hosts()
    with socket.create_server((before["alpha"].address, before["alpha"].control_port)):
        assert "accepts connections" in site.join("new", "--name", "alpha", "--replace")[1]
    monkeypatch.setattr(heartbeat, "LEASE_TTL", 0)
    with client_of(site.server) as client:
        client.transaction((), [etcd.put(store.HEARTBEATS + before["alpha"].id, b"")], cluster_id=None)
    assert "renews its heartbeat" in site.join("new", "--name", "alpha", "--replace")[1]
    assert site.hosts() == before


def test_failed_replace_reports_the_new_key_and_can_be_repeated(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in ("_publish", "_install", "_complete_replacement"):
        with monkeypatch.context() as patched:
            patched.setattr(hosts, step, Mock(side_effect=ClusterError("It has failed.")))
            code, output = site.join("alpha", "--replace")
        assert code
        assert "has a new key" in output
    assert site.join("alpha", "--replace")[0] == 0
    assert site.hosts()["alpha"].id == Membership.require(site.directory / "alpha").host


def test_replaced_host_that_returns_cannot_boot_or_join_and_its_standby_can_claim(site: Site) -> None:
    site.add_guest("alpha", "beta")
    records, run_dir, old = OwnershipStore(site.directory / "alpha"), site.directory / "run", site.hosts()["alpha"].id
    permits.adopt(records, run_dir, UUID, old, TermRecord(1, old, None, Cause.PROTECT), None)
    shutil.copytree(site.directory / "alpha", site.directory / "new")
    assert "failover web1 --force` on alpha" in site.join("new", "--name", "alpha", "--replace")[1]
    with site.store("alpha") as alpha:
        record = alpha.read().guests[UUID].record
        with pytest.raises(ClusterError, match="not a member"):
            alpha.compare_and_swap(UUID, record, record.next(old, None, Cause.BOOT))
    assert "key was removed" in site.join("alpha")[1]
    assert site.run("alpha", "leave", "--run-dir", str(run_dir))[0] == 0
    assert records.load(UUID).copy is Copy.STALE
    with site.store("beta") as beta:
        claim = record.next(beta.membership.host, None, Cause.FAILOVER)
        assert beta.compare_and_swap(UUID, record, claim) == claim


def test_new_cluster_with_the_same_etcd_id_is_not_frozen_and_a_claim_does_not_prevent_leaving(site: Site) -> None:
    records, run_dir, beta = OwnershipStore(site.directory / "beta"), site.directory / "run", site.hosts()["beta"].id
    permits.adopt(records, run_dir, UUID, beta, TermRecord(2, "alpha", beta, Cause.STANDBY), None)
    records.update(UUID, lambda old: old.claimed(2, 7))
    clear(site.server)
    site.join("gamma")
    with site.store("beta") as cluster:
        cluster.read()
        with pytest.raises(ClusterError, match="another cluster"):
            cluster.freeze(Problem("etcd-restored", ""))
    assert "leave --force" in site.run("beta", "leave")[1]
    assert "replica of the memory" in site.run("beta", "leave", "--force", "--run-dir", str(run_dir))[1]
    assert (records.load(UUID).arbiter, records.load(UUID).copy) == (ArbiterKind.PAIR, Copy.STALE)
    assert site.join("beta")[1].startswith("beta joined (2 hosts)")


def test_force_does_not_override_a_working_etcd(site: Site) -> None:
    site.add_guest("alpha", "beta")
    assert "alpha owns web1" in site.run("alpha", "leave", "--force")[1]


def test_leave_on_an_exact_clone_keeps_the_entry_of_the_original(site: Site) -> None:
    with site.store("alpha") as alpha:
        alpha.swap_heartbeat(None, b"another boot", alpha.client.renew_lease(None, 3600))
    assert "heartbeat-held" in site.run("alpha", "leave", "--run-dir", str(site.directory / "run"))[1]
    assert "alpha" in site.hosts()


def test_clone_with_a_corrupt_membership_cannot_repair_it(site: Site) -> None:
    before = site.values()
    shutil.copytree(site.directory / "alpha", site.directory / "gamma")
    (site.directory / "gamma/cluster/membership.json").write_bytes(b"")
    assert "copy of the key of alpha" in site.join("gamma")[1]
    assert site.values() == before


def test_learner_cannot_leave(site: Site) -> None:
    site.add_guest("alpha", None)
    with site.store("beta") as beta:
        spec = beta.read().guests[UUID].spec
        beta.update_spec(UUID, spec, replace(spec, learner=beta.membership.host))
        with pytest.raises(ClusterError, match="beta is the learner of web1"):
            hosts.withdraw(beta)


def test_owner_that_is_reinstalled_twice_keeps_its_guest(site: Site) -> None:
    site.add_guest("alpha", None)
    for machine in ("second", "third"):
        assert "failover web1 --force` on alpha" in site.join(machine, "--name", "alpha", "--replace")[1]
    assert "alpha owns web1" in site.run("beta", "remove", "alpha")[1]


@pytest.mark.parametrize(("owner", "standby"), [("alpha", "beta"), ("beta", "alpha")])
def test_remove_counts_a_host_with_only_a_heartbeat_as_alive(site: Site, owner: str, standby: str) -> None:
    site.add_guest(owner, standby)
    with site.store("alpha") as alpha:
        alpha.swap_heartbeat(None, b"boot", alpha.client.renew_lease(None, 3600))
    with site.store("beta") as beta, pytest.raises(ClusterError, match="drain alpha"):
        hosts.remove(beta, "alpha", lambda _: False)
