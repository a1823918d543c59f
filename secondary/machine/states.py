"""The data of the secondary's state machine, and the read-only queries on it. machine.py has the transitions."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.daemon.states import SecondaryState
from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.machine import problems
from checkpointd.secondary.machine.peer_state import OldGuestStatus, PeerState
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.secondary.machine.events import Instruction, Relinquish, SecondaryEvent

# ns; retry interval after a failure to fence, store the term or start the guest. The guest is down meanwhile, but
# shorter intervals would overload a failing toolstack.
RETRY_NS = 1_000_000_000
# ns; retry interval for an interrupted failover. It is longer, because an operator has to fix the cause.
RESUME_RETRY_NS = 10_000_000_000


# States in which this host has started the guest, whether or not it still runs.
PROMOTED = (SecondaryState.ACTIVE, SecondaryState.ENDED)
# States in which epochs are replicated and no failover is in progress.
REPLICATING = (SecondaryState.SYNCING, SecondaryState.STANDBY)


class FailoverStep(Enum):
    NONE = auto()
    PROBING = auto()  # a ProbePeer is in progress
    FENCE_PENDING = auto()  # fence once every acked epoch is committed and no later term is being stored
    FENCING = auto()  # a FencePeer, RequireOverride or StoreClaim is in progress, even if the guest has ended since
    AWAITING_OVERRIDE = auto()  # the old guest is stopped, but the replica has a defect and needs `failover --force`
    FENCED = auto()  # the old guest is stopped; the new term is not stored yet
    TERM_STORED = auto()  # the new term is on stable storage; the guest is being started
    RESUMED = auto()  # an earlier process stored the term; its failover is being completed


class EpochAcceptance(Enum):
    """Whether the session's epochs are accepted."""

    ACCEPTED = auto()
    SUSPENDED = auto()  # not until the engine sends HELLO again
    NEEDS_RESYNC = auto()  # never: a new session has to start with a full sync


@dataclass(frozen=True, slots=True)
class FailoverPolicy:
    # How long to wait for a new engine while the host is up and the guest is stalled. Also how far a guest may run
    # ahead of the replica before a failover needs an operator.
    engine_restart_ns: int
    late_fence_ns: int  # for how long a fence that has failed may still take effect


@dataclass(slots=True)
class SessionState:
    """The current session and its epochs. The previous session's replica is kept until this one commits an epoch."""

    number: int | None = None  # None: no session has started in this process
    first_epoch: int = 0  # higher than the epochs of all earlier engines
    epochs: EpochAcceptance = EpochAcceptance.SUSPENDED
    resync_reason: Problem | None = None  # set with NEEDS_RESYNC
    acked: int = 0  # the session's last acked epoch; 0: none
    pending: list[int] = field(default_factory=list)  # acked and not committed, including the previous session's
    committed: int | None = None  # the replica's epoch; None: there is no replica
    handover: int | None = None  # the epoch of the last accepted HANDOVER
    # Epochs that were pending when an invariant failed. Their commit is not awaited, but a failed audit still counts.
    abandoned: list[int] = field(default_factory=list)
    # Replies that wait until the disks of a new session are open, by type. None: replies are sent immediately.
    delayed_replies: dict[type[Instruction], Instruction] | None = None
    # The guest has shut down cleanly, and its last writes may not be on the volumes yet. INVALIDATED waits for them.
    disks_unflushed: bool = False
    # COLO. These apply to the secondary VM whose base is `committed`, and end with the next ack or with the replica.
    output_acked: bool = False  # output that only this VM has produced may have been released
    vm_lost: Problem | None = None  # in place of `output_acked`, once the VM has ended
    boots: bool = False  # the VM has ended, and a failover boots the guest from the VM's disks

    @property
    def replica_epoch(self) -> int | None:
        """The epoch that a failover would start. An acked epoch counts, because it is always committed first."""
        return self.pending[-1] if self.pending else self.committed

    @property
    def copy(self) -> str:
        """What a failover starts the guest from: see ReplicaStatus.copy_to_promote."""
        return "disks" if self.boots else "secondary-vm" if self.output_acked else "checkpoint"

    @property
    def needs_overlay(self) -> bool:
        """Whether a failover has to merge the secondary VM's disk overlay, and must not start the checkpoint."""
        return self.output_acked or self.boots

    @property
    def outdated(self) -> Problem | None:
        """Why no copy here reflects all released output: the secondary VM has ended, and has left no disks."""
        return None if self.boots else self.vm_lost

    def supersede_vm(self) -> None:
        """Record that no released output depends on the secondary VM any more."""
        self.output_acked, self.vm_lost, self.boots = False, None, False

    def clear_replica(self) -> None:
        self.committed = None
        self.supersede_vm()


