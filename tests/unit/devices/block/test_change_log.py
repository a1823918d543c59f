"""A change log yields a baseline only while it describes the volume, and advances only in the safe order."""

from __future__ import annotations

import errno
import os
import shutil
import time
import zlib
from collections.abc import Callable
from contextlib import nullcontext
from itertools import count, islice
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import loop
from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking import dm_era, era_map, samples, write_evidence
from checkpointd.devices.block.tracking.baseline import (
    REGION_BYTES,
    REGIONS_MAX,
    Baseline,
    SyncPoints,
    decompress,
    difference,
)
from checkpointd.devices.block.tracking.change_log import ChangeLog, close_after_host_crash
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.devices.block.tracking.write_evidence import NO_EVIDENCE, Integrity
from checkpointd.native import write_log
from checkpointd.primary.disk.tracking import HORIZON, ChangeTracking
from checkpointd.secondary.disk.baselines import SessionRange, sync_point, with_session
from checkpointd.util.errors import StateError
from tests.support.fakes.disks import HEAD

REGIONS = 12
SIZE = REGIONS * REGION_BYTES
A, B = "a" * 32, "b" * 32
POINTS = SyncPoints(A, 10, 20)


def dirty(baseline: Baseline | None) -> list[int] | None:
    return baseline and [region for region, bit in enumerate(baseline.dirty) if bit]


class Host:
    """A volume with a running guest, which has written region 3 before its sync point and region 5 after it."""

    def __init__(self, directory: Path) -> None:
        self.state, self.volume, self.backup = directory / "state", directory / "volume", directory / "backup"
        for path in (self.volume, self.backup):
            path.touch()
            os.truncate(path, SIZE)
        self.log = ChangeLog(self.state, "uuid", "xvda")
        self.start()
        self.write(3)
        era = self.next_era()
        self.log.advance(self.era_file, POINTS, era, SIZE, self.log.take_samples(self.volume, {3 * REGION_BYTES: 1}))
        self.write(5)

    def start(self) -> None:
        self.era, self.era_file = 1, self.log.start(self.volume, self.volume.stat().st_size, EraMapFormat.FLAT)

    def next_era(self) -> int:
        self.era += 1
        return self.era

    def write(self, region: int) -> None:
        overwrite(self.era_file, 4 * region, self.era.to_bytes(4, "little"))
        overwrite(self.volume, region * REGION_BYTES, os.urandom(512))
        os.utime(self.era_file, ns=(0, self.volume.stat().st_ctime_ns + 1))

    def write_offline(self, region: int) -> None:
        stamp = write_evidence.stamp(self.volume)
        while write_evidence.stamp(self.volume) == stamp:  # file times are as coarse as the kernel's tick
            overwrite(self.volume, region * REGION_BYTES, b"fsck")

    def tracker(self) -> Tracker:
        return Tracker(
            self.log,
            self.era_file,
            self.volume,
            SIZE,
            1.0,
            lambda: era_map.read(self.era_file, EraMapFormat.FLAT),
            self.next_era,
        )

    def baseline(self) -> Baseline | None:
        try:
            baseline = self.log.changes(self.era_file, self.tracker().read).baseline()
        except ValueError:
            return None
        return baseline if baseline.points else None

    def modified(self) -> bool:
        integrity = self.log.inspect(self.volume).integrity
        assert integrity is not Integrity.UNKNOWN
        return integrity is Integrity.MODIFIED


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def test_region_size_of_baselines_equals_that_of_the_write_log() -> None:
    assert REGION_BYTES == write_log.REGION_BYTES


@pytest.mark.parametrize(
    ("theirs", "expected"),
    [
        (SyncPoints(A, 10, 10), b"\1\1\0\1"),
        (SyncPoints(A, 20, 30), b"\1\1\0\1"),
        (SyncPoints(A, 9, 9), None),
        (SyncPoints(A, 21, 21), None),
        (SyncPoints(B, 15, 15), None),
    ],
)
def test_difference_is_the_union_only_with_a_shared_sync_point(theirs: SyncPoints, expected: bytes | None) -> None:
    assert difference(Baseline((POINTS,), b"\1\0\0\0"), Baseline((theirs,), b"\0\1\0"), 4) == expected


