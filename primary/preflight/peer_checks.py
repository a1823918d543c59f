"""Checks whether the secondary and its host could fail over the guest (pure)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.units import format_duration
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.capacity import secondary_vm_memory
from checkpointd.primary.preflight.result import MIB, PER_PFN, CheckResult, mib, ok, refused, unknown, warning
from checkpointd.util.domain_info import CpuPolicy
from checkpointd.util.errors import CheckpointdError, FenceError, RefusedError, SplitBrainError, WireError
from checkpointd.wire.messages import CheckReply, FenceStatus, parse_words

if TYPE_CHECKING:
    from checkpointd.primary.preflight.facts import DomainFacts, Facts, PeerFacts, PrimaryConfig

# Xen's overhead for a guest: HAP page tables as libxl sizes them, 1 MiB per vcpu and 8 KiB per MiB (libs/light: paging
# memory), and a rounded-up allowance for the domain itself.
PER_VCPU: Final = MIB
PAGING_SHARE: Final = 128
PER_DOMAIN: Final = 4 * MIB
# The multiple of the guest's memory that xl may buffer: MAX_EPOCH_GROWTH of hypervisor/xen/restore/feed.py.
XL_ROUNDS: Final = 2
# A larger clock skew makes the logs of the two hosts hard to compare. Nothing else depends on it.
MAX_CLOCK_SKEW_NS: Final = 1_000_000_000


def check_secondary(peer: PeerFacts, facts: Facts) -> Iterator[CheckResult]:
    reply, domain = peer.reply, facts.domain
    if problem := peer.bulk_problem:
        yield refused("ports", problem.code, problem.message, problem.hint, WireError)
    else:
        yield ok("ports", f"{facts.config.secondary} responds on both ports.")
    for name, shared in (("link", peer.shared_link), ("peer link", reply.shared_link)):
        if shared:
            yield warning(name, shared.code, shared.message, shared.hint)
    yield _versions(reply, facts)
    if not isinstance(domain, CheckpointdError | None):
        if domain.engine and domain.engine.protects and domain.engine.secondary == facts.config.secondary:
            # The secondary's free memory already excludes the replica and the warm domain.
            yield ok("peer memory", f"The replica is allocated, and {mib(reply.memory_free)} are still free.")
        else:
            yield _memory(domain, reply, colo=facts.config.colo)
        if facts.hypervisor == "xen":
            yield check_cpu(domain.cpu, CpuPolicy(parse_words(reply.cpu_features), parse_words(reply.cpu_leaves)))
            if domain.build and domain.build.kind == "hvm":
                local = "" if isinstance(facts.capacity, CheckpointdError | None) else facts.capacity.emulator
                yield check_device_model(local, reply.emulator)
    yield _existing_guest(reply)
    if problem := reply.start_problem:
        message = f"A failover would fail, because the other host cannot start the guest: {problem.message}"
        yield refused(
            "peer restore", problem.code, message, problem.hint or "Fix this on the other host.", RefusedError
        )
    if reply.unverified:
        yield unknown(
            "peer requirements",
            "untestable-requirement",
            f"Cannot be tested before a failover: {reply.unverified}",
            "To test it, create a scratch guest with the same settings on the other host.",
        )
    if reply.starts_at_boot:
        yield warning(
            "peer autostart",
            "peer-autostart",
            "The other host starts this guest at boot, so the guest could run on both hosts.",
            "On that host, remove its link in /etc/xen/auto or /etc/libvirt/libxl/autostart, and its image in "
            "/var/lib/xen/save.",
        )
    if problem := reply.announce_problem:
        message = (
            f"Clients may reach the guest late after a failover, because it cannot be announced: {problem.message}"
        )
        yield warning("peer network", problem.code, message, problem.hint or "Fix this on the other host.")
    if not facts.in_cluster:
        yield _fence(reply)
        yield _peer_loss(facts.config)
    yield _clock(peer.clock_ahead_ns)


def _versions(reply: CheckReply, facts: Facts) -> CheckResult:
    name, local = "versions", facts.capacity
    # Different releases are allowed: the reply shows that they have a protocol version in common.
    if reply.hypervisor != facts.hypervisor:
        message = f"The secondary uses the {reply.hypervisor} backend, and this host {facts.hypervisor}."
        return refused(name, "hypervisor-mismatch", message, "Use the same --hypervisor on both hosts.")
    if facts.hypervisor != "xen" or isinstance(local, CheckpointdError | None):
        if reply.release != facts.release:
            return ok(
                name, f"The secondary runs checkpointd {reply.release}, which is compatible with {facts.release}."
            )
        return ok(name, f"Both hosts run checkpointd {reply.release}.")
    if parse_version(reply.xen) < parse_version(local.xen):
        return refused(
            name,
            "peer-xen-older",
            f"Xen {reply.xen} on the other host is older than {local.xen} on this host. Xen supports restoring a "
            "guest only on the same or a later version.",
            "Upgrade the other host.",
        )
    if reply.xen in facts.tested:
        return ok(name, f"Xen {reply.xen} on the other host was tested in the lab.")
    return ok(
        name,
        f"Xen {reply.xen} on the other host was not tested in the lab. A secondary starts on it only after a "
        "self-test, or with --unsafe-untested-xen.",
    )


def parse_version(text: str) -> tuple[int, ...]:
    """Return the numbers of a version such as "4.17", for comparisons."""
    return tuple(int(part) for part in text.split(".") if part.isdecimal())


def _memory(domain: DomainFacts, reply: CheckReply, *, colo: bool) -> CheckResult:
    name, info, storage = "peer memory", domain.info, reply.replica_storage
    ram = info.ram_pages * PAGE_SIZE
    disk = info.nr_pfns * PAGE_SIZE  # the entire p2m, holes included (secondary/replica/image.py)
    xen = reply.hypervisor == "xen"
    # libxenguest buffers each epoch before it applies it, in addition to the secondary's copy.
    buffers = reply.receive_buffer * (2 if xen else 1)
    overhead = buffers + PER_PFN * info.nr_pfns
    need = {"memory": ram + overhead, "disk": overhead}.get(storage, 0)
    message = (
        f"The secondary has {mib(reply.memory_free)} free, and its replica storage is {storage}. It needs "
        f"{mib(ram + overhead)} with --replica-storage memory, or {mib(overhead)} and {mib(disk)} of disk space with "
        "--replica-storage disk."
    )
    shortages = []
    if need > reply.memory_free:
        shortages.append("The secondary has too little memory.")
    if storage == "disk" and disk > reply.disk_free:
        shortages.append(f"The secondary has only {mib(reply.disk_free)} of disk space.")
    if xen:
        guest = ram + ram // PAGING_SHARE + PER_VCPU * domain.vcpus + PER_DOMAIN
        message += f" Xen has {mib(reply.guest_memory_free)} free, and the guest needs {mib(guest)}."
        if guest > reply.guest_memory_free:
            shortages.append("Xen has too little memory for the guest.")
    if shortages:
        hint = "Add memory to the other host, or change its --replica-storage"
        if 0 < (available := reply.memory_free - (need - buffers)) < buffers:
            hint += f", or reduce its --receive-buffer to {available * reply.receive_buffer // buffers >> 20} MiB"
        return refused(name, "peer-insufficient-memory", " ".join([*shortages, message]), f"{hint}.", RefusedError)
    if colo:
        more = secondary_vm_memory(info, reply.disk_journal)
        message += f" COLO mode needs up to {mib(more)} in addition."
        if need + more > reply.memory_free:
            hint = "Add memory to the other host, reduce its --disk-journal, or use --mode remus."
            return warning(name, "peer-memory-tight", f"{message} The secondary may run out of memory.", hint)
    if xen and need - reply.receive_buffer + ram * XL_ROUNDS > reply.memory_free:
        return warning(
            name,
            "peer-memory-tight",
            f"{message} If the guest writes faster than xl restores, xl may buffer up to {mib(ram * XL_ROUNDS)}.",
            "Add that much memory to the other host's dom0, or increase --interval if it runs short.",
        )
    return ok(name, message)


def check_cpu(guest: CpuPolicy, host: CpuPolicy) -> CheckResult:
    """Check that the other host supports the guest's CPU policy, as Xen does on restore (xen/lib/x86/policy.c)."""
    features, leaves = host.features, host.leaves
    if not guest.features or not features or len(leaves) != len(guest.leaves):
        return unknown(
            "CPU",
            "cpu-unknown",
            "One of the hosts does not report its CPU features.",
            "Compare `xl info hw_caps` on both hosts. The other host needs every feature that the guest uses.",
        )
    missing = [
        f"{number}.{bit}"
        for number, word in enumerate(guest.features)
        for bit in range(32)
        if word >> bit & 1 and not (features[number] if number < len(features) else 0) >> bit & 1
    ]
    if missing:
        return refused(
            "CPU",
            "cpu-features-missing",
            f"The other host does not support {len(missing)} features of the guest's CPU (word.bit in Xen's feature "
            f"set: {', '.join(missing[:8])}{', ...' if len(missing) > 8 else ''}).",
            "Mask them in the guest's configuration (cpuid=) and restart the guest, or use a host with a matching CPU.",
        )
    higher = [f"{used:#x} > {limit:#x}" for used, limit in zip(guest.leaves, leaves, strict=True) if used > limit]
    if higher:
        return refused(
            "CPU",
            "cpuid-leaves-missing",
            f"The guest has higher CPUID leaves than the other host supports: {', '.join(higher)}.",
            "Start the guest on the host with the older CPU, and protect it from there.",
        )
    return ok("CPU", "The other host supports all of the guest's CPU features.")


