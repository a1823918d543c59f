"""`failover --force` and `standalone --force` for a guest of the cluster.

Both make this host the owner, by the pair's procedures (admin/ownership_commands.py). Those store a FORCED record
here. If etcd can be changed, the record is written there at once. Otherwise the guest runs unprotected, and its owner
cannot change, until `cluster rebuild`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.admin import ownership_commands, ownership_overrides
from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.admin.ownership_overrides import OverrideReport, StoredGuest
from checkpointd.cluster import rpc
from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import HostReport, ReplicaState, StoredRecord
from checkpointd.cluster.schema import ClusterState, Desired
from checkpointd.cluster.store import COMMAND_PATIENCE, ClusterStore, read_copy
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP, Copy
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import ClusterError, OwnershipError

_STORE_LIMIT: Final = 120.0  # s for a daemon to store the override; a secondary syncs the guest's disks first
_POLL: Final = 0.02  # s


def override(run_dir: Path, state_dir: Path, name: str, namespace: str | None, *, failover: bool) -> OverrideReport:
    """Run `failover --force` or `standalone --force`, for a guest of the cluster or of a pair."""
    if membership := Membership.load(state_dir):
        _replace_lost_record(membership, run_dir, name)
        guest = ownership_overrides.find(
            state_dir, name, namespace, lambda each: each.record.arbiter is ArbiterKind.CLUSTER
        )
        if _is_managed(membership, guest):
            return _force(membership, guest, run_dir, failover=failover)
    command = ownership_commands.failover if failover else ownership_commands.standalone
    return command(run_dir, state_dir, name, namespace)


def _replace_lost_record(membership: Membership, run_dir: Path, name: str) -> None:
    """If this host owns a guest and has no record of it, store one with an unknown owner, from the guest's spec. In a
    pair the start gate does this, but the agent attempts no boot. Raises StateError and HypervisorError.
    """
    for uuid, guest in (read_copy(membership) or ClusterState()).guests.items():
        info, owns = guest.spec.info, guest.record.owner == membership.host
        if owns and guest.spec.desired is not Desired.UNMANAGED and name in (uuid, info.name):
            hypervisor = choose_hypervisor(info.hypervisor, run_dir, membership.name)
            records = hypervisor.records(membership.state_dir)
            if not records.path(uuid).exists():
                found = start_gate.probe_paths(hypervisor.volume_paths(info))
                records.update(uuid, partial(start_gate.lost_record, name=info.name, found=found))


def _is_managed(membership: Membership, guest: StoredGuest) -> bool:
    """Return whether the guest is in the cluster, also if this host's record of it was lost or discarded."""
    known = (read_copy(membership) or ClusterState()).guests.get(guest.record.uuid)
    return guest.record.arbiter is ArbiterKind.CLUSTER or (
        known is not None and known.spec.desired is not Desired.UNMANAGED
    )


