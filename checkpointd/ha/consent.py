"""An operator's consent to destroy the data of a volume, or to boot from it.

`checkpointd discard` stores a consent to destroy in the ownership record, as a VolumeRecord with the content DISCARDED.
It names the volume by its identity and the data by its ContentId, and is void if either has changed. The first session
that writes to the volume uses it up.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from checkpointd.devices.block import volume as volumes
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.ha.containment import VolumeProbe
from checkpointd.ha.ownership import AcceptedVolume, VolumeContent, VolumeRecord
from checkpointd.util.errors import VolumeError


def to_destroy(path: Path, identity: str, disk: str) -> VolumeRecord:
    """Return a VolumeRecord with an operator's consent to destroy the present content of a volume.

    The consent is invalid if the volume is missing or unreadable.
    """
    content = None
    with suppress(OSError):
        content = write_evidence.content_id(path)
    return VolumeRecord(str(path), identity, VolumeContent.DISCARDED, disk, expendable=content)


def to_boot(probe: VolumeProbe, replaces: str) -> AcceptedVolume:
    """Return an operator's consent to boot from a volume with its present content. Raises VolumeError.

    `replaces`: the removed disk whose place the volume takes; "": the operator accepts this host's entire copy.
    """
    try:
        content = write_evidence.content_id(Path(probe.path)) if probe.identity else None
    except OSError as error:
        raise VolumeError(
            f"Cannot read {probe.path}: {error.strerror}. Nothing was changed. Check its device and permissions."
        ) from error
    return AcceptedVolume(probe.path, probe.identity, content, replaces)


def is_valid(entry: VolumeRecord | None) -> bool:
    """Return whether `entry` is a consent to destroy a volume that has been neither replaced nor written since."""
    if entry is None or entry.content is not VolumeContent.DISCARDED or entry.expendable is None:
        return False
    path = Path(entry.path)
    try:
        return volumes.identity(path) == entry.identity and write_evidence.has_content(path, entry.expendable)
    except OSError:
        return False
