"""Tracks the writes to a guest's disk with the kernel's dm-era target, from the moment the guest gets the disk.

    guest ─ ckpt-UUID-xvda (linear or mirror) ─ ckpt-era-UUID-xvda ─┬─ volume
                                                                    └─ loop device ─ era map (change_log.py)

The target commits a region's era to its metadata before it passes on the first write to that region in an era, and
needs no process. If it cannot be set up, the guest's device is directly over the volume, and a resync compares all of
the disk. See Documentation/admin-guide/device-mapper/era.rst of Linux.

Each era leaves a *write set* in the metadata, which the kernel merges into the era array: only 100 regions per commit
while the guest writes. On a large disk, frequent eras would fill the metadata, and the guest's writes would then fail.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from checkpointd.devices.block import dm, geometry, loop, open_volume
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.block.tracking import era_map
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, region_count
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.tracker import Tracker

log = logging.getLogger(__name__)

# s; each era costs one metadata commit for every region that is written in it. After a crash, the regions of up to two
# eras are copied.
PERIOD: Final = 60.0


def name_of(device: str) -> str:
    """Return the name of the era device below a guest's device."""
    return device.replace("ckpt-", "ckpt-era-", 1)


def create(
    device: str, volume: str, size: int | None, change_log: ChangeLog, path: Path, loops: AbstractContextManager[None]
) -> str:
    """Create the dm-era device that tracks the writes to a volume, and return its path. The caller then creates the
    guest's `device` on top of it.

    `volume`: the block device of the volume at `path`; it is returned if tracking is unavailable. `size`: bytes to use
    of it; None: all. `loops`: a lock to hold while a loop device is chosen. Raises OSError only if a change log that
    would miss the guest's writes cannot be removed.
    """

    def attach(sectors: int, era_file: Path) -> None:
        with era_file.open("r+b") as file, loops:
            metadata = loop.attach(file.fileno())
        try:
            params = "{}:{} {}:{} {}".format(
                *dm.number_of_open(metadata), *dm.number_of(volume), REGION_BYTES // dm.SECTOR
            )
            dm.create(name_of(device), dm.Table(sectors, "era", params))
        finally:
            os.close(metadata)

    try:
        size = size or dm.size_of(volume)
        change_log.start(path, size, EraMapFormat.DM_ERA, partial(attach, size // dm.SECTOR))
        return dm.path_of(dm.number(name_of(device)))
    except OSError as error:
        log.warning(
            "Cannot track writes to %s: %s. The next resync compares the entire disk. Replication is not affected. "
            "If this recurs, check the kernel log, and that `modprobe dm-era` succeeds.",
            path,
            error,
        )
        with suppress(OSError):  # there is an era device only if the record could not be stored
            release(device)
        change_log.stop_tracking(path)
        return volume


def remove(device: str) -> None:
    """Remove a guest's device, if it exists, and the era device below it. Records a clean stop in the change log.
    Raises OSError: EBUSY while the guest has the device open.
    """
    _remove_if_present(device)
    table = dm.read(name_of(device))
    era_file, volume = _era_file(table), None
    with ExitStack() as stack:
        with suppress(OSError, ValueError):  # the next start reports a damaged log, and treats this stop as a crash
            if table and era_file and (record := ChangeLog.of(era_file).load()):
                below = Path(dm.path_of(_devices(table)[1]))  # a loop device is detached with the era device
                found = stack.enter_context(open_volume.of_device(below, Path(record.volume)))
                volume = found.source if found.identity == record.identity else None  # None: the file was deleted
        _remove_if_present(name_of(device), deferred=True)
        try:
            if era_file and volume:
                ChangeLog.of(era_file).stop(era_file, volume)
        except OSError as error:
            log.warning(
                "Cannot store the checksums of %s: %s. The next resync may compare the entire disk. No action is "
                "needed.",
                device,
                error,
            )


def mapped_volume(device: str, path: Path) -> AbstractContextManager[OpenVolume]:
    """Return a context manager that yields the OpenVolume below the guest's device-mapper device `device`.

    `path`: the volume's path when the disk was attached. Raises OSError.
    """
    table = dm.read(device)
    if table is None or table.kind not in ("linear", "mirror"):
        raise OSError(errno.ENXIO, os.strerror(errno.ENXIO), device)
    return open_volume.of_device(Path(dm.path_of(volume_below(device, table))), path)


def volume_below(device: str, table: dm.Table) -> dm.Device:
    """Return the major and minor number of the volume below the guest's device-mapper device `device`, skipping a
    dm-era device in between. `table`: the current table of `device`. Raises OSError.
    """
    era = dm.read(name_of(device))
    return _devices(era)[1] if era else dm.volume_of(table)


def grow(device: str, size: int) -> dm.Device | None:
    """Grow the era device below a guest's device to `size` bytes, and return its number. Raises OSError.

    Returns None if there is no era device, or if its era map is too small, which stops the tracking. The caller must
    then put the guest's device directly over the volume.
    """
    name = name_of(device)
    table = dm.read(name)
    era_file = _era_file(table)
    if table is None or era_file is None:
        return None
    if region_count(size) > era_map.capacity(era_file):
        ChangeLog.of(era_file).stop_tracking()
        return None
    with _exclusive(era_file):
        dm.reload_suspended(name, table._replace(sectors=size // dm.SECTOR))
    return dm.number(name)


def release(device: str) -> None:
    """Remove the era device below a guest's device, once the guest's device no longer uses it. Raises OSError."""
    _remove_if_present(name_of(device), deferred=True)


def tracker(device: str, size: int, drain: Callable[[], None]) -> Tracker | None:
    """Return the Tracker for the change log of a guest's device of `size` bytes; None: its writes are not tracked.

    `drain` must return once all writes that were in flight have completed and are recorded. Raises OSError.
    """
    name = name_of(device)
    table = dm.read(name)
    era_file = _era_file(table)
    if table is None or era_file is None:
        return None
    volume = Path(dm.path_of(_devices(table)[1]))
    next_era = partial(_next_era, name, era_file, drain)
    return Tracker(
        ChangeLog.of(era_file),
        era_file,
        volume=volume,
        size=size,
        period=PERIOD,
        read=partial(_read, name, era_file),
        next_era=next_era,
    )


def _next_era(name: str, era_file: Path, drain: Callable[[], None]) -> int:
    with _exclusive(era_file):
        if not _usage(name).has_unmerged_eras:
            dm.message(name, "checkpoint")
        era = int(dm.status(name)[2])  # "block size, used/total blocks, current era, snapshot"
    drain()
    return era


def _read(name: str, era_file: Path) -> Sequence[int]:
    with _exclusive(era_file):
        if not _usage(name).fits_snapshot:
            raise OSError(errno.ENOSPC, "the era map is full until the kernel has merged its past eras")
        dm.message(name, "take_metadata_snap")  # also starts an era
        try:
            return era_map.read(era_file, EraMapFormat.DM_ERA, int(dm.status(name)[3]))
        finally:
            dm.message(name, "drop_metadata_snap")


def _usage(name: str) -> era_map.Usage:
    """Return how many metadata blocks the era device `name` uses, after dropping any stale metadata snapshot.

    The caller holds _exclusive().
    """
    if dm.status(name)[3] != "-":  # left by an engine that was killed
        dm.message(name, "drop_metadata_snap")
    # A second query, because the first one has also counted the blocks that its own commit freed.
    used, total = map(int, dm.status(name)[1].split("/"))
    return era_map.Usage(region_count(geometry.of_device(*dm.number(name)).size), used, total)


@contextmanager
def _exclusive(era_file: Path) -> Iterator[None]:
    """Lock the era map `era_file` against other processes for a `with` block.

    This keeps one from sending a message to the dm-era device while another has suspended it, which would hang.
    """
    with era_file.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _devices(table: dm.Table) -> list[dm.Device]:
    """Return the metadata device and the volume of an era table."""
    return [(int(major), int(minor)) for major, minor in (field.split(":") for field in table.params.split()[:2])]


def _era_file(table: dm.Table | None) -> Path | None:
    """Return the era map of an era table; None: there is no table, or the map was deleted."""
    return loop.backing_file(_devices(table)[0]) if table else None


def _remove_if_present(name: str, *, deferred: bool = False) -> None:
    try:
        dm.remove(name, deferred=deferred)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
