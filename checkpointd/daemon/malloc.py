"""Makes the C library keep the memory that frames pass through.

Each frame takes 1 MiB from malloc(3) and frees it again. By default glibc returns such memory to the kernel at once,
and gets it anew for the next frame, zeroed page by page: that was a quarter of a standby's work for a first copy
(docs/reports/performance.md).
"""

from __future__ import annotations

import ctypes
from typing import Final

# The parameters of mallopt(3), with their numbers from glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

KEPT: Final = 64 << 20  # bytes at the end of each heap that are kept though they are free: two parts of 32 MiB
HEAPS: Final = 2  # for all threads; by default each thread has one, and each would keep KEPT
MAPPED: Final = 4 << 20  # bytes; a larger block has a mapping of its own, which free() gives back


def retain_freed_memory() -> bool:
    """Make the C library keep freed memory for later use, in the whole process. Return False where it cannot."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    return mallopt is not None and all(
        [mallopt(_M_TRIM_THRESHOLD, KEPT), mallopt(_M_MMAP_THRESHOLD, MAPPED), mallopt(_M_ARENA_MAX, HEAPS)]
    )
