"""Epochs that exceed the journal or the memory for writes.

test_store.py has the power cuts.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from unittest.mock import Mock, patch

import pytest

from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.write_set import RUN, Extent, Write, WriteSet
from checkpointd.native import DigestKey
from checkpointd.secondary.disk import DirectFile, DiskError, JournalFullError, TooLargeError, files, spool
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.util.high_water import HighWaterMark
from checkpointd.wire.messages import IN_MEMORY
from tests.support.fakes.disk_writes import IN_SYNC, written, zeroed
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.owned_host import record_of_replica

UUID = "12345678-1234-4234-8234-123456789abc"
PART, AREA, SIZE = 32 << 10, 512 << 10, 3 << 20  # bytes
LARGE = 3 * AREA // PART  # parts
EIO = OSError(errno.EIO, "broken")
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})


class Replica:
    """A protected guest's disk, and the content that it must have."""

    def __init__(self, directory: Path, memory: int) -> None:
        self.volume, self.spool = directory / "xvda", journal_of(directory, UUID).with_suffix(".spool")
        self.volume.write_bytes(bytes(SIZE))
        self.budget, self._random = Budget(memory), Random(1)
        self.progressed = Mock()
        self.disks = GuestDisks(
            UUID,
            directory,
            AREA,
            self.budget,
            lambda _: {"xvda": self.volume},
            undo_limit=SIZE,
            progressed=self.progressed,
        )
        self.disks.begin(INFO, 1, 1, ANY_VOLUME)
        self.disks.admit(1, [zeroed(0, 0, SIZE)], final=True, no_replica=True)
        self.epoch, self._content = 0, bytearray(SIZE)
        self.commit()

    def write(self, parts: int, *, final: bool = False, no_replica: bool = False) -> None:
        for _ in range(parts):
            at, data = self._random.randrange(0, SIZE - PART, 4096), self._random.randbytes(PART)
            self.disks.admit(self.epoch + 1, [written(0, at, data, self.epoch + 1)], final=final, no_replica=no_replica)
            self._content[at : at + PART] = data
            assert self.budget.used <= 2 * AREA

    def commit(self) -> None:
        self.epoch += 1
        self.disks.commit(self.epoch)
        self.committed = bytes(self._content)

    def is_on_volume(self) -> bool:
        return self.volume.read_bytes() == self.committed


@pytest.fixture
def replica(tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replica]:
    monkeypatch.setattr(spool, "RECORD_BYTES", 2 * PART)
    monkeypatch.setattr("os.fdatasync", lambda _: None)
    replica = Replica(tmp_path, getattr(request, "param", SIZE))
    yield replica
    replica.disks.close()


@pytest.mark.parametrize("replica", [SIZE, 3 * PART, 1024], indirect=True, ids=["journal", "memory", "no memory"])
def test_large_epoch_reaches_the_volume_only_after_its_commit(replica: Replica) -> None:
    replica.write(LARGE)
    assert replica.disks.sync()
    assert replica.is_on_volume()
    assert replica.disks.digests(DigestKey(bytes(32)), 0, 0, 3) == (1, 3 * IN_MEMORY)
    replica.commit()
    replica.write(LARGE)
    allocated = replica.spool.stat().st_blocks
    assert replica.disks.sync_for_failover(2) == (1, 2)
    assert replica.spool.stat().st_blocks < allocated, "the file must not grow under a continuous load"
    replica.disks.hand_over()
    assert replica.is_on_volume()
    assert replica.spool.stat().st_size == 0


def test_large_epoch_is_visible_to_a_secondary_vm_and_ends_a_snapshot(replica: Replica) -> None:
    replica.write(LARGE)
    replica.commit()
    opened = replica.disks.store
    assert opened is not None
    opened.take_snapshot(snapshot := opened.new_snapshot(SIZE))
    assert snapshot.overflowed
    assert opened.overlay().read("xvda", 0, SIZE) == replica.committed


