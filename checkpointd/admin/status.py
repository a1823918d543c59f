"""The status that an operator sees: the guests of the cluster, those in a pair with this host, and their health.

A guest of the cluster is summarized from the reports of all agents (cluster/summary.py). A pair has no agent, so its
guests are summarized here, from this host's daemons and records. Everything after that is common to both.

The comment on each field of Status is its description in the reference manual.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.admin.daemons import BlockedGuest, DaemonStatus
from checkpointd.cluster.machine.capacity import Shortage
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, GuestSummary, HostSummary, lag_ns, on_host
from checkpointd.daemon import host_config, runbook
from checkpointd.daemon.history import utc
from checkpointd.daemon.protection import Verdict, combined_verdict, worst
from checkpointd.daemon.states import GuestState, SecondaryState
from checkpointd.daemon.status import GuestStatus, PrimaryStatus, ReplicaStatus
from checkpointd.ha import start_rules
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.util import selector
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import ArbiterKind, DomainState
from checkpointd.util.errors import HypervisorError, StateError, UsageError, problem_of
from checkpointd.util.problem import Problem, ProblemCode

SCHEMA: Final = 6  # of `status --json`; increases when a stable field is removed or changes its meaning
ENDED_LISTED_FOR: Final = 3600  # s that a guest is still listed after its protection was ended
EXPIRY_WARNING: Final = 30 * 86400  # s before a certificate expires; time for a renewal in working hours
# The reasons with which a secondary reports that protection was ended by request, and not by a fault.
_ENDED_BY_REQUEST: Final[tuple[ProblemCode, ...]] = ("guest-ended", "protection-stopped", "evicted")
_CRASHED: Final = Problem("guest-crashed", "The guest has crashed.", "Boot it here, and start its primary.")


class Health(StrEnum):
    """The overall health that `status` reports for all listed guests and their hosts."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"  # a guest is below its chosen level, or a host or an etcd member is not known to work
    CRITICAL = "critical"  # a guest is blocked or has a split brain, or a fault affects all guests


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """The output of `checkpointd status`, and the top-level object of its JSON form."""

    schema: int = SCHEMA  # the version of this format
    health: Health  # `healthy`, `degraded` or `critical`
    protected: bool  # whether every guest that should run is at its chosen level and could fail over; exit code 0
    problems: tuple[Problem, ...]  # the faults that affect all guests, such as `no-quorum` or a frozen cluster
    link_problems: tuple[Problem, ...] = ()  # the redundant links that have failed
    warnings: tuple[Problem, ...] = ()  # risks, such as `certificate-expiring`, `drill-failed` or `device-model-memory`
    etcd: EtcdSummary | None  # null unless this host is a member of a cluster
    hosts: tuple[HostSummary, ...]  # the members of the cluster or else this host, then the peers of this host
    guests: tuple[GuestSummary, ...]  # by name
    former_guests: tuple[str, ...]  # the names of guests whose protection was ended; they are listed only on request
    daemons: tuple[DaemonStatus, ...]  # diagnostic: the replies of the daemons on this host


