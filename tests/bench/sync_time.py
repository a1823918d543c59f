"""Measures how long an idle guest is unprotected: in its first sync over 1 Gb/s, and after a restart of a daemon."""

from __future__ import annotations

import time
from collections.abc import Iterator

from deploy.demos.rig import Daemon
from tests.bench.busy_guest import LINKS
from tests.bench.embedded_guest import DOMID, POLL_INTERVAL, SYNC_TIMEOUT, BenchGuest
from tests.bench.engine import PAGE, BenchError
from tests.bench.results import Goal, Measurement, Spread, compare
from tests.bench.role_reversal import PROGRAM_PAGES
from tests.bench.runner import Size
from tests.support.measurement.host_info import HostInfo
from tests.support.rigs.network import Host, skip_reason

TEXT = "the share of a link of 1 Gb/s that a sync uses, and the cost of a daemon's restart to an idle guest"

# MiB that are synced over the link, and MiB of the guest whose daemons are restarted
SIZES = {Size.SMALL: (16, 16), Size.FULL: (1024, 4096)}
LINK_RATE = 125e6  # bytes/s
LINK_USE, RESENT, UNPROTECTED = Goal(0.9, least=True), Goal(2.0), Goal(6.0)  # a share, %, s


def run(size: Size, host: HostInfo) -> Iterator[Measurement]:
    if why := skip_reason():
        raise BenchError(f"sync_time {why}")
    synced, memory = SIZES[size]
    with _idle_guest(synced) as guest:
        yield _first_sync(guest, f"{synced:,} MiB of memory")
    with BenchGuest("kv", "16MiB", "--disk", f"{synced}MiB", "--disk-data", f"{synced}MiB") as guest:
        yield _first_sync(guest, f"{synced:,} MiB of a disk")
    with _idle_guest(memory) as guest:
        primary = guest.protect(None, primary=("--compression", "off"))
        sent = _sent(guest)
        guest.standby.stop()
        began = time.monotonic()
        guest.rig.secondary()
        yield from _resync(guest, primary, "secondary", began, sent, memory)
        primary.stop()
        began = time.monotonic()
        yield from _resync(guest, guest.rig.primary(DOMID, "--compression", "off"), "primary", began, 0, memory)


def _idle_guest(mib: int) -> BenchGuest:
    """Return a guest that has written to nearly all of its pages."""
    pages = (mib << 20) // PAGE - PROGRAM_PAGES
    guest = BenchGuest(f"dirty:{pages}@2", f"{mib}MiB")
    while guest.step() < pages:
        time.sleep(POLL_INTERVAL)
    guest.client().request("load", "0")
    return guest


def _sent(guest: BenchGuest) -> int:
    return int(guest.rig.status("primary")["sent_bytes"])


def _first_sync(guest: BenchGuest, what: str) -> Measurement:
    with Host() as network:
        network.tc(f"qdisc add dev lo root tbf {LINKS['1 Gb/s']}")
        with network.entered():
            primary = guest.begin(None, primary=("--compression", "off"))
        began = time.monotonic()
        primary.state("protected", timeout=SYNC_TIMEOUT)
        seconds = time.monotonic() - began
        rate = _sent(guest) / seconds
        guest.unprotect()
    return compare(f"first sync of {what}", "MB/s", [rate], "the link", [LINK_RATE], LINK_USE, scale=1e-6)


def _resync(guest: BenchGuest, primary: Daemon, role: str, began: float, sent: int, mib: int) -> Iterator[Measurement]:
    """`began`: when the new daemon was started. `sent`: the primary's count of bytes until then."""
    what = f"{mib:,} MiB, restart of the {role}"
    primary.state("protected", timeout=SYNC_TIMEOUT, since=len(primary.notifications))
    yield Measurement(f"{what}: until protected", "s", Spread.of([time.monotonic() - began]), goal=UNPROTECTED)
    yield Measurement(f"{what}: resent", "%", Spread.of([100 * (_sent(guest) - sent) / (mib << 20)]), goal=RESENT)
