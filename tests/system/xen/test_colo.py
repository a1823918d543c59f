"""COLO mode on two real Xen hosts (docs/design/colo.md).

One TCP connection requests consecutive numbers from the guest, and the guest checks its memory and its disk. Most tests
have several steps, because a protected guest takes minutes to set up.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from tests.support.harness.processes import until
from tests.support.lab import daemons, machine
from tests.support.lab.clients import PACE, Client
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import disk_scan, wait_disk_io
from tests.support.lab.guests import ADDRESS, MAC, SERVICE_PORT, STORE_UUID, Guest
from tests.support.lab.machine import Machine
from tests.support.lab.metrics import check_hot_pages
from tests.support.lab.paths import SUITES
from tests.support.lab.rig import (
    COLO,
    COLO_INTERVAL,
    FAILOVER_LIMIT,
    PROTECT_LIMIT,
    REBOOT_LIMIT,
    STATUS_EVERY,
    Rig,
    RunningGuest,
)
from tests.support.lab.switch import Wire

# No beacons: a secondary VM sends those of a timer late by the duration of its rollback, and replies would wait behind.
# The load is light, because each wakeup takes milliseconds of the one emulated processor, on both hosts.
GUEST = Guest("colo", vcpus=2, pages=32, rate=16, network=True, service=True, beacons=False, store=True, requests=2)
VM = f"{GUEST.name}--secondary-vm"
REQUESTS = 200
PROMPT = 10  # consecutive replies within one interval, which Remus cannot deliver
DEVICE = f"ckpt-{STORE_UUID}-xvda"


def log(text: str) -> None:
    sys.stderr.write(f"[{time.strftime('%T')}] {text}\n")


def protect(rig: Rig, running: RunningGuest, *, name: str = "primary", faults: str = "") -> Daemon:
    """Protect the guest in COLO mode, with as few periodic checkpoints as possible."""
    primary = rig.primary(
        running, *COLO, interval=f"{COLO_INTERVAL}s", name=name, environment={"CHECKPOINTD_FAULTS": faults}
    )
    rig.protected(running, primary, epochs=1)
    log("protected")
    return primary


def wait_output_acks(client: Client) -> None:
    """Wait until the secondary VM matches the client's replies."""
    began = time.monotonic()

    def is_prompt() -> bool:
        last = client.wait(PROMPT, PROTECT_LIMIT, after=began)[-PROMPT:]
        return last[-1].at - last[0].at < COLO_INTERVAL

    until(is_prompt, "replies without a checkpoint", PROTECT_LIMIT)
    log(f"output acks after {time.monotonic() - began:.0f} s")


def latency(client: Client, count: int) -> float:
    """Wait for `count` further replies, and return their median latency in seconds."""
    replies = client.wait(count + 1, PROTECT_LIMIT, after=time.monotonic())
    return statistics.median(after.at - before.at - PACE for before, after in pairwise(replies))


def status(rig: Rig, running: RunningGuest, primary: Daemon) -> dict[str, Any]:
    found = rig.protected(running, primary, epochs=1)
    log(f"epoch {found['acked_epoch']}, interval {found['interval_ns']} ns, {found['early_epochs']}: {found['colo']}")
    return found


def diverge(wire: Wire) -> None:
    """Open a new connection. Returns at the ack of the resulting checkpoint, when the rollback begins."""
    wire.connect(ADDRESS, SERVICE_PORT, PROTECT_LIMIT).close()


def fail_over(rig: Rig, wire: Wire, client: Client, meanwhile: Callable[[], object] = lambda: None) -> float:
    """Cut the power of host a, and return the seconds until the client's next reply. Checks that no frame of the guest
    has left host b before, and that the guest continues there with its connection, memory and disk.
    """
    assert not wire.seen(lambda frame: frame.host == rig.b.name and frame.source == MAC), "the VM is not isolated"
    there = rig.console(rig.b, GUEST.name)
    rig.a.pull_plug()
    pulled = time.monotonic()
    log(f"host {rig.a.name} is lost")
    meanwhile()
    first = wire.wait(lambda frame: frame.host == rig.b.name and frame.source == MAC, FAILOVER_LIMIT, "the guest")
    reply = client.wait(PROMPT, after=first.at)[0]
    # The log begins with VMs that were discarded, and those get I/O errors when their overlay is removed. Corruption in
    # the promoted guest is still detected, because each later report repeats it.
    there.clear()
    wait_disk_io(there, time.monotonic(), FAILOVER_LIMIT)
    assert not rig.state(rig.b, VM)
    return reply.at - pulled


