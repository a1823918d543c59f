"""Creates sync points without checkpoints, for a peer such as a learner that receives a volume in rounds.

A round begins with start(). The peer stores its dirty bitmap for the new point, and only then receives the dirty
regions. What it receives may be newer than the point. So a region that was written since must not become clean for that
point.
"""

from __future__ import annotations

from pathlib import Path

from checkpointd.devices.block.tracking import era_map, write_evidence
from checkpointd.devices.block.tracking.baseline import Baseline, SyncPoints, difference, region_count, resized
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap, peer_of
from checkpointd.devices.block.tracking.tracker import Tracker


class SyncSource:
    """Creates sync points of one volume on the guest's owner, and finds the regions that a peer needs.

    All methods block as long as the storage does. They raise OSError and HypervisorError, and ValueError if the change
    log is invalid or the guest has booted since this object was created.
    """

    def __init__(self, log: ChangeLog, volume: Path, size: int, tracker: Tracker | None) -> None:
        self._log, self._volume, self._size, self._tracker = log, volume, size, tracker
        self._run = (tracker.era_file, tracker.read) if tracker else (None, None)

    @classmethod
    def running(cls, tracker: Tracker) -> SyncSource:
        return cls(tracker.log, tracker.volume, tracker.size, tracker)

    @classmethod
    def stopped(cls, log: ChangeLog, volume: Path, size: int) -> SyncSource:
        """Close the change log of a volume that no domain uses, and return a SyncSource for it. `size` is in bytes."""
        log.close(volume)
        return cls(log, volume, size, None)

    def start(self, point: SyncPoints, theirs: Baseline | None) -> None:
        """Begin a round of copying to a peer, by recording the volume's present content as the sync point `point`.

        `point` is one epoch that its session has not used before. `theirs`: the baseline that the peer has stored. The
        dirty bitmap for that baseline is kept until the next round.
        """
        era = self._tracker.next_era() if self._tracker else 1
        write_evidence.flush(self._volume)  # a write that a power failure undoes would not count as dirty
        self._log.add_point(self._run[0], point, era, self._size, theirs)

    def differing(self, theirs: Baseline | None) -> bytes | None:
        """Return the bitmap of the regions in which a peer with the baseline `theirs` can differ from this volume.

        None: they share no sync point, so any region can differ. Call this after start(). Reads the whole era map.
        """
        changes = self._log.changes(*self._run)
        return difference(theirs and changes.baseline_for(theirs), theirs, region_count(self._size))

    def written(self, point: SyncPoints) -> bytes:
        """Return the bitmap of the regions that the guest has written since start() recorded the sync point `point`."""
        record, eras = self._log.changes(*self._run)
        era = next((each.era for each in record.peers if point in each.points), None)
        if era is None:
            raise ValueError("the change log no longer has the sync point")
        if eras is not None:
            return resized(era_map.written_since(eras, era), region_count(self._size))
        if self._log.written_since(record, self._volume):
            raise ValueError("the volume was modified by another program")
        return bytes(region_count(self._size))

    def inheritance(self, session: str) -> tuple[PeerBitmap, ...]:
        """Return the dirty bitmaps that this volume keeps for other hosts, for the peer of `session` to inherit.

        They become valid for that peer's volume once the guest has stopped, and both volumes are identical.
        """
        changes = self._log.changes(*self._run)
        return changes.detached(changes.record.bitmaps_except(peer_of(session)))
