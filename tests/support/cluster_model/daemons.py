"""Simulated drivers for the real state machines of the primary and the secondary. An epoch is a single part."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.reports import EngineReport, EngineState, ReplicaReport, ReplicaState
from checkpointd.ha import arbiter
from checkpointd.ha.containment import compare
from checkpointd.ha.ownership import FailoverPhase, Lineage, VolumeContent
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.scheduler import Fixed
from checkpointd.secondary.machine import ClusterMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.cluster import admits
from checkpointd.util.domain_info import EndReason
from checkpointd.util.errors import OwnershipError
from checkpointd.util.problem import Problem
from tests.support.cluster_model.simulation import LATENCY, SECOND, Process
from tests.support.rigs.primary_machine import BASE
from tests.support.rigs.secondary_machine import POLICY

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.support.cluster_model.host_state import HostState
    from tests.support.cluster_model.simulation import Data, Domain

TICK = 0.3  # s between two epochs, heartbeats and client writes
PRIMARY_POLICY = replace(BASE, interval=Fixed(round(0.9 * TICK * SECOND)), managed=True)
SECONDARY_TIMEOUT_NS = round(2.5 * SECOND)


@dataclass(frozen=True)
class Message:
    """An instruction of the primary's machine on the wire, or None for a heartbeat."""

    sender: Engine
    session: int
    step: e.Instruction | None
    data: Data = ()


class Engine(Process):
    def __init__(self, host: HostState, domain: Domain, route: Callable[[str], Secondary | None]) -> None:
        super().__init__(host.simulation, lambda: "engine" in host.frozen)
        record = host.record
        assert record.peer is not None, "the record names a standby"
        self.host, self.domain, self._route, self._standby = host, domain, route, record.peer.host
        self.term, self.first_epoch = record.cluster_term, record.next_epoch
        self.lineage = Lineage(record.generations, domain.identity)
        host.record = replace(
            record.protected_by(record.peer, [host.probe.disk]), next_epoch=record.next_epoch + 10_000
        )
        self.machine = PrimaryMachine(
            PRIMARY_POLICY,
            self.first_epoch,
            self.simulation.now,
            buffering=domain.buffering,
            replicated=record.secondary is not None,
            term=self.term,
        )
        self.is_switching = False
        self._session, self._contact_ns = next(self.simulation.numbers), 0
        self._hello: e.SendHello | None = e.SendHello(resume=False)  # repeated until it is answered
        self._peer_process: Secondary | None = None
        self._arenas: dict[int, Data] = {}
        self._send(self._hello)

    def report(self) -> EngineReport:
        if self.is_frozen():
            return EngineReport(state=EngineState.UNRESPONSIVE)
        states = {PrimaryState.PROTECTED: EngineState.PROTECTED, PrimaryState.HANDED_OVER: EngineState.HANDED_OVER}
        other = EngineState.PEER_LOST if self.machine.peer_lost else EngineState.SYNCING
        return EngineReport(state=states.get(self.machine.state, other), term=self.term)

    def exit(self) -> None:
        self.alive = self.domain.suspended = False  # the supervisor resumes the guest, with its output blocked
        self.host.wake_agent()

    def switch_over(self) -> None:
        self.is_switching = True
        self._handle(e.SwitchoverRequested())

    def tick(self) -> None:
        if self.host.domain is not self.domain:
            self._handle(e.GuestEnded(self.host.end or EndReason.DESTROYED))
        if self._hello is None and self.simulation.now - self._contact_ns > 2 * SECOND:  # the link reconnects
            self._hello = e.SendHello(resume=True)
        self._send(self._hello)
        self._handle(e.Tick(self._contact_ns))

    def receive(self, sender: Secondary, session: int, reply: object) -> None:
        if session != self._session:
            return
        self._contact_ns = self.simulation.now
        match reply:
            case ev.SendHelloAck(_, last_epoch, replica):
                same, self._peer_process, self._hello = sender is self._peer_process, sender, None
                self._handle(
                    e.HelloAcked(same, has_image=False, has_replica=replica is not None, last_epoch=last_epoch)
                )
            case ev.SendRefused(_, code, text):
                self._handle(e.RefusedReceived(code, text, self.term))
            case ev.SendAck(epoch, part):
                self._handle(e.Acked(epoch, part))
            case ev.SendResyncRequest(reason):
                self._handle(e.ReplicaRejected(reason))
            case ev.SendInvalidated():
                self._handle(e.InvalidatedReceived())
            case e.PrimaryEvent():
                self._handle(reply)

    def _send(self, step: e.Instruction | None, data: Data = ()) -> None:
        simulation, receiver = self.simulation, self._route(self._standby)
        message = Message(self, self._session, step, data)
        lost = ("replication", self.host.name, self._standby) in simulation.cut or type(step) in simulation.dropped
        if receiver and not lost:
            receiver.after(LATENCY, lambda: receiver.receive(message))

    def _handle(self, event: e.PrimaryEvent | None) -> None:
        before = self.report()
        while event is not None and self.alive:
            steps, event = self.machine.handle(event, self.simulation.now), None
            for step in steps:
                event = self._execute(step) or event
        if self.report() != before:
            self.simulation.log(f"{self.host}: engine {self.report().state}")
            self.host.wake_agent()

    def _execute(self, step: e.Instruction) -> e.PrimaryEvent | None:
        """Execute an instruction, and return its result if that must be the next event."""
        host, domain = self.host, self.domain
        match step:
            case e.NewSession():
                self._session, self._hello = next(self.simulation.numbers), e.SendHello(resume=False)
                self._send(self._hello)
            case e.Precopy(arena):
                return e.Staged(arena, 0)
            case e.Checkpoint(arena):
                self._arenas[arena], closed = domain.memory, domain.output_epoch if step.close_output else None
                domain.buffering |= step.close_output
                domain.output_epoch += step.close_output
                domain.suspended = step.keep_suspended
                return e.Staged(arena, 1, closed=closed)
            case e.SendPart(arena, epoch, part):
                self._send(step, self._arenas[arena])
                self.after(LATENCY, lambda: self._handle(e.Sent(epoch, part)))
            case e.SendHello() | e.QueryMissing() | e.SendInvalidate() | e.SendEnd():
                self._send(step)
            case e.SendSwitchoverRequest() | e.SendHandover():
                self._send(step)
            case e.ReleaseOutput(closed):
                host.release(domain, closed)
            case e.UnplugOutput():
                host.unblock(domain)
            case e.StoreHandover(epoch):
                host.record = replace(host.record, handed_over=epoch)
                domain.held, domain.suspended, self.is_switching = True, False, False
                return e.HandoverStored(epoch)
            case e.PauseGuest() | e.UnpauseGuest():
                domain.held = isinstance(step, e.PauseGuest)
            case e.ResumeGuest():
                domain.suspended = False
            case e.SwitchoverFailed():
                self.is_switching = False
            case e.Exit(status):
                if (host.record.domain, host.record.cluster_term) == (domain.identity, self.term):
                    host.update(status.apply_to(host.record))
                self.exit()
        return None


