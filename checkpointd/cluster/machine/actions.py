"""The input and the output of the reconciler.

The agent executes at most one action per guest at a time. When one has completed, it passes the result to the
reconciler, and observes the host again before that guest's next action. Every action is idempotent, and the agent may
be killed at any point of it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass
from typing import TypeAlias

from checkpointd.cluster.reports import HostReport
from checkpointd.ha.schema import ClusterState, GuestSpec, Host
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util.problem import Problem


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """The reconciler's input: the content of etcd, and the reports of this host and of the other hosts."""

    host: HostId  # this host
    # The last content of etcd, with the results of this agent's own writes. It may be out of date. A record in it never
    # goes back to an earlier term, unless etcd itself has.
    cluster: ClusterState
    # The last write to etcd has succeeded, so `cluster` was current within the last poll interval. If False, it may
    # be the copy on disk, which can be older than the records that this host has adopted.
    quorum: bool
    local: HostReport
    peers: Mapping[HostId, HostReport]  # of the other hosts whose agents have replied to the last poll


# -------------------------------------------------------------------- etcd


@dataclass(frozen=True, slots=True)
class CompareAndSwap:
    """Replace the guest's record in etcd with `new`, if it equals `old` and the cluster is not frozen.

    The outcome is the record in a later View. A compare-and-swap that has failed with a Problem may still be applied,
    so only another record proves that it has lost.
    """

    uuid: str
    old: TermRecord
    new: TermRecord


@dataclass(frozen=True, slots=True)
class UpdateSpec:
    """Replace the guest's spec in etcd with `new`, if it still equals `old`."""

    uuid: str
    old: GuestSpec
    new: GuestSpec


@dataclass(frozen=True, slots=True)
class Freeze:
    """Forbid all changes of records in the cluster, because this guest's record shows that etcd was restored."""

    uuid: str
    reason: Problem


# -------------------------------------------------------------------- this host's records


@dataclass(frozen=True, slots=True)
class StoreIntent:
    """Store in the owner's ownership record that it is about to send etcd a compare-and-swap that begins `term`."""

    uuid: str
    term: int


@dataclass(frozen=True, slots=True)
class ClaimDisks:
    """As either host of a stopped guest: verify the volumes of `disks` again, and make them bootable. Only then store
    the intent to send a compare-and-swap that begins `term`.
    """

    uuid: str
    term: int
    disks: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Adopt:
    """Store on this host a record that is or was in etcd, and update the ownership record and the start gate's permit.

    `peer` is the standby if this host is the owner, otherwise the owner, and None if there is no such host. The record
    with which this host's claim has won is adopted by Promote instead.
    """

    uuid: str
    record: TermRecord
    peer: Host | None


@dataclass(frozen=True, slots=True)
class Unmanage:
    """Take the guest out of the cluster in this host's ownership record. From then on the rules of a pair apply."""

    uuid: str


# -------------------------------------------------------------------- as the owner


@dataclass(frozen=True, slots=True)
class PrepareStandby:
    """Ask a host to check that it can be the guest's standby, and to create the volumes. A Problem is its refusal."""

    uuid: str
    spec: GuestSpec
    host: Host


@dataclass(frozen=True, slots=True)
class StartEngine:
    """Start the guest's primary, which reads the term and the standby from the adopted record."""

    uuid: str
    spec: GuestSpec


@dataclass(frozen=True, slots=True)
class ReloadEngine:
    """Pass the options of the guest's spec to its running primary."""

    uuid: str
    options: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class StopEngine:
    """End the guest's primary, also a hung one, without a message to its standby. Blocked output stays blocked."""

    uuid: str


@dataclass(frozen=True, slots=True)
class StartLearner:
    """Begin to copy the guest's disks to `host`, for which PrepareStandby has succeeded. The action does not wait for
    the copy. The copy belongs to the adopted term, and GuestReport.learner shows its progress.
    """

    uuid: str
    spec: GuestSpec
    host: Host


@dataclass(frozen=True, slots=True)
class StopLearner:
    """Stop copying the guest's disks to its learner, and clear the report. The learner keeps its volumes."""

    uuid: str


@dataclass(frozen=True, slots=True)
class UnblockOutput:
    """Release the guest's network output, and stop buffering it. Issued only while the guest has no engine."""

    uuid: str


@dataclass(frozen=True, slots=True)
class StartSwitchover:
    """Have the engine take the last epoch and send HANDOVER. Completes once it has done so, or has failed."""

    uuid: str
    _: KW_ONLY
    renews_device_model: bool = False  # its only purpose; for the log
    urgent: bool = False  # as in requests.Switchover


