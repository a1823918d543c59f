"""A region stays out of sync until each of its sectors was transferred."""

from __future__ import annotations

import tracemalloc

import pytest

from checkpointd.devices.block.capture.out_of_sync import PARTIAL_MAX, OutOfSync, RegionRange
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline
from checkpointd.secondary.disk.regions import ResyncTracker
from checkpointd.secondary.receive.disk_records import resync_fault
from checkpointd.wire.frames import RESYNC_ENTRY
from tests.support.fakes.disk_writes import IN_SYNC

HALF = REGION_BYTES // 2
DISKS = {"xvda": 2 * REGION_BYTES, "xvdb": REGION_BYTES}


def test_scattered_writes_take_bounded_memory_and_count_once() -> None:
    count = 5 * PARTIAL_MAX
    regions = OutOfSync([count * REGION_BYTES])
    regions.add([RegionRange(0, 0, count)])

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
        regions.add([RegionRange(1, 0, 1)])
        regions.written(1, offset, HALF)
    assert (regions.first, regions.nbytes) == (2, REGION_BYTES)


@pytest.mark.parametrize(
    ("known", "dirty", "missing"),
    [(None, [b"\0\0", b"\0"], 0), (None, [b"\0\1", b"\0"], 1), (None, [b"\0\0"], 1), (0, [], 3), (2, [], 1)],
)
def test_tracker_primary_announces_nothing_own_evidence_still_counts(
    known: int | None, dirty: list[bytes], missing: int
) -> None:
    tracker = ResyncTracker(DISKS, known)
    tracker.announced(IN_SYNC, {disk: Baseline((), bitmap) for disk, bitmap in enumerate(dirty)})
    assert tracker.missing_bytes == missing * REGION_BYTES


@pytest.mark.parametrize("entries", [[(2, 0, 0)], [(1, 0, 2)], [(0, 2, 1)], [(0, 0, 2), (0, 1, 2)]])
def test_resync_frame_with_invalid_range_is_a_fault(entries: list[tuple[int, int, int]]) -> None:
    assert resync_fault(b"".join(RESYNC_ENTRY.pack(*entry) for entry in entries), DISKS)
