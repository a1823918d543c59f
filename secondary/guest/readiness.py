"""The readiness check: could this host keep a guest's replica, and start the guest from it?

assess() has the rules, and is pure. The guest's needs are its DomainInfo, and ReadinessCheck gathers the host's facts.
The rules serve `checkpointd check`, the handshake, the cluster's choice of a standby, and `status`. A result may be
read on any host, so its text refers to "the secondary".
"""

from __future__ import annotations

import logging
import os
import shlex
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from checkpointd.daemon.config import SecondaryOptions
from checkpointd.daemon.status import ReplicaStatus
from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, Capacity, Hypervisor
from checkpointd.hypervisor.capacity import COMPARATOR_MEMORY, PER_PFN, available_memory, total_memory
from checkpointd.native import checksums
from checkpointd.secondary.receive.budget import ReceiveBuffer
from checkpointd.secondary.replica import spill
from checkpointd.util.check_result import (
    MIB,
    CheckResult,
    Verdict,
    first_refusal,
    mib,
    ok,
    refused,
    unknown,
    warning,
    without_memory,
)
from checkpointd.util.cpu_policy import CpuPolicy, cpuid_setting
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import HypervisorError, RefusedError, problem_of
from checkpointd.util.problem import Problem
from checkpointd.util.proc import is_this_boot

log = logging.getLogger(__name__)

# Xen's overhead for a domain: HAP page tables as libxl sizes them, 1 MiB per vCPU and 8 KiB per MiB (libs/light: paging
# memory), and a rounded-up allowance for the domain itself.
PER_VCPU: Final = MIB
PAGING_SHARE: Final = 128
PER_DOMAIN: Final = 4 * MIB
# Bytes of host memory per pfn of the largest p2m. Six bitmaps then take at most a sixteenth of the memory.
MEMORY_PER_PFN: Final = 12
# Bytes of checksums for each page: the replica's, and the pre-copy buffer's, which may cover every page in a resync.
PER_PAGE: Final = 2 * checksums.SIZE
EMULATOR_MEMORY: Final = 32 * MIB  # of dom0; an estimate of the least with which xl and QEMU start


@dataclass(frozen=True, slots=True)
class HostFacts:
    """The facts about the secondary's host on which one guest's readiness check is based. Sizes are in bytes. A rule is
    skipped if its fact is None.
    """

    options: SecondaryOptions
    hypervisor: str
    memory_total: int
    is_guests_host: bool = False
    obstacle: Problem | None = None  # a setting that is denied, or a file, device or program that is unusable
    capacity: Capacity | None = None
    other_cpus: Sequence[CpuPolicy] = ()  # of the cluster's other hosts
    replicas: Mapping[str, ReplicaStatus] = field(default_factory=dict)  # of the admitted guests, by UUID
    retained: Mapping[str, int] = field(default_factory=dict)  # see SecondaryStatus.retained_bytes
    # Gathering the following may block.
    emulator: str | None = None  # the version of QEMU; "": unknown
    journal_dir_free: int | None = None  # None also if no journal has to be created
    state_dir_free: int | None = None


# -------------------------------------------------------------------- the rules


def assess(guest: DomainInfo, host: HostFacts, *, colo: bool = False, memory: bool = True) -> Iterator[CheckResult]:
    """Check whether `host` could keep and start the guest, and yield the result of each rule that applies. `colo` can
    add a warning, but never a refusal. Without `memory`, check only that it could boot the guest, as a mirrored one.
    """
    if guest.hypervisor != host.hypervisor:
        message = f"The guest needs the hypervisor {guest.hypervisor}, but the secondary uses {host.hypervisor}."
        yield _refused("hypervisor", Problem("hypervisor-mismatch", message, "Use one --hypervisor on both hosts."))
        return
    if host.is_guests_host:
        message = f"{guest.name} runs on the secondary's own host."
        yield _refused("guest", Problem("standby-is-owner", message, "Set --secondary to another host."))
    if too_large := guest.p2m_problem:
        yield _refused("address space", replace(too_large, hint="Restart the guest."))
    elif memory and guest.nr_pfns * MEMORY_PER_PFN > host.memory_total:
        message = f"The guest's address space ({guest.nr_pfns} pfns) is too large for the secondary's host."
        yield _refused("memory", Problem("insufficient-memory", message, "Add memory to that host."))
    elif host.capacity:
        yield _memory(guest, host, host.capacity, colo=colo) if memory else _boot_memory(guest, host, host.capacity)
    yield from _compatibility(guest, host) if memory else map(without_memory, _compatibility(guest, host))
    if host.obstacle:
        yield _refused("restore", host.obstacle)
    yield from (_refused("disk space", problem) for problem in _disk_shortages(guest, host))
    yield from _spill_space(guest, host) if memory else ()


