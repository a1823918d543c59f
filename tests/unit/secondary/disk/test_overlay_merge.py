"""A merged disk overlay reaches the volumes whole, and they are never mistaken for the plain epoch afterwards."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, difference
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.native import DigestKey
from checkpointd.secondary.disk import DirectFile, DiskError, DiskFailedError, files
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.stored_state import scan_journal
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.disk_records import UnchangedRegion
from checkpointd.util import atomic, failpoints
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import StateError
from checkpointd.util.failpoints import InjectedFault
from tests.support.fakes.disk_writes import IN_SYNC, written, zeroed
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.owned_host import record_of_replica

UUID = "12345678-1234-4234-8234-123456789abc"
AREA = 64 << 10  # bytes
REGIONS = 4
SIZE = REGIONS * REGION_BYTES
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})
ACKED, UNACKED, OF_VM = b"a" * 512, b"u" * 512, b"v" * 512
AT = 2 * REGION_BYTES  # where the secondary VM writes
MERGED = bytes([0, 0, 1, 0])  # its regions


class Host:
    """A secondary at epoch 2, whose secondary VM has written a sector. Epoch 2 is in memory, and epoch 3 is
    admitted.
    """

    def __init__(self, directory: Path) -> None:
        self.directory, self.volume = directory, directory / "xvda"
        with self.volume.open("wb") as file:
            file.truncate(SIZE)
        self.disks = self._process()
        self.disks.begin(INFO, 1, 1, ANY_VOLUME)
        self.disks.admit(1, [zeroed(0, 0, SIZE)], final=True, no_replica=True)
        self.disks.commit(1)
        self.disks.admit(2, [written(0, 0, ACKED, 2)], final=True, no_replica=False)
        self.disks.commit(2)
        self.disks.admit(3, [written(0, 512, UNACKED, 3)], final=False, no_replica=False)
        self.overlay = self.new_overlay()
        self.overlay.write("xvda", AT, 512, OF_VM)

    def _process(self) -> GuestDisks:
        return GuestDisks(UUID, self.directory, AREA, Budget(SIZE), lambda _: {"xvda": self.volume}, undo_limit=SIZE)

    def new_overlay(self) -> DiskOverlay:
        overlay = self.disks.overlay()
        assert overlay is not None
        return overlay

    def restart(self) -> None:
        self.disks.close()
        self.disks = self._process()

    def sectors(self) -> tuple[bytes, bytes, bytes]:
        """Return the sectors of the volume that ACKED, UNACKED and OF_VM are written to."""
        with self.volume.open("rb") as file:
            first, second = file.read(512), file.read(512)
            file.seek(AT)
            return first, second, file.read(512)

    def reported(self) -> Baseline | None:
        """Return the baseline that HELLO_ACK reports."""
        synced = self.disks.synced_disks
        assert synced is not None
        return synced.baselines.get(0)

    def logged(self) -> Baseline | None:
        return ChangeLog(self.directory, UUID, "xvda").reopen(self.volume)

    def plain(self) -> Baseline:
        """Return the baseline of a primary that has written nothing since epoch 2."""
        self.disks.sync()
        baseline = self.reported()
        assert baseline is not None
        assert baseline.dirty == bytes(REGIONS)
        return baseline


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    yield host
    failpoints.arm("")
    host.disks.close()


def test_overlay_reads_committed_writes_at_each_step_of_their_sync(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = [host.overlay.read("xvda", 0, 1024)]
    monkeypatch.setattr(failpoints, "point", lambda _: seen.append(host.overlay.read("xvda", 0, 1024)))
    host.disks.sync()
    seen.append(host.overlay.read("xvda", 0, 1024))
    assert seen == 4 * [ACKED + bytes(512)]
    assert host.sectors() == (ACKED, bytes(512), bytes(512))


def test_overlay_read_overtaken_by_sync_has_committed_writes(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    read = DirectFile.read

    def overtaken(file: DirectFile, *span: Any) -> bytes:
        monkeypatch.undo()
        old = read(file, *span)
        host.disks.sync()
        return old

    monkeypatch.setattr(DirectFile, "read", overtaken)
    assert host.overlay.read("xvda", 0, 512) == ACKED


def test_merge_writes_overlay_and_discards_unacknowledged_writes(host: Host) -> None:
    host.disks.merge(host.overlay)
    assert host.sectors() == (ACKED, bytes(512), OF_VM)
    assert host.overlay.read("xvda", AT, 512) == OF_VM
    with pytest.raises(DiskFailedError):
        host.disks.admit(3, [], final=True, no_replica=False)


def test_merge_of_overlay_larger_than_journal_writes_everything(host: Host) -> None:
    data = bytes(range(256)) * (3 * AREA // 256)
    host.overlay.unblock()
    host.overlay.write("xvda", AT - AREA, len(data), data)
    host.disks.merge(host.overlay)
    host.restart()
    host.disks.begin(INFO, 2, 10, ANY_VOLUME)
    assert host.volume.read_bytes()[AT - AREA :][: len(data)] == data
    assert (host.reported() or host.plain()).dirty == bytes([0, 1, 1, 0])


@pytest.mark.parametrize("point", ["merge-recorded", "merge-committed", "journalled", "mid-apply", "merged"])
@pytest.mark.parametrize("then", ["retry", "restart", "recover"])
def test_interrupted_merge_leaves_merged_regions_dirty(host: Host, point: str, then: str) -> None:
    plain = host.plain()
    failpoints.arm(f"disk.{point}=fail")
    with pytest.raises(InjectedFault):
        host.disks.merge(host.overlay)
    if then == "retry":
        for _ in range(2):  # as after a start that has failed
            host.disks.merge(host.overlay)
            host.disks.sync_for_failover(2, merged=True)
            host.disks.hand_over()
    else:
        host.restart()
    if then == "restart":
        host.disks.begin(INFO, 2, 10, ANY_VOLUME)
    elif then == "recover":
        with recover(host.directory, record_of_replica(UUID, {"xvda": host.volume})):
            pass
    lost = then != "retry" and point in ("merge-recorded", "merge-committed")
    assert host.sectors() == (ACKED, bytes(512), bytes(512) if lost else OF_VM)
    assert difference(plain, host.reported() if then == "restart" else host.logged(), REGIONS) == MERGED


def test_merged_regions_stay_dirty_until_an_epoch_changes_the_volumes(host: Host) -> None:
    def equal() -> list[UnchangedRegion]:  # the primary VM has written the same data
        return [UnchangedRegion(0, n, host.disks.digests(DigestKey(bytes(32)), 0, n, 1)[1]) for n in range(REGIONS)]

    plain = host.plain()
    host.disks.merge(host.overlay)
    host.disks.end()  # the claim has lost
    host.disks.begin(INFO, 2, 10, ANY_VOLUME)
    host.disks.admit(10, [], equal(), final=True, no_replica=True)
    host.disks.commit(10)
    second = host.new_overlay()
    second.write("xvda", 0, 512, OF_VM)
    host.disks.merge(second)
    host.disks.begin(INFO, 3, 20, ANY_VOLUME)
    assert difference(plain, host.reported(), REGIONS) == bytes([1, 0, 1, 0])
    host.disks.admit(20, [zeroed(0, 0, 512)], equal(), final=True, no_replica=True)
    host.disks.commit(20)
    assert host.plain().points != plain.points


def test_direct_resync_after_merge_logs_merged_regions(host: Host) -> None:
    plain = host.plain()
    host.disks.merge(host.overlay)
    host.disks.begin(INFO, 2, 10, ANY_VOLUME)
    host.disks.admit(10, [written(0, 0, bytes(2 * AREA))], final=False, no_replica=True)
    host.restart()
    host.disks.begin(INFO, 2, 11, ANY_VOLUME)
    assert difference(plain, host.reported(), REGIONS) == bytes([1, 0, 1, 0])


def test_merge_with_full_state_directory_succeeds_and_leaves_no_baseline(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as full:
        full.setattr(atomic, "put", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        host.disks.merge(host.overlay)
    assert (host.sectors()[2], host.reported()) == (OF_VM, None)
    host.restart()
    host.disks.begin(INFO, 2, 10, ANY_VOLUME)
    assert host.reported() is None


def test_checkpoint_cannot_be_promoted_after_merge(host: Host) -> None:
    host.disks.merge(host.overlay)
    host.disks.sync_for_failover(2, merged=True)
    with pytest.raises(StateError, match="writes of the secondary VM"):
        host.disks.sync_for_failover(2)
    with pytest.raises(DiskError):
        host.disks.overlay()


def test_merge_of_empty_overlay_leaves_plain_epoch(host: Host) -> None:
    plain = host.plain()
    host.overlay.drop()
    host.disks.merge(host.overlay)
    assert (host.disks.sync_for_failover(2), host.reported()) == ((1, 2), plain)


def test_merge_into_reopened_volumes_is_refused(host: Host) -> None:
    host.disks.close()
    host.disks.begin(INFO, 1, 10, ANY_VOLUME)
    host.disks.admit(10, [], resync=IN_SYNC, final=True, no_replica=False)
    host.disks.commit(10)
    with pytest.raises(DiskError, match="were closed"):
        host.disks.merge(host.overlay)


def test_guest_without_disks_has_no_overlay(tmp_path: Path) -> None:
    with closing(GuestDisks(UUID, tmp_path, AREA, Budget(0), lambda _: {}, undo_limit=0)) as disks:
        disks.begin(replace(INFO, disks={}), 1, 1, ANY_VOLUME)
        assert disks.overlay() is None


@pytest.mark.parametrize("applied", [False, True])
def test_evidence_has_no_write_of_the_secondary_vm(host: Host, applied: bool) -> None:
    """The primary VM need not have made it."""
    host.disks.retain(host.overlay)
    assert host.disks.log_overlay()
    if applied:
        host.disks.sync()
    host.restart()
    journal = scan_journal(journal_of(host.directory, UUID), {"xvda": str(host.volume)})
    extents = Baselines(host.directory, UUID).evidence(journal, "xvda", host.volume).extents
    assert extents
    assert AT not in [offset for offset, _ in extents]


@pytest.mark.parametrize("then", ["nothing", "ack", "session", "interrupted resync", "interrupted recovery"])
def test_recovery_before_next_checkpoint_is_durable_merges_logged_writes(host: Host, then: str) -> None:
    assert host.disks.retain(host.overlay)
    assert host.disks.log_overlay()
    host.overlay.close()  # the VM has ended
    plain = host.plain()
    assert host.sectors()[2] == bytes(512)
    if then == "ack":
        host.disks.commit(3)
        host.overlay.drop()
    host.restart()
    if then in ("session", "interrupted resync"):
        host.disks.begin(INFO, 1, 10, ANY_VOLUME)
        assert host.reported() == plain
        if then == "interrupted resync":
            host.disks.admit(10, [written(0, AT, b"r" * 2 * AREA)], final=False, no_replica=True)
        host.disks.end()
    elif then == "interrupted recovery":
        failpoints.arm("disk.mid-apply=fail")
        with pytest.raises(InjectedFault), recover(host.directory, record_of_replica(UUID, {"xvda": host.volume})):
            pass
    with recover(host.directory, record_of_replica(UUID, {"xvda": host.volume})):
        assert host.sectors() == (ACKED, bytes(512), OF_VM)
    assert difference(plain, host.logged(), REGIONS) == MERGED


def test_rewrites_of_one_sector_fill_overlay_log_until_next_commit(host: Host) -> None:
    host.disks.retain(host.overlay)
    full = []
    for _ in range(AREA // 4096 + 1):
        host.overlay.write("xvda", AT, 512, OF_VM)
        host.disks.log_overlay()
        full.append(host.disks.overlay_log_full)
    host.disks.commit(3)
    host.disks.retain(host.overlay)
    assert [*full[-2:], host.disks.overlay_log_full] == [False, True, False]


@pytest.mark.parametrize("call", ["write", "sync"])
def test_overlay_log_error_permits_no_output_ack_until_the_next_checkpoint(host: Host, call: str) -> None:
    host.disks.retain(host.overlay)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files.OverlayFile, call, Mock(side_effect=OSError(errno.EIO, "I/O error")))
        assert not host.disks.log_overlay()
    assert host.disks.overlay_log_error
    host.overlay.write("xvda", 512, 512, OF_VM)
    assert not host.disks.log_overlay()
    host.disks.commit(3)
    assert host.disks.write_ahead()
    assert not host.disks.overlay_log_error


def test_secondary_vm_does_not_start_without_space_for_its_log(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "RESERVE", 1 << 62)
    with pytest.raises(DiskError, match="overlay log"):
        host.disks.overlay()
