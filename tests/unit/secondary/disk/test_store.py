"""After any power cut the secondary's disks recover to a complete epoch, or are marked as inconsistent."""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import journal_superblock
from checkpointd.devices.block.journal_superblock import (
    BLOCK,
    DiskState,
    EpochId,
    Position,
    Superblock,
    UndoEnd,
    UndoState,
)
from checkpointd.devices.block.overlay import DiskOverlay
from checkpointd.devices.block.write_set import RUN, Extent, WriteSet
from checkpointd.secondary.disk import (
    DirectFile,
    DiskFailedError,
    DiskFullError,
    DiskStore,
    TooLargeError,
    Write,
    batch,
    make_journal,
)
from checkpointd.secondary.disk.batch import Batch
from checkpointd.secondary.disk.files import File
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.resync import Resync
from checkpointd.secondary.disk.samples import BEFORE_IMAGES_MAX, PACKED, SAMPLES_MAX, VolumeSamples
from checkpointd.secondary.disk.undo import UndoLog
from checkpointd.util.domain_info import DISKS_MAX
from checkpointd.util.errors import StateError
from checkpointd.wire.frames import BytesLike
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

SCENARIOS = 30  # of ten boots each; the campaign runs 20,000 power cuts
PLANTED = 500  # the most scenarios until a planted bug is found; the rarest shows in one of fifty


# ---------------------------------------------------------------- power cuts


@pytest.mark.representative
@pytest.mark.parametrize("errors", [0.0, 0.05])
def test_power_cut_leaves_complete_epoch_or_inconsistent_state(errors: float) -> None:
    seen: Counter[tuple[DiskState, bool]] = Counter()
    undone: Counter[UndoState] = Counter()
    merges: Counter[int] = Counter()
    resumed = 0
    for seed in range(5 * SCENARIOS):  # with errors, the rarest state below shows in one of sixty
        scenario = PowerCutScenario(seed, errors=errors)
        scenario.play()
        seen += scenario.seen
        undone += scenario.undone
        resumed += scenario.resumed
        merges += scenario.merges
    assert undone.keys() == set(UndoState)
    assert resumed
    assert len(merges) > 1
    assert seen.keys() >= {
        (DiskState.UNKNOWN, True),
        (DiskState.INCONSISTENT, True),
        (DiskState.INCONSISTENT, False),
        (DiskState.CONSISTENT, True),
    }


def test_power_cut_on_real_files_leaves_complete_epoch(tmp_path: Path) -> None:
    for seed in range(3):
        PowerCutScenario(seed, on_disk(tmp_path)).play()


@pytest.mark.slow
def test_volume_replaced_at_any_time_is_not_consistent() -> None:
    seen: Counter[tuple[DiskState, bool]] = Counter()
    for seed in range(SCENARIOS):
        scenario = PowerCutScenario(seed, exchanges=0.3)
        scenario.play()
        seen += scenario.seen
    assert seen[DiskState.UNKNOWN, True] > 2 * SCENARIOS, "each scenario starts so, and most replacements are found"


def is_found(seed: int, skip_sync: str = "", exchanges: float = 0.0) -> bool:
    try:
        PowerCutScenario(seed, skip_sync=skip_sync, exchanges=exchanges).play()
    except DiskGuaranteeError:
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("skip_sync", ["batch", "volume", "mark", "left", "spool"])
def test_planted_missing_sync_is_found(skip_sync: str) -> None:
    assert any(is_found(seed, skip_sync) for seed in range(PLANTED))


@pytest.mark.slow
def test_planted_missing_digest_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch, "is_intact", lambda *_: True)

    def recovers_wrong_content(seed: int) -> bool:
        try:
            return is_found(seed)
        except (IndexError, ValueError):  # a torn extent table names no disk or no range, so nothing is recovered
            return False

    assert any(map(recovers_wrong_content, range(PLANTED)))


def test_planted_write_in_place_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Journal, "append", lambda journal, *_: journal.head)
    assert any(is_found(seed) for seed in range(PLANTED))


def test_planted_merge_without_journal_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    merge = DiskStore.merge

    def in_place(store: DiskStore, *arguments: Any) -> None:
        store.sync()
        with monkeypatch.context() as planted:
            planted.setattr(Journal, "append", lambda journal, *_: journal.head)
            merge(store, *arguments)

    monkeypatch.setattr(DiskStore, "merge", in_place)
    assert any(is_found(seed) for seed in range(PLANTED))


def test_planted_merge_before_its_record_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    merge = DiskStore.merge

    def records_late(store: DiskStore, overlay: DiskOverlay, will_merge: Callable[[list[WriteSet]], None]) -> None:
        layers = overlay.seal()
        merge(store, overlay, lambda _: None)
        will_merge(layers)

    monkeypatch.setattr(DiskStore, "merge", records_late)
    assert any(is_found(seed) for seed in range(PLANTED))


