"""The cluster store against one real etcd member."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cluster import etcd, store
from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import ClusterStore
from checkpointd.ha.schema import Desired, Drain
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util import codec
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from deploy.demos.etcd import EtcdCluster
from tests.support.rigs.etcd import clear, etcd_cluster, example_guest, example_host, join, post, store_of

A, B, C = (example_host(name, number) for number, name in enumerate(("alpha", "beta", "gamma"), 1))
WEB, DB = example_guest(1, A, B), example_guest(2, A, B)
UUID, DB_UUID = WEB.spec.info.uuid, DB.spec.info.uuid
ALONE = WEB.record.next(A.id, None, Cause.STANDBY)
FAILED_OVER = WEB.record.next(B.id, None, Cause.FAILOVER)
REASON = Problem("rebuild-incomplete", "Frozen by a test.")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def alpha(server: EtcdCluster, tmp_path: Path) -> Iterator[ClusterStore]:
    clear(server)
    join(server, tmp_path / "beta", B)
    with store_of(join(server, tmp_path / "alpha", A)) as opened:
        opened.add_guest(UUID, WEB)
        opened.add_guest(DB_UUID, DB)
        yield opened


def execute(opened: ClusterStore, *operations: etcd.Clause) -> etcd.Reply:
    """Use etcd as etcdctl would."""
    return opened.client.transaction((), operations, cluster_id=None)


def test_read_returns_what_was_written_and_stores_a_copy(alpha: ClusterStore) -> None:
    assert alpha.cached() is None
    stopped = replace(WEB.spec, desired=Desired.STOPPED)
    assert alpha.update_spec(UUID, WEB.spec, stopped) == stopped
    assert alpha.update_spec(UUID, WEB.spec, replace(WEB.spec, move_to=B.id)) == stopped
    assert alpha.update_host(B, replace(B, drain=Drain.OPERATOR)).drain is Drain.OPERATOR
    state = alpha.read()
    assert state.guests == {UUID: replace(WEB, spec=stopped), DB_UUID: DB}
    assert state.hosts == {A.id: A, B.id: replace(B, drain=Drain.OPERATOR)}
    assert store.read_copy(alpha.membership) == state


def test_content_of_a_newer_release_is_not_used(alpha: ClusterStore) -> None:
    alpha.read()
    identity = store.read_snapshot(alpha.client, None).identity
    assert identity is not None
    execute(alpha, etcd.put(store.IDENTITY, codec.dumps(replace(identity, state_version=99))))
    state, problem = alpha.probe()
    assert state is None
    assert "state version 99" in str(problem)
    with pytest.raises(EtcdError, match="state version 99"):  # as in `cluster join` and `cluster rebuild`
        store.read_snapshot(alpha.client, None)


def test_read_transfers_only_changed_keys(alpha: ClusterStore, monkeypatch: pytest.MonkeyPatch) -> None:
    state = alpha.read()
    transferred: set[str] = set()
    original = alpha.client.transaction

    def recording(*args: Any, **options: Any) -> etcd.Reply:
        reply = original(*args, **options)
        transferred.update(key for each in reply.ranges for key in each.values)
        return reply

    monkeypatch.setattr(alpha.client, "transaction", recording)
    assert alpha.read() is state
    assert transferred == {store.LAST_WRITE}
    alpha.compare_and_swap(UUID, WEB.record, ALONE)
    assert alpha.read().guests[UUID].record == ALONE
    assert transferred == {store.LAST_WRITE, store.record_key(UUID)}


def test_read_after_deletion_and_creation_shows_both(alpha: ClusterStore) -> None:
    alpha.read()
    execute(alpha, etcd.delete(store.host_key(B.id)), etcd.put(store.host_key(C.id), codec.dumps(C)))
    assert alpha.read().hosts.keys() == {A.id, C.id}


def test_hosts_are_ordered_by_name_whatever_their_ids(alpha: ClusterStore) -> None:
    first, second = sorted((A, B), key=lambda host: host.id)
    execute(alpha, etcd.put(store.host_key(first.id), codec.dumps(replace(first, name="omega"))))
    assert [*alpha.read().hosts] == [second.id, first.id]


def test_concurrent_record_changes_all_return_the_one_winner(alpha: ClusterStore) -> None:
    with ThreadPoolExecutor(8) as pool:
        outcomes = set(pool.map(lambda new: alpha.compare_and_swap(UUID, WEB.record, new), [ALONE, FAILED_OVER] * 8))
    assert outcomes == {alpha.read().guests[UUID].record}
    assert outcomes < {ALONE, FAILED_OVER}


def test_cas_from_same_owner_in_earlier_term_loses(alpha: ClusterStore) -> None:
    renewed = WEB.record.next(A.id, B.id, Cause.STANDBY)
    alpha.compare_and_swap(UUID, WEB.record, renewed)
    assert alpha.compare_and_swap(UUID, WEB.record, FAILED_OVER) == renewed


def test_frozen_cluster_refuses_record_changes_and_new_guests(alpha: ClusterStore) -> None:
    alpha.freeze(REASON)
    alpha.freeze(Problem("rebuild-conflict", "A later reason."))
    with pytest.raises(EtcdError, match=REASON.message):
        alpha.compare_and_swap(UUID, WEB.record, ALONE)
    new = example_guest(3, A)
    with pytest.raises(EtcdError, match=REASON.message):
        alpha.add_guest(new.spec.info.uuid, new)
    assert alpha.read().guests == {UUID: WEB, DB_UUID: DB}


def test_frozen_guest_does_not_affect_others(alpha: ClusterStore) -> None:
    execute(alpha, etcd.put(store.frozen_key(UUID), codec.dumps(REASON)))
    with pytest.raises(EtcdError, match=REASON.message):
        alpha.compare_and_swap(UUID, WEB.record, ALONE)
    assert alpha.compare_and_swap(DB_UUID, DB.record, ALONE) == ALONE
    assert (alpha.read().frozen, alpha.read().frozen_guests) == (None, {UUID: REASON})


@pytest.mark.parametrize("new", [TermRecord(2, C.id, None, Cause.FORCED), TermRecord(2, A.id, C.id, Cause.STANDBY)])
def test_cas_to_unknown_host_is_refused(alpha: ClusterStore, new: TermRecord) -> None:
    with pytest.raises(EtcdError, match="not a member"):
        alpha.compare_and_swap(UUID, WEB.record, new)


def test_add_guest_with_known_uuid_returns_existing_guest(alpha: ClusterStore) -> None:
    assert alpha.add_guest(UUID, example_guest(1, B)) == WEB


@pytest.mark.parametrize("read_first", [False, True])
def test_update_keeps_fields_of_newer_release(alpha: ClusterStore, read_first: bool) -> None:
    old = replace(WEB.spec, options={"interval": "50ms"})
    document = codec.encode(old) | {"priority": 3}
    document["info"]["numa"] = [0]
    execute(alpha, etcd.put(store.spec_key(UUID), json.dumps(document, indent=1).encode()))
    if read_first:
        alpha.read()
    new = replace(old, options={}, info=replace(old.info, domid=9))
    assert alpha.update_spec(UUID, old, new) == new
    stored = json.loads(execute(alpha, etcd.get(store.spec_key(UUID))).ranges[0].values[store.spec_key(UUID)])
    assert (stored["priority"], stored["info"]["numa"]) == (3, [0])
    assert alpha.read().guests[UUID].spec == new


def test_update_spec_compares_record_of_newer_release(alpha: ClusterStore) -> None:
    execute(alpha, etcd.put(store.record_key(UUID), codec.dumps(codec.encode(WEB.record) | {"priority": 3})))
    alpha.read()
    new = replace(WEB.spec, options={"interval": "70ms"})
    assert alpha.update_spec(UUID, WEB.spec, new, replace(WEB.record, term=99)) == WEB.spec
    assert alpha.update_spec(UUID, WEB.spec, new, WEB.record) == new


@pytest.mark.parametrize("key", [store.spec_key(UUID), store.record_key(UUID), store.frozen_key(UUID)])
def test_undecodable_value_freezes_only_its_guest(alpha: ClusterStore, key: str) -> None:
    execute(alpha, etcd.put(key, b"\xff{"), etcd.put(store.host_key(C.id), b""))
    state = alpha.read()
    assert (state.frozen, set(state.frozen_guests), set(state.hosts)) == (None, {UUID}, {A.id, B.id})
    assert key in state.frozen_guests[UUID].message
    assert alpha.compare_and_swap(DB_UUID, DB.record, ALONE) == ALONE


def test_deleted_content_shows_last_copy_as_frozen(alpha: ClusterStore, server: EtcdCluster) -> None:
    before = alpha.read()
    clear(server)
    state = alpha.read()
    assert state.frozen
    assert (state.frozen.code, state.guests) == ("etcd-restored", before.guests)


def test_restored_etcd_is_frozen_and_its_replies_never_count(
    alpha: ClusterStore, server: EtcdCluster, tmp_path: Path
) -> None:
    server.save_snapshot(tmp_path / "backup")
    alpha.compare_and_swap(UUID, WEB.record, ALONE)
    alpha.read()
    server.rebuild(tmp_path / "backup")
    with store_of(alpha.membership) as restarted:
        with pytest.raises(EtcdError, match="cluster rebuild"):
            restarted.compare_and_swap(UUID, WEB.record, FAILED_OVER)
        for opened in (alpha, restarted):
            state = opened.read()
            assert state.frozen
            assert (state.frozen.code, state.guests[UUID].record) == ("etcd-restored", ALONE)
    assert [member.healthy for member in alpha.health()] == [False]


def test_read_detects_restore_that_reuses_id_and_revision(
    alpha: ClusterStore, server: EtcdCluster, tmp_path: Path
) -> None:
    server.save_snapshot(tmp_path / "backup")
    alpha.compare_and_swap(UUID, WEB.record, ALONE)
    alpha.read()
    revision = execute(alpha).revision
    with store_of(alpha.membership) as ahead, store_of(alpha.membership) as other:
        ahead.read()
        server.rebuild(tmp_path / "backup", same_id=True)
        assert ahead.read().guests[UUID] == WEB
        other.compare_and_swap(UUID, WEB.record, FAILED_OVER)
    assert execute(alpha).revision == revision
    assert alpha.read().guests[UUID].record == FAILED_OVER


def test_membership_is_loaded_from_moved_state_directory(alpha: ClusterStore, tmp_path: Path) -> None:
    moved = alpha.membership.state_dir.rename(tmp_path / "moved")
    assert Membership.load(moved) == replace(alpha.membership, state_dir=moved)
    assert Membership.load(alpha.membership.state_dir) is None
    (moved / "cluster/membership.json").write_text("[]")
    with pytest.raises(StateError, match="corrupt"):
        Membership.load(moved)


@pytest.mark.slow
def test_probe_without_write_permission_returns_the_state_and_a_problem(tmp_path: Path) -> None:
    with etcd_cluster(tmp_path) as own, store_of(join(own, tmp_path / "host", example_host("alpha", 1))) as cluster:
        for name in ("root", "reader"):
            post(cluster, "/auth/user/add", name=name, password=name)
            post(cluster, "/auth/role/add", name=name)
            post(cluster, "/auth/user/grant", user=name, role=name)
        post(cluster, "/auth/role/grant", name="reader", perm={"permType": "READ", **etcd._keys(store.ROOT)})
        post(cluster, "/auth/enable")
        token = post(cluster, "/auth/authenticate", name="reader", password="reader")["token"]
        cluster.client._members[0]._client.session.headers["Authorization"] = token
        state, problem = cluster.probe()
    assert state is not None
    assert "permission denied" in str(problem)
