"""Measures a host's free memory and CPU features, for `checkpointd check`."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.util.domain_info import CpuPolicy, DomainInfo
from checkpointd.util.errors import HypervisorError

_MEMINFO: Final = Path("/proc/meminfo")
_MAP_COUNT: Final = Path("/proc/sys/vm/max_map_count")


@dataclass(frozen=True, slots=True)
class Capacity:
    """Memory and processor of one host. Sizes are in bytes."""

    memory_free: int  # available to a process; on Xen: to a process in dom0
    guest_memory_free: int  # available to a new guest; on Xen: not assigned to any domain; otherwise memory_free
    xen: str = ""  # running Xen version, such as "4.17"; "": not a Xen host
    cpu: CpuPolicy = field(default_factory=CpuPolicy)  # the maximum CPU policy for guests
    ballooned: bool = False  # dom0 is PVH: each mapped guest page consumes a page of dom0's memory
    mappable: int | None = None  # the most guest memory that one process can map; None: no limit
    emulator: str = ""  # version of the device model (QEMU) for HVM guests, such as "7.2.22"; "": not installed


# Default mapping limit, in bytes, where each mapped page consumes a page of dom0's memory.
MAPPED_WITH_MEMORY: Final = 1 << 30


# Bytes for one guest's comparator: its three queues, and as much as one of them for its flow tables.
COMPARATOR_MEMORY: Final = 128 << 20


def secondary_vm_memory(info: DomainInfo, disk_journal: int) -> int:
    """Return the most bytes that COLO adds to a guest's replica on the secondary; on Xen, in dom0. That is the
    comparator, the disk overlay, and the VM's own memory unless Xen provides it. `disk_journal`: the secondary's
    option.
    """
    ram = 0 if info.hypervisor == "xen" else info.ram_pages * PAGE_SIZE
    return COMPARATOR_MEMORY + (disk_journal if info.disks else 0) + ram


def mapping_limit(hypervisor: str, guest_bytes: int, wanted: int | None) -> int:
    """Return how many bytes of a guest the engine may keep mapped: `wanted`, or a default for this host. The result is
    capped at what one process can map, except for the embedded backend, which enforces that limit itself.
    """
    most = max(guest_bytes, EXTENT_PAGES * PAGE_SIZE) if wanted is None else wanted
    if hypervisor != "xen":
        return most
    from checkpointd.hypervisor.xen import inspection

    if wanted is None and not inspection.is_pv_dom0():
        most = MAPPED_WITH_MEMORY
    return min(most, mappable())


def mappable() -> int:
    """Return how many bytes of a Xen guest one process can map. Each 2 MiB extent uses one of the vm.max_map_count
    mappings. Half of those are left free, because Xen's libraries need some for hypercalls.
    """
    return int(_MAP_COUNT.read_text(encoding="ascii")) // 2 * EXTENT_PAGES * PAGE_SIZE


def measure(hypervisor: str) -> Capacity:
    """Measure this host. `hypervisor` is "xen" or "embedded". Raises HypervisorError."""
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
    raise HypervisorError(
        f"Cannot determine the available memory: {_MEMINFO} has no MemAvailable line. Check that the kernel's own "
        "proc file system is mounted on /proc."
    )
