"""The engine's half of a guest's disks: the standby gets what the guest has written, whatever is lost on the way."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import Mock

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from checkpointd.block.tracking.baseline import Baseline, SyncPoints
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES, SyncedEpoch, WriteLog, WriteLogOverflowError
from checkpointd.primary.disk import capture
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.wire.frames import UNCHANGED_ENTRY, Kind
from checkpointd.wire.messages import SyncedDisks
from checkpointd.wire.resync_state import SPANS_MAX, ResumePoint, Span
from tests.support.fakes.disks import FakeComparison, FakeDisks, records

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

KEY = DigestKey(bytes(32))
BLOCK = 4096
SIZES = (2 * REGION_BYTES, REGION_BYTES)
SESSION = "0123456789abcdef0123456789abcdef"
NOTHING = SyncedDisks(SESSION, 0)


def replica(epoch: int, session: str = SESSION, dirty: int = 0) -> SyncedDisks:
    """What a standby reports whose volumes are this epoch of a session, except for `dirty` regions of each."""
    points = (SyncPoints(session, epoch, epoch),)
    bitmaps = [(b"\1" * dirty).ljust(size // REGION_BYTES, b"\0") for size in SIZES]
    return SyncedDisks(SESSION, epoch, {disk: Baseline(points, bitmap) for disk, bitmap in enumerate(bitmaps)})


@pytest.fixture
def guest() -> Iterator[FakeDisks]:
    made = FakeDisks(SIZES)
    yield made
    made.close()


def begun(guest: FakeDisks, there: SyncedDisks | None = NOTHING) -> DiskCapture:
    """An engine that has begun a session, and copied what there was to copy."""
    comparison = FakeComparison(guest, KEY)
    taker = DiskCapture(guest, 2, comparison, Mock())
    taker.start_session(there)
    taker.start_resync()
    while taker.to_copy:
        comparison.answer([bytes(len(disk)) for disk in guest.content])
        comparison.read_some()
        guest.copy_some()
        taker.take(0, KEY)
        taker.release(0)
    return taker


def written(taker: DiskCapture, arena: int) -> list[tuple[int, int, bytes | int]]:
    return records([frame.payload for frame in taker.frames(arena) if frame.kind is Kind.WRITES])


def test_a_part_without_writes_frees_no_records_of_an_earlier_one(guest: FakeDisks) -> None:
    taker = begun(guest)
    guest.write(0, 0, b"a" * BLOCK)
    assert taker.take(0, KEY) > BLOCK
    assert taker.take(1, KEY) == 0
    taker.release(1)
    for _ in range(3):  # would write over what the shipper still reads
        for at in range(0, REGION_BYTES, BLOCK):
            guest.write(1, at, b"b" * BLOCK)
    assert written(taker, 0) == [(0, 0, b"a" * BLOCK)]


def test_the_next_engine_copies_only_what_the_standby_has_not_synced(guest: FakeDisks) -> None:
    taker = begun(guest)
    for epoch in (10, 11, 12):
        guest.write(0, (epoch % 2) * REGION_BYTES, b"x" * BLOCK)
        taker.take(0, KEY, guest.write_log.close_epoch(), epoch)
        taker.release(0)
    taker.synced(11)
    taker.discard()
    guest.write(1, 0, b"y" * BLOCK)
    noted = guest.write_log.synced
    assert noted is not None
    assert (noted.session.hex(), noted.epoch) == (SESSION, 11)

    def asks(there: SyncedDisks | None) -> int:
        guest.detach()
        taker = DiskCapture(guest, 2, FakeComparison(guest, KEY), Mock())
        taker.start_session(there)
        taker.start_resync()
        return taker.to_copy // REGION_BYTES

    assert asks(replica(11)) == 2
    assert asks(replica(12)) == 2, "it knows no better"
    assert asks(replica(10)) == 3, "it has lost what it had"
    assert asks(replica(12, SESSION[::-1])) == 3, "a higher epoch of another session is no descendant"
    assert asks(replica(12, dirty=1)) == 3, "a guest has written to these volumes"
    assert asks(None) == asks(NOTHING) == 3


def test_a_standby_that_syncs_nothing_for_long_costs_little_memory(
    guest: FakeDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capture, "MAX_UNSYNCED", 8)
    taker = begun(guest)
    for epoch in range(1, 101):
        guest.write(0, 0, b"x" * BLOCK)
        taker.take(0, KEY, guest.write_log.close_epoch(), epoch)
        taker.release(0)
    assert len(taker._unsynced) <= 8
    taker.synced(60)
    noted = guest.write_log.synced
    assert isinstance(noted, SyncedEpoch)
    assert 0 < noted.epoch <= 60


def test_regions_that_the_standby_has_already_are_named_and_not_sent(guest: FakeDisks) -> None:
    """This is the way back after a failover: nobody knows in which regions the disks of both hosts differ."""
    for disk, content in enumerate(guest.content):
        guest.write(disk, 0, bytes([disk + 1]) * len(content))
    there = [bytearray(content) for content in guest.content]
    there[0][REGION_BYTES] ^= 1
    comparison = FakeComparison(guest, KEY)
    taker = DiskCapture(guest, 2, comparison, Mock())
    taker.start_session(NOTHING)
    taker.start_resync()
    assert taker.to_copy == sum(SIZES)
    for _ in range(2):
        comparison.answer(there)
        comparison.read_some()
    assert guest.regions == [(0, 1)]
    taker.take(0, KEY)
    frame, _ = taker.frames(0)
    assert frame.kind is Kind.UNCHANGED
    regions = [(0, 0, KEY.digest(there[0][:REGION_BYTES])), (1, 0, KEY.digest(there[1]))]
    assert [*UNCHANGED_ENTRY.iter_unpack(frame.payload)] == regions


def point_of(taker: DiskCapture, arena: int) -> ResumePoint | None:
    frames = [frame for frame in taker.frames(arena) if frame.kind is Kind.PROGRESS]
    return ResumePoint.unpack(bytes(frames[0].payload)) if frames else None


@pytest.fixture
def large() -> Iterator[FakeDisks]:
    """Two disks of 20 regions each, which a standby has completely, and of which every second region changes then."""
    made = FakeDisks((20 * REGION_BYTES, 20 * REGION_BYTES))
    taker = begun(made)
    taker.take(0, KEY, made.write_log.close_epoch(), 1)
    taker.synced(1)
    taker.discard()
    for disk in (0, 1):
        made.write_log.mark(disk, range(0, 20, 2))
    yield made
    made.close()


def interrupted(guest: FakeDisks, there: SyncedDisks, parts: int) -> tuple[int, SyncedDisks]:
    """Run a new engine for some parts of one region. Return how many regions it had to copy, and the next HELLO_ACK."""
    guest.detach()
    taker = DiskCapture(guest, 2, FakeComparison(guest, KEY), Mock())
    taker.start_session(there)
    taker.start_resync()
    left = taker.to_copy // REGION_BYTES
    for _ in range(parts):
        guest.copy_some()
        taker.take(0, KEY)
        there = SyncedDisks(SESSION, 0, resume=point_of(taker, 0))
        taker.release(0)
    taker.discard()
    return left, there


def test_resync_interrupted_repeatedly_repeats_only_the_last_part_and_new_writes(large: FakeDisks) -> None:
    left, there = interrupted(large, replica(1), 8)
    assert left == 20
    left, there = interrupted(large, there, 8)
    assert left == 13
    for region in (1, 3, 5):  # behind the resume point, so the next engine starts at the top again
        large.write(0, region * REGION_BYTES, b"x" * BLOCK)
    left, there = interrupted(large, there, 2)
    assert left == 6 + 3
    assert interrupted(large, there, 0)[0] == 6 + 2


def test_resume_point_of_another_recorder_leads_to_a_full_comparison(large: FakeDisks) -> None:
    sessions = large.write_log.sessions
    _, there = interrupted(large, replica(1), 8)
    large.write_log.sessions = sessions  # as in a clone, or after a restore from a backup
    assert interrupted(large, there, 0)[0] == 40


def test_resume_point_survives_sessions_that_send_nothing(large: FakeDisks) -> None:
    _, there = interrupted(large, replica(1), 8)
    assert [interrupted(large, there, 0)[0] for _ in range(8)] == [13] * 8


def test_resume_point_with_many_interruptions_stays_small_and_overstates_nothing() -> None:
    point = ResumePoint(1, (Span(100, 0),))
    for closed, end in enumerate(range(90, 0, -10), 1):
        point = point.advanced(end, closed)
        assert ResumePoint.unpack(point.pack()) == point
    assert len(point.spans) == SPANS_MAX
    assert point.spans == ((10, 9), (80, 2), (90, 1), (100, 0))


class Model(RuleBasedStateMachine):
    """A guest that writes, engines that come and go, and a standby that applies whole epochs to its volumes. An engine
    does what the state machine of protection has it do.
    """

    def __init__(self) -> None:
        super().__init__()
        self.guest = FakeDisks(SIZES)
        self.volumes = [bytearray(size) for size in SIZES]
        self.there = NOTHING
        self.point: ResumePoint | None = None  # the last one that has arrived
        self.epoch = 1
        self.begin()

    def begin(self) -> None:
        self.guest.detach()
        self.comparison = FakeComparison(self.guest, KEY)
        self.taker = DiskCapture(self.guest, 2, self.comparison, Mock())
        self.taker.start_session(self.there)
        self.copies = True  # copy() has to come next
        # The arena of each part in flight; for a final part its epoch, and the guest's disks at that moment.
        self.flights: list[tuple[int, int | None, list[bytearray]]] = []
        self.arrived: list[tuple[int, int, bytes | int]] = []  # of the epoch in the making
        self.epoch += 1

    @property
    def arena(self) -> int | None:
        return next(iter({0, 1} - {arena for arena, _, _ in self.flights}), None)

    @rule(
        disk=st.integers(0, 1),
        block=st.integers(0, REGION_BYTES // BLOCK - 1),
        byte=st.integers(0, 2),
        n=st.integers(1, 9),
        late=st.booleans(),
    )
    def guest_writes(self, disk: int, block: int, byte: int, n: int, late: bool) -> None:
        """Write one of few contents, so that a region becomes again what it was."""
        data = bytes([byte]) * min(n * BLOCK, REGION_BYTES - block * BLOCK)
        self.guest.write(disk, block * BLOCK, data, late=late)

    @rule()
    def guest_writes_much(self) -> None:
        """Write more than the recorder has room for."""
        for _ in range(2):
            for at in range(0, REGION_BYTES, REGION_BYTES // 2):
                self.guest.write(0, at, bytes([at % 251 + 1]) * (REGION_BYTES // 2))
                self.guest.write(1, at, bytes([at % 249 + 1]) * (REGION_BYTES // 2))

    @rule()
    def copy_goes_on(self) -> None:
        self.guest.copy_some()

    @rule()
    def standby_answers(self) -> None:
        self.comparison.answer(self.volumes, waiting={(disk, at // REGION_BYTES) for disk, at, _ in self.arrived})

    @rule()
    def engine_reads(self) -> None:
        self.comparison.read_some()

    def take(self, arena: int, closed: int | None = None, epoch: int | None = None) -> bool:
        try:
            self.taker.take(arena, KEY, closed, epoch)
        except WriteLogOverflowError:
            self.copies = True
            return False
        return True

    @precondition(lambda self: self.arena is not None)
    @rule()
    def live_part(self) -> None:
        assert self.arena is not None
        if self.copies and self.flights:
            return
        if self.copies:
            self.taker.start_resync()
            self.copies = False
        arena = self.arena
        if self.take(arena):
            self.flights.append((arena, None, []))

    @precondition(lambda self: self.arena is not None and not self.copies and not self.taker.to_copy)
    @rule()
    def pause(self) -> None:
        assert self.arena is not None
        arena, epoch = self.arena, self.epoch
        self.guest.settle()  # a write on its way may be in the epoch or not
        closed, then = self.guest.write_log.close_epoch(), [bytearray(disk) for disk in self.guest.content]
        self.guest.write(1, 0, b"after the pause!" * (BLOCK // 16))
        if self.take(arena, closed, epoch):
            self.flights.append((arena, epoch, then))
            self.epoch += 1

    @precondition(lambda self: self.flights)
    @rule()
    def part_arrives(self) -> None:
        arena, epoch, then = self.flights.pop(0)
        self.arrived += written(self.taker, arena)
        self.point = point_of(self.taker, arena) or self.point
        self.taker.release(arena)
        if epoch is None:
            return
        self.apply()
        self.there, self.point = replica(epoch), None
        same = self.volumes == then  # not in the assertion: pytest would look for the difference for hours
        assert same, "the standby has another disk"

    def apply(self) -> None:
        for disk, at, data in self.arrived:
            assert isinstance(data, bytes)
            self.volumes[disk][at : at + len(data)] = data
        self.arrived = []

    @rule()
    def all_goes_well(self) -> None:
        for _ in range(8):
            self.standby_answers()
            self.engine_reads()
            self.copy_goes_on()
            if self.arena is not None:
                self.live_part()
            if self.flights:
                self.part_arrives()
        if self.arena is not None and not self.copies and not self.taker.to_copy:
            self.pause()

    @rule()
    def standby_syncs(self) -> None:
        self.taker.synced(self.there.epoch)

    @rule(dies=st.booleans(), whole=st.booleans(), resumes=st.booleans())
    def engine_follows(self, dies: bool, whole: bool, resumes: bool) -> None:
        """Begin another session. Unless the disks there are `whole`, they have the beginning of a copy. `resumes`: the
        standby has kept its resume point.
        """
        if not dies:
            self.taker.discard()
        if not whole:
            self.apply()
            self.there = SyncedDisks(SESSION, 0, resume=self.point if resumes else None)
        self.point = self.there.resume
        self.begin()

    def teardown(self) -> None:
        self.flights = []
        self.taker.discard()
        self.guest.close()


TestModel = Model.TestCase
TestModel.settings = settings(max_examples=100, stateful_step_count=40, deadline=None, derandomize=True)


class Planted(NamedTuple):
    """A mistake, and a story in which it gives the standby another disk."""

    where: type
    name: str
    mistake: object
    story: Callable[[Model], None]


def writes_of_before(model: Model) -> None:
    model.guest.write(1, 0, b"x" * BLOCK)


def write_on_its_way(model: Model) -> None:
    """A write that was not recorded is still on its way to the guest's disk when the copy begins."""
    model.guest.write(1, 0, b"x" * BLOCK, late=True)
    model.live_part()
    model.standby_answers()
    model.standby_answers()
    model.engine_reads()
    model.engine_reads()


