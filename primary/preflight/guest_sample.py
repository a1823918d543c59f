"""Samples an unprotected guest, as its engine. So the guest's host undoes all steps if this process dies (invariant 5).

Each round takes an empty pause, counts the dirty pages at increasing run times, and then copies and compresses some of
them while the guest runs. Output and disk writes are not intercepted, and no page leaves this process.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from statistics import fmean, median_low
from typing import Final, NamedTuple

from checkpointd import native
from checkpointd.daemon.config import BASE_INTERVAL, PrimaryOptions
from checkpointd.daemon.units import SECOND
from checkpointd.hypervisor.base import PAGE_SIZE, Domain
from checkpointd.native import CaptureResult
from checkpointd.primary.preflight.cost_model import GuestSample, StageSample
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.compression import ZstdCodec

SAMPLE_NS: Final = 3 * SECOND  # about 20 rounds
MIN_ROUNDS: Final = 4
MAX_RUN_NS: Final = SECOND  # of a round; a longer --interval is extrapolated
RUN_SHARES: Final = (
    0,
    1 / 64,
    1 / 16,
    1 / 8,
    1 / 4,
    1 / 2,
    1,
)  # of a round's run time: when the dirty pages are counted
COPY_PAGES: Final = 4096  # in one round. They are the lowest dirty pages, so that later rounds find them in the cache


class _Work(NamedTuple):
    """One step that was applied to the pages of a round."""

    nbytes: int
    left: int  # bytes of output
    ns: int


@dataclass(frozen=True, slots=True)
class _Round:
    pause: CaptureResult
    run_ns: Sequence[int]  # at each of RUN_SHARES
    dirty_bytes: Sequence[int]  # at those times
    capture: _Work
    codec: Sequence[_Work]


def sample_guest(domain: Domain, options: PrimaryOptions, cache_bytes: int, written: Callable[[], int]) -> GuestSample:
    """Sample an attached guest for about SAMPLE_NS. Its dirty log stays enabled until the caller closes the domain.
    `cache_bytes`: of the page cache. `written`: see Hypervisor.written_bytes(). Raises CheckpointdError.
    """
    rounds: list[_Round] = []
    with ExitStack() as stack:
        sampler = _Sampler(stack, domain, options, cache_bytes)
        domain.enable_dirty_log()
        started, written_before, vcpus_before = MONOTONIC(), written(), domain.vcpu_times_ns()
        while len(rounds) < MIN_ROUNDS or MONOTONIC() - started < SAMPLE_NS:
            rounds.append(sampler.take_round())
        run_ns = MONOTONIC() - started - sum(each.pause.pause_ns for each in rounds)
        disk_bytes = written() - written_before
        cpu_ns = max((new - old for new, old in zip(domain.vcpu_times_ns(), vcpus_before, strict=False)), default=0)
    times = map(fmean, zip(*(each.run_ns for each in rounds), strict=True))
    sizes = map(fmean, zip(*(each.dirty_bytes for each in rounds), strict=True))
    warm = rounds[len(rounds) // 2 :]  # a page has a delta only once it is in the cache
    return GuestSample(
        dirty=tuple(zip(times, sizes, strict=True)),
        ram_bytes=domain.info.ram_pages * PAGE_SIZE,
        disk_bytes_per_s=disk_bytes * SECOND / run_ns,
        cpu_share=min(cpu_ns / run_ns, 1.0),
        suspend_ns=min(each.pause.suspend_ns for each in rounds),  # as in flow control
        pause_ns=median_low(each.pause.pause_ns for each in rounds),
        capture=_total([each.capture for each in warm]),
        codec=_total([work for each in warm for work in each.codec]),
        own_suspend_ns=median_low(each.pause.suspend_ns for each in rounds) if domain.suspends_itself() else 0,
    )


def _total(works: Sequence[_Work]) -> StageSample:
    if not (nbytes := sum(each.nbytes for each in works)):
        return StageSample()
    return StageSample(min(sum(each.left for each in works) / nbytes, 1.0), sum(each.ns for each in works) / nbytes)


class _Sampler:
    """The buffers of one sample, which `stack` frees."""

    def __init__(self, stack: ExitStack, domain: Domain, options: PrimaryOptions, cache_bytes: int) -> None:
        nr_pfns, budget = domain.info.nr_pfns, domain.mapping_limit(options.mapping_budget)
        self._domain = domain
        self._suspend_timeout_ns = options.suspend_timeout
        self._run_ns = min(max(options.interval or 0, BASE_INTERVAL), MAX_RUN_NS)
        self._mappings = stack.enter_context(closing(native.Mappings(domain.table, nr_pfns, budget)))
        self._arena = stack.enter_context(closing(native.Arena(min(COPY_PAGES, nr_pfns), nr_pfns)))
        # A pause overflows this arena, and so copies nothing. Mapping pages for the first time could take it seconds.
        self._pause_arena = stack.enter_context(closing(native.Arena(1, nr_pfns, audit_pages=0)))
        self._cache = stack.enter_context(closing(native.PageCache(cache_bytes)))
        self._pending, self._carried = native.Bitmap(nr_pfns), native.Bitmap(nr_pfns)
        self._dirtied = native.Bitmap(nr_pfns)  # in any round
        self._working_set = native.Bitmap(nr_pfns)  # in several rounds
        self._codec = ZstdCodec()
        self._key = native.DigestKey(bytes(32))  # nothing is verified

    def take_round(self) -> _Round:
        """Raises HypervisorError if the guest cannot be suspended, has ended, or is being saved or migrated."""
        pause = self._pause()
        resumed, times, sizes = MONOTONIC(), [], []
        for share in RUN_SHARES:
            time.sleep(MONOTONIC.seconds_until(resumed + round(share * max(self._run_ns, pause.pause_ns))))
            sizes.append(native.count_dirty(self._domain.table, self._pending) * PAGE_SIZE)
            times.append(MONOTONIC() - resumed)
        self._precopy(None)  # maps the pages, as a full sync would have
        copy = self._precopy(self._cache)
        self._working_set.update(self._pending & self._dirtied)
        self._dirtied.update(self._pending)
        if self._working_set.count() > self._cache.capacity:
            self._cache.clear()  # a primary copies all of it, which evicts the cached pages
        codec = self._compress()
        capture = _Work((copy.written - copy.gone) * PAGE_SIZE, sum(each.nbytes for each in codec), copy.stage_ns)
        return _Round(pause, times, sizes, capture, codec)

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
        """Copy the lowest dirty pages, and leave them dirty."""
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

    def _compress(self) -> list[_Work]:
        """Apply the codec to each frame in the arena."""
        works = []
        # Copies, because the traceback of a signal would keep a view alive, and the arena could not be closed.
        for payload in list(map(bytes, self._arena.records + self._arena.deltas)):
            started = MONOTONIC()
            works.append(_Work(len(payload), len(self._codec.compress(payload)), MONOTONIC() - started))
        return works
