"""The secondary's state machine for a guest of a cluster. Pure: no I/O and no clock.

It replicates as in a pair (machine.py). But it runs no fence and takes no term: it waits for the agent.

    syncing ─► standby ◄─► peer-lost ─► claiming ─► claimed ─► promoting ─► active
                 ▲ │          ▲                                   ▲ │
                 │ ▼          │                                   │ ▼
              engine-lost ────┘                                  failed

| from | to | when | in |
|---|---|---|---|
| standby, engine-lost | peer-lost | the peer timeout expires, or no new engine starts in time | _advance_failover |
| peer-lost | standby | the primary is reachable again | _on_primary_returned |
| peer-lost | claiming | the agent has quorum, and requests the claim | _claim |
| standby, engine-lost, peer-lost | claiming | the primary has handed the guest over | _accept_handover |
| claiming | claimed | every acked epoch is committed and synced, and the claim is stored | _on_claim_stored |
| claimed | promoting | the stored record shows that the claim has won | _on_record |
| promoting, failed | invalidated | the stored record shows that the promotion is cancelled | _on_record |
| any | invalidated, waiting | the stored record is any other later one | _on_record |

A restarted process starts in `claimed` if it finds a claim, and in `promoting` if it finds an unfinished promotion.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.daemon.states import SecondaryState
from checkpointd.ha.ownership import FailoverRecord, Ownership
from checkpointd.ha.term import host_id
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine import problems
from checkpointd.secondary.machine.machine import SecondaryMachine
from checkpointd.secondary.machine.peer_state import EngineStatus
from checkpointd.secondary.machine.states import PROMOTED, RETRY_NS, FailoverStep, SessionState
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.secondary.machine.states import FailoverPolicy

CLAIMS = (SecondaryState.CLAIMING, SecondaryState.CLAIMED)


def admits(record: Ownership, key: str, term: int) -> bool:
    """Return whether the engine with this public key and term may have a session, according to the stored record."""
    if record.arbiter is ArbiterKind.PAIR or not record.is_standby or record.has_claim:
        return False
    return (record.owner, record.term) == (host_id(key), term)


class ClusterMachine(SecondaryMachine):
    """Besides invariants 1 and 2 of SecondaryMachine, this enforces:

    - *A claim ends all replies.* From the start of a claim until a later term as the standby, nothing is sent to a
    primary.
      Any reply could unblock output that the promotion rolls back: an ack, and every form of "no replica".
    - *A claim is complete.* StoreClaim is issued only when every acked epoch is committed and audited.
    - *Only a stored record promotes.* StartGuest is issued only for a replica of the term that the claim has won.
    """

    def __init__(self, policy: FailoverPolicy, record: Ownership) -> None:
        """Start from the stored `record` of a managed guest."""
        assert record.arbiter is ArbiterKind.CLUSTER, "the guest is managed"
        promoted = record.promoted and not record.is_promotion_cancelled
        super().__init__(policy, replace(record, promoted=promoted), _promotion_of(record))
        self.muted = not record.is_standby or record.has_claim
        self._engine_restart_ns = policy.engine_restart_ns
        self._engine_lost_ns = 0  # when the supervisor first reported the session's engine lost
        self._forced = False  # an operator has overridden the compare-and-swap of this claim
        if record.has_claim:
            self._enter(SecondaryState.CLAIMED, problems.CLAIMED_EARLIER)

    def _dispatch(self, event: ev.SecondaryEvent) -> None:
        match event:
            case ev.RecordLoaded(record):
                self._on_record(record)
            case ev.ClaimRequested(term, forced) if term == self.term:
                self._on_claim_requested(forced=forced)
            case ev.ClaimStored(term) if self._is_storing_claim(term):
                self._on_claim_stored()
            case ev.ClaimFailed(term, error, now_ns) if self._is_storing_claim(term):
                self._on_claim_failed(problems.claim_failed(error), now_ns)
            case ev.HelloReceived() if self.muted or event.term != self.term or event.guest_here:
                pass  # the engine repeats its HELLO, until its agent replaces it
            case ev.HelloReceived():  # the record names the only host that can have sent it
                self._on_hello(replace(event, protected_from="", other_machine=False, stored_term=0))
            case ev.BootPermitted(term) if term == self.term and self.state is SecondaryState.SYNCING:
                self._invalidate(problems.GUEST_RESTARTED)  # frames of the old domain may still be in flight
            case ev.SessionEvent() if self.muted:
                pass
            case _:
                super()._dispatch(event)

    def _emit(self, *instructions: ev.Instruction) -> None:
        super()._emit(*(each for each in instructions if not (self.muted and isinstance(each, ev.Reply))))

    # ------------------------------------------------------------ the stored record

    def _on_record(self, record: Ownership) -> None:
        promotion = _promotion_of(record)
        term = record.term if record.arbiter is ArbiterKind.CLUSTER else 0
        if term == self.term:
            if record.is_promotion_cancelled and self.failover.has_term:
                self._drop(problems.PROMOTION_CANCELLED)
            return
        has_won = promotion is not None and self.state in CLAIMS and self.committed is not None and not self.pending
        self.term, self.muted, self._forced = term, True, False
        self.next_epoch = max(self.next_epoch, record.next_epoch)
        if not has_won:
            self._drop(problems.term_ended(self.term))
        if promotion is not None:
            self.failover.enter(FailoverStep.TERM_STORED if has_won else FailoverStep.RESUMED)
            self._enter(SecondaryState.PROMOTING, problems.claim_won(self.term))
            self._promote()
        self.muted = record.arbiter is ArbiterKind.PAIR or not record.is_standby or record.has_claim

    def _drop(self, reason: Problem) -> None:
        """End the session without a message, and drop the replica and any incomplete claim or promotion."""
        self.failover.enter(FailoverStep.NONE)
        if self.state in (SecondaryState.WAITING, *PROMOTED):  # a promoted guest may be using the volumes
            self._enter(SecondaryState.WAITING, reason)
        else:
            self._invalidate(reason)
        self.session = SessionState()

    # ------------------------------------------------------------ the primary or its engine is lost

    def _advance_failover(self, tick: ev.Tick) -> None:
        match self.state:
            case SecondaryState.STANDBY | SecondaryState.ENGINE_LOST if tick.unreachable_ns:
                self._enter_peer_lost(problems.OWNER_UNREACHABLE)
            case SecondaryState.ENGINE_LOST if tick.now_ns - self._engine_lost_ns >= self._engine_restart_ns:
                self._enter_peer_lost(problems.ENGINE_NOT_RESTARTED)
            case SecondaryState.CLAIMING if self.failover.step is FailoverStep.NONE:
                if tick.now_ns >= self.failover.retry_ns:
                    self._fence()
            case SecondaryState.SYNCING | SecondaryState.FAILED:
                super()._advance_failover(replace(tick, neighbours_ns=None))

    def _enter_peer_lost(self, reason: Problem) -> None:
        lost = self.session.outdated
        self._enter(SecondaryState.PEER_LOST, problems.checkpoint_outdated(lost) if lost else reason)

    def _on_engine_lost(self, event: ev.EngineLostReceived) -> None:
        if self.peer.engine is not EngineStatus.REPORTED_LOST and not self.peer.host_reported_lost:
            self._engine_lost_ns = event.now_ns
            if self.state is SecondaryState.PEER_LOST:  # the host is up after all, so its agent gets a chance
                self._enter(SecondaryState.STANDBY, None)
        super()._on_engine_lost(event)

    def _on_primary_returned(self) -> None:
        super()._on_primary_returned()
        if self.state is SecondaryState.PEER_LOST:
            self._enter(SecondaryState.STANDBY, None)

    # ------------------------------------------------------------ the claim

    def _on_claim_requested(self, *, forced: bool) -> None:
        """Only an operator can claim a defective replica."""
        if forced and self.can_force:
            self._forced = True
            if self.state is SecondaryState.CLAIMED:
                self._emit(ev.StoreOverride(self.term))
        if self.state is SecondaryState.PEER_LOST and (forced or not self.defects):
            self._claim()

    def _accept_handover(self) -> None:
        """Claim at once. Also called after each later commit."""
        if self.failover.step is FailoverStep.FENCE_PENDING:
            self._fence()
        else:
            self._claim()

    def _relinquish(self, event: ev.HandoverReceived) -> None:
        """Do nothing: the agent returns the guest, by a compare-and-swap."""

    def _claim(self) -> None:
        """Stop acknowledging for the rest of this term, and store the claim. The replica has an acked epoch."""
        if not self.muted:
            self.muted = True
            self._suspend_epochs()
            self._enter(SecondaryState.CLAIMING, problems.CLAIMING)
            self._fence()

    def _fence(self) -> None:
        """The claim takes the place of the fence. Store it once every acked epoch is committed and audited."""
        if self.pending:
            self.failover.enter(FailoverStep.FENCE_PENDING)
        elif (lost := self.session.outdated) and not self._forced:
            self.reason = problems.checkpoint_outdated(lost)  # each tick checks again
        else:
            assert self.committed is not None, "a claim requires an acked epoch"
            self.failover.enter(FailoverStep.FENCING)
            merge = self.session.needs_overlay
            self._emit(ev.StoreClaim(self.term, self.committed, self.next_epoch, merge, complete=not self.defects))

    def _on_vm_lost(self, problem: Problem) -> None:
        super()._on_vm_lost(problem)
        if self.session.outdated:
            self._forced = False  # an earlier override does not cover this
            if self.state is SecondaryState.PEER_LOST:
                self.reason = problems.checkpoint_outdated(problem)

    def _is_storing_claim(self, term: int) -> bool:
        return term == self.term and self.failover.step is FailoverStep.FENCING

    def _on_claim_stored(self) -> None:
        self.failover.enter(FailoverStep.NONE)
        self._enter(SecondaryState.CLAIMED, problems.CLAIMED)
        if self._forced:
            self._emit(ev.StoreOverride(self.term))

    def _on_claim_failed(self, problem: Problem, now_ns: int) -> None:
        """Retry, and stay muted: the record may have been replaced although its write has failed."""
        self.failover.enter(FailoverStep.NONE)
        self.failover.retry_ns = now_ns + RETRY_NS
        if problem != self.reason:
            self._emit(ev.Alarm(problem))
        self.reason = problem

    def _promote(self) -> None:
        self.failover.defects_at_attempt = self.defects  # from now on, the replica is the only copy of the memory
        super()._promote()

    # ------------------------------------------------------------ operators and internal errors

    def _on_eviction(self, reason: Problem) -> None:
        if self.muted:  # the failover record stays, because a stored claim may still win
            self._drop(reason)
        else:
            super()._on_eviction(reason)

    def _inherit_before_term(self, record: Ownership, cause: Problem) -> None:
        if self.state is SecondaryState.CLAIMED:
            self.reason = problems.CLAIMED
        else:
            self.suspect = cause
            self._enter(SecondaryState.PEER_LOST, problems.replica_suspect(self.committed, cause))

    def _on_violation(self, violation: Problem) -> None:
        self.suspect = violation
        self._emit(ev.Alarm(violation, with_trace=True))
        if self.failed_over or self.state is SecondaryState.CLAIMED or self.failover.step is FailoverStep.FENCING:
            return
        self.failover.enter(FailoverStep.NONE)
        if self.muted or self.peer.reachable or self.session.replica_epoch is None:
            self._reject_replica(violation)
        else:  # see SecondaryMachine._on_violation()
            self.session.committed = self.session.replica_epoch
            self.session.abandoned, self.session.pending = self.pending, []
            self._enter(SecondaryState.PEER_LOST, problems.replica_suspect(self.committed, violation))

    # ------------------------------------------------------------ queries

    @property
    def evictable(self) -> bool:
        return super().evictable and self.failover.step is not FailoverStep.FENCING

    @property
    def awaits_fence(self) -> bool:
        """Whether the replica waits for a claim or its result."""
        return self.state in (SecondaryState.PEER_LOST, *CLAIMS) and self.committed is not None

    @property
    def can_force(self) -> bool:
        return self.awaits_fence

    @property
    def needs_invalidation(self) -> bool:
        return self.state is not SecondaryState.ENGINE_LOST and super().needs_invalidation

    def may_need_fence(self, *, recent_contact: bool) -> bool:
        return False

    @property
    def exit_delay(self) -> Problem | None:
        return problems.exit_awaits_agent(self.committed) if self.awaits_fence else super().exit_delay


def _promotion_of(record: Ownership) -> FailoverRecord | None:
    """Return the failover whose claim has won, unless it has completed or was cancelled."""
    failover = record.failover
    return failover if failover and failover.is_of(record) and not record.is_promotion_cancelled else None
