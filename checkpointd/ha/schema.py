"""What the cluster keeps in etcd.

    /checkpointd/hosts/ID            Host
    /checkpointd/removed/ID          empty; this host was removed or replaced, which is final
    /checkpointd/joined/ETCD/ID      Host; it has joined the etcd with this cluster ID, which awaits `cluster rebuild`
    /checkpointd/joined/ETCD/new-ca  empty; one of those hosts has brought another CA certificate
    /checkpointd/heartbeats/ID       a boot ID; exists while that agent renews its lease (cluster/agent/heartbeat.py)
    /checkpointd/guests/UUID/spec    GuestSpec
    /checkpointd/guests/UUID/record  TermRecord (term.py)
    /checkpointd/guests/UUID/frozen  Problem: why this record may not change
    /checkpointd/forced-stops/UUID   empty; exists while `stop --force` renews its lease
    /checkpointd/frozen              Problem: why no record may change
    /checkpointd/identity            Identity
    /checkpointd/last-write          a random value that every write replaces (cluster/store.py)

Hosts of adjacent releases share these values, so decoding is lenient and a new field needs a default.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, TypeAlias

from checkpointd.ha import earlier_layouts
from checkpointd.ha.fingerprint import Fingerprint
from checkpointd.ha.term import HostId, TermRecord, host_id
from checkpointd.util import state_file
from checkpointd.util.codec import EncodedAs, serializable
from checkpointd.util.domain_info import DomainInfo, EndReason
from checkpointd.util.problem import Problem


class Drain(StrEnum):
    """Why a host is to have neither guests nor replicas."""

    OPERATOR = "operator"  # until `checkpointd undrain`
    SHUTDOWN = "shutdown"  # until its agent starts after the next boot
    BOTH = "both"  # a host that the operator has drained shuts down; OPERATOR again after its boot


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """A member of the cluster."""

    name: str  # unique in the cluster
    key: str  # its public CURVE key, in Z85
    address: str  # at which the other hosts reach it
    fallbacks: tuple[str, ...] = ()  # further IP addresses, in order of preference
    agent_port: int
    control_port: int  # of its secondary
    bulk_port: int
    zone: str = ""  # the room or rack with which it can be lost; empty: not known
    # The zones of the etcd members that run on no host, by name.
    etcd_zones: Mapping[str, str] = field(default_factory=dict, hash=False)
    drain: Drain | None = None
    fingerprint: Fingerprint | None = None  # of the machine that holds `key`
    replaces: tuple[HostId, ...] = ()  # its earlier IDs, which guests' records may name: `cluster join --replace`

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.address, *self.fallbacks

    @property
    def is_shutting_down(self) -> bool:
        """Whether it has announced a reboot or a power-off, and has not booted since."""
        return self.drain in (Drain.SHUTDOWN, Drain.BOTH)

    @property
    def after_boot(self) -> Host:
        """Return this entry as of the host's next boot: no longer drained, unless an operator has drained it."""
        return replace(self, drain=Drain.OPERATOR if self.drain in (Drain.OPERATOR, Drain.BOTH) else None)

    @property
    def id(self) -> HostId:
        return host_id(self.key)

    def is_apart_from(self, other: Host) -> bool:
        """Return whether the two hosts are known to be in different zones."""
        return bool(self.zone and other.zone) and self.zone != other.zone


class Desired(StrEnum):
    """The state in which the cluster is to keep a guest."""

    RUNNING = "running"  # runs and protects it
    STOPPED = "stopped"  # it was shut down or destroyed; `checkpointd start` boots it
    UNMANAGED = "unmanaged"  # nothing, since `checkpointd unprotect`. Its record stays, so that no term is reused


class Shutdown(StrEnum):
    """A request to end a guest's domain (cluster/machine/lifecycle.py)."""

    STOP = "stop"  # cleanly, or at once while the guest is in ClusterState.forced_stops
    RESTART = "restart"  # cleanly, and then boot the guest


_StoredShutdown: TypeAlias = Annotated[Shutdown, EncodedAs(str, str, lambda it: Shutdown(earlier_layouts.shutdown(it)))]
_StoredOptions: TypeAlias = Annotated[
    Mapping[str, str], EncodedAs(Mapping[str, str], dict, earlier_layouts.guest_options)
]


