"""EpochAssembler with reordered, lost, duplicated and corrupt frames."""

from __future__ import annotations

import random
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.native import DigestKey
from checkpointd.secondary.receive.assembler import FRAME_OVERHEAD, PART_END_ONLY, EpochAssembler
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import (
    AUDIT,
    CONTEXT,
    DEVICES,
    PAGES,
    SECTIONS,
    UNPOPULATED,
    WRITES,
    ZERO,
    Part,
)
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.wire.compression import FrameCodec, ZstdCodec
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, U32_MAX, FrameError, Header, Kind, PartEnd, seal
from checkpointd.wire.messages import Ack, Missing
from checkpointd.wire.stream.libxl import Emulator, EmulatorId, LibxlType
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.oracles.deltas import entry

INFO = DomainInfo(
    "12345678-1234-4234-8234-123456789abc",
    4,
    "g",
    1000,
    1000,
    "fake",
    HostIdentity("boot", 1, 1),
    disks={"xvda": 4096, "xvdb": 8192},
)
KEY = DigestKey(bytes(range(32)))
Frame = tuple[Header, bytes]
LATER = Missing(1, 0, ())
ALL_OF_8 = Missing(1, 0, ((0, 14),))  # a_part(kinds=8), whose end is here already
TAIL = record(RecordType.HVM_CONTEXT, b"registers" * 9)
MODEL = record(LibxlType.EMULATOR_CONTEXT, Emulator(EmulatorId.QEMU_UPSTREAM, 0, b"QEVM" * 9).pack())
PACKED = ZstdCodec().compress(MODEL)


def words(*pfns: int) -> bytes:
    return struct.pack(f"<{len(pfns)}Q", *pfns)


def pages(*pfns: int, content: int = 7) -> bytes:
    head = struct.pack("<II", len(pfns), 0) + words(*pfns)
    return record(RecordType.PAGE_DATA, head + bytes([content]) * 4096 * len(pfns))


def frame(kind: Kind, payload: bytes, epoch: int = 1, part: int = 0, sequence: int = 0) -> Frame:
    header = Header(kind, 1, 1, epoch=epoch, part=part, sequence=sequence)
    return seal(header, payload, KEY), payload


def a_part(epoch: int = 1, part: int = 0, *, final: bool = True, kinds: int = 3, start: int = 0) -> list[Frame]:
    """Frames of a part with PART_END last."""
    content = [(Kind.PAGES, pages(start + i)) for i in range(kinds)]
    content += [(Kind.ZERO, words(500, 501)), (Kind.UNPOPULATED, words(0xF << 60 | 600))]
    if final:
        content += [(Kind.CONTEXT, TAIL[:16]), (Kind.CONTEXT, TAIL[16:])]
        content += [(Kind.DEVICES, PACKED[:16]), (Kind.DEVICES, PACKED[16:])]
        content += [(Kind.AUDIT, words(5) + bytes(16))]
    frames = [frame(kind, payload, epoch, part, sequence) for sequence, (kind, payload) in enumerate(content)]
    nbytes = sum(len(payload) for _, payload in frames)
    end = PartEnd(len(frames), final, nbytes).pack()
    return [*frames, frame(Kind.PART_END, end, epoch, part, len(frames))]


class Bench:
    """An assembler whose reservations are all accounted for at the end."""

    def __init__(self, limit: int = 1 << 20, *, urgent: bool = False, beside: Bench | None = None) -> None:
        """`beside`: another one, whose budget they share."""
        self.budget: Budget = beside.budget.account() if beside else Budget(limit)
        self.others = Reservation(self.budget.account())  # memory that other guests have
        self.assembler = EpochAssembler(INFO, KEY, self.budget, first_epoch=1, urgent=lambda: urgent)
        self.parts: list[Part] = []

    def feed(self, *frames: Frame) -> list[Part | Missing | Ack]:
        answers = []
        for header, payload in frames:
            answer = self.assembler.frame(header, payload)
            if isinstance(answer, Part):
                self.parts.append(answer)
            if answer is not None:
                answers.append(answer)
        return answers

    def ack(self, part: Part) -> Part | Missing | None:
        if isinstance(following := self.assembler.acked(Ack(part.epoch, part.number, part.final)), Part):
            self.parts.append(following)
        return following

    def close(self) -> None:
        for part in self.parts:
            part.memory.release()
        self.others.release()
        self.assembler.discard()
        assert self.budget.used == 0


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.close()


