"""The open volumes of a guest's replica, as the journal and a resync write to them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import chain
from typing import TYPE_CHECKING

from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk.errors import DiskError, errors_of
from checkpointd.secondary.disk.samples import AppliedRanges, VolumeSamples
from checkpointd.util import failpoints
from checkpointd.util.errors import BUG_HINT

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File
    from checkpointd.secondary.disk.snapshot import DiskSnapshot


class ReplicaVolumes:
    """Writes to the open volumes of a replica, and keeps their samples current. Only one thread at a time may write."""

    def __init__(self, files: Mapping[str, File], wrote: Callable[[int, int], object]) -> None:
        """Wrap the open `files`, which are keyed by the guest's name for each disk. `wrote` is called after each MiB or
        less of writes, with the number of separate ranges and their bytes.
        """
        self.files = files
        self.sizes: Mapping[str, int] = {disk: file.size for disk, file in files.items()}  # a file may be larger
        self.samples = VolumeSamples(dict.fromkeys(files, ()))  # which the volumes have on stable storage
        self.before_images = self.samples  # see VolumeSamples.replaced_by()
        self.snapshot: DiskSnapshot | None = None  # the last one that was taken
        self._wrote = wrote
        self.applied = AppliedRanges()  # of the batches since the volumes became consistent

    def sample_outside(self, replayed: WriteSet) -> None:
        """Choose new `samples` of the volumes that do not overlap `replayed`, the writes that a replay of the journal
        would repeat. These samples stay valid even if a crash interrupts those writes.
        """
        self.samples = self.samples.outside(replayed, self.files).including(self.applied.outside(replayed), self.files)

    def reset_history(self) -> None:
        """Discard the before-images and the list of recently written ranges, from which new samples are chosen. Call
        this before the volumes are resized or resynced.
        """
        self.applied, self.before_images = AppliedRanges(), VolumeSamples(dict.fromkeys(self.files, ()))

    def write(self, writes: WriteSet) -> None:
        """Write to the volumes, sync them, and update `samples`. Raises DiskFailedError."""
        if self.snapshot:
            self.snapshot.preserve(writes)
        for disk, file in self.files.items():
            groups = writes.grouped(disk)
            if (first := next(groups, None)) is None:
                continue
            with errors_of(file):
                offset, data = next(first.each())
                file.write(offset, data)  # separately, so that a crash at the failpoint leaves a mixture
                self._wrote(1, len(data))
                failpoints.point("disk.mid-apply")
                for runs in chain([first.without_first()], groups):
                    file.write_scattered(runs)
                    self._wrote(len(runs.offsets), len(runs.data))
        self.sync()
        self.samples = self.samples.after(writes)

    def sync(self) -> None:
        """Flush the volumes to stable storage. Raises DiskFailedError."""
        for file in self.files.values():
            with errors_of(file):
                file.sync()

    def complete_samples(self) -> None:
        """Add samples from the first bytes of each volume that has no samples yet. The volumes must be synced."""
        self.samples = self.samples.completed(self.files)

    def require_valid(self, writes: WriteSet) -> None:
        """Raise DiskError unless all writes lie within their disks, aligned to sectors."""
        for disk, (start, end, _) in writes.last_extents().items():
            file = self.files.get(disk)
            if file is None or end > self.sizes[disk]:
                raise DiskError(f"Bytes {start} to {end} are outside {disk}. The write is rejected. {BUG_HINT}")
            if not writes.is_aligned(disk, file.sector):
                raise DiskError(
                    f"{file.name} has sectors of {file.sector} bytes, but the guest's disk has smaller ones. Use a "
                    "volume with the same sector size as on the primary (`blockdev --getss`)."
                )
