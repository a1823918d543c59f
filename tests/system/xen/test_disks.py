"""A guest with a replicated disk (docs/guide/disks.md) on real Xen hosts.

The guest continuously checks its disk against its memory, and has writes in flight at every suspend
(tests/system/xen/guest/store.c).
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping

import pytest

from tests.support.harness.processes import TIMEOUT, until
from tests.support.lab import daemons, machine
from tests.support.lab.console import CONSOLES, Console
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import STORED, DiskProcesses, disk_scan, wait_disk_io
from tests.support.lab.guests import STORE, STORE_UUID, STORED_TO, Guest
from tests.support.lab.machine import Machine
from tests.support.lab.paths import SUITES
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, REBOOT_LIMIT, Rig, RunningGuest

FULL_ROUNDS = 5  # power failures in a campaign
EXIT_LIMIT = 600  # s from the operation until the daemon exits
SECOND_DISK = "/root/second.img"


def protect(rig: Rig) -> tuple[RunningGuest, Daemon]:
    """Protect a guest that writes to its disk, and return it with its primary."""
    rig.make_volumes()
    rig.secondary()
    running = rig.create(STORED)
    primary = rig.primary(running)
    rig.protected(running, primary)
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)
    return running, primary


def fail_over(rig: Rig, running: RunningGuest) -> Console:
    """Cut the power of host a, check that the guest continues on host b, and return its console there."""
    there = rig.console(rig.b, running.guest.name)
    pulled = time.monotonic()
    rig.a.pull_plug()
    wait_disk_io(there, pulled, FAILOVER_LIMIT)
    return there


def boot_from_disk(rig: Rig, host: Machine, *, point_in_time: bool = True) -> None:
    """Boot the guest from this host's disk. `point_in_time`: the disk must be a point-in-time image."""
    host.ssh(f"rm -f {CONSOLES}/guest-{STORED.name}*.log")  # or its earlier output would count too
    begun = time.monotonic()
    console = rig.create(STORED, host=host).console
    wait_disk_io(console, begun, FAILOVER_LIMIT)
    was = disk_scan(console, begun)
    assert was.blocks > 0, "the disk is empty"
    assert was.old == 0 or not point_in_time, f"{was.old} blocks are older than other blocks imply"


def check_start_refused(rig: Rig, host: Machine, hint: str) -> None:
    """Check that `xl create` fails on `host` with this hint, and leaves no domain."""
    created = host.ssh(f"xl create -q {rig.configure(STORED, host)}", check=False, timeout=FAILOVER_LIMIT)
    assert created.code, "the guest has started"
    assert hint in created.out + created.err, created
    assert not rig.state(host, STORED.name)


def shut_down(rig: Rig, host: Machine) -> None:
    host.ssh(f"xl shutdown -w {STORED.name}", timeout=FAILOVER_LIMIT)
    until(lambda: not rig.state(host, STORED.name), "xl has not destroyed the domain", TIMEOUT)


def unwritten_checksum(host: Machine) -> str:
    """Return a checksum of the volume beyond the area that the guest writes to."""
    return host.ssh(f"tail -c +{(STORED_TO << 20) + 1} {STORE} | sha256sum").out


@pytest.mark.parametrize("script", ["vif-bridge", "vif-openvswitch-checkpointd"])
def test_vif_hook_refuses_a_guest_that_another_host_owns(rig: Rig, script: str) -> None:
    """The configuration has no disk, so only the hook of Xen's vif script can call the start gate."""
    rig.make_replica_volumes()
    guest = Guest("diskless", network=True)
    settings = f"""'uuid="{STORE_UUID}"' 'vif=["bridge=guests,script={script}"]'"""
    created = rig.b.ssh(f"xl create -q {rig.configure(guest, rig.b)} {settings}", check=False)
    assert created.code, "the guest has started"
    assert "The guest is not started" in created.out + created.err, created
    assert not rig.state(rig.b, guest.name)


def test_estimate_accepts_a_replicated_disk_and_the_guest_keeps_writing(rig: Rig) -> None:
    rig.make_volumes()
    rig.secondary()
    running = rig.create(STORED)
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)
    command = f"checkpointd check {STORED.name} --secondary {rig.b.address} --estimate"
    output = rig.a.ssh(command, timeout=PROTECT_LIMIT).out
    assert "A reply waits for about" in output, output
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)


def test_second_domain_of_a_guest_is_refused_and_its_reboot_is_not(rig: Rig) -> None:
    running, primary = protect(rig)
    created = rig.a.ssh(f"""xl create -q {rig.configure(running.guest, rig.a)} 'name="copy"'""", check=False)
    assert "still has domain" in created.out + created.err, created
    assert not rig.state(rig.a, "copy")
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)
    rig.protected(running, primary)

    running = rig.reboot(running)
    rig.protected(running, primary, limit=REBOOT_LIMIT)
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)


def test_reboot_disk_hotplug_and_save_allow_protection_to_restart(rig: Rig) -> None:
    """Protection follows a reboot. Attaching or detaching a disk stops it, and so does a save. A restarted primary
    protects the guest with its current disks.
    """
    running, primary = protect(rig)

    running = rig.reboot(running)
    rig.protected(running, primary, limit=REBOOT_LIMIT)
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)

    for host in (rig.a, rig.b):
        host.ssh(f"rm -f {SECOND_DISK} && truncate -s 2M {SECOND_DISK}")
    rig.assign(STORE_UUID, SECOND_DISK)
    second = f"format=raw,vdev=xvdb,access=rw,script=block-checkpointd,target={SECOND_DISK}"
    for command in (f"block-attach {running.domid} {second}", f"block-detach {running.domid} xvdb"):
        rig.a.ssh(f"xl {command}")
        assert primary.wait(EXIT_LIMIT) == 14, primary.read_log()
        assert "device" in primary.read_log()
        primary = rig.primary(running, name=command.split()[0])
        rig.protected(running, primary)
        wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)

    rig.a.ssh(f"xl save {running.domid} /root/saved", timeout=EXIT_LIMIT)
    code, log = primary.wait(EXIT_LIMIT), primary.read_log()
    assert "The guest has ended: moved" in log, log
    assert code == (1 if "did not confirm" in log else 0), log
    restored = time.monotonic()
    rig.a.ssh("xl restore /root/saved && rm /root/saved", timeout=EXIT_LIMIT)
    wait_disk_io(running.console, restored, PROTECT_LIMIT)


