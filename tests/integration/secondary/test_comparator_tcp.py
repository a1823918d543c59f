"""The comparator between three Linux network stacks: a client, and two echo servers with the same connection state.

    client ── tap ── this process: output buffer, packet feed, comparator ──┬── tap ── primary
                                                                              └── tap ── secondary

TCP_REPAIR creates the connection, and copies it to the secondary at each checkpoint. The kernel's timers make the
frames differ from run to run, but no verdict depends on them.
"""

from __future__ import annotations

import fcntl
import os
import random
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from checkpointd.devices.net import tc
from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind
from checkpointd.devices.net.packets import ACK, Segment, parse_ethernet
from checkpointd.secondary.colo.comparator import Comparator
from checkpointd.secondary.colo.tcp_stream import TcpStream, Verdict
from checkpointd.wire.messages import Divergence
from tests.support.rigs.network import CLIENT, CLIENT6, CLIENT_MAC, GUEST, GUEST6, GUEST_MAC, Host, skip_reason

# <linux/tcp.h>, <linux/udp.h>, <linux/sockios.h>
REPAIR, REPAIR_QUEUE, QUEUE_SEQ, REPAIR_OPTIONS, TIMESTAMP, REPAIR_WINDOW = 19, 20, 21, 22, 24, 29
RECEIVE_QUEUE, SEND_QUEUE, UDP_SEGMENT = 1, 2, 103
UNACKNOWLEDGED, UNSENT = 0x5411, 0x894B
GUEST_START, CLIENT_START = 2**32 - 3000, 2**32 - 5000  # both directions wrap early
PATIENCE = 120.0  # s; only a failing test waits that long

families = pytest.mark.parametrize("ipv6", [False, True], ids=["ipv4", "ipv6"])


class Stack(Host):
    """A network namespace whose only interface is a tap with offloads."""

    def __init__(self, *, client: bool, ipv6: bool, route: str = "", resolved: bool = True) -> None:
        super().__init__()
        self.family = socket.AF_INET6 if ipv6 else socket.AF_INET
        ends = [((GUEST6 if ipv6 else GUEST, 80), GUEST_MAC), ((CLIENT6 if ipv6 else CLIENT, 4000), CLIENT_MAC)]
        (self.address, mac), (self.peer, peer_mac) = reversed(ends) if client else ends
        with self.entered():
            self.tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            flags = tc._TAP | tc._NO_INFORMATION | tc._WITH_HEADER
            fcntl.ioctl(self.tap, tc._TUNSETIFF, struct.pack("16sH22x", b"eth0", flags))
            fcntl.ioctl(self.tap, tc._TUNSETVNETHDRSZ, struct.pack("i", tc.HEADER))
            tc._enable_offloads(self.tap)
            Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle").write_text("0")
            Path("/proc/sys/net/ipv4/tcp_early_retrans").write_text("0" if "initcwnd" in route else "3")
        self.ip(f"link set eth0 address {mac} addrgenmode none")
        self.ip("link set eth0 multicast off up")
        self.ip(f"address add {self.address[0]} dev eth0" + " nodad" * ipv6)
        self.wait_for(f"-{6 if ipv6 else 4} route show table local", f"local {self.address[0]} ")
        self.ip(f"route add {self.peer[0]} dev eth0 {route}")
        if resolved:
            self.ip(f"neighbour add {self.peer[0]} lladdr {peer_mac} dev eth0")

    def frames(self) -> list[bytes]:
        frames = []
        with suppress(BlockingIOError):
            while True:
                frames.append(os.read(self.tap, 70_000))
        return frames

    def send(self, _interface: int, frame: bytes) -> bool:
        return os.write(self.tap, frame) > 0

    def udp(self) -> socket.socket:
        made = self.socket_of(self.family, socket.SOCK_DGRAM)
        made.settimeout(PATIENCE)
        made.bind(self.address)
        made.connect(self.peer)
        return made

    def close(self) -> None:
        os.close(self.tap)
        super().close()


