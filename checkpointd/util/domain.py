"""Describes a domain as both sides know it, its host, and its end. Hypervisor port, wire and authority use this."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

# Generations of a guest that are stored and sent (ha/ownership.py). A copy that has missed more boots than this
# counts as unrelated, and needs `checkpointd discard`.
GENERATIONS_MAX = 256

MAX_PAGES: Final = "max_pages"  # key in DomainInfo.config: the memory limit that the administrator has configured
# Frames (8 GiB) that a p2m may span in addition to twice the guest's memory limit. PVH and HVM guests have special
# pages just below 4 GiB, continue their RAM above the MMIO hole, and map grant tables and video RAM behind it.
P2M_SLACK: Final = 1 << 21
_FRAMES_PER_MIB: Final = 256


class EndReason(StrEnum):
    """Why a domain is no more. Only HOST_LOST is a failure that a standby answers by activation."""

    POWEROFF = "poweroff"
    REBOOT = "reboot"
    CRASH = "crash"
    DESTROYED = "destroyed"
    MOVED = "moved"  # somebody else saves or migrates it, and is responsible for it now
    HOST_LOST = "host-lost"


@dataclass(frozen=True, slots=True)
class HostIdentity:
    """Names a process, such as the one that runs a guest, so that nothing else can be mistaken for it.

    A pid alone is reused; with the boot id and the start time it is not. `control` is where the process takes
    orders (for an embedded host the path of its socket), empty where it takes none from outside.
    """

    boot_id: str  # /proc/sys/kernel/random/boot_id: which boot of which machine
    pid: int  # 0: the host is a whole machine
    start_time: int  # clock ticks since boot: field 22 of /proc/PID/stat
    control: str = ""

    @property
    def machine(self) -> str:
        """Names the machine and its boot, without the container that `boot_id` may name, too."""
        return self.boot_id.partition("/")[0]

    @property
    def is_machine(self) -> bool:
        """Whether the host is a whole machine, as with Xen, and not a process. Then the guest is lost only with that
        machine.
        """
        return self.pid == 0


def same_host(one: HostIdentity, other: HostIdentity) -> bool:
    """Return whether both name one process. `control` is not compared: if the guest reboots, the process goes on with
    another domain.
    """
    return (one.boot_id, one.pid, one.start_time) == (other.boot_id, other.pid, other.start_time)


def is_on(host: HostIdentity, where: HostIdentity) -> bool:
    """Return whether `host` is the process `where` or, if `where` is a machine, any process on that machine."""
    if where.is_machine:
        return host.machine == where.machine
    return same_host(host, where)


@dataclass(frozen=True, slots=True)
class DomainInfo:
    """What both sides know about a domain. It travels in HELLO, so every field is plain JSON."""

    uuid: str  # names the guest for good
    domid: int  # names the guest only as long as it lives where it is
    name: str
    nr_pfns: int  # size of the p2m in frames, holes included
    ram_pages: int  # pages that have memory behind them, at attach
    hypervisor: str  # "embedded" or "xen"
    host: HostIdentity
    # What the adapter on the other side needs to build the domain (NIC address, guest program, ...).
    config: Mapping[str, str | int | bool] = field(default_factory=dict)
    # The disks that are part of its epochs: name, such as xvda, and size in bytes. Records have a disk's place here.
    disks: Mapping[str, int] = field(default_factory=dict)

    @property
    def max_pages(self) -> int:
        """The most pages of memory that the guest can have. Unlike `nr_pfns`, the guest cannot raise this number."""
        configured = self.config.get(MAX_PAGES)
        return max(self.ram_pages, configured if isinstance(configured, int) else 0)

    @property
    def max_pfns(self) -> int:
        """The largest `nr_pfns` that is accepted for this guest."""
        return 2 * self.max_pages + P2M_SLACK

    @property
    def p2m_problem(self) -> str:
        """Why the p2m is too large to allocate bitmaps and images for; "" if it is acceptable.

        A guest can map a page at any frame number with one hypercall (XENMEM_add_to_physmap), and Xen never lowers the
        highest frame number again. Check this before anything is sized by `nr_pfns`.
        """
        if self.nr_pfns <= self.max_pfns:
            return ""
        return (
            f"its physical address space extends to {self.nr_pfns // _FRAMES_PER_MIB} MiB, and the limit for a guest "
            f"with {self.max_pages // _FRAMES_PER_MIB} MiB of memory is {self.max_pfns // _FRAMES_PER_MIB} MiB"
        )

    @property
    def promoted_term(self) -> int:
        """The term in which a standby started this embedded guest on its present host; 0: no standby did. Always 0 for
        a Xen guest, whose term is in the standby's record.
        """
        return int(self.config.get("term", 0))

    def in_term(self, term: int) -> DomainInfo:
        """Return this description, with `promoted_term` set to `term`."""
        return replace(self, config={**self.config, "term": term})


def identity_of(info: DomainInfo) -> str:
    """Return a name for this domain that no other domain ever has, not even after a reboot of its host."""
    return domain_identity(info.host, info.domid)


def domain_identity(host: HostIdentity, domid: int) -> str:
    """Return the identity_of() a domain that is still being created."""
    return f"{host.boot_id} {host.pid} {host.start_time} {domid}"


@dataclass(frozen=True, slots=True)
class CpuPolicy:
    """What a guest sees of its CPU, or the most that a host can give one. Empty: not known."""

    features: tuple[int, ...] = ()  # words of 32 bits, in the order of Xen's feature set
    leaves: tuple[int, ...] = ()  # the highest of CPUID's basic leaves, of leaf 7's subleaves, of the extended leaves
