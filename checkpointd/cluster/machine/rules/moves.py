"""The rules by which the owner of a running guest chooses a standby, moves the guest, and keeps its spec current.
standby_choice.py decides which host becomes the standby.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, limits, problems
from checkpointd.cluster.machine.observation import is_candidate
from checkpointd.cluster.machine.rules.standby_loss import remove_standby
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.standby_choice import SetStandby
from checkpointd.cluster.machine.waits import Decision, Timer, Unlimited, Wait
from checkpointd.cluster.reports import (
    REPLICATING,
    UP_TO_DATE,
    DomainState,
    EngineReport,
    EngineState,
    LearnerState,
    ReplicaState,
)
from checkpointd.ha.schema import Desired, Host, Shutdown
from checkpointd.ha.term import Cause, HostId

_SWITCHING: Final = (EngineState.HANDED_OVER, EngineState.UNRESPONSIVE)


def update_spec(s: Situation) -> a.Action | None:
    """Make the spec describe the domain that runs here, and clear a request that has completed or failed."""
    local, spec = s.local, s.spec
    if not s.record.is_stopped:  # a stopped guest may return before its next boot
        spec = lifecycle.on_owner(spec, s.host)
    _observe_switchover(s)
    if spec.move_to and (spec.move_to == s.host or s.memory.move_failure or s.record.cause is Cause.FAILOVER):
        spec = replace(spec, move_to=None)
    if local.domain is DomainState.RUNNING:
        spec = lifecycle.running(spec, local.info, has_standby=s.record.standby is not None)
        spec = lifecycle.with_origin(spec, s.host, s.view.cluster.hosts)
    return a.UpdateSpec(s.uuid, s.spec, spec) if spec != s.spec and s.view.quorum else None


def _observe_switchover(s: Situation) -> None:
    """Record the failure of a switchover that was requested or has begun."""
    local, memory, target = s.local, s.memory, s.spec.move_to
    if target and local.domain is DomainState.PAUSED and not (local.held or memory.switching):
        memory.move_failure = problems.NOT_RUNNING
    if memory.switching and s.here.engine not in _SWITCHING:
        memory.move_failure = memory.move_failure or problems.NOT_TAKEN_OVER
    if memory.move_failure and (memory.switching or target):
        memory.switching = False
        memory.switchover.fail(s.now, problems.switchover_failed(memory.move_failure))
    if target is None:
        memory.move_failure = None


def place(s: Situation) -> Decision:
    """Choose or replace the standby, or switch over to it."""
    memory, target = s.memory, s.spec.move_to
    standby = s.view.cluster.hosts.get(s.record.standby or "")
    if memory.switching or s.obstacle or s.local.domain is not DomainState.RUNNING:
        return _postpone_placement(s, standby)
    if target and is_unavailable(s, target):
        cause = s.local.engine.memory_obstacle if s.local.engine and target == s.record.standby else None
        memory.move_failure = cause or problems.target_unavailable(s.name_of(target))
        return update_spec(s)
    choice = s.choice
    decision = choice.decide() or (_switch_over(s, standby) if standby else None) or choice.release()
    memory.problem = choice.problem or memory.problem
    if not isinstance(decision, SetStandby):
        return decision
    return s.next_term(s.host, decision.host, Cause.STANDBY) if decision.host else remove_standby(s)


def _postpone_placement(s: Situation, standby: Host | None) -> Wait | None:
    # An outage of etcd affects every host, so it is no fault of the standby.
    s.memory.choice.replacement.observe(s.record, None, s.now, protected=False, paused=s.obstacle is not None)
    if s.memory.switching or (standby and not (standby.drain or s.spec.move_to or s.drain)):
        return None
    return Wait(Unlimited.OPERATOR, problems.PAUSED) if s.local.domain is DomainState.PAUSED else s.wait_for_arbiter()


def is_unavailable(s: Situation, target: HostId) -> bool:
    """Return whether the requested move to `target` has failed, because that host cannot receive the guest."""
    if target == s.record.standby and _cannot_replicate_memory(s):
        return True  # otherwise the move would return the guest to this standby after each replacement
    return not (s.obstacle or is_candidate(s, target) or s.wait(Timer.MOVE_BLOCKED, limits.PEER_GRACE))


def _cannot_replicate_memory(s: Situation) -> bool:
    """Return whether the standby is too slow for the guest, or an obstacle on either host keeps it mirrored."""
    engine = s.local.engine
    if engine is None:
        return False
    return engine.backs_off or (
        engine.memory_obstacle is not None and not s.wait(Timer.MOVE_BLOCKED, limits.PEER_GRACE)
    )


def _switch_over(s: Situation, standby: Host) -> a.Action | None:
    """Move the guest to its standby, on request, for a drain, or to renew its device model."""
    engine, target, is_due = s.local.engine, s.spec.move_to, _is_move_due(s, standby)
    renews = not (is_due or target or standby.drain) and _may_renew_device_model(s)
    if not (is_due or renews) or engine is None or engine.state not in UP_TO_DATE:
        return None
    if s.peer.replica is not ReplicaState.STANDBY:  # only its agent can claim; it commits the first epoch after the ack
        if not (s.peer.is_reachable or target):
            s.memory.problem = problems.drain_blocked(None)
        return None
    if target != standby.id and engine.is_at_level:
        if s.is_before(s.memory.switchover.until):
            return None
        if (action := s.choice.request_turn()) or not s.choice.has_turn:
            return action
    return _hand_over(s, standby, engine, renews=renews)


def _hand_over(s: Situation, standby: Host, engine: EngineReport, *, renews: bool) -> a.Action | None:
    """Hand the guest over once it is protected. If it cannot be, shut it down, so that the standby boots it."""
    if engine.state is EngineState.PROTECTED:
        return a.StartSwitchover(s.uuid, renews_device_model=renews, urgent=s.is_shutting_down)
    reboots = lifecycle.reboot_reason(s.spec, engine, s.view.peers[standby.id]) is not None
    # No command has named this reboot, but the guest would otherwise go down with the host.
    if reboots or (s.is_shutting_down and _cannot_replicate_memory(s)):
        return a.UpdateSpec(s.uuid, s.spec, replace(s.spec, shutdown=Shutdown.RESTART, move_to=standby.id))
    return None


def _is_move_due(s: Situation, standby: Host) -> bool:
    """Return whether a request or a drain asks for the guest to move to its present standby."""
    if s.is_shutting_down:  # any host that stays up is better than this one
        return not standby.is_shutting_down
    target = s.spec.move_to
    return not standby.drain and (target == standby.id or (target is None and s.drain is not None))


def _may_renew_device_model(s: Situation) -> bool:
    """Return whether to switch over in order to replace a device model whose memory has grown. That is not urgent, so
    it is done only while both hosts report the guest as protected.
    """
    engine = s.local.engine
    if engine is None or not engine.device_model_needs_renewal or engine.state is not EngineState.PROTECTED:
        return False
    return s.local.is_protecting and s.peer.report.is_protecting


def reload_engine(s: Situation) -> a.Action | None:
    """Reload an engine that is replicating with other options than it should have."""
    engine = s.local.engine
    if engine is None or engine.state not in REPLICATING or not s.view.quorum:
        return None
    options = {**s.spec.options, "mode": "remus"} if _needs_memory_to_move(s, engine) else s.spec.options
    return a.ReloadEngine(s.uuid, options) if engine.term == s.record.term and engine.options != options else None


def _needs_memory_to_move(s: Situation, engine: EngineReport) -> bool:
    """Return whether to replicate the memory of a guest in --mode disks, because its switchover is next. The engine
    could do that within StartSwitchover, but the agent could then neither cancel it nor shut the guest down.
    """
    spec, standby = s.spec, s.view.cluster.hosts.get(s.record.standby or "")
    is_raised = engine.options.get("mode") != spec.options.get("mode")
    if standby is None or not (engine.mode == "disks" or is_raised):
        return False
    is_next = spec.move_to == standby.id or spec.move_term == s.record.term or s.is_shutting_down
    is_live = not lifecycle.reboot_reason(spec, engine, s.view.peers.get(standby.id))
    return is_next and is_live and _is_move_due(s, standby) and not (spec.shutdown or s.powering_off)


def has_obsolete_learner(s: Situation) -> bool:
    """Return whether to stop copying the disks to the learner, because the copy has failed or is no longer wanted. A
    failed copy is also recorded as a failure of that host.
    """
    learner, spec = s.local.learner, s.spec
    if learner is None:
        return False
    if (learner.host, learner.term) != (spec.learner, s.published.term) or spec.desired is Desired.UNMANAGED:
        return True
    if s.step.is_removed(learner.host):
        return True
    if learner.state is LearnerState.FAILED and not s.in_term.learner_failed:
        s.in_term.learner_failed, name = True, s.name_of(learner.host)
        why = problems.standby_refused(name, learner.problem or problems.standby_lost(name))
        s.memory.host_failed(spec, learner.host, s.now, why)
    return learner.state is LearnerState.FAILED