def check_device_model(local: str, other: str) -> CheckResult:
    """Check that the other host's QEMU can load the state of the guest's QEMU, given their versions."""
    name = "peer device model"
    if not local or not other:
        return unknown(
            name,
            "qemu-unknown",
            "One of the hosts does not report its QEMU version.",
            "The other host needs the same or a later version. Compare `/usr/libexec/xen-qemu-system-i386 --version`.",
        )
    if parse_version(other) < parse_version(local):
        return refused(
            name,
            "peer-qemu-older",
            f"QEMU {other} on the other host cannot load the state of the guest's QEMU {local}.",
            "Upgrade the other host (Debian: qemu-system-xen).",
        )
    return ok(name, f"QEMU {other} on the other host, {local} on this host.")


def _existing_guest(reply: CheckReply) -> CheckResult:
    name = "peer guest"
    if problem := reply.split_brain:
        hint = f"{problem.hint} See `checkpointd runbook split-brain`.".lstrip()
        return refused(name, problem.code, problem.message, hint, SplitBrainError)
    if reply.protected_from:
        return refused(
            name,
            "duplicate-uuid",
            f"The secondary already protects another guest with this UUID, from {reply.protected_from}.",
            "If this guest is a clone, give it a new UUID. Otherwise stop the other guest first.",
            RefusedError,
        )
    if reply.guest_here:
        return refused(
            name,
            "guest-on-peer",
            "A domain with this guest's UUID already exists on the other host.",
            "If that domain is the current guest, protect it from that host. If it is a leftover, destroy it.",
            RefusedError,
        )
    return ok(name, "The other host has no domain with this UUID.")


