"""Recognizes the volumes that belong to a journal by *samples*: checksums of individual sectors.

While the secondary is stopped, a broken disk may be replaced by an empty one with the same name, or a file may be
restored from a backup. The journal would still describe it as consistent. So superblocks and batches sample sectors:

    the most recently written ones      no backup contains them
    none that are all zeros             an empty volume has those too. If the head of a disk is all zeros, the head of
                                        its volume must be
    none that the last batch writes     a power failure may leave them old or new, and recovery rewrites them

The superblocks of a resync do not list its writes. There, a disk without other samples gets a sample of zeros, and a
disk without any sample is not checked.

Content is better evidence than an identity such as a serial number: a volume may be overwritten in place, or be moved
to another device and still be the right one.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from checkpointd.block.write_set import WriteSet
from checkpointd.secondary.disk.records import SECTOR

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from checkpointd.block.write_set import Extent
    from checkpointd.secondary.disk.files import File

SAMPLES_PER_DISK: Final = 6  # those of 16 disks fit the superblock, which has 4 KiB
SAMPLES_PER_BATCH: Final = 2  # new ones per disk; few, so that the next batch seldom overwrites all
HEAD_BYTES: Final = 1 << 20  # partition tables and file systems have data there, and reading it takes 10 ms
SENTINELS: Final = 12  # of a disk; with a check every 2 s the oldest is up to an hour old
_ZEROS: Final = bytes(SECTOR)
_BLANK: Final = crc32(_ZEROS)
_SAMPLE: Final = struct.Struct("<QI")
PACKED: Final = SAMPLES_PER_DISK * _SAMPLE.size  # bytes that the samples of one disk take


class SectorSample(NamedTuple):
    """The content of one sector of a disk, as a checksum."""

    offset: int  # bytes
    check: int  # CRC-32 of the content, which is all zeros only in a resync; (0, 0) means no sample


class VolumeFingerprint:
    """The samples of all disks of a guest, newest first. A disk without any has only zeros in its head. Immutable."""

    def __init__(self, disks: Mapping[str, Sequence[SectorSample]]) -> None:
        """`disks` has all disks of the guest."""
        self._disks = disks

    def outside(self, writes: WriteSet, volumes: Mapping[str, File]) -> VolumeFingerprint:
        """Return samples that remain valid while `writes` are applied. If the writes hit all samples of a disk, new
        ones are read from its head.
        """
        found = {}
        for disk, samples in self._disks.items():
            left = _untouched(disk, samples, writes)
            found[disk] = left if left or not samples else _read(volumes[disk], disk, writes)
        return VolumeFingerprint(found)

    def during(self, writes: WriteSet, volumes: Mapping[str, File]) -> VolumeFingerprint:
        """Return samples for the superblock of a resync. They remain valid while `writes` are applied."""
        found = {}
        for disk, samples in self._disks.items():
            left = _untouched(disk, samples, writes)
            if writes.touches(disk, 0, volumes[disk].size):  # a sector of zeros may no longer be the best evidence
                left = _not_blank(left)
            found[disk] = left or _unchanged(volumes[disk], disk, writes)
        return VolumeFingerprint(found)

    def after(self, writes: WriteSet) -> VolumeFingerprint:
        """Return the samples once these writes are on the volumes."""
        return VolumeFingerprint(
            {
                disk: [*_written(writes.backwards(disk)), *_untouched(disk, samples, writes)][:SAMPLES_PER_DISK]
                for disk, samples in self._disks.items()
            }
        )

    def completed(self, volumes: Mapping[str, File]) -> VolumeFingerprint:
        """Return these samples, plus samples from the head of each disk that has none."""
        return VolumeFingerprint(
            {disk: _not_blank(kept) or _read(volumes[disk], disk, WriteSet()) for disk, kept in self._disks.items()}
        )

    def find_mismatch(self, volumes: Mapping[str, File], writes: WriteSet | None) -> str:
        """Return the name of a volume whose content differs; "": none does. `writes`: the argument of outside(), which
        may or may not have been applied; None for the samples of a resync.
        """
        for disk, samples in self._disks.items():
            volume = volumes.get(disk)
            if volume is None:
                continue
            if samples and not all(_matches(volume, sample) for sample in samples):
                return volume.name
            if not samples and writes is not None and _read(volume, disk, writes):
                return volume.name
        return ""

    def within(self, sizes: Mapping[str, int]) -> VolumeFingerprint:
        """Return the samples that lie inside disks of these sizes (bytes)."""
        return VolumeFingerprint(
            {disk: [s for s in samples if s.offset < sizes[disk]] for disk, samples in self._disks.items()}
        )

    def newest(self) -> list[tuple[str, SectorSample]]:
        """Return the most recently written sample of each disk that has one."""
        return [(disk, samples[0]) for disk, samples in self._disks.items() if samples]

    def offsets(self, disk: str) -> list[int]:
        """Return where a disk's samples are, in bytes, newest first."""
        return [sample.offset for sample in self._disks[disk]]

    def pack(self) -> bytes:
        """Return PACKED bytes for each disk, in the order of their names."""
        return b"".join(
            b"".join(_SAMPLE.pack(*sample) for sample in samples).ljust(PACKED, b"\0")
            for _, samples in sorted(self._disks.items())
        )

    @classmethod
    def unpack(cls, packed: bytes, disks: Iterable[str]) -> VolumeFingerprint:
        """The inverse of pack(). `disks` names all disks of the guest."""
        found = {}
        for place, disk in enumerate(sorted(disks)):
            entries = _SAMPLE.iter_unpack(packed[place * PACKED : (place + 1) * PACKED])
            found[disk] = [SectorSample(*entry) for entry in entries if any(entry)]
        return cls(found)


