"""Checks whether a guest can be protected from this host (pure).

The checks run in the order in which `checkpointd primary` would encounter them, so the first refusal is the error with
which it would exit. They also refuse conditions that `primary` accepts, if a failover could not succeed under them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.config import CHECKPOINT_BUFFERS
from checkpointd.devices.block.capture.nbd_server import RING_BYTES
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, Capacity, UnsafeOptions
from checkpointd.hypervisor.capacity import MAPPED_WITH_MEMORY, PER_PFN
from checkpointd.hypervisor.xen.devices.attached import DISK, NETWORK, PASSTHROUGH, Device, check_devices
from checkpointd.hypervisor.xen.toolstack.eligibility import CHECK_NAMES, SMALLER_P2M, outdated_driver, problems
from checkpointd.hypervisor.xen.toolstack.shell import colo_problem
from checkpointd.native import DIGEST_SIZE
from checkpointd.primary.preflight.peer_checks import check_secondary
from checkpointd.util.check_result import MIB, CheckResult, Verdict, failed, mib, ok, refused, unknown, warning
from checkpointd.util.errors import CheckpointdError, DomainBusyError, UnsupportedGuestError

if TYPE_CHECKING:
    from checkpointd.primary.preflight.facts import DomainFacts, Facts, PrimaryConfig

_DEVICE_CHECKS: Final = {DISK: "disk", NETWORK: "output", **dict.fromkeys(PASSTHROUGH, "passthrough")}
_NO_DEVICE: Final = {"disk": "None.", "output": "The guest has no network interface.", "passthrough": "None."}
# dom0 cannot detect a disk that the guest attaches over the network, so every guest with a vif and no disk gets this.
_POSSIBLE_NETWORK_DISK: Final = warning(
    "disk",
    "possible-network-disk",
    "The guest has no Xen disk. A guest with a network disk (iSCSI, NBD, RBD) cannot be protected: it does not suspend "
    "while it waits for that disk, and its requests are buffered until the next checkpoint is acknowledged.",
    "If it has such a disk, attach the disk in dom0 and pass it to the guest as a Xen disk.",
)


def run_checks(facts: Facts) -> list[CheckResult]:
    """Run all checks, those of the secondary included."""
    results = [*_software(facts)]
    domain, capacity, peer = facts.domain, facts.capacity, facts.peer
    if isinstance(domain, CheckpointdError):
        results.append(failed("domain", domain))
    elif domain is not None:
        results += _guest(domain, facts)
    if facts.keys_error:
        results.append(failed("keys", facts.keys_error))
    elif facts.config.secondary:
        results.append(ok("keys", "This host has a key pair and the secondary's public key."))
    if isinstance(capacity, CheckpointdError):
        results.append(failed("memory", capacity))
    elif capacity is not None and not isinstance(domain, CheckpointdError | None):
        results += [_memory(domain, facts.config, capacity), *_mappings(domain, facts.config, capacity)]
    if isinstance(peer, CheckpointdError):
        results.append(failed("ports", peer))
    elif peer is not None:
        results += check_secondary(peer, facts)
    elif facts.keys_error:
        results.append(unknown("secondary", "no-keys", "Not queried, because a key is missing.", "Fix `keys` first."))
    elif not facts.config.secondary:
        results.append(ok("standby", "None yet. `checkpointd protect` chooses one, and checks it."))
    elif problem := facts.no_secondary:
        results.append(unknown("secondary", problem.code, problem.message, problem.hint))
    return results


def exit_code(results: Sequence[CheckResult]) -> int:
    """Return the exit code of the first refusal, or 0."""
    return next((result.exit_code for result in results if result.verdict is Verdict.REFUSED), 0)


def _software(facts: Facts) -> Iterator[CheckResult]:
    if facts.native_error:
        yield failed("checkpointd", facts.native_error)
    else:
        yield ok("checkpointd", f"Version {facts.release}. The native module passes its self-test.")
    if facts.hypervisor == "xen" and not facts.may_call_xen:
        yield refused("privilege", "no-privilege", "This process cannot make hypercalls.", "Run it as root in dom0.")
    elif facts.hypervisor == "xen":
        yield ok("privilege", "This process can make hypercalls.")
    if facts.hypervisor_error:
        yield failed("hypervisor", facts.hypervisor_error)
    elif facts.hypervisor != "xen":
        yield ok("hypervisor", "Embedded: guests are processes on this host.")
    elif not isinstance(facts.capacity, CheckpointdError | None):
        yield _xen(facts.capacity.xen, facts)


def _xen(version: str, facts: Facts) -> CheckResult:
    """Report the evidence that the backend works on this host's Xen."""
    name = "hypervisor"
    libraries = f" Libraries: {', '.join(facts.libraries)}." if facts.libraries else ""
    if version in facts.tested:
        return ok(name, f"Xen {version} was tested in the lab.{libraries}")
    if not facts.self_test_error:
        return ok(name, f"Xen {version} was self-tested on this host, but not tested in the lab.{libraries}")
    message = f"{facts.self_test_error}{libraries}"
    if facts.config.unsafe_untested_xen:
        return warning(name, "untested-xen", message, "Allowed by --unsafe-untested-xen.")
    return refused(name, "untested-xen", message, "To accept the risk of a corrupt replica, set --unsafe-untested-xen.")