def _force(membership: Membership, guest: StoredGuest, run_dir: Path, *, failover: bool) -> OverrideReport:
    """Make this host the guest's owner. Only `failover` may use a replica. Raises OwnershipError if another host that
    replies has the guest or if no override is needed, and the errors of the pair's commands.
    """
    with ClusterClient(membership, patience=COMMAND_PATIENCE) as client:
        cluster = client.store
        try:
            state = cluster.read()
            obstacle = state.frozen
        except EtcdError as error:
            state, obstacle = cluster.cached() or ClusterState(), error.problem
        uuid, stored = guest.record.uuid, StoredRecord.of(guest.record)
        if membership.host not in state.hosts and not obstacle:
            raise ClusterError(
                "This host was removed from the cluster. Nothing was changed. Run `checkpointd cluster join`."
            )
        current = None if obstacle or uuid not in state.guests else state.guests[uuid].record
        owns = stored is not None and stored.is_owner and guest.record.copy is Copy.CURRENT
        if stored and owns and stored.record == current and uuid not in state.frozen_guests:
            raise OwnershipError(
                f"This host already owns {guest.quoted}, and etcd is available, so its agent needs no override. "
                "Nothing was changed. Check `checkpointd status`, and that checkpointd.service is running."
            )
        if stored is None and current is None:
            raise ClusterError(
                f"This host has no record of its role for {guest.quoted}, so an override needs etcd. Nothing was "
                f"changed. {obstacle or 'Run `checkpointd cluster rebuild`.'}"
            )
        others = [host for host in state.hosts.values() if host.id != membership.host]
        reports = rpc.fetch_reports(client.rpc, others)
        _require_no_other_copy(guest, state, reports)

        from_replica = failover and guest.is_standby
        command = ownership_commands.failover if from_replica else ownership_commands.standalone
        report = command(run_dir, membership.state_dir, uuid, guest.records.namespace)
        if replied := ", ".join(sorted(state.hosts[host].name for host in reports)):
            report.verified.append(f"the guest has neither an owner nor a replica of its memory on {replied}")
        record = _await_override(guest, membership.host)
        try:
            published = current is not None and _publish(cluster, uuid, current, record)
        except EtcdError:
            published = False
        wake_agent(run_dir)
    report.result = f"This host now owns {guest.quoted}, and its agent runs it. " + (
        "It is protected again once a standby is available"
        if published
        else "etcd does not have this change, so the guest stays unprotected. When etcd is available, run `checkpointd "
        "cluster rebuild`, and keep the other host off until then"
    )
    return report


def _require_no_other_copy(guest: StoredGuest, state: ClusterState, reports: Mapping[HostId, HostReport]) -> None:
    for host, report in reports.items():
        other, name = report.guests.get(guest.record.uuid), state.hosts[host].name
        if other is None or other.stored is None or other.restored:
            continue
        if guest.record.arbiter is ArbiterKind.CLUSTER and other.stored.record.term < guest.record.term:
            continue  # it has not adopted the end of its role yet
        if other.stored.is_owner:
            raise OwnershipError(
                f"{name} owns {guest.quoted}, and its agent replies. Nothing was changed. To move the guest, run "
                f"`checkpointd switchover {guest.quoted}`. If the copy there is unusable, run `checkpointd discard "
                f"{guest.quoted}` there first."
            )
        if other.stored.has_claim or (other.replica and other.replica.state is not ReplicaState.SYNCING):
            raise OwnershipError(
                f"{name} has a replica of {guest.quoted}, and may start it. Nothing was changed. Restore etcd's "
                f"quorum, or run `checkpointd discard {guest.quoted}` there first."
            )


def _await_override(before: StoredGuest, host: HostId) -> TermRecord:
    """Return the record of the override, once it is stored."""
    deadline = time.monotonic() + _STORE_LIMIT
    while (record := before.records.load(before.record.uuid)).term <= before.record.term or (
        record.arbiter is ArbiterKind.CLUSTER and record.cause is not Cause.FORCED
    ):
        if time.monotonic() > deadline:
            raise OwnershipError(f"The override of {before.quoted} was not stored in time. Check `checkpointd status`.")
        time.sleep(_POLL)
    return (
        record.term_record
        if record.arbiter is ArbiterKind.CLUSTER
        else TermRecord(record.term, host, None, Cause.FORCED)
    )


def _publish(cluster: ClusterStore, uuid: str, current: TermRecord, forced: TermRecord) -> bool:
    """Write the override to etcd. Return False if another host has become the owner meanwhile."""
    while True:
        # If possible, in the stored term: adopting a later one would cancel a promotion that is in progress.
        new = forced if forced.term > current.term else replace(forced, term=current.term + OVERRIDE_TERM_STEP)
        found = cluster.compare_and_swap(uuid, current, new, unfreeze=True)
        if found.owner != forced.owner or found.term >= new.term:
            return found.owner == forced.owner
        current = found  # an earlier compare-and-swap of this host's agent was applied
