"""The loss of host a, and all that must hold of its guest on host b."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass

from tests.support.lab.daemons import Daemon
from tests.support.lab.rig import FAILOVER_LIMIT, Living, Rig

# s of the guest's own time that a failover may take from it: what it ran after its last acked epoch. That is some
# intervals and one ack, which may take seconds in software emulation on a slow machine. (Of ten power failures at each
# interval none took anything that had been seen: docs/design/lab.md.)
LOST = 10.0
AHEAD = 5.0  # s. A guest cannot have run for longer than the time that has passed, but the line before may come late
TICKS_AFTER = 3
SETTLED = 5.0  # s. A new console takes seconds of host b, for which the guest's epochs wait
STARTED = re.compile(r"starting the guest from epoch (\d+)")  # as the secondary's log has it


@dataclass(frozen=True, slots=True)
class Failover:
    kill_to_tick: float  # s, of the machine that holds the lab
    lost: float  # s of the guest's own time, from its last tick here to its first there; less than 0: none


def lose_host(rig: Rig, living: Living, secondary: Daemon, acked: int, delay: float) -> Failover:
    """Pulls the plug of host a; `delay` chooses the moment. The guest, which is protected, runs on host b from the last
    acked epoch, `acked` or a later one: its own check passes there, its uptime goes on where it was, no tick is missing
    or comes twice.
    """
    there = rig.console(rig.b, living.guest.name)
    time.sleep(SETTLED + delay)  # not for something to happen: it chooses the moment of an epoch
    seen, before = living.console.ticks[-1]

    killed = time.monotonic()
    rig.a.pull_plug()
    ticks = there.wait_ticks(TICKS_AFTER, FAILOVER_LIMIT)

    at, first = ticks[0]
    numbers = [tick.number for _, tick in ticks]
    assert all(tick.ok for _, tick in ticks), there.text
    assert numbers == list(range(first.number, first.number + len(ticks)))
    went_on = (first.uptime - before.uptime, first.number - before.number)  # a tick takes a second or more
    assert all(-LOST < by < at - seen + AHEAD for by in went_on), (went_on, at - seen)
    assert rig.uuid(rig.b, living.guest.name) == living.uuid
    began = STARTED.search(secondary.said())
    assert began, secondary.said()
    assert acked <= int(began[1]) == rig.domain(rig.b, "secondary")["acked_epoch"], "an acked epoch was lost"
    assert secondary.alive()
    return Failover(at - killed, before.uptime - first.uptime)
