"""The rules of an owner whose domain has ended: complete a reboot or a stop, await a failover, or boot the guest."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, limits, problems
from checkpointd.cluster.machine.observation import is_replicated_from_elsewhere
from checkpointd.cluster.machine.placement import NO_REPORT
from checkpointd.cluster.machine.rules.standby import drop_old_replica
from checkpointd.cluster.machine.rules.standby_loss import (
    await_takeover,
    drop_standby,
    keep_better_copy,
    remove_standby,
)
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.waits import Decision, Timer, Unlimited, Wait
from checkpointd.cluster.reports import UP_TO_DATE, DomainState, EngineState, ReplicaState
from checkpointd.daemon.units import SECOND
from checkpointd.ha.containment import is_ahead
from checkpointd.ha.schema import Desired, GuestSpec
from checkpointd.ha.term import Cause
from checkpointd.util.domain_info import CRASHES, EndReason

_REQUESTED_ENDS: Final = (EndReason.POWEROFF, EndReason.DESTROYED, EndReason.MOVED)
_FINAL_ENDS: Final = (*_REQUESTED_ENDS, *CRASHES)  # the next boot needs a new term


# -------------------------------------------------------------------- between two domains


def unblock_reboot(s: Situation) -> Decision:
    """Remove the standby if a reboot seems to wait at the start gate, which needs a reply from that host."""
    standby = s.record.standby
    # With such an engine the domain exists, and the hypervisor does not respond.
    if standby is None or s.obstacle or s.here.engine in (*UP_TO_DATE, EngineState.HANDED_OVER):
        return None
    peer = s.view.peers.get(standby)
    limit = limits.PROCESS_LIMIT if peer and peer.secondary_ready else limits.PEER_GRACE
    return None if s.wait(Timer.TAKEOVER, limit) else drop_standby(s, standby)


def complete_shutdown(s: Situation) -> Decision:
    """Restart or destroy a domain that has shut down, once its engine has exited."""
    if s.local.domain is not DomainState.ENDED or s.local.engine:
        return None
    if wait := keep_better_copy(s):  # the supervisor has to read why the domain has ended
        return wait
    if s.powering_off or (s.spec.shutdown and s.view.quorum):  # xl may restart or preserve it
        return a.DestroyGuest(s.uuid)
    return _delay_restart(s) or a.CompleteShutdown(s.uuid)


def _delay_restart(s: Situation) -> Wait | None:
    """Wait for the back-off of a guest that has crashed."""
    restarts = s.memory.restarts
    if s.local.end not in CRASHES:
        return None
    return s.wait_until(restarts.not_before, problems.crash_loop(restarts.crashes, restarts.delay // SECOND))


# -------------------------------------------------------------------- without a domain


def record_end(s: Situation) -> Decision:
    """Mark a guest that was powered off or destroyed as stopped, and cancel a switchover that cannot happen."""
    spec, end = s.spec, s.local.end
    s.memory.choice.chosen, s.memory.switching = None, False
    if s.is_shutting_down and lifecycle.is_to_run(spec):
        return Wait(Unlimited.OPERATOR)  # the host's shutdown has ended the guest, which is to run again afterwards
    if _has_ended_on_request(s) and spec.ended is None:
        return s.write_spec(replace(lifecycle.ended(spec, end), learner=None, move_term=0))
    if spec.move_to and s.view.quorum and (spec.desired is Desired.STOPPED or s.record.standby is None):
        if spec.move_to != s.host:
            s.memory.switchover.fail(s.now, problems.switchover_failed(problems.NOT_RUNNING))
        return s.write_spec(replace(spec, move_to=None))
    return None


def _has_ended_on_request(s: Situation) -> bool:
    local = s.local
    is_due_to_poweroff = local.end is EndReason.POWEROFF and s.now < s.memory.poweroff_until
    # If the secondary fails to boot a mirrored guest, the toolstack destroys the domain as an operator would.
    has_failed = s.here.replica is ReplicaState.FAILED
    return local.permitted and local.end in _REQUESTED_ENDS and not (is_due_to_poweroff or has_failed)


def end_engine(s: Situation) -> a.Action | Wait:
    """Stop the engine, unless it is sending the last writes of the domain, or awaits its reboot."""
    is_idle = s.here.engine is EngineState.PEER_LOST or s.local.end is EndReason.HOST_LOST
    if not is_idle and (wait := s.wait(Timer.PHASE, limits.PROCESS_LIMIT)):
        return wait
    return _complete_stop(s) if s.spec.desired is Desired.STOPPED else a.StopEngine(s.uuid)


def recover(s: Situation) -> a.Action | Wait:
    """Complete the stop of a guest that is down. If it is to run, boot it, unless its standby may take it over."""
    if s.spec.desired is Desired.STOPPED:
        return _complete_stop(s)
    if wait := _await_standby(s):
        return wait
    return _complete_stop(s) if s.spec.shutdown else _delay_restart(s) or _boot(s)


def _await_standby(s: Situation) -> Wait | None:
    if is_replicated_from_elsewhere(s):  # also after a fast reboot, until the standby's peer timeout
        is_recent = s.wait(Timer.PHASE, limits.PROCESS_LIMIT)
        problem = s.obstacle or problems.AWAITING_FAILOVER
        return Wait(Unlimited.SECOND_COPY, problem if is_recent else problems.ORIGINAL_RUNNING)
    is_unplanned = s.in_term.unfit or not _has_ended_on_request(s)
    if wait := (await_takeover(s, problems.AWAITING_FAILOVER) if is_unplanned else None) or keep_better_copy(s):
        return wait
    if not s.spec.moves_by_reboot:
        return None
    limit = limits.PROCESS_LIMIT if s.record.standby and s.peer.report.up_to_date else limits.PEER_GRACE
    return s.wait_for_arbiter() or s.wait(Timer.PHASE, limit)


def _complete_stop(s: Situation) -> a.Action | Wait:
    """Remove the standby of a guest that has shut down, so that no other host can resume it. If the guest is to run
    again, then clear the request in its spec.
    """
    if not lifecycle.is_to_run(s.spec):
        return remove_standby(s, Cause.STOP)
    return remove_standby(s) if s.record.standby else s.write_spec(lifecycle.shutdown_completed(s.spec))


def _boot(s: Situation) -> a.Action | Wait:
    """Return the next action towards booting the guest from its disks here. A new term with the cause `boot` comes
    first, because only a compare-and-swap excludes a concurrent claim by the standby.
    """
    local, record = s.local, s.record
    may_boot = record.cause in (Cause.BOOT, Cause.FORCED) and local.permitted and local.end not in _FINAL_ENDS
    if not may_boot or s.step.member is None:
        return s.next_term(s.host, None, Cause.BOOT)
    if not s.view.quorum and record.cause is Cause.BOOT:
        return Wait(Unlimited.ARBITER, problems.NO_QUORUM)  # the guest may have been stopped since
    for host, peer in s.view.peers.items():
        if is_ahead(peer.guests.get(s.uuid, NO_REPORT).position, local.pending_boots):
            return Wait(Unlimited.STALE_STATE, problems.older_copy(s.name_of(host)))
    if (spec := _spec_to_boot(s)) != s.spec:
        return s.write_spec(spec)
    s.in_term.failed_boot = None
    if _must_move_to_boot(s):
        return s.next_term(s.host, None, Cause.STOP)
    if local.never_ran and s.has_intent:  # only a later record excludes a relinquish that has timed out
        return s.next_term(s.host, None, Cause.BOOT)
    return drop_old_replica(s) or a.BootGuest(s.uuid, s.spec)


def _spec_to_boot(s: Situation) -> GuestSpec:
    """Return the spec with a handled `start`, and without a new definition that has failed to boot."""
    spec, failed = replace(lifecycle.on_owner(s.spec, s.host), ended=None), s.in_term.failed_boot
    if s.view.quorum:  # an override must boot the guest without this write
        spec = lifecycle.start_handled(spec)
    return lifecycle.cancelled(spec, problems.change_failed(failed[1])) if failed and failed[0] == spec else spec


def _must_move_to_boot(s: Situation) -> bool:
    """Return whether the guest's boots keep failing here, so that its disks are to move to another host."""
    memory, failure = s.memory, s.in_term.boot_problem
    if failure is None or s.obstacle or s.wait(Timer.BOOT_FAILS, limits.PEER_GRACE):
        return False
    if not s.is_before(memory.boot_moves.until) and s.choice.successors():
        memory.boot_failure = problems.boot_failed(failure)
        memory.boot_moves.start(s.now)
    return memory.boot_failure is not None
