"""Direct I/O to volumes and journals, which are block devices or raw files.

I/O bypasses the page cache (O_DIRECT). A guest's disk is a device stacked on the volume, so its writes would leave
stale blocks in that cache. The exception is a raw file whose file system has no direct access to 512-byte sectors; a
guest's loop device uses the cache of such a file too.

A sparse volume stays sparse: blocks of zeros become holes. They are recognized by their content, because the kernel's
mirror copies the primary's holes as data.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import stat
import struct
import sys
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from checkpointd.devices.block import geometry, open_volume, sparse
from checkpointd.devices.block.io_stall import PendingCalls
from checkpointd.devices.block.journal_superblock import AREAS, BLOCK
from checkpointd.devices.block.tracking.storage_probe import StorageProbe
from checkpointd.devices.block.volume import loop_of
from checkpointd.native.async_write import WRITES_MAX, write_concurrently
from checkpointd.native.extents import Runs
from checkpointd.native.library import PAGE_SIZE, address_of
from checkpointd.secondary.disk.earlier_layouts import rename_spool_file
from checkpointd.util.atomic import fsync_directory, make_directory
from checkpointd.util.errors import StateError
from checkpointd.util.fs import punch_hole
from checkpointd.util.parallel import parallel_map
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import BytesLike

STEP: Final = 1 << 20  # bytes per system call; larger calls are no faster
# Bytes that a log leaves free in its file system. A failover has to write its records there.
RESERVE: Final = 64 << 20
_BLKDISCARD: Final = 0x1277  # <linux/fs.h>
_FILE_HOLE: Final = 4 << 10  # bytes; the smallest hole of a raw file is one block of its file system
_THIN_HOLE: Final = 64 << 10  # bytes; the smallest chunk that a thin pool can have


class File(Protocol):
    """The interface of a volume or journal that DiskStore uses. Each method may raise OSError."""

    name: str  # for messages
    size: int  # bytes
    sector: int  # bytes; the alignment of every read and write

    def read(self, offset: int, length: int) -> bytes:
        """Read from the file. Any thread may call this. Bytes that are being written meanwhile are undefined."""
        ...

    def read_scattered(self, extents: Sequence[tuple[int, int]], depth: int) -> list[bytes | None]:
        """Like read(), for short extents (offset and length), `depth` at a time. An unreadable one yields None."""
        ...

    def write(self, offset: int, data: BytesLike) -> None: ...
    def write_scattered(self, runs: Runs) -> None:
        """Write several ranges, in any order. After an error, any of them may be written."""
        ...

    def sync(self) -> None:
        """Flush all writes to stable storage."""
        ...

    def close(self) -> None: ...


class LogFile(File, Protocol):
    """The file of an undo log or an overlay log, which grows as it is written."""

    limit: int  # bytes that the log may take

    def clear(self) -> None:
        """Free the file's space."""
        ...


class SparseLogFile(LogFile, Protocol):
    """The interface of a log file, such as the spool file, whose oldest records are freed while it grows."""

    def punch_hole(self, offset: int, length: int) -> None:
        """Free the space of a range, which then reads as zeros."""
        ...


