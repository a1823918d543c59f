"""Keeps account of a copy of a guest's disks, region by region, and of what the engine was told of them. Pure."""

from __future__ import annotations

from array import array
from typing import TYPE_CHECKING, Final

from checkpointd.native import DIGEST_SIZE
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.secondary.disk.records import SECTOR
from checkpointd.secondary.disk.store import DiskError
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE

if TYPE_CHECKING:
    from collections.abc import Mapping

# Incomplete regions whose sectors are tracked one by one, at up to 500 bytes each. A copy has far fewer in progress,
# but the guest's writes can touch every region. Of the others, only the number of received sectors is kept.
PARTIAL: Final = 1024


class ResyncTracker:
    """The regions of one guest's disks in one session.

    A copy is whole once each sector has come, or its region is *alike*: the engine has found that its own disk has the
    same there, and does not send it. The engine proves that by the digest of what it has read. So an engine that
    forgets a region is found, and so is one that takes a region for alike that is not.

    Memory: 19 bytes for each region, and PARTIAL entries, whatever the guest writes.
    """

    def __init__(self, disks: Mapping[str, int], known: int = 0) -> None:
        """`disks`: the size of each, in bytes. `known`: see ResumePoint.known; these regions count as received."""
        self.lacking = sum(disks.values())  # bytes of which nothing has come
        self._names = [*disks]
        self._sizes = [*disks.values()]
        self._told = [bytearray(IN_MEMORY * self._count(disk)) for disk in range(len(disks))]
        self._whole = [bytearray(self._count(disk)) for disk in range(len(disks))]  # 1: all of the region has come
        # Of regions that have come in part: a bit for each sector. The least recently written region is first.
        self._some: dict[tuple[int, int], int] = {}
        # Sectors received of each region. Exact unless the region has dropped out of `_some`: then a sector that comes
        # again counts twice, so the check may miss a gap, but it never refuses a complete copy.
        self._received = [array("H", bytes(2 * self._count(disk))) for disk in range(len(disks))]
        for disk, size in enumerate(self._sizes):
            count = min(known, self._count(disk))
            self._whole[disk][:count] = b"\1" * count
            self.lacking -= min(size, count * REGION_BYTES)
            known -= count

    def _count(self, disk: int) -> int:
        return -(-self._sizes[disk] // REGION_BYTES)

    def span(self, disk: int, region: int) -> tuple[str, int, int] | None:
        """Return a region as disk, offset and length in bytes. None: there is no such region."""
        if not (0 <= disk < len(self._names) and 0 <= region < self._count(disk)):
            return None
        at = region * REGION_BYTES
        return self._names[disk], at, min(REGION_BYTES, self._sizes[disk] - at)

    def tell(self, disk: int, region: int, digest: bytes) -> None:
        """Note the digest of a region that the engine gets."""
        self._told[disk][region * DIGEST_SIZE : (region + 1) * DIGEST_SIZE] = digest

    def written(self, disk: int, offset: int, length: int) -> None:
        """Note that a write has come."""
        end = offset + length
        while offset < end:
            region, within = divmod(offset, REGION_BYTES)
            length = min(end - offset, REGION_BYTES - within)
            if not self._whole[disk][region]:
                self._cover(disk, region, ((1 << length // SECTOR) - 1) << within // SECTOR)
            offset += length

    def alike(self, disk: int, region: int, digest: bytes, *, clean: bool = False) -> None:
        """Note that the engine leaves a region out, because its own disk has this digest there. Raises DiskError if the
        disk here was never told to have the same. `clean`: the change logs prove it instead (Baselines.is_clean()).
        """
        span = self.span(disk, region)
        told = self._told[disk][region * DIGEST_SIZE : (region + 1) * DIGEST_SIZE] if span else b""
        if span is None or not (clean or (told == digest and digest not in (IN_MEMORY, UNREADABLE))):
            raise DiskError(f"the primary has left out MiB {region} of disk {disk}, and it is not alike here")
        self.written(disk, *span[1:])

    def _cover(self, disk: int, region: int, sectors: int) -> None:
        """Note that these sectors of a region need not come any more."""
        missing = min(REGION_BYTES, self._sizes[disk] - region * REGION_BYTES) // SECTOR - self._received[disk][region]
        before = self._some.pop((disk, region), 0)
        new = min(missing, (sectors & ~before).bit_count())
        self._received[disk][region] += new
        self.lacking -= new * SECTOR
        if new == missing:
            self._whole[disk][region] = 1
            return
        self._some[disk, region] = before | sectors
        if len(self._some) > PARTIAL:
            del self._some[next(iter(self._some))]
