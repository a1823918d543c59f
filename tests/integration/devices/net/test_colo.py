"""COLO on real interfaces: the primary VM's frames are forwarded whole, and the secondary VM's vif is isolated."""

from __future__ import annotations

import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from checkpointd._native import ffi
from checkpointd.devices.net import isolated_port, packet_socket, state, tc
from checkpointd.devices.net.buffer import NetworkOutput
from checkpointd.devices.net.isolated_port import IsolatedPort
from checkpointd.devices.net.packet_feed import MAX_RECORD, FeedRecord, RecordKind, decode_records
from checkpointd.devices.net.topology import LinkEvents
from checkpointd.util.errors import HypervisorError
from tests.support.harness.processes import until
from tests.support.rigs.network import CLIENT_MAC, GUEST_MAC, KIND, Host, Network, frame, next_text

PATIENCE = 60  # s
PLAIN = bytes(tc.HEADER)  # the header of a frame without offloads
SOL_PACKET, PACKET_VNET_HDR = 263, 15
SO_TIMESTAMPNS = 35
SEGMENT, PAYLOAD = 1000, bytes(range(250)) * 240  # a GSO frame of 60 segments


def to_guest(text: bytes, vlan: int | None = None) -> bytes:
    sent = frame(text, vlan)
    return sent[6:12] + sent[:6] + sent[12:]


def gso_to_guest(vlan: int | None) -> tuple[bytes, bytes]:
    """Return a packet socket's header, and a TCP frame that needs segmentation and a checksum."""
    tag = b"" if vlan is None else struct.pack("!HH", 0x8100, vlan)
    ethernet = bytes.fromhex((GUEST_MAC + CLIENT_MAC).replace(":", "")) + tag + b"\x08\x00"
    ip = struct.pack("!BBHIBBH4B4B", 0x45, 0, 40 + len(PAYLOAD), 0, 64, 6, 0, 10, 9, 0, 2, 10, 9, 0, 1)
    total = sum(struct.unpack("!10H", ip))
    ip = ip[:10] + struct.pack("!H", ~(total + (total >> 16)) & 0xFFFF) + ip[12:]
    tcp = struct.pack("!HHIIBBHHH", 1, 2, 3, 4, 5 << 4, 0x10, 5, 0, 0)
    header = struct.pack("=BBHHHH", 1, 1, len(ethernet) + 40, SEGMENT, len(ethernet) + 20, 16)
    return header, ethernet + ip + tcp + PAYLOAD


def wire_of(host: Host, name: str = "eth0") -> socket.socket:
    packets = host.wire(name)
    packets.settimeout(PATIENCE)
    return packets


@pytest.fixture
def guest(net: Network) -> Iterator[socket.socket]:
    net.guest.disable_ipv6()
    with wire_of(net.guest) as packets:
        yield packets


@pytest.fixture
def client(net: Network) -> Iterator[socket.socket]:
    with wire_of(net.client) as packets:
        yield packets


# ---------------------------------------------------------------- the primary


@pytest.fixture
def output(net: Network, guest: socket.socket, tmp_path: Path) -> Iterator[NetworkOutput]:
    made = NetworkOutput({"vif1.0": 5}, state.path_of(tmp_path, 1), 1 << 20, uuid="8a5e", domid=1, name="web")
    with closing(made):
        made.plug()
        yield made


@pytest.fixture
def feed(output: NetworkOutput) -> Iterator[socket.socket]:
    with output.open_feed() as reading:
        reading.settimeout(PATIENCE)
        yield reading


def next_record(feed: socket.socket) -> FeedRecord:
    """Return the next record of a test's frame, skipping those that the hosts send by themselves."""
    while True:
        (record,) = decode_records(feed.recv(MAX_RECORD))
        if KIND in (record.data[24:26], record.data[28:30]) or record.data.endswith(PAYLOAD[-SEGMENT:]):
            return record


