"""The primary's state machine against a model of guest, arenas, wire and secondary, under any order of events.

The model executes instructions like service.py, on a guest of six pages. After each one it checks that no dirty page is
lost, no output is released early, and no arena is reused while in use. Some guests have a disk of four blocks, which on
the secondary must be of the same epoch as the memory.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from checkpointd.ha.owner.arbiter import LaterTerm
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.hypervisor.base import SuspendState
from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.next_epoch import CapturePhase
from checkpointd.primary.machine.scheduler import NEVER, Trigger
from tests.support.rigs.primary_machine import ARENA_PAGES, BASE, MS, PAGES

BLOCKS = 4  # of the guest's disk
RECORDED = 2  # capacity of the write log, in blocks
FENCE_DELAY_NS = 2000 * MS  # short, so that it ends within a run


@dataclass
class Part:
    epoch: int
    part: int
    final: bool
    pages: dict[int, int]
    closed: int | None
    writes: dict[int, int]
    disk: dict[int, int]  # the guest's, when its pause ended the epoch


@dataclass
class SecondaryModel:
    """Buffers parts, acks them, and commits complete epochs."""

    committed: dict[int, int] | None = None  # from which it could run the guest
    precopy: dict[int, int] = field(default_factory=dict)
    disk: dict[int, int] = field(default_factory=dict)
    written: dict[int, int] = field(default_factory=dict)  # disk writes of the incomplete epoch
    making: int = 0
    invalidated: bool = False

    def receive(self, part: Part) -> None:
        if part.epoch != self.making:
            self.precopy, self.written = {}, {}
            self.making = part.epoch
        self.precopy.update(part.pages)
        self.written.update(part.writes)
        if part.final:
            self.committed = (self.committed or {}) | self.precopy
            self.disk |= self.written
            self.precopy, self.written = {}, {}
            assert self.disk == part.disk, "memory and disk are of different epochs"


class Driver(RuleBasedStateMachine):
    """Guest, driver and secondary around one machine."""

    fences = False
    has_disks = False

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000 * MS
        self.guest = dict.fromkeys(range(PAGES), 0)
        self.version = 0
        self.log: set[int] = set()
        self.pending: set[int] = set()
        self.carried: list[set[int]] = [set(), set()]
        self.unsettled: set[int] = set()
        self.disk = dict.fromkeys(range(BLOCKS), 0) if self.has_disks else {}
        self.record: dict[int, int] = {}  # writes that no part has taken
        self.records_lost = False
        self.to_copy: set[int] = set()  # blocks
        self.copied = False  # the present session has begun to copy the disk
        self.arenas: list[Part | None] = [None, None]
        self.in_use = [False, False]  # by a part in flight
        self.wire: Part | None = None  # passed to the sender, not yet delivered
        self.unreported: Part | None = None  # delivered, but Sent is not yet reported
        self.acks: list[Part] = []
        self.secondary = SecondaryModel()
        self.secondary_alive = True
        self.last_contact = self.now
        self.closed = 0
        self.snapshots: dict[int, dict[int, int]] = {}  # output epoch -> guest at its close
        self.released = 0
        self.buffering = False
        self.finished: e.Exit | None = None
        self.synced = False  # the secondary has every page that is not dirty
        self.machine = p.PrimaryMachine(
            replace(BASE, disks=self.has_disks), PairOwnerArbiter(FENCE_DELAY_NS if self.fences else None), 1, self.now
        )
        self.stopped = False  # the guest is suspended or paused for a switchover
        self.throttled = False  # it is suspended by flow control
        self.captured = False  # that suspension has had its checkpoint
        self.handed_over = False  # HANDOVER was sent, and the secondary has not declined it
        self.ready_asked = False
        self.fencing = False  # the fence command is running
        self.invalidate_sent = False
        self.fetching = False  # the secondary's page digests were requested
        self.known: dict[int, int] = {}

    # ---------------------------------------------------------------- executing instructions

    def feed(self, event: e.PrimaryEvent) -> None:
        todo = list(self.machine.handle(event, self.now))
        while todo:
            follow = self.perform(todo.pop(0))
            if follow is not None:
                assert not todo, "an instruction with an immediate result must be the last of its batch"
                todo += self.machine.handle(follow, self.now)

    def stage(self, arena: int, part: int, epoch: int, *, final: bool) -> e.PrimaryEvent:
        assert not self.in_use[arena], "staged into an arena that is in use"
        assert not self.carried[arena], "staged into while it owns dirty bits"
        assert self.copied or not self.has_disks, "memory before the disks"
        self.pending |= self.log
        self.log = set()
        if final and len(self.pending) > ARENA_PAGES:
            return e.ArenaOverflow(len(self.pending))
        if self.records_lost:
            return e.WriteLogOverflow()
        taken = set(sorted(self.pending)[:ARENA_PAGES])
        self.pending -= taken
        self.carried[arena] = set(taken)
        if not final:  # a page that the secondary already has is not staged, but its bit is consumed
            taken = {n for n in taken if self.known.get(n) != self.guest[n]}
        closed = None
        if final:
            self.closed += 1
            closed = self.closed
            self.buffering = True
            self.snapshots[closed] = dict(self.guest)
        writes, self.record = self.record, {}
        if taken or final or writes:
            self.in_use[arena] = True
            pages = {n: self.guest[n] for n in taken}
            self.arenas[arena] = Part(epoch, part, final, pages, closed, writes, dict(self.disk))
        return e.Staged(arena, len(taken), len(self.pending), closed, writes=len(writes))

    def stage_disks(self, step: e.CaptureDisks) -> e.PrimaryEvent:
        assert not self.in_use[step.arena], "staged into an arena that is in use"
        if step.start_resync:
            assert self.in_use == [False, False], "the records of a part in flight are dropped"
            self.to_copy, self.record, self.records_lost, self.copied = set(self.disk), {}, False, True
        if self.records_lost:
            return e.WriteLogOverflow()
        assert self.copied, "nothing is recorded"
        writes, self.record = self.record, {}
        if writes:
            self.in_use[step.arena] = True
            self.arenas[step.arena] = Part(step.epoch, step.part, False, {}, None, writes, {})
        for block in sorted(self.to_copy)[: RECORDED - 1]:
            self.to_copy.remove(block)
            self.write_to_disk(block)
        # What was copied just now is recorded, and comes with the next part.
        return e.Staged(step.arena, 0, writes=len(writes), to_copy=len(self.to_copy))

    def write_to_disk(self, block: int) -> None:
        self.record[block] = self.disk[block]
        self.records_lost |= len(self.record) > RECORDED

    def perform(self, step: e.Instruction) -> e.PrimaryEvent | None:
        assert not self.handed_over or isinstance(step, e.SendHandover | e.Exit), "the secondary may run the guest"
        assert not (self.stopped and isinstance(step, e.Checkpoint | e.Precopy)), "captured after the last epoch"
        match step:
            case e.ProbeGuest():
                return e.GuestProbed(alive=True, ended=False)
            case e.SendSwitchoverRequest():
                self.ready_asked = True
            case e.ResumeGuest() | e.UnpauseGuest():
                self.stopped = self.throttled = False
            case e.SuspendGuest():
                assert not self.stopped
                assert not self.throttled
                self.throttled, self.captured = True, False
                return e.GuestSuspended(len(self.pending | self.log))
            case e.StoreHandover(epoch):
                assert self.stopped
                assert self.secondary.committed == self.guest, "the last epoch is not the guest's state"
                assert self.released == self.closed, "output of the last epoch is left behind"
                return e.HandoverStored(epoch) if self.version % 4 else e.HandoverNotStored(problems.STALLED)
            case e.SendHandover():
                assert self.stopped
                self.handed_over = True
            case e.Precopy(arena, epoch, part):
                return self.stage(arena, part, epoch, final=False)
            case e.CaptureDisks():
                return self.stage_disks(step)
            case e.Checkpoint(arena, epoch, part):
                result = self.stage(arena, part, epoch, final=True)
                assert step.throttled == self.throttled
                assert not (self.throttled and self.captured), "two checkpoints in one suspension"
                self.stopped, self.captured = step.last and isinstance(result, e.Staged), True
                self.throttled &= isinstance(result, e.Staged) and not step.last
                return result
            case e.SendPart(arena, epoch, part, final):
                staged = self.arenas[arena]
                assert staged is not None
                assert (staged.epoch, staged.part, staged.final) == (epoch, part, final)
                assert self.wire is None, "two parts on the wire at once"
                self.wire = staged
            case e.AbortSend(epoch, part):
                if self.wire is not None and (self.wire.epoch, self.wire.part) == (epoch, part):
                    self.unreported, self.wire = self.wire, None  # PART_END is still sent
            case e.RetainDirty(arena):
                self.unsettled |= self.carried[arena]
                self.carried[arena] = set()
                self.free(arena)
            case e.ClearDirty(arena):
                self.carried[arena] = set()
                self.unsettled = set()
                self.free(arena)
            case e.ReleaseOutput(closed):
                assert self.secondary.committed is not None
                snapshot = self.snapshots[closed]
                assert closed > self.released
                self.released = closed
                newest = max((n for n, s in self.snapshots.items() if s == self.secondary.committed), default=0)
                assert snapshot == self.secondary.committed or newest > closed, "output released before its ack"
            case e.DiscardInFlight():
                self.wire = self.unreported = None
                self.acks = []
                self.pending |= self.carried[0] | self.carried[1] | self.unsettled
                self.carried = [set(), set()]
                self.unsettled = set()
                self.copied = False
                for arena in (0, 1):
                    self.free(arena)
            case e.FetchDigests():
                self.fetching = True
            case e.StartFullSync():
                self.fetching = False
                self.known = {}
                self.pending = set(range(PAGES))
                self.synced = True
            case e.UnplugOutput():
                no_replica = self.secondary.invalidated or not self.secondary_alive or self.secondary.committed is None
                assert no_replica, "output opened beside a replica"
                self.buffering = False
            case e.NewSession():
                self.invalidate_sent = self.synced = False
            case e.FenceSecondary():
                assert self.now - self.last_contact >= FENCE_DELAY_NS, "the delay is not over"
                self.fencing = True
            case e.SendInvalidate() | e.SendEnd():
                self.invalidate_sent = True
            case e.Exit():
                confirmed = isinstance(step.status.decision, LaterTerm)
                assert not confirmed or self.now - self.last_contact > BASE.peer_timeout_ns, (
                    "the secondary was reachable"
                )
                self.finished = step
        return None

    def free(self, arena: int) -> None:
        self.in_use[arena] = False
        if self.wire is self.arenas[arena]:  # Sender.release()
            self.wire = None
        self.arenas[arena] = None

    # ---------------------------------------------------------------- events

    @initialize(image=st.booleans())
    def meet(self, image: bool) -> None:
        if image:  # left by a previous engine
            self.secondary.committed = dict(self.guest)
            self.machine.output.assume_replicated()
            self.buffering = True
        self.feed(e.HelloAcked(same_process=False, has_image=image, has_replica=image))

    @rule(page=st.integers(0, PAGES - 1))
    def guest_writes(self, page: int) -> None:
        if self.stopped or self.throttled:
            return
        self.version += 1
        self.guest[page] = self.version
        self.log.add(page)

    @rule()
    def backlog_is_counted(self) -> None:
        if self.machine.flow.count_at != NEVER:
            self.machine.handle(e.BacklogCounted(len(self.pending | self.log), 0), self.now)

    @precondition(lambda self: self.has_disks)
    @rule()
    def scrub_finds_an_unreadable_region(self) -> None:
        self.feed(e.ReplicaUnreadable(problems.replica_unreadable("xvda", [0])))

    @precondition(lambda self: self.has_disks and not self.stopped)
    @rule(blocks=st.sets(st.integers(0, BLOCKS - 1), min_size=1), full=st.booleans())
    def guest_saves(self, blocks: set[int], full: bool) -> None:
        self.version += 1
        for block in sorted(blocks):
            self.disk[block] = self.version
            self.write_to_disk(block)
        if full:
            self.feed(e.CheckpointRequested(Trigger.DISKS_FULL))

    @rule(ms=st.sampled_from([1, 50, 100, 600, 1500]), reachable=st.booleans())
    def time_passes(self, ms: int, reachable: bool) -> None:
        self.now += ms * MS
        if reachable and self.secondary_alive:
            self.last_contact = self.now
        self.feed(e.Tick(self.last_contact, waiting_ns=1, lost_ns=self.last_contact))

    @rule(ms=st.sampled_from([1000, 6000]))
    def output_waits(self, ms: int) -> None:
        """Report a packet that has been buffered for `ms`."""
        if self.secondary_alive:
            self.last_contact = self.now
        self.feed(e.Tick(self.last_contact, waiting_ns=ms * MS if self.buffering else 0))

    @precondition(lambda self: self.secondary_alive and not self.secondary.invalidated)
    @rule(pages=st.lists(st.integers(0, PAGES - 1), max_size=PAGES), steps=st.integers(1, 12))
    def epochs_complete(self, pages: list[int], steps: int) -> None:
        """Let some epochs complete, which seldom happens by chance."""
        for page in pages:
            self.guest_writes(page)
        for _ in range(steps):
            if self.fetching:
                self.digests_arrive()
            elif self.wire:
                self.part_arrives(report_first=True)
            elif self.unreported:
                self.sender_reports()
            elif self.acks:
                self.ack_arrives(keep=False)
            else:
                self.deadline_passes()

    @rule()
    def deadline_passes(self) -> None:
        """Let the time pass until the machine wants a tick, as the driver does."""
        wanted = self.machine.deadline()
        if wanted is not None and wanted > self.now:
            self.now = wanted
            if self.secondary_alive:
                self.last_contact = self.now
            self.feed(e.Tick(self.last_contact))

    @precondition(lambda self: self.fetching)
    @rule()
    def digests_arrive(self) -> None:
        self.fetching = False
        self.known = dict(self.secondary.committed or {})
        self.feed(e.DigestsReceived())

    @precondition(lambda self: self.wire and self.secondary_alive and not self.secondary.invalidated)
    @rule(report_first=st.booleans())
    def part_arrives(self, report_first: bool) -> None:
        assert self.wire is not None
        part, self.wire = self.wire, None
        self.secondary.receive(part)
        if report_first:
            self.feed(e.Sent(part.epoch, part.part))
        else:
            self.unreported = part
        self.acks.append(part)

    @precondition(lambda self: self.wire)
    @rule()
    def part_is_lost(self) -> None:
        assert self.wire is not None
        part, self.wire = self.wire, None
        self.feed(e.SendFailed(part.epoch, part.part, "cut"))

    @precondition(lambda self: self.unreported)
    @rule()
    def sender_reports(self) -> None:
        assert self.unreported is not None
        part, self.unreported = self.unreported, None
        self.feed(e.Sent(part.epoch, part.part))

    @precondition(lambda self: self.acks and self.secondary_alive)
    @rule(keep=st.booleans())
    def ack_arrives(self, keep: bool) -> None:
        part = self.acks[0] if keep else self.acks.pop(0)
        self.feed(e.Acked(part.epoch, part.part))

    @precondition(lambda self: self.secondary_alive and not self.secondary.invalidated)
    @rule()
    def secondary_requests_frames(self) -> None:
        head = self.machine._in_flight.head
        if head and self.wire is None and self.unreported is None and not self.acks:
            self.feed(e.FramesMissing(head.epoch, head.part, None))

    @precondition(lambda self: self.secondary_alive and not self.secondary.invalidated)
    @rule()
    def secondary_defers(self) -> None:
        head = self.machine._in_flight.head
        if head and head.sent and not self.acks:
            self.feed(e.Deferred(head.epoch, head.part))

    @precondition(lambda self: self.secondary_alive and not self.secondary.invalidated)
    @rule()
    def connection_returns(self) -> None:
        self.last_contact = self.now
        self.feed(e.HelloAcked(same_process=True, has_image=True, has_replica=self.secondary.committed is not None))

    @precondition(lambda self: self.secondary_alive)
    @rule()
    def secondary_dies(self) -> None:
        self.secondary_alive = False
        self.wire = None
        self.acks = []

    @precondition(lambda self: not self.secondary_alive)
    @rule(image=st.booleans())
    def secondary_restarts(self, image: bool) -> None:
        self.secondary, self.secondary_alive, self.last_contact = SecondaryModel(), True, self.now
        self.synced = False
        self.feed(e.HelloAcked(same_process=False, has_image=image, has_replica=False))
        if self.machine.state is p.PrimaryState.CONNECTING:  # it has requested a new session
            self.feed(e.HelloAcked(same_process=True, has_image=image, has_replica=False))

    @precondition(lambda self: self.fencing)
    @rule(works=st.booleans())
    def fence_completes(self, works: bool) -> None:
        self.fencing = False
        if works:
            self.secondary_dies()
            self.feed(e.PeerFenced(self.last_contact, "power switch"))
        else:
            self.feed(e.FenceFailed("its power switch does not answer"))

    @precondition(
        lambda self: self.secondary_alive and self.secondary.committed is not None and not self.invalidate_sent
    )
    @rule()
    def audit_fails(self) -> None:
        self.secondary = SecondaryModel(invalidated=True)
        self.acks = []
        self.feed(e.ReplicaRejected("digest differs"))
        self.secondary.invalidated = False
        self.synced = False
        if self.machine.state is p.PrimaryState.CONNECTING:
            self.feed(e.HelloAcked(same_process=True, has_image=False, has_replica=False))

    @precondition(lambda self: self.secondary_alive and not self.secondary.invalidated)
    @rule()
    def secondary_shuts_down(self) -> None:
        self.last_contact = self.now
        self.feed(e.PeerShutdownRequested())

    @precondition(lambda self: self.version > 12 and not self.handed_over)
    @rule()
    def operator_confirms(self) -> None:
        """Whether or not it is true."""
        self.feed(e.StandaloneForced(self.last_contact))

    @rule()
    def hypervisor_fails(self) -> None:
        """Fail a hypervisor call in a checkpoint or a pre-copy iteration."""
        self.feed(e.StageFailed("harvest failed: Input/output error"))

    @rule()
    def guest_does_not_stop(self) -> None:
        """Time out a suspend, possibly while packets are buffered."""
        self.feed(e.SuspendDelayed(SuspendState.PENDING, 2000 * MS))

    @precondition(lambda self: self.version > 12)
    @rule(state=st.sampled_from([SuspendState.SUSPENDED, SuspendState.RUNNING]))
    def guest_suspends_late_or_refuses(self, state: SuspendState) -> None:
        self.feed(e.SuspendDelayed(state))

    @precondition(lambda self: self.invalidate_sent and self.secondary_alive)
    @rule(ends=st.booleans())
    def secondary_invalidates(self, ends: bool) -> None:
        self.secondary = SecondaryModel(invalidated=True)
        self.feed(e.InvalidatedReceived())
        if self.machine.state is p.PrimaryState.CONNECTING:
            if ends:  # the secondary was shutting down
                self.secondary_dies()
            else:
                self.secondary.invalidated = False
                self.feed(e.HelloAcked(same_process=True, has_image=False, has_replica=False))

    @precondition(lambda self: self.version > 12)
    @rule()
    def operator_stops(self) -> None:
        self.feed(e.StopRequested())

    @rule(promptly=st.booleans())
    def operator_switches_over(self, promptly: bool) -> None:
        self.feed(e.SwitchoverRequested())
        if promptly and self.ready_asked and self.secondary_alive:
            self.secondary_reports_readiness(ready=True)

    @precondition(lambda self: self.ready_asked and self.secondary_alive)
    @rule(ready=st.booleans())
    def secondary_reports_readiness(self, ready: bool) -> None:
        self.ready_asked = False
        self.feed(e.SwitchoverAnswered(None if ready else problems.STALLED))

    @precondition(lambda self: self.handed_over and self.secondary_alive and not self.finished)
    @rule(starts=st.booleans())
    def secondary_answers_handover(self, starts: bool) -> None:
        if starts and self.secondary.committed is not None:
            self.feed(e.HandoverCompleted())
            return
        self.secondary, self.handed_over = SecondaryModel(), False
        self.feed(e.HandoverDeclined(None))
        self.feed(e.HelloAcked(same_process=True, has_image=False, has_replica=False))

    # ---------------------------------------------------------------- invariants

    @invariant()
    def guest_is_stopped_only_for_a_switchover_in_progress(self) -> None:
        assert self.stopped == (self.machine.guest_stopped or self.handed_over)

    @invariant()
    def guest_is_throttled_only_in_a_session(self) -> None:
        assert self.throttled == self.machine.flow.is_suspended
        if self.throttled:
            assert self.machine.state in ("syncing", "protected", "disconnected")

    @invariant()
    def no_dirty_page_is_lost(self) -> None:
        if not self.synced or not self.secondary_alive or self.secondary.invalidated or self.invalidate_sent:
            return
        owned = self.log | self.pending | self.carried[0] | self.carried[1] | self.unsettled
        replica = self.secondary.committed or {}
        for page, version in self.guest.items():
            assert replica.get(page) == version or page in owned, f"page {page} is lost"

    @invariant()
    def buffering_while_protected(self) -> None:
        if self.machine.state is p.PrimaryState.PROTECTED:
            assert self.buffering

    @invariant()
    def buffering_while_replica_exists(self) -> None:
        """A failover would roll back output that was released while a replica existed."""
        if self.secondary_alive and self.secondary.committed is not None:
            assert self.buffering


class Fencing(Driver):
    fences = True


class WithDisks(Driver):
    has_disks = True


class Punctual(WithDisks):
    @invariant()
    def driver_does_not_spin(self) -> None:
        """After a tick the next deadline lies ahead, so the driver does not spin."""
        wanted = self.machine.deadline()
        if wanted is not None and wanted <= self.now:
            self.feed(e.Tick(self.last_contact))
            wanted = self.machine.deadline()
            assert wanted is None or wanted > self.now or self.machine._next.phase is CapturePhase.PRECOPY


class Hasty(p.PrimaryMachine):
    """A planted bug: output is unplugged when fencing starts, instead of when it has succeeded."""

    def _emit(self, step: e.Instruction) -> None:
        super()._emit(step)
        if isinstance(step, e.FenceSecondary):
            self._unplug(problems.peer_fenced("not yet"))


@pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])
def test_model_detects_unplug_before_fencing_completes(planted: bool) -> None:
    model = Fencing()
    if planted:
        model.machine.__class__ = Hasty
    model.meet(image=True)
    with pytest.raises(AssertionError, match="opened beside a replica") if planted else nullcontext():
        for _ in range(3):
            model.time_passes(1000, reachable=False)
    assert model.fencing
    assert model.buffering


TestDriver = Driver.TestCase
TestPunctual = Punctual.TestCase
TestFencing = Fencing.TestCase
TestWithDisks = WithDisks.TestCase
# The variants share their rules. tests/campaign/test_models.py runs many more examples of each.
for case in (TestDriver, TestPunctual, TestFencing, TestWithDisks):
    case.settings = settings(max_examples=75, stateful_step_count=60, deadline=None, derandomize=True)
del case  # or it would be collected as a test, again
