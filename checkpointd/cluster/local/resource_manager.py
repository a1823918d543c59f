"""Observes the agent's own host, and executes the reconciler's actions on it."""

from __future__ import annotations

import argparse
import json
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar, assert_never

import checkpointd
from checkpointd.cluster.local import final_disks, volumes
from checkpointd.cluster.local.learners import StoppedGuestSenders, report_of
from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.local.services import SECONDARY, Service, choose_services, kill_process, variables
from checkpointd.cluster.local.settings import Drift, drift
from checkpointd.cluster.local.volume_check import VolumeCheck
from checkpointd.cluster.local.volume_reports import VolumeReports
from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
)
from checkpointd.daemon import host_config, options, paths, poweroff, registry
from checkpointd.daemon.agent_wake import wake_agent
from checkpointd.daemon.config import PER_GUEST, PrimaryOptions, SecondaryOptions
from checkpointd.daemon.control import send_command
from checkpointd.daemon.dispatch import Request
from checkpointd.daemon.failure import last_exit
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.states import CLAIMABLE, PrimaryState, SecondaryState
from checkpointd.daemon.status import GuestStatus, LearnerStatus, PrimaryStatus, ReplicaStatus, SecondaryStatus
from checkpointd.daemon.units import parse_size
from checkpointd.devices.block.tracking.write_evidence import Extents
from checkpointd.ha import consent, permits, requests, start_gate
from checkpointd.ha.containment import SourceCopy
from checkpointd.ha.handovers import HandoverFile
from checkpointd.ha.ownership import TRACKED, Copy, Lineage, Ownership, PeerAddress, boots_from_disks
from checkpointd.ha.position import load_position
from checkpointd.ha.schema import ClusterState, Desired, GuestSpec, Host
from checkpointd.ha.start_rules import StartAttempt
from checkpointd.ha.term import BEFORE_BOOT, Cause, TermRecord
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, EndReason, LocalGuest, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.primary.switchover_client import Handover, retain_memory
from checkpointd.util import codec, selector
from checkpointd.util.atomic import put_volatile
from checkpointd.util.check_result import CheckResult, refused
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.definition import Conversion
from checkpointd.util.domain_info import ArbiterKind, HostIdentity, identity_of
from checkpointd.util.errors import (
    CheckpointdError,
    DaemonError,
    DomainBusyError,
    HypervisorError,
    NoSuchDomainError,
    OwnershipError,
    RefusedError,
    StateError,
    UsageError,
    problem_of,
)
from checkpointd.util.problem import Problem
from checkpointd.util.proc import boot_id, is_alive, is_stopped, kill
from checkpointd.util.threads import JobThread

if TYPE_CHECKING:
    from checkpointd.secondary.guest.readiness import ReadinessCheck

log = logging.getLogger(__name__)

STATUS_TIMEOUT: Final = 0.5  # s that a report waits for the daemons; each normally replies within milliseconds
# The secondary's default in a cluster. It exceeds the primary's, so that a cut link leaves the guest where it is.
PEER_TIMEOUT: Final = "2500ms"
START_TIMEOUT: Final = 10.0  # s to wait for a new engine's control socket; after that it is merely UNRESPONSIVE
START_POLL: Final = 0.02  # s; a daemon's registration raises no event
DETACH_GRACE: Final = 10.0  # s for an engine to undo its changes to the domain and exit, before it is killed
RETAIN_WAIT: Final = 3.0  # s that one action waits for memory to be retained, so that it is not reported as overdue
# s that an action waits for the start gate to admit a boot. It exceeds the 40 s that libxl allows a hotplug script.
ADMISSION_WAIT: Final = 60.0
PLAN_WAIT: Final = 10.0  # s for another command's check of the same guest; only a restart takes longer
RESTART_DELAY: Final = 1.0  # s between two starts of a secondary that keeps exiting
CHECK_VALIDITY: Final = 60.0  # s for which a passed check of a guest's requirements is not repeated
BOOT_MEMORY: Final = 1.1  # times a guest's memory; includes Xen's overhead, and the video memory of a small guest
MEMORY_STEP: Final = 64 << 20  # bytes; see HostReport.free_memory

_LEVELS: Final = {PrimaryState.MIRRORED: EngineState.MIRRORED, PrimaryState.PROTECTED: EngineState.PROTECTED}
_REPLICA_STATES: Final = {
    SecondaryState.SYNCING: ReplicaState.SYNCING,
    SecondaryState.STANDBY: ReplicaState.STANDBY,
    SecondaryState.ENGINE_LOST: ReplicaState.STANDBY,
    SecondaryState.PEER_LOST: ReplicaState.PEER_LOST,
    SecondaryState.CLAIMING: ReplicaState.CLAIMING,
    SecondaryState.CLAIMED: ReplicaState.CLAIMED,
    SecondaryState.PROMOTING: ReplicaState.PROMOTING,
    SecondaryState.FAILED: ReplicaState.FAILED,
}
_NO_DOMAIN: Final = LocalGuest()
_UNKNOWN: Final = LocalGuest(DomainState.UNKNOWN)
_Report = TypeVar("_Report", EngineReport, ReplicaReport)
_DescriptionKey: TypeAlias = tuple[str, Hashable]  # a guest's UUID, and a value that changes with its description


@dataclass(slots=True, kw_only=True)
class _Daemons:
    """The replies of this host's daemons."""

    primaries: dict[str, PrimaryStatus | None]  # by UUID; None: it exists, and does not respond
    is_secondary_unresponsive: bool
    secondary_ready: bool = False
    entries: dict[str, DaemonEntry] = field(default_factory=dict)  # of the primaries, by UUID
    state_problem: Problem | None = None
    replicas: dict[str, ReplicaStatus] = field(default_factory=dict)  # by UUID
    retained: Mapping[str, int] = field(default_factory=dict)  # see SecondaryStatus.retained_bytes

    def engine(self, uuid: str) -> EngineReport | None:
        if (status := self.primaries.get(uuid)) is None:
            return EngineReport(state=EngineState.UNRESPONSIVE) if uuid in self.primaries else None
        if status.state is PrimaryState.HANDED_OVER:
            state = EngineState.HANDED_OVER
        elif status.peer_lost:
            state = EngineState.PEER_LOST
        else:
            state = _LEVELS.get(status.state, EngineState.SYNCING)
        report = EngineReport(
            state=state,
            unfit=bool(status.fitness.fault) or status.awaits_yield,
            awaits_storage=status.awaits_storage,
            standby_slow=status.standby_slow,
            backs_off=status.backs_off,
            device_model_needs_renewal=status.device_model_needs_renewal,
            remaining_bytes=status.sync.remaining_bytes if status.sync else 0,
            sync_rate=parse_size(rate) if (rate := status.options.in_effect.get("sync-rate")) else None,
            options=status.options.overrides,
            term=status.term,
            mode=status.mode,
            memory_problem=status.memory_problem,
            memory_refusal=status.memory_refusal,
            memory_obstacle=status.memory_obstacle,
        )
        return _with_evidence(report, status)

    def replica(self, uuid: str) -> ReplicaReport | None:
        status = self.replicas.get(uuid)
        if status and status.reason and status.reason.code == "replica-quarantined":
            return ReplicaReport(state=ReplicaState.UNRESPONSIVE)
        if status is None or status.state not in _REPLICA_STATES:
            return None
        report = ReplicaReport(
            state=_REPLICA_STATES[status.state], term=status.term, handover=status.handover, not_ready=status.not_ready
        )
        return _with_evidence(report, status)

    @property
    def memory_balance(self) -> int:
        """The bytes to add to the host's free memory: retained memory can be freed, and a guest without a checkpoint
        here needs the rest of its memory for its sync or its boot.
        """
        waiting = (each for each in self.replicas.values() if each.state in (SecondaryState.SYNCING, *CLAIMABLE))
        mirrored = (each for each in waiting if each.copy_to_promote in (None, "disks"))
        return sum(self.retained.values()) - sum(max(0, each.reserved_bytes - each.replica_bytes) for each in mirrored)

    def learner(self, uuid: str) -> LearnerStatus | None:
        status = self.primaries.get(uuid)
        return status.learner if status else None

    def disk_bytes(self, uuid: str) -> int | None:
        status = self.primaries.get(uuid)
        return status.disks.bytes if status and status.disks else None


