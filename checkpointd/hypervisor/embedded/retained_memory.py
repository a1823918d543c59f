"""The memory file of an embedded guest, which becomes the file of its next replica on the same host."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, DomainInfo, ReplicaMemory
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import ProcessWatch

STAT_BLOCK = 512  # bytes; the unit of st_blocks in stat(2)


class RetainedFile:
    """Implements RetainedMemory. The file is ordered by frame, so a page that was ballooned out and in again is at
    the wrong pfn, and is sent again.
    """

    def __init__(self, info: DomainInfo) -> None:
        """Raises HypervisorError."""
        self._info = info
        self._fd = toolstack.open_memory(info)
        self.size = os.fstat(self._fd).st_blocks * STAT_BLOCK

    def move_to(self, memory: ReplicaMemory, nr_pfns: int) -> Iterator[list[range]]:
        """See RetainedMemory. There is one step, which copies nothing."""
        assert isinstance(memory, LocalMemory), "it is of the same backend"
        with closing(ProcessWatch(self._info.host)) as host:
            if not host.gone(0):  # the guest and the replica would overwrite each other's pages
                raise HypervisorError(f"Domain {self._info.domid} may still use it. See `checkpointd guest list`.")
        if nr_pfns != self._info.nr_pfns:  # the guest has booted with another size since
            return
        with open(f"/proc/self/fd/{self._fd}", "r+b", buffering=0) as writable:
            memory.replace_file(writable.fileno())
        extents = list(self._used_extents())
        if os.fstat(self._fd).st_blocks * STAT_BLOCK < nr_pfns * PAGE_SIZE:  # it has holes
            for pfns in extents:
                memory.allocate(pfns.start, len(pfns))
        yield extents

    def close(self) -> None:
        os.close(self._fd)

    def _used_extents(self) -> Iterator[range]:
        """Yield the pfns of each extent that is not entirely a hole."""
        end = 0
        while True:
            try:
                pfn = os.lseek(self._fd, end * PAGE_SIZE, os.SEEK_DATA) // PAGE_SIZE
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
            first = pfn - pfn % EXTENT_PAGES
            end = min(first + EXTENT_PAGES, self._info.nr_pfns)
            yield range(first, end)
