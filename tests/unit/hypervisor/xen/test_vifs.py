"""The output of a Xen guest is held at its vifs, from their first packet to the guest's end. Xen is a fake, and the
guest's network is one of network namespaces.
"""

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

from checkpointd.hypervisor.base import EndReason, UnsafeOptions
from checkpointd.hypervisor.xen.devices import Device
from checkpointd.hypervisor.xen.vifs import vifs_among
from checkpointd.net import state, tc
from checkpointd.util.errors import UnsupportedGuestError
from tests.support.fakes.dom0 import UUID, Attached, Dom0
from tests.support.fakes.libxen import DOMID
from tests.support.processes import TIMEOUT, until
from tests.support.rigs.backends import Table
from tests.support.rigs.network import CLIENT, Network, attach_program, network

T = TypeVar("T")
LIMIT = 1 << 20  # bytes of held output
VIF = "vif1.0"  # the guest's, in the host of network_rig
FRAME = bytes.fromhex("ffffffffffff 00163e000009 88b5") + bytes(46)  # to all, of a protocol for experiments


def test_a_vif_is_found_by_either_name_and_so_is_the_emulated_card_beside_it() -> None:
    """The toolstack's script renames both after the kernel has made them."""
    web = Device("vif", "1", "vif1", interface="web0")
    present = ["lo", "vif4.1", "vif41.0", "vif4.0-emu", "web0", "web0-emu", "web1", "web1-emu", "vif5.1", "vif5.1-emu"]
    assert vifs_among(4, [web], present) == ["vif4.1", "vif4.0-emu", "web0", "web0-emu"]


@pytest.fixture
def net() -> Iterator[Network]:
    """A guest, its host and a client."""
    with network() as made:
        made.guest.silence()  # the tests count its frames
        yield made


@pytest.fixture
def attach(dom0: Dom0, net: Network, tmp_path: Path) -> Iterator[Callable[..., Attached]]:
    """Attach an engine that holds the guest's output."""
    with ExitStack() as made:

        def make(**options: Any) -> Attached:
            with net.dom0.entered():  # so that the threads of the domain are there, too
                return made.enter_context(closing(Attached(dom0, tmp_path, **{"output_limit": LIMIT, **options})))

        yield make


def plug(dom0: Dom0, ident: int, *, backend: int = 0, **more: str) -> None:
    """Note a vif of the guest in xenstore, as libxl does before the kernel makes the interface."""
    behind = f"/local/domain/{backend}/backend/vif/{DOMID}/{ident}"
    for key, value in {"mac": "00:16:3e:00:00:01", "bridge": "br0", **more}.items():
        dom0.put(f"{behind}/{key}", value)
    dom0.put(f"/libxl/{DOMID}/device/vif/{ident}/backend", behind)


def links_in(net: Network, look: Callable[[], T]) -> T:
    """Look at interfaces of the guest's host."""
    with net.dom0.entered():
        return look()


class Talk:
    """Datagrams from the guest to its client."""

    def __init__(self, net: Network) -> None:
        self._client = net.client.socket_of(socket.AF_INET, socket.SOCK_DGRAM)
        self._client.bind((CLIENT, 7))
        self._client.setblocking(False)
        self._guest = net.guest.socket_of(socket.AF_INET, socket.SOCK_DGRAM)
        self._heard: list[str] = []

    def say(self, word: str) -> None:
        self._guest.sendto(word.encode(), (CLIENT, 7))

    def heard(self) -> list[str]:
        """Return all that has come so far."""
        with suppress(BlockingIOError):
            while True:
                self._heard.append(self._client.recv(99).decode())
        return self._heard

    def close(self) -> None:
        self._client.close()
        self._guest.close()


@pytest.fixture
def talk(net: Network) -> Iterator[Talk]:
    made = Talk(net)
    yield made
    made.close()


def test_what_the_guest_says_leaves_with_its_epoch(dom0: Dom0, attach: Callable[..., Attached], talk: Talk) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    talk.say("while the first copy is made")
    until(lambda: talk.heard(), "a word that passes at once")
    domain.output.plug()
    talk.say("in epoch 1")
    until(lambda: domain.output.stats().buffered_packets == 1, "a word that is held")
    closed = Table(domain).close_output()
    talk.say("in epoch 2")
    until(lambda: domain.output.stats().buffered_packets == 2, "another one")
    domain.output.release(closed)
    until(lambda: talk.heard()[1:], "the first of them")
    assert talk.heard()[1:] == ["in epoch 1"]
    domain.output.unplug()
    until(lambda: talk.heard()[2:], "the second")


def leads_to_a_tap(index: int) -> bool:
    """Return whether frames of an interface are held. Before that they are dropped, from the first on."""
    return any(each.ours and each.name[-1].isdecimal() for each in tc.filters(index))


def test_a_vif_that_is_attached_is_held_from_its_first_packet(
    dom0: Dom0, attach: Callable[..., Attached], net: Network
) -> None:
    """Protection then ends, because the other side would build the guest without that vif. Until the replica is
    dropped, nothing may leave.
    """
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    domain.output.plug()
    plug(dom0, 1)
    net.plug(net.guest, f"vif{DOMID}.1", "eth1", "00:16:3e:00:00:09")
    index = links_in(net, lambda: socket.if_nametoindex(f"vif{DOMID}.1"))
    until(lambda: links_in(net, lambda: leads_to_a_tap(index)), "a filter on the new vif")
    until(lambda: domain.problem, "a word to the engine")
    assert "vif1 (bridge br0) is new" in str(domain.problem)
    with net.guest.wire("eth1") as new, net.client.wire() as client:
        client.settimeout(TIMEOUT)
        held = domain.output.stats().buffered_packets
        new.send(FRAME)
        until(lambda: domain.output.stats().buffered_packets > held, "a frame of the new vif that is held")
        domain.output.unplug()
        while client.recv(2000) != FRAME:
            pass


