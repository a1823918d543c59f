"""Runs single epochs of a protected guest, without the periodic work of either host."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from checkpointd.hypervisor.embedded.kv import KvClient
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.util.clock import Clock
from tests.support.rigs.pair import LIMIT, MS, Pair

DISK = 8 << 20  # bytes
HEARTBEAT_NS = 10_000 * MS  # the longest, because the control link waits in real time


@contextmanager
def stopped(clock: Clock) -> Iterator[None]:
    """Stop a daemon's time. Its loop still wakes once a second, and so continues after the block."""
    reading = clock._source()
    with patch.multiple(clock, _source=lambda: reading, seconds_until=lambda deadline: float(deadline > clock())):
        yield


@contextmanager
def small_epochs(pair: Pair, *, disk: bool) -> Iterator[Callable[[], None]]:
    """Protect a guest, and yield a function that runs one epoch: a client's request changes a few pages, and with
    `disk` one block. The function returns once the client has the reply.
    """
    guest, secondary = pair.guest(disk=DISK if disk else 0), pair.secondary()
    engine = pair.engine(guest, secondary, interval=None, heartbeat=HEARTBEAT_NS)
    engine.wait("protected")
    scheduler = engine.machine.scheduler
    plan = scheduler._plan

    def plan_without_delay(now: int) -> None:
        plan(now)
        scheduler.next_start = NEVER if scheduler._first_output == NEVER else now

    client = KvClient(guest.transport(), "client", retry=LIMIT, timeout=LIMIT)  # a retry would cause an epoch
    client.set("key", "0")

    def run_epoch() -> None:
        client.request("save" if disk else "incr", "key")

    with stopped(engine.clock), stopped(secondary.clock), patch.object(scheduler, "_plan", plan_without_delay):
        yield run_epoch
