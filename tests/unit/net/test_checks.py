"""What keeps the output of an interface from being held is found before anybody relies on it."""

from __future__ import annotations

import errno
import os
from unittest.mock import Mock

import pytest

from checkpointd.net import tc
from checkpointd.net.checks import check_host, check_interfaces
from tests.support.rigs.network import Network, attach_program

VIF = "vif1.0"


def test_an_interface_of_its_own_can_be_held_and_trying_leaves_nothing(net: Network) -> None:
    before = net.dom0.ip("-o link").splitlines()
    assert check_interfaces([VIF]) == {}
    assert net.dom0.ip("-o link").splitlines() == before


@pytest.mark.usefixtures("net")
def test_an_interface_that_was_renamed_is_not_left_out() -> None:
    """Otherwise nobody would hold what the guest sends by it."""
    found = check_interfaces([VIF, "vif1.1"])
    assert list(found) == ["vif1.1"]
    assert "ip link set dev NAME name vif1.1" in found["vif1.1"].hint


@pytest.mark.parametrize("pref", [1, 2])
def test_a_filter_that_comes_first_is_in_the_way(net: Network, pref: int) -> None:
    net.dom0.tc(f"qdisc add dev {VIF} clsact")
    net.dom0.run("tc", *f"filter add dev {VIF} ingress pref {pref} protocol all bpf bytecode".split(), "1,6 0 0 0,")
    found = check_interfaces([VIF])
    assert list(found) == [VIF] * (pref == 1)
    if found:
        assert "bpf" in found[VIF].message
        assert "`pref` above 1" in found[VIF].hint


@pytest.mark.usefixtures("net")
@pytest.mark.parametrize("hook", ["tcx", "xdp"])
def test_a_program_that_comes_before_all_filters_is_in_the_way(hook: str) -> None:
    attach_program(VIF, hook)
    assert hook in check_interfaces([VIF])[VIF].message.lower()


def test_what_a_dead_engine_has_left_is_not_in_the_way(net: Network) -> None:
    index = tc.index_of(VIF)
    assert index is not None
    tc.set_redirect(index, None)
    assert check_interfaces([VIF]) == {}


def test_a_kernel_without_a_module_says_which_are_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tc, "create_tap", Mock(side_effect=OSError(errno.ENOENT, os.strerror(errno.ENOENT))))
    found = check_host()
    assert found is not None
    assert "modprobe -a tun sch_ingress cls_bpf" in found.hint
    assert check_interfaces([VIF, "vif2.0"]) == {VIF: found, "vif2.0": found}
    assert check_interfaces([]) == {}, "nothing is tried for a guest without a network"
