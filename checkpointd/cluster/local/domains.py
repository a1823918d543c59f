"""Pauses, boots and removes the domains of this host's guests for the agent."""

from __future__ import annotations

from concurrent.futures import Future, wait
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.cluster.local import volumes
from checkpointd.cluster.local.context import HostContext
from checkpointd.cluster.local.daemons import Daemons
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.reports import DomainState
from checkpointd.ha import requests, start_gate
from checkpointd.ha.handovers import HandoverFile
from checkpointd.ha.schema import GuestSpec
from checkpointd.ha.start_rules import StartAttempt
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, EndReason, LocalGuest
from checkpointd.primary.switchover_client import retain_memory
from checkpointd.util.atomic import put_volatile
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import (
    CheckpointdError,
    DaemonError,
    HypervisorError,
    NoSuchDomainError,
    OwnershipError,
    StateError,
)
from checkpointd.util.threads import JobThread

RETAIN_WAIT: Final = 3.0  # s that one action waits for memory to be retained, so that it is not reported as overdue
# s that an action waits for the start gate to admit a boot. It exceeds the 40 s that libxl allows a hotplug script.
ADMISSION_WAIT: Final = 60.0
BOOT_MEMORY: Final = 1.1  # times a guest's memory; includes Xen's overhead, and the video memory of a small guest

NO_DOMAIN: Final = LocalGuest()


class Domains:
    """Thread-safe, provided that each guest has at most one action at a time. The methods raise CheckpointdError."""

    def __init__(self, context: HostContext, daemons: Daemons) -> None:
        self._context, self._daemons = context, daemons
        self._hypervisor, self._records = context.hypervisor, context.records
        self._run_dir, self._factor = context.run_dir, context.timeout_factor
        self._boots: dict[str, Future[None]] = {}  # by UUID: the last one, which may outlast its action

    def find(self, uuid: str) -> LocalGuest:
        return self._hypervisor.guests().get(uuid, NO_DOMAIN)

    def info(self, uuid: str) -> DomainInfo:
        info = self.find(uuid).info
        if info is None:
            raise NoSuchDomainError(f"The guest {uuid} has no domain on this host. See `checkpointd status`.")
        return info

    def describe(self, domain: DomainInfo) -> DomainInfo:
        """Return a domain's full DomainInfo, as a guest's spec stores it. Raises HypervisorError."""
        return self._hypervisor.with_requirements(self._hypervisor.find(domid=domain.domid, uuid=domain.uuid))

    # ------------------------------------------------------------ paused domains

    def pause(self, uuid: str) -> None:
        """Pause the domain, and record that the agent has done so."""
        info = self.info(uuid)
        put_volatile(self._hold_file(uuid), identity_of(info).encode())
        self._hypervisor.pause(info)

    def resume(self, uuid: str) -> None:
        self._hypervisor.resume(self.info(uuid))
        self.release_hold(uuid)

    def destroy(self, uuid: str, *, retains_memory: bool) -> None:
        """Remove the domain. With `retains_memory`, do nothing until the secondary has retained its pages."""
        if not retains_memory or self._retain_memory(uuid):
            self._hypervisor.remove(uuid)
            self._hold_file(uuid).unlink(missing_ok=True)

    def _hold_file(self, uuid: str) -> Path:
        """Return the path of the file which records that the agent, not an operator, has paused the guest."""
        return self._run_dir / "held" / uuid

    def _handover_file(self, uuid: str) -> HandoverFile:
        return HandoverFile(self._records, self._run_dir, uuid)

    def release_hold(self, uuid: str) -> None:
        """Delete the files which record that checkpointd has paused the guest, so that a later pause counts as an
        operator's. The file of a pending handover stays, because an engine then pauses the domain again.
        """
        self._hold_file(uuid).unlink(missing_ok=True)
        if not self._handover_file(uuid).pending(self._records.load(uuid)):
            self._handover_file(uuid).clear()

    def is_held(self, uuid: str, domain: LocalGuest) -> bool:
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
        info, deadline = self.find(uuid).info, self._context.now() + RETAIN_WAIT * self._factor
        if info is None:
            return True
        try:
            self._hypervisor.pause(info)  # the guest runs on another host
        except HypervisorError:
            return True
        return retain_memory(self._run_dir, info, lambda: self._context.now() >= deadline, self._factor)

    # ------------------------------------------------------------ boots

    def is_booting(self, uuid: str) -> bool:
        return uuid in self._boots and not self._boots[uuid].done()

    def await_boot(self, spec: GuestSpec) -> None:
        """Boot the guest. Raises HypervisorError if the start gate has not admitted it within ADMISSION_WAIT, so that
        storage that hangs does not keep the agent from giving the guest to another host. That boot may still continue,
        and the gate then decides by the record of that time. A new definition has no limit, as a failure drops it.
        """
        uuid, limit = spec.info.uuid, ADMISSION_WAIT * self._factor
        if not self.is_booting(uuid):
            generations, result = self._records.load(uuid).generations, Future[None]()

            def run() -> None:
                try:
                    self._boot(spec)
                    result.set_result(None)
                except BaseException as error:  # noqa: BLE001 - the action raises it
                    result.set_exception(error)

            if not JobThread("boot").start(run):
                raise DaemonError(f"Cannot create a thread to boot {spec.name}. Check this host's free memory.")
            self._boots[uuid] = result
            if spec.change or wait([result], limit).done or self._records.load(uuid).generations != generations:
                result.result()
                return
        raise HypervisorError(f"The boot of {spec.name} has not proceeded for {limit:g} s. Check this host's storage.")

    def _boot(self, spec: GuestSpec) -> None:
        info = lifecycle.to_boot(spec)
        if self.find(info.uuid).state is not DomainState.ABSENT:
            return
        for disk, path in self._hypervisor.volume_paths(info).items():
            if disk in spec.info.disks:  # otherwise this boot adds it
                volumes.require_data(self._records, info, disk, path)
        self._reclaim_memory(info)
        try:
            self._hypervisor.boot(info, self._context.state_dir)
        except HypervisorError:
            self._hypervisor.clear_end(info.uuid)
            raise

    def _reclaim_memory(self, info: DomainInfo) -> None:
        """Before a boot, have the secondary free the pages that it has retained from former domains: always those of
        this guest, and those of others while the host has too little free memory.
        """
        for uuid in self._daemons.last.retained:
            if uuid == info.uuid or self._hypervisor.free_memory() < BOOT_MEMORY * info.ram_pages * PAGE_SIZE:
                with suppress(CheckpointdError):  # the boot reports what is missing
                    self._daemons.command_secondary(requests.FreeRetainedMemory(uuid))

    def complete_shutdown(self, uuid: str) -> None:
        if (ended := self._hypervisor.ended(uuid)) is None:
            return
        info, reason = ended
        # Otherwise the domain would be destroyed, and the gate would refuse the next one.
        if reason is EndReason.REBOOT and (
            refusal := start_gate.check(self._records, self._records.load(uuid), StartAttempt(""), self._run_dir)
        ):
            raise OwnershipError(f"The reboot is blocked: {refusal}")
        self._hypervisor.handle_shutdown(info, reason)
        if self.find(uuid).state is DomainState.ENDED:
            raise HypervisorError(
                f"Domain {info.domid} ({info.name}) has ended ({reason}), and its configuration preserves it. Inspect "
                f"it, then run `xl destroy {info.domid}`."
            )
