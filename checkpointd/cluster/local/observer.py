"""Builds the report of the agent's own host."""

from __future__ import annotations

import logging
import threading
from collections.abc import Hashable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

import checkpointd
from checkpointd.cluster.local import final_disks, volumes
from checkpointd.cluster.local.context import HostContext
from checkpointd.cluster.local.daemon_replies import STATUS_TIMEOUT
from checkpointd.cluster.local.daemons import Daemons
from checkpointd.cluster.local.domains import NO_DOMAIN, Domains
from checkpointd.cluster.local.learners import report_of
from checkpointd.cluster.local.probes import Probes
from checkpointd.cluster.local.volume_reports import VolumeReports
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
from checkpointd.daemon import poweroff
from checkpointd.daemon.failure import last_exit
from checkpointd.ha import permits, requests
from checkpointd.ha.ownership import TRACKED, Copy, Ownership, boots_from_disks
from checkpointd.ha.position import load_position
from checkpointd.ha.schema import ClusterState, Desired
from checkpointd.ha.term import BEFORE_BOOT, Cause
from checkpointd.hypervisor.base import DomainInfo, LocalGuest
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.domain_info import ArbiterKind, identity_of
from checkpointd.util.errors import HypervisorError, StateError, problem_of

log = logging.getLogger(__name__)

MEMORY_STEP: Final = 64 << 20  # bytes; see HostReport.free_memory

_UNKNOWN: Final = LocalGuest(DomainState.UNKNOWN)
_DescriptionKey: TypeAlias = tuple[str, Hashable]  # a guest's UUID, and a value that changes with its description


class Observer:
    """Thread-safe."""

    def __init__(self, context: HostContext, daemons: Daemons, domains: Domains) -> None:
        self._context, self._daemons, self._domains = context, daemons, domains
        self._hypervisor, self._records, self._run_dir = context.hypervisor, context.records, context.run_dir
        timeout, wake = STATUS_TIMEOUT * context.timeout_factor, context.wake
        self._observing = threading.Lock()  # protects the following fields
        self._volume_tests: Probes[str, volumes.VolumeTest] = Probes(timeout, wake)
        self._intact: set[str] = set()  # guests whose volumes have passed an inspection, which is too slow to repeat
        self._suspect: set[str] = set()  # the guests whose last report had `awaits_storage`
        self._volume_reports = VolumeReports(context.records, context.timeout_factor, wake)
        self._lookups: Probes[_DescriptionKey, DomainInfo] = Probes(0, wake)
        self._copies = final_disks.CopyMonitor(context.records, timeout, wake, context.now)
        self._descriptions: dict[_DescriptionKey, DomainInfo] = {}
        self._hypervisor_error = ""  # the last one that was logged
        self._cpu: CpuPolicy | None = None  # it changes only when the host reboots

    def observe(self, state: ClusterState, poll: requests.AgentPoll) -> HostReport:
        """Return the report of this host, within about STATUS_TIMEOUT seconds. Raises DaemonError if the run directory
        is unreadable. `poll` is sent to the secondary.

        The order of the queries is that in which a change takes effect. A promotion creates the domain before the
        replica ends, and clears `never_ran` before the guest runs; an engine records the end of its domain before it
        exits. So the daemons are queried first, then the domains, then the records.
        """
        with self._observing:
            self._context.options.host = state.hosts.get(self._context.host.id, self._context.host)
            uuids = sorted({*state.guests, *self._records.uuids()})
            daemons = self._daemons.query(uuids, poll)
            domains, free_memory = self._query_hypervisor()
            guests: dict[str, GuestReport] = {}
            wanted: dict[_DescriptionKey, DomainInfo] = {}
            for uuid in uuids:
                domain = _UNKNOWN if domains is None else domains.get(uuid, NO_DOMAIN)
                report = self._guest_report(uuid, domain, daemons.engine(uuid), daemons.replica(uuid))
                if learner := daemons.learner(uuid) or self._daemons.senders.status(uuid):
                    report = replace(report, learner=report_of(learner))
                known = state.guests.get(uuid)
                # An owner that has lost its record has no trace of the guest, and must still report that problem.
                owns = (
                    known
                    and known.record.owner == self._context.host.id
                    and known.spec.desired is not Desired.UNMANAGED
                )
                if not (report.stored or owns or (known and report != GuestReport())):
                    continue
                if report.engine and self._daemons.is_engine_outdated(uuid, daemons, state):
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
            for uuid, measured in self._volume_reports.observe(guests, self._context.now()).items():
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

    def _query_hypervisor(self) -> tuple[dict[str, LocalGuest] | None, int]:
        """Return the local guests and the free memory; None and 0 if the hypervisor does not respond."""
        try:
            found = self._hypervisor.guests(), self._hypervisor.free_memory()
        except HypervisorError as error:
            if str(error) != self._hypervisor_error:
                log.error("The state of this host's guests is unknown, so none is started or stopped. %s", error)
            self._hypervisor_error = str(error)
            return None, 0
        self._hypervisor_error = ""
        with suppress(HypervisorError):
            self._cpu = self._cpu or self._hypervisor.capacity().cpu
        return found

    def _guest_report(
        self, uuid: str, domain: LocalGuest, engine: EngineReport | None, replica: ReplicaReport | None
    ) -> GuestReport:
        report = GuestReport(
            domain=domain.state,
            held=self._domains.is_held(uuid, domain),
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
            permitted=permits.is_permitted(self._records, self._run_dir, record),
            never_ran=record.never_ran,
            by_yield=record.last_yield is not None,
            up_to_date=record.up_to_date,
            position=load_position(self._records.host_dir, record) if _reports_position(domain.state, engine) else None,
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
        test = partial(volumes.run_test, self._records, self._run_dir)
        tested = [
            uuid
            for uuid, report in guests.items()
            if _needs_volume_test(report, was_suspect=uuid in self._suspect) and not self._domains.is_booting(uuid)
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
        record = self._records.load(uuid)
        if record.is_foreign(self._context.cluster_uuid, self._context.host.id):
            record = permits.update(self._records, self._run_dir, uuid, Ownership.orphaned)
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
                return self._domains.describe(info)
            return None

        known = {key: info for key, info in self._descriptions.items() if key in wanted}
        found = self._lookups.run({key: partial(find, info) for key, info in wanted.items() if key not in known})
        self._descriptions = known | {key: info for key, info in found.items() if info is not None}
        return self._descriptions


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
