"""Determines which disk data a learner needs, and reads it from the owner's volumes."""

from __future__ import annotations

import errno
import mmap
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from checkpointd.devices.block import geometry, sparse
from checkpointd.devices.block.regions import RegionBitmap, RegionSet, intersection, split, without
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, SyncPoints, region_count
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.sync_source import SyncSource
from checkpointd.devices.block.tracking.write_evidence import ContentReport, Extents, Integrity
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import Copy, Ownership, VolumeContent
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import Disks, DomainInfo
from checkpointd.native.write_log import WrittenBlocks
from checkpointd.util.closing import Closing
from checkpointd.util.errors import HypervisorError, OwnershipError, VolumeError

# A round of more than 1/1024 of the disk reads the era map. For 2 TiB that takes 1 s, and the round 20 s at 1 Gb/s.
LARGE_ROUND: Final = 1024


class LearnerSource(Protocol):
    """The disks of a running or stopped guest on its owner, from which a learner's copy is read.

    The methods block on the storage, and raise CheckpointdError, OSError and ValueError.
    """

    info: DomainInfo
    record: Ownership  # in the term that the learner serves
    is_running: bool

    def verify(self) -> None:
        """Raise CheckpointdError unless the volumes still hold the guest's data that its ownership record describes."""

    def volume(self, disk: int) -> tuple[Path, SyncSource]:
        """Return a path that opens the volume of a disk, and its sync points."""

    def content(self, extents: Extents) -> Mapping[str, ContentReport]:
        """Return the checksums of `extents` of the volumes, by disk, for the learner's containment check."""

    def collect(self, disk: int, blocks: WrittenBlocks, *, clear: bool) -> None:
        """Add the blocks of `disk` that are marked as written by the guest to `blocks`. `clear` resets those marks."""


class RunningSource:
    """The disks of a running guest as the source of a learner's copy. The write log shows the written blocks."""

    is_running = True

    def __init__(
        self, records: OwnershipStore, record: Ownership, info: DomainInfo, disks: Disks, volumes: Mapping[str, Path]
    ) -> None:
        """Provide a running guest's `disks` to a learner. `volumes`: each disk's volume path (OpenVolume.source)."""
        self.info, self.record = info, record
        self._records, self._disks, self._volumes = records, disks, volumes
        self._names = [*info.disks]
        self._collecting = threading.Lock()
        self._is_closed = False

    def verify(self) -> None:
        _require_current(self._records, self.record)

    def volume(self, disk: int) -> tuple[Path, SyncSource]:
        if (tracker := self._disks.trackers.get(disk)) is None:
            raise VolumeError(
                f"Disk {self._names[disk]} has no change log, so it cannot be copied in advance. Check that `modprobe "
                "dm-era` succeeds, and restart the guest."
            )
        return self._volumes[self._names[disk]], SyncSource.running(tracker)

    def content(self, extents: Extents) -> Mapping[str, ContentReport]:
        eras = {self._names[number]: tracker.read for number, tracker in self._disks.trackers.items()}
        return start_gate.read_content(self._records, self.info.uuid, self._volumes, eras, extents)

    def collect(self, disk: int, blocks: WrittenBlocks, *, clear: bool) -> None:
        with self._collecting:
            if self._is_closed:
                raise HypervisorError("The copy to the learner has been stopped. No action is needed.")
            self._disks.write_log.collect(disk, blocks, clear=clear)

    def close(self) -> None:
        """Make collect() fail from now on, as the write log is about to be unmapped or used by another sender."""
        with self._collecting:
            self._is_closed = True


class StoppedSource:
    """Provides a stopped guest's disks for the copy to a learner. verify() fails once the guest has booted."""

    is_running = False

    def __init__(self, records: OwnershipStore, record: Ownership, info: DomainInfo) -> None:
        self.info, self.record = info, record
        self._records = records
        self._volumes = {each.disk: each for each in record.volumes if each.content is VolumeContent.GUEST}

    def verify(self) -> None:
        _require_current(self._records, self.record)
        found = start_gate.probe_stopped(self._records, self.record)
        intact = {(each.disk, each.identity) for each in found if each.evidence.integrity is Integrity.INTACT}
        for disk in self.info.disks:
            if disk not in self._volumes or (disk, self._volumes[disk].identity) not in intact:
                raise VolumeError(
                    f"The owner's volume of disk {disk} is missing or was modified, so it is not copied. See "
                    "`checkpointd runbook volume-unverified`."
                )

    def volume(self, disk: int) -> tuple[Path, SyncSource]:
        name, size = [*self.info.disks.items()][disk]
        path, changes = Path(self._volumes[name].path), ChangeLog(self._records.host_dir, self.info.uuid, name)
        if (stored := changes.load()) and len(changes.dirty_regions(stored)) > region_count(size):
            raise VolumeError(
                f"Disk {name} is larger than in the guest's definition, so it is not copied. Start the guest, which "
                "updates the definition."
            )
        return path, SyncSource.stopped(changes, path, size)

    def content(self, extents: Extents) -> Mapping[str, ContentReport]:
        paths = {disk: Path(each.path) for disk, each in self._volumes.items()}
        return start_gate.read_content(self._records, self.info.uuid, paths, {}, extents)

    def collect(self, disk: int, blocks: WrittenBlocks, *, clear: bool) -> None:
        """Add no blocks, because a stopped guest writes nothing."""


