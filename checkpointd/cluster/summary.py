"""Derives the state of the cluster, as an operator sees it, from etcd's content and the hosts' reports. Pure.

The agent exports the summary as metrics. admin/status.py adds the hosts and guests of pairs to it. The comment on each
field of the serializable classes is its description in the reference manual.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from checkpointd.cluster.reports import DomainState, EngineState, GuestReport, HostReport, ReplicaReport, ReplicaState
from checkpointd.daemon.states import GuestState, PrimaryState
from checkpointd.daemon.status import GuestStatus, PrimaryStatus, ReplicaStatus, Verdict, worst
from checkpointd.ha.schema import ClusterState, Desired, Drain, Guest
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem, ProblemCode

# The states of a replica with which the standby can still take the guest over.
_TAKING_OVER: Final = (ReplicaState.PEER_LOST, ReplicaState.CLAIMING, ReplicaState.CLAIMED, ReplicaState.PROMOTING)
_BEFORE_PROTECTION: Final = (PrimaryState.CONNECTING, PrimaryState.SYNCING)
_IN_PROGRESS: Final = (GuestState.SYNCING, GuestState.SWITCHING)
_UNRESPONSIVE: Final = GuestState.UNKNOWN, Problem("daemon-unresponsive", "Its primary or secondary does not respond.")


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdSummary:
    """etcd, as seen from this host."""

    quorum: bool  # whether a read has succeeded; otherwise the status is based on the hosts' own records
    members: int = 0  # the number of configured members
    unhealthy: tuple[str, ...] = ()  # the URLs of those that do not respond, or have no leader
    error: str = ""  # why the read has failed


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class HostSummary:
    """A member of the cluster, or a host of a pair."""

    name: str  # as given to `cluster join`; in a pair, this host's name or the peer's address
    id: str | None = None  # derived from its key; null in a pair
    address: str | None = None  # at which the other hosts reach it
    up: bool | None  # whether its agent responds; for a peer, true while it is connected and otherwise null
    drain: Drain | None = None  # why it is drained: `operator` or `shutdown`; null if it is not
    version: str = ""  # of checkpointd; empty unless its agent responds
    free_memory: int | None = None  # bytes available for a further replica
    guests: int = 0  # the number of guests that it owns
    replicas: int = 0  # the number of guests of which it is the standby


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class GuestSummary:
    """A guest, with its owner and its standby."""

    name: str  # the guest's name
    uuid: str  # stable across reboots and failovers
    domid: int | None = None  # its domain ID on its owner
    arbiter: ArbiterKind = ArbiterKind.CLUSTER  # what decides its failover: `pair` or `cluster`
    state: GuestState  # `protected`, `syncing`, `unprotected`, `switching`, `blocked`, `stopped` or `unknown`
    detail: Problem | None = None  # why it is in that state, and what to do; usually null if it is protected
    split_brain: Problem | None = None  # how this host's copy has diverged; the guest may be protected elsewhere
    start_refusal: Problem | None = None  # why a guest of a pair that has no daemon here must not boot here
    host: str  # the name of its owner, or `unknown`
    standby: str | None = None  # the name of its standby
    term: int = 0  # increases with each change of the owner or the standby
    cause: Cause | None = None  # `protect`, `standby`, `boot`, `failover`, `switchover`, `relinquish` or `forced`
    lag_ns: int | None = None  # the work that a failover would lose; null also if it would promote the secondary VM
    options: tuple[str, ...] = ()  # the flags that were given to `protect`
    primary: PrimaryStatus | None = None  # the guest on its primary; in a pair, only if that runs on this host
    replica: ReplicaStatus | None = None  # the guest on its secondary; in a pair, only if that runs on this host

    @property
    def roles(self) -> list[GuestStatus]:
        return [role for role in (self.primary, self.replica) if role]

    @property
    def is_progressing(self) -> bool:
        """Whether a sync or a change of host is in progress. A resync may block the output until it completes."""
        primary = self.primary
        resyncing = primary and primary.state in _BEFORE_PROTECTION and not primary.peer_lost
        return bool(resyncing) if self.state is GuestState.BLOCKED else self.state in _IN_PROGRESS

    @property
    def can_move(self) -> bool:
        """Whether a switchover may begin. A changed volume path leaves the replica current, and is resolved by one."""
        return self.state is GuestState.PROTECTED or bool(self.detail and self.detail.code == "volume-path-changed")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSummary:
    """The cluster."""

    etcd: EtcdSummary
    frozen: Problem | None  # why no ownership may change
    hosts: tuple[HostSummary, ...]  # by name
    guests: tuple[GuestSummary, ...]  # by name
    left: Mapping[str, int]  # the last term of each guest that has left the cluster, by UUID

    @property
    def problems(self) -> Iterator[Problem]:
        """Why no guest of the cluster can fail over."""
        if not self.etcd.quorum:
            message = "No guest of the cluster can fail over without etcd. This status is from the hosts' records."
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
    """Summarize the cluster. Guests that were unprotected with `checkpointd unprotect` are omitted.

    `state` may be out of date. `reports`: of the hosts whose agents respond, including this one. `statuses`: the guests
    of each host's daemons, which add the lag, the progress of a sync, and the reasons why a failover would fail. None:
    they were not queried.
    """
    views = [
        _GuestView(uuid, guest, state, reports, etcd, statuses)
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
            up=id_ in reports,
            drain=host.drain,
            version=reports[id_].version if id_ in reports else "",
            free_memory=reports[id_].free_memory if id_ in reports else None,
            guests=sum(view.record.owner == id_ for view in views),
            replicas=sum(view.record.standby == id_ for view in views),
        )
        for id_, host in sorted(state.hosts.items(), key=lambda item: item[1].name)
    ]
    left = {uuid: guest.record.term for uuid, guest in state.guests.items() if guest.spec.desired is Desired.UNMANAGED}
    return ClusterSummary(etcd=etcd, frozen=state.frozen, hosts=tuple(hosts), guests=tuple(guests), left=left)


def lag_ns(state: GuestState, primary: PrimaryStatus | None, replica: ReplicaStatus | None) -> int | None:
    """Return the work that a failover would lose. None: it is not possible, or would promote the secondary VM."""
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


def host_name(state: ClusterState, host: HostId) -> str:
    """Return a host's name, or its ID if it has been removed from the cluster."""
    return state.hosts[host].name if host in state.hosts else host


