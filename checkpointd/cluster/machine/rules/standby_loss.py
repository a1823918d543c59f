"""The rules by which the owner continues without its standby, or first lets that take the guest over."""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import limits, problems
from checkpointd.cluster.machine.copies import Storage
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.timers import BACKOFF_FIRST
from checkpointd.cluster.machine.waits import Timer, Unlimited, Wait
from checkpointd.cluster.reports import DomainState
from checkpointd.ha.schema import Desired
from checkpointd.ha.term import Cause, HostId
from checkpointd.util.problem import Problem


def await_takeover(s: Situation, problem: Problem | None) -> Wait | None:
    """Wait while the standby may take over: it has a replica, or has current disks after a crash of this host.

    FAILOVER_LIMIT is the deadline of the whole wait. A standby that is unresponsive, unfit or idle only shortens it.
    """
    if not s.has_standby:
        return None
    if wait := s.wait_for_arbiter():  # the standby could not have claimed the guest
        return wait
    standby = s.peer
    if standby.is_unresponsive:
        timer, limit = Timer.PEER_UNRESPONSIVE, limits.PEER_GRACE
    elif not (standby.may_have_replica or (standby.report.up_to_date and s.local.has_lost_guest)):
        return None
    elif standby.cannot_take_over:  # this includes a host that is still starting
        timer, limit = Timer.PEER_UNFIT, limits.PROCESS_LIMIT
    else:
        timer, limit = Timer.PEER_IDLE, limits.PEER_GRACE
    return s.wait(Timer.TAKEOVER, limits.FAILOVER_LIMIT) and s.wait(timer, limit, problem)


def keep_better_copy(s: Situation) -> Wait | None:
    """Wait while the standby may have the only sound copy of a guest that is to run, because this host's storage is
    suspect. A new term would outdate that copy.
    """
    if not (s.has_standby and s.here.storage.is_suspect and s.spec.desired is Desired.RUNNING):
        return None
    standby, kept = s.peer, Wait(Unlimited.SOUND_COPY, problems.REPLICA_KEPT)
    if not standby.is_reachable or standby.may_have_replica:
        return kept
    if not standby.report.up_to_date:  # the report may be older than the first epoch
        return s.wait(Timer.TAKEOVER, limits.PEER_GRACE, kept.problem) if s.local.output_blocked else None
    # The guest runs, and the standby has only its disks.
    if s.here.storage is Storage.DAMAGED and s.local.responsive_engine:
        timer = Timer.PEER_UNFIT if standby.cannot_take_over else Timer.PEER_IDLE
        return s.wait(timer, limits.FAILOVER_LIMIT, kept.problem)
    return kept


def remove_standby(s: Situation, cause: Cause = Cause.STANDBY) -> a.Action | Wait:
    """Return the next action towards a term without a standby, in which the output is unblocked."""
    return keep_better_copy(s) or s.next_term(s.host, None, cause)


def drop_standby(
    s: Situation, standby: HostId, problem: Problem | None = None, first: int = BACKOFF_FIRST
) -> a.Action | Wait:
    """Remove a standby that has failed, and back off from its host, initially for `first` ns. An owner that is unfit,
    or cannot determine the state of its domain, first waits for a takeover.

    `problem`: how it has failed; by default, it is unreachable.
    """
    is_unknown = s.local.domain is DomainState.UNKNOWN and s.peer.may_have_replica
    if (s.in_term.unfit or is_unknown) and (wait := await_takeover(s, problems.REPLICA_KEPT)):
        return wait
    if s.obstacle:
        return remove_standby(s)
    if not s.step.is_removed(standby) and (wait := s.wait_until(s.step.grace_end)):
        return wait
    if not s.in_term.standby_failed:
        _count_failure(s, standby, problem or problems.standby_lost(s.name_of(standby)), first)
    return remove_standby(s)


def _count_failure(s: Situation, standby: HostId, problem: Problem, first: int) -> None:
    engine, attempts = s.local.engine, s.memory.attempts
    s.in_term.standby_failed = True
    s.memory.host_failed(s.spec, standby, s.now, problem, first)
    if engine or not attempts.has_failed_in_term:  # otherwise the primary has exited with a precise message
        cause = s.peer.report.problem or (engine.problem if engine else None)
        attempts.failed(problems.with_cause(problem, cause), s.now)
