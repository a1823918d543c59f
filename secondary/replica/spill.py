"""The spill file, which holds the pre-copy pages of one epoch for which there is no memory."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import tempfile
import threading
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.secondary.replica.image import READ_PAGES, runs

# Bytes that spill files leave free in their file system, for the records, journals and logs of all guests.
RESERVE: Final = 256 << 20
# Bytes between two flushes. This bounds the dirty page cache, and the writes behind which other guests' journals wait.
FLUSH_BYTES: Final = 8 << 20
FREE_BYTES: Final = 256 << 20  # freed at a time; evicting them from the page cache takes about 0.1 s
INDEX_BYTES: Final = 12  # of memory for each page in the file: its slot and its pfn

_allocating: Final = threading.Lock()  # so that two guests do not count on the same free space


class SpillFile:
    """An unlinked file of pages, which the kernel frees if this process dies. All methods but close() raise OSError.

    Each pfn gets the next slot, and keeps it. So scattered pages are written and read sequentially, and the file never
    exceeds the guest's memory. It is not mapped, because an I/O error would then kill the process with SIGBUS.
    """

    def __init__(self, directory: Path, nr_pfns: int, progressed: Callable[[], None]) -> None:
        """Create an empty file in `directory`. `progressed` is called after each step of I/O."""
        self._directory = directory
        self._progressed = progressed
        # By pfn: its slot plus 1, or 0. Allocated on first use.
        self._slots = memoryview(mmap.mmap(-1, 4 * nr_pfns, flags=mmap.MAP_PRIVATE)).cast("I")
        self._pfns = array("Q")  # by slot
        self._unflushed = 0  # bytes
        self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115 - until close()
        self._fd = self._file.fileno()

    def allocate(self, pfns: Iterator[int]) -> None:
        """Reserve file space for those of the distinct `pfns` that have none yet. After an OSError, no page is lost."""
        if not (more := sum(not self._slots[pfn] for pfn in pfns) * PAGE_SIZE):
            return
        with _allocating:
            if shutil.disk_usage(self._directory).free - more < RESERVE:
                raise OSError(errno.ENOSPC, f"Less than {RESERVE >> 20} MiB would be left")
            os.posix_fallocate(self._fd, len(self._pfns) * PAGE_SIZE, more)

    def write(self, pfns: Sequence[int], pages: memoryview) -> None:
        """Store 4096 bytes of `pages` for each pfn. After an error, these pages are undefined."""
        for pfn in pfns:
            if not self._slots[pfn]:
                self._pfns.append(pfn)
                self._slots[pfn] = len(self._pfns)
        self._unflushed += len(pages)
        for offset, length in self._extents(pfns):
            if os.pwrite(self._fd, pages[:length], offset) != length:
                raise OSError(errno.EIO, "Short write")
            pages = pages[length:]
        if self._unflushed >= FLUSH_BYTES:
            self.flush()
        self._progressed()

    def flush(self) -> None:
        """Sync the file, and so raise any write error, which the kernel reports only now."""
        os.fdatasync(self._fd)
        self._unflushed = 0

    def read(self, pfns: Sequence[int]) -> bytes:
        """Return the contents of pages that were written."""
        pages = b"".join(os.pread(self._fd, length, offset) for offset, length in self._extents(pfns))
        if len(pages) != len(pfns) * PAGE_SIZE:
            raise OSError(errno.EIO, "Short read")
        self._progressed()
        return pages

    def batches(self) -> Iterator[Sequence[int]]:
        """Yield all pfns in the order of the file, READ_PAGES at a time."""
        for slot in range(0, len(self._pfns), READ_PAGES):
            yield self._pfns[slot : slot + READ_PAGES]

    def close(self) -> None:
        with suppress(OSError), self._file:
            for size in reversed(range(FREE_BYTES, len(self._pfns) * PAGE_SIZE, FREE_BYTES)):
                os.ftruncate(self._fd, size)
                self._progressed()

    def _extents(self, pfns: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Yield the offset and length in bytes of each run of these pages in the file."""
        for slot, count in runs([self._slots[pfn] - 1 for pfn in pfns]):
            yield slot * PAGE_SIZE, count * PAGE_SIZE