def test_full_state_directory_falls_back_to_a_direct_resync(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    replica.write(LARGE)
    monkeypatch.setattr(files, "RESERVE", 1 << 60)
    with pytest.raises(TooLargeError, match="No space left"):
        replica.write(1)
    replica.write(AREA // PART + 4, no_replica=True)
    replica.write(1, final=True, no_replica=True)
    replica.commit()
    assert replica.is_on_volume()
    assert replica.spool.stat().st_size == 0


@pytest.mark.parametrize("damage", ["removed", "changed"])
def test_replay_requires_an_intact_spool_file(
    replica: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    replica.write(LARGE)
    replica.commit()
    with monkeypatch.context() as broken:
        broken.setattr(DirectFile, "write_scattered", Mock(side_effect=EIO))
        assert not replica.disks.sync()
        replica.progressed.assert_called()
        replica.progressed.reset_mock()
        assert not replica.disks.sync()
        assert not replica.progressed.called, "a retry is no progress"
    replica.disks.close()
    intact = replica.spool.read_bytes()
    replica.spool.write_bytes(b"" if damage == "removed" else intact[:-PART] + bytes(512) + intact[512 - PART :])
    with (
        pytest.raises(DiskError, match="damaged"),
        recover(tmp_path, record_of_replica(UUID, {"xvda": replica.volume})),
    ):
        pass
    replica.spool.write_bytes(intact)
    with recover(tmp_path, record_of_replica(UUID, {"xvda": replica.volume})) as recovered:
        assert recovered.epoch == (1, 2)
    assert replica.is_on_volume()


def test_spool_is_not_applied_again_once_a_superblock_may_have_ended_its_replay(
    replica: Replica, tmp_path: Path
) -> None:
    """Its first records have sectors that later ones overwrite."""
    replica.write(LARGE)
    replica.commit()
    with patch.object(HighWaterMark, "write", side_effect=[None, None, EIO]):  # after the batch and each superblock
        assert not replica.disks.sync()
    with patch.object(DirectFile, "sync", side_effect=[None, None, None, SystemExit]), suppress(SystemExit):
        replica.disks.sync()
    replica.disks.close()
    with recover(tmp_path, record_of_replica(UUID, {"xvda": replica.volume})) as recovered:
        assert recovered.epoch == (1, 2)
    assert replica.is_on_volume()


@pytest.mark.parametrize("parts", [1, LARGE])
def test_no_baseline_is_reported_while_writes_of_another_session_are_pending(replica: Replica, parts: int) -> None:
    replica.disks.begin(INFO, 1, 2, ANY_VOLUME)
    replica.disks.admit(2, [], resync=IN_SYNC, final=False, no_replica=False)
    replica.write(parts)
    replica.commit()
    replica.disks.begin(INFO, 1, 3, ANY_VOLUME)
    assert (reported := replica.disks.synced_disks)
    assert not reported.baselines


def test_large_epochs_do_not_accumulate_behind_a_failed_volume(replica: Replica) -> None:
    replica.write(1)
    replica.commit()
    with patch.object(DirectFile, "write_scattered", side_effect=EIO):
        assert not replica.disks.sync()
    replica.write(LARGE)
    replica.commit()
    with pytest.raises(JournalFullError):
        replica.write(LARGE)
    assert replica.disks.sync()
    replica.write(LARGE)


def test_spool_leaves_space_for_the_logs_of_all_guests(replica: Replica, tmp_path: Path) -> None:
    with patch("os.statvfs", return_value=Mock(f_bavail=2 * files.RESERVE, f_frsize=1)):
        with pytest.raises(TooLargeError, match="No space left"):
            replica.write(LARGE)
        assert files.has_log_space(tmp_path)


def test_sync_completes_while_another_guest_has_all_memory_for_writes(replica: Replica) -> None:
    replica.budget.limit = AREA
    assert Reservation(replica.budget.account()).resize(AREA)
    replica.write(1, final=True, no_replica=True)
    replica.commit()
    assert replica.disks.sync()
    assert replica.is_on_volume()


@pytest.mark.parametrize("ended", [None, EndReason.POWEROFF])
def test_end_of_session_keeps_spooled_writes_only_after_a_shutdown(replica: Replica, ended: EndReason | None) -> None:
    replica.write(LARGE)
    replica.commit()
    replica.write(LARGE)
    if replica.disks.end(ended):
        replica.commit()
    assert (replica.epoch, replica.spool.stat().st_size) == (3 if ended else 2, 0)
    assert replica.is_on_volume()


def test_close_frees_the_records_that_no_batch_names(replica: Replica) -> None:
    replica.write(LARGE)
    replica.commit()
    replica.write(LARGE)
    replica.disks.close()
    assert replica.spool.stat().st_size == 0


def test_scattered_records_are_not_inserted_into_a_long_list(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each insertion would shift that list, so the replay of a few GiB on a large disk would take minutes."""
    add, lengths, covering = WriteSet.add, [], spool.Spool()

    def count(writes: WriteSet, disk: str, extent: Extent) -> None:
        lengths.append(writes.count)
        add(writes, disk, extent)

    monkeypatch.setattr(WriteSet, "add", count)
    for region in range(20, 0, -1):
        covering.cover(WriteSet([Write("xvda", region * RUN, 512, None)]))
    assert covering.covered.count == 20
    assert not any(lengths)
