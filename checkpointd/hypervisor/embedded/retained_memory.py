"""Retains the memory file of an embedded guest, so that its next replica on the same host can reuse the pages."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing

from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, ReplicaMemory
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.replica_file import allocated, used_extents
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.util.errors import HypervisorError
from checkpointd.util.proc import ProcessWatch


class RetainedFile:
    """Keeps an embedded guest's memory file open, so that a replica can reuse it. Implements RetainedMemory. A page
    that was ballooned out and in may be at the wrong offset for the replica, so the full sync sends it again.
    """

    def __init__(self, info: DomainInfo) -> None:
        """Obtain the descriptor of the memory file from the guest's host process. Raises HypervisorError."""
        self._info = info
        self._fd = toolstack.open_memory(info)
        self.size = allocated(self._fd)

    def move_to(self, memory: ReplicaMemory, nr_pfns: int) -> Iterator[list[range]]:
        """Make `memory` use the retained file, without copying, and yield the file's allocated extents in one step.
        Yields nothing if the guest's size has changed. Raises HypervisorError if the old host process may still be
        running.
        """
        assert isinstance(memory, LocalMemory), "it is of the same backend"
        with closing(ProcessWatch(self._info.host)) as host:
            if not host.gone(0):  # the guest and the replica would overwrite each other's pages
                raise HypervisorError(f"Domain {self._info.domid} may still use it. See `checkpointd guest list`.")
        if nr_pfns != self._info.nr_pfns:  # the guest has booted with another size since
            return
        with open(f"/proc/self/fd/{self._fd}", "r+b", buffering=0) as writable:
            memory.replace_file(writable.fileno())
        extents = list(used_extents(self._fd, nr_pfns))
        if allocated(self._fd) < nr_pfns * PAGE_SIZE:  # it has holes
            for pfns in extents:
                memory.allocate(pfns.start, len(pfns))
        yield extents

    def is_destroyed(self) -> bool:
        return False

    def leave(self) -> None:
        """Do nothing: the file has no name, so the next secondary process could not open it."""

    def close(self) -> None:
        os.close(self._fd)
