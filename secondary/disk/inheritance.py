"""Keeps the bitmaps of the owner's other peers up to date for a replica (primary/disk/inheritance.py). Pure.

They are only in memory while the volumes are open, so they cost no flush. Each session sends them again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, region_count
from checkpointd.devices.block.tracking.peer_bitmaps import PeerBitmap
from checkpointd.devices.block.write_set import WriteSet


class _Tracked:
    """Bitmaps, and the regions that were written since their marker. Both are by disk."""

    def __init__(self, sizes: Mapping[str, int]) -> None:
        self.bitmaps: dict[str, tuple[PeerBitmap, ...]] = {}
        self.written = {disk: bytearray(region_count(size)) for disk, size in sizes.items()}

    def mark(self, writes: WriteSet) -> None:
        for disk, start, end in writes.spans():
            first, last = start // REGION_BYTES, (end - 1) // REGION_BYTES
            if first == last:
                self.written[disk][first] = 1
            else:
                self.written[disk][first : last + 1] = b"\1" * (last + 1 - first)


class Inheritance:
    """The inherited bitmaps of one guest's open volumes."""

    def __init__(self) -> None:
        self._sizes: Mapping[str, int] = {}
        self._committed: _Tracked | None = None
        self._pending: _Tracked | None = None  # from a marker until the commit of its bitmaps

    def begin(self, sizes: Mapping[str, int]) -> None:
        """Start a session for disks of these sizes, in bytes."""
        self._sizes, self._pending = sizes, None

    def clear(self) -> None:
        """Drop all bitmaps, because the volumes are closed."""
        self._committed = self._pending = None

    def will_write(self, writes: WriteSet) -> None:
        """Mark the regions of received writes as dirty."""
        if self._committed:
            self._committed.mark(writes)
        if self._pending:
            self._pending.mark(writes)

    def admit(self, payloads: Sequence[bytes]) -> None:
        """Accept the verified BITMAPS payloads of a part, after its writes."""
        if peer_bitmaps.MARKER in payloads:
            self._pending = _Tracked(self._sizes)
        elif payloads and self._pending:
            received = [*map(peer_bitmaps.unpack, payloads)]
            for number, disk in enumerate(self._sizes):
                self._pending.bitmaps[disk] = peer_bitmaps.newest(each for of, each in received if of == number)

    def commit(self) -> None:
        """Replace the bitmaps by the admitted ones, if there are any."""
        if self._pending and self._pending.bitmaps:
            self._committed, self._pending = self._pending, None

    def replace(self, bitmaps: Mapping[str, Sequence[PeerBitmap]]) -> None:
        """Replace the bitmaps, by disk, because the volumes are an exact copy of those that they describe."""
        self._committed, self._pending = _Tracked(self._sizes), None
        self._committed.bitmaps = {disk: peer_bitmaps.newest(bitmaps.get(disk, ())) for disk in self._sizes}

    def bitmaps(self, disk: str) -> tuple[PeerBitmap, ...]:
        """Return the bitmaps that hold for a volume once it has all committed writes."""
        if tracked := self._committed:
            with suppress(ValueError):  # one that cannot be decompressed must not invalidate a change log
                written = bytes(tracked.written[disk])
                return tuple(each.including(written) for each in tracked.bitmaps[disk])
        return ()