@dataclass(frozen=True, slots=True)
class LocalFacts:
    """The input of `status` that comes from this host alone: its daemons' replies, its records and its problems."""

    name: str
    now: float  # Unix time
    daemons: Sequence[DaemonStatus] = ()
    blocked: Sequence[BlockedGuest] = ()
    records: Sequence[Ownership] = ()  # one for each guest and namespace
    unreadable: Mapping[str, Problem] = field(default_factory=dict)  # why a guest's record is not among them, by UUID
    without_primary: Collection[str] = ()  # the UUIDs of a pair's guests that may run here, and have no primary
    config_problems: Sequence[Problem] = ()  # why a configuration file is invalid

    @classmethod
    def read(cls, name: str, run_dir: Path, state_dir: Path) -> LocalFacts:
        """Query this host's daemons, and read its records. Raises DaemonError if the daemons cannot be listed."""
        running = daemons.query_all(run_dir)
        records: list[Ownership] = []
        unreadable: dict[str, Problem] = {}
        without_primary: set[str] = set()
        kept = {each.id for each in running} | {each.uuid for each in daemons.guests_of(running)}
        with suppress(OSError):  # the state directory belongs to another user
            for store in OwnershipStore.all_in(state_dir):
                errors: dict[str, StateError] = {}
                loaded = store.records(errors)
                unreadable |= {uuid: problem_of(error) for uuid, error in errors.items()}
                records += loaded
                owned = {
                    each.uuid for each in loaded if each.arbiter is ArbiterKind.PAIR and each.term and each.is_owner
                }
                if unserved := owned - {daemon.id for daemon in running}:
                    without_primary |= _with_domain(unserved, store.namespace, run_dir)
                # An embedded guest without disks ends for good with its last domain, and then needs no row.
                diskless = {each.uuid for each in loaded if _is_transient(each) and store.namespace is not None}
                kept |= {each.uuid for each in loaded} - diskless
                kept |= _with_domain(diskless, store.namespace, run_dir) if diskless else set()
        blocked = daemons.blocked_guests(run_dir, running)
        return cls(
            name,
            time.time(),
            running,
            blocked,
            [each for each in records if each.uuid in kept or each.uuid in unreadable],
            unreadable=unreadable,
            without_primary=without_primary,
            config_problems=[*_config_problems(running)],
        )


def _config_problems(running: Sequence[DaemonStatus]) -> Iterator[Problem]:
    """Check the default configuration file, and any other with which a daemon runs."""
    for file in (None, *map(Path, sorted({each.settings.get("config", "") for each in running} - {""}))):
        try:
            host_config.read_valid(file)
        except UsageError as error:
            yield host_config.problem_of(error, file)


def _is_transient(record: Ownership) -> bool:
    return record.arbiter is ArbiterKind.PAIR and not (record.volumes or record.conflict or record.failover)


def _with_domain(uuids: set[str], namespace: str | None, run_dir: Path) -> set[str]:
    """Return those of `uuids` that have a domain on this host; all of them if the hypervisor cannot be queried."""
    try:
        guests = choose_hypervisor(
            "auto" if namespace is None else "embedded", run_dir, namespace or "default"
        ).guests()
    except HypervisorError:
        return uuids
    return {uuid for uuid in uuids & guests.keys() if guests[uuid].state is not DomainState.ABSENT}


def status_of(
    local: LocalFacts, cluster: ClusterSummary | None, selection: Sequence[str] = (), shortages: Sequence[Shortage] = ()
) -> Status:
    """Return the status, limited to the guests with these names, domain IDs or UUIDs if any are given. Pure."""
    guests, former = _guests(local, cluster)
    if selection:
        guests = [each for each in guests + former if any(selector.matches(name, each) for name in selection)]
        former = []
    members = cluster.hosts if cluster else (_pair_host(local.name, guests, up=True),)
    hosts = (*members, *_peers(guests, members))
    problems = tuple(_problems(local, cluster))
    link_problems = tuple(dict.fromkeys(_link_problems(hosts, guests)))
    warnings = tuple(_expiring(cluster.certificates, local.now)) if cluster else ()
    invalid = [on_host(local.name, each) for each in local.config_problems]  # also without an agent
    warnings += tuple(dict.fromkeys([*invalid, *(cluster.config_problems if cluster else ())]))
    warnings += tuple(each.problem for each in shortages if any(guest.uuid in each.guests for guest in guests))
    warnings += tuple(dict.fromkeys(guest.zone_problem for guest in guests if guest.zone_problem))
    warnings += (*_failed_drills(guests), *_device_model_warnings(guests))
    warnings += tuple(problem for guest in guests for problem in _fitness_warnings(guest))
    etcd = cluster.etcd if cluster else None

    critical = bool(problems) or any(each.state is GuestState.BLOCKED or each.split_brain for each in guests)
    protected = not critical and all(each.is_safe for each in guests)
    healthy = protected and all(host.up and not host.problem for host in hosts) and not (etcd and etcd.unhealthy)
    healthy = healthy and not (warnings or link_problems or any(each.recent_crashes for each in guests))
    return Status(
        health=Health.HEALTHY if healthy else Health.CRITICAL if critical else Health.DEGRADED,
        protected=protected,
        problems=problems,
        link_problems=link_problems,
        warnings=warnings,
        etcd=etcd,
        hosts=hosts,
        guests=tuple(sorted(guests, key=lambda guest: (guest.name, guest.uuid))),
        former_guests=tuple(sorted(guest.name for guest in former)),
        daemons=daemons.only({guest.uuid for guest in guests}, local.daemons) if selection else tuple(local.daemons),
    )


