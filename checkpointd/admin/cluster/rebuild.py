"""`cluster rebuild`: rebuilds the content of etcd from the hosts, after a restore or an unpublished override.

Only a guest's owner or standby replaces its record, and a new record has no effect until that host has adopted it. So
the latest record that any host reports is current, provided that both hosts that it names have reported. A guest for
which that cannot be shown stays frozen.

The records in a restored etcd are no evidence: a compare-and-swap that has reached it may have lost in the former etcd.
Nor are its hosts, which may have been removed since.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from checkpointd.cluster import etcd, rpc, store
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.reports import GuestReport, HostReport
from checkpointd.cluster.store import ClusterStore
from checkpointd.ha import requests
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.ha.schema import ClusterState, Desired, GuestSpec, Host, Identity
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util import codec
from checkpointd.util.errors import CheckpointdError, ClusterError
from checkpointd.util.problem import Problem

_RETRY: Final = "Then repeat `checkpointd cluster rebuild`."


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """The input of a rebuild: the reports of the hosts that have replied, and their copies of etcd."""

    reports: Mapping[HostId, HostReport]  # of the hosts that have replied
    copies: Mapping[HostId, ClusterState]  # their copies of etcd
    own: HostId  # the host that runs the command


@dataclass(frozen=True, slots=True)
class GuestPlan:
    spec: GuestSpec | None  # None: no host has it
    record: TermRecord | None
    frozen: Problem | None = None


@dataclass(frozen=True, slots=True)
class Plan:
    """The new content of etcd."""

    hosts: Mapping[HostId, Host]
    guests: Mapping[str, GuestPlan]  # by UUID; other guests are not changed
    removed: frozenset[HostId] = frozenset()
    omitted: tuple[str, ...] = ()  # the names of former hosts that were not removed, and have to join again


# -------------------------------------------------------------------- the decision, which is pure


def plan(
    found: ClusterState, evidence: Evidence, *, restored: bool, admitted: Mapping[HostId, Host] | None = None
) -> Plan:
    """Return what `cluster rebuild` is to write to etcd, given its present content `found` and the hosts' `evidence`.

    If etcd was `restored` from a backup, all guests are decided again, and the hosts are the `admitted` ones, or if
    that is None, those in the hosts' copies of etcd. Otherwise only frozen and overridden guests are decided.
    """
    hosts = _hosts(found, evidence, admitted) if restored else found.hosts
    reports = {host: report for host, report in evidence.reports.items() if host in hosts}
    copies = {host: copy for host, copy in evidence.copies.items() if host in hosts}
    states = (found, *copies.values())
    removed = frozenset(host for state in states for host in state.removed)
    known = {id_: host.name for state in states for id_, host in state.hosts.items()}
    uuids = {*found.guests, *found.frozen_guests}
    uuids.update(uuid for report in reports.values() for uuid, guest in report.guests.items() if guest.stored)
    if restored:
        uuids.update(uuid for copy in copies.values() for uuid in copy.guests)
    found, evidence = found.without(removed), replace(evidence, reports=reports, copies=copies)
    decisions = [_Decision(uuid, found, evidence, known, restored) for uuid in sorted(uuids)]
    omitted = tuple(sorted(known[id_] for id_ in known.keys() - hosts.keys() - removed))
    return Plan(hosts, {each.uuid: each.decide() for each in decisions if each.is_needed()}, removed, omitted)


def _hosts(found: ClusterState, evidence: Evidence, admitted: Mapping[HostId, Host] | None) -> dict[HostId, Host]:
    """Return the hosts of the rebuilt cluster: the `admitted` ones, or if that is None, all that can be found by
    following the hosts' copies of etcd, starting with this host's. A host that any copy lists as removed is skipped.
    """
    copies = evidence.copies
    removed = {host for state in (found, *copies.values()) for host in state.removed}
    hosts: dict[HostId, Host] = {}
    pending = list((copies[evidence.own].hosts if admitted is None else admitted).values())
    while pending:
        if (host := pending.pop(0)).id not in {*hosts, *removed}:
            named = copies[host.id].hosts if host.id in copies else {}
            hosts[host.id] = next((each for each in named.values() if each.key == host.key), host)
            pending += named.values() if admitted is None else ()
    names = {host.name for key, host in hosts.items() if key in evidence.reports}  # of reinstalled hosts, too
    return {key: host for key, host in hosts.items() if key in evidence.reports or host.name not in names}


class _Decision:
    """Decides one guest's spec and record in the rebuilt etcd, or that the guest stays frozen."""

    def __init__(
        self, uuid: str, found: ClusterState, evidence: Evidence, names: Mapping[HostId, str], restored: bool
    ) -> None:
        self.uuid, self._found, self._host_names, self._restored = uuid, found, names, restored
        self._up = evidence.reports.keys()
        self._in_etcd = found.guests.get(uuid)
        self._copies = {host: copy.guests[uuid] for host, copy in evidence.copies.items() if uuid in copy.guests}
        self._reports: dict[HostId, GuestReport] = {
            host: report.guests[uuid] for host, report in evidence.reports.items() if uuid in report.guests
        }
        self._stored = {host: report.stored for host, report in self._reports.items() if report.stored}
        # Of two different records in one term, the adopted one has had an effect, so it comes first.
        self._records = [each.record for each in self._stored.values()] + [c.record for c in self._copies.values()]
        if self._in_etcd and not restored:
            self._records.append(self._in_etcd.record)
        owned = (stored.record for stored in self._stored.values() if stored.is_owner)
        self._forced = [record for record in owned if record.cause is Cause.FORCED]
        intents = [stored.intent for stored in self._stored.values()]
        self._last_term = max([*(record.term for record in self._records), *intents], default=0)

    def is_needed(self) -> bool:
        return (
            self._restored or self._in_etcd is None or self.uuid in self._found.frozen_guests or self._is_overridden()
        )

    def _is_overridden(self) -> bool:
        """Return whether a host runs the guest by an override that etcd does not have."""
        assert self._in_etcd is not None, "is_needed() has checked it"
        current = self._in_etcd.record
        return any(
            each != current and (each.owner != current.owner or each.term >= current.term) for each in self._forced
        )

    def decide(self) -> GuestPlan:
        latest = max(self._records, key=lambda record: record.term, default=None)
        parties = self._parties(latest) if latest else set()
        if self._in_etcd and self._in_etcd.record.term > self._last_term:  # the hosts that have replied are behind
            latest = self._in_etcd.record
            parties |= self._parties(latest)
        spec = self._spec(latest.owner) if latest else None
        if latest is None or spec is None:
            return GuestPlan(spec, latest, _no_spec(self.uuid))
        if rivals := self._rivals():
            return GuestPlan(spec, self._unforced() or latest, _conflict(spec.name, self._names(rivals)))
        if self._forced and (forced := self._forced[0]).term >= latest.term:
            if all(record == forced or record.term < forced.term for record in self._records):
                return GuestPlan(spec, forced)
            return GuestPlan(spec, self._assigned_to(forced.owner))
        missing = {host for host in parties if host not in self._up or self._has_lost_state(host)}
        if missing and (spec.desired is not Desired.UNMANAGED or latest.standby):
            return GuestPlan(spec, latest, _unverified(spec.name, self._names(missing)))
        if self._forced and latest.owner not in self._stored:  # the later owner's copy was discarded
            return GuestPlan(spec, self._assigned_to(self._forced[0].owner))
        return GuestPlan(spec, self._after_intents(latest))

    def _parties(self, record: TermRecord) -> set[HostId]:
        """Return the hosts that may have become the guest's owner in the term after `record`."""
        parties = {record.owner}
        if record.standby and record.standby not in self._found.removed:  # a removed host could not change the record
            parties.add(record.standby)
        owner = self._reports.get(record.owner)
        if record.previous and owner and owner.never_ran and self._has_intent(record.owner, record):
            parties.add(record.previous)  # the guest may have been relinquished
        return parties

    def _has_lost_state(self, host: HostId) -> bool:
        return host in self._reports and self._reports[host].restored

    def _has_intent(self, host: HostId | None, record: TermRecord) -> bool:
        return host is not None and host in self._stored and self._stored[host].intent > record.term

    def _rivals(self) -> set[HostId]:
        """Return the hosts that have each become the owner independently, one of them by an override."""
        for forced in self._forced:
            overridden = forced.term - OVERRIDE_TERM_STEP  # the last term that its host had adopted
            owners = {host for host, each in self._stored.items() if each.is_owner and each.record.term > overridden}
            if len(owners) > 1:
                return owners
        return set()

    def _unforced(self) -> TermRecord | None:
        """Return the guest's latest record that etcd is known to have had, ignoring overrides that never reached it."""
        known = [copy.record for copy in self._copies.values()]
        if self._in_etcd and not self._restored:
            known.append(self._in_etcd.record)
        return max(known, key=lambda record: record.term, default=None)

    def _after_intents(self, latest: TermRecord) -> TermRecord:
        """Return the record that follows `latest` if its owner or standby has stored the intent to begin the next term;
        otherwise `latest`. etcd may have applied that change before its restore, so the term must not be reused.
        """
        if self._has_intent(latest.owner, latest):
            return self._assigned_to(latest.owner)
        if latest.standby and self._has_intent(latest.standby, latest):
            if latest.is_stopped:
                return replace(latest, term=latest.term + 1, owner=latest.standby, standby=latest.owner)
            return replace(latest.next(latest.standby, None, Cause.FAILOVER), previous=latest.owner)
        return latest

    def _assigned_to(self, owner: HostId) -> TermRecord:
        last = max(self._last_term, self._in_etcd.record.term if self._in_etcd else 0)
        return TermRecord(last + OVERRIDE_TERM_STEP, owner, None, Cause.FORCED)

    def _spec(self, owner: HostId) -> GuestSpec | None:
        if self._in_etcd and not self._restored:
            return self._in_etcd.spec
        known = [self._copies[owner]] if owner in self._copies else []
        known += [*self._copies.values(), *([self._in_etcd] if self._in_etcd else [])]
        if known:
            spec = max(known, key=lambda guest: guest.record.term).spec
            change = spec.change if spec.desired is Desired.STOPPED else None  # that `configure` has completed
            return replace(lifecycle.without_requests(spec), change=change)
        info = self._reports[owner].info if owner in self._reports else None
        return GuestSpec(info=info) if info else None

    def _names(self, hosts: Iterable[HostId]) -> str:
        return " and ".join(sorted(self._host_names.get(host, host) for host in hosts))


