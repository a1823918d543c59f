"""Reports one engine's state: to the log, the history, the agent, the metrics and `checkpointd status`."""

from __future__ import annotations

import logging
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from checkpointd.daemon import runbook
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.fitness_monitor import FitnessMonitor
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import ColoStatus, LinkStatus, PrimaryStatus, unsafe_settings
from checkpointd.daemon.status_snapshot import StatusSnapshot, aged, protection_since
from checkpointd.ha.ownership import Ownership
from checkpointd.hypervisor.base import PAGE_SIZE, Domain
from checkpointd.primary.buffer_driver import BufferDriver
from checkpointd.primary.colo.problems import VM_LOST
from checkpointd.primary.colo_driver import ColoDriver
from checkpointd.primary.disk.monitor import VolumePathMonitor
from checkpointd.primary.fencer import SecondaryFencer
from checkpointd.primary.machine import PrimaryMachine, PrimaryState, problems
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.exit_status import ExitStatus
from checkpointd.primary.machine.late_acks import LateAcks
from checkpointd.primary.peer import SecondaryPeer
from checkpointd.primary.reload import Configuration
from checkpointd.primary.send import Sender
from checkpointd.primary.stats import PrimaryStats
from checkpointd.primary.sync_driver import SyncDriver
from checkpointd.util.clock import Clock
from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.util.problem import Problem, ProblemCode
from checkpointd.wire.control_client import ControlLink

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.devices.block.io_stall import Stall


log = logging.getLogger(__name__)

_AFTER_FAILED_SYNC = (PrimaryState.CONNECTING, PrimaryState.INVALIDATING)


class EngineObserver(Protocol):
    """Receives an engine's changes of state and its progress. It is called on the epoch loop's thread."""

    def on_state(self, change: StateChange) -> None:
        """Receive a change of the engine's state."""

    def on_event(self, change: StateChange) -> None:
        """Receive an event within one state: a change between Remus and COLO, the loss of the secondary VM or the
        recovery from it, or a new reason why the guest is mirrored.
        """

    def on_progress(self, copied: int, total: int) -> None:
        """Receive the progress of a full sync after each pre-copy iteration: `copied` of `total` pages."""


def not_ready(
    machine: PrimaryMachine,
    *,
    contact_age_ns: int,
    waiting_ns: int,
    fences: bool,
    secondary: str,
    guest: str,
    since: float,
    now: float,
) -> Problem | None:
    """Return why the guest is not protected, or why its output is blocked. None: there is no problem. Pure.

    `contact_age_ns`: the time since the secondary's last message. `waiting_ns`: the age of the oldest buffered packet.
    `fences`: --on-peer-loss fence is set. `since`, `now`: Unix times; `since` is when the machine's state began.
    """
    return problems.readiness(
        machine.state,
        machine.shortfall or machine.reason,
        suspend=machine.suspend_problem,
        since=since,
        waiting_ns=waiting_ns,
        interval_ns=machine.scheduler.policy.ns,
        delay_limited=machine.policy.max_output_delay_ns > 0,
        reachable=machine.peer_up and contact_age_ns < machine.policy.peer_timeout_ns,
        fences=fences,
        secondary=secondary,
        guest=guest,
        now=now,
    )


