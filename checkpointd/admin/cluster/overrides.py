"""Checks an override (admin/ownership_commands.py) against etcd and the other agents, and publishes its term.

If etcd cannot be changed, the guest runs unprotected until an agent has published that term.
"""

from __future__ import annotations

import argparse
import shlex
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.cluster.agent.heartbeat import HEARTBEAT_HELD, LEASE_TTL, is_foreign
from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.liveness import evidence_of_life
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.reports import DomainState, HostReport, ReplicaState
from checkpointd.cluster.store import ClusterStore, read_copy
from checkpointd.cluster.summary import host_name, newest_record
from checkpointd.daemon import host_config
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.states import GuestState
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP, Copy, Ownership
from checkpointd.ha.schema import ClusterState, Desired
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.hypervisor.base import UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import ClusterError, OwnershipError
from checkpointd.util.proc import machine_boot

STORE_TIMEOUT: Final = 25.0  # s for a daemon to store the override; above OVERRIDE_TIMEOUT_NS, at which it expires
_POLL: Final = 0.02  # s
LIVENESS_TIMEOUT: Final = LEASE_TTL + 3.0  # s until a host that was just powered off counts as down on every path
_LIVENESS_POLL: Final = 0.5  # s


def ensure_record(membership: Membership, run_dir: Path, name: str) -> None:
    """If this host has lost its ownership record of the cluster's guest `name`, create a new one from its copy of etcd,
    with the volumes marked as unverified, so that an override can proceed. Raises OwnershipError if the record is
    missing and this host is neither the guest's owner nor its replacement, and StateError and HypervisorError.
    """
    state = read_copy(membership) or ClusterState()
    for uuid, guest in state.guests.items():
        info, record = guest.spec.info, guest.record
        if guest.spec.desired is Desired.UNMANAGED or name not in (uuid, info.name):
            continue
        own = host_config.load(SecondaryOptions, argparse.Namespace())
        hypervisor = choose_hypervisor(own.hypervisor, run_dir, membership.name, UnsafeOptions.of_host(own))
        records = hypervisor.records(membership.state_dir)
        if records.path(uuid).exists():
            continue
        owner = host_name(state, record.owner)
        if record.owner != membership.host and owner != membership.name:
            if any(each.name == name for each in records.records()):
                continue  # a guest of a pair has the same name
            standby = host_name(state, record.standby) if record.standby else membership.name
            other = "a former standby" if standby == membership.name else standby
            raise OwnershipError(
                f"This host has no record of a copy of {info.name}, so it cannot run it. Nothing was changed. Repair "
                f"its owner, {owner}, or run this command on {other}."
            )
        found = start_gate.probe_paths(hypervisor.volume_paths(info))
        records.update(uuid, partial(start_gate.lost_record, name=info.name, found=found))


def is_in_cluster(membership: Membership, record: Ownership) -> bool:
    """Return whether the guest is in the cluster, also if this host's record of it was lost or discarded."""
    known = (read_copy(membership) or ClusterState()).guests.get(record.uuid)
    return record.arbiter is ArbiterKind.CLUSTER or (known is not None and known.spec.desired is not Desired.UNMANAGED)


@dataclass(frozen=True, slots=True)
class CheckedOverride:
    """An override that has passed check(). Once it is stored on this host, publish() writes its term to etcd."""

    etcd: ClusterStore
    records: OwnershipStore
    before: Ownership
    in_etcd: TermRecord | None  # None: etcd is unavailable or frozen, or has no such guest
    verified: list[str]  # as in OverrideReport
    timeout_factor: int

    def publish(self, run_dir: Path) -> str:
        """Wait until the override is stored on this host, and write its term to etcd if possible. Return the text for
        OverrideReport.result. Raises OwnershipError if the override is not stored in time.
        """
        forced, published = TermRecord(self._await_term(), self.etcd.membership.host, None, Cause.FORCED), False
        if self.in_etcd:
            with suppress(EtcdError):
                published = _publish(self.etcd, self.before.uuid, self.in_etcd, forced)
        wake_agent(run_dir)
        return f"This host now owns {shlex.quote(self.before.display_name)}, and its agent runs it. " + (
            "It is protected again once a standby is available"
            if published
            else "It stays unprotected until etcd is available. Start the other host only while this one is up and "
            "reachable, or it may boot a second copy"
        )

    def _await_term(self) -> int:
        deadline = time.monotonic() + STORE_TIMEOUT * self.timeout_factor
        while time.monotonic() < deadline:
            record = self.records.load(self.before.uuid)
            if record.term > self.before.term and record.is_owner and record.cause is Cause.FORCED:
                return record.term
            time.sleep(_POLL)
        raise OwnershipError(
            f"The override of {self.before.display_name} was not stored in time. "
            "This host's volumes or state directory are slow or have failed: see `dmesg`. Then repeat this command."
        )


def check(client: ClusterClient, records: OwnershipStore, record: Ownership) -> CheckedOverride | None:
    """Check with etcd and the other agents that this host may be forced to own a guest. Changes nothing.

    Returns None if no override is needed, because etcd names this host as the owner, and the guest runs or is starting.
    Raises OwnershipError if an override would not help, or if another host that is alive may have the guest; that can
    take LIVENESS_TIMEOUT seconds. Raises ClusterError if this host cannot become the owner.
    """
    deadline = time.monotonic() + LIVENESS_TIMEOUT * client.factor
    while time.monotonic() < deadline:
        with suppress(_HostAliveError):
            return _check(client, records, record)
        time.sleep(_LIVENESS_POLL)
    return _check(client, records, record)


