"""The events that the secondary's state machine handles, and the instructions that it returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING

from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.hypervisor.base import EndReason
from checkpointd.util.problem import Problem, ProblemCode

if TYPE_CHECKING:
    from checkpointd.ha.fencing.base import FenceResult, HostProbe
    from checkpointd.wire.messages import Hello
    from checkpointd.wire.server import Peer

# ---------------------------------------------------------------- events


class SecondaryEvent:
    __slots__ = ()


@dataclass(frozen=True, slots=True)
class SessionEvent(SecondaryEvent):
    """An event that is ignored unless `session` is the current session."""

    session: int


@dataclass(frozen=True, slots=True)
class HelloReceived(SecondaryEvent):
    """An engine requests a new session, or resumes one."""

    session: int
    term: int
    resume: bool
    guest_here: bool  # this host has a domain with the guest's UUID, other than the engine's
    same_guest: bool = True  # same domain and size as the replica; otherwise the guest has rebooted
    has_newer_data: bool = False  # the engine's data was not superseded by this host's
    first_epoch: int = 1  # higher than the epochs of all earlier engines
    repeated: bool = False  # an earlier HELLO of this session is still unanswered
    # The location of the last session's guest, if that is another host than the sender's; otherwise empty. A guest that
    # reboots keeps its host: an embedded guest its process, a Xen guest its machine.
    protected_from: str = ""
    other_machine: bool = False  # the engine's key differs from that of the last session's primary
    split_brain: Problem | None = None  # the engine's data neither descends from this host's nor was superseded by it
    stored_term: int = 0  # in the ownership record, where a local primary or an operator may have raised it
    has_disks: bool = False  # the reply has to wait for SessionOpened
    storage_stall: str | None = None  # describes hung I/O to the guest's volumes
    # The connection and the message, which the machine only passes on to BeginSession. It has the session's key.
    request: tuple[Peer, Hello] | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SessionOpened(SessionEvent):
    """BeginSession has succeeded: the guest's disks are open."""


@dataclass(frozen=True, slots=True)
class MessageReceived(SessionEvent):
    """The primary has sent a message on the control connection."""


@dataclass(frozen=True, slots=True)
class QueryReceived(SessionEvent):
    """The primary asks which frames of a part are missing."""


@dataclass(frozen=True, slots=True)
class PartComplete(SessionEvent):
    """A part is complete and verified, and the memory for its commit is reserved."""

    epoch: int
    part: int
    final: bool


@dataclass(frozen=True, slots=True)
class EpochAborted(SecondaryEvent):
    """The primary has abandoned an epoch for a higher one. No more parts of it may be acked."""


@dataclass(frozen=True, slots=True)
class CommitDone(SecondaryEvent):
    epoch: int
    audited: int  # pages compared
    mismatches: tuple[int, ...]  # pfns of pages that differ from the primary's
    commit_ns: int


@dataclass(frozen=True, slots=True)
class CommitFailed(SecondaryEvent):
    """A commit has failed, so the replica may be inconsistent. No known failure causes this."""

    epoch: int
    text: str


@dataclass(frozen=True, slots=True)
class ProtocolFault(SessionEvent):
    """A frame was malformed."""

    text: str


@dataclass(frozen=True, slots=True)
class ReplicaDamaged(SecondaryEvent):
    """The replica's image or volumes are damaged, or its initial sync was abandoned."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class DisksUnusable(SessionEvent):
    """A volume of the guest is missing, in use or faulty, or must not be overwritten."""

    text: str
    temporary: bool = False  # a volume hangs or is too small, so the primary retries instead of exiting
    code: ProblemCode = "disks"  # of the REFUSED message


@dataclass(frozen=True, slots=True)
class ContextRejected(SessionEvent):
    """The hypervisor of this host has rejected the guest's state in an earlier session, so a failover would fail."""

    text: str


@dataclass(frozen=True, slots=True)
class StorageStalled(SessionEvent):
    """I/O to a volume hangs. Reported only after a message from the primary, because it may invalidate the replica."""

    text: str
    journal_full: bool  # a part is waiting for space in the disk journal


@dataclass(frozen=True, slots=True)
class OutOfSpace(SessionEvent):
    """A part does not fit beside the committed replica, in memory or in the disk journal."""

    text: str


@dataclass(frozen=True, slots=True)
class InvalidateReceived(SessionEvent):
    """The primary ends protection, and its guest keeps running."""

    reason: str
    keep_pages: bool = False  # a resync follows immediately and may reuse the replica's pages


@dataclass(frozen=True, slots=True)
class EndReceived(SessionEvent):
    """The primary or its supervisor reports that the guest has ended."""

    reason: EndReason
    disks: bool = False  # all disk writes after the last epoch have arrived


@dataclass(frozen=True, slots=True)
class HandoverReceived(SecondaryEvent):
    """The primary has paused the guest at `epoch`, and resumes it only if this host declines to start it."""

    term: int
    epoch: int
    in_session: bool  # it was sent by the current session's engine


