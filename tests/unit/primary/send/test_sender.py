"""The sender thread, against a fake bulk link."""

from __future__ import annotations

import mmap
import os
import queue
import threading
from array import array
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.native import DigestKey
from checkpointd.primary.machine.events import SendFailed, SendPart, Sent
from checkpointd.primary.memory.capture import Frame, StagedPart
from checkpointd.primary.send import ReplicaDigests, Sender, SendSession, create_compressor, sender
from checkpointd.secondary.receive.assembler import EpochAssembler
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import Part
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem
from checkpointd.wire import frames
from checkpointd.wire.compressed_writes import WritesCodec
from checkpointd.wire.frames import NO_DIGEST, Header, Kind, PartEnd
from checkpointd.wire.messages import EVERYTHING, Missing
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.arenas import arena_of, pages_of
from tests.support.fakes.disk_writes import written
from tests.support.fakes.page_parts import local_replica
from tests.support.oracles.resources import resource_usage

TIMEOUT = 30.0  # s


class FakeLink:
    """A bulk link. Clear `writable` to block send(), and `flushed` to block flush()."""

    def __init__(self) -> None:
        self.sent: list[tuple[Header, bytes]] = []
        self.writable = threading.Event()
        self.flushed = threading.Event()
        self.writable.set()
        self.flushed.set()
        self.tried = threading.Event()
        self.waiting = threading.Event()
        self.closed = 0
        self.confirmed = self.round_trip_ns = 0
        self.problem: Problem | None = None
        self.answers: list[tuple[Header, bytes]] = []

    def send(self, header: Header, payload: bytes | memoryview = b"", *, timeout_s: float) -> bool:
        self.tried.set()
        if not self.writable.wait(timeout_s):
            return False
        self.sent.append((header, bytes(payload)))
        return True

    def cork(self) -> None:
        pass

    def flush(self, timeout_s: float) -> bool:
        self.waiting.set()
        return self.flushed.wait(timeout_s)

    def receive(self, timeout_s: float) -> tuple[Header, memoryview] | None:
        return (lambda a: (a[0], memoryview(a[1])))(self.answers.pop(0)) if self.answers else None

    def close(self) -> None:
        self.closed += 1


class Bench:
    def __init__(self) -> None:
        self.link = FakeLink()
        self.reports: queue.Queue[Sent | SendFailed | ReplicaDigests] = queue.Queue()
        self.fatal: queue.Queue[BaseException] = queue.Queue()
        self.session = SendSession(7, 1, DigestKey(bytes(32)))
        self.staged = self.nbytes = 0
        self.sender = Sender(self.link, self.reports.put, self.fatal.put, self._count)  # type: ignore[arg-type] # a fake
        self.sender.start()

    def _count(self, staged: int, nbytes: int) -> None:
        self.staged += staged
        self.nbytes += nbytes

    def known(self) -> mmap.mmap:
        report = self.reports.get(timeout=TIMEOUT)
        assert isinstance(report, ReplicaDigests)
        assert report.digests is not None
        return report.digests

    def frames(self) -> StagedPart:
        payloads = [b"a" * 16, b"b" * 24]
        return StagedPart(
            None, [Frame(Kind.PAGES, memoryview(each), self.session.key.digest(each)) for each in payloads]
        )


@pytest.fixture
def bench() -> Iterator[Bench]:
    before = set(threading.enumerate())
    made = Bench()
    yield made
    made.sender.close()
    assert made.link.closed
    assert made.fatal.empty()
    assert set(threading.enumerate()) <= before  # one of an earlier test may have ended meanwhile


def test_part_is_sent_in_order_with_part_end(bench: Bench) -> None:
    bench.sender.send(bench.session, SendPart(0, 5, 1, final=True), bench.frames())
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 1)
    headers = [header for header, _ in bench.link.sent]
    assert [(h.kind, h.epoch, h.part, h.sequence) for h in headers] == [
        (Kind.PAGES, 5, 1, 0),
        (Kind.PAGES, 5, 1, 1),
        (Kind.PART_END, 5, 1, 2),
    ]
    assert PartEnd.unpack(*bench.link.sent[-1]) == PartEnd(2, True, 40)
    assert all(bench.session.key.digest(payload) == header.digest for header, payload in bench.link.sent)
    assert bench.nbytes == 40 + 16


