"""The thin parts of the primary: who owns dirt, the shipper's thread, the watchdog."""

from __future__ import annotations

import errno
import mmap
import os
import queue
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.native import DigestKey
from checkpointd.primary.machine.events import SendFailed, SendPart, Sent
from checkpointd.primary.machine.next_epoch import PrecopyBudget
from checkpointd.primary.memory import capture
from checkpointd.primary.memory.audit import WAIT_NS
from checkpointd.primary.memory.capture import Frame, MemoryCapture
from checkpointd.primary.memory.dirty import DirtySet
from checkpointd.primary.send import ReplicaDigests, Sender, SendSession, sender
from checkpointd.primary.watchdog import Watchdog
from checkpointd.util.errors import CheckpointdError, EngineStalledError
from checkpointd.util.problem import Problem
from checkpointd.wire import frames
from checkpointd.wire.frames import AUDIT_ENTRY, NO_DIGEST, Header, Kind, PartEnd
from checkpointd.wire.messages import EVERYTHING
from tests.support.fakes.hypervisor import EXTENT, KEY, PAGE, SECOND, Guest, text
from tests.support.oracles.resources import resource_usage

PFNS = 200
PATIENCE = 30.0  # s


# -------------------------------------------------------------------- epochs


def taker_of(guest: Guest, audit_pages: int) -> MemoryCapture:
    return MemoryCapture(
        guest.table,
        guest.nr_pfns,
        KEY,
        arenas=1,
        arena_pages=64,
        mapping_budget=EXTENT * PAGE,
        audit_pages=audit_pages,
        suspend_timeout_ns=SECOND,
    )


