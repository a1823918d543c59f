"""The replica against a dict of pages, in memory and on disk."""

from __future__ import annotations

import errno
import mmap
import os
import random
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedRestorer
from checkpointd.native import DigestKey
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import AUDIT, CONTEXT, DEVICES, PAGES, UNPOPULATED, ZERO, Part
from checkpointd.secondary.replica import ImageState, NoSpaceError, Replica
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.util import failpoints
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.stream.image import read_image
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.records import DomainType, RecordType
from checkpointd.wire.stream.verify import verify
from checkpointd.wire.stream.writer import headers, record
from tests.support.fakes.parts import part

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
NR_PFNS = 700  # more than one extent, and not a multiple of 64
KEY = DigestKey(bytes(range(32)))
XTAB = 0xF << 60
TAIL = record(RecordType.HVM_CONTEXT, b"registers" * 8)
MODEL = record(LibxlType.EMULATOR_CONTEXT, b"a device model's state")
STATIC = headers(DomainType.HVM) + record(RecordType.STATIC_DATA_END)

Pages = dict[int, bytes]  # the oracle: contents of each populated pfn


def words(pfns: list[int]) -> bytes:
    return struct.pack(f"<{len(pfns)}Q", *pfns)


def page(seed: int) -> bytes:
    return random.Random(seed).randbytes(4096)


def load(
    epoch: int,
    number: int = 0,
    *,
    final: bool = True,
    data: Pages | None = None,
    zero: list[int] | None = None,
    gone: list[int] | None = None,
    audit: bytes = b"",
) -> Part:
    ending = {CONTEXT: TAIL, DEVICES: MODEL, AUDIT: audit} if final else {}
    made = part(epoch, number, ending, final=final)
    if data:
        body = struct.pack("<II", len(data), 0) + words(list(data)) + b"".join(data.values())
        made[PAGES].append(record(RecordType.PAGE_DATA, body))
    if zero:
        made[ZERO].append(words(zero))
    if gone:
        made[UNPOPULATED].append(words([XTAB | pfn for pfn in gone]))
    return made


def apply(pages: Pages, data: Pages, zero: list[int], gone: list[int]) -> None:
    for pfn in gone:
        pages.pop(pfn, None)
    pages.update(dict.fromkeys(zero, bytes(4096)))
    pages.update(data)


def contents(replica: Replica) -> Pages:
    found = {}
    for pfns, data in replica.pages():
        for i, pfn in enumerate(pfns):
            found[pfn] = bytes(data[i * 4096 : (i + 1) * 4096])
    # What is not populated is zero in the image itself, which the hypervisor gets.
    raw = os.pread(replica.fd, NR_PFNS * 4096, 0)
    for pfn in range(NR_PFNS):
        assert raw[pfn * 4096 : (pfn + 1) * 4096] == found.get(pfn, bytes(4096))
    return found


@pytest.fixture
def budget() -> Iterator[Budget]:
    budget = Budget(1 << 22)
    yield budget
    assert budget.used == 0


@pytest.fixture(params=["memory", "disk"])
def replica(request: pytest.FixtureRequest, tmp_path: Path, budget: Budget) -> Iterator[Replica]:
    directory = tmp_path if request.param == "disk" else None
    descriptors = len(os.listdir("/proc/self/fd"))
    replica = Replica(UUID, NR_PFNS, budget, directory=directory)
    yield replica
    replica.close()
    replica.close()
    assert len(os.listdir("/proc/self/fd")) <= descriptors


def commit(replica: Replica, part: Part) -> tuple[int, tuple[int, ...]]:
    replica.admit(part)
    return replica.commit(part, KEY)


def test_first_sync_writes_directly_to_image(replica: Replica, budget: Budget) -> None:
    replica.admit(load(1, 0, final=False, data={1: page(1), 699: page(2)}, zero=[3]))
    assert budget.used == 0
    assert replica.state is ImageState.SYNCING
    assert replica.populated
    commit(replica, load(1, 1, data={1: page(5)}, gone=[699]))
    assert (replica.state, replica.epoch, replica.context) == (ImageState.COMPLETE, 1, TAIL)
    assert contents(replica) == {1: page(5), 3: bytes(4096)}


def test_precopy_parts_leave_committed_epoch_until_commit(replica: Replica, budget: Budget) -> None:
    commit(replica, load(1, data={1: page(1), 2: page(2)}))
    before = contents(replica)
    replica.admit(load(2, 0, final=False, data={1: page(3), 5: page(4)}, gone=[2]))
    replica.admit(load(2, 1, final=False, data={2: page(6)}, gone=[5], zero=[7]))
    last = load(2, 2, data={9: page(7)})
    replica.admit(last)
    assert budget.used > 0
    assert (replica.epoch, contents(replica)) == (1, before)
    replica.commit(last, KEY)
    expected = {1: page(3), 2: page(6), 7: bytes(4096), 9: page(7)}
    assert (replica.epoch, contents(replica)) == (2, expected)
    assert budget.used == 0


