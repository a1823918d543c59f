"""Starts, queries, reloads and stops this host's secondary and primaries, and the senders of stopped guests."""

from __future__ import annotations

import json
import logging
import signal
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.cluster.local.context import HostContext
from checkpointd.cluster.local.daemon_options import per_guest, with_overrides
from checkpointd.cluster.local.daemon_replies import REPLICA_STATES, STATUS_TIMEOUT, DaemonReplies, status_of
from checkpointd.cluster.local.learners import StoppedGuestSenders
from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.local.services import SECONDARY, Service, choose_services, kill_process
from checkpointd.cluster.local.settings import Drift, drift
from checkpointd.daemon import options, paths, registry
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.daemon.control import send_command
from checkpointd.daemon.dispatch import Request
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.states import SecondaryState
from checkpointd.daemon.status import PrimaryStatus, SecondaryStatus
from checkpointd.ha import requests
from checkpointd.ha.schema import ClusterState, GuestSpec, Host
from checkpointd.primary.switchover_client import Handover
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import CheckpointdError, DaemonError, problem_of
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id, is_alive, is_stopped, kill

log = logging.getLogger(__name__)

START_TIMEOUT: Final = 10.0  # s to wait for a new engine's control socket; after that it is merely UNRESPONSIVE
START_POLL: Final = 0.02  # s; a daemon's registration raises no event
DETACH_GRACE: Final = 10.0  # s for an engine to undo its changes to the domain and exit, before it is killed
RESTART_DELAY: Final = 1.0  # s between two starts of a secondary that keeps exiting


