"""The sender and the bulk link's accounting, over a fake socket and in simulated time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.native import DigestKey
from checkpointd.primary.machine.events import Acked, SendFailed, SendPart, Sent
from checkpointd.primary.machine.late_acks import LateAcks
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.primary.memory.capture import Frame
from checkpointd.primary.send import ReplicaDigests, Sender, SendSession
from checkpointd.primary.send import sender as module
from checkpointd.primary.send.compressor import Compressor
from checkpointd.primary.status import EngineReporter
from checkpointd.util.clock import Clock
from checkpointd.util.problem import Problem
from checkpointd.wire import bulk_client
from checkpointd.wire.bulk_client import READABLE, WRITABLE, BulkLink
from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.credit import MAX_CREDIT
from checkpointd.wire.frames import (
    BULK_PAYLOAD_MAX,
    BulkFrames,
    FrameError,
    Header,
    Kind,
    PartEnd,
    check_digest,
    pack_message,
    seal,
    unpack_frames,
)
from checkpointd.wire.sockets import Endpoint, TcpBytes

MIB = 1 << 20
SESSION = SendSession(7, 1, DigestKey(bytes(32)))
PART = SendPart(0, 5, 0, final=True)
ACK = Header(Kind.ACK, 7, 1, 5, flags=1)


def frame(size: int, kind: Kind = Kind.PAGES) -> Frame:
    return Frame(kind, memoryview(bytearray(size)), b"")


SMALL = [frame(4096), frame(64, Kind.CONTEXT), frame(1024, Kind.WRITES)]
LARGE = [frame(MIB)] * 20


class FakeLink(BulkLink):
    def __init__(self, clock: Clock) -> None:
        super().__init__(Mock(), Endpoint("127.0.0.1", b""), Mock(), clock=clock)
        self.messages: list[BulkFrames] = []
        self.replies: list[SimpleNamespace] = []  # ZeroMQ parts
        self.is_cut = False
        self._parts: list[bytes] = []

    def _open_socket(self) -> None:
        self._socket = cast(
            "Any", SimpleNamespace(get=self._get, send=self._put, recv=lambda *_, copy: self.replies.pop(0))
        )

    def _is_lost(self) -> bool:
        is_cut, self.is_cut = self.is_cut, False
        return is_cut

    def _get(self, _: int) -> int:
        return 0 if self.problem else WRITABLE | READABLE * bool(self.replies)

    def _put(self, data: bytes, flags: int) -> None:
        assert len(data) <= BULK_PAYLOAD_MAX
        self._parts.append(bytes(data))
        if not flags & zmq.SNDMORE:
            self.messages.append(unpack_frames(self._parts))
            self._parts = []


class Bench:
    def __init__(self) -> None:
        self.now = 0
        self.reports: list[Any] = []
        clock = Clock(lambda: self.now)
        self.link = FakeLink(clock)
        self.sender = Sender(
            self.link, Mock(put=self.reports.append), Compressor("off", clock), lambda: 0, Mock(), clock
        )

    @property
    def headers(self) -> list[Header]:
        return [header for message in self.link.messages for header, _ in message]

    def send(self, frames: Sequence[Frame], part: SendPart = PART) -> None:
        self.link.messages.clear()
        self.sender.send(SESSION, part, frames)
        self.run(0)

    def run(self, seconds: float) -> None:
        end = self.now + round(seconds * 1e9)
        while self.sender.deadline <= end:
            self.now = max(self.now, self.sender.deadline)
            self.sender.step()
        self.now = end

    def arrive(self, header: Header, payload: bytes = b"") -> None:
        parts = pack_message(seal(header, payload, SESSION.key), payload)
        self.link.replies += [SimpleNamespace(buffer=part, more=part is not parts[-1]) for part in parts]

    def confirm_during_pause(self) -> None:
        for message in self.link.messages:
            self.arrive(replace(message[-1][0], kind=Kind.BULK_ACK, flags=0))

    def reply(self, header: Header, payload: bytes = b"") -> None:
        self.arrive(header, payload)
        self.sender.step()
        self.run(0)

    def confirm(self, message: int = -1) -> None:
        last, _ = self.link.messages[message][-1]
        assert last.flags
        self.reply(replace(last, kind=Kind.BULK_ACK, flags=0))


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    monkeypatch.setattr(module, "SEND_TIMEOUT", 5.0)
    return Bench()


def test_small_part_takes_one_message_and_one_reply(bench: Bench) -> None:
    bench.send(SMALL)
    bench.reply(ACK)
    (message,) = bench.link.messages
    assert [(header.sequence, header.flags) for header, _ in message] == [(n, 0) for n in range(4)]
    for header, payload in message:
        check_digest(header, payload, SESSION.key)
    assert PartEnd.unpack(*message[-1]) == PartEnd(3, True, 5184)
    assert (bench.reports, bench.sender.deadline) == ([Acked(5, 0)], NEVER)
    assert bench.sender.confirmed_bytes > bench.sender.sent_bytes == 5200


@pytest.mark.parametrize("sizes", [[16] * 16, [16] * 45, [BULK_PAYLOAD_MAX], [16, MIB, MIB // 2, MIB // 2, 16]])
def test_larger_part_is_sent_once_its_last_message_is_confirmed(bench: Bench, sizes: list[int]) -> None:
    bench.send([frame(size) for size in sizes])
    assert [(each.sequence, each.length) for each in bench.headers] == list(enumerate([*sizes, 16]))
    bench.confirm(-2)
    assert not bench.reports
    bench.confirm()
    bench.reply(ACK)
    assert bench.reports == [Sent(5, 0), Acked(5, 0)]


def test_step_is_bounded_and_sending_stops_at_the_credit(bench: Bench) -> None:
    bench.sender.send(SESSION, PART, LARGE)
    assert len(bench.link.messages) == module.STEP_MESSAGES
    bench.run(1)
    assert MAX_CREDIT - MIB < bench.link.unconfirmed <= MAX_CREDIT


@pytest.mark.parametrize("messages", [2, 3, 15])
def test_one_step_finds_the_ack_behind_confirmations_so_that_no_tick_overtakes_it(bench: Bench, messages: int) -> None:
    bench.send(LARGE[:messages])
    bench.confirm_during_pause()
    bench.arrive(ACK)
    bench.sender.step()
    assert bench.reports == [Sent(5, 0), Acked(5, 0)]


def test_one_step_between_two_pauses_uses_the_returned_credit(bench: Bench) -> None:
    bench.sender.send(SESSION, PART, LARGE)
    bench.confirm_during_pause()
    bench.sender.step()
    assert len(bench.link.messages) == 2 * module.STEP_MESSAGES


def test_flood_of_replies_does_not_block_the_loop(bench: Bench) -> None:
    bench.send(SMALL)
    for _ in range(100):
        bench.arrive(replace(ACK, session=8))
    bench.sender.step()
    assert bench.link.replies
    bench.run(0)
    assert not bench.link.replies


@pytest.mark.parametrize(("mib", "is_slow"), [(3, False), (0, True)])
def test_standby_is_slow_only_if_the_acked_epoch_does_not_explain_the_wait(
    bench: Bench, mib: int, is_slow: bool
) -> None:
    """The loop handles an ack and starts to send the next epoch in the same iteration."""
    reporter = Mock(_sender=bench.sender, _clock=lambda: bench.now, _late_acks=LateAcks(10**9, 0))
    reporter._machine.in_flight, reporter.snapshot.status.throttle = 1, None
    for epoch, (frames, ticks) in enumerate([(SMALL, 0), (LARGE[:mib] or SMALL, 6)] * 30, 1):
        bench.send(frames, replace(PART, epoch=epoch))
        EngineReporter.observe_epochs(reporter)
        for _ in range(ticks):
            bench.run(0.1)
            EngineReporter.observe_epochs(reporter)
        bench.reply(replace(ACK, epoch=epoch))
        reporter._machine.acked_epoch = epoch
    assert reporter._late_acks.is_slow == is_slow


def test_small_part_without_an_ack_requests_one_confirmation(bench: Bench) -> None:
    bench.send(SMALL)
    bench.run(1)
    assert [each.kind for each in bench.headers[3:]] == [Kind.PART_END] * 2
    bench.confirm()
    bench.run(60)
    assert bench.reports == [Sent(5, 0)]


def test_late_replies_do_not_complete_the_next_part(bench: Bench) -> None:
    bench.send(SMALL)
    bench.run(1)
    bench.sender.release(PART.arena)
    bench.send(SMALL, replace(PART, epoch=6))
    bench.reply(Header(Kind.BULK_ACK, 7, 1, 5, 0, 3))
    for stale in (ACK, replace(ACK, epoch=6, session=8), replace(ACK, epoch=6, term=2)):
        bench.reply(stale)
    assert bench.reports == [Acked(5, 0)]
    assert bench.link.unconfirmed


def test_retransmission_has_only_missing_frames_with_their_first_digests(bench: Bench) -> None:
    frames = [frame(64) for _ in range(4)]
    bench.send(frames)
    bench.run(6)
    frames[1].payload[0] = 1
    bench.send(frames, replace(PART, ranges=((1, 1), (3, 99))))
    assert [each.sequence for each in bench.headers] == [1, 3, 4]
    with pytest.raises(FrameError, match="digest"):
        check_digest(*bench.link.messages[0][0], SESSION.key)
    bench.confirm()
    bench.send(frames, replace(PART, epoch=6))
    check_digest(*bench.link.messages[0][1], SESSION.key)


@pytest.mark.parametrize("frames", [SMALL, LARGE])
def test_deferred_part_sends_only_its_end(bench: Bench, frames: list[Frame]) -> None:
    bench.send(frames)
    before = len(bench.headers)
    bench.sender.abort_part(PART.epoch, PART.part)
    bench.confirm()
    bench.confirm()
    assert [(each.kind, each.sequence) for each in bench.headers[before:]] == [(Kind.PART_END, len(frames))]
    assert bench.reports == [Sent(5, 0)]


@pytest.mark.parametrize("end", [Sender.discard, lambda sender: sender.release(PART.arena)])
def test_arena_is_not_read_after_its_release(bench: Bench, end: Any) -> None:
    bench.sender.send(SESSION, PART, LARGE)
    end(bench.sender)
    bench.run(60)
    assert (len(bench.link.messages), bench.reports) == (module.STEP_MESSAGES, [])


@pytest.mark.parametrize("frames", [SMALL, LARGE])
@pytest.mark.parametrize(
    ("problem", "timeout"), [(None, 5), (Problem("connecting", "No route."), module.CONNECT_TIMEOUT)]
)
def test_timeout_does_not_count_a_pause(
    bench: Bench, frames: list[Frame], problem: Problem | None, timeout: float
) -> None:
    bench.link.problem = problem
    bench.send(frames)
    bench.now += 60 * 10**9
    bench.run(timeout - 0.5)
    assert not bench.reports
    bench.run(1)
    assert [type(each) for each in bench.reports] == [SendFailed]


def test_slow_link_does_not_time_out(bench: Bench) -> None:
    bench.send(LARGE[:4])
    for message in range(4):
        bench.run(4)
        bench.confirm(message)
    assert bench.reports == [Sent(5, 0)]


def test_message_that_takes_minutes_fails_only_once_its_bytes_stop(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk_client, "tcp_bytes", lambda _: TcpBytes(min(bench.now // 10**9, 120)))
    bench.send(LARGE[:1])
    bench.run(124)
    assert not bench.reports
    bench.run(2)
    assert [type(each) for each in bench.reports] == [SendFailed]


def test_lost_connection_fails_only_a_job_that_has_used_it(bench: Bench) -> None:
    bench.link.is_cut = True
    bench.send(SMALL)
    assert not bench.reports
    bench.link.is_cut = True
    bench.run(0.1)
    assert "Lost the connection" in bench.reports.pop().error
    bench.sender.fetch_digests(SESSION, 4)
    bench.confirm()
    bench.link.is_cut = True
    bench.run(0.1)
    assert bench.reports == [ReplicaDigests(None)]


def test_digests_are_collected_until_the_last_frame(bench: Bench) -> None:
    bench.sender.fetch_digests(SESSION, 3)
    for pfn, last in ((0, 0), (2, 1)):
        bench.run(module.DIGESTS_TIMEOUT - 1)
        bench.reply(Header(Kind.DIGESTS, 7, 1, flags=last), pfn.to_bytes(8, "little") + b"d" * 16)
    assert [each.kind for each in bench.headers] == [Kind.DIGESTS_REQUEST]
    assert [each.digests[:48] for each in bench.reports] == [b"d" * 16 + bytes(16) + b"d" * 16]


@pytest.mark.parametrize("fault", ["timeout", "bounds", "memory"])
def test_failed_request_for_digests_is_reported_once(bench: Bench, fault: str) -> None:
    bench.sender.fetch_digests(SESSION, 1 << 56 if fault == "memory" else 4)
    if fault == "bounds":
        bench.reply(Header(Kind.DIGESTS, 7, 1, flags=1), b"\1" * 24)
    bench.run(module.DIGESTS_TIMEOUT + 1)
    assert bench.reports == [ReplicaDigests(None)]


@pytest.mark.parametrize(("mode", "compressed"), [("off", []), ("auto", [2]), ("always", [0, 2])])
def test_compression_keeps_the_digests_and_the_size_of_the_part(bench: Bench, mode: str, compressed: list[int]) -> None:
    bench.sender.compressor.mode = mode
    frames = [*SMALL, Frame(Kind.WRITES, memoryview(Random(1).randbytes(4096)), b"")]
    bench.send(frames)
    (message,) = bench.link.messages
    assert [each.sequence for each in bench.headers if each.kind is Kind.COMPRESSED] == compressed
    for sequence in compressed:
        header, payload = message[sequence]
        assert FrameCodec().unpack(payload) == (frames[sequence].kind, bytes(frames[sequence].payload))
        assert header.digest == SESSION.key.digest(frames[sequence].payload)
    assert PartEnd.unpack(*message[-1]).nbytes == 5184 + 4096
