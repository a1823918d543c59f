"""Reads and writes the cluster's values in etcd (ha/schema.py), and keeps a copy of them on this host's disk.

Writes compare values, not revisions, because a restored etcd uses its revisions again. For the same reason every write
also stores a random value in LAST_WRITE. A read transfers only the keys that have changed since the previous read,
provided that LAST_WRITE still has the same value *at that read's revision*: then etcd's history is the same up to
there.
"""

from __future__ import annotations

import logging
import os
import re
import secrets
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final, TypeVar

from checkpointd.cluster import etcd
from checkpointd.cluster.etcd import Clause, EtcdClient, EtcdError, ForeignClusterError, MemberHealth
from checkpointd.cluster.membership import Membership
from checkpointd.ha.schema import ClusterState, Guest, GuestSpec, Host, Identity
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util import codec, state_file
from checkpointd.util.closing import Closing
from checkpointd.util.later_effects import continuing
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

T = TypeVar("T")

COMMAND_PATIENCE: Final = 5.0  # s for which an operator's command waits for etcd: longer than an election

ROOT: Final = "/checkpointd/"
HOSTS: Final = f"{ROOT}hosts/"
REMOVED: Final = f"{ROOT}removed/"
JOINED: Final = f"{ROOT}joined/"
NEW_CA: Final = "new-ca"  # in place of a host in joined_key()
GUESTS: Final = f"{ROOT}guests/"
HEARTBEATS: Final = f"{ROOT}heartbeats/"
FORCED_STOPS: Final = f"{ROOT}forced-stops/"
FROZEN: Final = f"{ROOT}frozen"
IDENTITY: Final = f"{ROOT}identity"
LAST_WRITE: Final = f"{ROOT}last-write"

_REMOVED_KEY: Final = re.compile(REMOVED + "([0-9a-f]{16})")  # the ID becomes a file name
_COPY: Final = "state.json"
_DECODED_MAX: Final = 2048  # cached values: two per guest and one per host, for the largest clusters


def host_key(host: HostId) -> str:
    return HOSTS + host


def joined_key(cluster_id: str, host: HostId) -> str:
    return f"{JOINED}{cluster_id}/{host}"


def removal(host: HostId) -> list[Clause]:
    """Return the changes that remove a host for good."""
    return [etcd.delete(host_key(host)), etcd.put(REMOVED + host, b"")]


def spec_key(uuid: str) -> str:
    return f"{GUESTS}{uuid}/spec"


def record_key(uuid: str) -> str:
    return f"{GUESTS}{uuid}/record"


def frozen_key(uuid: str) -> str:
    return f"{GUESTS}{uuid}/frozen"


# -------------------------------------------------------------------- values


@lru_cache(_DECODED_MAX)
def _decode(cls: Any, key: str, raw: bytes) -> Any:
    try:
        return codec.loads(cls, raw, lenient=True)
    except codec.CodecError as error:
        log.warning("%s", _unreadable(key, str(error)))  # once per value, because the result is cached
        return None


def decode(cls: type[T], key: str, values: Mapping[str, bytes]) -> T | None:
    """Return the value of `key`, or None if it is missing or cannot be decoded."""
    decoded: T | None = _decode(cls, key, values[key]) if key in values else None  # type: ignore[arg-type]
    return decoded


def _unreadable(key: str, why: str = "it is missing or invalid") -> Problem:
    return Problem(
        "etcd-value-unreadable",
        f"Cannot decode {codec.one_line(key, 200)} in etcd: {why}.",
        "If a newer release wrote it, upgrade this host. Otherwise run `checkpointd cluster rebuild`.",
    )


def _frozen(key: str, values: Mapping[str, bytes]) -> Problem | None:
    return (decode(Problem, key, values) or _unreadable(key)) if key in values else None


