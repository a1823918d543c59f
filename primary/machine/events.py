"""The events that the driver gives to the state machine of protection, and the instructions that it gets back.

An event tells what has happened, an instruction what to do. The *standby* is the secondary's side of one guest. A
*part* is what one arena holds: a live round, or the pause that ends an epoch.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from checkpointd.hypervisor.base import EndReason
    from checkpointd.primary.machine.peer_fencing import Standoff
    from checkpointd.primary.machine.scheduler import Early

# ---------------------------------------------------------------- events


class Event:
    """Something that has happened. The driver reports it to the state machine, which decides what to do."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Tick(Event):
    """Time has passed and nothing else has happened."""

    heard_ns: int = 0  # when the standby was last heard; 0: never
    sent: int = 0  # bytes that the standby has confirmed since the engine began
    waiting_ns: int = 0  # for how long the oldest packet that is held has waited; 0: none is held
    standoff: Standoff | None = None  # None: the standby's host is not to be switched off


@dataclass(frozen=True, slots=True)
class Welcomed(Event):
    """The standby has accepted the session, in answer to a hello."""

    # The standby's process is still the one that answered last, its memory intact. Another process is the standby after
    # a restart, and proves that the earlier one has exited: the standby's key lies in its state directory, which a lock
    # gives to one process at a time.
    same_standby: bool
    has_image: bool  # the standby has pages of this guest, so that it is worth asking for their digests
    has_replica: bool = True  # the standby has an epoch from which it could run the guest
    last_epoch: int = 0  # the highest epoch number that the standby has seen; the engine goes on above it


@dataclass(frozen=True, slots=True)
class Refused(Event):
    """The standby has refused the session."""

    code: str
    text: str
    term: int = 0  # the term that the standby knows


@dataclass(frozen=True, slots=True)
class KnownPages(Event):
    """The standby has said which pages it has, or has not answered in time: copying may begin."""


@dataclass(frozen=True, slots=True)
class Staged(Event):
    """A part lies in its arena: the answer to DiskRound, LiveRound or Pause."""

    arena: int
    pages: int  # entries of all kinds
    left: int = 0  # pages that are still dirty after a live round
    closed: int | None = None  # the number under which a pause closed the guest's output; None: it closed none
    pause_ns: int = 0  # how long the guest stood still
    gone: int = 0  # entries of pages that the guest has no longer
    writes: int = 0  # bytes of what the guest has written to its disks, and of what is copied of them
    to_copy: int = 0  # bytes of the disks that are still to be copied


@dataclass(frozen=True, slots=True)
class Overflow(Event):
    """A pause found more dirty pages than fit the arena. Nothing is staged, the guest runs, and every dirty bit is
    pending.
    """

    dirty: int


@dataclass(frozen=True, slots=True)
class StageFailed(Event):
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
class WritesLost(Event):
    """The guest has written to its disks faster than the standby took it. Only the regions that it wrote to are known:
    they have to be copied. The answer to DiskRound, LiveRound or Pause: nothing is staged, and every dirty bit is
    pending.
    """


@dataclass(frozen=True, slots=True)
class DisksDiffer(Event):
    """The standby's disks are not what they have to be. The next copy of the disks sends it what differs."""

    text: str
    again: bool  # some of it was sent again before, so something is broken


@dataclass(frozen=True, slots=True)
class CameToRest(Event):
    """The guest has stopped late, after its pause had given up waiting for that, and runs again."""


@dataclass(frozen=True, slots=True)
class EpochWanted(Event):
    """An epoch is wanted before the interval is over."""

    why: Early


@dataclass(frozen=True, slots=True)
class Shipped(Event):
    """The standby has confirmed the arrival of every frame that was sent of the part."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class ShipFailed(Event):
    """The part was not sent to its end, because the bulk connection broke or stood still."""

    epoch: int
    part: int
    why: str


@dataclass(frozen=True, slots=True)
class Acked(Event):
    """The standby has acked a part: it has all of it."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class Lacking(Event):
    """The standby says which frames of a part it lacks."""

    epoch: int
    part: int
    ranges: tuple[tuple[int, int], ...] | None  # [first, last] sequence numbers; None: all frames


@dataclass(frozen=True, slots=True)
class PutOff(Event):
    """The standby has no memory for a part now. It will take the part after those of other guests."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class ReplicaRejected(Event):
    """The standby's audit found a difference. It has retired its replica and wants a full copy."""

    reason: str


@dataclass(frozen=True, slots=True)
class ReplicaGivenUp(Event):
    """The standby has dropped its replica, because there was no room for a large copy beside it. It has no replica
    until that copy is whole.
    """


@dataclass(frozen=True, slots=True)
class Retired(Event):
    """The standby has dropped its replica and will never activate it: the answer to SayRetire or SayEnd."""


@dataclass(frozen=True, slots=True)
class RetireWanted(Event):
    """The standby was told to end, and asks whether it may drop its replica."""


@dataclass(frozen=True, slots=True)
class StandbyOff(Event):
    """The standby's host is off: an operator has seen it, or a command has switched it off (FenceStandby)."""

    later_term: int  # for the next engine: above any term that the standby can have taken
    heard_ns: int = 0  # when the standby was last heard; 0: never
    proof: str = "as its operator has confirmed"  # for people


@dataclass(frozen=True, slots=True)
class StandbyStays(Event):
    """The standby's host was not switched off: the answer to FenceStandby."""

    why: str  # for people; "": the standby was heard again, and nothing was done


