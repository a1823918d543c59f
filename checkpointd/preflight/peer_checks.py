"""Judges whether the secondary and its host could take the guest over (pure)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.daemon.units import format_duration
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.preflight.result import MIB, PER_PFN, Item, Verdict, mib, refused, version_item
from checkpointd.util.errors import CheckpointdError, FenceError, RefusedError, SplitBrainError, WireError
from checkpointd.wire.messages import CheckReply, FenceStatus, parse_words

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.preflight.facts import DomainFacts, Facts, Peer
    from checkpointd.util.domain import CpuPolicy

# Memory that Xen needs for a guest beside the guest's own: page tables of HAP as libxl sizes them, 1 MiB for each vcpu
# and 8 KiB for each MiB (libs/light: paging memory), and some for the domain itself, rounded up.
PER_VCPU: Final = MIB
PAGING_SHARE: Final = 128
PER_DOMAIN: Final = 4 * MIB
# How many times the guest's memory xl may hold while it is fed: MAX_EPOCH_GROWTH of hypervisor/xen/restore/feed.py.
XL_ROUNDS: Final = 2
# A larger difference of the clocks misleads whoever compares the logs of both hosts. Nothing else depends on it.
CLOCKS_DIFFER_NS: Final = 1_000_000_000


def judge_secondary(peer: Peer, facts: Facts) -> Iterator[Item]:
    checked, domain = peer.checked, facts.domain
    if peer.bulk_trouble:
        yield refused("ports", peer.bulk_trouble, "open both ports, control and bulk, for this machine", WireError)
    else:
        yield Item("ports", Verdict.OK, f"{facts.wanted.secondary} answers on both")
    for name, shared in (("link", peer.shared_link), ("link there", checked.shared_link)):
        if shared:
            yield Item(
                name,
                Verdict.WARNING,
                f"{shared}. A guest that floods this link can get the primary's host fenced",
                "replicate over a dedicated link, or use a qdisc and switches that honour the heartbeats' priority "
                "(docs/design/network.md, A shared link)",
            )
    yield _release(checked, facts)
    if domain is not None and not isinstance(domain, CheckpointdError):
        if domain.engine and domain.engine.protects and domain.engine.secondary == facts.wanted.secondary:
            # The free memory there no longer includes the replica and the prepared domain.
            yield Item(
                "memory there", Verdict.OK, f"the replica is there, and {mib(checked.memory_free)} more are free"
            )
        else:
            yield _memory_there(domain, checked)
        if facts.hypervisor == "xen":
            yield _cpu(domain.cpu, checked)
            if domain.build and domain.build.kind == "hvm":
                yield _emulator(facts, checked)
    yield _there(checked)
    if checked.start_problem:
        yield refused(
            "start there",
            f"the other host could not start the guest: {checked.start_problem}",
            "mend it there: until then a failover would fail",
            RefusedError,
        )
    if checked.unverified:
        yield Item(
            "failover there",
            Verdict.UNKNOWN,
            f"cannot be tested before a failover: {checked.unverified}",
            "test it: create a scratch guest with the same settings on the other host",
        )
    if checked.starts_at_boot:
        yield Item(
            "start at boot there",
            Verdict.WARNING,
            "the other host starts such a guest when it boots: it would run twice",
            "remove its link in /etc/xen/auto or /etc/libvirt/libxl/autostart there, and its save in /var/lib/xen/save",
        )
    if checked.announce_problem:
        yield Item(
            "network there",
            Verdict.WARNING,
            f"the other host could not announce the guest on its network after a failover: {checked.announce_problem}",
            "repair that there: otherwise others may reach the guest late",
        )
    yield _fence(checked)
    yield _without_standby(facts.wanted.standby_fence)
    yield _clock(peer.clock_ahead_ns)


def _release(checked: CheckReply, facts: Facts) -> Item:
    name = "releases"
    if checked.release != facts.release:
        return refused(
            name,
            f"checkpointd {checked.release} there, {facts.release} here",
            "run one release on both sides (docs/guide/operations.md, Changes)",
            WireError,
        )
    if checked.hypervisor != facts.hypervisor:
        return refused(name, f"{checked.hypervisor} there, {facts.hypervisor} here", "pair hosts of one kind")
    here = facts.here
    if facts.hypervisor != "xen" or here is None or isinstance(here, CheckpointdError):
        return Item(name, Verdict.OK, f"checkpointd {checked.release} on both sides")
    if _number(checked.xen) < _number(here.xen):
        return refused(
            name,
            f"Xen {checked.xen} there is older than {here.xen} here: Xen promises restoring on the same or a later one",
            "upgrade the other host",
        )
    return version_item(name, checked.xen, facts.tested, allowed=facts.wanted.unsafe_untested_xen)


def _number(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".") if part.isdecimal())


def _memory_there(domain: DomainFacts, checked: CheckReply) -> Item:
    info = domain.info
    ram = info.ram_pages * PAGE_SIZE
    disk = info.nr_pfns * PAGE_SIZE  # all of the p2m, holes too (secondary/replica/image.py)
    bookkeeping = PER_PFN * info.nr_pfns
    xen = checked.hypervisor == "xen"
    # libxenguest keeps a whole epoch before it applies it, beside our copy of it.
    epochs = checked.receive_buffer * (2 if xen else 1)
    # Memory that the daemon needs, by the choice of --replica-storage.
    domain0 = {"memory": ram + epochs + bookkeeping, "disk": epochs + bookkeeping}
    needs = f"{mib(domain0['memory'])} for a replica in memory, or {mib(domain0['disk'])} and {mib(disk)} of disk"
    text = (
        f"the daemon has {mib(checked.memory_free)} and needs: {needs}; it runs with "
        f"--replica-storage {checked.replica_storage}"
    )
    short = []
    if domain0.get(checked.replica_storage, 0) > checked.memory_free:
        short.append(f"its memory is too small for --replica-storage {checked.replica_storage}")
    if checked.replica_storage == "disk" and disk > checked.disk_free:
        short.append(f"its disk has {mib(checked.disk_free)} free")
    if xen:
        guest = ram + ram // PAGING_SHARE + PER_VCPU * domain.vcpus + PER_DOMAIN
        text += f"; Xen has {mib(checked.guest_memory_free)} and the guest needs {mib(guest)}"
        if guest > checked.guest_memory_free:
            short.append("Xen has not enough for the guest")
    most = ram * XL_ROUNDS
    if (
        not short
        and xen
        and domain0.get(checked.replica_storage, 0) - checked.receive_buffer + most > checked.memory_free
    ):
        return Item(
            "memory there",
            Verdict.WARNING,
            f"{text}; a guest that changes faster than xl takes it in may make xl hold up to {mib(most)}, too",
            "give dom0 there so much more, or raise the interval if its memory gets short",
        )
    if not short:
        return Item("memory there", Verdict.OK, text)
    hint = "give that host memory, or choose another --replica-storage there"
    room = checked.memory_free - (domain0.get(checked.replica_storage, 0) - epochs)
    if 0 < room < epochs:
        hint += f", or an --receive-buffer of {room * checked.receive_buffer // epochs >> 20} MiB at most"
    return refused("memory there", f"{' and '.join(short)}: {text}", hint, RefusedError)


def _cpu(guest: CpuPolicy, checked: CheckReply) -> Item:
    """Judge whether the other host can give the guest the CPU that it sees. Compares as Xen does when it restores a
    guest's CPU policy (xen/lib/x86/policy.c).
    """
    features, leaves = parse_words(checked.cpu_features), parse_words(checked.cpu_leaves)
    if not guest.features or not features or len(leaves) != len(guest.leaves):
        return Item(
            "CPU",
            Verdict.UNKNOWN,
            "one of the hosts does not say what its CPU can do",
            "compare `xl info hw_caps` of both: the other host must have all that the guest sees",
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
            f"the guest sees {len(missing)} features that the other host cannot give it (word.bit of Xen's feature "
            f"set: {', '.join(missing[:8])}{', ...' if len(missing) > 8 else ''})",
            "mask them in the guest's configuration (cpuid=) and start it anew, or choose a host with such a CPU",
        )
    higher = [f"{seen:#x}, there {most:#x}" for seen, most in zip(guest.leaves, leaves, strict=True) if seen > most]
    if higher:
        return refused(
            "CPU",
            f"the guest sees higher leaves of CPUID than the other host has: up to {'; up to '.join(higher)}",
            "start the guest on the host with the older CPU, and protect it from there",
        )
    return Item("CPU", Verdict.OK, "all that the guest sees of its CPU is there on the other host, too")


def _emulator(facts: Facts, checked: CheckReply) -> Item:
    """Judge whether the other host's device model can go on with the state of this host's."""
    name = "device model there"
    here = "" if isinstance(facts.here, CheckpointdError | None) else facts.here.emulator
    if not here or not checked.emulator:
        return Item(
            name,
            Verdict.UNKNOWN,
            "one of the hosts does not say which QEMU it has",
            "the other host needs the same or a later one: see what /usr/libexec/xen-qemu-system-i386 --version says",
        )
    if _number(checked.emulator) < _number(here):
        return refused(
            name,
            f"QEMU {checked.emulator} there is older than {here} here, and does not read its state",
            "upgrade the other host (Debian: qemu-system-xen)",
        )
    return Item(name, Verdict.OK, f"QEMU {checked.emulator}, and {here} here")


def _there(checked: CheckReply) -> Item:
    if checked.split_brain:
        return refused(
            "guest there", str(checked.split_brain), "see `checkpointd runbook split brain`", SplitBrainError
        )
    if checked.protected_from:
        return refused(
            "guest there",
            f"another guest with this one's UUID is protected by that host already, from {checked.protected_from}",
            "if yours is a copy, give it a UUID of its own; else end the one there first",
            RefusedError,
        )
    if checked.guest_here:
        return refused(
            "guest there",
            "a domain with this guest's UUID lives on the other host already",
            "if it is the guest, protect it from there to another host; if it is a leftover, destroy it",
            RefusedError,
        )
    return Item("guest there", Verdict.OK, "none of this UUID")


def _fence(checked: CheckReply) -> Item:
    if checked.fence is FenceStatus.DISABLED:
        return Item("fence", Verdict.WARNING, checked.fence_detail, "give the secondary a --fence-command")
    if checked.fence is FenceStatus.FAILING:
        return refused(
            "fence",
            checked.fence_detail,
            "mend it on the other host: until then it never activates the guest",
            FenceError,
        )
    if checked.fence is FenceStatus.UNTESTED:
        return Item("fence", Verdict.UNKNOWN, checked.fence_detail, "give the secondary a --fence-check")
    if checked.fence is FenceStatus.READY:
        return Item("fence", Verdict.OK, checked.fence_detail)
    return refused(
        "fence",
        "the secondary has no way to stop this host, and so would never activate the guest",
        "give it a --fence-command; or --unsafe-no-fencing, with which both may run",
        FenceError,
    )


def _without_standby(trouble: str | None) -> Item:
    """Say what becomes of the guest's users if the secondary's host is lost. `trouble`: see Wanted.standby_fence."""
    if trouble == "":
        return Item(
            "standby lost", Verdict.OK, "its host is switched off, and then the guest's users have answers again"
        )
    return Item(
        "standby lost",
        Verdict.WARNING,
        trouble or "the guest's users get no answers until somebody says that the secondary's host is off",
        "give this side --on-peer-loss continue and a --peer-fence-command, which switches that host off",
    )


def _clock(ahead_ns: int) -> Item:
    if abs(ahead_ns) <= CLOCKS_DIFFER_NS:
        return Item("clock", Verdict.OK, "both hosts agree within a second")
    shown = format_duration(abs(ahead_ns) // 1_000_000 * 1_000_000)
    return Item(
        "clock",
        Verdict.WARNING,
        f"the other host's is {shown} {'ahead' if ahead_ns > 0 else 'behind'}",
        "run NTP on both: nothing here depends on it, but comparing their logs does, and the guest may",
    )
