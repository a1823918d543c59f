"""Measures whole pauses of a protected guest: against plain copies of as many pages, and while metrics are scraped."""

from __future__ import annotations

import random
import statistics
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

from checkpointd.bench.background import repeating
from checkpointd.bench.baselines import Copies, Evictor, scattered
from checkpointd.bench.guests import Guest, fetch
from checkpointd.bench.interleave import Goal, compare
from checkpointd.bench.null_domain import Standin
from checkpointd.bench.scenarios import Size

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.bench.interleave import Figure
    from checkpointd.bench.machine import Machine

TEXT = "whole pauses of a protected guest against a cold memcpy of as many pages; and while metrics are scraped"

# (memory, dirty pages, turns, epochs of each)
SIZES = {Size.SMALL: ("16MiB", 500, 1, 10), Size.FULL: ("8GiB", 2_000, 4, 300)}
RATE = 10  # rewrites a second of each page, so that all are dirty in every epoch
INTERVAL = "100ms"
COPIES = 25  # plain copies in each turn
FLOOR_PAGES = 1 << 18  # plain copies are measured on pages scattered over so many, as the guest's are
MEDIAN, MOST, SCRAPED = Goal(1.25), Goal(2.5), Goal(1.2)
SCRAPE_EVERY = 0.1  # s


def _scrape(guest: Guest, role: str) -> None:
    """Ask a daemon for its metrics, as a monitoring system does, and for its status, as a person does."""
    fetch(f"{guest.url(role)}/metrics")
    guest.rig.status(role)


def run(size: Size, machine: Machine) -> Iterator[Figure]:
    memory, pages, turns, epochs = SIZES[size]
    evictor = Evictor(machine.eviction)
    pfns = scattered(random.Random(1), FLOOR_PAGES, pages)
    quiet: list[dict[str, Any]] = []
    scraped: dict[str, list[dict[str, Any]]] = {"primary": [], "secondary": []}
    floors: list[float] = []
    warm: list[float] = []
    with (
        Standin(FLOOR_PAGES, arena_pages=pages) as domain,
        closing(Copies(domain, pages)) as copies,
        Guest(f"dirty:{pages}@{RATE}", memory) as guest,
    ):

        def floor() -> float:
            evictor.evict()
            return copies.scattered(pfns)

        for _ in range(turns):
            guest.protect(INTERVAL)
            quiet.append(guest.epochs(epochs))
            guest.unprotect()
            floors.append(statistics.median(floor() for _ in range(COPIES)))
            warm.append(statistics.median(copies.scattered(pfns) for _ in range(COPIES)))
            for role, found in scraped.items():
                guest.protect(INTERVAL)
                with repeating(partial(_scrape, guest, role), SCRAPE_EVERY):
                    found.append(guest.epochs(epochs))
                guest.unprotect()
    p50, p99 = ([one[f"pause_{name}_ns"] for one in quiet] for name in ("p50", "p99"))
    busy, beside = ([one["pause_p99_ns"] for one in found] for found in scraped.values())
    what = f"{pages:,} pages of {memory}"
    yield compare(f"{what}, median", "ms", p50, "memcpy", floors, MEDIAN, scale=1e-6, pages=pages)
    yield compare(f"{what}, 99th percentile", "ms", p99, "memcpy", floors, MOST, scale=1e-6, pages=pages)
    yield compare(f"{what}, median", "ms", p50, "memcpy, nothing cold", warm, scale=1e-6, pages=pages)
    yield compare(f"{what}, scraped, 99th percentile", "ms", busy, "quiet", p99, SCRAPED, scale=1e-6, pages=pages)
    # For comparison: as much work on the same processors, but none of it in the engine.
    yield compare(
        f"{what}, the standby scraped instead, 99th percentile", "ms", beside, "quiet", p99, scale=1e-6, pages=pages
    )