class Endpoint:
    """One end of the connection, and its application's state: all that it has received, and all that it will send."""

    def __init__(self, stack: Stack, *, mss: int, write_size: int, source: Endpoint | None = None) -> None:
        """Create an established connection. With `source`, it is a copy, without any out-of-order data."""
        self.stack, self.write_size = stack, write_size
        self.received: bytearray = bytearray(source.received if source else b"")
        self.output = bytearray()
        self.written = acked = 0
        self.closed = False
        if source:
            self.output, acked, self.written = source.output.copy(), source.acked(), source.sent()
        own, other = (GUEST_START, CLIENT_START) if stack.address[1] == 80 else (CLIENT_START, GUEST_START)
        expected = (other + len(self.received)) % 2**32
        self.socket = stack.socket_of(stack.family, socket.SOCK_STREAM)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        self._set(REPAIR, 1)
        self._set(REPAIR_QUEUE, RECEIVE_QUEUE)
        self._set(QUEUE_SEQ, expected)
        self._set(REPAIR_QUEUE, SEND_QUEUE)
        self._set(QUEUE_SEQ, (own + acked) % 2**32)
        self._set(socket.TCP_MAXSEG, mss)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")  # does not pace
        self.socket.bind(stack.address)
        self.socket.connect(stack.peer)
        self._set(REPAIR_OPTIONS, 2, mss, 3, 7 | 7 << 16, 4, 0, 8, 0)  # MSS, window scales, SACK, timestamps
        self._set(TIMESTAMP, int(time.monotonic() * 1000) % 2**31 & ~1)  # bit 0 would select microseconds
        self._set(REPAIR_WINDOW, (expected - 1) % 2**32, 60_000, 60_000, 60_000, expected)
        self.socket.sendall(self.output[acked : self.written])  # counts as sent, without a frame
        self._set(REPAIR, 0)  # sends a window probe
        self._set(socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)

    def _set(self, option: int, *values: int) -> None:
        self.socket.setsockopt(socket.IPPROTO_TCP, option, struct.pack(f"{len(values)}I", *values))

    def _written_without(self, queue: int) -> int:
        return self.written - int.from_bytes(fcntl.ioctl(self.socket, queue, bytes(4)), "little")

    def sent(self) -> int:
        return self._written_without(UNSENT)

    def acked(self) -> int:
        return self._written_without(UNACKNOWLEDGED)

    def read(self) -> bytes:
        before = len(self.received)
        with suppress(BlockingIOError):
            while data := self.socket.recv(1 << 20):
                self.received += data
            self.closed = True
        return bytes(self.received[before:])

    def write(self) -> None:
        with suppress(BlockingIOError):
            while self.written < len(self.output):
                self.written += self.socket.send(self.output[self.written : self.written + self.write_size])

    def destroy(self) -> None:
        """Close the socket without a frame, and discard its earlier frames."""
        with suppress(OSError):
            self._set(REPAIR, 1)
        self.socket.close()
        self.stack.frames()


class Link:
    """Loses, duplicates and reorders frames, each with the probability `faults`."""

    def __init__(self, rng: random.Random, faults: float, deliver: Callable[[bytes], object]) -> None:
        self.rng, self.faults, self.deliver = rng, faults, deliver
        self.delayed: list[bytes] = []

    def send(self, frame: bytes) -> None:
        chance = self.rng.random()
        if chance < self.faults:
            return
        if chance < 3 * self.faults:
            self.delayed.append(frame)
        if chance >= 2 * self.faults:
            self.deliver(frame)

    def flush(self) -> None:
        while self.delayed:
            self.deliver(self.delayed.pop())


