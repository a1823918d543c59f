"""A guest's disks on the secondary are at the same epoch as its memory replica, or the guest is not started."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.journal_superblock import AREAS, EpochId, journal_of
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.native import DigestKey
from checkpointd.secondary.disk import DirectFile, DiskError, JournalFullError, TooLargeError
from checkpointd.secondary.disk.errors import DiskFailedError
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.volumes import ReplicaVolumes
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.disk_records import UnchangedRegion
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.problem import Problem
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE
from tests.support.fakes.disk_writes import IN_SYNC, written, zeroed
from tests.support.fakes.proof import ANY_VOLUME

UUID = "12345678-1234-4234-8234-123456789abc"
AREA = 64 << 10  # bytes
SIZE = 256 << 10  # bytes of each disk, so that a full sync does not fit the journal
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE, "xvdb": SIZE})
KEY = DigestKey(bytes(32))
ALL = [zeroed(0, 0, SIZE), zeroed(1, 0, SIZE)]


class Host:
    """A secondary's host with two volumes, and the disks of one guest."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.budget = Budget(1 << 20)
        self.undo_limit = 1 << 20
        for disk in INFO.disks:
            (directory / disk).write_bytes(b"?" * SIZE)
        self.disks = self.process()

    def process(self, area: int = AREA) -> GuestDisks:
        """Return the disks as a new process of the secondary opens them."""
        return GuestDisks(
            UUID,
            self.directory,
            area,
            self.budget,
            lambda info: {d: self.directory / d for d in info.disks},
            undo_limit=self.undo_limit,
        )

    def epoch(self, number: int, *writes: bytes) -> None:
        self.disks.admit(number, writes, final=True, no_replica=False)
        self.disks.commit(number)

    def full_sync(self, number: int = 1) -> None:
        self.disks.begin(INFO, 1, number, ANY_VOLUME)
        assert self.disks.synced is None
        self.disks.admit(number, ALL[:1], final=False, no_replica=True)
        self.disks.sync()
        self.disks.admit(number, ALL[1:], final=True, no_replica=True)
        self.disks.commit(number)

    def load_stored_state(self) -> None:
        self.disks.load_stored_state("web", {disk: str(self.directory / disk) for disk in INFO.disks})

    def xvda(self, length: int = 512) -> bytes:
        return (self.directory / "xvda").read_bytes()[:length]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    host.disks.close()
    assert host.budget.used == 0


def test_full_sync_makes_volumes_consistent(host: Host) -> None:
    host.full_sync()
    assert host.disks.synced_epoch == 1
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    assert (host.disks.synced_epoch, host.xvda()) == (1, bytes(512))
    assert host.budget.used >= 512, "pending writes are counted"
    assert host.disks.sync()
    assert (host.disks.synced_epoch, host.xvda()) == (2, b"x" * 512)
    assert host.budget.used == 0


@pytest.mark.parametrize(("term", "expected"), [(1, 1), (2, 0)])
def test_synced_epoch_of_an_earlier_session_is_reported_only_in_its_term(host: Host, term: int, expected: int) -> None:
    host.full_sync()
    host.disks.begin(INFO, term, 1000, ANY_VOLUME)
    assert host.disks.synced_epoch == expected


def test_full_sync_with_missing_region_is_refused(host: Host) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    with pytest.raises(DiskError, match="ended after"):
        host.disks.admit(1, [ALL[0], ALL[0]], final=True, no_replica=True)  # as many bytes as the disks have
    assert host.disks.synced is None


def test_unchanged_region_requires_digest_reported_in_this_session(host: Host) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    assert host.disks.digests(KEY, 1, 0, 1) == (0, KEY.digest(b"?" * SIZE))
    with pytest.raises(DiskError, match="copy differs"):
        host.disks.admit(1, [], [UnchangedRegion(1, 0, KEY.digest(b"!" * SIZE))], final=False, no_replica=True)
    with pytest.raises(CheckpointdError, match="copy differs"):
        host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    unchanged = UnchangedRegion(1, 0, KEY.digest(b"?" * SIZE))
    with pytest.raises(DiskError, match="copy differs"):
        host.disks.admit(
            2, [], [unchanged], final=False, no_replica=True
        )  # a digest from the previous session does not count
    with pytest.raises(CheckpointdError, match="copy differs"):
        host.disks.begin(INFO, 1, 3, ANY_VOLUME)
    host.disks.begin(INFO, 1, 3, ANY_VOLUME)
    host.disks.digests(KEY, 1, 0, 1)
    host.disks.admit(3, ALL[:1], [unchanged], final=True, no_replica=True)
    assert host.disks.synced_epoch == 3


