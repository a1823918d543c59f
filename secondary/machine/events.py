"""The events that the secondary's state machine handles, and the instructions that it returns.

The events and instructions of its arbiter and of the ownership record are defined in checkpointd/ha. This module
exports them for the driver.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING

from checkpointd.ha.standby.arbiter import Alarm as Alarm
from checkpointd.ha.standby.arbiter import CancelFence as CancelFence
from checkpointd.ha.standby.arbiter import ClaimRequested as ClaimRequested
from checkpointd.ha.standby.arbiter import ClearFailoverRecord as ClearFailoverRecord
from checkpointd.ha.standby.arbiter import DriverCommand, DriverEvent, Sender
from checkpointd.ha.standby.arbiter import FenceDone as FenceDone
from checkpointd.ha.standby.arbiter import FencePeer as FencePeer
from checkpointd.ha.standby.arbiter import PeerRebooted as PeerRebooted
from checkpointd.ha.standby.arbiter import ProbeDone as ProbeDone
from checkpointd.ha.standby.arbiter import ProbePeer as ProbePeer
from checkpointd.ha.standby.arbiter import RecordLoaded as RecordLoaded
from checkpointd.ha.standby.arbiter import Tick as Tick
from checkpointd.ha.standby.record_writes import AdoptRecord as AdoptRecord
from checkpointd.ha.standby.record_writes import AdoptTerm as AdoptTerm
from checkpointd.ha.standby.record_writes import CancelPromotion as CancelPromotion
from checkpointd.ha.standby.record_writes import RecordFailed as RecordFailed
from checkpointd.ha.standby.record_writes import RecordStored as RecordStored
from checkpointd.ha.standby.record_writes import RecordWrite as RecordWrite
from checkpointd.ha.standby.record_writes import SetUpToDate as SetUpToDate
from checkpointd.ha.standby.record_writes import StoreClaim as StoreClaim
from checkpointd.hypervisor.base import EndReason
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.fitness import Fault, Fitness
from checkpointd.util.problem import Problem, ProblemCode
from checkpointd.wire.messages import MemoryReport

if TYPE_CHECKING:
    from checkpointd.wire.messages import Hello
    from checkpointd.wire.server import Peer

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class SessionEvent:
    """An event that is ignored unless `session` is the current session."""

    session: int


@dataclass(frozen=True, slots=True)
class HelloReceived:
    """An engine requests a new session, or resumes one."""

    session: int
    term: int
    _: KW_ONLY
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
    needs_setup: bool = False  # disks or a domain have to be opened, so the reply waits for SessionOpened
    lossless: bool = False  # as in the HELLO
    mirrors: bool = False  # as in the HELLO
    awaits_storage: bool = False  # as in the HELLO
    has_disks: bool = False  # the ownership record lists a replica of the disks of the engine's domain, in its term
    storage_stall: str | None = None  # describes hung I/O to the guest's volumes
    shortage: Problem | None = None  # this host does not have the memory, the CPU or the Xen for a new replica
    arbiter: ArbiterKind = ArbiterKind.PAIR  # the engine's
    key: str = ""  # the public key of the engine's host
    # The connection and the message, which the machine only passes on to BeginSession. It has the session's key.
    request: tuple[Peer, Hello] | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class SessionOpened(SessionEvent):
    """BeginSession has succeeded: the guest's disks and the replica's memory are open."""


@dataclass(frozen=True, slots=True)
class MessageReceived(SessionEvent):
    """The primary has sent a message on the control connection."""


@dataclass(frozen=True, slots=True)
class HeartbeatReceived(SessionEvent):
    """The primary has sent a HEARTBEAT. The driver reports MessageReceived for the same message first."""

    count: int
    sent_ns: int


@dataclass(frozen=True, slots=True)
class QueryReceived(SessionEvent):
    """The primary asks which frames of a part are missing."""


@dataclass(frozen=True, slots=True)
class PartComplete(SessionEvent):
    """A part is complete and verified, and the memory for its commit is reserved."""

    epoch: int
    part: int
    final: bool
    _: KW_ONLY
    needs_journal: bool = False  # a final part whose epoch changes a disk
    has_memory: bool = True  # a final part is a checkpoint; otherwise only its disk writes are committed
    trial: bool = False  # as in PART_END
    memory: MemoryReport | None = None  # the failure because of which its pages were dropped


@dataclass(frozen=True, slots=True)
class MemoryRequested(SessionEvent):
    """The primary has sent MEMORY_REQUEST."""

    attempt: int
    wanted: bool
    shortage: Problem | None = None  # this host does not have the memory, the CPU or the Xen for a replica


@dataclass(frozen=True, slots=True)
class MemoryOpened(SessionEvent):
    """OpenMemory has ended, with the result `report`."""

    report: MemoryReport


@dataclass(frozen=True, slots=True)
class MemoryDamaged:
    """The replica's pages can no longer be trusted. Its disks are not affected."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class EpochDurable:
    """The disk writes of this epoch and of all earlier ones are on stable storage."""

    epoch: int


