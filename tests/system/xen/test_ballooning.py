"""Ballooning under protection, with memory pressure in the guest: pages leave the p2m and come back as other frames."""

from __future__ import annotations

import time

import pytest

from tests.support.lab.daemons import Daemon
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.machine import SLOWDOWN
from tests.support.lab.paths import LabError
from tests.support.lab.rig import Rig, RunningGuest

# A guest of 160 MiB has this much free memory. Churning all of it makes the balloon take recently written pages.
UNDER_PRESSURE = Guest("pressed", pages=1024, rate=500, pressure=48)
# Larger than the dirty set of one iteration, or the initial sync would never converge.
ARENA = ("--checkpoint-buffer", "64MiB")
FULL, SMALL = 160, 130  # MiB
RESIZE_LIMIT = 600  # s for the guest's kernel to reach a target
BALLOON_IN_LIMIT = 120.0  # s; several times what ballooning in normally takes
SLACK = 2048  # KiB of tolerance: Xen rounds, and keeps some of a guest's pages for itself
BALLOON_WAKES = 2.0 * SLOWDOWN  # s for the balloon thread to see each target
AFTER = 3  # epochs; at most two can already be in flight


def mem_set(rig: Rig, running: RunningGuest, size: int) -> None:
    rig.a.ssh(f"xl mem-set {running.domid} {size}m")


def wait_current_epoch(rig: Rig, running: RunningGuest, primary: Daemon) -> int:
    """Return the last acknowledged epoch, once it was taken after this call. During ballooning and shortly afterwards,
    each epoch copies all memory.
    """
    now: int = rig.protected(running, primary)["acked_epoch"]
    acked: int = rig.protected(running, primary, epochs=now + AFTER)["acked_epoch"]
    return acked


def wait_memory(running: RunningGuest, least: int, most: int, limit: float = RESIZE_LIMIT) -> None:
    """Wait until the guest's kernel reports a memory size in this range of KiB. Raises LabError after `limit` s."""
    running.console.wait(
        lambda _: bool(running.console.ticks) and least <= running.console.ticks[-1][1].mem_kb <= most,
        limit,
        f"a guest of {least} to {most} KiB",
    )


@pytest.mark.loses_host
def test_ballooning_under_protection_returns_memory_and_fails_over(rig: Rig, pytestconfig: pytest.Config) -> None:
    """The guest regains its memory, so no mapping of the engine keeps frames charged. After a power failure its
    self-check passes on host b, so no stale frame was replicated.
    """
    running = rig.create(UNDER_PRESSURE)
    secondary = rig.secondary()
    rig.check(running)
    primary = rig.primary(running, *ARENA)
    rig.protected(running, primary)
    full = running.console.ticks[-1][1].mem_kb
    small = full - (FULL - SMALL) * 1024
    for _ in range(pytestconfig.getoption("--rounds")):
        mem_set(rig, running, SMALL)
        wait_memory(running, 0, small + SLACK)
        mem_set(rig, running, FULL)
        wait_memory(running, full - SLACK, full + SLACK)
    assert all(tick.ok for _, tick in running.console.ticks)
    lose_host(rig, running, secondary, wait_current_epoch(rig, running, primary))


def test_ballooning_without_invalidation_does_not_return_memory(rig: Rig) -> None:
    """Negative control for the first test. The engine ignores invalidations, so the frames stay mapped and charged to
    the guest.
    """
    running = rig.create(UNDER_PRESSURE)
    rig.secondary()
    primary = rig.primary(running, *ARENA, environment={"CHECKPOINTD_FAULTS": "xen.invalidate=fail"})
    rig.protected(running, primary)
    full = running.console.ticks[-1][1].mem_kb
    mem_set(rig, running, SMALL)
    wait_memory(running, 0, full - (FULL - SMALL) * 1024 + SLACK)
    mem_set(rig, running, FULL)
    with pytest.raises(LabError, match="not seen within"):
        wait_memory(running, full - SLACK, full + SLACK, BALLOON_IN_LIMIT)
    # Require ticks, because a dead or hung guest would not report more memory either.
    ticks = running.console.wait_ticks(3, after=time.monotonic())
    assert all(tick.ok and tick.mem_kb < full - SLACK for _, tick in ticks)
    # Show that the engine's mappings were the cause, and not a slow machine. Linux's balloon driver stops after four
    # attempts, so it needs a new target.
    primary.end()
    mem_set(rig, running, SMALL)
    time.sleep(BALLOON_WAKES)
    mem_set(rig, running, FULL)
    wait_memory(running, full - SLACK, full + SLACK)