@dataclass(frozen=True, slots=True)
class DisksFlushed(SecondaryEvent):
    """The result of FlushDisks."""

    session: int
    problem: Problem | None


@dataclass(frozen=True, slots=True)
class EngineLostReceived(SessionEvent):
    """The supervisor on the primary's host reports that the session's engine is lost."""

    running: bool  # the guest runs with its output blocked, or was stopped externally; otherwise it is stalled
    detail: str
    now_ns: int


@dataclass(frozen=True, slots=True)
class Tick(SecondaryEvent):
    """Sent several times a second."""

    now_ns: int
    unreachable_ns: int  # time since the primary's last message; 0 within the peer timeout
    neighbours_ns: int | None = None  # the last message of another guest's engine on that host; None: all timed out


@dataclass(frozen=True, slots=True)
class ProbeDone(SecondaryEvent):
    attempt: int
    view: HostProbe
    now_ns: int
    # The age of the latest message of another guest's engine on that host, as a share of that engine's peer timeout.
    neighbour_age: Fraction | None = None


@dataclass(frozen=True, slots=True)
class FenceDone(SecondaryEvent):
    """The result of FencePeer or RequireOverride."""

    attempt: int
    result: FenceResult
    now_ns: int
    cancelled: bool = False  # nothing was done, because the primary became reachable again
    no_override: bool = False  # nothing was done, because no operator has run `failover --force`


@dataclass(frozen=True, slots=True)
class TermStored(SecondaryEvent):
    """A new term of the guest is on stable storage."""

    term: int
    copy: Copy


@dataclass(frozen=True, slots=True)
class TermFailed(SecondaryEvent):
    text: str
    now_ns: int


@dataclass(frozen=True, slots=True)
class GuestStarted(SecondaryEvent):
    domid: int
    booted: bool = False  # from its disks, because the secondary VM has ended


@dataclass(frozen=True, slots=True)
class StartFailed(SecondaryEvent):
    text: str
    now_ns: int
    # The secondary VM has ended, its disk overlay is merged, and the replica is closed. No retry can succeed.
    memory_lost: Problem | None = None


@dataclass(frozen=True, slots=True)
class RelinquishDone(SecondaryEvent):
    """The result of Relinquish."""

    relinquished: bool  # False: the guest may have run here, or the record could not be changed
    now_ns: int
    unsynced: bool = False  # the write has failed, but the record names the primary, so the guest cannot start here


@dataclass(frozen=True, slots=True)
class GuestPolled(SecondaryEvent):
    """Whether the promoted guest still runs on this host."""

    running: bool
    now_ns: int


@dataclass(frozen=True, slots=True)
class EvictionRequested(SecondaryEvent):
    """An operator discards this host's copy of the guest, or starts the guest from its disks."""

    reason: str


@dataclass(frozen=True, slots=True)
class ExitRequested(SecondaryEvent):
    """The process is waiting to exit. Sent at every tick from then on."""

    now_ns: int
    may_request: bool  # False while the primary's host may still be fenced for another guest


@dataclass(frozen=True, slots=True)
class HelloDuringExit(SecondaryEvent):
    """A HELLO has arrived, and is left for the next process to answer."""


# ---------------------------------------------------------------- events in COLO mode


@dataclass(frozen=True, slots=True)
class OutputMatched(SessionEvent):
    """The secondary VM that runs from epoch `base` has produced the first `count` frames of `output_epoch`."""

    base: int
    output_epoch: int
    count: int


@dataclass(frozen=True, slots=True)
class SecondaryVmEnded(SecondaryEvent):
    """The secondary VM can no longer be promoted, and its disk overlay has not been merged."""

    text: str
    has_disks: bool = False  # that overlay is retained, so the guest can boot with every confirmed write


# ---------------------------------------------------------------- events in a cluster


@dataclass(frozen=True, slots=True)
class RecordLoaded(SecondaryEvent):
    """The current ownership record, which the agent may have changed. Sent before each HELLO and at each command."""

    record: Ownership


@dataclass(frozen=True, slots=True)
class ClaimRequested(SecondaryEvent):
    """The agent has quorum, and would replace the record of `term`. `forced`: an operator overrides etcd."""

    term: int
    forced: bool = False


@dataclass(frozen=True, slots=True)
class ClaimStored(SecondaryEvent):
    """StoreClaim has succeeded."""

    term: int


@dataclass(frozen=True, slots=True)
class ClaimFailed(SecondaryEvent):
    term: int
    text: str
    now_ns: int


@dataclass(frozen=True, slots=True)
class BootPermitted(SecondaryEvent):
    """The owner's start gate is about to get the reply that there is no replica of `term`."""

    term: int


# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class BeginSession:
    """Start this session. Discard the previous one's partial epoch, but still commit its acked epochs."""

    session: int
    request: tuple[Peer, Hello] | None = field(default=None, compare=False, repr=False)  # of its HelloReceived


