"""Output buffering on the vifs of a Xen guest, with fake Xen libraries and network namespaces."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import state, tc
from checkpointd.devices.net.packet_feed import MAX_RECORD, RecordKind, decode_records
from checkpointd.hypervisor.base import EndReason, UnsafeOptions
from checkpointd.hypervisor.xen.devices.attached import Device
from checkpointd.hypervisor.xen.devices.vifs import vifs_among
from checkpointd.util.errors import UnsupportedGuestError
from tests.support.fakes.dom0 import UUID, Attached, Dom0
from tests.support.fakes.libxen import DOMID
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.backends import Table
from tests.support.rigs.network import CLIENT, Network, attach_program, network

T = TypeVar("T")
LIMIT = 1 << 20  # bytes of buffered output
VIF = "vif1.0"  # the guest's, in the host of network_rig
FRAME = bytes.fromhex("ffffffffffff 00163e000009 88b5") + bytes(46)  # a broadcast with the experimental EtherType


def test_vifs_among_matches_both_names_and_emulated_nics() -> None:
    """The hotplug script renames both interfaces after the kernel has created them."""
    web = Device("vif", "1", "vif1", interface="web0")
    present = ["lo", "vif4.1", "vif41.0", "vif4.0-emu", "web0", "web0-emu", "web1", "web1-emu", "vif5.1", "vif5.1-emu"]
    assert vifs_among(4, [web], present) == ["vif4.1", "vif4.0-emu", "web0", "web0-emu"]


@pytest.fixture
def net() -> Iterator[Network]:
    """A guest, its host and a client."""
    with network() as made:
        made.guest.disable_ipv6()  # the tests count its frames
        yield made


@pytest.fixture
def attach(dom0: Dom0, net: Network, tmp_path: Path) -> Iterator[Callable[..., Attached]]:
    """Attach an engine that buffers the guest's output."""
    with ExitStack() as made:

        def make(**options: Any) -> Attached:
            with net.dom0.entered():  # the domain's threads inherit the namespace
                return made.enter_context(closing(Attached(dom0, tmp_path, **{"output_limit": LIMIT, **options})))

        yield make


def plug(dom0: Dom0, ident: int, *, backend: int = 0, **more: str) -> None:
    """Add a vif to xenstore, as libxl does before the kernel creates the interface."""
    behind = f"/local/domain/{backend}/backend/vif/{DOMID}/{ident}"
    for key, value in {"mac": "00:16:3e:00:00:01", "bridge": "br0", **more}.items():
        dom0.put(f"{behind}/{key}", value)
    dom0.put(f"/libxl/{DOMID}/device/vif/{ident}/backend", behind)


def in_dom0(net: Network, call: Callable[[], T]) -> T:
    """Run `call` in the network namespace of the guest's host."""
    with net.dom0.entered():
        return call()


class Datagrams:
    """Datagrams from the guest to its client."""

    def __init__(self, net: Network) -> None:
        self._client = net.client.socket_of(socket.AF_INET, socket.SOCK_DGRAM)
        self._client.bind((CLIENT, 7))
        self._client.setblocking(False)
        self._guest = net.guest.socket_of(socket.AF_INET, socket.SOCK_DGRAM)
        self._received: list[str] = []

    def send(self, text: str) -> None:
        self._guest.sendto(text.encode(), (CLIENT, 7))

    def received(self) -> list[str]:
        """Return all datagrams received so far."""
        with suppress(BlockingIOError):
            while True:
                self._received.append(self._client.recv(99).decode())
        return self._received

    def close(self) -> None:
        self._client.close()
        self._guest.close()


@pytest.fixture
def datagrams(net: Network) -> Iterator[Datagrams]:
    made = Datagrams(net)
    yield made
    made.close()


def test_packet_is_released_with_its_epoch(dom0: Dom0, attach: Callable[..., Attached], datagrams: Datagrams) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    datagrams.send("during the initial sync")
    until(lambda: datagrams.received(), "an unbuffered datagram")
    until(lambda: domain.output.stats().buffered_packets == 0, "an empty buffer")  # a frame is removed after it is sent
    domain.output.plug()
    datagrams.send("in epoch 1")
    until(lambda: domain.output.stats().buffered_packets == 1, "a buffered datagram")
    closed = Table(domain).close_output()
    datagrams.send("in epoch 2")
    until(lambda: domain.output.stats().buffered_packets == 2, "a second buffered datagram")
    domain.output.release(closed)
    until(lambda: datagrams.received()[1:], "the first of them")
    assert datagrams.received()[1:] == ["in epoch 1"]
    domain.output.unplug()
    until(lambda: datagrams.received()[2:], "the second")