@dataclass(frozen=True, slots=True)
class StandbyGone(Event):
    """Tells whether the standby's process has exited: the answer to ProveStandbyGone."""

    proved: bool  # the standby's process has exited, and cannot run the guest
    detail: str


@dataclass(frozen=True, slots=True)
class GuestEnded(Event):
    """The guest has ended. The driver repeats this at each turn of its loop."""

    reason: EndReason


@dataclass(frozen=True, slots=True)
class Unprotectable(Event):
    """The guest lives and can be protected no longer, for example because a device was attached to it."""

    why: str


@dataclass(frozen=True, slots=True)
class StopAsked(Event):
    """An operator ends protection: SIGTERM or SIGINT."""


# ---------------------------------------------------------------- instructions


class Instruction:
    """Something that the state machine wants done. The driver (primary/service.py) does it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class SayHello(Instruction):
    """Say hello in the present session; answered by Welcomed or Refused."""

    resume: bool  # the standby has accepted this session before


@dataclass(frozen=True, slots=True)
class NewSession(Instruction):
    """Begin a new session, and say hello in it; answered by Welcomed or Refused."""


@dataclass(frozen=True, slots=True)
class BeginAnew(Instruction):
    """Make every page pending, for a full copy, because no earlier dirty log is trusted. Always follows Abandon."""

    bare: bool = False  # the standby has no page at all, so it need not be told which pages the guest lacks


@dataclass(frozen=True, slots=True)
class FetchKnown(Instruction):
    """Ask the standby for the digests of the pages that it has; answered by KnownPages."""


@dataclass(frozen=True, slots=True)
class DiskRound(Instruction):
    """Make a part of what the guest has written to its disks; answered by Staged, WritesLost or StageFailed."""

    arena: int
    epoch: int
    part: int
    copy: bool = False  # first begin to copy all that the standby lacks of the disks; no part is in flight
    # The user's rate for a copy does not count, because the guest's output is held and its users wait until all is
    # copied. After --hold-limit the standby drops its replica, the output opens, and the rate counts again.
    hurry: bool = False


@dataclass(frozen=True, slots=True)
class LiveRound(Instruction):
    """Copy dirty pages into the arena while the guest runs, with what it has written to its disks; answered by Staged,
    WritesLost or StageFailed.
    """

    arena: int
    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class Pause(Instruction):
    """Stop the guest and take an epoch; answered by Staged, Overflow, WritesLost or StageFailed."""

    arena: int
    epoch: int
    part: int
    close_output: bool  # close the guest's output. False: the buffer cannot tell one more closed epoch apart
    held: bool = False  # the guest's output is held already


@dataclass(frozen=True, slots=True)
class Ship(Instruction):
    """Send a part; answered by Shipped or ShipFailed."""

    arena: int
    epoch: int
    part: int
    final: bool  # the part ends its epoch
    ranges: tuple[tuple[int, int], ...] | None = None  # [first, last] sequence numbers; None: all frames


@dataclass(frozen=True, slots=True)
class BreakOff(Instruction):
    """Send no more frames of a part that is being shipped, except its end. Shipped still follows."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class AskMissing(Instruction):
    """Ask the standby which frames of a part it lacks; answered by Acked, Lacking or PutOff."""

    epoch: int
    part: int


@dataclass(frozen=True, slots=True)
class KeepDirt(Instruction):
    """Free the arena from which a live part was sent, because the standby has the part. Remember the part's pages until
    the whole epoch is acked: if the epoch is given up, they have to be sent again. (Its writes to disks have not: after
    that a new session copies the disks.)
    """

    arena: int


@dataclass(frozen=True, slots=True)
class Settle(Instruction):
    """Free the arena of an epoch's last part, and drop the dirty bits of all its parts, because the epoch is acked."""

    arena: int
    epoch: int


@dataclass(frozen=True, slots=True)
class Abandon(Instruction):
    """Stop shipping, drop all parts in flight, and make all their pages pending again."""


@dataclass(frozen=True, slots=True)
class Release(Instruction):
    """Let the guest's output out, up to the end of one epoch."""

    closed: int  # number that the output buffer gave the epoch when a pause ended it


@dataclass(frozen=True, slots=True)
class OpenOutput(Instruction):
    """Let all output of the guest out, now and from now on."""

    why: str


@dataclass(frozen=True, slots=True)
class SayRetire(Instruction):
    """Tell the standby to drop its replica; answered by Retired."""

    reason: str
    keep_pages: bool = False  # a full copy follows, which need not send the pages that the standby has


@dataclass(frozen=True, slots=True)
class SayEnd(Instruction):
    """Tell the standby that the guest has ended, so that it drops its replica; answered by Retired."""

    reason: EndReason
    disks: bool = False  # the standby has all that the guest has written to its disks


@dataclass(frozen=True, slots=True)
class ProveStandbyGone(Instruction):
    """Check whether the standby's process has exited; answered by StandbyGone."""


@dataclass(frozen=True, slots=True)
class FenceStandby(Instruction):
    """Have the standby's host switched off; answered by StandbyOff or StandbyStays."""


@dataclass(frozen=True, slots=True)
class PauseGuest(Instruction):
    """Stop the guest for good on this host, because the secondary runs it."""


@dataclass(frozen=True, slots=True)
class Alarm(Instruction):
    """Log an error for the operator, and count it in the metrics."""

    text: str


@dataclass(frozen=True, slots=True)
class Finish(Instruction):
    """End the engine."""

    exit_code: int
    text: str
    unanswered: SayRetire | SayEnd | None = None  # a last word without an answer; the guest's guard goes on saying it
    later_term: int | None = None  # another engine is to protect the guest anew, in this term
