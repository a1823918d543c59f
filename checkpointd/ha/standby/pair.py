"""The pair's arbiter in the secondary: it proves that the old guest has stopped, and issues the next record. Pure.

    timeout ─► probe ─► hold ─► fence ─► claim ─► adopt the next record
                 │                │        ▲
                 ▼                ▼        └── a handover, a reboot of the peer, or `failover --force`
       wait for an engine    resume, and retry

A fence can fail, and the session then continues. So the claim, which is final, follows the proof.
"""

from __future__ import annotations

from enum import Enum, auto
from fractions import Fraction
from typing import TYPE_CHECKING, assert_never

from checkpointd.daemon.states import CLAIMABLE, CLAIMS, SecondaryState
from checkpointd.ha.failover_log import PROOF_KEPT
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.ha.standby import arbiter as a
from checkpointd.ha.standby import problems
from checkpointd.ha.standby.arbiter import RETRY_NS, Command, FailoverPolicy, Sender, Standby
from checkpointd.ha.standby.old_guest import OldGuest, OldGuestStatus
from checkpointd.ha.standby.record_writes import AdoptRecord
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import HandoverOutcome, HandoverReply, Hello, StartRequest

if TYPE_CHECKING:
    from checkpointd.wire.server import Peer

# Exceeds the epochs that can be staged before a fence and arrive after it (CHECKPOINT_BUFFERS). One more proves that
# the guest has survived.
MAX_STAGED_EPOCHS = 16
# When a host is lost, its engines' last heartbeats are at most a third of the peer timeout apart. So when one engine
# times out, only a neighbour's heartbeat within this share of the timeout proves that the host is up.
NEIGHBOUR_PROOF_AGE = Fraction(2, 3)


def proves_reboot(request: StartRequest, sender: Peer, session: tuple[Peer, Hello] | None) -> bool:
    """Return whether a start gate's `request` proves that a reboot of the primary's host has ended the guest.

    It must come from the host of the guest's last `session` (its connection and HELLO; None: there was none), with
    another boot ID. It must also have that HELLO's generations, which shows that it is not from an earlier boot, and
    that no other domain of the guest has started there since.
    """
    if session is None:
        return False
    primary, hello = session
    if (sender.key, sender.address) != (primary.key, primary.address):  # a clone of the host has its key and its record
        return False
    if not hello.info.disks:  # `xl migrate` may have moved such a guest to a third host before the reboot
        return False
    boots = request.machine, hello.info.host.machine
    return all(boots) and boots[0] != boots[1] and bool(hello.generations) and request.generations == hello.generations


class FenceStep(Enum):
    NONE = auto()
    PROBING = auto()  # a ProbePeer is in progress
    DUE = auto()  # fence once the standby is settled: an audit may fail, or a HELLO's term may supersede the replica
    FENCING = auto()  # a FencePeer is in progress, even if the guest has ended since
    BLOCKED = auto()  # the fence has failed, or the replica needs `failover --force`