@pytest.mark.parametrize(("name", "devid"), [(VIF, 3), (f"{VIF}-emu", 3), (f"vif{DOMID}.12", 12)])
def test_feed_records_name_the_devid(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, name: str, devid: int
) -> None:
    plug(dom0, 3, vifname=VIF)
    if name != VIF:
        net.plug(net.guest, name, "eth1", "00:16:3e:00:00:09", bridged=False)
    with in_dom0(net, attach().domain.output.open_feed) as feed, net.dom0.wire(name) as sender:
        feed.settimeout(TIMEOUT)
        sender.send(FRAME)
        while not (message := feed.recv(MAX_RECORD)).endswith(FRAME):
            pass
    assert [(record.kind, record.interface) for record in decode_records(message)] == [(RecordKind.INPUT, devid)]


def is_buffered(index: int) -> bool:
    """Return whether an interface's frames are buffered. Until then they are dropped."""
    return any(each.ours and each.name[-1].isdecimal() for each in tc.filters(index))


def test_hotplugged_vif_is_buffered_from_first_packet(
    dom0: Dom0, attach: Callable[..., Attached], net: Network
) -> None:
    """Protection then ends, because the secondary would build the guest without that vif. No packet may leave until
    the replica is invalidated.
    """
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    domain.output.plug()
    plug(dom0, 1)
    net.plug(net.guest, f"vif{DOMID}.1", "eth1", "00:16:3e:00:00:09")
    index = in_dom0(net, lambda: socket.if_nametoindex(f"vif{DOMID}.1"))
    until(lambda: in_dom0(net, lambda: is_buffered(index)), "a filter on the new vif")
    until(lambda: domain.problem, "the problem")
    assert "vif1 (bridge br0) was added" in str(domain.problem)
    with net.guest.wire("eth1") as new, net.client.wire() as client:
        client.settimeout(TIMEOUT)
        held = domain.output.stats().buffered_packets
        new.send(FRAME)
        until(lambda: domain.output.stats().buffered_packets > held, "a frame of the new vif to be buffered")
        domain.output.unplug()
        while client.recv(2000) != FRAME:
            pass


def test_emulated_nic_is_buffered(dom0: Dom0, attach: Callable[..., Attached], net: Network) -> None:
    """Its interface disappears when the guest's PV drivers unplug the NIC, and returns at a reboot."""
    card, mac = f"{VIF}-emu", "00:16:3e:00:00:09"
    plug(dom0, 0, vifname=VIF)
    net.plug(net.guest, card, "eth1", mac)
    domain = attach().domain
    domain.output.plug()
    with net.guest.wire("eth1") as sender, net.client.wire() as client:
        client.settimeout(TIMEOUT)
        held = domain.output.stats().buffered_packets
        sender.send(FRAME)
        until(lambda: domain.output.stats().buffered_packets > held, "a frame of the emulated card to be buffered")
        domain.output.unplug()
        while client.recv(2000) != FRAME:
            pass
    net.dom0.ip(f"link delete {card}")
    net.plug(net.guest, card, "eth1", mac)
    index = in_dom0(net, lambda: socket.if_nametoindex(card))
    until(lambda: in_dom0(net, lambda: is_buffered(index)), "a filter on the card that came back")
    assert domain.problem is None


def test_removed_filter_is_restored(dom0: Dom0, attach: Callable[..., Attached], net: Network) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    net.dom0.tc(f"qdisc delete dev {VIF} clsact")
    index = in_dom0(net, lambda: socket.if_nametoindex(VIF))
    until(lambda: in_dom0(net, lambda: is_buffered(index)), "the filter")
    assert domain.problem is None


def put_in_front(net: Network, kind: str, interface: str = VIF) -> None:
    """Attach a "filter", or a program at the hook `kind`, that accepts each frame before our filter receives it."""
    if kind == "filter":
        command = f"tc filter add dev {interface} ingress protocol all pref 1 handle 2 bpf da bytecode"
        net.dom0.run(*command.split(), "1,6 0 0 0,")
    else:
        in_dom0(net, lambda: attach_program(interface, kind))