def _unverified(name: str, hosts: str) -> Problem:
    return Problem(
        "rebuild-incomplete",
        f"The owner of {name} is unknown without the records of {hosts}, so it cannot change.",
        f"Start the agent on {hosts}, and join it if it is no member. {_RETRY} If a host or its state is lost for "
        f"good, run `checkpointd failover {shlex.quote(name)} --force` on the host that has the current copy.",
    )


def _conflict(name: str, hosts: str) -> Problem:
    return Problem(
        "rebuild-conflict",
        f"After an override, {hosts} have each become the owner of {name}. This is a split brain.",
        f"On the host whose data is to be lost, destroy the guest and run `checkpointd discard {shlex.quote(name)}`. "
        + _RETRY,
    )


def _no_spec(uuid: str) -> Problem:
    return Problem(
        "rebuild-incomplete",
        f"Neither etcd nor a host that has replied has the definition and the record of the guest {uuid}.",
        f"Start the guest or the agent on its host. {_RETRY}",
    )


# -------------------------------------------------------------------- the driver


def gather(
    client: rpc.RpcClient,
    own: HostId,
    hosts: Iterable[Host],
    is_eligible: Callable[[HostId], bool],
    timeout: float | None,
) -> Evidence:
    """Collect the reports and the copies of etcd from these hosts, and from all further hosts that those copies name.
    Only hosts that `is_eligible` accepts are queried. `timeout` is in s per reply.
    """
    reports: dict[HostId, HostReport] = {}
    copies: dict[HostId, ClusterState] = {}
    asked: set[Host] = set()
    pending = list(hosts)
    while batch := {
        host.id: host for host in pending if host not in asked and host.id not in reports and is_eligible(host.id)
    }:
        asked.update(batch.values())
        replied = rpc.fetch_reports(client, batch.values(), timeout)
        for host, reply in client.call_all([batch[host] for host in replied], requests.CachedState(), timeout).items():
            if not isinstance(reply, CheckpointdError):
                copies[host] = reply or ClusterState()
                reports[host] = replied[host]
                pending += copies[host].hosts.values()
    return Evidence(reports=reports, copies=copies, own=own)


