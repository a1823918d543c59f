"""The reports in which an agent describes its host to its reconciler, to the other agents and to `status`.

Hosts of adjacent releases exchange reports, so decoding is lenient and a new field needs a default. A report contains
no value that changes while nothing happens, so an unchanged report need not be sent again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, Final

from checkpointd.daemon.failure import Failure
from checkpointd.daemon.protection import Verdict
from checkpointd.daemon.states import GuestState
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util.codec import EncodedAs, decode, encode, serializable
from checkpointd.util.domain_info import ArbiterKind, DomainInfo, EndReason
from checkpointd.util.domain_info import DomainState as DomainState
from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.util.problem import Problem


class EngineState(StrEnum):
    """The state of a guest's primary on the reporting host."""

    UNRESPONSIVE = "unresponsive"  # the process exists, and is starting, exiting or hung
    SYNCING = "syncing"  # also while it connects for the first time
    MIRRORED = "mirrored"
    PROTECTED = "protected"
    PEER_LOST = "peer-lost"  # the standby has timed out, or does not accept the session
    HANDED_OVER = "handed-over"  # the guest is stopped at its last epoch, and HANDOVER may have been sent


UP_TO_DATE: Final = (EngineState.MIRRORED, EngineState.PROTECTED)  # the standby has every confirmed write
REPLICATING: Final = (EngineState.SYNCING, *UP_TO_DATE)


class ReplicaState(StrEnum):
    """The state of a guest's replica in the reporting host's secondary."""

    UNRESPONSIVE = "unresponsive"  # the secondary does not respond, or has quarantined what may be a replica
    SYNCING = "syncing"  # no epoch is committed
    STANDBY = "standby"  # an epoch is committed, and the owner is reachable
    PEER_LOST = "peer-lost"  # an epoch is committed, and the owner has timed out
    CLAIMING = "claiming"  # acks have stopped; the last epoch and the claim are being written to stable storage
    CLAIMED = "claimed"  # the claim is stored
    PROMOTING = "promoting"  # the compare-and-swap has succeeded, and the guest is being started
    FAILED = "failed"  # the compare-and-swap has succeeded, and the guest could not be started


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class RoleReport:
    """The fields that the reports of a primary and of a replica share. They come from the daemon's GuestStatus."""

    guest_state: GuestState = GuestState.PROTECTED  # with `problem`, the verdict; it can only worsen the role's state
    problem: Problem | None = None
    peer_connected: bool = False
    fitness: Fitness = NO_EVIDENCE  # of this host

    @property
    def verdict(self) -> Verdict:
        return self.guest_state, self.problem


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class EngineReport(RoleReport):
    state: EngineState
    term: int = 0  # 0: not known
    unfit: bool = False  # a resource of this host has failed
    awaits_storage: bool = False  # as in PrimaryStatus
    outdated: bool = False  # the host's settings or the standby's addresses have changed since its start
    options: Mapping[str, str] = field(default_factory=dict)  # those of the GuestSpec that it has loaded
    standby_slow: bool = False  # as in PrimaryStatus
    backs_off: bool = False  # likewise
    device_model_needs_renewal: bool = False  # likewise
    remaining_bytes: int = 0  # as in SyncStatus; 0 also before the sync has begun
    sync_rate: int | None = None  # its --sync-rate, in bytes/s
    mode: str = "remus"  # as in PrimaryStatus
    memory_problem: Problem | None = None  # likewise
    memory_refusal: Problem | None = None  # likewise
    memory_obstacle: Problem | None = None  # likewise

    @property
    def is_at_level(self) -> bool:
        """Whether the engine has reached the level of protection that its mode asks for."""
        return self.state is EngineState.PROTECTED or (self.state is EngineState.MIRRORED and self.mode == "disks")


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaReport(RoleReport):
    state: ReplicaState
    term: int = 0  # of the session that has written the replica; 0: not known
    handover: bool = False  # HANDOVER has arrived in that term
    not_ready: Problem | None = None  # as in ReplicaStatus