class PairStandbyArbiter:
    """Decides when a pair's secondary fences and fails over. It enforces these invariants (docs/design/invariants.md):

    4. *One running guest.* A claim needs a successful fence, a handover, a reboot of the primary's host, or an
       operator's override.
    9. *Only a timeout* starts a failover. While the supervisor is reachable, a lost engine is awaited: indefinitely if
       the guest keeps running. Once it may have replied to clients for longer than --engine-restart-timeout, the
       replica is stale and needs an override, until the next engine's first epoch is committed.
    """

    needs_fence = True
    needs_agent = False
    boots_from_disks = False  # only at the request of the owner's engine, which has the evidence

    def __init__(self, policy: FailoverPolicy) -> None:
        self.step = FenceStep.NONE
        self.attempt = 0  # number of the last probe or fence; results of earlier ones are ignored
        self.old_guest = OldGuest(policy.engine_restart_ns)
        self._late_fence_ns = policy.late_fence_ns
        self._override = a.OverrideTimer()
        self._retry_ns = 0  # of a fence that has failed
        self._last_failure: Problem | None = None  # suppresses repeated alarms; cleared by the next commit
        self._fence_withheld = False  # the engine restart has timed out, but the host is spared for its other guests
        self._fences_unreachable = False  # the session had timed out when the current fence began
        # The replica's epoch at the last fence of this session that may have stopped the old guest, without proof.
        # None: there was no such fence, or the guest is known to have survived it.
        self._unproven_fence_epoch: int | None = None
        self._late_fence_until_ns: int | None = None  # until then, a failed fence may still stop the old host
        self._peer_rebooted = False  # a PeerRebooted has arrived in `peer-lost`, and no sign of the old boot since

    def handle(self, event: a.ArbiterEvent, standby: Standby) -> list[Command]:
        is_contact = isinstance(event, a.SessionStarted | a.EngineAlive | a.EngineLost | a.ContactDuringHold)
        if is_contact or standby.state is not SecondaryState.PEER_LOST:
            self._peer_rebooted = False  # the request was from a clone of that host, or the guest has a new domain
        match event:
            case a.Tick(now_ns) if self._is_override_pending(standby) and self._override.has_expired(now_ns):
                return [a.ExpireOverride()]
            case a.Tick():
                return self._on_tick(event, standby)
            case a.EngineAlive(sent_replica):
                self.old_guest.on_engine_alive(sent_replica=sent_replica)
                if standby.state in (SecondaryState.ENGINE_LOST, SecondaryState.PEER_LOST):
                    return self._cancel_failover()
            case a.EpochCommitted():
                self._on_commit(event, standby)
            case a.SessionStarted():
                self.old_guest.on_session_started(standby)
                self._unproven_fence_epoch = None
            case a.PeerRebooted():
                self._peer_rebooted = standby.state is SecondaryState.PEER_LOST
            case a.EngineLost():
                return self._on_engine_lost(event, standby)
            case a.ProbeDone(attempt) if (self.step, self.attempt) == (FenceStep.PROBING, attempt):
                return self._on_probe_done(event, standby)
            case a.FenceDone(attempt) if (self.step, self.attempt) == (FenceStep.FENCING, attempt):
                return self._on_fence_done(event, standby)
            case a.ContactDuringHold(new_engine) if new_engine or self._fences_unreachable:
                return [a.CancelFence()]  # but not for a supervisor that keeps reporting a stalled guest
            case a.ReplicaDropped(evicted):
                commands = self._cancel_failover()
                # A promotion without its failover record counts as completed, so only `discard` itself removes that.
                return [a.ClearFailoverRecord()] if evicted and not standby.record.never_ran else commands
            case a.ReplicaSuspect(fence_begun) if self.step is not FenceStep.FENCING:
                self.step, self._retry_ns = FenceStep.BLOCKED, 0
                if fence_begun:
                    self._unproven_fence_epoch = standby.epoch
            case a.ProbeDone() | a.FenceDone() | a.ContactDuringHold() | a.ReplicaSuspect():
                pass  # their conditions above do not hold
            case a.RecordLoaded(record) if record.awaits_first_boot and record.term > standby.record.term:
                return [a.Obey(record)]
            case a.RecordLoaded() | a.ClaimRequested():
                pass  # a pair has no agent that changes the record or orders a claim
            case _:
                assert_never(event)
        return []

    def advance(self, standby: Standby) -> list[Command]:
        record = standby.record
        if not self._is_override_pending(standby):
            self._override.reset()
        if not standby.settled or self.step is FenceStep.FENCING:
            return []
        if record.is_promotion_cancelled:
            return [AdoptRecord(record.term, record.relinquish_record())]
        if standby.state is SecondaryState.CLAIMED and (standby.overridden or not standby.defect):
            return [AdoptRecord(record.term, record.claim_record())]  # the claim has its proof, so it has won
        if standby.handed_over and standby.state in CLAIMABLE and not standby.defect:
            # The old guest is paused at the replica's epoch, however long it has had no engine.
            return self._claim(problems.HANDED_OVER, "its primary has handed it over", complete=True)
        return self._fence(standby) if self.step is FenceStep.DUE else []

    def _is_override_pending(self, standby: Standby) -> bool:
        """Return whether a `failover --force` is pending and no fence is in progress, so that its timeout applies."""
        return standby.overridden and self.step is not FenceStep.FENCING

    # ------------------------------------------------------------ the primary is reachable

    def _on_commit(self, event: a.EpochCommitted, standby: Standby) -> None:
        if event.of_session:
            self.old_guest.on_commit(standby)
        self._last_failure = None
        if self._unproven_fence_epoch is not None and event.epoch > self._unproven_fence_epoch + MAX_STAGED_EPOCHS:
            self._unproven_fence_epoch = None

    def _cancel_failover(self) -> list[Command]:
        """Abandon the failover, and remove the failover record that a failed fence has left.

        Does nothing during a fence, which ends only with its FenceDone.
        """
        if self.step is FenceStep.FENCING:
            return []
        self.step = FenceStep.NONE
        return [a.ClearFailoverRecord()] if self.may_have_stopped_guest() else []

    # ------------------------------------------------------------ the primary or its engine is lost

    def _on_tick(self, tick: a.Tick, standby: Standby) -> list[Command]:
        self.old_guest.tick(tick.now_ns, standby)
        was_withheld, self._fence_withheld = self._fence_withheld, False
        if not (standby.unreachable_ns or standby.engine_reported_lost):
            return []
        if standby.state is SecondaryState.STANDBY and standby.unreachable_ns:
            return [a.DeclareLost(problems.PROBING), self._probe()]
        # The state of one guest never justifies fencing a host from which other guests' heartbeats arrive.
        has_neighbours = tick.neighbours_ns is not None and not standby.host_reported_lost
        if has_neighbours and (standby.state is SecondaryState.ENGINE_LOST or self.step is FenceStep.BLOCKED):
            return self._spare_host(tick, standby, was_withheld=was_withheld) + self._probe_again(standby)
        if standby.state is SecondaryState.ENGINE_LOST:
            if not self.old_guest.restart_timed_out(tick.now_ns):
                return self._probe_again(standby)
            self.step = FenceStep.DUE
            return [a.DeclareLost(problems.ENGINE_RESTART_TIMEOUT)]
        if self.step is FenceStep.BLOCKED and standby.settled and (standby.overridden or tick.now_ns >= self._retry_ns):
            return self._fence(standby)
        return []

    def _spare_host(self, tick: a.Tick, standby: Standby, *, was_withheld: bool) -> list[Command]:
        """Wait for a new engine instead of fencing the primary's host, on which other guests are still reachable.

        The guest is assumed to be running if its supervisor is unreachable too, and has not reported a stall.
        `was_withheld`: the fence was already overdue at the last tick, so its alarm is not repeated.
        """
        assert tick.neighbours_ns is not None, "a neighbour is reachable"
        commands: list[Command] = []
        if self.step is FenceStep.BLOCKED:
            self.step = FenceStep.NONE
            self.old_guest.on_engine_lost(standby.last_contact_ns)
            commands += [a.AwaitEngine(problems.NEIGHBOURS_REACHABLE), a.Alarm(problems.NEIGHBOURS_REACHABLE)]
        if standby.unreachable_ns and self.old_guest.status is not OldGuestStatus.STALLED:
            self.old_guest.assume_running(tick.neighbours_ns, standby)
        self._fence_withheld = self.old_guest.restart_timed_out(tick.now_ns)
        if self._fence_withheld and not was_withheld:
            commands.append(a.Alarm(problems.FENCE_WITHHELD))
        return commands

    def _on_engine_lost(self, event: a.EngineLost, standby: Standby) -> list[Command]:
        self.old_guest.on_engine_reported_lost(event.now_ns, standby, running=event.running, is_open=event.output_open)
        if standby.state is SecondaryState.ENGINE_LOST:
            self.step = FenceStep.NONE  # any probe was started because the supervisor was unreachable
            return [a.AwaitEngine(event.reason)]
        in_time = standby.state is SecondaryState.PEER_LOST and not self.old_guest.restart_timed_out(event.now_ns)
        if not (standby.state is SecondaryState.STANDBY or in_time):
            return []
        commands = self._cancel_failover()
        if event.running:  # so no fence has stopped it
            self._unproven_fence_epoch = None
        return [*commands, a.AwaitEngine(event.reason)]

    def _probe(self) -> a.ProbePeer:
        self.step, self.attempt = FenceStep.PROBING, self.attempt + 1
        return a.ProbePeer(self.attempt)

    def _probe_again(self, standby: Standby) -> list[Command]:
        return [self._probe()] if standby.unreachable_ns and self.step is not FenceStep.PROBING else []

    def _on_probe_done(self, event: a.ProbeDone, standby: Standby) -> list[Command]:
        view, first_probe = event.view, standby.state is SecondaryState.PEER_LOST
        self.step = FenceStep.NONE
        # If the probe is inconclusive, other guests' heartbeats prove that the host is up. It is then not fenced for
        # one hung engine or one dead connection. After the first probe, those engines' own timeouts apply.
        neighbour_alive = (
            view.alive is None
            and not (standby.host_reported_lost or standby.overridden)
            and event.neighbour_age is not None
            and event.neighbour_age < (NEIGHBOUR_PROOF_AGE if first_probe else 1)
        )
        if view.another_engine:
            self.old_guest.on_other_engine_attached(event.now_ns, standby)
        engine_gone = neighbour_alive or view.another_engine or (view.alive is True and view.engine_attached is False)
        if first_probe and engine_gone:
            self.old_guest.on_engine_detached(event.now_ns)
            reason = problems.NEIGHBOURS_REACHABLE if neighbour_alive else problems.engine_lost(view.detail)
            return [a.AwaitEngine(reason), a.Alarm(reason)]
        if not first_probe and (view.alive or neighbour_alive):
            return []
        if standby.overridden and not standby.settled:
            return []  # probe again: the override may lapse, and the neighbours would then be fenced
        self.step = FenceStep.DUE
        return [a.DeclareLost(problems.fencing(view.detail))]

    # ------------------------------------------------------------ the proof

    def _fence(self, standby: Standby) -> list[Command]:
        """Return the commands that fence the primary, or that claim the guest at once: after `failover --force`, or if
        a fence has failed and the primary's host has rebooted.

        A stale or defective replica causes no fence, and waits for that override.
        """
        stale_ns = self.old_guest.stale_ns(standby)
        if standby.overridden:
            proof = "an operator confirmed that the guest no longer runs on the primary's host"
            return self._claim(problems.fenced(proof), proof, complete=not stale_ns, forced=True)
        if standby.defect or stale_ns:
            return self._block(standby.defect or problems.replica_stale(standby.epoch, stale_ns))
        if self._peer_rebooted and self.step is FenceStep.BLOCKED:  # a fence that works is the stronger proof
            proof = "the primary's host has rebooted, and has not started the guest"
            return self._claim(problems.fenced(proof), proof, complete=True)
        self.step, self.attempt = FenceStep.FENCING, self.attempt + 1
        self._unproven_fence_epoch, self._fences_unreachable = standby.epoch, standby.unreachable_ns > 0
        return [a.Hold(), a.FencePeer(self.attempt)]

    def _on_fence_done(self, event: a.FenceDone, standby: Standby) -> list[Command]:
        result = event.result
        self.step = FenceStep.NONE
        if standby.state is not SecondaryState.PEER_LOST:  # the guest has ended meanwhile
            alarms = [a.Alarm(problems.fenced_after_end(result.detail))] if result.fenced else []
            return [a.ClearFailoverRecord(), *alarms, a.Resume()]
        if result.fenced:
            return self._claim(
                problems.fenced(result.detail), result.detail, complete=not self.old_guest.stale_ns(standby)
            )
        commands: list[Command] = []
        if event.cancelled:
            commands.append(a.ClearFailoverRecord())
            self._unproven_fence_epoch = None
        else:
            self._late_fence_until_ns = event.now_ns + self._late_fence_ns
        self._retry_ns = event.now_ns + RETRY_NS
        return [*commands, *self._block(problems.not_fenced(result.detail)), a.Resume()]

    def _block(self, problem: Problem) -> list[Command]:
        alarms = [a.Alarm(problem)] if problem != self._last_failure else []
        self.step, self._last_failure = FenceStep.BLOCKED, problem
        return [*alarms, a.DeclareLost(problem)]

    def _claim(self, reason: Problem, proof: str, *, complete: bool, forced: bool = False) -> list[Command]:
        # The failover record now belongs to the claim, so _cancel_failover() must not remove it.
        self.step, self._unproven_fence_epoch = FenceStep.NONE, None
        return [a.Claim(reason, proof[:PROOF_KEPT] or "it was fenced", complete=complete, forced=forced)]

    # ------------------------------------------------------------ queries

    def accepts_override(self, standby: Standby) -> bool:
        if standby.state in CLAIMS:
            return standby.defect is not None and not standby.overridden
        if standby.state is SecondaryState.ENGINE_LOST:
            waits = self.old_guest.status is OldGuestStatus.RUNNING or self._fence_withheld
        else:
            waits = self.step in (FenceStep.FENCING, FenceStep.BLOCKED)
        return waits and standby.unreachable_ns > 0

    def awaits_primary(self, standby: Standby) -> bool:
        """Return whether the secondary must delay its exit, because the replica may still be needed for a failover.

        It need not for a stale replica once the probe of the primary has ended, or while the guest has long had no
        engine that could invalidate the replica.
        """
        if standby.state is SecondaryState.PEER_LOST:
            return self.step is not FenceStep.BLOCKED or not self.old_guest.stale_ns(standby)
        return not self.old_guest.ahead_ns(standby)

    def mutes(self, record: Ownership) -> bool:
        """Return False: a pair's secondary must keep replying, as nothing else informs the primary of a failover."""
        return False

    def may_have_stopped_guest(self) -> bool:
        return self._unproven_fence_epoch is not None

    def may_yet_stop_guest(self, standby: Standby) -> bool:
        return self._late_fence_until_ns is not None and standby.last_contact_ns < self._late_fence_until_ns

    @staticmethod
    def refusal(record: Ownership, sender: Sender) -> None:
        """Return None, because a pair's secondary refuses no engine permanently.

        If the engine belongs to a cluster, it retries until this host has adopted the cluster's record too.
        """

    @staticmethod
    def admits(record: Ownership, sender: Sender, *, guest_here: bool = False) -> bool:
        """Return whether to answer a HELLO: yes if it is from a pair's engine, unless a relinquish is in progress.

        The term is not checked, because a pair's secondary adopts terms from HELLO.
        """
        return sender.arbiter is ArbiterKind.PAIR and not record.is_promotion_cancelled

    @staticmethod
    def admits_learner(record: Ownership, sender: Sender, generations: tuple[str, ...]) -> bool:
        """Return whether this host may receive the disks of a stopped guest in an offline switchover.

        That is refused during a takeover, and if the copy here is the sender's own or can already boot in its place.
        The term is not checked, because the containment check decides which copy is newer.
        """
        is_same_copy = record.copy is Copy.CURRENT and record.generations == generations
        return sender.arbiter is ArbiterKind.PAIR and not (record.has_claim or record.never_ran or is_same_copy)

    @staticmethod
    def handover_reply(record: Ownership, term: int, *, guest_here: bool | None) -> HandoverReply:
        if record.has_not_taken_over(term) and guest_here is False:
            return HandoverReply(HandoverOutcome.DECLINED, problems.HANDOVER_WITHOUT_REPLICA)
        if record.copy is Copy.CURRENT and record.term > term and guest_here:  # an operator has booted it
            return HandoverReply(HandoverOutcome.RUNNING)
        return HandoverReply(HandoverOutcome.PENDING, problems.HANDOVER_UNDECIDED)

    @staticmethod
    def may_boot(record: Ownership) -> bool:
        return True
