"""Derives the state of the cluster, as an operator sees it, from etcd's content and the hosts' reports. Pure.

The agent exports the summary as metrics. admin/status.py adds the hosts and guests of pairs to it. The comment on each
field of the serializable classes is its description in the reference manual.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from checkpointd.cluster.liveness import evidence_of_life
from checkpointd.cluster.quorum import NO_SPARE_QUORUM, HostMembers, spare_quorum_problem
from checkpointd.cluster.reports import (
    UP_TO_DATE,
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    LearnerState,
    ReplicaReport,
    ReplicaState,
)
from checkpointd.cluster.zones import shared_zone_problem, zone_quorum_problem
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.protection import Verdict, combined_verdict, worst
from checkpointd.daemon.states import GUEST_STATES, GuestState, PrimaryState
from checkpointd.daemon.status import GuestStatus, PrimaryStatus, ReplicaStatus
from checkpointd.daemon.units import format_share
from checkpointd.ha.containment import is_ahead
from checkpointd.ha.schema import ClusterState, Desired, Drain, Guest, Shutdown
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem, ProblemCode

# The states of a replica with which the standby can still take the guest over.
_TAKING_OVER: Final = (ReplicaState.PEER_LOST, ReplicaState.CLAIMING, ReplicaState.CLAIMED, ReplicaState.PROMOTING)
_BEFORE_PROTECTION: Final = (PrimaryState.CONNECTING, PrimaryState.SYNCING)
_IN_PROGRESS: Final = (GuestState.SYNCING, GuestState.SWITCHING)
_LEVELS: Final = (GuestState.MIRRORED, GuestState.PROTECTED)
_WITHOUT_ATTEMPTS: Final = (GuestState.PROTECTED, GuestState.SWITCHING, GuestState.STOPPED)
_UNRESPONSIVE: Final = GuestState.UNKNOWN, Problem("daemon-unresponsive", "Its primary or secondary does not respond.")


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdSummary:
    """etcd, as seen from this host."""

    quorum: bool  # whether a write has succeeded; if etcd is unreadable too, the status is from the hosts' records
    members: int = 0  # the number of configured members
    unhealthy: tuple[str, ...] = ()  # the URLs of those that do not respond, or have no leader
    error: str = ""  # why the write has failed


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class HostSummary:
    """A member of the cluster, or a host of a pair."""

    name: str  # as given to `cluster join`; in a pair, this host's name or the peer's address
    id: str | None = None  # derived from its key; null in a pair
    address: str | None = None  # at which the other hosts reach it
    zone: str = ""  # as given to `cluster join`; empty if it has none
    up: bool | None  # whether it is alive by any path; null: unknown, without etcd or for a peer that is disconnected
    reachable: bool | None = None  # whether its agent reports to this host; null in a pair
    problem: Problem | None = None  # why a host that is up sends no report, or could not take part in a failover
    drain: Drain | None = None  # why it is drained: `operator` or `shutdown`; null if it is not
    version: str = ""  # of checkpointd; empty unless its agent responds
    free_memory: int | None = None  # bytes available for a further replica
    failed_links: tuple[str, ...] = ()  # addresses at which it cannot reach a host that replies at another one
    guests: int = 0  # the number of guests that it owns
    replicas: int = 0  # the number of guests of which it is the standby
    other_guests: tuple[str, ...] = ()  # the names of the guests that run on a member without any protection


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerSummary:
    """The host that receives a guest's disks in order to become its standby. The guest cannot fail over to it."""

    host: str  # its name
    state: LearnerState  # `syncing`, `caught-up` or `failed`
    remaining_bytes: int = 0  # of the disks, still to be compared or copied
    problem: Problem | None = None  # why the copy has failed, or is interrupted

    @property
    def note(self) -> str:
        """A message for the operator on the progress or failure of the disk copy to the learner."""
        if self.problem:
            return f"The copy of the disks to {self.host} has stopped. {self.problem.message}"
        if self.state is LearnerState.CAUGHT_UP:
            return f"{self.host} has received the disks."
        left = f": {-(-self.remaining_bytes >> 20):,}MiB left" if self.remaining_bytes else ""
        return f"Copying the disks to {self.host}{left}."


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class GuestSummary:
    """A guest, with its owner and its standby."""

    name: str  # the guest's name
    uuid: str  # stable across reboots and failovers
    domid: int | None = None  # its domain ID on its owner
    arbiter: ArbiterKind = ArbiterKind.CLUSTER  # what decides its failover: `pair` or `cluster`
    state: GuestState  # `protected`, `mirrored`, `syncing`, `unprotected`, `switching`, `blocked`, `stopped`, `unknown`
    level: GuestState = GuestState.PROTECTED  # the state that its `--mode` asks for: `protected` or `mirrored`
    detail: Problem | None = None  # why it is in that state, and what to do; usually null if it is protected
    last_failure: Failure | None = None  # in a cluster: the last failed attempt to protect it, until one succeeds
    split_brain: Problem | None = None  # how a host's copy has diverged; the guest may be protected elsewhere
    edited_file: Problem | None = None  # how a host's xl configuration file differs from what the cluster boots
    zone_problem: Problem | None = None  # why the loss of a zone may stop it; null also without zones or a standby
    start_refusal: Problem | None = None  # why a guest of a pair that has no daemon here must not boot here
    host: str  # the name of its owner, or `unknown`
    standby: str | None = None  # the name of its standby
    learner: LearnerSummary | None = None  # its next standby, during planned work
    moving_to: str | None = None  # the name of the target of a requested switchover
    term: int = 0  # increases with each change of the owner or the standby
    cause: Cause | None = None  # `protect`, `standby`, `boot`, `failover`, `switchover`, `relinquish`, `stop`, `forced`
    lag_ns: int | None = None  # the work that a failover would lose; null also if it would promote the secondary VM
    copies: tuple[str, ...] = ()  # of a stopped guest in a cluster: the hosts that are up, and have verified its disks
    recent_crashes: int = 0  # in a cluster: its crashes since it last ran for 10 minutes
    options: tuple[str, ...] = ()  # the flags that were given to `protect`
    primary: PrimaryStatus | None = None  # diagnostic: its primary's status; in a pair, only on that host
    replica: ReplicaStatus | None = None  # diagnostic: its secondary's status; in a pair, only on that host

    @property
    def roles(self) -> list[GuestStatus]:
        return [role for role in (self.primary, self.replica) if role]

    @property
    def is_at_level(self) -> bool:
        """Whether the guest has at least the level of protection that its mode asks for."""
        return self.state in (self.level, GuestState.PROTECTED)

    @property
    def is_settled(self) -> bool:
        """Whether the guest is at its chosen level or stopped, so that a command has no protection to wait for."""
        return self.is_at_level or self.state is GuestState.STOPPED

    @property
    def is_safe(self) -> bool:
        """Whether the guest needs no attention: it is at its chosen level or stopped, without a split brain or a failed
        start. A stopped guest of a cluster also needs two copies of its disks.
        """
        if self.state is GuestState.STOPPED and self.arbiter is ArbiterKind.CLUSTER and len(self.copies) < 2:
            return False
        start_failed = self.detail is not None and self.detail.code == "start-failed"
        return self.is_settled and not (self.split_brain or start_failed)

    @property
    def is_progressing(self) -> bool:
        """Whether a sync or a change of host is in progress. A blocked guest counts only while its primary resyncs."""
        primary = self.primary
        resyncing = primary and primary.state in _BEFORE_PROTECTION and not primary.peer_lost
        if self.state is GuestState.BLOCKED:
            return bool(resyncing)
        code = self.detail.code if self.detail else None
        retries = primary and primary.sync and not primary.memory_refusal  # `code` is still the last attempt's failure
        if self.state is GuestState.MIRRORED and (retries or code in ("memory-sync", "sync-queued")):
            return True
        if self.moving_to and code == "guest-stopping":  # a move by a reboot
            return True
        return self.state in _IN_PROGRESS or (self.learner is not None and self.learner.state is LearnerState.SYNCING)

    @property
    def remaining_bytes(self) -> int | None:
        """The bytes left to sync to the guest's standby, or else to its learner; None if unknown, or without a sync."""
        if self.primary and self.primary.sync:
            return self.primary.sync.remaining_bytes
        return self.learner.remaining_bytes if self.learner else None

    @property
    def activity(self) -> str:
        """The sentence that a command shows as its progress while it waits for the guest."""
        if self.learner and (self.detail is None or self.state is GuestState.STOPPED):
            return self.learner.note
        return self.detail.message if self.detail else f"It is {self.state}."

    @property
    def awaits_reboot(self) -> bool:
        """Whether the guest has no standby because its owner waits for the best host to return, as from a reboot."""
        return self.detail is not None and self.detail.code == "awaiting-host"

    @property
    def needs_only_spare_quorum(self) -> bool:
        """Whether the guest is unprotected only because etcd would not survive the loss of its owner or standby."""
        return self.detail is not None and self.detail.code == NO_SPARE_QUORUM

    @property
    def can_move(self) -> bool:
        """Whether a switchover may begin: the guest is mirrored or protected, or lacks only a spare quorum, or has a
        fault on its owner that the move would resolve, such as a changed volume path.
        """
        if (primary := self.primary) and GUEST_STATES[primary.state] in _LEVELS and not primary.fitness.ok:
            return not primary.peer_fitness.failure  # the secondary checks the rest
        if self.state in _LEVELS or self.needs_only_spare_quorum:  # a switchover stops no etcd member
            return True
        return bool(self.detail and self.detail.code == "volume-path-changed")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSummary:
    """The state of etcd and of all hosts and guests of the cluster, for `status` and the metrics."""

    etcd: EtcdSummary
    frozen: Problem | None  # why no ownership may change
    hosts: tuple[HostSummary, ...]  # by name
    guests: tuple[GuestSummary, ...]  # by name
    left: Mapping[str, int]  # the last term of each guest that has left the cluster, by UUID
    certificates: Mapping[str, int] = field(default_factory=dict)  # of all hosts, as in HostReport
    config_problems: tuple[Problem, ...] = ()  # likewise, each with the name of its host

    @property
    def problems(self) -> Iterator[Problem]:
        """Yield the problems that prevent every failover in the cluster: etcd without quorum, and a freeze."""
        if not self.etcd.quorum:
            message = "No guest of the cluster can fail over without etcd, and this host cannot write to it."
            yield Problem("no-quorum", f"{message} {self.etcd.error}")
        if frozen := self.frozen:
            message = f"The cluster is frozen, so none of its guests can fail over. {frozen.message}"
            yield replace(frozen, message=message)