def check(part: Part, frames: list[Frame]) -> None:
    def of(kind: Kind) -> list[bytes]:
        return [payload for header, payload in frames if header.kind is kind]

    assert part[PAGES] == of(Kind.PAGES)
    assert part[ZERO] == of(Kind.ZERO)
    assert part[UNPOPULATED] == of(Kind.UNPOPULATED)
    assert part[CONTEXT] == b"".join(of(Kind.CONTEXT))
    assert part[DEVICES] == (MODEL if part.final else b"")
    assert part[AUDIT] == b"".join(of(Kind.AUDIT))


def test_part_is_complete_only_with_last_frame(bench: Bench) -> None:
    frames = a_part()
    assert bench.feed(*frames[:-1]) == []
    (complete,) = bench.feed(frames[-1])
    assert isinstance(complete, Part)
    assert (complete.epoch, complete.number, complete.final) == (1, 0, True)
    check(complete, frames)
    assert bench.budget.used == complete.memory.size


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32))
def test_reordered_lost_and_duplicated_frames_yield_same_part(seed: int) -> None:
    """The sender resends what MISSING lists."""
    dice = random.Random(seed)
    bench = Bench()
    frames = a_part(kinds=8)
    by_sequence = {header.sequence: (header, payload) for header, payload in frames}
    waiting = [*frames, *dice.sample(frames[:-1], 3)]
    dice.shuffle(waiting)
    for _ in range(20):
        for header, payload in waiting:
            if dice.random() < 0.3:
                continue
            bench.feed((header, payload))
        if bench.parts:
            break
        answer = bench.assembler.query(1, 0)
        assert isinstance(answer, Missing)
        reply = {
            sequence for sequence in by_sequence if any(first <= sequence <= last for first, last in answer.ranges)
        }
        waiting = [by_sequence[sequence] for sequence in reply]
        dice.shuffle(waiting)
    assert len(bench.parts) == 1
    check(bench.parts[0], frames)
    assert bench.feed(*frames) == []  # a part is returned only once
    bench.close()


def test_part_end_with_gaps_lists_them(bench: Bench) -> None:
    frames = a_part(kinds=6)
    end = len(frames) - 1
    kept = [frames[i] for i in (0, 1, 4, 7)]
    (reply,) = bench.feed(*kept, frames[-1])
    assert reply == Missing(1, 0, ((2, 3), (5, 6), (8, end - 1)))


def test_query_before_part_end_lists_open_range(bench: Bench) -> None:
    frames = a_part()
    bench.feed(frames[0], frames[2])
    assert bench.assembler.query(1, 0) == Missing(1, 0, ((1, 1), (3, U32_MAX)))
    assert bench.assembler.query(7, 0) == Missing(7, 0, ((0, U32_MAX),))


def test_part_beyond_the_next_is_rejected(bench: Bench) -> None:
    precopy, last = a_part(part=0, final=False), a_part(part=1)
    (complete,) = bench.feed(*precopy)
    assert isinstance(complete, Part)
    assert not complete.final
    with pytest.raises(FrameError, match="part 0 is not acked"):
        bench.feed(a_part(part=2)[0])
    bench.ack(complete)
    (complete,) = bench.feed(*last)
    assert isinstance(complete, Part)
    assert (complete.number, complete.final) == (1, True)


def test_planted_no_ack_before_complete(bench: Bench) -> None:
    """A query for an incomplete or unacked part is never answered with an ack."""
    frames = a_part()
    for header, payload in frames[:-1]:
        bench.feed((header, payload))
        assert isinstance(bench.assembler.query(1, 0), Missing)
    (complete,) = bench.feed(frames[-1])
    assert bench.assembler.query(1, 0) is None
    assert bench.feed(frames[-1]) == []
    assert isinstance(complete, Part)
    bench.ack(complete)
    assert bench.assembler.query(1, 0) == Ack(1, 0, final=True)


