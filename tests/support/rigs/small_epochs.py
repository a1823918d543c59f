"""Runs single epochs of a protected guest, without the periodic work of either host."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.util.clock import Clock
from deploy.demos.kv import KvClient
from tests.support.harness.processes import until
from tests.support.rigs.pair import LIMIT, MS, Engine, Pair

DISK = 8 << 20  # bytes
WAITS = ("wait", "poll")  # the functions in which the two loops block
HEARTBEAT_NS = 10_000 * MS  # the longest, because the control link waits in real time


@contextmanager
def stopped(clock: Clock) -> Iterator[None]:
    """Stop a daemon's time. Its loop still wakes once a second, and so continues after the block."""
    reading = clock._source()
    with patch.multiple(clock, _source=lambda: reading, seconds_until=lambda deadline: float(deadline > clock())):
        yield


@contextmanager
def checkpoints_only_for_output(engine: Engine) -> Iterator[None]:
    """Start a checkpoint as soon as output waits. No other one is scheduled, after that which already is."""
    scheduler = engine.machine.scheduler
    plan = scheduler._plan

    def plan_without_delay(now: int) -> None:
        plan(now)  # for its cost
        scheduler.next_start = NEVER if scheduler._first_output == NEVER else now

    with patch.object(scheduler, "_plan", plan_without_delay):
        yield


@contextmanager
def small_epochs(pair: Pair, *, disk: bool) -> Iterator[Callable[[], None]]:
    """Protect a guest, and yield a function that runs one epoch: a client's request changes a few pages, and with
    `disk` one block. The function returns once the client has the reply, and both loops wait again.
    """
    guest, secondary = pair.guest(disk=DISK if disk else 0), pair.secondary()
    engine = pair.engine(guest, secondary, interval=None, heartbeat=HEARTBEAT_NS)
    engine.wait("protected")
    client = KvClient(guest.transport(), "client", retry=LIMIT, timeout=LIMIT)  # a retry would cause an epoch
    client.set("key", "0")

    def loops_wait() -> bool:
        frames = sys._current_frames()
        return all(frames[each.thread._thread.ident or 0].f_code.co_name in WAITS for each in (engine, secondary))

    def run_epoch() -> None:
        client.request("save" if disk else "incr", "key")
        until(loops_wait, "the end of the epoch")

    with stopped(engine.clock), stopped(secondary.clock), checkpoints_only_for_output(engine):
        yield run_epoch
