"""A failover keeps what the firmware and the drivers of a virtio guest have set up."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import release
from tests.support.harness.prerequisites import skip_if
from tests.support.lab.clients import Client
from tests.support.lab.console import CONSOLES
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import PING_IN_VLAN, Guest
from tests.support.lab.machine import SLOWDOWN
from tests.support.lab.provision import provision
from tests.support.lab.rig import FAILOVER_LIMIT, FIRMWARE_LIMIT, PROTECT_LIMIT, Rig
from tests.support.lab.switch import Wire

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
    rig.follow(primary).wait_for("-> syncing", PROTECT_LIMIT)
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


@pytest.mark.loses_host
def test_guest_of_the_previous_release_survives_the_upgrade_and_a_failover(
    rig: Rig, wire: Wire, tmp_path: Path
) -> None:
    """The steps of docs/guide/pair.md#upgrade-checkpointd, without the reboots. A client stays connected."""
    skip_if(release.unavailable())
    a, b, guest = rig.a, rig.b, replace(VIRTIO, service=True)
    release.extract(tree := tmp_path / release.COMMIT)
    provision([a, b], print, tree)
    rig.make_volumes(guest)
    running = rig.create(guest)
    with closing(Client(wire)) as client, Rig(b, a) as reverse:
        secondary, primary = rig.secondary(), rig.primary(running)
        rig.protected(running, primary)
        client.wait(2, after=time.monotonic())

        assert primary.end() == secondary.end() == 0
        provision([b], print)
        secondary, primary = rig.secondary(), rig.primary(running)
        rig.protected(running, primary)
        a.ssh(f"CHECKPOINTD_TIMEOUT_FACTOR=10 checkpointd switchover {guest.name}", timeout=PROTECT_LIMIT)
        primary.wait()
        client.wait(2, after=time.monotonic())
        b.ssh(PING_IN_VLAN)

        provision([a], print)
        a.ssh(f"rm {CONSOLES}/guest-{guest.name}.log")  # it has the guest's earlier ticks
        running = reverse.running(b, guest, reverse.console(b, guest.name))
        secondary = reverse.secondary()
        status = reverse.protected(running, reverse.primary(running))
        assert status["light_epochs"]["advice"]["code"] == "no-write-cache"
        running.console.wait_ticks(1)
        lose_host(reverse, running, secondary, status["acked_epoch"])
        client.wait(2, after=time.monotonic())
    wait_disk_io(rig.console(a, guest.name), time.monotonic(), FAILOVER_LIMIT)
    a.ssh(PING_IN_VLAN)
    assert "write-cache=on" not in a.ssh("pgrep --list-full qemu").out