def test_what_an_hvm_guest_sends_by_its_emulated_card_is_held(
    dom0: Dom0, attach: Callable[..., Attached], net: Network
) -> None:
    """The card has an interface beside the vif. It goes once the guest's drivers have unplugged the card, and comes
    back at a reboot.
    """
    card, mac = f"{VIF}-emu", "00:16:3e:00:00:09"
    plug(dom0, 0, vifname=VIF)
    net.plug(net.guest, card, "eth1", mac)
    domain = attach().domain
    domain.output.plug()
    with net.guest.wire("eth1") as sender, net.client.wire() as client:
        client.settimeout(TIMEOUT)
        held = domain.output.stats().buffered_packets
        sender.send(FRAME)
        until(lambda: domain.output.stats().buffered_packets > held, "a frame of the emulated card that is held")
        domain.output.unplug()
        while client.recv(2000) != FRAME:
            pass
    net.dom0.ip(f"link delete {card}")
    net.plug(net.guest, card, "eth1", mac)
    index = links_in(net, lambda: socket.if_nametoindex(card))
    until(lambda: links_in(net, lambda: leads_to_a_tap(index)), "a filter on the card that came back")
    assert domain.problem is None


def test_a_filter_that_others_remove_is_put_back(dom0: Dom0, attach: Callable[..., Attached], net: Network) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    net.dom0.tc(f"qdisc delete dev {VIF} clsact")
    index = links_in(net, lambda: socket.if_nametoindex(VIF))
    until(lambda: links_in(net, lambda: leads_to_a_tap(index)), "the filter")
    assert domain.problem is None


def put_in_front(net: Network, kind: str, interface: str = VIF) -> None:
    """Attach a "filter", or a program at the hook `kind`, that accepts each frame before our filter receives it."""
    if kind == "filter":
        command = f"tc filter add dev {interface} ingress protocol all pref 1 handle 2 bpf da bytecode"
        net.dom0.run(*command.split(), "1,6 0 0 0,")
    else:
        links_in(net, lambda: attach_program(interface, kind))


@pytest.mark.parametrize("kind", ["filter", "tcx", "xdp"])
def test_bypass_added_under_protection_ends_protection(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, kind: str
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    domain.output.plug()
    put_in_front(net, kind)
    until(lambda: domain.problem, "the error")
    assert "output can leave before it is acknowledged" in str(domain.problem)
    assert kind in str(domain.problem).lower()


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
def test_program_in_front_on_the_tap_is_repaired(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, kind: str
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    put_in_front(net, kind, "ck0")
    until(lambda: domain.output.stats().repairs == 1, "the repair")
    assert domain.problem is None


def test_a_new_vif_that_cannot_be_held_ends_protection_and_is_shut(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    monkeypatch.setattr(tc, "create_tap", Mock(side_effect=OSError(errno.ENFILE, os.strerror(errno.ENFILE))))
    new = f"vif{DOMID}.1"
    net.plug(net.guest, new, "eth1", "00:16:3e:00:00:09")
    until(lambda: domain.problem, "a word to the engine")
    assert os.strerror(errno.ENFILE) in str(domain.problem)
    assert links_in(net, lambda: tc.is_redirected(socket.if_nametoindex(new)))


@pytest.mark.parametrize("end", [None, EndReason.POWEROFF, EndReason.DESTROYED])
def test_an_engine_that_ends_in_order_leaves_nothing_on_the_vif(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, tmp_path: Path, end: EndReason | None
) -> None:
    """If the guest has ended, its vif goes soon or has gone, and nobody has to open what it was about to say."""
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


def test_output_that_may_not_open_stays_shut_behind_the_engine(
    dom0: Dom0, attach: Callable[..., Attached], net: Network, talk: Talk, tmp_path: Path
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach().domain
    talk.say("hello")  # after which the guest knows the client's address, and need not ask for it
    until(lambda: talk.heard(), "a word")
    domain.output.plug()
    with net.dom0.entered():
        domain.close()
    found = state.load(state.path_of(tmp_path, DOMID))
    assert found is not None
    assert (found.uuid, found.may_unplug) == (UUID, False)
    talk.say("to nobody")
    domain = attach().domain
    assert domain.output.stats().buffering, "the next engine goes on with it"
    domain.output.unplug()
    talk.say("to all")
    until(lambda: talk.heard()[1:], "a word")
    assert talk.heard() == ["hello", "to all"]


def test_a_vif_that_cannot_be_held_is_left_alone_if_the_user_wants_that(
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
    assert ["vif1" in risk for risk in domain.unsafe] == [True]
    assert "not needed" not in caplog.text


def test_an_engine_that_only_saves_the_guest_leaves_its_output_alone(
    dom0: Dom0, attach: Callable[..., Attached], net: Network
) -> None:
    plug(dom0, 0, vifname=VIF)
    domain = attach(output_limit=None).domain
    domain.output.plug()
    assert domain.output.table is None
    assert net.dom0.tc(f"filter show dev {VIF} ingress") == ""
