"""`checkpointd check --estimate`: the cost of a protected guest, or the rates of an unprotected one and of the link.

Nothing is predicted. Latency and slowdown depend on the guest's clients, the scheduler and the load of both hosts, and
a model that is based on a short sample misses them by more than a factor of two.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from checkpointd.daemon.config import PrimaryOptions
from checkpointd.daemon.options import SecondaryAddress
from checkpointd.daemon.signals import exit_on_signal, handled
from checkpointd.daemon.units import MILLISECOND, SECOND, format_rate, format_share
from checkpointd.ha.schema import Host
from checkpointd.ha.store import has_primary
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, Hypervisor, UnsafeOptions
from checkpointd.hypervisor.domain_facts import DomainFacts
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.primary import main
from checkpointd.primary.preflight import guest_sample
from checkpointd.primary.preflight.facts import Facts, PeerFacts
from checkpointd.primary.preflight.gather import primary_status
from checkpointd.primary.preflight.guest_sample import GuestSample
from checkpointd.primary.preflight.link_sample import LinkSample, sample_link
from checkpointd.primary.preflight.local_checks import run_checks, suspend_cost
from checkpointd.primary.suspend_advice import suspend_advice
from checkpointd.util.check_result import CheckResult, Verdict, failed, ok, unknown, warning
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, DaemonError, DomainBusyError

_NAME: Final = "estimate"
# The refusals that allow a sample, with what it then omits.
_UNCOUNTED: Final = {
    "pv-guest": "The dirty pages and the pause. Only a PVH or HVM guest can be sampled for them.",
    "persistent-grants": "The pages into which the guest reads from its disks. They bypass the dirty log.",
    "disk-not-replicated": "Writes to a disk image that QEMU opens, if the guest has one.",
}
_ONLY_REPLICATION: Final = ("output-not-bufferable", "missing-modules", "dirty-log-unsupported")
_THROTTLE_HINT: Final = "It stays protected, unless --max-throttle is lower. See `checkpointd runbook guest-throttled`."


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """The cost of protection, as the primary of a protected guest reports it. This is `cost` in the JSON."""

    latency_ns: int | None  # added to a round trip; None: the guest has sent nothing
    bytes_per_s: int  # on the link
    slowdown: float  # the share of the time for which the guest is suspended, by pauses and the throttle
    throttled: bool


@dataclass(frozen=True, slots=True)
class Sample:
    """The measured write rates of an unprotected guest, and the speed of its link. This is `sample` in the JSON."""

    guest: GuestSample
    link: LinkSample


class Estimate(NamedTuple):
    """The lines that `check --estimate` prints, and their values. At most one of `cost` and `sample` is set."""

    results: list[CheckResult]
    cost: Cost | None = None
    sample: Sample | None = None


def estimate(options: PrimaryOptions, facts: Facts, standby: Host | None = None) -> Estimate:
    """Measure the cost of a protected guest, or sample an unprotected one and the link, for a few seconds.

    `standby`: the member of a cluster that takes the place of --secondary. A CheckpointdError becomes a line of the
    result. Main thread only.
    """
    domain = facts.domain
    # The secondary's refusals, such as a missing fence, do not affect the cost.
    refusals = {each.code for each in run_checks(replace(facts, peer=None)) if each.verdict is Verdict.REFUSED}
    if not isinstance(domain, DomainFacts) or refusals - {*_UNCOUNTED, *_ONLY_REPLICATION}:
        return Estimate([unknown(_NAME, "no-estimate", "The guest was not sampled.", "Resolve the refusal above.")])
    try:
        if domain.engine and domain.engine.protects:
            cost = _measure_cost(options, domain.info)
            return Estimate(list(cost_results(cost)), cost=cost)
        if standby or isinstance(facts.peer, PeerFacts):
            found = _take_sample(options, domain, standby, is_pv="pv-guest" in refusals)
            missing = [text for code, text in _UNCOUNTED.items() if code in refusals]
            hint = "Repeat this after the guest's restart."
            found.results.extend(unknown("not counted", "no-estimate", text, hint) for text in missing)
            return found
    except CheckpointdError as error:
        return Estimate([failed(_NAME, error)])
    hint = "Start one. In a pair, name it with --secondary IP."
    return Estimate([unknown(_NAME, "no-estimate", "There is no secondary to measure the link with.", hint)])


def _measure_cost(options: PrimaryOptions, info: DomainInfo) -> Cost:
    """Return the cost of a protected guest, from two statuses of its primary some seconds apart. Raises DaemonError."""
    before, started = primary_status(info, options.run_dir), MONOTONIC()
    time.sleep(guest_sample.SAMPLE_NS / SECOND)
    after = primary_status(info, options.run_dir)
    if not (before and after) or before[1].since != after[1].since:
        raise DaemonError("Protection was interrupted during the measurement. See `checkpointd status`.")
    status, elapsed_ns = after[1], MONOTONIC() - started
    throttle = status.throttle.share if status.throttle else 0.0
    return Cost(
        latency_ns=status.latency_ns,
        bytes_per_s=(status.sent_bytes - before[1].sent_bytes) * SECOND // elapsed_ns,
        slowdown=1 - (1 - throttle) * (1 - (status.pause_share or 0.0)),  # not the sum, because the two overlap
        throttled=status.throttle is not None,
    )


def _take_sample(options: PrimaryOptions, domain: DomainFacts, standby: Host | None, *, is_pv: bool) -> Estimate:
    """Measure the link's speed, and then an unprotected guest's write rates and pause. Raises CheckpointdError."""
    if standby:
        address = SecondaryAddress(standby.address, standby.control_port, standby.bulk_port, standby.fallbacks)
        options = replace(options, secondary=address)
    keys, endpoint = main.client_keys(options.state_dir, options.secondary, standby.key if standby else "")
    link = sample_link(endpoint, keys)
    allow = UnsafeOptions(disk=True, output=True, untested=options.unsafe_untested_xen, grants=True)  # no replica
    hypervisor = choose_hypervisor(options.hypervisor, options.run_dir, options.namespace, allow)
    if is_pv:
        before, started = hypervisor.written_bytes(domain.info), MONOTONIC()
        time.sleep(guest_sample.SAMPLE_NS / SECOND)
        rate = (hypervisor.written_bytes(domain.info) - before) * SECOND // (MONOTONIC() - started)
        return Estimate([ok("disk writes", f"{format_rate(rate)}."), _link_rate(link)])
    sample = Sample(_sample_guest(hypervisor, options, domain), link)
    return Estimate(list(sample_results(sample, options.compression)), sample=sample)


def _link_rate(link: LinkSample) -> CheckResult:
    rate, round_trip = format_rate(link.bytes_per_s), _ms(link.round_trip_ns)
    return ok("link rate", f"{rate} with encryption, and a round trip of {round_trip}.")


def _sample_guest(hypervisor: Hypervisor, options: PrimaryOptions, facts: DomainFacts) -> GuestSample:
    """Attach to the guest, and measure its write rates and pause. Raises DomainBusyError if it may have a primary."""
    info = facts.info
    record = hypervisor.records(options.state_dir).load(info.uuid)
    is_managed = record.arbiter is ArbiterKind.CLUSTER or has_primary(options.state_dir, info.uuid)
    if facts.engine or record.replicated or is_managed:
        raise DomainBusyError(
            f"The protection of {info.name} is starting or was interrupted. The guest was not sampled, because that "
            "would delay its primary. See `checkpointd status`."
        )
    hypervisor.keep_shutdown_actions(info.uuid)
    # Ctrl-Z is ignored, because it could stop this process while the guest is suspended.
    with (
        exit_on_signal(),
        handled(signal.SIGTSTP, by=lambda *_: None),
        closing(hypervisor.attach(info.domid)) as domain,
    ):
        return guest_sample.sample_guest(domain, options, partial(hypervisor.written_bytes, info))


def sample_results(sample: Sample, compression: str) -> Iterator[CheckResult]:
    """Yield the lines of `check --estimate` for an unprotected guest. `compression`: --compression. Pure."""
    guest, link = sample.guest, sample.link
    yield ok(_NAME, "These values are measured without protection. Repeat this with protection for the latency.")
    yield ok(
        "dirty pages",
        f"{guest.dirty_bytes_per_s // PAGE_SIZE} a second, or {format_rate(guest.dirty_bytes_per_s)}, counted every "
        f"{_ms(guest.run_ns)}. That is {format_rate(guest.delta_bytes_per_s)} as deltas, and "
        f"{format_rate(guest.compressed_bytes_per_s)} after compression.",
    )
    yield ok("disk writes", f"{format_rate(guest.disk_bytes_per_s)}.")
    own = f" The guest's own suspend takes {_ms(guest.own_suspend_ns)} of that." if guest.own_suspend_ns else ""
    yield ok(
        "pause", f"{_ms(guest.pause_ns)} without copying.{own} Copying the dirty pages takes {_ms(guest.copy_ns)}."
    )
    yield from suspend_cost(suspend_advice(guest.own_suspend_ns, guest.pause_ns + guest.copy_ns))
    yield _link_rate(link)
    memory = guest.delta_bytes_per_s if compression == "off" else guest.compressed_bytes_per_s
    total = memory + guest.disk_bytes_per_s
    message = f"Memory and disks produce {format_rate(total)} to send"
    if total > link.bytes_per_s:
        message += ", which exceeds the link's rate. The guest can be throttled."
        yield warning("data to send", "guest-throttled", message, _THROTTLE_HINT)
    else:  # this does not rule out a throttle, because the secondary can be slower than the link
        yield ok("data to send", f"{message}, which is {format_share(total / link.bytes_per_s)} of the link's rate.")


def cost_results(cost: Cost) -> Iterator[CheckResult]:
    """Yield the lines of `check --estimate` for a protected guest. Pure."""
    yield ok(_NAME, "The guest is protected. Its primary reports these values.")
    if cost.latency_ns is None:
        yield unknown("latency", "no-estimate", "The guest has sent no packet.", "Try again while it has a client.")
    else:
        yield ok("latency", f"A reply waits for about {_ms(cost.latency_ns)}.")
    yield ok("bandwidth", f"About {format_rate(cost.bytes_per_s)}.")
    message = f"The guest is suspended for {format_share(cost.slowdown)} of the time"
    if cost.throttled:
        message += ", because it writes faster than it is replicated."
        yield warning("slowdown", "guest-throttled", message, _THROTTLE_HINT)
    else:
        yield ok("slowdown", f"{message}, and needs no throttle.")


def _ms(ns: int) -> str:
    return f"{ns / MILLISECOND:.{1 if ns < 10 * MILLISECOND else 0}f} ms"
