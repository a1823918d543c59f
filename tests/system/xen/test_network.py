"""Output commit on real Xen: a packet leaves the primary only after host b has the epoch that sent it.

The clients and the frame recorder are outside both hosts (lab/switch.py). The guest numbers its replies and its beacon
frames, so that any rollback of visible state is detected (lab/clients.py).
"""

from __future__ import annotations

import time

import pytest

from tests.support.lab.clients import Client, check_blocked_without_acks, check_no_output, check_no_rollback, numbers
from tests.support.lab.daemons import Daemon
from tests.support.lab.guests import MAC, Guest
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, Rig, RunningGuest
from tests.support.lab.switch import RARP, Wire

SERVED = Guest("served", pages=256, rate=50, network=True, service=True)
LATE_MAC = "00:16:3e:00:00:05"
ANNOUNCE_LIMIT = 10.0  # s from the guest's first frame on host b


def protect(rig: Rig) -> tuple[RunningGuest, Daemon, Daemon]:
    """Protect a new guest, and return it with its primary and its secondary."""
    secondary = rig.secondary()
    running = rig.create(SERVED)
    primary = rig.primary(running)
    document = rig.protected(running, primary)
    assert not document["unsafe"], document
    return running, primary, secondary


@pytest.mark.loses_host
def test_power_failure_rolls_back_no_visible_output(rig: Rig, wire: Wire) -> None:
    """No frame of six protocols leaves host a without acks. Their numbers continue on host b, which announces the
    guest.
    """
    running, primary, secondary = protect(rig)
    with Client(wire) as client:
        check_blocked_without_acks(wire, client, secondary)
        there = rig.console(rig.b, running.guest.name)
        # Replies do not prove protection: if an emulated host stalls, output is released after the maximum delay.
        rig.protected(running, primary)
        assert "A full sync follows" not in primary.read_log(), "an audit or an invariant has failed"
        pulled = time.monotonic()
        rig.a.pull_plug()
        assert all(tick.ok for _, tick in there.wait_ticks(3, FAILOVER_LIMIT)), there.text
        client.wait(3, after=pulled)
    check_no_rollback(wire)
    frames = wire.seen(lambda f: f.host == "b" and f.source == MAC)
    assert any(f.type == RARP and f.at < frames[0].at + ANNOUNCE_LIMIT for f in frames)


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
