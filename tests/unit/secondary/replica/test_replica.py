"""The replica against a dict of pages."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import random
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.hypervisor.base import DomainInfo, HostIdentity, NoSpaceError
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedRestorer
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.native import Bitmap, DeltaBaseError
from checkpointd.secondary.receive.budget import Budget
from checkpointd.secondary.receive.content import PAGES
from checkpointd.secondary.replica import ImageState, Replica, spill
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.secondary.replica.precopy import BufferFullError, SpillError
from checkpointd.util import failpoints, syscalls
from checkpointd.util.errors import StateError
from checkpointd.wire.stream.records import DomainType, RecordType
from checkpointd.wire.stream.verify import verify
from checkpointd.wire.stream.writer import headers, record
from deploy.demos.image import read_image
from tests.support.fakes.page_parts import (
    KEY,
    MODEL,
    TAIL,
    XTAB,
    Pages,
    commit,
    entries,
    load,
    local_replica,
    page,
    space_of,
    words,
)
from tests.support.oracles.deltas import encode, entry, with_words

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
NR_PFNS = 700  # more than one extent, and not a multiple of 64
STATIC = headers(DomainType.HVM) + record(RecordType.STATIC_DATA_END)


def apply(pages: Pages, data: Pages, zero: list[int], gone: list[int]) -> None:
    for pfn in gone:
        pages.pop(pfn, None)
    pages.update(dict.fromkeys(zero, bytes(4096)))
    pages.update(data)


def contents(replica: Replica) -> Pages:
    found = {}
    for pfns, data in replica.pages():
        assert not replica.checksums.mismatches(pfns, data)
        for i, pfn in enumerate(pfns):
            found[pfn] = bytes(data[i * 4096 : (i + 1) * 4096])
    # What is not populated is zero in the image itself, which the hypervisor gets.
    raw = ctypes.string_at(replica.address, NR_PFNS * 4096)
    for pfn in range(NR_PFNS):
        assert raw[pfn * 4096 : (pfn + 1) * 4096] == found.get(pfn, bytes(4096))
    return found


@pytest.fixture
def budget() -> Iterator[Budget]:
    budget = Budget(1 << 22)
    yield budget
    assert budget.used == 0


@pytest.fixture
def replica(budget: Budget) -> Iterator[Replica]:
    descriptors = len(os.listdir("/proc/self/fd"))
    replica = local_replica(UUID, NR_PFNS, budget)
    yield replica
    replica.close()
    replica.close()
    assert len(os.listdir("/proc/self/fd")) <= descriptors


def test_first_sync_writes_directly_to_image(replica: Replica, budget: Budget) -> None:
    replica.admit(load(1, 0, final=False, data={1: page(1), 699: page(2)}, zero=[3]), KEY)
    assert budget.used == 0
    assert replica.state is ImageState.SYNCING
    assert replica.populated
    commit(replica, load(1, 1, data={1: page(5)}, gone=[699]))
    assert (replica.state, replica.epoch, replica.context) == (ImageState.COMPLETE, 1, TAIL)
    assert contents(replica) == {1: page(5), 3: bytes(4096)}


def test_precopy_parts_leave_committed_epoch_until_commit(replica: Replica, budget: Budget) -> None:
    commit(replica, load(1, data={1: page(1), 2: page(2)}))
    before = contents(replica)
    replica.admit(load(2, 0, final=False, data={1: page(3), 5: page(4)}, gone=[2]), KEY)
    replica.admit(load(2, 1, final=False, data={2: page(6)}, gone=[5], zero=[7]), KEY)
    last = load(2, 2, data={9: page(7)})
    replica.admit(last, KEY)
    assert budget.used > 0
    assert (replica.epoch, contents(replica)) == (1, before)
    replica.commit(last, KEY)
    expected = {1: page(3), 2: page(6), 7: bytes(4096), 9: page(7)}
    assert (replica.epoch, contents(replica)) == (2, expected)
    assert budget.used == 0


def test_aborted_epoch_leaves_no_trace(replica: Replica) -> None:
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, 0, final=False, data={1: page(2), 2: page(3)}), KEY)
    commit(replica, load(3, data={4: page(4)}))
    assert contents(replica) == {1: page(1), 4: page(4)}


def test_commit_after_part_of_other_epoch_raises(replica: Replica) -> None:
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, 0, final=False, data={2: page(2)}), KEY)
    late = load(2, 1, data={3: page(3)})
    replica.admit(late, KEY)
    replica.admit(load(3, 0, final=False, data={4: page(4)}), KEY)
    with pytest.raises(StateError, match="mixed with parts of epoch 3"):
        replica.commit(late, KEY)
    assert (replica.state, contents(replica)) == (ImageState.COMPLETE, {1: page(1)})


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.integers(0, 2**32), st.sampled_from([0, 10, 25, NR_PFNS]))
def test_random_epochs_match_dict_model(seed: int, pages_in_memory: int) -> None:
    dice = random.Random(seed)
    budget = Budget(pages_in_memory * 4096)
    replica = local_replica(UUID, NR_PFNS, budget)
    committed: Pages = {}
    last = 0
    for epoch in range(1, 8):
        making = dict(committed)
        parts = dice.randrange(6)
        for number in range(parts + 1):
            pfns = dice.sample(range(0, NR_PFNS, 7), dice.randrange(3, 60))
            third = len(pfns) // 3
            data = {pfn: page(dice.randrange(1 << 30)) for pfn in pfns[:third]}
            zero, gone = pfns[third : 2 * third], pfns[2 * third :]
            final = number == parts
            others = [pfn for pfn in making if pfn not in pfns and dice.random() < 0.3]
            patched = {pfn: with_words(making[pfn], {dice.randrange(3): dice.randbytes(8)}) for pfn in others}
            deltas = encode(making, patched, KEY)
            made = load(epoch, number, final=final, data=data, zero=zero, gone=gone, deltas=deltas)
            apply(making, data | patched, zero, gone)
            for _ in range(dice.randint(1, 2)):  # the second time as a retransmission
                replica.admit(made, KEY)
                if dice.random() < 0.03:
                    replica.invalidate_epoch()
            if replica.state is ImageState.COMPLETE:
                assert replica.epoch == last
        if dice.random() < 0.3 and replica.state is ImageState.COMPLETE:
            continue  # aborted before its commit
        replica.changed, followed = Bitmap(NR_PFNS), replica.is_complete
        replica.commit(made, KEY)
        if followed:
            assert {pfn for pfn, _ in making.items() ^ committed.items()} <= set(replica.changed)
        committed, last = making, epoch
        assert contents(replica) == committed
    replica.close()
    assert budget.used == 0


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


def test_precopy_buffer_without_disk_space_raises_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=spill.RESERVE + 19 * 4096))
    budget = Budget(10 * 4096)
    replica = local_replica(UUID, NR_PFNS, budget)
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, 0, final=False, data={2: page(2)}), KEY)
    used = budget.used
    big = load(2, 1, final=False, data={pfn: page(pfn) for pfn in range(20)})
    with pytest.raises(BufferFullError, match="would be left"):
        replica.admit(big, KEY)
    assert budget.used == used
    assert contents(replica) == {1: page(1)}
    replica.invalidate_epoch()  # as the state machine decides then
    assert budget.used == 0
    assert replica.state is ImageState.SYNCING
    replica.admit(big, KEY)
    commit(replica, load(2, 2, data={40: page(40)}))
    assert contents(replica) == {**{pfn: page(pfn) for pfn in range(20)}, 40: page(40)}
    replica.close()


OLD = {pfn: page(pfn) for pfn in range(NR_PFNS)}
NEW = {pfn: OLD[NR_PFNS - 1 - pfn] for pfn in OLD}
EIO = Mock(side_effect=OSError(errno.EIO, "Input/output error"))
READ_FAULTS = [EIO, lambda *_: b"", lambda _, length, __: bytes(length)]


@pytest.fixture
def spilled() -> Iterator[Replica]:
    """A replica of OLD, with NEW in its spill file."""
    with closing(local_replica(UUID, NR_PFNS, Budget(0))) as replica:
        commit(replica, load(1, data=OLD))
        replica.admit(load(2, final=False, data=NEW), KEY)
        yield replica


def test_repeated_passes_over_all_memory_take_bounded_space_and_commit_atomically(spilled: Replica) -> None:
    for number, pages in enumerate((OLD, dict(reversed(NEW.items()))), 1):
        spilled.admit(load(2, number, final=False, data=pages), KEY)
    assert spilled._precopy
    assert spilled._precopy._spill
    file = os.fstat(spilled._precopy._spill._fd)
    assert (file.st_size, file.st_nlink, file.st_mode & 0o077) == (NR_PFNS * 4096, 0, 0)
    assert os.fstat(spilled._precopy._memory.fd).st_blocks == 0
    assert (spilled.is_complete, spilled.epoch, contents(spilled)) == (True, 1, OLD)
    steps = spilled._space.budget.steps
    commit(spilled, load(2, 3))
    assert contents(spilled) == NEW
    assert spilled._space.budget.steps - steps == 3, "one for each MiB"


@pytest.mark.parametrize(("call", "fault"), [("pwrite", EIO), ("pwrite", lambda *_: 1), ("fdatasync", EIO)])
def test_spill_write_error_precedes_ack_and_keeps_replica(spilled: Replica, call: str, fault: object) -> None:
    part = load(2, 1, final=False, data={1: page(-5)})
    with patch.object(os, call, fault), pytest.raises(SpillError):
        spilled.admit(part, KEY)
    assert (spilled.is_complete, contents(spilled)) == (True, OLD)
    with pytest.raises(SpillError):  # the write may have destroyed the base of a delta
        spilled.admit(part, KEY)
    commit(spilled, load(3, data={1: page(-5)}))
    assert contents(spilled) == OLD | {1: page(-5)}


@pytest.mark.parametrize("fault", READ_FAULTS)
def test_spill_read_error_in_commit_leaves_no_promotable_replica(spilled: Replica, fault: object) -> None:
    with patch.object(os, "pread", fault), pytest.raises(SpillError):
        commit(spilled, load(2, 1))
    assert not spilled.is_complete


def test_acked_disk_writes_are_committed_even_if_the_spill_file_is_unreadable(spilled: Replica) -> None:
    part, commit_disks = load(2, 1), Mock()
    spilled.admit(part, KEY)
    with patch.object(os, "pread", EIO), pytest.raises(SpillError):
        spilled.commit(part, KEY, commit_disks)
    commit_disks.assert_called_once()


@pytest.mark.parametrize("fault", READ_FAULTS)
def test_spill_read_error_in_invalidation_refuses_rest_of_epoch(spilled: Replica, fault: object) -> None:
    with patch.object(os, "pread", fault):
        spilled.invalidate_epoch()
    with pytest.raises(SpillError):
        spilled.admit(load(2, 1), KEY)
    commit(spilled, load(3, data=NEW))
    assert contents(spilled) == NEW


def edited(content: bytes) -> bytes:
    return with_words(content, {9: b"new word"})


def delta(pfn: int, base: bytes) -> bytes:
    return entry(pfn, base, edited(base), KEY)


def test_deltas_of_several_batches_on_spilled_pages_take_no_memory(spilled: Replica) -> None:
    spilled.admit(load(2, 1, final=False, zero=[5]), KEY)
    bases = NEW | {5: bytes(4096)}
    spilled.admit(load(2, 2, final=False, deltas=b"".join(delta(*each) for each in bases.items())), KEY)
    assert spilled._precopy
    assert os.fstat(spilled._precopy._memory.fd).st_blocks == 0
    commit(spilled, load(2, 3))
    assert contents(spilled) == {pfn: edited(base) for pfn, base in bases.items()}


@pytest.mark.parametrize("fault", READ_FAULTS)
@pytest.mark.parametrize("final", [False, True])
def test_unreadable_spilled_base_is_no_damage_to_the_replica(spilled: Replica, fault: object, final: bool) -> None:
    with patch.object(os, "pread", fault), pytest.raises(SpillError):
        spilled.admit(load(2, 1, final=final, deltas=delta(1, NEW[1])), KEY)


@pytest.mark.parametrize("final", [False, True])
@pytest.mark.parametrize("where", ["committed", "syncing", "buffer", "spill"])
@pytest.mark.parametrize("change", [{"data": {26: page(2)}}, {"zero": [26]}, {"gone": [26]}], ids=lambda c: min(c))
def test_delta_of_outdated_base_raises_and_changes_nothing(change: dict[str, Any], where: str, final: bool) -> None:
    old = bytes(4096) if "gone" in change else page(1)  # the memory of an unpopulated page is zero too
    with closing(local_replica(UUID, NR_PFNS, Budget(0 if where == "spill" else 1 << 20))) as replica:
        commit(replica, load(1, data={1: page(1), 26: old}))
        if where == "syncing":
            replica.invalidate_epoch()
        if where == "committed":
            commit(replica, load(2, **change))
        else:
            replica.admit(load(3, final=False, **change), KEY)
        before = contents(replica)
        with pytest.raises(DeltaBaseError, match="Page 0x1a differs"):
            replica.admit(load(3, 1, final=final, deltas=delta(1, page(1)) + delta(26, old)), KEY)
        assert contents(replica) == before


def test_damage_in_unchanged_word_stays_detectable_after_patch(replica: Replica) -> None:
    commit(replica, load(1, data={1: page(1)}))
    ctypes.memset(replica.address + 4096, 0, 1)
    with pytest.raises(DeltaBaseError, match="Page 0x1 has changed"):
        replica.admit(load(2, final=False, deltas=delta(1, page(1))), KEY)
    assert commit(replica, load(3, deltas=delta(1, page(1)), audit=entries({1: edited(page(1))}))) == (1, (1,))
    assert replica.checksums.mismatches(*next(replica.pages())) == [1]


@pytest.mark.parametrize("limit", [0, 1 << 20])
@pytest.mark.parametrize("final", [False, True])
def test_pfn_listed_twice_in_a_part_keeps_image_and_checksums_consistent(limit: int, final: bool) -> None:
    with closing(local_replica(UUID, NR_PFNS, Budget(limit))) as replica:
        commit(replica, load(1, data=dict.fromkeys(range(4), page(1))))
        deltas = b"".join(delta(pfn, page(1)) for pfn in range(4)) * 100
        part = load(2, final=final, deltas=deltas, data={1: page(2)}, zero=[2], gone=[3])
        replica.admit(part, KEY)
        commit(replica, part if final else load(2, 1))
        assert contents(replica) == {0: edited(page(1)), 1: page(2), 2: bytes(4096)}


def test_can_block_unless_a_final_part_only_rewrites_mapped_extents(replica: Replica) -> None:
    commit(replica, load(1, data={1: page(1)}))
    steady = load(2, 1, data={2: page(2)}, zero=[3], deltas=delta(1, page(1)))
    assert not replica.can_block(steady)
    for part in (load(2, data={600: page(1)}), load(2, zero=[600]), load(2, gone=[1]), load(2, final=False)):
        assert replica.can_block(part)
    replica.admit(load(2, final=False), KEY)
    assert replica.can_block(steady)


def test_precopy_buffer_without_descriptor_raises_no_space(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(replica, load(1, data={1: page(1)}))

    monkeypatch.setattr(syscalls, "memfd_create", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    with pytest.raises(BufferFullError, match="Too many open files"):
        replica.admit(load(2, data={1: page(2)}, final=False), KEY)


def test_precopy_buffer_allocates_only_pages_with_data(
    replica: Replica, budget: Budget, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(replica, load(1, data={1: page(1)}))
    replica.admit(load(2, data={1: page(2), 600: page(3)}, zero=[5, 6, 300], final=False), KEY)
    assert replica._precopy is not None
    replica.admit(load(2, 1, zero=[5, 6, 300], final=False), KEY)
    replica._merge_precopy()
    assert os.fstat(replica._precopy._memory.fd).st_blocks * 512 == budget.used == 2 * 4096
    used = budget.used

    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(BufferFullError, match="No space left"):
        replica.admit(load(2, 2, data={2: page(4)}, final=False), KEY)
    assert budget.used == used


def test_precopy_buffer_mmap_failure_leaks_no_descriptor(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    commit(replica, load(1, data={1: page(1)}))
    before = len(os.listdir("/proc/self/fd"))

    monkeypatch.setattr(mmap, "mmap", Mock(side_effect=OSError(errno.ENOMEM, "Cannot allocate memory")))
    with pytest.raises(BufferFullError, match="Cannot allocate memory"):
        replica.admit(load(2, data={1: page(2)}, final=False), KEY)
    assert len(os.listdir("/proc/self/fd")) <= before


def test_local_memory_is_allocated_by_admit_and_freed_by_ballooning(budget: Budget) -> None:
    memory = LocalMemory(UUID, NR_PFNS)
    with closing(Replica(UUID, NR_PFNS, space_of(budget), memory)) as replica:
        part = load(1, data={1: page(1)}, zero=[690])
        replica.admit(part, KEY)
        assert os.fstat(memory.fd).st_blocks * 512 == replica.size == NR_PFNS * 4096
        replica.commit(part, KEY)
        commit(replica, load(2, gone=[690]))
        assert os.fstat(memory.fd).st_blocks * 512 == replica.size == 512 * 4096


def test_memory_creation_failure_raises_no_space() -> None:
    with pytest.raises(NoSpaceError, match="Cannot map"):
        LocalMemory(UUID, 1 << 40)


class Built:
    """A hypervisor whose domains start when asked."""

    name = "fake"
    is_waiting = True  # a domain that is prepared

    def __init__(self, namespace: Path) -> None:
        self.namespace = namespace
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


def test_restorer_starts_only_complete_replica(budget: Budget, tmp_path: Path) -> None:
    hypervisor = Built(tmp_path)
    restorer = EmbeddedRestorer(hypervisor, Mock())  # type: ignore[arg-type]  # what it uses is there
    info = DomainInfo("", 1, "", NR_PFNS, NR_PFNS, "embedded", HostIdentity("", 0, 0))
    replica = Replica(UUID, NR_PFNS, space_of(budget), restorer.open_memory(info, STATIC))
    with pytest.raises(StateError, match="not a complete epoch"):
        restorer.start(info, replica)
    part = load(1, data={0: page(1), 65: page(2)})
    replica.admit(part, KEY)
    failpoints.arm("secondary.mid-commit=fail")
    with pytest.raises(failpoints.InjectedFault):
        replica.commit(part, KEY)
    failpoints.arm("")
    assert replica.state is ImageState.TORN
    with pytest.raises(StateError, match="not a complete epoch"):
        restorer.start(info, replica)
    replica.commit(part, KEY)
    restorer.prepare(replica)
    restorer.start(info, replica)
    replica.close()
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


def test_replica_with_scattered_pages_is_bounded_by_guest_memory(
    budget: Budget, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A guest of 4 MiB moves one page after the other into a separate extent."""
    reserve = Mock()
    monkeypatch.setattr(os, "posix_fallocate", reserve)
    with closing(local_replica(UUID, 1 << 21, budget)) as replica:
        replica.max_pages = 1024
        for extent in range(68):
            replica.admit(load(extent + 1, zero=[extent * 512]), KEY)
        with pytest.raises(NoSpaceError, match=r"scattered its 4 MiB.*exceed 136 MiB"):
            replica.admit(load(69, zero=[68 * 512]), KEY)
        replica.admit(load(70, zero=[1]), KEY)
    assert reserve.call_count == 68


def test_checksums_follow_a_record_with_holes_and_page_tables(replica: Replica) -> None:
    part = load(1, zero=[3, 4])
    body = struct.pack("<II", 3, 0) + words([1 << 60 | 1, XTAB | 2, 3]) + page(1) + page(3)
    part[PAGES].append(record(RecordType.PAGE_DATA, body))
    commit(replica, part)
    assert contents(replica) == {1: page(1), 3: page(3), 4: bytes(4096)}
    assert replica.checksums.mismatches([1, 3, 4], page(3) * 3) == [1, 4]
    assert replica.checksums.mismatches([], b"") == []
