"""Executes the instructions of one guest's state machine, and reports their results to it as events.

The driver runs on the server thread, one event at a time. Blocking work is a job on one of the guest's threads, so that
heartbeats are always answered. A job returns an event, which reaches _dispatch() through the queue (event_queue.py).
A small epoch needs no other thread (receiver.py).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypeVarTuple

from checkpointd.daemon.client_network import ClientNetworkMonitor
from checkpointd.daemon.crash_report import EventTrace
from checkpointd.daemon.fitness_monitor import FitnessMonitor
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.daemon.status_snapshot import aged
from checkpointd.devices.block import io_stall
from checkpointd.devices.block.tracking.write_evidence import ContentReport
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import DigestKey
from checkpointd.secondary.disk.flusher import DiskFlusher, DisksSynced
from checkpointd.secondary.disk.monitor import VolumeMonitor, VolumesVerified
from checkpointd.secondary.disk.quiesce import Quiesced, VolumeQuiescer
from checkpointd.secondary.guest.colo_driver import OverlayLogged, SecondaryVmDriver, TurnDue, VmCreated, VmReadable
from checkpointd.secondary.guest.engine_connections import Connections
from checkpointd.secondary.guest.event_queue import EventQueue, GuestJobs
from checkpointd.secondary.guest.events import ConflictStored, GuestEvent, JobsDone, PollDone, ReplyReady
from checkpointd.secondary.guest.failover_driver import FailoverDriver, WritePrepared
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.secondary.guest.host import Guests, Host, ReplicaFacts
from checkpointd.secondary.guest.liveness import PeerLiveness
from checkpointd.secondary.guest.monitor import (
    FailoverMonitor,
    FenceChecked,
    HostChecked,
    ReplicaChecked,
    SwitchoverChecked,
)
from checkpointd.secondary.guest.receiver import AdmissionDone, EpochReceiver, PartCommitted, PartRejected, WrittenAhead
from checkpointd.secondary.guest.record_writer import store_conflict, store_mode
from checkpointd.secondary.guest.snapshot import ReplicaSnapshot
from checkpointd.secondary.guest.status import GuestReporter, primary_stuck
from checkpointd.secondary.guest.switchover import SwitchoverResponder
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import PROMOTED, FailoverPolicy, SecondaryMachine, SecondaryState, translation
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.handshake import has_live_session
from checkpointd.secondary.machine.states import READY_STATES, REPLICATING
from checkpointd.secondary.replica.digests import DigestsComputed, DigestSender
from checkpointd.util import failpoints
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.fitness import OK, Evidence
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import BulkFrames, Header, Kind
from checkpointd.wire.server import Peer

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import ReplicaMetrics

log = logging.getLogger(__name__)

Arguments = TypeVarTuple("Arguments")

# ns after a failed fence in which a request that it had sent may still cut the power. The primary's output may be
# blocked for this long, and devices switch within a few seconds.
LATE_FENCE_NS = 5_000_000_000
GUEST_POLL_NS = 1_000_000_000  # how often to check that a promoted guest still runs here
EVENTS_LOGGED = 20  # with an alarm that indicates a bug
# ns between two runs of the monitors, each of which publishes the status. With the tick, that is four times a second.
MONITOR_NS = 200_000_000
END_RETRY_NS = 2_000_000_000  # between two attempts to record that a replica is gone, after a failed write
# In READY_STATES and during a sync, these frequent events are published only if they change the guest's _condition().
ROUTINE_EVENTS = {
    ev.Tick,
    ev.MessageReceived,
    ev.HeartbeatReceived,
    ev.PartComplete,
    ev.CommitDone,
    ev.EpochDurable,
    ev.OutputMatched,
    ev.MemoryRequested,
}


class GuestDriver:
    """Connects one guest's state machine to the network, the replica, the fence and the metrics."""

    def __init__(
        self,
        record: Ownership,
        host: Host,
        guests: Guests,
        worker: ReplicaWorker,
        metrics: ReplicaMetrics,
        last: StateChange | None = None,
        name: str = "",
    ) -> None:
        """Build the guest's state machine from `record`. `last` is the last state change of an earlier process."""
        timeouts, clock = host.timeouts, host.clock
        self.uuid = uuid = record.uuid
        policy = FailoverPolicy(host.options.engine_restart_timeout, min(timeouts.fence_ns, LATE_FENCE_NS))
        self.machine = SecondaryMachine(policy, record)
        self.trace = EventTrace()
        self._reporter = GuestReporter(uuid, self.machine, name, last, clock)
        self._liveness = PeerLiveness(self.machine, timeouts, clock, partial(guests.neighbours, uuid))
        self._connections = Connections(self.machine, host.server)
        self._host = host
        self._guests = guests
        self._clock = clock
        self._worker = worker
        self._metrics = metrics
        self._jobs = jobs = GuestJobs[GuestEvent](uuid, host.records, EventQueue(host.server, self._on_queued))
        self._fencer = Fencer(uuid, FailoverLog(host.records), host.make_fence, timeouts.fence_ns / 1e9, clock)
        self._monitor = FailoverMonitor(uuid, host, self._fencer, worker, jobs)
        self._receiver = EpochReceiver(self.machine, worker, jobs, self._connections, metrics)
        self._flusher = DiskFlusher(worker.disks, self._jobs.disks)
        self._volume_monitor = VolumeMonitor(worker.disks, self._jobs.disks, clock)
        self.quiescer = VolumeQuiescer(worker.disks, self._jobs.disks, clock)
        self._failover = FailoverDriver(
            host, self.machine, self._liveness, self._fencer, worker, self._volume_monitor, jobs=jobs
        )
        self._switchover = SwitchoverResponder(self.machine, host.server)
        self._colo = SecondaryVmDriver(uuid, host, guests, self.machine, worker, jobs, connections=self._connections)
        self._network_monitor = ClientNetworkMonitor(host.options.run_dir, clock)
        self._fitness = FitnessMonitor(
            storage=self._storage_evidence,
            state_directory=host.state_directory,
            client_network=self._network_monitor.evidence,
        )
        self._handover_ns = 0  # when the last HANDOVER was accepted
        self._stall: Problem | None = None  # of the storage, at the last run of the monitors
        self._monitors_due_ns = 0
        self._content_request: messages.ContentRequest | None = None  # of the session, until it is answered
        self._digests: DigestSender | None = None  # answers the session's last DIGESTS_REQUEST
        self._next_poll_ns: int | None = 0  # of the promoted guest; None: a poll is in progress
        self._next_end_retry_ns = 0
        self._failover_cause = "peer-timeout"  # for the metrics
        self.peer_connected = False  # at the last tick that had a result
        self._ready = False  # to fail over, according to the last status
        self._owner_ready = False  # according to its last heartbeat
        self._in_event = False  # see _run_event()
        self._status_changed = False  # possibly, since the last publication
        self._published = self._condition()
        self._changes: list[StateChange] = []  # since the last publication

    # ------------------------------------------------------------ queries

    @property
    def label(self) -> str:
        return self._reporter.label

    @property
    def name(self) -> str:
        return self._reporter.name

    @property
    def state(self) -> SecondaryState:
        return self.machine.state

    @property
    def failed_over(self) -> bool:
        return self.machine.failed_over

    @property
    def is_idle(self) -> bool:
        return self.machine.is_idle

    @property
    def waits_for_sync(self) -> bool:
        return self._receiver.waits_for_sync

    @property
    def is_obsolete(self) -> bool:
        """Whether the replica is invalidated and the primary has timed out, so that this driver may be closed."""
        age_ns = self._liveness.message_age_ns
        timed_out = age_ns is None or age_ns > self._host.timeouts.peer_ns
        return timed_out and self.state is SecondaryState.INVALIDATED

    @property
    def primary_machine(self) -> str:
        """The boot ID of the primary's machine; empty before the first session."""
        hello = self._connections.hello
        return hello.info.host.machine if hello else ""

    @property
    def ram_pages(self) -> int:
        """The number of pages that the replica takes or will take, until it is freed or retained."""
        hello = self._connections.hello
        if hello is None or self.state in PROMOTED or (self.is_idle and not self._worker.nbytes):
            return 0
        report = self.machine.session.report
        if report and report.problem and report.problem.code == "insufficient-memory":
            return self._worker.nbytes // PAGE_SIZE  # or two guests could refuse each other the room for one
        return hello.info.ram_pages

    @property
    def secondary_vm_guest(self) -> DomainInfo | None:
        """The guest's description, if it has a secondary VM or one is being created."""
        return self._hello.info if self._colo.machine.has_vm else None

    def owns(self, peer: Peer, header: Header) -> bool:
        """Return whether a message belongs to the current session, and this peer opened that session."""
        return self._connections.owns(peer.key, header.session, header.term)

    def liveness_in(self, scope: HostIdentity) -> PeerLiveness | None:
        """Return the tracker of the primary's heartbeats if its guest runs in `scope`, a machine or a process."""
        return self._liveness if self._liveness.is_on(scope) else None

    def may_need_fence(self, since_ns: int) -> bool:
        """Return whether a failover of this guest may yet have to fence the primary's host. That host counts as up only
        if the primary has sent a message after `since_ns`.
        """
        return self.machine.may_need_fence(recent_contact=self._liveness.contact_since(since_ns))

    def replica_facts(self, domain: str) -> ReplicaFacts:
        """Return what `checkpointd check` needs from this replica. `domain` is the checked domain's identity_of()."""
        return ReplicaFacts(
            self._connections.protected_from(domain),
            self._connections.replica_lineage,
            self._worker.disks,
            self._worker.problem() if self.state is SecondaryState.STANDBY else None,
        )

    # ------------------------------------------------------------ the published state

    def _run_event(self, handler: Callable[[*Arguments], None], *arguments: *Arguments) -> None:
        """Handle one event, message or tick, and the results of its inline jobs. Publish the guest's state if that has
        changed. Then report the changes, so that `status` is never older than the log or the history.
        """
        assert not self._in_event, "the driver is not re-entrant"
        self._in_event = True
        try:
            handler(*arguments)
            while result := self._receiver.inline_result():
                self._handle(result)
            self._reporter.record_epochs()
            if (condition := self._condition()) != self._published or self._status_changed:
                self._published = condition
                self._guests.publish(self.uuid)
        finally:
            self._in_event = self._status_changed = False
            changes, self._changes = self._changes, []
            for change in changes:
                self._reporter.log_change(change)
                self._guests.report_change(change)

    def _condition(self) -> tuple[object, ...]:
        """Return a summary of the guest's state. If an event changes it, the status is published at once."""
        machine, session = self.machine, self.machine.session
        vm = self._colo.report, session.output_acked, session.vm_lost
        memory = session.has_memory, session.report
        return machine.state, machine.reason, session.resync_reason, memory, self.peer_connected, vm

    def build_status(self) -> ReplicaStatus:
        """Build the guest's status for publication, and record whether the guest could fail over now."""
        self._ready = False  # if the status cannot be built
        status = self._reporter.status(
            self._connections.hello,
            self._liveness.detector,
            self._clock(),
            not_ready=self._not_ready(self._stall),
            fence_problem=self._monitor.fence_problem,
            secondary_vm=self._colo.status(),
        )
        self._ready = status.state is SecondaryState.STANDBY and not status.not_ready
        return status

    def reduced_status(self, error: Problem) -> ReplicaStatus:
        """Return the status to publish after an internal `error` in build_status()."""
        return self._reporter.reduced_status(error)

    def add_measurements(self, status: ReplicaStatus, age_ns: int) -> ReplicaStatus:
        """Return a copy of `status`, which was published `age_ns` ago, with current ages and statistics."""
        hello, vm = self._connections.hello, status.secondary_vm
        return replace(
            self._reporter.with_progress(status, age_ns, self._liveness.detector),
            secondary_vm=vm and replace(vm, lost_ns=aged(vm.lost_ns, age_ns)),
            unverified=tuple(self._worker.unverified(hello.info)) if hello and status.state in REPLICATING else (),
            fitness=self._fitness.read(),
            peer_fitness=self._liveness.peer_fitness,
            link_down=self._liveness.link_down and status.state in REPLICATING,
            syncs_ahead=self._host.syncs.grant(self.uuid, self._clock()).ahead,
            owner_ready=self._owner_ready,
            replica_bytes=self._worker.nbytes,
            disks=self._worker.disks.status(),
            replica_domid=self._worker.domid,
            host_dir=str(self._host.records.host_dir.absolute()),
        )

    def unpublished_problem(self) -> Problem | None:
        """Return why the guest could not fail over now, from current data instead of the published status."""
        return self._not_ready(self._monitor.storage_stall())

    def _not_ready(self, stall: Problem | None) -> Problem | None:
        problem = self.machine.not_ready(stall, lambda: self._monitor.problem() or self._agent_problem())
        return problem and self._reporter.named(problem)

    def _agent_problem(self) -> Problem | None:
        return self._host.agent.problem(self.uuid) if self.machine.arbiter.needs_agent else None

    # ------------------------------------------------------------ messages from the primary

    def on_hello(
        self, peer: Peer, hello: messages.Hello, record: Ownership, *, guest_here: bool, shortage: Problem | None
    ) -> None:
        self._reporter.name = self._reporter.name or hello.info.name
        if hello.session == self.machine.session.number:
            self._liveness.on_message()
            if self._content_request:  # it or its reply may have been lost
                self._send(self._content_request)
        event = self._connections.on_hello(peer, hello, record, guest_here=guest_here)
        stall = self._worker.disks.stall
        self.handle(replace(event, storage_stall=str(stall) if stall else None, shortage=shortage))

    def on_control(self, peer: Peer, message: messages.Message) -> None:
        """Handle a control message of the current session."""
        self._run_event(self._on_control, peer, message)

    def _on_control(self, peer: Peer, message: messages.Message) -> None:
        session = self._session
        self._liveness.on_message()
        # Replies go to the connection of the last message, which is the supervisor's once the engine is dead. A late
        # message on a replaced connection misdirects them only until the next heartbeat.
        self._connections.peer = peer
        contact = translation.contact_event(message, session, self._clock())
        if isinstance(contact, ev.EngineLostReceived):
            self._receiver.yield_memory()
            self._handle(contact)
            return
        self._handle(contact)
        self._handle(self._receiver.request_space())
        self._handle(self._receiver.retry_blocked())
        self._handle(self._storage_stalled(message))
        self._handle(translation.to_event(message, session))
        match message:
            case messages.Heartbeat():
                self._owner_ready = message.ready
                self._liveness.on_heartbeat(message, f"{self.label} at {self._reporter.address}")
            case messages.Query(epoch, part):
                self._receiver.query(epoch, part)
            case messages.ContentReply(content) if self._content_request and has_live_session(self.machine):
                self._content_request = None
                if self.machine.is_opening:
                    self._jobs.replica.submit(self._open_disks, self._hello, peer.address, content)
            case messages.RegionsRequest():
                self._jobs.disks.submit(self._read_regions, self._hello, message)
            case messages.HolesRequest():
                self._jobs.disks.submit(self._find_holes, self._hello, message)
            case messages.Invalidate(split_brain=split_brain):
                if split_brain and self.state is SecondaryState.INVALIDATED:  # the primary exits, and cannot report it
                    self._report_conflict(session, split_brain)
            case messages.Settings() if has_live_session(self.machine):
                self._on_settings(message)
            case messages.SyncRequest() if has_live_session(self.machine):
                self._send(self._host.syncs.request(self.uuid, message, self._clock()))
            # A disk epoch must not queue behind a job that waits for the last change. The request is repeated.
            case messages.MemoryRequest(attempt, wanted) if not self._worker.is_changing_memory:
                is_new = wanted and attempt > self.machine.session.attempt
                self._handle(ev.MemoryRequested(session, attempt, wanted, self._shortage() if is_new else None))
            case messages.ColoRequest(attempt):
                self._reporter.in_colo_mode = True
                self._handle(self._colo.on_request(attempt, self._hello.interval_ns))
            case messages.SwitchoverRequest() if not self._colo.delays_switchover:  # the primary repeats it
                self._check_replica(at_once=True)
                self._monitor.check_switchover(self._hello.info, memory=self.machine.session.has_memory)

    def _shortage(self) -> Problem | None:
        """Return why this host cannot keep a replica of the guest's memory, or None. Never blocks."""
        session = self.machine.session
        has_checkpoint = session.has_memory and session.replica_epoch is not None
        shortage = self._host.readiness.problem_without_blocking(self._hello.info, admitted=has_checkpoint)
        return shortage or self._monitor.incompatibility

    def _storage_stalled(self, message: messages.Message) -> ev.StorageStalled | None:
        """Return StorageStalled if I/O to the guest's storage hangs, or has delayed an ack for io_stall.CLIENT_WAIT s.
        A delayed ack counts only while the owner's storage responds, because the replica may otherwise be the better
        copy.
        """
        stall, since_ns = self._worker.disks.calls.oldest(), self._receiver.waiting_since_ns
        if stall is None:
            return None
        owner_responds = isinstance(message, messages.Heartbeat) and message.storage_responds
        if owner_responds and since_ns is not None and self.state is SecondaryState.STANDBY:
            waited = min(stall.seconds, (self._clock() - since_ns) / 1e9)
            if io_stall.is_waiting(stall) and (write_ahead := self._worker.disks.write_aheads.oldest()):
                waited = max(waited, write_ahead.seconds)
            if waited >= io_stall.CLIENT_WAIT or (stall.hung and self._receiver.waits_for_sync):
                return ev.StorageStalled(self._session, str(stall), delays_ack=True)
        return ev.StorageStalled(self._session, str(stall), delays_ack=False) if stall.hung else None

    def on_handover(self, peer: Peer, header: Header, handover: messages.Handover) -> bool:
        """Pass a HANDOVER of any session to the state machine, and reply with its outcome. Return False if the caller
        has to reply from the ownership record.
        """
        if not self.machine.handover:
            failpoints.point("secondary.handover")
            self._handover_ns = self._clock()
        self.handle(translation.handover_event(handover, header, in_session=self.owns(peer, header)))
        return self.machine.muted or self._switchover.on_handover(peer, header)

    def on_bulk(self, peer: Peer, frames: BulkFrames) -> None:
        """Handle a bulk message of the current session and term. Raises FrameError."""
        header, payload = frames[0]  # only frames of a part share a message
        if header.kind is Kind.FEED:  # on a separate connection, whose faults do not suspend the session
            if result := self._colo.on_feed(peer, header, payload):
                self.handle(result)
            return
        if header.kind is Kind.DIGESTS_REQUEST:  # on a separate connection too, so that epochs can continue
            self._send_digests(peer)
            return
        self._connections.bulk_peer = peer
        if (aborted := self._receiver.receive(frames)) or self._receiver.has_inline_result:
            self._run_event(self._handle, aborted)

    def on_bad_frame(self, peer: Peer, text: str) -> None:
        """Handle a malformed frame, described by `text`, if `peer` is a connection of the session. The replica is kept,
        and no epoch is accepted until the primary has repeated its HELLO.
        """
        if self.machine.session.number is not None and peer in (self._connections.peer, self._connections.bulk_peer):
            self.handle(ev.ProtocolFault(self._session, text))

    def _on_settings(self, settings: messages.Settings) -> None:
        old, network = self._hello, settings.network
        self._connections.hello = replace(
            old, interval_ns=settings.interval_ns, colo=settings.colo, disks_only=settings.disks_only, network=network
        )
        if network != old.network:
            self._network_monitor.follow(self._host.hypervisor.attachments(old.info), network)
        if (settings.colo, settings.disks_only) != (old.colo, old.disks_only):
            self._status_changed = True
            # On this thread, it follows the job that stores the mode of the HELLO.
            self._jobs.replica.submit(store_mode, self._host.records, self._hello)
        if not settings.colo and self._colo.machine.attempt is not None:
            self._reporter.in_colo_mode = False
            self._handle(self._colo.on_request(None, settings.interval_ns))

    def _send_digests(self, peer: Peer) -> None:
        self._cancel_digests()
        self._digests = DigestSender(self._hello, self._worker, self._jobs.replica, self._host.server, peer)

    def _cancel_digests(self) -> None:
        if self._digests:
            self._digests.cancel()
            self._digests = None

    @property
    def _hello(self) -> messages.Hello:
        assert self._connections.hello is not None, "a session has started"
        return self._connections.hello

    @property
    def _session(self) -> int:
        assert self.machine.session.number is not None, "a session has started"
        return self.machine.session.number

    def _send(self, message: messages.FromSecondary) -> None:
        self._connections.send(message)

    # ------------------------------------------------------------ timers

    def tick(self, now_ns: int) -> None:
        """Run the guest's timers: the failure detector, the disk syncs, the monitors and the state machine's tick."""
        self._run_event(self._tick, now_ns)

    def _tick(self, now_ns: int) -> None:
        unreachable_ns = self._tick_liveness(now_ns)
        self._receiver.tick(now_ns)
        self._handle(self._colo.tick())
        journal_full = self._receiver.waits_for_sync
        if not self.quiescer.holds(journal_full=journal_full):
            self._flusher.tick(now_ns, awaited=journal_full)
        if self._digests:
            self._digests.tick()
        if now_ns >= self._monitors_due_ns:
            self._run_monitors(now_ns)
        if unreachable_ns is None:
            return
        waiting = self.state in (SecondaryState.ENGINE_LOST, SecondaryState.PEER_LOST)
        self._handle(ev.Tick(now_ns, unreachable_ns, self._liveness.neighbours_ns() if waiting else None))

    def _run_monitors(self, now_ns: int) -> None:
        """Start the periodic checks that are due. Also republish the status, parts of which change without an event."""
        self._monitors_due_ns, self._status_changed = now_ns + MONITOR_NS, True
        self._volume_monitor.tick(now_ns)
        stall = self._worker.disks.stall
        self._metrics.storage_stalled(stall.seconds if stall else 0)
        self._stall = self._monitor.storage_stall() if stall else None
        self._tick_fitness()
        if self.state in REPLICATING and not self.machine.awaits_flag:  # the check rewrites the record
            self._monitor.check_if_due(self._hello.info, now_ns)
        self._check_replica()
        if self.is_idle and self._worker.is_end_pending and now_ns >= self._next_end_retry_ns:
            self._next_end_retry_ns = now_ns + END_RETRY_NS
            self._jobs.replica.submit(self._worker.retry_end)
        if self.state in PROMOTED and self._next_poll_ns is not None and now_ns >= self._next_poll_ns:
            self._next_poll_ns = None
            self._jobs.fencer.submit(self._poll_guest)

    def _check_replica(self, *, at_once: bool = False) -> None:
        if not (self.is_idle or self.machine.is_past_claim):
            self._monitor.check_replica(at_once=at_once)

    def _poll_guest(self) -> PollDone:
        running = self._host.domains.runs_promoted(self.uuid)
        return PollDone(
            running=running, crashed=running is False and self._host.domains.has_crashed(self._host.records, self.uuid)
        )

    def _tick_liveness(self, now_ns: int) -> int | None:
        """Return how long the primary has been unreachable, 0 if it is reachable, or None if that is unknown."""
        detector = self._liveness.detector
        if detector is None:
            return 0
        if (unreachable_ns := detector.tick(now_ns)) is None:
            return None
        if (stuck_ns := detector.stuck_for(now_ns)) and self.state is not SecondaryState.ENGINE_LOST:
            self._raise_alarm(primary_stuck(stuck_ns))
        self.peer_connected = not unreachable_ns
        if unreachable_ns:
            self._receiver.yield_memory()
        return unreachable_ns

    def _storage_evidence(self) -> Evidence:
        hello = self._connections.hello
        return OK if hello and not hello.info.disks else self._volume_monitor.evidence()

    def _on_unfit(self, problem: Problem) -> None:
        if problem != self._worker.disks.problem:  # the job that finds such a problem reports it
            self._raise_alarm(problem)

    def _tick_fitness(self) -> None:
        own, peer = self._fitness.read(), self._liveness.peer_fitness
        if (own, peer) != (self.machine.fitness, self.machine.peer_fitness):
            self._fitness.report(own, self.label, self._on_unfit)
            self._handle(ev.FitnessChanged(own, peer))

    # ------------------------------------------------------------ events and instructions

    def _on_queued(self, event: GuestEvent | Exception) -> None:
        with self._guests.isolating(self.uuid):
            if isinstance(event, Exception):
                raise event
            self.handle(event)

    def handle(self, event: GuestEvent) -> None:
        """Handle an event, and publish the result."""
        self._run_event(self._handle, event)

    def _handle(self, event: GuestEvent | None) -> None:
        while event is not None:
            event = self._dispatch(event)

    def _dispatch(self, event: GuestEvent) -> GuestEvent | None:
        """Pass an event to the component that handles it. Return the event that follows from it at once, if any."""
        result: GuestEvent | None = None
        match event:
            case AdmissionDone():
                result = self._receiver.on_admission_done(event)
            case PartCommitted():
                result = self._receiver.on_committed(event)
            case _ if isinstance(event, ev.SecondaryEvent):
                self._run_machine(event)
                result = self._colo.follow()
            case WrittenAhead():
                result = self._receiver.on_written_ahead(event)
            case OverlayLogged():
                result = self._colo.on_overlay_logged(event)
            case PartRejected(problem):
                self._raise_new_alarm(problem)
            case VmReadable():
                result = self._colo.on_readable()
            case TurnDue():
                result = self._colo.on_turn_due()
            case VmCreated(instance):
                result = self._colo.on_created(instance)
            case DisksSynced():
                self._on_disks_synced(event)
            case VolumesVerified():
                self._volume_monitor.on_verified(event)
                result = ev.ReplicaDamaged(event.problem) if event.problem else None
            case Quiesced():
                self.quiescer.on_quiesced(event)
            case DigestsComputed(sender, digests):
                sender.on_computed(digests)
            case ReplyReady():
                self._on_reply_ready(event)
            case SwitchoverChecked(problem):
                self._tick_fitness()
                result = ev.SwitchoverRequested(problem or self._agent_problem(), self._worker.disks.apply_lag.problem)
            case FenceChecked() | HostChecked():
                self._on_checked(event)
            case ReplicaChecked(damage):
                self._monitor.on_replica_checked()
                result = ev.MemoryDamaged(damage) if damage else None
            case WritePrepared():
                if event.vm_ended:
                    self._run_machine(event.vm_ended)
                result = self._failover.on_write_prepared(event)
            case ConflictStored(refusal):
                self._connections.refuse(refusal.session, refusal.code, refusal.text)
            case PollDone(running=running, crashed=crashed):
                self._next_poll_ns = self._clock() + GUEST_POLL_NS
                result = None if running is None else ev.GuestPolled(running, self._clock(), crashed)
            case JobsDone(closed, remaining):
                self._await_jobs(closed, remaining)
            case _:
                result = self._colo.handle(event)
        return result

    def _run_machine(self, event: ev.SecondaryEvent) -> None:
        machine = self.machine
        before, reason = machine.state, machine.reason
        if type(event) not in ROUTINE_EVENTS:
            event = self._prepare(event)
            self._status_changed, self._monitors_due_ns = True, 0
        self._status_changed |= before not in READY_STATES and before is not SecondaryState.SYNCING
        instructions = machine.handle(event)
        self.trace.record(event, instructions, machine.state, routine=type(event) is ev.HeartbeatReceived)
        for instruction in instructions:
            self._execute(instruction)
        # The reasons of `peer-lost` are the steps of the arbiter, which belong in the history too.
        if machine.state is not before or (
            before is SecondaryState.PEER_LOST and _code_of(machine.reason) != _code_of(reason)
        ):
            self._on_state_change(before, machine.state)

    def _prepare(self, event: ev.SecondaryEvent) -> ev.SecondaryEvent:
        """Return `event` for the state machine. ProbeDone gets the age of the last message from another engine on the
        primary's host. As side effects, FenceDone is counted and schedules a check of the fence, and a StartFailed that
        has lost the replica discards the received parts.
        """
        match event:
            case ev.ProbeDone():
                return replace(event, neighbour_age=self._liveness.neighbour_age())
            case ev.FenceDone():
                self._metrics.fence_attempt(event.result.fenced)
                self._monitor.check_soon()
            case ev.StartFailed() if event.memory_lost:
                self._receiver.reset()
        return event

    def _on_state_change(self, before: SecondaryState, after: SecondaryState) -> None:
        detector, now_ns = self._liveness.detector, self._clock()
        idle_ns = now_ns - detector.last_message_ns if detector else None
        started = before is SecondaryState.PROMOTING and after is SecondaryState.ACTIVE
        duration_ns = now_ns - self._handover_ns if self.machine.handover else idle_ns
        self._status_changed, self._monitors_due_ns = True, 0
        self._switchover.report()
        change = self._reporter.on_change(before, None if idle_ns is None else time.time() - idle_ns / 1e9)
        self._changes.append(replace(change, duration_ns=duration_ns) if started else change)
        if after is SecondaryState.ENGINE_LOST:
            self._failover_cause = "engine-lost"
        elif after is SecondaryState.STANDBY:
            self._failover_cause = "peer-timeout"
            if before is not SecondaryState.PEER_LOST:
                self._monitor.check_soon()
                self._check_replica(at_once=True)
        elif started:
            if self.machine.handover:
                self._metrics.switchover(now_ns - self._handover_ns)
            else:
                self._metrics.failover(self._failover_cause, duration_ns)
            self._receiver.reset()  # discards a partial epoch that arrived during the failover

    def _execute(self, step: ev.Instruction) -> None:
        match step:  # the frequent ones first
            case ev.SendAck(epoch, part, final):
                failpoints.point("secondary.before-ack")
                ack = messages.Ack(epoch, part, final, disks_only=step.disks_only)
                self._receiver.acked(ack)
                self._connections.send_ack(ack)
                if final:
                    self._reporter.acked_ns = self._clock()
                failpoints.point("secondary.after-ack")
            case ev.Commit(epoch, write_ahead):
                self._receiver.commit(epoch, write_ahead=write_ahead)
            case ev.SendHeartbeatAck():
                self._send_heartbeat_ack(step)
            case ev.SendOutputAck():
                self._colo.send_output_ack(step)
            case ev.BeginSession():
                self._start_session(step)
            case ev.SendHelloAck():
                self._send_hello_ack(step)
            case ev.SendRefused(session, RefusalCode.SPLIT_BRAIN, text):
                self._report_conflict(session, Problem(step.code, text))
                self._jobs.record.put_when_done(ConflictStored(step))
            case ev.SendRefused(session, code, text):
                self._connections.refuse(session, code, str(self._reporter.named(Problem(code, text))))
            case _ if isinstance(step, ev.PlainReply):
                self._connections.reply(step)
            case ev.OpenMemory(attempt):
                self._cancel_digests()
                displaced = self._host.readiness.displaced_by(self._hello.info)
                self._jobs.replica.submit(self._worker.open_memory, attempt, displaced, self._jobs.events.put)
            case ev.FreeMemory():
                self._cancel_digests()
                self._jobs.replica.submit(self._worker.free_memory, self._jobs.events.put)
            case ev.InvalidateEpoch():
                self._receiver.invalidate_epoch()
            case ev.DropReplica(retain, ended):
                self._receiver.drop(retain=retain, ended=ended)
            case ev.FlushDisks(session):
                self._receiver.flush_disks(session)
            case ev.SuspendSession():
                self._receiver.suspend()
            case ev.StartGuest():
                self._log_start(step)
                self._failover.execute(step)
            case ev.Alarm(problem, with_trace):
                self._raise_alarm(problem)
                if with_trace:
                    events = "\n".join(self.trace.lines(routine=False)[-EVENTS_LOGGED:])
                    log.error(
                        "%s: Include these last events in the bug report, with the output of `checkpointd "
                        "diagnose`:\n%s",
                        self.label,
                        events,
                    )
            case ev.LogExitDelay(problem, urgent):
                log.log(logging.ERROR if urgent else logging.INFO, "%s: %s", self.label, self._reporter.named(problem))
            case _:
                self._failover.execute(step)

    def _start_session(self, step: ev.BeginSession) -> None:
        peer, hello = self._connections.start_session(step)
        self._reporter.name, self._reporter.address = hello.info.name, peer.address
        self._reporter.in_colo_mode = False
        self._cancel_digests()
        self._receiver.start_session(hello)
        self._network_monitor.follow(self._host.hypervisor.attachments(hello.info), hello.network)
        self._liveness.start_session(hello.info.host)
        self._content_request = None
        self._failover.execute(ev.ClearFailoverRecord())  # the guest runs, so an interrupted failover is obsolete
        self._receiver.has_pages |= self._host.retentions.has(self.uuid)
        if not step.postponed:
            self._jobs.replica.submit(self._open_session, hello, peer.address, has_image=self._receiver.has_pages)
        self._monitor.start_session(hello.info, peer.address, needs_fence=self.machine.arbiter.needs_fence)

    def _send_hello_ack(self, step: ev.SendHelloAck) -> None:
        hello = self._connections.accept(step.session)
        self._send(
            messages.HelloAck(
                step.session,
                term=hello.term,
                last_epoch=step.last_epoch,
                replica_epoch=step.replica_epoch,
                has_image=self._receiver.has_pages,
                epoch_limit_bytes=self._host.buffer.parts.spare,
                secondary=self._host.identity,
                disks=self._worker.disks.synced_disks,
                peer_timeout_ns=self._host.timeouts.peer_ns,
                mirrors=hello.mirrors,
                has_memory=self.machine.session.has_memory,
            )
        )

    def _send_heartbeat_ack(self, step: ev.SendHeartbeatAck) -> None:
        disks = self._worker.disks
        ack = messages.HeartbeatAck(
            step.count,
            step.sent_ns,
            self.machine.committed,
            synced_epoch=disks.synced_epoch,
            stalled=disks.stall is not None,
            capacities=disks.capacities,
            ready=self._ready,
            fitness=self._fitness.read(),
            commit_ns=self._receiver.commit_ns,
            dropped_epoch=self.machine.session.dropped_epoch,
            storage_responds=self._volume_monitor.responds(),
            write_window=disks.apply_lag.write_window,
        )
        self._send(ack)

    def _log_start(self, step: ev.StartGuest) -> None:
        level = logging.DEBUG if self._reporter.retrying else logging.INFO
        action = "Promoting the secondary VM, which has run" if step.secondary_vm else "Starting the guest"
        action = action if step.has_memory else "Booting the guest with its disks"
        log.log(level, "%s: %s from epoch %d.", self.label, action, step.epoch)

    def _raise_alarm(self, problem: Problem) -> None:
        self._status_changed = True
        self._reporter.alarm = problem = self._reporter.named(problem)
        self._metrics.alarm()
        log.error("%s: %s", self.label, problem)

    def _raise_new_alarm(self, problem: Problem) -> None:
        if self._reporter.named(problem) != self._reporter.alarm:
            self._raise_alarm(problem)

    def _report_conflict(self, session: int, conflict: Problem) -> None:
        self._raise_new_alarm(conflict)
        before = self._connections.record if session == self.machine.session.number else None
        self._jobs.record.submit(store_conflict, self._host.records, self.uuid, self.name, conflict, before)

    # ------------------------------------------------------------ jobs, on the guest's threads

    def _open_session(self, hello: messages.Hello, address: str, *, has_image: bool) -> GuestEvent:
        return _opened(hello.session, self._worker.start_session(hello, address, has_image=has_image))

    def _open_disks(self, hello: messages.Hello, address: str, content: Mapping[str, ContentReport]) -> GuestEvent:
        return _opened(hello.session, self._worker.open_disks(hello, address, content))

    def _read_regions(self, hello: messages.Hello, request: messages.RegionsRequest) -> ReplyReady:
        digests = self._worker.disks.digests(DigestKey(hello.digest_seed), request.disk, request.first, request.count)
        return ReplyReady(hello.session, messages.RegionsReply(request.number, *digests))

    def _find_holes(self, hello: messages.Hello, request: messages.HolesRequest) -> ReplyReady:
        holes = self._worker.disks.holes(request.disk, request.first)
        return ReplyReady(hello.session, messages.HolesReply(request.number, holes))

    # ------------------------------------------------------------ results of jobs

    def _on_reply_ready(self, event: ReplyReady) -> None:
        if event.session == self.machine.session.number:
            if isinstance(event.message, messages.ContentRequest):
                self._content_request = event.message
            self._send(event.message)

    def _on_disks_synced(self, event: DisksSynced) -> None:
        if problem := self._flusher.on_synced(event):
            self._raise_alarm(problem)
        if event.ok:
            self._receiver.on_disks_synced()

    def _on_checked(self, event: FenceChecked | HostChecked) -> None:
        self._status_changed, self._monitors_due_ns = True, 0
        match event:
            case FenceChecked() if problem := self._monitor.on_fence_checked(event):
                self._raise_alarm(problem)
            case HostChecked() if self._monitor.on_host_checked(event):
                if problem := self._monitor.host_problem:
                    self._raise_alarm(problem)
                else:
                    self._guests.publish(self.uuid)
                    log.info("%s: This host has what the guest needs to run here.", self.label)
        # QEMU's version is known only from this check, so an attempt may have begun. A boot is the better failover.
        if (problem := self._monitor.incompatibility) and self._connections.hello:
            report = messages.MemoryReport(self.machine.session.attempt, problem=problem)
            self._handle(ev.MemoryOpened(self._hello.session, report))

    # ------------------------------------------------------------ commands

    def await_jobs(self) -> Future[bool]:
        """Return a future that completes after the guest's queued jobs, with whether the volumes are then closed."""
        closed = Future[bool]()
        # In this order, because the result of each thread's job may lead to a job of the next.
        self._await_jobs(closed, (self._jobs.replica, self._jobs.fencer, self._jobs.record))
        return closed

    def _await_jobs(self, closed: Future[bool], threads: Sequence[JobQueue[JobsDone]]) -> None:
        if threads:
            threads[0].put_when_done(JobsDone(closed, threads[1:]))
        else:
            closed.set_result(not self._worker.disks.are_open)

    def attach_snapshot(self, snapshot: ReplicaSnapshot) -> None:
        self._jobs.replica.submit(self._worker.attach_snapshot, snapshot)

    def scan_disks(self, record: Ownership) -> None:
        """Read the state in which an earlier process left the guest's volumes, for status."""
        self._jobs.replica.submit(self._worker.disks.load_stored_state, record.name, record.replicas)

    def may_exit(self, *, may_request: bool) -> bool:
        """Send ExitRequested to the state machine, and return whether this guest allows the daemon to exit.
        `may_request`: the machine may ask the primary to invalidate the replica, so that the daemon can exit.
        """
        self.handle(ev.ExitRequested(self._clock(), may_request))
        return self.machine.may_exit(timed_out=self.is_obsolete)

    def on_hello_during_exit(self) -> None:
        self.handle(ev.HelloDuringExit())

    def close(self) -> None:
        """Free everything and join the threads. Call it on the server thread, or after that has ended."""
        try:
            self._jobs.fencer.close(self._fencer.close)
        finally:
            self._jobs.replica.close(self._worker.close)
            self._colo.close()
            self._jobs.disks.close()
            self._monitor.close()
            self._network_monitor.close()
        self._receiver.reset()

    # ------------------------------------------------------------ after an internal error (quarantine.py)

    @property
    def worker(self) -> ReplicaWorker:
        return self._worker

    @property
    def session(self) -> tuple[Peer, messages.Hello] | None:
        """The connection and the HELLO of the last session."""
        return self._connections.session

    def disconnect(self) -> None:
        """Disconnect this driver from the event queue, so that the results of all its jobs are dropped."""
        self._jobs.events.disconnect()

    def on_heartbeat_in_quarantine(self) -> None:
        """Record a heartbeat for a quarantined guest, and cancel a fence in progress, as any message would."""
        self._failover.execute(ev.CancelFence())
        self._liveness.on_message()

    def stop(self) -> int | None:
        """Complete the guest's jobs and join its threads, but leave the replica open for another driver. Return the
        epoch that the replica is known to hold intact, if any. Call disconnect() first. Blocks. Errors are logged.
        """
        for step in (
            self._receiver.commit_acked,
            self._colo.interrupt,
            partial(self._jobs.fencer.close, self._fencer.close),
            self._jobs.record.wait,
            self._jobs.replica.close,
            self._colo.close,
            self._jobs.disks.close,
            self._worker.disks.sync,  # no tick does until the next driver runs
            self._monitor.close,
            self._network_monitor.close,
            self._receiver.reset,
            self._worker.buffer.release_all,
        ):
            try:
                step()
            except Exception:
                log.exception("%s: A further internal error has occurred. Include it in the bug report.", self.uuid)
        return self._worker.intact_epoch

    def inherit(self, failed: GuestDriver, record: Ownership, cause: Problem) -> None:
        """Take over the session and the replica of the stopped driver `failed`. Both drivers must share one worker."""
        assert failed.session is not None, "a replica belongs to a session"
        self._connections.peer, self._connections.hello = peer, hello = failed.session
        self._reporter.address, self._reporter.acked_ns = peer.address, failed._reporter.acked_ns
        self._liveness.start_session(hello.info.host)
        # A new detector would count as a heartbeat, and prevent the fence for the host's other guests.
        self._liveness.detector = failed._liveness.detector
        self._receiver.has_pages, self._handover_ns = True, failed._handover_ns
        self._network_monitor.follow(self._host.hypervisor.attachments(hello.info), hello.network)
        self.machine.inherit(failed.machine, record, cause)

    def report_restart(self, cause: Problem) -> None:
        """Report the end of the quarantine that `cause` had begun."""
        self._reporter.alarm = cause
        self._run_event(self._on_state_change, SecondaryState.QUARANTINED, self.state)


def _code_of(problem: Problem | None) -> str | None:
    return problem.code if problem else None


def _opened(session: int, result: ev.SecondaryEvent | messages.ContentRequest | None) -> GuestEvent:
    """Return the event for the `result` of opening a session's disks and replica. None means success, and a
    ContentRequest that the primary must first be asked for checksums of its volumes.
    """
    if isinstance(result, messages.ContentRequest):
        return ReplyReady(session, result)
    return result or ev.SessionOpened(session)
