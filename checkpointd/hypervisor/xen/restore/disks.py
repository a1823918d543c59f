"""Creates the disk devices of a domain that xl receives, so that its hotplug scripts start no Python interpreter.

The backends do not exist before libxl has the end of the stream. So their xenstore nodes are stored in a directory of
the domain that only dom0 can access, from which deploy/xen/block-checkpointd copies them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from checkpointd.devices.block import dm
from checkpointd.devices.block.tracking import dm_era
from checkpointd.hypervisor.xen.core.lib import Xenstore
from checkpointd.hypervisor.xen.core.migration_detect import INCOMING
from checkpointd.hypervisor.xen.devices import disk_config, hotplug

log = logging.getLogger(__name__)

_NODES: Final = "/libxl/{domid}/checkpointd-disks/{disk}"  # libxl removes it with the domain


@dataclass(frozen=True, slots=True)
class IncomingDisks:
    """Creates and removes the devices for the replicated disks of domains that this host promotes through xl."""

    connect: Callable[[], Xenstore]
    state_dir: Path
    run_dir: Path
    root: Path = Path("/")

    def create(self, uuid: str, domid: int, config: str) -> None:
        """Pass the start gate and create the device of each replicated disk in `config` (libxl's JSON). Does nothing
        for a shell, which already has backends. Raises CheckpointdError and OSError.
        """
        with closing(self.connect()) as store:
            name = store.read(f"/local/domain/{domid}/name") or ""
            if not name.endswith(INCOMING):
                return
            guest = f"/vm/{uuid}", name
            for disk, path in disk_config.paths_of(config).items():
                nodes = hotplug.attach(
                    domid, guest, disk, target=str(path), state_dir=self.state_dir, run_dir=self.run_dir, root=self.root
                )
                words = (f"{key}={value}" for key, value in nodes.items())
                store.write(_NODES.format(domid=domid, disk=disk), " ".join(words))

    def remove(self, uuid: str) -> None:
        """Remove the disk devices of a guest that has no domain, which frees its volumes. If xl has failed early, no
        hotplug script has removed them. An error is only logged.
        """
        try:
            for device in dm.names(dm.device_name(uuid, "")):
                if dm.kind(device) == "linear":  # a mirror belongs to an engine
                    dm_era.remove(device)
        except OSError as error:
            log.warning(
                "%s: Cannot remove the disk devices of a failed promotion: %s. The volumes stay in use until the guest "
                "next starts here. Check `dmsetup ls --tree`.",
                uuid,
                error,
            )