def test_feed_has_input_and_output_once_and_acked_prefix_is_released(
    output: NetworkOutput, feed: socket.socket, guest: socket.socket, client: socket.socket
) -> None:
    client.send(to_guest(b"request"))
    assert next_text(guest) == b"request"
    assert next_record(feed) == FeedRecord(RecordKind.INPUT, 5, 1, 0, PLAIN + to_guest(b"request"))
    for number, text in enumerate((b"first", b"second"), 1):
        guest.send(frame(text))
        assert next_record(feed) == FeedRecord(RecordKind.OUTPUT, 5, 1, number, PLAIN + frame(text))
    output.release_frames(1, 1)
    assert next_text(client) == b"first"
    until(lambda: output.stats().buffered_packets == 1, "the counter")
    client.send(to_guest(b"last"))
    assert next_record(feed).data == PLAIN + to_guest(b"last"), "the released frame is not forwarded again"
    output.close_feed()
    until(lambda: not feed.recv(MAX_RECORD), "the end of the feed")
    assert len(Path("/proc/thread-self/net/packet").read_text(encoding="ascii").splitlines()) == 1, "no capture is left"


def test_input_that_is_read_after_a_checkpoint_keeps_its_epoch(
    output: NetworkOutput, guest: socket.socket, client: socket.socket
) -> None:
    """In a later epoch, the secondary VM would execute a datagram that its checkpoint has executed already."""

    def is_stamped_on_arrival() -> bool:  # the kernel enables timestamps asynchronously
        client.send(to_guest(b"stamp"))
        select.select([guest], [], [], PATIENCE)
        now = time.time_ns()
        seconds, nanoseconds = struct.unpack("ll", guest.recvmsg(MAX_RECORD, 64)[1][0][2])
        return bool(seconds * 10**9 + nanoseconds < now)

    guest.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
    until(is_stamped_on_arrival, "timestamps")
    capture, table = packet_socket.open_capture("vif1.0"), ffi.cast("struct ck_output *", output.table or 0)
    for text in (b"1", b"2"):
        client.send(to_guest(text))
        while next_text(guest) != text:
            pass
        assert table.close(table.self, ffi.new("uint64_t *")) == 0
    client.send(to_guest(b"3"))
    while next_text(guest) != b"3":
        pass
    with output.open_feed() as feed:
        feed.settimeout(PATIENCE)
        output._require_open().set_capture(str(socket.if_nametoindex("vif1.0")), capture)
        records = [next_record(feed) for _ in range(2)]
    assert records == [FeedRecord(RecordKind.INPUT, 5, n, 0, PLAIN + to_guest(b"%d" % n)) for n in (2, 3)]


@pytest.mark.parametrize("vlan", [None, 7])
def test_gso_input_is_forwarded_and_injected_whole(net: Network, feed: socket.socket, vlan: int | None) -> None:
    header, sent = gso_to_guest(vlan)
    with wire_of(net.client) as client:
        client.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
        client.send(header + sent)
    data = next_record(feed).data
    assert data[tc.HEADER :] == sent
    assert (data[:2], data[4:10]) == (header[:2], header[4:])  # the kernel chooses hdr_len
    with Host() as vm:
        net.plug(vm, "vif2.0", "eth0", GUEST_MAC, bridged=False)
        with closing(IsolatedPort("vif2.0")) as port, wire_of(vm) as packets:
            until(lambda: port.send(data), "the carrier")
            until(lambda: packets.recv(MAX_RECORD).endswith(PAYLOAD), "the whole frame")


def test_feed_follows_hotplugged_renamed_and_removed_interfaces(
    net: Network, output: NetworkOutput, feed: socket.socket
) -> None:
    net.plug(net.guest, "vif1.1", "eth1", "00:16:3e:00:00:03", bridged=False)
    net.dom0.ip("link set vif1.1 down")
    output.sync_interfaces({"vif1.0": 5, "vif1.1": 6})
    net.dom0.ip("link set vif1.1 name web-lan up")
    output.sync_interfaces({"vif1.0": 5, "web-lan": 6})
    with wire_of(net.dom0, "web-lan") as packets:
        packets.send(to_guest(b"renamed"))
    assert next_record(feed) == FeedRecord(RecordKind.INPUT, 6, 1, 0, PLAIN + to_guest(b"renamed"))
    net.dom0.ip("link del web-lan")
    output.sync_interfaces({"vif1.0": 5})
    with wire_of(net.dom0, "vif1.0") as packets:
        packets.send(to_guest(b"remaining"))
    assert next_record(feed).interface == 5


# ---------------------------------------------------------------- the secondary


@pytest.fixture
def port(net: Network, guest: socket.socket) -> Iterator[IsolatedPort]:
    with closing(IsolatedPort("vif1.0")) as made:
        yield made


def next_output(port: IsolatedPort) -> bytes | None:
    select.select([port], [], [], PATIENCE)
    return port.receive()


