"""The secondary daemon: the server, and one driver per guest.

SecondaryService routes each message to the driver of its guest. Other threads reach the server thread
through one queue (guest/event_queue.py). The memory that primaries can claim is bounded: epochs by --receive-buffer,
guests by MAX_DOMAINS, and images and secondary VMs by the host's memory.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, assert_never

from checkpointd.daemon import poweroff, systemd
from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.crash_report import CrashReport, EventTrace
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import ReplicaStatus, SecondaryStatus, unsafe_settings
from checkpointd.daemon.sync_queue import SyncQueue
from checkpointd.devices.block import io_stall
from checkpointd.ha import start_rules
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.fencing.base import Fence
from checkpointd.ha.handovers import HandoverFile, superseded_domain
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.standby.arbiter import Sender
from checkpointd.ha.standby.factory import arbiter_of
from checkpointd.ha.standby.pair import proves_reboot
from checkpointd.ha.state_probe import state_directory_probe
from checkpointd.hypervisor.base import DomainInfo, Hypervisor
from checkpointd.hypervisor.capacity import total_memory
from checkpointd.secondary import preflight
from checkpointd.secondary.colo.time_shares import TimeShares
from checkpointd.secondary.commands import CommandHandler
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.drill.driver import DrillDriver
from checkpointd.secondary.guest import boot_request
from checkpointd.secondary.guest.admission import AdmissionError, LocalDomains, refusal_code, refuse_clone
from checkpointd.secondary.guest.agent_contact import AgentContact
from checkpointd.secondary.guest.event_queue import EventQueue
from checkpointd.secondary.guest.fencer import create_fence
from checkpointd.secondary.guest.host import Host, ReplicaFacts
from checkpointd.secondary.guest.liveness import PeerTimeouts
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.quarantine import Quarantine
from checkpointd.secondary.guest.readiness import ReadinessCheck
from checkpointd.secondary.guest.record_writer import RecordWriter, store_conflict
from checkpointd.secondary.guest.switchover import reply_from_record
from checkpointd.secondary.guests import GuestTable
from checkpointd.secondary.learners import Learners
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.handshake import supervisor_refusal
from checkpointd.secondary.receive.budget import ReceiveBuffer
from checkpointd.secondary.replica.retention import Retentions
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import CheckpointdError, StateError
from checkpointd.util.fitness import Condition
from checkpointd.util.fs import make_private_directory
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem
from checkpointd.util.proc import identify
from checkpointd.util.threads import JobThread
from checkpointd.wire import messages
from checkpointd.wire.frames import BulkFrames, FrameError, Header
from checkpointd.wire.messages import Message
from checkpointd.wire.server import Peer, ReplicationServer
from checkpointd.wire.sockets import Context

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import SecondaryMetrics
    from checkpointd.wire.keys import KeyStore


log = logging.getLogger(__name__)

# The primary retries after these refusals, so that it releases any blocked output, and `status` has the remedy.
_INCOMPATIBLE = ("cpu-features-missing", "peer-version-older")
_MEMORY_ONLY = (*_INCOMPATIBLE, "peer-machine-differs", "insufficient-memory")
TICK_NS = 50_000_000
MIN_TICKS_PER_TIMEOUT = 10  # a short --peer-timeout shortens the tick
# ns; a reachable primary without progress raises an alarm after this time, well before its --stall-timeout of 60 s.
STUCK_NS = 20_000_000_000
POWEROFF_WAIT_NS = 10_000_000_000  # ns for the primaries to invalidate their replicas; that takes a round trip


@dataclass(frozen=True, slots=True)
class StartQuery:
    """A START_REQUEST that awaits its reply."""

    peer: Peer
    header: Header
    request: messages.StartRequest
    rebooted: bool  # the result of proves_reboot()


@dataclass(slots=True)
class StartCheck:
    """A probe of a guest's volumes. Each device of a domain may send a START_REQUEST, and those share it."""

    uuid: str
    thread: JobThread
    started_ns: int
    queries: list[StartQuery]  # that wait for its result
    is_hung: bool = False  # it has exceeded io_stall.BOOT_WAIT


@dataclass(frozen=True, slots=True)
class VolumesProbed:
    """A guest's volumes on this host have been probed, so the START_REQUEST of its other host can be answered."""

    check: StartCheck
    volumes: Sequence[VolumeProbe]


