"""Host-only bridges with the interface types that the kernels of some build machines do not have."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from checkpointd.devices.net import host_only
from checkpointd.devices.net.topology import OVS, Interface
from checkpointd.devices.net.uplink import Attachment, Bridged, Routed, UplinkCheck
from tests.support import DATA

HOST = {1: Interface("br0", "bridge"), 98: Interface("eth0"), 99: Interface("vif1.0", master=1, is_vif=True)}
VLAN, BOND = Interface("vlan7", "vlan", master=1, parent=3), Interface("bond0", "bond", master=1)


@pytest.mark.parametrize(
    ("ports", "is_host_only"),
    [
        pytest.param([Interface("dummy0", "dummy", master=1)], True, id="dummy"),
        pytest.param([Interface("veth0", "veth", master=1)], True, id="container"),
        pytest.param([BOND], True, id="empty bond"),
        pytest.param([BOND, Interface("dummy0", "dummy", master=2)], True, id="bond of a dummy"),
        pytest.param([BOND, Interface("veth0", "veth", master=2)], True, id="bond to a container"),
        *(
            pytest.param([VLAN, Interface("lower", kind)], True, id=f"VLAN on {kind}")
            for kind in ("dummy", "tun", "veth", "bond", "bridge")
        ),
        pytest.param([Interface("eth1", master=1)], False, id="card"),
        pytest.param([Interface("gre0", "gretap", master=1)], False, id="GRE"),
        pytest.param([BOND, Interface("eth1", master=2)], False, id="bond of a card"),
        pytest.param([VLAN, Interface("eth1")], False, id="VLAN on a card"),
        pytest.param([VLAN, Interface("bond0", "bond"), Interface("eth1", master=3)], False, id="VLAN on a bond"),
    ],
)
def test_bridge_is_host_only_unless_a_path_leaves_the_host(ports: list[Interface], is_host_only: bool) -> None:
    interfaces = HOST | dict(enumerate(ports, 2))
    assert bool(host_only.check([Bridged("br0")], interfaces)) == is_host_only
    assert UplinkCheck(interfaces).assess(Bridged("br0")).ok, "otherwise the guest would move"


def test_each_host_only_bridge_is_named_once() -> None:
    interfaces = HOST | {2: Interface("eth1", "bridge")}
    attachments: list[Attachment] = [Bridged("br0"), Bridged("br0"), Bridged("xenbr1"), Bridged("missing"), Routed()]
    assert "bridge br0, eth1 " in str(host_only.check(attachments, interfaces))


@pytest.mark.parametrize("vif", [Routed(), Routed("eth0")])
def test_routed_vif_warns_until_it_is_accepted(vif: Routed) -> None:
    problem = host_only.check([Bridged("br0"), vif], HOST | {2: Interface("eth1", master=1)})
    assert problem
    assert problem.code == "routed-vif"
    assert host_only.check([vif], HOST | {98: Interface("eth0", alias=host_only.ROUTES_FOLLOW)}) is None


def test_embedded_guest_has_no_routed_vif() -> None:
    assert host_only.check([Routed(address="192.0.2.1")], HOST) is None


# The recorded database: `ext` has a bond of eth0 and eth1, and the fake bridge `ext7`. Patch ports connect `int` to
# `ext`, `lone` to `near`, and `gone` to nothing. `lone` also has an internal port and a vif. `tun` has a VXLAN port.
OVS_BRIDGES = {"ext": False, "ext7": False, "int": False, "tun": False, "lone": True, "near": True, "gone": True}
OVS_HOST = dict(
    enumerate(
        [
            Interface("ovs-system", OVS),
            *(Interface(name, OVS) for name in (*OVS_BRIDGES, "mgmt")),
            *(Interface(name, master=1) for name in ("eth0", "eth1")),
            Interface("vxlan_sys_4789", "vxlan", master=1),
            Interface("vif1.0", master=1, is_vif=True),
        ],
        1,
    )
)


def install_vsctl(directory: Path, monkeypatch: pytest.MonkeyPatch, script: str) -> None:
    (directory / "ovs-vsctl").write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
    (directory / "ovs-vsctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
    monkeypatch.setattr("checkpointd.devices.net.open_vswitch.TIMEOUT", None)


@pytest.mark.parametrize(("bridge", "is_host_only"), OVS_BRIDGES.items())
def test_open_vswitch_bridge_has_only_its_own_and_patched_uplinks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bridge: str, is_host_only: bool
) -> None:
    install_vsctl(tmp_path, monkeypatch, f"cat '{DATA}/ovs-vsctl-list.csv'")
    assert bool(host_only.check([Bridged(bridge)], OVS_HOST)) == is_host_only


def test_open_vswitch_without_its_database_is_assessed_as_one_bridge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_vsctl(tmp_path, monkeypatch, "exit 1")
    assert host_only.check([Bridged("lone")], OVS_HOST) is None
    assert host_only.check([Bridged("lone")], {at: each for at, each in OVS_HOST.items() if not each.master})