def test_clean_pages_are_audited_unless_a_later_log_has_them(
    make_guest: Callable[..., Guest], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0
    monkeypatch.setattr(capture, "time", SimpleNamespace(monotonic_ns=lambda: now))
    guest = make_guest()
    taker = taker_of(guest, audit_pages=4)

    def take(*written: int) -> set[int]:
        """Pfns that are audited with an epoch of these pages."""
        for pfn in written:
            guest.write(pfn, text(pfn, now))
        assert taker.take(0).status == 0
        audits = [frame.payload for frame in taker.frames(0) if frame.kind is Kind.AUDIT]
        taker.dirty.complete_epoch(0)
        return {pfn for part in audits for pfn, _ in AUDIT_ENTRY.iter_unpack(part)}

    assert take(1, 2, 3) == set()
    assert take() == set(), "here their digests are taken"
    assert take(2) == set()
    now = 2 * WAIT_NS
    assert take() == {1, 3}
    taker.close()


def test_a_guest_that_stops_after_its_pause_was_given_up_goes_on(guest: Guest) -> None:
    """The standby is lost meanwhile, so there is no next pause whose end would resume the guest."""
    taker = taker_of(guest, audit_pages=0)
    taker.maintain()
    assert guest.journal() == "Rp", "a dead engine may have asked it"
    guest.fail("suspend", error=errno.ETIMEDOUT, late=True)
    assert taker.take(0).step == "suspend"
    guest.journal()
    taker.maintain()
    taker.maintain()
    assert guest.journal() == "RpRp"
    assert taker.take(0).status == 0
    guest.journal()
    taker.maintain()
    assert guest.journal() == "p"
    guest.fail("suspend", error=errno.EBUSY)
    assert taker.take(0).step == "suspend"
    guest.fail("resume", error=errno.ESHUTDOWN)  # it stands for somebody else
    guest.journal()
    taker.maintain()
    taker.maintain()
    assert guest.journal() == "Rpp"
    taker.close()


# -------------------------------------------------------------------- dirty


@given(
    st.lists(st.tuples(st.sampled_from(["stage", "keep", "settle", "requeue_all"]), st.sets(st.integers(0, PFNS - 1))))
)
def test_a_bit_is_somewhere_until_its_epoch_is_settled(steps: list[tuple[str, set[int]]]) -> None:
    dirty = DirtySet(PFNS, 1)
    owed: set[int] = set()
    for step, pages in steps:
        carried = dirty.carried[0]
        match step:
            case "stage" if not set(carried):
                for page in pages:
                    dirty.pending.add(page)
                owed |= pages
                carried.update(dirty.pending)
                dirty.pending.clear()
            case "keep":
                dirty.retain(0)
            case "settle":
                owed -= set(carried) | set(dirty.unsettled)
                dirty.complete_epoch(0)
            case "requeue_all":
                dirty.requeue_all()
                assert set(dirty.pending) == owed
        assert set(dirty.pending) | set(carried) | set(dirty.unsettled) == owed


def test_beginning_anew_owes_every_page() -> None:
    dirty = DirtySet(PFNS, 2)
    dirty.mark_all()
    assert dirty.pending.count() == PFNS


# -------------------------------------------------------------------- live rounds


def test_rounds_go_on_while_they_gain_and_until_half_an_arena_is_left() -> None:
    rounds = PrecopyBudget(800, 10_000)
    assert [rounds.converged(800, left) for left in (4000, 2000, 600, 401, 400)] == [False, False, False, False, True]


def test_a_guest_that_writes_as_fast_as_it_is_copied_is_stopped_for_what_fits() -> None:
    rounds = PrecopyBudget(800, 100_000)
    assert [rounds.converged(800, left) for left in (4000, 701, 705, 690, 690)] == [False, False, False, False, True]
    assert not rounds.exhausted


def test_a_guest_that_writes_faster_than_it_is_copied_uses_the_rounds_up() -> None:
    rounds = PrecopyBudget(800, 2000)
    for used_up in (False, False, True):
        assert not rounds.converged(800, 900)
        assert rounds.exhausted is used_up


# -------------------------------------------------------------------- shipping


class FakeLink:
    """Takes frames until it is told to be stuck, or that the last of them does not arrive."""

    def __init__(self) -> None:
        self.sent: list[tuple[Header, bytes]] = []
        self.room = threading.Event()
        self.free = threading.Event()
        self.room.set()
        self.free.set()
        self.tried = threading.Event()
        self.waiting = threading.Event()
        self.closed = 0
        self.confirmed = self.round_trip_ns = 0
        self.problem: Problem | None = None
        self.answers: list[tuple[Header, bytes]] = []

    def send(self, header: Header, payload: bytes | memoryview = b"", *, timeout_s: float) -> bool:
        self.tried.set()
        if not self.room.wait(timeout_s):
            return False
        self.sent.append((header, bytes(payload)))
        return True

    def flush(self, timeout_s: float) -> bool:
        self.waiting.set()
        return self.free.wait(timeout_s)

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
        self.shipper = Sender(self.link, self.reports.put, self.fatal.put, self._count)  # type: ignore[arg-type] # a fake
        self.shipper.start()

    def _count(self, staged: int, nbytes: int) -> None:
        self.staged += staged
        self.nbytes += nbytes

    def known(self) -> mmap.mmap:
        report = self.reports.get(timeout=PATIENCE)
        assert isinstance(report, ReplicaDigests)
        assert report.digests is not None
        return report.digests

    def frames(self) -> list[Frame]:
        payloads = [b"a" * 16, b"b" * 24]
        return [Frame(Kind.PAGES, memoryview(payload), self.session.key.digest(payload)) for payload in payloads]


@pytest.fixture
def bench() -> Iterator[Bench]:
    before = set(threading.enumerate())
    made = Bench()
    yield made
    made.shipper.close()
    assert made.link.closed
    assert made.fatal.empty()
    assert set(threading.enumerate()) <= before  # one of an earlier test may have ended meanwhile


def test_a_part_goes_out_in_order_and_ends_with_its_sum(bench: Bench) -> None:
    bench.shipper.send(bench.session, SendPart(0, 5, 1, final=True), bench.frames())
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 1)
    headers = [header for header, _ in bench.link.sent]
    assert [(h.kind, h.epoch, h.part, h.sequence) for h in headers] == [
        (Kind.PAGES, 5, 1, 0),
        (Kind.PAGES, 5, 1, 1),
        (Kind.PART_END, 5, 1, 2),
    ]
    assert PartEnd.unpack(*bench.link.sent[-1]) == PartEnd(2, True, 40)
    assert all(bench.session.key.digest(payload) == header.digest for header, payload in bench.link.sent)
    assert bench.nbytes == 40 + 16