def test_digests_report_pending_and_unreadable_regions(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.full_sync()
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    assert host.disks.digests(KEY, 0, 0, 2) == (1, 2 * IN_MEMORY), "there is no second region"
    host.disks.sync()
    assert host.disks.digests(KEY, 0, 0, 1) == (2, KEY.digest(b"x" * 512 + bytes(SIZE - 512)))
    with monkeypatch.context() as broken:
        broken.setattr(DirectFile, "read", Mock(side_effect=OSError(5, "it is broken")))
        assert host.disks.digests(KEY, 0, 0, 1) == (2, UNREADABLE)
    assert "it is broken" in host.disks.unreadable["xvda", 0].message
    host.disks.digests(KEY, 0, 0, 1)
    assert not host.disks.unreadable


@pytest.mark.parametrize("close", [GuestDisks.hand_over, GuestDisks.end])
def test_closed_volumes_report_no_read_error(host: Host, monkeypatch: pytest.MonkeyPatch, close: Any) -> None:
    """No read could clear it, and a cluster does not boot a promoted guest while the storage is reported as failed."""
    host.full_sync()
    host.disks.sync()
    with monkeypatch.context() as broken:
        broken.setattr(DirectFile, "read", Mock(side_effect=OSError(errno.EIO, "it is broken")))
        host.disks.digests(KEY, 0, 0, 1)
    assert host.disks.problem is not None
    close(host.disks)
    assert not host.disks.are_open
    assert host.disks.problem is None


def test_resync_within_journal_keeps_old_epoch_until_complete(host: Host) -> None:
    host.full_sync()
    host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    host.disks.admit(2, [written(0, 0, b"x" * 512)], final=False, no_replica=False)
    host.disks.sync()
    assert host.disks.sync_for_failover(1) == (1, 1)
    assert host.xvda() == bytes(512)


def test_resync_larger_than_journal_requires_invalidated_replica(host: Host) -> None:
    host.full_sync()
    host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    kept, rest = written(0, 0, b"x" * 512), written(1, 0, b"y" * AREA)
    host.disks.admit(2, [kept], final=False, no_replica=False)
    with pytest.raises(TooLargeError):
        host.disks.admit(2, [rest], final=True, no_replica=False)
    assert host.disks.synced is not None, "the volumes stay consistent"
    host.disks.admit(2, [rest], resync=IN_SYNC, final=True, no_replica=True)
    assert (host.disks.synced_epoch, host.xvda()) == (2, b"x" * 512)


@pytest.mark.parametrize("no_replica", [False, True])
@pytest.mark.parametrize("writes", [[], [written(0, 0, b"x" * 512)]])
def test_part_that_arrives_while_the_volumes_are_invalidated_reports_that_damage(
    host: Host, writes: list[bytes], no_replica: bool
) -> None:
    """verify() sets `volume_problem` only after the store has written its superblock."""
    host.full_sync()
    assert host.disks.store is not None
    host.disks.store.invalidate(Problem("volume-modified", "xvda was modified."))
    with pytest.raises(DiskError, match="xvda was modified"):
        host.disks.admit(2, writes, final=True, no_replica=no_replica)


def test_admit_full_budget_succeeds_after_sync(host: Host) -> None:
    host.full_sync()
    host.epoch(3, written(0, 0, b"y" * (AREA // 2), 3))
    host.budget.limit = host.budget.used
    with pytest.raises(JournalFullError, match="memory for disk writes"):
        host.disks.admit(4, [written(0, 0, b"z" * 512, 4)], final=True, no_replica=False)
    host.disks.sync()
    host.epoch(4, written(0, 0, b"z" * 512, 4))


def test_resync_full_buffer_succeeds_after_sync(host: Host) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, ALL[:1], final=False, no_replica=True)
    assert host.xvda() == b"?" * 512
    more = [*ALL[1:], written(0, 512, b"y" * 512)]
    with pytest.raises(JournalFullError):
        host.disks.admit(1, more, final=True, no_replica=True)
    assert host.disks.sync()
    assert host.xvda() == bytes(512)
    host.disks.admit(1, more, final=True, no_replica=True)
    assert host.xvda(1024) == bytes(512) + b"y" * 512


def test_resync_write_error_ends_session_inconsistent(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, ALL[:1], final=False, no_replica=True)
    with monkeypatch.context() as broken:
        broken.setattr(DirectFile, "write", Mock(side_effect=OSError(5, "it is broken")))
        assert not host.disks.sync()
    with pytest.raises(DiskError, match="it is broken"):
        host.disks.admit(1, ALL, final=True, no_replica=True)
    with pytest.raises(DiskError, match="it is broken"):
        host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    assert host.disks.synced is None


def test_resync_write_error_during_final_part_stays_inconsistent(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, ALL[:1], final=False, no_replica=True)

    add_records = WriteSet.add_records

    def interrupted(*arguments: Any) -> tuple[int, int] | None:
        with monkeypatch.context() as broken:
            broken.setattr(DirectFile, "write", Mock(side_effect=OSError(5, "it is broken")))
            host.disks.sync()  # as the disks thread would
        return add_records(*arguments)

    monkeypatch.setattr(WriteSet, "add_records", interrupted)
    with pytest.raises(DiskError):
        host.disks.admit(1, ALL[1:], final=True, no_replica=True)
    assert host.disks.synced is None


def test_admit_write_of_committed_epoch_is_refused(host: Host) -> None:
    host.full_sync()
    host.epoch(2, written(0, 0, b"x" * 512, 7))
    with pytest.raises(DiskError, match="after the epoch that it belongs to"):
        host.disks.admit(3, [written(0, 512, b"x" * 512, 7)], final=True, no_replica=False)


# ---------------------------------------------------------------- opening the volumes


def test_begin_unusable_volume_is_refused_with_cause(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(info: DomainInfo = INFO) -> str:
        with pytest.raises(CheckpointdError) as raised:
            host.disks.begin(info, 1, 1, ANY_VOLUME)
        return str(raised.value)

    with monkeypatch.context() as devices:  # a raw file would be grown
        devices.setattr(stat, "S_ISREG", lambda _: False)
        assert f"has {SIZE} bytes" in refused(replace(INFO, disks={"xvda": SIZE + 512}))
    other = host.process()
    other.begin(INFO, 1, 1, ANY_VOLUME)
    assert "it is in use" in refused()
    other.close()
    (host.directory / "xvdb").unlink()
    assert "it is missing on the secondary" in refused()


def test_admit_after_failed_begin_is_refused(host: Host) -> None:
    host.full_sync()
    host.disks.close()
    (host.directory / "xvdb").rename(host.directory / "elsewhere")
    with pytest.raises(CheckpointdError, match="missing on the secondary"):
        host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    with pytest.raises(DiskError):
        host.disks.admit(2, [], final=True, no_replica=False)


def test_begin_refused_by_approve_changes_no_volume_and_closes_them(host: Host) -> None:
    with pytest.raises(CheckpointdError, match="refused"):
        host.disks.begin(
            replace(INFO, disks={"xvda": 2 * SIZE}),
            1,
            1,
            ANY_VOLUME,
            approve=Mock(side_effect=CheckpointdError("refused")),
        )
    assert not host.disks.are_open
    assert host.xvda(2 * SIZE) == b"?" * SIZE


def test_modified_replica_stays_modified_until_a_session_is_approved(host: Host) -> None:
    log, volume = ChangeLog(host.directory, UUID, "xvda"), host.directory / "xvda"
    host.full_sync()
    host.disks.end()
    os.utime(volume, (0, 0))
    assert log.is_modified(volume)
    with pytest.raises(CheckpointdError, match="refused"):
        host.disks.begin(INFO, 1, 2, ANY_VOLUME, untouched=False, approve=Mock(side_effect=CheckpointdError("refused")))
    assert log.is_modified(volume), "the refused session has removed the evidence"
    host.disks.begin(INFO, 1, 2, ANY_VOLUME, untouched=False)
    assert not log.is_modified(volume)


def test_begin_with_other_volumes_syncs_to_them(host: Host) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, ALL[:1], final=False, no_replica=True)
    before, host.directory = host.directory, host.directory / "new"
    host.directory.mkdir()
    for disk in INFO.disks:
        (host.directory / disk).write_bytes(b"?" * SIZE)
    host.full_sync(2)
    assert host.xvda() == bytes(512)
    host.directory = before


def test_begin_no_space_for_journal_is_refused(host: Host) -> None:
    host.disks._area = 1 << 60
    with pytest.raises(CheckpointdError, match="smaller --disk-journal"):
        host.disks.begin(INFO, 1, 1, ANY_VOLUME)


# ---------------------------------------------------------------- ends and failovers


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT, EndReason.MOVED])
def test_end_after_guest_shutdown_commits_last_writes(host: Host, reason: EndReason) -> None:
    host.full_sync()
    host.disks.admit(2, [written(0, 0, b"x" * 512, 2)], final=False, no_replica=False)
    assert host.disks.end(reason) == (reason is not EndReason.MOVED), "a guest that has moved may still write"
    assert host.xvda() == b"x" * 512
    host.disks.begin(INFO, 1, 3, ANY_VOLUME)
    assert host.disks.synced is not None
    assert host.disks.synced.number == 2, "only what differs is copied then"


def test_end_after_complete_resync_leaves_volumes_consistent(host: Host) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, ALL, final=False, no_replica=True)
    host.disks.end(EndReason.REBOOT)
    host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    assert host.disks.synced is not None


