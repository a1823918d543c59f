"""Bugs that the simulation must find. Each function plants one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.cluster import summary
from checkpointd.cluster.machine import actions, authority, copies, limits, placement, safety, situation, standby_choice
from checkpointd.cluster.machine.rules import down, moves, promotion, reconciler, running, standby, standby_loss
from checkpointd.cluster.machine.situation import Situation
from checkpointd.cluster.machine.standby_choice import StandbyChoice
from checkpointd.cluster.machine.waits import Decision, Timer, Timers
from checkpointd.cluster.reports import DomainState, ReplicaState
from checkpointd.daemon import protection, status
from checkpointd.ha import permits, start_rules
from checkpointd.ha.fencing.base import FenceResult
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.cluster import ClusterStandbyArbiter
from checkpointd.ha.standby.pair import PairStandbyArbiter
from checkpointd.ha.term import Cause
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.flow_control import FlowControl
from checkpointd.primary.machine.inflight import InFlightPart, InFlightParts
from checkpointd.primary.machine.invalidation import PendingShutdown
from checkpointd.primary.machine.memory_attempts import MemoryAttempts
from checkpointd.primary.machine.switchover import Switchover
from checkpointd.primary.machine.yield_policy import YieldPolicy
from checkpointd.secondary.colo.machine import SecondaryVmMachine
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.up_to_date import UpToDateFlag
from checkpointd.util.fitness import FIT, Fault, Resource
from checkpointd.util.problem import Problem
from tests.support.simulation import host, secondary
from tests.support.simulation.cluster import ClusterHost
from tests.support.simulation.etcd import Etcd
from tests.support.simulation.host import FAULT, UNREACHABLE
from tests.support.simulation.primary import Engine
from tests.support.simulation.secondary import Secondary


def _replace_rule(patch: pytest.MonkeyPatch, old: object, new: Callable[[Situation], Decision]) -> None:
    rules = {phase: tuple(new if rule is old else rule for rule in rules) for phase, rules in reconciler.RULES.items()}
    patch.setattr(reconciler, "RULES", rules)


def skip_the_safety_check(patch: pytest.MonkeyPatch) -> None:
    """Harmless by itself. Without it, that check would stop the bug that is planted with it."""
    patch.setattr(safety, "violated_rule", lambda *_: None)


def promote_before_the_fence_is_confirmed(patch: pytest.MonkeyPatch) -> None:
    """An attempt that fails or times out counts as a success."""
    original, success = PairStandbyArbiter._on_fence_done, FenceResult(True, "assumed")
    patch.setattr(
        PairStandbyArbiter,
        "_on_fence_done",
        lambda self, done, standby: original(self, replace(done, result=success), standby),
    )


def release_output_when_the_secondary_times_out(patch: pytest.MonkeyPatch) -> None:
    """The primary continues alone, although its fence has failed."""
    original = PrimaryMachine._on_fence_done
    patch.setattr(PrimaryMachine, "_on_fence_done", lambda self, _: original(self, e.PeerFenced(0, "assumed")))


def release_output_before_the_ack(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine._dispatch

    def dispatch(self: PrimaryMachine, event: e.ProtectionEvent) -> None:
        if isinstance(event, e.Sent) and (head := self._in_flight.head) and head.closed:
            self._emit(e.ReleaseOutput(head.closed))
        original(self, event)

    patch.setattr(PrimaryMachine, "_dispatch", dispatch)


def omit_the_term_of_a_failover(patch: pytest.MonkeyPatch) -> None:
    """The stored record gets the new owner, but keeps the old term."""
    original = Secondary.store

    def store(self: Secondary, write: ev.RecordWrite) -> ev.RecordStored | ev.RecordFailed:
        if not isinstance(write, ev.AdoptRecord) or self.host.store.condition != "works":
            return original(self, write)
        new = write.apply(self.host.record, "")
        self.host.update(lambda old: replace(new, term=old.term))
        return ev.RecordStored(write, new)

    patch.setattr(Secondary, "store", store)


def omit_the_term_of_a_session(patch: pytest.MonkeyPatch) -> None:
    """The secondary adopts a primary's later term only in memory."""
    original = ev.AdoptTerm.apply
    patch.setattr(ev.AdoptTerm, "apply", lambda self, old, boot: old if self.term > 1 else original(self, old, boot))


def take_the_guest_back_without_a_reply(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine.handle

    def handle(self: PrimaryMachine, event: e.PrimaryEvent, now: int) -> list[e.Instruction]:
        timed_out = isinstance(event, e.Tick) and now - event.last_contact_ns > self.policy.peer_timeout_ns
        return original(self, e.HandoverDeclined(None) if self._handover and timed_out else event, now)

    patch.setattr(PrimaryMachine, "handle", handle)


def boot_without_querying_the_peer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_rules, "must_query_peer", lambda *_: False)


