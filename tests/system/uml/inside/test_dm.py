"""devices/block/dm.py with the real device-mapper."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture import dm_mirror_log
from checkpointd.native.write_log import REGION_BYTES
from tests.support.harness.processes import until

SIZE = 8 << 20


@pytest.fixture
def volumes(tmp_path: Path) -> Iterator[list[str]]:
    """Two block devices of the same size."""
    loops = []
    for name in ("a", "b"):
        (tmp_path / name).write_bytes(name.encode() * SIZE)
        made = subprocess.run(
            ["losetup", "--find", "--show", tmp_path / name], check=True, capture_output=True, text=True
        )
        loops.append(made.stdout.strip())
    yield loops
    for loop in loops:
        subprocess.run(["losetup", "--detach", loop], check=True)


def test_linear_device_shows_its_volume_until_the_table_is_swapped(volumes: list[str]) -> None:
    device = f"/dev/dm-{dm.create_linear('one', volumes[0])[1]}"
    assert dm.kind("one") == "linear"
    with open(device, "rb") as file:
        assert file.read(3) == b"aaa"
        with pytest.raises(OSError, match="busy") as raised:
            dm.remove("one")
        assert raised.value.errno == errno.EBUSY
    dm.exchange("one", dm.linear(SIZE, dm.number_of(volumes[1])))
    with open(device, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert file.read(3) == b"bbb"
    dm.remove("one")
    assert dm.kind("one") is None


def test_rejected_table_leaves_the_previous_one(volumes: list[str]) -> None:
    dm.create_linear("one", volumes[0])
    before = dm.read("one")
    with pytest.raises(OSError, match="load the table 'linear 99:99 0'"):
        dm.exchange("one", dm.linear(SIZE, (99, 99)))
    with pytest.raises(OSError, match="load the table 'mirror nonsense'"):
        dm.exchange("one", dm.Table(SIZE // 512, "mirror", "nonsense"))
    assert dm.read("one") == before
    dm.remove("one")


def test_create_with_existing_name_fails(volumes: list[str]) -> None:
    dm.create_linear("one", volumes[0])
    with pytest.raises(OSError, match="busy") as raised:
        dm.create_linear("one", volumes[1])
    assert raised.value.errno == errno.EBUSY
    dm.remove("one")


def test_mirror_copies_only_the_regions_that_its_log_lists(volumes: list[str]) -> None:
    first, second = (dm.number_of(volume) for volume in volumes)
    dm.create_linear("one", volumes[0])
    with dm_mirror_log.device(dm_mirror_log.render(SIZE // REGION_BYTES, [1, 5])) as log:
        dm.exchange("one", dm.mirrored(SIZE, first, second, REGION_BYTES, log))
    table = dm.read("one")
    assert table is not None
    assert dm.volume_of(table) == first
    until(lambda: dm.mirror("one") == dm.MirrorStatus(8, 8, "AA"), "all regions in sync")
    dm.exchange("one", dm.mirrored(SIZE, first, second, REGION_BYTES, None))
    table = dm.read("one")
    assert table is not None
    assert dm.volume_of(table) == first
    assert dm.mirror("one") == dm.MirrorStatus(8, 8, "AA")
    dm.remove("one")
    with open(volumes[1], "rb") as file:
        assert [file.read(REGION_BYTES)[:1] for _ in range(8)] == [
            b"a" if region in (1, 5) else b"b" for region in range(8)
        ]
    left = subprocess.run(["losetup", "--noheadings", "--list"], check=True, capture_output=True, text=True).stdout
    assert len(left.splitlines()) == 2, f"the log's device is still there:\n{left}"