def test_only_what_is_missing_is_shipped_again(bench: Bench) -> None:
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True, ranges=((1, 1),)), bench.frames())
    bench.reports.get(timeout=PATIENCE)
    assert [header.sequence for header, _ in bench.link.sent] == [1, 2]


def test_of_a_part_that_is_broken_off_only_its_end_follows(bench: Bench) -> None:
    bench.link.room.clear()
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.link.tried.wait(PATIENCE)
    bench.shipper.abort_part(5, 0)
    bench.link.room.set()
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)
    assert [header.sequence for header, _ in bench.link.sent] == [0, 2]
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True, ranges=EVERYTHING), bench.frames())
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)
    assert [header.sequence for header, _ in bench.link.sent] == [0, 2, 0, 1, 2]


def test_a_part_is_not_reported_before_all_of_it_has_arrived(bench: Bench) -> None:
    bench.link.free.clear()
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.link.waiting.wait(PATIENCE)
    assert bench.reports.empty()
    bench.link.free.set()
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)


def test_discarding_interrupts_a_stuck_send_and_reports_nothing(bench: Bench) -> None:
    bench.link.room.clear()
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.link.tried.wait(PATIENCE)
    assert bench.shipper.discard(PATIENCE)
    assert bench.link.closed == 1
    assert bench.reports.empty()
    bench.link.room.set()
    bench.shipper.send(bench.session, SendPart(0, 6, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=PATIENCE) == Sent(6, 0)


def test_a_part_that_cannot_go_on_is_reported_and_its_connection_ends(bench: Bench) -> None:
    bench.link.send = Mock(side_effect=CheckpointdError("out of its bounds"))  # type: ignore[method-assign]
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=PATIENCE) == SendFailed(5, 0, "out of its bounds")
    assert bench.link.closed == 1


def test_a_part_of_which_nothing_arrives_any_more_is_cut_short(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next connection is a new one, on which the secondary says what it misses."""
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 2 * sender.POLL_INTERVAL)
    bench.link.free.clear()
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    failed = bench.reports.get(timeout=PATIENCE)
    assert isinstance(failed, SendFailed)
    assert "the secondary is not reading" in failed.error
    assert bench.link.closed == 1


def test_a_slow_link_is_no_dead_one(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody gives a part up while something of it still arrives."""
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 2 * sender.POLL_INTERVAL)
    flushes = iter([False] * 10 + [True])

    def slowly(timeout_s: float) -> bool:
        bench.link.confirmed += 1
        return next(flushes)

    bench.link.flush = slowly  # type: ignore[method-assign]
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)
    assert bench.shipper.confirmed_bytes == 11