class EngineReporter:
    """Builds and publishes the engine's status, and reports changes of state. It never changes the engine."""

    def __init__(
        self,
        machine: PrimaryMachine,
        configuration: Configuration,
        *,
        domain: Domain,
        stored: Ownership,
        stats: PrimaryStats,
        peer: SecondaryPeer,
        control: ControlLink,
        sender: Sender,
        fitness: FitnessMonitor,
        fencer: SecondaryFencer,
        paths: VolumePathMonitor | None,
        sync: SyncDriver,
        buffers: BufferDriver,
        colo: ColoDriver,
        observer: EngineObserver,
        metrics: PrimaryMetrics,
        clock: Clock,
    ) -> None:
        self._machine = machine
        self._options, self._options_status = configuration.options, configuration.status
        self._domain = domain
        self._stored = stored
        self._stats = stats
        self._peer = peer
        self._control = control
        self._sender = sender
        self._fitness = fitness
        self._fencer = fencer
        self._paths = paths
        self._sync = sync
        self._buffers = buffers
        self._colo = colo
        self._observer = observer
        self._metrics = metrics
        self._clock = clock
        self._stall: Stall | None = None  # of a volume on this host, at the last check
        self._capture_problem: Problem | None = None  # of the last checkpoint
        self._last_failure: Failure | None = None
        self._recorded: set[ProblemCode] = set()  # the reasons in the history since the last change of state or level
        self._late_acks = LateAcks(self._options.peer_timeout, clock())
        self.snapshot = self._next_snapshot(None)  # the last one; any thread may read it
        self._publish_epochs()

    # ------------------------------------------------------------ from any thread

    def read(self) -> StatusSnapshot[PrimaryStatus]:
        """Return the last published status, updated with the current epoch numbers and measurements. Thread-safe."""
        snapshot, epoch, acked, in_flight = self._published
        committed = self._stats.committed_up_to(acked)
        status = replace(
            snapshot.status, epoch=epoch, acked_epoch=acked, committed_epoch=committed, in_flight=in_flight
        )
        return replace(snapshot, status=status).read(self._clock(), self._metrics.alarms)

    def add_measurements(self, status: PrimaryStatus, age_ns: int) -> PrimaryStatus:
        """Return `status`, which was published `age_ns` ago, with the current statistics, fitness and links added."""
        ack, colo, scheduler = self._peer.heartbeat_ack, status.colo, self._machine.scheduler
        return replace(
            self._stats.add_to(status, suspends_itself=self._domain.suspends_itself()),
            device_model_warning=self._domain.device_model_warning(),
            device_model_needs_renewal=self._domain.device_model_needs_renewal(),
            light_epochs=self._domain.light_epochs(),
            unsafe=(*unsafe_settings(self._options.unsafe), *self._domain.unsafe),
            standby_ready=ack is not None and ack.ready,
            fitness=self._fitness.read(),
            peer_fitness=self.peer_fitness(),
            links=self._links(),
            overhead_limit=scheduler.share,
            interval_ns=scheduler.interval_ns,
            early_epochs={str(trigger): count for trigger, count in scheduler.early.items()},
            sent_bytes=self._sender.sent_bytes,
            secondary_volumes=dict(zip(self._domain.info.disks, ack.capacities if ack else (), strict=False)),
            colo=colo and replace(colo, vm_lost_ns=aged(colo.vm_lost_ns, age_ns)),
        )

    def peer_fitness(self) -> Fitness:
        """Return the fitness that the secondary has last reported, or NO_EVIDENCE if that is outdated. Thread-safe."""
        ack, options = self._peer.heartbeat_ack, self._options
        max_age_ns = self._machine.policy.peer_timeout_ns + options.heartbeat + 2 * self._control.round_trip_ns
        return ack.fitness if ack and self._clock() - ack.sent_ns <= max_age_ns else NO_EVIDENCE

    def _links(self) -> tuple[LinkStatus, ...]:
        control, secondary, peer_up = self._control, self._options.secondary, self.snapshot.peer_connected
        return tuple(
            LinkStatus(address=each, up=peer_up and not control.has_failed(each), active=control.is_active(each))
            for each in (secondary.addresses if secondary.fallbacks else ())
        )

    def unpublished_problem(self) -> Problem | None:
        """Return why the guest is not protected or its output is blocked right now, without waiting for a snapshot."""
        return self._readiness(self.snapshot.status.since, self._colo.status())

    # ------------------------------------------------------------ from the epoch loop

    def reconfigure(self, configuration: Configuration) -> None:
        if configuration.options.peer_timeout != self._options.peer_timeout:
            self._late_acks = LateAcks(configuration.options.peer_timeout, self._clock())
        self._options, self._options_status = configuration.options, configuration.status

    def on_checkpoint(self, epoch: int, result: e.PrimaryEvent) -> None:
        """Record whether a checkpoint has failed, and why, for the status."""
        self._capture_problem = (
            problems.capture_failed(epoch, result.error) if isinstance(result, e.StageFailed) else None
        )
        is_sync = self._machine.acked_epoch is None or self._machine.state is PrimaryState.MIRRORED
        if is_sync and (problem := self._capture_problem or self._machine.suspend_problem):
            self._last_failure = Failure(self._clock(), problem)

    def on_storage_checked(self, stall: Stall | None) -> None:
        self._stall = stall
        self._metrics.storage_stalled(stall.seconds if stall else 0)

    def observe_epochs(self) -> None:
        """Publish the current epoch numbers, and measure whether the secondary's acks are late. Call after each event.

        Late acks do not count while the guest is throttled, because its own load then causes them.
        """
        self._publish_epochs()
        machine = self._machine
        is_awaited = machine.in_flight > 0 and machine.output.buffering and not self.snapshot.status.throttle
        confirmed_bytes = self._sender.confirmed_bytes  # at an ack, the sent bytes already include the next epoch
        self._late_acks.observe(self._clock(), machine.acked_epoch, confirmed_bytes, is_awaited=is_awaited)

    def _publish_epochs(self) -> None:
        machine = self._machine
        self._published = self.snapshot, machine.epoch, machine.acked_epoch, machine.in_flight  # one assignment

    def publish(self, exit_status: ExitStatus | None) -> None:
        """Publish a new status snapshot, and then report any change of state to the log, the history and the agent.

        In this order, `checkpointd status` is never older than the log or the history.
        """
        before, machine = self.snapshot.status, self._machine
        if machine.state is PrimaryState.PROTECTED or (machine.state is PrimaryState.MIRRORED and not machine.reason):
            self._last_failure = None
        elif before.state is PrimaryState.SYNCING and machine.state in _AFTER_FAILED_SYNC and machine.reason:
            self._last_failure = Failure(self._clock(), machine.reason)
        self.snapshot = self._next_snapshot(self.snapshot)
        self._publish_epochs()
        status = self.snapshot.status
        if status.state != before.state:
            self._recorded.clear()
            change = self._log_change(before.state, status)
            self._observer.on_state(replace(change, duration_ns=exit_status.pause_ns if exit_status else None))
        elif status.state is PrimaryState.MIRRORED and self._is_new(status.reason, before.reason):
            self._observer.on_event(replace(self._log_change(before.state, status), time=time.time()))
        fault_changed = (status.awaits_yield, status.awaits_storage) != (before.awaits_yield, before.awaits_storage)
        if fault_changed or (status.state, status.peer_lost) != (before.state, before.peer_lost):
            wake_agent(self._options.run_dir)

    def _is_new(self, reason: Problem | None, previous: Problem | None) -> bool:
        """Return whether the reason of a guest that stays mirrored belongs in the history. Retries add no events."""
        return reason.code not in self._recorded if reason else previous is not None

    def _log_change(self, before: str, status: PrimaryStatus) -> StateChange:
        """Log the change from the state `before` to `status`, and return it as an event for the history."""
        state, reason = status.state, status.reason
        self._recorded = {*self._recorded, reason.code} if reason else set()
        log.info("%s -> %s%s%s", before, state, f": {reason}" if reason else "", runbook.advice(state))
        text, code = (reason.message, reason.code) if reason else ("", None)
        return StateChange(
            "primary",
            guest=status.name,
            uuid=status.uuid,
            before=before,
            state=state,
            reason=text,
            time=status.since,
            code=code,
        )

    def _reason(self) -> Problem | None:
        """Return why the guest is in its state. A guest that is mirrored by choice has no reason."""
        machine = self._machine
        if machine.state is not PrimaryState.MIRRORED:
            return machine.shortfall or machine.reason
        if self._options.mode == "disks" and not machine.switching:
            return None
        cause = machine.shortfall or machine.suspend_problem or self._capture_problem
        return problems.memory_dropped(cause) if cause and machine.reason else machine.reason

    def _next_snapshot(self, previous: StatusSnapshot[PrimaryStatus] | None) -> StatusSnapshot[PrimaryStatus]:
        machine, options, info = self._machine, self._options, self._domain.info
        since = previous.status.since if previous and previous.status.state == machine.state else time.time()
        colo = self._colo.status()
        throttle = machine.flow.status(self._clock())
        status = PrimaryStatus(
            uuid=info.uuid,
            domain=info.name,
            domid=info.domid,
            hypervisor=info.hypervisor,
            state=machine.state,
            since=since,
            reason=self._reason(),
            mode="remus" if options.mode == "disks" and not machine.policy.disks else options.mode or "remus",
            memory_problem=machine.policy.memory_problem,
            memory_refusal=machine.memory_refusal,
            memory_obstacle=machine.memory_obstacle,
            last_failure=self._last_failure,
            not_ready=self._readiness(since, colo),
            peer=options.secondary.host,
            term=self._stored.term,
            output_buffering=machine.output.buffering,
            can_force=machine.awaits_peer or machine.state is PrimaryState.HANDED_OVER,
            switching=machine.switching,
            protocol=self._control.version,
            switchover_problem=machine.switchover_problem,
            yield_obstacle=obstacle.for_guest(info.name) if (obstacle := machine.yield_obstacle) else None,
            awaits_storage=machine.awaits_storage,
            awaits_yield=machine.awaits_yield,
            peer_lost=machine.peer_lost,
            standby_slow=self._late_acks.is_slow,
            backs_off=machine.backs_off,
            arbiter=self._stored.arbiter,
            options=self._options_status,
            on_peer_loss=options.on_peer_loss,
            secondary=str(options.secondary),
            throttle=throttle and replace(throttle, missing_buffer_bytes=self._buffers.shortage * PAGE_SIZE),
            sync=self._sync.status(),
            colo=colo,
        )
        return StatusSnapshot(
            status=status,
            alarms=self._metrics.alarms,
            peer_connected=machine.peer_up,
            protection_since=protection_since(previous, status),
            published_ns=self._clock(),
            peer_timeout_ns=self._options.peer_timeout,
            source=self,
        )

    def _readiness(self, since: float, colo: ColoStatus | None) -> Problem | None:
        problem = not_ready(
            self._machine,
            contact_age_ns=self._clock() - (self._control.last_received_ns or 0),
            waiting_ns=self._stats.output_waiting(),
            since=since,
            fences=self._options.on_peer_loss == "fence",
            secondary=self._options.secondary.host,
            guest=self._domain.info.name,
            now=time.time(),
        )
        peer_stalled = self._peer.heartbeat_ack is not None and self._peer.heartbeat_ack.stalled
        storage = problems.storage(self._machine.state, self._stall, peer_stalled=peer_stalled)
        storage = problems.combined(storage, self._paths.problem if self._paths else None)
        if colo and colo.vm_lost_ns is not None:
            problem = problems.combined(VM_LOST.for_guest(self._domain.info.name), problem)
        capture = None if self._machine.state is PrimaryState.MIRRORED else self._capture_problem  # see _reason()
        return problems.combined(storage, problem) or capture or self._fencer.problem
