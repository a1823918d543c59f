"""The secondary's state machine for one guest: when to ack, commit and fail over. Pure: no I/O and no clock.

    waiting ─► syncing ─► standby ─► probing ─► fencing ─► promoting ─► active ◄─► ended
                  ▲          ▲ ▲        │ ▲        │            │
                  │          │ └────────┤ │        ▼            ▼
           invalidated ◄─────┘    engine-lost   failed ◄────────┘

| from | to | when | in |
|---|---|---|---|
| waiting, invalidated, failover-interrupted | syncing | a session starts without a replica | _start_session |
| syncing | standby | the first epoch is committed | _on_commit_done |
| standby | syncing | a new copy does not fit beside the replica | _on_out_of_space |
| standby | probing | the peer timeout expires | _advance_failover |
| standby, probing, failed | engine-lost | the supervisor reports the engine lost | _on_engine_lost |
| probing | engine-lost | the probe finds the host up without the engine | _on_probe_done |
| failed | engine-lost | other guests' engines on the host are reachable | _spare_host |
| engine-lost | probing | no new engine starts in time, or the host is lost too | _advance_failover, _on_probe_done |
| probing, engine-lost, failed | standby | the primary is reachable again | _on_primary_returned |
| probing, failed | fencing | every acked epoch is committed | _fence |
| fencing | promoting | the old guest is proven to be stopped | _on_fence_done |
| standby, probing, engine-lost, failed | promoting | the primary has handed the guest over | _accept_handover |
| fencing, promoting | failed | fencing, storing the term or starting the guest fails | _fail |
| failed | promoting | a step after the fence is retried | _promote |
| failed | invalidated | the guest was handed over, has never run here, and is returned | _relinquish |
| promoting | active | the guest has started | _on_guest_started |
| active | ended, and back | the guest disappears from this host, or reappears | _on_guest_polled |
| any before promoting | invalidated | the replica is corrupt, or protection or the guest has ended | _invalidate |
| any but promoting, active | invalidated | an operator discards the copy, or boots its disks | _on_eviction |
| active, ended, failed | waiting | the guest runs elsewhere in a later term | _adopt_term |

After an interrupted failover, the next process starts in `promoting` if the term was stored, and otherwise in
`failover-interrupted`. invariants.py lists what each state may hold.
"""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction

from checkpointd.daemon.states import SecondaryState
from checkpointd.ha.failover_log import interrupted
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord, Ownership
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine import handshake, invariants, problems
from checkpointd.secondary.machine.peer_state import CompetingEngine, EngineStatus, OldGuestStatus
from checkpointd.secondary.machine.states import (
    PROMOTED,
    REPLICATING,
    RESUME_RETRY_NS,
    RETRY_NS,
    EpochAcceptance,
    FailoverPolicy,
    FailoverStep,
    MachineState,
)
from checkpointd.util import failpoints
from checkpointd.util.problem import Problem, ProblemCode

# ns; a promoted guest counts as ended after it has been missing for this long. During a reboot, xl destroys the domain
# and waits for 2 s before it creates the new one.
GONE_NS = 5_000_000_000
# Exceeds the epochs that can be staged before a fence and arrive after it (CHECKPOINT_BUFFERS). One more proves that
# the guest has survived.
MAX_STAGED_EPOCHS = 16
# ns; the shutdown request is repeated at this interval, because it may be lost with its connection.
SHUTDOWN_REQUEST_NS = 500_000_000
# When a host is lost, its engines' last heartbeats are at most a third of the peer timeout apart. So when one engine
# times out, only a neighbour's heartbeat within this share of the timeout proves that the host is up.
NEIGHBOUR_PROOF_AGE = Fraction(2, 3)


