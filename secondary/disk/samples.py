"""Recognizes the volumes that belong to a journal by *samples*: checksums of short extents.

While the secondary is stopped, a broken disk may be replaced by an empty one with the same name, or a file may be
restored from a backup. The journal would still describe it as consistent. So the superblock samples extents:

    the most recently written ones      no backup contains them
    older ones, of all ages             a busy guest soon rewrites the recent ones, also on a restored volume
    the last that a replay would not    a volume that was rolled back while its host was down is otherwise repaired only
    repeat                              in part (AppliedRanges)
    zeros only if they are that recent  an empty volume has those too. If the head of a disk is all zeros, the head of
                                        its volume must be
    none that are being written         a power failure may leave them old or new, and recovery rewrites them

A sample covers an entire write, up to SAMPLE_MAX, because a guest often rewrites a page to change a few of its bytes.

The superblocks of a resync do not list its writes. There, a disk without other samples gets a sample of zeros, and a
disk without any sample is not checked.

Content is better evidence than an identity such as a serial number: a volume may be overwritten in place, or be moved
to another device and still be the right one. A primary must have the same samples before it may overwrite the volumes
(ha/containment.py).
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain, groupby, islice
from typing import TYPE_CHECKING, Final
from zlib import crc32

from checkpointd.devices.block.tracking.write_evidence import SAMPLE_MAX, ExtentSample
from checkpointd.devices.block.write_set import Extent, WriteSet, apply_extents
from checkpointd.secondary.receive.disk_records import SECTOR
from checkpointd.util.parallel import DEPTH_MAX

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File

SAMPLES_MAX: Final = 96  # of all disks together; they fit the superblock, which has 4 KiB
BEFORE_IMAGES_MAX: Final = 32  # likewise
SAMPLES_PER_DISK: Final = 24  # at most; each is read at every check of the volumes
SAMPLES_PER_BATCH: Final = 2  # of a disk, that may displace others; few, so that the next batch seldom overwrites all
VERSIONS_MAX: Final = 4  # before-images of one extent from one sync; a hot block must not displace all others
HEAD_BYTES: Final = 1 << 20  # partition tables and file systems have data there, and reading it takes 10 ms
AGE_BITS: Final = 18  # the oldest sample is replaced once in 2^18 new ones: after two hours if the guest is busy
APPLIED_MAX: Final = 8  # syncs whose ranges are kept, at 16 bytes each; also the most samples that are read for one
_ZEROS: Final = bytes(SECTOR)
_SAMPLE: Final = struct.Struct("<QI")  # the offset plus the number of sectors, and the CRC-32; zeros: no sample
PACKED: Final = SAMPLES_MAX * _SAMPLE.size  # bytes that the samples of a guest take at most


class AppliedRanges:
    """The byte ranges that the last syncs have written to each disk. New samples are read from these ranges if a sync
    overwrites all recent samples, as happens when a guest rewrites the same blocks in every epoch.
    """

    def __init__(self) -> None:
        self._syncs: dict[str, deque[array[int]]] = {}  # newest last; each has ascending starts and ends, in bytes

    def add(self, writes: WriteSet) -> None:
        for disk, bounds in writes.bounds().items():
            self._syncs.setdefault(disk, deque(maxlen=APPLIED_MAX)).append(bounds)

    def outside(self, writes: WriteSet) -> dict[str, list[tuple[int, int]]]:
        """Return, by disk, up to APPLIED_MAX recently written ranges that `writes` do not touch, newest first. As a
        side effect, drop the ranges of the latest flushes to the volumes, if `writes` overwrite them entirely.
        """
        later, found = writes.bounds(), {}
        for disk, syncs in self._syncs.items():
            covered = later.get(disk, array("Q"))
            while syncs and next(_gaps(syncs[-1], covered), None) is None:
                syncs.pop()
            found[disk] = [*islice(chain.from_iterable(_gaps(each, covered) for each in reversed(syncs)), APPLIED_MAX)]
        return found


def _gaps(bounds: Sequence[int], covered: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield, for each range in `bounds`, its first piece outside the `covered` ranges, cut to SAMPLE_MAX bytes. Both
    lists have alternating starts and ends. The highest range comes first, and one that is fully covered is skipped.
    """
    for index in reversed(range(0, len(bounds), 2)):
        start, end = bounds[index : index + 2]
        while (after := bisect_right(covered, start)) % 2 and start < end:
            start = covered[after]
        if start < end:
            yield start, min(end, *covered[after : after + 1], start + SAMPLE_MAX)