def summarize(
    state: ClusterState,
    reports: Mapping[HostId, HostReport],
    etcd: EtcdSummary,
    statuses: Mapping[HostId, Sequence[GuestStatus]] | None = None,
) -> ClusterSummary:
    """Summarize the cluster, without the guests that `checkpointd unprotect` has taken out of it.

    `state` may be out of date, apart from its heartbeats. `reports` has the report of each host whose agent responds,
    including this one. `statuses`, if queried, has the status of each guest from those hosts' daemons. It is more
    recent than the reports, and adds the lag and the progress of a sync.
    """
    alive = {id_: how for id_ in state.hosts if (how := evidence_of_life(id_, state, reports, statuses or ()))}
    views = [
        _GuestView(uuid, guest, state, reports, etcd, statuses, alive=alive)
        for uuid, guest in state.guests.items()
        if guest.spec.desired is not Desired.UNMANAGED
    ]
    unreadable = [
        GuestSummary(name=uuid, uuid=uuid, state=GuestState.UNKNOWN, detail=problem, host="unknown")
        for uuid, problem in state.frozen_guests.items()
        if uuid not in state.guests
    ]
    guests = sorted([*(view.summary() for view in views), *unreadable], key=lambda guest: (guest.name, guest.uuid))
    hosts = [
        HostSummary(
            name=host.name,
            id=id_,
            address=host.address,
            zone=host.zone,
            up=True if id_ in alive else False if _has_heartbeats(state, etcd) else None,
            reachable=id_ in reports,
            problem=_host_problem(state, id_, reports.get(id_), alive.get(id_)),
            other_guests=reports[id_].other_guests if id_ in reports else (),
            drain=host.drain,
            version=reports[id_].version if id_ in reports else "",
            free_memory=reports[id_].free_memory if id_ in reports else None,
            failed_links=reports[id_].failed_links if id_ in reports else (),
            guests=sum(view.record.owner == id_ for view in views),
            replicas=sum(view.record.standby == id_ for view in views),
        )
        for id_, host in sorted(state.hosts.items(), key=lambda item: item[1].name)
    ]
    left = {uuid: guest.record.term for uuid, guest in state.guests.items() if guest.spec.desired is Desired.UNMANAGED}
    # Of several dates for one member of etcd, the latest remains: some agents may not have found its renewal yet.
    certificates = dict(sorted(each for report in reports.values() for each in report.certificates.items()))
    invalid = ((id_, report.config_problem) for id_, report in sorted(reports.items()) if report.config_problem)
    return ClusterSummary(
        etcd=etcd,
        frozen=state.frozen,
        hosts=tuple(hosts),
        guests=tuple(guests),
        left=left,
        certificates=certificates,
        config_problems=tuple(on_host(host_name(state, id_), problem) for id_, problem in invalid),
    )