def test_lost_ack_is_repeated(bench: Bench) -> None:
    precopy, last = a_part(part=0, final=False), a_part(part=1)
    for frames in (precopy, last):
        (complete,) = bench.feed(*frames)
        assert isinstance(complete, Part)
        bench.ack(complete)
        assert bench.feed(*frames) == [Ack(1, complete.number, complete.final)]
    assert bench.assembler.query(1, 0) == Ack(1, 0, final=False)
    assert bench.assembler.query(1, 1) == Ack(1, 1, final=True)


def test_higher_epoch_discards_partial_epoch(bench: Bench) -> None:
    bench.feed(*a_part(1, kinds=5)[:-1])
    frames = a_part(2, kinds=1, start=40)
    (complete,) = bench.feed(*frames)
    assert isinstance(complete, Part)
    check(complete, frames)
    assert bench.assembler.discarded == 1
    assert bench.feed(*a_part(1)) == []  # the past
    assert bench.budget.used == complete.memory.size


def test_epoch_before_session_is_ignored() -> None:
    budget = Budget(1 << 20)
    assembler = EpochAssembler(INFO, KEY, budget, first_epoch=10)
    for header, payload in a_part(9):
        assert assembler.frame(header, payload) is None
    assert budget.used == 0


def corrupted(frames: list[Frame], at: int) -> Frame:
    header, payload = frames[at]
    return header, payload[:-1] + bytes([payload[-1] ^ 1])


BAD: dict[str, Callable[[], Frame]] = {
    "digest": lambda: corrupted(a_part(), 0),
    "digest of the end": lambda: corrupted(a_part(), -1),
    "pfn beyond the guest": lambda: frame(Kind.PAGES, pages(INFO.nr_pfns)),
    "no record": lambda: frame(Kind.PAGES, bytes(16)),
    "cut record": lambda: frame(Kind.PAGES, pages(1)[:-8]),
    "zero beyond the guest": lambda: frame(Kind.ZERO, words(INFO.nr_pfns)),
    "zero that has gone": lambda: frame(Kind.ZERO, words(0xF << 60)),
    "gone that is here": lambda: frame(Kind.UNPOPULATED, words(1)),
    "audit beyond the guest": lambda: frame(Kind.AUDIT, words(INFO.nr_pfns, 0, 0)),
    "a kind of no part": lambda: frame(Kind.DIGESTS_REQUEST, b""),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_frame_raises_and_is_not_stored(bench: Bench, name: str) -> None:
    used = bench.budget.used
    with pytest.raises(FrameError):
        bench.feed(BAD[name]())
    assert bench.budget.used == used
    bench.assembler.restart_part()
    assert isinstance(bench.feed(*a_part())[-1], Part)


def ends_badly(*, count: int | None = None, nbytes: int | None = None) -> list[Frame]:
    frames = a_part()
    end = PartEnd.unpack(*frames[-1])
    end = replace(end, frames=count or end.frames, nbytes=nbytes or end.nbytes)
    return [*frames[:-1], frame(Kind.PART_END, end.pack(), sequence=end.frames)]


def precopy_with(kind: Kind, payload: bytes) -> list[Frame]:
    frames = [frame(kind, payload)]
    end = PartEnd(1, final=False, nbytes=len(payload)).pack()
    return [*frames, frame(Kind.PART_END, end, sequence=1)]


def final_of(*frames: Frame) -> list[Frame]:
    nbytes = sum(len(payload) for _, payload in frames)
    end = PartEnd(len(frames), final=True, nbytes=nbytes).pack()
    return [*frames, frame(Kind.PART_END, end, sequence=len(frames))]


def devices(state: bytes) -> Frame:
    return frame(Kind.DEVICES, ZstdCodec().compress(state), sequence=1)


def device_delta(data: bytes) -> list[Frame]:
    return final_of(frame(Kind.CONTEXT, TAIL), frame(Kind.DEVICES_DELTA, bytes(16) + data, sequence=1))


BAD_ENDS: dict[str, Callable[[], list[Frame]]] = {
    "nbytes": lambda: ends_badly(nbytes=1),
    "fewer frames than came": lambda: ends_badly(count=2),
    "context in a pre-copy part": lambda: precopy_with(Kind.CONTEXT, TAIL),
    "audit in a pre-copy part": lambda: precopy_with(Kind.AUDIT, words(1, 0, 0)),
    "no context": lambda: final_of(frame(Kind.PAGES, pages(1))),
    "cut context": lambda: final_of(frame(Kind.CONTEXT, TAIL[:-8])),
    "devices in a pre-copy part": lambda: precopy_with(Kind.DEVICES, PACKED),
    "device delta in a pre-copy part": lambda: precopy_with(Kind.DEVICES_DELTA, bytes(16) + PACKED),
    "device delta without data": lambda: device_delta(b""),
    "device delta not compressed": lambda: device_delta(bytes(64)),
    "empty device delta": lambda: device_delta(ZstdCodec().compress(b"")),
    "device delta of the header": lambda: device_delta(PACKED),
    "too large a device delta": lambda: device_delta(ZstdCodec().compress(bytes(BULK_PAYLOAD_MAX + 1))),
    "cut devices": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(MODEL[:-8])),
    "devices twice": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(MODEL * 2)),
    "other devices": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(TAIL)),
    "devices not compressed": lambda: final_of(frame(Kind.CONTEXT, TAIL), frame(Kind.DEVICES, MODEL, sequence=1)),
    "too many devices": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(bytes(BULK_PAYLOAD_MAX + 1))),
    "a frame after the end": lambda: [a_part()[-1], frame(Kind.ZERO, words(1), sequence=99)],
}


