"""The primary's state machine: decides what the engine does next. Pure: no I/O, no clock.

    from                      to            when
    connecting                syncing       the secondary accepts the session
    syncing                   mirrored      a disk epoch is acked
    syncing, mirrored         protected     a checkpoint is acked in time
    protected                 mirrored      either host drops the memory (memory_attempts.py)
    protected                 syncing       a checkpoint is overdue
    mirrored, protected       syncing       the disks need a resync, or the replica was dropped
    replicating               disconnected  heartbeats or acks time out
    disconnected              (previous)    the same process of the secondary reconnects
    replicating               invalidating  the secondary shuts down, or output has been buffered for too long
    invalidating              disconnected  heartbeats or acks time out
    invalidating              connecting    the replica is invalidated; buffering ends
    any before stopping       connecting    the secondary has restarted, or requests a full sync
    protected                 handed-over   the last epoch of a switchover is acked, and the handover is stored
    replicating               handed-over   this host is unfit, and yields without a last epoch (yield_policy.py)
    connecting                handed-over   this host's storage has failed, and the secondary has only the disks
    handed-over               connecting    the secondary will never start the guest from that epoch
    handed-over               stopped       the guest runs on the secondary, SIGTERM, or an operator's override
    any                       stopping      SIGTERM, the guest ends, or protection is aborted, and a replica may exist
    stopping                  stopped       the replica is invalidated, or the request times out
    any                       stopped       the cluster's agent detaches the engine
    any                       stopped       no replica exists, the session is refused, or this host is lost
    disconnected, connecting  stopped       the secondary is fenced; another engine continues in a later term

*Replicating* stands for syncing, mirrored and protected.

The machine changes no term and no owner. It reports to its arbiter (ha/owner/arbiter.py), and obeys the decision.

Invariants enforced here (see docs/design/invariants.md):

1. *Output commit.* `ReleaseOutput(n)` is issued only after the secondary has acked all of the epoch that closed n.
   Parts are acked in the order in which they were staged. `UnplugOutput` is issued only while no replica exists: the
   secondary has invalidated it (`Invalidated`, `ReplicaRejected`), has none (`HelloAcked`, `NoReplicaReceived`), or has
   relinquished the guest (`HandoverDeclined`, and then a refusal from a later term).
3. *No dirty page is lost.* The dirty bits of a part are cleared only at the ack of its epoch's final part. Every other
   outcome goes through `DiscardInFlight`, which marks the pages as pending again before an arena is reused. An arena is
   free only when its part is acked, because a retransmission reads it again.

At most one part is on the wire at a time. The others wait in their arenas, to be sent or acked.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, assert_never

from checkpointd.daemon.states import PrimaryState
from checkpointd.ha.owner.arbiter import FailedOver, HandedBack, LaterTerm, OwnerArbiter, OwnerReport, SwitchedOver
from checkpointd.ha.ownership import OVERRIDE_TERM_STEP, LastYield
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.hypervisor.base import PAGE_SIZE, EndReason, SuspendState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.exit_status import ExitStatus, FailedYield
from checkpointd.primary.machine.inflight import InFlightPart, InFlightParts
from checkpointd.primary.machine.invalidation import PendingInvalidation, PendingShutdown
from checkpointd.primary.machine.memory_attempts import MemoryAttempts, MemoryStep
from checkpointd.primary.machine.next_epoch import CapturePhase, NextEpoch
from checkpointd.primary.machine.output_delay import INVALIDATE_FRACTION, MEMORY_FRACTION, OutputDelayLimit, reply_ns
from checkpointd.primary.machine.scheduler import NEVER, Trigger
from checkpointd.primary.machine.states import (
    BELOW_PROTECTED,
    INTERRUPTED,
    REPLICATING,
    UP_TO_DATE,
    OutputCommit,
    violated_fact,
)
from checkpointd.primary.machine.switchover import PendingHandover, Switchover
from checkpointd.primary.machine.yield_policy import YieldPolicy
from checkpointd.util import failpoints
from checkpointd.util.errors import HostLostError, ProtectionLostError, RefusedError, SplitBrainError
from checkpointd.util.fitness import NO_EVIDENCE, Condition
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.primary.machine.policy import PrimaryPolicy

# --peer-timeout is multiplied by this while the secondary has no epoch and no output is buffered. On a slow link, as
# between hosts that have just booted, a full sync that is interrupted at every timeout might never complete.
FULL_SYNC_TIMEOUT_FACTOR = 10
# A secondary that is short of CPU time needs many turns of its loop for a part, each as long as a heartbeat's delay.
TURNS_PER_PART = 30
# Times --peer-timeout, for the secondary to accept a session while output is buffered. It covers one repeated HELLO.
BLOCKED_CONNECT_TIMEOUT_FACTOR = 2
# ns; the first and the longest delay before retrying a session that was refused for a temporary cause.
FIRST_RETRY_NS = 1_000_000_000
LAST_RETRY_NS = 30_000_000_000
# ns; time limit for sending the last disk writes of a guest that has ended. They amount to tens of MiB, such as file
# system journals, which takes seconds on a slow link. A rebooting guest waits meanwhile.
LAST_WRITES_NS = 30_000_000_000
# ns for which a sync cannot converge before another standby is worth a try. It outlasts a throttle's first backoff.
TOO_SLOW_NS = 75_000_000_000
# A client may wait for two disk epochs. A trial epoch passes if a further one would still fit --max-output-delay.
EPOCHS_PER_WAIT = 3


_CaptureResult = e.Staged | e.DiskEpochStaged | e.StageFailed | e.ArenaOverflow | e.GuestSuspended | e.SuspendDelayed
_PendingRequest = PendingInvalidation | PendingShutdown | PendingHandover


class PrimaryMachine:
    """Decides what the engine of one guest does next.

    Pass each event to handle(), and execute the returned instructions in order. Pass a Tick by deadline() at the
    latest. All other members are read-only. Times are nanoseconds of the driver's monotonic clock.
    """

    def __init__(
        self,
        policy: PrimaryPolicy,
        arbiter: OwnerArbiter,
        first_epoch: int,
        now: int,
        *,
        buffering: bool = False,
        replicated: bool = False,
        ungated: bool = False,
        unprotected: Problem | None = None,
        term: int = 1,
        handed_over: e.SendHandover | None = None,
        last_yield: LastYield | None = None,
        failed_yield: FailedYield | None = None,
    ) -> None:
        """`buffering`, `replicated`: an earlier engine has left output buffered, or may have left a replica. `ungated`:
        the domain has bypassed the start gate, so the secondary may be running the guest. `unprotected`: start in the
        state `unprotected`, for this reason. `term`: the guest's term on this host. `handed_over`: an earlier engine's
        handover; start in that state. `last_yield`: what has moved the guest here. `failed_yield`: as in the previous
        engine's ExitStatus.
        """
        self.policy = policy
        self._arbiter = arbiter
        self.state = PrimaryState.UNPROTECTED if unprotected else PrimaryState.CONNECTING
        self.reason: Problem | None = unprotected or problems.WAITING_FOR_PEER  # why the machine is in this state
        self.acked_epoch: int | None = None  # cleared by a full sync, and when the secondary drops its replica
        self.output = OutputCommit(buffering=buffering, replicated=replicated)
        self.peer_up = False  # the secondary has accepted the session, and has not timed out since
        self.peer_lost = False  # the secondary has timed out, or accepts no session
        self.fitness = self.peer_fitness = NO_EVIDENCE  # as in the last FitnessChanged
        self._yield = YieldPolicy(policy, last_yield, failed_yield)
        self._earlier_epoch: int | None = None  # epoch of an earlier session's replica that has all released output
        self._logs_memory = False  # the guest's dirty log is enabled, which outlasts an attempt and a session
        self._has_checkpoint = False  # `acked_epoch` has the guest's memory, which has not been dropped since
        self._memory: MemoryAttempts | None = None  # None: the session has no disk epochs
        self._connecting_ns = now  # when the state `connecting` last began
        self._had_session = False  # a secondary has accepted a session of this engine
        self._was_declined = False  # the secondary has declined a handover, and has accepted no session since
        self._has_resumed = False  # the session was resumed, and no epoch has been acked since
        self._sync_acked_ns = 0  # the last ack of an unbuffered sync; the timeout is short again soon afterwards
        self._last_stall_ns = 0  # _stall_ns() of the last acked part, at its ack
        self._ungated = ungated
        self._term = term
        self._next = NextEpoch(policy, first_epoch, now)
        self.scheduler = self._next.scheduler
        self.flow = self._next.flow
        self._in_flight = InFlightParts(policy.arenas)
        self._delay_limit = OutputDelayLimit()
        self._invalidation: PendingInvalidation | None = None
        self._shutdown: PendingShutdown | None = None
        self._switchover = Switchover(self._yield, self._emit)
        self._handover = PendingHandover(handed_over) if handed_over else None
        if handed_over:
            self.state = PrimaryState.HANDED_OVER
            self.reason = problems.handed_over(handed_over.epoch, handed_over.fault)
        self._resize = False  # a StopRequested has asked to grow the disks
        self._last_writes_deadline: int | None = None  # set when the guest ends
        # Event types that have raised an alarm. They can occur ten times a second, so further alarms are suppressed
        # until an epoch is captured in a single checkpoint.
        self._alarmed: set[type[e.PrimaryEvent]] = set()
        self._last_tick = e.Tick(), now
        self.transmitting_ns = 0  # total time in which the link has carried a part
        self._hello_ns = now  # when the last HELLO was sent to resume the session
        self._retry_ns: int | None = None  # when to retry after a temporary refusal
        self._retry_after_ns = FIRST_RETRY_NS  # doubles with each such refusal; reset by an acked epoch
        # The time of the current event, and the instructions that result from it. Set by handle().
        self._now = now
        self._out: list[e.Instruction] = []

    # ------------------------------------------------------------ interface to the driver

    @property
    def epoch(self) -> int:
        """The number of the epoch that is being captured."""
        return self._next.number

    @property
    def in_flight(self) -> int:
        """The number of parts that are staged and not acked."""
        return len(self._in_flight)

    @property
    def expects_replica(self) -> bool:
        """Whether the secondary has acked an epoch or reported a replica, and has not lost it since. Thread-safe."""
        return self.acked_epoch is not None or self._earlier_epoch is not None

    @property
    def awaits_peer(self) -> bool:
        """Whether an unreachable secondary may have a replica, so that only fencing or an override can unblock
        output.
        """
        waiting = self.state in (PrimaryState.CONNECTING, PrimaryState.DISCONNECTED)
        return waiting and self.output.replicated and not self.peer_up

    @property
    def switching(self) -> bool:
        """Whether a switchover is in progress."""
        return self._switchover.is_pending or self._handover is not None

    @property
    def switchover_problem(self) -> Problem | None:
        """Why the last switchover has failed."""
        return self._switchover.problem

    @property
    def suspend_problem(self) -> Problem | None:
        """Why the guest does not suspend for a checkpoint. None if it suspends, or is only flushing its disk writes."""
        return self._next.suspend.problem if self.state in REPLICATING and not self._next.is_flushing else None

    @property
    def backs_off(self) -> bool:
        """Whether the sync is being delayed, because late acks have repeatedly ended the protection, or because the
        guest has long written too fast for this secondary.
        """
        since = self._next.futile_since
        is_too_slow = since is not None and self._now - since >= TOO_SLOW_NS and self.sync_may_wait
        return is_too_slow or self._delay_limit.backs_off(self._now)

    @property
    def backoff(self) -> e.Backoff | None:
        """The backoff after --max-output-delay, for the next engine that the same secondary process accepts."""
        return self._delay_limit.backoff(self._now)

    @property
    def shortfall(self) -> Problem | None:
        """Why the sync does not complete although it advances: the guest writes too fast for --max-output-delay."""
        if not self.sync_may_wait or (factor := self.flow.admission.shortfall(self._now)) <= 1:
            return None
        return problems.too_slow(self.flow.window.link_rate, factor, self.flow.window.bottleneck)

    @property
    def backpressure(self) -> bool:
        """Whether the guest's disk writes are to wait if the write log is full. True only while replication is expected
        to free space in it.
        """
        if self._capture_stopped or not self.policy.max_throttle:
            return False
        if self._is_unbuffered_sync:  # a client may wait for such a write, which no buffered output shows
            is_late = self.flow.window.oldest_ns(self._now) > self.policy.suspension_limit_ns
            if is_late or self.flow.admission.is_backing_off(self._now):
                return False
        is_idle = self.state in REPLICATING and not (self._in_flight or self._next.is_failing)
        return is_idle or self._now - self.flow.progress_ns <= self.policy.ack_timeout_ns

    @property
    def write_limit(self) -> int | None:
        """The bytes of unacknowledged disk writes above which backpressure applies. None: most of the write log."""
        if self.state is PrimaryState.PROTECTED or self._next.suspend.problem:
            return None
        return self.flow.window.write_limit if self._next.takes_disk_epochs else None

    @property
    def memory_refusal(self) -> Problem | None:
        """Why the secondary does not accept the memory of a guest that it mirrors."""
        return self._memory.refusal if self._memory and self._wants_memory else None

    @property
    def memory_obstacle(self) -> Problem | None:
        """Why a mirrored guest that is to become protected cannot do so now, whichever host is the cause."""
        is_kept_back = self.state is PrimaryState.MIRRORED and self._wants_memory
        return self.memory_refusal or self.suspend_problem or self.shortfall if is_kept_back else None

    @property
    def guest_stopped(self) -> bool:
        """Whether the guest is stopped for a switchover."""
        return self._handover is not None or self._switchover.guest_stopped

    @property
    def needs_last_checkpoint(self) -> bool:
        """Whether a switchover is in progress that will take a last checkpoint, for which COLO has to end."""
        return self._switchover.needs_last_checkpoint

    @property
    def keeps_replica(self) -> bool:
        """Whether the replica is kept as the better copy, because this host's storage or device model has failed."""
        return self.output.replicated and self._yield.replica_is_better

    @property
    def yield_obstacle(self) -> Problem | None:
        """Why the guest is not moved to its standby although this host is unfit. None: nothing prevents a yield."""
        if self.state in (PrimaryState.HANDED_OVER, PrimaryState.STOPPED):
            return None
        return self._yield.obstacle(self._now, has_replica=self._replica_epoch is not None)

    @property
    def sync_may_wait(self) -> bool:
        """Whether no output waits for the sync, so that it may be queued and rate-limited."""
        return self.state in BELOW_PROTECTED and (self._is_unbuffered_sync or self._next.takes_disk_epochs)

    @property
    def _is_unbuffered_sync(self) -> bool:
        return not self.output.buffering and self.state is PrimaryState.SYNCING

    @property
    def peer_timeout_ns(self) -> int:
        """The time without a message after which the secondary counts as lost.

        It exceeds --peer-timeout during a first sync without buffered output. It also does if the secondary's recent
        replies were late, unless an invalidation is pending.
        """
        if self.acked_epoch is None and not self.output.buffering:
            return FULL_SYNC_TIMEOUT_FACTOR * self.policy.peer_timeout_ns
        delay_ns = 0 if self._invalidation else self._last_tick[0].delay_ns
        return self.policy.peer_timeout_ns + (delay_ns and reply_ns(self.policy, delay_ns))

    @property
    def sync_delay_ns(self) -> int:
        """The ns by which the secondary's recent replies were late. Timeouts and retries of a sync are extended by it.

        0 unless a sync is in progress without buffered output.
        """
        tick, _ = self._last_tick
        replies = self._now - tick.last_contact_ns <= self.policy.ack_timeout_ns
        return tick.delay_ns if self._is_unbuffered_sync and replies else 0

    @property
    def allowance_ns(self) -> int:
        """The extra time that a sync's part gets before it times out, because the secondary's replies are late."""
        return TURNS_PER_PART * self.sync_delay_ns

    @property
    def idle_ns(self) -> int:
        """The ns for which the driver may omit its periodic ticks. 0 unless a sync waits while heartbeats are late."""
        is_idle = self._is_unbuffered_sync and not (self.in_flight or self.flow.is_suspended)
        return self._next.poll_ns if is_idle else 0

    def deadline(self) -> int | None:
        """Return the latest time for the next Tick. None: there is no deadline."""
        if self._shutdown is not None:
            return self._shutdown.deadline
        start = NEVER if self._next_arena() is None else self._next.start
        deadline = min(self._next.throttle_deadline, start, self._disk_epoch_at)
        return None if deadline == NEVER else deadline

    def handle(self, event: e.PrimaryEvent, now: int) -> list[e.Instruction]:
        """Process an event, and return the resulting instructions. After a capture, SuspendGuest, ProbeGuest
        or StoreHandover, the next event must be its result, apart from measurements.
        """
        if self.state is PrimaryState.STOPPED:
            return []
        if isinstance(event, e.Measurement):
            self._next.measured(event, now)
            return []
        if isinstance(event, e.BuffersResized):
            self.policy = replace(self.policy, arena_pages=event.sizes.arena, cache_pages=event.sizes.cache)
            self.flow.resize(self.policy)
            return []
        if isinstance(event, _CaptureResult):
            self.flow.window.blocked_ns += now - self._now
        self._now, self._out = now, []
        if isinstance(event, e.DetachRequested):
            self._exit(ExitStatus(0, problems.DETACHED, detached=True))
        elif isinstance(event, e.PolicyChanged):
            self._set_policy(self.policy.changed_to(event.policy, now))
            self._delay_limit.end_wait()
        elif isinstance(event, e.FenceDelayChanged):
            self._arbiter.set_fence_delay(event.delay_ns)
        elif isinstance(event, e.FitnessChanged):
            self.fitness, self.peer_fitness = event.own, event.peer
            self._yield.fitness_changed(event.own, event.peer)
        elif isinstance(event, e.ColoUseChanged):
            self._switchover.colo_changed(in_use=event.in_use)
        elif isinstance(event, e.PeerFenced | e.FenceFailed):
            self._on_fence_done(event)
        elif self._handover is None:
            self._dispatch(event)
        else:
            self._dispatch_handed_over(event, self._handover)
        if self.state in REPLICATING and (send := self._in_flight.send(now)):
            self._emit(send)
        resyncing = self._next.has_resync and self._replica_epoch is not None
        is_disconnected = self.state is PrimaryState.DISCONNECTED
        self._yield.update(now, disconnected=is_disconnected, resyncing=resyncing, reboots=self._would_reboot)
        if self._switchover.is_pending or self._yield.fault:
            self._switchover.advance(self._replica_epoch, self.in_flight, now, keeps_replica=self.keeps_replica)
        self._limit_throttle()
        self._resume_if_due()
        # After an empty iteration, let the driver serve its queue: all are empty if the secondary has every page.
        if not (isinstance(event, e.Staged) and event.pages == 0 and self._next.phase is CapturePhase.PRECOPY):
            self._capture_next()
        self._check_invariants()
        return self._out

    def _dispatch(self, event: e.ProtectionEvent) -> None:
        match event:  # those of each epoch first, because the cases are tested in order
            case e.Tick():
                self._on_tick(event)
            case e.Staged():
                self._on_staged(event)
            case e.DiskEpochStaged():
                self._on_disk_epoch_staged(event)
            case e.Acked(epoch, part):
                while head := self._in_flight.acked(epoch, part, self._now, disks_only=event.disks_only):
                    self._complete_part(head)
            case e.HelloAcked():
                self._on_hello_ack(event)
            case e.NoReplicaReceived() if self.state is PrimaryState.CONNECTING:  # no epoch can be in flight
                self._peer_has_no_replica()
            case e.RefusedReceived("storage", text):
                self._retry_session(problems.peer_storage_unusable(text))
            case e.RefusedReceived("peer-memory-tight" | "replica-unavailable" as code, text):
                self._retry_session(problems.peer_without_memory(code, text))
            case e.RefusedReceived("internal-error" | "disks-kept" | "yield-impossible") if (
                self._shutdown and not self._end_sent
            ):
                self._on_invalidated()
            case e.RefusedReceived("disks-kept"):
                self._on_disks_kept(problems.DISKS_KEPT)
            case e.RefusedReceived("yield-impossible"):
                self._on_disks_kept(problems.DISKS_KEPT_UNFIT)
            case e.RefusedReceived("internal-error", text):
                self._retry_session(problems.peer_internal_error(text))
            case e.RefusedReceived():
                self._on_refused(event)
            case e.MemoryReported():
                self._on_memory_reported(event)
            case e.DigestsReceived():
                self._on_digests()
            case e.ArenaOverflow():
                self._next.overflowed(event, self._now, buffering=self._awaits_checkpoint)
            case e.GuestSuspended():
                self._next.suspended(event, self._now, buffering=self._awaits_checkpoint)
            case e.StageFailed():
                self._on_stage_failed(event)
            case e.WriteLogOverflow():
                self._alarm_once(event, problems.WRITE_LOG_OVERFLOW)
                self._next.write_log_overflowed(self._now, in_sync=self._is_unbuffered_sync)
                self._enter(PrimaryState.SYNCING, problems.WRITE_LOG_OVERFLOW)
            case e.ReplicaUnreadable(problem):
                if self.state in UP_TO_DATE:
                    self._enter(PrimaryState.SYNCING, problem)
                    self._next.start_sync()
            case e.VolumeFailed(problem):
                self._yield.volume_failed(problem)
                if self.state is not PrimaryState.STOPPING:
                    self._abort(problem)
            case e.SuspendDelayed():
                self._on_suspend_delayed(event)
            case e.CheckpointRequested(trigger):
                self.scheduler.request(trigger, self._now)  # without a free arena, it starts as soon as there is one
                if trigger is Trigger.DISKS_FULL:
                    self._next.disks_full(self._now, awaits_acks=not self._has_checkpoint and self.in_flight > 0)
            case e.ColoChanged(active):
                self.scheduler.colo_changed(self._now, active=active)
                self.flow.window.set_clients(has_clients=True)  # until the next checkpoint decides
            case e.Sent(epoch, part):
                self._in_flight.delivered(epoch, part, self._now)
            case e.SendFailed(epoch, part, error):
                # An unacked part is still in its arena, and the secondary will report which frames are missing.
                if self._in_flight.delivered(epoch, part, self._now, complete=False):
                    self._alarm_once(event, problems.send_failed(epoch, error))
            case e.FramesMissing(epoch, part, ranges):
                if send := self._in_flight.resend(epoch, part, ranges, self._now):
                    self._emit(send)
            case e.Deferred():
                self._on_deferred(event)
            case e.ReplicaRejected():
                self._on_replica_rejected(event)
            case e.ReplicaDropped(epoch) if epoch >= (self.acked_epoch or 0):  # otherwise an ack has overtaken it
                if self.acked_epoch is not None and self.state in REPLICATING:
                    self._emit(e.Alarm(problems.REPLICA_DROPPED))
                    self._enter(PrimaryState.SYNCING, problems.REPLICA_DROPPED)
                self.acked_epoch = self._earlier_epoch = None
                self._has_checkpoint = False
            case e.GuestProbed(alive=alive):
                self._send_invalidate(guest_alive=alive)
            case e.InvalidatedReceived():
                self._on_invalidated()
            case e.PeerShutdownRequested():
                is_inherited = self.expects_replica and self.acked_epoch is None
                is_untested = is_inherited and self.fitness.storage.condition is Condition.UNKNOWN
                if not (self.awaits_yield or is_untested):  # the secondary repeats its request
                    request = e.SendInvalidate(problems.PEER_SHUTTING_DOWN)
                    self._invalidate(PendingInvalidation(request, problems.PEER_STOPPED))
            case e.StandaloneForced(last_contact_ns):
                self._continue_alone(self._forced_term, last_contact_ns, "confirmed by the operator")
            case e.GuestEnded(reason):
                self._yield.storage_polled(waiting=event.storage_waiting)
                self._on_guest_ended(reason)
            case e.Unprotectable(problem, exit_code, accepted) if self.state is not PrimaryState.STOPPING:
                self._abort(problem, exit_code, in_session=accepted)
            case e.StopRequested(resize):
                self._resize |= resize
                self._stop(problems.STOP_REQUESTED, ExitStatus(0, problems.STOPPED))
            case e.SwitchoverRequested(urgent):
                self._switchover.request(self.state, self.policy, self._now, urgent=urgent)
            case e.SwitchoverAnswered(problem):
                self._switchover.answered(problem, self.policy.ack_timeout_ns, self._now)
            case e.HandoverStored():
                self._on_handover_stored(event)
            case e.HandoverNotStored(problem) if self.state is PrimaryState.CONNECTING:  # the next refusal repeats it
                self._alarm_once(event, problem)
            case e.HandoverNotStored(problem):
                self._switchover.cancel(problem, self._now)
            case e.NoReplicaReceived() | e.ReplicaDropped() | e.Unprotectable():
                pass  # obsolete: see their conditions above
            case e.HandoverPending() | e.HandoverCompleted() | e.HandoverDeclined():
                pass  # a late reply to a handover that has ended
            case _:
                assert_never(event)

    # ------------------------------------------------------------ timers

    def _set_policy(self, policy: PrimaryPolicy) -> None:
        if policy is not self.policy:
            self.policy = policy
            self._yield.reconfigure(policy)
            self._next.reconfigure(policy, self._now)

    def _on_tick(self, event: e.Tick) -> None:
        self._set_policy(self.policy.at(self._now))
        before, self.policy = self.policy, self.policy.allowing_for(event.round_trip_ns)
        if self.policy.raised_ns > before.raised_ns:
            self._emit(e.Warn(problems.peer_timeout_raised(event.round_trip_ns, self.policy.peer_timeout_ns)))
        if self._shutdown is not None:
            self._tick_shutdown(self._shutdown)
            return
        if self._retry_ns is not None and self._now >= self._retry_ns:
            self._new_session(self.reason)
        if self._yield.damage and not self.keeps_replica:
            self._abort(self._yield.damage)
            return
        self._yield.storage_polled(waiting=event.storage_waiting, peer_responds=event.peer_storage_responds)
        self._yield.device_model_polled(waiting=event.device_model_waiting)
        if awaits_yield := self.awaits_yield:
            self._delay_limit.postpone(self._now)
        if awaits_yield or self._yield.storage_failed:
            self._next.stall.progressed(self._now)
        self._check_heartbeat(event.last_contact_ns)
        self._check_progress(event)
        self.flow.window.round_trip_ns, self.flow.window.disk_limit = event.round_trip_ns, event.write_window
        self.flow.window.delay_ns = self.sync_delay_ns
        self._follow_mode()
        self._switchover.tick(self.policy, self._waited(event.waiting_ns), self._now)
        if self.state is PrimaryState.CONNECTING:
            self._check_connecting(event.last_contact_ns)
        if self.peer_up and self._next.phase is not CapturePhase.DRAIN:  # END follows the drain, and invalidates too
            self._check_output_delay(event.waiting_ns)
        # An unfit host must not power off the one that could run the guest.
        blocked = self.awaits_peer and event.waiting_ns > 0 and not (self._yield.fault or self.awaits_storage)
        blocked &= self._had_session or not self._ungated  # nor must a fenced host that has booted the guest again
        lost_ns = event.lost_ns if event.last_contact_ns else self._connecting_ns  # a new engine may never connect
        report = OwnerReport(blocked=blocked, last_contact_ns=event.last_contact_ns, lost_ns=lost_ns)
        if self._arbiter.must_fence(report, self._now):
            self._emit(e.FenceSecondary())

    @property
    def awaits_storage(self) -> bool:
        """Whether a replica may exist while this host's storage is suspect, so that the guest must not boot from this
        host's volumes. Any thread may read this.
        """
        return self.awaits_yield and self._yield.storage_suspect

    @property
    def awaits_yield(self) -> bool:
        """Whether the replica is kept despite timeouts, because this host's storage or device model is suspect."""
        return self.output.replicated and self._yield.replica_may_be_better

    @property
    def _is_overdue(self) -> bool:
        return self._next.is_overdue(self._now) and not (self.awaits_yield or self._switchover.ends_capture)

    def _check_heartbeat(self, last_contact_ns: int) -> None:
        """Disconnect after a heartbeat timeout, and send HELLO once heartbeats return."""
        age_ns, timeout_ns = self._now - last_contact_ns, self.policy.peer_timeout_ns
        if age_ns > timeout_ns:
            self._next.stall.suspend(self._now)
            is_lost = not self.peer_up or age_ns > self.peer_timeout_ns
            if is_lost and not self._has_resumed:  # a secondary that keeps returning must not block the output for ever
                self._delay_limit.postpone(self._now)
        elif self.peer_up:
            self._next.stall.resume(self._now)
        if self.peer_up and min(age_ns, self._now - self._sync_acked_ns) > self.peer_timeout_ns:
            self._disconnect(problems.PEER_UNREACHABLE)
        elif (
            not self.peer_up
            and last_contact_ns
            and age_ns < timeout_ns // 2
            and self.state in (PrimaryState.DISCONNECTED, PrimaryState.UNPROTECTED)
            and self._now - self._hello_ns > self.policy.retry_interval_ns
        ):
            self._hello_ns = self._now
            self._emit(e.SendHello(resume=True))

    def _check_connecting(self, last_contact_ns: int) -> None:
        """Set `peer_lost` if the secondary accepts no session in time. The limit is shorter if output is buffered."""
        factor = BLOCKED_CONNECT_TIMEOUT_FACTOR if self.output.buffering else FULL_SYNC_TIMEOUT_FACTOR
        waited_ns = self._now - max(self._connecting_ns, last_contact_ns)
        self.peer_lost |= self._retry_ns is not None or waited_ns > factor * self.policy.peer_timeout_ns

    def _check_progress(self, tick: e.Tick) -> None:
        (last, last_ns), self._last_tick = self._last_tick, (tick, self._now)
        head, transmitted, elapsed_ns = self._in_flight.head, tick.transmitted - last.transmitted, self._now - last_ns
        self.flow.window.transmitted(transmitted, elapsed_ns)
        if head and head.advances(self._now, confirmed=tick.sent != last.sent, transmitted=transmitted > 0):
            self.transmitting_ns += elapsed_ns
            self._peer_progressed()
        self.flow.check_progress(self._now, buffering=self._awaits_checkpoint)
        if self._next.phase is not CapturePhase.WAITING and self._in_flight.free_arena is None:
            self.scheduler.blocked(self._now)
        if self.state is PrimaryState.PROTECTED and self._is_overdue:
            self._enter(PrimaryState.SYNCING, self.suspend_problem or problems.checkpoint_overdue(self.acked_epoch))
        if self.peer_up and head and head.delivered:
            if head.is_overdue(self.policy.ack_timeout_ns, self.allowance_ns, self._now):
                self._disconnect(problems.ack_timeout(head.epoch))
            elif self._now - head.queried_ns > self.policy.retry_interval_ns + self.sync_delay_ns:
                self._emit(head.query(self._now))
        # Fetching digests has a separate timeout (primary/send/sender.py).
        capturing = self._next.phase is not CapturePhase.WAITING and self.state in REPLICATING
        if not (capturing and self._next.stall.expired(self._now - self.allowance_ns)):
            return
        if self._memory and not self._next.mirrors:
            self._drop_memory(self._memory, problems.STALLED)
        else:
            self._abort(problems.STALLED)

    def _peer_progressed(self) -> None:
        self._next.stall.progressed(self._now)
        self.flow.progress_ns = self._now
        if self.flow.is_in_control(self._now) or self._switchover.ends_capture:
            self._switchover.progressed(self.policy.ack_timeout_ns, self._now)

    # ------------------------------------------------------------ session

    def _on_hello_ack(self, event: e.HelloAcked) -> None:
        self.peer_up, self._was_declined = True, False
        had_session, self._had_session = self._had_session, True
        self._next.stall.resume(self._now)
        if not event.same_process:
            self._delay_limit.peer_changed(event.backoff)
        if self._shutdown is not None:
            self._send_request(self._shutdown)  # it may have been lost with the connection
        elif self.state is PrimaryState.CONNECTING:
            self._start_session(event)
        elif not event.same_process:
            self._new_session(problems.PEER_RESTARTED if had_session else problems.WAITING_FOR_PEER)
        elif self._invalidation is not None:  # the next tick repeats the request
            self._invalidation.began_ns = self._now
            self._in_flight.reset_timers(self._now)  # or an overdue ack would end the connection before that
            self._enter(PrimaryState.INVALIDATING, problems.invalidating(self._invalidation.request.reason))
        else:
            self._resume_session()

    def _new_session(self, reason: Problem | None) -> None:
        self._enter(PrimaryState.CONNECTING, reason)
        self._emit(e.NewSession())

    def _start_session(self, event: e.HelloAcked) -> None:
        if not event.has_replica:
            self._peer_has_no_replica()
        if self.policy.memory_problem and not event.mirrors:
            self._abort(problems.mirroring_unsupported(self.policy.memory_problem), in_session=True)
            return
        backs_off = not (self.output.buffering or event.mirrors)  # a trial epoch delays no client
        self._next.start_session(event.last_epoch, self._delay_limit.sync_at(self._now) if backs_off else self._now)
        self.acked_epoch, self._earlier_epoch = None, event.replica_epoch if self.output.buffering else None
        self._has_checkpoint = False
        self._discard_in_flight()
        self._enter(PrimaryState.SYNCING, self._delay_limit.resync_reason or problems.FULL_SYNC)
        if event.mirrors:
            self._emit(e.StartDiskSync())
            keeps_checkpoint = event.has_replica and event.has_memory and self._wants_memory
            self._memory = MemoryAttempts(awaits_disk_epoch=event.has_replica and not keeps_checkpoint)
            self._next.start_mirroring(keeps_checkpoint=keeps_checkpoint, on_trial=not event.has_replica)
            self._follow_mode()
            return
        if not self.policy.replicates_memory:
            self._emit(e.Warn(problems.mirroring_unavailable(has_disks=self.policy.disks)))
        self._emit(e.StartFullSync(peer_empty=not event.has_image))
        self._logs_memory = True
        if event.has_image:
            self._emit(e.FetchDigests())
        else:
            self._next.start_sync()

    def _on_digests(self) -> None:
        """Start to send pages. The digests arrive only once, so they also count while the session is interrupted."""
        if self._memory and self._memory.step is MemoryStep.COMPARING:
            self._memory.step = MemoryStep.REPLICATING
            self._next.start_memory(self._now)
        elif self._next.phase is CapturePhase.WAITING and self.state in (PrimaryState.SYNCING, *INTERRUPTED):
            self._next.start_sync()
        self._next.stall.progressed(self._now)

    def _resume_session(self) -> None:
        """Continue with the parts in flight: the secondary has reconnected with its memory intact."""
        if self.state is PrimaryState.DISCONNECTED:
            self._has_resumed = True
            if self.acked_epoch is not None and not self._has_checkpoint and not self._next.has_resync:
                self._enter(PrimaryState.MIRRORED, self._mirrored_reason)
            else:
                current = self._has_checkpoint and not self._is_overdue
                self._enter(PrimaryState.PROTECTED if current else PrimaryState.SYNCING, problems.PEER_RECONNECTED)
        self._in_flight.reset_timers(self._now)
        self.flow.window.reconnected(self._now)
        head = self._in_flight.head
        if head and head.sent:
            self._emit(head.query(self._now))

    def _retry_session(self, problem: Problem) -> None:
        """Handle a temporary refusal by a secondary without a replica: run unprotected, and retry after a backoff."""
        if self.state is PrimaryState.STOPPING or self._retry_ns is not None:
            return
        if self._retry_after_ns == FIRST_RETRY_NS:
            self._emit(e.Alarm(problem))
        self._peer_has_no_replica()
        self._enter(PrimaryState.CONNECTING, problem)
        self._retry_ns = self._now + self._retry_after_ns
        self._retry_after_ns = min(2 * self._retry_after_ns, LAST_RETRY_NS)

    def _on_disks_kept(self, reason: Problem) -> None:
        """Handle the refusal of a restarted secondary, which has lost the guest's memory and keeps its disks.

        If those have all released output, and this host's storage is suspect, keep the output blocked, and retry until
        that storage works or counts as lost. Then hand the guest over. If `reason` shows that the secondary could not
        claim it, wait only while the storage still fails. Otherwise continue without the secondary.
        """
        if self.state is PrimaryState.STOPPING:
            return
        epoch = self.acked_epoch or self._earlier_epoch
        is_lost, can_claim = self._yield.is_storage_lost(self._now), reason is problems.DISKS_KEPT
        must_wait = self.awaits_storage and (can_claim or not is_lost or self._yield.present_storage_fault)
        if not (epoch and self.output.buffering and must_wait):
            self._peer_has_no_replica()
            self._new_session(problems.PEER_RESTARTED)
            return
        if self.reason is not reason:
            self._emit(e.Alarm(reason))
        self._enter(PrimaryState.CONNECTING, reason)
        self._retry_ns = self._now + FIRST_RETRY_NS
        if can_claim and is_lost:
            self._emit(e.StoreHandover(epoch, self._yield.fault))

    def _stop_waiting_for_storage(self) -> None:
        """Release the output that _on_disks_kept() keeps blocked. Its session would ignore INVALIDATE and END."""
        if self.reason and self.reason.code == "disks-kept":
            self._peer_has_no_replica()

    def _peer_has_no_replica(self) -> None:
        if self.output.buffering:
            self._unplug(problems.PEER_HAS_NO_REPLICA)
        self.output.no_replica()

    def _on_replica_rejected(self, event: e.ReplicaRejected) -> None:
        # While connecting, the message belongs to a discarded session. It may come from a restarted secondary, and then
        # proves nothing about the previous one's replica.
        if self.state in (PrimaryState.STOPPING, PrimaryState.CONNECTING):
            return
        problem = problems.replica_rejected(event.reason)
        self._emit(e.Alarm(problem))
        self._unplug(problems.REPLICA_INVALIDATED)
        self._new_session(problem)
        self._next.stall.progressed(self._now)

    # ------------------------------------------------------------ the memory, in a session with disk epochs

    @property
    def _wants_memory(self) -> bool:
        is_needed = self.policy.replicates_memory or self._switchover.needs_last_checkpoint
        return is_needed and not self.policy.memory_problem

    @property
    def _would_reboot(self) -> bool:
        """Whether a failover would boot the guest, because the last acked epoch is a disk epoch or soon will be."""
        return self._next.mirrors or (self.acked_epoch is not None and not self._has_checkpoint)

    @property
    def _awaits_checkpoint(self) -> bool:
        """Whether output is buffered, and only a checkpoint will release it."""
        return self.output.buffering and not self._next.mirrors

    @property
    def _mirrored_reason(self) -> Problem | None:
        """Why a mirrored guest is not protected. None: it is not meant to be."""
        if refusal := self.memory_refusal:
            return problems.memory_dropped(refusal)
        return problems.MEMORY_SYNC if self._wants_memory else None

    def _follow_mode(self) -> None:
        """Request the replica of the memory or drop it, as --mode and a switchover require."""
        if (memory := self._memory) is None or self.state not in REPLICATING:
            return
        if self._switchover.awaits_memory and (problem := self.shortfall):
            self._switchover.cancel(problem, self._now)
        wanted = self._wants_memory
        uses_memory = memory.step is not MemoryStep.OFF or not self._next.mirrors
        uses_memory |= self._logs_memory and self.state is PrimaryState.MIRRORED
        if uses_memory and not (wanted or self._switchover.is_pending):
            self._drop_memory(memory, None)
        settled = memory.step is not MemoryStep.OFF or not any(part.is_stripped for part in self._in_flight)
        if request := memory.request(self._now, wanted=wanted, settled=settled):
            self._emit(request)
        if self.state is PrimaryState.MIRRORED and (self.reason is not None) != wanted:
            self.reason = self._mirrored_reason

    def _on_memory_reported(self, report: e.MemoryReported) -> None:
        memory = self._memory
        if memory is None or report.attempt != memory.number or memory.step is MemoryStep.OFF:
            return
        if report.problem:
            if report.problem.code != (memory.refusal and memory.refusal.code):
                self._emit(e.Alarm(problems.memory_dropped(report.problem)))
            memory.refused(report.problem, self._now, untried=report.untried)
            self._drop_memory(memory, report.problem)
        elif memory.step is MemoryStep.REQUESTED:
            if memory.refusal and self.state is PrimaryState.MIRRORED:
                self.reason = problems.MEMORY_SYNC
            memory.accepted(has_image=report.has_image)
            self._emit(e.StartMemorySync(peer_empty=not report.has_image))
            self._logs_memory = True
            if report.has_image:
                self._emit(e.FetchDigests())
            else:
                self._next.start_memory(self._now)

    def _drop_memory(self, memory: MemoryAttempts, cause: Problem | None) -> None:
        """End the attempt, and continue with disk epochs. `cause`: None if the memory is no longer wanted."""
        memory.ended()
        self._has_checkpoint = False
        if cause and self._switchover.needs_last_checkpoint:
            self._switchover.cancel(cause, self._now)
        if is_stripped := self._in_flight.strip():
            self.flow.window.discard()
            for part in self._in_flight:
                self.flow.window.queued(part.writes, self._now)
        self._emit(e.EndMemorySync(reconnect=is_stripped, for_good=not self._wants_memory))
        self._logs_memory &= self._wants_memory
        self._next.end_memory(self._now)
        if self.state in UP_TO_DATE:
            self._enter(PrimaryState.MIRRORED, cause and problems.memory_dropped(cause))

    # ------------------------------------------------------------ capturing and sending parts

    def _next_arena(self) -> int | None:
        """Return the arena for the next part. None: no part may be captured now.

        Some captures wait until all earlier parts are acked. The checkpoint that ends a full sync does, because it
        starts to buffer output, and those parts may take a minute on a slow link. So does the start of a disk resync,
        because it discards the write log records from which they are sent.
        """
        ends_full_sync = not self._has_checkpoint and self._next.phase is CapturePhase.CHECKPOINT
        awaits_acks = len(self._in_flight) and (
            self._next.starts_resync or (ends_full_sync and self._sync_awaits_acks) or self._last_epoch_due
        )
        # The first ack of a disk epoch also waits for the standby's record, so no pages may delay it further.
        awaits_level = self.acked_epoch is None and self._next.takes_disk_epochs
        if self.state not in REPLICATING or self._capture_stopped or awaits_acks or awaits_level:
            return None
        return self._in_flight.free_arena

    @property
    def _sync_awaits_acks(self) -> bool:
        """Whether a part of a sync is in flight. Disk epochs do not count, because a busy guest always has one."""
        return any(part.has_memory or not self._next.mirrors for part in self._in_flight)

    @property
    def _disk_epoch_at(self) -> int:
        """The time of the next disk epoch, or NEVER. It waits for the ack of the last one, before which it could not be
        sent. So it covers all that has accumulated meanwhile, and leaves the other arena to pre-copy.
        """
        if self.state not in BELOW_PROTECTED or not self._next.takes_disk_epochs or self._capture_stopped:
            return NEVER
        is_blocked = self._in_flight.free_arena is None or any(part.final for part in self._in_flight)
        return NEVER if is_blocked else self.scheduler.next_start

    @property
    def _capture_stopped(self) -> bool:
        """Whether capturing parts has stopped regardless of free arenas, as after a switchover's last checkpoint, after
        damage to this host's storage, or before a session starts.
        """
        if self._yield.damage or self._yield.end_deferred or self._switchover.ends_capture:
            return True
        if self._yield.device_model_lost and self._next.phase is not CapturePhase.DRAIN:
            return True
        if (self.acked_epoch is None or self._next.has_resync) and self._yield.storage_failed:
            return True  # a resync overwrites a consistent copy, and can hide the guest's I/O errors
        return self._next.phase is CapturePhase.WAITING

    def _limit_throttle(self) -> None:
        """Stop throttling the guest before its suspension exceeds --max-output-delay, unless output is buffered and the
        enforcement of that limit is postponed.

        During a sync, also decide whether pre-copy has to continue, and warn once if the guest writes too fast.
        """
        in_sync = self.sync_may_wait
        if in_sync and self.policy.buffers_output:
            self._next.postpone_checkpoint(acks_are_late=self._acks_are_late, awaits_acks=self._sync_awaits_acks)
        if not (self._delay_limit.is_postponed(self._now) and self._awaits_checkpoint):
            self.flow.check_suspension(self._now, in_sync=in_sync)
        if in_sync:
            self._next.check_backlog()
            if e.BurstSampled not in self._alarmed and self.flow.window.link_rate and (problem := self.shortfall):
                self._alarmed.add(e.BurstSampled)
                self._emit(e.Warn(problem))

    def _resume_if_due(self) -> None:
        """Resume a throttled guest when flow control ends its suspension, or if no checkpoint can follow any more."""
        ends = self._invalidation or self.state is PrimaryState.STOPPED or self._next.phase is CapturePhase.DRAIN
        if ends or self._capture_stopped:
            self.flow.interrupt()
        if self._now >= self.flow.resume_at or (self.sync_may_wait and self.flow.runs_before_checkpoint(self._now)):
            self.flow.resumed(self._now)
            if not self._switchover.guest_stopped:  # otherwise the switchover has taken over the suspension
                self._out.insert(0, e.ResumeGuest())  # first: the others may block, or must be last

    def _capture_next(self) -> None:
        """Issue the capture of the next part if it is due."""
        if self._next.suspend.problem and self._last_epoch_due and (problem := self.suspend_problem):
            self._switchover.cancel(problem, self._now)
        arena, epoch, buffering = self._next_arena(), self._next, self.output.buffering
        if epoch.must_suspend(self._now, has_arena=arena is not None):
            self._emit(e.SuspendGuest(self.policy.buffered_suspend_timeout_ns))
            return
        is_due = arena is not None and (
            self._now >= epoch.start or (self._last_epoch_due and not epoch.suspend.problem)
        )
        replaces_disk_epoch = is_due and epoch.phase is CapturePhase.CHECKPOINT and not epoch.is_failing
        if self._now >= self._disk_epoch_at and not replaces_disk_epoch:
            self._capture_disk_epoch()
            return
        if arena is None or not is_due:
            return
        throttled = self.flow.is_suspended
        if epoch.phase is CapturePhase.PRECOPY:
            oversized = throttled and self.state is PrimaryState.PROTECTED
            self._emit(epoch.start_precopy(arena, self._now, oversized=oversized))
        elif epoch.phase is CapturePhase.CHECKPOINT:
            epoch.start_checkpoint(self._now)
            clients_wait = buffering or self.policy.buffers_output
            timeout_ns = self.policy.buffered_suspend_timeout_ns if clients_wait else None
            checkpoint = e.Checkpoint(
                arena,
                epoch.number,
                epoch.part,
                buffering=buffering,
                timeout_ns=timeout_ns,
                last=self._last_epoch_due,
                throttled=throttled,
                keep_log=self.flow.hot.keep_log,
                hot=self.flow.hot.pages,
            )
            self._emit(checkpoint)
        else:
            max_copy = self.flow.window.bulk_part_bytes
            self._emit(e.CaptureDisks(arena, epoch.number, epoch.part, epoch.starts_resync, max_copy))

    def _capture_disk_epoch(self) -> None:
        arena, epoch = self._in_flight.free_arena, self._next
        assert arena is not None, "otherwise none is due"
        self.scheduler.start(self._now)
        self._emit(
            e.CaptureDiskEpoch(arena, epoch.number, epoch.part, buffering=self.output.buffering, trial=epoch.on_trial)
        )

    def _on_disk_epoch_staged(self, event: e.DiskEpochStaged) -> None:
        epoch = self._next
        part = InFlightPart(event.arena, epoch.number, epoch.part, True, event.closed, self._now, has_memory=False)
        part.is_trial, part.writes = epoch.on_trial, event.writes
        self._in_flight.add(part)
        epoch.disk_epoch_staged(self._now)
        self.flow.window.queued(event.writes, self._now)
        if not part.is_trial:
            self.output.staged(closed=event.closed is not None)

    def _on_staged(self, event: e.Staged) -> None:
        epoch, part, final = self._next.number, self._next.part, self._next.phase is CapturePhase.CHECKPOINT
        if self._last_epoch_due:
            self._switchover.staged(event.pause_ns, self.policy, self._now)
        self._next.staged(event, self._now, in_sync=self.sync_may_wait)
        if final or event.pages or event.writes:
            staged = InFlightPart(event.arena, epoch, part, final, event.closed, self._now)
            staged.has_memory, staged.writes = final or event.pages > 0, event.writes
            self._in_flight.add(staged)
            nbytes = (event.pages - event.empty) * PAGE_SIZE + event.writes
            is_uncached = 2 * event.uncached >= event.pages
            self.flow.window.queued(
                nbytes, self._now, is_uncached=is_uncached, is_mirrored=self._next.mirrors and event.pages > 0
            )
        else:
            # Nothing to send, but the arena owns the dirty bits of pages that the secondary already has. No earlier
            # epoch can clear them, because the first checkpoint ends the use of the secondary's digests
            # (primary/memory/capture.py).
            self._emit(e.RetainDirty(event.arena))
        if final:
            if part == 0:  # no pre-copy was needed
                self._alarmed.clear()
            self.output.staged(closed=event.closed is not None)

    def _on_stage_failed(self, event: e.StageFailed) -> None:
        problem = problems.capture_failed(self.epoch, event.error)
        self._alarm_once(event, problem)
        if self._last_epoch_due:
            self._switchover.cancel(problem, self._now)
        if event.output_closed:  # from now on, the rules for a guest with a replica apply
            self.output.assume_replicated()
        self._next.failed(event, self._now)

    def _on_suspend_delayed(self, event: e.SuspendDelayed) -> None:
        reported = self.suspend_problem
        self._next.suspend_delayed(event, self._now, buffering=self._awaits_checkpoint)
        if self._switchover.awaits_memory and event.state is SuspendState.RUNNING and (refusal := self.suspend_problem):
            self._switchover.cancel(refusal, self._now)
        if (problem := self.suspend_problem) and not reported:
            self._emit(e.Warn(problem))

    def _complete_part(self, head: InFlightPart) -> None:
        """Free the arena of an acked part. The final part of an epoch also releases that epoch's output."""
        self._last_stall_ns = self._stall_ns(head)
        self._peer_progressed()
        self.flow.window.completed(head.delivered_ns or self._now, self._now, in_sync=self.sync_may_wait)
        if head.final and self._memory:
            self._memory.epoch_acked(was_stripped=head.is_stripped)
        if not head.final or head.is_trial:
            self._sync_acked_ns = self._now if self._is_unbuffered_sync else self._sync_acked_ns
            self._emit(e.RetainDirty(head.arena))
            if head.is_trial:
                self._on_trial_acked(self._now - head.staged_ns)
            return
        if head.closed is not None:
            self._emit(e.ReleaseOutput(head.closed))  # first, because clients are waiting
        self._emit(e.ClearDirty(head.arena, head.epoch))
        self.acked_epoch, self._retry_after_ns, self._has_resumed = head.epoch, FIRST_RETRY_NS, False
        self._has_checkpoint = head.has_memory
        if self._invalidation is None:  # otherwise the ack is too late, and the guest does not stay protected
            self._delay_limit.acked(self._now)
        self.scheduler.acked(self._now - head.staged_ns, self._now)
        if self.state in REPLICATING and self.state is not PrimaryState.PROTECTED:
            self._raise_level()
        self._switchover.acked(head.epoch)

    def _raise_level(self) -> None:
        """Enter the state that the last acked epoch has earned."""
        if self._has_checkpoint and not self._next.is_overdue(self._now):
            self._enter(PrimaryState.PROTECTED, None)
            self._switchover.memory_synced(self._now)
            if self._memory:
                self._memory.succeeded()
        elif self.state is PrimaryState.SYNCING and not (self._has_checkpoint or self._next.has_resync):
            self._enter(PrimaryState.MIRRORED, self._mirrored_reason)

    def _on_trial_acked(self, ack_ns: int) -> None:
        """Start to buffer output, unless that has just exceeded --max-output-delay, and would do so again."""
        self.scheduler.acked(ack_ns, self._now)
        is_timely = EPOCHS_PER_WAIT * ack_ns < self.policy.delay_limit_ns and not self._acks_are_late
        if is_timely or not self._delay_limit.needs_evidence(self._now):
            self._next.pass_trial(self._now)

    def _on_deferred(self, event: e.Deferred) -> None:
        abort = self._in_flight.deferred(event.epoch, event.part, self._now)
        if abort is None:
            return
        self._emit(abort)
        self._peer_progressed()
        if self.acked_epoch is None and self.state is PrimaryState.SYNCING:
            self.reason = problems.SYNC_DEFERRED

    def _discard_in_flight(self) -> None:
        """Discard all parts in flight. Their pages become pending again, and their epoch numbers are never reused."""
        self._emit(e.DiscardInFlight())
        self._in_flight.clear()
        self._next.discard()
        self._memory = None

    # ------------------------------------------------------------ loss of the secondary

    def _disconnect(self, reason: Problem) -> None:
        self.peer_up = False
        if self.state is PrimaryState.INVALIDATING:  # the request stays pending
            self._enter(PrimaryState.DISCONNECTED, reason)
        elif self.state in REPLICATING:
            self._enter(PrimaryState.DISCONNECTED, reason)
            self._emit(e.Alarm(problems.with_output_blocked(reason) if self.output.buffering else reason))

    def _on_fence_done(self, event: e.PeerFenced | e.FenceFailed) -> None:
        decision = self._arbiter.on_fence_done(self._term, fenced=isinstance(event, e.PeerFenced))
        match event:
            case e.PeerFenced(last_contact_ns, proof) if decision:
                self._continue_alone(decision, last_contact_ns, proof)
            case e.FenceFailed(error) if error and self.awaits_peer:
                self.reason = problems.fence_failed(error)
                self._alarm_once(event, self.reason)

    @property
    def _forced_term(self) -> LaterTerm:
        """The term in which the guest continues after `standalone --force`, which overrides the arbiter."""
        return LaterTerm(self._term + OVERRIDE_TERM_STEP)

    def _continue_alone(self, decision: LaterTerm, last_contact_ns: int, proof: str) -> None:
        """Exit the engine after the secondary's host was powered off, so that the guest continues without it.

        Does nothing if the secondary has responded or the guest was handed over meanwhile. The next engine uses a later
        term, so that a replica on a returning host is never promoted.
        """
        if self._now - last_contact_ns > self.policy.peer_timeout_ns and self.awaits_peer:
            self.output.no_replica()
            self._exit(ExitStatus(0, problems.peer_fenced(proof), decision=decision))

    # ------------------------------------------------------------ invalidation, followed by a new session

    def _waited(self, reply_ns: int) -> int:
        """Return the ns that a client may have waited: `reply_ns` in the output buffer, plus the time for which a
        throttle or a switchover has stopped the guest.
        """
        return self.flow.waited(self._switchover.waited(reply_ns, self._now), self._now)

    def _stall_ns(self, part: InFlightPart | None) -> int:
        """Return the ns that `part` has awaited its ack, or the ns since replication last advanced if that is more.
        Returns 0 if `part` is None.
        """
        return self._now - min(self.flow.progress_ns, part.awaited_ns or self._now) if part else 0

    @property
    def _acks_are_late(self) -> bool:
        """Whether a client that waits for two acks like the last one would cause an invalidation."""
        stall_ns = self._last_stall_ns if self._arbiter.can_drop_standby else None
        waiting_ns = 2 * self._last_stall_ns + reply_ns(self.policy, self._last_tick[0].delay_ns, stall_ns)
        return waiting_ns > INVALIDATE_FRACTION * self.policy.delay_limit_ns

    def _check_output_delay(self, waiting_ns: int) -> None:
        """Repeat a pending INVALIDATE, or send one before a client has waited for longer than --max-output-delay."""
        limit_ns, interval_ns = self.policy.max_output_delay_ns, self.scheduler.longest_wait_ns
        stalled_ns = 0  # what the client has waited for a suspended guest, or would wait for a full sync
        if self._switchover.ends_capture:  # it has its own limit, and a yield needs the replica
            waiting_ns = min(waiting_ns, self._now - self.flow.progress_ns)
        elif waiting_ns:
            stall_ns = None
            if self._arbiter.can_drop_standby:
                stall_ns = max(self._last_stall_ns, self._stall_ns(self._in_flight.head))
            stalled_ns = self._waited(waiting_ns) - waiting_ns
            waiting_ns += reply_ns(self.policy, self._last_tick[0].delay_ns, stall_ns) + self.flow.window.round_trip_ns
        if waiting_ns and self.acked_epoch is None and self._earlier_epoch and self.policy.sync_exceeds_delay:
            stalled_ns += limit_ns
        cause = problems.SUSPEND_TIMEOUT if self._next.suspend.problem else problems.OUTPUT_DELAY_EXCEEDED
        if self._memory is None:
            waiting_ns += stalled_ns
        elif (
            waiting_ns + stalled_ns > MEMORY_FRACTION * limit_ns
            and self._memory_delays_output
            and self._delay_limit.drop_memory(
                waiting_ns + stalled_ns, limit_ns, interval_ns, self._now, epoch_ns=self._disk_epoch_ns
            )
        ):
            cause = cause if self._next.suspend.problem else problems.MEMORY_DELAYS_OUTPUT
            self._emit(e.Alarm(problems.memory_dropped(cause)))
            self._drop_memory(self._memory, cause)
        if (pending := self._invalidation) is not None:
            is_late = self._now - pending.began_ns > self.policy.peer_timeout_ns
            if is_late and self._arbiter.can_drop_standby and self.output.buffering:
                self._disconnect(problems.PEER_UNREACHABLE)
            else:
                self._repeat_request(pending)
        elif (
            self.state in REPLICATING
            and self.output.buffering
            and self._delay_limit.is_exceeded(waiting_ns, limit_ns, interval_ns, self._now)
        ):
            self._emit(e.Alarm(problems.releasing_output(cause)))
            next_reason = self._delay_limit.exceeded(cause, self._now, mirrors=self._memory is not None)
            self._invalidate(PendingInvalidation(e.SendInvalidate(cause), next_reason))

    @property
    def _disk_epoch_ns(self) -> int:
        """The ns that a disk epoch is expected to take now: as long as the latest parts, plus its own writes."""
        window, writes = self.flow.window, self.flow.backlog_writes + sum(part.writes for part in self._in_flight)
        return max(window.oldest_ns(self._now), self._last_stall_ns) + window.transfer_ns(writes)

    @property
    def _memory_delays_output(self) -> bool:
        """Whether buffered output waits for a checkpoint, or behind pages."""
        is_behind = not self._next.mirrors or any(part.has_memory for part in self._in_flight)
        return is_behind and self.output.buffering and self.state in REPLICATING

    def _invalidate(self, invalidation: PendingInvalidation) -> None:
        if self.state not in (*REPLICATING, *INTERRUPTED):
            return  # stopping: already requested; connecting: the replica belongs to a discarded session
        if self.peer_up:
            self._enter(PrimaryState.INVALIDATING, problems.invalidating(invalidation.request.reason))
        self._invalidation, invalidation.began_ns = invalidation, self._now
        self._send_request(invalidation)

    def _send_request(self, pending: _PendingRequest) -> None:
        pending.sent_ns = self._now
        self._emit(e.ProbeGuest() if isinstance(pending.request, e.SendInvalidate) else pending.request)

    def _send_invalidate(self, *, guest_alive: bool) -> None:
        """Send the pending INVALIDATE, but only if `guest_alive`: otherwise the replica may be the only remaining copy.

        If nothing is sent, a later tick checks the guest again.
        """
        pending = self._shutdown or self._invalidation
        assert pending is not None, "the result of ProbeGuest is the next event"
        if self._shutdown:
            self._shutdown.withheld = not guest_alive
        if guest_alive:
            self._emit(pending.request)

    def _repeat_request(self, pending: _PendingRequest) -> None:
        if self._now - pending.sent_ns > self.policy.retry_interval_ns:
            self._send_request(pending)

    def _on_invalidated(self) -> None:
        if (shutdown := self._shutdown) is not None:
            # Also if the guest has ended: its last packets may be buffered, and it may continue after `xl save -c`.
            self._unplug(problems.REPLICA_INVALIDATED)
            self._exit(shutdown.status)
        elif (invalidation := self._invalidation) is not None:
            self._unplug(problems.REPLICA_INVALIDATED)
            self._new_session(invalidation.next_reason)

    # ------------------------------------------------------------ switchover

    @property
    def _replica_epoch(self) -> int | None:
        """The epoch from which the secondary could continue the guest once no part is in flight, or None."""
        ends = self._next.phase is CapturePhase.DRAIN and not self._yield.end_deferred
        return (self.acked_epoch or self._earlier_epoch) if self.state in REPLICATING and not ends else None

    @property
    def _last_epoch_due(self) -> bool:
        """Whether the next capture is the last checkpoint of a switchover."""
        return self._switchover.awaits_checkpoint and self._next.phase is CapturePhase.CHECKPOINT

    def _on_handover_stored(self, event: e.HandoverStored) -> None:
        epoch = event.epoch
        if self.state is PrimaryState.CONNECTING:  # see _on_disks_kept()
            handover = PendingHandover(e.SendHandover(epoch, self._yield.fault, event.position))
        else:
            handover = self._switchover.stored(epoch)
        self._enter(PrimaryState.HANDED_OVER, problems.handed_over(epoch, handover.request.fault))
        self._handover = handover
        self._send_request(handover)

    def _dispatch_handed_over(self, event: e.ProtectionEvent, handover: PendingHandover) -> None:
        """Wait for the outcome of a handover: repeat its request, and exit or take the guest back as `event` requires.

        The events that normally end a session are ignored. The secondary may have run the guest and replied to clients,
        so not even a fence allows this host to continue. INVALIDATE and END could destroy the only copy.
        """
        match event:
            case e.Tick():
                self._yield.storage_polled(waiting=event.storage_waiting, peer_responds=event.peer_storage_responds)
                if fault := self._yield.present_storage_fault:  # the secondary must not return the guest now
                    handover.request = replace(handover.request, fault=fault)
                elif not self._yield.storage_failed:  # a boot that has not begun would lose the memory needlessly
                    handover.request = replace(handover.request, position=None)
                self._repeat_request(handover)
            case e.HelloAcked():
                self._had_session = True
                self._send_request(handover)
            case e.HandoverPending(problem):
                self.reason = problems.handed_over(handover.request.epoch, handover.request.fault, problem)
                if problem and self._yield.has_storage_recovered(handover.request.fault):
                    handover.request = e.SendHandover(handover.request.epoch)  # the secondary may now return the guest
            case e.HandoverCompleted():
                if isinstance(decision := self._arbiter.on_handover_reply(started=True), SwitchedOver):
                    self._exit(handover.completed(decision, self._now))
            case e.HandoverDeclined():
                if isinstance(self._arbiter.on_handover_reply(started=False), HandedBack):
                    self._emit(handover.end(event))
            case e.StandaloneForced():
                self._emit(handover.end(event))
            case e.GuestProbed(ended=ended) if handover.ended_by:
                self._take_back(handover.ended_by, guest_ended=ended)
            case e.GuestEnded(EndReason.HOST_LOST):
                self._exit(ExitStatus(HostLostError.exit_code, problems.HOST_LOST))
            case e.StopRequested(resize=False):
                self._exit(ExitStatus(1, problems.HANDOVER_UNRESOLVED))

    def _take_back(self, ended_by: e.HandoverDeclined | e.StandaloneForced, *, guest_ended: bool) -> None:
        if not guest_ended:  # otherwise its domain is gone, or another tool has moved the guest
            self._emit(e.UnpauseGuest())
        if isinstance(ended_by, e.StandaloneForced):
            self.output.no_replica()
            self._exit(ExitStatus(0, problems.HANDOVER_OVERRIDDEN, decision=self._forced_term))
        else:
            self._emit(e.ClearHandover())  # second, or a crash in between would leave the guest paused
            cause, self._was_declined = problems.handover_declined(ended_by.problem), True
            self._switchover.report_failure(cause, self._now)
            self._new_session(cause)

    # ------------------------------------------------------------ shutdown

    def _abort(
        self, cause: Problem, exit_code: int = ProtectionLostError.exit_code, *, in_session: bool = False
    ) -> None:
        """Stop the engine with an alarm, because of `cause`. If this host's storage or device model has failed, keep
        the replica for a yield instead. `in_session`: notify the secondary even if it has no replica.
        """
        if self.keeps_replica:
            self._yield.stop_capture()
            return
        problem = problems.protection_aborted(cause, storage_failed=cause is self._yield.damage)
        self._emit(e.Alarm(problem))
        status = ExitStatus(exit_code, problem, devices_changed=cause.code == "devices-changed")
        self._stop(cause, status, in_session=in_session)

    def _stop(self, reason: Problem, status: ExitStatus, *, in_session: bool = False) -> None:
        """Invalidate any replica, and exit with `status`, leaving the guest unprotected. If this host's storage or
        device model has failed, keep the replica. `in_session`: send INVALIDATE even if no replica exists.
        """
        if not self.keeps_replica:
            self._stop_waiting_for_storage()
        if self._no_replica_exists() and not in_session:
            self._exit(status)
        elif self.keeps_replica and self.state is not PrimaryState.STOPPING:
            self._exit(ExitStatus(1, problems.REPLICA_KEPT))
        elif self.state is not PrimaryState.STOPPING:
            self._start_shutdown(e.SendInvalidate(reason), reason, status)

    def _no_replica_exists(self) -> bool:
        return self.state in (PrimaryState.UNPROTECTED, PrimaryState.CONNECTING) and not self.output.replicated

    @property
    def _end_sent(self) -> bool:
        return self._shutdown is not None and isinstance(self._shutdown.request, e.SendEnd)

    def _on_guest_ended(self, end: EndReason) -> None:
        if self._end_sent or self._yield.defer_end(end, replicated=self.output.replicated):
            return
        reason, exit_code = problems.guest_ended(end), int(end is EndReason.CRASH)
        self._switchover.cancel(reason, self._now)
        if end is EndReason.HOST_LOST:
            self._exit(ExitStatus(HostLostError.exit_code, problems.HOST_LOST))  # send nothing, so that failover starts
            return
        self._stop_waiting_for_storage()
        if self._no_replica_exists():
            self._exit(ExitStatus(exit_code, reason))
        elif not self._drain_disks():
            drained = self._disks_drained()
            if self.policy.disks and not drained:
                reason = problems.last_writes_missing(reason)
            self._start_shutdown(e.SendEnd(end, drained), reason, ExitStatus(exit_code, reason, sent_end=True))

    def _drain_disks(self) -> bool:
        """Send an ended guest's disk writes since the last epoch, so that it can be booted on either host. Return True
        while this is in progress.
        """
        if self._last_writes_deadline is None:
            self._last_writes_deadline = self._now + LAST_WRITES_NS
            if self.policy.disks and not self._yield.damage:
                self._next.guest_ended(self._now)
        if self._next.phase is not CapturePhase.DRAIN or self.state not in REPLICATING or self._disks_drained():
            return False
        return self._now < self._last_writes_deadline

    def _disks_drained(self) -> bool:
        return self._next.phase is CapturePhase.DRAIN and self._next.drained and not self.in_flight

    def _on_refused(self, event: e.RefusedReceived) -> None:
        decision = self._arbiter.on_refused(self._term, event.code, event.term)
        if isinstance(decision, LaterTerm) and self._shutdown is None:
            if self._was_declined:
                # The secondary has relinquished the guest. No engine follows if the later term cannot be stored here.
                self._peer_has_no_replica()
                self.output.assume_replicated()  # so that the record keeps its secondary and its generations
            self._exit(ExitStatus(0, problems.LATER_TERM, decision=decision, failed_yield=self._yield.failure))
        elif isinstance(decision, FailedOver):
            self._emit(e.PauseGuest())
            self._exit(ExitStatus(RefusedError.exit_code, problems.failed_over(event.text), decision=decision))
        else:
            reason = problems.refused(event.text, running=not self._end_sent, blocked=self.output.buffering)
            if event.code == RefusalCode.SPLIT_BRAIN:
                reason = replace(reason, code="split-brain")
                self._exit(ExitStatus(SplitBrainError.exit_code, reason, split_brain=problems.split_brain(event.text)))
            else:
                self._exit(ExitStatus(RefusedError.exit_code, reason))

    def _start_shutdown(self, request: e.SendInvalidate | e.SendEnd, reason: Problem, status: ExitStatus) -> None:
        self._enter(PrimaryState.STOPPING, reason)
        self._shutdown = PendingShutdown(request, status, self._now + self.policy.invalidate_timeout_ns)
        self._send_request(self._shutdown)

    def _tick_shutdown(self, shutdown: PendingShutdown) -> None:
        if self._now < shutdown.deadline:
            self._repeat_request(shutdown)
            return
        blocked = self.output.buffering and not self._end_sent
        reason = problems.invalidation_unconfirmed(shutdown.status.reason, blocked=blocked)
        status = replace(shutdown.status, exit_code=max(shutdown.status.exit_code, 1), reason=reason)
        self._exit(status, None if shutdown.withheld else shutdown.request)

    def _exit(self, status: ExitStatus, unanswered: e.SendInvalidate | e.SendEnd | None = None) -> None:
        self._enter(PrimaryState.STOPPED, status.reason)
        self._emit(e.Exit(replace(status, replicated=self.output.replicated, resize=self._resize), unanswered))

    # ------------------------------------------------------------ primitives

    def _enter(self, state: PrimaryState, reason: Problem | None) -> None:
        """Change to `state`, and cancel the requests and parts that it does not allow. Every transition uses this."""
        if state not in UP_TO_DATE and reason is not None:
            self._switchover.cancel(reason, self._now)
        self._handover = None
        if state is not self.state:
            self._connecting_ns = self._now
            self.peer_lost = state is PrimaryState.DISCONNECTED
        self.state = state
        self.reason = reason
        self._retry_ns = None
        if state not in INTERRUPTED:
            self._invalidation = None
        if state is not PrimaryState.STOPPING:
            self._shutdown = None
        if state in (
            PrimaryState.CONNECTING,
            PrimaryState.UNPROTECTED,
            PrimaryState.STOPPING,
            PrimaryState.HANDED_OVER,
        ):
            self._discard_in_flight()

    def _emit(self, instruction: e.Instruction) -> None:
        self._out.append(instruction)

    def _unplug(self, reason: Problem) -> None:
        """End output buffering, because no replica exists any more."""
        self.output.no_replica()
        self._emit(self.output.unplug(reason))

    def _alarm_once(self, event: e.PrimaryEvent, problem: Problem) -> None:
        if type(event) not in self._alarmed:
            self._emit(e.Alarm(problem))
        self._alarmed.add(type(event))

    def _facts(self) -> dict[str, bool]:
        """Return the current value of each named condition, such as "peer up", that a state's invariants refer to."""
        return {
            "peer up": self.peer_up,
            "invalidation pending": self._invalidation is not None,
            "capture enabled": self._next.phase is not CapturePhase.WAITING,
            "parts in flight": len(self._in_flight) > 0,
            "epoch acknowledged": self.acked_epoch is not None,
            "disk epochs": self._next.mirrors,
            "replica may exist": self.output.replicated,
            "buffering, no replica": self.output.buffering and not self.output.replicated,
            "shutdown pending": self._shutdown is not None,
            "switchover pending": self._switchover.is_pending,
        }

    def _check_invariants(self) -> None:
        """Check that the machine's variables are consistent with its state, and recover if a bug has violated that.

        The recovery drops the current event's instructions, and starts a new session. Output counts as buffered until
        the secondary reports that it has no replica.
        """
        facts = self._facts()
        if (fact := violated_fact(self.state, facts)) is not None:
            problem = problems.invariant_violated(fact, facts[fact], self.state)
            assert not failpoints.strict(), problem.message
            self.output.assume_replicated()
            self._out = [e.Alarm(problem), *(step for step in self._out if isinstance(step, e.ResumeGuest))]
            self._new_session(problem)
