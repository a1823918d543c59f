"""Tracks the progress of a disk resync by region, and the digests and holes that were reported to the primary. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence

from checkpointd.devices.block.capture.out_of_sync import OutOfSync
from checkpointd.devices.block.regions import RegionBitmap, RegionSet, split, without
from checkpointd.devices.block.tracking.baseline import Baseline, mark, region_count, resized
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.secondary.disk.errors import DiskError
from checkpointd.util.errors import BUG_HINT
from checkpointd.wire.frames import DIGESTS_KEPT
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE
from checkpointd.wire.resync_state import ResumePoint


class ResyncTracker:
    """Tracks which regions of one guest's disks are still missing on this host during a session's resync.

    A region is missing if this host does not know its content, or if the primary has listed it in RESYNC. It stays
    missing until each sector was received, or the primary lists it with the digest or as the hole that this host has
    reported. This detects a primary that omits a region, ends a resync early, or wrongly reports a region as unchanged.
    """

    def __init__(self, disks: Mapping[str, int], known: int = 0) -> None:
        """Start with all regions missing. `disks` has the size of each disk, in bytes. `known` is the number of leading
        regions, counted across all disks, that an interrupted resync has covered (ResumePoint.known).
        """
        self._names = [*disks]
        self._sizes = [*disks.values()]
        self._digests = OrderedDict[tuple[int, int], bytes]()  # by disk and region; the last DIGESTS_KEPT
        self._holes = [RegionBitmap(disk) for disk in range(len(disks))]
        self._known = known
        self._announced = False  # a RESYNC has arrived. Until then, the guest may have written to any region
        self._point: ResumePoint | None = None  # the last one that was checked
        self._missing = OutOfSync(self._sizes)
        self._missing.add(self._unknown({}, 0))

    @property
    def missing_bytes(self) -> int:
        """The size of the missing regions. The volumes may be called consistent or final only if this is 0."""
        return self._missing.nbytes

    def announced(self, sets: Sequence[RegionSet], baselines: Mapping[int, Baseline]) -> None:
        """Mark the regions that a RESYNC frame lists in `sets` as missing. The first call also stops counting a region
        as missing if it is clean in `baselines` (this host's, by disk number), or an earlier resync has covered it.
        """
        if not self._announced:
            missing = OutOfSync(self._sizes)
            missing.add(self._unknown(baselines, self._known))
            self._announced, self._missing = True, missing
        self._missing.add(sets)

    def _unknown(self, baselines: Mapping[int, Baseline], known: int) -> Iterable[RegionSet]:
        """Yield the regions that are not clean in `baselines`, except the first `known`, counted across all disks."""
        for disk, size in enumerate(self._sizes):
            dirty = resized(baselines[disk].dirty if disk in baselines else b"", region_count(size))
            yield from split(disk, dirty, known)
            known = max(0, known - len(dirty))

    def check(self, point: ResumePoint) -> None:
        """Raise DiskError if a part's resume point has advanced past a missing region, which a later session would
        then skip. Call this before the rest of the part is recorded.
        """
        newest, first = point.spans[0], self._missing.first
        if self._point and newest != self._point.spans[0] and newest.end > first:
            raise DiskError(
                f"The primary counts MiB {first} of the disks as resynced, but the secondary has not received it. "
                f"{BUG_HINT}"
            )
        self._point = point

    def span(self, disk: int, region: int, count: int = 1) -> tuple[str, int, int] | None:
        """Return the disk's name, the offset and the length in bytes of up to `count` regions from `region`. Return
        None if that region does not exist.
        """
        if not (0 <= disk < len(self._names) and 0 <= region < region_count(self._sizes[disk])):
            return None
        at = region * REGION_BYTES
        return self._names[disk], at, min(count * REGION_BYTES, self._sizes[disk] - at)

    def reported(self, disk: int, region: int, digest: bytes) -> None:
        """Keep the digest that this host has sent for a region, to verify it if the primary omits that region."""
        self._digests[disk, region] = digest
        self._digests.move_to_end((disk, region))
        if len(self._digests) > DIGESTS_KEPT:
            self._digests.popitem(last=False)

    def report_holes(self, data: RegionSet, pending: Iterable[tuple[int, int]]) -> bytes:
        """Find and record the holes among the regions that `data` spans, and return one byte for each region: 1 for a
        hole. A hole is neither set in `data`, nor touched by a `pending` write (start and end, in bytes).
        """
        used, offset = bytearray(data.bitmap), data.first * REGION_BYTES
        for start, end in pending:
            mark(used, start - offset, end - offset)
        holes = without(b"\1" * len(used), bytes(used))
        self._holes[data.disk].add(data._replace(bitmap=holes))
        return holes

    def written(self, spans: Iterable[tuple[str, int, int]]) -> None:
        """Count admitted writes as received. `spans` has the disk, start and end of each, in bytes."""
        for disk, start, end in spans:
            self._missing.written(self._names.index(disk), start, end - start)

    def unchanged(self, disk: int, region: int, digest: bytes) -> None:
        """Record that the primary omits a region whose content has this digest. Raises DiskError unless the same digest
        was reported for it.
        """
        if self._digests.get((disk, region)) != digest or digest in (IN_MEMORY, UNREADABLE):
            raise _omitted(disk, region)
        self._missing.discard(RegionSet.only(disk, region))

    def skipped_holes(self, holes: RegionSet) -> None:
        """Record that the primary omits regions as holes. Raises DiskError unless they were reported as holes."""
        others = without(holes.bitmap, self._holes[holes.disk].window(holes.first, len(holes.bitmap)))
        if 1 in others:
            raise _omitted(holes.disk, holes.first + others.index(1))
        self._missing.discard(holes)


def _omitted(disk: int, region: int) -> DiskError:
    return DiskError(f"The primary omitted MiB {region} of disk {disk}, but the secondary's copy differs. {BUG_HINT}")