# -------------------------------------------------------------------- with disk epochs


def release_output_when_a_disk_epoch_is_staged(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine._on_disk_epoch_staged

    def on_staged(self: PrimaryMachine, event: e.DiskEpochStaged) -> None:
        original(self, event)
        if event.closed is not None:
            self._emit(e.ReleaseOutput(event.closed))

    patch.setattr(PrimaryMachine, "_on_disk_epoch_staged", on_staged)


def close_the_write_log_before_the_output_buffer(patch: pytest.MonkeyPatch) -> None:
    """The bug is in the simulated driver, which stands for Checkpointer.disk_epoch()."""

    def disk_epoch(self: Engine, step: e.CaptureDiskEpoch) -> e.PrimaryEvent:
        writes = self._stage(step.arena, None)
        self._let_guest_run()
        return e.DiskEpochStaged(step.arena, writes, None if step.trial else self._close_output())

    patch.setattr(Engine, "_disk_epoch", disk_epoch)


def take_a_trial_epoch_for_a_replica(patch: pytest.MonkeyPatch) -> None:
    """The primary marks no epoch as a trial, although it does not buffer the output."""
    original = InFlightPart.send
    patch.setattr(InFlightPart, "send", lambda self, *more: replace(original(self, *more), trial=False))


def resume_from_a_checkpoint_after_a_failed_audit(patch: pytest.MonkeyPatch) -> None:
    original = SecondaryMachine._drop_memory

    def drop_memory(self: SecondaryMachine, cause: Problem) -> bool:
        had_memory, is_dropped = self.session.has_memory, original(self, cause)
        self.session.has_memory = had_memory
        return is_dropped

    patch.setattr(SecondaryMachine, "_drop_memory", drop_memory)


def boot_despite_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    original = SecondaryMachine._promote

    def promote(self: SecondaryMachine, reason: Problem | None) -> None:
        self.session.has_memory &= not self.session.mirrors
        original(self, reason)

    patch.setattr(SecondaryMachine, "_promote", promote)


def take_a_disk_epoch_for_a_checkpoint(patch: pytest.MonkeyPatch) -> None:
    original = InFlightParts.acked
    patch.setattr(InFlightParts, "acked", lambda *arguments, disks_only: original(*arguments, disks_only=False))


def never_retry_the_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemoryAttempts, "epoch_acked", lambda *_, **__: None)


# -------------------------------------------------------------------- with a busy guest


def throttle_without_a_timeout(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FlowControl, "check_progress", lambda *_, **__: None)


