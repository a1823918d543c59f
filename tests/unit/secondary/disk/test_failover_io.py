"""A failover waits for few operations on the volumes, because each of them may be slow."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.native.extents import Runs
from checkpointd.secondary.disk import DirectFile, DiskStore, Write, make_journal
from checkpointd.secondary.disk.errors import DiskFailedError
from checkpointd.secondary.disk.files import UndoFile
from checkpointd.secondary.disk.monitor import INTERVAL_NS, VolumeMonitor, VolumesVerified
from checkpointd.secondary.disk.samples import HEAD_BYTES, VolumeSamples
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.util.problem import Problem

BLOCK = 4096  # bytes
REQUEST = 128 << 10  # bytes; storage such as FUSE splits a larger read into serial requests
HOT = (BLOCK, 9 * BLOCK, HEAD_BYTES + BLOCK, HEAD_BYTES + 9 * BLOCK)  # offsets of the blocks that the guest rewrites


class CountingVolume(DirectFile):
    """Counts the requests for which the caller waits, one after the other."""

    requests = 0

    def read(self, offset: int, length: int) -> bytes:
        self.requests += -(-length // REQUEST)
        return super().read(offset, length)

    def _write(self, offset: int, data: memoryview) -> None:
        self.requests += 1
        super()._write(offset, data)

    def write_scattered(self, runs: Runs) -> None:
        for offset, data in runs.each():  # as on storage without concurrent writes
            self.write(offset, data)

    def sync(self) -> None:
        self.requests += 1
        super().sync()


class Replica:
    """The replica of a disk that was empty at first."""

    def __init__(self, directory: Path) -> None:
        self.journal, self.path = directory / "journal", directory / "xvda"
        make_journal(self.journal, HEAD_BYTES)
        self.path.write_bytes(bytes(2 * HEAD_BYTES))
        self.open()
        self.store.begin_resync()
        self.store.finish_resync(EpochId(1, 1))

    def open(self) -> None:
        self.volume, undo = CountingVolume(self.path), UndoFile(self.journal, HEAD_BYTES)
        self.store = DiskStore(DirectFile(self.journal), {"xvda": self.volume}, undo, untouched=True)

    def close(self) -> None:
        self.store.close()

    def commit(self, *offsets: int, zeros: bool = False) -> None:
        self.store.admit(WriteSet([Write("xvda", at, BLOCK, None if zeros else os.urandom(BLOCK)) for at in offsets]))
        self.store.commit(EpochId(1, self.store.committed.number + 1))

    def apply(self, *offsets: int) -> None:
        self.commit(*offsets)
        self.store.sync()


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    with closing(Replica(tmp_path)) as replica:
        yield replica


def test_failover_of_guest_that_rewrites_all_its_data_waits_for_few_requests(replica: Replica) -> None:
    replica.apply(*HOT)
    replica.apply(*HOT)
    replica.volume.requests = 0
    replica.apply(*HOT)  # in progress when the primary fails
    replica.apply(*HOT)  # acknowledged meanwhile
    assert not replica.store.verify(lambda: None)  # before the claim
    assert not replica.store.verify(lambda: None)  # before the start
    replica.store.hand_over()
    each_apply = 2 + len(HOT) + 1  # before-images, writes and a flush
    assert replica.volume.requests <= 2 * each_apply + 2 * len(HOT)


@pytest.mark.parametrize("seed", range(4))
def test_crash_during_any_apply_to_a_nearly_empty_volume_keeps_the_replica(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng = random.Random(seed)
    for _ in range(30):
        offsets = [at for at in HOT if rng.random() < 0.8] + [5 * BLOCK] * (rng.random() < 0.3)
        replica.commit(*offsets, zeros=rng.random() < 0.2)
        if offsets and rng.random() < 0.3:
            with monkeypatch.context() as patch:
                patch.setattr(replica.volume, "sync", Mock(side_effect=OSError(errno.EIO, "it is broken")))
                with pytest.raises(DiskFailedError):
                    replica.store.sync()
            if rng.random() < 0.7:
                replica.close()
                replica.open()
                assert not replica.store.mismatch
        replica.store.sync()


@pytest.mark.parametrize("fails", [False, True])
def test_sample_outside_finds_data_that_was_written_since_the_head_was_read(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    volumes = ReplicaVolumes({"xvda": replica.volume}, lambda *_: None)
    hot, other = (WriteSet([Write("xvda", at, BLOCK, os.urandom(BLOCK))]) for at in (0, 5 * BLOCK))
    volumes.write(hot)
    volumes.sample_outside(hot)
    assert not volumes.samples.of("xvda")
    with monkeypatch.context() as patch, suppress(DiskFailedError):
        if fails:
            patch.setattr(replica.volume, "sync", Mock(side_effect=OSError(errno.EIO, "it is broken")))
        volumes.write(other)
    volumes.samples = VolumeSamples({"xvda": ()}).after(hot)  # as if those of `other` were evicted
    volumes.sample_outside(hot)
    assert [each.offset // BLOCK for each in volumes.samples.of("xvda")] == [5, 5]


@pytest.mark.parametrize("problem", [None, Problem("volume-modified", "It was modified.")])
def test_check_before_failover_replaces_the_next_periodic_one_unless_it_fails(problem: Problem | None) -> None:
    disks = Mock(stall=None, **{"verify.return_value": problem, "probe.return_value": None})
    monitor = VolumeMonitor(disks, Mock(submit=lambda job: job()))

    def checks_in(second: int) -> int:
        disks.verify.reset_mock()
        monitor.tick(second * INTERVAL_NS)
        monitor.on_verified(VolumesVerified(second * INTERVAL_NS, None))
        return int(disks.verify.call_count)

    assert [checks_in(0), checks_in(1)] == [1, 0]
    assert monitor.before_failover() == problem
    assert [checks_in(2), checks_in(3)] == ([1, 0] if problem else [0, 1])
    assert disks.probe.call_count == 4
