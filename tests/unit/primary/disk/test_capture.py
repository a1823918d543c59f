"""Disk capture: the secondary ends up with the guest's writes, whatever is lost on the way."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import NamedTuple
from unittest.mock import Mock

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from checkpointd.devices.block.capture.out_of_sync import OutOfSync
from checkpointd.devices.block.tracking.baseline import Baseline, SyncPoints
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES, SyncedEpoch, WriteLogOverflowError
from checkpointd.primary.disk import capture
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.wire.frames import UNCHANGED_ENTRY, Kind
from checkpointd.wire.messages import SyncedDisks
from checkpointd.wire.resync_state import SPANS_MAX, ResumePoint, Span
from tests.support.fakes.disks import FakeComparison, FakeDisks, records

KEY = DigestKey(bytes(32))
BLOCK = 4096
SIZES = (2 * REGION_BYTES, REGION_BYTES)
SESSION = "0123456789abcdef0123456789abcdef"
NOTHING = SyncedDisks(SESSION, 0)


def replica(epoch: int, session: str = SESSION, dirty: int = 0) -> SyncedDisks:
    """Return the report of a secondary whose volumes are at this epoch, except for `dirty` regions of each."""
    points = (SyncPoints(session, epoch, epoch),)
    bitmaps = [(b"\1" * dirty).ljust(size // REGION_BYTES, b"\0") for size in SIZES]
    return SyncedDisks(SESSION, epoch, {disk: Baseline(points, bitmap) for disk, bitmap in enumerate(bitmaps)})


@pytest.fixture
def guest() -> Iterator[FakeDisks]:
    made = FakeDisks(SIZES)
    yield made
    made.close()


def synced_capture(guest: FakeDisks, peer: SyncedDisks | None = NOTHING) -> DiskCapture:
    """Return a capture that has started a session and completed its resync."""
    comparison = FakeComparison(guest, KEY)
    disk_capture = DiskCapture(guest, 2, comparison, Mock())
    disk_capture.start_session(peer)
    disk_capture.start_resync()
    while disk_capture.to_copy:
        comparison.answer([bytes(len(disk)) for disk in guest.content])
        comparison.read_some()
        guest.copy_some()
        disk_capture.take(0, KEY)
        disk_capture.release(0)
    return disk_capture


def written(disk_capture: DiskCapture, arena: int) -> list[tuple[int, int, bytes | int]]:
    return records([frame.payload for frame in disk_capture.frames(arena) if frame.kind is Kind.WRITES])


def test_empty_part_frees_no_records_of_earlier_part(guest: FakeDisks) -> None:
    disk_capture = synced_capture(guest)
    guest.write(0, 0, b"a" * BLOCK)
    assert disk_capture.take(0, KEY) > BLOCK
    assert disk_capture.take(1, KEY) == 0
    disk_capture.release(1)
    for _ in range(3):  # would overwrite what the sender still reads
        for at in range(0, REGION_BYTES, BLOCK):
            guest.write(1, at, b"b" * BLOCK)
    assert written(disk_capture, 0) == [(0, 0, b"a" * BLOCK)]


def test_position_is_the_last_acked_epoch_with_a_write_in_any_part(guest: FakeDisks) -> None:
    disk_capture = synced_capture(guest)
    guest.write(0, 0, b"a" * BLOCK)
    for epoch in (None, 1, 2):  # a pre-copy part has the write
        disk_capture.take(0, KEY, epoch and guest.write_log.close_epoch(), epoch)
        disk_capture.release(0)
    guest.write(0, 0, b"b" * BLOCK)
    disk_capture.take(0, KEY, guest.write_log.close_epoch(), 3)
    assert disk_capture.position == 1


def test_final_parts_have_one_resume_point_per_second(guest: FakeDisks) -> None:
    disk_capture, with_point = synced_capture(guest), []
    for epoch in range(1, 251):
        disk_capture._clock = Mock(return_value=epoch * 10_000_000)
        guest.write(0, 0, b"x" * BLOCK)
        disk_capture.take(0, KEY, guest.write_log.close_epoch(), epoch)
        with_point += [epoch for frame in disk_capture.frames(0) if frame.kind is Kind.PROGRESS]
        disk_capture.release(0)
    assert with_point == [1, 101, 201]


def test_next_engine_resyncs_only_unsynced_regions(guest: FakeDisks) -> None:
    disk_capture = synced_capture(guest)
    for epoch in (10, 11, 12):
        guest.write(0, (epoch % 2) * REGION_BYTES, b"x" * BLOCK)
        disk_capture.take(0, KEY, guest.write_log.close_epoch(), epoch)
        disk_capture.release(0)
    disk_capture.synced(11)
    disk_capture.discard()
    guest.write(1, 0, b"y" * BLOCK)
    stored = guest.write_log.synced
    assert stored is not None
    assert (stored.session.hex(), stored.epoch) == (SESSION, 11)

    def resync_size(peer: SyncedDisks | None) -> int:
        guest.detach()
        disk_capture = DiskCapture(guest, 2, FakeComparison(guest, KEY), Mock())
        disk_capture.start_session(peer)
        disk_capture.start_resync()
        return disk_capture.to_copy // REGION_BYTES

    assert resync_size(replica(11)) == 2
    assert resync_size(replica(12)) == 2, "only epoch 11 was stored as synced"
    assert resync_size(replica(10)) == 3, "the secondary has lost a synced epoch"
    assert resync_size(replica(12, SESSION[::-1])) == 3, "a higher epoch of another session is no descendant"
    assert resync_size(replica(12, dirty=1)) == 3, "a guest has written to these volumes"
    assert resync_size(None) == resync_size(NOTHING) == 3


def test_unsynced_epochs_take_bounded_memory(guest: FakeDisks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capture, "MAX_UNSYNCED", 8)
    disk_capture = synced_capture(guest)
    for epoch in range(1, 101):
        guest.write(0, 0, b"x" * BLOCK)
        disk_capture.take(0, KEY, guest.write_log.close_epoch(), epoch)
        disk_capture.release(0)
    assert len(disk_capture._unsynced) <= 8
    disk_capture.synced(60)
    stored = guest.write_log.synced
    assert isinstance(stored, SyncedEpoch)
    assert 0 < stored.epoch <= 60


def test_identical_regions_are_listed_not_sent(guest: FakeDisks) -> None:
    """As in a failback, where it is unknown which regions differ."""
    for disk, content in enumerate(guest.content):
        guest.write(disk, 0, bytes([disk + 1]) * len(content))
    peer = [bytearray(content) for content in guest.content]
    peer[0][REGION_BYTES] ^= 1
    comparison = FakeComparison(guest, KEY)
    disk_capture = DiskCapture(guest, 2, comparison, Mock())
    disk_capture.start_session(NOTHING)
    disk_capture.start_resync()
    assert disk_capture.to_copy == sum(SIZES)
    for _ in range(2):
        comparison.answer(peer)
        comparison.read_some()
    assert guest.regions == [(0, 1)]
    disk_capture.take(0, KEY)
    *_, frame, _ = disk_capture.frames(0)
    assert frame.kind is Kind.UNCHANGED
    regions = [(0, 0, KEY.digest(peer[0][:REGION_BYTES])), (1, 0, KEY.digest(peer[1]))]
    assert [*UNCHANGED_ENTRY.iter_unpack(frame.payload)] == regions


def point_of(disk_capture: DiskCapture, arena: int) -> ResumePoint | None:
    frames = [frame for frame in disk_capture.frames(arena) if frame.kind is Kind.PROGRESS]
    return ResumePoint.unpack(bytes(frames[0].payload)) if frames else None


@pytest.fixture
def large() -> Iterator[FakeDisks]:
    """Two replicated disks of 20 regions each, in which every second region has changed since."""
    made = FakeDisks((20 * REGION_BYTES, 20 * REGION_BYTES))
    disk_capture = synced_capture(made)
    disk_capture.take(0, KEY, made.write_log.close_epoch(), 1)
    disk_capture.synced(1)
    disk_capture.discard()
    for disk in (0, 1):
        made.write_log.mark(disk, range(0, 20, 2))
    yield made
    made.close()


def interrupted(guest: FakeDisks, peer: SyncedDisks, parts: int) -> tuple[int, SyncedDisks]:
    """Run a new engine for some parts of one region. Return how many regions it had to copy, and the next HELLO_ACK."""
    guest.detach()
    disk_capture = DiskCapture(guest, 2, FakeComparison(guest, KEY), Mock())
    disk_capture.start_session(peer)
    disk_capture.start_resync()
    left = disk_capture.to_copy // REGION_BYTES
    for _ in range(parts):
        guest.copy_some()
        disk_capture.take(0, KEY)
        peer = SyncedDisks(SESSION, 0, resume=point_of(disk_capture, 0))
        disk_capture.release(0)
    disk_capture.discard()
    return left, peer


def test_resync_interrupted_repeatedly_repeats_only_the_last_part_and_new_writes(large: FakeDisks) -> None:
    left, peer = interrupted(large, replica(1), 8)
    assert left == 20
    left, peer = interrupted(large, peer, 8)
    assert left == 13
    for region in (1, 3, 5):  # before the resume point, so the next engine starts at the top again
        large.write(0, region * REGION_BYTES, b"x" * BLOCK)
    left, peer = interrupted(large, peer, 2)
    assert left == 6 + 3
    assert interrupted(large, peer, 0)[0] == 6 + 2


def test_resume_point_of_another_write_log_leads_to_full_comparison(large: FakeDisks) -> None:
    sessions = large.write_log.sessions
    _, peer = interrupted(large, replica(1), 8)
    large.write_log.sessions = sessions  # as in a clone, or after a restore from a backup
    assert interrupted(large, peer, 0)[0] == 40


def test_resume_point_survives_sessions_that_send_nothing(large: FakeDisks) -> None:
    _, peer = interrupted(large, replica(1), 8)
    assert [interrupted(large, peer, 0)[0] for _ in range(8)] == [13] * 8


def test_resume_point_with_many_interruptions_stays_small_and_overstates_nothing() -> None:
    point = ResumePoint(1, (Span(100, 0),))
    for closed, end in enumerate(range(90, 0, -10), 1):
        point = point.advanced(end, closed)
        assert ResumePoint.unpack(point.pack()) == point
    assert len(point.spans) == SPANS_MAX
    assert point.spans == ((10, 9), (80, 2), (90, 1), (100, 0))


class Model(RuleBasedStateMachine):
    """A guest that writes, engines that restart, and a secondary that applies complete epochs to its volumes."""

    sparse = False

    def __init__(self) -> None:
        super().__init__()
        self.guest = FakeDisks(SIZES)
        self.volumes = [bytearray(size) for size in SIZES]
        self.peer = NOTHING
        self.point: ResumePoint | None = None  # the last one that has arrived
        self.epoch = 1
        self.begin()

    def begin(self) -> None:
        self.guest.detach()
        self.comparison = FakeComparison(self.guest, KEY, sparse=self.sparse)
        self.disk_capture = DiskCapture(self.guest, 2, self.comparison, Mock())
        self.disk_capture.start_session(self.peer)
        self.copies = True  # start_resync() has to come next
        # The arena of each part in flight; for a final part its epoch, and the guest's disks at that moment.
        self.in_flight: list[tuple[int, int | None, list[bytearray]]] = []
        self.arrived: list[tuple[int, int, bytes | int]] = []  # of the incomplete epoch
        self.epoch += 1

    @property
    def arena(self) -> int | None:
        return next(iter({0, 1} - {arena for arena, _, _ in self.in_flight}), None)

    @rule(
        disk=st.integers(0, 1),
        block=st.integers(0, REGION_BYTES // BLOCK - 1),
        byte=st.integers(0, 2),
        n=st.integers(1, 9),
        late=st.booleans(),
    )
    def guest_writes(self, disk: int, block: int, byte: int, n: int, late: bool) -> None:
        """Write one of a few values, so that a region can return to its earlier content."""
        data = bytes([byte]) * min(n * BLOCK, REGION_BYTES - block * BLOCK)
        self.guest.write(disk, block * BLOCK, data, late=late)

    @rule()
    def guest_writes_much(self) -> None:
        """Overflow the write log."""
        for _ in range(2):
            for at in range(0, REGION_BYTES, REGION_BYTES // 2):
                self.guest.write(0, at, bytes([at % 251 + 1]) * (REGION_BYTES // 2))
                self.guest.write(1, at, bytes([at % 249 + 1]) * (REGION_BYTES // 2))

    @rule()
    def resync_advances(self) -> None:
        self.guest.copy_some()

    @rule()
    def secondary_replies(self) -> None:
        self.comparison.answer(self.volumes, waiting={(disk, at // REGION_BYTES) for disk, at, _ in self.arrived})

    @rule()
    def engine_reads(self) -> None:
        self.comparison.read_some()

    def take(self, arena: int, closed: int | None = None, epoch: int | None = None) -> bool:
        try:
            self.disk_capture.take(arena, KEY, closed, epoch)
        except WriteLogOverflowError:
            self.copies = True
            return False
        return True

    @precondition(lambda self: self.arena is not None)
    @rule()
    def precopy_part(self) -> None:
        assert self.arena is not None
        if self.copies and self.in_flight:
            return
        if self.copies:
            self.disk_capture.start_resync()
            self.copies = False
        arena = self.arena
        if self.take(arena):
            self.in_flight.append((arena, None, []))

    @precondition(lambda self: self.arena is not None and not self.copies and not self.disk_capture.to_copy)
    @rule()
    def pause(self) -> None:
        assert self.arena is not None
        arena, epoch = self.arena, self.epoch
        self.guest.settle()  # a write on its way may be in the epoch or not
        closed, then = self.guest.write_log.close_epoch(), [bytearray(disk) for disk in self.guest.content]
        self.guest.write(1, 0, b"after the pause!" * (BLOCK // 16))
        if self.take(arena, closed, epoch):
            self.in_flight.append((arena, epoch, then))
            self.epoch += 1

    @precondition(lambda self: self.in_flight)
    @rule()
    def part_arrives(self) -> None:
        arena, epoch, then = self.in_flight.pop(0)
        self.arrived += written(self.disk_capture, arena)
        self.point = point_of(self.disk_capture, arena) or self.point
        self.disk_capture.release(arena)
        if epoch is None:
            return
        self.apply()
        self.peer, self.point = replica(epoch), None
        same = self.volumes == then  # outside the assertion: pytest would take hours to diff them
        assert same, "the secondary's disk differs"

    def apply(self) -> None:
        for disk, at, data in self.arrived:
            assert isinstance(data, bytes)
            self.volumes[disk][at : at + len(data)] = data
        self.arrived = []

    @rule()
    def epochs_complete(self) -> None:
        for _ in range(8):
            self.secondary_replies()
            self.engine_reads()
            self.resync_advances()
            if self.arena is not None:
                self.precopy_part()
            if self.in_flight:
                self.part_arrives()
        if self.arena is not None and not self.copies and not self.disk_capture.to_copy:
            self.pause()

    @rule()
    def secondary_syncs(self) -> None:
        self.disk_capture.synced(self.peer.epoch)

    @rule(dies=st.booleans(), consistent=st.booleans(), resumes=st.booleans())
    def engine_restarts(self, dies: bool, consistent: bool, resumes: bool) -> None:
        """Start another session. Unless its disks are `consistent`, the secondary has part of a resync. `resumes`: it
        has kept its resume point.
        """
        if not dies:
            self.disk_capture.discard()
        if not consistent:
            self.apply()
            self.peer = SyncedDisks(SESSION, 0, resume=self.point if resumes else None)
        self.point = self.peer.resume
        self.begin()

    def teardown(self) -> None:
        self.in_flight = []
        self.disk_capture.discard()
        self.guest.close()


class SparseModel(Model):
    """Each region that has only zeros is a hole, on both hosts."""

    sparse = True


TestModel = Model.TestCase
TestSparseModel = SparseModel.TestCase
TestModel.settings = TestSparseModel.settings = settings(
    max_examples=50, stateful_step_count=40, deadline=None, derandomize=True
)


class Planted(NamedTuple):
    """A bug, and a scenario in which it corrupts the secondary's disk."""

    where: type
    name: str
    bug: object
    scenario: Callable[[Model], None]


