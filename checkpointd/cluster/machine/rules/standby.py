"""The rules of the standby, and of a former owner."""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import limits, safety
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.timers import Backoff
from checkpointd.cluster.machine.waits import Decision, Timer, Unlimited, Wait
from checkpointd.cluster.reports import DomainState, ReplicaState
from checkpointd.ha.schema import Desired
from checkpointd.ha.term import Cause


def kill_hung_secondary(s: Situation) -> a.Action | None:
    """Kill a secondary for which a failover may have waited for FAILOVER_LIMIT. Only a secondary can complete or cancel
    a failover, and the next one does so from the disks.
    """
    if s.wait(Timer.SECONDARY, limits.FAILOVER_LIMIT):
        return None
    s.timers.reset(Timer.SECONDARY)  # the next process does not respond at once either
    return a.KillSecondary(s.uuid)


def drop_old_replica(s: Situation) -> a.Action | None:
    """Drop a replica that the secondary here still has from an earlier term."""
    replica = s.local.replica
    return a.DropReplica(s.uuid, s.record.term) if replica and 0 < replica.term < s.record.term else None


def claim(s: Situation) -> Decision:
    """Claim the guest when the secondary has lost the owner."""
    replica = s.local.replica
    is_lost = replica is not None and (replica.state, replica.term) == (ReplicaState.PEER_LOST, s.record.term)
    if not is_lost or s.spec.desired is not Desired.RUNNING:
        return None
    # Without quorum a claim would turn a short network fault into an outage until etcd is back.
    return s.wait_for_arbiter() or s.wait_until(s.step.grace_end) or a.Claim(s.uuid, s.record.term)


def claim_without_memory(s: Situation) -> Decision:
    """Claim the guest in order to boot it, if the disks here have every confirmed write and the owner cannot run it."""
    if not s.local.up_to_date or s.spec.desired is not Desired.RUNNING or s.is_shutting_down:
        return None
    if wait := s.wait_for_arbiter() or _await_owner(s):
        return wait
    if not s.view.local.secondary_ready:  # a won claim needs it
        return Wait(Unlimited.NO_EVIDENCE)
    position = s.peer.report.position
    required = position.number if position and position.term == s.record.term else 0
    return a.ClaimWithoutMemory(s.uuid, s.record.term, s.spec, required if s.peer.is_reachable else None)


def _await_owner(s: Situation) -> Wait | None:
    """Wait until the owner is unreachable, has lost the guest or its storage, cannot replace an engine that has failed,
    or has shut the guest down for a move.
    """
    if not s.peer.is_reachable:
        # Only the owner can detect a rollback of this host. With etcd, it normally boots the guest after PEER_GRACE.
        has_etcd = s.record.owner in s.view.cluster.heartbeats
        return s.wait(Timer.PEER_UNRESPONSIVE, limits.PROCESS_LIMIT if has_etcd else limits.PEER_GRACE)
    if s.peer.report.has_lost_guest or _has_shut_down_to_move(s):
        return None
    return s.wait(Timer.PEER_STORAGE, limits.STORAGE_LIMIT) and s.wait(Timer.PEER_UNFIT, limits.PROCESS_LIMIT)


def _has_shut_down_to_move(s: Situation) -> bool:
    """Return whether the guest is to move here by a reboot, and its owner reports that it has ended there."""
    has_ended = s.peer.has_adopted and s.peer.report.domain is DomainState.ABSENT and s.peer.engine is None
    return s.spec.moves_by_reboot and s.spec.move_to == s.host and has_ended


def complete_claim(s: Situation) -> a.Action | Wait:
    """Send a stored claim to etcd. It blocks the owner, so it is always completed, even without the replica."""
    if s.here.replica in (ReplicaState.CLAIMING, ReplicaState.UNRESPONSIVE):
        return Wait(Unlimited.NO_EVIDENCE)  # the owner's wait is limited, and so is that for a hung secondary
    # Such a status was read before the claim, so it does not show whether that has followed a handover.
    if s.here.replica is ReplicaState.STANDBY and (wait := s.wait(Timer.PHASE, limits.PEER_GRACE)):
        return wait
    is_planned = (s.local.replica is not None and s.local.replica.handover) or _has_shut_down_to_move(s)
    return s.next_term(s.host, None, Cause.SWITCHOVER if is_planned else Cause.FAILOVER)


def end_old_domain(s: Situation) -> a.Action | None:
    """Stop the engine and pause the domain that remain here from an earlier term. Destroy the domain once the new owner
    has run the guest, and so can no longer relinquish it, or has stopped it.
    """
    local, memory = s.local, s.memory
    if local.engine:
        return a.StopEngine(s.uuid)
    if local.domain is DomainState.UNKNOWN:
        return None
    if local.domain is DomainState.ABSENT:  # the guest has moved
        memory.switching, memory.move_failure, memory.switchover = False, None, Backoff()
        return None
    if local.stored and safety.has_run_on_owner(s.view, s.uuid, local.stored):
        may_stand_by = s.record.standby in (None, s.host) and s.spec.desired is Desired.RUNNING
        stays_up = s.step.member is not None and not s.is_shutting_down
        return a.DestroyGuest(s.uuid, retain_memory=may_stand_by and stays_up)
    return a.PauseGuest(s.uuid) if local.domain is DomainState.RUNNING and not local.held else None


def keep_old_domain(s: Situation) -> Wait | None:
    return Wait(Unlimited.FORMER_OWNER) if s.here.has_domain else None