class Secondary(Process):
    def __init__(self, host: HostState) -> None:
        super().__init__(host.simulation, lambda: "secondary" in host.frozen)
        self.host = host
        host.record = host.record.without_replica()
        self.machine = ClusterMachine(POLICY, host.record) if host.record.cluster else None
        self._hellos: dict[int, Engine] = {}  # by session
        self._contact_ns = self._tick_ns = self.simulation.now
        self._received: dict[int, Data] = {}  # by epoch
        self._memory: Data | None = None  # the replica. Its disk writes are on stable storage only after a sync

    def report(self) -> ReplicaReport | None:
        if self.is_frozen():
            return ReplicaReport(state=ReplicaState.UNRESPONSIVE)
        if self.machine is None or self.machine.state.value not in tuple(ReplicaState):
            return None
        machine = self.machine
        return ReplicaReport(state=ReplicaState(machine.state.value), term=machine.term, handover=machine.handover)

    def tick(self) -> None:
        now = self.simulation.now
        if now - self._tick_ns > SECOND:  # this process has stalled, which does not count against the primary
            self._contact_ns = now
        self._tick_ns, age_ns = now, now - self._contact_ns
        self._handle(ev.Tick(now, age_ns if age_ns > SECONDARY_TIMEOUT_NS else 0))

    def command(self, action: a.Claim | a.Promote | a.CancelPromotion | a.DropReplica) -> None:
        """Raises OwnershipError."""
        host = self.host
        if isinstance(action, a.Promote):
            host.update(host.record.adopted(host.id, action.record, None))
        elif isinstance(action, a.CancelPromotion):
            host.update(host.record.promotion_cancelled())
        self._load_record()
        if isinstance(action, a.Claim):
            self._handle(ev.ClaimRequested(action.term))

    def objection(self, key: str, source: Lineage, term: int) -> Problem | None:
        """Reply to the owner's start gate."""
        self._load_record()
        record, replica = self.host.record, self.machine is not None and self.machine.has_replica
        disks = compare(record, [self.host.probe], source, {})
        refusal = arbiter.objection(record, disks, running=self.host.domain is not None, replica=replica, term=term)
        if refusal is None and admits(record, key, term):
            self._handle(ev.BootPermitted(term))
        return refusal

    def _load_record(self) -> None:
        if self.machine:
            self._handle(ev.RecordLoaded(self.host.record))
        elif self.host.record.cluster:
            self.machine = ClusterMachine(POLICY, self.host.record)

    def receive(self, message: Message) -> None:
        session, step = message.session, message.step
        if isinstance(step, e.SendHello):
            self._on_hello(message, resume=step.resume)
            return
        machine = self.machine
        if machine is None or machine.muted or session != machine.session.number:
            return
        self._contact_ns = self.simulation.now
        self._handle(ev.MessageReceived(session))
        match step:
            case None:
                self._send(None)
            case e.SendPart(_, epoch, part) | e.QueryMissing(epoch, part) if epoch <= machine.session.acked:
                self._send(ev.SendAck(epoch, part, final=True))
            case e.SendPart(_, epoch, part, final):
                self._received[epoch] = message.data
                self._handle(ev.PartComplete(session, epoch, part, final))
            case e.QueryMissing(epoch, part):
                self._handle(ev.QueryReceived(session))
                self._send(e.FramesMissing(epoch, part, None))
            case e.SendInvalidate(reason, keep_pages):
                self._handle(ev.InvalidateReceived(session, reason.message, keep_pages))
            case e.SendEnd(reason):
                self._handle(ev.EndReceived(session, reason))
            case e.SendSwitchoverRequest():
                self._send(e.SwitchoverAnswered(None if machine.state is SecondaryState.STANDBY else machine.reason))
            case e.SendHandover(epoch):
                self._handle(ev.HandoverReceived(message.sender.term, epoch, in_session=True))

    def _on_hello(self, message: Message, *, resume: bool) -> None:
        self._load_record()
        host, engine, session = self.host, message.sender, message.session
        if self.machine is None or not admits(host.record, engine.host.member.key, engine.term):
            return
        comparison = compare(host.record, [host.probe], engine.lineage, {})
        refusal = arbiter.may_overwrite(host.record, [host.probe], comparison, created=True)
        self.simulation.require(refusal is None, f"{host} refuses to be overwritten: {refusal}")
        old = self._hellos.get(self.machine.session.number or 0)
        repeated, self._hellos[session] = session in self._hellos, engine
        same, here = old is None or old.domain is engine.domain, host.domain is not None
        self._handle(
            ev.HelloReceived(
                session, engine.term, resume, here, same, first_epoch=engine.first_epoch, repeated=repeated
            )
        )
        if session == self.machine.session.number:
            self._contact_ns = self.simulation.now

    def _send(self, reply: object, session: int | None = None) -> None:
        assert self.machine is not None
        number = session or self.machine.session.number or 0
        engine = self._hellos.get(number)
        if engine and ("replication", self.host.name, engine.host.name) not in self.simulation.cut:
            engine.after(LATENCY, lambda: engine.receive(self, number, reply))

    def _handle(self, event: ev.SecondaryEvent) -> None:
        if self.machine is None:
            return
        before = self.machine.state
        for step in self.machine.handle(event):
            self._execute(step)
        if self.machine.state is not before:
            self.simulation.log(f"{self.host}: secondary {self.machine.state}")
            self.host.wake_agent()

    def _execute(self, step: ev.Instruction) -> None:
        host = self.host
        match step:
            case ev.BeginSession(session):
                engine = self._hellos[session]
                volumes = [host.volume(VolumeContent.REPLICA)]
                host.record = host.record.standing_by(engine.host.name, engine.lineage, volumes)
                host.disk = None if self._memory is None else host.disk
            case ev.SendHelloAck(session) | ev.SendRefused(session):
                self._send(step, session)
            case ev.SendAck() | ev.SendResyncRequest() | ev.SendInvalidated():
                self._send(step)
            case ev.Commit(epoch):
                self._job(lambda: self._commit(epoch))
            case ev.DropReplica():
                host.record = host.record.without_replica()
                self._job(lambda: setattr(self, "_memory", None))
            case ev.StoreClaim():
                self._job(lambda: self._store_claim(step))
            case ev.StartGuest():
                self._job(self._start_guest)
            case ev.ResumeFailover():
                self._job(self._resume_failover)
            case ev.ClearFailoverRecord():
                host.record = replace(host.record, failover=None)

    def _job(self, job: Callable[[], object]) -> None:
        self.after(20 * LATENCY, job)

    def _commit(self, epoch: int) -> None:
        first, self._memory = self._memory is None, self._received.pop(epoch)
        if first:
            self.host.disk = self._memory
        self._handle(ev.CommitDone(epoch, 0, (), 0))

    def sync_disks(self) -> None:
        self.host.disk = self._memory

    def _store_claim(self, step: ev.StoreClaim) -> None:
        self.sync_disks()
        try:
            self.host.update(self.host.record.claimed(step.term, step.epoch))
        except OwnershipError as error:
            self._handle(ev.ClaimFailed(step.term, str(error), self.simulation.now))
        else:
            self._handle(ev.ClaimStored(step.term))

    def _start_guest(self) -> None:
        host = self.host
        failover, start = host.record.failover, arbiter.StartAttempt("new", [host.probe], incoming=True)
        refusal = (
            Problem("start", "It has failed.") if host.start_fails else arbiter.may_start(host.record, start, None)
        )
        if refusal or failover is None:
            self._handle(ev.StartFailed(str(refusal), self.simulation.now))
            return
        host.record = replace(host.record, failover=replace(failover, phase=FailoverPhase.FINISHED))
        host.start_domain(self._memory)
        self._memory = None
        self._job(lambda: self._handle(ev.GuestStarted(1)))

    def _resume_failover(self) -> None:
        """The replica has died with the last process, so only a domain that already runs completes the failover."""
        self._handle(ev.GuestStarted(1) if self.host.domain else ev.StartFailed("No replica.", self.simulation.now))
