"""The kernel's dm-era tracks a Xen guest's writes from the hotplug script on, and the change log reads its metadata."""

from __future__ import annotations

import mmap
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture import resize
from checkpointd.devices.block.capture.mirror import MirroredDisks
from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.tracking import dm_era, era_map
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, SyncPoints
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.devices.block.volume import loop_of
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.primary.disk.learner_source import RunningSource, SourceDisk
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from tests.support.fakes.disks import listed
from tests.support.fakes.sparse_pair import get
from tests.support.fakes.xenstore import BACKEND, FakeXenstore
from tests.support.harness.processes import until
from tests.support.rigs.xen_primary import PrimaryHost

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = dm.device_name(UUID, "xvda")
REGIONS = 40_000  # of a sparse volume; the era array and the write sets have several blocks each
POINTS = SyncPoints("a" * 32, 1, 9)


def write(device: Path, *regions: int, offset: int = 0) -> None:
    fd = os.open(device, os.O_RDWR | os.O_DIRECT * device.is_block_device())
    with mmap.mmap(-1, 4096) as data:
        for region in regions:
            data[:] = os.urandom(4096)
            os.pwrite(fd, data, region * REGION_BYTES + offset)
    os.close(fd)


def dirty(baseline: Baseline | None) -> list[int] | None:
    return baseline and [region for region, bit in enumerate(baseline.dirty) if bit]


def live(tracker: Tracker) -> list[int] | None:
    baseline = tracker.log.changes(tracker.era_file, tracker.read).baseline()
    return dirty(baseline) if baseline.points else None


class Dom0:
    def __init__(self, folder: Path, volume: Path) -> None:
        self.store, self.volume = FakeXenstore(folder / "xenstore"), volume
        self.state_dir, self.run_dir = folder / "state", folder / "run"
        self.log = ChangeLog(self.state_dir, UUID, "xvda")
        self.host = PrimaryHost(folder, UUID)
        self.store.write("/local/domain/4/vm", f"/vm/{UUID}")
        self.store.write("/local/domain/4/name", "web")

    def add(self) -> Path:
        self.store.put(params=str(self.volume), mode="w", dev="xvda")
        hotplug.add(BACKEND, self.state_dir, self.run_dir)
        return Path(dm.path_of(dm.number(DEVICE)))

    def remove(self) -> None:
        hotplug.remove(BACKEND, self.state_dir, self.run_dir)
        until(lambda: not dm.names("ckpt-") and not loop_of(self.volume), "a free volume")

    def tracker(self) -> Tracker:
        tracker = dm_era.tracker(DEVICE, dm.size_of(dm.path_of(dm.number(DEVICE))), lambda: None)
        assert tracker is not None
        return tracker

    def synced(self) -> Path:
        """Start the guest, which writes to region 1 before a sync point and to region 2 after it."""
        device, tracker = self.add(), self.tracker()
        write(device, 1)
        tracker.log.advance(tracker.era_file, POINTS, tracker.next_era(), tracker.size, {})
        write(device, 2)
        return device

    @contextmanager
    def engine(self) -> Iterator[MirroredDisks]:
        info = DomainInfo(UUID, 4, "web", 1, 1, "xen", HostIdentity("boot", 1, 1), disks={"xvda": self.tracker().size})
        disks = MirroredDisks(info, self.run_dir, print, self.host.attach().restart)
        disks.write_log.start()
        disks.watch()
        yield disks
        disks.end()
        self.host.close()


@pytest.fixture(params=["file", "device"])
def dom0(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Dom0]:
    volume = tmp_path / "web.img"
    volume.touch()
    os.truncate(volume, REGIONS * REGION_BYTES)
    if request.param == "device":
        volume = Path(subprocess.check_output(["losetup", "--find", "--show", volume], text=True).strip())
    made = Dom0(tmp_path, volume)
    monkeypatch.setenv("PATH", f"{made.store.programs}:{os.environ['PATH']}")
    yield made
    made.remove()
    if request.param == "device":
        subprocess.run(["losetup", "--detach", volume], check=True)


def test_writes_without_an_engine_stay_dirty_across_restarts(dom0: Dom0) -> None:
    write(dom0.synced(), REGIONS - 1)
    assert live(dom0.tracker()) == [2, REGIONS - 1]
    dom0.remove()
    write(dom0.add(), 33_000)
    assert live(dom0.tracker()) == [2, 33_000, REGIONS - 1]
    dom0.remove()
    assert dom0.log.inspect(dom0.volume).integrity is Integrity.INTACT
    assert dirty(dom0.log.reopen(dom0.volume)) == [2, 33_000, REGIONS - 1]


