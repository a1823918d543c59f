"""A real sender and a real learner, for a guest whose writes the test places between the sender's steps.

At every failpoint of the learner, its baseline must be true: that is what a crash there would leave.
"""

from __future__ import annotations

import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from checkpointd.daemon.status import LearnerStatus
from checkpointd.devices.block.tracking import era_map
from checkpointd.devices.block.tracking.baseline import Baseline, difference, region_count
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.devices.block.volume import data_extents, identity
from checkpointd.ha.ownership import Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.schema import Host
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause, TermRecord, host_id
from checkpointd.native.library import ffi, lib
from checkpointd.native.write_log import MASK_BLOCK_BYTES, WriteLog, format_memory
from checkpointd.primary import learner_sender, sync_driver
from checkpointd.primary.disk.learner_source import LearnerSource, RunningSource, StoppedSource
from checkpointd.primary.learner_sender import LearnerSender
from checkpointd.secondary import learners
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.errors import DiskError
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.wire import learner_client
from checkpointd.wire import messages as m
from checkpointd.wire.frames import Kind
from tests.support.harness.processes import until
from tests.support.rigs.secondary import INFO, SecondaryLab, lab_in

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZES = {"xvda": 6 * MIB, "xvdb": MIB + 4608}
UUID = INFO.uuid


