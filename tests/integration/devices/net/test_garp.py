"""The network learns a guest's location before the guest has sent anything."""

from __future__ import annotations

import json
import socket
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import tc
from checkpointd.devices.net.garp import announce, request
from checkpointd.util.problem import Problem
from tests.support.harness.processes import until
from tests.support.rigs.network import GUEST_MAC, Network


def receive(packets: socket.socket) -> bytes:
    """The next RARP request."""
    while True:
        frame = packets.recv(2048)
        if frame[12:14] == b"\x80\x35":
            return frame


def port_of(net: Network, mac: str) -> str | None:
    """Return the port on which dom0's bridge has learnt this address."""
    known = json.loads(net.dom0.run("bridge", "-json", "fdb", "show", "br", "br0", "dynamic"))
    return next((entry["ifname"] for entry in known if entry["mac"] == mac), None)


def test_request_matches_qemu() -> None:
    mac = "00163e000001"
    assert request(GUEST_MAC).hex() == (
        "ffffffffffff" + mac + "8035" + "0001" + "0800" + "06" + "04" + "0003" + mac + "00000000" + mac + "00000000"
    ).ljust(120, "0")


def test_announce_reaches_switches_immediately_and_bridge_once_connected(net: Network) -> None:
    net.guest.ip("link set eth0 down")
    with net.client.wire() as client:
        client.settimeout(60)
        client.send(request(GUEST_MAC))  # as if from the guest's previous host
        until(lambda: port_of(net, GUEST_MAC) == "uplink", "the guest's old port")
        announce({"vif1.0": GUEST_MAC})
        assert receive(client) == request(GUEST_MAC)
    assert port_of(net, GUEST_MAC) == "uplink"
    net.guest.ip("link set eth0 up")

    def learnt() -> bool:
        announce({"vif1.0": GUEST_MAC})
        return port_of(net, GUEST_MAC) == "vif1.0"

    until(learnt, "the guest's new port")


def test_announce_skips_missing_or_routed_interface(net: Network) -> None:
    net.dom0.ip("link set vif1.0 nomaster")
    announce({"vif1.0": GUEST_MAC, "vif9.0": GUEST_MAC})


def test_announce_bridge_down_does_not_affect_other_interfaces(net: Network) -> None:
    net.dom0.ip("link add br1 type bridge")
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:09", bridged=False)
    net.dom0.ip("link set vif1.1 master br1")
    until(lambda: not announce({"vif1.0": GUEST_MAC}), "a forwarding port")
    with net.client.wire() as client:
        client.settimeout(60)
        assert list(announce({"vif1.1": "00:16:3e:00:00:09", "vif1.0": GUEST_MAC})) == ["vif1.1"]
        assert receive(client) == request(GUEST_MAC)


def test_announce_kernel_error_is_returned_for_each_interface(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tc, "create_tap", Mock(side_effect=OSError("no tun")))
    pending = announce({"vif1.0": GUEST_MAC, "uplink": GUEST_MAC})
    assert pending == dict.fromkeys(
        ("vif1.0", "uplink"),
        Problem("announce-failed", "The kernel returned an error: no tun.", "Check the interface with `ip link`."),
    )


def test_announce_port_blocked_by_stp_is_pending(net: Network) -> None:
    net.dom0.ip("link set vif1.0 nomaster")
    net.dom0.ip("link set br0 type bridge forward_delay 3000 stp_state 1")
    net.dom0.ip("link set vif1.0 master br0")
    assert {name: each.code for name, each in announce({"vif1.0": GUEST_MAC}).items()} == {
        "vif1.0": "port-not-forwarding"
    }
