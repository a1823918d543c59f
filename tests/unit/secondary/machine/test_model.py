"""The standby's state machine under every order of events: hypothesis plays the world around it.

The world keeps its own books (what was acked, committed, fenced, stored) from what it did and saw, and checks each
instruction against them; it knows nothing of the machine's states.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from checkpointd.ha.fencing.base import FenceResult, HostStatus
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Ownership, Side
from checkpointd.hypervisor.base import EndReason
from checkpointd.secondary.machine import FailoverPolicy, SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.util.problem import Problem

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
SECOND = 1_000_000_000
RESTART = 3 * SECOND
POLICY = FailoverPolicy(RESTART, fence_timeout_ns=SECOND)
JOBS = (ev.Commit, ev.ProbePeer, ev.FencePeer, ev.RequireOverride, ev.StoreTerm, ev.StartGuest, ev.ResumeFailover)
DIVERGED = Problem("split-brain", "diverged")
ON_REPLICA = (ev.Commit, ev.StartGuest, ev.ResumeFailover)


@dataclass
class Life:
    """Facts of one life of the secondary's process."""

    machine: SecondaryMachine
    jobs: list[ev.Instruction] = field(default_factory=list)
    session: int | None = None  # welcomed last
    session_term: int = 0
    first_epoch: int = 1  # of it
    known: set[int] = field(default_factory=set)  # sessions begun with resume=False
    whole: set[tuple[int, int, int]] = field(default_factory=set)  # (session, epoch, part) told
    acked: list[int] = field(default_factory=list)  # epochs that the replica owes
    replica: int | None = None  # the committed epoch
    worthless: bool = False  # the session's epochs are deltas to nothing
    retired: bool = False  # promised: never activated
    fencing: bool = False
    fenced: bool = False
    owed: bool = False  # fencing, or fenced and not started
    silent: bool = False  # a silent tick since the primary was last heard
    lost_since: int | None = None  # nobody is served since, as the watcher has it
    released: bool = False  # as the watcher said last, unless it was silent since
    stranded: bool = False  # as it said last
    spoke: int = 0  # the last tick that was not of silence
    started: bool = False
    engines: dict[int, int] = field(default_factory=dict)  # epoch: the session that it is of
    lived: int = 0  # when the session's engine was last known to
    kept_up: int = 0  # when the engine of the replica's epoch was last known to live
    went_on: int = 0  # when the guest was
    probe: int = 0  # the last look at the old host
    strikes_until: int = 0  # a fence that failed may still stop its host

    def engine_lives(self, now: int) -> None:
        """Note the time as a tick tells it, because words bear none."""
        self.went_on = now
        self.engine_speaks(now)

    def engine_speaks(self, now: int) -> None:
        self.lived = now
        self.follow()

    def follow(self) -> None:
        if self.replica is None or self.engines[self.replica] == self.session:
            self.kept_up = self.lived


def of_a_guest_that_goes_on(word: ev.SecondaryEvent) -> bool:
    """Whether it is to go on over there. (With its result comes what was said while a fence was under way.)"""
    match word:
        case ev.InvalidateReceived() | ev.FenceDone():
            return True
        case ev.EndReceived(_, reason):
            return reason is EndReason.REBOOT
    return False


def after(job: ev.StoreTerm) -> Ownership:
    """Return the record that this job stores."""
    return Ownership(UUID, job.term, job.owner, next_epoch=job.next_epoch, promoted=job.owner is Side.LOCAL)


