"""The events that the standby's state machine takes, and the instructions that it returns. See machine.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from checkpointd.ha.fencing.base import FenceResult, HostStatus
    from checkpointd.ha.ownership import Side
    from checkpointd.hypervisor.base import EndReason

# ---------------------------------------------------------------- events


class SecondaryEvent:
    __slots__ = ()


@dataclass(frozen=True, slots=True)
class HelloReceived(SecondaryEvent):
    """An engine wants to begin a session, or to go on with one."""

    session: int
    term: int
    resume: bool
    guest_here: bool  # this host has a domain with the guest's UUID, and it is not the engine's own
    same_guest: bool = True  # the engine's domain is that of the replica, and as large; else the guest has rebooted
    came_since: bool = False  # the engine's data is not an ancestor of this host's, as that of a superseded guest is
    first_epoch: int = 1  # of this session: an engine's epochs have higher numbers than those of all engines before it
    again: bool = False  # the engine has asked before, and was not answered
    # Where the guest of the last session lives, for people, if that is another host than this one's; else "". A guest
    # that reboots keeps its host: an embedded one its process, one of Xen its machine.
    protected_from: str = ""
    other_machine: bool = False  # the engine's key is not that of the last session's primary
    # Describes the split brain if the engine's data neither descends from this host's nor was superseded by it.
    split_brain: str = ""
    stored_term: int = 0  # in the ownership record, where this host's primary or an operator may have raised it


@dataclass(frozen=True, slots=True)
class PartComplete(SecondaryEvent):
    """All of a part is here and verified, and the memory for its commit is reserved."""

    session: int
    epoch: int
    part: int
    final: bool


@dataclass(frozen=True, slots=True)
class CommitDone(SecondaryEvent):
    epoch: int
    audited: int  # pages compared
    mismatches: tuple[int, ...]  # pfns of pages that differ from the primary's
    commit_ns: int


@dataclass(frozen=True, slots=True)
class CommitFailed(SecondaryEvent):
    """An epoch could not be committed, so the replica may be half old, half new. No known failure leads here."""

    epoch: int
    text: str


@dataclass(frozen=True, slots=True)
class MessageReceived(SecondaryEvent):
    """The primary has said something on the control connection of this session."""

    session: int


@dataclass(frozen=True, slots=True)
class QueryReceived(SecondaryEvent):
    """The primary asks which frames of a part have not arrived."""

    session: int


@dataclass(frozen=True, slots=True)
class EpochAborted(SecondaryEvent):
    """The primary has given an epoch up and gone on to a higher one: no part of the old one is acked any more."""


@dataclass(frozen=True, slots=True)
class Tick(SecondaryEvent):
    """The driver says, several times a second, what time it is and how long the primary has been silent."""

    now_ns: int
    silent_ns: int  # for how long the primary has been silent; 0: for no longer than it may
    others_ns: int | None = None  # when engines of other guests on its host spoke last; None: none is heard


@dataclass(frozen=True, slots=True)
class ProbeDone(SecondaryEvent):
    attempt: int
    view: HostStatus
    now_ns: int


@dataclass(frozen=True, slots=True)
class FenceDone(SecondaryEvent):
    attempt: int
    result: FenceResult
    now_ns: int
    called_off: bool = False  # the primary was heard again before anything was done to its guest
    waits: bool = False  # nothing was done, because it is the primary's turn to fence


@dataclass(frozen=True, slots=True)
class TermStored(SecondaryEvent):
    """A new term of the guest is on stable storage."""

    term: int
    owner: Side


@dataclass(frozen=True, slots=True)
class TermFailed(SecondaryEvent):
    text: str
    now_ns: int


@dataclass(frozen=True, slots=True)
class GuestStarted(SecondaryEvent):
    domid: int


@dataclass(frozen=True, slots=True)
class GuestPolled(SecondaryEvent):
    """The driver has looked whether the activated guest still runs on this host."""

    here: bool
    now_ns: int


@dataclass(frozen=True, slots=True)
class StartFailed(SecondaryEvent):
    text: str
    now_ns: int


@dataclass(frozen=True, slots=True)
class InvalidateReceived(SecondaryEvent):
    """The primary ends protection, and its guest goes on."""

    session: int
    reason: str
    keep_pages: bool = False  # the primary begins anew at once, with a copy that need not have the pages that are here


@dataclass(frozen=True, slots=True)
class EndReceived(SecondaryEvent):
    """The primary or its watcher says that the guest has ended."""

    session: int
    reason: EndReason
    disks: bool = False  # all that the guest wrote to its disks after the last epoch is here


@dataclass(frozen=True, slots=True)
class EngineLostReceived(SecondaryEvent):
    """The watcher on the primary's host says that the session's engine is gone. Its word is a sign of life, too."""

    session: int
    released: bool  # the guest runs there and is served, or others have stopped it; else it stands still
    detail: str
    now_ns: int


@dataclass(frozen=True, slots=True)
class ProtocolFault(SecondaryEvent):
    """A frame of this session was malformed."""

    session: int
    text: str


@dataclass(frozen=True, slots=True)
class ImageLost(SecondaryEvent):
    """The replica is damaged, because its pages could not be written to disk. Or it is only the beginning of a first
    copy, and its primary has been silent for too long.
    """

    text: str


@dataclass(frozen=True, slots=True)
class DisksUnusable(SecondaryEvent):
    """The disks of a guest whose session has begun cannot be kept here: a volume is missing, in use or broken, or
    must not be overwritten.
    """

    session: int
    text: str
    temporary: bool = False  # a volume hangs or is too small, so the primary retries instead of exiting
    code: str = "disks"  # of the REFUSED message


@dataclass(frozen=True, slots=True)
class ReleaseRequested(SecondaryEvent):
    """An operator discards this host's copy of the guest, or starts the guest from its disks."""

    reason: str


