"""The replica of an HVM guest equals its memory, page by page, although its device model writes to it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.lab.console import CONSOLES
from tests.support.lab.daemons import LOGS
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.guests import ADDRESS, Guest
from tests.support.lab.image import VENV
from tests.support.lab.paths import ROOT
from tests.support.lab.rig import PROTECT_LIMIT, Rig, RunningGuest

pytestmark = pytest.mark.one_host

EMULATED = Guest("emulated", pages=256, rate=50, hvm=True, pv_drivers=False, store=True, requests=8)
VIRTIO = replace(EMULATED, name="virtio", virtio=True, network=True)
CHECKOUT = "/root/checkout"
COMPARE_LIMIT = 1200.0  # s; a dozen epochs, and 160 MiB compared page by page


def create(rig: Rig, guest: Guest) -> RunningGuest:
    """Create the guest on host a, and wait until it uses its disk."""
    rig.make_owner_volumes(guest)
    running = rig.create(guest)
    wait_disk_io(running.console, 0.0, PROTECT_LIMIT)
    return running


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
    rig.make_owner_volumes(guest)
    running = rig.create(guest, ticks=0)
    assert differing_pages(rig, running, "booting") == 0
    rig.check_runs_on_a(running)
