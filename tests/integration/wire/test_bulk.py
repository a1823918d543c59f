"""The bulk link: credit, lost connections, and fairness to heartbeats."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest

from checkpointd.util.clock import Clock
from checkpointd.util.errors import WireError
from checkpointd.wire.credit import MAX_CREDIT
from checkpointd.wire.frames import HEADER_BYTES, MESSAGE_FRAMES_MAX, Header, Kind
from checkpointd.wire.server import _BULK_BATCH, Peer, SendResult
from checkpointd.wire.sockets import Endpoint
from tests.support.harness.processes import until
from tests.support.rigs.bulk import BlockingLink
from tests.support.rigs.wire import HELLO, LIMIT_S, MIB, SESSION, TERM, Rig, pages

FULL = 1 + MAX_CREDIT // (MIB + HEADER_BYTES)  # frames; the first one is confirmed before the secondary stalls


def end(sequence: int, epoch: int = 1) -> Header:
    return Header(Kind.PART_END, SESSION, TERM, epoch, 0, sequence, length=16)


def finish(rig: Rig, link: BlockingLink, sequence: int, epoch: int = 1) -> None:
    """End the part, and wait until the secondary has all of it."""
    assert link.send(end(sequence, epoch), bytes(16), timeout_s=LIMIT_S)
    assert link.flush(LIMIT_S)
    rig.secondary.on_its_thread(lambda: None)  # the server confirms a frame before it calls on_bulk


def test_send_buffer_may_be_reused_immediately(rig: Rig) -> None:
    link = rig.bulk()
    memory = bytearray(MIB)
    for number in range(32):
        memory[:] = bytes([number + 1]) * MIB
        assert link.send(pages(number), memory, timeout_s=LIMIT_S)
    finish(rig, link, 32)
    arrived = [
        (header.sequence, bytes(payload[:1]), len(set(payload))) for _, header, payload in rig.secondary.bulk[:-1]
    ]
    assert arrived == [(n, bytes([n + 1]), 1) for n in range(32)]


def stalled(rig: Rig) -> threading.Event:
    """Block the secondary after one frame, until the returned event is set."""
    go = threading.Event()
    rig.secondary.before_bulk = lambda: assert_true(go.wait(LIMIT_S))
    return go


def assert_true(value: bool) -> None:
    assert value


def send_until_full(link: BlockingLink) -> int:
    """Return the number of frames that the link accepted."""
    memory, sent = bytes(MIB), 0
    while sent < 500 and link.send(pages(sent), memory, timeout_s=LIMIT_S if sent < FULL else 0.5):
        sent += 1
    return sent


def test_bytes_in_flight_never_exceed_credit(rig: Rig) -> None:
    go = stalled(rig)
    link = rig.bulk()
    sent = send_until_full(link)
    assert sent == FULL
    assert link.link.unconfirmed <= MAX_CREDIT
    assert link.link.confirmed == MIB + HEADER_BYTES
    assert not link.link.problem
    go.set()
    finish(rig, link, sent)
    assert link.link.confirmed == sent * (MIB + HEADER_BYTES) + 16 + HEADER_BYTES


def test_lowered_credit_limits_frames_in_flight(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("checkpointd.wire.bulk_client.next_credit", lambda *_: 2 * (MIB + HEADER_BYTES))
    endpoint, _, proxy = rig.proxied()
    link = rig.bulk(endpoint)
    finish(rig, link, 0)
    proxy.freeze()
    assert [link.send(pages(n, epoch=2), bytes(MIB), timeout_s=0) for n in range(3)] == [True, True, False]


def test_blocked_confirmation_is_retried_and_cumulative(rig: Rig) -> None:
    secondary = rig.secondary
    link = rig.bulk()
    finish(rig, link, 0)
    peer = secondary.bulk[0][0]
    digests = Header(Kind.DIGESTS, SESSION, TERM, length=8 + MIB)

    def is_full() -> bool:
        return secondary.server.send_bulk(peer, digests, bytes(8 + MIB)) is SendResult.FULL

    until(lambda: all(secondary.on_its_thread(is_full) for _ in range(3)), "a full send queue")
    assert link.send(pages(0, epoch=2), bytes(MIB), timeout_s=LIMIT_S)
    assert link.send(end(1, epoch=2), bytes(16), timeout_s=LIMIT_S)
    until(lambda: len(secondary.bulk) == 3, "all frames")
    assert link.flush(LIMIT_S)
    assert link.link.confirmed == MIB + 2 * 16 + 3 * HEADER_BYTES


@pytest.mark.parametrize("is_blocked", [False, True])
def test_confirmation_that_waited_for_a_capture_does_not_lower_the_credit(rig: Rig, is_blocked: bool) -> None:
    link = BlockingLink(rig.peers, rig.endpoint, rig.primary_keys.own(), clock=Clock(lambda: now))
    rig.stack.callback(link.close)
    now = 0
    for count, elapsed_ns in ((1, 1000), (4, 10**9)):
        assert link.wait(bool, LIMIT_S)
        for sequence in range(count):
            link.link.send([(replace(pages(sequence), flags=1), bytes(MIB))])
        now += elapsed_ns
        link.link.blocked_ns += elapsed_ns * is_blocked
        assert link.flush(LIMIT_S)
    assert (link.link._credit == MAX_CREDIT) == is_blocked


def test_close_discards_frames_in_flight(rig: Rig) -> None:
    go = stalled(rig)
    link = rig.bulk()
    sent = send_until_full(link)
    link.disconnect()
    assert link.flush(0.0), "nothing is in flight any more"
    assert link.send(pages(0, epoch=2), bytes(MIB), timeout_s=LIMIT_S)
    go.set()
    finish(rig, link, 1, epoch=2)
    finish(rig, link, 0, epoch=3)
    # Frames of the old connection may arrive after those of the new one. Their epochs distinguish them.
    for epoch, most in ((1, sent), (2, 2)):
        taken = [header.sequence for _, header, _ in rig.secondary.bulk if header.epoch == epoch]
        assert taken == list(range(len(taken))), "complete frames in order"
        assert len(taken) <= most
    assert not rig.secondary.errors
    assert not rig.secondary.fatal


def test_lost_connection_raises_only_with_frames_in_flight(rig: Rig) -> None:
    endpoint, _, proxy = rig.proxied()
    link = rig.bulk(endpoint)
    assert link.send(pages(0), bytes(MIB), timeout_s=LIMIT_S)
    finish(rig, link, 1)
    proxy.cut()
    proxy.heal()
    assert link.link._monitor is not None
    assert link.link._monitor.poll(int(LIMIT_S * 1000)), "the end of the connection"
    assert link.send(pages(0, epoch=2), bytes(MIB), timeout_s=LIMIT_S), "nothing was in flight"
    finish(rig, link, 1, epoch=2)
    proxy.freeze()
    assert link.send(pages(0, epoch=3), bytes(MIB), timeout_s=LIMIT_S)
    proxy.cut()
    proxy.heal()
    with pytest.raises(WireError, match="Lost the connection"):
        link.flush(LIMIT_S)
    assert link.send(pages(0, epoch=3), bytes(MIB), timeout_s=LIMIT_S)
    finish(rig, link, 1, epoch=3)


def test_frames_in_flight_are_abandoned_only_on_an_unstable_link(rig: Rig) -> None:
    endpoint, _, proxy = rig.proxied()
    address, stable = endpoint.host, True
    link = BlockingLink(rig.peers, endpoint, rig.primary_keys.own(), lambda: address, is_stable=lambda _: stable)
    rig.stack.callback(link.close)
    finish(rig, link, 0)
    proxy.freeze()
    assert link.send(pages(0, epoch=2), bytes(MIB), timeout_s=LIMIT_S)
    address = "127.0.0.2"
    assert link.send(end(1, epoch=2), bytes(16), timeout_s=LIMIT_S)
    stable = False
    with pytest.raises(WireError, match="Lost the connection"):
        link.flush(LIMIT_S)


def test_closed_port_is_reported(rig: Rig) -> None:
    link = rig.bulk(Endpoint("127.0.0.1", rig.endpoint.key, rig.endpoint.control_port, 2))
    assert not link.send(pages(0, length=16), bytes(16), timeout_s=0.1)
    assert "No connection to 127.0.0.1:2" in str(link.link.problem)


def test_digests_are_routed_to_requester(rig: Rig) -> None:
    link = rig.bulk()
    assert link.send(Header(Kind.DIGESTS_REQUEST, SESSION, TERM), timeout_s=LIMIT_S)
    until(lambda: rig.secondary.bulk, "the question")
    peer, header, payload = rig.secondary.bulk[0]
    assert (header.kind, payload.nbytes) == (Kind.DIGESTS_REQUEST, 0)
    answer = bytes(8) + bytes(range(32))
    digests = Header(Kind.DIGESTS, SESSION, TERM, flags=1, length=len(answer))
    server = rig.secondary.server
    assert rig.secondary.on_its_thread(lambda: server.send_bulk(peer, digests, answer)) is SendResult.QUEUED
    assert link.receive(LIMIT_S) == (digests, answer)
    assert link.receive(0.0) is None

    def flood() -> SendResult:
        own = Header(Kind.DIGESTS, SESSION, TERM, length=8 + MIB)
        for _ in range(300):
            if (sent := server.send_bulk(peer, own, bytes(8 + MIB))) is not SendResult.QUEUED:
                break
        return sent

    assert rig.secondary.on_its_thread(flood) is SendResult.FULL
    gone = Peer(peer.key, b"unknown")
    assert rig.secondary.on_its_thread(lambda: server.send_bulk(gone, digests, answer)) is SendResult.DISCONNECTED


@pytest.mark.parametrize(
    ("size", "count", "most"),
    [(MIB, 14, _BULK_BATCH), (16, 4 * MESSAGE_FRAMES_MAX, _BULK_BATCH + MESSAGE_FRAMES_MAX)],
    ids=["one frame per message", "several"],
)
def test_heartbeat_waits_for_at_most_one_bulk_batch(
    rig: Rig, size: int, count: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.wire.server.thread_time_ns", lambda: 0)  # the rest of the loop takes no time
    secondary = rig.secondary
    waited = threading.Event()

    def hold() -> None:  # on the server thread: until both a heartbeat and a bulk frame are pending
        if not waited.is_set():
            for socket in (secondary.server._control, secondary.server._bulk):
                assert socket.poll(int(LIMIT_S * 1000))
            waited.set()
            secondary.order.clear()

    bulk = rig.bulk()
    assert bulk.send(pages(0, length=16), bytes(16), timeout_s=LIMIT_S)
    until(lambda: secondary.bulk, "a first frame")
    secondary.before_bulk = hold
    link = rig.link()
    step = 1 if size == MIB else MESSAGE_FRAMES_MAX
    for first in range(1, 1 + count, step):
        bulk.link.send([(pages(sequence, length=size), bytes(size)) for sequence in range(first, first + step)])
    link.hello(HELLO)
    until(lambda: len(secondary.bulk) == 1 + count, "all frames")
    assert "control" in secondary.order
    assert secondary.order.index("control") <= most