class DirectFile:
    """A block device or raw file. Only one thread at a time may use it, except for reads."""

    def __init__(self, path: Path, calls: PendingCalls | None = None, *, read_only: bool = False) -> None:
        """Open the file, exclusively unless `read_only`. `calls` times all I/O.

        Raises OSError. EBUSY: a block device is mounted, part of another device or attached to a guest, or a file is
        open in another secondary.
        """
        self.name = str(path)
        self.writes = 0  # grows with each write; any thread may read it
        self._path = path
        self._calls = calls or PendingCalls()
        self._direct = geometry.allows_direct_io(path)
        flags = (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC | (os.O_DIRECT if self._direct else 0)
        if not read_only and stat.S_ISBLK(path.stat().st_mode):
            flags |= os.O_EXCL  # prevents mounts, and device-mapper tables that attach it to a guest
        try:
            self._fd = os.open(path, flags)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._direct = False  # the alignment was inferred from the disk, and the file system has no direct access
            self._fd = os.open(path, flags & ~os.O_DIRECT)
        if not read_only and not flags & os.O_EXCL:
            self._lock(path)
        self._buffer = mmap.mmap(-1, 2 * STEP)  # page-aligned, as O_DIRECT requires
        self._view = memoryview(self._buffer)  # the first half is for writes, the second for reads
        self._reading = threading.Lock()  # held during reads and close()
        self._probe = StorageProbe(self.name, Path(f"/proc/self/fd/{self._fd}"))
        self._probing = threading.Lock()  # held during probe() and close()
        try:
            self._opened = os.fstat(self._fd)
            self.is_raw_file = stat.S_ISREG(self._opened.st_mode)
            self.size, self.sector = self._measure()
            self._is_sparse = sparse.is_sparse(Path(f"/proc/self/fd/{self._fd}"))
            # The file's status after the last sync. None while writes are unsynced: NFS dates them when they arrive.
            self._synced: os.stat_result | None = self._opened
            self._foreign_write = False  # the modification time changed while this object had nothing unsynced
        except BaseException:
            self.close()
            raise

    def read(self, offset: int, length: int) -> bytes:
        with self._reading:
            return self._read(offset, length, self._buffer, STEP)

    def read_scattered(self, extents: Sequence[tuple[int, int]], depth: int) -> list[bytes | None]:
        def read(extent: tuple[int, int]) -> bytes | None:
            with suppress(OSError), mmap.mmap(-1, extent[1]) as buffer:
                return self._read(*extent, buffer, 0)
            return None

        with self._reading:
            return parallel_map(read, extents, depth)

    def _read(self, offset: int, length: int, buffer: mmap.mmap, start: int) -> bytes:
        """Read through the part of `buffer` that begins at byte `start`."""
        if self._fd < 0:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        if self._is_sparse:
            with self._calls.timing(self.name):
                if sparse.is_hole(self._fd, offset, length):
                    return bytes(length)
        if not self._direct:  # a scrub must read the disk, not a cached copy
            os.posix_fadvise(self._fd, offset, length, os.POSIX_FADV_DONTNEED)
        pieces, done = [], 0
        while done < length:
            # Released here, because a traceback could otherwise keep the buffer from being closed.
            with self._calls.timing(self.name), memoryview(buffer)[start : start + length - done] as piece:
                got = os.preadv(self._fd, [piece], offset + done)
            if not got:
                raise OSError(errno.EIO, f"ends at byte {offset + done}")
            pieces.append(buffer[start : start + got])
            done += got
        return b"".join(pieces)  # does not copy a single piece

    def write(self, offset: int, data: BytesLike) -> None:
        for at, rest in self._make_holes(Runs(memoryview(data), [offset], [len(data)])).each():
            self._write(at, rest)

    def _write(self, offset: int, data: memoryview) -> None:
        self._will_write()
        for at in range(0, len(data), STEP):
            with self._aligned(data[at : at + STEP]) as piece:
                done = 0
                while done < len(piece):  # a disk that fills up causes a short write
                    with self._calls.timing(self.name):
                        done += os.pwritev(self._fd, [piece[done:]], offset + at + done)

    def _aligned(self, data: memoryview) -> memoryview:
        """Return a page-aligned view of `data`, which has up to STEP bytes, and is copied if it is not aligned. The
        caller has to release the view.
        """
        if address_of(data) % PAGE_SIZE == 0:
            return data[:]
        self._view[: len(data)] = data
        return self._view[: len(data)]

    def write_scattered(self, runs: Runs) -> None:
        runs = self._make_holes(runs)
        if 1 < len(runs.offsets) <= WRITES_MAX and len(runs.data) <= STEP:
            self._will_write()
            with self._aligned(runs.data) as data, self._calls.timing(self.name):
                if write_concurrently(self._fd, data, runs.offsets, runs.lengths):
                    return
        for offset, data in runs.each():  # this also completes short writes, and raises the error of a failed one
            self._write(offset, data)

    def _make_holes(self, runs: Runs) -> Runs:
        """Store the blocks of zeros in `runs` as holes, if the volume is sparse. Returns what remains to be written."""
        if not self._is_sparse:
            return runs
        zeros = runs.zero_blocks(_FILE_HOLE if self.is_raw_file else _THIN_HOLE)
        holes = [(offset, length) for offset, length in zeros if self._deallocate(offset, length)]
        return runs.without(holes) if holes else runs

    def _deallocate(self, offset: int, length: int) -> bool:
        """Free the space of a range, and return whether it now reads as zeros."""
        self._will_write()
        try:
            with self._calls.timing(self.name):
                if self.is_raw_file:
                    punch_hole(self._fd, offset, length)
                    return True
                with suppress(OSError):  # even in a pool without discards, zeros must not fill a hole
                    fcntl.ioctl(self._fd, _BLKDISCARD, struct.pack("=QQ", offset, length))
            return self.read(offset, length) == bytes(length)  # a pool ignores the discard of a part of a chunk
        except OSError:  # it may not be supported. If the storage has failed, so does the write of the zeros
            return False

    def _will_write(self) -> None:
        self._detect_foreign_write()
        self._synced = None
        self.writes += 1

    def sync(self) -> None:
        with self._calls.timing(self.name):
            os.fdatasync(self._fd)
            self._synced = self._synced or os.fstat(self._fd)

    def grow(self, size: int) -> None:
        """Extend a raw file to `size` bytes, and sync it. The new range is preallocated unless the file is sparse or
        space is short.
        """
        with self._calls.timing(self.name):
            if not self._is_sparse and has_log_space(self._fd, size - self.size):
                os.posix_fallocate(self._fd, self.size, size - self.size)
            else:
                os.ftruncate(self._fd, size)
                self._is_sparse = True
            os.fsync(self._fd)
        self.size = size

    def identify(self) -> open_volume.OpenVolume:
        """Return the identity of the open file or device, whatever its path names now. Raises OSError."""
        with self._calls.timing(self.name):
            return open_volume.of_descriptor(self._fd, self._path)

    def data_regions(self, first: int, count: int) -> bytes:
        """Return one byte for each of `count` regions from `first`: 0 if the region is a hole, and 1 if it may have
        data. Any thread may call this.
        """
        with self._probing, self._calls.timing(self.name):
            return sparse.data_regions(Path(f"/proc/self/fd/{self._fd}"), first, count)

    def probe(self) -> Problem | None:
        """Test the storage without changing any data, and return its problem, if any. Any thread may call this."""
        with self._probing, self._calls.timing(self.name):
            if self._fd < 0:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            return self._probe.test()

    def is_at_path(self) -> bool | None:
        """Return whether the path still names the open volume; None: the path is missing or inaccessible. Any thread
        may call this.
        """
        try:
            with self._calls.timing(self.name):
                found = self._path.stat()
        except OSError:
            return None
        return os.path.samestat(found, self._opened) if self.is_raw_file else found.st_rdev == self._opened.st_rdev

    def refresh(self) -> bool:
        """Update `size`, and return whether another program has written to the file since it was opened. That can be
        detected only for a raw file, and not while this object has unsynced writes.
        """
        self.size = self._measure().size
        self._detect_foreign_write()
        return self._foreign_write

    def _measure(self) -> geometry.Geometry:
        with self._calls.timing(self.name):
            return geometry.measure(Path(f"/proc/self/fd/{self._fd}"))

    def _detect_foreign_write(self) -> None:
        before = self._synced
        if before is None or not self.is_raw_file:
            return
        with self._calls.timing(self.name):
            now = self._synced = os.fstat(self._fd)
        if now.st_size > before.st_size:  # growing a file changes its modification time, too
            self._foreign_write = False
        elif now.st_mtime_ns != before.st_mtime_ns:
            self._foreign_write = True

    def close(self) -> None:
        """Close the file. Idempotent."""
        with self._probing, self._reading:
            if self._fd >= 0:
                self._view.release()
                self._buffer.close()
                os.close(self._fd)
                self._fd = -1

    def _lock(self, path: Path) -> None:
        """Lock a raw file against a second user, as O_EXCL does for a block device. A guest's loop device ignores
        locks, so that is checked separately.
        """
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            busy = loop_of(path) is not None
        except BlockingIOError:
            busy = True
        if busy:
            os.close(self._fd)
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), str(path))


