"""The feed connection: batches, flow control, output acks and reconnects."""

from __future__ import annotations

import threading
from collections.abc import Iterable

import pytest

from checkpointd.devices.net.packet_feed import FeedRecord, RecordKind, decode_records
from checkpointd.wire.feed_client import BATCH, QUEUE, WINDOW, WINDOW_TIMEOUT_NS, FeedLink
from checkpointd.wire.frames import OutputAck
from checkpointd.wire.sockets import BULK, Endpoint, dealer
from tests.support.harness.processes import until
from tests.support.rigs.wire import LIMIT_S, SESSION, TERM, Rig


def connect(rig: Rig, endpoint: Endpoint | None = None) -> FeedLink:
    link = FeedLink(dealer(rig.peers, endpoint or rig.endpoint, rig.primary_keys.own(), BULK), SESSION, TERM, None)
    rig.stack.callback(link.close)
    return link


def queue(link: FeedLink, numbers: Iterable[int], size: int = 1) -> None:
    for number in numbers:
        link.queue(FeedRecord(RecordKind.OUTPUT, 0, 1, number, bytes(size)).encode())


def arrived(rig: Rig) -> list[int]:
    return [record.number for _, _, payload in list(rig.secondary.bulk) for record in decode_records(bytes(payload))]


def send_until(rig: Rig, link: FeedLink, last: int, now: int = 0) -> None:
    def step() -> bool:
        link.receive()
        link.flush(now)
        return arrived(rig)[-1:] == [last]

    until(step, f"record {last}")


def fill_window(link: FeedLink) -> None:
    def step() -> bool:
        link.flush(0)
        return not link.wants_to_send

    until(step, "a full window")


@pytest.mark.parametrize(("count", "size"), [(3 * WINDOW.records, 1), (200, 65_536)])
def test_more_than_a_window_arrives_in_order_and_in_batches(rig: Rig, count: int, size: int) -> None:
    link = connect(rig)
    queue(link, range(count), size)
    send_until(rig, link, count - 1)
    assert arrived(rig) == list(range(count))
    assert len(rig.secondary.bulk) == count // min(BATCH.records, BATCH.nbytes // size)


def test_stalled_secondary_gets_one_window_and_then_the_newest_records(rig: Rig) -> None:
    link, go = connect(rig), threading.Event()
    rig.secondary.before_bulk = lambda: None if go.wait(LIMIT_S) else pytest.fail("never released")
    queue(link, range(2 * WINDOW.records))
    fill_window(link)
    queue(link, range(2 * WINDOW.records, 10_000))
    go.set()
    send_until(rig, link, 9_999)
    assert arrived(rig) == [*range(WINDOW.records), *range(10_000 - QUEUE.records, 10_000)]


def test_window_lost_with_its_connection_expires(rig: Rig) -> None:
    endpoint, _, network = rig.proxied()
    link = connect(rig, endpoint)
    queue(link, [0])
    send_until(rig, link, 0)
    network.freeze()
    queue(link, range(1, WINDOW.records + 100))
    fill_window(link)
    network.cut()
    network.heal()
    assert link.deadline == WINDOW_TIMEOUT_NS

    def resumed() -> bool:
        queue(link, [99_999])  # the first ones may still enter the old connection
        link.flush(WINDOW_TIMEOUT_NS)
        return 99_999 in arrived(rig)

    until(resumed, "a record on the new connection")


def test_receive_returns_only_output_acks_of_its_session_and_term(rig: Rig) -> None:
    link = connect(rig)
    queue(link, [1])
    send_until(rig, link, 1)
    peer, server = rig.secondary.bulk[0][0], rig.secondary.server
    frames = [
        OutputAck(4, 2, 1).frame(SESSION + 1, TERM),
        OutputAck(4, 2, 2).frame(SESSION, TERM + 1),
        OutputAck(4, 2, 3).frame(SESSION, TERM),
    ]
    rig.secondary.on_its_thread(lambda: [server.send_bulk(peer, *frame) for frame in frames])
    output_acks: list[OutputAck] = []

    def received() -> bool:
        output_acks.extend(link.receive())
        return bool(output_acks)

    until(received, "an output ack")
    assert output_acks == [OutputAck(4, 2, 3)]
