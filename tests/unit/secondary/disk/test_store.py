"""The standby's disks are one whole epoch, whatever a power cut leaves, or are marked as a copy."""

from __future__ import annotations

import errno
import os
from collections import Counter
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from checkpointd.block import superblock
from checkpointd.block.superblock import DiskState, EpochId, Superblock, UndoEnd, UndoState
from checkpointd.secondary.disk import (
    DirectFile,
    DiskFailedError,
    DiskFullError,
    DiskStore,
    JournalFullError,
    TooLargeError,
    Write,
    journal,
    make_journal,
)
from checkpointd.secondary.disk.fingerprint import PACKED, VolumeFingerprint
from checkpointd.secondary.disk.undo import UndoLog
from checkpointd.secondary.disk.writes import RUN, Extent, WriteSet
from checkpointd.util.domain import DISKS_MAX
from checkpointd.util.errors import StateError
from checkpointd.wire.resync_state import PACKED_MAX
from tests.support.chaos.power_cuts import (
    DISKS,
    JOURNAL,
    SECTOR,
    SIZES,
    DiskGuaranteeError,
    MemoryLog,
    PowerCutScenario,
    in_memory,
    on_disk,
)

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.secondary.disk.files import File
    from checkpointd.wire.frames import BytesLike

STORIES = 30  # of ten lives each; a campaign goes on for 20,000 power cuts
PLANTED = 200  # stories at most until a planted mistake is found; the rarest shows in one of thirty


# ---------------------------------------------------------------- power cuts


@pytest.mark.slow
@pytest.mark.parametrize("errors", [0.0, 0.05])
def test_a_power_cut_leaves_a_whole_epoch_or_the_mark(errors: float) -> None:
    seen: Counter[tuple[DiskState, bool]] = Counter()
    undone: Counter[UndoState] = Counter()
    resumed = 0
    for seed in range(STORIES):
        story = PowerCutScenario(seed, errors=errors)
        story.play()
        seen += story.seen
        undone += story.undone
        resumed += story.resumed
    assert undone.keys() == set(UndoState)
    assert resumed
    assert seen.keys() >= {
        (DiskState.UNKNOWN, True),
        (DiskState.INCONSISTENT, True),
        (DiskState.INCONSISTENT, False),
        (DiskState.CONSISTENT, True),
    }


def test_a_power_cut_leaves_a_whole_epoch_on_a_real_disk(tmp_path: Path) -> None:
    for seed in range(3):
        PowerCutScenario(seed, on_disk(tmp_path)).play()


def test_another_volume_is_no_epoch_whenever_it_takes_the_place_of_the_right_one() -> None:
    seen: Counter[tuple[DiskState, bool]] = Counter()
    for seed in range(STORIES):
        story = PowerCutScenario(seed, exchanges=0.3)
        story.play()
        seen += story.seen
    assert seen[DiskState.UNKNOWN, True] > 2 * STORIES, "each story begins so, and most exchanges are found"


def is_found(seed: int, deaf: str = "", exchanges: float = 0.0) -> bool:
    try:
        PowerCutScenario(seed, skip_sync=deaf, exchanges=exchanges).play()
    except DiskGuaranteeError:
        return True
    return False


@pytest.mark.parametrize("deaf", ["batch", "volume", "mark", "left"])
def test_a_sync_that_is_left_out_is_found(deaf: str) -> None:
    assert any(is_found(seed, deaf) for seed in range(PLANTED))


def test_a_missing_digest_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "digest", lambda _: bytes(32))
    assert any(is_found(seed) for seed in range(PLANTED))


def test_writing_in_place_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskStore, "_write_ahead", lambda _, __: None)
    assert any(is_found(seed) for seed in range(PLANTED))


def test_undo_log_not_synced_is_found() -> None:
    assert any(is_found(seed, "undo") for seed in range(PLANTED))


def test_undo_log_applied_oldest_first_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    rollback = UndoLog.rollback
    monkeypatch.setattr(UndoLog, "rollback", lambda log, _: reversed([*rollback(log, 0)]))
    assert any(is_found(seed) for seed in range(PLANTED))