def _admitted(snapshot: store.Snapshot) -> dict[HostId, Host] | None:
    """Return the hosts that have joined a restored etcd, if it has a new CA; otherwise None. Only those hosts stay in
    the cluster, because the purpose of the new CA may be to expel the others.
    """
    prefix, values = store.joined_key(snapshot.cluster_id, ""), snapshot.values
    joined = (store.decode(Host, key, values) for key in values if key.startswith(prefix) and values[key])
    return {host.id: host for host in joined if host} if prefix + store.NEW_CA in values else None


def rebuild(cluster: ClusterStore, client: rpc.RpcClient, timeout: float | None = None) -> Plan | None:
    """Rebuild the content of etcd from the hosts, and return the Plan that was written; None if no rebuild was needed.
    `timeout` is in s for each reply of an agent. Raises ClusterError. The cluster is unfrozen by the last transaction,
    so an interrupted run can be repeated.
    """
    membership = cluster.membership
    try:
        snapshot = store.read_snapshot(cluster.client, membership.cluster_id)
    except etcd.ForeignClusterError as error:
        snapshot = store.read_snapshot(cluster.client, error.cluster_id)
    found, identity = store.decode_state(snapshot.values), snapshot.identity
    untrusted = store.restore_problem(snapshot, membership.cluster_id) is not None
    if problem := store.foreign_problem(snapshot, membership):
        raise etcd.EtcdError(problem)
    # A host that has missed an earlier rebuild may find a consistent etcd that does not list its pinned ID.
    consistent = identity is not None and identity.cluster_id == snapshot.cluster_id
    restored = not consistent or found.frozen is not None or (untrusted and membership.host not in found.hosts)

    own = cluster.cached() or ClusterState()
    found, admitted = found.without(own.removed), None if consistent else _admitted(snapshot)
    if consistent and not found.frozen:  # an old copy adds only its own host
        admitted = {id_: host for id_, host in own.hosts.items() if id_ == membership.host} | dict(found.hosts)

    def is_eligible(host: HostId) -> bool:
        return host == membership.host or (host not in found.removed and (admitted is None or host in admitted))

    hosts = [*(admitted or {}).values(), *(own.hosts or found.hosts).values()]
    evidence = gather(client, membership.host, hosts, is_eligible, timeout)
    if membership.host not in evidence.reports:
        raise ClusterError(
            "This host's agent does not reply. Nothing was changed. Start checkpointd.service, and retry."
        )
    result = plan(found, evidence, restored=restored, admitted=admitted)
    if membership.host not in result.hosts:
        raise ClusterError(
            "This host was removed, or has not joined the new etcd. Nothing was changed. Run this command on another "
            "host, or `checkpointd cluster join` here."
        )
    if not (restored or untrusted or result.guests):
        return None

    for uuid, guest in result.guests.items():
        values = {store.spec_key(uuid): guest.spec, store.record_key(uuid): guest.record}
        _write(
            cluster,
            snapshot,
            {key: value for key, value in values.items() if value} | {store.frozen_key(uuid): guest.frozen},
        )
    for host in result.removed:
        store.write(cluster.client, snapshot.cluster_id, (), store.removal(host))
    for host in {*found.hosts, *result.hosts} - result.removed if restored else ():
        _write(cluster, snapshot, {store.host_key(host): result.hosts.get(host)})
    earlier = {membership.cluster_id, *((identity.cluster_id, *identity.predecessors) if identity else ())}
    identity = Identity(snapshot.cluster_id, tuple(sorted(earlier - {snapshot.cluster_id})), membership.cluster_uuid)
    _write(cluster, snapshot, {store.IDENTITY: identity, store.FROZEN: None})
    store.write(cluster.client, snapshot.cluster_id, (), [etcd.delete(store.JOINED)])
    cluster.read()  # pins the new ID here; each agent does so at its next read
    client.call_all([host for host in result.hosts.values() if host.id in evidence.reports], requests.Wake(), timeout)
    return result


def _write(cluster: ClusterStore, snapshot: store.Snapshot, values: Mapping[str, object]) -> None:
    """Set these keys in one transaction, provided that they are as in the snapshot. None deletes a key."""
    changes = [
        etcd.delete(key) if value is None else etcd.put(key, codec.dumps(value))
        for key, value in values.items()
        if (key in snapshot.values if value is None else store.decode(type(value), key, snapshot.values) != value)
    ]
    conditions = [etcd.equals(key, snapshot.values.get(key)) for key in {*values, store.IDENTITY, store.FROZEN}]
    if changes and not store.write(cluster.client, snapshot.cluster_id, conditions, changes).succeeded:
        raise ClusterError("etcd was changed during the rebuild, which is incomplete. Repeat the command.")