def _guests(local: LocalFacts, cluster: ClusterSummary | None) -> tuple[list[GuestSummary], list[GuestSummary]]:
    """Return two lists: the guests that `status` shows by default, and those whose protection was ended or refused."""
    managed, left = (cluster.guests, cluster.left) if cluster else ((), {})
    guests = [_LocalGuest(guest.uuid, local).added_to(guest) for guest in managed]
    former: list[GuestSummary] = []
    uuids = {
        *(guest.uuid for guest in daemons.guests_of(local.daemons)),
        *(daemon.id for daemon in local.daemons if daemon.role == "primary"),
        *(guest.uuid for guest in local.blocked),
        *(record.uuid for record in local.records),
        *local.unreadable,
    }
    for uuid in sorted(uuids - {guest.uuid for guest in managed}):
        guest = _LocalGuest(uuid, local)
        if summary := guest.summary():
            (former if guest.is_former(left.get(uuid)) else guests).append(summary)
    return guests, former


def _problems(local: LocalFacts, cluster: ClusterSummary | None) -> Iterator[Problem]:
    yield from (daemon.error for daemon in local.daemons if daemon.error and daemon.role == "secondary")
    if cluster:
        yield from cluster.problems
    elif not local.daemons:
        hint = "Start `checkpointd secondary` or `checkpointd primary GUEST`, or pass their --run-dir."
        yield Problem("no-daemon", "No daemon is running on this host.", hint)


def _link_problems(hosts: Sequence[HostSummary], guests: Sequence[GuestSummary]) -> Iterator[Problem]:
    """Yield a `link-down` warning for each failed link between two hosts that another link still connects."""
    failed = [(host.name, address) for host in hosts for address in host.failed_links]
    for guest in guests:
        if guest.primary and any(link.up for link in guest.primary.links):
            failed += ((guest.host, link.address) for link in guest.primary.links if not link.up)
        elif guest.replica and guest.replica.link_down:
            failed.append((guest.host, f"one address of {guest.standby}"))
    for source, target in failed:
        message = f"The link from {source} to {target} is down. Another link is in use."
        yield Problem("link-down", message, "See `checkpointd runbook link-down`.")


def _failed_drills(guests: Sequence[GuestSummary]) -> Iterator[Problem]:
    """Yield a warning for each guest whose last drill on its present standby has failed."""
    for guest in guests:
        drill = guest.replica.failed_drill if guest.replica else None
        if drill and (problem := drill.problem):
            yield replace(
                problem, message=f"The drill of {guest.name} at {utc(drill.time)} has failed. {problem.message}"
            )


def _device_model_warnings(guests: Sequence[GuestSummary]) -> Iterator[Problem]:
    for guest in guests:
        if guest.primary and (problem := guest.primary.device_model_warning):
            yield replace(problem, message=f"{guest.name} on {guest.host}: {problem.message}").for_guest(guest.name)


def _fitness_warnings(guest: GuestSummary) -> Iterator[Problem]:
    """Yield each warning about a resource of the guest's owner or standby, once if both hosts report it."""
    hosts: dict[Problem, list[str]] = {}
    if role := guest.primary or guest.replica:
        for host, fitness in zip((guest.host, guest.standby), role.owner_and_standby(), strict=True):
            for evidence in fitness.by_resource().values():
                if host and evidence.warning:
                    hosts.setdefault(evidence.warning, []).append(host)
    for problem, names in hosts.items():
        yield replace(problem, message=f"{guest.name} on {' and '.join(names)}: {problem.message}")


def _expiring(certificates: Mapping[str, int], now: float) -> Iterator[Problem]:
    """Yield warnings about the certificates that have expired, or will within EXPIRY_WARNING seconds. Those with the
    same date share one warning, because the certificates of one authority normally expire together.
    """
    for date in sorted({each for each in certificates.values() if each - now < EXPIRY_WARNING}):
        names = ", ".join(name for name, each in certificates.items() if each == date)
        yield Problem(
            "certificate-expiring",
            f"{'Expiring' if date > now else 'Expired'} at {utc(date)}: {names}. A failover needs valid certificates.",
            "See `checkpointd runbook certificate-expiring`.",
        )


