"""A volume that is restored in place is detected from its content, also while the guest keeps writing."""

from __future__ import annotations

import os
from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from checkpointd.block.superblock import DiskState, EpochId
from checkpointd.block.write_set import WriteSet
from checkpointd.secondary.disk import DirectFile, DiskError, DiskStore, Write, make_journal
from checkpointd.secondary.disk.files import UndoFile
from checkpointd.secondary.disk.fingerprint import SAMPLES_PER_DISK

if TYPE_CHECKING:
    from pathlib import Path

SIZE = 1 << 20


@pytest.mark.parametrize("batches_after_restore", [0, SAMPLES_PER_DISK])
def test_verify_volume_restored_in_place_invalidates_the_replica(tmp_path: Path, batches_after_restore: int) -> None:
    journal, volume = tmp_path / "journal", tmp_path / "xvda"
    make_journal(journal, SIZE)
    volume.write_bytes(bytes(SIZE))
    sectors = iter(range(SIZE // 512))

    def opened() -> closing[DiskStore]:
        return closing(
            DiskStore(DirectFile(journal), {"xvda": DirectFile(volume)}, UndoFile(journal, SIZE), untouched=True)
        )

    def batch() -> None:
        store.admit(WriteSet([Write("xvda", next(sectors) * 512, 512, os.urandom(512))]))
        store.commit(EpochId(1, store.committed.number + 1))
        store.sync()

    with opened() as store:
        store.begin_resync()
        store.finish_resync(EpochId(1, 1))
        for _ in range(5):
            batch()
            assert not store.verify(lambda: None)
        with volume.open("r+b") as file:
            file.write(bytes(SIZE))
        for _ in range(batches_after_restore):
            batch()
        assert "does not contain what was written" in str(store.verify(lambda: None))
        with pytest.raises(DiskError):
            store.begin_resync()
    with opened() as store:
        assert store.state is DiskState.UNKNOWN
        assert store.mismatch
