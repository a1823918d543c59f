"""The events that the driver gives to the state machine of protection, and the instructions that it gets back.

An event tells what has happened, an instruction what to do. The *standby* is the secondary's side of one guest. A
*part* is what one arena holds: a live round, or the pause that ends an epoch.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import EndReason
    from checkpointd.primary.machine.peer_fencing import FenceSchedule
    from checkpointd.primary.machine.scheduler import Trigger

# ---------------------------------------------------------------- events


class PrimaryEvent:
    """Something that has happened. The driver reports it to the state machine, which decides what to do."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Tick(PrimaryEvent):
    """Time has passed and nothing else has happened."""

    last_contact_ns: int = 0  # when the standby was last heard; 0: never
    sent: int = 0  # bytes that the standby has confirmed since the engine began
    waiting_ns: int = 0  # for how long the oldest packet that is held has waited; 0: none is held
    standoff: FenceSchedule | None = None  # None: the standby's host is not to be switched off


@dataclass(frozen=True, slots=True)
class HelloAcked(PrimaryEvent):
    """The standby has accepted the session, in answer to a hello."""

    # The standby's process is still the one that answered last, its memory intact. Another process is the standby after
    # a restart, and proves that the earlier one has exited: the standby's key lies in its state directory, which a lock
    # gives to one process at a time.
    same_process: bool
    has_image: bool  # the standby has pages of this guest, so that it is worth asking for their digests
    has_replica: bool = True  # the standby has an epoch from which it could run the guest
    last_epoch: int = 0  # the highest epoch number that the standby has seen; the engine goes on above it


@dataclass(frozen=True, slots=True)
class Refused(PrimaryEvent):
    """The standby has refused the session."""

    code: str
    text: str
    term: int = 0  # the term that the standby knows


@dataclass(frozen=True, slots=True)
class DigestsReceived(PrimaryEvent):
    """The standby has said which pages it has, or has not answered in time: copying may begin."""


@dataclass(frozen=True, slots=True)
class Staged(PrimaryEvent):
    """A part lies in its arena: the answer to CaptureDisks, Precopy or Pause."""

    arena: int
    pages: int  # entries of all kinds
    left: int = 0  # pages that are still dirty after a live round
    closed: int | None = None  # the number under which a pause closed the guest's output; None: it closed none
    pause_ns: int = 0  # how long the guest stood still
    gone: int = 0  # entries of pages that the guest has no longer
    writes: int = 0  # bytes of what the guest has written to its disks, and of what is copied of them
    to_copy: int = 0  # bytes of the disks that are still to be copied


@dataclass(frozen=True, slots=True)
class ArenaOverflow(PrimaryEvent):
    """A pause found more dirty pages than fit the arena. Nothing is staged, the guest runs, and every dirty bit is
    pending.
    """

    dirty: int


@dataclass(frozen=True, slots=True)
class StageFailed(PrimaryEvent):
    """A round or a pause failed in a call of the hypervisor. Nothing is staged, the guest runs, and every dirty bit is
    pending.
    """

    where: str
    pause_ns: int = 0  # how long the guest stood still for nothing
    trying_ns: int = 0  # the guest has been trying to suspend for so long, and still is; 0: it is not trying
    shut: bool = False  # one output was closed before another one failed, and holds what the guest sends
    # The guest did not stop, and packets of it were held. If only this pause had held them, they have left since.
    waits: bool = False


@dataclass(frozen=True, slots=True)
class WriteLogOverflow(PrimaryEvent):
    """The guest has written to its disks faster than the standby took it. Only the regions that it wrote to are known:
    they have to be copied. The answer to CaptureDisks, Precopy or Pause: nothing is staged, and every dirty bit is
    pending.
    """


@dataclass(frozen=True, slots=True)
class DisksDiffer(PrimaryEvent):
    """The standby's disks are not what they have to be. The next copy of the disks sends it what differs."""

    text: str
    again: bool  # some of it was sent again before, so something is broken


@dataclass(frozen=True, slots=True)
class LateSuspend(PrimaryEvent):
    """The guest has stopped late, after its pause had given up waiting for that, and runs again."""


