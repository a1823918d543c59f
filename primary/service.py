"""The driver of the state machine (primary/machine): runs one engine's threads and sockets, and executes instructions.

The epoch loop runs in the thread that calls run(). The control link and the packet feed of COLO each have
a thread. All input reaches the loop through one queue, so the state machine processes one event at a time.
The status and the metrics come from the StatusSnapshot that the loop publishes between events (status.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, assert_never

from checkpointd.daemon.client_network import ClientNetworkMonitor, uplinked_bridges
from checkpointd.daemon.config import CHECKPOINT_BUFFERS, PrimaryOptions
from checkpointd.daemon.crash_report import CrashReport, EventTrace
from checkpointd.daemon.fitness_monitor import FitnessMonitor
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.devices.net.uplink import Attachment
from checkpointd.ha.handovers import HandoverFile, StoredHandover
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.position import PositionWriter, load_position, store_position
from checkpointd.ha.schema import Host
from checkpointd.ha.state_probe import state_directory_probe
from checkpointd.ha.store import EpochAllocator
from checkpointd.hypervisor.base import Domain
from checkpointd.hypervisor.capacity import total_memory
from checkpointd.primary.backoff_file import BackoffFile
from checkpointd.primary.buffer_driver import BufferDriver
from checkpointd.primary.checkpointer import Checkpointer
from checkpointd.primary.colo_driver import ColoDriver, ColoEvent
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.disk.checksums import LocalChecksums, RegionComparer
from checkpointd.primary.disk.content import ContentResponder
from checkpointd.primary.disk.monitor import StorageMonitor, VolumePathMonitor
from checkpointd.primary.fencer import SecondaryFencer
from checkpointd.primary.learner_sender import EngineLearner
from checkpointd.primary.machine import PrimaryMachine, PrimaryState, problems, translation
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.exit_status import ExitStatus, FailedYield
from checkpointd.primary.machine.policy import PrimaryPolicy, primary_policy
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.machine.sizing import Sizing, budget_of
from checkpointd.primary.machine.states import REPLICATING, UP_TO_DATE
from checkpointd.primary.memory.capture import MemoryCapture, arena_pages_within, part_bytes
from checkpointd.primary.peer import SecondaryLinks, SecondaryPeer, SessionMessage
from checkpointd.primary.record import EngineRecord
from checkpointd.primary.reload import Configuration, check_heartbeat, with_reloadable
from checkpointd.primary.scheduler_driver import SchedulerDriver
from checkpointd.primary.send import ReplicaDigests, Sender
from checkpointd.primary.send.compressor import Compressor
from checkpointd.primary.stats import PrimaryStats
from checkpointd.primary.status import EngineObserver, EngineReporter
from checkpointd.primary.sync_driver import SyncDriver
from checkpointd.primary.watchdog import Watchdog
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.errors import CheckpointdError, NativeError, OwnershipError, StateError, UnsupportedGuestError
from checkpointd.util.event_queue import EventQueue
from checkpointd.util.fitness import OK, Condition
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id
from checkpointd.util.threads import JobThread
from checkpointd.wire import messages
from checkpointd.wire.control_client import ControlLink

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.devices.block.open_volume import OpenVolume


log = logging.getLogger(__name__)

_PHASES = {state: number for number, state in enumerate(PrimaryState)}  # the encoding of states in heartbeats
# s; a pause that exceeds --suspend-timeout by this much is stuck. Pauses take milliseconds, and a call that hangs keeps
# the guest suspended.
PAUSE_LIMIT = 15.0
TICK_NS = 250_000_000  # the longest time between two ticks; a quarter of the default peer timeout
TICK_REQUEUES_MAX = 3  # in a row; otherwise no timeout would expire while all events take long
# The rate at which redundant links are probed. A failed one is replaced within four probes, so before either host
# times out.
HEARTBEATS_PER_PROBE = 2
PROBES_MIN = 10  # per --peer-timeout
FLUSH_TIMEOUT = 0.5  # s that an exit waits for the secondary's flush; that and a heartbeat take a third of it
STATS_INTERVAL = 0.5  # s; between two readings of the output buffer, each of which costs a call to the guest's host
READINGS_MIN = 10  # per --max-output-delay, because a packet's age is overestimated by up to the time between two
# Between two checks for ballooned-out memory. The guest may reclaim it immediately, and its balloon driver backs off
# for a second if that fails.
MAINTENANCE_INTERVAL_NS = 50_000_000
PUBLISH_INTERVAL_NS = 200_000_000  # between two snapshots while nothing changes; well below OVERDUE_NS

# The events and instructions of an ordinary epoch. Unless the state changes, they change only counters in the status.
_ROUTINE = frozenset({
    e.Tick, e.Checkpoint, e.Staged, e.CaptureDiskEpoch, e.DiskEpochStaged, e.SendPart, e.Sent, e.Acked, e.ReleaseOutput,
    e.ClearDirty, e.SendMemoryRequest, e.MemoryReported,
})  # fmt: skip

# An entry of the loop's queue. None: a tick is due.
_Input = e.PrimaryEvent | ReplicaDigests | LocalChecksums | SessionMessage | Configuration | BaseException | None


def _probe_seconds(options: PrimaryOptions) -> float:
    return min(HEARTBEATS_PER_PROBE * options.heartbeat, options.peer_timeout / PROBES_MIN) / 1e9


def stats_interval(options: PrimaryOptions) -> float:
    """Return the seconds between two readings of the output buffer's statistics."""
    if not options.max_output_delay:
        return STATS_INTERVAL
    return min(STATS_INTERVAL, options.max_output_delay / READINGS_MIN / 1e9)