def test_aborted_epoch_leaves_no_trace(replica: Replica) -> None:
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, 0, final=False, data={1: page(2), 2: page(3)}))
    commit(replica, load(3, data={4: page(4)}))
    assert contents(replica) == {1: page(1), 4: page(4)}


def test_commit_after_part_of_other_epoch_raises(replica: Replica) -> None:
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, 0, final=False, data={2: page(2)}))
    late = load(2, 1, data={3: page(3)})
    replica.admit(late)
    replica.admit(load(3, 0, final=False, data={4: page(4)}))
    with pytest.raises(StateError, match="mixed with parts of epoch 3"):
        replica.commit(late, KEY)
    assert (replica.state, contents(replica)) == (ImageState.COMPLETE, {1: page(1)})


@settings(max_examples=40, deadline=None)
@given(st.integers(0, 2**32))
def test_random_epochs_match_dict_model(seed: int) -> None:
    dice = random.Random(seed)
    budget = Budget(64 << 20)
    replica = Replica(UUID, NR_PFNS, budget)
    committed: Pages = {}
    last = 0
    for epoch in range(1, 8):
        making = dict(committed)
        parts = dice.randrange(4)
        for number in range(parts + 1):
            pfns = dice.sample(range(NR_PFNS), dice.randrange(3, 60))
            third = len(pfns) // 3
            data = {pfn: page(dice.randrange(1 << 30)) for pfn in pfns[:third]}
            zero, gone = pfns[third : 2 * third], pfns[2 * third :]
            final = number == parts
            made = load(epoch, number, final=final, data=data, zero=zero, gone=gone)
            apply(making, data, zero, gone)
            replica.admit(made)
            if replica.state is ImageState.COMPLETE:
                assert replica.epoch == last
        if dice.random() < 0.3 and replica.state is ImageState.COMPLETE:
            continue  # aborted before its commit
        replica.commit(made, KEY)
        committed, last = making, epoch
        assert contents(replica) == committed
    replica.close()
    assert budget.used == 0


def entries(pages: Pages) -> bytes:
    return b"".join(struct.pack("<Q", pfn) + KEY.digest(data) for pfn, data in pages.items())


def test_audit_finds_exactly_missed_writes(replica: Replica) -> None:
    pages = {pfn: page(pfn) for pfn in range(20)}
    assert commit(replica, load(1, data=pages, audit=entries(pages))) == (20, ())
    dirtied = {**pages, 7: page(100), 11: bytes(4096)}  # on the primary, and never shipped
    assert commit(replica, load(2, data={30: page(1)}, audit=entries(dirtied))) == (20, (7, 11))
    absent = entries({5: page(5), 50: bytes(4096)})
    assert commit(replica, load(3, data={31: page(1)}, audit=absent)) == (2, (50,))


def test_digests_cover_populated_pages(replica: Replica) -> None:
    assert replica.digests(KEY, 0, NR_PFNS) == b""
    commit(replica, load(1, data={3: page(1), 64: page(2), 65: page(3)}, zero=[200]))
    expected = {3: page(1), 64: page(2), 65: page(3), 200: bytes(4096)}
    for first, count in ((0, NR_PFNS), (64, 100), (192, 9), (128, 64)):
        here = [pfn for pfn in expected if first <= pfn < first + count]
        found = replica.digests(KEY, first, count)
        assert len(found) == (16 * (max(here) + 1 - first) if here else 0), "holes behind the last page cost nothing"
        for i in range(len(found) // 16):
            contents = expected.get(first + i)
            assert found[16 * i : 16 * i + 16] == (KEY.digest(contents) if contents else bytes(16))


def test_precopy_buffer_over_budget_raises_and_changes_nothing() -> None:
    budget = Budget(10 * 4096)
    replica = Replica(UUID, NR_PFNS, budget)
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, 0, final=False, data={2: page(2)}))
    used = budget.used
    big = load(2, 1, final=False, data={pfn: page(pfn) for pfn in range(20)})
    with pytest.raises(NoSpaceError, match="--receive-buffer"):
        replica.admit(big)
    assert budget.used == used
    assert contents(replica) == {1: page(1)}
    replica.invalidate_epoch()  # as the state machine decides then
    assert budget.used == 0
    assert replica.state is ImageState.SYNCING
    replica.admit(big)
    commit(replica, load(2, 2, data={40: page(40)}))
    assert contents(replica) == {**{pfn: page(pfn) for pfn in range(20)}, 40: page(40)}
    replica.close()


