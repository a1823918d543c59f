"""Decides whether a volume of this host still has the data that its record describes (docs/design/volumes.md)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.write_evidence import MODIFIED, NO_EVIDENCE, VolumeEvidence
from checkpointd.devices.block.volume import identity
from checkpointd.ha.ownership import REPLICAS, WITH_LINEAGE, Ownership
from checkpointd.ha.position import load_position


def inspect(
    host_dir: Path,
    record: Ownership,
    disk: str,
    path: Path,
    replica: Callable[[str, Path], VolumeEvidence] | None = None,
) -> VolumeEvidence:
    """Return whether `path` is the recorded volume of `disk`, and is unchanged. No guest may be writing to it. Changes
    nothing. Raises NewerStateError, and OSError if the path exists and cannot be identified.

    `replica` is called with `disk` and `path` if the volume is a replica, and returns what the guest's journal shows
    about it. Without that function, a replica never counts as unchanged.
    """
    recorded = next((each for each in record.volumes if each.disk == disk and each.content in WITH_LINEAGE), None)
    if recorded is None or not path.exists():
        return NO_EVIDENCE
    if identity(path) != recorded.identity:
        return MODIFIED
    if recorded.content in REPLICAS:
        return replica(disk, path) if replica else NO_EVIDENCE
    return ChangeLog(host_dir, record.uuid, disk).inspect(path)._replace(position=load_position(host_dir, record))