class LocalHost:
    """The agent's access to this host's hypervisor, daemons, ownership records and volumes. Thread-safe, provided that
    each guest has at most one action at a time.
    """

    def __init__(
        self,
        *,
        run_dir: Path,
        state_dir: Path,
        host: Host,
        cluster_uuid: str = "",
        config: Path | None = None,
        timeout_factor: float = 1.0,
        clock: Clock = MONOTONIC,
    ) -> None:
        """`host` is this host's entry in etcd. `config` is the daemons' configuration file, or None for the default.
        `timeout_factor` multiplies the timeouts for the daemons. Raises UsageError if the secondary's configuration is
        invalid, and HypervisorError.
        """
        self._run_dir, self._state_dir, self._host = run_dir, state_dir, host
        self._cluster_uuid = cluster_uuid
        # The options of both daemons. The agent serves their metrics.
        self._common = {
            "run-dir": str(run_dir),
            "state-dir": str(state_dir),
            "namespace": host.name,
            "no-metrics": "yes",
            **({"config": str(config)} if config else {}),
        }
        self._config, self._factor, self._clock = config, timeout_factor, clock
        if "secondary" in host_config.configured("peer-timeout", config) or any(
            os.environ.get(name) for name in variables({"peer-timeout": ""})
        ):
            self._secondary_defaults = {}
        else:
            self._secondary_defaults = {"peer-timeout": PEER_TIMEOUT}
        secondary = self._secondary_configuration()
        self._common["hypervisor"] = secondary.hypervisor  # the agent's, even if the file changes
        self._allow = UnsafeOptions.of_host(secondary)
        self.hypervisor = choose_hypervisor(secondary.hypervisor, run_dir, host.name, self._allow)
        self.records = self.hypervisor.records(state_dir)
        wake = partial(wake_agent, run_dir)
        self._services = choose_services(run_dir, state_dir, wake)
        self._senders = StoppedGuestSenders(self.records, run_dir, os.environ | variables(self._common), clock)
        self._observing = threading.Lock()  # protects the fields up to the next lock
        self._statuses: Probes[DaemonEntry, PrimaryStatus | SecondaryStatus] = Probes(
            STATUS_TIMEOUT * timeout_factor, wake
        )
        self._volume_tests: Probes[str, volumes.VolumeTest] = Probes(STATUS_TIMEOUT * timeout_factor, wake)
        self._intact: set[str] = set()  # guests whose volumes have passed an inspection, which is too slow to repeat
        self._suspect: set[str] = set()  # the guests whose last report had `awaits_storage`
        self._volume_reports = VolumeReports(self.records, timeout_factor, wake)
        self._lookups: Probes[_DescriptionKey, DomainInfo] = Probes(0, wake)
        self._copies = final_disks.CopyMonitor(self.records, STATUS_TIMEOUT * timeout_factor, wake, self._now)
        self._descriptions: dict[_DescriptionKey, DomainInfo] = {}
        self._hypervisor_error = ""  # the last one that was logged
        self._cpu: CpuPolicy | None = None  # it changes only when the host reboots
        self._drifts: dict[Service, tuple[DaemonEntry, Mapping[str, str], Drift]] = {}  # the last results of _drift()
        self._restartable: DaemonEntry | None = None  # the secondary, unless a failover may need it; as last observed
        self._starting = threading.Lock()  # protects the next two
        self._secondary_stopped: DaemonEntry | None = None  # the last one that was sent SIGTERM
        self._secondary_started: float | None = None  # by _now(); None: it has been seen to run since
        self._volume_check = VolumeCheck(timeout_factor)
        self._conversions: dict[str, threading.Lock] = {}  # by UUID
        self._boots: dict[str, Future[None]] = {}  # by UUID: the last one, which may outlast its action
        self._preparing = threading.Lock()  # protects the next one, and the volumes
        self._replicas: Mapping[str, ReplicaStatus] = {}  # by UUID, as last observed
        self._retained: Mapping[str, int] = {}  # SecondaryStatus.retained_bytes, as last observed
        self._prepared: dict[str, tuple[float, DomainInfo, Hashable]] = {}  # by UUID: the last passed check

    @property
    def name(self) -> str:
        """The name of this host in the cluster."""
        return self._host.name

    def _now(self) -> float:
        """Return the clock's time in s."""
        return self._clock() / 1e9

    # ------------------------------------------------------------ observing

    def observe(self, state: ClusterState, poll: requests.AgentPoll) -> HostReport:
        """Return the report of this host, within about STATUS_TIMEOUT seconds. Raises DaemonError if the run directory
        is unreadable. `poll` is sent to the secondary.

        The order of the queries is that in which a change takes effect. A promotion creates the domain before the
        replica ends, and clears `never_ran` before the guest runs; an engine records the end of its domain before it
        exits. So the daemons are queried first, then the domains, then the records.
        """
        with self._observing:
            self._host = state.hosts.get(self._host.id, self._host)
            uuids = sorted({*state.guests, *self.records.uuids()})
            daemons = self._query_daemons(uuids, poll)
            self._replicas, self._retained = daemons.replicas, daemons.retained
            domains, free_memory = self._query_hypervisor()
            guests: dict[str, GuestReport] = {}
            wanted: dict[_DescriptionKey, DomainInfo] = {}
            for uuid in uuids:
                domain = _UNKNOWN if domains is None else domains.get(uuid, _NO_DOMAIN)
                report = self._guest_report(uuid, domain, daemons.engine(uuid), daemons.replica(uuid))
                if learner := daemons.learner(uuid) or self._senders.status(uuid):
                    report = replace(report, learner=report_of(learner))
                known = state.guests.get(uuid)
                # An owner that has lost its record has no trace of the guest, and must still report that problem.
                owns = known and known.record.owner == self._host.id and known.spec.desired is not Desired.UNMANAGED
                if not (report.stored or owns or (known and report != GuestReport())):
                    continue
                if report.engine and self._is_engine_outdated(uuid, daemons, state):
                    report = replace(report, engine=replace(report.engine, outdated=True))
                if daemons.is_secondary_unresponsive:
                    report = replace(report, replica=ReplicaReport(state=ReplicaState.UNRESPONSIVE))
                if report.stored and report.stored.is_owner and domain.info and domain.state is DomainState.RUNNING:
                    wanted[uuid, (identity_of(domain.info), report.stored.record.term, daemons.disk_bytes(uuid))] = (
                        domain.info
                    )
                guests[uuid] = report
            for uuid, result in self._test_volumes(guests).items():
                guests[uuid] = _with_volume_test(guests[uuid], result)
            self._suspect = {uuid for uuid, report in guests.items() if report.awaits_storage}
            for uuid, measured in self._volume_reports.observe(guests, self._now()).items():
                guests[uuid] = replace(guests[uuid], volumes=measured)
            for uuid, copy in self._copies.reports(_stopped_guests(guests, state)).items():
                guests[uuid] = replace(guests[uuid], copy=copy)
            for (uuid, _), info in self._describe(wanted).items():
                # The guest controls `nr_pfns`. With an invalid value, the other hosts would reject the entire report.
                if info.nr_pfns and not info.p2m_problem:
                    guests[uuid] = replace(guests[uuid], info=info)
        covered = {*daemons.primaries, *(uuid for uuid, report in guests.items() if report.stored)}
        running = (each.info for each in (domains or {}).values() if each.info and each.state is DomainState.RUNNING)
        return HostReport(
            version=checkpointd.__version__,
            secondary_ready=daemons.secondary_ready,
            mirrors=True,
            poweroff_announced=poweroff.is_announced(self._run_dir),
            powering_off=poweroff.has_begun(self._run_dir),
            free_memory=max(0, free_memory + daemons.memory_balance) // MEMORY_STEP * MEMORY_STEP,
            cpu=str(self._cpu) if self._cpu and self._cpu.features else "",
            guests=guests,
            state_problem=daemons.state_problem,
            other_guests=tuple(sorted(info.name for info in running if info.uuid not in covered)),
        )

    def _query_daemons(self, uuids: Iterable[str], poll: requests.AgentPoll) -> _Daemons:
        # The services come before the registrations, which a starting daemon does not have yet.
        found = _Daemons(
            primaries=dict.fromkeys(uuid for uuid in uuids if self._services.exists(Service(uuid))),
            is_secondary_unresponsive=self._services.exists(SECONDARY),
        )
        self._restartable = None
        queries = {entry: partial(_status_of, entry, poll, self._factor) for entry in registry.running(self._run_dir)}
        for entry, status in self._statuses.run(queries).items():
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
        return found

    def _query_hypervisor(self) -> tuple[dict[str, LocalGuest] | None, int]:
        """Return the local guests and the free memory; None and 0 if the hypervisor does not respond."""
        try:
            found = self.hypervisor.guests(), self.hypervisor.free_memory()
        except HypervisorError as error:
            if str(error) != self._hypervisor_error:
                log.error("The state of this host's guests is unknown, so none is started or stopped. %s", error)
            self._hypervisor_error = str(error)
            return None, 0
        self._hypervisor_error = ""
        with suppress(HypervisorError):
            self._cpu = self._cpu or self.hypervisor.capacity().cpu
        return found

    def _guest_report(
        self, uuid: str, domain: LocalGuest, engine: EngineReport | None, replica: ReplicaReport | None
    ) -> GuestReport:
        report = GuestReport(
            domain=domain.state,
            held=self._is_held(uuid, domain),
            end=domain.end,
            device_model_lost=domain.device_model_lost,
            output_blocked=domain.output_blocked,
            engine=engine,
            replica=replica,
        )
        try:
            record = self._own_record(uuid)
        except StateError as error:
            return replace(report, restored=True, problem=problem_of(error))
        return replace(
            report,
            stored=StoredRecord.of(record),
            engine_exit=last_exit(self._run_dir, uuid) if record.arbiter is ArbiterKind.CLUSTER else None,
            restored=record.copy is Copy.UNKNOWN,
            permitted=permits.is_permitted(self.records, self._run_dir, record),
            never_ran=record.never_ran,
            by_yield=record.last_yield is not None,
            up_to_date=record.up_to_date,
            position=load_position(self.records.host_dir, record) if _reports_position(domain.state, engine) else None,
            boots_from_disks=boots_from_disks(record.generations),
            pending_boots=record.pending_boots,
            base_generation=record.base_generation,
            split_brain=record.conflict,
            has_volumes=any(volume.content in TRACKED for volume in record.volumes),
        )

    def _test_volumes(self, guests: Mapping[str, GuestReport]) -> dict[str, volumes.VolumeTest | None]:
        """Test the volumes of the guests that have no responsive engine here, and for which a host has to be chosen.
        Return the results by UUID; None: the volumes have not responded yet.
        """
        test = partial(volumes.run_test, self.records, self._run_dir)
        tested = [
            uuid
            for uuid, report in guests.items()
            if _needs_volume_test(report, was_suspect=uuid in self._suspect) and not self._is_booting(uuid)
        ]
        lost = {uuid for uuid in tested if _needs_inspection(guests[uuid])}
        results = self._volume_tests.run(
            {each: partial(test, each, must_boot=each in lost - self._intact) for each in tested}
        )
        passed = {uuid for uuid, result in results.items() if result and result.works}
        self._intact = lost & (self._intact | passed)
        return results

    def _own_record(self, uuid: str) -> Ownership:
        """Load a guest's ownership record. A record of another cluster or host is first converted to a stale copy
        outside the cluster, because its terms have no meaning here. Raises StateError.
        """
        record = self.records.load(uuid)
        if record.is_foreign(self._cluster_uuid, self._host.id):
            record = permits.update(self.records, self._run_dir, uuid, Ownership.orphaned)
            log.warning(
                "The record of %s is from another cluster or host. Its volumes are kept, and boot only with --force.",
                record.display_name,
            )
        return record

    def _describe(self, wanted: Mapping[_DescriptionKey, DomainInfo]) -> dict[_DescriptionKey, DomainInfo]:
        """Return the full DomainInfo of each domain in `wanted` for which it is already known, and look up the others
        in the background. Results are cached under the keys of `wanted`, because on Xen each lookup starts a process.
        """

        def find(info: DomainInfo) -> DomainInfo | None:
            with suppress(HypervisorError):  # the domain has just ended; otherwise the next report retries
                return self._description(info)
            return None

        known = {key: info for key, info in self._descriptions.items() if key in wanted}
        found = self._lookups.run({key: partial(find, info) for key, info in wanted.items() if key not in known})
        self._descriptions = known | {key: info for key, info in found.items() if info is not None}
        return self._descriptions

    def _description(self, domain: DomainInfo) -> DomainInfo:
        """Return a domain's full DomainInfo, as a guest's spec stores it. Raises HypervisorError."""
        return self.hypervisor.with_requirements(self.hypervisor.find(domid=domain.domid, uuid=domain.uuid))

    # ------------------------------------------------------------ actual and desired settings

    def _start(self, service: Service, settings: Mapping[str, str], overrides: Mapping[str, str]) -> None:
        """Start a daemon with the host's options `settings` and the guest's own options `overrides`. `settings` is also
        written to a file, to detect later that the daemon is outdated. Raises DaemonError and OSError.
        """
        file = self._options_file(service)
        # Not with put(): retries on a full file system would use up the space that is reserved for takeovers.
        (paths.private(file.parent) / file.name).write_bytes(json.dumps(settings).encode())
        self._services.start(service, _with_overrides(settings, overrides))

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
        return self._drift(SECONDARY, entry, self._secondary_options())

    def _is_engine_outdated(self, uuid: str, daemons: _Daemons, state: ClusterState) -> bool:
        guest, status = state.guests.get(uuid), daemons.primaries.get(uuid)
        if guest is None or status is None or status.term != guest.record.term:
            return False
        if host := state.hosts.get(guest.record.standby or ""):
            address = options.SecondaryAddress(host.address, host.control_port, host.bulk_port, host.fallbacks)
            if status.secondary != str(address):
                return True
        return self._drift(Service(uuid), daemons.entries[uuid], self._engine_options()).needs_restart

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
        if entry := self._daemon(SECONDARY):
            self._secondary_started = None
            return self._correct_secondary(entry, may_restart=may_restart)
        if self._services.exists(SECONDARY):
            is_exiting = self._secondary_stopped is not None and is_alive(_process_of(self._secondary_stopped))
            if is_exiting or not may_restart or self._given_options(SECONDARY) in (None, self._secondary_options()):
                return None
            # It serves no guest. If it cannot listen on an old address, systemd would restart it forever.
            self._services.kill(SECONDARY)
            self._secondary_started = None
        last, now = self._secondary_started, self._now()
        problem = None
        if last is not None:
            message = "The secondary has exited at its start, so this host cannot be a standby. It is restarted."
            problem = Problem("secondary-failed", message, self._services.last_error(SECONDARY))
        if last is None or now - last >= RESTART_DELAY:
            self._secondary_started = now
            self._start(SECONDARY, self._secondary_options(), {})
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

    def _secondary_options(self) -> dict[str, str]:
        host = self._host
        return {
            **self._common,
            "listen": ",".join(host.addresses),
            "control-port": str(host.control_port),
            "bulk-port": str(host.bulk_port),
            **self._secondary_defaults,
        }

    def reload_allow_lists(self) -> None:
        """Apply the present storage-paths and allow-guest-settings to the agent and to the secondary, so that the agent
        accepts no guest that the secondary would refuse. Raises UsageError.
        """
        if self._allow.lists.update(self._secondary_configuration()) and (entry := self._daemon(SECONDARY)):
            try:
                send_command(entry, requests.ReloadSecondary(), self._factor)
            except CheckpointdError as error:
                log.warning("The secondary has not reloaded its options. %s Run `checkpointd reload`.", error)

    def _secondary_configuration(self) -> SecondaryOptions:
        """Return the options with which the secondary starts. Raises UsageError."""
        environment = os.environ | variables(self._secondary_options())
        return host_config.load(SecondaryOptions, argparse.Namespace(), environment)

    def _daemon(self, service: Service) -> DaemonEntry | None:
        """Return the registration of a daemon, also of one that the agent has not started."""
        role = "secondary" if service.uuid is None else "primary"
        entries = registry.running(self._run_dir)
        return next((entry for entry in entries if entry.role == role and service.uuid in (None, entry.id)), None)

    def _command(self, request: Request[None]) -> None:
        """Send the secondary a command for one guest. Raises CheckpointdError."""
        entry = self._daemon(SECONDARY)
        if entry is None:
            raise DaemonError("The secondary is not running. The agent starts it, and retries. See its log.")
        send_command(entry, request)

    # ------------------------------------------------------------ actions

    def execute(self, action: a.Action) -> Problem | None:
        """Execute any action but CompareAndSwap, UpdateSpec, Freeze and PrepareStandby. Returns why it has failed. May
        block for minutes.
        """
        try:
            self._execute(action)
        except CheckpointdError as error:
            return problem_of(error)
        except OSError as error:
            return Problem("local-io-error", f"{error}.", "Check the free space of the run and state directories.")
        finally:
            self._statuses.invalidate()
        return None

    def _execute(self, action: a.Action) -> None:
        uuid = action.uuid
        match action:
            case a.StoreIntent(term=term):
                self.records.update(uuid, lambda record: record.with_intent(term))
            case a.ClaimDisks(term=term, disks=disks):
                final_disks.claim(self.records, uuid, term, disks)
            case a.ClaimWithoutMemory():
                self._claim_without_memory(action)
            case a.Adopt(record=record, peer=peer):
                self._begin_term(uuid, record)
                address = (
                    PeerAddress(peer.address, peer.control_port, peer.key, peer.bulk_port, peer.fallbacks)
                    if peer
                    else None
                )
                permits.adopt(
                    self.records, self._run_dir, uuid, self._host.id, record, address, cluster_uuid=self._cluster_uuid
                )
            case a.Unmanage():
                if self.records.load(uuid).arbiter is ArbiterKind.CLUSTER:
                    self._services.kill(Service(uuid))  # there is no engine, but its options may be left
                    self.hypervisor.keep_shutdown_actions(uuid)
                permits.unmanage(self.records, self._run_dir, uuid)
            case a.StartEngine(spec=spec):
                self._start_engine(uuid, spec)
            case a.ReloadEngine(options=overrides):
                self._reload_engine(uuid, _per_guest(uuid, overrides))
            case a.StopEngine():
                self._stop_engine(uuid)
            case a.StartLearner(spec=spec, host=host):
                self._start_learner(spec, host)
            case a.StopLearner():
                self._stop_learner(uuid)
            case a.UnblockOutput():
                self._require_alone(uuid)
                self.hypervisor.unblock_output(self._domain(uuid))
            case a.StartSwitchover(urgent=urgent):
                self._start_switchover(uuid, urgent=urgent)
            case a.BootGuest(spec=spec):
                self._await_boot(spec)
            case a.ShutDownGuest():
                self.hypervisor.shut_down(self._domain(uuid))
            case a.CrashGuest():
                self.hypervisor.crash_if_device_model_lost(uuid)
            case a.CompleteShutdown():
                self._complete_shutdown(uuid)
            case a.ResumeGuest():
                self._require_alone(uuid)
                self.hypervisor.resume(self._domain(uuid))
                self._release_hold(uuid)
            case a.Claim(term=term):
                self._command(requests.Claim(uuid, term=term))
            case a.Promote(record=record):
                self._begin_term(uuid, record)
                self._command(requests.Promote(uuid, record))
            case a.CancelPromotion():
                self._command(requests.CancelPromotion(uuid))
            case a.DropReplica(term=term):
                self._command(requests.DropReplica(uuid, ArbiterKind.CLUSTER, term))
            case a.KillSecondary():
                if entry := self._daemon(SECONDARY):
                    kill_process(_process_of(entry))
            case a.PauseGuest():
                info = self._domain(uuid)
                self._hold(info)
                self.hypervisor.pause(info)
            case a.DestroyGuest():
                if not action.retain_memory or self._retain_memory(uuid):
                    self.hypervisor.remove(uuid)
                    self._hold_file(uuid).unlink(missing_ok=True)
            case a.CompareAndSwap() | a.UpdateSpec() | a.Freeze() | a.PrepareStandby():
                raise TypeError(f"{type(action).__name__} is not a local action")
            case _:
                assert_never(action)

    def _claim_without_memory(self, action: a.ClaimWithoutMemory) -> None:
        from checkpointd.cluster.local import replica_claim  # imported late, because an idle agent does not need it

        info = _as_remote(action.spec.info).for_boot()
        readiness = self._readiness()
        check = readiness.problem_without_blocking if action.required_epoch is None else readiness.problem
        if problem := self._check_uplinks(info) or check(info, memory=False):
            raise HypervisorError(f"{info.name} cannot boot here, so it is left to its owner. {problem}")
        replica_claim.claim(self.records, info.uuid, action.term, action.required_epoch or 0)

    def _readiness(self, other_cpus: Sequence[CpuPolicy] = ()) -> ReadinessCheck:
        """Create a check of whether this host can take a replica, given those that it has. Raises UsageError."""
        from checkpointd.secondary.guest.readiness import ReadinessCheck  # late, because an idle agent does not need it

        options = self._secondary_configuration()
        return ReadinessCheck(options, self.hypervisor, self._replicas.values, lambda: self._retained, other_cpus)

    def _begin_term(self, uuid: str, record: TermRecord) -> None:
        """Before `record` is adopted, delete the stored reason why the guest's last domain has ended, if the new term
        makes it obsolete. The reconciler would otherwise stop the guest again.
        """
        stored = StoredRecord.of(self.records.load(uuid))
        is_new = stored is None or stored.record.term < record.term
        if is_new and (record.owner != self._host.id or record.cause is not Cause.STANDBY):
            self.hypervisor.clear_end(uuid)

    def _require_alone(self, uuid: str) -> None:
        """Raise OwnershipError unless this host has adopted a term in which no other host can start the guest, and
        StateError if a power failure could undo that term.
        """
        record = self.records.load(uuid)
        if record.cause is Cause.FORCED:  # etcd may not have it, and its write may have failed after the rename
            self.records.sync()
        if record.arbiter is ArbiterKind.PAIR or not record.is_owner or record.standby is not None:
            raise OwnershipError(
                f"Another host may start {record.display_name}, so it stays blocked here. See `checkpointd status`."
            )

    def _domain(self, uuid: str) -> DomainInfo:
        info = self.hypervisor.guests().get(uuid, _NO_DOMAIN).info
        if info is None:
            raise NoSuchDomainError(f"The guest {uuid} has no domain on this host. See `checkpointd status`.")
        return info

    # ------------------------------------------------------------ engines

    def _engine_options(self) -> dict[str, str]:
        """Return the options that the agent passes to every primary. They override the host's configuration file with
        safe values, because a primary in a cluster would refuse to start with an option such as --unsafe-disk.
        """
        return {**self._common, "on-peer-loss": "block", "unsafe-disk": "no", "unsafe-output": "no"}

    def _start_engine(self, uuid: str, spec: GuestSpec) -> None:
        """Start the primary, and wait for its control socket, so that a failure is reported with its message."""
        service = Service(uuid)
        if self._services.exists(service) or self._daemon(service):
            return
        if self.hypervisor.guests().get(uuid, _NO_DOMAIN).state is DomainState.RUNNING:
            self._release_hold(uuid)  # left by a switchover that was interrupted
        self._start(service, self._engine_options(), _per_guest(uuid, spec.options))
        deadline, seen = time.monotonic() + START_TIMEOUT * self._factor, not self._services.queues_starts
        while not self._daemon(service):
            exists, late = self._services.exists(service), time.monotonic() >= deadline
            if not exists and (seen or late):
                raise DaemonError(f"The primary of {spec.name} has exited. {self._services.last_error(service)}")
            if late:
                return
            seen |= exists
            time.sleep(START_POLL)

    def _reload_engine(self, uuid: str, overrides: Mapping[str, str]) -> None:
        service = Service(uuid)
        if entry := self._daemon(service):
            send_command(entry, requests.Reload(overrides), self._factor)
            self._services.store_options(service, _with_overrides(self._engine_options(), overrides))

    def _stop_engine(self, uuid: str) -> None:
        service = Service(uuid)
        if entry := self._daemon(service):
            grace = 0.0
            if not is_stopped(entry.pid):
                with suppress(CheckpointdError):  # it hangs, or is exiting
                    send_command(entry, requests.Detach())
                    grace = DETACH_GRACE * self._factor
            kill_process(_process_of(entry), grace)
        self._services.kill(service)

    def _start_learner(self, spec: GuestSpec, host: Host) -> None:
        uuid = spec.info.uuid
        record = self.records.load(uuid)
        if record.is_stopped and self.hypervisor.guests().get(uuid, _NO_DOMAIN).state is DomainState.ABSENT:
            self._senders.start(record, spec.info, host)
        elif entry := self._daemon(Service(uuid)):
            send_command(entry, requests.SetLearner(host), self._factor)
        else:
            raise DaemonError(f"{spec.name} has no primary that could copy its disks. See `checkpointd status`.")

    def _stop_learner(self, uuid: str) -> None:
        self._senders.stop(uuid)
        if entry := self._daemon(Service(uuid)):
            send_command(entry, requests.SetLearner(None), self._factor)

    def _start_switchover(self, uuid: str, *, urgent: bool) -> None:
        entry = self._daemon(Service(uuid))
        if entry is None:
            raise DaemonError("The guest's primary is not running. Retry when `checkpointd status` shows `protected`.")
        Handover(entry, urgent=urgent).wait()

    # ------------------------------------------------------------ domains

    def _hold_file(self, uuid: str) -> Path:
        """Return the path of the file which records that the agent, not an operator, has paused the guest."""
        return self._run_dir / "held" / uuid

    def _hold(self, info: DomainInfo) -> None:
        put_volatile(self._hold_file(info.uuid), identity_of(info).encode())

    def _handover_file(self, uuid: str) -> HandoverFile:
        return HandoverFile(self.records, self._run_dir, uuid)

    def _release_hold(self, uuid: str) -> None:
        """Delete the files which record that checkpointd has paused the guest, so that a later pause counts as an
        operator's. The file of a pending handover stays, because an engine then pauses the domain again.
        """
        self._hold_file(uuid).unlink(missing_ok=True)
        if not self._handover_file(uuid).pending(self.records.load(uuid)):
            self._handover_file(uuid).clear()

    def _is_held(self, uuid: str, domain: LocalGuest) -> bool:
        if domain.state is not DomainState.PAUSED or domain.info is None:
            return False
        with suppress(OSError):
            if self._hold_file(uuid).read_bytes() == identity_of(domain.info).encode():
                return True
        with suppress(StateError):
            if (handover := self._handover_file(uuid).load()) and handover.domain == identity_of(domain.info):
                return True
        return domain.abandoned

    def _retain_memory(self, uuid: str) -> bool:
        """Pause a stale domain, and have the secondary retain its pages for the next replica. Return whether the domain
        may be destroyed now; False if the secondary has not finished within RETAIN_WAIT seconds.
        """
        info, deadline = self.hypervisor.guests().get(uuid, _NO_DOMAIN).info, self._now() + RETAIN_WAIT * self._factor
        if info is None:
            return True
        try:
            self.hypervisor.pause(info)  # the guest runs on another host
        except HypervisorError:
            return True
        return retain_memory(self._run_dir, info, lambda: self._now() >= deadline, self._factor)

    def _reclaim_memory(self, info: DomainInfo) -> None:
        """Before a boot, have the secondary free the pages that it has retained from former domains: always those of
        this guest, and those of others while the host has too little free memory.
        """
        for uuid in self._retained:
            if uuid == info.uuid or self.hypervisor.free_memory() < BOOT_MEMORY * info.ram_pages * PAGE_SIZE:
                with suppress(CheckpointdError):  # the boot reports what is missing
                    self._command(requests.FreeRetainedMemory(uuid))

    def _is_booting(self, uuid: str) -> bool:
        return uuid in self._boots and not self._boots[uuid].done()

    def _await_boot(self, spec: GuestSpec) -> None:
        """Boot the guest. Raises HypervisorError if the start gate has not admitted it within ADMISSION_WAIT, so that
        storage that hangs does not keep the agent from giving the guest to another host. That boot may still continue,
        and the gate then decides by the record of that time. A new definition has no limit, as a failure drops it.
        """
        uuid, limit = spec.info.uuid, ADMISSION_WAIT * self._factor
        if not self._is_booting(uuid):
            generations, result = self.records.load(uuid).generations, Future[None]()

            def run() -> None:
                try:
                    self._boot(spec)
                    result.set_result(None)
                except BaseException as error:  # noqa: BLE001 - the action raises it
                    result.set_exception(error)

            if not JobThread("boot").start(run):
                raise DaemonError(f"Cannot create a thread to boot {spec.name}. Check this host's free memory.")
            self._boots[uuid] = result
            if spec.change or wait([result], limit).done or self.records.load(uuid).generations != generations:
                result.result()
                return
        raise HypervisorError(f"The boot of {spec.name} has not proceeded for {limit:g} s. Check this host's storage.")

    def _boot(self, spec: GuestSpec) -> None:
        info = lifecycle.to_boot(spec)
        if self.hypervisor.guests().get(info.uuid, _NO_DOMAIN).state is not DomainState.ABSENT:
            return
        for disk, path in self.hypervisor.volume_paths(info).items():
            if disk in spec.info.disks:  # otherwise this boot adds it
                volumes.require_data(self.records, info, disk, path)
        self._reclaim_memory(info)
        try:
            self.hypervisor.boot(info, self._state_dir)
        except HypervisorError:
            self.hypervisor.clear_end(info.uuid)
            raise

    def _complete_shutdown(self, uuid: str) -> None:
        if (ended := self.hypervisor.ended(uuid)) is None:
            return
        info, reason = ended
        # Otherwise the domain would be destroyed, and the gate would refuse the next one.
        if reason is EndReason.REBOOT and (
            refusal := start_gate.check(self.records, self.records.load(uuid), StartAttempt(""), self._run_dir)
        ):
            raise OwnershipError(f"The reboot is blocked: {refusal}")
        self.hypervisor.handle_shutdown(info, reason)
        if self.hypervisor.guests().get(uuid, _NO_DOMAIN).state is DomainState.ENDED:
            raise HypervisorError(
                f"Domain {info.domid} ({info.name}) has ended ({reason}), and its configuration preserves it. Inspect "
                f"it, then run `xl destroy {info.domid}`."
            )

    # ------------------------------------------------------------ requests of other hosts and of commands

    def sparse_disks(self, info: DomainInfo) -> dict[str, int]:
        """Return the allocated bytes of each of a guest's disks whose volume here is thin or a sparse file."""
        return volumes.sparse_disks(self.hypervisor, info)

    def prepare_standby(
        self, spec: GuestSpec, owner: Host, sparse: Mapping[str, int] = {}, other_cpus: Sequence[CpuPolicy] = ()
    ) -> Problem | None:
        """Check that this host can be the standby of a guest that runs on `owner`, and create its missing volumes.
        Return why it cannot, in which case nothing has changed, or None. `sparse` has the allocated bytes of each disk
        that is thin on the owner, and `other_cpus` the CPUs of the cluster's other hosts.
        """
        from checkpointd.cluster.local import admission  # imported late, because an idle agent does not need it

        info = _as_remote(spec.info.for_boot() if spec.desired is Desired.STOPPED or spec.mirrors_only else spec.info)
        try:
            if problem := self._check_vacant(info, owner) or self._check_uplinks(info):
                return problem
            readiness, memory = self._readiness(other_cpus), not spec.mirrors_only
            # A split brain precedes the probe of the volumes, during which `discard` would find them in use.
            problem = readiness.problem_without_blocking(info, memory=memory)
            if problem := problem or self.records.load(info.uuid).conflict:
                return problem
            # Before the lock, so that a hung volume does not block the other guests.
            if problem := self._volume_check.problem(self.hypervisor, info):
                return problem
            with self._preparing:
                checked, guest, volumes_then = self._prepared.pop(info.uuid, (0.0, None, None))
                if (guest, volumes_then) != (info, self._volumes(info)) or self._now() - checked > CHECK_VALIDITY:
                    checked = self._now()
                    if problem := admission.prepare(
                        info, sparse, self.hypervisor, self.records, readiness, self.name, memory=memory
                    ):
                        return problem
                self._prepared[info.uuid] = checked, info, self._volumes(info)
        except CheckpointdError as error:
            return problem_of(error)
        return None

    def check_standby(
        self,
        spec: GuestSpec,
        owner: Host,
        sparse: Mapping[str, int],
        source: Lineage | None,
        other_cpus: Sequence[CpuPolicy],
    ) -> list[CheckResult]:
        """Test whether this host could be the standby of a guest on `owner`, without a lasting change, and return each
        check's result. `sparse` has the allocated bytes of the owner's thin disks. With `source`, the owner's lineage,
        also check that a sync may overwrite the copy here. Raises CheckpointdError.
        """
        from checkpointd.cluster.local import admission  # imported late, because an idle agent does not need it

        info, readiness = _as_remote(spec.info), self._readiness(other_cpus)
        problem = self._check_vacant(info, owner) or self.records.load(info.uuid).conflict
        problems = self._check_uplinks(info), problem or self._volume_check.problem(self.hypervisor, info)
        results = [refused("peer", each.code, each.message, each.hint, RefusedError) for each in problems if each]
        if problems[1]:
            return results
        if spec.learner == self._host.id or self.records.load(info.uuid).is_standby:
            source = None  # a session has compared the copies, and writes to this one
        with self._preparing:
            return results + admission.try_out(
                info,
                sparse,
                self.hypervisor,
                self.records,
                readiness,
                self.name,
                source=source,
                memory=not spec.mirrors_only,
            )

    def _volumes(self, info: DomainInfo) -> Hashable:
        """Return a value that changes with the guest's volumes, their entries in its record, and any consent."""
        record = self.records.load(info.uuid)
        found = tuple(start_gate.probe_paths(self.hypervisor.volume_paths(info)))
        return record.volumes, found, tuple(map(consent.is_valid, record.volumes))

    def _check_uplinks(self, info: DomainInfo) -> Problem | None:
        """Return why the guest would be cut off from its clients here."""
        from checkpointd.daemon.client_network import ClientNetworkTest  # late, because an idle agent needs neither
        from checkpointd.wire.messages import ClientNetwork

        network = ClientNetwork(replication=self._host.addresses)
        try:
            evidence = ClientNetworkTest(self.hypervisor.attachments(info), network, self._run_dir).assess_links()
        except OSError:  # the secondary's probe reports an error that lasts
            return None
        return evidence.problem if evidence.failed else None

    def _check_vacant(self, info: DomainInfo, owner: Host) -> Problem | None:
        if owner.id == self._host.id:
            return Problem("standby-is-owner", f"{info.name} runs on {owner.name}.", "Choose another host.")
        if self.hypervisor.guests().get(info.uuid, _NO_DOMAIN).info is not None:
            return Problem(
                "guest-on-peer",
                f"{self._host.name} has a domain with the UUID of {info.name}.",
                "The agent destroys a stale domain by itself. If it is a clone, give it a new UUID.",
            )
        return None

    def describe_guest(self, name: str) -> DomainInfo:
        """Return the description of a local guest, by its name, domain ID or UUID. Raises NoSuchDomainError, and
        DomainBusyError if a primary protects it outside the cluster.
        """
        domains = [guest.info for guest in self.hypervisor.guests().values() if guest.info]
        found = selector.select(name, domains)
        if found is None:
            names = ", ".join(info.name for info in domains) or "none"
            raise NoSuchDomainError(f"{name} is not running on {self._host.name}. Its guests: {names}.")
        if self.records.load(found.uuid).arbiter is ArbiterKind.PAIR and (entry := self._daemon(Service(found.uuid))):
            raise DomainBusyError(
                f"A primary (pid {entry.pid}) protects {found.name} outside the cluster, so nothing was changed. "
                f"Stop it: `systemctl disable --now {Service(found.uuid).unit}`."
            )
        return self._description(found)

    def plan_conversion(self, request: requests.PlanConversion, cpus: Mapping[str, CpuPolicy]) -> Conversion:
        """Check a local guest that is to join the cluster, and return the changes that it needs. `cpus` has each host's
        CPU by its ID. Changes nothing. Raises CheckpointdError.
        """
        with self._converting(request, cpus) as (_, planned):
            return planned

    def convert(
        self, request: requests.Convert, cpus: Mapping[str, CpuPolicy], probe: Callable[[], bool] | None = None
    ) -> str:
        """Plan a local guest's conversion again, and apply it with Hypervisor.convert(), which may restart the guest.
        Raises UsageError if the plan has refusals or differs from the request's, and CheckpointdError.
        """
        with self._converting(request.plan, cpus) as (info, planned):
            if planned.refusals or planned.changes != request.changes:
                raise UsageError(f"{info.name} or its file has just changed, so it was not restarted. Retry.")
            return self.hypervisor.convert(info, planned, request.timeout_ns / 1e9, probe)

    @contextmanager
    def _converting(
        self, request: requests.PlanConversion, cpus: Mapping[str, CpuPolicy]
    ) -> Iterator[tuple[DomainInfo, Conversion]]:
        """Yield a local guest and the changes that it needs to be protected, under a lock that excludes other plans."""
        from checkpointd.cluster.local import admission  # imported late, because an idle agent does not need it

        if not (lock := self._conversions.setdefault(request.uuid, threading.Lock())).acquire(timeout=PLAN_WAIT):
            raise DomainBusyError("An earlier `protect --restart` is still restarting the guest. Retry afterwards.")
        try:
            info = self.describe_guest(request.uuid)
            if (record := self.records.load(info.uuid)).arbiter is ArbiterKind.CLUSTER:
                raise DomainBusyError(f"{info.name} is in the cluster, or is just leaving it. Retry.")
            environment = os.environ | variables(self._common)
            yield info, admission.plan(self.hypervisor, info, record, request, cpus, environment)
        finally:
            lock.release()

    def check_options(self, uuid: str, options: Mapping[str, str]) -> None:
        """Raise CheckpointdError if the guest has a primary here that would refuse these options of its spec."""
        if entry := self._daemon(Service(uuid)):
            send_command(entry, requests.CheckReload(_per_guest(uuid, options)), self._factor)

    def sample_replica(self, uuid: str) -> Extents:
        """Close a guest's replica here, and return the disk extents whose checksums purge_volumes() needs from the
        owner to prove that no data is lost. Raises OwnershipError while this host is the standby, VolumeError and
        StateError.
        """
        from checkpointd.cluster.local import purge  # imported late, because an idle agent does not need it

        self._release_replica(uuid)
        return purge.extents(self.hypervisor, self.records, uuid)

    def read_copy(self, uuid: str, extents: Extents) -> SourceCopy:
        """As the owner, return the lineage of a guest's copy and the content of `extents`, for another host's purge."""
        from checkpointd.cluster.local import purge  # imported late, because an idle agent does not need it

        return purge.read_copy(self.hypervisor, self.records, uuid, extents)

    def purge_volumes(self, uuid: str, source: SourceCopy) -> requests.PurgeResult:
        """Close a guest's replica here, and remove its volumes if the owner's copy `source` contains all their data.
        Raises OwnershipError if it does not or this host is the standby, VolumeError and StateError.
        """
        from checkpointd.cluster.local import purge  # imported late, because an idle agent does not need it

        self._release_replica(uuid)
        with self._preparing:
            return purge.purge(self.hypervisor, self.records, uuid, source)

    def _release_replica(self, uuid: str) -> None:
        """Make the secondary close a guest's volumes. Raises OwnershipError while this host is the guest's standby or
        has a replica of its memory.
        """
        record = self.records.load(uuid)
        if record.arbiter is ArbiterKind.CLUSTER and record.is_standby:
            raise OwnershipError(
                f"{self._host.name} is still the standby of {record.display_name}, so its volumes were kept. Retry "
                "when `checkpointd status` no longer shows that."
            )
        if record.replicas and self._daemon(SECONDARY):
            self._command(requests.Evict(uuid, reason="The operator has purged the replica.", replica=False))


