"""An epoch in the making: any order, loss, repetition and corruption of its frames."""

from __future__ import annotations

import random
import struct
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.native import DigestKey
from checkpointd.secondary.receive.assembler import FRAME_OVERHEAD, MAX_DEFERRALS, PART_END_ONLY, EpochAssembler
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import (
    AUDIT,
    COMPRESSED,
    CONTEXT,
    DEVICES,
    PAGES,
    UNPOPULATED,
    WRITES,
    ZERO,
    Part,
)
from checkpointd.stream.libxl import Emulator, EmulatorId, LibxlType
from checkpointd.stream.records import RecordType
from checkpointd.stream.writer import record
from checkpointd.util.domain import DomainInfo, HostIdentity
from checkpointd.wire.compression import DELTA, CompressedPayload, ZstdCodec
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, U32_MAX, FrameError, Header, Kind, PartEnd, seal
from checkpointd.wire.messages import Ack, Missing
from tests.support.fakes.disk_writes import written, zeroed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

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
        self.budget: Budget = beside.budget if beside else Budget(limit)
        self.others = Reservation(self.budget)  # memory that other guests have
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

    def ack(self, part: Part) -> None:
        self.assembler.acked(part.epoch, part.number, final=part.final)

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


def test_a_part_is_whole_with_its_last_frame_and_not_before(bench: Bench) -> None:
    frames = a_part()
    assert bench.feed(*frames[:-1]) == []
    (whole,) = bench.feed(frames[-1])
    assert isinstance(whole, Part)
    assert (whole.epoch, whole.number, whole.final) == (1, 0, True)
    check(whole, frames)
    assert bench.budget.used == whole.memory.size


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**32))
def test_any_order_with_losses_and_repetitions_ends_in_the_same_part(seed: int) -> None:
    """A sender that ships what Missing says, over a network that reorders, repeats and loses."""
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
        lacking = {
            sequence for sequence in by_sequence if any(first <= sequence <= last for first, last in answer.ranges)
        }
        waiting = [by_sequence[sequence] for sequence in lacking]
        dice.shuffle(waiting)
    assert len(bench.parts) == 1
    check(bench.parts[0], frames)
    assert bench.feed(*frames) == []  # whole once, whatever comes again
    bench.close()


def test_an_end_with_gaps_says_which(bench: Bench) -> None:
    frames = a_part(kinds=6)
    end = len(frames) - 1
    kept = [frames[i] for i in (0, 1, 4, 7)]
    (lacking,) = bench.feed(*kept, frames[-1])
    assert lacking == Missing(1, 0, ((2, 3), (5, 6), (8, end - 1)))


def test_before_the_end_the_end_is_missing_too(bench: Bench) -> None:
    frames = a_part()
    bench.feed(frames[0], frames[2])
    assert bench.assembler.query(1, 0) == Missing(1, 0, ((1, 1), (3, U32_MAX)))
    assert bench.assembler.query(7, 0) == Missing(7, 0, ((0, U32_MAX),))


def test_live_parts_come_one_after_another(bench: Bench) -> None:
    live, last = a_part(part=0, final=False), a_part(part=1)
    (whole,) = bench.feed(*live)
    assert isinstance(whole, Part)
    assert not whole.final
    with pytest.raises(FrameError, match="part 0 is not acked"):
        bench.feed(last[0])
    bench.ack(whole)
    (whole,) = bench.feed(*last)
    assert isinstance(whole, Part)
    assert (whole.number, whole.final) == (1, True)


def test_planted_no_ack_before_whole(bench: Bench) -> None:
    """A query for what is under way, or whole and not acked, is never answered by an ack."""
    frames = a_part()
    for header, payload in frames[:-1]:
        bench.feed((header, payload))
        assert isinstance(bench.assembler.query(1, 0), Missing)
    (whole,) = bench.feed(frames[-1])
    assert bench.assembler.query(1, 0) is None
    assert bench.feed(frames[-1]) == []
    assert isinstance(whole, Part)
    bench.ack(whole)
    assert bench.assembler.query(1, 0) == Ack(1, 0, final=True)


def test_a_lost_ack_is_given_again(bench: Bench) -> None:
    live, last = a_part(part=0, final=False), a_part(part=1)
    for frames in (live, last):
        (whole,) = bench.feed(*frames)
        assert isinstance(whole, Part)
        bench.ack(whole)
        assert bench.feed(*frames) == [Ack(1, whole.number, whole.final)]
    assert bench.assembler.query(1, 0) == Ack(1, 0, final=False)
    assert bench.assembler.query(1, 1) == Ack(1, 1, final=True)