def sync_progress(primary: PrimaryStatus) -> str:
    """Format the progress of a full sync: ``disks 40%, memory 0%``. Empty until the sync has started."""
    if primary.state is PrimaryState.CONNECTING:
        return ""
    parts = []
    if (disks := primary.disks) and disks.bytes:
        parts.append(f"disks {disks.percent_in_sync}%")
    if primary.ram_pages:
        parts.append(f"memory {min(100, 100 * primary.copied_pages // primary.ram_pages)}%")
    return ", ".join(parts)


class _GuestView:
    """One guest, as its owner and its standby report it."""

    def __init__(
        self,
        uuid: str,
        guest: Guest,
        state: ClusterState,
        reports: Mapping[HostId, HostReport],
        etcd: EtcdSummary,
        statuses: Mapping[HostId, Sequence[GuestStatus]] | None,
    ) -> None:
        self.record = record = newest_record(uuid, guest.record, reports)
        self._uuid, self._spec, self._state, self._quorum = uuid, guest.spec, state, etcd.quorum
        self._has_statuses = statuses is not None
        self._owner_name = host_name(state, record.owner)
        self._standby_name = host_name(state, record.standby) if record.standby else None

        def report_of(host: HostId | None) -> GuestReport | None:
            return reports[host].guests.get(uuid, GuestReport()) if host is not None and host in reports else None

        def statuses_of(host: HostId | None) -> list[GuestStatus]:
            return [each for each in (statuses or {}).get(host or "", ()) if each.uuid == uuid]

        self._owner, self._standby = report_of(record.owner), report_of(record.standby)  # None: the agent is down
        self._primary = next((each for each in statuses_of(record.owner) if isinstance(each, PrimaryStatus)), None)
        self._secondary = next((each for each in statuses_of(record.standby) if isinstance(each, ReplicaStatus)), None)
        self._roles = self._primary, self._secondary

    def summary(self) -> GuestSummary:
        state, detail = self._verdict()
        if state in (GuestState.UNPROTECTED, GuestState.SYNCING) and (blocked := self._blocked(*self._roles)):
            # The role's hint is for a pair, where the operator starts the daemons.
            state, detail = GuestState.BLOCKED, replace(blocked, hint=detail.hint if detail else "")
        return GuestSummary(
            name=self._spec.name,
            uuid=self._uuid,
            domid=self._primary.domid if self._primary else None,
            state=state,
            detail=detail,
            host=self._owner_name,
            standby=self._standby_name,
            term=self.record.term,
            cause=self.record.cause,
            lag_ns=lag_ns(state, self._primary, self._secondary),
            options=tuple(f"--{name}={value}" for name, value in sorted(self._spec.options.items())),
            primary=self._primary,
            replica=self._secondary,
        )

    @property
    def _replica(self) -> ReplicaReport | None:
        """The standby's replica, if it is of the record's term."""
        replica = self._standby.replica if self._standby else None
        return replica if replica and replica.term == self.record.term else None

    def _blocked(self, *roles: GuestStatus | None) -> Problem | None:
        """Return why one of `roles` reports the guest as blocked in the record's term. Agents' reports omit that."""
        verdicts = (role.verdict for role in roles if role and role.term == self.record.term)
        return next((problem for state, problem in verdicts if state is GuestState.BLOCKED), None)

    def _verdict(self) -> Verdict:
        owner = self._owner
        if self._spec.desired is Desired.STOPPED and (owner is None or owner.domain is not DomainState.RUNNING):
            hint = f"To boot it, run `checkpointd start {shlex.quote(self._spec.name)}`."
            return GuestState.STOPPED, Problem("guest-stopped", "Shut down.", hint)
        if owner is None:
            return self._without_owner()
        if owner.engine and owner.engine.state is EngineState.HANDED_OVER:
            return self._pending("switching-over", f"Switching over to {self._standby_name or 'its standby'}.")
        if owner.domain is DomainState.RUNNING:
            return self._running(owner)
        return self._not_running(owner)

    def _without_owner(self) -> Verdict:
        replica, owner, standby = self._replica, self._owner_name, self._standby_name
        if replica and replica.state is ReplicaState.STANDBY:
            return GuestState.UNPROTECTED, _agent_down(owner, f"The loss of {standby} would block the guest's output.")
        if replica and replica.state in _TAKING_OVER:
            return self._failing_over(f"{owner} is unreachable. Failing over to {standby}.")
        return GuestState.BLOCKED, Problem(
            "owner-unreachable",
            f"{owner} is unreachable, and no reachable host has a current replica.",
            f"Start {owner} or its agent. If it is lost for good, see `checkpointd runbook owner-unreachable`.",
        )

    def _not_running(self, owner: GuestReport) -> Verdict:
        name = self._owner_name
        if (replica := self._replica) and replica.state in _TAKING_OVER:
            return self._failing_over(f"Failing over to {self._standby_name}.")
        if owner.problem:
            return GuestState.BLOCKED, owner.problem
        if self.record.cause is Cause.PROTECT and owner.stored is None:  # the owner does not report the guest yet
            return GuestState.UNPROTECTED, Problem("awaiting-standby", "Waiting for a standby.")
        if owner.replica and owner.replica.state is ReplicaState.FAILED:
            message = f"{name} could not start the guest from its replica."
            return GuestState.BLOCKED, Problem("promotion-failed", message, "See `checkpointd history`.")
        if owner.held or (owner.replica and owner.replica.state in _TAKING_OVER):
            return GuestState.SWITCHING, Problem("resuming", f"Resuming on {name}.")
        if owner.domain is DomainState.PAUSED:
            message = f"The domain is paused on {name}."
            return GuestState.BLOCKED, Problem("guest-paused", message, "If you have paused it, unpause it there.")
        return self._pending("booting", f"Booting on {name}.")

    def _running(self, owner: GuestReport) -> Verdict:
        engine, replica, standby = owner.engine, self._replica, self._standby_name
        current = engine.state if engine and engine.term == self.record.term else None
        if current is EngineState.PROTECTED and replica and replica.state is ReplicaState.STANDBY:
            return self._replicating(owner)
        if current is EngineState.PROTECTED and standby and self._standby is None:
            return GuestState.UNPROTECTED, _agent_down(standby, "The guest would not fail over.")
        if current is EngineState.PEER_LOST or (engine is None and owner.output_blocked):
            message = f"Output is blocked: {standby or 'the standby'} does not acknowledge checkpoints."
            return GuestState.BLOCKED, self._obstacle(message) or owner.problem or Problem("standby-lost", message)
        moved = {Cause.FAILOVER: "Failed over. ", Cause.SWITCHOVER: "Switched over. "}.get(self.record.cause, "")
        if owner.problem and current is not EngineState.SYNCING:
            return GuestState.UNPROTECTED, replace(owner.problem, message=moved + owner.problem.message)
        if standby is None:
            message = f"{moved}Waiting for a standby."
            return GuestState.UNPROTECTED, self._obstacle(message) or Problem("awaiting-standby", message)
        if current is EngineState.UNRESPONSIVE or (replica and replica.state is ReplicaState.UNRESPONSIVE):
            return _UNRESPONSIVE
        progress = sync_progress(self._primary) if self._primary and current is EngineState.SYNCING else ""
        return GuestState.SYNCING, Problem("full-sync", f"Copying to {standby}{': ' * bool(progress)}{progress}.")

    def _replicating(self, owner: GuestReport) -> Verdict:
        """Return the verdict for a guest whose engine and replica agree in the record's term."""
        if frozen := self._state.frozen_guests.get(self._uuid):
            return GuestState.UNPROTECTED, frozen
        if self._has_statuses:
            verdict = worst(role.verdict if role else _UNRESPONSIVE for role in self._roles)
            if verdict[0] is not GuestState.PROTECTED:
                return verdict
        if self._spec.move_to == self.record.standby and self._obstacle("") is None:
            return GuestState.SWITCHING, Problem("switching-over", f"Switching over to {self._standby_name}.")
        # The owner's problem may be a failed switchover. A lost quorum is shown once, for the whole cluster.
        return GuestState.PROTECTED, None if self._obstacle("") else owner.problem

    def _failing_over(self, message: str) -> Verdict:
        """Return the verdict for a standby that has lost the owner. A defective replica waits for an operator."""
        status = self._secondary
        vm = status.secondary_vm if status and status.copy_to_promote != "disks" else None
        if status and (defect := status.suspect or (vm and vm.lost)):
            hint = f"Run `checkpointd runbook {'failed' if status.suspect else defect.code}`."
            return GuestState.BLOCKED, Problem(defect.code, f"{self._standby_name}: {defect.message}", hint)
        if blocked := self._blocked(status):
            return GuestState.BLOCKED, replace(blocked, message=f"{self._standby_name}: {blocked.message}")
        return self._pending("failing-over", message)

    def _pending(self, code: ProblemCode, message: str) -> Verdict:
        """Return the verdict for a guest that serves no client until a compare-and-swap has succeeded."""
        if obstacle := self._obstacle(message):
            return GuestState.BLOCKED, obstacle
        return GuestState.SWITCHING, Problem(code, message)

    def _obstacle(self, situation: str) -> Problem | None:
        """Return why no compare-and-swap can end the situation; None: one can."""
        if self._state.frozen:
            hint = "See `checkpointd runbook cluster-frozen`."
            return Problem("cluster-frozen", f"{situation} The cluster is frozen, so this cannot proceed.", hint)
        if frozen := self._state.frozen_guests.get(self._uuid):
            return Problem(frozen.code, f"{situation} {frozen.message}", frozen.hint)
        if not self._quorum:
            return Problem("no-quorum", f"{situation} This cannot proceed without etcd.", "Restore etcd's quorum.")
        return None


def _agent_down(host: str, consequence: str) -> Problem:
    return Problem(
        "agent-unreachable",
        f"Replication continues, but the agent on {host} does not respond. {consequence}",
        f"Run `systemctl restart checkpointd` on {host}.",
    )
