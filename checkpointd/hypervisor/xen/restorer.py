"""Supplies the memory of a Xen guest's replica, which is that of a paused domain, and promotes that domain."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverRecord
from checkpointd.hypervisor.base import DEFAULT_LISTS, AllowLists, DomainInfo, ReplicaView
from checkpointd.hypervisor.xen.colo.secondary_vm import XenSecondaryVm
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING
from checkpointd.hypervisor.xen.restore import garp
from checkpointd.hypervisor.xen.restore.disks import IncomingDisks
from checkpointd.hypervisor.xen.restore.orphans import FailoverResumer, IncomingFiles, UuidReservation, unpause_guest
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl, PausedDomain
from checkpointd.hypervisor.xen.restore.receiver import XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.restore.replica_domain import Description, ReplicaDomain
from checkpointd.hypervisor.xen.scratch.context_check import UNVERIFIED, ContextCheck
from checkpointd.hypervisor.xen.shell.promotion import ShellHost
from checkpointd.hypervisor.xen.toolstack import lifecycle, monitor, requirements
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.hypervisor.xen.toolstack.shell import can_have_shell
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT, CheckpointdError, HypervisorError, StateError
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay

log = logging.getLogger(__name__)


class XenRestorer:
    """Keeps one guest's replica in a paused domain, and promotes that domain at a failover. Implements Restorer.

    There are never two domains of one guest: none is built while another local domain has its UUID. The exception is
    a paused domain that an earlier secondary process left behind, which is destroyed first. The *incoming* file
    identifies such a domain. It is written before xl starts, and removed before the guest is unpaused.

    The failover record on stable storage tracks the progress. SEALED: the domain has the memory of the last
    acknowledged epoch; written before it gets registers. FINISHED: it is complete; written before it is unpaused.
    RESTORING: written again before a domain in a later phase is destroyed.
    """

    def __init__(
        self,
        domains: DomainControl,
        incoming_files: Path,
        failover_log: FailoverLog,
        *,
        limits: XlTimeouts | None = None,
        clock: Callable[[], float] = time.monotonic,
        allowed: AllowLists = DEFAULT_LISTS,
        context_check: ContextCheck | None = None,
        shell: Callable[[ShellHost, str], PausedDomain] | None = None,
        disks: IncomingDisks | None = None,
    ) -> None:
        """Prepare to keep one guest's replica, without creating a domain yet. `incoming_files`: the directory, emptied
        at boot, that records which process is creating a domain for which guest. `context_check` tests whether Xen can
        load the guest's CPU state; None: no test. `shell` returns the shell for a guest's UUID; None: always use xl.
        `disks` creates the disk devices at promotion; None: hotplug scripts do.
        """
        self._domains = domains
        self._vm_host = ShellHost(domains, incoming_files, failover_log)
        self._vm: XenSecondaryVm | None = None  # the latest; the replica has no domain until this VM is closed
        self._shell = shell
        self._disks = disks
        self._allowed = allowed
        self._context_check = context_check
        self._incoming_files = IncomingFiles(incoming_files)
        self._failover_log = failover_log
        self._limits = limits or XlTimeouts()
        self._clock = clock
        self._memory: ReplicaDomain | None = None  # from the latest open_memory()
        self._static = b""

    def start_context_check(self, info: DomainInfo, static_records: bytes) -> None:
        if self._context_check is not None:
            self._context_check.start(info, static_records)

    def check_context(self, records: bytes) -> None:
        if self._context_check is not None:
            self._context_check.finish(records)

    def cancel_context_check(self) -> None:
        if self._context_check is not None:
            self._context_check.cancel()

    def candidates(self, info: DomainInfo) -> list[PausedDomain]:
        """Return the domains that could hold the replica, in order of preference: a shell if the guest can have one,
        and then an xl receiver. None of them is created yet.
        """
        receiver = XlReceiver(self._domains, info.uuid, limits=self._limits)
        if self._shell is not None and can_have_shell(str(info.config["xl"])):
            return [self._shell(self._vm_host, info.uuid), receiver]
        return [receiver]

    def open_memory(self, info: DomainInfo, static_records: bytes) -> ReplicaDomain:
        description = Description(info, static_records)
        reservation = self._reservation(info.uuid)
        memory = ReplicaDomain(self._domains, reservation, description, self.candidates, self._allowed, self._clock)
        try:
            memory.ensure()
        except BaseException:
            memory.close()
            raise
        self._memory, self._static = memory, static_records
        return memory

    def set_guest(self, info: DomainInfo, static_records: bytes) -> None:
        self._static = static_records
        self._opened.describe(Description(info, static_records))

    def prepare(self, replica: ReplicaView) -> Problem | None:
        if memory := self._maintained:
            memory.maintain()
        return self._opened.damage

    def secondary_vm(self, info: DomainInfo, overlay: DiskOverlay | None) -> XenSecondaryVm:
        self._vm = XenSecondaryVm(self._vm_host, info, self._static, overlay, self._allowed, self._opened.move_to_dom0)
        return self._vm

    def start(self, info: DomainInfo, replica: ReplicaView) -> DomainInfo:
        """Promote the replica, and return `info` with the guest's domid; see Restorer. If the domain that was created
        in advance fails, the replica is moved to a new domain, which is promoted at once.
        """
        if not replica.is_complete:
            raise StateError(
                "Cannot start the guest: the replica does not hold a complete epoch. This is an internal error. "
                f"{BUG_HINT}"
            )
        if self.domid is not None:
            try:
                return self._promote(info, replica)
            except (CheckpointdError, OSError) as error:
                log.error(
                    "%s: The replica's domain could not be promoted. Moving the replica to a new domain. The failover "
                    "continues automatically, but takes longer. %s",
                    info.uuid,
                    error,
                )
        return self._promote(info, replica)

    def boot(self, info: DomainInfo) -> int:
        config = with_name(str(info.config["xl"]), info.name.removesuffix(INCOMING))
        require_allowed(config, self._allowed, info.disks)
        for other in self._domains.all_of(info.uuid):
            raise HypervisorError(
                f"Domain {other.domid} has the UUID of {info.name}, so the guest is not booted. If it is a leftover, "
                f"run `xl destroy {other.domid}`."
            )
        domid = lifecycle.create(config)
        garp.announce(self._domains, domid)  # a guest with a static address may boot without sending anything
        if self._failover_log.records.load(info.uuid).needs_shutdown_monitor:
            monitor.start(self._vm_host.directory.parent, domid, info.uuid)
        return domid

    def resume(self, left: FailoverRecord) -> int:
        left = self._vm_host.recover(left)
        try:
            domid = FailoverResumer(self._domains, self._incoming_files, self._failover_log, self._limits).resume(left)
        except CheckpointdError:
            self._release_volumes(left.uuid)
            raise
        self._vm_host.start_monitor(left.uuid, domid)
        return domid

    @property
    def domid(self) -> int | None:
        return memory.domid if (memory := self._maintained) else None

    @property
    def is_preparing(self) -> bool:
        memory = self._maintained
        return memory is not None and memory.domid is None and memory.failure is None

    def unverified(self, info: DomainInfo) -> list[str]:
        skipped = self._context_check is not None and self._context_check.unverified
        return requirements.unverified(str(info.config["xl"])) + [UNVERIFIED] * skipped

    def problem(self) -> Problem | None:
        return memory.failure if (memory := self._maintained) else None

    def purge(self, uuid: str) -> None:
        if self._memory is not None:
            self._memory.discard()
        try:
            self._reservation(uuid).cancel()
        except (CheckpointdError, OSError) as error:
            log.error(
                "%s: Cannot destroy the paused domain of an earlier replica, which keeps its memory. If `xl list` "
                "still shows it, run `xl destroy` on it. %s",
                uuid,
                error,
            )

    @property
    def _opened(self) -> ReplicaDomain:
        assert self._memory is not None, "open_memory() was called"
        return self._memory

    @property
    def _maintained(self) -> ReplicaDomain | None:
        """The ReplicaDomain whose paused domain must be kept ready for a failover. None if the replica's memory is not
        open, or if a secondary VM replaces that domain.
        """
        memory, vm = self._memory, self._vm
        return None if memory is None or memory.closed or (vm is not None and not vm.closed) else memory

    def _reservation(self, uuid: str) -> UuidReservation:
        return UuidReservation(self._domains, self._incoming_files, uuid, self._limits)

    def _release_volumes(self, uuid: str) -> None:
        """Remove the disk devices of a promotion that has failed, unless the guest may still have a domain."""
        with suppress(HypervisorError):
            if self._disks is not None and not self._domains.all_of(uuid):
                self._disks.remove(uuid)

    def _promote(self, info: DomainInfo, replica: ReplicaView) -> DomainInfo:
        """Finish and unpause the replica's domain, and return `info` with its domid. After an error the domain is
        destroyed, because it may have the guest's volumes open.
        """
        memory, uuid = self._opened, info.uuid
        began = self._clock()
        domid = memory.ensure()
        try:
            self._failover_log.seal(uuid, domid)
            failpoints.point("xl.sealed")
            sealed = self._clock()
            if self._disks is not None:
                self._disks.create(uuid, domid, info.restore_config)
            created = self._clock()
            memory.finish(replica)
            finished = self._clock()
            failpoints.point("xl.finished")
            pages = replica.populated.count()
            unpause_guest(self._domains, self._incoming_files, self._failover_log, uuid, domid, pages)
        except BaseException:
            self._failover_log.revert(uuid)
            memory.discard()
            self._release_volumes(uuid)
            raise
        memory.hand_over()
        log.info(
            "%s: Promoted domain %d: %.3f s to verify and record it, %.3f s to create disk devices for xl, %.3f s to "
            "load its state and connect its devices, %.3f s to unpause it.",
            uuid,
            domid,
            sealed - began,
            created - sealed,
            finished - created,
            self._clock() - finished,
        )
        failpoints.point("xl.after-unpause")
        self._vm_host.start_monitor(uuid, domid)
        return replace(info, domid=domid)
