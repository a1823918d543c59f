"""Ballooning under protection, with memory pressure in the guest: pages leave the p2m and come back as other frames."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.paths import LabError
from tests.support.lab.rig import Living, Rig

# So much is free in a guest of 160 MiB, and taken and given back all the time, that what the balloon takes is what a
# page of the load was a moment ago.
PRESSED = Guest("pressed", pages=1024, rate=500, pressure=48)
# More than it may change between two looks, or the first copy never comes to its end.
ARENA = ("--checkpoint-buffer", "64MiB")
FULL, SMALL = 160, 130  # MiB
BACK = 600  # s for the guest's kernel to have so much memory again
NEVER_BACK = 120.0  # s; several times what it takes where it comes back
SLACK = 2048  # KiB that may be missing of it: Xen rounds, and keeps some pages of a guest for itself
BALLOON_WAKES = 2.0  # s; its thread has to see each target
AFTER = 3  # epochs; those that were begun before, and acked later, are at most two
JUDGED = 3  # times down and up in a campaign


def mem_set(rig: Rig, living: Living, size: int) -> None:
    rig.a.ssh(f"xl mem-set {living.domid} {size}m")


def protected_as_it_is(rig: Rig, living: Living, primary: Daemon) -> int:
    """The last acked epoch, once that is one of the guest as it is at this moment: while it balloons, and for a while
    after it, an epoch is a copy of all its memory.
    """
    now: int = rig.protected(living, primary)["acked_epoch"]
    acked: int = rig.protected(living, primary, epochs=now + AFTER)["acked_epoch"]
    return acked


def memory_is(living: Living, least: int, most: int, limit: float = BACK) -> None:
    """Wait until the guest's own kernel counts so many KiB; LabError after `limit` seconds."""
    living.console.wait(
        lambda _: bool(living.console.ticks) and least <= living.console.ticks[-1][1].mem_kb <= most,
        limit,
        f"a guest of {least} to {most} KiB",
    )


@pytest.mark.loses_host
def test_mem_set_down_and_up(rig: Rig, rounds: Callable[[int], int]) -> None:
    """Down and up again under 500 ms epochs: the guest gets its memory back, so no frame stays charged to it by a
    mapping of ours; and what host b starts after a power failure passes the guest's own check, so no old content of a
    frame was replicated.
    """
    living = rig.create(PRESSED)
    secondary = rig.secondary()
    rig.check(living)
    primary = rig.primary(living, *ARENA)
    rig.protected(living, primary)
    full = living.console.ticks[-1][1].mem_kb
    small = full - (FULL - SMALL) * 1024
    for _ in range(rounds(JUDGED)):
        mem_set(rig, living, SMALL)
        memory_is(living, 0, small + SLACK)
        mem_set(rig, living, FULL)
        memory_is(living, full - SLACK, full + SLACK)
    assert all(tick.ok for _, tick in living.console.ticks)
    lose_host(rig, living, secondary, protected_as_it_is(rig, living, primary), 0)


@pytest.mark.loses_host
def test_a_guest_that_was_made_smaller_is_as_small_over_there(rig: Rig) -> None:
    """xl builds a domain of the full size on host b: what the guest has given back is taken from that, too."""
    secondary = rig.secondary()
    living = rig.create(Guest("shrunk", pages=1024, rate=100))
    rig.check(living)
    primary = rig.primary(living)
    rig.protected(living, primary)
    small = living.console.ticks[-1][1].mem_kb - (FULL - SMALL) * 1024
    mem_set(rig, living, SMALL)
    memory_is(living, 0, small + SLACK)
    lose_host(rig, living, secondary, protected_as_it_is(rig, living, primary), 0)
    assert rig.memory(rig.b, living.guest.name) <= SMALL + 1


def test_without_invalidation_a_guest_does_not_get_its_memory_back(rig: Rig) -> None:
    """The first round of the test above, with an engine that does not heed what the guest gives back: the frames stay
    mapped, and so charged to the guest. If this passed, the test above would prove nothing of the invalidation.
    """
    living = rig.create(PRESSED)
    rig.secondary()
    primary = rig.primary(living, *ARENA, environment={"CHECKPOINTD_FAULTS": "xen.invalidate=fail"})
    rig.protected(living, primary)
    full = living.console.ticks[-1][1].mem_kb
    mem_set(rig, living, SMALL)
    memory_is(living, 0, full - (FULL - SMALL) * 1024 + SLACK)
    mem_set(rig, living, FULL)
    with pytest.raises(LabError, match="not seen within"):
        memory_is(living, full - SLACK, full + SLACK, NEVER_BACK)
    # The guest's own word counts, because nobody would have seen more memory with a dead or silent guest either.
    ticks = living.console.wait_ticks(3, after=time.monotonic())
    assert all(tick.ok and tick.mem_kb < full - SLACK for _, tick in ticks)
    # It was the engine's mappings that held it back, and not a machine too slow for NEVER_BACK. (Linux's balloon driver
    # has given up by now: it tries four times, and then waits for another target.)
    primary.end()
    mem_set(rig, living, SMALL)
    time.sleep(BALLOON_WAKES)
    mem_set(rig, living, FULL)
    memory_is(living, full - SLACK, full + SLACK)


def test_a_killed_engine_does_not_stop_a_guest_that_balloons(rig: Rig) -> None:
    """kill -9 of the engine and then mem-set: an ioreq server that nobody answers would stop the guest for ever."""
    living = rig.create(PRESSED)
    rig.secondary()
    primary = rig.primary(living, *ARENA)
    rig.protected(living, primary)
    full = living.console.ticks[-1][1].mem_kb
    primary.kill()
    mem_set(rig, living, SMALL)
    memory_is(living, 0, full - (FULL - SMALL) * 1024 + SLACK)
    mem_set(rig, living, FULL)
    memory_is(living, full - SLACK, full + SLACK)
    rig.runs_on_a(living)


def test_released_by_hand(rig: Rig) -> None:
    """Engine and watcher killed together: `checkpointd recover` frees the guest, and does no harm when repeated."""
    living = rig.create(PRESSED)
    secondary = rig.secondary()
    primary = rig.primary(living, *ARENA)
    rig.protected(living, primary)
    secondary.kill()  # it would hear nobody any more, and fence this host
    rig.a.ssh(
        f'pid=$(python3 -c \'import json; print(json.load(open("/run/checkpointd/xen/{living.domid}.json"))'
        f'["supervisor_pid"])\'); kill -KILL $pid {primary.pid}'
    )
    rig.a.ssh(f"checkpointd recover --domid {living.domid}")
    rig.a.ssh(f"checkpointd recover --domid {living.domid}")
    began = time.monotonic()
    mem_set(rig, living, SMALL)
    living.console.wait_ticks(5, after=began)
    assert all(tick.ok for _, tick in living.console.ticks)
