"""A drill's isolated network, with the real kernel. A network namespace behind a veth pair stands in for the copy."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from checkpointd.devices.net.isolated_network import IsolatedNetwork
from checkpointd.util import netns
from checkpointd.util.errors import HypervisorError, UsageError
from tests.support.harness.processes import TIMEOUT
from tests.support.rigs.network import CLIENT, CLIENT6, GUEST, GUEST6, Network, frame, network, next_text

ROUTER = "10.0.0.254"
STALE = "lladdr 00:16:3e:00:00:fe dev eth0 nud permanent"


@pytest.fixture
def net() -> Iterator[Network]:
    with network() as made, made.dom0.entered():
        made.dom0.ip("address add 10.0.0.7/24 dev br0")
        made.guest.ip(f"route add default via {ROUTER}")
        yield made


@pytest.fixture
def isolated(net: Network) -> Iterator[IsolatedNetwork]:
    with IsolatedNetwork() as made:
        yield made


def source_of_probe(net: Network, isolated: IsolatedNetwork, address: str) -> str:
    """Connect from the isolated network to the guest, and return the client's address as the guest has it."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with net.guest.socket_of(family, socket.SOCK_STREAM) as server, net.dom0.entered():
        server.bind(("", 5432))
        server.listen()
        netns.enter(isolated.fd)
        with socket.create_connection((address, 5432), TIMEOUT), server.accept()[0] as accepted:
            return str(accepted.getpeername()[0])


@pytest.mark.parametrize(
    ("option", "cached", "guest", "source"),
    [
        pytest.param("", "", GUEST, "10.0.0.7", id="address of the host"),
        pytest.param(f"{CLIENT}/24", CLIENT, GUEST, CLIENT, id="client in the ARP cache"),
        pytest.param("192.0.2.9", "", GUEST, "192.0.2.9", id="behind a router"),
        pytest.param("192.0.2.9", ROUTER, GUEST, "192.0.2.9", id="behind a router in the ARP cache"),
        pytest.param(f"{CLIENT6}/64", CLIENT6, GUEST6, CLIENT6, id="IPv6"),
    ],
)
def test_probe_reaches_the_guests_own_address(
    net: Network, isolated: IsolatedNetwork, option: str, cached: str, guest: str, source: str
) -> None:
    isolated.take(["vif1.0"])
    if cached:
        net.guest.ip(f"neighbour replace {cached} {STALE}")
    isolated.add_client(option)
    assert source_of_probe(net, isolated, guest) == source


def test_frames_reach_neither_the_network_nor_another_nic(net: Network, isolated: IsolatedNetwork) -> None:
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03", bridged=False)
    isolated.take(["vif1.0", "vif1.1"])
    isolated.add_client("")
    with net.guest.wire() as first, net.guest.wire("eth1") as second, net.client.wire() as outside:
        source_of_probe(net, isolated, GUEST)  # the bridge forwards by now
        first.send(frame(b"secret"))
        for receiver in (second, outside):  # veth delivers a frame within send()
            receiver.setblocking(False)
            with pytest.raises(BlockingIOError):
                next_text(receiver)
    assert "vif1." not in net.dom0.ip("link show")


def test_errors_name_their_cause(net: Network, isolated: IsolatedNetwork) -> None:
    with pytest.raises(HypervisorError, match=r'Cannot find device "vif9\.0"'):
        isolated.take(["vif9.0"])
    with pytest.raises(UsageError, match="not an IP address"):
        isolated.add_client("fe80::1%x\nlink set vif1.0 netns 1")
    net.dom0.ip("address flush dev br0")
    with pytest.raises(UsageError, match="--probe-source"):
        isolated.add_client("")
