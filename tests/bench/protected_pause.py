"""Measures complete pauses of a protected guest, against plain copies and while metrics are scraped."""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any

from tests.bench.baselines import Evictor, PlainCopies, scattered
from tests.bench.embedded_guest import BenchGuest, fetch
from tests.bench.null_domain import NullDomain
from tests.bench.results import Goal, Measurement, compare, repeating
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "complete pauses of a protected guest, compared with a cold memcpy, and while metrics are scraped"

# (memory, dirty pages, turns, epochs of each)
SIZES = {Size.SMALL: ("16MiB", 500, 1, 10), Size.FULL: ("8GiB", 2_000, 4, 300)}
RATE = 10  # rewrites a second of each page, so that all are dirty in every epoch
INTERVAL = "100ms"
COPIES = 25  # plain copies in each turn
BASELINE_PAGES = 1 << 18  # plain copies are measured on pages scattered over so many, as the guest's are
MEDIAN, MOST, SCRAPED = Goal(1.25), Goal(2.5), Goal(1.2)
SCRAPE_EVERY = 0.1  # s


def _scrape(guest: BenchGuest, role: str) -> None:
    """Request a daemon's metrics and its status."""
    fetch(f"{guest.url(role)}/metrics")
    guest.rig.status(role)


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    memory, pages, rounds, epochs = SIZES[size]
    evictor = Evictor(host.eviction)
    pfns = scattered(random.Random(1), BASELINE_PAGES, pages)
    quiet: list[dict[str, Any]] = []
    scraped: dict[str, list[dict[str, Any]]] = {"primary": [], "secondary": []}
    baselines: list[float] = []
    warm: list[float] = []
    with (
        NullDomain(BASELINE_PAGES, arena_pages=pages) as domain,
        closing(PlainCopies(domain, pages)) as copies,
        BenchGuest(f"dirty:{pages}@{RATE}", memory) as guest,
    ):

        def baseline() -> float:
            evictor.evict()
            return copies.scattered(pfns)

        for _ in range(rounds):
            guest.protect(INTERVAL)
            quiet.append(guest.epochs(epochs))
            guest.unprotect()
            baselines.append(statistics.median(baseline() for _ in range(COPIES)))
            warm.append(statistics.median(copies.scattered(pfns) for _ in range(COPIES)))
            for role, found in scraped.items():
                guest.protect(INTERVAL)
                with repeating(partial(_scrape, guest, role), SCRAPE_EVERY):
                    found.append(guest.epochs(epochs))
                guest.unprotect()
    p50, p99 = ([one[f"pause_{name}_ns"] for one in quiet] for name in ("p50", "p99"))
    busy, beside = ([one["pause_p99_ns"] for one in found] for found in scraped.values())
    what = f"{pages:,} pages of {memory}"
    yield compare(f"{what}, median", "ms", p50, "memcpy", baselines, MEDIAN, scale=1e-6, pages=pages)
    yield compare(f"{what}, 99th percentile", "ms", p99, "memcpy", baselines, MOST, scale=1e-6, pages=pages)
    yield compare(f"{what}, median", "ms", p50, "memcpy, nothing cold", warm, scale=1e-6, pages=pages)
    yield compare(f"{what}, scraped, 99th percentile", "ms", busy, "quiet", p99, SCRAPED, scale=1e-6, pages=pages)
    # For comparison: as much work on the same processors, but none of it in the engine.
    yield compare(
        f"{what}, the secondary scraped instead, 99th percentile", "ms", beside, "quiet", p99, scale=1e-6, pages=pages
    )
