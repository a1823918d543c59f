"""Adds hosts to a cluster and removes them: `cluster join`, `cluster leave` and `cluster remove`.

Each change is one transaction, conditional on all that was checked. A compare-and-swap is conditional on the hosts that
it names (store.py), so a removed host can become neither an owner nor a standby. `join --replace` removes the old
host too, and uses a new key. The old machine is thus harmless if it returns. Unlike `leave`, a removal is final.
"""

from __future__ import annotations

import ipaddress
import re
import shutil
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from uuid import uuid4

from checkpointd.cluster import etcd, store
from checkpointd.cluster.agent import heartbeat
from checkpointd.cluster.etcd import EtcdClient, EtcdError
from checkpointd.cluster.membership import (
    CA_CERTIFICATE,
    CLIENT_FILES,
    CorruptMembershipError,
    Membership,
    directory_of,
)
from checkpointd.cluster.store import ClusterStore
from checkpointd.cluster.summary import owner_replaced
from checkpointd.daemon.config import AGENT_PORT, BULK_PORT, CONTROL_PORT
from checkpointd.daemon.options import HostNameError, address_hint, parse_hosts
from checkpointd.daemon.units import BadValueError
from checkpointd.ha import permits
from checkpointd.ha.fingerprint import Fingerprint
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.schema import ClusterState, Desired, Host, Identity
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import HostId, host_id
from checkpointd.util import atomic, codec
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import ClusterError, OwnershipError, StateError, UsageError
from checkpointd.util.later_effects import continuing
from checkpointd.util.proc import machine_boot
from checkpointd.wire.keys import KeyStore

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_POLL: Final = 0.5  # s
_KEY_RENEWED: Final = "However, this host has a new key, and may have replaced the member in etcd. Repeat this command."


def default_name() -> str:
    """Return this host's name in the cluster, unless `cluster join` is given another one."""
    return socket.gethostname().partition(".")[0]


def check_name(name: str, kind: str = "host") -> str:
    """Return `name` if it can name a host and its directories, or a zone. Raises UsageError."""
    if not _NAME.fullmatch(name):
        raise UsageError(f"{name!r} is not a valid {kind} name. Use up to 63 letters, digits, dots and hyphens.")
    return name


# -------------------------------------------------------------------- join


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """The options of `cluster join`. One that is None keeps its value from an earlier join, or else has its default."""

    endpoints: tuple[str, ...]  # from etcd.parse_endpoints()
    certificates: Path | None = None
    name: str | None = None
    address: str | None = None  # several are separated by commas
    agent_port: int | None = None
    control_port: int | None = None
    bulk_port: int | None = None
    zone: str | None = None  # empty: none
    etcd_zones: Sequence[str] | None = None  # each is MEMBER=ZONE, or MEMBER= to remove one
    replace: bool = False  # take the place of the member with this name