def _fence(reply: CheckReply) -> CheckResult:
    detail = reply.fence_detail
    match reply.fence:
        case FenceStatus.READY:
            return ok("fence", detail)
        case FenceStatus.DISABLED:
            return warning("fence", "fencing-disabled", detail, "Configure a fence on the secondary.")
        case FenceStatus.UNTESTED:
            return unknown("fence", "fence-untested", detail, "Set --fence-check on the secondary.")
        case FenceStatus.FAILING:
            hint = "Fix this on the other host. Until then, the secondary cannot fail over."
            return refused("fence", "fence-failing", detail, hint, FenceError)
        case FenceStatus.UNAVAILABLE:
            return refused(
                "fence",
                "no-fence",
                f"The secondary cannot fence this host, so it would never fail over. {detail}".strip(),
                "Add a [[fence]] table for this host on the secondary, or set its --fence-command. To accept the risk "
                "of a split brain instead, use --unsafe-no-fencing.",
                FenceError,
            )


def _peer_loss(config: PrimaryConfig) -> CheckResult:
    """Report what happens to the guest's output if the secondary's host is lost."""
    if problem := config.peer_fence_problem:
        return warning("peer loss", problem.code, problem.message, problem.hint or "Repair the fence.")
    if config.has_peer_fence:
        return ok("peer loss", "If the secondary is lost, its host is fenced and network output resumes.")
    return warning(
        "peer loss",
        "no-peer-fence",
        "If the secondary's host is lost, network output stays blocked until an operator confirms that it is off.",
        "Set --on-peer-loss fence, and add a [[fence]] table for that host.",
    )


def _clock(ahead_ns: int) -> CheckResult:
    if abs(ahead_ns) <= MAX_CLOCK_SKEW_NS:
        return ok("clock", "The clocks of both hosts agree within a second.")
    skew = format_duration(abs(ahead_ns) // 1_000_000 * 1_000_000)
    return warning(
        "clock",
        "clock-skew",
        f"The other host's clock is {skew} {'ahead' if ahead_ns > 0 else 'behind'}.",
        "Run NTP on both hosts. Replication does not depend on it, but log comparison does, and the guest may.",
    )
