"""A resync keeps the last consistent disks bootable, on real files. test_store.py has the same under power cuts."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from checkpointd.cli.status_page import replica_disk_notes
from checkpointd.daemon.states import SecondaryState
from checkpointd.daemon.status import ReplicaDiskStatus, ReplicaStatus
from checkpointd.devices.block.journal_superblock import EpochId, journal_of
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.secondary.disk import DirectFile, DiskError, JournalFullError, files, replica, undo
from checkpointd.secondary.disk.recovery import Recovered, recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util import failpoints
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import StateError
from checkpointd.wire.resync_state import ResumePoint, Span
from tests.support.fakes.disk_writes import IN_SYNC, written, zeroed
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.owned_host import record_of_replica
from tests.support.rigs.small_file_system import filled, small_file_system

UUID = "12345678-1234-4234-8234-123456789abc"
AREA = 64 << 10  # bytes
PIECE = 2 * AREA  # bytes in one part of a resync, so that it never fits the journal
SIZE = 4 * PIECE
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})
OLD = Random(0).randbytes(SIZE)


class Secondary:
    """The disks of one guest on a secondary, through several processes and sessions."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.volume = directory, directory / "xvda"
        self.log = journal_of(directory, UUID).with_suffix(".undo")
        self.volume.write_bytes(bytes(SIZE))
        self.limit = 4 * SIZE
        self.epoch = 0
        self.progressed = Mock()
        self.disks = self._process()

    def _process(self) -> GuestDisks:
        arguments = UUID, self.directory, AREA, Budget(1 << 30), lambda _: {"xvda": self.volume}
        return GuestDisks(*arguments, undo_limit=self.limit, progressed=self.progressed)

    def restart(self) -> None:
        self.disks.close()
        self.disks = self._process()
        self.disks.load_stored_state("web", {"xvda": str(self.volume)})

    def begin(self, *, former_primary: bool = False) -> None:
        self.epoch += 1
        self.disks.begin(INFO, 1, self.epoch, ANY_VOLUME, untouched=not former_primary, booted=former_primary)

    def send(self, offset: int, data: bytes, point: ResumePoint | None = None, *, final: bool = False) -> None:
        self.disks.admit(
            self.epoch, [written(0, offset, data, self.epoch)], (), point, IN_SYNC, final=final, no_replica=True
        )
        if final:
            self.disks.commit(self.epoch)
        assert self.disks.sync(), self.disks.sync_problem

    def protect(self, limit: int | None = None) -> None:
        """Make OLD epoch 1, and begin the next session in a new process with this bound for the undo log."""
        self.begin()
        self.send(0, OLD, final=True)
        self.limit = limit or self.limit
        self.restart()
        self.begin()

    def recover(self) -> Recovered:
        self.disks.close()
        with recover(self.directory, record_of_replica(UUID, {"xvda": self.volume})) as recovered:
            return recovered

    @property
    def status(self) -> ReplicaDiskStatus:
        status = self.disks.status()
        assert status is not None
        return status

    @property
    def status_text(self) -> str:
        return "\n".join(
            replica_disk_notes(ReplicaStatus(uuid=UUID, state=SecondaryState.SYNCING, since=0), self.status)
        )

    def contains(self, content: bytes) -> bool:
        """Compare here, because pytest takes minutes to print the difference."""
        return self.volume.read_bytes() == content


@pytest.fixture
def secondary(tmp_path: Path) -> Iterator[Secondary]:
    made = Secondary(tmp_path)
    yield made
    failpoints.arm("")
    made.disks.close()


def noise(seed: int, size: int = PIECE) -> bytes:
    return Random(seed).randbytes(size)


