"""Determines in which regions two volumes can differ, from their baselines. Pure.

A *sync point* is the content of a guest's disk at one epoch of one session. The secondary gives each session a random
identifier, because terms and epoch numbers repeat after a state directory is lost or a guest is cloned. A *baseline*
states that a volume equals certain sync points outside a set of dirty regions. If the baselines of two volumes share a
sync point, the volumes are equal outside the union of both sets.

A set of regions is a *bitmap*: `bytes` with one byte for each region, 1 if it is dirty and 0 otherwise.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from functools import cache
from typing import Final, NamedTuple

from checkpointd.devices.block.geometry import REGION_BYTES as REGION_BYTES
from checkpointd.devices.block.regions import pack_bits, unpack_bits

REGIONS_MAX: Final = 1 << 24  # of one bitmap, which bounds what a peer can make this host allocate: a disk of 16 TiB


class SyncPoints(NamedTuple):
    """A range of epochs of one session."""

    session: str  # 32 hexadecimal digits
    first: int
    last: int  # inclusive


class Baseline(NamedTuple):
    """The statement that a volume equals each sync point in `points`, except in the regions of the bitmap `dirty`."""

    points: tuple[SyncPoints, ...]
    dirty: bytes  # bitmap; regions beyond its end are dirty


def overlap(ours: tuple[SyncPoints, ...], theirs: tuple[SyncPoints, ...]) -> bool:
    """Return whether two sets of sync points have at least one sync point in common."""
    return any(a.session == b.session and a.first <= b.last and b.first <= a.last for a in ours for b in theirs)


def difference(ours: Baseline | None, theirs: Baseline | None, regions: int) -> bytes | None:
    """Return the bitmap of the regions in which two volumes of `regions` regions can differ. None: the baselines share
    no sync point, so the volumes can differ anywhere.
    """
    if ours is None or theirs is None:
        return None
    shared = overlap(ours.points, theirs.points)
    return union(resized(ours.dirty, regions), resized(theirs.dirty, regions)) if shared else None


def region_count(size: int) -> int:
    """Return how many regions a disk of `size` bytes has. The last one may be short."""
    return -(-size // REGION_BYTES)


def resized(bitmap: bytes, regions: int) -> bytes:
    """Return a bitmap cut or extended to `regions`. Added regions are dirty."""
    return bitmap[:regions].ljust(regions, b"\1")


def union(a: bytes, b: bytes) -> bytes:
    """Return the union of two bitmaps of the same length."""
    return (int.from_bytes(a, "little") | int.from_bytes(b, "little")).to_bytes(len(a), "little")


def mark(bitmap: bytearray, start: int, end: int) -> bool:
    """Make the regions of a range of bytes dirty, and return whether any was clean. The bitmap does not grow."""
    first, stop = start // REGION_BYTES, -(-end // REGION_BYTES)
    if (last := bitmap.rfind(0, first, stop)) < 0:
        return False
    bitmap[first : last + 1] = b"\1" * (last + 1 - first)
    return True


def compress(bitmap: bytes) -> bytes:
    """Compress a bitmap of regions, to store or send it. decompress() restores it with its exact length."""
    return _deflate(pack_bits(bitmap + b"\1"))  # one more bit marks the end


def compress_within(bitmaps: Iterable[bytes], limit: int) -> list[bytes]:
    """Compress bitmaps to at most `limit` bytes in all, and make them coarser if that is necessary.

    In a coarser bitmap, an aligned group of 2, 4 or 8 regions is dirty if any of its regions is. If groups of 8 still
    exceed the limit, that result is returned.
    """
    exact = [pack_bits(bitmap + b"\1") for bitmap in bitmaps]
    for group in (1, 2, 4, 8):
        # The last byte stays exact, because it marks the end.
        compressed = [_deflate(bits[:-1].translate(_coarsening(group)) + bits[-1:]) for bits in exact]
        if sum(map(len, compressed)) <= limit:
            break
    return compressed


@cache
def _coarsening(group: int) -> bytes:
    """Return a bytes.translate() table that sets all bits of each aligned `group` of bits in which any bit is set."""
    masks = [((1 << group) - 1) << shift for shift in range(0, 8, group)]
    return bytes(sum(mask for mask in masks if byte & mask) for byte in range(256))


def _deflate(bits: bytes) -> bytes:
    # zlib's default search for matches is slow on scattered bits, and gains nothing.
    stream = zlib.compressobj(strategy=zlib.Z_RLE)
    return stream.compress(bits) + stream.flush()


def decompress(data: bytes) -> bytes:
    """Reverse compress(). Raises ValueError."""
    stream = zlib.decompressobj()
    try:
        bitmap = unpack_bits(stream.decompress(data, REGIONS_MAX // 8 + 1))
    except zlib.error as error:
        raise ValueError(str(error)) from error
    end = bitmap.rfind(1)
    if not stream.eof or stream.unused_data or not 0 <= end <= REGIONS_MAX:
        raise ValueError("not a bitmap")
    return bitmap[:end]
