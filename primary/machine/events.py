"""The inputs (events) and outputs (instructions) of the primary's state machine.

A *part* is the content of one arena: a pre-copy iteration, a batch of disk writes, or the checkpoint or the disk
writes that end an epoch. Times are nanoseconds of the driver's monotonic clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import EndReason, SuspendState
from checkpointd.util.codec import serializable
from checkpointd.util.errors import ProtectionLostError
from checkpointd.util.fitness import Fault, Fitness
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.primary.machine.exit_status import ExitStatus
    from checkpointd.primary.machine.policy import PrimaryPolicy
    from checkpointd.primary.machine.scheduler import Trigger
    from checkpointd.primary.machine.sizing import Sizes

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed without another event."""

    last_contact_ns: int = 0  # when the secondary's last message arrived; 0: never
    sent: int = 0  # bytes of messages that the secondary has confirmed since the engine started
    waiting_ns: int = 0  # age of the oldest buffered packet; 0: none is buffered
    lost_ns: int | None = None  # when the connection of the last message ended; None: it is open
    round_trip_ns: int = 0  # of the control link
    storage_waiting: bool = False  # requests to a volume of this host make no progress, so the guest may not suspend
    _: KW_ONLY
    transmitted: int = 0  # like `sent`, but confirmed by the secondary's kernel, also in the middle of a message
    delay_ns: int = 0  # excess of recent round trips over `round_trip_ns`: the link or the secondary is busy
    peer_storage_responds: bool = False  # as in the last HEARTBEAT_ACK
    write_window: int | None = None  # as in the last HEARTBEAT_ACK
    device_model_waiting: bool = False  # the device model keeps the guest from suspending, and is not flushing writes


@dataclass(frozen=True, slots=True)
class FitnessChanged:
    """The fitness of this host or of the secondary's host has changed, possibly because its evidence has expired."""

    own: Fitness
    peer: Fitness


@dataclass(frozen=True, slots=True)
class PolicyChanged:
    """A reload of the options has produced new parameters for the state machine."""

    policy: PrimaryPolicy


@dataclass(frozen=True, slots=True)
class BuffersResized:
    """The arenas and the delta cache have new sizes, which apply from the next part. This causes no instruction."""

    sizes: Sizes


@dataclass(frozen=True, slots=True)
class FenceDelayChanged:
    """A reload of the options has set the delay before the secondary is fenced. An unchanged delay has no effect."""

    delay_ns: int | None  # from the last contact to the fence; None: never fence


@serializable
@dataclass(frozen=True, slots=True)
class Backoff:
    """How often in a row --max-output-delay was exceeded with one process of a secondary. It outlasts an engine."""

    consecutive: int
    until_ns: int  # no full sync starts before this
    reason: Problem  # of that sync


@dataclass(frozen=True, slots=True, kw_only=True)
class HelloAcked:
    """The secondary has accepted the session."""

    # The secondary's process is the one that replied last, so its memory is intact. A different process proves that the
    # earlier one has exited: the key is in the secondary's state directory, which only one process can lock.
    same_process: bool
    has_image: bool  # the secondary has pages of this guest, so fetching their digests is worthwhile
    has_replica: bool = True  # the secondary has an epoch from which it could run the guest
    last_epoch: int = 0  # the highest epoch number that the secondary has seen; numbering continues above it
    replica_epoch: int | None = None  # with `has_replica`: that epoch
    mirrors: bool = False  # the session may have disk epochs
    has_memory: bool = True  # with `has_replica`: that is a checkpoint, and not a disk epoch
    backoff: Backoff | None = None  # without `same_process`: what an earlier engine has left for this process


@dataclass(frozen=True, slots=True)
class RefusedReceived:
    """The secondary has refused the session."""

    code: str
    text: str
    term: int = 0  # the latest term known to the secondary


@dataclass(frozen=True, slots=True)
class MemoryReported:
    """The secondary accepts the pages of an attempt, or has dropped it because of `problem`."""

    attempt: int
    has_image: bool = False  # as in HelloAcked
    problem: Problem | None = None
    untried: bool = False  # as in MEMORY_REPORT