def _peers(guests: Sequence[GuestSummary], members: Sequence[HostSummary]) -> Iterator[HostSummary]:
    """Yield a summary of the other host of each pair. One that is disconnected may still run, so it is not `down`."""
    connected: dict[str, bool] = {}
    for guest in guests:
        for role in guest.roles if guest.arbiter is ArbiterKind.PAIR and guest.state is not GuestState.STOPPED else ():
            if role.peer and role.peer in (guest.host, guest.standby):
                connected[role.peer] = connected.get(role.peer) or (role.peer_connected and not role.inactive)
    for address in sorted(connected.keys() - {host.name for host in members}):
        yield replace(_pair_host(address, guests, up=connected[address] or None), address=address)


def _pair_host(name: str, guests: Sequence[GuestSummary], *, up: bool | None) -> HostSummary:
    owned, replicas = sum(each.host == name for each in guests), sum(each.standby == name for each in guests)
    return HostSummary(name=name, up=up, guests=owned, replicas=replicas)


class _LocalGuest:
    """Summarizes one guest from this host's daemons and records. Over loopback, both of its roles are on this host."""

    def __init__(self, uuid: str, local: LocalFacts) -> None:
        self._uuid, self._local = uuid, local
        # Several secondaries may report the guest: the one with a replica comes first, then the one that has run it.
        statuses = sorted(
            (each for each in daemons.guests_of(local.daemons) if each.uuid == uuid),
            key=lambda each: (each.inactive, each.state is SecondaryState.ACTIVE),
        )
        self._primary = next((each for each in statuses if isinstance(each, PrimaryStatus)), None)
        self._secondary = next((each for each in statuses if isinstance(each, ReplicaStatus)), None)
        self._primary_error = next((daemon.error for daemon in local.daemons if daemon.id == uuid), None)
        self._blocked = next((each for each in local.blocked if each.uuid == uuid), None)
        self._records = [record for record in local.records if record.uuid == uuid]
        self._unreadable = local.unreadable.get(uuid)
        self._term = max([0, *(each.term for each in statuses), *(record.term for record in self._records)])
        self._is_served = any(not each.inactive for each in statuses)
        self.split_brain = next((record.conflict for record in self._records if record.conflict), None)
        self._needs_primary = uuid in local.without_primary and not (self._has_primary or self._is_served)

    def summary(self) -> GuestSummary | None:
        """Return the summary of a guest outside the cluster; None if this host has only an ownership record of it,
        without any problem.
        """
        if not (verdicts := list(self._verdicts())):
            return None
        state, detail = worst(verdicts)
        running = self._primary or self._blocked or self._secondary
        names = [running.domain if running else None, *(record.name for record in self._records)]
        host, standby = self._hosts()
        role = self._primary or self._replica
        return GuestSummary(
            name=next(filter(None, names), self._uuid),
            uuid=self._uuid,
            domid=running.domid if running else None,
            arbiter=ArbiterKind.PAIR,
            state=state,
            level=role.chosen_level if role else GuestState.PROTECTED,
            detail=detail,
            split_brain=self.split_brain,
            start_refusal=self._start_refusal(),
            host=host,
            standby=standby,
            term=self._term,
            cause=next((each.cause for each in self._records if each.term == self._term and each.is_owner), None),
            lag_ns=lag_ns(state, self._primary, self._replica),
            primary=self._primary,
            replica=self._secondary,
        )

    def added_to(self, guest: GuestSummary) -> GuestSummary:
        """Return the summary `guest`, plus any split brain or read error in this host's ownership record of it."""
        if self._unreadable and self._local.name in (guest.host, guest.standby):
            state, detail = worst([(GuestState.UNKNOWN, self._unreadable), (guest.state, guest.detail)])
            guest = replace(guest, state=state, detail=detail, lag_ns=None)
        return replace(guest, split_brain=on_host("this host", self.split_brain)) if self.split_brain else guest

    def is_former(self, left_in_term: int | None) -> bool:
        """Return whether the guest is listed only on request, because its protection was refused or ended by request.
        `left_in_term` is the term in which it has left the cluster, if it ever has.
        """
        if self._has_primary or self._replica or self.split_brain or self._unreadable or self._has_crashed:
            return False
        if left_in_term is not None and self._term <= left_in_term:
            return True
        last = self._secondary
        if self._needs_primary or (last and last.verdict[0] is GuestState.BLOCKED):
            return False
        if self._was_refused:
            return True
        if last is None or self._start_refusal() or abs(self._local.now - last.since) <= ENDED_LISTED_FOR:
            return False
        return last.state is SecondaryState.ENDED or (last.reason is not None and last.reason.code in _ENDED_BY_REQUEST)

    @property
    def _was_refused(self) -> bool:
        """Whether the secondary here seems to have refused the guest: its primary has disconnected before this host
        ever had a replica. `status` hides such a guest by default, because this host cannot detect when it ends.
        """
        last = self._secondary
        if last is None or last.peer_connected or any(each.replicas or each.has_replica for each in self._records):
            return False
        return last.never_acked and last.state in (SecondaryState.WAITING, SecondaryState.INVALIDATED)

    @property
    def _has_crashed(self) -> bool:
        """Whether the last primary here has exited because the guest crashed."""
        return any(record.crashed and record.copy is Copy.CURRENT for record in self._records)

    @property
    def _has_primary(self) -> bool:
        """Whether a primary runs or hangs here, or has exited and left the output blocked."""
        return bool(self._primary or self._primary_error or self._blocked)

    @property
    def _replica(self) -> ReplicaStatus | None:
        """The local secondary's status of the guest; None if there is none, or if its session is over or promoted."""
        status = self._secondary
        return None if status is None or status.inactive or status.state is SecondaryState.ACTIVE else status

    def _verdicts(self) -> Iterator[Verdict]:
        if self._unreadable:
            yield GuestState.UNKNOWN, self._unreadable
        if self._primary_error:
            yield GuestState.UNKNOWN, self._primary_error
        elif self._blocked:
            yield GuestState.BLOCKED, self._blocked.problem
        if self._has_crashed:
            yield GuestState.BLOCKED, _CRASHED
        secondary = self._replica if self._has_primary else self._secondary
        if self._primary and secondary:
            yield combined_verdict(_with_advice(self._primary), _with_advice(secondary))
        elif role := self._primary or secondary:
            yield _with_advice(role)
        elif not self._has_primary and (problem := self.split_brain or self._start_refusal()):
            yield GuestState.UNKNOWN, problem
        if self._needs_primary:
            hint = f"Run `checkpointd primary {shlex.quote(self._records[0].display_name)}`, or start its unit."
            yield GuestState.UNPROTECTED, Problem("not-protected", "The guest runs here without a primary.", hint)

    def _hosts(self) -> tuple[str, str | None]:
        """Return the names of the owner and the standby."""
        here, secondary = self._local.name, self._secondary
        standby = here if self._replica else self._primary.peer if self._primary else None
        promoted = secondary and secondary.state in (SecondaryState.ACTIVE, SecondaryState.ENDED)
        if self._has_primary or self._has_crashed or self._needs_primary or promoted:
            return here, standby
        return secondary.peer if secondary and secondary.peer else "unknown", standby

    def _start_refusal(self) -> Problem | None:
        """Return why the start gate would refuse the guest's volumes here, unless a daemon has the guest."""
        stored = (record for record in self._records if record.volumes and record.arbiter is ArbiterKind.PAIR)
        refusals = (start_rules.may_start(record, start_rules.StartAttempt(""), None) for record in stored)
        return None if self._is_served or self.split_brain else next(filter(None, refusals), None)


def _with_advice(role: GuestStatus) -> Verdict:
    """Return a guest's state and problem from a pair daemon's status, with a runbook reference added to the hint."""
    state, problem = role.verdict
    if problem is None:
        return state, None
    advice = runbook.advice(role.state)
    if state is GuestState.BLOCKED and not advice:  # the role's state alone is a routine one
        advice = f" See `checkpointd runbook {problem.code}`."
    return state, replace(problem, hint=(problem.hint + advice).lstrip())
