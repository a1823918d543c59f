"""The rules for a stopped guest. stopped.py decides which hosts keep its disks."""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import limits, problems
from checkpointd.cluster.machine.rules import moves
from checkpointd.cluster.machine.rules.standby_loss import remove_standby
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.stopped import StoppedGuest
from checkpointd.cluster.machine.waits import Decision, Timer, Unlimited, Wait
from checkpointd.cluster.reports import CopyState, DomainState
from checkpointd.ha.term import TermRecord


def stop_engine(s: Situation) -> a.Action | None:
    return a.StopEngine(s.uuid) if s.local.engine and s.record.is_stopped else None


def admit_domain(s: Situation) -> a.Action | Wait:
    """Leave the term of a stopped guest, because the start gate has admitted a domain just before it began."""
    # A domain that the gate refuses is paused, and soon disappears.
    is_paused = s.local.domain is DomainState.PAUSED
    return (s.wait(Timer.PHASE, limits.PROCESS_LIMIT) if is_paused else None) or remove_standby(s)


def cancel_failed_move(s: Situation) -> Decision:
    """Clear the request to move the disks if its target is unavailable, or if they must not be sent."""
    memory, target = s.memory, s.spec.move_to
    if s.local.domain is DomainState.UNKNOWN:
        return Wait(Unlimited.NO_EVIDENCE)
    if target and target != s.host and moves.is_unavailable(s, target):
        memory.move_failure = problems.target_unavailable(s.name_of(target))
    copy, needs_copy = s.local.copy_in(s.record), target not in (None, s.host, s.record.standby)
    if needs_copy and copy and copy.state in (CopyState.MODIFIED, CopyState.AHEAD):
        memory.move_failure = copy.problem  # such volumes are not sent to a learner
    return moves.update_spec(s) if memory.move_failure else None


def manage_disks(s: Situation) -> Decision:
    if wait := s.wait_for_arbiter():
        return wait
    guest, memory = StoppedGuest(s.choice), s.memory
    if memory.boot_failure and not (s.is_before(memory.boot_moves.until) and guest.can_move):
        memory.boot_failure = None
    decision = guest.as_owner(may_boot=not memory.boot_failure) if s.record.owner == s.host else guest.as_standby()
    memory.problem = memory.boot_failure or guest.problem
    return s.propose(decision) if isinstance(decision, TermRecord) else decision
