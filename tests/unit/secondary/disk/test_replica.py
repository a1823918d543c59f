"""A guest's disks on the standby's host are of the same epoch as the replica of its memory, or nothing is started."""

from __future__ import annotations

import stat
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from checkpointd.block.superblock import EpochId
from checkpointd.native import DigestKey
from checkpointd.secondary.disk import DirectFile, DiskError, JournalFullError, TooLargeError, records, replica
from checkpointd.secondary.disk.records import UnchangedRegion
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain import DomainInfo, EndReason, HostIdentity
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE
from tests.support.fakes.disk_writes import written, zeroed

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
from unittest.mock import Mock

UUID = "12345678-1234-4234-8234-123456789abc"
AREA = 64 << 10  # bytes
SIZE = 256 << 10  # bytes of each disk, so that no copy of all fits the journal
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE, "xvdb": SIZE})
KEY = DigestKey(bytes(32))
ALL = [zeroed(0, 0, SIZE), zeroed(1, 0, SIZE)]


class Host:
    """A standby's host with two volumes, and the disks of one guest at a time."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.budget = Budget(1 << 20)
        self.undo_limit = 1 << 20
        for disk in INFO.disks:
            (directory / disk).write_bytes(b"?" * SIZE)
        self.disks = self.process()

    def process(self) -> GuestDisks:
        """The next process of the secondary finds what the last one left."""
        return GuestDisks(
            UUID,
            self.directory,
            AREA,
            self.budget,
            lambda info: {d: self.directory / d for d in info.disks},
            undo_limit=self.undo_limit,
        )

    def epoch(self, number: int, *writes: bytes) -> None:
        self.disks.admit(number, writes, final=True, alone=False)
        self.disks.commit(number)

    def first_copy(self, number: int = 1) -> None:
        self.disks.begin(INFO, 1, number)
        assert self.disks.synced is None
        self.disks.admit(number, ALL[:1], final=False, alone=True)
        self.disks.sync()
        self.disks.admit(number, ALL[1:], final=True, alone=True)
        self.disks.commit(number)

    def recall(self) -> None:
        self.disks.load_stored_state("web", {disk: str(self.directory / disk) for disk in INFO.disks})

    def xvda(self, length: int = 512) -> bytes:
        return (self.directory / "xvda").read_bytes()[:length]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    host.disks.close()
    assert host.budget.used == 0


def test_the_volumes_are_an_epoch_once_all_of_them_is_copied(host: Host) -> None:
    host.first_copy()
    assert host.disks.synced_epoch == 1
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    assert (host.disks.synced_epoch, host.xvda()) == (1, bytes(512))
    assert host.budget.used >= 512, "what waits in memory is counted"
    assert host.disks.sync()
    assert (host.disks.synced_epoch, host.xvda()) == (2, b"x" * 512)
    assert host.budget.used == 0


def test_a_copy_that_lacks_a_part_of_a_disk_is_no_epoch(host: Host) -> None:
    host.disks.begin(INFO, 1, 1)
    with pytest.raises(DiskError, match="ended after"):
        host.disks.admit(1, [ALL[0], ALL[0]], final=True, alone=True)  # as many bytes as the disks have
    assert host.disks.synced is None


def test_a_copy_may_leave_out_only_what_is_here(host: Host) -> None:
    host.disks.begin(INFO, 1, 1)
    assert host.disks.digests(KEY, 1, 0, 1) == (0, KEY.digest(b"?" * SIZE))
    with pytest.raises(DiskError, match="not alike here"):
        host.disks.admit(1, [], [UnchangedRegion(1, 0, KEY.digest(b"!" * SIZE))], final=False, alone=True)
    with pytest.raises(CheckpointdError, match="not alike here"):
        host.disks.begin(INFO, 1, 2)
    host.disks.begin(INFO, 1, 2)
    alike = UnchangedRegion(1, 0, KEY.digest(b"?" * SIZE))
    with pytest.raises(DiskError, match="not alike here"):
        host.disks.admit(2, [], [alike], final=False, alone=True)  # an answer of the session before does not count
    with pytest.raises(CheckpointdError, match="not alike here"):
        host.disks.begin(INFO, 1, 3)
    host.disks.begin(INFO, 1, 3)
    host.disks.digests(KEY, 1, 0, 1)
    host.disks.admit(3, ALL[:1], [alike], final=True, alone=True)
    assert host.disks.synced_epoch == 3


def test_the_primary_is_told_what_is_on_the_volumes_and_nothing_that_will_change(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.first_copy()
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


def test_a_copy_that_fits_the_journal_leaves_the_old_epoch_until_it_is_whole(host: Host) -> None:
    host.first_copy()
    host.disks.begin(INFO, 1, 2)
    host.disks.admit(2, [written(0, 0, b"x" * 512)], final=False, alone=False)
    host.disks.sync()
    assert host.disks.sync_for_failover(1) == (1, 1)
    assert host.xvda() == bytes(512)


def test_a_larger_copy_needs_the_replica_given_up_first(host: Host) -> None:
    host.first_copy()
    host.disks.begin(INFO, 1, 2)
    kept, rest = written(0, 0, b"x" * 512), written(1, 0, b"y" * AREA)
    host.disks.admit(2, [kept], final=False, alone=False)
    with pytest.raises(TooLargeError):
        host.disks.admit(2, [rest], final=True, alone=False)
    assert host.disks.synced is not None, "nothing is given up for that"
    host.disks.admit(2, [rest], final=True, alone=True)
    assert (host.disks.synced_epoch, host.xvda()) == (2, b"x" * 512)


def test_an_ack_waits_for_the_journal_and_for_memory(host: Host) -> None:
    host.first_copy()
    half = written(0, 0, b"x" * (AREA // 2), 2)
    host.epoch(2, half)
    with pytest.raises(JournalFullError):
        host.disks.admit(3, [written(0, 0, b"y" * (AREA // 2), 3)], final=True, alone=False)
    host.disks.sync()
    host.epoch(3, written(0, 0, b"y" * (AREA // 2), 3))
    host.budget.limit = host.budget.used
    with pytest.raises(JournalFullError, match="receive-buffer"):
        host.disks.admit(4, [written(0, 0, b"z" * 512, 4)], final=True, alone=False)
    host.disks.sync()
    host.epoch(4, written(0, 0, b"z" * 512, 4))


def test_a_copy_waits_for_the_volumes_and_not_for_each_of_its_parts(host: Host) -> None:
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, ALL, final=False, alone=True)
    assert host.xvda() == b"?" * 512
    more = [written(0, 512, b"y" * 512)]
    with pytest.raises(JournalFullError):
        host.disks.admit(1, more, final=True, alone=True)
    assert host.disks.sync()
    assert host.xvda() == bytes(512)
    host.disks.admit(1, more, final=True, alone=True)
    assert host.xvda(1024) == bytes(512) + b"y" * 512


def test_a_copy_of_which_a_part_was_lost_is_no_epoch(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, ALL, final=False, alone=True)
    with monkeypatch.context() as broken:
        broken.setattr(DirectFile, "write", Mock(side_effect=OSError(5, "it is broken")))
        assert not host.disks.sync()
    with pytest.raises(DiskError, match="it is broken"):
        host.disks.admit(1, ALL, final=True, alone=True)
    with pytest.raises(DiskError, match="it is broken"):
        host.disks.begin(INFO, 1, 2)
    host.disks.begin(INFO, 1, 2)
    assert host.disks.synced is None


def test_a_copy_does_not_go_on_without_a_part_that_is_lost_while_the_last_one_comes(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, ALL, final=False, alone=True)

    def split(payload: bytes) -> Iterator[records.WriteRecord]:
        with monkeypatch.context() as broken:
            broken.setattr(DirectFile, "write", Mock(side_effect=OSError(5, "it is broken")))
            host.disks.sync()  # by its thread
        return records.split(payload)

    monkeypatch.setattr(replica, "split", split)
    with pytest.raises(DiskError):
        host.disks.admit(1, [written(0, 0, b"x" * 512)], final=True, alone=True)
    assert host.disks.synced is None


def test_a_write_that_comes_after_its_epoch_was_acked_is_found(host: Host) -> None:
    host.first_copy()
    host.epoch(2, written(0, 0, b"x" * 512, 7))
    with pytest.raises(DiskError, match="after the epoch that it belongs to"):
        host.disks.admit(3, [written(0, 512, b"x" * 512, 7)], final=True, alone=False)


# ---------------------------------------------------------------- what this host has for them


def test_volumes_that_cannot_be_used_are_told_before_a_copy_begins(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(info: DomainInfo = INFO) -> str:
        with pytest.raises(CheckpointdError) as raised:
            host.disks.begin(info, 1, 1)
        return str(raised.value)

    with monkeypatch.context() as devices:  # a raw file would be grown
        devices.setattr(stat, "S_ISREG", lambda _: False)
        assert f"has {SIZE} bytes" in refused(replace(INFO, disks={"xvda": SIZE + 512}))
    other = host.process()
    other.begin(INFO, 1, 1)
    assert "somebody else uses it" in refused()
    other.close()
    (host.directory / "xvdb").unlink()
    assert "it is missing here" in refused()


def test_no_epoch_is_taken_without_the_disks_of_its_guest(host: Host) -> None:
    host.first_copy()
    host.disks.close()
    (host.directory / "xvdb").rename(host.directory / "elsewhere")
    with pytest.raises(CheckpointdError, match="missing here"):
        host.disks.begin(INFO, 1, 2)
    with pytest.raises(DiskError):
        host.disks.admit(2, [], final=True, alone=False)


def test_begin_refused_by_approve_changes_no_volume_and_closes_them(host: Host) -> None:
    with pytest.raises(CheckpointdError, match="refused"):
        host.disks.begin(
            replace(INFO, disks={"xvda": 2 * SIZE}), 1, 1, approve=Mock(side_effect=CheckpointdError("refused"))
        )
    assert not host.disks.are_open
    assert host.xvda(2 * SIZE) == b"?" * SIZE


def test_a_guest_that_was_started_anew_from_other_volumes_is_copied_to_those(host: Host) -> None:
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, ALL[:1], final=False, alone=True)
    before, host.directory = host.directory, host.directory / "new"
    host.directory.mkdir()
    for disk in INFO.disks:
        (host.directory / disk).write_bytes(b"?" * SIZE)
    host.first_copy(2)
    assert host.xvda() == bytes(512)
    host.directory = before


def test_no_room_for_the_journal_is_told(host: Host) -> None:
    host.disks._area = 1 << 60
    with pytest.raises(CheckpointdError, match="smaller disk-journal"):
        host.disks.begin(INFO, 1, 1)


# ---------------------------------------------------------------- ends and failovers


@pytest.mark.parametrize("reason", [EndReason.POWEROFF, EndReason.REBOOT, EndReason.MOVED])
def test_what_a_guest_wrote_before_it_ended_is_on_the_volumes(host: Host, reason: EndReason) -> None:
    host.first_copy()
    host.disks.admit(2, [written(0, 0, b"x" * 512, 2)], final=False, alone=False)
    assert host.disks.end(reason) == (reason is not EndReason.MOVED), "a guest that has moved may still write"
    assert host.xvda() == b"x" * 512
    host.disks.begin(INFO, 1, 3)
    assert host.disks.synced is not None
    assert host.disks.synced.number == 2, "only what differs is copied then"


def test_a_guest_that_ends_once_its_disks_are_copied_has_them_here(host: Host) -> None:
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, ALL, final=False, alone=True)
    host.disks.end(EndReason.REBOOT)
    host.disks.begin(INFO, 1, 2)
    assert host.disks.synced is not None


def test_a_copy_that_was_cut_short_is_no_epoch_though_the_guest_has_ended(host: Host) -> None:
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, ALL[:1], final=False, alone=True)
    assert not host.disks.end(EndReason.POWEROFF)
    host.disks.begin(INFO, 1, 2)
    assert host.disks.synced is None


def test_what_a_dead_engine_sent_after_the_last_epoch_is_not(host: Host) -> None:
    host.first_copy()
    host.disks.admit(2, [written(0, 0, b"x" * 512, 2)], final=False, alone=False)
    assert not host.disks.end()
    assert host.xvda() == bytes(512)
    assert (host.disks.status() or {})["state"] == "consistent"


def test_a_guest_gets_its_disks_as_they_were_at_the_epoch_of_its_memory(host: Host) -> None:
    host.first_copy()
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    host.disks.admit(3, [written(0, 0, b"y" * 512, 3)], final=True, alone=False)  # not acked
    with pytest.raises(CheckpointdError, match="not of epoch 3"):
        host.disks.sync_for_failover(3)
    assert host.disks.sync_for_failover(2) == (1, 2)
    host.disks.hand_over()
    assert host.xvda() == b"x" * 512
    assert host.disks.sync_for_failover(2) == (1, 2), "if its start is tried again"
    host.disks.hand_over()
    host.disks.begin(INFO, 2, 4, untouched=False)
    assert host.disks.synced is None, "the guest has had them since"


def test_the_next_process_starts_a_guest_only_with_the_disks_of_its_memory(host: Host) -> None:
    host.first_copy()
    disks = host.disks.sync_for_failover(1)
    host.disks.close()  # as the process dies: before the volumes are handed over, or after that
    for after in (False, True):
        host.disks = host.process()
        host.disks.reopen_for_failover(INFO, 1, disks)
        assert host.disks.sync_for_failover(1) == disks
        if after:
            host.disks.hand_over()
        host.disks.close()
    host.disks = host.process()
    with pytest.raises(CheckpointdError, match="do not belong to epoch 1"):
        host.disks.reopen_for_failover(INFO, 1, EpochId(1, 9))


@pytest.mark.parametrize("disk", INFO.disks)
@pytest.mark.parametrize("written_to", [True, False])
def test_a_volume_that_was_exchanged_while_no_secondary_ran_is_copied_anew(
    host: Host, disk: str, written_to: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """An empty one has its name and size."""
    host.disks.begin(INFO, 1, 1)
    host.disks.admit(1, [*ALL, *(written(place, 4096, b"x" * 512) for place in (0, 1))], final=True, alone=True)
    host.disks.commit(1)
    if written_to:
        host.epoch(2, written(0, 0, b"y" * 512, 2))
        host.disks.sync()
    host.disks.close()
    (host.directory / disk).write_bytes(bytes(SIZE))
    host.disks = host.process()
    host.recall()
    assert (host.disks.status() or {})["state"] == "unknown"
    host.disks.begin(INFO, 1, 3)
    assert host.disks.synced_disks is not None
    assert host.disks.synced_disks.epoch == 0, "the primary is not told to leave anything out"
    (told,) = caplog.messages
    assert str(host.directory / disk) in told
    assert "cannot be started from its disks" in told
    host.disks.admit(3, ALL, final=True, alone=True)
    assert host.disks.synced_epoch == 3


def test_a_volume_from_an_old_backup_is_copied_anew(host: Host) -> None:
    host.first_copy()
    backup = b""
    for number in range(2, 20):
        # The guest writes to one place in each epoch, and to another one now and then.
        host.epoch(number, written(0, 0, bytes([number]) * 512, number), written(0, number * 512, b"x" * 512, number))
        host.disks.sync()
        backup = backup or (host.directory / "xvda").read_bytes()
    host.disks.close()
    (host.directory / "xvda").write_bytes(backup)
    host.disks = host.process()
    host.disks.begin(INFO, 1, 20)
    assert host.disks.synced is None


def test_the_right_volume_may_come_back(host: Host) -> None:
    """Its file system was not mounted, for example."""
    host.first_copy()
    for number in (2, 3):
        host.epoch(number, written(0, number * 512, b"x" * 512, number))
        host.disks.sync()
    host.disks.close()
    right = (host.directory / "xvda").read_bytes()
    for content, epoch in ((bytes(SIZE), None), (right, 3)):
        (host.directory / "xvda").write_bytes(content)
        host.disks = host.process()
        host.disks.begin(INFO, 1, 4)
        assert (host.disks.synced.number if host.disks.synced else None) == epoch
        host.disks.close()


def test_what_an_earlier_process_has_left_is_known(host: Host) -> None:
    host.recall()
    assert host.disks.status() is None
    host.first_copy()
    host.epoch(2, written(0, 0, b"x" * 512, 2))
    host.disks.sync()
    host.disks.close()
    host.disks = host.process()
    host.recall()
    status = host.disks.status()
    assert status is not None
    assert (status["state"], status["epoch"]) == ("consistent", 2)
    assert status["time"] > 0