@pytest.mark.parametrize("name", BAD_ENDS)
def test_bad_part_raises_and_frees_memory(bench: Bench, name: str) -> None:
    with pytest.raises(FrameError):
        bench.feed(*BAD_ENDS[name]())
    bench.assembler.restart_part()
    assert bench.budget.used == 0
    assert bench.parts == []
    assert isinstance(bench.feed(*a_part())[-1], Part)


def test_tiny_frames_are_charged_overhead() -> None:
    """A flood of frames with 8 bytes each meets the limit after as many as their real cost allows."""
    bench = Bench(limit=100 * FRAME_OVERHEAD)
    flood = [frame(Kind.ZERO, words(1), sequence=sequence) for sequence in range(200)]
    with pytest.raises(FrameError, match="exceed the limit"):
        bench.feed(*flood)
    assert bench.budget.used > bench.budget.limit // 2
    assert bench.budget.used <= bench.budget.limit
    bench.close()


def test_starved_part_completes_once_memory_is_free() -> None:
    bench = Bench()
    assert bench.others.resize(bench.budget.limit - 6000)
    frames = a_part()
    assert bench.feed(*frames) == [LATER]
    bench.others.release()
    reply = bench.assembler.query(1, 0)
    assert isinstance(reply, Missing)
    again = [
        (header, payload)
        for header, payload in frames
        if any(first <= header.sequence <= last for first, last in reply.ranges)
    ]
    assert 0 < len(again) < len(frames)
    assert isinstance(bench.feed(*again)[-1], Part)
    bench.close()


@pytest.mark.parametrize("early", [0, 3, 11])
def test_next_part_is_kept_until_the_ack_of_the_one_before(bench: Bench, early: int) -> None:
    bench.feed(*a_part(final=False))
    frames = a_part(part=1)
    assert bench.feed(*frames[:early]) == []
    assert (bench.ack(bench.parts[0]) is None) == (early < len(frames))
    bench.feed(*frames[early:])
    check(bench.parts[1], frames)


def test_gaps_of_the_next_part_are_requested_after_the_ack(bench: Bench) -> None:
    assert len(bench.feed(*a_part(final=False), *a_part(part=1)[1:])) == 1
    assert bench.ack(bench.parts[0]) == Missing(1, 1, ((0, 0),))


@pytest.mark.parametrize("is_rejected", [False, True], ids=["incomplete", "rejected"])
def test_next_part_is_dropped_unless_the_one_before_is_acked(bench: Bench, is_rejected: bool) -> None:
    first = a_part(final=False)
    bench.feed(*first[not is_rejected :], *a_part(part=1))
    if is_rejected:
        bench.assembler.restart_part()
    bench.feed(*first)
    assert bench.ack(bench.parts[-1]) is None
    assert bench.assembler.query(1, 1) == Missing(1, 1, ((0, U32_MAX),))


