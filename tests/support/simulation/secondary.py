"""The driver of the secondary's real state machine, in place of secondary/service.py and secondary/guest/driver.py.

It also uses the real failure detector, table of connections and failover log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import assert_never, cast

from checkpointd.daemon.status import ReplicaStatus
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.ha import start_rules
from checkpointd.ha.containment import VolumeProbe, compare
from checkpointd.ha.failover_log import FailoverLog, booted_meanwhile
from checkpointd.ha.handovers import superseded_domain
from checkpointd.ha.ownership import FailoverPhase, Lineage, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.standby.pair import proves_reboot
from checkpointd.ha.start_rules import RefusalCode, StartAttempt
from checkpointd.ha.term import Cause
from checkpointd.secondary.colo.machine import ReplicaChanged, VmRequested
from checkpointd.secondary.disk.apply_lag import SLOW_FLUSH
from checkpointd.secondary.guest import boot_request
from checkpointd.secondary.guest.agent_contact import AgentContact
from checkpointd.secondary.guest.engine_connections import Connections
from checkpointd.secondary.guest.switchover import SwitchoverResponder, reply_from_record
from checkpointd.secondary.machine import (
    PROMOTED,
    FailoverPolicy,
    SecondaryMachine,
    SecondaryState,
    problems,
    translation,
)
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.failure_detector import FailureDetector
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import ArbiterKind, EndReason, HostIdentity, identity_of
from checkpointd.util.errors import OwnershipError, StateError
from checkpointd.util.fitness import NO_EVIDENCE
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire.frames import Header, Kind
from checkpointd.wire.server import Peer, ReplicationServer
from tests.support.simulation.colo import SecondaryVm
from tests.support.simulation.event_loop import LATENCY, SECOND, TICK, Process, Thread, require
from tests.support.simulation.host import FAULT, NAME, UNREACHABLE, UUID, Host
from tests.support.simulation.oracles import Data
from tests.support.simulation.replica import DAMAGE, NO_MEMORY, Assembler, Epoch, Memory

POLICY = FailoverPolicy(engine_restart_ns=15 * SECOND, late_fence_ns=5 * SECOND)  # the defaults
PEER_TIMEOUT_NS = round(2.5 * SECOND)  # longer than the primary's, so that some faults affect only one side


class Secondary(Process):
    """Replicates the guest, and starts it from the replica. pair.py adds the fence, and cluster.py the agent."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.world, "secondary", host.frozen)
        self.host = host
        self.machine = machine = SecondaryMachine(POLICY, host.record)
        self.clients: dict[bytes, Callable[[Peer, int, m.Message], None]] = {}  # how to reply, by route
        self.acked: Data | None = None  # the last epoch that was acknowledged, until it is dropped or started
        self.has_checkpoint = False  # that epoch has the guest's memory, and no fault has damaged it
        self.memory = Memory(self, host)
        self.protocol = host.protocol
        self.connections = Connections(machine, cast("ReplicationServer", self))
        self._switchover = SwitchoverResponder(machine, cast("ReplicationServer", self))
        self._vm = SecondaryVm(self)
        self.failover_log = FailoverLog(host.store)
        self.detector: FailureDetector | None = None  # None before the first session
        self.replica_thread, self.record_thread = Thread(self), Thread(self)
        self.is_stopping = False  # it has received SIGTERM
        self.has_volume_open = False  # exclusively, from the start of a session until the guest is started
        self.agent_contact = AgentContact(Clock(lambda: self.loop.now))
        self._hung_probe_ns = -1  # when a start gate first asked during the present storage fault
        self._heartbeat, self._heartbeat_ns = m.Heartbeat(0, 0, 0, 0, 0), 0  # the last one
        self._assembler: Assembler | None = None  # None: the session's replica was dropped
        self._has_pages = False  # as in EpochReceiver
        self._final: dict[int, tuple[Epoch, bool]] = {}  # admitted, by epoch, and whether each is a checkpoint
        self._admitted: Data | None = None  # the disk with the writes of all admitted parts
        self._committed: Data | None = None  # the same for the last commit. It is on stable storage only after a sync
        self._epoch = EpochId(0, 0)  # of `_committed`
        self._commit_failed = False  # a commit has failed since the disks were opened
        self._session = 0  # on the replica thread
        self._boot_failure: Problem | None = None
        self._journal_waits_ns: int | None = None  # since when a sync has waited for hung storage
        self._close_disks()  # the last process's replica

    def tick(self) -> None:
        now = self.loop.now
        if self.is_stopping:
            self.handle(ev.ExitRequested(now, may_request=True))
            if self.machine.may_exit(timed_out=now - self._heartbeat_ns > PEER_TIMEOUT_NS):
                self.loop.publish(f"{self.host}: secondary exits")
                self.host.kill_secondary()
                return
            if self.machine.state is SecondaryState.INVALIDATED:
                self.handle(ev.RecordLoaded(self.host.record))
        if self.machine.is_idle and not self.has_volume_open and self.host.store.condition == "works":
            self._record_end()  # as ReplicaWorker.retry_end()
        if self.machine.has_claimed:
            self.handle(ev.FitnessChanged(self.host.standby_fitness, self.machine.peer_fitness))
        if (self.host.damages_replica or self.memory.is_damaged) and self.replica_thread.is_idle:
            self.replica_thread.submit(self._check_replica)
        if self.machine.state in PROMOTED:
            self.handle(ev.GuestPolled(self.host.domain is not None, now))
        if (unreachable_ns := self.detector.tick(now) if self.detector else 0) is not None:
            self.handle(ev.Tick(now, unreachable_ns))

    def status(self) -> ReplicaStatus:
        machine, recent = self.machine, self.loop.now - self._heartbeat_ns <= PEER_TIMEOUT_NS
        return ReplicaStatus(
            uuid=UUID,
            state=machine.state,
            since=0,
            reason=machine.reason,
            not_ready=self._not_ready(),
            term=machine.term,
            peer_connected=recent,
            fitness=self.host.standby_fitness,
            peer_fitness=self._heartbeat.fitness if recent else NO_EVIDENCE,
            owner_ready=self._heartbeat.ready,
        )

    def _not_ready(self) -> Problem | None:
        return self.machine.not_ready(None, lambda: self._agent_problem() or self._apply_lag_problem)

    @property
    def _apply_lag_problem(self) -> Problem | None:
        return SLOW_FLUSH if self.host.is_slow else None

    def _agent_problem(self) -> Problem | None:
        return self.agent_contact.problem(UUID) if self.machine.arbiter.needs_agent else None

    # ------------------------------------------------------------ messages

    def objection(self, key: str, boot_id: str, source: Lineage, arbiter: ArbiterKind, term: int) -> Problem | None:
        """Reply to the start gate of the host with this key and boot ID."""
        request = m.StartRequest(
            UUID,
            source.generations,
            source.domain,
            arbiter=arbiter,
            adopted_term=term,
            disks=source.disks,
            machine=boot_id,
        )
        if rebooted := proves_reboot(request, Peer(key.encode(), b"", key), self.connections.session):
            self.handle(ev.PeerRebooted())
        if (volumes := self._probe_for_boot()) is None:
            return UNREACHABLE
        self.handle(ev.RecordLoaded(self.host.record))
        host, record = self.host, self.host.record
        running = host.domain is not None and not superseded_domain(host.domain.handover, record, source.generations)
        reply = boot_request.reply(self, record, request, volumes, key=key, rebooted=rebooted, running=running)
        if reply.objection is None and boot_request.needs_relinquish(record, request):
            reply = boot_request.relinquish(host.store, record)
        return reply.objection

    def _probe_for_boot(self) -> list[VolumeProbe] | None:
        """Return the volumes for the reply to a start gate; None: there is no reply yet, because the probe hangs."""
        host, now = self.host, self.loop.now
        if host.storage == "works" or not (unread := boot_request.unread_volumes(host.record)):
            return [host.probe]
        if self._hung_probe_ns < host.storage_since_ns:
            self._hung_probe_ns = now
        is_stalled = self.has_volume_open and host.storage_has_hung_for(io_stall.LIMIT)
        is_known = host.storage == "fails" or is_stalled or now - self._hung_probe_ns >= io_stall.BOOT_WAIT * SECOND
        return unread if is_known else None

    def send(self, peer: Peer, message: m.Message, *, session: int, term: int) -> None:
        """The part of ReplicationServer that the product's classes use here."""
        self.clients[peer.route](peer, session, message)

    def receive(self, peer: Peer, session: int, term: int, message: m.Message | Epoch) -> None:
        if isinstance(message, m.Hello):
            self.on_hello(peer, replace(message, mirrors=message.mirrors and self.protocol >= 18))
        elif isinstance(message, m.Handover):
            self.on_handover(peer, session, term, message)
        elif not self.connections.owns(peer.key, session, term):
            pass
        elif not isinstance(message, Epoch):
            self._on_control(peer, session, message)
        elif self._assembler and self.machine.accepts_epochs:
            if self.host.memory_full and not self.machine.session.mirrors:
                return  # it is blocked until the next control message
            result = self._assembler.receive(message)
            if isinstance(result, Epoch):
                self._admit(result)
            elif result:
                self.connections.send(result)

    def _admit(self, part: Epoch, *, may_run_inline: bool = True) -> None:
        """Admit a complete part, as EpochReceiver does."""
        session, assembler = self.machine.session.number, self._assembler
        assert session is not None
        assert assembler is not None

        def admit() -> None:
            if self.acked is None and self.has_volume_open:
                self.host.disk = self._committed = None  # without a replica, writes go straight to the volume
            self._admitted, has_memory = part.data, self.memory.admit(part)
            is_awaited = assembler is self._assembler and assembler.current == (part.number, part.part)
            if not (is_awaited and self.machine.accepts_epochs):
                return
            if part.final:
                self._final[part.number] = part, has_memory
            complete = ev.PartComplete(
                session,
                part.number,
                part.part,
                part.final,
                needs_journal=part.final and part.data != self.host.disk,
                has_memory=has_memory,
                trial=part.trial,
                memory=self.memory.failure,
            )
            self.handle(complete)

        self._has_pages = True
        if may_run_inline and self.replica_thread.is_idle:
            admit()
        else:
            self.replica_thread.submit(admit)

    def on_hello(self, peer: Peer, hello: m.Hello) -> None:
        machine, record = self.machine, self.host.record
        self.handle(ev.RecordLoaded(record))
        if machine.muted or not arbiter_of(record).admits(record, Sender(hello.arbiter, peer.key.decode(), hello.term)):
            return
        if self.is_stopping and machine.is_idle:
            self.handle(ev.HelloDuringExit())
            return
        if self.detector and hello.session == machine.session.number:
            self.detector.on_message(self.loop.now)
        self.handle(ev.FitnessChanged(self.host.standby_fitness, self._heartbeat.fitness))
        here = self.host.domain is not None and (machine.is_idle or machine.failed_over)
        self.handle(self.connections.on_hello(peer, hello, self.host.record, guest_here=here))

    def on_handover(self, peer: Peer, session: int, term: int, handover: m.Handover) -> None:
        header, in_session = (
            Header(Kind.HANDOVER, session, term, handover.epoch),
            self.connections.owns(peer.key, session, term),
        )
        self.handle(translation.handover_event(handover, header, in_session=in_session))
        if self._switchover.on_handover(peer, header):
            return
        if reply := reply_from_record(self.host.store, self.host.record, term, guest_here=self.host.domain is not None):
            self.send(peer, reply, session=session, term=term)

    def _on_control(self, peer: Peer, session: int, message: m.Message) -> None:
        machine, reply = self.machine, self.connections.send
        assert self.detector is not None
        self.detector.on_message(self.loop.now)
        self.connections.peer = peer
        self.handle(contact := translation.contact_event(message, session, self.loop.now))
        if isinstance(contact, ev.EngineLostReceived):
            return
        if self.host.memory_full and machine.accepts_epochs and not machine.session.mirrors:
            self.handle(ev.MemoryUnavailable(session, "There is no memory."))
        if event := translation.to_event(message, session):
            self.handle(event)
        match message:
            case m.Heartbeat():
                self._heartbeat, self._heartbeat_ns = message, self.loop.now
                waited_ns = self.loop.now - (self._journal_waits_ns or self.loop.now)
                if message.storage_responds and waited_ns >= io_stall.CLIENT_WAIT * SECOND:
                    self.handle(ev.StorageStalled(session, "The journal hangs.", delays_ack=True))
            case m.Query(epoch, part):
                if machine.accepts_epochs and self._assembler and (answer := self._assembler.query(epoch, part)):
                    reply(answer)
            case m.MemoryRequest(attempt, wanted):
                is_short = self.host.memory_full and not self.has_checkpoint
                self.handle(ev.MemoryRequested(session, attempt, wanted, NO_MEMORY if is_short else None))
            case m.ColoRequest(attempt):
                self._vm.handle(VmRequested(attempt, self.loop.now))
                reply(self._vm.machine.report())
            case m.SwitchoverRequest():
                if not self._vm.machine.delays_switchover(self.loop.now, preparing=self._vm.domain_wait > 0):
                    self.handle(ev.FitnessChanged(self.host.standby_fitness, self._heartbeat.fitness))
                    self.handle(ev.SwitchoverRequested(self._agent_problem(), self._apply_lag_problem))

    # ------------------------------------------------------------ events and instructions

    def post(self, event: ev.SecondaryEvent) -> None:
        """Report the result of a job. A fault or a message may come first."""
        self.after(LATENCY, lambda: self.handle(event))

    def handle(self, event: ev.SecondaryEvent) -> None:
        before = self.machine.state
        for step in self.machine.handle(event):
            self.execute(step)
        if self._vm.machine.is_active:
            self._vm.handle(ReplicaChanged())
        if self.machine.state is not before:
            self.on_state_change()

    def on_state_change(self) -> None:
        reason = self.machine.reason
        self.loop.log(f"{self.host}: secondary {self.machine.state}" + (f" ({reason.code})" if reason else ""))
        self.host.on_state_change()
        self._switchover.report()

    def execute(self, step: ev.Instruction) -> None:
        reply, oracles = self.connections.send, self.host.world.oracles
        match step:
            case ev.SendAck(epoch, part, final):
                reply(ack := m.Ack(epoch, part, final, disks_only=step.disks_only))
                if self._assembler and (following := self._assembler.acked(ack)):
                    self._admit(following, may_run_inline=False)
            case ev.Commit(epoch, write_ahead):
                last, is_checkpoint = self._final.pop(epoch)
                if not last.trial:
                    self.acked, self.has_checkpoint = last.data, is_checkpoint
                if is_checkpoint:
                    oracles.on_checkpoint(self.host, last.data)
                self.replica_thread.submit(lambda: self._commit(last, is_checkpoint=is_checkpoint))
                if write_ahead:
                    self.replica_thread.submit(lambda: self._write_ahead(epoch))
            case ev.SendHeartbeatAck(count, sent_ns):
                ready = self.machine.state is SecondaryState.STANDBY and not self._not_ready()
                fitness, dropped = self.host.standby_fitness, self.machine.session.dropped_epoch
                beat = m.HeartbeatAck(count, sent_ns, None, ready=ready, fitness=fitness, dropped_epoch=dropped)
                journal = self.host.journal_epoch
                synced = journal.number if journal.term == self.machine.term else 0
                reply(replace(beat, storage_responds=self.host.storage_responds, synced_epoch=synced))
            case ev.Alarm() | ev.LogExitDelay():  # only for the log
                pass
            case ev.BeginSession():
                peer, hello = self.connections.start_session(step)
                self.detector = FailureDetector(PEER_TIMEOUT_NS, 0, int(TICK * SECOND), self.loop.now)
                self._assembler, self._final = Assembler(hello.first_epoch), {}
                self._heartbeat = replace(self._heartbeat, fitness=NO_EVIDENCE)
                if not step.postponed:
                    self.replica_thread.submit(lambda: self._start_session(peer, hello))
                self.record_thread.submit(lambda: self.failover_log.clear(UUID))
            case ev.SendHelloAck(session, last_epoch, replica):
                term, process = self.connections.accept(session).term, HostIdentity(self.host.boot_id, 1, 1)
                if self.machine.accepts_epochs:
                    oracles.on_term_used(self.host, term)
                state = self.machine.session
                accepted = m.HelloAck(session, term, last_epoch, replica, self._has_pages, 1, process)
                reply(replace(accepted, mirrors=state.mirrors, has_memory=state.has_memory))
            case ev.SendRefused(session, code, text):
                if code == RefusalCode.SPLIT_BRAIN:
                    oracles.on_split_brain(self.host, text)
                self.connections.refuse(session, code, text)
            case _ if isinstance(step, ev.PlainReply):
                self.connections.reply(step)
            case ev.OpenMemory(attempt):
                self.replica_thread.submit(lambda: self._open_memory(attempt))
            case ev.FreeMemory():
                self.replica_thread.submit(self.memory.free)
            case ev.DropReplica(retain, ended):
                self.acked, self.has_checkpoint, self._assembler = None, False, None
                self._has_pages &= retain
                self.replica_thread.submit(lambda: self._drop(ended, retain=retain))
            case ev.FlushDisks(session):
                self.replica_thread.submit(lambda: self.post(ev.DisksFlushed(session, None)))
            case ev.StoreClaim() | ev.CancelPromotion(interrupts=False):
                self.replica_thread.submit(lambda: self._prepare_write(step))
            case ev.AdoptTerm() | ev.SetUpToDate() | ev.AdoptRecord() | ev.CancelPromotion():
                if isinstance(step, ev.AdoptRecord) and step.successor.cause is Cause.RELINQUISH:
                    self.failover_log.forbid_start(UUID)
                    self.replica_thread.submit(lambda: self.failover_log.allow_start(UUID))
                self.record_thread.submit(lambda: self.post(self.store(step)))
            case ev.StartGuest(has_memory=has_memory):
                term = self.machine.term
                self.replica_thread.submit(lambda: self._promote(term, has_memory=has_memory))
            case ev.BootGuest():
                self.replica_thread.submit(self._boot)
            case ev.ResumeFailover():
                self.replica_thread.submit(self._resume_failover)
            case ev.ClearFailoverRecord():
                self.record_thread.submit(lambda: self.failover_log.clear(UUID))
            case ev.ProbePeer() | ev.FencePeer() | ev.CancelFence():
                raise NotImplementedError(step)  # pair.py adds them
            case ev.SendOutputAck() | ev.InvalidateEpoch() | ev.SuspendSession():
                raise NotImplementedError(step)  # their causes are not simulated
            case _:
                assert_never(step)

    # ------------------------------------------------------------ the replica, as in secondary/guest/worker.py

    def _start_session(self, peer: Peer, hello: m.Hello) -> Iterator[float]:
        yield from self.memory.wait()
        self._session, self._boot_failure = hello.session, None
        self.memory.start_session(mirrors=hello.mirrors)
        self.post(self._open_disks(peer, hello))

    def _open_memory(self, attempt: int) -> Iterator[float]:
        session = self._session
        return self.memory.open(attempt, lambda report: self.post(ev.MemoryOpened(session, report)))

    def send_digests(self, peer: Peer, session: int, term: int, reply: Callable[[int], None]) -> None:
        """Pass the version of the replica's memory to `reply`, if the session is current."""

        def compute() -> Iterator[float]:
            yield from self.memory.wait()
            reply(self.memory.version)

        if self.connections.owns(peer.key, session, term):
            self.replica_thread.submit(compute)

    def _check_replica(self) -> None:
        if self.memory.check():
            self.has_checkpoint = False
            self.handle(ev.MemoryDamaged(DAMAGE))

    def _open_disks(self, peer: Peer, hello: m.Hello) -> ev.SecondaryEvent:
        host, probe, source = (
            self.host,
            self.host.probe,
            Lineage(hello.generations, identity_of(hello.info), hello.disks),
        )
        if host.record.is_past(hello.arbiter, hello.term):
            return ev.DisksUnusable(hello.session, "The ownership has changed.")
        comparison = compare(host.record, [probe], source, {})
        if refusal := start_rules.may_overwrite(host.record, [probe], comparison, created=True):
            return ev.DisksUnusable(hello.session, str(refusal), code=refusal.code)
        if host.domain:
            return ev.DisksUnusable(hello.session, "The volume is in use.")
        volume = VolumeRecord(probe.path, probe.identity, VolumeContent.REPLICA, probe.disk)
        try:
            host.update(lambda old: old.standing_by(peer.address, source, [volume]))
        except StateError as error:
            return ev.DisksUnusable(hello.session, str(error))
        self.has_volume_open = True
        return ev.SessionOpened(hello.session)

    def _commit(self, part: Epoch, *, is_checkpoint: bool) -> Iterator[float]:
        if self.host.fails_commit:
            self.host.fails_commit, self._commit_failed = False, True
            self.handle(ev.CommitFailed(part.number, "The volume cannot be written."))
            return
        is_sound = not is_checkpoint or self.memory.commit_checkpoint(part.data)
        if not is_checkpoint:
            yield from self.memory.commit_disk_epoch()
        self.has_checkpoint &= is_sound
        self._committed, self._epoch = part.data, EpochId(self.machine.term, part.number)
        self.handle(ev.CommitDone(part.number, 1, () if is_sound else (0,), 0))

    def _write_ahead(self, epoch: int) -> Iterator[float]:
        while self.host.storage == "hangs":
            self._journal_waits_ns = self._journal_waits_ns or self.loop.now
            yield TICK
        self._journal_waits_ns = None
        self.sync_disks()
        self.handle(ev.EpochDurable(epoch))

    def _drop(self, ended: EndReason | None, *, retain: bool) -> Iterator[float]:
        yield from self.memory.wait()
        self.memory.drop(retain=retain)
        if ended not in (None, EndReason.MOVED) and self.has_volume_open:
            self.host.store_final_disk(self._admitted)
        self._close_disks()

    def _close_disks(self) -> None:
        self._committed = self._admitted = None
        self.has_volume_open = self._commit_failed = False
        self._record_end()

    def _record_end(self) -> None:
        if self.host.record.has_replica:
            with suppress(StateError):
                self.host.update(Ownership.without_replica)

    def _prepare_write(self, write: ev.RecordWrite) -> Iterator[float]:
        if isinstance(write, ev.StoreClaim):
            while self.host.storage == "hangs":
                yield TICK
            if self.host.storage != "works":
                self.post(ev.RecordFailed(write, "The volume cannot be synced.", self.loop.now))
                return
            is_behind = write.position and self.host.journal_epoch < EpochId(write.term, write.position)
            if write.position is not None and (self.host.disk is None or is_behind):
                self.post(ev.RecordFailed(write, "The disks are not current.", self.loop.now))
                return
            self.host.world.oracles.overridden |= self.machine.overridden and not write.complete
            self.sync_disks()
        if write == self.machine.writing:
            self.record_thread.submit(lambda: self.post(self.store(write)))

    def store(self, write: ev.RecordWrite) -> ev.RecordStored | ev.RecordFailed:
        host = self.host
        try:
            return ev.RecordStored(write, host.update(lambda old: write.apply(old, host.boot_id)))
        except (StateError, OwnershipError) as error:
            return ev.RecordFailed(write, str(error), self.loop.now, host.record)

    def sync_disks(self) -> None:
        if self._committed is not None and self.has_volume_open and self.host.disk != self._committed:
            self.host.disk, self.host.journal_epoch = None if self._commit_failed else self._committed, self._epoch

    def _promote(self, term: int, *, has_memory: bool) -> Iterator[float]:
        yield from self.memory.wait()
        while self.host.storage == "hangs":
            yield TICK
        if not has_memory or self.memory.checkpoint is None:
            self.post(self._start_from_disks(term))
            return
        if seconds := self._vm.domain_wait:
            yield seconds
        self.post(self._start_guest(term))

    def _start_from_disks(self, term: int) -> ev.GuestStarted | ev.StartFailed:
        host = self.host
        require(not self.has_checkpoint, f"needless boot: {host} has a sound checkpoint")
        if host.record.has_booted_since(term):
            return self._fail_for_good(booted_meanwhile(NAME))
        if host.storage != "works":
            return ev.StartFailed("The volume cannot be synced.", self.loop.now)
        self.sync_disks()
        return self._boot_from_disks()

    def _boot_from_disks(self) -> ev.GuestStarted | ev.StartFailed:
        host = self.host
        self._forget_replica()
        try:
            if host.record.awaits_etcd:
                self.failover_log.advance(UUID, FailoverPhase.FINISHED, domid=None)
        except (StateError, OwnershipError) as error:
            return self._fail_for_good(problems.boot_failed(str(error)))
        if refusal := FAULT if host.start_fails else host.boot():
            return self._fail_for_good(problems.boot_failed(str(refusal)))
        assert host.domain is not None
        return ev.GuestStarted(host.domain.info.domid, booted=True)

    def _fail_for_good(self, problem: Problem) -> ev.StartFailed:
        self._forget_replica()
        self._boot_failure = problem
        return ev.StartFailed(str(problem), self.loop.now, memory_lost=problem)

    def _forget_replica(self) -> None:
        self.memory.close()
        self._committed = self.acked = None
        self.has_checkpoint = self.has_volume_open = self._has_pages = False

    def _start_guest(self, term: int) -> ev.GuestStarted | ev.StartFailed:
        host, now, info = self.host, self.loop.now, self.host.describe_new_domain()
        self.has_volume_open = False
        if host.record.has_booted_since(term):
            return self._fail_for_good(booted_meanwhile(NAME))
        if host.start_fails or host.domain or host.storage != "works":
            return ev.StartFailed("The toolstack has failed.", now)
        if refusal := start_rules.may_start(host.record, StartAttempt(identity_of(info), [host.probe], True), None):
            return ev.StartFailed(str(refusal), now)
        try:
            host.update(lambda old: host.started(old, info))
            self.failover_log.advance(UUID, FailoverPhase.FINISHED)
        except (StateError, OwnershipError) as error:
            return ev.StartFailed(str(error), now)
        image = self.memory.image
        assert image is not None
        require(image.is_intact or self.memory.is_damaged, f"corrupt memory: {host} resumes after a failed audit")
        host.run_domain(info, image.checkpoint, "resumes from the replica")
        self._forget_replica()
        return ev.GuestStarted(info.domid)

    def _boot(self) -> Iterator[float]:
        while self.host.storage == "hangs":
            yield TICK
        self.post(self._boot_from_disks())

    def _resume_failover(self) -> None:
        """The replica has died with the last process, so only a domain that already runs completes the failover."""
        domain = self.host.domain
        if self.host.record.failover and domain and not domain.held:
            self.post(ev.GuestStarted(domain.info.domid))
        else:
            self.post(ev.StartFailed("The epoch is lost.", self.loop.now, memory_lost=self._boot_failure))
