"""A replica in an earlier layout is recovered to what its own release would recover."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from checkpointd.devices.block.io_stall import PendingCalls
from checkpointd.devices.block.journal_superblock import DiskState, EpochId, mark_of
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.devices.block.volume import identity
from checkpointd.devices.block.write_set import Extent, WriteSet
from checkpointd.secondary.disk import replica as disk_replica
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.files import DirectFile, OverlayFile, SpoolFile, UndoFile
from checkpointd.secondary.disk.store import DiskStore
from checkpointd.secondary.disk.stored_state import StoredDiskState, scan_journal
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.util import state_file
from tests.support.examples.earlier_layouts import Replica, replicas

pytestmark = pytest.mark.slow

REPLICAS = replicas()
DISKS = ("xvda", "xvdb")
JOURNAL = "disks/guest.journal"


@pytest.fixture(params=REPLICAS)
def replica(request: pytest.FixtureRequest, tmp_path: Path) -> Replica:
    REPLICAS[request.param].write(tmp_path)
    return REPLICAS[request.param]


@contextmanager
def opened(directory: Path) -> Iterator[DiskStore]:
    journal = directory / JOURNAL
    volumes = {disk: DirectFile(directory / disk) for disk in DISKS}
    files = DirectFile(journal), UndoFile(journal, 1 << 20), OverlayFile(journal), SpoolFile(journal)
    try:
        with closing(DiskStore(files[0], volumes, *files[1:], untouched=True, mark=mark_of(journal))) as store:
            yield store
    finally:
        for file in (*files, *volumes.values()):
            file.close()


def scanned(directory: Path) -> StoredDiskState:
    found = scan_journal(directory / JOURNAL, {disk: str(directory / disk) for disk in DISKS})
    assert found
    return found


def assert_recovers(directory: Path, replica: Replica) -> None:
    with opened(directory) as store:
        assert store.mismatch is None
        assert store.state is DiskState.CONSISTENT or store.roll_back()
        assert store.hand_over() == replica.epoch
    assert {disk: hashlib.sha256((directory / disk).read_bytes()).hexdigest() for disk in DISKS} == replica.sha256


def test_replica_is_inspected_and_recovered(replica: Replica, tmp_path: Path) -> None:
    found = scanned(tmp_path)
    assert (found.epoch, found.mismatch) == (replica.epoch, None)
    assert_recovers(tmp_path, replica)


@pytest.mark.representative
def test_recovery_is_repeated_after_a_crash_in_the_replay(replica: Replica, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch, suppress(ZeroDivisionError):
        patch.setattr(ReplicaVolumes, "write", lambda *_: 1 / 0)  # after the first superblock in today's layout
        with opened(tmp_path):
            pass
    assert_recovers(tmp_path, replica)


def test_resized_journal_keeps_its_batch(replica: Replica, tmp_path: Path) -> None:
    disk_replica._resize_journal(tmp_path / JOURNAL, 1 << 17, PendingCalls())
    assert_recovers(tmp_path, replica)


def test_later_epochs_survive_a_crash(replica: Replica, tmp_path: Path) -> None:
    for number in range(1, 4):
        with opened(tmp_path) as store:
            assert store.state is DiskState.CONSISTENT or store.roll_back()
            writes = WriteSet()
            writes.add("xvda", Extent(16384, 16896, bytes([100 + number]) * 512))
            store.admit(writes)
            store.commit(EpochId(2, number))
            assert store.write_ahead()
        with opened(tmp_path) as store:
            assert store.synced == (2, number)
        assert (tmp_path / "xvda").read_bytes()[16384] == 100 + number


@pytest.mark.usefixtures("replica")
@pytest.mark.parametrize("disk", DISKS)
def test_overwritten_volume_is_detected_by_the_samples(tmp_path: Path, disk: str) -> None:
    (tmp_path / disk).write_bytes(b"\xff" * (tmp_path / disk).stat().st_size)
    with opened(tmp_path) as store:
        assert store.mismatch
        assert store.mismatch.code == "volume-overwritten"


def test_stamps_show_a_write_until_this_release_writes_to_the_volume(replica: Replica, tmp_path: Path) -> None:
    volume = tmp_path / "xvda"

    def integrity() -> Integrity:
        return Baselines(tmp_path, "guest").evidence(scanned(tmp_path), "xvda", volume).integrity

    stamps = {identity(volume): write_evidence.stamp(volume)}
    (tmp_path / JOURNAL).with_suffix(".stamps").write_bytes(state_file.dumps(stamps))
    assert integrity() is Integrity.INTACT
    os.utime(volume, ns=(0, 0))  # as a write that no sample covers
    assert integrity() is Integrity.MODIFIED
    assert_recovers(tmp_path, replica)
    assert integrity() is Integrity.INTACT
