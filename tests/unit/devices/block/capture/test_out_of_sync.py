"""A region stays out of sync until each of its sectors was transferred."""

from __future__ import annotations

import tracemalloc

import pytest

from checkpointd.devices.block.capture.out_of_sync import PARTIAL_MAX, OutOfSync
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline
from checkpointd.secondary.disk.regions import ResyncTracker
from checkpointd.secondary.receive.disk_records import regions_fault
from tests.support.fakes.disk_writes import IN_SYNC

HALF = REGION_BYTES // 2
DISKS = {"xvda": 2 * REGION_BYTES, "xvdb": REGION_BYTES}


def test_scattered_writes_take_bounded_memory_and_count_once() -> None:
    count = 5 * PARTIAL_MAX
    regions = OutOfSync([count * REGION_BYTES])
    regions.add([RegionSet(0, 0, b"\1" * count)])

    def write_all(offset: int) -> None:
        for region in range(count):
            regions.written(0, region * REGION_BYTES + offset, HALF)

    tracemalloc.start()
    try:
        write_all(HALF)
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken < 600 * PARTIAL_MAX
    write_all(HALF)
    assert regions.nbytes == count * REGION_BYTES
    write_all(0)
    assert regions.nbytes == 0


def test_region_added_again_needs_all_sectors_again() -> None:
    regions = OutOfSync(DISKS.values())
    for offset in (0, HALF):
        regions.add([RegionSet(1, 0, b"\1")])
        regions.written(1, offset, HALF)
    assert (regions.first, regions.nbytes) == (2, REGION_BYTES)


@pytest.mark.parametrize(
    ("known", "dirty", "missing"),
    [(0, [b"\0\0", b"\0"], 0), (0, [b"\0\1", b"\0"], 1), (0, [b"\0\0"], 1), (0, [], 3), (2, [], 1)],
)
def test_tracker_primary_announces_nothing_own_evidence_still_counts(
    known: int, dirty: list[bytes], missing: int
) -> None:
    tracker = ResyncTracker(DISKS, known)
    tracker.announced(IN_SYNC, {disk: Baseline((), bitmap) for disk, bitmap in enumerate(dirty)})
    assert tracker.missing_bytes == missing * REGION_BYTES


def test_region_added_again_forgets_only_its_own_chunks() -> None:
    count = 2 * PARTIAL_MAX
    regions = OutOfSync([count * REGION_BYTES])
    for offset, added in ((0, b"\1" * count), (HALF, b"\0\1\0\1")):
        regions.add([RegionSet(0, 0, added)])
        for region in range(count):
            regions.written(0, region * REGION_BYTES + offset, HALF)
    assert regions.sets() == [RegionSet(0, 1, b"\1\0\1")]


@pytest.mark.parametrize("regions", [RegionSet(2, 0, b""), RegionSet(1, 0, b"\0\1"), RegionSet(0, 2, b"\1")])
def test_frame_with_regions_that_do_not_exist_is_a_fault(regions: RegionSet) -> None:
    assert regions_fault(regions.pack(), DISKS)
