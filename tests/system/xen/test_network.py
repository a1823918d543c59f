"""Output commit on real Xen: a packet leaves the primary only after host b has the epoch that sent it.

The clients and the frame recorder are outside both hosts (lab/switch.py). The guest numbers its replies and its beacon
frames, so that any rollback of visible state is detected (lab/clients.py).
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import pytest

from tests.support.lab.clients import Client, check_blocked_without_acks, check_no_output, check_no_rollback, numbers
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import ADDRESS, MAC, Guest
from tests.support.lab.machine import SLOWDOWN, Machine
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import RARP, Wire

SERVED = Guest("served", pages=256, rate=50, network=True, service=True)
FULL_ROUNDS = 10  # power failures in a campaign
ANNOUNCED = 10.0  # s under emulation on a busy machine; below 1 s on an idle one. The test records the time
LATE_MAC = "00:16:3e:00:00:05"
CUT = 90.0 * SLOWDOWN  # s; by then either host would have fenced the other
KILL_LIMIT = 60  # s from SIGKILL to the daemon's exit
LEASED = f"lease of {ADDRESS} obtained"  # printed by the guest's DHCP client
DHCP_SERVER = f"""
start {ADDRESS}
end {ADDRESS}
interface guests
option subnet 255.255.255.0
lease_file /run/udhcpd.leases
pidfile /run/udhcpd.pid
"""


def protect(
    rig: Rig, *argv: str, guest: Guest = SERVED, secondary_args: Sequence[str] = ()
) -> tuple[RunningGuest, Daemon, Daemon]:
    """Protect a new guest, and return it with its primary and its secondary. `argv` and `secondary_args` are additional
    arguments for them.
    """
    secondary = rig.secondary(*secondary_args)
    running = rig.create(guest)
    primary = rig.primary(running, *argv)
    document = rig.protected(running, primary)
    assert not document["unsafe"], document
    return running, primary, secondary


@pytest.mark.short
@pytest.mark.loses_host
def test_power_failure_rolls_back_no_visible_output(
    hosts: Mapping[str, Machine],
    wire: Wire,
    restore_hosts: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
) -> None:
    """No output leaves host a without acks. After host a loses power, the client's connection and the numbers continue
    on host b.
    """
    choose = random.Random(pytestconfig.getoption("--xen-seed"))
    done = []
    for iteration in range(rounds(FULL_ROUNDS)):
        if iteration:
            hosts = restore_hosts()
            wire.forget()
        with Rig(hosts["a"], hosts["b"]) as rig:
            done.append(lose_host_a(rig, wire, choose.uniform(0, 2)))
    record_property("failovers", len(done))
    record_property("kill_to_answer_s_at_most", round(max(one.kill_to_answer for one in done), 1))
    record_property("run_to_announcement_s_at_most", round(max(one.run_to_announcement for one in done), 2))


@dataclass(frozen=True, slots=True)
class FailoverTiming:
    """The timing of a failover, as clients see it."""

    kill_to_answer: float  # s
    run_to_announcement: float  # s after the guest runs on host b; negative: it was announced earlier


def lose_host_a(rig: Rig, wire: Wire, delay: float) -> FailoverTiming:
    """Freeze host b's secondary for a while, then cut host a's power after `delay`."""
    running, primary, secondary = protect(rig)
    with Client(wire) as client:
        check_blocked_without_acks(wire, client, secondary)
        there = rig.console(rig.b, running.guest.name)
        runs = rig.announce_guest_start(rig.b)
        # Replies do not prove protection: if an emulated host stalls, output is released after the maximum delay.
        rig.protected(running, primary)
        assert "A full sync follows" not in primary.read_log(), "an audit or an invariant has failed"
        time.sleep(delay)
        pulled = time.monotonic()
        rig.a.pull_plug()
        assert all(tick.ok for _, tick in there.wait_ticks(3, FAILOVER_LIMIT)), there.text
        # Start waiting only now. The client's TCP has backed off meanwhile, and may not retransmit for 120 s.
        answered = client.wait(3, after=pulled)[0].at
    check_no_rollback(wire)
    announced = wire.wait(lambda f: f.host == "b" and f.source == MAC and f.type == RARP, 1, "an announcement")
    began = wire.wait(lambda f: runs in f.data, 1, "the frame that marks the guest's start")
    assert announced.at - began.at < ANNOUNCED
    return FailoverTiming(answered - pulled, announced.at - began.at)


@pytest.mark.loses_host
def test_output_stays_blocked_after_a_daemon_dies_until_its_restart(rig: Rig, wire: Wire) -> None:
    """Kills the engine, the next engine's supervisor, and the secondary under client load. Then cuts the power."""
    running, primary, secondary = protect(rig)
    with Client(wire) as client:
        client.wait(3)
        primary.kill()
        assert primary.wait(KILL_LIMIT) == 137
        check_no_output(wire)
        primary = rig.primary(running, name="next-primary")
        rig.protected(running, primary)
        client.wait(3, after=time.monotonic())

        rig.a.ssh(f"kill -KILL {rig.supervisor(running)}")
        client.wait(3, after=time.monotonic())

        secondary.kill()
        assert secondary.wait(KILL_LIMIT) == 137
        check_no_output(wire)
        rig.secondary(name="next-secondary")
        client.wait(3, PROTECT_LIMIT, after=time.monotonic())
        rig.protected(running, primary)

        pulled = time.monotonic()
        rig.a.pull_plug()
        client.wait(3, after=pulled)
    check_no_rollback(wire)