def join(state_dir: Path, request: JoinRequest, timeout_factor: float = 1) -> tuple[bool, str]:
    """Make this host a member, or update its entry, URLs and certificates. Return whether any of that has changed, and
    sentences for the operator. After a CheckpointdError nothing was changed, unless its message mentions a new key.
    """
    try:
        earlier = Membership.load(state_dir)
        has_joined = earlier is not None
    except CorruptMembershipError:  # its key still identifies the host's entry in etcd
        earlier, has_joined = None, True
    if earlier and not request.replace and (problem := earlier.clone_problem()):
        raise ClusterError(str(problem))
    name = check_name(request.name or (earlier.name if earlier else default_name()))
    if earlier and name != earlier.name:
        raise UsageError(f"This host is a member as {earlier.name}. To rename it, run `checkpointd cluster leave`.")
    certificates = request.certificates or (directory_of(state_dir) if has_joined else None)
    files = _read_certificates(certificates) if any(url.startswith("https:") for url in request.endpoints) else {}
    patience, timeout = store.COMMAND_PATIENCE * timeout_factor, etcd.TIMEOUT * timeout_factor
    with (
        EtcdClient(request.endpoints, certificates, patience=patience, timeout=timeout) as client,
        ExitStack() as notes,
    ):
        keys, fingerprint = KeyStore(state_dir / "keys"), Fingerprint.read(state_dir)
        while True:
            snapshot = store.read_snapshot(client, None)
            if earlier and (problem := store.foreign_problem(snapshot, earlier)):
                raise EtcdError(problem)
            if earlier and store.restore_problem(snapshot, earlier.cluster_id):
                _announce(client, snapshot, earlier, files)
                return _install(replace(earlier, endpoints=request.endpoints), files), (
                    "This etcd was restored or rebuilt, and its URLs and certificates were stored. Do the same on all "
                    "other hosts, then run `checkpointd cluster rebuild` on one."
                )
            if snapshot.values and (problem := store.restore_problem(snapshot, snapshot.cluster_id)):
                raise EtcdError(problem)
            state = store.decode_state(snapshot.values)
            key = keys.own().public.decode("ascii")
            old = _named(state, name) if request.replace else _own_entry(state, key, fingerprint)
            if old and has_joined:
                name = old.name
            if old and not request.replace:
                _require_same_host(old, name, snapshot)
            host = replace(_entry(request, name, key, old or _last_entry(earlier)), fingerprint=fingerprint)
            _require_unique(host, [each for each in state.hosts.values() if each is not old])
            if old and request.replace:
                _require_down(client, old, timeout_factor)
                keys.renew()  # first, so that etcd never names a key that no host has
                notes.enter_context(continuing(_KEY_RENEWED))
                host = replace(host, key=keys.own().public.decode("ascii"), replaces=(*old.replaces, old.id))
            identity = snapshot.identity or Identity(snapshot.cluster_id, cluster_uuid=str(uuid4()))
            if _publish(client, snapshot, identity, host):
                break
        # The local member comes first: it is the one that the loss of another host leaves running.
        endpoints = sorted(request.endpoints, key=lambda url: urlsplit(url).hostname not in host.addresses)
        membership = Membership(
            state_dir=state_dir,
            host=host.id,
            name=name,
            endpoints=tuple(endpoints),
            cluster_id=snapshot.cluster_id,
            cluster_uuid=identity.cluster_uuid,
            fingerprint=fingerprint,
        )
        try:
            changed = _install(membership, files) or host != old
        except StateError:
            if old is None:
                store.write(client, snapshot.cluster_id, (), [etcd.delete(store.host_key(host.id))])
            if not has_joined:
                shutil.rmtree(membership.directory, ignore_errors=True)
            raise
    if request.replace:
        with continuing(_KEY_RENEWED), ClusterStore(membership, patience=patience, timeout=timeout) as cluster:
            return True, _complete_replacement(cluster, host)
    count = len({*state.hosts, host.id})
    verb = "is already a member" if host.id in state.hosts else "joined"
    return changed, f"{name} {verb} ({count} host{'s' * (count > 1)}), {_location(host)}."


def wait_for_quorum(request: JoinRequest, limit: float, factor: float, failed: Callable[[EtcdError], None]) -> None:
    """Wait until etcd serves a read, and call `failed` before each retry. Raises EtcdError after `limit` s."""
    deadline, patience = time.monotonic() + limit, min(limit, store.COMMAND_PATIENCE)
    with EtcdClient(
        request.endpoints, request.certificates, patience=patience, timeout=etcd.TIMEOUT * factor
    ) as client:
        while True:
            try:
                client.transaction((), [etcd.get(store.IDENTITY)], cluster_id=None)
                return
            except EtcdError as error:
                if time.monotonic() >= deadline:
                    raise
                failed(error)
                time.sleep(_POLL)


def _location(host: Host) -> str:
    return f"with the address {','.join(host.addresses)}" + (f", in the zone {host.zone}" if host.zone else "")


def _last_entry(membership: Membership | None) -> Host | None:
    """Return this host's entry in its copy of etcd."""
    return copy.hosts.get(membership.host) if membership and (copy := store.read_copy(membership)) else None


