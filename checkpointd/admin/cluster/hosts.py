"""Adds hosts to a cluster and removes them: `cluster join`, `cluster leave` and `cluster remove`.

Each change is one transaction, conditional on all that was checked. A compare-and-swap is conditional on the hosts that
it names (store.py), so a removed host can become neither an owner nor a standby.
"""

from __future__ import annotations

import ipaddress
import re
import shutil
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from checkpointd.cluster import etcd, store
from checkpointd.cluster.etcd import EtcdClient, EtcdError
from checkpointd.cluster.membership import CLIENT_FILES, CorruptMembershipError, Membership, directory_of
from checkpointd.cluster.store import ClusterStore
from checkpointd.daemon.config import AGENT_PORT, BULK_PORT, CONTROL_PORT
from checkpointd.ha import permits
from checkpointd.ha.schema import ClusterState, Desired, Host, Identity
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import HostId, host_id
from checkpointd.util import atomic, codec
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import ClusterError, OwnershipError, StateError, UsageError
from checkpointd.wire.keys import KeyStore

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def default_name() -> str:
    """Return this host's name in the cluster, unless `cluster join` is given another one."""
    return socket.gethostname().partition(".")[0]


def check_name(name: str) -> str:
    """Return `name` if it can name a host, and its directories. Raises UsageError."""
    if not _NAME.fullmatch(name):
        raise UsageError(f"{name!r} is not a valid host name. Use up to 63 letters, digits, dots and hyphens.")
    return name


# -------------------------------------------------------------------- join


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """The options of `cluster join`. None: as in an earlier join, or else the default."""

    endpoints: tuple[str, ...]  # from etcd.parse_endpoints()
    certificates: Path | None = None
    name: str | None = None
    address: str | None = None
    agent_port: int | None = None
    control_port: int | None = None
    bulk_port: int | None = None


def join(state_dir: Path, request: JoinRequest, timeout_factor: float = 1) -> str:
    """Make this host a member, or update its entry, URLs and certificates. Return sentences for the operator. Raises
    a CheckpointdError, and then nothing was changed.
    """
    try:
        earlier = Membership.load(state_dir)
        has_joined = earlier is not None
    except CorruptMembershipError:  # its key still identifies the host's entry in etcd
        earlier, has_joined = None, True
    name = check_name(request.name or (earlier.name if earlier else default_name()))
    if earlier and name != earlier.name:
        raise UsageError(f"This host is a member as {earlier.name}. To rename it, run `checkpointd cluster leave`.")
    certificates = request.certificates or (directory_of(state_dir) if has_joined else None)
    files = _read_certificates(certificates) if any(url.startswith("https:") for url in request.endpoints) else {}
    patience, timeout = store.COMMAND_PATIENCE * timeout_factor, etcd.TIMEOUT * timeout_factor
    with EtcdClient(request.endpoints, certificates, patience=patience, timeout=timeout) as client:
        while True:
            snapshot = store.read_snapshot(client, None)
            if earlier and store.restore_problem(snapshot, earlier.cluster_id):
                store.require_related(snapshot, earlier)
                _install(replace(earlier, endpoints=request.endpoints), files)
                return (
                    "This etcd was restored or rebuilt, so only its URLs and certificates were stored. Do the same on "
                    "the other hosts, then run `checkpointd cluster rebuild` on one."
                )
            if snapshot.values and (problem := store.restore_problem(snapshot, snapshot.cluster_id)):
                raise EtcdError(problem)
            state = store.decode_state(snapshot.values)
            key = KeyStore(state_dir / "keys").own().public.decode("ascii")
            old = state.hosts.get(host_id(key))
            if old and has_joined:
                name = old.name
            host = _entry(request, name, key, old)
            _require_unique(host, state)
            if _publish(client, snapshot, host):
                break
        # The local member comes first: it is the one that the loss of another host leaves running.
        endpoints = sorted(request.endpoints, key=lambda url: urlsplit(url).hostname not in (host.address, name))
        membership = Membership(
            state_dir=state_dir, host=host.id, name=name, endpoints=tuple(endpoints), cluster_id=snapshot.cluster_id
        )
        try:
            _install(membership, files)
        except StateError:
            if host.id not in state.hosts:
                store.write(client, snapshot.cluster_id, (), [etcd.delete(store.host_key(host.id))])
            if not has_joined:
                shutil.rmtree(membership.directory, ignore_errors=True)
            raise
    count = len({*state.hosts, host.id})
    verb = "is already a member" if host.id in state.hosts else "joined"
    return f"{name} {verb} ({count} host{'s' if count > 1 else ''}), with the address {host.address}."