@dataclass(frozen=True, slots=True)
class BootGuest:
    """Create the guest's domain from its disks, with the definition that lifecycle.to_boot() returns for `spec`."""

    uuid: str
    spec: GuestSpec


@dataclass(frozen=True, slots=True)
class ShutDownGuest:
    """Request that the guest powers itself off. Completes without waiting for that."""

    uuid: str


@dataclass(frozen=True, slots=True)
class CrashGuest:
    """Mark the guest's domain as crashed, because its device model has exited."""

    uuid: str


@dataclass(frozen=True, slots=True)
class CompleteShutdown:
    """Restart or destroy a domain that has shut down (DomainState.ENDED), according to its configuration."""

    uuid: str


@dataclass(frozen=True, slots=True)
class ResumeGuest:
    """Resume a domain that PauseGuest or a handover has stopped. Issued only while the guest has no engine."""

    uuid: str


# -------------------------------------------------------------------- as the standby


@dataclass(frozen=True, slots=True)
class ClaimWithoutMemory:
    """Claim a guest in order to boot it, as the standby of `term` whose disks have every confirmed write: check that it
    can run here, verify its volumes, make them bootable, and store the claim.
    """

    uuid: str
    term: int
    spec: GuestSpec
    # The owner's position in that term, which the volumes must have reached; 0: it has none. None: the owner is
    # unreachable, so a boot is tried even if it may fail.
    required_epoch: int | None = None


@dataclass(frozen=True, slots=True)
class Claim:
    """Have the secondary stop acknowledging, commit, sync the disks, and store its claim. The secondary refuses unless
    it has a replica of `term`. After a HANDOVER message it claims the guest without this action.
    """

    uuid: str
    term: int


@dataclass(frozen=True, slots=True)
class Promote:
    """Adopt `record`, with which this host's claim has won, and start the guest from the replica if there is one."""

    uuid: str
    record: TermRecord


@dataclass(frozen=True, slots=True)
class CancelPromotion:
    """Make sure that this host never starts the guest from its replica. Fails if the guest may have run here."""

    uuid: str


@dataclass(frozen=True, slots=True)
class DropReplica:
    """Have the secondary drop the guest's replica if its term is before `term`. The volumes stay, for a resync."""

    uuid: str
    term: int


@dataclass(frozen=True, slots=True)
class KillSecondary:
    """Kill this host's secondary, which hangs while the guest is down. All replicas of memory on this host are lost."""

    uuid: str


# -------------------------------------------------------------------- as a former owner


@dataclass(frozen=True, slots=True)
class PauseGuest:
    """Pause the domain that a former owner still has after another host has taken the guest over."""

    uuid: str


@dataclass(frozen=True, slots=True)
class DestroyGuest:
    """Destroy the guest's domain on a former owner, or on the owner if that was requested. The volumes stay."""

    uuid: str
    # The secondary first retains its pages for the next replica. While that lasts, the action has no effect.
    retain_memory: bool = False


Action: TypeAlias = (
    CompareAndSwap
    | UpdateSpec
    | Freeze
    | StoreIntent
    | ClaimDisks
    | ClaimWithoutMemory
    | Adopt
    | Unmanage
    | PrepareStandby
    | StartEngine
    | ReloadEngine
    | StopEngine
    | StartLearner
    | StopLearner
    | UnblockOutput
    | StartSwitchover
    | BootGuest
    | ShutDownGuest
    | CrashGuest
    | CompleteShutdown
    | ResumeGuest
    | Claim
    | Promote
    | CancelPromotion
    | DropReplica
    | KillSecondary
    | PauseGuest
    | DestroyGuest
)


def needs_new_read(action: Action) -> bool:
    """Return whether the agent must read etcd again, and execute the action only if the reconciler then repeats it.

    A claim without quorum would block the guest until etcd is back. The removal of a standby that is sent during an
    outage would be applied after it, when the standby works again. A freeze needs an operator, and the record that
    seems to be missing from etcd may have been written since the last read. Unmanage and a switchover are final, and
    their command may have withdrawn its request. A guest has its turn to move only if no other guest has requested the
    turn meanwhile.
    """
    if isinstance(action, CompareAndSwap):
        return action.old.standby is not None and (action.new.owner, action.new.standby) == (action.old.owner, None)
    if isinstance(action, PrepareStandby):
        return action.spec.move_term > 0
    return isinstance(action, Claim | ClaimWithoutMemory | Freeze | Unmanage | StartSwitchover)