def _as_remote(info: DomainInfo) -> DomainInfo:
    """Return `info` without the identity of the machine on which the guest last ran. That may be this host, and the
    readiness check would then find that the owner and the standby are one machine.
    """
    return replace(info, host=HostIdentity("", 0, 0)) if info.host.is_machine else info


def _per_guest(uuid: str, given: Mapping[str, str]) -> Mapping[str, str]:
    """Return a guest's options `given` unchanged. They come from etcd or another host, so raise UsageError if one is
    not in PER_GUEST, and thus may be set only by this host's own configuration.
    """
    if refused := sorted(given.keys() - map(options.name_of, PER_GUEST)):
        raise UsageError(
            f"The guest's options were not applied, because only a host's own configuration may set {refused}. Find "
            f"out what has written them to etcd, and remove them with `checkpointd protect {uuid}`."
        )
    return given


def _with_overrides(settings: Mapping[str, str], overrides: Mapping[str, str]) -> Mapping[str, str]:
    return {**settings, options.OVERRIDES: json.dumps(dict(overrides))} if overrides else settings


def _process_of(entry: DaemonEntry) -> HostIdentity:
    return HostIdentity(boot_id(), entry.pid, entry.start_time)


def _needs_volume_test(guest: GuestReport, *, was_suspect: bool) -> bool:
    """Return whether to test a guest's volumes here, to decide if another host should run it. A responsive engine tests
    them itself. Without one, they are tested if the guest may be relinquished to or by this host. They are also tested
    if this host is its owner, it has a standby, and it is unexpectedly down or its output is blocked.

    `was_suspect`: the guest's previous report had `awaits_storage`. Only then are they tested during a reboot.
    """
    if guest.stored is None or guest.responsive_engine:
        return False
    if not guest.stored.is_owner:
        is_previous = guest.stored.record.previous == guest.stored.host and not guest.stored.record.is_stopped
        return is_previous or guest.domain in (DomainState.RUNNING, DomainState.PAUSED)
    if guest.never_ran:  # the test opens a raw file for writing, so a concurrent start could find it in use
        if guest.stored.record.cause in BEFORE_BOOT:
            return guest.domain is DomainState.ABSENT and not guest.stored.record.is_stopped
        return guest.replica is None or guest.replica.state is ReplicaState.FAILED
    must_boot = guest.domain is DomainState.ABSENT and not guest.stored.record.is_stopped
    has_standby = guest.stored.record.standby is not None
    is_down = guest.domain is DomainState.ENDED or (guest.domain is DomainState.UNKNOWN and was_suspect)
    return has_standby and (must_boot or is_down or guest.output_blocked)


