"""Measures what flow control costs a guest that rewrites its memory at full speed, its client, and a neighbour."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from deploy.demos.kv import KvClient
from tests.bench.embedded_guest import DOMID, POLL_INTERVAL, SYNC_TIMEOUT, BenchGuest
from tests.bench.engine import PAGE, BenchError
from tests.bench.results import Goal, Measurement, Spread, compare, percentile
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo
from tests.support.rigs.network import Host, skip_reason

TEXT = "a guest that rewrites its memory at full speed: its client's wait, its speed, and a neighbour's latency"

# ((MiB that are rewritten, MiB of the guest), s of the load's beginning, s of the steady load)
SIZES = {Size.SMALL: (((2, 16),), 0.3, 0.5), Size.FULL: (((64, 256), (1024, 2048)), 3.0, 12.0)}
LINKS = {"loopback": "", "1 Gb/s": "rate 1gbit burst 512kb latency 10ms"}  # parameters of tc-tbf(8)
STEP_RATE = 100_000_000  # steps a second that the load requests: more than any processor runs
STEPS_PER_PAGE = 64  # after which a page is incompressible, because each writes 64 random bytes
THINK_TIME = 0.02  # s between a reply and the next request; without it the neighbour would not be quiet
WAIT, FIRST_WAIT, PROBE_WAIT = Goal(250.0), Goal(1000.0), Goal(500.0)  # ms
PROBES = 4  # requests in the time without a client; the first follows a quarter of that time
KEPT = Goal(0.2, least=True)  # of the speed, in that time
NEIGHBOUR = Goal(2.0)


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    if why := skip_reason():
        raise BenchError(f"busy_guest {why}")
    guests, beginning, steady = SIZES[size]
    for rewritten, memory in guests:
        pages = (rewritten << 20) // PAGE
        load = f"{pages}@{STEP_RATE // pages}"
        with BenchGuest(f"dirty:{load}", f"{memory}MiB") as guest, ThreadPoolExecutor(1) as pool:
            del guest.rig.environment["CHECKPOINTD_MAX_OUTPUT_DELAY"]  # the rig disables it
            client, neighbour = guest.client(), guest.neighbour(DOMID + 1)
            while guest.step() < pages * STEPS_PER_PAGE:
                time.sleep(POLL_INTERVAL)
            unprotected = guest.rate(beginning)
            client.request("load", "0")
            for link, bucket in LINKS.items():
                with _protected(guest, bucket):
                    alone = _waits(neighbour, beginning)
                    beside = pool.submit(_waits, neighbour, beginning + steady)
                    first = max(_wait(client, "load", load), *_waits(client, beginning))
                    step, began = guest.step(), time.monotonic()
                    waits = _waits(client, steady)
                    speed = (guest.step() - step) / (time.monotonic() - began)
                    (status,) = (one for one in guest.rig.statuses("primary") if one["domid"] == DOMID)
                    disturbed = beside.result()
                    step, began = guest.step(), time.monotonic()
                    probes = [_probe(client, steady / PROBES) for _ in range(PROBES)]
                    batch_speed = (guest.step() - step) / (time.monotonic() - began)
                    client.request("load", "0")
                what = f"{rewritten:,} of {memory:,} MiB, {link}"
                throttle = status["throttle"]["share"] if status["throttle"] else 0.0
                yield Measurement(f"{what}: wait", "ms", Spread.of(waits), notes={"replies": len(waits)})
                yield Measurement(f"{what}: wait, 99th percentile", "ms", Spread.of([percentile(waits, 99)]), goal=WAIT)
                yield Measurement(f"{what}: longest wait as the load begins", "ms", Spread.of([first]), goal=FIRST_WAIT)
                yield compare(f"{what}: speed", "M steps/s", [speed], "unprotected", [unprotected], scale=1e-6)
                yield Measurement(f"{what}: throttle", "%", Spread.of([100 * throttle]))
                label = f"{what}: speed, with a request every {steady / PROBES:g} s"
                yield compare(label, "M steps/s", [batch_speed], "unprotected", [unprotected], KEPT, scale=1e-6)
                yield Measurement(f"{what}: wait of those requests", "ms", Spread.of(probes), goal=PROBE_WAIT)
                for name, share, goal in (("median", 50, NEIGHBOUR), ("99th percentile", 99, None)):
                    ours, other = [percentile(disturbed, share)], [percentile(alone, share)]
                    yield compare(f"{what}: neighbour's wait, {name}", "ms", ours, "without the load", other, goal)


@contextmanager
def _protected(guest: BenchGuest, bucket: str) -> Iterator[None]:
    """Protect the guest and its neighbour during the block. Raises BenchError if protection is interrupted.

    The daemons have their own network namespace, so the token bucket `bucket` does not delay the clients' packets.
    """
    with Host() as network:
        if bucket:
            network.tc(f"qdisc add dev lo root tbf {bucket}")
        with network.entered():
            secondary = guest.rig.secondary().ready()
            primaries = [guest.rig.primary(domid) for domid in (DOMID, DOMID + 1)]
        for primary in primaries:
            primary.state("protected", timeout=SYNC_TIMEOUT)
        yield
        for primary in primaries:
            if primary.ended(0) or " protected -> " in primary.log.read_text():
                raise BenchError(f"A guest was not protected throughout.\n{guest.rig.logs()}")
            primary.stop()
        secondary.stop()


def _wait(client: KvClient, *request: str) -> float:
    """Send a request, and return the ms until its reply."""
    began = time.monotonic()
    if error := client.request(*request).error:
        raise BenchError(f"The guest has rejected {request}: {error}")
    return (time.monotonic() - began) * 1000


def _probe(client: KvClient, seconds: float) -> float:
    """Send one request after `seconds`, and return the ms until its reply."""
    time.sleep(seconds)
    return _wait(client, "ping")


def _waits(client: KvClient, seconds: float) -> list[float]:
    """Send requests for `seconds`, and return the ms until each reply, in ascending order."""
    end = time.monotonic() + seconds
    waits = [_wait(client, "ping")]
    while time.monotonic() < end:
        time.sleep(THINK_TIME)
        waits.append(_wait(client, "ping"))
    return sorted(waits)