@pytest.mark.loses_host
def test_supervisor_and_nbd_server_killed_or_stopped_do_not_disturb_guest(rig: Rig) -> None:
    """The NBD server and the supervisor are killed and stopped while the guest writes. Protection continues or resyncs
    without an operator. If both die together with the engine, no process can notify the secondary, so it fences the
    host and fails over.
    """
    running, primary = protect(rig)

    def protected_again() -> None:
        """Wait for epochs that start after this call."""
        acked = rig.protected(running, primary)["acked_epoch"]
        rig.protected(running, primary, epochs=acked + 3)

    for process, signal in (("server", "KILL"), ("server", "STOP"), ("supervisor", "KILL"), ("supervisor", "STOP")):
        pids = DiskProcesses.on(rig.a)
        rig.a.ssh(f"kill -{signal} {getattr(pids, process)}")
        wait_disk_io(running.console, time.monotonic(), FAILOVER_LIMIT)
        protected_again()
    rig.a.ssh(f"kill -KILL {pids.server}")  # the supervisor is stopped, and cannot replace it
    wait_disk_io(running.console, time.monotonic(), FAILOVER_LIMIT)
    protected_again()

    everything = (primary.pid, *DiskProcesses.on(rig.a))
    on_b, killed = rig.console(rig.b, running.guest.name), time.monotonic()
    rig.a.ssh(f"kill -KILL {' '.join(map(str, everything))}")
    wait_disk_io(on_b, killed, FAILOVER_LIMIT)


@pytest.mark.loses_host
def test_power_failure_leaves_memory_and_disk_consistent(
    hosts: Mapping[str, Machine],
    restore_hosts: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
    record_property: Callable[[str, object], None],
) -> None:
    """Afterwards the guest is shut down cleanly, and booted from its disk on host b."""
    for iteration in range(rounds(FULL_ROUNDS)):
        if iteration:
            hosts = restore_hosts()
        with Rig(hosts["a"], hosts["b"]) as rig:
            running, _ = protect(rig)
            rest = unwritten_checksum(rig.a)
            fail_over(rig, running)
            assert unwritten_checksum(rig.b) == rest
            shut_down(rig, rig.b)
            boot_from_disk(rig, rig.b)
        record_property("failovers", iteration + 1)


@pytest.mark.loses_host
def test_power_failure_of_both_hosts_needs_an_override_to_boot(rig: Rig) -> None:
    """Host a then boots a crash-consistent disk, as without checkpointd. Host b boots the disk of a complete epoch."""
    running, _ = protect(rig)
    acked = rig.domain(rig.a, "primary")["acked_epoch"]
    wait_disk_io(running.console, time.monotonic(), PROTECT_LIMIT)
    suites = {host.name: SUITES[machine.suite_of(host)] for host in (rig.a, rig.b)}
    for host in (rig.a, rig.b):
        host.pull_plug()
    machine.boot(rig.a.place, suites, print)

    standalone, failover = (f"checkpointd {command} {STORED.name} --force" for command in ("standalone", "failover"))
    check_start_refused(rig, rig.a, standalone)
    check_start_refused(rig, rig.b, failover)
    assert failover in " ".join(rig.b.ssh("checkpointd status", check=False).out.split())

    report = rig.a.ssh(standalone).out
    assert "NOT verified: whether the secondary has failed over" in report, report
    boot_from_disk(rig, rig.a, point_in_time=False)
    rig.a.ssh(f"xl destroy {STORED.name}")

    # As if host a had never returned.
    report = rig.b.ssh(failover).out
    epoch = re.search(r"the disks of epoch (\d+)", report)
    assert epoch, report
    assert int(epoch[1]) >= acked, "an acknowledged epoch is missing from the disk"
    boot_from_disk(rig, rig.b)


@pytest.mark.loses_host
def test_failback_of_a_guest_with_a_disk_keeps_all_writes(rig: Rig) -> None:
    """After a failover the repaired host is resynced. The guest then returns as documented in docs/guide/disks.md: shut
    it down on host b, force a failover, and boot it on host a.
    """
    running, _ = protect(rig)
    rest = unwritten_checksum(rig.a)
    there = fail_over(rig, running)
    machine.boot(rig.a.place, {"a": SUITES[machine.suite_of(rig.a)]}, print)
    check_start_refused(rig, rig.a, "The guest runs on the peer")
    daemons.exchange_keys(rig.b, rig.a)
    with Rig(rig.b, rig.a) as reverse:
        reverse.secondary(name="reverse")
        moved = reverse.running(rig.b, STORED, there)
        primary = reverse.primary(moved, name="reverse")
        reverse.protected(moved, primary)
        shut_down(rig, rig.b)
        assert primary.wait(EXIT_LIMIT) == 0, primary.read_log()
        assert unwritten_checksum(rig.a) == rest
        report = rig.a.ssh(f"checkpointd failover {STORED.name} --force").out
        assert "every write up to that shutdown" in report, report
        boot_from_disk(rig, rig.a)