def exit_without_ending_the_throttle(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine._resume_if_due
    patch.setattr(
        PrimaryMachine, "_resume_if_due", lambda self: None if self.state is PrimaryState.STOPPED else original(self)
    )


def resume_a_throttled_guest_after_its_last_epoch(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine._resume_if_due

    def resume_if_due(self: PrimaryMachine) -> None:
        was_throttled = self.flow.is_suspended
        original(self)
        if was_throttled and not self.flow.is_suspended:
            self._out.insert(0, e.ResumeGuest())

    patch.setattr(PrimaryMachine, "_resume_if_due", resume_if_due)


def take_two_checkpoints_in_one_suspension(patch: pytest.MonkeyPatch) -> None:
    original = FlowControl.checkpoint_at
    patch.setattr(FlowControl, "checkpoint_at", lambda self, scheduled: min(scheduled, original(self, scheduled)))


# -------------------------------------------------------------------- found by a scenario


def ack_heartbeats_after_a_claim(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        SecondaryMachine,
        "_on_heartbeat",
        lambda self, event: self._emit(ev.SendHeartbeatAck(event.count, event.sent_ns)),
    )


def invalidate_for_a_dead_guest(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine._send_invalidate
    patch.setattr(PrimaryMachine, "_send_invalidate", lambda self, **_: original(self, guest_alive=True))


def pass_a_withheld_invalidate_to_the_supervisor(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PendingShutdown, "withheld", property(lambda _: False, lambda *_: None))


def request_a_switchover_during_colo(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Switchover, "colo_changed", lambda *_, **__: None)


def accept_a_switchover_without_a_domain(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SecondaryVmMachine, "delays_switchover", lambda *_, **__: False)


def unpause_a_guest_that_has_ended(patch: pytest.MonkeyPatch) -> None:
    original = PrimaryMachine._take_back
    patch.setattr(PrimaryMachine, "_take_back", lambda self, ended_by, **_: original(self, ended_by, guest_ended=False))


# -------------------------------------------------------------------- only in a cluster


def forget_claim_at_restart(patch: pytest.MonkeyPatch) -> None:
    admits, mutes = ClusterStandbyArbiter.admits, ClusterStandbyArbiter.mutes

    def without_claim(record: Ownership) -> Ownership:
        return replace(record, intent=0)

    patch.setattr(secondary, "SecondaryMachine", lambda policy, record: SecondaryMachine(policy, without_claim(record)))
    patch.setattr(ClusterStandbyArbiter, "mutes", lambda self, record: mutes(self, without_claim(record)))
    patch.setattr(
        ClusterStandbyArbiter,
        "admits",
        staticmethod(lambda record, sender, **more: admits(without_claim(record), sender, **more)),
    )


def boot_after_a_read(patch: pytest.MonkeyPatch) -> None:
    skip_the_safety_check(patch)
    patch.setattr(down, "_boot", lambda s: actions.BootGuest(s.uuid, s.spec))
    patch.setattr(ClusterHost, "check_boot", lambda self: None if self.agent.quorum else UNREACHABLE)


def claim_without_standby_and_term(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Etcd, "matches", lambda self, old: old.owner == self.record.owner)


def ack_before_the_journal_is_synced(patch: pytest.MonkeyPatch) -> None:
    original = SecondaryMachine._send_ack

    def send_ack(self: SecondaryMachine) -> None:
        self.session.awaits_journal = False
        original(self)

    patch.setattr(SecondaryMachine, "_send_ack", send_ack)


def reply_before_the_up_to_date_flag_is_cleared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(UpToDateFlag, "filter", lambda _, steps: steps)


def permit_a_boot_before_the_up_to_date_flag_is_cleared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_rules, "UP_TO_DATE", None)


def take_back_after_a_timeout(patch: pytest.MonkeyPatch) -> None:
    def end_old_domain(s: Situation) -> Decision:
        if s.local.domain is DomainState.RUNNING and not s.local.engine:
            return actions.UnblockOutput(s.uuid)
        if s.local.held and not s.wait(Timer.PHASE, limits.PEER_GRACE):
            return actions.ResumeGuest(s.uuid)
        return standby.end_old_domain(s)

    skip_the_safety_check(patch)
    _replace_rule(patch, standby.end_old_domain, end_old_domain)


def keep_the_permit_of_a_stopped_guest(patch: pytest.MonkeyPatch) -> None:
    original = permits._may_have_permit
    patch.setattr(permits, "_may_have_permit", lambda record: original(replace(record, cause=Cause.STANDBY)))


def take_any_generation_for_the_final_one(patch: pytest.MonkeyPatch) -> None:
    original = vars(Ownership)["complete_generation"].fget
    patch.setattr(Ownership, "complete_generation", property(lambda self: original(self) and "any"))


def take_a_partial_replica_for_a_final_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "complete_generation", property(lambda self: "".join(self.generations[-1:])))


def ignore_a_restore(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(authority, "is_ahead_of_etcd", lambda *_: False)


# -------------------------------------------------------------------- under partial failures


def _ignore_fitness(patch: pytest.MonkeyPatch, ignored: str) -> None:
    original = protection.fitness_verdicts
    patch.setattr(status, "fitness_verdicts", lambda role, fitness: original(role, FIT if role == ignored else fitness))


def report_an_unfit_owner_as_protected(patch: pytest.MonkeyPatch) -> None:
    _ignore_fitness(patch, "owner")


def report_an_unfit_standby_as_protected(patch: pytest.MonkeyPatch) -> None:
    _ignore_fitness(patch, "standby")


def take_a_read_for_a_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClusterHost, "can_write_etcd", ClusterHost.can_read_etcd)


def take_own_quorum_for_that_of_all_hosts(patch: pytest.MonkeyPatch) -> None:
    original = summary._GuestView._obstacle
    patch.setattr(summary._GuestView, "_obstacle", lambda self, situation, _: original(self, situation, None))


def take_the_present_quorum_for_a_spare_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(summary, "spare_quorum_problem", lambda *_: None)


def yield_for_missing_evidence(patch: pytest.MonkeyPatch) -> None:
    fault = Fault(Resource.STATE_DIRECTORY, FAULT)
    patch.setattr(YieldPolicy, "fault", property(lambda self: self.own.fault or (fault if self.own.unknown else None)))


def yield_to_an_unfit_standby(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(YieldPolicy, "peer", property(lambda _: FIT, lambda *_: None), raising=False)


def forget_the_last_yield(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "yield_since_boot", lambda *_: None)


# -------------------------------------------------------------------- under permanent faults


def ignore_the_owners_position(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(host, "position_of", lambda *_: None)


def leave_an_override_unpublished(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(authority, "pending_override", lambda *_: None)


def retry_a_failing_boot_forever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(down, "_must_move_to_boot", lambda _: False)


def hold_down_a_guest_that_cannot_serve(patch: pytest.MonkeyPatch) -> None:
    original = YieldPolicy._is_held_down

    def is_held_down(self: YieldPolicy, fault: Fault, now: int) -> bool:
        with patch.context() as inner:
            inner.setattr(YieldPolicy, "cannot_serve", False)
            return original(self, fault, now)

    patch.setattr(YieldPolicy, "_is_held_down", is_held_down)


def never_yield_to_a_slow_standby(patch: pytest.MonkeyPatch) -> None:
    original = Switchover.answered
    patch.setattr(Switchover, "answered", lambda self, problem, *more: original(self, problem and FAULT, *more))


def clear_the_up_to_date_flag_at_a_shutdown(patch: pytest.MonkeyPatch) -> None:
    original = SecondaryMachine._invalidate
    patch.setattr(
        SecondaryMachine,
        "_invalidate",
        lambda self, reason, **options: original(self, reason, **{**options, "has_last_writes": False}),
    )


def outdate_the_standby_of_an_owner_without_storage(patch: pytest.MonkeyPatch) -> None:
    original = SecondaryMachine._on_hello
    patch.setattr(
        SecondaryMachine, "_on_hello", lambda self, hello: original(self, replace(hello, awaits_storage=False))
    )


def invalidate_the_replica_while_both_disks_hang(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(YieldPolicy, "_replica_is_sound", property(lambda self: not self.peer.storage.failed))


def remove_the_standby_when_the_engine_dies(patch: pytest.MonkeyPatch) -> None:
    original = running._start_engine

    def start_engine(s: Situation, standby: str) -> Decision:
        is_removed = s.local.output_blocked and not s.obstacle
        return standby_loss.drop_standby(s, standby, FAULT) if is_removed else original(s, standby)

    patch.setattr(running, "_start_engine", start_engine)


def keep_a_guest_whose_start_is_blocked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(promotion, "_can_take_back", lambda *_: False)


def release_output_to_a_restarted_secondary(patch: pytest.MonkeyPatch) -> None:
    """A pair's owner continues on failed storage, and so outdates the only sound disks."""
    patch.setattr(PrimaryMachine, "awaits_storage", False)


def keep_a_guest_in_the_term_of_its_boot(patch: pytest.MonkeyPatch) -> None:
    original = promotion.settle_first_boot
    _replace_rule(patch, original, lambda s: original(s) if s.local.domain is DomainState.RUNNING else None)


def boot_while_a_relinquish_is_in_flight(patch: pytest.MonkeyPatch) -> None:
    original = vars(Ownership)["awaits_etcd"].fget
    patch.setattr(Ownership, "awaits_etcd", property(lambda self: self.failover is not None and original(self)))


def restart_a_wait_while_evidence_is_missing(patch: pytest.MonkeyPatch) -> None:
    original = Timers.update
    patch.setattr(
        Timers, "update", lambda self, timer, condition, paused=False: original(self, timer, not paused and condition)
    )


def await_an_unfit_standby_that_has_claimed(patch: pytest.MonkeyPatch) -> None:
    def assess(*arguments: object) -> copies.Copy:
        copy = copies.assess(*arguments)
        return replace(copy, cannot_take_over=False) if copy.replica is ReplicaState.CLAIMED else copy

    patch.setattr(situation, "assess", assess)


def trust_an_unsynced_intent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(host.Store, "sync", lambda _: None)


# -------------------------------------------------------------------- planned work


def replace_before_the_learner_has_caught_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StandbyChoice, "caught_up", property(lambda self: self.spec.learner))


def ignore_the_bitmaps(patch: pytest.MonkeyPatch) -> None:
    original = placement.bytes_to_sync
    for module in (placement, standby_choice):
        patch.setattr(module, "bytes_to_sync", lambda spec, source, _: original(spec, source, {}))


def never_abandon_a_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StandbyChoice, "_abandon", lambda *_: None)


def never_keep_a_drained_host(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StandbyChoice, "_may_stay", lambda *_: False)


def hand_over_only_to_an_undrained_host(patch: pytest.MonkeyPatch) -> None:
    original = moves._switch_over
    patch.setattr(moves, "_switch_over", lambda s, standby: None if standby.drain else original(s, standby))