def _read_certificates(directory: Path | None) -> dict[str, bytes]:
    hint = "Pass this host's bundle from `checkpointd cluster certificates` as --certificates DIR."
    if directory is None:
        raise UsageError(f"An https:// URL needs a client certificate. {hint}")
    try:
        return {name: (directory / name).read_bytes() for name in CLIENT_FILES}
    except OSError as error:
        raise UsageError(f"Cannot read {error.filename}: {error.strerror}. {hint}") from error


def _entry(request: JoinRequest, name: str, key: str, old: Host | None) -> Host:
    address = request.address or (old.address if old else _local_address(request.endpoints))
    try:
        valid = not ipaddress.ip_address(address).is_unspecified
    except ValueError:
        valid = bool(re.fullmatch(r"[A-Za-z][A-Za-z0-9.-]{0,252}", address))
    if not valid:
        raise UsageError(f"{address!r} is not an IP address or a DNS name of this host. Correct --address.")
    host = Host(
        name=name,
        key=key,
        address=address,
        agent_port=request.agent_port or (old.agent_port if old else AGENT_PORT),
        control_port=request.control_port or (old.control_port if old else CONTROL_PORT),
        bulk_port=request.bulk_port or (old.bulk_port if old else BULK_PORT),
        drain=old.drain if old else None,
    )
    if len(_ports(host)) < len(("agent", "control", "bulk")):
        raise UsageError("--agent-port, --control-port and --bulk-port must differ.")
    return host


def _ports(host: Host) -> set[int]:
    return {host.agent_port, host.control_port, host.bulk_port}