def decode_state(values: Mapping[str, bytes]) -> ClusterState:
    """Decode etcd's keys and `values` into a ClusterState. An invalid value affects only its host or guest."""
    hosts = [host for key in sorted(values) if key.startswith(HOSTS) and (host := decode(Host, key, values))]
    guests, frozen_guests = {}, {}
    for uuid in sorted({key.removeprefix(GUESTS).partition("/")[0] for key in values if key.startswith(GUESTS)}):
        spec, record = decode(GuestSpec, spec_key(uuid), values), decode(TermRecord, record_key(uuid), values)
        if spec and {spec.info.uuid, (spec.change or spec).info.uuid} != {uuid}:
            spec = None  # nothing else validates the key, which becomes part of paths and unit names
        if spec and record:
            guests[uuid] = Guest(spec, record)
        else:
            frozen_guests[uuid] = _unreadable(record_key(uuid) if spec else spec_key(uuid))
        if reason := _frozen(frozen_key(uuid), values):
            frozen_guests[uuid] = reason
    return ClusterState(
        hosts={host.id: host for host in sorted(hosts, key=lambda each: each.name)},  # the IDs are random
        guests=guests,
        frozen=_frozen(FROZEN, values),
        frozen_guests=frozen_guests,
        heartbeats=tuple(key.removeprefix(HEARTBEATS) for key in sorted(values) if key.startswith(HEARTBEATS)),
        forced_stops=tuple(key.removeprefix(FORCED_STOPS) for key in sorted(values) if key.startswith(FORCED_STOPS)),
    ).without(match[1] for key in values if (match := _REMOVED_KEY.fullmatch(key)))


def updated(raw: bytes, old: object, new: object) -> bytes:
    """Encode `new` as the replacement of the stored value `raw`, whose decoded form is `old`. Fields of `raw` that only
    a newer release defines are preserved.
    """

    def merge(stored: Any, known: Any, changed: Any) -> Any:
        if not all(isinstance(each, dict) for each in (stored, known, changed)):
            return stored if known == changed and stored is not None else changed
        merged = {name: merge(stored.get(name), known.get(name), value) for name, value in changed.items()}
        return merged | {name: value for name, value in stored.items() if name not in known and name not in changed}

    return codec.dumps(merge(codec.parse(raw), codec.encode(old), codec.encode(new)))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All of checkpointd's keys in etcd with their undecoded values, at one revision."""

    cluster_id: str
    revision: int
    values: Mapping[str, bytes]

    def __post_init__(self) -> None:
        """Raise EtcdError if a newer release has written etcd's content, so that this one does not act on it."""
        try:
            state_file.check(self.values.get(IDENTITY, b""), "The content of etcd")
        except state_file.NewerStateError as error:
            raise EtcdError(Problem("etcd-value-unreadable", str(error))) from error

    @property
    def identity(self) -> Identity | None:
        return decode(Identity, IDENTITY, self.values)


def read_snapshot(
    client: EtcdClient, cluster_id: str | None, previous: Snapshot | None = None, *, as_write: bool = False
) -> Snapshot:
    """Read all of checkpointd's keys linearizably, from the etcd with `cluster_id`; None accepts any. Only changes
    since `previous` are transferred, if possible. Raises EtcdError.

    With `as_write`, the read fails unless etcd also accepts writes. The transaction then has a put that is never
    executed, so etcd checks its quota, alarms and permissions, and a majority logs it, but it adds no revision.
    """
    unused = [etcd.put(LAST_WRITE, b"")] if as_write else []
    if previous and previous.cluster_id == cluster_id:
        reads = [
            etcd.get(LAST_WRITE, revision=previous.revision),
            etcd.get(ROOT, min_mod_revision=previous.revision + 1),
        ]
        with suppress(etcd.RevisionError):
            reply = client.transaction((), reads, unused, cluster_id=cluster_id)
            then, changes = reply.ranges
            values = {**previous.values, **changes.values} if changes.values else previous.values
            # The count differs if a key was deleted.
            if then.values.get(LAST_WRITE) == previous.values.get(LAST_WRITE) and changes.count == len(values):
                return Snapshot(reply.cluster_id, reply.revision, values)
    reply = client.transaction((), [etcd.get(ROOT)], unused, cluster_id=cluster_id)
    return Snapshot(reply.cluster_id, reply.revision, reply.ranges[0].values)


def write(
    client: EtcdClient,
    cluster_id: str,
    conditions: Sequence[Clause],
    changes: Sequence[Clause],
    otherwise: Sequence[Clause] = (),
) -> etcd.Reply:
    """Apply `changes` in etcd if all `conditions` are true, else `otherwise`. Every write must use this function, which
    also changes the key LAST_WRITE, by which readers detect a restore. Raises EtcdError.
    """
    mark = etcd.put(LAST_WRITE, secrets.token_hex(16).encode())
    with continuing("etcd may still apply the change, which then continues. Check `checkpointd status`."):
        return client.transaction(conditions, [*changes, mark], otherwise, cluster_id=cluster_id)


