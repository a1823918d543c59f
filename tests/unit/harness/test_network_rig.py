"""The three network namespaces of the output buffering tests are connected as documented."""

from __future__ import annotations

import socket

import pytest

from tests.support.rigs.network import CLIENT, CLIENT6, network


@pytest.mark.parametrize(("family", "address"), [(socket.AF_INET, CLIENT), (socket.AF_INET6, CLIENT6)])
def test_guest_reaches_the_client_only_through_dom0(family: int, address: str) -> None:
    with (
        network() as net,
        net.client.socket_of(family, socket.SOCK_DGRAM) as client,
        net.guest.socket_of(family, socket.SOCK_DGRAM) as guest,
    ):
        client.bind((address, 7))
        client.settimeout(60)
        guest.sendto(b"seen", (address, 7))
        assert client.recv(9) == b"seen"  # both have resolved the other's MAC address now
        net.dom0.ip("link set vif1.0 nomaster")
        guest.sendto(b"lost", (address, 7))
        net.dom0.ip("link set vif1.0 master br0")
        guest.sendto(b"seen again", (address, 7))
        assert client.recv(99) == b"seen again"