def test_rebooted_guest_gets_its_address_by_dhcp(rig: Rig, wire: Wire) -> None:
    """The rebooted guest has a new vif. Its DHCP requests must get through, and it must be protected again."""
    rig.a.ssh(f"echo '{DHCP_SERVER}' >/run/udhcpd.conf && touch /run/udhcpd.leases && busybox udhcpd /run/udhcpd.conf")
    try:
        guest = Guest("leased", pages=256, rate=50, network=True, service=True, dhcp=True)
        running, primary, _secondary = protect(rig, guest=guest)
        rebooted = time.monotonic()
        rig.a.ssh(f"xl reboot {running.domid}")
        running.console.wait(
            lambda lines: any(line.at > rebooted and LEASED in line.text for line in lines),
            PROTECT_LIMIT,
            "the guest's address",
        )
        running.console.wait_ticks(1, PROTECT_LIMIT, after=time.monotonic())  # its service is up by then
        with Client(wire) as client:
            assert client.wait(1)[0].number == 1, "the service must have restarted"
            again = rig.running(rig.a, guest, running.console)
            rig.protected(again, primary)
            client.wait(3, after=time.monotonic())
    finally:
        rig.a.ssh("kill $(cat /run/udhcpd.pid)", check=False)


def test_hotplugged_nic_is_blocked_from_the_start(rig: Rig, wire: Wire) -> None:
    """Host b would build the guest without this NIC, so a full sync starts. No frame of the NIC may leave until host b
    has responded.
    """
    running, _primary, secondary = protect(rig)
    secondary.kill("STOP")
    rig.a.ssh(f"xl network-attach {running.domid} bridge=guests mac={LATE_MAC}")
    check_no_output(wire, LATE_MAC)
    secondary.kill("CONT")
    wire.wait(lambda f: f.source == LATE_MAC, PROTECT_LIMIT, "a frame of the new NIC")
    assert numbers(wire, "a", LATE_MAC)


@pytest.mark.loses_host
def test_secondary_host_loss_with_fencing_releases_output(rig: Rig, wire: Wire) -> None:
    """Host a receives no more acks, fences host b, and releases the guest's output."""
    protect(rig, "--on-peer-loss", "fence", "--fence-command", "lab-fence")
    with Client(wire) as client:
        client.wait(3)
        pulled = time.monotonic()
        rig.b.pull_plug()
        client.wait(3, after=pulled)


@pytest.mark.loses_host
def test_replication_link_cut_leaves_exactly_one_host(rig: Rig, wire: Wire) -> None:
    """Either host can fence the other. The primary waits, so exactly one does, and its guest replies."""
    argv = ("--on-peer-loss", "fence", "--fence-command", "lab-fence", "--fence-delay", "20s")
    protect(rig, *argv)
    with Client(wire) as client:
        client.wait(3)
        rig.a.monitor("set_link link off")
        time.sleep(CUT)
        left = [host.name for host in (rig.a, rig.b) if host.record]
        if rig.a.record:
            rig.a.monitor("set_link link on")  # for the tests that follow
        assert len(left) == 1, f"hosts still on: {left}"
        client.wait(3, after=time.monotonic())