def read_copy(membership: Membership) -> ClusterState | None:
    """Return the last state that this host has read from etcd, or None if there is no valid copy."""
    copy = codec.load_if_valid(ClusterState, membership.directory / _COPY, lenient=True)
    return copy.without(membership.removed_hosts()) if copy else None


# -------------------------------------------------------------------- the store


class ClusterStore(Closing):
    """Reads and writes the cluster's values in etcd for this host. Thread-safe. `timeout` is in s per attempt, and
    `patience` is the seconds for which a request is retried while etcd is slow or has no leader.

    Methods that use etcd raise EtcdError. A write that has raised it may still be applied later.
    """

    def __init__(
        self, membership: Membership, *, patience: float = 0.0, timeout: float = etcd.TIMEOUT, saves_copy: bool = True
    ) -> None:
        """With `saves_copy`, read() saves etcd's content on disk, and repeats host removals that etcd has lost."""
        self.membership = membership
        self._saves_copy = saves_copy
        self.client = EtcdClient(membership.endpoints, membership.directory, patience=patience, timeout=timeout)
        self._reading = threading.Lock()  # serializes reads, so that the fields below never go back
        self._snapshot: Snapshot | None = None  # the last one of the pinned cluster
        self._state: ClusterState | None = None  # decoded from it
        self._restored: Problem | None = None  # set while the last read has found another cluster

    def close(self) -> None:
        self.client.close()

    def health(self) -> tuple[MemberHealth, ...]:
        """Query all members of etcd concurrently, and return the health of each. Raises nothing."""
        return self.client.health(self.membership.cluster_id)

    def cached(self) -> ClusterState | None:
        """Return the cluster's state as last read from etcd, or else its copy on disk, or else None. Sends nothing."""
        return self._state or read_copy(self.membership)

    def read(self, *, as_write: bool = False) -> ClusterState:
        """Read the cluster's state from etcd linearizably, and update the copy on disk. While nothing changes, the same
        object is returned. With `as_write`, fail unless etcd also accepts writes.

        If etcd was restored from a backup, return the last known state with `frozen` set, until `cluster rebuild` has
        run. This host then stores etcd's new cluster ID.
        """
        with self._reading:
            pinned = self.membership.cluster_id
            try:
                snapshot = read_snapshot(self.client, pinned, self._snapshot, as_write=as_write)
            except ForeignClusterError as error:
                snapshot = read_snapshot(self.client, error.cluster_id)
            self._restored = foreign_problem(snapshot, self.membership) or restore_problem(snapshot, pinned)
            if self._restored:
                self._state = self.cached()
                return replace(self._state or ClusterState(), frozen=self._restored, heartbeats=())
            if snapshot.cluster_id != pinned:
                self._pin(snapshot.cluster_id)
            if not self._state or not self._snapshot or snapshot.values != self._snapshot.values:
                self._state = decode_state(snapshot.values).without(self.membership.removed_hosts())
                if self._saves_copy:
                    self._save_copy(self._state)
            self._snapshot = snapshot
            for host in self._state.removed if self._saves_copy else ():
                if REMOVED + host not in snapshot.values or host_key(host) in snapshot.values:
                    with suppress(EtcdError):  # the next read retries
                        self.remove_host(host)
            return self._state

    def probe(self) -> tuple[ClusterState | None, Problem | None]:
        """Read etcd, and test that it accepts writes. Return the state, or None if the read fails, and the reason why
        etcd accepts no write, if any. Raises nothing.
        """
        try:
            return self.read(as_write=True), None
        except EtcdError as error:
            if error.problem.code in (etcd.NO_SPACE, etcd.REFUSED):
                with suppress(EtcdError):
                    return self.read(), error.problem
            return None, error.problem

    def heartbeat(self) -> bytes | None:
        """Return the value of this host's heartbeat at the last read; None: it had none. Does not use etcd."""
        snapshot = None if self._restored else self._snapshot
        return snapshot.values.get(HEARTBEATS + self.membership.host) if snapshot else None

    def swap_heartbeat(self, old: bytes | None, new: bytes, lease: str | None) -> bytes | None:
        """Replace this host's heartbeat if it equals `old`, unless the host was removed. Return the value that is now
        in etcd. etcd deletes the heartbeat when `lease` expires. If that is None, the present lease is kept.
        """
        host = self.membership.host
        key = HEARTBEATS + host
        change = etcd.put(key, new, lease=lease) if lease else etcd.put(key, new, ignore_lease=True)
        reply = self._write([etcd.exists(host_key(host)), etcd.equals(key, old)], [change], [etcd.get(key)])
        return new if reply.succeeded else reply.ranges[0].values.get(key)

    def compare_and_swap(self, uuid: str, old: TermRecord, new: TermRecord, *, unfreeze: bool = False) -> TermRecord:
        """Replace the guest's record if it equals `old`. Return the record that is now in etcd, which is never `old`.

        Raises EtcdError also if the cluster or the guest is frozen, or if `new` names a host that is not a member.
        `unfreeze`: an operator's override, which also applies to a frozen guest, and unfreezes it.
        """
        conditions = [
            etcd.equals(FROZEN, None),
            *([] if unfreeze else [etcd.equals(frozen_key(uuid), None)]),
            *(etcd.exists(host_key(host)) for host in (new.owner, new.standby) if host),
        ]
        found = self._replace(
            record_key(uuid), old, new, conditions, [etcd.delete(frozen_key(uuid))] if unfreeze else []
        )
        if found == old:
            raise EtcdError(self._refusal(uuid))
        return found

    def update_spec(self, uuid: str, old: GuestSpec, new: GuestSpec, record: TermRecord | None = None) -> GuestSpec:
        """Replace the guest's spec if it equals `old`, and its record equals `record` if that is given. Return the spec
        that is now in etcd.
        """
        conditions = [etcd.equals(record_key(uuid), self._as_stored(record_key(uuid), record))] if record else []
        return self._replace(spec_key(uuid), old, new, conditions)

    def update_host(self, old: Host, new: Host) -> Host:
        """Replace a host's entry if it equals `old`. Return the entry that is now in etcd."""
        return self._replace(host_key(old.id), old, new)

    def remove_host(self, host: HostId) -> None:
        """Remove a host from the cluster permanently. The write is unconditional, so the host cannot prevent it."""
        self._write((), removal(host))

    def add_guest(self, uuid: str, guest: Guest) -> Guest:
        """Add a guest unless its UUID is known. Return the guest that is now in etcd. Raises EtcdError also if the
        cluster is frozen, or if the owner is not a member.
        """
        keys = f"{GUESTS}{uuid}/"
        reply = self._write(
            [etcd.equals(keys, None), etcd.equals(FROZEN, None), etcd.exists(host_key(guest.record.owner))],
            [etcd.put(spec_key(uuid), codec.dumps(guest.spec)), etcd.put(record_key(uuid), codec.dumps(guest.record))],
            [etcd.get(keys)],
        )
        found = guest if reply.succeeded else decode_state(reply.ranges[0].values).guests.get(uuid)
        if found is None:
            raise EtcdError(self._refusal(uuid))
        return found

    def force_stops(self, uuids: Sequence[str], lease: str) -> None:
        """Store in etcd that the owners may destroy these guests, for `stop --force`. That expires with `lease`."""
        for uuid in uuids:  # etcd limits the operations of one transaction
            self._write((), [etcd.put(FORCED_STOPS + uuid, b"", lease=lease)])

    def end_forced_stops(self, uuids: Sequence[str]) -> None:
        """Withdraw the permission to destroy these guests that force_stops() has stored in etcd."""
        for uuid in uuids:
            self._write((), [etcd.delete(FORCED_STOPS + uuid)])

    def freeze(self, reason: Problem) -> None:
        """Forbid all changes of records until `cluster rebuild`. An earlier reason is kept."""
        self._write([etcd.equals(FROZEN, None)], [etcd.put(FROZEN, codec.dumps(reason))])

    def _write(
        self, conditions: Sequence[Clause], changes: Sequence[Clause], otherwise: Sequence[Clause] = ()
    ) -> etcd.Reply:
        if problem := self._restored:
            raise EtcdError(problem)
        return write(self.client, self.membership.cluster_id, conditions, changes, otherwise)

    def _replace(self, key: str, old: T, new: T, conditions: Sequence[Clause] = (), also: Sequence[Clause] = ()) -> T:
        """If `key` equals `old` and `conditions` hold, set it to `new` and apply `also`. Return its value in etcd."""
        raw = self._as_stored(key, old)
        while True:
            change = etcd.put(key, updated(raw, old, new))
            reply = self._write([etcd.equals(key, raw), *conditions], [change, *also], [etcd.get(key)])
            if reply.succeeded:
                return new
            values = reply.ranges[0].values
            found = decode(type(old), key, values)
            if found is None:
                raise EtcdError(_unreadable(key))
            if found != old or values[key] == raw:
                return found
            raw = values[key]  # the same value, as another release encodes it

    def _as_stored(self, key: str, value: object) -> bytes:
        """Return the bytes with which to compare `key` in a transaction: those last read if they decode to `value`,
        because another release may encode it differently; otherwise this release's encoding.
        """
        known = self._snapshot.values if self._snapshot else {}
        return known[key] if decode(type(value), key, known) == value else codec.dumps(value)

    def _refusal(self, uuid: str) -> Problem:
        """Read etcd, and return why it has refused a write for this guest: a freeze, or a host that was removed."""
        state = self.read()
        return (
            state.frozen
            or state.frozen_guests.get(uuid)
            or Problem(
                "host-removed",
                "The guest's record was not changed, because it would name a host that is not a member of the cluster.",
                "Run `checkpointd cluster leave` on that host, which can then join again.",
            )
        )

    def _pin(self, cluster_id: str) -> None:
        log.info("etcd was rebuilt. Its cluster ID is now %s.", cluster_id)
        self.membership = replace(self.membership, cluster_id=cluster_id)
        try:
            self.membership.save()
        except OSError as error:  # the next process derives the same ID from etcd
            log.warning("Cannot store the cluster ID in %s: %s.", self.membership.directory, error.strerror)

    def _save_copy(self, state: ClusterState) -> None:
        """Write `state` to this host's copy of etcd on disk, and durably record any newly removed host. The copy is not
        synced, because it is only a cache and a failover waits for this call. An I/O error is only logged.
        """
        directory = self.membership.directory
        try:
            for host in set(state.removed) - self.membership.removed_hosts():
                self.membership.record_removal(host)
            with tempfile.TemporaryDirectory(dir=directory) as temporary:
                with open(f"{temporary}/{_COPY}", "wb") as file:
                    file.write(codec.dumps(state))
                os.replace(file.name, directory / _COPY)
        except OSError as error:
            log.warning("Cannot write %s: %s. The copy of etcd is out of date.", directory / _COPY, error.strerror)


