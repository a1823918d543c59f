"""Threads that help to copy pages during a pause, when the guest's processors are free (csrc/copy_threads.h)."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd.native.library import ffi, lib

if TYPE_CHECKING:
    from checkpointd._native import CData


MOST = 3  # helpers that default_copy_threads() suggests. More gain nothing: all threads share the memory's bandwidth


def default_copy_threads() -> int:
    """Return how many helpers a pause can use: one for each processor besides the pause's own, and MOST at most."""
    return min(MOST, len(os.sched_getaffinity(0)) - 1)


class CopyThreads:
    """Threads that help in the pauses to which this object is passed, one pause at a time, and sleep otherwise."""

    def __init__(self, count: int) -> None:
        """Start `count` threads, or as many as the system allows. Raises MemoryError."""
        out = ffi.new("struct ck_copy_threads **")
        if lib.ck_copy_threads_new(count, out):
            raise MemoryError
        self.handle: CData = ffi.gc(out[0], lib.ck_copy_threads_free)

    def close(self) -> None:
        """End the threads. Idempotent."""
        ffi.release(self.handle)
