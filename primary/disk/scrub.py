"""Verifies the secondary's disks against the guest's, region by region, while the guest is protected.

A region can be compared if all writes to it are durable on the secondary. A write reaches the guest's disk slightly
before or after it is logged, so a mismatch counts only if it persists. It does not show which copy is right:

    the secondary cannot read the region      it is resynced, once
    no write can have caused the mismatch     a split brain: a volume was modified or is corrupt
    a write may have caused it                it is only reported

A write causes a harmless mismatch if the guest changes its buffer in flight, as Linux does with swap and temporary
files (md(4), "Scrubbing and mismatches"). That is ruled out by Disks.stable_writes, or if the region was found
identical after its last write.
"""

from __future__ import annotations

import logging
import mmap
from typing import Final, NamedTuple

from checkpointd.daemon.status import ScrubStatus
from checkpointd.devices.block.regions import WINDOW, RegionSet
from checkpointd.hypervisor.base import Disks
from checkpointd.primary.disk.checksums import RegionChecksums, RegionComparer
from checkpointd.primary.machine.pacer import Pacer
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE

log = logging.getLogger(__name__)

INTERVAL: Final = 1.0  # s between two comparisons, on average
BATCH: Final = 8  # regions per comparison: 3.6 hours for 100 GiB, and 1% of a slow disk's throughput
# s until a mismatch is checked again. A write waits for up to 30 s to be logged (devices/block/nbd_device.py).
RECHECK_DELAY: Final = 45.0


class Region(NamedTuple):
    disk: int
    number: int


class DurableEpoch(NamedTuple):
    """An epoch up to which all disk writes are on the secondary's stable storage."""

    epoch: int  # the engine's number
    closed: int  # the write log's number


class Mismatch(NamedTuple):
    """A region's mismatch between the hosts that the scrub has seen once, and must confirm by a second comparison."""

    recheck_at: float
    closed: int  # the region had no writes after this write log epoch
    readable: bool  # on the secondary


class Findings(NamedTuple):
    """The disk regions that the scrub has confirmed to differ between the hosts, or to be unreadable on the standby."""

    diverged: list[Region]  # both copies are readable, and one has changed without a write of the guest
    unreadable: list[Region]  # only this host can read them, so they are to be resynced


