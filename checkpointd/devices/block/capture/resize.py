"""Grows the disks of a running guest to the size of their volumes.

A disk's size is that of the guest's device-mapper device, so growing a volume changes nothing by itself. Once the
device has grown, xen-blkback reports the new size to the guest. QEMU needs Hypervisor.report_disk_sizes().
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from checkpointd.devices.block import dm, geometry, loop
from checkpointd.devices.block.tracking import dm_era
from checkpointd.util.errors import HypervisorError


class DiskSize(NamedTuple):
    """The size of a disk as the guest sees it, and the size of its volume, in bytes."""

    disk: int  # what the guest sees
    volume: int  # what it can grow to


def sizes(uuid: str) -> dict[str, DiskSize]:
    """Return the sizes of a guest's disks by name, such as xvda. Empty: the guest has none on this host. Raises
    HypervisorError.
    """
    prefix, found = dm.device_name(uuid, ""), {}
    try:
        for name in dm.names(prefix):
            if table := dm.read(name):
                found[name.removeprefix(prefix)] = DiskSize(
                    table.sectors * dm.SECTOR, _capacity(dm_era.volume_below(name, table))
                )
    except OSError as error:
        raise HypervisorError(
            f"Cannot read the disk sizes of guest {uuid}: {error}. Check `dmsetup status` and the kernel log, then "
            "retry."
        ) from error
    return found


def grow(run_dir: Path, uuid: str) -> dict[str, DiskSize]:
    """Grow each disk of a guest whose volume is larger, and return the previous sizes of those disks. The guest may be
    running. Deletes the write log, so the guest must have no session. Raises HypervisorError.
    """
    smaller = {disk: size for disk, size in sizes(uuid).items() if size.disk < size.volume}
    for disk, size in smaller.items():
        from checkpointd.devices.block.capture.nbd_server import (
            NbdServer,  # imported late: it loads compiled code, and xl may wait
        )

        try:
            if (server := NbdServer(run_dir, uuid)).directory.exists():
                server.remove()  # the NBD devices have the old size
            _grow(dm.device_name(uuid, disk), size.volume)
        except OSError as error:
            raise HypervisorError(
                f"Cannot grow disk {disk} of guest {uuid}: {error}. Its size is unchanged. Check `dmsetup status` and "
                "the kernel log."
            ) from error
    return smaller


def _grow(device: str, size: int) -> None:
    table = dm.read(device)
    if table is None:  # the guest has released it meanwhile
        return
    volume = dm_era.volume_below(device, table)
    if loop.backing_file(volume):
        loop.refresh_size(dm.path_of(volume))
    size = min(size, geometry.of_device(*volume).size)
    tracked = dm_era.grow(device, size)
    dm.exchange(device, dm.linear(size, tracked or volume))
    if tracked is None:
        dm_era.release(device)


def _capacity(volume: dm.Device) -> int:
    """Return the size of the volume below a guest's device. A loop device lags behind its file."""
    file = loop.backing_file(volume)
    return (geometry.measure(file) if file else geometry.of_device(*volume)).size
