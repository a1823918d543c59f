"""Grows the disks of a running guest to the size of their volumes.

A disk's size is that of the guest's device-mapper device, so growing a volume changes nothing by itself. Once the
device has grown, xen-blkback reports the new size to the guest.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.block import dm, geometry
from checkpointd.block.tracking import dm_era
from checkpointd.util.errors import HypervisorError

_LOOP_SET_CAPACITY: Final = 0x4C07  # <linux/loop.h>: read the size of the backing file again


class DiskSize(NamedTuple):
    """The sizes of one disk, in bytes."""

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
        raise HypervisorError(f"the disks of guest {uuid} cannot be measured: {error}") from error
    return found


def grow(run_dir: Path, uuid: str) -> dict[str, DiskSize]:
    """Grow each disk of a guest whose volume is larger, and return the previous sizes of those disks. The guest may be
    running. Write recording stops, so the guest must have no session. Raises HypervisorError.
    """
    smaller = {disk: size for disk, size in sizes(uuid).items() if size.disk < size.volume}
    if smaller:
        from checkpointd.block import mirror_detach  # only now: they load compiled code, and xl may wait
        from checkpointd.hypervisor.xen.disks import nbd_client  # only now: they load compiled code, and xl may wait

        mirror_detach.free(run_dir / "xen" / "legs" / uuid)  # the NBD devices have the old size
        nbd_client.end_unused(run_dir, uuid)
    for disk, size in smaller.items():
        try:
            _grow(dm.device_name(uuid, disk), size.volume)
        except OSError as error:
            raise HypervisorError(f"disk {disk} of guest {uuid} keeps its size: {error}") from error
    return smaller


def _grow(device: str, size: int) -> None:
    table = dm.read(device)
    if table is None:  # the guest has released it meanwhile
        return
    volume = dm_era.volume_below(device, table)
    if _backing_file(volume):
        fd = os.open(dm.path_of(volume), os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.ioctl(fd, _LOOP_SET_CAPACITY, 0)
        finally:
            os.close(fd)
    size = min(size, geometry.of_device(*volume).size)
    tracked = dm_era.grow(device, size)
    dm.exchange(device, dm.linear(size, tracked or volume))
    if tracked is None:
        dm_era.release(device)


def _capacity(volume: dm.Device) -> int:
    """Return the size of the volume below a guest's device. A loop device lags behind its file."""
    file = _backing_file(volume)
    return (geometry.measure(file) if file else geometry.of_device(*volume)).size


def _backing_file(device: dm.Device) -> Path | None:
    """Return the file of a loop device; None: it is another kind of device, or its file was deleted."""
    try:
        name = Path("/sys/dev/block/{}:{}/loop/backing_file".format(*device)).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    return file if (file := Path(name.rstrip("\n"))).exists() else None