def test_next_part_gives_its_memory_to_a_waiting_guest(bench: Bench) -> None:
    bench.feed(*a_part(final=False))
    alone = bench.budget.used
    bench.feed(*(frames := a_part(part=1)))
    assert not bench.others.claim(bench.budget.limit - alone, urgent=True)
    bench.assembler.tick()
    assert bench.others.claim(bench.budget.limit - alone, urgent=True)
    bench.others.release()
    assert bench.ack(bench.parts[0]) is None
    assert bench.assembler.tick() == Missing(1, 1, ((0, len(frames) - 2),))


def test_starved_next_part_does_not_block_the_queue_until_the_ack() -> None:
    bench = Bench(60_000)
    bench.feed(*a_part(final=False, kinds=2))
    bench.parts[0].memory.release()  # it is admitted, and its ack waits for a fence
    assert bench.others.resize(50_000)
    bench.feed(*a_part(part=1, kinds=8))
    bench.others.release()
    assert not bench.others.claim(20_000, urgent=False)
    bench.assembler.tick()
    assert bench.others.claim(20_000, urgent=False)
    bench.close()


@dataclass
class Copying:
    """An engine that sends these parts in order, and follows the replies."""

    assembler: EpochAssembler
    parts: list[list[Frame]]
    rest: list[Frame]  # of the first part, still to be sent
    asked: int = 0  # when it last sent a QUERY or the last frame

    def on_reply(self, answer: Part | Missing | Ack | None, now: int) -> None:
        match answer:
            case Part(epoch, part, final):
                self.assembler.acked(Ack(epoch, part, final))
                self.parts.pop(0)
                self.rest = [*self.parts[0]] if self.parts else []
            case Missing(_, _, ()):
                self.rest = self.rest[-1:]  # the end
            case Missing(_, _, ranges):
                end = self.parts[0][-1]
                missing = [one for one in self.parts[0] if any(a <= one[0].sequence <= b for a, b in ranges)]
                self.rest = missing if end in missing else [*missing, end]
        if not self.rest:
            self.asked = now


@pytest.mark.parametrize(("guests", "capacity"), [(2, 1.5), (6, 2.5), pytest.param(40, 5, marks=pytest.mark.slow)])
def test_concurrent_syncs_queue_without_wasting_bandwidth(guests: int, capacity: float) -> None:
    """All guests resync after a restart of the secondary. The buffer holds `capacity` parts."""
    rng = random.Random(guests)
    parts = [a_part(1, part, final=False, kinds=30) for part in range(6)]
    budget = Budget(int(capacity * sum(len(payload) + FRAME_OVERHEAD for _, payload in parts[0])))
    engines = [
        Copying(EpochAssembler(INFO, KEY, budget.account(), first_epoch=1), [*parts], [*parts[0]])
        for _ in range(guests)
    ]
    now = nbytes = 0
    committing: list[tuple[int, Part]] = []
    while unfinished := [engine for engine in engines if engine.parts]:
        now += 1
        assert now < 100_000, "they hold each other up"
        shipping = [engine for engine in unfinished if engine.rest]
        if shipping:  # the link carries a frame at a time
            engine = rng.choice(shipping)
            header, payload = engine.rest.pop(0)
            nbytes += len(payload)
            answer = engine.assembler.frame(header, payload)
            if isinstance(answer, Part):
                committing.append((now + 5, answer))
            engine.on_reply(answer, now)
        for engine in unfinished:
            if engine.rest:
                continue
            if turn := engine.assembler.tick():
                engine.on_reply(turn, now)
            elif now - engine.asked > 50:
                engine.on_reply(engine.assembler.query(*engine.assembler.current), now)
        while committing and committing[0][0] <= now:
            committing.pop(0)[1].memory.release()
    for _, part in committing:
        part.memory.release()
    assert budget.used == 0
    wanted = guests * sum(len(payload) for part in parts for _, payload in part)
    assert nbytes < 1.25 * wanted


def test_sync_that_waits_for_a_hung_guest_reports_no_progress(bench: Bench) -> None:
    """Its primary would keep the guest suspended, or its disk writes blocked."""
    assert bench.others.resize(bench.budget.limit)
    assert bench.feed(*a_part()) == [LATER]
    assert [bench.assembler.query(1, 0) for _ in range(3)] == [LATER, None, None]


