"""A guest's uplink through a real bond and VLAN, which the kernels of some build machines do not have."""

from __future__ import annotations

import pytest

from checkpointd.devices.net.topology import read_interfaces
from checkpointd.devices.net.uplink import Bridged, UplinkCheck
from checkpointd.util.fitness import Evidence
from tests.support.harness.processes import until
from tests.support.rigs.network import Network


@pytest.mark.parametrize("mode", ["active-backup miimon 100", "balance-xor"])
def test_vlan_on_bond_fails_with_last_port(net: Network, mode: str) -> None:
    def assess() -> Evidence:
        with net.dom0.entered():
            return UplinkCheck(read_interfaces()).assess(Bridged("br0"))

    net.plug(net.client, "second", "eth1", "00:16:3e:00:00:03", bridged=False)
    net.dom0.ip(f"link add both up type bond mode {mode}")
    for port in ("uplink", "second"):
        net.dom0.ip(f"link set {port} nomaster down")
        net.dom0.ip(f"link set {port} master both")
    net.dom0.ip("link add both.7 link both master br0 up type vlan id 7")
    until(lambda: assess().ok, "the bond")
    net.client.ip("link set eth0 down")
    until(lambda: assess().ok, "the second port")
    net.client.ip("link set eth1 down")
    assert "uplink has no carrier, second has no carrier" in str(assess().problem)
