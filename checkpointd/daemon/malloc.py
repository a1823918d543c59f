"""Tunes glibc's malloc to retain freed frame buffers.

Each frame allocates and frees 1 MiB. By default glibc returns that memory to the kernel, which zeroes it again for the
next frame. That was a quarter of the secondary's CPU time during an initial sync.
"""

from __future__ import annotations

import ctypes
from typing import Final

# The parameters of mallopt(3), with their numbers from glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

KEPT: Final = 64 << 20  # free bytes retained at the top of each heap: two parts of 32 MiB
HEAPS: Final = 2  # for all threads; by default each thread has one, and each would keep KEPT
MAPPED: Final = 4 << 20  # bytes; larger blocks are mapped separately, and free() unmaps them


def retain_freed_memory() -> bool:
    """Make the C library retain freed memory, process-wide. Return False if it does not support that."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    return mallopt is not None and all(
        [mallopt(_M_TRIM_THRESHOLD, KEPT), mallopt(_M_MMAP_THRESHOLD, MAPPED), mallopt(_M_ARENA_MAX, HEAPS)]
    )
