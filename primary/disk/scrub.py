"""Verifies the secondary's disks against the guest's, region by region, while the guest is protected.

A region can be compared if all writes to it are durable on the secondary. Both copies must then be identical; otherwise
the region is resynced. The guest itself can cause a mismatch, by changing a buffer while it is being written. A second
mismatch without a write in between indicates a faulty disk or driver, which the operator has to investigate.

A write reaches the guest's disk slightly before or after it is logged. So a mismatch counts only if it persists.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.daemon.status import ScrubStatus
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE

if TYPE_CHECKING:
    from checkpointd.native.write_log import WriteLog
    from checkpointd.primary.disk.checksums import RegionChecksums, RegionComparer

INTERVAL: Final = 1.0  # s between two comparisons
BATCH: Final = 8  # regions per comparison: 3.6 hours for 100 GiB, and 1% of a slow disk's throughput
RECHECK_DELAY: Final = 30.0  # s until a mismatch is checked again. Most guests treat a slower write as an error


class Region(NamedTuple):
    disk: int
    number: int


class DurableEpoch(NamedTuple):
    """All writes up to this epoch are on the secondary's stable storage."""

    epoch: int  # the engine's number
    closed: int  # the write log's number


class Mismatch(NamedTuple):
    """An unconfirmed mismatch of a region."""

    recheck_at: float
    closed: int  # the region had no writes after this write log epoch


class Scrub:
    """Cycles through all regions of one guest's disks. Epoch loop thread only."""

    def __init__(self, write_log: WriteLog, comparer: RegionComparer) -> None:
        self._write_log = write_log
        self._comparer = comparer
        self._next = Region(0, 0)
        self._begin_at = 0.0  # earliest start of the next comparison
        self._in_progress = False
        self._suspects: dict[Region, Mismatch] = {}
        self._differing: list[Region] = []  # confirmed since the last poll()
        # Resynced regions, with the write log epoch at which they were found identical afterwards; 0: not yet.
        self._resynced: dict[Region, int] = {}
        self.damaged: set[Region] = set()  # regions that differed again after a resync
        self.unreadable: set[Region] = set()  # regions that one host failed to read at the last attempt
        self.differences = 0  # total regions resynced
        self.compared = 0  # regions compared in the current pass

    def cancel(self) -> None:
        """Drop the current comparison, because a resync starts."""
        self._in_progress = False
        self._differing.clear()

    def poll(self, synced: DurableEpoch, now: float) -> list[Region]:
        """Start a comparison if one is due. Return the regions that need a resync."""
        self._comparer.tick()
        if not self._in_progress and now >= self._begin_at:
            self._begin_at = now + INTERVAL
            self._begin(synced, now)
        found, self._differing = self._differing, []
        return found

    def _begin(self, synced: DurableEpoch, now: float) -> None:
        """Recheck mismatches that are due, or compare the next regions."""
        disk, first = next((region for region, known in self._suspects.items() if known.recheck_at <= now), self._next)
        size, count = self._write_log.regions(disk), 1
        if (disk, first) in self._suspects:
            while count < BATCH and (disk, first + count) in self._suspects:
                count += 1
        else:
            count = min(BATCH, size - first)
            self.compared = count + (self.compared if first or disk else 0)
            end = first + count == size
            self._next = Region((disk + 1) % self._write_log.disks, 0) if end else Region(disk, first + count)
        self._in_progress = True
        self._comparer.compare(disk, first, count, lambda found: self._compared(disk, found, synced, now))

    def _compared(self, disk: int, found: list[RegionChecksums], synced: DurableEpoch, now: float) -> None:
        self._in_progress = False
        # Both hosts have finished reading, so every write that either may have seen is in the write log.
        written = {*self._write_log.written_after(disk, synced.closed, found[0].region, len(found))}
        differing = []
        for each in found:
            region = Region(disk, each.region)
            mismatch = self._suspects.get(region)
            if mismatch and now < mismatch.recheck_at:
                continue
            self._suspects.pop(region, None)
            if each.region in written or each.epoch < synced.epoch or each.remote == IN_MEMORY or self._write_log.lost:
                continue
            self.unreadable.discard(region)
            if not each.local or each.remote == UNREADABLE:
                self.unreadable.add(region)
            elif each.local != each.remote:
                if mismatch and not self._write_log.written_after(disk, mismatch.closed, each.region, 1):
                    differing.append(region)
                else:
                    self._suspects[region] = Mismatch(now + RECHECK_DELAY, synced.closed)
            elif region in self._resynced:
                self._resynced[region] = synced.closed
        if differing:  # resync all suspects together, because each resync delays output
            self._request_resync([*differing, *self._suspects], synced, now)

    def _request_resync(self, regions: list[Region], synced: DurableEpoch, now: float) -> None:
        self._differing += regions
        self.differences += len(regions)
        self._suspects.clear()
        for region in regions:
            unchanged = self._resynced.get(region)
            if unchanged is not None and not (
                unchanged and self._write_log.written_after(region.disk, unchanged, region.number, 1)
            ):
                self.damaged.add(region)  # rechecked in the next pass
            else:
                self._suspects[region] = Mismatch(now + RECHECK_DELAY, synced.closed)
            self._resynced[region] = 0

    def status(self) -> ScrubStatus:
        """Return the counters for `checkpointd status`, in regions."""
        return ScrubStatus(
            compared=self.compared,
            differences=self.differences,
            damaged=len(self.damaged),
            unreadable=len(self.unreadable),
        )