@pytest.mark.parametrize(
    "data", [b"", b"junk", zlib.compress(b"\0"), zlib.compress(b"\1" * (REGIONS_MAX // 8 + 2))], ids=len
)
def test_decompress_of_a_hostile_bitmap_raises(data: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the text is zlib's
        decompress(data)


def test_sync_point_after_a_new_session_names_the_session_of_each_epoch() -> None:
    sessions = with_session(
        [SessionRange(A, 1, 1), SessionRange("old", 0, 1)], SessionRange(B, 1, 100), [EpochId(1, 7)]
    )
    assert len(sessions) == 2
    assert [sync_point(sessions, EpochId(1, number)) for number in (7, 100)] == [(A, 7, 7), (B, 100, 100)]


def test_sync_point_of_a_repeated_epoch_number_is_unknown() -> None:
    sessions = with_session([SessionRange(A, 1, 1)], SessionRange(B, 1, 5), [EpochId(1, 7), EpochId(1, 8)])
    assert [sync_point(sessions, EpochId(1, number)) for number in (4, 7, 8, 9)] == [None, None, None, (B, 9, 9)]


@pytest.mark.parametrize("clean", [False, True], ids=["crash", "shutdown"])
def test_baseline_across_restarts_accumulates_dirty_regions(host: Host, clean: bool) -> None:
    for region in (7, 8):
        if clean:
            host.log.stop(host.era_file, host.volume)
        host.start()
        host.write(region)
    assert dirty(host.baseline()) == dirty(host.log.reopen(host.volume)) == [5, 7, 8]
    assert not [*host.state.glob("disks/*.eras")]


def test_baseline_of_a_grown_volume_has_the_new_regions_dirty(host: Host) -> None:
    os.truncate(host.volume, SIZE + REGION_BYTES + 512)
    host.write(5)  # it was grown while the guest ran
    host.start()
    assert dirty(host.baseline()) == [5, REGIONS, REGIONS + 1]


def replace_volume(host: Host) -> None:
    shutil.copy(host.volume, host.backup)
    host.backup.replace(host.volume)


def restore_state(host: Host) -> None:
    shutil.copytree(host.state, host.state.with_name("saved"))
    shutil.rmtree(host.state)
    host.state.with_name("saved").rename(host.state)


def restore_record_in_place(host: Host) -> None:
    (record,) = host.state.glob("disks/*.changes")
    saved = record.read_bytes()
    record.with_suffix(".kept").hardlink_to(record)  # without birth times, a reused inode would pass
    host.log.extend(host.era_file, POINTS._replace(last=21))
    record.write_bytes(saved)


FAULTS: dict[str, Callable[[Host], object]] = {
    "volume replaced": replace_volume,
    "volume restored in place": lambda host: shutil.copyfile(host.backup, host.volume),
    "state directory restored": restore_state,
    "record restored in place": restore_record_in_place,
    "record damaged": lambda host: overwrite(next(host.state.glob("disks/*.changes")), 20, b"?"),
    "era map lost": lambda host: host.era_file.unlink(),
    "era map replaced": lambda host: os.replace(shutil.copy2(host.era_file, host.backup), host.era_file),
}


@pytest.mark.parametrize("clean", [False, True], ids=["crash", "shutdown"])
@pytest.mark.parametrize("as_secondary", [False, True], ids=["guest", "secondary"])
@pytest.mark.parametrize("fault", FAULTS)
def test_baseline_after_an_offline_fault_is_none(host: Host, fault: str, as_secondary: bool, clean: bool) -> None:
    if clean:
        host.log.stop(host.era_file, host.volume)
    FAULTS[fault](host)
    if not fault.startswith("volume"):
        assert host.log.inspect(host.volume) == NO_EVIDENCE
    if as_secondary:
        assert host.log.reopen(host.volume) is None
    else:
        host.start()
        assert host.baseline() is None


@pytest.mark.parametrize("clean", [False, True], ids=["crash", "shutdown"])
def test_baseline_after_an_offline_write_outside_all_samples_is_none(host: Host, clean: bool) -> None:
    if clean:
        host.log.stop(host.era_file, host.volume)
    host.write_offline(9)
    assert host.modified()
    assert host.log.reopen(host.volume) is None


@pytest.mark.parametrize("copy", [shutil.copyfile, shutil.copy2])
@pytest.mark.parametrize("steps", ["rollback", "rollback start", "rollback stop start", "stop rollback start"])
def test_baseline_after_a_rollback_of_the_era_map_omits_no_written_region(
    host: Host, steps: str, copy: Callable[[Path, Path], object]
) -> None:
    def rollback() -> None:
        copy(host.backup, host.era_file)
        while host.era_file.stat().st_ctime_ns <= host.volume.stat().st_ctime_ns:
            copy(host.backup, host.era_file)

    copy(host.era_file, host.backup)
    host.write_offline(7)  # waits for the next tick of the file times
    host.write(7)
    actions: dict[str, Callable[[], None]] = {
        "rollback": rollback,
        "start": host.start,
        "stop": lambda: host.log.stop(host.era_file, host.volume),
    }
    for step in steps.split():
        actions[step]()
    assert dirty(host.baseline()) == ([5, 7] if steps.startswith("stop") else None)


def test_first_run_without_dm_era_permits_the_next_boot(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.log.remove()
    monkeypatch.setattr(loop, "attach", Mock(side_effect=OSError))
    monkeypatch.setattr(dm_era, "release", Mock())
    dm_era.create("ckpt-uuid-xvda", "/dev/null", SIZE, host.log, host.volume, nullcontext())
    host.write_offline(7)
    assert not host.modified()
    assert host.log.reopen(host.volume) is None


def test_crash_before_the_kernel_has_formatted_the_era_map_keeps_the_evidence(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.log.stop(host.era_file, host.volume)
    monkeypatch.setattr(loop, "attach", Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        dm_era.create("ckpt-uuid-xvda", "/dev/null", SIZE, host.log, host.volume, nullcontext())
    assert not host.modified()
    assert dirty(host.log.reopen(host.volume)) == [5]


def step_clock(monkeypatch: pytest.MonkeyPatch, days: int) -> None:
    now_ns = time.time_ns() + days * 86400 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: now_ns)


@pytest.mark.parametrize("days", [-9000, 0, 9000], ids=["behind", "correct", "ahead"])
@pytest.mark.parametrize("writer", [*EraMapFormat, "secondary"])
@pytest.mark.parametrize("steps", ["", "daemon", "daemon write", "daemon write reboot daemon"])
def test_baseline_after_a_power_failure_does_not_depend_on_the_clock(
    host: Host, monkeypatch: pytest.MonkeyPatch, days: int, writer: str, steps: str
) -> None:
    if writer is EraMapFormat.DM_ERA:
        era_file = host.log.start(host.volume, SIZE, EraMapFormat.DM_ERA)
        eras = [{3: 1, 5: 2}.get(region, 0) for region in range(REGIONS)]
        monkeypatch.setattr(era_map, "read", lambda *_: eras)
        host.log.advance(era_file, POINTS, 2, SIZE, {write_evidence.sample(host.volume, [(3 << 20, 4096)])[0]: 1})
    elif writer == "secondary":
        host.log.reopen(host.volume)
    actions: dict[str, Callable[[], None]] = {
        "daemon": lambda: close_after_host_crash(host.state),
        "write": lambda: host.write_offline(9),
        "reboot": lambda: reboot(monkeypatch),
    }
    reboot(monkeypatch)
    step_clock(monkeypatch, days)
    for step in steps.split():
        actions[step]()
    assert host.modified() == ("write" in steps)
    expected = [5] if writer == "secondary" else [3, 5]  # the sample does not verify its own era
    assert dirty(host.log.reopen(host.volume)) == (None if "write" in steps else expected)


def test_crash_of_a_run_without_writes_keeps_the_baseline_with_the_clock_behind(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.log.stop(host.era_file, host.volume)
    reboot(monkeypatch)
    step_clock(monkeypatch, -1)
    host.start()
    assert not host.modified()


@pytest.mark.parametrize("fault", ["guest is running", "volume replaced", "volume restored in place", "era map lost"])
def test_close_after_host_crash_changes_no_other_log(host: Host, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    if fault in FAULTS:
        FAULTS[fault](host)
        reboot(monkeypatch)
    before = host.log.load()
    close_after_host_crash(host.state)
    assert host.log.load() == before


@pytest.mark.parametrize(
    "change", [lambda path: path.chmod(0o640), lambda path: os.truncate(path, 2 * SIZE)], ids=["chmod", "growth"]
)
def test_report_after_a_change_of_metadata_still_has_the_written_regions(
    host: Host, change: Callable[[Path], None]
) -> None:
    host.log.stop(host.era_file, host.volume)
    change(host.volume)
    assert not host.modified()
    host.start()
    assert written(host) == (A, [5])


def test_report_has_no_written_region_without_a_log_and_all_without_tracking(host: Host) -> None:
    host.log.stop_tracking()
    assert written(host) == ("", [*range(REGIONS)])
    host.log.remove()
    assert written(host) == ("", [])


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.EMFILE, errno.ENOMEM])
@pytest.mark.parametrize("part", ["record", "stored map", "running map"])
def test_report_fails_while_the_log_is_unreadable(
    host: Host, monkeypatch: pytest.MonkeyPatch, part: str, code: int
) -> None:
    fail = Mock(side_effect=OSError(code, os.strerror(code)))
    with monkeypatch.context() as patch:
        if part == "record":
            patch.setattr(ChangeLog, "load", fail)
        elif part == "stored map":
            patch.setattr(era_map, "read", fail)
        with pytest.raises(StateError, match=os.strerror(code)):
            host.log.report(host.volume, [(5 * REGION_BYTES, 512)], fail if part == "running map" else None)
    assert 5 in written(host)[1]


def test_start_without_space_for_its_map_frees_what_it_has_allocated(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.log.stop(host.era_file, host.volume)
    before = {*host.state.rglob("*.eras")}
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(OSError, match="No space"):
        host.start()
    assert {*host.state.rglob("*.eras")} == before


def test_report_reads_single_sectors_and_nothing_beyond_the_volume(host: Host) -> None:
    overwrite(host.volume, 1536, b"x" * 512)
    readings = host.log.report(host.volume, [(1536, 512), (SIZE, 512)]).readings
    assert [each.crc for each in readings] == [zlib.crc32(b"x" * 512), None]


def written(host: Host) -> tuple[str, list[int]]:
    report = host.log.report(host.volume, [(region * REGION_BYTES, 512) for region in range(REGIONS)])
    return report.since, [region for region, each in enumerate(report.readings) if each.written]


def test_advance_by_an_engine_of_an_earlier_run_is_ignored(host: Host) -> None:
    earlier = host.era_file
    host.start()
    host.log.advance(earlier, SyncPoints(B, 1, 2), 9, SIZE, {})
    assert dirty(host.baseline()) == [5]


def test_inspect_is_modified_only_for_changed_content_after_a_clean_stop(host: Host) -> None:
    host.log.stop(host.era_file, host.volume)
    host.start()  # a run without writes keeps the regions of the stop samples
    host.log.stop(host.era_file, host.volume)
    os.truncate(host.volume, 2 * SIZE)
    replace_volume(host)
    assert not host.modified()
    overwrite(host.volume, 5 * REGION_BYTES, bytes(512))
    assert host.modified()
    host.start()
    assert not host.modified(), "the new run has accepted the volume"


@pytest.mark.parametrize("rebooted", [False, True], ids=["guest-crash", "host-crash"])
def test_inspect_after_a_crash_is_modified_if_only_a_dirty_region_has_changed(
    host: Host, monkeypatch: pytest.MonkeyPatch, rebooted: bool
) -> None:
    if rebooted:
        reboot(monkeypatch)
        close_after_host_crash(host.state)
    assert not host.modified()
    host.write_offline(5)
    assert host.modified()


def test_inspect_before_the_host_booted_is_modified_if_a_clean_region_has_changed(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copyfile(host.backup, host.volume)
    reboot(monkeypatch)
    assert host.modified()


def run_rounds(host: Host, *rounds: list[int], resyncing: bool = False) -> None:
    """Write to the regions of each round under an engine."""
    tracking, epochs = ChangeTracking({0: host.tracker()}, lambda call: call()), count(30)
    tracking.begin(B, {})
    for regions in ([], *rounds):
        for region in regions:
            host.write(region)
            tracking.wrote([memoryview(HEAD.pack(0, 0, region * REGION_BYTES, 0, 0))], resyncing=resyncing)
        for epoch in islice(epochs, 3):
            tracking.closed(epoch, epoch, changed=True)
            tracking.synced(epoch)


def test_baseline_after_a_crash_keeps_old_regions_clean_behind_a_working_set_that_fills_the_samples(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"SAMPLES_MAX": 4, "NEW_MAX": 2, "MATCHES": 1}.items():
        monkeypatch.setattr(samples, name, value)
    hot = [7, 8, 9]
    run_rounds(host, [0], [1, *hot, *hot], *[hot] * 4)
    for region in hot:
        host.write(region)
    reboot(monkeypatch)
    assert dirty(host.log.reopen(host.volume)) == [1, *hot]


def test_baseline_after_a_crash_without_a_matching_sample_is_none(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.write(3)
    reboot(monkeypatch)
    assert not host.modified()
    host.start()
    assert host.baseline() is None


def test_copy_of_a_resync_is_not_dated_as_a_new_write(host: Host) -> None:
    run_rounds(host, [0], resyncing=True)
    assert (record := host.log.load())
    assert [each.offset // REGION_BYTES for each in record.samples] == [3]


def test_sample_that_is_written_again_with_the_same_data_keeps_its_era(host: Host) -> None:
    assert [*host.log.take_samples(host.volume, {3 * REGION_BYTES: 9, 10 * REGION_BYTES: 9}).values()] == [1]


def test_rollback_after_the_daemon_has_closed_the_log_is_modified(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a SAN, whose writes the kernel does not count. The only sample is in a dirty region."""
    overwrite(host.era_file, 4 * 3, host.era.to_bytes(4, "little"))
    host.write(5)
    reboot(monkeypatch)
    close_after_host_crash(host.state)
    monkeypatch.setattr(write_evidence, "written_since", Mock(return_value=False))
    assert not host.modified()
    overwrite(host.volume, 3 * REGION_BYTES, bytes(512))
    assert host.modified()


def test_unverified_regions_stay_dirty_for_each_peer_and_explain_no_difference(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    reboot(monkeypatch)
    host.start()
    host.log.stop(host.era_file, host.volume)
    host.start()
    assert (dirty(host.baseline()), written(host)) == ([3, 5], (A, [5]))
    host.log.follow(host.era_file, B, None)
    changes = host.log.changes(host.era_file, host.tracker().read)
    assert [dirty(changes.baseline(each)) for each in changes.record.peers] == [[3, 5]]


@pytest.mark.parametrize("is_modified", [False, True])
def test_report_names_the_standby_of_the_last_crash_until_that_one_accepts_a_session(
    host: Host, monkeypatch: pytest.MonkeyPatch, is_modified: bool
) -> None:
    """The standby of an earlier crash may never return, and must not hide the present one."""

    def crash_peer() -> str:
        return host.log.report(host.volume, [(0, 512)]).crash_peer

    assert crash_peer() == ""
    for standby, next_session in ((A, ""), (A, B), (B, A)):
        reboot(monkeypatch)
        assert crash_peer() == standby[:16]
        if is_modified:
            close_after_host_crash(host.state)
            host.write_offline(7)
        host.start()
        if next_session:
            host.log.follow(host.era_file, next_session, None)
        assert crash_peer() == standby[:16]
    host.log.follow(host.era_file, B, None)
    assert crash_peer() == ""


def test_report_has_the_first_epoch_of_its_bitmap_after_a_crash_has_voided_the_sync_points(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.write(3)  # the only sample
    reboot(monkeypatch)
    close_after_host_crash(host.state)
    host.start()
    assert host.baseline() is None
    assert dict(host.log.report(host.volume, [(0, 512)]).first_epochs) == {A: POINTS.first}


def reboot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_evidence, "machine_boot", Mock(return_value=os.urandom(8).hex()))


def test_tracking_clears_regions_only_after_a_later_epoch_is_synced(host: Host) -> None:
    calls: list[Callable[[], None]] = []
    tracking = ChangeTracking({0: host.tracker()}, calls.append)

    def epoch(number: int, region: int) -> None:
        host.write(region)
        tracking.wrote([memoryview(HEAD.pack(0, 0, region * REGION_BYTES, 0, 0))])
        tracking.closed(number, 0.0, changed=True)

    def run() -> list[int] | None:
        while calls:
            calls.pop(0)()
        return dirty(host.baseline())

    tracking.begin(B, {})
    epoch(30, 0)
    host.write(1)  # in the old era, and possibly after the pause of epoch 31
    assert run() == [0, 1, 5]
    assert host.baseline() == ((POINTS, (B, 30, 30 + HORIZON)), b"\1\1\0\0\0\1" + bytes(6))
    epoch(31, 6)
    tracking.synced(31)
    assert run() == [0, 1, 5, 6]
    epoch(32, 7)
    assert run() == [0, 1, 5, 6, 7]
    tracking.synced(32)
    assert run() == [6, 7]
    tracking.closed(HORIZON, 0.0, changed=False)
    run()
    assert host.baseline() == (((B, 32, 2 * HORIZON),), bytes(6) + b"\1\1" + bytes(4))


@pytest.mark.parametrize(
    ("session", "epoch", "later", "expected"),
    [(A, 15, [7], [7, 8]), (A, 15, None, [5, 7, 8]), (A, 9, [7], [5, 7, 8]), (B, 15, [7], [5, 7, 8])],
)
def test_narrow_clears_regions_only_for_a_sync_point_with_known_later_writes(
    host: Host, session: str, epoch: int, later: list[int] | None, expected: list[int]
) -> None:
    def written_later(_: int) -> bytes | None:
        host.write(8)  # too late for the result
        return bytes(region in later for region in range(REGIONS)) if later else None

    host.write(7)
    ChangeTracking({0: host.tracker()}, lambda call: call()).narrow(session, epoch, written_later)
    assert dirty(host.baseline()) == expected
