"""Measures the pause of a guest that runs on this host, and what the hypervisor's calls add to it."""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterator
from contextlib import closing

from checkpointd.admin.bench.baselines import Evictor, PlainCopies, scattered
from checkpointd.admin.bench.guest import TYPES_AT_ONCE, GuestEngine, Target, measured
from checkpointd.admin.bench.host_info import HostInfo
from checkpointd.admin.bench.results import Measurement, compare, interleave
from checkpointd.admin.bench.runner import Size
from checkpointd.hypervisor.base import EXTENT_PAGES

TEXT = "the pause, compared with a bare suspend and resume, and with a cold memcpy of the same pages"

# (dirty pages, rounds)
SIZES = {Size.SMALL: ((200,), 3), Size.FULL: ((200, 2_000, 10_000), 25)}
MOST = 4  # at most one page in so many is made dirty, so that they can be scattered
OWN = 1 << 14  # pages of the arena for what the guest itself writes in an epoch


def run(target: Target, size: Size, host: HostInfo) -> Iterator[Measurement]:
    counts, rounds = SIZES[size]
    evictor = Evictor(host.eviction)
    with measured(target) as subject, subject.attached() as domain, GuestEngine(domain, max(counts) + OWN) as guest:
        stops = interleave({"ours": lambda: _pause(guest), "floor": guest.calls.suspend_and_resume}, rounds)
        yield compare(
            "checkpoint of the guest's writes, from the suspend request to the resume",
            "ms",
            stops["ours"],
            "suspend and resume",
            stops["floor"],
            scale=1e-6,
        )
        guest.map_again()
        with closing(PlainCopies(guest, max(counts))) as copies:
            for count in counts:
                if count * MOST <= len(guest.pfns):
                    yield from _pages(guest, copies, evictor, count, rounds)
        for what, call, most in (
            ("mapping", guest.mapping, EXTENT_PAGES),
            ("page type query", guest.type_query, TYPES_AT_ONCE),
        ):
            taken = interleave({"ours": lambda: call(most), "single": lambda: call(1)}, rounds)  # noqa: B023
            yield compare(
                f"{what}, {most} pages a call", "us/page", taken["ours"], "one page a call", taken["single"], scale=1e-3
            )


def _pause(guest: GuestEngine) -> int:
    return guest.pause().pause_ns


def _pages(guest: GuestEngine, copies: PlainCopies, evictor: Evictor, count: int, rounds: int) -> Iterator[Measurement]:
    pfns = [guest.pfns[at] for at in scattered(random.Random(1), len(guest.pfns), count)]
    places = guest.places(pfns)
    copying: list[float] = []
    all_staged: list[int] = []

    def ours() -> float:
        guest.dirty(pfns)
        evictor.evict()
        outcome = guest.pause()
        staged = outcome.pages + outcome.zeros
        all_staged.append(staged)
        copying.append(outcome.stage_ns / staged)
        return outcome.stopped_ns / staged

    def baseline() -> float:
        evictor.evict()
        return copies.scattered(places) / count

    taken = interleave({"ours": ours, "floor": baseline}, rounds)
    for what, series in (("", taken["ours"]), (", copying alone", copying)):
        yield compare(
            f"{count:,} pages, scattered, plus the guest's own{what}",
            "us/page",
            series,
            "memcpy, page by page",
            taken["floor"],
            scale=1e-3,
            pages=round(statistics.median(all_staged)),
        )