def test_recover_after_several_interrupted_resyncs_restores_the_last_consistent_epoch(secondary: Secondary) -> None:
    secondary.protect()
    when = secondary.status.time
    for attempt in (1, 2, 3):
        secondary.send(attempt * AREA, noise(attempt))  # overlaps the attempt before
        secondary.restart()
        assert "would roll the disks back to epoch 1" in secondary.status_text
        secondary.begin()
    assert not secondary.contains(OLD)
    for _ in range(2):  # the operator may repeat the command
        assert secondary.recover() == Recovered(epoch=EpochId(1, 1), time=when, consistent=True, merged=False)
        assert secondary.contains(OLD)
    assert secondary.log.stat().st_size == 0


def test_recover_with_an_acknowledged_epoch_unsynced_before_the_resync_restores_that_epoch(
    secondary: Secondary,
) -> None:
    secondary.protect()
    secondary.disks.admit(2, [written(0, 0, b"x" * 512, 2)], resync=IN_SYNC, final=True, no_replica=False)
    secondary.disks.commit(2)
    secondary.epoch = 3
    secondary.send(0, noise(1))
    assert secondary.recover().epoch == (1, 2)
    assert secondary.contains(b"x" * 512 + OLD[512:])


def test_recover_on_a_former_primary_restores_what_the_guest_left(secondary: Secondary) -> None:
    secondary.volume.write_bytes(OLD)
    for attempt in (1, 2):
        secondary.begin(former_primary=attempt == 1)
        secondary.send(attempt * AREA, noise(attempt))
        secondary.restart()
    assert "the state in which the guest left them" in secondary.status_text
    assert secondary.recover() == Recovered(epoch=EpochId(0, 0), time=None, consistent=True, merged=False)
    assert secondary.contains(OLD)


def test_recover_after_an_incomplete_initial_sync_is_refused(secondary: Secondary) -> None:
    secondary.begin()
    secondary.send(0, noise(1))
    assert secondary.log.stat().st_size == 0
    with pytest.raises(StateError, match=r"first sync .* did not complete"):
        secondary.recover()


@pytest.mark.parametrize("content", [bytes(SIZE), OLD, noise(9, SIZE)], ids=["blank", "backup", "foreign"])
def test_volume_exchanged_during_a_resync_is_neither_rolled_back_nor_resumed(
    secondary: Secondary, content: bytes
) -> None:
    secondary.protect()
    secondary.send(0, noise(1), ResumePoint(1, (Span(1, 5),)))
    secondary.disks.close()
    secondary.volume.write_bytes(content)
    with pytest.raises(StateError, match="was replaced"):
        secondary.recover()
    assert secondary.contains(content)


@pytest.mark.parametrize("point", ["disk.undo-logged", "disk.mid-apply", "disk.copy-written", "disk.copy-complete"])
def test_recover_after_crashes_in_the_resync_and_the_rollback_restores_the_epoch(
    secondary: Secondary, point: str
) -> None:
    secondary.protect()
    secondary.send(0, noise(1))
    failpoints.arm(f"{point}=fail")
    with pytest.raises(failpoints.InjectedFault):
        secondary.send(AREA, noise(2), final=True)
    for crash in ("disk.mid-apply", "disk.mid-rollback"):
        failpoints.arm(f"{crash}=fail")
        with pytest.raises(failpoints.InjectedFault):
            secondary.recover()
    assert secondary.recover().consistent
    assert secondary.contains(OLD)