@dataclass(frozen=True, slots=True)
class DiskEpochStaged:
    """A disk epoch was captured, and can be sent. Result of CaptureDiskEpoch."""

    arena: int
    writes: int = 0  # bytes
    closed: int | None = None  # the output epoch that it has closed, if any


@dataclass(frozen=True, slots=True)
class DigestsReceived:
    """The secondary's page digests have arrived, or the request has timed out. The full sync can start."""


@dataclass(frozen=True, slots=True)
class Staged:
    """A part was captured into its arena, and can be sent. Result of CaptureDisks, Precopy or Checkpoint."""

    arena: int
    pages: int  # pages that the guest has written; a hot page counts only if it has changed
    left: int = 0  # pages that are still dirty after a pre-copy iteration
    closed: int | None = None  # the output epoch that the checkpoint has closed, if any
    pause_ns: int = 0  # how long the guest was suspended
    empty: int = 0  # those of `pages` that are zero or unpopulated
    writes: int = 0  # bytes of disk writes and of resync data
    to_copy: int = 0  # bytes that the disk resync has left
    _: KW_ONLY
    sync_waits: bool = False  # the sync is queued or at its rate limit, so the part may have only the guest's writes
    first_pass: bool = False  # all pages were marked as dirty, and not all have been read since
    suspend_ns: int = 0  # the part of `pause_ns` until the guest had suspended
    dirty: int = 0  # pages that were in the dirty log or pending, including hot ones
    uncached: int = 0  # those of `pages` that the delta cache did not have
    mapping_fill: float = 0.0  # the share of --mapping-budget that the dirty pages need; 0 until that is exhausted


@dataclass(frozen=True, slots=True)
class GuestSuspended:
    """Flow control has suspended the guest, and its backlog was counted. Result of SuspendGuest."""

    dirty: int  # pages
    writes: int = 0  # bytes of disk writes that are not yet captured
    suspend_ns: int = 0  # how long the guest has taken to suspend


@dataclass(frozen=True, slots=True)
class ArenaOverflow:
    """A checkpoint's dirty pages did not fit the arena. Nothing is staged, the guest runs, and the pages stay dirty."""

    dirty: int


@dataclass(frozen=True, slots=True)
class StageFailed:
    """A hypervisor call failed during a capture. Nothing is staged, the guest runs, and all dirty pages stay dirty."""

    error: str
    pause_ns: int = 0  # how long the guest was suspended
    output_closed: bool = False  # one output was closed before another one failed, and now buffers packets


@dataclass(frozen=True, slots=True)
class WriteLogOverflow:
    """The write log has overflowed, so the written regions need a resync. Result of CaptureDisks, Precopy or
    Checkpoint. Nothing is staged, and all dirty pages stay dirty.
    """


@dataclass(frozen=True, slots=True)
class ReplicaUnreadable:
    """The scrub has found regions that the secondary cannot read. The next disk resync sends them."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class VolumeFailed:
    """The guest may have received an I/O error from a volume of this host. No checkpoint taken after that error is
    staged. Result of CaptureDisks, Precopy or Checkpoint, which then stage nothing. The driver also repeats this event
    in every iteration of its loop.
    """

    problem: Problem


@dataclass(frozen=True, slots=True)
class SuspendDelayed:
    """The guest has refused a suspend request, or has not served it in time. Result of Checkpoint: nothing is staged,
    and all dirty pages stay dirty. While `state` is PENDING, another event follows once the guest has refused (RUNNING)
    or suspended late (SUSPENDED). The driver then resumes it, after executing the instructions for that event.
    """

    state: SuspendState
    waited_ns: int = 0  # how long the Checkpoint has waited; 0: this is a later change
    disks_full: bool = False  # the write log is half full


@dataclass(frozen=True, slots=True)
class CheckpointRequested:
    """A checkpoint is needed before the interval ends."""

    trigger: Trigger


@dataclass(frozen=True, slots=True)
class ColoChanged:
    """COLO has come into effect, or has ended (primary/colo/policy.py)."""

    active: bool


@dataclass(frozen=True, slots=True)
class ColoUseChanged:
    """The primary has begun to set up COLO (`in_use`), or both hosts have left COLO and its epochs are all acked."""

    in_use: bool


@dataclass(frozen=True, slots=True)
class Sent:
    """All that was sent of a part has arrived at the secondary, but is not acked yet. Result of SendPart."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class SendFailed:
    """The bulk connection broke or stalled before the part was sent completely."""

    epoch: int
    part: int
    error: str


