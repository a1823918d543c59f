"""Finds out whether the standby's disks are still what they have to be, region by region, while the guest is protected.

A region can be compared while the guest does not write to it. The standby has synced all that was written there, so
both sides have to be alike. If they are not, the region is sent again. The guest itself may be the reason: if it
changes memory that it is just writing to a disk, the two hosts get something else. If the region differs once more and
the guest has not written there, a disk or a driver is broken, and people have to look at the hosts.

A write comes to the guest's disk a little before or after it is recorded. So a region counts as different only if it
still is after a while.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.wire.messages import IN_MEMORY, UNREADABLE

if TYPE_CHECKING:
    from checkpointd.native.write_log import WriteLog
    from checkpointd.primary.disk.checksums import RegionChecksums, RegionComparer

EVERY: Final = 1.0  # s; from one comparison to the next
TOGETHER: Final = 8  # regions in each: a disk of 100 GiB takes 3.6 hours, and 1% of what a slow disk reads
# s; after this time a region that differs is looked at again. A write that takes longer is an error for most guests.
LOOK_AGAIN: Final = 30.0


class Region(NamedTuple):
    disk: int
    number: int


class DurableEpoch(NamedTuple):
    """The standby has all on stable storage that was written up to an epoch."""

    epoch: int  # by the engine's count
    closed: int  # the same epoch by the recorder's count


class Mismatch(NamedTuple):
    """A region has differed."""

    look: float  # when to look again
    closed: int  # the recorder's epoch after which nothing was written to it by then


class Scrub:
    """Compares all regions of one guest's disks in turn. Only the epoch loop's thread may use it."""

    def __init__(self, recorder: WriteLog, comparison: RegionComparer) -> None:
        self._recorder = recorder
        self._comparison = comparison
        self._next = Region(0, 0)  # the next one in turn
        self._begin_at = 0.0  # when to begin the next comparison
        self._under_way = False
        self._suspects: dict[Region, Mismatch] = {}
        self._differing: list[Region] = []  # found since the last look()
        # Regions that were sent again, with the recorder's epoch as of which they were alike after that; 0: never.
        self._sent_again: dict[Region, int] = {}
        self.damaged: set[Region] = set()  # those that differed again after they were sent again
        self.unreadable: set[Region] = set()  # those that one of the hosts could not read last
        self.differences = 0  # how many regions were sent again
        self.compared = 0  # regions of the present turn

    def forget(self) -> None:
        """Leave the present comparison, because a copy begins."""
        self._under_way = False
        self._differing.clear()

    def look(self, synced: DurableEpoch, now: float) -> list[Region]:
        """Compare some regions if it is time. Return those that have to be sent again, because they differ."""
        self._comparison.tick()
        if not self._under_way and now >= self._begin_at:
            self._begin_at = now + EVERY
            self._begin(synced, now)
        found, self._differing = self._differing, []
        return found

    def _begin(self, synced: DurableEpoch, now: float) -> None:
        """Compare regions that have differed, or the next ones in turn."""
        disk, first = next((region for region, known in self._suspects.items() if known.look <= now), self._next)
        size, count = self._recorder.regions(disk), 1
        if (disk, first) in self._suspects:
            while count < TOGETHER and (disk, first + count) in self._suspects:
                count += 1
        else:
            count = min(TOGETHER, size - first)
            self.compared = count + (self.compared if first or disk else 0)
            end = first + count == size
            self._next = Region((disk + 1) % self._recorder.disks, 0) if end else Region(disk, first + count)
        self._under_way = True
        self._comparison.begin(disk, first, count, lambda found: self._compared(disk, found, synced, now))

    def _compared(self, disk: int, found: list[RegionChecksums], synced: DurableEpoch, now: float) -> None:
        self._under_way = False
        # Both sides have read by now, so a write that either may have seen is known.
        written = {*self._recorder.written_after(disk, synced.closed, found[0].region, len(found))}
        differing = []
        for each in found:
            region = Region(disk, each.region)
            suspicion = self._suspects.get(region)
            if suspicion and now < suspicion.look:
                continue
            self._suspects.pop(region, None)
            if each.region in written or each.epoch < synced.epoch or each.theirs == IN_MEMORY or self._recorder.lost:
                continue
            self.unreadable.discard(region)
            if not each.ours or each.theirs == UNREADABLE:
                self.unreadable.add(region)
            elif each.ours != each.theirs:
                if suspicion and not self._recorder.written_after(disk, suspicion.closed, each.region, 1):
                    differing.append(region)
                else:
                    self._suspects[region] = Mismatch(now + LOOK_AGAIN, synced.closed)
            elif region in self._sent_again:
                self._sent_again[region] = synced.closed
        if differing:  # all that are suspected go with them, because the guest's users wait each time
            self._send_again([*differing, *self._suspects], synced, now)

    def _send_again(self, regions: list[Region], synced: DurableEpoch, now: float) -> None:
        self._differing += regions
        self.differences += len(regions)
        self._suspects.clear()
        for region in regions:
            alike = self._sent_again.get(region)
            if alike is not None and not (alike and self._recorder.written_after(region.disk, alike, region.number, 1)):
                self.damaged.add(region)  # looked at again when its turn comes
            else:
                self._suspects[region] = Mismatch(now + LOOK_AGAIN, synced.closed)
            self._sent_again[region] = 0

    def status(self) -> dict[str, int]:
        """Return what `checkpointd status` shows of this, in regions."""
        return {
            "compared": self.compared,
            "differences": self.differences,
            "damaged": len(self.damaged),
            "unreadable": len(self.unreadable),
        }
