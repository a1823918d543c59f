"""The commands `failover`, `standalone` and `discard`.

Each goes to the daemon that has the guest. If there is none, checkpointd.admin.ownership_overrides changes the guest's
records.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons, ownership_overrides
from checkpointd.admin.cluster import overrides as cluster_overrides
from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.admin.ownership_overrides import OverrideReport, StoredGuest
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import COMMAND_PATIENCE
from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.states import PrimaryState
from checkpointd.daemon.status import PrimaryStatus, ReplicaStatus
from checkpointd.daemon.units import SECOND
from checkpointd.ha import consent, requests, start_gate
from checkpointd.ha.ownership import Copy, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError
from checkpointd.util.later_effects import continuing

_UNPUBLISHED: Final = (
    "If this host still stores the override, it continues, and the guest runs here. Keep the other host off, and check "
    "`checkpointd status`."
)


def force(run_dir: Path, state_dir: Path, name: str, namespace: str | None, *, use_replica: bool) -> OverrideReport:
    """Make this host the guest's owner without its arbiter's proof: `failover --force` if `use_replica`, otherwise
    `standalone --force`. In a cluster, etcd and the other agents are checked first, and the new term is written to etcd
    afterwards. Raises a CheckpointdError.
    """
    with ExitStack() as stack:
        checked = None
        membership = Membership.load(state_dir)
        if membership and (guest := _cluster_guest(membership, run_dir, name, namespace)):
            client = stack.enter_context(ClusterClient(membership, patience=COMMAND_PATIENCE))
            checked = cluster_overrides.check(client, guest.records, guest.record)
            if checked is None:
                return OverrideReport(f"This host already owns {guest.quoted}, and needs no override", changed=False)
            name, namespace = guest.record.uuid, guest.records.namespace
            use_replica &= guest.is_replica  # the best remaining copy may be a former owner's
        if use_replica:
            report = failover(run_dir, state_dir, name, namespace)
        else:  # an earlier override may be missing from etcd
            report = standalone(run_dir, state_dir, name, namespace, new_term=bool(checked and checked.in_etcd))
        if checked and report.changed:
            report.verified += checked.verified
            with continuing(_UNPUBLISHED):
                report.result = checked.publish(run_dir)
    return report


def _cluster_guest(membership: Membership, run_dir: Path, name: str, namespace: str | None) -> StoredGuest | None:
    """Return this host's ownership record of the guest `name`, recreating a lost one; None for a guest of a pair."""
    cluster_overrides.ensure_record(membership, run_dir, name)
    guest = ownership_overrides.find(
        membership.state_dir, name, namespace, lambda each: each.record.arbiter is ArbiterKind.CLUSTER
    )
    return guest if cluster_overrides.is_in_cluster(membership, guest.record) else None


def failover(run_dir: Path, state_dir: Path, name: str, namespace: str | None) -> OverrideReport:
    """Execute `failover --force`: resume the guest `name` from this host's replica, without a fence. If the replica has
    no memory, make this host the owner of its disks, so that the guest can boot from them.
    """
    secondary, replica = daemons.find(run_dir, ReplicaStatus, name) or (None, None)
    if secondary and replica and replica.can_force:
        return _resume_replica(secondary, replica)
    guest = ownership_overrides.find(
        state_dir, replica.uuid if replica else name, namespace, lambda guest: guest.is_replica
    )
    record = guest.record
    if not guest.is_replica and record.is_owner and record.copy is Copy.CURRENT:
        runs = record.promoted and record.failover is None and guest.running(run_dir) is not None
        if runs or (record.cause is Cause.FORCED and not record.promoted):
            return OverrideReport(f"This host has already taken {guest.quoted} over", changed=False)
    if replica and not guest.is_replica and guest.record.promoted and not replica.inactive:
        raise OwnershipError(
            f"{guest.quoted} has already failed over to this host (state {replica.state}). Nothing was changed. If "
            "the guest is not running, `checkpointd status` shows why."
        )
    if not guest.is_replica:
        raise OwnershipError(
            f"This host has no replica of {guest.quoted}. Nothing was changed. To start the guest from its disks on "
            f"this host, run `checkpointd standalone {guest.quoted} --force`."
            + (f" To use the replica, run this command on {record.peer.host}." if record.peer else "")
        )
    if secondary:
        reason = "an operator is starting the guest from its disks"
        send_command(secondary, requests.Evict(guest=guest.record.uuid, reason=reason, replica=False))
    return ownership_overrides.promote_disks(guest, run_dir)


def _resume_replica(secondary: DaemonEntry, replica: ReplicaStatus) -> OverrideReport:
    now = time.time()
    send_command(secondary, requests.Failover(guest=replica.uuid))
    acked = None if replica.epoch_age_ns is None else now - replica.epoch_age_ns / SECOND
    data = f"memory and disks of epoch {replica.committed_epoch}, {ownership_overrides.age(acked)}"
    if replica.copy_to_promote == "secondary-vm":
        data = f"memory and disks of the secondary VM, which has run from epoch {replica.committed_epoch}"
    elif replica.copy_to_promote == "disks" and replica.secondary_vm and replica.secondary_vm.lost:
        data = "the disks of the secondary VM, with all its writes. That VM has ended, so the guest boots"
    elif replica.copy_to_promote == "disks":
        data = (
            f"the disks of epoch {replica.committed_epoch}, {ownership_overrides.age(acked)}. The guest was mirrored, "
            "so it REBOOTS: its memory and its connections are lost"
        )
    elif replica.secondary_vm and replica.secondary_vm.lost:
        data += (
            ". The secondary VM has ended, so all later changes are LOST, including those that the guest has confirmed "
            "to its clients"
        )
    report = OverrideReport(
        f"{replica.name} is starting on this host. `checkpointd status` shows when it is running",
        data,
        [f"no heartbeat has arrived from {replica.peer} for {(replica.last_heartbeat_age_ns or 0) // SECOND} s"],
        [ownership_overrides.peer_is_off(replica.peer or "")],
    )
    if replica.suspect:
        report.unverified.append(f"that the replica is correct: {replica.suspect.message.removesuffix('.')}")
    return report


