"""HVM guests: one with PV drivers, and one that uses only emulated devices.

Both write to a replicated disk, and check it against their memory (tests/system/xen/guest/store.c). The second uses DMA
of an emulated disk, an emulated NIC, and an emulated serial port.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest

from tests.support.lab.clients import Client, check_blocked_without_acks, check_no_rollback
from tests.support.lab.console import CONSOLES
from tests.support.lab.daemons import LOGS, Daemon
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.failover import Failover, lose_host
from tests.support.lab.guests import ADDRESS, Guest
from tests.support.lab.image import VENV
from tests.support.lab.machine import Machine
from tests.support.lab.metrics import check_hot_pages
from tests.support.lab.paths import ROOT
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import Wire

DRIVERS = Guest("drivers", pages=256, rate=50, hvm=True, store=True, requests=8)
EMULATED = replace(DRIVERS, name="emulated", pv_drivers=False)
VIRTIO = replace(EMULATED, name="virtio", virtio=True, network=True)
BOTH = pytest.mark.parametrize("guest", [pytest.param(DRIVERS, id="pv-drivers"), pytest.param(EMULATED, id="emulated")])
FULL_ROUNDS = 3  # power failures of each guest in a campaign
# On a slow machine a pause takes half a second, and each access to an emulated device 10 ms or more. With a shorter
# interval the guest's drivers time out.
INTERVAL = "3s"
FILE = "/root/guest.file"
CHECKOUT = "/root/checkout"
COMPARE_LIMIT = 1200.0  # s; a dozen epochs, and 160 MiB compared page by page


def create(rig: Rig, guest: Guest) -> RunningGuest:
    """Create the guest on host a, and wait until it uses its disk."""
    rig.make_volumes(guest)
    running = rig.create(guest)
    wait_disk_io(running.console, 0.0, PROTECT_LIMIT)
    return running


def served(guest: Guest) -> Guest:
    return replace(guest, network=True, service=True)


def lose_primary_host(
    rig: Rig, wire: Wire, running: RunningGuest, primary: Daemon, secondary: Daemon, delay: float
) -> Failover:
    """Check that the guest's output is buffered, and cut its host's power after `delay`. The guest must continue on the
    other host with its memory, its disk and its client's connection.
    """
    acked = rig.protected(running, primary, epochs=5)["acked_epoch"]
    wire.forget()
    with Client(wire) as client:
        check_blocked_without_acks(wire, client, secondary, rig.a.name)
        check_hot_pages(rig, running)
        done = lose_host(rig, running, secondary, acked, delay)
        lost = time.monotonic()
        client.wait(3, after=lost)
    wait_disk_io(rig.console(rig.b, running.guest.name), lost, FAILOVER_LIMIT)
    check_no_rollback(wire, rig.a.name, rig.b.name)
    return done


@pytest.mark.loses_host
@BOTH
def test_hvm_guest_survives_repeated_failovers(
    hosts: Mapping[str, Machine],
    wire: Wire,
    rounds: Callable[[int], int],
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
    guest: Guest,
) -> None:
    """Memory, disk and device model must be consistent each time. From the second failover on, the protected device
    model was itself restored from an epoch.
    """
    choose = random.Random(pytestconfig.getoption("--xen-seed"))
    guest, here, there = served(guest), hosts["a"], hosts["b"]
    here.take_snapshot()
    there.take_snapshot()
    done = []
    for iteration in range(rounds(FULL_ROUNDS)):
        with Rig(here, there) as rig:
            if iteration:
                rig.restore_b()
                rig.make_replica_volumes(guest)
            secondary = rig.secondary()
            if iteration:
                running = rig.running(here, guest, rig.console(here, guest.name))
            else:
                running = create(rig, guest)
                rig.check(running)
            primary = rig.primary(running, interval=INTERVAL)
            done.append(lose_primary_host(rig, wire, running, primary, secondary, choose.uniform(0, 2)))
        here, there = there, here
    record_property("failovers", len(done))
    record_property("kill_to_tick_s_at_most", round(max(one.kill_to_tick for one in done), 1))


@BOTH
def test_saved_hvm_guest_is_restored_by_xl(rig: Rig, guest: Guest) -> None:
    """The file includes the device model's state. The disks stay in place, and are not written meanwhile."""
    running = create(rig, guest)
    rig.a.ssh(f"checkpointd save --domid {running.domid} --unsafe-disk --destroy --force {FILE}")
    rig.a.ssh(f"checkpointd stream verify {FILE}")
    restored = time.monotonic()
    rig.a.ssh(f"xl restore {FILE}")
    assert running.console.wait_ticks(3, FAILOVER_LIMIT, after=restored)[0][1].number > 1, "the guest has rebooted"
    wait_disk_io(running.console, restored, FAILOVER_LIMIT)


def differing_pages(rig: Rig, running: RunningGuest, *argv: str) -> int:
    """Replicate the guest for some epochs, and return the number of replica pages that differ from its memory."""
    rig.a.put(CHECKOUT, ROOT / "tests", ROOT / "deploy")
    console = f"{CONSOLES}/guest-{running.guest.name}.log"
    script = f"{CHECKOUT}/tests/system/xen/inside/replica_at.py {running.domid} {console} {' '.join(argv)}"
    result = rig.a.ssh(f"PYTHONPATH={CHECKOUT} {VENV}/bin/python {script}", timeout=COMPARE_LIMIT)
    return int(result.out)


def test_dma_of_an_emulated_disk_is_replicated(rig: Rig) -> None:
    """A device model's writes bypass the guest's page tables, and appear only in its own dirty log. Without that log
    the comparison must find differences.
    """
    running = create(rig, EMULATED)
    assert differing_pages(rig, running) == 0
    assert differing_pages(rig, running, "unlogged") > 0
    rig.check_runs_on_a(running)


def test_dma_and_rings_of_virtio_devices_are_replicated(rig: Rig) -> None:
    """As above, while the guest also receives packets."""
    running = create(rig, VIRTIO)
    rig.a.ssh(f"ping -q -i 0.05 -s 4000 {ADDRESS} </dev/null >/dev/null 2>&1 & echo $! >{LOGS}/ping.pid")
    assert rig.echoes(rig.a)
    assert differing_pages(rig, running) == 0
    assert differing_pages(rig, running, "unlogged") > 0
    rig.check_runs_on_a(running)


def test_replica_of_a_booting_guest_stays_exact(rig: Rig) -> None:
    """Xen suspends the guest for the first epochs, and the guest suspends itself for the last ones. In between it
    unplugs its emulated devices, and maps Xen's shared pages.
    """
    guest = Guest("late", pages=256, rate=50, hvm=True, ide=True)
    rig.make_volumes(guest)
    running = rig.create(guest, ticks=0)
    assert differing_pages(rig, running, "booting") == 0
    rig.check_runs_on_a(running)
