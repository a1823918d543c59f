"""Evidence of what a volume contains: samples of its content, and the kernel's accounting of writes to it."""

from __future__ import annotations

import errno
import mmap
import os
import stat
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking.baseline import SyncPoints
from checkpointd.util.fs import open_fd
from checkpointd.util.parallel import DEPTH_MAX, parallel_map
from checkpointd.util.proc import machine_boot

SAMPLE_BYTES: Final = 4096  # the largest sector size, so that a sample can be read with direct I/O
SAMPLE_MAX: Final = 16 << 10  # bytes of a sample that another host reads; the largest page of a common database
CONTENT_SAMPLES: Final = 64  # spread over a volume for its ContentId; half a second of seeks on a hard disk
CONTENT_HEAD: Final = 2 << 20  # bytes; has the superblock of the first file system, which each mount changes


class ExtentSample(NamedTuple):
    """The checksum of one extent of a volume."""

    offset: int  # bytes
    length: int  # bytes
    crc: int


class RecentWrite(NamedTuple):
    """An extent of a replica that the guest has recently changed, with its checksums before and after the change."""

    offset: int  # bytes
    length: int  # bytes
    before: int  # the checksum of an earlier content
    after: int  # the checksum of the present one


class Integrity(Enum):
    """Whether a volume has what was last written to it through checkpointd."""

    INTACT = auto()
    MODIFIED = auto()
    UNKNOWN = auto()  # the volume, or its journal or change log, is missing, restored or unreadable


class VolumeEvidence(NamedTuple):
    """What a host's journal or change log shows about one of its volumes."""

    integrity: Integrity
    samples: tuple[ExtentSample, ...] = ()  # of acknowledged writes, newest first; later copies have or overwrite them
    sessions: tuple[str, ...] = ()  # in which the volume was synced (baseline.py): identifiers, or prefixes of them
    recent_writes: tuple[RecentWrite, ...] = ()  # of a replica, newest first
    point: SyncPoints | None = None  # of a replica: the last epoch that has changed a disk; None: not known
    position: EpochId | None = None  # of a guest's own volume: see ha/position.py
    error: str = ""  # the I/O error that has left the integrity UNKNOWN; a later attempt may succeed

    @property
    def extents(self) -> tuple[tuple[int, int], ...]:
        """The offset and length of each sample and recent write, in bytes."""
        return tuple(dict.fromkeys([each[:2] for each in self.samples] + [each[:2] for each in self.recent_writes]))


NO_EVIDENCE: Final = VolumeEvidence(Integrity.UNKNOWN)
INTACT: Final = VolumeEvidence(Integrity.INTACT)
MODIFIED: Final = VolumeEvidence(Integrity.MODIFIED)

Extents: TypeAlias = Mapping[str, tuple[tuple[int, int], ...]]  # offsets and lengths in bytes, by disk


class Reading(NamedTuple):
    """One host's checksum of an extent that another has sampled, and whether the guest has written there since."""

    offset: int  # bytes
    length: int  # bytes
    crc: int | None  # None: unreadable
    written: bool  # the change log shows its region as dirty


class ContentReport(NamedTuple):
    """One host's checksums of the extents of a disk that another host has requested for its containment check."""

    readings: tuple[Reading, ...]
    since: str = ""  # see ChangeRecord.since
    # Of the bitmap for each other peer: its `since`, and the offsets of the readings whose regions are clean in it.
    peers: tuple[tuple[str, tuple[int, ...]], ...] = ()
    first_epochs: tuple[tuple[str, int], ...] = ()  # of each session that a bitmap covers; 0: not known
    crash_peer: str = ""  # as in ChangeRecord


class Stamp(NamedTuple):
    """A value that changes with every write to a volume."""

    boot: str  # machine_boot()
    counter: int  # a file's ctime in ns, or the sectors written to a block device since the boot
    mtime_ns: int = 0  # of a file
    size: int = 0  # of a file, in bytes


class ContentId(NamedTuple):
    """Identifies a volume's content by its stamp and a checksum of samples, so that a later change can be detected."""

    stamp: Stamp
    crc: int  # of its size and of samples, because the stamp of a block device does not outlast a reboot


def after_error(error: OSError) -> VolumeEvidence:
    """Return the evidence of a volume whose inspection has raised `error`. A missing file is no I/O error."""
    return NO_EVIDENCE if isinstance(error, FileNotFoundError) else NO_EVIDENCE._replace(error=str(error.strerror))