def test_undo_log_not_synced_is_found() -> None:
    assert any(is_found(seed, "undo") for seed in range(PLANTED))


@pytest.mark.slow
def test_undo_log_applied_oldest_first_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    rollback = UndoLog.rollback
    monkeypatch.setattr(UndoLog, "rollback", lambda log, _: reversed([*rollback(log, 0)]))
    assert any(is_found(seed) for seed in range(PLANTED))


@pytest.mark.slow
def test_resume_point_stored_before_its_data_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    overwrite = Resync._overwrite
    monkeypatch.setattr(Resync, "_overwrite", lambda resync, writes, _: overwrite(resync, writes, resync.resume))
    assert any(is_found(seed) for seed in range(PLANTED))


def test_planted_missing_sample_check_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VolumeSamples, "find_mismatch", lambda *_: "")
    assert any(is_found(seed, exchanges=0.3) for seed in range(PLANTED))


# ---------------------------------------------------------------- the store


@pytest.fixture
def files() -> dict[str, File]:
    return in_memory({name: bytearray(size) for name, size in SIZES.items()})


@pytest.fixture
def store(files: dict[str, File]) -> DiskStore:
    """A store whose disks are epoch 1 of term 1, all zeros."""
    store = reopened(files)
    store.begin_resync()
    store.finish_resync(EpochId(1, 1))
    return store


def reopened(files: dict[str, File], *, untouched: bool = True) -> DiskStore:
    return DiskStore(files[JOURNAL], {disk: files[disk] for disk in DISKS}, MemoryLog(), untouched=untouched)


def write(offset: int = 0, sectors: int = 1, fill: bytes = b"x") -> Write:
    return Write("xvda", offset, sectors * SECTOR, fill * sectors * SECTOR)


def test_sync_writes_committed_epoch_to_volumes(store: DiskStore, files: dict[str, File]) -> None:
    store.admit(WriteSet([write()]))
    store.commit(EpochId(1, 2))
    assert files["xvda"].read(0, SECTOR) == bytes(SECTOR)
    assert store.sync() == (1, 2)
    assert files["xvda"].read(0, SECTOR) == b"x" * SECTOR
    assert reopened(files).synced == (1, 2)


def test_commit_during_sync_goes_to_next_batch(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    real_write = files["xvda"].write

    def slowly(offset: int, data: BytesLike) -> None:
        if store.committed == (1, 2):
            store.admit(WriteSet([write(SECTOR)]))
            store.commit(EpochId(1, 3))
        real_write(offset, data)

    monkeypatch.setattr(files["xvda"], "write", slowly)
    store.admit(WriteSet([write()]))
    store.commit(EpochId(1, 2))
    assert store.sync() == (1, 2)
    assert files["xvda"].read(0, 2 * SECTOR) == b"x" * SECTOR + bytes(SECTOR)
    assert store.sync() == (1, 3)


def test_writes_of_aborted_epoch_join_next_epoch(store: DiskStore, files: dict[str, File]) -> None:
    store.admit(WriteSet([write()]))
    store.admit(WriteSet([write(SECTOR)]))
    store.commit(EpochId(1, 3))
    store.sync()
    assert files["xvda"].read(0, 2 * SECTOR) == b"x" * 2 * SECTOR


def test_sync_without_writes_does_no_io(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files[JOURNAL], "sync", lambda: pytest.fail("synced"))
    store.admit(WriteSet())
    store.commit(EpochId(1, 2))
    assert store.sync() == (1, 1)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        (write(SIZES["xvda"]), "are outside xvda"),
        (Write("xvdc", 0, SECTOR, None), "are outside xvdc"),
        (Write("xvda", 0, 100, None), "sectors of 512 bytes"),
    ],
)
def test_admit_write_outside_disk_or_unaligned_is_refused(store: DiskStore, wrong: Write, why: str) -> None:
    with pytest.raises(StateError, match=why):
        store.admit(WriteSet([wrong]))


def commit(store: DiskStore, number: int, *writes: Write) -> None:
    store.admit(WriteSet(writes))
    store.commit(EpochId(1, number))


