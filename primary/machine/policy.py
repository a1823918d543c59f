"""The state machine's parameters, derived from the options and the guest."""

from __future__ import annotations

import math
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any

from checkpointd.daemon.config import (
    BASE_INTERVAL,
    CHECKPOINT_BUFFERS,
    DEFAULT_MAX_INTERVAL,
    ROUND_TRIPS_LOST,
    PrimaryOptions,
)
from checkpointd.hypervisor.base import PAGE_SIZE, Domain
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven
from checkpointd.primary.machine.sizing import Sizes
from checkpointd.util.problem import Problem

# While output is buffered, a checkpoint waits for the suspend for this fraction of --max-output-delay (2 s by default).
# The epoch loop then polls for it, and can release earlier output, drain the write log, and enforce that limit.
SUSPEND_FRACTION = 0.4
# Lower bound of --max-output-delay. Output normally waits for one interval and an ack, and one epoch may be late.
MIN_INTERVALS = 3
# A suspension ends at this fraction of --max-output-delay. The rest is for the guest to reply, and for that to be seen.
SUSPENSION_FRACTION = 0.8
THROTTLE_TIMEOUT_FACTOR = 2  # times --peer-timeout; enough to replace a failed link and to resume the session
COMPARE_NS = 3_000  # for a full sync to compare one page by its digest: 0.8 s per GiB
INVALIDATE_TIMEOUT_NS = 5_000_000_000  # at shutdown. The secondary has to wait for at most one commit


@dataclass(frozen=True, slots=True)
class DeferredLimit:
    """A time limit that a reload has shortened, and that does not apply yet."""

    field: str  # of PrimaryPolicy
    ns: int
    applies_at: int


@dataclass(frozen=True, slots=True)
class PrimaryPolicy:
    """The state machine's parameters. Times are nanoseconds."""

    interval: IntervalPolicy
    arenas: int
    arena_pages: int  # capacity of one arena
    ram_pages: int
    peer_timeout_ns: int
    ack_timeout_ns: int
    stall_timeout_ns: int
    max_output_delay_ns: int  # 0: unlimited
    nr_pfns: int | None = None  # the size of the dirty log, with the holes of the memory map
    cache_pages: int = 0  # capacity of the delta cache
    max_throttle: float = 1.0  # the share of the time for which flow control may suspend the guest
    _: KW_ONLY
    disks: bool = False  # the guest has replicated disks
    replicates_memory: bool = True  # False: --mode disks
    memory_problem: Problem | None = None  # why this type of guest can only be mirrored
    buffers_output: bool = True  # the guest has output that can be buffered
    lossless_failover: bool = True  # no --unsafe option lets output or disk writes bypass replication
    hold_down_ns: int = 0
    invalidate_timeout_ns: int = INVALIDATE_TIMEOUT_NS
    retry_interval_ns: int = 500_000_000  # for unanswered requests, which a broken connection may have lost
    deferred: tuple[DeferredLimit, ...] = ()  # see changed_to()
    raised_ns: int = 0  # the part of `peer_timeout_ns` that allowing_for() has added

    @property
    def buffered_suspend_timeout_ns(self) -> int | None:
        """How long a checkpoint waits for the guest to suspend while output is buffered. None: --suspend-timeout."""
        return round(self.max_output_delay_ns * SUSPEND_FRACTION) or None

    @property
    def delay_limit_ns(self) -> float:
        """The effective --max-output-delay, which is at least MIN_INTERVALS intervals. Infinite if it is unlimited."""
        return max(self.max_output_delay_ns, MIN_INTERVALS * self.interval.ns) if self.max_output_delay_ns else math.inf

    @property
    def suspension_limit_ns(self) -> float:
        """The longest time in ns for which a throttle may keep the guest suspended: most of --max-output-delay."""
        return SUSPENSION_FRACTION * self.delay_limit_ns

    @property
    def checkpoint_bytes(self) -> float:
        """The most dirty memory that one checkpoint can take. Infinite if an arena holds the entire guest."""
        return self.arena_pages * PAGE_SIZE if self.arena_pages < self.ram_pages else math.inf

    @property
    def sync_exceeds_delay(self) -> bool:
        """Whether a full sync takes longer than --max-output-delay even if the secondary has every page."""
        return 0 < self.max_output_delay_ns < self.ram_pages * COMPARE_NS

    def throttle_timeout_ns(self, *, buffering: bool) -> float:
        """Return the ns after which a throttled guest is resumed if the secondary makes no progress.

        The time is longer while output is buffered (`buffering`), because the guest's clients then wait anyway.
        """
        shortest_ns = THROTTLE_TIMEOUT_FACTOR * self.peer_timeout_ns
        return max(shortest_ns, self.ack_timeout_ns) if buffering else min(shortest_ns, self.suspension_limit_ns)

    def changed_to(self, new: PrimaryPolicy, now: int) -> PrimaryPolicy:
        """Return the reloaded policy `new`, in which each timeout that was shortened keeps its old value for now.

        at() applies the new value once that much time has passed. Otherwise a wait that began before the reload could
        exceed it at once, and end the protection.
        """
        old = self._time_limits()
        shortened = {field: ns for field, ns in new._time_limits().items() if 0 < ns < (old[field] or math.inf)}
        kept: dict[str, Any] = {field: old[field] for field in shortened}
        deferred = tuple(DeferredLimit(field, getattr(new, field), now + ns) for field, ns in shortened.items())
        return replace(new, deferred=deferred, **kept)

    def at(self, now: int) -> PrimaryPolicy:
        """Return this policy, updated with those timeouts that a reload has shortened and that are due by `now`."""
        due: dict[str, Any] = {each.field: each.ns for each in self.deferred if now >= each.applies_at}
        if not due:
            return self
        due["raised_ns"] = 0 if "peer_timeout_ns" in due else self.raised_ns
        return replace(self, deferred=tuple(each for each in self.deferred if each.field not in due), **due)

    def _time_limits(self) -> dict[str, int]:
        """Return the timeouts whose expiry ends the protection, in ns, by the name of their field. 0: unlimited."""
        delay_ns = self.max_output_delay_ns
        return {
            "peer_timeout_ns": self.peer_timeout_ns,
            "ack_timeout_ns": self.ack_timeout_ns,
            "stall_timeout_ns": self.stall_timeout_ns,
            "max_output_delay_ns": delay_ns and max(delay_ns, MIN_INTERVALS * self.interval.ns),
        }

    def allowing_for(self, round_trip_ns: int) -> PrimaryPolicy:
        """Return this policy with a peer timeout of at least a few round trips, so that one lost packet does not make a
        distant secondary count as unreachable. The timeout falls again if the secondary was only overloaded.
        """
        base_ns = self.peer_timeout_ns - self.raised_ns
        raised_ns = max(ROUND_TRIPS_LOST * round_trip_ns - base_ns, 0) if round_trip_ns else self.raised_ns
        is_same = raised_ns == self.raised_ns
        return self if is_same else replace(self, peer_timeout_ns=base_ns + raised_ns, raised_ns=raised_ns)