def _needs_inspection(guest: GuestReport) -> bool:
    """Return whether the test of a guest's volumes includes the start gate's checks, because a boot would be next."""
    if guest.never_ran:
        return guest.stored is not None and guest.stored.record.cause is Cause.BOOT
    return guest.has_lost_guest


def _with_volume_test(guest: GuestReport, result: volumes.VolumeTest | None) -> GuestReport:
    """Return a guest's report with the result of its volume test; None: the volumes have not responded yet."""
    works = result is not None and result.works
    return replace(guest, volumes_work=works, storage_suspect=result is None or not works or result.has_io_error)


def _reports_position(domain: DomainState, engine: EngineReport | None) -> bool:
    """Return whether to include the position in a guest's report: only if another host may have to boot the guest,
    because its domain, its engine or its storage has failed. Otherwise the report would change with every epoch.
    """
    has_failed = engine is None or engine.state is EngineState.UNRESPONSIVE or engine.awaits_storage
    return domain is DomainState.ABSENT or has_failed


def _stopped_guests(guests: Mapping[str, GuestReport], state: ClusterState) -> dict[str, tuple[str, ...]]:
    """Return the names of the disks of each guest that is stopped, and has no domain here."""
    return {
        uuid: tuple(state.guests[uuid].spec.info.disks)
        for uuid, guest in guests.items()
        if uuid in state.guests and guest.stored and guest.stored.record.is_stopped
        if guest.domain is DomainState.ABSENT
    }


def _is_restartable(secondary: SecondaryStatus) -> bool:
    """Return whether the secondary can be restarted without preventing a failover: each replica is still syncing, or
    its owner is connected and reports no failure.
    """
    replicas = (each for each in secondary.domains if each.state in _REPLICA_STATES)
    return not secondary.stopping and all(
        each.state is SecondaryState.SYNCING or (each.state is SecondaryState.STANDBY and not each.peer_fitness.failure)
        for each in replicas
    )


def _with_evidence(report: _Report, status: GuestStatus) -> _Report:
    state, problem = status.verdict
    return replace(
        report, guest_state=state, problem=problem, peer_connected=status.peer_connected, fitness=status.fitness
    )


def _status_of(
    entry: DaemonEntry, poll: requests.AgentPoll, timeout_factor: float
) -> PrimaryStatus | SecondaryStatus | None:
    """Query a daemon. None: it does not respond."""
    with suppress(CheckpointdError, codec.CodecError):
        if not is_stopped(entry.pid):
            if entry.role == "primary":
                return codec.decode(PrimaryStatus, send_command(entry, requests.Status(), timeout_factor), lenient=True)
            return codec.decode(SecondaryStatus, send_command(entry, poll, timeout_factor), lenient=True)
    return None