@pytest.mark.parametrize("kind", ["filter", "tcx", "xdp"])
def test_bypass_added_under_protection_ends_protection(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, kind: str
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    domain.output.plug()
    put_in_front(net, kind)
    until(lambda: domain.problem, "the error")
    assert "Output can leave before it is acknowledged" in str(domain.problem)
    assert kind in str(domain.problem).lower()
    assert "output-bypass" in [risk.code for risk in domain.unsafe], "the ownership record depends on it"


def test_bypass_with_unsafe_output_is_listed_while_it_exists(
    dom0: Dom0, attach: Callable[..., Attached], net: Network
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach(allow=UnsafeOptions(disk=False, output=True, untested=False)).domain
    put_in_front(net, "filter")
    until(lambda: domain.unsafe, "the risk")
    net.dom0.tc(f"filter delete dev {VIF} ingress protocol all pref 1 handle 2 bpf")
    until(lambda: not domain.unsafe, "the end of the risk")
    assert domain.problem is None


@pytest.mark.parametrize("kind", ["filter", "tcx", "xdp"])
def test_tap_with_a_foreign_program_ahead_of_the_filter_is_repaired(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, kind: str
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    put_in_front(net, kind, "ck0")
    until(lambda: domain.output.stats().repairs == 1, "the repair")
    assert domain.problem is None


def test_unbufferable_new_vif_ends_protection_and_is_blocked(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    monkeypatch.setattr(tc, "create_tap", Mock(side_effect=OSError(errno.ENFILE, os.strerror(errno.ENFILE))))
    new = f"vif{DOMID}.1"
    net.plug(net.guest, new, "eth1", "00:16:3e:00:00:09")
    until(lambda: domain.problem, "the problem")
    assert os.strerror(errno.ENFILE) in str(domain.problem)
    assert in_dom0(net, lambda: tc.is_redirected(socket.if_nametoindex(new)))


@pytest.mark.parametrize("end", [None, EndReason.POWEROFF, EndReason.DESTROYED])
def test_close_removes_filter_and_state_file(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, tmp_path: Path, end: EndReason | None
) -> None:
    """If the guest has terminated, its vif disappears, and its buffered output never needs to be released."""
    plug(dom0, 0, vifname=VIF)
    before = net.dom0.ip("-o link").splitlines()
    domain = attach().domain
    domain.output.plug()
    assert state.load(state.path_of(tmp_path, DOMID)) is not None
    if end is None:
        domain.output.unplug()
    elif end is EndReason.POWEROFF:
        dom0.stop(0)
    else:
        dom0.guest.gone = True
        net.dom0.ip(f"link delete {VIF}")
    with net.dom0.entered():
        domain.close()
    assert domain.ended() is end
    assert state.load(state.path_of(tmp_path, DOMID)) is None
    assert len(net.dom0.ip("-o link").splitlines()) == len(before) - (end is EndReason.DESTROYED)
    if end is None:
        assert net.dom0.tc(f"filter show dev {VIF} ingress") == ""


def test_close_while_buffering_leaves_output_blocked(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, datagrams: Datagrams, tmp_path: Path
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    datagrams.send("hello")  # resolves the client's address, so that no ARP request is needed later
    until(lambda: datagrams.received(), "a datagram")
    domain.output.plug()
    with net.dom0.entered():
        domain.close()
    found = state.load(state.path_of(tmp_path, DOMID))
    assert found is not None
    assert (found.uuid, found.may_unplug) == (UUID, False)
    datagrams.send("dropped")
    domain = attach().domain
    assert domain.output.stats().buffering, "the next engine continues buffering"
    domain.output.unplug()
    datagrams.send("to all")
    until(lambda: datagrams.received()[1:], "a datagram")
    assert datagrams.received() == ["hello", "to all"]


def test_unbufferable_vif_with_unsafe_output_is_skipped(
    dom0: Dom0, attach: Callable[..., Attached], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    accepted = UnsafeOptions(disk=False, output=True, untested=False)
    plug(dom0, 0, vifname=VIF)
    attach(allow=accepted).domain.close()
    assert "--unsafe-output is not needed" in caplog.text
    caplog.clear()
    plug(dom0, 1, backend=3)
    with pytest.raises(UnsupportedGuestError, match=r"vif1 .*driver domain"):
        attach()
    domain = attach(allow=accepted).domain
    assert ["vif1" in risk.message for risk in domain.unsafe] == [True]
    assert "not needed" not in caplog.text


def test_attach_without_output_limit_installs_no_filter(
    dom0: Dom0, attach: Callable[..., Attached], net: Network
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach(output_limit=None).domain
    domain.output.plug()
    assert domain.output.table is None
    assert net.dom0.tc(f"filter show dev {VIF} ingress") == ""