class World(RuleBasedStateMachine):
    @initialize()
    def begin(self) -> None:
        self.stored = Ownership(UUID)  # on stable storage
        self.note: FailoverRecord | None = None  # so, too
        self.now = 0
        self.epoch = 0
        self.next_session = 1
        self.runs_here = False  # a guest was started on this side and lives
        self.starts: list[int] = []  # terms in which a guest was started here
        self.void = 0  # a primary was told that no epoch up to this one can be started
        self.taken_by_copy = False  # should the Hello that is being told begin a session
        self.life = Life(SecondaryMachine(POLICY, self.stored))
        self.stand_by()

    def stand_by(self) -> None:
        """The usual beginning, so that most steps go into what comes after it."""
        self.hello(resume=False, delta=0, fresh=True)
        self.finish_all()
        if self.life.session is not None:  # else refused: this side has taken the guest over
            self.part(final=True, stale=False)
            self.finish_all()

    def finish_all(self) -> None:
        while self.life.jobs:
            self.job_done(which=0, good=True, view=(False, False))

    # ------------------------------------------------------------ what the world does

    @rule(
        resume=st.booleans(),
        delta=st.sampled_from([0, 0, -1, 1]),
        fresh=st.booleans(),
        another=st.booleans(),
        copy=st.booleans(),
    )
    def hello(self, resume: bool, delta: int, fresh: bool, another: bool = False, copy: bool = False) -> None:
        """`another` domain, be it that the guest has rebooted; `copy`: on another host, and it asks again."""
        life = self.life
        heard = not (life.silent or life.machine.peer.host_reported_lost or life.lost_since is not None)
        served = heard and life.session is not None and not life.retired
        session = life.session
        if fresh or session is None:
            session = self.next_session
            self.next_session += 1
        term = max(1, max(self.stored.term, life.session_term) + delta)
        if session == life.session:
            term = life.session_term
        self.hello_now = (session, term, resume)
        first = life.first_epoch if session == life.session else self.epoch + 1
        here = (life.replica is not None and not life.started) or bool(life.acked)  # started, it became the guest
        last_copy = here and term == self.stored.term
        self.taken_by_copy = copy and fresh and (served or last_copy)
        where = "another host" if copy and fresh else ""
        away = where != ""
        event = ev.HelloReceived(session, term, resume, self.runs_here, True, another, first, copy, where, away)
        self.tell(replace(event, stored_term=self.stored.term))
        self.taken_by_copy = False

    @precondition(lambda self: self.life.session is not None)
    @rule(final=st.booleans(), stale=st.booleans())
    def part(self, final: bool, stale: bool) -> None:
        session = self.life.session
        assert session is not None
        self.epoch += 1
        session -= int(stale)
        if not stale and self.life.machine.accepts_epochs:
            self.life.whole.add((session, self.epoch, 0))
        elif not stale:
            return  # the driver takes no frame of it
        self.tell(ev.PartComplete(session, self.epoch, 0, final))

    @precondition(lambda self: self.life.session is not None)
    @rule()
    def heard(self) -> None:
        assert self.life.session is not None
        self.life.silent = self.life.silent and self.life.machine.peer.host_reported_lost
        if not self.life.machine.peer.host_reported_lost:
            self.life.lost_since = None
            self.life.stranded = False
            self.life.engine_speaks(self.now)
        self.tell(ev.MessageReceived(self.life.session))

    @precondition(lambda self: self.life.session is not None)
    @rule(step=st.sampled_from([0, SECOND, 2 * RESTART]), stale=st.booleans(), released=st.booleans())
    def engine_lost(self, step: int, stale: bool, released: bool) -> None:
        """The watcher is heard, and then the time passes."""
        life = self.life
        assert life.session is not None
        if not stale and not life.machine.peer.host_reported_lost:
            life.silent = False
            if not life.fencing and life.lost_since is None:
                life.engine_lives(self.now)  # until now
            if not life.fencing and (released or life.lost_since is None):
                life.went_on = self.now
            if released or life.lost_since is None:
                life.lost_since = self.now
            life.released = released and not life.fencing  # nothing is heard then; it will be said again
            life.stranded = not released if not life.fencing else life.stranded
        self.tell(ev.EngineLostReceived(life.session - int(stale), released, "killed", self.now))
        if life.silent:  # it was of nobody who counts
            self.silence(step)
            return
        self.now += step
        if life.lost_since is None:
            life.engine_lives(self.now)
        self.all_is_heard()

    def all_is_heard(self) -> None:
        self.life.spoke = self.now
        self.tell(ev.Tick(self.now, 0))

    @rule(step=st.sampled_from([1, SECOND, 2 * RESTART]), others=st.booleans())
    def silence(self, step: int, others: bool = False) -> None:
        """`others`: engines of other guests on that host are heard."""
        self.now += step
        life = self.life
        life.silent = True
        lost = life.machine.state in (SecondaryState.ENGINE_LOST, SecondaryState.FAILED) and not life.fenced
        life.released = others and lost and not (life.stranded or life.machine.peer.host_reported_lost)
        if life.released:
            life.went_on = life.lost_since = self.now
        self.tell(ev.Tick(self.now, self.now - life.spoke, self.now if others else None))

    @rule()
    def silence_until_it_acts(self) -> None:
        for _ in range(3):
            self.silence(2 * RESTART)
            self.finish_all()

    @precondition(lambda self: self.life.session is not None)
    @rule(
        what=st.sampled_from(["time", "retire", "end", "fault", "memory", "disks", "poweroff here", "crash"]),
        reason=st.sampled_from(list(EndReason)),
        flag=st.booleans(),
    )
    def something_rare(self, what: str, reason: EndReason, flag: bool) -> None:
        session = self.life.session
        assert session is not None
        match what:
            case "time" if self.life.silent:
                self.silence(2 * SECOND)
            case "time":
                self.now += 2 * SECOND
                if self.life.lost_since is None:
                    self.life.engine_lives(self.now)
                self.all_is_heard()
            case "retire":
                self.tell(ev.InvalidateReceived(session - int(flag), "stop"))
            case "end":
                self.tell(ev.EndReceived(session, reason))
            case "fault":
                self.tell(ev.ProtocolFault(session, "garbage"))
            case "memory":
                self.tell(ev.OutOfSpace(session, "full"))
            case "disks" if self.life.lost_since is None:
                self.tell(ev.DisksUnusable(session - int(flag), "a volume is missing"))
            case "poweroff here":
                self.runs_here = False
                self.tell(ev.GuestPolled(False, self.now))
                self.tell(ev.GuestPolled(False, self.now + 2 * RESTART))
            case "crash":
                self.crash(term_written=flag)

    @precondition(lambda self: self.life.session is not None and not self.life.machine.peer.host_reported_lost)
    @rule(step=st.sampled_from([0, SECOND]))
    def a_retire_follows_a_fence_that_failed(self, step: int) -> None:
        assert self.life.session is not None
        self.silence(1)
        while self.life.jobs:
            self.job_done(which=0, good=not self.life.fencing, view=(False, False))
        self.now += step
        self.heard()
        self.all_is_heard()
        self.tell(ev.InvalidateReceived(self.life.session, "its machine shuts down"))

    @rule(delta=st.sampled_from([-1, 0, 1, 5]))
    def hello_of_a_diverged_copy(self, delta: int) -> None:
        life = self.life
        if self.runs_here or (life.replica is not None and not life.fenced):
            self.next_session += 1
            session, term = self.next_session - 1, max(1, self.stored.term + delta)
            out = life.machine.handle(ev.HelloReceived(session, term, False, self.runs_here, split_brain=DIVERGED))
            assert out == [ev.SendRefused(session, "split-brain", "diverged")], "it displaces a replica or a guest"

    @precondition(lambda self: self.life.machine.releasable and not self.runs_here)
    @rule()
    def operator_releases(self) -> None:
        self.tell(ev.ReleaseRequested("discarded"))
        assert self.life.replica is None
        assert self.life.retired
        assert self.note is None
        self.stored = self.stored.discarded()
        self.life.fenced = self.life.started = False  # the operator has chosen the other host's copy

    @rule()
    def all_jobs_done(self) -> None:
        self.finish_all()

    @precondition(lambda self: self.life.jobs)
    @rule(
        which=st.integers(0, 7),
        good=st.sampled_from([True, True, True, False]),
        view=st.sampled_from([(False, False), (True, False), (True, True), (None, None)]),
        another=st.booleans(),
    )
    def job_done(self, which: int, good: bool, view: tuple[bool | None, bool | None], another: bool = False) -> None:
        """Any job may end next, except that jobs of one thread end in order."""
        life = self.life
        threads: list[list[ev.Instruction]] = [
            [job for job in life.jobs if isinstance(job, ON_REPLICA)],
            [job for job in life.jobs if not isinstance(job, ON_REPLICA)],
        ]
        heads = [thread[0] for thread in threads if thread]
        job = heads[which % len(heads)]
        life.jobs.remove(job)
        match job:
            case ev.Commit(epoch) if good:
                owed = epoch in life.acked
                if owed:
                    assert epoch == life.acked[0], "commits out of order"
                    life.acked.pop(0)
                    life.replica = epoch
                    life.follow()
                self.tell(ev.CommitDone(epoch, 4, (), 1))
            case ev.Commit(epoch):
                if epoch in life.acked:
                    life.acked.clear()
                    life.replica = None
                    life.retired = life.worthless = True
                self.tell(ev.CommitDone(epoch, 4, (7,), 1))
            case ev.ProbePeer(attempt):
                if life.released:  # as the driver understands it
                    view = (True, view[1])
                another = another and view == (True, True)
                if another and life.silent and attempt == life.probe:
                    life.went_on = life.lost_since = self.now
                self.tell(ev.ProbeDone(attempt, HostStatus(*view, "seen", another_engine=another), self.now))
            case ev.FencePeer(attempt) | ev.RequireOverride(attempt):
                self.note = self.noted(FailoverPhase.FEEDING) if good else None
                life.fencing = False
                if not good and isinstance(job, ev.FencePeer):  # else nobody was touched
                    life.strikes_until = self.now + POLICY.fence_timeout_ns
                life.fenced = life.owed = good and not life.retired
                self.tell(ev.FenceDone(attempt, FenceResult(good, "so"), self.now))
            case ev.StoreTerm(term, owner, next_epoch) if good:
                assert term >= self.stored.term
                assert next_epoch >= self.stored.next_epoch
                self.stored = after(job)
                if owner is Side.PEER:
                    self.note = None
                self.reset_after_being_superseded()
                self.tell(ev.TermStored(term, owner))
            case ev.StoreTerm():
                self.tell(ev.TermFailed("disk full", self.now))
            case ev.StartGuest() if good:
                self.runs_here = life.started = True
                life.owed = False
                self.starts.append(self.stored.term)
                self.tell(ev.GuestStarted(7))
            case ev.ResumeFailover() if good:
                assert self.note is not None
                assert self.note.is_of(self.stored), "a term that is not ours"
                assert self.note.epoch > self.void, "started what the primary was told is not here"
                if not self.runs_here:
                    self.starts.append(self.stored.term)
                self.runs_here = life.started = True
                self.tell(ev.GuestStarted(7))
            case ev.ResumeFailover():
                self.tell(ev.StartFailed("it may not be the whole epoch", self.now))
            case ev.StartGuest():
                self.tell(ev.StartFailed("address in use", self.now))

    def noted(self, phase: FailoverPhase) -> FailoverRecord:
        return FailoverRecord(UUID, "g", "192.0.2.1", self.life.machine.term + 1, self.epoch, phase, "")

    def crash(self, term_written: bool) -> None:
        """The process dies; a term that was being written is there or not."""
        if self.life.fencing:
            self.note = self.noted(FailoverPhase.FENCING)
        for job in self.life.jobs:
            if isinstance(job, ev.StoreTerm) and term_written:
                self.stored = after(job)
                break
        left = self.note
        if left is not None and not left.is_of(self.stored) and not left.is_ahead_of(self.stored):
            left = self.note = None
        self.life = Life(SecondaryMachine(POLICY, self.stored, left))
        assert left is None or self.life.machine.state not in (SecondaryState.WAITING, SecondaryState.ACTIVE)
        self.stand_by()

    # ------------------------------------------------------------ what it checks

    def tell(self, event: ev.SecondaryEvent) -> None:
        for step in self.life.machine.handle(event):
            self.check(step)
            if isinstance(step, ev.DropReplica) and of_a_guest_that_goes_on(event):
                assert not self.life.fencing, "dropped while the other side is being stopped"
                assert self.now >= self.life.strikes_until, "dropped while a fence that failed may still strike"
            if isinstance(step, JOBS):
                self.life.jobs.append(step)

    def check(self, step: ev.Instruction) -> None:
        life = self.life
        match step:
            case ev.SendEngineLostAck():
                assert not life.fencing
                assert not life.fenced
            case ev.ProbePeer(attempt):
                life.probe = attempt
            case ev.ClearFailoverRecord():
                self.note = None
            case ev.BeginSession(session):
                assert not self.taken_by_copy, "a copy took the place of a guest that is served, or of its last copy"
                self.note = None
                life.lost_since = None
                life.released = life.stranded = False
                life.lived = self.now
                _, term, resume = self.hello_now
                life.session, life.session_term, life.first_epoch = session, term, self.epoch + 1
                life.worthless = resume
                life.retired = False
                life.fenced = life.fenced and not life.started  # what was started is history
                if life.started:
                    life.replica, life.started = None, False  # it became the guest
            case ev.SendHelloAck(session, _, replica_epoch):
                assert session == life.session
                if replica_epoch is None:
                    self.void = self.epoch
                life.lost_since = None
                life.stranded = False
                life.engine_speaks(self.now)
                assert life.session_term >= self.stored.term, "welcomed below the stored term"
                assert not life.fencing
                assert not life.fenced or life.started or not self.runs_here
                if self.stored.promoted:
                    raise AssertionError("welcomed while this side holds the term")
            case ev.SendAck(epoch, part, final):
                assert life.session is not None
                assert (life.session, epoch, part) in life.whole, "acked what is not whole"
                assert not life.worthless, "acked changes to a replica that is not here"
                assert not life.retired
                assert not life.fencing
                assert not life.fenced
                if final:
                    life.acked.append(epoch)
                    life.engines[epoch] = life.session
            case ev.Commit(epoch):
                assert epoch == life.acked[-1], "committed what was not acked"
            case ev.DropReplica():
                life.replica = None
                life.acked.clear()
                life.retired = life.retired or not step.keep_pages
                life.owed = life.owed and step.keep_pages  # else the guest has ended
            case ev.SendInvalidated():
                life.retired = True
                assert not life.fenced
            case ev.FencePeer() | ev.RequireOverride():
                outrun = life.went_on - life.kept_up > RESTART
                assert isinstance(step, ev.RequireOverride) or not outrun, (
                    "fenced for a replica that its guest has outrun"
                )
                waited = life.lost_since is not None and self.now - life.lost_since >= RESTART
                assert life.silent or waited, "fenced a primary that is heard"
                assert not life.released, "fenced the host of a guest that goes on"
                assert life.replica is not None
                assert not life.acked, "fenced before the acked epochs were audited"
                assert not life.retired
                assert not life.fenced
                life.fencing = life.owed = True
            case ev.StoreTerm(term, Side.LOCAL):
                assert life.fenced
                assert term > max(self.stored.term, life.session_term), "a term used before"
            case ev.StartGuest(epoch):
                assert life.fenced, "started without proof"
                assert self.stored.promoted, "the term is not stored"
                assert self.stored.term > life.session_term
                assert epoch == life.replica
                assert epoch > self.void, "started what the primary was told is not here"
                assert not life.acked
                assert not life.retired, "started a retired replica"
                assert not life.started, "started twice"
                assert self.stored.term not in self.starts

    @invariant()
    def a_silent_guest_is_owed_until_it_runs_here(self) -> None:
        if hasattr(self, "life"):
            life = self.life
            awaits_fence = life.machine.state is SecondaryState.FAILED and life.replica is not None and life.silent
            assert life.machine.has_only_copy == (life.owed or awaits_fence)

    @invariant()
    def reset_after_being_superseded(self) -> None:
        """A higher term was adopted: what was fenced and started is history."""
        if hasattr(self, "life") and not self.stored.promoted:
            self.life.fenced = self.life.fenced and self.life.session_term >= self.stored.term


World.TestCase.settings = settings(
    max_examples=300,
    stateful_step_count=40,
    deadline=None,
    derandomize=True,  # the same on each machine; a campaign may lift it
    suppress_health_check=[HealthCheck.too_slow],
)
TestStandbyModel = World.TestCase