class Daemons:
    """Thread-safe, provided that each guest has at most one action at a time, and one thread calls query()."""

    def __init__(self, context: HostContext) -> None:
        self._context, self._options = context, context.options
        self._run_dir, self._factor = context.run_dir, context.timeout_factor
        self._services = choose_services(context.run_dir, context.state_dir, context.wake)
        self.senders = StoppedGuestSenders(context.records, context.run_dir, context.options.environment, context.clock)
        self.statuses: Probes[DaemonEntry, PrimaryStatus | SecondaryStatus] = Probes(
            STATUS_TIMEOUT * self._factor, context.wake
        )
        self.last = DaemonReplies(primaries={}, is_secondary_unresponsive=False)  # the last result of query()
        self._drifts: dict[Service, tuple[DaemonEntry, Mapping[str, str], Drift]] = {}  # the last results of _drift()
        self._restartable: DaemonEntry | None = None  # the secondary, unless a failover may need it; as last observed
        self._starting = threading.Lock()  # protects the next two
        self._secondary_stopped: DaemonEntry | None = None  # the last one that was sent SIGTERM
        self._secondary_started: float | None = None  # by the context's clock; None: it has been seen to run since

    def entry(self, service: Service) -> DaemonEntry | None:
        """Return the registration of a daemon, also of one that the agent has not started."""
        role = "secondary" if service.uuid is None else "primary"
        entries = registry.running(self._run_dir)
        return next((entry for entry in entries if entry.role == role and service.uuid in (None, entry.id)), None)

    def query(self, uuids: Iterable[str], poll: requests.AgentPoll) -> DaemonReplies:
        """Return the replies of the primaries of `uuids` and of the secondary, to which `poll` is sent."""
        # The services come before the registrations, which a starting daemon does not have yet.
        found = DaemonReplies(
            primaries=dict.fromkeys(uuid for uuid in uuids if self._services.exists(Service(uuid))),
            is_secondary_unresponsive=self._services.exists(SECONDARY),
        )
        self._restartable = None
        queries = {entry: partial(status_of, entry, poll, self._factor) for entry in registry.running(self._run_dir)}
        for entry, status in self.statuses.run(queries).items():
            if isinstance(status, SecondaryStatus):
                found.is_secondary_unresponsive = False
                found.secondary_ready = not (self._secondary_drift(entry).names or status.stopping)
                self._restartable = entry if _is_restartable(status) else None
                found.retained = status.retained_bytes
                found.state_problem = status.state_problem
                found.replicas = {each.uuid: each for each in status.domains}
            elif entry.role == "secondary":
                found.is_secondary_unresponsive = True
            elif entry.role == "primary":
                found.primaries[entry.id], found.entries[entry.id] = status, entry
        self.last = found
        return found

    # ------------------------------------------------------------ actual and desired settings

    def _start(self, service: Service, settings: Mapping[str, str], overrides: Mapping[str, str]) -> None:
        """Start a daemon with the host's options `settings` and the guest's own options `overrides`. `settings` is also
        written to a file, to detect later that the daemon is outdated. Raises DaemonError and OSError.
        """
        file = self._options_file(service)
        # Not with put(): retries on a full file system would use up the space that is reserved for takeovers.
        (paths.private(file.parent) / file.name).write_bytes(json.dumps(settings).encode())
        self._services.start(service, with_overrides(settings, overrides))

    def _options_file(self, service: Service) -> Path:
        return self._run_dir / "services" / f"{service.name}.json"

    def _given_options(self, service: Service) -> dict[str, str] | None:
        """Return the options with which an agent has last started a service since this host booted, if any."""
        with suppress(OSError, ValueError):
            return dict(json.loads(self._options_file(service).read_bytes()))
        return None

    def _drift(self, service: Service, entry: DaemonEntry, desired: Mapping[str, str]) -> Drift:
        """Compare a daemon's settings with the desired ones, and log a new difference."""
        if (last := self._drifts.get(service)) and last[:2] == (entry, desired):
            return last[2]
        given = self._given_options(service) if self._services.exists(service) else None
        found = drift(PrimaryOptions if service.uuid else SecondaryOptions, desired, entry.settings, given)
        if found.names:
            log.info("The %s differs from the cluster's settings in: %s.", service.name, ", ".join(found.names))
        self._drifts[service] = entry, desired, found
        return found

    def _secondary_drift(self, entry: DaemonEntry) -> Drift:
        return self._drift(SECONDARY, entry, self._options.for_secondary())

    def is_engine_outdated(self, uuid: str, daemons: DaemonReplies, state: ClusterState) -> bool:
        guest, status = state.guests.get(uuid), daemons.primaries.get(uuid)
        if guest is None or status is None or status.term != guest.record.term:
            return False
        if host := state.hosts.get(guest.record.standby or ""):
            address = options.SecondaryAddress(host.address, host.control_port, host.bulk_port, host.fallbacks)
            if status.secondary != str(address):
                return True
        return self._drift(Service(uuid), daemons.entries[uuid], self._options.for_engine()).needs_restart

    # ------------------------------------------------------------ the secondary

    def ensure_secondary(self, *, may_restart: bool = False) -> Problem | None:
        """Start the secondary unless it exists, without waiting for it. Return why it is not running as desired.

        With `may_restart`, a secondary with outdated settings is stopped, and a later call starts the next one. Pass it
        only if the last observed state of the cluster is current.
        """
        with self._starting:
            try:
                return self._ensure_secondary(may_restart=may_restart)
            except CheckpointdError as error:
                return problem_of(error)
            except OSError as error:
                return Problem("local-io-error", f"{error}.", "Check the free space of the run directory.")

    def _ensure_secondary(self, *, may_restart: bool) -> Problem | None:
        if entry := self.entry(SECONDARY):
            self._secondary_started = None
            return self._correct_secondary(entry, may_restart=may_restart)
        if self._services.exists(SECONDARY):
            is_exiting = self._secondary_stopped is not None and is_alive(_process_of(self._secondary_stopped))
            if is_exiting or not may_restart or self._given_options(SECONDARY) in (None, self._options.for_secondary()):
                return None
            # It serves no guest. If it cannot listen on an old address, systemd would restart it forever.
            self._services.kill(SECONDARY)
            self._secondary_started = None
        last, now = self._secondary_started, self._context.now()
        problem = None
        if last is not None:
            message = "The secondary has exited at its start, so this host cannot be a standby. It is restarted."
            problem = Problem("secondary-failed", message, self._services.last_error(SECONDARY))
        if last is None or now - last >= RESTART_DELAY:
            self._secondary_started = now
            self._start(SECONDARY, self._options.for_secondary(), {})
        return problem

    def _correct_secondary(self, entry: DaemonEntry, *, may_restart: bool) -> Problem | None:
        """Handle a running secondary whose settings differ from the cluster's. With `may_restart`, stop it once that
        would prevent no failover, so that a new one starts. Return a problem if a restart cannot correct it.
        """
        found = self._secondary_drift(entry)
        if not found.names:
            return None
        if not (found.needs_restart and self._services.exists(SECONDARY)):
            return Problem(
                "foreign-secondary",
                f"A secondary (pid {entry.pid}) differs from the cluster's settings in: {', '.join(found.names)}. This "
                "host cannot be a standby.",
                "Stop that secondary, and remove such flags from its unit. The agent then starts its own.",
            )
        if may_restart and entry == self._restartable and entry != self._secondary_stopped:
            log.info("Restarting the secondary with the new settings. Its guests are resynced.")
            self._secondary_stopped = entry
            kill(_process_of(entry), signal.SIGTERM)
        return None

    def command_secondary(self, request: Request[None]) -> None:
        """Send the secondary a command for one guest. Raises CheckpointdError."""
        entry = self.entry(SECONDARY)
        if entry is None:
            raise DaemonError("The secondary is not running. The agent starts it, and retries. See its log.")
        send_command(entry, request)

    def reload_secondary(self) -> None:
        """Have a running secondary reload its options. A failure is only logged."""
        if entry := self.entry(SECONDARY):
            try:
                send_command(entry, requests.ReloadSecondary(), self._factor)
            except CheckpointdError as error:
                log.warning("The secondary has not reloaded its options. %s Run `checkpointd reload`.", error)

    def kill_secondary(self) -> None:
        if entry := self.entry(SECONDARY):
            kill_process(_process_of(entry))

    # ------------------------------------------------------------ engines

    def has_engine(self, uuid: str) -> bool:
        return self._services.exists(Service(uuid)) or self.entry(Service(uuid)) is not None

    def start_engine(self, uuid: str, spec: GuestSpec) -> None:
        """Start the primary, and wait for its control socket, so that a failure is reported with its message."""
        service = Service(uuid)
        self._start(service, self._options.for_engine(), per_guest(uuid, spec.options))
        deadline, seen = time.monotonic() + START_TIMEOUT * self._factor, not self._services.queues_starts
        while not self.entry(service):
            exists, late = self._services.exists(service), time.monotonic() >= deadline
            if not exists and (seen or late):
                raise DaemonError(f"The primary of {spec.name} has exited. {self._services.last_error(service)}")
            if late:
                return
            seen |= exists
            time.sleep(START_POLL)

    def check_options(self, uuid: str, options: Mapping[str, str]) -> None:
        """Raise CheckpointdError if the guest has a primary here that would refuse these options of its spec."""
        if entry := self.entry(Service(uuid)):
            send_command(entry, requests.CheckReload(per_guest(uuid, options)), self._factor)

    def reload_engine(self, uuid: str, overrides: Mapping[str, str]) -> None:
        service = Service(uuid)
        if entry := self.entry(service):
            send_command(entry, requests.Reload(overrides), self._factor)
            self._services.store_options(service, with_overrides(self._options.for_engine(), overrides))

    def stop_engine(self, uuid: str) -> None:
        service = Service(uuid)
        if entry := self.entry(service):
            grace = 0.0
            if not is_stopped(entry.pid):
                with suppress(CheckpointdError):  # it hangs, or is exiting
                    send_command(entry, requests.Detach())
                    grace = DETACH_GRACE * self._factor
            kill_process(_process_of(entry), grace)
        self._services.kill(service)

    def forget_engine(self, uuid: str) -> None:
        """Remove the options that an earlier engine of the guest may have left."""
        self._services.kill(Service(uuid))

    def start_learner(self, spec: GuestSpec, host: Host) -> None:
        """Have the guest's engine copy its disks to `host`. Raises CheckpointdError."""
        entry = self.entry(Service(spec.info.uuid))
        if entry is None:
            raise DaemonError(f"{spec.name} has no primary that could copy its disks. See `checkpointd status`.")
        send_command(entry, requests.SetLearner(host), self._factor)

    def stop_learner(self, uuid: str) -> None:
        self.senders.stop(uuid)
        if entry := self.entry(Service(uuid)):
            send_command(entry, requests.SetLearner(None), self._factor)

    def start_switchover(self, uuid: str, *, urgent: bool) -> None:
        entry = self.entry(Service(uuid))
        if entry is None:
            raise DaemonError("The guest's primary is not running. Retry when `checkpointd status` shows `protected`.")
        Handover(entry, urgent=urgent).wait()


def _process_of(entry: DaemonEntry) -> HostIdentity:
    return HostIdentity(boot_id(), entry.pid, entry.start_time)


def _is_restartable(secondary: SecondaryStatus) -> bool:
    """Return whether the secondary can be restarted without preventing a failover: each replica is still syncing, or
    its owner is connected and reports no failure.
    """
    replicas = (each for each in secondary.domains if each.state in REPLICA_STATES)
    return not secondary.stopping and all(
        each.state is SecondaryState.SYNCING or (each.state is SecondaryState.STANDBY and not each.peer_fitness.failure)
        for each in replicas
    )