def test_resume_point_stored_before_its_data_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    overwrite = DiskStore._overwrite
    monkeypatch.setattr(DiskStore, "_overwrite", lambda store, writes, _: overwrite(store, writes, store.resume))
    assert any(is_found(seed) for seed in range(PLANTED))


def test_a_journal_that_takes_any_volume_for_its_own_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VolumeFingerprint, "find_mismatch", lambda *_: "")
    assert any(is_found(seed, exchanges=0.3) for seed in range(PLANTED))


# ---------------------------------------------------------------- the store


@pytest.fixture
def files() -> dict[str, File]:
    return in_memory({name: bytearray(size) for name, size in SIZES.items()})


@pytest.fixture
def store(files: dict[str, File]) -> DiskStore:
    """A store whose disks are epoch 1 of term 1, all zeros."""
    store = taken_up(files)
    store.begin_resync()
    store.finish_resync(EpochId(1, 1))
    return store


def taken_up(files: dict[str, File], *, untouched: bool = True) -> DiskStore:
    return DiskStore(files[JOURNAL], {disk: files[disk] for disk in DISKS}, MemoryLog(), untouched=untouched)


def write(offset: int = 0, sectors: int = 1, fill: bytes = b"x") -> Write:
    return Write("xvda", offset, sectors * SECTOR, fill * sectors * SECTOR)


def test_an_epoch_is_on_the_volumes_once_it_is_synced(store: DiskStore, files: dict[str, File]) -> None:
    store.admit([write()])
    store.commit(EpochId(1, 2))
    assert files["xvda"].read(0, SECTOR) == bytes(SECTOR)
    assert store.sync() == (1, 2)
    assert files["xvda"].read(0, SECTOR) == b"x" * SECTOR
    assert taken_up(files).synced == (1, 2)


def test_the_next_epoch_is_taken_in_while_the_disks_are_written(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    lay = files["xvda"].write

    def slowly(offset: int, data: BytesLike) -> None:
        if store.committed == (1, 2):
            store.admit([write(SECTOR)])
            store.commit(EpochId(1, 3))
        lay(offset, data)

    monkeypatch.setattr(files["xvda"], "write", slowly)
    store.admit([write()])
    store.commit(EpochId(1, 2))
    assert store.sync() == (1, 2)
    assert files["xvda"].read(0, 2 * SECTOR) == b"x" * SECTOR + bytes(SECTOR)
    assert store.sync() == (1, 3)


def test_writes_of_an_epoch_that_was_given_up_belong_to_the_next(store: DiskStore, files: dict[str, File]) -> None:
    store.admit([write()])
    store.admit([write(SECTOR)])
    store.commit(EpochId(1, 3))
    store.sync()
    assert files["xvda"].read(0, 2 * SECTOR) == b"x" * 2 * SECTOR


def test_an_idle_guest_costs_no_sync(store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files[JOURNAL], "sync", lambda: pytest.fail("synced"))
    store.admit([])
    store.commit(EpochId(1, 2))
    assert store.sync() == (1, 1)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        (write(SIZES["xvda"]), "xvda has no bytes"),
        (Write("xvdc", 0, SECTOR, None), "xvdc has no bytes"),
        (Write("xvda", 0, 100, None), "sectors of 512 bytes"),
    ],
)
def test_a_write_for_which_there_is_no_place_is_refused(store: DiskStore, wrong: Write, why: str) -> None:
    with pytest.raises(StateError, match=why):
        store.admit([wrong])


def test_a_full_journal_wants_a_sync_and_a_larger_epoch_a_copy(store: DiskStore, files: dict[str, File]) -> None:
    store.admit([write(sectors=10)])
    store.commit(EpochId(1, 2))
    with pytest.raises(JournalFullError):
        store.admit([write(10 * SECTOR, 6)])
    store.sync()
    store.admit([write(10 * SECTOR, 6)])
    more = write(0, 10, b"y")
    with pytest.raises(TooLargeError):
        store.admit([more])
    store.begin_resync()
    assert taken_up(files).state is DiskState.INCONSISTENT
    store.queue_resync([more])
    store.finish_resync(EpochId(1, 3))
    assert taken_up(files).synced == (1, 3)
    assert files["xvda"].read(0, 16 * SECTOR) == b"y" * 10 * SECTOR + b"x" * 6 * SECTOR


