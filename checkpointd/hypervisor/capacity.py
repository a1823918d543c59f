"""Measures how much memory and which processor a host has for guests and for checkpointd. `checkpointd check` asks."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.util.domain import CpuPolicy
from checkpointd.util.errors import HypervisorError

_MEMINFO: Final = Path("/proc/meminfo")
_MAP_COUNT: Final = Path("/proc/sys/vm/max_map_count")


@dataclass(frozen=True, slots=True)
class Capacity:
    """Memory and processor of one host. Sizes are in bytes."""

    memory_free: int  # a process on this host could take so much; on Xen: a process in dom0
    guest_memory_free: int  # a new guest could take so much; on Xen: what no domain has; else memory_free
    xen: str = ""  # version of the running Xen, such as "4.17"; empty: no Xen runs
    cpu: CpuPolicy = field(default_factory=CpuPolicy)  # all that a guest on this host can be given
    ballooned: bool = False  # dom0 is a PVH guest: each page that it maps of another guest takes one of its own
    mappable: int | None = None  # one process can map so much of a guest; None: no limit
    emulator: str = ""  # version of the device model (QEMU) that HVM guests get, such as "7.2.22"; "": there is none


# Bytes of a guest that the engine keeps mapped by default where each mapped page takes a page of dom0's memory.
MAPPED_WITH_MEMORY: Final = 1 << 30


def mapping_limit(hypervisor: str, guest_bytes: int, wanted: int | None) -> int:
    """Return how many bytes of a guest the engine may keep mapped: `wanted`, or what suits this host if that is None.
    It is never more than one process can map. For embedded guests their adapter keeps that limit, so it is not applied
    here.
    """
    most = max(guest_bytes, EXTENT_PAGES * PAGE_SIZE) if wanted is None else wanted
    if hypervisor != "xen":
        return most
    from checkpointd.hypervisor.xen import inspection

    if wanted is None and not inspection.is_pv_dom0():
        most = MAPPED_WITH_MEMORY
    return min(most, mappable())


def mappable() -> int:
    """Return how many bytes of a Xen guest one process can map. Each extent of 2 MiB takes one of the mappings that a
    process may have (vm.max_map_count). Half of them are left free, because Xen's libraries need some for hypercalls.
    """
    return int(_MAP_COUNT.read_text(encoding="ascii")) // 2 * EXTENT_PAGES * PAGE_SIZE


def measure(hypervisor: str) -> Capacity:
    """Find out how much memory this host has free, and which processor it has. `hypervisor` is "xen" or "embedded".
    Raises HypervisorError.
    """
    memory = available_memory()
    if hypervisor != "xen":
        return Capacity(memory, memory)
    from checkpointd.hypervisor.xen import inspection  # only on a Xen host
    from checkpointd.hypervisor.xen.toolstack import requirements

    host = inspection.inspect_host()
    return Capacity(
        memory,
        host.guest_memory_free,
        host.xen,
        host.cpu,
        host.ballooned,
        mappable(),
        emulator=requirements.device_model_version(),
    )


def available_memory() -> int:
    """Return how many bytes new processes could take without swapping: MemAvailable of proc(5)."""
    for line in _MEMINFO.read_text(encoding="ascii").splitlines():
        name, _, value = line.partition(":")
        if name == "MemAvailable":
            return int(value.split()[0]) << 10
    raise HypervisorError(f"{_MEMINFO} does not say how much memory is available")
