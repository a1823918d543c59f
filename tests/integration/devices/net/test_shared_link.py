"""Heartbeats on a link that guests use too: their priority, and the detection of such a link."""

from __future__ import annotations

import json
import os
import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.devices.net.shared_link import check, sharing
from checkpointd.devices.net.topology import Interface
from checkpointd.util.problem import Problem
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.listener import Listener
from checkpointd.wire.sockets import BULK, CONTROL, Endpoint, Traffic, dealer, new_context
from tests.support import ROOT
from tests.support.harness.processes import TIMEOUT
from tests.support.rigs.network import CLIENT, CLIENT6, Network, frame, network

TC_PRIO_INTERACTIVE = 6  # <linux/pkt_sched.h>
SO_SNDBUFFORCE = 32  # <asm-generic/socket.h>
SHARED = "Heartbeats share uplink (qdisc noqueue) with guest traffic from "


def marks(port: int) -> list[tuple[int, int]]:
    """Return the queueing priority and the TOS byte of each connected socket of this process with an end at `port`."""
    found = []
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(name))) as each:
                if each.family == socket.AF_INET and port in (each.getsockname()[1], each.getpeername()[1]):
                    priority = each.getsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY)
                    found.append((priority, each.getsockopt(socket.IPPROTO_IP, socket.IP_TOS)))
    return found


@pytest.mark.parametrize(("traffic", "expected"), [(CONTROL, (TC_PRIO_INTERACTIVE, 52 << 2)), (BULK, (0, 0))])
def test_connection_at_both_ends_has_priority_only_for_control(traffic: Traffic, expected: tuple[int, int]) -> None:
    keys, context = KeyPair(*zmq.curve_keypair()), new_context()
    try:
        # An authenticator that never answers keeps the connection open.
        with context.socket(zmq.REP) as zap:
            zap.bind("inproc://zeromq.zap.01")
            with Listener(context, ["127.0.0.1"], 0, keys, traffic, Mock(addresses=frozenset())) as server:
                port = server.port
                with dealer(context, Endpoint("127.0.0.1", keys.public, port, port), keys, traffic):
                    assert zap.poll(int(TIMEOUT * 1000))
                    assert marks(port) == [expected, expected]
    finally:
        context.term()


@pytest.fixture
def net() -> Iterator[Network]:
    with network() as made:
        yield made


def link_to(net: Network, peer: str, *commands: str) -> Problem | None:
    for command in commands:
        net.dom0.ip(command)
    with net.dom0.entered():
        return check(peer)


@pytest.mark.parametrize(("own", "peer"), [("10.0.0.9/24", CLIENT), ("fd00::9/64 nodad", CLIENT6)])
def test_link_on_guest_bridge_is_shared(net: Network, own: str, peer: str) -> None:
    assert str(link_to(net, peer, f"address add {own} dev br0")).startswith(SHARED + "vif1.0. ")


def test_link_stacked_on_guest_bridge_with_renamed_vif_is_shared(net: Network) -> None:
    rename = ("link set vif1.0 down", "link set vif1.0 name web0 address fe:ff:ff:ff:ff:ff up")
    stack = ("link add sync0 link br0 up type macvlan", "address add 10.1.0.1/24 dev sync0")
    assert str(link_to(net, "10.1.0.2", *rename, *stack)).startswith(SHARED + "web0. ")


def test_dedicated_link_is_shared_only_with_routed_guests(net: Network) -> None:
    net.plug(net.client, "sync0", "eth1", "00:16:3e:00:00:03", bridged=False)
    assert link_to(net, "10.1.0.2", "address add 10.1.0.1/24 dev sync0") is None
    assert "share sync0" in str(link_to(net, "10.1.0.2", "link set vif1.0 nomaster"))
    assert link_to(net, "127.0.0.1") is None


def test_advised_queue_holds_the_output_of_an_epoch(net: Network) -> None:
    def dropped() -> int:
        """Send 100 ms of 300 Mb/s to a link that accepts no frame, and return how many its queue has dropped."""
        net.dom0.tc("qdisc add dev uplink root handle 1: tbf rate 8bit burst 2k limit 64m")
        net.dom0.tc("qdisc add dev uplink parent 1:1 pfifo_fast")
        with net.guest.wire() as guest:
            guest.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, 64 << 20)  # queued frames count against the sender
            guest.settimeout(TIMEOUT)
            for _ in range(2700):
                guest.send(frame(bytes(1400)))
        _, queue = json.loads(net.dom0.tc("-s -j qdisc show dev uplink"))
        net.dom0.tc("qdisc del dev uplink root")
        return int(queue["drops"])

    problem = link_to(net, CLIENT, "address add 10.0.0.9/24 dev br0")
    (advice,) = re.findall(r"`ip (.*?)`", str(problem))
    assert f"`ip {advice.replace('uplink', 'eth0')}`" in (ROOT / "docs/guide/network.md").read_text()
    assert dropped() > 0
    assert "txqueuelen" not in str(link_to(net, CLIENT, advice))
    assert dropped() == 0


def test_link_without_route_is_reported_as_unknown(net: Network) -> None:
    assert "could not be determined" in str(link_to(net, "192.0.2.1"))


def test_vlans_on_one_bond_are_shared() -> None:
    interfaces = {
        1: Interface("eth0", "", "mq", 3, 0, is_vif=False),
        2: Interface("eth1", "", "mq", 3, 0, is_vif=False),
        3: Interface("bond0", "bond", "noqueue", 0, 0, is_vif=False),
        4: Interface("bond0.10", "vlan", "noqueue", 0, 3, is_vif=False),
        5: Interface("bond0.20", "vlan", "noqueue", 6, 3, is_vif=False),
        6: Interface("xenbr0", "bridge", "noqueue", 0, 0, is_vif=False),
        7: Interface("vif4.0", "", "mq", 6, 0, is_vif=True),
    }
    assert str(sharing(interfaces, 4)).startswith(
        "Heartbeats share eth0 (qdisc mq), eth1 (qdisc mq) with guest traffic from vif4.0. "
    )


def test_internal_port_of_open_vswitch_is_shared() -> None:
    interfaces = {
        1: Interface("eth0", "", "mq", 2, 0, is_vif=False),
        2: Interface("ovs-system", "openvswitch", "noop", 0, 0, is_vif=False),
        3: Interface("ovsbr0", "openvswitch", "noqueue", 0, 0, is_vif=False),
        4: Interface("vif4.0", "", "mq", 2, 0, is_vif=True),
    }
    assert "share eth0" in str(sharing(interfaces, 3))