class Sentinels:
    """Older samples, kept in memory, that reveal an overwrite of a volume while the guest is busy.

    The journal's samples are replaced within a few batches, so they also match a volume that was restored from a backup
    a second ago. Slot k is refilled at every 2^(k+1)th check, which keeps samples of all ages from seconds to hours.
    """

    def __init__(self) -> None:
        self._slots: dict[tuple[str, int], SectorSample] = {}
        self._checks = 0

    def drop(self, writes: WriteSet) -> None:
        """Remove the samples that these writes overwrite."""
        self._slots = {key: sample for key, sample in self._slots.items() if _untouched(key[0], [sample], writes)}

    def check(self, volumes: Mapping[str, File], current: VolumeFingerprint) -> str:
        """Return the name of a volume that differs from a sentinel; "": none does. Then refill from `current`."""
        for disk, sample in {(disk, sample) for (disk, _), sample in self._slots.items()}:
            if not _matches(volumes[disk], sample):
                return volumes[disk].name
        self._checks += 1
        slot = min((self._checks & -self._checks).bit_length(), SENTINELS) - 1
        self._slots.update({(disk, slot): sample for disk, sample in current.newest()})
        return ""


def _untouched(disk: str, samples: Iterable[SectorSample], writes: WriteSet) -> list[SectorSample]:
    return [sample for sample in samples if not writes.touches(disk, sample.offset, sample.offset + SECTOR)]


def _not_blank(samples: Iterable[SectorSample]) -> list[SectorSample]:
    return [sample for sample in samples if sample.check != _BLANK]


def _written(extents: Iterable[Extent]) -> Iterator[SectorSample]:
    """Yield samples of the written data, each from a different extent."""
    found = (next(_samples_in(extent.data, extent.start), None) for extent in extents if extent.data)
    return islice(filter(None, found), SAMPLES_PER_BATCH)


def _samples_in(content: bytes, start: int) -> Iterator[SectorSample]:
    """Yield a sample of each sector that is not all zeros. `start`: the offset of `content` on the disk."""
    for at in range(0, len(content), SECTOR):
        sector = content[at : at + SECTOR]
        if sector != _ZEROS:
            yield SectorSample(start + at, crc32(sector))


def _read(volume: File, disk: str, writes: WriteSet) -> list[SectorSample]:
    """Return the first and the last sample in the head of a volume that `writes` do not touch."""
    found = _untouched(disk, _samples_in(_head(volume), 0), writes)
    return found[:1] + found[1:][-1:]


def _unchanged(volume: File, disk: str, writes: WriteSet) -> list[SectorSample]:
    """Return samples in the head of a volume that `writes` do not change, or a sample of zeros if there is no other."""
    old = _head(volume)
    new = writes.overlaid(disk, old)
    same = [
        SectorSample(at, crc32(sector))
        for at in range(0, len(old), SECTOR)
        if (sector := old[at : at + SECTOR]) == new[at : at + SECTOR]
    ]
    found = _not_blank(same) or same[:1]
    return found[:1] + found[1:][-1:]


def _head(volume: File) -> bytes:
    with suppress(OSError):  # a later read or write reports the error. At worst the disk is compared again
        return volume.read(0, min(HEAD_BYTES, volume.size) // volume.sector * volume.sector)
    return b""


def _matches(volume: File, sample: SectorSample) -> bool:
    """Return whether a volume matches a sample. A read error counts as a match, because a failing disk may be the only
    remaining copy of the guest.
    """
    at = sample.offset // volume.sector * volume.sector
    try:
        content = volume.read(at, volume.sector)
    except OSError:
        return True
    return crc32(content[sample.offset - at :][:SECTOR]) == sample.check