def _pack_role(report: RoleReport) -> dict[str, Any]:
    """Encode a role's report with `syncing` in place of `mirrored`, and list the affected fields under `mirrored`.
    An agent that does not know that state would reject the entire report, and take this host for unreachable.
    """
    data = encode(report)
    names = [name for name in ("state", "guest_state") if data[name] == "mirrored"]
    return {**data, **dict.fromkeys(names, "syncing"), "mirrored": names} if names else data


def _role_encoding(cls: type[RoleReport]) -> EncodedAs:
    def unpack(data: dict[str, Any]) -> RoleReport:
        names = decode(tuple[str, ...], data.get("mirrored", []))
        return decode(cls, data | dict.fromkeys(names, "mirrored"), lenient=True)

    return EncodedAs(dict[str, Any], _pack_role, unpack)


class LearnerState(StrEnum):
    """The progress of the copy of a guest's disks to its learner."""

    SYNCING = "syncing"  # also while it connects, or is queued
    CAUGHT_UP = "caught-up"  # only recent writes remain. For a stopped guest: the final disks are durable there
    FAILED = "failed"  # until StopLearner


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerReport:
    """The owner's report of the copy of a guest's disks to its learner. It exists from StartLearner to StopLearner."""

    host: HostId
    term: int
    state: LearnerState
    remaining_bytes: int = 0
    problem: Problem | None = None  # why it has failed, is being retried, or does not catch up


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeReport:
    """The amounts of data on one volume, from which the size of a sync is estimated. In bytes, coarsely rounded."""

    allocated: int  # not known to be holes
    dirty: Mapping[str, int] = field(default_factory=dict)  # written here since the sync point of each session


class CopyState(StrEnum):
    """The condition of a stopped guest's volumes on one host, worst first. A copy has that of its worst volume."""

    MODIFIED = "modified"  # replaced or written to outside checkpointd
    UNAVAILABLE = "unavailable"  # incomplete, missing, unreadable or without evidence
    AHEAD = "ahead"  # an operator has changed them in a way that the start gate admits
    INTACT = "intact"


@serializable
@dataclass(frozen=True, slots=True)
class CopyReport:
    """The result of verifying a stopped guest's volumes on one host."""

    state: CopyState
    generation: str  # Ownership.complete_generation
    problem: Problem | None = None  # unless they are intact


