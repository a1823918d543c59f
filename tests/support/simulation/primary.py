"""The driver of the real PrimaryMachine, in place of primary/main.py and primary/service.py, and its supervisor."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple, assert_never

from checkpointd.daemon.failure import STATE_ERROR_NS
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.ha import start_gate
from checkpointd.ha.handovers import StoredHandover
from checkpointd.ha.owner.arbiter import FailedOver
from checkpointd.ha.owner.factory import owner_arbiter
from checkpointd.ha.ownership import Ownership, PeerAddress
from checkpointd.ha.position import PositionWriter, position_of
from checkpointd.hypervisor.base import PAGE_SIZE, EndReason, SuspendState
from checkpointd.primary.machine import PrimaryMachine, PrimaryState, translation
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.exit_status import ExitStatus, FailedYield
from checkpointd.primary.machine.policy import PrimaryPolicy
from checkpointd.primary.machine.scheduler import NEVER, Fixed, OutputDriven
from checkpointd.primary.machine.states import UP_TO_DATE
from checkpointd.primary.send.sender import LATE_ACK_NS
from checkpointd.primary.status import not_ready
from checkpointd.util.errors import StateError
from checkpointd.util.fitness import NO_EVIDENCE
from checkpointd.util.problem import Problem
from checkpointd.wire import messages as m
from checkpointd.wire.server import Peer
from checkpointd.wire.session import HELLO_RETRY_NS, REPLY_TIMEOUT_NS
from tests.support.rigs.primary_machine import BASE, MS
from tests.support.simulation.colo import ColoMode
from tests.support.simulation.dirty_log import ARENA_PAGES, IDLE, RAM_PAGES, SAMPLE_PAGES
from tests.support.simulation.event_loop import LATENCY, SECOND, TICK, Process, require
from tests.support.simulation.host import FAULT, UUID, Host
from tests.support.simulation.oracles import Data
from tests.support.simulation.replica import EMPTY, Epoch, Pages
from tests.support.simulation.secondary import Secondary

# An epoch is due at each tick.
POLICY = replace(
    BASE,
    interval=Fixed(round(0.9 * TICK * SECOND)),
    hold_down_ns=300 * SECOND,  # the default
    arena_pages=ARENA_PAGES,
    ram_pages=RAM_PAGES,
)
# The sets of options between which the command `reload` changes.
POLICIES = {
    "initial": POLICY,
    "output-driven": replace(POLICY, interval=OutputDriven(ns=POLICY.interval.ns)),
    "long": replace(POLICY, interval=Fixed(SECOND), peer_timeout_ns=2 * SECOND, max_output_delay_ns=0),
    "short": replace(POLICY, ack_timeout_ns=2 * SECOND, stall_timeout_ns=30 * SECOND, max_output_delay_ns=3 * SECOND),
    "limited-throttle": replace(POLICY, max_throttle=0.8),
}
DIGESTS_TIMEOUT = 5.0  # s, after which a sync sends every page
WRITE_BYTES = 4096  # of each of the client's requests
# Of the disk epochs: the share in which the guest serves a request between the closing of its output and of its writes.
RACE_SHARE = 0.125
MIRROR_ONLY = Problem("unsupported-guest", "The memory of this type of guest cannot be replicated.")


class Arena(NamedTuple):
    """A part that is staged."""

    data: Data
    nbytes: int
    pages: Pages | None


class Connection:
    """A client's connection to a secondary, which is replaced when it breaks or times out (wire/control_client.py)."""

    def __init__(self, host: Host, process: Process, address: str, deliver: Callable[[int, m.Message], None]) -> None:
        """`deliver` receives each reply, after the number of its session."""
        self.address = address
        self.server: Secondary | None = None  # None: not connected
        self._host, self._process, self._deliver, self._network = host, process, deliver, host.world.network
        self._peer = Peer(b"", b"")
        self._received_ns = 0

    def maintain(self) -> bool:
        """Close a dead connection, or open a new one. Return whether that has happened."""
        host, server, now = self._host, self.server, self._host.world.now
        if server:
            reset = not server.alive and server.host.powered
            reset = reset and self._network.connects("replication", host.name, self.address)
            if reset or now - self._received_ns >= REPLY_TIMEOUT_NS:
                self.server = None
        elif accepting := host.connect(self.address):
            self._peer = Peer(host.name.encode(), b"%d" % next(host.world.numbers), host.name)
            self.server, self._received_ns = accepting, now
            accepting.clients[self._peer.route] = self._reply
        return self.server is not server

    def send(self, hello: m.Hello, message: m.Message | Epoch) -> None:
        """Send a message in the session of `hello`. It is lost without a connection."""
        if server := self.server:
            link, peer = ("replication", self._host.name, self.address), self._peer
            self._network.send(link, message, server, lambda: server.receive(peer, hello.session, hello.term, message))

    def fetch_digests(self, hello: m.Hello, deliver: Callable[[int], None]) -> None:
        """Pass the version of the replica's memory to `deliver`, unless the request or its reply is lost."""
        if server := self.server:
            there, back = ("replication", self._host.name, self.address), ("replication", self.address, self._host.name)
            peer, send = self._peer, self._network.send

            def reply(version: int) -> None:
                send(back, version, self._process, lambda: deliver(version))

            send(there, None, server, lambda: server.send_digests(peer, hello.session, hello.term, reply))

    def _reply(self, peer: Peer, session: int, message: m.Message) -> None:
        def arrive() -> None:
            if self.server and peer is self._peer:
                self._received_ns = self._host.world.now
                self._deliver(session, message)

        self._network.send(("replication", self.address, self._host.name), message, self._process, arrive)


