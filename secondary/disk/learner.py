"""Writes the data that a learner receives to its volumes (docs/design/learner.md).

The journal records the transfer as an incomplete direct resync. The change logs show which regions are in sync.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from checkpointd.devices.block.journal_superblock import DiskState, EpochId
from checkpointd.devices.block.regions import RegionBitmap, RegionSet
from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.devices.block.tracking.baseline import Baseline, SyncPoints, region_count
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.native.write_log import check_records
from checkpointd.secondary.disk.errors import DiskError
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util import failpoints
from checkpointd.wire.frames import LEARNER_WINDOW, BytesLike, FrameError, Kind

BATCH_FRAMES: Final = LEARNER_WINDOW  # written with one sync, during which the next ones arrive


class LearnerVolumes:
    """Writes one learner session's frames and sync points to the guest's open volumes. The methods block. They raise
    StateError or FrameError, which end the session.
    """

    def __init__(self, disks: GuestDisks, sizes: Mapping[str, int], first_epoch: int) -> None:
        assert disks.store is not None, "the overwrite check has opened the volumes"
        self._disks, self._store, self._sizes = disks, disks.store, sizes
        self._names = [*sizes]
        self._first_epoch = first_epoch
        self._epoch = 0  # of the last sync point; 0: there is none, and the volumes are unchanged
        self._is_clean = False  # no region is dirty in that point's baselines
        self._dirty = [RegionBitmap(disk) for disk in range(len(sizes))]  # for the next sync point
        self._writes, self._frames = WriteSet(), 0  # not on the volumes yet
        self._inherited: defaultdict[str, tuple[PeerBitmap, ...]] = defaultdict(tuple)

    def receive(self, kind: Kind, payload: BytesLike) -> None:
        """Check and buffer a RESYNC, WRITES or BITMAPS frame, without I/O. Call write_batch() after its ack."""
        if kind is Kind.RESYNC:
            regions = RegionSet.unpack(payload)
            if regions.end > region_count(self._sizes[self._name(kind, regions.disk)]):
                raise FrameError(kind.name, "ends beyond its disk")
            self._dirty[regions.disk].add(regions)
        elif kind is Kind.WRITES and self._epoch and not self._is_clean:
            if problem := check_records(payload, [*self._sizes.values()]):
                raise FrameError(kind.name, problem)
            for number, disk in enumerate(self._names):
                self._writes.add_records(disk, number, payload)
            self._frames += 1
        elif kind is Kind.BITMAPS:
            try:
                number, bitmap = peer_bitmaps.unpack(bytes(payload))
            except ValueError as error:
                raise FrameError(kind.name, str(error)) from None
            disk = self._name(kind, number)
            self._inherited[disk] = peer_bitmaps.newest([*self._inherited[disk], bitmap])
        else:
            raise FrameError(kind.name, "is out of place in a learner's session")

    def write_batch(self) -> None:
        """Write the received data to the volumes and sync them, once BATCH_FRAMES frames have accumulated."""
        if self._frames >= BATCH_FRAMES:
            self._flush()

    def store_point(self, epoch: int) -> None:
        """Sync all received data, and store the sync point `epoch` in the change logs. The volumes equal that point,
        except in the regions that RESYNC frames have listed since the previous one.
        """
        store, baselines, paths = self._store, self._disks.baselines, self._disks.paths
        if epoch != (self._epoch + 1 if self._epoch else self._first_epoch):
            raise FrameError("epoch", f"is {epoch}, which is not the next sync point")
        if not self._epoch:
            if store.state is DiskState.CONSISTENT:
                baselines.will_resync(store, paths)
            store.begin_resync()  # also drops the resume point of an earlier session
            failpoints.point("learner.resync-begun")
        self._flush()
        self.verify()
        failpoints.point("learner.synced")
        # The dirty regions include all writes since the previous point, so that point stays valid too. After a
        # failover it may be the last one that the standby has inherited.
        point = SyncPoints(baselines.session, self._epoch or epoch, epoch)
        for (disk, size), dirty in zip(self._sizes.items(), self._dirty, strict=True):
            baselines.store_baseline(disk, paths[disk], Baseline((point,), dirty.window(0, region_count(size))))
            failpoints.point("learner.point-stored")
        self._epoch, self._is_clean = epoch, not any(each.count for each in self._dirty)
        self._dirty = [RegionBitmap(disk) for disk in range(len(self._sizes))]

    def verify(self) -> None:
        """Raise DiskError if a volume was replaced or modified by another program."""
        if problem := self._disks.verify():
            raise DiskError(str(problem))

    def finish(self, term: int) -> None:
        """Record the volumes as a consistent replica of `term` at the last sync point, and close them. Raises
        FrameError if regions are still dirty.
        """
        if not self._is_clean:
            raise FrameError("END", "has arrived while regions are dirty")
        self.verify()
        self._store.finish_resync(EpochId(term, self._epoch))
        self._disks.baselines.resynced()
        self._disks.baselines.inheritance.replace(self._inherited)
        self._disks.end()

    def close(self) -> None:
        """Close the volumes, and drop unsynced data. Their change logs are closed too, so that a later write by another
        program is detected.
        """
        if self._store.state is DiskState.INCONSISTENT and not self._disks.verify():
            self._disks.baselines.close_change_logs(self._disks.paths)
        self._disks.end()

    def _name(self, kind: Kind, disk: int) -> str:
        if disk >= len(self._names):
            raise FrameError(kind.name, f"names disk {disk}, which does not exist")
        return self._names[disk]

    def _flush(self) -> None:
        writes, self._writes, self._frames = self._writes, WriteSet(), 0
        if writes.count:
            self._disks.baselines.will_write(writes.spans())  # stores nothing, unless the sender has omitted a region
            self._store.queue_resync(writes)
            self._store.sync()
