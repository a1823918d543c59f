"""The rules of a new owner on which the guest has not run yet, so that it can still be relinquished."""

from __future__ import annotations

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import limits, problems
from checkpointd.cluster.machine.copies import Storage
from checkpointd.cluster.machine.observation import cannot_resume_yet
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.waits import Decision, Timer, Unlimited, Wait
from checkpointd.cluster.reports import DomainState, ReplicaState
from checkpointd.ha import takeover
from checkpointd.ha.containment import is_ahead
from checkpointd.ha.schema import Desired
from checkpointd.ha.takeover import FormerOwner, Outcome, Start
from checkpointd.ha.term import PROMOTIONS, Cause


def complete_promotion(s: Situation) -> a.Action | Wait:
    """Promote the replica after this host's claim has won. If the guest does not start, relinquish it to a former owner
    that has its memory or newer disks, or else boot it here.
    """
    state = s.here.replica
    if state is ReplicaState.CLAIMED:
        return a.Promote(s.uuid, s.record)
    is_blocked = _observe_start(s)
    if state not in (None, ReplicaState.FAILED) and not (state is ReplicaState.PROMOTING and is_blocked):
        return s.wait(Timer.ATTEMPT, _attempt_limit(s)) or Wait(Unlimited.NO_EVIDENCE)
    # The secondary keeps trying during these waits.
    if wait := s.wait_for_arbiter():
        return wait
    if not s.peer.is_reachable and (wait := s.wait(Timer.PEER_UNRESPONSIVE, limits.PEER_GRACE)):
        return wait
    if s.local.domain is DomainState.RUNNING:  # an operator has unpaused it, so it may have replied to clients
        return s.next_term(s.host, None, Cause.BOOT)
    start, former = _assess(s, is_blocked=is_blocked)
    waited = s.timers.elapsed(Timer.START_BLOCKED) if state else takeover.RETRY_GRACE  # no replica, so no retry
    outcome = takeover.decide(start, former, waited, can_boot=True)
    if outcome is Outcome.RETRY:
        return _await_retry(s, former)
    if not s.in_term.promotion_cancelled:
        return a.CancelPromotion(s.uuid)
    return _relinquish(s) if start is Start.BLOCKED else _after_failed_start(s, outcome)


def _attempt_limit(s: Situation) -> int:
    return takeover.attempt_limit(loses_memory=not s.peer.has_domain)


def _observe_start(s: Situation) -> bool:
    """Return whether the guest's start hangs, or this host's storage has failed, and remember that."""
    hangs = s.here.replica is ReplicaState.PROMOTING and not s.wait(Timer.ATTEMPT, _attempt_limit(s))
    is_stalled = s.here.storage is Storage.STALLED and not s.wait(Timer.STORAGE, limits.STORAGE_LIMIT)
    if is_blocked := hangs or is_stalled or s.here.storage is Storage.FAILED:
        s.in_term.blocked_until = s.now + limits.PEER_GRACE
    s.timers.update(Timer.START_BLOCKED, s.in_term.blocked_until > 0, paused=not (is_blocked and _can_take_back(s)))
    return is_blocked


def _assess(s: Situation, *, is_blocked: bool) -> tuple[Start, FormerOwner]:
    """Return the inputs of takeover.decide(), after an attempt that has failed or is blocked."""
    # The evidence of a blocked start ends with the replica.
    was_blocked = s.in_term.promotion_cancelled and s.in_term.blocked_until > 0
    if (is_blocked or was_blocked) and _can_take_back(s):
        return Start.BLOCKED, FormerOwner.DOMAIN if s.peer.has_domain else FormerOwner.DISKS
    if s.now < s.in_term.blocked_until or s.here.storage is Storage.STALLED:  # after a repair, the secondary retries
        return Start.PENDING, FormerOwner.NOTHING
    can_resume = s.peer.has_domain and not s.peer.cannot_resume
    return Start.FAILED, FormerOwner.DOMAIN if can_resume else FormerOwner.NOTHING


