"""VLAN-aware bridges and policers, which the kernels of some build machines do not have."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from checkpointd.devices.net.checks import policer_bursts
from checkpointd.devices.net.garp import announce, request
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.network import GUEST_MAC, Host, Network

VIF = "vif1.0"
MARKER = "00:16:3e:00:00:99"
SOL_PACKET, PACKET_AUXDATA = 263, 8  # <linux/if_packet.h>


def vlans_announced(packets: socket.socket) -> set[int]:
    """Return the VLAN tags of the guest's RARP requests up to that of MARKER; 0: untagged."""
    found: set[int] = set()
    while True:
        frame, ((_, _, auxiliary),), _, _ = packets.recvmsg(2048, 64)
        if frame == request(MARKER):
            return found
        if frame == request(GUEST_MAC):  # the kernel has moved the tag to tpacket_auxdata.tp_vlan_tci
            found.add(int.from_bytes(auxiliary[16:18], "little"))


@pytest.mark.parametrize("connected", [False, True])
def test_announce_on_vlan_aware_bridge_reaches_only_the_vlans_of_the_vif(net: Network, *, connected: bool) -> None:
    with closing(Host()) as other_host:
        net.plug(other_host, "other", "eth0", "00:16:3e:00:00:03")  # stays in VLAN 1
        net.dom0.ip("link set br0 type bridge vlan_filtering 1")
        for change in (
            f"del dev {VIF} vid 1",
            f"add dev {VIF} vid 10 pvid untagged",
            f"add dev {VIF} vid 20",
            *(f"add dev uplink vid {vlan}" for vlan in (10, 20, 30)),
        ):
            net.dom0.run("bridge", "vlan", *change.split())
        until(lambda: net.dom0.run("bridge", "link").count("forwarding") == 3, "forwarding ports")
        if not connected:
            net.guest.ip("link set eth0 down")
        with net.client.wire() as client, other_host.wire() as outsider:
            for packets in (client, outsider):
                packets.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
                packets.settimeout(TIMEOUT)
            announce({VIF: GUEST_MAC})
            for port in ("uplink", "other"):
                with net.dom0.wire(port) as sender:
                    sender.send(request(MARKER))
            assert vlans_announced(client) == {10, 20}
            assert vlans_announced(outsider) == set()


@pytest.mark.parametrize(
    "classifier", ["u32 match u32 0 0", "u32 match u32 0 0 action", "matchall action", "basic", "flower action"]
)
def test_policer_burst_is_read_as_a_time(net: Network, classifier: str) -> None:
    net.dom0.tc(f"qdisc add dev {VIF} clsact")
    net.dom0.tc(f"filter add dev {VIF} ingress pref 4 protocol all matchall action pass")
    assert policer_bursts([VIF, "vif9.0"]) == {}
    net.dom0.tc(f"filter add dev {VIF} ingress pref 5 protocol all {classifier} police rate 8mbit burst 50000 drop")
    assert policer_bursts([VIF]) == {VIF: pytest.approx(50_000_000, rel=0.01)}
