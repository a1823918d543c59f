"""The guests of a secondary: a driver or a quarantine for each, and its published state.

Every call of a guest's driver runs within isolating(), reporting() or each(), so that a bug affects only that guest.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from checkpointd.daemon import history
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.daemon.status_snapshot import StatusSnapshot, protection_since
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.standby.factory import may_become_up_to_date
from checkpointd.hypervisor.base import PAGE_SIZE, HostIdentity
from checkpointd.secondary.disk.apply_lag import ApplyLag
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.drill.results import DrillResults
from checkpointd.secondary.guest.driver import EVENTS_LOGGED, GuestDriver
from checkpointd.secondary.guest.fencer import fence_scope
from checkpointd.secondary.guest.host import Host
from checkpointd.secondary.guest.liveness import PeerLiveness
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.quarantine import Backoff, Quarantine
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import PROMOTED, SecondaryState, problems
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.receive.budget import ReceiveBuffer
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.util import codec, failpoints
from checkpointd.util.errors import CheckpointdError, StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import Header
from checkpointd.wire.server import Peer

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import SecondaryMetrics


log = logging.getLogger(__name__)

Result = TypeVar("Result")

MAX_DOMAINS = 1024  # no real host has memory for so many replicas; this bounds a trusted peer that invents UUIDs
CLOSE_THREADS = 8  # drivers that are closed concurrently at exit
# What the agent and `failover --force` need of a status that cannot be read in full.
ESSENTIAL_FIELDS = ("uuid", "domain", "state", "since", "term", "committed_epoch", "can_force", "handover", "suspect")


class GuestTable:
    """Creates, quarantines and closes each guest's driver. Server thread only, unless a method is thread-safe."""

    def __init__(self, host: Host, metrics: SecondaryMetrics, on_change: Callable[[StateChange], None]) -> None:
        self._host = host
        self._options = options = host.options
        self._hypervisor = host.hypervisor
        self._records = host.records
        self._clock = host.clock
        self._metrics = metrics
        self._on_change = on_change
        self._exporter = ImageExporter(options.keep_images) if options.keep_images else None
        self.drill_results = DrillResults(host.records.host_dir)
        self.drivers: dict[str, GuestDriver] = {}  # by UUID
        self.quarantined: dict[str, Quarantine] = {}  # by UUID; these guests have no driver
        self._snapshots: dict[str, StatusSnapshot[ReplicaStatus]] = {}  # by UUID, of the guests in those two
        self._backoffs: defaultdict[str, Backoff] = defaultdict(Backoff)  # by UUID
        self._internal_errors: dict[str, Problem] = {}  # the last one, by UUID
        self._apply_lags: list[ApplyLag] = []  # of all guests' disks

    # ------------------------------------------------------------ drivers

    def load(self) -> None:
        """Create drivers for the guests with a completed or interrupted failover, a split brain, or a disk replica,
        which may be the only copy of the guest.
        """
        shown = []
        for uuid in self._records.uuids():
            with self.isolating(uuid):
                record = self._records.load(uuid)
                OverwriteCheck(self._records, self._hypervisor, uuid).end()  # memory replicas die with the process
                has_state = record.promoted or record.failover or record.replicas or record.conflict
                if has_state or may_become_up_to_date(record):
                    shown.append(record)
                else:
                    self._records.end_thread(uuid)
        names = self._host.domains.names() if any(record.promoted for record in shown) else {}
        last = history.last_of("secondary", self._options.state_dir) if shown else {}
        for record in shown:
            with self.isolating(record.uuid):
                driver = self._recover_driver(record, names.get(record.uuid, ""), last.get(record.uuid))
                self.drivers[record.uuid] = driver
                self.publish(record.uuid)
                driver.scan_disks(record)

    def follow(self, record: Ownership) -> GuestDriver | None:
        """Pass `record`, which other processes may have changed, to the guest's driver. Return that driver, if any."""
        if driver := self.drivers.get(record.uuid):
            driver.handle(ev.RecordLoaded(record))
        return driver

    def driver_of(self, peer: Peer, header: Header) -> GuestDriver | None:
        """Return the driver whose session a message belongs to."""
        for driver in self.drivers.values():
            try:
                if driver.machine.session.number == header.session and driver.owns(peer, header):
                    return driver
            except Exception as error:  # noqa: BLE001 - logged
                self.quarantine(driver.uuid, error)
                break
        return None

    def admit(self, record: Ownership) -> GuestDriver:
        """Create and return a guest's driver. If there are MAX_DOMAINS drivers, first close those that are no longer
        needed, and raise CheckpointdError if that frees no space.
        """
        if len(self.drivers) >= MAX_DOMAINS:
            self.each(lambda driver: self._remove_driver(driver) if driver.is_obsolete else None)
        if len(self.drivers) >= MAX_DOMAINS:
            raise CheckpointdError(
                f"The secondary has reached its limit of {MAX_DOMAINS} guests. Use another secondary for this guest."
            )
        self.drivers[record.uuid] = driver = self._new_driver(record)
        self.publish(record.uuid)
        return driver

    def _remove_driver(self, driver: GuestDriver) -> None:
        del self.drivers[driver.uuid], self._snapshots[driver.uuid]
        driver.disconnect()
        driver.close()
        self._records.end_thread(driver.uuid)

    def _recover_driver(
        self, record: Ownership, name: str, last: StateChange | None = None, worker: ReplicaWorker | None = None
    ) -> GuestDriver:
        if record.failover or may_become_up_to_date(record):  # the last driver may have ended before a sync
            self._records.sync()
        name = name or record.name or (record.failover.name if record.failover else "")
        return self._new_driver(record, name, last, worker)

    def _new_driver(
        self, record: Ownership, name: str = "", last: StateChange | None = None, worker: ReplicaWorker | None = None
    ) -> GuestDriver:
        buffer, failover_log = self._host.buffer.account(), FailoverLog(self._records)
        worker = worker or ReplicaWorker(
            buffer,
            self._hypervisor.restorer(failover_log),
            failover_log,
            record.uuid,
            self.new_disks(record.uuid, buffer),
            OverwriteCheck(self._records, self._hypervisor, record.uuid),
            retentions=self._host.retentions,
            spill_dir=self._options.state_dir,
            exporter=self._exporter,
            clock=self._clock,
        )
        if name:
            self._metrics.name(record.uuid, name)
        metrics = self._metrics.domain(record.uuid)
        return GuestDriver(record, self._host, self, worker, metrics, last, name=name)

    def new_disks(self, uuid: str, buffer: ReceiveBuffer) -> GuestDisks:
        """Create a guest's GuestDisks, without opening its volumes. `buffer` is the guest's receive buffer account."""
        return GuestDisks(
            uuid,
            self._records.host_dir,
            self._options.disk_journal,
            buffer.writes,
            self._hypervisor.volumes,
            undo_limit=self._options.disk_undo_log,
            progressed=buffer.parts.progressed,
            apply_lag=ApplyLag(self._apply_lags),
        )

    def tick(self) -> None:
        """Run the timers of all guests, and end the quarantines that are due."""
        now_ns = self._clock()
        for uuid, quarantine in list(self.quarantined.items()):
            with self.isolating(uuid):
                complete = quarantine.advance()
                self._publish_quarantine(quarantine)
                if complete and now_ns >= self._backoffs[uuid].due_ns:
                    self._restart(quarantine)
        self.each(lambda driver: driver.tick(now_ns))

    def may_exit(self, since_ns: int) -> bool:
        """Ask the primaries to invalidate their replicas, and return whether the daemon may exit because no guest
        depends on it. `since_ns` is the time at which the exit was requested.

        A primary is not asked while its host may be fenced for another guest. That fence would stop its guest too,
        which then needs its replica.
        """
        at_risk = self.each(lambda each: (each, each.primary_machine) if each.may_need_fence(since_ns) else None)

        def may_exit(driver: GuestDriver) -> bool:
            exposed = any(each is not driver and machine == driver.primary_machine for each, machine in at_risk)
            allowed = driver.may_exit(may_request=not exposed)
            if not allowed and driver.state is SecondaryState.INVALIDATED:
                # A new term ends the wait for the primary. The agent reports one only if there is a replica to drop.
                with suppress(StateError):
                    self.follow(self._records.load(driver.uuid))
            return allowed

        return all(self.each(may_exit)) and not any(each.may_have_replica for each in self.quarantined.values())

    def close(self) -> None:
        """Close all drivers, even if one of them raises. Idempotent."""
        closing: list[GuestDriver | Quarantine] = [*self.drivers.values(), *self.quarantined.values()]
        self.drivers, self.quarantined, self._snapshots = {}, {}, {}
        # Concurrently, because each may wait for an xl process to exit.
        with ThreadPoolExecutor(CLOSE_THREADS, "closer") as pool, ExitStack() as stack:
            for closed in [pool.submit(each.close) for each in closing]:
                stack.callback(closed.result)

    # ------------------------------------------------------------ what the guests share

    def neighbours(self, uuid: str, host: HostIdentity) -> list[PeerLiveness]:
        """Return the heartbeat trackers of the other guests that a fence of guest `uuid` on `host` would stop too."""
        scope = fence_scope(self._options, self._hypervisor, host)
        return self.each(lambda driver: None if driver.uuid == uuid else driver.liveness_in(scope))

    def serves_others(self, uuid: str) -> bool:
        """Return whether the replication or failover of another guest depends on the server thread."""
        return any(each.uuid != uuid and not (each.is_idle or each.state in PROMOTED) for each in self.drivers.values())

    def check_vm_memory(self) -> str | None:
        """Return why the secondary VMs of all guests do not fit into this host's memory, or None if they fit."""
        reserved = sum(each.status.reserved_bytes for each in self._snapshots.values())
        return self._host.readiness.secondary_vm_shortage(self.each(lambda each: each.secondary_vm_guest), reserved)

    # ------------------------------------------------------------ the published state

    def statuses(self) -> list[ReplicaStatus]:
        """Return the published state of each guest. Thread-safe."""
        return [snapshot.status for uuid in list(self._snapshots) if (snapshot := self._read_snapshot(uuid))]

    def _read_snapshot(self, uuid: str) -> StatusSnapshot[ReplicaStatus] | None:
        if (published := self._snapshots.get(uuid)) is None:
            return None
        with self.reporting(uuid):
            snapshot = published.read(self._clock(), self._metrics.domain(uuid).alarms)
            json.dumps(codec.encode(snapshot.status))  # one invalid field would fail the reply for all guests
            last_error, last_drill = self._internal_errors.get(uuid), self.drill_results.get(uuid)
            return replace(snapshot, status=replace(snapshot.status, internal_error=last_error, last_drill=last_drill))
        error = self._internal_errors[uuid]
        essential = {name: getattr(published.status, name) for name in ESSENTIAL_FIELDS}
        return replace(published, status=ReplicaStatus(**essential, not_ready=error, internal_error=error))

    def _has_conflict(self, uuid: str) -> bool:
        with self.reporting(uuid), suppress(StateError):  # `not_ready` reports an unreadable record
            return self._records.load(uuid).conflict is not None
        return False

    def publish(self, uuid: str) -> None:
        """Publish a guest's current status for other threads to read, unless its driver has been disconnected."""
        if driver := self.drivers.get(uuid):
            self._replace_snapshot(driver, self._status_of(driver), peer_connected=driver.peer_connected)

    def _publish_quarantine(self, quarantine: Quarantine) -> None:
        previous = self._snapshots.get(quarantine.uuid)
        connected = previous is not None and previous.peer_connected  # a quarantine has no failure detector
        self._replace_snapshot(quarantine, quarantine.build_status(), peer_connected=connected)

    def _status_of(self, driver: GuestDriver) -> ReplicaStatus:
        with self.reporting(driver.uuid):
            return driver.build_status()
        return driver.reduced_status(self._internal_errors[driver.uuid])

    def _replace_snapshot(
        self, source: GuestDriver | Quarantine, status: ReplicaStatus, *, peer_connected: bool
    ) -> None:
        uuid = source.uuid
        previous, metrics = self._snapshots.get(uuid), self._metrics.domain(uuid)
        if previous is None:
            metrics.follow_snapshot(partial(self._read_snapshot, uuid))
            metrics.follow_split_brain(partial(self._has_conflict, uuid))
        self._snapshots[uuid] = StatusSnapshot(
            status=replace(status, reserved_bytes=source.ram_pages * PAGE_SIZE),
            alarms=metrics.alarms,
            peer_connected=peer_connected,
            protection_since=protection_since(previous, status),
            published_ns=self._clock(),
            peer_timeout_ns=self._options.peer_timeout,
            source=source,
        )

    def report_change(self, change: StateChange) -> None:
        """Wake the agent, and notify the daemon of a guest's state change. Call publish() for that guest first."""
        wake_agent(self._options.run_dir)
        self._on_change(change)

    # ------------------------------------------------------------ internal errors

    @contextmanager
    def isolating(self, uuid: str) -> Iterator[None]:
        """Return a context in which an exception quarantines the guest. Only for the server thread."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged
            self.quarantine(uuid, error)

    @contextmanager
    def reporting(self, uuid: str) -> Iterator[None]:
        """Return a context in which an exception only raises the guest's alarm. Use it for a block that changes no
        state, and so needs no quarantine. Thread-safe.
        """
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged
            self.report_error(uuid, error)

    def each(self, call: Callable[[GuestDriver], Result | None]) -> list[Result]:
        """Return the results of `call` for all drivers, without None. An exception quarantines that driver's guest."""
        results = []
        for uuid, driver in list(self.drivers.items()):
            try:
                if uuid in self.drivers and (result := call(driver)) is not None:
                    results.append(result)
            except Exception as error:  # noqa: BLE001 - logged
                self.quarantine(uuid, error)
        return results

    def report_error(self, uuid: str, error: Exception) -> None:
        """Raise a guest's alarm for an unexpected exception, and log it unless it repeats the last one. Thread-safe."""
        if isinstance(error, StateError) and uuid not in self.drivers:  # from loading the record, which is no bug
            problem = Problem("record-unreadable", str(error))
        elif failpoints.strict():
            raise error
        else:
            problem = problems.internal_error(error)
        metrics = self._metrics.domain(uuid)
        metrics.internal_error()
        if problem != self._internal_errors.get(uuid):
            self._internal_errors[uuid] = problem
            events = ""
            with suppress(Exception):  # there may be no driver, or the same bug may affect its trace
                events = "".join(f"\n{line}" for line in self.drivers[uuid].trace.lines()[-EVENTS_LOGGED:])
            log.error("%s: %s Other guests are not affected.%s", uuid, problem, events, exc_info=error)

    def quarantine(self, uuid: str, error: Exception) -> None:
        self.report_error(uuid, error)
        cause, backoff, now_ns = self._internal_errors[uuid], self._backoffs[uuid], self._clock()
        if now_ns >= backoff.due_ns:  # errors while it waits must not postpone the next attempt forever
            backoff.on_error(now_ns)
        if quarantine := self.quarantined.get(uuid):
            quarantine.cause = cause
            self._publish_quarantine(quarantine)
            return
        driver = self.drivers.pop(uuid, None)
        self.quarantined[uuid] = quarantine = Quarantine(uuid, driver, cause, self._host.server, self._records)
        if driver:
            driver.disconnect()
        self._publish_quarantine(quarantine)
        log.error("%s: The guest is quarantined. %s See `checkpointd runbook quarantined`.", uuid, cause.message)
        states = driver.machine.state if driver else SecondaryState.WAITING, SecondaryState.QUARANTINED
        change = history.StateChange(
            "secondary",
            quarantine.name,
            uuid,
            *states,
            reason=str(cause),
            time=quarantine.since,
            recorded=True,
            code=cause.code,
        )
        with self.reporting(uuid):
            self.report_change(change)

    def has_quarantined_replica(self, uuid: str) -> bool:
        return uuid in self.quarantined and self.quarantined[uuid].may_have_replica

    def _restart(self, quarantine: Quarantine) -> None:
        """End a guest's quarantine by creating a new driver. If the old replica is unusable and still open, start to
        close it instead; a later call then creates the driver.
        """
        uuid = quarantine.uuid
        record = self._records.load(uuid)
        if failed := quarantine.driver_with_replica(record):
            driver = self._recover_driver(record, quarantine.name, worker=failed.worker)
            driver.inherit(failed, record, quarantine.cause)
        elif quarantine.advance():
            OverwriteCheck(self._records, self._hypervisor, uuid).end()
            driver = self._recover_driver(record, quarantine.name)
            driver.scan_disks(record)
        else:
            return
        self.drivers[uuid] = driver
        del self.quarantined[uuid]
        driver.report_restart(quarantine.cause)