@dataclass(frozen=True, slots=True)
class CheckpointRequested(PrimaryEvent):
    """An epoch is wanted before the interval is over."""

    why: Trigger


@dataclass(frozen=True, slots=True)
class Sent(PrimaryEvent):
    """The standby has confirmed the arrival of every frame that was sent of the part."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class SendFailed(PrimaryEvent):
    """The part was not sent to its end, because the bulk connection broke or stood still."""

    epoch: int
    part: int
    why: str


@dataclass(frozen=True, slots=True)
class Acked(PrimaryEvent):
    """The standby has acked a part: it has all of it."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class FramesMissing(PrimaryEvent):
    """The standby says which frames of a part it lacks."""

    epoch: int
    part: int
    ranges: tuple[tuple[int, int], ...] | None  # [first, last] sequence numbers; None: all frames


@dataclass(frozen=True, slots=True)
class Deferred(PrimaryEvent):
    """The standby has no memory for a part now. It will take the part after those of other guests."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class ReplicaRejected(PrimaryEvent):
    """The standby's audit found a difference. It has retired its replica and wants a full copy."""

    reason: str


@dataclass(frozen=True, slots=True)
class ReplicaDropped(PrimaryEvent):
    """The standby has dropped its replica, because there was no room for a large copy beside it. It has no replica
    until that copy is whole.
    """


@dataclass(frozen=True, slots=True)
class Invalidated(PrimaryEvent):
    """The standby has dropped its replica and will never activate it: the answer to SendInvalidate or SendEnd."""


@dataclass(frozen=True, slots=True)
class PeerShutdownRequested(PrimaryEvent):
    """The standby was told to end, and asks whether it may drop its replica."""


@dataclass(frozen=True, slots=True)
class PeerFenced(PrimaryEvent):
    """The standby's host is off: an operator has seen it, or a command has switched it off (FenceSecondary)."""

    later_term: int  # for the next engine: above any term that the standby can have taken
    last_contact_ns: int = 0  # when the standby was last heard; 0: never
    proof: str = "as its operator has confirmed"  # for people


@dataclass(frozen=True, slots=True)
class FenceFailed(PrimaryEvent):
    """The standby's host was not switched off: the answer to FenceSecondary."""

    why: str  # for people; "": the standby was heard again, and nothing was done


@dataclass(frozen=True, slots=True)
class PeerExitChecked(PrimaryEvent):
    """Tells whether the standby's process has exited: the answer to CheckPeerExit."""

    proved: bool  # the standby's process has exited, and cannot run the guest
    detail: str


@dataclass(frozen=True, slots=True)
class GuestEnded(PrimaryEvent):
    """The guest has ended. The driver repeats this at each turn of its loop."""

    reason: EndReason


@dataclass(frozen=True, slots=True)
class Unprotectable(PrimaryEvent):
    """The guest lives and can be protected no longer, for example because a device was attached to it."""

    why: str


@dataclass(frozen=True, slots=True)
class StopRequested(PrimaryEvent):
    """An operator ends protection: SIGTERM or SIGINT."""


# ---------------------------------------------------------------- instructions