def test_a_higher_epoch_leaves_no_trace_of_a_partial_one(bench: Bench) -> None:
    bench.feed(*a_part(1, kinds=5)[:-1])
    frames = a_part(2, kinds=1, start=40)
    (whole,) = bench.feed(*frames)
    assert isinstance(whole, Part)
    check(whole, frames)
    assert bench.assembler.discarded == 1
    assert bench.feed(*a_part(1)) == []  # the past
    assert bench.budget.used == whole.memory.size


def test_epochs_of_another_session_are_none_of_ours() -> None:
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
def test_a_bad_frame_is_told_and_not_kept(bench: Bench, name: str) -> None:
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


def live_with(kind: Kind, payload: bytes) -> list[Frame]:
    frames = [frame(kind, payload)]
    end = PartEnd(1, final=False, nbytes=len(payload)).pack()
    return [*frames, frame(Kind.PART_END, end, sequence=1)]


def final_of(*frames: Frame) -> list[Frame]:
    nbytes = sum(len(payload) for _, payload in frames)
    end = PartEnd(len(frames), final=True, nbytes=nbytes).pack()
    return [*frames, frame(Kind.PART_END, end, sequence=len(frames))]


def devices(state: bytes) -> Frame:
    return frame(Kind.DEVICES, ZstdCodec().compress(state), sequence=1)


BAD_ENDS: dict[str, Callable[[], list[Frame]]] = {
    "nbytes": lambda: ends_badly(nbytes=1),
    "fewer frames than came": lambda: ends_badly(count=2),
    "context in a live part": lambda: live_with(Kind.CONTEXT, TAIL),
    "audit in a live part": lambda: live_with(Kind.AUDIT, words(1, 0, 0)),
    "no context": lambda: final_of(frame(Kind.PAGES, pages(1))),
    "cut context": lambda: final_of(frame(Kind.CONTEXT, TAIL[:-8])),
    "devices in a live part": lambda: live_with(Kind.DEVICES, PACKED),
    "cut devices": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(MODEL[:-8])),
    "devices twice": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(MODEL * 2)),
    "other devices": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(TAIL)),
    "devices not compressed": lambda: final_of(frame(Kind.CONTEXT, TAIL), frame(Kind.DEVICES, MODEL, sequence=1)),
    "too many devices": lambda: final_of(frame(Kind.CONTEXT, TAIL), devices(bytes(BULK_PAYLOAD_MAX + 1))),
    "a frame after the end": lambda: [a_part()[-1], frame(Kind.ZERO, words(1), sequence=99)],
}


@pytest.mark.parametrize("name", BAD_ENDS)
def test_a_bad_part_is_told_and_leaves_no_trace(bench: Bench, name: str) -> None:
    with pytest.raises(FrameError):
        bench.feed(*BAD_ENDS[name]())
    bench.assembler.restart_part()
    assert bench.budget.used == 0
    assert bench.parts == []
    assert isinstance(bench.feed(*a_part())[-1], Part)


def test_the_smallest_frames_count_too() -> None:
    """A flood of frames with 8 bytes each meets the limit after as many as their real cost allows."""
    bench = Bench(limit=100 * FRAME_OVERHEAD)
    flood = [frame(Kind.ZERO, words(1), sequence=sequence) for sequence in range(200)]
    with pytest.raises(FrameError, match="exceed the limit"):
        bench.feed(*flood)
    assert bench.budget.used > bench.budget.limit // 2
    assert bench.budget.used <= bench.budget.limit
    bench.close()


def test_memory_that_others_hold_is_waited_for() -> None:
    bench = Bench()
    assert bench.others.resize(bench.budget.limit - 6000)
    frames = a_part()
    assert bench.feed(*frames) == [LATER]
    bench.others.release()
    lacking = bench.assembler.query(1, 0)
    assert isinstance(lacking, Missing)
    again = [
        (header, payload)
        for header, payload in frames
        if any(first <= header.sequence <= last for first, last in lacking.ranges)
    ]
    assert 0 < len(again) < len(frames)
    assert isinstance(bench.feed(*again)[-1], Part)
    bench.close()


@dataclass
class Copying:
    """An engine that has these parts to ship, one after the other, and does as it is told."""

    assembler: EpochAssembler
    parts: list[list[Frame]]
    rest: list[Frame]  # of the first of them, still to be shipped
    asked: int = 0  # when it last did, or had shipped it

    def told(self, answer: Part | Missing | Ack | None, now: int) -> None:
        match answer:
            case Part(epoch, part, final):
                self.assembler.acked(epoch, part, final=final)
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


