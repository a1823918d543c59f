"""`checkpointd check --estimate`: the cost of protection, predicted from samples or reported by the guest's primary."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.daemon.signals import exit_on_signal, handled
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.daemon.units import MILLISECOND, SECOND, format_rate, format_share
from checkpointd.ha.schema import Host
from checkpointd.ha.store import has_primary
from checkpointd.hypervisor.base import DomainInfo, Hypervisor, UnsafeOptions
from checkpointd.hypervisor.capacity import total_memory
from checkpointd.hypervisor.domain_facts import DomainFacts
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.primary import main
from checkpointd.primary.machine.policy import interval_policy
from checkpointd.primary.machine.sizing import arena_bytes, delta_cache_bytes
from checkpointd.primary.preflight import guest_sample
from checkpointd.primary.preflight.cost_model import Cost, GuestSample, predict, typical_pause_ns
from checkpointd.primary.preflight.facts import Facts, PeerFacts
from checkpointd.primary.preflight.gather import primary_status
from checkpointd.primary.preflight.link_sample import sample_link
from checkpointd.primary.preflight.local_checks import run_checks, suspend_cost
from checkpointd.primary.suspend_advice import suspend_advice
from checkpointd.util.check_result import CheckResult, failed, first_refusal, ok, unknown, warning
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, DaemonError, DomainBusyError

_NAME: Final = "estimate"


def estimate(
    options: PrimaryOptions, facts: Facts, standby: Host | None = None
) -> tuple[Cost | None, list[CheckResult]]:
    """Return the cost, if it can be determined, and the lines of `check`. Takes a few seconds, and raises no
    CheckpointdError. `standby`: the member of a cluster that takes the place of --secondary. Main thread only.
    """
    domain = facts.domain
    # The secondary's refusals, such as a missing fence, do not affect the cost.
    if not isinstance(domain, DomainFacts) or first_refusal(run_checks(replace(facts, peer=None))):
        return None, [unknown(_NAME, "no-estimate", "The guest was not sampled.", "Resolve the refusal above.")]
    try:
        if domain.engine and domain.engine.protects:
            return _measure(options, domain.info)
        if standby or isinstance(facts.peer, PeerFacts):
            return _predict(options, domain, standby)
    except CheckpointdError as error:
        return None, [failed(_NAME, error)]
    hint = "Start one. In a pair, name it with --secondary HOST."
    return None, [unknown(_NAME, "no-estimate", "There is no secondary to measure the link with.", hint)]


def _measure(options: PrimaryOptions, info: DomainInfo) -> tuple[Cost, list[CheckResult]]:
    """Query the guest's primary twice. Raises DaemonError."""
    before, started = primary_status(info, options.run_dir), MONOTONIC()
    time.sleep(guest_sample.SAMPLE_NS / SECOND)
    after = primary_status(info, options.run_dir)
    if not (before and after) or before[1].since != after[1].since:
        raise DaemonError("Protection was interrupted during the measurement. See `checkpointd status`.")
    cost = measured_cost(before[1], after[1], MONOTONIC() - started)
    return cost, [ok(_NAME, "The guest is protected, so these values are measured."), *cost_results(cost)]


def measured_cost(before: PrimaryStatus, after: PrimaryStatus, elapsed_ns: int) -> Cost:
    """Return the cost that two statuses of one engine show. Pure."""
    throttle = after.throttle.share if after.throttle else 0.0
    return Cost(
        measured=True,
        latency_ns=after.latency_ns,
        bytes_per_s=(after.sent_bytes - before.sent_bytes) * SECOND // elapsed_ns,
        slowdown=1 - (1 - throttle) * (1 - (after.pause_share or 0.0)),  # not the sum, because the two overlap
        throttled=after.throttle is not None,
    )


