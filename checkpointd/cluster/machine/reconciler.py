"""Decides the agent's next action for each guest from a View of the cluster. Pure: no I/O and no clock.

Each step starts again from the guest's spec, its record and the hosts' reports, and returns the first action that is
missing. Only timers, back-offs and an unpublished override are kept in memory. These rules depend on none of them
(docs/design/cluster.md):

1. The owner unblocks output, resumes a domain or boots only in a term without a standby, which it has *adopted*.
2. The standby takes over only with a stored claim, and only from the record that it has adopted.
3. A host adopts a record that makes it the owner only if its own stored state accounts for that record.
4. A former owner destroys its domain only when the new owner can no longer relinquish the guest, or has stopped it.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import cached_property
from typing import Final

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle, problems
from checkpointd.cluster.machine.attempts import Attempts
from checkpointd.cluster.machine.move_queue import MoveQueue
from checkpointd.cluster.machine.placement import NO_REPORT, Placement
from checkpointd.cluster.machine.restart_policy import RestartPolicy
from checkpointd.cluster.machine.standby_choice import MOVE_HOLD_DOWN, ChoiceMemory, SetStandby, StandbyChoice
from checkpointd.cluster.machine.stopped import StoppedGuest
from checkpointd.cluster.machine.timers import BACKOFF_FIRST, Backoff, HoldDown, OutageGrace
from checkpointd.cluster.reports import (
    REPLICATING,
    UP_TO_DATE,
    CopyState,
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    LearnerState,
    ReplicaState,
    StoredRecord,
)
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.units import SECOND
from checkpointd.devices.block import io_stall
from checkpointd.ha.containment import is_ahead
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP
from checkpointd.ha.schema import Desired, Guest, GuestSpec, Host, Shutdown
from checkpointd.ha.term import BEFORE_BOOT, Cause, HostId, TermRecord
from checkpointd.util.domain_info import CRASHES, EndReason
from checkpointd.util.problem import Problem

# For another host's agent to reply, or to do its part. That includes several polls, and an election in etcd.
PEER_GRACE: Final = 10 * SECOND
# For a standby that reports a replica to fail over. It normally takes seconds, but may have to sync its disks.
FAILOVER_LIMIT: Final = 300 * SECOND
# For a hung engine while clients wait for blocked output. An overloaded host delays `status` for a few seconds.
HUNG_LIMIT: Final = 10 * SECOND
# For a process to start or exit on an overloaded host. An engine takes up to 30 s to send a guest's last writes.
PROCESS_LIMIT: Final = 60 * SECOND
# For a guest without its device model to be handed over. That includes the primary's longest delay before a retry.
YIELD_LIMIT: Final = 90 * SECOND
STORAGE_LIMIT: Final = io_stall.RECOVERY * SECOND  # hung storage has failed after half of this
# For a new owner's storage to recover from an error, if a relinquish would lose the guest's memory. As in a pair.
ERROR_GRACE: Final = 3 * SECOND
SHUTDOWN_LIMIT: Final = 600 * SECOND  # for a guest to power off; systemd allows each of its services 90 s
SHUTDOWN_REPEAT: Final = 30 * SECOND  # between two requests for that; a guest that is booting may miss one
ENGINE_STARTS_MAX: Final = 3  # in one term without reaching protection; then the standby may be the cause
RETRY_FIRST: Final = SECOND // 10  # before an action is repeated; its effect normally shows at once
RETRY_MAX: Final = 10 * SECOND
RETRY_MAX_URGENT: Final = SECOND  # for the actions for which clients may be waiting

_URGENT: Final = (a.CompareAndSwap, a.Claim, a.Promote, a.Adopt, a.StopEngine, a.UnblockOutput, a.ResumeGuest)
_BEFORE_STOP_LEARNER: Final = (*_URGENT, a.StoreIntent, a.PauseGuest, a.StartSwitchover)
_SWITCHING: Final = (EngineState.HANDED_OVER, EngineState.UNRESPONSIVE)
_BY_OPERATOR: Final = (Cause.PROTECT, Cause.FORCED)
_PROMOTIONS: Final = (Cause.FAILOVER, Cause.SWITCHOVER)
_REQUESTED_ENDS: Final = (EndReason.POWEROFF, EndReason.DESTROYED, EndReason.MOVED)
_FINAL_ENDS: Final = (*_REQUESTED_ENDS, *CRASHES)  # the next boot needs a new term


@dataclass(slots=True)
class _TermMemory:
    """The reconciler's timers, retries and flags for one guest. They are reset when this host adopts a new term."""

    term: int = 0
    timers: dict[str, int] = field(default_factory=dict)  # since when each condition has held
    retries: dict[type[a.Action], tuple[a.Action, Backoff]] = field(default_factory=dict)  # the last of each type
    _: KW_ONLY
    standby_failed: bool = False  # the standby has failed, and that has been counted
    learner_failed: bool = False  # the same for the learner
    unfit: bool = False  # by the engine's last reply, this host may be unable to run the guest
    engine_starts: int = 0
    promotion_cancelled: bool = False
    blocked_until: int = 0  # PEER_GRACE after the start of a promoted guest was last blocked; 0: it never was
    next_shutdown_request: int = 0
    failed_boot: tuple[GuestSpec, Problem] | None = None  # a failed boot with a new definition, until it is cancelled
    override: TermRecord | None = None  # a forced term that is to be published, even if its host becomes unreachable


@dataclass(slots=True)
class _Memory:
    """The reconciler's state for one guest across terms. It is not stored: a restart only repeats a wait or a retry."""

    in_term: _TermMemory = field(default_factory=_TermMemory)
    choice: ChoiceMemory = field(default_factory=ChoiceMemory)
    switching: bool = False  # a handover has begun, and its result is not known
    switchover: Backoff = field(default_factory=Backoff)
    move_failure: Problem | None = None  # why `move_to` is to be cleared
    restarts: RestartPolicy = field(default_factory=RestartPolicy)
    boot_failure: Problem | None = None  # why the guest is being moved instead of booted, until `boot_moves` ends
    boot_moves: HoldDown = field(default_factory=lambda: HoldDown(*MOVE_HOLD_DOWN))
    attempts: Attempts = field(default_factory=Attempts)
    poweroff_until: int = 0  # until then the guest may complete a shutdown that its owner's poweroff has begun
    problem: Problem | None = None
    deadline: int | None = None

    def host_failed(self, spec: GuestSpec, host: HostId, now: int, why: Problem, first: int = BACKOFF_FIRST) -> None:
        """Record that `host` has refused the guest, or failed as its standby or learner, and back off from that host,
        initially for `first` ns. A requested switchover to it is marked as failed.
        """
        self.choice.failed(host, now, why, first)
        if spec.move_to == host:
            self.move_failure = why