@pytest.mark.parametrize(("guests", "room"), [(2, 1.5), (6, 2.5), (40, 5)])
def test_guests_that_copy_at_once_take_turns_and_do_not_fill_the_link_in_vain(guests: int, room: float) -> None:
    """After a restart of the secondary all do. Memory is for so many of their parts."""
    rng = random.Random(guests)
    parts = [a_part(1, part, final=False, kinds=30) for part in range(6)]
    budget = Budget(int(room * sum(len(payload) + FRAME_OVERHEAD for _, payload in parts[0])))
    engines = [Copying(EpochAssembler(INFO, KEY, budget, first_epoch=1), [*parts], [*parts[0]]) for _ in range(guests)]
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
            engine.told(answer, now)
        for engine in unfinished:
            if engine.rest:
                continue
            if turn := engine.assembler.tick():
                engine.told(turn, now)
            elif now - engine.asked > 50:
                engine.told(engine.assembler.query(*engine.assembler.current), now)
        while committing and committing[0][0] <= now:
            committing.pop(0)[1].memory.release()
    for _, part in committing:
        part.memory.release()
    assert budget.used == 0
    wanted = guests * sum(len(payload) for part in parts for _, payload in part)
    assert nbytes < 1.25 * wanted


def test_a_guest_that_has_a_replica_goes_past_those_that_wait() -> None:
    """The memory that it keeps beside the replica is free only once its epoch is whole. If it waited for the others,
    each might wait for the other.
    """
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


def test_a_guest_that_has_a_replica_does_not_wait_for_the_half_of_a_first_copy() -> None:
    """Its users wait for their answers. The other guest's part has to wait in any case."""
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


def test_what_lies_beside_a_replica_is_not_waited_for_for_ever() -> None:
    """That memory may be this guest's own, and is free only once the epoch is whole of which this is a part."""
    bench = Bench(urgent=True)
    (whole,) = bench.feed(*a_part(1, 0, final=False))
    assert isinstance(whole, Part)
    bench.ack(whole)
    assert bench.others.resize(bench.budget.limit - bench.budget.used)
    assert bench.feed(*a_part(1, 1)) == [Missing(1, 1, ())]
    for _ in range(MAX_DEFERRALS):
        assert not bench.assembler.is_stuck
        assert bench.assembler.query(1, 1) == Missing(1, 1, ())
    assert bench.assembler.is_stuck
    bench.others.release()
    assert isinstance(bench.assembler.tick(), Missing)
    assert not bench.assembler.is_stuck
    bench.close()


def test_how_much_a_part_takes_is_asked_for_where_its_end_was_lost() -> None:
    bench = Bench()
    assert bench.others.resize(bench.budget.limit)
    assert bench.feed(*a_part()[:-1]) == [LATER]
    assert bench.assembler.query(1, 0) == Missing(1, 0, PART_END_ONLY)
    assert bench.assembler.tick() is None
    assert bench.feed(a_part()[-1]) == []
    bench.others.release()
    assert isinstance(bench.assembler.tick(), Missing)
    bench.close()


def test_what_a_silent_primary_has_sent_of_a_part_is_let_go_for_others() -> None:
    """The memory goes to others who wait, and to nobody else: a primary that often falls silent would never get a part
    across.
    """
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
    (whole,) = bench.feed(*a_part())
    bench.assembler.yield_memory()  # it is whole: its owner sees to it
    assert isinstance(whole, Part)
    assert bench.budget.used == whole.memory.size
    bench.close()


def test_a_silent_primary_whose_turn_it_is_holds_up_nobody() -> None:
    silent = Bench()
    other = Bench(beside=silent)
    other.feed(a_part()[0])
    silent.feed(a_part()[0])
    assert silent.others.resize(silent.budget.limit - silent.budget.used)
    assert silent.feed(a_part()[1]) == [LATER]
    silent.others.release()
    other.feed(*a_part(kinds=8))
    assert other.assembler.query(1, 0) == LATER
    silent.assembler.yield_memory()
    assert other.assembler.tick() == ALL_OF_8
    (whole,) = other.feed(*a_part(kinds=8))
    assert isinstance(whole, Part)
    assert silent.budget.used == whole.memory.size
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
def test_whatever_a_trusted_peer_sends_ends_in_an_answer_or_a_frame_error(
    frames: list[tuple[Kind, int, int, int, bytes, bool]],
) -> None:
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


# ---------------------------------------------------------------- frames that come reduced


def reduced(record: bytes, nbytes: int = 100, sequence: int = 0) -> Frame:
    """A COMPRESSED frame that stands for a record. Its body has so many bytes, which mean nothing."""
    body = CompressedPayload(KEY.digest(record), len(record), nbytes, DELTA, bytes(nbytes))
    return frame(Kind.COMPRESSED, body.pack(), sequence=sequence)


