"""A volume that is restored in place is detected from its content, also while the guest keeps writing."""

from __future__ import annotations

import os
import random
from contextlib import closing
from pathlib import Path
from zlib import crc32

import pytest

from checkpointd.devices.block.journal_superblock import DiskState, EpochId, journal_of
from checkpointd.devices.block.tracking.write_evidence import RecentWrite
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk import DirectFile, DiskError, DiskStore, Write, make_journal
from checkpointd.secondary.disk.files import UndoFile
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.disk.samples import SAMPLES_PER_DISK, VolumeSamples
from checkpointd.secondary.disk.stored_state import recent_writes, scan_journal
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util.domain_info import DISKS_MAX, DomainInfo, HostIdentity
from tests.support.fakes.proof import ANY_VOLUME
from tests.support.rigs.owned_host import WEB, OwnedHost, record_of_replica

SIZE = 1 << 20


@pytest.mark.parametrize("batches_after_restore", [0, SAMPLES_PER_DISK])
def test_verify_volume_restored_in_place_invalidates_the_replica(tmp_path: Path, batches_after_restore: int) -> None:
    journal, volume = tmp_path / "journal", tmp_path / "xvda"
    make_journal(journal, SIZE)
    volume.write_bytes(bytes(SIZE))
    sectors = iter(range(SIZE // 512))

    def opened() -> closing[DiskStore]:
        return closing(
            DiskStore(DirectFile(journal), {"xvda": DirectFile(volume)}, UndoFile(journal, SIZE), untouched=True)
        )

    def batch() -> None:
        store.admit(WriteSet([Write("xvda", next(sectors) * 512, 512, os.urandom(512))]))
        store.commit(EpochId(1, store.committed.number + 1))
        store.sync()

    with opened() as store:
        store.begin_resync()
        store.finish_resync(EpochId(1, 1))
        for _ in range(5):
            batch()
            assert not store.verify(lambda: None)
        with volume.open("r+b") as file:
            file.write(bytes(SIZE))
        for _ in range(batches_after_restore):
            batch()
        assert "does not contain what was written" in str(store.verify(lambda: None))
        with pytest.raises(DiskError):
            store.begin_resync()
    with opened() as store:
        assert store.state is DiskState.UNKNOWN
        assert store.mismatch


@pytest.mark.parametrize("disks", [1, DISKS_MAX])
def test_samples_of_a_busy_guest_include_the_last_write_and_old_ones(disks: int) -> None:
    samples = VolumeSamples({str(disk): () for disk in range(disks)})
    for sector in range(4096):
        samples = samples.after(WriteSet([Write("0", sector * 512, 512, b"x" * 512)]))
    ages = [4095 - sample.offset // 512 for sample in samples.of("0")]
    assert ages[:2] == [0, 1]
    assert any(2 < age < 1000 for age in ages)
    assert ages[-1] > 2000


@pytest.mark.parametrize("changed", [0, 512, 4095, 8191, 16383])
def test_sample_of_a_rewritten_page_changes_with_any_of_its_bytes(changed: int) -> None:
    page = bytearray(b"x" * 16384)
    old = VolumeSamples({"0": ()}).after(WriteSet([Write("0", 4096, len(page), bytes(page))]))
    page[changed] = 0
    new = old.after(WriteSet([Write("0", 4096, len(page), bytes(page))]))
    assert new.of("0") != old.of("0")
    assert VolumeSamples.unpack(new.pack(), ["0"]).of("0") == new.of("0")


@pytest.mark.parametrize("seed", range(40))
def test_replica_that_was_rolled_back_after_a_crash_is_refused_or_repaired(tmp_path: Path, seed: int) -> None:
    """Each epoch rewrites the same hot blocks. Some also write or zero others, or part of one."""
    rng, host = random.Random(seed), OwnedHost(tmp_path)
    host.stand_by()
    hot = [(block * 4096, 4096) for block in rng.sample(range(200, 256), rng.randint(1, 6))]
    cold, snapshots = iter(rng.sample(range(200), 200)), []
    with host.replica(Write("xvda", 0, SIZE, rng.randbytes(SIZE))) as store:
        for epoch in range(2, 14):
            snapshots.append(host.image.read_bytes())
            writes = [Write("xvda", at, length, rng.randbytes(length)) for at, length in hot]
            for _ in range(rng.choice((0, 1, 1, 20 * (epoch % 4 == 0)))):
                length = rng.choice((512, 4096))
                writes.append(Write("xvda", next(cold) * 4096, length, rng.choice((None, rng.randbytes(length)))))
            store.admit(WriteSet(writes))
            store.commit(EpochId(1, epoch))
            store.sync()
    current = host.image.read_bytes()
    for snapshot in (*snapshots, current):
        host.image.write_bytes(snapshot)
        stored = scan_journal(journal_of(tmp_path, WEB), {"xvda": str(host.image)})
        assert stored
        assert not (stored.mismatch and snapshot == current)
        assert stored.mismatch or WriteSet(writes).overlaid("xvda", snapshot) == current


def test_recover_with_a_restored_journal_replays_nothing(tmp_path: Path) -> None:
    """The old journal's samples still match, and its last batch would overwrite an acknowledged write."""
    host = OwnedHost(tmp_path)
    host.stand_by()
    with host.replica(Write("xvda", 0, 512, b"c" * 512)):
        journal, backups = journal_of(tmp_path, WEB), []
    info = DomainInfo(WEB, 4, "web", 1, 1, "xen", HostIdentity("boot", 0, 0), {}, disks={"xvda": SIZE})
    with closing(
        GuestDisks(WEB, tmp_path, SIZE, Budget(1 << 30), lambda _: {"xvda": host.image}, undo_limit=0)
    ) as disks:
        disks.begin(info, 1, 2, ANY_VOLUME)
        store = disks._store
        assert store is not None
        for epoch, data in enumerate((b"old.", b"new."), 2):
            store.admit(WriteSet([Write("xvda", 512, 512, data * 128)]))
            store.commit(EpochId(1, epoch))
            store.sync()
            backups.append(journal.read_bytes())
    journal.write_bytes(backups[0])
    with (
        pytest.raises(DiskError, match="restored from a backup"),
        recover(tmp_path, record_of_replica(WEB, {"xvda": host.image})),
    ):
        pass
    assert b"new." in host.image.read_bytes()


def test_samples_get_newer_although_each_batch_rewrites_the_last_sectors() -> None:
    samples, batches = VolumeSamples({"0": ()}), 400
    for batch in range(batches):
        sectors = [batch, *range(SIZE // 512 - 8, SIZE // 512, 2)]
        samples = samples.after(WriteSet([Write("0", each * 512, 512, b"%512d" % batch) for each in sectors]))
    assert any(batches - 100 <= sample.offset // 512 < batches for sample in samples.of("0"))


@pytest.mark.parametrize("applied", [False, True])
@pytest.mark.parametrize("epochs_per_sync", [1, 3, 4])
@pytest.mark.parametrize("backup_epoch", range(1, 6))
def test_recent_writes_of_a_crashed_replica_identify_each_recent_backup(
    tmp_path: Path, backup_epoch: int, epochs_per_sync: int, applied: bool
) -> None:
    """Each epoch rewrites one block. Unless `applied`, the last one is only in the journal."""
    host = OwnedHost(tmp_path)
    host.stand_by()
    contents = {epoch: bytes([epoch]) * 4096 for epoch in range(1, 7)}
    with host.replica(Write("xvda", 0, 4096, contents[1])) as store:
        for epoch in range(2, 7):
            if epoch % epochs_per_sync == 0:
                store.sync()
            store.admit(WriteSet([Write("xvda", 0, 4096, contents[epoch])]))
            store.commit(EpochId(1, epoch))
            assert store.write_ahead()
        if applied:
            store.sync()
    journal = scan_journal(journal_of(tmp_path, WEB), {"xvda": str(host.image)})
    assert journal
    found = recent_writes(journal, "xvda", host.image)
    assert RecentWrite(0, 4096, crc32(contents[backup_epoch]), crc32(contents[6])) in found
    assert found[0].before == crc32(contents[5])


def test_block_that_alternates_between_two_contents_is_no_recent_write(tmp_path: Path) -> None:
    host = OwnedHost(tmp_path)
    host.stand_by()
    with host.replica(Write("xvda", 0, 4096, b"a" * 4096)) as store:
        for epoch, fill in enumerate((b"b", b"a", b"b"), 2):
            store.admit(WriteSet([Write("xvda", 0, 4096, fill * 4096)]))
            store.commit(EpochId(1, epoch))
            store.sync()
    journal = scan_journal(journal_of(tmp_path, WEB), {"xvda": str(host.image)})
    assert journal
    assert recent_writes(journal, "xvda", host.image) == ()
