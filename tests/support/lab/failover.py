"""Cuts the power of host a, and checks its guest on host b."""

from __future__ import annotations

import re
import time

from tests.support.lab.daemons import Daemon
from tests.support.lab.machine import SLOWDOWN
from tests.support.lab.rig import FAILOVER_LIMIT, Rig, RunningGuest

# s of guest time that a failover may roll back: the time since the last acknowledged epoch. That is a few intervals and
# one ack, which can take seconds under emulation. (In ten power failures per interval, no observed tick was lost:
# docs/design/lab.md.)
LOST = 10.0
AHEAD = 5.0  # s. A guest cannot run longer than the elapsed time, but the previous tick may have arrived late
TICKS_AFTER = 3
SETTLED = 5.0  # s. Opening a console keeps host b busy for seconds, which delays the epochs
STARTED = re.compile(r"Starting the guest from epoch (\d+)")  # in the secondary's log


def lose_host(rig: Rig, running: RunningGuest, secondary: Daemon, acked: int) -> float:
    """Cut the power of host a. Check that the protected guest runs on host b from epoch `acked` or later:
    its self-check passes, its uptime continues, and no tick is missing or repeated. Return the seconds of this
    machine until its first tick.
    """
    there = rig.console(rig.b, running.guest.name)
    time.sleep(SETTLED)
    seen, before = running.console.ticks[-1]

    killed = time.monotonic()
    rig.a.pull_plug()
    ticks = there.wait_ticks(TICKS_AFTER, FAILOVER_LIMIT)

    at, first = ticks[0]
    numbers = [tick.number for _, tick in ticks]
    assert all(tick.ok for _, tick in ticks), there.text
    assert numbers == list(range(first.number, first.number + len(ticks)))
    advanced = (first.uptime - before.uptime, first.number - before.number)  # a tick takes a second or more
    elapsed = (at - seen) / SLOWDOWN
    assert all(-LOST < by < elapsed + AHEAD for by in advanced), (advanced, elapsed)
    assert rig.uuid(rig.b, running.guest.name) == running.uuid
    began = STARTED.search(secondary.read_log())
    assert began, secondary.read_log()
    assert acked <= int(began[1]) == rig.domain(rig.b, "secondary")["acked_epoch"], "an acked epoch was lost"
    assert secondary.alive()
    return at - killed