def restore_problem(snapshot: Snapshot, pinned: str) -> Problem | None:
    """Return a problem if the snapshot shows that etcd was restored or emptied, without a `cluster rebuild` since.
    `pinned` is the cluster ID of etcd that this host has stored.
    """
    identity = snapshot.identity
    if identity and identity.cluster_id == snapshot.cluster_id:
        trusted = pinned in (identity.cluster_id, *identity.predecessors)
        return None if trusted else etcd.restored(snapshot.cluster_id, pinned)
    if snapshot.cluster_id != pinned:
        return etcd.restored(snapshot.cluster_id, pinned)
    return Problem(
        etcd.RESTORED,
        "The content of etcd was deleted, or restored from a backup. Running guests continue, but none can fail over.",
        "Run `checkpointd cluster rebuild` on one host.",
    )


def foreign_problem(snapshot: Snapshot, membership: Membership) -> Problem | None:
    """Return a problem if the snapshot belongs to another checkpointd cluster than the one this host has joined."""
    identity = snapshot.identity
    if identity is None or identity.cluster_uuid == membership.cluster_uuid:
        return None
    return Problem(
        "foreign-cluster",
        "This etcd belongs to another cluster than this host, so it is not used.",
        "Check its URLs. To move this host, run `checkpointd cluster leave` first; if its former etcd is gone, add "
        "--force.",
    )
