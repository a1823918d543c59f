"""A guest that has users: what it sends leaves its host only once host b has the epoch that sent it.

The users and a record of every frame are outside both hosts (lab/switch.py). The guest numbers its answers and its
beacon frames, so that a failover that takes back anything they have seen is found out by a number (clients.py).
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import pytest

from tests.support.lab.clients import User, held_without_acks, nothing_leaves, nothing_taken_back, numbers
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import ADDRESS, MAC, Guest
from tests.support.lab.machine import Machine
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Living, Rig
from tests.support.lab.switch import RARP, Wire

SERVED = Guest("served", pages=256, rate=50, network=True, service=True)
JUDGED = 10  # power failures in a campaign
ANNOUNCED = 10.0  # s; under emulation on a busy machine. The test records the time: on an idle one it is below a second
LATE_MAC = "00:16:3e:00:00:05"
CUT = 90.0  # s; after this time either host would have had the other one switched off
DEAD = 60  # s from SIGKILL to the end of a daemon
LEASED = f"lease of {ADDRESS} obtained"  # as the guest's DHCP client has it
DHCP_SERVER = f"""
start {ADDRESS}
end {ADDRESS}
interface guests
option subnet 255.255.255.0
lease_file /run/udhcpd.leases
pidfile /run/udhcpd.pid
"""


def protect(rig: Rig, *words: str, guest: Guest = SERVED, standby: Sequence[str] = ()) -> tuple[Living, Daemon, Daemon]:
    """The guest, its primary, its secondary. `words`, `standby`: further ones for the primary and for the secondary."""
    secondary = rig.secondary(*standby)
    living = rig.create(guest)
    primary = rig.primary(living, *words)
    document = rig.protected(living, primary)
    assert not document["unsafe"], document
    return living, primary, secondary


@pytest.mark.short
@pytest.mark.loses_host
def test_a_power_failure_takes_back_nothing_that_users_have_seen(
    hosts: Mapping[str, Machine],
    wire: Wire,
    power_again: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
) -> None:
    """While host b acknowledges nothing, nothing leaves host a. Then host a's plug is pulled: a user's open connection
    goes on with host b, and so do the numbers.
    """
    choose = random.Random(pytestconfig.getoption("--seed"))
    done = []
    for turn in range(rounds(JUDGED)):
        if turn:
            hosts = power_again()
            wire.forget()
        with Rig(hosts["a"], hosts["b"]) as rig:
            done.append(lose_host_a(rig, wire, choose.uniform(0, 2)))
    record_property("failovers", len(done))
    record_property("kill_to_answer_s_at_most", round(max(one.kill_to_answer for one in done), 1))
    record_property("run_to_announcement_s_at_most", round(max(one.run_to_announcement for one in done), 2))


@dataclass(frozen=True, slots=True)
class Moved:
    """What users felt of a failover."""

    kill_to_answer: float  # s
    run_to_announcement: float  # s from the moment that the guest runs on host b; less than 0: it was announced before


def lose_host_a(rig: Rig, wire: Wire, delay: float) -> Moved:
    """Freeze host b's secondary for a while, and then pull host a's plug; `delay` chooses the moment."""
    living, primary, secondary = protect(rig)
    with User(wire) as user:
        held_without_acks(wire, user, secondary)
        there = rig.console(rig.b, living.guest.name)
        runs = rig.tell_when_it_runs(rig.b)
        # Answers do not prove protection: if an emulated host stands still, output opens at --max-output-delay.
        rig.protected(living, primary)
        assert "beginning again" not in primary.said(), "an audit has failed, or the engine has found itself wrong"
        time.sleep(delay)
        pulled = time.monotonic()
        rig.a.pull_plug()
        assert all(tick.ok for _, tick in there.wait_ticks(3, FAILOVER_LIMIT)), there.text
        # The user's wait begins only now. Its TCP has backed off meanwhile, and may not try again for 120 s.
        answered = user.wait(3, after=pulled)[0].at
    nothing_taken_back(wire)
    announced = wire.wait(lambda f: f.host == "b" and f.source == MAC and f.type == RARP, 1, "an announcement")
    began = wire.wait(lambda f: runs in f.data, 1, "the word that the guest runs")
    assert announced.at - began.at < ANNOUNCED
    return Moved(answered - pulled, announced.at - began.at)


@pytest.mark.loses_host
def test_output_stays_shut_when_a_daemon_dies_and_opens_with_the_next(rig: Rig, wire: Wire) -> None:
    """SIGKILL to the engine, the next one's watcher, and the secondary, while a user asks. Then the host dies, too."""
    living, primary, secondary = protect(rig)
    with User(wire) as user:
        user.wait(3)
        primary.kill()
        assert primary.wait(DEAD) == 137
        nothing_leaves(wire)
        primary = rig.primary(living, name="next-primary")
        rig.protected(living, primary)
        user.wait(3, after=time.monotonic())

        rig.a.ssh(f"kill -KILL {rig.watcher(living)}")
        user.wait(3, after=time.monotonic())

        secondary.kill()
        assert secondary.wait(DEAD) == 137
        nothing_leaves(wire)
        rig.secondary(name="next-secondary")
        user.wait(3, PROTECT_LIMIT, after=time.monotonic())
        rig.protected(living, primary)

        pulled = time.monotonic()
        rig.a.pull_plug()
        user.wait(3, after=pulled)
    nothing_taken_back(wire)