class Reconciler:
    """Decides what one host's agent does. Not thread-safe. Times are nanoseconds of the driver's monotonic clock."""

    def __init__(self) -> None:
        self._memory: dict[str, _Memory] = {}
        self._queue = MoveQueue()
        self._grace = OutageGrace()
        self._deadline: int | None = None

    def step(self, view: a.View, now_ns: int, busy: AbstractSet[str] = frozenset()) -> list[a.Action]:
        """Return the next action of each guest that needs one. `busy`: the guests with an action in progress."""
        self._queue.observe(view, now_ns, busy)
        step = _Step(view, now_ns, self._memory, self._queue, self._grace.until)
        actions: list[a.Action] = []
        if step.freeze and not view.cluster.frozen and step.freeze.uuid not in busy:
            memory = self._memory.setdefault(step.freeze.uuid, _Memory())
            if _is_due(memory, step.freeze, now_ns):
                actions.append(step.freeze)
                busy = {*busy, step.freeze.uuid}
        for uuid, guest in view.cluster.guests.items():
            if uuid in busy:
                continue
            if uuid in view.local.guests or view.host in (guest.record.owner, guest.record.standby, guest.spec.learner):
                memory = self._memory.setdefault(uuid, _Memory())
                if action := _GuestStep(step, uuid, guest, memory).decide():
                    actions.append(action)
            elif uuid in step.forced_elsewhere:  # this may be the only host that has etcd
                memory = self._memory.setdefault(uuid, _Memory())
                if action := _GuestStep(step, uuid, guest, memory).publish_override():
                    actions.append(action)
            else:
                self._memory.pop(uuid, None)
        due = (memory.deadline for memory in self._memory.values())
        self._deadline = min((each for each in due if each is not None and each > now_ns), default=None)
        return actions

    def completed(self, action: a.Action, problem: Problem | None, now_ns: int) -> None:
        """Record the result of an action that step() has returned. `problem` is why it has failed, or None."""
        memory = self._memory.setdefault(action.uuid, _Memory())
        in_term = memory.in_term
        match action:
            case a.PrepareStandby(_, spec, host) | a.StartLearner(_, spec, host) if problem:
                refusal = problems.standby_refused(host.name, problem)
                memory.host_failed(spec, host.id, now_ns, refusal)
                memory.attempts.failed(refusal, now_ns)
                return
            case a.PrepareStandby():
                memory.choice.prepared = True
                return
            case a.StartLearner():
                memory.choice.chosen, in_term.learner_failed = None, False
            case a.StartSwitchover():
                memory.switching, memory.move_failure = True, problem
            case a.StartEngine():
                in_term.engine_starts += 1
                if problem:
                    memory.attempts.failed(problem, now_ns)
            case a.CompleteShutdown() if problem is None:
                memory.restarts.domain_removed()
            case a.ShutDownGuest():  # also after a failure, because a guest that does not reply blocks the action
                in_term.next_shutdown_request = now_ns + SHUTDOWN_REPEAT
            case a.BootGuest(spec=spec) if problem and spec.change:
                in_term.failed_boot = spec, problem
            case a.CancelPromotion():
                in_term.promotion_cancelled = problem is None
        # An action that has succeeded without an effect is delayed like one that has failed, so that nothing spins.
        last, retry = in_term.retries.get(type(action), (None, Backoff()))
        if problem or action == last:
            retry.fail(now_ns, problem, RETRY_FIRST, RETRY_MAX_URGENT if isinstance(action, _URGENT) else RETRY_MAX)
        else:
            retry = Backoff()
        in_term.retries[type(action)] = action, retry

    def read_completed(self, began_ns: int, now_ns: int, *, quorum: bool) -> None:
        """Record the duration and the result of a read of etcd. Call this before the step that uses the read."""
        self._grace.observe(began_ns, now_ns, succeeded=quorum)

    def deadline(self) -> int | None:
        """Return the time at which step() must be called even if the View is unchanged; None if no timer is running."""
        return self._deadline

    def problem(self, uuid: str) -> Problem | None:
        """Return why the reconciler could not run, protect or move a guest in its last step; None if it could."""
        memory = self._memory.get(uuid)
        return memory.problem if memory else None

    def last_failure(self, uuid: str) -> Failure | None:
        """Return the last failed attempt to protect the guest, until one succeeds; None on any host but its owner."""
        memory = self._memory.get(uuid)
        return memory.attempts.last_failure if memory else None

    def recent_crashes(self, uuid: str) -> int:
        """Return how often the guest has crashed on this host since it was last stable; 0 on any but its owner."""
        memory = self._memory.get(uuid)
        return memory.restarts.crashes if memory else 0


def _is_due(memory: _Memory, action: a.Action, now: int) -> bool:
    """Return False if `action` has been tried before and its retry's back-off is still running; otherwise True. For a
    retry, also store its last failure in `memory` as the guest's problem, and schedule a step at the back-off's end.
    """
    last, retry = memory.in_term.retries.get(type(action), (None, None))
    if retry is None or action != last:
        return True
    memory.problem = retry.problem or memory.problem
    if now < retry.until:
        memory.deadline = min(
            retry.until, memory.deadline if memory.deadline and memory.deadline > now else retry.until
        )
    return now >= retry.until


def _accounts_for(stored: StoredRecord | None, record: TermRecord) -> bool:
    """Return whether a host's ownership record `stored` explains why etcd's later `record` names it as the owner,
    normally by an intent for that term. If not, the host has lost state, and its disks may be outdated too.
    """
    if record.cause in _BY_OPERATOR:
        return True  # an operator has chosen this host
    if stored is None:
        return False
    if record.cause is Cause.RELINQUISH:
        return stored.record.term >= record.term - 2  # it may have missed the term of the failover
    return stored.intent >= record.term


def _is_forced(stored: StoredRecord, record: TermRecord) -> bool:
    """Return whether `stored` is an operator's override that has made its host the owner, and etcd's `record` is
    neither that override nor a successor of it.
    """
    if stored.record.cause is not Cause.FORCED or not stored.is_owner or record == stored.record:
        return False
    follows = record.cause in _BY_OPERATOR or (record.owner == stored.host and _accounts_for(stored, record))
    return not (follows and record.term > stored.record.term)


class _Step:
    """The inputs and derived facts that the decisions for all guests share in one call of Reconciler.step()."""

    def __init__(self, view: a.View, now: int, memory: dict[str, _Memory], queue: MoveQueue, grace_end: int) -> None:
        self.view, self.now, self._memory, self.queue = view, now, memory, queue
        self.grace_end = grace_end  # see OutageGrace
        self.freeze = self._detect_restore() if view.quorum else None
        self.member = view.cluster.hosts.get(view.host)
        # Why no record can change; None: they can.
        self.obstacle = view.cluster.frozen or (self.freeze.reason if self.freeze else None)
        if not view.quorum:
            self.obstacle = problems.NO_QUORUM
        elif self.member is None:
            self.obstacle = self.obstacle or problems.NOT_A_MEMBER

    def is_removed(self, host: HostId) -> bool:
        """Return whether a host was removed from the cluster, and so may receive no guest's data. While the content of
        etcd may be stale, a removal in a peer's report counts too.
        """
        reports = self.view.peers.values() if self.obstacle else ()
        return host not in self.view.cluster.hosts or any(host in report.removed for report in reports)

    def _detect_restore(self) -> a.Freeze | None:
        """Return a Freeze if etcd has lost a record that this host has adopted, as after a restore from a backup."""
        for uuid, report in self.view.local.guests.items():
            stored, guest = report.stored, self.view.cluster.guests.get(uuid)
            if stored is None or uuid in self.view.cluster.frozen_guests:
                continue
            if guest is None:
                return a.Freeze(uuid, problems.etcd_restored(uuid, stored.record, None))
            if _is_ahead(stored.record, guest.record) and not _is_forced(stored, guest.record):
                return a.Freeze(uuid, problems.etcd_restored(guest.spec.name, stored.record, guest.record))
        return None

    @cached_property
    def forced_elsewhere(self) -> set[str]:
        """The guests for which another host reports the term of an override."""
        reports = (each for peer in self.view.peers.values() for each in peer.guests.items())
        return {uuid for uuid, each in reports if each.stored and each.stored.record.cause is Cause.FORCED}

    @cached_property
    def placement(self) -> Placement:
        placement = Placement(self.view)
        for uuid, memory in self._memory.items():
            guest = self.view.cluster.guests.get(uuid)
            if (chosen := memory.choice.chosen) and guest and guest.record.standby != chosen:
                placement.reserve(chosen, guest.spec)
        return placement


def _is_ahead(adopted: TermRecord, record: TermRecord) -> bool:
    """Return whether a host has adopted a later term than that of `record`, or a different record of the same term."""
    return adopted.term >= record.term and adopted != record


