"""Turns the domain of a secondary VM into a normal guest, and handles the VMs that a dead secondary has left.

Nothing here needs the process that has created the VM: the state is in Xen, xenstore, the kernel and the failover
record. So the next process can finish a promotion from the phase SEALED on, as it can for a warm domain.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpointd.devices.block import overlay_devices
from checkpointd.devices.block.overlay_devices import OverlayDevices
from checkpointd.devices.net import isolated_port
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord
from checkpointd.hypervisor.xen.colo.rollback import end_rollbacks
from checkpointd.hypervisor.xen.core.lib import Xenstore, open_libs
from checkpointd.hypervisor.xen.core.migration_detect import SECONDARY_VM
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.hypervisor.xen.devices.attached import devices_of, interfaces
from checkpointd.hypervisor.xen.restore.orphans import IncomingFiles, UuidReservation
from checkpointd.hypervisor.xen.restore.receiver import DomainControl, XlTimeouts
from checkpointd.hypervisor.xen.toolstack import monitor
from checkpointd.util import failpoints
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.util.proc import is_this_boot

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class VmHost:
    """The host on which secondary VMs run."""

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

    def convert(self, uuid: str, domid: int) -> None:
        """Give a paused secondary VM the guest's volumes, network and name. Its overlay devices must be suspended, and
        the overlay merged. The name changes last, so it shows that the domain is complete. Idempotent. Raises
        CheckpointdError and OSError.
        """
        records, overlay = self.failover_log.records, OverlayDevices(uuid)
        with closing(Xenstore(self.libs)) as store:
            current = store.read(f"/local/domain/{domid}/name")
            if current is None:
                raise HypervisorError(f"Cannot promote the secondary VM: domain {domid} no longer exists.")
            if not current.endswith(SECONDARY_VM):
                return
            name, devices, on_overlay = current.removesuffix(SECONDARY_VM), devices_of(store, domid), overlay.disks()
            for disk in (each for each in devices if each.name in on_overlay):
                target = store.read(f"{disk.backend}/params") or ""
                hotplug.move_to_volume(records, domid, uuid, name, disk.name, target)
                failpoints.point("xl.vm-disk-moved")
            overlay.disconnect()
            end_rollbacks(self.libs, domid)
            for vif in interfaces(devices):
                isolated_port.connect(vif)
            failpoints.point("xl.vm-connected")
            if records.load(uuid).arbiter is ArbiterKind.PAIR:  # in a cluster, the agent applies the shutdown actions
                monitor.start(self.directory.parent, domid, uuid)
            if self.domains.has_name(name):  # another domain has taken it since the VM was created
                name = self.reservation(uuid).name(name)
            store.write(f"/vm/{uuid}/name", name)  # the two nodes of `xl rename`
            store.write(f"/local/domain/{domid}/name", name)

    def recover(self, record: FailoverRecord) -> None:
        """Convert the secondary VM of an interrupted failover if the record shows it as the guest, so that
        FailoverResumer finds a finished domain. Destroy any other secondary VM of the guest. Raises CheckpointdError
        and OSError.
        """
        for found in self.domains.all_of(record.uuid):
            if not found.is_secondary_vm:
                continue
            sealed = record.phase is FailoverPhase.SEALED and record.domid == found.domid
            if sealed and is_this_boot(record.boot_id):
                self.convert(record.uuid, found.domid)
            else:
                self.destroy(record.uuid)

    def destroy(self, uuid: str) -> None:
        """Destroy what exists of a guest's secondary VM. Raises HypervisorError and OSError."""
        self.reservation(uuid).cancel()
        OverlayDevices(uuid).remove()

    def destroy_orphans(self, with_vm: set[str]) -> None:
        """See Hypervisor.destroy_orphaned_vms(). `with_vm`: the UUIDs of all secondary VMs on this host."""
        for uuid in sorted(with_vm | overlay_devices.guests()):
            try:
                record = self.failover_log.load(uuid)
                if uuid not in with_vm:  # a paused domain with this UUID may be the promoted guest
                    OverlayDevices(uuid).remove()
                elif record is None or record.phase is not FailoverPhase.SEALED:
                    self.destroy(uuid)
            except (CheckpointdError, OSError) as error:
                log.error(
                    "%s: Cannot destroy the secondary VM of an earlier secondary process. It stays isolated, and this "
                    "is retried when the guest is protected again. %s",
                    uuid,
                    error,
                )