def _compatibility(guest: DomainInfo, host: HostFacts) -> Iterator[CheckResult]:
    """Check that the host's Xen, CPU and QEMU could resume the guest. A boot works with any."""
    if host.capacity and host.capacity.xen:
        yield _version("Xen", guest.xen_version, host.capacity.xen)
        yield check_cpu(guest, host.capacity.cpu, host.other_cpus)
    if guest.emulator is not None and host.emulator is not None:
        yield _version("QEMU", guest.emulator, host.emulator, same_series=guest.needs_same_series)


def _refused(name: str, problem: Problem) -> CheckResult:
    return refused(f"peer {name}", problem.code, problem.message, problem.hint, RefusedError)


def _boot_memory(guest: DomainInfo, host: HostFacts, capacity: Capacity) -> CheckResult:
    """Check that the host has the memory to boot the guest, once any replica of it is freed."""
    ram, own = guest.ram_pages * PAGE_SIZE, host.replicas.get(guest.uuid)
    others = [each for uuid, each in host.replicas.items() if uuid != guest.uuid]
    if capacity.xen:
        needed, free = _domain_growth(ram, guest.vcpus, capacity.domains.get(guest.uuid)), _unassigned(others, capacity)
    else:
        needed = max(0, ram - (own.replica_bytes if own else 0) - host.retained.get(guest.uuid, 0))
        free = max(0, capacity.memory_free - _reserved(others, capacity))
    message = f"A boot of the guest needs another {mib(needed)} on the secondary, where {mib(free)} are available."
    if needed > free:
        return _refused("memory", Problem("insufficient-memory", message, "Stop a guest there, or add memory."))
    return ok("peer memory", message)


