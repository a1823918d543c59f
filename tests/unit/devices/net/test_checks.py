"""Preflight checks detect what would prevent output buffering on an interface."""

from __future__ import annotations

import errno
import os
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import tc
from checkpointd.devices.net.checks import check_host, check_interfaces
from tests.support.rigs.network import Network, attach_program

VIF = "vif1.0"


def test_plain_interface_passes_and_check_leaves_no_tap(net: Network) -> None:
    before = net.dom0.ip("-o link").splitlines()
    assert check_interfaces([VIF]) == {}
    assert net.dom0.ip("-o link").splitlines() == before


@pytest.mark.usefixtures("net")
def test_missing_interface_is_reported() -> None:
    """It may have been renamed, and its output would then not be buffered."""
    found = check_interfaces([VIF, "vif1.1"])
    assert list(found) == ["vif1.1"]
    assert found["vif1.1"].code == "interface-missing"
    assert "ip link set dev NAME name vif1.1" in found["vif1.1"].hint


@pytest.mark.parametrize("pref", [1, 2])
def test_foreign_filter_is_reported_only_if_first(net: Network, pref: int) -> None:
    net.dom0.tc(f"qdisc add dev {VIF} clsact")
    net.dom0.run("tc", *f"filter add dev {VIF} ingress pref {pref} protocol all bpf bytecode".split(), "1,6 0 0 0,")
    found = check_interfaces([VIF])
    assert list(found) == [VIF] * (pref == 1)
    if found:
        assert "bpf" in found[VIF].message
        assert "`pref` above 1" in found[VIF].hint


@pytest.mark.usefixtures("net")
@pytest.mark.parametrize("hook", ["tcx", "xdp"])
def test_tcx_or_xdp_program_is_reported(hook: str) -> None:
    attach_program(VIF, hook)
    assert hook in check_interfaces([VIF])[VIF].message.lower()


def test_filter_of_dead_primary_is_accepted(net: Network) -> None:
    index = tc.index_of(VIF)
    assert index is not None
    tc.set_redirect(index, None)
    assert check_interfaces([VIF]) == {}


def test_missing_kernel_module_hint_names_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tc, "create_tap", Mock(side_effect=OSError(errno.ENOENT, os.strerror(errno.ENOENT))))
    found = check_host()
    assert found is not None
    assert "modprobe -a tun sch_ingress cls_bpf" in found.hint
    assert check_interfaces([VIF, "vif2.0"]) == {VIF: found, "vif2.0": found}
    assert check_interfaces([]) == {}, "nothing is tried for a guest without a network"
