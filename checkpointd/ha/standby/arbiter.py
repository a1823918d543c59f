"""The interface between the secondary's state machine and the arbiter that decides its failover. Pure.

                    events, each with a Standby
    state machine ──────────────────────────────► arbiter     pair.py: the proof is a fence or a handover
                  ◄──────────────────────────────             cluster.py: the agent's compare-and-swap
                    Hold, Resume, Claim, the next record

A hold is reversible, and a claim is final. Times are in nanoseconds of the driver's monotonic clock.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from fractions import Fraction
from typing import NamedTuple, Protocol

from checkpointd.daemon.states import SecondaryState
from checkpointd.ha.fencing.base import FenceResult, HostProbe
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.record_writes import AdoptRecord
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import HandoverReply

# ns; retry interval after a failure to fence, write the record or start the guest. The guest is down meanwhile, but
# shorter intervals would overload a failing toolstack.
RETRY_NS = 1_000_000_000
# An override expires unless it is stored by then. No server boots faster, so the owner is still off.
OVERRIDE_TIMEOUT_NS = 20_000_000_000


@dataclass(frozen=True, slots=True)
class FailoverPolicy:
    # How long to wait for a new engine while the host is up and the guest is stalled. Also how far a guest may run
    # ahead of the replica before a failover needs an operator.
    engine_restart_ns: int
    late_fence_ns: int  # for how long a fence that has failed may still take effect


class Sender(NamedTuple):
    """The identity and term of an engine that has sent HELLO, or of a start gate that has sent START_REQUEST."""

    arbiter: ArbiterKind
    key: str  # of its host, authenticated
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Standby:
    """The state of one guest's secondary, which the state machine passes to its arbiter with each event."""

    state: SecondaryState
    record: Ownership  # the last one that the machine has stored or obeyed
    epoch: int | None  # the last acked one; None: there is no replica
    settled: bool  # every acked epoch is committed and audited, and no write of the record is in progress or delayed
    handed_over: bool  # the primary has paused the guest at `epoch`
    defect: Problem | None  # why only an operator may promote the replica
    overridden: bool  # an operator has run `failover --force` since the primary's last message and the last defect
    lossless: bool  # as in the last session's HELLO
    # As in the secondary's PeerState.
    unreachable_ns: int
    last_contact_ns: int
    engine_reported_lost: bool
    host_reported_lost: bool


# ---------------------------------------------------------------- events from the driver


@dataclass(frozen=True, slots=True)
class Tick:
    """A timer event, on which the arbiter checks its timeouts. It is sent several times a second."""

    now_ns: int
    unreachable_ns: int  # time since the primary's last message; 0 within the peer timeout
    neighbours_ns: int | None = None  # the last message of another guest's engine on that host; None: all timed out


@dataclass(frozen=True, slots=True)
class ProbeDone:
    attempt: int
    view: HostProbe
    now_ns: int
    # The age of the latest message of another guest's engine on that host, as a share of that engine's peer timeout.
    neighbour_age: Fraction | None = None


@dataclass(frozen=True, slots=True)
class FenceDone:
    attempt: int
    result: FenceResult
    now_ns: int
    cancelled: bool = False  # nothing was done, because CancelFence came first


@dataclass(frozen=True, slots=True)
class RecordLoaded:
    """An event with the guest's ownership record, which another process may have changed.

    The driver reads the record before it handles a HELLO or an operator's command.
    """

    record: Ownership = field(repr=False)


@dataclass(frozen=True, slots=True)
class ClaimRequested:
    """The agent orders a claim: it has quorum, and is ready to replace the record of `term` in etcd."""

    term: int


@dataclass(frozen=True, slots=True)
class PeerRebooted:
    """The primary's host has rebooted since the session began, which has ended the session's domain."""


DriverEvent = Tick | ProbeDone | FenceDone | RecordLoaded | ClaimRequested | PeerRebooted

# ---------------------------------------------------------------- events from the state machine


@dataclass(frozen=True, slots=True)
class SessionStarted:
    """A new engine has started a session. Any existing replica is from an earlier engine."""


@dataclass(frozen=True, slots=True)
class EpochCommitted:
    epoch: int
    of_session: bool  # otherwise an earlier engine has sent it


@dataclass(frozen=True, slots=True)
class EngineAlive:
    """An engine has sent a message. The state machine returns to `standby`, unless a Hold is in effect."""

    sent_replica: bool  # the committed epoch is from this engine


@dataclass(frozen=True, slots=True)
class EngineLost:
    """The primary's supervisor has reported that the session's engine is lost.

    `Standby.engine_reported_lost` is set if this is a repeated report.
    """

    reason: Problem
    running: bool  # the guest runs; otherwise it is stalled
    now_ns: int
    output_open: bool = False  # the guest may be replying to clients


@dataclass(frozen=True, slots=True)
class ContactDuringHold:
    new_engine: bool  # a new HELLO from the primary's host; otherwise a message of the session


@dataclass(frozen=True, slots=True)
class ReplicaDropped:
    evicted: bool = False  # by an operator, who thereby abandons the failover


@dataclass(frozen=True, slots=True)
class ReplicaSuspect:
    """An event: an internal error has left the secondary in `peer-lost`, with a replica that may be corrupt."""

    fence_begun: bool = False  # by the machine that this one replaces, with an unknown result


ArbiterEvent = (
    DriverEvent
    | SessionStarted
    | EpochCommitted
    | EngineAlive
    | EngineLost
    | ContactDuringHold
    | ReplicaDropped
    | ReplicaSuspect
)

# ---------------------------------------------------------------- commands to the state machine


@dataclass(frozen=True, slots=True)
class AwaitEngine:
    """Enter `engine-lost`: the primary's host is up, so a new engine may start."""

    reason: Problem