def test_a_guest_gets_no_volume_that_is_being_copied(store: DiskStore) -> None:
    store.begin_resync()
    with pytest.raises(StateError, match="inconsistent"):
        store.hand_over()


@pytest.mark.parametrize("untouched", [True, False])
def test_volumes_that_a_guest_got_are_a_replica_again_only_if_none_wrote_to_them(
    store: DiskStore, files: dict[str, File], untouched: bool
) -> None:
    assert store.hand_over() == (1, 1)
    with pytest.raises(StateError, match="in-use"):
        store.admit([])
    state = DiskState.CONSISTENT if untouched else DiskState.INCONSISTENT
    assert taken_up(files, untouched=untouched).state is state
    assert taken_up(files).state is state, "it is on stable storage"


def test_a_batch_is_not_written_to_volumes_that_a_guest_has(store: DiskStore, files: dict[str, File]) -> None:
    store.admit([write()])
    store.commit(EpochId(1, 2))
    store.sync()
    files["xvda"].write(0, b"g" * SECTOR)
    taken_up(files, untouched=False)
    assert taken_up(files).state is DiskState.INCONSISTENT
    assert files["xvda"].read(0, SECTOR) == b"g" * SECTOR


@pytest.mark.parametrize(("number", "kind"), [(errno.EIO, DiskFailedError), (errno.ENOSPC, DiskFullError)])
@pytest.mark.parametrize("file", [JOURNAL, "xvda"])
def test_after_an_error_sync_is_called_again(
    store: DiskStore,
    files: dict[str, File],
    monkeypatch: pytest.MonkeyPatch,
    file: str,
    number: int,
    kind: type[DiskFailedError],
) -> None:
    def fail(_: int, __: object) -> None:
        raise OSError(number, os.strerror(number))

    store.admit([write()])
    store.commit(EpochId(1, 2))
    with monkeypatch.context() as broken:
        broken.setattr(files[file], "write", fail)
        with pytest.raises(DiskFailedError, match=file) as raised:
            store.sync()
    assert type(raised.value) is kind
    assert store.synced == (1, 1)
    assert store.sync() == (1, 2)
    assert files["xvda"].read(0, SECTOR) == b"x" * SECTOR


def test_a_journal_of_other_disks_is_not_replayed(store: DiskStore, files: dict[str, File]) -> None:
    assert store.state is DiskState.CONSISTENT
    others = {"xvda": files["xvdb"], "xvdb": files["xvda"]}
    with pytest.raises(StateError, match="Correct the guest's configuration"):
        DiskStore(files[JOURNAL], {"xvda": files["xvda"]}, MemoryLog(), untouched=True)
    swapped = DiskStore(files[JOURNAL], others, MemoryLog(), untouched=True)
    assert swapped.state is DiskState.UNKNOWN
    assert "was shrunk" in str(swapped.mismatch)
    # The guest has got another disk, or lost one.
    with_others = DiskStore(files[JOURNAL], others, MemoryLog(), untouched=False)
    assert with_others.state is DiskState.INCONSISTENT