class Scrub:
    """Compares a guest's disks with the secondary's in a continuous cycle, skipping holes. Epoch loop thread only."""

    def __init__(self, disks: Disks, comparer: RegionComparer) -> None:
        self._disks = disks
        self._write_log = write_log = disks.write_log
        self._comparer = comparer
        self._next = Region(0, 0)
        self._holes = b""  # on both hosts, from `_next` to the end of its window; b"": they have to be found
        self._pacer = Pacer(round(INTERVAL * 1e9))
        self._in_progress = False
        self._suspects: dict[Region, Mismatch] = {}
        self._now = 0.0  # of the last poll()
        # By disk and region: the write log epoch at which both copies were last found identical; 0: never.
        self._identical = [_zeros(write_log.regions(disk)) for disk in range(write_log.disks)]
        self._findings = Findings([], [])  # since the last poll()
        self._differing: set[Region] = set()  # confirmed mismatches that a write may have caused
        self._unreadable: set[Region] = set()  # regions that one host failed to read at the last attempt
        self._resynced: set[Region] = set()  # those of them that were resynced
        self._repairs = 0  # total regions resynced
        self._checked = 0  # regions compared in the current pass

    def cancel(self) -> None:
        """Abandon the comparison of disk regions with the secondary that is in progress, because a resync starts."""
        self._in_progress = False

    def poll(self, synced: DurableEpoch, now: float, *, output_waiting: bool) -> Findings:
        """Start to compare further regions if that is due, and return the mismatches confirmed since the last call.

        `synced`: the secondary's last durable epoch. `now` is in seconds. `output_waiting`: the guest's output waits
        for a checkpoint, so the comparison is delayed.
        """
        self._now = now
        self._comparer.tick()
        if self._suspects and (stall := self._disks.stall()) and stall.hung:  # a write may be in flight for any time
            self._suspects.clear()
        if not self._in_progress and self._pacer.take(round(now * 1e9), output_waiting=output_waiting):
            self._begin(synced, now)
        found, self._findings = self._findings, Findings([], [])
        return found

    def _begin(self, synced: DurableEpoch, now: float) -> None:
        """Start to compare a batch of regions with the secondary: those whose earlier mismatch is due to be checked
        again, or else the next ones in the scrub's pass over the disks.
        """
        due = next((region for region, known in self._suspects.items() if known.recheck_at <= now), None)
        self._in_progress = True
        if due is not None:
            count = 1
            while count < BATCH and (due.disk, due.number + count) in self._suspects:
                count += 1
            self._compare(due, count, synced, now)
        elif self._holes:
            self._compare_next(synced, now)
        else:
            self._comparer.find_holes(*self._next, lambda holes: self._found_holes(holes, synced, now))

    def _found_holes(self, holes: RegionSet, synced: DurableEpoch, now: float) -> None:
        self._holes = holes.bitmap.ljust(min(WINDOW, self._write_log.regions(holes.disk) - holes.first), b"\0")
        for regions in (self._differing, self._unreadable, self._resynced):
            regions.difference_update([region for region in regions if holes.has(*region)])
        self._compare_next(synced, now)

    def _compare_next(self, synced: DurableEpoch, now: float) -> None:
        """Move the scrub's position past any known holes, and start to compare up to BATCH regions from there."""
        (disk, at), rest = self._next, self._holes.lstrip(b"\1")
        first, count = at + len(self._holes) - len(rest), min(BATCH, len(rest))
        end, self._holes = first + count, rest[count:]
        self._checked = end - at + (self._checked if at or disk else 0)
        last = end == self._write_log.regions(disk)
        self._next = Region((disk + 1) % self._write_log.disks, 0) if last else Region(disk, end)
        self._in_progress = count > 0
        if count:
            self._compare(Region(disk, first), count, synced, now)

    def _compare(self, first: Region, count: int, synced: DurableEpoch, now: float) -> None:
        self._comparer.compare(*first, count, lambda found: self._compared(first.disk, found, synced, now))

    def _compared(self, disk: int, found: list[RegionChecksums], synced: DurableEpoch, began: float) -> None:
        self._in_progress = False
        for each in found:
            region = Region(disk, each.region)
            mismatch = self._suspects.get(region)
            if mismatch and began < mismatch.recheck_at:
                continue
            self._suspects.pop(region, None)
            if self._written_after(region, synced.closed):
                self._differing.discard(region)
            elif each.epoch >= synced.epoch and each.remote != IN_MEMORY and not self._write_log.lost:
                self._evaluate(region, each, mismatch, synced.closed)

    def _evaluate(self, region: Region, found: RegionChecksums, earlier: Mismatch | None, closed: int) -> None:
        """Classify a region as identical, suspect, differing or unreadable from both hosts' checksums, and record that.

        `earlier`: its unconfirmed mismatch, if any. The region has no writes after the write log's epoch `closed`.
        """
        readable = found.remote != UNREADABLE
        if found.local and readable:
            self._unreadable.discard(region)
            self._resynced.discard(region)
        else:
            self._unreadable.add(region)
        if not found.local or region in self._resynced:
            return
        if found.local == found.remote:
            self._identical[region.disk][region.number] = closed
            self._differing.discard(region)
        elif earlier is None or earlier.readable != readable or self._written_after(region, earlier.closed):
            self._suspects[region] = Mismatch(self._now + RECHECK_DELAY, closed, readable)
        elif readable:
            self._confirm(region)
        elif not any(each.readable for each in self._suspects.values()):  # otherwise this host's volume is in doubt
            self._findings.unreadable.append(region)
            self._resynced.add(region)
            self._repairs += 1

    def _confirm(self, region: Region) -> None:
        if self._disks.stable_writes or not self._written_after(region, self._identical[region.disk][region.number]):
            self._findings.diverged.append(region)
        elif region not in self._differing:
            self._differing.add(region)
            log.warning(
                "MiB %d of the guest's disk %d differs on the secondary. Nothing is overwritten. This is harmless in "
                "swap and free space. See `checkpointd runbook CheckpointdDiskMismatch`.",
                region.number,
                region.disk,
            )

    def _written_after(self, region: Region, closed: int) -> bool:
        return 1 in self._write_log.written_after(region.disk, closed, region.number, 1)

    def status(self) -> ScrubStatus:
        """Return the counters for `checkpointd status`, in regions."""
        return ScrubStatus(
            compared=self._checked,
            differing=len(self._differing),
            repaired=self._repairs,
            unreadable=len(self._unreadable),
        )


def _zeros(count: int) -> memoryview:
    """Return an array of 64-bit integers whose pages take no memory until they are written."""
    return memoryview(mmap.mmap(-1, 8 * count, mmap.MAP_PRIVATE)).cast("Q")
