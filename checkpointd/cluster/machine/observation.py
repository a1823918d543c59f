"""Updates a guest's timers and memory from its situation. Pure.

That happens at the start of every step, so no timer depends on which rule decides.
"""

from __future__ import annotations

from checkpointd.cluster.machine import limits
from checkpointd.cluster.machine.copies import Storage
from checkpointd.cluster.machine.phases import Phase
from checkpointd.cluster.machine.restart_policy import RestartPolicy
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.waits import Timer
from checkpointd.cluster.reports import UP_TO_DATE, DomainState, EngineState, ReplicaState
from checkpointd.ha.schema import Desired
from checkpointd.ha.term import HostId

_BEFORE_FIRST_RUN = (Phase.RESTORED, Phase.PROMOTING, Phase.STARTING)


def observe(s: Situation) -> None:
    memory, is_owner = s.memory, s.phase is not Phase.ADOPTING and s.record.owner == s.host
    memory.attempts.observe(s.local, s.now)
    if s.local.stored:
        memory.choice.observe(s.view, s.uuid, s.local.stored.record, s.now)
    if is_owner:
        _remember_as_owner(s)
    elif s.phase is not Phase.ADOPTING:
        _remember_as_other_host(s)
    if s.obstacle or not s.peer.is_reachable:
        s.timers.pause_policies()
    _time_this_host(s)
    if is_owner:
        _time_engine(s)
        _time_requests(s)
    if is_owner and s.record.standby and not _is_replicating(s):
        _time_takeover(s)
    elif s.phase in (Phase.WITHOUT_REPLICA, Phase.PROMOTING):
        _time_other_owner(s)
    elif s.phase is Phase.STANDBY and s.here.replica is ReplicaState.UNRESPONSIVE:  # it may have no replica
        s.timers.pause(Timer.PEER_UNRESPONSIVE, Timer.PEER_UNFIT, Timer.PEER_STORAGE)


def has_lost_device_model(s: Situation) -> bool:
    """Return whether the guest's domain has lost its device model, and has not been handed over yet."""
    local, engine = s.local, s.local.engine
    if local.domain is DomainState.ABSENT or s.here.engine is EngineState.HANDED_OVER:
        return False
    return local.device_model_lost or (engine is not None and engine.fitness.device_model.failed)


def is_replicated_from_elsewhere(s: Situation) -> bool:
    """Return whether the standby still receives heartbeats for the guest, although this host has rebooted since the
    term began. If that lasts, another machine with this host's identity runs the guest.
    """
    replica = s.peer.report.replica if s.record.standby and not s.local.permitted else None
    return replica is not None and replica.term == s.record.term and replica.peer_connected


def cannot_resume_yet(s: Situation) -> bool:
    """Return whether the former owner is not known to be able to resume the guest. A claim without memory may be due to
    its storage, so its agent's test is then awaited, which follows the engine's exit.
    """
    return s.peer.cannot_resume or (bool(s.local.pending_boots) and s.peer.engine is not None)


def is_candidate(s: Situation, host: HostId) -> bool:
    return any(each.id == host for each in s.step.placement.candidates(s.uuid))


def _remember_as_owner(s: Situation) -> None:
    if engine := s.local.responsive_engine:
        s.in_term.unfit = engine.unfit or s.here.storage.is_suspect
    if s.phase not in _BEFORE_FIRST_RUN:
        s.memory.restarts.observe(s.local.domain, s.local.end, s.now)


def _remember_as_other_host(s: Situation) -> None:
    s.memory.restarts, s.memory.boot_failure = RestartPolicy(), None
    owner = s.view.peers.get(s.record.owner)
    if owner and owner.powering_off and s.record.standby == s.host:
        s.memory.poweroff_until = s.now + limits.SHUTDOWN_LIMIT


def _time_this_host(s: Situation) -> None:
    timers, local, in_outage = s.timers, s.local, s.obstacle is not None
    timers.update(Timer.PHASE, s.phase, paused=in_outage and s.phase is not Phase.ENDING)  # StopEngine needs no etcd
    # The agent's test pauses for each attempt to start the guest, and the timer must not.
    timers.update(Timer.STORAGE, local.never_ran and not s.here.storage.passes_test)
    timers.update(Timer.BOOT_FAILS, bool(s.in_term.boot_problem and not s.spec.change), paused=in_outage)
    hangs, has_role = s.here.replica is ReplicaState.UNRESPONSIVE, s.host in (s.published.owner, s.published.standby)
    is_awaited = has_role and local.domain is not DomainState.RUNNING and s.spec.desired is Desired.RUNNING
    timers.update(Timer.SECONDARY, hangs and is_awaited)
    if hangs:
        timers.pause(Timer.ATTEMPT)
    else:
        timers.update(Timer.ATTEMPT, s.here.replica is ReplicaState.PROMOTING)