@dataclass(frozen=True, slots=True)
class DeclareLost:
    """Enter `peer-lost`, in which epochs are not acknowledged. A message from the primary ends that state."""

    reason: Problem


@dataclass(frozen=True, slots=True)
class Hold:
    """Make the secondary stay in `peer-lost` until Resume or Claim, and defer each reply that would let the guest
    continue on the primary's host.
    """


@dataclass(frozen=True, slots=True)
class Resume:
    """End the Hold, and reply to the primary's requests that it has deferred."""


@dataclass(frozen=True, slots=True)
class Claim:
    """Make the secondary stop acknowledging for good in this term, commit, sync its disks, and store its claim."""

    reason: Problem
    proof: str = ""  # that the old guest has stopped; "": the claim may still lose
    _: KW_ONLY
    complete: bool = True  # the replica is not stale
    forced: bool = False  # the proof is an override, and expires with it


@dataclass(frozen=True, slots=True)
class ExpireOverride:
    """Cancel a `failover --force` that has not been stored in the ownership record in time. A claim in progress
    remains.
    """


@dataclass(frozen=True, slots=True)
class Obey:
    """Make the secondary act on a record that another process has stored: in a new term, it starts the guest if its
    claim has won, and otherwise drops the replica.
    """

    record: Ownership


# ---------------------------------------------------------------- commands that the machine passes on to its driver


@dataclass(frozen=True, slots=True)
class ProbePeer:
    """Check whether the primary's host and engine are alive, without changing anything there. Result: ProbeDone."""

    attempt: int


@dataclass(frozen=True, slots=True)
class FencePeer:
    """Store the failover record, and then fence the guest on the primary's host. The driver replies with FenceDone."""

    attempt: int


@dataclass(frozen=True, slots=True)
class CancelFence:
    """Cancel the current fence: do not start it, or kill its program.

    A killed fence fails, but may still take effect.
    """


@dataclass(frozen=True, slots=True)
class ClearFailoverRecord:
    """Remove the failover record, because the failover is complete or abandoned."""


@dataclass(frozen=True, slots=True)
class Alarm:
    problem: Problem
    with_trace: bool = False  # also log the last events


DriverCommand = ProbePeer | FencePeer | CancelFence | ClearFailoverRecord | Alarm
Command = AwaitEngine | DeclareLost | Hold | Resume | Claim | ExpireOverride | Obey | AdoptRecord | DriverCommand


class StandbyArbiter(Protocol):
    """Decides when one guest's secondary fences, claims and promotes.

    The static methods need only the guest's ownership record, so they can be called while it has no state machine.
    """

    needs_fence: bool  # the driver creates a fence for each session, and tests it periodically
    needs_agent: bool  # a failover needs this host's agent, so the replica is ready only while that polls
    boots_from_disks: bool  # without a replica of the memory, if Ownership.up_to_date is set

    def __init__(self, policy: FailoverPolicy) -> None: ...

    def handle(self, event: ArbiterEvent, standby: Standby) -> list[Command]:
        """Return the commands with which the secondary must react to `event`, such as to probe, fence or claim."""

    def advance(self, standby: Standby) -> list[Command]:
        """Return the commands for a failover's next step, if one is due. Call this after each event."""

    def accepts_override(self, standby: Standby) -> bool:
        """Return whether `failover --force` would promote the replica."""

    def awaits_primary(self, standby: Standby) -> bool:
        """Return whether a secondary that has lost its primary must delay its own exit, until that primary invalidates
        the replica or the failover has ended.
        """

    def mutes(self, record: Ownership) -> bool:
        """Return whether the secondary must send no message at all to any primary of the guest."""

    def may_have_stopped_guest(self) -> bool:
        """Return whether a fence of this arbiter, rather than an operator, may have destroyed the primary's guest."""

    def may_yet_stop_guest(self, standby: Standby) -> bool:
        """Return whether a fence that has failed may still take effect, and stop the primary's guest."""

    @staticmethod
    def refusal(record: Ownership, sender: Sender) -> Problem | None:
        """Return why the engine `sender` can never have a session, as the reason for REFUSED; None: it may have one."""

    @staticmethod
    def admits(record: Ownership, sender: Sender, *, guest_here: bool = False) -> bool:
        """Return whether to answer a HELLO from `sender`. `guest_here`: this host has another domain of the guest."""

    @staticmethod
    def admits_learner(record: Ownership, sender: Sender, generations: tuple[str, ...]) -> bool:
        """Return whether this host may receive the guest's disks as a learner. `generations`: of the sender's copy."""

    @staticmethod
    def handover_reply(record: Ownership, term: int, *, guest_here: bool | None) -> HandoverReply | None:
        """Return the reply to a primary that hands the guest over in `term`, at an epoch of which this host has no
        replica, as when HANDOVER is repeated after the guest has started here. None: send no reply.

        `guest_here`: whether the guest runs on this host; None: unknown. A replica's paused domain does not count.
        """

    @staticmethod
    def may_boot(record: Ownership) -> bool:
        """Return whether the secondary boots the guest from its disks if the promotion finds its memory lost."""


class OverrideTimer:
    """Times a pending `failover --force`, which expires unless its result is stored within OVERRIDE_TIMEOUT_NS.

    Otherwise it could take effect after a repair of this host's storage, when the owner runs the guest again.
    """

    def __init__(self) -> None:
        self._expires_ns: int | None = None

    def has_expired(self, now_ns: int) -> bool:
        """Return whether OVERRIDE_TIMEOUT_NS have passed since the first call, or the first one after reset()."""
        self._expires_ns = self._expires_ns or now_ns + OVERRIDE_TIMEOUT_NS
        return now_ns >= self._expires_ns

    def reset(self) -> None:
        self._expires_ns = None
