"""A guest with a disk and a TCP connection is switched over and back on real Xen hosts, without a fence."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest

from tests.support.lab.clients import Client
from tests.support.lab.disks import STORED, wait_disk_io
from tests.support.lab.guests import Guest
from tests.support.lab.rig import FAILOVER_LIMIT, Rig
from tests.support.lab.switch import Wire

PVH = replace(STORED, network=True, service=True, requests=8)
HVM = replace(PVH, name="stored-hvm", hvm=True)


@pytest.mark.parametrize("guest", [pytest.param(PVH, id="pvh"), pytest.param(HVM, id="hvm")])
def test_switchover_there_and_back_keeps_the_connection_and_resyncs_by_change_logs(
    rig: Rig, wire: Wire, guest: Guest
) -> None:
    rig.make_volumes(guest if guest.hvm else None)
    running = rig.create(guest)
    with Rig(rig.b, rig.a) as reverse, Client(wire) as client:
        for name, each in (("forward", rig), ("reverse", reverse)):
            each.secondary(name=f"secondary-{name}", fence=False)
            primary = each.primary(running, name=f"primary-{name}")
            each.protected(running, primary)
            assert ("the change logs show" in primary.read_log()) == (each is reverse)
            each.warm()
            client.wait(3, after=time.monotonic())
            console = each.console(each.b, guest.name)
            result = each.a.ssh(f"checkpointd switchover {guest.name} --to {each.b.address}", timeout=FAILOVER_LIMIT)
            moved = time.monotonic()
            assert "paused for" in result.out
            assert primary.wait() == 0
            assert not each.state(each.a, guest.name)
            client.wait(3, after=moved)  # also checks that no reply was lost or repeated
            wait_disk_io(console, moved, FAILOVER_LIMIT)
            running = each.running(each.b, guest, console)
