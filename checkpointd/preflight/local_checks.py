"""Judges whether a guest can be protected: one item for each fact that decides it (pure).

The items come in the order in which `checkpointd primary` would meet them, so it would end with the first refusal. Some
facts are refused here although `primary` accepts them: those with which a failover could not succeed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.block.nbd_server import RING_BYTES
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, UnsafeOptions
from checkpointd.hypervisor.capacity import MAPPED_WITH_MEMORY
from checkpointd.hypervisor.xen.devices import DISK, NETWORK, PASSTHROUGH, check_devices
from checkpointd.hypervisor.xen.eligibility import CHECK_NAMES, SMALLER_P2M, outdated_driver, problems
from checkpointd.native import DIGEST_SIZE
from checkpointd.preflight.peer_checks import judge_secondary
from checkpointd.preflight.result import MIB, PER_PFN, Item, Verdict, failed, mib, refused, version_item
from checkpointd.util.errors import CheckpointdError, DomainBusyError, UnsupportedGuestError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from checkpointd.hypervisor.capacity import Capacity
    from checkpointd.hypervisor.xen.devices import Device
    from checkpointd.preflight.facts import DomainFacts, Facts


def judge(facts: Facts) -> list[Item]:
    """Return one item for each fact that decides whether the guest can be protected."""
    items = [*_software(facts)]
    domain, here, peer = facts.domain, facts.here, facts.peer
    if isinstance(domain, CheckpointdError):
        items.append(failed("domain", domain))
    elif domain is not None:
        items += _guest(domain, facts)
    if facts.keys_trouble:
        items.append(failed("keys", facts.keys_trouble))
    else:
        items.append(Item("keys", Verdict.OK, "this side has its key, and one to know the secondary by"))
    if isinstance(here, CheckpointdError):
        items.append(failed("memory here", here))
    elif here is not None and not isinstance(domain, CheckpointdError | None):
        items += [_memory_here(domain, facts, here), *_mappings(domain, facts, here)]
    if isinstance(peer, CheckpointdError):
        items.append(failed("ports", peer))
    elif peer is not None:
        items += judge_secondary(peer, facts)
    elif facts.keys_trouble:
        items.append(Item("secondary", Verdict.UNKNOWN, "not asked, for want of keys", "see `keys`"))
    elif facts.not_asked:
        items.append(Item("secondary", Verdict.UNKNOWN, facts.not_asked, "say --secondary ADDRESS"))
    return items


def exit_code(items: Sequence[Item]) -> int:
    """Return 0 if nothing is refused, otherwise the exit code of the first refusal."""
    return next((item.exit_code for item in items if item.verdict is Verdict.REFUSED), 0)


# -------------------------------------------------------------------- this host


def _software(facts: Facts) -> Iterator[Item]:
    if facts.native_trouble:
        yield failed("checkpointd", facts.native_trouble)
    else:
        yield Item("checkpointd", Verdict.OK, f"release {facts.release}, its compiled half passes its self-test")
    here = facts.here
    if facts.hypervisor == "xen" and not facts.may_call_xen:
        yield refused("privilege", "this process may not call Xen", "run it as root, in dom0")
    elif facts.hypervisor == "xen":
        yield Item("privilege", Verdict.OK, "this process may call Xen")
    if facts.hypervisor_trouble:
        yield failed("hypervisor", facts.hypervisor_trouble)
    elif facts.hypervisor != "xen":
        yield Item("hypervisor", Verdict.OK, "embedded: guests are processes of this machine")
    elif here is not None and not isinstance(here, CheckpointdError):
        yield version_item(
            "hypervisor", here.xen, facts.tested, allowed=facts.wanted.unsafe_untested_xen, libraries=facts.libraries
        )


def _guest(domain: DomainFacts, facts: Facts) -> Iterator[Item]:
    info = domain.info
    yield Item(
        "domain", Verdict.OK, f"{info.domid} ({info.name}), {info.ram_pages * PAGE_SIZE // MIB} MiB, UUID {info.uuid}"
    )
    unfit = problems(domain.build) if domain.build else []
    if not any(CHECK_NAMES[reason.code] == "type" for reason in unfit):
        yield Item("type", Verdict.OK, domain.build.kind.upper() if domain.build else "embedded")
    yield from (
        refused(CHECK_NAMES[reason.code], reason.message, reason.hint, UnsupportedGuestError) for reason in unfit
    )
    if info.p2m_problem:
        yield refused("address space", info.p2m_problem.message, SMALLER_P2M, UnsupportedGuestError)
    yield _state(domain)
    yield _engine(domain)
    # Xen itself stops an HVM guest that has no drivers for it.
    if not domain.says_it_suspends and not (domain.build and domain.build.kind == "hvm"):
        yield Item(
            "suspend",
            Verdict.WARNING,
            "the guest's kernel has not said that it can suspend, which is how it is stopped for an epoch",
            "if it is booting, look again; if it came here by a failover or a migration, it does not say so again, and "
            "all is well; Linux needs CONFIG_XEN and CONFIG_HIBERNATE_CALLBACKS",
        )
    if driver := outdated_driver(domain.drivers):
        yield Item(
            "drivers",
            Verdict.WARNING,
            f"{driver}: this driver of Windows connects all devices anew after each epoch",
            "update the guest's PV drivers to 8.2 or later",
        )
    if domain.log_trouble:
        yield refused("dirty log", domain.log_trouble, "end what has it, and look again")
    elif domain.log_trouble is None:
        yield Item("dirty log", Verdict.UNKNOWN, "not tried", "ask on the guest's host, as root in dom0")
    elif domain.engine and domain.engine.alive:
        yield Item("dirty log", Verdict.OK, "an engine has it")
    else:
        yield Item("dirty log", Verdict.OK, "can begin")
    yield from _devices(domain, facts)
    yield from _policers(domain, facts.wanted.interval)
    if facts.hypervisor == "xen":
        yield from _layout(domain)


def _state(domain: DomainFacts) -> Item:
    match domain.state:
        case "running":
            return Item("state", Verdict.OK, "running")
        case "paused":
            return refused(
                "state",
                "paused: a guest that does not run cannot be asked to stop for an epoch",
                "unpause it, unless it was taken over: an engine leaves it paused then (look on the other host first)",
            )
        case "suspended" if domain.engine is not None:
            return Item(
                "state",
                Verdict.WARNING,
                "suspended, by an engine that is gone",
                "a new primary lets it go on, and so does `checkpointd recover`",
            )
        case "suspended":
            return refused(
                "state",
                "suspended, and not by an engine of ours: a save or a migration is under way, or was broken off",
                f"wait for its end; if none is under way, `checkpointd recover --domid {domain.info.domid} --force`",
            )
        case state:
            return refused("state", f"{state}: it will not run again", "start it anew")


def _engine(domain: DomainFacts) -> Item:
    engine, domid = domain.engine, domain.info.domid
    if engine is None:
        return Item("engine", Verdict.OK, "none is attached")
    who = f"process {engine.pid}" if engine.pid is not None else "another process"
    if engine.protects:
        return Item("engine", Verdict.OK, f"{who} protects it, with the secondary at {engine.secondary}")
    if engine.alive and engine.secondary is not None:
        text = f"{who} is attached, but the guest is not protected: {engine.problem}"
        return refused("engine", text, "see `checkpointd status`", DomainBusyError)
    if engine.alive:
        return refused("engine", f"{who} protects it already", "one engine at a time: end that first", DomainBusyError)
    return Item(
        "engine",
        Verdict.WARNING,
        f"{who} protected it and is gone, and its traces are still there",
        f"a new primary takes over from it; to do without: `checkpointd recover --domid {domid}`",
    )


_DEVICE_ITEMS: Final = {DISK: "disk", NETWORK: "output", **dict.fromkeys(PASSTHROUGH, "passthrough")}
_WITHOUT: Final = {  # texts for a Xen guest that has no such device
    "disk": "none",
    "output": "the guest has no network",
    "passthrough": "none",
}

# Whether a guest has its disk on the network cannot be seen from dom0. So each guest that has a network and no disk is
# told.
_DISK_ELSEWHERE: Final = Item(
    "disk",
    Verdict.WARNING,
    "Xen knows of none. A guest that has its disk on the network (iSCSI, NBD, RBD) cannot be protected: while it waits "
    "for the disk it does not stop for an epoch, and what it asks of the disk is held until that epoch is acknowledged",
    "if it has such a disk, connect it in dom0, and give it to the guest from there",
)


def _devices(domain: DomainFacts, facts: Facts) -> Iterator[Item]:
    wanted = facts.wanted
    allow = UnsafeOptions(wanted.unsafe_disk, wanted.unsafe_output, wanted.unsafe_untested_xen)
    for device in domain.devices:
        name = _DEVICE_ITEMS.get(device.kind, "device")
        judgement = check_devices((device,), allow, domain.obstacles)
        for problem in judgement.refused:
            yield refused(name, problem.message, problem.hint, UnsupportedGuestError)
        for problem in judgement.unprotected:
            yield Item(name, Verdict.WARNING, problem.message, "status shows it for as long as it holds")
        if not judgement.refused and not judgement.unprotected:
            yield Item(name, Verdict.OK, *_fitting(device))
    if domain.missing_modules and any(device.ours for device in domain.devices):
        yield refused(
            "disk",
            f"dom0's kernel lacks modules to replicate it: {', '.join(domain.missing_modules)}",
            "install a kernel that has them (Debian: linux-image-amd64), and boot it",
            UnsupportedGuestError,
        )
    if domain.build is None:
        yield Item("output", Verdict.OK, "held until its epoch is acknowledged")
        return
    there = {_DEVICE_ITEMS.get(device.kind) for device in domain.devices}
    for name, text in _WITHOUT.items():
        if name == "disk" and "disk" not in there and "output" in there:
            yield _DISK_ELSEWHERE
        elif name not in there:
            yield Item(name, Verdict.OK, text)


def _policers(domain: DomainFacts, interval_ns: int) -> Iterator[Item]:
    """Warn about a policer whose burst is shorter than two intervals. The second one is for an epoch that is late."""
    for name, burst_ns in domain.policers.items():
        if burst_ns < 2 * interval_ns:
            yield Item(
                "policer",
                Verdict.WARNING,
                f"the tc policer on {name} has a burst of {burst_ns // 1_000_000} ms at its rate. An epoch's packets "
                "are released at once, so it drops packets of a guest that stays below that rate",
                f"raise its burst to {2 * interval_ns // 1_000_000} ms at its rate, or limit the guest with `rate=` in "
                "its vif configuration instead",
            )


def _fitting(device: Device) -> tuple[str, str]:
    """Describe a device that is no problem, and say what to see to."""
    if device.kind == DISK and device.ours:
        return f"{device}: what the guest writes is a part of its epochs", ""
    if device.kind == DISK:
        return str(device), "the other host needs the same image by the same name"
    if device.kind == NETWORK:
        return f"{device}: held at {device.interface} in dom0 until its epoch is acknowledged", ""
    return str(device), ""


def _layout(domain: DomainFacts) -> Iterator[Item]:
    if domain.pod_pages:
        yield refused(
            "populate on demand",
            f"{domain.pod_pages} pages have nothing behind them yet, and looking at one would populate it",
            "start the guest with memory equal to maxmem, or let it boot until it has ballooned down",
        )
    else:
        yield Item("populate on demand", Verdict.OK, "no page of that kind")
    if domain.boot_file:
        yield Item(
            "start at boot",
            Verdict.WARNING,
            f"this host starts it when it boots ({domain.boot_file}): after a failover it would run twice",
            "remove that file; who runs the guest is checkpointd's business from now on",
        )
    else:
        yield Item("start at boot", Verdict.OK, "not by this host")


def _mappings(domain: DomainFacts, facts: Facts, here: Capacity) -> Iterator[Item]:
    """Warn if this host lets a process keep less of the guest mapped than the engine would keep."""
    ram = domain.info.ram_pages * PAGE_SIZE
    if here.mappable is None or here.ballooned or min(ram, facts.wanted.mapping_budget or ram) <= here.mappable:
        return
    enough = 1 << (2 * ram // (EXTENT_PAGES * PAGE_SIZE)).bit_length()  # some extents have only a few pages
    yield Item(
        "mappings",
        Verdict.WARNING,
        f"{mib(here.mappable)} of the guest's {mib(ram)} can be kept mapped; what it writes beyond that is mapped anew "
        "in its pauses, which may take seconds",
        f"`sysctl vm.max_map_count={enough}`, and the same in /etc/sysctl.d",
    )


def _memory_here(domain: DomainFacts, facts: Facts, here: Capacity) -> Item:
    if domain.engine and domain.engine.protects:
        return Item("memory here", Verdict.OK, f"the engine has its memory, and {mib(here.memory_free)} more are free")
    wanted, info = facts.wanted, domain.info
    arenas = wanted.arenas * min(wanted.arena, info.nr_pfns * PAGE_SIZE)
    ram = info.ram_pages * PAGE_SIZE
    most = wanted.mapping_budget or (MAPPED_WITH_MEMORY if here.ballooned else ram)
    mapped = min(ram, most)
    # A PV dom0, and any process elsewhere, pays for a mapping with entries of page tables, 8 bytes a page.
    mappings = mapped if here.ballooned else mapped // 512
    history = min(wanted.delta_cache, info.ram_pages * PAGE_SIZE)
    digests = DIGEST_SIZE * info.ram_pages  # for a copy to a secondary that has an image already
    record = RING_BYTES if any(device.ours for device in domain.devices) else 0  # of what the guest writes to its disks
    need = arenas + mappings + history + digests + record + PER_PFN * info.nr_pfns
    text = (
        f"{mib(need)} of {mib(here.memory_free)}: {mib(arenas)} arenas, {mib(mappings)} mappings, "
        f"{mib(history)} history, {mib(digests)} digests, {mib(record)} disk writes, "
        f"{mib(PER_PFN * info.nr_pfns)} bitmaps"
    )
    if need <= here.memory_free:
        return Item("memory here", Verdict.OK, text)
    return refused(
        "memory here", text, "lower --checkpoint-buffer, --mapping-budget or --delta-cache; or give this machine memory"
    )
