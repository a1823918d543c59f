"""Decides which host becomes a guest's standby or learner, and when (docs/design/cluster.md, "Placement"). Pure.

    no standby       take the host with the shortest sync, or wait for one that is about to return
    standby syncing  abandon the sync for a host that would finish much sooner
    up to date       if the standby has to go, or shares the owner's zone: copy the disks to a learner, wait for the
                     guest's turn, and replace it

Safety depends on none of this. Times are nanoseconds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import move_queue, problems
from checkpointd.cluster.machine.placement import (
    MUCH_SOONER,
    NO_REPORT,
    Placement,
    bytes_to_sync,
    memory_bytes,
    sync_time,
)
from checkpointd.cluster.machine.replacement import Replacement, is_unfit, standby_fault
from checkpointd.cluster.machine.timers import BACKOFF_FIRST, Backoff, HoldDown
from checkpointd.cluster.reports import UP_TO_DATE, EngineState, LearnerState, VolumeReport
from checkpointd.daemon.protection import STANDBY_SLOW
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.units import MINUTE, SECOND
from checkpointd.ha.schema import Drain, GuestSpec, Host
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util.problem import Problem

REBOOT_LIMIT: Final = 10 * MINUTE  # for a host that has announced its reboot; a server's firmware takes minutes
RETURN_LIMIT: Final = 10 * SECOND  # for any other host: a daemon restarts, or a link comes up
RETURN_SHARE: Final = 10  # that wait adds at most 1/10 to the sync which it may avoid
HANDOVER_LIMIT: Final = 10 * SECOND  # for the former owner to destroy its domain; 1 s more for each GiB of it
ABANDON_DELAY: Final = 3 * SECOND  # for which a host must be the much better one; longer than a poll
ABANDON_GROWTH: Final = 4  # of that delay with each abandoned sync: 12 s after one, 51 minutes after five
LEARNER_HOLD: Final = 5 * MINUTE  # a copy of hours continues while its cause or its host's agent is briefly absent
# Before a guest that a host was too slow to protect is tried there again. Each attempt can stall the clients twice.
RETRY_SLOW: Final = 60 * MINUTE
# The first and the longest time between two planned replacements whose new standby has failed during its sync, and
# between two changes from a working learner to a better one.
MOVE_HOLD_DOWN: Final = MINUTE, 60 * MINUTE
# The same between two changes to another zone. Each costs a sync of memory, and so does each new failure of that host.
ZONE_HOLD_DOWN: Final = 10 * MINUTE, 24 * 60 * MINUTE
_CANNOT_RESUME: Final = ("cpu-features-missing", "peer-version-older", "peer-machine-differs")  # a boot is unaffected


@dataclass(frozen=True, slots=True)
class SetStandby:
    """The decision to begin a term with this standby, or without one."""

    host: HostId | None


Decision: TypeAlias = a.Action | SetStandby | None


@dataclass(slots=True, kw_only=True)
class ChoiceMemory:
    """The state that the choice of one guest's standby keeps between steps, such as failures and hold-downs. It is not
    stored: an agent that has restarted only waits less or retries sooner.
    """

    failures: dict[HostId, Backoff] = field(default_factory=dict)
    replacement: Replacement = field(default_factory=Replacement)
    too_slow: dict[HostId, int] = field(default_factory=dict)  # when each host was replaced during a back-off
    failed_moves: HoldDown = field(default_factory=lambda: HoldDown(*MOVE_HOLD_DOWN))
    learner_changes: HoldDown = field(default_factory=lambda: HoldDown(*MOVE_HOLD_DOWN))
    zone_changes: HoldDown = field(default_factory=lambda: HoldDown(*ZONE_HOLD_DOWN))
    chosen: HostId | None = None  # the next standby or learner, until it has that role
    prepared: bool = False  # `chosen` has accepted
    successor: HostId | None = None  # a working standby was removed for it, and it does not protect the guest yet
    requested: HostId | None = None  # `protect` has chosen it, and it does not protect the guest yet
    last_peer: HostId | None = None  # the other host when the guest last had two copies; None: not known
    volumes: dict[HostId, Mapping[str, VolumeReport]] = field(default_factory=dict)  # as each host has last reported
    sync_rate: int | None = None  # as the last engine has reported
    cpu: object = None  # of the guest's domain, to which the `failures` refer
    wasted: int = 0  # the time of the abandoned syncs, less the protected time since
    abandoned_syncs: int = 0  # since `wasted` was last 0
    protected_at: int | None = None  # the time of the last step, if the standby was up to date then
    # The rest describes the current term.
    term: int = 0
    term_began: int = 0
    abandoned: bool = False
    changes_zone: bool = False  # the standby is being removed for one in another zone
    rebooting: set[HostId] = field(default_factory=set)  # the hosts that have announced a reboot

    def observe(self, view: a.View, uuid: str, record: TermRecord, now: int) -> None:
        """Update what the choice of a standby remembers from `view`, such as the hosts' volumes, the last peer and the
        time lost to abandoned syncs. Call this in each step, whatever this host's role. `record` is the adopted record.
        """
        if record.term != self.term:
            if self.abandoned:
                self.abandoned_syncs = self.abandoned_syncs + 1 if self.wasted else 1
                self.wasted += now - self.term_began
            if self.changes_zone:
                self.changes_zone = False
                self.zone_changes.start(now)
            is_returned = record.cause is Cause.RELINQUISH and record.owner == view.host
            if is_returned and self.last_peer and not view.cluster.guests[uuid].spec.move_to:  # the move would recur
                self.failed(self.last_peer, now, problems.NOT_TAKEN_OVER)
            self.term, self.term_began, self.abandoned, self.rebooting = record.term, now, False, set()
        self.rebooting.update(id_ for id_, host in view.cluster.hosts.items() if host.is_shutting_down)
        if self.last_peer in self.rebooting or record.standby in self.rebooting:
            self.wasted = 0  # an announced absence is no sign of a fault
        for host, report in view.peers.items():
            if volumes := report.guests.get(uuid, NO_REPORT).volumes:
                self.volumes[host] = volumes
        if self.protected_at is not None:
            self.wasted, self.protected_at = max(0, self.wasted - (now - self.protected_at)), None
        owner = view.local if record.owner == view.host else view.peers.get(record.owner)
        engine = owner.guests.get(uuid, NO_REPORT).engine if owner else None
        if engine and engine.term == record.term:
            self.sync_rate = engine.sync_rate
            if engine.state in UP_TO_DATE:
                self.last_peer, self.protected_at, self.requested = record.standby, now, None
                if record.standby == self.successor and engine.is_at_level:
                    self.successor = None
        if record.is_stopped and record.standby:
            self.last_peer = record.standby
        if record.owner != view.host or record.previous:
            self.last_peer = record.previous if record.owner == view.host else record.owner
        if record.owner != view.host or record.standby == self.chosen:
            self.chosen = None

    @property
    def extra_delay(self) -> int:
        """The extra ns to wait before abandoning another sync for a faster host. It grows with each abandoned sync, up
        to the time that those have wasted, so that a fast host that keeps failing cannot block the sync to a slower
        one.
        """
        return min(self.wasted, int(ABANDON_DELAY * ABANDON_GROWTH**self.abandoned_syncs))

    def failed(self, host: HostId, now: int, problem: Problem, first: int = BACKOFF_FIRST) -> None:
        """Record that `host` has refused the guest, or failed as its standby or learner, and start or lengthen its
        back-off. `first` is the back-off in ns after a first failure.
        """
        self.failures.setdefault(host, Backoff()).fail(now, problem, first)
        if host == self.chosen:
            self.chosen = None
        if host == self.successor:
            self.successor, self.replacement.replaced[host] = None, now  # the next attempt prefers another host
            self.failed_moves.start(now)


@dataclass(kw_only=True)
class StandbyChoice:
    """Chooses or replaces one guest's standby in one step of the reconciler. Used only while the guest's record in etcd
    can be changed.
    """

    view: a.View
    uuid: str
    spec: GuestSpec
    record: TermRecord
    memory: ChoiceMemory
    placement: Placement
    queue: move_queue.MoveQueue
    now: int
    is_before: Callable[[int], bool]  # whether a time is in the future; if so, another step is due then
    has_lasted: Callable[[str, int], bool]  # whether every step for a duration has found the named condition

    def __post_init__(self) -> None:
        self.problem: Problem | None = None  # why the guest is not protected or has not moved yet
        self.has_turn = False  # the result of request_turn()
        self._local = self.view.local.guests.get(self.uuid, NO_REPORT)
        self._hosts = self.view.cluster.hosts
        self._owner = self._hosts[self.view.host]
        self._is_up_to_date = self._local.engine is not None and self._local.engine.state in UP_TO_DATE
        self._needs_learner = self._needs_turn = False

    def decide(self) -> Decision:
        """Return the next action or change of standby for a guest that runs; None if nothing is due."""
        if (cpu := self.spec.info.config.get("cpu")) != self.memory.cpu:  # the hosts that have refused may accept now
            self.memory.cpu = cpu
            self.memory.failures.clear()
        fault = self._lasting_fault()
        if self.record.standby is None:
            return self._choose()
        standby = self._hosts[self.record.standby]
        if self.spec.move_to or (standby.drain and self._is_apart(standby)):  # planned work is no sign of a fault
            self.memory.zone_changes = HoldDown(*ZONE_HOLD_DOWN)
        if standby.is_shutting_down or (standby.drain and len(self._hosts) == 2 and not self._owner.drain):
            return self._remove(standby)
        if not self._is_up_to_date:
            engine = self._local.engine
            self._needs_learner = engine is not None  # the engine may only be slow to reply
            # While the owner's storage is not known to work, the standby's volumes may be the better copy.
            if engine and engine.backs_off and engine.fitness.storage.ok and not is_unfit(fault):
                return self._try_another(standby)
            return self._abandon(standby, fault)
        if self._owner.is_shutting_down and not is_unfit(fault):
            return None  # there is no time for another sync
        if is_unfit(fault):
            return self._replace(standby, fault, self.successors(urgent=True))
        if standby.drain or self.spec.move_to not in (None, standby.id):
            return self._replace(standby, fault, self.successors())
        if fault:  # a slow standby in another zone is better than a fast one in this zone
            return self._replace(standby, fault, self._not_closer_than(standby, self._faster()))
        self._needs_learner = bool(self.spec.learner) and self._was_unfit_recently()
        if self._owner.zone and not self._is_apart(standby):
            return self._change_zone(standby)
        self.memory.chosen = None
        return None

    def release(self) -> a.Action | None:
        """Return an UpdateSpec that clears the guest's learner and its turn to move if they are no longer needed, and
        lists the drained hosts that the guest has left; None if the spec is current. Call this last in each step.
        """
        spec, engine = self.spec, self._local.engine
        is_syncing = self.record.standby is not None and not (engine and engine.is_at_level)
        if spec.learner and not self._needs_learner:
            spec = replace(spec, learner=None)
        if spec.move_term and not (self._needs_turn or is_syncing):
            spec = replace(spec, move_term=0)
        drained = (host for host in self._hosts.values() if host.drain in (Drain.OPERATOR, Drain.BOTH))
        if (left := tuple(sorted(host.id for host in drained if self._has_left(host)))) != spec.left_hosts:
            spec = replace(spec, left_hosts=left)
        return None if spec is self.spec else self._write(spec)

    # ------------------------------------------------------------ no standby

    def _choose(self) -> Decision:
        memory, hosts = self.memory, self._usable()
        if self.record.cause is Cause.PROTECT:
            memory.requested = self.spec.preferred_standby
        if self._has_accepted(hosts):
            return SetStandby(memory.chosen)
        if self._awaits_former_owner(hosts):
            self._needs_turn = True
            return None
        if not hosts:
            refusal = self.refusal()
            is_drained = self._owner.drain and refusal is None
            self.problem = problems.drain_blocked(None) if is_drained else problems.no_standby(refusal)
            return None
        if awaited := self._awaited(hosts[0]):
            if awaited in hosts and self._failed_until(awaited):  # it is back, and its failures have ranked it last
                return self._prepare([awaited])
            self.problem = problems.awaiting_host(awaited.name, hosts[0].name)
            return None
        return self._prepare(hosts)

    def _awaits_former_owner(self, hosts: list[Host]) -> bool:
        former = self.placement.leaving_owner(self.uuid)
        if former is None or (former.drain and not self._may_stay(former, hosts)):
            return False
        return self.is_before(self.memory.term_began + HANDOVER_LIMIT + (memory_bytes(self.spec) >> 30) * SECOND)

    def _awaited(self, best: Host) -> Host | None:
        """Return an absent host that is worth waiting for, because its sync would be much shorter than that to `best`.
        No wait is longer than the sync to `best`, so a host that stays away at most doubles the unprotected time.
        """
        memory = self.memory
        if best.id == memory.requested or self._owner.is_shutting_down:
            return None
        duration = sync_time(self._cost(best), memory.sync_rate)
        for host in self._hosts.values():
            if host == self._owner or not self._is_much_sooner(host, self._cost(best)):
                continue
            is_eligible = host.drain in (None, Drain.SHUTDOWN) or self._may_stay(host, [best])
            if is_eligible and self.is_before(self._end_of_wait(host, duration)):
                return host
        return None

    def _end_of_wait(self, host: Host, other_sync: int) -> int:
        """Return the time in ns until which to wait for the absent `host` to return as the standby. `other_sync` is the
        ns that a sync to another host would take instead, and limits the wait.
        """
        memory = self.memory
        short, long = min(RETURN_LIMIT, other_sync // RETURN_SHARE), min(REBOOT_LIMIT, other_sync)
        end = memory.term_began + (long if host.id in memory.rebooting else short)
        if self._failed_until(host):  # a series of outages is allowed as much time as one reboot
            backoff = memory.failures[host.id]
            return min(end + backoff.delay, backoff.since + long)
        return end

    # ------------------------------------------------------------ a standby that is not up to date yet

    def _abandon(self, standby: Host, fault: Problem | None) -> Decision:
        """Replace a standby whose first sync is still running, if it is unfit, if another host would finish much
        sooner, or if it is drained and another host needs only a short sync. No learner is used.
        """
        memory, engine = self.memory, self._local.engine
        if engine and engine.state is not EngineState.SYNCING:
            return None
        usable = self._usable()
        if is_unfit(fault):
            return self._change_to(usable)
        cheap = [host for host in usable if self._is_cheap(host) and not host.drain and host.id not in memory.failures]
        if standby.drain and cheap:
            return self._change_to(cheap)
        # The engine also counts the holes that it has to compare, which the estimates for the other hosts omit.
        remaining = min(self._cost(standby), engine.remaining_bytes if engine else 0)
        # After a sync was abandoned in vain, one that is half complete is not put at risk.
        is_kept = standby.id == memory.requested or (memory.wasted and 2 * remaining < self._cost(standby))
        sooner = [] if is_kept else [host for host in usable if self._is_much_sooner(host, remaining)]
        delay = ABANDON_DELAY + (0 if self._owner.is_shutting_down else memory.extra_delay)
        decision = self._change_to([host for host in sooner if self.has_lasted(f"{host.id} is sooner", delay)])
        memory.abandoned |= isinstance(decision, SetStandby)
        return decision

    def _try_another(self, standby: Host) -> Decision:
        """Replace a standby that is too slow to protect the guest, while the engine waits for its next attempt.

        The guest or its owner may be the cause, so each host is tried only once in RETRY_SLOW.
        """
        decision = self._replace(standby, STANDBY_SLOW, self._faster())
        if isinstance(decision, SetStandby):
            self.memory.too_slow[standby.id] = self.memory.replacement.replaced[standby.id] = self.now
        return decision

    def _change_to(self, hosts: list[Host]) -> Decision:
        """Ask one of `hosts` to accept the guest. Once one has, remove the present standby in its favour."""
        return SetStandby(None) if self._has_accepted(hosts) else self._prepare(hosts)

    # ------------------------------------------------------------ a working standby that has to go

    def _remove(self, standby: Host) -> Decision:
        """Return the next step in removing a drained standby without first copying the disks to a learner. If a sync to
        another host is likely to follow, a protected guest first waits for its turn to move.
        """
        syncs = (not self._is_much_sooner(standby, self._cost(host)) for host in self._usable())
        if self._is_up_to_date and any(syncs) and ((action := self.request_turn()) or not self.has_turn):
            return action
        return SetStandby(None)

    def _change_zone(self, standby: Host) -> Decision:
        """Replace a standby that may share the owner's zone, if a host in another one accepts the guest."""
        hold_down = self.memory.zone_changes
        hosts = [] if self.is_before(hold_down.until) else self._not_too_slow(self.other_zones())
        decision = self._replace(standby, None, hosts)
        if isinstance(decision, SetStandby):
            self.memory.changes_zone = True
        return decision

    def _replace(self, standby: Host, fault: Problem | None, hosts: list[Host]) -> Decision:
        """Take the next step in replacing a working standby with one of `hosts`: copy the disks to a learner, wait for
        the guest's turn, and only then remove the standby. So only the last writes are synced without a mirror.
        """
        memory, is_urgent = self.memory, is_unfit(fault) or not self._is_up_to_date
        if not (is_urgent or self.spec.move_to) and self.is_before(memory.failed_moves.until):
            hosts = []
        if fault and hosts:
            self.problem = problems.standby_replaced(standby.name, fault)
        elif standby.drain and all(map(self._failed_until, hosts)):
            self.problem = problems.standby_drained(standby.name, self.refusal())
        if self.spec.info.disks:
            if (action := self.copy_disks(hosts)) or not self.caught_up:
                return action
            hosts = [host for host in hosts if host.id == self.caught_up]
        if hosts and not is_urgent and ((action := self.request_turn()) or not self.has_turn):
            memory.chosen = None
            return action
        decision = self._change_to(hosts)  # a learner is asked again, because its memory was not reserved
        if isinstance(decision, SetStandby):
            memory.successor = memory.chosen
        return decision

    def _lasting_fault(self) -> Problem | None:
        """Return the standby's fault if it has lasted long enough to replace the standby now; otherwise None."""
        engine = self._local.engine
        standby = self.view.peers.get(self.record.standby or "")
        fault = standby_fault(self.uuid, engine, standby, wants_memory=not self.spec.mirrors_only)
        level = GuestState.MIRRORED if self.spec.mirrors_only else GuestState.PROTECTED
        protected = engine is not None and engine.guest_state is level
        due = self.memory.replacement.observe(self.record, fault, self.now, protected=protected)
        return None if due is None or self.is_before(due) else fault

    def _was_unfit_recently(self) -> bool:
        last = self.memory.replacement.last_fault
        return last is not None and self.is_before(last + LEARNER_HOLD)

    # ------------------------------------------------------------ the learner

    def successors(self, *, urgent: bool = False) -> list[Host]:
        """Return the hosts that can replace the standby now, best first; without a standby, all usable candidates.
        Unless the replacement is `urgent`, hosts in another zone come first even if their copy takes longer.
        """
        if self.record.standby is None:
            return self._usable()
        target = self.spec.move_to if self.spec.move_to != self.record.standby else None
        hosts = [host for host in self._usable() if not host.drain and target in (None, host.id)]
        return hosts if urgent else sorted(hosts, key=lambda host: (self._failures(host), not self._is_apart(host)))

    def other_zones(self) -> list[Host]:
        """Return the hosts that can replace the standby and are in another zone than the owner. Return none if the
        standby is in another zone already, or the guest is about to move.
        """
        if self._is_apart(self._hosts[self.record.standby or ""]) or self.spec.move_to or self._owner.drain:
            return []
        return list(filter(self._is_apart, self.successors()))

    def copy_disks(self, hosts: list[Host]) -> a.Action | None:
        """Return the next action that makes the best of `hosts` the learner, and starts copying the disks to it; None
        if none is due. A present learner is kept, unless the best host would finish much sooner.
        """
        learner, chosen = self._hosts.get(self.spec.learner or ""), self.memory.chosen
        if learner and self._local.learner and (learner in hosts or self._is_briefly_absent(learner)):
            self._needs_learner = True
            if self.caught_up:
                return None
            self.problem = self.problem or problems.learner_sync(learner.name)
            hosts = [best for best in hosts[:1] if self._is_better_learner(best, learner)]
            if self._has_accepted(hosts):
                self.memory.learner_changes.start(self.now)
        if chosen is None or not self._has_accepted(hosts):
            return self._prepare(hosts)
        if chosen != self.spec.learner:
            return self._write(replace(self.spec, learner=chosen))
        return a.StartLearner(self.uuid, self.spec, self._hosts[chosen])

    @property
    def caught_up(self) -> HostId | None:
        """The learner's ID once it has received the disks, otherwise None. Valid only after copy_disks()."""
        report = self._local.learner
        if self._needs_learner and report and (report.host, report.term) == (self.spec.learner, self.record.term):
            return report.host if report.state is LearnerState.CAUGHT_UP else None
        return None

    def _is_better_learner(self, host: Host, learner: Host) -> bool:
        """Return whether `host` would have the disks much sooner than `learner`, and has been that far ahead for a
        while. A replaced learner keeps its progress, so little is at risk.
        """
        assert self._local.learner is not None
        remaining = min(self._cost(learner), memory_bytes(self.spec) + self._local.learner.remaining_bytes)
        if not self._is_much_sooner(host, remaining) or self.is_before(self.memory.learner_changes.until):
            return False
        return self.has_lasted(f"{host.id} is sooner", ABANDON_DELAY)

    def _is_briefly_absent(self, learner: Host) -> bool:
        is_wanted = not learner.drain and self.spec.move_to in (None, learner.id)
        is_absent = learner not in self.placement.candidates(self.uuid)
        return is_wanted and is_absent and not self.has_lasted("learner absent", LEARNER_HOLD)

    # ------------------------------------------------------------ one guest at a time

    def request_turn(self) -> a.Action | None:
        """Request the guest's turn to move, which only one guest of the cluster has at a time. Return the UpdateSpec
        that makes the request; None while waiting or once the turn is granted, which sets `has_turn`.
        """
        spec, queue, standby = self.spec, self.queue, self._hosts.get(self.record.standby or "")
        self._needs_turn = True
        has_deadline = self._owner.is_shutting_down or (standby is not None and standby.is_shutting_down)
        if has_deadline and self.has_lasted("queued during a shutdown", move_queue.SHUTDOWN_WAIT):
            self.has_turn = True
            return None
        others = [uuid for uuid, end in queue.turns.items() if uuid != self.uuid and self.is_before(end)]
        if others or queue.requesting:
            self.problem = problems.MOVE_QUEUED
            self._needs_turn = spec.move_term == self.record.term and all(self.uuid < other for other in others)
        elif spec.move_term == self.record.term:
            self.has_turn = True
        else:
            queue.requesting = self.uuid
            return self._write(replace(spec, move_term=self.record.term))
        return None

    # ------------------------------------------------------------ the candidates

    def _usable(self) -> list[Host]:
        """Return the hosts that can be asked to be the standby now, best first, without the present standby. Hosts that
        were unfit or have failed repeatedly come last.
        """
        failures = self.memory.failures
        ready = [
            host
            for host in self.placement.candidates(self.uuid, drained=True)
            if host.id not in failures or not self.is_before(failures[host.id].until)
        ]
        undrained = [host for host in ready if not host.drain and not self._has_failed_recently(host)]
        hosts = (host for host in ready if not host.drain or self._may_stay(host, undrained))
        return sorted((host for host in hosts if host.id != self.record.standby), key=self._failures)

    def _failures(self, host: Host) -> tuple[int, int]:
        """Return a sort key that puts a host last if it has failed repeatedly, or was replaced for a fault."""
        return self._failed_until(host), self.memory.replacement.replaced.get(host.id, 0)

    def _may_stay(self, drained: Host, others: list[Host]) -> bool:
        """Return whether a drained host may be the standby for now, because a sync to it is much shorter than to any of
        `others`. If the drain has already moved the guest off that host, this is allowed only while the owner shuts
        down.
        """
        is_needed = all(self._is_much_sooner(drained, self._cost(host)) for host in others)
        return is_needed and (self._owner.is_shutting_down or not self._has_left(drained))

    def _has_left(self, drained: Host) -> bool:
        """Return whether the drain of the host `drained` is complete for this guest: that host is neither its owner nor
        its standby, and either another host has replaced it or the cluster has only two. The spec's `left_hosts`
        preserves this across a restart of the agent.
        """
        if drained.id in (self.record.owner, self.record.standby):
            return False
        was_replaced = self.memory.last_peer not in (None, drained.id)
        return was_replaced or len(self._hosts) == 2 or drained.id in self.spec.left_hosts

    def _cost(self, host: Host) -> int:
        """Return the estimated bytes of a sync to a host. For a host that is down, its last report is used."""
        report = self.view.peers.get(host.id)
        is_ready = report is not None and report.can_be_standby
        volumes = self.placement.report(host.id, self.uuid).volumes if is_ready else self.memory.volumes.get(host.id)
        return bytes_to_sync(self.spec, self._local.volumes, volumes or {})

    def _faster(self) -> list[Host]:
        """Return the successors() that are not a slow standby of any guest that runs here. For an unprotected guest,
        a slow standby is excluded only if it does not protect its own guest either.
        """
        slow = {
            each.stored.record.standby
            for each in self.view.local.guests.values()
            if each.stored and each.engine
            if each.engine.backs_off or (each.engine.standby_slow and self._is_up_to_date)
        }
        return self._not_too_slow([host for host in self.successors() if host.id not in slow])

    def _not_too_slow(self, hosts: list[Host]) -> list[Host]:
        """Return `hosts` without those that were too slow to protect the guest within the last RETRY_SLOW."""
        since = self.memory.too_slow
        return [host for host in hosts if not (host.id in since and self.is_before(since[host.id] + RETRY_SLOW))]

    def _is_apart(self, host: Host) -> bool:
        return self._owner.is_apart_from(host)

    def _not_closer_than(self, other: Host, hosts: list[Host]) -> list[Host]:
        """Return those of `hosts` that are outside the owner's zone if `other` is outside it; otherwise all of them."""
        return list(filter(self._is_apart, hosts)) if self._is_apart(other) else hosts

    def _is_much_sooner(self, host: Host, other_bytes: int) -> bool:
        return MUCH_SOONER * self._cost(host) <= other_bytes

    def _is_cheap(self, host: Host) -> bool:
        """Return whether a sync to `host` would send little more than the guest's memory, so that no host could finish
        much sooner.
        """
        return self._cost(host) < MUCH_SOONER * memory_bytes(self.spec)

    def _has_failed_recently(self, host: Host) -> bool:
        return host.id in self.memory.failures and self.memory.failures[host.id].is_recent(self.now)

    def _failed_until(self, host: Host) -> int:
        """Return the end of the back-off of a host that has failed repeatedly; otherwise 0."""
        backoff = self.memory.failures.get(host.id)
        return backoff.until if backoff and backoff.repeated and backoff.is_recent(self.now) else 0

    def _has_accepted(self, hosts: list[Host]) -> bool:
        return self.memory.prepared and any(host.id == self.memory.chosen for host in hosts)

    def _prepare(self, hosts: list[Host]) -> a.Action | None:
        """Return the action that asks the first of `hosts` to become the guest's standby; None if none can be asked
        now. A host that is preparing too many other guests, unless it is the preferred standby, is skipped for a later
        one whose sync time and zone are no worse.
        """
        # An action that awaits a new read of etcd is repeated, although its reservation has changed the order.
        if pending := next((host for host in hosts if host.id == self.memory.chosen), None):
            return self._request(pending)
        self.memory.chosen, self.memory.prepared = None, False
        if not hosts:
            return None
        for host in self._not_closer_than(hosts[0], hosts):
            if self._cost(host) <= self._cost(hosts[0]) and self.placement.has_capacity(host.id, self.uuid):
                self.memory.chosen = host.id
                self.placement.reserve(host.id, self.spec)
                return self._request(host)
            if host.id == self.spec.preferred_standby:
                break
        if self.record.standby is None:
            self.problem = problems.SYNC_QUEUED
        return None

    def _request(self, host: Host) -> a.Action:
        """Return the action that asks `host` to accept the guest. If all candidates have refused a guest that has no
        standby, one that could not resume it is asked only to mirror it.
        """
        spec, failure = self.spec, self.memory.failures.get(host.id)
        could_boot = failure and failure.problem and failure.problem.code in _CANNOT_RESUME
        is_needed = self.record.standby is None and all(
            map(self._has_failed_recently, self.placement.candidates(self.uuid))
        )
        if could_boot and is_needed and spec.info.disks and self.view.peers[host.id].mirrors:
            spec = replace(spec, options={**spec.options, "mode": "disks"})
        return a.PrepareStandby(self.uuid, spec, host)

    def refusal(self) -> Problem | None:
        """Return one reason why a host that is up cannot be the guest's standby; None if none is known."""
        for host in self.placement.candidates(self.uuid):
            if backoff := self.memory.failures.get(host.id):
                return backoff.problem
        for id_, peer in self.view.peers.items():
            if id_ in self._hosts and (fault := peer.problem or peer.guests.get(self.uuid, NO_REPORT).overdue):
                return problems.standby_refused(self._hosts[id_].name, fault)
        return None

    def _write(self, spec: GuestSpec) -> a.Action:
        return a.UpdateSpec(self.uuid, self.spec, spec)
