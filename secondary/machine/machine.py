"""The secondary's state machine for one guest. Pure: no I/O and no clock.

It acks and commits epochs, and reports to its arbiter (ha/standby/arbiter.py). It claims and starts the guest as that
arbiter and the stored ownership record direct.

    waiting ─► syncing ─► standby ◄─► peer-lost ─► claiming ─► claimed ─► promoting ─► active ◄─► ended
                  ▲        │   ▲          ▲                                   ▲
                  │        │   ▼          │                                   ▼
           invalidated ◄───┘ engine-lost ◄┘                                 failed

| from | to | when | in |
|---|---|---|---|
| waiting, invalidated, failover-interrupted | syncing | a session starts without a replica | _start_session |
| syncing | standby | the first epoch is committed | _on_commit_done |
| standby | syncing | a new copy does not fit beside the replica | _on_out_of_space |
| standby, peer-lost | engine-lost | the arbiter finds the primary's host up without its engine | _execute |
| standby, engine-lost | peer-lost | the peer timeout expires, or no new engine starts in time | _execute |
| engine-lost, peer-lost | standby | the primary is reachable again, outside a hold | _on_primary_returned |
| standby, engine-lost, peer-lost | claiming | the arbiter orders the claim | _claim |
| waiting, failover-interrupted | claiming | an owner without storage hands the disks over | _on_handover |
| claiming | claimed | every acked epoch is committed and synced, and the claim is stored | _on_record_stored |
| claimed | promoting | the stored record shows that the claim has won | _obey |
| promoting | failed, and back | the start of the guest fails, and is retried | _on_start_failed, _promote |
| promoting | active | the guest has started | _on_guest_started |
| active | ended, and back | the guest disappears from this host, or reappears | _on_guest_polled |
| claiming, promoting, failed | invalidated | it is cancelled before the guest has run | _obey, _on_cancelled |
| any before claimed | invalidated | the replica is corrupt, or protection or the guest has ended | _invalidate |
| any but promoting | invalidated | an operator discards the copy, or boots its disks | _on_eviction |
| any | invalidated, waiting | any other later term is stored | _obey, _on_term_adopted |

The replica is a checkpoint or a disk epoch (docs/design/mirroring.md). All transitions are the same for both, but the
guest is booted from a disk epoch.

After an interrupted failover, the next process starts in `promoting` if the claim has won, in `claimed` if it is only
stored, and otherwise in `failover-interrupted`. invariants.py lists what each state may hold.
"""

from __future__ import annotations

from dataclasses import replace
from typing import assert_never

from checkpointd.daemon.states import CLAIMS, SecondaryState
from checkpointd.ha.failover_log import interrupted
from checkpointd.ha.ownership import Copy, FailoverPhase, FailoverRecord, LastYield, Ownership
from checkpointd.ha.standby import arbiter as a
from checkpointd.ha.standby import problems as failover_problems
from checkpointd.ha.standby.arbiter import RETRY_NS, FailoverPolicy
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.standby.old_guest import MAX_UNREACHABLE_NS
from checkpointd.ha.takeover import FormerOwner, Outcome, Start, decide
from checkpointd.ha.term import Cause
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine import handshake, invariants, problems
from checkpointd.secondary.machine.peer_state import CompetingEngine
from checkpointd.secondary.machine.states import (
    PROMOTED,
    REPLICATING,
    RESUME_RETRY_NS,
    STARTING,
    EpochAcceptance,
    MachineState,
    SessionState,
)
from checkpointd.secondary.machine.takeover import TakeoverTimers
from checkpointd.secondary.machine.up_to_date import UpToDateFlag
from checkpointd.util import failpoints
from checkpointd.util.fitness import NO_EVIDENCE, Resource
from checkpointd.util.problem import Problem, ProblemCode
from checkpointd.wire.messages import MemoryReport

# ns; a promoted guest counts as ended after it has been missing for this long. During a reboot, xl destroys the domain
# and waits for 2 s before it creates the new one.
GONE_NS = 5_000_000_000
# ns; the shutdown request is repeated at this interval, because it may be lost with its connection.
SHUTDOWN_REQUEST_NS = 500_000_000
# ns for an owner that does not reply to it to yield the guest instead. Hung storage has failed after 15 s.
SHUTDOWN_WAIT_NS = 20_000_000_000
_BEFORE_SESSION = (SecondaryState.WAITING, SecondaryState.FAILOVER_INTERRUPTED)