def _settings(options: PrimaryOptions, policy: PrimaryPolicy, network: messages.ClientNetwork) -> messages.Settings:
    network = replace(network, probe_address=options.probe_address)
    return messages.Settings(policy.interval.ns, options.mode == "colo", network, options.mode == "disks")


class PrimaryService:
    """Protects one attached domain until run() returns."""

    def __init__(
        self,
        configuration: Configuration,
        domain: Domain,
        *,
        volumes: Mapping[str, OpenVolume],
        attachments: tuple[Attachment, ...],
        record: EngineRecord,
        stored: Ownership,
        epochs: EpochAllocator,
        links: SecondaryLinks,
        observer: EngineObserver,
        metrics: PrimaryMetrics,
        clock: Clock,
        replicated: bool,
        unprotected: Problem | None = None,
        failed_yield: FailedYield | None = None,
    ) -> None:
        """Create all parts of the engine. `stored`: the content of `record`, once it names this domain and secondary.

        `replicated`: an earlier engine may have left a replica. `unprotected`: why the guest is known to have none.
        `failed_yield`: the previous engine's last failed switchover or yield, whose backoff continues.
        """
        self._clock = clock
        self._options = options = configuration.options
        self._accepted = options  # by the last reconfigure(); the loop may not have applied them yet
        self._domain = domain
        self._record = record
        self._observer = observer
        self._stored = stored
        self._handover_file = HandoverFile(record.store, options.run_dir, stored.uuid)
        self._switchover_requested = False  # SwitchoverRequested is queued
        self._metrics = metrics
        self._events: EventQueue[_Input] = EventQueue()
        info, disks = domain.info, domain.disks
        self._attachments = attachments
        self._network_monitor = ClientNetworkMonitor(options.run_dir, clock)
        self._state_probe = state_directory_probe(record.store, options.run_dir, {}, clock, full=Condition.UNKNOWN)
        self._storage = StorageMonitor(disks, volumes, clock) if disks else None
        self._fitness = FitnessMonitor(
            storage=self._storage.evidence if self._storage else lambda: OK,
            state_directory=self._state_probe.evidence,
            client_network=self._network_monitor.evidence,
            device_model=domain.device_model_evidence,
        )
        self._control = ControlLink(
            links.context,
            links.endpoint,
            links.keys,
            heartbeat_s=options.heartbeat / 1e9,
            deliver=self._deliver,
            on_error=lambda error: metrics.alarm(),  # the link logs the error and continues
            on_fatal=self._events.put,
            on_rtt=metrics.heartbeat_rtt,
            probe_s=_probe_seconds(options),
            fitness=self._fitness.read,
            storage_responds=self._storage.responds if self._storage else lambda: True,
            awaits_storage=lambda: self._machine.awaits_storage,
            clock=clock,
        )
        self._comparer: RegionComparer | None = None
        self._paths: VolumePathMonitor | None = None
        self._content: ContentResponder | None = None
        self._position: PositionWriter | None = None
        disk_capture = None
        if disks:
            if not replicated:
                disks.write_log.clear_failed()
            thread = JobQueue(JobThread("disk-reader"), self._events)  # also writes the change logs
            self._paths = VolumePathMonitor(volumes, thread.submit, metrics.alarm)
            self._comparer = RegionComparer(disks, self._control.send, thread, clock)
            disk_capture = DiskCapture(disks, CHECKPOINT_BUFFERS, self._comparer, thread.submit, clock)
            if stored.standby_may_boot:
                store = partial(store_position, record.store.host_dir, stored.uuid)
                position = load_position(record.store.host_dir, stored)
                self._position = PositionWriter(stored.term, store, thread.submit, position)
                if not domain.output.stats().buffering:
                    self._position.unbuffered(epochs.first)
            self._content = ContentResponder(record.store, domain, volumes, disk_capture, thread, self._control)
        self._disk_capture = disk_capture
        self._sizing = sizing = Sizing(budget_of(options.buffer_memory, total_memory()), info.nr_pfns)
        handover = self._handover_file.pending(stored)
        self._machine = PrimaryMachine(
            primary_policy(options, domain, sizing.sizes),
            record.arbiter,
            epochs.first,
            clock(),
            buffering=domain.output.stats().buffering,
            replicated=replicated,
            ungated=stored.ungated_domain == stored.domain != "",
            unprotected=unprotected,
            term=stored.term,
            handed_over=e.SendHandover(handover.epoch, handover.fault) if handover else None,
            last_yield=stored.yield_since_boot(boot_id()),
            failed_yield=failed_yield,
        )
        metrics.max_output_delay(options.max_output_delay)
        disk_bytes = sum(info.disks.values()) if disks else 0
        self._stats = PrimaryStats(metrics, info.ram_pages, disk_bytes, clock)
        self._ring_bytes = disks.write_log.ring_bytes if disks else 0
        largest_part = part_bytes(sizing.least.arena, self._ring_bytes)
        network = messages.ClientNetwork(None, uplinked_bridges(attachments), options.secondary.addresses)
        settings = _settings(options, self._machine.policy, network)
        lossless = self._machine.policy.lossless_failover
        backoffs = BackoffFile(options.run_dir, info, links.endpoint.host, clock)
        self._peer = SecondaryPeer(domain, stored, links, largest_part, settings, lossless=lossless, backoffs=backoffs)
        self._memory = MemoryCapture(
            domain.table,
            info.nr_pfns,
            self._peer.session.key,
            arenas=CHECKPOINT_BUFFERS,
            arena_pages=sizing.sizes.arena,
            mapping_budget=domain.mapping_limit(options.mapping_budget),
            audit_pages=options.audit_pages,
            suspend_timeout_ns=options.suspend_timeout,
            cache_pages=sizing.sizes.cache,
            most=sizing.most,
            unlogged=domain.unlogged,
            prefault=options.mode != "disks",
            clock=clock,
        )
        self._buffers = BufferDriver(self._machine, self._run_machine, self._memory, sizing, options.run_dir, clock)
        self._checkpointer = Checkpointer(domain, self._memory, disk_capture, self._stats, metrics, epochs, clock=clock)
        self._fencer = SecondaryFencer(options, info, self._peer, self._control, self._events.put, clock)
        compressor = Compressor(options.compression, clock)
        # The digests have their own connection, because disk epochs continue while they arrive.
        self._sender, self._digest_fetcher = (
            Sender(bulk, self._events, compressor, lambda: self._control.round_trip_ns, metrics, clock)
            for bulk in (links.bulk(self._control, clock), links.bulk(self._control, clock))
        )
        self._scheduling = SchedulerDriver(
            self._machine, self._run_machine, domain, options.run_dir, self._events, clock
        )
        self._colo = ColoDriver(
            self._machine, domain.output, self._control, self._peer, metrics, links=links, loop=self, clock=clock
        )
        self._sync = SyncDriver(
            self._machine, self._checkpointer.sync, info.uuid, options.run_dir, self._control.send, clock
        )
        self._learner = EngineLearner(
            record.store, stored, domain, volumes, links.keys, lambda: self._options, clock=clock
        )
        self._progress = 0  # counts loop iterations and instructions, for heartbeats and the watchdog
        self._exit_status: ExitStatus | None = None  # ends the loop
        self._ticked_ns = clock()
        self._tick_queued_ns: int | None = None  # see _next_event()
        self._tick_requeues = 0
        self._stats_read_ns = self._maintained_ns = 0
        self._has_changed = True  # this iteration of the loop has to publish a snapshot
        self._trace = EventTrace()
        self._reporter = EngineReporter(
            self._machine,
            configuration,
            domain=self._domain,
            stored=self._stored,
            stats=self._stats,
            peer=self._peer,
            control=self._control,
            sender=self._sender,
            fitness=self._fitness,
            fencer=self._fencer,
            paths=self._paths,
            sync=self._sync,
            buffers=self._buffers,
            colo=self._colo,
            observer=self._observer,
            metrics=self._metrics,
            clock=self._clock,
        )
        metrics.follow_snapshot(self._reporter.read)

    # ------------------------------------------------------------ from other threads

    def stop(self) -> None:
        """Stop protection cleanly. run() returns once the replica is invalidated, or that request has timed out."""
        self._events.put(e.StopRequested())

    def abort(self, cause: Problem) -> None:
        """Stop protection because of `cause`, with an alarm and an error exit code. The replica ends as in stop()."""
        self._events.put(e.Unprotectable(cause))

    def detach(self) -> None:
        """Make run() return at once, without a message to the secondary, because the cluster ends this engine's term.

        Blocked output stays blocked. Raises OwnershipError if the guest's arbiter does not allow this.
        """
        self._record.arbiter.check_detach(self._domain.info.name)
        self._events.put(e.DetachRequested())

    def resize(self) -> None:
        """Stop protection cleanly, so that the guest's disks can be grown before protection restarts."""
        self._events.put(e.StopRequested(resize=True))

    def check_options(self, options: PrimaryOptions) -> None:
        """Raise UsageError if these options lengthen --heartbeat so much that the secondary could time out, and
        UnsupportedGuestError if they would replicate memory that cannot be replicated.
        """
        if (problem := self._domain.memory_problem) and options.mode != "disks":
            raise UnsupportedGuestError(f"{self._domain.info.name} needs --mode disks. {problem}")
        if options.heartbeat > self._accepted.heartbeat:
            check_heartbeat(options.heartbeat, ack.peer_timeout_ns if (ack := self._peer.hello_ack) else 0)

    def reconfigure(self, configuration: Configuration) -> None:
        """Queue reloaded options, which the epoch loop applies between two events."""
        self._accepted = new = with_reloadable(self._accepted, configuration.options)
        self._events.put(replace(configuration, options=new))

    def switchover(self, urgent: bool = False) -> None:
        """Start to move the guest to the secondary's host, unless that is in progress. status() shows the progress.
        `urgent`: move it even to a slow secondary. Raises OwnershipError unless it is mirrored or protected.
        """
        status = self._reporter.snapshot.status
        if status.switching:
            return
        if status.state not in UP_TO_DATE:
            raise OwnershipError(f"Nothing was changed. {problems.not_protected(PrimaryState(status.state))}")
        self._switchover_requested = True
        self._events.put(e.SwitchoverRequested(urgent))

    def set_learner(self, host: Host | None) -> None:
        """End any copy of the guest's disks to a learner, and begin one to `host` unless that is None."""
        self._learner.set(host)

    @property
    def disks_accepted(self) -> bool:
        """Whether the secondary has opened its volumes for any session of this engine."""
        return self._peer.disks_accepted

    def standalone(self, guest: str) -> int:
        """Apply the operator's confirmation that the secondary's host is powered off. run() returns, and another engine
        protects the guest in a later term.

        `guest` is the guest's UUID. Returns the ns since the secondary's last message; 0: there was none. Raises
        CheckpointdError while the secondary is reachable, or if `guest` is another guest.
        """
        if guest != self._domain.info.uuid:
            raise CheckpointdError(
                f"This primary protects {self._domain.info.name}, not {guest}. Nothing was changed. Check `checkpointd "
                "status`."
            )
        last_contact_ns = self._control.last_received_ns or 0
        age_ns = self._clock() - last_contact_ns
        if self._control.connected or age_ns <= self._machine.policy.peer_timeout_ns:
            raise CheckpointdError(
                f"The secondary at {self._options.secondary} is reachable, so its host is running. Nothing was "
                "changed. Run `checkpointd status` on both hosts. To end the protection, stop the primary."
            )
        self._events.put(e.StandaloneForced(last_contact_ns))
        return age_ns if last_contact_ns else 0

    def status(self) -> PrimaryStatus:
        """Return the published state, and the statistics of protection. Thread-safe."""
        requested = self._switchover_requested  # first: its result is published before it is cleared
        status = self._reporter.read().status
        if learner := self._learner.status():
            status = replace(status, learner=learner)
        return replace(status, switching=True) if requested else status

    def not_ready(self) -> list[str]:
        """Return why the guest is not protected, or why its output is blocked. Empty if there is no problem."""
        return [str(problem)] if (problem := self.status().fault) else []

    # ------------------------------------------------------------ the loop

    def run(self) -> ExitStatus:
        name = f"{self._domain.info.name} ({self._domain.info.uuid})"
        path = self._options.state_dir / f"failure-primary-{self._domain.info.domid}.txt"
        with CrashReport(path, self.status, lambda: {name: self._trace}) as report:
            return self._serve(lambda: report.write("the engine made no progress"))

    def _serve(self, write_report: Callable[[], None]) -> ExitStatus:
        # A change of the mappings also counts as progress: mapping a guest of many GiB is the slowest single call.
        watchdog = Watchdog(
            self._watchdog_timeout,
            lambda: (self._progress, self._checkpointer.pauses, self._memory.mappings.stats()),
            write_report=write_report,
        )
        try:
            if self._machine.state is PrimaryState.HANDED_OVER:
                self._domain.isolate()  # the earlier engine may have died before it did
            if self._storage:
                self._storage.start()
            self._state_probe.start()
            self._network_monitor.follow(self._attachments, self._peer.settings.network)
            self._control.start()
            self._scheduling.start()
            self._buffers.start()
            self._send_hello()
            watchdog.start()
            while self._exit_status is None:
                self._run_once()
            if not self._exit_status.replicated and self._exit_status.guest is None:
                self._narrow_change_logs()
            return self._exit_status
        except BaseException:
            self._domain.supervisor.report_failure()
            raise
        finally:
            watchdog.stop()
            self._close()

    def _watchdog_timeout(self) -> float:
        """Return the seconds without progress after which the watchdog treats the epoch loop as stuck.

        The result includes --suspend-timeout, and outside a pause also --stall-timeout and one heartbeat.
        """
        options = self._options
        extra = PAUSE_LIMIT if self._checkpointer.pausing else (options.stall_timeout + options.heartbeat) / 1e9
        return options.suspend_timeout / 1e9 + extra

    def _next_event(self) -> _Input:
        """Wait for the next event, and return it, or None if a Tick is due. Meanwhile, keep sending the current part.

        A Tick expires timeouts, so it must not overtake an ack. Under load it therefore waits in the event queue, and
        is queued again if the events ahead of it have taken long.
        """
        idle_until = min(self._clock() + max(self._options.heartbeat, self._machine.idle_ns), self._ticked_ns + TICK_NS)
        while True:
            for sender in (self._sender, self._digest_fetcher):
                if sender.deadline <= self._clock():
                    sender.step()
            count_at, tick_at = self._count_backlog(), self._tick_at(idle_until)
            step_at = min(self._sender.deadline, self._digest_fetcher.deadline)
            has_event = self._events.wait(self._clock.seconds_until(min(tick_at, count_at, step_at)))
            now = self._clock()
            if not has_event:
                if now >= tick_at:
                    return None
                continue
            if now - self._ticked_ns >= TICK_NS and self._tick_queued_ns is None:
                self._tick_queued_ns = now
                self._events.put(None)
            if (event := self._events.pop()) is not None:
                return event
            queued_ns, self._tick_queued_ns = self._tick_queued_ns or 0, None
            if now - queued_ns < TICK_NS or self._tick_requeues >= TICK_REQUEUES_MAX:
                return None
            self._tick_requeues += 1

    def _tick_at(self, latest_ns: int) -> int:
        for deadline in (self._machine.deadline(), self._colo.deadline):
            if deadline is not None and deadline < latest_ns:
                latest_ns = deadline
        return latest_ns

    def _count_backlog(self) -> int:
        """Count the guest's backlog or its newly dirtied pages if flow control needs that now, and report the count to
        the state machine. Return the time at which the next count is due.
        """
        flow, now = self._machine.flow, self._clock()
        if now >= flow.sample_at:
            self._run_machine(e.BurstSampled(self._memory.count_new()), now)
        if now >= (count_at := flow.count_at):
            self._run_machine(e.BacklogCounted(*self._checkpointer.count_backlog()), self._clock())
            count_at = flow.count_at
        return min(count_at, flow.sample_at)

    def _run_once(self) -> None:
        if (event := self._next_event()) is None:
            if self._scheduling.read_output():
                return
            self._ticked_ns, self._tick_requeues = self._clock(), 0
            last_contact_ns, sent = self._control.last_received_ns or 0, self._sender.confirmed_bytes
            self._fencer.check_if_due(self._ticked_ns)
            waiting_ns, lost_ns = self._stats.output_waiting(), self._control.lost_ns
            storage_waiting = self._storage is not None and self._storage.is_waiting
            ack = self._peer.heartbeat_ack
            if ack and self._position:  # not in _on_message(), which receives each synced epoch only once
                self._position.synced(ack.synced_epoch, self._ticked_ns)
            event = e.Tick(
                last_contact_ns,
                sent,
                waiting_ns,
                lost_ns,
                self._control.round_trip_ns,
                storage_waiting,
                transmitted=self._sender.transmitted_bytes,
                delay_ns=self._control.delay_ns,
                peer_storage_responds=ack is not None and ack.storage_responds,
                write_window=ack.write_window if ack else None,
                device_model_waiting=self._checkpointer.device_model_waiting(),
            )
            if storage_waiting or event.device_model_waiting:
                self._has_changed = True  # the agent acts on `awaits_yield`
        if isinstance(event, BaseException):
            raise event
        if isinstance(event, ReplicaDigests):
            self._digest_fetcher.discard()
            self._checkpointer.set_replica_digests(event)
            event = e.DigestsReceived()
        self._progress += 1
        if isinstance(event, LocalChecksums):
            assert self._comparer is not None, "only the comparer reads checksums"
            self._comparer.on_local(event)
        elif isinstance(event, Configuration):
            self._apply(event)
        elif translated := self._on_message(event) if isinstance(event, SessionMessage) else event:
            self.handle(translated)
        self._end_iteration()

    def _end_iteration(self) -> None:
        """End an iteration of the epoch loop: check whether the guest has ended or failed, and update COLO.

        The expensive periodic work, such as publishing the status, runs only if it is due or the status has changed.
        """
        if self._exit_status is None:
            self._check_guest()
        if self._exit_status is None:
            self._colo.update()
        self._reporter.observe_epochs()
        self._has_changed |= self._metrics.alarms != self._reporter.snapshot.alarms  # any thread may raise one
        now = self._clock()
        if self._has_changed or now - self._maintained_ns >= MAINTENANCE_INTERVAL_NS:
            self._run_periodic_work(now)

    def _check_guest(self) -> None:
        if self._storage:
            self._storage.observe()
        ended, problem = self._domain.ended(), self._domain.problem
        suspect = ended is not None or (self._storage is not None and self._storage.has_error)
        if suspect or problem:
            self._update_fitness()  # it decides whether the replica is kept
        if suspect and (failure := self._checkpointer.volume_failure()):
            self.handle(failure)  # first, because the guest may have crashed on that error
        if ended is not None:
            self.handle(self._checkpointer.guest_ended(ended))
        elif problem:
            self.handle(e.Unprotectable(problem))

    def _apply(self, configuration: Configuration) -> None:
        """Pass reloaded options to each part that uses them. The COLO and scheduler drivers poll for changes."""
        old, options = self._options, configuration.options
        if options != old:
            self._options, now = options, self._clock()
            policy = primary_policy(options, self._domain, self._sizing.sizes)
            self._peer.change_settings(_settings(options, policy, self._peer.settings.network), now)
            self._network_monitor.follow(self._attachments, self._peer.settings.network)
            self._control.set_periods(options.heartbeat / 1e9, _probe_seconds(options))
            self._fencer.reconfigure(options)
            self._sender.compressor.mode = options.compression
            self._memory.suspend_timeout_ns = options.suspend_timeout
            self._memory.audit_rate = options.audit_pages
            self._metrics.max_output_delay(options.max_output_delay)
            self.handle(e.PolicyChanged(policy))
            self.handle(e.FenceDelayChanged(options.effective_fence_delay))
        self._reporter.reconfigure(configuration)
        self._has_changed = True

    def handle(self, event: e.PrimaryEvent) -> None:
        """Pass an event to the state machine, execute its instructions, and handle their immediate results likewise."""
        before, was_lost = self._machine.state, self._machine.peer_lost
        result: e.PrimaryEvent | None = event
        while result is not None:
            instructions = self._run_machine(result, now := self._clock())
            kinds = {type(result), *map(type, instructions)}
            if not kinds <= _ROUTINE or (instructions and self._reporter.snapshot.status.not_ready):
                self._has_changed = True
            if self._disk_capture:
                suspending = e.Checkpoint in kinds or e.SuspendGuest in kinds
                enabled, limit = self._machine.backpressure, self._machine.write_limit
                self._disk_capture.set_backpressure(enabled=enabled, suspending=suspending, limit=limit)
            result = None
            for step in instructions:
                assert result is None, "an instruction with an immediate result must be the last of its batch"
                self._progress += 1  # each instruction gets the watchdog's full timeout
                result = self._execute(step)
            if result is not None:
                self._sender.blocked(self._clock() - now)
        requested = isinstance(event, e.SwitchoverRequested)
        if requested or (self._machine.state, self._machine.peer_lost) != (before, was_lost):
            self._reporter.publish(self._exit_status)  # any other change waits for the end of this iteration
            self._has_changed = True
        if requested:
            self._switchover_requested = False
        if self._machine.state is not before and self._machine.state is PrimaryState.PROTECTED:
            self._memory.known = None

    def _run_machine(self, event: e.PrimaryEvent, now: int) -> list[e.Instruction]:
        """Pass an event to the state machine, and record it for the crash report. Nothing else changes the machine."""
        instructions = self._machine.handle(event, now)
        self._trace.record(event, instructions, self._machine.state)
        return instructions

    def _execute(self, step: e.Instruction) -> e.PrimaryEvent | None:
        match step:
            case e.Checkpoint():
                self._scheduling.before_pause()
                result = self._checkpointer.checkpoint(step)
                self._scheduling.after_pause()
                self._reporter.on_checkpoint(step.epoch, result)
                if isinstance(result, e.Staged):
                    self._colo.staged(step.epoch, result)
                return result
            case e.CaptureDiskEpoch():
                self._scheduling.before_pause()
                self._scheduling.after_pause()  # there is no pause, so the capture counts as CPU time
                return self._checkpointer.disk_epoch(step)
            case e.SuspendGuest():
                return self._checkpointer.suspend(step)
            case e.CaptureDisks():
                self._sync.update(self._options.sync_rate, capturing=True)
                return self._checkpointer.capture_disks(step)
            case e.Precopy():
                self._sync.update(self._options.sync_rate, capturing=True)
                staged = self._checkpointer.precopy(step)
                self._observer.on_progress(self._stats.copied, self._domain.info.ram_pages)
                return staged
            case e.SendPart():
                self._sender.send(self._peer.session, step, self._checkpointer.part(step))
            case e.AbortSend(epoch, part):
                self._sender.abort_part(epoch, part)
            case e.RetainDirty(arena):
                self._sender.release(arena)
                self._checkpointer.retain(arena)
            case e.ClearDirty(arena, epoch):
                self._sender.release(arena)
                self._checkpointer.complete_epoch(arena)
                self._stats.acked(epoch)
                self._colo.acked(epoch)
            case e.ReleaseOutput(closed):
                failpoints.point("primary.before-release")
                self._unless_ended(lambda: self._domain.output.release(closed))
                self._stats.released(closed)
                self._colo.released(closed)
                failpoints.point("primary.after-release")
            case e.DiscardInFlight():
                self._sender.discard()
                self._digest_fetcher.discard()
                self._checkpointer.requeue_all()
                self._stats.discarded()
            case e.NewSession():
                self._peer.begin_session()
                self._memory.key = self._peer.session.key
                self._send_hello()
            case e.StartFullSync(peer_empty):
                self._execute(e.StartDiskSync())
                self._execute(e.StartMemorySync(peer_empty))
            case e.StartDiskSync():
                self._checkpointer.start_disk_sync(ack.disks if (ack := self._peer.hello_ack) else None)
            case e.StartMemorySync(peer_empty):
                self._checkpointer.start_memory_sync(peer_empty=peer_empty)
            case e.EndMemorySync(reconnect=reconnect, for_good=for_good):
                self._digest_fetcher.discard()
                if reconnect:
                    self._sender.discard()
                self._checkpointer.end_memory_sync(for_good=for_good)
            case e.FetchDigests():
                self._digest_fetcher.fetch_digests(self._peer.session, self._domain.info.nr_pfns)
            case e.UnplugOutput(reason):
                self._unplug(reason)
            case e.SendHello(resume):
                self._send_hello(resume=resume)
            case (
                e.QueryMissing() | e.SendInvalidate() | e.SendEnd() | e.SendSwitchoverRequest() | e.SendMemoryRequest()
            ):
                self._control.send(translation.to_message(step, self._domain.info.uuid))
            case e.ProbeGuest():
                return e.GuestProbed(alive=self._domain.is_alive(), ended=self._domain.ended() is not None)
            case e.FenceSecondary():
                self._fencer.start()
            case e.PauseGuest():
                self._domain.pause()
            case e.ResumeGuest():
                self._unless_ended(self._checkpointer.resume)
            case e.StoreHandover():
                return self._hand_over(step)
            case e.SendHandover():
                self._control.send(translation.to_message(step, self._domain.info.uuid))
                failpoints.point("primary.after-handover")
            case e.UnpauseGuest():
                self._checkpointer.resume()
                self._domain.unpause()
                failpoints.point("primary.after-unpause")
            case e.ClearHandover():
                self._handover_file.clear()
            case e.SwitchoverFailed(problem):
                log.error("%s", problem)
                self._metrics.switchover_failed()
            case e.Warn(problem):
                log.warning("%s", problem)
            case e.Alarm(problem):
                log.error("%s", problem)
                self._metrics.alarm()
            case e.Exit(status, unanswered):
                if unanswered is not None:
                    self._domain.supervisor.hand_over(translation.final_message(unanswered))
                self._peer.leave_backoff(self._machine.backoff if status.keeps_backoff else None)
                self._exit_status = replace(status, guest=self._domain.ended())
            case _:
                assert_never(step)
        return None

    def _hand_over(self, step: e.StoreHandover) -> e.PrimaryEvent:
        stored = self._stored
        try:
            failpoints.point("primary.before-handover")
            self._handover_file.store(StoredHandover(stored.domain, stored.generations, step.epoch, step.fault))
        except (StateError, failpoints.InjectedFault) as error:
            return e.HandoverNotStored(problems.handover_not_stored(str(error)))
        failpoints.point("primary.handover-stored")
        self._unless_ended(self._domain.isolate)
        failpoints.point("primary.guest-isolated")
        # Only the secondary's report covers the epochs of an earlier engine.
        reported = self._peer.heartbeat_ack.synced_epoch if self._peer.heartbeat_ack else 0
        return e.HandoverStored(step.epoch, max(self._disk_capture.position if self._disk_capture else 0, reported))

    def _on_message(self, received: SessionMessage) -> e.PrimaryEvent | None:
        """Pass a message to the component that needs it, and return its event for the state machine, if any."""
        if received.session != self._peer.session.number:
            return None
        match message := received.message:
            case messages.HeartbeatAck():
                self._checkpointer.synced(message.synced_epoch)
            case messages.HelloAck():
                self._buffers.limit_arena(arena_pages_within(message.epoch_limit_bytes, self._ring_bytes))
            case messages.RegionsReply() | messages.HolesReply() if self._comparer:
                self._comparer.on_remote(message, self._peer.session.key)
            case messages.ContentRequest() if self._content:
                self._content.respond(message)
            case messages.ColoReport():
                self._colo.on_report(message)
                self._has_changed = True
            case messages.SyncGrant():
                self._sync.on_grant(message)
                self._has_changed = True
        return self._peer.to_event(received)

    def record_colo_event(self, event: ColoEvent) -> None:
        """Publish the status, and add a change of the COLO state to the history."""
        self._reporter.publish(self._exit_status)
        guest = "primary", self._domain.info.name, self._domain.info.uuid
        self._observer.on_event(StateChange(*guest, event.before, event.state, event.reason, code=event.code))

    def _unplug(self, reason: Problem) -> None:
        ended = self._domain.ended() is not None
        log.log(logging.INFO if ended else logging.WARNING, "Output buffering has ended. %s", reason.message)
        if self._position and not ended:
            self._position.unbuffered(self._machine.epoch)
        self._unless_ended(self._domain.output.unplug)
        self._stats.unplugged()

    def _unless_ended(self, action: Callable[[], None]) -> None:
        """Call `action`, and ignore its CheckpointdError if the guest has ended, which makes such calls fail."""
        try:
            action()
        except CheckpointdError as error:
            if self._domain.ended() is None:
                raise
            log.debug("The guest has ended: %s", error)

    def _send_hello(self, *, resume: bool = False) -> None:
        self._control.hello(self._peer.hello(self._machine.epoch, resume=resume))

    def _deliver(self, message: messages.Message) -> None:
        """Queue a message from the secondary for the epoch loop, with the session in which it has arrived.

        The loop drops messages of an earlier session. Runs on the control link's thread.
        """
        if isinstance(message, messages.HeartbeatAck):
            self._stats.has_committed(message.committed_epoch, message.commit_ns)
        if received := self._peer.receive(
            self._control.session, message, expects_replica=self._machine.expects_replica
        ):
            self._events.put(received)

    # ------------------------------------------------------------ periodic work

    def _run_periodic_work(self, now: int) -> None:
        machine, reporter = self._machine, self._reporter
        self._sender.allowance_ns = self._digest_fetcher.allowance_ns = machine.allowance_ns
        self._control.set_peer_timeout(machine.peer_timeout_ns)
        self._update_fitness()
        if self._exit_status is None:
            self._sync.update(self._options.sync_rate)
        if machine.state in REPLICATING and (settings := self._peer.settings_to_send(now)):
            self._control.send(settings)
        if now - self._maintained_ns >= MAINTENANCE_INTERVAL_NS:
            self._maintained_ns = now
            self._maintain()
        if now - self._stats_read_ns >= stats_interval(self._options) * 1e9 and self._exit_status is None:
            self._stats_read_ns = now
            self._read_statistics()
        if self._has_changed or now - reporter.snapshot.published_ns >= PUBLISH_INTERVAL_NS:
            self._has_changed = False
            reporter.publish(self._exit_status)
        ready_until_ns = 0 if reporter.snapshot.status.not_ready else reporter.snapshot.expires_ns
        self._control.progress(machine.epoch, _PHASES[machine.state], self._progress, ready_until_ns)

    def _maintain(self) -> None:
        machine = self._machine
        if not machine.guest_stopped and (event := self._checkpointer.poll_suspend()):
            self.handle(event)
        if machine.guest_stopped:  # also if that event has led to the last checkpoint of a switchover
            return
        self._checkpointer.maintain()
        self._scheduling.maintain()
        self._buffers.maintain()
        if machine.state in UP_TO_DATE and (
            found := self._checkpointer.scrub(self._record, output_waiting=machine.scheduler.output_waiting)
        ):
            self.handle(found)
        if self._colo.forwarding and self._exit_status is None:
            self._read_output()  # COLO releases output between acks, so only a reading shows its wait

    def _read_statistics(self) -> None:
        self._metrics.mappings(self._memory.mappings.stats())
        self._stats.disks(self._checkpointer.to_copy)
        self._read_output()
        self._check_storage()
        self._has_changed = True

    def _update_fitness(self) -> None:
        own, peer = self._fitness.read(), self._reporter.peer_fitness()
        if (own, peer) != (self._machine.fitness, self._machine.peer_fitness):
            self._fitness.report(own, self._domain.info.name, lambda problem: self._execute(e.Alarm(problem)))
            self.handle(e.FitnessChanged(own, peer))

    def _check_storage(self) -> None:
        if self._paths:
            self._paths.tick()
        self._reporter.on_storage_checked(self._storage.stall if self._storage else None)

    def _read_output(self) -> None:
        try:
            stats, dropped = self._domain.output.stats(), self._domain.output.dropped()
        except CheckpointdError as error:
            log.debug("Cannot read the output buffer: %s", error)
            return
        self._stats.output(stats, dropped)
        self._stats.latency.seen(stats, self._machine.scheduler.limit, self._clock())
        if stats.buffered_bytes > stats.limit_bytes // 2:
            self.handle(e.CheckpointRequested(Trigger.OUTPUT_FULL))
        else:
            self._colo.on_output_read(self._stats.output_waited())

    def _narrow_change_logs(self) -> None:
        """After the end of protection, clear the regions that the secondary has flushed from the change logs.

        This first waits for up to FLUSH_TIMEOUT seconds until the secondary has flushed the last epochs.
        """
        if (disks := self._disk_capture) is None:
            return
        self._scheduling.close()
        deadline = self._clock() + round(FLUSH_TIMEOUT * 1e9)
        while not disks.all_synced and self._control.connected and (left := deadline - self._clock()) > 0:
            event = self._events.pop() if self._events.wait(left / 1e9) else None
            if isinstance(event, SessionMessage) and isinstance(event.message, messages.HeartbeatAck):
                self._on_message(event)  # calls DiskCapture.synced()
        disks.narrow_change_logs()

    def _close(self) -> None:
        self._learner.close()
        self._colo.close()
        self._scheduling.close()
        self._buffers.close()
        self._sync.close()
        self._sender.discard()
        self._digest_fetcher.discard()
        if self._storage is not None:
            self._storage.close()
        if self._comparer is not None:
            self._comparer.close()
        if self._disk_capture is not None:
            self._disk_capture.close()
        self._control.close()
        self._state_probe.close()
        self._network_monitor.close()
        self._events.close()
        self._checkpointer.requeue_all()
        try:
            self._memory.close()
        except NativeError as error:
            # The traceback of an error may still reference an arena. The process exit frees it.
            log.warning(
                "A checkpoint buffer stays allocated until this process exits. No action is needed. Cause: %s", error
            )