class _GuestStep:
    """The decision for one guest in one step. Each method returns the next action, or None if there is none yet."""

    def __init__(self, step: _Step, uuid: str, guest: Guest, memory: _Memory) -> None:
        self.step, self.view, self.now = step, step.view, step.now
        self.uuid, self.spec, self.record, self.memory = uuid, guest.spec, guest.record, memory
        self.local = step.view.local.guests.get(uuid, NO_REPORT)
        self.drain = step.member.drain if step.member else None
        self.powering_off = step.view.local.powering_off  # without quorum, this host's entry does not show it
        self.is_shutting_down = self.powering_off or (step.member is not None and step.member.is_shutting_down)
        self._frozen = step.view.cluster.frozen_guests.get(uuid)
        self._obstacle = self._frozen or step.obstacle
        term = self.local.stored.record.term if self.local.stored else 0
        if memory.in_term.term != term:
            memory.in_term = _TermMemory(term)
        self.in_term = memory.in_term
        self._timers, self.in_term.timers = self.in_term.timers, {}  # a timer that is not checked again is reset

    def decide(self) -> a.Action | None:
        memory = self.memory
        memory.problem = memory.deadline = None
        memory.attempts.observe(self.local, self.now)
        if self.local.stored:
            memory.choice.observe(self.view, self.uuid, self.local.stored.record, self.now)
        stops_learner = self._has_obsolete_learner()
        action = (
            self._kill_hung_secondary() or self.publish_override() or self._follow_record() or self._reload_engine()
        )
        if stops_learner and not isinstance(action, _BEFORE_STOP_LEARNER):
            action = a.StopLearner(self.uuid)
        if action and not _is_due(memory, action, self.now):
            action = None
        if self._reports_switchover():
            memory.problem = memory.switchover.problem
        return action

    def _kill_hung_secondary(self) -> a.Action | None:
        """Return a KillSecondary if a failover may have waited for that process for FAILOVER_LIMIT. Only a secondary
        can complete or cancel a failover, and the next one does so from the disks.
        """
        local, has_role = self.local, self.view.host in (self.record.owner, self.record.standby)
        hangs = local.replica is not None and local.replica.state is ReplicaState.UNRESPONSIVE
        is_awaited = has_role and local.domain is not DomainState.RUNNING and self.spec.desired is Desired.RUNNING
        if not (hangs and is_awaited and self._has_lasted("secondary hung", FAILOVER_LIMIT)):
            return None
        del self.in_term.timers["secondary hung"]  # the next process does not respond at once either
        return a.KillSecondary(self.uuid)

    def _reports_switchover(self) -> bool:
        """Return whether to report the guest's last failed switchover as its problem. That is done until the failure
        expires or another switchover is requested, unless the guest has a more urgent problem.
        """
        memory = self.memory
        if memory.switchover.problem is None or self._obstacle or (self.spec.move_to and not memory.move_failure):
            return False
        is_settled = self.local.domain is DomainState.RUNNING or self.spec.desired is Desired.STOPPED
        return is_settled and self._is_before(memory.switchover.expiry)

    # ------------------------------------------------------------ the record

    def publish_override(self) -> a.Action | None:
        """Return the compare-and-swap that writes to etcd an override that some host has stored and etcd still lacks;
        otherwise None. Also None if another host has taken over meanwhile: only an operator can choose a copy.
        """
        reports = {host: self._report_of(host) or NO_REPORT for host in self.view.peers} | {self.view.host: self.local}
        stored = (each.stored for each in reports.values() if each.stored and not each.restored)
        forced = [each.record for each in stored if _is_forced(each, self.record)]
        seen, self.in_term.override = self.in_term.override, None
        forced = forced or ([seen] if seen and seen.owner not in reports else [])
        if len(forced) != 1 or forced[0].term <= self.record.term:
            return None
        record, owner = self.record, reports.get(self.record.owner, NO_REPORT)
        was_promoted = record.cause in _PROMOTIONS and record.term > forced[0].term - OVERRIDE_TERM_STEP
        has_rival = record.owner != forced[0].owner and (owner.is_serving or (was_promoted and not owner.never_ran))
        self.in_term.override = None if has_rival else forced[0]
        action = a.CompareAndSwap(self.uuid, record, forced[0])
        return action if not (has_rival or self._obstacle) and _is_due(self.memory, action, self.now) else None

    def _follow_record(self) -> a.Action | None:
        """Return the guest's next action: adopt etcd's record if it is newer, or else act in this host's role."""
        stored, record, is_owner = self.local.stored, self.record, self.record.owner == self.view.host
        if stored is None and self.spec.desired is Desired.UNMANAGED:
            return a.CompleteShutdown(self.uuid) if is_owner and self.local.domain is DomainState.ENDED else None
        if stored and _is_forced(stored, record):
            self.record, self._obstacle = stored.record, self._frozen or problems.forced(self.spec.name)
        elif stored is None or (record.term > stored.record.term and not self._frozen):
            return self._blocked(self._frozen) if self._frozen else self._adopt()
        elif record != stored.record:  # an old copy on disk, or a record that is not trusted: `obstacle` is set
            self.record = stored.record
        if stored.is_owner:
            return self._as_owner()
        self.memory.restarts, self.memory.boot_failure = RestartPolicy(), None
        return self._as_former_owner() or (self._as_standby(stored) if stored.is_standby else self._as_other_host())

    def _adopt(self) -> a.Action | None:
        stored, record, hosts = self.local.stored, self.record, self.view.cluster.hosts
        if stored is None and not self.view.quorum:
            return None  # the copy on disk may be from before `unprotect`
        if stored is None and record.owner not in hosts:
            return None  # the owner was replaced. Adopting its record would undo an override that is in progress here
        if record.owner != self.view.host:
            return a.Adopt(self.uuid, record, hosts.get(record.owner))
        if not _accounts_for(stored, record) or (self.local.restored and record.cause is not Cause.FORCED):
            return self._blocked(problems.stale_state(self.spec.name, record.term))
        if stored and stored.has_claim:
            return a.Promote(self.uuid, record)
        return a.Adopt(self.uuid, record, hosts.get(record.standby) if record.standby else None)

    def _compare_and_swap(self, owner: HostId, standby: HostId | None, cause: Cause) -> a.Action | None:
        new = self.record.next(owner, standby, cause)
        return self._propose(replace(new, previous=self.record.owner) if cause in _PROMOTIONS else new)

    def _propose(self, new: TermRecord) -> a.Action | None:
        """Return the next action towards replacing the adopted record with `new`: StoreIntent, then CompareAndSwap. The
        intent comes first because etcd can apply the change at any later time. Until the guest has run on a new owner,
        the record keeps naming the former one, so that the guest can still be relinquished.
        """
        local, previous = self.local, self.record.previous
        if obstacle := self.obstacle:
            return self._blocked(obstacle)
        has_not_run = local.never_ran and local.domain is not DomainState.RUNNING
        if previous and has_not_run and new.cause in BEFORE_BOOT and new.standby is None:
            new = replace(new, previous=previous, generation=local.base_generation)
        return a.CompareAndSwap(self.uuid, self.record, new) if self._has_intent else a.StoreIntent(self.uuid, new.term)

    @property
    def _has_intent(self) -> bool:
        return self.local.stored is not None and self.local.stored.intent > self.record.term

    @cached_property
    def obstacle(self) -> Problem | None:
        """Why this guest's record cannot change now; None: it can."""
        if self._obstacle:
            return self._obstacle
        for peer in self.view.peers.values():
            stored = peer.guests.get(self.uuid, NO_REPORT).stored
            if stored and _is_ahead(stored.record, self.record):
                return problems.PEER_AHEAD
        return problems.PEER_AHEAD if self.in_term.override else None

    # ------------------------------------------------------------ the standby, and hosts without a role

    def _as_standby(self, stored: StoredRecord) -> a.Action | None:
        replica, owner = self.local.replica, self.view.peers.get(self.record.owner)
        if owner and owner.powering_off:
            self.memory.poweroff_until = self.now + SHUTDOWN_LIMIT
        if self.record.is_stopped:
            return self._drop_replica() or self._manage_disks()
        if stored.has_claim:  # it blocks the owner, so it is always completed, even without the replica
            if replica and replica.state in (ReplicaState.CLAIMING, ReplicaState.UNRESPONSIVE):
                return None
            if replica and replica.state is ReplicaState.STANDBY and not self._has_lasted("old status", PEER_GRACE):
                return None  # it was read before the claim, so it does not show whether that has followed a handover
            is_planned = (replica is not None and replica.handover) or self._has_shut_down_to_move()
            return self._compare_and_swap(self.view.host, None, Cause.SWITCHOVER if is_planned else Cause.FAILOVER)
        if replica is None:
            return self._claim_without_memory()
        if replica.term != self.record.term:
            return self._drop_replica()
        if replica.state is not ReplicaState.PEER_LOST or self.spec.desired is not Desired.RUNNING:
            return None
        # Without quorum a claim would turn a short network fault into an outage until etcd is back.
        if self.obstacle or self._is_before(self.step.grace_end):
            return self._blocked(self.obstacle)
        return a.Claim(self.uuid, self.record.term)

    def _claim_without_memory(self) -> a.Action | None:
        """Return a claim to boot the guest from this standby's disks, for want of a replica of its memory. The disks
        must have every confirmed write. The owner must be unreachable, have lost the guest or its storage, be unable
        to replace an engine that has failed, or have shut the guest down for a move. Otherwise None.
        """
        if not self.local.up_to_date or self.spec.desired is not Desired.RUNNING or self.is_shutting_down:
            return None
        if self.obstacle:
            return self._blocked(self.obstacle)
        owner = self._report_of(self.record.owner)
        # Only the owner can detect a rollback of this host. With etcd, it normally boots the guest after PEER_GRACE.
        limit = PROCESS_LIMIT if self.record.owner in self.view.cluster.heartbeats else PEER_GRACE
        is_lost = owner.has_lost_guest if owner else self._has_lasted("owner unreachable", limit)
        if owner and owner.awaits_storage:
            is_lost |= self._has_lasted("owner without storage", STORAGE_LIMIT)
        if owner and owner.output_blocked and not owner.responsive_engine:
            is_lost |= self._has_lasted("owner without an engine", PROCESS_LIMIT)
        is_due = (is_lost or self._has_shut_down_to_move()) and self.view.local.secondary_ready  # a won claim needs it
        required = None
        if owner:
            required = owner.position.number if owner.position and owner.position.term == self.record.term else 0
        return a.ClaimWithoutMemory(self.uuid, self.record.term, self.spec, required) if is_due else None

    def _has_shut_down_to_move(self) -> bool:
        """Return whether the guest is to move here by a reboot, and its owner reports that it has ended there."""
        owner = self._report_of(self.record.owner) or NO_REPORT
        has_ended = owner.domain is DomainState.ABSENT and owner.engine is None
        is_recent = owner.stored is not None and owner.stored.record == self.record
        return self.spec.moves_by_reboot and self.spec.move_to == self.view.host and has_ended and is_recent

    def _as_other_host(self) -> a.Action | None:
        local = self.local
        if local.replica:
            return self._drop_replica()
        if self.spec.desired is Desired.UNMANAGED and self.view.quorum and local.domain is DomainState.ABSENT:
            return a.Unmanage(self.uuid)
        return None

    def _drop_replica(self) -> a.Action | None:
        """Return a DropReplica if the secondary here still has the guest's replica from an earlier term."""
        replica = self.local.replica
        return a.DropReplica(self.uuid, self.record.term) if replica and 0 < replica.term < self.record.term else None

    # ------------------------------------------------------------ a former owner

    def _as_former_owner(self) -> a.Action | None:
        """Stop the engine and pause the domain that remain here from an earlier term. Destroy the domain once the new
        owner has run the guest, and so can no longer relinquish it, or has stopped it.
        """
        local, memory = self.local, self.memory
        if local.engine:
            return a.StopEngine(self.uuid)
        if local.domain is DomainState.UNKNOWN:
            return None
        if local.domain is DomainState.ABSENT:  # the guest has moved
            memory.switching, memory.move_failure, memory.switchover = False, None, Backoff()
            return None
        if self._owner_has_run_guest():
            may_stand_by = self.record.standby in (None, self.view.host) and self.spec.desired is Desired.RUNNING
            stays_up = self.step.member is not None and not self.is_shutting_down
            return a.DestroyGuest(self.uuid, retain_memory=may_stand_by and stays_up)
        return a.PauseGuest(self.uuid) if local.domain is DomainState.RUNNING and not local.held else None

    def _owner_has_run_guest(self) -> bool:
        if self.record.cause in (Cause.STANDBY, Cause.STOP):
            return True  # the guest has run on the owner, or its next start is a boot
        owner = self._report_of(self.record.owner)
        if owner is None or owner.restored or owner.stored is None or owner.stored.record != self.record:
            return False
        return not owner.never_ran and (owner.replica is None or owner.domain is DomainState.RUNNING)

    # ------------------------------------------------------------ the owner

    def _as_owner(self) -> a.Action | None:
        local, record = self.local, self.record
        if local.restored:
            return self._blocked(problems.stale_state(self.spec.name, record.term))
        if engine := local.responsive_engine:
            self.in_term.unfit = engine.unfit or engine.awaits_storage
        if local.never_ran and record.cause not in BEFORE_BOOT:
            return self._complete_promotion()
        if self._is_starting_replica():
            return None
        self.memory.restarts.observe(local.domain, local.end, self.now)
        if record.is_stopped:
            return self._while_stopped()
        if local.never_ran and local.domain is DomainState.RUNNING:  # it has bypassed the start gate
            return self._compare_and_swap(self.view.host, None, Cause.BOOT)
        if local.never_ran and record.previous and self._must_return_to(record.previous):
            return self._compare_and_swap(record.previous, None, Cause.RELINQUISH)
        if record.standby is None:  # no other host can start the guest, so the clients come first
            if local.engine:
                return a.StopEngine(self.uuid)
            if local.held:
                return a.ResumeGuest(self.uuid)
            if local.output_blocked and local.domain in (DomainState.RUNNING, DomainState.PAUSED):
                return a.UnblockOutput(self.uuid)
        elif self._is_reboot_blocked(record.standby):
            return self._standby_failed(record.standby, problems.standby_lost(self._name_of(record.standby)))
        if self.spec.desired is Desired.UNMANAGED:  # also with a preserved domain, whose shutdown never completes
            return self._unmanage()
        if record.standby and self._has_lost_device_model() and not self.obstacle:
            # The volumes here are intact, so a boot is better than a long wait for the guest's memory.
            is_late = self._has_lasted("device model lost", YIELD_LIMIT)
            is_up_to_date = local.engine is not None and local.engine.state in UP_TO_DATE
            may_yield = is_up_to_date and not self._has_lasted("old report of the standby", PEER_GRACE)
            return None if (self._may_fail_over() or may_yield) and not is_late else self._remove_standby()
        if action := self._record_crash():
            return action
        if local.domain is DomainState.ENDED and local.engine is None:
            if record.standby and self._has_better_copy(record.standby):  # the supervisor has to read why it has ended
                return self._blocked(problems.REPLICA_KEPT)
            if self.powering_off or (self.spec.shutdown and self.view.quorum):  # xl may restart or preserve it
                return a.DestroyGuest(self.uuid)
            return None if self._is_restart_delayed() else a.CompleteShutdown(self.uuid)
        if local.domain is DomainState.ABSENT:
            return self._without_domain()
        if self.powering_off and (request := self._request_shutdown()):
            return request
        action = self._replicate(record.standby) if record.standby else None
        # A guest that is shutting down no longer moves.
        if action or self.powering_off or self.in_term.standby_failed or self.memory.problem is problems.REPLICA_KEPT:
            return action
        if self.spec.shutdown or self.spec.change:  # a standby is chosen once the spec describes the next domain
            return self._update_spec() or self._shut_down()
        return self._update_spec() or self._place() or self._drop_replica()

    def _shut_down(self) -> a.Action | None:
        """Shut down or destroy the domain as the spec requests, or cancel a request that has failed. Replication
        continues meanwhile, so that the standby receives the last writes.
        """
        local, spec = self.local, self.spec
        if spec.shutdown is None or local.held or self.memory.switching:
            return None
        if self.obstacle:  # the request may have been cancelled, and the guest could not boot again
            return self._blocked(self.obstacle)
        if spec.shutdown is Shutdown.STOP and self.uuid in self.view.cluster.forced_stops:
            return a.DestroyGuest(self.uuid)
        if local.domain is DomainState.PAUSED:
            return self._write_spec(lifecycle.cancelled(spec, problems.SHUTDOWN_PAUSED))
        is_late = self._has_lasted("shutting down", SHUTDOWN_LIMIT)
        if is_late and local.domain is DomainState.RUNNING:
            return self._write_spec(lifecycle.cancelled(spec, problems.SHUTDOWN_TIMEOUT))
        return self._request_shutdown()

    def _request_shutdown(self) -> a.Action | None:
        is_due = self.local.domain is DomainState.RUNNING and not self._is_before(self.in_term.next_shutdown_request)
        return a.ShutDownGuest(self.uuid) if is_due else None

    def _has_lost_device_model(self) -> bool:
        """Return whether the guest's domain has lost its device model, and has not been handed over yet."""
        local, engine = self.local, self.local.engine
        if local.domain is DomainState.ABSENT or (engine and engine.state is EngineState.HANDED_OVER):
            return False
        return local.device_model_lost or (engine is not None and engine.fitness.device_model.failed)

    def _record_crash(self) -> a.Action | None:
        """Return the action, if any, that gets a crashed guest rebooted: mark a domain that has lost its device model
        as crashed, or set the spec to running for a guest that has crashed just after its start.
        """
        local, spec = self.local, self.spec
        # The guest may still serve through its PV drivers, so it is left running until it can boot.
        if local.device_model_lost and self.record.standby is None and not self.obstacle:
            return a.CrashGuest(self.uuid)
        if local.end is EndReason.CRASH and spec.ended:  # it was started, and has crashed before it was observed
            return self._write_spec(replace(spec, desired=Desired.RUNNING, ended=None))
        return None

    def _unmanage(self) -> a.Action | None:
        if not self.view.quorum:
            return self._blocked(problems.NO_QUORUM)
        self.memory.choice.chosen = None
        # An earlier compare-and-swap must not name a standby afterwards. And once this host no longer reports the
        # guest, only the record's cause lets a former owner destroy its domain.
        if self.record.standby or self._has_intent or self.record.cause is not Cause.STANDBY:
            return self._remove_standby()
        return a.Unmanage(self.uuid)

    def _update_spec(self) -> a.Action | None:
        """Make the spec describe the domain that runs here, and clear a request that has completed or failed."""
        local, memory, spec = self.local, self.memory, self.spec
        if not self.record.is_stopped:  # a stopped guest may return before its next boot
            spec = lifecycle.on_owner(spec, self.view.host)
        if spec.move_to and local.domain is DomainState.PAUSED and not (local.held or memory.switching):
            memory.move_failure = problems.NOT_RUNNING
        if memory.switching and not (local.engine and local.engine.state in _SWITCHING):
            memory.move_failure = memory.move_failure or problems.NOT_TAKEN_OVER
        if memory.move_failure and (memory.switching or spec.move_to):
            memory.switching = False
            memory.switchover.fail(self.now, problems.switchover_failed(memory.move_failure))
        if spec.move_to is None:
            memory.move_failure = None
        elif spec.move_to == self.view.host or memory.move_failure or self.record.cause is Cause.FAILOVER:
            spec = replace(spec, move_to=None)
        if local.domain is DomainState.RUNNING:
            spec = lifecycle.running(spec, local.info, has_standby=self.record.standby is not None)
            spec = lifecycle.with_origin(spec, self.view.host, self.view.cluster.hosts)
        return self._write_spec(spec)

    def _write_spec(self, spec: GuestSpec) -> a.Action | None:
        return a.UpdateSpec(self.uuid, self.spec, spec) if spec != self.spec and self.view.quorum else None

    # ------------------------------------------------------------ the owner after its claim has won

    def _complete_promotion(self) -> a.Action | None:
        """Return the next action after this host's claim has won: promote the replica, and wait for the guest to start.
        If it cannot start, relinquish it to a former owner that has its memory or newer disks, or else boot it here.
        If the start is blocked, a boot would be too. Then relinquish the guest if possible, and otherwise wait.
        """
        local, previous, in_term = self.local, self.record.previous, self.in_term
        state = local.replica.state if local.replica else None
        former = self._report_of(previous) if previous and previous in self.view.cluster.hosts else NO_REPORT
        awaits_former = former is None and not self._has_lasted_with_quorum("former owner unreachable", PEER_GRACE)
        has_domain = former is not None and former.domain in (DomainState.RUNNING, DomainState.PAUSED)
        if state is ReplicaState.CLAIMED:
            return a.Promote(self.uuid, self.record)
        if is_blocked := self._is_start_blocked(loses_memory=not has_domain):
            in_term.blocked_until = self.now + PEER_GRACE
        if state not in (None, ReplicaState.FAILED) and not (state is ReplicaState.PROMOTING and is_blocked):
            return None
        if self.obstacle or awaits_former:
            return self._blocked(self.obstacle)  # the secondary keeps trying meanwhile
        if local.domain is DomainState.RUNNING:  # an operator has unpaused it, so it may have replied to clients
            return self._compare_and_swap(self.view.host, None, Cause.BOOT)
        is_blocked |= in_term.promotion_cancelled and in_term.blocked_until > 0  # the evidence ends with the replica
        is_returned = is_blocked and previous and former and self._can_take_back(previous, former)
        if is_returned and local.replica and not (has_domain or self._has_lasted("may return", ERROR_GRACE)):
            return self._blocked(problems.START_BLOCKED)  # the secondary retries first, to keep the guest's memory
        if not is_returned and self._is_before(in_term.blocked_until):  # after a repair, the secondary retries first
            return self._blocked(problems.START_BLOCKED)
        if not is_returned and local.volumes_work is False:
            return None  # a boot would fail too, and the replica would be lost
        if not in_term.promotion_cancelled:
            return a.CancelPromotion(self.uuid)
        if previous and is_returned:
            return self._compare_and_swap(previous, None, Cause.RELINQUISH)
        can_resume = self._can_resume(previous, former) if previous and former and has_domain else False
        if can_resume is None:
            return None
        if previous and former and (can_resume or is_ahead(former.position, local.pending_boots)):
            # The last report of a host that has just failed lasts for seconds, and shows an earlier term.
            is_recent = former.stored is not None and former.stored.record == self.record
            if not (is_recent or self._has_lasted("former owner reachable", PEER_GRACE)):
                return None
            return self._compare_and_swap(previous, None, Cause.RELINQUISH)
        return self._compare_and_swap(self.view.host, None, Cause.BOOT)

    def _can_resume(self, host: HostId, former: GuestReport) -> bool | None:
        """Return whether a former owner that has the guest's domain could run it again; None: it may still recover.

        That needs working storage, an agent that can adopt the next term, and no hung engine. A claim without memory
        may be due to that storage, so the agent's own test is awaited, which begins when the engine has exited.
        """
        peer, is_boot = self.view.peers[host], bool(self.local.pending_boots)
        if former.awaits_storage and (is_boot or former.volumes_work):
            return False  # the claim has already waited for that storage, or the guest has received an I/O error
        has_adopted = former.stored is not None and former.stored.record == self.record
        cannot_adopt = peer.state_problem is not None and not (has_adopted or peer.etcd_problem)
        is_hung = former.engine is not None and former.responsive_engine is None
        is_unfit = former.awaits_storage or cannot_adopt or is_hung
        if (is_unfit or (is_boot and former.engine)) and not self._has_lasted("former owner is unfit", STORAGE_LIMIT):
            return None
        return not is_unfit

    def _is_start_blocked(self, *, loses_memory: bool) -> bool:
        """Return whether the start of a promoted guest hangs, or this host's storage has failed. The limits are those
        of a pair. `loses_memory`: the replica is the only copy of the guest's memory, so a slow start gets more time.
        """
        replica, works = self.local.replica, self.local.volumes_work
        is_promoting = replica is not None and replica.state is ReplicaState.PROMOTING
        hangs = is_promoting and self._has_lasted("promoting", FAILOVER_LIMIT if loses_memory else PROCESS_LIMIT)
        # The secondary tests only open volumes. This host's own test pauses for each attempt, and the timer must not.
        has_failed = not works and self._has_lasted("volumes fail", STORAGE_LIMIT) and works is False
        return hangs or has_failed or (replica is not None and replica.fitness.storage.failed)

    def _can_take_back(self, host: HostId, former: GuestReport) -> bool:
        """Return whether the former owner has working volumes with every confirmed write, by a report from after the
        claim, and would run the guest. Nothing else justifies outdating the copy here, whose storage may recover.
        """
        if not (former.volumes_work and former.stored and former.stored.record == self.record) or former.restored:
            return False
        would_not_boot = former.domain is DomainState.ABSENT and self.view.cluster.hosts[host].is_shutting_down
        if would_not_boot or former.engine or self.view.peers[host].powering_off:  # an engine has to end first
            return False
        is_same = former.base_generation == self.local.base_generation != ""  # otherwise one host was rolled back
        return is_same or is_ahead(former.position, self.local.pending_boots)

    def _must_return_to(self, previous: HostId) -> bool:
        """Return whether to relinquish a guest in the term of its first boot here: the copy here is unusable or
        outdated, and the former owner can take it back. Once the intent is stored, the gate admits no boot.

        Sound disks that fail to boot are moved instead, unless the former owner has its domain. That host has crashed,
        and may have lost writes without a trace.
        """
        former = self._report_of(previous) if previous in self.view.cluster.hosts else None
        fails = self._boot_failure() is not None
        # The volumes are not tested during a boot, so this includes one that hangs.
        is_blocked = not self.local.volumes_work and self._has_lasted("volumes fail", PEER_GRACE)
        if former is None or self.spec.desired is not Desired.RUNNING or not self._can_take_back(previous, former):
            return False
        if is_blocked or self.is_shutting_down or is_ahead(former.position, self.local.pending_boots):
            return True
        return fails and former.domain in (DomainState.RUNNING, DomainState.PAUSED)

    def _is_starting_replica(self) -> bool:
        """Return whether this host's secondary may still be promoting the guest's replica. The ownership record does
        not show that, because it marks the guest as having run here before the guest starts.
        """
        local, replica = self.local, self.local.replica
        if replica and replica.state is ReplicaState.PROMOTING and replica.term == self.record.term:
            return True
        no_domain_yet = local.permitted and local.domain is DomainState.ABSENT and local.end is None
        responds = self.view.local.secondary_ready and not (replica and replica.state is ReplicaState.UNRESPONSIVE)
        is_unknown = self.record.cause in _PROMOTIONS and no_domain_yet and not responds
        return is_unknown and not self._has_lasted("secondary not ready", PROCESS_LIMIT)

    # ------------------------------------------------------------ the owner without a domain

    def _without_domain(self) -> a.Action | None:
        local, spec = self.local, self.spec
        self.memory.choice.chosen, self.memory.switching = None, False
        if self.is_shutting_down and lifecycle.is_to_run(spec):
            return None  # the host's shutdown has ended the guest, which is to run again afterwards
        is_requested = local.end is not EndReason.POWEROFF or self.now >= self.memory.poweroff_until
        # If the secondary fails to boot a mirrored guest, the toolstack destroys the domain as an operator would.
        has_failed = local.replica is not None and local.replica.state is ReplicaState.FAILED
        ended = local.permitted and local.end in _REQUESTED_ENDS and is_requested and not has_failed
        if ended and spec.ended is None:
            return self._write_spec(replace(lifecycle.ended(spec, local.end), learner=None, move_term=0))
        if spec.move_to and self.view.quorum and (spec.desired is Desired.STOPPED or self.record.standby is None):
            if spec.move_to != self.view.host:
                self.memory.switchover.fail(self.now, problems.switchover_failed(problems.NOT_RUNNING))
            return self._write_spec(replace(spec, move_to=None))
        if self._is_engine_finishing():
            return None
        if spec.desired is Desired.STOPPED:
            return self._complete_stop()
        if local.engine:
            return a.StopEngine(self.uuid)
        if self._is_replicated_from_elsewhere():  # also after a fast reboot, until the standby's peer timeout
            is_clone = self._has_lasted("replicated from elsewhere", PROCESS_LIMIT)
            return self._blocked(problems.ORIGINAL_RUNNING if is_clone else self.obstacle or problems.AWAITING_FAILOVER)
        if (self.in_term.unfit or not ended) and self._may_fail_over():
            return self._blocked(self.obstacle or problems.AWAITING_FAILOVER)
        if self.record.standby and self._has_better_copy(self.record.standby):  # a new term would outdate it
            return self._blocked(problems.REPLICA_KEPT)
        if spec.moves_by_reboot and self._awaits_claim():
            return self._blocked(self.obstacle)
        if spec.shutdown:
            return self._complete_stop()
        return None if self._is_restart_delayed() else self._boot()

    def _awaits_claim(self) -> bool:
        """Return whether to leave a guest that has shut down for a move to its standby, instead of booting it here."""
        report = self._report_of(self.record.standby) if self.record.standby else None
        limit = PROCESS_LIMIT if report and report.up_to_date else PEER_GRACE
        return not self._has_lasted_with_quorum("shut down to move", limit)

    def _complete_stop(self) -> a.Action | None:
        """Return the next action for a guest that has shut down: remove the standby from its term record, so that no
        other host can resume it. If it is to run again, then clear the shutdown request in its spec.
        """
        if not lifecycle.is_to_run(self.spec):
            return self._remove_standby(Cause.STOP)
        if self.record.standby:
            return self._remove_standby()
        return self._write_spec(lifecycle.shutdown_completed(self.spec))

    def _is_replicated_from_elsewhere(self) -> bool:
        """Return whether the standby still receives heartbeats for the guest, although this host has rebooted since the
        term began. If that lasts, another machine with this host's identity runs the guest.
        """
        report = self._report_of(self.record.standby) if self.record.standby and not self.local.permitted else None
        replica = report.replica if report else None
        return replica is not None and replica.term == self.record.term and replica.peer_connected

    def _is_restart_delayed(self) -> bool:
        """Return whether the guest has crashed, and its back-off has not passed."""
        restarts = self.memory.restarts
        delayed = self.local.end in CRASHES and self._is_before(restarts.not_before)
        if delayed:
            self.memory.problem = problems.crash_loop(restarts.crashes, restarts.delay // SECOND)
        return delayed

    def _is_engine_finishing(self) -> bool:
        """Return whether the engine is sending the last writes of a domain that has ended, or awaits its reboot."""
        engine = self.local.engine
        if engine is None or engine.state is EngineState.PEER_LOST or self.local.end is EndReason.HOST_LOST:
            return False
        return not self._has_lasted("engine without domain", PROCESS_LIMIT)

    def _may_fail_over(self) -> bool:
        """Return whether this owner should wait for the standby's takeover, instead of recovering the guest here. It
        waits, with timeouts, if the standby may have a replica, or has current disks after a crash of this host.
        """
        standby = self.record.standby
        if standby is None or standby not in self.view.cluster.hosts:
            return False
        if self.obstacle:
            return True  # the standby could not have claimed the guest, so no timer runs
        report = self._report_of(standby)
        if report is None or (report.replica and report.replica.state is ReplicaState.UNRESPONSIVE):
            return not self._has_lasted("standby unreachable", PEER_GRACE)
        if _has_replica(report):
            replica = report.replica
            is_awaited = self.local.has_lost_guest or (replica and replica.state is ReplicaState.CLAIMING)
            is_unfit = is_awaited and replica is not None and replica.fitness.failure
            cannot_claim = is_unfit and self._has_lasted("standby is unfit", PROCESS_LIMIT)
            return not (self._has_lasted("standby has a replica", FAILOVER_LIMIT) or cannot_claim)
        if not (report.up_to_date and self.local.has_lost_guest):
            return False
        host = self.view.peers[standby]  # one that is still starting has not yet had a chance to claim
        has_declined = host.secondary_ready and not host.etcd_problem and self._has_lasted("may claim", PEER_GRACE)
        return not (self._has_lasted("standby is up to date", PROCESS_LIMIT) or has_declined)

    def _boot(self) -> a.Action | None:
        """Return the next action towards booting the guest from its disks here. A new term with the cause `boot` comes
        first, because only a compare-and-swap excludes a concurrent claim by the standby.
        """
        local, record = self.local, self.record
        may_boot = record.cause in (Cause.BOOT, Cause.FORCED) and local.permitted and local.end not in _FINAL_ENDS
        if not may_boot or self.step.member is None:
            return self._compare_and_swap(self.view.host, None, Cause.BOOT)
        if not self.view.quorum and record.cause is Cause.BOOT:
            return self._blocked(problems.NO_QUORUM)  # the guest may have been stopped since
        for host in self.view.peers:
            if is_ahead((self._report_of(host) or NO_REPORT).position, local.pending_boots):
                return self._blocked(problems.older_copy(self._name_of(host)))
        spec, failed = replace(lifecycle.on_owner(self.spec, self.view.host), ended=None), self.in_term.failed_boot
        if self.view.quorum:  # an override must boot the guest without this write
            spec = lifecycle.start_handled(spec)
        if failed and failed[0] == spec:
            spec = lifecycle.cancelled(spec, problems.change_failed(failed[1]))
        if spec != self.spec:
            return self._write_spec(spec)
        self.in_term.failed_boot = None
        if self._must_move_to_boot():
            return self._compare_and_swap(self.view.host, None, Cause.STOP)
        if local.never_ran and self._has_intent:  # only a later record excludes a relinquish that has timed out
            return self._compare_and_swap(self.view.host, None, Cause.BOOT)
        return self._drop_replica() or a.BootGuest(self.uuid, self.spec)

    def _must_move_to_boot(self) -> bool:
        """Return whether the guest's boots keep failing here, so that its disks are to move to another host."""
        memory, failure = self.memory, self._boot_failure()
        if failure is None:
            return False
        if not self._is_before(memory.boot_moves.until) and self.choice.successors():
            memory.boot_failure = problems.boot_failed(failure)
            memory.boot_moves.start(self.now)
        return memory.boot_failure is not None

    def _boot_failure(self) -> Problem | None:
        """Return why the guest's last boot has failed, if those of its present definition have for PEER_GRACE."""
        _, retry = self.in_term.retries.get(a.BootGuest, (None, Backoff()))
        has_failed = retry.problem is not None and not self.spec.change
        return retry.problem if has_failed and self._has_lasted_with_quorum("boot fails", PEER_GRACE) else None

    # ------------------------------------------------------------ a stopped guest

    def _while_stopped(self) -> a.Action | None:
        local, memory, target = self.local, self.memory, self.spec.move_to
        if local.engine:
            return a.StopEngine(self.uuid)
        if self.spec.desired is Desired.UNMANAGED:
            return self._unmanage()
        if local.domain is DomainState.UNKNOWN:
            return None
        if local.domain is not DomainState.ABSENT:
            # The gate has admitted it just before this term. A domain that it refuses is paused, and soon disappears.
            is_admitted = local.domain is not DomainState.PAUSED or self._has_lasted("paused", PROCESS_LIMIT)
            return self._remove_standby() if is_admitted else None
        if target and target != self.view.host and self._is_unavailable(target):
            memory.move_failure = problems.target_unavailable(self._name_of(target))
        copy = local.copy_in(self.record)
        needs_copy = target not in (None, self.view.host, self.record.standby)
        if needs_copy and copy and copy.state in (CopyState.MODIFIED, CopyState.AHEAD):
            memory.move_failure = copy.problem  # such volumes are not sent to a learner
        return (self._update_spec() if memory.move_failure else None) or self._drop_replica() or self._manage_disks()

    def _manage_disks(self) -> a.Action | None:
        if self.obstacle:
            return self._blocked(self.obstacle)
        guest, memory = StoppedGuest(self.choice), self.memory
        if memory.boot_failure and not (self._is_before(memory.boot_moves.until) and guest.can_move):
            memory.boot_failure = None
        is_owner = self.record.owner == self.view.host
        decision = guest.as_owner(may_boot=not memory.boot_failure) if is_owner else guest.as_standby()
        memory.problem = memory.boot_failure or guest.problem
        return self._propose(decision) if isinstance(decision, TermRecord) else decision

    # ------------------------------------------------------------ the owner with a standby

    def _replicate(self, standby: HostId) -> a.Action | None:
        """Keep an engine running, and remove a standby that has failed."""
        engine, in_term, name = self.local.engine, self.in_term, self._name_of(standby)
        if self.step.is_removed(standby):
            return self._standby_failed(standby, problems.standby_lost(name))
        if engine is None:
            return self._start_engine(standby)
        match engine.state:
            case EngineState.PEER_LOST:
                return self._standby_failed(standby, problems.standby_lost(name))
            case EngineState.HANDED_OVER:
                self.memory.switching = True
                if self._has_lasted_with_quorum("handed over", PEER_GRACE):
                    return self._standby_failed(standby, problems.NOT_TAKEN_OVER)
                self.memory.problem = self.obstacle
            case EngineState.UNRESPONSIVE:
                if self._has_lasted("engine hung", HUNG_LIMIT if self.local.output_blocked else PROCESS_LIMIT):
                    return a.StopEngine(self.uuid)
            case EngineState.SYNCING:
                report = self._report_of(standby)
                if report and report.replica is None and self._has_lasted("no session", PROCESS_LIMIT):
                    return self._standby_failed(standby, problems.standby_lost(name))
            case _ if engine.is_at_level:
                in_term.engine_starts = 0
        if engine.outdated and engine.state in REPLICATING and not self.obstacle:
            return self._remove_standby()  # one engine serves one term
        in_term.standby_failed = False
        return None

    def _reload_engine(self) -> a.Action | None:
        """Return a ReloadEngine if the guest's engine is replicating with other options than it should have."""
        engine = self.local.engine
        if engine is None or engine.state not in REPLICATING or not self.view.quorum:
            return None
        options = {**self.spec.options, "mode": "remus"} if self._needs_memory_to_move(engine) else self.spec.options
        is_due = engine.term == self.record.term and engine.options != options
        return a.ReloadEngine(self.uuid, options) if is_due else None

    def _needs_memory_to_move(self, engine: EngineReport) -> bool:
        """Return whether to replicate the memory of a guest in --mode disks, because its switchover is next. The engine
        could do that within StartSwitchover, but the agent could then neither cancel it nor shut the guest down.
        """
        standby = self.view.cluster.hosts.get(self.record.standby or "")
        is_raised = engine.options.get("mode") != self.spec.options.get("mode")
        if standby is None or not (engine.mode == "disks" or is_raised):
            return False
        is_next = self.spec.move_to == standby.id or self.spec.move_term == self.record.term or self.is_shutting_down
        is_live = not lifecycle.reboot_reason(self.spec, engine, self.view.peers.get(standby.id))
        return is_next and is_live and self._is_move_due(standby) and not (self.spec.shutdown or self.powering_off)

    def _is_reboot_blocked(self, standby: HostId) -> bool:
        """Return whether a reboot seems to wait at the start gate, which needs a reply from the standby."""
        if self.local.engine and self.local.engine.state in (*UP_TO_DATE, EngineState.HANDED_OVER):
            return False  # the domain exists, and the hypervisor does not respond
        peer = self.view.peers.get(standby)
        limit = PROCESS_LIMIT if peer and peer.secondary_ready else PEER_GRACE
        is_between_domains = self.local.domain in (DomainState.ENDED, DomainState.UNKNOWN)
        return is_between_domains and self._has_lasted_with_quorum("rebooting", limit)

    def _start_engine(self, standby: HostId) -> a.Action | None:
        local, name = self.local, self._name_of(standby)
        report = self._report_of(standby)
        adopted = report is not None and report.stored is not None and report.stored.record == self.record
        runnable = local.domain is DomainState.RUNNING and not local.held
        if self.obstacle:  # only acks can release the output now
            self.in_term.standby_failed = False
            self.memory.problem = self.obstacle
            # The session of a new engine would outdate a standby that has the only sound disks.
            is_due = runnable and (adopted or local.output_blocked) and not local.storage_suspect
            return a.StartEngine(self.uuid, self.spec) if is_due else None
        if self.in_term.engine_starts and runnable and not self.memory.attempts.has_failed_in_term:  # it was killed
            self.memory.attempts.failed(problems.engine_failed(name), self.now)
        # A new engine keeps the replica until a client waits. It could not tell that the guest has seen an I/O error.
        is_unfit = local.output_blocked and (self.in_term.unfit or local.storage_suspect or not runnable)
        if is_unfit or local.held or self.in_term.engine_starts >= ENGINE_STARTS_MAX:
            return self._standby_failed(standby, problems.engine_failed(name), first=RETRY_FIRST)
        if runnable and (local.output_blocked or (adopted and self.view.peers[standby].secondary_ready)):
            self.in_term.standby_failed = False
            return a.StartEngine(self.uuid, self.spec)
        if self._has_lasted("standby not ready", PEER_GRACE):
            return self._standby_failed(standby, problems.standby_lost(name))
        return None

    def _standby_failed(self, standby: HostId, problem: Problem, first: int = BACKOFF_FIRST) -> a.Action | None:
        if self._awaits_takeover(standby):
            return self._blocked(self.obstacle or problems.REPLICA_KEPT)
        if not (self.obstacle or self.step.is_removed(standby)) and self._is_before(self.step.grace_end):
            return None
        if not self.in_term.standby_failed and not self.obstacle:
            self.in_term.standby_failed = True
            self.memory.host_failed(self.spec, standby, self.now, problem, first)
            engine, attempts = self.local.engine, self.memory.attempts
            if engine or not attempts.has_failed_in_term:  # otherwise the primary has exited with a precise message
                cause = (self._report_of(standby) or NO_REPORT).problem or (engine.problem if engine else None)
                attempts.failed(problems.with_cause(problem, cause), self.now)
        return self._remove_standby()

    def _awaits_takeover(self, standby: HostId) -> bool:
        """Return whether this owner should keep the standby and wait for its takeover, because this host is unfit or
        cannot determine the state of the guest's domain.
        """
        is_unknown = self.local.domain is DomainState.UNKNOWN and _has_replica(self._report_of(standby) or NO_REPORT)
        return (self.in_term.unfit or is_unknown) and self._may_fail_over()

    def _has_better_copy(self, standby: HostId) -> bool:
        """Return whether the standby may have the only sound copy of a guest that is to run, because this host's
        storage has failed. A standby with only the disks stops counting as such if the storage here works again, and
        that standby has not claimed the guest within FAILOVER_LIMIT.
        """
        if not self.local.awaits_storage or self.spec.desired is not Desired.RUNNING:
            return False
        report, engine = self._report_of(standby), self.local.engine
        if report is None or _has_replica(report):
            return standby in self.view.cluster.hosts
        if self.local.output_blocked and not (report.up_to_date or self._has_lasted("no replica", PEER_GRACE)):
            return standby in self.view.cluster.hosts  # the report may be older than the first epoch
        works_again = engine is not None and engine.fitness.storage.ok
        has_declined = works_again and self._has_lasted_with_quorum("standby does not claim", FAILOVER_LIMIT)
        return standby in self.view.cluster.hosts and report.up_to_date and not has_declined

    def _remove_standby(self, cause: Cause = Cause.STANDBY) -> a.Action | None:
        """Return the next action towards a term without a standby, in which the output is unblocked. The standby is
        kept if this host's storage has failed and the standby may have the only sound copy.
        """
        if self.record.standby and self._has_better_copy(self.record.standby):
            return self._blocked(problems.REPLICA_KEPT)
        return self._compare_and_swap(self.view.host, None, cause)

    # ------------------------------------------------------------ placement and switchover

    @cached_property
    def choice(self) -> StandbyChoice:
        """The StandbyChoice that selects the guest's standby in this step. Use it only while etcd's record can be
        changed, and only on the owner or on a stopped guest's standby.
        """
        return StandbyChoice(
            view=self.view,
            uuid=self.uuid,
            spec=self.spec,
            record=self.record,
            memory=self.memory.choice,
            placement=self.step.placement,
            queue=self.step.queue,
            now=self.now,
            is_before=self._is_before,
            has_lasted=self._has_lasted,
        )

    def _place(self) -> a.Action | None:
        """Return the next action, if any, to choose or replace a running guest's standby, or to switch over to it."""
        memory, target = self.memory, self.spec.move_to
        standby = self.view.cluster.hosts.get(self.record.standby or "")
        if memory.switching or self.obstacle or self.local.domain is not DomainState.RUNNING:
            # An outage of etcd affects every host, so it is no fault of the standby.
            memory.choice.replacement.observe(self.record, None, self.now, protected=False)
            if memory.switching or (standby and not (standby.drain or target or self.drain)):
                return None
            return self._blocked(problems.PAUSED if self.local.domain is DomainState.PAUSED else self.obstacle)
        if target and self._is_unavailable(target):
            cause = self.local.engine.memory_obstacle if self.local.engine and target == self.record.standby else None
            memory.move_failure = cause or problems.target_unavailable(self._name_of(target))
            return self._update_spec()
        choice = self.choice
        decision = choice.decide() or (self._switch_over(standby) if standby else None) or choice.release()
        memory.problem = choice.problem or memory.problem
        if not isinstance(decision, SetStandby):
            return decision
        if decision.host is None:
            return self._remove_standby()
        return self._compare_and_swap(self.view.host, decision.host, Cause.STANDBY)

    def _is_unavailable(self, target: HostId) -> bool:
        if target == self.record.standby and self._cannot_replicate_memory():
            return True  # otherwise the move would return the guest to this standby after each replacement
        is_candidate = any(host.id == target for host in self.step.placement.candidates(self.uuid))
        return not is_candidate and self._has_lasted_with_quorum("target unavailable", PEER_GRACE)

    def _cannot_replicate_memory(self) -> bool:
        """Return whether the standby is too slow for the guest, or that has stayed mirrored for PEER_GRACE because of
        an obstacle on either host.
        """
        engine = self.local.engine
        if engine is None:
            return False
        return bool(engine.memory_obstacle and self._has_lasted("memory obstacle", PEER_GRACE)) or engine.backs_off

    def _switch_over(self, standby: Host) -> a.Action | None:
        """Move the guest to its standby, on request, for a drain, or to renew its device model. A mirrored guest is
        handed over once it is protected. If it cannot be, it is shut down, and the standby boots it.
        """
        engine, target = self.local.engine, self.spec.move_to
        is_due = self._is_move_due(standby)
        renews = not (is_due or target or standby.drain) and self._may_renew_device_model(standby.id)
        if not (is_due or renews) or engine is None or engine.state not in UP_TO_DATE:
            return None
        report = self._report_of(standby.id)  # only its agent can claim, and it commits the first epoch after the ack
        if report is None:
            return self._blocked(None if target else problems.drain_blocked(None))
        if report.replica is None or report.replica.state is not ReplicaState.STANDBY:
            return None
        if target != standby.id and engine.is_at_level:
            if self._is_before(self.memory.switchover.until):
                return None
            if (action := self.choice.request_turn()) or not self.choice.has_turn:
                return action
        if engine.state is EngineState.PROTECTED:
            return a.StartSwitchover(self.uuid, renews_device_model=renews, urgent=self.is_shutting_down)
        reboots = lifecycle.reboot_reason(self.spec, engine, self.view.peers[standby.id]) is not None
        # No command has named this reboot, but the guest would otherwise go down with the host.
        reboots |= self.is_shutting_down and self._cannot_replicate_memory()
        return self._write_spec(replace(self.spec, shutdown=Shutdown.RESTART, move_to=standby.id)) if reboots else None

    def _is_move_due(self, standby: Host) -> bool:
        """Return whether a request or a drain asks for the guest to move to its present standby."""
        if self.is_shutting_down:  # any host that stays up is better than this one
            return not standby.is_shutting_down
        target = self.spec.move_to
        return not standby.drain and (target == standby.id or (target is None and self.drain is not None))

    def _may_renew_device_model(self, standby: HostId) -> bool:
        """Return whether to switch over in order to replace a device model whose memory has grown. That is not urgent,
        so it is done only while both hosts report the guest as protected.
        """
        engine = self.local.engine
        if engine is None or not engine.device_model_needs_renewal or engine.state is not EngineState.PROTECTED:
            return False
        return self.local.is_protecting and (self._report_of(standby) or NO_REPORT).is_protecting

    def _has_obsolete_learner(self) -> bool:
        """Return whether to stop copying the disks to the learner, because the copy has failed or is no longer wanted.
        A failed copy is also recorded as a failure of that host.
        """
        learner, spec = self.local.learner, self.spec
        if learner is None:
            return False
        if (learner.host, learner.term) != (spec.learner, self.record.term) or spec.desired is Desired.UNMANAGED:
            return True
        if self.step.is_removed(learner.host):
            return True
        if learner.state is LearnerState.FAILED and not self.in_term.learner_failed:
            self.in_term.learner_failed, name = True, self._name_of(learner.host)
            why = problems.standby_refused(name, learner.problem or problems.standby_lost(name))
            self.memory.host_failed(spec, learner.host, self.now, why)
        return learner.state is LearnerState.FAILED

    # ------------------------------------------------------------ primitives

    def _report_of(self, host: HostId) -> GuestReport | None:
        """Return another host's report of the guest; None: its agent is unreachable."""
        report = self.view.peers.get(host)
        return report.guests.get(self.uuid, NO_REPORT) if report else None

    def _name_of(self, host: HostId) -> str:
        member = self.view.cluster.hosts.get(host)
        return member.name if member else host

    def _blocked(self, problem: Problem | None) -> a.Action | None:
        self.memory.problem = problem
        return None

    def _has_lasted(self, condition: str, duration: int) -> bool:
        """Return whether the named condition, which holds now, has held for `duration` ns. The timer starts at the
        first call, and is reset by any step that does not make this call.
        """
        since = self.in_term.timers[condition] = self._timers.get(condition, self.now)
        return not self._is_before(since + duration)

    def _has_lasted_with_quorum(self, condition: str, duration: int) -> bool:
        """Return whether the named condition has held for `duration` ns while the guest's record in etcd could be
        changed. An outage of etcd restarts the timer. Use it to wait for a host that such an outage may delay.
        """
        return not self.obstacle and self._has_lasted(condition, duration)

    def _is_before(self, time: int) -> bool:
        """Return whether `time` is in the future. If so, schedule another step for that time."""
        if self.now < time:
            self.memory.deadline = min(time, self.memory.deadline or time)
        return self.now < time


def _has_replica(standby: GuestReport) -> bool:
    """Return whether the standby may have a complete replica, or has claimed the guest."""
    has_claim = standby.stored is not None and standby.stored.has_claim
    return has_claim or (standby.replica is not None and standby.replica.state is not ReplicaState.SYNCING)
