"""A volume is reported as cheap to sync only with a verified bitmap, and its storage never blocks the agent."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.cluster.local import volume_reports
from checkpointd.cluster.local.volume_reports import HUNG_AFTER, IN_USE_INTERVAL, VolumeReports
from checkpointd.cluster.reports import DomainState, GuestReport, ReplicaReport, ReplicaState
from checkpointd.devices.block import sparse
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking import peer_bitmaps
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, SyncPoints, compress
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.volume import identity
from checkpointd.ha.ownership import Copy, VolumeContent, VolumeRecord
from checkpointd.ha.store import OwnershipStore
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.owned_host import record_of_replica

UUID, THIRD = "12345678-1234-4234-8234-123456789abc", "c" * 32
SIZE = 4 * REGION_BYTES
INFO = DomainInfo(UUID, 4, "web", 1, 1, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})
IDLE = GuestReport(has_volumes=True)
PATIENT = 600.0  # a timeout factor with which each report waits for its measurement


class Host:
    """A standby that has inherited a third host's bitmap with region 0, and has then received a write to region 1."""

    def __init__(self, directory: Path) -> None:
        self.records, self.volume = OwnershipStore(directory), directory / "xvda"
        self.volume.touch()
        os.truncate(self.volume, SIZE)
        self.label(VolumeContent.REPLICA, Copy.STALE)
        self.log, self.paths = ChangeLog(self.records.host_dir, UUID, "xvda"), {"xvda": self.volume}
        disks = GuestDisks(UUID, self.records.host_dir, 64 << 10, Budget(SIZE), lambda _: self.paths, undo_limit=SIZE)
        disks.begin(INFO, 1, 1, ANY_VOLUME)
        disks.admit(1, [zeroed(0, 0, SIZE)], resync=[RegionSet.only(0, 0)], final=True, no_replica=True)
        disks.baselines.inheritance.admit([peer_bitmaps.MARKER])
        disks.commit(1)
        disks.admit(2, [written(0, REGION_BYTES, b"w" * 512, 2)], final=True, no_replica=False)
        third = peer_bitmaps.PeerBitmap(THIRD[:16], (SyncPoints(THIRD, 1, 1),), compress(b"\1\0\0\0"))
        disks.baselines.inheritance.admit([peer_bitmaps.pack(0, third) or b""])
        disks.commit(2)
        disks.sync()
        assert disks.synced_disks
        self.disks, self.session = disks, disks.synced_disks.session
        self.reports, self.now = VolumeReports(self.records, PATIENT, lambda: None), 0.0

    def label(self, content: VolumeContent, copy: Copy) -> None:
        volume = VolumeRecord(str(self.volume), identity(self.volume), content, "xvda")
        self.records.update(UUID, lambda record: replace(record, copy=copy, volumes=(volume,)))

    def promote(self) -> None:
        self.disks.hand_over()
        self.label(VolumeContent.GUEST, Copy.CURRENT)

    def dirty(self, report: GuestReport = IDLE, after: float = IN_USE_INTERVAL) -> Mapping[str, int]:
        """Return the dirty MiB by session."""
        self.now += after
        found = self.reports.observe({UUID: report}, self.now)[UUID]["xvda"].dirty
        return {session: nbytes >> 20 for session, nbytes in found.items()}


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    made = Host(tmp_path)
    yield made
    made.disks.close()


def test_replica_in_a_session_and_after_a_crash_reports_its_session(host: Host) -> None:
    assert host.dirty(replace(IDLE, replica=ReplicaReport(state=ReplicaState.STANDBY))) == {host.session: 0}
    host.disks.close()
    assert host.dirty() == {host.session: 0}


def test_interrupted_resync_reports_what_it_has_overwritten(host: Host) -> None:
    host.disks.admit(3, [written(0, 0, b"r" * (128 << 10), 3)], final=False, no_replica=True)
    host.disks.end()
    assert host.dirty() == {host.session: 1}


def test_owner_reports_inherited_bitmaps_and_a_former_owner_only_its_own(host: Host) -> None:
    host.promote()
    assert host.dirty() == {host.session: 0, THIRD: 2}
    era_file = host.log.start(host.volume, SIZE, EraMapFormat.FLAT)
    era_file.write_bytes(bytes(12) + b"\1\0\0\0")
    os.utime(era_file, ns=(0, host.volume.stat().st_ctime_ns + 1))
    assert host.dirty(replace(IDLE, domain=DomainState.RUNNING), after=0) == {host.session: 1, THIRD: 3}
    host.label(VolumeContent.GUEST, Copy.STALE)
    assert host.dirty() == {host.session: 1}


def test_running_guest_is_measured_again_soon_after_a_change_and_then_rarely(host: Host) -> None:
    host.promote()
    era_file, running = host.log.start(host.volume, SIZE, EraMapFormat.FLAT), replace(IDLE, domain=DomainState.RUNNING)
    host.dirty(running)
    for session, is_reported in (("d" * 32, True), ("e" * 32, False)):
        host.log.extend(era_file, SyncPoints(session, 1, 2))
        assert (session in host.dirty(running, after=volume_reports.INTERVAL)) == is_reported


def test_owner_of_a_final_replica_reports_inherited_bitmaps(host: Host) -> None:
    assert host.disks.end(EndReason.POWEROFF)
    with recover(host.records.host_dir, record_of_replica(UUID, host.paths)):
        host.label(VolumeContent.GUEST, Copy.CURRENT)
    assert host.dirty() == {host.session: 0, THIRD: 2}


@pytest.mark.parametrize("promoted", [False, True], ids=["replica", "owner"])
@pytest.mark.parametrize("fault", ["overwritten", "replaced", "state lost", "record restored"])
def test_volume_without_evidence_reports_no_session(host: Host, fault: str, promoted: bool) -> None:
    if promoted:
        host.promote()
    host.disks.end()
    assert host.dirty()
    if fault == "overwritten":
        os.utime(host.volume, ns=(0, 1))
    elif fault == "replaced":
        host.volume.write_bytes(host.volume.rename(host.volume.with_name("old")).read_bytes())
    elif fault == "state lost":
        for path in [*host.records.host_dir.glob("disks/*")]:
            path.unlink()
    else:
        host.records.update(UUID, lambda record: replace(record, copy=Copy.UNKNOWN))
    assert host.dirty() == {}


def test_unchanged_volume_is_not_read_again(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.disks.end()
    before = host.dirty()
    monkeypatch.setattr(sparse, "allocated_bytes", Mock(side_effect=OSError))
    assert host.dirty() == before


def test_hung_storage_delays_no_report_and_is_withdrawn(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def hang(_: Path) -> int:
        released.wait()
        raise OSError

    released, arrived = threading.Event(), threading.Event()
    host.reports = VolumeReports(host.records, PATIENT, arrived.set)
    before = host.dirty()
    host.disks.end()
    monkeypatch.setattr(host.reports._probes, "_timeout", 0)
    monkeypatch.setattr(sparse, "allocated_bytes", calls := Mock(side_effect=hang))
    arrived.clear()
    try:
        assert host.dirty() == before
        assert host.reports.observe({UUID: IDLE}, host.now + HUNG_AFTER * PATIENT + 1) == {}
    finally:
        released.set()
    arrived.wait()
    assert calls.call_count == 1


def test_sizes_are_rounded_up_by_at_most_a_quarter() -> None:
    assert [volume_reports._rounded(n << 19) >> 20 for n in (0, 1, 14, 18, 2048, 2049)] == [0, 1, 7, 10, 1024, 1280]