class Colo:
    """Both VMs and the client. With `faults`, every path is unreliable, and a frame that waits causes a checkpoint."""

    def __init__(self, cleanup: ExitStack, *, ipv6: bool, seed: int, faults: float, gso_on_primary: bool) -> None:
        # Without faults no timer may shrink a congestion window, because that can require a checkpoint.
        route = "rto_min 5ms" if faults else "rto_min 100s initcwnd 100"
        self.stacks = [cleanup.enter_context(Stack(client=not n, ipv6=ipv6, route=route)) for n in range(3)]
        self.rng, self.faults = random.Random(seed), faults
        large, small = {"mss": 1200, "write_size": 60_000}, {"mss": 536, "write_size": 333}
        primary, self.segmentation = (large, small) if gso_on_primary else (small, large)
        self.client = Endpoint(self.stacks[0], mss=900, write_size=2000)
        self.primary = Endpoint(self.stacks[1], source=None, **primary)
        self.secondary = Endpoint(self.stacks[2], source=None, **self.segmentation)
        cleanup.callback(self._destroy)
        self.comparator = Comparator(parse_ethernet)
        self.to_client = Link(self.rng, faults, lambda frame: self.stacks[0].send(0, frame))
        self.to_primary = Link(self.rng, faults, lambda frame: self.stacks[1].send(0, frame))
        self.feed = Link(self.rng, faults, lambda frame: self._record(RecordKind.INPUT, 0, frame))
        self.capture = Link(self.rng, faults / 4, lambda frame: self.comparator.vm_output(0, frame))
        self.epoch, self.released = 1, 0
        self.buffer: list[bytes] = []  # the frames of the open output epoch
        self.matched: list[bytes] = []
        self.promoted = self.corrupt_next_reply = False
        self.checkpoint()

    def _destroy(self) -> None:
        for endpoint in (self.client, self.primary, self.secondary):
            endpoint.destroy()

    def _record(self, kind: RecordKind, number: int, frame: bytes = b"") -> None:
        self.comparator.record(FeedRecord(kind, 0, self.epoch, number, frame))

    def _buffer_output(self) -> None:
        for frame in self.stacks[1].frames():
            self.buffer.append(frame)
            self._record(RecordKind.OUTPUT, len(self.buffer), frame)

    def checkpoint(self) -> None:
        self.primary.output += self.primary.read()
        self._buffer_output()
        self.secondary.destroy()
        self.capture.delayed.clear()
        self.secondary = Endpoint(self.stacks[2], source=self.primary, **self.segmentation)
        self._record(RecordKind.CHECKPOINT, self.epoch)
        self.comparator.start(self.epoch)
        for frame in self.buffer[self.released :]:
            self.to_client.send(frame)
        self.epoch, self.released, self.buffer = self.epoch + 1, 0, []

    def step(self) -> None:
        """Run the applications, and move each frame one hop."""
        self.client.write()
        for frame in self.stacks[0].frames():
            if self.promoted:
                self.stacks[2].send(0, frame)
            else:
                self.feed.send(frame)
                self.to_primary.send(frame)
        if not self.promoted and (not self.faults or self.rng.random() < 0.7):  # the secondary VM lags
            self.comparator.deliver(self.stacks[2].send)
        reply = self.secondary.read()
        if reply and self.corrupt_next_reply:
            reply, self.corrupt_next_reply = reply[:-1] + bytes((reply[-1] ^ 1,)), False
        self.secondary.output += reply
        self.secondary.write()
        for frame in self.stacks[2].frames():
            if self.promoted:
                self.stacks[0].send(0, frame)
            else:
                self.capture.send(frame)
        if not self.promoted:
            self.primary.output += self.primary.read()
            self.primary.write()
            self._buffer_output()
            for frame in self.buffer[self.released : self.comparator.matched]:
                self.matched.append(frame)
                self.to_client.send(frame)
            self.released = self.comparator.matched
        self.client.read()

    def check_promotable(self) -> None:
        """Compare the kernels' own counters: the client must know nothing that the secondary VM does not."""
        self.secondary.output += self.secondary.read()
        assert self.secondary.output[: self.secondary.sent()].startswith(self.client.received), "unsent data released"
        assert self.client.acked() <= len(self.secondary.received), "unreceived data acknowledged"

    def run_until(self, done: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not done():
            assert time.monotonic() < deadline, "the connection is stuck"
            self.step()
            if not self.client.closed and not self.secondary.closed:  # the counters would include a FIN
                self.check_promotable()
            if done() or (self.comparator.has_input and not self.promoted):
                continue
            taps = [stack.tap for stack in self.stacks if not (self.promoted and stack is self.stacks[1])]
            if select.select(taps, [], [], 0)[0]:
                continue
            for link in (self.to_client, self.to_primary, self.feed, self.capture):
                link.flush()
            idle = not select.select(taps, [], [], 0.02)[0]
            waiting = self.released < len(self.buffer) and not self.promoted
            if self.faults and waiting and (idle or len(self.buffer) > self.released + 30):
                self.checkpoint()

    def request(self, size: int) -> None:
        self.client.output += self.rng.randbytes(size)

    def answered(self) -> bool:
        return len(self.client.received) == len(self.client.output)


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    if why := skip_reason():
        pytest.skip(why)
    with ExitStack() as stack:
        yield stack


@families
@pytest.mark.parametrize("gso_on_primary", [True, False])
def test_different_segmentation_across_wrap_around_needs_no_checkpoint(
    cleanup: ExitStack, ipv6: bool, gso_on_primary: bool
) -> None:
    colo = Colo(cleanup, ipv6=ipv6, seed=1, faults=0, gso_on_primary=gso_on_primary)
    for _ in range(30):
        colo.request(colo.rng.randint(1, 6000))
        colo.run_until(colo.answered)
    for server in (colo.primary, colo.secondary):  # half-close, then the client's close
        server.socket.shutdown(socket.SHUT_WR)
    colo.run_until(lambda: colo.client.closed)
    colo.client.socket.shutdown(socket.SHUT_WR)
    colo.run_until(lambda: colo.secondary.closed and colo.client.acked() == colo.client.written)
    assert colo.client.received == colo.client.output
    assert (colo.epoch, colo.comparator.divergence) == (2, None)
    assert any(frame[1] for frame in colo.matched) or not gso_on_primary, "no GSO frame was compared"


def promote_at_random_point(colo: Colo) -> None:
    for _ in range(colo.rng.randint(4, 12)):
        colo.request(colo.rng.choice((10, 3000, 12_000)))
        colo.corrupt_next_reply = colo.rng.random() < 0.15
        colo.run_until(lambda: colo.answered() or colo.rng.random() < 0.1)
        if colo.rng.random() < 0.2:
            colo.checkpoint()
    colo.promoted = True
    colo.request(5000)
    colo.run_until(colo.answered)
    assert colo.client.received == colo.secondary.output
    assert colo.secondary.received == colo.client.output


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(n, marks=pytest.mark.campaign) for n in range(4, 100))])
def test_promotion_at_random_point_on_lossy_paths_keeps_stream_intact(cleanup: ExitStack, seed: int) -> None:
    promote_at_random_point(Colo(cleanup, ipv6=bool(seed & 1), seed=seed, faults=0.04, gso_on_primary=bool(seed & 2)))