def regions_of(volume: Path) -> dict[int, bytes]:
    """Return the content of each region that has data."""
    with volume.open("rb") as file:
        regions = {at for start, end in data_extents(file.fileno()) for at in range(start // MIB, region_count(end))}
        found = {region: os.pread(file.fileno(), MIB, region * MIB) for region in regions}
    return {region: data for region, data in found.items() if data != bytes(len(data))}


class Disk:
    """A disk on the owner, with the order of an embedded guest's host: era map, write log, volume."""

    def __init__(self, site: Site, number: int, name: str, size: int) -> None:
        self.site, self.number, self.name, self.size = site, number, name, size
        self.volume, self.copy = site.directory / name, site.lab.directory / name
        for path in (self.volume, self.copy):
            path.touch()
            os.truncate(path, size)
        self.log = ChangeLog(site.records.host_dir, UUID, name)
        self.boot()

    def boot(self) -> None:
        self.era_file = self.log.start(self.volume, self.size, EraMapFormat.FLAT)
        read = partial(era_map.read, self.era_file, EraMapFormat.FLAT)
        self.tracker = Tracker(self.log, self.era_file, self.volume, self.size, 1.0, read, self._next_era)
        self._era = 1
        self._in_flight: list[tuple[int, bytes]] = []

    def submit(self, offset: int, data: bytes, *, logged: bool = True) -> None:
        """Start a write. It reaches the volume as late as it may."""
        for region in range(offset // MIB, region_count(offset + len(data))):
            self._write(self.era_file, 4 * region, self._era.to_bytes(4, "little"))
        if logged:
            lib.ck_write_log_put(self.site.write_log._log, self.number, offset, len(data), ffi.NULL, 0)
        self._in_flight.append((offset, data))

    def drain(self) -> None:
        while self._in_flight:
            self._write(self.volume, *self._in_flight.pop(0))

    def _write(self, path: Path, offset: int, data: bytes) -> None:
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), data, offset)
        os.utime(self.era_file, ns=(0, time.time_ns() + 10**9))

    def _next_era(self) -> int:
        with self.site.lock:
            self._write_randomly()  # after the masks were taken, and before the sync point
            self._era += 1
            self.drain()
            self._write_randomly()  # still in flight when its block is read
            return self._era

    def _write_randomly(self) -> None:
        if self.site.writes_left:
            self.site.writes_left -= 1
            self.submit(self.site.random.randrange(0, self.size - 4095, 512), self.site.random.randbytes(4096))

    def differing(self) -> set[int]:
        ours, theirs = regions_of(self.volume), regions_of(self.copy)
        return {region for region in ours | theirs if ours.get(region) != theirs.get(region)}

    def to_resync(self) -> bytes | None:
        """Return the bitmap that a session would find now."""
        record = ChangeLog(self.site.lab.secondary.records.host_dir, UUID, self.name).load()
        if record is None:
            return None
        theirs = Baseline(record.points, record.dirty)
        run = (None, None) if self.site.term.is_stopped else (self.era_file, self.tracker.read)
        return difference(self.log.changes(*run).baseline_for(theirs), theirs, region_count(self.size))


class Site:
    """An owner, and the secondary of its learner."""

    def __init__(self, lab: SecondaryLab, sizes: dict[str, int]) -> None:
        self.lab, self.directory, self.info = lab, lab.directory / "owner", replace(INFO, disks=sizes)
        self.directory.mkdir()
        self.records = OwnershipStore(self.directory)
        self.random, self.lock = Random(1), threading.Lock()
        self.writes_left = 0  # that the guest makes during the next rounds
        self.sent_bytes = self.skipped_ns = 0
        self.hits: Counter[str] = Counter()
        self.hooks: dict[tuple[str, int], Callable[[], object]] = {}  # by failpoint and hit
        self.violations: list[str] = []
        self.sender: LearnerSender | None = None
        self.rate: int | None = None
        with (self.directory / "write-log").open("w+b") as file:
            format_memory(file.fileno(), [*sizes.values()] or [MIB], 2 * MIB)
            self.write_log = WriteLog(file.fileno())
        self.disks = [Disk(self, number, *each) for number, each in enumerate(sizes.items())]
        for disk in self.disks:
            disk.submit(disk.size - MIB - 512, self.random.randbytes(MIB + 512))
            disk.drain()
        self.owner = host_id(lab.primary_keys.own().public.decode())
        volumes = [VolumeRecord(str(d.volume), identity(d.volume), VolumeContent.GUEST, d.name) for d in self.disks]
        self.records.update(UUID, lambda record: record.started("domain", volumes, inherit=False))
        self.adopt(TermRecord(1, self.owner, None, Cause.PROTECT))

    @property
    def host(self) -> Host:
        key, (control, bulk) = self.lab.secondary_keys.own().public.decode(), self.lab.secondary.ports
        return Host(name="gamma", key=key, address="127.0.0.1", agent_port=1, control_port=control, bulk_port=bulk)

    @property
    def learner_record(self) -> Ownership:
        return self.lab.secondary.records.load(UUID)

    def adopt(self, term: TermRecord) -> None:
        self.term = term
        self.records.update(UUID, lambda record: record.adopted_in_cluster(self.owner, term, None))
        self.lab.secondary.records.update(UUID, lambda record: record.adopted_in_cluster(self.host.id, term, None))

    def shut_down(self) -> None:
        for disk in self.disks:
            disk.drain()
            disk.log.stop(disk.era_file, disk.volume)
        self.adopt(self.term.next(self.owner, None, Cause.STOP))

    def boot(self) -> None:
        self.adopt(self.term.next(self.owner, None, Cause.BOOT))
        for disk in self.disks:
            disk.boot()

    def start(self) -> None:
        self.stop()
        record, self.sent_bytes = self.records.load(UUID), 0
        disks = SimpleNamespace(write_log=self.write_log, trackers={each.number: each.tracker for each in self.disks})
        volumes = {each.name: each.volume for each in self.disks}
        source: LearnerSource = (
            StoppedSource(self.records, record, self.info)
            if record.is_stopped
            else RunningSource(self.records, record, self.info, cast("Any", disks), volumes)
        )
        clock, keys = Clock(lambda: time.monotonic_ns() + self.skipped_ns), self.lab.primary_keys.own()
        self.sender = LearnerSender(source, self.host, keys, self.directory, lambda: self.rate, clock)

    def stop(self) -> None:
        if self.sender:
            self.sender.stop()
        # On a busy machine, the sender may exit before its INVALIDATE has left.
        self.lab.secondary.service.commands.evict(UUID, "the test continues", replica=False)

    def await_closed(self) -> None:
        until(lambda: not self.lab.secondary.service._learners._sessions, "the end of the session")

    def wait(self, condition: Callable[[LearnerStatus], object]) -> LearnerStatus:
        seen: list[LearnerStatus] = []

        def reached() -> object:
            assert self.sender is not None
            seen[:] = [self.sender.status()]
            return condition(seen[0]) or seen[0].failed

        until(reached, "the learner's status")
        assert condition(seen[0]), seen[0]
        return seen[0]

    def await_equal(self) -> None:
        """Wait until the learner's baselines have no dirty region, and require that the volumes are then equal."""

        def is_clean(disk: Disk) -> bool:
            with self.lock:
                dirty = disk.to_resync()
            return dirty is not None and 1 not in dirty[: disk.size // MIB] and not disk.differing()

        is_final = self.term.is_stopped
        self.wait(lambda it: it.caught_up and (is_final or (not self.writes_left and all(map(is_clean, self.disks)))))
        assert not any(disk.differing() for disk in self.disks)

    def on_failpoint(self, name: str) -> None:
        self.hits[name] += 1
        if name in ("learner.point-stored", "disk.copy-written"):
            with self.lock:
                for disk in self.disks:
                    if (dirty := disk.to_resync()) and (wrong := [at for at in disk.differing() if not dirty[at]]):
                        self.violations.append(f"{name}: regions {wrong} of {disk.name} differ, and count as clean")
        self.hooks.pop((name, self.hits[name]), lambda: None)()

    def force(self) -> bool:
        """Do what `failover --force` does to the learner's volumes. Return whether they are consistent."""
        with recover(self.lab.secondary.records.host_dir, self.learner_record) as found:
            return found.consistent


def fail() -> None:
    raise failpoints.InjectedFault("injected")


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    site: Site
    send_frame = learner_client.LearnerLink.send_frame

    def counting(link: learner_client.LearnerLink, kind: Kind, payload: bytes) -> None:
        site.sent_bytes += len(payload) * (kind is Kind.WRITES)
        send_frame(link, kind, payload)

    with ExitStack() as stack:
        site = Site(stack.enter_context(lab_in(tmp_path)), getattr(request, "param", SIZES))
        stack.callback(site.stop)
        monkeypatch.setattr(learner_client.LearnerLink, "send_frame", counting)
        monkeypatch.setattr(failpoints, "point", site.on_failpoint)
        monkeypatch.setattr(learner_sender, "ROUND_MIN_NS", 10**7)
        monkeypatch.setattr(learner_sender, "RETRY_DELAY", 0.05)
        yield site
    assert site.violations == []


@pytest.mark.representative
@pytest.mark.parametrize("site", [SIZES, {"xvda": 2 << 40}], indirect=True)
def test_scattered_writes_in_flight_are_copied_by_block(site: Site) -> None:
    site.writes_left = writes = 16
    site.start()
    site.await_equal()
    # A write can span two blocks, and is sent in two rounds here.
    assert site.sent_bytes < len(site.disks) * 1.3 * MIB + writes * 4 * MASK_BLOCK_BYTES


def test_round_of_few_writes_does_not_read_the_era_map(site: Site) -> None:
    disk, tracker = site.disks[0], site.disks[0].tracker
    disk.tracker = tracker._replace(read=(read := Mock(wraps=tracker.read)))
    site.writes_left = 12
    with site.lock:  # only the sender's reads count
        site.start()
        disk.tracker = tracker
    site.await_equal()
    assert read.call_count == site.hits["learner.opened"]


@pytest.mark.parametrize("everywhere", [False, True], ids=["mirror copies", "mirror has failed"])
def test_write_that_bypasses_the_write_log_is_copied(site: Site, everywhere: bool) -> None:
    site.start()
    site.await_equal()
    with site.lock:
        site.sent_bytes = 0
        site.disks[0].submit(MIB, b"x" * 512, logged=False)
        site.write_log.mark_all(0) if everywhere else site.write_log.mark(0, [1])
    site.await_equal()
    assert site.sent_bytes < MIB


RUNNING_STEPS = [
    *(("learner.opened", 1), ("learner.resync-begun", 1), ("learner.sent", 2), ("disk.mid-apply", 1)),
    *(("learner.point-created", 3), ("learner.synced", 3), ("learner.point-stored", 5), ("learner.point-acked", 3)),
]


@pytest.mark.parametrize("step", RUNNING_STEPS, ids=str)
def test_interrupted_copy_continues(site: Site, step: tuple[str, int]) -> None:
    site.writes_left, site.hooks[step] = 20, fail
    site.start()
    until(lambda: not site.hooks, "the interruption")
    site.stop()
    assert step[1] < 3 or all(disk.to_resync() for disk in site.disks), "a sync point is still shared"
    site.lab.restart_secondary()
    site.writes_left = 2
    site.start()
    site.await_equal()


def test_first_pass_obeys_the_rate_and_stores_its_progress(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(learner_sender, "COPY_NS", 10**8)
    site.rate = 1  # one region, and then none for days
    site.start()
    until(lambda: site.disks[0].to_resync() == b"\0\0\0\0\0\1", "the first region")
    with site.lock:
        site.disks[0].submit(0, b"x" * 512)
    until(lambda: 0 in regions_of(site.disks[0].copy), "the guest's write, which has no limit")
    assert site.disks[0].differing() == {5}
    site.wait(lambda status: not status.caught_up)
    site.rate = None
    site.await_equal()


def test_copy_waits_for_the_sync_of_an_unprotected_guest(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(learner_sender, "COPY_NS", 10**7)
    others = {"other": m.SyncRequest(1 << 40)}
    monkeypatch.setattr(sync_driver, "exchange", lambda *_: dict(others))
    site.start()
    until(lambda: site.hits["learner.point-acked"] > 2, "two rounds")
    assert site.sent_bytes == 0
    others.clear()
    site.await_equal()


def test_cancelled_copy_is_closed_and_is_no_replica(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(learner_client, "CLOSE_MS", 60_000)
    monkeypatch.setattr(learners, "SESSION_TIMEOUT_NS", 10**15)
    site.start()
    site.await_equal()
    assert site.sender is not None
    site.sender.stop()
    site.await_closed()
    assert (site.learner_record.has_replica, site.learner_record.complete_generation) == (False, "")
    with pytest.raises(DiskError, match="did not complete"):
        site.force()


def test_interrupted_rollback_leaves_no_old_data_in_the_next_copy(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.shut_down()
    site.start()
    site.await_equal()
    site.boot()
    site.disks[0].submit(0, b"x" * 512)
    monkeypatch.setattr(Baselines, "close_change_logs", lambda *_: None)  # as if the secondary were killed
    site.start()
    site.await_equal()
    site.stop()
    site.hooks["disk.mid-rollback", 1] = fail
    with pytest.raises(failpoints.InjectedFault):
        site.force()
    assert (site.disks[0].differing(), site.violations) == ({0}, [])
    site.start()
    site.await_equal()


def test_foreign_write_between_sessions_is_found_by_comparison(site: Site) -> None:
    site.start()
    site.await_equal()
    site.stop()
    with site.disks[0].copy.open("r+b") as file:
        os.pwrite(file.fileno(), b"foreign", 2 * MIB + 77777)
    site.start()
    site.await_equal()
    assert site.sent_bytes < 4096


@pytest.mark.representative
@pytest.mark.parametrize("obstacle", ["other owner", "other term", "standby", "pair", "domain", "unknown data"])
def test_refused_session_writes_nothing(site: Site, obstacle: str) -> None:
    changes: dict[str, Any] = {
        "other owner": {"owner": "b"},
        "other term": {"term": 2},
        "standby": {"standby": site.host.id},
        "pair": {"arbiter": ArbiterKind.PAIR},
    }
    site.lab.secondary.records.update(UUID, lambda record: replace(record, **changes.get(obstacle, {})))
    if obstacle == "domain":
        site.lab.secondary.hypervisor.started.append((site.info, b"", b""))
    if obstacle == "unknown data":
        site.disks[0].copy.write_bytes(b"x" * site.disks[0].size)
    before = [regions_of(disk.copy) for disk in site.disks]
    site.start()
    site.wait(lambda status: status.problem)
    site.skipped_ns = 10**13
    site.wait(lambda status: status.failed)
    assert [regions_of(disk.copy) for disk in site.disks] == before
    assert not site.learner_record.replicas


@pytest.mark.parametrize("cause", ["term", "timeout", "eviction"])
def test_volumes_are_released_while_the_sender_hangs(site: Site, cause: str) -> None:
    resume, secondary = threading.Event(), site.lab.secondary
    site.hooks["learner.point-acked", 1] = resume.wait
    site.start()
    try:
        until(lambda: not site.hooks, "the sender")
        if cause == "term":
            site.adopt(site.term.next(site.owner, None, Cause.STANDBY))
        if cause == "eviction":
            secondary.service.commands.evict(UUID, "purge", replica=False)
        secondary.clock.jump(learners.SESSION_TIMEOUT_NS if cause == "timeout" else learners.CHECK_NS)
        site.await_closed()
    finally:
        resume.set()


def test_learner_whose_storage_hangs_has_failed(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    resume = threading.Event()
    site.hooks["disk.mid-apply", 1] = resume.wait
    site.start()
    try:
        until(lambda: not site.hooks, "the learner's write")
        monkeypatch.setattr(GuestDisks, "stall", "The volume hangs.")
        assert "The volume hangs." in str(site.wait(lambda status: status.failed).problem)
    finally:
        resume.set()


@pytest.mark.representative
@pytest.mark.parametrize("site", [SIZES, {}], indirect=True, ids=["disks", "no disks"])
def test_copy_of_a_stopped_guest_is_final_and_boots(site: Site) -> None:
    site.shut_down()
    for _ in range(2):  # as after a restart of the agent
        site.start()
        site.await_equal()
        assert site.learner_record.complete_generation == site.records.load(UUID).generations[-1]
    assert site.sent_bytes == 0
    assert not site.disks or site.force()
    assert all(disk.to_resync() for disk in site.disks), "a resync after a boot there is incremental"


@pytest.mark.parametrize("step", ["disk.mid-apply", "disk.copy-complete", "learner.consistent", "learner.final"])
def test_interrupted_copy_of_a_stopped_guest_is_final_only_if_complete(site: Site, step: str) -> None:
    site.shut_down()
    site.hooks[step, 1] = fail
    site.start()
    site.wait(lambda status: status.failed)
    assert bool(site.learner_record.complete_generation) == (step == "learner.final")
    site.start()
    site.await_equal()
    assert site.force()


@pytest.mark.parametrize("event", ["source modified", "copy modified", "boot"])
def test_copy_of_a_stopped_guest_is_not_final_after_a_change(site: Site, event: str) -> None:
    def change() -> None:
        if event == "boot":
            boot = site.term.next(site.owner, None, Cause.BOOT)
            site.records.update(UUID, lambda record: record.adopted(boot))
            return
        path = site.disks[0].volume if event == "source modified" else site.disks[0].copy
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), b"foreign", 2 * MIB + 77777)
        os.utime(path, ns=(0, time.time_ns() + 10**9))  # the kernel's clock is coarse

    site.shut_down()
    site.hooks["learner.point-acked", 2] = change
    site.start()
    site.wait(lambda status: status.failed)
    assert site.learner_record.complete_generation == ""
