"""The secondary's state machine for a cluster's guest: single schedules, and random ones against its invariants."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby import arbiter
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.term import Cause, TermRecord, host_id
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import SecondaryMachine, SecondaryState, handover, invariants
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.problems import vm_lost_in_promotion
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.problem import Problem
from tests.support.fakes.secondary_vm_model import VmModel
from tests.support.rigs import secondary_machine
from tests.support.rigs.secondary_machine import (
    OVERRIDE,
    POLICY,
    RESTART,
    SECOND,
    UUID,
    Step,
    committed,
    fail_write,
    feed,
    final,
    in_standby,
    of_kind,
    state,
    store,
    timeout,
)

OWNER = host_id("key")
PAIRED = TermRecord(1, OWNER, "b", Cause.STANDBY)
STANDBY = Ownership(UUID).adopted_in_cluster("b", PAIRED, None)
CLAIMED = STANDBY.claimed(1, 1)
WON = CLAIMED.adopted_in_cluster("b", PAIRED.next("b", None, Cause.FAILOVER), None)

hello = partial(secondary_machine.hello, arbiter=ArbiterKind.CLUSTER, key="key")


def admits(record: Ownership, key: str, term: int) -> bool:
    return arbiter_of(record).admits(record, Sender(ArbiterKind.CLUSTER, key, term))


def requests(session: int = 1, term: int = 1) -> list[ev.SecondaryEvent]:
    """Return one of each event that can cause a reply."""
    return [
        hello(session, term),
        hello(session + 1, term, resume=True),
        hello(session + 1, term, storage_stall="it hangs"),
        ev.MessageReceived(session),
        ev.QueryReceived(session),
        ev.InvalidateReceived(session, "stop"),
        ev.EndReceived(session, EndReason.POWEROFF),
        ev.EngineLostReceived(session, True, "", 0),
        ev.DisksUnusable(session, "gone", temporary=True),
        ev.ContextRejected(session, "too long"),
        ev.DisksFlushed(session, None),
        ev.MemoryUnavailable(session, "full"),
        ev.OutOfSpace(session, "full"),
        ev.ExitRequested(0, may_request=True),
    ]


def lost(*, pending: bool = False) -> SecondaryMachine:
    machine = SecondaryMachine(POLICY, STANDBY)
    feed(machine, hello(), final(1), committed(1), *[final(2)] * pending)
    assert machine.handle(timeout()) == []
    assert state(machine) is SecondaryState.PEER_LOST
    return machine


def after(*events: Step) -> SecondaryMachine:
    machine = lost()
    feed(machine, ev.ClaimRequested(1), *events)
    return machine


def test_admits_only_owner_in_adopted_term_without_claim() -> None:
    assert admits(STANDBY, "key", 1)
    assert not any([admits(STANDBY, "other", 1), admits(STANDBY, "key", 2), admits(CLAIMED, "key", 1)])
    assert not admits(Ownership(UUID), "key", 1)


def test_primary_returning_before_claim_continues_its_session() -> None:
    machine = lost()
    feed(machine, ev.MessageReceived(1), ev.ClaimRequested(1))
    assert state(machine) is SecondaryState.STANDBY
    assert of_kind(ev.SendAck, feed(machine, final(2)))


@pytest.mark.parametrize("reply", [[], [ev.InvalidateReceived(1, "stop")]], ids=["no reply", "invalidated"])
def test_exit_does_not_wait_for_the_primary_of_an_earlier_term(reply: list[ev.SecondaryEvent]) -> None:
    machine = SecondaryMachine(POLICY, STANDBY)
    feed(machine, hello(), final(1), committed(1), ev.ExitRequested(0, may_request=True), *reply)
    assert not machine.may_exit(timed_out=False)
    feed(machine, ev.RecordLoaded(STANDBY.adopted_in_cluster("b", PAIRED.next(OWNER, None, Cause.STANDBY), None)))
    assert machine.may_exit(timed_out=False)


def test_claim_waits_for_acked_epoch_and_promotes_it() -> None:
    machine = lost(pending=True)
    assert feed(machine, ev.ClaimRequested(1)) == []
    assert feed(machine, committed(2)) == [ev.StoreClaim(1, 2, 3)]
    assert feed(machine, store, timeout(3600 * SECOND)) == []
    assert not machine.may_exit(timed_out=True)
    assert feed(machine, ev.RecordLoaded(WON)) == [ev.StartGuest(2, may_boot=False)]


def test_failed_audit_during_claim_stores_no_claim() -> None:
    machine = lost(pending=True)
    out = feed(machine, ev.ClaimRequested(1), committed(2, 0x10))
    assert [type(step) for step in out] == [ev.DropReplica, ev.Alarm]


def test_failed_claim_is_retried() -> None:
    machine = after(fail_write)
    assert feed(machine, timeout(SECOND)) == [ev.StoreClaim(1, 1, 2)]


@pytest.mark.parametrize(
    "build",
    [
        after,
        lambda: after(fail_write),
        lambda: after(store),
        lambda: after(store, ev.EvictionRequested("discard")),
        lambda: after(store, ev.RecordLoaded(WON), ev.GuestStarted(4)),
        lambda: after(store, ev.RecordLoaded(WON), ev.RecordLoaded(WON.promotion_cancelled())),
        lambda: after(ev.RecordLoaded(WON.adopted_in_cluster("b", TermRecord(5, "c", "b", Cause.STANDBY), None))),
        lambda: SecondaryMachine(POLICY, CLAIMED),
        lambda: SecondaryMachine(POLICY, WON.promotion_cancelled()),
    ],
)
def test_owner_of_claimed_term_never_gets_reply(build: Callable[[], SecondaryMachine]) -> None:
    for event in (*requests(), final(9)):
        assert not [step for step in build().handle(event) if isinstance(step, ev.Reply)], event
    assert handover.from_machine(build(), 1, 1) is None
    assert handover.from_record(build().record, 1, guest_here=False) is None


@pytest.mark.parametrize(
    "fault", [[], [fail_write], [store, fail_write]], ids=["claim hangs", "claim fails", "forced record fails"]
)
def test_override_that_is_not_stored_in_time_must_be_repeated(fault: list[Step]) -> None:
    machine, late = lost(), arbiter.OVERRIDE_TIMEOUT_NS
    feed(machine, OVERRIDE, timeout(), *fault, timeout(late))
    while machine.writing:  # the storage is repaired
        store(machine)
    assert (state(machine), machine.record.is_owner) == (SecondaryState.CLAIMED, False)
    assert feed(machine, OVERRIDE, timeout(2 * late), store) == [ev.StartGuest(1, may_boot=True)]


@pytest.mark.parametrize("steps", [[OVERRIDE, store], [ev.ClaimRequested(1), store, OVERRIDE]])
def test_override_stores_claim_and_then_forced_record(steps: list[Step]) -> None:
    machine, forced = lost(), ev.AdoptRecord(1, CLAIMED.override_record())
    assert feed(machine, *steps) == [forced]
    assert store(machine) == [ev.StartGuest(1, may_boot=True)]
    assert forced.apply(WON, "boot") == WON, "etcd has decided meanwhile"


def test_joining_and_leaving_cluster_drops_replica_and_changes_admission() -> None:
    machine, of_pair = in_standby(), secondary_machine.hello(3, term=2)
    assert feed(machine, ev.RecordLoaded(STANDBY)) == [ev.DropReplica()]
    assert feed(machine, of_pair) == []
    assert ev.SendHelloAck(2, 0, None) in feed(machine, hello(2))
    assert feed(machine, ev.RecordLoaded(STANDBY.left_cluster())) == [ev.DropReplica()]
    assert feed(machine, hello(2)) == []
    assert ev.SendHelloAck(3, 0, None) in feed(machine, of_pair)


def test_lost_engine_becomes_claimable_only_after_restart_timeout() -> None:
    machine = lost()
    feed(machine, ev.EngineLostReceived(1, True, "", 0), ev.Tick(RESTART - 1, 0), ev.ClaimRequested(1))
    assert state(machine) is SecondaryState.ENGINE_LOST
    feed(machine, ev.Tick(RESTART, 0), ev.EngineLostReceived(1, True, "", RESTART))
    assert state(machine) is SecondaryState.PEER_LOST


def test_epoch_of_old_domain_after_permitted_boot_is_not_acked() -> None:
    machine = SecondaryMachine(POLICY, STANDBY)
    assert not of_kind(
        ev.SendAck, feed(machine, hello(), timeout(), ev.BootPermitted(Sender(ArbiterKind.CLUSTER, "key", 1)), final(1))
    )


def test_restart_with_won_claim_resumes_but_not_after_cancellation() -> None:
    assert ev.ResumeFailover() in SecondaryMachine(POLICY, WON).handle(ev.Tick(0, 0))
    assert SecondaryMachine(POLICY, WON.promotion_cancelled()).handle(ev.Tick(0, 0)) == []


class Model:
    """The secondary's host in a cluster whose other hosts, agent and jobs act in any order."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.record = STANDBY
        self.machine = SecondaryMachine(POLICY, STANDBY)
        self.now = self.epoch = self.starts = 0
        self.acked = (0, 0)  # term and epoch of the last ack
        self.claimed: set[int] = set()  # terms for which StoreClaim was issued
        self.jobs: list[ev.Instruction] = []

    def handle(self, event: ev.SecondaryEvent) -> None:
        machine = self.machine
        for step in machine.handle(event):
            assert not isinstance(step, ev.ProbePeer | ev.FencePeer | ev.AdoptTerm | ev.CancelPromotion)
            assert not (isinstance(step, ev.Reply) and machine.term in self.claimed), step
            self.check(step)
            match step:
                case ev.SendAck(epoch):
                    self.acked = (machine.term, epoch)
                case ev.StoreClaim(term, epoch):
                    assert (term, epoch) == self.acked
                    self.claimed.add(term)
                case ev.StartGuest(epoch):
                    assert self.acked == (machine.term - 1, epoch)
                    assert machine.term - 1 in self.claimed
                    self.starts += 1
            if isinstance(step, ev.Commit | ev.StoreClaim | ev.StartGuest | ev.ResumeFailover):
                self.jobs.append(step)
        assert invariants.violation(machine) is None

    def check(self, step: ev.Instruction) -> None:
        """For the further checks of a subclass."""

    def finish_job(self) -> None:
        fails, stored = self.random.random() < 0.1, self.record
        match job := self.jobs.pop(0) if self.jobs else None:
            case ev.Commit(epoch):
                self.handle(committed(epoch, *[1] * fails))
            case ev.StoreClaim(term, epoch) if not fails and stored.term == term:
                self.record = self.record.claimed(term, epoch)
                self.handle(ev.RecordStored(job, self.record))
            case ev.StoreClaim():
                self.handle(ev.RecordFailed(job, "no", self.now))
            case ev.StartGuest() | ev.ResumeFailover():
                self.handle(ev.StartFailed("no", self.now) if self.random.random() < 0.5 else ev.GuestStarted(4))

    def run_agent(self) -> None:
        stored, draw = self.record, self.random.random()
        if stored.has_claim and draw < 0.8:
            self.record = self.record.adopted_in_cluster("b", stored.term_record.next("b", None, Cause.FAILOVER), None)
        elif self.record.never_ran and draw < 0.5:
            self.record = self.record.promotion_cancelled()
        elif not stored.is_standby or draw > 0.9:
            self.record = self.record.adopted_in_cluster("b", stored.term_record.next(OWNER, "b", Cause.STANDBY), None)
        self.handle(ev.RecordLoaded(self.record))
        self.handle(ev.ClaimRequested(self.record.term))

    def step(self) -> None:
        machine, choose = self.machine, self.random.choice
        session = machine.session.number or 1
        self.now += SECOND
        self.epoch += 1
        match self.random.randrange(20):
            case 0 | 1:
                self.handle(choose(requests(session, machine.term - self.random.randrange(2))))
            case 2 | 3:
                self.handle(hello(self.epoch, machine.term, first_epoch=self.epoch))
            case 4 | 5 | 6:
                self.handle(final(self.epoch, session))
            case 7 | 8 | 9:
                self.handle(ev.Tick(self.now, choose([0, SECOND, SECOND])))
            case 10 | 11 | 12:
                self.run_agent()
            case 13:
                self.handle(ev.HandoverReceived(machine.term, self.acked[1], not machine.muted))
            case 14 if self.random.random() < 0.2:  # the process restarts; a claim that it had not stored is void
                self.machine, self.jobs = SecondaryMachine(POLICY, self.record), []
                if self.record.failover is None:
                    self.claimed.discard(self.record.term)
            case 14:
                damage = ev.ReplicaDamaged(Problem("replica-suspect", "It is damaged."))
                boot = ev.BootPermitted(Sender(ArbiterKind.CLUSTER, "key", machine.term))
                events: list[ev.SecondaryEvent] = [damage, ev.EvictionRequested("discard"), boot]
                self.handle(choose(events))
            case _:
                self.finish_job()