class Instruction:
    """Something that the state machine wants done. The driver (primary/service.py) does it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class SendHello(Instruction):
    """Say hello in the present session; answered by Welcomed or Refused."""

    resume: bool  # the standby has accepted this session before


@dataclass(frozen=True, slots=True)
class NewSession(Instruction):
    """Begin a new session, and say hello in it; answered by Welcomed or Refused."""


@dataclass(frozen=True, slots=True)
class StartFullSync(Instruction):
    """Make every page pending, for a full copy, because no earlier dirty log is trusted. Always follows Abandon."""

    bare: bool = False  # the standby has no page at all, so it need not be told which pages the guest lacks


@dataclass(frozen=True, slots=True)
class FetchDigests(Instruction):
    """Ask the standby for the digests of the pages that it has; answered by DigestsReceived."""


@dataclass(frozen=True, slots=True)
class CaptureDisks(Instruction):
    """Make a part of what the guest has written to its disks; answered by Staged, WriteLogOverflow or StageFailed."""

    arena: int
    epoch: int
    part: int
    copy: bool = False  # first begin to copy all that the standby lacks of the disks; no part is in flight
    # The user's rate for a copy does not count, because the guest's output is held and its users wait until all is
    # copied. After --max-output-delay the standby drops its replica, the output opens, and the rate counts again.
    hurry: bool = False


@dataclass(frozen=True, slots=True)
class Precopy(Instruction):
    """Copy dirty pages into the arena while the guest runs, with what it has written to its disks; answered by Staged,
    WriteLogOverflow or StageFailed.
    """

    arena: int
    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class Checkpoint(Instruction):
    """Stop the guest and take an epoch; answered by Staged, Overflow, WriteLogOverflow or StageFailed."""

    arena: int
    epoch: int
    part: int
    close_output: bool  # close the guest's output. False: the buffer cannot tell one more closed epoch apart
    held: bool = False  # the guest's output is held already


@dataclass(frozen=True, slots=True)
class SendPart(Instruction):
    """Send a part; answered by Shipped or SendFailed."""

    arena: int
    epoch: int
    part: int
    final: bool  # the part ends its epoch
    ranges: tuple[tuple[int, int], ...] | None = None  # [first, last] sequence numbers; None: all frames


@dataclass(frozen=True, slots=True)
class AbortSend(Instruction):
    """Send no more frames of a part that is being shipped, except its end. Shipped still follows."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class QueryMissing(Instruction):
    """Ask the standby which frames of a part it lacks; answered by Acked, Lacking or Deferred."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class RetainDirty(Instruction):
    """Free the arena from which a live part was sent, because the standby has the part. Remember the part's pages until
    the whole epoch is acked: if the epoch is given up, they have to be sent again. (Its writes to disks have not: after
    that a new session copies the disks.)
    """

    arena: int


@dataclass(frozen=True, slots=True)
class ClearDirty(Instruction):
    """Free the arena of an epoch's last part, and drop the dirty bits of all its parts, because the epoch is acked."""

    arena: int
    epoch: int


@dataclass(frozen=True, slots=True)
class DiscardInFlight(Instruction):
    """Stop shipping, drop all parts in flight, and make all their pages pending again."""


@dataclass(frozen=True, slots=True)
class ReleaseOutput(Instruction):
    """Let the guest's output out, up to the end of one epoch."""

    closed: int  # number that the output buffer gave the epoch when a pause ended it


@dataclass(frozen=True, slots=True)
class UnplugOutput(Instruction):
    """Let all output of the guest out, now and from now on."""

    why: str


@dataclass(frozen=True, slots=True)
class SendInvalidate(Instruction):
    """Tell the standby to drop its replica; answered by Retired."""

    reason: str
    keep_pages: bool = False  # a full copy follows, which need not send the pages that the standby has


@dataclass(frozen=True, slots=True)
class SendEnd(Instruction):
    """Tell the standby that the guest has ended, so that it drops its replica; answered by Retired."""

    reason: EndReason
    disks: bool = False  # the standby has all that the guest has written to its disks


@dataclass(frozen=True, slots=True)
class CheckPeerExit(Instruction):
    """Check whether the standby's process has exited; answered by PeerExitChecked."""


@dataclass(frozen=True, slots=True)
class FenceSecondary(Instruction):
    """Have the standby's host switched off; answered by PeerFenced or FenceFailed."""


@dataclass(frozen=True, slots=True)
class PauseGuest(Instruction):
    """Stop the guest for good on this host, because the secondary runs it."""


@dataclass(frozen=True, slots=True)
class Alarm(Instruction):
    """Log an error for the operator, and count it in the metrics."""

    text: str


@dataclass(frozen=True, slots=True)
class Exit(Instruction):
    """End the engine."""

    exit_code: int
    text: str
    unanswered: SendInvalidate | SendEnd | None = (
        None  # a last word without an answer; the guest's guard goes on saying it
    )
    later_term: int | None = None  # another engine is to protect the guest anew, in this term