def _has_heartbeats(state: ClusterState, etcd: EtcdSummary) -> bool:
    """Return whether the heartbeats in `state` are current, so that a host without one counts as down. That requires
    that etcd has quorum, and the cluster is not frozen.
    """
    return etcd.quorum and not state.frozen


def _host_problem(state: ClusterState, host: HostId, report: HostReport | None, alive: str | None) -> Problem | None:
    """Return why a host could not take part in a failover, or that it is alive without sending a report;
    otherwise None. `alive` is a clause with the evidence that it is alive, or None if there is none.
    """
    name = host_name(state, host)
    if report:
        problem = report.problem or report.secondary_problem
        return problem and on_host(name, problem)
    message = f"The agent on {name} sends no report. The host counts as up, because {alive}."
    return Problem("agent-unreachable", message, _agent_hint(state, host)) if alive else None


def on_host(name: str, problem: Problem) -> Problem:
    """Return `problem` with the name of the host that has reported it in front of its message."""
    return replace(problem, message=f"On {name}: {problem.message}")


def lag_ns(state: GuestState, primary: PrimaryStatus | None, replica: ReplicaStatus | None) -> int | None:
    """Return the age of the last epoch, which is the work that a failover would lose. Return None if the guest is not
    protected, or a failover would promote the secondary VM.
    """
    if replica:
        promotes_vm = replica.copy_to_promote == "secondary-vm"
    else:
        promotes_vm = bool(primary and primary.colo and primary.colo.mode == "colo")
    role = primary or replica
    return role.epoch_age_ns if role and state is GuestState.PROTECTED and not promotes_vm else None


