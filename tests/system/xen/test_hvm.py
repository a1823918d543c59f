"""HVM guests: one with PV drivers, and one without any, which lives by what its device model emulates.

Both write to a disk of their own, and compare it with their memory (tests/system/xen/guest/store.c). The second one
does so by DMA of an emulated disk, answers its users by an emulated card, and speaks by an emulated serial port.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest

from tests.support.lab.clients import User, held_without_acks, nothing_taken_back
from tests.support.lab.console import CONSOLES
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import goes_on
from tests.support.lab.failover import Failover, lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.paths import ROOT
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Living, Rig
from tests.support.lab.switch import Wire

DRIVERS = Guest("drivers", pages=256, rate=50, hvm=True, store=True, requests=8)
EMULATED = replace(DRIVERS, name="emulated", pv_drivers=False)
BOTH = pytest.mark.parametrize("guest", [pytest.param(DRIVERS, id="pv-drivers"), pytest.param(EMULATED, id="emulated")])
JUDGED = 3  # power failures of each guest in a campaign
# The interval. On a slow machine a pause takes half a second, and each access to an emulated device 10 ms or more: with
# less time between two pauses a guest's drivers time out.
INTERVAL = "3s"
FILE = "/root/guest.file"
THERE = "/root/checkout"
COMPARE_LIMIT = 1200.0  # s; a dozen epochs, and 160 MiB compared page by page


def create(rig: Rig, guest: Guest) -> Living:
    """The guest runs on host a, and uses its disk."""
    rig.make_volumes(guest)
    living = rig.create(guest)
    goes_on(living.console, 0.0, PROTECT_LIMIT)
    return living


def served(guest: Guest) -> Guest:
    return replace(guest, network=True, service=True)


def lose_its_host(rig: Rig, wire: Wire, living: Living, primary: Daemon, secondary: Daemon, delay: float) -> Failover:
    """Check that the guest's output is held, and pull the plug of its host; `delay` chooses the moment. On the other
    host the guest goes on with its memory, its disk and its user's connection.
    """
    acked = rig.protected(living, primary, epochs=5)["acked_epoch"]
    wire.forget()
    with User(wire) as user:
        held_without_acks(wire, user, secondary, rig.a.name)
        done = lose_host(rig, living, secondary, acked, delay)
        lost = time.monotonic()
        user.wait(3, after=lost)
    goes_on(rig.console(rig.b, living.guest.name), lost, FAILOVER_LIMIT)
    nothing_taken_back(wire, rig.a.name, rig.b.name)
    return done


@pytest.mark.loses_host
@BOTH
def test_power_failure(
    hosts: Mapping[str, Machine],
    wire: Wire,
    rounds: Callable[[int], int],
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
    guest: Guest,
) -> None:
    """One guest loses its host again and again, and goes on each time with memory, disk and device model of one moment.
    So from the second time on, a device model is protected that was itself started from an epoch.
    """
    choose = random.Random(pytestconfig.getoption("--seed"))
    guest, here, there = served(guest), hosts["a"], hosts["b"]
    here.keep()
    there.keep()
    done = []
    for turn in range(rounds(JUDGED)):
        with Rig(here, there) as rig:
            if turn:
                rig.mend_b()
                rig.make_replica_volumes(guest)
            secondary = rig.secondary()
            if turn:
                living = rig.living(here, guest, rig.console(here, guest.name))
            else:
                living = create(rig, guest)
                rig.check(living)
            primary = rig.primary(living, interval=INTERVAL)
            done.append(lose_its_host(rig, wire, living, primary, secondary, choose.uniform(0, 2)))
        here, there = there, here
    record_property("failovers", len(done))
    record_property("kill_to_tick_s_at_most", round(max(one.kill_to_tick for one in done), 1))


@BOTH
def test_xl_restores_what_save_wrote(rig: Rig, guest: Guest) -> None:
    """The file has the device model's state. The disks stay where they are, and nobody writes to them meanwhile."""
    living = create(rig, guest)
    rig.a.ssh(f"checkpointd save --domid {living.domid} --unsafe-disk --destroy --force {FILE}")
    rig.a.ssh(f"checkpointd stream verify {FILE}")
    restored = time.monotonic()
    rig.a.ssh(f"xl restore {FILE}")
    assert living.console.wait_ticks(3, FAILOVER_LIMIT, after=restored)[0][1].number > 1, "it has been started anew"
    goes_on(living.console, restored, FAILOVER_LIMIT)


def differing_pages(rig: Rig, living: Living, *words: str) -> int:
    """Replicate the guest for some epochs, and count the pages of the replica that are not what the guest has."""
    rig.a.put(THERE, ROOT / "tests")
    console = f"{CONSOLES}/guest-{living.guest.name}.log"
    script = f"{THERE}/tests/system/xen/inside/replica_at.py {living.domid} {console} {' '.join(words)}"
    said = rig.a.ssh(f"PYTHONPATH={THERE} {VENV}/bin/python {script}", timeout=COMPARE_LIMIT)
    return int(said.out)


def test_what_an_emulated_disk_writes_to_memory_is_replicated(rig: Rig) -> None:
    """A device model writes past the guest's page tables, so that only its own log tells of it. Without that log the
    comparison has to find pages that differ.
    """
    living = create(rig, EMULATED)
    assert differing_pages(rig, living) == 0
    assert differing_pages(rig, living, "unlogged") > 0
    rig.runs_on_a(living)


def test_the_replica_follows_a_guest_that_loads_its_drivers(rig: Rig) -> None:
    """Xen stops the guest for its first epochs, and the guest itself for its last ones. In between it unplugs its
    emulated devices, and maps Xen's own pages into its memory.
    """
    guest = Guest("late", pages=256, rate=50, hvm=True, ide=True)
    rig.make_volumes(guest)
    living = rig.create(guest, ticks=0)
    assert differing_pages(rig, living, "booting") == 0
    rig.runs_on_a(living)
