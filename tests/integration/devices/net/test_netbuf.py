"""NetBuffer on real interfaces: frames are buffered, and transmitted intact and in order when released."""

from __future__ import annotations

import os
import select
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.net import tc
from checkpointd.devices.net.base import OutputStats
from checkpointd.native.library import ffi
from checkpointd.native.netbuf import NetBuffer
from tests.support.harness.processes import TIMEOUT, until
from tests.support.rigs.network import CLIENT, CLIENT_MAC, GUEST_MAC, SO_RCVBUFFORCE, Network, network

KIND = b"\x88\xb5"  # an ethertype for experiments (IEEE 802), which no other program uses
LIMIT = 1 << 20  # bytes


class Guest:
    """A guest whose interfaces are redirected to a NetBuffer, and a client."""

    def __init__(self, net: Network, netbuf: NetBuffer) -> None:
        self.net, self.netbuf = net, netbuf
        with net.guest.entered():  # so that the guest's kernel sends nothing, and frames can be counted
            Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1", encoding="ascii")
        self.redirect("vif1.0")
        self.card, self.client = net.guest.wire(), net.client.wire()
        self.client.settimeout(TIMEOUT)
        self.client.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)  # enough for any released burst

    def redirect(self, name: str) -> tc.Tap:
        index = tc.index_of(name)
        assert index is not None
        tap = tc.create_tap(index)
        self.netbuf.add(name, tap.fd, 0)
        tc.set_redirect(index, tap.index)
        return tap

    def send(self, text: str, card: socket.socket | None = None) -> None:
        addresses = bytes.fromhex((CLIENT_MAC + GUEST_MAC).replace(":", ""))
        (card or self.card).send(addresses + KIND + text.encode().ljust(46, b"\0"))

    def received(self, count: int) -> list[str]:
        texts: list[str] = []
        while len(texts) < count:
            frame = self.client.recv(2048)
            if frame[12:14] == KIND:
                texts.append(frame[14:].rstrip(b"\0").decode())
        return texts

    def pause(self) -> int:
        closed = ffi.new("uint64_t *")
        output = ffi.cast("struct ck_output *", self.netbuf.table)
        assert output.close(output.self, closed) == 0
        return int(closed[0])

    @property
    def stats(self) -> OutputStats:
        return OutputStats.of(self.netbuf.state)

    def wait_buffered(self, frames: int) -> None:
        assert self.netbuf.flush(TIMEOUT)  # a frame that the client has received may still count as buffered
        until(lambda: self.stats.buffered_packets == frames, f"{frames} frames held")

    def wait_counted(self, frames: int) -> None:
        until(lambda: self.stats.buffered_packets + self.stats.dropped_packets == frames, f"{frames} frames counted")


@pytest.fixture
def guest() -> Iterator[Guest]:
    netbuf = NetBuffer(LIMIT)
    with network() as net, net.dom0.entered():
        made = Guest(net, netbuf)
        yield made
        netbuf.close()
        made.card.close()
        made.client.close()


def test_ten_buffered_epochs_are_released_in_batches(guest: Guest) -> None:
    guest.send("open")
    assert guest.received(1) == ["open"]
    guest.netbuf.plug()
    for epoch in range(1, 11):
        for i in range(3):
            guest.send(f"{epoch} {i}")
        guest.wait_buffered(3 * epoch)
        assert guest.pause() == epoch
    for first, last in ((1, 1), (2, 5), (6, 6), (7, 10)):
        guest.netbuf.release(last)
        assert guest.received(3 * (last - first + 1)) == [f"{n} {i}" for n in range(first, last + 1) for i in range(3)]
        assert guest.netbuf.flush(TIMEOUT)
        assert guest.stats.buffered_packets == 3 * (10 - last)
    assert guest.stats.released_packets == 31


def test_first_frame_of_each_epoch_signals_fileno(guest: Guest) -> None:
    guest.netbuf.plug()
    for _ in range(2):
        guest.send("waits")
        assert select.select([guest.netbuf], [], [], TIMEOUT)[0]
        os.read(guest.netbuf.fileno(), 8)
        guest.pause()


def test_gso_frames_are_not_segmented(guest: Guest) -> None:
    """The guest offloads TCP segmentation and checksums to its network card."""
    data = os.urandom(8 << 20)
    listener = guest.net.client.socket_of(socket.AF_INET, socket.SOCK_STREAM)
    sender = guest.net.guest.socket_of(socket.AF_INET, socket.SOCK_STREAM)
    with listener, sender:
        listener.bind((CLIENT, 0))
        listener.listen()
        sender.connect(listener.getsockname())
        receiver, _ = listener.accept()
        sending = threading.Thread(target=sender.sendall, args=(data,))
        sending.start()
        with receiver:
            assert receiver.recv(len(data), socket.MSG_WAITALL) == data
        sending.join()
    assert guest.stats.released_packets < len(data) / 10_000  # so most frames were far larger than the MTU


def test_overflow_is_dropped_and_counted_by_interface(guest: Guest) -> None:
    guest.netbuf.plug()
    sent = LIMIT // 50
    for i in range(sent):
        guest.send(str(i))
        if i % 1000 == 0:  # otherwise the tap's queue in the kernel may overflow first
            guest.wait_counted(i + 1)
    guest.wait_counted(sent)
    held = guest.stats.buffered_packets
    assert guest.stats.buffered_bytes <= LIMIT
    assert guest.netbuf.dropped() == {"vif1.0": sent - held}
    assert held < sent
    guest.netbuf.unplug()
    assert guest.received(held) == [str(i) for i in range(held)]
    guest.send("afterwards")
    assert guest.received(1) == ["afterwards"]


def test_removing_interface_does_not_affect_others(guest: Guest) -> None:
    guest.net.plug(guest.net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03")
    with guest.net.guest.wire("eth1") as second:
        for how in ("removed", "deleted"):
            tap = guest.redirect("vif1.1")
            guest.netbuf.plug()
            guest.send("first")
            guest.wait_buffered(1)
            guest.send("second", second)
            guest.wait_buffered(2)
            guest.send("third")
            guest.wait_buffered(3)
            if how == "removed":
                guest.netbuf.remove("vif1.1")
            else:
                guest.net.dom0.ip(f"link delete {tc.name_of(tap.index)}")
            guest.netbuf.unplug()
            assert guest.received(2) == ["first", "third"]
            assert guest.netbuf.flush(TIMEOUT)
            if how == "deleted":
                assert guest.netbuf.dropped() == {"vif1.0": 0, "vif1.1": 1}
                guest.netbuf.remove("vif1.1")
    assert guest.stats.dropped_packets == 2
    assert guest.netbuf.dropped() == {"vif1.0": 0}


def test_tap_carries_frames_again_after_being_down(guest: Guest) -> None:
    (tap,) = (name for _, name in socket.if_nameindex() if name.startswith("ck"))
    guest.netbuf.plug()
    guest.send("lost")
    guest.wait_buffered(1)
    guest.net.dom0.ip(f"link set {tap} down")
    guest.netbuf.unplug()
    assert guest.netbuf.flush(TIMEOUT)
    assert guest.netbuf.dropped() == {"vif1.0": 1}
    guest.net.dom0.ip(f"link set {tap} up")
    guest.send("carried")
    assert guest.received(1) == ["carried"]