def primary_policy(options: PrimaryOptions, domain: Domain, sizes: Sizes) -> PrimaryPolicy:
    return PrimaryPolicy(
        interval=interval_policy(options, buffers_output=domain.output.table is not None),
        arenas=CHECKPOINT_BUFFERS,
        arena_pages=sizes.arena,
        ram_pages=domain.info.ram_pages,
        peer_timeout_ns=options.peer_timeout,
        ack_timeout_ns=options.ack_timeout,
        stall_timeout_ns=options.stall_timeout,
        max_output_delay_ns=options.max_output_delay,
        nr_pfns=domain.info.nr_pfns,
        cache_pages=sizes.cache,
        max_throttle=options.max_throttle,
        disks=domain.disks is not None,
        replicates_memory=options.mode != "disks",
        memory_problem=domain.memory_problem,
        buffers_output=domain.output.table is not None,
        lossless_failover=not (options.unsafe_output or options.unsafe_disk),
        hold_down_ns=options.hold_down,
        invalidate_timeout_ns=INVALIDATE_TIMEOUT_NS,
    )


def interval_policy(options: PrimaryOptions, *, buffers_output: bool = True) -> IntervalPolicy:
    """Return the scheduler's policy for these options: a fixed interval, or a checkpoint whenever output waits.

    If the guest's output is not buffered (`buffers_output` is False), it never waits, so the interval is fixed.
    """
    # The interval stays below the ack and stall timeouts, because an ack and progress each take an epoch.
    longest = min(options.effective_max_interval, options.ack_timeout, options.stall_timeout // 2)
    base = options.interval or min(BASE_INTERVAL, longest)
    if options.interval or not buffers_output:
        return Fixed(base, max(base, longest))
    # With --mode colo, --max-interval is meant for the time in which COLO is in effect.
    idle = min(longest, DEFAULT_MAX_INTERVAL["remus"]) if options.mode == "colo" else longest
    return OutputDriven(options.max_overhead, idle, longest, base)
