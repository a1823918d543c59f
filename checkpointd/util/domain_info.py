"""The types that describe a domain, its host and its end, for the hypervisor backends, the wire and ha/."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Final, TypeAlias

from checkpointd.util import codec
from checkpointd.util.codec import PRINTABLE, Count, FreeText, Length, Positive, Range, Require, serializable
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.problem import Problem

# Generations of a guest that are stored and sent (ha/ownership.py). A copy that has missed more boots than this
# counts as unrelated, and needs `checkpointd discard`.
GENERATIONS_MAX = 256
DISKS_MAX: Final = 16  # of one guest (csrc/write_log.h)
DISK_NAMES_MAX: Final = 1024  # that one guest has used over time; xvda to xvdzz are 702
PFNS_MAX: Final = 1 << 36  # 256 TiB
DOMID_MAX: Final = 0x7FEF  # the highest domid of an ordinary domain (DOMID_FIRST_RESERVED - 1)
SETTING_MAX: Final = 32 << 10  # characters; a toolstack's description of a domain has a few KiB

MAX_PAGES: Final = "max_pages"  # key in DomainInfo.config: the memory limit that the administrator has configured
# Frames (8 GiB) that a p2m may span in addition to twice the guest's memory limit. PVH and HVM guests have special
# pages just below 4 GiB, continue their RAM above the MMIO hole, and map grant tables and video RAM behind it.
P2M_SLACK: Final = 1 << 21
_FRAMES_PER_MIB: Final = 256

_CANONICAL_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

Uuid: TypeAlias = Annotated[str, Require(_CANONICAL_UUID.fullmatch, "is not a UUID in canonical form")]
DomainName: TypeAlias = Annotated[str, FreeText(256)]  # toolstacks accept any text as a name
Identifier: TypeAlias = Annotated[str, Length(1, 64), PRINTABLE]
# It becomes part of the names of files, logical volumes and devices.
DiskName: TypeAlias = Annotated[Identifier, Require(re.compile(r"\w[\w.-]*", re.ASCII).fullmatch, "is not a disk name")]
Setting: TypeAlias = Annotated[str, Length(0, SETTING_MAX), PRINTABLE]
DiskSizes: TypeAlias = Annotated[Mapping[DiskName, Positive], Length(0, DISKS_MAX)]
_Settings: TypeAlias = Annotated[
    Mapping[Identifier, Setting | Annotated[int, Range(-(1 << 63), (1 << 63) - 1)] | bool], Length(0, 64)
]


@serializable
@dataclass(frozen=True, slots=True)
class DiskLineage:
    """The disk ID of each attached disk of a guest, and the last generation of each removed one (ha/ownership.py)."""

    # The disk ID of each attached disk.
    attached: Annotated[Mapping[DiskName, Identifier], Length(0, DISK_NAMES_MAX)] = field(default_factory=dict)
    # The generation that the newest volume of each removed disk has, on whichever host it is.
    removed: Annotated[Mapping[DiskName, Identifier], Length(0, DISK_NAMES_MAX)] = field(default_factory=dict)


class ArbiterKind(StrEnum):
    """Which arbiter decides a guest's owner and terms (ha/term.py). The terms of different arbiters are unrelated."""

    PAIR = "pair"  # its two daemons, by a fence or a handover
    CLUSTER = "cluster"  # the agents, by a compare-and-swap in etcd


class DomainState(StrEnum):
    """The state of a guest's domain on one host. The paused domain of a replica counts as absent."""

    ABSENT = "absent"
    RUNNING = "running"  # also while it is suspended for a checkpoint
    PAUSED = "paused"
    ENDED = "ended"  # it has shut down, and was neither destroyed nor restarted
    UNKNOWN = "unknown"  # it is being created or destroyed, or the hypervisor does not respond


class EndReason(StrEnum):
    """Why a domain has ended. Only HOST_LOST causes a failover."""

    POWEROFF = "poweroff"
    REBOOT = "reboot"
    CRASH = "crash"
    DESTROYED = "destroyed"
    MOVED = "moved"  # another program saves or migrates it, and is now responsible for it
    HOST_LOST = "host-lost"


# The ends that were not requested. A host that reports HOST_LOST has only lost the process of an embedded guest.
CRASHES: Final = (EndReason.CRASH, EndReason.HOST_LOST)


@serializable
@dataclass(frozen=True, slots=True)
class HostIdentity:
    """Identifies a process, such as the one that runs a guest. Unlike a pid, this identity is never reused."""

    boot_id: Annotated[str, Length(0, 64), PRINTABLE]  # see proc.boot_id()
    pid: Annotated[int, Range(0, (1 << 31) - 1)]  # 0: the host is an entire machine
    start_time: Count  # clock ticks since boot: field 22 of /proc/PID/stat
    control: Annotated[str, Length(0, 256), PRINTABLE] = ""  # path of the process's control socket; "": it has none

    @property
    def machine(self) -> str:
        """The boot ID of the machine, without the container that `boot_id` may include."""
        return self.boot_id.partition("/")[0]

    @property
    def is_machine(self) -> bool:
        """Whether this identity names an entire machine, as for the host of a Xen guest, and not a single process."""
        return self.pid == 0


def same_host(one: HostIdentity, other: HostIdentity) -> bool:
    """Return whether both identify the same process or machine. The path of the control socket is not compared, because
    a guest's reboot changes it.
    """
    return (one.boot_id, one.pid, one.start_time) == (other.boot_id, other.pid, other.start_time)


def is_on(host: HostIdentity, where: HostIdentity) -> bool:
    """Return whether `host` is the same process as `where`, or runs on the machine that `where` identifies."""
    if where.is_machine:
        return host.machine == where.machine
    return same_host(host, where)