def _announce(client: EtcdClient, snapshot: store.Snapshot, membership: Membership, files: Mapping[str, bytes]) -> None:
    """Write this host's last known Host entry to a restored etcd, which proves to `cluster rebuild` that it has a valid
    certificate. If the new certificate `files` have another CA than the installed one, record that in etcd too.
    """
    values = {entry.id: codec.dumps(entry)} if (entry := _last_entry(membership)) else {}
    former = membership.directory / CA_CERTIFICATE
    if files and not (former.exists() and former.read_bytes() == files[CA_CERTIFICATE]):
        values[store.NEW_CA] = b""
    changes = [etcd.put(store.joined_key(snapshot.cluster_id, name), value) for name, value in values.items()]
    store.write(client, snapshot.cluster_id, (), changes)


def find(state: ClusterState, name: str) -> Host | None:
    """Return the host with this name or ID, if any. Raises UsageError if several match, as after an intruder's join."""
    found = [host for host in state.hosts.values() if name in (host.name, host.id)]
    if len(found) > 1:
        listed = _listed([f"ID {each.id} with the key {each.key!r}" for each in found])
        raise UsageError(
            f"Several hosts are named {name}: {listed}. Nothing was changed. Run `checkpointd keys show` on yours, "
            "and `checkpointd cluster remove ID` for the others."
        )
    return found[0] if found else None


def _named(state: ClusterState, name: str) -> Host:
    if host := find(state, name):
        return host
    names = _listed([each.name for each in state.hosts.values()]) or "none"
    raise UsageError(f"The cluster has no host {name}. Nothing was changed. Its hosts are {names}.")


def _own_entry(state: ClusterState, key: str, fingerprint: Fingerprint) -> Host | None:
    """Return the entry with this host's key. Raises ClusterError if it is another machine's, or was removed."""
    if host_id(key) in state.removed:
        raise ClusterError(
            "This host's key was removed from the cluster, which is final. Nothing was changed. Run `checkpointd "
            "cluster leave` and `checkpointd keys renew --force`, then repeat this command."
        )
    entry = state.hosts.get(host_id(key))
    if entry and entry.fingerprint and (difference := entry.fingerprint.difference(fingerprint)):
        raise ClusterError(
            f"This host has a copy of the key of {entry.name}, which is another machine: {difference}. Nothing was "
            "changed. Run `checkpointd keys renew --force`, and repeat this command."
        )
    return entry


def _require_same_host(entry: Host, name: str, snapshot: store.Snapshot) -> None:
    """Raise ClusterError if etcd's `entry`, which has this host's key, may belong to a machine of which this one is a
    clone: it has another name than `name`, or its heartbeat in etcd has another boot ID.
    """
    if name != entry.name:
        raise ClusterError(
            f"This host has the key of {entry.name}. Nothing was changed. If it is that host, pass `--name "
            f"{entry.name}`. Otherwise run `checkpointd keys renew --force`, and repeat this command."
        )
    if heartbeat.is_foreign(snapshot.values.get(store.HEARTBEATS + entry.id), machine_boot()):
        raise ClusterError(f"Nothing was changed. {heartbeat.HEARTBEAT_HELD}")


def _require_down(client: EtcdClient, host: Host, timeout_factor: float) -> None:
    """Raise ClusterError if a host that is to be replaced still accepts TCP connections, or renews its heartbeat in
    etcd. No request is sent to its agent, which would not accept this host's key.
    """
    running = f"{host.name} is running: {{}}. Nothing was changed. Power it off, or reboot it if it is this machine."
    for address in host.addresses:
        for port in (host.agent_port, host.control_port):
            with suppress(OSError), socket.create_connection((address, port), etcd.TIMEOUT * timeout_factor):
                raise ClusterError(running.format(f"it accepts connections at {address}, port {port}"))
    deadline = time.monotonic() + 2 * heartbeat.LEASE_TTL * timeout_factor
    while host.id in store.decode_state(store.read_snapshot(client, None).values).heartbeats:
        if time.monotonic() >= deadline:
            raise ClusterError(running.format("it renews its heartbeat in etcd"))
        time.sleep(_POLL)


