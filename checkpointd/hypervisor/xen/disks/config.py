"""Finds the disks that are part of a Xen guest's epochs, and compares the volumes that both hosts have for them.

An administrator gives such a disk to a guest by the script `block-checkpointd` (docs/guide/disks.md). Both hosts have a
volume for it by the same name, each its own.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.block import dm, geometry
from checkpointd.block.shared_storage import network_name
from checkpointd.util.errors import HypervisorError, VolumeSizeError

if TYPE_CHECKING:
    from collections.abc import Mapping

SCRIPT: Final = "block-checkpointd"


class VolumeInfo(NamedTuple):
    """The volume that one host has for a disk of a guest."""

    size: int  # bytes
    sector: int  # bytes; the smallest piece that can be written
    storage: str  # names the storage on the network that it is on; "": it is on this host


def is_replicated(script: str | None) -> bool:
    """Return whether a disk is served by us, by the script that its configuration or its backend names."""
    return os.path.basename(script or "") == SCRIPT


def paths_of(config: str) -> dict[str, Path]:
    """Return the path of the volume behind each disk that is part of the epochs. `config`: the guest's configuration
    (JSON, as `xl list -l` has it).
    """
    disks = json.loads(config).get("disks", ())
    return {str(disk["vdev"]): Path(disk["pdev_path"]) for disk in disks if is_replicated(disk.get("script"))}


def measure(path: Path, root: Path = Path("/")) -> VolumeInfo:
    """Look at a volume. Raises OSError. `root` has the folders sys and proc."""
    return VolumeInfo(*geometry.measure(path, root), network_name(path, root))


def measure_all(config: str) -> dict[str, VolumeInfo]:
    """Measure the disks of a guest that runs here, as the guest sees them: a volume may have grown below its disk.
    Raises HypervisorError.
    """
    found = {}
    for disk, path in paths_of(config).items():
        try:
            device = dm.device_over(path)
            seen = geometry.of_device(*dm.number(device)) if device else geometry.measure(path)
            found[disk] = VolumeInfo(*seen, network_name(path, geometry.ROOT))
        except OSError as error:
            raise HypervisorError(f"{path}, the guest's disk {disk}, cannot be looked at: {error.strerror}") from error
    return found


def render(volumes: Mapping[str, VolumeInfo]) -> str:
    """Return a text by which the other host can compare(): it travels in DomainInfo.config."""
    return json.dumps({disk: tuple(volume) for disk, volume in volumes.items()}, separators=(",", ":"))


def parse(text: str) -> dict[str, VolumeInfo]:
    """Read what render() has written on the other host. Raises HypervisorError."""
    try:
        return {
            str(disk): VolumeInfo(int(size), int(sector), str(on))
            for disk, (size, sector, on) in json.loads(text).items()
        }
    except (ValueError, TypeError, AttributeError) as error:
        raise HypervisorError(
            f"the other host describes its disks in an unknown way ({error}): run the same version on both hosts"
        ) from error


def find_replica_volumes(config: str, theirs: Mapping[str, VolumeInfo], root: Path = Path("/")) -> dict[str, Path]:
    """Return this host's volume for each disk of a guest that runs on another host. Raises HypervisorError, with every
    fault, if one is missing or does not fit; VolumeSizeError if growing them is enough. A volume may be larger.
    """
    paths = paths_of(config)
    faults = [fault for disk, volume in theirs.items() if (fault := _fault(disk, volume, paths.get(disk), root))]
    if faults:
        kind = VolumeSizeError if all(isinstance(fault, VolumeSizeError) for fault in faults) else HypervisorError
        raise kind(f"this host cannot keep the guest's disks: {'; and '.join(map(str, faults))}")
    return {disk: paths[disk] for disk in theirs}


def _fault(disk: str, theirs: VolumeInfo, path: Path | None, root: Path) -> str | VolumeSizeError:
    """Say why `path` cannot hold a replica of a disk, and what to do; "": it can."""
    if path is None:
        return f"the configuration that came has no disk {disk}"
    try:
        ours = measure(path, root)
    except OSError as error:
        return (
            f"{path} for {disk} cannot be used ({error.strerror}): make a volume or file of this name with "
            f"{theirs.size} bytes"
        )
    if ours.storage and ours.storage == theirs.storage:
        return (
            f"{path} is the same storage on both hosts ({ours.storage}), where the old host may write on after a "
            "failover: give each host a volume of its own"
        )
    if ours.sector != theirs.sector:  # the guest would misread its partition table after a failover
        return (
            f"{path} has sectors of {ours.sector} bytes, and {disk} has sectors of {theirs.sector}: use a disk with "
            "the same, or a raw file on both hosts"
        )
    if ours.size < theirs.size:
        return VolumeSizeError.of(str(path), ours.size, disk, theirs.size)
    return ""
