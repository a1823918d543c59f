"""Decodes the payloads of RESYNC and UNCHANGED frames (docs/reference/wire-protocol.md, section 7). Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from checkpointd.devices.block.capture.out_of_sync import RegionRange
from checkpointd.devices.block.tracking.baseline import region_count
from checkpointd.wire.frames import RESYNC_ENTRY, UNCHANGED_ENTRY, BytesLike

SECTOR: Final = 512  # bytes; the unit of a guest's writes


class UnchangedRegion(NamedTuple):
    """A region that the primary omits from a resync."""

    disk: int  # index in DomainInfo.disks
    region: int
    digest: bytes  # of the primary's content


def split_unchanged(payload: BytesLike) -> list[UnchangedRegion]:
    """Return the entries of an UNCHANGED payload."""
    return [UnchangedRegion(*entry) for entry in UNCHANGED_ENTRY.iter_unpack(payload)]


def split_resync(payload: BytesLike) -> list[RegionRange]:
    """Return the entries of a RESYNC payload."""
    return [RegionRange(*entry) for entry in RESYNC_ENTRY.iter_unpack(payload)]


def resync_fault(payload: BytesLike, disks: Mapping[str, int]) -> str | None:
    """Return the `problem` of a FrameError if a RESYNC payload is malformed. `disks`: the size of each disk."""
    sizes, last = [*disks.values()], (0, 0)
    for disk, first, end in split_resync(payload):
        if disk >= len(sizes) or not first <= end <= region_count(sizes[disk]) or (disk, first) < last:
            return f"names regions {first} to {end} of disk {disk}, which do not exist or are out of order"
        last = disk, end
    return None