@dataclass(frozen=True, slots=True)
class OutOfSpace(SecondaryEvent):
    """A part does not fit beside the committed replica: into memory, or into the journal of the guest's disks."""

    session: int
    text: str


# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class BeginSession:
    """Begin this session. Forget the one before and its partial epoch, but still commit its acked epochs."""

    session: int


@dataclass(frozen=True, slots=True)
class SendHelloAck:
    session: int
    last_epoch: int
    replica_epoch: int | None  # see messages.Welcome


@dataclass(frozen=True, slots=True)
class SendRefused:
    session: int
    code: str
    text: str


@dataclass(frozen=True, slots=True)
class SendAck:
    epoch: int
    part: int
    final: bool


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
class Commit:
    epoch: int


@dataclass(frozen=True, slots=True)
class DropReplica:
    keep_pages: bool = False  # the pages stay, as the beginning of the next copy
    # How the guest has ended, if that was in order and all that it wrote to its disks is here. The volumes get that.
    ended: EndReason | None = None


@dataclass(frozen=True, slots=True)
class SuspendSession:
    """Take no more frames of this session until its next HELLO, because one was malformed. Drop the part that was
    arriving.
    """


@dataclass(frozen=True, slots=True)
class ProbePeer:
    """Find out whether the old guest's host and engine live, without changing anything there."""

    attempt: int


@dataclass(frozen=True, slots=True)
class FencePeer:
    """Stop the old guest. If `outrun_ns` or `doubt` is set, this succeeds only with an operator's word."""

    attempt: int
    outrun_ns: int = 0  # for so long the guest went on after the replica's epoch; 0: not for too long
    doubt: str = ""  # why the replica may be wrong


@dataclass(frozen=True, slots=True)
class StoreTerm:
    """Store a term: the later one of a primary (PEER), or that of a failover (LOCAL), once the disks are synced."""

    term: int
    owner: Side
    next_epoch: int


@dataclass(frozen=True, slots=True)
class StartGuest:
    epoch: int  # the committed one, for the log


@dataclass(frozen=True, slots=True)
class ResumeFailover:
    """Finish the activation that an earlier process began, if its domain certainly has the whole last acked epoch."""


@dataclass(frozen=True, slots=True)
class ClearFailoverRecord:
    """Remove the note that says that an activation is unfinished: it is finished, or will not be."""


@dataclass(frozen=True, slots=True)
class Alarm:
    text: str
    with_trail: bool = False  # the log gets the last events, too


Instruction = (
    BeginSession
    | SendHelloAck
    | SendRefused
    | SendAck
    | SendCommitted
    | SendResyncRequest
    | SendInvalidated
    | SendEngineLostAck
    | Commit
    | DropReplica
    | SuspendSession
    | ProbePeer
    | FencePeer
    | StoreTerm
    | StartGuest
    | ResumeFailover
    | ClearFailoverRecord
    | Alarm
)
