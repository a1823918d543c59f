"""Tracks the progress of a disk resync by region, and the digests that were reported to the primary. Pure."""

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

# Incomplete regions whose sectors are tracked individually, at up to 500 bytes each. A resync has far fewer in
# progress, but the guest's writes can touch every region. For the others, only the number of received sectors is kept.
PARTIAL_MAX: Final = 1024


class ResyncTracker:
    """The regions of one guest's disks in one session.

    A resync is complete once each sector was received or its region is *unchanged*: the primary has the same content,
    and sends its digest instead. This detects a primary that omits a region, or wrongly reports one as unchanged.

    Memory: 19 bytes per region, and PARTIAL_MAX entries, whatever the guest writes.
    """

    def __init__(self, disks: Mapping[str, int], known: int = 0) -> None:
        """`disks`: the size of each, in bytes. `known`: see ResumePoint.known; these regions count as received."""
        self.missing_bytes = sum(disks.values())  # not received yet
        self._names = [*disks]
        self._sizes = [*disks.values()]
        self._reported = [bytearray(IN_MEMORY * self._count(disk)) for disk in range(len(disks))]
        self._complete = [bytearray(self._count(disk)) for disk in range(len(disks))]  # 1: fully received
        # A bit per sector of each partly received region. The least recently written region is first.
        self._partial: dict[tuple[int, int], int] = {}
        # Sectors received of each region. Exact unless the region has dropped out of `_partial`: then a repeated sector
        # counts twice, so the check may miss a gap, but it never rejects a complete resync.
        self._received = [array("H", bytes(2 * self._count(disk))) for disk in range(len(disks))]
        for disk, size in enumerate(self._sizes):
            count = min(known, self._count(disk))
            self._complete[disk][:count] = b"\1" * count
            self.missing_bytes -= min(size, count * REGION_BYTES)
            known -= count

    def _count(self, disk: int) -> int:
        return -(-self._sizes[disk] // REGION_BYTES)

    def span(self, disk: int, region: int) -> tuple[str, int, int] | None:
        """Return a region as disk, offset and length in bytes. None: there is no such region."""
        if not (0 <= disk < len(self._names) and 0 <= region < self._count(disk)):
            return None
        at = region * REGION_BYTES
        return self._names[disk], at, min(REGION_BYTES, self._sizes[disk] - at)

    def reported(self, disk: int, region: int, digest: bytes) -> None:
        """Record the digest of a region that is reported to the primary."""
        self._reported[disk][region * DIGEST_SIZE : (region + 1) * DIGEST_SIZE] = digest

    def written(self, disk: int, offset: int, length: int) -> None:
        """Record a received write."""
        end = offset + length
        while offset < end:
            region, within = divmod(offset, REGION_BYTES)
            length = min(end - offset, REGION_BYTES - within)
            if not self._complete[disk][region]:
                self._cover(disk, region, ((1 << length // SECTOR) - 1) << within // SECTOR)
            offset += length

    def unchanged(self, disk: int, region: int, digest: bytes, *, clean: bool = False) -> None:
        """Record that the primary omits a region whose content has this digest. Raises DiskError unless the same digest
        was reported for it. `clean`: the change logs prove the equality instead (Baselines.is_clean()).
        """
        span = self.span(disk, region)
        ours = self._reported[disk][region * DIGEST_SIZE : (region + 1) * DIGEST_SIZE] if span else b""
        if span is None or not (clean or (ours == digest and digest not in (IN_MEMORY, UNREADABLE))):
            raise DiskError(
                f"The primary omitted MiB {region} of disk {disk}, but the secondary's copy differs. If this recurs, "
                "report it as a bug, with the output of `checkpointd diagnose`."
            )
        self.written(disk, *span[1:])

    def _cover(self, disk: int, region: int, sectors: int) -> None:
        """Count these sectors of a region as received."""
        missing = min(REGION_BYTES, self._sizes[disk] - region * REGION_BYTES) // SECTOR - self._received[disk][region]
        before = self._partial.pop((disk, region), 0)
        new = min(missing, (sectors & ~before).bit_count())
        self._received[disk][region] += new
        self.missing_bytes -= new * SECTOR
        if new == missing:
            self._complete[disk][region] = 1
            return
        self._partial[disk, region] = before | sectors
        if len(self._partial) > PARTIAL_MAX:
            del self._partial[next(iter(self._partial))]