@dataclass(frozen=True, slots=True)
class Acked:
    """The secondary has acknowledged a part: it has received and verified all of its frames."""

    epoch: int
    part: int
    _: KW_ONLY
    disks_only: bool = False  # as in the ACK


@dataclass(frozen=True, slots=True)
class FramesMissing:
    """The secondary requests the retransmission of frames."""

    epoch: int
    part: int
    ranges: tuple[tuple[int, int], ...] | None  # [first, last] sequence numbers; None: all frames


@dataclass(frozen=True, slots=True)
class Deferred:
    """The secondary cannot accept a part yet, because it lacks memory or is in a long commit. It has not failed."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class ReplicaRejected:
    """The secondary has invalidated its replica, for example after a failed audit, and requests a full sync."""

    reason: str


@dataclass(frozen=True, slots=True)
class ReplicaDropped:
    """The secondary reports that it has dropped its replica, e.g. to make room for a large epoch. May be repeated."""

    epoch: int  # the last one that it had acknowledged in this session, or 0


@dataclass(frozen=True, slots=True)
class NoReplicaReceived:
    """The secondary has no replica, and is still preparing the session. HelloAcked or a refusal follows."""


@dataclass(frozen=True, slots=True)
class InvalidatedReceived:
    """The secondary will never promote its replica. Reply to SendInvalidate or SendEnd."""


@dataclass(frozen=True, slots=True)
class PeerShutdownRequested:
    """The secondary is shutting down, and requests the invalidation of its replica."""


@dataclass(frozen=True, slots=True)
class PeerFenced:
    """The secondary's host is powered off. Result of FenceSecondary."""

    last_contact_ns: int  # as in Tick
    proof: str


@dataclass(frozen=True, slots=True)
class FenceFailed:
    """The secondary's host was not fenced. Result of FenceSecondary."""

    error: str | None = None  # None: fencing was cancelled, for example because the secondary is reachable again


@dataclass(frozen=True, slots=True)
class GuestEnded:
    """The guest has ended. The driver repeats this in every iteration of its loop."""

    reason: EndReason
    storage_waiting: bool = False  # a request to one of its volumes is still in flight


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestProbed:
    """The result of ProbeGuest: whether the guest is `alive`, or has `ended`. Both are False if that is unknown."""

    alive: bool  # see Domain.is_alive()
    ended: bool  # see Domain.ended()


@dataclass(frozen=True, slots=True)
class Unprotectable:
    """The running guest can no longer be protected, for example because a device was attached."""

    problem: Problem
    exit_code: int = ProtectionLostError.exit_code
    accepted: bool = False  # the secondary has just accepted the session, and waits for it until INVALIDATE


@dataclass(frozen=True, slots=True)
class StopRequested:
    """The operator stops protection, by a signal or by `checkpointd disk resize`."""

    resize: bool = False  # protection restarts after the guest's disks have been grown


@dataclass(frozen=True, slots=True)
class SwitchoverRequested:
    """The operator or the agent moves the guest to the secondary's host."""

    urgent: bool = False  # this host is shutting down, so even a slow secondary takes the guest


@dataclass(frozen=True, slots=True)
class SwitchoverAnswered:
    """The secondary has replied whether it could start the guest now. Result of SendSwitchoverRequest."""

    problem: Problem | None  # why the secondary could not start the guest now


@dataclass(frozen=True, slots=True)
class HandoverStored:
    """The handover is stored, and the guest is paused. Result of StoreHandover."""

    epoch: int
    position: int = 0  # the last epoch that is known to have changed the secondary's disks


