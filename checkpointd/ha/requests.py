"""The table of all requests to a primary, a secondary and an agent.

The fields of a request are its arguments, and its type parameter is the reply. An argument `guest` is a UUID, unless
noted. daemon/dispatch.py has the encoding, and the rules for a change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from checkpointd.daemon.dispatch import Request
from checkpointd.daemon.drill import DrillProgress, DrillSettings
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import OptionsStatus
from checkpointd.devices.block.tracking.write_evidence import Extents
from checkpointd.ha.containment import SourceCopy
from checkpointd.ha.ownership import Lineage
from checkpointd.ha.schema import ClusterState, GuestSpec, Host
from checkpointd.ha.term import TermRecord
from checkpointd.util.check_result import CheckResult
from checkpointd.util.codec import serializable
from checkpointd.util.definition import Conversion, Definition, Edit
from checkpointd.util.domain_info import ArbiterKind, DomainInfo, HostIdentity, Uuid
from checkpointd.util.problem import Problem

METRICS_TIMEOUT: Final = 3.0  # s; a daemon that hangs must not fail the scrape of its host, which may take 5 s
WAKE_TIMEOUT: Final = 0.5  # s; an agent that misses the wake-up polls etcd
PREPARE_TIMEOUT: Final = 60.0  # s to check a guest and create its volumes
TOOLSTACK_TIMEOUT: Final = 120.0  # s for a request that runs the toolstack or LVM
COMMAND_TIMEOUT: Final = 3600.0  # s; commands have their own timeouts, and TCP keepalive detects a lost host


# -------------------------------------------------------------------- to any daemon


@dataclass(frozen=True)
class Status(Request[Any]):
    """Return the PrimaryStatus, SecondaryStatus or AgentStatus as JSON values, which callers may pass on unchanged."""


@dataclass(frozen=True)
class Metrics(Request[str]):
    """Return the metrics in Prometheus's text format."""

    timeout = METRICS_TIMEOUT


# -------------------------------------------------------------------- to a primary


@dataclass(frozen=True)
class Standalone(Request[int]):
    """Continue without the secondary, whose host is off. Return the ns since its last message; 0: there was none."""

    guest: str
    outlasts_caller = True


@dataclass(frozen=True)
class Switchover(Request[None]):
    """Begin to move the guest to the secondary's host."""

    urgent: bool = False  # this host is shutting down, so even a slow secondary takes the guest
    outlasts_caller = True


@dataclass(frozen=True)
class Reload(Request[OptionsStatus]):
    """Read the options again, and apply all or none. Return what the status reports once they are in effect."""

    overrides: Mapping[str, str] | None = None  # all of them, as in OptionsStatus; None: unchanged
    changes: Mapping[str, str] | None = None  # added to them by the primary, so that concurrent requests lose none
    outlasts_caller = True


@dataclass(frozen=True)
class CheckReload(Request[None]):
    """Fail if Reload would. Nothing changes."""

    overrides: Mapping[str, str]


@dataclass(frozen=True)
class Resize(Request[None]):
    """Pause protection, and grow the guest's disks."""

    outlasts_caller = True


@dataclass(frozen=True)
class SetLearner(Request[None]):
    """End the copy to the guest's learner, if any, and begin one to `host`."""

    host: Host | None


@dataclass(frozen=True)
class Detach(Request[None]):
    """Exit at once, without a message to the secondary. Blocked output stays blocked."""


# -------------------------------------------------------------------- to the secondary


@dataclass(frozen=True)
class ReloadSecondary(Request[tuple[bool, int | None]]):
    """Read the options again, and apply the reloadable ones. Return whether any has changed, and --sync-rate."""

    outlasts_caller = True


@dataclass(frozen=True)
class AgentPoll(Request[Any]):
    """Record whether this host's agent could claim a guest, and return the reply to Status."""

    obstacle: Problem | None  # why it could not
    valid_ns: int  # without another poll in this time, the agent counts as down
    guests: Mapping[str, Problem] = field(default_factory=dict)  # the obstacles of single guests, by UUID