@serializable
@dataclass(frozen=True, slots=True)
class DomainInfo:
    """The description of a domain that the primary sends in HELLO."""

    uuid: Uuid  # identifies the guest permanently
    domid: Annotated[int, Range(0, DOMID_MAX)]  # valid only for this domain on this host
    name: DomainName
    nr_pfns: Annotated[int, Range(1, PFNS_MAX)]  # size of the p2m in frames, holes included
    ram_pages: Count  # populated pages when the engine attached
    hypervisor: Annotated[str, Length(1, 32), PRINTABLE]  # "embedded" or "xen"
    host: HostIdentity
    # What the secondary's backend needs to build the domain (NIC address, guest program, ...).
    config: _Settings = field(default_factory=dict)
    # The size in bytes of each replicated disk, by its name, such as xvda. Write records refer to a disk by its index.
    disks: DiskSizes = field(default_factory=dict)

    @property
    def restore_config(self) -> str:
        """The JSON from which a host checks whether it can restore the guest (Hypervisor.check_can_restore()).

        That is libxl's configuration, or this entire description for an embedded guest.
        """
        return codec.dumps(self).decode() if self.hypervisor == "embedded" else str(self.config.get("xl", ""))

    @property
    def max_pages(self) -> int:
        """The most pages of memory that the guest can have. The guest cannot raise this, unlike the size of its p2m."""
        configured = self.config.get(MAX_PAGES)
        return max(self.ram_pages, configured if isinstance(configured, int) else 0)

    @property
    def vcpus(self) -> int:
        """The most vCPUs that the guest can have."""
        configured = self.config.get("vcpus")
        return max(1, configured if isinstance(configured, int) else 0)

    @property
    def is_virtio(self) -> bool:
        """Whether this is a virtio guest, which is recognized by its device model, qemu-checkpointd."""
        return "/qemu-checkpointd" in str(self.config.get("xl", ""))

    @property
    def xen_version(self) -> str:
        """The version of the Xen that runs the guest, such as "4.17"; "": none."""
        return str(self.config.get("xen", ""))

    @property
    def cpu(self) -> CpuPolicy:
        """The CPU features of the running domain. Empty unless Hypervisor.with_requirements() has added them."""
        return CpuPolicy.parse(str(self.config.get("cpu", "")))

    @property
    def host_cpu(self) -> CpuPolicy:
        """The CPU features that the domain's host offers.

        Empty unless Hypervisor.with_requirements() has added them.
        """
        return CpuPolicy.parse(str(self.config.get("host_cpu", "")))

    @property
    def emulator(self) -> str | None:
        """The QEMU version that a restore of the guest must be compatible with. "": unknown; None: none is required."""
        return str(self.config["emulator"]) if "emulator" in self.config else None

    @property
    def needs_same_series(self) -> bool:
        """Whether a restore needs the same QEMU release series, because a later one changes the machine type."""
        return bool(self.config.get("same_series"))

    def requiring(
        self,
        cpu: CpuPolicy | None,
        emulator: str | None,
        *,
        same_series: bool = False,
        host_cpu: CpuPolicy | None = None,
    ) -> DomainInfo:
        """Return a copy that records what a restore of the guest needs: the `cpu` features, the QEMU version
        `emulator`, and whether QEMU must be of the `same_series`. `host_cpu`: the features of the guest's present host.
        """
        new = {"cpu": cpu, "emulator": emulator, "same_series": same_series or None, "host_cpu": host_cpu}
        kept = {key: value for key, value in self.config.items() if key not in new}
        return replace(self, config=kept | {key: str(value) for key, value in new.items() if value is not None})

    def for_boot(self) -> DomainInfo:
        """Return this description without the CPU and QEMU requirements, which apply to a restore but not to a boot."""
        return self.requiring(None, None)

    @property
    def max_pfns(self) -> int:
        """The largest p2m, in page frames, that is accepted for this guest: twice its maximum memory, plus a margin."""
        return 2 * self.max_pages + P2M_SLACK

    @property
    def p2m_problem(self) -> Problem | None:
        """The problem if the guest's p2m is too large to allocate bitmaps and images for, and otherwise None.

        A guest can map a page at any frame number with one hypercall (XENMEM_add_to_physmap), and Xen never lowers the
        highest frame number again. Check this before anything is sized by `nr_pfns`.
        """
        if self.nr_pfns <= self.max_pfns:
            return None
        return Problem(
            "address-space-too-large",
            f"The guest's physical address space extends to {self.nr_pfns // _FRAMES_PER_MIB} MiB, and the limit for a "
            f"guest with {self.max_pages // _FRAMES_PER_MIB} MiB of memory is {self.max_pfns // _FRAMES_PER_MIB} MiB.",
        )

    @property
    def promoted_term(self) -> int:
        """The term in which a failover started this embedded guest on its present host; 0: none did. Always 0 for a
        Xen guest, whose term is in the ownership record.
        """
        return int(self.config.get("term", 0))

    def in_term(self, term: int) -> DomainInfo:
        """Return a copy that records `term` as the one in which a failover has started this embedded guest."""
        return replace(self, config={**self.config, "term": term})


def identity_of(info: DomainInfo) -> str:
    """Return a name for this domain that no other domain ever has, not even after a reboot of its host."""
    return domain_identity(info.host, info.domid)


def domain_identity(host: HostIdentity, domid: int) -> str:
    """Return the unique name of the domain `domid` on `host`, as identity_of() does, before it has a DomainInfo."""
    return f"{host.boot_id} {host.pid} {host.start_time} {domid}"
