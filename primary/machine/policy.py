"""The rules for protecting one guest: what the user decided, and what the guest and its output buffer allow."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from checkpointd.daemon.config import ROUND_TRIPS_LOST
from checkpointd.primary.machine.scheduler import LONGEST_NS, AddedLatency, Fixed, MaxOverhead, OnDemand

if TYPE_CHECKING:
    from checkpointd.daemon.config import PrimaryOptions
    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.primary.machine.scheduler import IntervalPolicy


@dataclass(frozen=True, slots=True)
class PrimaryPolicy:
    """What the state machine has to know of the options, the guest and its output buffer. Times are nanoseconds."""

    pace: IntervalPolicy
    arenas: int
    arena_pages: int  # pages that one arena takes
    ram_pages: int  # pages that the guest has
    output_depth: int  # how many closed epochs the output buffer can tell apart
    continue_on_peer_loss: bool  # --on-peer-loss continue
    peer_timeout_ns: int
    ack_timeout_ns: int
    stall_timeout_ns: int
    max_output_delay_ns: (
        int  # the guest's output waits for an ack at most so long (--max-output-delay); 0: without limit
    )
    max_precopy_iterations: int  # how many times over the guest's memory may be copied live, for one epoch
    disks: bool = False  # the guest has disks that are part of its epochs
    # A standby may take so long to retire its replica before the engine ends without its answer. Retiring has to wait
    # for one commit at most.
    invalidate_timeout_ns: int = 5_000_000_000
    # A question without an answer is repeated so often, because a connection that breaks loses what was in it.
    retry_interval_ns: int = 500_000_000
    # So often the engine checks whether a silent standby's process has exited. One check may hold the loop for 1 s.
    exit_check_interval_ns: int = 5_000_000_000

    def allowing_for(self, round_trip_ns: int) -> PrimaryPolicy:
        """Return this policy, with a `peer_timeout_ns` of at least a few round trips: one lost packet must not make
        a distant secondary count as silent.
        """
        least_ns = ROUND_TRIPS_LOST * round_trip_ns
        return self if least_ns <= self.peer_timeout_ns else replace(self, peer_timeout_ns=least_ns)


def primary_policy(
    options: PrimaryOptions, info: DomainInfo, output_depth: int, arena_pages: int, *, disks: bool
) -> PrimaryPolicy:
    return PrimaryPolicy(
        pace=interval_policy(options),
        arenas=options.checkpoint_buffers,
        arena_pages=arena_pages,
        ram_pages=info.ram_pages,
        output_depth=output_depth,
        continue_on_peer_loss=options.on_peer_loss == "continue",
        peer_timeout_ns=options.peer_timeout,
        ack_timeout_ns=options.ack_timeout,
        stall_timeout_ns=options.stall_timeout,
        max_output_delay_ns=options.max_output_delay,
        max_precopy_iterations=options.max_precopy_iterations,
        disks=disks,
    )


def interval_policy(options: PrimaryOptions) -> IntervalPolicy:
    """Return the interval that the user has set, or the target by which it is chosen."""
    # The interval stays below the limits for an ack and for progress, because each takes an epoch.
    longest = min(LONGEST_NS, options.ack_timeout, options.stall_timeout // 2)
    if options.interval is not None and options.on_demand:
        most = max(options.interval, min(options.max_interval, longest))
        return OnDemand(options.interval, most, options.max_overhead, longest)
    if options.interval is not None:
        return Fixed(options.interval)
    if options.max_overhead is not None:
        return MaxOverhead(options.max_overhead, longest)
    assert options.added_latency is not None, "--interval auto has one of the two targets"
    return AddedLatency(options.added_latency, longest)