class _HostAliveError(OwnershipError):
    """An override is refused because the guest's other host, or a clone of this one, was recently alive. The check is
    repeated, because that host may just have been powered off.
    """


def _check(client: ClusterClient, records: OwnershipStore, record: Ownership) -> CheckedOverride | None:
    state, obstacle = client.store.probe()
    if state and is_foreign(client.store.heartbeat(), machine_boot()):
        raise _HostAliveError(f"Nothing was changed. {HEARTBEAT_HELD}")
    state = state or replace(client.store.cached() or ClusterState(), heartbeats=())
    obstacle = obstacle or state.frozen
    host, uuid, guest = client.store.membership.host, record.uuid, shlex.quote(record.display_name)
    if host not in state.hosts and not obstacle:
        raise ClusterError(
            "This host was removed from the cluster. Nothing was changed. Run `checkpointd cluster join`."
        )
    in_etcd = None if obstacle or uuid not in state.guests else state.guests[uuid].record
    reports, statuses = client.query(state.hosts.values())
    owns = record.is_owner and record.copy is Copy.CURRENT and record.term_record == in_etcd
    if owns and uuid not in state.frozen_guests and not _keeps_replica(reports.get(host), uuid):
        own = reports[host].guests.get(uuid) if host in reports else None
        is_blocked = any(each.uuid == uuid and each.verdict[0] is GuestState.BLOCKED for each in statuses.get(host, ()))
        is_starting = own is not None and own.problem is None and record.cause is Cause.FORCED
        if is_starting or (own and own.domain is DomainState.RUNNING and not is_blocked):
            return None
        raise OwnershipError(
            f"This host already owns {guest}, and etcd is available, so its agent needs no override. "
            "Nothing was changed. Check `checkpointd status`, and that checkpointd.service is running."
        )
    if record.arbiter is not ArbiterKind.CLUSTER and in_etcd is None:
        raise ClusterError(
            f"This host has no record of its role for {guest}, so an override needs etcd. Nothing was "
            f"changed. {obstacle or 'Run `checkpointd cluster rebuild`.'}"
        )
    others = {each: report for each, report in reports.items() if each != host}
    _require_no_other_copy(record, state, others)
    known = [record.term_record, *([state.guests[uuid].record] if uuid in state.guests else [])]
    newest = newest_record(uuid, max(known, key=lambda each: each.term), reports)
    for peer in (each for each in (newest.owner, newest.standby) if each and each not in (host, *reports)):
        if alive := evidence_of_life(peer, state, reports, statuses):
            name = host_name(state, peer)
            raise _HostAliveError(
                f"{name} is alive: {alive}. It may be running {guest}, and an override would lose the writes there. "
                f"Nothing was changed. Repair the network to {name}, or run `systemctl restart checkpointd` there. To "
                f"abandon its copy, power {name} off and repeat this command."
            )
    replied = ", ".join(sorted(state.hosts[each].name for each in others))
    verified = [f"the guest has neither an owner nor a replica of its memory on {replied}"] if replied else []
    return CheckedOverride(client.store, records, record, in_etcd, verified, client.factor)


def _keeps_replica(owner: HostReport | None, uuid: str) -> bool:
    """Return whether the owner reports `replica-kept`: it waits, possibly forever, for its standby to take over."""
    guest = owner.guests.get(uuid) if owner else None
    return guest is not None and guest.problem is not None and guest.problem.code == "replica-kept"


def _require_no_other_copy(record: Ownership, state: ClusterState, reports: Mapping[HostId, HostReport]) -> None:
    guest = shlex.quote(record.display_name)
    for host, report in reports.items():
        other, name = report.guests.get(record.uuid), state.hosts[host].name
        if other is None or other.stored is None or other.restored:
            continue
        if record.arbiter is ArbiterKind.CLUSTER and other.stored.record.term < record.term:
            continue  # it has not adopted the end of its role yet
        if other.stored.is_owner:
            raise OwnershipError(
                f"{name} owns {guest}, and its agent replies. Nothing was changed. To move the guest, run "
                f"`checkpointd switchover {guest}`. If the copy there is unusable, run `checkpointd discard "
                f"{guest}` there first."
            )
        if other.stored.has_claim or (other.replica and other.replica.state is not ReplicaState.SYNCING):
            raise OwnershipError(
                f"{name} has a replica of {guest}, and may start it. Nothing was changed. Restore etcd's "
                f"quorum, or run `checkpointd discard {guest}` there first."
            )
        is_outdated = not record.is_accepted and record.complete_generation != other.stored.record.generation
        if is_outdated and other.stored.is_standby and other.has_final_disks(other.stored.record):
            raise OwnershipError(
                f"{name} has the last disk writes of {guest}, which may be missing here. Nothing was changed. Run "
                f"`checkpointd start {guest}`, or without etcd, override on {name}. To abandon that copy, run "
                f"`checkpointd discard {guest}` there first."
            )


def _publish(cluster: ClusterStore, uuid: str, current: TermRecord, forced: TermRecord) -> bool:
    """Replace a guest's record `current` in etcd with an override's record `forced`, whose term is raised if necessary.
    Return False if another host has become the owner meanwhile.
    """
    while True:
        # If possible, in the stored term: adopting a later one would cancel a promotion that is in progress.
        new = forced if forced.term > current.term else replace(forced, term=current.term + OVERRIDE_TERM_STEP)
        found = cluster.compare_and_swap(uuid, current, new, unfreeze=True)
        if found.owner != forced.owner or found.term >= new.term:
            return found.owner == forced.owner
        current = found  # an earlier compare-and-swap of this host's agent was applied
