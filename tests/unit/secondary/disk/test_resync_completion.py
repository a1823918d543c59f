"""Neither host counts a resync as complete while a region is missing. The primary's capture feeds real volumes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.secondary.disk import DiskError
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive import content
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.wire.frames import Kind
from checkpointd.wire.resync_state import ResumePoint, Span
from tests.support.fakes.disks import FakeComparison, FakeDisks
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.owned_host import record_of_replica

UUID = "12345678-1234-4234-8234-123456789abc"
KEY = DigestKey(bytes(32))
SIZES = {"xvda": 3 * REGION_BYTES, "xvdb": 2 * REGION_BYTES + 4096}
INFO = DomainInfo(UUID, 4, "web", 1, 1, "fake", HostIdentity("boot", 1, 1), disks=SIZES)
KINDS = (Kind.WRITES, Kind.UNCHANGED, Kind.PROGRESS, Kind.RESYNC)  # as GuestDisks.admit() takes them
CHANGED = ((0, 0), (0, 2), (1, 0), (1, 2))  # disk and region


class Hosts:
    """A guest whose blank disks are replicated."""

    def __init__(self, directory: Path, journal: int) -> None:
        self.directory, self.paths = directory, {disk: directory / disk for disk in SIZES}
        for disk, size in SIZES.items():
            self.paths[disk].write_bytes(bytes(size))
        self.guest, self.epoch = FakeDisks(SIZES.values()), 0
        self.disks = GuestDisks(UUID, directory, journal, Budget(64 << 20), lambda _: self.paths, undo_limit=64 << 20)
        self.connect()
        for number in range(len(SIZES)):
            self.disks.digests(KEY, number, 0, 3)
            self.comparison.answer(self.guest.content)
            self.comparison.read_some()
        self.send(final=True)
        self.capture.synced(self.disks.synced_epoch)

    def connect(self) -> None:
        self.guest.detach()
        self.epoch += 1
        self.disks.begin(INFO, 1, self.epoch, ANY_VOLUME)
        self.comparison = FakeComparison(self.guest, KEY)
        self.capture = DiskCapture(self.guest, 1, self.comparison, Mock())
        self.capture.start_session(self.disks.synced_disks)
        self.capture.start_resync()

    def start_resync(self, cause: str) -> None:
        """Change the regions CHANGED without replicating them, and start their resync."""
        self.guest.write_log.mark_lost()
        for disk, region in CHANGED:
            self.guest.write(disk, region * REGION_BYTES, b"n" * 512)
        if cause == "overflow":
            self.epoch += 1
            self.capture.start_resync()
            return
        self.connect()
        if cause == "resumed":
            self.copy(2)
            self.disks.close()
            self.connect()

    def send(self, *, final: bool = False, sync: bool = True) -> None:
        self.capture.take(0, KEY, self.guest.write_log.close_epoch(), self.epoch if final else None)
        writes, *others = (
            section.join([bytes(frame.payload) for frame in self.capture.frames(0) if frame.kind is section.kind])
            for section in map(content.SECTIONS.__getitem__, KINDS)
        )
        self.disks.admit(self.epoch, writes, *others, final=final, no_replica=True)
        if final:
            self.disks.commit(self.epoch)
        if sync:
            self.disks.sync()
        self.capture.release(0)

    def copy(self, regions: int) -> None:
        for _ in range(regions):
            self.guest.copy_some()
            self.send()

    def recovered(self) -> list[bytes]:
        """Return the first byte of each changed region, as `failover --force` leaves it."""
        with recover(self.directory, record_of_replica(UUID, self.paths)) as found:
            assert found.consistent
        volumes = [path.read_bytes() for path in self.paths.values()]
        return [volumes[disk][region * REGION_BYTES :][:1] for disk, region in CHANGED]


@pytest.fixture(params=[8 << 20, 64 << 10], ids=["journal", "direct"])
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    made = Hosts(tmp_path, request.param)
    yield made
    made.disks.close()
    made.guest.close()


causes = pytest.mark.parametrize("cause", ["new session", "overflow", "resumed"])


@pytest.mark.representative
@causes
@pytest.mark.parametrize("missing", [0, 1])
def test_end_is_final_only_if_no_region_is_missing(hosts: Hosts, cause: str, missing: int) -> None:
    hosts.start_resync(cause)
    hosts.copy(len(hosts.guest.regions) - missing)
    assert hosts.disks.end(EndReason.POWEROFF) == (not missing)
    assert hosts.recovered() == [b"\0" if missing else b"n"] * len(CHANGED)


@pytest.mark.parametrize("cause", ["new session", "resumed"])
def test_end_before_the_first_part_is_not_final(hosts: Hosts, cause: str) -> None:
    hosts.start_resync(cause)
    assert not hosts.disks.end(EndReason.POWEROFF)


@causes
def test_checkpoint_with_a_missing_region_is_refused(hosts: Hosts, cause: str) -> None:
    """A failover and a switchover both need an acknowledged checkpoint."""
    hosts.start_resync(cause)
    hosts.copy(len(hosts.guest.regions) - 1)
    with pytest.raises(DiskError, match="ended after"):
        hosts.send(final=True)
    assert not hosts.disks.end(EndReason.POWEROFF)
    assert hosts.recovered() == [b"\0"] * len(CHANGED)


@causes
@pytest.mark.parametrize("hosts", [64 << 10], indirect=True)
def test_direct_resync_is_on_the_volumes_before_its_checkpoint(hosts: Hosts, cause: str) -> None:
    """Otherwise clients would wait for those writes, because the checkpoint starts to buffer output."""
    hosts.start_resync(cause)
    while hosts.capture.to_copy:
        hosts.disks.sync()
        hosts.guest.copy_some()
        hosts.send(sync=False)
    assert hosts.disks.store
    assert not hosts.disks.store.waiting


def test_resume_point_beyond_a_missing_region_is_refused(hosts: Hosts) -> None:
    hosts.start_resync("new session")
    hosts.copy(1)
    with pytest.raises(DiskError, match="has not received"):
        hosts.disks.admit(hosts.epoch, [], [], ResumePoint(1, (Span(6, 99),)), final=False, no_replica=True)


@pytest.mark.representative
@causes
@pytest.mark.parametrize("reconnect", [False, True])
def test_cancelled_copy_is_not_progress_and_is_repeated(hosts: Hosts, cause: str, *, reconnect: bool) -> None:
    hosts.start_resync(cause)
    hosts.copy(1)
    for _ in range(3):
        hosts.guest.detach()
        assert hosts.capture.to_copy
        hosts.guest.write(0, 512, b"w" * 512)  # so that the part has a resume point
        hosts.send()
    if reconnect:
        hosts.connect()
    hosts.copy(len(CHANGED))
    assert not hosts.capture.to_copy
    assert hosts.disks.end(EndReason.POWEROFF)
    assert hosts.recovered() == [b"n"] * len(CHANGED)