@dataclass(frozen=True)
class Failover(Request[None]):
    """Promote the replica without a fence, because the primary's host is off."""

    guest: str
    outlasts_caller = True


@dataclass(frozen=True)
class Evict(Request[None]):
    """Close the guest's volumes, and drop its memory."""

    guest: str
    reason: str
    replica: bool  # even a complete replica
    outlasts_caller = True


@dataclass(frozen=True)
class Claim(Request[None]):
    """Begin to claim a guest whose primary is lost in `term`."""

    guest: str
    term: int


@dataclass(frozen=True)
class Promote(Request[None]):
    """Adopt the record with which the claim has won, and begin to start the guest."""

    guest: str
    record: TermRecord


@dataclass(frozen=True)
class CancelPromotion(Request[None]):
    """Make sure that the guest is never started from its replica."""

    guest: str


@dataclass(frozen=True)
class DropReplica(Request[None]):
    """Drop a replica from before this `term` of this `arbiter`."""

    guest: str
    arbiter: ArbiterKind
    term: int


@dataclass(frozen=True)
class RetainMemory(Request[bool]):
    """Begin to retain the memory of a stale domain for the guest's next replica. Return whether that has completed or
    failed, so that the domain can be destroyed. Idempotent.
    """

    guest: str
    domain: str  # see identity_of()


@dataclass(frozen=True)
class FreeRetainedMemory(Request[None]):
    """Free the memory that is retained for a guest, if any. The reply does not wait for more than a second."""

    guest: str


@dataclass(frozen=True)
class Quiesce(Request[dict[str, Any]]):
    """Hold the volumes at one epoch. Return the "token" of the lease, that "epoch", and its "time"."""

    guest: str
    timeout_ns: int


@dataclass(frozen=True)
class RenewQuiesce(Request[None]):
    """Renew the lease of Quiesce."""

    guest: str
    token: str


@dataclass(frozen=True)
class Unquiesce(Request[None]):
    """End the lease of Quiesce."""

    guest: str
    token: str


@dataclass(frozen=True)
class StartDrill(Request[None]):
    """Begin a drill. It is aborted if the process `client` exits."""

    guest: str
    client: HostIdentity
    settings: DrillSettings


@dataclass(frozen=True)
class PollDrill(Request[DrillProgress]):
    """Return the progress of the last drill that `client` has started."""

    client: HostIdentity
    probe_status: int | None = None  # the probe's exit status, once it has exited


# -------------------------------------------------------------------- to an agent's port


@serializable
@dataclass(frozen=True, slots=True, kw_only=True)
class PairState:
    """The reply to ReadPairState."""

    term: int = 0  # the cluster's first term must be higher
    managed: bool = False  # this host has not completed an earlier `unprotect`
    obstacle: Problem | None = None  # why the cluster cannot take this host for the guest's only owner
    lineage: Lineage | None = None  # of this host's copy


@dataclass(frozen=True)
class Report(Request[Any]):
    """Return the HostReport as JSON values, from which its digest is computed. None: that digest is `known`."""

    known: str = ""


@dataclass(frozen=True)
class Wake(Request[None]):
    """Read etcd and the caller's report now."""

    caller: str = ""  # the ID of the agent whose report has changed; "": a command has changed etcd
    timeout = WAKE_TIMEOUT


@dataclass(frozen=True)
class DaemonStatuses(Request[dict[str, list[Any]]]):
    """Return under "daemons" the reply to Status of each daemon that responds."""


@dataclass(frozen=True)
class History(Request[list[StateChange]]):
    """Return the host's events, oldest first."""

    guest: str | None = None  # only those of this name or UUID


@serializable
@dataclass(frozen=True, slots=True)
class CommandResult:
    """The reply to RunCommand: the exit code, and the fields of cli.result.Result."""

    exit_code: int
    changed: bool
    data: dict[str, Any]
    lines: tuple[str, ...]
    warnings: tuple[str, ...]
    error: Problem | None


