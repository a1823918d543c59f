"""The probe of the directories that a takeover needs, and their reserved space, on real file systems."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pytest

from checkpointd.devices.net import state as output_state
from checkpointd.devices.net.buffer import unplug_orphaned
from checkpointd.ha.state_probe import StateDirectoryTest
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.xen.toolstack import lifecycle
from checkpointd.util import atomic, reserve
from checkpointd.util.errors import StateError
from checkpointd.util.fitness import OK, Condition
from checkpointd.util.proc import identify
from tests.support.harness.prerequisites import failure_of, skip_if

GUEST = "11111111-1111-4111-8111-111111111111"
ABSENT = Path("/nonexistent")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[OwnershipStore]:
    (tmp_path / "state").mkdir()
    skip_if(failure_of("mount", "-t", "tmpfs", "-o", "size=1M,nr_inodes=64", "state", tmp_path / "state"))
    made = OwnershipStore(tmp_path / "state")
    made.reserve_epochs(GUEST)
    yield made
    subprocess.run(("umount", "--quiet", made.state_dir), check=False)


@pytest.fixture
def probe(store: OwnershipStore) -> StateDirectoryTest:
    made = StateDirectoryTest(store, ABSENT, {}, Condition.UNKNOWN)
    assert made() == OK
    return made


def fill(directory: Path, size: int) -> None:
    """Use up all blocks, or with empty files all inodes."""
    with suppress(OSError):
        while True:
            (directory / f"filler-{uuid4()}").write_bytes(bytes(size))


@pytest.mark.parametrize("size", [1 << 20, 0], ids=["blocks", "inodes"])
def test_full_file_system_stores_records_until_reserve_is_used_up(
    store: OwnershipStore, probe: StateDirectoryTest, size: int
) -> None:
    def open_after_other_writer(path: str, flags: int, mode: int = 0o777) -> int:
        fill(store.state_dir, size)
        return os.open(path, flags, mode)

    fill(store.state_dir, size)
    assert probe().condition is Condition.UNKNOWN
    assert "no free space" in str(probe().problem)
    assert StateDirectoryTest(store, ABSENT, {}, Condition.FAILED)().failed
    racing = OwnershipStore(store.state_dir, files=Mock(wraps=os, open=open_after_other_writer))
    for _ in reserve.spares(store.state_dir):
        assert racing.update(GUEST, lambda old: old, always=True) == store.load(GUEST)
    assert probe().failed
    with pytest.raises(StateError, match="No space left"):
        racing.reserve_epochs(GUEST)
    for filler in store.state_dir.glob("filler-*"):
        filler.unlink()
    assert probe() == OK
    assert len(reserve.spares(store.state_dir)) == 32


@pytest.mark.usefixtures("probe")
def test_full_file_system_stores_file_larger_than_a_spare(store: OwnershipStore) -> None:
    fill(store.state_dir, 1 << 20)
    atomic.put(store.directory, "large", content := os.urandom(5 * reserve.SPARE_BYTES + 1))
    assert (store.directory / "large").read_bytes() == content


@pytest.mark.parametrize(("command", "cause"), [("mount -o remount,ro", "Read-only"), ("umount", "was unmounted")])
def test_changed_mount_has_failed(store: OwnershipStore, probe: StateDirectoryTest, command: str, cause: str) -> None:
    subprocess.run((*command.split(), store.state_dir), check=True)
    assert probe().failed
    assert cause in str(probe().problem)


def test_deleted_records_have_failed(store: OwnershipStore, probe: StateDirectoryTest) -> None:
    shutil.rmtree(store.directory)
    assert probe().failed


def test_failed_flush_counts_but_descriptor_limit_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    test = StateDirectoryTest(OwnershipStore(tmp_path), ABSENT, {}, Condition.FAILED)
    monkeypatch.setattr(os, "fsync", Mock(side_effect=[OSError(errno.EIO, "I/O"), OSError(errno.EMFILE, "Too many")]))
    assert test().failed
    with pytest.raises(OSError, match="Too many"):
        test()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Path]:
    (path := tmp_path / "other").mkdir()
    skip_if(failure_of("mount", "-t", "tmpfs", "-o", "size=1M,nr_inodes=128", "other", path))
    yield path
    subprocess.run(("umount", path), check=True)


@pytest.mark.parametrize(
    ("size", "option", "cause"),
    [
        (4096, "size=4k", "less than 8 KiB"),
        (0, "size=4k", None),
        (0, "nr_inodes=20", "fewer than 32 free inodes"),
        (0, "ro", "Read-only"),
    ],
)
def test_directory_of_the_hypervisor_needs_room_for_all_guests(
    store: OwnershipStore, other: Path, size: int, option: str, cause: str | None
) -> None:
    test = StateDirectoryTest(store, ABSENT, {other: size}, Condition.FAILED)
    assert test() == OK
    assert not list(other.iterdir())
    (other / "log").write_bytes(b"1")
    subprocess.run(("mount", "-o", f"remount,{option}", other), check=True)
    assert test().failed == bool(cause)
    assert cause is None or all(text in str(test().problem) for text in (cause, f"df {other}"))


@pytest.mark.parametrize("size", [1 << 20, 0], ids=["blocks", "inodes"])
def test_full_run_directory_stores_files_in_new_directories(store: OwnershipStore, other: Path, size: int) -> None:
    test = StateDirectoryTest(store, other, {}, Condition.UNKNOWN)
    assert test() == OK
    for number in range(4):
        fill(other, size)
        assert test().condition is Condition.UNKNOWN
        atomic.put_volatile(path := other / str(number) / "namespace" / "file", b"content")
        assert path.read_bytes() == b"content"


def test_full_run_directory_without_reserve_does_not_keep_output_blocked(other: Path) -> None:
    path = output_state.path_of(other, 4)
    output_state.store(
        path, output_state.OutputState(engine=identify(), uuid=GUEST, name="web", domid=4, may_unplug=False)
    )
    fill(other, 1 << 20)
    unplug_orphaned(path)
    assert not path.exists()


def test_toolstack_command_needs_no_temporary_directory(other: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(other, 1 << 20)
    monkeypatch.setattr(tempfile, "tempdir", str(other))
    assert lifecycle.run(("cat",), "7", unit=False) == "7"