def earlier_writes(model: Model) -> None:
    model.guest.write(1, 0, b"x" * BLOCK)


def late_write(model: Model) -> None:
    """An unlogged write has not yet reached the guest's disk when the resync starts."""
    model.guest.write(1, 0, b"x" * BLOCK, late=True)
    model.precopy_part()
    model.secondary_replies()
    model.secondary_replies()
    model.engine_reads()
    model.engine_reads()


def write_then_revert(model: Model) -> None:
    """The secondary receives a write, but not the later ones that restore the old content."""
    model.guest.write(1, 0, b"x" * BLOCK)
    model.precopy_part()
    model.part_arrives()
    model.guest_writes_much()
    for disk, size in enumerate(SIZES):
        for at in range(0, size, REGION_BYTES):
            model.guest.write(disk, at, bytes(REGION_BYTES))
    model.precopy_part()
    assert model.copies, "the records are lost"
    model.precopy_part()


def stale_replies(model: Model) -> None:
    model.precopy_part()
    model.secondary_replies()
    model.secondary_replies()
    model.part_arrives()
    write_then_revert(model)
    model.engine_reads()
    model.engine_reads()
    model.part_arrives()
    model.precopy_part()  # a region counts as resynced once a part lists it
    model.part_arrives()
    if not model.disk_capture.to_copy:
        model.pause()
        model.part_arrives()


