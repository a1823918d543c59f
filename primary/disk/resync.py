"""Has a guest's disks copied, and leaves out regions that the standby has already.

The recorder knows which regions differ while it has seen every write. After a restart of the guest or a failover the
change logs know (tracking.py). If neither does, as in a first copy, each region is compared, and copied only if it
differs. If it does not, nothing of it is sent, though the guest writes on. This is exact:

- From the beginning of the copy on, each write of the guest is recorded. All others are on the disk (Disks.watch).
- Both sides read the region after that. So each byte that the engine reads is what the disk had when the copy began, or
  what a recorded write has put there since. The standby's bytes are what it had, or such a write's, too: it tells no
  digest of a region that it still has to write to (IN_MEMORY).
- The standby gets all recorded writes, in their order. A byte that one of them covers ends up as on the guest's disk,
  whatever was read. All other bytes were equal, and nobody changes them.

If records are lost, the next copy begins here anew. Regions that are being compared are compared once more then: the
standby may lack a write that has made the two alike, or have one that the guest has taken back since.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from checkpointd.native.write_log import REGION_BYTES
from checkpointd.util.errors import HypervisorError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from checkpointd.hypervisor.base import Disks
    from checkpointd.primary.disk.checksums import RegionChecksums, RegionComparer
    from checkpointd.wire.resync_state import Span

log = logging.getLogger(__name__)

TOGETHER: Final = 16  # regions that are compared at a time; some 100 ms of a slow disk
AHEAD: Final = 4 * TOGETHER  # regions that are being compared, or wait to be copied, at most

# What is known of a region: the standby has it or gets it · it may differ · it is being compared · it differs.
_SETTLED, _DOUBTFUL, _ASKED, _DIFFERS = range(4)
_ANEW: Final = bytes.maketrans(bytes([_ASKED, _DIFFERS]), bytes([_DOUBTFUL, _DOUBTFUL]))


class DiskResync:
    """The copy of one guest's disks. Only the epoch loop's thread may use it."""

    def __init__(self, disks: Disks, comparison: RegionComparer, dirty: Callable[[int], bytes | None]) -> None:
        """`dirty`: see ChangeTracking.dirty()."""
        self._disks = disks
        self._dirty = dirty
        self._session = b""  # see forget()
        self._recorder = disks.recorder
        self._comparison = comparison
        # One of these for each region of each disk.
        self._regions = [bytearray(self._recorder.regions(disk)) for disk in range(self._recorder.disks)]
        self._unsettled = 0  # how many are not settled
        self._resumed: Sequence[Span] = ()  # what the standby had of an interrupted copy when the session began
        self._rest_at = 0  # bytes; the copy rests while no more are left
        # Disk, region and digest of each region that was found alike. The standby has to be told, because it sees that
        # the copy is whole. Whoever does that clears the list.
        self.alike: list[tuple[int, int, bytes]] = []

    @property
    def left(self) -> int:
        """How many bytes are still to be compared or recorded."""
        return self._recorder.copy_left + REGION_BYTES * self._unsettled

    @property
    def first_left(self) -> int:
        """The first region, counted across all disks, that is still to be compared or recorded. The number of all
        regions if there is none.
        """
        first = 0
        for regions in self._regions:
            found = [
                at for state in (_DOUBTFUL, _ASKED, _DIFFERS) if self._unsettled and (at := regions.find(state)) >= 0
            ]
            first += min(found, default=len(regions))
            if found:
                break
        return min(first, self._recorder.copy_from)

    def forget(self, resumed: Sequence[Span] = (), session: bytes = b"") -> None:
        """Leave nothing to be copied, because a session begins. `resumed`: see ResumePoint.spans. `session`: its
        identifier, which replaces the digest in `alike` for regions that both change logs show as clean; b"": the
        standby needs no list of these.
        """
        self._resumed, self._session = resumed, session
        self._comparison.forget()
        self._regions, self._unsettled = [bytearray(len(regions)) for regions in self._regions], 0
        self.alike.clear()

    def begin(self, since: int) -> None:
        """Copy what was written after the recorder's epoch `since`, and what the copy before has still to do. With 0,
        continue at the session's resume point, if any. Call Recorder.begin() first. Raises HypervisorError.
        """
        self._disks.watch()
        self._comparison.forget()
        for disk, region, _ in self.alike:
            self._regions[disk][region] = _DOUBTFUL
        self.alike.clear()
        for disk, regions in enumerate(self._regions):
            written, known = self._written(disk, since)
            if len(written) == known:  # so the recorder does not know which
                written, known = [], 0
            regions[:] = regions.translate(_ANEW)
            logged = self._logged(disk, known) if known < len(regions) else None
            regions[known:] = bytes([_DOUBTFUL if logged is None else _SETTLED]) * (len(regions) - known)
            written += logged or []
            for region in written:
                regions[region] = _SETTLED
            if written:
                self._disks.copy(disk, written)
        self._unsettled = sum(len(regions) - regions.count(_SETTLED) for regions in self._regions)
        self.go_on()

    def _logged(self, disk: int, first: int) -> list[int] | None:
        """Return the regions from `first` on that the change logs show as dirty, and add the others to `alike`. None:
        the logs rule out none of them.
        """
        dirty = (self._dirty(disk) or b"")[first:]
        if 0 not in dirty:
            return None
        log.info("disk %d: the change logs show %d of %d MiB as dirty", disk, dirty.count(1), len(dirty))
        if self._session:
            self.alike += [(disk, region, self._session) for region, bit in enumerate(dirty, first) if not bit]
        return [region for region, bit in enumerate(dirty, first) if bit]

    def _written(self, disk: int, since: int) -> tuple[list[int], int]:
        """Return the regions of a disk that the standby is known to need, and for how many regions from the first on
        that is known.
        """
        size = len(self._regions[disk])
        if since:
            return self._recorder.written_after(disk, since), size
        written, known, before = [], 0, sum(map(len, self._regions[:disk]))
        for span in self._resumed:
            end = min(span.end - before, size)
            if span.closed and end > known:
                written += self._recorder.written_after(disk, span.closed, known, end - known)
                known = end
        return written, known

    def pause_copy_at(self, left: int) -> None:
        """Let the copy rest while no more than `left` bytes of it are left, because of the user's rate. 0: it never
        rests.
        """
        self._rest_at = left
        self._recorder.pause_copy_at(max(0, left - REGION_BYTES * self._unsettled))

    def go_on(self) -> None:
        """Have the next regions compared, unless enough are under way."""
        if not self._unsettled:
            return
        self._comparison.tick()
        ahead = min(AHEAD, (self.left - self._rest_at) // REGION_BYTES)
        under_way = sum(regions.count(_ASKED) for regions in self._regions)
        for disk, regions in enumerate(self._regions):
            while (room := ahead - under_way - self._recorder.copy_left // REGION_BYTES) > 0:
                first = regions.find(_DOUBTFUL)
                if first < 0:
                    break
                some = regions[first : first + min(room, TOGETHER)]
                count = len(some) - len(some.lstrip(bytes([_DOUBTFUL])))
                regions[first : first + count] = bytes([_ASKED]) * count
                under_way += count
                self._compare(disk, first, count)

    def _compare(self, disk: int, first: int, count: int) -> None:
        self._comparison.begin(disk, first, count, lambda found: self._compared(disk, found))

    def _compared(self, disk: int, found: list[RegionChecksums]) -> None:
        regions = self._regions[disk]
        alike = [(disk, each.region, each.ours) for each in found if each.ours == each.theirs]
        self.alike += alike
        self._unsettled -= len(alike)
        for each in found:
            regions[each.region] = _SETTLED if each.ours == each.theirs else _DIFFERS
        last = regions.find(_DOUBTFUL) < 0 and regions.find(_ASKED) < 0
        if last or regions.count(_DIFFERS) >= TOGETHER:  # not one by one: the guest's writes may wait each time
            self._copy(disk, regions)
        self.go_on()

    def _copy(self, disk: int, regions: bytearray) -> None:
        """Have all regions copied that differ."""
        differing, at = [], regions.find(_DIFFERS)
        while at >= 0:
            differing.append(at)
            at = regions.find(_DIFFERS, at + 1)
        if not differing:
            return
        try:
            self._disks.copy(disk, differing)
        except HypervisorError as error:
            log.warning("%d MiB of the guest's disks are compared once more: %s", len(differing), error)
            regions[:] = regions.replace(bytes([_DIFFERS]), bytes([_DOUBTFUL]))
            return
        for region in differing:
            regions[region] = _SETTLED
        self._unsettled -= len(differing)
