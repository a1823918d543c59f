"""NetworkOutput on real interfaces: frames are transmitted in order, and only after their epoch is released."""

from __future__ import annotations

import random
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.net import state, tc
from checkpointd.devices.net.buffer import NetworkOutput
from checkpointd.native.library import lib
from checkpointd.util.errors import HypervisorError
from tests.support.harness.processes import until
from tests.support.rigs.network import CLIENT, CLIENT6, CLIENT_MAC, GUEST_MAC, SO_RCVBUFFORCE, Network, frame, next_text

LIMIT = 1 << 20  # bytes


@pytest.fixture
def guest(net: Network) -> Iterator[socket.socket]:
    """The guest's packet socket. The guest sends nothing else."""
    net.guest.disable_ipv6()
    with net.guest.wire() as packets:
        yield packets


@pytest.fixture
def client(net: Network) -> Iterator[socket.socket]:
    with net.client.wire() as packets:
        packets.settimeout(60)
        yield packets


@pytest.fixture
def protect(net: Network, tmp_path: Path) -> Iterator[Callable[..., NetworkOutput]]:
    """Return a factory for output buffers, which are closed after the test."""
    made = []

    def make(*names: str) -> NetworkOutput:
        output = NetworkOutput(
            {name: number for number, name in enumerate(names or ["vif1.0"])},
            path(tmp_path),
            LIMIT,
            uuid="8a5e",
            domid=1,
            name="web",
        )
        made.append(output)
        return output

    yield make
    for output in made:
        output.close()


def path(directory: Path) -> Path:
    return state.path_of(directory, 1)


def has(output: NetworkOutput, held: int) -> bool:
    return output.stats().buffered_packets == held


def end_epoch(output: NetworkOutput, held: int) -> int:
    """Wait until `held` frames are buffered, then close the epoch as a pause does. Returns the epoch's number."""
    assert output._require_open().flush(60)  # a frame that the client has received may still count as buffered
    until(lambda: has(output, held), f"{held} frames")
    return int(lib.ck_packet_ring_close_epoch(output._require_open().state))


def as_before(net: Network, name: str = "vif1.0") -> bool:
    """Return whether dom0 has no qdisc or tap of checkpointd."""
    index = tc.index_of(name)
    assert index is not None
    return not tc.has_qdisc(index) and "ck" not in net.dom0.ip("-brief link show type tun")


