"""Keeps a replica's pages in a file in the run directory, so that a restarted secondary can reuse them. On Xen, a
paused domain serves this purpose.

On a tmpfs with enough space, the file is the replica's memory, and so outlasts a crash too. Elsewhere a commit could
wait for storage, so the pages are copied there at a clean exit. Each process that uses the pages shares a lock on the
file.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, ReplicaMemory
from checkpointd.util.fs import is_tmpfs, make_private_directory, open_fd, punch_hole, try_lock

SUFFIX: Final = ".pages"
SHARE: Final = 2  # the files take at most half of the space, because the daemons and other programs need the rest
STAT_BLOCK: Final = 512  # bytes; the unit of st_blocks in stat(2)


def path_of(namespace: Path, uuid: str) -> Path:
    return namespace / f"{uuid}{SUFFIX}"


def create(path: Path, size: int) -> int | None:
    """Remove any earlier replica file at `path`, create and lock a new one, and return its descriptor. Returns None
    after an error, or unless the directory is on a tmpfs with space for `size` bytes. The caller then uses a memfd.
    """
    with suppress(OSError):
        path.unlink(missing_ok=True)
        make_private_directory(path.parent)
        if is_tmpfs(path.parent) and _has_space(path, size):
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try_lock(fd)
            return fd
    return None


def store(path: Path, fd: int, nr_pfns: int) -> None:
    """Copy the pages of the memory file `fd` to a new file at `path`, if there is space. Does nothing if `fd` already
    is that file. Raises OSError.
    """
    if _is_same(path, fd):
        return
    path.unlink(missing_ok=True)
    make_private_directory(path.parent)
    if _has_space(path, allocated(fd)):
        with open_fd(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as copy:
            for pfns in used_extents(fd, nr_pfns):
                offset = pfns.start * PAGE_SIZE
                os.pwrite(copy, os.pread(fd, len(pfns) * PAGE_SIZE, offset), offset)


def allocated(fd: int) -> int:
    """Return the bytes of storage that are allocated to the sparse file `fd`."""
    return os.fstat(fd).st_blocks * STAT_BLOCK


def used_extents(fd: int, nr_pfns: int) -> Iterator[range]:
    """Yield the pfns of each extent of a memory file that is not entirely a hole. Raises OSError."""
    end = 0
    while end < nr_pfns:
        try:
            pfn = os.lseek(fd, end * PAGE_SIZE, os.SEEK_DATA) // PAGE_SIZE
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        first = pfn - pfn % EXTENT_PAGES
        end = min(first + EXTENT_PAGES, nr_pfns)
        if first < end:
            yield range(first, end)


class OrphanedFile:
    """The replica file that an earlier secondary process has left. Implements RetainedMemory."""

    def __init__(self, path: Path) -> None:
        """Open and lock an earlier secondary's replica file. Raises OSError, with EBUSY if a guest runs in it."""
        self._path, self._is_left = path, False
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        if not try_lock(self._fd):
            self.close()
            raise OSError(errno.EBUSY, "a promoted guest is using its memory", str(path))
        self.size = allocated(self._fd)

    def move_to(self, memory: ReplicaMemory, nr_pfns: int) -> Iterator[list[range]]:
        """Copy the file's pages into `memory`, and free them in the file. Each step yields the pfns of one extent."""
        for pfns in used_extents(self._fd, nr_pfns):
            offset, length = pfns.start * PAGE_SIZE, len(pfns) * PAGE_SIZE
            with memory.lock:
                memory.reserve(pfns.start // EXTENT_PAGES)
                os.preadv(self._fd, [(ctypes.c_char * length).from_address(memory.address + offset)], offset)
            with suppress(OSError):  # close() frees it
                punch_hole(self._fd, offset, length)
            yield [pfns]

    def is_destroyed(self) -> bool:
        return not _is_same(self._path, self._fd)

    def leave(self) -> None:
        self._is_left = True

    def close(self) -> None:
        if not self._is_left and _is_same(self._path, self._fd):
            with suppress(OSError):
                self._path.unlink()
        os.close(self._fd)


def _has_space(path: Path, size: int) -> bool:
    files = [each.stat() for each in path.parent.glob(f"*{SUFFIX}")]
    found = os.statvfs(path.parent)
    usable = found.f_bavail * found.f_frsize + sum(each.st_blocks for each in files) * STAT_BLOCK
    return SHARE * (sum(each.st_size for each in files) + size) <= usable


def _is_same(path: Path, fd: int) -> bool:
    with suppress(OSError):
        return os.path.samestat(path.stat(), os.fstat(fd))
    return False
