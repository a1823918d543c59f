"""The dirty bitmaps that a volume keeps for hosts other than its standby, as DRBD 9 has one for each peer. Pure.

Each is a baseline (baseline.py), which is valid for any host that has one of its sync points. The peer's name only
decides when the bitmap is dropped. So a wrong name can lengthen a resync, but cannot corrupt a volume.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from checkpointd.devices.block.tracking.baseline import (
    Baseline,
    SyncPoints,
    compress,
    decompress,
    overlap,
    resized,
    union,
)
from checkpointd.util import codec

PEERS_MAX: Final = 8  # bitmaps of one volume; a peer has one, and a second one during a sync
SESSIONS_MAX: Final = 8  # ranges of sync points of one bitmap; a session that stays up for one era replaces them all
FORMER_OWNER: Final = "0" * 16  # the peer name of a former owner, until its next session shows the real one
PACKED_MAX: Final = 1 << 20  # bytes; fits a bulk frame, and holds any bitmap of a disk of 7 TiB
MARKER: Final = b"\0"  # the BITMAPS payload that makes the secondary start tracking its writes

_HEAD: Final = struct.Struct("<HH8s16s")  # disk, number of ranges, peer, since
_POINTS: Final = struct.Struct("<16sQQ")


@codec.serializable
@dataclass(frozen=True, slots=True)
class PeerBitmap:
    """A volume's baseline for a resync with one peer: the sync points of that peer, and the regions written since."""

    peer: str  # peer_of() its sessions, or FORMER_OWNER
    points: tuple[SyncPoints, ...]
    compressed: bytes  # the dirty regions. It stays compressed, because a change log is rewritten in every era
    since: str = ""  # see ChangeRecord.since; "": the bitmap is no evidence for containment
    era: int = 1  # in a change log: the first era of its map that also counts as dirty

    def baseline(self, written: bytes | None = None) -> Baseline:
        """Return this bitmap as a Baseline, in which the regions of `written` are dirty too. Raises ValueError."""
        dirty = decompress(self.compressed)
        return Baseline(self.points, dirty if written is None else union(resized(dirty, len(written)), written))

    def including(self, written: bytes) -> PeerBitmap:
        """Return a copy in which the regions of `written` are dirty too. Raises ValueError."""
        return replace(self, compressed=compress(self.baseline(written).dirty))

    def extended_to(self, point: SyncPoints) -> PeerBitmap:
        """Return a copy of this bitmap whose range of sync points in the session of `point` extends up to `point`.

        The caller ensures that the bitmap marks every write since its present sync point, and that the volume has every
        write before `point`.
        """
        points = (
            each._replace(last=max(each.last, point.last)) if each.session == point.session else each
            for each in self.points
        )
        return replace(self, points=tuple(points))


def peer_of(session: str) -> str:
    """Return the name under which bitmaps for a session's secondary or learner are kept: a prefix of the session ID."""
    return session[: len(FORMER_OWNER)]


def confirmed(bitmaps: Sequence[PeerBitmap], peer: str, theirs: Baseline | None) -> tuple[PeerBitmap, ...]:
    """Return `bitmaps` without those that `peer` no longer needs, now that it has stored the baseline `theirs`.

    `bitmaps` are newest first. That peer needs only the newest one that shares a sync point with `theirs`.
    """
    shared = (each for each in bitmaps if theirs and overlap(each.points, theirs.points))
    used = next((each for each in shared if each.peer in (peer, FORMER_OWNER)), None)
    others = tuple(each for each in bitmaps if each.peer != peer and each is not used)
    return (replace(used, peer=peer), *others) if used else others


def newest(bitmaps: Iterable[PeerBitmap]) -> tuple[PeerBitmap, ...]:
    """Return the bitmaps to keep: the first PEERS_MAX of `bitmaps`, given newest first, that have a sync point."""
    return tuple(each for each in bitmaps if each.points)[:PEERS_MAX]


def pack(disk: int, bitmap: PeerBitmap) -> bytes | None:
    """Encode a disk's bitmap as the payload of a BITMAPS frame; None: it would exceed PACKED_MAX.

    The writes in the era map must already be merged into the bitmap.
    """
    head = _HEAD.pack(disk, len(bitmap.points), bytes.fromhex(bitmap.peer), bytes.fromhex(bitmap.since))
    points = (_POINTS.pack(bytes.fromhex(session), first, last) for session, first, last in bitmap.points)
    payload = b"".join((head, *points, bitmap.compressed))
    return payload if len(payload) <= PACKED_MAX else None


def pack_point(disk: int, point: SyncPoints) -> bytes:
    """Encode a BITMAPS payload without a bitmap, which adds the sync points up to `point` to the standby's inherited
    bitmaps of `disk`.
    """
    return _HEAD.pack(disk, 1, b"", b"") + _POINTS.pack(bytes.fromhex(point.session), point.first, point.last)


def unpack(payload: bytes) -> tuple[int, PeerBitmap]:
    """Decode a BITMAPS payload into the disk's index and its bitmap, which stays compressed. Raises ValueError."""
    if len(payload) < _HEAD.size:
        raise ValueError("is too short")
    disk, count, peer, since = _HEAD.unpack_from(payload)
    end = _HEAD.size + count * _POINTS.size
    if not 1 <= count <= SESSIONS_MAX or len(payload) < end:
        raise ValueError(f"cannot have {count} ranges of sync points")
    ranges = _POINTS.iter_unpack(payload[_HEAD.size : end])
    points = tuple(SyncPoints(session.hex(), first, last) for session, first, last in ranges)
    if not all(each.first <= each.last < 1 << 63 for each in points):
        raise ValueError("has an invalid range of sync points")
    return disk, PeerBitmap(peer.hex(), points, payload[end:], since.hex() if any(since) else "")