def _await_retry(s: Situation, former: FormerOwner) -> Wait:
    can_take_back = former is FormerOwner.DISKS
    if can_take_back and (wait := s.wait(Timer.START_BLOCKED, takeover.RETRY_GRACE, problems.START_BLOCKED)):
        return wait
    # A boot would fail too, and the replica would be lost.
    return Wait(Unlimited.SOUND_COPY, problems.START_BLOCKED if s.is_before(s.in_term.blocked_until) else None)


def _after_failed_start(s: Situation, outcome: Outcome) -> a.Action | Wait:
    """Relinquish or boot a guest whose promotion has failed, and is cancelled."""
    if wait := _await_former_owner(s):
        return wait
    if outcome is Outcome.BOOT and not is_ahead(s.peer.report.position, s.local.pending_boots):
        return s.next_term(s.host, None, Cause.BOOT)
    # The last report of a host that has just failed lasts for seconds, and shows an earlier term.
    return (None if s.peer.has_adopted else s.wait(Timer.PHASE, limits.PEER_GRACE)) or _relinquish(s)


def _await_former_owner(s: Situation) -> Wait | None:
    """Wait while a former owner that has the guest's domain may become able to resume it."""
    former = s.peer
    has_io_error = former.storage is Storage.DAMAGED and former.engine is None
    # A claim without memory has already waited for that storage.
    if not former.has_domain or has_io_error or (s.local.pending_boots and former.storage.is_suspect):
        return None
    return s.wait(Timer.PEER_UNFIT, limits.STORAGE_LIMIT) if cannot_resume_yet(s) else None


def _can_take_back(s: Situation) -> bool:
    """Return whether the former owner has working volumes with every confirmed write, by a report from after the claim,
    and would run the guest. Nothing else justifies outdating the copy here, whose storage may recover.
    """
    former, report, host = s.peer, s.peer.report, s.record.previous
    if host is None or not (former.has_adopted and former.storage.passes_test) or report.restored:
        return False
    would_not_boot = report.domain is DomainState.ABSENT and s.view.cluster.hosts[host].is_shutting_down
    if would_not_boot or former.engine or s.view.peers[host].powering_off:  # an engine has to end first
        return False
    is_same = report.base_generation == s.local.base_generation != ""  # otherwise one host was rolled back
    return is_same or is_ahead(report.position, s.local.pending_boots)


def _relinquish(s: Situation) -> a.Action | Wait:
    assert s.record.previous is not None, "its report was the evidence"
    return s.next_term(s.record.previous, None, Cause.RELINQUISH)


def await_secondary(_: Situation) -> Wait:
    """Wait for a start that cannot be cancelled. The ownership record already marks the guest as having run here."""
    return Wait(Unlimited.SECOND_COPY)


def await_unresponsive_secondary(s: Situation) -> Wait | None:
    """Wait for a secondary that does not respond, and may still be starting the guest that it has promoted."""
    is_pending = s.record.cause in PROMOTIONS and s.local.permitted and s.local.end is None
    responds = s.view.local.secondary_ready and s.here.replica is not ReplicaState.UNRESPONSIVE
    return s.wait(Timer.PHASE, limits.PROCESS_LIMIT) if is_pending and not responds else None


def settle_first_boot(s: Situation) -> Decision:
    """Relinquish a guest in the term of its first boot here, if the copy here is unusable or outdated, and the former
    owner can take it back. Once the intent is stored, the start gate admits no boot.

    Sound disks that fail to boot are moved instead, unless the former owner has its domain. That host has crashed, and
    may have lost writes without a trace.
    """
    if not s.local.never_ran or s.record.is_stopped:
        return None
    if s.local.domain is DomainState.RUNNING:  # it has bypassed the start gate
        return s.next_term(s.host, None, Cause.BOOT)
    if s.spec.desired is not Desired.RUNNING or not _can_take_back(s):
        return None
    # The volumes are not tested during a boot, so this includes one that hangs.
    is_blocked = not s.wait(Timer.STORAGE, limits.PEER_GRACE) or s.is_shutting_down
    is_outdated = is_ahead(s.peer.report.position, s.local.pending_boots)
    fails = s.peer.has_domain and not s.wait(Timer.BOOT_FAILS, limits.PEER_GRACE)
    return _relinquish(s) if is_blocked or is_outdated or fails else None