def _predict(options: PrimaryOptions, domain: DomainFacts, standby: Host | None) -> tuple[Cost, list[CheckResult]]:
    """Sample the link, and then the guest. Raises CheckpointdError."""
    if standby:
        address = SecondaryAddress(standby.address, standby.control_port, standby.bulk_port, standby.fallbacks)
        options = replace(options, secondary=address)
    keys, endpoint = main.client_keys(options, standby.key if standby else "")
    link = sample_link(endpoint, keys)
    allow = UnsafeOptions(disk=options.unsafe_disk, output=options.unsafe_output, untested=options.unsafe_untested_xen)
    hypervisor = choose_hypervisor(options.hypervisor, options.run_dir, options.namespace, allow)
    arena = arena_bytes(options.checkpoint_buffer, domain.info, total_memory())
    guest = _sample(hypervisor, options, domain, delta_cache_bytes(options.delta_cache, arena))
    policy = interval_policy(options)
    cost = predict(guest, link, policy, options.compression, arena)
    return cost, [
        ok(
            "guest sample",
            f"Dirties {guest.dirty_bytes(policy.ns) / 2**20:.1f} MiB in {_ms(policy.ns)}, which compress to "
            f"{format_share(guest.capture.ratio * guest.codec.ratio)}. Writes {format_rate(guest.disk_bytes_per_s)} to "
            f"its disks. An empty pause takes {_ms(guest.pause_ns)}.",
        ),
        ok(
            "link sample",
            f"{format_rate(link.bytes_per_s)} to {standby.name if standby else endpoint.host} with encryption, and a "
            f"round trip of {_ms(link.round_trip_ns)}.",
        ),
        reliability(os.getloadavg()[0] / (os.cpu_count() or 1)),
        *cost_results(cost),
        *suspend_cost(suspend_advice(guest.own_suspend_ns, typical_pause_ns(guest, policy))),
    ]


def _sample(hypervisor: Hypervisor, options: PrimaryOptions, facts: DomainFacts, cache_bytes: int) -> GuestSample:
    """Attach to the guest for one sample. Raises DomainBusyError unless it is known to need no other engine."""
    info = facts.info
    record = hypervisor.records(options.state_dir).load(info.uuid)
    is_managed = record.arbiter is ArbiterKind.CLUSTER or has_primary(options.state_dir, info.uuid)
    if facts.engine or record.replicated or is_managed:
        raise DomainBusyError(
            f"The protection of {info.name} is starting or was interrupted. The guest was not sampled, because that "
            "would delay its primary. See `checkpointd status`."
        )
    hypervisor.keep_shutdown_actions(info)
    # Ctrl-Z is ignored, because it could stop this process while the guest is suspended.
    with (
        exit_on_signal(),
        handled(signal.SIGTSTP, by=lambda *_: None),
        closing(hypervisor.attach(info.domid)) as domain,
    ):
        return guest_sample.sample_guest(domain, options, cache_bytes, partial(hypervisor.written_bytes, info))


def reliability(load_per_cpu: float) -> CheckResult:
    """Return the line that precedes a prediction. The model assumes that no thread waits for a CPU. Pure."""
    if load_per_cpu <= 1:
        return ok(_NAME, "For Remus at the present load, with one client that waits for each reply:")
    message = f"This host has a load average of {load_per_cpu:.1f} per CPU. The latency can be far higher than below."
    return unknown(_NAME, "no-estimate", message, "Give it more CPUs, or repeat this at a lower load.")


def cost_results(cost: Cost) -> Iterator[CheckResult]:
    """Yield the lines for latency, bandwidth and slowdown. Pure."""
    if cost.latency_ns is None:
        yield unknown("latency", "no-estimate", "The guest has sent no packet.", "Try again while it has a client.")
    else:
        yield ok("latency", f"A reply waits for about {_ms(cost.latency_ns)}.")
    yield ok("bandwidth", f"About {format_rate(cost.bytes_per_s)}.")
    message = f"The guest is suspended for {format_share(cost.slowdown)} of the time"
    if cost.throttled:
        hint = "It stays protected, unless --max-throttle is lower. See `checkpointd runbook guest-throttled`."
        yield warning(
            "slowdown", "guest-throttled", f"{message}, because it writes faster than it is replicated.", hint
        )
    else:
        yield ok("slowdown", f"{message}, and needs no throttle.")


def _ms(ns: int) -> str:
    return f"{ns / MILLISECOND:.{1 if ns < 10 * MILLISECOND else 0}f} ms"
