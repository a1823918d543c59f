"""Turns the secondary's reply to `checkpointd check` into results. Pure.

The rules for its host are in secondary/guest/readiness.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.units import format_duration
from checkpointd.util.check_result import CheckResult, ok, refused, unknown, warning
from checkpointd.util.errors import RefusedError, SplitBrainError
from checkpointd.wire.messages import CheckReply, FenceStatus

if TYPE_CHECKING:
    from checkpointd.primary.preflight.facts import Facts, PeerFacts, PrimaryConfig

# A larger clock skew makes the logs of the two hosts hard to compare. Nothing else depends on it.
MAX_CLOCK_SKEW_NS: Final = 1_000_000_000


def check_secondary(peer: PeerFacts, facts: Facts) -> Iterator[CheckResult]:
    reply = peer.reply
    if problem := peer.bulk_problem:
        yield refused("ports", problem.code, problem.message, problem.hint)
    else:
        yield ok("ports", f"{facts.config.secondary} responds on both ports.")
    for each in peer.link_problems:
        yield warning("redundancy", each.code, each.message, each.hint)
    for name, shared in (("link", peer.shared_link), ("peer link", reply.shared_link)):
        if shared:
            yield warning(name, shared.code, shared.message, shared.hint)
    # Different releases are allowed: the reply shows that they have a protocol version in common.
    yield ok("versions", f"The secondary runs checkpointd {reply.release}, and this host {facts.release}.")
    yield _existing_guest(reply)
    yield from reply.readiness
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
            "autostart",
            "The other host starts this guest at boot, so the guest could run on both hosts.",
            "On that host, remove its link in /etc/xen/auto or /etc/libvirt/libxl/autostart, and its image in "
            "/var/lib/xen/save.",
        )
    if problem := reply.announce_problem:
        message = (
            f"Clients may reach the guest late after a failover, because it cannot be announced: {problem.message}"
        )
        yield warning("peer network", problem.code, message, problem.hint or "Fix this on the other host.")
    if facts.needs_fence:
        yield _fence(reply)
        yield _peer_loss(facts.config)
    yield _clock(peer.clock_ahead_ns)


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
            return warning("fence", "unsafe-no-fencing", detail, "Configure a fence on the secondary.")
        case FenceStatus.UNTESTED:
            return unknown("fence", "fence-untested", detail, "Set --fence-check on the secondary.")
        case FenceStatus.FAILING:
            hint = "Fix this on the other host. Until then, the secondary cannot fail over."
            return refused("fence", "fence-check-failed", detail, hint)
        case FenceStatus.UNAVAILABLE:
            return refused(
                "fence",
                "no-fence",
                f"The secondary cannot fence this host, so it would never fail over. {detail}".strip(),
                "Add a [[fence]] table for this host on the secondary, or set its --fence-command. To accept the risk "
                "of a split brain instead, use --unsafe-no-fencing.",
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