class SecondaryMachine(MachineState):
    """Decides one guest's acks, commits, claim and promotion. handle() takes an event and returns instructions. The
    driver executes them in order and reports their results as events. An event of an obsolete session, write or epoch
    changes nothing.

    Invariants enforced here (see docs/design/invariants.md):

    1. *An ack is a promise.* SendAck is issued only for a complete, verified part with memory reserved for its commit,
       and for an epoch only once its disk writes are durable. No guest is started before every acked epoch is
       committed. *So is an output ack* (COLO): from SendOutputAck until the next ack, the secondary VM is promoted in
       place of its base. If it ends, the guest boots from the VM's disks. Without disks, promoting the base needs an
       override.
    2. *Complete epochs.* Only an epoch that this process has committed is promoted. (The restorer completes an
       interrupted failover only if the failover record proves that the Xen domain has the last acked epoch.)
    4. *One running guest.* A claim is stored only when every acked epoch is committed and audited, and nothing is acked
       after it has begun. StartGuest is issued only once the stored record shows that the claim has won.

    A replica is never promoted after INVALIDATE or END was accepted, an audit failed, or a later term was adopted.
    """

    def __init__(self, policy: FailoverPolicy, record: Ownership) -> None:
        """Start from the stored `record`, which shows any failover that an earlier process did not complete."""
        super().__init__(policy, record)
        self._policy = policy
        self._out: list[ev.Instruction] = []  # of the current event
        self._reported_damage: set[ProblemCode] = set()  # in this session; each periodic check finds it again
        self._recovering = False  # the first tick has to report an interrupted failover
        self._missing_since_ns: int | None = 0  # of the promoted guest; None: the last poll found it; 0: none did
        failover = record.failover
        if record.has_claim:
            self._enter(SecondaryState.CLAIMED, problems.CLAIMED_EARLIER)
            self.claim = _claim_of(failover) if failover else a.Claim(problems.CLAIMED_EARLIER)
        elif failover and _is_promoting(record):
            self._recovering = True
            reason = problems.resuming_failover(failover.epoch, failover.term, failover.phase)
            self._enter(SecondaryState.PROMOTING, reason)
        elif failover and failover.is_ahead_of(record):
            self._recovering = True
            self._enter(SecondaryState.FAILOVER_INTERRUPTED, interrupted(failover))
        elif record.promoted and not record.is_promotion_cancelled:
            self._enter(SecondaryState.ACTIVE, problems.promoted_earlier(record.term))

    def inherit(self, failed: MachineState, record: Ownership, cause: Problem) -> None:
        """Take over the replica of a machine that an internal error has stopped (see recovery.is_replica_current()).
        Call this before the first event. A failover continues only if `record` shows that it was decided. Otherwise the
        replica counts as suspect because of `cause`, and its promotion needs an override.
        """
        old = failed.session
        self.session = replace(old, committed=old.replica_epoch, pending=[], abandoned=[], delayed_replies=None)
        self.session.unsent_ack = None
        self._suspend_epochs()
        self.term, self.next_epoch = max(self.term, failed.term), max(self.next_epoch, failed.next_epoch)
        self.peer, self.suspect = failed.peer, failed.suspect
        begun = record.failover if record.failover and record.failover.epoch == self.committed else None
        if self.state is SecondaryState.PROMOTING:
            self.reason = cause
            return
        self._recovering = False
        if self.state is SecondaryState.CLAIMED:
            self.reason = self.defect or problems.CLAIMED
        elif begun and begun.is_ahead_of(record) and begun.phase is not FailoverPhase.FENCING:
            self._claim(_claim_of(begun))
        else:
            self.suspect = cause
            self._enter(SecondaryState.PEER_LOST, self.defect)
            self._report(a.ReplicaSuspect(fence_begun=begun is not None))

    def handle(self, event: ev.SecondaryEvent) -> list[ev.Instruction]:
        self._out = []
        self._dispatch(event)
        if not self.suspect and (violation := invariants.violation(self)):
            assert not failpoints.strict(), violation
            self._on_violation(violation)
        if self.takeover.boot_request_ns is not None:
            self._relinquish()
        self._execute(self.arbiter.advance(self.report))
        if self.state is SecondaryState.CLAIMING and self.settled:
            self._store_claim()
        is_current = self.session.replica_epoch is not None or self.session.has_last_writes
        if not is_current and any(isinstance(step, ev.Reply) for step in self._out):
            self.up_to_date.clear()  # many of these replies let the owner release its output
        if self.writing is None and (write := self.up_to_date.next_write(self.term, self.session.replica_epoch or 0)):
            self._write(write)
        if self.muted:
            self.up_to_date.discard_replies()
        return self.up_to_date.filter(self._out)

    def _dispatch(self, event: ev.SecondaryEvent) -> None:
        """Pass an event to the handler for its type. An event of another session than the current one is ignored."""
        if isinstance(event, ev.SessionEvent) and (event.session != self.session.number or self.muted):
            return
        match event:  # the frequent ones first
            case ev.PartComplete():
                self._on_part_complete(event)
            case ev.CommitDone():
                self._on_commit_done(event)
            case ev.EpochDurable(epoch):
                self.session.awaits_journal &= epoch != self.session.acked
                self._send_ack()
            case ev.Tick():
                self._on_tick(event)
            case ev.MessageReceived(session):
                self._on_message(session)
            case ev.HeartbeatReceived():
                self._on_heartbeat(event)
            case ev.HelloReceived():
                self._on_hello(event)
            case ev.SessionOpened():
                replies, self.session.delayed_replies = self.session.delayed_replies or {}, None
                self._emit(*replies.values())
            case ev.QueryReceived():
                self._request_resync()
            case ev.OutputMatched(_, base, output_epoch, count):
                if self.may_ack_output and base == self.committed and not self.pending:
                    self.session.output_acked = True
                    self._emit(ev.SendOutputAck(base, output_epoch, count))
            case ev.SecondaryVmEnded(text, has_disks) if self.promotes_vm:
                self.session.boots = has_disks
                self._on_vm_lost(problems.secondary_vm_lost(self.committed, text, boots=has_disks))
            case ev.EpochAborted():
                self.deferred = [each for each in self.deferred if not isinstance(each, ev.PartComplete)]
            case ev.CommitFailed(epoch, error) if self._awaits_commit(epoch, failed=True) or self._is_current_trial(
                epoch
            ):
                self._reject_replica(problems.commit_failed(epoch, error))
            case ev.ReplicaDamaged(problem):
                self._on_damage(problem)
            case ev.MemoryRequested():
                self._on_memory_requested(event)
            case ev.MemoryOpened(_, report):
                self._report_memory(report)
            case ev.MemoryDamaged(problem):
                if not self._drop_memory(problem):
                    self._on_damage(problem)
            case ev.DisksUnusable():
                self._on_disks_unusable(event)
            case ev.ContextRejected():
                self._on_context_rejected(event)
            case ev.MemoryUnavailable(session, text):  # otherwise the guest's output would wait for free memory
                self._end_session(session, problems.memory_unavailable(text), "replica-unavailable", ack_hello=False)
            case ev.StorageStalled():
                self._on_storage_stalled(event)
            case ev.OutOfSpace(_, error):
                self._on_out_of_space(error)
            case ev.ProtocolFault(_, error) if self.accepts_epochs:
                self._suspend_epochs()
                self._emit(ev.SuspendSession(), ev.Alarm(problems.session_suspended(error)))
            case ev.InvalidateReceived() | ev.EndReceived():
                self._on_session_end(event)
            case ev.SwitchoverRequested():
                self._on_switchover_requested(event)
            case ev.HandoverReceived():
                self._on_handover(event)
            case ev.DisksFlushed():
                self._on_disks_flushed(event)
            case ev.EngineLostReceived():
                self._on_engine_lost(event)
            case ev.RecordLoaded(record) if arbiter_of(record) is not type(self.arbiter):
                self._change_arbiter(record)
            case ev.RecordLoaded() | ev.ProbeDone() | ev.FenceDone() | ev.ClaimRequested() | ev.PeerRebooted():
                self._report(event)
            case ev.BootRequested():
                if self.has_claimed or self.state is SecondaryState.PEER_LOST:
                    self.takeover.on_boot_request()
            case ev.BootPermitted(sender):
                self._on_boot_permitted(sender)
            case ev.OverrideRequested() if self.can_force:
                self.override = self.defects
            case ev.RecordStored(write, record) if write == self.writing:
                self._on_record_stored(write, record)
            case ev.RecordFailed(write) if write == self.writing:
                self._on_record_failed(event)
            case ev.StartFailed() if self.state is SecondaryState.PROMOTING:
                self._on_start_failed(event)
            case ev.GuestStarted(domid, booted) if self.state is SecondaryState.PROMOTING:
                self.session.boots = booted
                self._on_guest_started(domid)
            case ev.GuestPolled() if self.state in PROMOTED:
                self._on_guest_polled(event)
            case ev.EvictionRequested(why) if self.evictable:
                self._on_eviction(problems.evicted(why))
            case ev.ExitRequested():
                self._on_exit_requested(event)
            case ev.FitnessChanged(own, peer):
                self.fitness, self.peer_fitness = own, peer
            case ev.HelloDuringExit():
                self.exit.primary_reconnected = True
            case ev.CommitFailed() | ev.RecordStored() | ev.RecordFailed() | ev.StartFailed() | ev.GuestStarted():
                pass  # the result of an obsolete instruction
            case ev.SecondaryVmEnded() | ev.ProtocolFault() | ev.GuestPolled():
                pass  # obsolete: see their conditions above
            case ev.OverrideRequested() | ev.EvictionRequested():
                pass  # not allowed in this state
            case _:
                assert_never(event)

    # ------------------------------------------------------------ primitives

    def _emit(self, *instructions: ev.Instruction) -> None:
        self._out += [each for each in instructions if not isinstance(each, ev.Reply)] if self.muted else instructions

    def _reply(self, reply: ev.SendHelloAck | ev.SendResyncRequest) -> None:
        """Send a reply to the primary. While a new session's disks are being opened, send it only after that."""
        if self.session.delayed_replies is None:
            self._emit(reply)
        else:
            self.session.delayed_replies[type(reply)] = reply
            if self.session.replica_epoch is None:  # blocked output must not wait for the creation of a domain
                self._emit(ev.SendNoReplica())

    def _refuse(self, session: int, problem: Problem) -> None:
        self._emit(ev.SendRefused(session, problem.code, str(problem)))

    def _enter(self, state: SecondaryState, reason: Problem | None) -> None:
        """Change the state, and clear what has no meaning in the new one."""
        self.state, self.reason = state, reason
        if self.is_idle or state in (SecondaryState.SYNCING, SecondaryState.ACTIVE):
            self.suspect = None
        if state not in CLAIMS:
            self.claim = None
        if not self.has_claimed:
            self.failure = self.retry_ns = None
        if not (self.has_claimed or state is SecondaryState.PEER_LOST):
            self.takeover = TakeoverTimers(self.takeover.now_ns)

    def _defer(self, event: ev.SecondaryEvent) -> None:
        """Postpone an event until _replay_deferred(). Only the latest of each type is kept, but every PartComplete."""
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
        sender = a.Sender(hello.arbiter, hello.key, hello.term)
        if self.muted or not self.arbiter.admits(self.record, sender, guest_here=hello.guest_here):
            return  # the engine repeats its HELLO
        if hello.awaits_storage and self.session.number is None:  # the disks here may be the only sound copy
            if self.up_to_date.may_be_set:
                return  # any reply would outdate them
            if hello.has_disks and self.state in _BEFORE_SESSION and not self.arbiter.needs_agent:
                self.session.refused, self.reason = hello, problems.DISKS_KEPT
                can_claim = self.fitness.state_directory.ok  # or it could not decline a handover either
                self._refuse(hello.session, problems.DISKS_KEPT if can_claim else problems.CLAIM_IMPOSSIBLE)
                return
        if hello.storage_stall and self.state is SecondaryState.INVALIDATED and hello.term == self.term:
            self._refuse(hello.session, Problem("storage", hello.storage_stall))  # a session would only block again
            return
        hello = replace(hello, storage_stall=None)  # outdated by the time that a deferred HELLO is handled
        if handshake.is_split_brain(self, hello):
            assert hello.split_brain is not None
            self._refuse(hello.session, hello.split_brain)
            return
        if hello.session == self.session.number or not (hello.other_machine or hello.repeated):
            self._on_contact(new_engine=not hello.repeated)
        if self.held or isinstance(self.writing, ev.AdoptTerm):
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
            self._defer(hello)
            if self.writing is None:
                self._write(ev.AdoptTerm(hello.term, self.next_epoch))
        elif hello.session == self.session.number:
            self._on_engine_alive()
            if self.session.epochs is EpochAcceptance.SUSPENDED and self.state in REPLICATING:
                self.session.epochs = EpochAcceptance.ACCEPTED
            if self.session.postponed and self.is_opening:
                self._open_if_due(hello)
            self._reply(ev.SendHelloAck(hello.session, self.session.acked, self.session.replica_epoch))
            self._request_resync()
        elif hello.shortage and self.is_idle:
            is_memory = hello.shortage.code == "insufficient-memory"
            code: ProblemCode = "peer-memory-tight" if is_memory else "replica-unavailable"
            self._refuse(hello.session, replace(hello.shortage, code=code))
        else:
            self._start_session(hello)

    def _start_session(self, hello: ev.HelloReceived) -> None:
        session = self.session
        self._on_primary_returned(sent_replica=False)
        self.peer.on_new_session()
        self.peer_fitness = NO_EVIDENCE  # it was reported in an earlier session
        self._reported_damage.clear()
        self._report(a.SessionStarted())
        session.number, session.first_epoch, session.acked = hello.session, hello.first_epoch, 0
        session.refused = None
        session.handover = None  # the new engine repeats it, unless it was lost with the run directory
        session.unsent_ack, session.lossless, session.has_last_writes = None, hello.lossless, False
        session.mirrors, session.attempt, session.report, session.is_freed = hello.mirrors, 0, None, False
        self.up_to_date.discard_replies()
        if not hello.lossless:
            self.up_to_date.clear()
        if (self.state is SecondaryState.STANDBY or self.pending) and not hello.same_guest:
            self._invalidate(problems.GUEST_RESTARTED)
        session.epochs, session.resync_reason = EpochAcceptance.ACCEPTED, None
        if hello.resume:  # its epochs are deltas to a replica that this process does not have
            self._require_resync(problems.UNKNOWN_SESSION)
        if self.state is not SecondaryState.STANDBY:
            self._enter(SecondaryState.SYNCING, problems.FULL_SYNC)
        # The replica may be the better copy, until a heartbeat of this session shows that the owner's storage works.
        session.postponed = hello.needs_setup and hello.lossless and self._would_lose_replica
        self._emit(ev.BeginSession(hello.session, hello.request, postponed=session.postponed))
        session.delayed_replies = {} if hello.needs_setup else None
        self._reply(ev.SendHelloAck(hello.session, session.acked, session.replica_epoch))

    def _open_if_due(self, hello: ev.HelloReceived) -> None:
        """Open the disks of a postponed session, unless that would drop a replica that may be the better copy."""
        if self.is_idle:  # the session has ended, and nothing would close the disks
            self.session.delayed_replies = None
        elif (self.peer_fitness.storage.ok and not hello.awaits_storage) or not self._would_lose_replica:
            self.session.postponed = False
            self._emit(ev.BeginSession(hello.session, hello.request))

    @property
    def _would_lose_replica(self) -> bool:
        """Whether a new session would destroy the replica: its disks cannot open, as the state directory has failed."""
        return self.session.replica_epoch is not None and self.fitness.state_directory.failed

    def _on_term_adopted(self, term: int) -> None:
        """Switch to the later `term` of a HELLO, now that it is stored, and drop the replica, which is obsolete."""
        self.term = term
        self.session.first_epoch = 0
        if self.failed_over:
            self.session.clear_replica()  # it became the guest
            self._enter(SecondaryState.WAITING, problems.superseded(term))
        elif self.session.number is not None and self.state is not SecondaryState.INVALIDATED:
            self._keep_only_deferred_hello()
            hellos = self.deferred
            self._invalidate(problems.superseded(term), retain=True)
            self.deferred = hellos

    def _refuse_term(self, problem: Problem) -> None:
        """Refuse the waiting HELLOs and raise an alarm, because `problem` has prevented storing their later term."""
        for hello in [each for each in self.deferred if isinstance(each, ev.HelloReceived)]:
            self.deferred.remove(hello)
            self._refuse(hello.session, replace(problem, code="state"))
        self._emit(ev.Alarm(problem))

    # ------------------------------------------------------------ epochs

    def _on_part_complete(self, part: ev.PartComplete) -> None:
        if not self.accepts_epochs:
            self._request_resync()
        elif self.state is SecondaryState.PEER_LOST:
            self._defer(part)  # a stream of epochs must not postpone the failover indefinitely
        elif part.trial and self.session.replica_epoch is not None:
            self._reject_replica(problems.TRIAL_AFTER_REPLICA)
        else:
            if part.memory:
                self._on_pages_refused(part.memory)
            if part.final:
                self._ack_epoch(part)
            else:
                self._emit(ev.SendAck(part.epoch, part.part, final=False))

    def _ack_epoch(self, part: ev.PartComplete) -> None:
        session = self.session
        session.acked, session.is_trial, session.has_memory = part.epoch, part.trial, part.has_memory
        session.unsent_ack = ev.SendAck(part.epoch, part.part, True, disks_only=not part.has_memory)
        session.awaits_journal = part.needs_journal
        self._send_ack()  # first, because clients are waiting
        session.supersede_vm()  # this epoch covers all acknowledged output of the VM
        if not part.trial:
            self.pending.append(part.epoch)
        self.next_epoch = max(self.next_epoch, part.epoch + 1)
        self._emit(ev.Commit(part.epoch, write_ahead=part.needs_journal))

    @property
    def awaits_flag(self) -> bool:
        """Whether a pending ack has to wait for the up-to-date flag, so that other writes of the record delay it."""
        return self.session.unsent_ack is not None and self.arbiter.boots_from_disks and not self.up_to_date.is_set

    def _send_ack(self) -> None:
        """Send the pending ack of the last epoch, if its disk writes are durable and no claim has begun. If the arbiter
        may boot the guest from this host's disks, the ack also waits until the up-to-date flag is stored.
        """
        session = self.session
        if session.unsent_ack is None or session.awaits_journal or self.is_past_claim:
            return
        if session.is_trial or not (session.lossless and self.arbiter.boots_from_disks) or self.up_to_date.set():
            self._emit(session.unsent_ack)
            session.unsent_ack = None

    def _on_vm_lost(self, problem: Problem) -> None:
        self.session.output_acked, self.session.vm_lost = False, problem
        self._emit(ev.Alarm(problem))

    def _awaits_commit(self, epoch: int, *, failed: bool) -> bool:
        """Return whether to act on the result of committing `epoch`, which is so if that commit is pending. One that
        was abandoned after a violated invariant counts only if it has `failed`, and the old guest may still run.
        """
        old_guest_stopped = self.state in STARTING or (self.claim is not None and self.claim.proof != "")
        return epoch in self.pending or (failed and epoch in self.session.abandoned and not old_guest_stopped)

    def _is_current_trial(self, epoch: int) -> bool:
        """Return whether `epoch` is the trial epoch on whose disk writes the next epoch of the sync builds."""
        return self.state is SecondaryState.SYNCING and self.session.is_trial and epoch == self.session.acked

    def _on_commit_done(self, event: ev.CommitDone) -> None:
        epoch = event.epoch
        if not self._awaits_commit(epoch, failed=bool(event.mismatches)):
            return
        if event.mismatches:
            problem = problems.audit_failed(epoch, event.audited, event.mismatches)
            if epoch not in self.pending or not self._drop_memory(problem):
                self._reject_replica(problem)
                return
        self.pending.remove(epoch)
        self.session.committed = epoch
        self._report(a.EpochCommitted(epoch, of_session=epoch >= self.session.first_epoch))
        if self.state is SecondaryState.SYNCING:
            self._enter(SecondaryState.STANDBY, None)

    def _on_out_of_space(self, error: str) -> None:
        if self.state is SecondaryState.STANDBY and self.accepts_epochs:
            self.pending.clear()
            self.session.clear_replica()
            self.up_to_date.clear()
            self.session.disks_unflushed = False
            reason = problems.out_of_space(error)
            self._enter(SecondaryState.SYNCING, reason)
            self._emit(ev.Alarm(reason), ev.InvalidateEpoch())

    def _suspend_epochs(self) -> None:
        if self.accepts_epochs:
            self.session.epochs = EpochAcceptance.SUSPENDED

    def _require_resync(self, reason: Problem) -> None:
        self.session.epochs, self.session.resync_reason = EpochAcceptance.NEEDS_RESYNC, reason

    def _request_resync(self) -> None:
        """Ask the primary for a new session with a full sync, if one is required."""
        if self.session.epochs is EpochAcceptance.NEEDS_RESYNC and self.session.resync_reason:
            self._reply(ev.SendResyncRequest(self.session.resync_reason.message))

    # ------------------------------------------------------------ the memory, in a session with disk epochs

    def _on_memory_requested(self, request: ev.MemoryRequested) -> None:
        """Open the replica's memory for a new attempt, repeat the report on the present one, or free the memory."""
        session = self.session
        if not (session.mirrors and self.accepts_epochs) or self.is_opening or request.attempt < session.attempt:
            return
        if not request.wanted:
            if not (session.is_freed or (session.has_memory and session.replica_epoch is not None)):
                session.is_freed = True
                self._emit(ev.FreeMemory())
        elif request.attempt > session.attempt:
            session.attempt, session.report, session.is_freed = request.attempt, None, False
            if request.shortage:
                self._report_memory(MemoryReport(request.attempt, problem=request.shortage, untried=True))
            else:
                self._emit(ev.OpenMemory(request.attempt))
        elif session.report:
            self._emit(ev.SendMemoryReport(session.report))

    def _report_memory(self, report: MemoryReport) -> None:
        """Send the state of the present attempt to the primary. An attempt that has failed stays so."""
        last = self.session.report
        if report.attempt == self.session.attempt != 0 and not (last and last.problem):
            self.session.report = report
            self._emit(ev.SendMemoryReport(report))

    def _on_pages_refused(self, report: MemoryReport) -> None:
        """End the attempt. The checkpoint stays valid until the next epoch, unless a delta has shown it to be wrong."""
        session, problem = self.session, report.problem
        if problem is None or report.attempt != session.attempt or (session.report and session.report.problem):
            return
        if problem.code != "delta-base-mismatch" or not self._drop_memory(problem):
            self._emit(ev.Alarm(problems.memory_dropped(problem)))
            self._report_memory(report)

    def _drop_memory(self, cause: Problem) -> bool:
        """Drop the replica's memory, and keep its disks for a boot. Return False if that is not possible: the
        session has no disk epochs, a secondary VM is ahead of the disks, or a planned move needs the memory.
        """
        session = self.session
        is_planned = self.handover and not self.yielded_for
        if not session.mirrors or session.needs_overlay or is_planned or self.is_idle or self.failed_over:
            return False
        if session.has_memory or not (session.report and session.report.problem):
            self._emit(ev.Alarm(problems.memory_dropped(cause)))
        session.has_memory = False
        if session.attempt:
            self._report_memory(MemoryReport(session.attempt, problem=cause))
        return True

    # ------------------------------------------------------------ invalidation

    def _invalidate(
        self, reason: Problem, *, retain: bool = False, ended: EndReason | None = None, has_last_writes: bool = False
    ) -> None:
        """Drop the replica, so that it is never promoted. `retain`: keep its pages for the next full sync. `ended`: how
        the guest has shut down, if its last disk writes are to be flushed. `has_last_writes`: keep the up-to-date flag.
        """
        self._report(a.ReplicaDropped())
        self.override = None
        self._suspend_epochs()
        self.pending.clear()
        self.session.abandoned.clear()
        self.session.clear_replica()
        if not has_last_writes:
            self.up_to_date.clear()
        self.session.has_last_writes, self.session.disks_unflushed = has_last_writes, ended is not None
        self.deferred = []
        self._enter(SecondaryState.INVALIDATED, reason)
        self._emit(ev.DropReplica(retain, ended))

    def _on_boot_permitted(self, sender: a.Sender) -> None:
        """Clear the up-to-date flag and abort any full sync, because the guest is about to boot on the sender's host.
        Messages of the old domain may still be in flight, and must not complete a replica or cause a boot here.
        """
        if self.arbiter.admits(self.record, sender):
            self.up_to_date.clear()
            if self.state is SecondaryState.SYNCING or (self.session.refused and self.state in _BEFORE_SESSION):
                self._invalidate(problems.GUEST_RESTARTED)

    def _reject_replica(self, reason: Problem) -> None:
        """Invalidate a replica that may be corrupt, and request a resync."""
        self._invalidate(reason)
        self._require_resync(reason)
        self._emit(ev.Alarm(problems.resync_required(reason)))
        self._request_resync()

    def _on_damage(self, problem: Problem) -> None:
        if self.state in REPLICATING:
            self._reject_replica(problem)
        elif problem.code not in self._reported_damage:  # what remains may be the only copy of the guest
            self._emit(ev.Alarm(problem))
        self._reported_damage.add(problem.code)

    def _on_disks_unusable(self, event: ev.DisksUnusable) -> None:
        code = "storage" if event.temporary else event.code
        # The code "storage" already implies that there is no replica.
        self._end_session(event.session, problems.disks_unusable(event.text), code, ack_hello=not event.temporary)

    def _on_context_rejected(self, event: ev.ContextRejected) -> None:
        unanswered = self.is_opening  # a HELLO that needs no setup has its reply
        self._end_session(event.session, problems.context_rejected(event.text), "hypervisor", ack_hello=unanswered)

    def _end_session(self, session: int, reason: Problem, code: ProblemCode, *, ack_hello: bool) -> None:
        """Raise an alarm. If the session is replicating, also drop the replica and refuse the session with `code`.
        `ack_hello`: first send a HELLO_ACK without a replica, so that the primary unblocks the guest's output.
        """
        self.session.delayed_replies = None
        self._emit(ev.Alarm(reason))
        if self.state in REPLICATING:
            self._invalidate(reason, retain=code in ("storage", "disks"))  # the owner retries, and the pages are sound
            self._require_resync(reason)
            if ack_hello:
                self._reply(ev.SendHelloAck(session, 0, None))
            self._refuse(session, replace(reason, code=code))

    def _on_storage_stalled(self, event: ev.StorageStalled) -> None:
        """End a session that hung storage blocks, so that the guest's output does not wait for it."""
        # The primary has no timeout for HELLO_ACK. Unless its storage works, the replica may be the better copy.
        blocks = event.delays_ack or (self.is_opening and self.peer_fitness.storage.ok)
        if self.state is SecondaryState.SYNCING or (self.state is SecondaryState.STANDBY and blocks):
            self._on_disks_unusable(ev.DisksUnusable(event.session, event.text, temporary=True))

    def _on_session_end(self, event: ev.InvalidateReceived | ev.EndReceived) -> None:
        """Handle INVALIDATE or END: drop the replica and confirm that, unless a failover may still need the replica."""
        if self.is_past_claim:
            self._on_message(event.session)
            return
        if isinstance(event, ev.InvalidateReceived):
            guest_continues, ended, has_last_writes = True, None, False
            reason = problems.protection_stopped(event.reason)
        elif event.reason is EndReason.HOST_LOST or (
            event.reason is EndReason.DESTROYED and self.arbiter.may_have_stopped_guest()
        ):
            self.peer.host_reported_lost = True
            return
        else:
            guest_continues = event.reason is EndReason.REBOOT
            reason, ended = problems.guest_ended(event.reason), event.reason if event.disks else None
            has_last_writes = (event.disks or not self.record.replicas) and event.reason is not EndReason.MOVED
        if guest_continues and self.held and self.state is SecondaryState.PEER_LOST:
            self._defer(event)
            return
        if self.state is not SecondaryState.INVALIDATED:
            if guest_continues and self.arbiter.may_yet_stop_guest(self.report):
                return  # the primary repeats its request
            retain = isinstance(event, ev.InvalidateReceived)
            self._invalidate(reason, retain=retain, ended=ended, has_last_writes=has_last_writes)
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
        self._report(a.ReplicaDropped(evicted=True))
        if self.muted:
            self._close_session(reason)
            return
        in_session = self.session.number is not None and self.state is not SecondaryState.INVALIDATED
        self._invalidate(reason)
        if in_session:
            self._require_resync(reason)
        if self.session.number is not None and self.is_opening:
            self.session.delayed_replies = None
            self._refuse(self.session.number, replace(reason, code="replica-unavailable"))

    def _on_violation(self, violation: Problem) -> None:
        """Handle a violated invariant, after which the replica may be corrupt. If the primary is reachable, resync.
        Otherwise keep the replica, but promote it only on an operator's override.
        """
        session, claiming = self.session, self.state is SecondaryState.CLAIMING
        self.suspect = violation
        self._emit(ev.Alarm(violation, with_trace=True))
        if self.failed_over or self.state is SecondaryState.CLAIMED:
            return
        self.held &= invariants.CONSTRAINTS[self.state].held
        if session.replica_epoch is None or (self.peer.reachable and not (self.held or claiming)):
            self._reject_replica(violation)
            return
        # `pending` may be wrong, so stop waiting for it. The replica thread still finishes all commits before a start.
        session.committed = session.replica_epoch
        session.abandoned, session.pending = session.pending, []
        if not claiming:
            self._enter(SecondaryState.PEER_LOST, self.defect)
            self._report(a.ReplicaSuspect())

    # ------------------------------------------------------------ the primary is reachable

    def _on_message(self, session: int) -> None:
        if self.peer.host_reported_lost:
            return
        self.peer.on_message()  # also during a hold, which may end without a claim
        self._on_contact(new_engine=False)
        if not self._refuse_if_claimed(session):
            self._on_engine_alive()

    def _on_heartbeat(self, event: ev.HeartbeatReceived) -> None:
        """Acknowledge a heartbeat, unless a claim has begun. No epoch is acked after a claim, so a primary that misses
        the refusal must time out, or its output would stay blocked.
        """
        if not self.is_past_claim:
            self._emit(ev.SendHeartbeatAck(event.count, event.sent_ns))

    def _on_contact(self, *, new_engine: bool) -> None:
        """Handle a sign of life from the primary's host: cancel a `failover --force` whose claim has not begun, and
        during a hold notify the arbiter, which may cancel its fence. `new_engine`: the message was a new HELLO.
        """
        if not self.has_claimed:
            self.override = None
        if self.held:
            self._report(a.ContactDuringHold(new_engine))

    def _refuse_if_claimed(self, session: int) -> bool:
        if self.is_past_claim:
            self._refuse(session, handshake.failed_over(self))
        return self.is_past_claim

    def _on_engine_alive(self) -> None:
        sent_replica = self.committed is not None and self.committed >= self.session.first_epoch
        self._on_primary_returned(sent_replica=sent_replica)

    def _on_primary_returned(self, *, sent_replica: bool) -> None:
        """Cancel a failover, except in a hold, because the primary is back. Resync if the replica may be corrupt.
        `sent_replica`: the replica is from this same engine, so the arbiter may count it as current again.
        """
        self.peer.engine_reported_lost, self.override = False, None
        self._report(a.EngineAlive(sent_replica))
        if self.held:
            return
        if self.suspect:
            self._reject_replica(self.suspect)
        if self._sync_interrupted:
            self.reason = problems.FULL_SYNC
        if self.state in (SecondaryState.ENGINE_LOST, SecondaryState.PEER_LOST):
            self._enter(SecondaryState.STANDBY, None)
            self._replay_deferred()

    @property
    def _sync_interrupted(self) -> bool:
        return self.reason is not None and self.reason.code == problems.SYNC_INTERRUPTED.code

    # ------------------------------------------------------------ the primary is lost, or hands the guest over

    def _on_tick(self, tick: ev.Tick) -> None:
        self.peer.tick(tick.now_ns, tick.unreachable_ns)
        self.takeover.tick(tick.now_ns, in_attempt=self.in_attempt)
        if self.retry_ns is not None and tick.now_ns >= self.retry_ns:
            self.retry_ns = None
        if (retry_ns := self.up_to_date.retry_ns) is not None and tick.now_ns >= retry_ns:
            self.up_to_date.retry_ns = None
        recovering, self._recovering = self._recovering, False
        if recovering and self.reason and self.state in (SecondaryState.PROMOTING, SecondaryState.FAILOVER_INTERRUPTED):
            self._emit(ev.Alarm(self.reason))
            if self.state is SecondaryState.PROMOTING:
                self._promote(self.reason)
        elif self.state is SecondaryState.FAILED and self.settled:
            self._promote(self.reason)
        elif self.state is SecondaryState.SYNCING and tick.unreachable_ns > MAX_UNREACHABLE_NS and not self.pending:
            self._reject_replica(problems.SYNC_ABANDONED)  # other guests may need its pages
        elif self.state is SecondaryState.SYNCING and tick.unreachable_ns and not self._sync_interrupted:
            self.reason = problems.SYNC_INTERRUPTED
            self._emit(ev.Alarm(self.reason))
        self._report(tick)

    def _on_engine_lost(self, event: ev.EngineLostReceived) -> None:
        if self.peer.host_reported_lost:
            return
        self._on_contact(new_engine=False)
        if self.held or self._refuse_if_claimed(event.session):
            return  # the supervisor repeats its report
        self._emit(ev.SendEngineLostAck())
        reason = failover_problems.engine_lost(event.detail)
        if self.state is SecondaryState.SYNCING:
            self.reason = failover_problems.engine_lost(event.detail, has_replica=False)
        self._report(a.EngineLost(reason, event.running, event.now_ns, event.output_open))
        if not self.peer.engine_reported_lost:
            self.peer.engine_reported_lost = True
            self._emit(ev.Alarm(reason))

    def _on_switchover_requested(self, event: ev.SwitchoverRequested) -> None:
        """Reply to SWITCHOVER_REQUEST with the first problem that prevents a switchover, if any. The apply lag comes
        last, because the primary ignores that problem if the guest has to move.
        """
        problem = event.problem
        if self.state is not SecondaryState.STANDBY or not self.accepts_epochs:
            problem = problem or self.reason or failover_problems.HANDOVER_WITHOUT_REPLICA
        self._emit(ev.SendSwitchoverReply(problem or self.fitness.failure or event.apply_lag))

    def _on_handover(self, event: ev.HandoverReceived) -> None:
        """Handle a HANDOVER: record that the old guest is paused, so that the arbiter orders a claim. If the replica
        may be corrupt or outdated, drop it instead. Relinquish a guest that cannot start. The primary repeats HANDOVER.
        """
        if self.has_claimed:
            same = self.committed is None or event.epoch == self.session.handover
            if same and event.term == self._claimed_term:
                self._relinquish(event)
        elif event.in_session and event.epoch == self.session.replica_epoch:
            if self.held or self.writing or self.state in PROMOTED:
                return
            if self.defects:  # the old guest is the better copy
                self._reject_replica(self.defects[0])
            elif not (self.session.has_memory or event.fault):  # only a yield is worth a reboot
                self._reject_replica(problems.HANDOVER_WITHOUT_MEMORY)
            else:
                self.session.handover, self.session.handover_fault = event.epoch, event.fault
                self._relinquish(event)
        elif self.state in _BEFORE_SESSION:
            session = self.session
            is_expected = session.refused is not None and session.refused.session == event.session != session.declined
            if not is_expected or event.position is None or self.writing or event.term != self.term:
                session.refused, session.declined = None, event.session  # the reply is DECLINED, which is final
                return
            session.handover, session.handover_fault, session.position = event.epoch, event.fault, event.position
            self._claim(a.Claim(problems.DISKS_HANDED_OVER, "its primary has handed it over"))

    @property
    def _claimed_term(self) -> int:
        return self.term - 1 if self.failed_over else self.term

    def _relinquish(self, handover: ev.HandoverReceived | None = None) -> None:
        """Begin to return the guest to its former owner, if the last attempt to start it has failed or is blocked. That
        host has sent `handover`, or else has asked to boot the guest. Whether the guest may already have run here is
        decided when the cancellation is stored.
        """
        start = self.start_progress(loses_memory=handover is None)
        former, waited_ns = (FormerOwner.DOMAIN, 0) if handover else self.takeover.boot_request()
        if not self.may_relinquish or decide(start, former, waited_ns, can_boot=False) is not Outcome.RELINQUISH:
            return
        if self.has_claimed and self.failure is None:
            self._fail(problems.START_HANGS, self.retry_ns)
        if handover and handover.fault and handover.fault.resource is Resource.STORAGE:
            return  # the replica may be the only sound copy
        if self.has_claimed:
            self.takeover.on_cancellation()
            # This replaces a StoreClaim whose volumes are still being synced, and the driver then never stores that.
            epoch = handover.epoch if handover else None
            self._write(ev.CancelPromotion(self._claimed_term, epoch, interrupts=start is Start.BLOCKED))
        else:
            self._reject_replica(problems.relinquished(problems.START_HANGS))

    # ------------------------------------------------------------ the arbiter

    def _report(self, event: a.ArbiterEvent) -> None:
        self._execute(self.arbiter.handle(event, self.report))

    def _execute(self, commands: list[a.Command]) -> None:
        for command in commands:
            match command:
                case a.AwaitEngine(reason):
                    self._enter(SecondaryState.ENGINE_LOST, reason)
                    self._replay_deferred()
                case a.DeclareLost(reason):
                    self._enter(SecondaryState.PEER_LOST, reason)
                case a.Hold():
                    self.held = True
                case a.Resume():
                    self._resume()
                case a.Claim():
                    self._claim(command)
                case a.ExpireOverride():
                    self.override = None
                    if self.claim and (defect := self.defect):
                        self._fail(defect, self.retry_ns)
                case a.Obey(record):
                    self._obey(record)
                case ev.AdoptRecord():
                    self._write(command)
                case _:
                    self._emit(command)

    def _resume(self) -> None:
        self.held = False
        # A part proves nothing, because bulk frames may stay queued long after their sender has died.
        if any(not isinstance(each, ev.PartComplete) for each in self.deferred):
            self._on_primary_returned(sent_replica=False)
        self._replay_deferred()

    def _claim(self, claim: a.Claim) -> None:
        self.claim, self.held = claim, False
        self.session.delayed_replies = None  # they are outdated
        self._suspend_epochs()
        self._enter(SecondaryState.CLAIMING, claim.reason)
        self._keep_only_deferred_hello()
        self._replay_deferred()  # which refuses it

    def _store_claim(self) -> None:
        """Have the driver store this host's claim in the ownership record. If the replica may by now be corrupt or
        outdated, wait for `failover --force` instead.
        """
        if (defect := self.defect) and not self.overridden:
            self._fail(defect, retry_ns=None)
            return
        assert self.claim is not None, "the state is `claiming`"
        epoch = self.committed or self.session.handover
        assert epoch is not None, "a claim requires an acked epoch"
        fault = self.yielded_for
        self.takeover.reset_attempt()
        self._write(
            ev.StoreClaim(
                self.term,
                epoch,
                self.next_epoch,
                secondary_vm=self.session.needs_overlay,
                complete=self.claim.complete and not defect,
                handover=self.handover,
                proof=self.claim.proof,
                last_yield=LastYield(fault.resource, self.peer.last_contact_ns) if fault else None,
                position=self.session.position,
            )
        )

    def _change_arbiter(self, record: Ownership) -> None:
        """Switch to the arbiter that `record` names, because the guest has joined or left a cluster. The terms of two
        arbiters are unrelated, so the session and the replica are dropped.
        """
        if self.held:
            self._emit(ev.CancelFence())
        self.arbiter, self.held = arbiter_of(record)(self._policy), False
        self._enter_term(record)
        self._close_session(problems.ARBITER_CHANGED)

    # ------------------------------------------------------------ the stored record

    def _write(self, write: ev.RecordWrite) -> None:
        self.writing = write
        self._emit(write)

    def _on_record_stored(self, write: ev.RecordWrite, record: Ownership) -> None:
        self.writing = None
        if arbiter_of(record) is not type(self.arbiter):
            self._change_arbiter(record)
        elif isinstance(write, ev.AdoptTerm):
            self.record = record
            self._on_term_adopted(write.term)
        elif isinstance(write, ev.SetUpToDate):
            self.up_to_date.stored(write)
            self._obey(record)  # the agent may have stored a claim first
            self._send_ack()
        elif isinstance(write, ev.CancelPromotion) and not record.has_claim:  # the claim's write may have come first
            self._on_cancelled(record)
        elif record.term > self.term or self.claim is None:
            self._obey(record)
        elif record.has_claim and record.copy is not Copy.UNKNOWN:
            self.record, self.failure = record, None
            self._enter(
                SecondaryState.CLAIMED, self.defect if self.defect and not self.overridden else problems.CLAIMED
            )
        elif self.committed is not None:  # the record was lost or restored, and the claim with it
            self._claim(self.claim)
        else:
            self._close_session(problems.term_ended(record.term))
        self._replay_deferred()

    def _on_record_failed(self, event: ev.RecordFailed) -> None:
        self.writing = None
        match event.write:
            case ev.AdoptTerm():
                self._refuse_term(problems.term_not_stored(event.text))
                if event.record and event.record.term > self.term and self.has_replica:
                    # The write has replaced the record, so no claim could follow a fence.
                    self._invalidate(problems.superseded(event.record.term), retain=True)
            case ev.SetUpToDate():
                self.up_to_date.retry_ns = event.now_ns + RETRY_NS
                self._emit(ev.Alarm(problems.up_to_date_not_stored(event.text)))
            case ev.StoreClaim():
                self._fail(problems.claim_failed(event.text), event.now_ns + RETRY_NS)
            case ev.AdoptRecord(_, successor):
                self._fail(problems.record_not_adopted(successor.term, event.text), event.now_ns + RETRY_NS)
            case ev.CancelPromotion() if event.record and event.record.is_promotion_cancelled:
                self._on_cancelled(event.record)  # the guest can no longer start, and the next write syncs that
            case ev.CancelPromotion():
                self._emit(ev.Alarm(problems.not_relinquished(event.text)))
        self._replay_deferred()

    def _on_cancelled(self, record: Ownership) -> None:
        """Drop the replica after a failed takeover, if `record` shows a cancelled promotion or no stored claim."""
        if record.is_promotion_cancelled or (record.copy is Copy.STALE and not record.has_claim):
            reason = problems.relinquished(self.failure or problems.START_HANGS)
            if record.failover and not record.is_promotion_cancelled:  # of the fence
                self._emit(ev.ClearFailoverRecord())
            self._enter_term(record)
            self._invalidate(reason)
            self._emit(ev.Alarm(reason))

    def _obey(self, record: Ownership) -> None:
        """Act on a stored ownership record. In a new term, start the guest if the claim won, or drop the replica."""
        if record.term == self.term:
            self.record = record
            if record.is_promotion_cancelled and self.state in STARTING:
                self._close_session(problems.PROMOTION_CANCELLED)
            return
        has_copy = self.committed is not None or self.handover
        has_claimed_replica = self.state in CLAIMS and has_copy and not self.pending
        relinquished = record.cause is Cause.RELINQUISH and self.state is SecondaryState.INVALIDATED
        kept_reason = self.reason if relinquished and not self.failure else None
        self._enter_term(record)
        self.exit.next_request_ns = 0  # the earlier term's primary cannot confirm anything now
        if not (has_claimed_replica and _is_promoting(record)):
            retain = not (record.is_owner or self.state in STARTING)
            self._close_session(kept_reason or problems.term_ended(record.term), retain=retain)
        if _is_promoting(record):
            self._promote(problems.claim_won(record.term))

    def _enter_term(self, record: Ownership) -> None:
        self.record, self.term, self.next_epoch = record, record.term, max(self.next_epoch, record.next_epoch)
        self.writing = self.override = self.failure = self.retry_ns = None
        self.takeover.reset_attempt()
        self.takeover.next_cancel_ns = 0
        self.up_to_date = UpToDateFlag(is_set=record.up_to_date)

    def _close_session(self, reason: Problem, *, retain: bool = False) -> None:
        """End the session without a message, and drop the replica and any incomplete claim or promotion."""
        if self.state in (SecondaryState.WAITING, *PROMOTED):  # a promoted guest may be using the volumes
            self._enter(SecondaryState.WAITING, reason)
        else:
            self._invalidate(reason, retain=retain)
        self.session = SessionState()

    def _fail(self, problem: Problem, retry_ns: int | None) -> None:
        if problem != self.failure:
            self._emit(ev.Alarm(problem))
        self.reason = self.failure = problem
        self.retry_ns = retry_ns

    # ------------------------------------------------------------ promotion

    def _promote(self, reason: Problem | None) -> None:
        """Start the guest, whatever defect has appeared since the claim: the replica is the only copy of its memory."""
        self._enter(SecondaryState.PROMOTING, reason)
        self.takeover.reset_attempt()
        if self.session.refused:
            self._emit(ev.BootGuest(self.session.refused.request))
        elif self.committed is None:
            self._emit(ev.ResumeFailover())
        else:
            self._emit(
                ev.StartGuest(
                    self.committed,
                    secondary_vm=self.session.needs_overlay,
                    may_boot=self.arbiter.may_boot(self.record),
                    has_memory=self.session.has_memory,
                )
            )

    def _on_start_failed(self, event: ev.StartFailed) -> None:
        if event.memory_lost:  # only the volumes remain, as after the death of this process
            self.session.clear_replica()
        problem = event.memory_lost or problems.promotion_failed(event.text)
        self._enter(SecondaryState.FAILED, problem)
        self._fail(problem, event.now_ns + (RESUME_RETRY_NS if self.resumes_failover else RETRY_NS))

    def _on_guest_started(self, domid: int) -> None:
        self._missing_since_ns = None
        self._enter(SecondaryState.ACTIVE, problems.promoted(domid))
        self._emit(ev.ClearFailoverRecord())

    def _on_guest_polled(self, event: ev.GuestPolled) -> None:
        if event.running:
            self._missing_since_ns = None
            if self.state is SecondaryState.ENDED:
                self._enter(SecondaryState.ACTIVE, problems.promoted_earlier(self.term))
            return
        if self._missing_since_ns is None:
            self._missing_since_ns = event.now_ns
        if self.state is SecondaryState.ACTIVE and event.now_ns - self._missing_since_ns >= GONE_NS:
            reason = problems.guest_ended(EndReason.CRASH) if event.crashed else problems.promoted_guest_gone(self.term)
            self._enter(SecondaryState.ENDED, reason)

    # ------------------------------------------------------------ exit of the process

    def _on_exit_requested(self, event: ev.ExitRequested) -> None:
        """Log why the exit is delayed, and ask the primary to invalidate the replica. The primary then unblocks the
        guest's output and runs unprotected until the next secondary starts.
        """
        self.exit.deadline_ns = self.exit.deadline_ns or event.now_ns + SHUTDOWN_WAIT_NS
        self.exit.is_late = event.now_ns >= self.exit.deadline_ns
        state = SecondaryState.FAILED if self.state in STARTING else self.state  # a retried start alternates
        if (delay := self.exit_delay) and (state, delay.hint) not in self.exit.logged:
            self.exit.logged.add((state, delay.hint))
            self._emit(ev.LogExitDelay(delay, urgent=self.has_only_copy))
        if event.may_request and self.needs_invalidation and event.now_ns >= self.exit.next_request_ns:
            assert self.session.number is not None, "a replica belongs to a session"
            self.exit.next_request_ns = event.now_ns + SHUTDOWN_REQUEST_NS
            self._emit(ev.SendShutdownRequest(self.session.number))


def _is_promoting(record: Ownership) -> bool:
    """Return whether this host's claim has won, and its failover has neither completed nor been cancelled."""
    return record.failover is not None and record.failover.is_of(record) and not record.is_promotion_cancelled


def _claim_of(failover: FailoverRecord) -> a.Claim:
    return a.Claim(failover_problems.fenced(failover.proof), failover.proof, complete=failover.complete)