@dataclass(frozen=True, slots=True)
class Change:
    """The definition for a guest's next boot, from `checkpointd configure`."""

    info: DomainInfo
    host: HostId  # the owner that has checked it; no other host has the data of the disks that it adds


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class GuestSpec:
    """A guest's definition, and the operator's requests for it."""

    info: DomainInfo  # of its last known domain: enough to boot it, and to create its volumes
    desired: Desired = Desired.RUNNING
    options: _StoredOptions = field(default_factory=dict)  # of its primary, such as {"interval": "50ms"}
    preferred_standby: HostId | None = None  # `protect --standby`
    # A switchover to this host was requested. The owner clears the field once the switchover has completed or failed.
    move_to: HostId | None = None
    # Receives the disks, in order to become the standby. It cannot claim the guest. Only the owner writes this field.
    learner: HostId | None = None
    move_term: int = 0  # in which the owner has requested the turn to move (cluster/machine/move_queue.py); 0: none
    # Why the guest was STOPPED. The owner keeps it until the next boot, to distinguish `checkpointd start` from a new
    # end.
    ended: EndReason | None = None
    # The number of start commands so far, and of those that are complete or cancelled. Each command changes the spec,
    # so no write that the owner has decided before it can be applied after it.
    starts_requested: int = 0
    starts_handled: int = 0
    shutdown: _StoredShutdown | None = None  # the owner clears this and `change` once they have completed or failed
    change: Change | None = None
    failure: Problem | None = None  # why the last of those requests has failed
    next_standby: HostId | None = None  # preferred after the next boot; `configure` has prepared its volumes
    starts_with_cluster: bool = False  # `cluster shutdown` has stopped it
    drained_from: HostId | None = None  # where `undrain --return-guests` moves it
    left_hosts: tuple[HostId, ...] = ()  # drained hosts that it no longer uses. Only the owner writes this field

    @property
    def name(self) -> str:
        return self.info.name

    @property
    def mirrors_only(self) -> bool:
        """Whether the guest has --mode disks, so that its memory is replicated only for a switchover."""
        return self.options.get("mode") == "disks"

    @property
    def moves_by_reboot(self) -> bool:
        """Whether the guest shuts down in order to boot on `move_to`. Only its owner sets both requests."""
        return self.shutdown is Shutdown.RESTART and self.move_to is not None

    @property
    def is_start_pending(self) -> bool:
        return self.starts_handled < self.starts_requested

    @property
    def change_host(self) -> HostId | None:
        """The only host that can boot the pending `change`, if that adds or resizes a disk; None: any host can."""
        return self.change.host if self.change and self.change.info.disks.items() - self.info.disks.items() else None

    @property
    def first_standby(self) -> HostId | None:
        """The host to try first as the guest's standby; None: there is no preference."""
        return self.next_standby or self.preferred_standby


@serializable
@dataclass(frozen=True, slots=True)
class Guest:
    spec: GuestSpec
    record: TermRecord


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """The content of etcd at one revision."""

    hosts: Mapping[HostId, Host] = field(default_factory=dict)
    removed: tuple[HostId, ...] = ()  # sorted; never in `hosts`
    guests: Mapping[str, Guest] = field(default_factory=dict)  # by UUID
    frozen: Problem | None = None
    # Guests whose record may not change, by UUID. One whose spec or record cannot be decoded is missing from `guests`.
    frozen_guests: Mapping[str, Problem] = field(default_factory=dict)
    heartbeats: tuple[HostId, ...] = ()  # the hosts whose agents have recently reached etcd; meaningless in an old copy
    forced_stops: tuple[str, ...] = ()  # the UUIDs of the guests for which `stop --force` is running; likewise

    @property
    def has_zones(self) -> bool:
        return any(host.zone for host in self.hosts.values())

    def without(self, removed: Iterable[HostId]) -> ClusterState:
        """Return the state with the hosts `removed` moved from the members to the list of removed hosts."""
        gone = {*self.removed, *removed}
        return replace(
            self,
            hosts={id_: host for id_, host in self.hosts.items() if id_ not in gone},
            removed=tuple(sorted(gone)),
            heartbeats=tuple(id_ for id_ in self.heartbeats if id_ not in gone),
        )


@serializable
@dataclass(frozen=True, slots=True)
class Identity:
    """The cluster's IDs, as stored in etcd. After a restore, `cluster_id` differs from the ID that etcd reports."""

    state_version: int = field(default=state_file.VERSION, kw_only=True)  # of all values; first, as in a state file
    cluster_id: str
    # The IDs that `cluster rebuild` has replaced. A host that has pinned one of them pins `cluster_id` instead.
    predecessors: tuple[str, ...] = ()
    # Names the cluster in memberships and ownership records. The first join chooses it, and a rebuild keeps it. etcd's
    # ID cannot serve: a restore changes it, and a new etcd with the same URLs and token has the same one.
    cluster_uuid: str = ""
