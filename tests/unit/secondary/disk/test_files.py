"""Scattered writes have the same result as consecutive ones, with and without the kernel's asynchronous I/O. A sparse
volume stays sparse, and a thick one thick.
"""

from __future__ import annotations

import errno
import mmap
import os
import resource
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import io_stall
from checkpointd.devices.block.io_stall import PendingCalls
from checkpointd.devices.block.sparse import allocated_bytes
from checkpointd.native import async_write
from checkpointd.native.async_write import WRITES_MAX, write_concurrently
from checkpointd.native.extents import Runs
from checkpointd.secondary.disk import DirectFile, files
from checkpointd.secondary.disk.files import STEP

SECTOR = 512  # bytes
SIZE = 2 * STEP  # bytes of the volume
TWO = Runs(memoryview(b"a" * SECTOR + b"b" * 2 * SECTOR), [0, 4 * SECTOR], [SECTOR, 2 * SECTOR])


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A sparse raw file, so that concurrent writes also allocate parts of the same block."""
    (tmp_path / "volume").touch()
    os.truncate(tmp_path / "volume", SIZE)
    return tmp_path / "volume"


@pytest.mark.parametrize("asynchronous", [True, False])
@pytest.mark.parametrize(
    "sectors",
    [[], [1] * WRITES_MAX, [1] * (WRITES_MAX + 1), [1, 8, 3] * 10, [1, STEP // SECTOR - 1], [1, STEP // SECTOR]],
    ids=["none", "most", "too-many", "mixed", "largest", "too-large"],
)
def test_write_scattered_any_sizes_writes_exactly_those_bytes(
    path: Path, monkeypatch: pytest.MonkeyPatch, sectors: list[int], asynchronous: bool
) -> None:
    if not asynchronous:
        monkeypatch.setattr(files, "write_concurrently", lambda *_: False)
    chance, expected, offsets, content, at = Random(1), bytearray(SIZE), [], b"", 0
    for count in sectors:
        at += chance.randrange(3) * SECTOR
        data = expected[at : at + count * SECTOR] = chance.randbytes(count * SECTOR)
        offsets.append(at)
        content += data
        at += len(data)
    with closing(DirectFile(path)) as volume:
        volume.write_scattered(Runs(memoryview(content), offsets, [count * SECTOR for count in sectors]))
        assert volume.read(0, SIZE) == expected


@pytest.mark.parametrize("skipped", [0, 1, SECTOR])
@pytest.mark.parametrize("lengths", [[8 * SECTOR], [SECTOR, 7 * SECTOR]])
def test_write_scattered_copies_only_unaligned_data(path: Path, skipped: int, lengths: list[int]) -> None:
    data = memoryview(mmap.mmap(-1, STEP))[skipped : skipped + sum(lengths)]
    data[:] = Random(1).randbytes(len(data))
    runs = Runs(data, [0, STEP][: len(lengths)], lengths)
    with closing(DirectFile(path)) as volume:
        volume.write_scattered(runs)
        assert all(volume.read(at, len(piece)) == piece for at, piece in runs.each())
        assert any(volume._buffer[:SECTOR]) == bool(skipped) or len(lengths) > 1  # the kernel may have no AIO


@pytest.mark.parametrize("limit", [4 * SECTOR, 5 * SECTOR], ids=["failed", "short"])
def test_write_scattered_incomplete_write_raises_and_the_next_call_succeeds(path: Path, limit: int) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with closing(DirectFile(path)) as volume:
        resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limits[1]))  # Python ignores SIGXFSZ
        try:
            with pytest.raises(OSError, match=os.strerror(errno.EFBIG)):
                volume.write_scattered(TWO)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        volume.write_scattered(TWO)
        assert all(volume.read(at, len(data)) == data for at, data in TWO.each())


def test_write_scattered_is_timed_counted_and_no_foreign_write(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, stalls = PendingCalls(), []

    def observed(*arguments: Any) -> bool:
        stalls.append(calls.stall())
        return write_concurrently(*arguments)

    monkeypatch.setattr(io_stall, "LIMIT", 0)
    monkeypatch.setattr(files, "write_concurrently", observed)
    os.utime(path, ns=(0, 0))  # so that any write changes the modification time
    with closing(DirectFile(path, calls)) as volume:
        volume.write_scattered(TWO)
        volume.sync()
        assert [stall and stall.name for stall in stalls] == [str(path)]
        assert volume.writes
        assert not volume.refresh()


def test_write_scattered_many_calls_share_one_queue(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    idle: list[int] = []
    monkeypatch.setattr(async_write, "_idle", idle)
    with closing(DirectFile(path)) as volume:
        volume.write_scattered(TWO)
        if not idle:
            pytest.skip("this kernel provides no asynchronous I/O")
        first = [*idle]
        monkeypatch.setattr(DirectFile, "write", Mock(side_effect=AssertionError("not concurrent")))
        volume.write_scattered(TWO)
    assert idle == first


@pytest.mark.parametrize(
    ("offsets", "lengths"), [([0], [SECTOR + 1]), ([0, 1], [1]), ([0] * (WRITES_MAX + 1), [1] * (WRITES_MAX + 1))]
)
def test_write_concurrently_beyond_its_buffers_raises_value_error(offsets: list[int], lengths: list[int]) -> None:
    with pytest.raises(ValueError, match="offsets"):
        write_concurrently(-1, bytes(SECTOR), offsets, lengths)


@pytest.mark.parametrize("can_punch", [True, False])
def test_write_of_data_and_zeros_at_any_sector_is_exact(
    path: Path, can_punch: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not can_punch:
        monkeypatch.setattr(files, "punch_hole", Mock(side_effect=OSError(errno.EOPNOTSUPP, "not supported")))
    random, slot = Random(0), 128 * SECTOR
    expected = bytearray(3 * slot)
    with closing(DirectFile(path)) as volume:
        for _ in range(50):
            offsets = [at + random.randrange(16) * SECTOR for at in range(0, len(expected), slot)]
            pieces = [
                b"".join(random.choice([b"\0", random.randbytes(1)]) * random.randint(1, 20) * SECTOR for _ in range(4))
                for _ in offsets
            ]
            runs = Runs(memoryview(b"".join(pieces)), offsets, [*map(len, pieces)])
            volume.write(offsets[0], pieces[0])
            volume.write_scattered(runs.without_first())
            for offset, data in runs.each():
                expected[offset : offset + len(data)] = data
            assert volume.read(0, len(expected)) == expected


def test_zeros_become_holes_of_a_sparse_volume_which_are_not_read(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(DirectFile(path)) as volume:
        volume.write(0, b"x" * STEP)
        volume.write_scattered(Runs(memoryview(b"x".ljust(SIZE, b"\0")), [0, STEP], [STEP, STEP]))
        assert allocated_bytes(path) == 4096
        volume.sync()
        volume.write(0, bytes(4096))
        volume.sync()
        assert (allocated_bytes(path), volume.refresh()) == (0, False)
        monkeypatch.setattr(os, "preadv", Mock(side_effect=AssertionError))
        assert volume.read(0, SIZE) == bytes(SIZE)


def test_thick_volume_stays_thick_after_growth_and_zeros(path: Path) -> None:
    path.write_bytes(b"x" * STEP)
    with closing(DirectFile(path)) as volume:
        volume.grow(SIZE)
    with closing(DirectFile(path)) as volume:
        volume.write(0, bytes(SIZE))
    assert (allocated_bytes(path), path.read_bytes()) == (SIZE, bytes(SIZE))


def test_log_with_holes_is_extended_by_zeros(path: Path) -> None:
    path.rename(path.with_suffix(".spool"))
    with closing(files.SpoolFile(path)) as log:
        log.write(SIZE, bytes(STEP))
        assert log.read(SIZE, STEP) == bytes(STEP)