def test_model_claim_ends_replies_and_only_last_acked_epoch_starts() -> None:
    starts = 0
    for seed in range(60):
        model = Model(seed)
        for _ in range(300):
            model.step()
        starts += model.starts
    assert starts > 60, "the schedules reach promotions"


class ColoModel(Model):
    """The same host with a secondary VM, and an operator who forces some failovers."""

    def __init__(self, seed: int, reached: Counter[str], *, disks: bool = False) -> None:
        super().__init__(seed)
        self.reached, self.disks = reached, disks
        self.vm = VmModel(self.machine, self.handle, reached, disks=disks)

    def handle(self, event: ev.SecondaryEvent) -> None:
        if self.vm.replica is not self.machine:  # the process has restarted
            self.vm = VmModel(self.machine, self.handle, self.reached, disks=self.disks)
        vm = self.vm
        if isinstance(event, ev.OverrideRequested) and self.machine.can_force:
            vm.loss_accepted = vm.loss_reported
        elif isinstance(event, ev.GuestStarted) and self.machine.state is SecondaryState.PROMOTING:
            vm.started()
        super().handle(event)
        vm.follow()

    def check(self, step: ev.Instruction) -> None:
        self.vm.check(step)

    def finish_job(self) -> None:
        job = self.jobs[0] if self.jobs else None
        # Otherwise the job is obsolete, and the replica is dropped after it.
        current = self.machine.session.needs_overlay and self.machine.muted
        if isinstance(job, ev.StoreClaim) and current and not self.vm.flush(job):
            self.jobs.pop(0)
            self.handle(ev.RecordFailed(job, "the VM has ended", self.now))
        elif isinstance(job, ev.StartGuest) and current and self.vm.loses_memory(job):
            self.jobs.pop(0)
            lost = vm_lost_in_promotion("it has crashed")
            self.handle(ev.StartFailed(str(lost), self.now, memory_lost=lost))
            assert self.machine.reason == lost, "the operator must boot the guest, not wait for a retry"
        else:
            super().finish_job()

    def step(self) -> None:
        super().step()
        self.handle(ev.GuestPolled(True, self.now))  # has no effect but to notice a restart
        match self.random.randrange(24):
            case 0 | 1 if self.machine.is_promoting_vm:
                self.vm.end(noticed=True)
            case 2 | 3 | 4 if self.disks and self.vm.exposed:
                self.vm.end(noticed=True)
            case 0 | 1 | 2 | 3 | 4 | 5 | 6 | 7:
                self.vm.run_and_match(self.epoch)
            case 8 | 9:
                self.vm.finish_job(good=self.random.random() < 0.8)
            case 10:
                self.vm.match()
            case 11:
                self.vm.request(self.random.choice([0, self.epoch]))
            case 12:
                self.vm.end(noticed=self.random.random() < 0.5)
            case 13 | 14 if self.vm.loss_reported or self.random.random() < 0.2:
                self.handle(OVERRIDE)


@pytest.mark.representative
@pytest.mark.parametrize("disks", [False, True])
def test_colo_model_promotes_only_a_copy_with_all_released_output(disks: bool) -> None:
    reached: Counter[str] = Counter()
    for seed in range(80):
        model = ColoModel(seed, reached, disks=disks)
        for _ in range(300):
            model.step()
    assert {*reached} == {"vm", "checkpoint", "disks" if disks else "forced checkpoint", "memory lost"}
