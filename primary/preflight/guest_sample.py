"""Measures an unprotected guest's write rates and pause, for `checkpointd check --estimate`.

This process attaches as the guest's engine, so the guest's host undoes all steps if it dies (invariant 5).

Each round takes an empty pause, lets the guest run, counts its dirty pages, and then copies and compresses some of them
while it runs. Output and disk writes are not intercepted, and no page leaves this process.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from statistics import median_low
from typing import Final

from checkpointd import native
from checkpointd.daemon.config import BASE_INTERVAL, PrimaryOptions
from checkpointd.daemon.units import SECOND
from checkpointd.hypervisor.base import PAGE_SIZE, Domain
from checkpointd.native import CaptureResult
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.compression import ZstdCodec

SAMPLE_NS: Final = 3 * SECOND  # about 20 rounds
MIN_ROUNDS: Final = 4  # half of them fill the cache, and the others find deltas
MAX_RUN_NS: Final = SECOND  # of a round, so that a long --interval does not prolong the sample
COPY_PAGES: Final = 4096  # in one round. They are the lowest dirty pages, so that later rounds find them in the cache
CACHE_PAGES: Final = 4 * COPY_PAGES  # the lowest dirty pages vary between the rounds


@dataclass(frozen=True, slots=True, kw_only=True)
class GuestSample:
    """The measured write rates and pause of an unprotected guest. Rates are per second of its run time."""

    run_ns: int  # the run time before each count of dirty pages. A page written repeatedly in it counts once
    dirty_bytes_per_s: int  # in whole pages
    delta_bytes_per_s: int  # the same as deltas, if the primary's cache holds the working set
    compressed_bytes_per_s: int  # those deltas after Zstandard
    disk_bytes_per_s: int
    pause_ns: int  # from the suspend request to the resume, without copying
    own_suspend_ns: int  # the part of that in which the guest suspends itself; 0: its host stops it
    copy_ns: int  # for the dirty pages of `run_ns`, on one thread


@dataclass(frozen=True, slots=True, kw_only=True)
class _Round:
    pause: CaptureResult
    run_ns: int
    dirty_bytes: int
    # These cover at most COPY_PAGES of the dirty pages.
    copied_bytes: int
    copy_ns: int
    delta_bytes: int
    compressed_bytes: int


def sample_guest(domain: Domain, options: PrimaryOptions, written: Callable[[], int]) -> GuestSample:
    """Measure an attached guest's write rates and pause for about SAMPLE_NS. Raises CheckpointdError.

    `written` returns a counter of its disk writes in bytes. The dirty log stays enabled until the domain is closed.
    """
    rounds: list[_Round] = []
    with ExitStack() as stack:
        sampler = _Sampler(stack, domain, options)
        domain.enable_dirty_log()
        started, written_before = MONOTONIC(), written()
        while len(rounds) < MIN_ROUNDS or MONOTONIC() - started < SAMPLE_NS:
            rounds.append(sampler.take_round())
        unpaused_ns = MONOTONIC() - started - sum(each.pause.pause_ns for each in rounds)
        disk_bytes = written() - written_before
    run_ns = sum(each.run_ns for each in rounds) // len(rounds)
    dirty_bytes = sum(each.dirty_bytes for each in rounds) // len(rounds)
    dirty_rate = dirty_bytes * SECOND // run_ns
    warm = rounds[len(rounds) // 2 :]  # a page has a delta only once it is in the cache
    copied = max(sum(each.copied_bytes for each in warm), 1)
    return GuestSample(
        run_ns=run_ns,
        dirty_bytes_per_s=dirty_rate,
        delta_bytes_per_s=dirty_rate * sum(each.delta_bytes for each in warm) // copied,
        compressed_bytes_per_s=dirty_rate * sum(each.compressed_bytes for each in warm) // copied,
        disk_bytes_per_s=disk_bytes * SECOND // unpaused_ns,
        pause_ns=median_low(each.pause.pause_ns for each in rounds),
        own_suspend_ns=median_low(each.pause.suspend_ns for each in rounds) if domain.suspends_itself() else 0,
        copy_ns=dirty_bytes * sum(each.copy_ns for each in warm) // copied,
    )


class _Sampler:
    """Measures a guest's pause and dirty pages for `check --estimate`. The caller's ExitStack frees its buffers."""

    def __init__(self, stack: ExitStack, domain: Domain, options: PrimaryOptions) -> None:
        nr_pfns, budget = domain.info.nr_pfns, domain.mapping_limit(options.mapping_budget)
        self._domain = domain
        self._suspend_timeout_ns = options.suspend_timeout
        self._run_ns = min(max(options.interval or 0, BASE_INTERVAL), MAX_RUN_NS)
        self._mappings = stack.enter_context(closing(native.Mappings(domain.table, nr_pfns, budget)))
        self._arena = stack.enter_context(closing(native.Arena(min(COPY_PAGES, nr_pfns), nr_pfns)))
        # A pause overflows this arena, and so copies nothing. Mapping pages for the first time could take it seconds.
        self._pause_arena = stack.enter_context(closing(native.Arena(1, nr_pfns, audit_pages=0)))
        self._cache = stack.enter_context(closing(native.PageCache(CACHE_PAGES, nr_pfns)))
        self._pending, self._carried = native.Bitmap(nr_pfns), native.Bitmap(nr_pfns)
        self._codec = ZstdCodec()
        self._key = native.DigestKey(bytes(32))  # nothing is verified

    def take_round(self) -> _Round:
        """Pause the guest once, let it run, and then count, copy and compress its dirty pages. Return the measurements.

        Raises HypervisorError if the guest cannot be suspended, has ended, or is being saved or migrated.
        """
        pause = self._pause()
        resumed = MONOTONIC()
        time.sleep(max(self._run_ns, pause.pause_ns) / SECOND)  # the guest runs for at least half of the time
        dirty_pages = native.count_dirty(self._domain.table, self._pending)
        run_ns = MONOTONIC() - resumed
        self._precopy(None)  # maps the pages, as a full sync would have
        copy = self._precopy(self._cache)
        # Copies, because the traceback of a signal would keep a view alive, and the arena could not be closed.
        frames = list(map(bytes, self._arena.records + self._arena.deltas))
        return _Round(
            pause=pause,
            run_ns=run_ns,
            dirty_bytes=dirty_pages * PAGE_SIZE,
            copied_bytes=(copy.written - copy.gone) * PAGE_SIZE,
            copy_ns=copy.stage_ns,
            delta_bytes=sum(map(len, frames)),
            compressed_bytes=sum(min(len(self._codec.compress(frame)), len(frame)) for frame in frames),
        )

    def _pause(self) -> CaptureResult:
        result = native.pause(
            self._domain.table,
            self._mappings,
            self._pending,
            self._carried,
            self._pause_arena,
            key=self._key,
            suspend_timeout_ns=self._suspend_timeout_ns,
        )
        self._pending.clear()
        self._carried.clear()
        return self._checked(result)

    def _precopy(self, cache: native.PageCache | None) -> CaptureResult:
        """Copy as many dirty pages as fit the arena, from pfn 0 on, only to measure that. They still count as dirty."""
        result = native.precopy(
            self._domain.table,
            self._mappings,
            self._pending,
            self._carried,
            self._arena,
            cursor=0,
            key=self._key,
            cache=cache,
        )
        self._pending.update(self._carried)
        self._carried.clear()
        return self._checked(result)

    def _checked(self, result: CaptureResult) -> CaptureResult:
        if reason := self._domain.ended():
            raise HypervisorError(f"The guest's domain has ended ({reason}). Try again when the guest is running.")
        if result.status < 0 or result.resume_status:
            raise HypervisorError(str(result.problem))
        return result
