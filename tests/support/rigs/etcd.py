"""A real etcd for tests, and hosts that are members of its cluster."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from checkpointd.admin.cluster import certificates
from checkpointd.cluster import etcd, store
from checkpointd.cluster.membership import CLIENT_FILES, Membership
from checkpointd.ha.schema import Guest, GuestSpec, Host, Identity
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from deploy.demos.etcd import EtcdCluster, Member
from tests.support.harness.processes import TIMEOUT


def write_bundle(directory: Path, authority: certificates.Credential, address: str = "127.0.0.1") -> Path:
    """Write the certificates of a member at `address` and of a client."""
    directory.mkdir(parents=True)
    (directory / "ca.crt").write_bytes(authority.certificate)
    for name, addresses in (("member", [address]), ("client", [])):
        credential = certificates.issue(authority, directory.name, addresses)
        (directory / f"{name}.crt").write_bytes(credential.certificate)
        (directory / f"{name}.key").write_bytes(credential.key)
    return directory


@contextmanager
def etcd_cluster(
    directory: Path, members: int = 1, tls: bool = False, options: Sequence[str] = ()
) -> Iterator[EtcdCluster]:
    """Run etcd on the loopback address. Removes `directory` afterwards, because each member preallocates 128 MB."""
    bundle = write_bundle(directory / "bundle", certificates.create_authority()) if tls else None
    if members == 1:  # elects itself after one election timeout
        options = ("--heartbeat-interval=10", "--election-timeout=50", *options)
    with EtcdCluster(directory, [Member(f"etcd{n}", certificates=bundle) for n in range(members)], options) as cluster:
        yield cluster.start()
    shutil.rmtree(directory)


def client_of(cluster: EtcdCluster) -> etcd.EtcdClient:
    """Return a client that tolerates an overloaded machine."""
    return etcd.EtcdClient(cluster.urls, cluster.members[0].certificates, patience=TIMEOUT, timeout=TIMEOUT)


def store_of(membership: Membership) -> store.ClusterStore:
    """Return a store that tolerates an overloaded machine."""
    return store.ClusterStore(membership, patience=TIMEOUT, timeout=TIMEOUT)


def clear(cluster: EtcdCluster) -> None:
    """Delete all of checkpointd's keys, so that tests can share an etcd."""
    with client_of(cluster) as client:
        client.transaction((), [etcd.delete(store.ROOT)], cluster_id=None)


def join(cluster: EtcdCluster, state_dir: Path, host: Host) -> Membership:
    """Make `host` a member, without the checks of `cluster join`."""
    with client_of(cluster) as client:
        cluster_id = store.read_snapshot(client, None).cluster_id
        values = {store.IDENTITY: Identity(cluster_id), store.host_key(host.id): host}
        store.write(client, cluster_id, (), [etcd.put(key, codec.dumps(value)) for key, value in values.items()])
    membership = Membership(
        state_dir=state_dir, host=host.id, name=host.name, endpoints=cluster.urls, cluster_id=cluster_id
    )
    membership.save()
    if bundle := cluster.members[0].certificates:
        for name in CLIENT_FILES:
            shutil.copy(bundle / name, membership.directory)
    return membership


def example_host(name: str, number: int) -> Host:
    return Host(
        name=name, key=name.ljust(40, "0"), address=f"192.0.2.{number}", agent_port=1, control_port=2, bulk_port=3
    )


def example_guest(number: int, owner: Host, standby: Host | None = None, term: int = 1) -> Guest:
    info = DomainInfo(
        f"00000000-0000-0000-0000-{number:012}", number, f"web{number}", 16, 16, "embedded", HostIdentity("boot", 1, 1)
    )
    return Guest(GuestSpec(info=info), TermRecord(term, owner.id, standby.id if standby else None, Cause.STANDBY))


def post(cluster: store.ClusterStore, path: str, **request: object) -> Any:
    """Send a request that the product never sends to the first member's gateway."""
    client = cluster.client._members[0]._client
    return client.post(client.get_url(path), json=request)


@contextmanager
def no_space_alarm(cluster: store.ClusterStore) -> Iterator[None]:
    """Make etcd refuse writes, as it does once it has exceeded its quota."""
    post(cluster, "/maintenance/alarm", action="ACTIVATE", memberID=1, alarm="NOSPACE")
    try:
        yield
    finally:
        post(cluster, "/maintenance/alarm", action="DEACTIVATE", memberID=1, alarm="NOSPACE")
