"""Measures the memory that a process of this host can allocate and map."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.util.errors import HypervisorError

_MEMINFO: Final = Path("/proc/meminfo")
_MAP_COUNT: Final = Path("/proc/sys/vm/max_map_count")


# Default mapping limit, in bytes, where each mapped page can consume a page of dom0's memory.
MAPPED_WITH_MEMORY: Final = 1 << 30
# Bytes of metadata for each pfn of the p2m, holes included: up to twelve bitmaps, and the table of mapped extents.
PER_PFN: Final = 2
# Bytes for one guest's comparator: its three queues, and as much as one of them for its flow tables.
COMPARATOR_MEMORY: Final = 128 << 20
# Bytes for a mapped page that has no frame of dom0: its struct page, privcmd's pointer to that, and a page table entry.
_UNPOPULATED_PAGE: Final = 64 + 8 + 8


@cache
def pvh_mapping_cost(kernel_config: Path) -> int:
    """Return how many bytes of a PVH dom0's memory one mapped guest page costs (Capacity.mapping_cost). Each mapped
    page needs a pfn of dom0. Linux balloons a whole page out to get one, unless it is configured to use an unpopulated
    range (drivers/xen/unpopulated-alloc.c).
    """
    with suppress(OSError):
        if b"CONFIG_XEN_UNPOPULATED_ALLOC=y" in kernel_config.read_bytes().splitlines():
            return _UNPOPULATED_PAGE
    return PAGE_SIZE


def mappable() -> int:
    """Return how many bytes of a Xen guest one process can map. Each 2 MiB extent uses one of the vm.max_map_count
    mappings. Half of those are left free, because Xen's libraries need some for hypercalls.
    """
    return int(_MAP_COUNT.read_text(encoding="ascii")) // 2 * EXTENT_PAGES * PAGE_SIZE


def total_memory() -> int:
    """Return the bytes of memory that this kernel has; on Xen, that of dom0."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def private_memory() -> int:
    """Return the bytes of anonymous memory that this process has allocated."""
    _, resident, shared, *_ = Path("/proc/self/statm").read_text(encoding="ascii").split()
    return (int(resident) - int(shared)) * os.sysconf("SC_PAGE_SIZE")


def available_memory() -> int:
    """Return how many bytes new processes could take without swapping: MemAvailable of proc(5)."""
    for line in _MEMINFO.read_text(encoding="ascii").splitlines():
        name, _, value = line.partition(":")
        if name == "MemAvailable":
            return int(value.split()[0]) << 10
    raise HypervisorError(
        f"Cannot determine the available memory: {_MEMINFO} has no MemAvailable line. Check that the kernel's own "
        "proc file system is mounted on /proc."
    )
