"""The probe of a guest's client network, against the kernel's bridges, routes and neighbours."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.daemon.client_network import FAILED_AFTER, ClientNetworkTest, uplinked_bridges
from checkpointd.devices.net.address_probe import AddressProbe
from checkpointd.devices.net.uplink import Attachment, Bridged, Routed
from checkpointd.util.fitness import OK, UNKNOWN, Condition, Evidence
from checkpointd.wire.messages import ClientNetwork
from tests.support.harness.processes import until
from tests.support.rigs.network import CLIENT, CLIENT6, Network, network

VIF = Bridged("br0", "vif1.0")


@pytest.fixture
def net() -> Iterator[Network]:
    with network() as made, made.dom0.entered():
        yield made


def assess(run_dir: Path, attachment: Attachment, *replication: str, uplinked: tuple[str, ...] = ()) -> Evidence:
    """Return the result that a new process would get."""
    return ClientNetworkTest([attachment], ClientNetwork(None, uplinked, replication), run_dir).assess_links()


def test_lost_carrier_is_detected_by_its_event_and_recovers(
    net: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.daemon.client_network.REFRESH_TESTS", 1 << 60)
    with closing(ClientNetworkTest([VIF], ClientNetwork(), tmp_path)) as test:
        assert test() == OK
        net.client.ip("link set eth0 down")
        until(lambda: "uplink has no carrier" in str(test().problem), "the failure")
        net.client.ip("link set eth0 up")
        until(lambda: test().ok, "the recovery")


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("link set uplink down", "uplink is down"),
        ("link set uplink nomaster", "br0 has no uplink"),
        ("link del uplink", "br0 has no uplink"),
        ("link set uplink type bridge_slave state 1", "br0 does not forward to uplink"),
        ("link set br0 down", "br0 is down"),
        ("link del br0", "br0 does not exist"),
    ],
)
def test_bridge_without_working_uplink_has_failed(net: Network, tmp_path: Path, command: str, cause: str) -> None:
    assert assess(tmp_path, VIF) == OK
    net.dom0.ip(command)
    result = assess(tmp_path, VIF)
    assert result.failed
    assert cause in str(result.problem)


def warns(evidence: Evidence) -> bool:
    """Return whether the host is fit, and reports a host-only bridge."""
    return evidence.ok and evidence.problem is not None and evidence.problem.code == "host-only-bridge"


def test_host_only_bridge_warns_unless_primary_has_uplink(net: Network, tmp_path: Path) -> None:
    on_primary = uplinked_bridges([VIF])
    net.dom0.ip("link set uplink nomaster down")
    assert warns(assess(tmp_path, VIF))
    assert assess(tmp_path, VIF, uplinked=on_primary).failed


PRIVATE = Bridged("backend")
TAP = "tuntap add tap0 mode tap"
VETH = "link add near master backend up type veth peer name far"


@pytest.mark.parametrize(
    ("commands", "is_host_only"),
    [
        pytest.param([], True, id="no port"),
        pytest.param(["link set vif1.0 master backend"], True, id="vif"),
        pytest.param([TAP, "link set tap0 master backend up"], True, id="tap"),
        pytest.param([VETH, "link set far up"], True, id="veth to the host"),
        pytest.param(
            [VETH, "link add other up type bridge", "link set far master other up"], True, id="veth to bridge"
        ),
        pytest.param([VETH, "link set far master br0 up"], False, id="veth to uplink"),
        pytest.param(["link add vx0 master backend up type vxlan id 7 dstport 4789"], False, id="VXLAN"),
        pytest.param(["link set backend alias checkpointd:no-uplink"], False, id="accepted"),
        pytest.param(["link set backend alias database"], True, id="other alias"),
    ],
)
def test_second_nic_warns_if_its_bridge_is_host_only(
    net: Network, tmp_path: Path, commands: list[str], is_host_only: bool
) -> None:
    for command in ("link add backend up type bridge", *commands):
        net.dom0.ip(command)
    test = ClientNetworkTest([VIF, PRIVATE], ClientNetwork(), tmp_path)
    until(lambda: test.assess_links().ok, "the links")
    result = test.assess_links()
    assert warns(result) if is_host_only else result == OK
    assert ("backend" in str(result.problem), "br0" in str(result.problem)) == (is_host_only, False)


def test_warning_follows_the_uplink_and_hides_no_failure(net: Network, tmp_path: Path) -> None:
    net.dom0.ip("link add backend up type bridge")
    with closing(ClientNetworkTest([PRIVATE, VIF], ClientNetwork(CLIENT, ("br0",)), tmp_path)) as test:
        until(lambda: warns(test()), "the warning, although the probe address replies")
        net.client.ip("link set eth0 down")
        until(lambda: test().failed, "the failure of the other bridge")
        net.client.ip("link set eth0 up")
        until(lambda: warns(test()), "the recovery")
        net.dom0.ip("link add vx0 master backend up type vxlan id 7 dstport 4789")
        until(lambda: test() == OK, "the end of the warning")
        net.dom0.ip("link del vx0")
        until(lambda: "backend has no uplink" in str(test().problem) and test().failed, "the loss of the new uplink")


def test_detached_vif_is_unknown(net: Network, tmp_path: Path) -> None:
    net.dom0.ip("link set vif1.0 nomaster")
    assert assess(tmp_path, VIF).condition is Condition.UNKNOWN
    assert assess(tmp_path, Bridged("br0")) == OK


@pytest.mark.parametrize("forwarding", [0, 1])
def test_bridge_depends_on_default_route_only_if_routed(net: Network, tmp_path: Path, forwarding: int) -> None:
    net.dom0.ip("link set uplink nomaster")
    net.dom0.ip("address add 10.9.0.1/24 dev br0")
    net.dom0.ip("route add default dev uplink")
    Path("/proc/sys/net/ipv4/conf/br0/forwarding").write_text(str(forwarding), encoding="ascii")
    assert warns(assess(tmp_path, VIF)), "neither the subnet nor its routes follow the guest"
    net.dom0.ip("link set uplink down")
    assert assess(tmp_path, VIF).failed == bool(forwarding)


@pytest.mark.parametrize("guest", [Routed(), Routed(address="10.0.0.9")])
@pytest.mark.parametrize("fault", ["link set uplink down", "address flush dev br0"])
def test_routed_guest_ignores_replication_link(net: Network, tmp_path: Path, guest: Routed, fault: str) -> None:
    links = "10.2.0.2", CLIENT  # the clients' network is also the fallback for replication
    net.plug(net.client, "sync0", "eth1", "00:16:3e:00:00:03", bridged=False)
    net.dom0.ip("address add 10.2.0.1/24 dev sync0")
    net.dom0.ip("address add 10.0.0.9/24 dev br0")
    net.client.ip("link set eth1 down")
    assert assess(tmp_path, guest, *links).ok
    net.client.ip("link set eth1 up")
    net.dom0.ip(fault)
    assert assess(tmp_path, guest, *links).failed


@pytest.mark.parametrize(
    ("address", "bridges", "own"),
    [
        (CLIENT, ("br0",), ""),
        (CLIENT, (), "10.0.0.9/24"),
        (CLIENT6, ("br0",), "fd00::9/64 nodad"),
        (CLIENT6, (), "fd00::9/64 nodad"),
    ],
)
def test_probe_address_without_replies_fails_despite_carrier(
    net: Network, tmp_path: Path, address: str, bridges: tuple[str, ...], own: str
) -> None:
    if own:
        net.dom0.ip(f"address add {own} dev br0")
    with closing(ClientNetworkTest([VIF], ClientNetwork(address, bridges), tmp_path)) as test:
        assert test() == UNKNOWN
        until(lambda: test().ok, "a reply")
        net.client.ip("address flush dev eth0")
        until(lambda: test() == UNKNOWN, "the first missing replies")
        for _ in range(FAILED_AFTER):
            test()
        assert f"{address} does not reply" in str(test().problem)


@pytest.mark.parametrize(("address", "bridge"), [(CLIENT, "br0"), (CLIENT, ""), (CLIENT6, "")])
def test_flood_from_another_address_displaces_no_reply(net: Network, address: str, bridge: str) -> None:
    own = "fd00::9" if address == CLIENT6 else "10.0.0.9"
    net.dom0.ip("address add 10.0.0.9/24 dev br0")
    net.dom0.ip("address add fd00::9/64 dev br0 nodad")
    with (net.client if bridge else net.dom0).entered():
        flood = AddressProbe(own, bridge and "eth0")
    with flood, AddressProbe(address, bridge) as probe:
        probe._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)  # a few packets
        probe.send()
        until(probe.has_reply, "a reply without a flood")
        with (net.client if bridge else net.dom0).entered():
            for _ in range(50):
                flood.send()
        until(flood.has_reply, "the flood")
        probe.send()
        until(probe.has_reply, "a reply during the flood")
