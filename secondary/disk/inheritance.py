"""Keeps a replica's *inherited* bitmaps up to date (primary/disk/inheritance.py). Pure.

The owner sends the dirty bitmaps that it keeps for its other peers. If this host becomes the owner, they limit its
resyncs to those peers. While the volumes are open, the bitmaps are only in memory, so they cost no flush. Each session
sends them again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.devices.block.tracking.baseline import SyncPoints, mark, region_count
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap
from checkpointd.devices.block.write_set import WriteSet


class _Tracked:
    """One set of inherited bitmaps, and the regions that were written since the owner announced that set with a marker
    frame. Both are by disk.
    """

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self.bitmaps: dict[str, tuple[PeerBitmap, ...]] = {}
        self.written = {disk: bytearray(region_count(size)) for disk, size in sizes.items()}
        # After a resync, `written` may omit a region that the guest has changed and then restored. The bitmaps still
        # hold for their sync points, but not for one between those two writes.
        self.has_all_writes = True

    def mark(self, writes: WriteSet) -> None:
        for disk, start, end in writes.spans():
            mark(self.written[disk], start, end)


class Inheritance:
    """The dirty bitmaps of the owner's other peers, kept up to date with the writes to one guest's open volumes."""

    def __init__(self) -> None:
        self._sizes: Mapping[str, int] = {}
        self._committed: _Tracked | None = None
        self._pending: _Tracked | None = None  # from a marker until the commit of its bitmaps
        self._later: dict[str, SyncPoints] = {}  # by disk: a learner's sync point that holds from the next commit

    def begin(self, sizes: Mapping[str, int]) -> None:
        """Begin a session with disks of these `sizes` in bytes, and prepare the inherited bitmaps for its resync."""
        self._sizes = sizes
        self.will_resync()

    def will_resync(self) -> None:
        """Drop the inherited bitmaps that are not committed yet, and stop adding sync points to the committed ones
        until the owner sends new bitmaps. The reason is that a resync may omit a region which the guest has changed and
        then restored, so that the committed bitmaps would not show it as dirty.
        """
        self._pending, self._later = None, {}
        if self._committed:
            self._committed.has_all_writes = False

    def clear(self) -> None:
        """Drop all inherited bitmaps from memory, because the replica's volumes are closed."""
        self._committed = self._pending = None

    def will_write(self, writes: WriteSet) -> None:
        """Mark the regions that the received `writes` touch as dirty in the inherited bitmaps."""
        if self._committed:
            self._committed.mark(writes)
        if self._pending:
            self._pending.mark(writes)

    def admit(self, payloads: Sequence[bytes]) -> None:
        """Keep the inherited bitmaps and sync points in a part's verified BITMAPS `payloads` until commit(). First pass
        the part's disk writes to will_write().
        """
        if peer_bitmaps.MARKER in payloads:
            self._pending = _Tracked(self._sizes)
        received = [peer_bitmaps.unpack(each) for each in payloads if each != peer_bitmaps.MARKER]
        names = [*self._sizes]
        self._later |= {names[of]: each.points[0] for of, each in received if not each.compressed}
        if self._pending and (bitmaps := [(of, each) for of, each in received if each.compressed]):
            for number, disk in enumerate(names):
                self._pending.bitmaps[disk] = peer_bitmaps.newest(each for of, each in bitmaps if of == number)

    def commit(self) -> None:
        """Put into effect the inherited bitmaps and the sync points that admit() has kept, if there are any."""
        if self._pending and self._pending.bitmaps:
            self._committed, self._pending = self._pending, None
        while self._later:
            disk, point = self._later.popitem()
            if (tracked := self._committed) and tracked.has_all_writes:
                tracked.bitmaps[disk] = tuple(each.extended_to(point) for each in tracked.bitmaps[disk])

    def replace(self, bitmaps: Mapping[str, Sequence[PeerBitmap]]) -> None:
        """Set the inherited bitmaps to the owner's `bitmaps`, by disk. The volumes must equal the owner's."""
        self._committed, self._pending = _Tracked(self._sizes), None
        self._committed.bitmaps = {disk: peer_bitmaps.newest(bitmaps.get(disk, ())) for disk in self._sizes}

    def bitmaps(self, disk: str) -> tuple[PeerBitmap, ...]:
        """Return the peers' bitmaps for a disk, with the regions of all received writes marked as dirty. They are valid
        once the volume has all committed writes.
        """
        if tracked := self._committed:
            with suppress(ValueError):  # one that cannot be decompressed must not invalidate a change log
                written = bytes(tracked.written[disk])
                return tuple(each.including(written) for each in tracked.bitmaps[disk])
        return ()
