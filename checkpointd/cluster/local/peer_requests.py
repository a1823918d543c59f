"""Handles the requests of other hosts and of commands that need this host's hypervisor or volumes."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from checkpointd.cluster.local import volumes
from checkpointd.cluster.local.context import HostContext
from checkpointd.cluster.local.daemons import Daemons
from checkpointd.cluster.local.domains import Domains
from checkpointd.cluster.local.services import SECONDARY, Service
from checkpointd.cluster.local.volume_check import VolumeCheck
from checkpointd.devices.block.tracking.write_evidence import Extents
from checkpointd.ha import consent, requests, start_gate
from checkpointd.ha.containment import SourceCopy
from checkpointd.ha.ownership import Lineage
from checkpointd.ha.schema import Desired, GuestSpec, Host
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.util import selector
from checkpointd.util.check_result import CheckResult, refused
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.definition import Conversion
from checkpointd.util.domain_info import ArbiterKind, HostIdentity
from checkpointd.util.errors import (
    CheckpointdError,
    DomainBusyError,
    NoSuchDomainError,
    OwnershipError,
    RefusedError,
    UsageError,
    problem_of,
)
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.secondary.guest.readiness import ReadinessCheck

PLAN_WAIT: Final = 10.0  # s for another command's check of the same guest; only a restart takes longer
CHECK_VALIDITY: Final = 60.0  # s for which a passed check of a guest's requirements is not repeated


class PeerRequests:
    """Thread-safe."""

    def __init__(self, context: HostContext, daemons: Daemons, domains: Domains) -> None:
        self._context, self._daemons, self._domains = context, daemons, domains
        self._hypervisor, self._records, self._run_dir = context.hypervisor, context.records, context.run_dir
        self._volume_check = VolumeCheck(context.timeout_factor)
        self._conversions: dict[str, threading.Lock] = {}  # by UUID
        self._preparing = threading.Lock()  # protects the next one, and the volumes
        self._prepared: dict[str, tuple[float, DomainInfo, Hashable]] = {}  # by UUID: the last passed check

    # ------------------------------------------------------------ this host as a standby

    def sparse_disks(self, info: DomainInfo) -> dict[str, int]:
        """Return the allocated bytes of each of a guest's disks whose volume here is thin or a sparse file."""
        return volumes.sparse_disks(self._hypervisor, info)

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
            if problem := problem or self._records.load(info.uuid).conflict:
                return problem
            # Before the lock, so that a hung volume does not block the other guests.
            if problem := self._volume_check.problem(self._hypervisor, info):
                return problem
            with self._preparing:
                checked, guest, volumes_then = self._prepared.pop(info.uuid, (0.0, None, None))
                if (guest, volumes_then) != (
                    info,
                    self._volumes(info),
                ) or self._context.now() - checked > CHECK_VALIDITY:
                    checked = self._context.now()
                    if problem := admission.prepare(
                        info, sparse, self._hypervisor, self._records, readiness, self._context.host.name, memory=memory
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
        problem = self._check_vacant(info, owner) or self._records.load(info.uuid).conflict
        problems = self._check_uplinks(info), problem or self._volume_check.problem(self._hypervisor, info)
        results = [refused("peer", each.code, each.message, each.hint, RefusedError) for each in problems if each]
        if problems[1]:
            return results
        if spec.learner == self._context.host.id or self._records.load(info.uuid).is_standby:
            source = None  # a session has compared the copies, and writes to this one
        with self._preparing:
            return results + admission.try_out(
                info,
                sparse,
                self._hypervisor,
                self._records,
                readiness,
                self._context.host.name,
                source=source,
                memory=not spec.mirrors_only,
            )

    def check_boot(self, spec: GuestSpec, *, may_block: bool) -> Problem | None:
        """Return why this standby could not boot the guest. Without `may_block`, omit the checks that can hang."""
        info, readiness = _as_remote(spec.info).for_boot(), self._readiness()
        check = readiness.problem if may_block else readiness.problem_without_blocking
        return self._check_uplinks(info) or check(info, memory=False)

    def _readiness(self, other_cpus: Sequence[CpuPolicy] = ()) -> ReadinessCheck:
        """Create a check of whether this host can take a replica, given those that it has. Raises UsageError."""
        from checkpointd.secondary.guest.readiness import ReadinessCheck  # late, because an idle agent does not need it

        options, daemons = self._context.options.secondary_configuration(), self._daemons
        return ReadinessCheck(
            options, self._hypervisor, daemons.last.replicas.values, lambda: daemons.last.retained, other_cpus
        )

    def _volumes(self, info: DomainInfo) -> Hashable:
        """Return a value that changes with the guest's volumes, their entries in its record, and any consent."""
        record = self._records.load(info.uuid)
        found = tuple(start_gate.probe_paths(self._hypervisor.volume_paths(info)))
        return record.volumes, found, tuple(map(consent.is_valid, record.volumes))

    def _check_uplinks(self, info: DomainInfo) -> Problem | None:
        """Return why the guest would be cut off from its clients here."""
        from checkpointd.daemon.client_network import ClientNetworkTest  # late, because an idle agent needs neither
        from checkpointd.wire.messages import ClientNetwork

        network = ClientNetwork(replication=self._context.host.addresses)
        try:
            evidence = ClientNetworkTest(self._hypervisor.attachments(info), network, self._run_dir).assess_links()
        except OSError:  # the secondary's probe reports an error that lasts
            return None
        return evidence.problem if evidence.failed else None

    def _check_vacant(self, info: DomainInfo, owner: Host) -> Problem | None:
        if owner.id == self._context.host.id:
            return Problem("standby-is-owner", f"{info.name} runs on {owner.name}.", "Choose another host.")
        if self._domains.find(info.uuid).info is not None:
            return Problem(
                "guest-on-peer",
                f"{self._context.host.name} has a domain with the UUID of {info.name}.",
                "The agent destroys a stale domain by itself. If it is a clone, give it a new UUID.",
            )
        return None

    # ------------------------------------------------------------ a new guest

    def describe_guest(self, name: str) -> DomainInfo:
        """Return the description of a local guest, by its name, domain ID or UUID. Raises NoSuchDomainError, and
        DomainBusyError if a primary protects it outside the cluster.
        """
        domains = [guest.info for guest in self._hypervisor.guests().values() if guest.info]
        found = selector.select(name, domains)
        if found is None:
            names = ", ".join(info.name for info in domains) or "none"
            raise NoSuchDomainError(f"{name} is not running on {self._context.host.name}. Its guests: {names}.")
        if self._records.load(found.uuid).arbiter is ArbiterKind.PAIR and (
            entry := self._daemons.entry(Service(found.uuid))
        ):
            raise DomainBusyError(
                f"A primary (pid {entry.pid}) protects {found.name} outside the cluster, so nothing was changed. "
                f"Stop it: `systemctl disable --now {Service(found.uuid).unit}`."
            )
        return self._domains.describe(found)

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
            return self._hypervisor.convert(info, planned, request.timeout_ns / 1e9, probe)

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
            if (record := self._records.load(info.uuid)).arbiter is ArbiterKind.CLUSTER:
                raise DomainBusyError(f"{info.name} is in the cluster, or is just leaving it. Retry.")
            environment = self._context.options.environment
            yield info, admission.plan(self._hypervisor, info, record, request, cpus, environment)
        finally:
            lock.release()

    # ------------------------------------------------------------ the removal of volumes

    def sample_replica(self, uuid: str) -> Extents:
        """Close a guest's replica here, and return the disk extents whose checksums purge_volumes() needs from the
        owner to prove that no data is lost. Raises OwnershipError while this host is the standby, VolumeError and
        StateError.
        """
        from checkpointd.cluster.local import purge  # imported late, because an idle agent does not need it

        self._release_replica(uuid)
        return purge.extents(self._hypervisor, self._records, uuid)

    def read_copy(self, uuid: str, extents: Extents) -> SourceCopy:
        """As the owner, return the lineage of a guest's copy and the content of `extents`, for another host's purge."""
        from checkpointd.cluster.local import purge  # imported late, because an idle agent does not need it

        return purge.read_copy(self._hypervisor, self._records, uuid, extents)

    def purge_volumes(self, uuid: str, source: SourceCopy) -> requests.PurgeResult:
        """Close a guest's replica here, and remove its volumes if the owner's copy `source` contains all their data.
        Raises OwnershipError if it does not or this host is the standby, VolumeError and StateError.
        """
        from checkpointd.cluster.local import purge  # imported late, because an idle agent does not need it

        self._release_replica(uuid)
        with self._preparing:
            return purge.purge(self._hypervisor, self._records, uuid, source)

    def _release_replica(self, uuid: str) -> None:
        """Make the secondary close a guest's volumes. Raises OwnershipError while this host is the guest's standby or
        has a replica of its memory.
        """
        record = self._records.load(uuid)
        if record.arbiter is ArbiterKind.CLUSTER and record.is_standby:
            raise OwnershipError(
                f"{self._context.host.name} is still the standby of {record.display_name}, so its volumes were kept. "
                "Retry when `checkpointd status` no longer shows that."
            )
        if record.replicas and self._daemons.entry(SECONDARY):
            self._daemons.command_secondary(
                requests.Evict(uuid, reason="The operator has purged the replica.", replica=False)
            )


def _as_remote(info: DomainInfo) -> DomainInfo:
    """Return `info` without the identity of the machine on which the guest last ran. That may be this host, and the
    readiness check would then find that the owner and the standby are one machine.
    """
    return replace(info, host=HostIdentity("", 0, 0)) if info.host.is_machine else info
