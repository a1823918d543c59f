"""The regions that a resync still has to transfer. Pure.

Each host keeps its own set, and removes a region only for data that it has itself sent or received. A copy that was
cancelled, lost or never started therefore stays in the set, whatever the other host or the copying process reports.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterable
from typing import Final, NamedTuple

from checkpointd.devices.block.tracking.baseline import REGION_BYTES, region_count

# Incomplete regions whose sectors are tracked individually, at up to 500 bytes each. A resync has far fewer in
# progress, but the guest's writes can touch every region. Of the others, only complete chunks are remembered.
PARTIAL_MAX: Final = 1024
_SECTOR: Final = 512  # bytes; the unit of a guest's writes
_CHUNKS: Final = 16  # per region; both backends copy at least 64 KiB at a time
_CHUNK_SECTORS: Final = REGION_BYTES // _SECTOR // _CHUNKS
_CHUNK_MASKS: Final = [((1 << _CHUNK_SECTORS) - 1) << n * _CHUNK_SECTORS for n in range(_CHUNKS)]


class RegionRange(NamedTuple):
    """Consecutive regions of one disk."""

    disk: int  # index in DomainInfo.disks
    first: int
    end: int  # the first region after the range


def ranges_of(disk: int, bitmap: bytes | bytearray) -> list[RegionRange]:
    """Return the regions of a disk whose byte in `bitmap` is not 0."""
    return [RegionRange(disk, *run.span()) for run in re.finditer(rb"[^\0]+", bitmap)]


class OutOfSync:
    """A set of regions, at first empty. It takes 3 bytes per region and PARTIAL_MAX entries, whatever is written."""

    def __init__(self, sizes: Iterable[int]) -> None:
        """`sizes`: of each disk, in bytes."""
        self.nbytes = 0  # the size of the regions in the set
        self._sizes = [*sizes]
        self._regions = [bytearray(region_count(size)) for size in self._sizes]  # 1: in the set
        # A bit per transferred sector, by disk and region. The least recently written region is first.
        self._partial: dict[tuple[int, int], int] = {}
        # A bit per transferred chunk of each region that has dropped out of `_partial`.
        self._chunks = [array("H", bytes(2 * len(regions))) for regions in self._regions]

    @property
    def first(self) -> int:
        """The first region in the set, counted across all disks; the number of all regions if it is empty."""
        before = 0
        for regions in self._regions:
            if self.nbytes and (at := regions.find(1)) >= 0:
                return before + at
            before += len(regions)
        return before

    def regions(self, disk: int) -> list[int]:
        """Return the regions of a disk that are in the set."""
        return [region for _, first, end in ranges_of(disk, self._regions[disk]) for region in range(first, end)]

    def add(self, ranges: Iterable[RegionRange]) -> None:
        """Add regions, which must exist. Earlier transfers to them no longer count."""
        for disk, first, end in ranges:
            for region in range(first, end):
                if not self._regions[disk][region]:
                    self._regions[disk][region] = 1
                    self.nbytes += self._length(disk, region)
                self._chunks[disk][region] = 0
                self._partial.pop((disk, region), None)

    def discard(self, disk: int, region: int) -> None:
        """Remove a region, because it is equal on both hosts."""
        if self._regions[disk][region]:
            self._regions[disk][region] = 0
            self.nbytes -= self._length(disk, region)
            self._partial.pop((disk, region), None)

    def written(self, disk: int, offset: int, length: int) -> None:
        """Record a transferred write, in bytes. A region is removed once each of its sectors was written."""
        end = offset + length
        while offset < end:
            region, within = divmod(offset, REGION_BYTES)
            length = min(end - offset, REGION_BYTES - within)
            if self._regions[disk][region]:
                self._cover(disk, region, ((1 << length // _SECTOR) - 1) << within // _SECTOR)
            offset += length

    def _length(self, disk: int, region: int) -> int:
        return min(REGION_BYTES, self._sizes[disk] - region * REGION_BYTES)

    def _cover(self, disk: int, region: int, sectors: int) -> None:
        sectors |= self._partial.pop((disk, region), 0)
        if chunks := self._chunks[disk][region]:
            sectors |= sum(mask for n, mask in enumerate(_CHUNK_MASKS) if chunks >> n & 1)
        if sectors.bit_count() == self._length(disk, region) // _SECTOR:
            self.discard(disk, region)
            return
        self._partial[disk, region] = sectors
        if len(self._partial) > PARTIAL_MAX:
            disk, region = next(iter(self._partial))
            sectors = self._partial.pop((disk, region))
            self._chunks[disk][region] = sum(1 << n for n, mask in enumerate(_CHUNK_MASKS) if sectors & mask == mask)
