"""Detects writes to a volume that bypassed checkpointd, from its content and from the kernel's accounting."""

from __future__ import annotations

import errno
import mmap
import os
import stat
import time
import zlib
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.util.proc import machine_boot

if TYPE_CHECKING:
    from collections.abc import Iterable

SAMPLE_BYTES: Final = 4096  # the largest sector size, so that a sample can be read with direct I/O


class ExtentSample(NamedTuple):
    """The checksum of one extent of a volume."""

    offset: int  # bytes, a multiple of SAMPLE_BYTES
    length: int  # bytes
    crc: int


class Stamp(NamedTuple):
    """A value that changes with every write to a volume."""

    boot: str  # machine_boot()
    counter: int  # a file's ctime in ns, or the sectors written to a block device since the boot


def sample(volume: Path, extents: Iterable[tuple[int, int]]) -> list[ExtentSample]:
    """Read extents (offset and length, in bytes) of a volume, and return their checksums. An extent is cut at the end
    of the volume. Raises OSError.
    """
    try:
        fd = os.open(volume, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)  # a guest's writes bypass the page cache
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        fd = os.open(volume, os.O_RDONLY | os.O_CLOEXEC)  # a file system without direct I/O
    samples = []
    try:
        for offset, length in extents:
            with mmap.mmap(-1, -(-length // SAMPLE_BYTES) * SAMPLE_BYTES) as buffer:
                content = buffer[: min(length, os.preadv(fd, [buffer], offset))]
            if content:
                samples.append(ExtentSample(offset, len(content), zlib.crc32(content)))
    finally:
        os.close(fd)
    return samples


def matches(volume: Path, samples: Iterable[ExtentSample]) -> bool:
    """Return whether a volume still has these samples. Raises OSError."""
    expected = [*samples]
    return sample(volume, (each[:2] for each in expected)) == expected


def flush(volume: Path) -> None:
    """Put all completed writes to a volume on stable storage. Raises OSError."""
    fd = os.open(volume, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def stamp(volume: Path) -> Stamp:
    """Return the current stamp of a volume. Raises OSError."""
    status = volume.stat()
    if not stat.S_ISBLK(status.st_mode):
        return Stamp(machine_boot(), status.st_ctime_ns)
    counters = Path(f"/sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}/stat").read_bytes().split()
    written, discarded = counters[6], counters[13]  # Documentation/block/stat.rst
    return Stamp(machine_boot(), int(written) + int(discarded))


def written_since(volume: Path, then: Stamp, *, closed: bool) -> bool:
    """Return whether the kernel shows writes to a volume after its last tracked writer stopped. Raises OSError.

    `closed`: `then` was taken after the last tracked write. Otherwise the writer crashed at an unknown time, and only
    writes after a reboot can be distinguished from its own.
    """
    now = stamp(volume)
    if now.boot == then.boot:
        return closed and now != then
    if volume.is_block_device():
        return now.counter > 0
    return now.counter != then.counter if closed else now.counter > booted_ns()


def booted_ns() -> int:
    """Return when this host booted, in ns since the Unix epoch."""
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