def _guest(domain: DomainFacts, facts: Facts) -> Iterator[CheckResult]:
    info = domain.info
    yield ok("domain", f"{info.domid} ({info.name}), {info.ram_pages * PAGE_SIZE // MIB} MiB, UUID {info.uuid}")
    unsupported = problems(domain.build) if domain.build else []
    if not any(CHECK_NAMES[problem.code] == "type" for problem in unsupported):
        yield ok("type", domain.build.kind.upper() if domain.build else "embedded")
    for problem in unsupported:
        yield refused(CHECK_NAMES[problem.code], problem.code, problem.message, problem.hint, UnsupportedGuestError)
    if p2m := info.p2m_problem:
        yield refused("address space", p2m.code, p2m.message, SMALLER_P2M, UnsupportedGuestError)
    if facts.config.colo:
        colo = colo_problem(str(info.config["xl"])) if "xl" in info.config else None
        if colo:
            yield refused("COLO", colo.code, colo.message, colo.hint, UnsupportedGuestError)
        else:
            yield ok("COLO", "The guest can have a secondary VM.")
    yield _state(domain)
    yield _engine(domain)
    # Xen itself suspends an HVM guest that has no PV drivers.
    if not domain.advertises_suspend and not (domain.build and domain.build.kind == "hvm"):
        yield warning(
            "suspend",
            "suspend-not-advertised",
            "The guest's kernel has not advertised support for suspend, which every checkpoint requires.",
            "If the guest is booting, repeat this check. After a failover or a migration this warning is harmless. "
            "Linux needs CONFIG_XEN and CONFIG_HIBERNATE_CALLBACKS.",
        )
    if driver := outdated_driver(domain.drivers):
        yield warning(
            "drivers",
            "outdated-driver",
            f"The Windows driver {driver} reconnects all devices after every checkpoint.",
            "Update the guest's PV drivers to 8.2 or later.",
        )
    if log := domain.dirty_log_problem:
        yield refused("dirty log", log.code, log.message, log.hint or "Stop whatever uses the dirty log, and retry.")
    else:
        yield ok("dirty log", "In use by the primary." if domain.engine and domain.engine.alive else "Available.")
    yield from _devices(domain, facts.config)
    yield from _policers(domain, facts.config.interval)
    if facts.hypervisor == "xen":
        yield _populate_on_demand(domain)
        yield _autostart(domain)


def _state(domain: DomainFacts) -> CheckResult:
    match domain.state:
        case "running":
            return ok("state", "Running.")
        case "paused":
            return refused(
                "state",
                "guest-paused",
                "The guest is paused, so it cannot respond to a suspend request.",
                "Check the other host first: a primary leaves its guest paused after a failover. Otherwise unpause it.",
            )
        case "suspended" if domain.engine is not None:
            return warning(
                "state",
                "guest-left-suspended",
                "The guest was left suspended by a primary that has died.",
                "A new primary resumes it, and so does `checkpointd recover`.",
            )
        case "suspended":
            return refused(
                "state",
                "guest-suspended",
                "The guest is suspended, and not by checkpointd: a save or a migration is running or was interrupted.",
                f"Wait for it. If none is running: `checkpointd recover --domid {domain.info.domid} --force`.",
            )
        case state:
            return refused("state", "guest-stopped", f"The guest has {state}.", "Restart the guest.")


def _engine(domain: DomainFacts) -> CheckResult:
    engine = domain.engine
    if engine is None:
        return ok("engine", "None is attached.")
    who = f"Process {engine.pid}" if engine.pid is not None else "Another process"
    if engine.protects:
        return ok("engine", f"{who} protects the guest, with the secondary at {engine.secondary}.")
    if engine.alive and engine.secondary is not None:
        message = f"{who} is attached, but the guest is not protected: {engine.problem}"
        return refused("engine", "engine-not-ready", message, "See `checkpointd status`.", DomainBusyError)
    if engine.alive:
        hint = "A guest can have only one primary. Stop that process first."
        return refused("engine", "engine-attached", f"{who} already protects the guest.", hint, DomainBusyError)
    return warning(
        "engine",
        "engine-died",
        f"{who} protected the guest, and died without cleaning up.",
        f"A new primary cleans up. To continue without one: `checkpointd recover --domid {domain.info.domid}`.",
    )