def test_different_reply_is_not_released(cleanup: ExitStack) -> None:
    colo = Colo(cleanup, ipv6=False, seed=1, faults=0, gso_on_primary=False)
    colo.corrupt_next_reply = True
    colo.request(1500)
    colo.run_until(lambda: colo.comparator.divergence)
    assert colo.comparator.divergence is Divergence.PAYLOAD
    colo.promoted = True
    colo.check_promotable()


@pytest.mark.parametrize("planted", [False, True])
def test_ack_of_input_that_secondary_vm_missed_is_not_released(
    cleanup: ExitStack, monkeypatch: pytest.MonkeyPatch, planted: bool
) -> None:
    colo = Colo(cleanup, ipv6=False, seed=1, faults=0, gso_on_primary=True)
    colo.request(10)
    colo.run_until(colo.answered)
    compare = TcpStream.compare

    def ignore_ack(stream: TcpStream, segment: Segment) -> Verdict:
        return compare(stream, segment._replace(ack=CLIENT_START))

    if planted:
        monkeypatch.setattr(TcpStream, "compare", ignore_ack)
    colo.feed.faults, colo.primary.written = 1, 110  # the primary VM acknowledges the request without a reply
    colo.request(100)

    def acknowledged() -> bool:
        packets = map(parse_ethernet, colo.buffer)
        return any(isinstance(p, Segment) and p.flags == ACK and p.ack == CLIENT_START + 110 for p in packets)

    if planted:
        with pytest.raises(AssertionError, match="unreceived data acknowledged"):
            colo.run_until(lambda: False)
    else:
        colo.run_until(acknowledged)
        assert colo.released < len(colo.buffer)


@families
@pytest.mark.parametrize("routed", [False, True])
def test_secondary_vm_resolves_next_hop_and_udp_gso_matches(cleanup: ExitStack, ipv6: bool, routed: bool) -> None:
    client = cleanup.enter_context(Stack(client=True, ipv6=ipv6))
    primary = cleanup.enter_context(Stack(client=False, ipv6=ipv6))
    secondary = cleanup.enter_context(Stack(client=False, ipv6=ipv6, resolved=False))
    if routed:  # by VRRP: the request does not come from the gateway's MAC address
        gateway = "fe80::1" if ipv6 else "10.0.0.254"
        for vm in (primary, secondary):
            vm.ip(f"route replace {vm.peer[0]} via {gateway} dev eth0" + " onlink" * (not ipv6))
        primary.ip(f"neighbour add {gateway} lladdr 00:00:5e:00:01:01 dev eth0")
    requests, first, second = (cleanup.enter_context(stack.udp()) for stack in (client, primary, secondary))
    comparator = Comparator(parse_ethernet)
    comparator.record(FeedRecord(RecordKind.CHECKPOINT, 0, 1, 1))
    comparator.start(1)
    requests.send(b"request")
    for frame in client.frames():
        comparator.record(FeedRecord(RecordKind.INPUT, 0, 2, 0, frame))
    comparator.deliver(secondary.send)
    assert second.recv(100) == b"request"
    first.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 500)
    first.send(b"a" * 500 + b"b" * 100)
    second.send(b"a" * 500)
    second.send(b"b" * 100)
    replies = [frame for frame in primary.frames() if len(frame) > 160]  # not multicast listener reports
    assert replies
    for number, frame in enumerate(replies, 1):
        comparator.record(FeedRecord(RecordKind.OUTPUT, 0, 2, number, frame))
    while comparator.matched < len(replies):
        assert select.select([secondary.tap], [], [], 30)[0], "the secondary VM did not accept the answer"
        for frame in secondary.frames():
            comparator.vm_output(0, frame)
        comparator.deliver(secondary.send)
