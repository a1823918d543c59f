"""The holes of raw files. tests/system/uml has the same for thin volumes."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import sparse, volume

MIB = 1 << 20
SIZE = (2 << 40) + 512  # bytes; the last region is incomplete


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "volume"


@pytest.fixture
def fd(path: Path) -> Iterator[int]:
    with path.open("w+b") as file:
        file.truncate(SIZE)
        yield file.fileno()


@pytest.mark.parametrize("offset", [0, MIB - 2, MIB - 1, MIB, 1 << 40, SIZE - 2])
def test_data_regions_unsynced_write_marks_exactly_its_regions(path: Path, fd: int, offset: int) -> None:
    assert volume.is_blank(path)
    os.pwrite(fd, b"xx", offset)
    expected = bytearray(SIZE // MIB + 1)
    expected[offset // MIB] = expected[(offset + 1) // MIB] = 1
    assert sparse.data_regions(path) == expected
    for first in range(max(0, offset // MIB - 3), offset // MIB + 3):
        assert sparse.data_regions(path, first, 3) == expected[first : first + 3].ljust(3, b"\1")
    assert 0 < sparse.allocated_bytes(path) < MIB
    assert not sparse.is_hole(fd, offset // MIB * MIB, offset % MIB + 1)


def test_data_regions_fragmented_region_costs_one_call(path: Path, fd: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for at in range(0, MIB, 8192):
        os.pwrite(fd, b"x", at)
    monkeypatch.setattr(os, "lseek", lseek := Mock(wraps=os.lseek))
    assert (sparse.data_regions(path).count(1), lseek.call_count) == (1, 1 + 1)


@pytest.mark.parametrize("error", [errno.EINVAL, errno.EIO])
def test_failed_query_finds_no_hole(path: Path, fd: int, error: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "lseek", Mock(side_effect=OSError(error, os.strerror(error))))
    assert 0 not in sparse.data_regions(path)
    assert not sparse.is_hole(fd, 0, MIB)


def test_is_hole_beyond_the_end_is_false(fd: int) -> None:
    assert (sparse.is_hole(fd, 0, SIZE), sparse.is_hole(fd, 0, SIZE + 1)) == (True, False)
