"""Measures the pause for each dirty page, with its mapping cached, against plain copies of the same pages."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import closing

from checkpointd.native import PageCache
from checkpointd.native.netbuf import NetBuffer
from tests.bench.baselines import Evictor, PlainCopies, scattered
from tests.bench.engine import PAGE
from tests.bench.null_domain import NullDomain
from tests.bench.results import Goal, Measurement, Spread, compare, interleave
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "the pause for each dirty page, mappings cached, against a cold memcpy of the same pages"

# (pages of the guest, dirty pages, rounds)
SIZES = {Size.SMALL: (1 << 14, (200, 2_000), 3), Size.FULL: (1 << 19, (200, 2_000, 10_000, 50_000), 40)}
SCATTERED, CONTIGUOUS = Goal(1.15), Goal(0.6)
HOLD = Goal(5.0)  # us
FROM = 2_000  # dirty pages from which on the goals hold; with fewer, the fixed cost of an epoch outweighs theirs


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    nr_pfns, counts, rounds = SIZES[size]
    choose = random.Random(1)
    evictor = Evictor(host.eviction)
    with NullDomain(nr_pfns, arena_pages=max(counts)) as domain:
        domain.map_all()
        copies = PlainCopies(domain, max(counts))
        try:
            for count in counts:
                pfns = scattered(choose, nr_pfns, count)
                yield _measurement(domain, copies, evictor, pfns, rounds, contiguous=False)
            for count in counts:
                first = choose.randrange(nr_pfns - count)
                pfns = list(range(first, first + count))
                yield _measurement(domain, copies, evictor, pfns, rounds, contiguous=True)
            for changed in (0, 128, PAGE):
                yield _cached(domain, copies, evictor, scattered(choose, nr_pfns, FROM), rounds, changed)
        finally:
            copies.close()
        with closing(NetBuffer(limit_bytes=1 << 20)) as gate:
            closes = [domain.pause(gate.table).output_ns / 1e3 for _ in range(10 * rounds)]
        yield Measurement("closing an epoch of the network buffer", "us", Spread.of(closes), goal=HOLD)


def _measurement(
    domain: NullDomain, copies: PlainCopies, evictor: Evictor, pfns: Sequence[int], rounds: int, *, contiguous: bool
) -> Measurement:
    staged: list[int] = []

    def ours() -> float:
        domain.dirty(pfns)
        evictor.evict()
        outcome = domain.pause()
        staged.append(outcome.stage_ns)
        return outcome.stopped_ns

    def baseline() -> float:
        evictor.evict()
        return copies.one(pfns[0], len(pfns)) if contiguous else copies.scattered(pfns)

    taken = interleave({"ours": ours, "floor": baseline}, rounds)
    kind = "contiguous" if contiguous else "scattered"
    return compare(
        f"{len(pfns):,} pages, {kind}",
        "us/page",
        taken["ours"],
        "one memcpy" if contiguous else "memcpy, page by page",
        taken["floor"],
        (CONTIGUOUS if contiguous else SCATTERED) if len(pfns) >= FROM else None,
        scale=1e-3 / len(pfns),
        pages=len(pfns),
        kind=kind,
        staging_share=round(sum(staged) / sum(taken["ours"]), 3),
    )


def _cached(
    domain: NullDomain, copies: PlainCopies, evictor: Evictor, pfns: Sequence[int], rounds: int, changed: int
) -> Measurement:
    """Measure pages that the delta cache has. `changed`: bytes of each."""
    choose = random.Random(changed)

    def ours() -> float:
        domain.write(pfns, choose.randbytes(changed))
        evictor.evict()
        return domain.pause(cache=cache).stopped_ns

    def baseline() -> float:
        evictor.evict()
        return copies.scattered(pfns)

    with closing(PageCache(len(pfns), domain.nr_pfns)) as cache:
        ours()
        taken = interleave({"ours": ours, "floor": baseline}, rounds)
    what = f"{len(pfns):,} cached pages, {changed:,} bytes of each changed"
    return compare(what, "us/page", taken["ours"], "memcpy, page by page", taken["floor"], None, scale=1e-3 / len(pfns))
