"""The regions that a resync still has to transfer. Pure.

Each host keeps its own set, and removes a region only for data that it has itself sent or received. A copy that was
cancelled, lost or never started therefore stays in the set, whatever the other host or the copying process reports.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable
from typing import Final

from checkpointd.devices.block.regions import WINDOW, RegionBitmap, RegionSet, without
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, region_count

# Incomplete regions whose sectors are tracked individually, at up to 500 bytes each. A resync has far fewer in
# progress, but the guest's writes can touch every region. Of the others, only complete chunks are remembered.
PARTIAL_MAX: Final = 1024
_SECTOR: Final = 512  # bytes; the unit of a guest's writes
_CHUNKS: Final = 16  # per region; both backends copy at least 64 KiB at a time
_CHUNK_SECTORS: Final = REGION_BYTES // _SECTOR // _CHUNKS
_CHUNK_MASKS: Final = [((1 << _CHUNK_SECTORS) - 1) << n * _CHUNK_SECTORS for n in range(_CHUNKS)]


class OutOfSync:
    """The regions of a guest's disks that a resync has yet to transfer. The set starts empty.

    It takes up to 3 bytes per region, plus PARTIAL_MAX entries for partly transferred regions.
    """

    def __init__(self, sizes: Iterable[int]) -> None:
        """`sizes`: the size of each of the guest's disks, in bytes."""
        self.nbytes = 0  # the size of the regions in the set
        self._sizes = [*sizes]
        self._regions = [RegionBitmap(disk) for disk in range(len(self._sizes))]
        # A bit per transferred sector, by disk and region. The least recently written region is first.
        self._partial: dict[tuple[int, int], int] = {}
        # By disk: a bit per transferred chunk of each region that has dropped out of `_partial`.
        self._chunks: dict[int, array[int]] = {}

    @property
    def first(self) -> int:
        """The index, across all disks, of the first region left to transfer; the number of all regions if none is."""
        before = 0
        for regions, size in zip(self._regions, self._sizes, strict=True):
            if regions.count:
                return before + regions.first
            before += region_count(size)
        return before

    def sets(self) -> list[RegionSet]:
        """Return the regions that the resync has yet to transfer."""
        return [some for regions in self._regions for some in regions.sets()]

    def add(self, sets: Iterable[RegionSet]) -> None:
        """Add regions, which must be within their disks. One that was partly transferred is needed in full again."""
        for some in sets:
            self._change(RegionBitmap.add, some)
            self._partial = {key: sectors for key, sectors in self._partial.items() if not some.has(*key)}
            if chunks := self._chunks.get(some.disk):
                mask = some.bitmap.replace(b"\0", b"\0\0").replace(b"\1", b"\xff\xff")
                chunks[some.first : some.end] = array("H", without(chunks[some.first : some.end].tobytes(), mask))

    def discard(self, regions: RegionSet) -> None:
        """Record that these regions need no transfer, because they are equal on both hosts."""
        self._change(RegionBitmap.remove, regions)

    def written(self, disk: int, offset: int, length: int) -> None:
        """Record that `length` bytes at `offset` of a disk were transferred. A region is removed from the set once all
        of its sectors were transferred.
        """
        end = offset + length
        while offset < end:
            region, within = divmod(offset, REGION_BYTES)
            if not within and (whole := min((end - offset) // REGION_BYTES, WINDOW)):
                self.discard(RegionSet(disk, region, b"\1" * whole))
                offset += whole * REGION_BYTES
                continue
            length = min(end - offset, REGION_BYTES - within)
            if region in self._regions[disk]:
                self._cover(disk, region, ((1 << length // _SECTOR) - 1) << within // _SECTOR)
            offset += length

    def _change(self, change: Callable[[RegionBitmap, RegionSet], None], some: RegionSet) -> None:
        before = self._bytes_of(some.disk)
        change(self._regions[some.disk], some)
        self.nbytes += self._bytes_of(some.disk) - before

    def _bytes_of(self, disk: int) -> int:
        regions, (last, length) = self._regions[disk], divmod(self._sizes[disk], REGION_BYTES)
        return regions.count * REGION_BYTES - (REGION_BYTES - length if last in regions else 0)

    def _length(self, disk: int, region: int) -> int:
        return min(REGION_BYTES, self._sizes[disk] - region * REGION_BYTES)

    def _cover(self, disk: int, region: int, sectors: int) -> None:
        sectors |= self._partial.pop((disk, region), 0)
        if disk in self._chunks and (chunks := self._chunks[disk][region]):
            sectors |= sum(mask for n, mask in enumerate(_CHUNK_MASKS) if chunks >> n & 1)
        if sectors.bit_count() == self._length(disk, region) // _SECTOR:
            self.discard(RegionSet.only(disk, region))
            return
        self._partial[disk, region] = sectors
        if len(self._partial) > PARTIAL_MAX:
            disk, region = next(iter(self._partial))
            sectors = self._partial.pop((disk, region))
            if disk not in self._chunks:
                self._chunks[disk] = array("H", [0]) * region_count(self._sizes[disk])
            self._chunks[disk][region] = sum(1 << n for n, mask in enumerate(_CHUNK_MASKS) if sectors & mask == mask)