def standalone(
    run_dir: Path, state_dir: Path, name: str, namespace: str | None, *, new_term: bool = False
) -> OverrideReport:
    """Let a running guest continue without its secondary, or else let a stopped one boot on this host. With `new_term`,
    a new term begins even if an earlier override is still in effect.
    """
    if found := daemons.find(run_dir, PrimaryStatus, name):
        if not new_term and _continues_alone(*found):
            return OverrideReport(f"{found[1].name} already continues without its secondary", changed=False)
        return _continue_primary(*found)
    guest = ownership_overrides.find(state_dir, name, namespace, lambda guest: not guest.is_replica)
    secondary = daemons.find(run_dir, ReplicaStatus, guest.record.uuid)
    if guest.is_replica and secondary and not secondary[1].inactive:
        raise OwnershipError(
            f"This host is the secondary of {guest.quoted}. Nothing was changed. To start the guest from the replica, "
            f"run `checkpointd failover {guest.quoted} --force`."
        )
    return ownership_overrides.standalone(guest, run_dir, new_term=new_term)


def _continues_alone(primary: DaemonEntry, status: PrimaryStatus) -> bool:
    """Return whether a primary is in the term of an override, and has had no secondary since."""
    records = (store.load(status.uuid) for store in OwnershipStore.all_in(Path(primary.state_dir)))
    return not (status.can_force or status.peer_connected) and any(
        each.is_owner and each.cause is Cause.FORCED and each.term == status.term and not each.replicated
        for each in records
    )


def _continue_primary(primary: DaemonEntry, status: PrimaryStatus) -> OverrideReport:
    if not status.can_force:
        raise OwnershipError(
            f"The primary of {status.name} is not waiting for a lost secondary (state {status.state}). Nothing was "
            "changed. To end the protection, stop the primary."
        )
    idle_ns = send_command(primary, requests.Standalone(guest=status.uuid))
    period = f"for {idle_ns // SECOND} s" if idle_ns else "since this primary was started"
    report = OverrideReport(
        f"{status.name} continues here, unprotected until a secondary is reachable again",
        "that of the running guest",
        [f"no message has arrived from the secondary at {status.peer} {period}"],
        [ownership_overrides.peer_is_off(status.peer or "")],
    )
    if status.state is PrimaryState.HANDED_OVER:
        report.unverified.append(ownership_overrides.NOT_RUN_SINCE_HANDOVER)
    return report


@dataclass(frozen=True, slots=True)
class DiscardPlan:
    """What `discard` would do, for the operator to confirm."""

    guest: StoredGuest
    losses: list[str]
    secondary: DaemonEntry | None  # the daemon that must evict the guest first
    shown: list[VolumeRecord]  # the data that `losses` describes, except a replica that the secondary still writes

    @property
    def may_be_only_copy(self) -> bool:
        return self.guest.record.copy is Copy.CURRENT and not self.guest.record.conflict

    def execute(self) -> bool:
        """Discard this host's copy of the guest, and return whether anything has changed. Raises OwnershipError if a
        volume has changed since the plan was made.
        """
        for volume in self.shown:  # first, because an eviction cannot be undone
            if not consent.is_valid(volume):
                raise OwnershipError(f"{volume.path} has just changed. Nothing was discarded. Check it, and retry.")
            start_gate.require_unused(Path(volume.path))
        if self.secondary:
            reason = "an operator has discarded it"
            send_command(self.secondary, requests.Evict(guest=self.guest.record.uuid, reason=reason, replica=True))
        return ownership_overrides.discard(self.guest)


def plan_discard(run_dir: Path, state_dir: Path, name: str, namespace: str | None) -> DiscardPlan:
    """Return what `discard` would do with this host's copy of a guest. Raises OwnershipError if it runs here."""
    # No copy is preferred: on a machine that has both roles, the operator must specify the one to discard.
    guest = ownership_overrides.find(state_dir, name, namespace, lambda guest: False)
    if running := guest.running(run_dir):
        raise OwnershipError(
            f"{guest.quoted} is running on this host as domain {running[1].domid}. Nothing was discarded. Shut it "
            "down or destroy it first."
        )
    if guest.record.awaits_etcd:
        raise OwnershipError(
            f"A failover of {guest.quoted} to this host is in progress, and may still succeed. Nothing was discarded. "
            "Retry when `checkpointd status` shows its result."
        )
    losses = ownership_overrides.losses(guest)
    shown = list(filter(consent.is_valid, ownership_overrides.consents(guest.record)))
    secondary, replica = daemons.find(run_dir, ReplicaStatus, guest.record.uuid) or (None, None)
    # The secondary may use another namespace than this record.
    if replica is None or replica.host_dir != str(guest.records.host_dir.absolute()):
        return DiscardPlan(guest, losses, None, shown)
    if guest.record.has_replica and replica.committed_epoch is not None:
        losses.append(f"the replica of its memory, epoch {replica.committed_epoch}")
    shown = [each for each in shown if each.path not in guest.record.replicas.values()]
    return DiscardPlan(guest, losses, secondary, shown)