@dataclass(frozen=True, slots=True)
class HandoverNotStored:
    """The handover could not be stored, and the guest was not paused. Result of StoreHandover."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class HandoverPending:
    """The secondary has not decided on a handover: the guest does not run there now, but may start or may have run."""

    problem: Problem | None


@dataclass(frozen=True, slots=True)
class HandoverCompleted:
    """The secondary has started the guest."""


@dataclass(frozen=True, slots=True)
class HandoverDeclined:
    """The secondary has declined the handover: it has not run the guest from the last epoch, and never will."""

    problem: Problem | None


@dataclass(frozen=True, slots=True)
class StandaloneForced:
    """The operator confirms that the secondary's host is powered off, and has not run the guest."""

    last_contact_ns: int = 0  # as in Tick


@dataclass(frozen=True, slots=True)
class DetachRequested:
    """The cluster's agent ends this engine's term. The secondary gets no message, and blocked output stays blocked."""


@dataclass(frozen=True, slots=True)
class BacklogCounted:
    """The driver has counted the dirty pages and disk writes that are not yet captured, as flow control requested."""

    dirty: int  # pages
    writes: int  # bytes of disk writes


@dataclass(frozen=True, slots=True)
class BurstSampled:
    """The driver has counted the pages dirtied shortly after a pre-copy part, to measure the guest's write bursts."""

    pages: int


@dataclass(frozen=True, slots=True)
class OutputWaiting:
    """The guest has sent a packet, which stays buffered until the next checkpoint. The scheduler may start it early."""

    sent_ns: int  # when the guest has sent the newest one
    busy: bool = False  # the guest may be working on a further reply


@dataclass(frozen=True, slots=True)
class CpuTimeUsed:
    """The CPU time that the engine and each vCPU have used between the last pause and the one about to begin."""

    engine_ns: int
    vcpus_ns: Sequence[int]


@dataclass(frozen=True, slots=True)
class OverheadChanged:
    """The share of the host's budget (--max-overhead) that the other guests' checkpoints use has changed."""

    neighbours: Sequence[float]  # for each guest; 1.0 is one CPU


# These only move the machine's deadline, and cause no instruction.
Measurement = BacklogCounted | BurstSampled | OutputWaiting | CpuTimeUsed | OverheadChanged
# These are treated differently once the guest is handed over: most of them are then ignored.
ProtectionEvent = (
    Tick | HelloAcked | RefusedReceived | DigestsReceived | Staged | GuestSuspended | ArenaOverflow | StageFailed
    | WriteLogOverflow | ReplicaUnreadable | VolumeFailed | SuspendDelayed | CheckpointRequested | ColoChanged | Sent
    | SendFailed | Acked | FramesMissing | Deferred | ReplicaRejected | ReplicaDropped | NoReplicaReceived
    | InvalidatedReceived | PeerShutdownRequested | GuestEnded | GuestProbed | Unprotectable | StopRequested
    | SwitchoverRequested | SwitchoverAnswered | HandoverStored | HandoverNotStored | HandoverPending
    | HandoverCompleted | HandoverDeclined | StandaloneForced | MemoryReported | DiskEpochStaged
)  # fmt: skip
PrimaryEvent = (
    Measurement | ProtectionEvent | DetachRequested | PolicyChanged | FenceDelayChanged | FitnessChanged
    | BuffersResized | ColoUseChanged | PeerFenced | FenceFailed
)  # fmt: skip

# ---------------------------------------------------------------- instructions


@dataclass(frozen=True, slots=True)
class SendHello:
    """Send HELLO, to open or resume the current session. Result: HelloAcked or RefusedReceived."""

    resume: bool  # the secondary has accepted this session before


@dataclass(frozen=True, slots=True)
class NewSession:
    """Start a new session, and send HELLO. Result: HelloAcked or RefusedReceived."""


@dataclass(frozen=True, slots=True)
class StartFullSync:
    """Start a full sync: mark every page as pending, whatever the dirty log shows. Always follows DiscardInFlight."""

    peer_empty: bool = False  # the secondary has no pages, so it needs no list of unpopulated ones


@dataclass(frozen=True, slots=True)
class StartDiskSync:
    """Start the sync of the disks, in a session with disk epochs. Always follows DiscardInFlight."""


@dataclass(frozen=True, slots=True)
class SendMemoryRequest:
    """Ask the secondary to prepare a replica of the memory for `attempt`, or to free it. Result: MemoryReported."""

    attempt: int
    wanted: bool