class SecondaryMachine(MachineState):
    """handle() takes an event and returns instructions. The driver executes them in order and reports their results as
    events. An event of an obsolete session, attempt or epoch changes nothing.

    Invariants enforced here (see docs/design/invariants.md):

    1. *An ack is a promise.* SendAck is issued only for a complete, verified part with memory reserved for its commit.
       No guest is started before every acked epoch is committed. *So is an output ack* (COLO): from SendOutputAck until
       the next ack, the secondary VM is promoted in place of its base. If it ends, the guest boots from the VM's disks.
       Without disks, promoting the base needs an override.
    2. *Complete epochs.* Only an epoch that this process has committed is promoted. (The restorer completes an
       interrupted failover only if the failover record proves that the Xen domain has the last acked epoch.)
    4. *One running guest.* Each failover step is issued only after the previous one has succeeded. During a fence, a
       returning primary gets no reply. If the fence succeeds, that primary is permanently refused with "active". If it
       fails, the session continues.
    9. *Only a timeout* starts a failover. While the supervisor is reachable, a lost engine is awaited: indefinitely if
       the guest keeps running. Once the guest has run beyond --engine-restart-timeout, the replica is stale and needs
       an operator's override, until the next engine's first epoch is committed.

    A replica is never promoted after INVALIDATE or END was accepted, an audit failed, or a later term was adopted.
    """

    def __init__(self, policy: FailoverPolicy, record: Ownership, unfinished: FailoverRecord | None = None) -> None:
        """Start from the stored `record`. `unfinished`: a failover that an earlier process did not complete."""
        super().__init__(policy, record)
        self._late_fence_ns = policy.late_fence_ns
        self._out: list[ev.Instruction] = []  # of the current event
        self._recovering = False  # the first tick has to report an interrupted failover
        if unfinished is not None and unfinished.is_of(record):
            self._recovering = True
            self.failover.enter(FailoverStep.RESUMED)
            reason = problems.resuming_failover(unfinished.epoch, unfinished.term, unfinished.phase)
            self._enter(SecondaryState.PROMOTING, reason)
        elif unfinished is not None and unfinished.is_ahead_of(record):
            self._recovering = True
            self._enter(SecondaryState.FAILOVER_INTERRUPTED, interrupted(unfinished))
        elif record.promoted:
            self._enter(SecondaryState.ACTIVE, problems.promoted_earlier(record.term))

    def inherit(self, failed: MachineState, record: Ownership, cause: Problem) -> None:
        """Take over the replica of a machine that an internal error has stopped (see recovery.is_replica_current()).
        Call this before the first event. Only a failover that the record shows as decided continues by itself.
        """
        old = failed.session
        self.session = replace(old, committed=old.replica_epoch, pending=[], abandoned=[], delayed_replies=None)
        self._suspend_epochs()
        self.term, self.next_epoch = max(self.term, failed.term), max(self.next_epoch, failed.next_epoch)
        self.peer, self.suspect = failed.peer, failed.suspect
        if self.failover.has_term:
            self.failover.enter(FailoverStep.TERM_STORED)
            self._enter(SecondaryState.PROMOTING, cause)
        else:
            self._inherit_before_term(record, cause)

    def _inherit_before_term(self, record: Ownership, cause: Problem) -> None:
        begun = record.failover if record.failover and record.failover.epoch == self.committed else None
        if begun and begun.is_ahead_of(record) and begun.phase is not FailoverPhase.FENCING:
            self.failover.enter(FailoverStep.FENCED)
            self._enter(SecondaryState.PROMOTING, cause)
        else:
            self.suspect, self.failover.unproven_fence_epoch = cause, begun.epoch if begun else None
            self._enter(SecondaryState.FAILED, problems.replica_suspect(self.committed, cause))

    def handle(self, event: ev.SecondaryEvent) -> list[ev.Instruction]:
        self._out = []
        self._dispatch(event)
        if not self.suspect and (violation := invariants.violation(self)):
            assert not failpoints.strict(), violation
            self._on_violation(violation)
        return self._out

    def _dispatch(self, event: ev.SecondaryEvent) -> None:
        """Handle a new or deferred event."""
        if isinstance(event, ev.SessionEvent) and event.session != self.session.number:
            return
        match event:
            case ev.HelloReceived():
                self._on_hello(event)
            case ev.SessionOpened():
                replies, self.session.delayed_replies = self.session.delayed_replies or {}, None
                self._emit(*replies.values())
            case ev.MessageReceived(session):
                self._on_message(session)
            case ev.QueryReceived():
                self._request_resync()
            case ev.PartComplete():
                self._on_part_complete(event)
            case ev.OutputMatched(_, base, output_epoch, count):
                if self.may_ack_output and base == self.committed and not self.pending:
                    self.session.output_acked = True
                    self._emit(ev.SendOutputAck(base, output_epoch, count))
            case ev.SecondaryVmEnded(text, has_disks) if self.promotes_vm:
                self.session.boots = has_disks
                self._on_vm_lost(problems.secondary_vm_lost(self.committed, text, boots=has_disks))
            case ev.EpochAborted():
                self.deferred = [each for each in self.deferred if not isinstance(each, ev.PartComplete)]
            case ev.CommitDone():
                self._on_commit_done(event)
            case ev.CommitFailed(epoch, error) if self._awaits_commit(epoch, failed=True):
                self._reject_replica(problems.commit_failed(epoch, error))
            case ev.ReplicaDamaged(problem) if self.state in REPLICATING:
                self._reject_replica(problem)
            case ev.ReplicaDamaged(problem):  # what remains may be the only copy of the guest
                self._emit(ev.Alarm(problem))
            case ev.DisksUnusable():
                self._on_disks_unusable(event)
            case ev.ContextRejected():
                self._on_context_rejected(event)
            case ev.StorageStalled():
                self._on_storage_stalled(event)
            case ev.OutOfSpace(_, error):
                self._on_out_of_space(error)
            case ev.ProtocolFault(_, error) if self.accepts_epochs:
                self._suspend_epochs()
                self._emit(ev.SuspendSession(), ev.Alarm(problems.session_suspended(error)))
            case ev.InvalidateReceived() | ev.EndReceived():
                self._on_session_end(event)
            case ev.HandoverReceived():
                self._on_handover(event)
            case ev.RelinquishDone() if self.state is SecondaryState.PROMOTING:
                self._on_relinquish_done(event)
            case ev.DisksFlushed():
                self._on_disks_flushed(event)
            case ev.Tick():
                self._on_tick(event)
            case ev.EngineLostReceived():
                self._on_engine_lost(event)
            case ev.ProbeDone():
                self._on_probe_done(event)
            case ev.FenceDone():
                self._on_fence_done(event)
            case ev.TermStored(term, Copy.STALE) if self.storing_term:
                self._adopt_term(term)
            case ev.TermStored(term):
                self._on_failover_term_stored(term)
            case ev.TermFailed(error) if self.storing_term:
                self._refuse_term(problems.term_not_stored(error))
            case ev.TermFailed(error, now_ns) if self.state is SecondaryState.PROMOTING:
                self._fail(problems.promotion_failed("storing the new term", error), now_ns)
            case ev.StartFailed(error, now_ns, memory_lost) if self.state is SecondaryState.PROMOTING:
                if memory_lost:  # only the volumes remain, as after the death of this process
                    self.session.clear_replica()
                    self.failover.enter(FailoverStep.RESUMED)
                self._fail(memory_lost or problems.promotion_failed("starting the guest", error), now_ns)
            case ev.GuestStarted(domid, booted) if self.state is SecondaryState.PROMOTING:
                self.session.boots = booted
                self._on_guest_started(domid)
            case ev.GuestPolled() if self.state in PROMOTED:
                self._on_guest_polled(event)
            case ev.EvictionRequested(why) if self.evictable:
                self._on_eviction(problems.evicted(why))
            case ev.ExitRequested():
                self._on_exit_requested(event)
            case ev.HelloDuringExit():
                self.exit.primary_reconnected = True

    # ------------------------------------------------------------ primitives

    def _emit(self, *instructions: ev.Instruction) -> None:
        self._out += instructions

    def _reply(self, reply: ev.SendHelloAck | ev.SendResyncRequest) -> None:
        """Send a reply, or delay it until the session's disks are open."""
        if self.session.delayed_replies is None:
            self._emit(reply)
        else:
            self.session.delayed_replies[type(reply)] = reply

    def _refuse(self, session: int, problem: Problem) -> None:
        self._emit(ev.SendRefused(session, problem.code, str(problem)))

    def _enter(self, state: SecondaryState, reason: Problem | None) -> None:
        """Change the state, and clear what has no meaning in the new one."""
        self.state, self.reason = state, reason
        if self.is_idle or state in (SecondaryState.SYNCING, SecondaryState.ACTIVE):
            self.suspect = None
        if state is not SecondaryState.ENGINE_LOST:
            self.peer.clear_detected_loss()

    def _defer(self, event: ev.SecondaryEvent) -> None:
        """Keep an event until a fence ends or a term is stored. Only the last of each type is kept, but all parts."""
        if not isinstance(event, ev.PartComplete):
            self.deferred = [each for each in self.deferred if type(each) is not type(event)]
        self.deferred.append(event)

    def _replay_deferred(self) -> None:
        events, self.deferred = self.deferred, []
        for event in events:
            self._dispatch(event)

    def _keep_only_deferred_hello(self) -> None:
        self.deferred = [each for each in self.deferred if isinstance(each, ev.HelloReceived)]

    # ------------------------------------------------------------ start of a session

    def _on_hello(self, hello: ev.HelloReceived) -> None:
        if hello.storage_stall and self.state is SecondaryState.INVALIDATED and hello.term == self.term:
            self._refuse(hello.session, Problem("storage", hello.storage_stall))  # a session would only block again
            return
        hello = replace(hello, storage_stall=None)  # outdated by the time that a deferred HELLO is handled
        if handshake.is_split_brain(self, hello):
            assert hello.split_brain is not None
            self._refuse(hello.session, hello.split_brain)
        elif self.failover.step is FailoverStep.FENCING or self.storing_term:
            self._defer(hello)
        elif handshake.is_obsolete(self, hello):
            pass
        elif handshake.is_competitor(self, hello):
            # The guest may have been restarted while a message of its old engine was still in flight. That is clear by
            # the time that the new engine repeats its HELLO.
            if hello.repeated and self.peer.competitor is CompetingEngine.REJECTED:
                self._refuse(hello.session, handshake.already_protected(hello))
            self.peer.competitor = CompetingEngine.HELLO_RECEIVED
        elif refusal := handshake.refusal(self, hello):
            self._refuse(hello.session, refusal)
        elif hello.term > self.term:
            # Store the term first: if this process dies, the next one must refuse engines of lower terms.
            self.storing_term = True
            self._defer(hello)
            self._emit(ev.StoreTerm(hello.term, Copy.STALE, self.next_epoch))
        elif hello.session == self.session.number:
            self._on_engine_alive()
            if self.session.epochs is EpochAcceptance.SUSPENDED and self.state in REPLICATING:
                self.session.epochs = EpochAcceptance.ACCEPTED
            self._reply(ev.SendHelloAck(hello.session, self.session.acked, self.session.replica_epoch))
            self._request_resync()
        else:
            self._start_session(hello)

    def _start_session(self, hello: ev.HelloReceived) -> None:
        session = self.session
        if session.replica_epoch is not None:
            self.peer.on_engine_replaced()
        self._on_primary_returned()
        self.peer.on_new_session()
        self.failover.unproven_fence_epoch = None
        session.number, session.first_epoch, session.acked = hello.session, hello.first_epoch, 0
        if (self.state is SecondaryState.STANDBY or self.pending) and not hello.same_guest:
            self._invalidate(problems.GUEST_RESTARTED)
        session.epochs, session.resync_reason = EpochAcceptance.ACCEPTED, None
        if hello.resume:  # its epochs are deltas to a replica that this process does not have
            self._require_resync(problems.UNKNOWN_SESSION)
        if self.state is not SecondaryState.STANDBY:
            self._enter(SecondaryState.SYNCING, problems.FULL_SYNC)
        self._emit(ev.BeginSession(hello.session, hello.request))
        session.delayed_replies = {} if hello.has_disks else None
        self._reply(ev.SendHelloAck(hello.session, session.acked, session.replica_epoch))

    def _adopt_term(self, term: int) -> None:
        """Adopt a later term that is now stored. The guest has run elsewhere, so the copy here is obsolete."""
        self.storing_term = False
        self.term = term
        self.session.first_epoch = 0
        if self.failed_over:
            self.session.clear_replica()  # it became the guest
            self.failover.enter(FailoverStep.NONE)
            self._enter(SecondaryState.WAITING, problems.superseded(term))
        elif self.session.number is not None and self.state is not SecondaryState.INVALIDATED:
            self._keep_only_deferred_hello()
            hellos = self.deferred
            self._invalidate(problems.superseded(term))
            self.deferred = hellos
        self._replay_deferred()

    def _refuse_term(self, problem: Problem) -> None:
        """Refuse the engine whose term could not be stored, and handle the other deferred events."""
        self.storing_term = False
        events, self.deferred = self.deferred, []
        for event in events:
            if isinstance(event, ev.HelloReceived):
                self._refuse(event.session, replace(problem, code="state"))
            else:
                self._dispatch(event)
        self._emit(ev.Alarm(problem))
        if self.failover.step is FailoverStep.FENCE_PENDING:
            self._fence()

    # ------------------------------------------------------------ epochs

    def _on_part_complete(self, part: ev.PartComplete) -> None:
        if not self.accepts_epochs:
            self._request_resync()
        elif (
            self.state in (SecondaryState.FENCING, SecondaryState.FAILED)
            or self.failover.step is FailoverStep.FENCE_PENDING
        ):
            self._defer(part)  # a stream of epochs must not postpone the fence indefinitely
        else:
            self._emit(ev.SendAck(part.epoch, part.part, part.final))
            if part.final:
                self.session.acked = part.epoch
                self.session.supersede_vm()  # this epoch covers all acknowledged output of the VM
                self.pending.append(part.epoch)
                self.next_epoch = max(self.next_epoch, part.epoch + 1)
                self._emit(ev.Commit(part.epoch))

    def _on_vm_lost(self, problem: Problem) -> None:
        self.session.output_acked, self.session.vm_lost = False, problem
        self._emit(ev.Alarm(problem))

    def _awaits_commit(self, epoch: int, *, failed: bool) -> bool:
        """Return whether the result of this commit still matters. `failed`: the commit or its audit failed."""
        return epoch in self.pending or (failed and epoch in self.session.abandoned and not self.failover.is_fenced)

    def _on_commit_done(self, event: ev.CommitDone) -> None:
        failover, epoch = self.failover, event.epoch
        if not self._awaits_commit(epoch, failed=bool(event.mismatches)):
            return
        if event.mismatches:
            self._reject_replica(problems.audit_failed(epoch, event.audited, event.mismatches))
            return
        self.pending.remove(epoch)
        self.session.committed = epoch
        if epoch >= self.session.first_epoch:
            self.peer.on_commit()
        failover.last_failure = None
        if failover.unproven_fence_epoch is not None and epoch > failover.unproven_fence_epoch + MAX_STAGED_EPOCHS:
            failover.unproven_fence_epoch = None
        self._emit(ev.SendCommitted(epoch, event.commit_ns, event.audited))
        if self.state is SecondaryState.SYNCING:
            self._enter(SecondaryState.STANDBY, None)
        if self.handover:
            self._accept_handover()
        elif failover.step is FailoverStep.FENCE_PENDING:
            self._fence()

    def _on_out_of_space(self, error: str) -> None:
        if self.state is SecondaryState.STANDBY and self.accepts_epochs:
            self.pending.clear()
            self.session.clear_replica()
            self.session.disks_unflushed = False
            reason = problems.out_of_space(error)
            self._enter(SecondaryState.SYNCING, reason)
            self._emit(ev.Alarm(reason), ev.DropReplica(keep_pages=True))

    def _suspend_epochs(self) -> None:
        if self.accepts_epochs:
            self.session.epochs = EpochAcceptance.SUSPENDED

    def _require_resync(self, reason: Problem) -> None:
        self.session.epochs, self.session.resync_reason = EpochAcceptance.NEEDS_RESYNC, reason

    def _request_resync(self) -> None:
        """Ask the primary for a new session with a full sync, if one is required."""
        if self.session.epochs is EpochAcceptance.NEEDS_RESYNC and self.session.resync_reason:
            self._reply(ev.SendResyncRequest(self.session.resync_reason.message))

    # ------------------------------------------------------------ invalidation

    def _invalidate(self, reason: Problem, *, keep_pages: bool = False, ended: EndReason | None = None) -> None:
        """Drop the replica, so that it is never promoted. For the options, see ev.DropReplica."""
        self._clear_failed_fence()
        self.failover.cancel()
        self._suspend_epochs()
        self.pending.clear()
        self.session.abandoned.clear()
        self.session.clear_replica()
        self.session.disks_unflushed = ended is not None
        self.deferred = []
        self._enter(SecondaryState.INVALIDATED, reason)
        self._emit(ev.DropReplica(keep_pages, ended))

    def _reject_replica(self, reason: Problem) -> None:
        """Invalidate a replica that may be corrupt, and request a resync."""
        self._invalidate(reason)
        self._require_resync(reason)
        self._emit(ev.Alarm(problems.resync_required(reason)))
        self._request_resync()

    def _on_disks_unusable(self, event: ev.DisksUnusable) -> None:
        code = "storage" if event.temporary else event.code
        # The code "storage" already implies that there is no replica.
        self._end_session(event.session, problems.disks_unusable(event.text), code, ack_hello=not event.temporary)

    def _on_context_rejected(self, event: ev.ContextRejected) -> None:
        unanswered = self.session.delayed_replies is not None  # the HELLO of a guest without disks has its reply
        self._end_session(event.session, problems.context_rejected(event.text), "hypervisor", ack_hello=unanswered)

    def _end_session(self, session: int, reason: Problem, code: ProblemCode, *, ack_hello: bool) -> None:
        """Refuse the session. `ack_hello`: first report that there is no replica, so that output is unblocked."""
        self.session.delayed_replies = None
        self._emit(ev.Alarm(reason))
        if self.state in REPLICATING:
            self._invalidate(reason)
            self._require_resync(reason)
            if ack_hello:
                self._reply(ev.SendHelloAck(session, 0, None))
            self._refuse(session, replace(reason, code=code))

    def _on_storage_stalled(self, event: ev.StorageStalled) -> None:
        """End a session that hung storage blocks, so that the guest's output does not wait for it."""
        if self.state is SecondaryState.SYNCING or (self.state is SecondaryState.STANDBY and event.journal_full):
            self._on_disks_unusable(ev.DisksUnusable(event.session, event.text, temporary=True))

    def _on_session_end(self, event: ev.InvalidateReceived | ev.EndReceived) -> None:
        """Invalidate the replica and confirm that, unless the replica may be the only copy of the guest."""
        failover = self.failover
        if failover.is_fenced or self.state in PROMOTED:
            self._on_message(event.session)
            return
        if isinstance(event, ev.InvalidateReceived):
            guest_continues, keep_pages, ended = True, event.keep_pages, None
            reason = problems.protection_stopped(event.reason)
        elif event.reason is EndReason.HOST_LOST or (event.reason is EndReason.DESTROYED and failover.may_have_fenced):
            self.peer.host_reported_lost = True
            return
        else:
            guest_continues, keep_pages = event.reason is EndReason.REBOOT, False
            reason, ended = problems.guest_ended(event.reason), event.reason if event.disks else None
        if guest_continues and self.state is SecondaryState.FENCING:
            self._defer(event)
            return
        if self.state is not SecondaryState.INVALIDATED:
            until_ns = failover.late_fence_until_ns
            if guest_continues and until_ns is not None and self.peer.last_contact_ns < until_ns:
                return  # a failed fence may still stop the guest; the primary repeats its request
            self._invalidate(reason, keep_pages=keep_pages, ended=ended)
        self._emit(ev.FlushDisks(event.session) if self.session.disks_unflushed else ev.SendInvalidated())

    def _on_disks_flushed(self, event: ev.DisksFlushed) -> None:
        if event.problem:  # the primary repeats its request
            self._emit(ev.Alarm(event.problem))
            return
        self.session.disks_unflushed = False
        if event.session == self.session.number:
            self._emit(ev.SendInvalidated())

    def _on_eviction(self, reason: Problem) -> None:
        """Drop the replica and any incomplete failover. A returning primary has to start a new session."""
        if self.failover.step is not FailoverStep.FENCING:
            self.failover.enter(FailoverStep.NONE)
        self._emit(ev.ClearFailoverRecord())
        in_session = self.session.number is not None and self.state is not SecondaryState.INVALIDATED
        self._invalidate(reason)
        if in_session:
            self._require_resync(reason)

    def _on_violation(self, violation: Problem) -> None:
        """Handle a violated invariant, after which the replica may be corrupt. If the primary is reachable, resync.
        Otherwise keep the replica, but promote it only on an operator's override.
        """
        failover, session = self.failover, self.session
        self.suspect = violation
        self._emit(ev.Alarm(violation, with_trace=True))
        promoting = failover.is_fenced and self.state in (SecondaryState.PROMOTING, SecondaryState.FAILED)
        if promoting or self.state in PROMOTED:
            return
        fencing = failover.step is FailoverStep.FENCING
        if not fencing:
            failover.enter(FailoverStep.NONE)
        if session.replica_epoch is None or (self.peer.reachable and not fencing):
            self._reject_replica(violation)
            return
        # `pending` may be wrong, so stop waiting for it. The replica thread still finishes all commits before a start.
        session.committed = session.replica_epoch
        session.abandoned, session.pending = session.pending, []
        if not fencing:
            failover.retry_ns = 0
        self._enter(SecondaryState.FENCING if fencing else SecondaryState.FAILED, violation)

    # ------------------------------------------------------------ the primary is reachable

    def _on_message(self, session: int) -> None:
        if self.peer.host_reported_lost:
            return
        self.peer.on_message()  # also during a fence, which may fail
        if not self._refuse_if_fenced(session):
            self._on_engine_alive()

    def _refuse_if_fenced(self, session: int) -> bool:
        fenced = self.failover.is_fenced or self.state in PROMOTED
        if fenced:
            self._refuse(session, handshake.failed_over(self))
        return fenced

    def _on_engine_alive(self) -> None:
        if self.committed is not None and self.committed >= self.session.first_epoch:
            self.peer.revalidate_replica()
        self._on_primary_returned()

    def _on_primary_returned(self) -> None:
        """Cancel a failover that has not stopped the old guest. Resync if the replica is suspect."""
        self.peer.on_engine_present()
        if self.suspect and self.failover.step is not FailoverStep.FENCING:
            self._reject_replica(self.suspect)
        if self._sync_interrupted:
            self.reason = problems.FULL_SYNC
        if self.state in (SecondaryState.PROBING, SecondaryState.ENGINE_LOST, SecondaryState.FAILED):
            self._clear_failed_fence()
            self._cancel_failover(SecondaryState.STANDBY, None)

    @property
    def _sync_interrupted(self) -> bool:
        return self.reason is not None and self.reason.code == problems.SYNC_INTERRUPTED.code

    def _cancel_failover(self, state: SecondaryState, reason: Problem | None) -> None:
        self.failover.cancel()
        self._enter(state, reason)
        self._replay_deferred()

    def _clear_failed_fence(self) -> None:
        """Remove the failover record of a failed fence, which evidently did not stop the old guest."""
        failover = self.failover
        if failover.may_have_fenced and failover.step is not FailoverStep.FENCING and not failover.is_fenced:
            self._emit(ev.ClearFailoverRecord())

    # ------------------------------------------------------------ the primary or its engine is lost

    def _on_tick(self, tick: ev.Tick) -> None:
        self.peer.tick(tick.now_ns, tick.unreachable_ns)
        recovering, self._recovering = self._recovering, False
        if recovering and self.reason and self.state in (SecondaryState.PROMOTING, SecondaryState.FAILOVER_INTERRUPTED):
            self._emit(ev.Alarm(self.reason))
            if self.failover.is_fenced:
                self._promote()
        else:
            self._advance_failover(tick)

    def _advance_failover(self, tick: ev.Tick) -> None:
        """Probe an unreachable primary, fence it, or retry a failed step, whichever is due."""
        peer, failover, unreachable = self.peer, self.failover, tick.unreachable_ns > 0
        lost = unreachable or peer.engine is EngineStatus.REPORTED_LOST
        # The state of one guest never justifies fencing a host from which other guests' heartbeats arrive.
        neighbours_ns = tick.neighbours_ns if lost and not peer.host_reported_lost else None
        if neighbours_ns is not None:
            self._spare_host(neighbours_ns, unreachable=unreachable)
        timed_out = self.state is SecondaryState.ENGINE_LOST and peer.restart_timed_out(tick.now_ns)
        withheld = timed_out and neighbours_ns is not None
        if withheld and not failover.fence_withheld:
            self._emit(ev.Alarm(problems.FENCE_WITHHELD))
        failover.fence_withheld = withheld
        match self.state:
            case SecondaryState.STANDBY if unreachable:
                self._enter(SecondaryState.PROBING, problems.PEER_TIMEOUT)
                self._probe()
            case SecondaryState.ENGINE_LOST if lost:
                if timed_out and not withheld:
                    self._enter(SecondaryState.PROBING, problems.ENGINE_RESTART_TIMEOUT)
                    self._fence()
                elif unreachable and failover.step is not FailoverStep.PROBING:
                    self._probe()
            case SecondaryState.SYNCING if unreachable and not self._sync_interrupted:
                self.reason = problems.SYNC_INTERRUPTED
                self._emit(ev.Alarm(self.reason))
            case SecondaryState.FAILED if tick.now_ns >= failover.retry_ns:
                if not failover.is_fenced:
                    if lost:
                        self._fence()
                elif not self.storing_term:
                    self._promote()

    def _spare_host(self, neighbours_ns: int, *, unreachable: bool) -> None:
        """Wait instead of fencing, which would stop the host's other guests. If the supervisor is `unreachable` too and
        has not reported a stall, the guest may be running. The effect of an earlier failed fence is unknown.
        """
        if self.state is SecondaryState.FAILED and not self.failover.is_fenced:
            self.peer.on_engine_lost(self.peer.last_contact_ns)
            self._cancel_failover(SecondaryState.ENGINE_LOST, problems.NEIGHBOURS_REACHABLE)
            self._emit(ev.Alarm(problems.NEIGHBOURS_REACHABLE))
        if self.state is SecondaryState.ENGINE_LOST and unreachable and self.peer.guest is not OldGuestStatus.STALLED:
            self.peer.assume_running(neighbours_ns)

    def _on_engine_lost(self, event: ev.EngineLostReceived) -> None:
        """Wait for a new engine, after the supervisor has reported the old one lost."""
        peer = self.peer
        if peer.host_reported_lost or self.failover.step is FailoverStep.FENCING:
            return  # nothing is answered during a fence
        if self._refuse_if_fenced(event.session):
            return
        self._emit(ev.SendEngineLostAck())
        first_report = peer.engine is not EngineStatus.REPORTED_LOST
        peer.on_engine_reported_lost(event.now_ns, running=event.running)
        reason = problems.engine_lost(event.detail)
        if self.state is SecondaryState.SYNCING:
            self.reason = problems.engine_lost(event.detail, has_replica=False)
        elif self.state is SecondaryState.ENGINE_LOST:
            self.failover.cancel()  # the probe was started because the supervisor was unreachable
            self.reason = reason
        elif self.state is SecondaryState.STANDBY or (
            self.state in (SecondaryState.PROBING, SecondaryState.FAILED) and not peer.restart_timed_out(event.now_ns)
        ):
            self._clear_failed_fence()
            if event.running:  # the guest runs, so no fence has stopped it
                self.failover.unproven_fence_epoch = None
            self._cancel_failover(SecondaryState.ENGINE_LOST, reason)
        if first_report:
            self._emit(ev.Alarm(reason))

    def _probe(self) -> None:
        self.failover.enter(FailoverStep.PROBING)
        self._emit(ev.ProbePeer(self.failover.attempt))

    def _on_probe_done(self, event: ev.ProbeDone) -> None:
        view, first_probe = event.view, self.state is SecondaryState.PROBING
        if event.attempt != self.failover.attempt or self.failover.step is not FailoverStep.PROBING:
            return
        self.failover.enter(FailoverStep.NONE)
        # If the probe is inconclusive, other guests' heartbeats prove that the host is up. It is then not fenced for
        # one hung engine or one dead connection. After the first probe, those engines' own timeouts apply.
        neighbour_alive = (
            view.alive is None
            and not self.peer.host_reported_lost
            and event.neighbour_age is not None
            and event.neighbour_age < (NEIGHBOUR_PROOF_AGE if first_probe else 1)
        )
        if view.another_engine:
            self.peer.on_other_engine_attached(event.now_ns)
        engine_gone = neighbour_alive or view.another_engine or (view.alive is True and view.engine_attached is False)
        if first_probe and engine_gone:
            self.peer.on_engine_detached(event.now_ns)
            reason = problems.NEIGHBOURS_REACHABLE if neighbour_alive else problems.engine_lost(view.detail)
            self._enter(SecondaryState.ENGINE_LOST, reason)
            self._emit(ev.Alarm(reason))
        elif first_probe or not (view.alive or neighbour_alive):
            self._enter(SecondaryState.PROBING, problems.primary_lost(view.detail))
            self._fence()

    # ------------------------------------------------------------ switchover

    def _on_handover(self, event: ev.HandoverReceived) -> None:
        """The old guest is paused at the last acked epoch with its output blocked, so no fence is needed. It does not
        matter for how long it has had no engine. During a fence, wait for the primary to repeat the message.
        """
        if self.state is SecondaryState.FAILED and self.failover.is_fenced:
            self._relinquish(event)
            return
        busy = self.failover.is_fenced or self.failover.step is FailoverStep.FENCING or self.storing_term
        if busy or self.state in PROMOTED or not event.in_session or event.epoch != self.session.replica_epoch:
            return
        if self.suspect:
            self._reject_replica(self.suspect)
        else:
            self.session.handover = event.epoch
            self.session.supersede_vm()  # the old guest has not run since that checkpoint
            self._accept_handover()

    def _accept_handover(self) -> None:
        if not (self.pending or self.storing_term):
            self.failover.defects_at_attempt = ()
            self._start_promotion(problems.HANDED_OVER)

    def _relinquish(self, event: ev.HandoverReceived) -> None:
        """Return a guest that could not be started. The repeated HANDOVER shows that its primary can still resume
        it.
        """
        failover = self.failover
        term = self.term - 1 if failover.has_term else self.term
        same = event.term == term and (failover.step is FailoverStep.RESUMED or event.epoch == self.session.handover)
        if same and not (failover.relinquish or self.storing_term or self.suspect):
            failover.relinquish = ev.Relinquish(event.term, event.epoch)
            self._enter(SecondaryState.PROMOTING, self.reason)  # nothing is retried in this state
            self._emit(failover.relinquish)

    def _on_relinquish_done(self, event: ev.RelinquishDone) -> None:
        assert self.reason is not None, "a step of the promotion has failed"
        self.failover.relinquish_unsynced = event.unsynced
        if event.relinquished:
            self.failover.enter(FailoverStep.NONE)
            self._invalidate(problems.relinquished(self.reason))
            self._emit(ev.Alarm(self.reason))
        else:
            self._fail(self.reason, event.now_ns)

    # ------------------------------------------------------------ fencing

    def _fence(self) -> None:
        """Fence once every acked epoch is committed and audited. Also wait while the term of a HELLO is being stored,
        because that guest is newer than the replica.
        """
        if self.pending or self.storing_term:
            self.failover.enter(FailoverStep.FENCE_PENDING)
        else:
            self._start_fence(FailoverStep.FENCING)

    def _start_fence(self, step: FailoverStep) -> None:
        """Fence the primary. For a stale or defective replica, stop nothing and require an operator's override."""
        failover, ahead_ns, epoch = self.failover, self.peer.ahead_ns, self.session.replica_epoch
        failover.enter(step)
        failover.defects_at_attempt = self.defects
        self._enter(SecondaryState.FENCING, self.reason)
        if self.defects or ahead_ns:
            failover.override_reason = problems.override_required(epoch, self.suspect, self.session.outdated, ahead_ns)
            self._emit(ev.RequireOverride(failover.attempt, ahead_ns, self.defects))
        else:
            failover.override_reason = None
            failover.unproven_fence_epoch = self.committed
            self._emit(ev.FencePeer(failover.attempt))

    def _on_fence_done(self, event: ev.FenceDone) -> None:
        failover, result = self.failover, event.result
        already_fenced = failover.step is FailoverStep.AWAITING_OVERRIDE
        if event.attempt != failover.attempt or not (failover.step is FailoverStep.FENCING or already_fenced):
            return
        if not already_fenced:
            failover.enter(FailoverStep.NONE)
        if self.state is not SecondaryState.FENCING:  # the guest has ended meanwhile
            self._emit(ev.ClearFailoverRecord())
            if result.fenced:
                self._emit(ev.Alarm(problems.fenced_after_end(self.reason, result.detail)))
            self._replay_deferred()
        elif result.fenced:
            self._start_promotion(problems.fenced(result.detail))
        else:
            self._on_not_fenced(event)
            if not already_fenced and any(not isinstance(each, ev.PartComplete) for each in self.deferred):
                self._on_primary_returned()  # a control message arrived during the fence

    def _on_not_fenced(self, event: ev.FenceDone) -> None:
        failover = self.failover
        if event.cancelled:
            self._clear_failed_fence()
            failover.unproven_fence_epoch = None
        if failover.may_have_fenced:
            failover.late_fence_until_ns = event.now_ns + self._late_fence_ns
        if event.no_override and failover.override_reason:
            problem = failover.override_reason
        else:
            problem = problems.not_fenced(event.result.detail)
        self._fail(problem, event.now_ns)

    def _fail(self, problem: Problem, now_ns: int) -> None:
        failover = self.failover
        if problem != failover.last_failure:
            self._emit(ev.Alarm(problem))
        failover.last_failure = problem
        failover.retry_ns = now_ns + (RESUME_RETRY_NS if failover.step is FailoverStep.RESUMED else RETRY_NS)
        self._enter(SecondaryState.FAILED, problem)

    # ------------------------------------------------------------ promotion

    def _start_promotion(self, reason: Problem) -> None:
        """Start the guest here, because the old one is proven to be stopped."""
        self.failover.enter(FailoverStep.FENCED)
        self.failover.relinquish, self.failover.relinquish_unsynced = None, False
        self.session.delayed_replies = None  # they are outdated; the engine repeats its HELLO, and is refused
        self._suspend_epochs()
        self._enter(SecondaryState.PROMOTING, reason)
        self._keep_only_deferred_hello()
        self._replay_deferred()  # which refuses it
        self._promote()

    def _promote(self) -> None:
        """Run or retry the next step after the fence: store the new term, then start the guest."""
        step = self.failover.step
        new_defect = step is not FailoverStep.RESUMED and self.defects != self.failover.defects_at_attempt
        if step is FailoverStep.AWAITING_OVERRIDE or new_defect:
            self._start_fence(FailoverStep.AWAITING_OVERRIDE)
            return
        self._enter(SecondaryState.PROMOTING, self.reason)
        if self.failover.relinquish and self.failover.relinquish_unsynced:
            self._emit(self.failover.relinquish)
        elif step is FailoverStep.FENCED:
            handover = self.committed if self.handover else None
            complete = self.handover or not (self.defects or self.peer.ahead_ns)
            merge = self.session.needs_overlay
            self._emit(ev.StoreTerm(self.term + 1, Copy.CURRENT, self.next_epoch, handover, merge, complete))
        elif step is FailoverStep.RESUMED:
            self._emit(ev.ResumeFailover())
        else:
            assert self.committed is not None, "fencing requires a committed epoch"
            self._emit(ev.StartGuest(self.committed, self.session.needs_overlay))

    def _on_failover_term_stored(self, term: int) -> None:
        if self.state is SecondaryState.PROMOTING and self.failover.step is FailoverStep.FENCED:
            self.failover.enter(FailoverStep.TERM_STORED)
            self.term = term
            self._promote()

    def _on_guest_started(self, domid: int) -> None:
        self.failover.enter(FailoverStep.NONE)
        self.failover.missing_since_ns = None
        self._enter(SecondaryState.ACTIVE, problems.promoted(domid))
        self._emit(ev.ClearFailoverRecord())

    def _on_guest_polled(self, event: ev.GuestPolled) -> None:
        failover = self.failover
        if event.running:
            failover.missing_since_ns = None
            if self.state is SecondaryState.ENDED:
                self._enter(SecondaryState.ACTIVE, problems.promoted_earlier(self.term))
            return
        if failover.missing_since_ns is None:
            failover.missing_since_ns = event.now_ns
        if self.state is SecondaryState.ACTIVE and event.now_ns - failover.missing_since_ns >= GONE_NS:
            self._enter(SecondaryState.ENDED, problems.promoted_guest_gone(self.term))

    # ------------------------------------------------------------ exit of the process

    def _on_exit_requested(self, event: ev.ExitRequested) -> None:
        """Log why the exit is delayed, and ask the primary to invalidate the replica. The primary then unblocks the
        guest's output and runs unprotected until the next secondary starts.
        """
        if (delay := self.exit_delay) and self.state not in self.exit.logged:
            self.exit.logged.add(self.state)
            self._emit(ev.LogExitDelay(delay, urgent=self.has_only_copy))
        if event.may_request and self.needs_invalidation and event.now_ns >= self.exit.next_request_ns:
            assert self.session.number is not None, "a replica belongs to a session"
            self.exit.next_request_ns = event.now_ns + SHUTDOWN_REQUEST_NS
            self._emit(ev.SendShutdownRequest(self.session.number))
