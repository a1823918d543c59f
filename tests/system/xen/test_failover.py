"""Failovers of the guests that the tour lacks: with the default `tsc_mode`, and PV in Xen's shim."""

from __future__ import annotations

import pytest

from tests.support.lab.failover import lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.rig import Rig

EMULATED_TSC = Guest("emulated-tsc", pages=16, rate=1, native_tsc=False)  # almost idle; see TSC in lab/guests.py
# The shim takes 23 MiB. It unpacks the kernel at the top of the memory, and needs 128 aligned MiB below that.
PV = Guest("in-the-shim", memory=400, pages=256, rate=50, shim=True)


@pytest.mark.loses_host
@pytest.mark.parametrize("guest", [EMULATED_TSC, PV], ids=lambda guest: guest.name)
def test_guest_fails_over(rig: Rig, guest: Guest) -> None:
    secondary = rig.secondary()  # starts while the guest boots
    running = rig.create(guest)
    rig.check(running)
    lose_host(rig, running, secondary, rig.protected(running, rig.primary(running), epochs=5)["acked_epoch"], 0)
