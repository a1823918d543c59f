"""The data of the secondary's state machine, and the read-only queries on it. machine.py has the transitions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.daemon.states import CLAIMS, SecondaryState
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.arbiter import Claim, FailoverPolicy, Standby
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.standby.problems import OVERRIDE_EXPIRED
from checkpointd.ha.standby.record_writes import RecordWrite, StoreClaim
from checkpointd.ha.takeover import Start
from checkpointd.secondary.machine import problems
from checkpointd.secondary.machine.peer_state import PeerState
from checkpointd.secondary.machine.takeover import TakeoverTimers
from checkpointd.secondary.machine.up_to_date import UpToDateFlag
from checkpointd.util.fitness import NO_EVIDENCE, Fault
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import MemoryReport

if TYPE_CHECKING:
    from checkpointd.secondary.machine.events import HelloReceived, Instruction, SecondaryEvent, SendAck

# ns; retry interval for an interrupted failover. It exceeds RETRY_NS, because an operator has to fix the cause.
RESUME_RETRY_NS = 10_000_000_000


# States in which this host has started the guest, whether or not it still runs.
PROMOTED = (SecondaryState.ACTIVE, SecondaryState.ENDED)
# States in which epochs are replicated and no failover is in progress.
REPLICATING = (SecondaryState.SYNCING, SecondaryState.STANDBY)
# States in which this host owns the guest's term, and has not started the guest yet.
STARTING = (SecondaryState.PROMOTING, SecondaryState.FAILED)
# States in which the guest is either protected or not expected to be.
READY_STATES = (SecondaryState.WAITING, SecondaryState.STANDBY, *PROMOTED, SecondaryState.INVALIDATED)


class EpochAcceptance(Enum):
    """Whether the session's epochs are accepted."""

    ACCEPTED = auto()
    SUSPENDED = auto()  # not until the engine sends HELLO again
    NEEDS_RESYNC = auto()  # never: a new session has to start with a full sync


@dataclass(slots=True)
class SessionState:
    """The current session and its epochs. The previous session's replica is kept until this one commits an epoch.

    An epoch counts as acked once its Commit is issued. The ack may leave later, as if the network had delayed it.
    """

    number: int | None = None  # None: no session has started in this process
    first_epoch: int = 0  # higher than the epochs of all earlier engines
    epochs: EpochAcceptance = EpochAcceptance.SUSPENDED
    resync_reason: Problem | None = None  # set with NEEDS_RESYNC
    acked: int = 0  # the session's last acked epoch; 0: none
    pending: list[int] = field(default_factory=list)  # acked and not committed, including the previous session's
    committed: int | None = None  # the replica's epoch; None: there is no replica
    unsent_ack: SendAck | None = None  # of `acked`; it waits for the journal, or for the up-to-date flag
    handover: int | None = None  # the epoch of an accepted HANDOVER; ends with the session or the replica
    handover_fault: Fault | None = None  # as in that HANDOVER
    # Before the first session: the last HELLO that was refused with `disks-kept`, and the position in its HANDOVER.
    refused: HelloReceived | None = None
    position: int | None = None
    declined: int | None = None  # the session of the last other HANDOVER, whose HELLO may still arrive
    # Epochs that were pending when an invariant failed. Their commit is not awaited, but a failed audit still counts.
    abandoned: list[int] = field(default_factory=list)
    # Replies that wait until the disks of a new session are open, by type. None: replies are sent immediately.
    delayed_replies: dict[type[Instruction], Instruction] | None = None
    _: KW_ONLY
    awaits_journal: bool = False  # EpochDurable has not arrived for `unsent_ack`
    lossless: bool = False  # as in the session's HELLO
    mirrors: bool = False  # the same
    has_memory: bool = True  # `replica_epoch` is a sound checkpoint; otherwise a failover boots the guest
    is_trial: bool = False  # `acked` is a trial epoch, which is committed, but is no replica
    # The replica's memory in a session with disk epochs:
    attempt: int = 0  # as in the last MEMORY_REQUEST
    report: MemoryReport | None = None  # on that attempt; None: the memory is being created
    is_freed: bool = False  # since that request
    postponed: bool = False  # as in the last BeginSession
    # The guest's domain has ended, and all of its writes have arrived. The disks stay up to date until its next boot.
    has_last_writes: bool = False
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
    def dropped_epoch(self) -> int | None:
        """The last acked epoch (0: none) if this host has no replica, otherwise None. HEARTBEAT_ACK reports it."""
        return self.acked if self.replica_epoch is None else None

    @property
    def copy(self) -> str:
        """What a failover would start the guest from: "checkpoint", "secondary-vm", or the "disks"."""
        return "disks" if self.boots or not self.has_memory else "secondary-vm" if self.output_acked else "checkpoint"

    @property
    def needs_overlay(self) -> bool:
        """Whether a failover has to merge the secondary VM's disk overlay, and must not start the checkpoint."""
        return self.output_acked or self.boots

    @property
    def outdated(self) -> Problem | None:
        """Why the checkpoint is older than released output: the secondary VM has ended, and has left no disks to boot
        from. None if that has not happened.
        """
        return None if self.boots else self.vm_lost

    def supersede_vm(self) -> None:
        """Record that a failover no longer needs the secondary VM or its disks, as after the ack of a later epoch."""
        self.output_acked, self.vm_lost, self.boots = False, None, False

    def clear_replica(self) -> None:
        self.committed = self.handover = self.unsent_ack = self.refused = self.position = None
        self.supersede_vm()