def test_a_guest_that_reboots_gets_its_address_by_dhcp(rig: Rig, wire: Wire) -> None:
    """The vif of the guest that comes up is a new one. What it asks for as it boots is answered, and it is protected
    again.
    """
    rig.a.ssh(f"echo '{DHCP_SERVER}' >/run/udhcpd.conf && touch /run/udhcpd.leases && busybox udhcpd /run/udhcpd.conf")
    try:
        guest = Guest("leased", pages=256, rate=50, network=True, service=True, dhcp=True)
        living, primary, _secondary = protect(rig, guest=guest)
        rebooted = time.monotonic()
        rig.a.ssh(f"xl reboot {living.domid}")
        living.console.wait(
            lambda lines: any(line.at > rebooted and LEASED in line.text for line in lines),
            PROTECT_LIMIT,
            "the guest's address",
        )
        living.console.wait_ticks(1, PROTECT_LIMIT, after=time.monotonic())  # it serves by then
        with User(wire) as user:
            assert user.wait(1)[0].number == 1, "this is another guest's service"
            again = rig.living(rig.a, guest, living.console)
            rig.protected(again, primary)
            user.wait(3, after=time.monotonic())
    finally:
        rig.a.ssh("kill $(cat /run/udhcpd.pid)", check=False)


def test_a_card_that_is_attached_under_protection_is_held_from_the_start(rig: Rig, wire: Wire) -> None:
    """Host b would build the guest without this card, so that a new copy begins. Until host b has answered, no frame of
    the card leaves.
    """
    living, _primary, secondary = protect(rig)
    secondary.kill("STOP")
    rig.a.ssh(f"xl network-attach {living.domid} bridge=guests mac={LATE_MAC}")
    nothing_leaves(wire, LATE_MAC)
    secondary.kill("CONT")
    wire.wait(lambda f: f.source == LATE_MAC, PROTECT_LIMIT, "a frame of the new card")
    assert numbers(wire, "a", LATE_MAC)


@pytest.mark.loses_host
def test_users_have_answers_again_after_host_b_is_lost(rig: Rig, wire: Wire) -> None:
    """Nobody acknowledges anything any more. Host a makes sure that host b is off, and lets its guest speak."""
    protect(rig, "--on-peer-loss", "continue", "--peer-fence-command", "lab-fence")
    with User(wire) as user:
        user.wait(3)
        pulled = time.monotonic()
        rig.b.pull_plug()
        user.wait(3, after=pulled)


@pytest.mark.loses_host
def test_one_host_is_left_after_the_link_between_them_was_cut(rig: Rig, wire: Wire) -> None:
    """Either host may have the other one switched off. Exactly one does, and its guest answers. An emulated host
    may be too late for its first turn, so turns are short enough for several.
    """
    words = ("--on-peer-loss", "continue", "--peer-fence-command", "lab-fence")
    protect(rig, *words, standby=("--fence-timeout", "20s"))
    with User(wire) as user:
        user.wait(3)
        rig.a.monitor("set_link link off")
        time.sleep(CUT)
        left = [host.name for host in (rig.a, rig.b) if host.record]
        if rig.a.record:
            rig.a.monitor("set_link link on")  # for the tests that follow
        assert len(left) == 1, f"on are {left}"
        user.wait(3, after=time.monotonic())