def _time_engine(s: Situation) -> None:
    timers, engine, in_outage = s.timers, s.here.engine, s.obstacle is not None
    timers.update(Timer.ENGINE_HUNG, engine is EngineState.UNRESPONSIVE)
    if engine is EngineState.UNRESPONSIVE or (engine is EngineState.SYNCING and s.peer.is_unresponsive):
        timers.pause(Timer.ENGINE)
    elif engine is EngineState.HANDED_OVER or (engine is EngineState.SYNCING and s.peer.replica is None):
        timers.update(Timer.ENGINE, engine, paused=in_outage)
    elif engine is None and s.local.domain not in (DomainState.ABSENT, DomainState.ENDED):
        timers.update(Timer.ENGINE, "absent", paused=in_outage)


def _time_requests(s: Situation) -> None:
    target, engine, in_outage = s.spec.move_to, s.local.engine, s.obstacle is not None
    was_asked = s.now <= s.in_term.next_shutdown_request
    s.timers.update(Timer.SHUTDOWN, s.spec.shutdown is not None, paused=in_outage or not was_asked)
    is_next = s.is_shutting_down or (target is not None and target == s.record.standby)
    if in_outage or s.memory.switching:
        s.timers.pause(Timer.MOVE_BLOCKED)
    elif is_next and engine and engine.memory_obstacle:
        s.timers.update(Timer.MOVE_BLOCKED, "memory")
    elif target and not is_candidate(s, target):
        s.timers.update(Timer.MOVE_BLOCKED, target)


def _is_replicating(s: Situation) -> bool:
    """Return whether the owner's standby has no reason to take the guest over."""
    if has_lost_device_model(s):
        return False
    is_syncing = s.here.engine is EngineState.SYNCING and s.here.has_domain and not s.here.storage.is_suspect
    return is_syncing or s.here.engine in UP_TO_DATE or is_replicated_from_elsewhere(s)


def _time_takeover(s: Situation) -> None:
    """Time an owner's wait for its standby. The time in which it keeps that host's copy in any case does not count."""
    timers, standby = s.timers, s.peer
    may_have_copy = standby.is_unresponsive or standby.may_have_replica or standby.report.up_to_date
    is_kept = may_have_copy and s.here.storage is Storage.STALLED and s.spec.desired is Desired.RUNNING
    is_paused = is_kept or s.obstacle is not None
    timers.update(Timer.TAKEOVER, s.record.standby, paused=is_paused)
    timers.update(Timer.PEER_UNRESPONSIVE, standby.is_unresponsive, paused=s.obstacle is not None)
    if standby.is_unresponsive:
        timers.pause(Timer.PEER_UNFIT, Timer.PEER_IDLE)
    else:
        may_boot = standby.report.up_to_date and not standby.may_have_replica
        timers.update(Timer.PEER_UNFIT, standby.cannot_take_over, paused=is_paused)
        timers.update(Timer.PEER_IDLE, may_boot, paused=is_paused or standby.cannot_take_over)


def _time_other_owner(s: Situation) -> None:
    """Time a standby's wait for its owner, or a new owner's wait for the former one."""
    timers, peer, in_outage = s.timers, s.peer, s.obstacle is not None
    timers.update(Timer.PEER_UNRESPONSIVE, not peer.is_reachable, paused=in_outage)
    if not peer.is_reachable:
        timers.pause(Timer.PEER_UNFIT, Timer.PEER_STORAGE)
        return
    is_blocked = peer.report.output_blocked and peer.engine in (None, EngineState.UNRESPONSIVE)
    timers.update(
        Timer.PEER_UNFIT, cannot_resume_yet(s) if s.phase is Phase.PROMOTING else is_blocked, paused=in_outage
    )
    timers.update(Timer.PEER_STORAGE, peer.storage.is_suspect, paused=in_outage)