def _local_address(endpoints: Iterable[str]) -> str:
    """Return the source address of the route to etcd. Debian resolves the host's own name to a loopback address, so
    any other address is preferred.
    """
    found: list[str] = []
    for url in map(urlsplit, endpoints):
        with suppress(OSError):
            family, kind, _, _, target = socket.getaddrinfo(url.hostname, url.port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(target)  # sends nothing
                found.append(probe.getsockname()[0])
    if not found:
        raise UsageError("Cannot determine the address of this host. Pass --address.")
    return min(found, key=etcd.is_loopback)


def _require_unique(host: Host, state: ClusterState) -> None:
    for other in state.hosts.values():
        if other.id == host.id:
            continue
        reinstalled = f"If this host replaces it, run `checkpointd cluster remove {other.name}` on a member first."
        if other.name == host.name:
            raise UsageError(f"The cluster already has a host {host.name}. {reinstalled} Otherwise pass --name.")
        if other.address == host.address and _ports(other) & _ports(host):
            raise UsageError(
                f"{other.name} already has the address {host.address} and its ports. {reinstalled} Otherwise pass "
                "--address."
            )
        if etcd.is_loopback(other.address) != etcd.is_loopback(host.address):
            raise UsageError(
                f"This host ({host.address}) and {other.name} ({other.address}) cannot reach each other, because one "
                "address is a loopback address. Run `checkpointd cluster join` with --address on that host."
            )


def _publish(client: EtcdClient, snapshot: store.Snapshot, host: Host) -> bool:
    """Write the host's entry. Return False if the hosts have changed since the snapshot."""
    key, values = store.host_key(host.id), snapshot.values
    old = store.decode(Host, key, values)
    changes = [etcd.put(key, store.updated(values[key], old, host) if old else codec.dumps(host))]
    if not values:
        changes.append(etcd.put(store.IDENTITY, codec.dumps(Identity(snapshot.cluster_id))))
    conditions = [
        etcd.unmodified(store.HOSTS, snapshot.revision),
        etcd.equals(store.IDENTITY, values.get(store.IDENTITY)),
    ]
    return old == host or store.write(client, snapshot.cluster_id, conditions, changes).succeeded


def _install(membership: Membership, files: Mapping[str, bytes]) -> None:
    try:
        atomic.make_directory(membership.directory)
        for name, content in files.items():
            atomic.put(membership.directory, name, content)
        membership.save()
    except OSError as error:
        raise StateError(
            f"Cannot write to {membership.directory}: {error.strerror}. Fix that, and repeat the command."
        ) from error


# -------------------------------------------------------------------- leave and remove


def leave(cluster: ClusterStore, run_dir: Path, stop_agent: Callable[[], object]) -> None:
    """Take this host out of the cluster, also if another host has already removed it. `stop_agent` is called once etcd
    has accepted that. Raises a CheckpointdError.
    """
    membership = cluster.membership
    managed = [
        (records, record)
        for records in OwnershipStore.all_in(membership.state_dir)
        for record in records.records()
        if record.arbiter is ArbiterKind.CLUSTER
    ]

    def check(state: ClusterState) -> None:
        _require_no_role(state, membership.host, membership.name, is_up=lambda: True)
        for _, record in managed:
            if record.is_owner or record.has_claim:
                raise OwnershipError(
                    f"By its own record, this host may still own {record.display_name}. Nothing was changed. Start "
                    "checkpointd.service, wait until `checkpointd status` shows no problem, and retry."
                )

    _delete(cluster, membership.host, check)
    stop_agent()
    for records, record in managed:
        permits.unmanage(records, run_dir, record.uuid)
    KeyStore(membership.state_dir / "keys").set_cluster_keys({})
    membership.delete()


def remove(cluster: ClusterStore, name: str, is_up: Callable[[Host], bool]) -> None:
    """Take another host out of the cluster. `is_up` returns whether its agent replies. Raises a CheckpointdError."""
    if name == cluster.membership.name:
        raise UsageError(f"{name} is this host. Run `checkpointd cluster leave`.")
    hosts = cluster.read().hosts.values()
    host = next((host for host in hosts if host.name == name), None)
    if host is None:
        names = _listed([each.name for each in hosts])
        raise UsageError(f"The cluster has no host {name}. Nothing was changed. Its hosts are {names}.")

    _delete(cluster, host.id, lambda state: _require_no_role(state, host.id, name, is_up=lambda: is_up(host)))


def _delete(cluster: ClusterStore, host: HostId, check: Callable[[ClusterState], None]) -> None:
    """Delete a host unless `check` raises, provided that no guest has changed since the state that it has checked."""
    while True:
        if frozen := cluster.read().frozen:
            raise EtcdError(frozen)
        snapshot = store.read_snapshot(cluster.client, cluster.membership.cluster_id)
        check(store.decode_state(snapshot.values))
        conditions = [etcd.unmodified(store.GUESTS, snapshot.revision), etcd.equals(store.FROZEN, None)]
        if store.write(cluster.client, snapshot.cluster_id, conditions, [etcd.delete(store.host_key(host))]).succeeded:
            return


def _require_no_role(state: ClusterState, host: HostId, name: str, *, is_up: Callable[[], bool]) -> None:
    for uuid, reason in state.frozen_guests.items():
        guest = state.guests.get(uuid)
        if guest is None or host in (guest.record.owner, guest.record.standby):
            raise ClusterError(f"{name} stays in the cluster, because it may own a frozen guest. {reason}")
    guests = state.guests.values()
    # An unmanaged guest with a standby has not left the cluster yet.
    managed = [each for each in guests if each.spec.desired is not Desired.UNMANAGED or each.record.standby]
    if owned := [each.spec.name for each in managed if each.record.owner == host]:
        raise ClusterError(
            f"{name} owns {_listed(owned)}. Nothing was changed. Run `checkpointd drain {name}` first; a stopped guest "
            f"must be started or unprotected. If {name} is lost for good, run `checkpointd failover GUEST --force` on "
            "the host that has the replica."
        )
    if (replicas := [each.spec.name for each in managed if each.record.standby == host]) and is_up():
        raise ClusterError(
            f"{name} is the standby of {_listed(replicas)}. Nothing was changed. Run `checkpointd drain {name}` first."
        )


def _listed(names: Sequence[str]) -> str:
    return ", ".join(sorted(names))