def test_end_after_incomplete_resync_leaves_volumes_inconsistent(host: Host) -> None:
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, ALL[:1], final=False, no_replica=True)
    assert not host.disks.end(EndReason.POWEROFF)
    host.disks.begin(INFO, 1, 2, ANY_VOLUME)
    assert host.disks.synced is None


def test_end_without_guest_shutdown_drops_uncommitted_writes(host: Host) -> None:
    host.full_sync()
    host.disks.admit(2, [written(0, 0, b"x" * 512, 2)], final=False, no_replica=False)
    assert not host.disks.end()
    assert host.xvda() == bytes(512)
    assert getattr(host.disks.status(), "state", None) == "consistent"


def test_hand_over_yields_disks_at_epoch_of_memory(host: Host) -> None:
    host.full_sync()
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    host.disks.admit(3, [written(0, 0, b"y" * 512, 3)], final=True, no_replica=False)  # not acked
    with pytest.raises(CheckpointdError, match="not at epoch 3"):
        host.disks.sync_for_failover(3)
    assert host.disks.sync_for_failover(2) == (1, 2)
    host.disks.hand_over()
    assert host.xvda() == b"x" * 512
    assert host.disks.sync_for_failover(2) == (1, 2), "a retry has the same result"
    host.disks.hand_over()
    host.disks.begin(INFO, 2, 4, ANY_VOLUME, untouched=False)
    assert host.disks.synced is None, "the guest has had them since"


