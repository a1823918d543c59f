"""The etcd client against real members that fail, and with wrong certificates."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.admin.cluster import certificates
from checkpointd.cluster import etcd
from checkpointd.cluster.etcd import EtcdClient, EtcdError
from checkpointd.cluster.store import ClusterStore
from checkpointd.ha.term import Cause
from checkpointd.util.errors import ClusterError, UsageError
from checkpointd.util.problem import Problem
from deploy.demos.etcd import EtcdCluster
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.etcd import client_of, etcd_cluster, example_guest, example_host, join, store_of, write_bundle

A, B = example_host("alpha", 1), example_host("beta", 2)
WEB = example_guest(1, A, B)
UUID = WEB.spec.info.uuid


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with etcd_cluster(tmp_path_factory.mktemp("etcd"), tls=True) as cluster:
        yield cluster


def read(client: EtcdClient) -> etcd.Reply:
    return client.transaction((), [etcd.get("/key")], cluster_id=None)


def problem_of(client: EtcdClient) -> Problem | None:
    try:
        read(client)
    except EtcdError as error:
        return error.problem
    return None


@pytest.mark.parametrize(
    ("fault", "detail"),
    [
        ("wrong CA", "its certificate is not trusted"),
        ("wrong name", "its certificate is not trusted"),
        ("foreign client", "rejected this host's client certificate"),
        ("missing client", "cannot load the certificates"),
        ("mismatched key", "cannot load the certificates"),
    ],
)
def test_certificate_fault_is_named(secure: EtcdCluster, tmp_path: Path, fault: str, detail: str) -> None:
    foreign = write_bundle(tmp_path / "foreign", certificates.create_authority())
    bundle = Path(shutil.copytree(str(secure.members[0].certificates), tmp_path / "bundle"))
    replaced = {
        "wrong CA": ["ca.crt"],
        "foreign client": ["client.crt", "client.key"],
        "mismatched key": ["client.key"],
    }
    for name in replaced.get(fault, ()):
        shutil.copy(foreign / name, bundle)
    if fault == "missing client":
        (bundle / "client.crt").unlink()
    url = secure.urls[0].replace("127.0.0.1", "[::ffff:127.0.0.1]") if fault == "wrong name" else secure.urls[0]
    with EtcdClient([url], bundle, timeout=TIMEOUT) as client:
        problem = problem_of(client)
    assert problem
    assert (problem.code, detail in problem.message) == ("etcd-certificate", True), problem


def test_client_ignores_proxy_and_ca_variables(secure: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("https_proxy", "HTTPS_PROXY", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", "/nonexistent")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with client_of(secure) as client:
        assert read(client).revision


def test_client_keeps_its_connection(secure: EtcdCluster, tmp_path: Path) -> None:
    bundle = Path(shutil.copytree(str(secure.members[0].certificates), tmp_path / "bundle"))
    with EtcdClient(secure.urls, bundle, timeout=TIMEOUT) as client:
        read(client)
        (bundle / "client.key").write_text("a new connection would fail")
        assert read(client).revision


def test_member_of_another_cluster_is_skipped(secure: EtcdCluster, tmp_path: Path) -> None:
    with etcd_cluster(tmp_path) as other, client_of(secure) as own:
        pinned = read(own).cluster_id
        with EtcdClient([*other.urls, *secure.urls], secure.members[0].certificates, timeout=TIMEOUT) as client:
            assert client.transaction((), (), cluster_id=pinned).cluster_id == pinned
            assert [member.healthy for member in client.health(pinned)] == [False, True]


@pytest.mark.parametrize(
    ("prefix", "hint"), [(sys.base_prefix, "apt install python3-etcd3gw"), ("/venv", r"pip install '\.\[cluster\]'")]
)
def test_missing_library_names_its_package(monkeypatch: pytest.MonkeyPatch, prefix: str, hint: str) -> None:
    monkeypatch.setattr(sys, "prefix", prefix)
    monkeypatch.setitem(sys.modules, "etcd3gw.client", None)
    with pytest.raises(ClusterError, match=hint):
        EtcdClient(["http://localhost"], None)


def test_parse_endpoints_normalizes_urls() -> None:
    urls = etcd.parse_endpoints("https://Localhost, https://[2001:db8::1]:7/,http://[::1],https://127.0.0.1:2379")
    assert urls == ("https://127.0.0.1:2379", "https://[2001:db8::1]:7", "http://[::1]:2379")


@pytest.mark.parametrize(
    "text", ["", "https://", "https://a:x", "https://[", "https://a/v3", "http://192.0.2.1", "https://alpha"]
)
def test_parse_endpoints_with_invalid_url_raises_usage_error(text: str) -> None:
    with pytest.raises(UsageError):
        etcd.parse_endpoints(text)


@pytest.mark.slow
def test_frozen_member_is_skipped_and_lost_quorum_is_named(tmp_path: Path) -> None:
    with etcd_cluster(tmp_path, 3) as cluster, EtcdClient(cluster.urls, None, timeout=0.3) as client:
        with client_of(cluster) as patient:
            pinned = read(patient).cluster_id
        cluster.freeze(0)
        until(lambda: problem_of(client) is None, "a reply from another member")
        assert client._first != 0
        until(lambda: [each.healthy for each in client.health(pinned)] == [False, True, True], "two healthy members")
        cluster.kill(1)
        until(lambda: getattr(problem_of(client), "code", "") == "no-quorum", "the loss of the quorum")
        until(lambda: not any(each.healthy for each in client.health(pinned)), "the loss of the leader")
        cluster.close()
        assert getattr(problem_of(client), "code", "") == "etcd-unreachable"
        cluster.start()
        until(lambda: problem_of(client) is None, "a reply after the restart")


@pytest.mark.slow
def test_cas_that_timed_out_is_applied_later_and_its_repetition_wins(tmp_path: Path) -> None:
    with etcd_cluster(tmp_path, 2) as cluster:
        join(cluster, tmp_path / "alpha", A)
        membership = join(cluster, tmp_path / "beta", B)
        new = WEB.record.next(B.id, None, Cause.FAILOVER)
        with store_of(membership) as patient, ClusterStore(membership, timeout=0.1) as hasty:
            patient.add_guest(UUID, WEB)

            def is_applied_late() -> bool:  # etcd may also drop the request
                follower = [member.leader for member in patient.health()].index(False)
                cluster.freeze(follower)
                with pytest.raises(EtcdError):
                    hasty.compare_and_swap(UUID, WEB.record, new)
                cluster.thaw(follower)
                patient.update_host(A, A)  # is ordered after the compare-and-swap
                return patient.read().guests[UUID].record == new

            until(is_applied_late, "a late compare-and-swap")
            assert patient.compare_and_swap(UUID, WEB.record, new) == new