@dataclass(slots=True)
class ExitProgress:
    """Progress of the daemon's shutdown for one guest."""

    next_request_ns: int = 0  # when to repeat the shutdown request; 0: none was sent
    deadline_ns: int = 0  # when a standby of a cluster stops waiting for INVALIDATE; 0: no exit was requested
    is_late: bool = False  # that time has passed
    logged: set[tuple[SecondaryState, str]] = field(default_factory=set)  # the state and hint of each logged delay
    primary_reconnected: bool = False  # a HELLO after the invalidation proves that INVALIDATED has arrived


class MachineState:
    """The data of one guest's SecondaryMachine, with read-only queries. Only SecondaryMachine changes it."""

    def __init__(self, policy: FailoverPolicy, record: Ownership) -> None:
        self.state = SecondaryState.WAITING
        self.reason: Problem | None = problems.NO_PRIMARY  # for the state; None in a healthy STANDBY
        self.term = record.term
        self.next_epoch = record.next_epoch  # the first unused epoch number
        self.session = SessionState()
        self.peer = PeerState()
        self.fitness = self.peer_fitness = NO_EVIDENCE  # as in the last FitnessChanged
        self.exit = ExitProgress()
        self.record = record  # the last ownership record that was stored or applied
        self.arbiter = arbiter_of(record)(policy)
        self.up_to_date = UpToDateFlag(is_set=record.up_to_date)
        self.held = False  # from the arbiter's Hold until its Resume or Claim
        self.claim: Claim | None = None  # in `claiming` and `claimed`
        self.override: tuple[Problem, ...] | None = None  # the defects that `failover --force` has accepted
        self.writing: RecordWrite | None = None  # in progress; there is one at a time
        self.failure: Problem | None = None  # the last failure of a step between the claim and the guest's start
        self.retry_ns: int | None = None  # when to retry that step; None: it is not delayed
        self.takeover = TakeoverTimers()
        self.deferred: list[SecondaryEvent] = []  # events that wait for the end of `peer-lost`, a hold or a write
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
        """Whether the primary has handed the guest over: at the replica's epoch, or for a boot from the disks."""
        session = self.session
        is_at_replica = session.handover is not None and session.handover == session.replica_epoch
        return is_at_replica or session.position is not None

    @property
    def yielded_for(self) -> Fault | None:
        """The fault because of which the primary has handed the guest over."""
        return self.session.handover_fault if self.handover else None

    @property
    def defects(self) -> tuple[Problem, ...]:
        """Why the replica may be corrupt or older than released output, so that only an operator may promote it."""
        return tuple(each for each in (self.suspect, self.session.outdated) if each)

    @property
    def defect(self) -> Problem | None:
        """Why only an operator may promote the replica, with advice: it may be corrupt, it is outdated, or the
        `failover --force` that began the claim is no longer in effect. None if none of these applies.
        """
        if self.suspect:
            return problems.replica_suspect(self.session.replica_epoch, self.suspect)
        if lost := self.session.outdated:
            return problems.checkpoint_outdated(lost)
        return OVERRIDE_EXPIRED if self.claim and self.claim.forced and self.override is None else None

    @property
    def overridden(self) -> bool:
        """Whether `failover --force` is in effect, and has accepted exactly the replica's present defects."""
        return self.override is not None and self.override == self.defects

    @property
    def settled(self) -> bool:
        return not self.pending and self.writing is None and self.retry_ns is None

    @property
    def report(self) -> Standby:
        """A summary of this state machine's replica and of its contact with the primary, as input for the arbiter."""
        peer = self.peer
        return Standby(
            state=self.state,
            record=self.record,
            epoch=self.session.replica_epoch,
            settled=self.settled,
            handed_over=self.handover,
            defect=self.defect,
            overridden=self.overridden,
            lossless=self.session.lossless,
            unreachable_ns=peer.unreachable_ns,
            last_contact_ns=peer.last_contact_ns,
            engine_reported_lost=peer.engine_reported_lost,
            host_reported_lost=peer.host_reported_lost,
        )

    @property
    def muted(self) -> bool:
        """Whether the arbiter forbids all messages to a primary, as it does in a cluster after a claim."""
        return self.arbiter.mutes(self.record)

    @property
    def may_promote(self) -> bool:
        """Whether this host may still start the guest: it has a memory replica, or has begun to take the guest over."""
        return self.has_replica or self.state in (SecondaryState.CLAIMING, SecondaryState.PROMOTING)

    @property
    def has_claimed(self) -> bool:
        """Whether a claim has begun, and the guest does not run here yet."""
        return self.state in CLAIMS or self.state in STARTING

    @property
    def is_past_claim(self) -> bool:
        """Whether a claim has begun, whether or not the guest has started since."""
        return self.has_claimed or self.state in PROMOTED

    @property
    def in_attempt(self) -> bool:
        """Whether a job is syncing the volumes and storing the claim, or is starting the guest."""
        return self.state is SecondaryState.PROMOTING or isinstance(self.writing, StoreClaim)

    def start_progress(self, *, loses_memory: bool) -> Start:
        """Return whether the takeover has failed, or waits for a job that hangs or depends on failed storage.
        `loses_memory`: the replica is the only copy of the guest's memory, so a slow job gets more time.
        """
        if self.fitness.storage.failed and (self.in_attempt or self.pending):
            return Start.BLOCKED
        if self.in_attempt:
            return Start.BLOCKED if self.takeover.is_attempt_overdue(loses_memory=loses_memory) else Start.PENDING
        return Start.FAILED if self.failure else Start.PENDING

    @property
    def may_relinquish(self) -> bool:
        """Whether this secondary decides on a relinquish, as in a pair, and nothing forbids it to begin one now."""
        is_writing = self.writing is not None and not isinstance(self.writing, StoreClaim)
        is_busy = self.held or is_writing or self.state is SecondaryState.CLAIMED
        is_due = self.takeover.now_ns >= self.takeover.next_cancel_ns
        return is_due and not (self.arbiter.needs_agent or self.suspect or is_busy)

    @property
    def has_relinquished(self) -> bool:
        """Whether this process has returned the guest without running it, and has had no session since."""
        return self.state is SecondaryState.INVALIDATED and (self.reason and self.reason.code) == "relinquished"

    @property
    def resumes_failover(self) -> bool:
        """Whether this process has to complete an earlier one's failover, and so start the guest without a replica."""
        return self.state in STARTING and self.committed is None and not self.handover

    @property
    def may_ack_output(self) -> bool:
        """Whether an output ack may be sent. It is as binding as an epoch's ack, so it needs a sound replica in
        `standby` that accepts epochs, with no handover, lost secondary VM or write of the record in progress.
        """
        healthy = self.state is SecondaryState.STANDBY and self.accepts_epochs and not self.suspect
        return healthy and self.session.has_memory and not (self.writing or self.handover or self.session.vm_lost)

    @property
    def promotes_vm(self) -> bool:
        """Whether a failover would promote the secondary VM instead of the last checkpoint."""
        return self.session.output_acked and self.state not in PROMOTED

    @property
    def is_promoting_vm(self) -> bool:
        """Whether a claim has begun with the secondary VM as the copy to promote, so that its disk overlay may have
        been merged. From then on only the steps of the failover report the VM's end, because only they can determine
        whether the volumes still belong to the checkpoint.
        """
        return self.promotes_vm and self.has_claimed

    @property
    def failed_over(self) -> bool:
        """Whether the guest has failed over to this host: it runs here, has run here, or is being started."""
        return self.state in PROMOTED or self.state in STARTING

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
    def is_opening(self) -> bool:
        """Whether a new session's volumes are still being checked and opened, so the session may yet be refused."""
        return self.session.delayed_replies is not None

    @property
    def evictable(self) -> bool:
        """Whether an operator may discard this copy: no primary uses it, and it is not being started. The retries of a
        refused primary do not count, because `discard` is the remedy for that refusal.
        """
        accepted = not self.is_opening or self.session.replica_epoch is not None
        in_use = self.state in REPLICATING and self.peer.reachable and accepted
        return not (in_use or self.writing or self.state is SecondaryState.PROMOTING)

    @property
    def can_force(self) -> bool:
        """Whether `failover --force` would start the guest here."""
        return self.committed is not None and self.arbiter.accepts_override(self.report)

    @property
    def has_only_copy(self) -> bool:
        """Whether the replica may be the only copy: the old guest is unreachable or stopped, and none runs here. An
        interrupted failover does not count, because the next process finds it too. Disks that were handed over count
        until their claim or boot fails, because the next process would not boot them.
        """
        if self.session.position is not None:
            return self.has_claimed and self.failure is None
        lost = self.state is SecondaryState.PEER_LOST and (self.held or self.can_force)
        return (lost or self.has_claimed) and self.session.replica_epoch is not None

    @property
    def needs_invalidation(self) -> bool:
        """Whether the primary relies on the replica, so that this process must not exit before INVALIDATE arrives."""
        if self.exit.is_late and self.arbiter.boots_from_disks:
            return False  # the owner keeps the better copy, and the guest can boot from it after a restart
        match self.state:
            case SecondaryState.SYNCING:
                return self.peer.unreachable_ns == 0 or self.session.replica_epoch is not None
            case SecondaryState.STANDBY:
                return True
            case SecondaryState.ENGINE_LOST | SecondaryState.PEER_LOST:
                # A message during a hold has restarted the peer timeout, but may have been the last one.
                return not self.has_only_copy and self.arbiter.awaits_primary(self.report)
        return False

    def not_ready(self, stall: Problem | None, host_problem: Callable[[], Problem | None]) -> Problem | None:
        """Return why a guest that should be protected could not fail over now, or None. `stall` describes hung storage
        on this host. `host_problem` returns what else would prevent the promotion of a sound replica.
        """
        abandoned = self.peer.unreachable_ns and self.committed is None
        if abandoned and self.state in (SecondaryState.SYNCING, SecondaryState.INVALIDATED):
            return None
        if stall:
            return stall
        if self.state not in READY_STATES or self.session.resync_reason:
            return self.reason or self.session.resync_reason
        if self.state is not SecondaryState.STANDBY:
            return None
        return self.session.vm_lost or host_problem()

    def may_need_fence(self, *, recent_contact: bool) -> bool:
        """Return whether the primary's host may still have to be fenced for this guest: its arbiter uses a fence, an
        epoch is committed, and the replica may be the only copy or is relied on by a primary without `recent_contact`.
        """
        at_risk = self.has_only_copy or (self.needs_invalidation and not recent_contact)
        return self.arbiter.needs_fence and self.committed is not None and at_risk

    def may_exit(self, *, timed_out: bool) -> bool:
        """Return whether this guest allows the daemon to exit: no failover or primary needs its replica. If the daemon
        has requested an invalidation, the primary must also have received the confirmation, or have `timed_out`.
        """
        requested = self.state is SecondaryState.INVALIDATED and self.exit.next_request_ns > 0
        unconfirmed = requested and not (self.exit.primary_reconnected or timed_out)
        return not (unconfirmed or self.has_only_copy or self.needs_invalidation)

    @property
    def exit_delay(self) -> Problem | None:
        """Why this guest delays the exit of the process, or what it leaves to the next process."""
        if self.resumes_failover:
            return problems.exit_leaves_failover(self.reason)
        if self.needs_invalidation:
            return problems.EXIT_AWAITS_PRIMARY
        if not self.has_only_copy:
            return None
        epoch = self.session.replica_epoch or self.session.handover
        if self.held:
            return problems.exit_awaits_failover("the old guest is being fenced")
        if self.can_force:
            return problems.exit_awaits_arbiter(epoch, self.reason)
        if self.failure is None:
            return problems.exit_awaits_failover(f"the guest is being started from epoch {epoch}")
        return problems.exit_awaits_start(epoch, self.reason)