@dataclass(frozen=True, slots=True)
class EpochAborted:
    """The primary has abandoned an epoch for a higher one. No more parts of it may be acked."""


@dataclass(frozen=True, slots=True)
class CommitDone:
    epoch: int
    audited: int  # pages compared
    mismatches: tuple[int, ...]  # pfns of pages that differ from the primary's
    commit_ns: int


@dataclass(frozen=True, slots=True)
class CommitFailed:
    """A commit has failed, so the replica may be inconsistent. No known failure causes this."""

    epoch: int
    text: str


@dataclass(frozen=True, slots=True)
class ProtocolFault(SessionEvent):
    """A frame was malformed."""

    text: str


@dataclass(frozen=True, slots=True)
class ReplicaDamaged:
    """The replica's image or volumes are damaged."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class DisksUnusable(SessionEvent):
    """A volume of the guest is missing, in use or faulty, or must not be overwritten."""

    text: str
    temporary: bool = False  # a volume hangs or is too small, so the primary retries instead of exiting
    code: ProblemCode = "disks"  # of the REFUSED message


@dataclass(frozen=True, slots=True)
class ContextRejected(SessionEvent):
    """The local hypervisor has rejected the guest's saved state in an earlier session, so a failover would fail."""

    text: str


@dataclass(frozen=True, slots=True)
class MemoryUnavailable(SessionEvent):
    """The replica's memory cannot be created, or cannot grow. A failure to grow invalidates the replica, so it is
    reported only after a message from the primary has shown that the guest still runs there.
    """

    text: str


@dataclass(frozen=True, slots=True)
class StorageStalled(SessionEvent):
    """I/O to a volume hangs. Reported only after a message from the primary, because it may invalidate the replica."""

    text: str
    delays_ack: bool  # a part is waiting for that storage


@dataclass(frozen=True, slots=True)
class OutOfSpace(SessionEvent):
    """A part does not fit beside the committed replica, in memory or in the disk journal."""

    text: str


@dataclass(frozen=True, slots=True)
class InvalidateReceived(SessionEvent):
    """The primary ends protection, and its guest keeps running."""

    reason: str


@dataclass(frozen=True, slots=True)
class EndReceived(SessionEvent):
    """The primary or its supervisor reports that the guest has ended."""

    reason: EndReason
    disks: bool = False  # all disk writes after the last epoch have arrived


@dataclass(frozen=True, slots=True)
class SwitchoverRequested:
    """The primary has sent SWITCHOVER_REQUEST, and this host has since checked whether it could start the guest."""

    problem: Problem | None  # why this host could not start the guest now
    apply_lag: Problem | None = None  # why the start would take too long


@dataclass(frozen=True, slots=True)
class HandoverReceived:
    """The primary has paused the guest at `epoch`, and resumes it only if this host declines to start it."""

    term: int
    epoch: int
    in_session: bool  # it was sent by the current session's engine
    fault: Fault | None = None  # of the primary's host, if this is a yield
    session: int = 0
    position: int | None = None  # as in the HANDOVER


