"""On both hosts, the cost of a resync follows the data that differs, and holes are skipped without losing a write."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.regions import RegionSet, unpack_bits, without
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, SyncPoints, compress_within, decompress
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.primary.disk.resync import PART_REGIONS, REQUESTS_MAX
from checkpointd.primary.disk.scrub import BATCH, DurableEpoch, Scrub
from checkpointd.secondary.disk import DiskError
from tests.support.fakes.sparse_pair import SparsePair, get, put
from tests.support.measurement.python_cost import cost_of

SMALL, LARGE = 64, 2 << 20  # regions; 2 TiB
# What the large disk may cost more. One Python step or object for each region exceeds these several times.
STEPS = LARGE // 32
MEMORY = 12 * LARGE  # bytes
DATA = b"x" * 4096

MakePair = Callable[[int], SparsePair]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[MakePair]:
    with ExitStack() as stack:
        yield lambda regions: stack.enter_context(closing(SparsePair(tmp_path / str(regions), regions)))


@pytest.mark.representative
@pytest.mark.parametrize(
    ("source", "more_sent"), [("change logs", 1024), ("write log", 0), ("holes", 3 * LARGE // 8 + 1024)]
)
def test_resync_of_one_region_costs_about_the_same_on_a_large_disk(make: MakePair, source: str, more_sent: int) -> None:
    def resync(pair: SparsePair) -> tuple[int, int, int]:
        start: Callable[[], None] = pair.connect
        last = pair.regions - 1
        if source == "write log":
            pair.connect()
            pair.finish()
            pair.write_log.mark_lost()
            start, pair.sent = pair.capture.start_resync, 0
        pair.write(last, DATA)
        if source == "change logs":
            pair.share_sync_point(bytes(last) + b"\1", b"")
        cost = cost_of(start, pair.finish)
        assert get(pair.target, last).startswith(DATA)
        assert pair.guest.read.call_count == (source == "holes")
        return *cost, pair.sent

    steps, memory, sent = (large - small for small, large in zip(resync(make(SMALL)), resync(make(LARGE)), strict=True))
    assert steps < STEPS
    assert memory < MEMORY
    assert sent <= more_sent


@pytest.mark.representative
@pytest.mark.parametrize("pattern", ["alternate", "random"])
def test_resync_of_a_million_ranges_takes_no_step_for_each(make: MakePair, pattern: str) -> None:
    pair = make(LARGE)
    dirty = unpack_bits(b"\x55" * (LARGE // 8) if pattern == "alternate" else Random(0).randbytes(LARGE // 8))
    pair.share_sync_point(dirty, dirty if pattern == "alternate" else b"")
    steps, memory = cost_of(pair.connect, pair.send)
    assert pair.capture.to_copy == dirty.count(1) * REGION_BYTES
    assert steps < STEPS
    assert memory < 2 * MEMORY
    assert pair.sent < LARGE // 7
    assert cost_of(pair.step).steps < STEPS // 8


def scattered(regions: int) -> bytes:
    """Return a bitmap in which a random eighth is dirty."""
    return Random(0).randbytes(regions).translate(bytes(value < 32 for value in range(256)))


def test_secondary_with_more_scattered_regions_than_fit_hello_ack_gets_no_full_comparison(make: MakePair) -> None:
    pair, dirty = make(LARGE), scattered(LARGE)
    pair.share_sync_point(b"", dirty)
    pair.connect()
    assert dirty.count(1) <= pair.capture.to_copy // REGION_BYTES <= 2 * dirty.count(1)


@pytest.mark.parametrize("limit", range(0, 700, 100))
def test_coarse_bitmap_keeps_its_length_and_each_dirty_region(limit: int) -> None:
    exact = [scattered(1000 + more) for more in range(8)]
    for dirty, coarse in zip(exact, map(decompress, compress_within(exact, limit)), strict=True):
        assert len(coarse) == len(dirty)
        assert 1 not in without(dirty, coarse)


def test_comparison_of_scattered_regions_limits_its_requests_and_unverified_digests(make: MakePair) -> None:
    pair = make(4 * PART_REGIONS)
    pair.guest.data_regions = lambda _, __, count: b"\1\0" * (count // 2)
    pair.connect()
    pair.step()
    pair.send()
    assert len(pair.comparison.asked) == REQUESTS_MAX
    pair.step()
    assert pair.guest.read.call_count == REQUESTS_MAX + PART_REGIONS


@pytest.mark.parametrize("rate", [300e3, 750e3])
def test_comparison_with_a_slow_volume_discards_no_reply(make: MakePair, rate: float) -> None:
    """The secondary reads `rate` bytes/s."""
    pair = make(SMALL)
    pair.guest.data_regions = lambda _, __, count: b"\1" * count
    pair.connect()
    pair.comparison._clock = clock = Mock(return_value=0)
    pair.comparison.cancel()
    pair.capture.start_resync()
    read = 0
    while pair.capture.to_copy:
        for request in pair.comparison.asked[:1]:
            read += (count := getattr(request, "count", 0))
            clock.return_value += round(count * REGION_BYTES / rate * 1e9)
            pair.comparison.tick()
            pair.answer()
        pair.comparison.read_some()
        pair.send()
        assert read <= SMALL


def test_first_sync_counts_and_reads_only_regions_with_data_on_either_host(make: MakePair) -> None:
    pair = make(LARGE)
    put(pair.source, 5, DATA)
    put(pair.target, LARGE // 2, DATA)
    pair.connect()
    while pair.capture.finds_holes:
        assert 0 < pair.capture.to_copy < REGION_BYTES
        pair.step()
    assert pair.capture.to_copy == 2 * REGION_BYTES
    pair.finish()
    assert [get(pair.target, region)[:1] for region in (5, LARGE // 2)] == [b"x", b"\0"]
    assert pair.guest.read.call_count == 2


def test_resync_of_a_grown_disk_skips_the_added_holes(make: MakePair) -> None:
    pair, written = make(LARGE), (5, LARGE // 2)
    for region in written:
        put(pair.source, region, DATA)
    pair.share_sync_point((bytes(5) + b"\1" + bytes(SMALL)).ljust(LARGE, b"\1"), b"")
    pair.connect()
    pair.finish()
    assert all(get(pair.target, region).startswith(DATA) for region in written)
    assert pair.guest.read.call_count == 1


@pytest.mark.parametrize("overflow", [False, True])
@pytest.mark.parametrize("after", range(5))
def test_write_to_a_hole_at_each_step_of_the_search_arrives(make: MakePair, after: int, *, overflow: bool) -> None:
    pair = make(SMALL)
    pair.connect()
    steps: list[Callable[[], None]] = [pair.send, pair.answer, pair.comparison.read_some, pair.send]
    for step in steps[:after]:
        step()
    pair.write(7, DATA)
    if overflow:
        pair.capture.start_resync()
    pair.finish()
    assert get(pair.target, 7).startswith(DATA)


def test_region_with_a_pending_write_is_no_hole(make: MakePair) -> None:
    pair = make(SMALL)
    pair.connect()
    pair.write(7, DATA)
    pair.send()
    for size in (0, SMALL * REGION_BYTES):  # a discard while the mirror is detached
        os.truncate(pair.source, size)
    pair.write_log.mark_all(0)
    pair.capture.start_resync()
    while pair.comparison.asked:
        pair.answer()
    pair.finish()
    assert get(pair.target, 7)[:1] == b"\0"


def test_hole_that_the_secondary_has_not_reported_is_refused(make: MakePair) -> None:
    pair = make(SMALL)
    put(pair.target, 7, DATA)
    pair.connect()
    pair.answer()
    with pytest.raises(DiskError, match="omitted MiB 7"):
        pair.disks.admit(1, [], holes=[RegionSet(0, 6, b"\1\1")], final=False, no_replica=True)


def test_scrub_of_a_large_sparse_disk_finds_foreign_data_in_a_hole_within_minutes(make: MakePair) -> None:
    pair = make(LARGE)
    pair.connect()
    pair.finish()
    put(pair.target, LARGE - 100, DATA)
    pair.guest.stall.return_value = None
    scrub, durable, diverged = Scrub(pair.guest, pair.comparison), DurableEpoch(1, pair.write_log.close_epoch()), []
    for second in range(90):
        diverged += scrub.poll(durable, second, output_waiting=False).diverged
        pair.step()
    assert diverged == [(0, LARGE - 100)]
    assert pair.guest.read.call_count <= 3 * BATCH


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["reboot", "report", "failover"])
def test_change_log_of_a_large_disk_takes_no_step_for_each_region(make: MakePair, operation: str) -> None:
    pair = make(LARGE)
    pair.share_sync_point(b"" if operation == "failover" else scattered(LARGE), b"")
    log, era_file, volume, size, *_ = pair.guest.trackers[0]
    log.add_point(era_file, SyncPoints("b" * 32, 1, 1), 1, size, None)
    if operation == "reboot":
        cost = cost_of(lambda: log.stop(era_file, volume), lambda: log.start(volume, size, EraMapFormat.FLAT))
    elif operation == "report":
        cost = cost_of(lambda: log.report(volume, [(0, 512)]))
    else:
        pair.connect()
        pair.finish()
        cost = cost_of(pair.disks.hand_over)
    assert cost.steps < STEPS
    assert cost.memory < 2 * MEMORY


@pytest.mark.parametrize("reported", [True, False])
def test_standby_that_restarts_just_after_its_first_sync_gets_no_comparison(make: MakePair, *, reported: bool) -> None:
    """`reported`: a HEARTBEAT_ACK has arrived. No change log helps, as for a guest that has written everywhere."""
    pair = make(SMALL)
    put(pair.source, 5, DATA)
    pair.connect()
    pair.finish()
    if reported:
        pair.capture.synced(1)
    pair.disks.close()
    pair.write(7, DATA)
    pair.connect(first_epoch=2)
    assert not pair.comparison.asked
    assert pair.capture.to_copy == REGION_BYTES
