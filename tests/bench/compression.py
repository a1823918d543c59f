"""Measures the compression ratio of epochs, and the effect of compression on the epoch rate."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Iterator
from functools import partial

from deploy.demos.kv import UdpTransport
from tests.bench.embedded_guest import BenchGuest
from tests.bench.engine import PAGE
from tests.bench.null_domain import NullDomain
from tests.bench.results import Goal, Measurement, compare, interleave, repeating
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo

TEXT = "bytes sent compared with pages written, and the epoch rate with and without compression"

# (memory, dirty pages, turns, epochs of each)
SIZES = {Size.SMALL: ("16MiB", 200, 1, 10), Size.FULL: ("256MiB", 2_000, 6, 100)}
INTERVAL = "100ms"
RATE = 10  # rewrites of each page a second: one line of 64 bytes, 8 words, in each epoch
NOISE_RATE = 1_000  # rewrites of each page a second: in each epoch of INTERVAL all of its 64 lines get random bytes
NOISE_SHARE = 8  # one page in so many is rewritten as often, because a guest has no time for more
FASTEST = "5ms"  # an interval shorter than shipping takes, so that the wire decides the rate
FASTEST_NOISE_RATE = 12_800  # rewrites of each page a second: all of its lines in each epoch of FASTEST
# An OLTP-like load: keys by Zipf's law, values of a row's size, as many reads as writes. Answers are not waited for.
KEYS, REQUESTS, VALUE = 20_000, 4_000, 100  # keys; requests a second; bytes of a value

KV, WORDS, NOISE, SAME_RATE = Goal(0.2), Goal(0.1), Goal(1.01), Goal(1.0, least=True)


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    memory, pages, rounds, epochs = SIZES[size]
    with BenchGuest("kv", memory) as guest, repeating(_clients(guest.transport()), 1 / 100):
        yield _reduced("kv, Zipf's law", guest, rounds, epochs, KV)
    with BenchGuest("dirty:1@1", memory) as guest:
        yield _first_copy("a full sync of zeros", guest)
    yield _zeroed(pages)
    few = pages // NOISE_SHARE
    with BenchGuest(f"dirty:{few}@{NOISE_RATE}", memory) as guest:
        yield _reduced(f"{few:,} pages of noise", guest, rounds, epochs, NOISE)
        yield _rates(f"{few:,} pages, some lines of each, epochs", guest, rounds, epochs, SAME_RATE)
    if size is Size.SMALL:
        return  # the others are measured by the same code
    with BenchGuest(f"dirty:{pages}@{RATE}", memory) as guest:
        yield _reduced(f"{pages:,} pages, 8 words of each", guest, rounds, epochs, WORDS)
    with BenchGuest(f"dirty:{few}@{FASTEST_NOISE_RATE}", memory) as guest:
        yield _rates(f"{few:,} pages of noise, epochs", guest, rounds, epochs, SAME_RATE)
    with BenchGuest(f"dirty:{pages}@{RATE * 20}", memory) as guest:
        yield _rates(f"{pages:,} pages, few lines of each, epochs", guest, rounds, epochs, SAME_RATE)


def _reduced(what: str, guest: BenchGuest, rounds: int, epochs: int, goal: Goal) -> Measurement:
    """Compare the bytes that an epoch sends with the size of its written pages, with --compression auto."""
    guest.protect(INTERVAL)
    guest.epochs(30)  # until each page was sent once, and the engine knows what does not pay
    sent, staged = [], []
    before = guest.epochs(1)
    for _ in range(rounds):
        after = guest.epochs(epochs)
        done = after["acked_epoch"] - before["acked_epoch"]
        sent.append((after["sent_bytes"] - before["sent_bytes"]) / done)
        staged.append(after["dirty_pages"] * PAGE)
        before = after
    guest.unprotect()
    return compare(what, "KiB", sent, "whole pages", staged, goal, scale=1 / 1024)


def _first_copy(what: str, guest: BenchGuest) -> Measurement:
    guest.protect(INTERVAL)
    status = guest.epochs(1)
    guest.unprotect()
    return compare(
        what, "KiB", [status["sent_bytes"]], "its memory", [status["ram_pages"] * 4096], Goal(0.01), scale=1 / 1024
    )


def _zeroed(pages: int) -> Measurement:
    """Compare what is sent of pages that became zero with their size. Only their pfn words are sent, and these are not
    reduced.
    """
    with NullDomain(2 * pages) as domain:
        domain.map_all()
        domain.write(range(pages), bytes(PAGE))
        domain.pause()
        nbytes = len(domain.arena.zero_pfns) + sum(map(len, domain.arena.records))
    return compare(
        f"{pages:,} pages that became zero", "KiB", [nbytes], "uncompressed", [pages * PAGE], Goal(0.01), scale=1 / 1024
    )


def _rates(what: str, guest: BenchGuest, rounds: int, epochs: int, goal: Goal) -> Measurement:
    """Compare the highest rates of epochs with --compression auto and with --compression off, alternately."""

    def rate(choice: str) -> float:
        guest.protect(FASTEST, primary=("--compression", choice))
        guest.epochs(30)
        first, started = guest.epochs(1), time.monotonic()
        last, ended = guest.epochs(epochs), time.monotonic()
        guest.unprotect()
        return float(last["acked_epoch"] - first["acked_epoch"]) / (ended - started)

    rates = interleave({choice: partial(rate, choice) for choice in ("auto", "off")}, rounds)
    return compare(what, "/s", rates["auto"], "--compression off", rates["off"], goal)


def _clients(transport: UdpTransport) -> Callable[[], None]:
    """Return a function that sends the requests of a hundredth of a second."""
    rng = random.Random(1)
    # Zipf's law: the chance of the k-th key is as 1 / k.
    keys = rng.choices(range(KEYS), [1 / (k + 1) for k in range(KEYS)], k=1 << 16)
    numbers = itertools.count(1)

    def ask() -> None:
        for number in itertools.islice(numbers, REQUESTS // 100):
            client, seq = number % 64, number // 64
            key = f"row{keys[number % len(keys)]}"
            if number % 2:
                value = f"{rng.getrandbits(4 * VALUE):0{VALUE}x}"
                transport.send(f"c{client} {seq} set {key} {value}".encode())
            else:
                transport.send(f"c{client} {seq} get {key}".encode())

    return ask