def test_write_ahead_makes_epochs_durable_without_a_volume(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as hung:
        for call in ("read", "read_scattered", "write", "sync"):
            hung.setattr(files["xvda"], call, Mock(side_effect=AssertionError))
        for number in (2, 3):
            commit(store, number, write(number * SECTOR))
            assert not store.is_durable
            assert store.write_ahead()
    assert reopened(files).synced == (1, 3)
    assert files["xvda"].read(2 * SECTOR, 2 * SECTOR) == b"x" * 2 * SECTOR


def test_write_ahead_full_journal_needs_sync(store: DiskStore, files: dict[str, File]) -> None:
    results = []
    for number in range(2, 7):
        commit(store, number, write(fill=bytes([number])))
        results.append(store.write_ahead())
    assert results == [True, True, True, False, False]
    assert store.sync() == reopened(files).synced == (1, 6)


@pytest.mark.parametrize("damaged", [0, 1])
def test_replay_that_ends_before_a_batch_on_the_volumes_is_a_mismatch(
    store: DiskStore, files: dict[str, File], damaged: int
) -> None:
    for number in (2, 3):
        commit(store, number, write(number * SECTOR))
    store.sync()
    found = Journal(files[JOURNAL])
    files[JOURNAL].write(found.offset_of(found.read_batches()[damaged][0]) + SECTOR, b"?" * SECTOR)
    assert "is damaged" in str(reopened(files).mismatch)


def test_batch_in_the_data_of_a_guest_is_not_replayed(store: DiskStore, files: dict[str, File]) -> None:
    """A longer batch has left this data behind the end of the log."""
    head = Journal(files[JOURNAL]).offset_of(store._journal.head)
    files[JOURNAL].write(head, b"".join(Batch(99, EpochId(1, 9), WriteSet([write()])).render(DISKS)))
    assert reopened(files).synced == (1, 1)


def test_admit_oversized_epoch_needs_resync(store: DiskStore, files: dict[str, File]) -> None:
    commit(store, 2, write(sectors=10))
    store.admit(WriteSet([write(10 * SECTOR, 6)]))
    more = write(0, 10, b"y")
    with pytest.raises(TooLargeError):
        store.admit(WriteSet([more]))
    store.begin_resync()
    assert reopened(files).state is DiskState.INCONSISTENT
    store.queue_resync(WriteSet([more]))
    store.finish_resync(EpochId(1, 3))
    assert reopened(files).synced == (1, 3)
    assert files["xvda"].read(0, 16 * SECTOR) == b"y" * 10 * SECTOR + b"x" * 6 * SECTOR


def test_hand_over_during_resync_is_refused(store: DiskStore) -> None:
    store.begin_resync()
    with pytest.raises(StateError, match="inconsistent"):
        store.hand_over()


@pytest.mark.parametrize("untouched", [True, False])
def test_in_use_volumes_are_consistent_again_only_if_untouched(
    store: DiskStore, files: dict[str, File], untouched: bool
) -> None:
    assert store.hand_over() == (1, 1)
    with pytest.raises(StateError, match="in-use"):
        store.admit(WriteSet())
    state = DiskState.CONSISTENT if untouched else DiskState.INCONSISTENT
    assert reopened(files, untouched=untouched).state is state
    assert reopened(files).state is state, "it is on stable storage"


def test_batch_is_not_replayed_over_guest_writes(store: DiskStore, files: dict[str, File]) -> None:
    store.admit(WriteSet([write()]))
    store.commit(EpochId(1, 2))
    store.sync()
    files["xvda"].write(0, b"g" * SECTOR)
    reopened(files, untouched=False)
    assert reopened(files).state is DiskState.INCONSISTENT
    assert files["xvda"].read(0, SECTOR) == b"g" * SECTOR


@pytest.mark.parametrize(("number", "kind"), [(errno.EIO, DiskFailedError), (errno.ENOSPC, DiskFullError)])
@pytest.mark.parametrize("file", [JOURNAL, "xvda"])
def test_sync_after_io_error_succeeds_on_retry(
    store: DiskStore,
    files: dict[str, File],
    monkeypatch: pytest.MonkeyPatch,
    file: str,
    number: int,
    kind: type[DiskFailedError],
) -> None:
    def fail(_: int, __: object) -> None:
        raise OSError(number, os.strerror(number))

    store.admit(WriteSet([write()]))
    store.commit(EpochId(1, 2))
    with monkeypatch.context() as broken:
        broken.setattr(files[file], "write", fail)
        with pytest.raises(DiskFailedError, match=file) as raised:
            store.sync()
    assert type(raised.value) is kind
    assert store.synced == (1, 1)
    assert store.sync() == (1, 2)
    assert files["xvda"].read(0, SECTOR) == b"x" * SECTOR


def test_journal_of_other_disks_is_not_replayed(store: DiskStore, files: dict[str, File]) -> None:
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


def test_journal_of_other_format_needs_resync(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(2, 5):
        store.admit(WriteSet([write()]))
        store.commit(EpochId(1, number))
        store.sync()
    for offset in range(0, journal_superblock.AREAS, BLOCK):  # as before the first release
        files["journal"].write(offset, (b"checkpointd volumes 7\n" + files["journal"].read(offset, BLOCK))[:BLOCK])
    monkeypatch.setattr(batch, "_MAGIC", b"ckptjnl0")
    store = reopened(files)
    assert store.state is DiskState.UNKNOWN
    store.begin_resync()
    store.queue_resync(WriteSet([write(fill=b"y")]))
    store.finish_resync(EpochId(1, 5))
    assert reopened(files).synced == (1, 5)
    assert files["xvda"].read(0, SECTOR) == b"y" * SECTOR, "the old batches do not count"


@pytest.mark.parametrize("size", [0, RUN - BLOCK, RUN, 2 * RUN + SECTOR])
def test_batch_any_damaged_chunk_or_field_is_torn(size: int) -> None:
    """With RUN - BLOCK bytes of data, the digest ends exactly one chunk."""
    writes = WriteSet()
    if size:
        writes.add("xvda", Extent(SECTOR, SECTOR + size, Random(1).randbytes(size)))
    chunks = [*Batch(1, EpochId(1, 2), writes).render(["xvda"])]
    content = b"".join(chunks)
    assert len(content) == batch.batch_bytes(writes.count, size)
    assert not any(len(chunk) % BLOCK for chunk in chunks)
    parsed = Batch.parse(content, ["xvda"])
    assert parsed is not None
    assert [*parsed.writes] == [*writes]
    for at in (*range(0, 96, 8), *range(RUN - 1, len(content), RUN), *range(RUN, len(content), RUN), -17, -1):
        damaged = bytearray(content)
        damaged[at] ^= 1
        assert Batch.parse(bytes(damaged), ["xvda"]) is None, at


def test_superblock_fits_maximum_number_of_disks() -> None:
    disks = {f"{place:064}": 1 << 50 for place in range(DISKS_MAX)}
    most = (1 << 63) - 1
    block = Superblock(most, DiskState.IN_USE, EpochId(most, most), disks, "f" * 32, b"?" * PACKED, 2e9 / 1.1)
    block = replace(block, undo=UndoState.OVERFLOWED, undo_end=UndoEnd(most, bytes(32)), resume=bytes(PACKED_MAX))
    block = replace(block, version=most, replay=Position(1, 64 << 30, bytes(batch.LINK_SIZE)), last_batch=most)
    block = replace(block, before_images=b"?" * (PACKED * BEFORE_IMAGES_MAX // SAMPLES_MAX))
    assert Superblock.parse(block.render(), "journal") == block


def test_one_hot_sector_keeps_other_samples(files: dict[str, File]) -> None:
    store = reopened(files)
    store.begin_resync()
    store.queue_resync(WriteSet([write(8 * SECTOR, fill=b"s")]))
    store.finish_resync(EpochId(1, 1))
    for number in range(2, 20):
        store.admit(WriteSet([write(fill=bytes([number]))]))
        store.commit(EpochId(1, number))
        store.sync()
    assert not reopened(files).mismatch
    files["xvda"].write(8 * SECTOR, bytes(SECTOR))
    assert "xvda does not contain" in str(reopened(files).mismatch)


def test_unreadable_volume_is_not_a_mismatch(
    store: DiskStore, files: dict[str, File], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The volume may be all that is left of the guest."""
    for number in (2, 3):
        store.admit(WriteSet([write(number * SECTOR)]))
        store.commit(EpochId(1, number))
        store.sync()
    monkeypatch.setattr(files["xvda"], "read", Mock(side_effect=OSError(errno.EIO, "it is broken")))
    monkeypatch.setattr(files["xvda"], "read_scattered", lambda extents, _: [None] * len(extents))
    assert reopened(files).synced == (1, 3)


# ---------------------------------------------------------------- merged writes


def test_write_set_last_write_wins() -> None:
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


def test_write_set_long_zeros_take_no_memory() -> None:
    merged = WriteSet()
    merged.add("xvda", Extent(0, 5 * RUN // 2, None))
    assert merged.size == 0
    assert [(offset, len(data)) for _, offset, data in merged.runs()] == [(0, RUN), (RUN, RUN), (2 * RUN, RUN // 2)]


# ---------------------------------------------------------------- real files


def test_large_batch_is_replayed_from_real_journal(tmp_path: Path) -> None:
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
            store.admit(WriteSet([Write("xvda", at, len(data), data)]))
        store.commit(EpochId(1, 2))
        store.sync()
        volume.write(0, bytes(size))  # as if none of it had reached the volume
        assert DiskStore(real, {"xvda": volume}, MemoryLog(), untouched=True).synced == (1, 2)
        assert volume.read(0, size) == content
    finally:
        real.close()
        volume.close()


def test_read_past_end_of_file_raises(tmp_path: Path) -> None:
    (tmp_path / "volume").write_bytes(bytes(SECTOR))
    volume = DirectFile(tmp_path / "volume")
    with pytest.raises(OSError, match="ends at byte 512"):
        volume.read(0, 2 * SECTOR)
    volume.close()
    volume.close()