def assert_isolated_until_connected(guest: socket.socket, client: socket.socket) -> None:
    """Send in both directions, before and after connect(). Only the later frames may arrive."""
    guest.send(frame(b"leaked"))
    client.send(to_guest(b"leaked"))
    for _ in range(2):
        isolated_port.connect("vif1.0")
    guest.send(frame(b"output"))
    assert next_text(client) == b"output"
    client.send(to_guest(b"input"))
    assert next_text(guest) == b"input"


def test_port_exchanges_frames_with_vm_only(
    net: Network, port: IsolatedPort, guest: socket.socket, client: socket.socket
) -> None:
    client.send(to_guest(b"from the bridge"))
    assert port.send(PLAIN + to_guest(b"forwarded"))
    assert next_text(guest) == b"forwarded"
    guest.send(frame(b"response", vlan=7))
    assert next_output(port) == PLAIN + frame(b"response", vlan=7)
    guest.send(frame(b"obsolete"))
    select.select([port], [], [], PATIENCE)
    port.discard()
    assert (port.receive(), port.check()) == (None, None)
    port.close()  # as the death of the secondary does
    assert_isolated_until_connected(guest, client)
    assert (port.check(), port.receive(), port.send(PLAIN + to_guest(b"late"))) == (None, None, False)
    assert not tc.has_qdisc(socket.if_nametoindex("vif1.0"))


def test_send_without_carrier_or_with_full_queue_returns_false(
    net: Network, port: IsolatedPort, guest: socket.socket
) -> None:
    data = PLAIN + to_guest(b"input")
    assert port.send(data)
    net.guest.ip("link set eth0 down")
    port.discard()
    assert not port.send(data)
    net.guest.ip("link set eth0 up")
    until(lambda: port.send(data), "the carrier")
    assert all(map(port.send, (b"", PLAIN, data + bytes(9000)))), "a frame that can never be sent is dropped"
    net.dom0.tc("qdisc add dev vif1.0 root pfifo limit 0")
    assert not port.send(data)


@pytest.mark.parametrize(
    "command", ["qdisc del dev vif1.0 clsact", "filter del dev vif1.0 egress", "filter del dev vif1.0 ingress"]
)
def test_removed_filter_is_reported_and_restored(
    net: Network, port: IsolatedPort, guest: socket.socket, client: socket.socket, command: str
) -> None:
    with closing(LinkEvents()) as own, closing(LinkEvents()) as other:
        net.dom0.tc(command)
        assert (own.clear(port.indexes), other.clear([max(port.indexes) + 1])) == (True, False)
    assert "removed the filters" in (port.check() or "")
    assert port.check() is None
    port.close()
    assert_isolated_until_connected(guest, client)


def test_removed_tap_is_reported_and_vif_stays_isolated(
    net: Network, port: IsolatedPort, guest: socket.socket, client: socket.socket
) -> None:
    net.dom0.ip("link del ck0")
    assert "the tap" in (port.check() or "")
    assert port.receive() is None
    assert_isolated_until_connected(guest, client)


def test_connect_keeps_other_filters(net: Network, port: IsolatedPort, tmp_path: Path) -> None:
    index = socket.if_nametoindex("vif1.0")
    net.dom0.run("tc", "filter", "add", "dev", "vif1.0", "ingress", "pref", "9", "bpf", "bytecode", "1,6 0 0 0,")
    port.close()
    isolated_port.connect("vif1.0")
    assert ([each.pref for each in tc.filters(index)], net.dom0.tc("filter show dev vif1.0 egress")) == ([9], "")
    with closing(NetworkOutput({"vif1.0": 0}, state.path_of(tmp_path, 1), 1 << 20, uuid="8a5e", domid=1, name="web")):
        isolated_port.connect("vif1.0")  # a repeated promotion, after the guest was protected again
        assert tc.is_redirected(index)
    isolated_port.connect("vif9.9")


@pytest.mark.parametrize(("name", "cause"), [("vif9.9", "does not exist"), ("vif1.0", "`ingress` qdisc")])
def test_port_that_cannot_isolate_raises(net: Network, name: str, cause: str) -> None:
    net.dom0.tc("qdisc add dev vif1.0 ingress")
    with pytest.raises(HypervisorError, match=cause):
        IsolatedPort(name)
    assert "ck" not in net.dom0.ip("-brief link show type tun")
