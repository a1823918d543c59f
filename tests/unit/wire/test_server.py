"""How the server thread divides its time between the ports. Sockets and clocks are simulated."""

from __future__ import annotations

from collections import deque
from unittest.mock import MagicMock, Mock

import pytest

from checkpointd.util.clock import Clock
from checkpointd.wire import server
from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, BulkFrames, BytesLike, Header, Kind, pack_message
from checkpointd.wire.messages import Heartbeat, Message, Query, encode

MS = 1_000_000


class Part(bytes):
    """In place of zmq.Frame."""

    bytes = buffer = property(lambda self: self[:])

    def get(self, name: str) -> str:
        return name


class Loop:
    """A server for which each control message and each bulk message takes 1 ms."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = self.bulk_count = self.tick_ns = 0
        self.control: list[Message] = []
        self.on_error = Mock()
        for name in ("Authenticator", "Wake", "Listener"):
            monkeypatch.setattr(server, name, lambda *_, **__: MagicMock())
        self.server = server.ReplicationServer(
            Mock(),
            [],
            0,
            0,
            Mock(),
            on_control=self._on_control,
            on_bulk=self._on_bulk,
            on_error=self.on_error,
            on_tick=self._on_tick,
            tick_s=0.05,
            clock=Clock(lambda: self.now),
        )
        self._queues = {port: deque[list[Part]]() for port in (self.server._control, self.server._bulk)}
        self.server._poller = Mock(poll=lambda _: self._queues)
        monkeypatch.setattr(server, "thread_time_ns", lambda: self.now)
        monkeypatch.setattr(server, "is_readable", self._queues.get)
        monkeypatch.setattr(server, "receive_message", lambda port: self._queues[port].popleft())

    def send(self, guest: int, message: Message) -> None:
        self._queues[self.server._control].append([Part([guest]), *map(Part, encode(message, session=1, term=1))])

    def send_bulk(self, kind: Kind, payload: BytesLike, frames: int = 1) -> None:
        parts = pack_message(Header(kind, 1, 1, 1, length=len(payload)), payload)
        self._queues[self.server._bulk].append([Part(1), *(Part(bytes(part) * frames) for part in parts)])

    def _on_tick(self) -> None:
        self.now += self.tick_ns
        self.server.stop()  # after this iteration

    def _on_control(self, peer: server.Peer, header: Header, message: Message) -> None:
        self.now += MS
        self.control.append(message)

    def _on_bulk(self, peer: server.Peer, frames: BulkFrames) -> None:
        self.now += MS
        self.bulk_count += 1


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Loop:
    return Loop(monkeypatch)


def test_queued_heartbeats_cost_one_call_per_guest_and_keep_their_order_with_other_messages(loop: Loop) -> None:
    for count in range(1, 21):
        for guest in (1, 2):
            loop.send(guest, Heartbeat(count, guest, 0, 0, 0))
    later = [Query(1, 0), Heartbeat(21, 1, 0, 0, 0)]
    loop.send(1, Query(1, 0))
    loop.send(1, Heartbeat(21, 1, 0, 0, 0))
    loop.server.run()
    assert loop.control == [Heartbeat(20, 1, 0, 0, 0), Heartbeat(20, 2, 0, 0, 0), *later]


@pytest.mark.parametrize(("tick_ms", "guests", "received"), [(0, 0, 4), (0, 40, 40), (60, 20, 80)])
def test_bulk_gets_as_much_time_as_ticks_and_heartbeats(loop: Loop, tick_ms: int, guests: int, received: int) -> None:
    loop.tick_ns = tick_ms * MS
    for guest in range(guests):
        loop.send(guest, Heartbeat(1, 0, 0, 0, 0))
    for _ in range(100):
        loop.send_bulk(Kind.ZERO, bytes(8))
    loop.server.run()
    assert (len(loop.control), loop.bulk_count) == (guests, received)


@pytest.mark.parametrize("excess", [0, 1])
def test_message_that_expands_beyond_the_largest_payload_is_rejected(loop: Loop, excess: int) -> None:
    loop.send_bulk(Kind.COMPRESSED, FrameCodec().pack(Kind.PAGES, bytes(BULK_PAYLOAD_MAX // 16 + excess)), frames=16)
    loop.server.run()
    assert (loop.bulk_count, loop.on_error.call_count) == (1 - excess, excess)