@dataclass(frozen=True, slots=True)
class StoredRecord:
    """The part of a host's ownership record that it reports: its own ID, its adopted term record, and its intent."""

    host: HostId
    record: TermRecord
    intent: int = 0

    @classmethod
    def of(cls, ownership: Ownership) -> StoredRecord | None:
        """Return the reported part of `ownership`; None for a guest of a pair, whose terms are unrelated to etcd's."""
        if ownership.arbiter is ArbiterKind.PAIR:
            return None
        return cls(ownership.host, ownership.term_record, ownership.intent)

    @property
    def is_owner(self) -> bool:
        return self.record.owner == self.host

    @property
    def is_standby(self) -> bool:
        return self.record.standby == self.host

    @property
    def has_claim(self) -> bool:
        return self.is_standby and self.intent > self.record.term and not self.record.is_stopped


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class GuestReport:
    """The state of one guest on one host: its adopted record, its domain, its daemons and its volumes."""

    stored: StoredRecord | None = None  # None: this host has adopted no record of the guest
    restored: bool = False  # the ownership record was restored from a backup, or is unreadable
    permitted: bool = False  # the start gate has a permit, which is lost when the host reboots
    never_ran: bool = False  # the guest has not run here since a failover or switchover made this host the owner
    by_yield: bool = False  # this host's last claim followed the yield of an unfit owner
    up_to_date: bool = False  # as in Ownership
    position: EpochId | None = None  # of its copy, unless an engine is advancing it: see ha/position.py
    boots_from_disks: tuple[EpochId, ...] = ()  # in the history of its copy: see ha/ownership.py
    pending_boots: tuple[EpochId, ...] = ()  # the last of those, until the start gate has admitted a domain
    base_generation: str = ""  # as in Ownership
    has_volumes: bool = False  # volumes here hold a copy of its disks, so a resync would be incremental
    volumes: Mapping[str, VolumeReport] = field(default_factory=dict)  # by disk
    domain: DomainState = DomainState.ABSENT
    held: bool = False  # PauseGuest, a handover or a refused engine has stopped the domain; an operator has not
    info: DomainInfo | None = None  # of the domain, on the owner
    end: EndReason | None = None  # why its last domain has ended, if that was since the host booted
    device_model_lost: bool = False  # as in LocalGuest
    recent_crashes: int = 0  # on the owner: see RestartPolicy
    output_blocked: bool = False  # the domain's output may be buffered
    storage_suspect: bool = False  # the agent has tested the volumes, for want of a responsive engine, without success
    volumes_work: bool | None = None  # by that test, apart from an earlier I/O error of the guest; None: not tested
    engine: Annotated[EngineReport, _role_encoding(EngineReport)] | None = None
    engine_exit: Failure | None = None  # the last error with which a primary has exited here, however old
    last_failure: Failure | None = None  # on the owner: see Attempts
    replica: Annotated[ReplicaReport, _role_encoding(ReplicaReport)] | None = None
    learner: LearnerReport | None = None
    copy: CopyReport | None = None  # if `stored` is the record of a stopped guest; None also until it is verified
    problem: Problem | None = None  # why the agent cannot run or protect it, for `status`
    split_brain: Problem | None = None  # how this host's copy has diverged
    overdue: Problem | None = None  # the agent's action for it has not ended, and no other can start until it does

    @property
    def obstacle(self) -> Problem | None:
        """Why this host would not change the guest's record now, even if it can change those of other guests."""
        is_unreadable = self.restored and self.stored is None
        is_stale = self.problem is not None and self.problem.code == "stale-state"
        return self.overdue or (self.problem if is_unreadable or is_stale else None)

    @property
    def has_lost_guest(self) -> bool:
        """Whether this owner has lost the guest in a host crash or reboot, so that its last writes are unverified."""
        return self.domain is DomainState.ABSENT and (not self.permitted or self.end is EndReason.HOST_LOST)

    @property
    def responsive_engine(self) -> EngineReport | None:
        """The engine, unless it is unresponsive. The report of an unresponsive engine has only default values."""
        return self.engine if self.engine and self.engine.state is not EngineState.UNRESPONSIVE else None

    @property
    def awaits_storage(self) -> bool:
        """Whether the volumes of this owner or former owner hang or fail, or have returned an error to the guest. A
        responsive engine reports that. Otherwise the agent's own volume test does.
        """
        engine = self.responsive_engine
        return engine.awaits_storage if engine else self.storage_suspect

    @property
    def is_serving(self) -> bool:
        """Whether this host runs the guest as its owner, and can reply to its clients."""
        is_owner = self.stored is not None and self.stored.is_owner
        return is_owner and self.domain is DomainState.RUNNING and not self.awaits_unblocking

    def copy_in(self, record: TermRecord) -> CopyReport | None:
        """Return the verified state of the stopped guest's volumes here; None unless this host has adopted `record`."""
        return self.copy if self.stored and self.stored.record == record else None

    def has_final_disks(self, record: TermRecord) -> bool:
        """Return whether this host, the owner or standby in `record`, has a verified, current copy of the stopped
        guest's disks.
        """
        copy = self.copy_in(record)
        if copy and record.standby is None:
            return copy.state in (CopyState.INTACT, CopyState.AHEAD)
        return copy == CopyReport(CopyState.INTACT, record.generation)

    @property
    def is_protecting(self) -> bool:
        """Whether this host's primary or replica reports the guest as mirrored or protected, and nothing here blocks a
        failover.
        """
        role = self.engine if self.domain is DomainState.RUNNING else self.replica
        if role is None or role.state not in (*UP_TO_DATE, ReplicaState.STANDBY):
            return False
        return role.guest_state in (GuestState.MIRRORED, GuestState.PROTECTED) and not self.obstacle

    @property
    def awaits_unblocking(self) -> bool:
        """Whether the guest's clients wait until this host's agent has removed the standby."""
        return self.output_blocked and (self.engine is None or self.engine.state is EngineState.PEER_LOST)