@dataclass(frozen=True, slots=True)
class SendHelloAck:
    session: int
    last_epoch: int
    replica_epoch: int | None


@dataclass(frozen=True, slots=True)
class SendRefused:
    session: int
    code: ProblemCode
    text: str


@dataclass(frozen=True, slots=True)
class SendAck:
    epoch: int
    part: int
    final: bool


@dataclass(frozen=True, slots=True)
class SendOutputAck:
    base: int
    output_epoch: int
    count: int


@dataclass(frozen=True, slots=True)
class SendCommitted:
    epoch: int
    commit_ns: int
    audited: int


@dataclass(frozen=True, slots=True)
class SendResyncRequest:
    reason: str


@dataclass(frozen=True, slots=True)
class SendInvalidated:
    pass


@dataclass(frozen=True, slots=True)
class SendEngineLostAck:
    pass


@dataclass(frozen=True, slots=True)
class SendShutdownRequest:
    session: int


@dataclass(frozen=True, slots=True)
class Commit:
    epoch: int


@dataclass(frozen=True, slots=True)
class DropReplica:
    keep_pages: bool = False  # as the base of the next full sync
    # How the guest has ended, if it shut down cleanly and all its disk writes have arrived. They go to the volumes.
    ended: EndReason | None = None


@dataclass(frozen=True, slots=True)
class FlushDisks:
    """Write the last writes of a guest that has ended to its volumes."""

    session: int


@dataclass(frozen=True, slots=True)
class SuspendSession:
    """Discard the partial part after a malformed frame. No frames are accepted until the next HELLO."""


@dataclass(frozen=True, slots=True)
class ProbePeer:
    """Check whether the primary's host and engine are alive, without changing anything there."""

    attempt: int


@dataclass(frozen=True, slots=True)
class FencePeer:
    """Stop the old guest, unless an operator's override confirms that it is stopped."""

    attempt: int


@dataclass(frozen=True, slots=True)
class RequireOverride:
    """Like FencePeer, but stop nothing: succeed only if an operator has run `failover --force`."""

    attempt: int
    ahead_ns: int = 0  # how long the guest has run after the replica's epoch, if that makes the replica stale
    defects: tuple[Problem, ...] = ()  # see MachineState.defects; an earlier override does not cover them


@dataclass(frozen=True, slots=True)
class StoreTerm:
    """Store a primary's later term (PEER), or the term of a failover (LOCAL) once the disks are synced."""

    term: int
    copy: Copy
    next_epoch: int
    handover: int | None = None  # the epoch of a HANDOVER. No fence has stored the failover record, so store it too
    secondary_vm: bool = False  # merge the secondary VM's disk overlay before the sync
    complete: bool = True  # see FailoverRecord.complete


@dataclass(frozen=True, slots=True)
class StoreClaim:
    """Sync the disks, and then store the claim of the standby of `term`. Result: ClaimStored or ClaimFailed."""

    term: int
    epoch: int
    next_epoch: int
    secondary_vm: bool = False  # as in StoreTerm
    complete: bool = True  # as in StoreTerm


@dataclass(frozen=True, slots=True)
class StoreOverride:
    """Store a forced record in place of the result of the claim in `term`. Result: RecordLoaded."""

    term: int


@dataclass(frozen=True, slots=True)
class StartGuest:
    epoch: int  # for the log
    secondary_vm: bool = False  # promote the secondary VM whose base is `epoch`, or boot its disks if it has ended


@dataclass(frozen=True, slots=True)
class ResumeFailover:
    """Complete an interrupted failover, if the complete last acked epoch is certain to be available."""


@dataclass(frozen=True, slots=True)
class Relinquish:
    """Undo the promotion that has followed the handover of `epoch` in `term`, unless the guest may have run."""

    term: int
    epoch: int


@dataclass(frozen=True, slots=True)
class ClearFailoverRecord:
    """Remove the failover record, because the failover is complete or abandoned."""


@dataclass(frozen=True, slots=True)
class Alarm:
    problem: Problem
    with_trace: bool = False  # also log the last events


@dataclass(frozen=True, slots=True)
class LogExitDelay:
    problem: Problem
    urgent: bool  # the replica may be the only copy of the guest


# The messages to a primary.
Reply = (
    SendHelloAck
    | SendRefused
    | SendAck
    | SendOutputAck
    | SendCommitted
    | SendResyncRequest
    | SendInvalidated
    | SendEngineLostAck
    | SendShutdownRequest
)
Instruction = (
    Reply
    | BeginSession
    | Commit
    | DropReplica
    | FlushDisks
    | SuspendSession
    | ProbePeer
    | FencePeer
    | RequireOverride
    | StoreTerm
    | StoreClaim
    | StoreOverride
    | StartGuest
    | ResumeFailover
    | Relinquish
    | ClearFailoverRecord
    | Alarm
    | LogExitDelay
)
