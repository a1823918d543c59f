"""Keeps a replica's memory in a memory file of this host's kernel; on Xen, of dom0."""

from __future__ import annotations

import mmap
import os
import threading

from checkpointd import native
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, NoSpaceError
from checkpointd.util import syscalls
from checkpointd.util.fs import punch_hole


class LocalMemory:
    """A ReplicaMemory that is a sparse memfd: pfn p is at byte p * PAGE_SIZE of the file `fd`. A process that has
    inherited the descriptor keeps the pages after close().
    """

    def __init__(self, name: str, nr_pfns: int, fd: int | None = None) -> None:
        """Create and map a file of `nr_pfns` pages. `name` appears in /proc/PID/maps. `fd`: an empty file to use
        instead of a new memfd; this object closes it. Raises NoSpaceError.
        """
        self.lock = threading.RLock()
        self._nr_pfns = nr_pfns
        self.fd = -1
        try:
            self.fd = syscalls.memfd_create(f"checkpointd-{name}") if fd is None else fd
            os.ftruncate(self.fd, nr_pfns * PAGE_SIZE)
            self._map = mmap.mmap(self.fd, nr_pfns * PAGE_SIZE)
        except (OSError, OverflowError) as error:
            if self.fd >= 0:
                os.close(self.fd)
            raise NoSpaceError(
                f"Cannot map {nr_pfns * PAGE_SIZE} bytes for the guest's pages: {error}. Free memory on the secondary."
            ) from error
        self.address = native.address_of(self._map)

    def replace_file(self, fd: int) -> None:
        """Replace the memory file with the file `fd`, which has the same size. `address` and `self.fd` keep their
        values. The caller closes `fd`. Raises OSError.
        """
        os.dup2(fd, self.fd, inheritable=False)
        native.map_file(self.address, len(self._map), self.fd)

    def allocate(self, first: int, count: int) -> None:
        """Allocate `count` pages from pfn `first`, so that a write to them cannot fail. Raises OSError."""
        os.posix_fallocate(self.fd, first * PAGE_SIZE, count * PAGE_SIZE)

    def free(self, first: int, count: int) -> None:
        """Free `count` pages from pfn `first`, which are then zero."""
        punch_hole(self.fd, first * PAGE_SIZE, count * PAGE_SIZE)  # madvise() refuses locked memory

    def reserve(self, extent: int) -> None:
        first = extent * EXTENT_PAGES
        self.allocate(first, min(EXTENT_PAGES, self._nr_pfns - first))

    def release(self, extent: int) -> None:
        self.free(extent * EXTENT_PAGES, EXTENT_PAGES)

    def is_destroyed(self) -> bool:
        return False

    def leave(self) -> None:
        """Do nothing: a memfd is freed when its process exits, so its pages cannot be left for the next secondary."""

    def close(self) -> None:
        if not self._map.closed:
            native.unmap_in_steps(self.address, len(self._map))
            self._map.close()
            os.close(self.fd)
            self.fd = -1  # a late free() must not reach a file that has reused the number