def _complete_replacement(cluster: ClusterStore, host: Host) -> str:
    """Complete `join --replace` so that `failover --force` can work: store a copy of etcd, and mark this host's
    ownership records as outside the cluster. Return a message for the operator with the guests that need that command.
    """
    guests = cluster.read().guests.values()
    for records, record in managed_records(cluster.membership.state_dir):
        records.update(record.uuid, Ownership.orphaned)
    owned = (
        each for each in guests if each.record.owner in host.replaces and each.spec.desired is not Desired.UNMANAGED
    )
    done = f"This machine is now {host.name}, {_location(host)}. No volume was changed."
    return "\n".join([done, *(str(owner_replaced(host.name, each.spec.name)) for each in owned)])


def _read_certificates(directory: Path | None) -> dict[str, bytes]:
    hint = "Pass this host's bundle from `checkpointd cluster certificates`, or --certificates DIR."
    if directory is None:
        raise UsageError(f"An https:// URL needs a client certificate. {hint}")
    try:
        return {name: (directory / name).read_bytes() for name in CLIENT_FILES}
    except OSError as error:
        raise UsageError(f"Cannot read {error.filename}: {error.strerror}. {hint}") from error


def _entry(request: JoinRequest, name: str, key: str, old: Host | None) -> Host:
    given = request.address or (",".join(old.addresses) if old else _local_address(request.endpoints))
    address, *fallbacks = _parse_addresses(given)
    host = Host(
        name=name,
        key=key,
        address=address,
        fallbacks=tuple(fallbacks),
        agent_port=request.agent_port or (old.agent_port if old else AGENT_PORT),
        control_port=request.control_port or (old.control_port if old else CONTROL_PORT),
        bulk_port=request.bulk_port or (old.bulk_port if old else BULK_PORT),
        zone=(old.zone if old else "") if request.zone is None else _parse_zone(request.zone),
        etcd_zones=_with_etcd_zones(old.etcd_zones if old else {}, request.etcd_zones or ()),
        drain=old.drain if old else None,
        replaces=old.replaces if old else (),
    )
    if len(_ports(host)) < len(("agent", "control", "bulk")):
        raise UsageError("--agent-port, --control-port and --bulk-port must differ.")
    return host


def _parse_zone(text: str) -> str:
    """Return a zone in lower case, so that two spellings do not count as two zones. "" means no zone."""
    return text and check_name(text, "zone").lower()


def _with_etcd_zones(zones: Mapping[str, str], given: Sequence[str]) -> dict[str, str]:
    zones = dict(zones)
    for text in given:
        member, _, zone = text.rpartition("=")
        if not member:
            raise UsageError(f"--etcd-zone {text!r} is not MEMBER=ZONE. Nothing was changed.")
        zones[member] = _parse_zone(zone)
    return {member: zone for member, zone in zones.items() if zone}


def _parse_addresses(text: str) -> tuple[str, ...]:
    try:
        addresses = parse_hosts(text)
    except BadValueError as error:
        hint = address_hint("--address", text) if isinstance(error, HostNameError) else "Correct --address."
        raise UsageError(f"{error}. {hint}") from error
    if ipaddress.ip_address(addresses[0]).is_unspecified:
        raise UsageError(f"{text!r} is not an IP address of this host. Correct --address.")
    return addresses


def _ports(host: Host) -> set[int]:
    return {host.agent_port, host.control_port, host.bulk_port}


def _local_address(endpoints: Iterable[str]) -> str:
    """Return the source address of the route to etcd; a loopback address only if there is no other."""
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


