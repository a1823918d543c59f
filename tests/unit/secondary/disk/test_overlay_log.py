"""The overlay log under power cuts. test_overlay_merge.py has the tests on real files."""

from __future__ import annotations

from collections import Counter

import pytest

from checkpointd.devices.block.journal_superblock import BLOCK, DiskState
from checkpointd.devices.block.write_set import Write, WriteSet
from checkpointd.secondary.disk import DiskStore
from checkpointd.secondary.disk.overlay_log import OverlayLog
from tests.support.chaos.power_cuts import DISKS, OVERLAY, SECTOR, ColoPowerCutScenario, DiskGuaranteeError, MemoryLog

SCENARIOS = 15  # of ten runs each
PLANTED = 200  # the most scenarios until a planted bug is found


def play(errors: float = 0.0, skip_sync: str = "", scenarios: int = PLANTED) -> Counter[DiskState]:
    merged: Counter[DiskState] = Counter()
    for seed in range(scenarios):
        scenario = ColoPowerCutScenario(seed, errors=errors, skip_sync=skip_sync)
        scenario.play()
        merged += scenario.merged
    return merged


@pytest.mark.representative
@pytest.mark.parametrize("errors", [0.0, 0.05])
def test_boot_after_power_cut_has_every_confirmed_write(errors: float) -> None:
    assert play(errors, scenarios=SCENARIOS).keys() == {DiskState.CONSISTENT, DiskState.INCONSISTENT}


def test_planted_missing_sync_is_found() -> None:
    with pytest.raises(DiskGuaranteeError):
        play(skip_sync=OVERLAY)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["append", "detect_records"])
def test_planted_missing_step_is_found(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(OverlayLog, method, lambda *_: None)
    with pytest.raises(DiskGuaranteeError):
        play()


@pytest.mark.slow
def test_planted_removal_of_log_before_checkpoint_is_durable_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    admit = DiskStore.admit

    def clearing(store: DiskStore, writes: WriteSet) -> None:
        admit(store, writes)
        assert store.overlay_log.file is not None
        store.overlay_log.file.clear()

    monkeypatch.setattr(DiskStore, "admit", clearing)
    with pytest.raises(DiskGuaranteeError):
        play()


@pytest.fixture
def file() -> MemoryLog:
    """The log of version 1 of the journal "a". Record n has the time n, and writes the sectors 2n and 2n + 1."""
    file = MemoryLog()
    log = OverlayLog(file, "a", 1)
    for n in (1, 2, 3):
        log.append(WriteSet([Write("xvda", 2 * n * SECTOR, 2 * SECTOR, b"x" * 2 * SECTOR)]), DISKS, n)
    return file


@pytest.mark.parametrize("offset", [0, 32, 39, 40, 48, 56, 100, BLOCK - 1])
def test_log_with_damaged_record_ends_before_it(file: MemoryLog, offset: int) -> None:
    file.write(BLOCK + offset, bytes([file.read(BLOCK + offset, 1)[0] ^ 1]))
    writes, when = OverlayLog(file, "a", 1).read(DISKS)
    assert (writes.size, when) == (2 * SECTOR, 1)


@pytest.mark.parametrize(("store", "version"), [("b", 1), ("a", 2)])
def test_log_of_other_journal_or_version_is_ignored_and_freed(file: MemoryLog, store: str, version: int) -> None:
    log = OverlayLog(file, store, version)
    assert log.read(DISKS)[0].count == 0
    log.detect_records()
    assert file.size == 0


def test_log_of_shrunk_disk_has_no_write_beyond_its_end(file: MemoryLog) -> None:
    writes, _ = OverlayLog(file, "a", 1).read({**DISKS, "xvda": 3 * SECTOR})
    assert [*writes.spans()] == [("xvda", 2 * SECTOR, 3 * SECTOR)]