def test_a_connection_may_take_as_long_as_its_handshake_may(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a link that is slow enough would be dialled again and again."""
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 2 * sender.POLL_INTERVAL)
    send, tries = bench.link.send, iter(range(10))

    def connecting(header: Header, payload: bytes | memoryview = b"", *, timeout_s: float) -> bool:
        bench.link.problem = None if next(tries, None) is None else Problem("unreachable", "no connection")
        return not bench.link.problem and send(header, payload, timeout_s=timeout_s)

    bench.link.send = connecting  # type: ignore[method-assign]
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)


def test_discarding_does_not_wait_for_the_rest_of_a_part(bench: Bench) -> None:
    """A large part takes longer than the engine waits, also if the link always has room."""
    seen = threading.Event()
    more = threading.Event()
    send = bench.link.send

    def one(*arguments: Any, **options: Any) -> bool:
        send(*arguments, **options)
        seen.set()
        return more.wait(PATIENCE)

    bench.link.send = one  # type: ignore[method-assign]
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert seen.wait(PATIENCE)
    bench.shipper._discarding.set()  # as abandon() begins
    more.set()
    assert bench.shipper.discard(PATIENCE)
    assert len(bench.link.sent) == 1
    assert bench.reports.empty()


def test_digests_are_gathered_until_the_last_frame(bench: Bench) -> None:
    def answer(first: int, pages: int, *, last: bool) -> tuple[Header, bytes]:
        payload = first.to_bytes(8, "little") + bytes([first + 1]) * 16 * pages
        return frames.seal(Header(Kind.DIGESTS, 7, 1, flags=int(last)), payload, bench.session.key), payload

    bench.link.answers = [answer(0, 2, last=False), answer(2, 1, last=True)]
    bench.shipper.fetch_digests(bench.session, 4)
    known = bench.known()
    assert known[:] == b"\1" * 32 + b"\3" * 16 + bytes(16)


def test_digests_take_memory_only_where_there_are_some(bench: Bench) -> None:
    """Touching all of the memory took a slow host seconds in which no other thread ran, and its watcher killed the
    engine.
    """
    payload = bytes(8) + b"\1" * 16
    header = frames.seal(Header(Kind.DIGESTS, 7, 1, flags=1), payload, bench.session.key)
    bench.link.answers = [(header, payload)]
    before = resource_usage(os.getpid()).anonymous_kib
    bench.shipper.fetch_digests(bench.session, 1 << 24)
    known = bench.known()
    assert known[:17] == b"\1" * 16 + b"\0"
    assert resource_usage(os.getpid()).anonymous_kib - before < len(known) / 1024 / 4


def test_digests_that_do_not_fit_are_given_up(bench: Bench) -> None:
    payload = (4).to_bytes(8, "little") + bytes(16)
    header = frames.seal(Header(Kind.DIGESTS, 7, 1, flags=1), payload, bench.session.key)
    bench.link.answers = [(header, payload)]
    bench.shipper.fetch_digests(bench.session, 4)
    assert bench.reports.get(timeout=PATIENCE) == ReplicaDigests(None)


def test_digests_for_which_there_is_no_memory_are_done_without(bench: Bench) -> None:
    """Every engine that came would end by it, as long as the standby has an image."""
    bench.shipper.fetch_digests(bench.session, 1 << 50)
    assert bench.reports.get(timeout=PATIENCE) == ReplicaDigests(None)
    assert bench.fatal.empty()


def test_a_mistake_on_its_thread_is_fatal_not_silent() -> None:
    bench = Bench()
    bench.link.send = lambda *_, **__: 1 / 0  # type: ignore[assignment,method-assign]
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), bench.frames())
    assert isinstance(bench.fatal.get(timeout=PATIENCE), ZeroDivisionError)
    bench.shipper.close()


# -------------------------------------------------------------------- watchdog


def test_the_watchdog_ends_a_process_without_progress() -> None:
    ended: queue.Queue[int] = queue.Queue()
    told = threading.Event()
    watchdog = Watchdog(lambda: 0.01, lambda: 1, ended.put, poll_interval=0.001, write_report=told.set)
    watchdog.start()
    assert ended.get(timeout=PATIENCE) == EngineStalledError.exit_code
    assert told.wait(PATIENCE)
    watchdog.stop()


def test_the_watchdog_ends_a_process_that_has_no_thread_left_for_last_words(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: queue.Queue[int] = queue.Queue()
    watchdog = Watchdog(lambda: 0.01, lambda: 1, ended.put, poll_interval=0.001)
    start = threading.Thread.start

    def only_the_watchdog(thread: threading.Thread) -> None:
        if thread.name != "watchdog":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", only_the_watchdog)
    watchdog.start()
    assert ended.get(timeout=PATIENCE) == EngineStalledError.exit_code
    watchdog.stop()


def test_the_watchdog_leaves_progress_alone() -> None:
    ended: queue.Queue[int] = queue.Queue()
    looks = iter(range(10**9))
    seen = threading.Event()

    def progress() -> int:
        look = next(looks)
        if look > 5:
            seen.set()
        return look

    watchdog = Watchdog(lambda: 0.001, progress, ended.put, poll_interval=0.001)
    watchdog.start()
    assert seen.wait(PATIENCE)
    watchdog.stop()
    assert ended.empty()


def test_digests_have_sixteen_octets() -> None:
    assert len(NO_DIGEST) == 16


# -------------------------------------------------------------------- a shipper that reduces


class Reduced:
    """A reducer that makes one byte of each frame of pages, and notes each call."""

    def __init__(self) -> None:
        self.told: list[str] = []

    def begin(self, *, final: bool) -> None:
        self.told.append("begin")

    def compress(self, frame: Frame) -> bytes | None:
        self.told.append("compress")
        return bytes(40) if frame.kind is Kind.PAGES else None

    def sent(self, ns: int) -> None:
        assert ns > 0
        self.told.append("sent")

    def invalidate_cache(self) -> None:
        self.told.append("distrust")

    def refused(self) -> None:
        self.told.append("refused")

    def close(self) -> None:
        self.told.append("close")


@pytest.fixture
def reducing(bench: Bench) -> Reduced:
    bench.shipper._compressor = reducer = Reduced()  # type: ignore[assignment]  # a fake
    return reducer


def large(bench: Bench) -> list[Frame]:
    payloads = [b"a" * 800, b"b" * 80]
    return [
        Frame(kind, memoryview(payload), bench.session.key.digest(payload))
        for kind, payload in zip((Kind.PAGES, Kind.ZERO), payloads, strict=True)
    ]


def test_a_reduced_part_counts_as_what_it_stands_for(bench: Bench, reducing: Reduced) -> None:
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), large(bench))
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)
    assert [(header.kind, len(payload)) for header, payload in bench.link.sent] == [
        (Kind.COMPRESSED, 40),
        (Kind.ZERO, 80),
        (Kind.PART_END, 16),
    ]
    assert PartEnd.unpack(*bench.link.sent[-1]) == PartEnd(2, True, 880)
    assert all(bench.session.key.digest(payload) == header.digest for header, payload in bench.link.sent)
    assert (bench.staged, bench.nbytes) == (880 + 16, 120 + 16)
    assert reducing.told == ["begin", "compress", "compress", "sent"]


@pytest.mark.parametrize(
    ("ranges", "told"), [(((0, 0),), ["distrust"]), (EVERYTHING, ["distrust", "refused"])], ids=["a frame", "all"]
)
def test_what_is_shipped_again_goes_as_it_is(
    bench: Bench, reducing: Reduced, ranges: tuple[tuple[int, int], ...], told: list[str]
) -> None:
    """Pages travel unreduced the second time, because the engine does not know any more what the standby holds."""
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True, ranges=ranges), large(bench))
    assert bench.reports.get(timeout=PATIENCE) == Sent(5, 0)
    assert bench.link.sent[0][0].kind is Kind.PAGES
    assert reducing.told == told


def test_an_abandoned_part_is_forgotten(bench: Bench, reducing: Reduced) -> None:
    bench.link.free.clear()
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), large(bench))
    assert bench.link.waiting.wait(PATIENCE)
    assert bench.shipper.discard(PATIENCE)
    assert reducing.told == ["begin", "compress", "compress", "distrust"]


def test_a_part_that_was_cut_short_teaches_nothing(
    bench: Bench, reducing: Reduced, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "SEND_TIMEOUT", 0.0)
    bench.link.free.clear()
    bench.shipper.send(bench.session, SendPart(0, 5, 0, final=True), large(bench))
    assert isinstance(bench.reports.get(timeout=PATIENCE), SendFailed)
    assert reducing.told == ["begin", "compress", "compress"]
