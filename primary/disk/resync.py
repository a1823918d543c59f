"""Resyncs a guest's disks, and skips the regions that the secondary already has.

The write log identifies the differing regions if it has seen every write. After a guest restart or a failover, the
change logs do (tracking.py). Otherwise, as in a full sync, each region's checksums are compared, and it is copied only
if they differ. Skipping a region is correct even though the guest keeps writing:

- Every write since the start of the resync is logged. All earlier writes are on the disk (Disks.watch).
- Both hosts read the region after that. So each byte that the primary reads is either the original or from a logged
  write. The same holds on the secondary, which reports IN_MEMORY for a region with unapplied writes.
- The secondary receives all logged writes in order. A byte that one of them covers ends up correct, whatever was read.
  All other bytes were equal, and stay unchanged.

A comparison starts with the holes. To find a hole is to read zeros, so the same argument applies to the regions
that are holes on both hosts.

After a write log overflow, regions whose comparison was in progress are compared again. The secondary may have missed a
write that made the checksums equal, or have one that the guest has since overwritten.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from checkpointd.devices.block.regions import RegionBitmap, RegionSet, intersection, split
from checkpointd.hypervisor.base import Disks
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk.checksums import RegionChecksums, RegionComparer
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.resync_state import Span

log = logging.getLogger(__name__)

BATCH: Final = 16  # differing regions that are copied together; about 100 ms on a slow disk
REQUEST_REGIONS: Final = 4  # per comparison; a volume of 200 KiB/s reads them within checksums.REQUEST_TIMEOUT
AHEAD: Final = 4 * BATCH  # the most regions that are being compared or waiting to be copied
REQUESTS_MAX: Final = 8  # in progress; scattered regions need one each, and the control socket's queue is short
# Regions whose comparison starts between two parts. All parts in flight then stay below frames.DIGESTS_KEPT.
PART_REGIONS: Final = 256


class DiskResync:
    """The resync of one guest's disks. Epoch loop thread only.

    A region that may differ moves from `_unknown` to `_holes`, or through `_comparing` to `_unchanged` or `_differing`.
    """

    def __init__(self, disks: Disks, comparer: RegionComparer, dirty: Callable[[int], bytes | None]) -> None:
        """Set up the resync. `dirty(disk)` returns the change logs' bitmap of regions that may differ, or None."""
        self._disks = disks
        self._dirty = dirty
        self._write_log = disks.write_log
        self._comparer = comparer
        self._pause_at = 0  # see pause_at()
        self.reset()

    def reset(self, resumed: Sequence[Span] = ()) -> None:
        """Cancel the resync for a new session. `resumed`: the progress of an interrupted resync, to continue from."""
        self._comparer.cancel()
        self._resumed = resumed
        self._unknown = [RegionBitmap(disk) for disk in range(self._write_log.disks)]
        self._differing = [RegionBitmap(disk) for disk in range(self._write_log.disks)]  # not yet passed to copy()
        self._comparing: set[RegionSet] = set()  # one for each request
        self._unsettled = 0  # the number of regions in `_unknown`, `_differing` and `_comparing`
        self._windows: list[tuple[int, int]] = []  # disk and first region of the remaining searches for holes
        self._holes: list[RegionSet] = []
        self._unchanged: list[tuple[int, int, bytes]] = []
        self._started = 0  # see PART_REGIONS

    @property
    def finds_holes(self) -> bool:
        """Whether the resync still searches for holes that both hosts have, and so its size is not known yet."""
        return bool(self._windows or self._holes)

    @property
    def left(self) -> int:
        """The bytes that the resync still has to compare or copy.

        While it still searches for holes to skip, the bytes to compare are unknown, and a small placeholder is used.
        """
        compared = len(self._windows) + 1 if self.finds_holes else REGION_BYTES * self._unsettled
        return self._write_log.copy_left + compared

    def take_skipped(self) -> tuple[list[RegionSet], list[tuple[int, int, bytes]]]:
        """Return the regions found identical since the last call: the holes, and (disk, region, digest) of the rest."""
        skipped = self._holes, self._unchanged
        self._holes, self._unchanged, self._started = [], [], 0
        return skipped

    def start(self, since: int) -> list[RegionSet]:
        """Start the resync, and return the regions that it newly has to compare or copy.

        It covers what was written after the write log's epoch `since`, and what the previous resync has not completed.
        If `since` is 0, it continues from the progress given to reset(). Call WriteLog.start() first. Raises
        HypervisorError.
        """
        self._disks.watch()
        self._forget_results()
        selected = []
        for disk, unknown in enumerate(self._unknown):
            size, differing = self._write_log.regions(disk), self._written(disk, since)
            if 0 not in differing:  # the write log has no information
                differing = b""
            if len(differing) < size:
                differing += self._logged(disk, len(differing))
            for regions in split(disk, b"\1" * size, len(differing)):
                unknown.add(regions)
            for regions in split(disk, differing):
                self._disks.copy(regions)
                unknown.remove(regions)
                selected.append(regions)
        compared = [regions for unknown in self._unknown for regions in unknown.sets()]
        self._unsettled = sum(unknown.count for unknown in self._unknown)
        self._windows = [(regions.disk, regions.first) for regions in compared]
        self._find_holes()
        self.advance()
        return selected + compared

    def _forget_results(self) -> None:
        """Cancel all comparisons, and mark the regions whose results are not yet acted on as to be compared again."""
        self._comparer.cancel()
        holes, unchanged = self.take_skipped()
        again = [*holes, *self._comparing, *(RegionSet.only(disk, region) for disk, region, _ in unchanged)]
        for regions in again + [regions for differing in self._differing for regions in differing.sets()]:
            self._unknown[regions.disk].add(regions)
            self._differing[regions.disk].remove(regions)
        self._comparing.clear()

    def _written(self, disk: int, since: int) -> bytes:
        """Return a bitmap of the regions of `disk` that were written after the write log's epoch `since`.

        If `since` is 0, it has the regions that were written since an interrupted resync copied them, and ends where
        that resync has stopped.
        """
        if since:
            return self._write_log.written_after(disk, since)
        written, before = b"", sum(map(self._write_log.regions, range(disk)))
        for span in self._resumed:
            end = min(span.end - before, self._write_log.regions(disk))
            if span.closed and end > len(written):
                written += self._write_log.written_after(disk, span.closed, len(written), end - len(written))
        return written

    def _logged(self, disk: int, first: int) -> bytes:
        """Return a bitmap of the disk's regions, from `first` on, that the change logs show as dirty.

        The regions beyond the bitmap's end are to be compared by checksum.
        """
        dirty = (self._dirty(disk) or b"")[first:]
        if 0 not in dirty:
            return b""
        log.info("Disk %d: the change logs show %d of %d MiB as dirty.", disk, dirty.count(1), len(dirty))
        end = dirty.rfind(0) + 1  # the space by which a disk has grown is dirty, but probably a hole on both hosts
        return dirty[:end] if len(dirty) - end > AHEAD else dirty

    def _find_holes(self) -> None:
        if self._windows:
            self._comparer.find_holes(*self._windows[0], self._found_holes)

    def _found_holes(self, found: RegionSet) -> None:
        unknown = self._unknown[found.disk]
        holes = found._replace(bitmap=intersection(found.bitmap, unknown.window(found.first, len(found.bitmap))))
        if count := holes.bitmap.count(1):
            unknown.remove(holes)
            self._unsettled -= count
            self._holes.append(holes)
        del self._windows[0]
        self._find_holes()

    def pause_at(self, left: int, max_copy: int = 0) -> None:
        """Limit the speed of the resync: make it pause once only `left` bytes remain, and stop copying after about
        `max_copy` further bytes. The next call replaces both limits. 0 disables either.
        """
        self._pause_at = left
        is_limited = 0 < max_copy < self._write_log.ring_bytes // 2  # otherwise the ring limits it
        copy_left = self._write_log.copy_left - max(max_copy, REGION_BYTES) if is_limited else 0
        self._write_log.pause_copy_at(max(0, left - REGION_BYTES * self._unsettled, copy_left))

    def advance(self) -> None:
        """Start to compare the checksums of further regions, until AHEAD regions are being compared or copied."""
        if not self._unsettled:
            return
        self._comparer.tick()
        if self.finds_holes:
            return
        ahead = min(AHEAD, (self.left - self._pause_at) // REGION_BYTES)
        in_progress = sum(len(each.bitmap) for each in self._comparing) + self._write_log.copy_left // REGION_BYTES
        slots = min(ahead - in_progress, PART_REGIONS - self._started)
        for disk, unknown in enumerate(self._unknown):
            while slots > 0 and unknown.count and len(self._comparing) < REQUESTS_MAX:
                run = unknown.window(unknown.first, min(slots, REQUEST_REGIONS)).partition(b"\0")[0]
                batch = RegionSet(disk, unknown.first, run)
                unknown.remove(batch)
                self._comparing.add(batch)
                self._started += len(run)
                slots -= len(run)
                self._comparer.compare(disk, batch.first, len(run), partial(self._compared, batch))

    def _compared(self, batch: RegionSet, found: list[RegionChecksums]) -> None:
        disk, differing = batch.disk, self._differing[batch.disk]
        unchanged = [(disk, each.region, each.local) for each in found if each.local == each.remote]
        self._comparing.remove(batch)
        self._unchanged += unchanged
        self._unsettled -= len(unchanged)
        differing.add(batch._replace(bitmap=bytes(each.local != each.remote for each in found)))
        last = not self._unknown[disk].count and all(each.disk != disk for each in self._comparing)
        if last or differing.count >= BATCH:  # in batches, because each call may block the guest's writes
            for regions in differing.sets():
                differing.remove(regions)
                self._copy(regions)
        self.advance()

    def _copy(self, regions: RegionSet) -> None:
        try:
            self._disks.copy(regions)
        except HypervisorError as error:
            log.warning(
                "Cannot copy %d MiB of the guest's disks: %s. Retrying. If this recurs, check the kernel log "
                "(`dmesg`) for disk errors.",
                regions.bitmap.count(1),
                error,
            )
            self._unknown[regions.disk].add(regions)
        else:
            self._unsettled -= regions.bitmap.count(1)
