"""The rules of an owner that has the guest's domain: serve its clients, replicate it, and shut it down on request."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, limits, problems
from checkpointd.cluster.machine.observation import has_lost_device_model
from checkpointd.cluster.machine.rules import moves
from checkpointd.cluster.machine.rules.standby import drop_old_replica
from checkpointd.cluster.machine.rules.standby_loss import await_takeover, drop_standby, remove_standby
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.waits import Decision, Timer, Wait
from checkpointd.cluster.reports import REPLICATING, UP_TO_DATE, DomainState, EngineReport, EngineState
from checkpointd.ha.schema import Desired, Shutdown
from checkpointd.ha.term import HostId
from checkpointd.util.domain_info import EndReason

ENGINE_STARTS_MAX: Final = 3  # in one term without reaching protection; then the standby may be the cause


def serve_clients(s: Situation) -> a.Action | None:
    """Stop the engine, resume the domain and unblock its output, in a term in which no other host can start it."""
    local = s.local
    if s.record.is_stopped or s.record.standby:
        return None
    if local.engine:
        return a.StopEngine(s.uuid)
    if local.held:
        return a.ResumeGuest(s.uuid)
    return a.UnblockOutput(s.uuid) if local.output_blocked and s.here.has_domain else None


def recover_device_model(s: Situation) -> Decision:
    """Let the standby take over a guest that has lost its device model. Otherwise mark it as crashed, so that it boots.
    It may still serve through its PV drivers, so it is left running while it could not boot.
    """
    if s.obstacle or not has_lost_device_model(s):
        return None
    if s.record.standby is None:
        return a.CrashGuest(s.uuid) if s.local.device_model_lost else None
    # The standby's report may be older than its replica.
    may_yield = s.wait(Timer.TAKEOVER, limits.PEER_GRACE) if s.here.engine in UP_TO_DATE else None
    # The volumes here are intact, so a boot is better than a long wait for the guest's memory.
    return (s.wait(Timer.TAKEOVER, limits.YIELD_LIMIT) and (await_takeover(s, None) or may_yield)) or remove_standby(s)


def record_early_crash(s: Situation) -> a.Action | None:
    """Set the spec to running for a guest that was started, and has crashed before it was observed."""
    if s.local.end is EndReason.CRASH and s.spec.ended and s.view.quorum:
        return a.UpdateSpec(s.uuid, s.spec, replace(s.spec, desired=Desired.RUNNING, ended=None))
    return None


def run(s: Situation) -> Decision:
    """Keep an engine running. While that needs no action, follow the guest's spec."""
    if s.powering_off and (request := _request_shutdown(s)):
        return request
    standby, wait = s.record.standby, None
    if standby and (decision := _replicate(s, standby)):
        # A wait that only confirms a failure has no problem yet.
        if not isinstance(decision, Wait) or decision.problem:
            return decision
        wait = decision
    if s.powering_off:  # a guest that is shutting down no longer moves
        return wait
    if s.spec.shutdown or s.spec.change:  # a standby is chosen once the spec describes the next domain
        return moves.update_spec(s) or _shut_down(s) or wait
    return moves.update_spec(s) or moves.place(s) or drop_old_replica(s) or wait


def _replicate(s: Situation, standby: HostId) -> Decision:
    """Start or stop the engine, and remove a standby that has failed."""
    engine = s.local.engine
    if s.step.is_removed(standby) or s.here.engine is EngineState.PEER_LOST:
        return drop_standby(s, standby)
    if engine is None:
        return _start_engine(s, standby)
    decision = _watch_engine(s, standby, engine)
    if decision is None or (isinstance(decision, Wait) and not decision.problem):
        s.in_term.standby_failed = False
        if engine.outdated and engine.state in REPLICATING and not s.obstacle:
            return remove_standby(s)  # one engine serves one term
    return decision


def _watch_engine(s: Situation, standby: HostId, engine: EngineReport) -> Decision:
    match engine.state:
        case EngineState.HANDED_OVER:
            s.memory.switching = True
            wait = s.wait_for_arbiter() or s.wait(Timer.ENGINE, limits.PEER_GRACE)
            return wait or drop_standby(s, standby, problems.NOT_TAKEN_OVER)
        case EngineState.UNRESPONSIVE:
            limit = limits.HUNG_LIMIT if s.local.output_blocked else limits.PROCESS_LIMIT
            return s.wait(Timer.ENGINE_HUNG, limit) or a.StopEngine(s.uuid)
        case EngineState.SYNCING if s.peer.is_reachable and s.peer.replica is None:
            return s.wait(Timer.ENGINE, limits.PROCESS_LIMIT) or drop_standby(s, standby)
    if engine.is_at_level:
        s.in_term.engine_starts = 0
    return None


def _start_engine(s: Situation, standby: HostId) -> a.Action | Wait:
    local, in_term, failure = s.local, s.in_term, problems.engine_failed(s.name_of(standby))
    is_runnable = local.domain is DomainState.RUNNING and not local.held
    if wait := s.wait_for_arbiter():  # only acks can release the output now
        in_term.standby_failed, s.memory.problem = False, wait.problem
        # The session of a new engine would outdate a standby that has the only sound disks.
        is_due = is_runnable and (s.peer.has_adopted or local.output_blocked) and not s.here.storage.is_suspect
        return a.StartEngine(s.uuid, s.spec) if is_due else wait
    if in_term.engine_starts and is_runnable and not s.memory.attempts.has_failed_in_term:  # it was killed
        s.memory.attempts.failed(failure, s.now)
    if not _may_restart_engine(s, is_runnable=is_runnable):
        return drop_standby(s, standby, failure, first=limits.RETRY_FIRST)
    if is_runnable and (local.output_blocked or (s.peer.has_adopted and s.view.peers[standby].secondary_ready)):
        in_term.standby_failed = False
        return a.StartEngine(s.uuid, s.spec)
    return s.wait(Timer.ENGINE, limits.PEER_GRACE) or drop_standby(s, standby)


def _may_restart_engine(s: Situation, *, is_runnable: bool) -> bool:
    # A new engine keeps the replica until a client waits. It could not tell that the guest has seen an I/O error.
    is_unfit = s.local.output_blocked and (s.in_term.unfit or s.here.storage.is_suspect or not is_runnable)
    return not (is_unfit or s.local.held or s.in_term.engine_starts >= ENGINE_STARTS_MAX)


def _shut_down(s: Situation) -> Decision:
    """Shut down or destroy the domain as the spec requests, or cancel a request that has failed. Replication continues
    meanwhile, so that the standby receives the last writes.
    """
    local, spec = s.local, s.spec
    if spec.shutdown is None or local.held or s.memory.switching:
        return None
    if wait := s.wait_for_arbiter():  # the request may have been cancelled, and the guest could not boot again
        return wait
    if spec.shutdown is Shutdown.STOP and s.uuid in s.view.cluster.forced_stops:
        return a.DestroyGuest(s.uuid)
    if local.domain is DomainState.PAUSED:
        return s.write_spec(lifecycle.cancelled(spec, problems.SHUTDOWN_PAUSED))
    if wait := s.wait(Timer.SHUTDOWN, limits.SHUTDOWN_LIMIT):
        return _request_shutdown(s) or wait
    return s.write_spec(lifecycle.cancelled(spec, problems.SHUTDOWN_TIMEOUT))


def _request_shutdown(s: Situation) -> a.Action | None:
    is_due = s.local.domain is DomainState.RUNNING and not s.is_before(s.in_term.next_shutdown_request)
    return a.ShutDownGuest(s.uuid) if is_due else None
