"""The paths through stacked interfaces. tests/system/uml/inside/test_uplink.py has real bonds and VLANs."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from checkpointd.devices.net.topology import OVS, Interface
from checkpointd.devices.net.uplink import Bridged, Routed, UplinkCheck
from checkpointd.hypervisor.xen.toolstack.requirements import attachments
from checkpointd.util.fitness import Condition

BRIDGE = {1: Interface("br0", "bridge"), 99: Interface("vif1.0", master=1, is_vif=True)}


def condition(interfaces: dict[int, Interface], *, probed: bool = False) -> Condition:
    return UplinkCheck(BRIDGE | interfaces, probed=probed).assess(Bridged("br0")).condition


@pytest.mark.parametrize("kinds", list(permutations(["bond", "vlan", "bridge"])), ids="-".join)
def test_stack_in_any_order_fails_with_any_layer(kinds: tuple[str, ...]) -> None:
    stack = {
        at: Interface(f"if{at}", kind, master=0 if above == "vlan" else at - 1, parent=at + 1 if kind == "vlan" else 0)
        for at, (above, kind) in enumerate(zip(("bridge", *kinds), (*kinds, ""), strict=True), 2)
    }
    assert condition(stack) is Condition.OK
    assert condition(stack | {5: replace(stack[5], carrier=False)}) is Condition.FAILED
    for at, layer in stack.items():
        assert condition(stack | {at: replace(layer, up=False)}) is Condition.FAILED


@pytest.mark.parametrize(("active", "expected"), [(True, Condition.OK), (False, Condition.FAILED)])
def test_bond_with_failed_port_needs_another_active_one(active: bool, expected: Condition) -> None:
    ports = {3: Interface("eth0", master=2, carrier=False), 4: Interface("eth1", master=2, active=active)}
    assert condition({2: Interface("bond0", "bond", master=1)} | ports) is expected


@pytest.mark.parametrize("kind", ["veth", "tun", "dummy", "vxlan"])
def test_local_port_does_not_hide_failed_card(kind: str) -> None:
    ports = {2: Interface("eth0", master=1, carrier=False), 3: Interface("other", kind, master=1)}
    assert condition(ports) is Condition.FAILED


@pytest.mark.parametrize("carrier", [True, False])
def test_container_on_host_only_bridge_is_no_uplink(carrier: bool) -> None:
    check = UplinkCheck(BRIDGE | {2: Interface("eth0"), 3: Interface("veth0", "veth", master=1, carrier=carrier)})
    assert check.assess(Bridged("br0")).ok
    assert not check.found, "otherwise the standby needs an uplink there, and stopping the container moves the guest"


def test_veth_is_the_uplink_of_a_host_without_a_card() -> None:
    assert condition({2: Interface("eth0", "veth", master=1, carrier=False)}) is Condition.FAILED


def test_veth_pair_is_followed_to_next_bridge() -> None:
    pair = {2: Interface("a", "veth", master=1, peer=3), 3: Interface("b", "veth", master=4, peer=2)}
    pair[4] = Interface("br1", "bridge")
    assert condition(pair) is Condition.OK
    assert condition(pair | {5: Interface("eth0", master=4, carrier=False)}) is Condition.FAILED


def test_open_vswitch_with_one_of_two_cards_failed_needs_probe_address() -> None:
    switch = {1: Interface("br0", OVS, up=False), 2: Interface("ovs-system", OVS, up=False)}
    switch[3] = Interface("eth0", master=2, carrier=False)
    assert condition(switch) is Condition.FAILED
    switch[4] = Interface("eth1", master=2)
    assert condition(switch) is Condition.UNKNOWN
    assert condition(switch, probed=True) is Condition.OK


def test_attachments_follow_hotplug_scripts() -> None:
    config = """{"nics": [{"devid": 3}, {"script": "vif-openvswitch", "bridge": "ovs0.7", "ifname": "web"},
        {"script": "/etc/xen/scripts/vif-route", "gatewaydev": "eth1"}, {"script": "vif-nat"}, {"script": "mine"}]}"""
    assert attachments(config, 4) == (Bridged("xenbr0", "vif4.3"), Bridged("ovs0", "web"), Routed("eth1"), Routed())
    assert attachments(config, None)[0] == Bridged("xenbr0")
    assert attachments("{}", 4) == attachments("[", 4) == ()


@pytest.mark.parametrize(("master", "up"), [(1, True), (0, True), (1, False)])
def test_emulated_nic_must_be_up_and_on_its_bridge(master: int, up: bool) -> None:
    tap = Interface("vif1.0-emu", "tun", master=master, up=up, is_vif=True)
    assert UplinkCheck(BRIDGE | {2: tap}).assess(Bridged("br0", "vif1.0")).ok == bool(master and up)