class Engine(Process):
    """Protects the host's domain. A disk resync is one small part."""

    def __init__(
        self,
        host: Host,
        peer: PeerAddress,
        unprotected: Problem | None = None,
        fence_delay_ns: int | None = None,
        failed_yield: FailedYield | None = None,
        mode: str | None = None,
    ) -> None:
        """Attach as _protect() in primary/main.py does. Raises StateError."""
        super().__init__(host.world, "engine", host.frozen)
        domain, before = host.domain, host.record
        assert domain is not None
        handed_over = domain.handover if domain.handover and domain.handover.applies_to(before) else None
        if not handed_over:
            host.update(lambda old: start_gate.adopted(old, domain.info, [host.probe]).protected_by(peer, ["xvda"]))
        if not before.replicated and host.storage == "works":  # otherwise the sync would fail too
            domain.damaged = False  # as WriteLog.clear_failed()
        if unprotected:
            host.unblock(domain)
        self.host, self.domain, self.term = host, domain, host.record.term
        self.overrides: Mapping[str, str] = {"mode": mode} if mode else {}
        self.arbiter = owner_arbiter(before.arbiter, before.term, fence_delay_ns)
        self.machine = PrimaryMachine(
            self._policy(),
            self.arbiter,
            host.store.reserve_epochs(UUID).start,
            self.loop.now,
            buffering=domain.buffering,
            replicated=before.replicated,
            unprotected=unprotected,
            term=self.term,
            handed_over=e.SendHandover(handed_over.epoch, handed_over.fault) if handed_over else None,
            last_yield=before.yield_since_boot(host.boot_id),
            failed_yield=failed_yield,
        )
        if handed_over:
            host.pause(domain)
        stored = position_of(host.record, host.stored_position)
        self._position = PositionWriter(self.term, self._store_position, lambda job: self.after(LATENCY, job), stored)
        if not domain.buffering:
            self._position.unbuffered(self.machine.epoch)
        self.colo: ColoMode | None = None
        self.contact_ns = 0  # of the last reply
        self.lost_ns: int | None = None  # when the connection of that reply ended; None: it is open
        self.peer_process: Secondary | None = None  # the last one that has accepted a session
        self._peer_fitness = NO_EVIDENCE
        self._standby_ready = False
        self._synced_epoch = 0  # in the last HEARTBEAT_ACK
        self._acked: Data | None = None  # the session's last acknowledged epoch
        self._changed_epoch = 0  # as DiskCapture.position
        self._suspend_state = SuspendState.RUNNING
        self._record = host.record
        self._hello_due_ns: int | None = 0  # None: it is answered
        self.protocol = host.protocol
        self.mirrors = False  # as in the last HELLO_ACK
        self._arenas: dict[int, Arena] = {}
        self._logged: Data | None = None  # the disk with the writes that are staged. None: a resync is due
        self._base: int | None = None  # as in the next Pages
        self._starts_sync = False  # the same
        self._first_pass = 0  # pages that it has left
        self._digests_request: object | None = None  # that is outstanding
        self._transmitted = 0  # bytes
        self._sending: e.SendPart | None = None
        self._has_checkpoint = False  # of the present suspension
        self._last_epoch: int | None = None  # of a switchover that has not failed
        self._timer_ns = NEVER
        self._peer_storage_responds = False
        self._connection = Connection(host, self, peer.host, self._receive)
        self._connection.maintain()
        self._open(next(self.loop.numbers), resume=False)

    def tick(self) -> None:
        if self._connection.maintain():
            self.lost_ns, self._hello_due_ns = self.lost_ns or self.loop.now, 0
        if not self._refused:
            self._send_hello_if_due()
            fitness, ready, responds = self.host.fitness, not self._not_ready(), self.host.storage_responds
            self._send(m.Heartbeat(1, 0, 0, 0, 0, fitness=fitness, ready=ready, storage_responds=responds))
        if self.colo:
            self._send(self.colo.tick())
        self._position.synced(self._synced_epoch, self.loop.now)
        self._tick_machine()

    def _store_position(self, position: EpochId) -> bool:
        works = self.host.store.condition != "dead"
        if self._record.standby_may_boot and works:
            self.host.stored_position = position
        return works

    def _tick_machine(self) -> None:
        waiting_ns = self._waiting_ns
        if self.loop.now - self.contact_ns > self.machine.policy.peer_timeout_ns:
            self._peer_fitness = NO_EVIDENCE
        if (fitness := (self.host.fitness, self._peer_fitness)) != (self.machine.fitness, self.machine.peer_fitness):
            self.handle(e.FitnessChanged(*fitness))
        if self.domain.damaged:
            self.handle(e.VolumeFailed(FAULT))
        if self.domain.buffer:
            self._step(e.OutputWaiting(self.loop.now - waiting_ns))
        self._poll_suspend()
        waiting, responds = self.host.storage_has_hung_for(io_stall.WAITING), self._peer_storage_responds
        tick = e.Tick(self.contact_ns, 0, waiting_ns, self.lost_ns, 0, waiting, peer_storage_responds=responds)
        self.handle(replace(tick, transmitted=self._transmitted) if self._transmitted else tick)

    @property
    def _waiting_ns(self) -> int:
        """The age of the oldest buffered reply. Periodic readings overestimate it by up to their period."""
        return self.loop.now - self.domain.buffer[0].sent_ns + int(TICK * SECOND) if self.domain.buffer else 0

    def _set_timer(self) -> None:
        """Meet the machine's deadlines while flow control needs that. For an idle guest, the ticks are enough."""
        if self.host.world.load is not IDLE or self.machine.flow.is_suspended:
            flow = self.machine.flow
            due_ns = max(min(self.machine.deadline() or NEVER, flow.count_at, flow.sample_at), self.loop.now + MS)
            if due_ns < self._timer_ns:
                self._timer_ns = due_ns
                self.loop.at(due_ns, lambda: self.call(self._on_timer))

    def _on_timer(self) -> None:
        if (now := self.loop.now) < self._timer_ns:
            return  # an earlier timer has replaced this one
        self._timer_ns = NEVER
        if now >= (flow := self.machine.flow).sample_at:
            load = self.host.world.load if self.domain.runs else IDLE
            self._step(
                e.BurstSampled(min(load.rate * (now - flow.precopy_ns) // SECOND, load.working_set, SAMPLE_PAGES))
            )
        if now >= flow.count_at:
            self._step(e.BacklogCounted(self.domain.dirty_log.count(now), 0))
        if now >= (self.machine.deadline() or NEVER):
            self._tick_machine()
        self._set_timer()

    def _poll_suspend(self) -> None:
        before, self._suspend_state = self._suspend_state, self.domain.freezer.state(self.loop.now)
        if self._suspend_state is not before:
            self.handle(e.SuspendDelayed(self._suspend_state))
        if self._suspend_state is SuspendState.SUSPENDED:
            self._reset_freezer()

    def _reset_freezer(self) -> None:
        self.domain.freezer.resume()
        self._suspend_state = SuspendState.RUNNING

    def reload(self, overrides: Mapping[str, str]) -> None:
        """Apply the option "mode", and the one of POLICIES that "policy" names, once the engine runs."""
        self.overrides = overrides
        self.after(0, lambda: self.handle(e.PolicyChanged(self._policy())))

    def _policy(self) -> PrimaryPolicy:
        world = self.host.world
        return replace(
            POLICIES[self.overrides.get("policy", "initial")],
            disks=world.has_disks,
            replicates_memory=self.overrides.get("mode") != "disks",
            memory_problem=MIRROR_ONLY if world.is_mirror_only else None,
        )

    @property
    def reports_protected(self) -> bool:
        return self.machine.state is PrimaryState.PROTECTED

    def status(self) -> PrimaryStatus:
        machine = self.machine
        return PrimaryStatus(
            uuid=UUID,
            state=machine.state,
            since=0,
            reason=machine.reason,
            not_ready=self._not_ready(),
            mode=self.overrides.get("mode", "remus"),
            memory_problem=machine.policy.memory_problem,
            memory_refusal=machine.memory_refusal,
            backs_off=machine.backs_off,
            term=self.term,
            peer_connected=machine.peer_up,
            peer_lost=machine.peer_lost,
            fitness=self.host.fitness,
            peer_fitness=self._peer_fitness,
            standby_ready=self._standby_ready,
        )

    def _not_ready(self) -> Problem | None:
        return not_ready(
            self.machine,
            contact_age_ns=self.loop.now - self.contact_ns,
            waiting_ns=self._waiting_ns,
            since=0,
            fences=False,  # only changes the advice
            secondary=self._connection.address,
            guest=UUID,
            now=self.loop.now / SECOND,
        )

    # ------------------------------------------------------------ the session, as in wire/session.py

    def _open(self, session: int, *, resume: bool) -> None:
        machine, info, generations = self.machine, self.domain.info, self._record.generations
        self.host.world.oracles.on_term_used(self.host, self.term)
        self._hello = m.Hello(
            session,
            self.term,
            info,
            1,
            b"",
            b"",
            machine.epoch,
            resume,
            generations,
            self._record.arbiter,
            disks=self._record.lineage.disks,
            lossless=True,
            mirrors=self.host.world.has_disks and self.protocol >= 18,
        )
        self._hello_due_ns = 0
        self._refused = False
        self._send_hello_if_due()

    def _send_hello_if_due(self) -> None:
        if self._hello_due_ns is not None and self.loop.now >= self._hello_due_ns:
            self._hello_due_ns = self.loop.now + HELLO_RETRY_NS
            self._send(replace(self._hello, awaits_storage=self.machine.awaits_storage))

    def _send(self, message: m.Message | Epoch) -> None:
        self._connection.send(self._hello, message)

    def _receive(self, session: int, message: m.Message) -> None:
        if session != self._hello.session:
            return
        if not isinstance(message, m.Ack):  # which arrives on the bulk connection
            self.contact_ns, self.lost_ns = self.loop.now, None
        match message:
            case m.Ack():
                self.host.world.oracles.on_progress(self.host)
            case m.HeartbeatAck():
                self._peer_fitness, self._standby_ready = message.fitness, message.ready
                self._peer_storage_responds = message.storage_responds
                self._synced_epoch = message.synced_epoch
            case m.HelloAck():
                same, self.peer_process = self._connection.server is self.peer_process, self._connection.server
                self._hello, self._hello_due_ns = replace(self._hello, resume=True), None
                self.mirrors = message.mirrors
                self.handle(translation.hello_acked(message, same_process=same))
            case m.Refused(_, _, code, text):
                self._refused = True
                self.loop.log(f"{self.host}: engine refused ({code}): {text}")
            case m.ColoReport() if self.colo:
                self.colo.policy.reported(message, self.loop.now)
        if event := translation.to_event(message):
            self.handle(event)

    # ------------------------------------------------------------ events and instructions

    def handle(self, event: e.PrimaryEvent) -> None:
        host, machine = self.host, self.machine
        state, peer_lost = machine.state, machine.peer_lost
        try:
            if self.domain.end:
                self._step(e.GuestEnded(self.domain.end, storage_waiting=self.host.storage == "hangs"))
            self._step(event)
        except StateError:
            self.crash()
        self._set_timer()
        if machine.state is not state or machine.peer_lost != peer_lost:
            if machine.state in UP_TO_DATE:
                self.loop.publish(f"{host}: {machine.state} by {self._connection.address}")
            elif machine.reason:
                self.loop.log(f"{host}: engine {machine.state} ({machine.reason.code})")
            host.on_state_change()

    def _step(self, event: e.PrimaryEvent | None) -> None:
        while event is not None and self.alive:
            steps, event = self.machine.handle(event, self.loop.now), None
            for step in steps:
                assert event is None, "an instruction with an immediate result must be the last of its batch"
                event = self.execute(step)

    def execute(self, step: e.Instruction) -> e.PrimaryEvent | None:
        """Execute an instruction, and return its result if that must be the next event. Raises StateError."""
        host, domain = self.host, self.domain
        match step:
            case e.Checkpoint():
                return self._checkpoint(step)
            case e.SuspendGuest():
                return self._throttle()
            case e.Precopy():
                return self._precopy(step)
            case e.CaptureDiskEpoch():
                return self._disk_epoch(step)
            case e.CaptureDisks():
                return self._capture_disks(step)
            case e.SendPart(arena):
                self._sending = step
                self._transmit(step, 0 if step.stripped else self._arenas[arena].nbytes)
            case e.DiscardInFlight():
                self._sending = self._digests_request = None
            case e.RetainDirty(arena):
                if self._sending and self._sending.arena == arena:
                    self._sending = None
            case e.ReleaseOutput(closed):
                host.release(domain, closed)
            case e.ClearDirty(arena, epoch):
                self._sending, before, self._acked = None, self._acked, self._arenas[arena].data
                if before not in (None, self._acked):
                    self._changed_epoch = epoch
                if self.colo:
                    self.colo.policy.acked(epoch, 0, self.loop.now)
            case e.StartFullSync(peer_empty):
                self.execute(e.StartDiskSync())
                self.execute(e.StartMemorySync(peer_empty))
            case e.StartDiskSync():
                self._acked = None
            case e.StartMemorySync(peer_empty):
                self._base, self._starts_sync = EMPTY if peer_empty else None, True
                self._first_pass = host.world.used_pages if peer_empty else 0
                domain.dirty_log.mark(self._first_pass, self.loop.now)
            case e.EndMemorySync(reconnect=reconnect):
                self._digests_request = None
                if reconnect:
                    self._sending = None
            case e.FetchDigests():
                self._fetch_digests()
            case e.Alarm(problem):
                self.loop.log(f"{host}: alarm ({problem.code})")
            case e.Warn():
                pass
            case _ if isinstance(step, e.Request):
                self._send(translation.to_message(step, UUID))
            case e.ProbeGuest():
                return e.GuestProbed(alive=domain.end is None, ended=domain.end is not None)
            case e.NewSession():
                self._open(next(self.loop.numbers), resume=False)
            case e.SendHello(resume):
                self._open(self._hello.session, resume=resume)
            case e.UnplugOutput():
                if not domain.end:
                    self._position.unbuffered(self.machine.epoch)
                host.unblock(domain)
            case e.StoreHandover(epoch, fault):
                require(
                    domain.suspended or epoch != self._last_epoch, "suspension: the guest runs after its last epoch"
                )
                domain.handover = StoredHandover(self._record.domain, self._record.generations, epoch, fault)
                host.pause(domain)
                return e.HandoverStored(epoch, max(self._changed_epoch, self._synced_epoch))
            case e.ClearHandover():
                domain.handover = None
            case e.PauseGuest():
                host.pause(domain)
            case e.UnpauseGuest():
                host.unpause(domain)
            case e.ResumeGuest():
                host.resume(domain)
            case e.SwitchoverFailed():
                self._last_epoch = None
                self.loop.publish(f"{host}: switchover failed")
            case e.Exit(status, unanswered):
                require(not domain.suspended, f"left suspended: the engine on {host} exits without a resume")
                self.detach()
                if unanswered:
                    host.supervisor = Supervisor(self, translation.final_message(unanswered))
                self.on_exit(replace(status, guest=domain.end))
            case e.FenceSecondary() | e.AbortSend():
                raise NotImplementedError(step)  # pair.py adds the fence; frames are not simulated
            case _:
                assert_never(step)
        return None

    # ------------------------------------------------------------ captures, as in primary/checkpointer.py

    def _request_suspend(self) -> e.StageFailed | e.SuspendDelayed | None:
        """Return why the running guest does not suspend. None: it does."""
        require(not self.domain.suspended, "suspension: a suspended guest is treated as running")
        if self.host.storage == "hangs":
            return e.StageFailed("The guest did not suspend.")
        if not self.domain.freezer.request(self.loop.now):
            self._suspend_state = SuspendState.PENDING
            return e.SuspendDelayed(SuspendState.PENDING, waited_ns=1)
        self._reset_freezer()
        self._has_checkpoint = False
        return None

    def _throttle(self) -> e.PrimaryEvent:
        if failure := self._request_suspend():
            return failure
        self.host.suspend(self.domain)
        self.loop.log(f"{self.host}: guest throttled")
        return e.GuestSuspended(self.domain.dirty_log.count(self.loop.now))

    def _checkpoint(self, step: e.Checkpoint) -> e.PrimaryEvent:
        host, domain, now = self.host, self.domain, self.loop.now
        if domain.damaged:
            host.resume(domain)
            return e.VolumeFailed(FAULT)
        if step.throttled:
            require(domain.suspended, "suspension: a running guest is treated as suspended")
            require(not self._has_checkpoint, "suspension: a second checkpoint has no state of the device model")
        elif failure := self._request_suspend():
            return failure
        if (pages := domain.dirty_log.count(now)) > ARENA_PAGES:
            host.resume(domain)
            return e.ArenaOverflow(pages)
        writes, closed = self._stage(step.arena, domain.dirty_log.take(pages, now)), self._close_output()
        self._has_checkpoint = True
        if step.last:
            self._last_epoch = step.epoch
            host.suspend(domain)
            self.loop.publish(f"{host}: guest suspended")
        if self.colo:
            self.colo.policy.staged(step.epoch, now)
        return e.Staged(step.arena, max(pages, 1), closed=closed, writes=writes, dirty=pages)

    def _precopy(self, step: e.Precopy) -> e.PrimaryEvent:
        if self.domain.damaged:
            return e.VolumeFailed(FAULT)
        if step.oversized:
            self.loop.log(f"{self.host}: part {step.part} of an oversized epoch")
        pages = self.domain.dirty_log.take(step.max_pages or ARENA_PAGES, self.loop.now)
        pages = pages or int(self._starts_sync)  # no sync is empty
        self._first_pass = max(self._first_pass - pages, 0)
        writes, left = self._stage(step.arena, pages or None), self.domain.dirty_log.count(self.loop.now)
        return e.Staged(step.arena, pages, left=left, writes=writes, first_pass=self._first_pass > 0)

    def _disk_epoch(self, step: e.CaptureDiskEpoch) -> e.PrimaryEvent:
        if self.domain.damaged:
            return e.VolumeFailed(FAULT)
        closed = None if step.trial else self._close_output()
        self._let_guest_run()
        return e.DiskEpochStaged(step.arena, self._stage(step.arena, None), closed)

    def _let_guest_run(self) -> None:
        if self.host.storage == "works" and self.loop.rng.random() < RACE_SHARE:
            self.host.serve()

    def _capture_disks(self, step: e.CaptureDisks) -> e.PrimaryEvent:
        if self.domain.damaged:
            return e.VolumeFailed(FAULT)
        if step.start_resync:
            self._logged = None
        if self._logged is None and self.host.storage != "works":
            return e.Staged(step.arena, 0, to_copy=WRITE_BYTES)
        return e.Staged(step.arena, 0, writes=self._stage(step.arena, None))

    def _close_output(self) -> int:
        """Buffer the guest's output, and return the number of the output epoch that this ends."""
        self.domain.buffering = True
        self.domain.output_epoch += 1
        return self.domain.output_epoch - 1

    def _stage(self, arena: int, pages: int | None) -> int:
        """Fill an arena with the guest's disk writes, and unless `pages` is None with memory. Return their bytes."""
        before, self._logged, content = self._logged, self.domain.memory, None
        if pages is not None:
            content = Pages(next(self.loop.numbers), self._base, self._starts_sync)
            self._base, self._starts_sync = content.version, False
        self._arenas[arena] = Arena(self._logged, (pages or 0) * PAGE_SIZE, content)
        writes = 1 if before is None else len(self._logged) - len(before)
        return writes * WRITE_BYTES if self.host.world.has_disks else 0

    # ------------------------------------------------------------ the bulk connections, as in primary/send/sender.py

    def _transmit(self, step: e.SendPart, left: int) -> None:
        """Send the remaining bytes of a part's pages, and then its message. Its disk writes take no time."""
        world = self.host.world
        if step is not self._sending:  # it was acknowledged, stripped or discarded meanwhile
            return
        if not left:
            data, _, pages = self._arenas[step.arena]
            pages = None if step.stripped else pages
            self._send(Epoch(step.epoch, step.part, data, step.final, pages, step.stripped, step.trial))
            self.after(LATE_ACK_NS / 1e9, lambda: self._on_sent(step))
            return
        rate = world.link_rate * PAGE_SIZE
        nbytes = min(left, round(rate * TICK))
        if nbytes < left and self.host.connect(self._connection.address) is self._connection.server is not None:
            self._transmitted += nbytes
            world.oracles.on_progress(self.host)
        self.after(nbytes / rate, lambda: self._transmit(step, left - nbytes))

    def _on_sent(self, step: e.SendPart) -> None:
        if self._sending is step or not self._is_resent(step):
            self.handle(e.Sent(step.epoch, step.part))

    def _is_resent(self, step: e.SendPart) -> bool:
        return self._sending is not None and (self._sending.epoch, self._sending.part) == (step.epoch, step.part)

    def _fetch_digests(self) -> None:
        request = self._digests_request = object()

        def finish(version: int | None) -> None:
            if request is self._digests_request:
                self._digests_request, self._base = None, version
                self.handle(e.DigestsReceived())

        self._connection.fetch_digests(self._hello, finish)
        self.after(DIGESTS_TIMEOUT, lambda: finish(None))

    # ------------------------------------------------------------ the end

    def detach(self) -> None:
        """End without a message. A suspended guest is resumed, and blocked output stays blocked."""
        self.alive = False
        self.host.resume(self.domain)
        self.host.engine = None
        self.host.on_state_change()

    def crash(self) -> None:
        self.detach()
        self.host.supervisor = Supervisor(self, m.EngineLost(UUID, m.GuestCondition.RUNNING, "the engine has died"))

    def on_exit(self, status: ExitStatus) -> None:
        self.store_exit(status)

    def store_exit(self, status: ExitStatus) -> bool:
        """Update the record as EngineRecord.store_exit() does. Return False if the write fails."""

        def updated(record: Ownership) -> Ownership:
            current = record.domain == self._record.domain and not self.arbiter.has_ended(record)
            return status.apply_to(record) if current else record

        try:
            self.host.update(updated)
        except StateError:
            return False
        return True


class Supervisor(Process):
    """Repeats a message in the session of an engine that has ended, until another engine or term replaces it."""

    def __init__(self, engine: Engine, message: m.EngineLost | m.Invalidate | m.End) -> None:
        super().__init__(engine.loop, "supervisor", engine.host.frozen)
        self._host, self._domain, self._hello, self._message = engine.host, engine.domain, engine._hello, message
        self._arbiter = engine.arbiter
        self._connection = Connection(engine.host, self, engine._connection.address, self._receive)

    def _is_replaced(self) -> bool:
        host = self._host
        return bool(host.engine) or host.supervisor is not self or self._arbiter.has_ended(host.record)

    def tick(self) -> None:
        if self._is_replaced():
            self.alive = False
            return
        keeps_replica = self._domain.damaged and self._domain.end in (EndReason.CRASH, EndReason.REBOOT)
        if self._domain.end and isinstance(self._message, m.EngineLost) and not keeps_replica:
            self._message = m.End(self._domain.end)
        if isinstance(self._message, m.EngineLost):
            failed_ns = self._domain.state_error_ns
            stranded = self._domain.buffering and failed_ns is not None and self.loop.now - failed_ns < STATE_ERROR_NS
            guest = m.GuestCondition.STRANDED if stranded or keeps_replica else m.GuestCondition.RUNNING
            self._message = replace(self._message, guest=guest, output_open=not self._domain.buffering)
        self._connection.maintain()
        self._connection.send(self._hello, self._message)

    def _receive(self, _session: int, message: m.Message) -> None:
        if self._is_replaced():
            return
        match message:
            case m.Refused(_, term, code) if self._arbiter.on_refused(self._hello.term, code, term) == FailedOver():
                self.alive = False
                self._host.pause(self._domain)
            case m.Invalidated():
                self.alive = False
                if isinstance(self._message, m.Invalidate):
                    self._host.unblock(self._domain)
