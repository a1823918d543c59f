"""Runs a secondary's drills, one at a time, on the server thread. Their blocking steps run on the drill thread."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final, Protocol, assert_never

from checkpointd.daemon.drill import DrillOutcome, DrillPhase, DrillProgress, DrillResult, DrillSettings
from checkpointd.daemon.history import DRILL_ROLE, StateChange
from checkpointd.daemon.states import SecondaryState
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.secondary.drill import machine as m
from checkpointd.secondary.drill.results import DrillResults
from checkpointd.secondary.drill.steps import DrillSteps
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.guest.event_queue import EventQueue
from checkpointd.secondary.guest.host import Host
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import DrillAbortedError
from checkpointd.util.jobs import JobQueue
from checkpointd.util.proc import is_alive
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

KEPT: Final = 8  # drills that can be polled; the next one may start before a command has read its result


class Guests(Protocol):
    """The part of GuestTable that drills use."""

    drill_results: DrillResults

    def statuses(self) -> list[ReplicaStatus]: ...
    def reporting(self, uuid: str) -> AbstractContextManager[None]: ...
    def report_change(self, change: StateChange) -> None: ...


@dataclass(frozen=True, slots=True)
class _Drill:
    guest: GuestDriver
    client: HostIdentity  # the command's process
    machine: m.DrillMachine
    steps: DrillSteps


class DrillDriver:
    """Runs each drill's state machine and its steps, and reports the progress to the `checkpointd drill` command. Only
    poll() may be called from another thread than the server thread.
    """

    def __init__(self, host: Host, guests: Guests) -> None:
        self._host, self._guests = host, guests
        self._events = EventQueue[tuple[_Drill, m.Event]](host.server, self._on_queued)
        self._jobs = JobQueue(JobThread("drill"), self._events)
        self._current: _Drill | None = None
        self._recent: deque[_Drill] = deque(maxlen=KEPT)  # newest first
        self._unremoved: list[DrillSteps] = []  # only for the drill thread

    def start(self, guest: GuestDriver, client: HostIdentity, settings: DrillSettings) -> None:
        """Start a drill, which lasts at most as long as the process `client`. Raises DrillAbortedError to refuse it,
        and HypervisorError.
        """
        self._jobs.submit(self._retry_removals)  # also before a refusal, because these copies hold memory
        if refusal := self._refusal(guest, settings):
            raise DrillAbortedError(f"The drill was not started, and nothing was changed. {refusal}")
        machine = m.DrillMachine(guest.uuid, settings, self._host.clock(), time.time())
        steps = DrillSteps(self._host.hypervisor.drills, settings, guest.worker.disks.verify)
        self._current = _Drill(guest, client, machine, steps)
        self._recent.appendleft(self._current)
        log.info("%s: Starting a drill.", guest.label)

    def _refusal(self, guest: GuestDriver, settings: DrillSettings) -> str | None:
        if self._current:
            return f"A drill of {self._current.guest.name} is in progress on this host. Retry when it has ended."
        if guest.state is not SecondaryState.STANDBY or guest.session is None:
            return f"The replica's state is {guest.state}. Retry when `checkpointd status` shows it as standby."
        if other := next((each for each in self._guests.statuses() if each.state in m.TAKING_OVER), None):
            return f"This host is taking {other.name} over. Retry when that guest runs."
        shortage, displaced = self._host.readiness.drill_shortage(guest.session[1].info, 2 * settings.buffer)
        if not shortage:
            self._jobs.submit(self._host.retentions.free, displaced)
        return shortage

    def poll(self, client: HostIdentity, probe_status: int | None) -> DrillProgress:
        """Return the progress of the drill that the process `client` has started. `probe_status` is the probe's exit
        status, once it has exited. Raises DrillAbortedError if the drill is unknown, as after a restart.
        """
        drill = next((each for each in list(self._recent) if each.client == client), None)
        if drill is None:
            raise DrillAbortedError("The secondary has restarted, which has aborted the drill. Repeat the command.")
        if probe_status is not None:
            self._events.put((drill, drill.steps.problem() or m.ProbeExited(probe_status)))
        phase, steps = drill.machine.phase, drill.steps
        return DrillProgress(
            phase=phase,
            copied_percent=steps.copied_percent,
            namespace=steps.access.namespace,
            environment=steps.access.environment,
            result=None if drill is self._current else drill.machine.result,
        )

    def tick(self) -> None:
        if (drill := self._current) is None:
            return
        with self._guests.reporting(drill.guest.uuid):
            disks = drill.steps.snapshot.disks
            delays_epoch = bool(disks and disks.is_taken and drill.guest.waits_for_sync)
            self._handle(
                drill, drill.steps.problem() or m.Tick(client_alive=is_alive(drill.client), delays_epoch=delays_epoch)
            )
            for status in self._guests.statuses() if drill.machine.phase is DrillPhase.CHECKING else ():
                if status.uuid == drill.guest.uuid:
                    self._handle(drill, m.Checked(status.suspect or status.not_ready or status.fitness.failure))

    def on_state_change(self, change: StateChange) -> None:
        if self._current:
            self._handle(self._current, change)

    def release_memory(self, name: str) -> bool:
        """Abort a running drill, because guest `name` needs memory for its replica. Return whether one was running."""
        if drill := self._current:
            self._handle(drill, m.abort(f"The replica of {name} needs the copy's memory."))
        return drill is not None

    def close(self) -> None:
        """Interrupt a running drill, remove its copy of the guest, and join the drill thread. Idempotent."""
        self._events.disconnect()
        drill, self._current = self._current, None
        if drill:
            drill.steps.interrupt()
            self._submit(drill, lambda: self._remove(drill.steps))
        self._jobs.close()
        self._retry_removals()

    def _on_queued(self, queued: tuple[_Drill, m.Event] | Exception) -> None:
        assert not isinstance(queued, Exception), "each step returns its errors"
        self._handle(*queued)

    def _handle(self, drill: _Drill, event: m.Event) -> None:
        steps, machine = drill.steps, drill.machine
        with self._guests.reporting(drill.guest.uuid):
            phase, result = machine.handle(event, self._host.clock()), machine.result
            match phase:
                case None | DrillPhase.CHECKING | DrillPhase.PROBING:
                    pass  # no job belongs to these phases
                case DrillPhase.COPYING:
                    drill.guest.attach_snapshot(steps.snapshot)
                    self._submit(drill, lambda: steps.attempt(steps.copy))
                case DrillPhase.RESUMING:
                    self._submit(drill, lambda: steps.attempt(steps.resume))
                case DrillPhase.CONFIRMING:
                    self._submit(drill, lambda: steps.attempt(steps.confirm))
                case DrillPhase.REMOVING:
                    try:
                        steps.interrupt()
                    finally:
                        self._submit(drill, lambda: self._remove(steps))
                case DrillPhase.RECORDING:
                    assert result is not None, "the copy has been removed"
                    self._submit(drill, lambda: self._record(drill.guest.uuid, result))
                case DrillPhase.DONE:
                    assert result is not None, "the copy has been removed"
                    self._current = None
                    self._report(drill.guest, result)
                case _:
                    assert_never(phase)

    def _submit(self, drill: _Drill, step: Callable[[], m.Event]) -> None:
        self._jobs.submit(lambda: (drill, step()))

    def _report(self, guest: GuestDriver, result: DrillResult) -> None:
        log.log(logging.ERROR if result.outcome is DrillOutcome.FAILED else logging.INFO, "%s: %s", guest.label, result)
        code = result.problem.code if result.problem else None
        change = StateChange(DRILL_ROLE, guest.name, guest.uuid, "running", result.outcome, str(result), code=code)
        self._guests.report_change(change)

    # ------------------------------------------------------------ on the drill thread

    def _remove(self, steps: DrillSteps) -> m.Removed:
        if (removed := steps.remove()).error:
            self._unremoved.append(steps)
        return removed

    def _retry_removals(self) -> None:
        self._unremoved = [steps for steps in self._unremoved if steps.remove().error]

    def _record(self, uuid: str, result: DrillResult) -> m.Recorded:
        with self._guests.reporting(uuid):
            self._guests.drill_results.store(uuid, result)
        return m.Recorded()
