"""Tracks the progress of a disk resync by region, and the digests that were reported to the primary. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from checkpointd.devices.block.capture.out_of_sync import OutOfSync, RegionRange, ranges_of
from checkpointd.devices.block.tracking.baseline import Baseline
from checkpointd.native import DIGEST_SIZE
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.secondary.disk.errors import DiskError
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE
from checkpointd.wire.resync_state import ResumePoint


class ResyncTracker:
    """The regions of one guest's disks in one session.

    A region is missing if this host does not know its content, or if the primary has listed it in RESYNC. It stays
    missing until each sector was received or it is *unchanged*: the primary has the same content, and sends its digest
    instead. This detects a primary that omits a region, ends a resync early, or wrongly reports a region as unchanged.
    """

    def __init__(self, disks: Mapping[str, int], known: int | None = 0) -> None:
        """`disks`: the size of each, in bytes. `known`: see ResumePoint.known; None: the volumes are consistent."""
        self._names = [*disks]
        self._sizes = [*disks.values()]
        self._reported = [bytearray(IN_MEMORY * self._count(disk)) for disk in range(len(disks))]
        self._known = known
        self._announced = False  # a RESYNC has arrived. Until then, the guest may have written to any region
        self._point: ResumePoint | None = None  # the last one that was checked
        self._missing = OutOfSync(self._sizes)
        self._missing.add(self._from(0))

    @property
    def missing_bytes(self) -> int:
        """The size of the missing regions. The volumes may be called consistent or final only if this is 0."""
        return self._missing.nbytes

    def announced(self, ranges: Sequence[RegionRange], baselines: Mapping[int, Baseline]) -> None:
        """Record the regions of a RESYNC. `baselines`: this host's own, by disk number."""
        if not self._announced:
            missing = OutOfSync(self._sizes)
            missing.add(self._dirty(baselines) if self._known is None else self._from(self._known))
            self._announced, self._missing = True, missing
        self._missing.add(ranges)

    def _dirty(self, baselines: Mapping[int, Baseline]) -> Iterable[RegionRange]:
        """Yield the regions of consistent volumes that are not at a sync point."""
        for disk in range(len(self._sizes)):
            yield from ranges_of(disk, baselines[disk].dirty if disk in baselines else b"\1" * self._count(disk))

    def _from(self, first: int) -> Iterable[RegionRange]:
        """Yield the regions from `first` on, which is counted across all disks."""
        for disk in range(len(self._sizes)):
            skipped = min(first, self._count(disk))
            yield RegionRange(disk, skipped, self._count(disk))
            first -= skipped

    def check(self, point: ResumePoint) -> None:
        """Raise DiskError if a part's resume point has advanced past a missing region, which a later session would
        then skip. Call this before the rest of the part is recorded.
        """
        newest = point.spans[0]
        if self._point and newest != self._point.spans[0] and newest.end > self._missing.first:
            raise DiskError(
                f"The primary counts MiB {self._missing.first} of the disks as resynced, but the secondary has not "
                "received it. If this recurs, report it as a bug, with the output of `checkpointd diagnose`."
            )
        self._point = point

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

    def written(self, spans: Iterable[tuple[str, int, int]]) -> None:
        """Record the WriteSet.spans() of admitted writes."""
        for disk, start, end in spans:
            self._missing.written(self._names.index(disk), start, end - start)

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
        self._missing.discard(disk, region)