def newest_record(uuid: str, record: TermRecord, reports: Mapping[HostId, HostReport]) -> TermRecord:
    """Return the record with the highest term among `record` and those that the hosts have adopted."""
    stored = (guest.stored for report in reports.values() if (guest := report.guests.get(uuid)))
    return max((record, *(each.record for each in stored if each)), key=lambda each: each.term)


def spare_quorum_of(
    owner: HostId, standby: HostId, state: ClusterState, reports: Mapping[HostId, HostReport]
) -> Problem | None:
    """Return why either host may have no quorum in etcd after the loss of the other; None: both would have one. A host
    that is not in `reports` counts as having no list of etcd's members.
    """
    return spare_quorum_problem(*(HostMembers.of(host_name(state, id_), reports.get(id_)) for id_ in (owner, standby)))


def owner_replaced(host: str, name: str) -> Problem:
    return Problem(
        "owner-replaced",
        f"{host} was replaced while it owned {name}. No record proves that its volumes are current, so the guest is "
        "not booted.",
        f"If they are intact, run `checkpointd failover {shlex.quote(name)} --force` on {host}. Otherwise run it on "
        "the last standby, whose disks may be older.",
    )


def host_name(state: ClusterState, host: HostId) -> str:
    """Return a host's name, or its ID if it has been removed from the cluster."""
    return next((each.name for id_, each in state.hosts.items() if host in (id_, *each.replaces)), host)


def sync_progress(primary: PrimaryStatus) -> str:
    """Format the progress of a full sync: ``disks 40%, memory 0%``. Empty until the sync has started."""
    if primary.state is PrimaryState.CONNECTING:
        return ""
    parts = []
    if (disks := primary.disks) and disks.bytes:
        parts.append(f"disks {disks.percent_in_sync}%")
    if primary.ram_pages and primary.mode != "disks":
        parts.append(f"memory {min(100, 100 * primary.copied_pages // primary.ram_pages)}%")
    if primary.throttle:
        parts.append(f"guest throttled by {format_share(primary.throttle.share)}")
    return ", ".join(parts)