class VolumeSamples:
    """The samples of all disks of a guest, newest first. Immutable. If a disk has no sample, its *head*, the first
    HEAD_BYTES, is expected to contain only zeros.
    """

    def __init__(self, disks: Mapping[str, Sequence[ExtentSample]]) -> None:
        """Wrap the samples in `disks`, which must have an entry for every disk of the guest, even an empty one."""
        self._disks = disks

    def outside(self, writes: WriteSet, volumes: Mapping[str, File]) -> VolumeSamples:
        """Return the samples that `writes` do not overlap, and that therefore stay valid while those are applied. If a
        disk loses all of its non-zero samples, new ones are read from the first HEAD_BYTES of its volume.
        """
        found = {}
        for disk, samples in self._disks.items():
            left = _untouched(disk, samples, writes)
            is_complete = _not_blank(left) or not _not_blank(samples)
            found[disk] = left if is_complete else _read(volumes[disk], disk, writes)
        return VolumeSamples(found)

    def including(self, ranges: Mapping[str, Sequence[tuple[int, int]]], volumes: Mapping[str, File]) -> VolumeSamples:
        """Return these samples, with samples of the recently written `ranges` of each disk added as the newest. The
        ranges come from AppliedRanges.outside(), and are sampled in order until one is not all zeros.
        """
        found, limit = dict(self._disks), _samples_per_disk(len(self._disks))
        for disk, recent in ranges.items():
            kept, newest = _not_blank(found[disk]), []
            for start, end in recent[: limit // 2]:
                known = next((each for each in kept if start <= each.offset < end), None)
                if sample := known or _read_range(volumes[disk], start, end):
                    newest.append(sample)
                    if not _is_blank(sample):
                        break
            found[disk] = _with_newest([each for each in kept if each not in newest], newest, limit)
        return VolumeSamples(found)

    def during(self, writes: WriteSet, volumes: Mapping[str, File]) -> VolumeSamples:
        """Return samples that stay valid while a resync applies `writes`: those that `writes` do not overlap, or for a
        disk without any, new ones from its volume.
        """
        found = {}
        for disk, samples in self._disks.items():
            left = _untouched(disk, samples, writes)
            if writes.touches(disk, 0, volumes[disk].size):  # a sector of zeros may no longer be the best evidence
                left = _not_blank(left)
            found[disk] = left or _unchanged(volumes[disk], disk, writes)
        return VolumeSamples(found)

    def after(self, writes: WriteSet) -> VolumeSamples:
        """Return the samples that are valid after `writes`: the untouched ones, and new ones from the written data."""
        found, limit = {}, _samples_per_disk(len(self._disks))
        for disk, samples in self._disks.items():
            kept = _untouched(disk, samples, writes)
            count = max(SAMPLES_PER_BATCH, limit - len(kept))
            found[disk] = _with_newest(kept, [*islice(_written(_candidates(writes, disk)), count)], limit)
        return VolumeSamples(found)

    def replaced_by(self, writes: WriteSet, batches: Sequence[WriteSet], volumes: Mapping[str, File]) -> VolumeSamples:
        """Return this set of before-images, extended by samples of some of the old data that `writes` overwrite.
        `batches` are the write sets that were merged into `writes`, oldest first.
        """
        found, limit = dict(self._disks), _samples_per_disk(len(self._disks), BEFORE_IMAGES_MAX)
        for disk in found.keys() & volumes.keys() if limit >= SAMPLES_PER_BATCH else ():
            chosen = [*islice(_written(_candidates(writes, disk)), SAMPLES_PER_BATCH)]
            written = read_extents(volumes[disk], chosen, depth=1)  # a thread for each flush would cost more
            newest = [old for new, stored in written for old in _before_images(stored, disk, new, batches)][:limit]
            found[disk] = _with_newest([each for each in found[disk] if each not in newest], newest, limit)
        return VolumeSamples(found)

    def completed(self, volumes: Mapping[str, File]) -> VolumeSamples:
        """Return the non-zero samples. A disk that has none gets new ones from its volume's first HEAD_BYTES."""
        return VolumeSamples(
            {disk: _not_blank(kept) or _read(volumes[disk], disk, WriteSet()) for disk, kept in self._disks.items()}
        )

    def find_mismatch(self, volumes: Mapping[str, File], writes: WriteSet | None, depth: int = DEPTH_MAX) -> str:
        """Return the name of the first volume that does not match its samples, or "" if all match.

        A disk without samples must have only zeros in its first HEAD_BYTES, except under `writes`, which may or may not
        have been applied. If `writes` is None, as during a resync, that check is skipped. Up to `depth` samples are
        read at a time.
        """
        for disk, samples in self._disks.items():
            volume = volumes.get(disk)
            if volume is None:
                continue
            if not _matches(volume, samples, depth):
                return volume.name
            if not _not_blank(samples) and writes is not None and _read(volume, disk, writes):
                return volume.name
        return ""

    def within(self, sizes: Mapping[str, int]) -> VolumeSamples:
        """Return the samples that lie inside disks of these sizes (bytes)."""
        return VolumeSamples(
            {disk: [s for s in samples if s.offset + s.length <= sizes[disk]] for disk, samples in self._disks.items()}
        )

    def of(self, disk: str) -> tuple[ExtentSample, ...]:
        """Return the samples of a disk, newest first."""
        return tuple(self._disks.get(disk, ()))

    def pack(self, total: int = SAMPLES_MAX) -> bytes:
        """Encode the samples for the superblock, in space for `total` samples that the disks share equally, by name."""
        share = _samples_per_disk(len(self._disks), total) * _SAMPLE.size
        return b"".join(b"".join(map(_pack, samples)).ljust(share, b"\0") for _, samples in sorted(self._disks.items()))

    @classmethod
    def unpack(cls, packed: bytes, disks: Iterable[str]) -> VolumeSamples:
        """Decode the samples that pack() has encoded. `disks` names all disks of the guest."""
        found, names = {}, sorted(disks)
        share = len(packed) // max(len(names), 1)
        for place, disk in enumerate(names):
            entries = _SAMPLE.iter_unpack(packed[place * share : (place + 1) * share])
            found[disk] = [ExtentSample(at - at % SECTOR, at % SECTOR * SECTOR, crc) for at, crc in entries if at]
        return cls(found)


def _pack(sample: ExtentSample) -> bytes:
    return _SAMPLE.pack(sample.offset + sample.length // SECTOR, sample.crc)


def _samples_per_disk(disks: int, total: int = SAMPLES_MAX) -> int:
    return min(SAMPLES_PER_DISK, total // max(disks, 1))


def _with_newest(kept: list[ExtentSample], newest: Sequence[ExtentSample], limit: int) -> list[ExtentSample]:
    for count, new in enumerate(reversed(newest), 1):
        kept.insert(0, new)
        if len(kept) > limit:
            del kept[max(_evicted(new, limit), count)]
    return kept


def _evicted(new: ExtentSample, limit: int) -> int:
    """Choose which sample to drop from a list of `limit` + 1, newest first, to make room for `new`, and return its
    index. Older samples are exponentially less likely to be chosen, so samples of all ages remain. The choice is a hash
    of `new`, so that a replay of the journal gives the same samples.
    """
    bits = int.from_bytes(hashlib.blake2s(_pack(new)).digest()) % (1 << AGE_BITS)
    return limit - bits.bit_length() * (limit - SAMPLES_PER_BATCH) // AGE_BITS


def _untouched(disk: str, samples: Iterable[ExtentSample], writes: WriteSet) -> list[ExtentSample]:
    """Return the samples of `disk` that `writes` do not overlap. Each sync calls this twice with all samples, so it
    reads the writes' bounds once, instead of calling touches() for each sample.
    """
    bounds = writes.bounds().get(disk, ())
    return [
        sample
        for sample in samples
        if (after := bisect_right(bounds, sample.offset)) % 2 == 0
        and (after == len(bounds) or bounds[after] >= sample.offset + sample.length)
    ]


def _not_blank(samples: Iterable[ExtentSample]) -> list[ExtentSample]:
    return [sample for sample in samples if not _is_blank(sample)]


def _is_blank(sample: ExtentSample) -> bool:
    return sample.crc == _crc_of_zeros(sample.length)


@cache
def _crc_of_zeros(length: int) -> int:
    return crc32(bytes(length))


def _candidates(writes: WriteSet, disk: str) -> Iterator[Extent]:
    """Yield each written extent of a disk once, in the order of preference for new samples: the last one, one chosen by
    a checksum of the data, and then the rest backwards. The second varies because a guest may rewrite the last extents
    in every batch, and no sample would then get newer.
    """
    extents = writes.backwards(disk)
    if last := next(extents, None):
        yield last
        chosen = writes.nth(disk, crc32((last.data or b"")[:SECTOR], writes.size))
        yield from (extent for extent in [chosen] if extent.start != last.start)
        yield from (extent for extent in extents if extent.start != chosen.start)


def _written(extents: Iterable[Extent]) -> Iterator[ExtentSample]:
    """Yield a sample (a checksum of a short range) of the data of each of `extents` that is not all zeros."""
    for start, _, data in extents:
        if data and (first := next(_samples_in(data, start), None)):
            content = data[first.offset - start : first.offset - start + SAMPLE_MAX]
            yield ExtentSample(first.offset, len(content), crc32(content))


def _before_images(stored: bytes, disk: str, new: ExtentSample, batches: Sequence[WriteSet]) -> list[ExtentSample]:
    """Return samples of up to VERSIONS_MAX earlier contents of the extent that `new` covers, newest first. These are
    its `stored` content on the volume, and its content after each of the `batches`, except for the final content.
    """
    content, crcs = bytearray(stored), []
    for batch in batches:
        content = apply_extents(content, new.offset, batch.within(disk, new.offset, new.offset + new.length))
        crcs.append(crc32(content))
    # The volume has the last content if these batches are being replayed.
    earlier = [crc for crc, _ in groupby([crc32(stored), *crcs])][int(content == stored) : -1]
    return [new._replace(crc=crc) for crc in dict.fromkeys(reversed(earlier))][:VERSIONS_MAX]


def _samples_in(content: bytes, start: int) -> Iterator[ExtentSample]:
    """Yield a sample of each sector that is not all zeros. `start`: the offset of `content` on the disk."""
    for at in range(0, len(content), SECTOR):
        sector = content[at : at + SECTOR]
        if sector != _ZEROS:
            yield ExtentSample(start + at, SECTOR, crc32(sector))


def _read(volume: File, disk: str, writes: WriteSet) -> list[ExtentSample]:
    """Return samples of the first and last non-zero sectors outside `writes` in a volume's first HEAD_BYTES."""
    found = _untouched(disk, _samples_in(_head(volume), 0), writes)
    return found[:1] + found[1:][-1:]


def _read_range(volume: File, start: int, end: int) -> ExtentSample | None:
    """Read a range of whole sectors, and return its sample. Return None if it is unreadable, which a later read or
    write reports.
    """
    with suppress(OSError):
        if content := volume.read(start, end - start):
            return ExtentSample(start, len(content), crc32(content))
    return None


def _unchanged(volume: File, disk: str, writes: WriteSet) -> list[ExtentSample]:
    """Return up to two samples of sectors in a volume's first HEAD_BYTES whose content `writes` do not change. A sector
    of zeros is used only if there is no other.
    """
    old = _head(volume)
    new = writes.overlaid(disk, old)
    same = [
        ExtentSample(at, SECTOR, crc32(sector))
        for at in range(0, len(old), SECTOR)
        if (sector := old[at : at + SECTOR]) == new[at : at + SECTOR]
    ]
    found = _not_blank(same) or same[:1]
    return found[:1] + found[1:][-1:]


def _head(volume: File) -> bytes:
    with suppress(OSError):  # a later read or write reports the error. At worst the disk is compared again
        return volume.read(0, min(HEAD_BYTES, volume.size) // volume.sector * volume.sector)
    return b""


def _matches(volume: File, samples: Sequence[ExtentSample], depth: int) -> bool:
    """Return whether a volume matches all samples. A read error counts as a match, because a failing disk may be the
    only remaining copy of the guest.
    """
    return all(crc32(content) == sample.crc for sample, content in read_extents(volume, samples, depth))


def read_extents(
    volume: File, samples: Sequence[ExtentSample], depth: int = DEPTH_MAX
) -> list[tuple[ExtentSample, bytes]]:
    """Read the extents of `samples`, `depth` at a time, and return each sample with the present content of its extent.
    Unreadable ones are omitted. The extents need not be aligned to the volume's sectors.
    """
    sector = volume.sector
    aligned = [(at - at % sector, -(-(at % sector + length) // sector) * sector) for at, length, _ in samples]
    return [
        (sample, content[sample.offset % sector :][: sample.length])
        for sample, content in zip(samples, volume.read_scattered(aligned, depth), strict=True)
        if content is not None
    ]
