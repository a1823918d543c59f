"""Identity, blank check and users of a volume, on real files. tests/system/uml has the same for block devices."""

from __future__ import annotations

import fcntl
import os
import shutil
from pathlib import Path

import pytest

from checkpointd.devices.block import volume


@pytest.fixture
def image(tmp_path: Path) -> Path:
    path = tmp_path / "web.img"
    path.touch()
    os.truncate(path, 1 << 30)
    return path


def test_identity_after_rename_and_resize_is_unchanged(image: Path) -> None:
    before = volume.identity(image)
    os.truncate(image, 2 << 30)
    assert volume.identity(image.rename(image.with_name("renamed"))) == before


def test_identity_of_a_copy_under_the_same_name_differs(image: Path) -> None:
    os.truncate(image, 4096)
    before = volume.identity(image)
    os.replace(shutil.copy2(image, image.with_name("copy")), image)
    assert volume.identity(image) != before


@pytest.mark.parametrize("offset", [0, 512 << 20, (1 << 30) - 1])
def test_is_blank_with_one_byte_anywhere_is_false(image: Path, offset: int) -> None:
    with image.open("r+b", buffering=0) as file:
        file.write(bytes(2 << 20))
        assert volume.is_blank(image)
        os.pwrite(file.fileno(), b"x", offset)
    assert not volume.is_blank(image)


def test_user_of_a_file_open_for_writing_is_the_process(image: Path) -> None:
    with image.open("rb"):
        assert volume.user_of(image) is None
    with image.open("r+b"):
        assert f"process {os.getpid()} " in str(volume.user_of(image))


def test_user_of_a_file_locked_in_another_pid_namespace_is_found(image: Path, tmp_path: Path) -> None:
    with image.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert volume.user_of(image, root=tmp_path) == "a process that has locked it"


def test_user_of_a_file_behind_a_loop_device_is_the_device(image: Path, tmp_path: Path) -> None:
    loop = tmp_path / "sys/block/loop3/loop"
    loop.mkdir(parents=True)
    (loop / "backing_file").write_text(f"{image}\n")
    assert volume.user_of(image, root=tmp_path) == "/dev/loop3"
