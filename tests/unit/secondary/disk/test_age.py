"""The reported age of a disk replica is the time at which its content was current on the primary."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from checkpointd.devices.block.journal_superblock import EpochId, journal_of
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk import DirectFile, DiskStore, Write, make_journal
from checkpointd.secondary.disk.store import REFRESH
from checkpointd.secondary.disk.stored_state import scan_journal
from tests.support.chaos.power_cuts import MemoryLog

UUID = "12345678-1234-4234-8234-123456789abc"
SIZE = 64 << 10
WRITE = Write("xvda", 0, 512, b"x" * 512)


class Replica:
    """A journal and a volume with epoch 1, which was current at time 100."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.now = directory, 100.0
        (directory / "xvda").write_bytes(bytes(SIZE))
        make_journal(journal_of(directory, UUID), SIZE)
        with self.open() as store:
            store.begin_resync()
            store.finish_resync(EpochId(1, 1))

    def open(self) -> closing[DiskStore]:
        journal, volume = DirectFile(journal_of(self.directory, UUID)), DirectFile(self.directory / "xvda")
        return closing(DiskStore(journal, {"xvda": volume}, MemoryLog(), untouched=True, clock=lambda: self.now))

    def reported(self) -> tuple[int, float]:
        left = scan_journal(journal_of(self.directory, UUID), {"xvda": str(self.directory / "xvda")})
        assert left is not None
        return left.epoch.number, left.time


@pytest.fixture
def replica(tmp_path: Path) -> Replica:
    return Replica(tmp_path)


def test_age_late_sync_reports_commit_time(replica: Replica) -> None:
    with replica.open() as store:
        replica.now = 101
        store.admit(WriteSet([WRITE]))
        store.commit(EpochId(1, 2))
        replica.now = 900
        store.sync()
        assert store.time == 101
    assert replica.reported() == (2, 101)


def test_age_later_sessions_without_commit_is_unchanged(replica: Replica) -> None:
    with replica.open() as store:
        store.hand_over()
    for replica.now in (500, 600):
        with replica.open() as store:
            store.admit(WriteSet([WRITE]))
            store.sync(final=True)
        assert replica.reported() == (1, 100)


def test_age_idle_guest_advances_without_changing_the_epoch(replica: Replica) -> None:
    with replica.open() as store:
        replica.now += REFRESH + 1
        store.commit(EpochId(1, 2))
        store.sync()
        replica.now += 1
        store.commit(EpochId(1, 3))
        store.sync()
    assert replica.reported() == (1, 100 + REFRESH + 1)
    with replica.open() as store:
        store.commit(EpochId(1, 4))
        store.sync(final=True)
    assert replica.reported() == (1, replica.now)