def test_part_that_waits_for_the_previous_commit_delays_no_other() -> None:
    busy = Bench(60_000, urgent=True)
    other = Bench(urgent=True, beside=busy)
    busy.feed(*a_part(kinds=8))
    busy.ack(busy.parts[0])
    busy.feed(*a_part(2, kinds=8))
    busy.assembler.query(2, 0)
    assert isinstance(other.feed(*a_part(kinds=2))[-1], Part)
    assert busy.assembler.query(2, 0) is None, "the commit has not advanced"
    other.parts.pop().memory.release()
    busy.parts.pop().memory.release()
    assert busy.assembler.tick() == Missing(2, 0, ALL_OF_8.ranges)
    busy.close()


def test_urgent_part_bypasses_queue() -> None:
    """Its guest's output is waiting."""
    large = Bench()
    urgent = Bench(urgent=True, beside=large)
    held = large.budget.limit - 30_000
    assert large.others.resize(held)
    assert large.feed(*a_part(kinds=8)) == [LATER]
    assert large.assembler.query(1, 0) == LATER  # and holds nothing meanwhile
    assert large.budget.used == held
    assert large.assembler.tick() is None
    assert isinstance(urgent.feed(*a_part(kinds=5))[-1], Part)
    urgent.parts.pop().memory.release()
    large.others.release()
    assert large.assembler.tick() == ALL_OF_8
    assert isinstance(large.feed(*a_part(kinds=8))[-1], Part)
    large.close()


def test_urgent_part_preempts_partial_full_sync() -> None:
    """Its output is waiting, and the other guest's part has to wait in any case."""
    large = Bench()
    urgent = Bench(urgent=True, beside=large)
    assert large.others.resize(large.budget.limit - 30_000)
    frames = a_part(kinds=8)
    assert large.feed(*frames[:4]) == []
    assert urgent.feed(*a_part(kinds=5)) == [LATER]
    assert large.feed(*frames[4:]) == [LATER]
    assert large.assembler.tick() is None
    assert isinstance(urgent.assembler.tick(), Missing), "not only once the other engine asks, half a second later"
    assert isinstance(urgent.feed(*a_part(kinds=5))[-1], Part)
    urgent.parts.pop().memory.release()
    large.others.release()
    assert large.assembler.tick() == ALL_OF_8
    large.close()


@pytest.mark.parametrize("seed", range(2))
def test_busy_guests_neither_defer_a_quiet_one_nor_starve_each_other(seed: int) -> None:
    """Nine protected guests send without end, beside a quiet one and a full sync. Some parts need all memory."""
    rng = random.Random(seed)
    host = Budget(120_000, allowance=20_000)
    parts = {size: [a_part(1, part, final=False, kinds=size) for part in range(300)] for size in (1, 6)}
    parts[24] = [a_part(1, part, final=False, kinds=24) for part in range(40)]

    def start(size: int, *, urgent: bool = True) -> Copying:
        assembler = EpochAssembler(INFO, KEY, host.account(), first_epoch=1, urgent=lambda: urgent)
        return Copying(assembler, [*parts[size]], [*parts[size][0]])

    quiet = start(1)
    engines = [quiet, start(24, urgent=False), start(24), *(start(6) for _ in range(8))]
    for now in range(2500):
        engine = rng.choice([each for each in engines if each.rest] or [quiet])
        if engine.rest:
            answer = engine.assembler.frame(*engine.rest.pop(0))
            assert engine is not quiet or not isinstance(answer, Missing)
            if isinstance(answer, Part):
                answer.memory.release()
            engine.on_reply(answer, now)
        for each in engines:
            if not each.rest:
                each.on_reply(each.assembler.tick(), now)
        assert host.used <= host.limit + 10 * host.allowance
    assert all(each.parts for each in engines[2:]), "the load has lasted"
    assert min(each.assembler.current[1] for each in engines) >= 3


def test_complete_part_is_deferred_only_while_earlier_work_advances() -> None:
    bench = Bench(urgent=True)
    bench.feed(*a_part())
    bench.budget.account().progressed()
    assert bench.assembler.query(1, 0) is None
    bench.budget.progressed()
    assert [bench.assembler.query(1, 0) for _ in range(2)] == [LATER, None]
    bench.close()


