"""Checks whether a guest can be protected from this host (pure).

The checks run in the order in which `checkpointd primary` would encounter them, so the first refusal is the error with
which it would exit. They also refuse conditions that `primary` accepts, if a failover could not succeed under them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from checkpointd.daemon.config import CHECKPOINT_BUFFERS
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, PAGE_TABLE_ENTRY, Capacity
from checkpointd.hypervisor.capacity import MAPPED_WITH_MEMORY, PER_PFN
from checkpointd.hypervisor.domain_facts import DomainFacts
from checkpointd.native import DIGEST_SIZE
from checkpointd.primary.machine.sizing import budget_of, least_sizes
from checkpointd.primary.preflight.peer_checks import check_secondary
from checkpointd.util.check_result import MIB, CheckResult, Verdict, failed, mib, ok, refused, unknown, warning
from checkpointd.util.errors import ENGINE_ATTACHED_HINT, CheckpointdError, UnsupportedGuestError

if TYPE_CHECKING:
    from checkpointd.primary.preflight.facts import Facts, PrimaryConfig
    from checkpointd.util.problem import Problem

CACHE_INDEX = 4  # bytes per page of the guest (csrc/page_cache.h)
_FROM_DEFINITION = (
    *("disk-not-replicated", "persistent-grants", "disk-backend-missing", "passthrough-device", "unknown-device"),
    *("dirty-log-unsupported", "populate-on-demand"),
)


def run_checks(facts: Facts) -> list[CheckResult]:
    """Evaluate all preflight checks of this host, the guest and the secondary on `facts`, and return their results."""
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
    elif problem := facts.no_secondary:
        results.append(unknown("secondary", problem.code, problem.message, problem.hint))
    return results


def exit_code(results: Sequence[CheckResult]) -> int:
    """Return the exit code of the first check in `results` that refuses protection, or 0 if none does."""
    return next((result.exit_code for result in results if result.verdict is Verdict.REFUSED), 0)


def ends_with_restart(result: CheckResult, facts: Facts) -> bool:
    """Return whether `result` is a refusal that `protect --restart` removes, by giving the guest a new definition."""
    by_type = isinstance(facts.domain, DomainFacts) and result in facts.domain.eligibility
    return result.verdict is Verdict.REFUSED and (by_type or result.code in _FROM_DEFINITION)


def _software(facts: Facts) -> Iterator[CheckResult]:
    if facts.native_error:
        yield failed("checkpointd", facts.native_error)
    else:
        yield ok("checkpointd", f"Version {facts.release}. The native module passes its self-test.")
    yield from facts.host


def _guest(domain: DomainFacts, facts: Facts) -> Iterator[CheckResult]:
    info = domain.info
    yield ok("domain", f"{info.domid} ({info.name}), {info.ram_pages * PAGE_SIZE // MIB} MiB, UUID {info.uuid}")
    yield from domain.eligibility
    if facts.config.colo:
        if colo := facts.colo_problem:
            yield refused("COLO", colo.code, colo.message, colo.hint, UnsupportedGuestError)
        else:
            yield ok("COLO", "The guest can have a secondary VM.")
    yield _state(domain)
    yield _engine(domain)
    yield from suspend_cost(domain.engine.suspend_advice if domain.engine else None)
    yield from domain.resources
    if bridge := facts.host_only:
        yield warning("bridge", bridge.code, bridge.message, bridge.hint)


def suspend_cost(advice: Problem | None) -> Iterator[CheckResult]:
    """Yield a warning if suspend_advice() has found that the guest's own suspend dominates its pause."""
    if advice:
        yield warning("suspend cost", advice.code, advice.message, advice.hint)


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
        action = "mirrors" if engine.mode == "disks" else "protects"
        return ok("engine", f"{who} {action} the guest, with the secondary at {engine.secondary}.")
    if engine.alive and engine.secondary is not None:
        message = f"{who} is attached, but the guest is not protected: {engine.problem}"
        return refused("engine", "engine-not-ready", message, "See `checkpointd status`.")
    if engine.alive:
        return refused("engine", "engine-attached", f"{who} is attached to the guest.", ENGINE_ATTACHED_HINT)
    return warning(
        "engine",
        "engine-died",
        f"{who} protected the guest, and died without cleaning up.",
        f"A new primary cleans up. To continue without one: `checkpointd recover --domid {domain.info.domid}`.",
    )


def _mappings(domain: DomainFacts, config: PrimaryConfig, capacity: Capacity) -> Iterator[CheckResult]:
    """Warn if vm.max_map_count limits how much of the guest the primary can keep mapped."""
    ram = domain.info.ram_pages * PAGE_SIZE
    if capacity.mappable is None or _mapped(ram, config, capacity) <= capacity.mappable:
        return
    enough = 1 << (2 * ram // (EXTENT_PAGES * PAGE_SIZE)).bit_length()  # some extents have only a few pages
    yield warning(
        "mappings",
        "map-count-limit",
        f"Only {mib(capacity.mappable)} of the guest's {mib(ram)} can stay mapped. Other dirty pages are mapped during "
        "each pause, which may take seconds.",
        f"Run `sysctl vm.max_map_count={enough}`, and add the setting to /etc/sysctl.d.",
    )


def _mapped(ram: int, config: PrimaryConfig, capacity: Capacity) -> int:
    """Return how many of the guest's `ram` bytes the primary may keep mapped, by --mapping-budget or its default."""
    return min(ram, config.mapping_budget or (ram if capacity.mapping_cost == PAGE_TABLE_ENTRY else MAPPED_WITH_MEMORY))


def _memory(domain: DomainFacts, config: PrimaryConfig, capacity: Capacity) -> CheckResult:
    if domain.engine and domain.engine.protects:
        return ok("memory", f"The primary has allocated its memory, and {mib(capacity.memory_free)} are still free.")
    info = domain.info
    ram = info.ram_pages * PAGE_SIZE
    least = least_sizes(budget_of(config.buffer_memory, config.host_memory), info.nr_pfns)
    needs = {
        "checkpoint buffers": CHECKPOINT_BUFFERS * least.arena * PAGE_SIZE,
        "mappings": _mapped(ram, config, capacity) // PAGE_SIZE * capacity.mapping_cost,
        "delta cache": min(least.cache * PAGE_SIZE, ram) + CACHE_INDEX * info.ram_pages,
        "digests": DIGEST_SIZE * info.ram_pages,  # for a resync to a secondary that already has an image
        "write log": domain.write_log,
        "bitmaps": PER_PFN * info.nr_pfns,
    }
    total, details = sum(needs.values()), ", ".join(f"{mib(size)} {name}" for name, size in needs.items())
    message = f"The primary needs {mib(total)}, and {mib(capacity.memory_free)} are free: {details}."
    if total <= capacity.memory_free:
        return ok("memory", message)
    hint = "Reduce --buffer-memory or --mapping-budget, or add memory to this host."
    return refused("memory", "insufficient-memory", message, hint)