@pytest.mark.parametrize(
    ("undone", "expected"),
    [((), [2, 3, 4, 35_000]), ((35_000, 4), [2, 3, 4, 35_000]), ((35_000, 4, 3, 2, 1), None)],
    ids=["intact", "rolled back within the sample's era", "rolled back further"],
)
def test_baseline_after_a_power_failure_has_every_region_that_can_differ(
    dom0: Dom0, tmp_path: Path, undone: tuple[int, ...], expected: list[int] | None
) -> None:
    """The copy is what the storage has if the kernel never shuts the target down. Only region 3 has a sample, and it is
    dirty, so a difference there is no sign of a modification.
    """
    device, tracker = dom0.add(), dom0.tracker()
    write(device, 1)
    sampled = tracker.next_era()
    write(device, 2, 3, 4)
    era = tracker.next_era()
    samples = tracker.log.take_samples(tracker.volume, {3 * REGION_BYTES: sampled})
    tracker.log.advance(tracker.era_file, POINTS, era, tracker.size, samples)
    write(device, 3, offset=8192)
    tracker.next_era()  # leaves an archived write set
    write(device, 35_000)
    era_file, record = tracker.era_file, next(dom0.state_dir.glob("disks/*.changes"))
    shutil.copy(era_file, tmp_path / "at-power-failure")
    (tmp_path / "record").hardlink_to(record)
    dom0.remove()
    shutil.copy(tmp_path / "at-power-failure", era_file)
    (tmp_path / "record").replace(record)
    write(dom0.volume, *undone)
    assert dom0.log.inspect(dom0.volume).integrity is Integrity.INTACT
    assert dirty(dom0.log.reopen(dom0.volume)) == expected


def test_engine_finds_the_holes_of_a_raw_file_below_the_mirror(dom0: Dom0) -> None:
    device = dom0.add()
    with dom0.engine() as disks:
        write(device, 30_003)
        assert listed(disks.data_regions(0, 30_000, 100)) == [3]
    dom0.remove()


def test_engine_starts_an_era_under_the_mirror_and_ends_with_stop_samples(dom0: Dom0) -> None:
    device = dom0.synced()
    with dom0.engine() as disks:
        tracker = disks.trackers[0]
        write(device, 3)
        assert live(tracker) == [2, 3]
        tracker.log.advance(
            tracker.era_file, POINTS, tracker.next_era(), tracker.size, tracker.log.take_samples(tracker.volume, {0: 1})
        )
        closed = disks.write_log.close_epoch()
        write(device, 4)
        assert (live(tracker), listed(disks.write_log.written_after(0, closed))) == ([4], [4])
    dom0.remove()
    write(dom0.volume, 4)
    assert dom0.log.inspect(dom0.volume).integrity is Integrity.MODIFIED


@pytest.mark.parametrize("dom0", ["file"], indirect=True)
def test_learner_gets_every_write_while_the_standby_starts_eras_and_resyncs(dom0: Dom0, tmp_path: Path) -> None:
    device, regions, copy = dom0.add(), (1, 2, 33_000), tmp_path / "learner"
    points = (SyncPoints("c" * 32, epoch, epoch) for epoch in count(1))
    chosen = ",".join(map(str, regions))
    command = [sys.executable, str(Path(__file__).with_name("disk_writer.py")), str(device), chosen]

    def send_round() -> None:
        disk.take_writes()
        disk.start_round(point := next(points))
        disk.advance_baseline(point)
        assert {*listed(disk.written)} <= {*regions}
        missing = [(disk.missing.pop() * REGION_BYTES, REGION_BYTES)] if disk.missing.count else []
        for offset, length in (*disk.written_extents(), *missing):
            os.pwrite(learner.fileno(), disk.read(offset, length), offset)

    def advance_standby() -> None:
        tracker.log.advance(tracker.era_file, POINTS, tracker.next_era(), tracker.size, {})
        tracker.read()

    def require_equal() -> None:
        send_round()
        assert [region for region in regions if get(copy, region) != get(dom0.volume, region)] == []

    with dom0.engine() as disks, copy.open("wb") as learner, ThreadPoolExecutor(1) as disk_thread:
        tracker = disks.trackers[0]
        disks.write_log.stop()  # nothing takes its records
        learner.truncate(tracker.size)
        source = RunningSource(Mock(), Mock(), Mock(disks={"xvda": tracker.size}), disks, {"xvda": dom0.volume})
        with SourceDisk(source, 0, None) as disk:
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as guest:
                assert guest.stdout is not None
                guest.stdout.readline()
                disk.start_first_round(first := next(points))
                disk.skip_holes(RegionSet(0, 0, b"\1" * REGIONS))
                assert dirty(disk.advance_baseline(first)) == [*regions]
                for _ in range(8):
                    advanced = disk_thread.submit(advance_standby)
                    send_round()
                    advanced.result()
                assert int(guest.communicate()[0]) > len(regions)
            require_equal()

            dom0.host.nbd.detach()
            write(device, 2)  # bypasses the write log
            with pytest.raises(OSError, match="not in sync"):
                tracker.next_era()
            disks.watch()
            require_equal()

            os.truncate(dom0.volume, tracker.size + REGION_BYTES)
            with device.open("rb"):
                resize.grow(dom0.run_dir, UUID)
                with pytest.raises(OSError, match="not in sync"):
                    send_round()


