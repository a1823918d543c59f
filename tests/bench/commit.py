"""Measures how long the secondary takes to admit a complete epoch and commit it to the image."""

from __future__ import annotations

import ctypes
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import closing

from checkpointd import native
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import CONTEXT, DELTAS, PAGES, Part
from checkpointd.secondary.replica import Replica
from tests.bench.baselines import Evictor, PlainCopies, scattered
from tests.bench.null_domain import NullDomain
from tests.bench.results import Goal, Measurement, Spread, compare, interleave
from tests.bench.runner import Size
from tests.support.fakes.page_parts import local_replica
from tests.support.measurement.host_info import HostInfo
from tests.support.oracles.deltas import HEAD, base_sum

TEXT = "the secondary's commit of an epoch, compared with a memcpy of its pages"

# (pages of the guest, dirty pages, rounds)
SIZES = {Size.SMALL: (1 << 14, (2_000,), 3), Size.FULL: (1 << 19, (200, 2_000, 10_000, 50_000), 30)}
SHARE = Goal(0.7, least=True)  # of memcpy's speed
LINE = 10e9 / 8  # bytes/s of a 10 Gbit/s link, which the secondary must keep up with
FROM = 2_000  # pages; below, what a commit costs at least outweighs them


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    nr_pfns, counts, rounds = SIZES[size]
    choose = random.Random(1)
    evictor = Evictor(host.eviction)
    with (
        NullDomain(nr_pfns, arena_pages=max(counts)) as domain,
        closing(local_replica("bench", nr_pfns, Budget(1 << 40))) as replica,
    ):
        _commit(domain, replica, range(nr_pfns), max(counts))
        for followed in (False, True):
            replica.changed = native.Bitmap(nr_pfns) if followed else None
            for count in counts:
                pfns = scattered(choose, nr_pfns, count)
                yield from _measurements(domain, replica, evictor, pfns, rounds)
                if not followed:
                    yield _deltas(domain, replica, evictor, pfns, rounds)


def _commit(domain: NullDomain, replica: Replica, pfns: Sequence[int], at_once: int) -> None:
    """Commit all pages once, so that the whole image has its memory."""
    for at in range(0, len(pfns), at_once):
        domain.dirty(pfns[at : at + at_once])
        domain.pause()
        _take(domain, replica)


def _take(domain: NullDomain, replica: Replica) -> float:
    """Commit the arena's content as an epoch; the ns that it took."""
    records = domain.arena.records
    assert records, "pages with nothing in them are no load"
    part = Part((replica.epoch or 0) + 1, 0, True, Reservation(Budget(0)))
    part.content.update({PAGES: [*records], CONTEXT: bytes(domain.arena.context)})
    started = time.monotonic_ns()
    replica.admit(part, domain.key)
    replica.commit(part, domain.key)
    taken = time.monotonic_ns() - started
    for record in records:  # else the arena could not be closed
        record.release()
    return taken


def _deltas(domain: NullDomain, replica: Replica, evictor: Evictor, pfns: list[int], rounds: int) -> Measurement:
    """Each delta rewrites two lines with their own content, so that its base is valid in every round."""
    payload = bytearray()
    for pfn in pfns:
        old = ctypes.string_at(replica.address + pfn * 4096, 128)
        payload += b"\xff".join((HEAD.pack(pfn, base_sum(old, range(16), domain.key), 0b11), old[:64], old[64:]))
    taken = []
    for _ in range(rounds):
        part = Part((replica.epoch or 0) + 1, 0, True, Reservation(Budget(0)), {DELTAS: [payload]})
        evictor.evict()
        started = time.monotonic_ns()
        replica.admit(part, domain.key)
        replica.commit(part, domain.key)
        taken.append((time.monotonic_ns() - started) / 1e3 / len(pfns))
    return Measurement(f"{len(pfns):,} deltas of 128 bytes", "us/page", Spread.of(taken))


def _measurements(
    domain: NullDomain, replica: Replica, evictor: Evictor, pfns: list[int], rounds: int
) -> Iterator[Measurement]:
    def ours() -> float:
        domain.dirty(pfns)
        domain.pause()
        evictor.evict()
        return _take(domain, replica)

    with closing(PlainCopies(domain, len(pfns))) as copies:

        def baseline() -> float:
            evictor.evict()
            return copies.back(pfns)

        taken = interleave({"ours": ours, "floor": baseline}, rounds)
    kind = "followed by xl" if replica.changed is not None else ""
    what = ", ".join(filter(None, (f"{len(pfns):,} pages", kind)))
    rates = [len(pfns) * 4096 / ns for ns in taken["ours"]]
    baselines = [len(pfns) * 4096 / ns for ns in taken["floor"]]
    goal = SHARE if len(pfns) >= FROM else None
    yield compare(what, "GB/s", rates, "memcpy", baselines, goal, pages=len(pfns), kind=kind)
    if len(pfns) == max(SIZES[Size.FULL][1]):
        yield Measurement(
            f"{what}, by itself; a line of 10 Gbit/s", "GB/s", Spread.of(rates), goal=Goal(LINE / 1e9, least=True)
        )