def _require_unique(host: Host, others: Iterable[Host]) -> None:
    for other in others:
        reinstalled = f"If it was reinstalled or this host replaces it, pass `--name {other.name} --replace`."
        if other.name == host.name:
            raise UsageError(f"The cluster already has a host {host.name}. {reinstalled} Otherwise pass --name.")
        if (shared := set(other.addresses) & set(host.addresses)) and _ports(other) & _ports(host):
            raise UsageError(
                f"{other.name} already has the address {min(shared)} and its ports. {reinstalled} Otherwise pass "
                "--address."
            )
        if etcd.is_loopback(other.address) != etcd.is_loopback(host.address):
            raise UsageError(
                f"This host ({host.address}) and {other.name} ({other.address}) cannot reach each other, because one "
                "address is a loopback address. Run `checkpointd cluster join` with --address on that host."
            )


def _publish(client: EtcdClient, snapshot: store.Snapshot, identity: Identity, host: Host) -> bool:
    """Write `host` to etcd, and remove the host that it replaces, if any. An empty etcd also gets `identity`. Return
    False, without a change, if etcd's hosts or identity have changed since `snapshot`.
    """
    key, values = store.host_key(host.id), snapshot.values
    old = store.decode(Host, key, values)
    changes = [etcd.put(key, store.updated(values[key], old, host) if old else codec.dumps(host))]
    changes += store.removal(host.replaces[-1]) if host.replaces else []
    if not values:
        changes.append(etcd.put(store.IDENTITY, codec.dumps(identity)))
    conditions = [
        etcd.unmodified(store.HOSTS, snapshot.revision),
        etcd.equals(store.IDENTITY, values.get(store.IDENTITY)),
    ]
    return old == host or store.write(client, snapshot.cluster_id, conditions, changes).succeeded


def _install(membership: Membership, files: Mapping[str, bytes]) -> bool:
    """Store `membership` and the certificate `files` in the state directory. Return False if they are unchanged."""
    with suppress(OSError, StateError):
        stored = {name: (membership.directory / name).read_bytes() for name in files}
        if stored == files and Membership.load(membership.state_dir) == membership:
            return False
    try:
        atomic.make_directory(membership.directory)
        for name, content in files.items():
            atomic.put(membership.directory, name, content)
        membership.save()
    except OSError as error:
        raise StateError(
            f"Cannot write to {membership.directory}: {error.strerror}. Fix that, and repeat the command."
        ) from error
    return True


# -------------------------------------------------------------------- leave and remove


def managed_records(state_dir: Path) -> list[tuple[OwnershipStore, Ownership]]:
    """Return this host's records of guests in a cluster. Raises StateError."""
    return [
        (records, record)
        for records in OwnershipStore.all_in(state_dir)
        for record in records.records()
        if record.arbiter is ArbiterKind.CLUSTER
    ]


def withdraw(cluster: ClusterStore) -> bool:
    """Delete this host's entry in etcd. Return False if it was removed or replaced before. Raises EtcdError if etcd
    cannot be changed, and another CheckpointdError if the host still has a role for a guest.
    """
    membership = cluster.membership

    def check(state: ClusterState) -> None:
        _require_no_role(state, membership.host, membership.name, is_up=lambda: True)
        for _, record in managed_records(membership.state_dir):
            if record.is_owner or record.has_claim:
                raise OwnershipError(
                    f"By its own record, this host may still own {record.display_name}. Nothing was changed. Start "
                    "checkpointd.service, wait until `checkpointd status` shows no problem, and retry."
                )

    state = cluster.read()
    if membership.host not in state.hosts and not state.frozen:
        return False
    if heartbeat.is_foreign(cluster.heartbeat(), machine_boot()):
        raise ClusterError(f"Nothing was changed. {heartbeat.HEARTBEAT_HELD}")
    _delete(cluster, [etcd.delete(store.host_key(membership.host))], check)
    return True


def leave(membership: Membership, run_dir: Path, *, was_member: bool) -> None:
    """Convert this host's ownership records to those of a pair, and delete its membership of the cluster. Its daemons
    must have been stopped. Raises a CheckpointdError.

    `was_member` is False for a clone or a removed host. Its guests then boot here only after an override, because the
    cluster may run them elsewhere.
    """
    for records, record in managed_records(membership.state_dir):
        change = Ownership.left_cluster if was_member and not record.awaits_etcd else Ownership.orphaned
        permits.update(records, run_dir, record.uuid, change)
    keys = KeyStore(membership.state_dir / "keys")
    keys.set_cluster_keys({})
    if membership.clone_problem() or membership.host in membership.removed_hosts():
        keys.renew()
    membership.delete()