class _GuestView:
    """Derives one guest's summary from its record and from the reports of its owner and its standby."""

    def __init__(
        self,
        uuid: str,
        guest: Guest,
        state: ClusterState,
        reports: Mapping[HostId, HostReport],
        etcd: EtcdSummary,
        statuses: Mapping[HostId, Sequence[GuestStatus]] | None,
        alive: Mapping[HostId, str],
    ) -> None:
        self.record = record = newest_record(uuid, guest.record, reports)
        self._uuid, self._spec, self._state, self._quorum = uuid, guest.spec, state, etcd.quorum
        self._reports, self._alive = reports, alive
        self._has_statuses, self._has_heartbeats = statuses is not None, _has_heartbeats(state, etcd)
        self._owner_name = host_name(state, record.owner)
        self._standby_name = host_name(state, record.standby) if record.standby else None

        def report_of(host: HostId | None) -> GuestReport | None:
            return reports[host].guests.get(uuid, GuestReport()) if host is not None and host in reports else None

        def statuses_of(host: HostId | None) -> list[GuestStatus]:
            return [each for each in (statuses or {}).get(host or "", ()) if each.uuid == uuid]

        self._owner, self._standby = report_of(record.owner), report_of(record.standby)  # None: the agent is down
        self._primary = next((each for each in statuses_of(record.owner) if isinstance(each, PrimaryStatus)), None)
        self._secondary = next((each for each in statuses_of(record.standby) if isinstance(each, ReplicaStatus)), None)
        named = (record.owner, self._owner), (record.standby, self._standby)
        self._copies = [host for host, report in named if host and report and report.has_final_disks(record)]
        engine = self._owner.engine if self._owner else None
        self._roles = self._primary or engine, self._secondary or self._replica
        self._failure = next((it.last_failure for it in (self._primary, self._owner) if it and it.last_failure), None)

    def summary(self) -> GuestSummary:
        state, detail = self._verdict()
        if state in (GuestState.UNPROTECTED, GuestState.SYNCING) and (blocked := self._blocked(*self._roles)):
            # The role's hint is for a pair, where the operator starts the daemons, unless it is about a resource.
            primary = self._roles[0]
            cause = (primary and primary.fitness.failure) or detail
            hint = cause.hint if cause else ""
            state, detail = GuestState.BLOCKED, replace(blocked, hint=hint)
        overdue = next((each for each in self._guest_obstacles() if each.code == "action-overdue"), None)
        if detail and overdue and detail != overdue:  # a boot that hangs is still a boot
            detail = replace(detail, message=f"{detail.message} {overdue.message}", hint=detail.hint or overdue.hint)
        failure = None if state in (*_WITHOUT_ATTEMPTS, self._level) else self._failure
        if detail and failure and failure.problem.message not in detail.message:
            detail = Problem(detail.code, f"{detail.message} {failure.note}", detail.hint or failure.problem.hint)
        learner, target = self._learner(), self._spec.move_to
        if learner and detail and detail.code == "learner-sync":
            detail = replace(detail, message=learner.note)
        return GuestSummary(
            name=self._spec.name,
            uuid=self._uuid,
            domid=self._primary.domid if self._primary else None,
            state=state,
            level=self._level,
            detail=detail,
            last_failure=failure,
            split_brain=next(self._split_brains(), None),
            edited_file=next(self._edited_files(), None),
            zone_problem=self._zone_problem(),
            host=self._owner_name,
            standby=self._standby_name,
            learner=learner,
            moving_to=host_name(self._state, target) if target and target != self.record.owner else None,
            term=self.record.term,
            cause=self.record.cause,
            lag_ns=lag_ns(state, self._primary, self._secondary),
            copies=tuple(host_name(self._state, host) for host in self._copies),
            recent_crashes=self._owner.recent_crashes if self._owner else 0,
            options=tuple(f"--{name}={value}" for name, value in sorted(self._spec.options.items())),
            primary=self._primary,
            replica=self._secondary,
        )

    @property
    def _level(self) -> GuestState:
        """The guest's chosen level. The mode in its spec comes first, because a switchover changes the primary's."""
        primary = self._roles[0]
        mode = self._spec.options.get("mode") or (primary.mode if primary else None)
        return GuestState.MIRRORED if mode == "disks" else GuestState.PROTECTED

    def _zone_problem(self) -> Problem | None:
        owner, standby = (self._state.hosts.get(host or "") for host in (self.record.owner, self.record.standby))
        if owner is None or standby is None:
            return None
        shared = shared_zone_problem(self._state, self._spec.name, owner, standby)
        return shared or zone_quorum_problem(self._state, self._reports, owner, standby)

    def _learner(self) -> LearnerSummary | None:
        report = self._owner.learner if self._owner else None
        if report is None or report.term != self.record.term:
            return None
        return LearnerSummary(
            host=host_name(self._state, report.host),
            state=report.state,
            remaining_bytes=report.remaining_bytes,
            problem=report.problem,
        )

    def _guest_obstacles(self) -> Iterator[Problem]:
        for name, report in ((self._owner_name, self._owner), (self._standby_name, self._standby)):
            if name and report and report.obstacle:
                yield on_host(name, report.obstacle)

    def _edited_files(self) -> Iterator[Problem]:
        for host, report in sorted(self._reports.items(), key=lambda item: (item[0] != self.record.owner, item[0])):
            if problem := report.edited_files.get(self._uuid):
                yield on_host(host_name(self._state, host), problem)

    def _stopped(self) -> Problem:
        spec = self._spec
        command = "cluster start" if spec.starts_with_cluster else f"start {shlex.quote(spec.name)}"
        if spec.failure and spec.failure.code == "start-failed":
            return replace(spec.failure, hint=f"When that is resolved, run `checkpointd {command}`.")
        message = "Shut down with the cluster." if spec.starts_with_cluster else "Shut down."
        if spec.change and spec.change_host in (None, self.record.owner):
            message += " Its next boot uses a new definition."
        elif spec.change:
            message += f" Its new definition applies only to a boot on {host_name(self._state, spec.change.host)}."
        fault = next(self._faults_of_copies(), None)
        if len(self._copies) < 2:
            holder = f"Only {host_name(self._state, self._copies[0])}" if self._copies else "No host that is up"
            message += f" {holder} has a verified copy of its disks." + (f" {fault.message}" if fault else "")
            hint = f"See `checkpointd runbook single-copy`. To boot it, run `checkpointd {command}`."
            return Problem("single-copy", message, (fault and fault.hint) or hint)
        if fault:
            return replace(fault, message=f"{message} {fault.message}")
        return Problem("guest-stopped", message, f"To boot it, run `checkpointd {command}`.")

    def _faults_of_copies(self) -> Iterator[Problem]:
        """Yield the problems of a stopped guest's owner and standby, such as an unreachable host or a bad copy."""
        for name, report in ((self._owner_name, self._owner), (self._standby_name, self._standby)):
            if name and report is None:
                yield Problem("agent-unreachable", f"{name} is unreachable.")
            elif name and report and report.copy and report.copy.problem:
                yield on_host(name, report.copy.problem)
            elif report and report.problem:
                yield report.problem

    def _starting_on_standby(self) -> Verdict | None:
        """Return the state and problem to show for a stopped guest that only its standby can boot; otherwise None."""
        owner, standby, name = self._reports.get(self.record.owner), self._standby, self._standby_name
        if not (standby and name and self.record.standby in self._copies) or self._spec.shutdown is Shutdown.STOP:
            return None
        if owner and not owner.cannot_boot(self._uuid):
            return None
        if standby.problem:
            return GuestState.BLOCKED, on_host(name, standby.problem)
        return self._pending("booting", f"Booting on {name}, because {self._owner_name} cannot.", self.record.standby)

    def _split_brains(self) -> Iterator[Problem]:
        guests = {host_name(self._state, id_): each.guests.get(self._uuid) for id_, each in self._reports.items()}
        for host, guest in guests.items():
            if guest and self._owner and is_ahead(guest.position, self._owner.boots_from_disks):
                yield Problem(
                    "split-brain",
                    f"Split brain: {self._spec.name} was booted from a copy that had been rolled back. {host} has "
                    "confirmed writes that the guest lacks. They are not overwritten.",
                    "Choose the copy to keep. See `checkpointd runbook split-brain`.",
                )
            if guest and guest.split_brain:
                yield on_host(host, guest.split_brain)
        serving = {
            name: each.stored.record for name, each in guests.items() if each and each.stored and each.is_serving
        }
        if len(serving) > 1 and any(record.cause is Cause.FORCED for record in serving.values()):
            yield Problem(
                "split-brain",
                f"Split brain: after an override, {self._spec.name} runs on {' and on '.join(sorted(serving))}.",
                "Choose the copy to keep now. See `checkpointd runbook split-brain`.",
            )

    @property
    def _replica(self) -> ReplicaReport | None:
        """The standby's replica, if it is of the record's term."""
        replica = self._standby.replica if self._standby else None
        return replica if replica and replica.term == self.record.term else None

    def _blocked(self, *roles: GuestStatus | EngineReport | ReplicaReport | None) -> Problem | None:
        """Return why any of the daemons' statuses `roles` shows the guest as blocked in its current term, or None."""
        verdicts = (role.verdict for role in roles if role and role.term == self.record.term)
        return next((problem for state, problem in verdicts if state is GuestState.BLOCKED), None)

    def _verdict(self) -> Verdict:
        owner, replica = self._owner, self._replica
        if self.record.owner not in self._state.hosts and not (replica and replica.state in _TAKING_OVER):
            return GuestState.BLOCKED, owner_replaced(self._owner_name, self._spec.name)
        if self._spec.desired is Desired.STOPPED and (owner is None or owner.domain is not DomainState.RUNNING):
            return GuestState.STOPPED, self._stopped()
        if verdict := self._starting_on_standby():
            return verdict
        if owner is None:
            return self._without_owner()
        if owner.engine and owner.engine.state is EngineState.HANDED_OVER:
            return self._taking_over("switching-over", f"Switching over to {self._standby_name or 'its standby'}.")
        if owner.domain is DomainState.RUNNING:
            return self._running(owner)
        return self._not_running(owner)

    def _without_owner(self) -> Verdict:
        replica, owner, standby = self._replica, self._owner_name, self._standby_name
        if replica and replica.state is ReplicaState.STANDBY:
            consequence = f"The loss of {standby} would block the guest's output."
            return GuestState.UNPROTECTED, _agent_down(self._state, self.record.owner, consequence)
        if replica and replica.state in _TAKING_OVER:
            return self._failing_over(f"{owner} is unreachable. Failing over to {standby}.")
        if alive := self._alive.get(self.record.owner):
            message = f"{owner} sends no report, but {alive}. The guest may be running there."
            return GuestState.UNKNOWN, Problem(
                "owner-partitioned", message, _agent_hint(self._state, self.record.owner)
            )
        state = GuestState.BLOCKED if self._has_heartbeats else GuestState.UNKNOWN
        if self.record.standby and self._standby is None and self.record.standby in self._alive:
            consequence = f"{owner} is unreachable, and {standby} may have a current replica."
            return state, _agent_down(self._state, self.record.standby, consequence)
        return state, Problem(
            "owner-unreachable",
            f"{owner} is unreachable, and no reachable host has a current replica.",
            f"Start {owner} or its agent. If it is lost or reinstalled, see `checkpointd runbook owner-unreachable`.",
        )

    def _not_running(self, owner: GuestReport) -> Verdict:
        name = self._owner_name
        if (replica := self._replica) and replica.state in _TAKING_OVER:
            return self._failing_over(f"Failing over to {self._standby_name}.")
        if (primary := self._roles[0]) and primary.fitness.failure and not owner.held:
            return GuestState.BLOCKED, on_host(name, primary.fitness.failure)
        if owner.problem:
            return GuestState.BLOCKED, owner.problem
        if self.record.cause is Cause.PROTECT and owner.stored is None:  # the owner does not report the guest yet
            return GuestState.UNPROTECTED, Problem("awaiting-standby", "Waiting for a standby.")
        if owner.replica and owner.replica.state is ReplicaState.FAILED:
            message = f"{name} could not start the guest from its replica."
            return GuestState.BLOCKED, Problem("promotion-failed", message, "See `checkpointd history`.")
        promoted = owner.replica if owner.replica and owner.replica.state in _TAKING_OVER else None
        if promoted and promoted.guest_state is GuestState.BLOCKED and promoted.problem:
            return GuestState.BLOCKED, on_host(name, promoted.problem)
        if owner.held or promoted:
            return GuestState.SWITCHING, Problem("resuming", f"Resuming on {name}.")
        if owner.domain is DomainState.PAUSED:
            message = f"The domain is paused on {name}."
            return GuestState.BLOCKED, Problem("guest-paused", message, "If you have paused it, unpause it there.")
        if owner.domain is DomainState.UNKNOWN and owner.output_blocked:  # a domain that boots has no output buffer yet
            message = f"The domain on {name} does not respond."
            return GuestState.UNKNOWN, Problem("no-evidence", message, "Check the storage and the load of that host.")
        if self._spec.shutdown and not (owner.never_ran and self._spec.shutdown is Shutdown.RESTART):
            return self._pending("guest-stopping", f"Shutting down on {name}.", self.record.owner)
        return self._pending("booting", f"Booting on {name}.", self.record.owner)

    def _running(self, owner: GuestReport) -> Verdict:
        engine, replica, standby = owner.engine, self._replica, self._standby_name
        current = engine.state if engine and engine.term == self.record.term else None
        if current in UP_TO_DATE and replica and replica.state is ReplicaState.STANDBY:
            return self._replicating(owner)
        if current in UP_TO_DATE and self.record.standby and self._standby is None:
            return GuestState.UNPROTECTED, _agent_down(
                self._state, self.record.standby, "The guest would not fail over."
            )
        if current is EngineState.PEER_LOST or (engine is None and owner.output_blocked):
            message = f"Output is blocked: {standby or 'the standby'} does not acknowledge checkpoints."
            return GuestState.BLOCKED, self._obstacle(message, self.record.owner) or owner.problem or Problem(
                "standby-lost", message
            )
        moved = {Cause.FAILOVER: "Failed over. ", Cause.SWITCHOVER: "Switched over. "}.get(self.record.cause, "")
        if owner.problem and current is not EngineState.SYNCING:
            return GuestState.UNPROTECTED, replace(owner.problem, message=moved + owner.problem.message)
        if standby is None:
            message = f"{moved}Waiting for a standby."
            return GuestState.UNPROTECTED, self._obstacle(message, self.record.owner) or Problem(
                "awaiting-standby", message
            )
        if current is EngineState.UNRESPONSIVE or (replica and replica.state is ReplicaState.UNRESPONSIVE):
            return _UNRESPONSIVE
        if (secondary := self._roles[1]) and secondary.fitness.failure:
            return GuestState.UNPROTECTED, on_host(standby, secondary.fitness.failure)
        if (self._primary.state if current and self._primary else current) in UP_TO_DATE:
            message = f"The copy to {standby} is complete. Waiting for both hosts to confirm the protection."
            return GuestState.SYNCING, Problem("full-sync", message)
        if self._primary and (reason := self._primary.reason) and reason.code == "replication-too-slow":
            return GuestState.UNPROTECTED, reason
        progress = sync_progress(self._primary) if self._primary and current is EngineState.SYNCING else ""
        is_copying = bool(progress) if self._has_statuses else current is EngineState.SYNCING
        if self._failure and not is_copying:
            return GuestState.UNPROTECTED, Problem("retrying", "Retrying.")
        sync = self._primary.sync if self._primary and progress else None
        if sync and sync.is_queued:
            return GuestState.SYNCING, Problem("sync-queued", f"{sync.note} Copied to {standby}: {progress}.")
        message = f"Copying to {standby}{': ' * bool(progress)}{progress}. {sync.note if sync else ''}"
        return GuestState.SYNCING, Problem("full-sync", message.rstrip())

    def _replicating(self, owner: GuestReport) -> Verdict:
        """Return the state and problem to show for a guest whose primary and secondary are both replicating."""
        primary, replica = self._roles
        if not (primary and replica) or (self._has_statuses and not (self._primary and self._secondary)):
            return _UNRESPONSIVE
        obstacles = (
            self._obstacle("The guest would not fail over.", self.record.standby),
            self._obstacle(f"The loss of {self._standby_name} would block the guest's output.", self.record.owner),
            *self._guest_obstacles(),
        )
        roles = combined_verdict(primary.verdict, replica.verdict)
        if owner.engine and owner.engine.state is EngineState.MIRRORED:
            roles = worst([roles, (GuestState.MIRRORED, None)])
        verdict = worst([*((GuestState.UNPROTECTED, each) for each in obstacles if each), roles])
        if (level := verdict[0]) not in _LEVELS:
            return verdict
        if level is GuestState.PROTECTED and self._spec.move_to == self.record.standby:
            return GuestState.SWITCHING, Problem("switching-over", f"Switching over to {self._standby_name}.")
        assert self.record.standby is not None
        if problem := spare_quorum_of(self.record.owner, self.record.standby, self._state, self._reports):
            message = f"{problem.message} Replication continues. {owner.problem or ''}"
            return GuestState.UNPROTECTED, replace(problem, message=message.rstrip())
        if self._spec.shutdown:
            return level, Problem("guest-stopping", f"Shutting down on {self._owner_name}.")
        if level is GuestState.PROTECTED:
            return level, owner.problem  # such as a failed switchover
        return level, owner.problem or self._memory_sync(verdict[1])

    def _memory_sync(self, reason: Problem | None) -> Problem | None:
        """Return why a mirrored guest is not protected: `reason`, with the progress if its memory is being synced."""
        if not (reason and reason.code == "memory-sync" and self._primary and (sync := self._primary.sync)):
            return reason
        message = f"{reason.message} Copied to {self._standby_name}: {sync_progress(self._primary)}. {sync.note}"
        return Problem("sync-queued" if sync.is_queued else reason.code, message.rstrip())

    def _failing_over(self, message: str) -> Verdict:
        """Return the state and problem to show during a failover. The problem is normally `message`. If the standby
        reports its replica as suspect or its secondary VM as lost, the state is `blocked`, with that defect.
        """
        status = self._secondary
        vm = status.secondary_vm if status and status.copy_to_promote != "disks" else None
        if status and (defect := status.suspect or (vm and vm.lost)):
            hint = f"Run `checkpointd runbook {'failed' if status.suspect else defect.code}`."
            return GuestState.BLOCKED, Problem(defect.code, f"{self._standby_name}: {defect.message}", hint)
        return self._taking_over("failing-over", message)

    def _taking_over(self, code: ProblemCode, message: str) -> Verdict:
        """Return the state and problem to show for a guest that serves no client until its standby has claimed it."""
        replica = self._replica
        if replica and replica.state in _TAKING_OVER and (blocked := self._blocked(self._secondary or replica)):
            return GuestState.BLOCKED, replace(blocked, message=f"{self._standby_name}: {blocked.message}")
        return self._pending(code, message, self.record.standby)

    def _pending(self, code: ProblemCode, message: str, host: HostId | None) -> Verdict:
        """Return the state and problem to show for a guest that serves no client until `host` has changed its record in
        etcd. The problem is `code` and `message`, unless that host is unreachable or cannot make the change.
        """
        if obstacle := self._obstacle(message, host):
            return GuestState.BLOCKED, obstacle
        if host and host not in self._reports:
            return GuestState.UNKNOWN, _agent_down(self._state, host, "The guest cannot resume without it.")
        return GuestState.SWITCHING, Problem(code, message)

    def _obstacle(self, situation: str, host: HostId | None) -> Problem | None:
        """Return why `host` cannot change the guest's record now, or None. The message begins with `situation`."""
        if self._state.frozen:
            hint = "See `checkpointd runbook cluster-frozen`."
            return Problem("cluster-frozen", f"{situation} The cluster is frozen.", hint)
        if frozen := self._state.frozen_guests.get(self._uuid):
            return Problem(frozen.code, f"{situation} {frozen.message}", frozen.hint)
        if not self._quorum:
            return Problem("no-quorum", f"{situation} etcd is unavailable.", "Restore etcd's quorum.")
        report = self._reports.get(host) if host else None
        if host and report and (problem := report.problem):
            return replace(problem, message=f"{situation} {on_host(host_name(self._state, host), problem).message}")
        return None


def _agent_down(state: ClusterState, host: HostId, consequence: str) -> Problem:
    message = f"The agent on {host_name(state, host)} does not respond. {consequence}"
    return Problem("agent-unreachable", message, _agent_hint(state, host))


def _agent_hint(state: ClusterState, host: HostId) -> str:
    # A wrong MTU passes heartbeats and a plain ping, but no report. Without `-M do`, ping fills the frames of any MTU.
    address = state.hosts[host].address if host in state.hosts else "ADDRESS"
    return (
        f"Check the network to {host_name(state, host)}, and its MTU with `ping -s 9000 {address}`. If both work, run "
        "`systemctl restart checkpointd` there."
    )