@pytest.mark.parametrize("disk", INFO.disks)
@pytest.mark.parametrize("written_to", [True, False])
def test_volume_replaced_while_stopped_needs_full_sync(
    host: Host, disk: str, written_to: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The replacement is empty, and has the same name and size."""
    host.disks.begin(INFO, 1, 1, ANY_VOLUME)
    host.disks.admit(1, [*ALL, *(written(place, 4096, b"x" * 512) for place in (0, 1))], final=True, no_replica=True)
    host.disks.commit(1)
    if written_to:
        host.epoch(2, written(0, 0, b"y" * 512, 2))
        host.disks.sync()
    host.disks.close()
    (host.directory / disk).write_bytes(bytes(SIZE))
    host.disks = host.process()
    host.load_stored_state()
    assert getattr(host.disks.status(), "state", None) == "unknown"
    host.disks.begin(INFO, 1, 3, ANY_VOLUME)
    assert host.disks.synced_disks is not None
    assert host.disks.synced_disks.epoch == 0, "the primary may omit nothing"
    (message,) = caplog.messages
    assert str(host.directory / disk) in message
    assert "cannot be started from its disks" in message
    host.disks.admit(3, ALL, final=True, no_replica=True)
    assert host.disks.synced_epoch == 3


def test_volume_restored_from_backup_needs_full_sync(host: Host) -> None:
    host.full_sync()
    backup = b""
    for number in range(2, 20):
        # The guest writes to one place in each epoch, and to another one now and then.
        host.epoch(number, written(0, 0, bytes([number]) * 512, number), written(0, number * 512, b"x" * 512, number))
        host.disks.sync()
        backup = backup or (host.directory / "xvda").read_bytes()
    host.disks.close()
    (host.directory / "xvda").write_bytes(backup)
    host.disks = host.process()
    host.disks.begin(INFO, 1, 20, ANY_VOLUME)
    assert host.disks.synced is None


def test_original_volume_put_back_is_consistent_again(host: Host) -> None:
    """Its file system was not mounted, for example."""
    host.full_sync()
    for number in (2, 3):
        host.epoch(number, written(0, number * 512, b"x" * 512, number))
        host.disks.sync()
    host.disks.close()
    right = (host.directory / "xvda").read_bytes()
    for content, epoch in ((bytes(SIZE), None), (right, 3)):
        (host.directory / "xvda").write_bytes(content)
        host.disks = host.process()
        host.disks.begin(INFO, 1, 4, ANY_VOLUME)
        assert (host.disks.synced.number if host.disks.synced else None) == epoch
        host.disks.close()


def test_load_stored_state_reports_epoch_of_earlier_process(host: Host) -> None:
    host.load_stored_state()
    assert host.disks.status() is None
    host.full_sync()
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    host.disks.sync()
    host.disks.close()
    host.disks = host.process()
    host.load_stored_state()
    status = host.disks.status()
    assert status is not None
    assert (status.state, status.epoch) == ("consistent", 2)
    assert (status.time or 0) > 0


def journal_only(host: Host, monkeypatch: pytest.MonkeyPatch, last: int, length: int = 512) -> None:
    """Close the disks while epoch `last`, which writes `length` bytes, is in the journal and not on the volume."""
    host.full_sync()
    for number in range(2, last):
        host.epoch(number, written(0, 0, b"o" * 512, number))
        host.disks.sync()
    host.epoch(last, written(0, 0, b"x" * length, last))
    with monkeypatch.context() as patch:
        patch.setattr(ReplicaVolumes, "write", Mock(side_effect=DiskFailedError("power failure")))
        assert not host.disks.sync()
    host.disks.close()


def reopen_with(host: Host, area: int, last: int) -> int:
    """Begin a session in a new process, check that it recovers epoch `last`, and return the journal's area."""
    host.disks.close()
    host.disks = host.process(area)
    host.disks.begin(INFO, 1, 10, ANY_VOLUME)
    assert (host.disks.synced, host.xvda()) == (EpochId(1, last), b"x" * 512)
    return (journal_of(host.directory, UUID).stat().st_size - AREAS) // 2


@pytest.mark.parametrize("last", [2, 3], ids=["one-area", "other-area"])
@pytest.mark.parametrize("area", [AREA // 2, 3 * AREA])
def test_journal_resize_keeps_its_batch(host: Host, monkeypatch: pytest.MonkeyPatch, area: int, last: int) -> None:
    journal_only(host, monkeypatch, last)
    assert reopen_with(host, area, last) == area


@pytest.mark.parametrize(("batch", "overlay_log"), [(AREA // 2, 0), (512, AREA // 2)])
def test_journal_does_not_shrink_below_stored_writes(
    host: Host, monkeypatch: pytest.MonkeyPatch, batch: int, overlay_log: int
) -> None:
    journal_only(host, monkeypatch, 2, batch)
    os.truncate(journal_of(host.directory, UUID).with_suffix(".overlay"), overlay_log)
    assert reopen_with(host, AREA // 2, 2) == AREA


@pytest.mark.parametrize("call", ["posix_fallocate", "fsync", "replace"])
def test_journal_resize_after_a_crash_is_repeated(host: Host, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    journal_only(host, monkeypatch, 2)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, Mock(side_effect=SystemExit))
        with pytest.raises(SystemExit):
            reopen_with(host, 2 * AREA, 2)
    assert reopen_with(host, 2 * AREA, 2) == 2 * AREA


def test_journal_without_free_space_keeps_its_size(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    journal_only(host, monkeypatch, 2)
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert reopen_with(host, 2 * AREA, 2) == AREA
