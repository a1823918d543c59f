"""Measures the pause of a guest that runs on this host, and what the hypervisor's calls add to it."""

from __future__ import annotations

import random
import statistics
from contextlib import closing
from typing import TYPE_CHECKING

from checkpointd.bench.baselines import Copies, Evictor, scattered
from checkpointd.bench.interleave import compare, in_turns
from checkpointd.bench.running import TYPES_AT_ONCE, Running, measured
from checkpointd.bench.scenarios import Size
from checkpointd.hypervisor.base import EXTENT_PAGES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.bench.interleave import Figure
    from checkpointd.bench.machine import Machine
    from checkpointd.bench.running import Which

TEXT = "with --domid, a guest of this host: its pause against suspend and resume, and a cold memcpy of the same pages"

# (dirty pages, rounds)
SIZES = {Size.SMALL: ((200,), 3), Size.FULL: ((200, 2_000, 10_000), 25)}
MOST = 4  # at most one page in so many is made dirty, so that they can be scattered
OWN = 1 << 14  # pages of the arena for what the guest itself writes in an epoch


def run(size: Size, machine: Machine, which: Which) -> Iterator[Figure]:
    counts, rounds = SIZES[size]
    evictor = Evictor(machine.eviction)
    with measured(which) as subject, subject.attached() as domain, Running(domain, max(counts) + OWN) as guest:
        stops = in_turns({"ours": lambda: _stopped(guest), "floor": guest.calls.stop_and_go}, rounds)
        yield compare(
            "an epoch of its own writes, from the order to stop until it runs",
            "ms",
            stops["ours"],
            "suspend and resume",
            stops["floor"],
            scale=1e-6,
        )
        guest.map_again()
        with closing(Copies(guest, max(counts))) as copies:
            for count in counts:
                if count * MOST <= len(guest.pfns):
                    yield from _pages(guest, copies, evictor, count, rounds)
        for what, call, most in (
            ("mapping", guest.mapping, EXTENT_PAGES),
            ("asking for types", guest.asking, TYPES_AT_ONCE),
        ):
            taken = in_turns({"ours": lambda: call(most), "single": lambda: call(1)}, rounds)  # noqa: B023
            yield compare(
                f"{what}, {most} pages a call", "us/page", taken["ours"], "one page a call", taken["single"], scale=1e-3
            )


def _stopped(guest: Running) -> int:
    outcome = guest.pause()
    return outcome.suspend_ns + outcome.pause_ns


def _pages(guest: Running, copies: Copies, evictor: Evictor, count: int, rounds: int) -> Iterator[Figure]:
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
        return outcome.pause_ns / staged

    def floor() -> float:
        evictor.evict()
        return copies.scattered(places) / count

    taken = in_turns({"ours": ours, "floor": floor}, rounds)
    for what, series in (("", taken["ours"]), (", copying alone", copying)):
        yield compare(
            f"{count:,} pages, scattered, and its own{what}",
            "us/page",
            series,
            "memcpy, page by page",
            taken["floor"],
            scale=1e-3,
            pages=round(statistics.median(all_staged)),
        )
