"""Turns a shell into a normal guest, and handles the shells that a dead secondary has left.

Nothing here needs the process that has created the shell: the state is in Xen, xenstore, the kernel and the failover
record. So the next process can finish a promotion in the phase SEALED, if the shell has the guest's registers.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from checkpointd.devices.block import overlay_devices
from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.devices.net import isolated_port
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.base import MapPages
from checkpointd.hypervisor.xen.core.lib import Xenstore, open_libs
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING, REPLICA_SHELL, SECONDARY_VM
from checkpointd.hypervisor.xen.core.temporary import is_drill_copy
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.hypervisor.xen.devices.attached import devices_of, interfaces
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles, OrphanedFrames, UuidReservation
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl, DomainEntry
from checkpointd.hypervisor.xen.restore.receiver import XlTimeouts
from checkpointd.hypervisor.xen.shell.loader import end_loading
from checkpointd.hypervisor.xen.toolstack import monitor
from checkpointd.util import failpoints
from checkpointd.util.atomic import put_volatile
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.proc import is_this_boot

log = logging.getLogger(__name__)

_LOADED: Final = "/libxl/{}/checkpointd-loaded"  # libxl removes this directory with the domain


@dataclass(frozen=True, slots=True)
class ShellHost:
    """Promotes, recovers and destroys the shells on this host."""

    domains: DomainControl
    directory: Path  # RUN_DIR/xen
    failover_log: FailoverLog

    @property
    def libs(self) -> Any:
        return open_libs()

    @property
    def incoming_files(self) -> IncomingFiles:
        return IncomingFiles(self.directory)

    def reservation(self, uuid: str) -> UuidReservation:
        return UuidReservation(self.domains, self.incoming_files, uuid, XlTimeouts())

    def mark_loaded(self, domid: int) -> None:
        """Record in xenstore that a replica's shell has the entire checkpoint, so that a later process can finish its
        promotion. Raises HypervisorError.
        """
        with closing(Xenstore(self.libs)) as store:
            store.write(_LOADED.format(domid), "1")

    def convert(self, uuid: str, domid: int) -> None:
        """Give a paused shell the guest's volumes, network and name. The overlay devices of a secondary VM must be
        suspended, and its overlay merged. The name changes last, so it shows that the domain is complete. Idempotent.
        Raises CheckpointdError and OSError.
        """
        with closing(Xenstore(self.libs)) as store:
            current = store.read(f"/local/domain/{domid}/name")
            if current is None:
                raise HypervisorError(f"Cannot promote domain {domid}: it no longer exists.")
            if current.endswith(SECONDARY_VM):
                name = current.removesuffix(SECONDARY_VM)
                self._end_isolation(store, uuid, domid, name)
            elif current.endswith(REPLICA_SHELL):
                name = current.removesuffix(REPLICA_SHELL)
                self._attach_disks(store, uuid, domid, name)
            else:
                return
            end_loading(self.libs, domid)
            failpoints.point("xl.vm-connected")
            put_volatile(self._unmonitored(uuid, domid), b"")
            if self.domains.has_name(name):  # another domain has taken it since the shell was created
                name = self.reservation(uuid).name(name)
            store.write(f"/vm/{uuid}/name", name)  # the two nodes of `xl rename`
            store.write(f"/local/domain/{domid}/name", name)

    def _end_isolation(self, store: Xenstore, uuid: str, domid: int, name: str) -> None:
        overlay = OverlayDevices(uuid)
        devices, on_overlay = devices_of(store, domid), overlay.disks()
        for disk in (each for each in devices if each.name in on_overlay):
            target = store.read(f"{disk.backend}/params") or ""
            hotplug.move_to_volume(self.failover_log.records, domid, uuid, name, disk.name, target)
            failpoints.point("xl.vm-disk-moved")
        overlay.disconnect()
        for vif in interfaces(devices):
            isolated_port.connect(vif)

    def _attach_disks(self, store: Xenstore, uuid: str, domid: int, name: str) -> None:
        """Pass the start gate for each replicated disk of the shell, create its device, and give that to its backend.
        The hotplug script does the same for a domain that xl receives.
        """
        guest, state_dir = (f"/vm/{uuid}", name + INCOMING), self.failover_log.records.state_dir
        for disk in devices_of(store, domid):
            if disk.ours and store.read(f"{disk.backend}/physical-device") is None:
                target = store.read(f"{disk.backend}/params") or ""
                nodes = hotplug.attach(domid, guest, disk.name, target, state_dir, self.directory.parent)
                failpoints.point("xl.shell-disk-created")
                for key, value in nodes.items():
                    store.write(f"{disk.backend}/{key}", value)

    def start_monitor(self, uuid: str, domid: int) -> None:
        """Start the process that applies the shutdown actions of a promoted shell, which has no monitor process of xl.
        Call this after the unpause, which the start of a process would delay. An error is only logged.
        """
        marker = self._unmonitored(uuid, domid)
        try:
            if marker.exists() and self.failover_log.records.load(uuid).needs_shutdown_monitor:
                monitor.start(self.directory.parent, domid, uuid)
            marker.unlink(missing_ok=True)
        except (CheckpointdError, OSError) as error:
            log.error(
                "%s: Cannot start the monitor process, so the guest would stay down after a reboot. Protect the guest "
                "again. %s",
                uuid,
                error,
            )

    def _unmonitored(self, uuid: str, domid: int) -> Path:
        """Return the path of the file that marks a promoted shell as still needing a monitor process. It exists from
        convert() until start_monitor(), so that the next process can start the monitor if this one dies.
        """
        return self.directory / f"{uuid}.{domid}.unmonitored"

    def recover(self, record: FailoverRecord) -> FailoverRecord:
        """Promote the paused shell of an interrupted failover if it has the entire checkpoint, so that FailoverResumer
        only has to unpause it. Destroy any other shell of the guest. Returns the failover record that applies
        afterwards. Raises CheckpointdError and OSError.
        """
        for found in self.domains.all_of(record.uuid):
            if not found.is_shell:
                continue
            sealed = record.is_sealed and record.domid == found.domid
            if sealed and is_this_boot(record.boot_id) and self._has_registers(found):
                self.convert(record.uuid, found.domid)
                continue
            if sealed:  # a sealed domain that has disappeared would count as a guest that has run
                self.failover_log.revert(record.uuid)
                record = replace(record, phase=FailoverPhase.RESTORING, domid=None)
            self.destroy(record.uuid)
        return record

    def _has_registers(self, shell: DomainEntry) -> bool:
        if shell.name.endswith(SECONDARY_VM):
            return True
        with closing(Xenstore(self.libs)) as store:
            return store.read(_LOADED.format(shell.domid)) is not None

    def destroy(self, uuid: str) -> None:
        """Destroy what exists of a guest's shell. Raises HypervisorError and OSError."""
        self.reservation(uuid).cancel()
        OverlayDevices(uuid).remove()

    def adopt_orphans(self, with_shell: set[str]) -> dict[str, MapPages]:
        """Destroy the secondary VMs and overlay devices of earlier secondary processes. Returns, by UUID, a function
        that retains the memory of each replica that they have left. A domain that an interrupted failover can still
        promote is kept. `with_shell`: the UUIDs of all shells and incoming domains on this host. Errors are logged.
        """
        retained: dict[str, MapPages] = {}
        for uuid in sorted(with_shell | {each for each in overlay_devices.guests() if not is_drill_copy(each)}):
            try:
                record = self.failover_log.load(uuid)
                if uuid not in with_shell:  # a paused domain with this UUID may be the promoted guest
                    OverlayDevices(uuid).remove()
                elif record is None and (domid := self._orphaned_replica(uuid)) is not None:
                    retained[uuid] = partial(OrphanedFrames, self.domains, self.reservation(uuid), uuid, domid)
                elif record is None or not record.is_sealed:
                    self.destroy(uuid)
            except (CheckpointdError, OSError) as error:
                log.error(
                    "%s: Cannot destroy the domain of an earlier secondary process. It stays isolated, and this "
                    "is retried when the guest is protected again. %s",
                    uuid,
                    error,
                )
        return retained

    def _orphaned_replica(self, uuid: str) -> int | None:
        """Return the domid of the paused domain in which an earlier process has kept the guest's replica, or None."""
        domid = self.incoming_files.domid(uuid)
        found = (each for each in self.domains.all_of(uuid) if each.domid == domid and each.paused)
        return domid if any(each.name.endswith((REPLICA_SHELL, INCOMING)) for each in found) else None
