"""Resyncs a guest's disks, and skips the regions that the secondary already has.

The write log identifies the differing regions if it has seen every write. After a guest restart or a failover, the
change logs do (tracking.py). Otherwise, as in a full sync, each region's checksums are compared, and it is copied only
if they differ. Skipping a region is correct even though the guest keeps writing:

- Every write since the start of the resync is logged. All earlier writes are on the disk (Disks.watch).
- Both hosts read the region after that. So each byte that the primary reads is either the original or from a logged
  write. The same holds on the secondary, which reports IN_MEMORY for a region with unapplied writes.
- The secondary receives all logged writes in order. A byte that one of them covers ends up correct, whatever was read.
  All other bytes were equal, and stay unchanged.

After a write log overflow, regions whose comparison was in progress are compared again. The secondary may have missed a
write that made the checksums equal, or have one that the guest has since overwritten.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

from checkpointd.devices.block.capture.out_of_sync import RegionRange, ranges_of
from checkpointd.hypervisor.base import Disks
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk.checksums import RegionChecksums, RegionComparer
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.resync_state import Span

log = logging.getLogger(__name__)

BATCH: Final = 16  # regions per comparison; about 100 ms on a slow disk
AHEAD: Final = 4 * BATCH  # the most regions that are being compared or waiting to be copied

# A region is in sync or queued for copying, may differ, is being compared, or differs.
_SETTLED, _UNKNOWN, _COMPARING, _DIFFERS = range(4)
_RESTART: Final = bytes.maketrans(bytes([_COMPARING, _DIFFERS]), bytes([_UNKNOWN, _UNKNOWN]))


class DiskResync:
    """The resync of one guest's disks. Epoch loop thread only."""

    def __init__(self, disks: Disks, comparer: RegionComparer, dirty: Callable[[int], bytes | None]) -> None:
        """`dirty`: see ChangeTracking.dirty()."""
        self._disks = disks
        self._dirty = dirty
        self._session = b""  # see reset()
        self._write_log = disks.write_log
        self._comparer = comparer
        # The state of each region of each disk.
        self._regions = [bytearray(self._write_log.regions(disk)) for disk in range(self._write_log.disks)]
        self._unsettled = 0  # number of regions that are not _SETTLED
        self._resumed: Sequence[Span] = ()  # the secondary's progress in an interrupted resync
        self._pause_at = 0  # see pause_at()
        # (disk, region, digest) of regions found identical. The secondary needs them to verify that the resync is
        # complete. DiskCapture sends and clears the list.
        self.unchanged: list[tuple[int, int, bytes]] = []

    @property
    def left(self) -> int:
        """Bytes that are still to be compared or copied."""
        return self._write_log.copy_left + REGION_BYTES * self._unsettled

    def reset(self, resumed: Sequence[Span] = (), session: bytes = b"") -> None:
        """Cancel the resync for a new session. `resumed`: see ResumePoint.spans. `session`: the identifier that
        replaces the digest in `unchanged` for regions that both change logs show as clean; b"": do not list those
        regions.
        """
        self._resumed, self._session = resumed, session
        self._comparer.cancel()
        self._regions, self._unsettled = [bytearray(len(regions)) for regions in self._regions], 0
        self.unchanged.clear()

    def start(self, since: int) -> list[RegionRange]:
        """Resync what was written after the write log's epoch `since`, and the rest of the previous resync. With 0,
        continue at the session's resume point, if any. Call WriteLog.start() first. Raises HypervisorError.

        Returns the regions to compare or copy, apart from those of a copy that continues.
        """
        self._disks.watch()
        self._comparer.cancel()
        for disk, region, _ in self.unchanged:
            self._regions[disk][region] = _UNKNOWN
        self.unchanged.clear()
        ranges = []
        for disk, regions in enumerate(self._regions):
            written, known = self._written(disk, since)
            if len(written) == known:  # all regions: the write log has no information
                written, known = [], 0
            regions[:] = regions.translate(_RESTART)
            logged = self._logged(disk, known) if known < len(regions) else None
            regions[known:] = bytes([_UNKNOWN if logged is None else _SETTLED]) * (len(regions) - known)
            written += logged or []
            needed = bytearray(regions)
            for region in written:
                regions[region], needed[region] = _SETTLED, _DIFFERS
            ranges += ranges_of(disk, needed)
            if written:
                self._disks.copy(disk, written)
        self._unsettled = sum(len(regions) - regions.count(_SETTLED) for regions in self._regions)
        self.advance()
        return ranges

    def _logged(self, disk: int, first: int) -> list[int] | None:
        """Return the regions from `first` on that the change logs show as dirty, and add the others to `unchanged`.
        None: the logs exclude no region.
        """
        dirty = (self._dirty(disk) or b"")[first:]
        if 0 not in dirty:
            return None
        log.info("Disk %d: the change logs show %d of %d MiB as dirty.", disk, dirty.count(1), len(dirty))
        if self._session:
            self.unchanged += [(disk, region, self._session) for region, bit in enumerate(dirty, first) if not bit]
        return [region for region, bit in enumerate(dirty, first) if bit]

    def _written(self, disk: int, since: int) -> tuple[list[int], int]:
        """Return the regions that the secondary is known to need, and the number of leading regions that this
        covers.
        """
        size = len(self._regions[disk])
        if since:
            return self._write_log.written_after(disk, since), size
        written, known, before = [], 0, sum(map(len, self._regions[:disk]))
        for span in self._resumed:
            end = min(span.end - before, size)
            if span.closed and end > known:
                written += self._write_log.written_after(disk, span.closed, known, end - known)
                known = end
        return written, known

    def pause_at(self, left: int) -> None:
        """Pause the resync when `left` bytes remain. 0: do not pause."""
        self._pause_at = left
        self._write_log.pause_copy_at(max(0, left - REGION_BYTES * self._unsettled))

    def advance(self) -> None:
        """Start further comparisons, up to the AHEAD limit."""
        if not self._unsettled:
            return
        self._comparer.tick()
        ahead = min(AHEAD, (self.left - self._pause_at) // REGION_BYTES)
        in_progress = sum(regions.count(_COMPARING) for regions in self._regions)
        for disk, regions in enumerate(self._regions):
            while (slots := ahead - in_progress - self._write_log.copy_left // REGION_BYTES) > 0:
                first = regions.find(_UNKNOWN)
                if first < 0:
                    break
                some = regions[first : first + min(slots, BATCH)]
                count = len(some) - len(some.lstrip(bytes([_UNKNOWN])))
                regions[first : first + count] = bytes([_COMPARING]) * count
                in_progress += count
                self._compare(disk, first, count)

    def _compare(self, disk: int, first: int, count: int) -> None:
        self._comparer.compare(disk, first, count, lambda found: self._compared(disk, found))

    def _compared(self, disk: int, found: list[RegionChecksums]) -> None:
        regions = self._regions[disk]
        unchanged = [(disk, each.region, each.local) for each in found if each.local == each.remote]
        self.unchanged += unchanged
        self._unsettled -= len(unchanged)
        for each in found:
            regions[each.region] = _SETTLED if each.local == each.remote else _DIFFERS
        last = regions.find(_UNKNOWN) < 0 and regions.find(_COMPARING) < 0
        if last or regions.count(_DIFFERS) >= BATCH:  # in batches, because each call may block the guest's writes
            self._copy(disk, regions)
        self.advance()

    def _copy(self, disk: int, regions: bytearray) -> None:
        """Queue all differing regions for copying."""
        differing, at = [], regions.find(_DIFFERS)
        while at >= 0:
            differing.append(at)
            at = regions.find(_DIFFERS, at + 1)
        if not differing:
            return
        try:
            self._disks.copy(disk, differing)
        except HypervisorError as error:
            log.warning(
                "Cannot copy %d MiB of the guest's disks: %s. Retrying. If this recurs, check the kernel log "
                "(`dmesg`) for disk errors.",
                len(differing),
                error,
            )
            regions[:] = regions.replace(bytes([_DIFFERS]), bytes([_UNKNOWN]))
            return
        for region in differing:
            regions[region] = _SETTLED
        self._unsettled -= len(differing)