@dataclass(slots=True)
class FailoverProgress:
    step: FailoverStep = FailoverStep.NONE
    attempt: int = 0  # number of the last probe or fence; results of earlier ones are ignored
    retry_ns: int = 0  # in FAILED: when to retry
    relinquish: Relinquish | None = None  # this promotion's attempt. After a failure, only the start is retried
    relinquish_unsynced: bool = False  # see RelinquishDone. Then only `relinquish` is retried
    fence_withheld: bool = False  # the engine restart has timed out, but the host is spared for its other guests
    override_reason: Problem | None = None  # why the current attempt needs `failover --force`
    # The machine's `defects` when the last attempt started. An operator's override covers only these.
    defects_at_attempt: tuple[Problem, ...] = ()
    last_failure: Problem | None = None  # suppresses repeated alarms; cleared by the next commit
    # The committed epoch at the last fence of this session that may have stopped the old guest, without proof. None:
    # there was no such fence, or the guest is known to have survived it.
    unproven_fence_epoch: int | None = None
    late_fence_until_ns: int | None = None  # until then, a failed fence may still stop the old host
    missing_since_ns: int | None = 0  # of the promoted guest on this host; None: the last poll found it; 0: none did

    @property
    def is_fenced(self) -> bool:
        """Whether the old guest is stopped and the new one does not run yet."""
        return self.step in (FailoverStep.AWAITING_OVERRIDE, FailoverStep.FENCED) or self.has_term

    @property
    def has_term(self) -> bool:
        """Whether the failover's term is stored and the guest does not run yet."""
        return self.step in (FailoverStep.TERM_STORED, FailoverStep.RESUMED)

    @property
    def may_have_fenced(self) -> bool:
        return self.unproven_fence_epoch is not None

    def enter(self, step: FailoverStep) -> None:
        self.step = step
        if step in (FailoverStep.PROBING, FailoverStep.FENCING, FailoverStep.AWAITING_OVERRIDE):
            self.attempt += 1

    def cancel(self) -> None:
        """Cancel a probe or a pending fence. A fence in progress ends only with its FenceDone."""
        if self.step in (FailoverStep.PROBING, FailoverStep.FENCE_PENDING):
            self.step = FailoverStep.NONE


@dataclass(slots=True)
class ExitProgress:
    """Progress of the daemon's shutdown for one guest."""

    next_request_ns: int = 0  # when to repeat the shutdown request; 0: none was sent
    logged: set[SecondaryState] = field(default_factory=set)  # states for which the delay has been logged
    primary_reconnected: bool = False  # a HELLO after the invalidation proves that INVALIDATED has arrived