def sample(volume: Path, extents: Iterable[tuple[int, int]], depth: int = DEPTH_MAX) -> list[ExtentSample]:
    """Read extents (offset and length, in bytes) of a volume, `depth` at a time, and return their checksums. An extent
    is cut at the end of the volume. Raises OSError.
    """
    try:
        fd = os.open(volume, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)  # a guest's writes bypass the page cache
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        fd = os.open(volume, os.O_RDONLY | os.O_CLOEXEC)  # a file system without direct I/O
    try:
        samples = parallel_map(lambda extent: _read_sample(fd, *extent), extents, depth)
    finally:
        os.close(fd)
    return [each for each in samples if each.length]


def _read_sample(fd: int, offset: int, length: int) -> ExtentSample:
    skip = offset % SAMPLE_BYTES
    with mmap.mmap(-1, -(-(skip + length) // SAMPLE_BYTES) * SAMPLE_BYTES) as buffer:
        content = buffer[skip : min(skip + length, os.preadv(fd, [buffer], offset - skip))]
    return ExtentSample(offset, len(content), zlib.crc32(content))


def matches(volume: Path, samples: Iterable[ExtentSample]) -> bool:
    """Return whether a volume still has these samples. Raises OSError."""
    expected = [*samples]
    return sample(volume, (each[:2] for each in expected)) == expected


def flush(volume: Path) -> None:
    """Put all completed writes to a volume on stable storage. Raises OSError."""
    with open_fd(volume, os.O_RDONLY) as fd:
        os.fsync(fd)


def stamp(volume: Path) -> Stamp:
    """Return the current stamp of a volume. Raises OSError."""
    status = volume.stat()
    if not stat.S_ISBLK(status.st_mode):
        return Stamp(machine_boot(), status.st_ctime_ns, status.st_mtime_ns, status.st_size)
    counters = Path(f"/sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}/stat").read_bytes().split()
    written, discarded = counters[6], counters[13]  # Documentation/block/stat.rst
    return Stamp(machine_boot(), int(written) + int(discarded))


def written_since(volume: Path, then: Stamp, *, closed: bool) -> bool:
    """Return whether a volume's stamp shows a write by another program since the stamp `then`. Raises OSError.

    `closed`: `then` was taken after the last tracked write. Otherwise the tracked writer has crashed at an unknown
    time, so only writes to a block device after a reboot are detected. A file's times are tested only for equality,
    because the clock may have changed at a reboot.
    """
    now = stamp(volume)
    if now.boot == then.boot:
        return closed and now != then
    if volume.is_block_device():
        return now.counter > 0
    return closed and now.counter != then.counter


def only_metadata_changed(volume: Path, then: Stamp) -> bool:
    """Return whether a change of a volume's stamp has a cause other than a write: a file was renamed, grown or given
    other permissions, or a block device was activated again. Raises OSError.
    """
    now = stamp(volume)
    if volume.is_block_device():
        return now.counter == 0
    return now.mtime_ns == then.mtime_ns or now.size > then.size


def content_id(volume: Path) -> ContentId:
    """Flush a volume, and return the ContentId of its present content. Raises OSError."""
    with suppress(OSError):  # a failing volume can still be discarded
        flush(volume)  # the stamp would count cached writes later
    return ContentId(stamp(volume), _content_crc(volume))


def has_content(volume: Path, then: ContentId) -> bool:
    """Return whether a volume shows no write since content_id() has returned `then`. Raises OSError."""
    now = content_id(volume)
    if volume.is_block_device():
        unwritten = now.stamp == then.stamp or now.stamp.counter == 0  # 0: it was activated again
    else:
        unwritten = (now.stamp.mtime_ns, now.stamp.size) == (then.stamp.mtime_ns, then.stamp.size)
    return unwritten and now.crc == then.crc


def _content_crc(volume: Path) -> int:
    with volume.open("rb") as file:
        blocks = file.seek(0, os.SEEK_END) // SAMPLE_BYTES
    spread = ((blocks * n // CONTENT_SAMPLES * SAMPLE_BYTES, SAMPLE_BYTES) for n in range(CONTENT_SAMPLES))

    def read(extent: tuple[int, int]) -> bytes:
        for _ in range(2):  # an extent that is left out after a transient error would count as changed
            with suppress(OSError):  # a resync may repair the sector
                return b"".join(each.crc.to_bytes(4) for each in sample(volume, [extent]))
        return b""

    size = blocks.to_bytes(8)  # a block device may have been extended over other data
    return zlib.crc32(size + b"".join(parallel_map(read, ((0, CONTENT_HEAD), *spread))))