def has_log_space(file: int | Path, length: int = STEP) -> bool:
    """Return whether the file system of `file` has RESERVE bytes free after `length` more are used. Raises OSError."""
    space = os.statvfs(file)
    return space.f_bavail * space.f_frsize - length >= RESERVE


class _GrowingFile(DirectFile):
    """An undo log, overlay log or spool file. It grows as it is written, but never fills its file system."""

    kind: str  # the suffix of its name
    headroom = 0  # bytes that it leaves free in addition to RESERVE

    def __init__(
        self, journal: Path, limit: int, calls: PendingCalls | None = None, *, read_only: bool = False
    ) -> None:
        """Open or create the log file beside `journal`, which may grow to `limit` bytes. Raises StateError."""
        path = journal.with_suffix(f".{self.kind}")
        self.limit = limit
        try:
            if not path.exists():
                path.touch(0o600)
                fsync_directory(path.parent)
            super().__init__(path, calls, read_only=read_only)
        except OSError as error:
            raise StateError(
                f"Cannot open the {self.kind} log {path}: {error.strerror}. Check its file system."
            ) from error
        self._is_sparse = False  # a hole would not extend the file

    def write(self, offset: int, data: BytesLike) -> None:
        """Write to the log. Raises OSError; ENOSPC if too little would remain free."""
        if not has_log_space(self._fd, len(data) + self.headroom):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().write(offset, data)
        self.size = max(self.size, offset + len(data))

    def clear(self) -> None:
        if self.size:
            os.ftruncate(self._fd, 0)
            self.size = 0


