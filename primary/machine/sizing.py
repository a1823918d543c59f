"""Chooses the sizes of a primary's buffers. Pure; sizes are bytes.

Any size works, because flow control fits the epochs to it. Larger buffers only spare a busy guest some checkpoints.
"""

from __future__ import annotations

from typing import Final

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.util.domain_info import DomainInfo

MIN_ARENA_BYTES: Final = 32 << 20  # the suspend of a guest with 1,000 threads dirties 19 MiB
MAX_ARENA_BYTES: Final = 128 << 20  # what 10 Gb/s carry in 100 ms
GUEST_DIVISOR: Final = 2  # both arenas together are no larger than the guest
HOST_DIVISOR: Final = 64  # the arenas of ten guests take less than a third of dom0
CACHED_ARENAS: Final = 2  # a busy guest's working set is larger than what it dirties in one epoch


def arena_bytes(wanted: int | None, info: DomainInfo, host_bytes: int) -> int:
    """Return the capacity of one arena. `wanted`: --checkpoint-buffer. `host_bytes`: the memory of dom0."""
    fitting = min(info.ram_pages * PAGE_SIZE // GUEST_DIVISOR, host_bytes // HOST_DIVISOR, MAX_ARENA_BYTES)
    return min((wanted or max(fitting, MIN_ARENA_BYTES)) // PAGE_SIZE, info.nr_pfns) * PAGE_SIZE


def delta_cache_bytes(wanted: int | None, arena: int) -> int:
    """Return the limit of the delta cache. `wanted`: --delta-cache. `arena`: the result of arena_bytes()."""
    return CACHED_ARENAS * max(arena, MIN_ARENA_BYTES) if wanted is None else wanted