@dataclass(frozen=True)
class RunCommand(Request[CommandResult]):
    """Run `checkpointd` with these arguments, if that command has declared that it may be forwarded with them."""

    words: tuple[str, ...]
    timeout = COMMAND_TIMEOUT


@dataclass(frozen=True)
class CachedState(Request[ClusterState | None]):
    """Return the agent's copy of etcd."""


@dataclass(frozen=True)
class SparseDisks(Request[dict[str, int]]):
    """Return the allocated bytes of each disk of a guest whose volume on the host is thin or a sparse file."""

    info: DomainInfo
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class PrepareStandby(Request[Problem | None]):
    """Check that the host can be the guest's standby, and create its volumes. Return why it cannot."""

    spec: GuestSpec
    owner: Host
    sparse: Mapping[str, int]  # the owner's reply to SparseDisks
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class CheckStandby(Request[list[CheckResult]]):
    """Like PrepareStandby, but return the result of each rule, and remove the new volumes again."""

    spec: GuestSpec
    owner: Host
    sparse: Mapping[str, int]
    source: Lineage | None = None  # the owner's PairState.lineage, which must contain the host's copy
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class PlanConversion(Request[Conversion]):
    """Check a guest that runs on the host and is to join the cluster, and return what it needs. Nothing changes."""

    uuid: Uuid
    standbys: tuple[str, ...]  # the IDs of the possible ones
    virtio: bool
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class Convert(Request[str]):
    """See Hypervisor.convert(). The host plans again, so a caller cannot choose the content of a file."""

    plan: PlanConversion
    changes: tuple[str, ...]  # it fails unless the plan still has these
    timeout_ns: int
    timeout = COMMAND_TIMEOUT


@dataclass(frozen=True)
class DescribeGuest(Request[DomainInfo]):
    """Describe a guest that runs on the host."""

    name: str  # or its UUID or domain ID
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class Redefine(Request[Definition]):
    """Return a guest's definition after an edit. Fail if the host, its owner, could not boot it. Nothing changes."""

    spec: GuestSpec
    edit: Edit
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class AddedDisks:
    """What the owner's volumes have of the disks that a new definition adds."""

    continued: dict[str, str]  # the disk ID of each disk whose volume is its newest
    refusals: list[str]  # for each volume that does not continue a removed disk, with the commands that accept it


@dataclass(frozen=True)
class CheckAddedDisks(Request[AddedDisks]):
    """Apply the start gate's rule to the disks that a new definition adds on the host, its owner. Nothing changes."""

    old: DomainInfo
    new: DomainInfo
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class OccupiedVolumes(Request[str]):
    """Describe the other data that the host has at the paths of added disks, with the commands that discard it; "": it
    has none. Nothing changes.
    """

    info: DomainInfo
    added: Mapping[str, str | None]  # the disks that `configure` adds, each with its AddedDisks.continued, if any
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class CheckColo(Request[Problem | None]):
    """Return why the host cannot protect the guest in COLO mode."""

    info: DomainInfo
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class CheckOptions(Request[None]):
    """Fail if the guest has a primary on the host, and that would refuse these options."""

    uuid: Uuid
    options: Mapping[str, str]  # as in GuestSpec
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class ReadPairState(Request[PairState]):
    """Describe the host's record of a guest that is about to join the cluster."""

    uuid: Uuid
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class SampleReplica(Request[Extents]):
    """Close the volumes of the guest's replica, and return where the owner has to read for PurgeVolumes."""

    uuid: Uuid
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class ReadCopy(Request[SourceCopy]):
    """Describe the host's copy of the guest, with its content at these extents."""

    uuid: Uuid
    extents: Extents
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class PurgeResult:
    """The paths of a guest's volumes on one host."""

    removed: list[str]
    kept: list[str]  # still in its record: they are no replica, or are inactive


@dataclass(frozen=True)
class PurgeVolumes(Request[PurgeResult]):
    """Remove the volumes of the guest's replica. Fail unless `source` contains them."""

    uuid: Uuid
    source: SourceCopy
    timeout = TOOLSTACK_TIMEOUT
