"""The merging of a part's disk writes (csrc/write_records.h), against a model that stores each sector."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from checkpointd.native.write_log import FRAME_BYTES, WriteLog, check_records, format_memory
from checkpointd.util import syscalls
from tests.support.chaos import planted_merge
from tests.support.fakes.disk_writes import written
from tests.support.fakes.disks import Writer, records

SECTOR = 512  # bytes
SIZES = [2 << 20] * 3  # bytes
RING = 16 << 20  # bytes; holds the three largest parts

Write = tuple[int, int, bytes | int]  # disk, offset, and data or a number of zeros


def effect(writes: Iterable[Write], unit: int) -> dict[tuple[int, int], bytes]:
    """Return the last content of each written `unit` of bytes, by disk and offset; b"": zeros without data."""
    return {
        (disk, offset + at): b"" if isinstance(data, int) else data[at : at + unit]
        for disk, offset, data in writes
        for at in range(0, data if isinstance(data, int) else len(data), unit)
    }


def random_writes(chance: Random, unit: int, count: int) -> list[Write]:
    """Return writes to so few units that they overlap in every way."""
    writes: list[Write] = []
    disks, units = chance.randint(1, len(SIZES)), chance.choice((2, 8, 40))
    for _ in range(count):
        length = chance.choice((1, 2, chance.randint(1, 20)))
        data = b"".join(chance.randbytes(8) * (unit // 8) for _ in range(length))
        writes.append((chance.randrange(disks), chance.randrange(units) * unit, chance.choice((data, data, len(data)))))
    return writes


def check_model(seed: int, unit: int, parts: int, most: int) -> None:
    """Each part has up to `most` writes. It is taken while the previous one is in flight and the next one is open."""
    chance, fd = Random(seed), syscalls.memfd_create("write-log")
    format_memory(fd, SIZES, RING)
    writer, log = Writer(fd), WriteLog(fd)
    os.close(fd)
    with closing(log):
        log.start()
        in_flight, mark = log.take(log.close_epoch())
        sent: list[Write] = []
        current: list[Write] = []
        for _ in range(parts):
            closed, following = log.close_epoch(), random_writes(chance, unit, chance.randint(0, most))
            for write in following:
                writer.write(*write)
                if chance.random() < 0.1:
                    log.close_epoch()  # as a failed pause does
            pieces, next_mark = log.take(closed)
            # Compared first, because pytest would take minutes to print the difference.
            intact = records(in_flight) == sent
            assert intact, "a part in flight has changed"
            log.reclaim(mark)
            in_flight, mark, sent = pieces, next_mark, records(pieces)
            expected = effect(current, unit)
            equal = effect(sent, unit) == expected
            assert equal, "the merged writes have another effect"
            assert sum(len(data) for _, _, data in sent if isinstance(data, bytes)) == sum(map(len, expected.values()))
            assert all(0 < len(piece) <= FRAME_BYTES and check_records(piece, SIZES) is None for piece in pieces)
            assert all(offset % unit == 0 for _, offset, _ in sent), "the secondary's volume may have larger sectors"
            current = following


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    ("unit", "parts", "most"),
    [(SECTOR, 200, 8), (SECTOR, 20, 200), (32 << 10, 30, 25)],
    ids=["few writes", "deep overlaps", "several frames and a wrapping ring"],
)
def test_merge_random_writes_sends_exactly_the_last_data(seed: int, unit: int, parts: int, most: int) -> None:
    check_model(seed, unit, parts, most)


@pytest.mark.slow
@pytest.mark.parametrize("bug", planted_merge.BUGS)
def test_model_detects_planted_bug(bug: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planted_merge.plant(bug, tmp_path, monkeypatch)
    with pytest.raises(AssertionError, match="another effect"):
        check_model(0, SECTOR, 200, 8)


def test_check_records_limits_the_data_of_one_record() -> None:
    assert check_records(written(0, 0, bytes(512 << 10)), SIZES) is None
    assert "has too much data" in str(check_records(written(0, 0, bytes((512 << 10) + SECTOR)), SIZES))