def reduced_part(nbytes: int = 100, *, final: bool = True) -> list[Frame]:
    """Two frames of pages, the first of them reduced."""
    first, second = pages(1, 2), pages(3)
    frames = [reduced(first, nbytes), frame(Kind.PAGES, second, sequence=1)]
    length = len(first) + len(second)
    if final:
        frames.append(frame(Kind.CONTEXT, TAIL, sequence=2))
        length += len(TAIL)
    end = PartEnd(len(frames), final, length).pack()
    return [*frames, frame(Kind.PART_END, end, sequence=len(frames))]


def test_a_reduced_frame_counts_as_what_it_stands_for(bench: Bench) -> None:
    frames = reduced_part()
    (whole,) = bench.feed(*frames)
    assert isinstance(whole, Part)
    assert [len(frame) for frame in whole[COMPRESSED]] == [len(pages(1, 2))]
    assert whole[PAGES] == [frames[1][1]]
    assert bench.budget.used == len(pages(1, 2)) + len(pages(3)) + len(TAIL) + 3 * FRAME_OVERHEAD


def test_a_malformed_reduced_frame_is_named(bench: Bench) -> None:
    with pytest.raises(FrameError, match="COMPRESSED has a body of 0"):
        bench.feed(frame(Kind.COMPRESSED, reduced(pages(1), 0)[1] + b"?"))


def test_a_part_that_fits_as_it_is_fits_reduced() -> None:
    bench = Bench(len(pages(1, 2)) + len(pages(3)) + len(TAIL) + 3 * FRAME_OVERHEAD)
    assert isinstance(bench.feed(*reduced_part(nbytes=4000))[-1], Part)
    bench.close()


# ---------------------------------------------------------------- frames made ready ahead


def to_prefetch(bench: Bench) -> list[tuple[int, object]]:
    return [*iter(bench.assembler.next_to_prefetch, None)]


def test_frames_of_pages_that_are_kept_are_made_ready_ahead_once(bench: Bench) -> None:
    frames = a_part()
    bench.feed(*frames[:-1], frames[0])
    assert to_prefetch(bench) == [(1, payload) for header, payload in frames[:3]]
    assert to_prefetch(bench) == []


@pytest.mark.parametrize("how", ["whole", "restart", "higher epoch", "discard"])
def test_nothing_that_is_gone_from_here_waits_to_be_made_ready(bench: Bench, how: str) -> None:
    bench.feed(*a_part()[:2])
    if how == "whole":
        bench.feed(*a_part()[2:])
    elif how == "restart":
        bench.assembler.restart_part()
    elif how == "discard":
        bench.assembler.discard()
    else:
        bench.feed(frame(Kind.ZERO, words(1), epoch=2))
    assert to_prefetch(bench) == []


def test_a_part_that_is_too_large_is_refused_however_it_comes() -> None:
    bench = Bench(len(pages(1, 2)) + FRAME_OVERHEAD - 1)
    with pytest.raises(FrameError, match="exceed the limit"):
        bench.feed(reduced(pages(1, 2)))
    bench.close()


# ---------------------------------------------------------------- writes to disks


def test_writes_to_disks_reach_the_commit_in_their_order(bench: Bench) -> None:
    sent = [written(0, 0, bytes(512)), written(1, 512, b"x" * 1024, 2) + zeroed(0, 0, 4096, 2)]
    frames = [frame(Kind.WRITES, payload, sequence=sequence) for sequence, payload in enumerate(sent)]
    end = PartEnd(2, False, sum(map(len, sent))).pack()
    (whole,) = bench.feed(*reversed(frames), frame(Kind.PART_END, end, sequence=2))
    assert isinstance(whole, Part)
    assert (whole[WRITES], whole[PAGES]) == (sent, [])


@pytest.mark.parametrize(
    ("payload", "why"),
    [
        (written(2, 0, bytes(512)), "names disk 2 of 2"),
        (written(0, 4096, bytes(512)), "at 4096 of a disk of 4096"),
        (zeroed(1, 0, 8704), "8704 octets at 0 of a disk of 8192"),
        (struct.pack("<IIQQQ", 0, 2, 0, 512, 1) + bytes(512), "flags 0x2"),
        (written(0, 256, bytes(512)), "no whole sectors"),
        (written(0, 0, bytes(512))[:-32], "480 came"),
        (zeroed(0, 0, 0), "0 octets at 0"),
        (written(0, 0, bytes(512), 2) + written(0, 0, bytes(512), 1), "epoch 1 after one of epoch 2"),
    ],
)
def test_a_write_that_no_disk_can_have_had_is_malformed(bench: Bench, payload: bytes, why: str) -> None:
    with pytest.raises(FrameError, match=why):
        bench.feed(frame(Kind.WRITES, payload))
