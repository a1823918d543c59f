"""The block devices through which a secondary VM uses its disk overlay (overlay.py, docs/design/xen.md).

    secondary VM ─ ckpt-UUID-xvda (linear) ─ /dev/nbdN ─ socket ─ the overlay, in the secondary process

The device-mapper device is the one that the guest always has, so a promotion only swaps its table. All state is in the
kernel, so any process can take over or remove the devices of a dead secondary.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block import dm
from checkpointd.devices.block.nbd_device import MARGIN, KernelNbd

if TYPE_CHECKING:
    from checkpointd.devices.block.overlay import DiskOverlay

_PREFIX: Final = "ckpt-overlay-"  # of the NBD devices' names; the UUID and the disk follow


def guests() -> set[str]:
    """Return the UUID of each guest that has overlay devices on this host."""
    return {name.rpartition("-")[0] for name in KernelNbd().find(_PREFIX)}


class OverlayDevices:
    """The NBD and device-mapper devices through which one secondary VM uses its disk overlay.

    The methods raise OSError. All except attach() and attach_all() are idempotent.
    """

    def __init__(self, uuid: str) -> None:
        self._uuid = uuid
        self._prefix = f"{_PREFIX}{uuid}-"
        self._nbd = KernelNbd()

    def attach(self, disk: str, server: socket.socket, size: int, sector: int) -> None:
        """Create the NBD and device-mapper devices of a disk with `size` bytes, in logical sectors of `sector` bytes.

        `server`: a socket to the NBD server, which exports the disk with MARGIN bytes of zeros before and after it.
        Raises OSError, and HypervisorError without the kernel's NBD driver.
        """
        index = self._nbd.connect_disk(server, size + 2 * MARGIN, sector, self._prefix + disk)
        dm.create(dm.device_name(self._uuid, disk), dm.linear(size, self._nbd.number(index), MARGIN))

    def attach_all(self, overlay: DiskOverlay, disks: Iterable[str]) -> None:
        """Create the block devices of these disks, connected to `overlay`. Raises StateError if that is closed."""
        for disk in disks:
            with overlay.connect(disk, margin=MARGIN) as server:
                self.attach(disk, server, *overlay.geometry(disk))

    def disks(self) -> list[str]:
        """Return the names of the disks, such as xvda, whose device-mapper table currently maps to the overlay."""
        return [
            disk
            for disk, index in self._nbd.find(self._prefix).items()
            if (table := dm.read(dm.device_name(self._uuid, disk))) and dm.volume_of(table) == self._nbd.number(index)
        ]

    def suspend(self) -> None:
        """Suspend the overlay's disks: wait for requests in flight, and queue others until resume() or a new table."""
        for disk in self.disks():
            dm.suspend(dm.device_name(self._uuid, disk))

    def resume(self) -> None:
        for disk in self.disks():
            dm.resume(dm.device_name(self._uuid, disk))

    def disconnect(self) -> None:
        """Fail all requests to the overlay, now and later. Without this, the requests that a dead server has not
        answered would never complete, and the domain could not be destroyed. Disks with another table are unaffected.
        """
        for index in self._nbd.find(self._prefix).values():
            self._nbd.disconnect(index)  # the kernel frees it when its last user has closed it
        self.resume()

    def remove(self) -> None:
        """Remove all devices that are on the overlay. One that is open is removed when it is closed."""
        # A process that was killed in attach() can leave a device without a table, whose name a failover needs.
        empty = [disk for disk in self._nbd.find(self._prefix) if not dm.read(dm.device_name(self._uuid, disk))]
        disks = self.disks() + empty
        self.disconnect()
        for disk in disks:
            try:
                dm.remove(dm.device_name(self._uuid, disk), deferred=True)
            except OSError as error:
                if error.errno != errno.ENXIO:  # it never existed, or the hotplug script has just removed it
                    raise
