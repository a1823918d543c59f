"""Sizes a primary's arenas and delta cache (docs/design/flow-control.md, "Buffers"). Pure; sizes are pages.

Any size works, because flow control fits the epochs to it. Larger buffers only let a busy guest run faster.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from checkpointd.daemon.config import CHECKPOINT_BUFFERS
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.primary.machine.budget import fair_share

MIB: Final = (1 << 20) // PAGE_SIZE
MIN_ARENA: Final = 32 * MIB  # the suspend of a guest with 1,000 threads dirties 19 MiB
MAX_ARENA: Final = 1024 * MIB  # comparing that many pages pauses the guest for 0.25 s
CACHED_ARENAS: Final = 2  # the smallest cache; a guest's working set is larger than what it dirties in one epoch
LEAST_ARENAS: Final = CHECKPOINT_BUFFERS + CACHED_ARENAS  # all of a guest's smallest buffers
HOST_DIVISOR: Final = 3  # the default budget; the secondary, the mappings and the device models also need dom0's memory
RESERVE_DIVISOR: Final = 8  # whatever the budget, this fraction of dom0's memory stays available
HEADROOM: Final = 1.5  # times the working set, so that all of it fits the window, and can stay hot
SHRINK_FACTOR: Final = 2  # a buffer shrinks only if it is this much too large, because a working set fluctuates
STEP: Final = 16 * MIB  # freeing this much blocks the epoch loop for a few ms


class Sizes(NamedTuple):
    arena: int  # of each
    cache: int

    @property
    def total(self) -> int:
        return CHECKPOINT_BUFFERS * self.arena + self.cache


class Claim(NamedTuple):
    """A guest's entry in its host's table of buffer memory: the pages that it wants, and those that it has reserved."""

    wanted: int
    reserved: int  # its buffers take at most this much until its next entry


def budget_of(option: int | None, host_bytes: int) -> int:
    """Return the pages that the buffers of all guests may take. `option`: --buffer-memory; `host_bytes`: dom0's RAM."""
    return (option or max(host_bytes // HOST_DIVISOR, LEAST_ARENAS * MIN_ARENA * PAGE_SIZE)) // PAGE_SIZE


def least_sizes(budget: int, nr_pfns: int) -> Sizes:
    """Return the minimum sizes in pages of a guest's arenas and delta cache, given the host's `budget` in pages. The
    guest starts with these sizes, and keeps them whatever the other guests use.
    """
    arena = min(MIN_ARENA, budget // LEAST_ARENAS, nr_pfns)
    return Sizes(arena, CACHED_ARENAS * arena)


class Sizing:
    """Sizes one guest's arenas and delta cache to follow its working set, within what BudgetShare grants it."""

    def __init__(self, budget: int, nr_pfns: int) -> None:
        self.budget = budget
        self.least = self.sizes = self.wanted = least_sizes(budget, nr_pfns)
        self.needed = self.least.total  # like `wanted`, but whatever the budget, and without its hysteresis
        self.most = Sizes(
            min(MAX_ARENA, nr_pfns, budget // CHECKPOINT_BUFFERS), max(min(budget, nr_pfns), self.least.cache)
        )
        self._nr_pfns, self._arena_limit = nr_pfns, self.most.arena

    def limit_arena(self, pages: int) -> None:
        """Limit the arenas to `pages`, the largest size whose parts the secondary accepts. This applies at once."""
        self._arena_limit = max(min(pages, self.most.arena), self.least.arena)
        self.sizes, self.wanted = (
            each._replace(arena=min(each.arena, self._arena_limit)) for each in (self.sizes, self.wanted)
        )

    def measured(self, working_set: int, longest_epoch: int) -> None:
        """Set `wanted`, the target sizes of the arenas and the delta cache, from the guest's `working_set` in pages.

        `longest_epoch`: the most pages that an arena is useful for, at the present rate of replication.
        """
        cache = min(round(HEADROOM * working_set), self._nr_pfns)
        arena = min(cache, max(longest_epoch, self.wanted.arena), self._arena_limit)  # one slow epoch shrinks nothing
        self.needed = Sizes(arena, cache).total
        self.wanted = Sizes(
            _follow(self.wanted.arena, arena, self.least.arena, self._arena_limit),
            _follow(self.wanted.cache, cache, self.least.cache, self.most.cache),
        )

    def step(self, granted: int) -> Sizes:
        """Move the sizes of the arenas and the delta cache toward their targets, and return the new sizes.

        Together they grow to at most `granted` pages. Each shrinks by at most STEP pages per call.
        """
        granted, (arena, cache) = max(granted, self.least.total), self.sizes
        # The cache may take half, because an uncached page is sent whole.
        arena_goal = min(self.wanted.arena, (granted - min(self.wanted.cache, granted // 2)) // CHECKPOINT_BUFFERS)
        cache_goal = min(self.wanted.cache, granted - CHECKPOINT_BUFFERS * arena_goal)
        arena, cache = max(min(arena, arena_goal), arena - STEP), max(min(cache, cache_goal), cache - STEP)
        # Each grows only into what the other has freed.
        arena = max(arena, min(arena_goal, (granted - cache) // CHECKPOINT_BUFFERS))
        self.sizes = Sizes(arena, max(cache, min(cache_goal, granted - CHECKPOINT_BUFFERS * arena)))
        return self.sizes


def _follow(before: int, needed: int, least: int, most: int) -> int:
    return min(max(before if needed <= before <= SHRINK_FACTOR * needed else needed, least), most)


class BudgetShare:
    """Computes one guest's max-min fair share of the host's budget for buffers, in pages.

    In each round a guest publishes claim(), then reads the entries of the others, and passes them to grant(). Of two
    guests that grow at once, the later one thus always reads the other's claim.
    """

    def __init__(self, budget: int, host_pages: int) -> None:
        self.granted = 0
        self.limit = 0  # the most that the guest can get, once its neighbours have shrunk to their shares
        self._budget = budget
        self._reserve = host_pages // RESERVE_DIVISOR
        self._share = 0  # the fair one, as of the last round
        self._claim, self._held = Claim(0, 0), 0

    def claim(self, wanted: int, held: int) -> Claim:
        """Return the guest's claim on --buffer-memory, to publish to the host's other primaries. Sizes are pages.

        It reserves the largest of: the present size `held`, the last grant, and `wanted` capped at the fair share.
        """
        self._claim, self._held = Claim(wanted, max(held, self.granted, min(wanted, self._share))), held
        return self._claim

    def grant(self, others: Sequence[Claim], available: int, resident: int) -> None:
        """Set `granted`, the pages that the guest's buffers may take, from the other guests' claims on --buffer-memory.

        `available`: the free pages of dom0. `resident`: an upper bound on the pages that the buffers really occupy;
        their untouched capacity is still part of `available`.
        """
        self._share = int(fair_share(self._budget, [each.wanted for each in others]))
        unreserved = self._budget - sum(each.reserved for each in others)
        spare = (available - self._reserve) // (len(others) + 1)  # negative: each guest frees its part of the shortage
        self.limit = min(self._share, min(self._held, resident) + spare)
        self.granted = min(*self._claim, self.limit, max(unreserved, self._held))
