"""When an owner may override etcd. tests/integration/admin/cluster/test_rebuild.py has the commands."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.admin.cluster import overrides
from checkpointd.cluster.machine.problems import REPLICA_KEPT
from checkpointd.cluster.reports import (
    CopyReport,
    CopyState,
    DomainState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
)
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.schema import ClusterState
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError
from tests.support.rigs.etcd import example_guest, example_host

A, B = example_host("alpha", 1), example_host("beta", 2)
RECORD = Ownership("web", 2, owner=A.id, standby=B.id, host=A.id, arbiter=ArbiterKind.CLUSTER)


def check(
    guests: dict[str, GuestReport], heartbeat: bytes | None = None, record: Ownership = RECORD
) -> overrides.CheckedOverride | None:
    """`guests`: the report of each host that is on. `heartbeat`, `record`: those of this host."""
    guest = replace(example_guest(1, A), record=record.term_record)
    client = Mock(factor=0)
    client.store.membership.host = A.id
    client.store.probe.return_value = ClusterState(hosts={A.id: A, B.id: B}, guests={"web": guest}), None
    client.store.heartbeat.return_value = heartbeat
    client.query.return_value = {host: HostReport(guests={"web": each}) for host, each in guests.items()}, {}
    return overrides.check(client, Mock(), record)


def test_owner_may_override_only_a_kept_replica_whose_host_is_off() -> None:
    kept = {A.id: GuestReport(problem=REPLICA_KEPT)}
    checked = check(kept)
    assert checked
    assert checked.in_etcd == RECORD.term_record
    assert check({A.id: GuestReport(domain=DomainState.RUNNING)}) is None
    with pytest.raises(OwnershipError, match="needs no override"):
        check({A.id: GuestReport()})
    replica = ReplicaReport(state=ReplicaState.STANDBY, term=2)
    with pytest.raises(OwnershipError, match="beta has a replica"):
        check(kept | {B.id: GuestReport(stored=StoredRecord(B.id, RECORD.term_record), replica=replica)})


def test_outdated_copy_is_not_forced_while_the_standby_has_the_final_disks() -> None:
    stopped = TermRecord(2, "lost", B.id, Cause.STOP, generation="last")
    third_host = replace(RECORD, owner="lost", cause=Cause.STOP, copy=Copy.STALE, generations=("first",))
    standby = GuestReport(stored=StoredRecord(B.id, stopped), copy=CopyReport(CopyState.INTACT, "last"))
    with pytest.raises(OwnershipError, match="beta has the last disk writes"):
        check({B.id: standby}, record=third_host)
    assert check({B.id: standby}, record=replace(third_host, generations=("first", "last")))
    assert check({B.id: replace(standby, copy=CopyReport(CopyState.UNAVAILABLE, ""))}, record=third_host)


def test_override_on_an_exact_clone_is_refused() -> None:
    with pytest.raises(OwnershipError, match="heartbeat-held"):
        check({A.id: GuestReport(problem=REPLICA_KEPT)}, b"another boot")


def test_override_on_a_third_host_names_the_hosts_with_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    guest = replace(example_guest(1, A), record=RECORD.term_record)
    state = ClusterState(hosts={A.id: A, B.id: B}, guests={guest.spec.info.uuid: guest})
    monkeypatch.setattr(overrides, "read_copy", lambda _: state)
    membership = Mock(state_dir=tmp_path)
    membership.name = "gamma"
    with pytest.raises(OwnershipError, match="Repair its owner, alpha, or run this command on beta"):
        overrides.ensure_record(membership, tmp_path, guest.spec.name)
