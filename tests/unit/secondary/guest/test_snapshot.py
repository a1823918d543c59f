"""A snapshot has the memory and the disks of one epoch while commits continue, and never fails a commit or a sync."""

from __future__ import annotations

import ctypes
import errno
import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.secondary.disk import DirectFile
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.snapshot import DiskSnapshot
from checkpointd.secondary.guest import snapshot as snapshot_module
from checkpointd.secondary.guest.snapshot import ReplicaSnapshot
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util import failpoints
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import StateError
from tests.support.fakes.disk_writes import written, zeroed
from tests.support.fakes.page_parts import KEY, TAIL, load, local_replica
from tests.support.fakes.proof import ANY_VOLUME

UUID = "12345678-1234-4234-8234-123456789abc"
NR_PFNS, SIZE, LIMIT = 32, 64 << 10, 1 << 20
INFO = DomainInfo(UUID, 4, "web", NR_PFNS, NR_PFNS, "fake", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})


class Standby:
    """A replica with a disk, and the expected content of each of its epochs."""

    def __init__(self, directory: Path) -> None:
        self.random = random.Random(0)
        self.volume = directory / "xvda"
        self.volume.write_bytes(bytes(SIZE))
        self.disks = GuestDisks(UUID, directory, LIMIT, Budget(LIMIT), lambda _: {"xvda": self.volume}, undo_limit=0)
        self.disks.begin(INFO, 1, 1, ANY_VOLUME)
        self.disks.admit(1, [zeroed(0, 0, SIZE)], final=True, no_replica=True)
        self.replica = local_replica(UUID, NR_PFNS, Budget(LIMIT))
        self.epochs: list[tuple[dict[int, bytes], bytes]] = [({}, bytes(SIZE))]
        self.commit(NR_PFNS - 1)

    def commit(self, count: int = 1) -> None:
        """Commit an epoch that writes `count` pages and some sectors, and balloons one page out."""
        epoch, (pages, disk) = len(self.epochs), self.epochs[-1]
        gone, *pfns = self.random.sample(range(NR_PFNS), count + 1)
        new = {pfn: self.random.randbytes(PAGE_SIZE) for pfn in pfns}
        at, data = 512 * self.random.randrange(96), self.random.randbytes(512 * self.random.randint(1, 32))
        final = load(epoch, data=new, gone=[gone])
        self.disks.admit(epoch, [written(0, at, data, epoch)], final=True, no_replica=False)
        self.replica.admit(final, KEY)
        self.replica.commit(final, KEY, lambda: self.disks.commit(epoch))
        kept = {pfn: page for pfn, page in pages.items() if pfn != gone}
        self.epochs.append((kept | new, disk[:at] + data + disk[at + len(data) :]))

    def attach(self, limit: int = LIMIT) -> tuple[ReplicaSnapshot, DiskSnapshot]:
        snapshot = ReplicaSnapshot(limit)
        snapshot.attach(INFO, b"", self.replica, self.disks.store)
        assert snapshot.disks is not None
        return snapshot, snapshot.disks

    def copy(self, snapshot: ReplicaSnapshot, meanwhile: Callable[[], object] = lambda: None) -> bytes:
        """Copy and verify the memory. Return the expected disk."""
        pages: dict[int, bytes] = {}

        def write(pfns: Sequence[int], data: bytes) -> None:
            assert not self.replica.lock._is_owned()  # type: ignore[attr-defined]
            pages.update({pfn: data[n * PAGE_SIZE : (n + 1) * PAGE_SIZE] for n, pfn in enumerate(pfns)})
            meanwhile()

        state = snapshot.copy(write)
        assert {pfn: pages[pfn] for pfn in state.populated} == self.epochs[state.epoch][0]
        assert (state.context, self.replica.changed_for_snapshot) == (TAIL, None)
        return self.epochs[state.epoch][1]

    def sync(self) -> None:
        assert self.disks.sync()
        assert self.volume.read_bytes() == self.epochs[-1][1]


@pytest.fixture
def standby(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Standby]:
    monkeypatch.setattr(snapshot_module, "EXTENT_PAGES", 4)
    monkeypatch.setattr(snapshot_module, "LOCKED_PAGES", 2)
    standby = Standby(tmp_path)
    yield standby
    standby.disks.close()
    standby.replica.close()


@pytest.mark.parametrize("seed", range(5))
def test_memory_and_disk_have_one_epoch_while_commits_continue(standby: Standby, seed: int) -> None:
    def advance() -> None:
        standby.commit()
        if standby.random.random() < 0.4:
            standby.sync()

    standby.random.seed(seed)
    snapshot, disks = standby.attach()
    expected = standby.copy(snapshot, advance)
    for _ in range(12):
        advance()
        assert disks.read_committed("xvda", 0, SIZE) == expected != standby.epochs[-1][1]


@pytest.mark.parametrize("point", ["disk.journalled", "disk.mid-apply"])
def test_snapshot_during_a_sync_has_that_batch(standby: Standby, monkeypatch: pytest.MonkeyPatch, point: str) -> None:
    snapshot, disks = standby.attach()
    expected = []
    with monkeypatch.context() as patch:
        patch.setattr(
            failpoints, "point", lambda name: expected.append(standby.copy(snapshot)) if name == point else None
        )
        standby.sync()
    assert [disks.read_committed("xvda", 0, SIZE)] == expected


def test_read_that_overlaps_a_sync_returns_the_snapshot(standby: Standby, monkeypatch: pytest.MonkeyPatch) -> None:
    def late_read(volume: DirectFile, offset: int, length: int) -> bytes:
        monkeypatch.undo()
        standby.sync()
        return volume.read(offset, length)

    standby.sync()
    snapshot, disks = standby.attach()
    expected = standby.copy(snapshot)
    standby.commit()
    monkeypatch.setattr(DirectFile, "read", late_read)
    assert disks.read_committed("xvda", 0, SIZE) == expected


@pytest.mark.parametrize("full", [True, False], ids=["full", "unreadable"])
def test_fault_closes_the_snapshot_and_not_the_sync(
    standby: Standby, monkeypatch: pytest.MonkeyPatch, full: bool
) -> None:
    standby.sync()
    snapshot, disks = standby.attach(1 if full else LIMIT)
    standby.copy(snapshot)
    standby.commit()
    if not full:
        monkeypatch.setattr(DirectFile, "read", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    standby.sync()
    assert (disks.overflowed, "Input/output error" in disks.error) == (full, not full)
    with pytest.raises(OSError, match="closed"):
        disks.read_committed("xvda", 0, 512)


def test_guest_that_outpaces_the_copy_ends_it_only_beyond_the_limit(standby: Standby) -> None:
    standby.copy(standby.attach()[0], lambda: standby.commit(8))
    snapshot, _ = standby.attach(4 * PAGE_SIZE)
    with pytest.raises(StateError, match="Increase --buffer"):
        standby.copy(snapshot, lambda: standby.commit(8))
    assert standby.replica.changed_for_snapshot is None


def test_no_page_is_read_after_detach(standby: Standby, monkeypatch: pytest.MonkeyPatch) -> None:
    def detach() -> None:
        snapshot.detach("A failover.")
        monkeypatch.delattr(ctypes, "string_at")

    snapshot, _ = standby.attach()
    with pytest.raises(StateError, match="A failover"):
        standby.copy(snapshot, detach)
