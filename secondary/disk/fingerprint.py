"""Recognizes the volumes that a journal belongs to, by samples: sectors whose content the journal knows.

While no secondary runs, an empty disk may take the place of a broken one under the same name, or a file may come back
from a backup. Its journal would still call it a whole epoch. So marks and batches say what some sectors contain:

    the last ones that were written     because no backup has them
    none that are all zeros             because an empty volume has those, too. Only if a disk has nothing else at its
                                        beginning, its volume has to have nothing there either
    none that the last batch writes to  because a power cut may leave them old or new, and the next process writes them

The marks of a copy do not list its writes. So there a disk without other samples gets one of a sector of zeros, and a
disk without any sample is not checked.

Contents tell more than an identity, such as a serial number: a volume may be overwritten in place, or be moved to
another device and still be the right one.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from checkpointd.secondary.disk.records import SECTOR
from checkpointd.secondary.disk.writes import WriteSet

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from checkpointd.secondary.disk.files import File
    from checkpointd.secondary.disk.writes import Extent

KEPT: Final = 6  # samples of a disk; those of 16 disks fit the mark, which has 4 KiB
EACH: Final = 2  # new samples of a disk from each batch, so that the next batch seldom writes to all that are kept
BEGINNING: Final = 1 << 20  # bytes; partition tables and file systems have something there, and it is read in 10 ms
SENTINELS: Final = 12  # of a disk; with a check every 2 s the oldest is up to an hour old
_ZEROS: Final = bytes(SECTOR)
_BLANK: Final = crc32(_ZEROS)
_SAMPLE: Final = struct.Struct("<QI")
PACKED: Final = KEPT * _SAMPLE.size  # bytes that the samples of one disk take


class Sample(NamedTuple):
    """The content of one sector of a disk, as a checksum."""

    offset: int  # bytes
    check: int  # CRC-32 of the content, which is all zeros only in a copy; (0, 0) stands for no sample


class VolumeFingerprint:
    """The samples of all disks of a guest, those written last first. A disk without any is all zeros at its beginning.
    Immutable.
    """

    def __init__(self, disks: Mapping[str, Sequence[Sample]]) -> None:
        """`disks` has all disks of the guest."""
        self._disks = disks

    def outside(self, writes: WriteSet, volumes: Mapping[str, File]) -> VolumeFingerprint:
        """Return samples that stay true while these writes go to the volumes. If they go to all samples of a disk,
        others are read from its beginning.
        """
        found = {}
        for disk, samples in self._disks.items():
            left = _untouched(disk, samples, writes)
            found[disk] = left if left or not samples else _read(volumes[disk], disk, writes)
        return VolumeFingerprint(found)

    def during(self, writes: WriteSet, volumes: Mapping[str, File]) -> VolumeFingerprint:
        """Return samples for the mark of a copy. They stay true while these writes go to the volumes."""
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
                disk: [*_written(writes.backwards(disk)), *_untouched(disk, samples, writes)][:KEPT]
                for disk, samples in self._disks.items()
            }
        )

    def completed(self, volumes: Mapping[str, File]) -> VolumeFingerprint:
        """Return these samples, and others from the beginning of each disk that has none."""
        return VolumeFingerprint(
            {disk: _not_blank(kept) or _read(volumes[disk], disk, WriteSet()) for disk, kept in self._disks.items()}
        )

    def stranger(self, volumes: Mapping[str, File], writes: WriteSet | None) -> str:
        """Return the name of a volume that has other contents; "": there is none. `writes`: those that outside() had,
        which may be on the volumes or not. None: the samples are those of a copy.
        """
        for disk, samples in self._disks.items():
            volume = volumes.get(disk)
            if volume is None:
                continue
            if samples and not all(_is_there(volume, sample) for sample in samples):
                return volume.name
            if not samples and writes is not None and _read(volume, disk, writes):
                return volume.name
        return ""

    def within(self, sizes: Mapping[str, int]) -> VolumeFingerprint:
        """Return the samples that lie inside disks of these sizes (bytes)."""
        return VolumeFingerprint(
            {disk: [s for s in samples if s.offset < sizes[disk]] for disk, samples in self._disks.items()}
        )

    def newest(self) -> list[tuple[str, Sample]]:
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
        """Return the samples that pack() made `packed` of. `disks` names all disks of the guest."""
        found = {}
        for place, disk in enumerate(sorted(disks)):
            entries = _SAMPLE.iter_unpack(packed[place * PACKED : (place + 1) * PACKED])
            found[disk] = [Sample(*entry) for entry in entries if any(entry)]
        return cls(found)


class Sentinels:
    """Older samples, kept in memory, that reveal an overwrite of a volume while the guest is busy.

    The journal's samples are replaced within a few batches, so they also match a volume that was restored from a backup
    a second ago. Slot k is refilled at every 2^(k+1)th check, which keeps samples of all ages from seconds to hours.
    """

    def __init__(self) -> None:
        self._slots: dict[tuple[str, int], Sample] = {}
        self._checks = 0

    def drop(self, writes: WriteSet) -> None:
        """Remove the samples that these writes overwrite."""
        self._slots = {key: sample for key, sample in self._slots.items() if _untouched(key[0], [sample], writes)}

    def check(self, volumes: Mapping[str, File], current: VolumeFingerprint) -> str:
        """Return the name of a volume that differs from a sentinel; "": none does. Then refill from `current`."""
        for disk, sample in {(disk, sample) for (disk, _), sample in self._slots.items()}:
            if not _is_there(volumes[disk], sample):
                return volumes[disk].name
        self._checks += 1
        slot = min((self._checks & -self._checks).bit_length(), SENTINELS) - 1
        self._slots.update({(disk, slot): sample for disk, sample in current.newest()})
        return ""


def _untouched(disk: str, samples: Iterable[Sample], writes: WriteSet) -> list[Sample]:
    return [sample for sample in samples if not writes.touches(disk, sample.offset, sample.offset + SECTOR)]


def _not_blank(samples: Iterable[Sample]) -> list[Sample]:
    return [sample for sample in samples if sample.check != _BLANK]


def _written(extents: Iterable[Extent]) -> Iterator[Sample]:
    """Yield samples of what is written, each of another extent."""
    found = (next(_samples_in(extent.data, extent.start), None) for extent in extents if extent.data)
    return islice(filter(None, found), EACH)


def _samples_in(content: bytes, start: int) -> Iterator[Sample]:
    """Yield all sectors that are not all zeros. `start`: where the disk has this content."""
    for at in range(0, len(content), SECTOR):
        sector = content[at : at + SECTOR]
        if sector != _ZEROS:
            yield Sample(start + at, crc32(sector))


def _read(volume: File, disk: str, writes: WriteSet) -> list[Sample]:
    """Return the first and the last sample that the beginning of a volume has outside of `writes`."""
    found = _untouched(disk, _samples_in(_beginning(volume), 0), writes)
    return found[:1] + found[1:][-1:]


def _unchanged(volume: File, disk: str, writes: WriteSet) -> list[Sample]:
    """Return samples of the beginning of a volume whose content `writes` do not change: of zeros, if there are no
    others.
    """
    old = _beginning(volume)
    new = writes.overlaid(disk, old)
    same = [
        Sample(at, crc32(sector))
        for at in range(0, len(old), SECTOR)
        if (sector := old[at : at + SECTOR]) == new[at : at + SECTOR]
    ]
    found = _not_blank(same) or same[:1]
    return found[:1] + found[1:][-1:]


def _beginning(volume: File) -> bytes:
    with suppress(OSError):  # a later read or write reports the error. At worst the disk is compared again
        return volume.read(0, min(BEGINNING, volume.size) // volume.sector * volume.sector)
    return b""


def _is_there(volume: File, sample: Sample) -> bool:
    """Return whether a volume has this sample. An error is no proof of the contrary: a disk that fails may still be all
    that is left of its guest.
    """
    at = sample.offset // volume.sector * volume.sector
    try:
        content = volume.read(at, volume.sector)
    except OSError:
        return True
    return crc32(content[sample.offset - at :][:SECTOR]) == sample.check
