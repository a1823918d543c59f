"""The tc filters redirect a guest's frames to a tap, and fail closed."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import tc
from checkpointd.devices.net.rtnetlink import EGRESS, INGRESS, Netlink
from checkpointd.devices.net.tc import Filter
from checkpointd.native import bpf_redirect
from tests.support.harness.processes import until
from tests.support.rigs.network import KIND, Network, frame, network, next_text


def next_of(tap: tc.Tap) -> bytes:
    """Return the next test frame from the tap, with its header."""
    while True:
        read = os.read(tap.fd, 70_000)
        if read[tc.HEADER + 12 : tc.HEADER + 14] == KIND:
            return read


@pytest.fixture
def guest(net: Network) -> Iterator[socket.socket]:
    with net.guest.wire() as packets:
        yield packets


@pytest.fixture
def client(net: Network) -> Iterator[socket.socket]:
    with net.client.wire() as packets:
        packets.settimeout(60)
        yield packets


@contextmanager
def tap_of(index: int) -> Iterator[tc.Tap]:
    tap = tc.create_tap(index)
    try:
        yield tap
    finally:
        os.close(tap.fd)


def vif() -> int:
    index = tc.index_of("vif1.0")
    assert index is not None
    return index


def test_frames_pass_only_through_tap(guest: socket.socket, client: socket.socket) -> None:
    with tap_of(vif()) as tap:
        tc.set_redirect(vif(), tap.index)
        guest.send(frame(b"one"))
        guest.send(frame(b"two"))
        first, second = next_of(tap), next_of(tap)
        os.write(tap.fd, second)
        assert next_text(client) == b"two"
        os.write(tap.fd, first)
        assert next_text(client) == b"one"


def test_frames_are_dropped_after_tap_is_closed(guest: socket.socket, client: socket.socket) -> None:
    with tap_of(vif()) as tap:
        tc.set_redirect(vif(), tap.index)
    guest.send(frame(b"no tap"))
    with tap_of(vif()):  # a new tap does not inherit the redirect
        guest.send(frame(b"another tap"))
        tc.set_redirect(vif(), None)
        guest.send(frame(b"dropped"))
        tc.set_passthrough(vif())
        guest.send(frame(b"passes"))
        assert next_text(client) == b"passes"


def test_redirect_switches_to_new_tap(guest: socket.socket) -> None:
    with tap_of(vif()) as old, tap_of(vif()) as new:
        tc.set_redirect(vif(), old.index)
        guest.send(frame(b"old"))
        tc.set_redirect(vif(), new.index)
        guest.send(frame(b"new"))
        assert b"old" in next_of(old)
        assert b"new" in next_of(new)


def test_host_frames_are_kept_out_of_tap(net: Network, guest: socket.socket) -> None:
    """Some programs, such as LLDP daemons, send on every interface."""
    with tap_of(vif()) as tap:
        tc.set_redirect(vif(), tap.index)
        name = tc.name_of(tap.index)
        assert name is not None
        with net.dom0.wire(name) as packets:
            packets.send(frame(b"the host's"))
        guest.send(frame(b"the guest's"))
        assert b"the guest's" in next_of(tap)


def test_tap_works_with_read_only_sysctl(
    guest: socket.socket, client: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """systemd makes /proc/sys read-only for the primary's unit (ProtectKernelTunables)."""
    monkeypatch.setattr(Path, "write_text", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
    with tap_of(vif()) as tap:
        tc.set_redirect(vif(), tap.index)
        guest.send(frame(b"one"))
        os.write(tap.fd, next_of(tap))
        assert next_text(client) == b"one"


def test_filter_name_shows_its_target(net: Network) -> None:
    assert (tc.filters(vif()), tc.has_qdisc(vif()), tc.is_redirected(vif())) == ([], False, False)
    tc.set_redirect(vif(), None)
    assert tc.filters(vif()) == [Filter(1, "bpf", "checkpointd:drop")]
    assert tc.is_redirected(vif())
    with tap_of(vif()) as tap:
        tc.set_redirect(vif(), tap.index)
        assert tc.filters(vif()) == [Filter(1, "bpf", f"checkpointd:{tap.index}")]
    assert tc.is_redirected(vif())
    tc.set_passthrough(vif())
    assert not tc.is_redirected(vif())
    tc.clear(vif(), clsact=True)
    assert not tc.has_qdisc(vif())
    tc.clear(vif(), clsact=True)  # idempotent


@pytest.mark.parametrize(("qdisc", "side"), [("clsact", "ingress"), ("clsact", "egress"), ("ingress", "ingress")])
def test_foreign_filters_are_preserved(net: Network, qdisc: str, side: str) -> None:
    net.dom0.tc(f"qdisc add dev vif1.0 {qdisc}")
    with Netlink() as netlink:
        program = bpf_redirect.pass_program()
        netlink.put_program(vif(), {"ingress": INGRESS, "egress": EGRESS}[side], 7, program, "theirs")
        os.close(program)
    before = net.dom0.tc(f"filter show dev vif1.0 {side}")
    assert "theirs" in before
    tc.set_redirect(vif(), None)
    assert tc.filters(vif())[0].ours
    tc.clear(vif(), clsact=True)
    assert net.dom0.tc(f"filter show dev vif1.0 {side}") == before


def test_deleted_interface_raises_enodev(net: Network) -> None:
    index = vif()
    net.dom0.ip("link del vif1.0")
    assert (tc.index_of("vif1.0"), tc.name_of(index)) == (None, None)
    with pytest.raises(OSError, match="No such device") as raised:
        tc.set_redirect(index, None)
    assert raised.value.errno == errno.ENODEV


def test_rejected_program_raises_kernel_error(monkeypatch: pytest.MonkeyPatch) -> None:
    network().close()  # skips without root

    class Full:
        @staticmethod
        def ck_redirect_pass(log: object, size: int) -> int:
            return -errno.EACCES

    monkeypatch.setattr(bpf_redirect, "lib", Full)
    with pytest.raises(PermissionError, match="rejected an eBPF program: Permission denied"):
        bpf_redirect.pass_program()


def test_tap_queue_overflow_is_counted(net: Network, guest: socket.socket) -> None:
    net.guest.disable_ipv6()
    with tap_of(vif()) as tap:
        net.dom0.ip(f"link set {tc.name_of(tap.index)} txqueuelen 2")
        tc.set_redirect(vif(), tap.index)
        for _ in range(5):
            guest.send(frame(b"too many"))
        until(lambda: tc.overflow(tap.index) == 3, "three frames too many")
