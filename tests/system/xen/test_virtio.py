"""A failover keeps what the firmware and the drivers of a virtio guest have set up."""

from __future__ import annotations

import time

import pytest

from tests.support.lab.disks import wait_disk_io
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import PING_IN_VLAN, Guest
from tests.support.lab.machine import SLOWDOWN
from tests.support.lab.rig import FAILOVER_LIMIT, FIRMWARE_LIMIT, PROTECT_LIMIT, Rig

VIRTIO = Guest(
    "virtio",
    pages=64,
    rate=0,
    network=True,
    vlan=True,
    store=True,
    requests=8,
    period=5,
    hvm=True,
    pv_drivers=False,
    virtio=True,
)


@pytest.mark.loses_host
def test_guest_that_was_attached_while_paused_keeps_its_vlan_and_its_power_button(rig: Rig) -> None:
    """The firmware moves the ACPI ports after the primary has attached."""
    rig.make_volumes(VIRTIO)
    secondary = rig.secondary()
    rig.a.ssh(f"xl create -q -p {rig.configure(VIRTIO, rig.a)}")
    running = rig.running(rig.a, VIRTIO, rig.console(rig.a, VIRTIO.name))
    primary = rig.primary(running, interval="5s")
    log = rig.follow(primary)
    log.wait(lambda _: "-> syncing" in log.text, PROTECT_LIMIT, "the sync")
    rig.a.ssh(f"xl unpause {VIRTIO.name}")
    running.console.wait_ticks(2, FIRMWARE_LIMIT * SLOWDOWN)
    wait_disk_io(running.console, 0.0, FAILOVER_LIMIT)
    rig.a.ssh(PING_IN_VLAN)
    status = rig.protected(running, primary)
    assert not status["light_epochs"]["mismatches"]

    lose_host(rig, running, secondary, status["acked_epoch"])
    wait_disk_io(rig.console(rig.b, VIRTIO.name), time.monotonic(), FAILOVER_LIMIT)
    rig.b.ssh(PING_IN_VLAN)
    assert "write-cache=on" in rig.b.ssh("pgrep --list-full qemu").out
    rig.b.ssh(f"xl shutdown -F -w {VIRTIO.name}", timeout=FAILOVER_LIMIT)
