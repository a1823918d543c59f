"""The inputs of the reconciler's rules in one step, and the helpers that they share. Pure; times are nanoseconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import authority, problems
from checkpointd.cluster.machine.copies import assess
from checkpointd.cluster.machine.memory import Memory, TermMemory
from checkpointd.cluster.machine.move_queue import MoveQueue
from checkpointd.cluster.machine.phases import phase_of
from checkpointd.cluster.machine.placement import NO_REPORT, Placement
from checkpointd.cluster.machine.standby_choice import StandbyChoice
from checkpointd.cluster.machine.waits import Unlimited, Wait
from checkpointd.cluster.reports import DomainState, HostReport
from checkpointd.ha.schema import GuestSpec
from checkpointd.ha.term import BEFORE_BOOT, PROMOTIONS, Cause, HostId, TermRecord
from checkpointd.util.problem import Problem


class Step:
    """The facts that the decisions for all guests share in one call of Reconciler.step()."""

    def __init__(self, view: a.View, now: int, memory: Mapping[str, Memory], queue: MoveQueue, grace_end: int) -> None:
        self.view, self.now, self._memory, self.queue = view, now, memory, queue
        self.grace_end = grace_end  # see OutageGrace
        self.freeze = authority.detect_restore(view) if view.quorum else None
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


class Situation:
    """One guest in one step. Its construction begins that step in `memory`.

    `record` is the one that is in effect here. That is etcd's (`published`), unless this host has stored an override or
    a later term, or the guest is frozen. `here` and `peer` are the assessed copies. The owner's peer is its standby, or
    else the former owner. Any other host's peer is the owner.
    """

    def __init__(self, step: Step, uuid: str, memory: Memory) -> None:
        view, guest = step.view, step.view.cluster.guests[uuid]
        self.step, self.view, self.now, self.host = step, view, step.now, view.host
        self.uuid, self.spec, self.published, self.memory = uuid, guest.spec, guest.record, memory
        self.local = view.local.guests.get(uuid, NO_REPORT)
        self.drain = step.member.drain if step.member else None
        self.powering_off = view.local.powering_off  # without quorum, this host's entry does not show it
        self.is_shutting_down = self.powering_off or (step.member is not None and step.member.is_shutting_down)
        self.frozen = view.cluster.frozen_guests.get(uuid)

        stored = self.local.stored
        term = stored.record.term if stored else 0
        if memory.in_term.term != term:
            memory.in_term = TermMemory(term)
        self.in_term, self.timers = memory.in_term, memory.in_term.timers
        self.timers.begin_step(self.now)
        self.in_term.override = authority.pending_override(view, uuid, self.in_term.override)

        is_forced = stored is not None and authority.is_forced(stored, guest.record)
        is_kept = is_forced or self.frozen or guest.record.term <= term
        self.record = stored.record if stored and is_kept else guest.record
        self.obstacle = self._obstacle(is_forced=is_forced)  # why the record cannot change now; None: it can
        self.phase = phase_of(self.record, self.spec, self.local)
        self.here, self.peer = assess(view.local, uuid, self.record), assess(self._peer_report(), uuid, self.record)

    def _obstacle(self, *, is_forced: bool) -> Problem | None:
        if obstacle := self.frozen or (problems.forced(self.spec.name) if is_forced else self.step.obstacle):
            return obstacle
        stored = (peer.guests.get(self.uuid, NO_REPORT).stored for peer in self.view.peers.values())
        is_behind = any(each and authority.is_ahead_of_etcd(each.record, self.record) for each in stored)
        return problems.PEER_AHEAD if is_behind or self.in_term.override else None

    def _peer_report(self) -> HostReport | None:
        record = self.record
        if peer := record.standby if record.owner == self.host else record.owner:
            return self.view.peers.get(peer)
        if record.previous and record.previous in self.view.cluster.hosts:
            return self.view.peers.get(record.previous)
        return HostReport()  # there is no host to wait for

    @property
    def has_standby(self) -> bool:
        """Whether the record names a standby that is still a member of the cluster."""
        return self.record.standby in self.view.cluster.hosts

    @property
    def has_intent(self) -> bool:
        return self.local.stored is not None and self.local.stored.intent > self.record.term

    def name_of(self, host: HostId) -> str:
        member = self.view.cluster.hosts.get(host)
        return member.name if member else host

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
            is_before=self.is_before,
            has_lasted=self._has_lasted,
        )

    # ------------------------------------------------------------ waits

    def wait(self, timer: str, limit: int, problem: Problem | None = None) -> Wait | None:
        """Return a Wait until `timer` has run for `limit` ns, and schedule a step for then. None: it has."""
        remaining = limit - self.timers.elapsed(timer)
        if remaining <= 0:
            return None
        if self.timers.is_running(timer):
            self.is_before(self.now + remaining)
        return Wait(self.now + remaining, problem)

    def wait_until(self, time: int, problem: Problem | None = None) -> Wait | None:
        """Return a Wait until `time`, and schedule a step for then. None: it has passed."""
        return Wait(time, problem) if self.is_before(time) else None

    def wait_for_arbiter(self) -> Wait | None:
        """Return a Wait while the guest's record cannot change."""
        return Wait(Unlimited.ARBITER, self.obstacle) if self.obstacle else None

    def is_before(self, time: int) -> bool:
        """Return whether `time` is in the future. If so, schedule another step for that time."""
        return self.memory.is_before(time, self.now)

    def _has_lasted(self, condition: str, duration: int) -> bool:
        self.timers.update(condition, condition)
        return self.wait(condition, duration) is None

    # ------------------------------------------------------------ writes to etcd

    def next_term(self, owner: HostId, standby: HostId | None, cause: Cause) -> a.Action | Wait:
        """Return the next action towards a term with this owner, standby and cause."""
        new = self.record.next(owner, standby, cause)
        return self.propose(replace(new, previous=self.record.owner) if cause in PROMOTIONS else new)

    def propose(self, new: TermRecord) -> a.Action | Wait:
        """Return the next action towards replacing the adopted record with `new`: StoreIntent, then CompareAndSwap. The
        intent comes first because etcd can apply the change at any later time. Until the guest has run on a new owner,
        the record keeps naming the former one, so that the guest can still be relinquished.
        """
        local, previous = self.local, self.record.previous
        if wait := self.wait_for_arbiter():
            return wait
        has_not_run = local.never_ran and local.domain is not DomainState.RUNNING
        if previous and has_not_run and new.cause in BEFORE_BOOT and new.standby is None:
            new = replace(new, previous=previous, generation=local.base_generation)
        return a.CompareAndSwap(self.uuid, self.record, new) if self.has_intent else a.StoreIntent(self.uuid, new.term)

    def write_spec(self, spec: GuestSpec) -> a.Action | Wait:
        """Return the action that replaces the guest's spec with a different one."""
        if self.view.quorum:
            return a.UpdateSpec(self.uuid, self.spec, spec)
        return Wait(Unlimited.ARBITER, problems.NO_QUORUM)