def test_each_read_for_the_undo_log_counts_as_progress(secondary: Secondary, monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow volume needs longer than --ack-timeout to read all that a resync has buffered."""
    secondary.protect()
    scattered = [written(0, at, noise(1, 4096), secondary.epoch) for at in range(0, SIZE, 8192)]
    steps: dict[tuple[int, int], int] = {}
    read = DirectFile.read

    def counted(file: DirectFile, offset: int, length: int) -> bytes:
        steps.setdefault((offset, length), secondary.progressed.call_count)
        return read(file, offset, length)

    monkeypatch.setattr(DirectFile, "read", counted)
    secondary.disks.admit(secondary.epoch, scattered, (), None, IN_SYNC, final=False, no_replica=True)
    assert secondary.disks.sync()
    assert len({steps[at, 4096] for at in range(0, SIZE, 8192)}) == len(scattered)


def test_undo_log_after_a_complete_resync_takes_no_space(secondary: Secondary) -> None:
    secondary.protect()
    secondary.send(0, noise(1))
    assert secondary.log.stat().st_size > PIECE
    secondary.send(PIECE, noise(2), final=True)
    assert (secondary.status.undo_log, secondary.log.stat().st_size) == ("none", 0)
    assert secondary.recover().epoch == (1, 2)
    assert secondary.contains(noise(1) + noise(2) + OLD[2 * PIECE :])


def test_undo_log_with_unchanged_or_rewritten_sectors_does_not_grow(secondary: Secondary) -> None:
    secondary.protect()
    for attempt in range(1, 5):
        secondary.send(0, noise(attempt, 512) + OLD[512:PIECE])
    assert secondary.log.stat().st_size == 4096


def test_undo_log_that_forgets_logged_sectors_still_restores_the_oldest_content(
    secondary: Secondary, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo, "LOGGED_MIB_MAX", 0)
    monkeypatch.setattr(undo, "_RECORD", 1)
    secondary.protect()
    for attempt in (1, 2, 3):
        secondary.send(0, noise(attempt))
    secondary.disks.admit(2, [zeroed(0, 0, SIZE, 2)], final=False, no_replica=True)
    secondary.disks.sync()
    assert secondary.recover().consistent
    assert secondary.contains(OLD)


@pytest.mark.parametrize("cause", ["limit", "file system", "bad sector"])
def test_undo_log_overflow_is_reported_and_a_boot_can_be_forced(
    secondary: Secondary, cause: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    secondary.protect(limit=PIECE + AREA if cause == "limit" else None)
    secondary.send(0, noise(1))
    assert secondary.status.undo_log == "active"
    with monkeypatch.context() as broken:
        if cause == "file system":
            broken.setattr(files, "RESERVE", 1 << 62)
        if cause == "bad sector":
            broken.setattr(DirectFile, "read", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        secondary.send(PIECE, noise(2))
    secondary.send(2 * PIECE, noise(3))
    assert sum("can no longer be rolled back" in message for message in caplog.messages) == 1
    assert secondary.log.stat().st_size == 0
    secondary.restart()
    assert "INCONSISTENT" in secondary.status_text
    for _ in range(2):  # a mixture must not pass for an epoch the second time
        assert not secondary.recover().consistent
    assert secondary.contains(noise(1) + noise(2) + noise(3) + OLD[3 * PIECE :])


def test_resync_that_completes_after_an_overflow_is_consistent(secondary: Secondary) -> None:
    secondary.protect(limit=AREA)
    secondary.send(0, noise(1))
    assert secondary.status.undo_log == "overflowed"
    secondary.send(PIECE, noise(2), final=True)
    assert secondary.status.undo_log == "none"
    assert secondary.recover().consistent


@pytest.mark.parametrize("damage", ["removed", "truncated", "header", "data"])
def test_recover_with_a_damaged_undo_log_writes_nothing_and_reports_inconsistency(
    secondary: Secondary, damage: str
) -> None:
    secondary.protect()
    secondary.send(0, noise(1))
    secondary.send(PIECE, noise(2))
    secondary.disks.close()
    log = bytearray(secondary.log.read_bytes())
    log[8 if damage == "header" else 1000] ^= damage in ("header", "data")
    secondary.log.write_bytes(log[:-4096] if damage == "truncated" else log)
    if damage == "removed":
        secondary.log.unlink()
    assert not secondary.recover().consistent
    assert secondary.contains(noise(1) + noise(2) + OLD[2 * PIECE :])


# ---------------------------------------------------------------- resume points


def test_resume_point_is_replaced_before_another_source_writes(secondary: Secondary) -> None:
    """Otherwise the first source would skip regions that the second one has changed."""
    first, second = ResumePoint(1, (Span(1, 5),)), ResumePoint(2, (Span(1, 0),))
    secondary.protect()
    secondary.disks.admit(2, [written(0, 0, noise(1), 2)], (), first, final=False, no_replica=True)
    secondary.begin()
    with pytest.raises(JournalFullError):
        secondary.send(0, noise(2, 512), second)
    secondary.disks.sync()
    failpoints.arm("disk.mid-apply=fail")
    with pytest.raises(failpoints.InjectedFault):
        secondary.send(0, noise(2, 512), second)
    secondary.restart()
    secondary.begin()
    assert secondary.disks.synced_disks is not None
    assert secondary.disks.synced_disks.resume == second


@pytest.mark.parametrize("no_replica", [True, False])
def test_resync_that_fits_the_journal_goes_to_the_volumes_unless_a_failover_needs_them(
    secondary: Secondary, no_replica: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica, "RESYNC_BUFFER", 4096)
    secondary.protect()
    for part in range(3):
        secondary.disks.admit(2, [written(0, part * 4096, noise(part, 4096), 2)], final=False, no_replica=no_replica)
    assert secondary.status.state == ("inconsistent" if no_replica else "consistent")


def test_interrupted_resync_reports_a_baseline_for_a_restarted_guest(secondary: Secondary) -> None:
    """The guest's new write log does not recognize the resume point, and must not have to compare all regions."""
    disks, info = secondary.disks, replace(INFO, disks={"xvda": 4 * REGION_BYTES})
    disks.begin(info, 1, 1, ANY_VOLUME)
    disks.admit(1, [zeroed(0, 0, 4 * REGION_BYTES)], final=True, no_replica=True)
    disks.commit(1)
    disks.begin(info, 1, 2, ANY_VOLUME)
    assert disks.synced_disks is not None
    points = disks.synced_disks.baselines[0].points
    disks.admit(2, [written(0, REGION_BYTES, noise(1, 512), 2)], final=False, no_replica=True)  # still fits the journal
    disks.admit(2, [written(0, 3 * REGION_BYTES, noise(2), 2)], final=False, no_replica=True)
    disks.sync()
    secondary.restart()
    secondary.disks.begin(info, 1, 3, ANY_VOLUME)
    assert secondary.disks.synced_disks is not None
    assert secondary.disks.synced_disks.baselines == {0: (points, b"\0\1\0\1")}


@pytest.fixture
def sparse(secondary: Secondary) -> Iterator[Secondary]:
    """Its epoch 1 is an empty sparse volume, on a separate file system."""
    with small_file_system(secondary.directory / "small", 2 * SIZE):
        secondary.volume = secondary.directory / "small/xvda"
        secondary.volume.touch()
        os.truncate(secondary.volume, SIZE)
        secondary.begin()
        secondary.send(0, bytes(SIZE), final=True)
        secondary.restart()
        secondary.begin()
        yield secondary


def test_resync_that_fills_the_file_system_is_rolled_back_to_holes(sparse: Secondary) -> None:
    sparse.send(0, noise(1))
    assert 0 < sparse.log.stat().st_size < PIECE // 8, "holes are logged without data"
    with filled(sparse.volume.parent):
        with pytest.raises(DiskError, match="no space left"):
            sparse.send(PIECE, noise(2, 2 * PIECE))
        sparse.recover()
    assert sparse.contains(bytes(SIZE))
    assert sparse.volume.stat().st_blocks == 0


def test_epoch_acknowledged_on_a_full_file_system_is_recovered_once_there_is_space(sparse: Secondary) -> None:
    with filled(sparse.volume.parent):
        sparse.disks.admit(2, [written(0, 0, b"x" * 512, 2)], resync=IN_SYNC, final=True, no_replica=False)
        sparse.disks.commit(2)
        assert not sparse.disks.sync()
        with pytest.raises(StateError, match="no space left"):
            sparse.recover()
    sparse.recover()
    assert sparse.contains((b"x" * 512).ljust(SIZE, b"\0"))