def domid(host: Machine, name: str) -> int:
    return int(host.ssh(f"xl domid {name}").out)


def overlay_devices(host: Machine) -> list[str]:
    return host.ssh("grep -l ckpt-overlay /sys/block/nbd*/backend", check=False).out.split()


def check_normal_guest(host: Machine) -> None:
    """Check that the guest has its own kernel in libxl's configuration, and its disk on dm-era with a write cache."""
    (listed,) = json.loads(host.ssh(f"xl list -l {GUEST.name}").out)
    assert listed["config"]["b_info"]["kernel"] == "/root/vmlinuz"
    below = host.ssh(f"cd $(dirname $(grep -lx {DEVICE} /sys/block/*/dm/name)) && cat ../slaves/*/dm/name").out
    assert below.strip() == DEVICE.replace("ckpt-", "ckpt-era-")
    backend = f"/local/domain/0/backend/vbd/{listed['domid']}/51712"
    assert host.ssh(f"xenstore-read {backend}/feature-flush-cache").out.strip() == "1"
    assert not overlay_devices(host)


@pytest.mark.loses_host
def test_secondary_vm_acks_output_and_is_promoted_to_a_normal_guest(
    rig: Rig, wire: Wire, record_property: Callable[[str, object], None]
) -> None:
    """Replies need no checkpoint, a new connection causes one, and the host is lost while the VM's output matches. The
    promoted guest then reboots with its own kernel from a consistent disk, and shuts down.
    """

    def report(name: str, value: object) -> None:
        log(f"{name}: {value}")
        record_property(name, value)

    rig.make_volumes()
    rig.secondary()
    running = rig.create(GUEST)
    primary = protect(rig, running)
    with closing(Client(wire)) as client:
        wait_output_acks(client)
        before = status(rig, running, primary)
        report("COLO latency (s)", colo := round(latency(client, REQUESTS), 3))
        after = status(rig, running, primary)
        # On a slow machine the primary shortens the interval, and each periodic checkpoint may release a reply.
        report("periodic checkpoints", periodic := after["acked_epoch"] - before["acked_epoch"])
        assert after["early_epochs"] == before["early_epochs"]
        compared = after["colo"]["released_by_comparison"] - before["colo"]["released_by_comparison"]
        assert compared >= REQUESTS - periodic
        assert colo < COLO_INTERVAL / 2

        diverge(wire)
        wait_output_acks(client)
        before, after = after, status(rig, running, primary)
        assert after["acked_epoch"] > before["acked_epoch"]
        assert after["colo"]["divergences"]["new-connection"] > before["colo"]["divergences"].get("new-connection", 0)
        report("rollback (s)", round(after["colo"]["rollback_ns"] / 1e9, 1))
        report("log_kept", check_hot_pages(rig, running))

        vm = domid(rig.b, VM)
        wait_output_acks(client)
        report("outage (s)", round(fail_over(rig, wire, client), 1))
        assert domid(rig.b, GUEST.name) == vm, "the checkpoint was promoted"
    check_normal_guest(rig.b)

    console = rig.console(rig.b, GUEST.name)
    rebooted = time.monotonic()
    rig.reboot(rig.running(rig.b, GUEST, console))
    console.wait(lambda lines: any("store found" in line.text for line in lines), REBOOT_LIMIT, "the disk scan")
    assert disk_scan(console, rebooted).blocks > 0
    assert disk_scan(console, rebooted).old == 0
    wait_disk_io(console, time.monotonic(), FAILOVER_LIMIT)
    rig.b.ssh(f"xl shutdown {GUEST.name}")
    wait_until(lambda: not rig.state(rig.b, GUEST.name), "the destruction of the domain")


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Like until(), for a condition that starts a process in dom0."""
    deadline = time.monotonic() + PROTECT_LIMIT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(STATUS_EVERY)


@pytest.mark.loses_host
def test_loss_of_vm_secondary_and_either_host_keeps_the_connection(
    rig: Rig, wire: Wire, record_property: Callable[[str, object], None]
) -> None:
    """The VM is destroyed, and the secondary is killed. Host a is lost in the transfer of a checkpoint, and the
    secondary dies again while it promotes the VM. The guest is then protected to host a, and host b is lost during a
    rollback.
    """
    rig.make_volumes()
    secondary = rig.secondary()
    running = rig.create(GUEST)
    primary = protect(rig, running)
    with closing(Client(wire)) as client:
        wait_output_acks(client)
        colo = latency(client, PROMPT)
        rig.b.ssh(f"xl destroy {VM}", timeout=FAILOVER_LIMIT, check=False)  # the secondary may finish that first
        remus = latency(client, 1)
        fallen = status(rig, running, primary)
        assert fallen["colo"]["fallbacks"] == 1
        assert colo < remus
        record_property("latency (s)", f"{colo:.2f} in COLO mode and {remus:.2f} after the fallback")

        wait_output_acks(client)
        orphan = domid(rig.b, VM)
        secondary.kill()
        secondary = rig.secondary(name="second", environment={"CHECKPOINTD_FAULTS": "xl.vm-disk-moved=kill"})
        # Until then replies are prompt without an output ack, because output is not buffered during the full sync.
        wait_until(lambda: rig.b.ssh(f"xl domid {VM}", check=False).out.strip() not in ("", str(orphan)), "a new VM")
        wait_output_acks(client)
        assert len(overlay_devices(rig.b)) == 1

        # A new primary, which stops in the first transfer after an output ack.
        assert primary.end() == 0
        primary = protect(rig, running, name="stopping", faults="primary.after-early-release@20>send.frame=stop")
        is_stopped, replies = f"grep -q '^State:.T' /proc/{primary.pid}/status", len(client.replies)
        # A periodic checkpoint may stop it before the new connection does.
        wait_until(
            lambda: len(client.replies) > replies + 40 or not rig.a.ssh(is_stopped, check=False).code, "an output ack"
        )
        vm = domid(rig.b, VM)
        wire.run("bash", "-c", f"timeout 1 bash -c ': </dev/tcp/{ADDRESS}/{SERVICE_PORT}'; true")
        rig.a.ssh(f"until {is_stopped}; do sleep 0.5; done", timeout=FAILOVER_LIMIT)

        def restart_secondary() -> None:
            secondary.wait(FAILOVER_LIMIT)
            assert "p" in rig.state(rig.b, VM)
            rig.secondary(name="third")

        fail_over(rig, wire, client, restart_secondary)
        assert domid(rig.b, GUEST.name) == vm, "the checkpoint was promoted"
        check_normal_guest(rig.b)

        machine.boot(rig.a.place, {"a": SUITES[machine.suite_of(rig.a)]}, print)
        daemons.exchange_keys(rig.b, rig.a)
        wire.forget()
        with Rig(rig.b, rig.a) as reverse:
            reverse.secondary(name="reverse")
            protect(reverse, reverse.running(rig.b, GUEST, reverse.console(rig.b, GUEST.name)), name="reverse-primary")
            wait_output_acks(client)
            vm = domid(rig.a, VM)
            diverge(wire)
            fail_over(reverse, wire, client)
            # The VM completes its rollback within the heartbeat timeout, and may then match a reply that was
            # mirrored before the loss. So either copy is correct.
            record_property("promoted", "secondary VM" if domid(rig.a, GUEST.name) == vm else "checkpoint")


@pytest.mark.loses_host
def test_checkpoint_is_promoted_if_the_vm_has_not_acked_output(rig: Rig, wire: Wire) -> None:
    """The guest sends nothing while it is protected. Its VM is destroyed at the failover, and a new domain is built."""
    rig.make_volumes()
    rig.secondary()
    running = rig.create(replace(GUEST, ipv6=False))
    with wire.connect(ADDRESS, SERVICE_PORT, FAILOVER_LIMIT) as connection, connection.makefile("rb") as replies:
        connection.sendall(b"\n")
        assert replies.readline() == b"1\n"
        rig.protected(running, protect(rig, running), epochs=1, colo=True)
        vm = domid(rig.b, VM)
        there = rig.console(rig.b, GUEST.name)
        rig.a.pull_plug()
        pulled = time.monotonic()
        wire.wait(lambda frame: frame.host == rig.b.name and frame.source == MAC, FAILOVER_LIMIT, "the guest")
        log(f"first frame after {time.monotonic() - pulled:.0f} s")
        there.clear()  # as in fail_over()
        connection.sendall(b"\n")
        assert replies.readline() == b"2\n"
    wait_disk_io(there, time.monotonic(), FAILOVER_LIMIT)
    assert domid(rig.b, GUEST.name) != vm, "a VM whose output was not acknowledged was promoted"
    assert not rig.state(rig.b, VM)
    check_normal_guest(rig.b)