@dataclass(frozen=True, slots=True)
class RequestDone:
    """An event for the server thread: the reply to a CHECK_REQUEST or START_REQUEST is ready to be sent to `peer`."""

    guest: str  # its UUID
    peer: Peer
    header: Header
    reply: messages.CheckReply | messages.StartReply


ServiceEvent = VolumesProbed | RequestDone


class SecondaryService:
    """The secondary daemon, which routes the primaries' messages to the guests' drivers. The thread that calls run()
    becomes the server thread. The constructor binds both ports and loads the state of an earlier process. It raises
    WireError or StateError.
    """

    def __init__(
        self,
        options: SecondaryOptions,
        hypervisor: Hypervisor,
        *,
        context: Context,
        keys: KeyStore,
        metrics: SecondaryMetrics,
        make_fence: Callable[[DomainInfo, str], Fence] | None = None,
        clock: Clock,
    ) -> None:
        self.on_ready: Callable[[], object] | None = None  # called once run() serves
        self.on_state: Callable[[StateChange], None] | None = None  # called when a guest's state changes
        self.may_leave_memory: Callable[[], bool] = lambda: False  # see Retentions.close()
        self._options = options
        self._hypervisor = hypervisor
        self._records = RecordWriter(hypervisor.records(options.state_dir))
        self._metrics = metrics
        self._clock = clock
        self._buffer = ReceiveBuffer.of_host(options, total_memory())
        self.syncs = SyncQueue(options.sync_rate)
        self._domains = LocalDomains(hypervisor, clock)
        self.retentions = Retentions(hypervisor, hypervisor.records(options.state_dir), clock)
        self._readiness = ReadinessCheck(options, hypervisor, self._guest_statuses, self.retentions.sizes)
        self._agent = AgentContact(clock)
        self._dropped: Counter[str] = Counter()  # messages of unknown sessions, by kind
        self._start_checks: dict[str, StartCheck] = {}  # by UUID
        self._preflight = JobThread("preflight")
        self._stopping = False
        self._stop_requested_ns = 0
        # By UUID: HELLOs that are retried at each tick, until the hypervisor responds, or memory or volumes are free.
        self._unanswered: dict[str, tuple[Peer, messages.Hello]] = {}
        tick_ns = min(TICK_NS, options.peer_timeout // MIN_TICKS_PER_TIMEOUT)
        if options.keep_images:
            make_private_directory(options.keep_images)
        self._server = ReplicationServer(
            context,
            options.listen,
            options.control_port,
            options.bulk_port,
            keys,
            on_control=self._on_control,
            on_bulk=self._on_bulk,
            on_error=self._on_bad_frame,
            on_tick=self._tick,
            tick_s=tick_ns / 1e9,
            clock=clock,
        )
        self._events = EventQueue[ServiceEvent](self._server, self._on_event)
        self._state_probe = state_directory_probe(
            hypervisor.records(options.state_dir),
            options.run_dir,
            hypervisor.start_directories,
            clock,
            full=Condition.FAILED,
        )
        host = Host(
            options=options,
            timeouts=PeerTimeouts(options.peer_timeout, STUCK_NS, tick_ns, options.fence_timeout),
            hypervisor=hypervisor,
            domains=self._domains,
            readiness=self._readiness,
            retentions=self.retentions,
            agent=self._agent,
            records=self._records,
            state_directory=self._state_probe.evidence,
            server=self._server,
            buffer=self._buffer,
            shares=TimeShares(),
            syncs=self.syncs,
            make_fence=make_fence or partial(create_fence, options, hypervisor),
            identity=identify(),
            clock=clock,
        )
        self._guests = GuestTable(host, metrics, self._on_state_change)
        self._drills = DrillDriver(host, self._guests)
        self._learners = Learners(host, self._guests)
        self.commands = CommandHandler(host, self._guests, self._drills, self._learners)
        with ExitStack() as undo:
            undo.callback(self.close)
            self._guests.load()
            self._state_probe.start()
            undo.pop_all()

    @property
    def ports(self) -> tuple[int, int]:
        """The bound control port and bulk port."""
        return self._server.control_port, self._server.bulk_port

    def run(self) -> None:
        """Serve until stop(). Re-raises an exception that belongs to no guest."""
        if self.on_ready:
            self._server.post(self.on_ready)
        try:
            with CrashReport(self._options.state_dir / "failure-secondary.txt", self.status, self._traces):
                self._server.run()
        finally:
            self.close()

    def stop(self) -> None:
        """Make run() return once no guest depends on this process. Safe in any thread or signal handler."""
        self._stop_requested_ns = self._clock()
        self._stopping = True

    def close(self) -> None:
        """Close the server and then all drivers, even if one of them raises. Idempotent."""
        with ExitStack() as stack:
            stack.callback(self._state_probe.close)
            stack.callback(self._records.close)
            stack.callback(self.retentions.close, self.may_leave_memory)
            stack.callback(self._guests.close)
            stack.callback(self.retentions.stop)
            stack.callback(self._drills.close)
            stack.callback(self._learners.close)
            stack.callback(self._server.close)

    # ------------------------------------------------------------ queries, from other threads

    def status(self) -> SecondaryStatus:
        """Return the status of the daemon, and the published state of each guest."""
        return SecondaryStatus(
            domains=tuple(self._guests.statuses()),
            unsafe=unsafe_settings(self._options.unsafe),
            receive_buffer_used=self._buffer.used,
            retained_bytes=self.retentions.sizes(),
            dropped=dict(self._dropped),
            stopping=self._stopping,
            state_problem=self._state_probe.evidence().problem,
        )

    def agent_poll(self, obstacle: Problem | None, valid_ns: int, guests: Mapping[str, Problem]) -> SecondaryStatus:
        """Record the agent's poll, which is valid for `valid_ns`, and return the daemon's status. `obstacle` is why the
        agent could not complete any failover, and `guests` has such reasons for single guests, by UUID.
        """
        self._agent.polled(AgentPoll(obstacle, valid_ns, guests))
        return self.status()

    def _guest_statuses(self) -> list[ReplicaStatus]:
        return self._guests.statuses()

    def not_ready(self) -> list[str]:
        """List the guests that should be protected but could not fail over now, with the reasons."""
        return [
            f"{f'{each.domain} ({each.uuid})' if each.domain else each.uuid}: {each.state}: {each.fault}"
            for each in self._guests.statuses()
            if each.fault
        ]

    def _traces(self) -> dict[str, EventTrace]:
        return {driver.label: driver.trace for driver in self._guests.drivers.values()}

    # ------------------------------------------------------------ events, on the server thread

    def _on_event(self, event: ServiceEvent | Exception) -> None:
        match event:
            case Exception():
                raise event
            case VolumesProbed(check, volumes):
                if self._start_checks.get(check.uuid) is check:
                    del self._start_checks[check.uuid]
                self._answer_queries(check, volumes)
            case RequestDone(guest, peer, header, reply):
                if isinstance(reply, messages.CheckReply):
                    self._preflight.wait()  # the thread is about to exit, and the next request may follow at once
                with self._guests.reporting(guest):
                    self._server.send(peer, reply, session=header.session, term=header.term)
            case _:
                assert_never(event)

    # ------------------------------------------------------------ jobs, on other threads

    def _clear_conflict(self, done: RequestDone) -> RequestDone:
        with self._guests.reporting(done.guest):
            store_conflict(self._records, done.guest, "", None)
        return done

    def _relinquish(self, record: Ownership, done: RequestDone) -> RequestDone | None:
        with self._guests.reporting(done.guest):
            return replace(done, reply=boot_request.relinquish(self._records, record))
        return None

    def _probe_volumes(self, check: StartCheck, disks: GuestDisks | None) -> None:
        with self._guests.reporting(check.uuid):
            volumes = OverwriteCheck(self._records, self._hypervisor, check.uuid).probe_for_boot(disks)
            self._events.put(VolumesProbed(check, volumes))

    def _check(
        self, peer: Peer, header: Header, check: messages.CheckRequest, facts: ReplicaFacts, *, guest_here: bool
    ) -> None:
        reply = preflight.answer(
            check, self._options, self._hypervisor, self._readiness, peer.address, guest_here=guest_here, facts=facts
        )
        self._events.put(RequestDone(check.info.uuid, peer, header, reply))

    # ------------------------------------------------------------ messages, on the server thread

    def _on_control(self, peer: Peer, header: Header, message: Message) -> None:
        if isinstance(message, messages.Hello):
            with self._guests.isolating(message.info.uuid):
                self._on_hello(peer, message)
        elif isinstance(message, messages.LearnerHello):
            with self._guests.isolating(message.info.uuid):
                self._learners.on_hello(peer, message, stopping=self._stopping)
        elif isinstance(message, messages.CheckRequest):
            with self._guests.reporting(message.info.uuid):
                self._on_check_request(peer, header, message)
        elif isinstance(message, messages.StartRequest):
            with self._guests.isolating(message.uuid):
                self._on_start_request(peer, header, message)
        elif isinstance(message, messages.Handover):
            with self._guests.isolating(message.uuid):
                self._on_handover(peer, header, message)
        elif guest := self._guests.driver_of(peer, header) or self._quarantine_of(peer, header):
            with self._guests.isolating(guest.uuid):
                guest.on_control(peer, message)
        elif isinstance(message, messages.EngineLost):
            with self._guests.isolating(message.uuid):
                self._on_unknown_supervisor(peer, header, message.uuid)
        elif not self._learners.deliver(peer, header, message):
            self._dropped[header.kind.name] += 1

    def _on_bulk(self, peer: Peer, frames: BulkFrames) -> None:
        header, _ = frames[0]
        if (driver := self._guests.driver_of(peer, header)) is None:
            if not all(self._learners.deliver(peer, header, frame) for frame in frames):
                self._dropped[header.kind.name] += 1
            return
        try:
            driver.on_bulk(peer, frames)
        except FrameError:  # the peer's fault, which the server reports
            raise
        except Exception as error:  # noqa: BLE001 - logged
            self._guests.quarantine(driver.uuid, error)

    def _on_bad_frame(self, peer: Peer, error: FrameError) -> None:
        self._metrics.bad_frame()
        self._guests.each(lambda driver: driver.on_bad_frame(peer, str(error)))

    def _quarantine_of(self, peer: Peer, header: Header) -> Quarantine | None:
        return next((each for each in self._guests.quarantined.values() if each.owns(peer, header)), None)

    def _on_check_request(self, peer: Peer, header: Header, check: messages.CheckRequest) -> None:
        """Start a thread that runs the tests for `checkpointd check` and replies. They may hang, and further check
        requests are dropped while that thread runs.
        """
        driver = self._guests.drivers.get(check.info.uuid)
        guest_here = self._runs_other_domain(check.info.uuid, identity_of(check.info)) is not False
        facts = driver.replica_facts(identity_of(check.info)) if driver else ReplicaFacts()
        if quarantine := self._guests.quarantined.get(check.info.uuid):
            facts = ReplicaFacts(problem=quarantine.reason)
        self._preflight.start(partial(self._check, peer, header, check, facts, guest_here=guest_here))

    def _on_start_request(self, peer: Peer, header: Header, request: messages.StartRequest) -> None:
        """Answer START_REQUEST, with which the start gate of a guest's other host asks whether it may boot the guest.
        If the answer depends on this host's volumes, another thread reads them, because they may hang.
        """
        uuid, driver = request.uuid, self._guests.drivers.get(request.uuid)
        query = StartQuery(peer, header, request, proves_reboot(request, peer, driver.session if driver else None))
        if driver and query.rebooted:
            driver.handle(ev.PeerRebooted())
        if request.content is None:
            self._answer_start(query, ())
            return
        disks = driver.replica_facts(request.domain).disks if driver else None
        self._expire_start_checks()
        check = self._start_checks.get(uuid)
        if (disks and disks.stall) or (check and check.is_hung):
            self._answer_start(query, None)
        elif check:
            check.queries.append(query)
        else:
            check = StartCheck(uuid, JobThread("start-check"), self._clock(), [query])
            self._start_checks[uuid] = check
            check.thread.start(partial(self._probe_volumes, check, disks))

    def _expire_start_checks(self) -> None:
        """Answer the queries of each overdue probe. Otherwise slow volumes would make each retry time out too."""
        self._start_checks = {uuid: each for uuid, each in self._start_checks.items() if each.thread.running}
        for check in self._start_checks.values():
            if not check.is_hung and self._clock() - check.started_ns >= io_stall.BOOT_WAIT * 1e9:
                check.is_hung = True
                log.warning(
                    "%s: Cannot check the guest's volumes within %g s, so its other host may boot it without a "
                    "comparison. %s",
                    check.uuid,
                    io_stall.BOOT_WAIT,
                    io_stall.HINT,
                )
                self._answer_queries(check, None)

    def _answer_queries(self, check: StartCheck, volumes: Sequence[VolumeProbe] | None) -> None:
        while check.queries:
            with self._guests.isolating(check.uuid):
                self._answer_start(check.queries.pop(0), volumes)

    def _answer_start(self, query: StartQuery, volumes: Sequence[VolumeProbe] | None) -> None:
        """Reply to a start gate. `volumes` None: they cannot be read, because their storage hangs."""
        peer, header, request = query.peer, query.header, query.request
        respond = partial(self._server.send, peer, session=header.session, term=header.term)
        if not self._learners.prevent_takeover(request.uuid):  # before the record is read
            respond(messages.StartReply(boot_request.TAKING_OVER))
            return
        running = self._runs_other_domain(request.uuid, request.domain, ignored=self._domain_handed_to(request))
        try:
            record = self._records.load(request.uuid)
        except StateError as error:
            log.error("%s: Objecting to a start of the guest on its other host. %s", request.uuid, error)
            respond(messages.StartReply(start_rules.unreadable_record(request.uuid, request.arbiter)))
            return
        if volumes is None and not (volumes := boot_request.unread_volumes(record)):
            return  # the record describes no volume, so it is no evidence
        reply = boot_request.reply(
            self._guests.follow(record),
            record,
            request,
            volumes,
            key=peer.key.decode(),
            rebooted=query.rebooted,
            running=running,
            quarantine=self._guests.quarantined.get(request.uuid),
        )
        done = RequestDone(request.uuid, peer, header, reply)
        if reply.objection is None and boot_request.needs_relinquish(record, request):
            JobQueue(self._records.thread(request.uuid), self._events).submit(self._relinquish, record, done)
        elif request.discarded and record.conflict:
            JobQueue(self._records.thread(request.uuid), self._events).submit(self._clear_conflict, done)
        else:
            respond(reply)

    def _domain_handed_to(self, request: messages.StartRequest) -> str:
        """Return the identity_of() the domain from which the sender has taken the guest over in a switchover, or ""."""
        try:
            handover = HandoverFile(self._records, self._options.run_dir, request.uuid).load()
            return superseded_domain(handover, self._records.load(request.uuid), request.generations)
        except StateError:
            return ""

    def _on_handover(self, peer: Peer, header: Header, handover: messages.Handover) -> None:
        """Answer a primary's HANDOVER: through the guest's driver, or else from the guest's ownership record. If
        neither yields a reply, the primary keeps its guest paused and repeats the message.
        """
        uuid = handover.uuid
        driver = self._guests.drivers.get(uuid)
        if self._guests.has_quarantined_replica(uuid) or (driver and driver.on_handover(peer, header, handover)):
            return
        reply: messages.HandoverReply | None
        try:
            record = self._records.load(uuid)
        except StateError as error:
            reply = messages.HandoverReply(messages.HandoverOutcome.PENDING, Problem("record-unreadable", str(error)))
        else:
            guest_here = self._runs_other_domain(uuid, quiet=True)
            reply = reply_from_record(self._records, record, header.term, guest_here=guest_here)
        if reply:
            self._server.send(peer, reply, session=header.session, term=header.term)

    def _on_unknown_supervisor(self, peer: Peer, header: Header, uuid: str) -> None:
        def is_running() -> bool:
            return bool(self._runs_other_domain(uuid, quiet=True))

        if (driver := self._guests.drivers.get(uuid)) and (
            refused := supervisor_refusal(driver.machine, header.session, is_running)
        ):
            self._server.send(peer, refused, session=header.session, term=refused.term)
        else:
            self._dropped[header.kind.name] += 1

    def _on_hello(self, peer: Peer, hello: messages.Hello) -> None:
        info, uuid = hello.info, hello.info.uuid
        retry = self._unanswered.pop(uuid, None) is not None
        try:
            record = self._records.load(uuid)
            if quarantine := self._guests.quarantined.get(uuid):
                if self._runs_other_domain(uuid, identity_of(info), quiet=True) is False:
                    quarantine.on_hello(peer, hello)
                return
            driver = self._guests.follow(record)
            arbiter, sender = arbiter_of(record), Sender(hello.arbiter, peer.key.decode(), hello.term)
            if problem := arbiter.refusal(record, sender):
                raise AdmissionError(problem)
            if not arbiter.admits(record, sender) or (driver and driver.machine.muted):
                log.debug("%s: Ignored a HELLO of term %d from %s.", uuid, hello.term, peer.address)
                self._dropped["HELLO"] += 1
                return  # the engine repeats it
            if self._learners.release(uuid):  # until it has closed the volumes
                self._unanswered[uuid] = (peer, hello)
                return
            idle = driver is None or driver.is_idle
            failed_over = driver is not None and driver.failed_over
            if self._stopping and idle:
                if driver is not None:
                    driver.on_hello_during_exit()
                return  # the next process answers
            admitted = failed_over or (driver is not None and driver.ram_pages >= info.ram_pages)
            problem = self._readiness.problem_without_blocking(info, admitted=admitted)
            if not (problem or admitted) and (displaced := self._readiness.displaced_by(info)):
                self.retentions.free(displaced[:1], timeout=0)
                self._unanswered[uuid] = (peer, hello)
                return
            if problem and problem.code == "insufficient-memory" and self._drills.release_memory(info.name):
                return  # the engine repeats it
            if problem and hello.mirrors and problem.code in _MEMORY_ONLY:
                # The disks are still replicated, unless a later rule fails too. MEMORY_REQUEST gets this problem.
                problem = self._readiness.problem_without_blocking(info, admitted=True, memory=False)
            # The primary of an earlier session may have blocked output. It must unblock that and retry, not exit.
            retried = (*_INCOMPATIBLE, "insufficient-memory") if record.is_standby else _INCOMPATIBLE
            if problem and not (problem.code in retried and idle):
                raise AdmissionError(problem)
            # The hypervisor is not queried for a guest that has a session or a replica here.
            here = self._runs_other_domain(uuid, identity_of(info), quiet=retry) if idle or failed_over else False
            if here is None:  # a wrong reply would pause the guest on the primary, or let it run twice
                self._unanswered[uuid] = (peer, hello)
                return
            if not arbiter.admits(record, sender, guest_here=here):
                return
            if here and not (record.generations or failed_over):
                refuse_clone(info)  # otherwise the lineage of the two copies decides
            driver = driver or self._guests.admit(record)
        except CheckpointdError as error:
            log.error("%s: Refused the primary: %s", uuid, error)
            refused = messages.Refused(hello.session, hello.term, refusal_code(error), str(error))
            self._server.send(peer, refused, session=hello.session, term=hello.term)
            return
        self._metrics.name(uuid, info.name)
        driver.on_hello(peer, hello, record, guest_here=here, shortage=problem)

    # ------------------------------------------------------------ timers and state changes

    def _on_state_change(self, change: StateChange) -> None:
        if self.on_state:
            self.on_state(change)
        self._drills.on_state_change(change)

    def _runs_other_domain(
        self, uuid: str, requester: str = "", *, quiet: bool = False, ignored: str = ""
    ) -> bool | None:
        driver = self._guests.drivers.get(uuid)
        promoted = driver is not None and driver.state is SecondaryState.ACTIVE
        return self._domains.runs_other_domain(uuid, requester, promoted=promoted, quiet=quiet, ignored=ignored)

    @cached_property
    def _is_powering_off(self) -> bool:
        """Whether this host is powering off. Queried only once, because the query blocks the server thread."""
        return poweroff.has_begun(self._options.run_dir) or (systemd.is_service() and systemd.is_powering_off())

    def _may_exit(self) -> bool:
        if self._clock() - self._stop_requested_ns >= POWEROFF_WAIT_NS and self._is_powering_off:
            return True  # a replica would not outlast the battery
        return not self.commands.busy and self._guests.may_exit(self._stop_requested_ns)

    def _tick(self) -> None:
        if self._stopping:
            self.retentions.stop()
        if self._stopping and self._may_exit():  # first, so that no driver starts a fence
            self._server.stop()
            return
        for uuid, (peer, hello) in list(self._unanswered.items()):
            with self._guests.isolating(uuid):
                self._on_hello(peer, hello)
        self._expire_start_checks()
        self._guests.tick()
        self._drills.tick()
        self._learners.tick()
        self._metrics.auth_failures(self._server.denied)
