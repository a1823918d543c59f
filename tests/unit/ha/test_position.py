"""The owner's position is durable, advances with the standby's reports, and ends with the copy that it describes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.ha.ownership import Copy, Ownership, VolumeContent, VolumeRecord, boots_from_disks
from checkpointd.ha.position import INTERVAL, PositionWriter, load_position, store_position
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import OwnershipError

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
VOLUME = VolumeRecord("/dev/vg/web", "LVM-1", VolumeContent.GUEST, "xvda")
OWNER = Ownership(WEB, 3, generations=("a",), volumes=(VOLUME,))
STANDBY = replace(
    OWNER, host="b", owner="a", standby="b", arbiter=ArbiterKind.CLUSTER, copy=Copy.STALE, up_to_date=True
)


def test_position_is_loaded_until_the_copy_is_discarded_or_replaced(tmp_path: Path) -> None:
    (tmp_path / "guests").mkdir()
    assert load_position(tmp_path, OWNER) is None
    store_position(tmp_path, WEB, EpochId(12, 1000))
    store_position(tmp_path, WEB, EpochId(3, 50))
    assert load_position(tmp_path, OWNER) == (3, 50)
    assert load_position(tmp_path, OWNER.discarded()) is None
    assert load_position(tmp_path, replace(OWNER, generations=("a", "b@3.40", "c"))) is None


def test_writer_stores_the_first_report_at_once_and_later_ones_after_the_interval() -> None:
    stored: list[EpochId] = []

    def store(position: EpochId) -> bool:
        stored.append(position)
        return True

    writer = PositionWriter(3, store, lambda job: job())
    for epoch, now in ((0, 0), (5, 1), (6, 2), (6, INTERVAL + 1), (6, 9 * INTERVAL)):
        writer.synced(epoch, now)
    writer.unbuffered(9)
    writer.synced(7, 10 * INTERVAL)
    assert stored == [(3, 5), (3, 6), (3, 9)]


@pytest.mark.parametrize("unbuffered", [False, True])
def test_writer_repeats_a_failed_write_without_a_later_epoch(tmp_path: Path, unbuffered: bool) -> None:
    writer = PositionWriter(3, partial(store_position, tmp_path, WEB), lambda job: job())
    writer.synced(5, 0)  # the directory is missing
    if unbuffered:
        writer.unbuffered(9)
    (tmp_path / "guests").mkdir()
    writer.synced(5, INTERVAL)
    assert load_position(tmp_path, OWNER) == (3, 9 if unbuffered else 5)


@pytest.mark.parametrize(
    ("journal", "flag_epoch", "reached"), [(EpochId(3, 50), 1, 50), (EpochId(3, 9), 60, 60), (EpochId(2, 900), 7, 7)]
)
def test_claim_without_memory_needs_the_position_and_names_its_epoch_in_the_history(
    journal: EpochId, flag_epoch: int, reached: int
) -> None:
    standby = replace(STANDBY, up_to_date_epoch=flag_epoch)
    with pytest.raises(OwnershipError, match="rolled back"):
        standby.claimed_without_memory(3, journal, required=reached + 1)
    claimed = standby.claimed_without_memory(3, journal, required=reached)
    assert boots_from_disks(claimed.adopted(claimed.claim_record()).generations) == ((3, reached),)