class UndoFile(_GrowingFile):
    """The file of the undo log (undo.py). It takes space only during a resync."""

    kind = "undo"


class OverlayFile(_GrowingFile):
    """The file of the overlay log (overlay_log.py). It takes space only in COLO mode."""

    kind = "overlay"

    def __init__(self, journal: Path, calls: PendingCalls | None = None, *, read_only: bool = False) -> None:
        super().__init__(journal, sys.maxsize, calls, read_only=read_only)  # checkpoints bound its size


class SpoolFile(_GrowingFile):
    """The spool file (spool.py). It takes space only while writes exceed the journal or the memory for them."""

    kind = "spool"
    headroom = 192 << 20  # for the undo and overlay logs of all guests; a spill file leaves as much

    def __init__(self, journal: Path, calls: PendingCalls | None = None) -> None:
        with suppress(OSError):  # the records then count as damaged
            rename_spool_file(journal.with_suffix(f".{self.kind}"))
        super().__init__(journal, sys.maxsize, calls)

    def punch_hole(self, offset: int, length: int) -> None:
        punch_hole(self._fd, offset, length)


def make_journal(path: Path, area: int) -> None:
    """Create an empty journal, unless it exists. It stores its batches in two areas, which are used alternately and
    have at least `area` bytes each. Raises OSError.

    Its space is preallocated, so that a full disk is detected before there is a replica.
    """
    if not path.exists():
        write_journal(path, area, ())


def write_journal(path: Path, area: int, content: Iterable[tuple[int, bytes]]) -> None:
    """Atomically and durably create a journal file with `content`, pairs of offset and data. `area`: the bytes of each
    of the two areas in which a journal stores its batches. Raises OSError.
    """
    make_directory(path.parent)
    temporary = path.with_name(path.name + ".new")
    fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(fd, 0, AREAS + 2 * -(-area // BLOCK) * BLOCK)
        with open(fd, "wb", closefd=False) as file:
            for offset, data in content:
                file.seek(offset)
                file.write(data)
        os.fsync(fd)
    except OSError:
        temporary.unlink()
        raise
    finally:
        os.close(fd)
    temporary.replace(path)
    fsync_directory(path.parent)


def open_exclusively(path: Path, what: str, calls: PendingCalls | None = None) -> DirectFile:
    """Open a volume or a journal for exclusive use. `what` names its purpose in the error message. `calls` times its
    I/O. Raises StateError.
    """
    calls = calls or PendingCalls()
    try:
        with calls.timing(str(path)):
            return DirectFile(path, calls)
    except OSError as error:
        if error.errno == errno.EBUSY:
            why = "it is in use. Check with `lsblk` that it is not mounted or attached to a guest or another device"
        elif error.errno == errno.ENOENT:
            why = "it is missing on the secondary. Create it with the same size as on the primary"
        else:
            why = f"{error.strerror}. Check its permissions, and the kernel log (`dmesg`)"
        raise StateError(f"Cannot open {path} for {what}: {why}.") from error