@dataclass(frozen=True, slots=True)
class DisksFlushed:
    """FlushDisks has finished: the ended guest's last writes are on its volumes, unless `problem` is set."""

    session: int
    problem: Problem | None


@dataclass(frozen=True, slots=True)
class EngineLostReceived(SessionEvent):
    """The supervisor on the primary's host reports that the session's engine is lost."""

    running: bool  # the guest runs, or was stopped externally; otherwise it is stalled
    detail: str
    now_ns: int
    output_open: bool = False  # as in the ENGINE_LOST


@dataclass(frozen=True, slots=True)
class GuestStarted:
    domid: int
    booted: bool = False  # from its disks, because the secondary VM has ended


@dataclass(frozen=True, slots=True)
class StartFailed:
    text: str
    now_ns: int
    # The secondary VM has ended, its disk overlay is merged, and the replica is closed. No retry can succeed.
    memory_lost: Problem | None = None


@dataclass(frozen=True, slots=True)
class GuestPolled:
    """The result of the periodic check of whether the promoted guest still runs on this host."""

    running: bool
    now_ns: int
    crashed: bool = False  # it does not run, and is known to have crashed


@dataclass(frozen=True, slots=True)
class BootRequested:
    """The former owner of a pair's guest has lost its domain, and asks to boot it. Its disks contain this host's."""


@dataclass(frozen=True, slots=True)
class BootPermitted:
    """The secondary is about to reply to a host's start gate that it has no replica, so the guest may boot there."""

    sender: Sender


@dataclass(frozen=True, slots=True)
class EvictionRequested:
    """An operator discards this host's copy of the guest, or starts the guest from its disks."""

    reason: str


@dataclass(frozen=True, slots=True)
class OverrideRequested:
    """An operator confirms that the old guest has stopped, and accepts the replica's defects (`failover --force`)."""


@dataclass(frozen=True, slots=True)
class ExitRequested:
    """The secondary's process is waiting to exit. The driver repeats this event at every tick until it does."""

    now_ns: int
    may_request: bool  # False while the primary's host may still be fenced for another guest


@dataclass(frozen=True, slots=True)
class FitnessChanged:
    """The fitness of this host or of the primary's host has changed, or its evidence has expired."""

    own: Fitness
    peer: Fitness


@dataclass(frozen=True, slots=True)
class HelloDuringExit:
    """A HELLO has arrived while the secondary is exiting. It is left for the next process to answer."""


# ---------------------------------------------------------------- events in COLO mode


@dataclass(frozen=True, slots=True)
class OutputMatched(SessionEvent):
    """The secondary VM that runs from epoch `base` has produced the first `count` frames of `output_epoch`."""

    base: int
    output_epoch: int
    count: int


@dataclass(frozen=True, slots=True)
class SecondaryVmEnded:
    """The secondary VM can no longer be promoted, and its disk overlay has not been merged."""

    text: str
    has_disks: bool = False  # that overlay is retained, so the guest can boot with every confirmed write


# The frequent ones first, because isinstance() tests them in order.
SecondaryEvent = (
    PartComplete | CommitDone | EpochDurable | MessageReceived | HeartbeatReceived | DriverEvent | SessionOpened
    | QueryReceived | ProtocolFault | DisksUnusable | ContextRejected | MemoryUnavailable | StorageStalled | OutOfSpace
    | InvalidateReceived | EndReceived | EngineLostReceived | OutputMatched | HelloReceived | EpochAborted
    | CommitFailed | ReplicaDamaged | SwitchoverRequested | HandoverReceived | DisksFlushed | GuestStarted | StartFailed
    | GuestPolled | BootPermitted | EvictionRequested | OverrideRequested | ExitRequested | FitnessChanged
    | BootRequested | MemoryRequested | MemoryOpened | MemoryDamaged
    | HelloDuringExit | SecondaryVmEnded | RecordStored | RecordFailed
)  # fmt: skip


# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class BeginSession:
    """Start `session`. Discard the previous session's partial epoch, but still commit its acked epochs."""

    session: int
    request: tuple[Peer, Hello] | None = field(default=None, compare=False, repr=False)  # of its HelloReceived
    postponed: bool = False  # leave the disks and the replica as they are, until another BeginSession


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
class SendHeartbeatAck:
    count: int
    sent_ns: int


@dataclass(frozen=True, slots=True)
class SendSwitchoverReply:
    problem: Problem | None


@dataclass(frozen=True, slots=True)
class SendAck:
    epoch: int
    part: int
    final: bool
    _: KW_ONLY
    disks_only: bool = False  # as in the ACK


@dataclass(frozen=True, slots=True)
class SendOutputAck:
    """Sync the secondary VM's disk writes to the overlay log, and then send OUTPUT_ACK to the primary."""

    base: int
    output_epoch: int
    count: int


@dataclass(frozen=True, slots=True)
class SendMemoryReport:
    report: MemoryReport


@dataclass(frozen=True, slots=True)
class OpenMemory:
    """Create the replica's memory unless it is sound, and then accept the pages of `attempt`. Result: MemoryOpened."""

    attempt: int


@dataclass(frozen=True, slots=True)
class FreeMemory:
    """Free the replica's memory, because the primary sends only disk epochs."""


@dataclass(frozen=True, slots=True)
class SendResyncRequest:
    reason: str


@dataclass(frozen=True, slots=True)
class SendNoReplica:
    pass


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
    write_ahead: bool = False  # then write its disk writes to the journal, and report EpochDurable


@dataclass(frozen=True, slots=True)
class InvalidateEpoch:
    """Invalidate the replica's epoch. The session continues as a full sync, into the same pages and volumes."""


@dataclass(frozen=True, slots=True)
class DropReplica:
    """Invalidate the replica's epoch, and close the volumes."""

    retain: bool = False  # the guest continues on another host, so its pages are the base of the next full sync
    # How the guest has ended, if it shut down cleanly and all its disk writes have arrived. They go to the volumes.
    ended: EndReason | None = None


@dataclass(frozen=True, slots=True)
class FlushDisks:
    """Flush the final disk writes of a guest that has shut down to its volumes. Follows DropReplica with `ended`."""

    session: int


@dataclass(frozen=True, slots=True)
class SuspendSession:
    """Discard the partly received part after a malformed frame, and accept no frames until the next HELLO."""


@dataclass(frozen=True, slots=True)
class StartGuest:
    epoch: int  # for the log
    _: KW_ONLY
    secondary_vm: bool = False  # promote the secondary VM whose base is `epoch`, not that checkpoint
    may_boot: bool = True  # boot the guest from the disks of that VM if it has ended
    has_memory: bool = True  # otherwise `epoch` is a disk epoch, and the guest is booted


@dataclass(frozen=True, slots=True)
class BootGuest:
    """Boot the guest from its disks, after a handover without a replica of its memory. The result is GuestStarted or
    StartFailed.
    """

    request: tuple[Peer, Hello] | None = field(compare=False, repr=False)  # of the HELLO that describes the guest


@dataclass(frozen=True, slots=True)
class ResumeFailover:
    """Complete an interrupted failover, but only if the last acked epoch is certain to be intact."""


@dataclass(frozen=True, slots=True)
class LogExitDelay:
    problem: Problem
    urgent: bool  # the replica may be the only copy of the guest


# The messages to a primary. A plain one needs nothing from the driver but the connection (translation.py).
PlainReply = (
    SendNoReplica | SendResyncRequest | SendInvalidated | SendEngineLostAck | SendShutdownRequest | SendSwitchoverReply
    | SendMemoryReport
)  # fmt: skip
Reply = PlainReply | SendHelloAck | SendHeartbeatAck | SendRefused | SendAck | SendOutputAck
Instruction = (
    Reply
    | BeginSession
    | Commit
    | OpenMemory
    | FreeMemory
    | InvalidateEpoch
    | DropReplica
    | FlushDisks
    | SuspendSession
    | RecordWrite
    | StartGuest
    | BootGuest
    | ResumeFailover
    | LogExitDelay
    | DriverCommand
)