def _require_current(records: OwnershipStore, then: Ownership) -> None:
    now = records.load(then.uuid)
    if not now.is_owner or now.copy is not Copy.CURRENT or (now.term, now.generations) != (then.term, then.generations):
        raise OwnershipError(
            f"This host no longer has the copy of {now.display_name} from term {then.term}. See `checkpointd status`."
        )


class SourceDisk(Closing):
    """Tracks which data of one disk a learner still needs in one session, and reads that data from the volume.

    The methods raise CheckpointdError, OSError and ValueError.
    """

    def __init__(self, source: LearnerSource, number: int, theirs: Baseline | None) -> None:
        """Open the volume of disk `number`. `theirs`: the baseline that the learner has reported for it, if any."""
        self.number = number
        self.size = [*source.info.disks.values()][number]  # bytes
        self.baseline = theirs  # the learner stores it before the next round
        self.missing = RegionBitmap(number)  # regions that are yet to be compared or copied
        self.remote_holes = RegionBitmap(number)  # those of them that need no comparison
        self.written = b""  # bitmap of the other regions of which this round sends blocks
        self._source = source
        self._regions = region_count(self.size)
        self._blocks = WrittenBlocks(self.size)
        self._buffer = mmap.mmap(-1, REGION_BYTES)  # page-aligned, as O_DIRECT requires
        path, self.sync = source.volume(number)
        self._fd = _open_uncached(path)

    def start_first_round(self, point: SyncPoints) -> None:
        """Begin the copy to the learner: create its first sync point, and set `missing` to the regions to send."""
        self.take_writes()
        self.sync.start(point, self.baseline)
        differing = self.sync.differing(self.baseline)
        for regions in split(self.number, b"\1" * self._regions if differing is None else differing):
            self.missing.add(regions)

    def skip_holes(self, remote: RegionSet) -> None:
        """Record the regions that are holes on the learner, and remove those that are holes here too from `missing`."""
        data = sparse.data_regions(Path(f"/proc/self/fd/{self._fd}"), remote.first, len(remote.bitmap))
        self.remote_holes.add(remote)
        self.missing.remove(remote._replace(bitmap=without(remote.bitmap, data)))

    def take_writes(self) -> bool:
        """Collect the guest's writes since the last call, for the learner. Return whether there are any."""
        self._blocks = WrittenBlocks(self.size)
        self._source.collect(self.number, self._blocks, clear=True)
        return 1 in self._blocks.regions

    def start_round(self, point: SyncPoints) -> None:
        """Start a round of the copy to the learner: create the sync point `point`, and select the written blocks to
        send. Call take_writes() first. This waits until the writes that it has collected are on the volume.
        """
        self.sync.start(point, self.baseline)
        # Writes since take_writes() may precede the point, or be in flight. So this round and the next one send them.
        self._source.collect(self.number, self._blocks, clear=False)
        # After a failure of the mirror, the write log shows every block as written. The change log stays exact.
        marked = self._blocks.regions
        is_large = self._blocks.size_in(marked) > max(REGION_BYTES, self.size // LARGE_ROUND)
        differing = self.sync.differing(self.baseline) if is_large else marked
        if differing is None:
            raise ValueError("the change log has lost its sync point")
        written = bytearray(self._regions)
        for some in split(self.number, marked):  # in pieces, because the epoch loop waits for the GIL
            changed = intersection(some.bitmap, differing[some.first : some.end])
            written[some.first : some.end] = without(changed, self.missing.window(some.first, len(changed)))
        self.written = bytes(written)

    def advance_baseline(self, point: SyncPoints) -> Baseline:
        """Return the baseline that the learner stores next, once it has all data sent so far: its volume equals
        `point`, except in the regions that are not copied yet or that the guest has written since.
        """
        dirty = RegionBitmap(self.number)
        for some in (*self.missing.sets(), *split(self.number, self.written)):
            dirty.add(some)
        self.baseline = Baseline((point,), dirty.window(0, self._regions))
        return self.baseline

    @property
    def written_bytes(self) -> int:
        """The bytes of the guest's recent writes that are being sent to the learner, rounded up to whole blocks."""
        return self._blocks.size_in(self.written)

    def written_extents(self) -> Iterator[tuple[int, int]]:
        """Yield offset and length in bytes of the guest's written blocks that are now to be sent to the learner."""
        region = -1
        while (region := self.written.find(1, region + 1)) >= 0:
            yield from self._blocks.extents(region)

    def read(self, offset: int, length: int) -> memoryview:
        """Read at most one region, and not beyond the disk's end. The result is valid until the next call."""
        content = memoryview(self._buffer)[: min(length, self.size - offset)]
        if os.preadv(self._fd, [content], offset) != len(content):
            raise OSError(errno.EIO, "The volume is shorter than its disk")
        return content

    def close(self) -> None:
        os.close(self._fd)


def _open_uncached(volume: Path) -> int:
    """Open a volume for reading, with O_DIRECT where possible, and return the descriptor.

    A block device requires that, because the guest's writes bypass its page cache. For a file it only keeps the copy
    from filling the cache.
    """
    flags = os.O_RDONLY | os.O_CLOEXEC
    if volume.is_block_device():
        return os.open(volume, flags | os.O_DIRECT)
    with suppress(OSError):
        if geometry.allows_direct_io(volume):
            return os.open(volume, flags | os.O_DIRECT)
    return os.open(volume, flags)
