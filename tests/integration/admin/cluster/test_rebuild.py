"""`cluster rebuild` and the overrides, with a real etcd, real ownership records, and agents that only reply.

tests/campaign/test_cluster_rebuild.py has the same procedures with real agents and guests.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from checkpointd.cli.main import main
from checkpointd.cluster import store
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import GuestReport, HostReport, StoredRecord
from checkpointd.cluster.rpc import RpcServer
from checkpointd.daemon.dispatch import Handlers
from checkpointd.ha import permits, requests
from checkpointd.ha.schema import ClusterState
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyStore
from deploy.demos.etcd import EtcdCluster
from tests.support.rigs.etcd import clear, etcd_cluster, example_guest, example_host, join, post, store_of

pytestmark = pytest.mark.slow

UUID = "00000000-0000-0000-0000-000000000001"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


class Member:
    """A host whose agent reports its stored record and its copy of etcd."""

    def __init__(self, server: EtcdCluster, directory: Path, stack: ExitStack) -> None:
        keys = KeyStore(directory / "keys").own()
        handlers: Handlers = {
            requests.Report: lambda known: self._report(),
            requests.CachedState: self._copy,
            requests.Wake: lambda caller: None,
        }
        self.agent = stack.enter_context(RpcServer(handlers, keys, on_fatal=pytest.fail))  # type: ignore[arg-type]
        self.agent.listen(["127.0.0.1"], 0)
        self.host = replace(
            example_host(directory.name, 1), key=keys.public.decode(), address="127.0.0.1", agent_port=self.agent.port
        )
        self.directory, self.records = directory, OwnershipStore(directory, directory.name)
        self.store = stack.enter_context(store_of(join(server, directory, self.host)))

    def _report(self) -> HostReport:
        return HostReport(guests={UUID: GuestReport(stored=StoredRecord.of(self.records.load(UUID)))})

    def _copy(self) -> ClusterState | None:
        return self.store.cached()

    def record(self) -> TermRecord:
        return self.store.read().guests[UUID].record

    def adopt(self) -> None:
        permits.adopt(self.records, self.directory / "run", UUID, self.host.id, self.record(), None)

    def run(self, *arguments: str) -> int:
        run_dir = ["--run-dir", str(self.directory / "run")] if arguments[0] != "cluster" else []
        return main([*arguments, "--state-dir", str(self.directory), *run_dir])


@pytest.fixture
def hosts(server: EtcdCluster, tmp_path: Path) -> Iterator[tuple[Member, Member]]:
    """alpha owns the guest in term 2, and beta is its standby. The backup is from term 1."""
    clear(server)
    with ExitStack() as stack:
        alpha, beta = (Member(server, tmp_path / name, stack) for name in ("alpha", "beta"))
        guest = example_guest(1, alpha.host)
        first = replace(guest.record, cause=Cause.PROTECT)
        alpha.store.add_guest(UUID, replace(guest, record=first))
        alpha.adopt()
        server.save_snapshot(tmp_path / "backup")
        alpha.store.compare_and_swap(UUID, first, first.next(alpha.host.id, beta.host.id, Cause.STANDBY))
        for each in (alpha, beta):
            each.agent.set_hosts([alpha.host, beta.host])
            each.adopt()
        yield alpha, beta


@pytest.mark.representative
@pytest.mark.parametrize("fault", ["restored", "empty", "same ID"])
def test_rebuild_rebuilds_content_and_every_host_pins_new_id(
    hosts: tuple[Member, Member], server: EtcdCluster, tmp_path: Path, fault: str
) -> None:
    alpha, beta = hosts
    before = alpha.store.read()
    server.rebuild(None if fault == "empty" else tmp_path / "backup", same_id=fault == "same ID")
    if fault == "same ID":
        alpha.store.freeze(Problem("etcd-restored", "As an agent would."))
    assert alpha.store.read().frozen
    assert alpha.run("cluster", "rebuild") == 0
    assert alpha.store.read() == beta.store.read() == before
    current = store.read_snapshot(beta.store.client, None).cluster_id
    assert Membership.require(beta.directory).cluster_id == current
    record = beta.record()
    assert (
        beta.store.compare_and_swap(UUID, record, record.next(beta.host.id, None, Cause.FAILOVER)).owner == beta.host.id
    )


@pytest.mark.parametrize("fault", ["restored", "empty", "same ID"])
@pytest.mark.parametrize("informed_is_up", [True, False])
def test_rebuild_keeps_a_removed_host_out(
    hosts: tuple[Member, Member], server: EtcdCluster, tmp_path: Path, fault: str, *, informed_is_up: bool
) -> None:
    """beta misses the removal of gamma, which keeps replying."""
    alpha, beta = hosts
    with ExitStack() as stack:
        gamma = Member(server, tmp_path / "gamma", stack)
        for each in (beta, gamma):
            each.agent.set_hosts(each.store.read().hosts.values())
        server.save_snapshot(tmp_path / "with-gamma")
        assert alpha.run("cluster", "remove", "gamma") == 0
        alpha.store.read()
        server.rebuild(None if fault == "empty" else tmp_path / "with-gamma", same_id=fault == "same ID")
        if fault == "same ID":
            beta.store.freeze(Problem("etcd-restored", "As an agent would."))
        if informed_is_up:
            assert beta.run("cluster", "rebuild") == 0
        else:
            alpha.agent.close()
            assert beta.run("cluster", "rebuild") == 1
            assert gamma.host.id not in alpha.store.read().hosts  # its return
        state = beta.store.read()
        assert (set(state.hosts), state.removed) == ({alpha.host.id, beta.host.id}, (gamma.host.id,))


@pytest.mark.parametrize("from_backup", [False, True])
def test_new_ca_keeps_only_the_hosts_that_have_joined(
    hosts: tuple[Member, Member], tmp_path: Path, *, from_backup: bool
) -> None:
    alpha, beta = hosts
    with etcd_cluster(tmp_path / "new", tls=True) as new:
        if from_backup:
            new.rebuild(tmp_path / "backup")
        words = ("cluster", "join", "--etcd", new.endpoints, "--certificates", str(new.members[0].certificates))
        assert alpha.run(*words) == 0
        with store_of(Membership.require(alpha.directory)) as alpha.store:
            assert alpha.run("cluster", "rebuild") == 1, "beta may have claimed the guest"
            assert alpha.store.read().hosts.keys() == {alpha.host.id}
            new.rebuild(tmp_path / "backup")
            assert alpha.run("cluster", "rebuild") == 1
            assert alpha.store.read().hosts.keys() == {alpha.host.id}
            assert (beta.run(*words, "--control-port=4", "--bulk-port=5"), alpha.run("cluster", "rebuild")) == (0, 0)


def test_guest_with_lost_standby_stays_frozen_until_override(
    hosts: tuple[Member, Member], server: EtcdCluster, tmp_path: Path
) -> None:
    alpha, beta = hosts
    beta.agent.close()
    server.rebuild(tmp_path / "backup")
    assert alpha.run("cluster", "rebuild") == 1
    state = alpha.store.read()
    assert (state.frozen, state.frozen_guests[UUID].code) == (None, "rebuild-incomplete")
    assert alpha.run("cluster", "remove", "beta") == 22
    assert alpha.run("standalone", UUID, "--force") == 0
    assert alpha.store.read().frozen_guests == {}
    assert alpha.record() == TermRecord(4, alpha.host.id, None, Cause.FORCED)


@pytest.mark.representative
def test_forced_failover_with_quorum_is_written_to_etcd_unless_owner_replies(hosts: tuple[Member, Member]) -> None:
    alpha, beta = hosts
    before = beta.record()
    assert (beta.run("failover", UUID, "--force"), alpha.run("standalone", UUID, "--force")) == (19, 19)
    assert beta.record() == before
    alpha.agent.close()
    assert beta.run("failover", UUID, "--force") == 0
    stored = StoredRecord.of(beta.records.load(UUID))
    assert stored
    assert beta.record() == stored.record == TermRecord(4, beta.host.id, None, Cause.FORCED)


@pytest.mark.parametrize("lost", ["*", "*.json"])
@pytest.mark.parametrize("by_name", [True, False])
def test_forced_failover_on_owner_without_record_begins_a_forced_term(
    hosts: tuple[Member, Member], lost: str, *, by_name: bool
) -> None:
    """This is the advice for `stale-state`."""
    alpha, _ = hosts
    for path in alpha.records.path(UUID).parent.glob(lost):
        path.unlink()
    assert alpha.run("failover", alpha.store.read().guests[UUID].spec.name if by_name else UUID, "--force") == 0
    assert alpha.record() == TermRecord(4, alpha.host.id, None, Cause.FORCED)


def test_override_is_written_to_etcd_with_its_stored_term_after_a_late_cas(hosts: tuple[Member, Member]) -> None:
    """Adopting a later term would cancel the promotion that the override has begun."""
    alpha, beta = hosts
    before = alpha.record()
    alpha.store.compare_and_swap(UUID, before, before.next(alpha.host.id, None, Cause.STANDBY))
    alpha.agent.close()
    assert beta.run("failover", UUID, "--force") == 0
    stored = StoredRecord.of(beta.records.load(UUID))
    assert stored
    assert beta.record() == stored.record


def test_overrides_without_quorum_on_both_hosts_stay_frozen_until_discard(
    hosts: tuple[Member, Member], server: EtcdCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    alpha, beta = hosts
    before = alpha.record()
    server.kill(0)
    for each in hosts:
        each.agent.set_hosts([])  # a partition
    assert (beta.run("failover", UUID, "--force"), alpha.run("standalone", UUID, "--force")) == (0, 0)
    assert capsys.readouterr().out.count("unprotected until etcd is available") == 2
    server.start()
    for each in hosts:
        each.agent.set_hosts([alpha.host, beta.host])
    assert alpha.record() == before
    assert beta.run("cluster", "rebuild") == 1
    assert beta.store.read().frozen_guests[UUID].code == "rebuild-conflict"
    assert alpha.run("discard", UUID, "--yes") == 0
    assert beta.run("cluster", "rebuild") == 0
    assert (beta.record().owner, beta.store.read().frozen_guests) == (beta.host.id, {})


@pytest.mark.expiring("admin.cluster.overrides.LIVENESS_TIMEOUT", after=0)
def test_forced_failover_is_refused_until_the_heartbeat_of_the_owner_expires(
    hosts: tuple[Member, Member], capsys: pytest.CaptureFixture[str]
) -> None:
    alpha, beta = hosts
    before, lease = beta.record(), alpha.store.client.renew_lease(None, 3600)
    alpha.store.swap_heartbeat(None, b"boot", lease)
    alpha.agent.close()
    assert (beta.run("failover", UUID, "--force"), beta.record()) == (19, before)
    assert "alpha is alive" in capsys.readouterr().err
    post(alpha.store, "/kv/lease/revoke", ID=lease)
    assert beta.run("failover", UUID, "--force") == 0
