"""Finds a Xen guest's replicated disks in its configuration, and compares the two hosts' volumes for them.

A disk is replicated if it has `script=block-checkpointd`. Each host has its own volume for it, at the same path.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from checkpointd.devices.block import dm, geometry
from checkpointd.devices.block.open_volume import OpenVolume
from checkpointd.devices.block.shared_storage import network_name
from checkpointd.devices.block.tracking import dm_era
from checkpointd.util.errors import HypervisorError, VolumeSizeError

SCRIPT: Final = "block-checkpointd"
VOLUMES: Final = "volumes"  # the field of DomainInfo.config against which the secondary checks its volumes


class VolumeInfo(NamedTuple):
    """The volume that one host has for a disk of a guest."""

    size: int  # bytes
    sector: int  # bytes; the logical sector size
    storage: str  # the name of the networked storage behind it; "": it is local


def is_replicated(script: str | None) -> bool:
    """Return whether a disk with this hotplug script is replicated."""
    return os.path.basename(script or "") == SCRIPT


def paths_of(config: str) -> dict[str, Path]:
    """Return the path of the volume behind each replicated disk. `config`: the guest's configuration
    (JSON, as `xl list -l` has it).
    """
    disks = json.loads(config).get("disks", ())
    return {str(disk["vdev"]): Path(disk["pdev_path"]) for disk in disks if is_replicated(disk.get("script"))}


def measure(path: Path, root: Path = Path("/")) -> VolumeInfo:
    """Return the geometry and the storage of a volume. Raises OSError. `root` contains sys and proc."""
    return VolumeInfo(*geometry.measure(path, root), network_name(path, root))


@contextmanager
def open_volumes(uuid: str, paths: Mapping[str, Path]) -> Iterator[dict[str, OpenVolume]]:
    """Provide, in a `with` block, the volume that a running guest has open for each disk. `paths`: the configured path
    of each disk. Raises HypervisorError.
    """
    with ExitStack() as stack:
        found = {}
        for disk, path in paths.items():
            try:
                found[disk] = stack.enter_context(dm_era.mapped_volume(dm.device_name(uuid, disk), path))
            except OSError as error:
                raise HypervisorError(
                    f"Cannot identify the volume of the guest's disk {disk}: {error}. The disk cannot be replicated. "
                    "Check `dmsetup ls --tree`, then retry."
                ) from error
        yield found


def measure_all(uuid: str, config: str) -> dict[str, VolumeInfo]:
    """Return the size, sector size and storage of each replicated disk of a guest that runs here. The size is the one
    that the guest sees, which is less than its volume's if only the volume has grown. Raises HypervisorError.
    """
    found = {}
    for disk, path in paths_of(config).items():
        try:
            found[disk] = _measure_attached(dm.device_name(uuid, disk), path) or measure(path, geometry.ROOT)
        except OSError as error:
            raise HypervisorError(
                f"Cannot access {path}, the guest's disk {disk}: {error.strerror}. Check that the volume exists and "
                "is active (`lvs`, `lsblk`), then retry."
            ) from error
    return found


def _measure_attached(device: str, path: Path) -> VolumeInfo | None:
    """Return the size, sector size and storage of a guest's device-mapper device. None: the toolstack has not created
    it yet, or has removed it. Raises OSError.
    """
    if device not in dm.names(device):
        return None
    try:
        with dm_era.mapped_volume(device, path) as volume:
            return VolumeInfo(*geometry.of_device(*dm.number(device)), network_name(volume.source, geometry.ROOT))
    except OSError as error:
        if error.errno not in (errno.ENXIO, errno.ENOENT):
            raise
        return None


def render(volumes: Mapping[str, VolumeInfo]) -> str:
    """Encode each disk's volume as JSON. The primary sends this text to the secondary in DomainInfo.config."""
    return json.dumps({disk: tuple(volume) for disk, volume in volumes.items()}, separators=(",", ":"))


def parse(text: str) -> dict[str, VolumeInfo]:
    """Decode the primary's description of its volumes, as render() has encoded it. Raises HypervisorError."""
    try:
        return {
            str(disk): VolumeInfo(int(size), int(sector), str(on))
            for disk, (size, sector, on) in json.loads(text).items()
        }
    except (ValueError, TypeError, AttributeError) as error:
        raise HypervisorError(
            f"Cannot parse the primary's description of its disks: {error}. Run the same version on both hosts."
        ) from error


def find_replica_volumes(config: str, remote: Mapping[str, VolumeInfo], root: Path = Path("/")) -> dict[str, Path]:
    """Return this host's volume for each disk of a guest that runs on another host. A volume may be larger than its
    disk. Raises HypervisorError with all problems; VolumeSizeError if growing volumes would fix them all.
    """
    paths, errors = paths_of(config), []
    for disk, volume in remote.items():
        try:
            _require_compatible(disk, volume, paths.get(disk), root)
        except HypervisorError as error:
            errors.append(error)
    if errors:
        kind = VolumeSizeError if all(isinstance(error, VolumeSizeError) for error in errors) else HypervisorError
        raise kind(f"This host cannot store the guest's disks. {' '.join(map(str, errors))}")
    return {disk: paths[disk] for disk in remote}


def _require_compatible(disk: str, remote: VolumeInfo, path: Path | None, root: Path) -> None:
    """Raise HypervisorError or VolumeSizeError unless `path` can hold the replica of a disk."""
    if path is None:
        raise HypervisorError(
            f"The configuration from the primary has no disk {disk}. The disk cannot be replicated. Check `xl list "
            "-l` on the primary, then restart `checkpointd primary` for the guest."
        )
    try:
        local = measure(path, root)
    except OSError as error:
        raise HypervisorError(
            f"{path} for {disk} cannot be used: {error.strerror}. Create a volume or file at this path with "
            f"{remote.size} bytes."
        ) from error
    if local.storage and local.storage == remote.storage:
        raise HypervisorError(
            f"{path} is the same storage on both hosts ({local.storage}). The old primary could write to it after a "
            "failover. Give each host its own volume."
        )
    if local.sector != remote.sector:  # the guest would misread its partition table after a failover
        raise HypervisorError(
            f"{path} has sectors of {local.sector} bytes, and {disk} has sectors of {remote.sector}. Use the same "
            "sector size, or a raw file on both hosts."
        )
    if local.size < remote.size:
        raise VolumeSizeError.of(str(path), local.size, disk, remote.size)