def _devices(domain: DomainFacts, config: PrimaryConfig) -> Iterator[CheckResult]:
    allow = UnsafeOptions(config.unsafe_disk, config.unsafe_output, config.unsafe_untested_xen)
    for device in domain.devices:
        name = _DEVICE_CHECKS.get(device.kind, "device")
        check = check_devices((device,), allow, domain.obstacles)
        for problem in check.refused:
            yield refused(name, problem.code, problem.message, problem.hint, UnsupportedGuestError)
        for problem in check.unprotected:
            yield warning(
                name,
                problem.code,
                problem.message,
                "`checkpointd status` will report this as unsafe. To avoid the risk, remove the device or the "
                "--unsafe option.",
            )
        if not check.refused and not check.unprotected:
            yield _supported_device(name, device)
    if domain.missing_modules and any(device.ours for device in domain.devices):
        yield refused(
            "disk",
            "missing-modules",
            f"Disk replication needs kernel modules that dom0 does not have: {', '.join(domain.missing_modules)}.",
            "Install and boot a kernel that has them (Debian: linux-image-amd64).",
            UnsupportedGuestError,
        )
    if domain.build is None:
        yield ok("output", "Network output is buffered until its epoch is acknowledged.")
        return
    present = {_DEVICE_CHECKS.get(device.kind) for device in domain.devices}
    for name, message in _NO_DEVICE.items():
        if name not in present:
            yield _POSSIBLE_NETWORK_DISK if name == "disk" and "output" in present else ok(name, message)


def _supported_device(name: str, device: Device) -> CheckResult:
    if device.kind == DISK and device.ours:
        return ok(name, f"{device} is replicated.")
    if device.kind == DISK:
        return ok(name, str(device), "The other host needs the same image at the same path.")
    if device.kind == NETWORK:
        return ok(name, f"{device} is buffered at {device.interface} in dom0 until its epoch is acknowledged.")
    return ok(name, str(device))


def _policers(domain: DomainFacts, interval_ns: int) -> Iterator[CheckResult]:
    """Warn about a policer whose burst is shorter than two intervals. The second one is for an epoch that is late."""
    for name, burst_ns in domain.policers.items():
        if burst_ns < 2 * interval_ns:
            yield warning(
                "policer",
                "policer-burst",
                f"The tc policer on {name} has a burst of {burst_ns // 1_000_000} ms at its rate. An epoch's packets "
                "are released together, so the policer drops packets even if the guest stays below that rate.",
                f"Raise the burst to {2 * interval_ns // 1_000_000} ms at that rate, or limit the guest with `rate=` "
                "in its vif configuration instead.",
            )


def _populate_on_demand(domain: DomainFacts) -> CheckResult:
    if not domain.pod_pages:
        return ok("populate on demand", "Not in use.")
    return refused(
        "populate on demand",
        "populate-on-demand",
        f"{domain.pod_pages} pages are not backed by memory yet, and reading them would populate them.",
        "Start the guest with memory equal to maxmem, or wait until it has ballooned down.",
    )


def _autostart(domain: DomainFacts) -> CheckResult:
    if not domain.boot_file:
        return ok("autostart", "This host does not start the guest at boot.")
    return warning(
        "autostart",
        "autostart",
        f"This host starts the guest at boot ({domain.boot_file}). After a failover it would run on both hosts.",
        "Remove that file.",
    )


def _mappings(domain: DomainFacts, config: PrimaryConfig, capacity: Capacity) -> Iterator[CheckResult]:
    """Warn if vm.max_map_count limits how much of the guest the primary can keep mapped."""
    ram = domain.info.ram_pages * PAGE_SIZE
    if capacity.mappable is None or capacity.ballooned or min(ram, config.mapping_budget or ram) <= capacity.mappable:
        return
    enough = 1 << (2 * ram // (EXTENT_PAGES * PAGE_SIZE)).bit_length()  # some extents have only a few pages
    yield warning(
        "mappings",
        "map-count-limit",
        f"Only {mib(capacity.mappable)} of the guest's {mib(ram)} can stay mapped. Other dirty pages are mapped during "
        "each pause, which may take seconds.",
        f"Run `sysctl vm.max_map_count={enough}`, and add the setting to /etc/sysctl.d.",
    )


def _memory(domain: DomainFacts, config: PrimaryConfig, capacity: Capacity) -> CheckResult:
    if domain.engine and domain.engine.protects:
        return ok("memory", f"The primary has allocated its memory, and {mib(capacity.memory_free)} are still free.")
    info = domain.info
    ram = info.ram_pages * PAGE_SIZE
    mapped = min(ram, config.mapping_budget or (MAPPED_WITH_MEMORY if capacity.ballooned else ram))
    needs = {
        "checkpoint buffers": CHECKPOINT_BUFFERS * min(config.checkpoint_buffer, info.nr_pfns * PAGE_SIZE),
        # Except in a PVH dom0, a mapping costs only its page table entries: 8 bytes per page.
        "mappings": mapped if capacity.ballooned else mapped // 512,
        "delta cache": min(config.delta_cache, ram),
        "digests": DIGEST_SIZE * info.ram_pages,  # for a resync to a secondary that already has an image
        "write log": RING_BYTES if any(device.ours for device in domain.devices) else 0,
        "bitmaps": PER_PFN * info.nr_pfns,
    }
    total, details = sum(needs.values()), ", ".join(f"{mib(size)} {name}" for name, size in needs.items())
    message = f"The primary needs {mib(total)}, and {mib(capacity.memory_free)} are free: {details}."
    if total <= capacity.memory_free:
        return ok("memory", message)
    hint = "Reduce --checkpoint-buffer, --mapping-budget or --delta-cache, or add memory to this host."
    return refused("memory", "insufficient-memory", message, hint)