@dataclass(frozen=True, slots=True)
class StartMemorySync:
    """Mark every page as pending, and clear the delta cache. No part with pages is in flight."""

    peer_empty: bool = False  # as in StartFullSync


@dataclass(frozen=True, slots=True, kw_only=True)
class EndMemorySync:
    """Stop fetching digests. The dirty pages no longer matter, because the next attempt starts with all pages."""

    reconnect: bool  # drop what the bulk connection has queued, because the parts in flight are sent again, stripped
    for_good: bool  # no attempt follows soon, so the dirty log is not needed


@dataclass(frozen=True, slots=True)
class FetchDigests:
    """Request the digests of the secondary's pages. Result: DigestsReceived."""


@dataclass(frozen=True, slots=True)
class CaptureDisks:
    """Stage the guest's disk writes as a part. Result: Staged, WriteLogOverflow or StageFailed."""

    arena: int
    epoch: int
    part: int
    start_resync: bool = False  # start a disk resync first; no part is in flight
    max_copy: int = field(default=0, compare=False)  # bytes that the resync may copy for the next part; 0: any


@dataclass(frozen=True, slots=True)
class CaptureDiskEpoch:
    """End the epoch without suspending the guest: close the output buffer's epoch, and then stage the disk writes.
    Result: DiskEpochStaged, WriteLogOverflow or StageFailed.
    """

    arena: int
    epoch: int
    part: int
    _: KW_ONLY
    buffering: bool = False  # output is already buffered
    trial: bool = False  # do not start to buffer output


@dataclass(frozen=True, slots=True)
class Precopy:
    """Stage dirty pages and disk writes without ending the epoch. Result: Staged, WriteLogOverflow or StageFailed."""

    arena: int
    epoch: int
    part: int
    max_pages: int | None = None  # approximate limit of the pages to send; None: as many as fit
    oversized: bool = False  # the guest is protected, and stays suspended until this epoch is captured
    _: KW_ONLY
    max_scan: int | None = None  # approximate limit of the pages to examine, including those that need no transfer
    skip_log: bool = False  # neither read nor clean the dirty log


@dataclass(frozen=True, slots=True)
class SuspendGuest:
    """Throttle the guest. It stays suspended until ResumeGuest, a Checkpoint that fails, or the end of this process.
    Result: GuestSuspended, SuspendDelayed or StageFailed.
    """

    timeout_ns: int | None = None  # as in Checkpoint


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Suspend the guest, stage the epoch's final part, and resume the guest. Result: Staged, ArenaOverflow,
    WriteLogOverflow, SuspendDelayed or StageFailed.
    """

    arena: int
    epoch: int
    part: int
    _: KW_ONLY
    buffering: bool = False  # output is already buffered
    timeout_ns: int | None = None  # a limit on the suspend, in addition to --suspend-timeout
    last: bool = False  # this is the last checkpoint of a switchover
    throttled: bool = False  # SuspendGuest has already suspended the guest
    keep_log: bool = False  # do not clean the dirty log, so that its pages stay writable
    hot: int = 0  # pages that the last checkpoint has left in the dirty log

    @property
    def keep_suspended(self) -> bool:
        """Whether the guest stays suspended after Staged."""
        return self.last or self.throttled


@dataclass(frozen=True, slots=True)
class SendPart:
    """Send a part. Result: Sent, SendFailed, or directly Acked."""

    arena: int
    epoch: int
    part: int
    final: bool  # the part ends its epoch
    ranges: tuple[tuple[int, int], ...] | None = None  # [first, last] sequence numbers; None: all frames
    _: KW_ONLY
    stripped: bool = False  # send only the disk writes
    trial: bool = False  # as in CaptureDiskEpoch


@dataclass(frozen=True, slots=True)
class AbortSend:
    """Stop sending a part: skip its remaining data, and send only its end marker. The event Sent still follows."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class QueryMissing:
    """Ask the secondary which frames of a part are missing. Result: Acked, FramesMissing or Deferred."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class RetainDirty:
    """Free the arena of an acked pre-copy part. Keep its dirty bits until the epoch is acked: if the epoch is
    discarded, the pages must be sent again. Its disk writes are not kept, because a new session resyncs the disks.
    """

    arena: int


@dataclass(frozen=True, slots=True)
class ClearDirty:
    """Free the arena of an acked epoch's final part, and clear the dirty bits of all parts of that epoch."""

    arena: int
    epoch: int


