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
    """Make a primary continue without its secondary, whose host is off.

    Return the ns since the secondary's last message; 0: there was none.
    """

    guest: str
    outlasts_caller = True


@dataclass(frozen=True)
class Switchover(Request[None]):
    """Begin to move the guest to the secondary's host."""

    urgent: bool = False  # this host is shutting down, so even a slow secondary takes the guest
    outlasts_caller = True


@dataclass(frozen=True)
class Reload(Request[OptionsStatus]):
    """Make a primary reread its options, and apply all changes or none. Return the options that are then in effect."""

    overrides: Mapping[str, str] | None = None  # all of them, as in OptionsStatus; None: unchanged
    changes: Mapping[str, str] | None = None  # added to them by the primary, so that concurrent requests lose none
    outlasts_caller = True


@dataclass(frozen=True)
class CheckReload(Request[None]):
    """Check that a Reload with these overrides would succeed, and fail otherwise. Nothing changes."""

    overrides: Mapping[str, str]


@dataclass(frozen=True)
class Resize(Request[None]):
    """Make a primary end its session, grow the guest's disks to the size of their volumes, and start a new session."""

    outlasts_caller = True


@dataclass(frozen=True)
class SetLearner(Request[None]):
    """Make a primary stop sending the guest's disks to its learner, if any, and begin to send them to `host`."""

    host: Host | None


@dataclass(frozen=True)
class Detach(Request[None]):
    """Make a primary exit at once, without a message to its secondary. Blocked output stays blocked."""


# -------------------------------------------------------------------- to the secondary


@dataclass(frozen=True)
class ReloadSecondary(Request[tuple[bool, int | None]]):
    """Make the secondary reload its options. Return whether a reloadable one has changed, and the new --sync-rate."""

    outlasts_caller = True


@dataclass(frozen=True)
class AgentPoll(Request[Any]):
    """Report to the secondary whether this host's agent could claim a guest. Return the secondary's status."""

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
    """Make the secondary close a guest's volumes and drop its replica, so that an operator's command can use them."""

    guest: str
    reason: str
    replica: bool  # even a complete replica
    outlasts_caller = True


@dataclass(frozen=True)
class Claim(Request[None]):
    """Make the secondary stop acknowledging and store its claim, because the guest's primary is lost in `term`."""

    guest: str
    term: int


@dataclass(frozen=True)
class Promote(Request[None]):
    """Make the secondary adopt `record`, with which its claim has won in etcd, and begin to start the guest."""

    guest: str
    record: TermRecord


@dataclass(frozen=True)
class CancelPromotion(Request[None]):
    """Make sure that the guest is never started from its replica."""

    guest: str


@dataclass(frozen=True)
class DropReplica(Request[None]):
    """Drop the guest's replica if it is from an earlier term than `term`, or from another arbiter."""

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
    """Keep a replica's volumes at one epoch, so that a snapshot can be taken, under a lease of `timeout_ns`.

    Return the "token" that renews or ends the lease, the "epoch", and that epoch's "time".
    """

    guest: str
    timeout_ns: int


@dataclass(frozen=True)
class RenewQuiesce(Request[None]):
    """Renew the lease `token` from Quiesce, so that the replica's volumes stay at their epoch."""

    guest: str
    token: str


@dataclass(frozen=True)
class Unquiesce(Request[None]):
    """End the lease `token` from Quiesce, so that the replica's volumes are updated again."""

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
    """A host's ownership state of a guest that is about to join the cluster. The reply to ReadPairState."""

    term: int = 0  # the cluster's first term must be higher
    managed: bool = False  # this host has not completed an earlier `unprotect`
    obstacle: Problem | None = None  # why the cluster cannot take this host for the guest's only owner
    lineage: Lineage | None = None  # of this host's copy


@dataclass(frozen=True)
class Report(Request[Any]):
    """Return the agent's HostReport as JSON values, or None if the report still has the digest `known`."""

    known: str = ""


@dataclass(frozen=True)
class Wake(Request[None]):
    """Make the agent read etcd and the caller's report now, instead of at its next poll."""

    caller: str = ""  # the ID of the agent whose report has changed; "": a command has changed etcd
    timeout = WAKE_TIMEOUT


@dataclass(frozen=True)
class DaemonStatuses(Request[dict[str, list[Any]]]):
    """Return the status of each daemon on the host that responds, as a list under the key "daemons"."""


@dataclass(frozen=True)
class History(Request[list[StateChange]]):
    """Return the state changes in the host's history, such as failovers, oldest first."""

    guest: str | None = None  # only those of this name or UUID


@serializable
@dataclass(frozen=True, slots=True)
class CommandResult:
    """The exit code and output of a command that another host has run: the reply to RunCommand.

    See cli.result.Result.
    """

    exit_code: int
    changed: bool
    data: dict[str, Any]
    lines: tuple[str, ...]
    warnings: tuple[str, ...]
    error: Problem | None