def _memory(guest: DomainInfo, host: HostFacts, capacity: Capacity, *, colo: bool) -> CheckResult:
    """Check that the host has the memory for the guest's replica. What the guest has yet to allocate must fit into the
    free memory, less what the other guests have yet to allocate. Buffers and a secondary VM only cause a warning: they
    are allocated on demand, and rarely in full.
    """
    options, ram, own = host.options, guest.ram_pages * PAGE_SIZE, host.replicas.get(guest.uuid)
    others = [each for uuid, each in host.replicas.items() if uuid != guest.uuid]
    growth = ram - (own.replica_bytes if own else 0)
    # Xen's share of retained memory is in `capacity.domains`, because the destroyed domain still has it.
    needed = _replica_cost(growth, capacity) - _local_cost(min(growth, host.retained.get(guest.uuid, 0)), capacity)
    needed += 0 if own else PER_PFN * guest.nr_pfns
    reserved = _reserved(others, capacity)
    free = max(0, capacity.memory_free - reserved)
    place = "in the secondary's dom0" if capacity.xen else "on the secondary"
    message = f"The replica needs another {mib(needed)} {place}, where {mib(free)} are available."
    if reserved:
        message += f" Other replicas have reserved {mib(reserved)}."
    # A Xen guest is started in a complete replica as it is. An embedded guest makes it grow, as does `configure`.
    is_complete = own is not None and own.committed_epoch is not None and own.copy_to_promote != "disks"
    is_startable = bool(capacity.xen and own and is_complete and ram <= own.reserved_bytes)
    if needed > free and not is_startable:
        return _refused("memory", Problem("insufficient-memory", message, "Add memory there."))
    if guest.emulator is not None and capacity.memory_free < EMULATOR_MEMORY:
        message = f"The secondary's dom0 has less than {mib(EMULATOR_MEMORY)} available, so QEMU may fail to start."
        return _refused("memory", Problem("insufficient-memory", message, "Add memory there."))

    if capacity.xen:
        domain = _domain_growth(ram, guest.vcpus, capacity.domains.get(guest.uuid))
        if is_startable and own and own.replica_domid is not None:
            domain = 0  # the guest may have ballooned down since its HELLO
        unassigned = _unassigned(others, capacity)
        message += f" Its domain needs another {mib(domain)} from Xen, which has {mib(unassigned)} available."
        if domain > unassigned:
            hint = "Stop a guest on that host, reduce its dom0_mem, or add memory to it."
            return _refused("memory", Problem("insufficient-memory", message, hint))
    mapped = ram + sum(each.reserved_bytes for each in others)
    mapped += sum(size for uuid, size in host.retained.items() if uuid != guest.uuid and uuid not in host.replicas)
    if capacity.mappable is not None and mapped > capacity.mappable and not is_startable:
        message = f"The secondary can map {mib(capacity.mappable)}, and its replicas would have {mib(mapped)}."
        count = 1 << (2 * mapped // (EXTENT_PAGES * PAGE_SIZE)).bit_length()  # see capacity.mappable()
        hint = f"Run `sysctl vm.max_map_count={count}` there, and add the setting to /etc/sysctl.d."
        return _refused("memory", Problem("insufficient-memory", message, hint))

    buffers = ReceiveBuffer.of_host(options, host.memory_total).maximum(1 + len(others))
    buffers += mapped // PAGE_SIZE * spill.INDEX_BYTES
    vm = _secondary_vm_memory(guest, options) if colo else 0
    if needed + buffers + vm <= free:
        return ok("peer memory", message)
    return warning(
        "peer memory",
        "peer-memory-tight",
        f"{message} The secondary may run out of memory under load: its buffers can take {mib(buffers)}"
        + (f", and COLO mode {mib(vm)}." if colo else "."),
        f"Add {mib(needed + buffers + vm - free)} to that host (with Xen, to dom0)"
        + (", or reduce its --disk-journal." if colo else "."),
    )


def reclaimable(guest: DomainInfo, host: HostFacts) -> list[str]:
    """Return the UUIDs of the other guests whose retained memory may be freed for this guest, oldest first. These are
    all guests that have retained memory and no session.
    """
    return [uuid for uuid in host.retained if uuid != guest.uuid and uuid not in host.replicas]


def reclaimed(guest: DomainInfo, host: HostFacts) -> HostFacts:
    """Return `host` as it would be after freeing the retained memory of all other guests that have no session."""
    capacity, freed = host.capacity, reclaimable(guest, host)
    if capacity is None or not freed:
        return host
    local = sum(_local_cost(host.retained[uuid], capacity) for uuid in freed)
    in_domains = sum(capacity.domains.get(uuid, 0) for uuid in freed) if capacity.xen else local
    capacity = replace(
        capacity, memory_free=capacity.memory_free + local, guest_memory_free=capacity.guest_memory_free + in_domains
    )
    return replace(host, capacity=capacity, retained={u: size for u, size in host.retained.items() if u not in freed})


def drill_shortage(guest: DomainInfo, buffers: int, capacity: Capacity, replicas: list[ReplicaStatus]) -> str | None:
    """Return why a drill's copy of the guest and `buffers` more bytes do not fit into this host's memory, or None. The
    memory that the `replicas` have yet to allocate does not count as free.
    """
    # The guest may have ballooned up since its HELLO.
    ram = max([guest.ram_pages * PAGE_SIZE, *(each.replica_bytes for each in replicas if each.uuid == guest.uuid)])
    needed, free = _domain_growth(ram, guest.vcpus, None), _unassigned(replicas, capacity)
    if capacity.xen and needed > free:
        return f"The copy needs {mib(needed)} from Xen, which has {mib(free)} available. Move a guest off the standby."
    # The copy is mapped only while it is filled, so it may use half of the mappings that replicas leave free.
    mapped = ram + sum(each.reserved_bytes for each in replicas)
    if capacity.mappable is not None and mapped > 1.5 * capacity.mappable:
        return "The secondary cannot map the copy beside its replicas. Double vm.max_map_count on the standby."
    needed, free = buffers + _local_cost(ram, capacity), max(0, capacity.memory_free - _reserved(replicas, capacity))
    if needed > free:
        return f"The secondary needs {mib(needed)}, and {mib(free)} are available. Free memory, or reduce --buffer."
    return None


def _local_cost(ram: int, capacity: Capacity) -> int:
    """Return the bytes of host memory that `ram` bytes of a guest take. On Xen, that is only their mappings in dom0."""
    return max(0, ram) // PAGE_SIZE * (capacity.mapping_cost if capacity.xen else PAGE_SIZE)


def _replica_cost(ram: int, capacity: Capacity) -> int:
    """Return the bytes of host memory (on Xen, dom0's) that a replica of `ram` bytes takes, with its page checksums."""
    return _local_cost(ram, capacity) + max(0, ram) // PAGE_SIZE * PER_PAGE


def _reserved(replicas: Iterable[ReplicaStatus], capacity: Capacity) -> int:
    """Return the bytes of the host's free memory (on Xen, dom0's) that these replicas have yet to allocate."""
    return sum(_replica_cost(each.reserved_bytes - each.replica_bytes, capacity) for each in replicas)


def _unassigned(replicas: Iterable[ReplicaStatus], capacity: Capacity) -> int:
    """Return the bytes of Xen's free memory that remain once the domains of these replicas have all their pages."""
    promised = sum(_domain_growth(each.reserved_bytes, 1, capacity.domains.get(each.uuid)) for each in replicas)
    return max(0, capacity.guest_memory_free - promised)


def _domain_growth(ram: int, vcpus: int, allocated: int | None) -> int:
    """Return the bytes that Xen has yet to assign to a domain with `ram` bytes, of which it has `allocated` already. If
    that is None, the domain does not exist, and the result includes Xen's overhead for it.
    """
    if allocated is None:
        return ram + ram // PAGING_SHARE + PER_VCPU * vcpus + PER_DOMAIN
    return max(0, ram - allocated)


def _secondary_vm_memory(guest: DomainInfo, options: SecondaryOptions) -> int:
    """Return the most bytes that COLO adds: the comparator, the disk overlay, and a second copy of the guest."""
    return COMPARATOR_MEMORY + (options.disk_journal if guest.disks else 0) + guest.ram_pages * PAGE_SIZE


def _version(program: str, guests: str, hosts: str, *, same_series: bool = False) -> CheckResult:
    """Check that the secondary's `program` (Xen or QEMU), of version `hosts`, can restore a guest that runs under
    version `guests`.

    Both programs load only state from the same or an earlier release series, such as 7.2, whatever the patch release.
    With `same_series`, a later series on the secondary is refused too.
    """

    def numbers(version: str) -> list[int]:
        return [int(part[:9]) for part in version.split(".")[:2] if part.isdecimal()]

    if not guests or not hosts:
        message = f"One of the hosts does not report its version of {program}."
        return unknown(f"peer {program}", "version-unknown", message, "The secondary needs the same or a later one.")
    if numbers(hosts) < numbers(guests):
        message = f"{program} {hosts} on the secondary is older than the guest's {guests}, and cannot restore it."
        return _refused(program, Problem("peer-version-older", message, f"Upgrade {program} on that host."))
    if same_series and numbers(hosts) != numbers(guests):
        message = f"{program} {hosts} on the secondary emulates another machine than the guest's {guests}."
        hint = f"Install the same release of {program} on both hosts, and restart the guest."
        return _refused(program, Problem("peer-machine-differs", message, hint))
    return ok(f"peer {program}", f"{program} {hosts} on the secondary can restore a guest of {program} {guests}.")


def check_cpu(guest: DomainInfo, host: CpuPolicy, others: Sequence[CpuPolicy]) -> CheckResult:
    """Check that the CPU of `host` has each feature and each CPUID leaf of the guest's. A refusal suggests a `cpuid`
    setting that also suits the `others`, the CPUs of the cluster's other hosts.
    """
    cpu = guest.cpu
    if not cpu.features or not host.features or len(host.leaves) != len(cpu.leaves):
        return unknown(
            "peer CPU",
            "cpu-unknown",
            "One of the hosts does not report its CPU features.",
            "Compare `xl info hw_caps` on both hosts. The secondary needs every feature that the guest uses.",
        )
    if cpu.vendor != host.vendor:
        message = "The secondary's CPU is from another vendor than the guest's, so the guest cannot resume on it."
        return _refused("CPU", Problem("cpu-features-missing", message, "Use hosts with CPUs from one vendor."))
    if host.address_bits and guest.nr_pfns * PAGE_SIZE > 1 << host.address_bits:
        message = f"The secondary's CPU cannot address the guest's memory above {1 << host.address_bits >> 30} GiB."
        hint = "Use another standby, or restart the guest with less memory."
        return _refused("CPU", Problem("cpu-features-missing", message, hint))
    if cpu.fits(host):
        return ok("peer CPU", "The secondary supports all of the guest's CPU features.")
    count = sum(bits.bit_count() for bits in cpu.missing_on(host).values())
    what = f"{count} of the guest's CPU features" if count else "all of the guest's CPUID leaves"
    name, file = shlex.quote(guest.name), shlex.quote(f"/etc/xen/{guest.name}.cfg")
    hint = (
        "Add this setting at the end of the guest's file, in place of any other cpuid setting: "
        f"{cpuid_setting(cpu, (host, guest.host_cpu, *others), guest.restore_config)} Then restart the guest: if it is "
        f"in a cluster, with `checkpointd configure {name} {file} --restart`, and otherwise with "
        f"`xl shutdown -ww {name} && xl create {file}`."
    )
    message = f"The secondary does not support {what}, so the guest could crash after a failover."
    return _refused("CPU", Problem("cpu-features-missing", message, hint))


def _disk_shortages(guest: DomainInfo, host: HostFacts) -> Iterator[Problem]:
    options = host.options
    if (free := host.journal_dir_free) is not None and (needed := 2 * options.disk_journal) > free:
        message = f"The guest's disk journal needs {mib(needed)} in {options.state_dir}, and {free >> 20} MiB are free."
        yield Problem("no-journal-space", message, "Free some space there, or reduce --disk-journal.")


def _spill_space(guest: DomainInfo, host: HostFacts) -> Iterator[CheckResult]:
    """Yield a warning if the state directory is too small for the spill files of the largest epochs, in which all
    guests change all of their memory. That can happen during an outage.
    """
    options, free = host.options, host.state_dir_free
    others = sum(each.reserved_bytes for uuid, each in host.replicas.items() if uuid != guest.uuid)
    ram = guest.ram_pages * PAGE_SIZE + others
    if free is None or ram <= ReceiveBuffer.of_host(options, host.memory_total).precopy.limit:
        return
    needed = ram + spill.RESERVE + (0 if host.journal_dir_free is None else 2 * options.disk_journal)
    if needed > free:
        yield warning(
            "peer disk space",
            "peer-spill-space-low",
            f"The largest epochs of the secondary's guests need {mib(needed)} in {options.state_dir}, and "
            f"{free >> 20} MiB are free. A guest is unprotected during an epoch that does not fit.",
            f"Add {mib(needed - free)} to that file system.",
        )


# -------------------------------------------------------------------- the facts


class ReadinessCheck:
    """Checks whether this host could keep a guest's replica, and start the guest from it. Thread-safe. Each argument
    `memory` is as for assess().
    """

    def __init__(
        self,
        options: SecondaryOptions,
        hypervisor: Hypervisor,
        replicas: Callable[[], Iterable[ReplicaStatus]],
        retained: Callable[[], Mapping[str, int]] = dict,
        other_cpus: Sequence[CpuPolicy] = (),
    ) -> None:
        """Create the check of whether this host could keep and start a guest. `replicas` returns the status of each
        guest of its secondary, and `retained` the bytes of retained memory by UUID. Both may be called on any thread.
        `other_cpus` are the CPUs of the cluster's other hosts.
        """
        self._other_cpus = other_cpus
        self._options = options
        self._hypervisor = hypervisor
        self._replicas = replicas
        self._retained = retained
        self._memory_total = total_memory()
        self._most_available = available_memory()
        self._spill_warning_logged = False

    def results(self, guest: DomainInfo, *, colo: bool = False, memory: bool = True) -> list[CheckResult]:
        """Check whether this host could keep and start the guest, and return each rule's result. `colo`: also count the
        memory of a secondary VM. Takes about a second, and blocks if a file system hangs.
        """
        facts = self._configured(guest, resolve=True)
        # A probe runs guest settings.
        if first_refusal(assess(guest, replace(facts, is_guests_host=False), memory=memory)) is None:
            try:
                facts = reclaimed(guest, self._measured(self._probed(guest, facts)))
            except HypervisorError as error:
                facts = replace(facts, obstacle=problem_of(error))
        return list(assess(guest, facts, colo=colo, memory=memory))

    def problem(self, guest: DomainInfo, *, strict: bool = False, memory: bool = True) -> Problem | None:
        """Return the first reason why this host could not keep the guest's replica or start the guest, or None. With
        `strict`, an inconclusive test counts as a reason. May block. Also logs, once, a lack of space for spill files.
        """
        results = self.results(guest, memory=memory)
        for each in results:
            if each.code == "peer-spill-space-low" and not self._spill_warning_logged:
                self._spill_warning_logged = True
                log.warning("%s %s", each.message, each.hint)
        unknowns = (each for each in results if strict and each.verdict is Verdict.UNKNOWN)
        problems = (Problem("readiness-check-failed", each.message, each.hint) for each in unknowns)
        return first_refusal(results) or next(problems, None)

    def problem_without_blocking(
        self, guest: DomainInfo, *, admitted: bool = False, memory: bool = True
    ) -> Problem | None:
        """Return the first reason why this host could not be the guest's standby, or None. Skips the tests that could
        block the calling thread, and those of free capacity if the guest is `admitted` here already.
        """
        return first_refusal(self.results_without_blocking(guest, admitted=admitted, memory=memory))

    def results_without_blocking(
        self, guest: DomainInfo, *, admitted: bool = False, memory: bool = True
    ) -> Iterator[CheckResult]:
        """Test whether this host could be the guest's standby, without using a file system or another process.

        `admitted`: the guest has a replica here or has failed over, so skip the tests of free capacity too. Its primary
        must be able to reconnect, or be refused for its term, however little memory is left.
        """
        facts = self._configured(guest, resolve=False)
        if not admitted:
            with suppress(HypervisorError):  # a refusal ends the primary, and problem() reports an error that lasts
                facts = reclaimed(guest, self._measured(facts))
        return assess(guest, facts, memory=memory)

    def boot_shortage(self, guest: DomainInfo) -> Problem | None:
        """Return a problem if this host is known to lack the memory to boot the guest now. What other guests have only
        reserved counts as free. Never blocks.
        """
        with suppress(HypervisorError):
            facts = reclaimed(guest, self._measured(self._configured(guest, resolve=False)))
            own = {uuid: each for uuid, each in facts.replicas.items() if uuid == guest.uuid}
            if facts.capacity:
                return first_refusal([_boot_memory(guest, replace(facts, replicas=own), facts.capacity)])
        return None

    def displaced_by(self, guest: DomainInfo) -> list[str]:
        """Return the UUIDs of the guests whose retained memory has to be freed for this guest's replica. The list is
        empty if the replica fits anyway. Never blocks.
        """
        if self._retained().keys() - {guest.uuid}:
            with suppress(HypervisorError):
                facts = self._measured(self._configured(guest, resolve=False))
                return reclaimable(guest, facts) if first_refusal(assess(guest, facts)) else []
        return []

    def secondary_vm_shortage(self, guests: Sequence[DomainInfo], replica_bytes: int) -> str | None:
        """Return why the secondary VMs of `guests` do not fit beside replicas of `replica_bytes`; None: they do.

        The VMs' memory use varies, so their maximum is compared with a fixed limit instead of the free memory: the
        host's total memory less the replicas. On Xen, where COLO keeps the checkpoints in dom0, the limit is the most
        memory that was ever found available in dom0.
        """
        needed = sum(_secondary_vm_memory(guest, self._options) for guest in guests)
        in_dom0 = any(guest.host.is_machine for guest in guests)
        if in_dom0 and needed > self._most_available:
            with suppress(OSError):  # out of descriptors
                self._most_available = max(self._most_available, available_memory())
        left = self._most_available if in_dom0 else self._memory_total - replica_bytes
        if needed <= left:
            return None
        return (
            f"The secondary's host has {max(left, 0) >> 20} MiB of memory beside its replicas, and its guests in COLO "
            f"mode need {needed >> 20} MiB. Add memory to that host (with Xen, to dom0), or reduce its --disk-journal."
        )

    def drill_shortage(self, guest: DomainInfo, buffers: int) -> tuple[str | None, list[str]]:
        """Return why a drill does not fit into this host's memory (None if it does), and the UUIDs of the guests whose
        retained memory has to be freed for it. Never blocks. Raises HypervisorError.
        """

        def shortage(host: HostFacts) -> str | None:
            assert host.capacity is not None, "it was measured"
            return drill_shortage(guest, buffers, host.capacity, [*host.replicas.values()])

        facts = self._measured(HostFacts(self._options, self._hypervisor.name, self._memory_total))
        return shortage(reclaimed(guest, facts)), reclaimable(guest, facts) if shortage(facts) else []

    def _configured(self, guest: DomainInfo, *, resolve: bool) -> HostFacts:
        """Return the facts about this host that follow from its options, such as whether they allow the guest's
        settings. `resolve`: also check the targets of the guest's paths, which may block on a file system.
        """
        is_guests_host = guest.host.is_machine and is_this_boot(guest.host.boot_id)
        facts = HostFacts(self._options, self._hypervisor.name, self._memory_total, is_guests_host)
        facts = replace(facts, other_cpus=self._other_cpus)
        try:
            self._hypervisor.require_allowed(guest, resolve=resolve)
        except HypervisorError as error:
            return replace(facts, obstacle=Problem("guest-settings-denied", str(error)))
        return facts

    def _measured(self, facts: HostFacts) -> HostFacts:
        """Return `facts` with the host's current capacity, replicas and retained memory. Raises HypervisorError."""
        capacity = self._hypervisor.capacity()  # first, so that a replica that grows meanwhile is not counted twice
        retained = self._retained()  # before the replicas, for the same reason
        return replace(facts, capacity=capacity, replicas=self._admitted(), retained=retained)

    def _admitted(self) -> dict[str, ReplicaStatus]:
        return {each.uuid: each for each in self._replicas() if each.reserved_bytes}

    def _probed(self, guest: DomainInfo, facts: HostFacts) -> HostFacts:
        """Return `facts` with the results of the checks that need a file system or another process. May block."""
        hypervisor, options, own = self._hypervisor, self._options, self._admitted().get(guest.uuid)
        obstacle = hypervisor.check_can_restore(guest.restore_config)
        if guest.emulator is not None:
            facts = replace(facts, emulator=hypervisor.emulator_version(guest.restore_config))
        if guest.disks:
            journal = journal_of(hypervisor.records(options.state_dir).host_dir, guest.uuid)
            if own is None:  # a session opens the volumes and the journal itself, and monitors them
                obstacle = self._check_volumes(guest) or obstacle
                facts = replace(facts, journal_dir_free=None if journal.exists() else _free_space(journal))
            elif own.committed_epoch is not None and not os.access(f"{journal.parent}/", os.W_OK):
                message = f"{journal.parent} is not a writable directory, so a failover could not record its progress."
                obstacle = obstacle or Problem("record-unwritable", message, "Check its file system.")
        return replace(facts, obstacle=obstacle, state_dir_free=_free_space(options.state_dir))

    def _check_volumes(self, guest: DomainInfo) -> Problem | None:
        try:
            if not self._hypervisor.creates_volumes:
                self._hypervisor.volumes(guest)
        except HypervisorError as error:
            return Problem("disks-unusable", str(error))
        return None


def _free_space(path: Path) -> int:
    """Return the bytes that are available at a path, which need not exist yet."""
    for directory in (path, *path.parents):
        with suppress(OSError):
            return shutil.disk_usage(directory).free
    return 0
