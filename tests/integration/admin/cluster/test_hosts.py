"""`cluster join`, `leave` and `remove` against a real etcd with TLS."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from checkpointd.admin.cluster import certificates, hosts
from checkpointd.cli import cluster as command
from checkpointd.cli.main import main
from checkpointd.cluster import store
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import paths
from checkpointd.ha import permits
from checkpointd.ha.schema import Desired, Drain, Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import ClusterError
from deploy.demos.etcd import EtcdCluster
from deploy.demos.ports import free_port
from tests.support.rigs.etcd import clear, client_of, etcd_cluster, example_guest, store_of, write_bundle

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


def test_join_again_keeps_entry_and_needs_no_options(site: Site) -> None:
    with site.store("beta") as beta:
        beta.update_host(site.hosts()["beta"], replace(site.hosts()["beta"], drain=Drain.OPERATOR))
    before = site.values()
    code, output = site.run("beta", "join", "--etcd", site.server.endpoints)
    assert (code, site.values()) == (0, before)
    assert "already a member" in output
    assert (site.directory / "beta/cluster/client.key").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (["--name", "beta"], "cluster remove beta"),
        (["--name", "../x"], "not a valid host name"),
        (["--address", "0.0.0.0"], "--address"),
        (["--address", "192.0.2.1"], "loopback"),
        (["--agent-port", "7", "--bulk-port", "7"], "must differ"),
        (["--agent-port", "{port}"], "beta already has the address"),
        (["--certificates", "/nonexistent"], "Cannot read /nonexistent/ca.crt"),
        (["--certificates", "{foreign}"], "not trusted"),
        (["--etcd", "http://192.0.2.1:2379"], "not encrypted"),
        (["--etcd", "alpha:2379"], "https://HOST:2379"),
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
    assert site.join("gamma")[0] == 12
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
    monkeypatch.setattr(command, "_SYSTEMD", site.directory)
    monkeypatch.setattr(paths, "state_dir", lambda: site.directory / "beta")
    with monkeypatch.context() as root:
        root.setattr(command, "geteuid", lambda: 0)
        site.join("alpha")
        site.join("beta", "--no-start")
        assert "checkpointd.service is running" in site.join("beta")[1]
        site.run("beta", "leave")
    calls = (site.directory / "calls").read_text().replace(" checkpointd.service", "").splitlines()
    assert calls == ["enable", "restart", "disable --now"]


def test_leave_removes_entry_membership_and_cluster_records(site: Site) -> None:
    site.add_guest("alpha", None)
    records, run_dir = OwnershipStore(site.directory / "beta"), site.directory / "run"
    with site.store("beta") as beta:
        permits.adopt(records, run_dir, UUID, beta.membership.host, beta.read().guests[UUID].record, None)
    assert site.run("beta", "leave", "--run-dir", str(run_dir))[0] == 0
    assert site.hosts().keys() == {"alpha"}
    assert not (site.directory / "beta/cluster").exists()
    assert records.load(UUID).arbiter is ArbiterKind.PAIR


@pytest.mark.parametrize(
    ("host", "arguments", "advice"),
    [
        ("alpha", ["leave"], "alpha owns web1"),
        ("beta", ["leave"], "beta is the standby of web1"),
        ("beta", ["remove", "alpha"], "failover GUEST --force"),
        ("beta", ["remove", "beta"], "cluster leave"),
        ("beta", ["remove", "delta"], "Its hosts are alpha, beta"),
        ("delta", ["leave"], "not a member"),
    ],
)
def test_host_with_role_or_unknown_host_is_not_removed(
    site: Site, host: str, arguments: list[str], advice: str
) -> None:
    site.add_guest("alpha", "beta")
    before = site.values()
    code, output = site.run(host, *arguments)
    assert (code != 0, advice in output, site.values()) == (True, True, before), output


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