def test_starved_urgent_part_is_deferred_only_while_holder_of_memory_advances() -> None:
    bench = Bench(urgent=True)
    holder, quiet = bench.budget.account(), bench.budget.account()
    assert Reservation(holder).resize(holder.limit)
    bench.feed(*a_part())
    assert bench.assembler.query(1, 0) == LATER
    quiet.progressed()
    assert bench.assembler.query(1, 0) is None
    holder.progressed()
    assert bench.assembler.query(1, 0) == LATER


def test_starved_part_without_end_requests_only_part_end() -> None:
    bench = Bench()
    assert bench.others.resize(bench.budget.limit)
    assert bench.feed(*a_part()[:-1]) == [LATER]
    assert bench.assembler.query(1, 0) == Missing(1, 0, PART_END_ONLY)
    assert bench.assembler.tick() is None
    assert bench.feed(a_part()[-1]) == []
    bench.others.release()
    assert isinstance(bench.assembler.tick(), Missing)
    bench.close()


def test_yield_memory_only_if_others_wait() -> None:
    """Otherwise a primary that often times out would never complete a part."""
    bench = Bench()
    other = Bench(beside=bench)
    bench.feed(*a_part()[:3])
    held = bench.budget.used
    bench.assembler.yield_memory()
    assert bench.budget.used == held > 0
    filled = bench.budget.limit - held
    assert bench.others.resize(filled)
    other.feed(a_part()[0])
    bench.assembler.yield_memory()
    assert bench.budget.used == filled
    bench.others.release()
    assert other.assembler.query(1, 0) == Missing(1, 0, PART_END_ONLY)
    other.feed(*a_part())
    assert other.assembler.tick() is not None
    other.feed(*a_part())
    other.parts.pop().memory.release()
    other.close()
    (complete,) = bench.feed(*a_part())
    bench.assembler.yield_memory()  # complete, so its owner releases it
    assert isinstance(complete, Part)
    assert bench.budget.used == complete.memory.size
    bench.close()


def test_yield_memory_leaves_head_of_queue() -> None:
    unreachable = Bench()
    other = Bench(beside=unreachable)
    unreachable.feed(a_part()[0])
    other.feed(a_part()[0])
    assert unreachable.others.resize(unreachable.budget.limit - unreachable.budget.used)
    assert unreachable.feed(a_part()[1]) == [LATER]
    unreachable.others.release()
    other.feed(*a_part(kinds=8))
    assert other.assembler.query(1, 0) == LATER
    unreachable.assembler.yield_memory()
    assert other.assembler.tick() == ALL_OF_8
    (complete,) = other.feed(*a_part(kinds=8))
    assert isinstance(complete, Part)
    assert unreachable.budget.used == complete.memory.size
    other.close()


@settings(max_examples=150, deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(list(Kind)[13:20]),
            st.integers(1, 3),
            st.integers(0, 2),
            st.integers(0, 4),
            st.binary(max_size=64),
            st.booleans(),
        ),
        max_size=20,
    )
)
def test_arbitrary_frames_yield_reply_or_frame_error(frames: list[tuple[Kind, int, int, int, bytes, bool]]) -> None:
    bench = Bench(limit=10_000)
    for kind, epoch, part, sequence, payload, true in frames:
        header = Header(kind, 1, 1, epoch, part, sequence, length=len(payload))
        header = replace(header, digest=KEY.digest(payload)) if true else header
        try:
            bench.feed((header, payload))
        except FrameError:
            bench.assembler.restart_part()
        assert bench.budget.used <= bench.budget.limit
    bench.close()


# ---------------------------------------------------------------- compressed frames


def compressed(kind: Kind, payload: bytes, sequence: int = 0) -> Frame:
    packed = FrameCodec().pack(kind, payload)
    return Header(Kind.COMPRESSED, 1, 1, 1, sequence=sequence, length=len(packed), digest=KEY.digest(payload)), packed


def delta(pfn: int) -> bytes:
    return entry(pfn, bytes(4096), b"x" * 100 + bytes(3996), KEY)


each_compressible = pytest.mark.parametrize(
    ("kind", "payload"),
    [(Kind.PAGES, pages(1, 2)), (Kind.DELTAS, delta(1)), (Kind.WRITES, written(0, 0, bytes(range(64)) * 8))],
    ids=["pages", "deltas", "writes"],
)