def remove(cluster: ClusterStore, name: str, is_up: Callable[[Host], bool], *, force: bool = False) -> bool:
    """Take another host out of the cluster, and return whether it was a member. `is_up` returns whether its agent
    replies. With `force`, it is removed whatever its roles, and also from a frozen cluster. Raises a CheckpointdError.
    """
    known = cluster.read()
    if known.frozen and not force:
        raise EtcdError(known.frozen)
    if (host := find(known, name)) is None:
        return False
    if host.id == cluster.membership.host:
        raise UsageError(f"{name} is this host. Run `checkpointd cluster leave`.")

    def check(state: ClusterState) -> None:
        _require_no_role(state, host.id, name, is_up=lambda: host.id in state.heartbeats or is_up(host))

    if force:
        cluster.remove_host(host.id)
    else:
        _delete(cluster, store.removal(host.id), check)
    return True


def _delete(cluster: ClusterStore, changes: Sequence[etcd.Clause], check: Callable[[ClusterState], None]) -> None:
    """Write the `changes` that delete a host from etcd, unless `check` raises for the current state. If a guest changes
    between the check and the write, both are repeated.
    """
    while True:
        if frozen := cluster.read().frozen:
            raise EtcdError(frozen)
        snapshot = store.read_snapshot(cluster.client, cluster.membership.cluster_id)
        check(store.decode_state(snapshot.values))
        conditions = [etcd.unmodified(store.GUESTS, snapshot.revision), etcd.equals(store.FROZEN, None)]
        if store.write(cluster.client, snapshot.cluster_id, conditions, changes).succeeded:
            return


def _require_no_role(state: ClusterState, host: HostId, name: str, *, is_up: Callable[[], bool]) -> None:
    for uuid, reason in state.frozen_guests.items():
        guest = state.guests.get(uuid)
        if guest is None or host in (guest.record.owner, guest.record.standby):
            raise ClusterError(f"{name} stays in the cluster, because it may own a frozen guest. {reason}")
    guests = state.guests.values()
    # An unmanaged guest with a standby has not left the cluster yet.
    managed = [each for each in guests if each.spec.desired is not Desired.UNMANAGED or each.record.standby]
    ids = (host, *state.hosts[host].replaces) if host in state.hosts else (host,)
    if owned := [each for each in managed if each.record.owner in ids]:
        if all(each.record.is_stopped and each.record.standby for each in owned):
            advice = f"Run `checkpointd drain {name}` first."
        elif not is_up():
            advice = (
                "If it was reinstalled, run `checkpointd cluster join` with --replace there, which keeps its volumes. "
                "If they are lost, run `checkpointd failover GUEST --force` on the host that has the replica."
            )
        elif inherited := next((each for each in owned if each.record.owner != host), None):
            advice = str(owner_replaced(name, inherited.spec.name))
        else:
            advice = f"Run `checkpointd drain {name}` first."
        raise ClusterError(f"{name} owns {_listed([each.spec.name for each in owned])}. Nothing was changed. {advice}")
    if len(state.hosts) == 2 and host in state.hosts and state.hosts[host].drain:  # no drain can move a second copy
        managed = [each for each in managed if not each.record.is_stopped]
    if (replicas := [each.spec.name for each in managed if each.record.standby == host]) and is_up():
        raise ClusterError(
            f"{name} is the standby of {_listed(replicas)}. Nothing was changed. Run `checkpointd drain {name}` first."
        )
    if (copies := [each.spec.name for each in managed if each.spec.learner == host]) and is_up():
        raise ClusterError(
            f"{name} is the learner of {_listed(copies)}. Nothing was changed. Run `checkpointd drain {name}` first."
        )


def _listed(names: Sequence[str]) -> str:
    return ", ".join(sorted(names))
