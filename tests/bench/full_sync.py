"""Measures the full sync of a guest: all pages are digested, encrypted, verified and written to the replica."""

from __future__ import annotations

import time
from collections.abc import Iterator

from tests.bench import sink
from tests.bench.embedded_guest import BenchGuest
from tests.bench.lib import ffi, lib
from tests.bench.results import Goal, Measurement, compare
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "the full sync, compared with bare connections, and its effect on a running guest"

# (memory in MiB, pages that are not zero, rounds, seconds for which a guest's rate is measured)
SIZES = {Size.SMALL: (16, 2_000, 1, 0.2), Size.FULL: (8192, 2_000_000, 3, 10.0)}
PAGE = 4096
POLL_INTERVAL = 0.01  # s
LIMITS = {
    "curve": ("CURVE alone", Goal(0.8, least=True)),
    "zmq": ("plain pyzmq", None),
    "tcp": ("plain TCP", None),
    "memcpy": ("memcpy", None),
}
COPIED_AT_ONCE = 1 << 28  # bytes, by memcpy: more than any cache holds
FREE = Goal(0.05)  # time for a guest of zeros, to that for about as many pages that are not zero
KEPT = Goal(0.9, least=True)  # share of its rate that a guest keeps during a copy


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    memory, pages, rounds, seconds = SIZES[size]
    nbytes = pages * PAGE
    ours: list[float] = []
    reduced: list[float] = []
    limits: dict[str, list[float]] = {kind: [] for kind in LIMITS}
    others: list[float] = []
    with BenchGuest(f"dirty:{pages // 2}@1", f"{memory}MiB") as guest:
        rested = _beside(guest, pages // 2, rounds, seconds / 2)
    with BenchGuest(f"dirty:{pages}@1", f"{memory}MiB") as guest:
        alone, beside = _beside(guest, pages, rounds, seconds)
        with BenchGuest(f"dirty:{pages // 2}@1", f"{memory // 2}MiB") as other:
            _fill(other, pages // 2)
            other.pause()
            for _ in range(rounds):
                other.begin("100ms")
                others.append(guest.rate(seconds / 2))
                other.unprotect()
        guest.pause()
        for _ in range(rounds):
            ours.append(nbytes / _seconds(guest, "off"))
            reduced.append(nbytes / _seconds(guest, "auto"))
            for kind, found in limits.items():
                found.append(_memcpy(nbytes) if kind == "memcpy" else sink.rate(kind, nbytes))
    with BenchGuest("dirty:1@1", f"{memory}MiB") as empty:
        empty.pause()
        zeros = [_seconds(empty, "auto") for _ in range(rounds)]
    what = f"{pages:,} pages"
    for kind, (name, goal) in LIMITS.items():
        yield compare(what, "GB/s", ours, name, limits[kind], goal, scale=1e-9)
    name, _ = LIMITS["curve"]
    what_reduced = f"{pages:,} pages, a line in each, compressed"
    yield compare(what_reduced, "GB/s", reduced, name, limits["curve"], scale=1e-9)
    yield compare(f"{memory:,} MiB of zeros", "s", zeros, what, [nbytes / rate for rate in ours], FREE)
    yield compare(
        f"a guest that writes {pages:,} lines a second, beside its copy", "steps/s", beside, "unprotected", alone, KEPT
    )
    half = f"one that writes {pages // 2:,}, beside its copy"
    yield compare(half, "steps/s", rested[1], "unprotected", rested[0], KEPT)
    yield compare(f"one that writes {pages:,}, beside another's copy", "steps/s", others, "unprotected", alone)


def _fill(guest: BenchGuest, pages: int) -> None:
    """Wait until the guest has written to each of its `pages` pages."""
    while guest.step() < 2 * pages:
        time.sleep(POLL_INTERVAL)


def _beside(guest: BenchGuest, pages: int, rounds: int, seconds: float) -> tuple[list[float], list[float]]:
    """Measure the guest's steps a second alone, and while it is copied."""
    _fill(guest, pages)
    alone, beside = [], []
    for _ in range(rounds):
        alone.append(guest.rate(seconds))
        guest.begin("100ms")
        beside.append(guest.rate(seconds))
        guest.unprotect()
    return alone, beside


def _memcpy(nbytes: int) -> float:
    """Return how many bytes a second memcpy copies between two buffers whose memory is allocated already."""
    size = min(nbytes, COPIED_AT_ONCE)
    here, there = (ffi.from_buffer("uint8_t[]", bytearray(size), require_writable=True) for _ in range(2))
    times = -(-nbytes // size)
    return times * size * 1e9 / sum(int(lib.bench_copy(there, here, size)) for _ in range(times))


def _seconds(guest: BenchGuest, reduce: str) -> float:
    """Return the duration in s of a paused guest's full sync, from the primary's readiness until it is protected."""
    engine = guest.begin("100ms", primary=("--compression", reduce))
    started = time.monotonic()
    engine.state("protected", timeout=600.0)
    taken = time.monotonic() - started
    guest.unprotect()
    return taken