def test_frames_pass_until_plugged_and_after_close(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    output = protect()
    guest.send(frame(b"before"))
    assert next_text(client) == b"before"
    output.plug()
    guest.send(frame(b"held"))
    closed = end_epoch(output, held=1)
    assert output.stats().buffering
    output.release(closed)
    assert next_text(client) == b"held"
    output.unplug()
    output.close()
    output.close()
    assert as_before(net)
    guest.send(frame(b"after"))
    assert next_text(client) == b"after"


def test_ten_buffered_epochs_are_released_in_batches(
    protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    output = protect()
    output.plug()
    closed = []
    for epoch in range(10):
        for number in range(3):
            guest.send(frame(b"%d.%d" % (epoch, number)))
        closed.append(end_epoch(output, held=3 * (epoch + 1)))
    expected = [b"%d.%d" % (epoch, number) for epoch in range(10) for number in range(3)]
    seen: list[bytes] = []
    for acked in (0, 3, 4, 9):
        output.release(closed[acked])
        seen += [next_text(client) for _ in range(3 * (acked + 1) - len(seen))]
        until(partial(has, output, 3 * (9 - acked)), "all that was released has left")
    assert seen == expected


def next_of_guest(client: socket.socket) -> bytes:
    """Return the next frame that the client receives from the guest."""
    while True:
        received = client.recv(70_000)
        if received[6:12] == bytes.fromhex(GUEST_MAC.replace(":", "")):
            return received


def passed(net: Network, client: socket.socket) -> list[bytes]:
    """Return the guest's frames that the client has received so far. A marker frame from dom0 ends the list."""
    with net.dom0.wire("uplink") as packets:
        packets.send(frame(b"the last"))
    return list(iter(lambda: next_of_guest(client), frame(b"the last")))


def test_every_protocol_is_buffered_and_released_in_order(
    net: Network, protect: Callable[..., NetworkOutput], client: socket.socket
) -> None:
    for address in (CLIENT, CLIENT6):
        net.guest.ip(f"neighbour add {address} lladdr {CLIENT_MAC} dev eth0")
    net.guest.ip("route add default dev eth0")  # for the group
    output = protect()
    output.plug()
    assert output._require_open().flush(60)  # frames that the guest's kernel has sent earlier
    passed(net, client)
    expected: list[bytes] = []

    def send(by: socket.socket, to: str, text: bytes) -> None:
        """Send a packet and wait until it is buffered, so that the order is deterministic."""
        before = output.stats().buffered_packets
        by.sendto(text, (to, 7)) if to else by.send(text)
        until(lambda: output.stats().buffered_packets > before, f"{text!r} is held")

    with (
        net.guest.socket_of(socket.AF_INET, socket.SOCK_DGRAM) as four,
        net.guest.socket_of(socket.AF_INET6, socket.SOCK_DGRAM) as six,
        net.guest.wire() as raw,
    ):
        for packets, to in ((four, CLIENT), (six, CLIENT6), (four, "224.0.0.251"), (six, "ff05::fb")):
            send(packets, to, to.encode())
            expected.append(to.encode())
        # The guest resolves these addresses, by ARP and by neighbour discovery.
        for packets, to in ((four, "10.0.0.9"), (six, "fd00::9")):
            send(packets, to, b"")
            expected.append(socket.inet_pton(packets.family, to))
        for text, vlan in ((b"custom ethertype", None), (b"in a VLAN", 7)):
            send(raw, "", frame(text, vlan))
            expected.append(text)
    assert passed(net, client) == []
    output.release(lib.ck_packet_ring_close_epoch(output._require_open().state))
    seen: list[bytes] = []
    while expected[-1] not in seen:
        received = next_of_guest(client)
        seen += [text for text in expected if text in received]
    assert seen == expected


@pytest.mark.parametrize("interface", ["eth0", "eth0.7"])
def test_tcp_stream_arrives_intact_in_gso_frames(
    net: Network, protect: Callable[..., NetworkOutput], client: socket.socket, interface: str
) -> None:
    if interface != "eth0":
        for host, number in ((net.guest, 1), (net.client, 2)):
            try:
                host.ip(f"link add link eth0 name {interface} type vlan id 7")
            except subprocess.CalledProcessError:
                pytest.skip("this kernel has no interfaces for VLANs")
            host.ip(f"link set {interface} up")
            host.ip(f"address add 10.0.7.{number}/24 dev {interface}")
    address = CLIENT if interface == "eth0" else "10.0.7.2"
    data = random.Random(7).randbytes(4 << 20)
    with net.guest.entered():  # by default, the size of GSO frames depends on the round-trip time
        Path("/proc/sys/net/ipv4/tcp_min_tso_segs").write_text("16", encoding="ascii")
    client.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 4 * len(data))  # it is read only at the end
    output = protect()
    output.plug()
    done = threading.Event()

    def take_epochs() -> None:
        while not done.wait(0.002):
            output.release(lib.ck_packet_ring_close_epoch(output._require_open().state))

    def send() -> None:
        with net.guest.socket_of(socket.AF_INET, socket.SOCK_STREAM) as sender:
            sender.connect((address, 7))
            sender.sendall(data)

    with net.client.socket_of(socket.AF_INET, socket.SOCK_STREAM) as listener, ThreadPoolExecutor() as threads:
        listener.bind((address, 7))
        listener.listen()
        listener.settimeout(60)
        engine, sender = threads.submit(take_epochs), threads.submit(send)
        try:
            with listener.accept()[0] as receiver, receiver.makefile("rb") as stream:
                received = stream.read()
        finally:
            done.set()
        sender.result()
        engine.result()
    assert received == data
    client.settimeout(0)
    assert largest(client) > 10_000  # bytes; a frame on the wire has at most 1514


def largest(packets: socket.socket) -> int:
    """The size of the largest frame that a packet socket has received."""
    sizes = [0]
    with suppress(BlockingIOError):
        while True:
            sizes.append(packets.recv_into(bytearray(1), 0, socket.MSG_TRUNC))
    return max(sizes)


def test_no_frame_is_released_early_under_load(
    protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    """Frames are numbered, so those of later epochs can be identified."""
    last = 5_000
    output = protect()
    output.plug()
    sent = released = 0  # the highest number that the guest may have sent, and that may leave
    done = threading.Event()

    def send() -> None:
        nonlocal sent
        for number in range(last):
            sent = number
            guest.send(frame(b"%d" % number))
        sent = last
        while not done.wait(0.001):  # frames may be lost, as on any network
            guest.send(frame(b"%d" % last))

    def take_epochs() -> None:
        nonlocal released
        on_their_way: list[tuple[int, int]] = []
        while not done.wait(0.001):
            closed = lib.ck_packet_ring_close_epoch(output._require_open().state)
            on_their_way.append((closed, sent))
            if len(on_their_way) > 3:
                closed, released = on_their_way.pop(0)
                output.release(closed)

    seen: list[int] = []
    early: list[int] = []
    with ThreadPoolExecutor() as threads:
        engine, sender = threads.submit(take_epochs), threads.submit(send)
        try:
            while last not in seen[-1:]:
                seen.append(int(next_text(client)))
                if seen[-1] > released:
                    early.append(seen[-1])
        finally:
            done.set()
        sender.result()
        engine.result()
    assert early == []
    assert seen == sorted(seen)


def test_jumbo_frames_pass(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    for host, name in ((net.guest, "eth0"), (net.dom0, "vif1.0"), (net.dom0, "uplink"), (net.client, "eth0")):
        host.ip(f"link set {name} mtu 9000")
    protect()
    guest.send(frame(b"x" * 9000))
    assert next_text(client) == b"x" * 9000


def test_buffering_survives_interface_reconfiguration(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    output = protect()
    output.plug()
    guest.send(frame(b"first"))
    end_epoch(output, held=1)
    for change in ("link set vif1.0 nomaster", "link set vif1.0 master br0", "link set vif1.0 down"):
        net.dom0.ip(change)
    net.dom0.ip("link set vif1.0 name web0")
    net.dom0.ip("link set web0 up")
    until(lambda: "UP" in net.guest.ip("-brief link show eth0").split(), "the guest's carrier")
    guest.send(frame(b"second"))
    closed = end_epoch(output, held=2)
    assert passed(net, client) == []
    output.release(closed)
    assert [next_text(client), next_text(client)] == [b"first", b"second"]
    assert output.dropped() == {"web0": 0}
    output.unplug()
    output.close()
    assert as_before(net, "web0")


def test_order_is_preserved_across_interfaces(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03")
    output = protect("vif1.0", "vif1.1")
    output.plug()
    net.guest.disable_ipv6()
    initial = output.stats().buffered_packets  # sent by the new interface before IPv6 was disabled
    with net.guest.wire("eth1") as other:
        for number in range(6):
            (guest, other)[number % 2].send(frame(b"%d" % number))
            closed = end_epoch(output, held=initial + number + 1)
    output.release(closed)
    assert [next_text(client) for _ in range(6)] == [b"%d" % number for number in range(6)]


def test_new_interface_is_blocked_until_its_tap_exists(
    net: Network, protect: Callable[..., NetworkOutput], client: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = protect()
    output.plug()
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03")
    net.guest.disable_ipv6()
    passed(net, client)
    with net.guest.wire("eth1") as packets:
        made = tc.create_tap

        def create_tap(index: int) -> tc.Tap:
            packets.send(frame(b"too early"))
            return made(index)

        monkeypatch.setattr(tc, "create_tap", create_tap)
        output.sync_interfaces({"vif1.0": 0, "vif1.1": 1})
        held = output.stats().buffered_packets
        packets.send(frame(b"held"))
        closed = end_epoch(output, held=held + 1)
        output.sync_interfaces({"vif1.0": 0})  # no longer listed, but it still exists
        output.release(closed)
        assert next_text(client) == b"held"
    net.dom0.ip("link del vif1.1")
    output.sync_interfaces({"vif1.0": 0})
    assert output.dropped() == {"vif1.0": 0}
    assert output.stats().buffering


@pytest.mark.parametrize(
    "removed",
    [
        "tc qdisc delete dev vif1.0 clsact",
        "tc filter delete dev vif1.0 ingress pref 1",
        "ip link delete ck0",
        "ip link set ck0 down",
        "tc qdisc delete dev ck0 clsact",
        "tc filter delete dev ck0 ingress pref 1",
        "tc filter delete dev ck0 egress pref 1",
    ],
)
def test_removed_filter_or_tap_is_repaired(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket, removed: str
) -> None:
    output = protect()
    output.plug()
    net.dom0.run(*removed.split())
    assert output.dropped() == {"vif1.0": 0}
    output.sync_interfaces({"vif1.0": 0})
    output.sync_interfaces({"vif1.0": 0})
    assert output.stats().repairs == 1
    guest.send(frame(b"held"))
    output.release(end_epoch(output, held=1))
    assert next_text(client) == b"held"
    output.unplug()
    output.close()
    assert as_before(net)


def test_new_interface_is_blocked_if_state_file_is_unwritable(
    net: Network, protect: Callable[..., NetworkOutput], monkeypatch: pytest.MonkeyPatch
) -> None:
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03")
    net.plug(net.guest, "vif1.2", "eth2", "00:16:3e:00:00:04")
    output = protect("vif1.0", "vif1.1")
    output.plug()
    net.dom0.ip("link delete vif1.1")
    with monkeypatch.context() as full:
        full.setattr(state, "store", Mock(side_effect=HypervisorError("no space left")))
        with pytest.raises(HypervisorError, match="no space left"):
            output.sync_interfaces({"vif1.0": 0, "vif1.2": 2})
    index = tc.index_of("vif1.2")
    assert index is not None
    assert tc.is_redirected(index)


def test_restarted_primary_buffers_renamed_interface(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    first = protect()
    first.plug()
    first.close()
    for change in ("vif1.0 down", "vif1.0 name web0", "web0 up"):
        net.dom0.ip(f"link set {change}")
    until(lambda: "UP" in net.guest.ip("-brief link show eth0").split(), "the guest's carrier")
    output = protect("vif1.0")
    guest.send(frame(b"held"))
    output.release(end_epoch(output, held=1))
    assert next_text(client) == b"held"


def test_interface_that_appears_later_is_buffered(
    net: Network, protect: Callable[..., NetworkOutput], guest: socket.socket, client: socket.socket
) -> None:
    output = protect("vif7.0")
    output.plug()
    assert output.dropped() == {}
    output.sync_interfaces({"vif7.0": 0, "vif1.0": 0})
    guest.send(frame(b"held"))
    output.release(end_epoch(output, held=1))
    assert next_text(client) == b"held"


def test_routed_interface_is_buffered(net: Network, protect: Callable[..., NetworkOutput]) -> None:
    """Dom0 is the guest's router, and accepts only frames for its own MAC address."""
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03", bridged=False)
    net.dom0.ip("address add 10.1.0.254/24 dev vif1.1")
    net.guest.ip("address add 10.1.0.1/24 dev eth1")
    output = protect("vif1.1")
    output.plug()
    with (
        net.dom0.socket_of(socket.AF_INET, socket.SOCK_DGRAM) as dom0,
        net.guest.socket_of(socket.AF_INET, socket.SOCK_DGRAM) as guest,
    ):
        dom0.bind(("10.1.0.254", 7))
        guest.sendto(b"routed", ("10.1.0.254", 7))
        until(lambda: output.stats().buffered_packets, "the guest's ARP request")
        assert "10.1.0.1 " not in net.dom0.ip("neighbour")  # dom0 has not received it
        output.unplug()
        dom0.settimeout(60)
        assert dom0.recv(9) == b"routed"


def test_overflow_is_dropped_and_counted_by_interface(
    protect: Callable[..., NetworkOutput], guest: socket.socket
) -> None:
    output = protect()
    output.plug()
    while not output.dropped()["vif1.0"]:
        guest.send(frame(bytes(1000)))
    assert output.stats().buffered_bytes <= LIMIT