def there_and_back(model: Model) -> None:
    """The standby gets a write, and does not get the ones by which the disk becomes again what it was."""
    model.guest.write(1, 0, b"x" * BLOCK)
    model.live_part()
    model.part_arrives()
    model.guest_writes_much()
    for disk, size in enumerate(SIZES):
        for at in range(0, size, REGION_BYTES):
            model.guest.write(disk, at, bytes(REGION_BYTES))
    model.live_part()
    assert model.copies, "the records are lost"
    model.live_part()


def answers_of_before(model: Model) -> None:
    model.live_part()
    model.standby_answers()
    model.standby_answers()
    model.part_arrives()
    there_and_back(model)
    model.engine_reads()
    model.engine_reads()
    model.part_arrives()
    if not model.taker.to_copy:
        model.pause()
        model.part_arrives()


def writes_in_memory(model: Model) -> None:
    model.live_part()
    model.part_arrives()
    there_and_back(model)


def interrupted_copy(model: Model) -> None:
    """All regions differ, and the session ends after the first two have arrived."""
    for disk, size in enumerate(SIZES):
        for at in range(0, size, REGION_BYTES):
            model.guest.write(disk, at, b"x" * BLOCK)
    model.live_part()
    model.part_arrives()
    for _ in SIZES:
        model.standby_answers()
        model.engine_reads()
    for _ in range(2):
        model.copy_goes_on()
        model.live_part()
        model.part_arrives()
    model.engine_follows(dies=True, whole=False, resumes=True)


_begin = DiskResync.start
PLANTED = {
    "a resume point counts regions that are only requested": Planted(
        WriteLog, "copy_from", property(lambda _: 3), interrupted_copy
    ),
    "a copy that was cut short counts as whole": Planted(
        DiskResync, "start", lambda self, _: _begin(self, self._write_log.close_epoch()), writes_of_before
    ),
    "regions are read before all writes are recorded": Planted(FakeDisks, "watch", lambda _: None, write_on_its_way),
    "digests count that came before records were lost": Planted(
        FakeComparison, "cancel", lambda _: None, answers_of_before
    ),
    "a digest lacks what the standby still has in memory": Planted(
        Model, "standby_answers", lambda self: self.comparison.answer(self.volumes), writes_in_memory
    ),
}


@pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])
@pytest.mark.parametrize("mistake", PLANTED)
def test_a_mistake_in_what_is_left_out_gives_the_standby_another_disk(
    mistake: str, planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if planted:
        monkeypatch.setattr(*PLANTED[mistake][:3])
    model = Model()
    with pytest.raises(AssertionError, match="another disk") if planted else nullcontext():
        PLANTED[mistake].story(model)
        for _ in range(4):
            model.all_goes_well()
    assert planted or model.there.epoch
    model.teardown()