@dataclass(frozen=True, slots=True)
class DiscardInFlight:
    """Stop sending, discard all parts in flight, and mark their pages as pending again."""


@dataclass(frozen=True, slots=True)
class ReleaseOutput:
    """Release buffered output up to the end of one epoch."""

    closed: int  # the output buffer's number for that epoch


@dataclass(frozen=True, slots=True)
class UnplugOutput:
    """Release all buffered output, and stop buffering."""

    reason: Problem


@dataclass(frozen=True, slots=True)
class ProbeGuest:
    """Check whether the guest is still alive, immediately before a step that cannot be undone. Result: GuestProbed."""


@dataclass(frozen=True, slots=True)
class SendInvalidate:
    """Ask the secondary to invalidate its replica. Result: InvalidatedReceived."""

    reason: Problem


@dataclass(frozen=True, slots=True)
class SendEnd:
    """Report the guest's end, so that the secondary invalidates its replica. Result: InvalidatedReceived."""

    reason: EndReason
    disks: bool = False  # the secondary has all of the guest's disk writes


@dataclass(frozen=True, slots=True)
class FenceSecondary:
    """Power off the secondary's host. Result: PeerFenced or FenceFailed."""


@dataclass(frozen=True, slots=True)
class PauseGuest:
    """Pause the guest on this host permanently, because it runs on the secondary."""


@dataclass(frozen=True, slots=True)
class SendSwitchoverRequest:
    """Ask the secondary whether it could start the guest now. Result: SwitchoverAnswered."""


@dataclass(frozen=True, slots=True)
class ResumeGuest:
    """Resume a guest that a throttle, or the last checkpoint of a switchover, has left suspended. Idempotent."""


@dataclass(frozen=True, slots=True)
class StoreHandover:
    """Store the handover (ha/handovers.py), then pause the guest, so that it stays stopped without this engine.
    Result: HandoverStored or HandoverNotStored.
    """

    epoch: int
    fault: Fault | None = None  # the cause of a yield


@dataclass(frozen=True, slots=True)
class SendHandover:
    """Ask the secondary to start the guest. Result: HandoverPending, HandoverCompleted or HandoverDeclined."""

    epoch: int
    fault: Fault | None = None  # the cause of a yield, or a later fault of this host's storage
    position: int | None = None  # as in HandoverStored, if the secondary has only the disks and is to boot the guest


@dataclass(frozen=True, slots=True)
class UnpauseGuest:
    """Let a guest that was handed over run here again. Its output stays buffered."""


@dataclass(frozen=True, slots=True)
class ClearHandover:
    """Remove the stored handover."""


@dataclass(frozen=True, slots=True)
class SwitchoverFailed:
    """Log that the guest stays on this host, and count it in the metrics."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class Warn:
    """Log a warning."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class Alarm:
    """Log an error, and count it in the metrics."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class Exit:
    """Stop the engine."""

    status: ExitStatus
    unanswered: SendInvalidate | SendEnd | None = None  # an unconfirmed final message, which the supervisor repeats


# The instructions that only send a control message (translation.py).
Request = QueryMissing | SendInvalidate | SendEnd | SendSwitchoverRequest | SendHandover | SendMemoryRequest
Instruction = (
    Request
    | SendHello
    | NewSession
    | StartFullSync
    | StartDiskSync
    | StartMemorySync
    | EndMemorySync
    | FetchDigests
    | CaptureDiskEpoch
    | CaptureDisks
    | Precopy
    | SuspendGuest
    | Checkpoint
    | SendPart
    | AbortSend
    | RetainDirty
    | ClearDirty
    | DiscardInFlight
    | ReleaseOutput
    | UnplugOutput
    | ProbeGuest
    | FenceSecondary
    | PauseGuest
    | ResumeGuest
    | StoreHandover
    | UnpauseGuest
    | ClearHandover
    | SwitchoverFailed
    | Warn
    | Alarm
    | Exit
)
