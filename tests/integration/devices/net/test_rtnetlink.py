"""The rtnetlink client, cross-checked with `ip` and `tc`."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterator
from typing import Any

import pytest

from checkpointd.devices.net.rtnetlink import EGRESS, INGRESS, Netlink
from checkpointd.native import bpf_redirect
from tests.support.rigs.network import Network

GONE = 2**31 - 1  # an index that no interface has


@pytest.fixture
def netlink(net: Network) -> Iterator[Netlink]:
    with Netlink() as made:
        yield made


def link(net: Network, name: str) -> dict[str, Any]:
    (found,) = json.loads(net.dom0.run("ip", "-json", "-details", "link", "show", "dev", name))
    return dict(found)


def put(netlink: Netlink, index: int, parent: int, pref: int, name: str) -> None:
    program = bpf_redirect.pass_program()
    netlink.put_program(index, parent, pref, program, name)
    os.close(program)


def test_set_up_sets_queue_alias_and_state(net: Network, netlink: Netlink) -> None:
    net.dom0.ip("link add test0 type bridge")
    netlink.set_up(link(net, "test0")["ifindex"], queue=77, alias="what shöp sends")
    now = link(net, "test0")
    assert (now["txqlen"], now["ifalias"]) == (77, "what shöp sends")
    assert "UP" in now["flags"]


def test_master_returns_bridge(net: Network, netlink: Netlink) -> None:
    bridge = link(net, "br0")["ifindex"]
    assert netlink.master(link(net, "vif1.0")["ifindex"]) == bridge
    assert netlink.master(bridge) == 0


def test_qdisc_and_filters_match_tc_output(net: Network, netlink: Netlink) -> None:
    index = link(net, "vif1.0")["ifindex"]
    assert netlink.qdisc(index) is None
    netlink.add_clsact(index)
    with pytest.raises(FileExistsError):
        netlink.add_clsact(index)
    assert netlink.qdisc(index) == "clsact"
    put(netlink, index, INGRESS, 9, "last")
    put(netlink, index, INGRESS, 2, "first")
    put(netlink, index, INGRESS, 2, "in its place")
    put(netlink, index, EGRESS, 3, "out")
    assert netlink.filters(index, INGRESS) == [(2, "bpf", "in its place"), (9, "bpf", "last")]
    assert netlink.filters(index, EGRESS) == [(3, "bpf", "out")]
    listed = json.loads(net.dom0.tc("-json filter show dev vif1.0 ingress"))
    found = [each for each in listed if "options" in each]
    assert [(each["pref"], each["protocol"], each["options"]["bpf_name"]) for each in found] == [
        (2, "all", "in its place"),
        (9, "all", "last"),
    ]
    assert all(each["options"]["direct-action"] for each in found)
    netlink.remove_program(index, INGRESS, 2)
    assert netlink.filters(index, INGRESS) == [(9, "bpf", "last")]
    netlink.remove_clsact(index)
    assert "clsact" not in net.dom0.tc("qdisc show dev vif1.0")


def test_ingress_qdisc_is_distinguished_from_clsact(net: Network, netlink: Netlink) -> None:
    net.dom0.tc("qdisc add dev vif1.0 ingress")
    assert netlink.qdisc(link(net, "vif1.0")["ifindex"]) == "ingress"


def test_missing_interface_raises_enodev(netlink: Netlink) -> None:
    for ask in (
        lambda: netlink.master(GONE),
        lambda: netlink.add_clsact(GONE),
        lambda: netlink.set_up(GONE, queue=1, alias=""),
    ):
        with pytest.raises(OSError, match="No such device") as raised:
            ask()
        assert raised.value.errno == errno.ENODEV
    assert netlink.qdisc(GONE) is None
    assert netlink.filters(GONE, INGRESS) == []