def writes_in_memory(model: Model) -> None:
    model.precopy_part()
    model.part_arrives()
    write_then_revert(model)


def interrupted_copy(model: Model) -> None:
    """All regions differ, and the session ends after the first two have arrived."""
    for disk, size in enumerate(SIZES):
        for at in range(0, size, REGION_BYTES):
            model.guest.write(disk, at, b"x" * BLOCK)
    model.precopy_part()
    model.part_arrives()
    for _ in SIZES:
        model.secondary_replies()
        model.engine_reads()
    for _ in range(2):
        model.resync_advances()
        model.precopy_part()
        model.part_arrives()
    model.engine_restarts(dies=True, consistent=False, resumes=True)


_begin = DiskResync.start
PLANTED = {
    "a resume point counts regions that are only requested": Planted(
        OutOfSync, "first", property(lambda _: 3), interrupted_copy
    ),
    "an interrupted resync counts as complete": Planted(
        DiskResync, "start", lambda self, _: _begin(self, self._write_log.close_epoch()), earlier_writes
    ),
    "regions are read before all writes are recorded": Planted(FakeDisks, "watch", lambda _: None, late_write),
    "digests from before an overflow are used": Planted(FakeComparison, "cancel", lambda _: None, stale_replies),
    "a digest misses the secondary's unapplied writes": Planted(
        Model, "secondary_replies", lambda self: self.comparison.answer(self.volumes), writes_in_memory
    ),
}


@pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])
@pytest.mark.parametrize("bug", PLANTED)
def test_bug_in_region_skipping_is_detected(bug: str, planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if planted:
        monkeypatch.setattr(*PLANTED[bug][:3])
    model = Model()
    with pytest.raises(AssertionError, match="disk differs") if planted else nullcontext():
        PLANTED[bug].scenario(model)
        for _ in range(4):
            model.epochs_complete()
    assert planted or model.peer.epoch
    model.teardown()