@pytest.mark.parametrize("dom0", ["file"], indirect=True)
def test_eras_that_end_faster_than_the_kernel_merges_them_fail_no_write(
    dom0: Dom0, monkeypatch: pytest.MonkeyPatch
) -> None:
    regions = 2 << 20
    os.truncate(dom0.volume, regions * REGION_BYTES)
    device, tracker = dom0.add(), dom0.tracker()

    def use(operation: Callable[[], object], times: int) -> int:
        """Return the blocks of metadata in use afterwards."""
        for region in range(times):
            with suppress(OSError):
                operation()
            write(device, region)
        return int(dm.status(dm_era.name_of(DEVICE))[1].partition("/")[0])

    before = use(tracker.next_era, 0)
    assert use(tracker.next_era, 40) < before + 4 * regions // 8 // 4096
    era = tracker.next_era()
    until(lambda: tracker.next_era() > era, "the merge")
    dom0.remove()
    with monkeypatch.context() as patch:
        patch.setattr(era_map, "size_of", lambda *_: 13 * regions)  # 70 write sets fill it
        device, tracker = dom0.add(), dom0.tracker()
        patch.setattr(era_map, "read", lambda *_: [])
        use(tracker.read, 120)


def test_offline_write_to_a_clean_region_invalidates_the_change_log(dom0: Dom0) -> None:
    dom0.synced()
    dom0.remove()
    write(dom0.volume, 777)
    assert dom0.log.reopen(dom0.volume) is None


def test_damaged_metadata_costs_the_baseline_and_not_the_start(dom0: Dom0) -> None:
    dom0.synced()
    era_file = dom0.tracker().era_file
    dom0.remove()
    with era_file.open("r+b") as file:
        file.seek(4096)
        file.write(os.urandom(1 << 20))
    write(dom0.add(), 5)
    assert live(dom0.tracker()) is None


def assert_untracked(dom0: Dom0) -> None:
    record = dom0.log.load()
    assert record is not None, "the next boot needs it"
    assert (record.points, record.map_name, record.dirty) == ((), "", b"")


def test_missing_module_costs_the_baseline_and_not_the_start(dom0: Dom0) -> None:
    dom0.synced()
    dom0.remove()
    loader = Path("/proc/sys/kernel/modprobe")
    original = loader.read_text(encoding="ascii")
    subprocess.run(["rmmod", "dm_era"], check=True)
    loader.write_text("/bin/false", encoding="ascii")
    try:
        write(dom0.add(), 5)
    finally:
        loader.write_text(original, encoding="ascii")
    assert dm.names("ckpt-") == [DEVICE]
    assert_untracked(dom0)


def test_era_device_left_by_a_killed_script_is_replaced(dom0: Dom0) -> None:
    dom0.synced()
    dm.remove(DEVICE)
    dom0.add()
    assert live(dom0.tracker()) == [2]


@pytest.mark.parametrize("dom0", ["file"], indirect=True)
def test_online_growth_keeps_tracking_until_the_map_is_too_small(dom0: Dom0) -> None:
    device = dom0.synced()
    with closing(device.open("rb")):
        os.truncate(dom0.volume, (REGIONS + 2) * REGION_BYTES)
        resize.grow(dom0.run_dir, UUID)
        write(device, 7)
        assert live(dom0.tracker()) == [2, 7, REGIONS, REGIONS + 1]
        regions = era_map.capacity(dom0.tracker().era_file) + 1
        os.truncate(dom0.volume, regions * REGION_BYTES)
        resize.grow(dom0.run_dir, UUID)
        write(device, regions - 1)
        assert_untracked(dom0)