def test_retransmission_sends_only_missing_frames(bench: Bench) -> None:
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True, ranges=((1, 1),)), bench.frames())
    bench.reports.get(timeout=TIMEOUT)
    assert [header.sequence for header, _ in bench.link.sent] == [1, 2]


def test_aborted_part_sends_only_part_end(bench: Bench) -> None:
    bench.link.writable.clear()
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.link.tried.wait(TIMEOUT)
    bench.sender.abort_part(5, 0)
    bench.link.writable.set()
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)
    assert [header.sequence for header, _ in bench.link.sent] == [0, 2]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True, ranges=EVERYTHING), bench.frames())
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)
    assert [header.sequence for header, _ in bench.link.sent] == [0, 2, 0, 1, 2]


def test_sent_is_reported_only_after_delivery(bench: Bench) -> None:
    bench.link.flushed.clear()
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.link.waiting.wait(TIMEOUT)
    assert bench.reports.empty()
    bench.link.flushed.set()
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)


def test_discard_interrupts_blocked_send_without_report(bench: Bench) -> None:
    bench.link.writable.clear()
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.link.tried.wait(TIMEOUT)
    assert bench.sender.discard(TIMEOUT)
    assert bench.link.closed == 1
    assert bench.reports.empty()
    bench.link.writable.set()
    bench.sender.send(bench.session, SendPart(0, 6, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=TIMEOUT) == Sent(6, 0)


def test_link_error_is_reported_and_closes_link(bench: Bench) -> None:
    bench.link.send = Mock(side_effect=CheckpointdError("out of its bounds"))  # type: ignore[method-assign]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=TIMEOUT) == SendFailed(5, 0, "out of its bounds")
    assert bench.link.closed == 1


def test_stalled_delivery_times_out(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The link is closed, and the secondary reports the missing frames on the next connection."""
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 2 * sender.POLL_INTERVAL)
    bench.link.flushed.clear()
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    failed = bench.reports.get(timeout=TIMEOUT)
    assert isinstance(failed, SendFailed)
    assert "the secondary is not reading" in failed.error
    assert bench.link.closed == 1


def test_slow_link_does_not_time_out(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 2 * sender.POLL_INTERVAL)
    flushes = iter([False] * 10 + [True])

    def slowly(timeout_s: float) -> bool:
        bench.link.confirmed += 1
        return next(flushes)

    bench.link.flush = slowly  # type: ignore[method-assign]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)
    assert bench.sender.confirmed_bytes == 11


def test_connecting_has_longer_timeout(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a very slow link would reconnect forever."""
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 2 * sender.POLL_INTERVAL)
    send, tries = bench.link.send, iter(range(10))

    def connecting(header: Header, payload: bytes | memoryview = b"", *, timeout_s: float) -> bool:
        bench.link.problem = None if next(tries, None) is None else Problem("peer-unreachable", "no connection")
        return not bench.link.problem and send(header, payload, timeout_s=timeout_s)

    bench.link.send = connecting  # type: ignore[method-assign]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)


def test_discard_does_not_wait_for_remaining_frames(bench: Bench) -> None:
    """A large part takes longer than the engine waits, even if the link never blocks."""
    seen = threading.Event()
    more = threading.Event()
    send = bench.link.send

    def one(*arguments: Any, **options: Any) -> bool:
        send(*arguments, **options)
        seen.set()
        return more.wait(TIMEOUT)

    bench.link.send = one  # type: ignore[method-assign]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert seen.wait(TIMEOUT)
    bench.sender._discarding.set()  # the first step of discard()
    more.set()
    assert bench.sender.discard(TIMEOUT)
    assert len(bench.link.sent) == 1
    assert bench.reports.empty()


def test_digests_are_collected_until_last_frame(bench: Bench) -> None:
    def answer(first: int, pages: int, *, last: bool) -> tuple[Header, bytes]:
        payload = first.to_bytes(8, "little") + bytes([first + 1]) * 16 * pages
        return frames.seal(Header(Kind.DIGESTS, 7, 1, flags=int(last)), payload, bench.session.key), payload

    bench.link.answers = [answer(0, 2, last=False), answer(2, 1, last=True)]
    bench.sender.fetch_digests(bench.session, 4)
    known = bench.known()
    assert known[:] == b"\1" * 32 + b"\3" * 16 + bytes(16)


def test_digests_take_memory_only_where_present(bench: Bench) -> None:
    """Regression: zeroing the buffer blocked all threads of a slow host for seconds, and the supervisor killed the
    engine.
    """
    payload = bytes(8) + b"\1" * 16
    header = frames.seal(Header(Kind.DIGESTS, 7, 1, flags=1), payload, bench.session.key)
    bench.link.answers = [(header, payload)]
    before = resource_usage(os.getpid()).anonymous_kib
    bench.sender.fetch_digests(bench.session, 1 << 24)
    known = bench.known()
    assert known[:17] == b"\1" * 16 + b"\0"
    assert resource_usage(os.getpid()).anonymous_kib - before < len(known) / 1024 / 4


def test_digests_beyond_guest_memory_are_ignored(bench: Bench) -> None:
    payload = (4).to_bytes(8, "little") + bytes(16)
    header = frames.seal(Header(Kind.DIGESTS, 7, 1, flags=1), payload, bench.session.key)
    bench.link.answers = [(header, payload)]
    bench.sender.fetch_digests(bench.session, 4)
    assert bench.reports.get(timeout=TIMEOUT) == ReplicaDigests(None)


def test_digests_are_skipped_when_out_of_memory(bench: Bench) -> None:
    """A fatal error would end every new engine for as long as the secondary has an image."""
    bench.sender.fetch_digests(bench.session, 1 << 50)
    assert bench.reports.get(timeout=TIMEOUT) == ReplicaDigests(None)
    assert bench.fatal.empty()


def test_unexpected_error_on_sender_thread_is_fatal() -> None:
    bench = Bench()
    bench.link.send = lambda *_, **__: 1 / 0  # type: ignore[assignment,method-assign]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert isinstance(bench.fatal.get(timeout=TIMEOUT), ZeroDivisionError)
    bench.sender.close()


# -------------------------------------------------------------------- compression


class FakeCompressor:
    """A compressor that turns each frame of pages into 40 bytes, and records all calls."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def begin(self, *, final: bool) -> None:
        self.calls.append("begin")

    def compress(self, frame: Frame) -> bytes | None:
        self.calls.append("compress")
        return bytes(40) if frame.kind is Kind.PAGES else None

    def sent(self, ns: int) -> None:
        assert ns > 0
        self.calls.append("sent")

    def invalidate_cache(self) -> None:
        self.calls.append("invalidate_cache")

    def close(self) -> None:
        self.calls.append("close")


@pytest.fixture
def compressor(bench: Bench) -> FakeCompressor:
    bench.sender._compressor = fake = FakeCompressor()  # type: ignore[assignment]  # a fake
    return fake


def large(bench: Bench) -> StagedPart:
    payloads = [b"a" * 800, b"b" * 80]
    made = [
        Frame(kind, memoryview(payload), bench.session.key.digest(payload))
        for kind, payload in zip((Kind.PAGES, Kind.ZERO), payloads, strict=True)
    ]
    return StagedPart(None, made)


def test_disk_writes_are_compressed_unless_incompressible(bench: Bench) -> None:
    bench.sender._compressor, key = create_compressor("auto", 1 << 20), bench.session.key
    payloads = [written(0, 0, b"a commit" * 1024), written(0, 0, Random(1).randbytes(8192))]
    frames = [Frame(Kind.WRITES, memoryview(payload), key.digest(payload)) for payload in payloads]
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), StagedPart(None, frames))
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)
    (first, packed), (second, plain), end = bench.link.sent
    assert (first.kind, second.kind) == (Kind.COMPRESSED_WRITES, Kind.WRITES)
    assert len(packed) < 512
    assert [WritesCodec().unpack(packed, key), plain] == payloads
    assert PartEnd.unpack(*end).nbytes == sum(map(len, payloads))


def test_compressed_part_reports_original_size(bench: Bench, compressor: FakeCompressor) -> None:
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), large(bench))
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)
    assert [(header.kind, len(payload)) for header, payload in bench.link.sent] == [
        (Kind.COMPRESSED, 40),
        (Kind.ZERO, 80),
        (Kind.PART_END, 16),
    ]
    assert PartEnd.unpack(*bench.link.sent[-1]) == PartEnd(2, True, 880)
    assert all(bench.session.key.digest(payload) == header.digest for header, payload in bench.link.sent)
    assert (bench.staged, bench.nbytes) == (880 + 16, 120 + 16)
    assert compressor.calls == ["begin", "compress", "compress", "sent"]


@pytest.mark.parametrize("ranges", [((0, 0),), EVERYTHING], ids=["a frame", "all"])
def test_retransmission_is_uncompressed(
    bench: Bench, compressor: FakeCompressor, ranges: tuple[tuple[int, int], ...]
) -> None:
    """The primary no longer knows which pages the secondary has."""
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True, ranges=ranges), large(bench))
    assert bench.reports.get(timeout=TIMEOUT) == Sent(5, 0)
    assert bench.link.sent[0][0].kind is Kind.PAGES
    assert compressor.calls == ["invalidate_cache"]


PAGES = {pfn: bytes([pfn]) * 4096 for pfn in (1, 2, 3)}


def transmit(bench: Bench, send: SendPart, part: StagedPart) -> PartEnd:
    bench.sender._compressor = bench.sender._compressor or create_compressor("always", 1 << 20)
    bench.link.sent.clear()
    bench.sender.send(bench.session, send, part)
    assert bench.reports.get(timeout=TIMEOUT) == Sent(send.epoch, send.part)
    return PartEnd.unpack(*bench.link.sent[-1])


@pytest.mark.parametrize(
    ("final", "session", "epoch", "part", "omitted"),
    [
        pytest.param(True, 7, 6, 0, True, id="next epoch"),
        pytest.param(False, 7, 5, 1, True, id="next part"),
        pytest.param(False, 7, 6, 0, False, id="aborted epoch"),
        pytest.param(True, 7, 5, 0, False, id="same part"),
        pytest.param(True, 8, 6, 0, False, id="new session"),
    ],
)
def test_pages_are_omitted_only_on_top_of_the_part_that_sent_them(
    bench: Bench, final: bool, session: int, epoch: int, part: int, omitted: bool
) -> None:
    transmit(bench, SendPart(0, 5, 0, final=final), StagedPart(arena_of(PAGES)))
    bench.session = replace(bench.session, number=session)
    end = transmit(bench, SendPart(0, epoch, part, final=True), StagedPart(arena_of(PAGES)))
    assert end.frames == (0 if omitted else 1)
    assert bench.staged > 2 * len(PAGES) * 4096


def test_retransmission_has_the_pages_of_the_first_transmission(bench: Bench) -> None:
    transmit(bench, SendPart(0, 5, 0, final=True), StagedPart(arena_of(PAGES)))
    changed = {3: b"x" * 4096}
    part = StagedPart(arena_of(PAGES | changed))
    end = transmit(bench, SendPart(0, 6, 0, final=True), part)
    assert transmit(bench, SendPart(0, 6, 0, final=True, ranges=EVERYTHING), part) == end
    assert pages_of(payload for _, payload in bench.link.sent[:-1]) == changed


def test_retransmission_of_a_corrupted_arena_is_rejected(bench: Bench) -> None:
    arena = arena_of(PAGES)
    part = StagedPart(arena)
    transmit(bench, SendPart(0, 5, 0, final=True), part)
    arena._memory[arena._memory.find(PAGES[2])] ^= 1
    transmit(bench, SendPart(0, 5, 0, final=True, ranges=EVERYTHING), part)
    with pytest.raises(frames.FrameError, match="digest"):
        frames.check_digest(*bench.link.sent[0], bench.session.key)


NR_PFNS = 400  # a part has up to two records
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "g", NR_PFNS, NR_PFNS, "fake", HostIdentity("boot", 1, 1))
ZEROS = bytes(4096)
# Few contents, so that pages often revert to a cached one. None: ballooned out.
CONTENTS = [None, ZEROS, b"a" * 4096, b"a" * 4095 + b"b", b"b" + b"a" * 4095, Random(1).randbytes(4096)]


def staged(pages: dict[int, bytes | None], key: DigestKey, *, final: bool) -> StagedPart:
    payloads = {
        Kind.ZERO: array("Q", [pfn for pfn, page in pages.items() if page == ZEROS]).tobytes(),
        Kind.UNPOPULATED: array("Q", [0xF << 60 | pfn for pfn, page in pages.items() if page is None]).tobytes(),
        Kind.CONTEXT: record(RecordType.HVM_CONTEXT, b"registers") if final else b"",
    }
    return StagedPart(
        arena_of({pfn: page for pfn, page in pages.items() if page and page != ZEROS}),
        [Frame(kind, memoryview(payload), key.digest(payload)) for kind, payload in payloads.items() if payload],
    )


def deliver(bench: Bench, assembler: EpochAssembler, send: SendPart, part: StagedPart, chance: Random) -> Part:
    """Send a part over a link that loses frames, until it is complete. The compressor is sometimes replaced."""
    while True:
        if chance.random() < 0.05:
            mode, cache_bytes = chance.choice(["off", "auto", "always"]), chance.choice([1 << 18, 4 << 20])
            bench.sender.set_compressor(create_compressor(mode, cache_bytes))
        bench.link.sent.clear()
        bench.sender.send(bench.session, send, part)
        assert bench.reports.get(timeout=TIMEOUT) == Sent(send.epoch, send.part)
        for frame in bench.link.sent:
            if chance.random() > 0.04 and isinstance(complete := assembler.frame(*frame), Part):
                return complete
        missing = assembler.query(send.epoch, send.part)
        assert isinstance(missing, Missing)
        send = replace(send, ranges=missing.ranges)


@pytest.mark.parametrize(("seed", "precopy_pages"), [(0, NR_PFNS), (1, 60)], ids=["in memory", "spilled"])
def test_replica_equals_guest_despite_losses_aborts_and_ballooning(bench: Bench, seed: int, precopy_pages: int) -> None:
    chance, key, budget = Random(seed), bench.session.key, Budget(64 << 20)
    bench.sender.set_compressor(create_compressor("always", 4 << 20))
    assembler = EpochAssembler(INFO, key, budget, first_epoch=1)
    guest: dict[int, bytes | None] = {}
    pending: set[int] = set()
    with closing(local_replica(INFO.uuid, NR_PFNS, Budget(precopy_pages * 4096))) as replica:
        for epoch in range(1, 40):
            aborted, parts, unacked = chance.random() < 0.2, chance.randint(1, 3), set[int]()
            for number in range(parts):
                dirty = pending.union(chance.sample(range(NR_PFNS), chance.choice([1, 50, NR_PFNS])))
                guest |= {pfn: chance.choice(CONTENTS) for pfn in dirty if pfn not in guest or chance.random() < 0.3}
                pending, unacked, final = set(), unacked | dirty, number == parts - 1 and not aborted
                content = staged({pfn: guest[pfn] for pfn in dirty}, key, final=final)
                part = deliver(bench, assembler, SendPart(0, epoch, number, final), content, chance)
                replica.decompress(part, key)
                replica.admit(part, key)
                assembler.acked(epoch, number, final=final)
                part.memory.release()
            if aborted:
                pending = unacked
                continue
            replica.commit(part, key)
            found = {
                pfn: data[i * 4096 : (i + 1) * 4096] for pfns, data in replica.pages() for i, pfn in enumerate(pfns)
            }
            assert [pfn for pfn, page in guest.items() if found.get(pfn) != page] == []


def test_discard_invalidates_cache(bench: Bench, compressor: FakeCompressor) -> None:
    bench.link.flushed.clear()
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), large(bench))
    assert bench.link.waiting.wait(TIMEOUT)
    assert bench.sender.discard(TIMEOUT)
    assert compressor.calls == ["begin", "compress", "compress", "invalidate_cache"]


def test_failed_send_is_not_measured(bench: Bench, compressor: FakeCompressor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 0.0)
    bench.link.flushed.clear()
    bench.sender.send(bench.session, SendPart(0, 5, 0, final=True), large(bench))
    assert isinstance(bench.reports.get(timeout=TIMEOUT), SendFailed)
    assert compressor.calls == ["begin", "compress", "compress"]


def test_digest_has_sixteen_bytes() -> None:
    assert len(NO_DIGEST) == 16
