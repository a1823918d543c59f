"""Failovers of guests that are not in the tour: with the default `tsc_mode`, PV in Xen's shim, HVM with PV drivers."""

from __future__ import annotations

import time

import pytest

from tests.support.lab.disks import wait_disk_io
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.rig import FAILOVER_LIMIT, Rig

EMULATED_TSC = Guest("emulated-tsc", pages=16, rate=1, native_tsc=False)  # almost idle; see TSC in lab/guests.py
# The shim takes 23 MiB. It unpacks the kernel at the top of the memory, and needs 128 aligned MiB below that.
PV = Guest("in-the-shim", memory=400, pages=256, rate=50, shim=True)
PV_DRIVERS = Guest("pv-drivers", pages=256, rate=50, hvm=True, store=True, requests=8)


@pytest.mark.loses_host
@pytest.mark.parametrize("guest", [EMULATED_TSC, PV, PV_DRIVERS], ids=lambda guest: guest.name)
def test_guest_fails_over(rig: Rig, guest: Guest) -> None:
    if guest.store:
        rig.make_volumes(guest)
    secondary = rig.secondary()  # starts while the guest boots
    running = rig.create(guest)
    rig.check(running)
    primary = rig.primary(running, interval="2s")  # an HVM guest's pause takes half a second on a slow machine
    lose_host(rig, running, secondary, rig.protected(running, primary, epochs=5)["acked_epoch"])
    if guest.store:
        wait_disk_io(rig.console(rig.b, guest.name), time.monotonic(), FAILOVER_LIMIT)