def test_a_journal_of_another_release_leads_to_a_copy(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(2, 5):
        store.admit([write()])
        store.commit(EpochId(1, number))
        store.sync()
    monkeypatch.setattr(superblock, "_MARK", b"checkpointd volumes 0")
    monkeypatch.setattr(journal, "_MAGIC", b"ckptjnl0")
    store = taken_up(files)
    assert store.state is DiskState.UNKNOWN
    store.begin_resync()
    store.queue_resync([write(fill=b"y")])
    store.finish_resync(EpochId(1, 5))
    assert taken_up(files).synced == (1, 5)
    assert files["xvda"].read(0, SECTOR) == b"y" * SECTOR, "the old batches do not count"


def test_a_mark_has_room_for_all_disks_that_a_guest_may_have() -> None:
    disks = {f"{place:064}": 1 << 50 for place in range(DISKS_MAX)}
    most = (1 << 63) - 1
    mark = Superblock(
        most, DiskState.IN_USE, EpochId(most, most), disks, "f" * 32, b"?" * PACKED * DISKS_MAX, 2e9 / 1.1
    )
    mark = replace(mark, undo=UndoState.OVERFLOWED, undo_end=UndoEnd(most, bytes(32)), resume=bytes(PACKED_MAX))
    assert Superblock.parse(mark.render()) == mark


def test_a_guest_that_writes_to_one_place_only_is_recognized_by_others(files: dict[str, File]) -> None:
    store = taken_up(files)
    store.begin_resync()
    store.queue_resync([write(8 * SECTOR, fill=b"s")])
    store.finish_resync(EpochId(1, 1))
    for number in range(2, 20):
        store.admit([write(fill=bytes([number]))])
        store.commit(EpochId(1, number))
        store.sync()
    assert not taken_up(files).mismatch
    files["xvda"].write(8 * SECTOR, bytes(SECTOR))
    assert "xvda does not contain" in str(taken_up(files).mismatch)


def test_a_disk_that_cannot_be_read_is_not_taken_for_another(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The volume may be all that is left of the guest."""
    for number in (2, 3):
        store.admit([write(number * SECTOR)])
        store.commit(EpochId(1, number))
        store.sync()
    monkeypatch.setattr(files["xvda"], "read", Mock(side_effect=OSError(errno.EIO, "it is broken")))
    assert taken_up(files).synced == (1, 3)


# ---------------------------------------------------------------- merged writes


def test_the_last_write_of_each_byte_counts() -> None:
    chance = Random(1)
    for _ in range(200):
        merged, disk = WriteSet(), bytearray(64)
        written = set()
        for fill in range(1, chance.randrange(2, 20)):
            start = chance.randrange(63)
            end = chance.randint(start + 1, 64)
            data = bytes([fill]) * (end - start) if chance.random() < 0.8 else None
            merged.add("xvda", Extent(start, end, data))
            disk[start:end] = data or bytes(end - start)
            written |= {*range(start, end)}
        extents = [extent for _, extent in merged]
        assert merged.count == len(extents)
        assert merged.size == sum(len(extent.data) for extent in extents if extent.data)
        found = bytearray(64)
        places: list[int] = []
        for _, offset, run in merged.runs():
            found[offset : offset + len(run)] = run
            places += range(offset, offset + len(run))
        assert found == disk
        assert places == sorted(written)


def test_long_zeros_take_no_memory() -> None:
    merged = WriteSet()
    merged.add("xvda", Extent(0, 5 * RUN // 2, None))
    assert merged.size == 0
    assert [(offset, len(data)) for _, offset, data in merged.runs()] == [(0, RUN), (RUN, RUN), (2 * RUN, RUN // 2)]


# ---------------------------------------------------------------- real files


def test_a_batch_of_many_pieces_comes_back_from_a_real_journal(tmp_path: Path) -> None:
    size = 4 * RUN
    make_journal(tmp_path / "new" / "journal", size + RUN)
    make_journal(tmp_path / "new" / "journal", 0)  # keeps the one that is there
    (tmp_path / "volume").write_bytes(bytes(size))
    real, volume = DirectFile(tmp_path / "new" / "journal"), DirectFile(tmp_path / "volume")
    content = Random(1).randbytes(size)
    try:
        store = DiskStore(real, {"xvda": volume}, MemoryLog(), untouched=True)
        store.begin_resync()
        store.finish_resync(EpochId(1, 1))
        step = 12 * SECTOR
        for at in range(0, size, step):
            data = content[at : at + step]
            store.admit([Write("xvda", at, len(data), data)])
        store.commit(EpochId(1, 2))
        store.sync()
        volume.write(0, bytes(size))  # as if none of it had reached the volume
        assert DiskStore(real, {"xvda": volume}, MemoryLog(), untouched=True).synced == (1, 2)
        assert volume.read(0, size) == content
    finally:
        real.close()
        volume.close()


def test_a_file_that_ends_early_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "volume").write_bytes(bytes(SECTOR))
    volume = DirectFile(tmp_path / "volume")
    with pytest.raises(OSError, match="ends at byte 512"):
        volume.read(0, 2 * SECTOR)
    volume.close()
    volume.close()