def test_precopy_buffer_without_descriptor_raises_no_space(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(replica, load(1, data={1: page(1)}))

    monkeypatch.setattr(os, "memfd_create", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    with pytest.raises(NoSpaceError, match="Too many open files"):
        replica.admit(load(2, data={1: page(2)}, final=False))


def test_precopy_buffer_allocates_all_pages_of_part(
    replica: Replica, budget: Budget, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Including zero pages: the commit reads them, which would allocate memory and could fail."""
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, data={1: page(2), 600: page(3)}, zero=[5, 6, 300], final=False))
    assert replica._precopy is not None
    assert os.fstat(replica._precopy._memory.fd).st_blocks * 512 == 5 * 4096
    used = budget.used

    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(NoSpaceError, match="No space left"):
        replica.admit(load(2, data={1: page(4)}, final=False))
    assert budget.used == used


def test_precopy_buffer_mmap_failure_leaks_no_descriptor(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(replica, load(1, data={1: page(1)}))
    before = len(os.listdir("/proc/self/fd"))

    monkeypatch.setattr(mmap, "mmap", Mock(side_effect=OSError(errno.ENOMEM, "Cannot allocate memory")))
    with pytest.raises(NoSpaceError, match="Cannot allocate memory"):
        replica.admit(load(2, data={1: page(2)}, final=False))
    assert len(os.listdir("/proc/self/fd")) <= before


def test_admit_reserves_all_that_commit_writes(replica: Replica) -> None:
    """After admit() a commit takes no more memory or disk: it overwrites what is there."""
    part = load(1, data={1: page(1), 600: page(2)}, zero=[690])
    replica.admit(part)
    taken = replica.size
    assert taken >= 690 // 512 * 4096
    replica.commit(part, KEY)
    assert replica.size == taken


def test_image_creation_failure_raises_no_space(tmp_path: Path) -> None:
    with pytest.raises(NoSpaceError, match="no space for a replica"):
        Replica(UUID, 1 << 40, Budget(1))
    with pytest.raises(NoSpaceError, match="no space for a replica"):
        Replica(UUID, NR_PFNS, Budget(1), directory=tmp_path / "missing")


def test_image_of_earlier_process_serves_digests(tmp_path: Path, budget: Budget) -> None:
    first = Replica(UUID, NR_PFNS, budget, directory=tmp_path)
    commit(first, load(5, data={1: page(1), 2: page(2)}))
    first.close()

    second = Replica(UUID, NR_PFNS, budget, directory=tmp_path)
    assert (second.state, second.epoch) == (ImageState.SYNCING, None)  # good for its digests only
    assert second.digests(KEY, 0, 64)[16:48] == KEY.digest(page(1)) + KEY.digest(page(2))
    part = load(9, data={2: page(3)}, gone=[pfn for pfn in range(NR_PFNS) if pfn not in (1, 2)])
    second.admit(part)
    second.commit(part, KEY)
    assert contents(second) == {1: page(1), 2: page(3)}  # page 1 was known, and not shipped
    second.close(remove=True)
    assert list(tmp_path.iterdir()) == []


def test_image_of_other_size_is_recreated(tmp_path: Path, budget: Budget) -> None:
    first = Replica(UUID, NR_PFNS, budget, directory=tmp_path)
    commit(first, load(5, data={1: page(1)}))
    first.close()
    second = Replica(UUID, NR_PFNS + 1, budget, directory=tmp_path)
    assert not second.populated
    second.close()


@pytest.mark.parametrize("late", [False, True], ids=["by statvfs", "by the call"])
def test_image_too_large_for_disk_is_removed(
    tmp_path: Path, budget: Budget, monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    """Failover records need that space, and a failed fallocate keeps what it has allocated."""

    def fills_it(fd: int, offset: int, size: int) -> None:
        os.pwrite(fd, b"x" * 4096, 0)
        raise OSError(errno.ENOSPC, "No space left on device")

    if late:
        monkeypatch.setattr(os, "posix_fallocate", fills_it)
    else:
        monkeypatch.setattr("checkpointd.secondary.replica.image.DISK_RESERVE", 1 << 62)
    with pytest.raises(NoSpaceError, match="No space left"):
        Replica(UUID, NR_PFNS, budget, directory=tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("remove", [False, True])
def test_close_on_read_only_disk_closes_descriptor(
    tmp_path: Path, budget: Budget, monkeypatch: pytest.MonkeyPatch, remove: bool
) -> None:
    replica = Replica(UUID, NR_PFNS, budget, directory=tmp_path)
    commit(replica, load(5, data={1: page(1)}))

    def read_only(*_: object, **__: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "unlink", read_only)
    monkeypatch.setattr(Path, "replace", read_only)
    replica.close(remove=remove)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(replica.fd)


class Built:
    """A hypervisor whose domains start when asked."""

    name = "fake"
    is_waiting = True  # a domain that is prepared

    def __init__(self) -> None:
        self.started: list[tuple[bytes, bytes, bytes]] = []
        self.made = 0
        self.discarded = 0

    def prepare(
        self, info: DomainInfo, memory_fd: int, state_dir: Path | None = None
    ) -> Built:  # one object plays both
        self.made += 1
        return self

    def start(self, context: bytes, devices: bytes, populated: bytes, *, term: int = 0) -> str:
        self.started.append((context, devices, populated))
        return "started"

    def discard(self) -> None:
        self.discarded += 1


def test_restorer_starts_only_complete_replica(replica: Replica) -> None:
    hypervisor = Built()
    restorer = EmbeddedRestorer(hypervisor, Mock())  # type: ignore[arg-type]  # what it uses is there
    info = DomainInfo("", 1, "", NR_PFNS, NR_PFNS, "embedded", HostIdentity("", 0, 0))
    with pytest.raises(StateError, match="not a complete epoch"):
        restorer.start(info, replica)
    part = load(1, data={0: page(1), 65: page(2)})
    replica.admit(part)
    failpoints.arm("secondary.mid-commit=fail")
    with pytest.raises(failpoints.InjectedFault):
        replica.commit(part, KEY)
    failpoints.arm("")
    assert replica.state is ImageState.TORN
    with pytest.raises(StateError, match="not a complete epoch"):
        restorer.start(info, replica)
    replica.commit(part, KEY)
    restorer.prepare(info, replica)
    restorer.start(info, replica)
    populated = struct.pack("<2Q", 1, 2) + bytes((NR_PFNS + 63) // 64 * 8 - 16)
    assert hypervisor.started == [(TAIL, MODEL, populated)]
    assert (hypervisor.made, hypervisor.discarded) == (1, 0)


def test_export_writes_valid_stream_of_guest(replica: Replica, tmp_path: Path) -> None:
    directory = tmp_path / "keep"
    assert ImageExporter(directory).export(UUID, STATIC, replica) is None  # nothing is committed
    pages = {pfn: page(pfn) for pfn in (0, 1, 2, 300, 699)}
    for epoch in (1, 2):
        commit(replica, load(epoch, data=pages))
        path = ImageExporter(directory).export(UUID, STATIC, replica)  # as if by a new process each time
        assert path is not None
    assert sorted(entry.name for entry in (tmp_path / "keep").iterdir()) == [f"{UUID}.2.xen", f"{UUID}.latest"]
    assert (tmp_path / "keep" / f"{UUID}.latest").resolve() == path
    report = verify([path.read_bytes()])
    assert report.ok, report
    found: Pages = {}
    read_image(path, lambda pfn, _, data: found.update({pfn: bytes(data or b"")}))
    assert found == pages


def test_image_writeback_error_is_reported_and_image_removed(
    tmp_path: Path, budget: Budget, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica(UUID, NR_PFNS, budget, directory=tmp_path)
    commit(replica, load(5, data={1: page(1)}))

    def sync() -> Problem | None:
        lost = replica.sync()
        replica._syncing.wait()
        return lost

    assert sync() is None

    monkeypatch.setattr(os, "fdatasync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert sync() is None
    monkeypatch.undo()  # the kernel reports it once
    for _ in range(2):
        assert str(sync()) == (
            "The replica's image could not be written to disk: No space left on device. "
            "Check the free space of its file system, and the kernel log."
        )
    replica.close()
    assert list(tmp_path.iterdir()) == [], "the next process must not reuse it"


def test_replica_with_scattered_pages_is_bounded_by_guest_memory(
    budget: Budget, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A guest of 4 MiB moves one page after the other into a separate extent."""
    reserve = Mock()
    monkeypatch.setattr(os, "posix_fallocate", reserve)
    with closing(Replica(UUID, 1 << 21, budget)) as replica:
        replica.max_pages = 1024
        for extent in range(68):
            replica.admit(load(extent + 1, zero=[extent * 512]))
        with pytest.raises(NoSpaceError, match=r"scattered its 4 MiB.*exceed 136 MiB"):
            replica.admit(load(69, zero=[68 * 512]))
        replica.admit(load(70, zero=[1]))
    assert reserve.call_count == 68