@serializable
@dataclass(frozen=True, slots=True)
class Route:
    """A host's route to one IP address of an etcd member: that address, and the first router on the way."""

    destination: str
    next_hop: str  # the first router; without one, the destination


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class MemberReport:
    """The result of one host's probe of one voting member of etcd."""

    name: str  # in etcd; only for messages
    local: bool | None = None  # it has an address of this host; None: unknown, or its peer URL has a host name
    healthy: bool = False  # it has served a linearizable read
    usable: bool = False  # it has done so at one of the URLs through which this host writes
    client_routes: tuple[Route, ...] = ()  # to those URLs, which may belong to a proxy
    peer_routes: tuple[Route, ...] = ()  # to its peer URLs; only from a host that has another member
    peers: tuple[str, ...] = ()  # the IDs of the members connected to it; only from a host with a member, or with zones
    cut_off: bool = False  # the network fails between it and a member on this host, whatever `peers` shows


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class HostReport:
    """An agent's report of its host, and of each cluster guest that has a record, a domain or a replica there."""

    version: str = ""  # of checkpointd
    secondary_ready: bool = False  # its secondary accepts sessions
    mirrors: bool = False  # its release has --mode disks
    poweroff_announced: bool = False  # see daemon/poweroff.py
    powering_off: bool = False  # likewise
    failed_links: tuple[str, ...] = ()  # addresses at which it cannot reach an agent that replies at another one
    free_memory: int = 0  # bytes that a further guest can use as its standby, rounded down to 64 MiB
    cpu: str = ""  # the CpuPolicy that it offers
    certificates: Mapping[str, int] = field(default_factory=dict)  # the Unix time of each one's expiry, by description
    guests: Mapping[str, GuestReport] = field(default_factory=dict)  # by UUID
    other_guests: tuple[str, ...] = ()  # the names of the domains that run here outside the cluster, without a primary
    edited_files: Mapping[str, Problem] = field(default_factory=dict)  # as from Hypervisor.edited_files()
    config_problem: Problem | None = None  # why its configuration file is invalid
    peers: tuple[HostId, ...] = ()  # the hosts whose reports this agent receives
    removed: tuple[HostId, ...] = ()  # as in its copy of etcd
    etcd_problem: Problem | None = None  # why its last write to etcd has failed
    etcd_members: Mapping[str, MemberReport] = field(default_factory=dict)  # by ID; empty without a recent probe
    addresses: tuple[str, ...] = ()  # all IP addresses of this host at that probe
    state_problem: Problem | None = None  # why its secondary cannot write to a directory that a takeover needs
    secondary_problem: Problem | None = None  # `secondary_ready` has been false for longer than a restart takes

    @property
    def problem(self) -> Problem | None:
        """Why this host could not change a guest's record now."""
        return self.state_problem or self.etcd_problem

    def cannot_boot(self, uuid: str) -> bool:
        """Return whether a fault of this host keeps it from booting a stopped guest that it owns."""
        guest = self.guests.get(uuid, GuestReport())
        is_unavailable = guest.copy is not None and guest.copy.state is CopyState.UNAVAILABLE
        has_failed = guest.problem is not None and guest.problem.code == "start-failed"
        return bool(self.problem or guest.obstacle or guest.restored or is_unavailable or has_failed)

    @property
    def can_be_standby(self) -> bool:
        """Whether this host could accept a replica, and claim its guest."""
        return self.secondary_ready and not self.problem