@each_compressible
def test_compressed_frame_is_stored_and_charged_as_its_original(bench: Bench, kind: Kind, payload: bytes) -> None:
    end = frame(Kind.PART_END, PartEnd(1, False, len(payload)).pack(), sequence=1)
    (complete,) = bench.feed(compressed(kind, payload), end)
    assert isinstance(complete, Part)
    assert complete[SECTIONS[kind]] == [payload]
    assert bench.budget.used == len(payload) + FRAME_OVERHEAD


@each_compressible
def test_compressed_frame_corrupted_is_rejected_or_unchanged(bench: Bench, kind: Kind, payload: bytes) -> None:
    header, packed = compressed(kind, payload)
    for at in range(len(packed)):
        with pytest.raises(FrameError):
            bench.feed((header, packed[:at]))
        for bit in range(8):
            with suppress(FrameError):
                bench.feed((header, packed[:at] + bytes([packed[at] ^ 1 << bit]) + packed[at + 1 :]))
                assert bench.assembler._current.frames == {0: (SECTIONS[kind], payload)}
            bench.assembler.restart_part()


def test_delta_beyond_the_guest_raises(bench: Bench) -> None:
    for build in (frame, compressed):
        with pytest.raises(FrameError, match=r"DELTAS .* beyond the guest"):
            bench.feed(build(Kind.DELTAS, delta(INFO.nr_pfns)))


def test_compressed_part_too_large_raises() -> None:
    bench = Bench(len(pages(1, 2)) + FRAME_OVERHEAD - 1)
    with pytest.raises(FrameError, match="exceed the limit"):
        bench.feed(compressed(Kind.PAGES, pages(1, 2)))
    bench.close()


# ---------------------------------------------------------------- writes to disks


def writes_frame(kind: Kind, records: bytes, sequence: int = 0) -> Frame:
    if kind is Kind.WRITES:
        return frame(kind, records, sequence=sequence)
    return compressed(Kind.WRITES, records, sequence)


either_kind = pytest.mark.parametrize("kind", [Kind.WRITES, Kind.COMPRESSED])


@either_kind
def test_disk_writes_keep_their_order(bench: Bench, kind: Kind) -> None:
    sent = [written(0, 0, bytes(512)), written(1, 512, b"x" * 1024, 2) + zeroed(0, 0, 4096, 2)]
    frames = [writes_frame(kind, sent[0]), writes_frame(Kind.WRITES, sent[1], 1)]
    end = PartEnd(2, False, sum(map(len, sent))).pack()
    (complete,) = bench.feed(*reversed(frames), frame(Kind.PART_END, end, sequence=2))
    assert isinstance(complete, Part)
    assert (complete[WRITES], complete[PAGES]) == (sent, [])


@pytest.mark.parametrize(
    ("payload", "why"),
    [
        (written(2, 0, bytes(512)), "of disk 2 that names an unknown disk"),
        (written(0, 4096, bytes(512)), "at 4096 of disk 0 that ends beyond"),
        (zeroed(1, 0, 8704), "8704 bytes at 0 of disk 1 that ends beyond"),
        (zeroed(0, 512, 2**64 - 512), "ends beyond"),
        (zeroed(0, 2**64 - 512, 1024), "ends beyond"),
        (struct.pack("<IIQQQ", 0, 0, 0, 2**64 - 32, 1), "is truncated"),
        (zeroed(0, 0, 512) + b"?", "is truncated"),
        (zeroed(0, 0, 256), "is not aligned"),
        (struct.pack("<IIQQQ", 0, 2, 0, 512, 1) + bytes(512), "unknown flags"),
        (written(0, 256, bytes(512)), "512 bytes at 256 of disk 0 that is not aligned"),
        (written(0, 0, bytes(512))[:-32], "is truncated"),
        (zeroed(0, 0, 0), "is empty"),
        (written(0, 0, bytes(512), 2) + written(0, 0, bytes(512), 1), "follows one of a later epoch"),
    ],
)
@either_kind
def test_disk_write_invalid_raises(bench: Bench, kind: Kind, payload: bytes, why: str) -> None:
    with pytest.raises(FrameError, match=why):
        bench.feed(writes_frame(kind, payload))
