"""The rules that bring this host's record and etcd's into agreement, and that take a guest out of the cluster."""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import problems, safety
from checkpointd.cluster.machine.rules.standby_loss import remove_standby
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.waits import Decision, Unlimited, Wait
from checkpointd.cluster.reports import DomainState
from checkpointd.ha.schema import Desired
from checkpointd.ha.term import Cause


def publish_override(s: Situation) -> a.Action | None:
    """Write an operator's override to etcd, where the old record would still let the other host take over."""
    if s.in_term.override is None or s.frozen or s.step.obstacle:
        return None
    action = a.CompareAndSwap(s.uuid, s.published, s.in_term.override)
    return action if s.memory.is_due(action, s.now) else None


def adopt(s: Situation) -> Decision:
    """Store etcd's record on this host."""
    stored, record, hosts = s.local.stored, s.record, s.view.cluster.hosts
    if stored is None and s.spec.desired is Desired.UNMANAGED:
        has_ended = record.owner == s.host and s.local.domain is DomainState.ENDED
        return a.CompleteShutdown(s.uuid) if has_ended else None
    if s.frozen:
        return Wait(Unlimited.ARBITER, s.frozen)
    if stored is None and not s.view.quorum:
        return Wait(Unlimited.ARBITER)  # the copy on disk may be from before `unprotect`
    if stored is None and record.owner not in hosts:
        return None  # the owner was replaced. Adopting its record would undo an override that is in progress here
    if record.owner != s.host:
        return a.Adopt(s.uuid, record, hosts.get(record.owner))
    if not safety.may_own(s.local, record):
        return refuse_stale_state(s)
    if stored and stored.has_claim:
        return a.Promote(s.uuid, record)
    return a.Adopt(s.uuid, record, hosts.get(record.standby) if record.standby else None)


def refuse_stale_state(s: Situation) -> Wait:
    return Wait(Unlimited.STALE_STATE, problems.stale_state(s.spec.name, s.record.term))


def unmanage_as_owner(s: Situation) -> a.Action | Wait:
    """Leave the cluster, also with a preserved domain, whose shutdown never completes."""
    if not s.view.quorum:
        return Wait(Unlimited.ARBITER, problems.NO_QUORUM)
    s.memory.choice.chosen = None
    # An earlier compare-and-swap must not name a standby afterwards. And once this host no longer reports the guest,
    # only the record's cause lets a former owner destroy its domain.
    if s.record.standby or s.has_intent or s.record.cause is not Cause.STANDBY:
        return remove_standby(s)
    return a.Unmanage(s.uuid)


def unmanage_as_other_host(s: Situation) -> Decision:
    is_empty = s.local.replica is None and s.local.domain is DomainState.ABSENT
    return a.Unmanage(s.uuid) if s.spec.desired is Desired.UNMANAGED and s.view.quorum and is_empty else None