@dataclass(frozen=True)
class RunCommand(Request[CommandResult]):
    """Run `checkpointd` on the host with these arguments. Only a command that allows such forwarding is run."""

    words: tuple[str, ...]
    timeout = COMMAND_TIMEOUT


@dataclass(frozen=True)
class CachedState(Request[ClusterState | None]):
    """Return the cluster's state as the agent has last read it from etcd; None: the agent has no such state."""


@dataclass(frozen=True)
class SparseDisks(Request[dict[str, int]]):
    """Return the allocated bytes of each disk of a guest whose volume on the host is thin or a sparse file."""

    info: DomainInfo
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class PrepareStandby(Request[Problem | None]):
    """Check that the host can be the guest's standby, and create its volumes. Return the obstacle, or None."""

    spec: GuestSpec
    owner: Host
    sparse: Mapping[str, int]  # the owner's reply to SparseDisks
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class CheckStandby(Request[list[CheckResult]]):
    """Test whether the host can be the guest's standby, and return each check's result. No new volume is kept."""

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
    file: str = ""  # the xl file to apply. Release 0.3.0 ignores this, so the caller must check the reply's `file`
    mode: str | None = None  # the guest's own --mode
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class Convert(Request[str]):
    """Make the changes that a guest on the host needs to join the cluster, as PlanConversion has listed them. That may
    restart it. Return the path of the backup of its configuration file; "": the file is unchanged.

    The host computes the plan again, so a caller cannot choose the content of a file.
    """

    plan: PlanConversion
    changes: tuple[str, ...]  # it fails unless the plan still has these
    timeout_ns: int
    timeout = COMMAND_TIMEOUT


@dataclass(frozen=True)
class ConvertWithProbe(Request[str]):
    """Like Convert, but a restarted guest is up only once ReportProbe has reported that the probe has passed."""

    convert: Convert
    token: str  # random; it identifies this restart
    timeout = COMMAND_TIMEOUT


@dataclass(frozen=True)
class ReportProbe(Request[bool]):
    """Report whether the probe of a ConvertWithProbe has passed. Return whether the new domain has been started: until
    then a probe would reach the old one, so its result is ignored.
    """

    token: str
    passed: bool


@dataclass(frozen=True)
class DescribeGuest(Request[DomainInfo]):
    """Return the DomainInfo of a guest that runs on the host."""

    name: str  # or its UUID or domain ID
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class Redefine(Request[Definition]):
    """Return a guest's definition with `edit` applied, without storing it. Fail if its owner could not boot that."""

    spec: GuestSpec
    edit: Edit
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class AddedDisks:
    """Whether the owner's volumes are valid for the disks that a guest's new definition adds.

    The reply to CheckAddedDisks.
    """

    continued: dict[str, str]  # the disk ID of each disk whose volume is its newest
    refusals: list[str]  # for each volume that does not continue a removed disk, with the commands that accept it


@dataclass(frozen=True)
class CheckAddedDisks(Request[AddedDisks]):
    """Check on the guest's owner whether the start gate would accept the disks that the definition `new` adds to `old`.
    Nothing changes.
    """

    old: DomainInfo
    new: DomainInfo
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class OccupiedVolumes(Request[str]):
    """Return a text on any existing data that the host has at the volume paths of disks that `configure` adds, with the
    commands that discard it; "": there is none. Nothing changes.
    """

    info: DomainInfo
    added: Mapping[str, str | None]  # the disks that `configure` adds, each with its AddedDisks.continued, if any
    timeout = PREPARE_TIMEOUT


@dataclass(frozen=True)
class CheckColo(Request[Problem | None]):
    """Return why the host cannot protect the guest in COLO mode, or None if it can."""

    info: DomainInfo
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class CheckOptions(Request[None]):
    """Fail if the guest's primary on the host would refuse these options. Without a primary, the request succeeds."""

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
    """Close the volumes of a guest's replica, and return the extents that their containment check compares.

    The caller has the owner read those extents (ReadCopy), and passes the result to PurgeVolumes.
    """

    uuid: Uuid
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class ReadCopy(Request[SourceCopy]):
    """Return the lineage of the host's copy of a guest, and its checksums at `extents`, for a containment check."""

    uuid: Uuid
    extents: Extents
    timeout = TOOLSTACK_TIMEOUT


@dataclass(frozen=True)
class PurgeResult:
    """The paths of the volumes that PurgeVolumes has removed from a host, and of those that it has kept."""

    removed: list[str]
    kept: list[str]  # still in its record: they are no replica, or are inactive


@dataclass(frozen=True)
class PurgeVolumes(Request[PurgeResult]):
    """Remove the volumes of the guest's replica. Fail unless `source`, the owner's copy, contains all their data."""

    uuid: Uuid
    source: SourceCopy
    timeout = TOOLSTACK_TIMEOUT