class MachineState:
    """All that SecondaryMachine stores. Only SecondaryMachine changes it."""

    def __init__(self, policy: FailoverPolicy, record: Ownership) -> None:
        self.state = SecondaryState.WAITING
        self.reason: Problem | None = problems.NO_PRIMARY  # for the state; None in a healthy STANDBY
        self.term = record.term
        self.next_epoch = record.next_epoch  # the first unused epoch number
        self.session = SessionState()
        self.peer = PeerState(policy.engine_restart_ns)
        self.failover = FailoverProgress()
        self.exit = ExitProgress()
        self.muted = False  # in a cluster: no primary may get any message
        self.storing_term = False  # the later term of a HELLO is being stored
        self.deferred: list[SecondaryEvent] = []  # events that wait for the result of a fence or of storing a term
        self.suspect: Problem | None = None  # a violated invariant, because of which the replica may be corrupt

    @property
    def committed(self) -> int | None:
        return self.session.committed

    @property
    def pending(self) -> list[int]:
        return self.session.pending

    @property
    def accepts_epochs(self) -> bool:
        return self.session.epochs is EpochAcceptance.ACCEPTED

    @property
    def handover(self) -> bool:
        """Whether the primary has handed the guest over at the replica's epoch."""
        return self.session.handover is not None and self.session.handover == self.session.replica_epoch

    @property
    def defects(self) -> tuple[Problem, ...]:
        """Why the replica may be corrupt or older than released output, so that only an operator may promote it."""
        return tuple(each for each in (self.suspect, self.session.outdated) if each)

    @property
    def may_ack_output(self) -> bool:
        """Whether an output ack may be sent. It is a promise like an epoch's ack, so it stops wherever acks do, and as
        soon as a failover is considered.
        """
        healthy = self.state is SecondaryState.STANDBY and self.accepts_epochs and not self.suspect
        return healthy and not (self.muted or self.storing_term or self.handover or self.session.vm_lost)

    @property
    def promotes_vm(self) -> bool:
        """Whether the copy to promote is the secondary VM. See SessionState.copy."""
        return self.session.output_acked and self.state not in PROMOTED

    @property
    def is_promoting_vm(self) -> bool:
        """Whether the secondary VM's disk overlay may have been merged. From then on only the steps of the failover
        report the VM's end, because only they can tell whether the volumes still belong to the checkpoint.
        """
        return self.promotes_vm and (self.failover.is_fenced or self.muted)

    @property
    def failed_over(self) -> bool:
        """Whether this host owns the guest's term: the guest runs here, did, or will."""
        return self.state in PROMOTED or self.failover.has_term

    @property
    def is_idle(self) -> bool:
        """Whether there is neither a usable session nor a replica."""
        return self.state in (SecondaryState.WAITING, SecondaryState.INVALIDATED)

    @property
    def has_replica(self) -> bool:
        """Whether this host can still start the guest from a memory replica, or is receiving one."""
        receiving = self.state is SecondaryState.SYNCING and self.peer.reachable
        return receiving or (self.session.replica_epoch is not None and self.state not in PROMOTED)

    @property
    def evictable(self) -> bool:
        """Whether an operator may discard this copy: no primary uses it, and it is not being started."""
        in_use = self.state in REPLICATING and self.peer.reachable
        return not (in_use or self.storing_term or self.state is SecondaryState.PROMOTING)

    @property
    def awaits_fence(self) -> bool:
        """Whether the primary is unreachable, and the failover waits for a successful fence or an override."""
        unproven = not self.failover.is_fenced or self.failover.step is FailoverStep.AWAITING_OVERRIDE
        attempted = self.state in (SecondaryState.FENCING, SecondaryState.FAILED) and unproven
        return attempted and self.peer.unreachable_ns > 0 and self.committed is not None

    @property
    def can_force(self) -> bool:
        """Whether `failover --force` would start the guest here."""
        spared = self.peer.guest is OldGuestStatus.RUNNING or self.failover.fence_withheld
        unreachable = self.state is SecondaryState.ENGINE_LOST and self.peer.unreachable_ns > 0
        return self.awaits_fence or (unreachable and spared)

    @property
    def has_only_copy(self) -> bool:
        """Whether the replica may be the only copy: the old guest is unreachable or stopped, and none runs here. An
        interrupted failover does not count, because the next process finds it too.
        """
        only = self.state is SecondaryState.FENCING or self.failover.is_fenced or self.awaits_fence
        return only and self.failover.step is not FailoverStep.RESUMED

    @property
    def needs_invalidation(self) -> bool:
        """Whether the primary relies on the replica, so that this process must not exit before INVALIDATE arrives. A
        stale replica does not count, because it is never promoted automatically.
        """
        match self.state:
            case SecondaryState.SYNCING:
                return self.peer.unreachable_ns == 0 or self.session.replica_epoch is not None
            case SecondaryState.STANDBY | SecondaryState.PROBING:
                return True
            case SecondaryState.ENGINE_LOST:
                return not self.peer.ahead_ns
            case SecondaryState.FAILED if self.session.number is not None and self.committed is not None:
                # A message during the failed fence has restarted the peer timeout, but may have been the last one.
                return not (self.failover.is_fenced or self.awaits_fence or self.peer.ahead_ns)
        return False

    def may_need_fence(self, *, recent_contact: bool) -> bool:
        """Return whether the primary's host may still have to be fenced for this guest."""
        return self.committed is not None and (self.has_only_copy or (self.needs_invalidation and not recent_contact))

    def may_exit(self, *, timed_out: bool) -> bool:
        """Return whether this guest allows the process to exit. After a requested invalidation, the process stays until
        INVALIDATED is known to have arrived, or the primary has `timed_out`.
        """
        requested = self.state is SecondaryState.INVALIDATED and self.exit.next_request_ns > 0
        unconfirmed = requested and not (self.exit.primary_reconnected or timed_out)
        return not (unconfirmed or self.has_only_copy or self.needs_invalidation)

    @property
    def exit_delay(self) -> Problem | None:
        """Why this guest delays the exit of the process, or what it leaves to the next process."""
        if self.failover.step is FailoverStep.RESUMED:
            return problems.exit_leaves_failover(self.reason)
        if self.needs_invalidation:
            return problems.EXIT_AWAITS_PRIMARY
        if not self.has_only_copy:
            return None
        epoch = self.session.replica_epoch
        if self.state is SecondaryState.FENCING:
            return problems.exit_awaits_failover("the old guest is being fenced")
        if self.awaits_fence:
            return problems.exit_awaits_fence(epoch, self.reason)
        if self.state is SecondaryState.PROMOTING:
            return problems.exit_awaits_failover(f"the guest is being started from epoch {epoch}")
        return problems.exit_awaits_start(epoch, self.reason)
