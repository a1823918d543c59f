"""Ownership records on stable storage, also on a disk that loses whatever was not fsynced."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.ha.ownership import (
    Copy,
    FailoverPhase,
    FailoverRecord,
    Ownership,
    PeerAddress,
    VolumeContent,
    VolumeRecord,
)
from checkpointd.ha.store import (
    EPOCH_BLOCK,
    RETRY_EPOCHS,
    DaemonLock,
    EpochAllocator,
    LockedError,
    OwnershipStore,
    has_primary,
)
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
OTHER = UUID.replace("6", "7")
OLD = Ownership(
    UUID,
    3,
    replicated=True,
    next_epoch=20_001,
    failover=FailoverRecord(UUID, "web", "192.0.2.1", 3, 8, FailoverPhase.SEALED, "boot", "it is off", 5),
    generations=("a", "b"),
    since=1e9,
    domain="boot 0 0 4",
    volumes=(VolumeRecord("/dev/vg/web", "LVM-1", VolumeContent.GUEST, "xvda"),),
    peer=PeerAddress("192.0.2.2", 7430, "a-key"),
    conflict=Problem("split-brain", "Split brain.", "Discard one copy."),
    name="web",
)
NEW = Ownership(UUID, 4, next_epoch=20_001, promoted=True)


def put(store: OwnershipStore, record: Ownership) -> None:
    store.update(UUID, lambda _: record)


class CrashError(BaseException):
    """A power failure, which no handler may catch."""


class Disk:
    """The calls of `os` that OwnershipStore makes, over a disk that a power cut takes back to what was fsynced.

    Data is stable after fsync of its file, and a name after fsync of its directory. `crash_at` is the call before which
    the power fails, and `fail_at` the one that fails with EIO.
    """

    def __init__(self) -> None:
        self.names: dict[str, int] = {}  # as seen now: path to inode
        self.stable_names: dict[str, int] = {}
        self.raw: dict[int, bytes] = {}
        self.stable_data: dict[int, bytes] = {}
        self.handles: dict[int, tuple[str, int]] = {}
        self.numbers = count(100)
        self.calls = 0
        self.crash_at = 0
        self.fail_at = 0

    def _call(self) -> None:
        self.calls += 1
        if self.calls == self.crash_at:
            raise CrashError
        if self.calls == self.fail_at:
            raise OSError(5, "Input/output error")

    def open(self, path: str, flags: int, mode: int = 0o777) -> int:
        self._call()
        if not flags & os.O_DIRECTORY:
            if flags & os.O_CREAT and path not in self.names:
                self.names[path] = next(self.numbers)
                self.raw[self.names[path]] = b""
            if path not in self.names:
                raise FileNotFoundError(2, "No such file or directory", path)
            if flags & os.O_TRUNC:
                self.raw[self.names[path]] = b""
        fd = next(self.numbers)
        self.handles[fd] = (path, self.names.get(path, 0))
        return fd

    def read(self, fd: int, length: int, /) -> bytes:
        self._call()
        return self.raw[self.handles[fd][1]][:length]

    def write(self, fd: int, data: bytes, /) -> int:
        self._call()
        some = data[: max(1, len(data) // 2)]  # writes may be short
        self.raw[self.handles[fd][1]] += some
        return len(some)

    def fsync(self, fd: int) -> None:
        self._call()
        path, inode = self.handles[fd]
        if inode:
            self.stable_data[inode] = self.raw[inode]
        else:
            inside = {name: number for name, number in self.names.items() if name.startswith(path)}
            self.stable_names = inside

    def close(self, fd: int) -> None:
        del self.handles[fd]

    def replace(self, src: str, dst: str) -> None:
        self._call()
        self.names[dst] = self.names.pop(src)

    def power_cut(self, *, kept_names: bool) -> None:
        """Lose all that was not fsynced. A file system may have written names early."""
        self.handles.clear()
        self.names = dict(self.names if kept_names else self.stable_names)
        self.raw = {inode: self.stable_data.get(inode, b"") for inode in self.raw}
        self.stable_names = dict(self.names)
        self.calls = self.crash_at = self.fail_at = 0


@pytest.fixture
def store(tmp_path: Path) -> OwnershipStore:
    return OwnershipStore(tmp_path)


def test_record_round_trips(store: OwnershipStore) -> None:
    put(store, OLD)
    assert store.load(UUID) == OLD
    assert store.load(UUID.upper()) == OLD
    assert list(store.records()) == [OLD]


@pytest.mark.parametrize("where", ["in place", "another host"])
def test_load_copied_file_has_no_owner_and_no_ancestry(tmp_path: Path, store: OwnershipStore, where: str) -> None:
    put(store, OLD)
    shutil.copytree(tmp_path / "guests", tmp_path / "backup/guests")
    if where == "in place":
        (tmp_path / "backup/guests" / f"{UUID}.json").replace(store.path(UUID))
    else:
        store = OwnershipStore(tmp_path / "backup")
    found = store.load(UUID)
    assert (found.copy, found.generations, found.domain, found.failover) == (Copy.UNKNOWN, (), "", None)
    assert [volume.content for volume in found.volumes] == [VolumeContent.UNKNOWN]
    assert (found.term, found.next_epoch, found.peer) == (OLD.term, OLD.next_epoch, OLD.peer)
    store.reserve_epochs(UUID)
    assert store.load(UUID).copy is Copy.UNKNOWN, "writing the record again does not make it current"


def test_load_renamed_state_directory_is_unchanged(tmp_path: Path) -> None:
    put(OwnershipStore(tmp_path / "old"), OLD)
    assert OwnershipStore((tmp_path / "old").rename(tmp_path / "new")).load(UUID) == OLD


def test_store_namespaces_are_separate_hosts(tmp_path: Path) -> None:
    put(OwnershipStore(tmp_path, "a"), OLD)
    put(OwnershipStore(tmp_path, "b"), NEW)
    found = {store.namespace: store.records() for store in OwnershipStore.all_in(tmp_path)}
    assert found == {None: [], "a": [OLD], "b": [NEW]}


def test_update_concurrent_callers_lose_no_change(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as pool:
        blocks = list(pool.map(lambda _: OwnershipStore(tmp_path).reserve_epochs(UUID), range(12)))
    assert sorted(block.start for block in blocks) == [1 + number * EPOCH_BLOCK for number in range(12)]


def test_load_unknown_guest_returns_blank_record(store: OwnershipStore) -> None:
    assert store.load(UUID) == Ownership(UUID, 0, copy=Copy.CURRENT, replicated=False, next_epoch=1)
    assert list(store.records()) == []


@pytest.mark.parametrize("back", [replace(OLD, term=2, next_epoch=30_000), replace(OLD, next_epoch=20_000)])
def test_update_decreasing_term_or_epoch_is_refused(store: OwnershipStore, back: Ownership) -> None:
    put(store, OLD)
    with pytest.raises(StateError, match="must never be reused"):
        put(store, back)
    assert store.load(UUID) == OLD


def test_restore_after_a_lost_lock_file_is_detected_with_the_clock_behind(
    store: OwnershipStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(store, OLD)
    path = store.path(UUID)
    path.with_suffix(".saved").hardlink_to(path)
    path.with_suffix(".lock").unlink()
    monkeypatch.setattr("time.time_ns", lambda: 1)
    store.reserve_epochs(UUID)
    path.with_suffix(".saved").replace(path)
    assert store.load(UUID) == OLD.restored()


def test_reserve_epochs_blocks_never_overlap(store: OwnershipStore) -> None:
    blocks = [store.reserve_epochs(UUID) for _ in range(3)]
    assert [len(block) for block in blocks] == [EPOCH_BLOCK] * 3
    numbers = [number for block in blocks for number in (block[0], block[-1])]
    assert numbers == sorted(set(numbers))
    assert store.load(UUID).next_epoch == blocks[-1][-1] + 1


def test_allocator_hung_disk_delays_no_reserved_epoch(store: OwnershipStore, monkeypatch: pytest.MonkeyPatch) -> None:
    epochs, repaired, reserve = EpochAllocator(store, UUID), threading.Event(), store.reserve_epochs
    caller, end = threading.current_thread(), epochs.first + EPOCH_BLOCK

    def hanging(uuid: str) -> range:
        assert threading.current_thread() is not caller
        repaired.wait()
        return reserve(uuid)

    monkeypatch.setattr(store, "reserve_epochs", hanging)
    for epoch in range(epochs.first, end, RETRY_EPOCHS):
        epochs.reserve(epoch)
    repaired.set()
    epochs.reserve(end)
    assert store.load(UUID).next_epoch == end + EPOCH_BLOCK


def test_allocator_full_disk_warns_early_and_fails_at_end_of_block(
    store: OwnershipStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    epochs = EpochAllocator(store, UUID)
    last = epochs.first + EPOCH_BLOCK - 1

    with monkeypatch.context() as patched:
        patched.setattr(store, "reserve_epochs", Mock(side_effect=StateError("the disk is full")))
        for epoch in range(epochs.first, last + 1):
            epochs.reserve(epoch)
            if (epoch - epochs.first) % RETRY_EPOCHS == 0:
                epochs._early.wait()
        assert len(caplog.messages) == EPOCH_BLOCK // 2 // RETRY_EPOCHS
        assert (
            caplog.messages[0]
            == f"Protection ends in {EPOCH_BLOCK // 2} epochs unless more can be reserved. the disk is full"
        )
        with pytest.raises(StateError, match="disk is full"):
            epochs.reserve(last + 1)
    epochs.reserve(last + 1)  # space is available again
    assert store.load(UUID).next_epoch == last + 1 + EPOCH_BLOCK


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: data[:-1],
        lambda data: data + b"\n",
        lambda data: data.replace(b'"term":3', b'"term":2'),
        lambda data: b"\xff" * 100,
        lambda data: b"{}\n" + data.split(b"\n")[1] + b"\n",
    ],
)
def test_damaged_record_raises_and_names_file(tmp_path: Path, store: OwnershipStore, damage: object) -> None:
    put(store, OLD)
    path = tmp_path / "guests" / f"{UUID}.json"
    assert callable(damage)
    path.write_bytes(damage(path.read_bytes()))
    for use in (store.load, store.reserve_epochs):
        with pytest.raises(StateError, match=rf"{UUID}.json is damaged.*checkpointd discard"):
            use(UUID)
    with pytest.raises(StateError, match="damaged"):
        put(store, NEW)


def test_load_record_of_other_guest_is_damaged(tmp_path: Path, store: OwnershipStore) -> None:
    put(store, OLD)
    (tmp_path / "guests" / f"{UUID}.json").rename(tmp_path / "guests" / f"{OTHER}.json")
    with pytest.raises(StateError, match="damaged"):
        store.load(OTHER)


@pytest.mark.parametrize("uuid", ["", "../../etc/passwd", "6f1c1bd4"])
def test_load_invalid_uuid_is_refused(store: OwnershipStore, uuid: str) -> None:
    with pytest.raises(StateError, match="not a UUID"):
        store.load(uuid)


@pytest.mark.parametrize("uuid", [None, UUID])
def test_daemon_lock_excludes_second_holder(tmp_path: Path, uuid: str | None) -> None:
    assert not has_primary(tmp_path, UUID)
    with DaemonLock(tmp_path, uuid), DaemonLock(tmp_path, OTHER):
        assert has_primary(tmp_path, UUID) == (uuid is not None)
        with pytest.raises(LockedError, match=f"in use by another checkpointd .pid {os.getpid()}"):
            DaemonLock(tmp_path, uuid)
    assert not has_primary(tmp_path, UUID)
    DaemonLock(tmp_path, uuid).close()


def test_daemon_lock_during_has_primary_is_granted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    DaemonLock(tmp_path, UUID).close()
    started = []

    def start_before_close(fd: int) -> None:
        monkeypatch.undo()
        started.append(DaemonLock(tmp_path, UUID))
        os.close(fd)

    monkeypatch.setattr(os, "close", start_before_close)
    assert not has_primary(tmp_path, UUID)
    with started.pop():
        assert has_primary(tmp_path, UUID)


def test_daemon_lock_full_disk_still_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with closing(DaemonLock(tmp_path)), pytest.raises(StateError, match="in use"):
        DaemonLock(tmp_path)


def test_unusable_state_directory_raises_state_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StateError, match="Cannot use"):
        DaemonLock(tmp_path / "file")
    with pytest.raises(StateError, match="cannot be written"):
        put(OwnershipStore(tmp_path / "file"), OLD)


def test_record_files_are_private(tmp_path: Path, store: OwnershipStore) -> None:
    put(store, OLD)
    assert (tmp_path / "guests").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "guests" / f"{UUID}.json").stat().st_mode & 0o777 == 0o600


# ---------------------------------------------------------------- power cuts


@pytest.fixture
def disk() -> Disk:
    return Disk()


@pytest.fixture
def on_disk(tmp_path: Path, disk: Disk) -> OwnershipStore:
    store = OwnershipStore(tmp_path, files=disk, identify=lambda fd: str(disk.handles[fd][1]))
    put(store, OLD)
    return store


@pytest.mark.parametrize("kept_names", [False, True])
def test_update_power_cut_at_any_call_leaves_old_or_new_record(
    on_disk: OwnershipStore, disk: Disk, kept_names: bool
) -> None:
    seen = set()
    for crash_at in count(1):
        disk.power_cut(kept_names=False)
        base = replace(OLD, term=OLD.term + 2 * crash_at)
        put(on_disk, base)
        new = replace(NEW, term=base.term + 1)
        disk.calls, disk.crash_at = 0, crash_at
        try:
            put(on_disk, new)
        except CrashError:
            disk.power_cut(kept_names=kept_names)
            found = on_disk.load(UUID)
            assert found in (base, new)
            seen.add(found == new)
        else:
            break
    disk.power_cut(kept_names=False)
    assert on_disk.load(UUID) == new  # store() had returned, so it is there
    assert crash_at > 8  # open, read, open, write.., fsync, replace, open, fsync
    assert False in seen


def test_update_io_error_raises_and_retry_is_durable(on_disk: OwnershipStore, disk: Disk) -> None:
    """Especially the last fsync: after it fails, the new record is readable but not on stable storage."""
    failures = 0
    for fail_at in count(1):
        disk.calls, disk.fail_at = 0, fail_at
        new = replace(NEW, term=OLD.term + fail_at)
        try:
            put(on_disk, new)
        except StateError:
            failures += 1
        else:
            break
        disk.fail_at = 0
        put(on_disk, new)
        disk.power_cut(kept_names=False)
        assert on_disk.load(UUID) == new
    assert failures > 8
    assert disk.handles == {}


def test_record_of_earlier_format_is_refused_and_gets_no_defaults(tmp_path: Path) -> None:
    records = OwnershipStore(tmp_path)
    records.update(UUID, lambda _: OLD)
    stored = json.loads(records.path(UUID).read_bytes().splitlines()[0])
    del stored["record"]["copy"]  # by default, it is current
    stored["record"] |= {"owner": "peer", "secondary": "local", "cluster": None}
    body = json.dumps(stored)
    records.path(UUID).write_text(f"{body}\n{hashlib.sha256(body.encode()).hexdigest()}\n")
    with pytest.raises(StateError, match=r"record\.copy is missing.*standalone"):
        records.load(UUID)
    records.replace_damaged(UUID)
    assert records.load(UUID).copy is Copy.UNKNOWN


def test_sync_of_a_host_without_records_succeeds(tmp_path: Path) -> None:
    """Such a host can publish another one's override."""
    store = OwnershipStore(tmp_path)
    store.sync()
    assert not store.directory.exists()
