"""Decodes the payloads of RESYNC, HOLES and UNCHANGED frames (docs/reference/wire-protocol.md, section 7). Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking.baseline import region_count
from checkpointd.wire.frames import UNCHANGED_ENTRY, BytesLike

SECTOR: Final = 512  # bytes; the unit of a guest's writes


class UnchangedRegion(NamedTuple):
    """A region that the primary omits from a resync."""

    disk: int  # index in DomainInfo.disks
    region: int
    digest: bytes  # of the primary's content


def split_unchanged(payload: BytesLike) -> list[UnchangedRegion]:
    """Return the entries of an UNCHANGED payload."""
    return [UnchangedRegion(*entry) for entry in UNCHANGED_ENTRY.iter_unpack(payload)]


def regions_fault(payload: BytesLike, disks: Mapping[str, int]) -> str | None:
    """Return why a RESYNC or HOLES payload is invalid, or None. `disks` has each disk's size in bytes."""
    sizes, regions = [*disks.values()], RegionSet.unpack(payload)
    if regions.disk >= len(sizes) or regions.end > region_count(sizes[regions.disk]):
        return f"names regions {regions.first} to {regions.end} of disk {regions.disk}, which do not exist"
    return None
